//! `palyra-discord` connects one Discord server to a Palyra cluster. It only dials out, and acts with each person's own
//! token.
//!
//! [`gateway`] receives interactions, [`interactions`] admits them, and [`tasks`] and [`approvals`] do the work through
//! [`rest`]. The program may be killed at any time: it continues from [`store`], and repeats no task or message.

mod access;
mod approvals;
mod config;
mod gateway;
mod interactions;
mod rest;
mod store;
mod tasks;
mod text;

use std::io::Write as _;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use clap::{Parser, Subcommand};
use palyra_client::{Class, Client, Error, wall_ms};
use serde_json::Value;
use tokio::signal::unix::{SignalKind, signal};

use crate::config::{Config, People};
use crate::rest::{Answer, Rest, items, string};
use crate::store::Store;

type Result<T> = std::result::Result<T, Error>;

/// The time from which Discord's ids count, in milliseconds since 1970. An id has its time above its lowest 22 bits.
const DISCORD_EPOCH_MS: u64 = 1_420_070_400_000;

/// Starts Palyra tasks from Discord, and shows approvals there
#[derive(Parser)]
#[command(name = "palyra-discord", version = palyra_version::FULL)]
struct Options {
    /// The configuration file
    #[arg(
        short,
        long,
        global = true,
        value_name = "FILE",
        default_value = "/etc/palyra/discord/discord.toml"
    )]
    config: PathBuf,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Subcommand)]
enum Verb {
    /// Connect to Discord, and serve until stopped
    Run,
    /// Check the configuration, each person's token, and the bot's access to Discord
    Check,
}

/// The shared state of a running bridge.
struct Bridge {
    config: Config,
    rest: Rest,
    store: Store,
    people: People,
    application: String,
    /// The bot's user id.
    bot: String,
}

impl Bridge {
    fn client(&self, user: &str) -> Result<Client> {
        self.people.client(&self.config, user)
    }

    /// Posts a message once, and returns its id. The caller must record that id before its next `await`. The first line
    /// must identify the message, and contain no untrusted text.
    async fn post(&self, channel: &str, nonce: &str, mut body: Value) -> Answer<String> {
        let path = format!("/channels/{channel}/messages");
        let mut posted = self.post_unless_there(&path, nonce, body.clone()).await;
        if let Some(failure) = posted.as_ref().err().filter(|it| it.status == 400) {
            // One text that Discord's filters block must not stop the messages after it.
            log(&format!("posting without the text in {channel}: {failure}"));
            let content = format!(
                "{}\nDiscord refused this text. Use Palyra's console.",
                heading(&body)
            );
            body = rest::message(&content, &[]);
            posted = self.post_unless_there(&path, nonce, body.clone()).await;
        }
        // An earlier attempt may have posted older content.
        if let Some(old) = posted.as_ref().ok().filter(|it| it["content"] != body["content"]) {
            let path = format!("{path}/{}", string(&old["id"]));
            let _ = self.rest.call("PATCH", &path, &body).await;
        }
        self.store.state().sending.remove(nonce);
        posted.map(|message| string(&message["id"]).to_owned())
    }

    /// Discord drops a repeated nonce for only a few minutes. So after an attempt with an unknown outcome, the bridge
    /// first looks in the channel for its own message with the same first line.
    async fn post_unless_there(&self, path: &str, nonce: &str, mut body: Value) -> Answer {
        (body["nonce"], body["enforce_nonce"]) = (nonce.into(), true.into());
        let mut backoff = Backoff::default();
        loop {
            let first_attempt = self.store.state().sending.get(nonce).copied();
            if let Some(at) = first_attempt {
                // The margin covers a difference between the clocks.
                let after = at.saturating_sub(DISCORD_EPOCH_MS + 60_000) << 22;
                let query = format!("{path}?after={after}&limit=100");
                let recent = self
                    .rest
                    .call("GET", &query, &Value::Null)
                    .await
                    .unwrap_or_default();
                let mut own = items(&recent)
                    .iter()
                    .filter(|it| it["author"]["id"] == self.bot.as_str());
                if let Some(found) = own.find(|it| heading(it) == heading(&body)) {
                    return Ok(found.clone());
                }
            } else {
                self.store.state().sending.insert(nonce.to_owned(), wall_ms());
                self.store.save().await;
            }
            match self.rest.once("POST", path, &body).await {
                Err(failure) if failure.is_temporary() => backoff.wait(&failure.to_string()).await,
                answer => return answer,
            }
        }
    }
}

fn heading(message: &Value) -> &str {
    string(&message["content"]).lines().next().unwrap_or_default()
}

/// Waits between attempts: a second at first, and at most about a minute.
#[derive(Default)]
struct Backoff {
    failures: u32,
}

impl Backoff {
    async fn wait(&mut self, cause: &str) {
        let delay = Duration::from_secs(1 << self.failures.min(6));
        self.failures += 1;
        log(&format!("{cause}; retrying in {delay:?}"));
        tokio::time::sleep(delay).await;
    }
}

/// Whether a call to the cluster may succeed later.
fn is_temporary(error: &Error) -> bool {
    error.retryable
        || matches!(
            error.class,
            Class::Unreachable | Class::Unavailable | Class::Unknown | Class::Stale
        )
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn log(line: &str) {
    let _ = writeln!(std::io::stderr(), "{}", text::line(line));
}

fn say(line: &str) {
    let _ = writeln!(std::io::stdout(), "{}", text::line(line));
}

fn exit(error: &Error) -> ! {
    log(&format!("error: {}", error.message));
    if !error.next.is_empty() {
        log(&format!("next: {}", error.next));
    }
    std::process::exit(error.exit_code().into())
}

async fn run(config: Config) -> Result<()> {
    let (rest, store) = (Rest::new(&config)?, Store::open(&config.state_dir)?);
    let mut backoff = Backoff::default();
    let (application, bot) = loop {
        match access::identify(&rest).await {
            Err(error) if is_temporary(&error) => backoff.wait(&error.message).await,
            found => break found?,
        }
    };
    if config.tasks.is_some() {
        let path = format!("/applications/{application}/guilds/{}/commands", config.server);
        let added = rest.call("POST", &path, &interactions::command()).await;
        added.map_err(|failure| {
            failure.explain("add /task to the server", &access::invitation(&application))
        })?;
    }
    let people = People::default();
    let bridge = Arc::new(Bridge {
        config,
        rest,
        store,
        people,
        application,
        bot,
    });
    let unfinished = bridge.store.state().requests.clone();
    for request in unfinished.into_values() {
        tokio::spawn(interactions::carry_out(bridge.clone(), request));
    }
    for index in 0..bridge.config.approvals.len() {
        tokio::spawn(approvals::watch(bridge.clone(), index));
    }
    Err(gateway::run(&bridge).await)
}

async fn terminated() {
    match signal(SignalKind::terminate()) {
        Ok(mut signals) => drop(signals.recv().await),
        Err(_) => std::future::pending().await,
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    // Without this, a panic would end only one task, and leave a channel silently out of date.
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        std::process::exit(1);
    }));
    let options = Options::parse();
    let config = Config::load(&options.config).unwrap_or_else(|error| exit(&error));
    let outcome = match options.verb {
        Verb::Check => Box::pin(access::check(&config)).await,
        Verb::Run => tokio::select! {
            outcome = Box::pin(run(config)) => outcome,
            () = terminated() => Ok(()),
        },
    };
    if let Err(error) = outcome {
        exit(&error);
    }
    // Dropping the runtime would cancel its tasks one by one, and the others would see that as a failure.
    std::process::exit(0);
}
