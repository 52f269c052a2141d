//! The checks of `palyra doctor`, as pure functions of [`Facts`]. To add one, write it and list it in [`CHECKS`].

mod disks;
mod public;
mod tokens;
mod work;
mod zones;

use std::cmp::Reverse;
use std::collections::BTreeSet;

use palyra_proto::cluster::v1::ReplicaStatus;

use super::Severity::{self, Critical, Info, Skipped, Warning};
use super::{Facts, Finding};
use crate::nouns::cluster::quorum::{could_not_restart, is_catching_up};
use crate::shared::output::time::{Moment, span};
use crate::shared::reports::micros;

/// A check adds its findings and returns a summary to show if it found none. Returns `None` if its data is missing.
type Check = fn(&Facts, &mut Findings) -> Option<String>;

const CHECKS: &[(&str, Check)] = &[
    ("quorum", quorum),
    ("replicas", replicas),
    ("zones", zones::check),
    ("status", status),
    ("work", work::check),
    ("versions", versions),
    ("network", network),
    ("clock", clock),
    ("disk-latency", disks::latency),
    ("disk-space", disks::space),
    ("open-files", open_files),
    ("certificates", certificates),
    ("tokens", tokens::check),
    ("backups", backups),
    ("telemetry", telemetry),
];

const DAY_MS: u64 = 86_400_000;
/// The tolerated replication lag, in log entries. It exceeds what a busy cluster writes during a status query.
const LAG: u64 = 10_000;
/// The clock skew that causes a warning. `palyra cluster status` uses the same threshold.
const SKEW_MS: u64 = 500;
/// New certificates are rejected at about five minutes of skew, so one minute is already critical.
const SKEW_CRITICAL_MS: u64 = 60_000;
/// The round-trip time that causes a warning. Two of them and a heartbeat must fit the default leader lease.
const ROUND_TRIP_US: u64 = 350_000;

const SYNC_CLOCK: &str = "on that machine: timedatectl set-ntp true";
const READ_LOG: &str = "on its machine: journalctl -u 'palyrad*' -n 50";

/// Runs all checks. The worst findings come first.
pub(crate) fn examine(facts: &Facts) -> Vec<Finding> {
    let mut all = Vec::new();
    for &(check, run) in CHECKS {
        let mut found = Findings {
            check,
            list: Vec::new(),
        };
        match run(facts, &mut found) {
            _ if !found.list.is_empty() => {}
            Some(evidence) => found.add(Severity::Ok, "", evidence, ""),
            None => found.add(Skipped, "", "no replica has reported it", ""),
        }
        all.extend(found.list);
    }
    all.sort_by_key(|finding| Reverse(finding.severity));
    all
}

struct Findings {
    check: &'static str,
    list: Vec<Finding>,
}

impl Findings {
    fn add(
        &mut self,
        severity: Severity,
        replica: &str,
        evidence: impl Into<String>,
        fix: impl Into<String>,
    ) {
        self.list.push(Finding {
            severity,
            check: self.check,
            replica: replica.to_owned(),
            evidence: evidence.into(),
            fix: fix.into(),
        });
    }

    /// Adds one of the cluster's own warnings, which have the form "problem; next step".
    fn pass_on(&mut self, warning: &str, fallback: &str) {
        let (evidence, fix) = warning.split_once("; ").unwrap_or((warning, fallback));
        self.add(Warning, "", evidence, fix);
    }
}

fn critical_if(is_bad: bool) -> Severity {
    if is_bad { Critical } else { Warning }
}

fn quorum(facts: &Facts, found: &mut Findings) -> Option<String> {
    let (voters, present) = (facts.status.voters as usize, facts.voters_present());
    let counted = format!("{present} of {voters} voters are active");
    let add = "add a replica: palyra cluster join-token --name NAME";
    if !facts.has_quorum() {
        let evidence = format!("no quorum: {counted}, and a leader needs {}", voters / 2 + 1);
        found.add(
            Critical,
            "",
            evidence,
            "bring replicas back; if they are lost: palyra cluster recover --help",
        );
    } else if facts.status.failures_tolerated == 0 {
        let is_returning =
            |replica: &ReplicaStatus| replica.status == "voter" && is_catching_up(&replica.conditions);
        let fix = if present < voters && facts.status.replicas.iter().any(is_returning) {
            "wait for the replicas that are catching up"
        } else if present < voters {
            "bring the missing replicas back"
        } else if facts.reachable().any(could_not_restart) {
            "repair the replicas that could not start again"
        } else {
            add
        };
        let severity = if voters == 1 { Info } else { Warning };
        found.add(
            severity,
            "",
            format!("{counted}; no further failure is tolerated"),
            fix,
        );
    }
    Some(format!("{counted}; {} may fail", facts.status.failures_tolerated))
}

