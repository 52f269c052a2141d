//! Tests the table in `good_news.txt`: each positive statement of a report turns when a fault makes it false, and no
//! report has a statement without a row.

use std::path::Path;
use std::time::{Duration, Instant};

use palyra_tests::lab::wait_for;
use palyra_tests::shifted::{DAY, ShiftedLab};

use crate::bundle_kit::Author;
use crate::disks::Disk;
use crate::self_check::{damage_cold_records, store_cold_records};

const TABLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/e2e/good_news.txt");

/// A row of the table, with its report.
struct Row {
    report: String,
    /// Whether the healthy cluster of these tests can print the report.
    is_read: bool,
    good: String,
    /// The columns after the first.
    rest: Vec<String>,
}

fn rows() -> Vec<Row> {
    let mut rows = Vec::new();
    let mut report = String::new();
    let mut is_read = false;
    for line in std::fs::read_to_string(TABLE).unwrap().lines() {
        if let Some(name) = line.strip_prefix("== ").or(line.strip_prefix("-- ")) {
            name.clone_into(&mut report);
            is_read = line.starts_with("==");
        } else if !line.is_empty() && !line.starts_with('#') {
            let mut columns = line.split('|').map(|column| column.trim().to_owned());
            rows.push(Row {
                report: report.clone(),
                is_read,
                good: columns.next().unwrap(),
                rest: columns.collect(),
            });
        }
    }
    rows
}

fn matches(pattern: &str, line: &str) -> bool {
    let Some((first, rest)) = pattern.split_once('*') else {
        return pattern == line;
    };
    let Some(line) = line.strip_prefix(first) else {
        return false;
    };
    (0..=line.len()).any(|start| line.get(start..).is_some_and(|end| matches(rest, end)))
}

/// The entries of the bundle `app`. Its check fails while the node's data directory has the file `broken`.
const APP: &str =
    "[trial]\ncheck = 'up'\nhealthy_for = '0s'\n[[check]]\nname = 'up'\nprogram = './check'\nevery = '5s'\n";

/// A healthy cluster of three replicas with a node, a deployment and a backup schedule.
struct Healthy {
    /// Declared first, because a replica cannot be killed while it waits for a frozen disk.
    disk: Option<Disk>,
    lab: ShiftedLab,
}

impl Healthy {
    fn start() -> Healthy {
        let mut lab = ShiftedLab::with_settings(3, "timers.self_check = '1s'");
        let author = Author::new();
        std::fs::write(lab.path().join("keys.toml"), author.trust(&["app"])).unwrap();
        lab.pair("n1", "node run --trusted-keys keys.toml --allow-writable-keys");
        lab.await_job_on("n1");
        let bundle = author.pack(
            "app",
            "1",
            APP,
            &[("check", b"#!/bin/sh\n[ ! -e broken ] || exit 2\n")],
        );
        lab.ok(format!("bundle push {bundle}"));
        lab.ok("deployment set app --bundle app@1 --all --yes");
        lab.ok("vault kek export --out kek.key");
        lab.sh("mkdir backups").ok();
        lab.ok("backup schedule --every 1m --to \"$PWD/backups\"");
        Healthy { lab, disk: None }
    }

    /// Returns the lines of a report, including its warnings.
    fn read(&self, report: &str) -> Vec<String> {
        let line = match report.starts_with('/') {
            true => format!("curl -s http://127.0.0.1:{}{report}", self.lab.port(1, 5)),
            false => self.lab.shifted(format!("palyra {report} --timeout 5s")),
        };
        let verdict = if ["backup status", "deployment wait app"].contains(&report) {
            "echo exit $code"
        } else {
            ""
        };
        let text = self
            .lab
            .sh(format!("code=0; {line} 2>&1 || code=$?; {verdict}"))
            .ok();
        let words = |line: &str| Vec::from_iter(line.split_whitespace()).join(" ");
        text.lines().map(words).filter(|line| !line.is_empty()).collect()
    }

    /// Stops replica 1, runs `meanwhile`, and starts it with `prefix` before its command line.
    fn restart(&mut self, prefix: &str, meanwhile: impl FnOnce(&mut Healthy)) {
        self.lab.terminate(1);
        meanwhile(self);
        self.lab.serve(
            "restarted",
            format!("{prefix} palyrad run --config r1/palyrad.toml"),
        );
    }

