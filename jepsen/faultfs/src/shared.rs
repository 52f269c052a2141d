//! The state shared by kernel requests and harness commands: the store, faults, open handles and counters.
//!
//! The harness controls it through a [`Handle`]. FUSE types are in `driver`, and mounting is in `mount`.

use std::collections::HashMap;
use std::ffi::OsString;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use nix::errno::Errno;
use rand::SeedableRng;
use rand::rngs::SmallRng;

use crate::fault::{Fault, FaultId, Faults, Operation, Outcome, Verdict};
use crate::loss::{Lost, PowerLoss};
use crate::room::Room;
use crate::store::{Limits, Store};

/// Settings for a new file system.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// The file system's resource limits.
    pub limits: Limits,
    /// The seed that decides which requests a random fault hits, and which bits it flips.
    pub seed: u64,
}

/// Counts of the requests that a file system has received.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Completed reads.
    pub reads: u64,
    /// Completed writes, truncations and allocations.
    pub writes: u64,
    /// Bytes that were written.
    pub written_bytes: u64,
    /// Requested syncs, including those that failed or only pretended to succeed.
    pub syncs: u64,
    /// Completed creates, links, renames and unlinks.
    pub names: u64,
    /// Requests that failed with ENOSPC.
    pub full: u64,
    /// Requests on handles opened before a power loss, which fail with EIO.
    pub stale: u64,
    /// Simulated power losses.
    pub power_losses: u64,
}

/// One open file or directory.
#[derive(Debug)]
pub(crate) struct Open {
    pub(crate) node: u64,
    /// A snapshot of the directory's entries, taken when reading began.
    pub(crate) entries: Vec<(u64, OsString)>,
}

#[derive(Debug)]
pub(crate) struct Core {
    pub(crate) store: Store,
    pub(crate) faults: Faults,
    pub(crate) counters: Counters,
    opens: HashMap<u64, Open>,
    last_open: u64,
}

impl Core {
    fn new(settings: &Settings) -> Core {
        let (uid, gid) = (nix::unistd::geteuid().as_raw(), nix::unistd::getegid().as_raw());
        Core {
            store: Store::new(settings.limits, uid, gid),
            faults: Faults::new(SmallRng::seed_from_u64(settings.seed)),
            counters: Counters::default(),
            opens: HashMap::new(),
            last_open: 0,
        }
    }

    /// Opens a new handle on a node.
    pub(crate) fn open(&mut self, node: u64) -> Result<u64, Errno> {
        // ESTALE makes the kernel look the name up again.
        self.store.open(node).map_err(|_| Errno::ESTALE)?;
        self.last_open += 1;
        let entries = Vec::new();
        self.opens.insert(self.last_open, Open { node, entries });
        Ok(self.last_open)
    }

    /// Looks up an open handle. Fails with EIO if a power loss invalidated it.
    pub(crate) fn opened(&mut self, handle: u64) -> Result<&mut Open, Errno> {
        let Core { opens, counters, .. } = self;
        opens.get_mut(&handle).ok_or_else(|| {
            counters.stale += 1;
            Errno::EIO
        })
    }

    pub(crate) fn close(&mut self, handle: u64) {
        if let Some(open) = self.opens.remove(&handle) {
            self.store.close(open.node);
        }
    }

    /// Increments the disk-full counter if `result` is ENOSPC. Returns `result` unchanged.
    pub(crate) fn counted<T>(&mut self, result: Result<T, Errno>) -> Result<T, Errno> {
        if matches!(result, Err(Errno::ENOSPC)) {
            self.counters.full += 1;
        }
        result
    }
}

/// The [`Core`] in a mutex.
#[derive(Debug)]
pub(crate) struct Shared(Mutex<Core>);

impl Shared {
    pub(crate) fn core(&self) -> MutexGuard<'_, Core> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Controls a mounted file system: faults, free space and power loss. Cheap to clone, usable from any thread, and
/// harmless after unmounting.
#[derive(Clone)]
pub struct Handle {
    pub(crate) shared: Arc<Shared>,
    pub(crate) room: Arc<Room>,
}

impl std::fmt::Debug for Handle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Handle").finish_non_exhaustive()
    }
}

impl Handle {
    pub(crate) fn new(settings: &Settings) -> std::io::Result<Handle> {
        Ok(Handle {
            shared: Arc::new(Shared(Mutex::new(Core::new(settings)))),
            room: Arc::new(Room::new()?),
        })
    }

