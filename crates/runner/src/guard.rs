//! The guard: a unit that undoes a bundle's open change unless the agent confirms it in time. A system file can stop
//! the agent, which would otherwise be the one to go back.
//!
//! The unit waits, and then starts the runner with [`VARIABLE`]. After a reboot it waits again from the start, so that
//! the agent can repeat the trial. It needs so little of the system that it also runs if the boot does not complete.
//!
//! Invariant: the unit is on the disk before the first file of a change is written, and stays until the change is
//! accepted or the earlier files are back.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use palyra_bundle::Trial;
use palyra_host::files::{self, Folder};
use palyra_host::systemd::{call, systemd_quote};

use crate::{UNITS, units};

/// Names the bundle whose change the runner should undo.
pub(super) const VARIABLE: &str = "PALYRA_RUNNER_UNDO";
/// The directory, in [`UNITS`], with a link for each unit that starts early in the boot.
const ENABLED: &str = "sysinit.target.wants";

fn unit(bundle: &str) -> String {
    format!("palyra-undo-{bundle}.service")
}

fn file(bundle: &str) -> PathBuf {
    Path::new(UNITS).join(unit(bundle))
}

fn link(bundle: &str) -> PathBuf {
    Path::new(UNITS).join(ENABLED).join(unit(bundle))
}

pub(super) fn is_armed(bundle: &str) -> bool {
    file(bundle).exists()
}

fn text(bundle: &str, program: &Path, trial: &Trial) -> String {
    let seconds = trial.verdict_within_ms().div_ceil(1_000);
    let script = systemd_quote(format!("sleep {seconds} && exec \"$0\" node runner").as_ref());
    let program = systemd_quote(program.as_os_str());
    format!(
        "# Made by the Palyra root runner, which deletes this file at the end of the trial.\n\
         [Unit]\nDescription=Undo an unconfirmed change of {bundle}\nDefaultDependencies=no\n\
         After=systemd-remount-fs.service\nConflicts=shutdown.target\nBefore=shutdown.target\nIgnoreOnIsolate=yes\n\n\
         [Service]\nEnvironment={VARIABLE}={bundle}\nExecStart=/bin/sh -c {script} {program}\nRestart=on-failure\n"
    )
}

/// Installs the guard, and starts its time.
pub(super) fn arm(bundle: &str, trial: &Trial) -> Result<(), String> {
    let install = || {
        let text = text(bundle, &std::env::current_exe()?, trial);
        units::reserve().replace(&file(bundle), text.as_bytes(), 0o644, Folder::Any)?;
        files::make_dir(&Path::new(UNITS).join(ENABLED), 0o755, Folder::Any)?;
        if !link(bundle).is_symlink() {
            symlink(file(bundle), link(bundle))?;
        }
        files::sync_parent(&link(bundle))
    };
    install().map_err(|error| format!("{}: {error}", unit(bundle)))?;
    call("systemctl", &["daemon-reload"]).map_err(|error| error.message)?;
    restart(bundle)
}

/// Starts the time again. This also ends a guard whose time is over, and which waits for the bundle's lock.
pub(super) fn restart(bundle: &str) -> Result<(), String> {
    call("systemctl", &["restart", &unit(bundle)])
        .map(drop)
        .map_err(|error| error.message)
}

/// Removes the guard. It does not stop itself, because it has more to do.
pub(super) fn disarm(bundle: &str) -> Result<(), String> {
    if !is_armed(bundle) {
        return Ok(());
    }
    if std::env::var_os(VARIABLE).is_none() {
        drop(call("systemctl", &["stop", &unit(bundle)]));
    }
    let _ = fs::remove_file(link(bundle));
    let removed = fs::remove_file(file(bundle)).and_then(|()| files::sync_parent(&file(bundle)));
    removed.map_err(|error| format!("{}: {error}", unit(bundle)))?;
    call("systemctl", &["daemon-reload"])
        .map(drop)
        .map_err(|error| error.message)
}
