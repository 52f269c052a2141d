//! Revokes active devices, while probers continuously present their certificates to every replica, including replicas
//! that are partitioned, just restarted or have a wrong clock. `enrol` pairs the devices.
//!
//! The checks:
//! - Once a revocation is reported as enforced everywhere, no replica accepts the certificate.
//! - In any case, none accepts it later than `max_staleness` after the revocation was first known. A replica that
//!   missed it has had no quorum contact for that long, and serves no node.
//! - Sessions that were open are no longer served.
//! - At the end every replica accepts devices that are not revoked, so rejecting everything does not pass.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use palyra_control::{Control, Error, Inbound, Outbound};
use palyra_jepsen_check::Kind;
use palyra_jepsen_check::history::Answer as Told;
use palyra_pki::PeerIdentity;
use palyra_platform as platform;
use palyra_proto::node::v1::RevokeDeviceRequest;
use palyra_state::rights::permissions;
use palyra_state::{Code, Id, Reply};
use serde_json::{Value, json};

use crate::agents;
use crate::chance;
use crate::cluster::{Cluster, Phase};
use crate::commands;
use crate::enrol::noted;
use crate::history::Deed;
use crate::line::Line;

/// Number of devices being probed at any time; the newest are kept.
const SHOWN: usize = 4;
/// Allowance for drift between a replica's boot clock and true time, in parts per thousand.
const DRIFT: u64 = 60;
/// Time within which a healed replica must serve nodes again.
const OPEN_WITHIN: Duration = Duration::from_secs(10);

/// A device whose certificate is being probed.
struct Shown {
    device: Id,
    peer: PeerIdentity,
    /// The virtual millisecond from which no replica may accept the device, and the reason.
    closed: Option<(u64, &'static str)>,
}

/// The devices being probed, shared by all probers.
#[derive(Default)]
pub(crate) struct Probed(RefCell<BTreeMap<Id, Shown>>);

impl Probed {
    /// Starts probing a device, and drops the oldest device if there are too many.
    fn show(&self, device: Id, peer: PeerIdentity) {
        let mut shown = self.0.borrow_mut();
        if shown.len() == SHOWN {
            shown.pop_first();
        }
        let closed = None;
        shown.insert(device, Shown { device, peer, closed });
    }

    /// Records that the device must be rejected from `at` on. The earliest time wins.
    fn close(&self, device: Id, at: u64, why: &'static str) {
        if let Some(shown) = self.0.borrow_mut().get_mut(&device)
            && shown.closed.is_none_or(|(before, _)| at < before)
        {
            shown.closed = Some((at, why));
        }
    }

    fn any(&self) -> Option<(Id, PeerIdentity)> {
        let shown = self.0.borrow();
        let at = usize::try_from(chance::below(shown.len() as u64)).ok()?;
        let found = shown.values().nth(at)?;
        Some((found.device, found.peer.clone()))
    }

    fn closed(&self, device: Id) -> Option<(u64, &'static str)> {
        self.0.borrow().get(&device)?.closed
    }
}

/// A replica's decision about a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Probe {
    Accepted,
    Revoked,
    Stale,
    /// Rejected for another reason: the replica does not know the certificate yet, or considers it not yet valid.
    Refused,
}

fn probe(control: &Control, peer: &PeerIdentity) -> Probe {
    // Like a real listener, check the connection first and then the call.
    let accepted = control.accept(peer, "10.1.0.9");
    let called = control.admit_node(peer);
    match called {
        Ok(_) if accepted.is_ok() => Probe::Accepted,
        // Both checks should agree, because the state cannot change between them here.
        Ok(_) => Probe::Refused,
        Err(Error::Stale { .. }) => Probe::Stale,
        Err(Error::Rejected(reject)) if reject.kind() == Code::DeviceRevoked => Probe::Revoked,
        Err(_) => Probe::Refused,
    }
}

/// Returns the time by which every replica must enforce a revocation that was known at `known`.
fn bound(cluster: &Cluster, known: u64) -> u64 {
    known + bound_ms(cluster)
}

/// Returns the longest time for which a replica may accept a device after its revocation is known.
pub(crate) fn bound_ms(cluster: &Cluster) -> u64 {
    let staleness = u64::try_from(cluster.timings.max_staleness.as_millis()).unwrap_or(u64::MAX);
    staleness + staleness * DRIFT / 1_000 + 1
}

