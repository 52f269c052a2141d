//! Tests of the watcher's decisions, on the real state machine with a simulated clock.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use palyra_control::event_watch::Watcher;
use palyra_state::dispatch::Outcome;
use palyra_state::limits::{DAY, HOUR, MINUTE, SECOND};
use palyra_state::nodes::NodeStatus;
use palyra_state::notify::{self, Body, Event};
use palyra_state::rollouts::Pace;
use palyra_state::{Actor, MemRead, Read, Visit, backup, identity, nodes, tables};
use prost::Message as _;

use crate::kit::{self, commands, operator, replica};
use crate::watcher_support::{Scene, with_and_without_failover};

const NONE: [&str; 0] = [];

#[test]
fn node_is_reported_once_after_the_waiting_time_and_again_when_it_is_back() {
    with_and_without_failover("node.offline", "site=brno", |scene| {
        for (name, labels) in [
            ("till", "site=brno"),
            ("reboots", "site=brno"),
            ("other", "site=linz"),
        ] {
            scene.add(name, labels, 1);
            scene.cut(name);
        }
        assert_eq!(scene.titles(4 * MINUTE), NONE);
        scene.attach("reboots", 1);
        let [event] = &scene.wait(20 * MINUTE)[..] else {
            panic!("not one message")
        };
        assert_eq!(
            (event.kind.as_str(), event.title.as_str()),
            ("node.offline", "till is offline")
        );
        assert_eq!(
            event.text,
            "last seen 5m ago (site=brno)\nNext: palyra node describe till"
        );
        assert_eq!(event.path, format!("/nodes/{}", scene.world.id("till")));
        scene.attach("till", 1);
        scene.attach("other", 1);
        let [event] = &scene.wait(2 * HOUR)[..] else {
            panic!("not one message")
        };
        assert_eq!(
            [&event.title, &event.text],
            ["till is back online", "back after 24m (site=brno)"]
        );
        assert_eq!(
            notify::memo_rows(&scene.world.state, scene.receiver("ops").serial, "node/"),
            []
        );
    });
}

#[test]
fn cordoned_and_revoked_nodes_are_not_reported() {
    let mut scene = Scene::new("node.offline", "");
    for name in ["cordoned", "revoked", "revoked-later"] {
        scene.add(name, "site=brno", 1);
        scene.cut(name);
    }
    let device_id = scene.world.id("cordoned");
    scene.world.accept(
        operator("root"),
        nodes::Cordon {
            device_id,
            reason: "repair".to_owned(),
        },
    );
    for (name, titles) in [
        ("revoked", &["revoked-later is offline"][..]),
        ("revoked-later", &[]),
    ] {
        let revoke = commands::revoke(&mut scene.world, name);
        scene.world.accept(operator("root"), revoke);
        assert_eq!(scene.titles(10 * MINUTE), titles);
    }
    assert_eq!(
        notify::memo_rows(&scene.world.state, scene.receiver("ops").serial, "node/"),
        []
    );
    scene.world.accept(
        operator("root"),
        nodes::Uncordon {
            device_id,
            ..Default::default()
        },
    );
    assert_eq!(scene.titles(MINUTE), ["cordoned is offline"]);
}

#[test]
fn lost_replica_is_one_message_and_nodes_that_moved_are_none() {
    let mut scene = Scene::new("node.offline,replica.lost", "");
    let names: Vec<String> = (0..30).map(|number| format!("till-{number}")).collect();
    names.iter().for_each(|name| scene.add(name, "site=brno", 3));
    scene.silent.insert(3, scene.world.at);
    assert_eq!(scene.titles(10 * SECOND), NONE);
    let reason = "replica_lost".to_owned();
    scene.world.accept(
        Actor::System,
        nodes::DetachReplica {
            replica_id: 3,
            reason,
            ..Default::default()
        },
    );
    let [event] = &scene.wait(MINUTE)[..] else {
        panic!("not one message")
    };
    assert_eq!(event.title, "Replica r3 is lost");
    assert!(
        event.text.starts_with("2 of 3 replicas answer; losing another"),
        "{}",
        event.text
    );
    names.iter().for_each(|name| scene.attach(name, 2));
    scene.watcher = Watcher::default();
    assert_eq!(scene.titles(10 * MINUTE), NONE);
    scene.silent.clear();
    assert_eq!(scene.titles(MINUTE), ["Replica r3 is back"]);
}

