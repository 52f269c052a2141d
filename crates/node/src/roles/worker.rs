//! Starts the worker role (`palyra_worker`) if the node is configured for it.

use std::path::Path;

use palyra_host::error::{Error, Kind, Result};
use palyra_worker::config::Config;
use palyra_worker::warden::supervise::Program;
use palyra_worker::{LeaseManager, Wardens};

use crate::bundles::{Keys, with_tools};
use crate::config::run::RunConfig;
use crate::data_dir::{DataDir, NodeConfig};
use crate::roles::egress;

/// Reads the worker configuration from `file`, or else from `[worker]` in `node.toml`, and adds the tools of the
/// installed bundles, as an agent with the options of the last start would.
///
/// Errors: neither exists, or the configuration is invalid.
pub fn configuration(data: &DataDir, file: Option<&Path>) -> Result<Config> {
    let config = match file {
        Some(file) => Config::read(file)?,
        None => data.config()?.worker.ok_or_else(|| no_worker(data))?,
    };
    let (owners, options) = (data.config(), crate::config::options::remembered(data.dir()));
    let keys = Keys::of(
        data.dir(),
        &owners.unwrap_or_default(),
        &options.unwrap_or_default(),
    );
    // The caller may be another user than the agent's, and only describes the worker.
    Ok(with_tools(config, data, &keys.unguarded()))
}

/// Reads the worker configuration `file`. If `data_dir` holds a node, adds the tools of its bundles.
///
/// Errors: the configuration is invalid.
pub fn read(data_dir: &Path, file: &Path) -> Result<Config> {
    match DataDir::open(data_dir) {
        Ok(data) => configuration(&data, Some(file)),
        Err(_) => Config::read(file),
    }
}

fn no_worker(data: &DataDir) -> Error {
    let file = data.dir().join("node.toml");
    let message = format!("{} has no [worker], and no file was given", file.display());
    let next =
        "describe the worker as in docs/guides/workers.md, then: palyra worker run --config worker.toml";
    Error::new(Kind::Usage, "N1001", message, next)
}

/// Tests the sandbox as a starting worker does, but in a scratch directory, so that a running agent keeps its leases.
///
/// Errors: those that would stop the worker at start-up, such as N1006.
pub fn test_sandbox(data: &DataDir, config: Config) -> Result<()> {
    let id = palyra_client::new_ulid();
    let scratch = data.dir().join(format!("trial-{id}"));
    palyra_worker::files::make_dir(&scratch)?;
    let wardens = Box::new(Wardens(Program::this()));
    let tested = palyra_worker::open(&scratch, config, &id, wardens, egress::uplink(data)).map(drop);
    // A leftover directory is harmless, and must not hide the result of the test.
    let _ = std::fs::remove_dir_all(&scratch);
    tested
}

/// Opens the lease manager if this node is a worker. Leases left by an earlier process are cleaned up first.
pub(crate) fn open(
    data: &DataDir,
    node: &NodeConfig,
    run: &RunConfig,
    device_id: &str,
) -> Result<Option<LeaseManager>> {
    let asked = run.worker.as_ref();
    let config = match (asked.and_then(|asked| asked.file.as_deref()), &node.worker) {
        (Some(file), _) => Config::read(file)?,
        (None, Some(config)) => config.clone(),
        (None, None) if asked.is_some() => return Err(no_worker(data)),
        (None, None) => return Ok(None),
    };
    let config = with_tools(config, data, &Keys::of(data.dir(), node, &run.options));
    let program = asked.and_then(|asked| asked.warden.clone());
    let wardens = Box::new(Wardens(program.unwrap_or_else(Program::this)));
    match palyra_worker::open(data.dir(), config, device_id, wardens, egress::uplink(data)) {
        // Without a sandbox `palyra worker run` fails, but `palyra node run` continues as a plain node.
        Err(error) if error.code == "N1006" && asked.is_none() => {
            tracing::error!(
                code = error.code,
                error.message,
                error.next,
                "this node cannot be a worker"
            );
            Ok(None)
        }
        opened => opened.map(Some),
    }
}

/// Waits for the worker's next messages to send. Never completes if the node is not a worker. Cancel safe.
pub(crate) async fn next(
    manager: &mut Option<LeaseManager>,
) -> Vec<palyra_proto::node::v1::node_message::Body> {
    match manager {
        Some(manager) => manager.next().await,
        None => std::future::pending().await,
    }
}
