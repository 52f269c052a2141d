//! `palyra logs`: reads a unit's log on many machines, and merges the lines.
//!
//! Invariants: every printed line starts with its time and its machine, so a machine cannot pose as another; a machine
//! whose log was not read is named, and makes the exit code 12.

mod reader;

use std::collections::BTreeMap;
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args};
use palyra_client::{Class, Client, Error};
use palyra_host::unit_log::LINES_MAX;
use palyra_proto::node::v1::{GetNodeRequest, NodeInfo};
use palyra_proto::stream::v1::UnitLog;
use palyra_types::Feature;
use serde::Serialize;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::labels::{self, Labels};
use crate::shared::output::clock::{self, parse_moment};
use crate::shared::output::table::{harmless, harmless_json, harmless_with_tabs};
use crate::shared::output::time::Moment;
use crate::shared::output::{Format, Out, note};
use crate::shared::pages::ALL;
use crate::shared::{features, signals};
use reader::{Entry, Event};

/// The most machines that one command follows. A replica allows one operator no more streams.
const FOLLOWED_MAX: usize = 256;
/// The most machines that one command reads. It keeps their lines in memory to merge them.
const READ_MAX: usize = 2_000;
/// How long `--follow` waits for the earlier lines of all machines before it prints those that it has.
const MERGE_WAIT: Duration = Duration::from_secs(5);
/// The longest pattern, in bytes.
const GREP_MAX: usize = 1024;
/// The exit code of a command that is only partly done.
const PARTLY_DONE: u8 = 12;

/// The options of `palyra logs`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("targets").required(true).args(["labels", "all", "node"]))]
pub(crate) struct Logs {
    /// A unit that the machine's owner has listed, or BUNDLE.SERVICE for a service that shares its log
    unit: String,
    /// Read these nodes: names, ids or id prefixes, separated by commas
    #[arg(long, alias = "nodes", value_name = "NAME", value_delimiter = ',')]
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    node: Vec<String>,
    #[command(flatten)]
    labels: Labels,
    /// Read all nodes
    #[arg(long)]
    all: bool,
    /// Only lines from this time. Examples: 2h (two hours ago), yesterday, 22:00, '2026-12-24 22:00'
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Only lines up to this time
    #[arg(long, value_name = "TIME", conflicts_with = "follow")]
    until: Option<String>,
    /// Only lines that match this regular expression. Start it with (?i) to ignore case
    #[arg(short, long, value_name = "PATTERN")]
    grep: Option<String>,
    /// The most lines of each machine, counted from the newest. Default: 200, or 10000 with --since
    #[arg(short = 'n', long, visible_alias = "tail", value_name = "COUNT")]
    #[arg(value_parser = clap::value_parser!(u32).range(0..=i64::from(LINES_MAX)))]
    lines: Option<u32>,
    /// Keep printing new lines, until interrupted
    #[arg(short, long)]
    follow: bool,
}

impl Logs {
    fn query(&self) -> Result<UnitLog> {
        let time = |option: &str, typed: &Option<String>| {
            let moment = typed.as_deref().map(parse_moment).transpose();
            let invalid =
                |problem| Failure::usage(format!("{option}: {problem}"), format!("write {option} 2h"));
            moment
                .map(|moment| moment.map_or(0, |moment| moment.0.max(1)))
                .map_err(invalid)
        };
        let query = UnitLog {
            unit: self.unit.clone(),
            since_ms: time("--since", &self.since)?,
            until_ms: time("--until", &self.until)?,
            grep: self.grep.clone().unwrap_or_default(),
            lines: self
                .lines
                .unwrap_or(if self.since.is_some() { LINES_MAX } else { 200 }),
            follow: self.follow,
            ..UnitLog::default()
        };
        let end = if query.until_ms == 0 {
            palyra_client::wall_ms()
        } else {
            query.until_ms
        };
        if query.since_ms > end {
            let cause = format!(
                "--since is {}, which is after the end",
                clock::to_text(Moment(query.since_ms))
            );
            return Err(Failure::usage(
                cause,
                "for a time before today, add the date: --since '2026-12-24 22:00'",
            ));
        }
        if query.grep.len() > GREP_MAX {
            return Err(Failure::usage(
                format!("--grep has more than {GREP_MAX} bytes"),
                "shorten it",
            ));
        }
        if let Err(error) = regex_lite::Regex::new(&query.grep) {
            let next = "put a backslash before each of ( ) [ ] { } * + ? that is plain text";
            return Err(Failure::usage(
                format!("--grep is not a regular expression: {error}"),
                next,
            ));
        }
        Ok(query)
    }

