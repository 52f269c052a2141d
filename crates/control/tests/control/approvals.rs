//! Tests of approvals and grants: one operator requests them, another decides, and undecided ones expire.

use palyra_control::{Caller, Error};
use palyra_platform as platform;
use palyra_proto::access::v1::RemoveOperatorRequest;
use palyra_proto::approval::v1::{
    ApprovalPolicy, CreateGrantRequest, DecideRequest, GetApprovalRequest, GetGrantRequest,
    ListApprovalsRequest, ListGrantsRequest, SetApprovalPolicyRequest, WaitApprovalRequest,
};
use palyra_proto::run::v1::{Limits, StartRequest};
use palyra_state::Code;
use palyra_state::approvals::{ApprovalState, GrantState};
use palyra_state::rights::permissions;

use crate::operators::add;
use crate::requests::{VIEWER, id_of, request};
use crate::support::{Cluster, Machine, soon};

fn code(error: &Error) -> Option<Code> {
    if let Error::Rejected(reject) = error {
        Some(reject.kind())
    } else {
        None
    }
}

async fn operator(cluster: &Cluster, name: &str) -> Caller {
    let peer = add(cluster, name, "operator").await;
    cluster.control.admit_operator(&peer, permissions::JOBS).unwrap()
}

fn ask(tool: &str) -> CreateGrantRequest {
    CreateGrantRequest {
        tool: tool.to_owned(),
        ..CreateGrantRequest::default()
    }
}

fn policy_decision(id: &str, decision: &str) -> DecideRequest {
    DecideRequest {
        id: id.to_owned(),
        decision: decision.to_owned(),
        ..DecideRequest::default()
    }
}

fn policy(four_eyes: bool, timeout: u64) -> ApprovalPolicy {
    ApprovalPolicy {
        four_eyes,
        timeout_ms: timeout,
        max_timebox_ms: 3_600_000,
        ..ApprovalPolicy::default()
    }
}

async fn set(cluster: &Cluster, policy: ApprovalPolicy) {
    let caller = cluster.operator();
    cluster
        .control
        .set_approval_policy(&caller, request!(SetApprovalPolicyRequest, policy = policy))
        .await
        .unwrap();
}

#[tokio::test]
async fn caller_waiting_for_an_approval_sees_another_operators_decision() {
    let cluster = Cluster::found().await;
    set(&cluster, policy(true, 60_000)).await;
    let (anna, bob) = (operator(&cluster, "anna").await, operator(&cluster, "bob").await);
    let control = &cluster.control;
    let asked = control
        .create_grant(&anna, ask("resize"))
        .await
        .unwrap()
        .grant
        .unwrap();
    assert_eq!(asked.state, GrantState::Pending.as_str());
    let id = asked.approval_id.clone();
    let waiting = {
        let (control, id) = (control.clone(), id.clone());
        platform::spawn(async move {
            control
                .wait_approval(&VIEWER, request!(WaitApprovalRequest, id = &id, wait_ms = 20_000))
                .await
        })
    };
    let own = control
        .decide_approval(&anna, policy_decision(&id, "allow"))
        .await;
    assert_eq!(code(&own.unwrap_err()), Some(Code::FourEyes));
    // Decide by id prefix, as people do, and send the decision twice with the same request id.
    let decide = DecideRequest {
        request_id: crate::support::fresh_id().to_string(),
        scope: "timeboxed".to_owned(),
        ..policy_decision(&id[..20], "allow")
    };
    let decided = control
        .decide_approval(&bob, decide.clone())
        .await
        .unwrap()
        .approval
        .unwrap();
    assert_eq!(decided.state, ApprovalState::Allowed.as_str());
    let again = control
        .decide_approval(&bob, decide)
        .await
        .unwrap()
        .approval
        .unwrap();
    assert_eq!(again, decided);
    let heard = soon(waiting).await.unwrap().unwrap().approval.unwrap();
    assert_eq!(heard.state, ApprovalState::Allowed.as_str());

    let next = control
        .create_grant(&anna, ask("resize"))
        .await
        .unwrap()
        .grant
        .unwrap();
    assert_eq!(
        (next.state.as_str(), next.covered),
        (GrantState::Active.as_str(), true)
    );
    let other = control
        .create_grant(&anna, ask("other"))
        .await
        .unwrap()
        .grant
        .unwrap();
    assert_eq!(other.state, GrantState::Pending.as_str());
    let listed =
        |state: &'static str| control.list_grants(&VIEWER, request!(ListGrantsRequest, state = state));
    assert_eq!(listed("active").await.unwrap().grants.len(), 2);
    assert_eq!(listed("pending").await.unwrap().grants, [other]);
    assert!(matches!(listed("odd").await.unwrap_err(), Error::Invalid { .. }));
}

#[tokio::test]
async fn grant_expires_when_its_approval_is_not_decided_in_time() {
    let cluster = Cluster::found().await;
    set(&cluster, policy(false, 1_000)).await;
    let control = &cluster.control;
    let root = cluster.operator();
    let asked = control
        .create_grant(&root, ask("resize"))
        .await
        .unwrap()
        .grant
        .unwrap();
    let id = asked.approval_id.clone();
    let ended =
        soon(control.wait_approval(&VIEWER, request!(WaitApprovalRequest, id = &id, wait_ms = 20_000)))
            .await
            .unwrap()
            .approval
            .unwrap();
    assert_eq!(ended.state, ApprovalState::Expired.as_str());
    let grant = asked.id.clone();
    let grant = control
        .get_grant(&VIEWER, request!(GetGrantRequest, id = &grant))
        .await
        .unwrap()
        .grant
        .unwrap();
    assert_eq!(grant.state, GrantState::Expired.as_str());
    let late = control
        .decide_approval(&root, policy_decision(&id, "allow"))
        .await;
    let late = code(&late.unwrap_err());
    assert!(
        matches!(late, Some(Code::ApprovalExpired | Code::ApprovalDecided)),
        "{late:?}"
    );
}

