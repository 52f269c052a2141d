//! Tests of rollouts: their calls, the leader's loop, the delivery of their jobs, and the batches of their results.

use std::time::Duration;

use futures::future::{join_all, select_all};
use palyra_control::{Error, Outbound, TokenSecret};
use palyra_proto::common::v1::Page;
use palyra_proto::dispatch::v1::{CancelRequest, GetRequest, WaitRequest};
use palyra_proto::policy::v1::SetAccessPolicyRequest;
use palyra_proto::rollout::v1::{self as wire, RolloutSpec};
use palyra_state::access::{CompanyIdentity, Role, TokenKind};
use palyra_state::limits::{HOUR, MINUTE};
use palyra_state::rights::permissions;
use palyra_state::{Code, rollouts};

use crate::levels::upgrade;
use crate::requests::{VIEWER, id_of, request};
use crate::rollouts_support::{Agent, all, fleet, groups, register, start, wait, wait_state};
use crate::support::{Cluster, fresh_id, next, quick, soon, succeeded, until};

/// The spec of [`all`] with one change.
fn spec(change: impl FnOnce(&mut RolloutSpec)) -> RolloutSpec {
    let mut spec = all();
    change(&mut spec);
    spec
}

fn select(spec: &mut RolloutSpec, selector: &str) {
    (spec.all, spec.selector) = (false, selector.to_owned());
}

async fn warnings(cluster: &Cluster) -> String {
    let status = cluster.control.cluster_status(&cluster.admin, Default::default());
    status.await.unwrap().warnings.join("\n")
}

#[tokio::test]
async fn rollout_commits_results_in_batches_and_groups_them() {
    let (cluster, agents) = fleet(&["a"; 8]).await;
    let before = cluster.last_log();
    start(&cluster, "Hello", spec(|it| it.input = "[1]".into()))
        .await
        .unwrap();
    let jobs = join_all(agents.iter().map(Agent::job)).await;
    assert!(jobs.iter().all(|job| job.payload == "[1]"));
    let outcome = |agent: &Agent| {
        if agent.machine.name == "n3" {
            "failed"
        } else {
            "succeeded"
        }
    };
    let given = agents.iter().zip(&jobs);
    join_all(given.map(|(agent, job)| agent.finish(job, outcome(agent)))).await;

    let it = wait_state(&cluster, "HELLO", "failed").await;
    assert!(
        cluster.last_log() - before < 3 + 8,
        "start, select, release, and fewer entries than results"
    );
    assert_eq!(
        groups(&cluster, &it.id).await,
        ["succeeded/: n0 n1 n2 n4 n5 n6 n7", "failed/error: n3"]
    );
    assert!(
        warnings(&cluster)
            .await
            .contains("hello (7 of 8 targets succeeded)")
    );

    let (mut nodes, mut page) = (Vec::new(), request!(Page, limit = 3));
    loop {
        let mut request = request!(
            wire::ListRolloutTargetsRequest,
            rollout = "hello",
            page = page.clone()
        );
        request.states = vec!["Succeeded".to_owned()];
        let listed = cluster
            .control
            .list_rollout_targets(&VIEWER, request)
            .await
            .unwrap();
        nodes.extend(
            listed
                .targets
                .into_iter()
                .map(|it| (it.node, it.result.unwrap().output)),
        );
        page.after = listed.page.unwrap().next;
        if page.after.is_empty() {
            break;
        }
    }
    assert_eq!(nodes.len(), 7);
    assert!(
        nodes
            .iter()
            .all(|(node, output)| node != "n3" && output == "{\"ok\":true}")
    );

    // Released agents discard a repeated result without a warning only for this code.
    let again = agents[0]
        .send(succeeded(jobs[0].dispatch_id, jobs[0].epoch))
        .await;
    assert_eq!(
        (again.accepted, again.retry, again.error_code.as_str()),
        (false, false, "E0606")
    );
}

