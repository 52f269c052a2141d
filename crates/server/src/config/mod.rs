//! The configuration file of a replica, `palyrad.toml`.
//!
//! What never lives here: secrets (they are in files of the data folder) and anything that the cluster agrees
//! on by its log. Invariants: an unknown key, a value out of bounds or an address that is none is refused
//! with file, line and key; everything but the identity of the replica has a default; every duration and size
//! has bounds.

mod addresses;
mod environment;
mod explain;
mod http;
mod oidc;
mod quantity;
mod quic;
mod reload;
mod search;

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use palyra_pki::{TrustDomain, identity, layout};
use serde::Deserialize;

pub(crate) use addresses::{Addresses, resolve};
pub(crate) use environment::Environment;
use http::HttpSection;
pub(crate) use oidc::{ClientAuthMethod, OidcSection, https_url};
use quantity::{Count, Size, Span};
use quic::QuicSection;
pub(crate) use search::SearchSection;

/// A configuration file is at most this many bytes.
const MAX_FILE: u64 = 256 * 1024;

/// Every key with its default, commented out.
pub(crate) const DEFAULTS: &str = include_str!("../../../../packaging/palyrad.toml");

/// The whole file.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Config {
    /// Who this replica is.
    pub(crate) replica: ReplicaSection,
    /// Where it listens.
    #[serde(default)]
    pub(crate) listen: ListenSection,
    /// Where others reach it.
    #[serde(default)]
    pub(crate) advertise: AdvertiseSection,
    /// Bounds of connections and messages.
    #[serde(default)]
    pub(crate) limits: LimitsSection,
    /// Bounds of QUIC.
    #[serde(default)]
    pub(crate) quic: QuicSection,
    /// What the API shows.
    #[serde(default)]
    pub(crate) http: HttpSection,
    /// The company sign-in, if there is one.
    pub(crate) oidc: Option<OidcSection>,
    /// Times.
    #[serde(default)]
    pub(crate) timers: TimersSection,
    /// How long certificates live.
    #[serde(default)]
    pub(crate) certificates: CertificatesSection,
    /// The Raft group.
    #[serde(default)]
    pub(crate) raft: RaftSection,
    /// The source of the key encryption key.
    #[serde(default)]
    pub(crate) kek: KekSection,
    /// The full-text index.
    #[serde(default)]
    pub(crate) search: SearchSection,
    /// What is logged.
    #[serde(default)]
    pub(crate) log: LogSection,
    /// Where else the other replicas may be; said on the command line.
    #[serde(skip)]
    pub(crate) peers: Vec<String>,
    /// All replicas were restored from copies; said on the command line.
    #[serde(skip)]
    pub(crate) restored: bool,
    /// The parts of the replica that follow a reload.
    #[serde(skip)]
    pub(crate) hooks: reload::Hooks,
}

/// Who this replica is; written by `palyra cluster init` and `palyrad join`.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ReplicaSection {
    /// Given by the cluster, never reused.
    pub(crate) id: u64,
    /// Its name.
    pub(crate) name: String,
    /// The cluster that it belongs to.
    pub(crate) cluster_id: String,
    /// The id that a restore gave that cluster.
    pub(crate) restored_as: Option<String>,
    /// The cluster's trust domain.
    pub(crate) trust_domain: String,
    /// Where its files are, relative to the configuration file; that file's folder when absent.
    #[serde(default = "here")]
    pub(crate) data_dir: PathBuf,
}

impl ReplicaSection {
    /// The id of the Raft group.
    pub(crate) fn present_id(&self) -> &str {
        self.restored_as.as_ref().unwrap_or(&self.cluster_id)
    }
}

/// The source of the key encryption key.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct KekSection {
    /// A program and its arguments, which prints one or more key files; empty: `kek.key` in the data folder.
    pub(crate) command: Vec<String>,
}

fn here() -> PathBuf {
    PathBuf::from(".")
}

/// Where it listens.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct ListenSection {
    /// Address of all listeners but metrics.
    pub(crate) host: String,
    /// First of six ports.
    pub(crate) base_port: u16,
    /// Nodes and operators; `host:port`.
    pub(crate) node: Option<String>,
    /// Enrolment.
    pub(crate) enrol: Option<String>,
    /// Other replicas.
    pub(crate) peers: Option<String>,
    /// Metrics and health; loopback unless set.
    pub(crate) metrics: Option<String>,
    /// Nodes over QUIC (UDP); [`OFF`] for none.
    pub(crate) quic: Option<String>,
    /// The HTTP API; [`OFF`] for none.
    pub(crate) http: Option<String>,
}

