//! The `notify` workload: jobs fail, and the real watcher and sender report them to three simulated [`receivers`].
//! The seed's faults come first. Twenty leader changes follow, and during some of them one receiver is down.
//!
//! The checks see only what a receiver sees, and drop a duplicate by its id as a receiver would.
//!
//! - `notify.complete`: every receiver gets every failed job of the journal, or a notice for a message that it rejects.
//! - `notify.in-order`: it gets each of them once, and in the journal's order.
//! - `notify.same-id`: a repeated message has the same id and the same body.
//! - `notify.independent`: the steady receiver gets its messages promptly while the other one is down.
//! - `notify.health`: a receiver shows as failing at the end of its outage, and not once it has caught up.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use palyra_pki::WebhookSecret;
use palyra_platform as platform;
use palyra_state::notify::{self, Receiver, Set, Spec};
use palyra_state::{Actor, Id, Read, journal, limits};
use serde_json::{Value, json};
use tokio::task::spawn_local;

use crate::cluster::{Cluster, Phase};
use crate::faults::Kind;
use crate::receivers::{self, FLAKY, STEADY};
use crate::{chance, commands, nemesis, oracle, run};

pub(crate) const CHECKS: [&str; 5] = [
    "notify.complete",
    "notify.in-order",
    "notify.same-id",
    "notify.independent",
    "notify.health",
];

/// The number of leader changes before, during and after the outage.
const CHANGES: [u32; 3] = [6, 4, 10];
/// The time in which the steady receiver must get a message. It is shorter than the timeout of a request.
const PROMPTLY: Duration = Duration::from_secs(10);
/// The time allowed after the faults for the rate limit of digests, and for the longest backoff.
const SETTLE: Duration = Duration::from_secs(600);

async fn sleep(ms: u64) {
    platform::sleep(Duration::from_millis(ms)).await;
}

/// Runs the workload and its checks on a bootstrapped cluster.
pub(crate) async fn live(cluster: &Rc<Cluster>, node: Id) {
    let secret = WebhookSecret::generate(&mut platform::fill_random).to_text();
    configure(cluster, &secret).await;
    let operator = spawn_local(fail_jobs(cluster.clone(), node));
    nemesis::strike(cluster).await;

    cluster.relieve(true);
    let keeper = spawn_local(run::keep_up(cluster.clone()));
    run::finish_change(cluster).await;
    for _ in 0..CHANGES[0] {
        depose(cluster).await;
    }
    outage(cluster).await;
    for _ in 0..CHANGES[2] {
        depose(cluster).await;
    }
    cluster.phase.set(Phase::Drain);
    let _ = operator.await;
    settle(cluster).await;
    cluster.phase.set(Phase::Over);
    let states = run::final_states(cluster).await;
    keeper.abort();

    let mut problems = oracle::agreement(&states);
    let panics = cluster.world.panics();
    problems.extend(panics.iter().map(|panic| format!("panic: {panic}")));
    if let Some((_, state)) = states.first() {
        let failed = failed_jobs(state);
        for it in notify::receivers(state) {
            problems.extend(check_ids(cluster, &it.name));
            problems.extend(check_events(&it.name, &failed));
            if !it.health.failure.is_empty() {
                problems.push(format!(
                    "notify.health: {} still fails: {}",
                    it.name, it.health.failure
                ));
            }
        }
        if !failed.is_empty() {
            CHECKS.iter().for_each(|check| cluster.world.reach(check));
        }
    }
    // `tests/suites/notify` verifies these lines of the trace with another implementation of Standard Webhooks.
    for it in receivers::requests().iter() {
        let line = json!({"receiver": it.receiver, "secret": *secret, "at_ms": it.at_ms, "headers": it.headers,
            "body": it.body, "accepted": it.is_accepted});
        cluster.world.note(format_args!("webhook {line}"));
    }
    for problem in problems {
        cluster.problem(problem);
    }
}

async fn configure(cluster: &Cluster, secret: &str) {
    for id in cluster.members() {
        let _ = cluster.insist(commands::announce_level(id)).await;
    }
    let raise = palyra_state::cluster::RaiseFeatureLevel {
        level: limits::FEATURE_LEVEL,
    };
    let _ = cluster.insist(commands::envelope(Actor::System, raise)).await;
    for name in receivers::ALL {
        let address = "https://hooks.test";
        let spec = Spec {
            events: vec!["job.failed".to_owned()],
            address: address.to_owned(),
            url_sealed: cluster.papers.seal_for(name, &format!("{address}/{name}")),
            ..Spec::default()
        };
        let set = Set {
            name: name.to_owned(),
            spec,
            secret_sealed: cluster.papers.seal_for(name, secret),
            replace: false,
        };
        let _ = cluster
            .insist(commands::envelope(commands::operator(), set))
            .await;
    }
}

/// Submits jobs to a node that is offline, so that they time out. The pauses let the watcher close its digests.
async fn fail_jobs(cluster: Rc<Cluster>, node: Id) {
    while cluster.phase.get() == Phase::Faults {
        let capability = if chance::percent(15) {
            commands::ONCE
        } else {
            commands::AGAIN
        };
        let submit = commands::submit(commands::fresh(), node, capability, 1, 500);
        cluster.ask(cluster.any_member(), submit).await;
        sleep(chance::between(1_000, 12_000)).await;
    }
}

