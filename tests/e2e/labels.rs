//! Operator labels and facts on real processes: through the CLI, the console, the access policy and each transport.

use palyra_proto::node::v1::node_service_client::NodeServiceClient;
use palyra_proto::node::v1::{Attach, PollRequest, ReportFactsRequest};
use palyra_tests::cluster::Cluster;
use palyra_tests::lab::Lab;
use palyra_tests::node::{dial, identity, refusal, registration};
use serde_json::json;

/// Returns the first block of code in this language from the guide.
fn from_guide(language: &str) -> String {
    let guide = std::fs::read_to_string("../docs/guides/labels.md").unwrap();
    let (_, rest) = guide.split_once(&format!("```{language}\n")).unwrap();
    rest.split_once("```").unwrap().0.to_owned()
}

/// Starts a cluster with the agents `web-1` on QUIC and `web-2` on gRPC, and waits until both have reported facts.
fn fleet() -> Lab {
    let mut lab = Lab::new(1);
    lab.until("cluster status", |status| {
        status["feature_level"].as_u64() >= Some(5)
    });
    lab.pair("web-1", "node run --transport quic -l site=lab,fact.os=fake");
    lab.pair("web-2", "node run --transport grpc -l env=staging,role=db");
    lab.until("node ls -l fact.kernel --count", |found| found["total"] == 2);
    lab
}

fn names(lab: &Lab, arguments: &str) -> String {
    let found = lab.json(format!("node ls --sort name {arguments}"));
    let names = found["items"].as_array().unwrap().iter();
    Vec::from_iter(names.map(|node| node["name"].as_str().unwrap())).join(" ")
}

fn mistakes_are_explained(lab: &Lab) {
    for (command, code, message) in [
        ("node label web-1 fact.os=debian", 2, "E2153"),
        ("node label web-1 site", 2, "no label is given"),
        ("node label site=oslo", 2, "no node is given"),
        ("node label site=oslo web-1", 2, "the nodes come first"),
        ("node label web-1 'site=oslo role=web'", 2, "several labels"),
        ("node label -l site=mars ring=1", 8, "palyra node labels"),
        ("node ls -l fact.oss!=debian", 2, "there is no fact"),
        ("node labels fact.nope", 2, "there is no fact"),
    ] {
        lab.run(command).exits(code, message);
    }
    let removal = lab.run("node label web-1 ring- --dry-run");
    removal.exits(0, "1 node would be updated");
    assert!(!removal.has("trusted"), "{removal}");
}

#[test]
fn guide_labels_nodes_and_selects_them_by_facts() {
    let mut lab = fleet();
    lab.run("node label web-1 site-")
        .exits(12, "next: override it with");
    lab.sh(from_guide("sh")).ok();
    let node = lab.json("node describe web-1");
    assert_eq!(node["labels"], json!({"site": "oslo", "ring": "1"}));
    assert_eq!(node["operator_labels"], node["labels"]);
    assert_eq!(
        node["overridden_labels"],
        json!({"site": "lab", "fact.os": "fake"})
    );
    let kernel = lab.sh("uname -r").ok();
    assert_eq!(node["facts"]["kernel"], kernel);
    let by_facts = format!("-l fact.kernel={kernel},fact.arch={}", std::env::consts::ARCH);
    assert_eq!(names(&lab, &by_facts), "web-1 web-2");
    assert_eq!(names(&lab, "-s SITE=oslo"), "web-1");
    for unmatched in ["-l site=lab", "-s site=lab", "-l fact.os=fake"] {
        assert_eq!(names(&lab, unmatched), "");
    }
    lab.run("node labels").exits(0, "site=oslo * 1 * 1");
    lab.run("node labels fact.kernel")
        .exits(0, &format!("{kernel} * 2"));
    lab.run("node label --all site=oslo --dry-run")
        .exits(0, "1 node would be labelled, 1 unchanged");
    mistakes_are_explained(&lab);

    // A restarted agent claims another value, and has the same facts.
    lab.stop("web-1");
    lab.spawn("web-1", "palyra node run --data-dir web-1 -l site=moon");
    lab.until("node describe web-1", |node| {
        node["overridden_labels"]["site"] == "moon"
    });
    lab.await_job_on("web-1");
    assert_eq!(names(&lab, "-l site=oslo"), "web-1");
    lab.run("node label web-1 site-")
        .exits(0, "itself claims site=moon");
    let rows = lab.json("journal ls --action node.facts_changed");
    assert_eq!(rows["items"].as_array().unwrap().len(), 2);

    lab.add_viewer("vera");
    let seen = lab.json("--context vera node describe web-1");
    assert!(seen["facts"]["address"].is_null() && seen["facts"]["kernel"] == kernel);
    assert!(
        !lab.ok("--context vera node labels --facts")
            .contains("fact.address")
    );
    for noun in ["node", "device", "worker", "job", "run", "lease"] {
        let listed = lab.run(format!("--context vera {noun} ls -l fact.address=10.0.0.0/8"));
        listed.exits(2, "viewers cannot use fact.address");
    }
}

