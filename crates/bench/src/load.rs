//! Submits jobs at a fixed rate, and measures each from its scheduled send time.
//!
//! The load is open-loop: it does not wait for responses. A job with an unknown outcome is retried with the same
//! request id.

use std::time::Duration;

use palyra_client::Client;
use palyra_proto::dispatch::v1::{DispatchInfo, InvokeRequest};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

/// Maximum retries for a job with an unknown outcome.
const UNKNOWN_TRIES: u32 = 10;
const AGAIN: Duration = Duration::from_millis(500);

/// A job to submit.
#[derive(Debug, Clone)]
pub(crate) struct Job {
    /// The target node's device id.
    pub(crate) device_id: String,
    /// The capability to invoke.
    pub(crate) capability: String,
    /// The job's input, as JSON.
    pub(crate) payload: String,
    /// The job's timeout, counted from its acceptance.
    pub(crate) deadline: Duration,
}

impl Job {
    /// Builds a request that waits up to `wait` for the job to finish.
    #[allow(clippy::needless_update, reason = "the message grows")]
    pub(crate) fn request(&self, request_id: &str, wait: Duration) -> InvokeRequest {
        InvokeRequest {
            request_id: request_id.to_owned(),
            device_id: self.device_id.clone(),
            capability: self.capability.clone(),
            payload: self.payload.clone().into(),
            timeout_ms: u64::try_from(self.deadline.as_millis()).unwrap_or(u64::MAX),
            wait_ms: u32::try_from(wait.as_millis()).unwrap_or(palyra_client::MAX_WAIT_MS),
            ..Default::default()
        }
    }
}

/// The outcome of a job.
#[derive(Debug)]
pub(crate) struct Done {
    /// The job's number in the schedule.
    pub(crate) number: usize,
    /// The job.
    pub(crate) job: Job,
    /// The request id, the same for every retry.
    pub(crate) request_id: String,
    /// Time from the scheduled send time to the response.
    pub(crate) took: Duration,
    /// The dispatch record, or the error.
    pub(crate) outcome: Result<DispatchInfo, palyra_client::Error>,
}

impl Done {
    /// Returns the job's state, or `-` if the request failed.
    pub(crate) fn state(&self) -> &str {
        self.outcome.as_ref().map_or("-", |info| info.state.as_str())
    }

    /// Returns whether the dispatch is in a final state.
    pub(crate) fn has_ended(&self) -> bool {
        ENDS.contains(&self.state())
    }
}

/// The final states of a dispatch.
const ENDS: [&str; 6] = [
    "succeeded",
    "failed",
    "timed_out",
    "rejected",
    "cancelled",
    "session_lost",
];

/// Submits the jobs at `per_second`, and waits for all of them.
pub(crate) async fn run(client: &Client, jobs: Vec<Job>, per_second: f64, wait: Duration) -> Vec<Done> {
    let mut jobs = jobs.into_iter();
    until(client, &CancellationToken::new(), per_second, wait, |_| {
        jobs.next()
    })
    .await
}

/// Submits jobs from `next` at `per_second`, until it returns `None` or `stop` is cancelled. Then waits for all of
/// them.
pub(crate) async fn until(
    client: &Client,
    stop: &CancellationToken,
    per_second: f64,
    wait: Duration,
    mut next: impl FnMut(usize) -> Option<Job>,
) -> Vec<Done> {
    let began = Instant::now();
    let mut under_way = JoinSet::new();
    for number in 0.. {
        let due = began + due_after(number, per_second);
        if stop.run_until_cancelled(sleep_until(due)).await.is_none() {
            break;
        }
        let Some(job) = next(number) else { break };
        under_way.spawn(one(client.clone(), number, job, due, wait));
    }
    let mut done = under_way.join_all().await;
    done.sort_by_key(|done| done.number);
    done
}

/// Returns a job's send time, relative to the first job's.
fn due_after(number: usize, per_second: f64) -> Duration {
    #[expect(
        clippy::cast_precision_loss,
        reason = "a run has fewer jobs than an f64 has digits"
    )]
    Duration::from_secs_f64(number as f64 / per_second)
}

async fn one(client: Client, number: usize, job: Job, due: Instant, wait: Duration) -> Done {
    let request_id = palyra_client::new_ulid();
    let mut done = ask(&client, number, job, request_id, wait).await;
    // The same request id makes the retry idempotent. Latency still counts from the scheduled time.
    for _ in 0..UNKNOWN_TRIES {
        let settled = match &done.outcome {
            Ok(_) => done.has_ended(),
            Err(error) => !error.retryable && !error.unknown,
        };
        if settled {
            break;
        }
        sleep(AGAIN).await;
        done = ask(&client, number, done.job, done.request_id, wait).await;
    }
    done.took = due.elapsed();
    done
}

async fn ask(client: &Client, number: usize, job: Job, request_id: String, wait: Duration) -> Done {
    let answer = client.invoke(job.request(&request_id, wait)).await;
    Done {
        number,
        job,
        request_id,
        took: Duration::ZERO,
        outcome: answer.map(|answer| answer.dispatch.unwrap_or_default()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_generator_schedules_jobs_at_fixed_intervals() {
        assert_eq!(due_after(0, 20.0), Duration::ZERO);
        assert_eq!(due_after(30, 20.0), Duration::from_millis(1_500));
    }

    #[test]
    fn job_request_contains_the_wait_time_and_deadline() {
        let job = Job {
            device_id: "d".to_owned(),
            capability: "echo".to_owned(),
            payload: "{}".to_owned(),
            deadline: Duration::from_secs(9),
        };
        let request = job.request("r", Duration::from_secs(3));
        assert_eq!((request.timeout_ms, request.wait_ms), (9_000, 3_000));
        assert_eq!(request.request_id, "r");
    }
}
