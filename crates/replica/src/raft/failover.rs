//! Fast failover: when the leader's process exits, followers start an election without waiting for the timeout.
//!
//! The kernel reveals the exit at once: the append streams break, and connections to the leader's address are refused.
//! A follower that sees both drops its leader lease and requests pre-votes. Invariants: a leader that is only silent or
//! unreachable gets the normal timeout; other voters agree only if they saw the exit too or their own lease expired, so
//! one follower's broken link cannot depose a leader.

use std::sync::Weak;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use openraft::raft::TransferLeaderRequest;
use palyra_platform as platform;
use tokio::sync::watch;

use crate::raft::core::Core;
use crate::raft::types::{TypeConfig, Vote};

/// Delays before each probe of the leader's address. An exiting process does not close all its sockets at once.
const PROBE_DELAYS_MS: [u64; 4] = [0, 5, 20, 100];
/// Timeout for one probe. A probe that times out does not prove that the process has exited.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay between candidates' elections, and between one candidate's retries: about one round trip.
const STAGGER: Duration = Duration::from_millis(25);
/// Maximum election attempts. After that many, the normal election timeout is just as fast.
const TRIES: u32 = 12;

/// The leader whose append stream broke last. Streams that break at once cause a single check.
#[derive(Default)]
pub(crate) struct Failover(watch::Sender<u64>);

/// Checks the leader each time that one of its streams has broken, until the replica is dropped.
pub(crate) async fn check_broken_streams(core: Weak<Core>) {
    let Some(mut broken) = core.upgrade().map(|core| core.failover.0.subscribe()) else {
        return;
    };
    while broken.changed().await.is_ok() {
        let leader = *broken.borrow_and_update();
        let Some(core) = core.upgrade() else { return };
        core.fail_over(leader).await;
    }
}

impl Core {
    /// Asks for a failover check if replica `from`, whose append stream just broke, is the leader.
    pub(crate) fn cut_off(&self, from: u64) {
        if !self.stopping() && self.led_by(from).is_some() {
            self.failover.0.send_replace(from);
        }
    }

    /// Returns the committed vote if replica `id` is this follower's leader.
    fn led_by(&self, id: u64) -> Option<Vote> {
        let vote = self.raft.server_metrics().borrow_watched().vote;
        (vote.committed && vote.leader_id.node_id == id && id != self.me()).then_some(vote)
    }

    async fn fail_over(&self, leader: u64) {
        let Some(vote) = self.led_by(leader) else { return };
        let mut gone = false;
        for pause in PROBE_DELAYS_MS {
            platform::sleep(Duration::from_millis(pause)).await;
            gone = matches!(
                platform::timeout(PROBE_TIMEOUT, self.links.transport.is_gone(leader)).await,
                Ok(true)
            );
            if gone {
                break;
            }
        }
        if !gone || self.led_by(leader) != Some(vote) {
            return;
        }
        tracing::warn!(leader, "the leader's process has exited; starting an election");
        if let Err(fatal) = self.drop_leader_lease(vote).await {
            return self.raft_died(&fatal);
        }
        // Stagger candidates by id to avoid split votes. Each gets a turn, so the one with the longest log can win.
        let members = self.links.members();
        let before_me = members.voter_ids().filter(|id| *id != leader && *id < self.me());
        platform::sleep(STAGGER * u32::try_from(before_me.count()).unwrap_or(TRIES)).await;
        for _ in 0..TRIES {
            if self.stopping() || self.led_by(leader) != Some(vote) {
                return;
            }
            if let Err(fatal) = self.ask_for_pre_votes(vote).await {
                return self.raft_died(&fatal);
            }
            platform::sleep(STAGGER).await;
        }
    }

    /// Drops the lease each time: a last request of the old leader can still arrive on another stream and renew it,
    /// and openraft neither requests nor grants pre-votes under a lease.
    async fn ask_for_pre_votes(&self, old_leader: Vote) -> Result<(), Fatal<TypeConfig>> {
        self.drop_leader_lease(old_leader).await?;
        self.raft.trigger().elect(true).await
    }

    /// Drops this follower's leader lease by requesting a transfer to replica 0, which does not exist.
    async fn drop_leader_lease(&self, leader: Vote) -> Result<(), Fatal<TypeConfig>> {
        let request = TransferLeaderRequest::new(leader, 0, None);
        self.raft.handle_transfer_leader(request).await.map(drop)
    }
}
