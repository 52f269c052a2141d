//! [`Capability`]: an operation that the control plane may run on this node. Loaded from TOML files.
//!
//! The agent and the root runner both load definitions with this crate, and run their programs with [`exec`].
//!
//! Invariants: a loaded capability has a valid name, an executable program, and numbers within the limits below;
//! unknown keys are rejected, so a typo never widens what is allowed.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod builtin;
pub mod choices;
pub mod exec;
mod files;
pub mod health;
mod load;
pub mod log;
mod mcp;
pub mod measure;
mod mentions;
mod outcome;
mod params;
pub mod port;
pub mod probe;
mod program;
pub mod reboot;
mod retry;
mod review;
pub mod standard;
mod stop;
pub mod sys;
#[cfg(test)]
mod testing;
pub mod text;

use std::path::{Path, PathBuf};
use std::time::Duration;

use palyra_host::schema::InputSchema;
use palyra_types::limits;
use serde::Deserialize;
use toml::Spanned;

use program::{find_folder, find_program};

pub use palyra_host::duration::parse as parse_duration;

pub use builtin::builtins;
pub use builtin::{long, reload};
pub use files::{COPIED, Directory, FILE_GET, FILE_PUT, FileSpec, Files};
pub use load::{Fault, invalid, load, load_usable};
pub use mcp::McpServer;
pub use measure::MEASURE;
pub use mentions::mentions;
pub use outcome::{Outcome, Sent, StoredResult};
pub use params::Params;
pub use port::{Port, parse_address};
pub use program::{give_settings, look_up};
pub use review::{Reviewed, review_entries};
pub use standard::standard_call;
pub use stop::{Stop, deadline_in, stopped};

/// The name of the capability that ships with the agent and that the owner switches on; see [`Action::OpenUrl`].
pub const OPEN_URL: &str = "desktop.open_url";
/// The name of the built-in capability that reloads the capability files.
pub const RELOAD: &str = "system.reload";
/// The name of the built-in capability that upgrades the agent.
pub const UPGRADE: &str = "agent.upgrade";
/// The agent and the root runner both read the `.toml` files in this directory.
pub const DEFINITIONS: &str = "/etc/palyra/capabilities.d";
/// The maximum number of capabilities on one node, including built-in ones.
pub const MAX_CAPABILITIES: usize = limits::CAPABILITIES;
/// The longest name, in characters.
pub const MAX_NAME: usize = limits::SHORT_NAME_MAX;
/// The longest description, in bytes.
pub const MAX_DESCRIPTION: usize = limits::DESCRIPTION_MAX;
/// The longest timeout.
pub const MAX_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// The default timeout.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// The default timeout of a capability that reboots the machine.
const REBOOT_TIMEOUT: Duration = Duration::from_secs(600);
/// The default timeout of [`OPEN_URL`], which is the time that the person has to answer.
const CONSENT_TIMEOUT: Duration = Duration::from_secs(120);
/// The maximum number of concurrent jobs of one capability.
pub const MAX_CONCURRENCY: u32 = 64;
/// The maximum number of jobs queued for one capability.
pub const MAX_QUEUE: u32 = limits::OPEN_PER_DEVICE;
/// The maximum number of attempts of one job.
pub const MAX_ATTEMPTS: u32 = limits::DELIVERIES;
/// The maximum backoff before the second attempt.
const MAX_BACKOFF: Duration = Duration::from_secs(3600);
/// The default backoff before the second attempt.
const DEFAULT_BACKOFF: Duration = Duration::from_secs(1);
/// The default time between SIGTERM and SIGKILL.
const DEFAULT_GRACE: Duration = Duration::from_secs(2);
/// The maximum time between SIGTERM and SIGKILL. A cancellation must complete within a minute.
pub const MAX_GRACE: Duration = Duration::from_secs(30);
const MAX_RETRY_ON: usize = limits::RETRY_ON;
/// The largest result that the control plane accepts, in bytes. Also the default of `max_output`.
pub const MAX_OUTPUT: usize = limits::PAYLOAD;
/// The largest capability file, in bytes.
const MAX_FILE: u64 = 256 * 1024;
const MAX_ARGS: usize = 64;
const MAX_ENV: usize = 64;
/// The input schemas of the built-in capabilities, as compact JSON.
const NO_INPUT: &str = r#"{"type":"object","properties":{},"additionalProperties":false}"#;
const URL_INPUT: &str = concat!(
    r#"{"type":"object","properties":{"url":{"type":"string","description":"An http or https URL"}},"#,
    r#""required":["url"],"additionalProperties":false}"#
);

