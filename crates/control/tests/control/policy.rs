//! Tests of the access policy with real Cedar: jobs, retries, tokens, and the placement of runs on workers.

use palyra_control::{Caller, Error, TokenSecret};
use palyra_proto::access::v1::CreateTokenRequest;
use palyra_proto::dispatch::v1::InvokeRequest;
use palyra_proto::policy::v1 as wire;
use palyra_proto::run::v1::StartRequest;
use palyra_state::access::TokenKind;
use palyra_state::rights::permissions;
use palyra_state::{Code, Id, policy, runs};

use crate::hands::{self, Hand, TOOL};
use crate::levels::upgrade;
use crate::support::{Cluster, fresh_id};

fn only(condition: &str) -> String {
    format!("permit (principal, action, resource) when {{ {condition} }};")
}

async fn set(
    cluster: &Cluster,
    condition: &str,
    dry_run: bool,
) -> Result<wire::SetAccessPolicyResponse, Error> {
    let request = wire::SetAccessPolicyRequest {
        text: only(condition),
        dry_run,
        ..Default::default()
    };
    cluster
        .control
        .set_access_policy(&cluster.operator(), request)
        .await
}

async fn remove(cluster: &Cluster) {
    let admin = cluster.operator();
    cluster
        .control
        .remove_access_policy(&admin, Default::default())
        .await
        .unwrap();
}

fn is_denied<T>(outcome: &Result<T, Error>) -> bool {
    matches!(outcome, Err(Error::Rejected(reject)) if reject.kind() == Code::AccessDenied)
}

/// Invokes `echo`, and returns whether the request was deduplicated.
async fn invoke(cluster: &Cluster, caller: &Caller, node: Id, request_id: Id) -> Result<bool, Error> {
    let request = InvokeRequest {
        request_id: request_id.to_string(),
        device_id: node.to_string(),
        capability: "echo".to_owned(),
        payload: "{}".into(),
        ..Default::default()
    };
    Ok(cluster
        .control
        .invoke(caller, request)
        .await?
        .write
        .unwrap()
        .duplicate)
}

#[tokio::test]
async fn concurrent_policy_change_applies_to_new_jobs_but_not_to_retries() {
    let cluster = Cluster::found().await;
    upgrade(&cluster).await;
    let (admin, node, first) = (cluster.operator(), cluster.node("n").await.device_id, fresh_id());
    assert_eq!(invoke(&cluster, &admin, node, first).await, Ok(false));

    // The policy change is proposed first, but is not yet applied when the invocation reads the policy.
    let entries = cluster.last_log();
    let deny_all = policy::Set {
        text: only("false"),
        ..Default::default()
    };
    let change = hands::propose(&cluster.replica, cluster.root(), deny_all);
    let (_, raced) = tokio::join!(biased; change, invoke(&cluster, &admin, node, fresh_id()));
    assert!(is_denied(&raced), "{raced:?}");
    assert!(
        cluster.last_log() >= entries + 3,
        "the change, the stale verdict, the denial"
    );
    assert_eq!(invoke(&cluster, &admin, node, first).await, Ok(true));

    // A policy that this build cannot parse denies everything, but the admin can still remove it.
    let unreadable = policy::Set {
        text: "permit all".to_owned(),
        ..Default::default()
    };
    hands::propose(&cluster.replica, cluster.root(), unreadable).await;
    assert!(is_denied(&invoke(&cluster, &admin, node, fresh_id()).await));
    remove(&cluster).await;
    assert_eq!(invoke(&cluster, &admin, node, fresh_id()).await, Ok(false));
}

#[tokio::test]
async fn policy_dry_run_and_explanation_match_enforcement_for_an_api_token() {
    let cluster = Cluster::found().await;
    upgrade(&cluster).await;
    let (control, admin, node) = (
        &cluster.control,
        cluster.operator(),
        cluster.node("n").await.device_id,
    );
    let create = CreateTokenRequest {
        name: "ci".to_owned(),
        role: "operator".to_owned(),
        ttl_ms: 600_000,
        ..Default::default()
    };
    let secret = control.create_token(&admin, create).await.unwrap().secret;
    let token = control
        .admit_operator(
            &control
                .identify(TokenSecret::parse(TokenKind::Api, &secret))
                .unwrap(),
            permissions::JOBS,
        )
        .unwrap();
    for caller in [&admin, &token, &token] {
        invoke(&cluster, caller, node, fresh_id()).await.unwrap();
    }
    let by_name = set(&cluster, r#"resource == Node::"n""#, false).await;
    assert!(matches!(by_name, Err(Error::Invalid { .. })), "{by_name:?}");

    let admins = r#"principal in Role::"admin" || principal in Operator::"nobody""#;
    let tried = set(&cluster, admins, true).await.unwrap();
    assert!(tried.warnings[0].contains("nobody"));
    let replay = tried.replay.unwrap();
    assert_eq!((replay.allowed, replay.denied, replay.complete), (1, 2, true));
    assert_eq!(replay.denials[0].principal, "root/ci");

    assert_eq!(set(&cluster, admins, false).await.unwrap().version, 1);
    for (caller, name, allowed) in [(&admin, "root", true), (&token, "root/ci", false)] {
        let request = wire::ExplainPolicyRequest {
            principal: name.to_owned(),
            capability: "echo".to_owned(),
            node: "n".to_owned(),
            ..Default::default()
        };
        assert_eq!(
            control.explain_policy(&admin, request).await.unwrap().allowed,
            allowed
        );
        assert_eq!(invoke(&cluster, caller, node, fresh_id()).await.is_ok(), allowed);
    }
}

#[tokio::test]
async fn runs_are_placed_only_on_workers_that_current_policy_permits() {
    let cluster = Cluster::found().await;
    upgrade(&cluster).await;
    cluster.hold_workers_to(hands::policy()).await;
    let other = Hand::ready(&cluster, "other", 1).await;
    let start = async || {
        let run_id = cluster.grant().await;
        let request = StartRequest {
            run_id: run_id.to_string(),
            tool: TOOL.to_owned(),
            ..Default::default()
        };
        cluster
            .control
            .start_run(&cluster.operator(), request)
            .await
            .map(|_| run_id)
    };
    set(&cluster, r#"resource.name like "ours-*""#, false)
        .await
        .unwrap();
    assert!(is_denied(&start().await));

    let ours = Hand::ready(&cluster, "ours-1", 1).await;
    let runs = [start().await, start().await, start().await].map(Result::unwrap);
    assert_eq!(ours.offered().await.run_id, runs[0]);
    let newcomer = Hand::ready(&cluster, "ours-2", 1).await;
    assert_eq!(newcomer.offered().await.run_id, runs[1]);
    assert_eq!(
        runs::run(&cluster.replica.view(), runs[2]).unwrap().worker_id,
        None
    );

    let tried = set(&cluster, r#"resource.name == "ours-1""#, true).await.unwrap();
    let replay = tried.replay.unwrap();
    assert_eq!(
        (replay.allowed, replay.denials[0].node_name.as_str()),
        (2, "ours-2")
    );

    remove(&cluster).await;
    assert_eq!(other.offered().await.run_id, runs[2]);
}
