//! The CLI's top layer: builds the command tree, parses the command line and calls the command's module.
//!
//! The commands that concern this program itself (`login`, `context`, `config`, `completion`, ...) are here too.

mod args;
mod complete;
mod context;
mod explain;
mod login;
mod settings;
mod short_ids;
mod version;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{ArgMatches, FromArgMatches};

use crate::shared::failure::{Failure, Result};
use crate::shared::output::program;
use crate::shared::{hint, output};
use crate::{extras, nouns};
use args::{Cli, Command};

/// Parses the command line, runs the command and returns its exit code.
pub(crate) fn main() -> ExitCode {
    complete::answer();
    let mut words: Vec<OsString> = std::env::args_os().collect();
    nouns::ssh::protect_options(&mut words);
    args::uniform::move_yes(&mut words);
    let matches = args::parse(&words).unwrap_or_else(|error| {
        program::exit_with(&args::uniform::with_rm_tip(
            with_equals_tip(error, &words),
            &words,
        ))
    });
    let mut cli = read(&matches);
    if let Command::Core(nouns::Command::Worker(nouns::worker::Verb::Warden(warden))) = &cli.command {
        return match &warden.builtin {
            Some(name) => palyra_worker::builtin::main(name),
            None => palyra_worker::warden::main(warden.init),
        };
    }
    settings::apply(&mut cli.global, &matches);
    let format = cli.global.output;
    program::run(format, hint::agent_data_dir(&matches), async {
        // `worker egress bind` has a `--proxy` of its own, which names an egress proxy.
        let verbs = std::iter::successors(matches.subcommand(), |(_, inner)| inner.subcommand());
        if !verbs.map(|(name, _)| name).eq(["worker", "egress", "bind"]) {
            palyra_agent::use_proxy(cli.global.proxy.as_deref())?;
        }
        if let Some(words) = short_ids::expand(&cli.global, &words, &matches).await? {
            cli.command = read(&args::tree().get_matches_from(words)).command;
        }
        crate::shared::endings::conclude(run(cli).await)
    })
}

/// Adds a tip to an "unexpected argument" error if an option whose value needs `=` is followed by a separate word.
fn with_equals_tip(mut error: clap::Error, words: &[OsString]) -> clap::Error {
    fn needs_equals(command: &clap::Command, name: &str) -> bool {
        let mut options = command.get_arguments().filter(|arg| arg.is_require_equals_set());
        options.any(|arg| arg.get_long() == Some(name))
            || command.get_subcommands().any(|sub| needs_equals(sub, name))
    }
    if error.kind() != ErrorKind::UnknownArgument {
        return error;
    }
    let tree = args::tree();
    let tips = words.windows(2).filter_map(|pair| {
        let (name, value) = (pair[0].to_str()?.strip_prefix("--")?, pair[1].to_str()?);
        let name = name.trim_end_matches('=');
        (!value.starts_with('-') && needs_equals(&tree, name))
            .then(|| format!("to give '--{name}' a value, write '--{name}={value}'").into())
    });
    let tips: Vec<_> = tips.collect();
    if !tips.is_empty() {
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(tips));
    }
    error
}

/// Converts the matches to [`Cli`]. Exits with a usage error if they are invalid.
fn read(matches: &ArgMatches) -> Cli {
    Cli::from_arg_matches(matches).unwrap_or_else(|error| error.format(&mut args::tree()).exit())
}

async fn run(cli: Cli) -> Result {
    let global = cli.global;
    let has_csv = matches!(
        cli.command,
        Command::Core(
            nouns::Command::Rollout(nouns::rollout::Verb::Results(_))
                | nouns::Command::Node(nouns::node::Verb::Ls(_))
                | nouns::Command::Inventory(nouns::inventory::Verb::Ls(_) | nouns::inventory::Verb::Diff(_))
        )
    );
    if global.output == output::Format::Csv && !has_csv {
        return Err(Failure::usage(
            "only `palyra rollout results ROLLOUT`, `node ls`, `inventory ls` and `inventory diff` print CSV",
            "use -o json or -o jsonl",
        ));
    }
    let has_inventory = matches!(
        cli.command,
        Command::Core(nouns::Command::Node(nouns::node::Verb::Ls(_)))
    );
    if global.output == output::Format::Ansible && !has_inventory {
        return Err(Failure::usage(
            "only `palyra node ls` prints an inventory",
            "use -o json or -o yaml",
        ));
    }
    match cli.command {
        Command::Core(command) => Box::pin(nouns::run(&global, command)).await,
        Command::Extra(command) => extras::run(&global, command).await,
        Command::Config(verb) => settings::run(&global, verb),
        Command::Commands => args::commands(&global),
        Command::Options => args::options(&global),
        Command::Context(verb) => context::run(&global, verb),
        Command::Login(options) => login::login(&global, options).await,
        Command::Logout => login::logout(&global).await,
        Command::Whoami => nouns::operator::whoami(&global).await,
        Command::CanI(question) => nouns::can_i::run(&global, question).await,
        Command::Version => version::version(&global).await,
        Command::Explain { code } => explain::explain(&global, &code),
        Command::Completion { shell } => complete::script(&global, shell),
        Command::Man { dir } => args::man::write(&global, &dir),
    }
}
