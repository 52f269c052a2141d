//! The simulated agent: it passes events to [`life::step`], and performs the effects on the [`Host`].

use palyra_bundle::life::{
    self, Action, Answer, CheckEnd, CheckResult, Effect, Event, JobError, Life, Look, Millis, Observation,
    Order, ServiceState,
};
use palyra_bundle::{Error, State, Unpacked, code};

use super::faults::Abort;
use super::{Host, Output, Request, is_same};
use crate::deployments::NAME;

/// How often the bundle's check runs by itself.
pub(super) const CHECK_EVERY: Millis = 5_000;

/// The event that the agent waits for.
pub(super) enum Wait {
    Start,
    Timer,
    Observation(Look),
    Action(Action),
}

pub(super) fn ordered(job: &str, order: Order) -> Event {
    Event::Ordered {
        job: job.to_owned(),
        order,
        postpone_ms: 0,
        postpone_limit_ms: 0,
    }
}

impl Host {
    pub(super) fn step(&mut self, event: Event) {
        let Some(life) = self.life.take() else { return };
        self.note(format_args!("{event:?}"));
        let (life, effects) = life::step(life, self.system.now, event);
        self.life = Some(life);
        for effect in effects {
            self.note(format_args!("  {effect:?}"));
            match effect {
                Effect::Run(action) => self.wait_for(Wait::Action(action), 30),
                Effect::Observe(look) => self.wait_for(Wait::Observation(look), 30),
                Effect::SleepUntil(time) => {
                    self.wait = Wait::Timer;
                    self.wait_until = time.max(self.system.now + 1);
                }
                Effect::Fetch(job) => {
                    let is_deployed = self.request(&job).delivery.is_some();
                    self.inbox
                        .push_back(ordered(&job, Order::InstallFetched { is_deployed }));
                }
                Effect::Progress(..) => {}
                Effect::Report(status) => {
                    if status.pending.is_some() {
                        self.reach("host-step-pending");
                    }
                    self.status = *status;
                    self.reports += 1;
                }
                Effect::Finish(job, conclusion) => {
                    self.check_conclusion(&job, &conclusion);
                    self.jobs.retain(|(id, _)| *id != job);
                    self.outputs.push(Output::Finished(job, conclusion.error));
                }
            }
        }
    }

    fn wait_for(&mut self, wait: Wait, at_most: Millis) {
        self.wait = wait;
        self.wait_until = self.system.now + self.faults.random.between(1, at_most);
    }

    pub(super) fn end_wait(&mut self) {
        match std::mem::replace(&mut self.wait, Wait::Timer) {
            Wait::Start => self.start_agent(),
            Wait::Timer => self.step(Event::Woke),
            Wait::Observation(look) => {
                let observation = self.observe(&look);
                self.step(Event::Observed(observation));
            }
            Wait::Action(action) => match self.perform(action) {
                Ok(answer) => self.step(Event::Done(Ok(answer))),
                Err(Abort::Failed(error)) => self.step(Event::Done(Err(error))),
                Err(Abort::Killed) => self.kill_agent(),
                Err(Abort::PowerLost) => self.lose_power(),
            },
        }
    }

    pub(super) fn kill_agent(&mut self) {
        self.reach("host-agent-killed");
        self.life = None;
        self.wait_for(Wait::Start, 3_000);
    }

    /// Most open jobs are delivered again. The others have expired meanwhile.
    fn start_agent(&mut self) {
        self.life = Some(Life::new(NAME));
        self.agent_starts += 1;
        self.last_check = None;
        self.offer();
        if let Ok(state) = self.store.load() {
            self.system.ledger.on_stored(&state);
        }
        self.inbox.clear();
        self.inbox.push_back(Event::AgentStarted { postpone_ms: 0 });
        for (job, request) in std::mem::take(&mut self.jobs) {
            if self.agent_starts == 1 {
                self.order(&job, request);
            } else if self.faults.random.percent(70) {
                self.reach("host-job-redelivered");
                self.order(&job, request);
            } else {
                let error = Error::new(code::IO, "the agent has restarted");
                self.outputs
                    .push(Output::Finished(job, Some(JobError::Step(error))));
            }
        }
    }

    /// The request of an open job, or that of a retried rollback, which has no id.
    pub(super) fn request(&self, job: &str) -> Request {
        if job.is_empty() {
            return Request {
                order: Order::Rollback,
                build: None,
                delivery: None,
            };
        }
        let found = self.jobs.iter().find(|(id, _)| id == job);
        found.expect("an effect names an open job").1.clone()
    }