/// What stands in place of the address of a listener that there is to be none of.
pub(crate) const OFF: &str = "off";

impl Default for ListenSection {
    fn default() -> ListenSection {
        ListenSection {
            host: "127.0.0.1".to_owned(),
            base_port: layout::BASE_PORT,
            node: None,
            enrol: None,
            peers: None,
            metrics: None,
            quic: None,
            http: None,
        }
    }
}

/// Where others reach it.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct AdvertiseSection {
    /// Host name or address; the listen address when absent.
    pub(crate) host: Option<String>,
    /// Nodes and operators; `host:port`.
    pub(crate) node: Option<String>,
    /// Enrolment.
    pub(crate) enrol: Option<String>,
    /// Other replicas.
    pub(crate) peers: Option<String>,
    /// Metrics and health.
    pub(crate) metrics: Option<String>,
    /// Nodes over QUIC.
    pub(crate) quic: Option<String>,
    /// The API and the console.
    pub(crate) http: Option<String>,
}

/// Bounds of connections and messages.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct LimitsSection {
    /// Connections per listener.
    pub(crate) connections: Count<16, 1_000_000>,
    /// Connections per listener from one address.
    pub(crate) connections_per_source: Count<4, 1_000_000>,
    /// Handshakes that may be under way on a listener.
    pub(crate) handshakes: Count<4, 10_000>,
    /// Streams that may be open on one connection.
    pub(crate) streams_per_connection: Count<8, 10_000>,
    /// Largest message on the node and enrolment listeners.
    pub(crate) message: Size<{ 640 << 10 }, { 64 << 20 }>,
    /// Sessions of nodes.
    pub(crate) sessions: Count<16, 100_000>,
    /// Attaches that are under way at one time.
    pub(crate) attaches: Count<1, 4_096>,
    /// Nodes that wait for their turn to be attached.
    pub(crate) attach_queue: Count<1, 100_000>,
}

impl Default for LimitsSection {
    fn default() -> LimitsSection {
        const DEFAULT: LimitsSection = LimitsSection {
            connections: Count::of(16_384),
            connections_per_source: Count::of(4_096),
            handshakes: Count::of(256),
            streams_per_connection: Count::of(256),
            message: Size::bytes(1 << 20),
            sessions: Count::of(20_000),
            attaches: Count::of(128),
            attach_queue: Count::of(16_384),
        };
        DEFAULT
    }
}

/// Times.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct TimersSection {
    /// A TLS handshake must be done within this.
    pub(crate) handshake: Span<100, 60_000>,
    /// An idle connection is asked for a sign of life this often.
    pub(crate) keepalive: Span<1_000, 600_000>,
    /// It is closed when no sign comes within this.
    pub(crate) keepalive_timeout: Span<500, 120_000>,
    /// How often a node sends a heartbeat.
    pub(crate) heartbeat: Span<200, 600_000>,
    /// The session of a node that sends nothing for this long ends: the node is suspect.
    pub(crate) heartbeat_timeout: Span<1_000, 3_600_000>,
    /// A replica that had no contact with a quorum for this long serves no node.
    pub(crate) max_staleness: Span<1_000, 60_000>,
    /// The sessions of a replica that the leader has not heard of for this long are ended.
    pub(crate) replica_lost_after: Span<1_000, 600_000>,
    /// How long a stop may take.
    pub(crate) shutdown: Span<500, 120_000>,
    /// Over how much of it the goodbyes to nodes are spread.
    pub(crate) drain: Span<0, 110_000>,
    /// A suspect node that does not come back within this is offline.
    pub(crate) suspect_for: Span<1_000, 3_600_000>,
    /// A node that is offline for this long is gone, unless it asked for another time; 0: never.
    pub(crate) lost_after: Span<0, 31_622_400_000>,
}

