//! Tries a version that the store has put on trial, and then keeps it or goes back.
//!
//! Invariants: nothing here needs the cluster; the verdict is stored before the root runner learns it, and each start
//! of the agent tells the runner again; an agent that stops leaves the trial to the next one.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use palyra_bundle::{Failure, Installed, Manifest, Trial};
use palyra_capability::{Outcome, Stop};
use palyra_runner::Activate;
use palyra_runner::services::{self, Postponement};
use tokio::time::{Instant, sleep};

use super::fetch::{DOWNLOADED, blocking, outcome};
use super::{Context, Job, names};
use crate::runner_client;

/// The pause between two probes.
const PAUSE: Duration = Duration::from_secs(1);

/// Finishes the changes that an earlier agent began, and then watches the files. Call it before the first job.
pub(crate) fn resume(context: &Arc<Context>) {
    let (context, turn) = (
        Arc::clone(context),
        Arc::clone(&context.bundles.turn).try_lock_owned(),
    );
    tokio::spawn(async move {
        for name in Vec::from_iter(names(&context.bundles.store)) {
            let postponement = super::services::postponement(&context.data, Some(&name));
            if let Err(outcome) = settle(&context, &name, None, &postponement).await {
                tracing::warn!(
                    ?outcome,
                    "the last change of the bundle {name} could not be finished"
                );
            }
        }
        drop(turn);
        super::drift::watch(context).await;
    });
}

/// Starts the services of the bundle's current version, after its trial if it is on one. The caller holds the turn.
pub(super) async fn settle(
    context: &Arc<Context>,
    name: &str,
    job: Option<&Job>,
    postponement: &Postponement,
) -> Result<(), Outcome> {
    let store = context.bundles.store.clone();
    let not_running = |error: palyra_bundle::Error| {
        let version = store
            .current(name)
            .ok()
            .flatten()
            .map(|it| format!("@{}", it.version));
        let (version, why) = (version.unwrap_or_default(), error.message);
        Outcome::failed(
            "start_failed",
            format!("{name}{version} is installed, but does not run: {why}"),
        )
    };
    let Some(tried) = store.trial(name).map_err(|error| outcome(&error))? else {
        return activate(context, name, job.is_some(), postponement.left())
            .await
            .map_err(not_running);
    };
    let (own, id) = ((store.clone(), name.to_owned()), job.map(|it| it.task.id.clone()));
    let exhausted = blocking(move || own.0.begin_trial(&own.1, id.as_deref())).await?;
    let proof = async {
        exhausted.map_or(Ok(()), Err)?;
        job.inspect(|it| it.progress(DOWNLOADED, &format!("trying version {}", tried.version)));
        let proved = start_and_prove(context, &tried, postponement).await;
        // A shutdown stops services and the agent together, which says nothing about the version.
        if proved.is_err() {
            sleep(PAUSE).await;
            if context.bundles.is_stopping.load(Ordering::Relaxed) {
                std::future::pending::<()>().await;
            }
        }
        proved
    };
    // A version that has failed cannot postpone its end, but one that is only cancelled can.
    let (failure, wait) = match job {
        None => (proof.await.err(), Duration::ZERO),
        Some(job) => tokio::select! {
            proof = proof => (proof.err(), Duration::ZERO),
            stop = job.interrupted() => match stop {
                Stop::Agent => return Err(Outcome::failed("agent_stopped", "the node was stopped during a trial")),
                Stop::Cancelled => {
                    let postponement = super::services::postponement(&context.data, Some(name));
                    (Some(Failure::cancelled()), postponement.left())
                }
            },
        },
    };
    if let Some(failure) = &failure {
        tracing::error!("{name} {} {}; going back", tried.version, failure.reason);
    }
    let own = (store.clone(), name.to_owned());
    let ended = blocking(move || own.0.end_trial(&own.1, failure)).await;
    let activated = activate(context, name, true, wait).await;
    drop(context.reloads.refresh().await);
    ended.and(activated.map_err(not_running))
}

