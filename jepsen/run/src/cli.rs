//! The command line of `jepsen`.
//!
//! Exit codes: 0 valid, 1 a property was violated, 2 unknown or too little tested, 254 usage error, 255 the harness
//! failed.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use clap::builder::ArgPredicate;
use clap::{ArgMatches, Args, CommandFactory as _, FromArgMatches as _, Parser, Subcommand, ValueEnum};

use crate::existing::cleanup::CleanArgs;
use crate::existing::{self, ContextArgs};
use crate::mutants::MutantsArgs;
use crate::scenario::Level;
use crate::target::Target;
use crate::{commands, program};

/// Exit code for a usage error.
pub const USAGE: u8 = 254;
/// Exit code for a failure of the harness itself.
pub const BROKEN: u8 = 255;
/// Exit code for an inconclusive result.
const UNKNOWN: u8 = 2;

/// Inject faults into a Palyra cluster and check its behaviour.
///
/// Records histories in the style of Jepsen; checkers report valid, violated or unknown. This is not Kyle Kingsbury's
/// Jepsen.
#[derive(Debug, Parser)]
#[command(name = "jepsen", version, after_help = AFTER)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

const AFTER: &str = "Exit codes: 0 valid, 1 a property was violated, 2 unknown or too little tested, 254 usage, \
                     255 the harness failed.";

#[derive(Debug, Subcommand)]
enum Command {
    /// Show which fault injection features this machine supports, and why others are missing
    Doctor(DoctorArgs),
    /// List workloads, nemeses (fault injectors), scenarios or mutants
    List(ListArgs),
    /// Run a workload on real processes under faults, in a new cluster or in that of a context
    Run(Box<RunArgs>),
    /// Remove the nodes that a run with --context left in its cluster
    Clean(CleanArgs),
    /// Run named regression scenarios
    Scenario(ScenarioArgs),
    /// Enable deliberate bugs one at a time, and verify that the expected check catches each
    Mutants(MutantsArgs),
    /// Run seeded simulations of whole clusters: see jepsen sim --help
    Sim(SimArgs),
    /// Check a stored run again with the current checkers
    Check(CheckArgs),
    /// Serve stored runs to a local web browser
    Serve(ServeArgs),
    /// The program that agents run in the dispatch workload. Records its own start and end
    #[command(hide = true)]
    Effect {
        /// File to append the records to
        #[arg(long)]
        ledger: PathBuf,
    },
}

/// Output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Form {
    /// Human-readable text.
    Text,
    /// One JSON object.
    Json,
}

/// When to keep the data directories.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Keep {
    /// After each run.
    Always,
    /// Only after a run that did not pass.
    Fail,
}

