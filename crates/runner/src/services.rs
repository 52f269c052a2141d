//! The names and locks of the services of bundles, which the root runner installs as units.
//!
//! systemd creates a service's runtime directory as it starts, and deletes it as it stops. That directory therefore
//! identifies one run of the service, and it is also the lock with which the application postpones a restart.

mod state;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

use palyra_capability::MAX_TIMEOUT;
use tokio::time::{Instant, sleep};

pub use self::state::Properties;
#[cfg(target_os = "linux")]
pub(crate) use self::state::has_selinux;

/// The directory, below `/run` and `/var/lib`, that has a directory for each service.
pub const DIRECTORY: &str = "palyra-apps";
const POLL: Duration = Duration::from_millis(200);

/// The name of a service's directories. A bundle's name has no dot, so no two services share one.
pub fn label(bundle: &str, service: &str) -> String {
    format!("{bundle}.{service}")
}

/// The name of the unit for a [`label`].
pub fn unit(label: &str) -> String {
    format!("palyra-app-{label}.service")
}

/// The bundle that a unit belongs to. The unit's name may lack `.service`.
pub fn bundle_of(unit: &str) -> Option<&str> {
    let (bundle, _) = unit.strip_prefix("palyra-app-")?.split_once('.')?;
    Some(bundle)
}

/// The directory in which the service with this label finds its credentials.
#[cfg(target_os = "linux")]
pub(crate) fn credentials_dir(label: &str) -> String {
    format!("/run/credentials/{}", unit(label))
}

/// Replaces `{NAME}` with the path at which the service finds that filled template. A container can also name a secret.
#[cfg(target_os = "linux")]
pub(crate) fn with_credentials(text: &str, label: &str, service: &palyra_bundle::Service) -> String {
    let mut text = text.to_owned();
    let dir = credentials_dir(label);
    for template in &service.templates {
        for spelling in [template.name(), template.path(), &template.file] {
            text = text.replace(&format!("{{{spelling}}}"), &format!("{dir}/{}", template.name()));
        }
    }
    for secret in service.secrets.iter().filter(|_| service.is_container()) {
        text = text.replace(&format!("{{{secret}}}"), &format!("{dir}/{secret}"));
    }
    text
}

fn runtime() -> PathBuf {
    Path::new("/run").join(DIRECTORY)
}

/// A number that is different for each run of the service; `None` while it does not run.
pub fn instance(label: &str) -> Option<u64> {
    let found = fs::metadata(runtime().join(label)).ok()?;
    #[cfg(unix)]
    return Some(std::os::unix::fs::MetadataExt::ino(&found));
    #[cfg(not(unix))]
    Some(found.len())
}

/// The [`instance`] of each running service of a bundle.
pub fn instances(bundle: &str) -> BTreeSet<u64> {
    running(&label(bundle, ""))
        .filter_map(|label| instance(&label))
        .collect()
}

/// The labels with this prefix whose services run.
fn running(prefix: &str) -> impl Iterator<Item = String> {
    let entries = fs::read_dir(runtime()).into_iter().flatten().flatten();
    let labels = entries.filter_map(|entry| entry.file_name().into_string().ok());
    labels.filter(move |label| label.starts_with(prefix))
}

/// The time for which applications may postpone one disruption.
pub struct Postponement {
    /// The start of the labels of the services that it affects.
    prefix: String,
    until: Instant,
}

impl Postponement {
    /// Starts the time, for the services of one bundle or for all.
    pub fn new(bundle: Option<&str>, left: Duration) -> Postponement {
        Postponement {
            prefix: bundle.map(|name| label(name, "")).unwrap_or_default(),
            until: Instant::now() + left.min(MAX_TIMEOUT),
        }
    }

    /// The time that remains.
    pub fn left(&self) -> Duration {
        self.until - Instant::now()
    }

    /// Takes the locks of all the services, or returns the label of one that is busy.
    pub fn try_lock(&self) -> Result<Vec<File>, String> {
        let mut locks = Vec::new();
        for label in running(&self.prefix) {
            if let Ok(dir) = File::open(runtime().join(&label)) {
                dir.try_lock().map_err(|_| label)?;
                locks.push(dir);
            }
        }
        Ok(locks)
    }

    /// Waits until no application holds its lock, or the time is over, and tells `report` for which one it waits. The
    /// applications cannot take their locks while the result is kept.
    pub async fn wait(&self, report: impl Fn(&str)) -> Vec<File> {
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
