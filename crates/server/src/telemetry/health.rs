//! Collects readiness and metrics from the replica, the control plane and the disk monitor.

mod disk;

use std::sync::Arc;
use std::time::Duration;

use palyra_control::Control;
use palyra_replica::{Replica, Status};
use palyra_state::runs::RunState;
use palyra_state::workers::Lifecycle;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use crate::net::tls::Tls;
use crate::telemetry::http::{Figure, Kind, Sample, Source};
use crate::telemetry::metered::Meter;
use crate::telemetry::quic_meter;

pub(crate) use disk::{Disk, OpenDatabase, Watch, start_monitor};

/// How often the gRPC health status is refreshed.
const REPORT: Duration = Duration::from_secs(1);
const NOT_RENEWED: &str = "the intermediate CA has expired and is not renewed yet; if this lasts, upgrade all \
                           replicas and remove upgrade.pin_feature_level";

/// Keeps the gRPC health status up to date with whether this replica can serve nodes, like `/health/ready`.
pub(crate) async fn report(reporter: HealthReporter, control: Control, disk: Arc<Disk>, tls: Arc<Tls>) {
    let mut ticks = tokio::time::interval(REPORT);
    let mut told = None;
    loop {
        ticks.tick().await;
        control.note_disk(disk.report());
        let fresh = control.check_fresh().is_ok() && local_problem(&control, &disk, &tls).is_none();
        // Notify watchers only when the status changes.
        if told.replace(fresh) == Some(fresh) {
            continue;
        }
        let status = if fresh {
            ServingStatus::Serving
        } else {
            ServingStatus::NotServing
        };
        for service in ["", "palyra.node.v1.NodeService"] {
            reporter.set_service_status(service, status).await;
        }
    }
}

/// Returns the problem of the database, disk, clock or certificate for which clients should avoid this replica.
fn local_problem(control: &Control, disk: &Disk, tls: &Tls) -> Option<String> {
    if control.is_damaged_and_has_peers() {
        return Some("the database is damaged".to_owned());
    }
    disk.trouble()
        .map(str::to_owned)
        .or_else(|| control.clock_problem())
        .or_else(|| tls.problem().map(str::to_owned))
        .or_else(|| control.has_expired_authority().then(|| NOT_RENEWED.to_owned()))
}

/// Returns a function that collects a [`Sample`] on demand.
pub(crate) fn source(
    control: &Control,
    replica: &Replica,
    meter: Arc<Meter>,
    quic: Arc<quic_meter::Meter>,
    disk: Arc<Disk>,
    tls: Arc<Tls>,
) -> Source {
    let control = control.clone();
    let replica = replica.clone();
    Arc::new(move || sample(&control, &replica, &meter, &quic, &disk, &tls))
}

fn sample(
    control: &Control,
    replica: &Replica,
    meter: &Meter,
    quic: &quic_meter::Meter,
    disk: &Disk,
    tls: &Tls,
) -> Sample {
    let status = replica.status();
    let symptom = match (status.leader, control.check_fresh()) {
        (None, _) => Some("no leader is known".to_owned()),
        (Some(_), Err(error)) => Some(error.to_string()),
        (Some(_), Ok(())) if control.is_draining() => Some("the replica is shutting down".to_owned()),
        (Some(_), Ok(())) => None,
    };
    // Report a disk problem first, because a hung disk soon causes the other symptoms (no leader, stale state).
    let not_ready = local_problem(control, disk, tls).or(symptom);
    let not_ready = crate::services::registration::divergence(replica).or(not_ready);
    let mut figures = raft_figures(&status);
    figures.extend(condition_figures(replica, disk));
    figures.extend(slow_fault_figures(control, replica));
    figures.extend(control_figures(control, replica));
    figures.extend(worker_figures(control, replica));
    figures.extend(crate::services::backup::gauges(control, replica).map(gauge));
    figures.push(gauge((
        "replica_passive",
        "1 if this replica is a standby or a spare, which is never ready for clients.",
        u64::from(control.is_passive()),
    )));
    figures.push(gauge((
        "cluster_held",
        "1 if the cluster was restored with a hold, and has not been opened.",
        u64::from(control.is_held()),
    )));
    figures.push(gauge((
        "schedules_overdue",
        "Schedules whose next occurrence is more than a minute late.",
        control.overdue_schedules().len() as u64,
    )));
    figures.push(gauge((
        "schedules_ahead",
        "Schedules that have already consumed occurrences more than a minute in the future.",
        control.schedules_ahead().len() as u64,
    )));
    figures.push(gauge((
        "model_calls",
        "Model calls that this replica relays.",
        control.model_calls_running() as u64,
    )));
    figures.extend(arrival_figures(control));
    figures.extend(renewal_figures(control));
    figures.extend(disk_figures(meter, disk));
    figures.push(gauge(("quic_connections", "Open QUIC connections.", quic.open())));
    figures.extend(quic.counters().map(counter));
    Sample {
        not_ready,
        role: status.role.as_str(),
        figures,
    }
}

