//! Tests of what deployments conclude from the nodes' reports: digests, health, warnings and notifications.

use std::collections::BTreeMap;

use palyra_control::Completion;
use palyra_proto::config::v1::object::Spec;
use palyra_proto::deployment::v1::{GetDeploymentRequest, GetDeploymentResponse};
use palyra_proto::notify::v1::{CreateReceiverRequest, ReceiverSpec};
use palyra_proto::rollout::v1::{PreviewRolloutRequest, RolloutSpec};
use palyra_state::limits::MINUTE;
use palyra_state::nodes::{self, Effect};
use palyra_state::{Condition, Cursor, Digest, journal, notify};

use crate::config_support::apply;
use crate::deployments::{bind, completed, delivery, deploy, join, relabel, setting, shops};
use crate::kit::commands::capability;
use crate::kit::{self, operator};
use crate::requests::request;
use crate::rollouts_support::Agent;
use crate::support::{Cluster, succeeded};
use crate::watcher_support::Scene;

const CHANGED: &str = r#"{"changed":true}"#;
const UNCHANGED: &str = r#"{"changed":false}"#;
const FAILING: &str = "health=failing cause=web+exited+with+3";

fn facts(version: &str, state: &str) -> BTreeMap<String, String> {
    [("bundle.shop", version), ("state.shop", state)]
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .into()
}

/// Reports exactly this state, as an agent without digests does.
async fn report_raw(cluster: &Cluster, agent: &Agent, version: &str, state: &str) {
    let device = agent.machine.device_id.to_string();
    let node = cluster
        .control
        .admit_node_as(agent.machine.peer(), &device)
        .unwrap();
    cluster
        .control
        .report_facts(&node, facts(version, state))
        .await
        .unwrap();
}

/// Reports the catalog's digest of a version, and these further words.
pub(crate) async fn report(cluster: &Cluster, agent: &Agent, version: &str, words: &str) {
    let digest = Digest::of(format!("shop@{version}").as_bytes()).to_string();
    report_raw(cluster, agent, version, &format!("digest={digest:.20} {words}")).await;
}

/// Waits for a job, and returns this result for it, without sending it.
pub(crate) async fn result(agent: &Agent, outcome: &str, payload: &str) -> Completion {
    let job = agent.job().await;
    assert!(job.takes_service_output);
    Completion {
        outcome: outcome.to_owned(),
        payload: payload.to_owned().into(),
        error_message: "N1266".to_owned(),
        ..succeeded(job.dispatch_id, job.epoch)
    }
}

async fn install(cluster: &Cluster, agent: &Agent, version: &str, words: &str, payload: &str) {
    let result = result(agent, "succeeded", payload).await;
    report(cluster, agent, version, words).await;
    assert!(agent.send(result).await.accepted);
}

