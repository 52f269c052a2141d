//! [`Zones`] puts replicas into availability zones that are [`ROUND_TRIP`] apart, for the workloads that lose a site.
//!
//! A replica's links are delayed before it joins, and stay so until the clients have stopped. The clients' links have
//! no delay. The check `zones.round-trip` measures the links between the replicas.

use std::collections::BTreeMap;
use std::fs::File;
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use nix::sched::{CloneFlags, setns};
use palyra_jepsen_check::{History, Op};
use palyra_testkit::retry;
use tokio::sync::{Mutex, oneshot};

use super::procedures::{STEP, until};
use crate::abilities::Ability;
use crate::net::{Layer, Rule, Seat, between};
use crate::run::Run;

/// Only the TAP switch can delay frames.
pub(super) const NEEDS: &[Ability] = &[Ability::Network, Ability::Tap];
/// The zones of the voters.
pub(super) const NAMES: [&str; 3] = ["a", "b", "c"];
/// The pause between two looks at the history or the status.
pub(super) const POLL: Duration = Duration::from_millis(100);
/// The time of a round trip between two zones.
const ROUND_TRIP: Duration = Duration::from_millis(80);
/// The number of measurements of a link. The shortest counts, because ARP and a busy machine only add time.
const SAMPLES: u32 = 5;

/// The zone of each replica, by id.
#[derive(Default)]
pub(super) struct Zones(Mutex<BTreeMap<u64, &'static str>>);

impl Zones {
    /// Assigns the voters to the three zones in turn, with `palyra cluster set`.
    pub(super) async fn spread(&self, run: &Run) -> Result<()> {
        let voters = run.cluster.voters();
        ensure!(
            voters.len() >= NAMES.len(),
            "three zones need --replicas 3 or more"
        );
        for (id, zone) in voters.into_iter().zip(NAMES.into_iter().cycle()) {
            until(run, &["set", &format!("r{id}"), "--az", zone], |_| true).await?;
            self.place(run, id, zone).await?;
        }
        Ok(())
    }

    /// Delays the links between a replica, which need not exist yet, and the replicas of other zones.
    pub(super) async fn place(&self, run: &Run, id: u64, zone: &'static str) -> Result<()> {
        let mut zones = self.0.lock().await;
        let distant: Vec<Seat> = zones
            .iter()
            .filter(|(_, other_zone)| **other_zone != zone)
            .map(|(other, _)| Seat::Replica(*other))
            .collect();
        let delay = Rule {
            delay_us: u64::try_from(ROUND_TRIP.as_micros() / 2)?,
            ..Rule::NONE
        };
        run.net.attach(Seat::Replica(id)).await?;
        // The run removes all layers before its final reads.
        let _layer = run
            .net
            .put(between(&[Seat::Replica(id)], &distant, delay))
            .await?;
        zones.insert(id, zone);
        Ok(())
    }

    /// Joins a replica with this `--kind` in `zone`, and waits until it has caught up.
    pub(super) async fn join(&self, run: &Run, kind: &str, zone: &'static str) -> Result<()> {
        let id = run.cluster.next_id();
        let name = format!("r{id}");
        self.place(run, id, zone).await?;
        let words = ["join-token", "--name", &name, "--kind", kind, "--az", zone];
        let minted = until(run, &words, |minted| minted["token"].is_string()).await?;
        run.cluster.join_by(id, minted["token"].as_str()).await?;
        run.cluster.expect_learner(id, kind != "voter")?;
        run.cluster.settled(STEP).await?;
        Ok(())
    }

    /// Returns a replica's zone.
    pub(super) async fn of(&self, id: u64) -> Result<&'static str> {
        let zones = self.0.lock().await;
        zones
            .get(&id)
            .copied()
            .with_context(|| format!("r{id} has no zone"))
    }

    /// Returns the replicas that were placed in `zone`.
    pub(super) async fn replicas_in(&self, zone: &str) -> Vec<u64> {
        let zones = self.0.lock().await;
        zones.keys().copied().filter(|id| zones[id] == zone).collect()
    }

    /// Measures the link between each two running replicas, for the check `zones.round-trip`.
    pub(super) async fn measure(&self, run: &Run) -> Result<()> {
        let running = run.cluster.up();
        for from in &running {
            let later = running.iter().filter(|to| *to > from);
            try_join_all(later.map(|to| self.measure_link(run, *from, *to))).await?;
        }
        Ok(())
    }

    async fn measure_link(&self, run: &Run, from: u64, to: u64) -> Result<()> {
        let from_zone = self.of(from).await?;
        let to_zone = self.of(to).await?;
        let link = format!("r{from} in {from_zone} to r{to} in {to_zone}");
        let metrics_address = run.cluster.replica(to).address(5).parse()?;
        let (sender, receiver) = oneshot::channel();
        // A pooled thread would stay in the replica's namespace.
        std::thread::spawn(move || sender.send(handshake_time(Seat::Replica(from), metrics_address)));
        let measured = receiver.await?.with_context(|| format!("measuring {link}"))?;
        let expected = if from_zone == to_zone {
            Duration::ZERO
        } else {
            ROUND_TRIP
        };
        let seen = format!("{link}: {measured:.1?}");
        let result = if (expected..expected + ROUND_TRIP / 2).contains(&measured) {
            Ok(seen)
        } else {
            Err(anyhow::anyhow!("{seen} instead of {expected:?}"))
        };
        // An overloaded machine can explain a link that is too slow, but not one that is too fast.
        let is_timed = measured > expected;
        run.record.probe("zones.round-trip", None, is_timed, result);
        Ok(())
    }
}

