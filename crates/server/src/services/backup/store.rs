//! [`Store`] is the destination of scheduled backups: a directory or an S3 bucket.
//!
//! Only files that this cluster's schedule created are ever deleted. When a damaged backup is renamed, the original is
//! deleted only after the copy is stored.

mod directory;

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use palyra_backup::Manifest;
use palyra_backup::archive::{self, Listing, Span};
use palyra_control::Versions;
use palyra_host::files::{self, Folder, Mode};
use palyra_pki::{Keyring, Purpose};
use palyra_state::backup::Schedule;
use tokio::task::spawn_blocking;

use super::copy;
use super::s3::{Bucket, Settings};

const SUFFIX: &str = ".backup";
/// The start of the name of a segment or a blob that is being written.
const TEMPORARY: &str = ".palyra-partial-";
/// A temporary file that has not changed for this long has no writer.
const LEFTOVER_AGE: Duration = Duration::from_secs(24 * 3600);
/// The name of the write-test file. It is fixed, so a store that rejects deletions keeps only one such file.
const PROBE: &str = "palyra-write-test";
/// Pruning gives up after this many failed deletions. A few are tolerated, so that locked files do not block it.
const PRUNE_FAILURES: usize = 8;

pub(super) enum Store {
    Directory(PathBuf),
    /// A bucket, and a prefix that is empty or ends with a slash.
    Bucket(Box<Bucket>, String),
}

/// Returns a backup's file name.
pub(super) fn name_of(manifest: &Manifest) -> String {
    archive::backup_name(&manifest.cluster_id, manifest.index)
}

/// Returns the name for a backup that is being written or has failed its test restore. There is one such name per
/// replica, so failed backups neither fill the store nor count towards `keep`.
pub(super) fn untried_name(manifest: &Manifest, replica: u64) -> String {
    format!("palyra-{}-untried-{replica}{SUFFIX}", manifest.cluster_id)
}

/// The retention policy for a cluster's backup files.
pub(super) struct Retention {
    pub(super) cluster_id: String,
    /// The number of newest files to keep. 0 keeps all files.
    pub(super) keep: usize,
    /// The newest file with a log index below this value is also kept.
    pub(super) spare_before: u64,
}

/// The effect of a [`Retention`] on the files in a store. Each list starts with the oldest file.
#[derive(Default)]
pub(super) struct Pruning {
    /// The files to delete.
    pub(super) surplus: Vec<String>,
    /// The files that are kept because they are the newest.
    pub(super) newest: Vec<String>,
    /// The segments of the log archive that no kept backup needs.
    segments: Vec<String>,
}

impl Pruning {
    /// Keeps the file `name` in any case.
    pub(super) fn spare(&mut self, name: &str) {
        if self.surplus.iter().any(|other| other == name) {
            self.segments.clear();
        }
        self.surplus.retain(|other| other != name);
    }
}

impl Retention {
    /// Decides which of the files `names` are deleted.
    fn plan(&self, names: Vec<String>) -> Pruning {
        let Listing {
            mut backups,
            mut segments,
            ..
        } = Listing::new(&self.cluster_id, &names);
        let spared = backups.iter().copied().rfind(|index| *index < self.spare_before);
        let newest = backups.split_off(backups.len().saturating_sub(self.keep));
        backups.retain(|index| Some(*index) != spared);
        // The spared backup keeps the segments up to the rekey, which have the same key.
        let is_spared =
            |span: &Span| spared.is_some_and(|index| span.last >= index && span.first < self.spare_before);
        segments.retain(|span| newest.first().is_some_and(|oldest| span.last < *oldest) && !is_spared(span));
        let name = |index| archive::backup_name(&self.cluster_id, index);
        Pruning {
            surplus: backups.into_iter().map(name).collect(),
            newest: newest.into_iter().map(name).collect(),
            segments: segments.iter().map(|span| span.name(&self.cluster_id)).collect(),
        }
    }
}

/// Returns whether `dir` is on a systemd `PrivateTmp` mount. `mountinfo` is the content of `/proc/self/mountinfo`.
fn is_private_tmp(mountinfo: &str, dir: &Path) -> bool {
    let mounts = mountinfo.lines().filter_map(|line| {
        let mut fields = line.split(' ').skip(3);
        fields.next().zip(fields.next())
    });
    let innermost = mounts
        .filter(|(_, point)| dir.starts_with(point))
        .max_by_key(|(_, point)| point.len());
    innermost.is_some_and(|(root, _)| root.contains("/systemd-private-"))
}

