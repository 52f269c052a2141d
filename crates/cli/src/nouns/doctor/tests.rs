//! Tests of `palyra doctor`. Each adds one defect to a healthy cluster's data and checks the exact findings.

use palyra_proto::backup::v1::{BackupInfo, BackupStatus};
use palyra_proto::debug::v1::PeerLink;

use super::*;

const NOW: u64 = 1_800_000_000_000;
const DAY: u64 = 86_400_000;

fn healthy() -> Facts {
    let replica = |id| ReplicaStatus {
        id,
        name: format!("r{id}"),
        status: "voter".to_owned(),
        reachable: true,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        applied_index: 50_000,
        state_hash: "aa".to_owned(),
        disk_free_bytes: 50 << 30,
        disk_bytes: 100 << 30,
        ..ReplicaStatus::default()
    };
    let report = |id| ReplicaReport {
        id,
        name: format!("r{id}"),
        vitals: Some(Vitals {
            wall_ms: NOW,
            log_ms: NOW,
            open_files_limit: 65_536,
            open_files_needed: 22_048,
            recent_syncs: 256,
            certificate_not_after_ms: NOW + 15 * DAY,
            certificate_life_ms: 30 * DAY,
            ..Vitals::default()
        }),
        links: (1..=3)
            .filter(|to| *to != id)
            .map(|to| PeerLink {
                to,
                ..PeerLink::default()
            })
            .collect(),
        ..ReplicaReport::default()
    };
    Facts {
        status: StatusResponse {
            leader_id: 1,
            fleet: Some(Default::default()),
            work: Some(Default::default()),
            backups: backups(NOW, NOW),
            voters: 3,
            failures_tolerated: 1,
            feature_level: palyra_types::limits::FEATURE_LEVEL,
            replicas: (1..=3).map(replica).collect(),
            ..StatusResponse::default()
        },
        reports: (1..=3).map(report).collect(),
        asked_ms: NOW..NOW,
        ca_warnings: Some(Vec::new()),
        last_admin: None,
        tokens: Some(Vec::new()),
    }
}

fn backups(taken_at_ms: u64, tried_at_ms: u64) -> Option<BackupStatus> {
    Some(BackupStatus {
        newest: Some(BackupInfo {
            taken_at_ms,
            ..Default::default()
        }),
        tried_at_ms,
        ..Default::default()
    })
}

#[track_caller]
fn finds(expected: &str, spoil: impl FnOnce(&mut Facts)) {
    let mut facts = healthy();
    spoil(&mut facts);
    let mut rendered = Vec::new();
    for found in examine(&facts)
        .iter()
        .filter(|found| found.severity > Severity::Ok)
    {
        assert!(
            found.severity == Severity::Skipped || !found.fix.is_empty(),
            "{found:?}"
        );
        rendered.push(
            format!("{} {} {}", found.severity(), found.check, found.replica)
                .trim()
                .to_owned(),
        );
    }
    assert_eq!(rendered.join(", "), expected);
}

fn r2(facts: &mut Facts) -> &mut Vitals {
    facts.reports[1].vitals.as_mut().unwrap()
}

#[test]
fn doctor_finds_disk_certificate_and_backup_problems() {
    finds("", |_| {});
    finds("warning backups", |f| {
        f.status.backups = Some(BackupStatus::default())
    });
    finds("warning backups", |f| {
        f.status.backups = backups(NOW - 8 * DAY, NOW)
    });
    finds("warning backups", |f| {
        f.status.backups.as_mut().unwrap().kek_unexported = true
    });
    finds("critical disk-space r1", |f| {
        f.status.replicas[0].conditions = vec!["InodesLow".to_owned()]
    });
    finds("info backups", |f| f.status.backups = backups(NOW, 0));
    finds("warning disk-latency r2", |f| r2(f).sync_p99_us = 300_000);
    finds("critical disk-latency r2", |f| r2(f).sync_median_us = 300_000);
    finds("warning disk-space r1", |f| {
        f.status.replicas[0].disk_free_bytes = 5 << 30
    });
    finds("critical disk-space r1", |f| {
        f.status.replicas[0].disk_free_bytes = 0
    });
    finds("info open-files r2", |f| r2(f).open_files_limit = 20_000);
    finds("warning open-files r2", |f| r2(f).open_files_limit = 1_024);
    finds("critical open-files r2", |f| r2(f).open_files = 65_000);
    finds("warning certificates r2", |f| {
        r2(f).certificate_not_after_ms = NOW + DAY
    });
    finds("critical certificates r2", |f| {
        r2(f).authority_not_after_ms = NOW + DAY
    });
    finds("critical certificates", |f| r2(f).root_not_after_ms = NOW + DAY);
    finds("warning replicas r2", |f| {
        r2(f).not_ready = "its disk hangs".to_owned()
    });
}

