//! The `zone-loss` and `spare` workloads: a cluster in three distant [`Zones`] loses a minority of its voters under the
//! load of `membership`.
//!
//! Checks: those of `membership` with `membership.voters-kept`, `zones.round-trip` and `cluster.procedure`.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use async_trait::async_trait;
use futures::future::try_join_all;
use palyra_jepsen_check::Facts;
use palyra_jepsen_check::membership::VOTERS_KEPT;
use palyra_proto::cluster::v1::StatusResponse;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use super::operator::CALL;
use super::procedures::{STEP, dwell, until};
use super::zones::{self, POLL, Zones, await_writes, cut_off};
use super::{Kind, Workload, membership};
use crate::abilities::Ability;
use crate::run::Run;

pub(super) const ZONE_LOSS: Kind = Kind {
    name: "zone-loss",
    does: "registers in three zones 80 ms apart, while whole zones are killed or cut off: writes continue",
    usual: &[],
    make: || Box::new(Sites::new(Loss::Zone)),
};

pub(super) const SPARE: Kind = Kind {
    name: "spare",
    does: "registers in three zones 80 ms apart, while the leader is killed and a spare gets its vote",
    usual: &[],
    make: || Box::new(Sites::new(Loss::Voter)),
};

/// The number of writes that must begin and succeed during a loss. They take several seconds.
const WRITES: usize = 30;

/// What the cluster loses.
#[derive(Clone, Copy)]
enum Loss {
    Zone,
    Voter,
}

/// How a zone is lost.
#[derive(Clone, Copy, PartialEq, Eq, strum::Display)]
enum Outage {
    /// The replicas are cut off and killed, so that the other zones get no TCP reset, as after a power cut.
    #[strum(to_string = "killed")]
    Killed,
    /// The replicas keep running, and clients still reach them.
    #[strum(to_string = "cut off")]
    CutOff,
}

struct Sites {
    loss: Loss,
    load: Box<dyn Workload>,
    zones: Zones,
}

#[async_trait]
impl Workload for Sites {
    fn name(&self) -> &'static str {
        match self.loss {
            Loss::Zone => ZONE_LOSS.name,
            Loss::Voter => SPARE.name,
        }
    }

    fn needs(&self) -> &'static [Ability] {
        zones::NEEDS
    }

    /// The first client only asks for the members.
    fn clients(&self) -> u64 {
        2
    }

    /// The time must be longer than a restart on a busy machine, or the final restart could move a vote.
    fn settings(&self) -> &'static str {
        "[timers]\nreplace_after = '15s'\n"
    }

    fn floors(&self) -> &'static [&'static str] {
        self.load.floors()
    }

    async fn prepare(&self, run: &Arc<Run>) -> Result<()> {
        self.load.prepare(run).await?;
        self.zones.spread(run).await?;
        match self.loss {
            Loss::Zone => ensure!(
                run.settings.replicas != 4,
                "--replicas 4 puts half of the voters into one zone; use 3, or 5 or more"
            ),
            Loss::Voter => {
                self.zones
                    .join(run, "spare", self.leading_zone(run).await?)
                    .await?
            }
        }
        self.zones.measure(run).await
    }

    async fn client(&self, run: &Arc<Run>, number: u64) -> Result<()> {
        self.load.client(run, number).await
    }

    async fn procedure(&self, run: &Arc<Run>) -> Option<Result<String>> {
        let _membership = run.membership.lock().await;
        Some(match self.loss {
            Loss::Zone => self.lose_zones(run).await,
            Loss::Voter => self.lose_voter(run).await,
        })
    }

    async fn finish(&self, run: &Arc<Run>) -> Result<()> {
        self.load.finish(run).await
    }

    fn tell(&self, facts: &mut Facts) {
        self.load.tell(facts);
        facts
            .bounds
            .insert(VOTERS_KEPT.to_owned(), facts.replicas.len() as f64);
    }
}

impl Sites {
    fn new(loss: Loss) -> Sites {
        Sites {
            loss,
            load: (membership::KIND.make)(),
            zones: Zones::default(),
        }
    }