fn slow_fault_figures(control: &Control, replica: &Replica) -> [Figure; 3] {
    [
        (
            "self_check_failing",
            "1 if this replica's database is damaged, or it could not start again for another reason.",
            u64::from(!control.defects().is_empty()),
        ),
        (
            "log_time_skew_seconds",
            "The difference between log time and this replica's clock.",
            replica.log_ms().abs_diff(palyra_platform::wall_ms()) / 1_000,
        ),
        (
            "other_cluster_running",
            "1 if a cluster that this one was restored from, or that was restored from this one, is running.",
            u64::from(!control.other_cluster_warnings().is_empty()),
        ),
    ]
    .map(gauge)
}

fn raft_figures(status: &Status) -> Vec<Figure> {
    let age = status
        .quorum_age
        .map_or(u64::MAX, |age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX));
    let voters = status.members.voters.len() as u64;
    [
        ("replica_id", "Id of this replica.", status.id),
        (
            "leader_id",
            "Id of the known leader, or 0 if there is none.",
            status.leader.unwrap_or(0),
        ),
        ("raft_term", "Raft term.", status.term),
        ("raft_voters", "Voting replicas.", voters),
        (
            "raft_last_log_index",
            "Index of the last log entry.",
            status.last_log,
        ),
        (
            "raft_committed_index",
            "Index of the last entry known to be committed.",
            status.committed,
        ),
        (
            "raft_applied_index",
            "Index of the last applied entry.",
            status.applied,
        ),
        (
            "raft_snapshot_index",
            "Index that the last snapshot covers.",
            status.snapshot,
        ),
        (
            "raft_purged_index",
            "Index up to which the log is purged.",
            status.purged,
        ),
        (
            "quorum_age_milliseconds",
            "Time since a quorum last confirmed this replica's applied state.",
            age,
        ),
    ]
    .map(gauge)
    .to_vec()
}

fn control_figures(control: &Control, replica: &Replica) -> Vec<Figure> {
    let enforced = control.enforced_index();
    let behind = palyra_state::meta(&replica.view())
        .journal_last
        .index
        .saturating_sub(enforced);
    let (sessions, connections) = (control.session_count() as u64, control.connection_count() as u64);
    let fleet = palyra_state::nodes::totals(&replica.view());
    let offline = fleet
        .nodes
        .saturating_sub(fleet.online + fleet.suspect + fleet.gone);
    let now = replica.log_ms();
    let last_admin = palyra_state::access::last_admin_certificate(&replica.view(), now);
    [
        ("sessions", "Node sessions on this replica.", sessions),
        ("connections", "Connections of nodes and operators.", connections),
        (
            "attaches_waiting",
            "Nodes waiting to attach a session on this replica.",
            control.attaches_waiting() as u64,
        ),
        (
            "session_imbalance",
            "By how many sessions the least even replica differs from the mean, or 0 if all count as even.",
            control.session_imbalance(),
        ),
        ("nodes_online", "Online nodes in the cluster.", fleet.online),
        (
            "nodes_suspect",
            "Suspect nodes, which have recently lost their session.",
            fleet.suspect,
        ),
        ("nodes_offline", "Nodes that are offline.", offline),
        (
            "nodes_gone",
            "Nodes that have been offline for longer than their limit.",
            fleet.gone,
        ),
        (
            "feed_index",
            "Log index up to which journal rows are enforced on connections and sessions.",
            enforced,
        ),
        (
            "feed_lag",
            "Lag of enforcement behind the newest journal row.",
            behind,
        ),
        (
            "admin_access_seconds",
            "Time until the last admin certificate expires, or 0 if none is valid.",
            last_admin.map_or(0, |last| last.not_after.saturating_sub(now) / 1000),
        ),
    ]
    .map(gauge)
    .to_vec()
}

