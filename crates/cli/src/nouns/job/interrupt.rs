//! Messages for a job that is still queued, and for a wait that the user interrupts.
//!
//! Interrupting a wait never cancels the job: it was accepted, and others may depend on it.

use std::time::Duration;

use palyra_client::{Client, wall_ms};
use palyra_proto::dispatch::v1::{DispatchInfo, GetRequest};

use super::is_finished;
use crate::shared::output::note;
use crate::shared::output::time::span;

/// The timeout for fetching the job's state after an interrupt.
const LAST_LOOK: Duration = Duration::from_secs(1);

/// Explains why a job is still queued, its deadline, and how to cancel it. `None` once it has started.
pub(super) fn waiting(job: &DispatchInfo) -> Option<String> {
    let left = job
        .deadline_at_ms
        .saturating_sub(wall_ms())
        .next_multiple_of(1_000);
    // By this machine's clock the deadline may have passed, while by the cluster's it has not.
    let limit = match left {
        0 => String::new(),
        _ => format!(", for {} at most", span(left)),
    };
    (job.state == "queued" && !job.waits_for.is_empty()).then(|| {
        format!(
            "the job waits for {}{limit}; to cancel it: palyra job cancel {}",
            job.waits_for, job.id
        )
    })
}

/// Prints the job's state after the user interrupted the wait, with the commands to cancel it or wait again.
pub(crate) async fn interrupted(client: &Client, id: &str) {
    let request = GetRequest {
        id: id.to_owned(),
        read: None,
    };
    let asked = tokio::time::timeout(LAST_LOOK, client.get_dispatch(request)).await;
    let found = asked.ok().and_then(Result::ok).and_then(|answer| answer.dispatch);
    note(&words(id, &found.unwrap_or_default()));
}

/// The message after an interrupt. An empty state means that the cluster did not respond.
fn words(id: &str, job: &DispatchInfo) -> String {
    if !job.state.is_empty() && is_finished(&job.state) {
        return format!("interrupted; the job is {}: palyra job get {id}", job.state);
    }
    let left = if job.state == "queued" {
        "the job is still queued, and will start as soon as possible"
    } else {
        "the job continues"
    };
    format!(
        "interrupted; {left}\n  to cancel it: palyra job cancel {id}\n  to wait for it: palyra job wait {id}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interrupted_wait_prints_the_job_state_and_how_to_cancel_it() {
        let job = |state: &str| DispatchInfo {
            id: "J".to_owned(),
            state: state.to_owned(),
            waits_for: "the node, which has no session".to_owned(),
            deadline_at_ms: wall_ms() + 30_000,
            ..DispatchInfo::default()
        };
        let rendered = waiting(&job("queued")).unwrap();
        assert!(
            rendered.contains("no session") && rendered.ends_with("palyra job cancel J"),
            "{rendered}"
        );
        let overdue = DispatchInfo {
            deadline_at_ms: 1,
            ..job("queued")
        };
        assert!(rendered.contains("at most") && !waiting(&overdue).unwrap().contains("at most"));
        assert_eq!(waiting(&job("dispatched")), None);
        assert!(words("J", &job("queued")).contains("still queued"));
        assert!(
            words("J", &DispatchInfo::default()).contains("continues\n  to cancel it: palyra job cancel J")
        );
        assert_eq!(
            words("J", &job("failed")),
            "interrupted; the job is failed: palyra job get J"
        );
    }
}
