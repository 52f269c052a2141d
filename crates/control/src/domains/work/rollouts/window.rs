//! The daily time window of a rollout, in its time zone. Daylight saving time moves it as it moves a schedule.

use palyra_calendar::Expression;
use palyra_state::rollouts::Hours;

use super::text::clock;

/// How long after `wall_ms` the window opens, in milliseconds; 0 while it is open.
///
/// Fails with a message if this release does not know the time zone.
pub(crate) fn opens_in(hours: &Hours, wall_ms: u64) -> Result<u64, String> {
    let next = |minute: u32| {
        let daily = Expression::parse(&format!("{} {} * * *", minute % 60, minute / 60), &hours.zone)?;
        let at = daily.next_after(wall_ms);
        at.ok_or_else(|| "the clock is out of range".to_owned())
    };
    let (opens_at, closes_at) = (next(hours.from)?, next(hours.to)?);
    Ok(if closes_at < opens_at {
        0
    } else {
        opens_at - wall_ms
    })
}

/// Describes a window, as in `22:00-05:00 Europe/Prague`.
pub(crate) fn describe(hours: &Hours) -> String {
    format!("{}-{} {}", clock(hours.from), clock(hours.to), hours.zone)
}

#[cfg(test)]
mod tests {
    use palyra_state::limits::{DAY, HOUR};

    use super::*;

    #[test]
    fn rollout_window_spans_midnight_and_follows_daylight_saving_time() {
        let night = Hours {
            from: 22 * 60,
            to: 5 * 60,
            zone: "Europe/Prague".to_owned(),
        };
        // Midnight UTC on 1 January and 1 July 2026, when Prague is one and two hours ahead.
        let (winter, summer) = (20_454 * DAY, 20_635 * DAY);
        let waits =
            [0, 4 * HOUR - 1, 4 * HOUR, 21 * HOUR - 1, 21 * HOUR].map(|at| opens_in(&night, winter + at));
        assert_eq!(waits, [0, 0, 17 * HOUR, 1, 0].map(Ok));
        assert_eq!(opens_in(&night, summer + 19 * HOUR), Ok(HOUR));
    }
}
