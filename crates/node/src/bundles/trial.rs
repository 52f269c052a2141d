//! Tries a version that the store has put on trial, and then keeps it or goes back.
//!
//! Invariants: nothing here needs the cluster; the verdict is stored before the root runner learns it, and each start
//! of the agent tells the runner again; an agent that stops leaves the trial to the next one.

use std::sync::Arc;
use std::time::Duration;

use palyra_bundle::{Failure, Manifest, Trial};
use tokio::time::{Instant, sleep};

use super::fetch::{DOWNLOADED, blocking, outcome};
use super::services::{self, Patience};
use super::{explain, names};
use crate::checks::Checks;
use crate::jobs::long::Job;
use crate::jobs::runner::{Outcome, Runner, Stop};
use crate::root;

/// The pause between two probes.
const PAUSE: Duration = Duration::from_secs(1);

/// Finishes the changes that an earlier agent began. Call it before the first job.
pub(crate) fn resume(runner: &Arc<Runner>) {
    let (runner, turn) = (
        Arc::clone(runner),
        Arc::clone(&runner.bundles.turn).try_lock_owned(),
    );
    tokio::spawn(async move {
        for name in Vec::from_iter(names(&runner.bundles.store)) {
            let patience = Patience::new(&runner.data, Some(&name));
            if let Err(outcome) = settle(&runner, &name, None, &patience).await {
                tracing::warn!(
                    ?outcome,
                    "the last change of the bundle {name} could not be finished"
                );
            }
        }
        drop(turn);
    });
}

/// Starts the services of the bundle's current version, after its trial if it is on one. The caller holds the turn.
pub(super) async fn settle(
    runner: &Arc<Runner>,
    name: &str,
    job: Option<&Job>,
    patience: &Patience,
) -> Result<(), Outcome> {
    let store = runner.bundles.store.clone();
    let Some(tried) = store.trial(name).map_err(|error| outcome(&error))? else {
        // At a start, the services are almost always right already, so a busy application delays nothing.
        let _idle = match job {
            Some(_) => patience.wait(|_| ()).await,
            None => Vec::new(),
        };
        return activate(runner, name).await.map_err(|error| outcome(&error));
    };
    let (own, id) = ((store.clone(), name.to_owned()), job.map(|it| it.task.id.clone()));
    let exhausted = blocking(move || own.0.begin_trial(&own.1, id.as_deref())).await?;
    let report = |message: &str| job.iter().for_each(|it| it.progress(DOWNLOADED, message));
    let proof = async {
        exhausted.map_or(Ok(()), Err)?;
        let not_started =
            |error| Failure::new("start_failed", format!("could not start: {}", explain(&error)));
        let head = tried.head().map_err(not_started)?;
        let idle = patience.wait(report).await;
        activate(runner, name).await.map_err(not_started)?;
        drop(idle);
        report(&format!("trying version {}", tried.version));
        match &head.manifest().trial {
            Some(trial) => prove(trial, || probe(runner, head.manifest(), trial)).await,
            None => Ok(()),
        }
    };
    let failure = match job {
        None => proof.await.err(),
        Some(job) => tokio::select! {
            proof = proof => proof.err(),
            stop = job.interrupted() => match stop {
                Stop::Agent => return Err(Outcome::failed("agent_stopped", "the node was stopped during a trial")),
                Stop::Cancelled => Some(Failure::cancelled()),
            },
        },
    };
    if let Some(failure) = &failure {
        tracing::error!("{name} {} {}; going back", tried.version, failure.reason);
    }
    let own = name.to_owned();
    let ended = blocking(move || store.end_trial(&own, failure)).await;
    let activated = activate(runner, name).await;
    drop(runner.reloads.refresh().await);
    ended.and(activated.map_err(|error| outcome(&error)))
}

/// Makes the root runner run the services of the current version, and keep that version unless it is on trial.
async fn activate(runner: &Arc<Runner>, name: &str) -> palyra_bundle::Result<()> {
    let (store, data) = (&runner.bundles.store, &runner.data);
    root::client::activate(data, name, store.current(name)?, store.trial(name)?.is_none()).await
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
async fn probe(runner: &Runner, manifest: &Manifest, trial: &Trial) -> Result<Vec<u64>, String> {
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
        let checked = Checks::probe(runner, &trial.check).await;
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
