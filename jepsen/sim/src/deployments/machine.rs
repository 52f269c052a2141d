//! A simulated [`Machine`] connects a [`Host`] to the cluster: it passes jobs and withdrawn secrets to the host, and
//! sends the host's reports and results.

use std::collections::BTreeMap;
use std::fmt;
use std::rc::Rc;
use std::time::Duration;

use palyra_bundle::Delivery;
use palyra_bundle::life::{JobError, Millis, Order};
use palyra_control::{Assignment, Completion, Inbound, Outbound};
use palyra_platform::{self as platform, Instant};
use palyra_proto::deployment::v1 as wire;
use palyra_state::deployments::limits::TRIES;
use palyra_state::{Id, Row, dispatch, facts};
use serde_json::Value;

use super::host::catalog::Catalog;
use super::host::{Host, Output, Request};
use super::{Fleet, NAME, sleep};
use crate::cluster::{Cluster, Phase};
use crate::line::{Broken, Line};
use crate::{chance, commands};

/// How much faster a host's clock runs than the cluster's, so that several trials fit into the seconds of the faults.
const HOST_SPEED: u64 = 10;
/// How often a machine looks at its jobs and facts, in milliseconds.
const TICK_MS: u64 = 50;

/// A lasting defect of a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Flaw {
    None,
    /// No service starts.
    Fails,
    /// The files change again soon after every installation.
    Drifts,
    /// It begins with a draft that has the number of the first version.
    HasDraft,
}

/// A job that the machine has received.
struct Job {
    attempt: u32,
    /// Empty if the job has succeeded.
    error_code: String,
    is_running: bool,
    /// When to send the result; `None` once the cluster has answered it.
    due_at: Option<Instant>,
}

/// A host, and its side of the session with the cluster.
pub(super) struct Machine {
    pub(super) id: Id,
    /// The operator label `site`, and whether the other labels match the deployment.
    pub(super) site: &'static str,
    pub(super) is_selected: bool,
    flaw: Flaw,
    /// The value of each of its secrets is a site, a space and a number.
    pub(super) host: Host,
    host_time: Millis,
    /// When the files of a machine that drifts change next.
    drifts_at: Option<Instant>,
    jobs: BTreeMap<Id, Job>,
    /// The replica of the open session, and the facts that it has accepted.
    session: Option<(u64, Option<BTreeMap<String, String>>)>,
    /// Whether a change has had no attempt to report it. The agent holds its results back for so long.
    is_reporting: bool,
    /// The number of jobs for each rollout and configuration.
    pub(super) tries: BTreeMap<(Id, String), u32>,
    /// Each secret that a job brought, with the first and the last log index at which the replica can have sent it.
    given: Vec<(String, u64, u64)>,
}

fn site_of(value: &str) -> &str {
    value.split(' ').next().unwrap_or_default()
}

impl fmt::Display for Machine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "it is in {}, with flaw {:?} and {:?}",
            self.site,
            self.flaw,
            self.facts()
        )
    }
}

impl Machine {
    pub(super) fn new(id: Id, flaw: Flaw, catalog: &Rc<Catalog>) -> Machine {
        let mut host = Host::new(chance::next(), catalog.clone());
        // With faults on every host, few deployments would get past their first wave.
        if chance::percent(40) {
            host.end_faults();
        }
        if flaw == Flaw::Fails {
            host.make_incompatible();
        } else if flaw == Flaw::HasDraft {
            let request = Request {
                order: Order::Install,
                build: catalog.drafts.first().cloned(),
                delivery: None,
            };
            host.order("draft", request);
        }
        Machine {
            id,
            site: "",
            is_selected: false,
            flaw,
            host,
            host_time: 0,
            drifts_at: None,
            jobs: BTreeMap::new(),
            session: None,
            is_reporting: false,
            tries: BTreeMap::new(),
            given: Vec::new(),
        }
    }

