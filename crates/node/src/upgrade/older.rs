//! Checks that an older agent can read this machine's files, before the machine goes back to it.
//!
//! Agents reject unknown keys, and only the older program knows its own. No release has a command that just checks a
//! data directory, but `start` validates all files before it finds that a directory has no identity.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use palyra_bundle::{Store, Version};

use super::launcher;
use crate::config::options::Options;
use crate::data_dir::{DataDir, installed};

/// The subdirectory of the data directory that the older program is given as its data directory.
const SCRATCH: &str = "run/older";
/// The exit code of a program that has found an invalid file or option.
const INVALID: i32 = 2;
/// An older agent would trust no key, so that nobody could upgrade it again.
const FIRST_WITH_CHOICES: &str = "0.5.0";
/// How long the older program may take. A slower program is accepted; its trial rolls back if it cannot start.
const CHECK_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the cause if `program`, which has this version, would refuse the configuration or an installed bundle.
pub(super) async fn check(
    program: &Path,
    version: &Version,
    data: &DataDir,
    options: &Options,
) -> Result<(), String> {
    let has_choices =
        palyra_runner::Settings::of(data.dir()).is_some_and(|settings| settings.choices().is_some());
    if has_choices
        && FIRST_WITH_CHOICES
            .parse::<Version>()
            .is_ok_and(|first| first > *version)
    {
        return Err(format!(
            "[machine] in the list of trusted keys needs version {FIRST_WITH_CHOICES}"
        ));
    }
    let store = Store::at(&data.dir().join(crate::bundles::DIR));
    for head in store
        .names()
        .iter()
        .filter_map(|name| store.current(name).ok()??.head().ok())
    {
        let oldest = head.manifest().oldest_agent();
        if let Some(oldest) =
            oldest.filter(|text| text.parse::<Version>().is_ok_and(|oldest| oldest > *version))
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
    let scratch = prepare_scratch(data)?;
    let mut command = tokio::process::Command::new(program);
    command
        .args(["node", "start", "--data-dir"])
        .arg(&scratch)
        .args(options.arguments());
    command
        .env_remove(launcher::VARIABLE)
        .stdin(Stdio::null())
        .kill_on_drop(true);
    let output = tokio::time::timeout(CHECK_TIMEOUT, command.output()).await;
    let _ = std::fs::remove_dir_all(&scratch);
    match output {
        Ok(Ok(output)) if output.status.code() == Some(INVALID) => {
            let message = String::from_utf8_lossy(&output.stderr);
            let cause = message
                .lines()
                .find(|line| line.starts_with("error"))
                .unwrap_or(message.trim());
            Err(cause.replace(&*scratch.to_string_lossy(), &data.dir().to_string_lossy()))
        }
        _ => Ok(()),
    }
}

/// Returns a new [`mirror`]. If the disk has no room for it, it is in memory, so that the machine can still reboot.
fn prepare_scratch(data: &DataDir) -> Result<PathBuf, String> {
    let on_disk = data.dir().join(SCRATCH);
    let _ = std::fs::remove_dir_all(&on_disk);
    let Err(error) = mirror(data, &on_disk) else {
        return Ok(on_disk);
    };
    let _ = std::fs::remove_dir_all(&on_disk);
    let memory = Path::new("/dev/shm");
    let in_memory = memory.join(format!("palyra-{}", palyra_client::new_ulid()));
    if memory.is_dir() && mirror(data, &in_memory).is_ok() {
        return Ok(in_memory);
    }
    let _ = std::fs::remove_dir_all(&in_memory);
    Err(format!("its check could not be prepared: {error}"))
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

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;
    use crate::base::small_disk::SmallDisk;

    #[test]
    fn check_before_a_reboot_needs_no_free_space() {
        let Some(disk) = SmallDisk::mount() else { return };
        let data = DataDir::create(&disk.path().join("node")).unwrap();
        std::fs::write(data.dir().join("node.toml"), "name = 'till'").unwrap();
        disk.fill();
        let scratch = prepare_scratch(&data).unwrap();
        let config = DataDir::open(&scratch).unwrap().config();
        std::fs::remove_dir_all(scratch).unwrap();
        assert_eq!(config.unwrap().name.unwrap(), "till");
    }
}
