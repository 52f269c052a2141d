//! The version of the running agent, which the launcher passes to it after an upgrade.

use std::path::PathBuf;
use std::sync::LazyLock;

use palyra_bundle::Version;
use serde::{Deserialize, Serialize};

/// The environment variable that holds a [`Process`] as JSON, in an agent that a launcher has started.
pub(crate) const VARIABLE: &str = "PALYRA_LAUNCHED";

/// How this process came to run. Later releases keep the fields, as they keep those of the upgrade record.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Process {
    /// The path of the program that the owner installed.
    pub(crate) launcher: PathBuf,
    /// That program's version.
    pub(crate) installed: Version,
    /// This agent's version, as its bundle names it.
    pub(crate) version: Version,
    /// Whether the launcher is waiting for this process.
    pub(crate) is_child: bool,
}

/// Read at the start, because the path of a program whose file has been replaced can no longer be found.
pub(crate) static THIS: LazyLock<Process> = LazyLock::new(|| {
    let own: Version = env!("CARGO_PKG_VERSION")
        .parse()
        .expect("the crate's version is valid");
    LAUNCHED.clone().unwrap_or_else(|| Process {
        launcher: std::env::current_exe().unwrap_or_default(),
        installed: own.clone(),
        version: own,
        is_child: false,
    })
});

/// The version of the running agent.
pub(crate) fn version() -> String {
    THIS.version.to_string()
}

/// The running version, unless it is that of the installed program.
pub(crate) fn bundle_version() -> Option<String> {
    (THIS.version != THIS.installed).then(version)
}

/// The value of [`VARIABLE`], if a launcher has started this process.
pub(crate) static LAUNCHED: LazyLock<Option<Process>> =
    LazyLock::new(|| serde_json::from_str(&std::env::var(VARIABLE).ok()?).ok());
