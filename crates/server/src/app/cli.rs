//! The `palyrad` command line: parses arguments, starts the runtime, and turns failures into exit codes.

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

use crate::app::{join, offline, startup};
use crate::base::config::{Config, Environment};
use crate::base::exit::{Code, Failure};
use crate::base::logging;
use crate::data_dir::expired_ca;
use crate::services::{recover, reset_time};

/// Runs one replica of a Palyra cluster.
#[derive(Debug, Parser)]
#[command(name = "palyrad", version = palyra_version::FULL, about, disable_help_subcommand = true)]
struct Command {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Runs a replica until it receives SIGTERM or SIGINT.
    ///
    /// SIGHUP reloads the configuration. An environment variable PALYRAD_SECTION_KEY overrides that configuration key.
    #[command(after_help = "Example:\n  palyrad run --config /var/lib/palyra/r1/palyrad.toml")]
    Run(RunArgs),
    /// Adds this machine to a cluster as a replica, using a token from `palyra cluster join-token`.
    #[command(
        after_help = "Example:\n  palyrad join --token-file token --data-dir /var/lib/palyra/r2 --name r2"
    )]
    Join(JoinArgs),
    /// Checks a configuration file, or prints the default configuration.
    #[command(subcommand, after_help = "Example:\n  palyrad config defaults")]
    Config(config::Verb),
    /// Checks a configuration file. Same as `config check`.
    #[command(after_help = "Example:\n  palyrad check-config --config /var/lib/palyra/r1/palyrad.toml")]
    CheckConfig(ConfigFile),
    /// Verifies the journal's hash chain in the data directory of a stopped replica.
    #[command(after_help = "Example:\n  palyrad journal-verify --data-dir /var/lib/palyra/r1 -o json")]
    JournalVerify(JournalVerifyArgs),
    /// Creates a new admin credential when no admin can sign in.
    ///
    /// Run this as root or as the replica's user. The replica and a majority of the cluster must be running. The
    /// journal records who ran the command and on which machine.
    #[command(
        after_help = "Example:\n  palyrad admin-recover --data-dir /var/lib/palyra/r1 --out admin.json"
    )]
    AdminRecover(recover::Args),
    /// Sets the cluster's log time back, after its replicas were started with clocks that were ahead.
    ///
    /// With this command you confirm that this machine's clock is right now. Run it as root or as the replica's user,
    /// on one running replica, or on each replica that refuses to start. It changes nothing if log time is not ahead.
    #[command(after_help = "Example:\n  palyrad reset-time --data-dir /var/lib/palyra/r1")]
    ResetTime(reset_time::Args),
    /// Extends an expired root CA by a year, so that a stopped replica can start again.
    ///
    /// The root keeps its key and name, so nodes and operators still trust it. Run this on each replica that refuses to
    /// start. It changes nothing if the root has not expired.
    #[command(after_help = "Example:\n  palyrad extend-root --data-dir /var/lib/palyra/r1")]
    ExtendRoot {
        /// The data directory of a stopped replica on this machine.
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
    },
    /// Runs a request from `palyra backup restore` or `palyra cluster recover`, read from standard input.
    #[command(hide = true)]
    Offline,
    /// Prints the version.
    #[command(after_help = "Example:\n  palyrad version")]
    Version,
    /// Prints a shell completion script.
    #[command(
        after_help = "Example:\n  palyrad completion bash > ~/.local/share/bash-completion/completions/palyrad"
    )]
    Completion {
        /// The shell to generate the script for.
        shell: Shell,
    },
    /// Writes a manual page for each command.
    #[command(after_help = "Example:\n  palyrad man --dir ~/.local/share/man/man1")]
    Man {
        /// The output directory. It is created if it does not exist.
        #[arg(long, value_name = "DIR")]
        dir: PathBuf,
    },
}

/// The arguments of `palyrad journal-verify`.
#[derive(Debug, Args)]
struct JournalVerifyArgs {
    /// The replica's data directory, or a copy of it.
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// The output format. `json` prints one object with `intact`, `rows`, `first`, `last` and `head`, or with
    /// `broken_at` and `problem`.
    #[arg(short = 'o', long = "output", value_name = "FORMAT")]
    #[arg(default_value = "text", value_parser = ["text", "json"])]
    output: String,
}

#[derive(Debug, Args)]
struct ConfigFile {
    /// The configuration file, usually `palyrad.toml` in the data directory.
    #[arg(long, value_name = "FILE", env = "PALYRAD_CONFIG")]
    config: PathBuf,
}

/// The arguments of `palyrad run`.
#[derive(Debug, Args)]
struct RunArgs {
    #[command(flatten)]
    file: ConfigFile,
    /// The current peer addresses (base port + 4) of the other replicas. Needed only once, after all their addresses
    /// have changed.
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = peer_address)]
    peers: Vec<String>,
    /// Start even if this data directory is older than the other replicas expect (E9116). Use only when all replicas
    /// were restored from copies; otherwise changes can be lost.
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

