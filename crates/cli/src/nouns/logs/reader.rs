//! Reads one machine's log, and connects again when its stream is lost.
//!
//! Invariant: each entry is passed on once. The earlier entries are passed on only when all of them have arrived, and a
//! later stream goes on after the last one.

use std::time::Duration;

use palyra_client::{Class, Client, Error};
use palyra_host::unit_log::{ALIVE_EVERY, LINES_MAX, MESSAGE_MAX, Message};
use palyra_proto::stream::v1::{Target, UnitLog, target::Kind};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{sleep, timeout};

/// Limits the machines that send their earlier entries at one time.
static TURNS: Semaphore = Semaphore::const_new(32);
/// How often a log is asked for without `--follow`.
const ATTEMPTS: u32 = 3;
/// The first and the longest wait before the next attempt.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(10));
/// The most bytes of earlier entries from one machine. An agent sends half of that at most.
const BACKLOG_BYTES: usize = 10 << 20;
/// A smaller difference between two clocks may come from a slow link.
const CLOCK_TOLERANCE_MS: u64 = 120_000;
/// The codes of a node that is not connected, or that did not connect to the replica in time.
const AWAY: [&str; 2] = ["E2202", "E2203"];

/// One entry of a log.
pub(super) struct Entry {
    pub(super) time_us: u64,
    pub(super) text: String,
}

/// What a reader tells the printer.
pub(super) enum Event {
    Entries(Vec<Entry>),
    Note(String),
    /// The reader has given up.
    Failed(Error),
}

struct Reader {
    client: Client,
    /// The next stream's request. `after` is set once the earlier entries have been passed on.
    query: UnitLog,
    number: usize,
    events: mpsc::Sender<(usize, Event)>,
    /// Whether the user has been told that the machine is away.
    is_away: bool,
    backoff: Duration,
}

/// Reads the log, and sends each event with the machine's `number`.
pub(super) async fn read(
    client: Client,
    query: UnitLog,
    number: usize,
    events: mpsc::Sender<(usize, Event)>,
) {
    let mut reader = Reader {
        client,
        query,
        number,
        events,
        is_away: false,
        backoff: BACKOFF.0,
    };
    for attempt in 1.. {
        let Err(error) = reader.read_stream().await else {
            return;
        };
        let is_away = AWAY.contains(&error.code.as_str());
        let is_lost = matches!(
            error.class,
            Class::Unavailable | Class::Unreachable | Class::Stale
        );
        let goes_on = if reader.query.follow {
            is_away || is_lost
        } else {
            is_lost && attempt < ATTEMPTS
        };
        if !goes_on {
            return reader.send(Event::Failed(error)).await;
        }
        // A stream that is lost once, as with its replica, needs no note.
        if reader.query.follow && !reader.is_away && (is_away || reader.backoff > BACKOFF.0) {
            reader.is_away = true;
            reader
                .send(Event::Note(format!("waiting for its log: {}", error.message)))
                .await;
        }
        sleep(reader.backoff).await;
        reader.backoff = (reader.backoff * 2).min(BACKOFF.1);
    }
}

fn lost(cause: impl std::fmt::Display) -> Error {
    Error::local(
        Class::Unavailable,
        format!("the stream was lost: {cause}"),
        "repeat the command",
    )
}

fn unreadable(cause: impl std::fmt::Display) -> Error {
    Error::local(
        Class::Precondition,
        format!("the machine cannot send the log: {cause}"),
        "palyra explain N1333",
    )
}

/// Says how a machine's clock differs from this one, if that is enough to select or order its lines wrongly.
fn clock_remark(machine_ms: u64, own_ms: u64) -> Option<String> {
    let difference = machine_ms.abs_diff(own_ms);
    let direction = if machine_ms < own_ms { "behind" } else { "ahead of" };
    (difference > CLOCK_TOLERANCE_MS).then(|| {
        format!(
            "its clock is {} minutes {direction} yours, and --since, --until and the order follow its clock",
            (difference + 30_000) / 60_000
        )
    })
}

impl Reader {
    async fn send(&self, event: Event) {
        // The printer is gone only when the command ends.
        drop(self.events.send((self.number, event)).await);
    }

    /// Reads one stream. Returns `Ok` when the log has been read to its end.
    async fn read_stream(&mut self) -> Result<(), Error> {
        let mut turn = TURNS.acquire().await.ok();
        let kind = Some(Kind::Log(self.query.clone()));
        let mut stream = BufReader::new(self.client.connect_to(Target { kind }).await?);
        let mut backlog = Vec::new();
        let mut bytes = 0;
        loop {
            if !self.query.after.is_empty() {
                drop(turn.take());
            }
            let message = next_message(&mut stream).await?;
            self.backoff = BACKOFF.0;
            if std::mem::take(&mut self.is_away) {
                self.send(Event::Note("its log continues".to_owned())).await;
            }
            match message {
                Message::Entry { time_us, text, .. } if self.query.after.is_empty() => {
                    bytes += text.len();
                    if backlog.len() >= LINES_MAX as usize || bytes > BACKLOG_BYTES {
                        return Err(unreadable("it sends more than was asked for"));
                    }
                    backlog.push(Entry { time_us, text });
                }
                Message::Entry {
                    time_us,
                    text,
                    position,
                } => {
                    self.query.after = position;
                    self.send(Event::Entries(vec![Entry { time_us, text }])).await;
                }
                Message::CaughtUp {
                    position,
                    omitted,
                    now_ms,
                } => {
                    if let Some(remark) = clock_remark(now_ms, palyra_client::wall_ms()) {
                        self.send(Event::Note(remark)).await;
                    }
                    self.query.after = position;
                    self.send(Event::Entries(std::mem::take(&mut backlog))).await;
                    if !omitted.is_empty() && self.query.lines > 0 {
                        self.send(Event::Note(format!("earlier lines are left out: {omitted}")))
                            .await;
                    }
                    if !self.query.follow {
                        drop(stream.shutdown().await);
                        return Ok(());
                    }
                }
                Message::Failed { cause } => return Err(unreadable(cause)),
                Message::Alive => {}
            }
        }
    }
}

async fn next_message(stream: &mut BufReader<palyra_client::ByteStream>) -> Result<Message, Error> {
    let mut line = Vec::new();
    let mut limited = stream.take(MESSAGE_MAX as u64);
    let read = timeout(
        palyra_client::link::stretch(3 * ALIVE_EVERY),
        limited.read_until(b'\n', &mut line),
    )
    .await;
    read.map_err(|_| lost("the machine is silent"))?.map_err(lost)?;
    if line.len() < MESSAGE_MAX && !line.ends_with(b"\n") {
        return Err(lost("it ended early"));
    }
    serde_json::from_slice(&line).map_err(unreadable)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_that_is_far_off_is_named() {
        assert_eq!(clock_remark(1_000_000, 1_060_000), None);
        assert!(
            clock_remark(0, 7_200_000)
                .unwrap()
                .starts_with("its clock is 120 minutes behind yours")
        );
    }
}
