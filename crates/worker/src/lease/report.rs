//! Builds a run's result and reports it, and any broken sandbox rule, to the control plane.
//!
//! Invariant: the result is written to disk before it is sent, so that it survives a restart of the worker.

use palyra_client::new_ulid;
use palyra_proto::worker::v1 as wire;
use palyra_proto::worker::v1::worker_message::Body;
use palyra_types::limits::RUN_RESULT;
use prost::Message;

use super::outcome::{Failure, outcome, stated_error};
use super::{MESSAGE_MAX, Reply, Task, blocking};
use crate::output::text::{plain, to_json};
use crate::sandbox::resources::Resources;
use crate::warden::execute::{Execution, Exit};
use crate::warden::spec::Bounds;
use crate::wasm;

/// The maximum length of a sandbox feature in a run's report, in bytes.
const PART_MAX: usize = 120;

impl Task {
    /// Builds the run's result, including its outputs, from a finished execution.
    pub(super) async fn judge(
        &mut self,
        resources: &Resources,
        bounds: &Bounds,
        ended: Execution,
    ) -> Result<wire::LeaseFinish, Failure> {
        let mut finish = self.finish(Ok(()));
        let most = match self
            .shared
            .claims
            .are_accepted
            .load(std::sync::atomic::Ordering::Relaxed)
        {
            true => palyra_types::limits::RUN_SANDBOX,
            false => palyra_types::limits::RUN_USAGE,
        };
        // Below feature level 5, a worker that is not root has one feature too many. Omit one that is never missing.
        let fits = |part: &&String| ended.sandbox.len() <= most || *part != "no_new_privs";
        let held = ended.sandbox.iter().filter(fits).take(most);
        finish.sandbox = held.map(|part| plain(part, PART_MAX)).collect();
        finish.usage = [
            ("cpu_ms", ended.cpu_ms),
            ("max_rss_bytes", ended.max_rss_bytes),
            ("wall_ms", ended.wall_ms),
        ]
        .map(|(name, value)| (name.to_owned(), value))
        .into();
        let mut outcome = outcome(&ended, resources.out_of_memory());
        let tool = self.shared.config.tool(&self.offer.tool);
        if outcome.code == "program_failed"
            && tool.is_some_and(|tool| tool.wasm.is_some())
            && let Some(why) = wasm::explanation(&self.output.tail())
        {
            let out_of_memory = matches!(ended.how, Exit::Exited(wasm::OUT_OF_MEMORY));
            outcome = Failure::failed(
                if out_of_memory {
                    "memory_exceeded"
                } else {
                    "program_failed"
                },
                why,
            );
        }
        if outcome.code == "lost" {
            return Err(outcome);
        }
        // Report the violation later, after the result. Reporting it ends the lease, which would discard the run's
        // error.
        if !ended.left.is_empty() {
            let message = format!("processes {:?} of the lease could not be ended", ended.left);
            self.violation = Some(("escape", message));
        } else if outcome.code == "disk_exceeded" {
            self.violation = Some(("disk", outcome.message.clone()));
        }
        finish.outcome = outcome.outcome.to_owned();
        finish.error_code.clone_from(&outcome.code);
        finish.error_message = plain(&outcome.message, MESSAGE_MAX);
        if let Exit::Exited(code) = ended.how {
            finish.exit_code = code;
        }
        let is_kept = finish.exit_code != 0 && stated_error(&ended.stdout).is_none();
        if outcome.code.is_empty() || (is_kept && !ended.stdout.trim_ascii().is_empty()) {
            finish.result = to_json(ended.stdout, RUN_RESULT).unwrap_or_default().into();
        }
        if outcome.outcome != "refused" && ended.gone {
            finish.outputs = Some(self.outputs(resources, bounds).await?);
        }
        Ok(finish)
    }

    pub(super) async fn violate(&mut self, kind: &str, message: &str) {
        let request_id = new_ulid();
        let body = Body::Violation(wire::Violation {
            request_id: request_id.clone(),
            lease_id: self.offer.lease_id.clone(),
            fence: self.offer.fence,
            kind: kind.to_owned(),
            message: plain(message, MESSAGE_MAX),
        });
        if let Some(Reply::Answer(answer)) = self.call(request_id, body).await
            && !answer.accepted
        {
            tracing::warn!(
                lease = self.offer.lease_id,
                code = answer.code,
                "the violation report was rejected"
            );
        }
    }

    pub(super) fn finish(&self, failure: Result<(), Failure>) -> wire::LeaseFinish {
        let mut finish = wire::LeaseFinish {
            request_id: new_ulid(),
            lease_id: self.offer.lease_id.clone(),
            fence: self.offer.fence,
            ..wire::LeaseFinish::default()
        };
        if let Err(failure) = failure {
            finish.outcome = failure.outcome.to_owned();
            finish.error_code = failure.code;
            finish.error_message = plain(&failure.message, MESSAGE_MAX);
        }
        finish
    }

    /// Writes the result to disk, then sends it until the control plane responds.
    pub(super) async fn report(&mut self, mut finish: wire::LeaseFinish) {
        finish.log_tail = self.output.tail().into_bytes().into();
        if finish.error_code == "worker_stopped" && self.offer.effect == "idempotent" {
            // Report the run as cancelled, so that another worker can retry it.
            finish.outcome = "cancelled".to_owned();
        }
        self.record.finish = Some(hex::encode(finish.encode_to_vec()));
        let (store, record) = (self.shared.store.clone(), self.record.clone());
        if let Err(error) = blocking(move || store.put(&record).map_err(|error| error.to_string())).await {
            tracing::error!(lease = self.offer.lease_id, %error, "the result could not be written to disk");
        }
        self.say("finished", "");
        let request_id = finish.request_id.clone();
        let answered = self.call(request_id, Body::Finish(finish)).await;
        if let Some(Reply::Answer(answer)) = answered
            && !answer.accepted
        {
            tracing::warn!(
                lease = self.offer.lease_id,
                code = answer.code,
                answer.message,
                "the result was refused"
            );
        }
        self.record.finish = None;
    }
}
