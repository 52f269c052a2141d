//! Tests of scheduled backups, using a single-replica cluster on RocksDB and the mock S3 store.

use std::sync::Arc;

use http::Method;
use palyra_control::{Caller, DiskReport, Error};
use palyra_proto::backup::v1::{BackupSchedule, SetBackupScheduleRequest};
use palyra_state::limits::DAY;
use palyra_state::rights::permissions;
use palyra_state::{Actor, Envelope, Id, vault};
use palyra_storage::{Options, RocksEngine};

use super::*;
use crate::services::backup::presence::find_change;
use crate::services::backup::s3::mock::{BUCKET, Mock};
use crate::services::backup::save::{self, Host};
use crate::services::testing::Fixture;

struct Cluster {
    runner: Runner,
    admin: Caller,
    store: Mock,
    fixture: Fixture,
    dir: tempfile::TempDir,
}

impl Cluster {
    async fn new() -> Cluster {
        Cluster::with(limits::FEATURE_LEVEL, false).await
    }

    async fn with(feature_level: u32, has_kek_command: bool) -> Cluster {
        let dir = tempfile::tempdir().unwrap();
        let engine = RocksEngine::open(&dir.path().join("db"), Options::default()).unwrap();
        let fixture = Fixture::on(Arc::new(engine)).await;
        let (control, replica) = (fixture.control.clone(), fixture.replica.clone());
        let announce = cluster::UpdateReplicaAddresses {
            replica_id: 1,
            addresses: cluster::replica(&replica.view(), 1).unwrap().addresses,
            feature_level,
            max_staleness_ms: 0,
        };
        let id = Id::from_bytes(palyra_platform::new_ulid_bytes());
        replica
            .propose(Envelope::new(id, Actor::Replica { id: 1 }, announce))
            .await
            .unwrap();
        let scratch = dir.path().join("scratch");
        control.write_backups_with(Box::new(Host::new(scratch.clone(), has_kek_command)));
        let cluster = Cluster {
            admin: control
                .admit_operator(&fixture.admin, permissions::CONFIGURE)
                .unwrap(),
            runner: Runner::new(scratch, control, replica),
            store: Mock::start(None).await,
            fixture,
            dir,
        };
        cluster
            .until(|view| cluster::cluster(view).unwrap().feature_level == feature_level)
            .await;
        cluster
    }

    async fn until(&self, holds: impl Fn(&palyra_replica::View) -> bool) {
        let mut applied = self.fixture.replica.applied();
        while !holds(&self.fixture.replica.view()) {
            applied.changed().await.unwrap();
        }
    }

    /// Sets a daily schedule that keeps one backup in the mock store, after applying `change` to it.
    async fn set(
        &self,
        change: impl FnOnce(&mut BackupSchedule, &mut SetBackupScheduleRequest),
    ) -> Result<(), Error> {
        let mut schedule = BackupSchedule {
            every_ms: DAY,
            target: format!("s3://{BUCKET}/p"),
            keep: 1,
            trial_every_ms: 7 * DAY,
            s3_endpoint: self.store.endpoint(),
            s3_access_key: "key".to_owned(),
            ..BackupSchedule::default()
        };
        let mut request = SetBackupScheduleRequest {
            s3_secret_key: "secret".to_owned(),
            ..Default::default()
        };
        change(&mut schedule, &mut request);
        request.schedule = Some(schedule);
        let set = self
            .fixture
            .control
            .set_backup_schedule(&self.admin, request)
            .await;
        self.fixture.control.read(None).await.unwrap();
        set.map(drop)
    }

    /// Runs the work that is due `ms` milliseconds from now.
    async fn after(&mut self, ms: u64) -> Backups {
        Box::pin(self.runner.tick(self.fixture.replica.log_ms() + ms)).await;
        self.runner.known()
    }

    /// Sets the default schedule, which makes a backup due, and runs that backup.
    async fn back_up(&mut self) -> Backups {
        self.set(|_, _| {}).await.unwrap();
        self.after(0).await
    }

    async fn warns_of_the_key(&self) -> bool {
        let control = &self.fixture.control;
        let status = control
            .cluster_status(&self.fixture.admin, Default::default())
            .await;
        status.unwrap().warnings.iter().any(|it| it.starts_with("E1403"))
    }
}

