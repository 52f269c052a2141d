//! `palyra-bench dispatch`: job latency from invoke to result on an idle cluster, with node and operator on different
//! replicas. Also measures the parts: two writes (one by call, one in a session) and round trips to the node.
//!
//! Only one operation runs at a time. All parts alternate on the same replicas, so machine noise affects them equally.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use palyra_client::{Client as Operator, Connection, new_ulid};
use palyra_testkit::Identity;
use serde_json::json;
use tokio::time::Instant;

use crate::Keep;
use crate::load::Job;
use crate::report::Report;
use crate::sim::session::Session;
use crate::spread::{self, Spread};
use crate::versus::drive::Client;
use crate::versus::field::{Field, connected};
use crate::versus::record::{Way, Writer};

const REPLICAS: usize = 3;
const WAIT: Duration = Duration::from_secs(30);
/// Long heartbeat timers, because the nodes send heartbeats only during measurements, which may be far apart.
const PATIENCE: &str = "[timers]\nheartbeat = \"60s\"\nheartbeat_timeout = \"3600s\"\n";

/// Arguments of `palyra-bench dispatch`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Number of jobs to run, one at a time
    #[arg(long, default_value = "1000", value_parser = clap::value_parser!(u32).range(6..=1_000_000))]
    count: u32,
}

/// The clients connected to one replica.
struct Seat {
    operator: Operator,
    /// The node that dispatches go to.
    device_id: String,
    /// Sends writes as unary calls, as an operator's invoke does.
    caller: Writer,
    /// Sends writes on a session stream, as a node does for a job's result.
    teller: Writer,
    session: Session,
}

/// Runs the benchmark.
pub(crate) async fn run(args: Args, keep: Keep) -> Result<Report> {
    let mut report = Report::new("dispatch");
    let field = Field::open(u32::try_from(3 * REPLICAS)?, None, PATIENCE.parse()?).await?;
    let (agents, others) = field.identities.split_at(REPLICAS);
    // Bare sessions take the jobs, so that the time is the cluster's and not that of an agent's ledger.
    let (mut seats, mut nodes) = (Vec::new(), tokio::task::JoinSet::new());
    for ((replica, agent), pair) in field.cluster.ids().into_iter().zip(agents).zip(others.chunks(2)) {
        let channel = connected(&field.cluster.node_address(replica), &agent.tls).await?;
        nodes.spawn(Session::open(&Connection::Grpc(channel), agent).await?.live(0.0));
        seats.push(Seat::take(&field, replica, agent.device_id.clone(), pair).await?);
    }
    let mut figures = Figures::default();
    // Discard the first 12 iterations, which open connections and fill caches.
    for turn in 0..args.count + 12 {
        if turn == 12 {
            figures = Figures::default();
        }
        figures.turn(&mut seats, turn).await?;
    }
    figures.tell(&mut report)?;
    drop((nodes, seats));
    field.close(&mut report, &[], keep).await?;
    Ok(report)
}

impl Seat {
    /// Connects the clients of `replica`. `nodes` are two identities that receive no jobs.
    async fn take(field: &Field, replica: u64, device_id: String, nodes: &[Identity]) -> Result<Seat> {
        let [first, second] = nodes else {
            bail!("two nodes are needed at each replica");
        };
        let address = field.cluster.node_address(replica);
        let connection = Connection::Grpc(connected(&address, &first.tls).await?);
        let session = Session::open(&connection, first)
            .await
            .context("a node cannot attach")?;
        let writer = |way, identity: &Identity| Writer {
            way,
            device_id: identity.device_id.clone(),
            name: format!("r{replica}"),
            bytes: 256,
            turn: 0,
        };
        let channel = connected(&address, &second.tls).await?;
        Ok(Seat {
            operator: field.cluster.client_of(&[replica])?,
            device_id,
            caller: writer(Way::Call(connection), first),
            teller: writer(Way::session(channel, second).await?, second),
            session,
        })
    }
}

#[derive(Default)]
struct Figures {
    invoke: Spread,
    call: Spread,
    result: Spread,
    round_trip: Spread,
}

/// Returns the operator's and the node's replica, cycling through all ordered pairs of different replicas.
fn pair_of(turn: u32) -> (usize, usize) {
    let turn = turn as usize;
    let from = turn % REPLICAS;
    (from, (from + 1 + turn / REPLICAS % (REPLICAS - 1)) % REPLICAS)
}

impl Figures {
    async fn turn(&mut self, seats: &mut [Seat], turn: u32) -> Result<()> {
        let (from, to) = pair_of(turn);
        let job = Job {
            device_id: seats[to].device_id.clone(),
            capability: "echo".to_owned(),
            payload: "{}".to_owned(),
            deadline: WAIT,
        };
        let request = job.request(&new_ulid(), WAIT);
        let began = Instant::now();
        let answer = seats[from].operator.invoke(request).await?;
        self.invoke.record(began.elapsed());
        let state = answer.dispatch.map(|dispatch| dispatch.state).unwrap_or_default();
        ensure!(state == "succeeded", "an echo ended as {state:?}");
        let began = Instant::now();
        seats[from].caller.once().await?;
        self.call.record(began.elapsed());
        let began = Instant::now();
        seats[to].teller.once().await?;
        self.result.record(began.elapsed());
        let began = Instant::now();
        seats[to].session.beat().await.context("the session ended")?;
        self.round_trip.record(began.elapsed());
        Ok(())
    }

    fn tell(&self, report: &mut Report) -> Result<()> {
        let columns = [&["what"][..], &spread::COLUMNS[..]].concat();
        let rows = [
            ("invoke to result", &self.invoke),
            ("a write by a call", &self.call),
            ("a write in a session", &self.result),
            ("to the node and back", &self.round_trip),
        ];
        for (what, spread) in rows {
            report.row("took", &columns, [vec![json!(what)], spread.cells()].concat());
        }
        let p50 = |of: &Spread| of.quantile_ms(0.5).context("nothing was measured");
        let parts = p50(&self.call)? + p50(&self.result)? + 2.0 * p50(&self.round_trip)?;
        let ratio = (p50(&self.invoke)? / parts * 100.0).round() / 100.0;
        let us = |ms: f64| json!((ms * 1_000.0).round());
        report.fact("workload", "dispatch");
        report.fact("clients", 1);
        report.fact(
            "ours",
            json!({"p50_us": us(p50(&self.invoke)?), "p99_us": self.invoke.quantile_ms(0.99).map(us)}),
        );
        report.fact("parts_p50_us", us(parts));
        report.fact("ratio", json!({"p50_us": ratio}));
        report.promise(
            "invoke to result takes at most two writes and two round trips to the node",
            ratio <= 1.0,
            format!("{ratio:.2}"),
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_pairs_cover_every_combination_of_two_different_replicas() {
        let pairs: std::collections::BTreeSet<_> = (0..6).map(pair_of).collect();
        assert_eq!(pairs.len(), 6);
        assert!(pairs.iter().all(|(from, to)| from != to && *to < REPLICAS));
    }
}