#[test]
fn access_policy_trusts_only_operator_labels() {
    let lab = fleet();
    lab.ok("operator add ann --role operator --out ann.json");
    lab.ok("context add ann --credential ann.json");
    lab.ok("--context ann node label web-1 env=staging");
    std::fs::write(lab.path().join("policy.cedar"), from_guide("cedar")).unwrap();
    lab.ok("policy set -f policy.cedar --yes");
    lab.ok("--context ann node invoke web-1 echo");
    // This node only claims the label.
    lab.run("--context ann node invoke web-2 echo").exits(3, "E0220");
    lab.run("--context ann node label web-2 env=staging")
        .exits(12, "E2152");
    lab.ok("node label web-2 env=staging");
    lab.ok("--context ann node invoke web-2 echo");
    let explained = lab.run("policy explain --as ann --capability echo --node web-2");
    explained.exits(0, "set by operators*env=staging");
}

#[test]
fn console_shows_and_changes_labels() {
    let lab = fleet();
    let console = format!("https://127.0.0.1:{}/console", lab.port(1, 0));
    let curl = |page: &str, options: &str| {
        let session = "-b jar -c jar -H 'Sec-Fetch-Site: same-origin'";
        lab.sh(format!("curl -sSk {session} {options} '{console}/{page}'"))
            .ok()
    };
    let secret = lab.field("session create", "secret");
    curl("sign-in", &format!("-d secret={secret}"));
    let form = curl("do/label?selector=fact.kernel", "");
    assert!(form.contains("Label 2 nodes"), "{form}");
    assert!(!form.contains("xargs") && !form.contains("2 unchanged"), "{form}");
    let submit = |labels: &str| {
        curl(
            "do/label",
            &format!("-d ids=web-1 -d ids=web-2 --data-urlencode 'labels={labels}'"),
        )
    };
    assert!(submit("site").contains("is not a label change"));
    submit("site=<i>oslo ring=1");
    submit("ring-");
    assert_eq!(
        lab.json("node describe web-2")["operator_labels"],
        json!({"site": "<i>oslo"})
    );
    let kernel = lab.sh("uname -r").ok();
    for (page, wanted) in [
        ("nodes/web-1", ["overrides the node", &kernel]),
        ("labels", ["oslo", "operators"]),
        ("labels?facts=true", ["fact.kernel", &kernel]),
    ] {
        let html = curl(page, "");
        assert!(
            wanted.iter().all(|text| html.contains(text)) && !html.contains("<i>oslo"),
            "{html}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn polling_node_cannot_flood_the_log_with_facts() {
    let cluster = &mut Cluster::bootstrap(3);
    cluster
        .becomes("level 5", |status| status.feature_level >= 5)
        .await;
    let (device_id, credential) = identity(&cluster.pair_node("fickle").await);
    let node = NodeServiceClient::new(dial(&credential, &cluster.node_addr(2)).await.unwrap());
    node.clone().register(registration(&device_id)).await.unwrap();
    let report = async |kernel: u32| {
        let request = ReportFactsRequest {
            device_id: device_id.clone(),
            facts: [("kernel".to_owned(), kernel.to_string())].into(),
            ..ReportFactsRequest::default()
        };
        node.clone().report_facts(request).await
    };
    for kernel in [1, 1, 2, 3, 3, 4, 4] {
        report(kernel).await.unwrap();
    }
    let before = cluster.client().status().await.unwrap();
    for kernel in 5..45 {
        assert_eq!(refusal(&report(kernel).await.unwrap_err()).0, "E2154");
        report(4).await.unwrap();
    }
    let after = cluster.client().status().await.unwrap();
    let applied = |status: &palyra_proto::cluster::v1::StatusResponse| {
        status
            .replicas
            .iter()
            .map(|replica| replica.applied_index)
            .max()
            .unwrap()
    };
    // The cluster's own loops may add a few entries meanwhile.
    assert!(applied(&after) < applied(&before) + 30);
    let poll = PollRequest {
        device_id: device_id.clone(),
        attach: Some(Attach::default()),
        ..PollRequest::default()
    };
    let attached = node.clone().poll(poll).await.unwrap().into_inner();
    assert_eq!(
        attached.facts_digest[..],
        palyra_state::Digest::of(b"kernel=4\n").to_bytes()
    );
    crate::dispatch::retire(cluster, &device_id).await;
}
