//! [`Freshness`] bounds how stale this replica's state can be: the boot-clock time since a quorum last confirmed it.
//!
//! The leader uses acknowledgements: when it *sent* the requests that a quorum acknowledged, that quorum had no newer
//! leader. A follower needs no clock comparison. It puts a timestamp in each response, and the leader echoes the newest
//! one with its own quorum age, so the follower's quorum age is at most (now - stamp + age). Invariants: the age is
//! never underestimated; a contact counts only after this replica has applied everything that the leader had committed
//! by then. So every revocation older than the age has been applied.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Mutex;
use std::time::Duration;

use palyra_platform as platform;

use crate::MutexExt;
use crate::raft::types::Membership;

/// The low bits of a stamp hold the boot clock (34 years in milliseconds). The high bits identify the process.
const CLOCK_BITS: u32 = 40;
const CLOCK: u64 = (1 << CLOCK_BITS) - 1;

/// The maximum number of quorum confirmations queued until their commit index is applied.
const PENDING: usize = 64;

/// Tracks the last contact with a quorum. All times are boot-clock milliseconds.
#[derive(Debug)]
pub(crate) struct Freshness {
    contacts: Mutex<Contacts>,
    /// Random high bits that identify this process's stamps. After this machine reboots, the leader may echo a stamp
    /// from the previous boot, which can be hours ahead of the restarted boot clock.
    process_bits: u64,
}

#[derive(Debug, Default)]
struct Contacts {
    /// As leader: term and send time of the newest request that each peer acknowledged.
    acked: BTreeMap<u64, (u64, u64)>,
    /// As leader: the newest timestamp received from each follower, to be echoed back.
    stamps: BTreeMap<u64, u64>,
    /// As leader: the term and time of the last confirmation by a quorum.
    led: Option<(u64, u64)>,
    /// Quorum confirmations as (commit index, time), ascending. Each takes effect once its index is applied.
    pending: VecDeque<(u64, u64)>,
    /// The time of the newest quorum confirmation whose commit index is applied.
    contact: Option<u64>,
    /// As follower: the time of the last request from a leader, whether or not this replica has caught up.
    leader_heard_at: Option<u64>,
}

impl Contacts {
    fn contact(&mut self, commit: u64, at: u64) {
        let full = self.pending.len() >= PENDING;
        if let Some(last) = self.pending.back_mut() {
            if at <= last.1 {
                return;
            }
            // If the commit index is unchanged or the queue is full, the new contact replaces the last one.
            if commit <= last.0 {
                last.1 = at;
                return;
            }
            if full {
                *last = (commit, at);
                return;
            }
        }
        self.pending.push_back((commit, at));
    }
}

/// Returns the newest time that a majority of every voter set has acknowledged. `me` counts as `now`.
fn quorum_time(members: &Membership, me: u64, now: u64, acked: impl Fn(u64) -> Option<u64>) -> Option<u64> {
    let reached = |voters: &BTreeSet<u64>| {
        let mut times: Vec<u64> = voters
            .iter()
            .filter_map(|id| if *id == me { Some(now) } else { acked(*id) })
            .collect();
        times.sort_unstable_by(|a, b| b.cmp(a));
        times.get(voters.len() / 2).copied()
    };
    let configs = members.get_joint_config();
    if configs.is_empty() {
        return None;
    }
    configs
        .iter()
        .map(reached)
        .collect::<Option<Vec<u64>>>()?
        .into_iter()
        .min()
}

impl Freshness {
    /// Starts with no quorum contact and a new random process id.
    pub(crate) fn new() -> Freshness {
        Freshness {
            contacts: Mutex::default(),
            process_bits: platform::random_u64() << CLOCK_BITS,
        }
    }

    /// Returns the timestamp that a follower puts in a response. The leader echoes it back to [`Self::heard`].
    pub(crate) fn stamp(&self, now: u64) -> u64 {
        self.process_bits | (now & CLOCK)
    }

