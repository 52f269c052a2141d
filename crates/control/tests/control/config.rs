//! Tests of declarative configuration: apply, its dry run, prune and export.

use palyra_proto::access::v1::RevokeTokenRequest;
use palyra_proto::config::v1::object::Spec;
use palyra_proto::config::v1::{ApplyConfigRequest, ExportConfigRequest};
use palyra_proto::enrolment::v1::CreateKeyRequest;
use palyra_proto::limit::v1::{Rate, SetLimitRequest};
use palyra_proto::model::v1::{RemoveSettingRequest, SetBudgetRequest, SetProjectRequest};
use palyra_state::identity::{self, DeviceStatus};
use palyra_state::limits::DAY;
use palyra_state::{invariants, meta, nodes, notify, pairing, schedules};

use crate::config_support::{
    ALLOW_ALL, HOOK, actions, apply, budget, cluster, everything, export, job, key, labels, plan_prune,
    policy, problems, project, receiver, request_of, scheduled, send, token,
};
use crate::hands::propose;
use crate::kit::labels::{label, map};
use crate::requests::{VIEWER, request};
use crate::support::{Cluster, fresh_id};

/// The end of the log and of the journal. Equal marks mean that nothing was proposed or written in between.
async fn marks(cluster: &Cluster) -> (u64, palyra_state::Cursor) {
    let view = cluster.control.read(None).await.unwrap().0;
    (cluster.last_log(), meta(&view).journal_last)
}

async fn refusal(cluster: &Cluster, request: ApplyConfigRequest) -> String {
    let admin = cluster.operator();
    cluster
        .control
        .apply_config(&admin, request)
        .await
        .unwrap_err()
        .code()
}

#[tokio::test]
async fn objects_of_every_kind_are_applied_in_one_entry_and_only_once() {
    let (cluster, _) = cluster().await;
    let (mut dry, before) = (request_of(&everything()), marks(&cluster).await);
    dry.dry_run = true;
    let shown = send(&cluster, dry).await;
    assert_eq!(marks(&cluster).await, before, "{:#?}", shown.problems);
    assert!(
        shown
            .changes
            .iter()
            .all(|it| it.created_key.is_none() && it.created_secret.is_empty())
    );

    let mut reversed = everything();
    reversed.reverse();
    let done = apply(&cluster, &reversed).await;
    assert_eq!(
        (&done.digest, done.changes.len()),
        (&shown.digest, reversed.len())
    );
    assert!(
        done.changes.iter().all(|it| it.after.is_some()),
        "{:?}",
        actions(&done)
    );
    assert_eq!(
        done.changes.iter().filter(|it| it.created_key.is_some()).count(),
        1
    );
    assert!(
        done.changes
            .iter()
            .any(|it| it.created_secret.starts_with("whsec_"))
    );
    let after = marks(&cluster).await;
    assert_eq!(after.0, before.0 + 1);
    assert_eq!(invariants::check(&cluster.replica.view()), []);

    let again = apply(&cluster, &everything()).await;
    assert!(
        again.changes.iter().all(|it| it.action == "unchanged"),
        "{:?}",
        actions(&again)
    );
    assert_eq!((again.write, marks(&cluster).await), (None, after));
}

#[tokio::test]
async fn export_applied_to_a_fresh_cluster_gives_the_same_export() {
    let ((first, node), (second, _)) = (cluster().await, cluster().await);
    apply(&first, &everything()).await;
    let exported = export(&first).await;
    let text = format!("{exported:?}");
    assert_eq!(exported.len(), everything().len());
    assert!(
        !text.contains("canary") && !text.contains("whsec_") && !text.contains(&node.device_id.to_string())
    );
    assert_eq!(apply(&first, &exported).await.write, None);

    let without_url = send(&second, request_of(&exported)).await;
    assert_eq!(
        problems(&without_url),
        [format!("{} E1014 url", exported.len() - 1)]
    );
    let mut supplied = exported.clone();
    if let Some(Spec::Receiver(it)) = supplied.last_mut() {
        HOOK.clone_into(&mut it.url);
    }
    apply(&second, &supplied).await;
    assert_eq!(export(&second).await, exported);
    assert_eq!(apply(&second, &exported).await.write, None);
    // Compare the records too, because a field that the export lacks would be missing from both exports.
    for name in ["job", "rollout", "run", "task"] {
        let [one, other] = [&first, &second].map(|cluster| {
            let view = cluster.replica.view();
            let id = identity::devices(&view, None, 1)[0].id;
            format!("{:?}", schedules::schedule(&view, name).unwrap().spec).replace(&format!("{id:?}"), "")
        });
        assert_eq!(one, other);
    }
}

