//! A [`Drill`] cuts replicas off for a limited time, and counts the test writes that are made meanwhile.
//!
//! The state only announces a drill. Each replica keeps the deadline on its own clock, so no command is needed to end
//! one. Invariants: drills do not overlap, and each leaves a majority of the voters.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use super::rules::known;
use super::{ReplicaStatus, replicas};
use crate::limits::{self, MINUTE, SECOND};
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::reply::{Counted, Reply};
use crate::txn::Txn;
use crate::{check, tables};

/// Milliseconds from the command to the cut, in which every replica learns of the drill and the admin gets a response.
pub const DRILL_DELAY: u64 = 2 * SECOND;
/// The durations of a drill. It must outlast an election, and the cluster tolerates fewer failures meanwhile.
const DURATION: RangeInclusive<u64> = 5 * SECOND..=10 * MINUTE;

/// The latest drill. From feature level 7.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Drill {
    /// The log index of the entry that began the drill.
    #[prost(uint64, tag = "1")]
    pub index: u64,
    /// The replicas that are cut off.
    #[prost(uint64, repeated, tag = "2")]
    pub replica_ids: Vec<u64>,
    /// When the admin began the drill.
    #[prost(uint64, tag = "3")]
    pub begun_at: u64,
    /// How long the replicas stay cut off, in milliseconds.
    #[prost(uint64, tag = "4")]
    pub duration: u64,
    /// The highest number of a test write.
    #[prost(uint32, tag = "5")]
    pub sequence: u32,
    /// How many lower numbers were never applied.
    #[prost(uint32, tag = "6")]
    pub lost_writes: u32,
}

impl Drill {
    /// When the replicas return.
    #[must_use]
    pub fn ends_at(&self) -> u64 {
        self.begun_at + DRILL_DELAY + self.duration
    }
}

/// Begins a drill. Actor: admin. Reply: `Done`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct BeginDrill {
    /// The replicas to cut off.
    #[prost(uint64, repeated, tag = "1")]
    pub replica_ids: Vec<u64>,
    /// See [`Drill::duration`].
    #[prost(uint64, tag = "2")]
    pub duration: u64,
}

/// A test write of a drill. Actor: admin. Reply: `Counted`, with [`Drill::lost_writes`].
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct RecordDrill {
    /// See [`Drill::index`].
    #[prost(uint64, tag = "1")]
    pub index: u64,
    /// One more than the number of the last write that was acknowledged.
    #[prost(uint32, tag = "2")]
    pub sequence: u32,
    /// The admin's measurements, for the journal; empty until the drill is over.
    #[prost(string, tag = "3")]
    pub result: String,
}

/// The latest drill, which may be over.
#[must_use]
pub fn drill(r: &dyn Read) -> Option<Drill> {
    tables::DRILL.get(r, ())
}

pub(super) fn begin(txn: &mut Txn<'_>, command: &BeginDrill) -> Result<Reply, Reject> {
    if !DURATION.contains(&command.duration) {
        return Err(check::invalid(
            "the drill's duration",
            &"from 5s to 10m are allowed",
        ));
    }
    if !(1..=limits::REPLICAS).contains(&command.replica_ids.len()) {
        return Err(check::invalid(
            "the drill's replicas",
            &"name at least one, and each only once",
        ));
    }
    if let Some(running) = drill(txn).filter(|latest| txn.now < latest.ends_at()) {
        return Err(Reject::new(Code::DrillUnderWay, [&running.ends_at()]));
    }
    let ids = BTreeSet::from_iter(command.replica_ids.iter().copied());
    let mut names = Vec::new();
    for id in &ids {
        let replica = known(txn, *id)?;
        if !replica.is_member() {
            return Err(Reject::new(Code::NoSuchReplica, [id]));
        }
        names.push(replica.name);
    }
    let mut voters = replicas(txn);
    voters.retain(|replica| replica.status() == ReplicaStatus::Voter);
    let left = voters.iter().filter(|voter| !ids.contains(&voter.id)).count();
    if left <= voters.len() / 2 {
        return Err(Reject::new(Code::DrillWithoutMajority, [&left, &voters.len()]));
    }
    let begun = Drill {
        index: txn.index,
        replica_ids: ids.into_iter().collect(),
        begun_at: txn.now,
        duration: command.duration,
        ..Drill::default()
    };
    txn.put(&tables::DRILL, (), &begun);
    txn.emit(
        "cluster.drill_begun",
        begun.index,
        [
            ("replicas", names.join(", ")),
            ("duration_ms", begun.duration.to_string()),
        ],
    );
    Ok(Reply::done())
}

pub(super) fn record(txn: &mut Txn<'_>, command: &RecordDrill) -> Result<Reply, Reject> {
    check::text("the result", &command.result, limits::REASON_MAX)?;
    let mut latest = drill(txn)
        .filter(|latest| latest.index == command.index)
        .ok_or_else(|| check::invalid("the drill", &"it is not the latest one"))?;
    if command.sequence > latest.sequence {
        latest.lost_writes += command.sequence - latest.sequence - 1;
        latest.sequence = command.sequence;
        txn.put(&tables::DRILL, (), &latest);
        if !command.result.is_empty() {
            let detail = [
                ("result", command.result.clone()),
                ("lost_writes", latest.lost_writes.to_string()),
            ];
            txn.emit("cluster.drill_finished", latest.index, detail);
        }
    }
    Ok(Reply::Counted(Counted {
        count: latest.lost_writes,
    }))
}