#[tokio::test]
async fn removing_operator_revokes_grants_they_approved() {
    let cluster = Cluster::found().await;
    let (anna, bob) = (operator(&cluster, "anna").await, operator(&cluster, "bob").await);
    let control = &cluster.control;
    let asked = control
        .create_grant(&anna, ask("resize"))
        .await
        .unwrap()
        .grant
        .unwrap();
    let id = asked.approval_id.clone();
    control
        .decide_approval(&bob, policy_decision(&id, "allow"))
        .await
        .unwrap();
    soon(control.remove_operator(
        &cluster.operator(),
        request!(RemoveOperatorRequest, name = "bob", reason = "left"),
    ))
    .await
    .unwrap();
    let page = control
        .list_grants(&VIEWER, request!(ListGrantsRequest, state = "revoked"))
        .await;
    assert_eq!(page.unwrap().grants.len(), 1, "nobody vouches for it any more");
    soon(control.remove_operator(
        &cluster.operator(),
        request!(RemoveOperatorRequest, name = "anna", reason = "left"),
    ))
    .await
    .unwrap();
    let grant = asked.id.clone();
    let grant = control
        .get_grant(&VIEWER, request!(GetGrantRequest, id = &grant))
        .await
        .unwrap()
        .grant
        .unwrap();
    assert_eq!(
        palyra_state::approvals::grant(&cluster.replica.view(), id_of(&grant.id))
            .unwrap()
            .state(),
        GrantState::Revoked,
        "written down with the removal"
    );
}

#[tokio::test]
async fn pairing_request_can_be_approved_through_the_approvals_api() {
    let cluster = Cluster::found().await;
    set(&cluster, policy(true, 60_000)).await;
    let control = &cluster.control;
    let mut machine = Machine::new("edge-1");
    let accepted = machine.pair_by_ticket(&cluster, 1).await.unwrap();
    let page = control
        .list_approvals(&VIEWER, request!(ListApprovalsRequest, subject = "pairing"))
        .await;
    let page = page.unwrap().approvals;
    assert_eq!(page.len(), 1);
    assert_eq!(page[0].subject, "pairing");
    assert!(page[0].prompt.as_ref().unwrap().summary.contains(&accepted.sas));
    let id = page[0].id.clone();
    let own = control
        .decide_approval(&cluster.operator(), policy_decision(&id, "allow"))
        .await;
    assert_eq!(
        code(&own.unwrap_err()),
        Some(Code::FourEyes),
        "it minted the code"
    );
    let bob = operator(&cluster, "bob").await;
    let wide = DecideRequest {
        scope: "timeboxed".to_owned(),
        ..policy_decision(&id, "allow")
    };
    let wide = control.decide_approval(&bob, wide).await;
    assert!(matches!(wide.unwrap_err(), Error::Invalid { field: "scope", .. }));
    let wrong = DecideRequest {
        sas: "000 000 0".to_owned(),
        ..policy_decision(&id, "allow")
    };
    let wrong = control.decide_approval(&bob, wrong).await;
    assert_eq!(code(&wrong.unwrap_err()), Some(Code::SasMismatch));
    let right = DecideRequest {
        sas: accepted.sas.clone(),
        ..policy_decision(&id, "allow")
    };
    let decided = control
        .decide_approval(&bob, right)
        .await
        .unwrap()
        .approval
        .unwrap();
    assert_eq!(decided.state, ApprovalState::Allowed.as_str());
    let fetched = control.fetch(&id, &machine.fetch_token, 0).await.unwrap();
    assert!(
        !fetched.chain.is_empty(),
        "its certificate was issued with the decision"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn approval_prompt_shows_the_run_or_says_that_any_run_is_allowed() {
    let cluster = Cluster::found().await;
    let (control, caller) = (&cluster.control, cluster.operator());
    let unbound = CreateGrantRequest {
        summary: "no network".to_owned(),
        ..ask("sum")
    };
    let run = request!(
        StartRequest,
        params = r#"{"column": 2}"#,
        limits = request!(Limits, network = true)
    );
    let bound = CreateGrantRequest {
        run: Some(run),
        ..unbound.clone()
    };
    let prompt_of = async |request| {
        let id = control
            .create_grant(&caller, request)
            .await?
            .grant
            .unwrap()
            .approval_id;
        let found = control
            .get_approval(&VIEWER, request!(GetApprovalRequest, id = &id))
            .await?;
        Ok::<_, Error>(found.approval.unwrap().prompt.unwrap())
    };
    assert_eq!(
        code(&prompt_of(bound.clone()).await.unwrap_err()),
        Some(Code::FeatureMissing)
    );
    let prompt = prompt_of(unbound).await.unwrap();
    assert!(
        prompt.summary.starts_with("any parameters, any network"),
        "{prompt:?}"
    );
    assert!(
        prompt
            .summary
            .ends_with("requester's note, not enforced: no network"),
        "{prompt:?}"
    );

    crate::levels::upgrade(&cluster).await;
    let prompt = prompt_of(bound).await.unwrap();
    let value = |name: &str| {
        prompt
            .terms
            .iter()
            .find(|term| term.name == name)
            .unwrap()
            .value
            .as_str()
    };
    assert_eq!(
        [value("network"), value("parameters")],
        ["yes", r#"{"column":2}"#]
    );
    assert_eq!(prompt.note, "no network");
    assert!(
        prompt.options[1].label.contains("any parameters and input files"),
        "{prompt:?}"
    );
}
