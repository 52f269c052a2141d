//! The command line of `palyra-agent`.
//!
//! It also accepts `node` before a command. The agent starts itself, restarts and writes units with that word, so these
//! work with either program, also when one replaces the other.

use std::ffi::OsString;
use std::process::ExitCode;
use std::time::Duration;

use clap::builder::StyledStr;
use clap::{Arg, ArgAction, Command, CommandFactory, FromArgMatches, Parser};
use palyra_node::{Error, Kind};
use palyra_output::failure::Failure;
use palyra_output::time::parse_limit;
use palyra_output::{Color, Format, Out, hint, program};

use crate::{Global, Verb};

const FIRST_STEPS: &str = "\
Example:
  palyra node start --ticket-file shops.key   # pair, and run in the background
  palyra node status
  palyra node check --help                    # declare this node's programs";

/// The agent of a Palyra node: pairs this machine with a cluster, and runs its jobs.
#[derive(Debug, Parser)]
#[command(name = "palyra-agent", version = palyra_version::FULL)]
#[command(after_help = FIRST_STEPS, mut_subcommands = with_yes)]
struct Line {
    #[command(subcommand)]
    verb: OwnVerb,
    /// The output format
    #[arg(short, long, global = true, env = "PALYRA_OUTPUT", value_name = "FORMAT")]
    #[arg(
        value_enum,
        ignore_case = true,
        default_value = "table",
        hide_possible_values = true
    )]
    #[arg(help = "The output format: table, wide, json, jsonl, yaml, toml or name", help_heading = HEADING)]
    output: Format,
    /// Do not use colours, even on a terminal
    #[arg(long, global = true, help_heading = HEADING)]
    no_color: bool,
    /// The time limit for the command, such as 500ms, 30s or 10m
    #[arg(long, global = true, value_parser = parse_limit, value_name = "DURATION", help_heading = HEADING)]
    timeout: Option<Duration>,
    /// More addresses of replicas for the agent to try: HOST:PORT[,HOST:PORT...]
    #[arg(long, global = true, env = "PALYRA_ENDPOINTS", value_name = "HOST:PORT", help_heading = HEADING)]
    endpoint: Option<String>,
    #[arg(long, global = true, value_name = "URL", help = crate::PROXY_HELP, help_heading = HEADING)]
    proxy: Option<String>,
}

#[derive(Debug, clap::Subcommand)]
enum OwnVerb {
    #[command(flatten)]
    Shared(Box<Verb>),
    // The `reload` of `palyra node` also takes other nodes.
    /// Read the capability files again. Running jobs continue, and an invalid file changes nothing
    #[command(after_help = "Example:\n  palyra node reload")]
    Reload(crate::agent::DataDir),
}

const HEADING: &str = "Global options";

/// The error for a role that only `palyra` has.
pub(crate) fn lacks(cause: &str, next: &str) -> Failure {
    let message = format!("{cause}, and this program runs neither workers nor egress proxies");
    Error::new(Kind::Usage, "N1190", message, next).into()
}

/// Lets a command, or all those below it, accept `--yes` and `-y`, so that a script need not know which of them ask.
pub fn with_yes(command: Command) -> Command {
    if command.has_subcommands() {
        return command.mut_subcommands(with_yes);
    }
    let has = |long| command.get_arguments().any(|arg| arg.get_long() == Some(long));
    if has("yes") {
        return command.mut_args(|arg| match arg.get_long() {
            Some("yes") => arg.short('y'),
            _ => arg,
        });
    }
    // Help mentions the option only where a user would expect a question.
    let is_shown = match command.get_name() {
        "set" | "rm" | "remove" | "revoke" | "policy" | "quota" | "model" => true,
        name => name == "create" && has("replace"),
    };
    let yes = Arg::new("yes")
        .long("yes")
        .short('y')
        .action(ArgAction::SetTrue)
        .hide(!is_shown);
    command.arg(yes.help("Has no effect, because this command asks for no confirmation"))
}

/// The command tree, whose help names this program.
fn tree() -> Command {
    let tree = Line::command();
    let verbs = tree.get_subcommands().map(|verb| verb.get_name().to_owned());
    hint::set_standalone(verbs.collect());
    localised(tree)
}

fn localised(mut command: Command) -> Command {
    let text = |help: Option<&StyledStr>| help.map(|help| hint::localised(&help.to_string()));
    if let Some(about) = text(command.get_about()) {
        command = command.about(about);
    }
    if let Some(help) = text(command.get_after_help()) {
        // Leave out the examples that need the operators' program.
        let lines = help.lines().filter(|line| !line.starts_with("  palyra "));
        command = command.after_help(hint::folded(&lines.collect::<Vec<_>>().join("\n")));
    }
    let option = |arg: Arg| match text(arg.get_help()) {
        Some(help) => arg.help(help),
        None => arg,
    };
    command.mut_args(option).mut_subcommands(localised)
}

/// Parses the command line, runs the command and returns its exit code.
pub fn main() -> ExitCode {
    let mut words: Vec<OsString> = std::env::args_os().collect();
    let mut tree = tree();
    match words.get(1).and_then(|word| word.to_str()) {
        Some("node") => drop(words.remove(1)),
        Some(role @ ("worker" | "egress")) => {
            let next = format!("install palyra on this machine, then see: palyra {role} --help");
            let refusal = lacks(&format!("`{role}` is a command of palyra"), &next);
            return program::run(Format::Table, None, async { Err(refusal) });
        }
        _ => {}
    }
    let matches = tree
        .try_get_matches_from_mut(words)
        .unwrap_or_else(|error| program::exit_with(&error));
    let line = Line::from_arg_matches(&matches).unwrap_or_else(|error| error.format(&mut tree).exit());
    let color = if line.no_color { Color::Never } else { Color::Auto };
    let global = Global {
        out: Out::new(line.output, color),
        timeout: line.timeout,
        endpoint: line.endpoint,
    };
    program::run(line.output, hint::data_dir(&matches), async {
        if matches!(line.output, Format::Csv | Format::Ansible) {
            return Err(Failure::usage(
                "this program prints no CSV and no inventory",
                "use -o json or -o jsonl",
            ));
        }
        crate::use_proxy(line.proxy.as_deref())?;
        match line.verb {
            OwnVerb::Shared(verb) => crate::run(&global, *verb).await,
            OwnVerb::Reload(folder) => crate::reload::run(global.out, &folder).await,
        }
    })
}
