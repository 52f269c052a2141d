//! Tests how the console shows a deployment that is complete, but failing on a node.

use palyra_proto::deployment::v1 as wire;

use crate::{Api, plain};

fn spec(bundle: &str) -> Option<wire::DeploymentSpec> {
    Some(wire::DeploymentSpec {
        bundle: bundle.to_owned(),
        ..Default::default()
    })
}

fn api() -> Api {
    let info = wire::DeploymentInfo {
        name: "pos".to_owned(),
        state: "complete".to_owned(),
        revision: 3,
        spec: spec("pos@1.2"),
        nodes: Some(wire::NodeCounts {
            total: 2_000,
            current: 2_000,
            working: 1_999,
            failing: 1,
            ..Default::default()
        }),
        ..Default::default()
    };
    let node = wire::NodeState {
        device_id: "1".to_owned(),
        name: "till-1".to_owned(),
        state: "current".to_owned(),
        health: "failing".to_owned(),
        health_cause: "web exited".to_owned(),
        service_output: "<b>schema 2".to_owned(),
        ..Default::default()
    };
    let revisions =
        [(3, "pos@1.2", 9), (2, "pos@1.1", 0), (1, "pos@1.0", 9)].map(|(number, bundle, completed_at_ms)| {
            wire::RevisionInfo {
                number,
                spec: spec(bundle),
                completed_at_ms,
                failed: completed_at_ms == 0,
                ..Default::default()
            }
        });
    let one = wire::GetDeploymentResponse {
        deployment: Some(info.clone()),
        nodes: vec![node],
        revisions: revisions.into(),
        ..Default::default()
    };
    let list = wire::ListDeploymentsResponse {
        deployments: vec![info],
        read: None,
    };
    Api::default()
        .with("DeploymentService/GetDeployment", &one)
        .with("DeploymentService/ListDeployments", &list)
}

#[test]
fn pages_show_health_and_failed_revisions_and_what_each_button_deploys() {
    for (path, part, wanted) in [
        (
            "",
            "s-needs-attention",
            "Deployment pos is failing on 1 node · web exited",
        ),
        ("deployments", "s-list", "1 failing 1,999 working"),
        ("deployments/pos", "head", "Roll back to revision 1 (pos@1.0)"),
        ("deployments/pos", "s-nodes", "till-1 failing current"),
        ("deployments/pos", "s-nodes", "the first 1 of 2,000 nodes"),
        ("deployments/pos", "s-history", "pos@1.1 failed"),
        (
            "deployments/pos",
            "s-history",
            "Deploy failed revision 2 (pos@1.1)",
        ),
        (
            "deployments/pos",
            "s-last-output-of-the-service",
            "&#60;b&#62;schema 2",
        ),
    ] {
        let text = plain(&api().open(path, "")[part]);
        assert!(text.contains(wanted), "{wanted}: {text}");
    }
}
