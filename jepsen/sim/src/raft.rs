//! Checks Raft's safety properties on every disk write. The simulator owns the disks, so it sees each entry, vote and
//! applied index, and knows what would survive a power loss.
//!
//! - `raft.log`: each log id has the same payload and predecessor on every replica, so logs that agree at an entry
//!   agree before it. Logs have no holes.
//! - `raft.committed`: an entry applied anywhere never changes.
//! - `raft.quorum`: when an entry is first applied, it is durable on a quorum of the voters at that time (of both sets,
//!   in a joint configuration).
//! - `raft.complete`: a new leader has every entry applied under earlier leaders.
//! - `raft.leader`: a leader's term belongs to one process, so a restarted leader must be elected again.
//! - `raft.durable`: a leader's entry is durable only with a durable vote for that leader or a later one. No replica
//!   leads without a durable vote. No entry is purged before the state that reflects it is equally durable.
//!
//! openraft orders leaders by term and id, so several replicas may lead one after another in the same term.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use palyra_replica::inspect::{LogPosition, Record};

use crate::world::Life;

/// A leader's term and replica id. The tuple order is the order of election.
type Leader = (u64, u64);

fn leader(place: LogPosition) -> Leader {
    (place.term, place.replica)
}

/// The Raft state on a disk at one moment.
#[derive(Clone, Debug, Default)]
struct Held {
    log: BTreeMap<u64, LogPosition>,
    vote: Leader,
    purged: Option<LogPosition>,
    applied: Option<LogPosition>,
}

impl Held {
    fn take(&mut self, record: &Record) {
        match record {
            Record::Entry { place, .. } => {
                self.log.insert(place.index, *place);
            }
            Record::Cut { from, to } => {
                let indexes: Vec<u64> = self.log.range(*from..*to).map(|(index, _)| *index).collect();
                for index in indexes {
                    self.log.remove(&index);
                }
            }
            Record::Vote { term, replica } => self.vote = (*term, *replica),
            Record::Purged(place) => self.purged = Some(*place),
            Record::Applied(place) => self.applied = Some(*place),
        }
    }

    /// Returns the last log id, counting purged entries.
    fn last(&self) -> Option<LogPosition> {
        self.log
            .last_key_value()
            .map(|(_, place)| *place)
            .max(self.purged)
    }

    /// Returns the log id at `index`, if it is known.
    fn at(&self, index: u64) -> Option<LogPosition> {
        let purged = self.purged.filter(|place| place.index == index);
        self.log.get(&index).copied().or(purged)
    }

    /// Whether the disk has this entry, either in the log or already applied to the state.
    fn has(&self, place: LogPosition) -> bool {
        let behind = |upto: Option<LogPosition>| upto.is_some_and(|upto| upto.index >= place.index);
        match self.log.get(&place.index) {
            Some(found) => *found == place,
            None => behind(self.purged) || behind(self.applied),
        }
    }
}

/// One replica's disk.
#[derive(Debug, Default)]
struct Disk {
    present: Held,
    durable: Held,
    /// The unsynced batches, oldest first.
    pending: VecDeque<Vec<Record>>,
}

/// A change of the voters that an operator has asked for.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Change {
    Joins,
    Leaves,
}

/// Observes all disks and checks Raft's safety properties.
#[derive(Debug, Default)]
pub(crate) struct Raft {
    disks: BTreeMap<u64, Disk>,
    /// For each log id ever written: its payload's checksum and the preceding log id.
    known: BTreeMap<LogPosition, (u64, Option<LogPosition>)>,
    /// The voter sets of each membership entry, by log id.
    voters: BTreeMap<LogPosition, Vec<BTreeSet<u64>>>,
    /// The latest change that was asked for each replica.
    changes: BTreeMap<u64, Change>,
    /// The log ids applied on any replica, by index.
    committed: BTreeMap<u64, LogPosition>,
    leaders: BTreeMap<Leader, Life>,
    problems: Vec<String>,
}

impl Raft {
    /// Returns and clears the violations found since the last call.
    pub(crate) fn take_problems(&mut self) -> Vec<String> {
        std::mem::take(&mut self.problems)
    }

    /// Records that a leader may change the voters from now on.
    pub(crate) fn expect(&mut self, replica: u64, change: Change) {
        self.changes.insert(replica, change);
    }

