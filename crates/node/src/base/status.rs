//! [`AgentStatus`] and its parts, which the layers above fill in.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// The status that a running agent reports on its socket.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentStatus {
    /// The process id.
    pub pid: u32,
    /// The time since the agent started.
    pub uptime_ms: u64,
    /// The node's id.
    pub device_id: String,
    /// The node's name as last reported by the cluster. Before the first connection, it is the name used for pairing.
    pub name: String,
    /// `connected`, `connecting`, `stopping`; `restarting` in the result of a restart inside a job.
    pub state: String,
    /// The replica that holds the session; 0 when none.
    pub replica_id: u64,
    /// The address of the connected replica, or of the one being tried.
    pub endpoint: String,
    /// The session's epoch; 0 when none.
    pub epoch: u64,
    /// The session's transport: `quic`, `stream` (gRPC) or `poll`.
    pub transport: String,
    /// The way to the replica: `quic`, `tcp`, `proxy` or `websocket`.
    #[serde(default)]
    pub way: String,
    /// The `HOST:PORT` of the HTTP proxy that the session goes through, or empty.
    #[serde(default)]
    pub proxy: String,
    /// The way in use and why the better ones failed. Empty if the agent uses the transport that it prefers.
    #[serde(default)]
    pub fallback: String,
    /// The link and its traffic.
    #[serde(default)]
    pub link: LinkStatus,
    /// When the last message from a replica arrived (Unix ms), or 0 if none has.
    pub last_heard_at_ms: u64,
    /// The ids of jobs that are running or waiting for a slot.
    pub running: Vec<String>,
    /// The ids of jobs that are waiting for the local user's decision.
    pub mediation: Vec<String>,
    /// Results that the control plane hasn't accepted yet.
    pub unreported: Vec<String>,
    /// The names of the node's capabilities.
    pub capabilities: Vec<String>,
    /// Capabilities whose program was not executable at the last start or reload, each with the reason.
    #[serde(default)]
    pub obstacles: Vec<String>,
    /// Why the last reload changed nothing. Empty if it succeeded.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reload_error: String,
    /// Why the cluster lacks input schemas of this node. Empty if it has them all.
    #[serde(default)]
    pub schema_warning: String,
    /// The node's MCP servers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mcp: Vec<ServerStatus>,
    /// The list of trusted keys or its problem, as of the last start, reload or installation. Empty if there is none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub trusted_keys: String,
    /// The bundles that this machine has or had.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub bundles: Vec<BundleStatus>,
    /// Hex SHA-256 of the certificate in use.
    pub fingerprint: String,
    /// When the certificate expires (Unix ms).
    pub not_after_ms: u64,
    /// The number of certificate renewals that the cluster has accepted.
    #[serde(default)]
    pub renewals: u64,
    /// The time of the last successful renewal (Unix ms), or 0 if there was none since startup.
    #[serde(default)]
    pub renewed_at_ms: u64,
    /// The last renewal's error, or empty if it succeeded.
    #[serde(default)]
    pub certificate_problem: String,
    /// The last failure, empty when none.
    pub last_error: String,
    /// The worker's admission state and number of leases. Empty if the node is not a worker.
    #[serde(default)]
    pub worker: String,
}

/// The agent's link, and its traffic since the agent started.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkStatus {
    /// `standard` or `metered`. Empty for an agent of an earlier release.
    pub kind: String,
    /// The time between the heartbeats of an idle session; 0 before the first session.
    pub heartbeat_interval_ms: u64,
    /// The measured round trip; 0 if there is no measurement yet.
    pub round_trip_ms: u32,
    /// The bytes sent, with estimated IP headers.
    pub sent_bytes: u64,
    /// The bytes received, with estimated IP headers.
    pub received_bytes: u64,
    /// Why the link does not save traffic as configured. Empty if it does.
    pub warning: String,
    /// The owner's limit on file transfers in bytes per second, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transfer_rate: Option<u64>,
}

/// The state of one server, as `palyra node status` and `system.health` show it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerStatus {
    /// The server's name in the capability file.
    pub name: String,
    /// `starting`, `running`, or `down` while it waits for its next start.
    pub state: String,
    /// The number of tools that are offered.
    pub tools: usize,
    /// How often the server has failed since the agent started.
    pub failures: u64,
    /// The cause of the last failure. Empty if there was none.
    pub last_failure: String,
    /// Selected tools that are not offered, and schemas that were shortened.
    pub warnings: Vec<String>,
}

/// An installed bundle.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BundleStatus {
    /// The bundle's name.
    pub name: String,
    /// The installed version. Empty if the bundle was removed.
    pub version: String,
    /// Whether that version is still on trial. `previous` is then the last healthy one.
    pub on_trial: bool,
    /// The kept version. Empty if there is none.
    pub previous: String,
    /// The highest version that this machine has had.
    pub highest: String,
    /// The directory with its files.
    pub dir: PathBuf,
    /// The capabilities that it declares. An MCP server appears as `NAME.*`.
    pub capabilities: Vec<String>,
    /// The tools that it declares for a worker.
    pub tools: Vec<String>,
    /// The units of its services.
    pub services: Vec<String>,
    /// Why the agent does not offer it, with the next step. Empty if it does.
    pub problem: String,
    /// `working`, `failing`, `stopped` or `unknown`. Empty if no running agent has a version to look at.
    pub health: String,
    /// Why it is not working, or the step that the agent keeps retrying.
    pub cause: String,
}
