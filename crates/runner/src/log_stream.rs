//! Answers a [`Query`] for a unit's log with the [`Message`]s of a stream.
//!
//! Invariants: the owner's list is checked at the start, and again while the stream lasts; an entry is masked before it
//! is searched or cut, so a search cannot guess a secret; a reader that goes on from a position misses no entry that
//! the journal still has.

use std::io::Write;
use std::os::unix::net::UnixStream;
use std::process::Stdio;
use std::time::SystemTime;

use palyra_bundle::output::Mask;
use palyra_capability::text::without_colours;
use palyra_host::unit_log::{ALIVE_EVERY, LINES_MAX, Message, Query, TEXT_MAX};
use regex_lite::Regex;
use tokio::io::{AsyncBufReadExt, BufReader, Split};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::{Instant, sleep_until};

use crate::logs::{Entry, LogRead, SharedUnits, micros, selection};
use crate::serve::PATH;
use crate::{Settings, secrets};

/// The most bytes of text that are sent before the stream has caught up.
const BACKLOG_BYTES: usize = 4 << 20;
const OMITTED_FOR_LIMIT: &str = "there are more than were asked for";
const OMITTED_FOR_SECRET: &str = "they may have a secret that the machine has deleted";

/// A running journalctl.
struct Journal {
    process: Child,
    lines: Split<BufReader<ChildStdout>>,
}

impl Journal {
    fn start(selection: &[String], options: &[String]) -> Result<Journal, String> {
        let mut command = Command::new("journalctl");
        command.env("PATH", PATH).kill_on_drop(true);
        command
            .args(selection)
            .args(["--output", "json", "--all", "--quiet"])
            .args(options);
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut process = command
            .spawn()
            .map_err(|error| format!("cannot start journalctl: {error}"))?;
        let output = process.stdout.take().ok_or("journalctl has no output")?;
        let lines = BufReader::new(output).split(b'\n');
        Ok(Journal { process, lines })
    }

    /// Waits for the end, so that a failure is not taken for an empty log.
    async fn finish(self) -> Result<(), String> {
        let ended = self
            .process
            .wait_with_output()
            .await
            .map_err(|error| error.to_string())?;
        if ended.status.success() {
            return Ok(());
        }
        Err(format!(
            "journalctl failed: {}",
            String::from_utf8_lossy(&ended.stderr).trim()
        ))
    }
}

/// What must not leave the machine, as of one moment.
struct Secrets {
    mask: Mask,
    /// Earlier entries may have a secret that the machine no longer knows.
    masked_since_us: u64,
}

impl Secrets {
    fn hide(&self, text: &str) -> String {
        self.mask.apply(text)
    }
}

/// One stream to the agent.
struct Reader<'a> {
    settings: &'a Settings,
    query: &'a Query,
    agent: &'a UnixStream,
    pattern: Regex,
    /// The unit as the owner or the bundle lists it.
    unit: String,
    /// Set if the unit is a bundle's.
    of_bundle: Option<LogRead>,
    next_check: Instant,
}

/// Sends the messages, until the log ends or the agent stops reading.
pub(super) async fn serve(settings: &Settings, query: &Query, agent: &UnixStream) -> Result<(), String> {
    let shared = SharedUnits::read(settings);
    let unit = shared.find(&query.unit)?;
    let pattern = Regex::new(&query.grep).map_err(|error| format!("the pattern is invalid: {error}"))?;
    let mut reader = Reader {
        settings,
        query,
        agent,
        pattern,
        of_bundle: LogRead::of(&unit, &shared.listed),
        unit,
        next_check: Instant::now() + ALIVE_EVERY,
    };
    reader.send(&Message::Alive)?;
    let selection = selection(&reader.unit);
    let mut position = query.after.clone();
    if position.is_empty() {
        position = reader.send_backlog(&selection).await?;
    } else {
        // With --follow, journalctl reads only the present boot, and the reader may have left during an earlier one.
        reader.send_later(&selection, &mut position, false).await?;
    }
    if query.follow {
        reader.send_later(&selection, &mut position, true).await?;
    }
    Ok(())
}

/// A time as journalctl takes it.
fn timestamp(time_us: u64) -> String {
    format!("@{}.{:06}", time_us / 1_000_000, time_us % 1_000_000)
}

