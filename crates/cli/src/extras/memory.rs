//! `palyra memory`: stores, recalls and deletes the notes of people, assistants and tasks.

use std::io::IsTerminal as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{ArgGroup, Args, Subcommand};
use palyra_client::{Client, wall_ms};
use palyra_proto::memory::v1::{self as wire, MemoryHit, MemoryItem};
use palyra_types::Id;

use crate::extras::model::printable;
use crate::shared::dry_run::{self, Change, DryRun};
use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::hint::quoted;
use crate::shared::input::read_input;
use crate::shared::output::table::{self, Field, column, text, wide};
use crate::shared::output::time::{Moment, millis, parse_limit};
use crate::shared::output::{Source, confirm, note};
use crate::shared::pages::Limit;

/// The largest file that is read. The cluster enforces a smaller limit on the decoded text, with its own error.
const FILE_MAX: u64 = 512 * 1024;
/// The number of characters of an item's text that a table shows.
const EXCERPT: usize = 80;

/// The subcommands of `palyra memory`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Store a text
    #[command(visible_aliases = ["remember", "create"])]
    #[command(
        after_help = "Example:\n  palyra memory add 'db-1 has a slow disk' --key db-1\n  \
                      palyra memory add --file runbook.md --project support --ttl 30d"
    )]
    Add(Add),
    /// Find the items that best match a question or some words
    #[command(
        visible_alias = "search",
        after_help = "Example:\n  palyra memory recall 'which disk is slow?'"
    )]
    Recall(Recall),
    /// List the items of a scope, newest first
    #[command(
        visible_alias = "list",
        after_help = "Example:\n  palyra memory ls --project support"
    )]
    Ls {
        #[command(flatten)]
        scope: Scope,
        #[command(flatten)]
        limit: Limit,
    },
    /// Show an item with its whole text and its origin
    #[command(visible_aliases = ["get", "describe"], after_help = "Example:\n  palyra memory show 7H189K")]
    Show {
        /// The item's id, or its start or end
        id: String,
    },
    /// Delete an item, or all items of a scope
    #[command(visible_aliases = ["forget", "remove", "delete"])]
    #[command(
        after_help = "Example:\n  palyra memory rm --key db-1\n  palyra memory rm --all --project support"
    )]
    Rm(Rm),
    /// Show the embedding model, the progress of embedding, and the size of each scope
    #[command(after_help = "Example:\n  palyra memory status")]
    Status,
    /// Show or set the embedding model. After a change, the cluster embeds all items again
    #[command(after_help = "Example:\n  palyra memory model embed\n  palyra memory model --none")]
    Model {
        /// A model from `palyra model ls`
        model: Option<String>,
        /// Use no model, so that recall goes by words only
        #[arg(long, visible_aliases = ["unset", "off"], conflicts_with = "model")]
        none: bool,
        #[command(flatten)]
        dry_run: DryRun,
    },
}

/// The options that choose a scope.
#[derive(Debug, Args)]
pub(crate) struct Scope {
    /// The scope: operator:NAME or project:NAME. Default: your own
    #[arg(long, value_name = "SCOPE")]
    scope: Option<String>,
    /// Use this project's scope
    #[arg(long, value_name = "NAME", conflicts_with = "scope")]
    project: Option<String>,
}

impl Scope {
    /// The scope as the API takes it. An empty value is refused, because it is usually an unset shell variable, and
    /// would select the caller's own scope.
    fn name(&self) -> Result<String> {
        match (&self.scope, &self.project) {
            (Some(name), _) | (_, Some(name)) if name.trim().is_empty() => Err(Failure::usage(
                "the scope is empty",
                "name a scope, or leave out --scope and --project to use your own",
            )),
            (Some(scope), _) => Ok(scope.clone()),
            (_, Some(name)) if name.trim().to_lowercase().starts_with("project:") => Ok(name.clone()),
            (_, Some(name)) => Ok(format!("project:{name}")),
            (None, None) => Ok(String::new()),
        }
    }
}

/// The options of `palyra memory add`.
#[derive(Debug, Args)]
pub(crate) struct Add {
    /// The text, at most 16 KiB. Default, and for -: standard input
    text: Vec<String>,
    /// Read the text from this file
    #[arg(short, long, value_name = "FILE", conflicts_with = "text")]
    file: Option<PathBuf>,
    /// A name for the item. It replaces the scope's item with the same key
    #[arg(long)]
    key: Option<String>,
    /// Delete the item after this time, such as 12h or 30d. Default: never
    #[arg(long, value_name = "DURATION", value_parser = parse_limit)]
    ttl: Option<Duration>,
    #[command(flatten)]
    scope: Scope,
}

