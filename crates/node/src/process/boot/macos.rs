//! Installs the agent to start at boot or at login, as a launchd job.
//!
//! Invariant: a file that `install` did not create for this data directory is never replaced or removed.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use palyra_host::error::{Error, Kind, Result};
use palyra_host::files::{Folder, make_dir};
use palyra_worker::files::write_atomic;

use crate::config::run::STOP_WAIT;
use crate::data_dir::DataDir;
use crate::process::service::{Installed, RECORD, Removed, Scope, StartConfig, installed};

const LABEL: &str = "palyra-agent";
const DAEMONS: &str = "/Library/LaunchDaemons";

/// The launchd domain of the job in this file, as a shell word.
fn domain(path: &Path) -> &'static str {
    if path.starts_with(DAEMONS) {
        "system"
    } else {
        "gui/$(id -u)"
    }
}

/// Writes the job's property list. Idempotent.
///
/// Errors: the directory does not exist, permission is denied, or another installation is in the way.
pub fn install(config: &StartConfig, scope: Scope) -> Result<Installed> {
    let data = DataDir::open(&config.data_dir)?;
    let dir = match scope {
        Scope::System => PathBuf::from(DAEMONS),
        Scope::User => std::env::home_dir()
            .unwrap_or_default()
            .join("Library/LaunchAgents"),
    };
    let path = dir.join(format!("{LABEL}.plist"));
    let before = installed(&data)?.map(|before| before.path);
    let is_ours = before.as_ref() == Some(&path);
    let other = before
        .into_iter()
        .chain([path.clone()])
        .find(|other| other.exists());
    if let Some(other) = other.filter(|_| !is_ours) {
        let message = format!("{} exists already", other.display());
        let next = "run `palyra node uninstall` for the data directory that it names, then retry";
        return Err(Error::new(Kind::Conflict, "N0112", message, next));
    }
    let made = Installed {
        next: format!("launchctl bootstrap {} '{}'", domain(&path), path.display()),
        path,
        systemd: false,
    };
    make_dir(&dir, 0o755, Folder::Config).map_err(|error| Error::io("make", &dir, &error))?;
    data.write_json(RECORD, &made, 0o644)?;
    // The options may include a proxy's password.
    write_atomic(&made.path, property_list(config, &data).as_bytes(), 0o600)?;
    Ok(made)
}

fn property_list(config: &StartConfig, data: &DataDir) -> String {
    let string = |text: OsString| {
        let text = text.to_string_lossy().replace('&', "&amp;").replace('<', "&lt;");
        format!("<string>{}</string>", text.replace('>', "&gt;"))
    };
    // With `--detached` the agent rotates its log.
    let fixed = ["node", "run", "--detached", "--data-dir"].map(OsString::from);
    let words = [config.program.clone().into()]
        .into_iter()
        .chain(fixed)
        .chain([data.dir().into()]);
    let words: String = words.chain(config.options.arguments()).map(string).collect();
    let (log, wait) = (string(data.log_file().into()), STOP_WAIT.as_secs());
    format!(
        r#"<?xml version="1.0" encoding="UTF-8"?>
<plist version="1.0"><dict>
<key>Label</key><string>{LABEL}</string>
<key>ProgramArguments</key><array>{words}</array>
<key>RunAtLoad</key><true/>
<key>KeepAlive</key><dict><key>SuccessfulExit</key><false/></dict>
<key>ExitTimeOut</key><integer>{wait}</integer>
<key>StandardOutPath</key>{log}
<key>StandardErrorPath</key>{log}
</dict></plist>
"#
    )
}

/// Removes the property list. A running agent keeps running. Returns `None` if nothing was installed.
///
/// Errors: the directory does not exist, or permission is denied.
pub fn uninstall(data_dir: &Path) -> Result<Option<Removed>> {
    let data = DataDir::open(data_dir)?;
    let Some(Installed { path, .. }) = installed(&data)? else {
        return Ok(None);
    };
    if path.exists() {
        std::fs::remove_file(&path).map_err(|error| Error::io("remove", &path, &error))?;
    }
    data.remove(RECORD)?;
    let next = format!("launchctl bootout {}/{LABEL}", domain(&path));
    Ok(Some(Removed { path, next }))
}
