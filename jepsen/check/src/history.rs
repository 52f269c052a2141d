//! A [`History`] is the ordered record of the clients' requests and responses. A [`Recorder`] writes it.
//!
//! The format is Jepsen's: a flat list with two events per operation, `invoke` and then `ok`, `fail` or `info`. `fail`
//! means that the operation certainly had no effect, and `info` that its outcome is unknown. A process runs one
//! operation at a time and is never reused after an `info`, so that operation overlaps all later ones.
//!
//! Order is defined by `index`, never by `time`. The recorder writes `invoke` before sending and the completion after
//! receiving, so a completion with a lower index than an invocation really preceded it, even with a coarse clock.
//!
//! Events of the process `nemesis`, all `info`:
//!
//! | `f` | `value` |
//! |---|---|
//! | a fault's name: `kill`, `partition:leader` | `{"id": 3, "phase": "start" or "stop", "targets": ["r1"], ...}` |
//! | `leader` | `{"replica": "r2", "term": 7}`: the replica was first seen as leader |
//! | `phase` | `{"phase": "before"}`: the run enters this phase |
//! | `healed` | `{}`: the last fault has ended and all replicas are up; recovery deadlines start here |
//!
//! Any other nemesis event marks an instant, such as `ended` when a process exits.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::journal::{self, again::Shown};

/// The type of an event: an invocation, or one of three outcomes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// The operation was sent.
    Invoke,
    /// The operation took effect.
    Ok,
    /// The operation had no effect and never will.
    Fail,
    /// The outcome is unknown. Also used for all nemesis events.
    Info,
}

/// The source of an event: a client or the nemesis.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Process {
    /// A client process. Its number is never used again after an operation with an unknown outcome (`info`).
    Client(u64),
    /// The fault injector. Its events are all `info`.
    Nemesis(Nemesis),
}

/// Serialises as the string `nemesis`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Nemesis {
    /// The only value.
    Nemesis,
}

/// One line of `history.jsonl`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Event {
    /// The event's position in the history.
    pub index: u64,
    /// Nanoseconds since the run began, on one monotonic clock for the whole run; virtual in a simulation.
    pub time: u64,
    /// The invocation or the outcome.
    #[serde(rename = "type")]
    pub kind: Kind,
    /// The client or nemesis that produced the event.
    pub process: Process,
    /// The operation's name. Each workload's module lists its operations.
    pub f: String,
    /// The operation's arguments and, in a completion, its response.
    pub value: Value,
    /// Name of the replica that received the request, such as `r2`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The log index that the response reflects. For a write, the index of its log entry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rev: Option<u64>,
    /// The request id. The journal records the same id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<String>,
    /// Why the operation failed or has an unknown outcome.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// An operation: an invocation and its completion.
#[derive(Clone, Copy, Debug)]
pub struct Op<'a> {
    /// The invocation event.
    pub invoke: &'a Event,
    /// The completion event. `None` if the history ends first, which is equivalent to `info`.
    pub end: Option<&'a Event>,
}

/// A whole history.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct History {
    /// The events, in the order in which they happened.
    pub events: Vec<Event>,
}

/// An operation that was invoked and has not completed yet.
#[derive(Debug)]
#[must_use = "an operation that is not completed counts as unknown"]
pub struct Pending {
    /// The client process that invoked the operation.
    pub process: u64,
    f: String,
    node: Option<String>,
    request: Option<String>,
}

/// The contents of a completion event, other than its [`Kind`].
#[derive(Clone, Debug, Default)]
pub struct Answer {
    /// The arguments and the response.
    pub value: Value,
    /// The log index that the response reflects; see [`Event::rev`].
    pub rev: Option<u64>,
    /// Why the operation failed or has an unknown outcome.
    pub error: Option<String>,
    /// The replica that finally responded, if it differs from the one first asked.
    pub node: Option<String>,
}

/// Records a history as it happens. The caller passes in the time, so the simulator can use virtual time.
#[derive(Debug, Default)]
pub struct Recorder {
    history: History,
    next_process: u64,
    /// Locations of the journal rows recorded so far. Set only by [`Recorder::sparing`].
    shown: Option<Shown>,
}

