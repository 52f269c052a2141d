//! Starts all replicas with wall clocks that are ahead, then corrects the clocks and repairs as an operator would.
//!
//! The first leader takes log time from its clock, and the replicas may sign certificates for the future. The repair is
//! `palyrad reset-time`. Afterwards the status must not warn about clocks, and a new machine must be able to pair and
//! register: the check `clock.repaired`.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use async_trait::async_trait;
use futures::future::join_all;
use palyra_proto::node::v1::node_service_client::NodeServiceClient;
use palyra_testkit::{process, retry};
use tokio::sync::OwnedMutexGuard;

use super::{Evidence, Fault, Kind, Nemesis};
use crate::abilities::Ability;
use crate::clock::Setting;
use crate::cluster::{Cluster, Excuse};
use crate::plan::Step;
use crate::run::Run;
use crate::target::Target;
use crate::workloads::fleet;

pub(super) const KINDS: &[Kind] = &[Kind {
    name: "clock:start",
    argument: Some("HOURS"),
    does: "all replicas start with clocks so far ahead; then the clocks are corrected, and log time is reset",
    needs: &[Ability::Skew],
    all: None,
    make: |argument| {
        let hours: i64 = argument.parse().unwrap_or(0);
        ensure!(
            (1..=MAX_HOURS).contains(&hours),
            "clock:start:{argument}: from 1 to {MAX_HOURS} hours"
        );
        let name = format!("clock:start:{hours}");
        Ok(Box::new(WrongStart { name, hours }))
    },
}];

/// Five years, which is within the root CA's lifetime.
const MAX_HOURS: i64 = 5 * 365 * 24;
const HOUR_NS: i64 = 3_600_000_000_000;
/// Timeout for an election, and for each step of the repair.
const STEP: Duration = Duration::from_secs(25);
const CALL: Duration = Duration::from_secs(5);
const BACKOFF: Duration = Duration::from_secs(1);
/// The warnings about a replica's clock and about log time.
const CLOCK_WARNINGS: [&str; 2] = ["E1518", "E1519"];

struct WrongStart {
    name: String,
    hours: i64,
}

struct Started {
    number: u64,
    evidence: Evidence,
    _excuses: Vec<Excuse>,
    _turn: OwnedMutexGuard<()>,
}

#[async_trait]
impl Nemesis for WrongStart {
    fn name(&self) -> &str {
        &self.name
    }

    fn targets(&self) -> &'static [Target] {
        &[]
    }

    fn lasts(&self) -> (Duration, Duration) {
        (Duration::from_secs(6), Duration::from_secs(12))
    }

    fn interval(&self) -> Duration {
        Duration::from_secs(40)
    }

    async fn start(&self, run: &Arc<Run>, step: &Step, _: &[u64]) -> Result<Box<dyn Fault>> {
        let turn = Arc::clone(&run.membership).lock_owned().await;
        let cluster = &run.cluster;
        let members = cluster.replicas();
        let excuses = members.iter().map(|id| cluster.may_end(*id));
        let excuses = excuses.collect::<Result<Vec<Excuse>>>()?;
        let ahead = Setting {
            offset: self.hours * HOUR_NS,
            ..Setting::default()
        };
        halt_and_set_clocks(cluster, ahead).await?;
        let leaders = run.leaders.count();
        let starts = join_all(members.iter().map(|id| cluster.start(*id))).await;
        let serving = starts.iter().filter(|start| start.is_ok()).count();
        let elected = retry(STEP, BACKOFF, || async {
            ensure!(run.leaders.count() > leaders, "no election");
            Ok(())
        });
        let is_elected = elected.await.is_ok();
        let leader = if is_elected { "a leader" } else { "no leader" };
        let seen = format!(
            "{serving} replicas started {} h ahead, and elected {leader}",
            self.hours
        );
        Ok(Box::new(Started {
            number: step.number,
            evidence: Evidence::when(is_elected, seen),
            _excuses: excuses,
            _turn: turn,
        }))
    }
}

async fn halt_and_set_clocks(cluster: &Cluster, setting: Setting) -> Result<()> {
    let members = cluster.replicas();
    for halted in join_all(members.iter().map(|id| cluster.halt(*id))).await {
        halted?;
    }
    members
        .iter()
        .try_for_each(|id| cluster.clocks().wall(*id)?.set(setting))
}

#[async_trait]
impl Fault for Started {
    async fn stop(self: Box<Self>, run: &Arc<Run>) -> Result<Evidence> {
        halt_and_set_clocks(&run.cluster, Setting::default()).await?;
        let repaired = repair(&run.cluster, self.number).await;
        run.record
            .probe("clock.repaired", Some(self.number), false, repaired);
        Ok(self.evidence)
    }
}

/// Starts the stopped cluster, sets log time back, and tests the result.
async fn repair(cluster: &Cluster, number: u64) -> Result<String> {
    let members = cluster.replicas();
    let mut prepared: usize = 0;
    for was_prepared in join_all(members.iter().map(|id| start(cluster, *id))).await {
        if was_prepared? {
            prepared += 1;
        }
    }
    let first = *members.first().context("the cluster has no members")?;
    retry(STEP, BACKOFF, || reset_time(cluster, first)).await?;
    retry(STEP, BACKOFF, || has_no_clock_warning(cluster)).await?;
    let machine = fleet::pair(cluster, &format!("after-reset-{number}")).await?;
    for id in &members {
        let door = cluster.door(*id, &machine.identity);
        let register = || async {
            let request = machine.identity.registration(Vec::new());
            let send = |channel| async move { NodeServiceClient::new(channel).register(request).await };
            Ok(door.call(CALL, send).await?)
        };
        let registered = retry(STEP, BACKOFF, register).await;
        registered.with_context(|| format!("a new machine cannot register at r{id}"))?;
    }
    Ok(format!(
        "a new machine registered; {prepared} replicas needed reset-time to start"
    ))
}

/// Starts a replica. Returns whether it refused at first, and asked for `palyrad reset-time`.
async fn start(cluster: &Cluster, id: u64) -> Result<bool> {
    let Err(error) = cluster.start(id).await else {
        return Ok(false);
    };
    ensure!(cluster.last_words(id).contains("E9114"), "{error:#}");
    cluster.halt(id).await?;
    reset_time(cluster, id).await?;
    cluster.start(id).await?;
    Ok(true)
}

async fn reset_time(cluster: &Cluster, id: u64) -> Result<()> {
    let replica = cluster.replica(id);
    let mut command = cluster.command(&cluster.programs().palyrad, &replica.prefix);
    command.args(["reset-time", "--data-dir"]).arg(&replica.dir);
    process::run(&mut command).await.map(drop)
}

async fn has_no_clock_warning(cluster: &Cluster) -> Result<()> {
    let status = cluster.client_of_all(CALL)?.status().await?;
    ensure!(status.leader_id != 0, "there is no leader after reset-time");
    for warning in &status.warnings {
        if CLOCK_WARNINGS.iter().any(|code| warning.starts_with(code)) {
            bail!("the status still warns after reset-time: {warning}");
        }
    }
    Ok(())
}