#[tokio::test]
async fn all_problems_are_reported_and_nothing_is_written() {
    let (cluster, _) = cluster().await;
    let mut wrong_capability = job("web-1", "{}");
    wrong_capability.capability = "ecoh".to_owned();
    let specs = [
        project("good"),
        Spec::Budget(budget("b", "absent")),
        policy("permit("),
        project("Good"),
        labels("web", "site=oslo"),
        scheduled("s", wrong_capability),
        Spec::Budget(SetBudgetRequest {
            reset: true,
            ..budget("c", "")
        }),
        Spec::EnrolmentKey(CreateKeyRequest { uses: 0, ..key("k") }),
    ];
    let before = marks(&cluster).await;
    let response = send(&cluster, request_of(&specs)).await;
    let fields: Vec<_> = response
        .problems
        .iter()
        .map(|it| (it.index(), it.field.as_str()))
        .collect();
    let expected = ["project", "text", "", "node", "capability", "reset", "uses"];
    assert_eq!(
        fields,
        Vec::from_iter((1..).zip(expected)),
        "{:#?}",
        response.problems
    );
    assert_eq!(response.problems[2].other_index, Some(0));
    assert_eq!((response.changes.len(), marks(&cluster).await), (0, before));
}

#[tokio::test]
async fn objects_need_the_role_and_pass_the_access_policy_as_single_calls_do() {
    let (cluster, _) = cluster().await;
    let (operator, tick) = (
        token(&cluster, "ci", "operator").await,
        scheduled("s", job("web-1", "{}")),
    );
    let request = request_of(&[tick.clone(), project("p")]);
    let response = cluster.control.apply_config(&operator, request).await.unwrap();
    assert_eq!(
        problems(&response),
        [format!("1 {}", palyra_state::Code::RoleTooLow)]
    );

    let forbids = policy(&format!("{ALLOW_ALL}forbid(principal, action, resource);"));
    let response = send(&cluster, request_of(&[tick.clone(), forbids])).await;
    assert_eq!(
        problems(&response),
        [format!("0 {}", palyra_state::Code::AccessDenied)]
    );
    // The policy of the refused plan must not stay in the replica's cache under its version.
    apply(&cluster, &[policy(ALLOW_ALL), tick]).await;
    cluster
        .control
        .invoke(&operator, job("web-1", "{}"))
        .await
        .unwrap();
}

#[tokio::test]
async fn prune_removes_only_what_the_set_created_and_leaves_the_device() {
    let (cluster, node) = cluster().await;
    let (control, admin) = (&cluster.control, cluster.operator());
    let by_hand = |name: &str| control.set_project(&admin, request!(SetProjectRequest, name = name));
    by_hand("adopted").await.unwrap();
    propose(
        &cluster.replica,
        cluster.root(),
        label(node.device_id, "site=brno,rack=7"),
    )
    .await;
    let mut specs = everything();
    specs.extend([project("adopted"), project("namesake")]);
    apply(&cluster, &specs).await;
    let removal = request!(RemoveSettingRequest, name = "namesake");
    control.remove_project(&admin, removal).await.unwrap();
    by_hand("namesake").await.unwrap();
    assert_eq!(apply(&cluster, &[]).await.prunable.len(), everything().len());

    let (request, shown) = plan_prune(&cluster, &[]).await;
    assert_eq!(actions(&send(&cluster, request).await), actions(&shown));
    let left = export(&cluster).await;
    let expected = [
        project("adopted"),
        project("namesake"),
        labels("web-1", "site=oslo,rack=7"),
    ];
    assert_eq!(
        left[3..],
        expected,
        "after the three policies that cannot be removed"
    );
    let view = cluster.replica.view();
    assert_eq!(
        identity::device(&view, node.device_id).unwrap().status(),
        DeviceStatus::Trusted
    );
    assert!(!pairing::key_by_name(&view, "shops").unwrap().revokes_devices);
    let sets = control.list_config_sets(&VIEWER, Default::default()).await;
    assert_eq!((sets.unwrap().sets, invariants::check(&view)), (vec![], vec![]));
}

