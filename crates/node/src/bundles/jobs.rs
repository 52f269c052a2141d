//! The capabilities `bundle.install`, `bundle.rollback` and `bundle.remove`. Each job gives its [`Order`] to the
//! bundle's life, and reports the [`Conclusion`].
//!
//! Invariants: one job at a time changes the store; a job can be dropped until it has its turn, and from then on ends
//! only with the life's conclusion; the cluster has the node's facts before it gets the result.

use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use palyra_bundle::life::{Conclusion, Event, JobError, Order};
use palyra_bundle::{AGENT, Condition, Delivery, KEYS, Store, Verified};
use palyra_capability::{Builtin, Capability, Outcome, Stop, long};
use palyra_runner::services::Postponement;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::driver::{self, Reply, Waiter, millis};
use super::fetch::{self, DOWNLOADED, Fetched, Request, fetch, outcome};
use super::{Job, Keys, refusal, saved, services};

const NAME_INPUT: &str = concat!(
    r#"{"type":"object","properties":{"name":{"type":"string","description":"The bundle's name"}},"#,
    r#""required":["name"],"additionalProperties":false}"#
);

/// The time that a result needs to reach the cluster, after the facts that precede it.
const RESULT_MARGIN: Duration = Duration::from_secs(5);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Named {
    name: String,
}

/// An order, with what the life needs for it.
struct Change {
    order: Order,
    postponement: Postponement,
    /// The whole time of that postponement.
    postpone_limit: Duration,
    fetched: Option<Fetched>,
    delivery: Option<Delivery>,
    saved: Option<saved::FirstData>,
}

/// The capabilities of a node with this list of trusted keys.
pub(crate) fn capabilities(keys: &Keys) -> Vec<Capability> {
    if !keys.is_configured() {
        return Vec::new();
    }
    vec![
        long(
            "bundle.install",
            "installs a bundle that the machine's trusted keys have signed",
            fetch::INPUT,
            Builtin::BundleInstall,
        ),
        long(
            "bundle.rollback",
            "goes back to the version of a bundle that the machine has kept",
            NAME_INPUT,
            Builtin::BundleRollback,
        ),
        long(
            "bundle.remove",
            "removes a bundle from the machine",
            NAME_INPUT,
            Builtin::BundleRemove,
        ),
    ]
}

/// Runs a job of one of the [`capabilities`].
pub(crate) fn run(builtin: Builtin, job: Job) -> BoxFuture<'static, Result<Value, Outcome>> {
    async move {
        if builtin == Builtin::BundleInstall {
            return install(&job).await;
        }
        let Named { name } = job.input()?;
        check_name(&name)?;
        let order = if builtin == Builtin::BundleRollback {
            Order::Rollback
        } else {
            Order::Remove
        };
        if order == Order::Remove && name == KEYS && !palyra_runner::copies(KEYS).is_empty() {
            let message = format!("{KEYS} cannot be removed; install a newer version");
            return Err(outcome(&refusal("N1321", message, "palyra explain N1321")));
        }
        let change = Change::new(&job, &name, order);
        change.await_idle(&job).await;
        change.make(&job, &name).await
    }
    .boxed()
}

fn check_name(name: &str) -> Result<(), Outcome> {
    palyra_bundle::check_name(name).map_err(|why| Outcome::rejected("bad_input", why))?;
    if name == AGENT {
        let message = format!("{AGENT} is the agent itself, which only an upgrade can change");
        return Err(outcome(&refusal(
            "N1275",
            message,
            "palyra node upgrade VERSION -l SELECTOR",
        )));
    }
    Ok(())
}

async fn install(job: &Job) -> Result<Value, Outcome> {
    let request: Request = job.input()?;
    let name = request.name.clone();
    check_name(&name)?;
    let delivery = delivery_of(job)?;
    let first = Change::new(job, &name, Order::Install).send(job, &name);
    if let Reply::Finished(conclusion) = first.await.map_err(|_| agent_stopped())? {
        return result_of(job, &name, *conclusion, false).await;
    }
    let bundles = &job.context.bundles;
    let fetched = fetch(job, bundles, &bundles.store, request).await?;
    let is_current = bundles
        .store
        .current(&name)
        .ok()
        .flatten()
        .is_some_and(|current| {
            current.version == fetched.verified.version
                && delivery.iter().all(|new| new.config == current.config)
        });
    let mut change = Change::new(
        job,
        &name,
        Order::InstallFetched {
            is_deployed: delivery.is_some(),
        },
    );
    if !is_current {
        change.saved = Box::pin(saved::before_first_start(job, &fetched.verified)).await?;
        change.await_idle(job).await;
        check_time(job, &fetched.verified)?;
    }
    job.progress(DOWNLOADED, &format!("unpacking {}", fetched.verified.id()));
    change.fetched = Some(fetched);
    change.delivery = delivery;
    change.make(job, &name).await
}

/// The settings and secrets of a deployment's job.
fn delivery_of(job: &Job) -> Result<Option<Delivery>, Outcome> {
    if job.task.configuration.is_empty() {
        return Ok(None);
    }
    match serde_json::from_slice::<Delivery>(&job.task.configuration) {
        Ok(delivery) if delivery.problem.is_empty() => Ok(Some(delivery)),
        Ok(delivery) => Err(Outcome::rejected("unconfigured", delivery.problem)),
        // The parser's message could quote a secret.
        Err(_) => Err(Outcome::rejected("bad_input", "the configuration is malformed")),
    }
}