impl<'a> Op<'a> {
    /// Returns the operation's outcome: `ok`, `fail` or `info` (unknown).
    #[must_use]
    pub fn kind(&self) -> Kind {
        self.end.map_or(Kind::Info, |end| end.kind)
    }

    /// The response's value, or the call's value if there is no response.
    #[must_use]
    pub fn value(&self) -> &'a Value {
        self.end.map_or(&self.invoke.value, |end| &end.value)
    }

    /// Returns the log index that the response reflects; see [`Event::rev`].
    #[must_use]
    pub fn rev(&self) -> Option<u64> {
        self.end.and_then(|end| end.rev)
    }

    /// Index of the invocation event.
    #[must_use]
    pub fn start(&self) -> u64 {
        self.invoke.index
    }

    /// Index of the completion event; `None` if the outcome is unknown.
    #[must_use]
    pub fn stop(&self) -> Option<u64> {
        self.end.filter(|end| end.kind != Kind::Info).map(|end| end.index)
    }

    /// Whether the operation certainly took effect.
    #[must_use]
    pub fn is_ok(&self) -> bool {
        self.kind() == Kind::Ok
    }

    /// Indexes of the operation's events.
    #[must_use]
    pub fn events(&self) -> Vec<u64> {
        std::iter::once(self.invoke.index)
            .chain(self.end.map(|end| end.index))
            .collect()
    }

    /// Returns a field of the response, falling back to the call.
    #[must_use]
    pub fn field(&self, name: &str) -> Option<&'a Value> {
        let found = self.end.and_then(|end| end.value.get(name));
        found.or_else(|| self.invoke.value.get(name))
    }

    /// The time at which the operation returned; `None` if the outcome is unknown.
    #[must_use]
    pub fn returned(&self) -> Option<u64> {
        self.end.filter(|end| end.kind != Kind::Info).map(|end| end.time)
    }
}

impl History {
    /// The clients' operations, in the order of their calls.
    #[must_use]
    pub fn ops(&self) -> Vec<Op<'_>> {
        let mut open: BTreeMap<u64, usize> = BTreeMap::new();
        let mut ops: Vec<Op<'_>> = Vec::new();
        for event in &self.events {
            let Process::Client(process) = event.process else {
                continue;
            };
            if event.kind == Kind::Invoke {
                open.insert(process, ops.len());
                ops.push(Op {
                    invoke: event,
                    end: None,
                });
            } else if let Some(at) = open.remove(&process) {
                ops[at].end = Some(event);
            }
        }
        ops
    }

    /// The time of the last `healed` event, in nanoseconds; `None` if there is none.
    #[must_use]
    pub fn healed(&self) -> Option<u64> {
        self.faults()
            .filter(|event| event.f == "healed")
            .map(|event| event.time)
            .last()
    }

    /// Returns up to about 100 places where the history is malformed. A malformed history is a harness failure and gets
    /// no verdict.
    #[must_use]
    pub fn problems(&self) -> Vec<Problem> {
        let mut rules = Rules::default();
        for (at, event) in self.events.iter().enumerate() {
            rules.see(at as u64, event);
            if rules.problems.len() >= MAX_PROBLEMS {
                break;
            }
        }
        rules.problems
    }

    /// Returns the nemesis events.
    pub fn faults(&self) -> impl Iterator<Item = &Event> {
        self.events
            .iter()
            .filter(|event| matches!(event.process, Process::Nemesis(_)))
    }
}

/// Limit on reported problems. The first few are enough to debug the recorder.
const MAX_PROBLEMS: usize = 100;

/// A place where a history is malformed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// Position in the history, from 0.
    pub at: u64,
    /// A description of the broken rule.
    pub what: String,
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "event {}: {}", self.at, self.what)
    }
}

/// The state needed to validate a history event by event.
#[derive(Default)]
struct Rules<'a> {
    time: u64,
    open: BTreeMap<u64, &'a Event>,
    ended: BTreeSet<u64>,
    problems: Vec<Problem>,
}

