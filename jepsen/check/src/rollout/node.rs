//! [`Node`]: an unreliable node that records when it starts and ends each job. A driver connects it to the cluster.
//!
//! The rollout's input sets how often a job fails or gets into trouble: it hangs, or the node drops off the network
//! during or after it, possibly losing all its jobs. Unlike an agent, the node keeps no ledger across sessions, so it
//! runs whatever the cluster delivers again.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{BEGAN, Dice, ENDED, End};

/// The capability that must not run twice.
pub const ONCE: &str = "migrate";
/// The idempotent capability.
pub const IDEMPOTENT: &str = "configure";
/// The idempotent capability that rollouts use as their check.
pub const CHECK: &str = "verify";
/// The failures on which the idempotent capabilities are retried.
pub const RETRY_ON: [&str; 2] = ["session_lost", TEMPORARY];
const TEMPORARY: &str = "temporary_failure";
/// The label that only this workload's nodes have.
pub const SITE: &str = "site";
/// The site of each node.
pub const SITES: [&str; 7] = ["brno", "brno", "brno", "oslo", "oslo", "oslo", "riga"];

/// How long a job hangs, in milliseconds. It exceeds every job timeout.
pub(super) const HANG_MS: u64 = 1_800;
/// The time after which a node resends a result, in milliseconds.
const RESEND_MS: u64 = 600;

/// The operations that a node needs from its driver.
pub trait Host: Dice {
    /// Reads a monotonic clock, in milliseconds.
    fn now_ms(&self) -> u64;

    /// Adds an instantaneous operation to the history.
    fn record(&mut self, f: &str, value: Value);
}

/// A rollout's input.
#[derive(Debug, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Input {
    pub(super) rollout: String,
    pub(super) fail_percent: u64,
    pub(super) trouble_percent: u64,
}

/// The behaviour of a check, whose input is empty.
impl Default for Input {
    fn default() -> Input {
        Input {
            rollout: String::new(),
            fail_percent: 15,
            trouble_percent: 5,
        }
    }
}

/// A result to send, with the epoch of the current session.
#[derive(Clone, Debug)]
#[allow(missing_docs)]
pub struct Report {
    pub request_id: String,
    pub job: String,
    pub attempt: u32,
    pub outcome: &'static str,
    pub error_code: &'static str,
}

#[derive(Debug)]
struct Job {
    attempt: u32,
    request_id: String,
    outcome: End,
    /// When the program ends; `None` once it has.
    ends_at: Option<u64>,
    sent_at: Option<u64>,
}

/// A node's jobs, kept across its sessions.
#[derive(Debug)]
pub struct Node<H> {
    /// The node's clock, random choices and history.
    pub host: H,
    device: String,
    jobs: BTreeMap<String, Job>,
    /// The attempts that arrived in this session. A replica may send one twice.
    delivered: BTreeSet<(String, u32)>,
    /// When the node next drops off the network.
    leaves_at: Option<u64>,
}

impl<H: Host> Node<H> {
    /// Creates a node without jobs.
    pub fn new(host: H, device: String) -> Node<H> {
        Node {
            host,
            device,
            jobs: BTreeMap::new(),
            delivered: BTreeSet::new(),
            leaves_at: None,
        }
    }

    /// Prepares for a new session, and returns the jobs and attempts that its attach must list.
    pub fn reconnect(&mut self) -> Vec<(String, u32)> {
        self.jobs.values_mut().for_each(|job| job.sent_at = None);
        let held = self.jobs.iter().map(|(id, job)| (id.clone(), job.attempt));
        self.delivered = held.collect();
        self.delivered.iter().cloned().collect()
    }

    /// Starts a job, and draws its fate.
    pub fn assign(&mut self, job: &str, attempt: u32, input: &[u8]) {
        if !self.delivered.insert((job.to_owned(), attempt)) {
            return;
        }
        let input: Input = serde_json::from_slice(input).unwrap_or_default();
        let (now, host) = (self.host.now_ms(), &mut self.host);
        let began = json!({"device": self.device, "job": job, "attempt": attempt, "rollout": input.rollout});
        host.record(BEGAN, began);
        let mut ends_at = now + host.between(20, 200);
        if host.percent(input.trouble_percent) {
            match host.below(4) {
                0 => self.leaves_at = Some(now),
                1 => self.leaves_at = Some(ends_at + 50),
                _ => ends_at = now + HANG_MS,
            }
        }
        let outcome = match (host.percent(input.fail_percent), host.below(10)) {
            (false, _) => End::Succeeded,
            (true, 0) => End::Rejected,
            (true, 1) => End::FailedTemporarily,
            (true, _) => End::Failed,
        };
        self.hold(job, attempt, outcome, Some(ends_at));
    }

    fn hold(&mut self, id: &str, attempt: u32, outcome: End, ends_at: Option<u64>) {
        let job = Job {
            attempt,
            request_id: self.host.new_id(),
            outcome,
            ends_at,
            sent_at: None,
        };
        self.jobs.insert(id.to_owned(), job);
    }

    /// Handles a cancellation. With `confirm`, the node must report that attempt even if it does not have the job.
    pub fn cancel(&mut self, id: &str, confirm: Option<u32>) {
        match (self.jobs.get_mut(id), confirm) {
            // Some programs cannot be stopped, so their results come late.
            (Some(job), _) if job.ends_at.is_some() && self.host.percent(60) => {
                (job.outcome, job.ends_at) = (End::Cancelled, Some(0));
            }
            (None, Some(attempt)) => self.hold(id, attempt, End::Cancelled, None),
            _ => {}
        }
    }

    /// Discards a result that the cluster has accepted, or has refused for good.
    pub fn settle(&mut self, id: &str) {
        // An answer names only the job. If this attempt has not been reported, the answer is for an earlier one.
        if self.jobs.get(id).is_some_and(|job| job.sent_at.is_some()) {
            self.jobs.remove(id);
        }
    }

    /// Ends the programs whose time has come, and returns the results to send now.
    pub fn reports(&mut self) -> Vec<Report> {
        let (now, mut reports) = (self.host.now_ms(), Vec::new());
        for (id, job) in &mut self.jobs {
            if job.ends_at.take_if(|at| *at <= now).is_some() {
                let ended = json!({"job": id, "attempt": job.attempt, "outcome": job.outcome});
                self.host.record(ENDED, ended);
            }
            if job.ends_at.is_some() || job.sent_at.is_some_and(|at| now < at + RESEND_MS) {
                continue;
            }
            job.sent_at = Some(now);
            let (outcome, error_code) = match job.outcome {
                End::Succeeded => ("succeeded", ""),
                End::Failed => ("failed", "program_failed"),
                End::FailedTemporarily => ("failed", TEMPORARY),
                End::Rejected => ("rejected", "busy"),
                End::Cancelled => ("cancelled", ""),
            };
            reports.push(Report {
                request_id: job.request_id.clone(),
                job: id.clone(),
                attempt: job.attempt,
                outcome,
                error_code,
            });
        }
        reports
    }

    /// If the node must drop its connection now, returns how long it stays away, in milliseconds.
    pub fn leaves(&mut self) -> Option<u64> {
        let now = self.host.now_ms();
        self.leaves_at.take_if(|at| *at <= now)?;
        if self.host.percent(50) {
            self.jobs.clear();
        }
        Some(self.host.one(&[0, 300, 2_500]))
    }
}
