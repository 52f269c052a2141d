//! Damaged data directories: a changed byte, a full disk, a lost database, and data written by a newer release.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

use palyra_tests::cluster::Cluster;
use palyra_tests::node::identity;

use crate::dispatch::{invoke, request, working_node};
use crate::faults::caught_up;

pub(crate) fn copy_folder(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-a").arg(from).arg(to).status().unwrap();
    assert!(copied.success());
}

/// Flips one bit of the first occurrence of `text` in the database files. Returns whether it was found.
fn change_a_byte(db: &Path, text: &str) -> bool {
    let mut files: Vec<PathBuf> = std::fs::read_dir(db)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    files.sort();
    for file in files.iter().filter(|file| file.is_file()) {
        let mut bytes = std::fs::read(file).unwrap();
        let found = bytes
            .windows(text.len())
            .position(|window| window == text.as_bytes());
        if let Some(at) = found {
            bytes[at] ^= 1;
            std::fs::write(file, bytes).unwrap();
            return true;
        }
    }
    false
}

#[tokio::test(flavor = "multi_thread")]
async fn journal_verify_detects_one_changed_byte() {
    let cluster = &mut Cluster::bootstrap(3);
    let (device_id, _) = identity(&cluster.pair_node("remembered").await);
    let reason = "a reason that stands in the journal";
    let _ = cluster
        .palyra(&["device", "revoke", &device_id, "--reason", reason])
        .ok();
    // Stop the replica while its directory is copied, as an auditor would.
    cluster.terminate(1);
    let copy = cluster.path().join("copy");
    copy_folder(Path::new(&cluster.folder(1)), &copy);
    cluster.start_replica(1);
    let verify =
        |cluster: &Cluster| cluster.palyra(&["journal", "verify", "--data-dir", &copy.display().to_string()]);
    let intact = verify(cluster).ok();
    assert!(intact.out.contains("intact"), "{}", intact.out);
    assert!(
        change_a_byte(&copy.join("db"), reason),
        "the reason stands nowhere"
    );
    let broken = verify(cluster);
    assert_eq!(broken.code, 14, "{}{}", broken.out, broken.err);
    let said = format!("{}{}", broken.out, broken.err);
    assert!(said.contains("BROKEN") || said.contains("damaged"), "{said}");
    caught_up(cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn data_directory_of_newer_release_is_rejected() {
    let cluster = &mut Cluster::bootstrap(3);
    cluster.terminate(2);
    let folder = PathBuf::from(cluster.folder(2));
    let format = folder.join("db/FORMAT");
    let text = std::fs::read_to_string(&format).unwrap();
    std::fs::write(&format, text.replace("format ", "format 9")).unwrap();
    let refused = cluster.palyrad(&[
        "run",
        "--config",
        &folder.join("palyrad.toml").display().to_string(),
    ]);
    assert_eq!(refused.code, 5, "{}", refused.err);
    assert!(refused.err.contains("format 9"), "{}", refused.err);
    std::fs::write(&format, text).unwrap();
    cluster.start_replica(2);
    caught_up(cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_without_database_cannot_rejoin() {
    let cluster = &mut Cluster::bootstrap(3);
    cluster.terminate(3);
    let folder = PathBuf::from(cluster.folder(3));
    let aside = cluster.path().join("db-aside");
    std::fs::rename(folder.join("db"), &aside).unwrap();
    let refused = cluster.palyrad(&[
        "run",
        "--config",
        &folder.join("palyrad.toml").display().to_string(),
    ]);
    assert_eq!(refused.code, 7, "{}", refused.err);
    assert!(
        refused.err.contains("db") && refused.err.contains("join"),
        "{}",
        refused.err
    );
    let _ = std::fs::remove_dir_all(folder.join("db"));
    std::fs::rename(&aside, folder.join("db")).unwrap();
    cluster.start_replica(3);
    caught_up(cluster).await;
}

/// A small tmpfs. Dropping the value unmounts it.
struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Returns `None` if this user cannot mount.
    fn mount(at: &Path, size: &str) -> Option<Self> {
        std::fs::create_dir_all(at).unwrap();
        let options = format!("size={size},mode=0700");
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &options, "tmpfs"])
            .arg(at)
            .output();
        mounted
            .is_ok_and(|output| output.status.success())
            .then(|| SmallDisk(at.to_path_buf()))
    }

    /// Fills the file system completely.
    fn fill(&self) {
        let mut ballast = std::fs::File::create(self.0.join("ballast")).unwrap();
        while ballast.write_all(&[7; 4096]).is_ok() {}
    }

    /// Fills the file system until `mib` MiB are left.
    fn leave(&self, mib: u64) {
        let found = nix::sys::statvfs::statvfs(&self.0).unwrap();
        let path = self.0.join("ballast");
        let mut ballast = std::fs::File::options()
            .create(true)
            .append(true)
            .open(path)
            .unwrap();
        let block = vec![7; 1 << 20];
        for _ in mib..(found.blocks_available() * found.fragment_size()) >> 20 {
            ballast.write_all(&block).unwrap();
        }
    }

    fn free(&self) {
        std::fs::remove_file(self.0.join("ballast")).unwrap();
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

/// Waits until replica 3 reports the condition `name`, or stops reporting it if `holds` is false.
async fn condition(cluster: &Cluster, name: &str, holds: bool) {
    cluster
        .becomes(name, |status| {
            let mut third = status
                .replicas
                .iter()
                .filter(|replica| replica.id == 3 && replica.reachable);
            third.any(|replica| replica.conditions.iter().any(|condition| condition == name) == holds)
        })
        .await;
}

/// Replica 3 first warns, then rejects new work but serves reads, and accepts work again once space is free.
async fn fills_up(cluster: &Cluster, disk: &SmallDisk, device_id: &str) {
    disk.leave(30);
    condition(cluster, "DiskLow", true).await;
    // Add to the ballast. A deleted one keeps its space while a process that another test is starting has it open.
    disk.leave(9);
    condition(cluster, "DiskFull", true).await;
    let third = cluster.node_addr(3);
    palyra_tests::cluster::eventually("a refusal of new work", async || {
        let refused = cluster.palyra(&["--endpoint", &third, "--timeout", "1s", "pairing", "code"]);
        refused.err.contains("E1512").then_some(())
    })
    .await;
    cluster.palyra(&["--endpoint", &third, "node", "ls"]).ok();
    disk.free();
    condition(cluster, "DiskFull", false).await;
    assert_eq!(
        invoke(cluster, 3, request(device_id, "echo", "1")).await.state,
        "succeeded"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn full_disk_stops_only_its_replica() {
    let cluster = &mut Cluster::bootstrap(3);
    let folder = PathBuf::from(cluster.folder(3));
    let aside = cluster.path().join("r3-aside");
    cluster.terminate(3);
    std::fs::rename(&folder, &aside).unwrap();
    let Some(disk) = SmallDisk::mount(&folder, "256m") else {
        palyra_tests::skip("this user cannot mount a tmpfs");
        std::fs::remove_dir(&folder).unwrap();
        std::fs::rename(&aside, &folder).unwrap();
        cluster.start_replica(3);
        return caught_up(cluster).await;
    };
    copy_folder(&aside.join("."), &folder);
    cluster.start_replica(3);
    caught_up(cluster).await;
    let (_dir, device_id, _agent) = working_node(cluster, "cramped").await;
    fills_up(cluster, &disk, &device_id).await;
    disk.fill();
    let payload = format!("\"{}\"", "x".repeat(100 * 1024));
    let ended = loop {
        // The other two replicas are a majority, so every job succeeds.
        let done = invoke(cluster, 1, request(&device_id, "echo", &payload)).await;
        assert_eq!(done.state, "succeeded", "{done:?}");
        if let Some(ended) = cluster.ended(3) {
            break ended;
        }
    };
    assert!(!ended.success());
    let said = cluster.log(3);
    assert!(said.contains("no space"), "{said}");
    disk.free();
    cluster.start_replica(3);
    caught_up(cluster).await;
    let verified = cluster.palyra(&["--endpoint", &cluster.node_addr(3), "journal", "verify"]);
    assert_eq!(verified.code, 0, "{}{}", verified.out, verified.err);
    let done = invoke(cluster, 3, request(&device_id, "echo", "1")).await;
    assert_eq!(done.state, "succeeded");
    cluster.terminate(3);
    drop(disk);
    std::fs::remove_dir(&folder).unwrap();
}