#[test]
fn site_that_goes_dark_is_one_digest_with_counts_by_label() {
    let mut scene = Scene::new("node.offline", "");
    let names: Vec<String> = (0..300).map(|number| format!("till-{number}")).collect();
    for (number, name) in names.iter().enumerate() {
        let site = if number < 200 { "brno" } else { "linz" };
        scene.add(name, &format!("site={site},serial={number}"), 1);
    }
    for some in names.chunks(30) {
        some.iter().for_each(|name| scene.cut(name));
        scene.wait(3 * SECOND);
    }
    let [event] = &scene.wait(10 * MINUTE)[..] else {
        panic!("not one message")
    };
    assert_eq!(
        [&event.title, &event.text],
        ["300 nodes are offline", "By site: brno (200), linz (100)"]
    );
    assert_eq!(
        (event.count, event.items.len(), event.items[0].name.as_str()),
        (300, 20, "till-0")
    );
    names.iter().for_each(|name| scene.attach(name, 1));
    assert_eq!(scene.titles(10 * MINUTE), ["300 nodes are back online"]);
}

#[test]
fn flapping_node_stays_reported_until_it_has_settled() {
    with_and_without_failover("node.offline", "", |scene| {
        scene.add("van", "site=road", 1);
        let mut events = Vec::new();
        for _ in 0..10 {
            scene.cut("van");
            events.extend(scene.wait(7 * MINUTE));
            scene.attach("van", 1);
            events.extend(scene.wait(2 * MINUTE));
        }
        assert_eq!(events.len(), 5);
        assert!(events[4].text.contains("flapping"), "{:?}", events[4]);
        assert_eq!(scene.titles(HOUR), ["van is back online"]);
    });
}

/// Counts the keys that are read.
struct Counted<'a>(&'a MemRead, AtomicUsize);

impl Read for Counted<'_> {
    fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.1.fetch_add(1, Ordering::Relaxed);
        self.0.get(key)
    }

    fn scan(&self, from: &[u8], to: &[u8], visit: &mut Visit<'_>) {
        self.0.scan(from, to, &mut |key, value| {
            self.1.fetch_add(1, Ordering::Relaxed);
            visit(key, value)
        });
    }

    fn scan_rev(&self, from: &[u8], to: &[u8], visit: &mut Visit<'_>) {
        self.0.scan_rev(from, to, visit);
    }
}

#[test]
fn outage_larger_than_the_memo_is_one_message_and_later_passes_read_little() {
    let mut scene = Scene::new("*", "");
    let mut writes = BTreeMap::new();
    for id in (0..23_000).map(|number| kit::id_at(1, number)) {
        let device = identity::Device {
            id,
            status: identity::DeviceStatus::Trusted.into(),
            ..Default::default()
        };
        let node = nodes::Node {
            device_id: id,
            status_since: scene.world.at - HOUR,
            ..Default::default()
        };
        writes.insert(tables::DEVICES.key(id), Some(device.encode_to_vec().into()));
        writes.insert(tables::NODES.key(id), Some(node.encode_to_vec().into()));
        writes.insert(
            tables::NODES_BY_STATUS.key((NodeStatus::Offline as u32, id)),
            Some(Bytes::new()),
        );
    }
    scene.world.state.absorb(&writes);
    assert_eq!(scene.titles(SECOND), ["23000 nodes are offline"]);
    scene.watcher = Watcher::default();
    assert_eq!(scene.titles(MINUTE), NONE);
    assert!(scene.receiver("ops").memo_rows > 20_000);
    let (counted, inputs) = (Counted(&scene.world.state, AtomicUsize::new(0)), scene.inputs());
    assert_eq!(scene.watcher.pass(&counted, &inputs), []);
    assert!(counted.1.into_inner() < 40);
}

