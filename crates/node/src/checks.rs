//! [`Checks`]: runs the machine's health checks, with or without a cluster, and reports their states as facts.
//! [`damping`] decides when a result becomes the reported state.
//!
//! Invariants: a check never overlaps itself; the reported states survive a restart, so that it writes no log entry.

mod damping;
mod probe;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use palyra_bundle::life::{CheckEnd, CheckResult};
use palyra_capability::text::{plain, without_colours};
use palyra_capability::{Action, Capability, Outcome, exec, health, standard_call};
use palyra_types::facts::{CAUSE, CHECK, SAVED_DATA_CHECK};
use palyra_types::limits::CHECK_CAUSE;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use crate::base::pins::Pins;
use crate::data_dir::DataDir;
use crate::facts::{Extra, Group};
use crate::runner_client;
use damping::{Damper, Reading};

/// The file in the data directory with the reported states.
const STORED: &str = "run/checks.json";
/// How long a job waits for the checks that it has made outdated.
const REFRESH_WAIT: Duration = Duration::from_secs(20);

/// The running checks and their reported states, both by name.
pub(crate) struct Checks {
    data: PathBuf,
    facts: Arc<Extra>,
    pins: Arc<Pins>,
    running: Mutex<BTreeMap<String, Running>>,
    /// `None` until the stored states have been read.
    states: Mutex<Option<BTreeMap<String, Reading>>>,
    /// Why data could not be saved or restored; empty if nothing has failed.
    saving_failure: Mutex<String>,
}

struct Running {
    check: Capability,
    /// Whether only a trial runs the check. Its version is still starting, and the reported state stays.
    is_on_trial: bool,
    /// Asks for a run whose result counts at once. The task drops the sender afterwards.
    requests: mpsc::Sender<oneshot::Sender<()>>,
    latest: Arc<Latest>,
    _task: JoinSet<()>,
}

/// The last result of a check, before any damping.
#[derive(Default)]
struct Latest {
    result: watch::Sender<Option<CheckResult>>,
    /// A run of the check holds this lock.
    turn: tokio::sync::Mutex<()>,
}

impl Latest {
    /// Returns the last result. Runs the check first if it has none, or if `reruns`.
    async fn get(&self, checks: &Checks, check: &Capability, reruns: bool) -> CheckResult {
        if let Some(result) = self.result.borrow().clone().filter(|_| !reruns) {
            return result;
        }
        let _turn = self.turn.lock().await;
        // The first run may have ended meanwhile.
        if let Some(result) = self.result.borrow().clone().filter(|_| !reruns) {
            return result;
        }
        let result = measure(checks, check).await;
        self.result.send_replace(Some(result.clone()));
        result
    }
}

fn name_of(check: &Capability) -> &str {
    check.name.trim_start_matches(health::PREFIX)
}

fn is_shipped(check: &Capability) -> bool {
    matches!(&check.action, Action::Program(program) if standard_call(&program.args).is_some())
}

impl Checks {
    /// Starts without checks, for the agent in the data directory `data`.
    pub(crate) fn new(data: &Path, facts: Arc<Extra>, pins: Arc<Pins>) -> Arc<Checks> {
        Arc::new(Checks {
            data: data.to_owned(),
            facts,
            pins,
            running: Mutex::default(),
            states: Mutex::default(),
            saving_failure: Mutex::default(),
        })
    }

