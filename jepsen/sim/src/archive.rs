//! The `archive` workload: clients revoke devices and wait for the log archive, under the seed's faults and those of
//! the [`Store`]. At random times, and right after confirmations, the simulator acts as if all replicas were lost, and
//! restores from the store alone. The cluster keeps running, so one seed tests many such moments.
//!
//! - `archive.endings-kept`: the restored state has every revocation that was confirmed by then.
//! - `archive.replays`: the segments after the newest backup have no gap, and lead to their state hashes.
//! - `archive.confirms`: after the faults, a revocation is confirmed and restored from a segment. So a seed cannot pass
//!   without a replay.

mod restore;
mod store;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::error::Error;
use std::rc::Rc;
use std::time::Duration;

use palyra_backup::archive::backup_name;
use palyra_platform as platform;
use palyra_proto::common::v1::Archival;
use palyra_replica::View;
use palyra_state::backup::{self, Backup, Schedule, SetSchedule};
use palyra_state::identity::{self, DeviceStatus};
use palyra_state::pairing::CreateKey;
use palyra_state::vault::ExportKek;
use palyra_state::{Command, Id};
use palyra_storage::MemEngine;
use tokio::task::spawn_local;

use crate::cluster::{Cluster, Phase};
use crate::history::{Asked, Deed};
use crate::papers::CLUSTER;
use crate::{chance, change, commands, keys, nemesis, run};
use store::File;
pub(crate) use store::Store;

pub(crate) const CHECKS: [&str; 3] = ["archive.endings-kept", "archive.replays", "archive.confirms"];

/// The time allowed after the faults until the archive confirms a revocation.
const SETTLE: Duration = Duration::from_secs(60);

/// The state that the clients and the checks share.
struct Revocations {
    cluster: Rc<Cluster>,
    /// The enrolment key of all devices.
    key_id: Id,
    /// The log index of each confirmed revocation, by device.
    confirmed: RefCell<BTreeMap<Id, u64>>,
}

/// Runs the workload and its checks on a bootstrapped cluster.
pub(crate) async fn live(cluster: &Rc<Cluster>) {
    let revocations = Rc::new(Revocations {
        cluster: cluster.clone(),
        key_id: configure(cluster).await,
        confirmed: RefCell::default(),
    });
    cluster.store.set_failure_percent(chance::between(5, 30));
    let backups = spawn_local(run_backups(cluster.clone()));
    let mut clients = vec![spawn_local(revocations.clone().restore_at_random_times())];
    for _ in 0..cluster.load.clients {
        clients.push(spawn_local(revocations.clone().client()));
    }
    nemesis::strike(cluster).await;

    cluster.phase.set(Phase::Drain);
    cluster.relieve(true);
    cluster.store.set_failure_percent(0);
    let keeper = spawn_local(run::keep_up(cluster.clone()));
    run::ended(cluster, clients).await;
    run::finish_change(cluster).await;
    revocations.check_confirms().await;
    cluster.phase.set(Phase::Over);
    run::ended(cluster, vec![backups]).await;
    run::check_replicas(cluster).await;
    keeper.abort();
}

/// Exports the KEK, turns the archive on, and returns the id of a new enrolment key.
async fn configure(cluster: &Cluster) -> Id {
    change::raise_level(cluster).await;
    let mut schedule = Schedule {
        every: 3_600_000,
        target: "/backups".to_owned(),
        log: true,
        ..Schedule::default()
    };
    // Only for a directory does the leader ask the other replicas whether they find its files.
    if chance::percent(50) {
        schedule.target = "s3://backups/sim".to_owned();
        schedule.s3_access_key = "sim".to_owned();
        schedule.s3_secret_sealed = "sealed".into();
    }
    let key_id = commands::fresh();
    let create = CreateKey {
        key_id,
        name: "fleet".to_owned(),
        sealed: "sealed".into(),
        uses: 10_000,
        approve: true,
        ..CreateKey::default()
    };
    let export = ExportKek {
        kek: cluster.papers.kek().id(),
    };
    let set = SetSchedule {
        schedule: Some(schedule),
    };
    for command in [Command::from(create), export.into(), set.into()] {
        let _ = cluster
            .insist(commands::envelope(commands::operator(), command))
            .await;
    }
    key_id
}

/// Plays the server's backup runner: takes a backup when a leader's archive needs one, and now and then without need.
async fn run_backups(cluster: Rc<Cluster>) {
    while cluster.phase.get() != Phase::Over {
        platform::sleep(Duration::from_millis(chance::between(200, 1_200))).await;
        for (life, _) in cluster.leaders() {
            let id = life.replica();
            let is_needed = cluster
                .control(id)
                .is_some_and(|(_, control)| control.archive_needs_backup());
            if (is_needed || chance::percent(5))
                && let Err(error) = take_backup(&cluster, id).await
            {
                cluster
                    .world
                    .note(format_args!("the backup of r{id} fails: {error}"));
            }
        }
    }
}

