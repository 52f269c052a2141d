//! `palyra provider`: manages the servers that host language models.

use std::time::Duration;

use clap::{Args, Subcommand};
use palyra_client::Client;
use palyra_proto::model::v1 as wire;
use palyra_types::Feature;
use serde::Serialize;

use super::{removal, show_change};
use crate::shared::describe;
use crate::shared::dry_run::{self, Change, DryRun};
use crate::shared::failure::Result;
use crate::shared::features;
use crate::shared::global::Global;
use crate::shared::output::table::{Field, column, text, wide};
use crate::shared::output::time::{millis, parse_limit, span};
use crate::shared::output::{Record, note};

/// The subcommands of `palyra provider`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Create or replace a provider
    #[command(visible_aliases = ["add", "create"], after_help = "Example:\n  \
        palyra provider set trial --url test --model echo\n  \
        palyra provider set ollama --url http://localhost:11434 --loopback --model m")]
    Set(Box<Set>),
    /// List the providers in failover order
    #[command(visible_alias = "list", after_help = "Example:\n  palyra provider ls")]
    Ls,
    /// Show one provider with its settings
    #[command(after_help = "Example:\n  palyra provider describe trial")]
    Describe {
        /// The provider's name
        name: String,
    },
    /// Delete a provider. Calls in progress continue
    #[command(visible_aliases = ["remove", "delete"], after_help = "Example:\n  palyra provider rm trial")]
    Rm {
        /// The provider's name
        name: String,
    },
}

/// The options of `palyra provider set`.
#[derive(Debug, Args)]
pub(crate) struct Set {
    /// The provider's name
    name: String,
    /// The base URL of an OpenAI-compatible server, or `test` for the built-in test provider
    #[arg(long)]
    url: String,
    /// A model that the provider serves. Use NAME=UPSTREAM to rename the provider's model. Can be repeated
    #[arg(long = "model", value_name = "NAME", required = true, value_delimiter = ',')]
    models: Vec<String>,
    /// The secret with the provider's API key. Create that secret with --tool provider.NAME. Can be repeated
    #[arg(long = "secret", value_name = "NAME")]
    secrets: Vec<String>,
    /// The failover order among the providers of a model. The lowest number is tried first
    #[arg(long, value_name = "N", default_value_t = 0)]
    priority: u32,
    /// Declare that the provider runs on each replica's localhost, where the egress policy does not apply
    #[arg(long)]
    loopback: bool,
    /// How long the provider may send nothing before the call counts as failed
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = parse_limit)]
    idle_timeout: Duration,
    /// How many response tokens a call reserves from its budgets at a time. Raise this if the model hides its reasoning
    #[arg(long, value_name = "TOKENS", default_value_t = 512)]
    step: u32,
    #[command(flatten)]
    dry_run: DryRun,
    #[command(flatten)]
    settings: Settings,
}

/// Settings that adapt requests to a provider whose API differs from OpenAI's.
#[derive(Debug, Args, Serialize)]
#[command(next_help_heading = "Settings for providers that differ from OpenAI")]
struct Settings {
    /// Request each response in one piece, for a provider that cannot stream
    #[arg(long)]
    no_stream: bool,
    /// A request field to remove, such as stream_options or messages.reasoning_content. Can be repeated
    #[arg(long, value_name = "FIELD", value_delimiter = ',')]
    omit: Vec<String>,
    /// The request field that carries the response's token limit. Default: the field that the client used
    #[arg(long, value_name = "FIELD", value_parser = palyra_openai::LIMIT_FIELDS)]
    max_tokens_field: Option<String>,
    /// A header to send with each request. Can be repeated. All operators can read it, so use --secret for API keys
    #[arg(long = "header", value_name = "NAME: VALUE")]
    headers: Vec<String>,
    /// A client header to forward to the provider, such as anthropic-beta. Can be repeated
    #[arg(long = "pass-header", value_name = "NAME", value_delimiter = ',')]
    pass_headers: Vec<String>,
}

impl Settings {
    /// The command-line flags that would produce these settings.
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
    const COLUMNS: &'static [Field<Self>] = &[
        column("NAME").cell(|row, _| row.name.clone()),
        text("URL").cell(|row, _| row.url.clone()),
        text("MODELS").cell(|row, _| row.models.join(",")),
        column("PRIORITY").cell(|row, _| row.priority.to_string()),
        wide("SECRET").cell(|row, _| {
            [std::slice::from_ref(&row.secret), &row.extra_secrets]
                .concat()
                .join(",")
        }),
        wide("IDLE TIMEOUT").cell(|row, _| span(row.timeout_ms)),
        wide("STEP").cell(|row, _| row.step.to_string()),
        wide("SETTINGS").cell(|row, _| row.settings.flags()),
    ];

    fn key(&self) -> String {
        self.name.clone()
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
        Verb::Describe { name } => {
            let answer = client.list_providers().await?;
            tell_problem(describe::find("provider", &name, &answer.providers, |it| {
                it.name.clone()
            })?);
            let all = Vec::from_iter(answer.providers.into_iter().map(ProviderView::from));
            describe::row(global.out(), "provider", &name, &all, answer.read.into())?;
        }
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
        features::require(client, Feature::ProviderSettings, "a provider with settings").await?;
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
    if it.dry_run.is_on {
        return dry_run::show(global, client, Change::Provider(request)).await;
    }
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
