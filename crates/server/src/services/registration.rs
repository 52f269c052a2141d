//! Background tasks that register this replica with the cluster and monitor its membership.
//!
//! They publish the replica's addresses and certificate, copy the peers' addresses into the address book, and stop the
//! replica if it is removed. The address book keeps its initial entries until the state lists members.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use palyra_control::Control;
use palyra_replica::transport::AddressBook;
use palyra_replica::{Peer, Replica, StopReason};
use palyra_state::cluster::{self, Addresses, ReplicaStatus, UpdateReplicaAddresses};
use palyra_state::{Actor, Envelope, Id, limits};
use tokio_util::sync::CancellationToken;

use crate::base::config::{Config, UpgradeSection};
use crate::base::exit::{Code, Failure};
use crate::net::listener::Stop;
use crate::net::tls::Tls;

/// The minimum interval between two checks of the state. A check runs only after an entry was applied.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The interval between two checks of the Raft group's status.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// A peer that has not responded for this long is logged as unresponsive.
const SILENT: Duration = Duration::from_secs(3);
/// After this many checks without a leader, the log names the possible causes.
const LEADERLESS_CHECKS: u64 = 10;
/// The delay before a failed announcement is retried.
const RETRY: Duration = Duration::from_secs(2);

/// Announces this replica's addresses when they change and updates the address book. Fails if the replica is removed.
pub(crate) fn maintain_addresses(
    config: &Config,
    serves_http: bool,
    replica: Replica,
    book: Arc<AddressBook>,
    stop: CancellationToken,
) -> impl Future<Output = Result<(), Failure>> + Send + use<> {
    let told = config.advertised_addresses();
    book.look_also_at(config.peers.clone());
    book.set_own(told.peers.clone());
    let staleness = u64::try_from(config.timers.max_staleness.get().as_millis()).unwrap_or(u64::MAX);
    let wanted = Addresses {
        peer: told.peers,
        node: told.node,
        enrol: told.enrol,
        // Advertise the HTTP address only if we serve it. Otherwise sign-in links could go to another program.
        http: if serves_http { told.http } else { String::new() },
        metrics: told.metrics,
        quic: told.quic,
        public: told.public,
    };
    let upgrade = config.upgrade.clone();
    async move {
        let mut applied = replica.applied();
        let mut marked = 0;
        while !stop.is_cancelled() {
            applied.borrow_and_update();
            let settled = sync_addresses(&replica, &book, &wanted, staleness, &upgrade).await?;
            let level = feature_level(&replica);
            if std::mem::replace(&mut marked, level) != level {
                replica.require_level(level).await;
                if let Some(pin) = upgrade.pinned_level().filter(|pin| *pin < level) {
                    tracing::warn!(
                        pin,
                        level,
                        "upgrade.pin_feature_level cannot lower the cluster's feature level"
                    );
                }
            }
            let changed = async {
                if !settled {
                    tokio::time::sleep(RETRY).await;
                    return Ok(());
                }
                tokio::time::sleep(CHECK_INTERVAL).await;
                applied.changed().await
            };
            match stop.run_until_cancelled(changed).await {
                Some(Ok(())) => {}
                // The replica has stopped, or the process is shutting down.
                Some(Err(_)) | None => return Ok(()),
            }
        }
        Ok(())
    }
}

/// Returns the cluster's feature level from the local state, or 0 if there is no state yet.
pub(crate) fn feature_level(replica: &Replica) -> u32 {
    cluster::cluster(&replica.view()).map_or(0, |born| born.feature_level)
}

