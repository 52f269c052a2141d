//! [`Liveness`]: the liveness reports (digests) from the other replicas, and when each replica was last in contact.

use std::collections::BTreeMap;
use std::sync::MutexGuard;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use palyra_platform::{self as platform, Instant};
use palyra_state::Id;

use crate::base::sync::Mutex;
use crate::components::other_cluster::OtherCluster;
use crate::components::peer_clocks::PeerClocks;
use crate::components::peer_messages::Digest;

/// What this replica knows about its peers' liveness, and the clock offset and staleness limit derived from them.
#[derive(Debug, Default)]
pub(crate) struct Liveness {
    /// Cluster wall time minus the boot clock, as last measured. 0 before the first measurement.
    pub(crate) wall_offset: std::sync::atomic::AtomicU64,
    pub(crate) clocks: Mutex<PeerClocks>,
    pub(crate) other_cluster: Mutex<OtherCluster>,
    known: Mutex<PeerReports>,
    /// The effective `max_staleness` in milliseconds. 0 before it is first looked up.
    pub(crate) staleness: AtomicU64,
}

#[derive(Debug, Default)]
pub(crate) struct PeerReports {
    /// On the leader: the newest digest of each replica.
    digests: BTreeMap<u64, (Instant, Digest)>,
    /// When a call or response last arrived from each replica.
    heard: BTreeMap<u64, Instant>,
    /// For each replica: when the leader's last report about it arrived, and how long it had been silent by then.
    pub(crate) told: BTreeMap<u64, (Instant, Duration)>,
    /// The replicas that the leader had never heard from, at its last report.
    pub(crate) unheard: Vec<u64>,
}

impl Liveness {
    pub(crate) fn lock(&self) -> MutexGuard<'_, PeerReports> {
        self.known.lock()
    }

    /// Records that a call or response has arrived from a replica.
    pub(crate) fn heard(&self, id: u64) {
        self.lock().heard.insert(id, platform::now());
    }

    pub(crate) fn took(&self, from: u64, digest: Digest) {
        self.lock().digests.insert(from, (platform::now(), digest));
    }

    /// Returns the age of a replica's newest digest, if it arrived after `since`.
    pub(crate) fn digest_age(&self, id: u64, since: Instant) -> Option<Duration> {
        let known = self.lock();
        let (at, _) = known.digests.get(&id).filter(|(at, _)| *at >= since)?;
        Some(at.elapsed())
    }

    /// Returns the devices that are opening sessions at other replicas, or `None` if a replica's list was truncated.
    /// Ignores liveness reports received before `since` or older than `patience`.
    pub(crate) fn attaching(&self, since: Instant, patience: Duration) -> Option<Vec<Id>> {
        let known = self.lock();
        let is_fresh = |at: &Instant| *at >= since && at.elapsed() < patience;
        let fresh = known.digests.values().filter(|(at, _)| is_fresh(at));
        let mut all = Vec::new();
        for (_, digest) in fresh {
            if digest.more_attaching {
                return None;
            }
            all.extend(digest.attaching.iter().copied());
        }
        Some(all)
    }

    /// Whether another replica has told many nodes to connect later. Ignores outdated reports.
    pub(crate) fn has_backlog(&self, since: Instant, patience: Duration) -> bool {
        let known = self.lock();
        let mut digests = known.digests.values();
        digests.any(|(at, digest)| digest.has_backlog && *at >= since && at.elapsed() < patience)
    }

    pub(crate) fn silent_for(&self, id: u64) -> Option<Duration> {
        let known = self.lock();
        let own = known.heard.get(&id).map(Instant::elapsed);
        let told = known.told.get(&id).map(|(at, age)| *age + at.elapsed());
        own.into_iter().chain(told).min()
    }
}