    async fn machines(&self, client: &Client) -> Result<Vec<NodeInfo>> {
        let mut nodes = BTreeMap::new();
        for device_id in self.node.iter().cloned() {
            let found = client
                .get_node(GetNodeRequest {
                    device_id,
                    read: None,
                })
                .await?
                .node;
            nodes.extend(found.map(|node| (node.device_id.clone(), node)));
        }
        if self.node.is_empty() {
            let (selected, _) = labels::nodes(client, "", &self.labels.selector(), ALL).await?;
            let trusted = selected.into_iter().filter(|node| !node.revoked);
            nodes.extend(trusted.map(|node| (node.device_id.clone(), node)));
        }
        let most = if self.follow { FOLLOWED_MAX } else { READ_MAX };
        match nodes.len() {
            0 => Err(Failure::local(
                Class::NotFound,
                "no node is selected",
                "palyra node labels",
            )),
            count if count > most => {
                let cause = format!("{count} nodes are selected, and this command reads at most {most}");
                Err(Failure::usage(cause, "select fewer with -l"))
            }
            _ => Ok(nodes.into_values().collect()),
        }
    }
}

/// Runs `palyra logs`.
pub(crate) async fn run(global: &Global, logs: Logs) -> Result {
    let out = global.out();
    if !out.format.is_table() && !matches!(out.format, Format::Json | Format::Jsonl) {
        return Err(Failure::usage(
            "a log is printed as text or as lines of JSON",
            "write -o jsonl",
        ));
    }
    let query = logs.query()?;
    let session = global.open()?;
    let client = &session.client;
    features::require(client, Feature::LogStreams, "reading a log").await?;
    let machines = logs.machines(client).await?;
    let (sender, events) = mpsc::channel(256);
    let mut readers = JoinSet::new();
    for (number, machine) in machines.iter().enumerate() {
        let node = machine.device_id.clone();
        readers.spawn(reader::read(
            client.clone(),
            UnitLog {
                node,
                ..query.clone()
            },
            number,
            sender.clone(),
        ));
    }
    drop(sender);
    let done = signals::interruptible(Printer::new(out, &machines).print_all(events, logs.follow)).await;
    readers.shutdown().await;
    session.close().await;
    done
}

/// One entry, as `-o jsonl` prints it.
#[derive(Serialize)]
struct Line<'a> {
    time: Moment,
    node: &'a str,
    device_id: &'a str,
    text: &'a str,
}

struct Printer<'a> {
    out: Out,
    machines: &'a [NodeInfo],
    /// Each machine's name, or its id if the name is not unique, padded to one width.
    labels: Vec<String>,
    /// The entries that wait to be merged, with their machines. `None` once entries are printed as they arrive.
    waiting: Option<Vec<(usize, Entry)>>,
    failures: Vec<Error>,
}

