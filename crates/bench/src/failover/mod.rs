//! `palyra-bench failover`: sends jobs to real agents at a fixed rate during replica kills and leader transfers.
//!
//! A job is lost if it was accepted and never finished. It is duplicated if its `once` program logged two executions.
//! Latency is measured from the scheduled send time. A request with an unknown outcome is retried with the same request
//! id.

pub(crate) mod agent;
mod tally;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, ensure};
use palyra_client::{Client, wall_ms};
use palyra_testkit::{Cluster, Settings};
use serde_json::json;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::load::{self, Done, Job};
use crate::presence::{Seen, about_nodes, end_of_journal, since};
use crate::report::Report;
use crate::spread::{self, Spread};
use crate::{Keep, say};
use agent::{CAPABILITIES, Machine, node};
use tally::{Kill, Tally, reconnects};

/// The deadline of each dispatch.
const DEADLINE: Duration = Duration::from_secs(60);
/// How long the client waits for a job's result in one call.
const WAIT: Duration = Duration::from_secs(20);
/// How long a killed replica stays down.
const AWAY: Duration = Duration::from_millis(1_500);
/// Delay between the cluster's recovery and the next fault.
const BREATH: Duration = Duration::from_millis(500);
const WHOLE: Duration = Duration::from_secs(60);
/// How long to wait for the new leader before retrying the transfer.
const LOOK: Duration = Duration::from_secs(2);

/// Arguments of `palyra-bench failover`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of replica kills. Kills alternate between the next replica in turn and one that an agent is connected to
    #[arg(long, default_value = "50")]
    kills: u32,
    /// Number of leader transfers
    #[arg(long, default_value = "50")]
    transfers: u32,
    /// Jobs per second, for each capability and agent
    #[arg(long, default_value = "3", value_parser = clap::value_parser!(u32).range(1..=50))]
    rate: u32,
}

/// One agent runs for each of these transports.
const TRANSPORTS: [&str; 2] = ["quic", "grpc"];

/// Runs the benchmark.
pub(crate) async fn run(args: Args, keep: Keep) -> Result<Report> {
    let mut cluster = Cluster::temporary(Settings::new()).await?;
    let client = cluster.client()?;
    let cursor = end_of_journal(&client).await?;
    let mut machines = Vec::new();
    for transport in TRANSPORTS {
        machines.push(Machine::start(&cluster, &client, transport).await?);
    }
    let stop = CancellationToken::new();
    let mut loads = tokio::task::JoinSet::new();
    for machine in &machines {
        for capability in CAPABILITIES {
            let (client, stop, rate) = (cluster.client()?, stop.clone(), f64::from(args.rate));
            let (device_id, transport) = (machine.device_id.clone(), machine.transport);
            loads.spawn(async move {
                let job = |number| Some(job(&device_id, capability, number));
                (
                    transport,
                    capability,
                    load::until(&client, &stop, rate, WAIT, job).await,
                )
            });
        }
    }
    let began = Instant::now();
    let faults = Faults {
        client: &client,
        machines: &mut machines,
        kills: Vec::new(),
        elected: Spread::new(),
    };
    let (kills, elected) = faults.all(&mut cluster, &args).await?;
    stop.cancel();
    say("waiting for the last dispatches");
    let done = loads.join_all().await;
    let mut report = Report::new("failover");
    report.fact("seconds", began.elapsed().as_secs_f64());
    report.fact("kills", args.kills);
    report.fact("transfers", args.transfers);
    report.fact("dispatches_per_s_of_each_kind", args.rate);
    let columns: Vec<&str> = [&["what"][..], &spread::COLUMNS[..]].concat();
    let cells = [vec![json!("leader transfer")], elected.cells()].concat();
    report.row("control", &columns, cells);
    judge(&mut report, &machines, done)?;
    let rows = about_nodes(&since(&client, cursor, "node.").await?);
    tell_reconnects(&mut report, &machines, &rows, &kills);
    report
        .note("a killed replica is away for 1.5 s and the time that its start takes; programs run for 0.2 s");
    drop(machines);
    keep.end(cluster).await?;
    Ok(report)
}

/// Reports how each agent reconnected after the kills.
fn tell_reconnects(report: &mut Report, machines: &[Machine], rows: &[Seen], kills: &[Kill]) {
    for machine in machines {
        let own: Vec<_> = rows
            .iter()
            .filter(|row| row.device_id == machine.device_id)
            .cloned()
            .collect();
        let found = reconnects(&own, kills);
        let columns = [
            &["transport", "kills_of_its_replica", "never_back"][..],
            &spread::COLUMNS[..],
            &["moved_without_need"][..],
        ];
        let mut row = vec![
            json!(machine.transport),
            json!(found.struck),
            json!(found.never_back),
        ];
        row.extend(found.took.cells());
        row.push(json!(found.needless));
        report.row("reconnects", &columns.concat(), row);
        let text = format!("the {} agent is back after each kill", machine.transport);
        let told = format!("{} of {}", found.took.count(), found.struck);
        report.promise(&text, found.never_back == 0, told);
    }
}

