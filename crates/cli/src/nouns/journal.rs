//! `palyra journal`: reads and verifies the journal, the record of every accepted action.

pub(crate) mod export;
mod filter;
pub(crate) mod retention;
pub(crate) mod search;
mod view;

use std::collections::VecDeque;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use palyra_client::{Class, Client, Event, Follow, Step};
use palyra_proto::common::v1::ReadInfo;
use palyra_proto::journal::v1::{Cursor, StreamEventsRequest, TailRequest, VerifyRequest};
use tokio::process::Command;

use crate::shared::failure::{Failure, PROBLEMS, Result};
use crate::shared::global::Global;
use crate::shared::output::{Format, Out, Source, note};
use crate::shared::search::print_counts;
use crate::shared::watch::tell;
use filter::{Filter, FilterArgs};
use view::{OfflineView, Printer, RowView, VerifyView};

/// The default number of rows to show.
const LAST: u32 = 20;
/// The maximum number of newest rows to request at once. To get more, the journal is read from the beginning.
const LAST_ASKED: u32 = 1_000;

/// The options of `palyra journal`. Without a subcommand it behaves like `journal tail`.
#[derive(Debug, Args)]
pub(crate) struct Journal {
    #[command(flatten)]
    tail: Tail,
    #[command(subcommand)]
    verb: Option<Verb>,
}

/// The subcommands of `palyra journal`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Print journal rows, oldest first. Default: the last 20
    #[command(
        visible_aliases = ["ls", "list"],
        after_help = "Example:\n  palyra journal tail -f\n  \
                      palyra journal tail --since yesterday --until today --actor anna\n  \
                      palyra journal tail --subject web-1 --last 5\n  \
                      palyra journal tail --from 88123 --action pairing. -o jsonl\n\n\
                      Times are in your zone: palyra config describe time_zone"
    )]
    Tail(Tail),
    /// Show one row with its details and hashes
    #[command(
        visible_aliases = ["get", "show"],
        after_help = "Example:\n  palyra journal describe 88123.0"
    )]
    Describe {
        /// The row's position as shown by `palyra journal tail -o wide`: INDEX or INDEX.ORDINAL
        #[arg(value_parser = parse_cursor)]
        cursor: Cursor,
    },
    /// Verify the journal's hash chain on a replica, in a data directory or in an export. Exits with 14 if it is broken
    #[command(
        after_help = "Example:\n  palyra journal verify\n  palyra journal verify --data-dir /backup/r1\n  \
        palyra journal verify audit/"
    )]
    Verify {
        /// Verify offline, in the data directory of a stopped replica or a copy of it
        #[arg(long, value_name = "DIR")]
        data_dir: Option<PathBuf>,
        #[command(flatten)]
        export: export::Export,
    },
    /// Show or change how many journal rows are kept, and for how long
    #[command(
        after_help = "Example:\n  palyra journal retention\n  palyra journal retention set --max-age 800d"
    )]
    Retention {
        #[command(subcommand)]
        verb: Option<retention::Verb>,
    },
}

/// The options of `palyra journal tail`.
#[derive(Debug, Clone, Default, PartialEq, Args)]
pub(crate) struct Tail {
    /// Keep printing new rows. Switches to another replica if one fails
    #[arg(short, long, visible_alias = "watch", visible_short_alias = 'w')]
    follow: bool,
    #[command(flatten)]
    ask: FilterArgs,
    /// Show only the last COUNT matching rows. Default: 20, or all with --since
    #[arg(long, visible_alias = "limit", value_name = "COUNT")]
    last: Option<u32>,
    /// Start at this position: INDEX or INDEX.ORDINAL, as shown by -o wide
    #[arg(long, value_name = "CURSOR", value_parser = parse_cursor, conflicts_with = "last")]
    from: Option<Cursor>,
    /// Print the newest rows first
    #[arg(short = 'r', long, visible_alias = "reverse", conflicts_with_all = ["follow", "from"])]
    desc: bool,
    /// Print the number of matching rows, in total and per action, instead of the rows
    #[arg(long, conflicts_with_all = ["follow", "from", "last"])]
    count: bool,
}

