//! [`Observer`]: looks at the services and checks of one bundle.
//!
//! It asks systemd only when a service's main process has ended or its runtime directory has changed, so watching a
//! healthy bundle starts no program.

use std::collections::BTreeMap;
use std::time::Duration;

use palyra_bundle::life::{Look, Observation, ServiceState};
use palyra_runner::services::{self, Properties};
use tokio::time::Instant;

use crate::checks::Checks;
use crate::runner_client;

/// How often systemd is asked about a stopped service. One that crashes at once has no runtime directory either.
const STOPPED_EVERY: Duration = Duration::from_secs(10);

/// The last state of each service, by its label.
#[derive(Default)]
pub(super) struct Observer(BTreeMap<String, Seen>);

struct Seen {
    instance: Option<u64>,
    properties: Properties,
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
            match seen.properties.state() {
                running @ ServiceState::Running { .. } if seen.properties.is_alive() => return running,
                ServiceState::Stopped if seen.at.elapsed() < STOPPED_EVERY => return ServiceState::Stopped,
                _ => {}
            }
        }
        let Some(properties) = ask_systemd(&label).await else {
            return ServiceState::Unknown("neither D-Bus nor the root runner responds".to_owned());
        };
        let state = properties.state();
        self.0.insert(
            label,
            Seen {
                instance,
                properties,
                at: Instant::now(),
            },
        );
        state
    }
}

async fn ask_systemd(label: &str) -> Option<Properties> {
    let unit = services::unit(label);
    match tokio::task::spawn_blocking(move || Properties::of(&unit)).await {
        Ok(Ok(properties)) => Some(properties),
        _ => runner_client::show(label).await,
    }
}