/// The error for a target directory that cannot be used. Under systemd, the usual cause is the unit's sandbox.
pub(super) fn unusable(dir: &Path, error: &io::Error) -> anyhow::Error {
    let dir = dir.display();
    let text = match error.kind() {
        io::ErrorKind::NotFound => format!("the directory {dir} does not exist; create it"),
        _ => format!("cannot write to {dir}: {error}"),
    };
    let may_be_hidden = matches!(
        error.kind(),
        io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied
    );
    let is_service = std::env::var_os("INVOCATION_ID").is_some();
    if error.kind() == io::ErrorKind::ReadOnlyFilesystem || (may_be_hidden && is_service) {
        return anyhow!(
            "{text}; the systemd unit can write only to /var/backups/palyra: add ReadWritePaths={dir} with \
             `systemctl edit palyrad@`, and restart it"
        );
    }
    anyhow!(text)
}

/// Creates the file `name` of `size` bytes in `dir` durably, whole or not at all. It blocks.
pub(super) fn write_file(
    dir: &Path,
    name: &str,
    size: u64,
    fill: impl FnOnce(&mut File) -> io::Result<()>,
) -> Result<()> {
    copy::check_room(dir, size)?;
    // A former leader may be writing the same file, so the temporary name is random.
    let temporary = dir.join(format!("{TEMPORARY}{:016x}", palyra_platform::random_u64()));
    let written = files::create_new(&temporary, Mode::Secret, Folder::Data).and_then(|mut file| {
        fill(&mut file)?;
        file.sync_all()?;
        std::fs::rename(&temporary, dir.join(name))?;
        File::open(dir)?.sync_all()
    });
    written.map_err(|error| {
        let _ = std::fs::remove_file(&temporary);
        match error.kind() {
            io::ErrorKind::InvalidData => error.into(),
            _ => unusable(dir, &error),
        }
    })
}

impl Store {
    /// Creates the store from the schedule's target, without contacting it.
    pub(super) fn new(schedule: &Schedule, ring: &Keyring) -> Result<Store> {
        let Some((bucket, prefix)) = schedule.bucket() else {
            return Ok(Store::Directory(schedule.target.clone().into()));
        };
        let open = |blob: &[u8]| match blob {
            [] => Ok(Vec::new().into()),
            blob => ring.open(Purpose::StoreKey, &[], blob),
        };
        let (secret, token) = (
            open(&schedule.s3_secret_sealed)?,
            open(&schedule.s3_token_sealed)?,
        );
        Store::in_bucket(
            prefix,
            Settings {
                endpoint: &schedule.s3_endpoint,
                region: &schedule.s3_region,
                bucket,
                access_key: &schedule.s3_access_key,
                secret_key: str::from_utf8(&secret)?,
                session_token: str::from_utf8(&token)?,
                virtual_host: schedule.s3_virtual_host,
                ca: &schedule.s3_ca,
            },
        )
    }

    /// The store below `prefix` in a bucket.
    pub(super) fn in_bucket(prefix: &str, settings: Settings<'_>) -> Result<Store> {
        let bucket = Bucket::new(settings)?;
        if !prefix.is_empty() {
            bucket.path(prefix)?;
        }
        Ok(Store::Bucket(
            Box::new(bucket),
            format!("{prefix}/").trim_start_matches('/').to_owned(),
        ))
    }

    /// Like [`Store::new`], but also checks that a target directory exists and will survive a restart.
    pub(super) async fn open(schedule: &Schedule, ring: &Keyring) -> Result<Store> {
        let store = Store::new(schedule, ring)?;
        if let Store::Directory(dir) = &store {
            // A missing directory is not created, because it may be a disk that is not mounted.
            let real = tokio::fs::canonicalize(dir.join(".")).await;
            let mounts = tokio::fs::read_to_string("/proc/self/mountinfo").await;
            ensure!(
                !is_private_tmp(&mounts.unwrap_or_default(), real.as_ref().unwrap_or(dir)),
                "systemd deletes {} when the service stops (PrivateTmp); use /var/backups/palyra",
                dir.display()
            );
            let real = real.map_err(|error| unusable(dir, &error))?;
            let is_scratch = |dir: &Path| dir.ends_with(super::SCRATCH) && dir.with_file_name("db").is_dir();
            ensure!(
                !real.ancestors().any(is_scratch),
                "the replica empties {} at each start; choose a directory outside of its data directory",
                super::SCRATCH
            );
        }
        Ok(store)
    }

