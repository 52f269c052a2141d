//! The simulated root runner: it gets its steps from [`switch`], and performs them with a fault point before each part.

use std::collections::BTreeSet;

use palyra_bundle::life::Activation;
use palyra_bundle::life::switch::{self, DataCopy, Found, Step, Wanted};
use palyra_bundle::{Error, State, Unpacked, code};

use super::faults::Abort;
use super::sales::Installation;
use super::system::{Command, Unit};
use super::{Host, is_same};
use crate::deployments::NAME;

impl Host {
    /// Serves one request. The agent sees a killed runner as an error.
    pub(super) fn ask_runner(
        &mut self,
        request: impl FnOnce(&mut Host) -> Result<(), Abort>,
    ) -> Result<(), Abort> {
        match request(self).and_then(|()| self.fault_point()) {
            Err(Abort::Killed) => {
                self.reach("host-runner-killed");
                Err(Error::new(code::IO, "the root runner has closed the connection").into())
            }
            Err(Abort::PowerLost) => Err(Abort::PowerLost),
            result => {
                self.delete_unused();
                self.fault_point()?;
                result
            }
        }
    }

    /// Deletes the values and the files that neither the state nor a unit names.
    fn delete_unused(&mut self) {
        let state = self.runner_state();
        let system = &mut self.system;
        let in_units = system.units.values().map(|unit| &unit.command.copy);
        let used: Vec<&Unpacked> = state.copies().chain(in_units).collect();
        let sources: BTreeSet<&String> = used
            .iter()
            .flat_map(|copy| copy.config.secrets.values())
            .collect();
        system.values.retain(|source, _| sources.contains(source));
        system
            .store
            .dirs
            .retain(|dir, _| used.iter().any(|copy| copy.dir == *dir));
    }

    pub(super) fn runner_state(&self) -> State {
        self.system
            .store
            .load()
            .expect("no fault damages the root runner's state")
    }

    fn found(&self) -> Found {
        let state = self.runner_state();
        let tried = state.tried();
        Found {
            data_copy: self.system.data_copy,
            trial_restores_data: tried.is_some_and(|copy| self.catalog.build_of(copy).restores_data()),
            has_room: self.system.disk.check_room().is_ok(),
            trial_has_units: self
                .system
                .units
                .values()
                .any(|unit| Some(&unit.command.copy) == tried),
            state,
        }
    }

    pub(super) fn import(&mut self, job: &str, staged: &Unpacked) -> Result<(), Abort> {
        let build = self.catalog.build_of(staged);
        if !build.has_services() {
            return Ok(());
        }
        self.run_steps(switch::before_import(&self.found()), None)?;
        let mut state = self.runner_state();
        let known = state.admit(NAME, &staged.release)?;
        let dir = match known.filter(|copy| self.system.store.is_intact(copy)) {
            Some(copy) => copy.dir.clone(),
            None => {
                self.system.disk.check_room()?;
                format!("{}_{}", build.number, self.system.next_id())
            }
        };
        self.system.store.dirs.insert(dir.clone(), true);
        let copy = Unpacked {
            dir,
            ..staged.clone()
        };
        if switch::needs_room(&state, &copy, build.restores_data()) {
            self.run_step(Step::CheckRoom, None)?;
        }
        let values = self.request(job).delivery.unwrap_or_default().values;
        for source in copy.config.secrets.values() {
            if !self.system.values.contains_key(source) {
                let value = values
                    .get(source)
                    .ok_or(Error::new(code::UNFIT, "a secret has no value"))?;
                self.before_small_write()?;
                self.system.values.insert(source.clone(), value.clone());
            }
        }
        self.record_installation(&state, &copy);
        state.install(copy, build.profile.trial.is_some());
        self.run_step(Step::Save(Box::new(state)), None)
    }

    /// The ledger has its own definition of a rollback, so that a wrong [`switch::needs_room`] is detected.
    fn record_installation(&mut self, state: &State, copy: &Unpacked) {
        let ledger = &mut self.system.ledger;
        ledger.earlier.extend(state.current().cloned());
        let was_current = ledger.earlier.iter().any(|earlier| is_same(earlier, copy));
        let is_rollback = state.current().is_some_and(|current| {
            copy.release.version < current.release.version || (copy.release == current.release && was_current)
        });
        ledger.installations.push(Installation {
            copy: copy.clone(),
            must_restore: self.catalog.build_of(copy).restores_data() && !is_rollback,
            is_accepted: None,
        });
    }

    pub(super) fn activate(&mut self, activation: &Activation) -> Result<(), Abort> {
        let copy = activation
            .copy
            .as_ref()
            .filter(|copy| self.catalog.build_of(copy).has_services());
        let wanted = Wanted {
            digest: copy.map(|copy| copy.release.digest.as_str()),
            config: &copy.map_or(String::new(), |copy| copy.config.digest()),
            is_accepted: activation.is_accepted,
        };
        self.run_steps(switch::activate(&self.found(), wanted), Some(activation))?;
        if activation.is_accepted && copy.is_none_or(|copy| self.difference(copy).is_none()) {
            self.faults.is_runner_copy_lost = false;
        }
        Ok(())
    }

    pub(super) fn forget(&mut self, sources: &BTreeSet<String>) -> Result<(), Abort> {
        self.run_steps(switch::forget(&self.found(), sources), None)
    }

    pub(super) fn remove(&mut self) -> Result<(), Abort> {
        self.faults.is_runner_copy_lost = self.store.load().is_ok_and(|stored| stored.running().is_some());
        self.run_steps(switch::remove(&self.found()), None)
    }