    /// Returns the index and the voter sets of each membership entry after `index` that any replica has written.
    pub(crate) fn memberships_after(&self, index: u64) -> Vec<(u64, Vec<BTreeSet<u64>>)> {
        let later = self.voters.iter().filter(|(place, _)| place.index > index);
        later.map(|(place, sets)| (place.index, sets.clone())).collect()
    }

    /// Whether the newest committed membership gives `replica` a vote.
    pub(crate) fn has_committed_vote(&self, replica: u64) -> bool {
        self.committed_voters(u64::MAX)
            .is_some_and(|sets| sets.iter().any(|voters| voters.contains(&replica)))
    }

    /// Returns the voter sets of the newest committed membership up to `index`. Log id order matches commit order.
    fn committed_voters(&self, index: u64) -> Option<&Vec<BTreeSet<u64>>> {
        let is_committed = |at: &LogPosition| self.committed.get(&at.index) == Some(at);
        let mut newest_first = self.voters.iter().rev();
        let found = newest_first.find(|(at, _)| at.index <= index && is_committed(at));
        found.map(|(_, voters)| voters)
    }

    fn problem(&mut self, check: &str, replica: u64, what: &str) {
        self.problems.push(format!("{check}: r{replica} {what}"));
    }

    /// Records and checks a batch that a replica wrote.
    pub(crate) fn wrote(&mut self, replica: u64, records: Vec<Record>) {
        let mut applied = None;
        for record in &records {
            match record {
                Record::Entry { place, voters, sum } => {
                    self.appended(replica, *place, *sum);
                    if let Some(voters) = voters {
                        self.voters.insert(*place, voters.clone());
                    }
                }
                Record::Applied(place) => applied = Some(*place),
                _ => {}
            }
            self.disks.entry(replica).or_default().present.take(record);
        }
        self.disks.entry(replica).or_default().pending.push_back(records);
        if let Some(place) = applied {
            self.applied(replica, place);
        }
        self.purged_is_applied(replica, |disk| &disk.present);
    }

    /// Checks that an entry continues the log and matches every other entry with the same log id.
    fn appended(&mut self, replica: u64, place: LogPosition, sum: u64) {
        let present = &self.disks.entry(replica).or_default().present;
        let last = present.last();
        if last.is_some_and(|last| place.index != last.index + 1) {
            let what = format!("appends {place:?} behind {last:?}");
            self.problem("raft.log", replica, &what);
            return;
        }
        match self.known.get_mut(&place) {
            None => {
                self.known.insert(place, (sum, last));
            }
            Some((known, before)) => {
                let differs = *known != sum;
                let before = *before.get_or_insert(last.unwrap_or_default());
                if differs {
                    let what = format!("has another payload at {place:?} than was written there before");
                    self.problem("raft.log", replica, &what);
                } else if last.is_some_and(|last| last != before && before != LogPosition::default()) {
                    let what = format!("has {last:?} before {place:?}, another replica had {before:?}");
                    self.problem("raft.log", replica, &what);
                }
            }
        }
    }

    /// Records that a replica applied the log up to `place`, and checks that the entry is really committed.
    fn applied(&mut self, replica: u64, place: LogPosition) {
        if let Some(other) = self.committed.get(&place.index) {
            if *other != place {
                let what = format!("applied {place:?}, but {other:?} had been applied there");
                self.problem("raft.committed", replica, &what);
            }
            return;
        }
        let first = self.committed.last_key_value().map_or(0, |(index, _)| index + 1);
        let present = &self.disks.entry(replica).or_default().present;
        let reached: Vec<LogPosition> = (first..=place.index)
            .filter_map(|index| present.at(index))
            .collect();
        for one in reached {
            self.committed.entry(one.index).or_insert(one);
        }
        self.committed.insert(place.index, place);
        if let Some(missing) = self.lacks_quorum(place) {
            let what = format!("applied {place:?}, {missing}");
            self.problem("raft.quorum", replica, &what);
        }
    }