#[tokio::test]
async fn backup_is_kept_when_the_download_for_its_test_restore_fails() {
    for status in [503, 403] {
        let mut cluster = Cluster::new().await;
        assert_eq!(cluster.back_up().await.failure, "");
        cluster.store.state().failing = vec![(Method::GET, status)];
        let known = cluster.back_up().await;
        assert_eq!(known.failed_at(), Some(Step::Trial), "{known:?}");
        let both = cluster.store.keys();
        assert!(both.len() == 2 && known.newest.unwrap().location.ends_with(&both[1]));
        cluster.after(RETRY + 1).await;
        assert_eq!(cluster.store.keys(), both);

        cluster.store.state().failing.clear();
        let retried = cluster.after(3 * RETRY).await;
        assert_eq!(
            (retried.failed_at(), retried.scheduled_at),
            (None, known.scheduled_at)
        );
        assert!(retried.tried_at > known.tried_at);
        assert_eq!(cluster.store.keys(), both[1..]);
    }
}

#[tokio::test]
async fn backup_is_not_considered_damaged_if_its_download_returns_an_html_page() {
    let mut cluster = Cluster::new().await;
    cluster.store.state().shows_page = true;
    let known = cluster.back_up().await;
    assert_eq!(known.failed_at(), Some(Step::Trial), "{known:?}");
    assert!(known.newest.unwrap().location.ends_with(&cluster.store.keys()[0]));
}

#[tokio::test]
async fn failed_backup_upload_does_not_delete_older_backups() {
    let mut cluster = Cluster::new().await;
    for _ in 0..2 {
        cluster.set(|it, _| it.keep = 2).await.unwrap();
        cluster.after(0).await;
    }
    cluster.store.state().failing = vec![(Method::PUT, 403)];
    assert_eq!(cluster.back_up().await.failed_at(), Some(Step::Write));
    assert_eq!(cluster.store.keys().len(), 2);
}

#[tokio::test]
async fn replica_scratch_directory_is_rejected_as_backup_target() {
    let (cluster, data) = (Cluster::new().await, tempfile::tempdir().unwrap());
    let ring = cluster.fixture.control.prepare_backup().await.unwrap();
    std::fs::create_dir(data.path().join("db")).unwrap();
    for (name, is_usable) in [("backup.tmp/below", false), ("backups", true)] {
        let dir = data.path().join(name);
        std::fs::create_dir_all(&dir).unwrap();
        let schedule = backup::Schedule {
            target: dir.display().to_string(),
            ..Default::default()
        };
        assert_eq!(Store::open(&schedule, &ring).await.is_ok(), is_usable, "{name}");
    }
}

#[tokio::test]
async fn older_backups_are_kept_when_the_new_backup_is_corrupt() {
    let mut cluster = Cluster::new().await;
    cluster.back_up().await;
    let (good, before) = (cluster.store.keys(), cluster.runner.known().newest);
    cluster.store.state().corrupts = true;
    let known = cluster.back_up().await;
    assert_eq!((known.failed_at(), known.newest), (Some(Step::Write), before));
    let keys = cluster.store.keys();
    assert!(
        keys.len() == 2 && keys[0] == good[0] && keys[1].contains("-untried-1"),
        "{keys:?}"
    );
    let aside = cluster.store.state().objects[&keys[1]].clone();
    Reader::new(&aside[..]).unwrap().verify(&mut |_| {}).unwrap();

    cluster.store.state().capacity = Some(3);
    assert!(cluster.back_up().await.failure.contains("was not set aside"));
    assert_eq!(
        cluster.store.keys().len(),
        3,
        "without a copy, the original stays"
    );
}

#[tokio::test]
async fn untested_backups_do_not_push_out_the_last_tested_one() {
    let mut cluster = Cluster::new().await;
    cluster.set(|schedule, _| schedule.keep = 2).await.unwrap();
    let first = cluster.after(0).await;
    let tested = cluster.store.keys().remove(0);
    cluster.store.state().corrupts = true;
    assert_eq!(cluster.after(DAY).await.failure, "", "no trial is due");
    assert_eq!(cluster.after(DAY).await.failed_at(), Some(Step::Write));
    assert!(cluster.store.keys().contains(&tested));

    cluster.store.state().corrupts = false;
    assert!(cluster.after(DAY).await.tried_at > first.tried_at);
    assert!(!cluster.store.keys().contains(&tested));
}

#[tokio::test]
async fn newest_backup_counts_as_lost_only_while_the_bucket_does_not_list_it() {
    let mut cluster = Cluster::new().await;
    cluster.back_up().await;
    let Fixture { control, replica, .. } = &cluster.fixture;
    let objects = cluster.store.state().objects.clone();
    for (has_file, can_list, is_lost) in [
        (true, true, false),
        (false, false, false),
        (false, true, true),
        (true, false, true),
        (true, true, false),
    ] {
        cluster.store.state().objects = if has_file {
            objects.clone()
        } else {
            Default::default()
        };
        cluster.store.state().failing = Vec::from_iter((!can_list).then_some((Method::GET, 403)));
        if let Some(record) = find_change(control, replica, &cluster.runner.known(), &mut None).await {
            control.record_scheduled_backup(record).await.unwrap();
        }
        assert_eq!(cluster.runner.known().failed_at().is_some(), is_lost);
    }
}

