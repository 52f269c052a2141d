//! Tests of watching a revocation's progress at any replica, and of removing and purging devices.

use std::time::Duration;

use futures::StreamExt as _;
use palyra_control::{Answers, Error, Timings};
use palyra_proto::node::v1::{
    GetDeviceRequest, GetNodeRequest, ListDevicesRequest, PurgeDeviceRequest, RemoveDeviceRequest,
    RevokeDeviceRequest, WatchRevocationRequest, WatchRevocationResponse,
};

use crate::requests::{VIEWER, id_of, origin, request};
use crate::support::{Cluster, quick, soon, until};

/// Collects every progress message until the stream closes.
async fn to_the_end(mut revocation: Answers<WatchRevocationResponse>) -> Vec<WatchRevocationResponse> {
    let mut told = Vec::new();
    while let Some(progress) = soon(revocation.next()).await {
        told.push(progress.unwrap());
    }
    told
}

fn stand(progress: &WatchRevocationResponse, id: u64) -> &str {
    let mut replicas = progress.replicas.iter();
    let found = replicas.find(|replica| replica.replica_id == id);
    &found.unwrap().state
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revocation_progress_can_be_watched_repeatedly_at_any_replica() {
    let timings = Timings {
        max_staleness: Duration::from_secs(1),
        call_timeout: Duration::from_secs(1),
        ..quick()
    };
    let (one, two, _three) = Cluster::of_three(timings).await;
    let node = one.node("m").await;
    let trusted = one
        .control
        .watch_revocation(
            origin(&one.admin),
            request!(WatchRevocationRequest, device_id = "m"),
        )
        .await
        .err()
        .unwrap();
    assert!(matches!(trusted, Error::Invalid { .. }), "{trusted:?}");
    one.bus.isolate(3);
    let revoked = soon(one.control.revoke_device(
        &one.operator(),
        request!(RevokeDeviceRequest, device_id = "m", wait_ms = 1),
    ))
    .await
    .unwrap();
    assert!(revoked.pending.contains(&3), "{revoked:?}");
    until(&two.replica, |view| view.index() >= revoked.index).await;
    // Watch at a different replica from the one that revoked the device.
    let told = to_the_end(
        two.control
            .watch_revocation(
                origin(&one.admin),
                request!(WatchRevocationRequest, device_id = "m", wait_ms = 20_000),
            )
            .await
            .unwrap(),
    )
    .await;
    assert_eq!(stand(&told[0], 3), "pending", "{told:?}");
    let last = told.last().unwrap();
    assert_eq!((last.complete, last.index), (true, revoked.index));
    assert_eq!(stand(last, 1), "closed");
    assert_eq!(stand(last, 3), "lapsed");
    let device = node.device_id.to_string();
    let again = to_the_end(
        one.control
            .watch_revocation(
                origin(&one.admin),
                request!(WatchRevocationRequest, device_id = &device, wait_ms = 20_000),
            )
            .await
            .unwrap(),
    )
    .await;
    assert!(again.last().unwrap().complete, "{again:?}");
}

#[tokio::test]
async fn timed_out_revocation_watch_reports_why_replicas_are_pending() {
    let cluster = Cluster::found().await;
    let node = cluster.node("m").await;
    let stuck = cluster.control.accept(node.peer(), "192.0.2.1").unwrap();
    let operator = cluster.operator();
    soon(cluster.control.revoke_device(
        &operator,
        request!(RevokeDeviceRequest, device_id = "m", wait_ms = 1),
    ))
    .await
    .unwrap();
    let told = to_the_end(
        cluster
            .control
            .watch_revocation(
                origin(&cluster.admin),
                request!(WatchRevocationRequest, device_id = "m", wait_ms = 50),
            )
            .await
            .unwrap(),
    )
    .await;
    let last = told.last().unwrap();
    assert!(!last.complete);
    assert_eq!(stand(last, 1), "pending");
    assert_eq!(last.replicas[0].reason, "it is closing connections");
    drop(stuck);
    let told = to_the_end(
        cluster
            .control
            .watch_revocation(
                origin(&cluster.admin),
                request!(WatchRevocationRequest, device_id = "m"),
            )
            .await
            .unwrap(),
    )
    .await;
    assert!(told.last().unwrap().complete);
}

#[tokio::test]
async fn removed_device_is_hidden_from_lists_and_banned_until_purged() {
    let cluster = Cluster::found().await;
    let (control, operator) = (&cluster.control, cluster.operator());
    let mut node = cluster.node("m").await;
    let other = cluster.node("n").await;
    let remove = request!(
        RemoveDeviceRequest,
        device_id = "m",
        reason = "sold",
        revoke = true
    );
    let early = RemoveDeviceRequest {
        revoke: false,
        ..remove.clone()
    };
    let refused = control.remove_device(&operator, early).await.unwrap_err();
    assert_eq!(refused.code(), "E0322");
    let removed = soon(control.remove_device(&operator, remove)).await.unwrap();
    assert_eq!((&removed.enforced[..], &removed.pending[..]), (&[1][..], &[][..]));

    let listed = async |status: &str| {
        let page = control
            .list_devices(&VIEWER, request!(ListDevicesRequest, status = status))
            .await
            .unwrap();
        page.devices
            .iter()
            .map(|device| id_of(&device.id))
            .collect::<Vec<_>>()
    };
    assert_eq!(listed("").await, [other.device_id]);
    assert_eq!(listed("removed").await, [node.device_id]);
    assert_eq!(listed("all").await.len(), 2);
    let get = request!(GetNodeRequest, device_id = node.device_id.to_string());
    assert!(control.get_node(&VIEWER, get).await.is_err());
    let get = request!(GetDeviceRequest, device_id = "m");
    let shown = control.get_device(&VIEWER, get).await.unwrap().device.unwrap();
    assert_eq!(
        (&*shown.status, &*shown.reason),
        ("removed", "sold"),
        "its name still finds it"
    );
    assert_eq!(control.admit_node(node.peer()).unwrap_err().code(), "E0302");
    let watch = request!(WatchRevocationRequest, device_id = "m");
    let progress = control.watch_revocation(origin(&cluster.admin), watch).await;
    let told = to_the_end(progress.unwrap()).await;
    assert_eq!(told.last().unwrap().index, removed.index);

    let again = node.pair_by_ticket(&cluster, 2).await.unwrap_err();
    assert_eq!(again.code(), "E0320");
    let mut purge = request!(PurgeDeviceRequest, device_id = "m", reason = "a mistake");
    let early = control.purge_device(&operator, purge.clone()).await.unwrap_err();
    assert_eq!(early.code(), "E0324");
    purge.force = true;
    control.purge_device(&operator, purge).await.unwrap();
    assert_eq!(
        control.admit_node(node.peer()).unwrap_err().code(),
        "E0303",
        "its old certificate is good for nothing"
    );
    let accepted = node.pair_by_ticket(&cluster, 3).await.unwrap();
    node.let_in(&cluster, &accepted).await;
    assert!(control.admit_node(node.peer()).is_ok(), "a new device");
}
