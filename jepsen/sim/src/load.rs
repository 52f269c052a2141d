//! Defines each [`Workload`] as a [`Load`] (how many clients of each kind run), and draws the control plane's timeouts.
//!
//! A workload's main clients run in every seed. A mix always includes register clients, which show at the end that the
//! cluster is serving.

use std::sync::Arc;
use std::time::Duration;

use palyra_control::{Control, Limits, Timings};
use palyra_platform as platform;

use crate::archive::Store;
use crate::{chance, provider, receivers};

/// The client workload of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Workload {
    /// Clients write and read registers, stored in node labels, at all replicas
    Registry,
    /// Machines race for pairing codes and approvals
    Pairing,
    /// Devices are revoked while active, and their certificates are continuously tried at all replicas
    Revocation,
    /// Workers with independent clocks hold leases for runs
    Lease,
    /// Nodes run jobs while moving between replicas
    Dispatch,
    /// Commands of all domains are checked against the journal
    Journal,
    /// Watchers follow the journal; some move between replicas, are slow, or start at the newest row
    Watch,
    /// Clients use registers while replicas are replaced one after another
    Membership,
    /// Clients write at a fixed rate, to measure how long the cluster is unavailable
    Failover,
    /// 1,000 schedules run through 50 leader changes, clock jumps and a full stop; uses its own faults
    Schedule,
    /// Tasks that call an unreliable model provider within a budget, and start jobs
    Task,
    /// Machines race for the uses of enrolment keys, which are then revoked with their devices
    Key,
    /// Rollouts on nodes that fail, hang and disconnect; operators pause, resume, retry and cancel them
    Rollout,
    /// A deployment on machines that fail and drift; operators revise it, rotate its secrets and relabel machines
    Deployment,
    /// Notifications go through 20 leader changes to unreliable receivers; every 20th seed has an outage of an hour
    Notify,
    /// Revocations wait for the log archive in an unreliable store, which is restored at random times
    Archive,
    /// Spares replace voters that stay down; the voters return, and leaders and spares die meanwhile
    Spare,
    /// Admins race to replace machines, which upload their data meanwhile; the successors restore those
    Replacement,
    /// A mix of workloads, chosen by the seed
    #[default]
    Mix,
}

/// The number of clients of each kind in a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Load {
    /// Clients of the registers, each with one operation at a time.
    pub(crate) clients: u64,
    /// Register clients that write at a fixed rate without waiting for responses.
    pub(crate) steady: u64,
    /// Nodes that run jobs.
    pub(crate) nodes: usize,
    /// Concurrent loops that pair, use and revoke machines.
    pub(crate) doors: usize,
    /// Clients that continuously try device certificates at the replicas.
    pub(crate) probes: usize,
    /// Workers that hold leases.
    pub(crate) workers: usize,
    /// Journal watchers that move between replicas (`roaming`) or stay at one (`settled`).
    pub(crate) roaming: usize,
    pub(crate) settled: usize,
    /// Readers of the journal's pages and heads.
    pub(crate) readers: usize,
    /// Whether replicas are replaced all the time.
    pub(crate) replaced: bool,
    /// Whether replicas run schedules. This makes the state large, so its invariants are checked only at the end.
    pub(crate) schedules: bool,
    /// Whether replicas drive tasks and call the simulated model provider.
    pub(crate) tasks: bool,
    /// Whether the nodes run rollouts instead of single jobs.
    pub(crate) rollouts: bool,
    /// Whether the nodes install the revisions of a deployment.
    pub(crate) deployments: bool,
    /// Whether machines enrol with keys.
    pub(crate) keys: bool,
    /// Whether replicas send notifications to the simulated receivers.
    pub(crate) notify: bool,
    /// Whether the leader archives the log. The clients then revoke devices.
    pub(crate) archive: bool,
    /// Whether the cluster has spares, which replace dead voters within seconds.
    pub(crate) spares: bool,
    /// Whether admins replace machines that have saved data.
    pub(crate) replacements: bool,
    /// Whether the feature level is raised before the register clients start. Nodes then keep their own replies.
    pub(crate) has_newest_level: bool,
}

impl Load {
    /// Two register clients, and nothing else.
    fn calm() -> Load {
        Load {
            clients: 2,
            ..Load::default()
        }
    }

    /// Clients of several domains, and readers of the journal.
    fn journal() -> Load {
        Load {
            clients: 3,
            nodes: 2,
            doors: 1,
            roaming: 2,
            readers: 2,
            ..Load::calm()
        }
    }

    /// Register clients, and watchers of their writes.
    fn watch() -> Load {
        Load {
            clients: 4,
            roaming: 4,
            settled: 2,
            // A machine pairs after the faults, so the watchers have a new row to reach.
            doors: 1,
            ..Load::calm()
        }
    }

    /// Starts the background loops of a replica that only some workloads need.
    pub(crate) fn start_loops(self, control: &Control, store: Store) {
        if self.archive {
            drop(platform::spawn(control.clone().archive_log(store.opener())));
        }
        if self.schedules || self.tasks {
            drop(platform::spawn(control.clone().run_schedules()));
        }
        if self.keys {
            drop(platform::spawn(control.clone().sweep_memory()));
        }
        if self.notify {
            control.notify_with(Arc::new(receivers::Transport));
            drop(platform::spawn(control.clone().run_notifications()));
        }
        if self.tasks {
            control.call_providers_with(provider::client());
            drop(platform::spawn(control.clone().run_tasks()));
            drop(platform::spawn(control.clone().keep_model_calls()));
        }
    }
}

