//! The client's side of blob transfers on real replicas: resumption, the rate limit, local failures, and runs' files.

use std::fs;
use std::path::Path;
use std::pin::pin;
use std::time::{Duration, Instant};

use palyra_client::Error;
use palyra_client::blob::{Holder, OnProgress, Progress, QUIET, Stage, Transfers};
use palyra_pki::Credential;
use palyra_testkit::replica;
use palyra_tests::lab::Lab;
use palyra_tests::released::V0_2;
use palyra_tests::skip;
use tokio::sync::watch;

const MIB: u64 = 1 << 20;
const WORKER: &str = "worker run --config worker.toml";
/// The tool copies and concatenates its inputs, and makes a sparse file for which the disk limit has no room.
const CONFIG: &str = r#"
require = []
limits = { disk_mib = 64 }
[[tools]]
name = "copy"
authority = "ops"
command = ["/bin/sh", "-c", "cp in/* out/ && cat in/* in/* > out/twice && chmod +x out/* && truncate -s 60M out/sparse"]
"#;

fn cluster(replicas: u64) -> Lab {
    let lab = Lab::new(replicas);
    lab.until("cluster status", |now| now["feature_level"].as_u64() >= Some(5));
    lab
}

fn random_file(lab: &Lab, name: &str, size: u64) -> std::path::PathBuf {
    lab.sh(format!("head -c {size} /dev/urandom > {name}")).ok();
    lab.path().join(name)
}

fn partial_files(dir: &Path) -> Vec<std::path::PathBuf> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    paths
        .filter(|path| path.extension().is_some_and(|it| it == "part"))
        .collect()
}

