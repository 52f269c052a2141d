//! List commands: each format shows the same items, under names that other commands accept.

use std::net::TcpListener;
use std::process::Command;

use palyra_tests::cluster::{Cluster, binary};
use palyra_tests::node::identity;

/// The CLI nouns whose items have a name or an id.
const NOUNS: [&str; 13] = [
    "node", "device", "pairing", "job", "run", "lease", "worker", "grant", "approval", "operator", "token",
    "context", "config",
];

/// Returns the shell completions for the last word.
fn completed(cluster: &Cluster, words: &[&str]) -> Vec<String> {
    let said = Command::new(binary("palyra"))
        .args(["--", "palyra"])
        .args(words)
        .env("PALYRA_HOME", cluster.operator_home())
        .env("PALYRA_COMPLETE", "bash")
        .env("_CLAP_COMPLETE_INDEX", words.len().to_string())
        .env("_CLAP_IFS", "\n")
        .output()
        .unwrap();
    String::from_utf8(said.stdout)
        .unwrap()
        .lines()
        .map(str::to_owned)
        .collect()
}

/// Creates a device, a pairing code and a pending grant. Returns the device's id.
async fn furnish(cluster: &Cluster, name: &str) -> String {
    let dir = cluster.pair_node(name).await;
    let _ = cluster.palyra(&["pairing", "code", "--name", "nobody-yet"]).ok();
    let _ = cluster
        .palyra(&["grant", "create", "--run", "new", "--tool", "listed"])
        .ok();
    identity(&dir).0
}

#[tokio::test(flavor = "multi_thread")]
async fn listed_names_are_accepted_by_get_and_describe() {
    let cluster = &mut Cluster::bootstrap(3);
    let device = furnish(cluster, "listed").await;
    let end = &device[device.len() - 8..];
    let found = cluster.palyra(&["device", "get", end]).ok();
    assert!(
        found.out.contains(&device),
        "the end of an id is enough: {}",
        found.out
    );
    for noun in [&NOUNS[..], &["cluster", "ca", "journal"]].concat() {
        let names = cluster.palyra(&[noun, "list", "-o", "name"]).ok().out;
        let wide = cluster.palyra(&[noun, "ls", "-o", "wide"]).ok().out;
        for name in names.lines() {
            // New journal rows may appear between the two commands.
            let shown = noun == "journal" || wide.contains(name);
            assert!(!name.is_empty() && shown, "{noun} {name:?} is not in\n{wide}");
        }
        if matches!(noun, "cluster" | "ca") {
            continue;
        }
        // Some lists are empty in a cluster that has no workers.
        let ends = names.lines().next().into_iter().chain(names.lines().last());
        for (name, verb) in ends.flat_map(|name| ["describe", "get", "show"].map(|verb| (name, verb))) {
            let one = cluster.palyra(&[noun, verb, name]);
            assert_eq!(one.code, 0, "{noun} {verb} {name}: {}", one.err);
        }
    }
    for noun in ["cluster", "ca"] {
        assert!(!cluster.palyra(&[noun, "describe"]).ok().out.is_empty());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn journal_records_actor_and_action() {
    let cluster = &mut Cluster::bootstrap(3);
    let device = furnish(cluster, "recorded").await;
    let rows = |words: &[&str]| {
        let words = [&["journal"][..], words, &["-o", "jsonl"]].concat();
        let said = cluster.palyra(&words).ok().out;
        said.lines().map(str::to_owned).collect::<Vec<String>>()
    };
    let by_id = rows(&["tail", "--subject", &device]);
    let about = rows(&["--subject", "recorded", "--since", "1h"]);
    assert!(
        about.iter().any(|row| row.contains("pairing.approved")),
        "{about:?}"
    );
    assert!(
        by_id.iter().all(|row| about.contains(row)),
        "{by_id:?}\n{about:?}"
    );
    let by_admin = rows(&["tail", "--actor", "admin", "--subject", "recorded"]);
    assert!(
        !by_admin.is_empty() && by_admin.iter().all(|row| row.contains("operator/admin")),
        "{by_admin:?}"
    );
    assert!(rows(&["--until", "2020-01-01"]).is_empty());
    let refused = cluster.palyra(&["journal", "tail", "--since", "soon"]);
    assert_eq!(refused.code, 2, "{}", refused.err);
}

#[tokio::test(flavor = "multi_thread")]
async fn shell_completion_offers_existing_names() {
    let cluster = &mut Cluster::bootstrap(3);
    let _ = furnish(cluster, "completed").await;
    assert!(completed(cluster, &["device", "describe", ""]).contains(&"completed".to_owned()));
    assert!(completed(cluster, &["journal", "tail", "--actor", "ad"]).contains(&"admin".to_owned()));
    assert_eq!(
        completed(cluster, &["device", "ls", "--status", "re"]),
        ["revoked", "removed"]
    );
    // This endpoint accepts connections but never responds.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap().to_string();
    let offered = completed(cluster, &["--endpoint", &address, "device", "describe", ""]);
    assert!(!offered.contains(&"completed".to_owned()), "{offered:?}");
}
