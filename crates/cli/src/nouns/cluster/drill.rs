//! `palyra cluster drill`: has replicas cut off, and measures writes and nodes as a client sees them.
//!
//! The replicas return by themselves, so interrupting the command loses only the measurements.

use std::time::Duration;

use palyra_client::{Class, Client};
use palyra_proto::cluster::v1::{BeginDrillRequest, RecordDrillRequest, ReplicaStatus, StatusResponse};
use palyra_types::Feature;
use serde::Serialize;
use tokio::time::{Instant, sleep, timeout_at};

use super::quorum::takes_part;
use crate::shared::failure::{Failure, PROBLEMS, Result};
use crate::shared::features;
use crate::shared::global::Global;
use crate::shared::output::note;
use crate::shared::output::time::{millis, parse_limit, span};

/// The delay between two test writes, and between two looks at the status.
const WRITE_INTERVAL: Duration = Duration::from_millis(100);
const STATUS_INTERVAL: Duration = Duration::from_millis(500);
/// How long after the drill the replicas may take to catch up.
const RETURN_LIMIT: Duration = Duration::from_secs(60);
/// The replicas' deadlines may differ this much from this command's.
const MARGIN: Duration = Duration::from_millis(500);
/// A write that has waited this long when the cut ends was not just waiting for an election.
const STALL: Duration = Duration::from_secs(5);

/// The options of `palyra cluster drill`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Cut off every replica in this zone
    #[arg(
        long,
        visible_alias = "az",
        value_name = "ZONE",
        required_unless_present = "replica"
    )]
    availability_zone: Option<String>,
    /// Cut off the replica with this name or id. It can be repeated
    #[arg(long, value_name = "REPLICA", value_delimiter = ',')]
    replica: Vec<String>,
    /// How long the replicas stay cut off, from 5s to 10m
    #[arg(long = "for", value_name = "DURATION", default_value = "60s", value_parser = parse_limit)]
    duration: Duration,
}

/// The measurements. A time is `None` if the event was not seen.
#[derive(Default, Serialize)]
struct Report {
    replicas: Vec<String>,
    duration_ms: u64,
    #[serde(flatten)]
    writes: Writes,
    #[serde(flatten)]
    fleet: Fleet,
    problems: Vec<String>,
}

#[derive(Default, Serialize)]
struct Writes {
    writes: u32,
    /// The writes that began and ended while the replicas were cut off.
    writes_during_cut: u32,
    lost_writes: u32,
    /// The longest time that one write took, with its retries.
    write_pause_ms: u64,
    /// Whether a write succeeded only after the replicas had returned.
    writes_stalled: bool,
}

#[derive(Default, Serialize)]
struct Fleet {
    /// Whether the status showed all the replicas as unreachable.
    was_cut: bool,
    /// Whether one of them was back before the deadline.
    ended_early: bool,
    /// The sessions at those replicas before the drill.
    nodes_moved: u64,
    /// The time from the cut until the other replicas had as many sessions as all had before.
    nodes_back_ms: Option<u64>,
    /// The time from the end of the cut until the replicas had caught up.
    replicas_back_ms: Option<u64>,
}

/// A drill that has begun.
struct Drill<'a> {
    client: &'a Client,
    id: u64,
    targets: Vec<u64>,
    cut_at: Instant,
    ends_at: Instant,
}

async fn targets(client: &Client, status: &StatusResponse, args: &Args) -> Result<Vec<u64>> {
    let mut ids = Vec::new();
    for replica in &args.replica {
        ids.push(super::replica_id(client, replica).await?);
    }
    if let Some(name) = &args.availability_zone {
        let Some(zone) = status
            .zones
            .iter()
            .find(|zone| zone.name.eq_ignore_ascii_case(name.trim()))
        else {
            let next = "palyra cluster status shows the zones; to set one: palyra cluster set NAME --az ZONE";
            return Err(Failure::local(
                Class::NotFound,
                format!("no replica is in the zone {name:?}"),
                next,
            ));
        };
        let members = status
            .replicas
            .iter()
            .filter(|replica| replica.availability_zone == zone.name);
        ids.extend(members.map(|replica| replica.id));
    }
    match status
        .replicas
        .iter()
        .find(|replica| ids.contains(&replica.id) && !takes_part(replica))
    {
        Some(down) => {
            let message = format!(
                "{} is already down or cut off, so a drill would not measure its loss",
                down.name
            );
            Err(Failure::local(
                Class::Precondition,
                message,
                "palyra cluster status",
            ))
        }
        None => Ok(ids),
    }
}