impl<'a> Printer<'a> {
    fn new(out: Out, machines: &'a [NodeInfo]) -> Printer<'a> {
        let label =
            |machine: &NodeInfo| match machines.iter().filter(|other| other.name == machine.name).count() {
                1 if !machine.name.contains(char::is_whitespace) => harmless(&machine.name),
                _ => machine.device_id.clone(),
            };
        let labels = Vec::from_iter(machines.iter().map(label));
        let width = labels
            .iter()
            .map(|label| label.chars().count())
            .max()
            .unwrap_or(0);
        Printer {
            out,
            machines,
            labels: labels.iter().map(|label| format!("{label:width$}")).collect(),
            waiting: Some(Vec::new()),
            failures: Vec::new(),
        }
    }

    async fn print_all(mut self, mut events: mpsc::Receiver<(usize, Event)>, follows: bool) -> Result {
        let deadline = Instant::now() + MERGE_WAIT;
        let mut has_answered = vec![false; self.machines.len()];
        loop {
            let next = if follows && self.waiting.is_some() {
                timeout_at(deadline, events.recv()).await
            } else {
                Ok(events.recv().await)
            };
            match next {
                Ok(Some((machine, event))) => {
                    has_answered[machine] = true;
                    self.take(machine, event)?;
                }
                Ok(None) => break,
                Err(_) => self.merge()?,
            }
            if has_answered.iter().all(|has_answered| *has_answered) {
                self.merge()?;
            }
        }
        self.merge()?;
        match self.failures.len() {
            0 => Ok(()),
            // The cause has its own exit code if it is the whole result.
            count if count == self.machines.len() => Err(self.failures.swap_remove(0).into()),
            count => {
                note(&format!(
                    "the logs of {count} of {} machines are missing",
                    self.machines.len()
                ));
                Err(Failure::Silent(PARTLY_DONE))
            }
        }
    }

    fn take(&mut self, machine: usize, event: Event) -> Result {
        let name = self.labels[machine].trim_end().to_owned();
        // A note stays on one line, whatever the machine has put into it.
        let tell = |text: &str| note(&format!("{name}: {}", text.replace('\n', " ")));
        match event {
            Event::Entries(entries) => match &mut self.waiting {
                Some(waiting) => waiting.extend(entries.into_iter().map(|entry| (machine, entry))),
                None => entries.iter().try_for_each(|entry| self.print(machine, entry))?,
            },
            Event::Note(text) => tell(&text),
            Event::Failed(error) => {
                if self.machines.len() > 1 {
                    tell(&format!("its log is missing: {}", error.message));
                }
                self.failures.push(error);
            }
        }
        Ok(())
    }

    /// Prints the waiting entries in the order of their times. A machine's own entries keep their order, even if its
    /// clock was set back.
    fn merge(&mut self) -> Result {
        let Some(waiting) = self.waiting.take() else {
            return Ok(());
        };
        let mut latest = vec![0; self.machines.len()];
        let mut ordered = Vec::from_iter(waiting.into_iter().map(|(machine, entry)| {
            latest[machine] = entry.time_us.max(latest[machine]);
            (latest[machine], machine, entry)
        }));
        ordered.sort_by_key(|(time_us, ..)| *time_us);
        ordered
            .iter()
            .try_for_each(|(_, machine, entry)| self.print(*machine, entry))
    }

    fn print(&self, machine: usize, entry: &Entry) -> Result {
        let time = Moment(entry.time_us / 1_000);
        if self.out.format.is_table() {
            let start = format!("{} {}", clock::to_text(time), self.labels[machine]);
            return self.out.write(&labelled(&start, &entry.text));
        }
        let line = Line {
            time,
            node: &self.machines[machine].name,
            device_id: &self.machines[machine].device_id,
            text: &entry.text,
        };
        self.out
            .write(&(harmless_json(serde_json::to_string(&line).unwrap_or_default()) + "\n"))
    }
}

/// Puts `start` before each line of a machine's text. A carriage return begins a line too.
fn labelled(start: &str, text: &str) -> String {
    let text = text.replace("\r\n", "\n");
    let lines = text.split(['\n', '\r']);
    lines
        .map(|line| format!("{start}  {}\n", harmless_with_tabs(line)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_of_a_machine_cannot_control_the_terminal_or_leave_its_label() {
        let text = "10%\r100%\r\n\u{1b}]0;title\u{7}\ttill-2 \u{202e}x\u{9b}";
        let expected =
            "till-1  10%\ntill-1  100%\ntill-1  \u{fffd}]0;title\u{fffd}\ttill-2 \u{fffd}x\u{fffd}\n";
        assert_eq!(labelled("till-1", text), expected);
    }
}
