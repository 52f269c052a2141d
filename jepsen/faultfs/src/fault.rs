//! A [`Fault`] selects file system requests and makes them fail, wait or return false results.
//!
//! Every fault counts the requests it affected, so the harness can confirm that the fault really happened. The `store`
//! module implements the file system, and the `room` module queues delayed requests.

use std::time::Duration;

use nix::errno::Errno;
use rand::RngExt;
use rand::rngs::SmallRng;

/// The kinds of file system request that a fault can affect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Operation {
    /// Reading bytes of a file.
    Read,
    /// Writing, truncating and allocating.
    Write,
    /// fsync and fdatasync, of files and directories.
    Sync,
    /// Creating, linking, renaming and unlinking.
    Name,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Effect {
    /// Fail with EIO. A failed sync marks the data as clean without writing it, so the data is lost.
    Fail,
    /// A sync reports success but does nothing.
    Lie,
    /// Delay the request by this duration.
    Delay(Duration),
    /// Block the request until the fault is cleared or this duration passes.
    Stall(Duration),
    /// Flip one bit of the data read.
    Flip,
    /// Let this many requests pass, and fail the later ones with [`HALTED`].
    Halt(u64),
}

/// The error of a halted request. Unlike EIO, it does not make a sync lose data.
pub(crate) const HALTED: Errno = Errno::ESHUTDOWN;

/// A fault to inject. Create it with a constructor, narrow it with the builder methods, and pass it to
/// [`crate::Handle::inject`].
#[derive(Clone, Debug)]
pub struct Fault {
    effect: Effect,
    operations: Vec<Operation>,
    suffix: Option<String>,
    times: Option<u64>,
    one_in: u32,
}

/// The maximum duration of a stall. It is capped because a process blocked on the disk cannot be killed.
pub const STALL_MAX: Duration = Duration::from_secs(120);
/// The maximum duration of a delay.
pub const DELAY_MAX: Duration = Duration::from_secs(30);

impl Fault {
    fn new(effect: Effect, operations: &[Operation]) -> Fault {
        Fault {
            effect,
            operations: operations.to_vec(),
            suffix: None,
            times: None,
            one_in: 1,
        }
    }

    /// The operations fail with EIO. As on Linux, a failed sync never writes its bytes: processes still see them and
    /// the next sync succeeds, but a power loss discards them.
    pub fn eio(operations: &[Operation]) -> Fault {
        Fault::new(Effect::Fail, operations)
    }

    /// Only the next sync fails with EIO, with the data loss described at [`Fault::eio`].
    pub fn fsync_eio_once() -> Fault {
        Fault::eio(&[Operation::Sync]).times(1)
    }

    /// Syncs report success but make nothing durable.
    pub fn lost_fsync() -> Fault {
        Fault::new(Effect::Lie, &[Operation::Sync])
    }

    /// Delays syncs by `longer`, at most [`DELAY_MAX`]. A sync does not cover writes made during the delay.
    pub fn slow_fsync(longer: Duration) -> Fault {
        Fault::new(Effect::Delay(longer.min(DELAY_MAX)), &[Operation::Sync])
    }

    /// Blocks the operations until the fault is cleared. A watchdog clears it after `at_most`, capped at [`STALL_MAX`].
    /// A blocked process cannot be killed.
    pub fn stall(operations: &[Operation], at_most: Duration) -> Fault {
        Fault::new(Effect::Stall(at_most.min(STALL_MAX)), operations)
    }

    /// Lets `requests` writes, syncs and changes of names pass. Later ones fail and have no effect, so the disk is left
    /// as if the process had been killed at that point. The fault's hits include the requests that passed.
    pub fn halt_after(requests: u64) -> Fault {
        Fault::new(
            Effect::Halt(requests),
            &[Operation::Write, Operation::Sync, Operation::Name],
        )
    }

    /// Flips one random bit in each read. The stored data is unchanged.
    pub fn bit_flips() -> Fault {
        Fault::new(Effect::Flip, &[Operation::Read])
    }

    /// Restricts the fault to file names with this suffix, such as `.log` or `.sst`.
    pub fn only(mut self, suffix: &str) -> Fault {
        self.suffix = Some(suffix.to_owned());
        self
    }

    /// Restricts the fault to the first `times` matching requests.
    pub fn times(mut self, times: u64) -> Fault {
        self.times = Some(times);
        self
    }

    /// Makes the fault affect matching requests at random, with a probability of 1 / `requests`.
    pub fn one_in(mut self, requests: u32) -> Fault {
        self.one_in = requests.max(1);
        self
    }

    fn meets(&self, operation: Operation, name: &[u8], hits: u64, chance: &mut SmallRng) -> bool {
        self.operations.contains(&operation)
            && self.times.is_none_or(|times| hits < times)
            && self
                .suffix
                .as_ref()
                .is_none_or(|end| name.ends_with(end.as_bytes()))
            && (self.one_in == 1 || chance.random_ratio(1, self.one_in))
    }
}

/// Identifies an injected fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct FaultId(pub(crate) u64);

/// How a request completes, after any delay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Pass,
    Fail(Errno),
    Lie,
    /// Flip the bit at this index, modulo the number of bits read.
    Flip(u64),
}

/// How long a request must wait, and which fault causes the wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Wait {
    pub(crate) fault: FaultId,
    pub(crate) at_most: Duration,
    pub(crate) stall: bool,
}

/// The combined effect of all faults on one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Verdict {
    pub(crate) wait: Option<Wait>,
    pub(crate) outcome: Outcome,
}

impl Verdict {
    pub(crate) const PASS: Verdict = Verdict {
        wait: None,
        outcome: Outcome::Pass,
    };
}

