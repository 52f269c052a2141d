//! Operator credentials: copied ones, and the loss and recovery of the last admin's.

use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use palyra_tests::cluster::{Answer, Cluster, binary, eventually};

use crate::disks::page;

/// An operator's `PALYRA_HOME`.
struct Home(PathBuf);

impl Home {
    fn new(cluster: &Cluster, name: &str) -> Home {
        Home(cluster.path().join(name))
    }

    fn palyra(&self, arguments: &[&str]) -> Answer {
        let mut command = Command::new(binary("palyra"));
        run(command.args(arguments).env("PALYRA_HOME", &self.0))
    }
}

fn run(command: &mut Command) -> Answer {
    let output = command.output().unwrap();
    Answer {
        code: output.status.code().unwrap(),
        out: String::from_utf8(output.stdout).unwrap(),
        err: String::from_utf8(output.stderr).unwrap(),
    }
}

fn private(path: &Path, bytes: &[u8]) {
    std::fs::write(path, bytes).unwrap();
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600)).unwrap();
}

/// A credential that is copied to two machines works on both until it expires, even with a BOM and CRLF line ends.
#[tokio::test(flavor = "multi_thread")]
async fn copied_credential_works_on_both_machines() {
    let cluster = &mut Cluster::bootstrap(3);
    let out = cluster.path().join("robot.json");
    let path = out.display().to_string();
    let add = [
        "operator", "add", "robot", "--role", "operator", "--ttl", "36s", "--out", &path,
    ];
    let _ = cluster.palyra(&add).ok();
    let (first, second) = (Home::new(cluster, "robot-1"), Home::new(cluster, "robot-2"));
    let take = ["context", "add", "robot", "--credential", &path];
    let told = first.palyra(&take).ok();
    assert!(told.out.contains("renew it manually"), "{}", told.out);
    let text = std::fs::read_to_string(&out).unwrap().replace('\n', "\r\n");
    private(&out, format!("\u{feff}{text}").as_bytes());
    let _ = second.palyra(&take).ok();
    eventually("the last third of its life", async || {
        let said = first.palyra(&["whoami"]).ok();
        assert!(!said.err.contains("was renewed"), "{}", said.err);
        said.err.contains("not renewed automatically").then_some(())
    })
    .await;
    for home in [&second, &first] {
        let _ = home.palyra(&["node", "ls"]).ok();
    }
    // A manual renewal issues a credential to this machine only, and the other copy stops working.
    let _ = first.palyra(&["operator", "renew", "--ttl", "1h"]).ok();
    let refused = second.palyra(&["node", "ls"]);
    assert!(refused.err.contains("E0312"), "{}", refused.err);
    let said = first.palyra(&["whoami"]).ok();
    assert!(!said.err.contains("not renewed automatically"), "{}", said.err);
    let _ = cluster.palyra(&["operator", "remove", "robot"]).ok();
}

#[test]
fn removing_last_admin_context_needs_confirmation() {
    let cluster = Cluster::bootstrap(1);
    let _ = cluster.palyra(&["whoami"]).ok();
    let refused = cluster.palyra(&["context", "rm", "local"]);
    assert_eq!(refused.code, 2, "{}", refused.out);
    assert!(
        refused.err.contains("last admin with a working"),
        "{}",
        refused.err
    );
    assert!(
        refused.err.contains("palyra context rm local --yes"),
        "{}",
        refused.err
    );
    let credential = cluster.operator_home().join("credentials/local.json");
    let take = [
        "context",
        "add",
        "spare",
        "--credential",
        &credential.display().to_string(),
    ];
    let _ = cluster.palyra(&take).ok();
    let _ = cluster.palyra(&["context", "rm", "spare"]).ok();
    let _ = cluster.palyra(&["context", "rm", "local", "--yes"]).ok();
    assert!(!credential.exists());
}

fn set_mode(path: &Path, mode: u32) {
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap();
}

