//! `palyra-bench host`: one process of a [`super::fleet::Fleet`], which runs its share of the simulated nodes.
//!
//! It reads a credential from each line of its input, and starts the nodes at an empty line. It prints
//! `NUMBER REPLICA CAUSE` whenever a session begins or ends, with replica 0 for an end. It stops when its input closes.

use std::io::{BufRead as _, Write as _};
use std::sync::Arc;

use anyhow::Result;
use palyra_node::service::AgentStatus;
use palyra_node::{Choice, simulated};
use palyra_pki::Credential;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

/// The number of QUIC connections that share a UDP port.
pub(crate) const PER_PORT: usize = 500;
/// The most nodes that make their first connection at once. Later connections have no limit.
const RAMP: usize = 32;

/// Arguments of `palyra-bench host`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The replicas' addresses, as JSON
    replicas: String,
    /// The nodes' transport
    transport: String,
    /// The number of the first node
    first: usize,
    /// Offer `bundle.install`
    #[arg(long)]
    installs: bool,
}

/// Runs the nodes until the input closes.
pub(crate) fn run(args: &Args) -> Result<()> {
    palyra_client::quic::share_ports(PER_PORT);
    // Huge pages would take a third more memory.
    nix::sys::prctl::set_thp_disable(true)?;
    crate::usage::allow_files(super::fleet::PER_HOST as u64).ok();
    let fleet = simulated::Fleet {
        replicas: serde_json::from_str(&args.replicas)?,
        transport: Choice::parse(&args.transport)?,
        installs: args.installs,
    };
    let home = super::scratch()?;
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().max_blocking_threads(2).build()?;
    let ramp = Arc::new(Semaphore::new(RAMP));
    for (number, line) in (args.first..).zip(std::io::stdin().lock().lines()) {
        let Some(line) = Some(line?).filter(|line| !line.is_empty()) else {
            break;
        };
        let dir = home.path().join(number.to_string());
        let (status, node) = fleet.node(number, &dir, &Credential::from_json(&line)?)?;
        let node = Box::pin(node);
        let ramp = Arc::clone(&ramp);
        runtime.spawn(async move {
            let turn = ramp.acquire_owned().await.ok();
            tokio::select! {
                ended = node => report(number, 0, &format!("{ended:?}")),
                () = follow(number, status, turn) => {}
            }
        });
    }
    let closed = runtime.spawn_blocking(|| std::io::stdin().lines().count());
    runtime.block_on(closed)?;
    // Ending each session in order would take longer than the whole clean-up.
    std::mem::forget(runtime);
    Ok(home.close()?)
}

async fn follow(
    number: usize,
    mut status: watch::Receiver<AgentStatus>,
    mut turn: Option<OwnedSemaphorePermit>,
) {
    let mut epoch = 0;
    while let Ok(now) = status.wait_for(|current| current.epoch != epoch).await {
        epoch = now.epoch;
        // The cause starts with the replica's address.
        let cause = now.last_error.split_once(": ").unwrap_or_default().1;
        report(number, now.replica_id, cause);
        turn.take();
    }
}

fn report(number: usize, replica: u64, cause: &str) {
    // The write fails only if the benchmark has ended, and then the input closes too.
    let _ = writeln!(std::io::stdout(), "{number} {replica} {}", cause.escape_debug());
}
