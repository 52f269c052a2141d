//! [`execute`] runs one tool under a warden and collects its exit status and output.
//!
//! Invariants: memory is bounded by the maximum result and the buffered log; it returns only after the warden has
//! reported on the remaining processes, has exited, or has missed the deadline.

use std::sync::Arc;
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::spec::{Event, Order, Spec, Term, boot_ms};
use super::supervise::{Program, Warden};

/// How long to wait for the warden's final event after the lease's deadline has passed.
const LAST_WORD: Duration = Duration::from_secs(10);
/// How long to keep reading the pipes after the tool's processes have exited.
const DRAIN: Duration = Duration::from_secs(2);

/// The channels and limits that control a running tool.
#[derive(Debug)]
pub struct Control {
    /// The lease's deadline, which each renewal moves.
    pub term: watch::Receiver<Term>,
    /// Notified when the tool is paused and needs a renewal.
    pub renew: Arc<Notify>,
    /// The reason for stopping the tool, once there is one.
    pub stop: watch::Receiver<Option<String>>,
    /// The tool's configured time limit.
    pub timeout: Duration,
    /// The time between SIGTERM and SIGKILL.
    pub grace: Duration,
    /// The maximum size of stdout, in bytes.
    pub max_result: usize,
}

/// How a tool's execution finished.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Exit {
    /// The tool was not started.
    Refused {
        /// A stable error code.
        code: String,
        /// A human-readable explanation.
        message: String,
    },
    /// The tool exited with this code. A negative value is the signal that terminated it.
    Exited(i32),
    /// The worker or the warden killed the tool.
    Killed {
        /// The reason: `deadline`, `stopped`, `disk`, `timeout` or `result`.
        why: String,
        /// A human-readable explanation.
        message: String,
    },
    /// The warden exited without reporting an outcome.
    Lost,
}

/// The outcome and resource usage of one execution of a tool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Execution {
    /// How the tool finished.
    pub how: Exit,
    /// Which sandbox features were applied and which were unavailable; see [`Event::Sandbox`].
    pub sandbox: Vec<String>,
    /// The tool's standard output.
    pub stdout: Vec<u8>,
    /// Whether the warden confirmed that all the tool's processes have exited.
    pub gone: bool,
    /// The ids of processes that could not be killed.
    pub left: Vec<i32>,
    /// Processor time, in milliseconds.
    pub cpu_ms: u64,
    /// The peak resident memory of the largest process.
    pub max_rss_bytes: u64,
    /// The elapsed time, in milliseconds.
    pub wall_ms: u64,
}

impl Default for Execution {
    fn default() -> Self {
        Self {
            how: Exit::Lost,
            sandbox: Vec::new(),
            stdout: Vec::new(),
            gone: false,
            left: Vec::new(),
            cpu_ms: 0,
            max_rss_bytes: 0,
            wall_ms: 0,
        }
    }
}

impl Execution {
    /// Appends to stdout, up to `most + 1` bytes. The extra byte shows that the limit was exceeded.
    fn keep(&mut self, piece: &[u8], most: usize) {
        let room = (most + 1).saturating_sub(self.stdout.len());
        self.stdout.extend_from_slice(&piece[..piece.len().min(room)]);
    }

    fn check_size(&mut self, most: usize) {
        if self.stdout.len() > most && matches!(self.how, Exit::Exited(_)) {
            self.how = Exit::Killed {
                why: "result".to_owned(),
                message: format!("it wrote more than the {most} bytes allowed"),
            };
        }
    }

    fn take(&mut self, event: Event, early: &mut Option<Exit>) {
        match event {
            Event::Sandbox(held) => self.sandbox = held,
            Event::Refused { code, message } => self.how = Exit::Refused { code, message },
            Event::Started | Event::Held => {}
            Event::Exited {
                code,
                cpu_ms,
                max_rss_bytes,
            } => {
                (self.cpu_ms, self.max_rss_bytes) = (cpu_ms, max_rss_bytes);
                self.how = early.take().unwrap_or(Exit::Exited(code));
            }
            // If the worker ordered the stop, report its reason instead of the warden's.
            Event::Killed { why, message } => {
                self.how = early.take().unwrap_or(Exit::Killed { why, message });
            }
            Event::Gone => self.gone = true,
            Event::Left { pids } => self.left = pids,
        }
    }
}