/// Moves the calling thread into the namespace of `from`, and returns the shortest time of a TCP handshake with `to`.
fn handshake_time(from: Seat, to: SocketAddr) -> Result<Duration> {
    let namespace = from.namespace().context("the clients have no namespace")?;
    setns(File::open(namespace)?, CloneFlags::CLONE_NEWNET)?;
    let mut shortest = Duration::MAX;
    for _ in 0..SAMPLES {
        let began = Instant::now();
        let _connection = TcpStream::connect_timeout(&to, STEP)?;
        shortest = shortest.min(began.elapsed());
    }
    Ok(shortest)
}

/// Cuts the links between `ids` and all other replicas. Clients still reach both sides.
pub(super) async fn cut_off(run: &Run, ids: &[u64]) -> Result<Layer> {
    let inside: Vec<Seat> = ids.iter().copied().map(Seat::Replica).collect();
    let mut outside: Vec<Seat> = run.cluster.replicas().into_iter().map(Seat::Replica).collect();
    outside.retain(|seat| !inside.contains(seat));
    run.net.put(between(&inside, &outside, Rule::CUT)).await
}

/// Waits until `count` writes that begin after this call have succeeded.
pub(super) async fn await_writes(run: &Run, count: usize) -> Result<()> {
    await_successes(run, count, |op| op.invoke.request.is_some())
        .await
        .context("waiting for writes")
}

/// Waits until `count` operations that begin after this call have succeeded and satisfy `wanted`.
pub(super) async fn await_successes(run: &Run, count: usize, wanted: fn(&Op<'_>) -> bool) -> Result<()> {
    let since = run.record.clock().nanos();
    retry(STEP, POLL, || async {
        let found = run.record.read(|history| count_successes(history, since, wanted));
        ensure!(found >= count, "{found} of {count} succeeded within {STEP:?}");
        Ok(())
    })
    .await
}

fn count_successes(history: &History, since: u64, wanted: fn(&Op<'_>) -> bool) -> usize {
    let ops = history.ops();
    ops.iter()
        .filter(|op| op.invoke.time > since && op.is_ok() && wanted(op))
        .count()
}
