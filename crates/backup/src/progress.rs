//! Shows a backup's [`Progress`] and transfer rate on standard error.

use std::io::{IsTerminal as _, Write as _, stderr};
use std::time::{Duration, Instant};

/// A progress display. It rewrites one line on a terminal, and otherwise prints a line every five seconds.
#[derive(Debug)]
pub struct Progress {
    size: u64,
    done: u64,
    begun: Instant,
    shown: Instant,
    is_terminal: bool,
}

impl Progress {
    /// Starts a progress display for `size` bytes.
    #[must_use]
    pub fn new(size: u64) -> Progress {
        let begun = Instant::now();
        Progress {
            size,
            done: 0,
            begun,
            shown: begun,
            is_terminal: stderr().is_terminal(),
        }
    }

    /// Adds `bytes` to the progress, and updates the display if it is due.
    pub fn add(&mut self, bytes: usize) {
        self.done += bytes as u64;
        let (pause, end) = if self.is_terminal {
            (200, "\x1b[K\r")
        } else {
            (5_000, "\n")
        };
        if self.shown.elapsed() >= Duration::from_millis(pause) {
            self.shown = Instant::now();
            let _ = write!(
                stderr(),
                "{} of {}, {}{end}",
                size_text(self.done),
                size_text(self.size),
                self.rate()
            );
        }
    }

    /// The mean rate so far, such as `412.0 MiB/s`.
    #[must_use]
    pub fn rate(&self) -> String {
        format!(
            "{}/s",
            size_text((self.done as f64 / self.begun.elapsed().as_secs_f64()) as u64)
        )
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.is_terminal {
            let _ = write!(stderr(), "\x1b[K");
        }
    }
}

/// Formats a byte count for display, such as `1.5 GiB`.
#[must_use]
pub fn size_text(bytes: u64) -> String {
    let (shift, unit) = [(30, "GiB"), (20, "MiB")]
        .into_iter()
        .find(|(shift, _)| bytes >> shift > 0)
        .unwrap_or((10, "KiB"));
    format!("{:.1} {unit}", bytes as f64 / f64::from(1 << shift))
}
