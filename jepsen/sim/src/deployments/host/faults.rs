//! The [`Faults`] of a host: an [`Abort`] at any step of the agent or the root runner, a full disk, and its owner.

use palyra_bundle::life::switch::DataCopy;
use palyra_bundle::life::{Event, Exit, Millis};
use palyra_bundle::{Error, code};

use super::{Host, Store};
use crate::chance::Stream;

/// Why an action has not run to its end.
#[derive(Debug)]
pub(super) enum Abort {
    Failed(Error),
    /// The process that performs the action is killed.
    Killed,
    PowerLost,
}

impl From<Error> for Abort {
    fn from(error: Error) -> Abort {
        Abort::Failed(error)
    }
}

pub(super) struct Faults {
    pub(super) random: Stream,
    /// How many of 1,000 steps are aborted, or followed by a change of the disk or by an act of the owner.
    abort_rate: u64,
    disk_rate: u64,
    owner_rate: u64,
    /// The number of coming steps with a high rate of aborts. Most bugs need a second fault during the recovery.
    burst: u64,
    /// Whether the owner may damage `state.json`, after which the machine refuses every job.
    pub(super) damages_state: bool,
    /// When the owner last changed something.
    pub(super) owner_acted_at: Option<Millis>,
    /// Whether the root runner has lost the current version, to the owner or to a removal that was not recorded.
    pub(super) is_runner_copy_lost: bool,
}

impl Faults {
    pub(super) fn draw(seed: u64) -> Faults {
        let mut random = Stream::new(seed, "host");
        Faults {
            abort_rate: [0, 3, 10, 25][random.below(4) as usize],
            disk_rate: [0, 5, 20][random.below(3) as usize],
            owner_rate: [0, 0, 5, 20][random.below(4) as usize],
            random,
            burst: 0,
            damages_state: false,
            owner_acted_at: None,
            is_runner_copy_lost: false,
        }
    }

    fn strikes(&mut self, rate: u64) -> bool {
        self.random.below(1_000) < rate
    }
}

impl Host {
    /// Injects no more faults. Their consequences stay, including a full disk.
    pub(crate) fn end_faults(&mut self) {
        self.faults.abort_rate = 0;
        self.faults.disk_rate = 0;
        self.faults.owner_rate = 0;
        self.faults.burst = 0;
    }

    /// Gives the disk room for the rest of the run.
    pub(crate) fn enlarge_disk(&mut self) {
        self.system.disk.is_full = false;
        self.system.disk.is_enlarged = true;
    }

    /// Makes the services of every version fail.
    pub(crate) fn make_incompatible(&mut self) {
        self.system.is_incompatible = true;
    }

    /// Has the owner edit a file in each of the agent's copies.
    pub(crate) fn edit_files(&mut self) {
        self.faults.owner_acted_at = Some(self.system.now);
        self.store
            .dirs
            .values_mut()
            .for_each(|is_intact| *is_intact = false);
    }

    /// The moment between two steps: the services run for a while, and the action may be aborted.
    pub(super) fn fault_point(&mut self) -> Result<(), Abort> {
        let faults = &mut self.faults;
        self.system
            .run_until(self.system.now + faults.random.between(1, 20));
        let rate = if faults.burst > 0 { 100 } else { faults.abort_rate };
        faults.burst = faults.burst.saturating_sub(1);
        if !faults.strikes(rate) {
            return Ok(());
        }
        if faults.random.percent(40) {
            faults.burst = 20;
        }
        Err(match faults.random.below(4) {
            0 => Abort::PowerLost,
            1 => Abort::Killed,
            _ => Error::new(code::IO, "input/output error").into(),
        })
    }

    /// Precedes the write of a small file, which uses the reserve on a full disk.
    pub(super) fn before_small_write(&mut self) -> Result<(), Abort> {
        self.fault_point()?;
        if !self.system.disk.is_full {
            // The reserve is refilled, but other bundles use it too.
            self.system.disk.reserve = [0, 1, 3, 6, 200, 200][self.faults.random.below(6) as usize];
        } else if self.system.disk.reserve > 0 {
            self.system.disk.reserve -= 1;
            self.reach("host-reserve-used");
        } else {
            self.reach("host-reserve-used-up");
            return Err(Error::new(code::IO, "no space left on device").into());
        }
        Ok(())
    }

    /// Injects the faults that occur between two of the agent's steps.
    pub(super) fn disturb(&mut self) {
        if self.faults.strikes(self.faults.disk_rate) {
            let is_full = !self.system.disk.is_full && self.faults.random.percent(50);
            self.system.disk.is_full = is_full;
            self.note(format_args!("the disk is full: {is_full}"));
        }
        if self.faults.strikes(self.faults.owner_rate) {
            self.faults.owner_acted_at = Some(self.system.now);
            if self.faults.random.percent(50) {
                self.disturb_service();
            } else {
                self.disturb_files();
            }
        }
        if self.faults.strikes(self.faults.abort_rate) {
            if self.faults.random.percent(50) {
                self.kill_agent();
            } else {
                self.lose_power();
            }
        }
    }

    pub(super) fn lose_power(&mut self) {
        self.reach("host-power-lost");
        self.system.reboot(self.faults.random.between(500, 3_000));
        self.kill_agent();
    }

    fn disturb_service(&mut self) {
        let Some(service) = self.faults.random.pick(&self.system.services()).cloned() else {
            return;
        };
        let Some(unit) = self.system.units.get_mut(&service) else {
            return;
        };
        let act = match self.faults.random.below(8) {
            0 | 1 => {
                unit.process = None;
                "owner-stopped-service"
            }
            2 => {
                unit.is_enabled = false;
                "owner-disabled-unit"
            }
            3 => {
                unit.is_edited = true;
                "owner-edited-unit"
            }
            4 => {
                if let Some(process) = &mut unit.process {
                    process.exit = Some((self.system.now, Exit::Signal(9)));
                }
                "owner-killed-service"
            }
            5 => {
                self.system.units.remove(&service);
                "owner-deleted-unit"
            }
            6 => {
                self.system.restart(&service);
                "owner-restarted-service"
            }
            _ => {
                self.system.has_outage = !self.system.has_outage;
                "owner-switched-device"
            }
        };
        self.reach(act);
    }

    fn disturb_files(&mut self) {
        let has_data_copy = self.system.data_copy != DataCopy::None;
        let act = match self.faults.random.below(10) {
            0 => {
                self.store.dirs.clear();
                "owner-deleted-files"
            }
            1 => {
                self.system
                    .store
                    .dirs
                    .values_mut()
                    .for_each(|is_intact| *is_intact = false);
                "owner-edited-runner-files"
            }
            2 => {
                self.system.store.dirs.clear();
                "owner-deleted-runner-files"
            }
            3 => {
                self.system.ledger.is_record_lost |= has_data_copy;
                self.store = Store {
                    is_deleted: true,
                    ..Store::default()
                };
                "owner-deleted-store"
            }
            4 => {
                self.system.ledger.is_record_lost |= has_data_copy;
                self.system.store = Store::default();
                self.system.values.clear();
                self.faults.is_runner_copy_lost = true;
                "owner-deleted-runner-store"
            }
            5 if self.faults.damages_state => {
                self.store.json = Some("{".to_owned());
                "owner-damaged-state"
            }
            6 => {
                self.inbox.push_back(Event::Reloaded);
                "owner-reloaded-agent"
            }
            _ => {
                self.edit_files();
                "owner-edited-files"
            }
        };
        self.reach(act);
    }
}
