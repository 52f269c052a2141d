//! Tests of what operators see for blocked or failing schedules, gone nodes and pending approvals.

use std::time::Duration;

use palyra_control::{Caller, Completion, Limits, Timings, TokenSecret};
use palyra_proto::access::v1::{CreateTokenRequest, RevokeTokenRequest};
use palyra_proto::cluster::v1::StatusResponse;
use palyra_proto::dispatch::v1::InvokeRequest;
use palyra_proto::node::v1::{RemoveDeviceRequest, RevokeDeviceRequest};
use palyra_proto::policy::v1::SetAccessPolicyRequest;
use palyra_proto::run::v1::{self as run, StartRequest};
use palyra_proto::schedule::v1::{
    CreateScheduleRequest, GetScheduleRequest, ListSchedulesRequest, ScheduleInfo,
};
use palyra_state::access::TokenKind;
use palyra_state::rights::permissions;
use palyra_state::schedules::{self, Fire, Firing, Pause};
use palyra_state::{Actor, Id, approvals, limits, nodes};

use crate::hands::{self, Hand, TOOL, propose};
use crate::levels::upgrade;
use crate::requests::{VIEWER, id_of, request};
use crate::support::{Cluster, Machine, quick, soon, succeeded, until};

async fn cluster_with_node(timings: Timings) -> (Cluster, Machine) {
    let cluster = Cluster::found_with(timings, Limits::default()).await;
    upgrade(&cluster).await;
    let node = cluster.node("web-1").await;
    (cluster, node)
}

fn job(name: &str, rhythm: &str, node: &Machine) -> CreateScheduleRequest {
    request!(
        CreateScheduleRequest,
        name = name,
        rhythm = rhythm,
        job = node.invoke("pay", "{}")
    )
}

async fn create_as(cluster: &Cluster, caller: &Caller, request: CreateScheduleRequest) -> ScheduleInfo {
    let change = cluster.control.create_schedule(caller, request).await;
    change.unwrap().schedule.unwrap()
}

async fn create(cluster: &Cluster, request: CreateScheduleRequest) -> ScheduleInfo {
    create_as(cluster, &cluster.operator(), request).await
}

async fn get(cluster: &Cluster, name: &str) -> ScheduleInfo {
    let (admin, request) = (cluster.operator(), request!(GetScheduleRequest, name = name));
    let answer = cluster.control.get_schedule(&admin, request).await;
    answer.unwrap().schedule.unwrap()
}

async fn status(cluster: &Cluster) -> StatusResponse {
    let answer = cluster.control.cluster_status(&cluster.admin, Default::default());
    answer.await.unwrap()
}

async fn warnings(cluster: &Cluster, code: &str) -> String {
    let all = status(cluster).await.warnings.into_iter();
    all.filter(|warning| warning.starts_with(code)).collect()
}

/// Checks the state and problem of a schedule in its description, in the list, and in the cluster's warnings.
async fn expect(cluster: &Cluster, name: &str, state: &str, problem: &str) {
    let it = get(cluster, name).await;
    assert!(it.state == state && it.problem.contains(problem), "{it:?}");
    let request = request!(ListSchedulesRequest, state = state);
    let listed = cluster.control.list_schedules(&VIEWER, request).await.unwrap();
    assert!(listed.schedules.iter().any(|it| it.name == name));
    let warned = warnings(cluster, "E171").await;
    if problem.is_empty() {
        assert!(it.problem.is_empty() && !warned.contains(name), "{warned}");
    } else {
        assert!(warned.contains(&format!("{state}: {name} (")), "{warned}");
        assert!(warned.contains(problem) && !it.fix.is_empty(), "{warned}");
    }
}

/// Fires the next occurrence of an `@every 10s` schedule immediately. Returns the id of its current job or run.
async fn fire(cluster: &Cluster, name: &str) -> Option<Id> {
    let it = schedules::schedule(&cluster.replica.view(), name).unwrap();
    let firing = Firing {
        name: it.name,
        revision: it.revision,
        settled_at: it.settled_at,
        occurrence: it.next_at,
        next_at: it.next_at + 10_000,
        ..Firing::default()
    };
    let command = Fire {
        wall_ms: it.next_at,
        firings: vec![firing],
    };
    propose(&cluster.replica, Actor::System, command).await;
    schedules::schedule(&cluster.control.read(None).await.unwrap().0, name)?.current
}

