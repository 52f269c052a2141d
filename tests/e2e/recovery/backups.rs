//! Backup files: pipes and signals, restore drills, schedules to a directory or S3, old formats, and full disks.

use std::process::Command;

use nix::sys::signal::Signal;
use palyra_tests::hands::item;
use palyra_tests::lab::{Lab, wait_for};
use palyra_tests::skip;

use super::as_replica;

#[test]
fn backup_works_through_pipes_and_cleans_up_after_signals() {
    let mut lab = Lab::new(1);
    let backup = |arguments: &str| lab.run(format!("backup {arguments}"));
    backup("save - | cat >piped").ok();
    backup("verify piped").ok();
    backup("inspect - < <(cat piped)").ok();
    backup("verify /dev/stdin < <(cat piped)").ok();
    backup("verify /dev/stdin --kek r1/kek.key <piped").ok();
    backup("restore <(cat piped) --kek r1/kek.key --dry-run").ok();
    backup("inspect <(head -c -100 piped)").exits(14, "E9124*cut off");
    backup("verify <(head -c -100 piped) --kek r1/kek.key").exits(14, "E9124*cut off");
    backup("verify - --kek -").exits(2, "nothing else");

    lab.sh("mkdir saved scratch; mkfifo slow.backup").ok();
    // A frozen replica keeps the command waiting with its temporary file.
    lab.freeze(1);
    for signal in [Signal::SIGTERM, Signal::SIGHUP] {
        let save = "env --default-signal=HUP palyra backup save saved/b.backup --timeout 5m";
        let pid = lab.spawn("save", save);
        wait_for("the temporary file", || lab.sh("ls saved/.palyra-*").code == 0);
        palyra_testkit::process::signal(pid, signal).unwrap();
        wait_for("the command to exit", || lab.exit_code("save").is_some());
        assert_eq!(lab.exit_code("save"), Some(128 + signal as i32));
        assert_eq!(lab.sh("ls -A saved").ok(), "");
    }
    lab.thaw(1);

    // Like Ctrl-C, the signal reaches both palyra and the palyrad that unpacks the file. The pipe stays open.
    let trial =
        "env TMPDIR=\"$PWD/scratch\" setsid palyra backup restore slow.backup --kek r1/kek.key --dry-run";
    let group = lab.spawn("trial", trial);
    let mut pipe = std::fs::File::create(lab.path().join("slow.backup")).unwrap();
    let bytes = std::fs::read(lab.path().join("piped")).unwrap();
    std::io::Write::write_all(&mut pipe, &bytes[..bytes.len() - 100]).unwrap();
    wait_for("unpacked files", || lab.sh("ls -d scratch/palyra-*").code == 0);
    lab.sh(format!("kill -TERM -- -{group}")).ok();
    wait_for("the cleanup", || lab.sh("rmdir scratch").code == 0);
    lab.retry("node ls");
}

#[test]
fn restore_drill_keeps_current_context() {
    let lab = Lab::new(1);
    lab.ok("backup save drill.backup");
    let restore = "backup restore drill.backup --kek r1/kek.key";
    let restored = lab.json(format!("{restore} --data-dir drill --context drill"));
    let contexts = lab.json("context ls");
    assert_eq!(item(&contexts, "name", "local")["current"], true);
    let drill = item(&contexts, "name", "drill");
    assert_eq!(drill["restored_as"], restored["cluster_id"]);
    lab.ok(format!("{restore} --data-dir used --context used --use"));
    assert_eq!(item(&lab.json("context ls"), "name", "used")["current"], true);
    lab.ok("context use local");
    lab.ok("context rm drill --yes");
    lab.ok("context rm used --yes");
}

#[test]
fn scheduled_backups_check_their_target_and_prune_old_files() {
    let lab = Lab::new(3);
    let schedule = |flags: &str| lab.run(format!("backup schedule {flags}"));
    let kept = format!("{}/kept", lab.path().display());
    schedule(&format!("--to '{kept}' --every 1s")).exits(2, "E0906*interval");
    schedule("--to kept").exits(2, "E0906*absolute");
    schedule(&format!("--to '{kept}'")).exits(14, &format!("{kept} does not exist"));
    lab.repeat("cluster status", |status| status.has("E1400"));
    lab.sh("mkdir kept; touch kept/by-hand.backup").ok();
    for _ in 0..3 {
        schedule(&format!("--to '{kept}' --keep 2")).ok();
    }
    assert_eq!(lab.sh("ls kept").ok().lines().count(), 3);
    for id in 1..=3 {
        let mistyped = format!("--to '{kept}-mistyped' --endpoint {}", lab.node_addr(id));
        schedule(&mistyped).exits(14, "E1402");
    }
    let status = lab.json("backup status");
    assert_eq!(status["schedule"]["target"], kept);
    assert_eq!(status["schedule"]["keep"], 2);
    lab.run("doctor").exits(14, "E1403");
    lab.ok("vault kek export --out exported.key");
    assert_eq!(lab.json("backup status")["kek_unexported"], false);
    schedule("--off").ok();
}

