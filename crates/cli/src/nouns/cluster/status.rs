//! `palyra cluster status`: prints the cluster and its replicas, once or on every change.
//!
//! Changes of Raft role or reachability are not in the journal, so `--watch` also polls once a second.

use std::time::Duration;

use palyra_client::wall_ms;
use palyra_proto::cluster::v1::{ReplicaStatus, StatusResponse};
use serde::Serialize;

use super::fleet::{FleetView, WorkView};
use super::quorum::{advice, is_catching_up};
use super::settings::{self, ZoneView};
use crate::nouns::backup::schedule;
use crate::nouns::journal::retention::RetentionView;
use crate::shared::failure::Result;
use crate::shared::global::Global;
use crate::shared::output::table::{Field, Style, column, draw, facts, text, wide};
use crate::shared::output::time::{Moment, span};
use crate::shared::output::{Format, Out, Record, Source, clock, note, view};
use crate::shared::session::Session;
use crate::shared::watch::{after, changed};

/// The polling interval of `--watch`.
const EVERY: Duration = Duration::from_secs(1);
/// How long `--watch` waits for a response before it reports a timeout.
const ASK: Duration = Duration::from_secs(5);
/// The clock skew above which a warning is printed.
const SKEW_MS: u64 = 500;
/// After this long without contact with a quorum, a replica is reported as having no leader.
const ALONE_MS: u64 = 5_000;

/// The cluster, in the form that the CLI prints.
#[derive(Debug, Clone, Serialize)]
struct StatusView {
    cluster_id: String,
    trust_domain: String,
    leader_id: u64,
    term: u64,
    feature_level: u32,
    voters: u32,
    failures_tolerated: u32,
    session_imbalance: u64,
    /// `None` for a credential without the right `read`.
    fleet: Option<FleetView>,
    work: Option<WorkView>,
    zones: Vec<ZoneView>,
    #[serde(skip)]
    sites: String,
    replicas: Vec<ReplicaView>,
    warnings: Vec<String>,
    backups: Option<serde_json::Value>,
    journal: Option<RetentionView>,
    #[serde(skip)]
    backup_ages: String,
    /// The replicas whose pin holds the feature level.
    #[serde(skip)]
    pinned_on: Option<String>,
}

view! {
    #[derive(Debug, Clone, Serialize)]
    struct ReplicaView from replica: ReplicaStatus {
        id: u64,
        name: String,
        status: String,
        role: String,
        reachable: bool,
        node_addr: String,
        quic_addr: String,
        enrol_addr: String,
        public_addr: String,
        peer_addr: String,
        metrics_addr: String,
        last_log_index: u64,
        applied_index: u64,
        /// How many log entries the replica has yet to apply, measured against the longest log of any replica.
        lag: u64 = 0,
        snapshot_index: u64,
        contact_age_ms: u64,
        clock_skew_ms: u64,
        sessions: u64,
        version: String,
        state_hash: String,
        certificate_not_after: Moment = Moment(replica.certificate_not_after_ms),
        max_staleness_ms: u64,
        draining: bool,
        attaches_waiting: u64,
        feature_level: u32,
        diverged_index: u64,
        disk_free_bytes: u64,
        disk_bytes: u64,
        disk_free_inodes: u64,
        disk_inodes: u64,
        disk_sync_us: u64,
        conditions: Vec<String>,
        availability_zone: String,
        kind: String,
        prefer_leader: bool,
        unaware_nodes: Option<u64>,
    }
}

impl From<StatusResponse> for StatusView {
    fn from(answer: StatusResponse) -> StatusView {
        let pinned_on = super::upgrade::pinning_replicas(&answer);
        let sites = settings::lines(&answer);
        let mut replicas: Vec<ReplicaView> = answer.replicas.into_iter().map(ReplicaView::from).collect();
        let head = replicas
            .iter()
            .map(|replica| replica.last_log_index)
            .max()
            .unwrap_or(0);
        for replica in &mut replicas {
            replica.lag = head.saturating_sub(replica.applied_index);
        }
        StatusView {
            backups: answer.backups.as_ref().map(schedule::to_json),
            backup_ages: answer
                .backups
                .map_or_else(String::new, |known| schedule::summary(&known, wall_ms())),
            journal: answer.journal.map(RetentionView::from),
            cluster_id: answer.cluster_id,
            trust_domain: answer.trust_domain,
            leader_id: answer.leader_id,
            term: answer.term,
            feature_level: answer.feature_level,
            pinned_on,
            sites,
            zones: answer.zones.into_iter().map(ZoneView::from).collect(),
            voters: answer.voters,
            failures_tolerated: answer.failures_tolerated,
            session_imbalance: answer.session_imbalance,
            fleet: answer.fleet.map(FleetView::from),
            work: answer.work.map(WorkView::from),
            replicas,
            warnings: answer.warnings,
        }
    }
}

