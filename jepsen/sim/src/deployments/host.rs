//! [`Host`]: one simulated computer with one bundle, which the product's [`palyra_bundle::life`] manages.
//!
//! Only the world below that code is a model. A host has its own clock and needs no cluster, so `tests` can run
//! thousands of seeds in the time of one cluster seed.
//!
//! | module | contents |
//! |---|---|
//! | [`catalog`] | the versions, and how their programs behave |
//! | `system` | the disk, the units, their processes and the application's data |
//! | `agent`, `runner` | the drivers of `life::step` and of `life::switch` |
//! | `faults` | crashes, power cuts, a full disk and the machine's owner |
//! | `checks`, `sales` | the comparison of the reports and the data with the truth |

mod agent;
pub(super) mod catalog;
mod checks;
mod faults;
mod runner;
mod sales;
mod system;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::rc::Rc;

use palyra_bundle::life::{Event, JobError, Life, Millis, Order, Status};
use palyra_bundle::{Delivery, Error, State, Unpacked, code};

use self::agent::Wait;
use self::catalog::{Build, Catalog};
use self::faults::Faults;
use self::system::System;

/// The change that a job asks for.
#[derive(Clone)]
pub(super) struct Request {
    pub(super) order: Order,
    /// The version to install.
    pub(super) build: Option<Rc<Build>>,
    /// The configuration from a deployment. Without it, the present one is carried over.
    pub(super) delivery: Option<Delivery>,
}

/// Something that a host passes to its caller.
pub(super) enum Output {
    /// The job with this id has ended.
    Finished(String, Option<JobError>),
    /// A coverage counter.
    Reached(&'static str),
    /// A check has failed.
    Problem(String),
    /// A line for the trace.
    Note(String),
}

/// The bundle's directory in the store of the agent or of the root runner.
#[derive(Default)]
struct Store {
    /// The contents of `state.json`.
    json: Option<String>,
    /// The directories of the unpacked copies, and whether the files in each are intact.
    dirs: BTreeMap<String, bool>,
    /// Whether the owner has deleted the directory, and no version has been stored since.
    is_deleted: bool,
}

impl Store {
    fn load(&self) -> Result<State, Error> {
        let Some(json) = &self.json else {
            return Ok(State::default());
        };
        serde_json::from_str(json).map_err(|_| Error::new(code::STATE, "state.json is damaged"))
    }

    fn write(&mut self, state: &State) {
        if state.running().is_some() {
            self.is_deleted = false;
        }
        self.json = Some(serde_json::to_string(state).expect("a state can be encoded"));
    }

    fn is_intact(&self, copy: &Unpacked) -> bool {
        self.dirs.get(&copy.dir) == Some(&true)
    }
}

/// A computer with an agent and a root runner.
pub(super) struct Host {
    catalog: Rc<Catalog>,
    system: System,
    faults: Faults,
    /// The agent's store. That of the root runner is in `system`, because the units run its files.
    store: Store,
    /// `None` while the agent does not run.
    life: Option<Life>,
    wait: Wait,
    wait_until: Millis,
    inbox: VecDeque<Event>,
    /// The jobs that have no result yet, oldest first.
    jobs: Vec<(String, Request)>,
    /// The copy whose capabilities the agent offers.
    offered: Option<Unpacked>,
    /// The time of the check's last run, and whether it passed.
    last_check: Option<(Millis, bool)>,
    observed_at: Millis,
    /// The agent's last report, and the number of its reports.
    pub(super) status: Status,
    pub(super) reports: u64,
    pub(super) agent_starts: u64,
    pub(super) is_traced: bool,
    outputs: Vec<Output>,
}

impl Host {
    /// An empty host, which has faults until [`Host::end_faults`].
    pub(super) fn new(seed: u64, catalog: Rc<Catalog>) -> Host {
        Host {
            catalog,
            system: System::default(),
            faults: Faults::draw(seed),
            store: Store::default(),
            life: None,
            wait: Wait::Start,
            wait_until: 0,
            inbox: VecDeque::new(),
            jobs: Vec::new(),
            offered: None,
            last_check: None,
            observed_at: 0,
            status: Status::default(),
            reports: 0,
            agent_starts: 0,
            is_traced: false,
            outputs: Vec::new(),
        }
    }

    /// Delivers a job.
    pub(super) fn order(&mut self, job: &str, request: Request) {
        self.inbox.push_back(agent::ordered(job, request.order));
        self.jobs.push((job.to_owned(), request));
    }

    pub(super) fn cancel(&mut self, job: &str) {
        self.inbox.push_back(Event::Cancelled {
            job: job.to_owned(),
            postpone_ms: 0,
        });
    }

    /// Withdraws secrets. An agent that restarts may lose the request, so the caller repeats it as the cluster does.
    pub(super) fn withdraw(&mut self, sources: BTreeSet<String>) {
        self.inbox.push_back(Event::SecretsWithdrawn(sources));
    }

    /// Runs the host until its clock shows at least `end`.
    pub(super) fn run_until(&mut self, end: Millis) -> Vec<Output> {
        while self.system.now < end {
            if self.life.is_some()
                && let Some(event) = self.inbox.pop_front()
            {
                self.step(event);
                continue;
            }
            self.system.run_until(self.wait_until.min(end));
            if self.system.now >= self.wait_until {
                self.end_wait();
                self.disturb();
            }
        }
        std::mem::take(&mut self.outputs)
    }

    /// The accepted version in the agent's store.
    pub(super) fn current(&self) -> Option<Unpacked> {
        self.store.load().ok()?.current().cloned()
    }

    /// The values of the secrets on the disk.
    pub(super) fn secret_values(&self) -> impl Iterator<Item = &String> {
        self.system.values.values()
    }

    fn reach(&mut self, name: &'static str) {
        self.note(format_args!("{name}"));
        self.outputs.push(Output::Reached(name));
    }

    fn note(&mut self, text: fmt::Arguments<'_>) {
        if self.is_traced {
            self.outputs
                .push(Output::Note(format!("{} ms: {text}", self.system.now)));
        }
    }
}

/// Whether two copies have the same contents and configuration. Each store has its own names for directories.
fn is_same(left: &Unpacked, right: &Unpacked) -> bool {
    left.release == right.release && left.config == right.config
}
