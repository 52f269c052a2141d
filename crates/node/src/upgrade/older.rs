//! Checks that an older agent can read this machine's files, before the machine goes back to it.
//!
//! Agents reject unknown keys, and only the older program knows its own. No release has a command that just checks a
//! data directory, but `start` validates all files before it finds that a directory has no identity.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use palyra_bundle::{Store, Version};

use super::launcher;
use crate::config::options::Options;
use crate::data_dir::{DataDir, installed};

/// The directory, in the data directory, that stands in for it.
const SCRATCH: &str = "run/older";
/// The exit code of a program that has found an invalid file or option.
const INVALID: i32 = 2;
/// How long the older program may take. A slower one gets its trial, which goes back if it cannot start.
const PATIENCE: Duration = Duration::from_secs(30);

/// Returns the cause if `program`, which has this version, would refuse the configuration or an installed bundle.
pub(super) async fn check(
    program: &Path,
    version: &Version,
    data: &DataDir,
    options: &Options,
) -> Result<(), String> {
    let store = Store::at(&data.dir().join(crate::bundles::DIR));
    for head in store
        .names()
        .iter()
        .filter_map(|name| store.current(name).ok()??.head().ok())
    {
        let oldest = head.manifest().oldest_agent();
        if let Some(oldest) = oldest.filter(|it| it.parse::<Version>().is_ok_and(|oldest| oldest > *version))
        {
            return Err(format!(
                "the bundle {} needs version {oldest}",
                head.manifest().id()
            ));
        }
    }
    check_files(program, data, options).await
}

/// Returns the cause if the machine boots through a script, and the program that the owner installed would refuse the
/// configuration. The script's `start` reads the files before the launcher chooses a version, and tolerates no fault if
/// the program or the script is older.
pub(crate) async fn check_boot(data: &DataDir, options: &Options) -> Result<(), String> {
    let this = &*launcher::THIS;
    let is_strict = |script: String| this.installed < this.version || !script.contains(installed::AT_BOOT);
    if !std::fs::read_to_string(data.dir().join(installed::BOOT_SCRIPT)).is_ok_and(is_strict) {
        return Ok(());
    }
    let checked = check_files(&this.launcher, data, options).await;
    checked.map_err(|cause| {
        format!(
            "the installed version {} runs first, and reports {cause}",
            this.installed
        )
    })
}

async fn check_files(program: &Path, data: &DataDir, options: &Options) -> Result<(), String> {
    let scratch = data.dir().join(SCRATCH);
    let _ = std::fs::remove_dir_all(&scratch);
    let mut command = tokio::process::Command::new(program);
    command
        .args(["node", "start", "--data-dir"])
        .arg(&scratch)
        .args(options.arguments());
    command
        .env_remove(launcher::VARIABLE)
        .stdin(Stdio::null())
        .kill_on_drop(true);
    mirror(data, &scratch).map_err(|error| format!("its check could not be prepared: {error}"))?;
    let output = tokio::time::timeout(PATIENCE, command.output()).await;
    let _ = std::fs::remove_dir_all(&scratch);
    match output {
        Ok(Ok(output)) if output.status.code() == Some(INVALID) => {
            let message = String::from_utf8_lossy(&output.stderr);
            let cause = message
                .lines()
                .find(|line| line.starts_with("error"))
                .unwrap_or(message.trim());
            Err(cause.replace(&format!("/{SCRATCH}"), ""))
        }
        _ => Ok(()),
    }
}

/// Creates a data directory without an identity or upgrades, which links to `node.toml` and the owner's other files.
fn mirror(data: &DataDir, scratch: &Path) -> Result<(), Box<dyn std::error::Error>> {
    DataDir::create(scratch)?;
    std::fs::remove_file(scratch.join("node.toml"))?;
    for entry in std::fs::read_dir(data.dir())? {
        let name = entry?.file_name();
        if name != super::record::DIR && !scratch.join(&name).exists() {
            #[cfg(unix)]
            std::os::unix::fs::symlink(data.dir().join(&name), scratch.join(&name))?;
        }
    }
    Ok(())
}