async fn finish(cluster: &Cluster, node: &Machine, id: Id, outcome: &str) {
    let epoch = nodes::node(&cluster.replica.view(), node.device_id)
        .unwrap()
        .last_epoch;
    let completion = Completion {
        outcome: outcome.to_owned(),
        ..succeeded(id, epoch)
    };
    let caller = cluster.control.admit_node(node.peer()).unwrap();
    cluster.control.complete(&caller, completion).await.unwrap();
    cluster.control.read(None).await.unwrap();
}

async fn revoke(cluster: &Cluster, name: &str) -> Vec<String> {
    let request = request!(RevokeDeviceRequest, device_id = name, reason = "reinstalled");
    let answer = cluster.control.revoke_device(&cluster.operator(), request).await;
    answer.unwrap().stopped_schedules
}

#[tokio::test]
async fn revoking_or_removing_a_node_blocks_its_schedules() {
    let (cluster, node) = cluster_with_node(quick()).await;
    create(&cluster, job("nightly", "@every 10s", &node)).await;
    create(&cluster, job("other", "@daily", &cluster.node("web-2").await)).await;
    expect(&cluster, "nightly", "active", "").await;

    assert_eq!(revoke(&cluster, "web-1").await, ["nightly"]);
    expect(&cluster, "nightly", "blocked", "node web-1 was revoked").await;
    expect(&cluster, "other", "active", "").await;
    assert_eq!(status(&cluster).await.work.unwrap().schedules_blocked, 1);
    fire(&cluster, "nightly").await;
    let reason = get(&cluster, "nightly").await.slots.remove(0).reason;
    assert_eq!(reason, "E0302: device web-1 was revoked");

    let successor = cluster.node("web-1").await;
    let request = request!(RemoveDeviceRequest, device_id = node.device_id.to_string());
    let removed = cluster.control.remove_device(&cluster.operator(), request).await;
    assert_eq!(removed.unwrap().stopped_schedules, ["nightly"]);
    expect(&cluster, "nightly", "blocked", "node web-1 was removed").await;
    let it = get(&cluster, "nightly").await;
    assert_eq!(it.target, "pay on web-1");
    assert!(it.fix.contains("--node web-1"), "{}", it.fix);

    let mut again = job("nightly", "@every 10s", &successor);
    again.replace = true;
    create(&cluster, again).await;
    expect(&cluster, "nightly", "active", "").await;
}

#[tokio::test]
async fn schedule_is_blocked_while_its_job_cannot_run_on_the_node() {
    let (cluster, node) = cluster_with_node(quick()).await;
    create(&cluster, job("nightly", "@daily", &node)).await;
    node.register_with(&cluster, Vec::new()).await;
    expect(
        &cluster,
        "nightly",
        "blocked",
        "does not offer the capability pay",
    )
    .await;
    node.register(&cluster).await;
    let cordon = request!(nodes::Cordon, device_id = node.device_id, reason = "closed");
    propose(&cluster.replica, cluster.root(), cordon).await;
    expect(&cluster, "nightly", "blocked", "node web-1 is cordoned").await;
    let uncordon = request!(nodes::Uncordon, device_id = node.device_id);
    propose(&cluster.replica, cluster.root(), uncordon).await;
    for (effect, state, problem) in [("forbid", "blocked", "access policy"), ("permit", "active", "")] {
        let text = format!("{effect} (principal, action, resource);");
        let (admin, request) = (cluster.operator(), request!(SetAccessPolicyRequest, text = text));
        cluster.control.set_access_policy(&admin, request).await.unwrap();
        expect(&cluster, "nightly", state, problem).await;
    }
}

#[tokio::test]
async fn status_warns_about_a_long_offline_node_until_it_is_revoked() {
    let (cluster, node) = cluster_with_node(Timings {
        suspect_for: Duration::from_millis(300),
        lost_after: Some(Duration::from_millis(300)),
        ..quick()
    })
    .await;
    let session = node.attach(&cluster, &[]).await.unwrap();
    create(&cluster, job("nightly", "@daily", &node)).await;
    drop(session);
    until(&cluster.replica, |view| nodes::totals(view).gone == 1).await;
    expect(&cluster, "nightly", "blocked", "node web-1 is gone").await;
    assert!(
        warnings(&cluster, "E1530")
            .await
            .contains("1 node is gone: web-1;")
    );
    let admin = cluster.operator();
    let refused = cluster.control.invoke(&admin, node.invoke("echo", "{}")).await;
    assert!(
        refused
            .unwrap_err()
            .to_string()
            .starts_with("node web-1 has been marked as gone")
    );

    revoke(&cluster, "web-1").await;
    assert_eq!(warnings(&cluster, "E1530").await, "");
    assert_eq!(status(&cluster).await.work.unwrap().nodes_gone_expected, 1);
}