/// Runs a tool under a new warden. `lines` receives the tool's stderr.
///
/// Errors: the warden could not be started.
pub async fn execute(
    program: &Program,
    spec: &Spec,
    control: &mut Control,
    mut lines: impl FnMut(&[u8]),
) -> std::io::Result<Execution> {
    let begun = Instant::now();
    let mut ended = Execution::default();
    let mut warden = Warden::start(program, spec).await?;
    let (mut out, mut err) = (warden.stdout.take(), warden.stderr.take());
    let (mut piece, mut other) = (vec![0u8; 8192], vec![0u8; 8192]);
    let mut early: Option<Exit> = None;
    let timeout = begun + control.timeout;
    loop {
        let told_by = control.term.borrow().kill_at_ms;
        let last = Instant::now() + Duration::from_millis(told_by.saturating_sub(boot_ms())) + LAST_WORD;
        let mut stop = None;
        tokio::select! {
            event = warden.event() => match event {
                Some(Event::Held) => control.renew.notify_one(),
                Some(event) => {
                    let over = matches!(event, Event::Gone | Event::Left { .. });
                    ended.take(event, &mut early);
                    if over { break }
                }
                None => break,
            },
            count = read(&mut out, &mut piece) => {
                ended.keep(&piece[..count], control.max_result);
                if count == 0 {
                    out = None;
                } else if ended.stdout.len() > control.max_result {
                    out = None;
                    stop = Some(("result", format!("it wrote more than the {} bytes allowed", control.max_result)));
                }
            }
            count = read(&mut err, &mut other) => match count {
                0 => err = None,
                count => lines(&other[..count]),
            },
            Ok(()) = control.term.changed() => {
                let term = *control.term.borrow_and_update();
                warden.tell(Order::Extend(term)).await;
            }
            why = asked(&mut control.stop), if early.is_none() => stop = Some(("stopped", why)),
            () = sleep_until(timeout), if early.is_none() => {
                stop = Some(("timeout", format!("it ran longer than its timeout of {:?}", control.timeout)));
            }
            // Give up on a warden that does not finish. `gone` stays false, because the tool may still be running.
            () = sleep_until(last) => break,
        }
        if let Some((why, message)) = stop.filter(|_| early.is_none()) {
            let why = why.to_owned();
            early = Some(Exit::Killed { why, message });
            let grace_ms = u64::try_from(control.grace.as_millis()).unwrap_or(0);
            warden.tell(Order::Stop { grace_ms }).await;
        }
    }
    ended.wall_ms = u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX);
    let until = Instant::now() + DRAIN;
    if ended.gone || !ended.left.is_empty() {
        let _ = timeout_at(until, warden.ended()).await;
    }
    // Drain both pipes concurrently, because a surviving process may hold one of them open.
    let said = rest(err, &mut other, &mut lines);
    let answer = rest(out, &mut piece, |piece| ended.keep(piece, control.max_result));
    let _ = tokio::join!(timeout_at(until, said), timeout_at(until, answer));
    ended.check_size(control.max_result);
    Ok(ended)
}

/// Passes the rest of a pipe's data to `hear`.
async fn rest(
    mut pipe: Option<impl tokio::io::AsyncRead + Unpin>,
    into: &mut [u8],
    mut hear: impl FnMut(&[u8]),
) {
    while pipe.is_some()
        && let count @ 1.. = read(&mut pipe, into).await
    {
        hear(&into[..count]);
    }
}

/// Reads from a pipe, and returns 0 at its end. Never completes if `pipe` is `None`. Cancel safe.
async fn read(pipe: &mut Option<impl tokio::io::AsyncRead + Unpin>, into: &mut [u8]) -> usize {
    match pipe {
        Some(pipe) => pipe.read(into).await.unwrap_or(0),
        None => std::future::pending().await,
    }
}

async fn asked(stop: &mut watch::Receiver<Option<String>>) -> String {
    let why = match stop.wait_for(Option::is_some).await {
        Ok(why) => why.clone(),
        Err(_) => None,
    };
    match why {
        Some(why) => why,
        None => std::future::pending().await,
    }
}
