//! The agent's view of the services of bundles, which the root runner installs as units.
//!
//! systemd creates a service's runtime directory as it starts, and deletes it as it stops. That directory therefore
//! identifies one run of the service, and it is also the lock with which the application postpones a restart.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

use palyra_bundle::{Installed, Service};
use tokio::time::{Instant, sleep};

use crate::capability::{MAX_TIMEOUT, Program, parse_duration};
use crate::data_dir::NodeConfig;
use crate::{DataDir, Error, Kind, Result, root};

/// The directory, below `/run` and `/var/lib`, that has a directory for each service.
pub(crate) const DIRECTORY: &str = "palyra-apps";
/// The default of `max_postpone`. It leaves half of a reboot's default timeout for the reboot.
const POSTPONE: Duration = Duration::from_secs(5 * 60);
const POLL: Duration = Duration::from_millis(200);

/// The name of a service's directories. A bundle's name has no dot, so no two services share one.
pub(crate) fn label(bundle: &str, service: &str) -> String {
    format!("{bundle}.{service}")
}

/// The name of the unit for a [`label`].
pub(crate) fn unit(label: &str) -> String {
    format!("palyra-app-{label}.service")
}

fn runtime() -> PathBuf {
    Path::new("/run").join(DIRECTORY)
}

/// A number that is different for each run of the service; `None` while it does not run.
pub(super) fn instance(label: &str) -> Option<u64> {
    let found = fs::metadata(runtime().join(label)).ok()?;
    #[cfg(unix)]
    return Some(std::os::unix::fs::MetadataExt::ino(&found));
    #[cfg(not(unix))]
    Some(found.len())
}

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

/// Validates the owner's `max_postpone`.
pub(crate) fn max_postpone(owners: &NodeConfig) -> Result<Duration> {
    let time = owners
        .max_postpone
        .as_deref()
        .map_or(Ok(POSTPONE), parse_duration);
    let time = time.and_then(|it| {
        (it <= MAX_TIMEOUT)
            .then_some(it)
            .ok_or("it is above 24h".to_owned())
    });
    time.map_err(|why| {
        let message = format!("`max_postpone` in node.toml is invalid: {why}");
        Error::new(Kind::Usage, "N0302", message, "correct node.toml")
    })
}

/// The time for which applications may postpone one disruption.
pub(crate) struct Patience {
    /// The start of the labels of the services that it affects.
    prefix: String,
    until: Instant,
}

impl Patience {
    /// Starts the time, for the services of one bundle or for all.
    pub(crate) fn new(data: &Path, bundle: Option<&str>) -> Patience {
        let limit = || DataDir::open(data).and_then(|it| max_postpone(&it.config()?));
        let limit = root::Settings::of(data).map(|_| limit().unwrap_or(POSTPONE));
        Patience::of(bundle, limit.unwrap_or_default())
    }

    /// Like [`Patience::new`], with the time that is left.
    pub(crate) fn of(bundle: Option<&str>, left: Duration) -> Patience {
        Patience {
            prefix: bundle.map(|name| label(name, "")).unwrap_or_default(),
            until: Instant::now() + left.min(MAX_TIMEOUT),
        }
    }

    pub(crate) fn left(&self) -> Duration {
        self.until - Instant::now()
    }

    /// Takes the locks of all the services, or returns the label of one that is busy.
    fn try_lock(&self) -> std::result::Result<Vec<File>, String> {
        let entries = fs::read_dir(runtime()).into_iter().flatten().flatten();
        let labels = entries.filter_map(|it| it.file_name().into_string().ok());
        let open = |label: String| Some((File::open(runtime().join(&label)).ok()?, label));
        let dirs = labels.filter(|it| it.starts_with(&self.prefix)).filter_map(open);
        dirs.map(|(dir, label)| dir.try_lock().map(|()| dir).map_err(|_| label))
            .collect()
    }

    /// Waits until no application holds its lock, or the time is over, and tells `report` for which one it waits. The
    /// applications cannot take their locks while the result is kept.
    pub(crate) async fn wait(&self, report: impl Fn(&str)) -> Vec<File> {
        let mut reported = String::new();
        loop {
            match self.try_lock() {
                Ok(locks) => return locks,
                Err(_) if Instant::now() >= self.until => return Vec::new(),
                Err(label) if label != reported => {
                    report(&format!("waiting until the service {label} releases its lock"));
                    reported = label;
                }
                Err(_) => sleep(POLL).await,
            }
        }
    }
}
