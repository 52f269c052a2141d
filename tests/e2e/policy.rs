//! Setting, explaining and removing the access policy through the CLI.

use palyra_tests::cluster::Cluster;

use crate::dispatch::{retire, working_node};

/// A policy with a BOM and CRLF line ends, as a Windows editor saves it.
const POLICY: &str = "\u{feff}permit (principal, action, resource);\r\n@id(\"hands-off\")\r\n\
                      forbid (principal, action, resource) when { resource.name == \"guarded\" };\r\n";

#[tokio::test(flavor = "multi_thread")]
async fn access_policy_is_tested_set_explained_and_removed() {
    let cluster = &mut Cluster::bootstrap(3);
    cluster
        .becomes("today's level", |status| status.feature_level >= 4)
        .await;
    let (_dir, id, _agent) = working_node(cluster, "guarded").await;
    let palyra = |line: &str| cluster.palyra(&line.split(' ').collect::<Vec<_>>());
    let invoke = |replica| {
        palyra(&format!(
            "node invoke {id} echo --wait --endpoint {}",
            cluster.node_addr(replica)
        ))
    };
    let file = cluster.path().join("policy.cedar");
    let set = |text: &str, flags: &[&str]| {
        std::fs::write(&file, text).unwrap();
        cluster.palyra(&[&["policy", "set", "-f", file.to_str().unwrap()], flags].concat())
    };
    invoke(1).ok();

    let misspelt = set(&POLICY.replace(".name", ".nmae"), &["--yes"]);
    assert!(
        misspelt.code == 2 && misspelt.err.contains("line 3"),
        "{}",
        misspelt.err
    );
    assert_eq!(set(POLICY, &["--dry-run", "-o", "json"]).ok().field("denied"), 1);
    let unconfirmed = set(POLICY, &[]);
    assert!(
        unconfirmed.code == 2 && unconfirmed.err.contains("hands-off"),
        "{}",
        unconfirmed.err
    );
    assert_eq!(palyra("policy get").code, 8);

    set(POLICY, &["--yes"]).ok();
    for replica in cluster.running() {
        let denied = invoke(replica);
        assert!(
            denied.code == 3 && denied.err.contains("hands-off"),
            "{}",
            denied.err
        );
    }
    let explained = palyra("policy explain --capability echo --node guarded");
    assert!(
        explained.code == 3 && explained.out.contains("forbid (principal"),
        "{}",
        explained.out
    );
    let printed = palyra("policy get").ok().out;
    assert_eq!(set(&printed, &["--yes", "-o", "json"]).ok().field("version"), 1);

    palyra("policy remove --yes").ok();
    invoke(2).ok();
    assert_eq!(palyra("policy history -o name").ok().out, "2\n1\n");
    retire(cluster, &id).await;
}