#[tokio::test]
async fn prune_is_bound_to_the_plan_that_was_shown() {
    let (cluster, _) = cluster().await;
    apply(&cluster, &[project("a"), project("b")]).await;
    let (request, shown) = plan_prune(&cluster, &[project("a")]).await;
    assert_eq!(actions(&shown), ["unchanged project a", "remove project b"]);
    let mut unconfirmed = request.clone();
    unconfirmed.expected_digest.clear();
    assert_eq!(refusal(&cluster, unconfirmed).await, "E2806");
    apply(&cluster, &[project("c")]).await;
    assert_eq!(refusal(&cluster, request).await, "E2803");
    assert_eq!(export(&cluster).await.len(), 3);

    let (mut request, _) = plan_prune(&cluster, &[project("a")]).await;
    request.request_id = fresh_id().to_string();
    assert!(!send(&cluster, request.clone()).await.write.unwrap().duplicate);
    assert!(send(&cluster, request).await.write.unwrap().duplicate);
    assert_eq!(export(&cluster).await, [project("a")]);
}

#[tokio::test]
async fn object_of_another_set_is_a_problem_until_it_is_adopted() {
    let (cluster, _) = cluster().await;
    let specs = [project("a"), labels("web-1", "site=oslo")];
    apply(&cluster, &specs).await;
    let only = request!(
        ExportConfigRequest,
        set = "GIT",
        kinds = vec!["Projects".to_owned()]
    );
    let exported = cluster.control.export_config(&cluster.operator(), only).await;
    assert_eq!(exported.unwrap().objects, request_of(&specs[..1]).objects);
    let sets = cluster
        .control
        .list_config_sets(&VIEWER, Default::default())
        .await;
    assert_eq!(sets.unwrap().sets[0].objects[1].name, "web-1/site");

    let mut request = request_of(&specs);
    request.set = "other".to_owned();
    assert_eq!(
        problems(&send(&cluster, request.clone()).await),
        ["0 E2801", "1 E2801"]
    );
    request.adopt = true;
    let adopted = send(&cluster, request.clone()).await;
    assert_eq!(actions(&adopted), ["release project a", "release labels web-1"]);
    assert_eq!(send(&cluster, request).await.write, None);
    assert!(plan_prune(&cluster, &[]).await.1.changes.is_empty());
}

#[tokio::test]
async fn enrolment_key_can_only_be_extended() {
    let (cluster, _) = cluster().await;
    let changed = |change: fn(&mut CreateKeyRequest)| {
        let mut it = key("k");
        change(&mut it);
        [Spec::EnrolmentKey(it)]
    };
    apply(&cluster, &changed(|_| {})).await;
    assert_eq!(apply(&cluster, &changed(|it| it.ttl_ms = 0)).await.write, None);
    let longer = changed(|it| (it.uses, it.ttl_ms) = (9, 60 * DAY));
    let response = apply(&cluster, &longer).await;
    assert_eq!(actions(&response), ["update enrolment_key k"]);
    assert!(response.changes[0].created_key.is_none());
    assert_eq!(export(&cluster).await, longer);
    for (specs, field) in [
        (changed(|_| {}), "ttl_ms"),
        (changed(|it| it.labels.clear()), "labels"),
    ] {
        let response = send(&cluster, request_of(&specs)).await;
        assert_eq!(problems(&response), [format!("0 E2807 {field}")]);
    }
}

#[tokio::test]
async fn missing_node_is_a_problem_unless_it_is_skipped() {
    let (cluster, node) = cluster().await;
    let specs = [
        labels("shop-9", "a=b"),
        scheduled("s", job("shop-9", "{}")),
        labels("web-1", "a=b"),
    ];
    let mut request = request_of(&specs);
    assert_eq!(
        problems(&send(&cluster, request.clone()).await),
        ["0 E2802 node", "1 E2802 device_id"]
    );
    request.skip_missing_nodes = true;
    let expected = [
        "skipped labels shop-9",
        "skipped schedule s",
        "create labels web-1",
    ];
    assert_eq!(actions(&send(&cluster, request).await), expected);
    assert_eq!(
        nodes::operator_labels(&cluster.replica.view(), node.device_id),
        map("a=b")
    );
}