/// `curl` with the keys of the test's S3 server.
pub(crate) const S3_CURL: &str = "curl -sf --max-time 30 --noproxy '*' --aws-sigv4 aws:amz:us-east-1:s3 \
    --user palyra:palyra-secret -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD'";

/// Returns the path of SeaweedFS. Installs it only if `PALYRA_INSTALL_TOOLS` is 1.
pub(crate) fn find_seaweedfs(lab: &Lab) -> Option<String> {
    let prefix = lab.sh(r#"echo "${XDG_CACHE_HOME:-$HOME/.cache}/palyra/tools/seaweedfs""#);
    let prefix = prefix.ok();
    let find = || lab.sh(format!("PATH=$PATH:'{prefix}/bin' command -v weed"));
    if find().code != 0 && std::env::var("PALYRA_INSTALL_TOOLS").is_ok_and(|value| value == "1") {
        println!("Installing SeaweedFS from conda-forge into {prefix}");
        let create = "600 micromamba create -q -y -c conda-forge seaweedfs -p".split(' ');
        let _ = Command::new("timeout").args(create).arg(&prefix).status();
    }
    (find().code == 0).then(|| find().ok())
}

/// Starts SeaweedFS on loopback with the bucket `backups`, and returns its URL.
pub(crate) fn start_s3(lab: &mut Lab, weed: &str) -> String {
    let keys = r#"{"identities": [{"name": "palyra", "actions": ["Admin", "Read", "Write", "List"],
        "credentials": [{"accessKey": "palyra", "secretKey": "palyra-secret"}]}]}"#;
    lab.sh(format!("mkdir s3; echo '{keys}' >s3/keys.json")).ok();
    let mut server = format!(
        "'{weed}' -logdir=s3 server -dir=s3 -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false \
         -master.peers=none -s3 -s3.config=s3/keys.json -s3.port.iceberg=0 -volume.max=100 -volume.minFreeSpace=0 \
         -volume.preStopSeconds=0 -s3.localSocket=s3/s3.sock -filer.localSocket=s3/filer.sock"
    );
    for (id, service) in (5..).zip(["s3", "master", "volume", "filer"]) {
        let (http, grpc) = (lab.port(id, 0), lab.port(id, 1));
        server += &format!(" -{service}.port={http} -{service}.port.grpc={grpc}");
    }
    lab.spawn("s3", server);
    let url = format!("http://127.0.0.1:{}", lab.port(5, 0));
    // The port accepts requests before a volume accepts writes.
    let probe = format!(
        "{S3_CURL} -X PUT {url}/backups || true
         {S3_CURL} -X PUT -H 'Content-Type: text/plain' -d probe {url}/backups/probe
         {S3_CURL} -X DELETE {url}/backups/probe"
    );
    wait_for("SeaweedFS", || lab.sh(&probe).code == 0);
    url
}

#[test]
#[ignore = "slow: ./tests/run slow-e2e"]
fn scheduled_backups_go_to_s3() {
    let mut lab = Lab::new(3);
    let Some(weed) = find_seaweedfs(&lab) else {
        return skip("SeaweedFS is not installed; PALYRA_INSTALL_TOOLS=1 installs it with micromamba");
    };
    let url = start_s3(&mut lab, &weed);
    let flags = format!("--to s3://backups/fleet --keep 1 --s3-endpoint {url} --s3-access-key palyra");
    let schedule = |key: &str| format!("AWS_SECRET_ACCESS_KEY={key} palyra backup schedule {flags}");
    lab.sh(schedule("wrong")).exits(14, "SignatureDoesNotMatch");
    for _ in 0..2 {
        lab.sh(schedule("palyra-secret")).ok();
    }
    let listing = lab.sh(format!("{S3_CURL} {url}/backups")).ok();
    assert_eq!(listing.matches("<Key>").count(), 1, "{listing}");
    let status = lab.json("backup status");
    let object = &status["newest"]["location"].as_str().unwrap()["s3://".len()..];
    lab.sh(format!("{S3_CURL} -o fetched {url}/{object}")).ok();
    lab.ok("backup verify fetched --kek r1/kek.key");
    let leaks = lab.sh("grep -rl palyra-secret r1 logs/r?.err || true");
    assert_eq!(leaks.ok(), "");
    lab.ok("backup schedule --off");
}