pub(super) async fn run(global: &Global, client: &Client, args: &Args) -> Result {
    features::require(client, Feature::Drills, "a drill").await?;
    let before = client.status().await?;
    let targets = targets(client, &before, args).await?;
    let request = BeginDrillRequest {
        request_id: global.request_id(),
        replica_ids: targets.clone(),
        duration_ms: millis(args.duration),
    };
    let begun = client.begin_drill(request).await?;
    let cut_at = Instant::now() + Duration::from_millis(begun.delay_ms);
    let drill = Drill {
        client,
        id: begun.drill,
        targets,
        cut_at,
        ends_at: cut_at + args.duration,
    };
    let mut report = Report {
        replicas: drill
            .split(&before)
            .0
            .iter()
            .map(|replica| replica.name.clone())
            .collect(),
        duration_ms: millis(args.duration),
        ..Report::default()
    };
    note(&format!(
        "cutting off {} for {}; the drill ends by itself, also if you interrupt this command",
        report.replicas.join(", "),
        span(report.duration_ms)
    ));
    let (over, is_over) = tokio::sync::watch::channel(false);
    let watching = async {
        // The report says what was not seen in time.
        let _ = timeout_at(
            drill.ends_at + RETURN_LIMIT,
            drill.watch(&before, &mut report.fleet),
        )
        .await;
        over.send_replace(true);
        Ok(())
    };
    let writing = async {
        while !*is_over.borrow() {
            drill.write(&mut report.writes, "").await?;
            sleep(WRITE_INTERVAL).await;
        }
        Ok::<_, Failure>(())
    };
    tokio::try_join!(watching, writing)?;
    let result: Vec<String> = report
        .measurements()
        .iter()
        .map(|(name, value)| format!("{name}: {value}"))
        .collect();
    drill.write(&mut report.writes, &result.join("; ")).await?;
    report.problems = report.find_problems();
    global.out().one(&report, begun.write.into(), &report.facts())?;
    if report.problems.is_empty() {
        Ok(())
    } else {
        Err(Failure::Silent(PROBLEMS))
    }
}