    /// As leader: returns two values for an append request to follower `to`: the time since the last quorum
    /// confirmation in this term, and that follower's newest timestamp.
    pub(crate) fn to_send(&self, to: u64, term: u64, now: u64) -> (Option<u64>, Option<u64>) {
        let contacts = self.contacts.locked();
        let age = contacts
            .led
            .filter(|(led, _)| *led == term)
            .map(|(_, at)| now.saturating_sub(at));
        (age, contacts.stamps.get(&to).copied())
    }

    /// As leader: records a peer's acknowledgement, and a quorum contact if a majority has now acknowledged.
    pub(crate) fn acknowledged(&self, peer: u64, ack: Ack, members: &Membership, me: u64, now: u64) {
        let mut contacts = self.contacts.locked();
        contacts.stamps.insert(peer, ack.stamp);
        let newest = contacts.acked.entry(peer).or_insert((ack.term, ack.sent));
        *newest = (*newest).max((ack.term, ack.sent));
        let acked = |id: u64| {
            contacts
                .acked
                .get(&id)
                .filter(|(term, _)| *term == ack.term)
                .map(|(_, sent)| *sent)
        };
        let Some(at) = quorum_time(members, me, now, acked) else {
            return;
        };
        contacts.led = contacts.led.max(Some((ack.term, at)));
        if let Some(commit) = ack.commit {
            contacts.contact(commit, at);
        }
    }

    /// As follower: records a quorum confirmation at `age` milliseconds before `echo`, our own timestamp that the
    /// leader sent back. Timestamps from an earlier process on this machine are ignored.
    pub(crate) fn heard(&self, commit: u64, echo: u64, age: u64) {
        // Mutant (deliberate bug): the age is counted from the arrival of the leader's message.
        if palyra_fault::planted("fresh-by-arrival") {
            return self
                .contacts
                .locked()
                .contact(commit, platform::boot_ms().saturating_sub(age));
        }
        if echo & !CLOCK == self.process_bits {
            self.contacts
                .locked()
                .contact(commit, (echo & CLOCK).saturating_sub(age));
        }
    }

    /// As follower: records a request from a leader. It proves nothing about the state's age.
    pub(crate) fn note_leader(&self, now: u64) {
        self.contacts.locked().leader_heard_at = Some(now);
    }

    /// The time since the last request from a leader, or `None` if there was none.
    pub(crate) fn leader_silence(&self, now: u64) -> Option<Duration> {
        let heard_at = self.contacts.locked().leader_heard_at?;
        Some(Duration::from_millis(now.saturating_sub(heard_at)))
    }

    /// The time since the newest quorum confirmation whose commit index is applied, or `None` if there is none.
    pub(crate) fn age(&self, applied: u64, now: u64) -> Option<Duration> {
        let mut contacts = self.contacts.locked();
        while let Some((commit, at)) = contacts.pending.front().copied() {
            // Mutant (deliberate bug): a quorum confirmation counts before its commit index is applied.
            if commit > applied && !palyra_fault::planted("fresh-before-applied") {
                break;
            }
            contacts.pending.pop_front();
            contacts.contact = contacts.contact.max(Some(at));
        }
        contacts
            .contact
            .map(|at| Duration::from_millis(now.saturating_sub(at)))
    }

    /// Records a quorum confirmation for a sole voter that has committed up to `committed` in its own term.
    pub(crate) fn alone(&self, committed: u64, now: u64) {
        self.contacts.locked().contact(committed, now);
    }
}

