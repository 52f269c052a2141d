//! [`Stage`]: plays a [`Storm`] on a cluster with a fleet, and measures its [`Outcome`].

use std::time::Duration;

use anyhow::{Result, ensure};
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike as _;
use palyra_testkit::{Cluster, Metrics};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::offline::OfflineMarks;
use super::probe::{Probe, Times};
use crate::report::Report;
use crate::say;
use crate::sim::fleet::Fleet;
use crate::usage::Usage;

/// The longest wait for the nodes to return, and for their sessions to even out.
const BACK: Duration = Duration::from_secs(900);

/// A reason for many nodes to connect again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub(super) enum Storm {
    /// Stop and start each replica in turn, then wait until the sessions are even
    Rolling,
    /// Kill the leader
    Lost,
    /// Stop all replicas at once, and start them again
    All,
}

/// The measurements of one storm.
#[derive(Default)]
pub(super) struct Outcome {
    /// The number of sessions that the stopped replicas had.
    pub(super) moved: u32,
    /// The time from each stop, or from the start of all replicas, until the last of its nodes was back.
    pub(super) recovery: Duration,
    /// The part of that before there was a leader.
    pub(super) without_quorum: Duration,
    pub(super) handshakes: u32,
    pub(super) deferrals: u32,
    pub(super) offline: u32,
    /// The replicas' CPU time, and the part of the same time for which the average node was connected.
    pub(super) cpu: Duration,
    pub(super) connected: Duration,
    /// The sum of the times that the nodes took to return.
    absent: Duration,
    /// The largest share of the fleet that a replica held after a stop, and all shares at the end.
    pub(super) peak: f64,
    pub(super) shares: String,
    pub(super) times: Times,
}

/// A cluster with its fleet.
pub(super) struct Stage {
    cluster: Cluster,
    fleet: Fleet,
    probe: Probe,
    /// The handshakes and deferrals of the replicas' earlier processes.
    earlier: [u64; 2],
    offline: OfflineMarks,
}

impl Stage {
    pub(super) async fn new(cluster: Cluster, fleet: Fleet, probe: Probe) -> Result<Stage> {
        let offline = OfflineMarks::follow(&cluster, &fleet).await?;
        let earlier = [0; 2];
        Ok(Stage {
            cluster,
            fleet,
            probe,
            earlier,
            offline,
        })
    }

    pub(super) async fn play(&mut self, storm: Storm) -> Result<Outcome> {
        say(&format!("storm: {storm}"));
        let mut outcome = Outcome::default();
        let began = Instant::now();
        let cpu = self.cpu()?;
        let counts = self.counts().await?;
        match storm {
            Storm::Rolling => {
                for id in self.cluster.ids() {
                    self.stop_one(id, &mut outcome).await?;
                }
            }
            Storm::Lost => self.kill_leader(&mut outcome).await?,
            Storm::All => self.restart_all(&mut outcome).await?,
        }
        let [handshakes, deferrals] = self.counts().await?;
        outcome.handshakes = u32::try_from(handshakes - counts[0])?;
        outcome.deferrals = u32::try_from(deferrals - counts[1])?;
        outcome.cpu = self.cpu()?.saturating_sub(cpu);
        outcome.connected = began
            .elapsed()
            .saturating_sub(outcome.absent / u32::try_from(self.fleet.device_ids.len())?);
        outcome.offline = self.offline.take().await?;
        outcome.shares = Vec::from_iter(self.shares().iter().map(|share| format!("{share:.2}"))).join(" ");
        say(&format!(
            "{} nodes were back after {:.1?}",
            outcome.moved, outcome.recovery
        ));
        Ok(outcome)
    }

    async fn stop_one(&mut self, id: u64, outcome: &mut Outcome) -> Result<()> {
        let struck = self.strike(&[id], outcome).await?;
        let began = Instant::now();
        let returning = async {
            self.cluster.terminate(id).await?;
            self.fleet.board().rehomed(&struck, began, BACK).await
        };
        let (took, times) = self.probe.during(&self.fleet, id, returning).await;
        self.recovered(outcome, &took?, times);
        self.start(id).await
    }

    async fn kill_leader(&mut self, outcome: &mut Outcome) -> Result<()> {
        let leader = self.cluster.settled(BACK).await?.leader_id;
        let struck = self.strike(&[leader], outcome).await?;
        let began = self.cluster.kill(leader).await?;
        self.await_return(&struck, began, leader, outcome).await?;
        self.start(leader).await
    }

    async fn restart_all(&mut self, outcome: &mut Outcome) -> Result<()> {
        let struck = self.strike(&self.cluster.ids(), outcome).await?;
        self.cluster.stop_together().await?;
        let began = Instant::now();
        self.cluster.start_together(&self.cluster.ids()).await?;
        self.await_return(&struck, began, 0, outcome).await
    }

    async fn await_return(
        &mut self,
        struck: &[usize],
        began: Instant,
        away: u64,
        outcome: &mut Outcome,
    ) -> Result<()> {
        let client = self.cluster.client()?;
        palyra_testkit::retry(BACK, Duration::from_millis(20), || async {
            let leader = client.status().await?.leader_id;
            ensure!(![0, away].contains(&leader), "there is no leader");
            Ok(())
        })
        .await?;
        outcome.without_quorum += began.elapsed();
        let returning = self.fleet.board().rehomed(struck, began, BACK);
        let (took, times) = self.probe.during(&self.fleet, away, returning).await;
        self.recovered(outcome, &took?, times);
        Ok(())
    }