/// After the last admin's credential is lost, access to a replica's data directory is enough to add an admin.
#[tokio::test(flavor = "multi_thread")]
async fn admin_recover_issues_credential_on_replica_host() {
    let mut cluster = Cluster::bootstrap(3);
    cluster
        .becomes("three voters of today's level", |status| {
            status.voters == 3 && status.feature_level >= 4
        })
        .await;
    let metrics = page(&cluster, 2, "/metrics");
    let name = "palyra_admin_access_seconds ";
    let left = metrics.lines().find_map(|line| line.strip_prefix(name));
    assert!(left.unwrap().parse::<u64>().unwrap() > 0, "{metrics}");
    let _ = cluster.palyra(&["context", "rm", "local", "--yes"]).ok();
    let out = cluster.path().join("new.json");
    let path = out.display().to_string();
    let folder = cluster.folder(2);
    let recover = |more: &[&str]| {
        let mut words = vec!["admin-recover", "--data-dir", &folder, "--out", &path];
        words.extend(more);
        cluster.palyrad(&words)
    };

    std::fs::write(&out, "mine").unwrap();
    let refused = recover(&[]);
    assert_eq!(refused.code, 7, "{}", refused.err);
    assert!(refused.err.contains("--out FILE"), "{}", refused.err);
    assert_eq!(std::fs::read_to_string(&out).unwrap(), "mine");
    std::fs::remove_file(&out).unwrap();
    let taken = recover(&["--name", "admin"]);
    assert_eq!(taken.code, 7, "{}", taken.err);
    assert!(taken.err.contains("E0202"), "{}", taken.err);
    assert!(!out.exists(), "nothing is left of what was refused");

    let told = recover(&[]).ok();
    assert!(told.out.contains("palyra context add recovered"), "{}", told.out);
    assert_eq!(out.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    let home = Home::new(&cluster, "rescuer");
    let _ = home
        .palyra(&["context", "add", "recovered", "--credential", &path])
        .ok();
    assert_eq!(home.palyra(&["whoami", "-o", "json"]).ok().field("role"), "admin");
    let rows = home
        .palyra(&["journal", "tail", "--last", "50", "-o", "json"])
        .ok();
    assert!(
        rows.out.contains("access.admin_recovered") && rows.out.contains("asked_by"),
        "{}",
        rows.out
    );
    let _ = home.palyra(&["operator", "remove", "admin"]).ok();

    others_are_not_heard(&cluster, &folder);
    std::fs::remove_file(&out).unwrap();
    a_majority_is_needed(&mut cluster, &folder, &out);
}

fn a_majority_is_needed(cluster: &mut Cluster, folder: &str, out: &Path) {
    let path = out.display().to_string();
    let recover = [
        "admin-recover",
        "--data-dir",
        folder,
        "--out",
        &path,
        "--name",
        "late",
    ];
    for id in [1, 3] {
        cluster.kill(id);
    }
    let alone = cluster.palyrad(&recover);
    assert_eq!(alone.code, 4, "{}", alone.err);
    assert!(alone.err.contains("start a majority"), "{}", alone.err);
    cluster.terminate(2);
    let off = cluster.palyrad(&recover);
    assert_eq!(off.code, 4, "{}", off.err);
    assert!(off.err.contains("no replica is responding in"), "{}", off.err);
    assert!(!out.exists());
}

/// A user other than root or the replica's owner is rejected: by the directory's permissions, and by the replica itself
/// if those were loosened.
fn others_are_not_heard(cluster: &Cluster, folder: &str) {
    if !nix::unistd::geteuid().is_root() {
        palyra_tests::skip("only root can send a request as another user");
        return;
    }
    set_mode(cluster.path(), 0o711);
    let theirs = cluster.path().join("theirs");
    std::fs::create_dir(&theirs).unwrap();
    set_mode(&theirs, 0o777);
    // Other users may not be able to read the build directory.
    let program = theirs.join("palyrad");
    std::fs::copy(binary("palyrad"), &program).unwrap();
    let out = theirs.join("new.json");
    let ask = || {
        let mut command = Command::new(&program);
        command.args(["admin-recover", "--name", "eve", "--data-dir", folder, "--out"]);
        run(command.arg(&out).uid(65_534).gid(65_534).current_dir("/"))
    };
    let refused = ask();
    assert_eq!(refused.code, 7, "{}", refused.err);
    assert!(refused.err.contains("run this as root"), "{}", refused.err);
    let folder = Path::new(folder);
    set_mode(folder, 0o755);
    set_mode(&folder.join("admin.sock"), 0o666);
    let refused = ask();
    assert_eq!(refused.code, 7, "{}", refused.err);
    assert!(
        refused.err.contains("only root and the replica's user"),
        "{}",
        refused.err
    );
    set_mode(folder, 0o700);
}