    /// Tests write access by writing a small file. Needs no read or delete permission, just as writing a backup does
    /// not.
    pub(super) async fn probe(self) -> Result<()> {
        const TEXT: &[u8] =
            b"Palyra has tested whether it can write backups here. This file can be deleted.\n";
        match self {
            Store::Directory(dir) => {
                copy::check_room(&dir, 0)?;
                let written = tokio::fs::write(dir.join(PROBE), TEXT).await;
                let _ = tokio::fs::remove_file(dir.join(PROBE)).await;
                written.map_err(|error| unusable(&dir, &error))
            }
            Store::Bucket(mut bucket, prefix) => {
                bucket.hurry();
                bucket.put_bytes(&format!("{prefix}{PROBE}"), TEXT.into()).await?;
                tokio::spawn(async move { bucket.delete(&format!("{prefix}{PROBE}")).await });
                Ok(())
            }
        }
    }

    /// Returns whether a write failed because the store is full. S3 has no standard code, so this matches known texts.
    pub(super) fn is_full(&self, error: &anyhow::Error) -> bool {
        let signs: &[&str] = match self {
            Store::Directory(_) => &[
                "free some space",
                "inodes free",
                "no space left",
                "quota exceeded",
            ],
            Store::Bucket(..) => &[
                "storagefull",
                "insufficient storage",
                "quotaexceeded",
                "cap exceeded",
            ],
        };
        let text = format!("{error:#}").to_lowercase();
        signs.iter().any(|sign| text.contains(sign))
    }

    /// Returns the local directory to which a new backup is written.
    pub(super) fn folder<'a>(&'a self, scratch: &'a Path) -> &'a Path {
        match self {
            Store::Directory(folder) => folder,
            Store::Bucket(..) => scratch,
        }
    }

    /// Uploads a file from [`Store::folder`]. Does nothing for a directory store, where the file is already in place.
    pub(super) async fn put(&self, name: &str, file: &Path) -> Result<()> {
        match self {
            Store::Directory(_) => Ok(()),
            Store::Bucket(bucket, prefix) => bucket.put(&format!("{prefix}{name}"), file).await,
        }
    }

    /// Returns the path of a stored file of `size` bytes, after downloading it to `scratch` if necessary.
    pub(super) async fn get(&self, name: &str, size: u64, scratch: &Path) -> Result<PathBuf> {
        match self {
            Store::Directory(dir) => Ok(dir.join(name)),
            Store::Bucket(bucket, prefix) => {
                copy::check_room(scratch, size)?;
                let file = scratch.join("download");
                bucket.get(&format!("{prefix}{name}"), &file).await?;
                Ok(file)
            }
        }
    }

    /// Renames a stored file to `aside`. For a bucket, uploads the local file `copy` and deletes the original.
    pub(super) async fn set_aside(&self, name: &str, copy: &Path, aside: &str) -> Result<()> {
        match self {
            Store::Directory(dir) => Ok(tokio::fs::rename(dir.join(name), dir.join(aside)).await?),
            Store::Bucket(..) => {
                self.put(aside, copy).await?;
                self.delete(name).await
            }
        }
    }

    /// Lists the files, and decides which of them `retention` keeps.
    pub(super) async fn plan_pruning(&self, retention: &Retention) -> Result<Pruning> {
        if retention.keep == 0 {
            return Ok(Pruning::default());
        }
        Ok(retention.plan(
            self.list(&archive::name_prefix(&retention.cluster_id), "")
                .await?,
        ))
    }

