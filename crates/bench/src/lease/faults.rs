//! Injects replica faults while runs compete for leases. Workers inject their own pauses.
//!
//! At most one replica is down at a time, and a fault starts only after the cluster has recovered.

use std::time::Duration;

use anyhow::Result;
use nix::sys::signal::Signal;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::Run;
use crate::say;

/// How long a killed replica stays down.
const AWAY: Duration = Duration::from_millis(1_500);
/// How long a replica is frozen. This exceeds both an election and the time it may serve sessions without a quorum.
const FROZEN: Duration = Duration::from_secs(7);
/// Delay between the cluster's recovery and the next fault.
const BREATH: Duration = Duration::from_secs(2);
const WHOLE: Duration = Duration::from_secs(90);

#[derive(Debug, Clone, Copy, strum::Display)]
enum Fault {
    #[strum(to_string = "kill of the leader")]
    KillLeader,
    #[strum(to_string = "kill of a follower")]
    KillFollower,
    #[strum(to_string = "freeze of the leader")]
    FreezeLeader,
    #[strum(to_string = "freeze of a follower")]
    FreezeFollower,
    #[strum(to_string = "leader transfer")]
    Transfer,
}

impl Run {
    /// Injects faults one at a time until `until`.
    pub(super) async fn faults(&mut self, kills: bool, pauses: bool, until: Instant) -> Result<()> {
        let mut faults = Vec::new();
        if kills {
            faults.extend([Fault::KillLeader, Fault::Transfer, Fault::KillFollower]);
        }
        if pauses {
            faults.extend([Fault::FreezeLeader, Fault::FreezeFollower]);
        }
        let mut counts: Vec<u64> = faults.iter().map(|_| 0).collect();
        let mut next = 0;
        while Instant::now() < until {
            sleep(BREATH.min(until.saturating_duration_since(Instant::now()))).await;
            if faults.is_empty() || Instant::now() >= until {
                continue;
            }
            let at = next % faults.len();
            self.fault(faults[at]).await?;
            counts[at] += 1;
            next += 1;
        }
        for (fault, count) in faults.iter().zip(counts) {
            let row = vec![json!(fault.to_string()), json!(count)];
            self.report.row("faults", &["fault", "count"], row);
        }
        Ok(())
    }

    async fn fault(&mut self, fault: Fault) -> Result<()> {
        let leader = self.cluster.settled(WHOLE).await?.leader_id;
        let others: Vec<u64> = self
            .cluster
            .ids()
            .into_iter()
            .filter(|id| *id != leader)
            .collect();
        let other = others[usize::try_from(crate::sim::below(others.len() as u64))?];
        let victim = match fault {
            Fault::KillLeader | Fault::FreezeLeader => leader,
            Fault::KillFollower | Fault::FreezeFollower | Fault::Transfer => other,
        };
        say(&format!("{fault}: replica {victim}"));
        match fault {
            Fault::KillLeader | Fault::KillFollower => {
                self.cluster.kill(victim).await?;
                sleep(AWAY).await;
                self.cluster.start_replica(victim).await?;
            }
            Fault::FreezeLeader | Fault::FreezeFollower => {
                let process = &self.cluster.running[&victim];
                process.signal(Signal::SIGSTOP)?;
                sleep(FROZEN).await;
                process.signal(Signal::SIGCONT)?;
            }
            // Ignore errors: another leader may have just been elected.
            Fault::Transfer => drop(self.client.transfer_leader(victim).await),
        }
        self.cluster.settled(WHOLE).await?;
        Ok(())
    }
}