fn replicas(facts: &Facts, found: &mut Findings) -> Option<String> {
    let head = facts.reachable().map(|replica| replica.applied_index).max()?;
    for replica in &facts.status.replicas {
        let name = &replica.name;
        if facts.has_quorum() && is_catching_up(&replica.conditions) && replica.role != "diverged" {
            found.add(
                Warning,
                name,
                "is catching up with the leader",
                "leave it running",
            );
            continue;
        }
        if !replica.reachable {
            add_unreachable(facts, replica, found);
            continue;
        }
        let report = facts.reports.iter().find(|report| report.id == replica.id);
        let vitals = report.and_then(|report| report.vitals.as_ref());
        let lag = head - replica.applied_index;
        if replica.role == "diverged" {
            found.add(
                Critical,
                name,
                "its state differs from the majority's",
                format!("palyra cluster replace {name}"),
            );
        } else if let Some(vitals) =
            vitals.filter(|vitals| !vitals.not_ready.is_empty() && !replica.is_reserve())
        {
            found.add(
                Warning,
                name,
                format!("is not ready: {}", vitals.not_ready),
                READ_LOG,
            );
        } else if replica.contact_age_ms > replica.max_staleness_ms {
            found.add(Warning, name, "has no contact with a quorum", READ_LOG);
        } else if lag > LAG {
            found.add(
                Warning,
                name,
                format!("is {lag} entries behind"),
                "see whether it catches up: palyra top",
            );
        }
        if let Some(other) = facts
            .reachable()
            .find(|other| other.id > replica.id && differ(replica, other))
        {
            let evidence = format!(
                "its state differs from that of {} at index {}",
                other.name, other.applied_index
            );
            found.add(
                Critical,
                name,
                evidence,
                "if a second run agrees: docs/alerts/PalyraStateDiverged.md",
            );
        }
        if let Some(report) = report.filter(|report| !report.problem.is_empty()) {
            found.add(
                Skipped,
                name,
                format!("only its status is checked: {}", report.problem),
                "",
            );
        }
    }
    Some(format!("{} are ready, at index {head}", serving_replicas(facts)))
}

/// Standbys and spares are never ready.
fn serving_replicas(facts: &Facts) -> &'static str {
    if facts.status.replicas.iter().any(ReplicaStatus::is_reserve) {
        "all voters"
    } else {
        "all"
    }
}

fn add_unreachable(facts: &Facts, replica: &ReplicaStatus, found: &mut Findings) {
    let name = &replica.name;
    let fix = if facts.has_quorum() {
        format!("start palyrad there; if it is lost: palyra cluster replace {name}")
    } else {
        "start palyrad there".to_owned()
    };
    let evidence = match replica.peer_addr.as_str() {
        "" => "does not respond".to_owned(),
        address => format!("does not respond at {address}"),
    };
    found.add(Warning, name, evidence, fix);
}

fn differ(one: &ReplicaStatus, other: &ReplicaStatus) -> bool {
    let known = !one.state_hash.is_empty() && !other.state_hash.is_empty();
    known && one.applied_index == other.applied_index && one.state_hash != other.state_hash
}

fn status(facts: &Facts, found: &mut Findings) -> Option<String> {
    // Skip the warnings that other checks cover: replica state, disks, log time, expiry, and the backup key.
    const COVERED: [&str; 8] = [
        "E1510", "E1511", "E1512", "E1513", "E1514", "E1519", "E1520", "E1403",
    ];
    for warning in facts
        .status
        .warnings
        .iter()
        .filter(|warning| !COVERED.iter().any(|code| warning.starts_with(code)))
    {
        found.pass_on(warning, "palyra cluster status -o wide");
    }
    let summary = if facts.status.warnings.is_empty() {
        "no warnings"
    } else {
        "no other warnings"
    };
    Some(summary.to_owned())
}

