//! The `lease` workload: operators start runs, which three simulated and two real workers hold leases for.
//!
//! A simulated worker tracks leases by its own clock. It sometimes pauses past its deadlines while its programs keep
//! writing, or crashes and loses its state. The writes go to a resource that checks fencing tokens. Checks:
//! `palyra_jepsen_check::lease`.

mod real;
mod resource;
mod worker;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use async_trait::async_trait;
use palyra_client::{Client, new_ulid};
use palyra_proto::approval::v1::CreateGrantResponse;
use palyra_proto::approval::v1::grant_service_client::GrantServiceClient;
use palyra_proto::run::v1 as wire;
use palyra_proto::run::v1::run_service_client::RunServiceClient;
use palyra_testkit::retry;
use palyra_testkit::worker::{FINAL_STATES, Signer, Tool, open_runs, set_policy};
use serde_json::json;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::operator::{Asked, Operator, options};
use super::{Kind, Workload, fleet};
use crate::run::Run;
use real::Real;
use resource::Resource;
use worker::Worker;

pub(super) const KIND: Kind = Kind {
    name: "lease",
    does: "runs, and workers that hold leases for them, played and real ones; a resource that looks at fences",
    usual: &[
        "kill",
        "pause",
        "partition:leader",
        "partition:hosts",
        "transfer",
        "clock:jump",
        "clock:skew",
        "disk:stall",
        "machine-kill",
        "machine-pause",
    ],
    make: || Box::new(Lease::default()),
};

/// Number of simulated workers.
const PLAYED: u64 = 3;
/// Number of real workers.
const REAL: u64 = 2;
/// Number of slots per worker.
const SLOTS: u32 = 2;
/// The lease TTL. It is short, so that leases expire during faults.
const TTL_MS: u64 = 4_000;
/// Longest time that a run holds its slot.
const HOLD_MS: u64 = 2_500;
/// Maximum number of unfinished runs per client.
const OPEN: usize = 6;
/// How long an operator retries a request.
const INSIST: Duration = Duration::from_secs(10);
/// Timeout for all runs to finish after the cluster has recovered.
const LAST: Duration = Duration::from_secs(60);
/// The tool that the runs ask for.
const TOOL: Tool = Tool {
    name: "jepsen.hold",
    authority: "jepsen",
    session: "jepsen",
};

#[derive(Default)]
struct Lease {
    resource: Arc<Resource>,
    workers: Mutex<JoinSet<()>>,
    real: Mutex<Option<Real>>,
    /// Runs that were started, or may have been.
    runs: Mutex<Vec<String>>,
    over: Arc<AtomicBool>,
}

#[async_trait]
impl Workload for Lease {
    fn name(&self) -> &'static str {
        "lease"
    }

    fn hosts(&self) -> u64 {
        REAL
    }

    fn floors(&self) -> &'static [&'static str] {
        // `renew` is not listed, because each `touch` requires a successful renewal. After all replicas were killed,
        // slots are freed only when leases expire.
        &["start", "touch"]
    }

    async fn prepare(&self, run: &Arc<Run>) -> Result<()> {
        let client = run.cluster.client_of_all(Duration::from_secs(20))?;
        let real = Real::prepare(run, REAL, 1).await?;
        let mut policy = TOOL.policy(u32::try_from(PLAYED + REAL)?, SLOTS);
        real.allow(&mut policy);
        set_policy(&client, policy, "jepsen").await?;
        for number in 1..=PLAYED {
            let machine = fleet::pair(&run.cluster, &format!("w{number}")).await?;
            let signer = Signer::new(&machine.credential, TOOL, SLOTS)?;
            let worker = Worker::new(run, machine.identity, signer, number);
            self.workers
                .lock()
                .await
                .spawn(worker.live(Arc::clone(&self.resource), Arc::clone(&self.over)));
        }
        real.start(run)?;
        *self.real.lock().await = Some(real);
        TOOL.approve_session(&client, 24 * 3_600_000).await?;
        admitted(&client, PLAYED + REAL).await
    }

    async fn client(&self, run: &Arc<Run>, number: u64) -> Result<()> {
        let mut operator = Operator::new(run, &format!("lease {number}"))?;
        let mut open: Vec<String> = Vec::new();
        while run.is_loading() {
            if open.len() < OPEN {
                self.start(&mut operator, &mut open).await?;
            } else if operator.chance.percent(15) {
                let place = operator.chance.place(open.len());
                cancel(&mut operator, &open[place]).await;
            }
            // Drop finished runs to make room for new ones.
            if !open.is_empty() {
                let place = operator.chance.place(open.len());
                if has_ended(&mut operator, &open[place], Duration::ZERO).await {
                    open.swap_remove(place);
                }
            }
            operator.roam(false);
            operator.pace().await;
        }
        Ok(())
    }

    async fn finish(&self, run: &Arc<Run>) -> Result<()> {
        run.machines.resume_all();
        let client = run.cluster.client_of_all(Duration::from_secs(10))?;
        let until = Instant::now() + LAST;
        while Instant::now() < until && is_busy(&client).await {
            sleep(Duration::from_millis(300)).await;
        }
        self.over.store(true, Ordering::Relaxed);
        let mut workers = self.workers.lock().await;
        while let Some(ended) = workers.join_next().await {
            ended.context("a worker panicked")?;
        }
        let mut operator = Operator::new(run, "lease, last reads")?;
        for id in self.runs.lock().await.iter() {
            has_ended(&mut operator, id, INSIST).await;
        }
        if let Some(real) = self.real.lock().await.as_ref() {
            real.tell_held(run)?;
        }
        operator.rows().await
    }
}

