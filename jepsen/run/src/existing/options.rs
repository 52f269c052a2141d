//! The options of `jepsen run --context`. An option that cannot take effect is refused before the cluster changes.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use clap::parser::ValueSource;
use clap::{ArgMatches, Args};
use palyra_proto::journal::v1::Retention;

use crate::cli::{RunArgs, Usage, duration};
use crate::run::Settings;
use crate::{program, workloads};

/// Each write adds a routine row to the journal, and a full journal drops its oldest. A run may fill this share.
const JOURNAL_PERCENT: u64 = 10;
/// A fault's name becomes part of file names.
const NAME_MAX: usize = 64;

const OWN_FAULTS: &str =
    "the built-in faults need replicas that the harness started; use --fault NAME=COMMAND";
const OWN_REPLICAS: &str = "the harness starts no replicas; leave the option out";
/// The options that need a cluster of the harness's own, with the cause and the alternative.
const REFUSED: &[(&str, &str)] = &[
    ("nemesis", OWN_FAULTS),
    ("nemesis_interval", OWN_FAULTS),
    ("target", OWN_FAULTS),
    ("plan", OWN_FAULTS),
    ("replicas", OWN_REPLICAS),
    ("fabric", OWN_REPLICAS),
    ("boot_offsets", OWN_REPLICAS),
    ("disk", OWN_REPLICAS),
    ("binary", OWN_REPLICAS),
    ("old_binary", OWN_REPLICAS),
    ("keep", OWN_REPLICAS),
];

/// The arguments of `jepsen run` for an existing cluster.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Existing cluster")]
pub struct ContextArgs {
    /// Test the cluster of this context instead of starting one: see palyra context ls
    #[arg(long, value_name = "NAME")]
    pub context: Option<String>,
    /// Shell command that injects a fault. Without --heal, the fault lasts while the command runs. Repeat the option
    /// for several faults, which run once each, in order
    #[arg(long, requires = "context", value_name = "NAME=COMMAND", value_parser = named_command)]
    pub fault: Vec<NamedCommand>,
    /// Shell command that ends the fault of this name. It also runs after a failure or an interruption
    #[arg(long, requires = "fault", value_name = "NAME=COMMAND", value_parser = named_command)]
    pub heal: Vec<NamedCommand>,
    /// Time between the exit of a fault command and its heal command
    #[arg(long, requires = "heal", value_name = "TIME", default_value = "10s", value_parser = duration)]
    pub heal_after: Duration,
    /// Stop a fault or heal command that runs for longer than this
    #[arg(long, requires = "fault", value_name = "TIME", default_value = "10m", value_parser = duration)]
    pub command_timeout: Duration,
    /// Fail if no write succeeds for longer than this
    #[arg(long, requires = "context", value_name = "TIME", value_parser = duration)]
    pub max_pause: Option<Duration>,
    /// Fail if the Raft term rises by more than this
    #[arg(long, requires = "context", value_name = "N")]
    pub max_elections: Option<u64>,
    /// How long to wait after the load until every voter serves reads
    #[arg(long, requires = "context", value_name = "TIME", default_value = "60s", value_parser = duration)]
    pub max_recovery: Duration,
}

/// The value of `--fault` or `--heal`.
#[derive(Clone, Debug)]
pub struct NamedCommand {
    /// The fault's name on the timeline.
    pub name: String,
    /// The command line for `sh -c`.
    pub command: String,
}

fn named_command(text: &str) -> Result<NamedCommand, String> {
    let Some((name, command)) = text
        .split_once('=')
        .filter(|(_, command)| !command.trim().is_empty())
    else {
        return Err("write NAME=COMMAND, such as 'stop=systemctl stop palyrad@r1'".to_owned());
    };
    let is_plain = name
        .chars()
        .all(|letter| letter.is_ascii_alphanumeric() || "-_".contains(letter));
    if !is_plain || name.is_empty() || name.len() > NAME_MAX {
        return Err(format!(
            "the name before = must have 1 to {NAME_MAX} letters, digits, hyphens or underscores"
        ));
    }
    Ok(NamedCommand {
        name: name.to_owned(),
        command: command.to_owned(),
    })
}

/// Refuses the options of `jepsen run` that have no effect with `--context`. Defaults and variables are ignored.
pub(crate) fn refuse_unusable(run: &ArgMatches) -> Result<()> {
    if !run.contains_id("context") {
        return Ok(());
    }
    for (id, cause) in REFUSED {
        if run.value_source(id) == Some(ValueSource::CommandLine) {
            let option = id.replace('_', "-");
            bail!(Usage(format!(
                "--{option} cannot be used with --context: {cause}"
            )));
        }
    }
    Ok(())
}

/// Checks the workload and the names of the faults.
pub(super) fn validate(context: &str, args: &RunArgs) -> Result<()> {
    let workload = &args.workload;
    if workload != "registry" {
        let cause = match workload.as_str() {
            _ if workloads::find(workload).is_err() => "there is no such workload",
            "journal" | "watch" => "it copies the whole journal, including other users' rows",
            _ => "it needs a cluster whose settings, replicas and nodes the harness controls",
        };
        bail!(Usage(format!(
            "--workload {workload} cannot be used with --context: {cause}; \
             run: {} run --context {} --workload registry",
            program::name(),
            program::quote(context)
        )));
    }
    let mut faults = BTreeSet::new();
    for NamedCommand { name, .. } in &args.existing.fault {
        ensure!(
            faults.insert(name),
            Usage(format!(
                "--fault {name} is given twice; give each fault its own name"
            ))
        );
    }
    for NamedCommand { name, .. } in &args.existing.heal {
        ensure!(
            faults.remove(name),
            Usage(format!(
                "--heal {name} has no fault of its own; give one --fault and one --heal with this name"
            ))
        );
    }
    Ok(())
}

/// Checks that every voter gets a client, and that the load leaves most of the journal to the cluster's users.
pub(super) fn validate_load(settings: &Settings, journal: Option<&Retention>) -> Result<()> {
    ensure!(
        settings.concurrency >= settings.replicas,
        Usage(format!(
            "--concurrency {}: each of the {} voters needs a client; use --concurrency 1n or more",
            settings.concurrency, settings.replicas
        ))
    );
    let rows = settings.rate * settings.time.as_secs() * workloads::WRITE_PERCENT / 100;
    if let Some(journal) = journal {
        let limit = journal.routine_rows;
        ensure!(
            rows <= limit * JOURNAL_PERCENT / 100,
            Usage(format!(
                "this run would write about {rows} journal rows, more than {JOURNAL_PERCENT}% of the {limit} routine \
                 rows that the cluster keeps; lower --rate or --time, or see: palyra journal retention"
            ))
        );
    }
    Ok(())
}

/// Returns this process's command line, with the seed if the harness chose it.
pub(super) fn replay(chosen_seed: Option<u64>) -> String {
    let mut words = vec![program::name().to_owned()];
    words.extend(
        std::env::args_os()
            .skip(1)
            .map(|word| program::quote(&word.to_string_lossy())),
    );
    words.extend(chosen_seed.map(|seed| format!("--seed {seed}")));
    words.join(" ")
}
