//! [`Pace`]: the settings that limit how fast a rollout starts targets, and the arithmetic of waves and thresholds.

use std::fmt;

use super::{Retries, Rollout, State, limits};
use crate::check;
use crate::duration;
use crate::limits::{DEADLINE_MAX, REASON_MAX};
use crate::reject::{Code, Reject};

/// The number of minutes in a day.
const MINUTES: u32 = 24 * 60;

/// A number of targets, or a percentage of them.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Amount {
    /// The number, or the percentage.
    #[prost(uint32, tag = "1")]
    pub value: u32,
    /// Whether `value` is a percentage.
    #[prost(bool, tag = "2")]
    pub is_percent: bool,
}

impl Amount {
    /// The amount in hundredths of a target, if a percentage refers to `whole` targets.
    fn hundredths(self, whole: u32) -> u64 {
        u64::from(self.value) * if self.is_percent { u64::from(whole) } else { 100 }
    }
}

impl fmt::Display for Amount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.value, if self.is_percent { "%" } else { "" })
    }
}

/// A limit on the running targets that have the same value of a label. Nodes without the label form one group.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct PerLabel {
    /// The label's key.
    #[prost(string, tag = "1")]
    pub key: String,
    /// The most running targets for each value.
    #[prost(uint32, tag = "2")]
    pub limit: u32,
}

/// The time of day at which targets may start. The leader enforces it, because apply knows no time zones.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Hours {
    /// The first minute of the window, counted from midnight.
    #[prost(uint32, tag = "1")]
    pub from: u32,
    /// The first minute after the window. It is below `from` if the window spans midnight.
    #[prost(uint32, tag = "2")]
    pub to: u32,
    /// The name of the time zone.
    #[prost(string, tag = "3")]
    pub zone: String,
}

/// The limits on how fast a rollout starts targets, and when it gives up.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Pace {
    /// The cumulative sizes of the waves. A last wave with all remaining targets is implied.
    #[prost(message, repeated, tag = "1")]
    pub waves: Vec<Amount>,
    /// The wait after each wave, or between each target's job and its check.
    #[prost(uint64, tag = "2")]
    pub soak_ms: u64,
    /// A capability that must succeed on each target after its job; empty if there is none.
    #[prost(string, tag = "3")]
    pub check: String,
    /// The most running targets, from 1 to [`limits::IN_FLIGHT`].
    #[prost(uint32, tag = "4")]
    pub max_in_flight: u32,
    /// A further limit for each value of a label.
    #[prost(message, optional, tag = "5")]
    pub per_label: Option<PerLabel>,
    /// The time of day at which targets may start.
    #[prost(message, optional, tag = "6")]
    pub hours: Option<Hours>,
    /// The rollout pauses above this many failed and unknown targets. A percentage refers to the waves so far.
    #[prost(message, optional, tag = "7")]
    pub max_failures: Option<Amount>,
    /// How long targets may wait for their turn.
    #[prost(uint64, tag = "8")]
    pub until_ms: u64,
    /// How long each job may run; 0 derives it from the capability.
    #[prost(uint64, tag = "9")]
    pub timeout_ms: u64,
    /// How long a node that disconnected soon after its job has to return.
    #[prost(uint64, tag = "10")]
    pub silence_ms: u64,
}

impl Pace {
    /// The default pace: all targets at once, and no threshold.
    #[must_use]
    pub fn unlimited() -> Pace {
        Pace {
            max_in_flight: limits::IN_FLIGHT,
            until_ms: limits::UNTIL,
            silence_ms: limits::SILENCE,
            ..Pace::default()
        }
    }

    /// How many of `total` targets may have started by the end of this wave. Percentages are rounded up.
    #[must_use]
    pub fn wave_end(&self, wave: u32, total: u32) -> u32 {
        let Some(so_far) = self.waves.get(..=wave as usize) else {
            return total;
        };
        let ends = so_far.iter().map(|size| size.hundredths(total).div_ceil(100));
        ends.max().unwrap_or(0).min(total.into()) as u32
    }

