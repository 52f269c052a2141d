//! Tests of the daily summary of routine patching.

use palyra_state::limits::{DAY, HOUR, MINUTE};
use palyra_state::notify::Severity;

use crate::kit::labels::report;
use crate::watcher_support::Scene;

fn scene(events: &str, fails_over: bool) -> Scene {
    let mut scene = Scene::new(events, "");
    scene.world.raise_level(7);
    scene.fails_over = fails_over;
    scene.add("a", "site=brno", 1);
    scene.add("b", "site=brno", 1);
    scene
}

/// Reports the states of the checks `updates` and `reboot`, and returns the titles of the next minute.
fn checks(scene: &mut Scene, name: &str, [updates, reboot]: [&str; 2]) -> Vec<String> {
    let facts = report(
        scene.world.id(name),
        &format!("check.updates={updates},check.reboot={reboot}"),
    );
    let node = scene.world.node(name);
    scene.world.advance(MINUTE);
    scene.world.accept(node, facts);
    scene.titles(MINUTE)
}

#[test]
fn routine_patching_is_one_message_a_day_and_a_fault_is_reported_at_once() {
    for fails_over in [false, true] {
        let mut scene = scene("node.unhealthy,patching.summary", fails_over);
        for (name, states) in [
            ("a", ["warning", "ok"]),
            ("b", ["warning", "ok"]),
            ("a", ["ok", "warning"]),
        ] {
            assert!(checks(&mut scene, name, states).is_empty());
        }
        let [summary] = &scene.wait_by(DAY, HOUR)[..] else {
            panic!("not one message")
        };
        let title = "Patching of machines: 1 updated, 1 waiting for security updates, 1 waiting for a reboot";
        assert_eq!(
            (summary.title.as_str(), summary.severity()),
            (title, Severity::Info)
        );

        assert!(checks(&mut scene, "a", ["ok", "ok"]).is_empty());
        let week = scene.wait_by(8 * DAY, HOUR);
        assert_eq!(
            (week.len(), week[7].severity()),
            (8, Severity::Warning),
            "b is overdue"
        );
        // A leader gathers faults for some seconds before it reports them.
        scene.fails_over = false;
        assert_eq!(
            checks(&mut scene, "b", ["unknown", "ok"]),
            ["Check updates on b is unknown"]
        );

        checks(&mut scene, "b", ["ok", "ok"]);
        scene.fails_over = fails_over;
        assert_eq!(scene.wait_by(DAY, HOUR).len(), 1);
        let entries = scene.entries;
        assert_eq!((scene.wait_by(3 * DAY, HOUR).len(), scene.entries), (0, entries));
    }
}

#[test]
fn receiver_of_all_events_keeps_the_single_ones() {
    let mut scene = scene("*", false);
    assert!(checks(&mut scene, "a", ["warning", "ok"]).contains(&"Check updates on a is warning".to_owned()));
    assert!(
        scene
            .wait_by(2 * DAY, HOUR)
            .iter()
            .all(|event| event.kind != "patching.summary")
    );
}