    /// Moves replica 1 to a file system of 192 MiB. Returns false if this user cannot mount one.
    fn move_to_small_disk(&mut self) -> bool {
        self.lab.sh("mkdir small").ok();
        self.disk = Disk::mount(&self.lab.path().join("small"));
        if self.disk.is_some() {
            self.restart("", |cluster| {
                cluster.lab.sh("mv r1 small/; ln -s small/r1 r1").ok();
            });
        }
        self.disk.is_some()
    }
}

/// Injects a fault, and waits until each statement that it makes false has turned. `inject` returns false if it cannot.
fn check(fault: &str, inject: impl FnOnce(&mut Healthy) -> bool) {
    let mut rows = rows();
    rows.retain(|row| row.rest[0] == fault);
    assert!(!rows.is_empty(), "no row names {fault}");
    let mut cluster = Healthy::start();
    if !inject(&mut cluster) {
        return palyra_tests::skip("this user cannot mount a file system");
    }
    let injected = Instant::now();
    for row in rows {
        let limit = Duration::from_secs(row.rest[1].parse().unwrap());
        loop {
            let asked = injected.elapsed();
            let lines = cluster.read(&row.report);
            let has = |pattern| lines.iter().any(|line| matches(pattern, line));
            // A line may turn by getting longer, and then matches both patterns.
            let is_still_good = |line: &String| matches(&row.good, line) && !matches(&row.rest[2], line);
            if has(&row.rest[2]) && !lines.iter().any(is_still_good) {
                break;
            }
            assert!(
                asked < limit,
                "`{}` did not turn after {fault}: {lines:#?}",
                row.good
            );
            std::thread::sleep(Duration::from_millis(500));
        }
    }
}

macro_rules! faults {
    ($($name:ident: $inject:expr;)*) => {
        const FAULTS: &[&str] = &[$(stringify!($name)),*];
        $(
            #[test]
            fn $name() {
                check(stringify!($name), $inject);
            }
        )*
    };
}

/// Wraps an injection that always works.
fn always(inject: impl FnOnce(&mut Healthy)) -> impl FnOnce(&mut Healthy) -> bool {
    |cluster| {
        inject(cluster);
        true
    }
}

fn run(line: &'static str) -> impl FnOnce(&mut Healthy) -> bool {
    always(move |cluster| drop(cluster.lab.sh(line).ok()))
}

faults! {
    replica_killed: always(|cluster| cluster.lab.kill(3));
    quorum_lost: always(|cluster| cluster.lab.lose(&[2, 3]));
    node_killed: always(|cluster| cluster.lab.stop("n1"));
    application_broken: run("touch n1/broken");
    bundle_deleted: run("palyra deployment pause app; rm -r n1/bundles/app");
    key_deleted: run("rm r1/kek.key");
    store_lost: run("rm -r backups; touch backups");
    backup_damaged: run("for file in backups/*; do echo damage | dd of=$file bs=1 seek=9000 conv=notrunc; done");
    files_limited: run("prlimit --pid \"$(cat r1/palyrad.lock)\" --nofile=100:100");
    job_failed: always(fail_a_job);
    rollout_failed: always(fail_a_rollout);
    database_damaged: always(damage_database);
    clock_wrong: always(set_one_clock_ahead);
    root_expiring: always(start_just_before_the_root_expires);
    peer_port_blocked: always(listen_for_peers_elsewhere);
    collector_down: always(trace_to_a_closed_port);
    disk_small: Healthy::move_to_small_disk;
    disk_stalled: stall_disk;
}

fn fail_a_job(cluster: &mut Healthy) {
    cluster.lab.sh("kill -STOP \"$(cat n1.pid)\"").ok();
    cluster.lab.run("node invoke n1 echo --timeout 1s --wait");
}

fn fail_a_rollout(cluster: &mut Healthy) {
    cluster.lab.stop("n1");
    cluster
        .lab
        .run("rollout start echo --node n1 --waves 1 --until 2s --yes");
}

fn damage_database(cluster: &mut Healthy) {
    store_cold_records(&mut cluster.lab);
    damage_cold_records(&cluster.lab);
}

fn set_one_clock_ahead(cluster: &mut Healthy) {
    let mut clock = crate::clocks::restart_with_clock(&mut cluster.lab, 0);
    wait_for("r1 to be ready", || cluster.read("/health/ready") == ["ready"]);
    clock.shift(7_200);
}

fn start_just_before_the_root_expires(cluster: &mut Healthy) {
    cluster.lab.stop_all();
    cluster.lab.shift(3_640 * DAY);
    cluster.lab.start_all();
    cluster.lab.recover_admin();
}