fn job(device_id: &str, capability: &str, number: usize) -> Job {
    Job {
        device_id: device_id.to_owned(),
        capability: capability.to_owned(),
        payload: format!("{{\"number\":{number}}}"),
        deadline: DEADLINE,
    }
}

/// Adds the job counts and their checks to the report.
fn judge(report: &mut Report, machines: &[Machine], done: Vec<(&str, &str, Vec<Done>)>) -> Result<()> {
    let runs: BTreeMap<&str, _> = machines
        .iter()
        .map(|machine| Ok((machine.transport, machine.runs()?)))
        .collect::<Result<_>>()?;
    let (mut lost, mut duplicated, mut phantoms, mut submitted) = (0, 0, 0, 0);
    let columns = [
        &["transport", "capability"][..],
        &Tally::COLUMNS[..],
        &spread::COLUMNS[..],
    ]
    .concat();
    for (transport, capability, done) in &done {
        let tally = Tally::of(done, &runs[transport], capability.ends_with("once"));
        let mut row = vec![json!(transport), json!(capability)];
        row.extend(tally.cells());
        row.extend(tally.took.cells());
        report.row("dispatches", &columns, row);
        for (code, count) in &tally.refusals {
            report.row(
                "not_accepted",
                &["transport", "capability", "why", "count"],
                vec![json!(transport), json!(capability), json!(code), json!(count)],
            );
        }
        lost += tally.lost;
        duplicated += tally.duplicated;
        phantoms += tally.phantoms;
        submitted += tally.submitted;
    }
    let of = |count: u64| format!("{count} of {submitted}");
    report.promise(
        "every dispatch that was accepted came to an end",
        lost == 0,
        of(lost),
    );
    report.promise("no `once` program ran twice", duplicated == 0, of(duplicated));
    report.promise("what succeeded has run", phantoms == 0, of(phantoms));
    Ok(())
}

/// Injects the replica kills and leader transfers of a benchmark run, and records their timing.
struct Faults<'a> {
    client: &'a Client,
    machines: &'a mut [Machine],
    kills: Vec<Kill>,
    elected: Spread,
}

impl Faults<'_> {
    async fn all(mut self, cluster: &mut Cluster, args: &Args) -> Result<(Vec<Kill>, Spread)> {
        for round in 0..args.kills {
            let victim = self.victim(cluster, round).await?;
            say(&format!("kill {} of {}: replica {victim}", round + 1, args.kills));
            let at_ms = wall_ms();
            cluster.kill(victim).await?;
            self.kills.push(Kill {
                replica: victim,
                at_ms,
            });
            sleep(AWAY).await;
            cluster.start_replica(victim).await?;
            self.pause(cluster).await?;
        }
        for round in 0..args.transfers {
            let leader = cluster.settled(WHOLE).await?.leader_id;
            let others: Vec<u64> = cluster.ids().into_iter().filter(|id| *id != leader).collect();
            let to = others[usize::try_from(round)? % others.len()];
            say(&format!(
                "transfer {} of {}: from {leader} to {to}",
                round + 1,
                args.transfers
            ));
            let began = Instant::now();
            self.hand_over(to).await?;
            self.elected.record(began.elapsed());
            self.pause(cluster).await?;
        }
        Ok((self.kills, self.elected))
    }

    /// Picks the replica to kill: round robin in even rounds, an agent's replica in odd rounds.
    async fn victim(&self, cluster: &Cluster, round: u32) -> Result<u64> {
        let turn = usize::try_from(round / 2)?;
        let in_turn = cluster.ids()[turn % cluster.ids().len()];
        if round.is_multiple_of(2) {
            return Ok(in_turn);
        }
        let machine = &self.machines[turn % self.machines.len()];
        let replica = node(self.client, &machine.device_id).await?.session_replica;
        Ok(if replica == 0 { in_turn } else { replica })
    }

    /// Transfers leadership to `to`. The response may be lost, so this polls the status to confirm.
    async fn hand_over(&self, to: u64) -> Result<()> {
        let until = Instant::now() + WHOLE;
        loop {
            let asked = self.client.transfer_leader(to).await;
            let look = Instant::now() + LOOK;
            while Instant::now() < look {
                if self
                    .client
                    .status()
                    .await
                    .is_ok_and(|status| status.leader_id == to)
                {
                    return Ok(());
                }
                sleep(Duration::from_millis(20)).await;
            }
            ensure!(
                Instant::now() < until,
                "replica {to} does not lead {} s after it was asked to; the last answer: {asked:?}",
                WHOLE.as_secs()
            );
        }
    }

    async fn pause(&mut self, cluster: &Cluster) -> Result<()> {
        cluster.settled(WHOLE).await?;
        sleep(BREATH).await;
        self.machines.iter_mut().try_for_each(Machine::check)
    }
}