#[test]
fn doctor_finds_cluster_wide_problems() {
    finds("critical replicas r3", |f| {
        f.status.replicas[2].role = "diverged".to_owned()
    });
    finds("critical quorum", |f| f.status.leader_id = 0);
    finds("warning status", |f| {
        f.status.warnings.push("this; do that".to_owned())
    });
    finds("warning versions", |f| f.status.replicas[0].version.push('1'));
    finds("warning replicas r1", |f| f.status.replicas[0].applied_index = 1);
    finds("critical replicas r1", |f| {
        f.status.replicas[0].state_hash.push('b')
    });
    finds("warning network r2, warning network r3", |f| {
        f.status.replicas[0].public_addr = "fleet.example:443".to_owned()
    });
    finds("warning network r2", |f| {
        f.reports[1].links[1].round_trip_us = 400_000
    });
}

#[test]
fn doctor_reports_waiting_and_failed_work() {
    finds("info work", |f| {
        f.status.fleet.as_mut().unwrap().pending_approvals = 2
    });
    finds("info work", |f| {
        f.status.work.as_mut().unwrap().jobs_awaiting_mediation = 1
    });
    finds("info work", |f| f.status.work.as_mut().unwrap().failed_tasks = 1);
    finds("skipped work", |f| f.status.work = None);
}

#[test]
fn doctor_reports_the_clock_that_differs_from_the_majority() {
    finds("warning clock r2", |f| {
        f.reports[0].links[0].clock_offset_ms = -900
    });
    finds("critical clock r1", |f| {
        for link in &mut f.reports[0].links {
            link.clock_offset_ms = 90_000;
        }
    });
    finds("warning clock", |f| f.asked_ms = NOW + DAY..NOW + DAY);
}

#[test]
fn doctor_distinguishes_a_broken_network_link_from_a_dead_replica() {
    let cut = |f: &mut Facts, from: usize| f.reports[from].links[1].problem = "refused".to_owned();
    finds("warning network r2", |f| cut(f, 1));
    finds("warning replicas r3", |f| {
        cut(f, 0);
        cut(f, 1);
        f.reports.pop();
        f.status.replicas[2].reachable = false;
    });
}

#[test]
fn doctor_skips_a_check_whose_data_is_missing() {
    let skipped =
        "skipped network, skipped disk-latency, skipped open-files, skipped certificates, skipped telemetry";
    finds(skipped, |f| f.reports.clear());
}

#[test]
fn doctor_advises_to_wait_for_a_replica_that_is_catching_up() {
    let mut facts = healthy();
    facts.status.failures_tolerated = 0;
    facts.status.replicas[1].contact_age_ms = u64::MAX;
    facts.status.replicas[1].conditions = vec!["CatchingUp".to_owned()];
    r2(&mut facts).not_ready = "no leader is known".to_owned();
    let mut warnings = examine(&facts);
    warnings.retain(|found| found.severity == Severity::Warning);
    let fixes: Vec<&str> = warnings.iter().map(|found| found.fix.as_str()).collect();
    assert_eq!(
        fixes,
        ["wait for the replicas that are catching up", "leave it running"]
    );
}