    /// Checks that every setting is within its limits.
    ///
    /// # Errors
    /// [`Code::BadRollout`], naming the setting.
    pub fn validate(&self) -> Result<(), Reject> {
        let times = [
            ("the soak time", self.soak_ms, 0, limits::SOAK_MAX),
            ("the time limit", self.until_ms, 1_000, limits::UNTIL_MAX),
            ("the job timeout", self.timeout_ms, 0, DEADLINE_MAX),
            ("the silence timeout", self.silence_ms, 1_000, DEADLINE_MAX),
        ];
        for (what, value, min, max) in times {
            let [shown, least, most] = [value, min, max].map(duration);
            require(value >= min, format_args!("{what} {shown} is below {least}"))?;
            require(value <= max, format_args!("{what} {shown} is above {most}"))?;
        }
        require(
            (1..=limits::IN_FLIGHT).contains(&self.max_in_flight),
            format_args!("the limit on running targets must be 1 to {}", limits::IN_FLIGHT),
        )?;
        require(
            self.waves.len() <= limits::WAVES,
            format_args!("it has more than {} waves", limits::WAVES),
        )?;
        for amount in self.waves.iter().chain(&self.max_failures) {
            let is_valid = !amount.is_percent || amount.value <= 100;
            require(is_valid, format_args!("{amount} is above 100%"))?;
        }
        for (at, wave) in self.waves.iter().enumerate() {
            let mut earlier = self.waves[..at]
                .iter()
                .filter(|it| it.is_percent == wave.is_percent);
            require(wave.value > 0, format_args!("a wave cannot be empty"))?;
            require(
                earlier.all(|it| it.value < wave.value),
                format_args!("wave sizes are cumulative, so {wave} must be larger than the sizes before it"),
            )?;
        }
        require(
            self.check.is_empty() || check::is_short_name(&self.check),
            format_args!("{} is not the name of a capability", check::quoted(&self.check)),
        )?;
        if let Some(per_label) = &self.per_label {
            check::filled("the label", &per_label.key, REASON_MAX)?;
            require(per_label.limit > 0, format_args!("the limit for each label is 0"))?;
        }
        if let Some(hours) = &self.hours {
            check::filled("the time zone", &hours.zone, REASON_MAX)?;
            let is_valid = hours.from < MINUTES && hours.to < MINUTES && hours.from != hours.to;
            require(
                is_valid,
                format_args!("the window needs two different times of day"),
            )?;
        }
        Ok(())
    }
}

/// Rejects the rollout with `cause` unless `holds` is true.
pub(super) fn require(holds: bool, cause: fmt::Arguments<'_>) -> Result<(), Reject> {
    if holds {
        Ok(())
    } else {
        Err(Reject::new(Code::BadRollout, [&cause]))
    }
}

impl Rollout {
    /// How many targets may have started by the end of the current wave.
    #[must_use]
    pub fn wave_end(&self) -> u32 {
        self.pace.wave_end(self.wave, self.counts.total())
    }

    /// How many more targets may start now, ignoring the limit for each label and the time of day.
    #[must_use]
    pub fn room(&self) -> u32 {
        if self.state() != State::Running || self.sweep.is_some() {
            return 0;
        }
        // Deliberate bug for the fault harness: one target too many may run.
        let extra = u32::from(palyra_fault::planted("rollout-window-exceeded"));
        let taken = self.counts.running + self.counts.held;
        let in_flight = (self.pace.max_in_flight + extra).saturating_sub(taken);
        in_flight.min(self.wave_end().saturating_sub(self.counts.started))
    }

    /// The number of failures since the last resume that do not pause the rollout; `None` if there is no threshold.
    #[must_use]
    pub fn failures_allowed(&self) -> Option<u32> {
        Some((self.pace.max_failures?.hundredths(self.wave_end()) / 100) as u32)
    }

    /// The failures that no resume has accepted.
    #[must_use]
    pub fn new_failures(&self) -> u32 {
        let skipped = self.retries.unwrap_or_default().skipped;
        self.counts.failures().saturating_sub(self.accepted_failures) + skipped
    }

    /// Whether only retried targets may start, because the threshold is exceeded unless they succeed.
    #[must_use]
    pub fn awaits_retries(&self) -> bool {
        let Retries { active, offline, .. } = self.retries.unwrap_or_default();
        let is_over = |allowed| self.new_failures() + active + offline > allowed;
        self.retries.is_some() && self.failures_allowed().is_some_and(is_over)
    }

    /// Whether no target is running, and no node that ran its job has yet to reconnect or to stay connected.
    #[must_use]
    pub fn is_quiet(&self) -> bool {
        self.counts.running + self.counts.silent + self.counts.settling == 0 && self.sweep.is_none()
    }
}