impl Default for TimersSection {
    fn default() -> TimersSection {
        const DEFAULT: TimersSection = TimersSection {
            handshake: Span::ms(5_000),
            keepalive: Span::ms(10_000),
            keepalive_timeout: Span::ms(10_000),
            heartbeat: Span::ms(2_000),
            heartbeat_timeout: Span::ms(7_000),
            max_staleness: Span::ms(5_000),
            replica_lost_after: Span::ms(5_000),
            shutdown: Span::ms(8_000),
            drain: Span::ms(4_000),
            suspect_for: Span::ms(15_000),
            lost_after: Span::ms(86_400_000),
        };
        DEFAULT
    }
}

/// A second, in milliseconds: the least that a certificate may live.
const LEAST_MS: u64 = 1_000;
/// An hour, in milliseconds.
const HOUR_MS: u64 = 3_600_000;
/// The least that a certificate may live in production: long enough for a renewal that fails to be tried again.
const SENSIBLE: Duration = Duration::from_secs(60);

/// How long certificates live that this replica signs. All replicas should have the same values.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct CertificatesSection {
    /// Of nodes.
    pub(crate) node_validity: Span<LEAST_MS, { 30 * 24 * HOUR_MS }>,
    /// Of operators, when nothing else is asked for.
    pub(crate) operator_validity: Span<LEAST_MS, { 366 * 24 * HOUR_MS }>,
    /// Of this replica itself.
    pub(crate) replica_validity: Span<LEAST_MS, { 366 * 24 * HOUR_MS }>,
    /// Allows less than a minute: for tests.
    pub(crate) short_lives: bool,
}

impl Default for CertificatesSection {
    fn default() -> CertificatesSection {
        const DEFAULT: CertificatesSection = CertificatesSection {
            node_validity: Span::ms(24 * HOUR_MS),
            operator_validity: Span::ms(30 * 24 * HOUR_MS),
            replica_validity: Span::ms(30 * 24 * HOUR_MS),
            short_lives: false,
        };
        DEFAULT
    }
}

/// The Raft group. All replicas should have the same values.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct RaftSection {
    /// How often the leader sends a heartbeat.
    pub(crate) heartbeat: Span<20, 5_000>,
    /// Shortest time without a heartbeat after which a replica stands for election.
    pub(crate) election_min: Span<100, 30_000>,
    /// Longest time.
    pub(crate) election_max: Span<200, 60_000>,
    /// A snapshot is made after this many entries.
    pub(crate) snapshot_entries: Count<100, 10_000_000>,
    /// So many entries stay in the log behind a snapshot: a replica that is further behind is sent the snapshot.
    pub(crate) log_entries: Count<10, 10_000_000>,
}

impl Default for RaftSection {
    fn default() -> RaftSection {
        const DEFAULT: RaftSection = RaftSection {
            heartbeat: Span::ms(100),
            election_min: Span::ms(450),
            election_max: Span::ms(850),
            snapshot_entries: Count::of(50_000),
            log_entries: Count::of(100_000),
        };
        DEFAULT
    }
}

/// What is logged, to standard error.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct LogSection {
    /// A level, or a filter like `info,palyra_control=debug`.
    pub(crate) level: String,
    /// Lines of text, or JSON.
    pub(crate) format: LogFormat,
}

impl Default for LogSection {
    fn default() -> LogSection {
        LogSection {
            level: "info".to_owned(),
            format: LogFormat::Text,
        }
    }
}

/// The form of a log line.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum LogFormat {
    /// For people.
    #[default]
    Text,
    /// For machines.
    Json,
}

/// Why a configuration is refused; the text names the file, and line and key when one is to blame.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct ConfigError(pub(crate) String);

