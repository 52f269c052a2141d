//! A simulated [`Machine`]: it installs what a job brings, reports its facts, deletes secrets on request, and drifts.

use std::collections::BTreeMap;
use std::fmt;
use std::rc::Rc;
use std::time::Duration;

use palyra_bundle::{Config, Delivery, Report};
use palyra_control::{Assignment, Completion, Inbound, Outbound};
use palyra_platform::{self as platform, Instant};
use palyra_proto::deployment::v1 as wire;
use palyra_state::deployments::limits::TRIES;
use palyra_state::{Id, Row, dispatch, facts};
use serde_json::Value;

use super::{Fleet, NAME, sleep};
use crate::cluster::Phase;
use crate::line::{Broken, Line};
use crate::{chance, commands};

/// The version that fails its trial on every machine.
const BAD_VERSION: u64 = 3;
/// How often a machine looks at its jobs and facts, in milliseconds.
const TICK_MS: u64 = 50;

/// A lasting defect of a machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Flaw {
    #[default]
    None,
    /// Every installation fails.
    Fails,
    /// The files change again soon after every installation.
    Drifts,
}

/// A job whose work is done.
struct Job {
    attempt: u32,
    /// Empty if the job has succeeded.
    error_code: &'static str,
    /// When to send the result; `None` once the cluster has answered it.
    due_at: Option<Instant>,
}

/// The true state of a machine.
#[derive(Default)]
pub(super) struct Machine {
    pub(super) id: Id,
    /// The operator label `site`, and whether the other labels match the deployment.
    pub(super) site: &'static str,
    pub(super) is_selected: bool,
    flaw: Flaw,
    /// The current, the kept and the highest version; 0 if there is none.
    version: u64,
    kept: u64,
    highest: u64,
    config: Config,
    /// The values of the secrets, by source. A value is its site, a space and a number.
    values: BTreeMap<String, String>,
    /// When the files change, or have changed.
    altered_at: Option<Instant>,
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
        let (site, flaw, settings) = (self.site, self.flaw, &self.config.settings);
        write!(
            f,
            "it is in {site}, with flaw {flaw:?}, {settings:?} and {:?}",
            self.facts()
        )
    }
}

impl Machine {
    pub(super) fn new(id: Id, flaw: Flaw) -> Machine {
        Machine {
            id,
            flaw,
            ..Machine::default()
        }
    }

    /// Changes the installed files.
    pub(super) fn drift(&mut self) {
        self.altered_at = (self.version > 0).then(platform::now);
    }

    /// Whether the machine has the version, the settings and the secret that it should have.
    pub(super) fn has(&self, spec: &wire::DeploymentSpec, secrets: &BTreeMap<String, String>) -> bool {
        let mut settings = spec.settings.clone();
        let own = spec.overrides.iter().filter(|it| it.labels["site"] == self.site);
        settings.extend(own.flat_map(|it| it.settings.clone()));
        spec.bundle == format!("{NAME}@{}", self.version)
            && self.altered_at.is_none()
            && self.config.settings == settings
            && self.values.values().eq(secrets.get(self.site))
    }

    pub(super) fn check_held(&self) -> Option<String> {
        let (id, foreign) = (self.id, self.values.values().find(|it| site_of(it) != self.site)?);
        Some(format!("deployment.secret-held: {id} has {foreign:?}; {self}"))
    }

    /// Checks the secrets that the machine was given against the journal's changes of its site.
    pub(super) fn check_given(&self, rows: &[Row]) -> Option<String> {
        let id = self.id.to_string();
        let own = rows
            .iter()
            .filter(|it| it.action == "node.labelled" && it.subject == id);
        let moves =
            Vec::from_iter(own.filter_map(|it| Some((it.index, it.detail("labels").split_once("site=")?.1))));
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
        let version = |number: u64| number.to_string().parse().ok().filter(|_| number > 0);
        let report = Report {
            config: self.config.digest(),
            kept: version(self.kept),
            highest: version(self.highest),
            is_altered: self.altered_at.is_some_and(|at| at <= platform::now()),
            secrets: self.values.keys().cloned().collect(),
            ..Report::default()
        };
        let all = [
            (facts::bundle(NAME), self.version.to_string()),
            ([facts::STATE, NAME].concat(), report.to_string()),
        ];
        all.into_iter().filter(|_| self.version > 0).collect()
    }

