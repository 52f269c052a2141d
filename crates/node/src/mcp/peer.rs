//! [`Peer`]: the client side of the Model Context Protocol, for one process of one server. It does no I/O itself: it
//! is given the server's lines, and queues the lines to send.
//!
//! Invariants: every request completes when the peer is closed; a request that is dropped unanswered is cancelled;
//! memory is bounded whatever the server writes, and however slowly it reads.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use palyra_capability::text::plain;
use palyra_host::json as exact;
use palyra_worker::output::Output;
use serde_json::{Value, json};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::Instant;

use super::lines::Line;
use super::tools::Tool;

/// The longest message from a server. It exceeds a job's result, so that a large image can be left out of the result.
pub(super) const MESSAGE_MAX: usize = 4 << 20;
/// The longest line of a server's log.
pub(super) const LOG_LINE_MAX: usize = 1024;
/// The revisions that begin with `initialize`, newest first. They do not differ in the messages used here.
const WITH_HANDSHAKE: [&str; 4] = ["2025-11-25", "2025-06-18", "2025-03-26", "2024-11-05"];
/// The revision in which every request carries its version.
const STATELESS: &str = "2026-07-28";
/// The capacity of the send queue: a request and a cancellation for each of the most concurrent jobs.
const QUEUE: usize = 128;
const TOOLS_MAX: usize = 1024;
const PAGES_MAX: usize = 256;
/// The longest id of a server's request that gets a response, in bytes.
const ID_MAX: usize = 256;
/// The bytes of a server's log that are kept to explain a failure.
const TAIL: usize = 600;
/// How many of a server's lines go to the agent's log, and in what period.
const LOG_RATE: (u32, Duration) = (100, Duration::from_secs(10));
/// JSON-RPC's error code for an unknown method.
const METHOD_NOT_FOUND: i32 = -32601;

/// Why a request has no result. Each variant holds a sentence about the server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Fault {
    /// The server responded with an error.
    Refused(String),
    /// The response is longer than [`MESSAGE_MAX`].
    TooLarge(String),
    /// The response is not valid JSON.
    Unreadable(String),
    /// The server exited or was stopped.
    Closed(String),
}

impl Fault {
    /// Describes the fault of a request for `method`.
    fn of(self, method: &str) -> String {
        match self {
            Fault::Closed(why) => why,
            Fault::Refused(why) | Fault::TooLarge(why) | Fault::Unreadable(why) => {
                format!("{method} failed: {why}")
            }
        }
    }
}

type Answer = Result<Value, Fault>;

struct Pending {
    answer: oneshot::Sender<Answer>,
    /// The job's log, if the request is a call of a tool.
    output: Option<Arc<Output>>,
}

#[derive(Default)]
struct State {
    last_id: u64,
    pending: BTreeMap<u64, Pending>,
    tail: String,
    /// When the current period of [`LOG_RATE`] began, and its number of lines.
    logged: Option<(Instant, u32)>,
}

/// The connection to a server.
pub(super) struct Peer {
    name: String,
    queue: mpsc::Sender<String>,
    state: Mutex<State>,
    is_stateless: AtomicBool,
    /// Why the connection is closed.
    closed: watch::Sender<Option<String>>,
    /// Notified when the server reports that its tools have changed.
    pub(super) tools_changed: Notify,
}

/// Removes a request when its future completes or is dropped.
struct InFlight<'a> {
    peer: &'a Peer,
    id: u64,
    cancel: bool,
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        if self.peer.lock().pending.remove(&self.id).is_some() && self.cancel {
            let params = json!({ "requestId": self.id, "reason": "the job was cancelled or timed out" });
            self.peer
                .post(json!({ "method": "notifications/cancelled", "params": params }));
        }
    }
}

fn line_of(mut message: Value) -> String {
    message["jsonrpc"] = "2.0".into();
    exact::write(&message) + "\n"
}

fn client() -> Value {
    json!({ "name": "palyra", "version": env!("CARGO_PKG_VERSION") })
}