/// Whether a job is safe to run more than once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, strum::IntoStaticStr)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum Effect {
    /// The job may be run again after a lost session.
    Idempotent,
    /// The job must never run twice.
    Once,
}

impl Effect {
    /// The name used on the wire: `idempotent` or `once`.
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// The code that a capability runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// A function built into the agent.
    Builtin(Builtin),
    /// An external program.
    Program(Program),
    /// Opens a web page in the local user's browser, always with their consent.
    OpenUrl,
    /// [`FILE_GET`] or [`FILE_PUT`].
    Copy {
        /// Whether it is [`FILE_PUT`].
        writes: bool,
        /// The directories that the owner has listed; at least one.
        directories: Vec<Directory>,
    },
    /// A `[[port]]` entry.
    Port(Port),
    /// A `[[check]]` entry with `http` or `tcp`.
    Probe(probe::Probe),
    /// An `[[mcp]]` entry. It is not offered itself: the capabilities of its tools take their options from it.
    McpServer(McpServer),
    /// A call of one tool of an MCP server.
    McpTool {
        /// The server's name in the capability file.
        server: String,
        /// The server's name for the tool.
        tool: String,
    },
}

/// The capabilities that every node has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Builtin {
    /// Returns its input.
    Echo,
    /// Reports load, memory, disk and uptime.
    SystemHealth,
    /// Reports the node's identity and the replica that it is connected to.
    SystemIdentity,
    /// Reads the capability files again.
    SystemReload,
    /// Replaces the agent with another signed version.
    AgentUpgrade,
    /// Installs a bundle.
    BundleInstall,
    /// Goes back to the kept version of a bundle.
    BundleRollback,
    /// Removes a bundle.
    BundleRemove,
}

/// How to run a program.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Program {
    /// The program's absolute path.
    pub path: PathBuf,
    /// The command-line arguments.
    pub args: Vec<String>,
    /// The absolute path of the working directory. Default: the data directory.
    pub working_dir: Option<PathBuf>,
    /// The names of the environment variables passed on from the agent.
    pub env: Vec<String>,
    /// The paths that the program never executes, so that [`FILE_PUT`] may write them.
    pub data_paths: Vec<PathBuf>,
    /// For a program of a bundle with settings: their file, which it finds in `PALYRA_SETTINGS`.
    pub settings: Option<PathBuf>,
}

/// The user as whom the root runner starts a program, and where the runner finds its definition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunAs {
    /// The user's name.
    pub name: String,
    /// The capability file with the entry.
    pub file: PathBuf,
    /// The name and the manifest's digest of the bundle that has the file.
    pub bundle: Option<(String, String)>,
}

/// The control plane's retry policy for an idempotent capability.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Retry {
    /// The total number of attempts. 0 disables retries, but a job is still redelivered if its session is lost.
    pub attempts: u32,
    /// The delay before the second attempt. It doubles for each further attempt.
    pub backoff: Duration,
    /// What triggers a retry: error codes, `session_lost`, or `failed` for any failure. Empty means transient errors.
    pub on: Vec<String>,
}

