//! Tests that only operators get a service's output. The HTTP API, the console and MCP make the calls that are tried
//! here. `tests/tidy/results.rs` lists every reader of stored results, so that a new one cannot be forgotten.

use palyra_control::calls;
use palyra_proto::deployment::v1::GetDeploymentRequest;
use palyra_proto::dispatch::v1::{GetRequest, LogsRequest, WaitRequest};
use palyra_proto::rollout::v1::{GroupRolloutResultsRequest, ListRolloutTargetsRequest, RolloutSpec};
use palyra_state::access::Role;
use palyra_state::bundles::{INSTALL, service_output};
use palyra_state::names::LOGS_READ;
use palyra_state::nodes::Effect;
use palyra_state::{Cursor, journal};
use prost::Message as _;

use crate::deployment_health::result;
use crate::deployments::{deploy, join, shops};
use crate::kit::commands::capability;
use crate::operators::add;
use crate::requests::{origin, request};
use crate::rollouts_support::{Agent, register, start};
use crate::support::Cluster;
use crate::viewers::Unary;

const RESULT: &str = r#"{"a":1,"service_output":"\"sesame\\\" \n sesame\\","z":2}"#;

/// The calls that return the output to an operator, each with its request.
fn revealing_calls(rollout: &str, jobs: &[String]) -> Vec<(&'static str, Vec<u8>)> {
    let mut all = vec![
        (
            "/GroupRolloutResults",
            request!(GroupRolloutResultsRequest, rollout = rollout).encode_to_vec(),
        ),
        (
            "/ListRolloutTargets",
            request!(ListRolloutTargetsRequest, rollout = rollout).encode_to_vec(),
        ),
    ];
    for id in jobs {
        all.push((
            "DispatchService/Get",
            request!(GetRequest, id = id).encode_to_vec(),
        ));
        all.push((
            "DispatchService/Wait",
            request!(WaitRequest, id = id).encode_to_vec(),
        ));
        all.push((
            "DispatchService/Logs",
            request!(LogsRequest, id = id).encode_to_vec(),
        ));
    }
    all
}

fn has_output(bytes: &[u8]) -> bool {
    String::from_utf8_lossy(bytes).contains("sesame")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_call_and_no_journal_row_shows_a_viewer_the_output() {
    let mut unary = Unary::default();
    calls::route(&mut unary);
    for outcome in ["failed", "succeeded"] {
        let cluster = shops(&[]).await;
        let viewer = add(&cluster, "vera", "viewer").await;
        let operator = add(&cluster, "otto", "operator").await;
        let agent = join(&cluster, "brno").await;
        cluster
            .control
            .invoke(&cluster.operator(), agent.machine.invoke(INSTALL, "{}"))
            .await
            .unwrap();
        let single = result(&agent, outcome, RESULT).await;
        let mut jobs = vec![single.dispatch_id.clone()];
        agent.send(single).await;
        deploy(&cluster, "shop@1", "1").await;
        let deployed = result(&agent, outcome, RESULT).await;
        jobs.push(deployed.dispatch_id.clone());
        // Without this report, the leader would repair the node, and replace the result.
        crate::deployment_health::report(&cluster, &agent, "1", "health=failing").await;
        agent.send(deployed).await;
        let mut revealing = revealing_calls("shop-r1", &jobs);
        let describe = request!(GetDeploymentRequest, name = "shop", node = "brno");
        revealing.push(("/GetDeployment", describe.encode_to_vec()));
        for (name, request) in revealing {
            let (_, call) = unary.0.iter().find(|(path, _)| path.ends_with(name)).unwrap();
            for (peer, sees) in [(&operator, true), (&viewer, false)] {
                let reply = call(cluster.control.clone(), origin(peer), &request)
                    .await
                    .unwrap();
                assert_eq!(has_output(&reply), sees, "{name} {outcome}");
            }
        }
        for (path, role) in calls::ALL {
            if *role == Role::Viewer
                && path.contains("/List")
                && let Some(call) = unary.0.get(path)
            {
                let reply = call(cluster.control.clone(), origin(&viewer), &[]).await;
                assert!(!reply.is_ok_and(|reply| has_output(&reply)), "{path}");
            }
        }
        // Audit exports and the notifications about jobs are made from these rows.
        let rows = journal::held_after(&cluster.replica.view(), Cursor::default(), 10_000);
        assert!(!rows.is_empty() && rows.iter().all(|row| !has_output(&row.encode_to_vec())));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn viewer_reads_a_log_only_if_the_owner_lists_its_unit() {
    let mut unary = Unary::default();
    calls::route(&mut unary);
    // The first line is a stored format, so it is spelled out here.
    let restricted = r#""-- this log is for operators and admins only --\nsesame""#;
    let truncated = restricted.replace("sesame", &"sesame ".repeat(25_000));
    for (log, is_public) in [
        (r#""10:00 web: sesame""#, true),
        (restricted, false),
        (&truncated, false),
    ] {
        let cluster = shops(&[]).await;
        let viewer = add(&cluster, "vera", "viewer").await;
        let operator = add(&cluster, "otto", "operator").await;
        let machine = cluster.node("brno").await;
        let offered = vec![capability(LOGS_READ, Effect::Idempotent)];
        machine.register_with(&cluster, offered).await;
        let agent = Agent::connect(&cluster.control, machine).await;
        let invocation = agent.machine.invoke(LOGS_READ, "{}");
        cluster
            .control
            .invoke(&cluster.operator(), invocation)
            .await
            .unwrap();
        let single = result(&agent, "succeeded", log).await;
        let jobs = [single.dispatch_id.clone()];
        agent.send(single).await;
        let spec = request!(RolloutSpec, capability = LOGS_READ, all = true);
        start(&cluster, "logs", spec).await.unwrap();
        agent.send(result(&agent, "succeeded", log).await).await;
        for (name, request) in revealing_calls("logs", &jobs) {
            let (_, call) = unary.0.iter().find(|(path, _)| path.ends_with(name)).unwrap();
            for (peer, sees) in [(&operator, true), (&viewer, is_public)] {
                let reply = call(cluster.control.clone(), origin(peer), &request).await;
                assert_eq!(has_output(&reply.unwrap()), sees, "{name} {log:.60}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_below_level_7_does_not_ask_for_the_output() {
    let cluster = Cluster::found().await;
    let machine = cluster.node("till").await;
    register(&cluster, &machine, "brno").await;
    let agent = Agent::connect(&cluster.control, machine).await;
    cluster
        .control
        .invoke(&cluster.operator(), agent.machine.invoke("echo", "{}"))
        .await
        .unwrap();
    assert!(!agent.job().await.takes_service_output);
}

#[test]
fn field_is_removed_at_any_position_and_from_a_truncated_result() {
    for (result, expected) in [
        (RESULT, r#"{"a":1,"z":2}"#),
        (r#"{"service_output":"x"}"#, "{}"),
        (
            r#"{"name":"service_output", "service_output" : "x" }"#,
            r#"{"name":"service_output"}"#,
        ),
    ] {
        assert_eq!(service_output::remove("bundle.rollback", result.into()), expected);
        assert_eq!(service_output::remove("echo", result.into()), result);
    }
    for end in 0..RESULT.len() {
        assert!(
            !has_output(&service_output::remove(INSTALL, RESULT[..end].into())),
            "{end}"
        );
    }
}