fn parse_cursor(text: &str) -> std::result::Result<Cursor, String> {
    let bad = || format!("{text:?} is not a cursor: write INDEX or INDEX.ORDINAL");
    let (index, ordinal) = text.split_once('.').unwrap_or((text, "0"));
    Ok(Cursor {
        index: index.parse().map_err(|_| bad())?,
        ordinal: ordinal.parse().map_err(|_| bad())?,
    })
}

/// The preceding cursor. Needed because a feed starts after the cursor that it is given.
fn before(cursor: Cursor) -> Cursor {
    match cursor.ordinal.checked_sub(1) {
        Some(ordinal) => Cursor {
            index: cursor.index,
            ordinal,
        },
        None => Cursor {
            index: cursor.index.saturating_sub(1),
            ordinal: u32::MAX,
        },
    }
}

/// Runs a subcommand of `palyra journal`.
pub(crate) async fn run(global: &Global, journal: Journal) -> Result {
    if journal.verb.is_some() && journal.tail != Tail::default() {
        let message = "the options of `tail` cannot come before a subcommand";
        return Err(Failure::usage(
            message,
            "put them last: palyra journal tail --since yesterday",
        ));
    }
    match journal.verb.unwrap_or(Verb::Tail(journal.tail)) {
        Verb::Verify { export, .. } if !export.paths.is_empty() => {
            return export::verify(global.out(), export);
        }
        Verb::Verify {
            data_dir: Some(data_dir),
            ..
        } => return verify_folder(global.out(), data_dir).await,
        Verb::Verify { data_dir: None, .. } => {
            let session = global.open()?;
            let answer = session.client.verify_journal(VerifyRequest::default()).await?;
            let source = Source::from(answer.read);
            let view = VerifyView::from(answer);
            global.out().one(&view, source, &view.facts(source.served_by))?;
            session.close().await;
            if !view.intact {
                return Err(Failure::Silent(PROBLEMS));
            }
        }
        Verb::Retention { verb } => {
            let session = global.open()?;
            retention::run(global, &session.client, verb).await?;
            session.close().await;
        }
        Verb::Describe { cursor } => {
            let session = global.open()?;
            describe(&session.client, global.out(), cursor).await?;
            session.close().await;
        }
        Verb::Tail(tail) => {
            let session = global.open()?;
            print_rows(&session.client, global, tail).await?;
            session.close().await;
        }
    }
    Ok(())
}

async fn describe(client: &Client, out: Out, cursor: Cursor) -> Result {
    let request = TailRequest {
        after: Some(before(cursor)),
        ..TailRequest::default()
    };
    let mut feed = client.follow(request, Some(client.timeout()));
    let rows: Vec<RowView> = loop {
        match feed.next().await? {
            Step::Rows(rows) => break rows.into_iter().map(RowView::from).collect(),
            Step::End => break Vec::new(),
            // Ignore gaps: old rows next to the requested one may have been deleted, which does not matter here.
            Step::Gap(_) | Step::Moved { .. } | Step::Lost { .. } => {}
        }
    };
    match rows.first().filter(|row| row.is_at(cursor)) {
        Some(row) => out.one(row, feed.read().into(), &row.facts()),
        None => {
            let message = format!("the journal has no row {}.{}", cursor.index, cursor.ordinal);
            Err(Failure::local(
                Class::NotFound,
                message,
                "palyra journal tail -o wide",
            ))
        }
    }
}