#[test]
fn stream_of_failed_jobs_is_rate_limited_counted_exactly_and_does_not_delay_an_approval() {
    with_and_without_failover("approval.waiting,job.failed", "site=brno", |scene| {
        scene.add("till", "site=brno", 1);
        scene.add("other", "site=linz", 1);
        scene.run_job("till", Outcome::Succeeded);
        scene.run_job("other", Outcome::Failed);
        assert_eq!(scene.titles(MINUTE), NONE, "the pairings were approved at once");
        let mut events = Vec::new();
        for _ in 0..60 {
            scene.run_job("till", Outcome::Failed);
            events.extend(scene.wait(3 * SECOND));
        }
        assert_eq!(events[0].title, "Job pay on till failed");
        assert!(
            events[0].text.starts_with("failed: exit_status: exit 1\n"),
            "{}",
            events[0].text
        );
        let mint = commands::mint(&mut scene.world, "code", "ticket");
        scene.world.accept(operator("root"), mint);
        scene.run_job("till", Outcome::Failed);
        let prove = commands::prove(&mut scene.world, "request", "code", None, "new-till");
        scene.world.accept(replica(1), prove);
        events.extend(scene.wait(2 * SECOND));
        let waiting = events.pop().unwrap();
        assert!(
            waiting
                .title
                .starts_with("Approval waiting: new-till asks to be paired"),
            "{waiting:?}"
        );
        assert!(
            !format!("{waiting:?}").contains("123456"),
            "the check digits stay in the cluster"
        );
        events.extend(scene.wait(2 * MINUTE));
        assert!((11..=14).contains(&events.len()), "{}", events.len());
        assert_eq!(events.iter().map(|event| event.count).sum::<u64>(), 61);
    });
}

#[test]
fn failed_jobs_of_a_rollout_are_reported_with_the_rollout() {
    let mut scene = Scene::new("job.failed,rollout.*", "");
    scene.add("till-1", "site=brno", 1);
    scene.add("till-2", "site=brno", 1);
    let start = kit::rollouts::start(&mut scene.world, "pay", Pace::unlimited());
    scene.world.accept(
        operator("root"),
        palyra_state::rollouts::Start {
            name: "update".to_owned(),
            ..start
        },
    );
    for (verb, actor) in [
        ("enlist", Actor::System),
        ("release", Actor::System),
        ("pause", operator("root")),
    ] {
        let command = kit::rollouts::command(&mut scene.world, verb);
        scene.world.accept(actor, command);
    }
    assert_eq!(scene.titles(3 * SECOND), ["Rollout update was paused"]);
    for (verb, actor) in [("resume", operator("root")), ("report", replica(1))] {
        let command = kit::rollouts::command(&mut scene.world, verb);
        scene.world.accept(actor, command);
    }
    let [event] = &scene.wait(MINUTE)[..] else {
        panic!("not one message")
    };
    assert_eq!(event.title, "Rollout update failed");
    assert_eq!(
        event.items[0].details["summary"],
        "1 succeeded, 1 failed; failed on till-1"
    );
}

#[test]
fn backup_is_reported_once_however_often_it_fails_and_again_when_it_works() {
    let mut scene = Scene::new("backup.failing", "");
    let schedule = backup::SetSchedule {
        schedule: Some(kit::backup::schedule()),
    };
    let mut titles = Vec::new();
    for failure in ["disk full", "no route", ""] {
        // Setting the schedule clears the failure, which is no recovery yet.
        scene.world.accept(operator("root"), schedule.clone());
        assert_eq!(scene.titles(MINUTE), NONE);
        let mut record = kit::backup::stored(1, backup::backups(&scene.world.state).revision);
        record.backup.take_if(|_| !failure.is_empty());
        scene.world.accept(
            replica(1),
            backup::Record {
                failure: failure.to_owned(),
                ..record
            },
        );
        titles.extend(scene.titles(MINUTE));
    }
    assert_eq!(
        titles,
        ["The scheduled backup failed", "The scheduled backup works again"]
    );
    assert_eq!(scene.titles(2 * HOUR), ["The scheduled backup is overdue"]);
}