    /// Installs a version as the agent's store does, and returns the error code. A failure changes nothing.
    fn install(&mut self, version: u64, delivery: Delivery, may_fail: bool) -> &'static str {
        if !delivery.problem.is_empty() {
            return "unconfigured";
        } else if version < self.highest && ![self.version, self.kept].contains(&version) {
            return "bundle_refused";
        } else if version == BAD_VERSION || self.flaw == Flaw::Fails || (may_fail && chance::percent(5)) {
            return "trial_failed";
        }
        if version != self.version {
            (self.kept, self.version, self.highest) = (self.version, version, version.max(self.highest));
        }
        (self.config, self.values, self.is_reporting) = (delivery.config, delivery.values, true);
        self.altered_at = (self.flaw == Flaw::Drifts).then(|| platform::now() + Duration::from_millis(500));
        ""
    }

    fn forget(&mut self, sources: &[String]) {
        self.config.secrets.retain(|_, source| !sources.contains(source));
        self.values.retain(|source, _| !sources.contains(source));
    }

    /// Sends the results that are due, and repeats each until it is answered.
    fn send_results(&mut self, line: &Line) {
        let now = platform::now();
        for (id, job) in self.jobs.iter_mut().filter(|_| !self.is_reporting) {
            if job.due_at.is_none_or(|at| at > now) {
                continue;
            }
            job.due_at = Some(now + Duration::from_secs(1));
            let outcome = match job.error_code {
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
            error_code: "cancelled",
            due_at: Some(platform::now() + Duration::from_millis(chance::below(300))),
        };
        (!self.jobs.contains_key(&id)).then(|| self.jobs.entry(id).or_insert(job))
    }
}

/// Runs a machine, one session after another, until the simulation ends.
pub(super) async fn run(fleet: Rc<Fleet>, number: usize) {
    let (cluster, machine) = (&fleet.cluster, &fleet.machines[number]);
    let reporter = tokio::task::spawn_local(report(fleet.clone(), number));
    let id = machine.borrow().id;
    while cluster.phase.get() != Phase::Over {
        let open = |(id, job): (&Id, &Job)| job.due_at.map(|_| (*id, job.attempt));
        let held = Vec::from_iter(machine.borrow().jobs.iter().filter_map(open));
        let (at, peer) = (cluster.any_member(), commands::node_peer(&cluster.papers, id, 0));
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
}

/// Reports the machine's facts whenever they differ from those that its session's replica has accepted.
async fn report(fleet: Rc<Fleet>, number: usize) {
    let (cluster, machine) = (&fleet.cluster, &fleet.machines[number]);
    loop {
        sleep(TICK_MS).await;
        let (facts, session) = (machine.borrow().facts(), machine.borrow().session.clone());
        let Some((at, mut stored)) = session else { continue };
        if stored.as_ref() != Some(&facts) {
            let (peer, sent) = (
                commands::node_peer(&cluster.papers, machine.borrow().id, 0),
                facts.clone(),
            );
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
    let (cluster, machine) = (&fleet.cluster, &fleet.machines[number]);
    let (mut indexes, mut beats_at) = (vec![floor], platform::now());
    while cluster.phase.get() != Phase::Over {
        match line.hear(Duration::from_millis(TICK_MS)).await? {
            Some(Outbound::Assignment(job)) => assigned(fleet, number, &job, (line.at, floor)).await,
            Some(Outbound::Heartbeat { sequence }) => floor = indexes[sequence as usize],
            Some(Outbound::Result(answer)) if !answer.retry => {
                let mut machine = machine.borrow_mut();
                machine
                    .jobs
                    .entry(answer.dispatch_id)
                    .and_modify(|it| it.due_at = None);
            }
            // A job that has begun runs to its end, and any other is reported as cancelled.
            Some(Outbound::Cancel {
                dispatch_id,
                confirm: Some((_, attempt)),
                ..
            }) => drop(machine.borrow_mut().begin(dispatch_id, attempt)),
            Some(Outbound::Forget(sources)) => {
                cluster.world.reach("secret-withdrawn");
                machine.borrow_mut().forget(&sources);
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
            4..=6 => machine.borrow_mut().drift(),
            _ => {}
        }
    }
    Ok(0)
}

async fn assigned(fleet: &Fleet, number: usize, job: &Assignment, (at, floor): (u64, u64)) {
    let (cluster, id) = (&fleet.cluster, job.dispatch_id);
    let found = cluster.look(at, move |view| {
        let rollout = dispatch::dispatch(view, id).and_then(|it| it.rollout);
        (view.index(), rollout.map(|of| of.rollout_id))
    });
    let (ceiling, rollout) = found.await.unwrap_or((u64::MAX, None));
    let Ok(delivery) = serde_json::from_slice::<Delivery>(&job.configuration) else {
        // The deployment was removed after the job had started. Only the rival deployment ever is.
        let _ = fleet.machines[number].borrow_mut().begin(id, job.attempt);
        return;
    };
    let mut machine = fleet.machines[number].borrow_mut();
    machine
        .given
        .extend(delivery.values.values().map(|it| (it.clone(), floor, ceiling)));
    if machine.begin(id, job.attempt).is_none() {
        return;
    }
    let (device, config) = (machine.id, delivery.config.digest());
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
    let input: Value = serde_json::from_slice(&job.payload).unwrap_or_default();
    let version = input["version"]
        .as_str()
        .and_then(|it| it.parse().ok())
        .unwrap_or(0);
    let error_code = machine.install(version, delivery, cluster.phase.get() == Phase::Faults);
    machine.jobs.entry(id).and_modify(|it| it.error_code = error_code);
    let outcome = if error_code.is_empty() {
        "succeeded"
    } else {
        error_code
    };
    cluster.world.reach(&format!("install-{outcome}"));
    cluster.world.note(format_args!(
        "{device}: job {id} for version {version}: {outcome}; {machine}"
    ));
}