impl Workload {
    /// Returns the name used on the command line.
    pub(crate) fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    /// Returns the workload's clients. For a mix, the seed chooses them.
    pub(crate) fn draw(self) -> Load {
        let calm = Load::calm();
        match self {
            Workload::Registry => Load {
                clients: 6,
                has_newest_level: chance::percent(50),
                ..calm
            },
            Workload::Pairing => Load { doors: 3, ..calm },
            Workload::Revocation => Load {
                doors: 2,
                probes: 3,
                ..calm
            },
            Workload::Lease => Load {
                workers: 3,
                clients: 1,
                ..calm
            },
            Workload::Dispatch => Load { nodes: 4, ..calm },
            Workload::Journal => Load::journal(),
            Workload::Watch => Load::watch(),
            Workload::Membership => Load {
                clients: 4,
                replaced: true,
                ..calm
            },
            Workload::Failover => Load {
                steady: 3,
                clients: 1,
                ..calm
            },
            Workload::Schedule => Load {
                nodes: 1,
                schedules: true,
                ..calm
            },
            Workload::Task => Load {
                nodes: 1,
                tasks: true,
                ..calm
            },
            Workload::Key => Load { keys: true, ..calm },
            Workload::Rollout => Load {
                nodes: palyra_jepsen_check::rollout::node::SITES.len(),
                rollouts: true,
                ..calm
            },
            Workload::Deployment => Load {
                nodes: 6,
                deployments: true,
                ..calm
            },
            Workload::Notify => Load {
                nodes: 1,
                notify: true,
                ..calm
            },
            Workload::Archive => Load {
                clients: 4,
                archive: true,
                ..calm
            },
            Workload::Spare => Load { spares: true, ..calm },
            Workload::Replacement => Load {
                replacements: true,
                ..calm
            },
            Workload::Mix => mix(),
        }
    }
}

/// Draws the timeouts that all control planes share. They are short because a run lasts only seconds.
pub(crate) fn timings(load: Load) -> Timings {
    let heartbeat = chance::between(200, 600);
    let mut timings = Timings {
        heartbeat_interval: Duration::from_millis(heartbeat),
        heartbeat_timeout: Duration::from_millis(2 * heartbeat + chance::between(200, 1_500)),
        max_staleness: Duration::from_millis(chance::between(1_000, 2_500)),
        replica_lost_after: Duration::from_millis(chance::between(1_000, 3_000)),
        call_timeout: Duration::from_millis(chance::between(1_500, 4_000)),
        stall_timeout: Duration::from_secs(5),
        suspect_for: Duration::from_millis(chance::between(150, 1_000)),
        lost_after: Some(Duration::from_millis(chance::between(400, 2_000))),
        attach_wait: Duration::from_secs(3),
        balance_after: heartbeat
            .is_multiple_of(2)
            .then(|| Duration::from_millis(heartbeat)),
        ..Timings::default()
    };
    if load.spares {
        timings.replace_after = timings.replica_lost_after + Duration::from_millis(chance::below(1_000));
    }
    timings
}

/// Returns the replicas' limits. Even the few nodes of a seed count as uneven, so that sessions move during faults.
pub(crate) fn limits() -> Limits {
    Limits {
        balance_slack: 0,
        ..Limits::default()
    }
}

/// Draws a mixed load. Each kind of client appears in many seeds, and some seeds have all kinds.
fn mix() -> Load {
    let some = |percent, most: u64| {
        let number = if chance::percent(percent) {
            chance::between(1, most)
        } else {
            0
        };
        usize::try_from(number).unwrap_or(0)
    };
    let doors = some(70, 1);
    Load {
        clients: chance::between(2, 4),
        steady: 0,
        nodes: some(80, 2),
        doors,
        probes: doors.min(some(80, 1)),
        workers: some(60, 2),
        roaming: some(70, 2),
        settled: some(30, 1),
        readers: some(40, 1),
        replaced: false,
        schedules: false,
        tasks: false,
        rollouts: false,
        deployments: false,
        keys: false,
        notify: false,
        archive: false,
        spares: false,
        replacements: false,
        has_newest_level: false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::ValueEnum as _;

    #[test]
    fn every_simulated_workload_starts_the_clients_it_needs() {
        for workload in Workload::value_variants() {
            let load = workload.draw();
            assert!(load.clients > 0, "{workload:?}");
            assert_eq!(
                Workload::from_str(&workload.name(), false),
                Ok(*workload),
                "its name is that of the command line"
            );
            match workload {
                Workload::Pairing => assert!(load.doors > 1),
                Workload::Revocation => assert!(load.doors > 0 && load.probes > 0),
                Workload::Lease => assert!(load.workers > 1),
                Workload::Dispatch => assert!(load.nodes > 1),
                Workload::Watch => assert!(load.roaming > 1),
                Workload::Journal => assert!(load.roaming > 1 && load.readers > 0),
                Workload::Membership => assert!(load.replaced),
                Workload::Failover => assert!(load.steady > 0),
                Workload::Schedule => assert!(load.schedules && load.nodes > 0),
                Workload::Archive => assert!(load.archive),
                Workload::Spare => assert!(load.spares),
                Workload::Replacement => assert!(load.replacements),
                Workload::Key => assert!(load.keys),
                Workload::Notify => assert!(load.notify && load.nodes > 0),
                Workload::Task => assert!(load.tasks && load.nodes > 0),
                Workload::Rollout => assert!(load.rollouts && load.nodes > 1),
                Workload::Deployment => assert!(load.deployments && load.nodes > 1),
                Workload::Registry | Workload::Mix => {}
            }
        }
    }
}
