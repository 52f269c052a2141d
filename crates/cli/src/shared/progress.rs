//! [`Bar`]: the progress of a file transfer, as one line on standard error that is redrawn in place.
//!
//! The line appears only on a terminal and only for a transfer that takes a while, and it is erased at the end.

use std::io::{IsTerminal as _, Write as _};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use clap::Args;
use palyra_client::Client;
use palyra_client::blob::{Progress, Rate, Stage, Transfers};

use crate::shared::output::{table, time};

/// The time before the first drawing, and between two drawings.
const REDRAW: Duration = Duration::from_millis(200);
/// The columns for the file's name. The whole line then fits into 80.
const NAME_WIDTH: usize = 24;
const ERASE: &str = "\r\x1b[K";

/// The option of every command that transfers files.
#[derive(Debug, Clone, Copy, Default, Args)]
pub(crate) struct RateOption {
    /// Limit this command's file transfers to a rate, such as 2MB/s, 500k or 10Mbit/s. Default: none
    #[arg(long, value_name = "RATE", visible_alias = "limit-rate")]
    transfer_rate: Option<Rate>,
}

impl RateOption {
    /// Returns a handle whose transfers share the rate.
    pub(crate) fn transfers(self, client: &Client) -> Transfers {
        let transfers = Transfers::new(client);
        transfers.set_rate(self.transfer_rate.unwrap_or_default());
        transfers
    }
}

/// The progress line of one file. Pass `&|progress| bar.show(progress)` to the transfer.
#[derive(Debug)]
pub(crate) struct Bar {
    name: String,
    is_terminal: bool,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    drawn_at: Instant,
    is_drawn: bool,
    /// The current stage's first report, and its time. A resumed transfer's rate counts from there.
    first: Option<(Progress, Instant)>,
}

impl Bar {
    pub(crate) fn new(name: &str) -> Bar {
        let mut name = table::harmless(name).replace(['\n', '\t'], " ");
        table::cut(&mut name, NAME_WIDTH);
        let is_dumb = std::env::var_os("TERM").is_some_and(|term| term == "dumb");
        Bar {
            name,
            is_terminal: std::io::stderr().is_terminal() && !is_dumb,
            state: Mutex::new(State {
                drawn_at: Instant::now(),
                is_drawn: false,
                first: None,
            }),
        }
    }

    /// Redraws the line if that is due.
    pub(crate) fn show(&self, progress: Progress) {
        if !self.is_terminal {
            return;
        }
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let same = state.first.filter(|(first, _)| first.stage == progress.stage);
        let (first, since) = *state.first.insert(same.unwrap_or((progress, Instant::now())));
        // The stages that wait report only once.
        if state.drawn_at.elapsed() < REDRAW && (same.is_some() || !state.is_drawn) {
            return;
        }
        (state.drawn_at, state.is_drawn) = (Instant::now(), true);
        let line = line(
            progress,
            progress.done.saturating_sub(first.done),
            since.elapsed(),
        );
        let _ = write!(std::io::stderr(), "{ERASE}{}  {line}", self.name);
    }
}

impl Drop for Bar {
    fn drop(&mut self) {
        if self.state.get_mut().is_ok_and(|state| state.is_drawn) {
            let _ = write!(std::io::stderr(), "{ERASE}");
        }
    }
}

/// Describes a transfer that has moved `moved` bytes in `elapsed`.
fn line(progress: Progress, moved: u64, elapsed: Duration) -> String {
    let Progress {
        stage,
        done,
        size: all,
    } = progress;
    let millis = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
    let rate = moved.saturating_mul(1_000).checked_div(millis).unwrap_or(0);
    let state = match stage {
        Stage::Hashing => "hashing".to_owned(),
        Stage::Retrying => "reconnecting".to_owned(),
        Stage::Storing => "storing".to_owned(),
        Stage::Moving if rate == 0 => String::new(),
        Stage::Moving => {
            let left = all.saturating_sub(done).div_ceil(rate).saturating_mul(1_000);
            format!("{}/s  {} left", size(rate), time::span(left))
        }
    };
    format!(
        "{:>3}%  {} of {}  {state}",
        progress.percent(),
        size(done),
        size(all)
    )
}

/// Formats a number of bytes, such as "512B" or "1.5MiB".
pub(crate) fn size(bytes: u64) -> String {
    palyra_state::blobs::size_text(bytes).replace(' ', "")
}
