//! Workers on ordinary machines: a strict umask, a container with one user, and machines that cannot start a run.

use std::fs::{File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use palyra_proto::run::v1::{RunInfo, StartRequest};
use palyra_tests::cluster::{Cluster, binary, eventually};
use palyra_tests::node::identity;
use palyra_tests::worker::Shop;

use crate::dispatch::retire;

/// A worker that is started through a wrapper, which sets what the test cannot set for its own process.
struct Started {
    child: Child,
    log: PathBuf,
}

impl Started {
    /// `by` is the wrapper command, such as `env`.
    fn begin(cluster: &Cluster, dir: &Path, shop: &Shop, by: &[&str]) -> Self {
        let log = dir.with_extension("log");
        let file = File::options().append(true).create(true).open(&log).unwrap();
        let child = Command::new(by[0])
            .args(&by[1..])
            .arg(binary("palyra"))
            .args(["worker", "run", "--data-dir"])
            .arg(dir)
            .arg("--config")
            .arg(&shop.config)
            .env("PALYRA_HOME", cluster.operator_home())
            .stdin(Stdio::null())
            .stdout(file.try_clone().unwrap())
            .stderr(file)
            .spawn()
            .unwrap();
        Self { child, log }
    }

    fn said(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap()
    }
}

impl Drop for Started {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Returns a wrapper command that sets the umask and then executes its arguments.
fn masked(mask: &str) -> [String; 4] {
    ["sh", "-c", &format!("umask {mask}; exec \"$@\""), "sh"].map(str::to_owned)
}

/// Runs `palyra run start` with the umask `mask`, and returns the mode of the downloaded output file.
async fn fetched(cluster: &Cluster, mask: &str, into: &Path) -> u32 {
    let grant = cluster.granted("csv.sum").await;
    let table = cluster.path().join("sandboxes.csv");
    std::fs::write(&table, "x,42\n").unwrap();
    let by = masked(mask);
    let ended = Command::new(&by[0])
        .args(&by[1..])
        .arg(binary("palyra"))
        .args([
            "run", "start", "--tool", "csv.sum", "--grant", &grant.id, "--input",
        ])
        .arg(&table)
        .arg("--output-dir")
        .arg(into)
        .env("PALYRA_HOME", cluster.operator_home())
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&ended.stderr);
    assert!(ended.status.success(), "{said}");
    let made = std::fs::metadata(into.join("sum.json")).unwrap();
    made.permissions().mode() & 0o777
}

/// Runs succeed with a strict worker umask, and where root has no other user for tools. Downloaded files follow the
/// operator's umask.
#[tokio::test(flavor = "multi_thread")]
async fn run_succeeds_with_strict_umask_or_single_user() {
    let cluster = &mut Cluster::bootstrap(3);
    let shop = Shop::open(cluster, "ordinary", 1);
    cluster.admit(&shop).await;
    let strict = masked("027");
    let strict: Vec<&str> = strict.iter().map(String::as_str).collect();
    let starters = [
        ("strict-umask", strict.as_slice()),
        ("rootless", &["unshare", "--user", "--map-root-user"]),
    ];
    for (name, by) in starters {
        let dir = cluster.pair_node(name).await;
        let (id, _) = identity(&dir);
        let worker = Started::begin(cluster, &dir, &shop, by);
        cluster.worker_is(&id, "available").await;
        for (mask, mode) in [("077", 0o600), ("022", 0o644)] {
            let into = cluster.path().join(format!("fetched-{name}-{mask}"));
            assert_eq!(
                fetched(cluster, mask, &into).await,
                mode,
                "{name}: {}",
                worker.said()
            );
        }
        drop(worker);
        retire(cluster, &id).await;
    }
}

async fn started(cluster: &Cluster) -> RunInfo {
    let grant = cluster.granted("csv.sum").await;
    let request = StartRequest {
        run_id: grant.run_id,
        tool: "csv.sum".to_owned(),
        effect: "once".to_owned(),
        ..StartRequest::default()
    };
    cluster.client().start_run(request).await.unwrap().run.unwrap()
}

/// A worker that cannot start runs is unavailable and reports the cause, whether the fault exists at startup or appears
/// later.
#[tokio::test(flavor = "multi_thread")]
async fn worker_that_cannot_start_runs_is_unavailable() {
    let cluster = &mut Cluster::bootstrap(3);
    let shop = Shop::open(cluster, "unfit", 1);
    let programs = cluster.path().join("unfit-programs");
    std::fs::create_dir_all(&programs).unwrap();
    let interpreter = programs.join("interpreter");
    std::fs::copy("/bin/sh", &interpreter).unwrap();
    std::fs::set_permissions(&programs, Permissions::from_mode(0o755)).unwrap();
    let text = std::fs::read_to_string(&shop.config).unwrap();
    let text = format!("read = [{programs:?}]\n{text}");
    std::fs::write(&shop.config, &text).unwrap();
    shop.write_tool(&format!("#!{}\necho 1\n", interpreter.display()));
    cluster.admit(&shop).await;
    let dir = cluster.pair_node("unfit").await;
    let (id, _) = identity(&dir);
    // A machine with a single user cannot provide the required `uid` isolation.
    std::fs::write(&shop.config, text.replace("require = []", "require = [\"uid\"]")).unwrap();
    let mut worker = Started::begin(cluster, &dir, &shop, &["unshare", "--user", "--map-root-user"]);
    let ended = eventually("the worker's end", async || worker.child.try_wait().unwrap()).await;
    let said = worker.said();
    assert_eq!(ended.code(), Some(5), "{said}");
    assert!(
        said.contains("N1006") && said.contains("the tool with uid"),
        "{said}"
    );
    assert!(
        cluster.worker(&id).await.is_none(),
        "it was a worker for a moment"
    );
    // Without that requirement the worker is available, until the tool's interpreter disappears.
    std::fs::write(&shop.config, &text).unwrap();
    let _worker = Started::begin(cluster, &dir, &shop, &["env"]);
    cluster.worker_is(&id, "available").await;
    std::fs::rename(&interpreter, programs.join("elsewhere")).unwrap();
    let run = started(cluster).await;
    let failed = cluster.worker_is(&id, "failed").await.failure.unwrap();
    assert!(
        failed.reason.contains("no run can start") && failed.reason.contains("interpreter"),
        "{failed:?}"
    );
    let ended = cluster
        .run_is(&run.id, "to be over", |run| run.ended_at_ms != 0)
        .await;
    assert_eq!(ended.error_code, "program_not_started", "{ended:?}");
    std::fs::rename(programs.join("elsewhere"), &interpreter).unwrap();
    cluster.palyra(&["worker", "cleanup", "unfit", "--wait"]).ok();
    cluster.worker_is(&id, "available").await;
    let run = started(cluster).await;
    let ended = cluster
        .run_is(&run.id, "to be over", |run| run.ended_at_ms != 0)
        .await;
    assert_eq!(ended.state, "succeeded", "{ended:?}");
    retire(cluster, &id).await;
}
