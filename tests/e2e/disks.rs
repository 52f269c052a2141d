//! Temporary disk faults: not mounted yet, full at startup, or hanging. The replica must let a supervisor restart it,
//! and must not report its data directory as damaged.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;

use palyra_tests::cluster::{Answer, Cluster, eventually};

use crate::dispatch::{invoke, request, working_node};
use crate::faults::caught_up;

/// A loop-mounted file system that can be filled and frozen. Dropping the value unmounts it.
pub(crate) struct Disk {
    at: PathBuf,
    is_frozen: bool,
}

impl Disk {
    /// Returns `None` if this user cannot mount.
    pub(crate) fn mount(at: &Path) -> Option<Disk> {
        let image = at.with_extension("image");
        std::fs::File::create(&image).unwrap().set_len(192 << 20).unwrap();
        let run = |command: &mut Command| command.output().is_ok_and(|output| output.status.success());
        let formatted = run(Command::new("mkfs.ext4").args(["-q", "-m", "0"]).arg(&image));
        let mounted = formatted && run(Command::new("mount").args(["-o", "loop"]).arg(&image).arg(at));
        std::fs::remove_file(&image).unwrap();
        mounted.then(|| Disk {
            at: at.to_owned(),
            is_frozen: false,
        })
    }

    /// Fills the file system completely.
    fn fill(&self) {
        let mut ballast = std::fs::File::create(self.at.join("ballast")).unwrap();
        for block in [1 << 20, 4096, 1] {
            let block = vec![7; block];
            while ballast.write_all(&block).is_ok() {}
        }
    }

    /// Freezes the file system, so that all writes block.
    pub(crate) fn freeze(&mut self) {
        self.is_frozen = true;
        let frozen = Command::new("fsfreeze").arg("-f").arg(&self.at).status().unwrap();
        assert!(frozen.success());
    }

    pub(crate) fn thaw(&mut self) {
        self.is_frozen = false;
        let _ = Command::new("fsfreeze").arg("-u").arg(&self.at).status();
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        if self.is_frozen {
            self.thaw();
        }
        let _ = Command::new("umount").arg("-l").arg(&self.at).status();
    }
}

/// Copies the contents of a directory.
fn copy(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-a").arg(from.join(".")).arg(to).status();
    assert!(copied.unwrap().success());
}

fn start(cluster: &Cluster, folder: &Path) -> Answer {
    cluster.palyrad(&[
        "run",
        "--config",
        &folder.join("palyrad.toml").display().to_string(),
    ])
}

/// Returns the HTTP response for `path` on a replica's metrics port.
pub(crate) fn page(cluster: &Cluster, id: u64, path: &str) -> String {
    let mut stream = TcpStream::connect(("127.0.0.1", cluster.port(id, 5))).unwrap();
    write!(stream, "GET {path} HTTP/1.0\r\n\r\n").unwrap();
    let mut said = String::new();
    stream.read_to_string(&mut said).unwrap();
    said
}

#[tokio::test(flavor = "multi_thread")]
async fn temporary_disk_fault_is_not_reported_as_damage() {
    let cluster = &mut Cluster::bootstrap(3);
    cluster.terminate(3);
    let folder = PathBuf::from(cluster.folder(3));
    let aside = cluster.path().join("r3-aside");
    std::fs::rename(&folder, &aside).unwrap();
    std::fs::create_dir(&folder).unwrap();
    let absent = start(cluster, &folder);
    assert_eq!(absent.code, 75, "{}", absent.err);
    assert!(
        absent.err.contains("E9115") && absent.err.contains("mounted"),
        "{}",
        absent.err
    );
    let left = std::fs::read_dir(&folder).unwrap().count();
    assert_eq!(left, 0, "nothing is written below a mount point");

    if let Some(mut disk) = Disk::mount(&folder) {
        copy(&aside, &folder);
        full_at_the_start(cluster, &disk);
        hangs(cluster, &mut disk).await;
        cluster.terminate(3);
        // Keep the current data, not the earlier copy: a replica must not lose writes that it has acknowledged.
        std::fs::remove_dir_all(&aside).unwrap();
        std::fs::create_dir(&aside).unwrap();
        copy(&folder, &aside);
    } else {
        palyra_tests::skip("this user cannot mount a disk image");
    }
    std::fs::remove_dir(&folder).unwrap();
    std::fs::rename(&aside, &folder).unwrap();
    cluster.start_replica(3);
    caught_up(cluster).await;
}

fn full_at_the_start(cluster: &mut Cluster, disk: &Disk) {
    disk.fill();
    let full = start(cluster, &disk.at);
    assert_eq!(full.code, 75, "{}", full.err);
    assert!(
        full.err.contains("E9113") && full.err.contains("space"),
        "{}",
        full.err
    );
    assert!(!full.err.contains("damaged"), "{}", full.err);
    std::fs::remove_file(disk.at.join("ballast")).unwrap();
}

async fn hangs(cluster: &mut Cluster, disk: &mut Disk) {
    cluster.start_replica(3);
    caught_up(cluster).await;
    let (_dir, device_id, _agent) = working_node(cluster, "unmoved").await;
    disk.freeze();
    let done = invoke(cluster, 1, request(&device_id, "echo", "1")).await;
    assert_eq!(done.state, "succeeded", "the majority goes on: {done:?}");
    let trouble = "the disk is not responding";
    eventually("a replica that is not ready", async || {
        page(cluster, 3, "/health/ready").contains(trouble).then_some(())
    })
    .await;
    let metrics = page(cluster, 3, "/metrics");
    let stalled = metrics
        .lines()
        .find_map(|line| line.strip_prefix("palyra_disk_stalled_seconds "));
    assert!(stalled.unwrap().parse::<u32>().unwrap() > 0, "{metrics}");
    eventually("a line in the log", async || {
        cluster.log(3).contains(trouble).then_some(())
    })
    .await;
    disk.thaw();
    caught_up(cluster).await;
    eventually("a replica that is ready", async || {
        page(cluster, 3, "/health/ready").contains("200 OK").then_some(())
    })
    .await;
}