#[tokio::test]
async fn full_store_keeps_its_tested_backup_until_a_newer_one_passes_a_trial() {
    let mut cluster = Cluster::new().await;
    cluster.set(|schedule, _| schedule.keep = 2).await.unwrap();
    cluster.after(0).await;
    cluster.after(DAY).await;
    let both = cluster.store.keys();
    cluster.store.state().capacity = Some(2);
    cluster.store.state().corrupts = true;
    assert!(cluster.back_up().await.failure.contains("StorageFull"));
    assert_eq!(cluster.store.keys(), both);

    cluster.store.state().corrupts = false;
    assert_eq!(cluster.back_up().await.failure, "");
}

#[tokio::test]
async fn schedule_without_trials_prunes_without_reading_backups() {
    let mut cluster = Cluster::new().await;
    cluster.store.state().corrupts = true;
    cluster
        .set(|schedule, _| schedule.trial_every_ms = 0)
        .await
        .unwrap();
    cluster.after(0).await;
    assert_eq!(cluster.after(DAY).await.failure, "");
    assert_eq!(cluster.store.keys().len(), 1);
}

/// Release 0.4.0 signs such files. A real restore and a trial both start with `Database::unpack`.
#[tokio::test]
async fn correctly_signed_backup_of_a_damaged_database_is_refused() {
    let cluster = Cluster::new().await;
    let ring = cluster.fixture.control.prepare_backup().await.unwrap();
    let scratch = tempfile::tempdir().unwrap();
    let checkpoint = Checkpoint::take(scratch.path(), cluster.fixture.replica.clone(), &ring).unwrap();
    let parts = checkpoint.manifest.parts.iter();
    let table = parts
        .filter(|part| part.name.ends_with(".sst"))
        .max_by_key(|part| part.size);
    let copy = scratch.path().read_dir().unwrap().next().unwrap().unwrap().path();
    let path = copy.join("db").join(&table.unwrap().name);
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[100] ^= 1;
    // The file is a hard link to a file of the running replica.
    std::fs::remove_file(&path).unwrap();
    std::fs::write(&path, bytes).unwrap();
    let mut file = Vec::new();
    checkpoint.write(&mut |piece| file.write_all(&piece)).unwrap();

    let reader = Reader::new(&file[..]).unwrap();
    let db = scratch.path().join("restored");
    let unpacked = copy::Database::unpack(Path::new("b"), reader, &ring, &db, &mut |_| {});
    let message = unpacked.err().unwrap().to_string();
    assert!(
        message.starts_with("E9124") && message.contains("checksum"),
        "{message}"
    );
}

#[tokio::test]
async fn failure_to_delete_old_backups_does_not_trigger_extra_backups() {
    for level in [4, 5] {
        let mut cluster = Cluster::with(level, false).await;
        cluster.store.state().failing = vec![(Method::DELETE, 403)];
        cluster.back_up().await;
        assert!(
            cluster
                .back_up()
                .await
                .failure
                .contains("older files were not deleted")
        );
        cluster.store.state().requests.clear();
        cluster.after(RETRY + 1).await;
        assert!(!cluster.store.state().requests.contains(&Method::PUT));
        cluster.after(DAY).await;
        assert_eq!(cluster.store.keys().len(), 3);
        if level == 5 {
            cluster.store.state().failing.clear();
            cluster.runner.unfinished.as_mut().unwrap().failed_at = 0;
            assert_eq!(cluster.after(0).await.failure, "");
            assert_eq!(cluster.store.keys().len(), 1);
        }
    }
}

