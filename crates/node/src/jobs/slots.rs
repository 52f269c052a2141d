//! [`Table`]: the current definition of each capability that is no MCP tool, with the permits for its jobs.
//!
//! Invariant: a capability keeps its permits through a reload, so jobs that run with the old definition still count
//! against its `concurrency`.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use palyra_capability::Capability;
use tokio::sync::Semaphore;

/// A capability's definition and the permits for its jobs.
#[derive(Clone)]
pub(crate) struct CapabilitySlots {
    pub(crate) capability: Arc<Capability>,
    pub(crate) permits: Arc<Semaphore>,
}

impl PartialEq for CapabilitySlots {
    fn eq(&self, other: &Self) -> bool {
        self.capability == other.capability && Arc::ptr_eq(&self.permits, &other.permits)
    }
}

/// The capabilities by name.
#[derive(Default)]
pub(crate) struct Table(Mutex<BTreeMap<String, CapabilitySlots>>);

impl Table {
    pub(crate) fn get(&self, name: &str) -> Option<CapabilitySlots> {
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .get(name)
            .cloned()
    }

    /// Replaces all definitions.
    pub(crate) fn set(&self, capabilities: Vec<Capability>) {
        let mut table = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let before = std::mem::take(&mut *table);
        for capability in capabilities {
            let (permits, had) = match before.get(&capability.name) {
                Some(old) => (Arc::clone(&old.permits), old.capability.concurrency),
                None => (Arc::new(Semaphore::new(0)), 0),
            };
            permits.add_permits(capability.concurrency.saturating_sub(had) as usize);
            let surplus = had.saturating_sub(capability.concurrency) as usize;
            // Running jobs hold the permits that are not free now. Withdraw each one when its job has finished.
            for _ in permits.forget_permits(surplus)..surplus {
                let permit = Arc::clone(&permits).acquire_owned();
                tokio::spawn(async { permit.await.map(tokio::sync::OwnedSemaphorePermit::forget) });
            }
            let capability = Arc::new(capability);
            table.insert(capability.name.clone(), CapabilitySlots { capability, permits });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn running_jobs_count_against_a_reloaded_concurrency() {
        let table = Table::default();
        let set = |concurrency| {
            let echo = palyra_capability::builtins().remove(0);
            table.set(vec![Capability { concurrency, ..echo }]);
            table.get("echo").unwrap().permits
        };
        let running = set(3).try_acquire_many_owned(2).unwrap();
        assert_eq!(set(4).available_permits(), 2);
        let permits = set(1);
        assert_eq!(permits.available_permits(), 0);
        drop(running);
        tokio::task::yield_now().await;
        assert_eq!(permits.available_permits(), 1);
    }
}