/// Presents certificates to random replicas and checks their decisions, until the run ends.
pub(crate) async fn prober(cluster: Rc<Cluster>) {
    while cluster.phase.get() != Phase::Over {
        platform::sleep(Duration::from_millis(chance::between(20, 100))).await;
        let Some((device, peer)) = cluster.probed.any() else {
            continue;
        };
        // Include replicas that were removed but are still running.
        let at = cluster.any_running();
        if chance::percent(10) {
            ran_out(&cluster, at, device, peer.clone()).await;
        }
        let shown = peer.clone();
        let invoked = cluster.world.elapsed_ms();
        let value = json!({"device": device.to_string(), "how": "grpc"});
        let call = cluster.invoke("probe", value, Some(at), None);
        let Some(found) = cluster
            .call(at, |control| async move { probe(&control, &shown) })
            .await
        else {
            cluster.complete(&call, Kind::Info, Told::default());
            continue;
        };
        let reason = if found == Probe::Revoked {
            "revoked"
        } else {
            "another"
        };
        let value = json!({"accepted": found == Probe::Accepted, "reason": reason});
        cluster.complete(&call, Kind::Ok, answer(value));
        judge(&cluster, at, device, invoked, found);
    }
}

/// Checks that a long-expired certificate is rejected on a connection that is already open.
async fn ran_out(cluster: &Cluster, at: u64, device: Id, peer: PeerIdentity) {
    let over = PeerIdentity {
        not_before_ms: 1,
        not_after_ms: 2,
        ..peer
    };
    let called = cluster.call(
        at,
        move |control| async move { control.admit_node(&over).is_ok() },
    );
    if called.await == Some(true) {
        cluster.problem(format!(
            "revocation.expired-refused: r{at} serves {device} under a certificate that ran out"
        ));
    }
}

fn judge(cluster: &Cluster, at: u64, device: Id, invoked: u64, found: Probe) {
    match found {
        Probe::Accepted => {
            cluster.world.reach("probe-accepted");
            if let Some((closed, why)) = cluster.probed.closed(device)
                && invoked > closed
            {
                cluster.problem(format!(
                    "revocation.enforced: r{at} accepts {device} at {invoked} ms; {why} at {closed} ms"
                ));
            }
        }
        Probe::Revoked => {
            cluster.world.reach("probe-revoked");
            // A replica reported the revocation, so it is committed and the time limit for all replicas starts now.
            let binds = bound(cluster, cluster.world.elapsed_ms());
            cluster
                .probed
                .close(device, binds, "a replica's word of its revocation bound all");
        }
        Probe::Stale => cluster.world.reach("probe-stale"),
        Probe::Refused => {}
    }
}

/// Registers a device, usually attaches it and gives it a job, and revokes it while it keeps sending requests.
pub(crate) async fn use_and_revoke(cluster: &Cluster, device: Id, by: u64) {
    let actor = commands::node(device, by);
    let peer = commands::node_peer(&cluster.papers, device, by);
    cluster.probed.show(device, peer.clone());
    let write = |value| commands::write(actor.clone(), device, value);
    let deed = || Deed::ByDevice { device };
    let registered = noted(cluster, cluster.any_member(), write(1), deed()).await;
    if registered.outcome.index().is_none() {
        return;
    }
    let mut line = None;
    if chance::percent(60) {
        line = Line::open(cluster, cluster.any_member(), peer, device, &[]).await;
        let dispatch = commands::fresh();
        let submit = commands::submit(dispatch, device, commands::ONCE, 10, 5_000);
        agents::submit(cluster, submit, dispatch, device, commands::ONCE).await;
    }
    let talk = async {
        for value in 2..5 {
            noted(cluster, cluster.any_member(), write(value), deed()).await;
        }
    };
    let (complete, ()) = futures::join!(revoke(cluster, device), talk);
    let Some(complete) = complete else { return };
    if complete && let Some(line) = line {
        is_closed(cluster, device, line).await;
    }
    let late = noted(cluster, cluster.any_member(), write(9), deed()).await;
    if matches!(late.reply, Some(Err(_))) {
        cluster.world.reach("revoked-was-refused");
    }
}