/// The arguments of `palyrad join`.
#[derive(Debug, Args)]
pub(crate) struct JoinArgs {
    /// The join token. Other users of this machine can see it in the process list, so prefer --token-file.
    #[arg(
        long,
        value_name = "TOKEN",
        conflicts_with = "token_file",
        required_unless_present = "token_file"
    )]
    pub(crate) token: Option<String>,
    /// A file that contains the join token. Use `-` for standard input.
    #[arg(long, value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
    /// The data directory to create. It may already exist if it is empty.
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: PathBuf,
    /// The replica's name. It must match the name that the token was created for.
    #[arg(long, value_name = "NAME")]
    pub(crate) name: String,
    /// Address to listen on.
    #[arg(long, value_name = "HOST", default_value = "127.0.0.1", value_parser = host)]
    pub(crate) listen_host: String,
    /// The first of six ports: HTTP API and console; +1 nodes and operators, +2 enrolment, +3 QUIC (UDP), +4 replicas,
    /// +5 metrics.
    #[arg(long, value_name = "PORT", default_value_t = 7450)]
    pub(crate) base_port: u16,
    /// The host name or address that others use to reach this replica. Default: the listen address.
    #[arg(long, value_name = "HOST", value_parser = host)]
    pub(crate) advertise_host: Option<String>,
    /// A command line that prints the cluster's key encryption key. It becomes kek.command, runs in the data
    /// directory, and the key is not written to disk. Default: the key is stored in kek.key.
    #[arg(long, value_name = "COMMAND")]
    pub(crate) kek_command: Option<String>,
}

/// Parses the command line, runs the command, and returns the exit code.
pub fn main() -> ExitCode {
    forbid_core_dumps();
    let command = Command::parse();
    // Make libraries that use the default rustls provider use the same one as the rest of the process.
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    let done = match command.verb {
        Verb::Run(args) => run(args),
        Verb::Join(args) => with_runtime(|| join::join(args)),
        Verb::Config(verb) => config::run(verb),
        Verb::CheckConfig(file) => config::check(&file.config),
        Verb::JournalVerify(args) => offline::verify_journal(&args.data_dir, args.output == "json"),
        Verb::AdminRecover(args) => with_runtime(|| recover::ask(args)),
        Verb::ResetTime(args) => reset_time::ask(&args),
        Verb::ExtendRoot { data_dir } => expired_ca::extend_roots(&data_dir),
        Verb::Offline => crate::services::backup::answer(),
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
            let message = format!(
                "cannot write to {}: {error}; choose another directory",
                dir.display()
            );
            Failure::new(Code::Precondition, message)
        })?;
    println!("read: man {}", dir.join("palyrad.1").display());
    Ok(())
}

/// Disables core dumps, which would contain keys. Sets both the non-dumpable flag and `RLIMIT_CORE`: the kernel ignores
/// the limit for piped dumps, and `kek.command` inherits only the limit.
fn forbid_core_dumps() {
    let forbidden = setrlimit(Resource::RLIMIT_CORE, 0, 0);
    #[cfg(target_os = "linux")]
    let forbidden = forbidden.and(nix::sys::prctl::set_dumpable(false));
    if let Err(error) = forbidden {
        eprintln!("palyrad: warning: cannot disable core dumps, which would contain keys: {error}");
    }
}

/// Disables transparent huge pages, which cost 50 % more memory and do not speed up writes. They make the allocator's
/// spare memory resident in 2 MiB steps (docs/design/decisions/allocator.md).
fn use_small_pages() {
    #[cfg(target_os = "linux")]
    if let Err(error) = nix::sys::prctl::set_thp_disable(true) {
        tracing::debug!(%error, "cannot disable transparent huge pages");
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
        tracing::warn!("{variable} matches no configuration section and is ignored");
    }
    use_small_pages();
    if let Err(error) = palyra_fault::serve() {
        tracing::warn!(cause = %error, "failpoints are disabled: cannot create a socket at PALYRA_FAILPOINTS");
    }
    let database = startup::Database::default();
    let done = with_runtime(|| startup::run(config, &args.file.config, &database));
    database.close();
    done
}

/// How long the runtime waits for remaining tasks at exit. It is short because they are about to finish.
const LAST_TASKS: Duration = Duration::from_secs(2);

fn with_runtime<F>(work: impl FnOnce() -> F) -> Result<(), Failure>
where
    F: Future<Output = Result<(), Failure>>,
{
    let cores = std::thread::available_parallelism().map_or(2, std::num::NonZero::get);
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    if cores < 2 {
        // Use at least two threads, so that one thread blocked on disk I/O cannot stall all tasks.
        runtime.worker_threads(2);
    }
    let runtime = runtime
        .thread_name("palyrad")
        .enable_all()
        .build()
        .map_err(|error| Failure::new(Code::Internal, format!("cannot start the async runtime: {error}")))?;
    let done = runtime.block_on(work());
    // Any remaining tasks belong to connections whose grace period is over. Drop them before returning.
    runtime.shutdown_timeout(LAST_TASKS);
    done
}

#[cfg(test)]
mod tests;