impl Record for ReplicaView {
    const COLUMNS: &'static [Field<Self>] = &[
        column("NAME").cell(|row, _| row.name.clone()),
        column("STATUS").cell(|row, _| row.status.clone()),
        column("ROLE").cell(|row, _| match (row.reachable, row.draining) {
            (true, false) => row.role.clone(),
            (true, true) => format!("{}, draining", row.role),
            (false, _) => "unreachable".to_owned(),
        }),
        column("LAG").cell(|row, _| row.if_reachable(row.lag.to_string())),
        column("SESSIONS").cell(|row, _| row.if_reachable(row.sessions.to_string())),
        column("CONTACT").cell(|row, _| {
            row.if_reachable(match row.contact_age_ms {
                // No contact since the replica started.
                u64::MAX => "never".to_owned(),
                age_ms => format!("{} ago", span(age_ms)),
            })
        }),
        text("NODES AT").cell(|row, _| row.node_addr.clone()),
        wide("ZONE").cell(|row, _| row.availability_zone.clone()),
        wide("KIND").cell(|row, _| row.kind.clone()),
        wide("ID").cell(|row, _| row.id.to_string()),
        wide("APPLIED").cell(|row, _| row.if_reachable(row.applied_index.to_string())),
        wide("LOG").cell(|row, _| row.if_reachable(row.last_log_index.to_string())),
        wide("SNAPSHOT").cell(|row, _| row.if_reachable(row.snapshot_index.to_string())),
        wide("QUIC AT").cell(|row, _| row.quic_addr.clone()),
        wide("ENROL AT").cell(|row, _| row.enrol_addr.clone()),
        wide("PUBLIC AT").cell(|row, _| row.public_addr.clone()),
        wide("PEERS AT").cell(|row, _| row.peer_addr.clone()),
        wide("METRICS AT").cell(|row, _| row.metrics_addr.clone()),
        wide("SKEW").cell(|row, _| row.if_reachable(span(row.clock_skew_ms))),
        wide("VERSION").cell(|row, _| row.version.clone()),
        wide("STATE").cell(|row, _| row.state_hash.chars().take(12).collect()),
        wide("CERTIFICATE").cell(|row, now| row.certificate_not_after.to_text(now)),
        wide("STALE AFTER").cell(|row, _| row.if_reachable(span(row.max_staleness_ms))),
        wide("WAITING").cell(|row, _| row.if_reachable(row.attaches_waiting.to_string())),
        wide("CONDITIONS").cell(|row, _| row.conditions.join(",")),
    ];

    fn key(&self) -> String {
        self.name.clone()
    }
}

impl ReplicaView {
    /// Returns `text`, or an empty cell if the replica is unreachable and so has reported no values.
    fn if_reachable(&self, text: String) -> String {
        if self.reachable { text } else { String::new() }
    }
}

impl StatusView {
    /// The values that `--watch` compares to detect a change. Numbers that change constantly are excluded.
    fn shape(&self) -> impl PartialEq + use<> {
        let replicas: Vec<_> = self
            .replicas
            .iter()
            .map(|replica| {
                (
                    replica.id,
                    replica.status.clone(),
                    replica.role.clone(),
                    replica.reachable,
                    replica.sessions,
                    replica.conditions.clone(),
                )
            })
            .collect();
        (
            self.leader_id,
            self.term,
            self.voters,
            self.fleet.clone(),
            self.work
                .as_ref()
                .map(|work| (work.rollouts(), work.schedules(), work.failures())),
            replicas,
        )
    }