#[tokio::test]
async fn retried_start_returns_the_same_rollout_and_the_spec_reads_back() {
    let (cluster, agents) = fleet(&["a"]).await;
    let typed = spec(|it| {
        select(it, " site=a\r\n");
        (it.waves, it.max_failures) = (vec!["1, 50 %".to_owned()], " 5 %".to_owned());
        (it.window, it.zone) = ("9:00 \u{2013} 24:00".to_owned(), "europe/prague".to_owned());
        it.per_label = "site = 2".to_owned();
    });
    let request = request!(
        wire::StartRolloutRequest,
        request_id = &fresh_id().to_string(),
        spec = typed
    );
    let (control, admin) = (&cluster.control, cluster.operator());
    let first = control
        .start_rollout(&admin, request.clone())
        .await
        .unwrap()
        .rollout
        .unwrap();
    let read = first.spec.unwrap();
    let texts = [
        read.selector,
        read.waves.join(","),
        read.max_failures,
        read.window,
        read.zone,
        read.per_label,
    ];
    assert_eq!(
        texts,
        ["site=a", "1,50%", "5%", "09:00-00:00", "Europe/Prague", "site=2"]
    );

    register(&cluster, &agents[0].machine, "b").await;
    let again = control.start_rollout(&admin, request).await.unwrap();
    assert!(again.write.unwrap().duplicate);
    assert_eq!(again.rollout.unwrap().id, first.id);
}

#[tokio::test]
async fn rollout_option_that_cannot_take_effect_is_refused() {
    let (cluster, _agents) = fleet(&["a"]).await;
    let before = cluster.last_log();
    let named = |it: &mut RolloutSpec| (it.all, it.nodes) = (false, vec!["n0".to_owned()]);
    for (refused, cause) in [
        (spec(|it| it.all = false), "no nodes are chosen"),
        (spec(|it| it.selector = "site".into()), "two ways"),
        (spec(|it| select(it, "site=b")), "no node matches \"site=b\""),
        (
            RolloutSpec {
                follow_selector: true,
                ..spec(named)
            },
            "no selector to follow",
        ),
        (
            spec(|it| it.capability = "ehco".into()),
            "no selected node offers ehco",
        ),
        (spec(|it| it.check = "health".into()), "both echo and health"),
        (spec(|it| it.per_label = "rack=1".into()), "the label \"rack\""),
        (spec(|it| it.zone = "UTC".into()), "without a window"),
        (spec(|it| it.window = "0:00-24:00".into()), "at the same time"),
        (spec(|it| it.input = "{".into()), "not JSON"),
        (
            spec(|it| it.waves = vec!["half".into()]),
            "\"half\" is not a number",
        ),
        (
            spec(|it| (it.waves, it.soak_ms, it.until_ms) = (vec!["1".into()], HOUR, HOUR)),
            "first soak time",
        ),
    ] {
        let error = start(&cluster, "", refused).await.unwrap_err();
        assert!(error.to_string().contains(cause), "{cause}: {error}");
    }
    assert_eq!(cluster.last_log(), before);
}

#[tokio::test]
async fn failed_wave_pauses_the_rollout_until_it_is_retried() {
    let (cluster, agents) = fleet(&["a", "a"]).await;
    start(&cluster, "up", spec(|it| it.waves = vec!["1".to_owned()]))
        .await
        .unwrap();
    let (job, first, _) = select_all(agents.iter().map(|agent| Box::pin(agent.job()))).await;
    let it = wait_state(&cluster, "up", "running").await;
    assert_eq!(it.waits_for, "1 running target of wave 1 to finish");
    agents[first].finish(&job, "failed").await;
    let it = wait_state(&cluster, "up", "paused").await;
    assert_eq!(it.targets.unwrap().pending, 1);
    assert!(
        warnings(&cluster)
            .await
            .contains("E2050: 1 rollout is paused: up (1 failure")
    );

    let retry = request!(wire::RolloutRequest, rollout = "up");
    cluster
        .control
        .retry_rollout(&cluster.operator(), retry)
        .await
        .unwrap();
    // The failed target is the first wave again.
    agents[first].run("succeeded").await;
    agents[1 - first].run("succeeded").await;
    let it = wait_state(&cluster, "up", "succeeded").await;
    assert_eq!(
        Vec::from_iter(it.waves.iter().map(|it| (it.size, it.state.as_str()))),
        [(1, "passed"); 2]
    );
    assert!(!warnings(&cluster).await.contains("E205"));
}