    /// Returns an explanation if this entry is not durable on a quorum. The quorum may be of the voters when the entry
    /// was committed, or of a later membership entry in any log, which may already have been in effect.
    fn lacks_quorum(&self, place: LogPosition) -> Option<String> {
        let holders: BTreeSet<u64> = self
            .disks
            .iter()
            .filter(|(_, disk)| disk.durable.has(place))
            .map(|(id, _)| *id)
            .collect();
        let before = self.committed_voters(place.index);
        // A leader uses the newest voters in its log, and openraft (`append_membership`) switches to them before any
        // disk has that entry. That is safe for a change of one voter, whose quorums overlap the earlier ones.
        let changed = |(id, change): (&u64, &Change)| {
            let mut voters = before?.last()?.clone();
            match change {
                Change::Joins => voters.insert(*id),
                Change::Leaves => voters.remove(id),
            };
            Some(vec![voters])
        };
        let unwritten: Vec<Vec<BTreeSet<u64>>> = self.changes.iter().filter_map(changed).collect();
        let has = |at: &LogPosition| {
            let mut logs = self.disks.values().map(|disk| &disk.present.log);
            logs.any(|log| log.get(&at.index) == Some(at))
        };
        let later = self
            .voters
            .iter()
            .filter(|(at, _)| at.index > place.index && has(at));
        let later = later.map(|(_, voters)| voters);
        let quorum = |config: &Vec<BTreeSet<u64>>| {
            let half = |voters: &BTreeSet<u64>| voters.intersection(&holders).count() * 2 > voters.len();
            config.iter().all(half)
        };
        let mut configs = before.into_iter().chain(later).chain(&unwritten);
        (!configs.any(quorum)).then(|| format!("which only {holders:?} have durable of {before:?}"))
    }

    fn purged_is_applied(&mut self, replica: u64, of: impl Fn(&Disk) -> &Held) {
        let held = of(self.disks.entry(replica).or_default());
        let (purged, applied) = (held.purged, held.applied);
        if purged.map(|place| place.index) > applied.map(|place| place.index) {
            let what = format!("purged its log up to {purged:?}, its state reflects {applied:?}");
            self.problem("raft.durable", replica, &what);
        }
    }

    /// Records that all of a replica's writes are now durable.
    pub(crate) fn synced(&mut self, replica: u64) {
        self.settle(replica, usize::MAX);
    }

    fn settle(&mut self, replica: u64, count: usize) {
        let disk = self.disks.entry(replica).or_default();
        let count = count.min(disk.pending.len());
        for record in disk.pending.drain(..count).flatten() {
            disk.durable.take(&record);
        }
        let newest = disk.durable.log.last_key_value().map(|(_, place)| *place);
        let vote = disk.durable.vote;
        // The initial membership entry (term 0) is exempt, because no elected leader wrote it.
        if let Some(newest) = newest.filter(|newest| newest.term > 0 && leader(*newest) > vote) {
            let what = format!("has {newest:?} durable, and no vote after that for {vote:?}");
            self.problem("raft.durable", replica, &what);
        }
        self.purged_is_applied(replica, |disk| &disk.durable);
    }

    /// A replica lost power: the first `keep` batches that were not synced survive.
    pub(crate) fn power_loss(&mut self, replica: u64, keep: usize) {
        self.settle(replica, keep);
        let disk = self.disks.entry(replica).or_default();
        disk.pending.clear();
        disk.present = disk.durable.clone();
    }

