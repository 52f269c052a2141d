//! Test kit: launches clusters of real `palyrad` processes, and simulates nodes and workers over the real protocol.
//!
//! The end-to-end tests, the benchmarks and the fault harness share it. The product never depends on it.
//!
//! - [`Cluster`] bootstraps, starts and stops a cluster. The fault harness tracks replica states itself, so it uses
//!   the parts below that: [`Replica`], [`Process`] and [`Metrics`].
//! - [`pairing`] enrols a simulated node, [`session`] connects it, and [`worker`] lets it hold leases.
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod built;
mod cluster;
mod metrics;
pub mod pairing;
pub mod process;
pub mod replica;
pub mod session;
pub mod worker;

use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use tokio::time::{Instant, sleep};

pub use cluster::{Cluster, applied};
pub use metrics::Metrics;
pub use process::{Output, Process, Programs};
pub use replica::{Network, Replica, Settings};
pub use session::{Identity, Transport};

/// Repeats `attempt`, sleeping `interval` in between, until it succeeds. After `within`, returns its last error.
pub async fn retry<T, F>(within: Duration, interval: Duration, mut attempt: impl FnMut() -> F) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    let deadline = Instant::now() + within;
    loop {
        match attempt().await {
            Err(_) if Instant::now() < deadline => sleep(interval).await,
            result => return result,
        }
    }
}

/// Creates or replaces a file with the permissions `mode`, such as 0o600 for a secret or 0o755 for a script.
pub fn write_file(path: &Path, contents: &str, mode: u32) -> Result<()> {
    let mut options = std::fs::File::options();
    let mut file = options
        .write(true)
        .create(true)
        .truncate(true)
        .mode(mode)
        .open(path)?;
    // Set the mode explicitly, because `open` applies the umask and does not change an existing file's mode.
    file.set_permissions(std::fs::Permissions::from_mode(mode))?;
    Ok(std::io::Write::write_all(&mut file, contents.as_bytes())?)
}
