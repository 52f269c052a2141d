//! The driver that executes the steps of one task. It keeps all its state in the task's replicated history (tape).

use std::time::Duration;

use futures::TryStreamExt as _;
use palyra_calendar::Expression;
use palyra_openai::{Request, text};
use palyra_platform as platform;
use palyra_state::approvals::{self, GrantState};
use palyra_state::bundles::service_output;
use palyra_state::policy::{self, Principal};
use palyra_state::tasks::{self, Append, Entry, Kind, Spec, Task};
use palyra_state::{Digest, Id, Read, dispatch, runs};
use serde_json::Value;

use super::agent::{self, Next, Step};
use super::{answer, history};
use crate::base::error::Error;
use crate::control::Control;
use crate::domains::work::parameters;
use crate::domains::work::policy::enforce::judge_target;
use crate::domains::work::rollouts::changes::order_job;
use crate::extras::models::CallSpec;

/// The delay before retrying a tape entry that was not committed.
const RETRY: Duration = Duration::from_millis(500);
/// The minimum backoff after a failed model call.
const BACKOFF: Duration = Duration::from_secs(5);
/// The backoff after an incomplete answer. It is short, because the provider is up.
const INCOMPLETE_BACKOFF: Duration = Duration::from_secs(1);
/// The maximum number of bytes of a program's output that are sent to the model.
pub(super) const RESULT_MAX: usize = 16 * 1024;

/// Returns the tool result for the model, or `None` while the job or run is still open.
fn result_of(state: &dyn Read, id: Id) -> Option<String> {
    let (end, error, result, tail) = match (dispatch::dispatch(state, id), runs::run(state, id)) {
        (Some(job), _) if job.state().is_terminal() => (
            job.state().as_str(),
            job.error.map(|error| error.message),
            dispatch::result(state, id).map(|result| service_output::remove(&job.capability, result)),
            dispatch::log_tail(state, id),
        ),
        (_, Some(run)) if run.state().is_terminal() => (
            run.state().as_str(),
            run.error.map(|error| error.message),
            runs::result(state, id),
            runs::log_tail(state, id),
        ),
        (None, None) => return Some("it has ended, and its result is forgotten".to_owned()),
        _ => return None,
    };
    let output = result
        .filter(|result| !result.is_empty())
        .or(tail)
        .unwrap_or_default();
    let mut told = String::from_utf8_lossy(&output).into_owned();
    if end != "succeeded" {
        told = format!("{end}: {}\n{told}", error.unwrap_or_default());
    }
    if told.len() > RESULT_MAX {
        told = format!(
            "{}\n[cut; all of it has {} bytes]",
            &told[..told.floor_char_boundary(RESULT_MAX)],
            told.len()
        );
    }
    Some(told)
}

/// The step that tells the model which occurrence of a schedule it works on, unless the tape has that entry already.
fn announcement(it: &Task, tape: &[Entry]) -> Option<Step> {
    let is_new = tape.iter().all(|entry| entry.kind() != Kind::Scheduled);
    let occasion = it.occasion.as_ref().filter(|_| is_new)?;
    let local = Expression::parse("@every 1d", &occasion.zone)
        .ok()?
        .local(occasion.at)?;
    let text = format!(
        "The schedule {} started this task for {} ({}).",
        occasion.schedule,
        local.strftime("%A, %Y-%m-%d %H:%M:%S %:z"),
        occasion.zone
    );
    Some(Step::new(Kind::Scheduled, "", text))
}

impl Control {
    /// Drives a task until it finishes or another driver claims it.
    pub(crate) async fn drive_task(self, id: Id, epoch: u64) {
        let read = |state: &dyn Read| {
            let it = tasks::task(state, id).filter(|it| it.is_open() && it.epoch == epoch)?;
            Some((it, tasks::spec(state, id), tasks::tape(state, id, 0, usize::MAX)))
        };
        let earlier = history::messages(&self.replica().look(|state| tasks::history(state, id)));
        let mut pause = Duration::ZERO;
        while let Some((it, spec, tape)) = self.replica().look(read) {
            let work = it.work.unwrap_or_default();
            let next = || agent::next(&it.model, &spec, &earlier, &tape);
            let step = match announcement(&it, &tape).map_or_else(next, Next::Record) {
                // Back off only before another model call, so that a task that has reached its turn limit fails at
                // once.
                Next::Record(step) if step.kind == Kind::ModelCall => {
                    platform::sleep(std::mem::take(&mut pause)).await;
                    step
                }
                Next::Record(step) => step,
                Next::AwaitResult(tool) => Step::new(
                    Kind::ToolResult,
                    &tool,
                    self.until(|state| result_of(state, work)).await,
                ),
                Next::Recall(query, limit) => {
                    let Some(step) = Box::pin(super::memory::recall_step(
                        &self.handle(),
                        &it,
                        &spec,
                        query,
                        limit,
                    ))
                    .await
                    else {
                        platform::sleep(RETRY).await;
                        continue;
                    };
                    step
                }
                Next::AwaitApproval(start) => {
                    // If the approval is denied, the start is rejected, and that rejection is reported to the model.
                    let is_decided = |grant: approvals::Grant| grant.state() != GrantState::Pending;
                    self.until(|state| {
                        approvals::grant_of_run(state, work)
                            .is_none_or(is_decided)
                            .then_some(())
                    })
                    .await;
                    start
                }
                Next::Ask(chat) => {
                    let asked = self.ask_model(&it, &spec, &chat, &tape).await;
                    let step;
                    (step, pause) = asked.unwrap_or_else(|error| {
                        (Step::new(Kind::ModelError, "", error.to_string()), BACKOFF)
                    });
                    step
                }
            };
            while let Err(error) = self.append(&it, &spec, &step).await {
                tracing::debug!(task = %id, %error, "a step is proposed again");
                platform::sleep(RETRY).await;
            }
        }
    }