/// A follower's acknowledgement of one request from this leader.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ack {
    /// The leader's term.
    pub(crate) term: u64,
    /// When the request was sent.
    pub(crate) sent: u64,
    /// The request's commit index, if this leader created that entry.
    pub(crate) commit: Option<u64>,
    /// The timestamp in the follower's response, from [`Freshness::stamp`].
    pub(crate) stamp: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn three() -> Membership {
        Membership::new_with_defaults(vec![[1, 2, 3].into()], [])
    }

    fn ack(term: u64, sent: u64, commit: Option<u64>) -> Ack {
        Ack {
            term,
            sent,
            commit,
            stamp: 0,
        }
    }

    #[test]
    fn sole_voter_is_stale_until_it_has_applied_its_committed_entries() {
        let fresh = Freshness::new();
        fresh.alone(7, 100);
        assert_eq!(fresh.age(6, 100), None, "an answered entry may wait behind 6");
        fresh.alone(7, 120);
        assert_eq!(fresh.age(7, 150), Some(Duration::from_millis(30)));
    }

    #[test]
    fn leader_measures_staleness_from_when_it_sent_the_acknowledged_request() {
        let fresh = Freshness::new();
        assert_eq!(fresh.age(9, 1_000), None);
        fresh.acknowledged(2, ack(1, 900, Some(5)), &three(), 1, 1_000);
        // The contact does not count until its commit index is applied.
        assert_eq!(fresh.age(4, 1_000), None);
        assert_eq!(fresh.age(5, 1_000), Some(Duration::from_millis(100)));
        // An older acknowledgement from the other peer does not reduce the age.
        fresh.acknowledged(3, ack(1, 500, Some(5)), &three(), 1, 1_200);
        assert_eq!(fresh.age(5, 1_200), Some(Duration::from_millis(300)));
    }

    #[test]
    fn acknowledgements_from_different_terms_do_not_form_quorum() {
        let five = Membership::new_with_defaults(vec![[1, 2, 3, 4, 5].into()], []);
        let fresh = Freshness::new();
        fresh.acknowledged(2, ack(1, 900, Some(5)), &five, 1, 1_000);
        fresh.acknowledged(3, ack(2, 950, Some(5)), &five, 1, 1_000);
        assert_eq!(fresh.age(5, 1_000), None);
        fresh.acknowledged(4, ack(2, 960, Some(5)), &five, 1, 1_000);
        assert_eq!(fresh.age(5, 1_000), Some(Duration::from_millis(50)));
    }

    #[test]
    fn joint_configuration_needs_both_majorities() {
        let joint = Membership::new_with_defaults(vec![[1, 2, 3].into(), [3, 4, 5].into()], []);
        let fresh = Freshness::new();
        fresh.acknowledged(2, ack(1, 900, Some(1)), &joint, 1, 1_000);
        fresh.acknowledged(4, ack(1, 900, Some(1)), &joint, 1, 1_000);
        assert_eq!(fresh.age(1, 1_000), None);
        fresh.acknowledged(5, ack(1, 800, Some(1)), &joint, 1, 1_000);
        assert_eq!(fresh.age(1, 1_000), Some(Duration::from_millis(200)));
    }

    #[test]
    fn follower_measures_staleness_from_its_own_echoed_timestamp() {
        let fresh = Freshness::new();
        // The message was delayed by 5 s. The echoed stamp is equally old, so the age includes the delay.
        fresh.heard(3, fresh.stamp(10_000), 40);
        assert_eq!(fresh.age(3, 15_000), Some(Duration::from_millis(5_040)));
        fresh.heard(3, fresh.stamp(9_000), 0);
        assert_eq!(
            fresh.age(3, 15_000),
            Some(Duration::from_millis(5_040)),
            "an older message changes nothing"
        );
    }

    #[test]
    fn follower_ignores_an_echoed_timestamp_from_before_its_reboot() {
        let (before, now) = (Freshness::new(), Freshness::new());
        // The machine rebooted after a day of uptime, and the leader echoes a timestamp from before the reboot.
        now.heard(3, before.stamp(86_400_000), 10);
        assert_eq!(
            now.age(3, 30_000),
            None,
            "fresh until the clock gets there, whatever the leader says"
        );
        now.heard(3, now.stamp(30_000), 10);
        assert_eq!(now.age(3, 30_050), Some(Duration::from_millis(60)));
    }

    #[test]
    fn staleness_is_not_underestimated_when_the_confirmation_queue_is_full() {
        let fresh = Freshness::new();
        for at in 1..=500 {
            fresh.heard(at, fresh.stamp(at), 0);
        }
        assert_eq!(fresh.age(10, 1_000), Some(Duration::from_millis(990)));
        assert_eq!(
            fresh.age(499, 1_000),
            Some(Duration::from_millis(937)),
            "the last slot waits for index 500"
        );
        assert_eq!(fresh.age(500, 1_000), Some(Duration::from_millis(500)));
    }
}