#[tokio::test]
async fn status_warns_about_a_failing_mcp_server_while_its_node_is_online() {
    let (cluster, node) = cluster_with_node(quick()).await;
    let session = node.attach(&cluster, &[]).await.unwrap();
    let caller = cluster.control.admit_node(node.peer()).unwrap();
    let facts = [("mcp_failing".to_owned(), "files".to_owned())].into();
    cluster.control.report_facts(&caller, facts).await.unwrap();
    let warning = warnings(&cluster, "E1532").await;
    assert!(
        warning.contains("1 node is reporting a failing MCP server: web-1;"),
        "{warning}"
    );
    assert_eq!(status(&cluster).await.work.unwrap().nodes_mcp_failing, 1);

    drop(session);
    until(&cluster.replica, |view| nodes::totals(view).online == 0).await;
    assert_eq!(warnings(&cluster, "E1532").await, "");
}

#[tokio::test]
async fn unknown_capability_error_lists_what_the_node_offers() {
    let (cluster, node) = cluster_with_node(quick()).await;
    let admin = cluster.operator();
    let refused = cluster.control.invoke(&admin, node.invoke("patch", "{}")).await;
    let refused = refused.unwrap_err();
    assert_eq!(
        refused.to_string(),
        "node web-1 has no capability patch (it offers echo, pay)"
    );
    assert_eq!(refused.next(), "run `palyra node describe web-1`");

    // The name now belongs to another device, so the error must show the id.
    revoke(&cluster, "web-1").await;
    cluster.node("web-1").await;
    let refused = cluster.control.invoke(&admin, node.invoke("echo", "{}")).await;
    assert!(
        refused
            .unwrap_err()
            .to_string()
            .contains(&node.device_id.to_string())
    );
}

#[tokio::test]
async fn three_failures_mark_a_schedule_as_failing_until_it_succeeds() {
    let (cluster, node) = cluster_with_node(quick()).await;
    let _session = node.attach(&cluster, &[]).await.unwrap();
    create(&cluster, job("nightly", "@every 10s", &node)).await;
    for (outcome, state, problem) in [
        ("failed", "active", ""),
        ("rejected", "active", ""),
        ("failed", "failing", "its last 3 occurrences failed"),
        ("succeeded", "active", ""),
    ] {
        finish(&cluster, &node, fire(&cluster, "nightly").await.unwrap(), outcome).await;
        expect(&cluster, "nightly", state, problem).await;
    }
    soon(async {
        while cluster.control.finished_work()[0].finished < 4 {
            tokio::task::yield_now().await;
        }
    })
    .await;
    assert_eq!(status(&cluster).await.work.unwrap().failed_jobs, 3);
}

#[tokio::test]
async fn repeatedly_skipped_schedule_is_marked_as_failing() {
    let (cluster, node) = cluster_with_node(quick()).await;
    create(&cluster, job("nightly", "@every 10s", &node)).await;
    for _ in 0..3 {
        fire(&cluster, "nightly").await;
        expect(&cluster, "nightly", "active", "").await;
    }
    fire(&cluster, "nightly").await;
    expect(&cluster, "nightly", "failing", "earlier work was under way").await;
}

#[tokio::test]
async fn paused_schedule_causes_a_warning_only_if_paused_automatically() {
    let (cluster, node) = cluster_with_node(quick()).await;
    let _session = node.attach(&cluster, &[]).await.unwrap();
    let mut request = job("nightly", "@every 10s", &node);
    request.pause_after = 1;
    create(&cluster, request).await;
    create(&cluster, job("resting", "@daily", &node)).await;
    propose(
        &cluster.replica,
        cluster.root(),
        request!(Pause, name = "resting"),
    )
    .await;
    finish(
        &cluster,
        &node,
        fire(&cluster, "nightly").await.unwrap(),
        "failed",
    )
    .await;
    expect(&cluster, "nightly", "paused", "failures in a row: 1").await;
    expect(&cluster, "resting", "paused", "").await;
}

