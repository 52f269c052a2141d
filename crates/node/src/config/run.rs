//! [`RunConfig`]: the parameters of one run of the agent, and of its roles.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use crate::config::options::Options;
use crate::data_dir::KnownReplica;

/// How long to wait for a stopping agent before SIGKILL. The agent needs up to 5 s, plus 60 s for a worker's tools.
pub const STOP_WAIT: Duration = Duration::from_secs(75);

/// The parameters of [`crate::run()`].
#[derive(Debug, Clone, Default)]
pub struct RunConfig {
    /// The node's data directory; see [`crate::data_dir::default_dir`].
    pub data_dir: PathBuf,
    /// Options that extend `node.toml`. They are saved for the next start.
    pub options: Options,
    /// Additional replica addresses to try; see [`crate::network::seeds::replicas_at`].
    pub replicas: Vec<KnownReplica>,
    /// If set, the node must run as a worker.
    pub worker: Option<WorkerConfig>,
    /// If set, the node also runs an egress proxy.
    pub proxy: Option<ProxyConfig>,
    /// Set by [`crate::service::start`]. The agent starts a new session (`setsid`) so that it outlives the terminal.
    pub detached: bool,
}

/// Where to find the worker's configuration and its warden program.
#[derive(Debug, Clone, Default)]
pub struct WorkerConfig {
    /// The worker's configuration file. Default: `[worker]` in `node.toml`.
    pub file: Option<PathBuf>,
    /// The command that starts a warden. Default: the running executable.
    pub warden: Option<palyra_worker::warden::supervise::Program>,
}

/// How a node serves as an egress proxy.
#[derive(Debug, Clone)]
pub struct ProxyConfig {
    /// The address to listen on.
    pub listen: SocketAddr,
    /// `host:port` that workers connect to.
    pub advertise: String,
    /// Root CAs for upstream servers, in addition to the system's, as PEM.
    pub roots: String,
}
