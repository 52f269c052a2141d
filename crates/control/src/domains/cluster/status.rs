//! Cluster status, leadership transfer and manual snapshots.
//!
//! The status works without a quorum and reports that. A replica that does not respond is shown as unreachable.

use std::time::Duration;

use futures::future::join_all;
use palyra_pki::PeerIdentity;
use palyra_platform as platform;
use palyra_proto::cluster::v1 as wire;
use palyra_state::cluster::{self, Replica as Record, ReplicaStatus};
use palyra_state::{Read, access, approvals, dispatch, identity, nodes, pairing};

use crate::base::caller::Access;
use crate::base::caller::Caller;
use crate::base::convert::millis;
use crate::base::error::Error;
use crate::components::defects::Defect;
use crate::components::disk::DiskReport;
use crate::components::peer_messages::{Answer, AskStatus, Call, HandOver, OwnStatus};
use crate::control::Control;
use crate::domains::cluster::defects;
use crate::domains::identity::ca::expiry;
use crate::domains::identity::terms::expiry_warnings;
use crate::domains::journal::retention;

/// How long the status waits for another replica's response.
pub(super) const STATUS_TIMEOUT: Duration = Duration::from_millis(1_000);

/// The maximum number of removed replicas in the status: enough to resume an interrupted replacement of all members.
const REMOVED: usize = palyra_state::limits::REPLICAS;

/// Whether a replica counts towards a majority: it must be reachable and in recent contact with a quorum.
pub(crate) fn takes_part(replica: &wire::ReplicaStatus) -> bool {
    replica.reachable && replica.contact_age_ms <= replica.max_staleness_ms
}

/// Whether a replica counts towards the failures that are tolerated: it takes part, and could start again.
pub(crate) fn is_dependable(replica: &wire::ReplicaStatus) -> bool {
    let has_defect = Defect::ALL.iter().any(|defect| defect.is_reported_by(replica));
    // After a start with a wrong clock, the replica and its peers may refuse each other's certificates.
    let has_wrong_clock = replica.conditions.iter().any(|name| name == "ClockWrong");
    // Deliberate bug for the fault harness: the findings of the self-check are ignored.
    let has_defect = has_defect && !palyra_fault::planted("defect-counted");
    takes_part(replica) && !has_defect && !has_wrong_clock
}

pub(crate) fn is_voter(replica: &&wire::ReplicaStatus) -> bool {
    replica.status == ReplicaStatus::Voter.as_str()
}

/// The only warning for a credential without the right `read`, which must not take a short status for a good one.
const WITHOUT_READ: &str = "E3200: this credential lacks the right read, so the fleet and all warnings are left out; \
                            use another one";

