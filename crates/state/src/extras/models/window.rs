//! The calendar windows (minute, hour, day or month, in UTC) over which budgets are counted.

use time::OffsetDateTime;

use crate::limits::{DAY, HOUR, MINUTE};

/// The calendar period of a budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Window {
    /// A minute.
    Minute = 0,
    /// An hour.
    Hour = 1,
    /// A day.
    Day = 2,
    /// A month.
    Month = 3,
}

named!(Window);

impl Window {
    /// The start of the window that contains `at`.
    #[must_use]
    pub fn start_of(self, at: u64) -> u64 {
        let (unit, passed) = match self {
            Window::Minute => (MINUTE, 0),
            Window::Hour => (HOUR, 0),
            Window::Day => (DAY, 0),
            Window::Month => {
                let today = OffsetDateTime::from_unix_timestamp((at / 1_000) as i64);
                (DAY, today.map_or(0, |today| today.day() - 1))
            }
        };
        (at / unit - u64::from(passed)) * unit
    }

    /// The start of the window after the one that contains `at`.
    #[must_use]
    pub fn end_after(self, at: u64) -> u64 {
        let (unit, left) = match self {
            Window::Minute => (MINUTE, 1),
            Window::Hour => (HOUR, 1),
            Window::Day => (DAY, 1),
            Window::Month => {
                let today = OffsetDateTime::from_unix_timestamp((at / 1_000) as i64);
                (
                    DAY,
                    today.map_or(1, |today| today.month().length(today.year()) - today.day() + 1),
                )
            }
        };
        (at / unit + u64::from(left)).saturating_mul(unit)
    }
}
