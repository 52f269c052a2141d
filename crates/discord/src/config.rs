//! The configuration file ([`Config`]), and each person's client of the cluster ([`People`]).
//!
//! The bridge has no credential of its own. Token files are read again at each use, so a token can be replaced or
//! deleted without a restart.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use hyper::Uri;
use palyra_client::{ApiTrust, Class, Client, ConnectOptions, DEFAULT_TIMEOUT, Endpoints, Error, Token};
use palyra_proto::dispatch::v1::InvokeRequest;
use palyra_proto::run::v1::{Limits, StartRequest};
use palyra_proto::task::v1::{MemoryTool, TaskTool};
use serde::{Deserialize, Deserializer, de};

use crate::{Result, locked};

/// The default port of a replica's HTTP listener.
const API_PORT: u16 = 7440;
/// The longest address of the console. Links to it must fit into every message.
const CONSOLE_MAX: usize = 100;
const SUBJECTS: [&str; 5] = ["grant", "schedule", "rollout", "pairing", "connection"];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Config {
    pub(crate) bot_token_file: PathBuf,
    #[serde(alias = "guild", deserialize_with = "id")]
    pub(crate) server: String,
    #[serde(default)]
    pub(crate) state_dir: PathBuf,
    #[serde(default = "discord_api")]
    pub(crate) api: String,
    pub(crate) cluster: Cluster,
    pub(crate) tasks: Option<Tasks>,
    /// Each person's token file, by Discord user id.
    pub(crate) users: BTreeMap<String, PathBuf>,
    #[serde(default)]
    pub(crate) approvals: Vec<Channel>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Cluster {
    endpoints: Vec<String>,
    ca_file: Option<PathBuf>,
    /// After loading, the console's root without a final slash.
    #[serde(default)]
    pub(crate) console: String,
}

/// The settings of the tasks that `/task` starts.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Tasks {
    pub(crate) model: String,
    pub(crate) instructions: String,
    pub(crate) project: String,
    pub(crate) max_turns: u32,
    capabilities: Vec<String>,
    tools: Vec<String>,
    network: bool,
    memory: bool,
}

/// A channel that shows approvals.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Channel {
    #[serde(deserialize_with = "id")]
    pub(crate) channel: String,
    /// The user whose token reads the approvals.
    #[serde(deserialize_with = "id")]
    pub(crate) read_as: String,
    #[serde(default)]
    pub(crate) buttons: bool,
    #[serde(default = "all_subjects")]
    pub(crate) subjects: Vec<String>,
}

fn discord_api() -> String {
    "https://discord.com/api/v10".to_owned()
}

fn all_subjects() -> Vec<String> {
    // A channel approves connections only if it names that subject.
    SUBJECTS.map(str::to_owned)[..4].to_vec()
}

fn parse_id(text: &str) -> std::result::Result<String, String> {
    let id = text.trim().parse::<u64>().map(|id| id.to_string());
    id.map_err(|_| format!("{text:?} is not a Discord id; turn on Developer Mode in Discord and use Copy ID"))
}

/// Accepts an id with or without quotes.
fn id<'de, D: Deserializer<'de>>(source: D) -> std::result::Result<String, D::Error> {
    match toml::Value::deserialize(source)? {
        toml::Value::String(text) => parse_id(&text),
        other => parse_id(&other.to_string()),
    }
    .map_err(de::Error::custom)
}

fn https(key: &str, url: &str) -> std::result::Result<String, String> {
    let url = url.trim().trim_end_matches('/');
    match url.parse::<Uri>() {
        Ok(uri) if uri.scheme_str() == Some("https") && !url.contains(['?', '#', '@', '`']) => {
            Ok(url.to_owned())
        }
        _ => Err(format!("{key} = {url:?} is not of the form https://HOST:PORT")),
    }
}

/// Reads a text file that the configuration names.
pub(crate) fn read(path: &Path) -> Result<String> {
    palyra_host::text::read(path).map_err(|error| {
        let path = path.display();
        Error::local(
            Class::Invalid,
            format!("cannot read {path}: {error}"),
            format!("ls -l {path}"),
        )
    })
}

impl Config {
    /// Reads and checks the file at `path`. Relative paths in it start at its directory.
    pub(crate) fn load(path: &Path) -> Result<Config> {
        let (text, name) = (read(path)?, path.display());
        let wrong = |message: String| {
            let next = format!("correct the file, then: palyra-discord check --config {name}");
            Error::local(Class::Invalid, format!("{name}: {message}"), next)
        };
        let mut config: Config = toml::from_str(&text).map_err(|error: toml::de::Error| {
            let before = error.span().and_then(|span| text.get(..span.start));
            let line = before.unwrap_or_default().matches('\n').count() + 1;
            let cause = palyra_host::text::explain(error.message(), &text, error.span());
            wrong(format!("line {line}: {cause}"))
        })?;
        let endpoints = Endpoints::usual(&config.cluster.endpoints, API_PORT);
        let endpoints = endpoints.map_err(|error| wrong(format!("cluster.endpoints: {}", error.message)))?;
        config.cluster.endpoints = endpoints.as_slice().to_vec();
        config
            .resolve(palyra_host::files::folder_of(path))
            .map_err(wrong)?;
        config.check().map_err(wrong)?;
        Ok(config)
    }