/// The options of `palyra memory recall`.
#[derive(Debug, Args)]
pub(crate) struct Recall {
    /// A question or some words, or - to read them from standard input
    #[arg(required = true)]
    query: Vec<String>,
    /// The number of items to return
    #[arg(long, value_name = "COUNT", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
    /// Rank by words only, without sending the query to the embedding model
    #[arg(long)]
    words_only: bool,
    #[command(flatten)]
    scope: Scope,
}

/// The options of `palyra memory rm`.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("what").required(true).args(["id", "key", "all"])))]
pub(crate) struct Rm {
    /// The item's id, or its start or end
    id: Option<String>,
    /// Delete the item with this key
    #[arg(long)]
    key: Option<String>,
    /// Delete all items of the scope
    #[arg(long)]
    all: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    scope: Scope,
}

/// The author of an item, such as `ann`, `ann/ci` or `task 01J... of ann`.
fn origin(it: &MemoryItem) -> String {
    let principal = format!("{}/{}", it.author, it.token);
    match (it.task_id.as_str(), principal.trim_end_matches('/')) {
        ("", principal) => principal.to_owned(),
        (task, principal) => format!("task {task} of {principal}"),
    }
}

/// The start of a text, on one line.
fn excerpt(text: &str) -> String {
    let line = text.split_whitespace().collect::<Vec<_>>().join(" ");
    match line.char_indices().nth(EXCERPT) {
        Some((end, _)) => format!("{}…", &line[..end]),
        None => line,
    }
}

fn size(bytes: u64) -> String {
    match bytes {
        ..1024 => format!("{bytes}B"),
        1024..0x10_0000 => format!("{}KiB", bytes >> 10),
        _ => crate::shared::reports::bytes(bytes),
    }
}

const ITEMS: &[Field<MemoryItem>] = &[
    column("ID").cell(|it, _| it.id.clone()),
    text("KEY").cell(|it, _| it.key.clone()),
    column("FROM").cell(|it, _| origin(it)),
    column("CREATED").cell(|it, now| Moment(it.created_at_ms).to_text(now)),
    wide("EXPIRES").cell(|it, now| Moment(it.expires_at_ms).to_text(now)),
    wide("EMBEDDED").cell(|it, _| it.embedded.to_string()),
    text("TEXT").cell(|it, _| excerpt(&it.text)),
];

/// Only `-o name` uses this column, because the table formats print each hit with its whole text.
const HITS: &[Field<MemoryHit>] =
    &[column("ID").cell(|hit, _| hit.item.as_ref().map(|it| it.id.clone()).unwrap_or_default())];

fn facts(it: &MemoryItem) -> Vec<(&'static str, String)> {
    let moment = |ms| {
        if ms == 0 {
            String::new()
        } else {
            Moment(ms).to_text(wall_ms())
        }
    };
    vec![
        ("item", it.id.clone()),
        ("scope", it.scope.clone()),
        ("key", it.key.clone()),
        ("from", origin(it)),
        ("created", moment(it.created_at_ms)),
        ("expires", moment(it.expires_at_ms)),
    ]
}

/// Indents a text, so that it cannot pass for a line that names an item's origin.
fn indented(text: &str) -> String {
    format!("    {}\n", printable(text).replace('\n', "\n    "))
}

pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    let session = global.open()?;
    let client = &session.client;
    match verb {
        Verb::Add(options) => add(global, client, options).await?,
        Verb::Recall(options) => recall(global, client, options).await?,
        Verb::Ls { scope, limit } => list(global, client, scope.name()?, limit).await?,
        Verb::Rm(options) => remove(global, client, options).await?,
        Verb::Show { id } => {
            let answer = client
                .get_memory(wire::GetMemoryRequest { read: None, id })
                .await?;
            let it = answer.item.unwrap_or_default();
            global.out().message(&it, answer.read.into(), &facts(&it))?;
            if global.output.is_table() {
                global.out().write(&format!("\n{}", indented(&it.text)))?;
            }
        }
        Verb::Model { model, none, dry_run } if none || model.is_some() => {
            if model.as_ref().is_some_and(|model| model.trim().is_empty()) {
                return Err(Failure::usage(
                    "the model is empty",
                    "to use no model: palyra memory model --none",
                ));
            }
            let request = wire::SetMemoryModelRequest {
                request_id: global.request_id(),
                model: model.unwrap_or_default(),
            };
            if dry_run.is_on {
                dry_run::show(global, client, Change::MemoryModel(request)).await?;
            } else {
                let write = client.set_memory_model(request).await?.write;
                status(global, client, write.is_some_and(|write| write.unchanged)).await?;
            }
        }
        Verb::Status | Verb::Model { .. } => status(global, client, false).await?,
    }
    session.close().await;
    Ok(())
}