/// Fails if this release cannot serve a cluster at the feature `level`.
fn check_level(level: u32) -> Result<(), Failure> {
    if level > limits::FEATURE_LEVEL {
        let known = limits::FEATURE_LEVEL;
        let next = "upgrade palyrad to the other replicas' release, and start it again";
        let message = format!(
            "the cluster is at feature level {level}, but this palyrad supports only {known}; {next}"
        );
        return Err(Failure::new(Code::Unsupported, message));
    }
    if (1..limits::FIRST_FEATURE_LEVEL).contains(&level) {
        let next = "create a new cluster, and pair the nodes again";
        let message =
            format!("the cluster is at feature level {level}, of a version that was never released; {next}");
        return Err(Failure::new(Code::Unsupported, message));
    }
    Ok(())
}

/// Checks the state once. Returns true if there is nothing left to announce.
async fn sync_addresses(
    replica: &Replica,
    book: &AddressBook,
    wanted: &Addresses,
    staleness: u64,
    upgrade: &UpgradeSection,
) -> Result<bool, Failure> {
    let members: Vec<cluster::Replica> = cluster::replicas(&replica.view());
    // The state is still empty. A new replica keeps the addresses that it received when it joined.
    let Some(me) = members.iter().find(|member| member.id == replica.id()) else {
        return Ok(true);
    };
    // A removed voter keeps running until it leaves the Raft group, because that change may need its vote.
    if me.status() == ReplicaStatus::Removed && !replica.has_vote(me.id) {
        return Err(unfit(me.id, &StopReason::Removed));
    }
    let level = feature_level(replica);
    check_level(level)?;
    let reachable = members.iter().filter(|member| {
        (member.is_member() || replica.has_vote(member.id)) && !member.addresses.peer.is_empty()
    });
    book.replace(
        reachable
            .map(|member| (member.id, member.addresses.peer.clone()))
            .collect(),
    );
    let mut wanted = wanted.clone();
    // Older replicas do not store the public address, so it is announced once the cluster has reached level 5.
    if !palyra_state::Feature::PublicAddress.is_in(level) {
        wanted.public.clear();
    }
    let announced = upgrade.announced_level(level);
    let is_known =
        me.addresses == wanted && me.understands() == announced && me.max_staleness_ms == staleness;
    if !me.is_member() || is_known {
        return Ok(true);
    }
    let id = Id::from_bytes(palyra_platform::new_ulid_bytes());
    let command = UpdateReplicaAddresses {
        replica_id: me.id,
        addresses: wanted.clone(),
        feature_level: announced,
        max_staleness_ms: staleness,
    };
    let envelope = Envelope::new(id, Actor::Replica { id: me.id }, command);
    let proposed = replica.propose(envelope.clone()).await;
    match proposed.map(|committed| committed.reply) {
        Ok(Ok(_)) => {
            tracing::info!(?wanted, "announced this replica's addresses");
            Ok(true)
        }
        Ok(Err(reject)) => {
            tracing::warn!(%reject, "this replica's addresses were refused");
            Ok(true)
        }
        Err(error) => {
            // The leader may be dialling our old address, so we may not know who leads. Send to every other member.
            let others = members
                .iter()
                .filter(|member| member.is_member() && member.id != me.id);
            let asked = others.map(|member| replica.hand_to(member.id, &envelope, RETRY));
            if join_all(asked).await.contains(&true) {
                tracing::info!(?wanted, "sent this replica's addresses to the leader");
            } else {
                tracing::debug!(%error, "this replica's addresses are not announced yet");
            }
            Ok(false)
        }
    }
}

/// Returns an error when this replica must leave the cluster. If its state has diverged, it instead closes the client
/// listeners (`callers`) and keeps running, so that metrics and cluster status can report the cause.
pub(crate) async fn watch_stop_reason(
    replica: Replica,
    control: Control,
    callers: Stop,
) -> Result<(), Failure> {
    let mut known = replica.stop_reason();
    let found = async { known.wait_for(Option::is_some).await.ok()?.clone() };
    match callers.gently.run_until_cancelled(found).await.flatten() {
        Some(why @ StopReason::Diverged { .. }) => {
            tracing::error!("{}", unfit(replica.id(), &why));
            callers.gently.cancel();
            callers.now.cancel();
            control.shutdown().await;
            Ok(())
        }
        Some(why) => Err(unfit(replica.id(), &why)),
        None => Ok(()),
    }
}