#[test]
fn expiring_certificate_is_reported_again_on_its_last_day() {
    let mut scene = Scene::new("certificate.expiring", "");
    assert_eq!(scene.wait_by(6 * DAY, HOUR), []);
    let titles: Vec<String> = scene
        .wait_by(4 * DAY, HOUR)
        .into_iter()
        .map(|event| event.title)
        .collect();
    assert_eq!(
        titles,
        ["3d", "23h"].map(|left| format!("The last admin certificate (root) expires in {left}"))
    );
}

#[test]
fn failing_receiver_is_reported_to_the_others_only() {
    let mut scene = Scene::new("receiver.failing", "");
    scene.subscribe("chat", "cluster.alive,receiver.failing", "");
    scene.wait_by(HOUR, HOUR);
    let serial = scene.receiver("chat").serial;
    scene.world.accept(
        Actor::System,
        notify::ReportFailure {
            serial,
            sequence: 1,
            failure: "410 Gone".to_owned(),
        },
    );
    assert_eq!(scene.titles(50 * SECOND), NONE);
    assert_eq!(scene.titles(3 * HOUR), ["Receiver chat is failing"]);
    assert_eq!(scene.receiver("chat").unsent(), 1, "signs of life do not pile up");
    scene
        .world
        .accept(Actor::System, notify::Acknowledge { serial, up_to: 1 });
    assert_eq!(scene.titles(MINUTE), ["Receiver chat works again"]);
}

#[test]
fn idle_cluster_proposes_only_the_sign_of_life() {
    with_and_without_failover("cluster.alive,job.failed,node.offline", "", |scene| {
        scene.add("till", "site=brno", 1);
        scene.wait_by(HOUR, 10 * MINUTE);
        scene.entries = 0;
        let events = scene.wait_by(3 * HOUR, 10 * MINUTE);
        assert_eq!((events.len(), scene.entries), (3, 3));
        assert!(
            events[0]
                .text
                .starts_with("3 of 3 replicas answer, and 1 of 1 nodes are online")
        );
    });
}

#[test]
fn rows_trimmed_before_they_are_read_are_one_gap_event() {
    let mut scene = Scene::new("job.failed", "");
    scene
        .world
        .accept(operator("root"), kit::journal::set(30, 1_000, 1_000));
    scene.add("till", "site=brno", 1);
    for is_reading in [true, false] {
        for _ in 0..12 {
            (0..50).for_each(|_| scene.attach("till", 1));
            if is_reading {
                assert_eq!(scene.titles(SECOND), NONE);
            }
        }
        scene.watcher = Watcher::default();
    }
    scene.run_job("till", Outcome::Failed);
    scene.fails_over = true;
    assert_eq!(
        scene.titles(MINUTE),
        ["Some events may be missing", "Job pay on till failed"]
    );
}

#[test]
fn full_outbox_holds_events_back_and_loses_none() {
    let mut scene = Scene::new("job.failed", "");
    scene.add("till", "site=brno", 1);
    scene.is_down = true;
    while scene.receiver("ops").has_room() {
        let (it, body) = (scene.receiver("ops"), Some(Body::Event(Event::default())));
        let messages = vec![
            notify::Message {
                body,
                ..Default::default()
            };
            256
        ];
        let (serial, revision, cursor) = (it.serial, it.revision, it.cursor);
        scene.world.accept(
            Actor::System,
            notify::Enqueue {
                serial,
                revision,
                cursor,
                messages,
                memo: Vec::new(),
            },
        );
    }
    for _ in 0..3 {
        scene.run_job("till", Outcome::Failed);
        scene.wait(20 * MINUTE);
    }
    (scene.is_down, scene.fails_over) = (false, true);
    assert_eq!(scene.titles(MINUTE).split_off(1024), ["3 jobs failed"]);
}