    fn perform(&mut self, action: Action) -> Result<Answer, Abort> {
        self.fault_point()?;
        match action {
            Action::Load => {
                return Ok(Answer::Loaded(
                    Box::new(self.store.load()?),
                    self.runner_state().secrets(),
                ));
            }
            Action::Stage { job, kept } => {
                if job.is_empty() {
                    self.reach("host-rollback-retried");
                }
                return self.stage(self.request(&job), kept);
            }
            Action::ReadOutput(_) => return Ok(Answer::Output("till:\ncannot sell\n".to_owned())),
            Action::Inspect(copy) => {
                let has_manifest = self.store.dirs.contains_key(&copy.dir);
                return Ok(Answer::Inspected {
                    profile: has_manifest.then(|| self.catalog.build_of(&copy).profile.clone()),
                    difference: self.difference(&copy).map(str::to_owned),
                    rest_ms: 0,
                });
            }
            Action::Save(state) => self.save(&state)?,
            Action::Import { job, copy } => self.ask_runner(|host| host.import(&job, &copy))?,
            Action::Activate(activation) => self.ask_runner(|host| host.activate(&activation))?,
            Action::Forget(sources) => self.ask_runner(|host| host.forget(&sources))?,
            Action::Remove { .. } => self.ask_runner(Host::remove)?,
            Action::Rehearse(_) | Action::Dial | Action::Confirm => {
                unreachable!("no build of the catalog has system files")
            }
            Action::Offer => self.offer(),
            Action::Collect => {
                if let Ok(state) = self.store.load() {
                    self.store
                        .dirs
                        .retain(|dir, _| state.copies().any(|copy| copy.dir == *dir));
                }
            }
        }
        Ok(Answer::Done)
    }

    fn offer(&mut self) {
        self.offered = self.store.load().ok().and_then(|state| state.running().cloned());
    }

    fn save(&mut self, state: &State) -> Result<(), Abort> {
        self.before_small_write()?;
        self.store.write(state);
        self.fault_point()
            .inspect_err(|_| self.reach("host-save-unconfirmed"))?;
        self.system.ledger.on_stored(state);
        Ok(())
    }

    fn stage(&mut self, request: Request, kept: Option<Unpacked>) -> Result<Answer, Abort> {
        let state = self.store.load()?;
        let build = match &kept {
            Some(kept) if self.store.is_intact(kept) => self.catalog.build_of(kept),
            Some(_) => return Err(Error::new(code::ALTERED, "the kept version was changed").into()),
            None => request.build.expect("an installation names its version"),
        };
        let known = state.admit(NAME, &build.release).inspect_err(|error| {
            if error.code == code::REUSED {
                self.reach("host-version-reused");
            }
        })?;
        let dir = match known.filter(|copy| self.store.is_intact(copy)) {
            Some(copy) => copy.dir.clone(),
            None => {
                self.system.disk.check_room()?;
                format!("{}_{}", build.number, self.system.next_id())
            }
        };
        self.store.dirs.insert(dir.clone(), true);
        self.fault_point()?;
        let mut config = match request.delivery {
            Some(delivery) => delivery.config,
            None => state
                .current()
                .map(|copy| copy.config.clone())
                .unwrap_or_default(),
        };
        if !build.has_services() {
            config.secrets.clear();
        }
        let release = build.release.clone();
        Ok(Answer::Staged {
            copy: Box::new(Unpacked { release, dir, config }),
            profile: build.profile.clone(),
            is_rewritten: false,
        })
    }

    /// Names a part of the host that is not as an installation of `copy` leaves it.
    pub(crate) fn difference(&self, copy: &Unpacked) -> Option<&'static str> {
        let build = self.catalog.build_of(copy);
        let system = &self.system;
        if !self.store.is_intact(copy) {
            return Some("a file was changed");
        }
        if !system.units.keys().eq(&build.profile.services) {
            return Some("a unit is missing or left over");
        }
        if !build.has_services() {
            return None;
        }
        let state = self.runner_state();
        let Some(own) = state
            .current()
            .filter(|own| is_same(own, copy) && system.store.is_intact(own))
        else {
            return Some("the root runner's copy differs");
        };
        if !own
            .config
            .secrets
            .values()
            .all(|source| system.values.contains_key(source))
        {
            return Some("a secret is missing");
        }
        let mut units = system.units.values();
        let is_changed = units.any(|unit| unit.command.copy != *own || unit.is_edited || !unit.is_enabled);
        is_changed.then_some("a unit was changed")
    }

    fn observe(&mut self, look: &Look) -> Observation {
        let now = self.system.now;
        self.observed_at = now;
        let mut observation = Observation::default();
        for service in &look.services {
            observation
                .services
                .push((service.clone(), self.system.state_of(service)));
        }
        if !observation
            .services
            .iter()
            .all(|(_, state)| matches!(state, ServiceState::Running { .. }))
        {
            return observation;
        }
        for name in &look.checks {
            self.last_check
                .take_if(|(at, _)| look.reruns_checks || now >= *at + CHECK_EVERY);
            let (at, has_passed) = *self
                .last_check
                .get_or_insert((now, self.system.passes_check(&look.services)));
            observation.checks.push(CheckResult {
                name: name.clone(),
                end: CheckEnd::Exited(if has_passed { 0 } else { 2 }),
                // A text that changes with each run must not cause a report each time.
                cause: format!("probed at {at}"),
            });
        }
        observation
    }
}