fn worker_figures(control: &Control, replica: &Replica) -> Vec<Figure> {
    let view = replica.view();
    let fleet = palyra_state::workers::snapshot(&view);
    let leases = palyra_state::runs::totals(&view);
    let of = |wanted: Lifecycle| {
        let mut counts = fleet.workers.iter().filter(|(state, _)| *state == wanted);
        counts.next().map_or(0, |(_, count)| *count)
    };
    [
        (
            "worker_slots",
            "Total slots of the cluster's available and busy workers.",
            fleet.slots,
        ),
        ("worker_slots_used", "Worker slots in use.", fleet.slots_used),
        (
            "workers_available",
            "Workers that can accept more runs.",
            of(Lifecycle::Available),
        ),
        (
            "workers_quarantined",
            "Quarantined workers, which get no runs until they are reverified.",
            of(Lifecycle::Quarantined),
        ),
        (
            "workers_failed",
            "Workers on which a cleanup failed.",
            of(Lifecycle::Failed),
        ),
        ("leases_live", "Active leases.", leases.live),
        (
            "runs_queued",
            "Runs waiting for a worker.",
            leases
                .runs
                .get(RunState::Queued as usize)
                .copied()
                .unwrap_or_default(),
        ),
        (
            "renewals_waiting",
            "Lease renewals waiting on this replica to be committed.",
            control.renewals_waiting() as u64,
        ),
    ]
    .map(gauge)
    .to_vec()
}

fn arrival_figures(control: &Control) -> Vec<Figure> {
    let (handshakes, deferred, moved) = control.arrival_counts();
    [
        (
            "node_handshakes_total",
            "TLS handshakes with nodes, and with clients that do not announce an operator.",
            handshakes,
        ),
        (
            "nodes_deferred_total",
            "Connections of nodes that were told to come back later, before any handshake.",
            deferred,
        ),
        (
            "sessions_moved_total",
            "Sessions that this replica moved to a replica with fewer.",
            moved,
        ),
    ]
    .map(counter)
    .to_vec()
}

fn renewal_figures(control: &Control) -> Vec<Figure> {
    let renewals = control.renewal_counts();
    [
        (
            "renewal_entries_total",
            "Log entries written for lease renewals.",
            renewals.entries,
        ),
        (
            "leases_renewed_total",
            "Leases that were renewed.",
            renewals.renewed,
        ),
        (
            "renewals_refused_total",
            "Renewals rejected because the lease had ended or belonged to another worker.",
            renewals.refused,
        ),
    ]
    .map(counter)
    .to_vec()
}

fn condition_figures(replica: &Replica, disk: &Disk) -> [Figure; 6] {
    let report = disk.report();
    [
        (
            "state_diverged",
            "1 if this replica's state differs from the majority's, so that it serves no clients.",
            replica.diverged_at().is_some().into(),
        ),
        (
            "feature_level",
            "The cluster's feature level.",
            crate::services::registration::feature_level(replica).into(),
        ),
        (
            "disk_available_bytes",
            "Free space on the database's file system.",
            report.available_bytes,
        ),
        (
            "disk_size_bytes",
            "Size of the database's file system.",
            report.size_bytes,
        ),
        (
            "disk_available_inodes",
            "Free inodes on the database's file system.",
            report.available_inodes,
        ),
        (
            "disk_size_inodes",
            "Total inodes of the database's file system, or 0 if the number is not fixed.",
            report.inodes,
        ),
    ]
    .map(gauge)
}

fn disk_figures(meter: &Meter, disk: &Disk) -> Vec<Figure> {
    let stalled = gauge((
        "disk_stalled_seconds",
        "Time for which a pending write or sync has been stalled.",
        disk.stalled().into(),
    ));
    let counters = [
        (
            "disk_writes_total",
            "Batches written to the database.",
            meter.writes(),
        ),
        (
            "disk_syncs_total",
            "Syncs of the database's write-ahead log.",
            meter.syncs(),
        ),
        (
            "disk_sync_microseconds_total",
            "Time spent in syncs.",
            meter.sync_us(),
        ),
        (
            "disk_background_errors_total",
            "Flushes and compactions of the database that failed.",
            disk.background_errors(),
        ),
    ]
    .map(counter);
    [stalled].into_iter().chain(counters).collect()
}

fn counter((name, help, value): (&'static str, &'static str, u64)) -> Figure {
    Figure {
        name,
        kind: Kind::Counter,
        help,
        value,
    }
}

fn gauge((name, help, value): (&'static str, &'static str, u64)) -> Figure {
    Figure {
        name,
        kind: Kind::Gauge,
        help,
        value,
    }
}