fn versions(facts: &Facts, found: &mut Findings) -> Option<String> {
    let versions: BTreeSet<&str> = facts
        .reachable()
        .map(|replica| replica.version.as_str())
        .collect();
    let (version, level) = (*versions.first()?, facts.status.feature_level);
    let (own, own_level) = (env!("CARGO_PKG_VERSION"), palyra_types::limits::FEATURE_LEVEL);
    let evidence = format!("{version} at feature level {level}");
    let fix = "install the same release everywhere: docs/guides/upgrade.md";
    if versions.len() > 1 {
        let each: Vec<String> = facts
            .reachable()
            .map(|replica| format!("{} runs {}", replica.name, replica.version))
            .collect();
        found.add(Warning, "", each.join(", "), fix);
    } else if let Some(names) = crate::nouns::cluster::upgrade::pinning_replicas(&facts.status) {
        let fix = "once you trust this release, remove PALYRAD_UPGRADE_PIN_FEATURE_LEVEL or \
                   upgrade.pin_feature_level, and restart the replica";
        found.add(Info, "", format!("{evidence}, which is pinned on {names}"), fix);
    } else if (version, level) != (own, own_level) {
        found.add(
            Info,
            "",
            format!("{evidence}; this program is {own} at level {own_level}"),
            fix,
        );
    }
    for replica in facts
        .reachable()
        .filter(|replica| (1..level).contains(&replica.pinned_feature_level))
    {
        let pin = replica.pinned_feature_level;
        let problem =
            format!("its pin at feature level {pin} came too late: the cluster is at level {level}");
        let fix = format!("set the pin to {level}; to go back, see docs/guides/upgrade.md#going-back");
        found.add(Warning, &replica.name, problem, fix);
    }
    Some(evidence)
}

fn network(facts: &Facts, found: &mut Findings) -> Option<String> {
    public::check(facts, found);
    if facts.status.replicas.len() == 1 {
        return Some("there is one replica".to_owned());
    }
    let links = || {
        facts
            .reports
            .iter()
            .flat_map(|report| report.links.iter().map(move |link| (report, link)))
    };
    let working = || {
        links()
            .map(|(_, link)| link)
            .filter(|link| link.problem.is_empty())
    };
    for (from, link) in links() {
        let Some(to) = facts.status.replicas.iter().find(|replica| replica.id == link.to) else {
            continue;
        };
        // Use placeholders if the peer address is hidden, as it is for the viewer role.
        let (host, port) = to.peer_addr.rsplit_once(':').unwrap_or(("HOST", "PEER_PORT"));
        let host = host.trim_matches(['[', ']']);
        // If no peer can reach a replica, it is reported once as down, instead of once for each link.
        if !link.problem.is_empty() && (to.reachable || working().any(|other| other.to == to.id)) {
            let fix = format!(
                "open the port, and try it from {}: nc -vz {host} {port}",
                from.name
            );
            found.add(
                Warning,
                &from.name,
                format!("cannot reach {}: {}", to.name, link.problem),
                fix,
            );
        } else if link.round_trip_us > ROUND_TRIP_US {
            let evidence = format!("a round trip to {} takes {}", to.name, micros(link.round_trip_us));
            let fix =
                format!("compare with `ping {host}`; for distant replicas: docs/guides/cluster.md#regions");
            found.add(Warning, &from.name, evidence, fix);
        }
    }
    let slowest = working().map(|link| link.round_trip_us).max()?;
    Some(format!(
        "{} links, round trips up to {}",
        working().count(),
        micros(slowest)
    ))
}

/// A lower bound on how far each replica's clock is from the median clock, in milliseconds. If no links were measured,
/// uses the skew from the replica that responded.
fn skews(facts: &Facts) -> Vec<(&str, u64)> {
    let Some(base) = facts.reports.iter().find(|report| !report.links.is_empty()) else {
        return facts
            .reachable()
            .map(|replica| (replica.name.as_str(), replica.clock_skew_ms))
            .collect();
    };
    let mut offsets = vec![(0, 0, base.name.as_str())];
    for link in base.links.iter().filter(|link| link.problem.is_empty()) {
        let to = facts.status.replicas.iter().find(|replica| replica.id == link.to);
        offsets.extend(to.map(|to| (link.clock_offset_ms, link.round_trip_us / 2_000, to.name.as_str())));
    }
    offsets.sort_unstable();
    let (median, doubt, _) = offsets[offsets.len() / 2];
    offsets
        .iter()
        .map(|&(offset, own_doubt, name)| (name, offset.abs_diff(median).saturating_sub(doubt + own_doubt)))
        .collect()
}