    /// Whether the machine has the contents, the settings and the secret that it should have.
    pub(super) fn has(&self, spec: &wire::DeploymentSpec, fleet: &Fleet) -> bool {
        let Some(current) = self.host.current() else {
            return false;
        };
        let mut settings = spec.settings.clone();
        let own = spec
            .overrides
            .iter()
            .filter(|layer| layer.labels["site"] == self.site);
        settings.extend(own.flat_map(|layer| layer.settings.clone()));
        let secrets = fleet.secrets.borrow();
        let secret = secrets
            .get(self.site)
            .filter(|_| fleet.catalog.build_of(&current).has_services());
        spec.bundle == format!("{NAME}@{}", current.release.version)
            && fleet
                .catalog
                .released
                .iter()
                .any(|build| build.release == current.release)
            && self.host.difference(&current).is_none()
            && current.config.settings == settings
            && self.host.secret_values().eq(secret)
    }

    pub(super) fn check_held(&self) -> Option<String> {
        let foreign = self
            .host
            .secret_values()
            .find(|value| site_of(value) != self.site)?;
        Some(format!(
            "deployment.secret-held: {} has {foreign:?}; {self}",
            self.id
        ))
    }

    /// Checks the secrets that the machine was given against the journal's changes of its site.
    pub(super) fn check_given(&self, rows: &[Row]) -> Option<String> {
        let id = self.id.to_string();
        let own = rows
            .iter()
            .filter(|row| row.action == "node.labelled" && row.subject == id);
        let moves = Vec::from_iter(
            own.filter_map(|row| Some((row.index, row.detail("labels").split_once("site=")?.1))),
        );
        let (value, from, to) = self.given.iter().find(|(value, from, to)| {
            let first = moves.iter().rposition(|(index, _)| index <= from).unwrap_or(0);
            !moves[first..]
                .iter()
                .any(|(index, site)| index <= to && *site == site_of(value))
        })?;
        Some(format!(
            "deployment.secret-given: {id} got {value:?} between index {from} and {to}; its sites were {moves:?}"
        ))
    }

    fn facts(&self) -> BTreeMap<String, String> {
        let status = &self.host.status;
        let mut all = BTreeMap::new();
        if let Some(version) = &status.version {
            all.insert(facts::bundle(NAME), version.to_string());
        }
        let report = status.report.to_string();
        if !report.is_empty() {
            all.insert([facts::STATE, NAME].concat(), report);
        }
        all
    }

    /// Runs the host for one tick.
    fn tick(&mut self, cluster: &Cluster) {
        if cluster.phase.get() != Phase::Faults {
            self.host.end_faults();
            self.host.enlarge_disk();
        }
        if self.drifts_at.take_if(|at| *at <= platform::now()).is_some() {
            self.host.edit_files();
        }
        self.host_time += TICK_MS * HOST_SPEED;
        for output in self.host.run_until(self.host_time) {
            match output {
                Output::Finished(job, error) => self.finish(cluster, &job, error),
                Output::Reached(name) => {
                    cluster.world.reach(name);
                    cluster.world.note(format_args!("{}: {name}", self.id));
                }
                Output::Problem(problem) => cluster.problem(format!("{problem}; on {}", self.id)),
                Output::Note(line) => cluster.world.note(format_args!("{}: {line}", self.id)),
            }
        }
    }

    fn finish(&mut self, cluster: &Cluster, job: &str, error: Option<JobError>) {
        cluster.world.note(format_args!(
            "{}: job {job} ends with the error {error:?}; {self}",
            self.id
        ));
        let Some((_, job)) = self.jobs.iter_mut().find(|(id, _)| id.to_string() == job) else {
            return;
        };
        if error.is_none() && self.flaw == Flaw::Drifts {
            self.drifts_at = Some(platform::now() + Duration::from_millis(500));
        }
        job.is_running = false;
        job.error_code = match error {
            None => String::new(),
            Some(JobError::NotBegun) => "cancelled".to_owned(),
            Some(JobError::Step(_)) => "bundle_refused".to_owned(),
            Some(JobError::Unhealthy { code, .. }) => code,
        };
        self.is_reporting = true;
    }

    /// Passes a new job to the host, unless the cluster has no configuration for it.
    fn install(&mut self, assignment: &Assignment, delivery: Delivery, catalog: &Catalog) {
        let Some(job) = self.jobs.get_mut(&assignment.dispatch_id) else {
            return;
        };
        if !delivery.problem.is_empty() {
            job.error_code = "unconfigured".to_owned();
            return;
        }
        job.is_running = true;
        let input: Value = serde_json::from_slice(&assignment.payload).unwrap_or_default();
        let version = input["version"].as_str().and_then(|text| text.parse().ok());
        let request = Request {
            order: Order::Install,
            build: catalog
                .released
                .iter()
                .find(|build| Some(build.number) == version)
                .cloned(),
            delivery: Some(delivery),
        };
        self.host.order(&assignment.dispatch_id.to_string(), request);
    }

