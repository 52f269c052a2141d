//! Diagnostics of the replica processes: health figures, network links, log levels and recent logs.
//!
//! These calls write nothing to the Raft log. A replica that does not respond still appears in the result, as a
//! failure.

use std::sync::Weak;
use std::time::Duration;

use futures::future::join_all;
use palyra_pki::PeerIdentity;
use palyra_pki::ca::describe;
use palyra_platform as platform;
use palyra_proto::debug::v1 as wire;
use palyra_replica::{PeerError, Refusal};
use palyra_state::ca;
use palyra_state::cluster::{self, Replica as Record, ReplicaStatus};

use crate::base::caller::Caller;
use crate::base::convert::millis;
use crate::base::error::Error;
use crate::components::peer_messages::{Answer, AskReport, AskStatus, Call};
use crate::components::process::Process;
use crate::control::{Control, bounded_wait};

/// The number of probes sent to each peer. The fastest is used, because the first may include connection setup.
const PROBES: usize = 3;
/// The probe timeout. It matches the timeout of `cluster status`, so that both show the same replicas as reachable.
const QUICK: Duration = Duration::from_secs(1);
/// A timeout longer than all probes together, and shorter than one client attempt.
const PATIENT: Duration = Duration::from_secs(4);
/// The default TTL of a log level override. It expires because a forgotten debug level can fill the disk.
const LEVEL_TTL: Duration = Duration::from_secs(3_600);
const LEVEL_TTL_MAX: Duration = Duration::from_secs(7 * 86_400);
const LEVEL_LEN_MAX: usize = 1_024;

impl Control {
    /// Installs the process that diagnostics report on.
    pub fn attach_process(&self, process: Weak<dyn Process>) {
        self.process().get_or_init(|| process);
    }

    /// Returns when this replica's intermediate CA and the signing root CA expire, in Unix milliseconds; 0 if unknown.
    #[must_use]
    pub fn authority_and_root_ends(&self) -> (u64, u64) {
        let view = self.replica().view();
        let Some(root) = ca::trusted_roots(&view).into_iter().next() else {
            return (0, 0);
        };
        let authority = ca::active_authority(&view, self.replica_id());
        let signed = authority
            .as_ref()
            .and_then(|authority| authority.under(root.number));
        let end = |der: &[u8]| describe(der).map_or(0, |described| described.not_after_ms);
        (signed.map_or(0, |signed| end(&signed.der)), end(&root.der))
    }

    /// Returns the replicas' health figures. Needs no quorum. Fails with [`Error::Refused`] for an unknown replica.
    pub async fn inspect_replicas(
        &self,
        _peer: &PeerIdentity,
        request: wire::InspectReplicasRequest,
    ) -> Result<wire::ReplicaReports, Error> {
        let ask = AskReport {
            links: request.links,
            metrics: request.metrics,
            ..AskReport::default()
        };
        self.reports(&request.replica, ask).await
    }

    /// Temporarily overrides the log level of replicas.
    ///
    /// Fails with [`Error::Invalid`] for a malformed level or too long a TTL, [`Error::Refused`] for an unknown
    /// replica.
    pub async fn set_log_level(
        &self,
        caller: &Caller,
        request: wire::SetLogLevelRequest,
    ) -> Result<wire::ReplicaReports, Error> {
        if request.ttl_ms > millis(LEVEL_TTL_MAX) {
            return Err(Error::invalid(
                "ttl_ms",
                "it is longer than 7 days",
                "for a lasting level, set log.level in palyrad.toml",
            ));
        }
        let ask = AskReport {
            level: Some(read_level(&request.level)?),
            ttl_ms: request.ttl_ms,
            actor: caller.actor().to_string(),
            ..AskReport::default()
        };
        self.reports(&request.replica, ask).await
    }

    /// Returns the recent log lines and the settings of replicas. Fails with [`Error::Refused`] for an unknown replica.
    pub async fn collect_logs(
        &self,
        _caller: &Caller,
        request: wire::CollectLogsRequest,
    ) -> Result<wire::ReplicaReports, Error> {
        let ask = AskReport {
            log: true,
            ..AskReport::default()
        };
        self.reports(&request.replica, ask).await
    }

    fn replicas_to_report(&self) -> Vec<Record> {
        let mut records = cluster::replicas(&self.replica().view());
        records.retain(|record| record.status() != ReplicaStatus::Removed);
        records
    }

    async fn reports(&self, selector: &str, ask: AskReport) -> Result<wire::ReplicaReports, Error> {
        let (mut records, selector) = (self.replicas_to_report(), selector.trim());
        if !selector.is_empty() {
            let by_name = records
                .iter()
                .find(|record| record.name.eq_ignore_ascii_case(selector));
            let id = by_name.map(|record| record.id).or(selector.parse().ok());
            records.retain(|record| Some(record.id) == id);
            if records.is_empty() {
                return Err(Error::not_found("replica", selector));
            }
        }
        let replicas = join_all(records.into_iter().map(|record| self.report_of(record, &ask))).await;
        Ok(wire::ReplicaReports { replicas })
    }

    async fn report_of(&self, record: Record, ask: &AskReport) -> wire::ReplicaReport {
        let report = if record.id == self.replica_id() {
            self.own_report(ask).await
        } else {
            let limit = if *ask == AskReport::default() {
                QUICK
            } else {
                PATIENT
            };
            match self.ask_within(record.id, Call::Report(ask.clone()), limit).await {
                Ok(Answer::Report(report)) => *report,
                Ok(_) => missing("it sent an unexpected response"),
                Err(problem) => missing(problem),
            }
        };
        wire::ReplicaReport {
            id: record.id,
            name: record.name,
            ..report
        }
    }

