//! `palyra model`: lists and calls the cluster's language models.

pub(crate) mod budget;
mod call;
pub(crate) mod project;
pub(crate) mod provider;
mod proxy;

use std::collections::BTreeMap;
use std::path::Path;

use clap::Subcommand;
use palyra_client::{Class, Client};
use palyra_openai::{Decoder, Ending, text, text_of};
use palyra_proto::model::v1 as wire;
use serde::Serialize;
use serde_json::{Value, json};

use crate::shared::describe;
use crate::shared::failure::{Failure, PARTIAL, Result};
use crate::shared::global::Global;
use crate::shared::output::table::{self, Field, column};
use crate::shared::output::{Record, note};

/// The largest prompt read from standard input, in bytes. It must fit in one request.
const PROMPT_MAX: u64 = 512 * 1024;

/// The subcommands of `palyra model`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// List the models, each with its providers in failover order
    #[command(visible_alias = "list", after_help = "Example:\n  palyra model ls")]
    Ls,
    /// Show the providers of one model
    #[command(after_help = "Example:\n  palyra model describe echo")]
    Describe {
        /// The model's name
        name: String,
    },
    /// Send a prompt to a model and stream the response
    #[command(after_help = "Example:\n  palyra model ask echo 'Good morning'")]
    Ask {
        /// The model's name, as shown by `palyra model ls`
        model: String,
        /// The prompt, or - to read it from standard input
        prompt: String,
        /// The project to charge the usage to. Needed only if you belong to several projects
        #[arg(long)]
        project: Option<String>,
    },
    /// Serve the OpenAI API on localhost, and forward calls to the cluster with your identity
    #[command(after_help = "Example:\n  palyra model proxy --port 7439")]
    Proxy(proxy::Options),
}

#[derive(Serialize)]
struct ModelView {
    name: String,
    providers: Vec<String>,
}

impl Record for ModelView {
    const COLUMNS: &'static [Field<Self>] = &[
        column("NAME").cell(|row, _| row.name.clone()),
        table::text("PROVIDERS").cell(|row, _| row.providers.join(", ")),
    ];

    fn key(&self) -> String {
        self.name.clone()
    }
}

pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    let session = global.open()?;
    match verb {
        Verb::Proxy(options) => return proxy::serve(global, session, options).await,
        Verb::Ls => list(global, &session.client, None).await?,
        Verb::Describe { name } => list(global, &session.client, Some(name)).await?,
        Verb::Ask {
            model,
            prompt,
            project,
        } => {
            let messages = json!([{"role": "user", "content": read_prompt(prompt)?}]);
            let body = json!({"model": model, "messages": messages, "stream": global.output.is_table()});
            let call = wire::CallModelRequest {
                path: "chat/completions".to_owned(),
                body: body.to_string().into(),
                project: project.unwrap_or_default(),
                ..Default::default()
            };
            ask(global, &session.client, call).await?;
        }
    }
    session.close().await;
    Ok(())
}

pub(crate) fn read_prompt(given: String) -> Result<String> {
    if given != "-" {
        return Ok(given);
    }
    let path = Path::new("-");
    palyra_host::text::read_argument(path, PROMPT_MAX).map_err(|error| Failure::file("read", path, &error))
}

/// Makes a model's text safe for a terminal: keeps newlines and tabs, and replaces other control characters.
pub(crate) fn printable(written: &str) -> String {
    let line = |line: &str| {
        line.trim_end_matches('\r')
            .split('\t')
            .map(table::harmless)
            .collect::<Vec<_>>()
            .join("\t")
    };
    written.split('\n').map(line).collect::<Vec<_>>().join("\n")
}

async fn list(global: &Global, client: &Client, only: Option<String>) -> Result {
    let (answer, mut all) = (
        client.list_providers().await?,
        BTreeMap::<String, Vec<String>>::new(),
    );
    for provider in answer.providers {
        for name in provider.models.iter().filter_map(|model| model.split('=').next()) {
            all.entry(name.to_owned())
                .or_default()
                .push(provider.name.clone());
        }
    }
    let all: Vec<_> = all
        .into_iter()
        .map(|(name, providers)| ModelView { name, providers })
        .collect();
    match only {
        Some(name) => describe::row(global.out(), "model", &name, &all, answer.read.into()),
        None => global.out().list(&all, answer.read.into()),
    }
}

/// Tracks whether a model's response is complete.
#[derive(Default)]
struct Outcome {
    has_text: bool,
    is_refusal: bool,
    reason: String,
    cut: Option<String>,
}