    /// Sends the results that are due, and repeats each until it is answered.
    fn send_results(&mut self, line: &Line) {
        let now = platform::now();
        for (id, job) in self.jobs.iter_mut().filter(|_| !self.is_reporting) {
            if job.is_running || job.due_at.is_none_or(|at| at > now) {
                continue;
            }
            job.due_at = Some(now + Duration::from_secs(1));
            let outcome = match job.error_code.as_str() {
                "" => "succeeded",
                "cancelled" => "cancelled",
                _ => "failed",
            };
            // A failed send needs no handling, because the next `hear` fails too.
            line.say(Inbound::Result(Completion {
                request_id: commands::fresh().to_string(),
                dispatch_id: id.to_string(),
                epoch: line.epoch(),
                outcome: outcome.to_owned(),
                payload: "{}".into(),
                error_code: job.error_code.to_owned(),
                error_message: job.error_code.to_owned(),
                log_tail: bytes::Bytes::new(),
                attempt: job.attempt,
                files: None,
            }));
        }
    }

    fn reported(&mut self, sent: &BTreeMap<String, String>, stored: Option<BTreeMap<String, String>>) {
        self.is_reporting &= self.facts() != *sent;
        if let Some(session) = &mut self.session {
            session.1 = stored;
        }
    }

    /// Records a job, unless the machine knows it already. Returns it if it is new.
    fn begin(&mut self, id: Id, attempt: u32) -> Option<&mut Job> {
        let job = Job {
            attempt,
            error_code: "cancelled".to_owned(),
            is_running: false,
            due_at: Some(platform::now() + Duration::from_millis(chance::below(300))),
        };
        (!self.jobs.contains_key(&id)).then(|| self.jobs.entry(id).or_insert(job))
    }
}

/// Runs a machine, one session after another, until the simulation ends.
pub(super) async fn run(fleet: Rc<Fleet>, number: usize) {
    let cluster = &fleet.cluster;
    let machine = &fleet.machines[number];
    let reporter = tokio::task::spawn_local(report(fleet.clone(), number));
    let host = tokio::task::spawn_local(run_host(fleet.clone(), number));
    let id = machine.borrow().id;
    while cluster.phase.get() != Phase::Over {
        let open = |(id, job): (&Id, &Job)| job.due_at.map(|_| (*id, job.attempt));
        let held = Vec::from_iter(machine.borrow().jobs.iter().filter_map(open));
        let at = cluster.any_member();
        let peer = commands::node_peer(&cluster.papers, id, 0);
        let index = cluster.look(at, |view| view.index()).await.unwrap_or(0);
        let mut away_ms = 0;
        if let Some(line) = Line::open(cluster, at, peer, id, &held).await {
            machine.borrow_mut().session = Some((at, None));
            away_ms = session(&fleet, number, line, index).await.unwrap_or(0);
            machine.borrow_mut().session = None;
        }
        sleep(away_ms + chance::between(20, 150)).await;
    }
    reporter.abort();
    host.abort();
}

/// A host runs with or without a session.
async fn run_host(fleet: Rc<Fleet>, number: usize) {
    loop {
        fleet.machines[number].borrow_mut().tick(&fleet.cluster);
        sleep(TICK_MS).await;
    }
}

/// Reports the machine's facts whenever they differ from those that its session's replica has accepted.
async fn report(fleet: Rc<Fleet>, number: usize) {
    let cluster = &fleet.cluster;
    let machine = &fleet.machines[number];
    loop {
        sleep(TICK_MS).await;
        let facts = machine.borrow().facts();
        let session = machine.borrow().session.clone();
        let Some((at, mut stored)) = session else { continue };
        if stored.as_ref() != Some(&facts) {
            let peer = commands::node_peer(&cluster.papers, machine.borrow().id, 0);
            let sent = facts.clone();
            let call = cluster.call(at, |control| async move {
                control.report_facts(&control.admit_node(&peer)?, sent).await
            });
            stored = matches!(call.await, Some(Ok(()))).then(|| facts.clone());
        }
        let has_failed = stored.is_none();
        machine.borrow_mut().reported(&facts, stored);
        if has_failed {
            sleep(500).await;
        }
    }
}

