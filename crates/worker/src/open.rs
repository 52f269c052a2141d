//! [`open`] starts the worker, and [`Wardens`] runs its leases.

use std::path::Path;
use std::sync::{Arc, Mutex};

use tokio::sync::mpsc;

use crate::attestation::statement;
use crate::egress::uplink::Uplink;
use crate::lease::store;
use crate::output::Output;
use crate::sandbox::{cgroup, kernel, self_test};
use crate::warden::{execute, spec, supervise};
use crate::{Error, LeaseManager, Result, Runner, config, isolation, lease, sandbox, tools};

/// Opens the worker's state in the node's data directory, cleans up leases left by an earlier process, and tests the
/// sandbox.
///
/// Errors: this machine cannot start sandboxes; a tool or a record is invalid; the disk fails.
pub fn open(
    data_dir: &Path,
    config: config::Config,
    device_id: &str,
    runner: Box<dyn Runner>,
    uplink: Uplink,
) -> Result<LeaseManager> {
    let measured = tools::measure(&config)?;
    let provider = statement::provider(&config)?;
    let digests = &measured.digests;
    tracing::info!(
        image = hex::encode(digests.image),
        build = hex::encode(digests.build),
        artifact = hex::encode(digests.artifact),
        tools = config.tools.len(),
        slots = config.slots,
        "this node is a worker"
    );
    if config.allow_network && config.egress.is_on() {
        tracing::warn!(
            "allow_network has no effect beside egress: tools reach the network only through the proxy"
        );
    }
    // Copies from an earlier process were not synced, so they may be damaged.
    let copies = data_dir.join("worker/wasm");
    sandbox::directory::remove(&copies).map_err(|error| Error::io("remove", &copies, &error))?;
    let (said, heard) = mpsc::unbounded_channel();
    let shared = lease::Shared {
        config,
        measured: Mutex::new(measured),
        store: store::Store::open(data_dir)?,
        base: data_dir.join("worker/leases"),
        device_id: device_id.to_owned(),
        runner,
        uplink: Arc::new(uplink),
        trying: Mutex::new(()),
        claims: isolation::Claims::default(),
        said,
    };
    let shared = Arc::new(shared);
    let manager = LeaseManager::open(Arc::clone(&shared), heard, provider)?;
    tracing::info!("{}", kernel::summary());
    cgroup::prepare();
    shared.claims.locate(&shared.uplink, true);
    match self_test::run(&shared) {
        Err(error) if error.code == "N1006" => return Err(error),
        // Not fatal: a full disk may have room later, and otherwise the run reports the error.
        Err(error) => tracing::error!(%error, "the sandbox self-test could not be run"),
        Ok(()) => {}
    }
    Ok(manager)
}

/// Starts a warden for each lease.
pub struct Wardens(pub supervise::Program);

impl Runner for Wardens {
    fn run<'a>(
        &'a self,
        spec: &'a spec::Spec,
        control: &'a mut execute::Control,
        output: &'a Output,
    ) -> futures::future::BoxFuture<'a, std::io::Result<execute::Execution>> {
        Box::pin(execute::execute(&self.0, spec, control, |piece| {
            output.write(piece)
        }))
    }

    fn try_out(&self, spec: &spec::Spec) -> std::result::Result<(), String> {
        let tried = supervise::try_out(&self.0, spec);
        tried.unwrap_or_else(|error| Err(format!("no warden could be started: {error}")))
    }
}
