//! The command line of `palyrad`, and how the process ends.

mod config;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, CommandFactory, Parser, Subcommand};
use clap_complete::Shell;
use nix::sys::resource::{Resource, setrlimit};
use palyra_pki::address::read_host;
use palyra_pki::{Address, layout};

use crate::config::{Config, Environment};
use crate::exit::{Code, Failure};
use crate::{join, logging, offline, recover, startup};

/// One replica of a Palyra cluster.
#[derive(Debug, Parser)]
#[command(name = "palyrad", version, about, disable_help_subcommand = true)]
struct Command {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Runs the replica of a data folder until it is told to stop (SIGTERM or SIGINT).
    ///
    /// SIGHUP reloads the configuration. PALYRAD_SECTION_KEY in the environment overrides a key of it.
    #[command(after_help = "Example:\n  palyrad run --config /var/lib/palyra/r1/palyrad.toml")]
    Run(RunArgs),
    /// Makes this machine a replica of a cluster, with a token of `palyra cluster join-token`.
    #[command(
        after_help = "Example:\n  palyrad join --token-file token --data-dir /var/lib/palyra/r2 --name r2"
    )]
    Join(JoinArgs),
    /// Checks a configuration, or prints the defaults.
    #[command(subcommand, after_help = "Example:\n  palyrad config defaults")]
    Config(config::Verb),
    /// The same as `config check`.
    #[command(after_help = "Example:\n  palyrad check-config --config /var/lib/palyra/r1/palyrad.toml")]
    CheckConfig(ConfigFile),
    /// Checks the hash chain of the journal in the data folder of a replica that does not run.
    #[command(after_help = "Example:\n  palyrad journal-verify --data-dir /var/lib/palyra/r1 -o json")]
    JournalVerify(JournalVerifyArgs),
    /// Lets a new admin in when no admin can get in.
    ///
    /// For root and the user that the replica of the data folder runs as. That replica has to run, and as many others
    /// as make a majority. The journal says who asked, and on which machine.
    #[command(
        after_help = "Example:\n  palyrad admin-recover --data-dir /var/lib/palyra/r1 --out admin.json"
    )]
    AdminRecover(recover::Args),
    /// Does what `palyra backup restore` and `palyra cluster recover` ask on standard input.
    #[command(hide = true)]
    Offline,
    /// Prints the version.
    #[command(after_help = "Example:\n  palyrad version")]
    Version,
    /// Prints completion for a shell.
    #[command(
        after_help = "Example:\n  palyrad completion bash > ~/.local/share/bash-completion/completions/palyrad"
    )]
    Completion {
        /// Which shell.
        shell: Shell,
    },
    /// Writes manual pages, one for each command.
    #[command(after_help = "Example:\n  palyrad man --dir ~/.local/share/man/man1")]
    Man {
        /// The folder for them; made when there is none.
        #[arg(long, value_name = "DIR")]
        dir: PathBuf,
    },
}

/// What `palyrad journal-verify` is told.
#[derive(Debug, Args)]
struct JournalVerifyArgs {
    /// The data folder, or a copy of it.
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// `text`, or `json`: one object with `intact`, `rows`, `first`, `last`, `head`, or `broken_at` and
    /// `problem`.
    #[arg(short = 'o', long = "output", value_name = "FORMAT")]
    #[arg(default_value = "text", value_parser = ["text", "json"])]
    output: String,
}

#[derive(Debug, Args)]
struct ConfigFile {
    /// The configuration, `palyrad.toml` of a data folder.
    #[arg(long, value_name = "FILE", env = "PALYRAD_CONFIG")]
    config: PathBuf,
}

/// What `palyrad run` is told.
#[derive(Debug, Args)]
struct RunArgs {
    #[command(flatten)]
    file: ConfigFile,
    /// Where other replicas are now, when none is where this one knows it: their ports for replicas, base port + 4.
    /// Needed once, after all of them have moved.
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = peer_address)]
    peers: Vec<String>,
    /// Take part although others remember more of this replica than its folder holds (E9116): all replicas were
    /// restored from copies. With one that was not, changes would be lost.
    #[arg(long)]
    restored: bool,
}

fn peer_address(text: &str) -> Result<String, String> {
    let read = Address::read(text, layout::BASE_PORT + layout::PEERS_PORT);
    read.map(|address| address.to_string())
        .map_err(|error| error.told())
}

fn host(text: &str) -> Result<String, String> {
    read_host(text).map_err(|error| error.told())
}

/// What `palyrad join` is told.
#[derive(Debug, Args)]
pub(crate) struct JoinArgs {
    /// The token itself. Others on this machine may see it while the command runs: prefer --token-file.
    #[arg(
        long,
        value_name = "TOKEN",
        conflicts_with = "token_file",
        required_unless_present = "token_file"
    )]
    pub(crate) token: Option<String>,
    /// A file that holds the token; `-` reads it from standard input.
    #[arg(long, value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
    /// The folder to make; it may exist if it is empty.
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: PathBuf,
    /// The replica's name, as the token was made for.
    #[arg(long, value_name = "NAME")]
    pub(crate) name: String,
    /// Address to listen on.
    #[arg(long, value_name = "HOST", default_value = "127.0.0.1", value_parser = host)]
    pub(crate) listen_host: String,
    /// First of six ports: HTTP API and console; +1 nodes and operators, +2 enrolment, +3 QUIC (UDP), +4 replicas,
    /// +5 metrics.
    #[arg(long, value_name = "PORT", default_value_t = 7450)]
    pub(crate) base_port: u16,
    /// Host that others reach this replica at, when it is not the address it listens on.
    #[arg(long, value_name = "HOST", value_parser = host)]
    pub(crate) advertise_host: Option<String>,
}