async fn print_rows(client: &Client, global: &Global, tail: Tail) -> Result {
    let out = global.out();
    // Without `--follow`, time out if the cluster is unreachable. With it, wait indefinitely by default.
    let patience = if tail.follow {
        global.timeout
    } else {
        Some(client.timeout())
    };
    let keep = match tail.last {
        Some(last) => last,
        None if tail.ask.has_beginning() => u32::MAX,
        None => LAST,
    };
    let filter = tail.ask.resolve(client).await?;
    if tail.count {
        let answer = client.list_rows(filter.request(String::new(), 1, true)).await?;
        if filter.is_partly_applied(&answer) {
            note(
                "this replica's release counts only rows whose own subject matches, and knows only one --action",
            );
        }
        if let Some(first) = answer.gap_first {
            note(&missed(first));
        }
        return print_counts(out, answer.page.unwrap_or_default(), answer.read.into());
    }
    let mut request = TailRequest {
        after: tail.from.map(before),
        action_prefix: filter.prefix_for_feeds(client).await,
        ..TailRequest::default()
    };
    let mut printer = Printer::new(out);
    if tail.from.is_none() {
        let newest = match search(client, &filter, keep).await {
            Ok(Some(newest)) => newest,
            Ok(None) => newest(client, &request, &filter, keep, patience).await?,
            // Fall back to the event feed, which works with first-release replicas and waits for an unreachable
            // cluster.
            Err(error) if error.class == Class::Unsupported || tail.follow => {
                newest(client, &request, &filter, keep, patience).await?
            }
            Err(error) => return Err(error.into()),
        };
        let mut rows: Vec<RowView> = newest.rows.into();
        if tail.desc {
            rows.reverse();
        }
        if !tail.follow {
            return print_all(&mut printer, &rows, newest.read);
        }
        printer.print(&rows)?;
        request.after = newest.end;
    }
    if tail.follow {
        return follow(client, &mut printer, request, &filter, patience).await;
    }
    let mut feed = client.follow(request, patience);
    let mut gathered = Vec::new();
    while let Some(rows) = next_rows(&mut feed, &filter).await? {
        if out.format == Format::Json {
            gathered.extend(rows);
        } else {
            printer.print(&rows)?;
        }
    }
    if out.format == Format::Json {
        print_all(&mut printer, &gathered, feed.read())?;
    }
    Ok(())
}

/// Prints new rows, starting at `from`, until interrupted.
async fn follow(
    client: &Client,
    printer: &mut Printer,
    from: TailRequest,
    filter: &Filter,
    patience: Option<Duration>,
) -> Result {
    let request = StreamEventsRequest {
        from_first: from.after.is_none(),
        after: from.after,
        action_prefix: from.action_prefix,
        ..StreamEventsRequest::default()
    };
    let mut feed = client.events(request, patience);
    loop {
        match feed.next().await? {
            Event::Rows(mut rows) => {
                rows.retain(|row| filter.means(row));
                printer.print(&rows.into_iter().map(RowView::from).collect::<Vec<_>>())?;
            }
            Event::Gap { first, .. } => note(&missed(first)),
            event => tell(&event),
        }
    }
}

fn missed(first: Cursor) -> String {
    format!(
        "some rows before {}.{} were trimmed; see palyra journal retention",
        first.index, first.ordinal
    )
}

/// The newest rows of the journal, and the position at which reading stopped.
struct Newest {
    rows: VecDeque<RowView>,
    /// The position of the last row read. `--follow` continues after it.
    end: Option<Cursor>,
    read: Option<ReadInfo>,
}

/// The last `keep` matching rows, filtered by the replica. Returns `None` if the replica is too old for the filter.
async fn search(
    client: &Client,
    filter: &Filter,
    keep: u32,
) -> std::result::Result<Option<Newest>, palyra_client::Error> {
    let mut has_gap = false;
    let (mut rows, mut read, mut after) = (VecDeque::new(), None, String::new());
    loop {
        let left = keep as usize - rows.len();
        let limit = u32::try_from(left).unwrap_or(keep).clamp(1, LAST_ASKED);
        let answer = client.list_rows(filter.request(after, limit, false)).await?;
        read = read.or(answer.read);
        if filter.is_partly_applied(&answer) {
            return Ok(None);
        }
        if let Some(first) = answer.gap_first.filter(|_| !has_gap) {
            has_gap = true;
            note(&missed(first));
        }
        for row in answer.rows.into_iter().take(left) {
            rows.push_front(RowView::from(row));
        }
        after = answer.page.unwrap_or_default().next;
        if after.is_empty() || rows.len() == keep as usize {
            let end = read.map(|read| Cursor {
                index: read.index,
                ordinal: u32::MAX,
            });
            return Ok(Some(Newest { rows, end, read }));
        }
    }
}

