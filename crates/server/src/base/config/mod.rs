//! Loads and validates a replica's configuration file, `palyrad.toml`, as a [`Config`].
//!
//! An unknown key, an out-of-range value or an invalid address is rejected with its file, line and key. Everything
//! except the replica's identity has a default, and every duration and size has bounds. The file holds no secrets (they
//! are separate files in the data directory) and no replicated settings.

mod addresses;
mod blobs;
mod environment;
mod explain;
mod http;
mod kek;
mod oidc;
mod public;
mod quantity;
mod quic;
mod reload;
mod search;
mod upgrade;

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use palyra_pki::{TrustDomain, identity, layout};
use serde::Deserialize;

pub(crate) use addresses::{Addresses, resolve};
pub(crate) use blobs::BlobsSection;
pub(crate) use environment::Environment;
use http::HttpSection;
use kek::KekSection;
pub(crate) use oidc::{ClientAuthMethod, OidcSection, https_url};
use quantity::{Count, Size, Span};
use quic::QuicSection;
pub(crate) use search::SearchSection;
pub(crate) use upgrade::UpgradeSection;

/// The maximum size of a configuration file in bytes.
const MAX_FILE: u64 = 256 * 1024;

/// The example configuration file, which lists every key with its default value, commented out.
pub(crate) const DEFAULTS: &str = include_str!("../../../../../packaging/palyrad.toml");

/// The contents of `palyrad.toml`, plus the options from the command line.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Config {
    /// The replica's identity.
    pub(crate) replica: ReplicaSection,
    /// The addresses to listen on.
    #[serde(default)]
    pub(crate) listen: ListenSection,
    /// The addresses that other machines use to reach this replica.
    #[serde(default)]
    pub(crate) advertise: AdvertiseSection,
    /// Limits on connections and messages.
    #[serde(default)]
    pub(crate) limits: LimitsSection,
    /// Limits for the QUIC listener.
    #[serde(default)]
    pub(crate) quic: QuicSection,
    /// Settings of the HTTP API and console.
    #[serde(default)]
    pub(crate) http: HttpSection,
    /// Single sign-on settings, if configured.
    pub(crate) oidc: Option<OidcSection>,
    /// Timeouts and intervals.
    #[serde(default)]
    pub(crate) timers: TimersSection,
    /// Certificate lifetimes.
    #[serde(default)]
    pub(crate) certificates: CertificatesSection,
    /// Raft timing and log compaction.
    #[serde(default)]
    pub(crate) raft: RaftSection,
    /// The source of the key encryption key.
    #[serde(default)]
    pub(crate) kek: KekSection,
    /// The full-text index.
    #[serde(default)]
    pub(crate) search: SearchSection,
    /// The blob directory.
    #[serde(default)]
    pub(crate) blobs: BlobsSection,
    /// The pinned feature level.
    #[serde(default)]
    pub(crate) upgrade: UpgradeSection,
    /// The log level and format.
    #[serde(default)]
    pub(crate) log: LogSection,
    /// Additional peer addresses from `--peers`.
    #[serde(skip)]
    pub(crate) peers: Vec<String>,
    /// Set by `--restored`: all replicas were restored from copies.
    #[serde(skip)]
    pub(crate) restored: bool,
    /// The callbacks to run after a configuration reload.
    #[serde(skip)]
    pub(crate) hooks: reload::Hooks,
}

/// The replica's identity, written by `palyra cluster init` or `palyrad join`.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ReplicaSection {
    /// The replica's id. The cluster assigns it and never reuses it.
    pub(crate) id: u64,
    /// The replica's name.
    pub(crate) name: String,
    /// The id of the cluster that the replica belongs to.
    pub(crate) cluster_id: String,
    /// The cluster's new id, if it was restored from a backup.
    pub(crate) restored_as: Option<String>,
    /// The cluster's trust domain.
    pub(crate) trust_domain: String,
    /// The data directory, relative to the configuration file. Default: that file's directory.
    #[serde(default = "here")]
    pub(crate) data_dir: PathBuf,
}

