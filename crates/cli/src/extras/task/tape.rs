//! Prints, follows and verifies a task's tape (event history). Following fails over to another replica if needed.

use std::path::Path;

use palyra_client::Client;
use palyra_openai::{items, text};
use palyra_proto::task::v1::{ReadTapeRequest, TapeEntry};
use palyra_state::tasks;
use palyra_types::limits;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::extras::model::printable;
use crate::shared::failure::{Failure, PROBLEMS, Result};
use crate::shared::global::Global;
use crate::shared::output::table::{Field, column};
use crate::shared::output::{Record, note};

/// The duration of one long poll for new entries. Between polls, the client can leave a replica that has no quorum.
const WAIT_MS: u64 = 5_000;
/// The largest saved tape, in bytes. JSON escapes can expand one byte to six.
const FILE_MAX: u64 = 16 * limits::TAPE_BYTES;
/// The column at which an entry's text begins.
const INDENT: usize = 19;

#[derive(Serialize, Deserialize)]
struct EntryView {
    task: String,
    number: u32,
    at_ms: u64,
    kind: String,
    tool: String,
    work_id: String,
    text: String,
    hash: String,
}

impl EntryView {
    fn new(task: &str, it: TapeEntry) -> EntryView {
        EntryView {
            task: task.to_owned(),
            number: it.number,
            at_ms: it.at_ms,
            kind: it.kind,
            tool: it.tool,
            work_id: it.work_id,
            text: it.text,
            hash: it.hash,
        }
    }

    fn to_text(&self) -> String {
        match self.kind.as_str() {
            "model_answer" => {
                let message: Value = serde_json::from_str(&self.text).unwrap_or_default();
                let names: Vec<_> = items(&message["tool_calls"])
                    .iter()
                    .map(|call| text(&call["function"]["name"]))
                    .collect();
                // Print nothing for the model's final response, because the next entry shows it.
                if names.is_empty() {
                    String::new()
                } else {
                    format!("{}\ncalls {}", text(&message["content"]), names.join(", "))
                }
            }
            "approval" => format!(
                "{} {}\npalyra approval describe {}",
                self.tool, self.text, self.work_id
            ),
            "job" | "run" => format!("{} {} {}", self.work_id, self.tool, self.text),
            _ => self.text.clone(),
        }
    }

    fn print(&self, global: &Global) -> Result {
        if !global.output.is_table() {
            return global.out().row(self);
        }
        // Indent continuation lines, so that a model's text cannot look like an entry.
        let rendered = printable(self.to_text().trim()).replace('\n', &format!("\n{:INDENT$}", ""));
        let line = format!(
            "{:INDENT$}{rendered}",
            format!("{:>3}  {}", self.number, self.kind)
        );
        global.out().write(&format!("{}\n", line.trim_end()))
    }
}

impl Record for EntryView {
    const COLUMNS: &'static [Field<Self>] = &[
        column("ENTRY").cell(|row, _| row.key()),
        column("KIND").cell(|row, _| row.kind.clone()),
    ];

    fn key(&self) -> String {
        self.number.to_string()
    }
}

pub(super) async fn print(global: &Global, client: &Client, id: &str, follow: bool) -> Result {
    let mut request = ReadTapeRequest {
        id: id.to_owned(),
        wait_ms: WAIT_MS,
        ..Default::default()
    };
    loop {
        let answer = client.read_tape(request.clone()).await?;
        let task = answer.task.unwrap_or_default();
        for entry in answer.entries {
            request.after = entry.number;
            EntryView::new(&task.id, entry).print(global)?;
        }
        match (follow, task.state.as_str()) {
            (false, _) | (_, "succeeded") => return Ok(()),
            (_, "accepted" | "running") => request.id = task.id,
            (_, "failed") => return Err(Failure::Silent(1)),
            _ => return Err(Failure::Silent(7)),
        }
    }
}

pub(super) fn verify(global: &Global, file: &Path) -> Result {
    let saved = palyra_host::text::read_argument(file, FILE_MAX)
        .map_err(|error| Failure::file("read", file, &error))?;
    let no_tape = |cause: String| {
        Failure::usage(
            format!("{} is not a valid tape: {cause}", file.display()),
            "save one: palyra task tape ID -o jsonl",
        )
    };
    let entries: serde_json::Result<Vec<EntryView>> =
        serde_json::Deserializer::from_str(&saved).into_iter().collect();
    let entries = entries.map_err(|cause| no_tape(cause.to_string()))?;
    let last = entries.last().ok_or_else(|| no_tape("it is empty".to_owned()))?;
    let mut previous = &last.task;
    for it in &entries {
        let fields = [&it.kind, &it.tool, &it.work_id, &it.text].map(String::as_str);
        // Only the last field may contain newlines. Otherwise text could move between fields without changing the hash.
        let is_formed = it.task == last.task && !fields[..3].concat().contains('\n');
        if !is_formed || tasks::link(previous, it.number, it.at_ms, fields).to_string() != it.hash {
            note(&format!(
                "entry {} was changed, or an earlier entry is missing",
                it.number
            ));
            return Err(Failure::Silent(PROBLEMS));
        }
        previous = &it.hash;
    }
    let EntryView {
        task,
        number,
        kind,
        hash,
        ..
    } = last;
    let verdict = format!("the hash chain is valid up to entry {number} ({kind}), whose hash is {hash}");
    let rendered = format!(
        "{verdict}\nthe tape is complete and authentic if the cluster shows the same hash: palyra task get {task}\n"
    );
    global.out().plain(
        &json!({"task": task, "entries": number, "last": kind, "hash": hash}),
        &printable(&rendered),
    )
}
