//! Tests that the cluster names the machines that hold a secret, and warns about those that keep or lose it.

use palyra_proto::deployment::v1::DeploymentRequest;
use palyra_proto::dry_run::v1::DryRunRequest;
use palyra_proto::dry_run::v1::dry_run_request::Change;
use palyra_proto::node::v1::RevokeDeviceRequest;
use palyra_proto::vault::v1 as wire;
use palyra_state::{journal, nodes};

use crate::deployments::{bind, completed, delivery, deploy, join, relabel, shops};
use crate::kit::labels::map;
use crate::requests::{VIEWER, request};
use crate::rollouts_support::Agent;
use crate::support::{Cluster, until};

/// Reports that the node has these sources of secrets.
async fn report(cluster: &Cluster, agent: &Agent, sources: &[&str]) {
    let device = agent.machine.device_id.to_string();
    let node = cluster
        .control
        .admit_node_as(agent.machine.peer(), &device)
        .unwrap();
    let state = Vec::from_iter(sources.iter().map(|source| format!("secret={source}"))).join(" ");
    let facts = [("state.shop".to_owned(), state)].into();
    cluster.control.report_facts(&node, facts).await.unwrap();
}

/// A cluster whose deployment has started a job with the secret `brno` on the nodes `a` and `b`.
async fn started() -> (Cluster, [Agent; 2]) {
    let cluster = shops(&["password"]).await;
    let agents = [join(&cluster, "a").await, join(&cluster, "b").await];
    for agent in &agents {
        relabel(&cluster, agent.machine.device_id, "brno").await;
    }
    bind(&cluster, "brno").await;
    deploy(&cluster, "shop@1", "2").await;
    (cluster, agents)
}

/// Like [`started`], after both nodes have installed and reported the secret.
async fn delivered() -> (Cluster, [Agent; 2]) {
    let (cluster, agents) = started().await;
    for agent in &agents {
        let job = agent.job().await;
        report(&cluster, agent, &[&delivery(&job).config.secrets["password"]]).await;
        agent.finish(&job, "succeeded").await;
    }
    completed(&cluster, 1).await;
    (cluster, agents)
}

async fn describe(cluster: &Cluster) -> wire::GetSecretResponse {
    let request = request!(wire::GetSecretRequest, name = "brno");
    cluster
        .control
        .get_secret(&cluster.operator(), request)
        .await
        .unwrap()
}

/// One line for each holder.
async fn holders(cluster: &Cluster) -> Vec<String> {
    let mut lines = Vec::new();
    for group in describe(cluster).await.holders.unwrap().versions {
        for node in group.nodes {
            let marks = [
                (node.uncertain, " maybe"),
                (node.revoked, " revoked"),
                (node.offline, " offline"),
            ];
            let marks = String::from_iter(marks.iter().filter(|mark| mark.0).map(|mark| mark.1));
            lines.push(format!("{} {} {}{marks}", node.name, group.version, group.status));
        }
    }
    lines
}

async fn dry_run(cluster: &Cluster, change: Change) -> Vec<String> {
    let request = request!(DryRunRequest, change = change);
    let tried = cluster.control.try_setting(&cluster.operator(), request).await;
    tried.unwrap().warnings
}