impl ReplicaSection {
    /// Returns the cluster's current id, which also identifies the Raft group.
    pub(crate) fn present_id(&self) -> &str {
        self.restored_as.as_ref().unwrap_or(&self.cluster_id)
    }
}

fn here() -> PathBuf {
    PathBuf::from(".")
}

/// The `[listen]` section: the addresses that the replica binds to.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct ListenSection {
    /// The host for all listeners except metrics.
    pub(crate) host: String,
    /// The first of six consecutive ports.
    pub(crate) base_port: u16,
    /// The `host:port` for nodes and operators.
    pub(crate) node: Option<String>,
    /// The `host:port` for enrolment.
    pub(crate) enrol: Option<String>,
    /// The `host:port` for other replicas.
    pub(crate) peers: Option<String>,
    /// The `host:port` for metrics and health checks. Default: loopback.
    pub(crate) metrics: Option<String>,
    /// The UDP `host:port` for nodes that use QUIC, or [`OFF`].
    pub(crate) quic: Option<String>,
    /// The `host:port` for the HTTP API, or [`OFF`].
    pub(crate) http: Option<String>,
    /// The `host:port` that serves nodes, operators, enrolment and HTTP together. Default: [`OFF`].
    pub(crate) public: Option<String>,
    /// The addresses and networks of load balancers whose PROXY header is believed.
    pub(crate) proxy_protocol_from: Vec<String>,
}

/// The address value that disables a listener.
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
            public: None,
            proxy_protocol_from: Vec::new(),
        }
    }
}

/// The `[advertise]` section: the addresses that other machines use to reach this replica.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct AdvertiseSection {
    /// The advertised host name or address. Default: the listen address.
    pub(crate) host: Option<String>,
    /// The advertised `host:port` for nodes and operators.
    pub(crate) node: Option<String>,
    /// The advertised `host:port` for enrolment.
    pub(crate) enrol: Option<String>,
    /// The advertised `host:port` for other replicas.
    pub(crate) peers: Option<String>,
    /// The advertised `host:port` for metrics and health checks.
    pub(crate) metrics: Option<String>,
    /// The advertised `host:port` for nodes that use QUIC.
    pub(crate) quic: Option<String>,
    /// The advertised `host:port` for the HTTP API and console.
    pub(crate) http: Option<String>,
    /// The advertised `host:port` of the public port, of its load balancer, or of a proxy for the HTTP listener.
    pub(crate) public: Option<String>,
}

/// The `[limits]` section: limits on connections and messages.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct LimitsSection {
    /// The maximum number of connections per listener.
    pub(crate) connections: Count<16, 1_000_000>,
    /// The maximum number of connections per listener from one source address.
    pub(crate) connections_per_source: Count<4, 1_000_000>,
    /// The maximum number of concurrent TLS handshakes per listener.
    pub(crate) handshakes: Count<4, 10_000>,
    /// The maximum number of concurrent streams per connection.
    pub(crate) streams_per_connection: Count<8, 10_000>,
    /// The maximum message size on the node and enrolment listeners.
    pub(crate) message: Size<{ 640 << 10 }, { 64 << 20 }>,
    /// The maximum number of node sessions.
    pub(crate) sessions: Count<16, 100_000>,
    /// The maximum number of node sessions being attached concurrently.
    pub(crate) attaches: Count<1, 4_096>,
    /// The maximum number of nodes waiting to attach a session.
    pub(crate) attach_queue: Count<1, 100_000>,
    /// How many nodes a second are asked to connect again, when more are waiting.
    pub(crate) connect_rate: Count<100, 100_000>,
}

impl Default for LimitsSection {
    fn default() -> LimitsSection {
        const DEFAULT: LimitsSection = LimitsSection {
            connections: Count::of(65_536),
            connections_per_source: Count::of(4_096),
            handshakes: Count::of(256),
            streams_per_connection: Count::of(256),
            message: Size::bytes(1 << 20),
            sessions: Count::of(60_000),
            attaches: Count::of(128),
            attach_queue: Count::of(32_768),
            connect_rate: Count::of(1_000),
        };
        DEFAULT
    }
}

