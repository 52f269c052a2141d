//! The agent's log.

use std::io::{self, Write};

use palyra_output::hint;

/// Sets up the agent's log: one line per event, filtered by `PALYRA_LOG` (default: info).
pub(crate) fn log_to_stderr() {
    use tracing_subscriber::EnvFilter;
    let asked = std::env::var("PALYRA_LOG").ok();
    let filter =
        asked.and_then(|it| EnvFilter::try_new(palyra_host::log_filter::with_moved_modules(&it)).ok());
    let filter = filter.unwrap_or_else(|| EnvFilter::new("info"));
    let logging = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(|| Localised)
        // Ignore failed log writes (on a full disk, for example), which would otherwise panic the logging thread.
        .log_internal_errors(false)
        .with_ansi(false);
    // Ignore the error if logging is already set up.
    let _ = logging.try_init();
}

/// Standard error, with the commands in hints rewritten for this program. Each event is one write.
struct Localised;

impl Write for Localised {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let text = hint::localised(&String::from_utf8_lossy(event));
        io::stderr().write_all(text.as_bytes()).map(|()| event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stderr().flush()
    }
}
