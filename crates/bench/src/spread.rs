//! Latency histograms ([`Spread`]), recorded in microseconds with three significant digits and reported in
//! milliseconds.
//!
//! Under fixed-rate load, callers must measure from the scheduled time, not the actual send time. Otherwise a stall
//! hides the requests that it delayed (coordinated omission).

use std::time::Duration;

use hdrhistogram::Histogram;
use serde_json::{Value, json};

/// The histogram's upper bound. Longer durations are clamped to it.
const LONGEST_US: u64 = 3_600_000_000;

/// The columns that [`Spread::cells`] fills.
pub(crate) const COLUMNS: [&str; 4] = ["count", "p50_ms", "p99_ms", "max_ms"];

/// A distribution of durations.
#[derive(Debug, Clone)]
pub(crate) struct Spread(Histogram<u64>);

impl Spread {
    /// Creates an empty distribution.
    pub(crate) fn new() -> Spread {
        let histogram = Histogram::new_with_bounds(1, LONGEST_US, 3);
        Spread(histogram.expect("the bounds are constants and in order"))
    }

    /// Records one duration.
    pub(crate) fn record(&mut self, took: Duration) {
        let us = u64::try_from(took.as_micros()).unwrap_or(LONGEST_US);
        self.0.saturating_record(us.clamp(1, LONGEST_US));
    }

    /// Merges another distribution into this one.
    pub(crate) fn add(&mut self, other: &Spread) {
        // Adding fails only if the bounds differ, and they are the same.
        let _ = self.0.add(&other.0);
    }

    /// Returns the number of recorded durations.
    pub(crate) fn count(&self) -> u64 {
        self.0.len()
    }

    /// Returns the `quantile` (0 to 1) in milliseconds, or `None` if empty.
    pub(crate) fn quantile_ms(&self, quantile: f64) -> Option<f64> {
        (self.count() > 0).then(|| ms(self.0.value_at_quantile(quantile)))
    }

    /// Returns the `quantile` in microseconds, or 0 if empty.
    pub(crate) fn quantile_us(&self, quantile: f64) -> f64 {
        self.quantile_ms(quantile)
            .map_or(0.0, |_| exact(self.0.value_at_quantile(quantile)))
    }

    /// Returns the maximum in milliseconds, or `None` if empty.
    pub(crate) fn max_ms(&self) -> Option<f64> {
        (self.count() > 0).then(|| ms(self.0.max()))
    }

    /// Returns the count, p50, p99 and maximum as table cells, in the order of [`COLUMNS`].
    pub(crate) fn cells(&self) -> Vec<Value> {
        vec![
            json!(self.count()),
            json!(self.quantile_ms(0.5)),
            json!(self.quantile_ms(0.99)),
            json!(self.max_ms()),
        ]
    }
}

impl Default for Spread {
    fn default() -> Spread {
        Spread::new()
    }
}

impl FromIterator<Duration> for Spread {
    fn from_iter<I: IntoIterator<Item = Duration>>(all: I) -> Spread {
        let mut spread = Spread::new();
        for took in all {
            spread.record(took);
        }
        spread
    }
}

#[expect(
    clippy::cast_precision_loss,
    reason = "an hour in microseconds is exact in an f64"
)]
fn exact(us: u64) -> f64 {
    us as f64
}

fn ms(us: u64) -> f64 {
    // Three significant digits are all that the histogram keeps.
    (exact(us) / 10.0).round() / 100.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn histogram_quantiles_match_the_recorded_durations() {
        let spread: Spread = (1..=100).map(Duration::from_millis).collect();
        assert_eq!(spread.count(), 100);
        let near = |found: Option<f64>, wanted: f64| (found.unwrap() - wanted).abs() <= wanted / 500.0;
        assert!(
            near(spread.quantile_ms(0.5), 50.0),
            "{:?}",
            spread.quantile_ms(0.5)
        );
        assert!(
            near(spread.quantile_ms(0.99), 99.0),
            "{:?}",
            spread.quantile_ms(0.99)
        );
        assert!(near(spread.max_ms(), 100.0), "{:?}", spread.max_ms());
    }

    #[test]
    fn empty_distribution_has_no_quantiles() {
        assert_eq!(
            Spread::new().cells(),
            vec![json!(0), Value::Null, Value::Null, Value::Null]
        );
    }

    #[test]
    fn histogram_clamps_a_duration_above_its_upper_bound() {
        let spread: Spread = [Duration::from_secs(10_000)].into_iter().collect();
        assert!(spread.max_ms().unwrap() >= 3_600_000.0);
    }
}