#[tokio::test]
async fn schedule_is_blocked_if_its_token_expires_before_the_next_run() {
    let (cluster, node) = cluster_with_node(quick()).await;
    let control = &cluster.control;
    let request = request!(
        CreateTokenRequest,
        name = "ci",
        role = "operator",
        ttl_ms = 600_000
    );
    let made = control.create_token(&cluster.operator(), request).await.unwrap();
    let peer = control.identify(TokenSecret::parse(TokenKind::Api, &made.secret));
    let token = control.admit_operator(&peer.unwrap(), permissions::JOBS).unwrap();

    let often = create_as(&cluster, &token, job("often", "@every 10s", &node)).await;
    let expiry = made.token.unwrap().expires_at_ms;
    assert_eq!((often.token.as_str(), often.token_expires_at_ms), ("ci", expiry));
    expect(&cluster, "often", "active", "").await;
    create_as(&cluster, &token, job("rarely", "0 0 29 2 *", &node)).await;
    expect(&cluster, "rarely", "blocked", "its token ci expires before").await;

    let request = request!(RevokeTokenRequest, name = "ci");
    control.revoke_token(&cluster.operator(), request).await.unwrap();
    expect(&cluster, "often", "paused", "revoked").await;
    assert_eq!(status(&cluster).await.work.unwrap().schedules_auto_paused, 2);
}

#[tokio::test]
async fn scheduled_tool_run_requires_an_approval_and_a_usable_worker() {
    let (cluster, _) = cluster_with_node(quick()).await;
    let run = request!(StartRequest, tool = TOOL);
    let request = request!(
        CreateScheduleRequest,
        name = "report",
        rhythm = "@daily",
        run = run
    );
    let approval_id = id_of(&create(&cluster, request).await.approval_id);
    expect(&cluster, "report", "unapproved", "waits for a decision").await;
    let fleet = status(&cluster).await.fleet.unwrap();
    assert_eq!((fleet.pending_approvals, fleet.pending_pairings), (1, 0));

    let decide = request!(approvals::Decide, approval_id = approval_id, allow = true);
    propose(&cluster.replica, cluster.root(), decide).await;
    expect(&cluster, "report", "blocked", "worker policy does not list").await;
    cluster.hold_workers_to(hands::policy()).await;
    expect(&cluster, "report", "blocked", "no usable worker offers").await;
    let _workers = (
        Hand::ready(&cluster, "w1", 1).await,
        Hand::ready(&cluster, "w2", 1).await,
    );
    expect(&cluster, "report", "active", "").await;
    assert_eq!(revoke(&cluster, "w1").await, [""; 0]);
    assert_eq!(revoke(&cluster, "w2").await, ["report"]);
    expect(&cluster, "report", "blocked", "no usable worker offers").await;
}

#[tokio::test]
async fn every_schedule_setting_can_be_read_back() {
    let (cluster, node) = cluster_with_node(quick()).await;
    let mut request = job("d", "*/90 * * * *", &node);
    request.job = Some(InvokeRequest {
        timeout_ms: 20 * limits::HOUR,
        priority: "high".to_owned(),
        max_attempts: 2,
        ..node.invoke("echo", "{}")
    });
    create(&cluster, request).await;
    let it = get(&cluster, "d").await;
    assert_eq!((it.timeout_ms, it.max_attempts), (20 * limits::HOUR, 2));
    assert_eq!(
        [it.device_name, it.capability, it.priority],
        ["web-1", "echo", "high"]
    );
    assert!(it.notes[0].contains("--every 90m"));

    let run = StartRequest {
        tool: TOOL.to_owned(),
        scope: Some(request!(run::WorkspaceScope, root = "data")),
        limits: Some(request!(run::Limits, network = true)),
        effect: "idempotent".to_owned(),
        max_attempts: 2,
        ttl_ms: 20_000,
        timeout_ms: 90_000,
        min_evidence: "supervisor".to_owned(),
        labels: [("site".to_owned(), "brno".to_owned())].into(),
        ..StartRequest::default()
    };
    create(
        &cluster,
        request!(
            CreateScheduleRequest,
            name = "r",
            rhythm = "@daily",
            run = run.clone()
        ),
    )
    .await;
    let it = get(&cluster, "r").await;
    let read = StartRequest {
        tool: it.tool,
        scope: it.scope,
        limits: it.limits,
        effect: it.effect,
        max_attempts: it.max_attempts,
        ttl_ms: it.ttl_ms,
        timeout_ms: it.timeout_ms,
        min_evidence: it.min_evidence,
        labels: it.labels,
        ..StartRequest::default()
    };
    assert_eq!(read, run);
}
