//! `palyra`: the command line for operators, and for the owners of nodes.
//!
//! What lives here: arguments, printing, exit codes. What never does: rules of the control plane, retries
//! (the client's), and the node agent (a library).
//! Invariants: the answer goes to standard output, everything else to standard error; exit codes follow typed
//! causes.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod approval;
mod args;
mod backup;
mod bearer;
mod browser;
mod bulk;
mod ca;
mod cluster;
mod complete;
mod console;
mod context;
mod debug;
mod device;
mod doctor;
mod egress;
mod failure;
mod grant;
mod hint;
mod job;
mod journal;
mod known;
mod lease;
mod limit;
mod login;
mod man;
mod model;
mod node;
mod operator;
mod output;
mod pages;
mod pairing;
mod policy;
mod run;
mod schedule;
mod search;
mod secret;
mod session;
mod settings;
mod short;
mod signals;
mod stopped;
mod task;
mod token;
mod top;
mod vault;
mod version;
mod watch;
mod worker;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{ArgMatches, FromArgMatches};

use crate::args::{Cli, Command};
use crate::failure::{Failure, Result};

fn main() -> ExitCode {
    complete::answer();
    let words: Vec<OsString> = std::env::args_os().collect();
    let matches = args::tree()
        .try_get_matches_from(&words)
        .unwrap_or_else(|error| exit_with(&error));
    let mut cli = read(&matches);
    if let Command::Worker(worker::Verb::Warden(warden)) = cli.command {
        return palyra_node::worker::warden::main(warden.init);
    }
    settings::apply(&mut cli.global, &matches);
    let format = cli.global.output;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build();
    let done = match runtime {
        Ok(runtime) => {
            let done = runtime.block_on(async {
                if let Some(words) = short::widened(&cli.global, &words, &matches).await? {
                    cli.command = read(&args::tree().get_matches_from(words)).command;
                }
                run(cli).await
            });
            // Connections that nobody waits for any more must not hold up the prompt.
            runtime.shutdown_background();
            done
        }
        Err(error) => Err(Failure::from(error)),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            let failure = failure.in_folder(hint::agent_folder(&matches));
            let code = failure.exit_code();
            failure.tell(format);
            ExitCode::from(code)
        }
    }
}

/// Prints a usage error or the help, and exits. A usage error quotes the argument, which may be long or hostile.
fn exit_with(error: &clap::Error) -> ! {
    let text = error.to_string();
    let safe = output::table::harmless(&palyra_host::text::shorten(&text));
    if text.starts_with("error:") && safe != text {
        output::note(safe.trim_end());
        std::process::exit(error.exit_code());
    }
    error.exit()
}

/// What was typed; ends the process when it makes no sense.
fn read(matches: &ArgMatches) -> Cli {
    Cli::from_arg_matches(matches).unwrap_or_else(|error| error.format(&mut args::tree()).exit())
}

async fn run(cli: Cli) -> Result {
    let global = cli.global;
    match cli.command {
        Command::Cluster(verb) => cluster::run(&global, verb).await,
        Command::Backup(verb) => backup::run(&global, verb).await,
        Command::Schedule(verb) => schedule::run(&global, verb).await,
        Command::Search(search) => journal::search::run(&global, search).await,
        Command::Model(verb) => model::run(&global, verb).await,
        Command::Provider(verb) => model::provider::run(&global, verb).await,
        Command::Project(verb) => model::project::run(&global, verb).await,
        Command::Budget(verb) => model::budget::run(&global, verb).await,
        Command::Task(verb) => task::run(&global, verb).await,
        Command::Ca(verb) => ca::run(&global, verb).await,
        Command::Pairing(verb) => pairing::run(&global, verb).await,
        Command::Node(verb) => node::run(&global, verb).await,
        Command::Device(verb) => device::run(&global, verb).await,
        Command::Job(verb) => job::run(&global, verb).await,
        Command::Worker(verb) => worker::run(&global, verb).await,
        Command::Run(verb) => run::run(&global, verb).await,
        Command::Lease(verb) => lease::run(&global, verb).await,
        Command::Approval(verb) => approval::run(&global, verb).await,
        Command::Grant(verb) => grant::run(&global, verb).await,
        Command::Egress(verb) => egress::run(&global, verb).await,
        Command::Journal(verb) => journal::run(&global, verb).await,
        Command::Limit(verb) => limit::run(&global, verb).await,
        Command::Operator(verb) => operator::run(&global, verb).await,
        Command::Policy(verb) => policy::run(&global, verb).await,
        Command::Secret(verb) => secret::run(&global, verb).await,
        Command::Vault(verb) => vault::run(&global, verb).await,
        Command::Token(verb) => token::run(&global, verb).await,
        Command::Console(options) => console::run(&global, options).await,
        Command::Session(verb) => browser::run(&global, verb).await,
        Command::Doctor(options) => doctor::run(&global, options).await,
        Command::Top(options) => top::run(&global, options).await,
        Command::Debug(verb) => debug::run(&global, verb).await,
        Command::Config(verb) => settings::run(&global, verb),
        Command::Options => args::options(&global),
        Command::Context(verb) => context::run(&global, verb),
        Command::Login(options) => login::login(&global, options).await,
        Command::Logout => login::logout(&global).await,
        Command::Whoami => operator::whoami(&global).await,
        Command::Version => version::version(&global).await,
        Command::Completion { shell } => complete::script(&global, shell),
        Command::Man { dir } => man::write(&global, &dir),
    }
}