    /// Deletes the surplus files, and returns their number.
    pub(super) async fn prune(
        &self,
        Pruning {
            surplus, segments, ..
        }: Pruning,
    ) -> Result<usize> {
        let mut errors = Vec::new();
        // Another writer may finish its file at any moment, so a failure here means nothing.
        let _ = self.delete_leftovers().await;
        for name in surplus.iter().chain(&segments) {
            errors.extend(self.delete(name).await.err());
            if errors.len() == PRUNE_FAILURES {
                break;
            }
        }
        errors.into_iter().next().map_or(Ok(surplus.len()), Err)
    }

    /// Lists the cluster's backups and segments that reach `index`.
    pub(super) async fn listing(&self, cluster_id: &str, index: u64) -> Result<Listing> {
        let start = archive::name_start(cluster_id, index);
        let names = self.list(&archive::name_prefix(cluster_id), &start).await?;
        Ok(Listing::new(cluster_id, &names))
    }

    /// Returns the names that begin with `start` and sort after `after`.
    pub(super) async fn list(&self, start: &str, after: &str) -> Result<Vec<String>> {
        Ok(self.versions(start, after).await?.into_keys().collect())
    }

    /// Like [`Store::list`], with the version of each file.
    pub(super) async fn versions(&self, start: &str, after: &str) -> Result<Versions> {
        let is_wanted = {
            let start = start.to_owned();
            let after = after.to_owned();
            move |name: &String| name.starts_with(&start) && *name > after
        };
        match self {
            Store::Directory(dir) => {
                let path = dir.clone();
                let listed = spawn_blocking(move || directory::list(&path, is_wanted)).await?;
                listed.with_context(|| format!("cannot list {}", dir.display()))
            }
            Store::Bucket(bucket, prefix) => {
                let keys = bucket
                    .list_after(&format!("{prefix}{start}"), &format!("{prefix}{after}"))
                    .await?;
                let files = keys
                    .into_iter()
                    .filter_map(|(key, version)| Some((key.strip_prefix(prefix)?.to_owned(), version)));
                Ok(files.filter(|(name, _)| is_wanted(name)).collect())
            }
        }
    }

    /// Returns the version that a listing shows for a file.
    pub(super) async fn version(&self, name: &str) -> Result<String> {
        let missing = || format!("the store does not list {name}");
        match self {
            Store::Directory(dir) => {
                let metadata = tokio::fs::metadata(dir.join(name)).await.with_context(missing)?;
                Ok(directory::version(&metadata))
            }
            Store::Bucket(..) => self.versions(name, "").await?.remove(name).with_context(missing),
        }
    }

    /// Returns a file's bytes. Stops reading once it has `limit` of them.
    pub(super) async fn read(&self, name: &str, limit: usize) -> Result<Vec<u8>> {
        match self {
            Store::Directory(dir) => {
                let path = dir.join(name);
                let reading = spawn_blocking(move || {
                    let mut bytes = Vec::new();
                    let read =
                        File::open(&path).and_then(|file| file.take(limit as u64).read_to_end(&mut bytes));
                    read.with_context(|| format!("cannot read {}", path.display()))?;
                    Ok(bytes)
                });
                reading.await?
            }
            Store::Bucket(bucket, prefix) => bucket.get_start(&format!("{prefix}{name}"), limit).await,
        }
    }

    /// Stores a small file durably, whole or not at all.
    pub(super) async fn write(&self, name: &str, bytes: Vec<u8>) -> Result<()> {
        match self {
            Store::Directory(dir) => {
                let dir = dir.clone();
                let name = name.to_owned();
                let size = bytes.len() as u64;
                spawn_blocking(move || write_file(&dir, &name, size, |file| file.write_all(&bytes))).await?
            }
            Store::Bucket(bucket, prefix) => bucket.put_bytes(&format!("{prefix}{name}"), bytes.into()).await,
        }
    }

    /// Deletes the temporary files that crashes have left in a directory.
    async fn delete_leftovers(&self) -> Result<()> {
        let Store::Directory(dir) = self else {
            return Ok(());
        };
        for name in self.list(TEMPORARY, "").await? {
            let modified = tokio::fs::metadata(dir.join(&name)).await?.modified()?;
            if modified.elapsed().is_ok_and(|age| age > LEFTOVER_AGE) {
                self.delete(&name).await?;
            }
        }
        Ok(())
    }