/// Calls [`revoke_anyhow`] and records the operation in the shared history.
async fn revoke(cluster: &Cluster, device: Id) -> Option<bool> {
    let value = json!({"device": device.to_string()});
    let call = cluster.invoke("revoke", value, None, None);
    let complete = revoke_anyhow(cluster, device).await;
    match complete {
        Some(enforced) => cluster.complete(&call, Kind::Ok, answer(json!({"enforced": enforced}))),
        None => cluster.complete(&call, Kind::Info, Told::default()),
    }
    complete
}

fn answer(value: Value) -> Told {
    Told {
        value,
        ..Told::default()
    }
}

/// Revokes a device, either with a plain command or with the operator call that waits for enforcement. Returns whether
/// the revocation is enforced everywhere, or `None` if the outcome is unknown.
async fn revoke_anyhow(cluster: &Cluster, device: Id) -> Option<bool> {
    if chance::percent(40) {
        let revoke = commands::revoke(device);
        let revoked = noted(cluster, cluster.any_member(), revoke, Deed::Revoke { device }).await;
        if let Some(Ok(Reply::Revoked(reply))) = &revoked.reply
            && reply.cancelled > 0
        {
            cluster.world.reach("revoked-with-dispatches");
        }
        revoked.outcome.index()?;
        let binds = bound(cluster, cluster.world.elapsed_ms());
        cluster
            .probed
            .close(device, binds, "the answer to its revocation bound all");
        return Some(false);
    }
    let operator = commands::operator_peer(&cluster.papers);
    let wait = chance::between(1, 8_000);
    let at = cluster.any_member();
    let asked = cluster.call(at, move |control| async move {
        let caller = control.admit_operator(&operator, permissions::JOBS)?;
        let request = RevokeDeviceRequest {
            device_id: device.to_string(),
            reason: "lost".to_owned(),
            wait_ms: u32::try_from(wait).unwrap_or(u32::MAX),
            ..RevokeDeviceRequest::default()
        };
        control.revoke_device(&caller, request).await
    });
    let revocation = asked.await?.ok()?;
    let now = cluster.world.elapsed_ms();
    let complete = revocation.pending.is_empty();
    cluster.world.note(format_args!(
        "r{at}: {device} is revoked at index {}, carried out by {:?}, not by {:?}",
        revocation.index, revocation.enforced, revocation.pending
    ));
    if complete {
        cluster.world.reach("revocation-complete");
        cluster
            .probed
            .close(device, now, "its revocation was answered as complete");
    } else {
        cluster.world.reach("revocation-pending");
        let binds = bound(cluster, now);
        cluster
            .probed
            .close(device, binds, "the answer to its revocation bound all");
    }
    Some(complete)
}

/// Checks that a revoked device's open session gets no response to a heartbeat.
async fn is_closed(cluster: &Cluster, device: Id, mut line: Line) {
    let sequence = u64::MAX;
    line.say(Inbound::Heartbeat { sequence });
    let until = platform::now() + Duration::from_millis(200);
    while platform::now() < until {
        match line.hear(Duration::from_millis(50)).await {
            Ok(Some(Outbound::Heartbeat { sequence: answered })) if answered == sequence => {
                return cluster.problem(format!(
                    "revocation.streams-close: r{} serves {device} after its revocation was answered as complete",
                    line.at
                ));
            }
            Err(_) => return cluster.world.reach("revoked-was-closed"),
            Ok(_) => {}
        }
    }
}

/// Checks that every replica serves nodes again at the end.
pub(crate) async fn opens(cluster: &Rc<Cluster>, device: Id) {
    let peer = commands::node_peer(&cluster.papers, device, 0);
    let end = platform::now() + OPEN_WITHIN;
    for id in cluster.members() {
        loop {
            let shown = peer.clone();
            let found = cluster
                .call(id, |control| async move { probe(&control, &shown) })
                .await;
            if found == Some(Probe::Accepted) {
                break;
            }
            if platform::now() > end {
                return cluster.problem(format!(
                    "revocation.opens-again: healed, but r{id} accepts nobody: {found:?}"
                ));
            }
            platform::sleep(Duration::from_millis(100)).await;
        }
    }
}
