//! Tests of withdrawing access: join tokens, the list of stopped work, and schedules of other operators.

use palyra_control::{Caller, TokenSecret};
use palyra_proto::access::v1::{CreateSignInRequest, CreateTokenRequest, RemoveOperatorRequest};
use palyra_proto::cluster::v1::{MintJoinTokenRequest, RevokeJoinTokenRequest};
use palyra_proto::dispatch::v1::InvokeRequest;
use palyra_proto::policy::v1::SetAccessPolicyRequest;
use palyra_proto::schedule::v1::{
    BackfillScheduleRequest, CreateScheduleRequest, ResumeScheduleRequest, ScheduleRequest,
};
use palyra_state::access::{Role, TokenKind};
use palyra_state::dispatch;
use palyra_state::rights::permissions;

use crate::levels::upgrade;
use crate::operators::add;
use crate::requests::request;
use crate::support::{Cluster, Joining, fresh_id, soon, source};

async fn with_ann(role: Role) -> (Cluster, Caller) {
    let cluster = Cluster::found().await;
    upgrade(&cluster).await;
    let peer = add(&cluster, "ann", role.as_str()).await;
    let ann = cluster.control.admit_operator(&peer, permissions::READ).unwrap();
    (cluster, ann)
}

async fn echo(cluster: &Cluster) -> InvokeRequest {
    InvokeRequest {
        device_id: cluster.node("n").await.device_id.to_string(),
        capability: "echo".to_owned(),
        payload: "{}".into(),
        ..Default::default()
    }
}

#[tokio::test]
async fn removing_an_operator_stops_and_lists_their_jobs_and_join_tokens() {
    let (cluster, ann) = with_ann(Role::Admin).await;
    let (control, root) = (&cluster.control, cluster.operator());
    let mint = request!(MintJoinTokenRequest, name = "r4");
    let minted = control.mint_join_token(&ann, mint).await.unwrap();
    control.invoke(&ann, echo(&cluster).await).await.unwrap();
    let remove = request!(
        RemoveOperatorRequest,
        name = "ann",
        request_id = &fresh_id().to_string()
    );
    let removed = soon(control.remove_operator(&root, remove.clone()))
        .await
        .unwrap();
    let stopped: Vec<_> = (removed.stopped.iter())
        .map(|one| format!("{} {} {}", one.outcome, one.kind, one.detail))
        .collect();
    assert_eq!(stopped, ["revoked join_token r4", "cancelled job echo"]);
    assert_eq!(removed.stopped_count, Some(2));
    let again = soon(control.remove_operator(&root, remove)).await.unwrap();
    assert_eq!(again.stopped, removed.stopped, "a retry gets the same list");
    let join = Joining::new(&minted.token).message("r4");
    assert_eq!(control.join(&source(1), join).await.unwrap_err().code(), "E0116");
    let listed = control.list_join_tokens(&root, Default::default()).await.unwrap();
    assert_eq!(listed.tokens[0].state, "revoked");
}

#[tokio::test]
async fn retried_join_is_refused_after_the_join_token_is_revoked() {
    let (cluster, ann) = with_ann(Role::Admin).await;
    let control = &cluster.control;
    let mint = request!(MintJoinTokenRequest, name = "r4");
    let asked = Joining::new(&control.mint_join_token(&ann, mint).await.unwrap().token);
    control.join(&source(1), asked.message("r4")).await.unwrap();
    let revoke = |id: &str| control.revoke_join_token(&ann, request!(RevokeJoinTokenRequest, id = id));
    assert_eq!(revoke("r5").await.unwrap_err().code(), "E0106");
    assert_eq!(revoke("r4").await.unwrap().token.unwrap().state, "used");
    let refused = control.join(&source(1), asked.message("r4")).await.unwrap_err();
    assert_eq!(refused.code(), "E0116");
}

#[tokio::test]
async fn signing_out_does_not_cancel_queued_jobs() {
    let (cluster, ann) = with_ann(Role::Operator).await;
    let control = &cluster.control;
    let link = control
        .create_sign_in(&ann, CreateSignInRequest::default())
        .await
        .unwrap();
    let link = TokenSecret::parse(TokenKind::SignIn, &link.secret);
    let (cookie, _) = control.sign_in(link, [127, 0, 0, 1].into()).await.unwrap();
    let cookie = TokenSecret::parse(TokenKind::Session, &cookie);
    let peer = control.identify_confirmed(cookie).await.unwrap();
    let browser = control.admit_operator(&peer, permissions::JOBS).unwrap();
    control.invoke(&browser, echo(&cluster).await).await.unwrap();
    control.sign_out(cookie).await.unwrap();
    assert_eq!(dispatch::totals(&cluster.replica.view()).open, 1);
}

#[tokio::test]
async fn policy_applies_to_admin_who_starts_another_operators_schedule() {
    let (cluster, ann) = with_ann(Role::Operator).await;
    let (control, root) = (&cluster.control, cluster.operator());
    let create = CreateScheduleRequest {
        job: Some(echo(&cluster).await),
        ..request!(CreateScheduleRequest, name = "s", rhythm = "@daily", zone = "UTC")
    };
    control.create_schedule(&ann, create).await.unwrap();
    let only_ann = r#"permit (principal in Operator::"ann", action, resource);"#;
    let policy = request!(SetAccessPolicyRequest, text = only_ann);
    control.set_access_policy(&root, policy).await.unwrap();
    let named = || request!(ScheduleRequest, name = "s");
    control.pause_schedule(&root, named()).await.unwrap();
    let resume = || request!(ResumeScheduleRequest, name = "s");
    let backfill = request!(BackfillScheduleRequest, name = "s");
    for outcome in [
        control.run_schedule(&root, named()).await,
        control.backfill_schedule(&root, backfill).await,
        control.resume_schedule(&root, resume()).await,
    ] {
        assert_eq!(outcome.unwrap_err().code(), "E0220");
    }
    control.resume_schedule(&ann, resume()).await.unwrap();
    control.run_schedule(&ann, named()).await.unwrap();
}

#[tokio::test]
async fn insufficient_role_error_names_the_token_that_lowered_the_role() {
    let (cluster, ann) = with_ann(Role::Operator).await;
    let control = &cluster.control;
    let token_of = async |caller: &Caller| {
        let create = request!(CreateTokenRequest, name = "ci", role = "operator");
        let secret = control.create_token(caller, create).await.unwrap().secret;
        control
            .identify(TokenSecret::parse(TokenKind::Api, &secret))
            .unwrap()
    };
    let limited = token_of(&cluster.operator()).await;
    let by_token = control.admit_operator(&limited, permissions::JOBS).unwrap();
    let higher = request!(CreateTokenRequest, name = "more", role = "admin");
    for error in [
        control
            .admit_operator(&limited, permissions::CONFIGURE)
            .unwrap_err(),
        control.create_token(&by_token, higher).await.unwrap_err(),
    ] {
        assert_eq!(error.code(), "E0206");
        assert!(
            error
                .to_string()
                .contains("the token ci of root has the role operator"),
            "{error}"
        );
        assert!(error.next().contains("unset PALYRA_TOKEN"), "{error}");
    }
    // The error must not mention the token, because the operator `ann` is not an admin even without it.
    let error = control
        .admit_operator(&token_of(&ann).await, permissions::CONFIGURE)
        .unwrap_err();
    assert!(!error.next().contains("PALYRA_TOKEN"), "{error}");
}
