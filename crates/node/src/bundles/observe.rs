//! [`Observer`]: looks at the services and checks of one bundle.
//!
//! It asks systemd only when a service's main process has ended or its runtime directory has changed, so watching a
//! healthy bundle starts no program.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use palyra_bundle::life::{Look, Observation, ServiceState};
use palyra_runner::services::{self, Properties};
use tokio::time::Instant;

use crate::checks::Checks;
use crate::runner_client;

/// How often systemd is asked about a stopped service. One that crashes at once has no runtime directory either.
const STOPPED_EVERY: Duration = Duration::from_secs(10);
/// How often systemd is asked about a unit that reads system files, and is not known to run.
const IDLE_EVERY: Duration = Duration::from_secs(60);
/// The directory in which systemd keeps a link for each active unit, but none for an alias.
const ACTIVE_UNITS: &str = "/run/systemd/units";

/// Remembers what systemd has said.
#[derive(Default)]
pub(super) struct Observer {
    /// The last state of each service, by its label.
    services: BTreeMap<String, Seen>,
    /// Whether each reader of system files was idle, and when.
    readers: BTreeMap<String, (bool, Instant)>,
}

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
        for unit in look.readers {
            if self.is_idle(&unit).await {
                observation.stopped_reader = Some(unit);
                break;
            }
        }
        observation
    }

    async fn is_idle(&mut self, unit: &str) -> bool {
        let link = Path::new(ACTIVE_UNITS).join(format!("invocation:{unit}"));
        if link.symlink_metadata().is_ok() {
            self.readers.remove(unit);
            return false;
        }
        if let Some((is_idle, at)) = self.readers.get(unit)
            && at.elapsed() < IDLE_EVERY
        {
            return *is_idle;
        }
        let name = unit.to_owned();
        let is_idle = match tokio::task::spawn_blocking(move || Properties::of(&name)).await {
            Ok(Ok(properties)) => properties.is_idle(),
            // Without D-Bus, the missing link is the only evidence.
            _ => true,
        };
        self.readers.insert(unit.to_owned(), (is_idle, Instant::now()));
        is_idle
    }

    async fn state(&mut self, label: String) -> ServiceState {
        let instance = services::instance(&label);
        if let Some(seen) = self.services.get(&label).filter(|seen| seen.instance == instance) {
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
        self.services.insert(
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
