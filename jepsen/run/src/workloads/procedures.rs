//! The `replace` and `upgrade` workloads: run an operator procedure with `palyra` under the load of `membership`.
//!
//! Checks: those of `membership`, and `cluster.procedure`, which requires each step to work as documented.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use async_trait::async_trait;
use futures::future::BoxFuture;
use palyra_jepsen_check::Facts;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::{Kind, Workload, membership};
use crate::cluster::Programs;
use crate::run::Run;

pub(super) const REPLACE: Kind = Kind {
    name: "replace",
    does: "registers, while each replica in turn is killed and replaced with palyra cluster replace",
    usual: &[],
    make: || Box::new(Procedure::new("replace", |run| Box::pin(replace_all(run)))),
};

pub(super) const UPGRADE: Kind = Kind {
    name: "upgrade",
    does: "registers, while a cluster of --old-binary is upgraded, taken back, and upgraded for good",
    usual: &[],
    make: || {
        Box::new(Procedure {
            begins_old: true,
            ..Procedure::new("upgrade", |run| Box::pin(upgrade_all(run)))
        })
    },
};

/// Timeout for one step, which may include a snapshot transfer on a busy machine.
pub(super) const STEP: Duration = Duration::from_secs(60);
/// How long clients run between steps. Long enough for the replicas to compare their state hashes twice.
pub(super) const DWELL: Duration = Duration::from_secs(2);

type Steps = for<'a> fn(&'a Run) -> BoxFuture<'a, Result<String>>;

struct Procedure {
    name: &'static str,
    load: Box<dyn Workload>,
    begins_old: bool,
    steps: Steps,
}

impl Procedure {
    fn new(name: &'static str, steps: Steps) -> Procedure {
        Procedure {
            name,
            load: (membership::KIND.make)(),
            begins_old: false,
            steps,
        }
    }
}

#[async_trait]
impl Workload for Procedure {
    fn name(&self) -> &'static str {
        self.name
    }

    fn floors(&self) -> &'static [&'static str] {
        self.load.floors()
    }

    fn begins_old(&self) -> bool {
        self.begins_old
    }

    async fn prepare(&self, run: &Arc<Run>) -> Result<()> {
        self.load.prepare(run).await
    }

    async fn client(&self, run: &Arc<Run>, number: u64) -> Result<()> {
        self.load.client(run, number).await
    }

    async fn procedure(&self, run: &Arc<Run>) -> Option<Result<String>> {
        Some((self.steps)(run).await)
    }

    async fn finish(&self, run: &Arc<Run>) -> Result<()> {
        self.load.finish(run).await
    }

    fn tell(&self, facts: &mut Facts) {
        self.load.tell(facts);
    }
}

/// Repeats `palyra cluster WORDS`, using the build under test, until its JSON output satisfies `wanted`.
pub(super) async fn until(run: &Run, words: &[&str], wanted: fn(&Value) -> bool) -> Result<Value> {
    let palyra = Programs::find(run.settings.binary.as_deref())?.palyra;
    let up: Vec<String> = run
        .cluster
        .up()
        .into_iter()
        .map(|id| run.cluster.node_address(id))
        .collect();
    let up = up.join(",");
    let words = [&["cluster"], words, &["-o", "json", "--endpoint", &up]].concat();
    let end = Instant::now() + STEP;
    loop {
        let said = palyra_testkit::process::run(run.cluster.command(&palyra, &[]).args(&words)).await;
        match said.and_then(|said| Ok(serde_json::from_str(&said)?)) {
            Ok(answer) if wanted(&answer) => return Ok(answer),
            last if Instant::now() > end => bail!("palyra {}: {last:?}", words.join(" ")),
            _ => sleep(DWELL / 4).await,
        }
    }
}

/// Lets the clients run on a settled cluster, and checks that no replica has diverged.
pub(super) async fn dwell(run: &Run) -> Result<()> {
    run.cluster.settled(STEP).await?;
    sleep(DWELL).await;
    for replica in run.cluster.settled(STEP).await?.replicas {
        ensure!(replica.role != "diverged", "{} has diverged", replica.name);
    }
    Ok(())
}

async fn replace_all(run: &Run) -> Result<String> {
    let _turn = run.membership.lock().await;
    let mut seen = Vec::new();
    for old in run.cluster.replicas() {
        let new = run.cluster.next_id();
        let (old_name, new_name) = (format!("r{old}"), format!("r{new}"));
        run.cluster.kill(old).await?;
        sleep(DWELL).await;
        let words = ["replace", &old_name, "--name", &new_name, "--yes"];
        let answer = until(run, &words, |answer| answer["token"].is_string()).await?;
        run.cluster.strike_out(old)?;
        run.record.fault("removed", json!({"replica": old_name}));
        run.cluster.join_by(new, answer["token"].as_str()).await?;
        dwell(run).await?;
        seen.push(format!("{old_name} was replaced by {new_name}"));
    }
    Ok(seen.join("; "))
}

async fn restart_as(run: &Run, id: u64, programs: &Programs) -> Result<()> {
    if run.cluster.pid(id).is_some() {
        run.cluster.terminate(id).await?;
    }
    run.cluster
        .launch(id, |launch| launch.palyrad = Some(programs.palyrad.clone()))?;
    run.cluster.start(id).await?;
    dwell(run).await
}

/// Upgrades the replica that `palyra cluster upgrade status` names, and returns its id.
async fn upgrade_next(run: &Run, new: &Programs) -> Result<u64> {
    let status = until(run, &["upgrade", "status"], |status| status["step"] == "upgrade").await?;
    let name = status["replica"].as_str().context("no replica is named")?;
    let id = name.trim_start_matches('r').parse()?;
    restart_as(run, id, new).await?;
    Ok(id)
}

async fn upgrade_all(run: &Run) -> Result<String> {
    let (old, new) = (
        run.cluster.programs(),
        Programs::find(run.settings.binary.as_deref())?,
    );
    let replicas = run.cluster.replicas();
    let before = run.cluster.settled(STEP).await?.feature_level;
    // One replica on the old release keeps the feature level low, so the others can be downgraded.
    let mut tried = Vec::new();
    for _ in 1..replicas.len() {
        tried.push(upgrade_next(run, &new).await?);
    }
    for id in &tried {
        restart_as(run, *id, old).await?;
    }
    for _ in &replicas {
        upgrade_next(run, &new).await?;
    }
    let done = until(run, &["upgrade", "status"], |status| status["step"] == "done").await?;
    let after = &done["feature_level"];
    let seen =
        format!("replicas {tried:?} went forth and back, then all went from level {before} to {after}");
    if *after == before {
        return Ok(seen);
    }
    dwell(run).await?;
    let id = replicas[0];
    run.cluster.terminate(id).await?;
    run.cluster.launch(id, |launch| launch.palyrad = None)?;
    let ended = run.cluster.try_removed(id, STEP).await?.unwrap_or_default();
    restart_as(run, id, &new).await?;
    ensure!(
        ended.contains("E9104"),
        "the downgrade of r{id} was not refused: {ended}"
    );
    Ok(format!("{seen}; the downgrade of r{id} was refused with E9104"))
}
