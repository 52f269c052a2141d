//! Full-text search of job output and the journal: at each replica, as a viewer, over HTTP, and with a damaged index.

use palyra_tests::lab::Lab;
use palyra_tests::skip;

use crate::disks::page;

/// Returns the number of results that one replica finds.
fn hits(lab: &Lab, replica: u64, query: &str) -> usize {
    let found = lab.json(format!("search {query} --endpoint {}", lab.node_addr(replica)));
    found["items"].as_array().unwrap().len()
}

#[test]
fn each_replica_finds_output_and_journal_rows() {
    let mut lab = Lab::new(3);
    lab.add_node("web-1");
    for (count, id) in (1..).zip(1..=3) {
        let input = format!(r#"'"checked\nfan {id} has stopped"'"#);
        lab.ok(format!("node invoke web-1 echo --input {input}"));
        assert_eq!(hits(&lab, id, "FAN 'stop*' web-1"), count);
    }
    lab.ok("search fan stopped");
    lab.run("search '\"'").exits(2, "letter or digit");

    // A viewer finds the journal row, but cannot search by the address in it.
    lab.add_viewer("vera");
    assert_eq!(hits(&lab, 1, "pairing.proved 127.0.0.1"), 1);
    assert_eq!(hits(&lab, 1, "pairing.proved --context vera"), 1);
    assert_eq!(hits(&lab, 1, "pairing.proved 127.0.0.1 --context vera"), 0);

    page_over_http(&lab);
    rebuild_index(&mut lab);
}

fn page_over_http(lab: &Lab) {
    if lab.sh("curl --version").code != 0 {
        return skip("curl is not installed");
    }
    let (token, port) = (lab.ok("token create --name search -o name"), lab.port(1, 0));
    let curl = format!("curl -fsS --noproxy '*' --cacert r1/tls/root.pem -H 'Authorization: Bearer {token}'");
    let get = |query: &str| lab.sh(format!("{curl} 'https://127.0.0.1:{port}/v1/search?{query}'"));
    let first = get("text=fan&limit=2").json();
    let next = first["page"]["next"].as_str().unwrap();
    get(&format!("text=fan&after={next}")).exits(0, "fan 1 has");
}

/// Replica 2 rebuilds a damaged index, deletes its index when search is disabled, and rebuilds it when enabled again.
fn rebuild_index(lab: &mut Lab) {
    let search = format!("search fan --endpoint {}", lab.node_addr(2));
    lab.kill(2);
    let damage = "for file in r2/search/*; do head -c 8192 /dev/urandom >$file; done";
    lab.sh(damage).ok();
    lab.start_replica(2);
    lab.repeat(&search, |found| found.has("fan 1 has"));
    let metrics = page(lab, 2, "/metrics");
    let (_, size) = metrics.split_once("\npalyra_search_index_bytes ").unwrap();
    assert!(!size.starts_with('0'), "{metrics}");

    lab.terminate(2);
    let disabled = "env PALYRAD_SEARCH_ENABLED=false palyrad run --config r2/palyrad.toml";
    lab.serve("disabled", disabled);
    assert!(lab.run(&search).has("E1075"));
    assert!(!lab.path().join("r2/search").exists());

    // Replica 1 indexed the jobs before the device was removed. Replica 2 indexes them afterwards.
    lab.ok("device remove web-1 --revoke --reason test");
    lab.stop("disabled");
    lab.start_replica(2);
    lab.retry(&search);
    assert!(hits(lab, 2, "web-1 dispatch.finished") >= 4);
    assert_eq!(hits(lab, 1, "web-1 dispatch"), hits(lab, 2, "web-1 dispatch"));
}
