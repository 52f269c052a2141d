//! Injects faults one at a time with all nodes attached. Measures reconnect times and false absence reports.
//!
//! A node counts as affected if, by its own record, its session was on the failed replica. The journal is read only
//! after every timeout that could declare a node absent has passed.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, anyhow};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::{Run, applied};
use crate::presence::{about_nodes, end_of_journal, judge, since};
use crate::say;
use crate::spread::{self, Spread};

/// How long to wait for false absence reports. Exceeds every timeout that marks a node or replica as absent.
const ALARMS: Duration = Duration::from_secs(20);
/// Timeout for the nodes of a lost replica to reconnect.
const BACK: Duration = Duration::from_secs(300);

/// A fault to inject into the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::Display, strum::VariantArray)]
enum Fault {
    /// SIGKILL of a follower.
    #[strum(to_string = "kill of a follower")]
    KillFollower,
    /// Leadership transfer to another replica.
    #[strum(to_string = "leader transfer")]
    Transfer,
    /// SIGKILL of the leader.
    #[strum(to_string = "kill of the leader")]
    KillLeader,
    /// Graceful shutdown of a replica with SIGTERM.
    #[strum(to_string = "stop (SIGTERM) of a replica")]
    Stop,
}

impl Run {
    /// Injects each kind of fault once.
    pub(super) async fn faults(&mut self) -> Result<()> {
        let mut falsely = 0;
        for fault in <Fault as strum::VariantArray>::VARIANTS.iter().copied() {
            falsely += self.fault(fault).await?;
        }
        let found = format!("{falsely} nodes");
        self.report.promise(
            "no node that kept its replica is believed absent",
            falsely == 0,
            found,
        );
        Ok(())
    }

    /// Picks the fault's target: the eligible replica with the most sessions.
    async fn victim(&self, fault: Fault) -> Result<u64> {
        let leader = self.client.status().await?.leader_id;
        let may = |id: &u64| match fault {
            Fault::KillFollower | Fault::Transfer => *id != leader,
            Fault::KillLeader => *id == leader,
            Fault::Stop => true,
        };
        let candidates = self.cluster.ids().into_iter().filter(may);
        let busiest = candidates.max_by_key(|id| self.fleet.board().at(*id).len());
        busiest.ok_or_else(|| anyhow!("no replica for the {fault}"))
    }

    /// Injects one fault. Returns the number of nodes wrongly reported as absent.
    async fn fault(&mut self, fault: Fault) -> Result<usize> {
        let victim = self.victim(fault).await?;
        let all = self.fleet.device_ids.len();
        say(&format!("{fault}: replica {victim}"));
        let (cursor, before) = (end_of_journal(&self.client).await?, self.client.status().await?);
        let attaches = self.fleet.board().attaches();
        let struck = match fault {
            Fault::Transfer => Vec::new(),
            _ => self.fleet.board().at(victim),
        };
        let began = Instant::now();
        match fault {
            Fault::KillFollower | Fault::KillLeader => drop(self.cluster.kill(victim).await?),
            Fault::Stop => self.cluster.terminate(victim).await?,
            Fault::Transfer => drop(self.client.transfer_leader(victim).await?),
        }
        let took: Spread = self
            .fleet
            .board()
            .rehomed(&struck, began, BACK)
            .await?
            .into_iter()
            .collect();
        self.fleet.board().await_attached(all, BACK).await?;
        sleep(ALARMS).await;
        let after = self.client.status().await?;
        let rows = about_nodes(&since(&self.client, cursor, "node.").await?);
        let names = struck.iter().map(|seat| self.fleet.device_ids[*seat].clone());
        let verdict = judge(&rows, &self.ours, &names.collect::<BTreeSet<_>>());
        let more = self.fleet.board().attaches() - attaches;
        let columns = [
            &["fault", "replica", "struck"][..],
            &spread::COLUMNS[..],
            &[
                "entries",
                "shown_suspect",
                "shown_offline",
                "falsely_absent",
                "moved_without_need",
            ][..],
        ];
        let mut row = vec![json!(fault.to_string()), json!(victim), json!(struck.len())];
        row.extend(took.cells());
        row.push(json!(applied(&after).saturating_sub(applied(&before))));
        row.push(json!(verdict.rightly.len()));
        row.push(json!(verdict.offline.len()));
        row.push(json!(verdict.falsely.len()));
        row.push(json!(more.saturating_sub(struck.len() as u64)));
        self.report.row("faults", &columns.concat(), row);
        for (device, why) in verdict.falsely.iter().take(5) {
            self.report
                .note(format!("{fault}: {device} was falsely shown as absent: {why}"));
        }
        if !self.cluster.pids().iter().any(|(id, _)| *id == victim) {
            self.cluster.start_replica(victim).await?;
        }
        self.cluster.settled(BACK).await?;
        Ok(verdict.falsely.len())
    }
}
