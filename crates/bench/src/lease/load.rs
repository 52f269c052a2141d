//! Generates load for the lease benchmark: creates a grant for each run and starts the run.
//!
//! A start with an unknown outcome is retried with the same request id.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use palyra_client::{Client, Error, new_ulid};
use palyra_proto::run::v1::StartRequest;
use palyra_testkit::worker::Tool;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::sim::below;

/// The tool that the benchmark's runs ask for.
pub(crate) const TOOL: Tool = Tool {
    name: "bench.hold",
    authority: "bench",
    session: "palyra-bench",
};
/// Number of concurrent start requests.
const UNDER_WAY: usize = 12;
/// Delay between retries.
const AGAIN: Duration = Duration::from_millis(300);

/// The tasks that start the benchmark's runs.
pub(crate) struct Load {
    /// Runs that were started.
    pub(crate) started: Arc<AtomicU64>,
    stop: CancellationToken,
    tasks: JoinSet<Result<()>>,
}

/// Parameters of the generated runs.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Kind {
    /// Maximum time that a run holds its slot, in milliseconds. The minimum is a fifth of this.
    pub(crate) hold_ms: u64,
    /// The lease TTL.
    pub(crate) ttl_ms: u64,
    /// The run's timeout.
    pub(crate) timeout_ms: u64,
}

/// Retries a request until its outcome is known, for up to two minutes.
async fn insist<T, F: Future<Output = Result<T, Error>>>(mut ask: impl FnMut() -> F) -> Result<T> {
    let until = Instant::now() + Duration::from_secs(120);
    loop {
        match ask().await {
            Ok(answer) => return Ok(answer),
            // Exit code 13 is an unknown outcome; 4, 9 and 10 occur while a replica is being killed.
            Err(error)
                if Instant::now() < until
                    && (error.retryable || matches!(error.exit_code(), 4 | 9 | 10 | 13)) =>
            {
                sleep(AGAIN).await
            }
            Err(error) => bail!("{error}"),
        }
    }
}

/// Starts one run.
pub(crate) async fn start(client: &Client, kind: Kind) -> Result<String> {
    let run_id = new_ulid();
    let ask = TOOL.grant(&run_id);
    insist(|| client.create_grant(ask.clone()))
        .await
        .context("a grant")?;
    let hold_ms = kind.hold_ms / 5 + below(kind.hold_ms * 4 / 5 + 1);
    let request = StartRequest {
        request_id: new_ulid(),
        run_id: run_id.clone(),
        tool: TOOL.name.to_owned(),
        params: format!("{{\"hold_ms\":{hold_ms}}}").into(),
        effect: "idempotent".to_owned(),
        max_attempts: 16,
        ttl_ms: kind.ttl_ms,
        timeout_ms: kind.timeout_ms,
        ..StartRequest::default()
    };
    insist(|| client.start_run(request.clone()))
        .await
        .context("a run")?;
    Ok(run_id)
}

impl Load {
    /// Starts `count` runs as fast as the cluster accepts them, so that they compete for leases.
    pub(crate) fn begin(client: &Client, count: u64, kind: Kind) -> Load {
        let started = Arc::new(AtomicU64::new(0));
        let next = Arc::new(AtomicU64::new(0));
        let stop = CancellationToken::new();
        let mut tasks = JoinSet::new();
        for _ in 0..UNDER_WAY {
            let (client, stop) = (client.clone(), stop.clone());
            let (started, next) = (Arc::clone(&started), Arc::clone(&next));
            tasks.spawn(async move {
                while next.fetch_add(1, Ordering::Relaxed) < count && !stop.is_cancelled() {
                    start(&client, kind).await?;
                    started.fetch_add(1, Ordering::Relaxed);
                }
                Ok(())
            });
        }
        Load { started, stop, tasks }
    }

    /// Stops starting runs and waits for pending requests. Returns the number of runs started.
    pub(crate) async fn end(mut self) -> Result<u64> {
        self.stop.cancel();
        while let Some(ended) = self.tasks.join_next().await {
            ended.context("a starter of runs has panicked")??;
        }
        Ok(self.started.load(Ordering::Relaxed))
    }
}
