//! Logs go to standard error, as text or JSON; panics too.

use std::sync::OnceLock;

use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Registry, reload};

use crate::config::{LogFormat, LogSection};

/// Replaces the filter of the process's subscriber.
static FILTER: OnceLock<reload::Handle<EnvFilter, Registry>> = OnceLock::new();

/// Starts logging. `PALYRA_LOG` overrides the configured level.
pub(crate) fn start(section: &LogSection) {
    let filter = std::env::var("PALYRA_LOG").unwrap_or_else(|_| section.level.clone());
    let (filter, handle) = reload::Layer::new(EnvFilter::new(quiet_raft(&filter)));
    let filtered = tracing_subscriber::registry().with(filter);
    let lines = tracing_subscriber::fmt::layer()
        .with_writer(std::io::stderr)
        // Or a line that can't be written, as on a full disk, would be a panic of whoever logged it.
        .log_internal_errors(false);
    let started = match section.format {
        LogFormat::Text => filtered.with(lines.with_ansi(false)).try_init(),
        LogFormat::Json => filtered.with(lines.json()).try_init(),
    };
    if started.is_ok() {
        FILTER.get_or_init(|| handle);
        log_panics();
    }
}

/// Replaces the configured filter, such as `info` or `info,palyra_consensus=debug`, while the process runs.
pub(crate) fn set_filter(filter: &str) -> Result<(), String> {
    let parsed = EnvFilter::try_new(quiet_raft(filter)).map_err(|error| error.to_string())?;
    let handle = FILTER.get().ok_or("logging has not started")?;
    handle.reload(parsed).map_err(|error| error.to_string())
}

/// openraft logs each heartbeat that fails, while `own::tell_changes` says once what an operator needs. So it logs
/// only errors unless the filter names it.
fn quiet_raft(filter: &str) -> String {
    if filter.contains("openraft") {
        filter.to_owned()
    } else {
        format!("{filter},openraft=error")
    }
}

/// A panic is logged like everything else. One on a thread of the replica's core ends the process: what it
/// holds in memory may not match what is on disk any more, and the supervisor's restart reads the disk.
fn log_panics() {
    std::panic::set_hook(Box::new(|info| {
        let thread = std::thread::current();
        let name = thread.name().unwrap_or("unnamed");
        let place = info.location().map(ToString::to_string).unwrap_or_default();
        let cause = info.payload_as_str().unwrap_or("no message");
        tracing::error!(thread = name, place, cause, "panic");
        if name.starts_with(CORE_THREADS) {
            std::process::abort();
        }
    }));
}

/// How the threads of the replica's core are named; see `palyra_platform::spawn_io`.
const CORE_THREADS: &str = "palyra-log";
