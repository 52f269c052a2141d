//! The `replacement` workload: under the seed's faults, two admins race to replace each till with different boxes.
//! Meanwhile the till uploads a last copy of its data, and both boxes try to upload their empty data.
//!
//! - `replacement.one-successor`: the command of exactly one admin succeeds.
//! - `replacement.atomic`: in each sampled state, one trusted machine has the name, the label and the copies.
//! - `replacement.newest-copy`: the successor must restore the last copy that the cluster accepted from the till.
//! - `replacement.data-kept`: no upload is accepted from a box that has not restored, or from the replaced till.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use futures::future::join_all;
use palyra_platform as platform;
use palyra_proto::data::v1::SetSaveScheduleRequest;
use palyra_proto::deployment::v1::{DeploymentSpec, SetDeploymentRequest};
use palyra_proto::node::v1::{GetSaveOrderRequest, GetSaveOrderResponse};
use palyra_proto::rollout::v1::RolloutSpec;
use palyra_state::blobs::{CommitBlob, Holder};
use palyra_state::bundles::{Content, Part, Push};
use palyra_state::identity::{self, DeviceStatus, RenameDevice, ReplaceDevice};
use palyra_state::nodes::{self, Label};
use palyra_state::saved_data::{self, limits};
use palyra_state::{Digest, Id, Read};
use tokio::task::spawn_local;

use crate::cluster::{Cluster, Phase};
use crate::deployments::operators::ask;
use crate::keys::decided;
use crate::{chance, change, commands, nemesis, oracle, run};

pub(crate) const CHECKS: [&str; 4] = [
    "replacement.atomic",
    "replacement.data-kept",
    "replacement.newest-copy",
    "replacement.one-successor",
];

/// The name of the bundle and of its deployment.
const SHOP: &str = "shop";
const TILLS: [&str; 4] = ["till-1", "till-2", "till-3", "till-4"];
/// How often each till is replaced.
const GENERATIONS: usize = 2;

/// One place in the fleet.
struct Till {
    name: &'static str,
    /// The machine that has the place.
    device_id: Id,
    /// The last copy that the cluster has accepted.
    newest: Digest,
    /// Paired machines without data, two for each replacement.
    boxes: Vec<Id>,
}

async fn pause(most_ms: u64) {
    platform::sleep(Duration::from_millis(chance::below(most_ms))).await;
}

/// Runs the workload and its checks on a bootstrapped cluster.
pub(crate) async fn live(cluster: &Rc<Cluster>) {
    change::raise_level(cluster).await;
    // A replica that has not applied the new level yet would refuse the calls of `deploy`.
    for id in cluster.members() {
        cluster.read(id, |_| ()).await;
    }
    deploy(cluster).await;
    let mut tills = Vec::new();
    for name in TILLS {
        tills.push(open_till(cluster, name).await);
    }
    // The next copy of each till is then due during the faults.
    platform::sleep(Duration::from_millis(limits::EVERY_MIN / 2)).await;
    let observer = spawn_local(observe(cluster.clone()));
    let lives = Vec::from_iter(
        tills
            .into_iter()
            .map(|till| spawn_local(replace_often(cluster.clone(), till))),
    );
    nemesis::strike(cluster).await;

    cluster.phase.set(Phase::Drain);
    cluster.relieve(true);
    let keeper = spawn_local(run::keep_up(cluster.clone()));
    let outcomes = join_all(lives).await;
    run::finish_change(cluster).await;
    cluster.phase.set(Phase::Over);
    drop(observer.await);
    let states = run::final_states(cluster).await;
    keeper.abort();

    let mut problems = oracle::agreement(&states);
    problems.extend(states.iter().filter_map(|(_, state)| torn_place(state)));
    let panics = cluster.world.panics();
    problems.extend(panics.iter().map(|panic| format!("panic: {panic}")));
    if outcomes.iter().any(|outcome| matches!(outcome, Ok(Some(())))) {
        CHECKS.iter().for_each(|check| cluster.world.reach(check));
    }
    for problem in problems {
        cluster.problem(problem);
    }
}

