//! Starts the control plane and the core's background loops, which run until the replica stops.

mod archive;
mod ends;
mod feed;
mod journal;
mod keks;
mod membership;
mod reconcile;
mod rollouts;
mod sweep;
mod watch;

use std::sync::Arc;

use palyra_platform as platform;
use palyra_replica::Replica;

use crate::components::key_store::{KeyStore, MemoryKeyStore};
use crate::control::{Control, ControlConfig, Keys};

impl Control {
    /// Starts the control plane and its core loops, with keys kept in memory. Must be called inside the runtime.
    #[must_use]
    pub fn start(config: ControlConfig, replica: Replica, keys: Keys) -> Control {
        Control::start_with(config, replica, keys, Arc::new(MemoryKeyStore::default()))
    }

    /// Like [`Control::start`], with a [`KeyStore`] that stores keys and installs certificates.
    #[must_use]
    pub fn start_with(
        config: ControlConfig,
        replica: Replica,
        keys: Keys,
        key_store: Arc<dyn KeyStore>,
    ) -> Control {
        let control = Control::new(config, replica, keys, key_store);
        let view = control.replica().view();
        control.look_up_staleness(&view);
        let start = view.index();
        drop(view);
        control.serve_peers();
        control.enforced().send_replace(start);
        control.readers().begin(start);
        control.enforced_times().note(start);
        run_vital("the feed loop", control.clone().follow(start));
        run_vital("the session watchdog", control.clone().watch_sessions());
        run_vital(
            "the commit of session ends",
            control.clone().commit_session_ends(),
        );
        run_vital("the digests to the leader", control.clone().send_digests());
        run_vital(
            "the sweeper of orphaned sessions",
            control.clone().sweep_orphans(),
        );
        run_vital("the balance of sessions", control.clone().balance_sessions());
        run_vital("the renewals of leases", control.clone().renew_leases());
        run_vital("the worker monitor", control.clone().monitor_workers());
        run_vital("the sweeper of leases", control.clone().sweep_leases());
        run_vital("the sweeper of deadlines", control.clone().sweep());
        run_vital("the sweeper of blobs", control.clone().sweep_blobs());
        run_vital("the rollout loop", control.clone().run_rollouts());
        run_vital("the results of rollouts", control.clone().report_results());
        run_vital("the journal loop", control.clone().keep_journal());
        run_vital("the reconciler of members", control.clone().reconcile());
        run_vital("the drills", control.clone().follow_drills());
        run_vital("the CA loop", control.clone().keep_authorities());
        run_vital("the rekey loop", control.clone().keep_keks());
        control
    }
}

/// Spawns an essential background loop. Its failure must not go unnoticed, or the replica would wrongly look healthy.
fn run_vital(what: &'static str, task: impl Future<Output = ()> + Send + 'static) {
    platform::spawn(platform::vital(what, task)).detach();
}
