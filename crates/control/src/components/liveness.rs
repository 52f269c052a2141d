//! What this replica has heard from the others, and when.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use palyra_platform::{self as platform, Instant};
use palyra_state::Id;

use crate::components::peer_messages::Digest;

/// What this replica knows of the others.
#[derive(Debug, Default)]
pub(crate) struct Liveness {
    /// The civil time less the boot clock, as measured last; 0 before that.
    pub(crate) wall_offset: std::sync::atomic::AtomicU64,
    known: Mutex<Known>,
    /// What is in force here of `max_staleness`, in milliseconds; 0 before it was looked up.
    pub(crate) staleness: AtomicU64,
}

#[derive(Debug, Default)]
pub(crate) struct Known {
    /// As leader: the newest digest of each replica.
    digests: BTreeMap<u64, (Instant, Digest)>,
    /// When each replica's control plane was last heard.
    heard: BTreeMap<u64, Instant>,
    /// What the leader said last: how long it had not heard each replica.
    pub(crate) told: BTreeMap<u64, (Instant, Duration)>,
}

impl Liveness {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Another replica asked or answered.
    pub(crate) fn heard(&self, id: u64) {
        self.lock().heard.insert(id, platform::now());
    }

    pub(crate) fn took(&self, from: u64, digest: Digest) {
        self.lock().digests.insert(from, (platform::now(), digest));
    }

    /// How old the newest digest of a replica is, of those that came after `since`.
    pub(crate) fn digest_age(&self, id: u64, since: Instant) -> Option<Duration> {
        let known = self.lock();
        let (at, _) = known.digests.get(&id).filter(|(at, _)| *at >= since)?;
        Some(at.elapsed())
    }

    /// Who waits to be attached somewhere else, as far as digests after `since` say; `None` when there are too many
    /// to name. What a replica said longer ago than `patience` says nothing of who is at its door now.
    pub(crate) fn knocking(&self, since: Instant, patience: Duration) -> Option<Vec<Id>> {
        let known = self.lock();
        let is_fresh = |at: &Instant| *at >= since && at.elapsed() < patience;
        let fresh = known.digests.values().filter(|(at, _)| is_fresh(at));
        let mut all = Vec::new();
        for (_, digest) in fresh {
            if digest.more_knock {
                return None;
            }
            all.extend(digest.knocking.iter().copied());
        }
        Some(all)
    }

    pub(crate) fn silent_for(&self, id: u64) -> Option<Duration> {
        let known = self.lock();
        let own = known.heard.get(&id).map(Instant::elapsed);
        let told = known.told.get(&id).map(|(at, age)| *age + at.elapsed());
        own.into_iter().chain(told).min()
    }
}