/// Returns an error message if this replica's state has diverged.
pub(crate) fn divergence(replica: &Replica) -> Option<String> {
    let index = replica.diverged_at()?;
    Some(unfit(replica.id(), &StopReason::Diverged { index }).to_string())
}

fn unfit(id: u64, why: &StopReason) -> Failure {
    let replace = format!("`palyra cluster replace {id}`");
    let (code, next) = match why {
        StopReason::Removed => {
            let next = "delete its data directory, and join again with an empty one";
            let message = format!("replica {id} was removed from the cluster; {next}");
            return Failure::new(Code::Removed, message);
        }
        StopReason::Behind { .. } => (
            Code::Outdated,
            format!("put its newest data directory back, or run {replace}"),
        ),
        StopReason::Diverged { .. } => (
            Code::Diverged,
            format!("keep its data directory, and run {replace}"),
        ),
        StopReason::Overruled { .. } => (
            Code::Overruled,
            format!("keep its data directory, and run {replace}"),
        ),
    };
    Failure::new(
        code,
        format!("replica {id} cannot take part in the cluster: {why}; {next}"),
    )
}

/// Announces this replica's certificate at startup and after each renewal, so that `palyra cluster status` shows the
/// certificate in use.
pub(crate) async fn announce_certificate(control: Control, tls: Arc<Tls>) {
    let mut shown = tls.shown();
    loop {
        let issued = shown.borrow_and_update().clone();
        let announced = control.announce_certificate(&issued).await;
        if let Err(error) = &announced {
            tracing::debug!(%error, "this replica's certificate is not announced yet");
        }
        if announced.is_ok_and(|done| done) {
            // The channel closes only when the process exits.
            if shown.changed().await.is_err() {
                return;
            }
        } else {
            tokio::time::sleep(RETRY).await;
        }
    }
}

/// Logs leader changes and, on the leader, peers that stop responding. Logs each change once, replacing the Raft
/// library's own messages, which repeat a dozen times per second.
pub(crate) async fn log_raft_changes(replica: Replica) {
    let mut leader = None;
    let mut silent = BTreeSet::new();
    let mut checks_without_leader = 0;
    loop {
        tokio::time::sleep(STATUS_INTERVAL).await;
        let status = replica.status();
        if leader != Some(status.leader) {
            match status.leader {
                Some(id) => tracing::info!(leader = id, term = status.term, "there is a leader"),
                None => tracing::warn!(term = status.term, "there is no leader"),
            }
            leader = Some(status.leader);
        }
        // The leader's name is no evidence: after a restart, Raft names the one from before.
        let has_contact = replica.quorum_age().is_some_and(|age| age < SILENT);
        if has_contact || replica.is_catching_up(SILENT) || replica.diverged_at().is_some() {
            checks_without_leader = 0;
        } else {
            checks_without_leader += 1;
        }
        if checks_without_leader == LEADERLESS_CHECKS {
            tracing::warn!(
                "no leader can be reached; check that a majority of the replicas is running, and that this \
                 machine's clock is right. If the replicas' addresses have changed, restart this one once with --peers \
                 HOST:PORT,HOST:PORT"
            );
        }
        let is_silent = |peer: &&Peer| peer.silent_for.is_none_or(|age| age > SILENT);
        let now: BTreeSet<u64> = status
            .peers
            .iter()
            .filter(is_silent)
            .map(|peer| peer.id)
            .collect();
        for id in now.difference(&silent) {
            tracing::warn!(replica = id, "a replica does not answer");
        }
        for peer in status
            .peers
            .iter()
            .filter(|peer| silent.contains(&peer.id) && !now.contains(&peer.id))
        {
            tracing::info!(replica = peer.id, "a replica answers again");
        }
        silent = now;
    }
}