#[tokio::test]
async fn rollout_proposes_nothing_while_its_nodes_are_offline_or_busy() {
    let (cluster, agents) = fleet(&["a"]).await;
    let (offline, busy) = (cluster.node("van").await, &agents[0]);
    let invoke = busy.machine.invoke("echo", "{}");
    cluster.control.invoke(&cluster.operator(), invoke).await.unwrap();
    let single = busy.job().await;
    start(&cluster, "up", all()).await.unwrap();
    let it = wait_state(&cluster, "up", "running").await;
    assert_eq!(it.waits_for, "nodes that are busy with other jobs");
    // A paused clock makes these waits instant. It must run during writes, which would otherwise time out while the
    // replica's I/O thread is working.
    tokio::time::pause();
    palyra_platform::sleep(std::time::Duration::from_secs(1)).await;
    let before = cluster.last_log();
    palyra_platform::sleep(std::time::Duration::from_secs(3)).await;
    assert_eq!(cluster.last_log(), before);
    tokio::time::resume();

    busy.finish(&single, "succeeded").await;
    busy.run("succeeded").await;
    let it = wait(&cluster.control, "up", |it| it.targets.unwrap().succeeded == 1).await;
    assert_eq!(it.waits_for, "1 offline node to connect");
    Agent::connect(&cluster.control, offline)
        .await
        .run("succeeded")
        .await;
    wait_state(&cluster, "up", "succeeded").await;
}

#[tokio::test]
async fn rollout_follows_its_selector_and_limits_each_label_value() {
    let (cluster, agents) = fleet(&["a", "b", "b"]).await;
    let follow = spec(|it| {
        select(it, "site=a");
        (it.follow_selector, it.per_label) = (true, "site=1".to_owned());
    });
    start(&cluster, "up", follow).await.unwrap();
    let first = agents[0].job().await;
    register(&cluster, &agents[1].machine, "a").await;
    let is_limited = |it: &wire::RolloutInfo| it.waits_for.ends_with("the limit is 1 for each site");
    wait(&cluster.control, "up", is_limited).await;
    assert_eq!(
        groups(&cluster, "up").await,
        ["running/: n0", "pending/label_limit: n1"]
    );
    agents[0].finish(&first, "succeeded").await;
    agents[1].run("succeeded").await;
    let it = wait(&cluster.control, "up", |it| it.targets.unwrap().succeeded == 2).await;
    assert_eq!(it.waits_for, "new nodes that match its selector");
}

#[tokio::test]
async fn access_policy_judges_each_target_in_the_preview_and_the_rollout() {
    let (cluster, agents) = fleet(&["a", "b"]).await;
    let text = r#"permit (principal, action == Action::"invoke", resource)
        when { context.targets == 1 || resource.name == "n0" };"#;
    let (control, admin) = (&cluster.control, cluster.operator());
    control
        .set_access_policy(&admin, request!(SetAccessPolicyRequest, text = text))
        .await
        .unwrap();
    let preview = request!(wire::PreviewRolloutRequest, spec = all());
    let preview = control.preview_rollout(&admin, preview).await.unwrap();
    let outcomes = preview
        .groups
        .iter()
        .map(|it| format!("{} {}", it.outcome, it.nodes.join(" ")));
    assert_eq!(Vec::from_iter(outcomes), ["ready n0", "denied n1"]);

    start(&cluster, "up", all()).await.unwrap();
    agents[0].run("succeeded").await;
    wait_state(&cluster, "up", "failed").await;
    assert_eq!(
        groups(&cluster, "up").await,
        ["succeeded/: n0", "skipped/denied: n1"]
    );
    control
        .invoke(&admin, agents[1].machine.invoke("echo", "{}"))
        .await
        .unwrap();
}

