//! Where scheduled backups go: a folder, or a bucket.
//!
//! Invariant: only files that this cluster's schedule has named are ever deleted.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use palyra_backup::Manifest;
use palyra_pki::{Keyring, Purpose};
use palyra_state::backup::Schedule;

use super::s3::Bucket;

const SUFFIX: &str = ".backup";
const DIGITS: usize = 20;

pub(super) enum Store {
    Folder(PathBuf),
    /// A bucket, and a prefix that is empty or ends with a slash.
    Bucket(Box<Bucket>, String),
}

/// Names sort by index, which no clock can confuse.
pub(super) fn name_of(manifest: &Manifest) -> String {
    format!(
        "palyra-{}-{:0DIGITS$}{SUFFIX}",
        manifest.cluster_id, manifest.index
    )
}

/// The name of a file that is being written, or whose trial has failed. Each replica has one, so that failures neither
/// fill the store nor count among the backups that are kept.
pub(super) fn untried_name(manifest: &Manifest, replica: u64) -> String {
    format!("palyra-{}-untried-{replica}{SUFFIX}", manifest.cluster_id)
}

/// The cluster's files among `names`, less the newest `keep`.
fn surplus(mut names: Vec<String>, cluster_id: &str, keep: usize) -> Vec<String> {
    let start = format!("palyra-{cluster_id}-");
    names.retain(|name| {
        let index = name
            .strip_prefix(&start)
            .and_then(|rest| rest.strip_suffix(SUFFIX));
        index.is_some_and(|index| index.len() == DIGITS && index.parse::<u64>().is_ok())
    });
    names.sort();
    names.truncate(names.len().saturating_sub(keep));
    names
}

impl Store {
    pub(super) async fn open(schedule: &Schedule, ring: &Keyring) -> Result<Store> {
        let Some((bucket, prefix)) = schedule.bucket() else {
            // A folder that is missing may be a disk that is not mounted.
            let found = tokio::fs::metadata(&schedule.target).await;
            ensure!(
                found.is_ok_and(|found| found.is_dir()),
                "there is no folder {}; make it",
                schedule.target
            );
            return Ok(Store::Folder(schedule.target.clone().into()));
        };
        let secret = ring.open(Purpose::StoreKey, &[], &schedule.s3_secret_sealed)?;
        let bucket = Bucket::new(
            &schedule.s3_endpoint,
            &schedule.s3_region,
            bucket,
            &schedule.s3_access_key,
            str::from_utf8(&secret)?,
        )?;
        Ok(Store::Bucket(
            Box::new(bucket),
            format!("{prefix}/").trim_start_matches('/').to_owned(),
        ))
    }

    /// The folder that a backup is written to first.
    pub(super) fn folder<'a>(&'a self, scratch: &'a Path) -> &'a Path {
        match self {
            Store::Folder(folder) => folder,
            Store::Bucket(..) => scratch,
        }
    }

    /// Moves a file from [`Store::folder`] into the store.
    pub(super) async fn put(&self, name: &str, file: &Path) -> Result<()> {
        if let Store::Bucket(bucket, prefix) = self {
            bucket.put(&format!("{prefix}{name}"), file).await?;
            tokio::fs::remove_file(file).await?;
        }
        Ok(())
    }

    /// Brings a stored file back to [`Store::folder`].
    pub(super) async fn get(&self, name: &str, file: &Path) -> Result<()> {
        match self {
            Store::Folder(_) => Ok(()),
            Store::Bucket(bucket, prefix) => bucket.get(&format!("{prefix}{name}"), file).await,
        }
    }

    /// Gives a stored file, which [`Store::get`] has brought to `file`, the name `aside`.
    pub(super) async fn set_aside(&self, name: &str, file: &Path, aside: &str) -> Result<()> {
        match self {
            Store::Folder(folder) => Ok(tokio::fs::rename(file, folder.join(aside)).await?),
            Store::Bucket(bucket, prefix) => {
                let put = self.put(aside, file).await;
                bucket.delete(&format!("{prefix}{name}")).await.and(put)
            }
        }
    }

    pub(super) async fn prune(&self, cluster_id: &str, keep: usize) -> Result<()> {
        let mut names = Vec::new();
        match self {
            Store::Folder(folder) => {
                let mut entries = tokio::fs::read_dir(folder).await?;
                while let Some(entry) = entries.next_entry().await? {
                    names.extend(entry.file_name().into_string());
                }
                for name in surplus(names, cluster_id, keep) {
                    tokio::fs::remove_file(folder.join(&name)).await.context(name)?;
                }
            }
            Store::Bucket(bucket, prefix) => {
                let keys = bucket.list(&format!("{prefix}palyra-{cluster_id}-")).await?;
                names.extend(
                    keys.iter()
                        .filter_map(|key| key.strip_prefix(prefix))
                        .map(str::to_owned),
                );
                for name in surplus(names, cluster_id, keep) {
                    bucket.delete(&format!("{prefix}{name}")).await?;
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn failed_trials_leave_one_file_and_displace_no_backup() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::Folder(dir.path().to_owned());
        let manifest = |index| Manifest {
            cluster_id: "C".to_owned(),
            index,
            ..Manifest::default()
        };
        for index in 1..5 {
            let name = name_of(&manifest(index));
            let file = dir.path().join(&name);
            std::fs::write(&file, "").unwrap();
            if index > 1 {
                store
                    .set_aside(&name, &file, &untried_name(&manifest(index), 1))
                    .await
                    .unwrap();
            }
        }
        store.prune("C", 1).await.unwrap();
        assert!(dir.path().join(name_of(&manifest(1))).exists());
        assert_eq!(dir.path().read_dir().unwrap().count(), 2);
    }

    #[test]
    fn only_the_oldest_files_of_this_cluster_are_surplus() {
        let name = |cluster: &str, index| {
            name_of(&Manifest {
                cluster_id: cluster.to_owned(),
                index,
                ..Manifest::default()
            })
        };
        let names = vec![
            name("A", 100),
            name("A", 9),
            name("A", 10),
            name("B", 1),
            name("A", 1) + ".keep",
            "palyra-A-0.backup".to_owned(),
        ];
        assert_eq!(surplus(names, "A", 2), [name("A", 9)]);
    }
}