/// Joins the words of an argument, or reads standard input for `-`.
fn text_of(words: &[String]) -> Result<String> {
    match words {
        [] if std::io::stdin().is_terminal() => Err(Failure::usage(
            "there is no text",
            "give it as an argument, with --file, or on standard input: palyra memory add 'TEXT'",
        )),
        [_, _, ..] => Ok(words.join(" ")),
        [only] if only != "-" => Ok(only.clone()),
        _ => Ok(read_input(Path::new("-"), FILE_MAX)?.0),
    }
}

async fn add(global: &Global, client: &Client, options: Add) -> Result {
    let request = wire::RememberRequest {
        request_id: global.request_id(),
        scope: options.scope.name()?,
        key: options.key.unwrap_or_default(),
        text: match &options.file {
            Some(file) => read_input(file, FILE_MAX)?.0,
            None => text_of(&options.text)?,
        },
        ttl_ms: options.ttl.map_or(0, |ttl| millis(ttl).max(1)),
    };
    let change = client.remember(request).await?;
    let it = change.item.unwrap_or_default();
    let mut facts = facts(&it);
    if change.forgotten > 0 {
        facts.push(("replaced", "the earlier item with this key".to_owned()));
    }
    global.out().message(&it, change.write.into(), &facts)
}

async fn recall(global: &Global, client: &Client, options: Recall) -> Result {
    let request = wire::RecallRequest {
        read: None,
        scope: options.scope.name()?,
        query: text_of(&options.query)?,
        limit: options.limit,
        words_only: options.words_only,
    };
    let answer = client.recall(request).await?;
    if !answer.note.is_empty() {
        note(&answer.note);
    }
    if !global.output.is_table() {
        return global.out().messages(&answer.hits, HITS, answer.read.into());
    }
    if answer.hits.is_empty() {
        note("no item matches");
    }
    for hit in answer.hits {
        let it = hit.item.unwrap_or_default();
        let (age, from) = (Moment(it.created_at_ms).to_text(wall_ms()), origin(&it));
        let key = if it.key.is_empty() { "" } else { "  key " };
        let head = format!("{}  {:.2}  from {from}, {age}{key}{}", it.id, hit.score, it.key);
        global
            .out()
            .write(&format!("{}\n{}", table::harmless(&head), indented(&it.text)))?;
    }
    Ok(())
}

async fn list(global: &Global, client: &Client, scope: String, limit: Limit) -> Result {
    let fetch = async |page| {
        let request = wire::ListMemoryRequest {
            read: None,
            page: Some(page),
            scope: scope.clone(),
        };
        let answer = client.list_memory(request).await?;
        Ok((answer.items, answer.page, answer.read.into()))
    };
    let (items, source): (Vec<MemoryItem>, Source) = limit.take("newest", fetch).await?;
    global.out().messages(&items, ITEMS, source)
}

async fn remove(global: &Global, client: &Client, options: Rm) -> Result {
    let scope = options.scope.name()?;
    if options.all && !options.yes {
        let (whose, option) = match scope.as_str() {
            "" => ("your scope", String::new()),
            name => (name, format!(" --scope {}", quoted(Path::new(name)))),
        };
        let what = format!("This permanently deletes all memory items of {whose}");
        confirm(&what, &format!("palyra memory rm --all{option} --yes"))?;
    }
    let mut id = options.id.unwrap_or_default();
    if !id.is_empty() && Id::parse(&id).is_none() {
        // Expand a short id first, because a retry could not resolve it once the item is deleted.
        let found = client
            .get_memory(wire::GetMemoryRequest { read: None, id })
            .await?;
        id = found.item.unwrap_or_default().id;
    }
    let request = wire::ForgetRequest {
        request_id: global.request_id(),
        id,
        scope,
        key: options.key.unwrap_or_default(),
        all: options.all,
    };
    let change = client.forget(request).await?;
    let noun = if change.forgotten == 1 { "item" } else { "items" };
    let facts = [("deleted", format!("{} {noun}", change.forgotten))];
    global.out().message(&change, change.write.into(), &facts)
}

async fn status(global: &Global, client: &Client, unchanged: bool) -> Result {
    let it = client.memory_status().await?;
    let (model, embedded) = match it.model.as_str() {
        "" => ("none; recall goes by words only", String::new()),
        model => (model, format!("{} of {}", it.embedded, it.items)),
    };
    let width = it.scopes.iter().map(|scope| scope.name.len()).max().unwrap_or(0);
    let line =
        |scope: &wire::MemoryScope| format!("{:width$}  {} ({})", scope.name, scope.items, size(scope.bytes));
    let facts = [
        ("model", model.to_owned()),
        ("items", format!("{} ({})", it.items, size(it.bytes))),
        ("embedded", embedded),
        ("problem", it.problem.clone()),
        (
            "scopes",
            it.scopes.iter().map(line).collect::<Vec<_>>().join("\n"),
        ),
    ];
    global
        .out()
        .message(&it, Source::from(it.read).unchanged_if(unchanged), &facts)
}
