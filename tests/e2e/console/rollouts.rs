//! Starts a rollout in the console, follows it live, and controls it. The nodes are simulated.

use std::sync::Arc;
use std::time::Duration;

use palyra_pki::tls::SharedTrust;
use palyra_proto::node::v1 as wire;
use palyra_proto::node::v1::node_message::Body;
use palyra_proto::node::v1::server_message::Body as Said;
use palyra_testkit::pairing::Pairer;
use palyra_testkit::session::{Identity, Profile, Session, Transport, capability, message, succeeded};
use palyra_tests::cluster::{Cluster, block};
use serde_json::json;
use tokio::sync::Semaphore;

use super::Console;
use super::pages::{fits, photograph, screenshots};

const CAPABILITY: &str = "firmware.update";
const SITES: [&str; 5] = ["brno", "linz", "oslo", "graz", "lyon"];
const PROFILE: Profile = Profile {
    platform: "linux/aarch64",
    connect_timeout: Some(Duration::from_secs(60)),
    timeout: Duration::from_secs(60),
    queue: 16,
};

fn is_offline(number: usize) -> bool {
    number % 37 == 9
}

fn result_of(number: usize, job: &wire::Assignment) -> wire::Result {
    let done = |output| succeeded(&job.dispatch_id, job.epoch, output);
    match (number % 53, number % 11) {
        (12, _) => wire::Result {
            outcome: "failed".to_owned(),
            error_code: "exit_1".to_owned(),
            error_message: "/boot has 12 MiB free; the image needs 48 MiB".to_owned(),
            log_tail: "<i id=injected>".into(),
            ..done("")
        },
        (_, 7) => done(r#"{"version":"4.2.0","changed":false}"#),
        _ => done(r#"{"version":"4.2.0","changed":true}"#),
    }
}

async fn serve(number: usize, mut session: Session, gate: Arc<Semaphore>) {
    while session.keep_alive().await.is_ok() {
        let received = tokio::time::timeout(session.interval / 4, session.receive()).await;
        let Ok(said) = received.unwrap_or(Ok(None)) else {
            return;
        };
        if let Some(Said::Assignment(job)) = said {
            let _ = session.acknowledge(&job).await;
            let result = message(&session.device_id, Body::Result(result_of(number, &job)));
            let (gate, sender) = (Arc::clone(&gate), session.sender.clone());
            tokio::spawn(async move {
                gate.acquire().await.unwrap().forget();
                let _ = sender.send(result).await;
            });
        }
    }
}

/// Starts simulated nodes. Each job needs a permit of the returned gate to finish, so the test sets the rollout's pace.
pub(super) async fn start_fleet(cluster: &Cluster, role: &str, size: usize) -> Arc<Semaphore> {
    let gate = Arc::new(Semaphore::new(0));
    let mut pairer = Pairer::new(cluster.client(), cluster.enrol_addr(1), Arc::default());
    for number in 0..size {
        let site = SITES[number % SITES.len()];
        let name = format!("{role}-{site}-{}", number / SITES.len() + 1);
        let credential = pairer.pair(&name).await.unwrap();
        let trust = SharedTrust::new(credential.trust().unwrap());
        let node = Identity::load(&credential, &trust, PROFILE).unwrap();
        let connection = node
            .connect(&cluster.node_addr(1), Transport::Grpc)
            .await
            .unwrap();
        let mut request = node.registration(vec![capability(CAPABILITY, "idempotent", 900_000, 1)]);
        request.labels = [("role", role), ("site", site)]
            .map(|(k, v)| (k.to_owned(), v.to_owned()))
            .into();
        node.register(&connection, request).await.unwrap();
        if !is_offline(number) {
            let session = node.attach(&connection).await.unwrap();
            tokio::spawn(serve(number, session, Arc::clone(&gate)));
        }
    }
    gate
}

/// Checks the open page in both themes and two widths, with axe-core if it is installed.
fn look(desk: &Console, kind: &str) {
    let axe = std::env::var_os("PALYRA_AXE").and_then(|file| std::fs::read_to_string(file).ok());
    for (width, theme) in [(390, "dark"), (1440, "dark"), (1440, "light")] {
        desk.browser.emulate(width, theme);
        photograph(&desk.browser, &format!("{kind}-{width}-{theme}"));
        fits(&desk.browser, kind);
        if let Some(axe) = axe.as_ref().filter(|_| width == 1440) {
            desk.browser.run(axe);
            let script = "return (await axe.run()).violations.map((one) => [one.id, one.nodes[0].html])";
            assert_eq!(desk.browser.run(script), json!([]), "{kind}, {theme}");
        }
    }
}

/// Fills in the form from the node list, corrects a mistake, and submits the preview three times.
fn start(desk: &Console, size: usize) {
    let browser = &desk.browser;
    desk.open(1, "nodes?selector=role%3Dtill");
    let in_flight = (size / 12).to_string();
    let fields = [
        ("capability", CAPABILITY),
        ("input", r#"{"version": 4.2.0}"#),
        ("waves", "1, 10%, 70%"),
        ("max-failures", "5%"),
        ("max-in-flight", &in_flight),
    ];
    desk.act("start-rollout", &fields);
    browser.sees("#s-refused", "the input is not JSON");
    browser.click(".plan summary");
    look(desk, "rollout-form");
    desk.send(&[("input", r#"{"version": "4.2.0"}"#), ("name", "firmware-4.2")]);
    browser.click("#edit");
    browser.until("document.querySelector('[name=waves]:not([type=hidden])')?.value == '1, 10%, 70%'");
    desk.send(&[]);
    browser.sees("#s-progress", &format!("{size} nodes selected"));
    browser.sees("#s-nodes", "will run when connected");
    browser.sees("#s-confirm code", "--selector role=till");
    look(desk, "rollout-preview");
    let opened = browser.run(
        "const form = document.getElementById('form');
         const send = () => fetch(form.action, { method: 'POST', body: new URLSearchParams(new FormData(form)) });
         return (await Promise.all([send(), send()])).map((answer) => answer.url)",
    );
    desk.send(&[]);
    browser.sees("h1", "firmware-4.2");
    let here = browser.run("return location.href");
    assert_eq!(opened, json!([here, here]));
}

/// Opens the menu at phone width, and moves from Nodes to Health. U+E015 is the down arrow key, and U+E007 is Enter.
fn use_navigation_by_keyboard(desk: &Console) {
    desk.browser.emulate(390, "light");
    desk.browser.sees("#fresh", "live from");
    desk.browser.until("fresh.scrollWidth == fresh.clientWidth");
    desk.browser.press("body", "m");
    desk.browser.press("#areas a:focus", "\u{e015}");
    desk.browser.press("#areas a:focus", "\u{e007}");
    desk.browser.sees("h1", "Health");
    desk.browser.emulate(1440, "light");
}

/// With `PALYRA_SCREENSHOTS` the fleet has 300 nodes.
#[test]
#[ignore = "needs a browser and other tools: ./tests/run console"]
fn rollout_is_started_followed_and_controlled() {
    let Some(desk) = Console::new(1, true) else { return };
    let size = if screenshots().is_some() { 300 } else { 40 };
    let (gate, browser) = (block(start_fleet(&desk.cluster, "till", size)), &desk.browser);
    let squares = |state: &str, count: usize| {
        browser.until(&format!(
            "document.querySelectorAll('#grid {state}').length == {count}"
        ));
    };
    desk.sign_in(1, "admin");
    start(&desk, size);
    browser.sees("#s-progress", "Running wave 1 of 4");
    browser.run("window.sameDocument = true");
    gate.add_permits(size * 11 / 20);
    squares(":is(.succeeded, .failed)", size * 11 / 20);
    squares(".running", size / 12);
    browser.sees("#s-progress", "Running wave 3 of 4");
    browser.sees("#s-results", "/boot has 12 MiB free");
    browser.sees("#s-journal", "The rollout firmware-4.2 passed wave 2");
    assert_eq!(browser.run("return window.sameDocument"), true);
    look(&desk, "rollout");

    // The twelfth square is followed by the first failure. U+E014 is the right arrow key, and U+E007 is Enter.
    browser.press("#grid a:nth-child(12)", "\u{e014}");
    browser
        .until("getComputedStyle(document.activeElement, '::after').content.includes('till-oslo-3: failed')");
    look(&desk, "rollout-focus");
    browser.press("#grid a:focus", "\u{e007}");
    browser.sees("#s-output", "<i id=injected>");
    look(&desk, "rollout-target");
    browser.click("#s-target a");
    browser.click("[data-key=is-offline]");
    let offline = (0..size).filter(|number| is_offline(*number)).count();
    squares("a", offline);

    desk.act("pause-rollout", &[("reason", "disks are full")]);
    browser.sees("#s-progress", "disks are full");
    browser.until("!document.querySelector('[href*=pause-rollout]')");
    look(&desk, "rollout-paused");
    desk.go("", "Overview");
    browser.sees("#s-needs-attention", "firmware-4.2 is paused");
    let paused = "admin paused the rollout firmware-4.2 · disks are full";
    browser.sees("#s-recent-changes", paused);
    browser.sees("#s-jobs-in-24-hours header", "failed");
    look(&desk, "rollout-overview");
    browser.sees("#s-fleet-by-label .tiles", "oslo");
    browser.click("#s-fleet-by-label .chip[href*='by=role']");
    browser.sees("#s-fleet-by-label .tiles", &format!("{offline} offline"));
    browser.click("#s-fleet-by-label .down");
    browser.sees("#filters", &format!("{offline} of {offline}"));
    use_navigation_by_keyboard(&desk);
    desk.go("rollouts", "Rollouts");
    browser.until("document.querySelectorAll('tbody tr').length == 1");
    look(&desk, "rollout-list");
    browser.click("tbody a.name");
    desk.act("resume-rollout", &[]);
    gate.add_permits(size * 10);
    squares(":is(.succeeded, .failed)", size - offline);
    desk.act("cancel-rollout", &[]);
    squares(".skipped", offline);
    browser.sees("#head", "cancelled");
    desk.act("retry-rollout", &[]);
    squares(".offline", offline);
    assert_eq!(browser.complaints(), [""; 0]);

    browser.click(".account button");
    desk.sign_in(1, "viewer");
    desk.open(1, "rollouts/firmware-4.2");
    browser.sees("h1", "firmware-4.2");
    browser.until("!document.querySelector('#head :is(a, button)')");
}
