//! `palyra browser`: opens, lists and closes browser sessions, and saves their screenshots.
//!
//! `open` closes its session again if it is interrupted or fails, so it leaves only a ready session behind.

use std::io::{IsTerminal as _, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use palyra_client::{Class, Client, wall_ms};
use palyra_proto::browser::v1::{
    BrowserInfo, CloseBrowserRequest, CreateBrowserRequest, GetBrowserRequest, ListBrowsersRequest,
};
use palyra_types::labels::Selector;

use crate::nouns::egress::test::warn_if_refused;
use crate::nouns::run::placement::Placement;
use crate::nouns::run::terms;
use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::output::table::{Field, column, text, wide};
use crate::shared::output::time::{Moment, millis, parse_limit};
use crate::shared::output::{Source, note};
use crate::shared::pages::{ALL, Limit};
use crate::shared::signals::interruptible;
use crate::shared::values::one_of;

/// The subcommands of `palyra browser`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Start Chromium on a worker, and print the URLs for Playwright or Puppeteer
    #[command(visible_aliases = ["start", "create"])]
    #[command(after_help = "Example:\n  palyra browser open https://example.com --deadline 1h")]
    Open(Box<Open>),
    /// List the open browser sessions
    #[command(visible_alias = "list", after_help = "Example:\n  palyra browser ls --all")]
    Ls {
        /// Also list sessions that have ended
        #[arg(short, long)]
        all: bool,
        #[command(flatten)]
        limit: Limit,
    },
    /// Show the state and the URLs of a browser session
    #[command(visible_aliases = ["describe", "show"], after_help = "Example:\n  palyra browser get 7H189K")]
    Get {
        /// The session's id
        id: String,
    },
    /// Save a PNG image of a session's most recently used page
    #[command(after_help = "Example:\n  palyra browser screenshot 7H189K --file page.png")]
    Screenshot {
        /// The session's id. Default: your only ready session
        id: Option<String>,
        /// The file to write, or - for standard output. Default: a new file in the current directory
        #[arg(short, long, value_name = "FILE")]
        file: Option<PathBuf>,
        /// Replace the file if it exists
        #[arg(long, requires = "file")]
        overwrite: bool,
    },
    /// Close a browser session. Its pages, cookies and files are deleted
    #[command(
        visible_alias = "stop",
        after_help = "Example:\n  palyra browser close 7H189K"
    )]
    Close {
        /// The session's id
        id: String,
        /// The reason, recorded in the journal
        #[arg(long)]
        reason: Option<String>,
    },
}

/// The options of `palyra browser open`.
#[derive(Debug, Args)]
pub(crate) struct Open {
    /// The first page. Default: a blank page
    url: Option<String>,
    /// The size of the window in pixels, such as 1920x1080
    #[arg(long, value_name = "WIDTHxHEIGHT", value_parser = parse_size)]
    size: Option<(u32, u32)>,
    /// How long the session may last, including the wait for a worker. Default: 30m
    #[arg(long, visible_alias = "lifetime", value_name = "DURATION", value_parser = parse_limit)]
    deadline: Option<Duration>,
    /// The tool's name in the worker policy: browser, or browser.NAME. Default: browser
    #[arg(long)]
    tool: Option<String>,
    /// A note for the approver, shown with the cluster's own summary of the run
    #[arg(long, visible_alias = "note")]
    summary: Option<String>,
    /// A name that groups related runs, so that one approval can cover all of them
    #[arg(long)]
    session: Option<String>,
    /// The weakest kind of attestation (proof of the worker's software) to accept
    #[arg(long, value_name = "EVIDENCE", value_parser = one_of(&["self-reported", "supervisor", "hardware"]))]
    evidence: Option<String>,
    /// Run only on a worker that has all of these labels, such as role=web,site=brno. Can be repeated
    #[arg(short, long = "label", visible_alias = "selector", value_name = "KEY=VALUE", value_parser = Selector::parse)]
    labels: Vec<Selector>,
    #[command(flatten)]
    placement: Placement,
}

