//! Sets up logging to standard error, as text or JSON, with a filter that can change at runtime. Also logs panics.

mod recent;

use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use palyra_proto::debug::v1::LogLevel;
use tokio_util::task::AbortOnDropHandle;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Registry, reload};

use crate::base::config::{LogFormat, LogSection};

pub(crate) use recent::recent_lines;

static FILTER: OnceLock<Mutex<Filter>> = OnceLock::new();

/// The reloadable filter of the global `tracing` subscriber.
struct Filter {
    handle: reload::Handle<EnvFilter, Registry>,
    level: LogLevel,
    /// The task that expires the current override, if there is one.
    timer: Option<AbortOnDropHandle<()>>,
}

impl Filter {
    fn lock() -> Result<MutexGuard<'static, Filter>, String> {
        let filter = FILTER.get().ok_or("logging has not started")?;
        Ok(filter.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn load(&mut self, filter: &str, until_ms: u64) -> Result<(), String> {
        let parsed = parse(filter);
        self.handle.reload(parsed).map_err(|error| error.to_string())?;
        (self.level.level, self.level.until_ms, self.timer) = (filter.to_owned(), until_ms, None);
        Ok(())
    }

    fn reset(&mut self) -> Result<(), String> {
        self.load(&self.level.configured.clone(), 0)
    }
}

/// Starts logging. `PALYRA_LOG` overrides the configured level.
pub(crate) fn start(section: &LogSection) {
    let filter = std::env::var("PALYRA_LOG").unwrap_or_else(|_| section.level.clone());
    let level = LogLevel {
        level: filter.clone(),
        configured: filter.clone(),
        until_ms: 0,
    };
    let (filter, handle) = reload::Layer::new(parse(&filter));
    let filtered = tracing_subscriber::registry().with(filter);
    let lines = tracing_subscriber::fmt::layer()
        .with_writer(recent::Tee::default())
        // Ignore write errors. Otherwise a failed write, such as on a full disk, would panic the thread that logs.
        .log_internal_errors(false);
    let started = match section.format {
        LogFormat::Text => filtered.with(lines.with_ansi(false)).try_init(),
        LogFormat::Json => filtered.with(lines.json()).try_init(),
    };
    if started.is_ok() {
        FILTER.get_or_init(|| {
            Mutex::new(Filter {
                handle,
                level,
                timer: None,
            })
        });
        log_panics();
    }
}

/// Replaces the configured filter, such as `info` or `info,palyra_consensus=debug`, at runtime. Also cancels any
/// temporary override.
pub(crate) fn set_filter(filter: &str) -> Result<(), String> {
    EnvFilter::try_new(filter).map_err(|error| error.to_string())?;
    let mut current = Filter::lock()?;
    current.level.configured = filter.to_owned();
    current.reset()
}

/// Overrides the configured filter for `ttl`. An empty filter cancels the override.
pub(crate) fn override_filter(filter: &str, ttl: Duration) -> Result<(), String> {
    if filter.is_empty() {
        let configured = Filter::lock()?.level.configured.clone();
        return set_filter(&configured);
    }
    let until_ms = palyra_platform::wall_ms() + palyra_control::convert::millis(ttl);
    let mut current = Filter::lock()?;
    current.load(filter, until_ms)?;
    current.timer = Some(AbortOnDropHandle::new(tokio::spawn(async move {
        tokio::time::sleep(ttl).await;
        // A newer override may have come while this task waited for the lock.
        if Filter::lock()
            .is_ok_and(|mut current| current.level.until_ms == until_ms && current.reset().is_ok())
        {
            tracing::info!("restored the configured log level");
        }
    })));
    Ok(())
}

/// Returns the active filter and the configured filter.
pub(crate) fn level() -> Option<LogLevel> {
    Some(Filter::lock().ok()?.level.clone())
}

fn parse(filter: &str) -> EnvFilter {
    EnvFilter::new(quiet_raft(&add_layers(
        &palyra_host::log_filter::with_moved_modules(filter),
    )))
}

/// The modules that hold all others, as declared in `lib.rs`.
const LAYERS: &str = "base net data_dir services telemetry handlers app";

/// Repeats each directive for `palyra_server` in every layer, so that `palyra_server::quic=debug` also selects
/// `palyra_server::handlers::quic`. Filters written for release 0.3 name no layer.
fn add_layers(filter: &str) -> String {
    let modules = filter
        .split(',')
        .filter_map(|directive| directive.trim().strip_prefix("palyra_server::"));
    let in_layers = |module| {
        LAYERS
            .split(' ')
            .map(move |layer| format!(",palyra_server::{layer}::{module}"))
    };
    modules
        .flat_map(in_layers)
        .fold(filter.to_owned(), |filter, more| filter + &more)
}

/// Limits openraft's logging to errors, unless the filter mentions openraft. Otherwise it logs every failed heartbeat;
/// `registration::log_raft_changes` logs each change once instead.
fn quiet_raft(filter: &str) -> String {
    if filter.contains("openraft") {
        filter.to_owned()
    } else {
        format!("{filter},openraft=error")
    }
}

/// Logs panics. A panic on one of the replica's core threads aborts the process, because its memory may no longer match
/// the disk. The supervisor's restart then reloads the state from disk.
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

/// The name prefix of the replica's core threads; see `palyra_platform::spawn_io`.
const CORE_THREADS: &str = "palyra-log";

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::*;

    #[test]
    fn filter_selects_a_module_with_or_without_its_layer() {
        for filter in [
            "warn,palyra_server::quic=debug",
            "warn,palyra_server::handlers::quic=debug",
        ] {
            tracing::subscriber::with_default(tracing_subscriber::registry().with(parse(filter)), || {
                assert!(tracing::enabled!(target: "palyra_server::handlers::quic::accept", Level::DEBUG));
                assert!(!tracing::enabled!(target: "palyra_server::handlers::grpc", Level::DEBUG));
            });
        }
    }
}
