//! `palyra provider`: the servers behind the models.

use std::time::Duration;

use clap::{Args, Subcommand};
use palyra_client::Client;
use palyra_proto::model::v1 as wire;
use serde::Serialize;

use super::{removal, show_change};
use crate::failure::Result;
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
    Set(Set),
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
    /// The vault's secret with its key, set with --tool provider.NAME
    #[arg(long, value_name = "NAME")]
    secret: Option<String>,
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
}

impl From<wire::ProviderInfo> for ProviderView {
    fn from(it: wire::ProviderInfo) -> ProviderView {
        ProviderView {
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
            self.secret.clone(),
            span(self.timeout_ms),
        ]
    }
}

pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    let session = global.open()?;
    let client = &session.client;
    match verb {
        Verb::Set(options) => set(global, client, options).await?,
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

async fn set(global: &Global, client: &Client, it: Set) -> Result {
    let request = wire::SetProviderRequest {
        request_id: global.request_id(),
        name: it.name.clone(),
        url: it.url,
        models: it.models,
        secret: it.secret.unwrap_or_default(),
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
