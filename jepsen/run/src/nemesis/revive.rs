//! Helpers that wait for a replica to exit, or to serve again, after a fault.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use tokio::time::{Instant, sleep};

use crate::cluster::State;
use crate::run::Run;

/// Timeout for a replica to serve. Several may be replaying their logs at once on few cores.
const SERVES: Duration = Duration::from_secs(75);
const POLL: Duration = Duration::from_millis(50);

/// Waits until a replica serves, starting it if needed. A paused replica is left alone.
pub(super) async fn serves(run: &Arc<Run>, id: u64) -> Result<()> {
    let until = Instant::now() + SERVES;
    let mut last = String::new();
    loop {
        match run.cluster.state(id) {
            State::Paused | State::Removed | State::Vacant => return Ok(()),
            State::Up if run.cluster.metrics(id).await.is_ok() => return Ok(()),
            State::Up => {}
            // The supervisor may start it first. This start then fails, and the next poll finds it running.
            State::Down | State::Ended => {
                if let Err(error) = run.cluster.start(id).await {
                    last = format!("{error:#}");
                }
            }
        }
        if Instant::now() >= until {
            bail!(
                "r{id} does not serve {} s after the fault: {last}",
                SERVES.as_secs()
            );
        }
        sleep(POLL).await;
    }
}

/// Waits until a replica's process id differs from `before`. Returns false on timeout.
pub(super) async fn ends(run: &Arc<Run>, id: u64, before: Option<u32>, within: Duration) -> bool {
    let until = Instant::now() + within;
    while run.cluster.pid(id) == before {
        if Instant::now() >= until {
            return false;
        }
        sleep(POLL).await;
    }
    true
}
