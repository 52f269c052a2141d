//! [`PaceArgs`]: the options that limit how fast a rollout starts its targets, and when it gives up.
//!
//! The cluster parses and validates the values, so the CLI, the API and the console accept the same spellings.

use std::time::Duration;

use clap::Args;
use clap::builder::NonEmptyStringValueParser as NonEmpty;
use palyra_proto::rollout::v1::RolloutSpec;

use crate::shared::output::time::{millis, parse_duration, parse_limit};
use crate::shared::teams::parse_name;

/// The pace of a rollout. An empty value is refused, because an unset shell variable must not remove a limit.
#[derive(Debug, Clone, Default, PartialEq, Eq, Args)]
pub(crate) struct PaceArgs {
    /// Reach only the nodes of these teams, whose operators can then see and control it. Default: your teams, if any
    #[arg(long = "team", alias = "teams", value_name = "TEAM", value_delimiter = ',', value_parser = parse_name)]
    pub(crate) teams: Vec<String>,
    /// Run in waves of these cumulative sizes, such as 1,10%,100%. A last wave takes all remaining nodes
    #[arg(long, value_name = "SIZES", value_delimiter = ',', value_parser = NonEmpty::new())]
    waves: Vec<String>,
    /// Wait this long after each wave. With --check: between each node's job and its check. The cluster
    /// needs about 7s to notice a lost node, so without --check it can miss one that is lost in the last 7s
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    soak: Option<Duration>,
    /// A capability that must succeed on each node after its job
    #[arg(long, value_name = "CAPABILITY", value_parser = NonEmpty::new())]
    check: Option<String>,
    /// Run on at most this many nodes at a time. Default: 10000
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    max_in_flight: Option<u32>,
    /// Run on at most N nodes at a time for each value of a label, such as site=1
    #[arg(long, value_name = "KEY=N", value_parser = NonEmpty::new())]
    per_label: Option<String>,
    /// Start jobs only at this time of day, such as 22:00-05:00
    #[arg(long, value_name = "FROM-TO", value_parser = NonEmpty::new())]
    window: Option<String>,
    /// Pause above this many failures, or this percentage of the waves so far. Default: 0 with --waves or --check,
    /// otherwise no limit
    #[arg(long, value_name = "N|N%", value_parser = NonEmpty::new())]
    max_failures: Option<String>,
    /// How long nodes may wait for their turn, for example while they are offline. Default: 7d. Maximum: 30d
    #[arg(long, value_name = "DURATION", visible_alias = "deliver-within", value_parser = parse_limit)]
    until: Option<Duration>,
    /// Also run on nodes that match the selector later, until --until has passed
    #[arg(long)]
    follow_selector: bool,
    /// Count a node as failed if it disconnects soon after its job and stays away this long. The time starts when the
    /// cluster notices the loss, which takes about 7s, so --soak must be longer than that. Default: 1m
    #[arg(long, value_name = "DURATION", value_parser = parse_limit)]
    silence_timeout: Option<Duration>,
}

impl PaceArgs {
    /// The value of `--until` in milliseconds, or 0 without it. `None` if any other option is given.
    pub(crate) fn only_until(&self) -> Option<u64> {
        let alone = PaceArgs {
            until: self.until,
            ..PaceArgs::default()
        };
        (*self == alone).then(|| self.until.map_or(0, millis))
    }

    /// Copies the given options into `spec`. The cluster fills in the defaults.
    pub(crate) fn fill(&self, spec: &mut RolloutSpec) {
        fn put<T>(place: &mut T, given: Option<T>) {
            if let Some(given) = given {
                *place = given;
            }
        }
        put(
            &mut spec.waves,
            Some(self.waves.clone()).filter(|it| !it.is_empty()),
        );
        put(
            &mut spec.teams,
            Some(self.teams.clone()).filter(|it| !it.is_empty()),
        );
        put(&mut spec.soak_ms, self.soak.map(millis));
        put(&mut spec.check, self.check.clone());
        put(&mut spec.max_in_flight, self.max_in_flight);
        put(&mut spec.per_label, self.per_label.clone());
        put(&mut spec.window, self.window.clone());
        put(&mut spec.max_failures, self.max_failures.clone());
        put(&mut spec.until_ms, self.until.map(millis));
        put(&mut spec.silence_ms, self.silence_timeout.map(millis));
        spec.follow_selector = self.follow_selector;
    }
}
