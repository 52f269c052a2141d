//! Computes the column chart of a budget's use over time. The template draws it as SVG, and repeats it as a table.

use palyra_proto::model::v1::{BudgetInfo, WindowUsage};
use palyra_types::names::EACH;

use crate::settings::Settings;
use crate::visit::Visit;
use crate::words::{count, grouped};

/// The chart is 100 units high, and each window is 10 units wide.
const HEIGHT: u64 = 100;
/// A short history is drawn at the right of this many windows, so that its columns stay narrow.
const WINDOWS_MIN: usize = 20;
/// A limit above this multiple of the highest usage is not drawn, because the columns would be too flat to compare.
const HEADROOM: u64 = 5;

#[derive(Clone, Copy)]
pub(crate) enum Unit {
    Tokens,
    Requests,
}

#[derive(Debug)]
pub(crate) struct History {
    pub(crate) budget: String,
    /// Such as "tokens per day".
    pub(crate) unit: String,
    /// The value at the top of the chart.
    pub(crate) top: String,
    /// The distance of the limit's line from the top, if it is drawn.
    pub(crate) limit: Option<u64>,
    pub(crate) description: String,
    pub(crate) width: usize,
    /// Oldest first.
    pub(crate) windows: Vec<Window>,
}

#[derive(Debug)]
pub(crate) struct Window {
    pub(crate) x: usize,
    pub(crate) height: u64,
    pub(crate) tone: &'static str,
    pub(crate) start: String,
    pub(crate) value: String,
}

/// Scales `value` so that `top` has the full height. A value above zero stays visible.
fn scaled(value: u64, top: u64) -> u64 {
    (u128::from(value) * u128::from(HEIGHT)).div_ceil(top.max(1).into()) as u64
}

impl History {
    /// Returns `None` if the cluster records no history yet.
    pub(crate) fn of(visit: &Visit<'_>, budget: &BudgetInfo, unit: Unit) -> Option<History> {
        let (noun, limit, value): (_, _, fn(&WindowUsage) -> u64) = match unit {
            Unit::Tokens => ("token", budget.tokens, |one| one.spent_tokens),
            Unit::Requests => ("request", budget.requests, |one| one.requests),
        };
        let peak = budget.history.iter().map(value).max()?;
        // The history sums all operators, so it cannot be compared with the limit of one.
        let limit = limit.filter(|_| budget.principal != EACH);
        let drawn = limit.filter(|limit| peak == 0 || *limit <= peak.saturating_mul(HEADROOM));
        let top = peak.max(drawn.unwrap_or(0));
        // Days and months start at midnight UTC, and would get another date in some time zones.
        let utc = Settings::read(&crate::Params::default());
        let (zone, pattern) = match budget.per.as_str() {
            "month" => (&utc, "%b %Y"),
            "day" => (&utc, "%-d %b"),
            "hour" => (&visit.settings, "%-d %b %H:%M"),
            _ => (&visit.settings, "%H:%M"),
        };
        let slots = budget.history.len().max(WINDOWS_MIN);
        let window = |(at, one): (usize, &WindowUsage)| Window {
            x: 10 * (slots - budget.history.len() + at) + 1,
            height: scaled(value(one), top),
            tone: if limit.is_some_and(|limit| value(one) >= limit) {
                "bad"
            } else {
                "busy"
            },
            start: zone.time(one.start_ms, pattern),
            value: grouped(value(one)),
        };
        let total = budget.history.iter().map(value).sum();
        let span = count(budget.history.len() as u64, &budget.per);
        Some(History {
            budget: budget.name.clone(),
            unit: format!("{noun}s per {}", budget.per),
            top: match limit {
                Some(limit) if limit == top => format!("{} (limit)", grouped(top)),
                Some(limit) => format!("{} (the limit is {})", grouped(top), grouped(limit)),
                None => grouped(top),
            },
            limit: drawn.map(|limit| HEIGHT - scaled(limit, top)),
            description: format!("{} in {span}, peak {}", count(total, noun), grouped(peak)),
            width: 10 * slots,
            windows: budget.history.iter().enumerate().map(window).collect(),
        })
    }

    /// The label at the left end of the axis, or nothing if no window is drawn there.
    pub(crate) fn first(&self) -> &str {
        self.windows
            .first()
            .filter(|one| one.x == 1)
            .map_or("", |one| &one.start)
    }

    pub(crate) fn last(&self) -> &str {
        self.windows.last().map_or("", |one| &one.start)
    }
}