impl Control {
    /// Returns the cluster status as this replica sees it. Needs no quorum, but is unavailable before bootstrap.
    pub async fn cluster_status(
        &self,
        peer: &PeerIdentity,
        _request: wire::StatusRequest,
    ) -> Result<wire::StatusResponse, Error> {
        let view = self.replica().view();
        let feature_level = cluster::cluster(&view)
            .ok_or(Error::Unavailable { leader_hint: None })?
            .feature_level;
        let (mut replicas, blob_warnings, archive) = tokio::join!(
            self.replica_statuses(cluster::replicas(&view)),
            Box::pin(self.blob_warnings()),
            Box::pin(self.archive_status())
        );
        Box::pin(self.count_unaware_nodes(&mut replicas)).await;
        let backups = self.backup_status(&view, archive);
        let control = self.clone();
        let work = platform::blocking(move || control.work_report()).await;
        let keys = crate::domains::identity::pairing::keys::warnings(&view, self.now_ms(&view));
        let of_teams = self
            .teams()
            .map(|_| [work.warnings.clone(), keys.clone()].concat());
        let status = self.replica().status();
        let voters: Vec<&wire::ReplicaStatus> = replicas.iter().filter(is_voter).collect();
        let dependable = voters.iter().filter(|replica| is_dependable(replica)).count();
        let majority = voters.len() / 2 + 1;
        let response = wire::StatusResponse {
            cluster_id: self.present_id().to_string(),
            founding_id: self
                .restored_as()
                .map_or_else(String::new, |_| self.cluster_id().to_string()),
            zones: super::zones::zones(&replicas),
            journal: Some(retention::status(&view)),
            trust_domain: self.trust_domain().to_string(),
            leader_id: status.leader.unwrap_or(0),
            term: status.term,
            feature_level,
            voters: count(voters.len()),
            failures_tolerated: count(dependable.saturating_sub(majority)),
            removed: removed(&view),
            fleet: Some(fleet(&view)),
            work: Some(work.status),
            session_imbalance: self.session_imbalance(),
            warnings: self
                .staleness_warning(&view)
                .map(|warning| format!("{}: {warning}; {}", warning.code(), warning.next()))
                .into_iter()
                .chain(super::backup::warning(&view, self.now_ms(&view)))
                .chain(super::archive::warning(&backups))
                .chain(super::hold::warning(&view))
                .chain(self.kek_warning(&view))
                .chain(self.schedule_warnings())
                .chain(work.warnings)
                .chain(blob_warnings)
                .chain(palyra_state::feature_warnings(&view))
                .chain(keys)
                .chain(crate::domains::work::shares::place_warnings(&view))
                .chain(admin_warning(&view, self.now_ms(&view)))
                .chain(expiry::warnings(&view, self.ca_time(&view)))
                .chain(expiry_warnings(&view, self.now_ms(&view)))
                .chain(self.replica_warnings(&view, &replicas))
                .chain(retention::warnings(&view, self.now_ms(&view)))
                .collect(),
            read: Some(self.read_info(view.index())),
            backups: Some(backups),
            replicas,
        };
        Ok(self.as_seen_by(peer, response, of_teams))
    }

    /// Removes from the status what the caller may not see. A caller who is limited to teams has `team_warnings`.
    fn as_seen_by(
        &self,
        peer: &PeerIdentity,
        status: wire::StatusResponse,
        team_warnings: Option<Vec<String>>,
    ) -> wire::StatusResponse {
        let decided = self.authorise(peer, Access::view(palyra_state::rights::permissions::READ));
        if matches!(decided, Err(Error::Rejected(reject)) if reject.kind() == palyra_state::Code::RightMissing)
        {
            // Every client needs the replicas' addresses and the feature level.
            return wire::StatusResponse {
                fleet: None,
                work: None,
                ..for_teams(status, vec![WITHOUT_READ.to_owned()])
            };
        }
        match team_warnings {
            Some(warnings) => for_teams(status, warnings),
            None => status,
        }
    }

    /// The warnings about the replicas themselves.
    fn replica_warnings(&self, view: &dyn Read, replicas: &[wire::ReplicaStatus]) -> Vec<String> {
        replicas
            .iter()
            .flat_map(condition_warnings)
            .chain(replicas.iter().flat_map(|one| defects::warnings(one, replicas)))
            .chain(replicas.iter().filter_map(super::zones::passive_warning))
            .chain(super::drill::warning(view, self.now_ms(view)))
            .chain(self.log_time_warning())
            .chain(self.other_cluster_warnings())
            .collect()
    }

    /// Requests the status of each replica that is not removed.
    pub(crate) async fn replica_statuses(&self, mut records: Vec<Record>) -> Vec<wire::ReplicaStatus> {
        records.retain(|record| record.status() != ReplicaStatus::Removed);
        join_all(records.into_iter().map(|record| self.replica_status(record))).await
    }

    /// Asks a replica for its own status. Returns `None` if it does not respond.
    async fn ask_status(&self, id: u64) -> Option<OwnStatus> {
        if id == self.replica_id() {
            return Some(self.own_status());
        }
        let asked = self.call_peer(id, Call::Status(AskStatus {}), STATUS_TIMEOUT);
        match platform::timeout(STATUS_TIMEOUT, asked).await {
            Ok(Ok(Answer::Status(status))) => Some(status),
            _ => None,
        }
    }

