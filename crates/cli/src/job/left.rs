//! What a job waits for, and what is left of it when its command is interrupted: whoever looked on knows how to end it.
//!
//! Invariant: an interrupted wait cancels nothing. The job was accepted, and others may count on it.

use std::time::Duration;

use palyra_client::{Client, wall_ms};
use palyra_proto::dispatch::v1::{DispatchInfo, GetRequest};

use super::is_over;
use crate::output::note;
use crate::output::time::span;

/// How long the last look may take.
const LAST_LOOK: Duration = Duration::from_secs(1);

/// Why a job has not begun, until when it may, and how to cancel it; nothing when it has begun.
pub(super) fn waiting(job: &DispatchInfo) -> Option<String> {
    let left = job
        .deadline_at_ms
        .saturating_sub(wall_ms())
        .next_multiple_of(1_000);
    (job.state == "queued" && !job.waits_for.is_empty()).then(|| {
        format!(
            "the job waits for {}, for {} at most; to cancel it: palyra job cancel {}",
            job.waits_for,
            span(left),
            job.id
        )
    })
}

/// Says what becomes of a job that nobody waits for any more.
pub(crate) async fn interrupted(client: &Client, id: &str) {
    let request = GetRequest {
        id: id.to_owned(),
        read: None,
    };
    let asked = tokio::time::timeout(LAST_LOOK, client.get_dispatch(request)).await;
    let found = asked.ok().and_then(Result::ok).and_then(|answer| answer.dispatch);
    note(&words(id, &found.unwrap_or_default()));
}

/// An empty state is one that nobody could tell.
fn words(id: &str, job: &DispatchInfo) -> String {
    if !job.state.is_empty() && is_over(&job.state) {
        return format!("interrupted; the job is {}: palyra job get {id}", job.state);
    }
    let left = if job.state == "queued" {
        "the job has not begun, and will as soon as it can"
    } else {
        "the job goes on"
    };
    format!(
        "interrupted; {left}\n  to cancel it: palyra job cancel {id}\n  to wait for it: palyra job wait {id}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_left_is_said_with_how_to_end_it() {
        let job = |state: &str| DispatchInfo {
            id: "J".to_owned(),
            state: state.to_owned(),
            waits_for: "the node, which has no session".to_owned(),
            deadline_at_ms: wall_ms() + 30_000,
            ..DispatchInfo::default()
        };
        let told = waiting(&job("queued")).unwrap();
        assert!(
            told.contains("no session") && told.ends_with("palyra job cancel J"),
            "{told}"
        );
        assert_eq!(waiting(&job("dispatched")), None);
        assert!(words("J", &job("queued")).contains("not begun"));
        assert!(
            words("J", &DispatchInfo::default()).contains("goes on\n  to cancel it: palyra job cancel J")
        );
        assert_eq!(
            words("J", &job("failed")),
            "interrupted; the job is failed: palyra job get J"
        );
    }
}