/// Runs a transfer until it has moved `offset` bytes, and calls `fault`. Drops the transfer if that returns false.
async fn interrupted<T>(
    offset: u64,
    transfer: impl AsyncFnOnce(OnProgress<'_>) -> Result<T, Error>,
    fault: impl FnOnce() -> bool,
) -> Option<Result<T, Error>> {
    let (reached, mut watched) = watch::channel(false);
    let progress = |it: Progress| _ = reached.send_replace(it.stage == Stage::Moving && it.done >= offset);
    let mut transfer = pin!(transfer(&progress));
    tokio::select! {
        biased;
        _ = watched.wait_for(|reached| *reached) => {}
        done = &mut transfer => panic!("the transfer ended early: {:?}", done.err()),
    }
    if fault() { Some(transfer.await) } else { None }
}

/// Returns a handle that is slow enough to be interrupted at a chosen offset.
fn limited(lab: &Lab, rate: &str) -> Transfers {
    let transfers = Transfers::new(&lab.client());
    transfers.set_rate(rate.parse().unwrap());
    transfers
}

fn serving(lab: &Lab, transfers: &Transfers) -> u64 {
    let mut ids = lab.running().into_iter();
    ids.find(|id| Some(lab.node_addr(*id)) == transfers.replica())
        .unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn transfer_resumes_after_a_kill_and_after_a_restart_of_the_client() {
    let (mut lab, size, own) = (cluster(3), 48 * MIB, Holder::default());
    let (sent, got) = (random_file(&lab, "sent", size), lab.path().join("got"));

    let transfers = limited(&lab, "30MB/s");
    let (upload, mut killed) = (
        async |it: OnProgress<'_>| transfers.upload(&sent, &own, it).await,
        0,
    );
    let uploaded = interrupted(size * 3 / 4, upload, || {
        killed = serving(&lab, &transfers);
        lab.kill(killed);
        true
    });
    let file = uploaded.await.unwrap().unwrap();
    assert!(transfers.moved() < size * 3 / 2, "{}", transfers.moved());
    assert!(lab.sh("sha256sum sent").has(&file.digest));
    lab.start_replica(killed);

    let transfers = limited(&lab, "30MB/s");
    let download = async |it: OnProgress<'_>| transfers.download(&file, &own, &got, it).await;
    let downloaded = interrupted(size / 4, download, || {
        killed = serving(&lab, &transfers);
        lab.kill(killed);
        true
    });
    downloaded.await.unwrap().unwrap();
    assert_eq!(transfers.moved(), size);
    assert_ne!(serving(&lab, &transfers), killed);
    lab.sh("cmp sent got; rm got").ok();

    // The CLI continues the transfers that another process has left.
    let download = async |it: OnProgress<'_>| transfers.download(&file, &own, &got, it).await;
    assert!(interrupted(size / 2, download, || false).await.is_none());
    assert!(!got.exists());
    let resumed = lab.json(format!("blob get {} --out got", &file.digest[..12]));
    assert!(resumed["received"].as_u64().unwrap() < size * 3 / 4, "{resumed}");
    lab.sh("cmp sent got; echo more >> sent").ok();
    let upload = async |it: OnProgress<'_>| transfers.upload(&sent, &own, it).await;
    assert!(interrupted(size * 3 / 4, upload, || false).await.is_none());
    let resumed = lab.json("blob put sent");
    assert!(resumed["sent"].as_u64().unwrap() < size * 3 / 4, "{resumed}");
    assert_eq!(lab.json("blob put sent")["sent"], 0);
    assert!(partial_files(lab.path()).is_empty());
}

#[test]
#[ignore = "slow: ./tests/run slow-e2e"]
fn transfer_leaves_a_frozen_replica() {
    let runtime = tokio::runtime::Runtime::new;
    let test = std::thread::spawn(move || runtime().unwrap().block_on(freeze_during_transfers()));
    test.join().unwrap();
}

async fn freeze_during_transfers() {
    let (lab, size, own) = (cluster(3), 48 * MIB, Holder::default());
    let (sent, transfers) = (random_file(&lab, "sent", size), limited(&lab, "30MB/s"));
    let freeze = || {
        lab.freeze(serving(&lab, &transfers));
        true
    };
    let upload = async |it: OnProgress<'_>| transfers.upload(&sent, &own, it).await;
    let file = interrupted(size / 4, upload, freeze).await.unwrap().unwrap();
    lab.running().into_iter().for_each(|id| lab.thaw(id));
    let got = lab.path().join("got");
    let download = async |it: OnProgress<'_>| transfers.download(&file, &own, &got, it).await;
    interrupted(size / 4, download, freeze).await.unwrap().unwrap();
    lab.sh("cmp sent got").ok();
}

async fn log_file_may_grow_but_not_change(lab: &Lab, transfers: &Transfers) {
    let own = Holder::default();
    for (change, code) in [
        ("echo more >> log", None),
        (
            "dd if=/dev/zero of=log bs=1M seek=3 count=1 conv=notrunc",
            Some("E2540"),
        ),
        (": > log", Some("E2540")),
    ] {
        let log = random_file(lab, "log", 4 * MIB);
        let upload = async |it: OnProgress<'_>| transfers.upload(&log, &own, it).await;
        let uploaded = interrupted(1, upload, || lab.sh(change).code == 0).await.unwrap();
        assert_eq!(
            uploaded.err().map(|error| error.code).as_deref(),
            code,
            "{change}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rate_is_shared_and_local_failures_are_named() {
    let (lab, own) = (cluster(1), Holder::default());
    let (first, got) = (random_file(&lab, "first", MIB), lab.path().join("got"));
    let file = Transfers::new(&lab.client())
        .upload(&first, &own, QUIET)
        .await
        .unwrap();

    // Only a lower bound: a busy machine can make the transfers slower, but not faster.
    let (second, transfers) = (random_file(&lab, "second", MIB), limited(&lab, "8Mbit/s"));
    let (other, began) = (transfers.clone(), Instant::now());
    let (up, down) = tokio::join!(
        transfers.upload(&second, &own, QUIET),
        other.download(&file, &own, &got, QUIET)
    );
    assert!(up.is_ok() && down.is_ok() && began.elapsed() >= Duration::from_secs(2));
    let began = Instant::now();
    lab.ok(format!(
        "blob get {} --out got --overwrite --transfer-rate 1MiB/s",
        file.digest
    ));
    assert!(began.elapsed() >= Duration::from_secs(1));
    lab.run("blob put first --transfer-rate 2")
        .exits(2, "write a unit");
    lab.run("node run --data-dir n --transfer-rate fast")
        .exits(2, "such as 2MB/s");

    let transfers = limited(&lab, "8MB/s");
    log_file_may_grow_but_not_change(&lab, &transfers).await;

    // A damaged partial file is downloaded again, and a link in its place is not followed.
    let get = format!("blob get {} --out got", file.digest);
    lab.run(&get).exits(11, "got already exists");
    for (damage, code) in [("echo bad > $P", 0), ("ln -sf second $P", 3)] {
        let download = async |it: OnProgress<'_>| transfers.download(&file, &own, &got, it).await;
        assert!(interrupted(1, download, || false).await.is_none());
        let partial = partial_files(lab.path()).pop().unwrap();
        lab.sh(format!("P={}; rm $P; {damage}; rm got", partial.display()))
            .ok();
        assert_eq!(lab.run(&get).code, code, "{damage}");
        assert_eq!(lab.sh("cmp first got").code == 0, code == 0);
    }
    assert_eq!(fs::metadata(&second).unwrap().len(), MIB);

    // The limit on a file's size stands in for a full disk.
    let full = format!(
        "mkdir full; trap '' XFSZ; ulimit -f 100; palyra blob get {} --out full/x",
        file.digest
    );
    lab.sh(full).exits(6, "E2542*cannot write full/x");
    assert_eq!(fs::read_dir(lab.path().join("full")).unwrap().count(), 0);
    lab.run("blob put full").exits(2, "not a regular file");
    let smaller = palyra_client::blob::FileRef { size: 10, ..file };
    assert_eq!(
        transfers
            .download(&smaller, &own, &got, QUIET)
            .await
            .unwrap_err()
            .code,
        "E2541"
    );
}

/// Returns the id of an approved grant for a run of `copy` with `terms`.
fn grant(lab: &Lab, terms: &str) -> String {
    let grant = lab.json(format!("grant create --run new --tool copy {terms}"));
    let [id, approval] = ["id", "approval_id"].map(|name| grant[name].as_str().unwrap());
    lab.ok(format!("approval decide {approval} --allow"));
    id.to_owned()
}

/// Starts an approved run of `copy` with `terms`, and returns its id.
fn start(lab: &Lab, terms: &str) -> String {
    let grant = grant(lab, terms);
    lab.field(
        format!("run start --tool copy {terms} --grant {grant} --no-wait"),
        "id",
    )
}

fn add_worker(lab: &mut Lab, program: &str, name: &str, options: &str) {
    fs::write(lab.path().join("worker.toml"), CONFIG).unwrap();
    let admit = format!("{program} {WORKER} --digests -o toml | palyra worker policy set -f - --yes");
    lab.sh(admit).ok();
    lab.ok(format!("pairing ticket --name {name} --file {name}.ticket"));
    lab.spawn(
        name,
        format!("{program} {WORKER} --data-dir {name} --ticket-file {name}.ticket {options}"),
    );
    lab.ok(format!("pairing approve {name} --wait --yes"));
}

#[test]
fn run_has_large_files_both_ways() {
    let mut lab = cluster(1);
    add_worker(&mut lab, "palyra", "w1", "--transfer-rate 4MiB/s");
    lab.sh("mkdir in; head -c 6M /dev/urandom > in/large; echo small > in/small; : > in/empty")
        .ok();
    let began = Instant::now();
    let run = start(&lab, "--input in/large --input in/small --input in/empty");
    lab.ok(format!("run wait {run}"));
    // The worker downloads 6 MiB and uploads 12 MiB.
    assert!(began.elapsed() >= Duration::from_secs(4), "it obeys its rate");
    lab.run("node status --data-dir w1").exits(0, "4194 kB/s");
    let fetched = lab.json(format!("run fetch {run} --output-dir out"));
    assert_eq!(fetched["not_kept"], serde_json::json!(["sparse"]));
    lab.sh("diff -r -x twice in out; cat in/* in/* | cmp - out/twice; test -x out/large")
        .ok();
    lab.run(format!("run logs {run}"))
        .exits(0, "sparse is not kept*disk limit");

    // The run keeps the file without the upload, and serves it on the released route too.
    let digest = lab.sh("sha256sum in/large | cut -c -64").ok();
    lab.ok(format!("blob rm {digest}"));
    let read = |client: palyra_client::Client| {
        let (digest, mut bytes) = (palyra_client::blob::parse_digest(&digest).unwrap(), Vec::new());
        let take = |piece: &[u8]| {
            bytes.extend_from_slice(piece);
            Ok(())
        };
        palyra_tests::cluster::block(client.get_artifact(&run, digest.to_vec().into(), take)).map(|_| bytes)
    };
    assert!(read(lab.client()).unwrap() == fs::read(lab.path().join("in/large")).unwrap());
    let token = lab.json("token create t --role admin");
    let token = token["secret"].as_str().or(token["token"].as_str()).unwrap();
    let url = format!(
        "https://127.0.0.1:{}/v1/runs/{run}/files/{digest}",
        lab.port(1, 0)
    );
    let curl = format!("curl -fsS --noproxy '*' --cacert r1/tls/root.pem -H 'Authorization: Bearer {token}'");
    lab.sh(format!("{curl} {url} | cmp - in/large")).ok();
    lab.ok("operator add bob --role operator --out bob.json");
    let bob = Credential::from_json(&fs::read_to_string(lab.path().join("bob.json")).unwrap()).unwrap();
    let bob = replica::client(&bob, [lab.node_addr(1)].into_iter()).unwrap();
    assert_eq!(read(bob.clone()).unwrap_err().code, "E2584");
    let rules = r#"permit (principal, action in [Action::"run", Action::"read_files"], resource);"#;
    lab.ok(format!("policy set -f - --yes <<<'{rules}'"));
    assert!(read(bob).is_ok());

    // An approval is for one content only, and inputs must fit into the disk limit.
    lab.sh("head -c 5M /dev/urandom > in/other").ok();
    let grant = grant(&lab, "--input in/large=x");
    let swapped = lab.run(format!(
        "run start --tool copy --input in/other=x --grant {grant}"
    ));
    assert!(swapped.code != 0 && swapped.has("input files"), "{swapped}");
    let run = start(&lab, "--input in/large --limit disk=5m");
    let refused = lab.run(format!("run wait {run}"));
    assert!(
        refused.code != 0 && refused.has("the inputs have 6291456 bytes"),
        "{refused}"
    );
}

#[test]
#[ignore = "slow: ./tests/run slow-e2e"]
fn released_programs_refuse_or_avoid_large_files() {
    let old = match V0_2.programs() {
        Ok(dir) => dir,
        Err(why) => return skip(&why),
    };
    let (mut lab, palyra) = (cluster(1), old.join("palyra").display().to_string());
    add_worker(&mut lab, &palyra, "old", "");
    lab.sh("head -c 6M /dev/urandom > large; echo small > small").ok();
    let unsent = lab.sh(format!(
        "{palyra} run start --tool copy --input large --grant {}",
        grant(&lab, "")
    ));
    assert!(unsent.code != 0 && unsent.has("E2544"), "{unsent}");

    // The waiting run does not block the queue for a later one.
    let (large, small) = (start(&lab, "--input large"), start(&lab, "--input small"));
    lab.ok(format!("run wait {small}"));
    lab.repeat(format!("run describe {large}"), |it| {
        it.has("can fetch large input files")
    });
    lab.stop("old");
    add_worker(&mut lab, "palyra", "new", "");
    lab.ok(format!("run wait {large}"));
    lab.sh(format!(
        "{palyra} run fetch {large} --output-dir out; cmp large out/large"
    ))
    .ok();

    let port = lab.port(5, 0);
    let place = format!("export PALYRA_HOME=$PWD/home; PATH={}:$PATH", old.display());
    lab.sh(format!(
        "{place}; palyra cluster init --context local --data-dir r5 --name r5 --base-port {port}"
    ))
    .ok();
    lab.serve(
        "r5",
        format!("{}/palyrad run --config r5/palyrad.toml", old.display()),
    );
    lab.sh("PALYRA_HOME=$PWD/home palyra blob put small")
        .exits(5, "too old to store files");
}
