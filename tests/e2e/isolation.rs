//! Required isolation with the real CLI and worker.

use palyra_tests::cluster::Cluster;
use palyra_tests::node::identity;
use palyra_tests::worker::Shop;
use serde_json::Value;

use crate::dispatch::retire;

fn json(cluster: &Cluster, arguments: &[&str]) -> Value {
    serde_json::from_str(&cluster.palyra(&[arguments, &["-o", "json"]].concat()).ok().out).unwrap()
}

/// Gets a grant for a run with these options, and starts the run. Returns its id and the warnings of `grant create`.
fn start(cluster: &Cluster, options: &[&str]) -> (String, String) {
    let options = [&["--tool", "csv.sum", "-o", "json"], options].concat();
    let created = cluster
        .palyra(&[&["grant", "create", "--run", "new"], &options[..]].concat())
        .ok();
    let grant: Value = serde_json::from_str(&created.out).unwrap();
    let [id, approval, run] = ["id", "approval_id", "run_id"].map(|field| grant[field].as_str().unwrap());
    cluster
        .palyra(&["approval", "decide", approval, "--allow", "--yes"])
        .ok();
    let start = ["run", "start", "--no-wait", "--grant", id];
    let weaker = cluster.palyra(&[&start[..], &options[..2]].concat());
    assert!(weaker.err.contains("worker requirements"), "{}", weaker.err);
    cluster.palyra(&[&start[..], &options[..]].concat()).ok();
    (run.to_owned(), created.err)
}

#[tokio::test(flavor = "multi_thread")]
async fn run_gets_its_isolation_or_waits() {
    let cluster = &mut Cluster::bootstrap(3);
    let shop = Shop::open(cluster, "isolated", 1);
    shop.write_tool("#!/bin/sh\necho 42\n");
    cluster.admit(&shop).await;
    let dir = cluster.pair_node("isolated").await;
    let (id, _) = identity(&dir);
    let _agent = cluster.start_worker(&dir, &shop);
    let attested = cluster.worker_is(&id, "available").await.attestation.unwrap();
    assert!(attested.local);

    let (wasm, warned) = start(cluster, &["--isolation", "WebAssembly"]);
    assert!(
        warned.contains("no worker offers csv.sum with the isolation wasm"),
        "{warned}"
    );
    // This run shows which parts of the sandbox the machine has. The claim must agree.
    let (plain, _) = start(cluster, &["--prefer-local"]);
    let plain = cluster
        .run_is(&plain, "to succeed", |run| run.state == "succeeded")
        .await;
    let has = |part: &&str| plain.sandbox.iter().any(|held| held.starts_with(part));
    let is_whole = ["landlock", "pidns", "mountns", "netns", "seccomp"]
        .iter()
        .all(has);
    assert!(plain.prefer_local);
    assert_eq!(
        attested.capabilities[0].isolation,
        u32::from(is_whole),
        "{:?}",
        plain.sandbox
    );
    if is_whole {
        let (process, warned) = start(cluster, &["--isolation", "Process"]);
        assert!(!warned.contains("no worker offers"), "{warned}");
        cluster
            .run_is(&process, "to succeed", |run| run.state == "succeeded")
            .await;
        assert_eq!(
            json(cluster, &["run", "get", &process])["min_isolation"],
            "process"
        );
        let described = cluster.palyra(&["worker", "describe", &id]).ok().out;
        assert!(described.contains("isolation process"), "{described}");
    } else {
        palyra_tests::skip(&format!("the sandbox has only {:?}", plain.sandbox));
    }

    let says = "with the isolation wasm, which the run requires";
    let waiting = cluster
        .run_is(&wasm, "to wait", |run| run.waits_for.contains(says))
        .await;
    assert_eq!(waiting.attempt, 0);
    cluster.palyra(&["run", "cancel", &wasm]).ok();
    retire(cluster, &id).await;
}