#[tokio::test]
async fn offline_target_is_denied_after_a_sign_in_has_demoted_the_owner() {
    let (cluster, _) = fleet(&[]).await;
    let (control, machine) = (&cluster.control, cluster.node("van").await);
    register(&cluster, &machine, "a").await;
    let sign_in = async |role| {
        let anna = request!(CompanyIdentity, issuer = "i", subject = "1", login = "anna");
        let session = control.company_sign_in(
            anna,
            (Some(role), None),
            Duration::from_millis(HOUR),
            [127, 0, 0, 1].into(),
        );
        let secret = TokenSecret::parse(TokenKind::Session, &session.await.unwrap().unwrap());
        control
            .admit_operator(&control.identify(secret).unwrap(), permissions::READ)
            .unwrap()
    };
    let anna = sign_in(Role::Admin).await;
    let request = request!(wire::StartRolloutRequest, name = "up", spec = all());
    control.start_rollout(&anna, request).await.unwrap();
    wait_state(&cluster, "up", "running").await;
    // The policy comes after the start, because a demotion cancels a rollout that started under one.
    let text = r#"permit (principal in Role::"admin", action, resource);"#;
    control
        .set_access_policy(&cluster.operator(), request!(SetAccessPolicyRequest, text = text))
        .await
        .unwrap();
    sign_in(Role::Operator).await;

    let _agent = Agent::connect(control, machine).await;
    wait(control, "up", |it| it.targets.unwrap().pending == 0).await;
    assert_eq!(groups(&cluster, "up").await, ["skipped/denied: van"]);
}

#[tokio::test]
async fn closed_window_holds_back_only_its_own_rollout() {
    let (cluster, agents) = fleet(&["a"]).await;
    let hour = |ahead: u64| (palyra_platform::wall_ms() / HOUR + ahead) % 24;
    let window = |from, to| spec(|it| it.window = format!("{}:00-{}:00", hour(from), hour(to)));
    let short = RolloutSpec {
        until_ms: MINUTE,
        ..window(3, 4)
    };
    assert!(
        start(&cluster, "", short)
            .await
            .unwrap_err()
            .to_string()
            .contains("before the window")
    );
    start(&cluster, "later", window(3, 4)).await.unwrap();
    start(&cluster, "now", window(23, 2)).await.unwrap();
    agents[0].run("succeeded").await;
    wait_state(&cluster, "now", "succeeded").await;
    let it = wait_state(&cluster, "later", "running").await;
    assert!(it.waits_for.starts_with("the window "), "{}", it.waits_for);
    assert_eq!(it.targets.unwrap().pending, 1);

    let list = |states: &[&str]| {
        let request = request!(
            wire::ListRolloutsRequest,
            states = Vec::from_iter(states.iter().map(|it| (*it).to_owned()))
        );
        cluster.control.list_rollouts(&VIEWER, request)
    };
    let names = |it: wire::ListRolloutsResponse| Vec::from_iter(it.rollouts.into_iter().map(|it| it.name));
    assert_eq!(names(list(&["OPEN"]).await.unwrap()), ["later"]);
    assert_eq!(names(list(&[]).await.unwrap()).len(), 2);
}

#[tokio::test]
async fn node_is_told_to_stop_a_rollout_job_that_timed_out() {
    let (cluster, mut agents) = fleet(&["a", "a"]).await;
    start(&cluster, "up", spec(|it| it.timeout_ms = 1_000))
        .await
        .unwrap();
    let jobs = join_all(agents.iter().map(Agent::job)).await;
    let away = agents.pop().unwrap().machine;
    let is_stop =
        |message, job| matches!(message, Some(Outbound::Cancel { dispatch_id, .. }) if dispatch_id == job);
    assert!(is_stop(next(&agents[0].outgoing).await, jobs[0].dispatch_id));
    wait_state(&cluster, "up", "failed").await;

    let session = away.attach(&cluster, &[jobs[1].dispatch_id]).await.unwrap();
    assert!(is_stop(next(&session.outgoing()).await, jobs[1].dispatch_id));
    agents[0].finish(&jobs[0], "succeeded").await;
    assert_eq!(
        groups(&cluster, "up").await,
        ["unknown/timed_out: n1", "succeeded/: n0"]
    );
}