    fn resolve(&mut self, directory: &Path) -> std::result::Result<(), String> {
        if self.state_dir.as_os_str().is_empty() {
            self.state_dir = std::env::var_os("STATE_DIRECTORY").map_or("state".into(), PathBuf::from);
        }
        for (user, file) in std::mem::take(&mut self.users) {
            if file.to_string_lossy().starts_with("palyra_") && !directory.join(&file).exists() {
                return Err(format!(
                    "the user {user} has a token; save it in a file, and name that file"
                ));
            }
            self.users.insert(parse_id(&user)?, directory.join(file));
        }
        let paths = [&mut self.bot_token_file, &mut self.state_dir];
        for path in paths.into_iter().chain(&mut self.cluster.ca_file) {
            *path = directory.join(&*path);
        }
        self.api = https("api", &self.api)?;
        if self.cluster.console.is_empty() {
            self.cluster.console = format!("https://{}", self.cluster.endpoints[0]);
        }
        let console = https("cluster.console", &self.cluster.console)?;
        self.cluster.console = format!("{}/console", console.strip_suffix("/console").unwrap_or(&console));
        for subject in self.approvals.iter_mut().flat_map(|it| &mut it.subjects) {
            *subject = subject.trim().to_lowercase();
        }
        Ok(())
    }

    fn check(&self) -> std::result::Result<(), String> {
        if self.cluster.console.len() > CONSOLE_MAX {
            return Err(format!("cluster.console is longer than {CONSOLE_MAX} characters"));
        }
        if self.users.is_empty() || (self.tasks.is_none() && self.approvals.is_empty()) {
            return Err("it needs a line in [users], and [tasks] or [[approvals]]".to_owned());
        }
        if let Some(tasks) = &self.tasks {
            if tasks.model.trim().is_empty() {
                return Err("[tasks] needs a model; `palyra provider ls` lists them".to_owned());
            }
            if let Some(name) = tasks.capabilities.iter().find(|it| !it.contains([':', '/'])) {
                return Err(format!(
                    "the capability {name:?} names no node; write \"NODE:{name}\""
                ));
            }
            if tasks.network && tasks.tools.is_empty() {
                return Err("tasks.network applies only to tasks.tools, which is empty".to_owned());
            }
        }
        for (at, it) in self.approvals.iter().enumerate() {
            let (channel, user) = (&it.channel, &it.read_as);
            if !self.users.contains_key(user) {
                return Err(format!(
                    "the channel {channel} has read_as = {user}, who is not in [users]"
                ));
            }
            if self.approvals[..at].iter().any(|other| other.channel == *channel) {
                return Err(format!("the channel {channel} is in [[approvals]] twice"));
            }
            if it.subjects.is_empty() || it.subjects.iter().any(|it| !SUBJECTS.contains(&it.as_str())) {
                return Err(format!(
                    "the subjects of the channel {channel} must be some of {SUBJECTS:?}"
                ));
            }
        }
        Ok(())
    }
}

impl Tasks {
    pub(crate) fn tools(&self) -> Vec<TaskTool> {
        let pairs = self
            .capabilities
            .iter()
            .filter_map(|it| it.rsplit_once([':', '/']));
        let jobs = pairs.map(|(node, capability)| TaskTool {
            job: Some(InvokeRequest {
                device_id: node.trim().to_owned(),
                capability: capability.trim().to_owned(),
                ..Default::default()
            }),
            ..Default::default()
        });
        let runs = self.tools.iter().map(|tool| TaskTool {
            run: Some(StartRequest {
                tool: tool.trim().to_owned(),
                limits: self.network.then(|| Limits {
                    network: true,
                    ..Default::default()
                }),
                ..Default::default()
            }),
            ..Default::default()
        });
        let memory = self.memory.then(|| TaskTool {
            memory: Some(MemoryTool::default()),
            ..Default::default()
        });
        jobs.chain(runs).chain(memory).collect()
    }
}

/// The clients of the people in the configuration.
#[derive(Default)]
pub(crate) struct People {
    /// By user id: the content of the token file, and the client that uses it.
    clients: Mutex<BTreeMap<String, (String, Client)>>,
}

impl People {
    /// Returns a client that acts with the token that is now in the file of `user`.
    pub(crate) fn client(&self, config: &Config, user: &str) -> Result<Client> {
        let unknown = || Error::local(Class::Denied, format!("the user {user} is not in [users]"), "");
        let file = config.users.get(user).ok_or_else(unknown)?;
        let text = read(file)?;
        let mut clients = locked(&self.clients);
        if let Some((_, client)) = clients.get(user).filter(|(known, _)| *known == text) {
            return Ok(client.clone());
        }
        let token = Token::parse(&text).map_err(|error| {
            let next = format!(
                "palyra token create discord --allow read,results,jobs,runs,models,approve -o name > {}",
                file.display()
            );
            Error::local(
                Class::Denied,
                format!("{}: {}", file.display(), error.message),
                next,
            )
        })?;
        let mut trust = ApiTrust::new(config.cluster.ca_file.is_none());
        if let Some(path) = &config.cluster.ca_file {
            trust.add(&read(path)?, &path.display().to_string())?;
        }
        let endpoints = Endpoints::usual(&config.cluster.endpoints, API_PORT)?;
        let client = Client::with_token(token, trust, &endpoints, ConnectOptions::default())?;
        let client = client.with_timeout(DEFAULT_TIMEOUT);
        clients.insert(user.to_owned(), (text, client.clone()));
        Ok(client)
    }
}
