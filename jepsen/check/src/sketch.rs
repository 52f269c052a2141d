//! [`Sketch`] builds test histories from a list of operations with times in milliseconds.

use serde_json::Value;

use crate::evidence::MS;
use crate::history::{Event, History, Kind, Process};

/// A test history under construction.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sketch {
    lines: Vec<Line>,
}

/// One operation.
#[derive(Clone, Debug)]
pub(crate) struct Line {
    /// Invocation time, in milliseconds.
    pub(crate) from: u64,
    /// Completion time, in milliseconds.
    pub(crate) to: u64,
    /// The outcome.
    pub(crate) kind: Kind,
    /// The operation's name.
    pub(crate) f: String,
    /// The call's arguments.
    pub(crate) value: Value,
    /// The fields that the response adds.
    pub(crate) answer: Value,
    /// The request id.
    pub(crate) request: Option<String>,
    /// The replica that received the request.
    pub(crate) node: Option<String>,
    /// The completion's error message.
    pub(crate) error: Option<String>,
}

impl Sketch {
    /// Adds an operation that took effect.
    pub(crate) fn ok(&mut self, from: u64, to: u64, f: &str, value: Value, answer: Value) -> &mut Line {
        self.line(from, to, Kind::Ok, f, value, answer)
    }

    /// Adds an operation with the given outcome.
    pub(crate) fn line(
        &mut self,
        from: u64,
        to: u64,
        kind: Kind,
        f: &str,
        value: Value,
        answer: Value,
    ) -> &mut Line {
        self.lines.push(Line {
            from,
            to,
            kind,
            f: f.to_owned(),
            value,
            answer,
            request: None,
            node: None,
            error: None,
        });
        self.lines.last_mut().expect("one was just added")
    }

    /// Returns the operations named `f`, in the order in which they were added.
    pub(crate) fn each<'a>(&'a mut self, f: &'a str) -> impl Iterator<Item = &'a mut Line> {
        self.lines.iter_mut().filter(move |line| line.f == f)
    }

    /// Returns operation number `at` among those named `f`.
    pub(crate) fn nth(&mut self, f: &str, at: usize) -> &mut Line {
        let mut named = self.lines.iter_mut().filter(|line| line.f == f);
        named.nth(at).expect("the sketch has so many of them")
    }

    /// Removes all operations named `f`.
    pub(crate) fn without(&mut self, f: &str) {
        self.lines.retain(|line| line.f != f);
    }

    /// Builds the history, with a separate process for each operation.
    pub(crate) fn history(&self) -> History {
        let mut events: Vec<(u64, u8, Event)> = Vec::new();
        for (process, line) in (1..).zip(&self.lines) {
            let event = |time: u64, kind, value| Event {
                index: 0,
                time: time * MS,
                kind,
                process: Process::Client(process),
                f: line.f.clone(),
                value,
                node: line.node.clone(),
                rev: None,
                request: line.request.clone(),
                error: line.error.clone().filter(|_| kind != Kind::Invoke),
            };
            let mut answer = line.value.clone();
            if let (Some(all), Some(more)) = (answer.as_object_mut(), line.answer.as_object()) {
                all.extend(more.clone());
            }
            events.push((line.from, 1, event(line.from, Kind::Invoke, line.value.clone())));
            let after = u8::from(line.from == line.to) * 2;
            events.push((line.to, after, event(line.to, line.kind, answer)));
        }
        events.sort_by_key(|(time, order, _)| (*time, *order));
        let numbered = (0..)
            .zip(events)
            .map(|(index, (_, _, event))| Event { index, ..event });
        History {
            events: numbered.collect(),
        }
    }
}

/// Returns the names of the violated checks.
pub(crate) fn violated(checks: &[crate::Check]) -> Vec<&str> {
    let is = |check: &&crate::Check| matches!(check.outcome, crate::Outcome::Invalid { .. });
    checks
        .iter()
        .filter(is)
        .map(|check| check.name.as_str())
        .collect()
}

/// Panics unless all checks pass.
pub(crate) fn all_hold(checks: &[crate::Check]) {
    let bad: Vec<_> = checks.iter().filter(|check| !check.holds()).collect();
    assert!(bad.is_empty(), "{bad:#?}");
}