async fn take_backup(cluster: &Cluster, id: u64) -> Result<(), Box<dyn Error>> {
    let disk = cluster.disk(id).ok_or("the replica has no disk")?.copy();
    let index = View::of(&MemEngine::open(&disk)?)?.index();
    let name = backup_name(&CLUSTER.to_string(), index);
    cluster
        .store
        .clone()
        .put(name.clone(), File::Backup(disk))
        .await?;
    cluster.world.reach("backup-stored");
    let record = backup::Record {
        backup: Some(Backup {
            index,
            location: name,
            ..Backup::default()
        }),
        ..backup::Record::default()
    };
    // The archive must work whether or not the backup gets recorded.
    drop(
        cluster
            .propose(id, commands::envelope(commands::operator(), record))
            .await,
    );
    Ok(())
}

impl Revocations {
    async fn client(self: Rc<Self>) {
        while self.cluster.phase.get() == Phase::Faults {
            if self.revoke_new_device().await.is_some() && chance::percent(50) {
                self.check_restore();
            }
        }
    }

    async fn restore_at_random_times(self: Rc<Self>) {
        while self.cluster.phase.get() == Phase::Faults {
            platform::sleep(Duration::from_millis(chance::between(100, 3_000))).await;
            self.check_restore();
        }
    }

    /// Enrols a device and revokes it. Returns the revocation's index if the archive confirms it.
    async fn revoke_new_device(&self) -> Option<u64> {
        let cluster = &self.cluster;
        let device = keys::machine(cluster, self.key_id).await?;
        let revoking = cluster.ask_noted(cluster.any_member(), commands::revoke(device), |answer| {
            Asked::Command {
                deed: Deed::Revoke { device },
                request: answer.request,
            }
        });
        let index = revoking.await.outcome.index()?;
        let at = cluster.any_member();
        let wait = Duration::from_millis(chance::between(500, 4_000));
        let waiting = cluster.call(at, move |control| async move {
            control.await_archive(index, wait).await
        });
        let archival = waiting.await?;
        cluster
            .world
            .note(format_args!("r{at}: entry {index} is {archival:?}"));
        if archival != Archival::Confirmed {
            cluster.world.reach("ending-unconfirmed");
            return None;
        }
        cluster.world.reach("ending-confirmed");
        self.confirmed.borrow_mut().insert(device, index);
        Some(index)
    }

    /// Restores from the store's present files, and checks the result. Returns the index of the backup that was used.
    fn check_restore(&self) -> Option<u64> {
        let cluster = &self.cluster;
        let confirmed = self.confirmed.borrow();
        let restored = match restore::restore(&cluster.store.files(), &cluster.papers) {
            Ok(Some(restored)) => restored,
            Ok(None) => {
                if let Some(index) = confirmed.values().next() {
                    cluster.problem(format!(
                        "archive.endings-kept: entry {index} is confirmed without a backup"
                    ));
                }
                return None;
            }
            Err(error) => {
                cluster.problem(format!("archive.replays: {error}"));
                return None;
            }
        };
        let reached = restored.replayed.index;
        cluster.world.note(format_args!(
            "a restore replays from {} to {reached}",
            restored.backup
        ));
        for (device, index) in confirmed.iter() {
            // A missing device counts as undone too, because a restored cluster may readmit it.
            let status = identity::device(&restored.state, *device).map(|record| record.status());
            if status != Some(DeviceStatus::Revoked) {
                cluster.problem(format!(
                    "archive.endings-kept: entry {index} revokes {device} and is confirmed, but a restore reaches \
                     entry {reached}, where its status is {status:?}"
                ));
            }
        }
        if let Some(problem) = &restored.replayed.problem {
            cluster.problem(format!("archive.replays: {problem}"));
        }
        cluster.world.reach("archive-restored");
        if confirmed.values().any(|index| *index > restored.backup) {
            cluster.world.reach("ending-replayed");
        }
        Some(restored.backup)
    }

    /// Revokes devices until a restore takes a confirmed revocation from a segment, and not from a backup.
    async fn check_confirms(&self) {
        let end = platform::now() + SETTLE;
        while platform::now() < end {
            if let Some(index) = self.revoke_new_device().await
                && self.check_restore().is_some_and(|backup| backup < index)
            {
                for check in CHECKS {
                    self.cluster.world.reach(check);
                }
                return;
            }
        }
        let problem =
            "archive.confirms: after the faults, no revocation is confirmed and restored from a segment";
        self.cluster.problem(problem.to_owned());
    }
}