#[tokio::test]
async fn job_calls_work_on_a_rollout_job_before_and_after_it_finishes() {
    let (cluster, agents) = fleet(&["a", "a"]).await;
    let (control, admin) = (&cluster.control, cluster.operator());
    start(&cluster, "up", all()).await.unwrap();
    let jobs = join_all(agents.iter().map(Agent::job)).await;
    let ids = Vec::from_iter(jobs.iter().map(|job| job.dispatch_id.to_string()));

    // A node that polls sends its result in a call of its own.
    let (peer, device) = (agents[0].machine.peer(), agents[0].machine.device_id.to_string());
    let waiting = control.wait_dispatch(&VIEWER, request!(WaitRequest, id = &ids[0], wait_ms = 60_000));
    let report = control.report(peer, &device, succeeded(jobs[0].dispatch_id, jobs[0].epoch));
    let (waited, answer) = soon(async { tokio::join!(waiting, report) }).await;
    assert!(answer.unwrap().accepted);
    let waited = waited.unwrap().dispatch.unwrap();
    assert_eq!(
        (waited.state.as_str(), &waited.result[..]),
        ("succeeded", &b"{\"ok\":true}"[..])
    );
    let too_late = control
        .cancel_dispatch(&admin, request!(CancelRequest, id = &ids[0]))
        .await;
    assert!(matches!(too_late, Err(Error::Rejected(reject)) if reject.kind() == Code::DispatchEnded));

    let cancel = request!(wire::RolloutRequest, rollout = "up");
    control.cancel_rollout(&admin, cancel).await.unwrap();
    assert!(matches!(
        next(&agents[1].outgoing).await,
        Some(Outbound::Cancel { .. })
    ));
    agents[1].finish(&jobs[1], "cancelled").await;
    wait_state(&cluster, "up", "cancelled").await;
    let got = control
        .get_dispatch(&VIEWER, request!(GetRequest, id = &ids[1]))
        .await
        .unwrap();
    assert_eq!(got.dispatch.unwrap().state, "cancelled");
}

#[tokio::test]
async fn leader_runs_the_check_after_the_soak_time_and_fails_a_silent_node() {
    let (cluster, mut agents) = fleet(&["a"]).await;
    start(
        &cluster,
        "checked",
        spec(|it| (it.check, it.soak_ms) = ("pay".to_owned(), 50)),
    )
    .await
    .unwrap();
    agents[0].run("succeeded").await;
    assert_eq!(agents[0].run("succeeded").await.capability, "pay");
    wait_state(&cluster, "checked", "succeeded").await;

    let watched = spec(|it| (it.soak_ms, it.silence_ms, it.max_failures) = (HOUR, 1_000, "0".to_owned()));
    start(&cluster, "watched", watched).await.unwrap();
    agents[0].run("succeeded").await;
    agents.clear();
    wait_state(&cluster, "watched", "paused").await;
    assert_eq!(groups(&cluster, "watched").await, ["failed/silent: n0"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_leader_continues_a_rollout_whose_nodes_are_at_other_replicas() {
    let (cluster, two, three) = Cluster::of_three(quick()).await;
    let level = palyra_state::limits::FEATURE_LEVEL;
    for (id, replica) in [(2, &two.replica), (3, &three.replica)] {
        let announce = palyra_state::cluster::UpdateReplicaAddresses {
            replica_id: id,
            addresses: crate::support::addresses(),
            feature_level: level,
            max_staleness_ms: 0,
        };
        crate::hands::propose(replica, palyra_state::Actor::Replica { id }, announce).await;
    }
    upgrade(&cluster).await;
    let mut agents = Vec::new();
    for name in ["n0", "n1"] {
        let machine = cluster.node(name).await;
        until(&three.replica, |view| {
            palyra_state::nodes::node(view, machine.device_id).is_some()
        })
        .await;
        agents.push(Agent::connect(&three.control, machine).await);
    }
    let id = id_of(
        &start(&cluster, "up", spec(|it| it.max_in_flight = 1))
            .await
            .unwrap()
            .id,
    );
    let (job, first, _) = select_all(agents.iter().map(|agent| Box::pin(agent.job()))).await;
    cluster.replica.transfer_leader(Some(2)).await.unwrap();
    two.replica.read_barrier().await.unwrap();
    agents[first].finish(&job, "succeeded").await;
    agents[1 - first].run("succeeded").await;
    wait(&three.control, "up", |it| it.state == "succeeded").await;
    assert_eq!(
        rollouts::rollout(&three.replica.view(), id)
            .unwrap()
            .counts
            .succeeded,
        2
    );
}
