//! The `[[mcp]]` entries of a capability file. Each becomes a [`Capability`] with [`Action::McpServer`], which is not
//! offered itself: it is the template for the capabilities of the server's tools.
//!
//! Invariant: the command is looked up at each start of the server, so a missing server does not stop the agent.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

use super::{Action, Capability, Effect, Entry, Program, find_folder, find_program, parse_duration};

/// The longest name of a server. The rest of a capability's name is left for the tool.
const MAX_SERVER_NAME: usize = 24;
/// The maximum number of entries in `tools`.
const MAX_PATTERNS: usize = 128;
/// The default of `start_timeout`. A launcher such as `npx` may have to download the server first.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_START_TIMEOUT: Duration = Duration::from_secs(3600);
/// The default of `grace`. It is longer than a program's, because restarting a server discards its state.
const GRACE: &str = "5s";
const ONE_PROGRAM: &str = "`command` is one program, and its arguments belong in `args`";

/// An `[[mcp]]` entry as written.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ServerEntry {
    name: String,
    #[serde(alias = "program", deserialize_with = "one_program")]
    command: PathBuf,
    #[serde(default)]
    args: Vec<String>,
    #[serde(default)]
    tools: Vec<String>,
    #[serde(default, deserialize_with = "variable_names")]
    env: Vec<String>,
    #[serde(default)]
    data_paths: Vec<PathBuf>,
    working_dir: Option<PathBuf>,
    effect: Option<Effect>,
    timeout: Option<String>,
    start_timeout: Option<String>,
    grace: Option<String>,
    concurrency: Option<u32>,
    queue_limit: Option<u32>,
    local_mediation: Option<bool>,
    max_output: Option<usize>,
    attempts: Option<u32>,
    backoff: Option<String>,
    retry_on: Option<Vec<String>>,
}

/// Other MCP clients take a list here, so the error explains the difference.
fn one_program<'de, D: Deserializer<'de>>(from: D) -> Result<PathBuf, D::Error> {
    PathBuf::deserialize(from).map_err(|_| D::Error::custom(ONE_PROGRAM))
}

/// Other MCP clients take a table of values here, so the error explains the difference.
fn variable_names<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<String>, D::Error> {
    let hint = "`env` lists names, such as [\"PATH\"]; set their values in the agent's environment";
    Vec::deserialize(from).map_err(|_| D::Error::custom(hint))
}

/// The keys that only an `[[mcp]]` entry has.
#[derive(PartialEq)]
pub(super) struct Keys {
    tools: Vec<String>,
    start_timeout: Option<String>,
}

impl From<ServerEntry> for Entry {
    fn from(entry: ServerEntry) -> Entry {
        Entry {
            name: Some(entry.name),
            program: Some(entry.command),
            args: entry.args,
            env: entry.env,
            data_paths: entry.data_paths,
            working_dir: entry.working_dir,
            effect: entry.effect.or(Some(Effect::Once)),
            timeout: entry.timeout,
            grace: entry.grace.or_else(|| Some(GRACE.to_owned())),
            concurrency: entry.concurrency,
            queue_limit: entry.queue_limit,
            local_mediation: entry.local_mediation,
            max_output: entry.max_output,
            attempts: entry.attempts,
            backoff: entry.backoff,
            retry_on: entry.retry_on,
            mcp: Some(Keys {
                tools: entry.tools,
                start_timeout: entry.start_timeout,
            }),
            ..Entry::default()
        }
    }
}

/// How to start an MCP server, and which of its tools to offer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct McpServer {
    /// The command. Its path and working directory are as written in the file.
    pub command: Program,
    /// The directory of the capability file, where relative paths start.
    pub directory: PathBuf,
    /// The tools to offer, by the server's names. `*` matches any text.
    pub tools: Vec<String>,
    /// The time limit for the server to start and list its tools.
    pub start_timeout: Duration,
}

impl McpServer {
    /// Looks up the command and the working directory. The error says why the server cannot be started.
    pub fn program(&self) -> Result<Program, String> {
        let working_dir = self.command.working_dir.as_ref();
        let has_spaces = self.command.path.to_string_lossy().contains(' ');
        let path = find_program(&self.command.path, &self.directory)
            .and_then(|path| crate::sys::program::check_arguments(&path, &self.command.args).map(|()| path));
        let program = Program {
            path: path.map_err(|why| {
                if has_spaces {
                    format!("{why}; {ONE_PROGRAM}")
                } else {
                    why
                }
            })?,
            working_dir: working_dir
                .map(|dir| find_folder(dir, &self.directory))
                .transpose()?,
            ..self.command.clone()
        };
        match program.obstacle() {
            Some(why) => Err(format!("cannot start {}: {why}", program.path.display())),
            None => Ok(program),
        }
    }
}

impl Keys {
    /// Validates the keys and the server's name.
    pub(super) fn action(self, name: &str, command: Program, directory: &Path) -> Result<Action, String> {
        if name.len() > MAX_SERVER_NAME || name.contains('.') {
            return Err(format!(
                "{name:?} is not a valid name for an MCP server: use at most {MAX_SERVER_NAME} characters and no dot"
            ));
        }
        if self.tools.len() > MAX_PATTERNS || self.tools.iter().any(String::is_empty) {
            return Err(format!(
                "`tools` takes at most {MAX_PATTERNS} names or patterns, and none may be empty"
            ));
        }
        let start_timeout = self.start_timeout.as_deref();
        let start_timeout = start_timeout.map_or(Ok(START_TIMEOUT), parse_duration)?;
        if start_timeout.is_zero() || start_timeout > MAX_START_TIMEOUT {
            return Err("`start_timeout` must be between 1ms and 1h".to_owned());
        }
        Ok(Action::McpServer(McpServer {
            command,
            directory: directory.to_path_buf(),
            tools: self.tools,
            start_timeout,
        }))
    }
}

impl Capability {
    /// The server, if this is the template of an `[[mcp]]` entry.
    #[must_use]
    pub fn mcp_server(&self) -> Option<&McpServer> {
        match &self.action {
            Action::McpServer(server) => Some(server),
            _ => None,
        }
    }
}