fn clock(facts: &Facts, found: &mut Findings) -> Option<String> {
    let skews = skews(facts);
    for &(name, skew) in skews.iter().filter(|(_, skew)| *skew > SKEW_MS) {
        found.add(
            critical_if(skew > SKEW_CRITICAL_MS),
            name,
            format!("its clock is off by {}", span(skew)),
            SYNC_CLOCK,
        );
    }
    let outside = |ms: u64| {
        facts
            .asked_ms
            .start
            .saturating_sub(ms)
            .max(ms.saturating_sub(facts.asked_ms.end))
    };
    let own = facts.vitals().map(|(_, vitals)| outside(vitals.wall_ms)).min();
    if let Some(skew) = own.filter(|skew| *skew > SKEW_CRITICAL_MS) {
        let evidence = format!(
            "this machine's clock differs from the replicas' clocks by {}",
            span(skew)
        );
        found.add(Warning, "", evidence, "timedatectl set-ntp true");
    }
    let log = facts
        .vitals()
        .map(|(_, vitals)| vitals.log_ms.abs_diff(vitals.wall_ms))
        .min();
    if let Some(skew) = log.filter(|skew| *skew > SKEW_CRITICAL_MS) {
        let evidence = format!("the log's time differs from the wall clocks by {}", span(skew));
        let is_ahead = facts.vitals().all(|(_, vitals)| vitals.log_ms > vitals.wall_ms);
        let fix = if is_ahead {
            "if the clocks are right, on a replica's machine: palyrad reset-time --data-dir DIR"
        } else {
            "if the clocks are right, stop all replicas and then start them"
        };
        found.add(Warning, "", evidence, fix);
    }
    Some(format!(
        "skew of {}",
        span(skews.iter().map(|(_, skew)| *skew).max()?)
    ))
}

fn open_files(facts: &Facts, found: &mut Findings) -> Option<String> {
    let known = || facts.vitals().filter(|(_, vitals)| vitals.open_files_limit > 0);
    for (name, vitals) in known() {
        let (open, limit, needed) = (
            vitals.open_files,
            vitals.open_files_limit,
            vitals.open_files_needed,
        );
        let is_critical = open > limit / 10 * 9;
        if is_critical || limit < needed {
            let evidence =
                format!("{open} of {limit} files are open, and its connection limits need {needed}");
            let wanted = needed.max(open * 2);
            let fix =
                format!("restart it with LimitNOFILE={wanted} in its unit, or after: ulimit -n {wanted}");
            // The default limits allow for a far larger fleet than most replicas serve.
            let has_room = limit >= (needed / 2).min(10_000) && open < limit / 2;
            let severity = if has_room { Info } else { critical_if(is_critical) };
            found.add(severity, name, evidence, fix);
        }
    }
    let (_, most) = known().max_by_key(|(_, vitals)| vitals.open_files)?;
    Some(format!(
        "up to {} of {} in use",
        most.open_files, most.open_files_limit
    ))
}

