//! The agent's log.

use std::io::{self, Write};

use palyra_output::hint;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::prelude::*;

/// Sets up the agent's log: one line per event, filtered by `PALYRA_LOG` (default: info).
pub(crate) fn log_to_stderr() {
    let asked = std::env::var("PALYRA_LOG").ok().and_then(|it| filter(&it));
    let output = tracing_subscriber::fmt::layer()
        .with_writer(|| Localised)
        // Ignore failed log writes (on a full disk, for example), which would otherwise panic the logging thread.
        .log_internal_errors(false)
        .with_ansi(false);
    // Ignore the error if logging is already set up.
    let filter = asked.unwrap_or_else(|| Targets::new().with_default(LevelFilter::INFO));
    let _ = tracing_subscriber::registry()
        .with(filter)
        .with(output)
        .try_init();
}

/// Reads a filter. A directive for a span applies to its whole module: the agent has no spans of its own, and matching
/// them would add a large library of regular expressions to it.
fn filter(text: &str) -> Option<Targets> {
    let pieces = text.split('[').enumerate();
    let plain = pieces.map(|(at, it)| {
        if at == 0 {
            Some(it)
        } else {
            Some(it.split_once(']')?.1)
        }
    });
    let text = palyra_host::log_filter::with_moved_modules(&plain.collect::<Option<String>>()?);
    let directives = text
        .split(',')
        .map(str::trim)
        .filter(|it| !it.is_empty() && !it.starts_with('='));
    let directives = Vec::from_iter(directives).join(",");
    if directives.is_empty() {
        Some(Targets::new())
    } else {
        directives.parse().ok()
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filter_accepts_levels_modules_and_spans() {
        for (text, expected) in [
            (
                "WARN, palyra_node::work=debug,",
                "palyra_node::jobs::executor=debug,palyra_node::work=debug,warn",
            ),
            ("info,h2[conn{a=1,b=2}]=trace,[x]=debug", "h2=trace,info"),
            ("quinn", "quinn=trace"),
        ] {
            assert_eq!(filter(text), expected.parse().ok(), "{text}");
        }
        assert_eq!([filter("a=loud"), filter("a[")], [None, None]);
    }
}
