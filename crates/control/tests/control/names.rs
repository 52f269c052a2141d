//! Tests of nodes that share a name, and of job timeouts per capability.

use palyra_control::Error;
use palyra_proto::node::v1::{GetNodeRequest, RenameDeviceRequest, RevokeDeviceRequest};
use palyra_state::limits;
use palyra_state::nodes::{Capability, Effect};

use crate::levels::upgrade;
use crate::requests::{VIEWER, id_of, request};
use crate::support::{Cluster, Machine};

#[tokio::test]
async fn name_shared_by_several_devices_resolves_to_the_active_one() {
    let cluster = Cluster::found().await;
    let (control, operator) = (&cluster.control, cluster.operator());
    let revoked = cluster.node("web-1").await;
    let id = revoked.device_id.to_string();
    control
        .revoke_device(
            &operator,
            request!(RevokeDeviceRequest, device_id = &id, reason = "broken"),
        )
        .await
        .unwrap();
    let mut never_seen = Machine::new("web-1");
    let accepted = never_seen.pair_by_ticket(&cluster, 1).await.unwrap();
    never_seen.let_in(&cluster, &accepted).await;
    let node = cluster.node("web-1").await;
    let named = |name: &str| {
        let mut invoke = node.invoke("echo", "{}");
        name.clone_into(&mut invoke.device_id);
        control.invoke(&operator, invoke)
    };
    let dispatch = named("web-1").await.unwrap().dispatch.unwrap();
    assert_eq!(id_of(&dispatch.device_id), node.device_id);

    // With two active nodes the name is ambiguous. The error lists both, and renaming one resolves it.
    let other = cluster.node("web-1").await;
    let Err(Error::Refused(ambiguous)) = named("web-1").await else {
        panic!("it was given to one of them")
    };
    let said = ambiguous.to_string();
    assert!(said.contains(&format!("{} (offline)", other.device_id)), "{said}");
    upgrade(&cluster).await;
    let id = other.device_id.to_string();
    let renamed = control
        .rename_device(
            &operator,
            request!(RenameDeviceRequest, device_id = &id, name = "web-2"),
        )
        .await
        .unwrap()
        .device
        .unwrap();
    assert_eq!(renamed.name, "web-2");
    for (name, machine) in [("web-1", &node), ("web-2", &other)] {
        let found = control
            .get_node(&VIEWER, request!(GetNodeRequest, device_id = name))
            .await
            .unwrap()
            .node
            .unwrap();
        assert_eq!(id_of(&found.device_id), machine.device_id, "{name}");
    }
}

#[tokio::test]
async fn job_deadline_defaults_to_capability_timeout() {
    let cluster = Cluster::found().await;
    let node = cluster.node("m").await;
    let patient = |name: &str, timeout_ms: u64| Capability {
        name: name.to_owned(),
        effect: Effect::Idempotent as i32,
        timeout_ms,
        ..Capability::default()
    };
    node.register_with(&cluster, vec![patient("short", 5_000), patient("long", 90_000)])
        .await;
    for (capability, asked, allowed) in [
        ("short", 0, limits::DEADLINE),
        ("long", 0, 95_000),
        ("long", 10_000, 10_000),
    ] {
        let mut invoke = node.invoke(capability, "{}");
        invoke.timeout_ms = asked;
        let dispatch = cluster
            .control
            .invoke(&cluster.operator(), invoke)
            .await
            .unwrap()
            .dispatch
            .unwrap();

        assert_eq!(
            dispatch.deadline_at_ms - dispatch.submitted_at_ms,
            allowed,
            "{capability}"
        );
    }
}