impl Reader<'_> {
    fn send(&mut self, message: &Message) -> Result<(), String> {
        let sent = self.agent.write_all(message.to_line().as_bytes());
        sent.map_err(|error| format!("the reader has gone: {error}"))
    }

    fn secrets(&self) -> Result<Secrets, String> {
        let Some(read) = &self.of_bundle else {
            return Ok(Secrets {
                mask: secrets::mask_for_system()?,
                masked_since_us: 0,
            });
        };
        // A deletion between the two reads must show in the time.
        let mask = secrets::mask(&read.bundle)?;
        let masked_since_us = read.readable_from().map_or(0, micros);
        Ok(Secrets {
            mask,
            masked_since_us,
        })
    }

    /// The text to send for an entry, if the pattern matches it.
    fn select(&self, secrets: &Secrets, entry: &Entry) -> Option<String> {
        // Removing colours can join the parts of a secret, or take a character from it.
        let text = secrets.hide(&without_colours(&secrets.hide(&entry.text)));
        self.pattern.is_match(&text).then_some(text)
    }

    fn send_entry(&mut self, time_us: u64, mut text: String, position: String) -> Result<(), String> {
        if text.len() > TEXT_MAX {
            text.truncate(text.floor_char_boundary(TEXT_MAX - '…'.len_utf8()));
            text.push('…');
        }
        self.send(&Message::Entry {
            time_us,
            text,
            position,
        })
    }

    /// Returns the journal's next entry. Meanwhile, it checks the owner's list and shows that the machine is there.
    async fn next(&mut self, journal: &mut Journal) -> Result<Option<Entry>, String> {
        loop {
            tokio::select! {
                biased;
                () = sleep_until(self.next_check) => {
                    let shared = SharedUnits::read(self.settings);
                    self.of_bundle = LogRead::of(&shared.find(&self.unit)?, &shared.listed);
                    self.send(&Message::Alive)?;
                    self.next_check = Instant::now() + ALIVE_EVERY;
                }
                line = journal.lines.next_segment() => {
                    let Some(line) = line.map_err(|error| error.to_string())? else {
                        return Ok(None);
                    };
                    if let Some(entry) = Entry::parse(&String::from_utf8_lossy(&line)) {
                        return Ok(Some(entry));
                    }
                }
            }
        }
    }

    /// Sends the newest entries, and returns the position after them.
    async fn send_backlog(&mut self, selection: &[String]) -> Result<String, String> {
        let began = timestamp(micros(SystemTime::now()));
        let mut options = vec!["--reverse".to_owned()];
        for (option, time_ms) in [("--since", self.query.since_ms), ("--until", self.query.until_ms)] {
            if time_ms != 0 {
                options.push(format!("{option}={}", timestamp(time_ms.saturating_mul(1_000))));
            }
        }
        let secrets = self.secrets()?;
        let mut journal = Journal::start(selection, &options)?;
        let mut newest = None;
        let mut selected = Vec::new();
        let mut bytes = 0;
        let omitted = loop {
            let Some(entry) = self.next(&mut journal).await? else {
                journal.finish().await?;
                break "";
            };
            newest.get_or_insert_with(|| entry.cursor.clone());
            if entry.time_us < secrets.masked_since_us {
                break OMITTED_FOR_SECRET;
            }
            let Some(text) = self.select(&secrets, &entry) else {
                continue;
            };
            if selected.len() >= self.query.lines.min(LINES_MAX) as usize || bytes > BACKLOG_BYTES {
                break OMITTED_FOR_LIMIT;
            }
            bytes += text.len();
            selected.push((entry.time_us, text));
        };
        // The service may have got another secret, and printed it, while the log was read.
        let secrets = self.secrets()?;
        for (time_us, text) in selected.into_iter().rev() {
            self.send_entry(time_us, secrets.hide(&text), String::new())?;
        }
        let position = newest.unwrap_or(began);
        self.send(&Message::CaughtUp {
            position: position.clone(),
            omitted: omitted.to_owned(),
            now_ms: micros(SystemTime::now()) / 1_000,
        })?;
        Ok(position)
    }

    /// Sends each entry after `position`, which is a cursor of the journal or a time, and advances it.
    async fn send_later(
        &mut self,
        selection: &[String],
        position: &mut String,
        follows: bool,
    ) -> Result<(), String> {
        // Some versions skip an entry with --after-cursor if the one of the cursor has been deleted.
        let start = if position.starts_with('@') {
            "--since"
        } else {
            "--cursor"
        };
        let mut options = vec!["--no-tail".to_owned(), format!("{start}={position}")];
        options.extend(follows.then(|| "--follow".to_owned()));
        let mut journal = Journal::start(selection, &options)?;
        while let Some(entry) = self.next(&mut journal).await? {
            let secrets = self.secrets()?;
            if entry.cursor == *position || entry.time_us < secrets.masked_since_us {
                continue;
            }
            position.clone_from(&entry.cursor);
            if let Some(text) = self.select(&secrets, &entry) {
                self.send_entry(entry.time_us, text, entry.cursor)?;
            }
        }
        // A shutdown kills journalctl. The stream then only ends, and the reader opens another.
        if follows
            && journal
                .process
                .wait()
                .await
                .is_ok_and(|status| status.code().is_none())
        {
            return Ok(());
        }
        journal.finish().await
    }
}