/// An operation that this node runs on request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Capability {
    /// The name: 1 to [`MAX_NAME`] characters of `a-z 0-9 . _ -`, starting with a letter.
    pub name: String,
    /// A human-readable description.
    pub description: String,
    /// The JSON Schema of a job's input, as compact JSON text. Empty: none.
    pub input_schema: String,
    /// Whether a job is safe to run more than once.
    pub effect: Effect,
    /// The time limit for one run.
    pub timeout: Duration,
    /// The maximum number of concurrent jobs.
    pub concurrency: u32,
    /// The maximum number of queued jobs. 0 selects the node's limit.
    pub queue_limit: u32,
    /// The retry policy.
    pub retry: Retry,
    /// The time between SIGTERM and SIGKILL when a job is stopped.
    pub grace: Duration,
    /// Whether a user on this machine must allow each run.
    pub local_mediation: bool,
    /// Whether the program reboots the machine. The job then succeeds when the agent starts after that reboot.
    pub reboots: bool,
    /// The maximum size of the output, in bytes.
    pub max_output: usize,
    /// Whether the program's output is always text, even if it looks like JSON.
    pub prints_text: bool,
    /// The files that a job takes and produces.
    pub files: Files,
    /// The built-in function or program to run.
    pub action: Action,
    /// The rules for a job's input. `None`: the program gets any input.
    pub params: Option<Params>,
    /// Set if the root runner starts the program.
    pub user: Option<RunAs>,
    /// Whether a timeout, a cancellation or a shutdown may stop the program.
    pub interruptible: bool,
    /// The interval of a health check. `None` for a capability that the cluster can invoke.
    pub every: Option<Duration>,
}

impl Capability {
    /// Enforces the parameters. Returns `program` as it runs with this input, and its standard input.
    pub fn bind(&self, program: &Program, input: &[u8]) -> Result<(Program, Vec<u8>), String> {
        match &self.params {
            Some(params) => params
                .bind(program, input)
                .map_err(|why| format!("{} did not run: {why}", self.name)),
            None => Ok((program.clone(), input.to_vec())),
        }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    #[serde(default)]
    capability: Vec<Spanned<Entry>>,
    #[serde(default)]
    mcp: Vec<Spanned<mcp::ServerEntry>>,
    #[serde(default)]
    check: Vec<Spanned<health::CheckEntry>>,
    #[serde(default)]
    port: Vec<Spanned<port::PortEntry>>,
}

/// How the agent reads a program's standard output.
#[derive(PartialEq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum OutputFormat {
    /// As JSON if it is JSON, and otherwise as text.
    Auto,
    Text,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    builtin: Option<String>,
    name: Option<String>,
    program: Option<PathBuf>,
    #[serde(default)]
    args: Vec<String>,
    #[serde(default)]
    description: String,
    #[serde(default)]
    input_schema: InputSchema,
    effect: Option<Effect>,
    timeout: Option<String>,
    concurrency: Option<u32>,
    working_dir: Option<PathBuf>,
    #[serde(default)]
    env: Vec<String>,
    #[serde(default)]
    data_paths: Vec<PathBuf>,
    local_mediation: Option<bool>,
    #[serde(default)]
    reboots: bool,
    max_output: Option<usize>,
    output: Option<OutputFormat>,
    queue_limit: Option<u32>,
    attempts: Option<u32>,
    backoff: Option<String>,
    retry_on: Option<Vec<String>>,
    grace: Option<String>,
    #[serde(default)]
    input_files: Vec<files::FileEntry>,
    #[serde(default)]
    output_files: Vec<files::FileEntry>,
    #[serde(default)]
    directories: Vec<PathBuf>,
    max_size: Option<files::Size>,
    params: Option<Params>,
    user: Option<String>,
    interruptible: Option<bool>,
    #[serde(default)]
    units: Vec<String>,
    #[serde(skip)]
    check: Option<Box<health::CheckEntry>>,
    #[serde(skip)]
    mcp: Option<mcp::Keys>,
    #[serde(skip)]
    port: Option<Box<port::PortEntry>>,
}

/// Builds the capability for an entry of any kind in `file`.
fn check(mut entry: Entry, file: &Path) -> Result<Capability, String> {
    if let Some(port) = entry.port {
        return port.check();
    }
    if let Some(check) = entry.check {
        return check.check(file);
    }
    match entry.builtin.take().as_deref() {
        None => check_program(entry, file),
        Some(builtin @ (FILE_GET | FILE_PUT)) => files::copying(entry, builtin),
        Some(OPEN_URL) => check_open_url(entry),
        Some(other) => check_program(standard::expand(entry, other)?, file),
    }
}

