//! [`System`]: the disk, the service manager and the application. It knows nothing of the agent's decisions.

use std::collections::BTreeMap;
use std::rc::Rc;

use palyra_bundle::life::switch::DataCopy;
use palyra_bundle::life::{Exit, Millis, ServiceState};
use palyra_bundle::{Error, Unpacked, code};

use super::Store;
use super::catalog::{BAD_SETTING, Behaviour, Build, TILL};
use super::sales::{Data, Ledger};

const RESTART_DELAY: Millis = 2_000;
/// How long a program takes to find out that it cannot run. It does not serve meanwhile.
const GIVES_UP_AFTER: Millis = 300;
const SLOW_START: Millis = 3_000;

#[derive(Default)]
pub(super) struct Disk {
    pub(super) is_full: bool,
    /// The number of small writes that succeed on a full disk.
    pub(super) reserve: u64,
    /// Whether the disk has been made so large that nothing fills it.
    pub(super) is_enlarged: bool,
}

impl Disk {
    /// Fails unless there is room for the files of a version, or for a copy of the data.
    pub(super) fn check_room(&self) -> Result<(), Error> {
        if self.is_full {
            return Err(Error::new(code::FULL, "the disk is full"));
        }
        Ok(())
    }
}

/// The program and the configuration that a unit file names.
#[derive(Clone)]
pub(super) struct Command {
    pub(super) copy: Unpacked,
    pub(super) build: Rc<Build>,
    /// The index in the [`Ledger`] of the installation whose trial wrote the unit.
    pub(super) trial: Option<usize>,
}

pub(super) struct Unit {
    pub(super) command: Command,
    pub(super) is_enabled: bool,
    pub(super) is_edited: bool,
    /// `None` if the service is stopped.
    pub(super) process: Option<Process>,
}

/// The last start of a service. The service manager starts it again [`RESTART_DELAY`] after its exit.
pub(super) struct Process {
    /// The unit file may have been rewritten since the start.
    pub(super) command: Command,
    run: u64,
    /// The time of the last start that was not an automatic restart.
    requested_at: Millis,
    started_at: Millis,
    /// When and how the program exits, or has exited.
    pub(super) exit: Option<(Millis, Exit)>,
}

impl Process {
    pub(super) fn serves(&self, now: Millis) -> bool {
        self.exit
            .as_ref()
            .is_none_or(|(at, _)| now < *at && *at > self.started_at + GIVES_UP_AFTER)
    }
}

#[derive(Default)]
pub(super) struct System {
    pub(super) now: Millis,
    pub(super) disk: Disk,
    /// The root runner's store.
    pub(super) store: Store,
    /// The values of the secrets, by source.
    pub(super) values: BTreeMap<String, String>,
    pub(super) units: BTreeMap<String, Unit>,
    /// The data of each service, their copy, and the data that a restore has set aside.
    pub(super) data: BTreeMap<String, Data>,
    pub(super) copied_data: BTreeMap<String, Data>,
    pub(super) failed_data: BTreeMap<String, Data>,
    pub(super) data_copy: DataCopy,
    /// Whether a device that the application needs is broken, so that the check of every version fails.
    pub(super) has_outage: bool,
    /// Whether no version starts on this computer.
    pub(super) is_incompatible: bool,
    pub(super) ledger: Ledger,
    last_id: u64,
}

impl System {
    pub(super) fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Advances the clock. Each service that serves makes a sale, and those that have exited are restarted.
    pub(super) fn run_until(&mut self, end: Millis) {
        for (service, unit) in &self.units {
            if let Some(process) = unit.process.as_ref().filter(|process| process.serves(self.now)) {
                let data = self.data.entry(service.clone()).or_default();
                data.sales.push(self.ledger.sales.len());
                self.ledger.sales.push(process.command.trial);
            }
        }
        while let Some((at, service, requested_at)) = self.next_restart().filter(|(at, ..)| *at <= end) {
            self.now = self.now.max(at);
            self.spawn(&service, requested_at);
        }
        self.now = self.now.max(end);
    }