    fn text(&self, style: Style) -> String {
        let leader = match self.replicas.iter().find(|replica| replica.id == self.leader_id) {
            // A leader that has lost its quorum keeps its role, but can commit nothing.
            Some(leader)
                if leader.reachable && leader.contact_age_ms > leader.max_staleness_ms.max(ALONE_MS) =>
            {
                format!(
                    "none that has a quorum (last: {}), term {}",
                    leader.name, self.term
                )
            }
            Some(leader) if !leader.reachable => {
                format!("none that responds (last: {}), term {}", leader.name, self.term)
            }
            Some(leader) => format!("{} (replica {}), term {}", leader.name, leader.id, self.term),
            None => format!("none, term {}", self.term),
        };
        let tolerates = match self.failures_tolerated {
            1 => "1 more failure is tolerated".to_owned(),
            count => format!("{count} more failures are tolerated"),
        };
        let work = self.work.clone().unwrap_or_default();
        let head = facts(&[
            ("cluster", format!("{} ({})", self.cluster_id, self.trust_domain)),
            ("leader", leader),
            ("voters", format!("{}; {tolerates}", self.voters)),
            ("advice", advice(self.voters)),
            ("sites", self.sites.clone()),
            ("versions", format!("{}; {}", self.versions(), self.level())),
            ("state", self.state()),
            ("disks", self.disks()),
            ("clocks", self.clocks()),
            (
                "journal",
                self.journal.iter().map(RetentionView::summary).collect(),
            ),
            ("backup", self.backup_ages.clone()),
            (
                "fleet",
                self.fleet.as_ref().map(FleetView::line).unwrap_or_default(),
            ),
            ("sessions", self.balance()),
            ("mediation", work.mediation()),
            ("rollouts", work.rollouts()),
            ("schedules", work.schedules()),
            ("failures", work.failures()),
        ]);
        let rows: Vec<Vec<String>> = self.shown().map(|replica| replica.cells(wall_ms())).collect();
        format!("{head}\n{}", draw(&ReplicaView::columns(), &rows, style, true))
    }

    /// Describes uneven sessions. Empty if they are even.
    fn balance(&self) -> String {
        match self.session_imbalance {
            0 => String::new(),
            count => {
                format!("uneven: one replica is {count} from the mean; idle nodes move if they are able to")
            }
        }
    }

    /// The replicas' version (such as `0.1.0`) if they all have the same, or else each replica's version.
    fn versions(&self) -> String {
        let known = || self.shown().filter(|replica| !replica.version.is_empty());
        let first = known()
            .next()
            .map(|replica| replica.version.clone())
            .unwrap_or_default();
        if known().all(|replica| replica.version == first) {
            return first;
        }
        let each: Vec<String> = known()
            .map(|replica| format!("{} {}", replica.name, replica.version))
            .collect();
        each.join(", ")
    }

    fn level(&self) -> String {
        match &self.pinned_on {
            Some(names) => format!("feature level {}, pinned on {names}", self.feature_level),
            None => format!("feature level {}", self.feature_level),
        }
    }

    /// Summarises whether the state hashes agree. Only replicas at the newest applied index can be compared here.
    fn state(&self) -> String {
        let diverged = self.shown().filter(|replica| replica.role == "diverged");
        let names: Vec<&str> = diverged.map(|replica| replica.name.as_str()).collect();
        if !names.is_empty() {
            return format!("diverged on {}", names.join(", "));
        }
        let answering = || self.shown().filter(|replica| replica.reachable);
        let Some(newest) = answering().max_by_key(|replica| replica.applied_index) else {
            return String::new();
        };
        let index = newest.applied_index;
        let level = || answering().filter(|replica| replica.applied_index == index);
        match level().count() {
            1 => format!("index {index}"),
            count if level().all(|replica| replica.state_hash == newest.state_hash) => {
                format!("index {index}; same hash on {count} replicas")
            }
            _ => format!("index {index}; hashes differ"),
        }
    }

    /// Describes the fullest disk and the slowest disk among the replicas.
    fn disks(&self) -> String {
        let known = || self.shown().filter(|replica| replica.disk_bytes > 0);
        let fullest = known().min_by_key(|replica| replica.disk_free_bytes);
        let room = fullest.map(|replica| match replica.disk_free_bytes >> 20 {
            mib @ 0..10_240 => format!("least free space {mib} MiB ({})", replica.name),
            mib => format!("least free space {} GiB ({})", mib >> 10, replica.name),
        });
        let slowest = known().max_by_key(|replica| replica.disk_sync_us);
        let speed = slowest.filter(|replica| replica.disk_sync_us > 0).map(|replica| {
            let time = span(replica.disk_sync_us.div_ceil(1_000));
            format!("; slowest syncs {time} ({})", replica.name)
        });
        room.into_iter().chain(speed).collect()
    }

    /// The largest clock skew among the reachable replicas.
    fn clocks(&self) -> String {
        let skews = self
            .shown()
            .filter(|replica| replica.reachable)
            .map(|replica| replica.clock_skew_ms);
        skews
            .max()
            .map_or_else(String::new, |skew| format!("within {}", span(skew)))
    }

