//! [`Operator`]: starts one rollout after another with a random pace, follows it, and pauses, resumes, retries or
//! cancels it. A driver makes each [`Call`] once, records it, and passes back the [`Response`].

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::node::{self, Input};
use super::{Dice, GET, START, Spec, TARGETS, Target, is_finished};

/// How many rollouts an operator starts even if the load ends earlier, as it soon does in the simulator.
const LEAST: u32 = 3;
/// The most retries of one rollout.
const RETRIES: u32 = 2;

/// A change to a rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Change {
    Pause,
    Resume,
    Retry,
    Cancel,
}

impl Change {
    pub(super) const ALL: [Change; 4] = [Change::Pause, Change::Resume, Change::Retry, Change::Cancel];

    pub(super) fn f(self) -> &'static str {
        match self {
            Change::Pause => "rollout-pause",
            Change::Resume => "rollout-resume",
            Change::Retry => "rollout-retry",
            Change::Cancel => "rollout-cancel",
        }
    }
}

/// The API call to make.
#[derive(Clone, Debug)]
pub enum Request {
    /// Start the rollout.
    Start(Box<Spec>),
    /// Change the rollout.
    Change(Change),
    /// Read the rollout's state, linearizably.
    Get,
    /// List the rollout's targets, linearizably.
    Targets,
}

/// One request about one rollout.
#[derive(Clone, Debug)]
pub struct Call {
    /// The rollout's name.
    pub rollout: String,
    /// The request.
    pub request: Request,
    /// The request id of a write. It stays the same until the outcome is known.
    pub id: Option<String>,
}

impl Call {
    /// The operation's name in the history.
    #[must_use]
    pub fn f(&self) -> &'static str {
        match self.request {
            Request::Start(_) => START,
            Request::Change(change) => change.f(),
            Request::Get => GET,
            Request::Targets => TARGETS,
        }
    }

    /// The operation's value in the history. `response` adds its fields.
    #[must_use]
    pub fn value(&self, response: Option<&Response>) -> Value {
        let mut value = json!({"rollout": self.rollout});
        match (&self.request, response) {
            (Request::Start(spec), _) => value["spec"] = json!(spec),
            (_, Some(Response::State(state))) => value["state"] = json!(state),
            (_, Some(Response::Targets(targets))) => value["targets"] = json!(targets),
            _ => {}
        }
        value
    }
}

/// The outcome of a [`Call`].
#[derive(Clone, Debug)]
pub enum Response {
    /// The write was acknowledged.
    Done,
    /// The rollout's state.
    State(String),
    /// The rollout's targets.
    Targets(Vec<Target>),
    /// The cluster refused the request, and would refuse it again.
    Refused,
    /// The outcome is unknown, or the failure is temporary.
    Again,
}

/// An operator's progress with its current rollout.
#[derive(Debug)]
pub struct Operator {
    number: u64,
    /// The site of each node, by device id.
    fleet: BTreeMap<String, String>,
    started: u32,
    retries: u32,
    /// The rollout's state at the last read.
    state: String,
    /// `None` between rollouts.
    call: Option<Call>,
}

impl Operator {
    /// Creates an operator. Each operator of a run needs a different `number`.
    #[must_use]
    pub fn new(number: u64, fleet: BTreeMap<String, String>) -> Operator {
        Operator {
            number,
            fleet,
            started: 0,
            retries: 0,
            state: String::new(),
            call: None,
        }
    }

    /// Returns the call to make now; `None` once the load is over and the last rollout has finished.
    pub fn next(&mut self, dice: &mut impl Dice, is_loading: bool) -> Option<Call> {
        if self.call.is_none() && (is_loading || self.started < LEAST) {
            (self.started, self.retries) = (self.started + 1, 0);
            let rollout = format!("op{}-{}", self.number, self.started);
            self.call = Some(Call {
                request: Request::Start(Box::new(self.draw(dice, &rollout))),
                rollout,
                id: Some(dice.new_id()),
            });
        }
        self.call.clone()
    }

    /// Takes the outcome of the last call, and returns the time to wait before the next, in milliseconds.
    pub fn observe(&mut self, dice: &mut impl Dice, response: Response) -> u64 {
        let Some(call) = self.call.take() else { return 0 };
        let (request, wait_ms) = match (call.request.clone(), response) {
            (Request::Start(_), Response::Refused) => (None, 100),
            (_, Response::Again) | (Request::Get | Request::Targets, Response::Refused) => {
                self.call = Some(call);
                return 100;
            }
            (_, Response::State(state)) => {
                self.state = state;
                (Some(Request::Targets), 0)
            }
            (_, Response::Targets(targets)) => (self.decide(dice, &targets), dice.between(50, 250)),
            (_, Response::Done | Response::Refused) => (Some(Request::Get), 0),
        };
        self.call = request.map(|request| Call {
            id: matches!(request, Request::Change(_)).then(|| dice.new_id()),
            request,
            ..call
        });
        wait_ms
    }

    /// Chooses what to do after reading the state and the targets; `None` if the rollout needs nothing more.
    fn decide(&mut self, dice: &mut impl Dice, targets: &[Target]) -> Option<Request> {
        let is_over = is_finished(&self.state) && !targets.iter().any(Target::is_open);
        let may_retry = self.retries < RETRIES && self.state != "succeeded";
        let change = match (self.state.as_str(), dice.below(100)) {
            (_, 0..50) if is_over && may_retry => Change::Retry,
            _ if is_over => return None,
            ("paused", 0..40) => Change::Resume,
            ("paused", 40..55) | ("running", 0..3) if may_retry => Change::Retry,
            ("paused", 55..63) | ("running" | "selecting", 3..6) => Change::Cancel,
            ("running", 6..10) => Change::Pause,
            _ => return Some(Request::Get),
        };
        self.retries += u32::from(change == Change::Retry);
        Some(Request::Change(change))
    }

    fn draw(&self, dice: &mut impl Dice, rollout: &str) -> Spec {
        let input = Input {
            rollout: rollout.to_owned(),
            fail_percent: dice.one(&[0, 15, 40, 90]),
            trouble_percent: dice.one(&[0, 10, 30]),
        };
        let (selector, mut sites) = (dice.one(&["", node::SITE]), self.fleet.clone());
        if selector.is_empty() {
            let left_out = dice.below(sites.len() as u64) as usize;
            sites.remove(self.fleet.keys().nth(left_out).map_or("", String::as_str));
        }
        let waves = dice.one::<&[&str]>(&[&[], &[], &["1", "50%"], &["25%"], &["2", "5"]]);
        let per_site = dice.one(&[None, None, Some(1), Some(2)]);
        Spec {
            capability: dice.one(&[node::ONCE, node::IDEMPOTENT]).to_owned(),
            input: json!(input).to_string(),
            selector: selector.to_owned(),
            sites,
            waves: waves.iter().map(|size| (*size).to_owned()).collect(),
            soak_ms: dice.one(&[0, 0, 100, 300]),
            check: dice.one(&["", "", "", node::CHECK]).to_owned(),
            max_in_flight: dice.one(&[0, 1, 2, 2, 3, 4]),
            per_label: per_site.map_or_else(String::new, |limit| format!("{}={limit}", node::SITE)),
            max_failures: dice.one(&["", "0", "1", "2", "25%"]).to_owned(),
            until_ms: dice.one(&[0, 0, 1_000, 2_500]),
            timeout_ms: dice.between(500, node::HANG_MS - 300),
            silence_ms: dice.between(1_000, 1_500),
        }
    }
}