    pub(crate) async fn replica_status(&self, record: Record) -> wire::ReplicaStatus {
        let answer = self.ask_status(record.id).await;
        let reachable = answer.is_some();
        let status = answer.unwrap_or_else(|| OwnStatus {
            role: "unreachable".to_owned(),
            wall_ms: platform::wall_ms(),
            ..OwnStatus::default()
        });
        let certificate = identity::certificate_by_fingerprint(&self.replica().view(), record.certificate);
        wire::ReplicaStatus {
            reachable,
            role: status.role,
            last_log_index: status.last_log_index,
            applied_index: status.applied_index,
            snapshot_index: status.snapshot_index,
            contact_age_ms: status.contact_age_ms,
            version: status.version,
            state_hash: status.state_hash,
            clock_skew_ms: status.wall_ms.abs_diff(platform::wall_ms()),
            sessions: status.sessions,
            max_staleness_ms: status.max_staleness_ms,
            draining: status.draining,
            attaches_waiting: status.attaches_waiting,
            renewal_entries: status.renewal_entries,
            leases_renewed: status.leases_renewed,
            renewals_refused: status.renewals_refused,
            certificate_not_after_ms: match record.certificate_not_after {
                0 => certificate.map_or(0, |certificate| certificate.not_after),
                said => said,
            },
            // A `max_staleness_ms` of 0 means that the replica has never started, so its feature level is unknown.
            feature_level: if record.max_staleness_ms == 0 {
                0
            } else {
                record.understands()
            },
            supported_feature_level: status.supported_level,
            pinned_feature_level: status.pinned_level,
            availability_zone: record.zone().to_owned(),
            kind: record.kind().as_str().to_owned(),
            prefer_leader: record.prefers_leader(),
            unaware_nodes: None,
            id: record.id,
            status: record.status().as_str().to_owned(),
            name: record.name,
            peer_addr: record.addresses.peer,
            node_addr: record.addresses.node,
            enrol_addr: record.addresses.enrol,
            metrics_addr: record.addresses.metrics,
            quic_addr: record.addresses.quic,
            public_addr: record.addresses.public,
            http_addr: record.addresses.http,
            disk_free_bytes: status.disk_free_bytes,
            disk_bytes: status.disk_bytes,
            disk_free_inodes: status.disk_free_inodes,
            disk_inodes: status.disk_inodes,
            diverged_index: status.diverged_index,
            disk_sync_us: status.disk_sync_us,
            conditions: status.conditions,
        }
    }

    /// Returns this replica's own status.
    pub(crate) fn own_status(&self) -> OwnStatus {
        let status = self.replica().status();
        let renewals = self.renewal_counts();
        let (disk, diverged_at) = (self.disk(), self.replica().diverged_at());
        let is_catching_up = self.replica().is_catching_up(self.staleness());
        let conditions = diverged_at
            .map(|_| "Diverged")
            .into_iter()
            .chain(disk.conditions())
            .chain(self.clock_problem().map(|_| "ClockWrong"))
            .chain(self.defects().into_iter().map(Defect::condition))
            .chain(is_catching_up.then_some("CatchingUp"))
            .chain(self.arrivals().is_full().then_some("NodesRefused"));
        OwnStatus {
            role: diverged_at
                .map_or(status.role.as_str(), |_| "diverged")
                .to_owned(),
            last_log_index: status.last_log,
            applied_index: status.applied,
            snapshot_index: status.snapshot,
            contact_age_ms: millis(self.quorum_age()),
            version: self.version().to_owned(),
            state_hash: status.state_hash.to_string(),
            wall_ms: platform::wall_ms(),
            sessions: self.registry().count() as u64,
            max_staleness_ms: millis(self.staleness()),
            draining: self.is_draining() && diverged_at.is_none(),
            attaches_waiting: self.admission().waiting() as u64,
            renewal_entries: renewals.entries,
            leases_renewed: renewals.renewed,
            renewals_refused: renewals.refused,
            disk_free_bytes: disk.available_bytes,
            disk_bytes: disk.size_bytes,
            disk_free_inodes: disk.available_inodes,
            disk_inodes: disk.inodes,
            diverged_index: diverged_at.unwrap_or(0),
            disk_sync_us: disk.sync_us,
            conditions: conditions.map(str::to_owned).collect(),
            supported_level: palyra_state::limits::FEATURE_LEVEL,
            pinned_level: self.pinned_level().unwrap_or(0),
        }
    }