#[derive(Debug)]
struct Active {
    id: FaultId,
    fault: Fault,
    on: bool,
    hits: u64,
}

/// All faults of one file system. Cleared faults are kept for their hit counts.
#[derive(Debug)]
pub(crate) struct Faults {
    all: Vec<Active>,
    chance: SmallRng,
}

/// Maximum number of faults kept in the list. When it is full, the oldest cleared fault is dropped.
const REMEMBERED: usize = 4096;

impl Faults {
    pub(crate) fn new(chance: SmallRng) -> Faults {
        Faults {
            all: Vec::new(),
            chance,
        }
    }

    pub(crate) fn inject(&mut self, fault: Fault) -> FaultId {
        if self.all.len() >= REMEMBERED
            && let Some(over) = self.all.iter().position(|active| !active.on)
        {
            self.all.remove(over);
        }
        let id = FaultId(self.all.last().map_or(1, |last| last.id.0 + 1));
        self.all.push(Active {
            id,
            fault,
            on: true,
            hits: 0,
        });
        id
    }

    /// Clears a fault, and returns whether it was still active.
    pub(crate) fn clear(&mut self, id: FaultId) -> bool {
        let found = self.all.iter_mut().find(|active| active.id == id);
        found.is_some_and(|active| std::mem::replace(&mut active.on, false))
    }

    pub(crate) fn clear_all(&mut self) -> Vec<FaultId> {
        let on = self.all.iter_mut().filter(|active| active.on);
        on.map(|active| {
            active.on = false;
            active.id
        })
        .collect()
    }

    pub(crate) fn hits(&self, id: FaultId) -> u64 {
        let found = self.all.iter().find(|active| active.id == id);
        found.map_or(0, |active| active.hits)
    }

    /// Applies the faults to a request on the file `name`, and counts a hit for each matching fault. The request gets
    /// the outcome of the first fault that sets one, and the longest delay.
    pub(crate) fn decide(&mut self, operation: Operation, name: &[u8]) -> Verdict {
        let mut verdict = Verdict::PASS;
        let chance = &mut self.chance;
        for active in self.all.iter_mut().filter(|active| active.on) {
            if !active.fault.meets(operation, name, active.hits, chance) {
                continue;
            }
            active.hits += 1;
            let (at_most, stall) = match active.fault.effect {
                Effect::Delay(longer) => (longer, false),
                Effect::Stall(at_most) => (at_most, true),
                effect => {
                    if verdict.outcome == Outcome::Pass {
                        verdict.outcome = match effect {
                            Effect::Lie => Outcome::Lie,
                            Effect::Halt(after) if active.hits <= after => Outcome::Pass,
                            Effect::Halt(_) => Outcome::Fail(HALTED),
                            Effect::Flip => Outcome::Flip(chance.random()),
                            _ => Outcome::Fail(Errno::EIO),
                        };
                    }
                    continue;
                }
            };
            if verdict.wait.is_none_or(|wait| wait.at_most < at_most) {
                verdict.wait = Some(Wait {
                    fault: active.id,
                    at_most,
                    stall,
                });
            }
        }
        verdict
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    fn faults() -> Faults {
        Faults::new(SmallRng::seed_from_u64(1))
    }

    #[test]
    fn disk_fault_affects_only_matching_requests_up_to_its_limit() {
        let mut faults = faults();
        let id = faults.inject(Fault::eio(&[Operation::Write]).only(".log").times(2));
        let fail = Outcome::Fail(Errno::EIO);
        assert_eq!(faults.decide(Operation::Write, b"1.sst").outcome, Outcome::Pass);
        assert_eq!(faults.decide(Operation::Sync, b"1.log").outcome, Outcome::Pass);
        assert_eq!(faults.decide(Operation::Write, b"1.log").outcome, fail);
        assert_eq!(faults.decide(Operation::Write, b"1.log").outcome, fail);
        assert_eq!(faults.decide(Operation::Write, b"1.log").outcome, Outcome::Pass);
        assert_eq!(faults.hits(id), 2);
    }

    #[test]
    fn overlapping_disk_faults_give_the_first_outcome_and_the_longest_delay() {
        let mut faults = faults();
        let slow = faults.inject(Fault::slow_fsync(Duration::from_millis(5)));
        let stall = faults.inject(Fault::stall(&[Operation::Sync], Duration::from_secs(3600)));
        let lie = faults.inject(Fault::lost_fsync());
        let eio = faults.inject(Fault::fsync_eio_once());
        let verdict = faults.decide(Operation::Sync, b"");
        assert_eq!(verdict.outcome, Outcome::Lie);
        let wait = verdict.wait.unwrap();
        assert_eq!((wait.fault, wait.at_most, wait.stall), (stall, STALL_MAX, true));
        assert_eq!([slow, stall, lie, eio].map(|id| faults.hits(id)), [1; 4]);
        assert!(faults.clear(lie) && !faults.clear(lie));
        assert_eq!(faults.clear_all().len(), 3);
        assert_eq!(faults.decide(Operation::Sync, b""), Verdict::PASS);
    }

    #[test]
    fn fault_with_probability_one_in_ten_affects_about_a_tenth_of_requests() {
        let mut faults = faults();
        let id = faults.inject(Fault::bit_flips().one_in(10));
        for _ in 0..10_000 {
            faults.decide(Operation::Read, b"x");
        }
        assert!((800..1200).contains(&faults.hits(id)), "{}", faults.hits(id));
    }

    #[test]
    fn list_of_cleared_faults_has_a_maximum_length() {
        let mut faults = faults();
        for _ in 0..2 * REMEMBERED {
            let id = faults.inject(Fault::lost_fsync());
            faults.clear(id);
        }
        assert_eq!(faults.all.len(), REMEMBERED);
    }
}