fn certificates(facts: &Facts, found: &mut Findings) -> Option<String> {
    let now = facts.asked_ms.end;
    let ends = |what: &str, end: u64| {
        let verb = if end > now { "expires" } else { "expired" };
        format!("{what} {verb} {}", Moment(end).to_text(now))
    };
    let within = |end: u64, ms: u64| end > 0 && end < now.saturating_add(ms);
    let mut all = Vec::new();
    for replica in facts.reachable() {
        let name = &replica.name;
        let vitals = facts
            .vitals()
            .find(|(of, _)| of == name)
            .map(|(_, vitals)| vitals);
        let (end, life) = vitals.map_or((replica.certificate_not_after_ms, 0), |vitals| {
            (vitals.certificate_not_after_ms, vitals.certificate_life_ms)
        });
        all.push(end);
        // A replica renews halfway through the certificate's lifetime, so only a quarter left means that renewals fail.
        if within(end, life / 4) {
            found.add(
                critical_if(end < now),
                name,
                ends("its certificate", end),
                READ_LOG,
            );
        }
        if let Some(vitals) = vitals.filter(|vitals| within(vitals.authority_not_after_ms, 30 * DAY_MS)) {
            let fix = format!("palyra ca rotate authority --replica {name} --reason expiry");
            found.add(
                Critical,
                name,
                ends("its intermediate CA", vitals.authority_not_after_ms),
                fix,
            );
        }
    }
    let root = facts.vitals().map(|(_, vitals)| vitals.root_not_after_ms).max();
    if let Some(end) = root.filter(|end| within(*end, 30 * DAY_MS)) {
        found.add(
            Critical,
            "",
            ends("the root CA", end),
            "palyra ca rotate root begin",
        );
    }
    if let Some(admin) = &facts.last_admin {
        let evidence = ends("the last admin's certificate", admin.not_after);
        found.add(
            Warning,
            "",
            evidence,
            format!("as {}: palyra operator renew", admin.name),
        );
    }
    match &facts.ca_warnings {
        Some(warnings) => warnings
            .iter()
            .for_each(|warning| found.pass_on(warning, "palyra ca status")),
        None => found.add(
            Skipped,
            "",
            "checking admins' certificates and revocation lists needs a quorum",
            "",
        ),
    }
    Some(ends(
        "the earliest replica certificate",
        all.into_iter().filter(|end| *end > 0).min()?,
    ))
}

/// Checks the backups' age. A failing or overdue schedule is already among the status warnings.
fn backups(facts: &Facts, found: &mut Findings) -> Option<String> {
    let (known, now) = (facts.status.backups.as_ref()?, facts.asked_ms.end);
    let schedule = "palyra backup schedule --to /var/backups/palyra";
    let ages = format!("newest: {}", crate::nouns::backup::schedule::summary(known, now));
    match &known.newest {
        None => found.add(Warning, "", "there is no backup", schedule),
        Some(_) if known.schedule.is_some() && !known.failure.is_empty() => {
            found.add(Warning, "", &ages, "palyra backup status")
        }
        Some(newest) if known.schedule.is_none() && newest.taken_at_ms + 7 * DAY_MS < now => {
            found.add(Warning, "", &ages, schedule)
        }
        Some(_) if known.tried_at_ms + 30 * DAY_MS < now => {
            found.add(Info, "", &ages, "palyra backup verify FILE --kek FILE")
        }
        Some(_) => {}
    }
    match (&known.schedule, &known.archive) {
        (_, Some(archive)) if !archive.problem.is_empty() => {
            found.add(Warning, "", &ages, "palyra backup status")
        }
        (_, Some(archive)) if archive.on_leader_disk => {
            let fix = "use S3 or a shared mount: palyra backup schedule --help";
            found.add(Warning, "", crate::nouns::backup::schedule::OWN_DISK, fix);
        }
        _ => {}
    }
    if known.kek_unexported && (known.newest.is_some() || known.schedule.is_some()) {
        let evidence =
            "E1403: a restore needs the key encryption key (KEK), and the one in use has not been exported";
        found.add(Warning, "", evidence, "palyra vault kek export --out FILE");
    }
    Some(ages)
}

fn telemetry(facts: &Facts, found: &mut Findings) -> Option<String> {
    for (name, vitals) in facts.vitals() {
        if !vitals.trace_problem.is_empty() {
            let evidence = format!("traces are not exported: {}", vitals.trace_problem);
            found.add(
                Warning,
                name,
                evidence,
                "check the collector and the OTEL_* variables: docs/guides/tracing.md",
            );
        }
        if let Some(log) = vitals.log_level.as_ref().filter(|log| log.until_ms > 0) {
            let evidence = format!(
                "logs at {} for another {}",
                log.level,
                span(log.until_ms.saturating_sub(vitals.wall_ms))
            );
            found.add(
                Info,
                name,
                evidence,
                format!("palyra debug log-level --reset --replica {name}"),
            );
        }
    }
    facts
        .vitals()
        .next()
        .map(|_| "log levels and traces are as configured".to_owned())
}