fn rotation() -> wire::SetSecretRequest {
    request!(wire::SetSecretRequest, name = "brno", value = "new", version = 1)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rotating_and_destroying_name_the_holders_that_a_removed_deployment_left() {
    let (cluster, _agents) = delivered().await;
    let control = &cluster.control;
    let admin = cluster.operator();
    assert_ne!(describe(&cluster).await.secret.unwrap().last_used_at_ms, 0);
    let rows = journal::last_rows(&cluster.replica.view(), usize::MAX);
    assert!(rows.iter().any(|row| row.action == "secret.delivered"));
    assert_eq!(holders(&cluster).await, ["a 1 active", "b 1 active"]);

    let removal = request!(DeploymentRequest, name = "shop");
    control.remove_deployment(&admin, removal).await.unwrap();
    let kept =
        ["2 nodes will keep version 1 of brno, because no deployment of shop selects the machine: a, b"];
    assert_eq!(dry_run(&cluster, Change::Secret(rotation())).await, kept);
    assert_eq!(
        control.set_secret(&admin, rotation()).await.unwrap().warnings,
        kept
    );

    let destroy = request!(wire::DestroySecretVersionRequest, name = "brno", version = 1);
    assert_eq!(
        dry_run(&cluster, Change::DestroySecretVersion(destroy.clone())).await,
        kept
    );
    assert_eq!(holders(&cluster).await, ["a 1 superseded", "b 1 superseded"]);
    let destroyed = control.destroy_secret_version(&admin, destroy).await.unwrap();
    assert_eq!(destroyed.warnings, kept);
    assert_eq!(holders(&cluster).await, ["a 1 destroyed", "b 1 destroyed"]);
    let described = describe(&cluster).await.holders.unwrap();
    assert_eq!(described.total, 2);
    assert!(
        described.versions[0].nodes[0]
            .not_updated
            .contains("no deployment")
    );

    let asked = request!(wire::GetSecretRequest, name = "brno");
    assert_eq!(control.get_secret(&VIEWER, asked).await.unwrap().holders, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_may_hold_a_secret_until_it_reports_and_deleted_versions_are_listed() {
    let (cluster, [a, b]) = started().await;
    let job = a.job().await;
    let other_job = b.job().await;
    b.finish(&other_job, "succeeded").await;
    assert_eq!(holders(&cluster).await, ["a 1 active maybe", "b 1 active maybe"]);
    let source = &delivery(&job).config.secrets["password"];
    report(&cluster, &a, &[source, "brno@1.1", "west-brno@1.1"]).await;
    assert_eq!(
        holders(&cluster).await,
        ["a 1 active", "b 1 active maybe", "a 0 deleted"]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn warnings_distinguish_updated_offline_and_revoked_holders() {
    let (cluster, [a, b]) = delivered().await;
    let control = &cluster.control;
    let admin = cluster.operator();
    assert_eq!(dry_run(&cluster, Change::Secret(rotation())).await, [""; 0]);
    let destroy = request!(wire::DestroySecretVersionRequest, name = "brno", version = 1);
    assert_eq!(
        dry_run(&cluster, Change::DestroySecretVersion(destroy)).await,
        ["2 nodes will keep version 1 of brno, because no other version is active: a, b"]
    );
    let mut moved = rotation();
    moved.service = Some(request!(wire::ServiceScope, labels = map("site=oslo")));
    assert_eq!(
        dry_run(&cluster, Change::Secret(moved)).await,
        ["2 nodes will lose brno, and the services of shop restart without it: a, b"]
    );

    let revoke = request!(RevokeDeviceRequest, device_id = "a", wait_ms = 1);
    control.revoke_device(&admin, revoke).await.unwrap();
    let devices = [a.machine.device_id, b.machine.device_id];
    drop((a, b));
    for device_id in devices {
        until(&cluster.replica, |view| {
            nodes::node(view, device_id).unwrap().session.is_none()
        })
        .await;
    }
    assert_eq!(
        holders(&cluster).await,
        ["a 1 active revoked offline", "b 1 active offline"]
    );
    let revoked = "1 node will keep version 1 of brno, because the machine is revoked: a";
    assert_eq!(
        dry_run(&cluster, Change::Secret(rotation())).await,
        [
            "1 node will keep version 1 of brno, because the machine is offline: b",
            revoked
        ]
    );
    let removal = request!(wire::RemoveSecretRequest, name = "brno");
    let offline = "1 node will keep version 1 of brno while offline, and then lose it, and the services of shop \
                   restart without it: b";
    assert_eq!(
        control.remove_secret(&admin, removal).await.unwrap().warnings,
        [offline, revoked]
    );
    let revoke = request!(RevokeDeviceRequest, device_id = "b", wait_ms = 1);
    let response = control.revoke_device(&admin, revoke).await.unwrap();
    assert_eq!(response.secrets_to_rotate, ["brno (removed)"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn job_gets_no_secret_that_the_journal_does_not_name_for_its_node() {
    let cluster = shops(&["password"]).await;
    let agent = join(&cluster, "brno").await;
    bind(&cluster, "brno").await;
    bind(&cluster, "oslo").await;
    deploy(&cluster, "shop@1", "1").await;
    assert_eq!(delivery(&agent.job().await).values.len(), 1);
    relabel(&cluster, agent.machine.device_id, "oslo").await;
    let agent = Agent::connect(&cluster.control, agent.machine).await;
    let again = delivery(&agent.job().await);
    assert!(again.values.is_empty());
    assert!(
        again.problem.contains("since the job started"),
        "{}",
        again.problem
    );
}
