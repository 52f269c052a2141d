//! Computes the overview's charts of the last day. The template draws them as SVG, and repeats them as tables.
//!
//! One period of the API is one unit wide, and a chart is 100 units high. A period that was not recorded is hatched,
//! so that it looks different from one in which nothing happened.

use palyra_proto::history::v1::{GetHistoryResponse, Period};

use crate::visit::Visit;
use crate::words::{count, grouped};

const HEIGHT: u64 = 100;
/// The number of periods in a column of jobs, and in a row of the tables.
const COLUMN: usize = 6;
/// The least height of a count above zero, so that one failure among thousands is visible.
const LEAST: u64 = 2;
const UNKNOWN: &str = "not recorded";

#[derive(Debug, Default)]
pub(crate) struct Chart {
    pub(crate) width: usize,
    /// The value at the top of the chart.
    pub(crate) top: String,
    /// The stacked series, as (colour class, name, SVG path).
    pub(crate) layers: Vec<(&'static str, &'static str, String)>,
    /// The SVG path of the periods that were not recorded.
    pub(crate) unknown: String,
    /// The start time and the figures of each column, as (x, time, text). Oldest first, from the first recorded one.
    pub(crate) columns: Vec<(usize, String, String)>,
    pub(crate) axis: Vec<String>,
    pub(crate) summary: String,
}

/// Every period of the day, oldest first.
pub(crate) struct Day {
    periods: Vec<Option<Period>>,
    since_ms: u64,
    period_ms: u64,
}

impl Day {
    pub(crate) fn of(found: &GetHistoryResponse) -> Day {
        let period_ms = found.period_ms.max(1);
        let place = |ms: u64| (ms.saturating_sub(found.since_ms) / period_ms) as usize;
        let mut periods = vec![None; place(found.until_ms)];
        for period in &found.periods {
            if let Some(slot) = periods.get_mut(place(period.start_ms)) {
                *slot = Some(*period);
            }
        }
        Day {
            periods,
            since_ms: found.since_ms,
            period_ms,
        }
    }

    pub(crate) fn availability(&self, visit: &Visit<'_>) -> Chart {
        let known = || self.periods.iter().flatten();
        let (online, nodes) = known().fold((0, 0), |sums, one| (sums.0 + one.online, sums.1 + one.nodes));
        let top = known().map(|one| one.nodes).max().unwrap_or(0);
        let stack = |period: &Option<Period>| {
            period.map_or(vec![0, 0], |one| {
                vec![one.online, one.nodes.saturating_sub(one.online)]
            })
        };
        let stacks = Vec::from_iter(self.periods.iter().map(stack));
        let worst = |periods: &[Period]| {
            let one = periods
                .iter()
                .max_by_key(|one| one.nodes.saturating_sub(one.online))?;
            Some(format!(
                "at least {} of {} online",
                grouped(one.online),
                grouped(one.nodes)
            ))
        };
        Chart {
            top: count(top, "node"),
            layers: layers(
                &[("good wash", "online"), ("bad", "not online")],
                &stacks,
                top,
                (1, 0),
            ),
            // Rounded down, so that 100 % means that no node was missing.
            summary: match (online * 1_000).checked_div(nodes) {
                Some(share) => format!("{}.{} % online on average", share / 10, share % 10),
                None => "no nodes".to_owned(),
            },
            ..self.frame(visit, &worst)
        }
    }

