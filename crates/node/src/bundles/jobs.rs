//! The capabilities `bundle.install`, `bundle.rollback` and `bundle.remove`.
//!
//! Invariants: one job at a time changes the store; a job that has begun its change runs to its end, or undoes it; the
//! node offers the result, and tells the cluster, before the job's result is sent.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use palyra_bundle::store::{Accept, Change};
use palyra_bundle::{AGENT, Delivery, Store, Verified, platform};
use palyra_capability::{Builtin, Capability, Outcome, long};
use palyra_runner::services::Postponement;
use palyra_types::limits::BUNDLE_FACTS;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio::time::Instant;

use super::fetch::{self, DOWNLOADED, Request, blocking, fetch, outcome};
use super::{Context, Job, Keys, names, refusal, trial};
use crate::runner_client;

const NAME_INPUT: &str = concat!(
    r#"{"type":"object","properties":{"name":{"type":"string","description":"The bundle's name"}},"#,
    r#""required":["name"],"additionalProperties":false}"#
);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Named {
    name: String,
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
        let (own, keys) = (name.clone(), job.context.bundles.keys());
        let (data, postponement) = (job.context.data.clone(), await_idle(&job, &name, false).await);
        let stop = palyra_runner::Activate::none(&name, postponement.left());
        let step = move |store: &Store, accept: Accept<'_>| match builtin {
            Builtin::BundleRollback => store.rollback(&own, &keys.read()?, &platform(), accept),
            _ => {
                Handle::current().block_on(runner_client::activate(&data, stop))?;
                runner_client::remove(&own).and_then(|()| store.remove(&own))
            }
        };
        change(&job, &name, &postponement, None, Box::new(step)).await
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
    let given = Some(&job.task.configuration).filter(|it| !it.is_empty());
    // The parser's message could quote a secret.
    let delivery = given.map(|it| serde_json::from_slice::<Delivery>(it)).transpose();
    let delivery = delivery.map_err(|_| Outcome::rejected("bad_input", "the configuration is malformed"))?;
    if let Some(it) = delivery.as_ref().filter(|it| !it.problem.is_empty()) {
        return Err(Outcome::rejected("unconfigured", it.problem.clone()));
    }
    // An earlier agent may have begun this job, whose trial this agent finishes first.
    drop(job.context.bundles.turn.lock().await);
    if let Some(output) = result_of_trial(job, &name)? {
        job.context.facts.sent().await;
        return Ok(output);
    }
    let fetched = fetch(job, &job.context.bundles, &job.context.bundles.store, request).await?;
    let current = job.context.bundles.store.current(&name).ok().flatten();
    let is_current = current.is_some_and(|it| {
        it.version == fetched.verified.version && delivery.iter().all(|new| new.config == it.config)
    });
    let postponement = await_idle(job, &name, is_current).await;
    if !is_current {
        check_time(job, &fetched.verified)?;
    }
    job.progress(DOWNLOADED, &format!("unpacking {}", fetched.verified.id()));
    let step = move |store: &Store, accept: Accept<'_>| {
        let new = &fetched.verified;
        let is_other = |name: &String| *name != new.name && matches!(store.current(name), Ok(Some(_)));
        // One fact is for the agent's own bundle.
        if names(store).filter(is_other).count() + 1 >= BUNDLE_FACTS {
            let message = format!("a machine can have at most {} bundles", BUNDLE_FACTS - 1);
            return Err(refusal(
                "N1272",
                message,
                "palyra bundle uninstall NAME -l SELECTOR",
            ));
        }
        store.install(new, &platform(), &mut fetched.archive()?, accept)
    };
    change(job, &name, &postponement, delivery, Box::new(step)).await
}

/// Deletes the values of secrets that the machine may no longer have, and restarts their services without them.
pub(crate) fn forget(context: &Arc<Context>, sources: Vec<String>) {
    let context = Arc::clone(context);
    tokio::spawn(async move {
        let (store, _turn) = (&context.bundles.store, context.bundles.turn.lock().await);
        let has = |name: &String| {
            store
                .report(name)
                .is_ok_and(|it| sources.iter().any(|one| it.secrets.contains(one)))
        };
        for name in Vec::from_iter(names(store).filter(has)) {
            // The agent goes on reporting a secret until the runner has deleted it, so the cluster asks again.
            let deleted = runner_client::forget(&name, &sources).await;
            match deleted.and_then(|()| store.forget(&name, &sources)) {
                Ok(_) => tracing::warn!("deleted secrets of {name}, which this machine may no longer have"),
                Err(error) => tracing::error!("cannot delete secrets of {name}: {}", error.message),
            }
        }
        drop(context.reloads.refresh().await);
    });
}

/// Waits while the bundle's services are busy, unless nothing changes for them. The job can be cancelled meanwhile.
/// The root runner waits again as it stops them, for the time that is left.
async fn await_idle(job: &Job, name: &str, is_current: bool) -> Postponement {
    let postponement = super::services::postponement(&job.context.data, Some(name));
    if !is_current {
        postponement
            .wait(|message| job.progress(DOWNLOADED, message))
            .await;
    }
    postponement
}