    /// Calls the model. Returns the tape entry for the result, and the backoff before the next call.
    async fn ask_model(
        &self,
        it: &Task,
        spec: &Spec,
        chat: &Value,
        tape: &[Entry],
    ) -> Result<(Step, Duration), Error> {
        let request = match Request::parse("chat/completions", chat.to_string().as_bytes()) {
            Ok(request) => request,
            Err(error) => {
                let cause = format!("the chat cannot be sent to the model: {}", error.message);
                return Ok((Step::new(Kind::Failed, "", cause), Duration::ZERO));
            }
        };
        let order = CallSpec {
            request,
            actor: self.as_replica(),
            project: spec.project.clone(),
            task_id: Some(it.id),
            payer: String::new(),
            headers: Default::default(),
        };
        let pieces: Vec<_> = self
            .join_call(Digest::of(&it.head.to_bytes()), false, order)?
            .try_collect()
            .await?;
        let body: Vec<u8> = pieces
            .iter()
            .flat_map(|piece| piece.body.iter().copied())
            .collect();
        let (response, head): (Value, _) = (
            serde_json::from_slice(&body).unwrap_or_default(),
            pieces.into_iter().next().unwrap_or_default(),
        );
        let cause = text(&response["error"]["message"]);
        Ok(
            match head
                .headers
                .get("retry-after")
                .and_then(|seconds| seconds.parse().ok())
            {
                Some(seconds) => (
                    Step::new(Kind::ModelError, "", cause),
                    BACKOFF.max(Duration::from_secs(seconds)),
                ),
                None if head.status == 200 => match answer::step_for(&response, tape) {
                    step if step.kind == Kind::ModelError => (step, INCOMPLETE_BACKOFF),
                    step => (step, Duration::ZERO),
                },
                // The relay does not advise a retry, so the error is permanent.
                None => (Step::new(Kind::Failed, "", cause), Duration::ZERO),
            },
        )
    }

    async fn append(&self, it: &Task, spec: &Spec, step: &Step) -> Result<(), Error> {
        let mut command = Append {
            task_id: it.id,
            epoch: it.epoch,
            number: it.entries + 1,
            kind: step.kind.into(),
            tool: step.tool.clone(),
            text: step.text.clone(),
            policy_decision: None,
            memory: step.write.clone(),
            supersedes: Vec::new(),
            parameters: String::new(),
        };
        let tool = spec
            .tools
            .iter()
            .find(|tool| step.kind == Kind::Job && tool.name == step.tool);
        if let Some(palyra_state::schedules::Target::Job(mut job)) = tool.and_then(|tool| tool.target.clone())
        {
            job.payload = step.text.clone().into();
            command.supersedes = self.replica().look(|view| order_job(view, &job).0);
            command.parameters = self.replica().look(|view| parameters::of_job(view, &job));
        }
        let is_governed =
            matches!(step.kind, Kind::Job | Kind::Run) && self.replica().look(policy::head).in_force;
        if let Some(mut target) = spec
            .tools
            .iter()
            .find(|tool| is_governed && tool.name == step.tool)
            .and_then(|tool| tool.target.clone())
        {
            let owner = it.actor();
            let judged = self.evaluate(move |view, evaluator| {
                judge_target(
                    &mut target,
                    view,
                    evaluator,
                    Principal::of(view, &owner).filter(|_| evaluator.in_force())?,
                );
                target.policy_decision().take()
            });
            command.policy_decision = judged.await;
        }
        let written = self.propose(self.fresh_id(), self.as_replica(), command).await?;
        self.applied(written.receipt).await
    }
}