fn listen_for_peers_elsewhere(cluster: &mut Healthy) {
    let port = cluster.lab.port(1, 4);
    let prefix =
        format!("env PALYRAD_LISTEN_PEERS=127.0.0.2:{port} PALYRAD_ADVERTISE_PEERS=127.0.0.1:{port}");
    cluster.restart(&prefix, |_| {});
}

fn trace_to_a_closed_port(cluster: &mut Healthy) {
    // The tests' ports belong to this cluster, and only 127.0.0.1 listens on them.
    let collector = format!("http://127.0.0.2:{}", cluster.lab.port(1, 0));
    let prefix = format!("env OTEL_EXPORTER_OTLP_ENDPOINT={collector} OTEL_TRACES_SAMPLER=always_on");
    cluster.restart(&prefix, |_| {});
    cluster
        .lab
        .retry(format!("--endpoint {} pairing code", cluster.lab.node_addr(1)));
}

fn stall_disk(cluster: &mut Healthy) -> bool {
    if !cluster.move_to_small_disk() {
        return false;
    }
    wait_for("r1 to be ready", || cluster.read("/health/ready") == ["ready"]);
    cluster.disk.as_mut().unwrap().freeze();
    let other = cluster.lab.node_addr(2);
    cluster
        .lab
        .retry(format!("--endpoint {other} pairing code --timeout 5s"));
    true
}

/// The starts of the statements that only a cluster with zones, a standby or an archive makes.
const NEEDS_OTHER_SETTINGS: [&str; 6] = [
    "* app ok ",
    "blobs * copied",
    "sites ",
    "* is a standby",
    "ok zones without",
    "log archived",
];

#[test]
fn every_statement_of_a_healthy_cluster_has_a_row() {
    let mut rows = rows();
    rows.retain(|row| row.is_read);
    let cluster = Healthy::start();
    let mut reports: Vec<&str> = rows.iter().map(|row| row.report.as_str()).collect();
    reports.dedup();
    for report in reports {
        let rows: Vec<&Row> = rows.iter().filter(|row| row.report == report).collect();
        // A busy machine makes single lines less good for a while, such as the latency of its disk.
        let mut unseen: Vec<&Row> = rows.clone();
        unseen.retain(|row| {
            !DEPENDS_ON_THE_MACHINE
                .iter()
                .chain(&NEEDS_OTHER_SETTINGS)
                .any(|start| row.good.starts_with(start))
        });
        let began = Instant::now();
        loop {
            let lines = cluster.read(report);
            unseen.retain(|row| !lines.iter().any(|line| matches(&row.good, line)));
            let mut unknown: Vec<&String> = lines.iter().filter(|line| !is_bad_news(line)).collect();
            unknown.retain(|line| !rows.iter().any(|row| matches(&row.good, line)));
            if unknown.is_empty() && unseen.is_empty() {
                break;
            }
            let unseen: Vec<&String> = unseen.iter().map(|row| &row.good).collect();
            let is_late = began.elapsed() > Duration::from_secs(45);
            assert!(
                !is_late,
                "{report}: add rows for {unknown:#?}; never printed: {unseen:#?}"
            );
            std::thread::sleep(Duration::from_millis(500));
        }
    }
}

/// The statements that a healthy cluster does not make on a machine with a slow or small disk, or few open files.
const DEPENDS_ON_THE_MACHINE: [&str; 5] = ["ok open-files", "ok disk-", "disks ", "ok status", "ok network"];

fn is_bad_news(line: &str) -> bool {
    ["warning", "critical", "info", "fix:"]
        .iter()
        .any(|start| line.starts_with(start))
}

#[test]
fn every_row_names_a_fault_or_a_test_that_exists() {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    let has_test = |name: &str| {
        let mut grep = std::process::Command::new("grep");
        grep.args([
            "-rq",
            "--include=*.rs",
            "--include=*.sh",
            &format!("\\(fn \\|^\\){name}("),
        ])
        .arg(tests.join("..").join("crates"))
        .arg(tests);
        grep.status().unwrap().success()
    };
    for row in rows() {
        let fault = row.rest[0].as_str();
        let is_known = match fault.strip_prefix("see ") {
            Some(test) => has_test(test),
            None => fault == "fact" || (row.is_read && FAULTS.contains(&fault) && row.rest.len() == 3),
        };
        assert!(is_known, "{}: {fault}", row.good);
    }
}