/// The `[timers]` section: timeouts and intervals.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct TimersSection {
    /// The TLS handshake timeout.
    pub(crate) handshake: Span<100, 60_000>,
    /// The interval between keep-alive pings on an idle connection.
    pub(crate) keepalive: Span<1_000, 600_000>,
    /// A connection is closed if a keep-alive ping is not acknowledged within this time.
    pub(crate) keepalive_timeout: Span<500, 120_000>,
    /// How often a node sends a heartbeat. Unless this or the timeout is set, idle nodes get longer times.
    pub(crate) heartbeat: Option<Span<200, 600_000>>,
    /// If a node sends nothing for this long, its session closes and the node becomes suspect.
    pub(crate) heartbeat_timeout: Option<Span<1_000, 3_600_000>>,
    /// How often a node on a metered link sends a heartbeat. The bound is below the TCP keep-alive time.
    pub(crate) metered_heartbeat: Span<200, 280_000>,
    /// A replica stops serving nodes after this long without contact with a quorum.
    pub(crate) max_staleness: Span<1_000, 60_000>,
    /// The leader closes a replica's node sessions after this long without contact with that replica.
    pub(crate) replica_lost_after: Span<1_000, 600_000>,
    /// The leader gives a voter's vote to a spare after this long without contact with that voter.
    pub(crate) replace_after: Span<2_000, 604_800_000>,
    /// The time limit for a graceful shutdown.
    pub(crate) shutdown: Span<500, 120_000>,
    /// How much of the shutdown time is spent gradually asking nodes to disconnect.
    pub(crate) drain: Span<0, 110_000>,
    /// How long the set of replicas must be stable before sessions are evened out. 0 means never.
    pub(crate) balance_after: Span<0, 86_400_000>,
    /// The interval between two checks that this replica could start again.
    pub(crate) self_check: Span<100, 86_400_000>,
    /// How often a restored cluster dials its former replicas. 0 means never.
    pub(crate) predecessor_check: Span<0, 60_000>,
    /// A suspect node becomes offline if it does not reconnect within this time.
    pub(crate) suspect_for: Span<1_000, 3_600_000>,
    /// An offline node becomes `gone` after this time, unless it requested another value. 0 means never.
    pub(crate) lost_after: Span<0, 31_622_400_000>,
}

impl TimersSection {
    /// Returns the default timings with the configured heartbeats.
    pub(crate) fn heartbeats(&self) -> palyra_control::Timings {
        let usual = palyra_control::Timings::default();
        let is_fixed = self.heartbeat.is_some() || self.heartbeat_timeout.is_some();
        palyra_control::Timings {
            heartbeat_interval: self.heartbeat.map_or(usual.heartbeat_interval, Span::get),
            heartbeat_timeout: self.heartbeat_timeout.map_or(usual.heartbeat_timeout, Span::get),
            idle_heartbeat: usual.idle_heartbeat.filter(|_| !is_fixed),
            metered_heartbeat: self.metered_heartbeat.get(),
            ..usual
        }
    }
}

impl Default for TimersSection {
    fn default() -> TimersSection {
        const DEFAULT: TimersSection = TimersSection {
            handshake: Span::ms(15_000),
            keepalive: Span::ms(10_000),
            keepalive_timeout: Span::ms(10_000),
            heartbeat: None,
            heartbeat_timeout: None,
            metered_heartbeat: Span::ms(150_000),
            max_staleness: Span::ms(5_000),
            replica_lost_after: Span::ms(5_000),
            replace_after: Span::ms(600_000),
            shutdown: Span::ms(8_000),
            drain: Span::ms(4_000),
            balance_after: Span::ms(30_000),
            self_check: Span::ms(30_000),
            predecessor_check: Span::ms(30_000),
            suspect_for: Span::ms(15_000),
            lost_after: Span::ms(86_400_000),
        };
        DEFAULT
    }
}