fn check_open_url(mut entry: Entry) -> std::result::Result<Capability, String> {
    if entry.local_mediation.take() == Some(false) {
        return Err(format!(
            "{OPEN_URL} always asks the person at the machine: remove `local_mediation`"
        ));
    }
    let timeout = check_timeout(entry.timeout.take().as_deref(), CONSENT_TIMEOUT)?;
    entry.name.take_if(|name| name == OPEN_URL);
    entry.effect.take_if(|effect| *effect == Effect::Once);
    if entry != Entry::default() {
        return Err("an entry with `builtin` can set only `timeout`: remove the other keys".to_owned());
    }
    Ok(Capability {
        input_schema: URL_INPUT.to_owned(),
        effect: Effect::Once,
        timeout,
        concurrency: 1,
        local_mediation: true,
        action: Action::OpenUrl,
        ..builtin::make(OPEN_URL, "opens a web page in the browser", Builtin::Echo)
    })
}

fn check_timeout(text: Option<&str>, default: Duration) -> std::result::Result<Duration, String> {
    let timeout = text.map_or(Ok(default), parse_duration)?;
    if timeout.is_zero() || timeout > MAX_TIMEOUT {
        return Err("`timeout` must be between 1ms and 24h".to_owned());
    }
    Ok(timeout)
}

/// Refuses keys that cannot take effect together.
fn check_combination(entry: &Entry) -> Result<(), String> {
    let rules = [
        (
            entry.reboots && entry.effect != Some(Effect::Once),
            "a capability with `reboots = true` must have `effect = \"once\"`",
        ),
        (
            entry.params.is_some() && !entry.input_schema.is_none(),
            "`params` yield the schema: remove `input_schema`",
        ),
        (
            entry.user.is_some() && !entry.output_files.is_empty(),
            "a capability with `user` cannot have `output_files`",
        ),
        (
            entry.interruptible == Some(false) && entry.user.is_none(),
            "`interruptible = false` needs `user`",
        ),
        (
            !entry.units.is_empty(),
            "`units` needs a `builtin` such as \"service.restart\"",
        ),
    ];
    rules
        .into_iter()
        .find(|rule| rule.0)
        .map_or(Ok(()), |rule| Err(rule.1.to_owned()))
}

fn check_program(mut entry: Entry, file: &Path) -> std::result::Result<Capability, String> {
    let name = entry.name.take().ok_or("missing field `name`")?;
    let program = entry.program.take().ok_or_else(|| match name.as_str() {
        OPEN_URL => {
            format!("missing field `program`; for the shipped capability, write builtin = {OPEN_URL:?}")
        }
        _ => "missing field `program`".to_owned(),
    })?;
    let effect = entry.effect.ok_or("missing field `effect`")?;
    check_name(&name)?;
    check_texts(&entry)?;
    check_combination(&entry)?;
    let default = if entry.reboots {
        REBOOT_TIMEOUT
    } else {
        DEFAULT_TIMEOUT
    };
    let timeout = check_timeout(entry.timeout.as_deref(), default)?;
    let concurrency = entry.concurrency.unwrap_or(1);
    if !(1..=MAX_CONCURRENCY).contains(&concurrency) {
        return Err(format!("`concurrency` must be between 1 and {MAX_CONCURRENCY}"));
    }
    let queue_limit = entry.queue_limit.unwrap_or_default();
    if entry.queue_limit == Some(0) || queue_limit > MAX_QUEUE {
        return Err(format!("`queue_limit` must be between 1 and {MAX_QUEUE}"));
    }
    let retry = retry::check(&entry)?;
    let grace = entry.grace.as_deref().map_or(Ok(DEFAULT_GRACE), parse_duration)?;
    if grace > MAX_GRACE {
        return Err("`grace` must be at most 30s".to_owned());
    }
    let max_output = entry.max_output.unwrap_or(MAX_OUTPUT);
    if !(1..=MAX_OUTPUT).contains(&max_output) {
        return Err(format!("`max_output` must be between 1 and {MAX_OUTPUT} bytes"));
    }
    let folder = palyra_host::files::folder_of(file);
    let schema = entry.params.as_ref().map(|it| it.schema(&entry.args));
    let action = action(&mut entry, &name, program, folder)?;
    Ok(Capability {
        files: files::of_program(&mut entry)?,
        name,
        description: entry.description,
        input_schema: schema.unwrap_or_else(|| entry.input_schema.load(folder))?,
        effect,
        timeout,
        concurrency,
        queue_limit,
        retry,
        grace,
        local_mediation: entry.local_mediation.unwrap_or_default(),
        reboots: entry.reboots,
        max_output,
        prints_text: entry.output == Some(OutputFormat::Text),
        action,
        params: entry.params,
        user: entry.user.map(|name| RunAs {
            name,
            file: file.to_owned(),
            bundle: None,
        }),
        interruptible: entry.interruptible.unwrap_or(true),
        every: None,
    })
}

