//! A replica's [`Placement`]: its availability zone, its [`ReplicaKind`], and its preference for leadership.
//!
//! The kind says whether a replica should vote, and the status whether it does. The leader makes Raft's membership
//! follow the kinds. Invariant: only an admin lowers the number of replicas of the kind `voter`.

use super::rules::known;
use super::{Action, Replica, ReplicaStatus, replicas};
use crate::reject::{Code, Reject};
use crate::reply::Reply;
use crate::txn::Txn;
use crate::{Feature, check, tables};

/// The purpose of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum ReplicaKind {
    /// Votes and serves clients.
    Voter = 0,
    /// Keeps a copy for a recovery, and never votes.
    Standby = 1,
    /// Keeps a copy, and replaces a dead voter.
    Spare = 2,
}

named!(ReplicaKind);

/// The settings of a replica, and the progress of changing them.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Placement {
    /// The availability zone; empty if it is not known.
    #[prost(string, tag = "1")]
    pub zone: String,
    /// The replica's kind.
    #[prost(enumeration = "ReplicaKind", tag = "2")]
    pub kind: i32,
    /// Whether a leader without this preference hands over to the replica.
    #[prost(bool, tag = "3")]
    pub prefers_leader: bool,
    /// The id of the spare that is to get this replica's vote; 0 if there is none.
    #[prost(uint64, tag = "4")]
    pub replaced_by: u64,
    /// When the replica stopped serving clients; 0 if it never has.
    #[prost(uint64, tag = "5")]
    pub served_until: u64,
    /// A time since which nodes have been sent the replica's present address.
    #[prost(uint64, tag = "6")]
    pub announced_at: u64,
}

/// Changes to a replica's settings. A field that is `None` stays as it is.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ReplicaSettings {
    /// See [`Placement::zone`].
    #[prost(string, optional, tag = "1")]
    pub zone: Option<String>,
    /// See [`Placement::kind`].
    #[prost(enumeration = "ReplicaKind", optional, tag = "2")]
    pub kind: Option<i32>,
    /// See [`Placement::prefers_leader`].
    #[prost(bool, optional, tag = "3")]
    pub prefers_leader: Option<bool>,
}

/// Changes a replica's settings. Actor: admin. Reply: `Done`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct SetReplica {
    /// The replica's id.
    #[prost(uint64, tag = "1")]
    pub replica_id: u64,
    /// The changes.
    #[prost(message, required, tag = "2")]
    pub settings: ReplicaSettings,
}

/// Exchanges the kinds of a voter and a spare. The reverse command cancels that. Actor: system. Reply: `Done`.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct ReplaceVoter {
    /// The replica that becomes a spare.
    #[prost(uint64, tag = "1")]
    pub voter: u64,
    /// The replica that becomes a voter.
    #[prost(uint64, tag = "2")]
    pub spare: u64,
}

impl Replica {
    /// The replica's kind.
    #[must_use]
    pub fn kind(&self) -> ReplicaKind {
        self.placement
            .as_ref()
            .map_or(ReplicaKind::Voter, Placement::kind)
    }

    /// The replica's availability zone; empty if it is not known.
    #[must_use]
    pub fn zone(&self) -> &str {
        self.placement.as_ref().map_or("", |placement| &placement.zone)
    }

    /// See [`Placement::prefers_leader`].
    #[must_use]
    pub fn prefers_leader(&self) -> bool {
        self.placement
            .as_ref()
            .is_some_and(|placement| placement.prefers_leader)
    }

    /// See [`Placement::replaced_by`].
    #[must_use]
    pub fn replaced_by(&self) -> Option<u64> {
        Some(self.placement.as_ref()?.replaced_by).filter(|id| *id != 0)
    }

    /// Whether the replica is a standby or a spare without a vote. It then serves no node and no operator, so that a
    /// revocation need not wait for it.
    #[must_use]
    pub fn is_passive(&self) -> bool {
        self.kind() != ReplicaKind::Voter && self.status() != ReplicaStatus::Voter
    }

    /// Whether clients may be sent to the replica.
    #[must_use]
    pub fn serves_clients(&self) -> bool {
        self.is_member() && !self.is_passive()
    }

    /// Whether the replica has a vote and is meant to keep it.
    #[must_use]
    pub fn keeps_vote(&self) -> bool {
        self.status() == ReplicaStatus::Voter && self.kind() == ReplicaKind::Voter
    }

    fn placement_mut(&mut self, now: u64) -> &mut Placement {
        self.placement.get_or_insert_with(|| Placement {
            announced_at: now,
            ..Placement::default()
        })
    }
}

impl ReplicaSettings {
    /// Whether this release knows the kind.
    #[must_use]
    pub fn is_known(&self) -> bool {
        self.kind.is_none_or(ReplicaKind::is_valid)
    }