impl Outcome {
    /// Records a chunk or a whole completion, and returns its text.
    fn add(&mut self, object: &Value) -> String {
        let choice = &object["choices"][0];
        let message = choice.get("delta").unwrap_or(&choice["message"]);
        let written = text_of(&message["content"]) + text(&message["refusal"]);
        self.has_text |= !written.is_empty();
        self.is_refusal |= !text(&message["refusal"]).is_empty();
        if choice["finish_reason"].is_string() {
            palyra_openai::finish_reason(object).clone_into(&mut self.reason);
        }
        if let Some(cause) = object[palyra_openai::CUT].as_str() {
            self.cut = Some(cause.to_owned());
        }
        written
    }

    /// Why the response is incomplete, or `None` if it is complete.
    fn problem(&self) -> Option<String> {
        Some(match Ending::of(&self.reason) {
            Ending::Length => {
                let cause = self
                    .cut
                    .as_deref()
                    .unwrap_or("it reached the model's length limit");
                format!("the response was cut off: {cause}")
            }
            Ending::Filtered => "the provider has withheld all or part of the response".to_owned(),
            Ending::Failed => format!(
                "the provider stopped the response with the reason `{}`",
                self.reason
            ),
            Ending::Complete if self.is_refusal => "the model has refused to answer".to_owned(),
            Ending::Complete if !self.has_text => {
                "the response has no text; -o json shows all of it".to_owned()
            }
            Ending::Complete => return None,
        })
    }
}

async fn ask(global: &Global, client: &Client, call: wire::CallModelRequest) -> Result {
    let mut pieces = call::Call::start(client.clone(), call).await?;
    let first = pieces.next().await?.unwrap_or_default();
    let mut decoder = Decoder::new(first.headers.get("content-type").map_or("", String::as_str));
    let (mut body, mut outcome) = (Some(first.body), Outcome::default());
    loop {
        let objects = decoder
            .push(body.as_deref())
            .map_err(|cause| Failure::local(Class::Internal, cause, "try again"))?;
        for object in objects {
            refuse_error(first.status, &object)?;
            global.out().plain(&object, &printable(&outcome.add(&object)))?;
        }
        if body.is_none() {
            break;
        }
        body = pieces.next().await?.map(|piece| piece.body);
    }
    if global.output.is_table() {
        global.out().write("\n")?;
    }
    if let Some(problem) = outcome.problem() {
        note(&printable(&problem));
        return Err(Failure::Silent(PARTIAL));
    }
    Ok(())
}

fn refuse_error(status: u32, object: &Value) -> Result {
    let Some(rendered) = object["error"]["message"].as_str() else {
        return Ok(());
    };
    // An error inside a stream carries its HTTP status in the event.
    let class = match object["status"].as_u64().unwrap_or(status.into()) {
        400 | 413 | 422 => Class::Invalid,
        401 | 403 => Class::Denied,
        404 => Class::NotFound,
        429 => Class::Exhausted,
        _ => Class::Unavailable,
    };
    let ours = rendered
        .split_once(": ")
        .filter(|(code, _)| code.len() == 5 && code.starts_with('E'));
    Err(
        match ours.and_then(|(code, rest)| Some((code, rest.rsplit_once("; ")?))) {
            Some((code, (cause, next))) => palyra_client::Error::new(class, code, cause)
                .with_next(next)
                .into(),
            None => Failure::local(class, printable(rendered), "change the prompt"),
        },
    )
}

fn removal(global: &Global, name: &str) -> wire::RemoveSettingRequest {
    wire::RemoveSettingRequest {
        request_id: global.request_id(),
        name: name.to_owned(),
    }
}

/// Prints that a provider, project or budget was set or removed.
fn show_change(global: &Global, what: &str, name: &str, change: wire::SettingChange) -> Result {
    let name = name.trim().to_lowercase();
    global
        .out()
        .one(&json!({ "name": name }), change.write.into(), &[(what, name)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn model_ask_prints_all_text_and_reports_an_incomplete_response() {
        let parts = json!([{"type": "thinking", "thinking": "hm"}, {"type": "text", "text": "42"}]);
        for (message, reason, printed, problem) in [
            (json!({"content": parts}), "stop", "42", ""),
            (
                json!({"content": "The disk"}),
                "insufficient_system_resource",
                "The disk",
                "insufficient_system",
            ),
            (json!({"refusal": "No."}), "stop", "No.", "refused"),
            (json!({}), "stop", "", "no text"),
            (json!({}), "content_filter", "", "withheld"),
        ] {
            for field in ["delta", "message"] {
                let mut outcome = Outcome::default();
                let object = json!({"choices": [{field: message, "finish_reason": reason}]});
                assert_eq!(outcome.add(&object), printed);
                let found = outcome.problem().unwrap_or_default();
                assert!(
                    found.contains(problem) && found.is_empty() == problem.is_empty(),
                    "{found}"
                );
            }
        }
    }
}