impl Drill<'_> {
    /// Returns the replicas that the drill cuts off, and the others.
    fn split<'a>(&self, status: &'a StatusResponse) -> (Vec<&'a ReplicaStatus>, Vec<&'a ReplicaStatus>) {
        status
            .replicas
            .iter()
            .partition(|replica| self.targets.contains(&replica.id))
    }

    /// Makes the next test write, and repeats it until it is acknowledged.
    async fn write(&self, writes: &mut Writes, result: &str) -> Result {
        let began = Instant::now();
        let request = RecordDrillRequest {
            request_id: String::new(),
            drill: self.id,
            sequence: writes.writes + 1,
            result: result.to_owned(),
        };
        let response = loop {
            match self.client.record_drill(request.clone()).await {
                Err(error)
                    if matches!(error.class, Class::Unavailable | Class::Unknown | Class::Stale)
                        && Instant::now() < self.ends_at + RETURN_LIMIT =>
                {
                    sleep(WRITE_INTERVAL).await;
                }
                outcome => break outcome?,
            }
        };
        writes.writes += 1;
        writes.lost_writes = response.lost_writes;
        writes.write_pause_ms = writes.write_pause_ms.max(millis(began.elapsed()));
        writes.writes_stalled |= began + STALL < self.ends_at && Instant::now() + MARGIN >= self.ends_at;
        if began > self.cut_at + MARGIN && Instant::now() + MARGIN < self.ends_at {
            writes.writes_during_cut += 1;
        }
        Ok(())
    }

    /// Polls the status until the replicas have caught up after the drill.
    async fn watch(&self, before: &StatusResponse, fleet: &mut Fleet) {
        let sessions: u64 = before.replicas.iter().map(|replica| replica.sessions).sum();
        fleet.nodes_moved = self.split(before).0.iter().map(|replica| replica.sessions).sum();
        let mut needed_index = None;
        while fleet.replicas_back_ms.is_none() {
            sleep(STATUS_INTERVAL).await;
            let Ok(status) = self.client.status().await else {
                continue;
            };
            let (targets, others) = self.split(&status);
            if targets.iter().all(|replica| !replica.reachable) {
                fleet.was_cut = true;
                if others.iter().map(|replica| replica.sessions).sum::<u64>() >= sessions {
                    fleet.nodes_back_ms.get_or_insert(millis(self.cut_at.elapsed()));
                }
            }
            let is_one_back = targets.iter().any(|replica| takes_part(replica));
            fleet.ended_early |= fleet.was_cut
                && is_one_back
                && (self.cut_at + MARGIN..self.ends_at - 2 * MARGIN).contains(&Instant::now());
            if Instant::now() >= self.ends_at {
                needed_index = needed_index.or(others.iter().map(|replica| replica.applied_index).max());
                if targets
                    .iter()
                    .all(|replica| takes_part(replica) && Some(replica.applied_index) >= needed_index)
                {
                    fleet.replicas_back_ms = Some(millis(self.ends_at.elapsed()));
                }
            }
        }
    }
}

impl Report {
    fn facts(&self) -> Vec<(&'static str, String)> {
        let mut facts = vec![(
            "cut off",
            format!("{} for {}", self.replicas.join(", "), span(self.duration_ms)),
        )];
        facts.extend(self.measurements());
        facts.push(("problems", self.problems.join("\n")));
        facts
    }

    fn measurements(&self) -> [(&'static str, String); 4] {
        let nodes = match (self.fleet.nodes_moved, self.fleet.nodes_back_ms) {
            (0, _) => "none was connected there".to_owned(),
            (count, Some(time)) => format!("{count} moved to other replicas within {}", span(time)),
            (count, None) => format!("{count} had to move, and not all did"),
        };
        let replicas = match self.fleet.replicas_back_ms {
            Some(time) => format!("caught up within {}", span(time)),
            None => "not caught up".to_owned(),
        };
        [
            ("write pause", span(self.writes.write_pause_ms)),
            (
                "lost writes",
                format!("{} of {}", self.writes.lost_writes, self.writes.writes),
            ),
            ("nodes", nodes),
            ("replicas", replicas),
        ]
    }

    fn find_problems(&self) -> Vec<String> {
        let Report { writes, fleet, .. } = self;
        let findings = [
            (
                !fleet.was_cut,
                "the cut was not seen: this client may reach only the replicas that were cut off",
            ),
            (
                fleet.ended_early,
                "a replica was back before the deadline, so the cut was shorter",
            ),
            (
                writes.writes_stalled,
                "writes stopped until the replicas were back: palyra doctor",
            ),
            (
                writes.lost_writes > 0,
                "acknowledged writes were lost: palyra doctor",
            ),
            (
                writes.writes_during_cut == 0,
                "no write succeeded while the replicas were cut off",
            ),
            (
                fleet.nodes_moved > 0 && fleet.nodes_back_ms.is_none(),
                "some nodes reached no other replica in time: palyra node ls",
            ),
            (
                fleet.replicas_back_ms.is_none(),
                "the replicas have not caught up: palyra cluster status",
            ),
        ];
        let found = findings.into_iter().filter(|(is_found, _)| *is_found);
        found.map(|(_, problem)| problem.to_owned()).collect()
    }
}