    fn run_steps(&mut self, steps: Vec<Step>, activation: Option<&Activation>) -> Result<(), Abort> {
        let mut result = Ok(());
        for step in steps {
            if result.is_ok() || step == Step::RestartServices {
                match self.run_step(step, activation) {
                    Err(Abort::Failed(error)) => result = result.and(Err(error)),
                    other => other?,
                }
            }
        }
        Ok(result?)
    }

    fn run_step(&mut self, step: Step, activation: Option<&Activation>) -> Result<(), Abort> {
        self.fault_point()?;
        self.note(format_args!("    {step:?}"));
        match step {
            Step::CheckRoom => self
                .system
                .disk
                .check_room()
                .inspect_err(|_| self.reach("host-no-room-for-copy"))?,
            Step::DeleteUnits => self.delete_units(&[])?,
            Step::CopyData => self.copy_data()?,
            Step::RestoreData => {
                let is_undo = activation.is_some_and(|activation| activation.is_accepted);
                if is_undo && self.store.load().is_ok_and(|stored| stored.tried().is_some()) {
                    self.system.ledger.on_unrecorded_undo();
                }
                self.restore_data()?;
            }
            Step::DeleteDataCopy => {
                self.system.data_copy = DataCopy::None;
                self.system.copied_data.clear();
            }
            Step::DeleteFailedData => self.system.failed_data.clear(),
            Step::DeleteSecrets(sources) => self.system.values.retain(|source, _| !sources.contains(source)),
            Step::Save(state) => {
                self.before_small_write()?;
                self.system.store.write(&state);
                self.fault_point()?;
            }
            Step::RunUnits(None) => self.delete_units(&[]).map_err(as_not_started)?,
            Step::RunUnits(Some(copy)) => self.run_units(copy, activation).map_err(as_not_started)?,
            Step::RewriteUnits(copy) => {
                for service in self.system.services() {
                    self.write_unit(&service, &copy, None)?;
                }
            }
            Step::RestartServices => {
                for service in self.system.services() {
                    self.fault_point()?;
                    if self.system.process(&service).is_some() {
                        self.system.restart(&service);
                    }
                }
            }
            Step::FailAsMissing => {
                return Err(Error::new(code::NOT_STARTED, "the runner lacks the version").into());
            }
            Step::FailAsUndecided => return Err(Error::new(code::UNFINISHED, "a trial has not ended").into()),
        }
        Ok(())
    }

    fn delete_units(&mut self, except: &[String]) -> Result<(), Abort> {
        for service in self.system.services() {
            if !except.contains(&service) {
                self.system.stop(&service);
                self.fault_point()?;
                self.system.units.remove(&service);
                self.fault_point()?;
            }
        }
        Ok(())
    }

    fn run_units(&mut self, copy: Unpacked, activation: Option<&Activation>) -> Result<(), Abort> {
        let repairs = activation.is_some_and(|activation| activation.repairs);
        let is_trial = activation.is_some_and(|activation| !activation.is_accepted);
        let trial = is_trial.then(|| self.system.ledger.installations.len() - 1);
        let services = self.catalog.build_of(&copy).profile.services.clone();
        let mut outdated = services.clone();
        outdated.retain(|service| {
            let unit = self.system.units.get(service);
            unit.is_none_or(|unit| unit.command.copy != copy || (repairs && unit.is_edited))
        });
        self.delete_units(&services)?;
        for service in &outdated {
            self.system.stop(service);
            self.fault_point()?;
        }
        for service in &outdated {
            self.write_unit(service, &copy, trial)?;
        }
        for service in if repairs { services } else { outdated } {
            self.fault_point()?;
            self.system
                .units
                .entry(service.clone())
                .and_modify(|unit| unit.is_enabled = true);
            self.fault_point()?;
            if self.system.process(&service).is_none() {
                self.system.restart(&service);
            }
        }
        Ok(())
    }

    fn write_unit(&mut self, service: &str, copy: &Unpacked, trial: Option<usize>) -> Result<(), Abort> {
        self.before_small_write()?;
        let old = self.system.units.remove(service);
        let unit = Unit {
            command: Command {
                copy: copy.clone(),
                build: self.catalog.build_of(copy),
                trial,
            },
            is_enabled: old.as_ref().is_some_and(|old| old.is_enabled),
            is_edited: false,
            process: old.and_then(|old| old.process),
        };
        self.system.units.insert(service.to_owned(), unit);
        Ok(())
    }

    /// A service that has no data yet gets an empty copy.
    fn copy_data(&mut self) -> Result<(), Abort> {
        self.system.copied_data.clear();
        let state = self.runner_state();
        let build = self
            .catalog
            .build_of(state.tried().expect("data are copied for a trial"));
        for service in &build.profile.services {
            self.system.disk.check_room()?;
            let data = self.system.data.get(service).cloned().unwrap_or_default();
            self.system.copied_data.insert(service.clone(), data);
            self.fault_point()
                .inspect_err(|_| self.reach("host-copy-interrupted"))?;
        }
        self.system.data_copy = DataCopy::Complete;
        Ok(())
    }

    fn restore_data(&mut self) -> Result<(), Abort> {
        if self.system.data_copy == DataCopy::Restoring {
            self.reach("host-restore-resumed");
        }
        self.system.data_copy = DataCopy::Restoring;
        while let Some(service) = self.system.copied_data.keys().next().cloned() {
            self.fault_point()?;
            self.system
                .failed_data
                .extend(self.system.data.remove_entry(&service));
            self.fault_point()?;
            self.system
                .data
                .extend(self.system.copied_data.remove_entry(&service));
        }
        self.fault_point()?;
        self.system.data_copy = DataCopy::None;
        self.reach("host-data-restored");
        Ok(())
    }
}

fn as_not_started(abort: Abort) -> Abort {
    match abort {
        Abort::Failed(error) => Error::new(code::NOT_STARTED, error.message).into(),
        other => other,
    }
}
