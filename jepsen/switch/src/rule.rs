//! A [`Rule`] describes how a directed link delays, drops, duplicates, reorders or corrupts frames.

use std::time::Duration;

/// Where a corrupted frame has its one flipped bit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Damage {
    /// Anywhere after the Ethernet header. The receiver's kernel sees a bad checksum and drops the frame.
    #[default]
    Visible,
    /// In the TCP or UDP payload, with the checksum updated to match. The data reaches the program, whose own integrity
    /// check must detect it. Frames without a payload pass unchanged.
    Sealed,
}

/// The rule of one directed link. The default lets everything through at once.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Rule {
    /// Whether the link drops every frame.
    pub cut: bool,
    /// The fixed delay added to each frame.
    pub delay: Duration,
    /// The maximum extra delay, drawn uniformly. Jitter does not reorder frames.
    pub jitter: Duration,
    /// Percentage of frames that later ones overtake.
    pub reorder: f64,
    /// The extra delay of a frame that is reordered.
    pub reorder_by: Duration,
    /// Percentage of frames that are dropped.
    pub loss: f64,
    /// Percentage of frames that arrive twice.
    pub duplicate: f64,
    /// Percentage of frames that are damaged.
    pub corrupt: f64,
    /// The kind of corruption.
    pub damage: Damage,
    /// The rate limit in bytes per second; `None` for unlimited.
    pub rate: Option<u64>,
    /// Maximum number of frames in flight. Further frames are dropped and counted.
    pub queue: usize,
}

/// The default queue length, in frames: one second of traffic on a busy link. Rate-limited links need a shorter queue.
pub const QUEUE: usize = 65_536;

impl Default for Rule {
    fn default() -> Self {
        Rule {
            cut: false,
            delay: Duration::ZERO,
            jitter: Duration::ZERO,
            reorder: 0.0,
            reorder_by: Duration::ZERO,
            loss: 0.0,
            duplicate: 0.0,
            corrupt: 0.0,
            damage: Damage::Visible,
            rate: None,
            queue: QUEUE,
        }
    }
}

impl Rule {
    /// Validates the rule, for example that percentages are in range and that the rate and queue are not zero.
    ///
    /// # Errors
    /// A one-line message that names the invalid field.
    pub fn check(&self) -> Result<(), String> {
        let percentages = [
            ("reorder", self.reorder),
            ("loss", self.loss),
            ("duplicate", self.duplicate),
            ("corrupt", self.corrupt),
        ];
        for (name, percent) in percentages {
            if !(0.0..=100.0).contains(&percent) {
                return Err(format!("{name} is {percent}; it is a percentage, 0 to 100"));
            }
        }
        if self.rate == Some(0) {
            return Err("rate is 0 bytes a second; say cut to let nothing pass".to_owned());
        }
        if self.queue == 0 {
            return Err("queue is 0 frames; say cut to let nothing pass".to_owned());
        }
        if self.reorder > 0.0 && self.reorder_by.is_zero() {
            return Err(
                "reorder needs reorder_by: how long a frame is held for others to overtake it".to_owned(),
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_for_an_invalid_link_rule_names_the_field() {
        let cases = [
            (
                Rule {
                    loss: 101.0,
                    ..Rule::default()
                },
                "loss is 101",
            ),
            (
                Rule {
                    corrupt: f64::NAN,
                    ..Rule::default()
                },
                "corrupt is NaN",
            ),
            (
                Rule {
                    rate: Some(0),
                    ..Rule::default()
                },
                "rate is 0",
            ),
            (
                Rule {
                    queue: 0,
                    ..Rule::default()
                },
                "queue is 0",
            ),
            (
                Rule {
                    reorder: 1.0,
                    ..Rule::default()
                },
                "reorder needs",
            ),
        ];
        for (rule, why) in cases {
            let error = rule.check().expect_err(why);
            assert!(error.starts_with(why), "{error}");
        }
        assert_eq!(Rule::default().check(), Ok(()));
    }
}
