//! Links between replicas that are slow for a long time, as between regions. They need `--fabric tap`.
//!
//! Under `regions`, no election may happen: the check `regions.no-election`. Under `narrow-link`, a follower that lacks
//! large entries must catch up while its links stay narrow: the check `narrow-link.catches-up`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use async_trait::async_trait;
use palyra_client::new_ulid;
use palyra_proto::dispatch::v1::InvokeRequest;
use palyra_proto::dispatch::v1::dispatch_service_client::DispatchServiceClient;
use palyra_proto::node::v1::Capability;
use palyra_proto::node::v1::node_service_client::NodeServiceClient;
use palyra_testkit::retry;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::{Evidence, Fault, Kind, Nemesis};
use crate::abilities::Ability;
use crate::net::{Layer, Rule, Seat, between};
use crate::plan::Step;
use crate::run::Run;
use crate::target::Target;
use crate::workloads::fleet::{self, Machine};

const NEEDS: &[Ability] = &[Ability::Network, Ability::Tap];

pub(super) const KINDS: &[Kind] = &[
    Kind {
        name: "regions",
        argument: Some("MS"),
        does: "a round trip between any two replicas takes so long, for up to ten minutes; the leader must stay",
        needs: NEEDS,
        all: None,
        make: |argument| {
            let round_trip_ms: u64 = argument.parse().unwrap_or(0);
            ensure!(
                (1..=5_000).contains(&round_trip_ms),
                "regions:{argument}: from 1 to 5000 milliseconds"
            );
            let name = format!("regions:{round_trip_ms}");
            Ok(Box::new(Regions { name, round_trip_ms }))
        },
    },
    Kind {
        name: "narrow-link",
        argument: Some("KBIT"),
        does: "a follower misses 2.4 MB of large entries, and must catch up at so many kilobits a second",
        needs: NEEDS,
        all: None,
        make: |argument| {
            let kilobits: u64 = argument.parse().unwrap_or(0);
            ensure!(
                (1_000..=1_000_000).contains(&kilobits),
                "narrow-link:{argument}: from 1000 to 1000000 kilobits a second"
            );
            Ok(Box::new(NarrowLink {
                name: format!("narrow-link:{kilobits}"),
                rate: kilobits * 1_000 / 8,
                written: AtomicU64::new(0),
            }))
        },
    },
];

/// The number of large entries, and the size of each. Together they fill more than one replication batch.
const JOBS: u64 = 6;
const JOB_BYTES: u64 = 400_000;
const CAPABILITY: &str = "jepsen.large";
const CALL: Duration = Duration::from_secs(10);
/// A follower may take this many times as long as the link needs, because the workload uses the link too.
const LINK_TIMES: u64 = 3;
/// Additional time for reconnecting and for applying the entries.
const RECONNECT: Duration = Duration::from_secs(15);
/// The longest catch-up that fits into the timeout for stopping a fault.
const LONGEST_CATCH_UP: Duration = Duration::from_secs(110);

fn seats(ids: &[u64]) -> Vec<Seat> {
    ids.iter().copied().map(Seat::Replica).collect()
}

struct Regions {
    name: String,
    round_trip_ms: u64,
}

struct Delayed {
    number: u64,
    layer: Layer,
    began: Instant,
    term: u64,
}

/// Returns the highest Raft term of any replica that responds.
fn term(run: &Run) -> u64 {
    let members = run.cluster.replicas().into_iter();
    let terms = members.filter_map(|id| Some(run.leaders.last(id)?.term()));
    terms.max().unwrap_or(0)
}

#[async_trait]
impl Nemesis for Regions {
    fn name(&self) -> &str {
        &self.name
    }

    fn targets(&self) -> &'static [Target] {
        &[]
    }

    fn lasts(&self) -> (Duration, Duration) {
        (Duration::from_secs(600), Duration::from_secs(600))
    }

    fn interval(&self) -> Duration {
        Duration::from_secs(900)
    }

    async fn start(&self, run: &Arc<Run>, step: &Step, _: &[u64]) -> Result<Box<dyn Fault>> {
        let leader = run.leaders.now().context("there is no leader")?;
        let replicas = seats(&run.cluster.replicas());
        let rule = Rule {
            delay_us: self.round_trip_ms * 1_000 / 2,
            ..Rule::NONE
        };
        Ok(Box::new(Delayed {
            number: step.number,
            layer: run.net.put(between(&replicas, &replicas, rule)).await?,
            began: Instant::now(),
            term: leader.term,
        }))
    }
}

#[async_trait]
impl Fault for Delayed {
    async fn stop(self: Box<Self>, run: &Arc<Run>) -> Result<Evidence> {
        let seconds = self.began.elapsed().as_secs();
        let result = match term(run).saturating_sub(self.term) {
            0 => Ok(format!("no election in {seconds} s")),
            terms => Err(anyhow!("the Raft term rose by {terms} in {seconds} s of delay")),
        };
        run.record
            .probe("regions.no-election", Some(self.number), true, result);
        let frames = run.net.lift(self.layer).await?;
        Ok(Evidence::when(
            frames > 0,
            format!("{frames} frames were delayed"),
        ))
    }
}