    /// Returns the nodes of replicas that are about to stop, and keeps those replicas' counters.
    async fn strike(&mut self, ids: &[u64], outcome: &mut Outcome) -> Result<Vec<usize>> {
        self.fleet
            .board()
            .await_attached(self.fleet.device_ids.len(), BACK)
            .await?;
        self.earlier = self.counts_with(ids).await?;
        let struck = Vec::from_iter(ids.iter().flat_map(|id| self.fleet.board().at(*id)));
        outcome.moved += u32::try_from(struck.len())?;
        Ok(struck)
    }

    fn recovered(&self, outcome: &mut Outcome, took: &[Duration], times: Times) {
        outcome.recovery += took.iter().max().copied().unwrap_or_default();
        outcome.absent += took.iter().sum::<Duration>();
        outcome.peak = self.shares().into_iter().fold(outcome.peak, f64::max);
        outcome.times.add(times);
    }

    async fn start(&mut self, id: u64) -> Result<()> {
        self.cluster.start_replica(id).await?;
        self.cluster.settled(BACK).await.map(drop)
    }

    /// Waits until the sessions are even, as the nodes see them. The cluster's own figure leaves out a replica that it
    /// has not heard from, so it can be 0 just after a restart.
    pub(super) async fn even_out(&mut self, report: &mut Report) -> Result<()> {
        say("waiting for the sessions to even out");
        let began = Instant::now();
        let attaches = self.fleet.board().attaches();
        while !is_even(&self.sessions()) && began.elapsed() < BACK {
            sleep(Duration::from_millis(500)).await;
        }
        let nodes = self.fleet.device_ids.len();
        let seconds = began.elapsed().as_secs();
        let moves = self.fleet.board().attaches() - attaches;
        let most = if nodes < 10_000 { 180 } else { BACK.as_secs() };
        let found = format!("{seconds} s and {moves} moves to {:.2?}", self.shares());
        report.promise(
            &format!("{nodes}: the sessions even out within {most} s"),
            seconds < most,
            found,
        );
        Ok(())
    }

    /// Runs a job on every node.
    pub(super) async fn roll_out(&self, report: &mut Report) -> Result<()> {
        let nodes = self.fleet.device_ids.len();
        let began = Instant::now();
        let finished = crate::rollout::work::rollout(&self.cluster.client()?).await?;
        let succeeded = finished.info.targets.unwrap_or_default().succeeded;
        let found = format!("{succeeded} in {:.0?}", began.elapsed());
        let text = format!("{nodes}: a rollout then succeeds on every node");
        report.promise(&text, usize::try_from(succeeded)? == nodes, found);
        Ok(())
    }

    /// Stops the nodes, and reports why their sessions ended.
    pub(super) fn end(self, report: &mut Report) -> Cluster {
        for (cause, count) in self.fleet.board().take_troubles() {
            let row = vec![json!(self.fleet.device_ids.len()), json!(cause), json!(count)];
            report.row("session_ends", &["nodes", "cause", "count"], row);
        }
        self.cluster
    }

    /// Returns the number of nodes at each replica.
    fn sessions(&self) -> Vec<usize> {
        let count = |id| self.fleet.board().at(id).len();
        self.cluster.ids().into_iter().map(count).collect()
    }

    #[expect(clippy::cast_precision_loss, reason = "fewer nodes than an f64 has digits")]
    fn shares(&self) -> Vec<f64> {
        let share = |count| count as f64 / self.fleet.device_ids.len() as f64;
        self.sessions().into_iter().map(share).collect()
    }

    /// Returns the CPU time of all replicas, including those that have exited.
    fn cpu(&self) -> Result<Duration> {
        let ended = getrusage(UsageWho::RUSAGE_CHILDREN)?;
        let ended = u64::try_from((ended.user_time() + ended.system_time()).num_microseconds())?;
        let running = Usage::of_all(self.cluster.pids().into_iter().map(|(_, pid)| pid))?;
        Ok(Duration::from_micros(ended) + running.cpu)
    }

    async fn counts(&self) -> Result<[u64; 2]> {
        self.counts_with(&self.cluster.ids()).await
    }

    /// Returns the handshakes and deferrals of these replicas and of all earlier processes.
    async fn counts_with(&self, ids: &[u64]) -> Result<[u64; 2]> {
        let [mut handshakes, mut deferrals] = self.earlier;
        for id in ids {
            let metrics = Metrics::fetch(&self.cluster.replica(*id).address(5)).await?;
            handshakes += metrics.get("node_handshakes_total");
            deferrals += metrics.get("nodes_deferred_total");
        }
        Ok([handshakes, deferrals])
    }
}

/// Whether each replica's sessions are within a tenth of the mean, or within ten of it.
fn is_even(sessions: &[usize]) -> bool {
    let mean = sessions.iter().sum::<usize>() / sessions.len();
    let tolerance = (mean / 10).max(10);
    sessions.iter().all(|count| count.abs_diff(mean) <= tolerance)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sessions_are_even_only_if_every_replica_is_near_the_mean() {
        assert!(is_even(&[1_100, 1_000, 900]));
        assert!(is_even(&[15, 15, 0]));
        assert!(!is_even(&[1_101, 1_000, 899]));
        assert!(!is_even(&[1_250, 1_250, 0]));
    }
}