    /// Transfers leadership and returns the new leader. If `to` is 0, the most up-to-date voter is chosen.
    ///
    /// Fails with [`Error::Unavailable`] if no replica takes over in time.
    pub async fn transfer_leader(
        &self,
        _caller: &Caller,
        request: wire::TransferLeaderRequest,
    ) -> Result<wire::TransferLeaderResponse, Error> {
        self.hand_over(request.to).await?;
        // The new leader is known only after it has committed an entry.
        self.barrier().await?;
        let leader = self.replica().leader();
        Ok(wire::TransferLeaderResponse {
            leader_id: leader.ok_or(Error::Unavailable { leader_hint: None })?,
        })
    }

    /// Transfers leadership, or asks the leader to do so.
    async fn hand_over(&self, to: u64) -> Result<(), Error> {
        let leader = self
            .replica()
            .leader()
            .ok_or(Error::Unavailable { leader_hint: None })?;
        if leader == self.replica_id() {
            return self.hand_over_here(to).await;
        }
        let call = Call::HandOver(HandOver { to });
        match self.call_peer(leader, call, self.timings().call_timeout).await {
            Ok(Answer::HandedOver(answer)) if answer.problem.is_empty() => Ok(()),
            Ok(Answer::HandedOver(answer)) => {
                // The leader's text already names the field.
                Err(no_hand_over(answer.problem.trim_start_matches("to: ").to_owned()))
            }
            Ok(_) | Err(_) => Err(Error::Unavailable {
                leader_hint: Some(leader),
            }),
        }
    }

    /// Transfers leadership from this replica, which must be the leader.
    pub(crate) async fn hand_over_here(&self, to: u64) -> Result<(), Error> {
        let target = (to != 0).then_some(to);
        self.replica()
            .transfer_leader(target)
            .await
            .map_err(|error| no_hand_over(error.to_string()))
    }

    /// Triggers a snapshot on this replica without waiting. Returns a log index that the snapshot will include.
    pub async fn trigger_snapshot(
        &self,
        _caller: &Caller,
        _request: wire::TriggerSnapshotRequest,
    ) -> Result<wire::TriggerSnapshotResponse, Error> {
        let index = self.replica().view().index();
        self.replica().trigger_snapshot().await;
        Ok(wire::TriggerSnapshotResponse { index })
    }
}

/// Leaves out what a caller with teams can do nothing about, and the numbers that count the work of all teams.
fn for_teams(mut it: wire::StatusResponse, warnings: Vec<String>) -> wire::StatusResponse {
    for one in &mut it.replicas {
        (one.sessions, one.attaches_waiting) = (0, 0);
        (one.renewal_entries, one.leases_renewed, one.renewals_refused) = (0, 0, 0);
        one.peer_addr.clear();
    }
    wire::StatusResponse {
        backups: None,
        journal: None,
        session_imbalance: 0,
        warnings,
        ..it
    }
}

