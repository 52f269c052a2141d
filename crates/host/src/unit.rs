//! Finds the packaged systemd unit of a replica, so that hints name the command that suits the installation.

use std::path::Path;

/// The directory in which the packaged unit looks for the data directory of a replica.
pub const REPLICAS_DIR: &str = "/var/lib/palyra";

/// The command that starts the replica with this `palyrad.toml` through its unit. `None` if no unit would run it.
#[must_use]
pub fn start_command(config: &Path) -> Option<String> {
    let dir = config
        .parent()
        .filter(|dir| dir.parent() == Some(Path::new(REPLICAS_DIR)))?;
    let has_unit = |prefix| {
        Path::new(prefix)
            .join("lib/systemd/system/palyrad@.service")
            .exists()
    };
    let is_packaged =
        Path::new("/run/systemd/system").is_dir() && ["/", "/usr", "/usr/local"].into_iter().any(has_unit);
    is_packaged.then_some(format!(
        "sudo systemctl enable --now palyrad@{}",
        dir.file_name()?.display()
    ))
}