    pub(super) async fn delete(&self, name: &str) -> Result<()> {
        match self {
            Store::Directory(dir) => tokio::fs::remove_file(dir.join(name))
                .await
                .with_context(|| name.to_owned()),
            Store::Bucket(bucket, prefix) => bucket.delete(&format!("{prefix}{name}")).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn manifest(cluster: &str, index: u64) -> Manifest {
        Manifest {
            cluster_id: cluster.to_owned(),
            index,
            ..Manifest::default()
        }
    }

    fn name(cluster: &str, index: u64) -> String {
        name_of(&manifest(cluster, index))
    }

    fn keeping(keep: usize, spare_before: u64) -> Retention {
        Retention {
            cluster_id: "A".to_owned(),
            keep,
            spare_before,
        }
    }

    #[tokio::test]
    async fn repeated_failed_test_restores_do_not_evict_a_good_backup() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::Directory(dir.path().to_owned());
        for index in 1..5 {
            let file = dir.path().join(name("A", index));
            std::fs::write(&file, "").unwrap();
            if index > 1 {
                let aside = untried_name(&manifest("A", index), 1);
                store.set_aside(&name("A", index), &file, &aside).await.unwrap();
            }
        }
        let pruning = store.plan_pruning(&keeping(1, 0)).await.unwrap();
        store.prune(pruning).await.unwrap();
        assert!(dir.path().join(name("A", 1)).exists());
        assert_eq!(dir.path().read_dir().unwrap().count(), 2);
    }

    #[tokio::test]
    async fn undeletable_file_does_not_block_pruning_of_newer_files() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join(name("A", 1))).unwrap();
        for index in 2..4 {
            std::fs::write(dir.path().join(name("A", index)), "").unwrap();
        }
        let store = Store::Directory(dir.path().to_owned());
        let pruning = store.plan_pruning(&keeping(1, 0)).await.unwrap();
        store.prune(pruning).await.unwrap_err();
        assert!(!dir.path().join(name("A", 2)).exists());
    }

    #[test]
    fn retention_deletes_only_the_oldest_backups_of_this_cluster() {
        let names = vec![
            name("A", 100),
            name("A", 9),
            name("A", 10),
            name("B", 1),
            name("A", 1) + ".keep",
            "palyra-A-0.backup".to_owned(),
        ];
        assert_eq!(keeping(2, 0).plan(names.clone()).surplus, [name("A", 9)]);
        assert_eq!(keeping(1, 50).plan(names).surplus, [name("A", 9)]);
    }

    #[test]
    fn retention_keeps_the_segments_of_every_kept_backup() {
        let segments =
            [(5, 9), (10, 19), (20, 29), (30, 39)].map(|(first, last)| Span { first, last }.name("A"));
        let names = [&[name("A", 4), name("A", 15), name("A", 35)], &segments[..]].concat();
        assert_eq!(keeping(2, 0).plan(names.clone()).segments, segments[..1]);
        assert_eq!(keeping(1, 0).plan(names.clone()).segments, segments[..3]);
        assert_eq!(keeping(1, 25).plan(names).segments, segments[..1]);
    }

    #[test]
    fn systemd_private_tmp_directories_are_detected() {
        let mounts = "1 0 8:1 / / ro - ext4 /dev/sda1 rw\n\
            2 1 8:1 /tmp/systemd-private-ab-palyrad@r1.service-x/tmp /tmp rw - ext4 /dev/sda1 rw\n\
            3 1 8:1 /var/tmp/systemd-private-ab-palyrad@r1.service-y/tmp /var/tmp rw - ext4 /dev/sda1 rw\n\
            4 2 8:2 / /tmp/disk rw - ext4 /dev/sda2 rw\n";
        let dirs = [
            "/tmp",
            "/var/tmp/b",
            "/tmp/disk/b",
            "/tmpfiles",
            "/var/backups/palyra",
        ];
        let found = dirs.map(|dir| is_private_tmp(mounts, Path::new(dir)));
        assert_eq!(found, [true, true, false, false, false]);
    }

    #[test]
    fn error_for_a_read_only_directory_suggests_the_systemd_setting() {
        let error = unusable(Path::new("/srv/b"), &io::ErrorKind::ReadOnlyFilesystem.into());
        assert!(error.to_string().contains("ReadWritePaths=/srv/b"), "{error}");
    }
}
