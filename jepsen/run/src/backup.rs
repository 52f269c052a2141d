//! Saves backups during a run, and afterwards tests that they restore: the check `backup.restores`.
//!
//! A backup counts as good if `palyra backup save` succeeded, or if the status names it as the newest. It restores if
//! the new replica starts, finds its journal intact, and can read every record for a backup of its own.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use palyra_pki::layout;
use palyra_testkit::{Network, Process, process};

use crate::cluster::{Cluster, prefixed};
use crate::nemesis::Evidence;
use crate::record::one_line;
use crate::run::Run;

/// How many of the newest backups are restored. Each takes some seconds.
const RESTORED: usize = 4;
const CALL: Duration = Duration::from_secs(10);
/// Timeout for the restored replica to serve.
const READY: Duration = Duration::from_secs(60);

fn directory(cluster: &Cluster) -> PathBuf {
    cluster.data().join("backups")
}

/// Asks each `damaged` replica for a backup. If none gives one, asks the other replicas, as a client would.
pub(crate) async fn save_despite_damage(cluster: &Cluster, damaged: &[u64], number: u64) -> Evidence {
    let mut seen = Vec::new();
    let mut is_saved = false;
    for id in damaged {
        let saved = save(cluster, *id, number).await;
        is_saved |= saved.is_ok();
        seen.push(match saved {
            Ok(()) => format!("r{id} gave a backup"),
            Err(error) => format!("r{id} gave no backup: {}", one_line(&error)),
        });
    }
    for id in cluster.up().into_iter().filter(|id| !damaged.contains(id)) {
        if !is_saved && save(cluster, id, number).await.is_ok() {
            is_saved = true;
            seen.push(format!("r{id} gave one"));
        }
    }
    Evidence::when(is_saved, seen.join("; "))
}

/// Asks the replica `id` for a backup. Files are ordered by `number`.
async fn save(cluster: &Cluster, id: u64, number: u64) -> Result<()> {
    let directory = directory(cluster);
    std::fs::create_dir_all(&directory)?;
    let file = directory.join(format!("{number:05}-r{id}.backup"));
    let file = file.to_str().context("the path of the backup is not UTF-8")?;
    let endpoint = cluster.node_address(id);
    let arguments = ["backup", "save", file, "--endpoint", &endpoint, "--timeout", "5s"];
    cluster.palyra(&arguments).await.map(drop)
}

/// Restores the newest good backups, if there are any, and records the results. Stops the cluster first, as the guide
/// says, so this must be the last step of a run.
pub(crate) async fn test_restores(run: &Run) -> Result<()> {
    let cluster = &run.cluster;
    let Ok(entries) = std::fs::read_dir(directory(cluster)) else {
        return Ok(());
    };
    let mut files: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
    files.retain(|file| file.extension().is_some_and(|ending| ending == "backup"));
    files.sort_by(|one, two| two.cmp(one));
    files.truncate(RESTORED);
    // A cluster that gives no status has failed `cluster.converges`. Its saved files must restore all the same.
    let status = cluster.client_of_all(CALL)?.status().await.ok();
    let newest = status.and_then(|status| status.backups?.newest);
    let newest = newest.map(|backup| PathBuf::from(backup.location));
    files.extend(newest.filter(|file| !files.contains(file)));
    let members = cluster.replicas();
    for id in &members {
        cluster.halt(*id).await?;
    }
    let mut keys = members.iter().map(|id| cluster.folder(*id).join(layout::KEK));
    let kek = keys
        .find(|key| key.is_file())
        .context("no replica has a key file")?;
    for file in files {
        let name = file.file_name().unwrap_or_default().display();
        let scratch = tempfile::tempdir_in(cluster.data())?;
        let restored = restore(cluster, &file, &kek, scratch.path()).await;
        let result = restored.map(|()| format!("{name} restores"));
        let result = result.with_context(|| format!("{name} counts as good, but does not restore"));
        run.record.probe("backup.restores", None, false, result);
    }
    Ok(())
}

/// Restores `file` into `scratch`, and tests the new replica on loopback.
async fn restore(cluster: &Cluster, file: &Path, kek: &Path, scratch: &Path) -> Result<()> {
    let programs = cluster.programs();
    let palyra = || {
        let mut command = prefixed(&programs.palyra, &[]);
        command.env("PALYRA_HOME", scratch.join("operator"));
        command
    };
    let replica = Network::loopback()?.replica(1, scratch.join("data"));
    let mut command = palyra();
    command
        .args(["backup", "restore"])
        .arg(file)
        .arg("--kek")
        .arg(kek);
    command.args(["--advertise-host", &replica.host]);
    process::run(replica.add_flags(&mut command)).await?;
    let log = cluster.logs().join("restored.log");
    let mut palyrad = prefixed(&programs.palyrad, &[]);
    let (mut restored, ready) = Process::spawn_replica(&mut palyrad, &replica.dir, &log, None)?;
    ready.wait(READY).await?;
    process::run(palyra().args(["journal", "verify"])).await?;
    process::run(
        palyra()
            .args(["backup", "save"])
            .arg(scratch.join("again.backup")),
    )
    .await?;
    restored.kill().await.map(drop)
}
