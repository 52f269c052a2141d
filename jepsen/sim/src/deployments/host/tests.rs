//! Runs single hosts with random jobs and faults, without a cluster.
//!
//! `PALYRA_HOST_SEEDS=1..50000` selects the seeds. A range of one seed also prints every event.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use palyra_bundle::Delivery;
use palyra_bundle::life::{Millis, Order};

use super::catalog::{BAD_SETTING, Catalog, VERSIONS};
use super::{Host, Output, Request};
use crate::chance::Stream;

const DEFAULT_SEEDS: u64 = 200;
/// Enough for the queued jobs, the longest backoff, and the damping of a service that has failed several times.
const SETTLE: Millis = 200_000;
/// How long a settled host must not report.
const QUIET: Millis = 45_000;

/// The coverage counters that the default seeds must reach.
const NEEDED: &[&str] = &[
    "host-agent-killed",
    "host-copy-interrupted",
    "host-data-restored",
    "host-installed",
    "host-job-redelivered",
    "host-no-room-for-copy",
    "host-old-version-fails-too",
    "host-old-version-runs-again",
    "host-power-lost",
    "host-removed",
    "host-reserve-used",
    "host-reserve-used-up",
    "host-restore-resumed",
    "host-rollback-retried",
    "host-rolled-back",
    "host-runner-killed",
    "host-save-unconfirmed",
    "host-step-pending",
    "host-trial-cancelled",
    "host-version-reused",
    "owner-deleted-runner-store",
    "owner-deleted-store",
    "owner-stopped-service",
];

/// A host, and a stand-in for its cluster.
struct Run {
    host: Host,
    random: Stream,
    /// The index of the newest version that was ordered.
    newest: u64,
    secret_serial: u64,
    withdrawn: BTreeSet<String>,
    reached: BTreeSet<&'static str>,
    problems: Vec<String>,
}

impl Run {
    fn simulate(seed: u64, is_traced: bool) -> Run {
        let mut run = Run {
            host: Host::new(seed, Rc::new(Catalog::draw(seed))),
            random: Stream::new(seed, "jobs"),
            newest: 0,
            secret_serial: 0,
            withdrawn: BTreeSet::new(),
            reached: BTreeSet::new(),
            problems: Vec::new(),
        };
        run.host.is_traced = is_traced;
        run.host.faults.damages_state = true;
        for number in 0..run.random.between(2, 12) {
            run.command(&format!("job-{number}"));
            let longest = if run.random.percent(30) { 3_000 } else { 30_000 };
            let pause = run.random.below(longest);
            run.wait(pause);
        }
        run.host.end_faults();
        run.settle();
        if run.host.system.disk.is_full {
            run.host.enlarge_disk();
            run.settle();
        }
        run
    }

    fn command(&mut self, job: &str) {
        let mut request = Request {
            order: Order::Install,
            build: None,
            delivery: None,
        };
        match self.random.below(20) {
            0 => request.order = Order::Remove,
            1..=3 => request.order = Order::Rollback,
            4..=6 => {
                self.withdrawn.extend((0..=self.secret_serial).map(source));
                self.secret_serial += 1;
                return;
            }
            _ => self.choose_version(&mut request),
        }
        self.host.order(job, request);
        if self.random.percent(15) {
            let pause = self.random.below(8_000);
            self.wait(pause);
            self.host.cancel(job);
        }
    }

    fn choose_version(&mut self, request: &mut Request) {
        let catalog = &self.host.catalog;
        let builds = if self.random.percent(8) {
            &catalog.drafts
        } else {
            &catalog.released
        };
        let age = [0, 0, 0, 1, 1, 2][self.random.below(6) as usize];
        request.build = Some(builds[self.newest.saturating_sub(age) as usize].clone());
        if self.newest + 1 < VERSIONS && self.random.percent(60) {
            self.newest += 1;
        }
        if self.random.percent(20) {
            return;
        }
        if self.random.percent(25) {
            self.secret_serial += 1;
        }
        let greeting =
            ["hello", "hello", "hello", "hello", "ahoj", "hei", BAD_SETTING][self.random.below(7) as usize];
        let delivery = request.delivery.insert(Delivery::default());
        delivery
            .config
            .settings
            .insert("greeting".to_owned(), greeting.to_owned());
        if self.random.percent(85) {
            delivery
                .config
                .secrets
                .insert("password".to_owned(), source(self.secret_serial));
            delivery
                .values
                .insert(source(self.secret_serial), "value".to_owned());
        }
    }

    fn wait(&mut self, duration: Millis) {
        let end = self.host.system.now + duration;
        while self.host.system.now < end {
            let forbidden = &self.withdrawn & &self.host.status.report.secrets;
            if !forbidden.is_empty() {
                self.host.withdraw(forbidden);
            }
            for output in self.host.run_until(end.min(self.host.system.now + 5_000)) {
                match output {
                    Output::Finished(..) => {}
                    Output::Reached(name) => self.reached.extend([name]),
                    Output::Problem(problem) => self.problems.push(problem),
                    Output::Note(line) => println!("{line}"),
                }
            }
        }
    }

    fn settle(&mut self) {
        self.wait(SETTLE);
        self.problems.extend(self.host.problems());
        let reports = self.host.reports;
        self.wait(QUIET);
        if self.host.reports > reports {
            self.problems.push(format!(
                "deployment.quiet: the host still reports: {}",
                self.host.status.report
            ));
        }
        let is_kept = self
            .host
            .status
            .report
            .secrets
            .intersection(&self.withdrawn)
            .any(|source| self.host.system.values.contains_key(source));
        if is_kept {
            self.problems
                .push("deployment.secret-held: a withdrawn secret is on the disk".to_owned());
        }
    }
}

fn source(serial: u64) -> String {
    palyra_bundle::source("password", serial, 1)
}

#[test]
fn host_reports_the_truth_and_recovers_from_faults() {
    let (first, last) = match std::env::var("PALYRA_HOST_SEEDS") {
        Ok(text) => crate::range(&text).expect("PALYRA_HOST_SEEDS is FROM..TO"),
        Err(_) => (1, DEFAULT_SEEDS),
    };
    let mut reached: BTreeMap<&str, u64> = BTreeMap::new();
    let mut failed = 0;
    for seed in first..=last {
        let run = Run::simulate(seed, first == last);
        for name in run.reached {
            *reached.entry(name).or_default() += 1;
        }
        if let Some(problem) = run.problems.first() {
            println!("seed {seed}: {problem}");
            failed += 1;
        }
    }
    println!("seeds by counter: {reached:?}");
    assert_eq!(failed, 0, "trace a failed seed with PALYRA_HOST_SEEDS=N..N");
    if last - first + 1 >= DEFAULT_SEEDS {
        for name in NEEDED {
            assert!(reached.contains_key(name), "no seed has reached {name}");
        }
    }
}