impl<'a> Rules<'a> {
    fn see(&mut self, at: u64, event: &'a Event) {
        let mut wrong = |what: String| self.problems.push(Problem { at, what });
        if event.index != at {
            wrong(format!(
                "its index is {}, and {at} events stand before it",
                event.index
            ));
        }
        if event.time < self.time {
            wrong(format!(
                "its time, {} ns, is before that of the event before it, {} ns",
                event.time, self.time
            ));
        }
        self.time = self.time.max(event.time);
        let process = match event.process {
            Process::Client(process) => process,
            Process::Nemesis(_) if event.kind == Kind::Info => return,
            Process::Nemesis(_) => return wrong("an event of the nemesis that is not `info`".into()),
        };
        if event.kind == Kind::Invoke {
            if self.ended.contains(&process) {
                wrong(format!(
                    "process {process} calls `{}` although its last operation ended as `info`",
                    event.f
                ));
            }
            if let Some(before) = self.open.insert(process, event) {
                self.problems.push(Problem {
                    at,
                    what: format!(
                        "process {process} calls `{}` while its `{}` (event {}) is under way",
                        event.f, before.f, before.index
                    ),
                });
            }
            return;
        }
        match self.open.remove(&process) {
            None => wrong(format!(
                "process {process} ends a `{}` that it never called",
                event.f
            )),
            Some(call) if call.f != event.f => wrong(format!(
                "process {process} called `{}` (event {}) and ends `{}`",
                call.f, call.index, event.f
            )),
            Some(_) => {}
        }
        if event.kind == Kind::Info {
            self.ended.insert(process);
        }
    }
}

impl Recorder {
    /// Creates a recorder for long runs, which replaces repeated journal rows with references (see [`crate::journal`]).
    #[must_use]
    pub fn sparing() -> Recorder {
        Recorder {
            shown: Some(Shown::default()),
            ..Recorder::default()
        }
    }

    /// Allocates a new process number.
    pub fn process(&mut self) -> u64 {
        self.next_process += 1;
        self.next_process
    }

    /// Records an invocation.
    pub fn invoke(
        &mut self,
        time: u64,
        process: u64,
        f: &str,
        value: Value,
        node: Option<String>,
        request: Option<String>,
    ) -> Pending {
        let pending = Pending {
            process,
            f: f.to_owned(),
            node,
            request,
        };
        let answer = Answer {
            value,
            ..Answer::default()
        };
        self.push(time, Kind::Invoke, &pending, answer);
        pending
    }

    /// Records the completion of a pending operation.
    pub fn complete(&mut self, time: u64, pending: &Pending, kind: Kind, mut answer: Answer) {
        if let Some(shown) = self.shown.as_mut().filter(|_| journal::shows_rows(&pending.f)) {
            shown.shorten(&self.history.events, &mut answer.value);
        }
        self.push(time, kind, pending, answer);
    }

    /// Records a nemesis event.
    pub fn fault(&mut self, time: u64, f: &str, value: Value) {
        let index = self.history.events.len() as u64;
        self.history.events.push(Event {
            index,
            time,
            kind: Kind::Info,
            process: Process::Nemesis(Nemesis::Nemesis),
            f: f.to_owned(),
            value,
            node: None,
            rev: None,
            request: None,
            error: None,
        });
    }

    fn push(&mut self, time: u64, kind: Kind, pending: &Pending, answer: Answer) {
        let index = self.history.events.len() as u64;
        self.history.events.push(Event {
            index,
            time,
            kind,
            process: Process::Client(pending.process),
            f: pending.f.clone(),
            value: answer.value,
            node: answer.node.or_else(|| pending.node.clone()),
            rev: answer.rev,
            request: pending.request.clone(),
            error: answer.error,
        });
    }

    /// Returns the history recorded so far.
    #[must_use]
    pub fn history(&self) -> &History {
        &self.history
    }

    /// Consumes the recorder and returns its history.
    #[must_use]
    pub fn into_history(self) -> History {
        self.history
    }
}
