//! The `recover` workload: the cluster loses its majority twice during writes, and `palyra cluster recover` creates a
//! new cluster from the surviving replica. The first survivor is a partitioned follower (the leader with `--target
//! leader`), and the second is the leader. Checks: `palyra_jepsen_check::recover` and `cluster.procedure`.

use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use async_trait::async_trait;
use futures::future::try_join_all;
use palyra_client::Step;
use palyra_proto::journal::v1::TailRequest;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::failover::Failover;
use super::procedures::{DWELL, STEP, dwell};
use super::{Kind, Workload};
use crate::net::{Rule, Seat, between};
use crate::record::End;
use crate::run::Run;
use crate::target::Target;

pub(super) const KIND: Kind = Kind {
    name: "recover",
    does: "writes, while the majority is lost twice: palyra cluster recover loses only what it told",
    usual: &[],
    make: || Box::new(Recover(Failover::named("add"))),
};

struct Recover(Failover);

#[async_trait]
impl Workload for Recover {
    fn name(&self) -> &'static str {
        "recover"
    }

    fn floors(&self) -> &'static [&'static str] {
        &["add"]
    }

    async fn prepare(&self, run: &Arc<Run>) -> Result<()> {
        ensure!(run.settings.replicas >= 3, "recover needs --replicas 3 or more");
        self.0.prepare(run).await
    }

    async fn client(&self, run: &Arc<Run>, number: u64) -> Result<()> {
        self.0.client(run, number).await
    }

    async fn procedure(&self, run: &Arc<Run>) -> Option<Result<String>> {
        Some(recover(run).await)
    }

    async fn finish(&self, run: &Arc<Run>) -> Result<()> {
        let mut process = run.record.process();
        for id in run.cluster.voters() {
            let call = process.invoke("present", json!({}), Some(&format!("r{id}")), None);
            process.end(call, End::ok(json!({"requests": requests(run, id).await?})));
        }
        Ok(())
    }
}

async fn recover(run: &Run) -> Result<String> {
    let _turn = run.membership.lock().await;
    let mut seen = Vec::new();
    for behind in [true, false] {
        let survivor = lose_majority(run, behind).await?;
        let folder = run.cluster.folder(survivor).display().to_string();
        let said = run
            .cluster
            .palyra(&["cluster", "recover", &folder, "-o", "json"])
            .await?;
        let survey: Value = serde_json::from_str(&said)?;
        ensure!(survey["may_lose_writes"] == true, "no loss is told: {survey}");
        let best = &survey["folders"][0];
        let index = best["last_index"].as_u64().context("no index is told")?;
        run.record.fault(
            "survey",
            json!({"index": index, "applied": best["applied_index"]}),
        );
        let (recovered, _) = run.cluster.recover(survivor).await?;
        run.cluster.start(recovered).await?;
        for _ in 1..run.settings.replicas {
            run.cluster.join(run.cluster.next_id()).await?;
        }
        dwell(run).await?;
        seen.push(format!("r{survivor} was recovered at index {index}"));
    }
    Ok(seen.join("; "))
}

/// Kills every replica and returns the one to recover from. With `behind`, that replica first falls behind the others.
async fn lose_majority(run: &Run, behind: bool) -> Result<u64> {
    let leader = run.cluster.settled(STEP).await?.leader_id;
    let leads = !behind || matches!(run.settings.target(), Some(Target::Leader));
    let mut others = run.cluster.replicas();
    let place = others.iter().position(|id| (*id == leader) == leads);
    let survivor = others.remove(place.context("the leader is no member")?);
    let mut cut = None;
    if behind {
        if run.net.is_there() {
            let seats: Vec<Seat> = others.iter().copied().map(Seat::Replica).collect();
            cut = Some(
                run.net
                    .put(between(&[Seat::Replica(survivor)], &seats, Rule::CUT))
                    .await?,
            );
        } else {
            run.cluster.kill(survivor).await?;
        }
        sleep(2 * DWELL).await;
    }
    try_join_all(others.iter().map(|id| run.cluster.kill(*id))).await?;
    if run.cluster.pid(survivor).is_some() {
        // A lone leader appends entries that it cannot commit, so its log gets ahead of its state.
        sleep(DWELL / 4).await;
        run.cluster.kill(survivor).await?;
    }
    if let Some(cut) = cut {
        run.net.lift(cut).await?;
    }
    Ok(survivor)
}

/// Returns the request ids in a replica's journal. Unlike registrations, rows are not overwritten by later writes.
async fn requests(run: &Run, id: u64) -> Result<Vec<String>> {
    let client = run.cluster.client(&[id], STEP)?;
    let mut feed = client.follow(TailRequest::default(), Some(STEP));
    let mut requests = Vec::new();
    loop {
        match feed.next().await.context("reading the journal at the end")? {
            Step::Rows(rows) => requests.extend(rows.into_iter().map(|row| row.request_id)),
            Step::End => return Ok(requests),
            Step::Gap(first) => bail!("the journal begins at {first:?}: the run was too long for it"),
            Step::Moved { .. } | Step::Lost { .. } => {}
        }
    }
}