/// The minimum certificate lifetime in milliseconds, used only in tests.
const LEAST_MS: u64 = 1_000;
/// An hour, in milliseconds.
const HOUR_MS: u64 = 3_600_000;
/// The minimum certificate lifetime in production, long enough to retry a failed renewal.
const SENSIBLE: Duration = Duration::from_secs(60);

/// The lifetimes of the certificates that this replica issues. All replicas should use the same values.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct CertificatesSection {
    /// The lifetime of node certificates.
    pub(crate) node_validity: Span<LEAST_MS, { 30 * 24 * HOUR_MS }>,
    /// The default lifetime of operator certificates.
    pub(crate) operator_validity: Span<LEAST_MS, { 366 * 24 * HOUR_MS }>,
    /// The lifetime of this replica's own certificate.
    pub(crate) replica_validity: Span<LEAST_MS, { 366 * 24 * HOUR_MS }>,
    /// Allows lifetimes below one minute. For tests only.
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

/// The `[raft]` section. All replicas should use the same values.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct RaftSection {
    /// How often the leader sends a heartbeat.
    pub(crate) heartbeat: Span<20, 5_000>,
    /// The minimum election timeout.
    pub(crate) election_min: Span<100, 30_000>,
    /// The maximum election timeout.
    pub(crate) election_max: Span<200, 60_000>,
    /// A snapshot is made after this many entries.
    pub(crate) snapshot_entries: Count<100, 10_000_000>,
    /// The number of log entries to retain that a snapshot already covers. A replica that lags further gets the
    /// snapshot.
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

/// The `[log]` section. Logs are written to standard error.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct LogSection {
    /// A level, or a filter like `info,palyra_control=debug`.
    pub(crate) level: String,
    /// Whether log lines are text or JSON.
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

/// The format of log lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum LogFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// An invalid configuration. The message names the file, and the line and key if known.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct ConfigError(pub(crate) String);

/// A validation error, as (key, reason).
type Problem = (&'static str, String);

impl Config {
    /// Reads and validates a configuration file, applying overrides from the environment.
    pub(crate) fn load(path: &Path) -> Result<Config, ConfigError> {
        let refuse = |error: std::io::Error| {
            let next = match error.kind() {
                ErrorKind::NotFound => {
                    "; create it with `palyra cluster init --data-dir DIR` or `palyrad join`"
                }
                ErrorKind::PermissionDenied => "; run palyrad as the owner of the data directory",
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

    /// Parses and validates configuration text. `path` is used in messages and to resolve relative paths.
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

    /// Checks the rules that the field types cannot enforce.
    fn check(&self) -> Result<(), Problem> {
        self.check_replica()?;
        if u16::MAX - layout::METRICS_PORT < self.listen.base_port || self.listen.base_port < 1024 {
            let cause = format!("{} is out of range; use 1024 to 65530", self.listen.base_port);
            return Err(("listen.base_port", cause));
        }
        self.check_listeners()?;
        self.check_reachable()?;
        self.check_public()?;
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
                "a lifetime under one minute is only for tests; set certificates.short_lives = true to allow it",
            )?;
        }
        need(
            timers.heartbeats().heartbeat_timeout >= 2 * timers.heartbeats().heartbeat_interval,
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
            return Err((
                "replica.id",
                "0 is not a valid replica id; ids start at 1".to_owned(),
            ));
        }
        if !identity::is_name(name) {
            return Err((
                "replica.name",
                format!("{name:?} is not a valid name; use a-z, 0-9, '.', '-', '_'"),
            ));
        }
        if !identity::is_ulid(cluster_id) {
            return Err(("replica.cluster_id", format!("{cluster_id:?} is not a ULID")));
        }
        TrustDomain::new(trust_domain).map_err(|error| ("replica.trust_domain", error.to_string()))?;
        Ok(())
    }
}

/// Returns whether the text is a log level, or a comma-separated list of levels and `target=level` pairs.
fn is_level(text: &str) -> bool {
    const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];
    text.split(',')
        .all(|part| LEVELS.contains(&part.rsplit_once('=').map_or(part, |(_, level)| level).trim()))
}

#[cfg(test)]
mod tests;
