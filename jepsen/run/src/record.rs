//! The run's [`Clock`], and the [`Record`] to which clients append the history.
//!
//! All processes share one kernel, so one monotonic clock orders every event. An invocation is recorded before the
//! request is sent, and a completion after the response arrives. A process id is never reused after an `info` outcome.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use palyra_jepsen_check::history::{Answer, Pending};
use palyra_jepsen_check::probe::{PROBE, Probe};
use palyra_jepsen_check::{History, Kind, Recorder};
use serde_json::Value;

/// A monotonic clock that counts from the start of the run.
#[derive(Clone, Copy, Debug)]
pub struct Clock(Instant);

impl Clock {
    /// Starts the clock.
    #[must_use]
    pub fn begin() -> Clock {
        Clock(Instant::now())
    }

    /// Returns the nanoseconds since the run began.
    #[must_use]
    pub fn nanos(&self) -> u64 {
        u64::try_from(self.0.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Returns the time since the run began.
    #[must_use]
    pub fn elapsed(&self) -> Duration {
        self.0.elapsed()
    }

    /// Returns the instant at `after` from the start of the run.
    #[must_use]
    pub fn at(&self, after: Duration) -> tokio::time::Instant {
        (self.0 + after).into()
    }
}

/// A shared handle for writing the history. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Record {
    clock: Clock,
    recorder: Arc<Mutex<Recorder>>,
}

impl Record {
    /// Creates an empty history.
    #[must_use]
    pub fn new(clock: Clock) -> Record {
        Record {
            clock,
            recorder: Arc::new(Mutex::new(Recorder::sparing())),
        }
    }

    /// Returns the clock that timestamps the events.
    #[must_use]
    pub fn clock(&self) -> Clock {
        self.clock
    }

    fn lock(&self) -> MutexGuard<'_, Recorder> {
        self.recorder.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Creates a client process, which records one operation at a time.
    #[must_use]
    pub fn process(&self) -> Process {
        Process {
            id: self.lock().process(),
            record: self.clone(),
        }
    }

    /// Records an event that no client requested, such as a fault or a leader change.
    pub fn fault(&self, f: &str, value: Value) {
        let mut recorder = self.lock();
        // Read the clock under the lock, so that timestamps follow the event order.
        let now = self.clock.nanos();
        recorder.fault(now, f, value);
    }

    /// Records the result of a direct test for the check named `check`. [`Probe`] describes the arguments.
    pub fn probe(&self, check: &str, fault: Option<u64>, is_timed: bool, result: anyhow::Result<String>) {
        let probe = Probe {
            check: check.to_owned(),
            fault,
            is_timed,
            result: result.map_err(|error| one_line(&error)),
        };
        self.fault(PROBE, serde_json::json!(probe));
    }

    /// Calls `look` with the history so far. Writers are blocked meanwhile.
    pub fn read<T>(&self, look: impl FnOnce(&History) -> T) -> T {
        look(self.lock().history())
    }

    /// Takes the finished history. Later events are not included.
    #[must_use]
    pub fn close(&self) -> History {
        std::mem::take(&mut *self.lock()).into_history()
    }
}

/// Formats an error for the verdict, which must be one line. The programs' messages can have several.
pub(crate) fn one_line(error: &anyhow::Error) -> String {
    let text = format!("{error:#}");
    text.lines().map(str::trim).collect::<Vec<_>>().join("; ")
}

/// A client in the history.
#[derive(Debug)]
pub struct Process {
    id: u64,
    record: Record,
}

/// An operation in flight. If it is dropped, its outcome is unknown and its process must not be used again.
#[derive(Debug)]
#[must_use = "an operation that is not ended counts as unknown"]
pub struct Call(Pending);

/// The outcome of an operation.
#[derive(Clone, Debug)]
pub struct End {
    kind: Kind,
    answer: Answer,
}

impl End {
    /// The operation took effect. For a read, `value` is the result.
    #[must_use]
    pub fn ok(value: Value) -> End {
        End::with(Kind::Ok, value, None)
    }

    /// The operation had no effect and never will.
    #[must_use]
    pub fn fail(value: Value, why: impl Into<String>) -> End {
        End::with(Kind::Fail, value, Some(why.into()))
    }

    /// The operation's outcome is unknown.
    #[must_use]
    pub fn info(value: Value, why: impl Into<String>) -> End {
        End::with(Kind::Info, value, Some(why.into()))
    }

    /// The outcome of a failed call, with the given `kind`.
    #[must_use]
    pub fn missed(kind: Kind, value: Value, why: impl Into<String>) -> End {
        End::with(kind, value, Some(why.into()))
    }

    fn with(kind: Kind, value: Value, error: Option<String>) -> End {
        let answer = Answer {
            value,
            error,
            ..Answer::default()
        };
        End { kind, answer }
    }

    /// Sets the operation's log index. 0 means none.
    #[must_use]
    pub fn at(mut self, rev: u64) -> End {
        self.answer.rev = (rev != 0).then_some(rev);
        self
    }

    /// Returns whether the outcome is `ok`, `fail` or `info`.
    #[must_use]
    pub fn kind(&self) -> Kind {
        self.kind
    }
}

impl Process {
    /// Records the start of a call to the replica `node`. `request` is the request id of a write.
    pub fn invoke(&mut self, f: &str, value: Value, node: Option<&str>, request: Option<&str>) -> Call {
        let mut recorder = self.record.lock();
        let now = self.record.clock.nanos();
        let (node, request) = (node.map(str::to_owned), request.map(str::to_owned));
        Call(recorder.invoke(now, self.id, f, value, node, request))
    }

    /// Records a call's outcome. After an unknown outcome, this process gets a new id.
    pub fn end(&mut self, call: Call, end: End) -> Kind {
        let mut recorder = self.record.lock();
        let now = self.record.clock.nanos();
        recorder.complete(now, &call.0, end.kind, end.answer);
        if end.kind == Kind::Info {
            self.id = recorder.process();
        }
        end.kind
    }

    /// Creates another process in the same history.
    #[must_use]
    pub fn another(&self) -> Process {
        self.record.process()
    }

    /// Returns the current process id.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.id
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn client_gets_a_new_process_id_after_an_unknown_outcome() {
        let record = Record::new(Clock::begin());
        let mut process = record.process();
        let first = process.id();
        let call = process.invoke("write", json!({"key": "a"}), Some("r1"), Some("id"));
        assert_eq!(process.end(call, End::ok(json!({})).at(7)), Kind::Ok);
        assert_eq!(process.id(), first);
        let call = process.invoke("write", json!({"key": "a"}), Some("r1"), None);
        assert_eq!(process.end(call, End::info(json!({}), "lost")), Kind::Info);
        assert_ne!(process.id(), first);
        let history = record.close();
        assert_eq!(history.ops().len(), 2);
        assert_eq!(history.ops()[0].rev(), Some(7));
        assert!(history.events.windows(2).all(|pair| pair[0].time <= pair[1].time));
    }
}