fn parse_size(text: &str) -> std::result::Result<(u32, u32), String> {
    let pixels = |side: &str| side.trim().parse().ok().filter(|pixels| *pixels > 0);
    let sides = text.split_once(['x', 'X', '×', ',']);
    let size = sides.and_then(|(width, height)| pixels(width).zip(pixels(height)));
    size.ok_or_else(|| "write the width and height in pixels, such as 1920x1080".to_owned())
}

const COLUMNS: &[Field<BrowserInfo>] = &[
    column("ID").cell(|it, _| it.id.clone()),
    column("STATE").cell(|it, _| it.state.clone()),
    column("OWNER").cell(|it, _| it.owner.clone()),
    text("WORKER").cell(|it, _| it.worker_name.clone()),
    column("CREATED").cell(|it, now| Moment(it.created_at_ms).to_text(now)),
    column("ENDS").cell(|it, now| end_of(it).to_text(now)),
    text("FIRST PAGE").cell(|it, _| it.url.clone()),
    wide("TOOL").cell(|it, _| it.tool.clone()),
    wide("CAUSE").cell(|it, _| it.cause.clone()),
];

fn end_of(it: &BrowserInfo) -> Moment {
    Moment(if it.ended_at_ms == 0 {
        it.expires_at_ms
    } else {
        it.ended_at_ms
    })
}

pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    let session = global.open()?;
    let client = &session.client;
    match verb {
        Verb::Open(options) => open(global, client, *options).await?,
        Verb::Ls { all, limit } => {
            let (items, source) = list(client, all, limit).await?;
            global.out().messages(&items, COLUMNS, source)?;
        }
        Verb::Get { id } => {
            let request = GetBrowserRequest {
                id,
                ..GetBrowserRequest::default()
            };
            let answer = client.get_browser(request).await?;
            show(global, &answer.browser.unwrap_or_default(), answer.read.into())?;
        }
        Verb::Screenshot { id, file, overwrite } => screenshot(global, client, id, file, overwrite).await?,
        Verb::Close { id, reason } => {
            let request = CloseBrowserRequest {
                request_id: global.request_id(),
                id,
                reason: reason.unwrap_or_default(),
            };
            let change = client.close_browser(request).await?;
            show(global, &change.browser.unwrap_or_default(), change.write.into())?;
        }
    }
    session.close().await;
    Ok(())
}

async fn list(client: &Client, all: bool, limit: Limit) -> Result<(Vec<BrowserInfo>, Source)> {
    let fetch = async |page| {
        let (read, page) = (None, Some(page));
        let answer = client
            .list_browsers(ListBrowsersRequest { read, page, all })
            .await?;
        Ok((answer.browsers, answer.page, answer.read.into()))
    };
    limit.newest(fetch).await
}

async fn open(global: &Global, client: &Client, ask: Open) -> Result {
    let (run, (width, height)) = (ask.placement.request(), ask.size.unwrap_or_default());
    let request = CreateBrowserRequest {
        request_id: global.request_id(),
        url: ask.url.unwrap_or_default(),
        width,
        height,
        timeout_ms: ask.deadline.map_or(0, millis),
        tool: ask.tool.unwrap_or_default(),
        labels: terms::labels(&ask.labels)?,
        min_isolation: run.min_isolation,
        min_evidence: ask.evidence.unwrap_or_default(),
        prefer_local: run.prefer_local,
        summary: ask.summary.unwrap_or_default(),
        session: ask.session.unwrap_or_default(),
        wait_ms: 0,
    };
    // The request outlives an interrupt, because only its response names the session that must be closed.
    let creating = futures::FutureExt::shared(client.create_browser(request));
    let opening = async {
        let created = creating.clone().await?;
        let browser = created.browser.unwrap_or_default();
        warn_if_refused(client, &browser.url).await;
        if browser.state == "awaiting_approval" {
            let approval = &browser.approval_id;
            note(&format!(
                "waiting for approval {approval}; an approver can run: palyra approval decide {approval} --allow"
            ));
        } else if browser.state == "starting" && !browser.cause.is_empty() {
            note(&format!("session {} is approved; {}", browser.id, browser.cause));
        }
        let ready = tokio::time::timeout(
            global.timeout.unwrap_or(Duration::MAX),
            client.ready_browser(browser),
        );
        let late = |_| {
            let next = "give a longer --timeout";
            Failure::local(
                Class::Precondition,
                "the browser session was not ready in time",
                next,
            )
        };
        Ok((ready.await.map_err(late)??, created.write))
    };
    let failure = match interruptible(opening).await {
        Ok((browser, write)) => return show(global, &browser, write.into()),
        Err(failure) => failure,
    };
    let id = creating.await?.browser.unwrap_or_default().id;
    let close = CloseBrowserRequest {
        id: id.clone(),
        reason: "it was given up before it was ready".to_owned(),
        ..CloseBrowserRequest::default()
    };
    match client.close_browser(close).await {
        Ok(closed) if closed.write.is_none() => {}
        Ok(_) => note(&format!("closed session {id}")),
        Err(_) => note(&format!(
            "the session may still be open: palyra browser close {id}"
        )),
    }
    Err(failure)
}

