//! `palyra provider`: the servers behind the models.

use std::time::Duration;

use clap::{Args, Subcommand};
use palyra_client::{Class, Client};
use palyra_proto::model::v1 as wire;
use serde::Serialize;

use super::{removal, show_change};
use crate::failure::{Failure, Result};
use crate::output::table::{Column, column, text, wide};
use crate::output::time::{millis, parse_limit, span};
use crate::output::{Record, note};
use crate::session::Global;

/// What can be done with providers.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Makes or replaces a provider
    #[command(visible_aliases = ["add", "create"], after_help = "Example:\n  \
        palyra provider set trial --url test --model echo\n  \
        palyra provider set ollama --url http://localhost:11434 --loopback --model m")]
    Set(Box<Set>),
    /// Lists providers in the order in which they are tried
    #[command(visible_alias = "list", after_help = "Example:\n  palyra provider ls")]
    Ls,
    /// Deletes a provider; calls under way go on
    #[command(visible_aliases = ["remove", "delete"], after_help = "Example:\n  palyra provider rm trial")]
    Rm {
        /// The provider
        name: String,
    },
}

/// A provider.
#[derive(Debug, Args)]
pub(crate) struct Set {
    /// What the provider is called
    name: String,
    /// The base URL of an OpenAI-compatible server, or `test` for the built-in one
    #[arg(long)]
    url: String,
    /// A model that it serves, or NAME=UPSTREAM under another name; several
    #[arg(long = "model", value_name = "NAME", required = true, value_delimiter = ',')]
    models: Vec<String>,
    /// The vault's secret with its key, set with --tool provider.NAME; repeat it for further headers
    #[arg(long = "secret", value_name = "NAME")]
    secrets: Vec<String>,
    /// Of the providers of one model, the lowest number is tried first
    #[arg(long, value_name = "N", default_value_t = 0)]
    priority: u32,
    /// The server runs on loopback of each replica, outside of the egress policy
    #[arg(long)]
    loopback: bool,
    /// How long it may be silent before it counts as failed
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = parse_limit)]
    idle_timeout: Duration,
    /// Tokens of an answer that budgets reserve at a time; more for hidden reasoning
    #[arg(long, value_name = "TOKENS", default_value_t = 512)]
    step: u32,
    #[command(flatten)]
    settings: Settings,
}

/// How requests to a provider differ from the default.
#[derive(Debug, Args, Serialize)]
#[command(next_help_heading = "Settings for providers that differ from OpenAI")]
struct Settings {
    /// Ask for whole answers, for a provider that cannot stream
    #[arg(long)]
    no_stream: bool,
    /// Never send this field, such as stream_options or messages.reasoning_content; several
    #[arg(long, value_name = "FIELD", value_delimiter = ',')]
    omit: Vec<String>,
    /// The field for the answer's token limit. Default: the one that the client used
    #[arg(long, value_name = "FIELD", value_parser = palyra_openai::LIMIT_FIELDS)]
    max_tokens_field: Option<String>,
    /// Send this header with each request; several. Every role can read it, so use --secret for keys
    #[arg(long = "header", value_name = "NAME: VALUE")]
    headers: Vec<String>,
    /// Forward this header of the client, such as anthropic-beta; several
    #[arg(long = "pass-header", value_name = "NAME", value_delimiter = ',')]
    pass_headers: Vec<String>,
}

impl Settings {
    /// The flags that give these settings.
    fn flags(&self) -> String {
        let flags = (self.no_stream.then(|| "--no-stream".to_owned()).into_iter())
            .chain(self.omit.iter().map(|field| format!("--omit {field}")))
            .chain(
                self.max_tokens_field
                    .iter()
                    .map(|field| format!("--max-tokens-field {field}")),
            )
            .chain(self.headers.iter().map(|line| format!("--header '{line}'")))
            .chain(
                self.pass_headers
                    .iter()
                    .map(|name| format!("--pass-header {name}")),
            );
        flags.collect::<Vec<_>>().join(" ")
    }
}

#[derive(Serialize)]
struct ProviderView {
    name: String,
    url: String,
    models: Vec<String>,
    secret: String,
    priority: u32,
    loopback: bool,
    timeout_ms: u64,
    step: u32,
    problem: String,
    extra_secrets: Vec<String>,
    settings: Settings,
}

