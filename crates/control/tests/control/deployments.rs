//! Tests of deployments on a real leader: which revision a late node gets, and where a secret's value goes.

use std::ops::ControlFlow;

use palyra_bundle::Delivery;
use palyra_control::{Assignment, Outbound};
use palyra_proto::config::v1::object::Spec;
use palyra_proto::deployment::v1::{DeploymentSpec, GetDeploymentRequest, SetDeploymentRequest};
use palyra_proto::dispatch::v1::GetRequest;
use palyra_proto::rollout::v1::RolloutSpec;
use palyra_proto::vault::v1::{RemoveSecretRequest, ServiceScope, SetSecretRequest};
use palyra_state::blobs::{CommitBlob, Holder};
use palyra_state::bundles::INSTALL;
use palyra_state::nodes::Effect;
use palyra_state::{Id, Read as _, deployments, rollouts};

use crate::config_support::{actions, apply, export, plan_prune, send};
use crate::hands::propose;
use crate::kit::commands::capability;
use crate::kit::labels::{label, map};
use crate::requests::{VIEWER, id_of, request};
use crate::rollouts_support::{Agent, fleet};
use crate::support::{Cluster, next, until};

/// Deploys `bundle` to all nodes, with this first wave.
pub(crate) fn setting(name: &str, bundle: &str, wave: &str) -> SetDeploymentRequest {
    let rollout = request!(RolloutSpec, all = true, waves = vec![wave.to_owned()]);
    let spec = request!(DeploymentSpec, name = name, bundle = bundle, rollout = rollout);
    request!(SetDeploymentRequest, spec = spec)
}

/// A cluster with `shop@1` and `shop@2`, whose services have these credentials.
pub(crate) async fn shops(credentials: &[&str]) -> Cluster {
    let cluster = fleet(&[]).await.0;
    for bundle in ["shop@1", "shop@2"] {
        let mut push = crate::kit::bundles::push(bundle, "a");
        push.content.secrets = credentials.iter().map(ToString::to_string).collect();
        for part in [&push.content.head, &push.content.archives[0]] {
            let digest = part.digest;
            let size = part.size;
            let holder = Holder::Upload("root".to_owned());
            propose(
                &cluster.replica,
                cluster.root(),
                CommitBlob { digest, size, holder },
            )
            .await;
        }
        propose(&cluster.replica, cluster.root(), push).await;
    }
    cluster
}

pub(crate) async fn relabel(cluster: &Cluster, device_id: Id, site: &str) {
    propose(
        &cluster.replica,
        cluster.root(),
        label(device_id, &format!("site={site}")),
    )
    .await;
}

/// Connects a new node, which is named after its site.
pub(crate) async fn join(cluster: &Cluster, site: &str) -> Agent {
    let machine = cluster.node(site).await;
    machine
        .register_with(cluster, vec![capability(INSTALL, Effect::Idempotent)])
        .await;
    relabel(cluster, machine.device_id, site).await;
    Agent::connect(&cluster.control, machine).await
}

/// Makes a revision, and returns the id of its rollout.
pub(crate) async fn deploy(cluster: &Cluster, bundle: &str, wave: &str) -> Id {
    let change = cluster
        .control
        .set_deployment(&cluster.operator(), setting("shop", bundle, wave))
        .await;
    id_of(&change.unwrap().deployment.unwrap().rollout)
}

pub(crate) async fn completed(cluster: &Cluster, number: u32) {
    until(&cluster.replica, |view| {
        deployments::deployment(view, "shop").unwrap().completed == number
    })
    .await;
}

/// Binds the secret `SITE`, whose value is `sesame of SITE`, to that site.
pub(crate) async fn bind(cluster: &Cluster, site: &str) {
    let labels = map(&format!("site={site}"));
    let scope = request!(
        ServiceScope,
        bundle = "shop",
        credential = "password",
        labels = labels
    );
    let request = request!(
        SetSecretRequest,
        name = site,
        value = &format!("sesame of {site}"),
        service = scope
    );
    cluster
        .control
        .set_secret(&cluster.operator(), request)
        .await
        .unwrap();
}

pub(crate) fn delivery(job: &Assignment) -> Delivery {
    serde_json::from_slice(&job.configuration).unwrap()
}

