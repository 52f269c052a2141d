//! Follows a deployment in the console, from its first revision to the revocation of its machine.

use palyra_tests::hands::text;

use super::Console;
use super::pages::{fits, photograph};
use crate::bundle_kit::Author;

const MARKUP: &str = "<i id=injected>";

/// Runs a command whose arguments have no spaces, except those in `more`.
fn palyra(desk: &Console, words: &str, more: &[&str]) {
    desk.hands
        .ask(&[&Vec::from_iter(words.split(' ')), more].concat());
}

fn look(desk: &Console, name: &str) {
    assert_eq!(
        desk.browser
            .run("return document.querySelectorAll('#injected').length"),
        0
    );
    for width in [390, 1440] {
        desk.browser.emulate(width, "light");
        fits(&desk.browser, name);
        photograph(&desk.browser, &format!("{name}-{width}"));
    }
}

/// Deploys version 2, and then a greeting that fails its trial.
fn change_version_and_setting(desk: &Console) {
    let browser = &desk.browser;
    desk.act("change-version", &[("version", "9")]);
    browser.sees("#s-refused", "app");
    desk.open(1, "do/change-version?name=app");
    desk.send(&[("version", "2")]);
    browser.sees("#submit", "Deploy app@2 as revision 2");
    browser.sees("#s-warnings", "site=oslo");
    look(desk, "change-version");
    desk.send(&[]);
    browser.sees("#s-history", "version 1 -> 2");
    let done = desk.hands.ask(&["deployment", "wait", "app"]);
    // The form has kept the selector, the pace, the settings and the overrides.
    assert_eq!(
        done["revisions"][0]["changes"],
        serde_json::json!(["version 1 -> 2"])
    );
    desk.act("change-setting", &[("setting", "greeting"), ("value", "bad")]);
    browser.sees("#s-preview", "set greeting=bad");
    desk.send(&[]);
}

/// A confirmation is refused if another revision was made after its preview.
fn outdated_preview_is_refused(desk: &Console) {
    desk.act("change-setting", &[("setting", "greeting"), ("value", "late")]);
    desk.browser.sees("#s-preview", "set greeting=late");
    palyra(desk, "deployment set app --set greeting=first --yes", &[]);
    desk.send(&[]);
    desk.browser.sees("#s-refused", "E2921");
}

#[test]
#[ignore = "needs a browser and other tools: ./tests/run console"]
fn deployment_is_shown_live_and_managed() {
    let Some(desk) = Console::new(1, true) else { return };
    let (browser, author, keys) = (&desk.browser, Author::new(), text(&desk.file("keys.toml")));
    std::fs::write(&keys, author.trust(&["app"])).unwrap();
    desk.sign_in(1, "admin");
    let trust = ["--trusted-keys", &keys, "--allow-writable-keys"];
    let _till = desk.pair("node", "till", &trust);
    desk.hands.until(&["cluster", "status"], |it| {
        it["feature_level"].as_u64() >= Some(6)
    });
    let rest = "[settings]\ngreeting = { type = 'string' }\n\
                [trial]\ncheck = 'up'\nstart_within = '1s'\nhealthy_for = '0s'\n\
                [[check]]\nname = 'up'\nprogram = './check'\nevery = '1h'\n";
    let check = format!("#!/bin/sh\n! grep -q bad \"$PALYRA_SETTINGS\" || {{ echo '{MARKUP}'; exit 1; }}\n");
    for version in ["1", "2"] {
        let file = author.pack("app", version, rest, &[("check", check.as_bytes())]);
        palyra(&desk, "bundle push", &[&file]);
    }
    palyra(&desk, "node label till site=brno", &[]);

    desk.go("deployments", "Deployments");
    let set = "deployment set app --bundle app@1 --all --yes --set-for site=oslo greeting=hei --set";
    palyra(&desk, set, &[&format!("greeting={MARKUP}")]);
    browser.sees("#s-list", "complete");
    look(&desk, "deployments");
    browser.click("#s-list td a");
    browser.sees("#s-by-site", "brno");
    browser.sees("#s-settings", MARKUP);
    browser.sees("#s-settings", "greeting=hei");

    change_version_and_setting(&desk);
    browser.sees("#head", "paused");
    browser.sees("#s-nodes", MARKUP);
    look(&desk, "deployment");
    browser.click("#s-history td a");
    browser.sees("h1", "app-r3");
    assert_eq!(
        browser.run("return document.querySelectorAll('[href*=do\\\\/re]').length"),
        0
    );
    browser.click("#s-settings [href$='deployments/app']");
    desk.act("retry-deployment", &[]);
    browser.sees("#s-done", "Retry");

    desk.act("pause-deployment", &[("reason", MARKUP)]);
    browser.sees("#s-deployment", MARKUP);
    browser.click("#s-history [href$='revision=1']");
    browser.sees("#s-warnings", "will go back from 2 to app@1");
    look(&desk, "rollback");
    // The confirmation is only for the revision that its preview saw.
    palyra(&desk, "deployment set app --set greeting=hi --yes --no-wait", &[]);
    desk.send(&[]);
    browser.sees("#s-refused", "E2921");
    desk.send(&[]);
    browser.sees("#s-history", "back to revision 1");
    browser.click("[href*='do/resume-deployment']");
    browser.sees("#s-warnings", "will go back from 2 to app@1");
    desk.send(&[]);
    browser.sees("#head", "complete");
    outdated_preview_is_refused(&desk);
    desk.open(1, "journal?action_prefix=deployment.");
    browser.sees("#s-list", "resumed the deployment");

    let secret = "secret set till-key --bundle app --credential password -l site=brno -f";
    palyra(&desk, secret, &[&keys]);
    desk.go("secrets", "Secrets");
    browser.sees("#s-secrets", "password of app on site=brno");
    desk.open(1, "do/revoke?device_id=till");
    desk.send(&[("reason", "stolen"), ("confirm", "till")]);
    browser.sees("#s-secrets-to-rotate", "till-key");
    assert_eq!(browser.complaints(), [""; 0]);
}
