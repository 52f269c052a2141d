//! The agent's settings for the services of bundles. [`palyra_runner::services`] has their names and locks.

use std::path::{Path, PathBuf};
use std::time::Duration;

use palyra_bundle::life::Activation;
use palyra_bundle::{Installed, Service, Store};
use palyra_capability::{MAX_TIMEOUT, Program, parse_duration};
use palyra_host::error::{Error, Kind, Result};
use palyra_runner::services::Postponement;
use palyra_runner::{Activate, Settings};

use crate::data_dir::{DataDir, NodeConfig};

/// The default of `max_postpone`. It leaves half of a reboot's default timeout for the reboot.
const POSTPONE: Duration = Duration::from_secs(5 * 60);

/// The service's program, so that `file.put` can protect the code that it mentions.
pub(super) fn program(bundle: &Installed, service: &Service) -> Program {
    Program {
        path: bundle.dir.join(&service.program),
        args: service.args.iter().chain(service.env.values()).cloned().collect(),
        working_dir: Some(bundle.dir.clone()),
        env: Vec::new(),
        data_paths: service.data_paths.iter().map(PathBuf::from).collect(),
        settings: None,
    }
}

/// The root runner's request for an activation.
pub(super) fn request(store: &Store, name: &str, activation: &Activation) -> Activate {
    let mut request = Activate::none(name, Duration::from_millis(activation.postpone_ms));
    request.is_healthy = activation.is_accepted;
    request.repairs = activation.repairs;
    if let Some(copy) = &activation.copy {
        // Damage to the agent's copy must not stop the services, which run the runner's.
        let head = store.installed(name, copy).head();
        if head.ok().is_none_or(|head| head.manifest().needs_runner()) {
            request.digest = Some(copy.release.digest.clone());
        }
        request.config = copy.config.digest();
    }
    request
}

/// Validates the owner's `max_postpone`.
pub(crate) fn max_postpone(owners: &NodeConfig) -> Result<Duration> {
    let time = owners
        .max_postpone
        .as_deref()
        .map_or(Ok(POSTPONE), parse_duration);
    let time = time.and_then(|limit| {
        (limit <= MAX_TIMEOUT)
            .then_some(limit)
            .ok_or("it is above 24h".to_owned())
    });
    time.map_err(|why| {
        let message = format!("`max_postpone` in node.toml is invalid: {why}");
        Error::new(Kind::Usage, "N0302", message, "correct node.toml")
    })
}

/// The owner's `max_postpone` now. Without a root runner, nothing can postpone a job.
pub(crate) fn postponement_limit(data: &Path) -> Duration {
    if Settings::of(data).is_none() {
        return Duration::ZERO;
    }
    let limit = DataDir::open(data).and_then(|dir| max_postpone(&dir.config()?));
    limit.unwrap_or(POSTPONE)
}

/// Starts the owner's `max_postpone`, for the services of one bundle or for all.
pub(crate) fn postponement(data: &Path, bundle: Option<&str>) -> Postponement {
    Postponement::new(bundle, postponement_limit(data))
}