async fn start_and_prove(
    context: &Context,
    tried: &Installed,
    postponement: &Postponement,
) -> Result<(), Failure> {
    let not_started = |error: palyra_bundle::Error| {
        Failure::new("start_failed", format!("could not start: {}", error.message))
    };
    let head = tried.head().map_err(not_started)?;
    activate(context, &tried.name, true, postponement.left())
        .await
        .map_err(not_started)?;
    match &head.manifest().trial {
        Some(trial) => prove(trial, || probe(context, head.manifest(), trial)).await,
        None => Ok(()),
    }
}

/// Makes the root runner run the services of the current version, and keep that version unless it is on trial.
async fn activate(context: &Context, name: &str, repairs: bool, wait: Duration) -> palyra_bundle::Result<()> {
    let store = &context.bundles.store;
    let current = store.current(name)?;
    let head = current.as_ref().map(Installed::head).transpose()?;
    let request = Activate {
        config: current.map(|it| it.config.digest()).unwrap_or_default(),
        digest: head
            .filter(|it| it.manifest().needs_runner())
            .map(|it| it.manifest_digest()),
        is_healthy: store.trial(name)?.is_none(),
        repairs,
        ..Activate::none(name, wait)
    };
    runner_client::activate(&context.data, request).await
}

/// Waits until `probe` has succeeded, with the same value, for the trial's time.
async fn prove<T: PartialEq, F>(trial: &Trial, probe: impl Fn() -> F) -> Result<(), Failure>
where
    F: Future<Output = Result<T, String>>,
{
    let after = |ms| Instant::now() + Duration::from_millis(ms);
    let (latest, mut healthy) = (after(trial.start_within_ms), None);
    loop {
        let reason = match (probe().await, &healthy) {
            (Ok(first), None) => {
                healthy = Some((first, after(trial.healthy_for_ms)));
                None
            }
            (Ok(now), Some((first, _))) if now != *first => {
                Some("failed: a service was restarted".to_owned())
            }
            (Ok(_), Some((_, until))) if Instant::now() >= *until => return Ok(()),
            (Err(why), Some(_)) => Some(format!("failed after it had been healthy: {why}")),
            (Err(why), None) if Instant::now() >= latest => {
                let limit = palyra_types::duration(trial.start_within_ms);
                Some(format!("was not healthy within {limit}: {why}"))
            }
            _ => None,
        };
        if let Some(reason) = reason {
            return Err(Failure::new("check_failed", reason));
        }
        sleep(PAUSE).await;
    }
}

/// Checks the version once, and returns the runs of its services.
async fn probe(context: &Context, manifest: &Manifest, trial: &Trial) -> Result<Vec<u64>, String> {
    let instance = |name: &String| {
        let label = services::label(&manifest.name, name);
        let log = format!("journalctl -u {}", services::unit(&label));
        services::instance(&label).ok_or(format!("the service {name} has stopped; its log: {log}"))
    };
    let instances = manifest
        .services
        .iter()
        .map(|it| instance(&it.name))
        .collect::<Result<_, _>>()?;
    if !trial.check.is_empty() {
        let checked = context.checks.probe(&trial.check).await;
        checked.map_err(|cause| format!("the check {}: {cause}", trial.check))?;
    }
    Ok(instances)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn version_may_start_slowly_but_must_then_stay_healthy() {
        let trial = Trial {
            check: String::new(),
            start_within_ms: 3_000,
            healthy_for_ms: 4_000,
        };
        // One result for each second: `-` is a failure, and a digit is the run of the service.
        for (results, expected) in [
            ("---11111", ""),
            ("----", "not healthy within 3s"),
            ("1111-", "after it had been healthy"),
            ("-11112", "restarted"),
        ] {
            let rest = std::sync::Mutex::new(results.chars());
            let probe = || {
                std::future::ready(
                    rest.lock()
                        .unwrap()
                        .next()
                        .unwrap()
                        .to_digit(10)
                        .ok_or(String::new()),
                )
            };
            let reason = prove(&trial, probe)
                .await
                .err()
                .map(|it| it.reason)
                .unwrap_or_default();
            assert!(
                reason.contains(expected) && reason.is_empty() == expected.is_empty(),
                "{results}: {reason}"
            );
            assert_eq!(rest.lock().unwrap().next(), None, "{results}");
        }
    }
}
