//! The editor of the access policy in a real browser, and data for the pages that show the cluster's configuration.

use palyra_tests::hands::text;
use serde_json::json;

use super::Console;

impl Console {
    /// Creates a schedule, rules, a secret, a blob, a limit, backups and receivers. `words` fills each free text.
    pub(super) fn configure_everything(&self, node: &str, capability: &str, words: &str) {
        let file = |name: &str, content: &str| {
            std::fs::write(self.file(name), content).unwrap();
            text(&self.file(name))
        };
        let ask = |command: &str, more: &[&str]| {
            self.hands
                .say(&[&Vec::from_iter(command.split(' ')), more].concat())
                .ok();
        };
        let job = [
            "--node",
            node,
            "--capability",
            capability,
            "--params",
            &json!(words).to_string(),
        ];
        ask("schedule create nightly --cron @daily --zone Europe/Prague", &job);
        ask("schedule run nightly", &[]);
        ask("schedule create stock --every 6h", &job);
        ask("schedule pause stock --reason", &[words]);
        ask("egress allow https://api.example.com --yes --reason", &[words]);
        let policy = file(
            "policy.cedar",
            &format!("// {words}\npermit (principal, action, resource);\n"),
        );
        ask("policy set --yes -f", &[&policy, "--reason", words]);
        ask("blob put", &[&policy]);
        ask("limit set * --jobs 100/s", &[]);
        std::fs::create_dir(self.file("backups")).unwrap();
        ask("backup schedule --to", &[&text(&self.file("backups"))]);
        // The replica's own listener speaks only TLS, so it fails every message.
        let url = format!("http://127.0.0.1:{}/", self.cluster.port(1, 0));
        ask("notify create ops --loopback --url", &[&url]);
        ask("notify pause ops --reason", &[words]);
        ask("notify create audit --format journal --loopback --url", &[&url]);
    }
}

#[test]
#[ignore = "needs a browser and other tools: ./tests/run console"]
fn policy_is_previewed_edited_again_and_activated() {
    let Some(desk) = Console::new(1, true) else { return };
    desk.sign_in(1, "admin");
    let _node = desk.pair("node", "till", &[]);
    desk.hands.ask(&["node", "invoke", "till", "echo", "--wait"]);
    desk.go("policy", "Access policy");
    desk.act("edit-policy", &[("text", "permit (principal, action, resource)")]);
    desk.browser.sees("#s-refused", "line 1");

    let rules = "@id(\"closed\")\nforbid (principal, action, resource);";
    desk.send(&[("text", rules)]);
    desk.browser.sees("#s-would-be-denied", "till");
    desk.browser.click("#edit");
    desk.send(&[("reason", "stocktaking")]);
    desk.browser.sees("#s-new-policy", "closed");
    assert_eq!(
        desk.hands.ask(&["policy", "history"])["items"],
        json!([]),
        "a preview activates nothing"
    );
    desk.send(&[]);
    desk.browser.sees("#s-versions", "stocktaking");
    assert_eq!(desk.hands.ask(&["policy", "get"])["text"], format!("{rules}\n"));

    desk.act("explain-policy", &[("node", "till"), ("capability", "echo")]);
    desk.browser.sees("#s-deciding-rules", "closed");

    // Another admin's change after the preview is not overwritten.
    desk.go("policy", "Access policy");
    desk.act(
        "edit-policy",
        &[("text", "permit (principal, action, resource);")],
    );
    desk.browser.sees("#s-dry-run", "Would be allowed");
    desk.hands.ask(&["policy", "remove", "--yes"]);
    desk.send(&[]);
    desk.browser.sees("#s-refused", "version");
    assert_eq!(
        desk.hands.ask(&["policy", "history"])["items"]
            .as_array()
            .unwrap()
            .len(),
        2
    );
}