struct NarrowLink {
    name: String,
    /// Bytes per second.
    rate: u64,
    /// The bytes of all large entries of the run. They stay in the state, so a snapshot contains them all.
    written: AtomicU64,
}

struct Narrowed {
    number: u64,
    layer: Layer,
    caught_up: JoinHandle<Result<String>>,
}

#[async_trait]
impl Nemesis for NarrowLink {
    fn name(&self) -> &str {
        &self.name
    }

    fn targets(&self) -> &'static [Target] {
        &[Target::Follower]
    }

    fn interval(&self) -> Duration {
        Duration::from_secs(40)
    }

    async fn start(&self, run: &Arc<Run>, step: &Step, targets: &[u64]) -> Result<Box<dyn Fault>> {
        let follower = *targets.first().context("there is no follower")?;
        let mut others = run.cluster.replicas();
        others.retain(|id| *id != follower);
        ensure!(others.len() > 1, "there would be no quorum");
        let bytes = self.written.fetch_add(JOBS * JOB_BYTES, Ordering::Relaxed) + JOBS * JOB_BYTES;
        let within = RECONNECT + Duration::from_secs(LINK_TIMES * bytes / self.rate);
        ensure!(
            within <= LONGEST_CATCH_UP,
            "the state has grown too large for this link"
        );
        let machine = fleet::pair(&run.cluster, &format!("large-{}", step.number)).await?;
        let links = |rule| between(&[Seat::Replica(follower)], &seats(&others), rule);
        let cut = run.net.put(links(Rule::CUT)).await?;
        let written = write_large_entries(run, others[0], &machine).await;
        let narrow = Rule {
            rate: self.rate,
            ..Rule::NONE
        };
        // The rate limit must be in place before the cut ends.
        let layer = run.net.put(links(narrow)).await?;
        run.net.lift(cut).await?;
        let index = match written {
            Ok(index) => index,
            Err(error) => {
                run.net.lift(layer).await?;
                return Err(error);
            }
        };
        Ok(Box::new(Narrowed {
            number: step.number,
            layer,
            caught_up: tokio::spawn(catch_up(Arc::clone(run), follower, index, within)),
        }))
    }
}

/// Queues jobs with large inputs for `machine`, which never attaches. Returns the log index of the last one.
async fn write_large_entries(run: &Run, at: u64, machine: &Machine) -> Result<u64> {
    let registration = machine.identity.registration(vec![Capability {
        name: CAPABILITY.to_owned(),
        effect: "idempotent".to_owned(),
        timeout_ms: 30_000,
        max_concurrency: 1,
        ..Capability::default()
    }]);
    let register = |channel| async move { NodeServiceClient::new(channel).register(registration).await };
    run.cluster
        .door(at, &machine.identity)
        .call(CALL, register)
        .await?;
    let operator = run.cluster.door(at, &run.cluster.operator_identity()?);
    let mut chance = run.chance(&machine.name);
    let mut index = 0;
    for _ in 0..JOBS {
        // Random text, so that compression cannot make a snapshot much smaller.
        let random: Vec<u8> = (0..JOB_BYTES / 16)
            .flat_map(|_| chance.number().to_le_bytes())
            .collect();
        let request = InvokeRequest {
            request_id: new_ulid(),
            device_id: machine.device_id.clone(),
            capability: CAPABILITY.to_owned(),
            payload: format!("{{\"text\":\"{}\"}}", hex::encode(random)).into(),
            omit_payload: true,
            deliver_within_ms: 3_600_000,
            ..InvokeRequest::default()
        };
        let invoke = |channel| async move { DispatchServiceClient::new(channel).invoke(request).await };
        let response = operator.call(CALL, invoke).await?;
        index = response.write.context("the job has no log index")?.index;
    }
    Ok(index)
}

async fn catch_up(run: Arc<Run>, follower: u64, index: u64, within: Duration) -> Result<String> {
    let began = Instant::now();
    let has_applied = || async {
        let applied = run.cluster.metrics(follower).await?.applied();
        ensure!(applied >= index, "it has applied {applied} of {index}");
        Ok(())
    };
    let caught_up = retry(within, Duration::from_millis(250), has_applied).await;
    caught_up.with_context(|| format!("r{follower} did not catch up within {} s", within.as_secs()))?;
    Ok(format!(
        "r{follower} caught up in {:.1} s",
        began.elapsed().as_secs_f64()
    ))
}

#[async_trait]
impl Fault for Narrowed {
    async fn stop(self: Box<Self>, run: &Arc<Run>) -> Result<Evidence> {
        // The fault lasts until the follower has caught up, regardless of its planned duration.
        let result = self.caught_up.await?;
        run.record
            .probe("narrow-link.catches-up", Some(self.number), false, result);
        let frames = run.net.lift(self.layer).await?;
        Ok(Evidence::when(
            frames > 0,
            format!("{frames} frames were held or dropped"),
        ))
    }
}