    fn running(&self) -> MutexGuard<'_, BTreeMap<String, Running>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Replaces the definitions. An unchanged check keeps running. While the files have a `fault`, a check may be
    /// missing because of that fault, and so becomes `unknown`. Only [`Checks::result`] runs those `on_trial`.
    pub(crate) fn set(self: &Arc<Self>, checks: Vec<Capability>, on_trial: &[String], fault: Option<&str>) {
        let mut running = self.running();
        running.retain(|name, entry| {
            checks.contains(&entry.check) && entry.is_on_trial == on_trial.contains(name)
        });
        for check in checks {
            running.entry(name_of(&check).to_owned()).or_insert_with(|| {
                let mut task = JoinSet::new();
                let (requests, asked) = mpsc::channel(4);
                let is_on_trial = on_trial.iter().any(|name| name == name_of(&check));
                let latest = Arc::<Latest>::default();
                if !is_on_trial {
                    task.spawn(repeat(
                        Arc::downgrade(self),
                        check.clone(),
                        Arc::clone(&latest),
                        asked,
                    ));
                }
                Running {
                    check,
                    is_on_trial,
                    requests,
                    latest,
                    _task: task,
                }
            });
        }
        change(self, |states| {
            states.retain(|name, _| running.contains_key(name) || fault.is_some());
            for (_, lost) in states.iter_mut().filter(|(name, _)| !running.contains_key(*name)) {
                *lost = Reading {
                    code: 3,
                    cause: plain(fault.unwrap_or_default(), CHECK_CAUSE),
                };
            }
        });
    }

    /// Reports the check [`SAVED_DATA_CHECK`] as critical with this cause, or removes it if the cause is empty.
    pub(crate) fn set_saving_failure(&self, cause: &str) {
        let cause = plain(cause, CHECK_CAUSE);
        let mut stored = self.saving_failure.lock().unwrap_or_else(PoisonError::into_inner);
        let is_news = std::mem::replace(&mut *stored, cause) != *stored;
        drop(stored);
        if is_news {
            change(self, |_| ());
        }
    }

    /// The names of the checks whose reported state is `ok` or `warning`.
    pub(crate) fn passing(&self) -> Vec<String> {
        let states = self.states.lock().unwrap_or_else(PoisonError::into_inner);
        let passing = states
            .iter()
            .flatten()
            .filter(|(_, reading)| matches!(reading.code, 0 | 1));
        passing.map(|(name, _)| name.clone()).collect()
    }

    /// The last result of a bundle's check, or a new one if `reruns`.
    pub(crate) async fn result(&self, name: &str, reruns: bool) -> CheckResult {
        let found = self
            .running()
            .get(name)
            .map(|running| (running.check.clone(), Arc::clone(&running.latest)));
        match found {
            Some((check, latest)) => latest.get(self, &check, reruns).await,
            None => CheckResult {
                name: name.to_owned(),
                end: CheckEnd::NotRun,
                cause: "the agent does not offer it; see `palyra node bundles`".to_owned(),
            },
        }
    }

    /// Runs the shipped checks after a job that may have changed packages, and reports their results and the
    /// inventory. The operator's next command can then select the machines that need a reboot.
    pub(crate) async fn refresh(&self, job: &Outcome) {
        if *job == Outcome::Detached {
            return;
        }
        let ask = |running: &Running| {
            let (done, finished) = oneshot::channel();
            (is_shipped(&running.check) && running.requests.try_send(done).is_ok()).then_some(finished)
        };
        let asked = Vec::from_iter(self.running().values().filter_map(ask));
        drop(timeout(REFRESH_WAIT, futures::future::join_all(asked)).await);
        self.facts.read_again();
        self.facts.sent().await;
    }
}

/// Edits the reported states, and stores and reports a change. Blocks on the disk.
fn change<T>(checks: &Checks, edit: impl FnOnce(&mut BTreeMap<String, Reading>) -> T) -> T {
    let data = || DataDir::open(&checks.data);
    let mut states = checks.states.lock().unwrap_or_else(PoisonError::into_inner);
    let stored = || {
        data()
            .and_then(|dir| dir.read_json(STORED))
            .ok()
            .flatten()
            .unwrap_or_default()
    };
    let states = states.get_or_insert_with(stored);
    let before = states.clone();
    let edited = edit(states);
    let mut reported = states.clone();
    let cause = checks
        .saving_failure
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .clone();
    if !cause.is_empty() {
        reported
            .entry(SAVED_DATA_CHECK.to_owned())
            .or_insert(Reading { code: 2, cause });
    }
    let facts = reported.iter().flat_map(|(name, reading)| {
        [
            (format!("{CHECK}{name}"), reading.state().as_str().to_owned()),
            (format!("{CAUSE}{name}"), reading.cause.clone()),
        ]
    });
    checks.facts.set(
        Group::Checks,
        facts.filter(|(_, value)| !value.is_empty()).collect(),
    );
    if before != *states
        && let Err(error) = data().and_then(|dir| dir.write_json(STORED, states, 0o600))
    {
        tracing::warn!(%error, "the states of the checks could not be stored");
    }
    edited
}

