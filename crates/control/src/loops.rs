//! The tasks that run for as long as the control plane does, and its start.

mod ends;
mod feed;
mod journal;
mod keks;
mod models;
mod reconcile;
mod schedules;
mod sweep;
mod tasks;
mod watch;

use std::sync::Arc;

use palyra_platform as platform;
use palyra_replica::Replica;

use crate::components::vault::{KeyStore, MemoryKeyStore};
use crate::control::{Control, ControlConfig, Keys};

impl Control {
    /// Starts the control plane: the follower of the feed, the watch over sessions, and the reconcilers that
    /// work while this replica leads. Must be called inside the runtime.
    #[must_use]
    pub fn start(config: ControlConfig, replica: Replica, keys: Keys) -> Control {
        Control::start_with(config, replica, keys, Arc::new(MemoryKeyStore::default()))
    }

    /// [`Control::start`], with somebody who keeps keys and shows certificates.
    #[must_use]
    pub fn start_with(
        config: ControlConfig,
        replica: Replica,
        keys: Keys,
        vault: Arc<dyn KeyStore>,
    ) -> Control {
        let control = Control::new(config, replica, keys, vault);
        let view = control.replica().view();
        control.look_up_staleness(&view);
        let start = view.index();
        drop(view);
        control.serve_peers();
        control.enforced().send_replace(start);
        control.readers().begin(start);
        control.marks().note(start);
        run_vital("the follower of the feed", control.clone().follow(start));
        run_vital("the watch over sessions", control.clone().watch_sessions());
        run_vital(
            "the word to the state of ended sessions",
            control.clone().tell_ends(),
        );
        run_vital("the digests to the leader", control.clone().tell_digests());
        run_vital("the search for orphans", control.clone().sweep_orphans());
        run_vital("the renewals of leases", control.clone().renew_leases());
        run_vital("the care for workers", control.clone().care_for_workers());
        run_vital("the sweeper of leases", control.clone().sweep_leases());
        run_vital("the sweeper of deadlines", control.clone().sweep());
        run_vital("the upkeep of the journal", control.clone().keep_journal());
        run_vital("the reconciler of members", control.clone().reconcile());
        run_vital("the care for authorities", control.clone().keep_authorities());
        run_vital("the care for key encryption keys", control.clone().keep_keks());
        control
    }
}

/// Runs a task without which this replica would not do what it promises: one that follows no feed or sweeps no
/// deadline looks alive and is not.
fn run_vital(what: &'static str, task: impl Future<Output = ()> + Send + 'static) {
    platform::spawn(platform::vital(what, task)).detach();
}