    /// Records and checks a replica's claim to be leader in `term`.
    pub(crate) fn leads(&mut self, life: Life, term: u64) {
        let (replica, mine) = (life.replica(), (term, life.replica()));
        match self.leaders.get(&mine) {
            Some(known) if *known == life => return,
            Some(_) => {
                let what =
                    format!("leads in term {term} in another process than before, without an election");
                self.problem("raft.leader", replica, &what);
            }
            None => {
                self.leaders.insert(mine, life);
            }
        }
        let disk = self.disks.entry(replica).or_default();
        let vote = disk.durable.vote;
        let earlier = self.committed.values().rev().find(|place| leader(**place) < mine);
        let lacks = earlier.copied().filter(|place| !disk.present.has(*place));
        if vote < mine {
            let what = format!("leads in term {term}, its vote on disk is for {vote:?}");
            self.problem("raft.durable", replica, &what);
        }
        if let Some(place) = lacks {
            let what = format!("leads in term {term} without {place:?}, which was applied");
            self.problem("raft.complete", replica, &what);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place(term: u64, index: u64) -> LogPosition {
        LogPosition {
            term,
            replica: term,
            index,
        }
    }

    fn entry(term: u64, index: u64, sum: u64) -> Record {
        let voters = (index == 0).then(|| vec![[1, 2, 3].into()]);
        Record::Entry {
            place: place(term, index),
            voters,
            sum,
        }
    }

    fn vote(term: u64) -> Record {
        Record::Vote { term, replica: term }
    }

    /// Builds three replicas that have the same two entries of term 1. The entries are durable on two of the replicas.
    fn three() -> Raft {
        let mut raft = Raft::default();
        for id in [1, 2, 3] {
            raft.wrote(id, vec![vote(1), entry(1, 0, 10), entry(1, 1, 11)]);
        }
        raft.synced(1);
        raft.synced(2);
        assert_eq!(raft.take_problems(), Vec::<String>::new());
        raft
    }

    fn found(raft: &mut Raft) -> Vec<String> {
        let problems = raft.take_problems();
        problems
            .iter()
            .map(|what| what.split(':').next().unwrap_or_default().to_owned())
            .collect()
    }

    #[test]
    fn valid_raft_history_passes_the_safety_checks() {
        let mut raft = three();
        raft.wrote(1, vec![Record::Applied(place(1, 1))]);
        raft.leads(Life::of(1, 1), 1);
        raft.leads(Life::of(1, 1), 1);
        raft.wrote(2, vec![vote(2)]);
        raft.synced(2);
        raft.leads(Life::of(2, 2), 2);
        raft.wrote(2, vec![entry(2, 2, 12)]);
        raft.wrote(2, vec![Record::Cut { from: 2, to: 3 }, entry(2, 2, 12)]);
        raft.wrote(2, vec![Record::Applied(place(1, 1))]);
        raft.wrote(
            2,
            vec![Record::Cut { from: 0, to: 2 }, Record::Purged(place(1, 1))],
        );
        raft.synced(2);
        assert_eq!(raft.take_problems(), Vec::<String>::new());
    }

    #[test]
    fn replica_keeps_its_vote_until_a_membership_without_it_is_committed() {
        let membership = |index, voters| Record::Entry {
            place: place(1, index),
            voters: Some(voters),
            sum: index,
        };
        let mut raft = three();
        let joint = membership(2, vec![[1, 2, 3].into(), [1, 2].into()]);
        raft.wrote(1, vec![joint, Record::Applied(place(1, 2))]);
        assert!(raft.has_committed_vote(3), "the joint configuration needs it");
        raft.wrote(1, vec![membership(3, vec![[1, 2].into()])]);
        assert!(raft.has_committed_vote(3), "only the leader has the change");
        raft.wrote(1, vec![Record::Applied(place(1, 3))]);
        assert!(!raft.has_committed_vote(3));
        assert!(raft.has_committed_vote(2));
    }

    #[test]
    fn raft_checker_detects_logs_that_conflict_or_have_holes() {
        let mut raft = three();
        raft.wrote(1, vec![entry(1, 2, 12)]);
        raft.wrote(2, vec![entry(1, 2, 99)]);
        assert_eq!(found(&mut raft), ["raft.log"], "another payload");
        let mut raft = three();
        raft.wrote(1, vec![entry(2, 2, 12), entry(2, 3, 13)]);
        raft.wrote(2, vec![entry(3, 2, 22), entry(2, 3, 13)]);
        assert_eq!(found(&mut raft), ["raft.log"], "another predecessor");
        let mut raft = three();
        raft.wrote(1, vec![entry(1, 3, 13)]);
        assert_eq!(found(&mut raft), ["raft.log"], "a hole");
    }

    #[test]
    fn raft_checker_detects_an_applied_entry_that_was_not_committed() {
        let mut raft = three();
        raft.wrote(1, vec![entry(1, 2, 12), Record::Applied(place(1, 2))]);
        assert_eq!(found(&mut raft), ["raft.quorum"], "nobody has it durable");
        raft.wrote(2, vec![entry(2, 2, 22), Record::Applied(place(2, 2))]);
        assert_eq!(found(&mut raft), ["raft.committed"], "another one was applied");
        let mut raft = three();
        raft.power_loss(3, 0);
        raft.wrote(1, vec![Record::Applied(place(1, 1))]);
        assert_eq!(
            found(&mut raft),
            Vec::<String>::new(),
            "two of three still have it"
        );
        raft.wrote(1, vec![entry(1, 2, 12)]);
        raft.synced(1);
        raft.wrote(1, vec![Record::Applied(place(1, 2))]);
        assert_eq!(found(&mut raft), ["raft.quorum"], "one of three has it");
    }

    #[test]
    fn joint_configuration_entry_needs_a_quorum_of_old_and_new_voters() {
        let joint = |index| Record::Entry {
            place: place(1, index),
            voters: Some(vec![[1, 2, 3].into(), [2, 3, 4].into()]),
            sum: 20,
        };
        let mut raft = three();
        for id in [2, 3, 4] {
            raft.wrote(id, vec![vote(1)]);
        }
        for id in [1, 2, 3] {
            raft.wrote(id, vec![joint(2)]);
        }
        raft.synced(1);
        raft.synced(2);
        raft.wrote(1, vec![Record::Applied(place(1, 2))]);
        assert_eq!(found(&mut raft), ["raft.quorum"], "one of the new half has it");
        let mut raft = three();
        for id in [1, 2, 3] {
            raft.wrote(id, vec![joint(2)]);
            raft.synced(id);
        }
        raft.wrote(1, vec![Record::Applied(place(1, 2))]);
        for id in [2, 3] {
            raft.wrote(id, vec![entry(1, 3, 13)]);
            raft.synced(id);
        }
        raft.wrote(1, vec![entry(1, 3, 13), Record::Applied(place(1, 3))]);
        assert_eq!(found(&mut raft), Vec::<String>::new());
    }

    #[test]
    fn half_of_the_voters_suffice_only_while_one_of_the_other_half_leaves() {
        for (leaving, problems) in [(None, 1), (Some(2), 1), (Some(3), 0)] {
            let mut raft = three();
            raft.wrote(4, vec![vote(1), entry(1, 1, 11)]);
            for id in 1..=4 {
                let (place, voters) = (place(1, 2), Some(vec![[1, 2, 3, 4].into()]));
                raft.wrote(
                    id,
                    vec![Record::Entry {
                        place,
                        voters,
                        sum: 20,
                    }],
                );
                raft.synced(id);
            }
            raft.wrote(1, vec![Record::Applied(place(1, 2))]);
            raft.take_problems();
            if let Some(id) = leaving {
                raft.expect(id, Change::Leaves);
            }
            for id in [2, 4] {
                raft.wrote(id, vec![entry(1, 3, 13)]);
                raft.synced(id);
            }
            raft.wrote(1, vec![entry(1, 3, 13), Record::Applied(place(1, 3))]);
            assert_eq!(found(&mut raft), vec!["raft.quorum"; problems], "{leaving:?}");
        }
    }

    #[test]
    fn raft_checker_detects_a_leader_that_was_not_properly_elected() {
        let mut raft = three();
        raft.leads(Life::of(1, 1), 1);
        raft.leads(Life::of(1, 5), 1);
        assert_eq!(found(&mut raft), ["raft.leader"]);
        let mut raft = three();
        raft.leads(Life::of(2, 1), 2);
        assert_eq!(found(&mut raft), ["raft.durable"], "it has not voted");
        let mut raft = three();
        raft.wrote(1, vec![Record::Applied(place(1, 1))]);
        raft.power_loss(3, 0);
        raft.wrote(3, vec![vote(3)]);
        raft.synced(3);
        raft.leads(Life::of(3, 1), 3);
        assert_eq!(found(&mut raft), ["raft.complete"]);
    }

    #[test]
    fn raft_checker_detects_disk_writes_made_in_an_unsafe_order() {
        let mut raft = three();
        raft.wrote(1, vec![entry(2, 2, 12)]);
        raft.synced(1);
        assert_eq!(found(&mut raft), ["raft.durable"]);
        let mut raft = three();
        raft.wrote(
            1,
            vec![Record::Cut { from: 0, to: 1 }, Record::Purged(place(1, 0))],
        );
        assert_eq!(found(&mut raft), ["raft.durable"]);
    }
}