impl Peer {
    /// Creates the peer of the server `name`. The receiver yields the lines to write to the server.
    pub(super) fn new(name: &str) -> (Arc<Peer>, mpsc::Receiver<String>) {
        let (queue, lines) = mpsc::channel(QUEUE);
        let peer = Peer {
            name: name.to_owned(),
            queue,
            state: Mutex::default(),
            is_stateless: AtomicBool::new(false),
            closed: watch::Sender::new(None),
            tools_changed: Notify::new(),
        };
        (Arc::new(peer), lines)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Fails all requests, and has the server stopped. The first reason is kept, with the end of the server's log.
    pub(super) fn close(&self, why: &str) {
        let why = match self.lock().tail.trim() {
            "" => why.to_owned(),
            tail => format!("{why}; its log ends with: {tail}"),
        };
        self.closed.send_modify(|closed| {
            closed.get_or_insert(why);
        });
    }

    pub(super) fn is_closed(&self) -> bool {
        self.closed.borrow().is_some()
    }

    /// Waits until the peer is closed, and returns the reason.
    pub(super) async fn closed(&self) -> String {
        let mut closed = self.closed.subscribe();
        let why = closed.wait_for(Option::is_some).await;
        why.ok().and_then(|why| why.clone()).unwrap_or_default()
    }

    /// Queues a message without waiting. It is dropped if the queue is full, because the server is then not reading.
    fn post(&self, message: Value) {
        let _ = self.queue.try_send(line_of(message));
    }

    /// Builds a request with a new id.
    fn compose(&self, method: &str, mut params: Value, with_progress: bool) -> (u64, Value) {
        let mut state = self.lock();
        state.last_id += 1;
        if self.is_stateless.load(Ordering::Relaxed) {
            params["_meta"] = json!({
                "io.modelcontextprotocol/protocolVersion": STATELESS,
                "io.modelcontextprotocol/clientInfo": client(),
                "io.modelcontextprotocol/clientCapabilities": {},
            });
        }
        if with_progress {
            params["_meta"]["progressToken"] = state.last_id.into();
        }
        let id = state.last_id;
        (id, json!({ "id": id, "method": method, "params": params }))
    }

    /// Sends a request and waits for its response. With `output`, the request is a job: its progress goes there, and
    /// dropping the future sends a cancellation.
    pub(super) async fn request(&self, method: &str, params: Value, output: Option<Arc<Output>>) -> Answer {
        let cancel = output.is_some();
        let (id, message) = self.compose(method, params, cancel);
        let (answer, answered) = oneshot::channel();
        self.lock().pending.insert(id, Pending { answer, output });
        let _in_flight = InFlight {
            peer: self,
            id,
            cancel,
        };
        let exchange = async {
            self.queue.send(line_of(message)).await.ok()?;
            answered.await.ok()
        };
        tokio::select! {
            biased;
            Some(answer) = exchange => answer,
            why = self.closed() => Err(Fault::Closed(why)),
        }
    }

    /// Agrees on a revision. `initialize` comes first, because a server without it must refuse it, while an older
    /// server may ignore `server/discover`.
    pub(super) async fn open(&self) -> Result<(), String> {
        let params =
            json!({ "protocolVersion": WITH_HANDSHAKE[0], "capabilities": {}, "clientInfo": client() });
        let refusal = match self.request("initialize", params, None).await {
            Ok(result) => {
                let revision = result["protocolVersion"].as_str().unwrap_or_default();
                if WITH_HANDSHAKE.contains(&revision) {
                    self.post(json!({ "method": "notifications/initialized" }));
                    return Ok(());
                }
                format!("it answered initialize with revision {:?}", plain(revision, 40))
            }
            Err(fault @ Fault::Refused(_)) => fault.of("initialize"),
            Err(fault) => return Err(fault.of("initialize")),
        };
        self.is_stateless.store(true, Ordering::Relaxed);
        let found = self.request("server/discover", json!({}), None).await;
        let found = found.map_err(|fault| format!("{refusal}; {}", fault.of("server/discover")))?;
        let revisions = found["supportedVersions"].as_array();
        if !revisions.is_some_and(|all| all.iter().any(|revision| revision == STATELESS)) {
            return Err(format!("{refusal}, and it does not support revision {STATELESS}"));
        }
        if found["capabilities"]["tools"]["listChanged"] == true {
            // This request is answered only when the subscription ends.
            let params = json!({ "notifications": { "toolsListChanged": true } });
            self.post(self.compose("subscriptions/listen", params, false).1);
        }
        Ok(())
    }

    /// Reads all pages of the server's tools.
    pub(super) async fn tools(&self) -> Result<Vec<Tool>, String> {
        let (mut tools, mut params) = (Vec::new(), json!({}));
        for _ in 0..PAGES_MAX {
            let page = self.request("tools/list", params, None).await;
            let page = page.map_err(|fault| fault.of("tools/list"))?;
            let listed = page["tools"].as_array();
            let listed = listed.ok_or("its answer to tools/list has no list of tools")?;
            if tools.len() + listed.len() > TOOLS_MAX {
                return Err(format!("it lists more than {TOOLS_MAX} tools"));
            }
            tools.extend(listed.iter().filter_map(Tool::read));
            match page["nextCursor"].as_str() {
                Some(cursor) if !cursor.is_empty() => params = json!({ "cursor": cursor }),
                _ => return Ok(tools),
            }
        }
        Err(format!("its list of tools has more than {PAGES_MAX} pages"))
    }

    /// Whether the server responds within `limit`. An error counts as a response. If not, the peer is closed.
    pub(super) async fn responds(&self, limit: Duration) -> bool {
        let method = match self.is_stateless.load(Ordering::Relaxed) {
            true => "server/discover",
            false => "ping",
        };
        let answer = tokio::time::timeout(limit, self.request(method, json!({}), None)).await;
        if answer.is_err() {
            self.close(&format!("it did not respond within {limit:?} of a cancellation"));
        }
        !matches!(answer, Err(_) | Ok(Err(Fault::Closed(_))))
    }

    /// Handles a line of the server's standard output.
    pub(super) fn hear(&self, line: Line) {
        let Some(mut message) = line.json().filter(Value::is_object) else {
            let (length, text) = (
                line.length,
                line.bytes[..line.bytes.len().min(LOG_LINE_MAX)].to_vec(),
            );
            let fault = match length > MESSAGE_MAX {
                true => Fault::TooLarge(format!(
                    "its response has {length} bytes, more than {MESSAGE_MAX}"
                )),
                false => Fault::Unreadable("its response is not valid JSON, or is nested too deeply".into()),
            };
            return match line.answers() {
                Some(id) => self.complete(id, Err(fault)),
                None => self.log(&text),
            };
        };
        if !self.answers_job(&message) {
            message = serde_json::from_str(&exact::write(&message)).unwrap_or_default();
        }
        match (message["method"].as_str(), &message["id"]) {
            (Some(method), Value::Null) => self.notified(method, &message["params"]),
            (Some(_), id) if id.to_string().len() > ID_MAX => {}
            (Some("ping"), id) => self.post(json!({ "id": id, "result": {} })),
            (Some(_), id) => {
                let error = json!({ "code": METHOD_NOT_FOUND, "message": "this client only calls tools" });
                self.post(json!({ "id": id, "error": error }));
            }
            (None, id) => match (id.as_u64(), &message["error"]) {
                (Some(id), error @ Value::Object(_)) => {
                    let text = plain(error["message"].as_str().unwrap_or_default(), 2000);
                    let code = error["code"].as_i64().unwrap_or_default();
                    self.complete(id, Err(Fault::Refused(format!("{text} (error {code})"))));
                }
                (Some(id), _) if message.get("result").is_some() => {
                    self.complete(id, Ok(message["result"].take()));
                }
                // Some servers log JSON to standard output.
                _ => self.log(&line.bytes),
            },
        }
    }

    /// Whether the message has a job's result. Only that keeps the marked numbers of [`exact::parse`].
    fn answers_job(&self, message: &Value) -> bool {
        let is_job = |id| self.lock().pending.get(&id).is_some_and(|it| it.output.is_some());
        message.get("result").is_some() && message["id"].as_u64().is_some_and(is_job)
    }

    /// Completes a request. A response to a cancelled or unknown request is ignored.
    fn complete(&self, id: u64, answer: Answer) {
        if let Some(pending) = self.lock().pending.remove(&id) {
            let _ = pending.answer.send(answer);
        }
    }

    fn notified(&self, method: &str, params: &Value) {
        match method {
            "notifications/tools/list_changed" => self.tools_changed.notify_one(),
            "notifications/message" => match &params["data"] {
                Value::String(text) => self.log(text.as_bytes()),
                other => self.log(other.to_string().as_bytes()),
            },
            "notifications/progress" => {
                let state = self.lock();
                let request = params["progressToken"].as_u64();
                if let Some(output) = request.and_then(|id| state.pending.get(&id)?.output.as_ref()) {
                    output.write(progress_line(params).as_bytes());
                }
            }
            _ => {}
        }
    }

    /// Handles a line of the server's log. The line does not say which call it belongs to, so a job gets it only while
    /// no other job is in flight.
    pub(super) fn log(&self, line: &[u8]) {
        let line = String::from_utf8_lossy(&line[..line.len().min(LOG_LINE_MAX)]);
        let line = plain(line.trim_end(), LOG_LINE_MAX);
        if line.is_empty() {
            return;
        }
        let mut state = self.lock();
        let mut jobs = state.pending.values().filter_map(|one| one.output.as_ref());
        if let (Some(output), None) = (jobs.next(), jobs.next()) {
            output.write(format!("{line}\n").as_bytes());
        }
        let tail = format!("{} {line}", state.tail);
        state.tail = tail[tail.floor_char_boundary(tail.len().saturating_sub(TAIL))..].to_owned();
        let period = state.logged.filter(|(since, _)| since.elapsed() < LOG_RATE.1);
        let (since, count) = period.unwrap_or_else(|| (Instant::now(), 0));
        state.logged = Some((since, count.saturating_add(1)));
        if count < LOG_RATE.0 {
            tracing::info!(mcp = self.name, "{line}");
        } else if count == LOG_RATE.0 {
            tracing::warn!(mcp = self.name, "the server logs too fast; lines are left out");
        }
    }
}

/// Converts a progress notification to the line with which a program reports progress.
fn progress_line(params: &Value) -> String {
    let message = plain(params["message"].as_str().unwrap_or_default(), 256);
    let done = params["progress"].as_f64().unwrap_or_default();
    match params["total"].as_f64().filter(|total| *total > 0.0) {
        Some(total) => format!(
            "::progress {:.0} {message}\n",
            (done / total * 100.0).clamp(0.0, 100.0)
        ),
        // Without a total there is no percentage, and a leading number would be read as one.
        None => format!("::progress ({done}) {message}\n"),
    }
}