impl From<wire::ProviderInfo> for ProviderView {
    fn from(it: wire::ProviderInfo) -> ProviderView {
        let settings = it.settings.unwrap_or_default();
        ProviderView {
            extra_secrets: settings.extra_secrets,
            settings: Settings {
                no_stream: settings.no_stream,
                omit: settings.omit,
                max_tokens_field: Some(settings.max_tokens_field).filter(|field| !field.is_empty()),
                headers: settings.headers,
                pass_headers: settings.pass_headers,
            },
            name: it.name,
            url: it.url,
            models: it.models,
            secret: it.secret,
            priority: it.priority,
            loopback: it.loopback,
            timeout_ms: it.timeout_ms,
            step: it.step,
            problem: it.problem,
        }
    }
}

impl Record for ProviderView {
    const COLUMNS: &'static [Column] = &[
        column("NAME"),
        text("URL"),
        text("MODELS"),
        column("PRIORITY"),
        wide("SECRET"),
        wide("IDLE TIMEOUT"),
        wide("STEP"),
        wide("SETTINGS"),
    ];

    fn key(&self) -> String {
        self.name.clone()
    }

    fn cells(&self, _: u64) -> Vec<String> {
        vec![
            self.name.clone(),
            self.url.clone(),
            self.models.join(","),
            self.priority.to_string(),
            [std::slice::from_ref(&self.secret), &self.extra_secrets]
                .concat()
                .join(","),
            span(self.timeout_ms),
            self.step.to_string(),
            self.settings.flags(),
        ]
    }
}

pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    let session = global.open()?;
    let client = &session.client;
    match verb {
        Verb::Set(options) => set(global, client, *options).await?,
        Verb::Rm { name } => show_change(
            global,
            "removed",
            &name,
            client.remove_provider(removal(global, &name)).await?,
        )?,
        Verb::Ls => {
            let answer = client.list_providers().await?;
            let all: Vec<_> = answer.providers.iter().cloned().map(ProviderView::from).collect();
            global.out().list(&all, answer.read.into())?;
            answer.providers.iter().for_each(tell_problem);
        }
    }
    session.close().await;
    Ok(())
}

/// A replica of an older release would ignore the settings, and store the provider without them.
async fn require_settings(client: &Client) -> Result {
    let status = client.status().await?;
    // The cluster's level follows that of its replicas a moment later.
    if status.feature_level >= 5 || status.replicas.iter().all(|replica| replica.feature_level >= 5) {
        return Ok(());
    }
    Err(Failure::local(
        Class::Precondition,
        format!(
            "a provider's settings need feature level 5, and the cluster has {}",
            status.feature_level
        ),
        "upgrade every replica first: palyra cluster upgrade status",
    ))
}

async fn set(global: &Global, client: &Client, it: Set) -> Result {
    let mut secrets = it.secrets.into_iter();
    let secret = secrets.next().unwrap_or_default();
    let settings = wire::ProviderSettings {
        no_stream: it.settings.no_stream,
        omit: it.settings.omit,
        max_tokens_field: it.settings.max_tokens_field.unwrap_or_default(),
        headers: it.settings.headers,
        pass_headers: it.settings.pass_headers,
        extra_secrets: secrets.collect(),
    };
    if settings != wire::ProviderSettings::default() || it.url.contains("?api-version=") {
        require_settings(client).await?;
    }
    let request = wire::SetProviderRequest {
        request_id: global.request_id(),
        name: it.name.clone(),
        url: it.url,
        models: it.models,
        secret,
        settings: Some(settings),
        priority: it.priority,
        loopback: it.loopback,
        timeout_ms: millis(it.idle_timeout),
        step: it.step,
    };
    show_change(global, "provider", &it.name, client.set_provider(request).await?)?;
    let all = client.list_providers().await.unwrap_or_default().providers;
    all.iter()
        .filter(|one| one.name.eq_ignore_ascii_case(it.name.trim()))
        .for_each(tell_problem);
    Ok(())
}

fn tell_problem(provider: &wire::ProviderInfo) {
    if !provider.problem.is_empty() {
        note(&format!(
            "{} cannot be called: {}",
            provider.name, provider.problem
        ));
    }
}