#[tokio::test]
async fn backup_schedule_with_an_unwritable_target_is_rejected_unless_forced() {
    type Change = fn(&mut BackupSchedule, &mut SetBackupScheduleRequest);
    let mut cluster = Cluster::new().await;
    let working = cluster.back_up().await;
    let missing: Change = |it, request| {
        (it.target, it.s3_endpoint) = ("/nonexistent/palyrq".to_owned(), String::new());
        request.s3_secret_key.clear();
    };
    let mistakes: [(Change, &str); 7] = [
        (missing, "E1402"),
        (|it, _| it.target = "s3://other/p".to_owned(), "E1402"),
        (
            |_, request| request.s3_session_token = "wrong".to_owned(),
            "E1402",
        ),
        (|it, _| it.s3_endpoint += "/bucket", "E1014"),
        (|it, _| it.target += "/../q", "E1014"),
        (|it, _| it.s3_region = "eu west".to_owned(), "E1014"),
        (|it, _| it.s3_ca = "no PEM".to_owned(), "E1014"),
    ];
    for (mistake, code) in mistakes {
        let error = cluster.set(mistake).await.unwrap_err();
        assert_eq!(error.code(), code, "{error}");
        assert_eq!(cluster.runner.known(), working);
    }
    cluster.store.state().session_token = Some("temporary");
    let temporary: Change = |_, request| request.s3_session_token = "temporary".to_owned();
    cluster.set(temporary).await.unwrap();
    assert_eq!(cluster.after(0).await.failure, "");
    let forced = |it: &mut _, request: &mut SetBackupScheduleRequest| {
        missing(it, request);
        request.force = true;
    };
    cluster.set(forced).await.unwrap();
    assert!(cluster.after(0).await.failure.contains("does not exist"));
}

#[tokio::test]
async fn lowering_the_retention_count_frees_space_in_a_full_backup_store() {
    let mut cluster = Cluster::new().await;
    cluster.store.state().capacity = Some(2);
    for _ in 0..3 {
        cluster.set(|it, _| it.keep = 2).await.unwrap();
        cluster.after(0).await;
    }
    assert!(cluster.runner.known().failure.contains("StorageFull"));
    assert_eq!(cluster.store.keys().len(), 2);
    assert_eq!(cluster.back_up().await.failure, "");
}

#[tokio::test]
async fn last_backup_with_an_exported_kek_is_kept_until_the_new_kek_is_exported() {
    let mut cluster = Cluster::new().await;
    let control = cluster.fixture.control.clone();
    assert!(!cluster.warns_of_the_key().await);
    cluster.back_up().await;
    assert!(cluster.warns_of_the_key().await);
    control
        .export_kek(&cluster.admin, Default::default())
        .await
        .unwrap();
    cluster.until(|view| !vault::keks(view).exported.is_empty()).await;
    assert!(!cluster.warns_of_the_key().await);

    let readable = cluster.store.keys().remove(0);
    control
        .begin_rekey(&cluster.admin, Default::default())
        .await
        .unwrap();
    cluster.until(|view| !vault::keks(view).stored.is_empty()).await;
    control
        .advance_rekey(&cluster.admin, Default::default())
        .await
        .unwrap();
    assert_eq!(cluster.back_up().await.failure, "");
    assert!(cluster.warns_of_the_key().await);
    assert!(cluster.store.keys().contains(&readable));
    control
        .export_kek(&cluster.admin, Default::default())
        .await
        .unwrap();
    cluster.back_up().await;
    assert!(!cluster.warns_of_the_key().await && cluster.store.keys().len() == 1);

    let mut with_command = Cluster::with(limits::FEATURE_LEVEL, true).await;
    with_command.back_up().await;
    assert!(!with_command.warns_of_the_key().await);
}

#[tokio::test]
async fn backup_excludes_raft_log() {
    let cluster = Cluster::new().await;
    let replica = &cluster.fixture.replica;
    let mut noise = vec![0; 200_000];
    palyra_platform::fill_random(&mut noise);
    let refused = Record {
        failure: hex::encode(noise),
        ..Record::default()
    };
    let id = Id::from_bytes(palyra_platform::new_ulid_bytes());
    let committed = replica
        .propose(Envelope::new(id, Actor::Replica { id: 1 }, refused))
        .await;
    committed.unwrap().reply.unwrap_err();
    let ring = cluster.fixture.control.prepare_backup().await.unwrap();
    let size = Checkpoint::take(cluster.dir.path(), replica.clone(), &ring)
        .unwrap()
        .size();
    assert!(size < 100_000, "{size}");
}

#[test]
fn backup_error_for_a_full_disk_shows_the_free_space_or_inodes() {
    for (available_bytes, available_inodes, numbers) in [
        (200 << 20, 1_000, "200.0 MiB free, and 256.0 MiB"),
        (900 << 20, 3, "3 of 1000 inodes"),
    ] {
        let disk = DiskReport {
            available_bytes,
            available_inodes,
            inodes: 1_000,
            ..DiskReport::default()
        };
        let error = save::error_of(&copy::fits(Path::new("r1"), disk, 0).unwrap_err());
        assert!(error.code() == "E9113" && error.is_retryable());
        assert!(error.to_string().contains(numbers), "{error}");
    }
}