fn removed(view: &dyn Read) -> Vec<wire::RemovedReplica> {
    let mut records = cluster::replicas(view);
    records.retain(|record| record.status() == ReplicaStatus::Removed);
    records.sort_by_key(|record| record.removed_at);
    let to_wire = |record: Record| wire::RemovedReplica {
        settings: record.placement.map(|placement| wire::ReplicaSettings {
            kind: Some(placement.kind().as_str().to_owned()),
            availability_zone: Some(placement.zone),
            prefer_leader: Some(placement.prefers_leader),
        }),
        id: record.id,
        name: record.name,
        node_addr: record.addresses.node,
    };
    records.into_iter().rev().take(REMOVED).map(to_wire).collect()
}

pub(crate) fn condition_warnings(replica: &wire::ReplicaStatus) -> impl Iterator<Item = String> {
    let (name, index) = (&replica.name, replica.diverged_index);
    let (free, size) = (replica.disk_free_bytes >> 20, replica.disk_bytes >> 20);
    let sync_ms = replica.disk_sync_us / 1_000;
    replica.conditions.iter().filter_map(move |condition| {
        let (code, text) = match condition.as_str() {
            "Diverged" => (
                "E1510",
                format!("has diverged at index {index} and serves nobody; palyra cluster replace {name}"),
            ),
            "DiskLow" if replica.disk_free_bytes < DiskReport::BACKUP_RESERVE => (
                "E1511",
                format!("has {free} of {size} MiB left, too little to take a backup; free some space"),
            ),
            "DiskLow" => ("E1511", format!("has {free} of {size} MiB left; free some space")),
            "DiskFull" => (
                "E1512",
                format!("has {free} of {size} MiB left and takes no new work; free some space"),
            ),
            "InodesLow" => (
                "E1514",
                format!(
                    "has {} of {} inodes left; delete files on that file system (df -i)",
                    replica.disk_free_inodes, replica.disk_inodes
                ),
            ),
            "DiskSlow" => (
                "E1513",
                format!("waits {sync_ms} ms for each sync; give it a faster disk"),
            ),
            "DiskStalled" => (
                "E1513",
                "gets no answer from its disk; see dmesg there".to_owned(),
            ),
            "ClockWrong" => (
                "E1518",
                "has a wrong clock and signs nothing; on its machine: timedatectl set-ntp true".to_owned(),
            ),
            "NodesRefused" => (
                "E1535",
                "has no room for more nodes; raise limits.sessions, limits.connections or \
                 limits.connections_per_source, as its log says"
                    .to_owned(),
            ),
            _ => return None,
        };
        Some(format!("{code}: {name} {text}"))
    })
}

fn admin_warning(view: &dyn Read, now: u64) -> Option<String> {
    if access::last_admin_certificate(view, now).is_some() {
        return None;
    }
    let next = "as root on a replica's machine: palyrad admin-recover --data-dir DIR";
    Some(format!("E0204: no admin can get in; {next}"))
}

fn no_hand_over(problem: String) -> Error {
    Error::invalid(
        "to",
        problem,
        "name another voter that is up: palyra cluster status shows them",
    )
}

pub(crate) fn fleet(view: &dyn Read) -> wire::FleetCounts {
    let totals = nodes::totals(view);
    wire::FleetCounts {
        nodes: totals.nodes,
        online: totals.online,
        suspect: totals.suspect,
        gone: totals.gone,
        pending_approvals: approvals::totals(view).pending,
        pending_pairings: pairing::pending(view, platform::wall_ms()).len() as u64,
        open_dispatches: dispatch::totals(view).open,
    }
}

fn count(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_without_quorum_contact_does_not_count_towards_majority() {
        let replica = |reachable, contact_age_ms| wire::ReplicaStatus {
            reachable,
            contact_age_ms,
            max_staleness_ms: 5_000,
            ..wire::ReplicaStatus::default()
        };
        assert!(takes_part(&replica(true, 120)));
        assert!(!takes_part(&replica(true, u64::MAX)) && !takes_part(&replica(true, 5_001)));
        assert!(!takes_part(&replica(false, 0)));
    }
}