#[tokio::test]
async fn skipped_labels_of_a_revoked_node_are_not_pruned() {
    let (cluster, node) = cluster().await;
    apply(&cluster, &[labels("web-1", "zone=restricted,rack=7")]).await;
    let revoke = identity::RevokeDevice {
        device_id: node.device_id,
        reason: "lost".to_owned(),
    };
    propose(&cluster.replica, cluster.root(), revoke).await;
    let mut request = request_of(&[labels("web-1", "zone=restricted")]);
    (request.prune, request.dry_run, request.skip_missing_nodes) = (true, true, true);
    let shown = send(&cluster, request.clone()).await;
    assert_eq!(shown.changes[0].action, "skipped");
    (request.dry_run, request.expected_digest) = (false, shown.digest);
    send(&cluster, request).await;
    let left = nodes::operator_labels(&cluster.replica.view(), node.device_id);
    assert_eq!(left, map("zone=restricted"));
}

#[tokio::test]
async fn equal_schedule_changes_its_owner_only_if_that_owner_lost_its_rights() {
    let (cluster, _) = cluster().await;
    let ci = token(&cluster, "ci", "operator").await;
    let request = request_of(&[scheduled("s", job("web-1", r#"{"a": 1, "b": 2}"#))]);
    cluster.control.apply_config(&ci, request).await.unwrap();
    let respelled = [scheduled("s", job("web-1", r#"{"b":2,"a":1}"#))];
    assert_eq!(apply(&cluster, &respelled).await.write, None);

    let revocation = request!(RevokeTokenRequest, name = "ci");
    cluster
        .control
        .revoke_token(&cluster.operator(), revocation)
        .await
        .unwrap();
    let change = apply(&cluster, &respelled).await.changes.remove(0);
    assert_eq!(
        (change.action.as_str(), change.hidden),
        ("update", vec!["owner".to_owned()])
    );
    assert!(
        change.warnings.concat().contains("stays paused"),
        "{:?}",
        change.warnings
    );
    assert_eq!(apply(&cluster, &respelled).await.write, None);
}

#[tokio::test]
async fn receiver_keeps_its_url_unless_another_is_given() {
    let (cluster, _) = cluster().await;
    apply(&cluster, &[Spec::Receiver(receiver(HOOK))]).await;
    let stored = || {
        notify::receiver(&cluster.replica.view(), "chat")
            .unwrap()
            .spec
            .url_sealed
    };
    let first = stored();
    assert_eq!(apply(&cluster, &[Spec::Receiver(receiver(""))]).await.write, None);
    let response = apply(&cluster, &[Spec::Receiver(receiver(&format!("{HOOK}-2")))]).await;
    assert_eq!(response.changes[0].hidden, ["url"]);
    assert!(stored() != first && !format!("{response:?}").contains("canary"));
}

#[tokio::test]
async fn plan_beyond_a_limit_is_refused_whole() {
    let (cluster, _) = cluster().await;
    let input = format!("\"{}\"", "x".repeat(15_000));
    let large = Vec::from_iter((0..80).map(|number| scheduled(&format!("s{number}"), job("web-1", &input))));
    assert_eq!(refusal(&cluster, request_of(&large)).await, "E2804");

    let (ci, admin) = (token(&cluster, "ci", "operator").await, cluster.operator());
    let changes = Rate {
        count: 3,
        per_ms: DAY,
    };
    let limit = request!(SetLimitRequest, principal = "*", changes = changes);
    cluster.control.set_limit(&admin, limit).await.unwrap();
    let refused = cluster.control.apply_config(&ci, request_of(&large[..4])).await;
    assert_eq!(refused.unwrap_err().code(), "E2804");
    assert!(export(&cluster).await.is_empty());
    cluster
        .control
        .apply_config(&ci, request_of(&large[..3]))
        .await
        .unwrap();

    let old = Cluster::found().await;
    let missing = palyra_state::Code::FeatureMissing.to_string();
    assert_eq!(refusal(&old, request_of(&[project("p")])).await, missing);
}