/// Arguments of `jepsen run`.
#[derive(Clone, Debug, Args)]
pub struct RunArgs {
    /// Workload to run: see jepsen list workloads
    #[arg(long, short)]
    pub workload: String,
    /// Faults to inject: see jepsen list nemeses. Also accepts a group such as partition, usual (the workload's
    /// standard faults), or all
    #[arg(long, short, value_delimiter = ',')]
    pub nemesis: Vec<String>,
    /// How long the workload runs, such as 60s or 5m
    #[arg(long, short, default_value = "60s", value_parser = duration)]
    pub time: Duration,
    /// Seed for operations and faults. Default: random. Thread timing still varies between runs. Use --plan to repeat
    /// the faults, or the simulator for a fully deterministic run
    #[arg(long, short)]
    pub seed: Option<u64>,
    /// Number of replicas
    #[arg(long, short, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=9))]
    pub replicas: u64,
    /// Total operations per second over all clients. With --context, the default is 50
    #[arg(default_value_if("context", ArgPredicate::IsPresent, "50"))]
    #[arg(long, default_value_t = 150, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    pub rate: u64,
    /// Number of clients, or 2n for two per replica. Default: 2n, or more if the workload needs them
    #[arg(long, short)]
    pub concurrency: Option<String>,
    /// Approximate time between faults. Default: set by the workload or a slow fault, usually 5s
    #[arg(long, value_parser = duration)]
    pub nemesis_interval: Option<Duration>,
    /// Replicas to target: one, minority, majority, all, leader, follower, or a name such as r2. Default: set by the
    /// nemesis
    #[arg(long)]
    pub target: Option<Target>,
    /// Network type: bridge, tap, or auto (tap if a fault needs it)
    #[arg(long, default_value = "auto")]
    pub fabric: String,
    /// Give each replica a different uptime, up to a month apart
    #[arg(long)]
    pub boot_offsets: bool,
    /// Storage for data directories: tmpfs, faultfs, dir, or auto (faultfs if a fault needs it)
    #[arg(long, default_value = "auto")]
    pub disk: String,
    /// Directory that contains palyrad and palyra
    #[arg(long, env = "PALYRA_BIN")]
    pub binary: Option<PathBuf>,
    /// Directory with palyrad and palyra of an earlier release, for upgrade tests
    #[arg(long, env = "PALYRA_OLD_BIN")]
    pub old_binary: Option<PathBuf>,
    /// Replay the faults in this plan file instead of generating them
    #[arg(long)]
    pub plan: Option<PathBuf>,
    /// When to keep the data directories
    #[arg(long, value_enum, default_value_t = Keep::Fail)]
    pub keep: Keep,
    /// Directory in which runs are stored
    #[arg(long, default_value = "jepsen/store")]
    pub store: PathBuf,
    /// Name under which to store the run. Default: the workload's name
    #[arg(long)]
    pub name: Option<String>,
    /// Output format
    #[arg(long, short, value_enum, default_value_t = Form::Text)]
    pub output: Form,
    /// The options for an existing cluster.
    #[command(flatten)]
    pub existing: ContextArgs,
}

/// Arguments of `jepsen scenario`.
#[derive(Clone, Debug, Args)]
pub struct ScenarioArgs {
    /// Scenario names (see jepsen list scenarios), .toml files, or all
    #[arg(required = true)]
    pub names: Vec<String>,
    /// Describe the scenarios without running them
    #[arg(long)]
    pub show: bool,
    /// Run only the scenario stages of this level (simulator or real processes)
    #[arg(long, value_enum)]
    pub level: Option<Level>,
    /// Directory that contains palyrad and palyra
    #[arg(long, env = "PALYRA_BIN")]
    pub binary: Option<PathBuf>,
    /// Directory in which runs are stored
    #[arg(long, default_value = "jepsen/store")]
    pub store: PathBuf,
    /// Output format
    #[arg(long, short, value_enum, default_value_t = Form::Text)]
    pub output: Form,
}

/// Arguments of `jepsen doctor`.
#[derive(Clone, Debug, Args)]
pub struct DoctorArgs {
    /// Directory that contains palyrad and palyra
    #[arg(long, env = "PALYRA_BIN")]
    pub binary: Option<PathBuf>,
    /// Output format
    #[arg(long, short, value_enum, default_value_t = Form::Text)]
    pub output: Form,
}

/// What can be listed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Listed {
    /// Client workloads.
    Workloads,
    /// Fault injectors.
    Nemeses,
    /// Named regression tests.
    Scenarios,
    /// Deliberate bugs that test the checkers.
    Mutants,
}

/// Arguments of `jepsen list`.
#[derive(Clone, Debug, Args)]
pub struct ListArgs {
    /// The kind of item to list
    #[arg(value_enum)]
    pub what: Listed,
    /// Output format
    #[arg(long, short, value_enum, default_value_t = Form::Text)]
    pub output: Form,
}

/// Arguments of `jepsen sim`, which are passed on to `jepsen-sim`.
#[derive(Clone, Debug, Args)]
#[command(disable_help_flag = true)]
pub struct SimArgs {
    /// Arguments of jepsen-sim
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    pub arguments: Vec<std::ffi::OsString>,
}

/// Arguments of `jepsen check`.
#[derive(Clone, Debug, Args)]
pub struct CheckArgs {
    /// Directory of the stored run
    pub folder: PathBuf,
    /// Run only the checks whose name contains this text
    #[arg(long)]
    pub only: Option<String>,
    /// Output format
    #[arg(long, short, value_enum, default_value_t = Form::Text)]
    pub output: Form,
}