/// Serves one session. If the machine ends it, returns how long the machine stays away, in milliseconds.
///
/// The replica had applied `floor` before it sent the next message. Each answered heartbeat raises that index.
async fn session(fleet: &Fleet, number: usize, mut line: Line, mut floor: u64) -> Result<u64, Broken> {
    let cluster = &fleet.cluster;
    let machine = &fleet.machines[number];
    let mut indexes = vec![floor];
    let mut beats_at = platform::now();
    let agent_starts = machine.borrow().host.agent_starts;
    while cluster.phase.get() != Phase::Over && machine.borrow().host.agent_starts == agent_starts {
        match line.hear(Duration::from_millis(TICK_MS)).await? {
            Some(Outbound::Assignment(job)) => assigned(fleet, number, &job, (line.at, floor)).await,
            Some(Outbound::Heartbeat { sequence }) => floor = indexes[sequence as usize],
            Some(Outbound::Result(answer)) if !answer.retry => {
                let mut machine = machine.borrow_mut();
                machine
                    .jobs
                    .entry(answer.dispatch_id)
                    .and_modify(|job| job.due_at = None);
            }
            Some(Outbound::Cancel {
                dispatch_id, confirm, ..
            }) => {
                let mut machine = machine.borrow_mut();
                machine.host.cancel(&dispatch_id.to_string());
                // A job that has not arrived is reported as cancelled.
                if let Some((_, attempt)) = confirm {
                    machine.begin(dispatch_id, attempt);
                }
            }
            Some(Outbound::Forget(sources)) => {
                cluster.world.reach("secret-withdrawn");
                machine.borrow_mut().host.withdraw(sources.into_iter().collect());
            }
            _ => {}
        }
        machine.borrow_mut().send_results(&line);
        if platform::now() >= beats_at {
            beats_at = platform::now() + line.attached.heartbeat_interval;
            let sequence = indexes.len() as u64;
            indexes.push(cluster.look(line.at, |view| view.index()).await.unwrap_or(0));
            line.say(Inbound::Heartbeat { sequence });
        }
        match chance::below(1_000) {
            _ if cluster.phase.get() != Phase::Faults => {}
            0 | 1 => line.hold(chance::between(100, 3_000)),
            2 | 3 => return Ok(chance::below(2_500)),
            4..=6 => machine.borrow_mut().host.edit_files(),
            _ => {}
        }
    }
    Ok(0)
}

async fn assigned(fleet: &Fleet, number: usize, job: &Assignment, (at, floor): (u64, u64)) {
    let cluster = &fleet.cluster;
    let id = job.dispatch_id;
    let found = cluster.look(at, move |view| {
        let rollout = dispatch::dispatch(view, id).and_then(|stored| stored.rollout);
        (view.index(), rollout.map(|of| of.rollout_id))
    });
    let (ceiling, rollout) = found.await.unwrap_or((u64::MAX, None));
    let Ok(delivery) = serde_json::from_slice::<Delivery>(&job.configuration) else {
        // The deployment was removed after the job had started. Only the rival deployment ever is.
        let _ = fleet.machines[number].borrow_mut().begin(id, job.attempt);
        return;
    };
    let mut machine = fleet.machines[number].borrow_mut();
    machine.given.extend(
        delivery
            .values
            .values()
            .map(|value| (value.clone(), floor, ceiling)),
    );
    if machine.begin(id, job.attempt).is_none() {
        return;
    }
    let device = machine.id;
    let config = delivery.config.digest();
    if let Some(rollout) = rollout.filter(|_| fleet.resets.get() == 0) {
        let tries = machine.tries.entry((rollout, config.clone())).or_default();
        *tries += 1;
        // One more job may have started before the last reset, and arrived after it.
        if *tries == TRIES + 2 {
            cluster.problem(format!(
                "deployment.bounded-tries: {rollout} has tried {config} on {device} {tries} times"
            ));
        }
    }
    machine.install(job, delivery, &fleet.catalog);
}