    /// The skew that most reachable replicas share, or 0. Skews are measured against the responding replica, so this is
    /// the error of its own clock.
    fn common_skew(&self) -> u64 {
        let reachable = self.shown().filter(|replica| replica.reachable);
        let credible =
            reachable.filter(|replica| !replica.conditions.iter().any(|name| name == "ClockWrong"));
        let skews: Vec<u64> = credible.map(|replica| replica.clock_skew_ms).collect();
        let shared = skews.iter().copied().filter(|skew| {
            let similar = skews.iter().filter(|other| other.abs_diff(*skew) <= SKEW_MS);
            similar.count() > skews.len() / 2
        });
        shared.min().unwrap_or(0)
    }

    fn shown(&self) -> impl Iterator<Item = &ReplicaView> {
        self.replicas.iter().filter(|replica| replica.status != "removed")
    }

    /// The cluster's own warnings, plus those derived from the replicas' status.
    fn warnings(&self) -> Vec<String> {
        let mut warnings = self.warnings.clone();
        let common_skew = self.common_skew();
        let responding = self
            .shown()
            .filter(|replica| replica.status == "voter" && replica.reachable);
        let has_majority = responding.count() > self.voters as usize / 2;
        for replica in self.shown().filter(|replica| replica.diverged_index == 0) {
            if !replica.reachable && !has_majority {
                warnings.push(format!(
                    "replica {} ({}) cannot be reached, and no majority responds; start it, or see: palyra doctor",
                    replica.id, replica.name
                ));
            } else if has_majority && is_catching_up(&replica.conditions) {
                warnings.push(format!(
                    "replica {} ({}) is catching up with the leader, and does not count yet: leave it running",
                    replica.id, replica.name
                ));
            } else if !replica.reachable {
                warnings.push(format!(
                    "replica {0} ({1}) cannot be reached; if it is lost: palyra cluster replace {1}",
                    replica.id, replica.name
                ));
            } else if replica.contact_age_ms > replica.max_staleness_ms.max(ALONE_MS) {
                warnings.push(format!(
                    "replica {} ({}) follows no leader, and does not count towards the quorum: check its log",
                    replica.id, replica.name
                ));
            } else if replica.clock_skew_ms.abs_diff(common_skew) > SKEW_MS {
                let skew = span(replica.clock_skew_ms.abs_diff(common_skew));
                warnings.push(format!(
                    "the clock of replica {} is off by {skew}: check NTP",
                    replica.id
                ));
            }
        }
        for replica in self
            .shown()
            .filter(|replica| replica.reachable && !replica.state_hash.is_empty())
        {
            let other = self.shown().find(|other| {
                other.reachable
                    && other.id > replica.id
                    && other.diverged_index.max(replica.diverged_index) == 0
                    && other.applied_index == replica.applied_index
                    && !other.state_hash.is_empty()
                    && other.state_hash != replica.state_hash
            });
            if let Some(other) = other {
                warnings.push(format!(
                    "replicas {} and {} differ at index {}: keep both data directories and report it",
                    replica.id, other.id, replica.applied_index
                ));
            }
        }
        if has_majority && self.voters > 1 && self.failures_tolerated == 0 {
            warnings.push("no further failure is tolerated".to_owned());
        }
        warnings
    }
}

/// Prints only the table of replicas.
pub(crate) async fn list(global: &Global, session: &Session) -> Result {
    let answer = session.client.status().await?;
    session.learn(&answer);
    let source = Source::from(answer.read);
    let replicas: Vec<ReplicaView> = StatusView::from(answer).shown().cloned().collect();
    global.out().list(&replicas, source)
}

/// Prints the status once.
pub(crate) async fn once(global: &Global, session: &Session) -> Result {
    let answer = session.client.status().await?;
    session.learn(&answer);
    let source = Source::from(answer.read);
    print(global.out(), &StatusView::from(answer), source)
}

fn print(out: Out, view: &StatusView, source: Source) -> Result {
    if out.format == Format::Name {
        return out.write(
            &view
                .shown()
                .map(|replica| replica.key() + "\n")
                .collect::<String>(),
        );
    }
    if !out.format.is_table() {
        return out.one(view, source, &[]);
    }
    out.write(&view.text(out.style))?;
    for warning in view.warnings() {
        note(&format!("warning: {warning}"));
    }
    Ok(())
}