/// Arguments of `jepsen serve`.
#[derive(Clone, Debug, Args)]
pub struct ServeArgs {
    /// Directory in which runs are stored
    #[arg(default_value = "jepsen/store")]
    pub folder: PathBuf,
    /// Port on 127.0.0.1. 0 picks a free port
    #[arg(long, default_value_t = 7450)]
    pub port: u16,
}

/// Parses a duration such as `90s`, `5m`, `500ms` or `2h`.
///
/// # Errors
/// When the text is not a duration between a millisecond and a week.
pub fn duration(text: &str) -> Result<Duration, String> {
    let wrong = || format!("{text:?} is no duration; write 500ms, 90s, 5m or 2h");
    let digits = text
        .find(|letter: char| !letter.is_ascii_digit())
        .unwrap_or(text.len());
    let (number, unit) = text.split_at(digits);
    let number: u64 = number.parse().map_err(|_| wrong())?;
    let ms = match unit {
        "ms" => 1,
        "s" | "" => 1_000,
        "m" => 60_000,
        "h" => 3_600_000,
        _ => return Err(wrong()),
    };
    let total = number
        .checked_mul(ms)
        .filter(|total| (1..=7 * 24 * 3_600_000).contains(total));
    total
        .map(Duration::from_millis)
        .ok_or_else(|| format!("{text:?} is not between a millisecond and a week"))
}

/// Runs the program and returns its exit code.
#[must_use]
pub fn main() -> u8 {
    let matches = match program::name_help(Cli::command()).try_get_matches() {
        Ok(matches) => matches,
        Err(error) => {
            let code = if error.use_stderr() { USAGE } else { 0 };
            drop(error.print());
            return code;
        }
    };
    execute(&matches).unwrap_or_else(|error| {
        let message = program::name_hints(&format!("{error:#}"));
        eprintln!("{}: {message}", program::name());
        if error.is::<Usage>() {
            USAGE
        } else if error.is::<Unable>() {
            UNKNOWN
        } else {
            BROKEN
        }
    })
}

fn execute(matches: &ArgMatches) -> Result<u8> {
    match matches.subcommand() {
        Some(("run", run)) => existing::options::refuse_unusable(run)?,
        Some((name @ ("sim" | "mutants"), _)) => program::require_checkout(name)?,
        _ => {}
    }
    match Cli::from_arg_matches(matches)?.command {
        Command::Doctor(args) => commands::doctor::main(&args),
        Command::List(args) => commands::list::main(&args),
        Command::Run(args) => match &args.existing.context {
            Some(context) => existing::main(context, &args),
            None => commands::run::main(&args),
        },
        Command::Clean(args) => existing::cleanup::main(&args),
        Command::Scenario(args) => commands::scenario::main(&args),
        Command::Mutants(args) => crate::mutants::main(&args),
        Command::Sim(args) => commands::sim::main(&args),
        Command::Check(args) => commands::check::main(&args),
        Command::Serve(args) => commands::serve::main(&args),
        Command::Effect { ledger } => crate::effect::main(&ledger).map(|()| 0),
    }
}

/// Error: this machine cannot run the requested test, so the result is unknown.
#[derive(Debug)]
pub struct Unable(pub String);

impl std::fmt::Display for Unable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Unable {}

/// Error: the command line is invalid.
#[derive(Debug)]
pub struct Usage(pub String);

impl std::fmt::Display for Usage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Usage {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_line_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn duration_parser_accepts_only_valid_numbers_and_units() {
        for (text, ms) in [
            ("500ms", 500),
            ("90s", 90_000),
            ("5m", 300_000),
            ("2h", 7_200_000),
            ("7", 7_000),
        ] {
            assert_eq!(duration(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        for wrong in [
            "",
            "s",
            "5 s",
            "0s",
            "-1s",
            "1d",
            "99999h",
            "99999999999999999999s",
        ] {
            assert!(duration(wrong).is_err(), "{wrong}");
        }
    }
}