/// Refuses a version whose trial cannot end before the job's deadline, which would undo it.
fn check_time(job: &Job, new: &Verified) -> Result<(), Outcome> {
    let needed = new.trial.as_ref().map_or(0, |it| it.healthy_for_ms);
    if job.task.deadline - Instant::now() >= Duration::from_millis(needed) {
        return Ok(());
    }
    let (id, needed) = (new.id(), palyra_types::duration(needed));
    let message =
        format!("the trial of {id} takes {needed}, and the job has less time left; raise --timeout");
    Err(Outcome::rejected("too_little_time", message))
}

/// The result of the job, if it is the one whose trial has ended last.
fn result_of_trial(job: &Job, name: &str) -> Result<Option<Value>, Outcome> {
    let store = &job.context.bundles.store;
    let read = || Ok((store.verdict(name)?, store.current(name)?, store.previous(name)?));
    let (verdict, current, previous) = read().map_err(|error| outcome(&error))?;
    let Some(verdict) = verdict.filter(|it| it.job == job.task.id) else {
        return Ok(None);
    };
    if let Some(failure) = verdict.failure {
        let message = failure.message(&verdict.version, current.as_ref().map(|it| &it.version));
        return Err(Outcome::failed(&failure.code, message));
    }
    let previous = previous.map(|it| it.version);
    Ok(Some(output_of(
        name,
        &Change {
            current,
            previous,
            changed: true,
        },
    )))
}

fn output_of(name: &str, change: &Change) -> Value {
    json!({
        "name": name,
        "version": change.current.as_ref().map(|it| &it.version),
        "previous": change.previous,
        "changed": change.changed,
    })
}

type Step = Box<dyn FnOnce(&Store, Accept<'_>) -> palyra_bundle::Result<Change> + Send>;

/// Changes the store, offers the result, and returns the job's output.
async fn change(
    job: &Job,
    name: &str,
    postponement: &Postponement,
    delivery: Option<Delivery>,
    step: Step,
) -> Result<Value, Outcome> {
    let bundles = &job.context.bundles;
    let _turn = bundles.turn.lock().await;
    job.commit();
    let (context, own) = (Arc::clone(&job.context), name.to_owned());
    let changed = blocking(move || {
        let config = delivery.as_ref().map(|it| it.config.clone());
        let store = &context.bundles.store.with_config(config);
        let mut offer = context.bundles.shared().own.clone();
        offer.reserve_others(store, &own);
        let had_tools = has_tools(store, &own);
        let mut accept = |new: &Verified, dir: &Path| {
            // The owner may have withdrawn a key during a long download.
            offer.keys.read()?.verify(new.head())?;
            let delivery = Delivery {
                config: store.config_for(new)?,
                ..delivery.clone().unwrap_or_default()
            };
            offer
                .add(new, dir)
                .and_then(|_| runner_client::install(new, dir, delivery))
        };
        let old = store.current(&own).ok();
        let change = match step(store, &mut accept) {
            // If only the sync after the switch has failed, the node must still offer what the store has now.
            Err(error) if store.current(&own).ok() == old => return Err(error),
            change => change,
        };
        Ok((
            change,
            had_tools || has_tools(store, &own),
            offer.worker.is_some(),
        ))
    });
    let (change, affects_tools, is_worker) = changed.await?;
    let refreshed = job.context.reloads.refresh().await;
    let all = refreshed.map_err(|error| Outcome::failed("agent_stopped", error.message))?;
    let settled = trial::settle(&job.context, name, Some(job), postponement).await;
    let context = Arc::clone(&job.context);
    let _ = tokio::task::spawn_blocking(move || context.bundles.collect()).await;
    let mut change = change.map_err(|error| outcome(&error))?;
    // The agent and the root runner have checked their files and units again.
    change.changed |=
        settled.is_ok() && result_of_trial(job, name).is_ok() && bundles.set_altered(name, false);
    match (result_of_trial(job, name), settled) {
        (Err(Outcome::Failed { code, message, .. }), Err(Outcome::Failed { message: more, .. })) => {
            return Err(Outcome::failed(&code, format!("{message}. But {more}")));
        }
        (verdict, settled) => settled.and(verdict)?,
    };
    if let Some(broken) = all.iter().find(|it| it.name == name && !it.problem.is_empty()) {
        let message = format!("{name} is installed, but is not offered: {}", broken.problem);
        return Err(Outcome::failed("bundle_refused", message));
    }
    bundles.facts.sent().await;
    let mut output = output_of(name, &change);
    if name == palyra_bundle::KEYS {
        output["not_offered"] = all
            .iter()
            .filter(|it| !it.problem.is_empty())
            .map(|it| it.name.as_str())
            .collect();
    }
    if affects_tools {
        output["next"] = json!(match is_worker {
            true =>
                "to apply the change to the tools, an admin runs `palyra worker upgrade NAME`, \
                     and has the worker restarted when that asks for it",
            false => "this node is not a worker, so it does not offer the bundle's tools",
        });
    }
    Ok(output)
}

/// Whether the installed version of `name` declares tools.
fn has_tools(store: &Store, name: &str) -> bool {
    let head = store.current(name).ok().flatten().and_then(|it| it.head().ok());
    head.is_some_and(|head| !head.manifest().tools.is_empty())
}