    /// Injects a fault. It stays active until it is cleared or reaches its [`Fault::times`] limit.
    pub fn inject(&self, fault: Fault) -> FaultId {
        self.shared.core().faults.inject(fault)
    }

    /// Clears a fault and releases the requests that it delays. Returns false if the fault was already cleared, for
    /// example because a stall timed out.
    pub fn clear(&self, fault: FaultId) -> bool {
        self.end_overdue(&mut self.shared.core());
        let was_on = self.shared.core().faults.clear(fault);
        self.room.release(fault);
        was_on
    }

    /// Clears all faults, releases all waiting requests and removes the quota.
    pub fn clear_all(&self) {
        let cleared = {
            let mut core = self.shared.core();
            core.store.set_quota(u64::MAX);
            core.faults.clear_all()
        };
        cleared.into_iter().for_each(|fault| self.room.release(fault));
    }

    /// Returns how many requests a fault has affected. The count remains after the fault is cleared.
    pub fn hits(&self, fault: FaultId) -> u64 {
        self.shared.core().faults.hits(fault)
    }

    /// Returns the number of delayed or stalled requests.
    pub fn waiting(&self) -> usize {
        self.room.waiting()
    }

    /// Blocks until at least `count` requests are delayed or stalled. Returns false if `at_most` passes first.
    pub fn await_waiting(&self, count: usize, at_most: std::time::Duration) -> bool {
        self.room.await_guests(count, at_most)
    }

    /// Blocks until the queue of delayed requests is empty. Returns false if `at_most` passes first.
    pub fn await_idle(&self, at_most: std::time::Duration) -> bool {
        self.room.await_empty(at_most)
    }

    /// Returns the request counters.
    pub fn counters(&self) -> Counters {
        self.shared.core().counters
    }

    /// Returns the bytes in use and the quota.
    pub fn space(&self) -> (u64, u64) {
        self.shared.core().store.space()
    }

    /// Sets the quota in bytes, capped at the configured capacity. Writes beyond it fail with ENOSPC; existing data is
    /// kept.
    pub fn set_quota(&self, bytes: u64) {
        self.shared.core().store.set_quota(bytes);
    }

    /// Sets the quota so that only `leave` bytes are free, and returns that quota.
    pub fn fill(&self, leave: u64) -> u64 {
        let mut core = self.shared.core();
        let quota = core.store.space().0.saturating_add(leave);
        core.store.set_quota(quota);
        quota
    }

    /// Returns the number of unsynced changes and of unsynced bytes.
    pub fn unsynced(&self) -> (usize, u64) {
        self.shared.core().store.unsynced()
    }

    /// Releases the waiting requests without clearing the faults, so that a killed process can exit.
    pub fn let_go(&self) {
        self.room.release_all();
    }

    /// Simulates a power loss: discards unsynced changes as `loss` specifies and invalidates all open handles. Kill the
    /// processes that use the file system first. Their in-flight and stalled requests fail with EIO.
    pub fn power_loss(&self, loss: &PowerLoss) -> Lost {
        let lost = {
            let mut core = self.shared.core();
            core.counters.power_losses += 1;
            core.opens.clear();
            core.store.lose_power(loss)
        };
        self.room.release_all();
        lost
    }

    fn end_overdue(&self, core: &mut Core) {
        for fault in self.room.overdue() {
            core.faults.clear(fault);
        }
    }

    /// Runs `job` with the delay and outcome that the active faults impose. The request fails if a power loss happens
    /// while it waits.
    pub(crate) fn gate(
        &self,
        operation: Operation,
        name: impl FnOnce(&Core) -> Option<OsString>,
        job: impl FnOnce(&mut Core, Outcome) + Send + 'static,
    ) {
        let mut core = self.shared.core();
        self.end_overdue(&mut core);
        let name = name(&core).unwrap_or_default();
        let Verdict { wait, outcome } = core.faults.decide(operation, name.as_encoded_bytes());
        let Some(wait) = wait else {
            return job(&mut core, outcome);
        };
        let (shared, born) = (self.shared.clone(), core.counters.power_losses);
        self.room.hold(
            wait,
            Box::new(move || {
                let mut core = shared.core();
                let overtaken = core.counters.power_losses != born;
                job(
                    &mut core,
                    if overtaken {
                        Outcome::Fail(Errno::EIO)
                    } else {
                        outcome
                    },
                );
            }),
        );
    }
}