    fn next_restart(&self) -> Option<(Millis, String, Millis)> {
        let restarts = self.units.iter().filter_map(|(service, unit)| {
            let process = unit.process.as_ref()?;
            let (exit_at, _) = process.exit.as_ref()?;
            Some((exit_at + RESTART_DELAY, service.clone(), process.requested_at))
        });
        restarts.min()
    }

    pub(super) fn services(&self) -> Vec<String> {
        self.units.keys().cloned().collect()
    }

    pub(super) fn process(&self, service: &str) -> Option<&Process> {
        self.units.get(service)?.process.as_ref()
    }

    pub(super) fn restart(&mut self, service: &str) {
        self.spawn(service, self.now);
    }

    pub(super) fn stop(&mut self, service: &str) {
        if let Some(unit) = self.units.get_mut(service) {
            unit.process = None;
        }
    }

    pub(super) fn reboot(&mut self, down_ms: Millis) {
        self.now += down_ms;
        for service in self.services() {
            self.stop(&service);
            if self.units[&service].is_enabled {
                self.restart(&service);
            }
        }
    }

    fn spawn(&mut self, service: &str, requested_at: Millis) {
        let command = self.units[service].command.clone();
        let has_secrets = command
            .copy
            .config
            .secrets
            .values()
            .all(|source| self.values.contains_key(source));
        let exit = if !has_secrets || !self.store.dirs.contains_key(&command.copy.dir) {
            Some((self.now, Exit::NotStarted("lacks a file".to_owned())))
        } else if service == TILL {
            let lifetime = self.start_till(&command, requested_at);
            lifetime.map(|lifetime| (self.now + lifetime, Exit::Status(1)))
        } else {
            None
        };
        let process = Process {
            command,
            run: self.next_id(),
            requested_at,
            started_at: self.now,
            exit,
        };
        if let Some(unit) = self.units.get_mut(service) {
            unit.process = Some(process);
        }
    }

    /// Whether the computer, the data and the settings allow this version to run.
    pub(super) fn suits(&self, build: &Build, copy: &Unpacked) -> bool {
        let can_read_data = self.data.get(TILL).is_none_or(|data| data.schema <= build.number);
        let has_bad_setting = copy.config.settings.values().any(|value| value == BAD_SETTING);
        can_read_data && !has_bad_setting && !self.is_incompatible
    }

    /// Performs the program's first steps, and returns the time until it exits.
    fn start_till(&mut self, command: &Command, requested_at: Millis) -> Option<Millis> {
        if !self.suits(&command.build, &command.copy) {
            return Some(GIVES_UP_AFTER);
        }
        match command.build.behaviour {
            Behaviour::Good | Behaviour::FailsCheck | Behaviour::NoServices => None,
            Behaviour::StartsSlowly => (self.now < requested_at + SLOW_START).then_some(GIVES_UP_AFTER),
            Behaviour::NeverStarts => Some(GIVES_UP_AFTER),
            Behaviour::CrashesAfter(lifetime) => Some(lifetime),
            Behaviour::MigratesAndFails => {
                let data = self.data.entry(TILL.to_owned()).or_default();
                data.schema = command.build.number;
                data.migrated_in = command.trial;
                Some(1_500)
            }
            Behaviour::FillsDisk => {
                self.disk.is_full = !self.disk.is_enlarged;
                Some(1_500)
            }
        }
    }

    pub(super) fn state_of(&self, service: &str) -> ServiceState {
        let Some(unit) = self.units.get(service) else {
            return ServiceState::Missing;
        };
        let Some(process) = &unit.process else {
            return ServiceState::Stopped;
        };
        match &process.exit {
            Some((at, exit)) if *at <= self.now => ServiceState::Exited(exit.clone()),
            _ => ServiceState::Running {
                run: process.run,
                for_ms: self.now - process.started_at,
                is_restarted: process.started_at > process.requested_at,
            },
        }
    }

    /// Runs the check of a version with these services. Like a probe of a port, it reaches any version that runs.
    pub(super) fn passes_check(&self, services: &[String]) -> bool {
        let till_responds = self.process(TILL).is_some_and(|process| {
            process.serves(self.now) && process.command.build.behaviour != Behaviour::FailsCheck
        });
        !self.has_outage && (services.is_empty() || till_responds)
    }
}
