//! [`Disruption`]: makes a reboot, or the restart of a service, wait for what it would interrupt.
//!
//! Invariants: the wait ends after the owner's `max_postpone`, and a job's deadline cannot shorten that; a reboot never
//! begins while a package manager is known to run.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use palyra_capability::standard::upgrades_os;
use palyra_capability::{Action, Capability, MAX_TIMEOUT, Outcome, standard_call};
use palyra_runner::services::{Postponement, bundle_of};
use palyra_runner::{Activity, Settings};
use tokio::time::{Instant, sleep, sleep_until};

use crate::bundles::services::{postponement, postponement_limit};
use crate::runner_client;

/// The time between two looks at the locks of applications.
const LOCK_POLL: Duration = Duration::from_millis(200);
/// The time between two looks at package managers and inhibitors. Each starts a root runner.
const ACTIVITY_POLL: Duration = Duration::from_secs(2);
/// The error code of a job that did not begin, because something postponed it.
const POSTPONED: &str = "postponed";
/// The functions of the standard script that interrupt a service.
const RESTART: &str = "service_restart";
const STOP: &str = "service_stop";

/// The time that a job of this capability may take. The timeout of `service.restart` and `service.stop` limits only
/// their program, so the wait is added. The timeout of a reboot includes the wait.
pub(crate) fn job_timeout(data: &Path, capability: &Capability) -> Duration {
    let Action::Program(program) = &capability.action else {
        return capability.timeout;
    };
    match standard_call(&program.args) {
        Some([function, ..]) if function == RESTART || function == STOP => {
            MAX_TIMEOUT.min(capability.timeout + postponement_limit(data))
        }
        _ => capability.timeout,
    }
}

/// A job that interrupts work on the machine.
pub(super) struct Disruption {
    /// The owner's limit, and the locks of the services that the job stops.
    postponement: Postponement,
    /// Whether the job stops services of bundles.
    stops_applications: bool,
    /// Whether the job waits for package managers and inhibitors, which only a root runner can see.
    asks_runner: bool,
    is_reboot: bool,
}

impl Disruption {
    /// Returns `None` for a job that waits for nothing. `data` is the agent's data directory.
    pub(super) fn of(data: &Path, capability: &Capability, input: &[u8]) -> Option<Disruption> {
        if upgrades_os(capability) {
            // Its installation disturbs nothing, and it waits after that.
            return None;
        } else if capability.reboots {
            return Some(Disruption::of_reboot(data));
        }
        let Action::Program(program) = &capability.action else {
            return None;
        };
        standard_call(&program.args)?;
        let (program, _) = capability.bind(program, input).ok()?;
        let (unit, is_restart) = match standard_call(&program.args)? {
            [function, unit] if function == RESTART => (unit, true),
            [function, unit] if function == STOP => (unit, false),
            _ => return None,
        };
        Some(Disruption {
            postponement: postponement(data, bundle_of(unit)),
            stops_applications: bundle_of(unit).is_some(),
            asks_runner: is_restart && Settings::of(data).is_some(),
            is_reboot: false,
        })
    }

    pub(super) fn of_reboot(data: &Path) -> Disruption {
        Disruption {
            postponement: postponement(data, None),
            stops_applications: true,
            asks_runner: Settings::of(data).is_some(),
            is_reboot: true,
        }
    }

    /// Waits until nothing is in the way or the owner's limit has passed, and tells `report` what it waits for. The
    /// applications cannot take their locks while the result is kept.
    ///
    /// Errors: the outcome of a job that must not begin.
    pub(super) async fn wait(&self, deadline: Instant, report: impl Fn(&str)) -> Result<Vec<File>, Outcome> {
        let mut reported = String::new();
        loop {
            let is_last_look = self.postponement.left().is_zero();
            let locks = if self.stops_applications {
                self.postponement.try_lock()
            } else {
                Ok(Vec::new())
            };
            // The runner is asked last, so that a package manager has the least time to start unnoticed.
            let activity = if locks.is_ok() || is_last_look {
                self.activity().await
            } else {
                None
            };
            let (obstacle, pause) = match (locks, activity) {
                (_, Some(activity)) if is_last_look && self.is_reboot && activity.is_package_manager => {
                    let why = format!(
                        "the machine was not rebooted, because of {}",
                        activity.description
                    );
                    return Err(Outcome::failed("package_manager_running", why));
                }
                (locks, _) if is_last_look => return Ok(locks.unwrap_or_default()),
                (Ok(locks), None) => return Ok(locks),
                (Ok(_), Some(activity)) => (format!("waiting for {}", activity.description), ACTIVITY_POLL),
                (Err(label), _) => (
                    format!("waiting until the service {label} releases its lock"),
                    LOCK_POLL,
                ),
            };
            if obstacle != reported {
                report(&obstacle);
                reported.clone_from(&obstacle);
            }
            if Instant::now() + pause >= deadline {
                sleep_until(deadline).await;
                return Err(Outcome::rejected(
                    POSTPONED,
                    format!("at its deadline, the job was still {obstacle}"),
                ));
            }
            sleep(pause.min(self.postponement.left())).await;
        }
    }

    async fn activity(&self) -> Option<Activity> {
        if !self.asks_runner {
            return None;
        }
        runner_client::activity().await
    }
}