    async fn leading_zone(&self, run: &Run) -> Result<&'static str> {
        let leader = run.cluster.settled(STEP).await?.leader_id;
        self.zones.of(leader).await
    }

    async fn lose_zones(&self, run: &Run) -> Result<String> {
        let mut seen = Vec::new();
        for (outage, has_leader) in [
            (Outage::Killed, true),
            (Outage::CutOff, true),
            (Outage::Killed, false),
        ] {
            let prediction = until(run, &["status"], tolerates_each_zone).await;
            prediction.context("the status does not predict that writes continue")?;
            let leading = self.leading_zone(run).await?;
            let zone = zones::NAMES
                .into_iter()
                .rfind(|zone| (*zone == leading) == has_leader);
            let zone = zone.context("the leader is in none of the zones")?;
            let step = format!("zone {zone} was {outage} with the leader in {leading}");
            let writes = self.lose_zone(run, zone, outage).await.context(step.clone())?;
            seen.push(format!("{step}, and {writes}"));
        }
        self.zones.measure(run).await?;
        Ok(seen.join("; "))
    }

    /// Takes a zone away until enough writes have succeeded without it, and waits until it has caught up again.
    async fn lose_zone(&self, run: &Run, zone: &str, outage: Outage) -> Result<String> {
        let lost = self.zones.replicas_in(zone).await;
        let cut = cut_off(run, &lost).await?;
        if outage == Outage::Killed {
            try_join_all(lost.iter().map(|id| run.cluster.kill(*id))).await?;
        }
        let event = json!({"zone": zone, "replicas": lost, "how": outage.to_string()});
        run.record.fault("zone-lost", event);
        let began = Instant::now();
        await_writes(run, WRITES).await?;
        let seen = format!("{WRITES} writes succeeded in {:.1?}", began.elapsed());
        run.record.fault("zone-back", json!({"zone": zone}));
        run.net.lift(cut).await?;
        if outage == Outage::Killed {
            try_join_all(lost.iter().map(|id| run.cluster.start(*id))).await?;
        }
        dwell(run).await?;
        Ok(seen)
    }

    async fn lose_voter(&self, run: &Run) -> Result<String> {
        let spare = *run.cluster.learners().first().context("there is no spare")?;
        let dead = run.cluster.settled(STEP).await?.leader_id;
        run.cluster.kill(dead).await?;
        run.record.fault("voters-lost", json!({"replicas": [dead]}));
        let began = Instant::now();
        let replaced = timeout(STEP, await_replacement(run, dead, spare)).await;
        replaced.with_context(|| format!("r{spare} did not replace r{dead} within {STEP:?}"))??;
        let took = began.elapsed();
        run.cluster.expect_learner(spare, false)?;
        run.cluster.expect_learner(dead, true)?;
        await_writes(run, WRITES).await?;

        run.cluster.start(dead).await?;
        dwell(run).await?;
        let status = run.cluster.settled(STEP).await?;
        ensure!(
            has_replica(&status, dead, "spare", "learner"),
            "r{dead} did not return as a spare"
        );
        self.zones.measure(run).await?;
        Ok(format!(
            "r{spare} replaced the leader r{dead} after {took:.1?}, and r{dead} returned as a spare"
        ))
    }
}

/// Returns whether `palyra cluster status` says for each zone that writes continue without it.
fn tolerates_each_zone(status: &Value) -> bool {
    let listed = status["zones"].as_array().into_iter().flatten();
    listed.filter(|zone| zone["tolerated"] == true).count() == zones::NAMES.len()
}

/// Reads the status until the vote has moved. Fails as soon as a status has fewer voters than the run began with.
async fn await_replacement(run: &Run, dead: u64, spare: u64) -> Result<()> {
    let client = run.cluster.client_of_all(CALL)?;
    loop {
        if let Ok(status) = client.status().await {
            let voters = u64::from(status.voters);
            ensure!(
                voters >= run.settings.replicas,
                "the status has only {voters} voters"
            );
            if has_replica(&status, spare, "voter", "voter") && has_replica(&status, dead, "spare", "learner")
            {
                return Ok(());
            }
        }
        sleep(POLL).await;
    }
}

fn has_replica(cluster: &StatusResponse, id: u64, kind: &str, status: &str) -> bool {
    let mut replicas = cluster.replicas.iter();
    replicas.any(|replica| replica.id == id && replica.kind == kind && replica.status == status)
}