/// Deploys a bundle to the machines with the label `role=till`, and schedules the saving of its data.
async fn deploy(cluster: &Cluster) {
    // No machine fetches the bundle, so one blob without bytes serves as its head and its archive.
    let part = |platform: &str| Part {
        platform: platform.to_owned(),
        digest: Digest::of(b"blob"),
        size: 1,
    };
    let blob = CommitBlob {
        digest: part("").digest,
        size: 1,
        holder: Holder::Upload(commands::OPERATOR.into()),
    };
    let push = Push {
        content: Content {
            name: SHOP.to_owned(),
            version: "1".to_owned(),
            manifest: Digest::of(b"manifest"),
            head: part(""),
            archives: vec![part("any")],
            signers: vec!["SHA256:key".to_owned()],
            ..Content::default()
        },
        ..Push::default()
    };
    cluster
        .insist(commands::envelope(commands::operator(), blob))
        .await;
    cluster
        .insist(commands::envelope(commands::operator(), push))
        .await;

    let deployment = SetDeploymentRequest {
        request_id: commands::fresh().to_string(),
        spec: Some(DeploymentSpec {
            name: SHOP.to_owned(),
            bundle: format!("{SHOP}@1"),
            rollout: Some(RolloutSpec {
                selector: "role=till".to_owned(),
                ..Default::default()
            }),
            ..Default::default()
        }),
        ..Default::default()
    };
    let set = ask(cluster, "set", move |control, caller| {
        let request = deployment.clone();
        async move { control.set_deployment(&caller, request).await }
    });
    set.await;
    // Unlike a command, the call also creates the seed of the machines' keys.
    let schedule = SetSaveScheduleRequest {
        request_id: commands::fresh().to_string(),
        deployment: SHOP.to_owned(),
        every_ms: limits::EVERY_MIN,
        keep: 1,
        ..Default::default()
    };
    let scheduled = ask(cluster, "schedule", move |control, caller| {
        let request = schedule.clone();
        async move { control.set_save_schedule(&caller, request).await }
    });
    if scheduled.await.is_none() {
        cluster.problem("the schedule for saving never committed".to_owned());
    }
}

/// Pairs a till and its boxes, and saves its first copy.
async fn open_till(cluster: &Cluster, name: &'static str) -> Till {
    let device_id = commands::fresh();
    let boxes = Vec::from_iter((0..2 * GENERATIONS).map(|_| commands::fresh()));
    for id in boxes.iter().chain([&device_id]) {
        for envelope in commands::pair(*id, None) {
            cluster.insist(envelope).await;
        }
        cluster
            .insist(commands::write(commands::node(*id, 0), *id, 1))
            .await;
    }
    let rename = RenameDevice {
        device_id,
        name: name.to_owned(),
    };
    let label = Label {
        device_id,
        set: BTreeMap::from([("role".to_owned(), "till".to_owned())]),
        ..Label::default()
    };
    cluster
        .insist(commands::envelope(commands::operator(), rename))
        .await;
    cluster
        .insist(commands::envelope(commands::operator(), label))
        .await;
    let first = new_copy();
    let newest = first.digest;
    cluster
        .insist(commands::envelope(commands::node(device_id, 0), first))
        .await;
    Till {
        name,
        device_id,
        newest,
        boxes,
    }
}

fn new_copy() -> CommitBlob {
    CommitBlob {
        digest: Digest::of(commands::fresh().to_string().as_bytes()),
        size: 10,
        holder: Holder::Saved(SHOP.to_owned()),
    }
}

/// An attempt to save a copy.
#[derive(Clone, Copy)]
struct Upload {
    digest: Digest,
    /// Otherwise it may still be stored: the machine's revocation also refuses a retry after a lost response.
    is_confirmed: bool,
}

async fn upload(cluster: &Cluster, device_id: Id) -> Upload {
    let copy = new_copy();
    let digest = copy.digest;
    let envelope = commands::envelope(commands::node(device_id, 0), copy);
    let reply = decided(cluster, || envelope.clone()).await;
    Upload {
        digest,
        is_confirmed: matches!(reply, Some(Ok(_))),
    }
}

/// Returns `None` if a request has had no response, or a check has failed.
async fn replace_often(cluster: Rc<Cluster>, mut till: Till) -> Option<()> {
    let boxes = std::mem::take(&mut till.boxes);
    for rivals in boxes.chunks(2) {
        pause(2_500).await;
        replace(&cluster, &mut till, rivals).await?;
    }
    Some(())
}