/// Prints the status on every change until interrupted. If replicas become unreachable, even all of them, it reports
/// that and keeps waiting.
pub(crate) async fn watch(global: &Global, session: &Session) -> Result {
    let mut out = global.out();
    if out.format == Format::Json {
        out.format = Format::Jsonl;
    }
    let answer = session.client.status().await?;
    session.learn(&answer);
    let mut index = answer.read.map_or(0, |read| read.index);
    let mut feed = session.client.events(after(index), None);
    let mut source = Source::from(answer.read);
    let mut view = StatusView::from(answer);
    print(out, &view, source)?;
    let client = match global.timeout {
        Some(timeout) => session.client.clone().with_timeout(timeout),
        None => session.client.clone().with_base_timeout(ASK),
    };
    let mut rendered = None;
    loop {
        // A journal event wakes the loop at once. Role and reachability changes appear at the next poll.
        match tokio::time::timeout(EVERY, changed(&mut feed, &mut index)).await {
            Ok(Err(failure)) if !failure.is_retryable() => return Err(failure),
            _ => {}
        }
        let next = match client.status().await {
            Ok(answer) => {
                source = Source::from(answer.read);
                rendered = None;
                StatusView::from(answer)
            }
            Err(error) if error.retryable => {
                // Print each error once. This is needed because the event feed does not report a replica's loss of
                // quorum.
                if rendered.as_deref() != Some(error.message.as_str()) {
                    note(&format!("{}; still watching", error.message));
                    rendered = Some(error.message);
                }
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        if next.shape() != view.shape() {
            if out.format.is_table() {
                out.write(&format!(
                    "\n{} {}\n",
                    clock::to_text(Moment(wall_ms())),
                    clock::zone_now()
                ))?;
            }
            print(out, &next, source)?;
        }
        view = next;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shared::output::check;

    fn view() -> StatusView {
        let replica = |id: u64, role: &str, hash: &str| ReplicaStatus {
            id,
            name: format!("r{id}"),
            status: "voter".to_owned(),
            role: role.to_owned(),
            reachable: true,
            applied_index: 9,
            state_hash: hash.to_owned(),
            ..ReplicaStatus::default()
        };
        StatusView::from(StatusResponse {
            leader_id: 1,
            voters: 2,
            failures_tolerated: 1,
            replicas: vec![replica(1, "leader", "aa"), replica(2, "follower", "aa")],
            ..StatusResponse::default()
        })
    }

    #[test]
    fn cluster_status_json_has_stable_field_names() {
        let value = serde_json::to_value(view()).unwrap();
        assert_eq!((&value["voters"], &value["leader_id"]), (&2.into(), &1.into()));
        assert_eq!(value["replicas"][1]["reachable"], true);
        assert_eq!(value["replicas"][1]["applied_index"], 9);
    }

    #[test]
    fn cluster_status_warns_about_diverged_unreachable_and_isolated_replicas() {
        assert!(view().warnings().is_empty(), "{:?}", view().warnings());
        let mut differing = view();
        differing.replicas[1].state_hash = "bb".to_owned();
        assert!(differing.warnings()[0].contains("differ at index 9"));
        let mut lost = view();
        lost.replicas[1].reachable = false;
        lost.failures_tolerated = 0;
        assert_eq!(lost.warnings().len(), 1, "{:?}", lost.warnings());
        assert!(lost.warnings()[0].contains("cannot be reached, and no majority"));
        let mut alone = view();
        alone.replicas[1].contact_age_ms = u64::MAX;
        assert!(alone.warnings()[0].contains("follows no leader"));
        alone.replicas[1].conditions = vec!["CatchingUp".to_owned()];
        assert!(alone.warnings()[0].contains("is catching up"));
    }

    #[test]
    fn cluster_status_watch_ignores_fields_that_change_constantly() {
        let mut next = view();
        next.replicas[0].applied_index = 10;
        next.replicas[0].contact_age_ms = 7;
        assert!(next.shape() == view().shape());
        next.leader_id = 2;
        assert!(next.shape() != view().shape());
    }

    #[test]
    fn replica_list_fits_an_80_column_terminal() {
        let mut view = view();
        for replica in &mut view.replicas {
            replica.role = "follower".to_owned();
            replica.draining = true;
            replica.node_addr = format!("{}.palyra.example.com:17441", replica.name);
            replica.contact_age_ms = 850;
        }
        check::list(&view.replicas, 3_599_000);
    }
}