async fn repeat(
    checks: Weak<Checks>,
    check: Capability,
    latest: Arc<Latest>,
    mut asked: mpsc::Receiver<oneshot::Sender<()>>,
) {
    let mut damper = Damper::new(is_shipped(&check));
    let mut request = None;
    while let Some(checks) = checks.upgrade() {
        let begun = Instant::now();
        let name = name_of(&check).to_owned();
        let reading = reading_of(latest.get(&checks, &check, true).await);
        let step = move || {
            // A reload may have removed the check meanwhile.
            let running = checks.running();
            change(&checks, |states| {
                let is_news = damper.admits(states.get(&name), &reading, request.is_some(), begun);
                if is_news && running.contains_key(&name) {
                    tracing::info!(
                        "the check {name} is {} {}",
                        reading.state().as_str(),
                        reading.cause
                    );
                    states.insert(name, reading);
                }
            });
            drop(request);
            damper
        };
        let Ok(next) = tokio::task::spawn_blocking(step).await else {
            return;
        };
        damper = next;
        request = tokio::select! {
            () = sleep_until(begun + damper.pause(check.every.unwrap_or_default())) => None,
            Some(request) = asked.recv() => Some(request),
        };
    }
}

/// A program that cannot run, or that takes too long, is `unknown`.
fn reading_of(result: CheckResult) -> Reading {
    let code = match result.end {
        CheckEnd::Exited(code) => code,
        CheckEnd::TimedOut | CheckEnd::NotRun => 3,
    };
    Reading {
        code,
        cause: result.cause,
    }
}

/// Runs a check once.
async fn measure(checks: &Checks, check: &Capability) -> CheckResult {
    let _pin = checks.pins.pin(check);
    let outcome = match &check.action {
        _ if check.user.is_some() => runner_client::check(check).await,
        Action::Program(program) => {
            exec::run(
                exec::Run::of(check, program, &checks.data),
                &mut watch::channel(None).1,
                drop,
            )
            .await
        }
        Action::Probe(target) => probe::run(target, check.timeout).await,
        _ => Outcome::NotBegun,
    };
    let result = outcome.into_result("");
    let succeeded = result.as_ref().filter(|result| result.outcome == "succeeded");
    let exit = succeeded.and_then(|result| serde_json::from_str::<(i32, String)>(&result.payload).ok());
    let (end, text) = match (exit, result) {
        (Some((code, text)), _) => (CheckEnd::Exited(code), text),
        (None, Some(result)) if result.error_code == "timeout" => (CheckEnd::TimedOut, result.error_message),
        (None, Some(result)) => (CheckEnd::NotRun, result.error_message),
        (None, None) => (CheckEnd::NotRun, "it did not run".to_owned()),
    };
    // A plugin's measurements follow a bar, and its details follow the first line.
    let text = without_colours(&text);
    let line = text.trim().split(['|', '\n']).next().unwrap_or_default().trim();
    let cause = match end {
        CheckEnd::Exited(0) => String::new(),
        CheckEnd::Exited(code) if line.is_empty() => format!("exit code {code}"),
        _ => plain(line, CHECK_CAUSE),
    };
    CheckResult {
        name: name_of(check).to_owned(),
        end,
        cause,
    }
}