fn version(job: &Assignment) -> String {
    let input: serde_json::Value = serde_json::from_slice(&job.payload).unwrap();
    input["version"].as_str().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn value_of_a_secret_is_only_in_the_assignment_of_a_matching_node() {
    let cluster = shops(&["password"]).await;
    let brno = join(&cluster, "brno").await;
    let oslo = join(&cluster, "oslo").await;
    let rome = join(&cluster, "rome").await;
    bind(&cluster, "brno").await;
    bind(&cluster, "oslo").await;
    let rollout = deploy(&cluster, "shop@1", "3").await;
    let assert_hidden = async || {
        let described = request!(GetDeploymentRequest, name = "shop", all_nodes = true);
        let described = cluster.control.get_deployment(&VIEWER, described).await.unwrap();
        let mut text = format!("{described:?} {:?}", export(&cluster).await);
        // The state has the jobs, their inputs and results, and the journal.
        cluster.replica.view().scan(&[0], &[u8::MAX], &mut |_, value| {
            text += &String::from_utf8_lossy(value);
            ControlFlow::Continue(())
        });
        assert!(text.contains("deployment.revised") && !text.contains("sesame"));
    };
    for (agent, value) in [(&brno, "sesame of brno"), (&oslo, "sesame of oslo")] {
        let job = agent.job().await;
        let Delivery { config, values, .. } = delivery(&job);
        assert_eq!(
            values,
            [(config.secrets["password"].clone(), value.to_owned())].into()
        );
        let stored = request!(GetRequest, id = &job.dispatch_id.to_string());
        let stored = cluster.control.get_dispatch(&VIEWER, stored).await.unwrap();
        assert!(!format!("{stored:?} {:?}", job.payload).contains("sesame"));
        assert_hidden().await;
        agent.finish(&job, "succeeded").await;
    }
    completed(&cluster, 1).await;
    assert_hidden().await;
    let target = rollouts::target(&cluster.replica.view(), rollout, rome.machine.device_id).unwrap();
    assert_eq!((&*target.reason, target.tries), ("unconfigured", 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn job_that_is_delivered_again_after_a_relabel_has_no_value() {
    let cluster = shops(&["password"]).await;
    let agent = join(&cluster, "brno").await;
    bind(&cluster, "brno").await;
    deploy(&cluster, "shop@1", "1").await;
    assert_eq!(delivery(&agent.job().await).values.len(), 1);
    relabel(&cluster, agent.machine.device_id, "rome").await;
    let again = delivery(&Agent::connect(&cluster.control, agent.machine).await.job().await);
    assert!(
        again.values.is_empty() && again.problem.contains("password"),
        "{}",
        again.problem
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_that_may_no_longer_have_a_secret_is_told_to_forget_it_now_and_at_each_attach() {
    for is_removed in [false, true] {
        let cluster = shops(&["password"]).await;
        let control = &cluster.control;
        let agent = join(&cluster, "brno").await;
        bind(&cluster, "brno").await;
        deploy(&cluster, "shop@1", "1").await;
        let source = delivery(&agent.job().await).config.secrets["password"].clone();
        let device_id = agent.machine.device_id;
        let node = control
            .admit_node_as(agent.machine.peer(), &device_id.to_string())
            .unwrap();
        // The node is told to forget the unknown secret at once, and may keep its own.
        let state = format!("secret={source} secret=unknown@1.1");
        control
            .report_facts(&node, [("state.shop".to_owned(), state)].into())
            .await
            .unwrap();
        let forgets = async |agent: &Agent| loop {
            match next(&agent.outgoing).await.unwrap() {
                Outbound::Forget(sources) => return sources,
                other => assert!(matches!(other, Outbound::Assignment(_)), "{other:?}"),
            }
        };
        assert_eq!(forgets(&agent).await, ["unknown@1.1"]);
        if is_removed {
            let remove = request!(RemoveSecretRequest, name = "brno");
            control.remove_secret(&cluster.operator(), remove).await.unwrap();
        } else {
            relabel(&cluster, device_id, "rome").await;
        }
        while !forgets(&agent).await.contains(&source) {}
        let again = Agent::connect(control, agent.machine).await;
        assert!(forgets(&again).await.contains(&source));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_node_gets_the_completed_revision_in_an_early_wave_and_only_the_latest_in_the_last() {
    let cluster = shops(&[]).await;
    let first = join(&cluster, "brno").await;
    let earlier = deploy(&cluster, "shop@1", "1").await;
    first.run("succeeded").await;
    completed(&cluster, 1).await;
    deploy(&cluster, "shop@2", "1").await;
    let canary = first.job().await;

    let early = join(&cluster, "oslo").await;
    assert_eq!(version(&early.run("succeeded").await), "1");
    first.finish(&canary, "succeeded").await;
    let last_wave = early.job().await;

    let late = join(&cluster, "rome").await;
    assert_eq!(
        [&canary, &last_wave, &late.run("succeeded").await].map(version),
        ["2"; 3]
    );
    early.finish(&last_wave, "succeeded").await;
    completed(&cluster, 2).await;
    let skipped = rollouts::target(&cluster.replica.view(), earlier, late.machine.device_id);
    assert_eq!(skipped.map_or(0, |target| target.tries), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn applied_deployment_equals_its_export_and_can_be_pruned() {
    let cluster = shops(&[]).await;
    let all = || deployments::all(&cluster.replica.view());
    let wanted = [Spec::Deployment(setting("shop", "shop@1", "2").spec.unwrap())];
    assert_eq!(
        actions(&apply(&cluster, &wanted).await),
        ["create deployment shop"]
    );
    let before = all();
    let mut exported = export(&cluster).await;
    exported.retain(|spec| matches!(spec, Spec::Deployment(_)));
    assert_eq!((before.len(), exported.len()), (1, 1));
    for specs in [&wanted[..], &exported] {
        apply(&cluster, specs).await;
        assert_eq!(all(), before);
    }
    send(&cluster, plan_prune(&cluster, &[]).await.0).await;
    assert_eq!(all(), []);
}