/// Replaces the till with one of the rivals, which then restores its data.
async fn replace(cluster: &Cluster, till: &mut Till, rivals: &[Id]) -> Option<()> {
    let old_id = till.device_id;
    let admin = async |new_id: &Id| {
        pause(30).await;
        let command = ReplaceDevice {
            old_id,
            new_id: *new_id,
            reason: String::new(),
        };
        // Each attempt has a new request id, as when a person repeats the command.
        let reply = decided(cluster, || {
            commands::envelope(commands::operator(), command.clone())
        })
        .await?;
        Some(reply.ok().map(|_| *new_id))
    };
    let last_copy = async {
        pause(30).await;
        upload(cluster, old_id).await
    };
    let (replies, last_copy) = futures::join!(join_all(rivals.iter().map(admin)), last_copy);
    let replies: Vec<Option<Id>> = replies.into_iter().collect::<Option<_>>()?;
    let [new_id] = Vec::from_iter(replies.iter().flatten().copied())[..] else {
        cluster.problem(format!(
            "replacement.one-successor: {} got {replies:?}",
            till.name
        ));
        return None;
    };
    cluster.world.reach(if last_copy.is_confirmed {
        "replacement-after-last-copy"
    } else {
        "replacement-without-last-copy"
    });
    till.device_id = new_id;

    let too_early = join_all(rivals.iter().chain([&old_id]).map(|id| upload(cluster, *id))).await;
    if too_early.iter().any(|upload| upload.is_confirmed) {
        let name = till.name;
        cluster.problem(format!(
            "replacement.data-kept: an upload has displaced the copy of {name}"
        ));
        return None;
    }
    restore(cluster, till, last_copy).await
}

/// Asks for the copy to restore and confirms it, as the successor's agent does.
async fn restore(cluster: &Cluster, till: &mut Till, last_copy: Upload) -> Option<()> {
    let pending = save_order(cluster, till.device_id, "")
        .await?
        .restore
        .unwrap_or_default();
    let offered = pending.file.unwrap_or_default().digest;
    if last_copy.is_confirmed || offered == last_copy.digest.to_string() {
        till.newest = last_copy.digest;
    }
    if offered != till.newest.to_string() {
        let Till { name, newest, .. } = till;
        cluster.problem(format!(
            "replacement.newest-copy: {name} has saved {newest}, and its successor must restore {offered:?}"
        ));
        return None;
    }
    save_order(cluster, till.device_id, &pending.id).await.map(drop)
}

async fn save_order(cluster: &Cluster, device_id: Id, restored: &str) -> Option<GetSaveOrderResponse> {
    for _ in 0..200 {
        let peer = commands::node_peer(&cluster.papers, device_id, 0);
        let request = GetSaveOrderRequest {
            device_id: device_id.to_string(),
            bundle: SHOP.to_owned(),
            restored: restored.to_owned(),
        };
        let call = cluster.call(cluster.any_member(), |control| async move {
            control.get_save_order(&control.admit_node(&peer)?, request).await
        });
        if let Some(Ok(order)) = call.await {
            return Some(order);
        }
        platform::sleep(Duration::from_millis(200)).await;
    }
    None
}

/// Checks the local states of the replicas, including those that are behind or have just restarted.
async fn observe(cluster: Rc<Cluster>) {
    let ready = cluster.read(cluster.any_member(), |_| ()).await;
    let first_index = ready.map_or(u64::MAX, |(index, ())| index);
    while cluster.phase.get() != Phase::Over {
        let look =
            move |view: &palyra_replica::View| torn_place(view).filter(|_| view.index() >= first_index);
        if let Some(problem) = cluster.look(cluster.any_member(), look).await.flatten() {
            return cluster.problem(problem);
        }
        pause(40).await;
    }
}

/// Describes a place that does not belong wholly to one trusted machine.
fn torn_place(state: &dyn Read) -> Option<String> {
    TILLS.into_iter().find_map(|name| {
        let is_whole = match &identity::devices_by_name(state, name, None, 2)[..] {
            [device] => {
                device.status() == DeviceStatus::Trusted
                    && nodes::operator_labels(state, device.id).contains_key("role")
                    && saved_data::saved(state, device.id, SHOP).is_some()
            }
            _ => false,
        };
        (!is_whole).then(|| format!("replacement.atomic: no machine has the whole place of {name}"))
    })
}