    /// Returns `placement` with these changes.
    pub(super) fn applied_to(&self, mut placement: Placement) -> Result<Placement, Reject> {
        if let Some(zone) = &self.zone {
            if !zone.is_empty() && !check::is_short_name(zone) {
                return Err(check::invalid(
                    "the availability zone",
                    &"use lower-case letters, digits, `.`, `_` and `-`, 63 at most",
                ));
            }
            placement.zone.clone_from(zone);
        }
        if let Some(kind) = self.kind.filter(|kind| *kind != placement.kind) {
            placement.kind = kind;
            placement.replaced_by = 0;
        }
        placement.prefers_leader = self.prefers_leader.unwrap_or(placement.prefers_leader);
        if placement.kind() == ReplicaKind::Standby {
            if self.prefers_leader == Some(true) {
                return Err(check::invalid(
                    "the preference for leadership",
                    &"a standby never leads",
                ));
            }
            placement.prefers_leader = false;
        }
        Ok(placement)
    }
}

/// The feature level that the command's fields need, because an older replica would ignore them. 0 if there is none.
pub(crate) fn field_level(command: &crate::Command) -> u32 {
    let crate::Command::Cluster(command) = command else {
        return 0;
    };
    let has_settings =
        matches!(&command.action, Some(Action::MintJoinToken(mint)) if mint.settings.is_some());
    Feature::Placement.level_if(has_settings)
}

/// Stores a changed record, with the times that follow from the change.
pub(super) fn store(txn: &mut Txn<'_>, mut after: Replica) {
    let serves_clients = after.serves_clients();
    let has_vote = after.status() == ReplicaStatus::Voter;
    if let Some(placement) = &mut after.placement
        && let Some(before) = super::replica(txn, after.id)
    {
        if !serves_clients && before.serves_clients() {
            placement.served_until = txn.now;
        }
        if !has_vote && before.status() == ReplicaStatus::Voter {
            placement.replaced_by = 0;
        }
        if !before.is_member() || before.addresses.node != after.addresses.node {
            placement.announced_at = txn.now;
        }
    }
    txn.put(&tables::REPLICAS, after.id, &after);
}

pub(super) fn set(txn: &mut Txn<'_>, command: &SetReplica) -> Result<Reply, Reject> {
    let mut replica = known(txn, command.replica_id)?;
    if replica.status() == ReplicaStatus::Removed {
        return Err(Reject::new(Code::ReplicaRemoved, [&replica.id]));
    }
    let before = replica.placement_mut(txn.now).clone();
    let after = command.settings.applied_to(before.clone())?;
    if after == before {
        return Ok(Reply::done());
    }
    if after.kind != before.kind {
        check_not_replacing(&replicas(txn), replica.id)?;
        let is_other_voter = |other: &Replica| other.id != replica.id && other.keeps_vote();
        if replica.keeps_vote() && !replicas(txn).iter().any(is_other_voter) {
            return Err(Reject::new(Code::LastVoter, [&replica.name]));
        }
    }
    txn.emit(
        "cluster.replica_set",
        replica.id,
        [
            ("name", replica.name.clone()),
            ("zone", after.zone.clone()),
            ("kind", after.kind().as_str().to_owned()),
            ("prefer_leader", after.prefers_leader.to_string()),
        ],
    );
    replica.placement = Some(after);
    store(txn, replica);
    Ok(Reply::done())
}

/// Refuses to change either side of a replacement that the leader has not yet finished or cancelled.
///
/// # Errors
/// [`Code::ReplacementUnderWay`].
pub fn check_not_replacing(replicas: &[Replica], id: u64) -> Result<(), Reject> {
    for voter in replicas {
        if let Some(spare) = voter.replaced_by()
            && voter.status() == ReplicaStatus::Voter
            && (id == voter.id || id == spare)
        {
            return Err(Reject::new(Code::ReplacementUnderWay, [&voter.name]));
        }
    }
    Ok(())
}

pub(super) fn replace(txn: &mut Txn<'_>, command: &ReplaceVoter) -> Result<Reply, Reject> {
    let mut voter = known(txn, command.voter)?;
    let mut spare = known(txn, command.spare)?;
    for (replica, kind) in [(&voter, ReplicaKind::Voter), (&spare, ReplicaKind::Spare)] {
        if !replica.is_member() || replica.kind() != kind {
            let cause = format!("{} is not a {}", replica.name, kind.as_str());
            return Err(check::invalid("the replacement", &cause));
        }
    }
    txn.emit(
        "cluster.voter_replaced",
        voter.id,
        [("name", voter.name.clone()), ("by", spare.name.clone())],
    );
    let leaving = voter.placement_mut(txn.now);
    leaving.set_kind(ReplicaKind::Spare);
    leaving.replaced_by = spare.id;
    let coming = spare.placement_mut(txn.now);
    coming.set_kind(ReplicaKind::Voter);
    coming.replaced_by = 0;
    store(txn, voter);
    store(txn, spare);
    Ok(Reply::done())
}

/// The placement of a recovered replica: a voter in the zone of the lost replica that had the same address.
pub(super) fn inherited(txn: &Txn<'_>, peer_address: &str) -> Option<Placement> {
    let mut members = replicas(txn).into_iter().filter(Replica::is_member);
    let former = members.find(|member| member.addresses.peer == peer_address)?;
    Some(Placement {
        zone: former.placement?.zone,
        ..Placement::default()
    })
}