    async fn ask_within(&self, to: u64, call: Call, limit: Duration) -> Result<Answer, String> {
        let answer = platform::timeout(limit, self.call_peer(to, call, limit)).await;
        answer
            .unwrap_or(Err(PeerError::Timeout(limit)))
            .map_err(|error| match error {
                PeerError::Refused {
                    refusal: Refusal::Unsupported,
                    ..
                } => "it runs an older release".to_owned(),
                other => other.to_string(),
            })
    }

    pub(crate) async fn own_report(&self, ask: &AskReport) -> wire::ReplicaReport {
        let Some(process) = self.process().get().and_then(Weak::upgrade) else {
            return missing("it is starting or stopping");
        };
        if let Some(level) = &ask.level {
            // Log before the change, because the new level may suppress this line.
            tracing::warn!(to = level, by = ask.actor, "an operator changes the log level");
            if let Err(problem) =
                process.set_log_level(level, bounded_wait(ask.ttl_ms, LEVEL_TTL, LEVEL_TTL_MAX))
            {
                return missing(problem);
            }
        }
        let mut report = wire::ReplicaReport {
            vitals: Some(process.vitals()),
            ..wire::ReplicaReport::default()
        };
        if ask.metrics {
            let process = process.clone();
            report.metrics = platform::blocking(move || process.metrics()).await;
        }
        if ask.log {
            (report.log, report.settings) = (process.log(), process.settings());
        }
        if ask.links {
            let mut others = self.replicas_to_report();
            others.retain(|record| record.id != self.replica_id());
            report.links = join_all(others.into_iter().map(|record| self.probe_link(record.id))).await;
        }
        report
    }

    /// Measures round trip and clock offset to a peer with status requests, which every release supports.
    async fn probe_link(&self, to: u64) -> wire::PeerLink {
        let (mut answers, mut problem) = (Vec::new(), String::new());
        for _ in 0..PROBES {
            let (sent_ms, watch) = (platform::wall_ms(), platform::Stopwatch::start());
            match self.ask_within(to, Call::Status(AskStatus {}), QUICK).await {
                Ok(Answer::Status(status)) => {
                    let halfway = sent_ms + watch.elapsed_ms() / 2;
                    answers.push((
                        watch.elapsed(),
                        status.wall_ms.wrapping_sub(halfway).cast_signed(),
                    ));
                }
                Ok(_) => problem = "it sent an unexpected response".to_owned(),
                Err(cause) => problem = cause,
            }
        }
        let (round_trip, clock_offset_ms) = answers.iter().min().copied().unwrap_or_default();
        wire::PeerLink {
            to,
            problem: if answers.is_empty() {
                problem
            } else {
                String::new()
            },
            round_trip_us: u64::try_from(round_trip.as_micros()).unwrap_or(u64::MAX),
            clock_offset_ms,
        }
    }
}

fn missing(problem: impl Into<String>) -> wire::ReplicaReport {
    wire::ReplicaReport {
        problem: problem.into(),
        ..wire::ReplicaReport::default()
    }
}

/// Validates a user's log level and returns the log filter. Otherwise a typo would be taken as a module name.
fn read_level(text: &str) -> Result<String, Error> {
    let refuse = |cause: String| {
        Error::invalid(
            "level",
            cause,
            "give error, warn, info, debug or trace, or a list like info,palyra_replica=debug",
        )
    };
    if text.len() > LEVEL_LEN_MAX {
        return Err(refuse(format!("it is longer than {LEVEL_LEN_MAX} bytes")));
    }
    let (text, mut parts) = (text.to_ascii_lowercase(), Vec::new());
    for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let (module, level) = part
            .split_once('=')
            .map_or((None, part), |(module, level)| (Some(module), level));
        let level = match level.trim() {
            "warning" => "warn",
            level @ ("off" | "error" | "warn" | "info" | "debug" | "trace") => level,
            other => return Err(refuse(format!("{other:?} is no level"))),
        };
        let is_path = |module: &str| {
            module.starts_with(|c: char| c.is_ascii_alphabetic())
                && module
                    .chars()
                    .all(|c| c.is_ascii_alphanumeric() || "_-:".contains(c))
        };
        parts.push(match module.map(str::trim) {
            None => level.to_owned(),
            Some(module) if is_path(module) => format!("{}={level}", module.replace('-', "_")),
            Some(module) => return Err(refuse(format!("{module:?} is not a module name"))),
        });
    }
    // Add a default level, because a filter that lists only modules would hide even the errors of all other modules.
    if !parts.is_empty() && parts.iter().all(|part| part.contains('=')) {
        parts.insert(0, "info".to_owned());
    }
    Ok(parts.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_level_is_normalised_and_typos_are_rejected() {
        for (typed, filter) in [
            (" DEBUG\r\n", "debug"),
            ("Warning, h2 = off,", "warn,h2=off"),
            ("palyra-replica::log=trace", "info,palyra_replica::log=trace"),
            ("", ""),
        ] {
            assert_eq!(read_level(typed).unwrap(), filter);
        }
        for typed in ["degub", "=debug", "h2=", "[a{b}]=debug", &"info,".repeat(300)] {
            assert!(read_level(typed).is_err(), "{typed}");
        }
    }
}