#[test]
fn golden_backups_and_released_directories_become_clusters() {
    let mut lab = Lab::new(1);
    let files =
        lab.sh(r#"ls "$REPO"/crates/backup/tests/golden/*.backup "$REPO"/tests/released/*/folders.tar.xz"#);
    let flags = format!("--data-dir r1 {} --use", as_replica(&lab, 1));
    for file in files.ok().lines() {
        lab.kill(1);
        lab.sh("rm -rf r1 r2").ok();
        let command = match file.strip_suffix(".backup") {
            Some(stem) => format!("palyra backup restore '{file}' --kek '{stem}.key'"),
            None => format!("tar -xf '{file}' r2; palyra cluster recover r2 --yes"),
        };
        lab.sh(format!("{command} {flags}")).ok();
        lab.start_replica(1);
        lab.retry("node ls");
        lab.ok("journal verify");
        assert!(item(&lab.json("device ls"), "status", "revoked").is_object());
    }
}

/// Tests the Helm chart's entry point. It starts no replica.
#[test]
fn pod_script_restores_and_recovers_under_pod_name() {
    let lab = Lab::new(1);
    let pod = r#"POD_NAME=palyra-0 POD_DOMAIN=pods.test POD_REPLICAS=1 POD_MAINTENANCE=true \
        PALYRAD_LISTEN_HOST=127.0.0.1 PALYRAD_CONFIG="$PWD/pod/data/palyrad.toml" PALYRA_HOME="$PWD/pod/operator" \
        "$REPO/packaging/palyra-pod""#;
    let file = r#""$REPO"/crates/backup/tests/golden/format-1"#;
    let restore = format!("restore - --kek {file}.key <{file}.backup");
    for verb in [&restore, "recover --yes"] {
        let outcome = lab.sh(format!("mkdir -p pod; {pod} {verb}"));
        outcome.exits(0, "palyra-0 at palyra-0.pods.test:7441");
    }
    lab.sh("ls pod/data.fenced/fenced pod/data/palyrad.toml").ok();
}

/// A command prefix that mounts a tmpfs on `small` and copies `r1` there. The next word is the mount options.
const SMALL_DISK: &str = r#"unshare -rm sh -c 'mkdir -p small &&
    mount -t tmpfs -o "$0" tmpfs small && cp -a r1 small/ && exec "$@"'"#;

/// Starts a cluster and stops replica 1. Returns `None` if this machine cannot mount a small disk.
fn lab_for_small_disk() -> Option<Lab> {
    let mut lab = Lab::new(3);
    lab.terminate(1);
    let can_mount = lab.sh(format!("{SMALL_DISK} size=100m true")).code == 0;
    if !can_mount {
        skip("no tmpfs can be mounted here");
    }
    can_mount.then_some(lab)
}

#[test]
#[ignore = "slow: ./tests/run slow-e2e"]
fn replica_with_low_disk_leaves_backups_to_others() {
    for (options, warning, cause) in [
        ("size=250m", "E1511: r1", "E9113*MiB"),
        ("size=2g,nr_inodes=110", "E1514: r1", "E9113*inodes"),
    ] {
        let Some(mut lab) = lab_for_small_disk() else {
            return;
        };
        let run = format!("{SMALL_DISK} {options} palyrad run --config small/r1/palyrad.toml");
        lab.serve("small", run);
        lab.repeat("cluster status", |status| status.has(warning));
        lab.run("doctor").exits(14, "critical*disk-space*r1");
        let save = "backup save full.backup";
        let alone = format!("{save} --endpoint {} --timeout 5s", lab.node_addr(1));
        lab.run(alone).exits(7, cause);
        let all = [1, 2, 3].map(|id| lab.node_addr(id)).join(",");
        lab.ok(format!("{save} --endpoint {all}"));
        lab.retry("cluster transfer-leader --to r1");
        lab.sh("mkdir elsewhere").ok();
        lab.ok(r#"backup schedule --to "$PWD/elsewhere""#);
    }
}

#[test]
#[ignore = "slow: ./tests/run slow-e2e"]
fn directory_on_full_or_read_only_disk_is_not_reported_as_damaged() {
    let Some(mut lab) = lab_for_small_disk() else {
        return;
    };
    lab.lose(&[2, 3]);
    for fault in ["cat /dev/zero >small/fill", "mount -o remount,bind,ro small"] {
        let run = |line: &str| lab.sh(format!("{SMALL_DISK} size=100m sh -c '{fault}; {line}'"));
        run("palyra cluster recover small/r1 r2").exits(7, "or copy the");
        let verified = run("palyrad journal-verify --data-dir small/r1 -o json");
        assert_eq!(verified.json()["intact"], true);
    }
}