async fn describe(cluster: &Cluster) -> GetDeploymentResponse {
    let request = request!(GetDeploymentRequest, name = "shop");
    cluster
        .control
        .get_deployment(&cluster.operator(), request)
        .await
        .unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_with_another_digest_is_stuck_until_a_new_version_is_packed() {
    let cluster = shops(&[]).await;
    let first = join(&cluster, "brno").await;
    deploy(&cluster, "shop@1", "1").await;
    install(&cluster, &first, "1", "health=working", CHANGED).await;
    completed(&cluster, 1).await;
    let late = join(&cluster, "oslo").await;
    report_raw(&cluster, &late, "1", "digest=0123 health=working").await;
    late.run("failed").await;
    let node = &describe(&cluster).await.nodes[0];
    assert_eq!([&node.name, &node.state, &node.digest], ["oslo", "stuck", "0123"]);
    assert!(
        node.cause
            .contains("other files under the version number 1; pack a new version"),
        "{node:?}"
    );

    report(
        &cluster,
        &first,
        "1",
        "altered health=working problem=bin/web+differs",
    )
    .await;
    let node = &describe(&cluster).await.nodes[1];
    assert!(
        node.state == "behind" && node.cause.starts_with("bin/web differs;"),
        "{node:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_job_outweighs_a_version_without_a_digest_until_a_job_succeeds() {
    let cluster = shops(&[]).await;
    let agent = join(&cluster, "brno").await;
    report_raw(&cluster, &agent, "1", "highest=1").await;
    deploy(&cluster, "shop@1", "1").await;
    agent.send(result(&agent, "failed", "").await).await;
    let node = &describe(&cluster).await.nodes[0];
    assert_eq!([&node.state, &node.cause], ["stuck", "N1266"]);

    let mut next = setting("shop", "shop@1", "2");
    next.dry_run = true;
    let preview = cluster
        .control
        .set_deployment(&cluster.operator(), next)
        .await
        .unwrap();
    assert_eq!(preview.deployment.unwrap().nodes.unwrap().current, 0);
    deploy(&cluster, "shop@1", "2").await;
    agent.run("succeeded").await;
    let counts = describe(&cluster).await.deployment.unwrap().nodes.unwrap();
    assert_eq!([counts.current, counts.unknown, counts.stuck], [1, 1, 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failing_nodes_are_listed_first_and_counted_and_stay_current() {
    let cluster = shops(&[]).await;
    deploy(&cluster, "shop@1", "1").await;
    let mut agents = Vec::new();
    let reports = [""; 12]
        .into_iter()
        .chain(["health=working", "health=stopped cause=web", FAILING]);
    for (number, words) in reports.enumerate() {
        let agent = join(&cluster, &format!("n{number}")).await;
        install(&cluster, &agent, "1", words, CHANGED).await;
        agents.push(agent);
    }
    let found = describe(&cluster).await;
    let counts = found.deployment.unwrap().nodes.unwrap();
    assert_eq!(
        [
            counts.current,
            counts.working,
            counts.failing,
            counts.stopped,
            counts.unknown
        ],
        [15, 1, 1, 1, 12]
    );
    let listed = Vec::from_iter(found.nodes.iter().map(|node| node.health.as_str()));
    assert_eq!(listed, ["failing", "stopped"]);
    let group = found.groups.iter().find(|group| group.value == "n14").unwrap();
    assert_eq!(group.nodes.unwrap().failing_changed, 1);

    let work = cluster.control.work_report();
    let warnings = work.warnings.join("\n");
    assert!(
        warnings.contains("E2933: 1 deployment is failing: shop (on n14: web exited with 3)"),
        "{warnings}"
    );
    assert!(warnings.contains("E2934") && work.status.deployments_failing == 1);
    let metrics = cluster.control.deployment_health(&work);
    assert_eq!(
        Condition::ALL.map(|health| metrics[&("shop".to_owned(), health)]),
        [1, 1, 12, 1]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revision_answers_for_a_node_that_it_repaired_but_not_for_one_that_it_left_alone() {
    let cluster = shops(&[]).await;
    let agent = join(&cluster, "brno").await;
    report(&cluster, &agent, "1", FAILING).await;
    for (number, payload) in [(1, UNCHANGED), (2, CHANGED), (3, UNCHANGED)] {
        deploy(&cluster, "shop@1", &number.to_string()).await;
        install(&cluster, &agent, "1", FAILING, payload).await;
        completed(&cluster, number).await;
        assert_eq!(
            describe(&cluster).await.nodes[0].failing_changed,
            payload == CHANGED,
            "{number}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rollback_answers_for_the_failed_revision_before_it_unless_its_job_was_rejected() {
    for outcome in ["failed", "rejected"] {
        let cluster = shops(&[]).await;
        let agent = join(&cluster, "brno").await;
        deploy(&cluster, "shop@1", "1").await;
        install(&cluster, &agent, "1", FAILING, CHANGED).await;
        completed(&cluster, 1).await;
        deploy(&cluster, "shop@2", "1").await;
        agent
            .send(result(&agent, outcome, r#"{"service_output":"schema 2"}"#).await)
            .await;
        deploy(&cluster, "shop@1", "1").await;
        install(&cluster, &agent, "1", FAILING, UNCHANGED).await;
        completed(&cluster, 3).await;
        let found = describe(&cluster).await;
        assert_eq!(found.nodes[0].failing_changed, outcome == "failed");
        assert_eq!(found.nodes[0].service_output, "schema 2");
        assert_eq!(
            Vec::from_iter(found.revisions.iter().map(|revision| revision.failed)),
            [false, true, false]
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_that_keeps_a_withdrawn_secret_is_shown_even_outside_the_selector() {
    let cluster = shops(&["password"]).await;
    let agent = join(&cluster, "brno").await;
    bind(&cluster, "brno").await;
    let mut set = setting("shop", "shop@1", "1");
    set.spec.as_mut().unwrap().rollout = Some(request!(RolloutSpec, selector = "site!=rome"));
    cluster
        .control
        .set_deployment(&cluster.operator(), set)
        .await
        .unwrap();
    let source = delivery(&agent.job().await).config.secrets["password"].clone();
    report(&cluster, &agent, "1", &format!("secret={source}")).await;
    let kept = "it still has the secret brno";
    assert!(!describe(&cluster).await.nodes[0].cause.contains(kept));
    relabel(&cluster, agent.machine.device_id, "oslo").await;
    assert!(describe(&cluster).await.nodes[0].cause.contains(kept));
    relabel(&cluster, agent.machine.device_id, "rome").await;
    assert!(describe(&cluster).await.unselected_nodes[0].cause.contains(kept));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn previews_mention_the_data_and_a_deployed_service() {
    let cluster = shops(&[]).await;
    let root = cluster.operator();
    let agent = join(&cluster, "brno").await;
    report(&cluster, &agent, "2", "kept=1 highest=2").await;
    let change = cluster
        .control
        .set_deployment(&root, setting("shop", "shop@1", "1"))
        .await
        .unwrap();
    assert_eq!(
        change.warnings,
        ["1 node will go back from 2 to shop@1 (the application's data stay as they are now): brno"]
    );

    let machine = cluster.node("oslo").await;
    let offered = ["service.stop", "service.start"].map(|name| capability(name, Effect::Idempotent));
    machine.register_with(&cluster, offered.into()).await;
    let _session = machine.attach(&cluster, &[]).await.unwrap();
    for (name, input, warns) in [
        ("service.stop", r#"{"unit":"palyra-app-shop.web.service"}"#, true),
        ("service.stop", r#"{"unit":"palyra-app-shop2.web"}"#, false),
        ("service.start", r#"{"unit":"palyra-app-shop.web"}"#, false),
    ] {
        let job = cluster
            .control
            .invoke(&root, machine.invoke(name, input))
            .await
            .unwrap();
        let spec = request!(RolloutSpec, capability = name, input = input, all = true);
        let rollout = cluster
            .control
            .preview_rollout(&root, request!(PreviewRolloutRequest, spec = spec))
            .await
            .unwrap();
        for warnings in [job.warnings, rollout.notes] {
            assert_eq!(
                warnings.concat().contains("a service of the deployment shop"),
                warns,
                "{name} {input}"
            );
        }
    }
}

fn report_in(scene: &mut Scene, state: &str) {
    let command = nodes::ReportFacts {
        excerpts: Default::default(),
        device_id: scene.world.id("till"),
        values: facts("1", state),
    };
    let node = scene.world.node("till");
    scene.world.accept(node, command);
}

fn outage_rows(scene: &Scene) -> Vec<String> {
    let rows = journal::held_after(&scene.world.state, Cursor::default(), 10_000);
    rows.iter()
        .filter_map(|row| {
            Some(format!(
                "{} {}",
                row.action.strip_prefix("node.bundle_")?,
                row.detail("reason")
            ))
        })
        .collect()
}

#[test]
fn outage_is_notified_and_journaled_once_and_unknown_health_changes_nothing() {
    for fails_over in [false, true] {
        let scene = &mut Scene::new("deployment.failing", "");
        scene.world.raise_level(7);
        scene.add("till", "site=brno", 1);
        kit::deployments::push(&mut scene.world, "1");
        scene
            .world
            .accept(operator("root"), kit::deployments::set("pos", "1"));
        for (state, expected) in [
            ("health=unknown", ""),
            ("health=working", ""),
            (
                "health=stopped cause=web",
                "deployment.failing pos has a stopped service: web",
            ),
            (FAILING, "deployment.failing pos is failing: web exited with 3"),
            ("health=unknown", ""),
            ("health=failing cause=other", ""),
            ("health=unknown", ""),
            ("health=working", "deployment.recovered pos works again"),
        ] {
            report_in(scene, state);
            if fails_over {
                scene.watcher = Default::default();
            }
            let sent = scene
                .wait(MINUTE)
                .into_iter()
                .map(|event| format!("{} {}", event.kind, event.text.lines().next().unwrap()));
            assert_eq!(String::from_iter(sent), expected, "{state}");
        }
        assert_eq!(
            outage_rows(scene),
            ["stopped web", "failing web exited with 3", "recovered "]
        );
        assert_eq!(nodes::with_outages(&scene.world.state, 9), []);
    }
}

#[test]
fn outage_below_level_7_writes_nothing_and_is_indexed_when_the_level_rises() {
    let mut scene = Scene::new("node.offline", "");
    scene.world.raise_level(6);
    scene.add("till", "site=brno", 1);
    report_in(&mut scene, FAILING);
    assert!(outage_rows(&scene).is_empty() && nodes::with_outages(&scene.world.state, 9).is_empty());
    scene.world.raise_level(7);
    assert_eq!(
        nodes::with_outages(&scene.world.state, 9),
        [scene.world.id("till")]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn receiver_gets_failing_deployments_only_on_request() {
    let cluster = shops(&[]).await;
    let mut events = set_receiver(&cluster, Vec::new()).await;
    assert!(events.iter().any(|event| event == "deployment.stuck"));
    assert!(events.iter().all(|event| event != "deployment.failing"));
    events.push("deployment.failing".to_owned());
    events.sort();
    assert_eq!(set_receiver(&cluster, events.clone()).await, events);
}

/// Applies a receiver with these events, and returns the stored ones.
async fn set_receiver(cluster: &Cluster, events: Vec<String>) -> Vec<String> {
    let spec = request!(ReceiverSpec, events = events);
    let receiver = request!(
        CreateReceiverRequest,
        name = "ops",
        url = "https://hooks.example/ops",
        spec = spec
    );
    apply(cluster, &[Spec::Receiver(receiver)]).await;
    notify::receiver(&cluster.replica.view(), "ops")
        .unwrap()
        .spec
        .events
}