    pub(crate) fn jobs(&self, visit: &Visit<'_>) -> Chart {
        let recorded =
            |periods: &[Option<Period>]| outcomes(&Vec::from_iter(periods.iter().flatten().copied()));
        let stacks = Vec::from_iter(self.periods.chunks(COLUMN).map(recorded));
        let top = stacks.iter().map(|stack| stack.iter().sum()).max().unwrap_or(0);
        let series = [("good", "succeeded"), ("bad", "failed"), ("idle", "cancelled")];
        let describe = |stack: Vec<u64>| {
            let present = stack.iter().zip(series).filter(|(sum, _)| **sum > 0);
            let words = Vec::from_iter(present.map(|(sum, (_, name))| format!("{} {name}", grouped(*sum))));
            if words.is_empty() {
                "no jobs".to_owned()
            } else {
                words.join(", ")
            }
        };
        Chart {
            top: format!(
                "{} in {} min",
                count(top, "job"),
                self.period_ms * COLUMN as u64 / 60_000
            ),
            layers: layers(&series, &stacks, top, (COLUMN, 1)),
            summary: describe(recorded(&self.periods)),
            ..self.frame(visit, &|periods| {
                (!periods.is_empty()).then(|| describe(outcomes(periods)))
            })
        }
    }

    /// Builds the parts that both charts have. `describe` gets the recorded periods of one column.
    fn frame(&self, visit: &Visit<'_>, describe: &dyn Fn(&[Period]) -> Option<String>) -> Chart {
        let width = self.periods.len();
        let time = |x: usize| {
            visit
                .settings
                .time(self.since_ms + x as u64 * self.period_ms, "%H:%M")
        };
        let column = |(at, periods): (usize, &[Option<Period>])| {
            let known = Vec::from_iter(periods.iter().flatten().copied());
            let text = match describe(&known) {
                None => UNKNOWN.to_owned(),
                Some(text) if known.len() < periods.len() => format!("{text} (partly {UNKNOWN})"),
                Some(text) => text,
            };
            (at * COLUMN, time(at * COLUMN), text)
        };
        let columns = self.periods.chunks(COLUMN).enumerate().map(column);
        let gaps = self
            .periods
            .iter()
            .map(|one| (0, if one.is_none() { HEIGHT } else { 0 }));
        Chart {
            width,
            unknown: path(&Vec::from_iter(gaps), (1, 0)),
            columns: columns.skip_while(|column| column.2 == UNKNOWN).collect(),
            axis: (0..4)
                .map(|quarter| time(width * quarter / 4))
                .chain(["now".to_owned()])
                .collect(),
            ..Chart::default()
        }
    }
}

/// The numbers of succeeded, failed and cancelled jobs.
fn outcomes(periods: &[Period]) -> Vec<u64> {
    let sum = |field: fn(&Period) -> u64| periods.iter().map(field).sum();
    vec![
        sum(|one| one.jobs_succeeded),
        sum(|one| one.jobs_failed),
        sum(|one| one.jobs_cancelled),
    ]
}

/// Stacks the series so that the sum `top` has the full height. `size` is a stack's width, and the gap within it.
fn layers(
    series: &[(&'static str, &'static str)],
    stacks: &[Vec<u64>],
    top: u64,
    size: (usize, usize),
) -> Vec<(&'static str, &'static str, String)> {
    let level = |values: &[u64]| (values.iter().sum::<u64>() * HEIGHT).div_ceil(top.max(1));
    let layer = |(at, (class, name)): (usize, &(&'static str, &'static str))| {
        let span = |stack: &Vec<u64>| {
            let upper = level(&stack[..=at]).max(LEAST);
            match stack[at] {
                0 => (0, 0),
                _ => (level(&stack[..at]).min(upper - LEAST), upper),
            }
        };
        (
            *class,
            *name,
            path(&Vec::from_iter(stacks.iter().map(span)), size),
        )
    };
    series.iter().enumerate().map(layer).collect()
}

/// Draws a rectangle for each (bottom, top). Equal neighbours without a gap become one rectangle.
fn path(spans: &[(u64, u64)], (width, gap): (usize, usize)) -> String {
    let (mut path, mut x) = (String::new(), 0);
    for run in spans.chunk_by(|one, next| gap == 0 && one == next) {
        let ((bottom, top), length) = (run[0], run.len() * width);
        if top > bottom {
            path += &format!("M{x} {}h{}v{}H{x}z", HEIGHT - top, length - gap, top - bottom);
        }
        x += length;
    }
    path
}