/// The last `keep` matching rows, read from the event feed. With a filter, reads the whole journal, because an older
/// replica would limit the rows before filtering them.
async fn newest(
    client: &Client,
    request: &TailRequest,
    filter: &Filter,
    keep: u32,
    patience: Option<Duration>,
) -> Result<Newest> {
    let last = if !filter.is_all() || keep > LAST_ASKED {
        0
    } else {
        keep.max(1)
    };
    let request = TailRequest {
        follow: false,
        last,
        ..request.clone()
    };
    let keep = keep as usize;
    let mut rows = VecDeque::new();
    let mut feed = client.follow(request, patience);
    while let Some(more) = next_rows(&mut feed, filter).await? {
        rows.extend(more);
        rows.drain(..rows.len().saturating_sub(keep));
    }
    Ok(Newest {
        rows,
        end: feed.cursor(),
        read: feed.read(),
    })
}

/// The feed's next matching rows, or `None` at its end.
async fn next_rows(feed: &mut Follow, filter: &Filter) -> Result<Option<Vec<RowView>>> {
    loop {
        match feed.next().await? {
            Step::Rows(mut rows) => {
                rows.retain(|row| filter.means(row));
                return Ok(Some(rows.into_iter().map(RowView::from).collect()));
            }
            Step::Gap(first) => note(&missed(first)),
            Step::End => return Ok(None),
            Step::Moved { endpoint, cause } => tell(&Event::Moved { endpoint, cause }),
            Step::Lost { cause } => tell(&Event::Lost { cause }),
        }
    }
}

fn print_all(printer: &mut Printer, rows: &[RowView], read: Option<ReadInfo>) -> Result {
    if printer.out.format == Format::Json {
        return printer.out.list(rows, read.into());
    }
    printer.print(rows)
}

/// Verifies a data directory by running `palyrad`, because only `palyrad` can open the database.
async fn verify_folder(out: Out, data_dir: PathBuf) -> Result {
    std::fs::metadata(&data_dir).map_err(|error| Failure::file("find", &data_dir, &error))?;
    let program = palyrad();
    let done = Command::new(&program)
        .arg("journal-verify")
        .arg("--data-dir")
        .arg(&data_dir)
        .args(["-o", "json"])
        .output();
    let done = done.await.map_err(|error| {
        let next = "put palyrad next to palyra, or on the PATH";
        let message = format!(
            "cannot run {}, which verifies data directories: {error}",
            program.display()
        );
        Failure::local(Class::Unsupported, message, next)
    })?;
    match serde_json::from_slice::<OfflineView>(&done.stdout) {
        Ok(view) => {
            out.plain(&view, &crate::shared::output::table::facts(&view.facts()))?;
            if view.intact {
                Ok(())
            } else {
                Err(Failure::Silent(PROBLEMS))
            }
        }
        Err(_) => {
            let words = String::from_utf8_lossy(&done.stderr);
            let cause = words.trim().trim_start_matches("palyrad: ");
            let cause = if cause.is_empty() {
                "palyrad printed nothing"
            } else {
                cause
            };
            let message = format!(
                "the journal in {} could not be checked: {cause}",
                data_dir.display()
            );
            let next = "give the data directory of a stopped replica, or a copy of one";
            Err(Failure::local(Class::Precondition, message, next))
        }
    }
}

/// The `palyrad` next to this program, or else the one in `PATH`.
fn palyrad() -> PathBuf {
    let beside = std::env::current_exe()
        .ok()
        .map(|path| path.with_file_name("palyrad"));
    beside
        .filter(|path| path.is_file())
        .unwrap_or_else(|| PathBuf::from("palyrad"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn journal_cursor_can_be_parsed_and_decremented() {
        assert_eq!(parse_cursor("7").unwrap(), Cursor { index: 7, ordinal: 0 });
        assert_eq!(parse_cursor("7.2").unwrap(), Cursor { index: 7, ordinal: 2 });
        assert!(parse_cursor("7.").is_err() && parse_cursor("x").is_err());
        assert_eq!(
            before(Cursor { index: 7, ordinal: 2 }),
            Cursor { index: 7, ordinal: 1 }
        );
        assert_eq!(
            before(Cursor { index: 7, ordinal: 0 }),
            Cursor {
                index: 6,
                ordinal: u32::MAX
            }
        );
    }
}
