//! [`ShiftedLab`]: a [`Lab`] whose replicas share one wall clock that the test can set.
//!
//! The methods of [`Lab`] run commands with the real clock. Those with `shifted` in their name use the replicas' clock.

use std::ops::{Deref, DerefMut};

use palyra_state::limits::FEATURE_LEVEL;

use crate::clock::Clock;
use crate::lab::{Lab, Outcome, wait_for};

/// The seconds in a day.
pub const DAY: i64 = 86_400;

/// A cluster that can be stopped and started again at another time.
pub struct ShiftedLab {
    lab: Lab,
    clock: Clock,
    replicas: u64,
    /// Whether the replicas run on the shifted clock. At first they run on the real one.
    is_restarted: bool,
}

impl ShiftedLab {
    /// Bootstraps a cluster, and waits for the newest feature level.
    #[must_use]
    pub fn new(replicas: u64) -> ShiftedLab {
        ShiftedLab::with_settings(replicas, "")
    }

    /// Like [`ShiftedLab::new`], with settings in TOML for each replica.
    #[must_use]
    pub fn with_settings(replicas: u64, settings: &str) -> ShiftedLab {
        let lab = Lab::with_settings(replicas, settings);
        // A directory of its own, so that a test can give one replica another clock.
        let dir = lab.path().join("shifted");
        std::fs::create_dir(&dir).unwrap();
        lab.until("cluster status", |status| {
            status["feature_level"] == FEATURE_LEVEL
        });
        ShiftedLab {
            clock: Clock::real(&dir).unwrap(),
            lab,
            replicas,
            is_restarted: false,
        }
    }

    /// Sets the clock forward or back.
    pub fn shift(&mut self, seconds: i64) {
        self.clock.shift(seconds);
    }

    /// Returns a command line that runs `line` with the shifted clock.
    pub fn shifted(&self, line: impl AsRef<str>) -> String {
        let mut prefix = "env".to_owned();
        for (name, path) in self.clock.environment() {
            prefix += &format!(" {name}='{}'", path.display());
        }
        format!("{prefix} {}", line.as_ref())
    }

    /// Runs a program with the shifted clock.
    pub fn sh_shifted(&self, line: impl AsRef<str>) -> Outcome {
        self.sh(self.shifted(line))
    }

    /// Runs `palyra ARGUMENTS` with the shifted clock.
    pub fn run_shifted(&self, arguments: impl AsRef<str>) -> Outcome {
        self.sh_shifted(format!("palyra {}", arguments.as_ref()))
    }

    /// Repeats `palyra ARGUMENTS` with the shifted clock until the outcome satisfies `wanted`.
    #[track_caller]
    pub fn until_shifted(&self, arguments: impl AsRef<str>, wanted: impl Fn(&Outcome) -> bool) -> Outcome {
        self.repeat_line(self.shifted(format!("palyra {}", arguments.as_ref())), wanted)
    }

    /// Starts all replicas with the shifted clock.
    pub fn start_all(&mut self) {
        for id in 1..=self.replicas {
            let line = self.shifted(format!("palyrad run --config r{id}/palyrad.toml"));
            self.serve(&format!("shifted-r{id}"), line);
        }
        self.is_restarted = true;
    }

    /// Kills all replicas.
    pub fn stop_all(&mut self) {
        for id in 1..=self.replicas {
            if self.is_restarted {
                self.stop(&format!("shifted-r{id}"));
            } else {
                self.kill(id);
            }
        }
    }

    /// Waits until every replica is ready.
    pub fn await_ready(&self) {
        for id in 1..=self.replicas {
            let line = format!("curl -sf http://127.0.0.1:{}/health/ready", self.port(id, 5));
            wait_for("the replicas to be ready", || self.sh(&line).code == 0);
        }
    }

    /// Returns a line with the hash of each replica's intermediate CA.
    #[must_use]
    pub fn authorities(&self) -> String {
        self.sh("sha256sum r?/tls/authority.pem").ok()
    }

    /// Creates an admin at the shifted time, and makes its context the current one.
    pub fn recover_admin(&self) {
        let name = format!("admin{}", self.sh("ls | wc -l").ok());
        let line = self.shifted(format!("palyrad admin-recover --data-dir r1 --name {name}"));
        self.repeat_line(line, |outcome| outcome.code == 0);
        self.run_shifted(format!("context add {name} --credential {name}.json --use"))
            .ok();
    }

    /// Pairs and starts a node that has the shifted clock, and waits until it has run a job.
    pub fn add_shifted_node(&mut self, name: &str) {
        self.until_shifted(
            format!("pairing ticket --name {name} --file {name}.ticket"),
            |outcome| outcome.code == 0,
        );
        let line = self.shifted(format!(
            "palyra node run --data-dir {name} --ticket-file {name}.ticket"
        ));
        self.spawn(name, line);
        self.run_shifted(format!("pairing approve {name} --wait --yes"))
            .ok();
        self.await_shifted_job(name);
    }

    /// Waits until a job succeeds on the node `name`, at the shifted time.
    #[track_caller]
    pub fn await_shifted_job(&self, name: &str) {
        self.until_shifted(
            format!("node invoke {name} echo --wait --timeout 5s"),
            |outcome| outcome.code == 0,
        );
    }
}

impl Deref for ShiftedLab {
    type Target = Lab;

    fn deref(&self) -> &Lab {
        &self.lab
    }
}

impl DerefMut for ShiftedLab {
    fn deref_mut(&mut self) -> &mut Lab {
        &mut self.lab
    }
}