/// Reads the command line and does what it says.
#[must_use]
pub fn main() -> ExitCode {
    forbid_core_dumps();
    let command = Command::parse();
    // Whoever links a library that asks for a default gets the same provider as everything here.
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    let done = match command.verb {
        Verb::Run(args) => run(args),
        Verb::Join(args) => with_runtime(|| join::join(args)),
        Verb::Config(verb) => config::run(verb),
        Verb::CheckConfig(file) => config::check(&file.config),
        Verb::JournalVerify(args) => offline::verify_journal(&args.data_dir, args.output == "json"),
        Verb::AdminRecover(args) => with_runtime(|| recover::ask(args)),
        Verb::Offline => crate::backup::answer(),
        Verb::Version => {
            println!("palyrad {}", env!("CARGO_PKG_VERSION"));
            Ok(())
        }
        Verb::Completion { shell } => completion(shell),
        Verb::Man { dir } => man(&dir),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            eprintln!("palyrad: {}", palyra_host::text::shorten(&failure.to_string()));
            failure.exit_code()
        }
    }
}

fn completion(shell: Shell) -> Result<(), Failure> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Command::command(), "palyrad", &mut script);
    print(&script)
}

fn print(bytes: &[u8]) -> Result<(), Failure> {
    std::io::stdout().write_all(bytes).map_err(|error| {
        Failure::new(
            Code::Internal,
            format!("cannot write to standard output: {error}"),
        )
    })
}

fn man(dir: &Path) -> Result<(), Failure> {
    std::fs::create_dir_all(dir)
        .and_then(|()| clap_mangen::generate_to(Command::command(), dir))
        .map_err(|error| {
            let message = format!("cannot write to {}: {error}; name another folder", dir.display());
            Failure::new(Code::Precondition, message)
        })?;
    println!("read: man {}", dir.join("palyrad.1").display());
    Ok(())
}

/// Keeps keys and secrets out of core dumps. The limit alone would not: the kernel ignores it for a handler behind a
/// pipe. It is set for `kek.command`, which inherits only that.
fn forbid_core_dumps() {
    let forbidden = setrlimit(Resource::RLIMIT_CORE, 0, 0);
    #[cfg(target_os = "linux")]
    let forbidden = forbidden.and(nix::sys::prctl::set_dumpable(false));
    if let Err(error) = forbidden {
        eprintln!("palyrad: warning: core dumps cannot be turned off, and would hold keys: {error}");
    }
}

/// Has the kernel back memory by small pages only. What the allocator sets aside would be resident in steps of 2 MiB,
/// used or not: half as much memory again, and no write was faster for it (docs/decisions/allocator.md).
fn use_small_pages() {
    #[cfg(target_os = "linux")]
    if let Err(error) = nix::sys::prctl::set_thp_disable(true) {
        tracing::debug!(%error, "huge pages stay allowed");
    }
}

fn run(args: RunArgs) -> Result<(), Failure> {
    let config = Config {
        peers: args.peers,
        restored: args.restored,
        ..Config::load(&args.file.config)?
    };
    logging::start(&config.log);
    for variable in Environment::of_process()?.ignored {
        tracing::warn!("{variable} names no section of the configuration, and is ignored");
    }
    use_small_pages();
    if let Err(error) = palyra_fault::serve() {
        tracing::warn!(cause = %error, "failpoints are not served: PALYRA_FAILPOINTS names no place for a socket");
    }
    let database = startup::Database::default();
    let done = with_runtime(|| startup::run(config, &args.file.config, &database));
    database.close();
    done
}

/// How long tasks may take to be dropped at the end; none does more than one step by then.
const LAST_TASKS: Duration = Duration::from_secs(2);

fn with_runtime<F>(work: impl FnOnce() -> F) -> Result<(), Failure>
where
    F: Future<Output = Result<(), Failure>>,
{
    let cores = std::thread::available_parallelism().map_or(2, std::num::NonZero::get);
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    if cores < 2 {
        // One that waits for a disk must not keep the others from being heard. Else TOKIO_WORKER_THREADS is obeyed.
        runtime.worker_threads(2);
    }
    let runtime = runtime
        .thread_name("palyrad")
        .enable_all()
        .build()
        .map_err(|error| Failure::new(Code::Internal, format!("the runtime does not start: {error}")))?;
    let done = runtime.block_on(work());
    // What is still running belongs to connections that were given their time; it is dropped before this returns.
    runtime.shutdown_timeout(LAST_TASKS);
    done
}

#[cfg(test)]
mod tests;
