//! [`Observer`]: looks at the services and checks of one bundle.
//!
//! It asks systemd only when a service's runtime directory has changed, so watching a healthy bundle starts no program.

use std::collections::BTreeMap;
use std::time::Duration;

use palyra_bundle::life::{Look, Observation, ServiceState};
use palyra_runner::services;
use tokio::time::Instant;

use super::driver::millis;
use crate::checks::Checks;

/// How often systemd is asked about a stopped service. One that crashes at once has no runtime directory either.
const STOPPED_EVERY: Duration = Duration::from_secs(10);

/// The last state of each service, by its label.
#[derive(Default)]
pub(super) struct Observer(BTreeMap<String, Seen>);

struct Seen {
    instance: Option<u64>,
    state: ServiceState,
    at: Instant,
}

impl Observer {
    pub(super) async fn observe(&mut self, checks: &Checks, bundle: &str, look: Look) -> Observation {
        let mut observation = Observation::default();
        for name in look.services {
            let state = self.state(services::label(bundle, &name)).await;
            observation.services.push((name, state));
        }
        if observation
            .services
            .iter()
            .all(|(_, state)| matches!(state, ServiceState::Running { .. }))
        {
            for name in look.checks {
                observation
                    .checks
                    .push(checks.result(&name, look.reruns_checks).await);
            }
        }
        observation
    }

    async fn state(&mut self, label: String) -> ServiceState {
        let instance = services::instance(&label);
        if let Some(seen) = self.0.get(&label).filter(|seen| seen.instance == instance) {
            match seen.state {
                ServiceState::Running {
                    run,
                    for_ms,
                    is_restarted,
                } if instance.is_some() => {
                    return ServiceState::Running {
                        run,
                        for_ms: for_ms + millis(seen.at.elapsed()),
                        is_restarted,
                    };
                }
                ServiceState::Stopped if seen.at.elapsed() < STOPPED_EVERY => return ServiceState::Stopped,
                _ => {}
            }
        }
        let unit = services::unit(&label);
        let asked = tokio::task::spawn_blocking(move || services::state(&unit)).await;
        let state = match (asked, instance) {
            // Without D-Bus, an unprivileged user has only the runtime directory to go by.
            (Ok(ServiceState::Unknown(_)), Some(run)) => ServiceState::Running {
                run,
                for_ms: 0,
                is_restarted: false,
            },
            (Ok(state), _) => state,
            (Err(error), _) => ServiceState::Unknown(error.to_string()),
        };
        self.0.insert(
            label,
            Seen {
                instance,
                state: state.clone(),
                at: Instant::now(),
            },
        );
        state
    }
}