/// The key that is to blame, and why.
type Problem = (&'static str, String);

impl Config {
    /// Reads and checks a file, with the keys that the environment overrides.
    pub(crate) fn load(path: &Path) -> Result<Config, ConfigError> {
        let refuse = |error: std::io::Error| {
            let next = match error.kind() {
                ErrorKind::NotFound => "; `palyra cluster init --data-dir DIR` or `palyrad join` make it",
                ErrorKind::PermissionDenied => "; run palyrad as the owner of the folder",
                _ => "",
            };
            ConfigError(format!(
                "cannot read the configuration {}: {error}{next}",
                path.display()
            ))
        };
        let text = std::fs::File::open(path).and_then(|file| palyra_host::text::read_from(file, MAX_FILE));
        Self::parse_in(&Environment::of_process()?, &text.map_err(refuse)?, path)
    }

    /// Checks the text of the file at `path`, which messages name and `data_dir` is relative to.
    pub(crate) fn parse(text: &str, path: &Path) -> Result<Config, ConfigError> {
        Self::parse_in(&Environment::default(), text, path)
    }

    fn parse_in(environment: &Environment, text: &str, path: &Path) -> Result<Config, ConfigError> {
        let mut config = environment
            .over(text)
            .map_err(|error| ConfigError(explain::explain(&error, text, path)))?;
        let checked = config.read_addresses().and_then(|()| config.check());
        checked.map_err(|(key, problem)| {
            if let Some((_, variable)) = environment.keys().find(|(set, _)| set == key) {
                return ConfigError(format!("{variable}: {key}: {problem}"));
            }
            let line = explain::line_of(text, key).map_or_else(String::new, |line| format!(":{line}"));
            ConfigError(format!("{}{line}: {key}: {problem}", path.display()))
        })?;
        let folder = path
            .parent()
            .filter(|folder| !folder.as_os_str().is_empty())
            .unwrap_or(Path::new("."));
        config.http.settle(folder);
        if let Some(oidc) = &mut config.oidc {
            oidc.settle(folder);
        }
        let dir = &config.replica.data_dir;
        config.replica.data_dir = if *dir == here() {
            folder.to_owned()
        } else {
            folder.join(dir)
        };
        Ok(config)
    }

    /// What the types can't say.
    fn check(&self) -> Result<(), Problem> {
        self.check_replica()?;
        if u16::MAX - layout::METRICS_PORT < self.listen.base_port || self.listen.base_port < 1024 {
            let cause = format!(
                "{} leaves no room; 1024 to 65530 is allowed",
                self.listen.base_port
            );
            return Err(("listen.base_port", cause));
        }
        self.check_listeners()?;
        self.check_reachable()?;
        self.http.check()?;
        if let Some(oidc) = &self.oidc {
            oidc.check(&self.http.prefix())?;
        }
        let need = |holds: bool, key, rule: &str| {
            if holds {
                Ok(())
            } else {
                Err((key, rule.to_owned()))
            }
        };
        let (timers, raft) = (&self.timers, &self.raft);
        let lives = &self.certificates;
        for (key, life) in [
            ("certificates.node_validity", lives.node_validity.get()),
            ("certificates.operator_validity", lives.operator_validity.get()),
            ("certificates.replica_validity", lives.replica_validity.get()),
        ] {
            need(
                lives.short_lives || life >= SENSIBLE,
                key,
                "less than a minute is for tests; set certificates.short_lives = true if this is one",
            )?;
        }
        need(
            timers.heartbeat_timeout.get() >= 2 * timers.heartbeat.get(),
            "timers.heartbeat_timeout",
            "it must be at least twice timers.heartbeat",
        )?;
        need(
            timers.shutdown.get() > timers.drain.get(),
            "timers.drain",
            "it must be less than timers.shutdown",
        )?;
        need(
            raft.election_min.get() >= 3 * raft.heartbeat.get(),
            "raft.election_min",
            "it must be at least three times raft.heartbeat",
        )?;
        need(
            raft.election_max.get() > raft.election_min.get(),
            "raft.election_max",
            "it must be more than raft.election_min",
        )?;
        need(
            is_level(&self.log.level),
            "log.level",
            "it must be error, warn, info, debug or trace, or a list like info,palyra_replica=debug",
        )
    }

    fn check_replica(&self) -> Result<(), Problem> {
        let ReplicaSection {
            id,
            name,
            cluster_id,
            trust_domain,
            ..
        } = &self.replica;
        if *id == 0 {
            return Err(("replica.id", "0 is no replica id; the first is 1".to_owned()));
        }
        if !identity::is_name(name) {
            return Err((
                "replica.name",
                format!("{name:?} is no name; use a-z, 0-9, '.', '-', '_'"),
            ));
        }
        if !identity::is_ulid(cluster_id) {
            return Err(("replica.cluster_id", format!("{cluster_id:?} is no ULID")));
        }
        TrustDomain::new(trust_domain).map_err(|error| ("replica.trust_domain", error.to_string()))?;
        Ok(())
    }
}

/// A level, or several of `target=level` with commas between.
fn is_level(text: &str) -> bool {
    const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];
    text.split(',')
        .all(|part| LEVELS.contains(&part.rsplit_once('=').map_or(part, |(_, level)| level).trim()))
}

#[cfg(test)]
mod tests;