/// Kills or isolates the leader for longer than an election takes.
async fn depose(cluster: &Rc<Cluster>) {
    sleep(chance::between(500, 3_000)).await;
    let end = platform::now() + SETTLE;
    let old = loop {
        match cluster.leaders().first() {
            Some((life, _)) => break life.replica(),
            None if platform::now() > end => return cluster.problem("healed, but no replica leads".into()),
            None => sleep(100).await,
        }
    };
    let kind = [Kind::Kill, Kind::Power, Kind::IsolateLeader][chance::below(3) as usize];
    cluster.world.struck(kind);
    cluster.hold(old, true);
    match kind {
        Kind::IsolateLeader => nemesis::isolate(cluster, old, 2),
        _ => cluster.kill(old, kind == Kind::Power),
    }
    sleep(2_000).await;
    cluster.hold(old, false);
    cluster.relieve(true);
}

async fn receiver(cluster: &Cluster, name: &'static str) -> Receiver {
    for _ in 0..100 {
        let found = cluster.read(cluster.any_member(), move |view| notify::receiver(view, name));
        if let Some((_, Some(it))) = found.await {
            return it;
        }
        sleep(200).await;
    }
    cluster.problem(format!("healed, but {name} cannot be read"));
    Receiver::default()
}

/// Keeps the flaky receiver down, changes the leader meanwhile, and watches the steady receiver.
async fn outage(cluster: &Rc<Cluster>) {
    receivers::set_down(true);
    let began = platform::now();
    for round in 1..=CHANGES[1] {
        depose(cluster).await;
        sleep(3_000).await;
        let end = began + cluster.setup.outage * round / CHANGES[1];
        loop {
            let enqueued = receiver(cluster, STEADY).await.enqueued;
            platform::sleep(PROMPTLY).await;
            let got = taken(STEADY).len() as u64;
            if got < enqueued {
                cluster.problem(format!(
                    "notify.independent: {STEADY} has {got} of {enqueued} messages"
                ));
            }
            if platform::now() >= end {
                break;
            }
        }
    }
    // Three timeouts take a minute, and a new leader restarts the count. A digest may also wait a minute.
    let end = platform::now() + Duration::from_secs(150);
    while receiver(cluster, FLAKY).await.health.failure.is_empty() {
        if platform::now() > end {
            cluster.problem(format!(
                "notify.health: {FLAKY} is down, and does not show as failing"
            ));
            break;
        }
        sleep(2_000).await;
    }
    receivers::set_down(false);
}

/// Waits until every receiver has all failed jobs and an empty outbox.
async fn settle(cluster: &Cluster) {
    sleep(3_000).await;
    let end = platform::now() + SETTLE;
    while platform::now() < end {
        let read = cluster.read(cluster.any_member(), |view| {
            let is_sent = notify::receivers(view).iter().all(|it| it.unsent() == 0);
            is_sent.then(|| failed_jobs(view))
        });
        if let Some((_, Some(failed))) = read.await
            && (receivers::ALL.iter()).all(|name| count(&taken(name)) >= failed.len())
        {
            return;
        }
        sleep(5_000).await;
    }
}

/// Returns the ids of the failed jobs, in the journal's order.
fn failed_jobs(state: &dyn Read) -> Vec<String> {
    let rows = journal::held_after(state, journal::Cursor::default(), usize::MAX).into_iter();
    rows.filter(|row| row.action == "dispatch.finished")
        .map(|row| row.subject)
        .collect()
}

/// Returns the `data` of the messages that a receiver accepted, without duplicates. A notice of a rejection stands for
/// the rejected message.
fn taken(name: &str) -> Vec<Value> {
    let (mut bodies, mut seen, mut taken) = (BTreeMap::new(), BTreeSet::new(), Vec::new());
    let requests = receivers::requests();
    for it in requests.iter().filter(|it| it.receiver == name) {
        let id = it.id().trim_end_matches("_rejected");
        let body = *bodies.entry(id).or_insert(&it.body);
        if it.is_accepted && seen.insert(id) {
            taken.push(serde_json::from_str::<Value>(body).unwrap_or_default()["data"].take());
        }
    }
    taken
}

/// Returns the number of events in these messages.
fn count(messages: &[Value]) -> usize {
    let counts = messages.iter().filter_map(|data| data["count"].as_u64());
    counts.sum::<u64>() as usize
}

fn check_events(name: &str, failed: &[String]) -> Option<String> {
    let (messages, mut rest) = (taken(name), failed);
    let (got, all) = (count(&messages), failed.len());
    if got < all {
        return Some(format!("notify.complete: {name} got {got} of {all} failed jobs"));
    }
    for data in &messages {
        // A digest lists only its first events.
        let listed = data["items"].as_array().map_or(&[][..], Vec::as_slice);
        match rest.split_at_checked(count(std::slice::from_ref(data))) {
            Some((due, later)) if listed.iter().zip(due).all(|(item, job)| item["id"] == **job) => {
                rest = later
            }
            _ => return Some(format!("notify.in-order: {name} got {} out of turn", data["id"])),
        }
    }
    None
}

fn check_ids(cluster: &Cluster, name: &str) -> Option<String> {
    let (mut bodies, mut ids, mut accepted) = (BTreeMap::new(), BTreeMap::new(), BTreeSet::new());
    let requests = receivers::requests();
    for it in requests.iter().filter(|it| it.receiver == name) {
        let id = it.id();
        if *bodies.entry(id).or_insert(&it.body) != &it.body {
            return Some(format!("notify.same-id: {name} got {id} with two bodies"));
        }
        let first = *ids.entry(it.body.replace(id, "")).or_insert(id);
        if first != id {
            return Some(format!("notify.same-id: {name} got {first} again as {id}"));
        }
        if it.is_accepted && !accepted.insert(id) {
            cluster.world.reach(&format!("webhook-repeated-to-{name}"));
        }
        if it.is_accepted && id.ends_with("_rejected") {
            cluster.world.reach("webhook-replaced");
        }
    }
    None
}
