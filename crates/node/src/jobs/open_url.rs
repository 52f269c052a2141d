//! The capability `desktop.open_url`: opens a web page in the browser of the person at the machine.
//!
//! Invariants: the URL is validated before the person is asked, and the prompt shows exactly the URL that is opened;
//! no shell is involved; the agent never kills the browser.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use palyra_capability::{Outcome, look_up};
use palyra_worker::builtin::url::Url;
use serde::Deserialize;

/// How long to watch `xdg-open` for a failure. If it has started a new browser, it runs until that browser exits.
const WATCH: Duration = Duration::from_secs(3);
/// The variables that describe a desktop session. The agent's other variables may hold credentials.
const SESSION: &str = "BROWSER DBUS_SESSION_BUS_ADDRESS DESKTOP_SESSION DISPLAY HOME LANG LANGUAGE LOGNAME PATH USER \
                       WAYLAND_DISPLAY XAUTHORITY";
const SESSION_PREFIXES: [&str; 4] = ["GNOME_", "KDE_", "LC_", "XDG_"];

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object")]
struct Input {
    url: String,
}

/// A job that has a valid URL, on a machine that can open it.
pub(crate) struct Opening {
    url: Url,
    program: PathBuf,
}

impl Opening {
    /// Errors: the outcome of a job whose input is invalid, or that cannot work on this machine.
    pub(crate) fn prepare(payload: &[u8]) -> Result<Opening, Outcome> {
        let input: Input = serde_json::from_slice(payload).map_err(|error| {
            let example = r#"{"url":"https://example.com"}"#;
            Outcome::rejected(
                "invalid_url",
                format!("the input must be like {example}: {error}"),
            )
        })?;
        let url = Url::parse(&input.url).map_err(|why| Outcome::rejected("invalid_url", why))?;
        let program = opener().map_err(|why| Outcome::rejected("no_desktop", why))?;
        Ok(Opening { url, program })
    }

    /// The input with the URL as it will be opened. This is also the job's result.
    pub(crate) fn shown(&self) -> String {
        serde_json::json!({ "url": self.url.to_string() }).to_string()
    }

    /// Starts `xdg-open`. The URL begins with `http`, so it cannot be mistaken for an option.
    pub(crate) async fn open(&self) -> Outcome {
        let is_session = |(name, _): &(OsString, OsString)| {
            let name = name.to_string_lossy();
            SESSION.split(' ').any(|one| one == name)
                || SESSION_PREFIXES.iter().any(|one| name.starts_with(one))
        };
        // Keep the browser out of the agent's group, which Ctrl-C signals.
        let spawned = crate::base::sys::own_group(&mut tokio::process::Command::new(&self.program))
            .arg(self.url.to_string())
            .env_clear()
            .envs(std::env::vars_os().filter(is_session))
            .current_dir("/")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
        let mut child = match spawned {
            Ok(child) => child,
            Err(error) => {
                return Outcome::failed("program_not_started", format!("cannot start xdg-open: {error}"));
            }
        };
        // Tokio reaps a child that is dropped while it runs.
        match tokio::time::timeout(WATCH, child.wait()).await {
            Ok(Ok(status)) if !status.success() => Outcome::failed(
                "program_failed",
                format!(
                    "xdg-open failed ({status}); check the default browser: xdg-settings get default-web-browser"
                ),
            ),
            _ => Outcome::Succeeded(self.shown().into_bytes()),
        }
    }
}

/// Finds `xdg-open`.
///
/// Errors: the agent has no display, or the program is missing.
pub(crate) fn opener() -> Result<PathBuf, String> {
    if !cfg!(target_os = "linux") {
        return Err("desktop.open_url works only on Linux".to_owned());
    }
    let variable = |name| std::env::var_os(name).unwrap_or_default();
    if variable("DISPLAY").is_empty() && variable("WAYLAND_DISPLAY").is_empty() {
        return Err(
            "the agent has neither DISPLAY nor WAYLAND_DISPLAY; start it inside the desktop session"
                .to_owned(),
        );
    }
    let found = look_up(Path::new("xdg-open"), &variable("PATH"));
    let found = found.and_then(|path| std::path::absolute(path).ok());
    found.ok_or_else(|| "xdg-open is not in the agent's PATH; install the package xdg-utils".to_owned())
}
