//! Removes the results of failed jobs and runs from responses, for scripts that were written for release 0.3.
//!
//! Since 0.4.0, the output of a program that fails is its job's result. An older script may take any result for
//! success. The Rust client and the HTTP API call [`omit`] when their user asks for that.

use prost::Message;

use crate::calls::{self, Call};
use crate::dispatch::v1::DispatchInfo;
use crate::rollout::v1::TargetResult;
use crate::run::v1::RunInfo;

/// The state of a job or run whose result is kept.
const SUCCEEDED: &str = "succeeded";

/// Returns the encoded `response` of the call at the gRPC `path`, without the results of failures. Returns `None` if
/// that call has no results, or if the response cannot be decoded.
#[must_use]
pub fn omit(path: &str, response: &[u8]) -> Option<Vec<u8>> {
    let encoded = Encoded { path, response };
    encoded
        .edit(calls::INVOKE, |answer| of_job(&mut answer.dispatch))
        .or_else(|| encoded.edit(calls::WAIT_DISPATCH, |answer| of_job(&mut answer.dispatch)))
        .or_else(|| encoded.edit(calls::GET_DISPATCH, |answer| of_job(&mut answer.dispatch)))
        .or_else(|| encoded.edit(calls::CANCEL_DISPATCH, |answer| of_job(&mut answer.dispatch)))
        .or_else(|| encoded.edit(calls::LOGS, |answer| of_job(&mut answer.dispatch)))
        .or_else(|| encoded.edit(calls::START_RUN, |answer| of_run(&mut answer.run)))
        .or_else(|| encoded.edit(calls::WAIT_RUN, |answer| of_run(&mut answer.run)))
        .or_else(|| encoded.edit(calls::GET_RUN, |answer| of_run(&mut answer.run)))
        .or_else(|| encoded.edit(calls::CANCEL_RUN, |answer| of_run(&mut answer.run)))
        .or_else(|| encoded.edit(calls::RUN_LOGS, |answer| of_run(&mut answer.run)))
        .or_else(|| {
            encoded.edit(calls::LIST_ROLLOUT_TARGETS, |answer| {
                for target in &mut answer.targets {
                    of_target(&mut target.result);
                }
            })
        })
        .or_else(|| {
            encoded.edit(calls::GROUP_ROLLOUT_RESULTS, |answer| {
                for group in &mut answer.groups {
                    of_target(&mut group.result);
                }
            })
        })
}

/// An encoded response, and the path of its call.
struct Encoded<'a> {
    path: &'a str,
    response: &'a [u8],
}

impl Encoded<'_> {
    /// Returns the response after `change`, if it is one of `call`.
    fn edit<Q, A: Message + Default>(&self, call: Call<Q, A>, change: fn(&mut A)) -> Option<Vec<u8>> {
        if call.path != self.path {
            return None;
        }
        let mut answer = A::decode(self.response).ok()?;
        change(&mut answer);
        Some(answer.encode_to_vec())
    }
}

fn of_job(job: &mut Option<DispatchInfo>) {
    if let Some(job) = job.as_mut().filter(|job| job.state != SUCCEEDED) {
        job.result.clear();
    }
}

fn of_run(run: &mut Option<RunInfo>) {
    if let Some(run) = run.as_mut().filter(|run| run.state != SUCCEEDED) {
        run.result.clear();
    }
}

fn of_target(result: &mut Option<TargetResult>) {
    if let Some(result) = result.as_mut().filter(|result| !result.error_code.is_empty()) {
        result.output.clear();
        result.size = 0;
        result.truncated = false;
    }
}