/// Refuses a version whose trial cannot end before the job's deadline, which would undo it.
fn check_time(job: &Job, new: &Verified) -> Result<(), Outcome> {
    let needed_ms = new.trial.as_ref().map_or(0, |trial| trial.healthy_for_ms);
    if job.task.deadline - Instant::now() >= Duration::from_millis(needed_ms) {
        return Ok(());
    }
    let needed = palyra_types::duration(needed_ms);
    let message = format!(
        "the trial of {} takes {needed}, and the job has less time left; raise --timeout",
        new.id()
    );
    Err(Outcome::rejected("too_little_time", message))
}

impl Change {
    fn new(job: &Job, name: &str, order: Order) -> Change {
        let postponement = services::postponement(&job.context.data, Some(name));
        Change {
            order,
            postpone_limit: postponement.left(),
            postponement,
            fetched: None,
            delivery: None,
            saved: None,
        }
    }

    /// Waits while the bundle's services are busy. The job can be cancelled meanwhile. The root runner waits again as
    /// it stops them, for the time that is left.
    async fn await_idle(&self, job: &Job) {
        self.postponement
            .wait(|message| job.progress(DOWNLOADED, message))
            .await;
    }

    fn send(self, job: &Job, name: &str) -> oneshot::Receiver<Reply> {
        let (reply, receiver) = oneshot::channel();
        let event = Event::Ordered {
            job: job.task.id.clone(),
            order: self.order,
            postpone_ms: millis(self.postponement.left()),
            postpone_limit_ms: millis(self.postpone_limit),
        };
        let waiter = Waiter {
            job: job.clone(),
            fetched: self.fetched,
            delivery: self.delivery,
            saved: self.saved,
            reply,
        };
        driver::send(&job.context, name, event, Some(Box::new(waiter)));
        receiver
    }

    /// Has the life make the change, and returns the job's output.
    async fn make(self, job: &Job, name: &str) -> Result<Value, Outcome> {
        let bundles = &job.context.bundles;
        let _turn = bundles.turn.lock().await;
        job.commit();
        let had_tools = has_tools(&bundles.store, name);
        let mut receiver = self.send(job, name);
        let reply = tokio::select! {
            biased;
            reply = &mut receiver => reply,
            stop = interrupted(job, name) => {
                if stop == Stop::Agent {
                    return Err(agent_stopped());
                }
                cancel(job, name);
                receiver.await
            }
        };
        match reply {
            Ok(Reply::Finished(conclusion)) => result_of(job, name, *conclusion, had_tools).await,
            _ => Err(agent_stopped()),
        }
    }
}

/// Waits until the job should end. Shortly before its deadline, the life stops waiting for the services, so that a
/// change that has been made is not reported as timed out.
async fn interrupted(job: &Job, name: &str) -> Stop {
    let left = job.task.deadline - Instant::now();
    tokio::select! {
        stop = job.interrupted() => return stop,
        () = sleep(left - RESULT_MARGIN.min(left / 2)) => {}
    }
    driver::send(&job.context, name, Event::DeadlineNear(job.task.id.clone()), None);
    job.interrupted().await
}

fn cancel(job: &Job, name: &str) {
    let event = Event::Cancelled {
        job: job.task.id.clone(),
        postpone_ms: millis(services::postponement(&job.context.data, Some(name)).left()),
    };
    driver::send(&job.context, name, event, None);
}

fn agent_stopped() -> Outcome {
    Outcome::failed("agent_stopped", "the node was stopped during the change")
}

async fn result_of(job: &Job, name: &str, conclusion: Conclusion, had_tools: bool) -> Result<Value, Outcome> {
    job.context.facts.sent().await;
    let bundles = &job.context.bundles;
    let mut output = json!({
        "name": name,
        "version": conclusion.version,
        "previous": conclusion.previous,
        "changed": conclusion.is_changed,
    });
    if let Some(health) = conclusion
        .health
        .filter(|health| health.condition != Condition::Working)
    {
        output["health"] = health.condition.as_str().into();
        output["cause"] = health.cause.into();
    }
    let service_output =
        Some(conclusion.output).filter(|text| !text.is_empty() && job.task.takes_service_output);
    match conclusion.error {
        None => {}
        Some(JobError::NotBegun) => {
            return Err(Outcome::cancelled(
                "not_begun",
                "the job ended while it waited for an earlier change",
            ));
        }
        Some(JobError::Step(error)) => return Err(outcome(&error)),
        Some(JobError::Unhealthy { code, message }) => {
            let output =
                service_output.map_or(String::new(), |text| json!({"service_output": text}).to_string());
            return Err(Outcome::Failed {
                code,
                message,
                output,
            });
        }
    }
    if let Some(text) = service_output {
        output["service_output"] = text.into();
    }
    let refused = bundles.shared().refused.clone();
    if let Some(problem) = refused.get(name) {
        return Err(Outcome::failed(
            "bundle_refused",
            format!("{name} is installed, but is not offered: {problem}"),
        ));
    }
    if name == KEYS {
        output["not_offered"] = refused.into_keys().collect();
    }
    if had_tools || has_tools(&bundles.store, name) {
        output["next"] = next_for_tools(bundles.shared().own.worker.is_some()).into();
    }
    Ok(output)
}

fn next_for_tools(is_worker: bool) -> &'static str {
    if is_worker {
        "to apply the change to the tools, an admin runs `palyra worker upgrade NAME`, and has the worker restarted \
         when that asks for it"
    } else {
        "this node is not a worker, so it does not offer the bundle's tools"
    }
}

/// Whether the installed version of `name` declares tools.
fn has_tools(store: &Store, name: &str) -> bool {
    let head = store
        .current(name)
        .ok()
        .flatten()
        .and_then(|current| current.head().ok());
    head.is_some_and(|head| !head.manifest().tools.is_empty())
}