/// Takes the command out of an entry. Relative paths start at `folder`.
fn action(
    entry: &mut Entry,
    name: &str,
    path: PathBuf,
    folder: &Path,
) -> std::result::Result<Action, String> {
    let mut program = Program {
        settings: None,
        path,
        args: std::mem::take(&mut entry.args),
        working_dir: entry.working_dir.take(),
        env: std::mem::take(&mut entry.env),
        data_paths: std::mem::take(&mut entry.data_paths),
    };
    if let Some(keys) = entry.mcp.take() {
        return keys.action(name, program, folder);
    }
    // The agent's user may not see what another user can run. The runner checks those paths.
    let is_hidden = |path: &Path| entry.user.is_some() && path.is_absolute() && path.try_exists().is_err();
    if !is_hidden(&program.path) {
        program.path = find_program(&program.path, folder)?;
    }
    crate::sys::program::check_arguments(&program.path, &program.args)?;
    if entry.grace.is_some() && !crate::sys::HAS_SIGNALS {
        return Err("`grace` has no effect on Windows, which ends a program at once; remove it".to_owned());
    }
    program.working_dir = program
        .working_dir
        .map(|dir| {
            if is_hidden(&dir) {
                Ok(dir)
            } else {
                find_folder(&dir, folder)
            }
        })
        .transpose()?;
    Ok(Action::Program(program))
}

/// Validates the description, arguments and environment names.
fn check_texts(entry: &Entry) -> std::result::Result<(), String> {
    if entry.description.len() > MAX_DESCRIPTION {
        return Err(format!("`description` has more than {MAX_DESCRIPTION} bytes"));
    }
    if entry.description.chars().any(char::is_control) {
        return Err("`description` must be one line".to_owned());
    }
    if entry.args.len() > MAX_ARGS || entry.env.len() > MAX_ENV {
        return Err(format!("more than {MAX_ARGS} `args` or {MAX_ENV} `env` names"));
    }
    if let Some(bad) = entry
        .env
        .iter()
        .find(|name| name.is_empty() || name.contains(['=', '\0']))
    {
        return Err(format!(
            "{bad:?} in `env` is not a variable name; list names without values"
        ));
    }
    if entry.args.iter().any(|arg| arg.contains('\0')) {
        return Err("an argument holds a NUL character".to_owned());
    }
    Ok(())
}

fn check_name(name: &str) -> std::result::Result<(), String> {
    let well_formed = name.len() <= MAX_NAME
        && name.starts_with(|first: char| first.is_ascii_lowercase())
        && name
            .chars()
            .all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || matches!(c, '.' | '_' | '-'));
    if well_formed {
        return Ok(());
    }
    Err(format!(
        "{name:?} is not a valid capability name: use 1 to {MAX_NAME} of a-z 0-9 . _ -, beginning with a letter"
    ))
}

#[cfg(test)]
#[cfg(unix)]
mod tests;