impl Lease {
    /// Creates a grant and starts its run.
    async fn start(&self, operator: &mut Operator, open: &mut Vec<String>) -> Result<()> {
        let run = new_ulid();
        let ask = TOOL.grant(&run);
        let asked = Asked::change("grant", json!({"run": run}), &ask.request_id);
        let granted = operator.insist(
            asked,
            INSIST,
            |channel| async { GrantServiceClient::new(channel).create(ask.clone()).await },
            |_: &CreateGrantResponse| (json!({}), 0),
        );
        if granted.await.is_err() {
            return Ok(());
        }
        let hold_ms = operator.chance.between(HOLD_MS / 8, HOLD_MS);
        let (effect, max_attempts) = if operator.chance.percent(20) {
            ("once", 1)
        } else {
            ("idempotent", 8)
        };
        let request = new_ulid();
        let ask = wire::StartRequest {
            request_id: request.clone(),
            run_id: run.clone(),
            tool: TOOL.name.to_owned(),
            params: format!("{{\"hold_ms\":{hold_ms}}}").into(),
            scope: Some(real::scope()),
            effect: effect.to_owned(),
            max_attempts,
            ttl_ms: TTL_MS,
            timeout_ms: 120_000,
            ..Default::default()
        };
        let value = json!({"run": run, "effect": effect, "max_attempts": max_attempts});
        let asked = Asked::change("start", value, &request);
        let started = operator.insist(
            asked,
            INSIST,
            |channel| async { RunServiceClient::new(channel).start(ask.clone()).await },
            |done: &wire::StartResponse| (json!({}), done.write.as_ref().map_or(0, |write| write.index)),
        );
        let known = started.await.is_ok();
        self.runs.lock().await.push(run.clone());
        if known {
            open.push(run);
        }
        Ok(())
    }
}

async fn cancel(operator: &mut Operator, run: &str) {
    let request = new_ulid();
    let ask = wire::CancelRunRequest {
        request_id: request.clone(),
        id: run.to_owned(),
        reason: "jepsen".to_owned(),
    };
    let asked = Asked::change("cancel-run", json!({"run": run}), &request);
    let cancelled = operator.ask(
        asked,
        |channel| async move { RunServiceClient::new(channel).cancel(ask).await },
        |done: &wire::StartResponse| (json!({}), done.write.as_ref().map_or(0, |write| write.index)),
    );
    drop(cancelled.await);
}

/// Reads a run. Returns whether it has finished or does not exist.
async fn has_ended(operator: &mut Operator, run: &str, patience: Duration) -> bool {
    let ask = wire::GetRunRequest {
        read: Some(options(false)),
        id: run.to_owned(),
    };
    let asked = Asked::read("run", json!({"run": run}));
    let read = operator.insist(
        asked,
        patience,
        |channel| async { RunServiceClient::new(channel).get(ask.clone()).await },
        |done: &wire::GetRunResponse| {
            let info = done.run.clone().unwrap_or_default();
            let index = done.read.as_ref().map_or(0, |read| read.index);
            (
                json!({"state": info.state, "fence": info.fence, "attempt": info.attempt}),
                index,
            )
        },
    );
    match read.await {
        Ok(done) => {
            let state = done.run.unwrap_or_default().state;
            FINAL_STATES.contains(&state.as_str())
        }
        Err(_) => false,
    }
}

/// Waits until `wanted` workers are available.
async fn admitted(client: &Client, wanted: u64) -> Result<()> {
    retry(LAST, Duration::from_millis(100), || async {
        let workers = client.fleet_totals().await?.workers;
        let ready = workers.get("available").copied().unwrap_or(0);
        ensure!(
            ready >= wanted,
            "{ready} of {wanted} workers were admitted: {workers:?}"
        );
        Ok(())
    })
    .await
}

async fn is_busy(client: &Client) -> bool {
    let totals = client.fleet_totals().await;
    !totals.is_ok_and(|totals| totals.leases == 0 && open_runs(&totals.runs) == 0)
}