fn show(global: &Global, it: &BrowserInfo, source: Source) -> Result {
    let id = &it.id;
    let end = if it.ended_at_ms == 0 { "expires" } else { "ended" };
    let mut facts = vec![
        ("session", id.clone()),
        ("state", it.state.clone()),
        ("cause", it.cause.clone()),
        ("owner", it.owner.clone()),
        ("worker", it.worker_name.clone()),
        ("first page", it.url.clone()),
        (end, end_of(it).to_text(wall_ms())),
    ];
    facts.extend(it.cdp_urls.iter().map(|url| ("CDP URL", url.clone())));
    if it.state == "awaiting_approval" {
        facts.push((
            "next",
            format!("palyra approval decide {} --allow", it.approval_id),
        ));
    }
    facts.retain(|(_, value)| !value.is_empty());
    global.out().message(it, source, &facts)?;
    if it.may_connect && global.out().format.is_table() {
        note(&format!(
            "A CDP client sends the header `Authorization: Bearer TOKEN`, and must trust the cluster's CA.\n  \
             a token:          palyra token create browser --role operator --no-approve\n  \
             the CA file:      palyra ca export > ca.pem\n  \
             or a local port:  palyra run connect {id} --listen 127.0.0.1:9222\n  \
             a screenshot:     palyra browser screenshot {id}\n  \
             to close it:      palyra browser close {id}"
        ));
    }
    Ok(())
}

/// The id of the caller's only ready session.
async fn only_session(client: &Client) -> Result<String> {
    let (mut own, _) = list(client, false, ALL).await?;
    own.retain(|it| it.may_connect);
    match own.as_slice() {
        [only] => Ok(only.id.clone()),
        [] => Err(Failure::local(
            Class::NotFound,
            "you have no ready browser session",
            "palyra browser ls",
        )),
        several => Err(Failure::usage(
            format!("you have {} ready browser sessions", several.len()),
            "give the id of one: palyra browser ls",
        )),
    }
}

async fn screenshot(
    global: &Global,
    client: &Client,
    id: Option<String>,
    file: Option<PathBuf>,
    overwrite: bool,
) -> Result {
    let to_stdout = file.as_deref() == Some(Path::new("-"));
    if to_stdout && std::io::stdout().is_terminal() {
        let next = "redirect the output, or give --file page.png";
        return Err(Failure::usage(
            "a PNG image cannot be written to a terminal",
            next,
        ));
    }
    let id = match id {
        Some(id) => id,
        None => only_session(client).await?,
    };
    let png = client.browser_screenshot(&id).await?;
    if to_stdout {
        let mut stdout = std::io::stdout().lock();
        return Ok(stdout.write_all(&png).and_then(|()| stdout.flush())?);
    }
    let path = file.unwrap_or_else(|| format!("screenshot-{}.png", wall_ms()).into());
    let mut options = std::fs::File::options();
    options
        .write(true)
        .create(true)
        .truncate(true)
        .create_new(!overwrite);
    match options.open(&path).and_then(|mut file| file.write_all(&png)) {
        Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => {
            let next = "add --overwrite, or name another file";
            return Err(Failure::local(
                Class::Conflict,
                format!("{} exists already", path.display()),
                next,
            ));
        }
        written => written.map_err(|error| Failure::file("write", &path, &error))?,
    }
    let name = path.display().to_string();
    let saved = serde_json::json!({ "name": name, "bytes": png.len() });
    global.out().plain(&saved, &format!("saved {name}\n"))
}
