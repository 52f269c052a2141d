//! The web console in a real browser. This file tests the main workflow; `tests/desk` runs the submodules' tests.

pub(crate) mod deployments;
pub(crate) mod faults;
pub(crate) mod fronts;
pub(crate) mod models;
pub(crate) mod nouns;
pub(crate) mod pages;
pub(crate) mod rollouts;
pub(crate) mod rules;
pub(crate) mod sign_in;
mod tools;

use palyra_tests::browser::Browser;
use palyra_tests::cluster::{Cluster, binary};
use palyra_tests::hands::{Agent, Hands, item, text};

/// An operator's browser and CLI, and their own cluster.
struct Console {
    browser: Browser,
    hands: Hands,
    cluster: Cluster,
}

fn example(file: &str) -> String {
    text(&std::fs::canonicalize("../cluster/example").unwrap().join(file))
}

impl Console {
    fn new(replicas: u64, javascript: bool) -> Option<Console> {
        let browser = Browser::start(javascript)?;
        let cluster = Cluster::bootstrap(replicas);
        let hands = Hands::of(&cluster, binary("palyra"), cluster.path().to_owned());
        hands.until(&["cluster", "status"], |status| {
            status["voters"] == replicas && status["feature_level"].as_u64() >= Some(4)
        });
        Some(Console {
            browser,
            hands,
            cluster,
        })
    }

    /// Uses `localhost` while replicas link to 127.0.0.1, so the browser does not send this cookie to other replicas.
    fn origin(&self, replica: u64) -> String {
        format!("https://localhost:{}", self.cluster.port(replica, 0))
    }

    fn open(&self, replica: u64, page: &str) {
        self.browser
            .open(&format!("{}/console/{page}", self.origin(replica)));
    }

    fn link(&self, replica: u64, role: &str) -> String {
        let printed = self.hands.say(&[
            "console",
            "--print",
            "--role",
            role,
            "--url",
            &self.origin(replica),
        ]);
        printed.ok().out.trim().to_owned()
    }

    /// Signs in by pasting a link, which also works without JavaScript.
    fn sign_in(&self, replica: u64, role: &str) {
        self.open(replica, "sign-in");
        self.browser.fill("secret", &(self.link(replica, role) + "\n"));
        self.browser.sees("h1", "Overview");
    }

    fn go(&self, area: &str, title: &str) {
        self.browser.click(&format!("#areas [href='/console/{area}']"));
        self.browser.sees("h1", title);
    }

    /// Clicks an action's button, fills in its form, and submits it.
    fn act(&self, action: &str, fields: &[(&str, &str)]) {
        self.browser
            .click(&format!("a[href*='do/{action}'], [formaction*='do/{action}']"));
        self.send(fields);
    }

    fn send(&self, fields: &[(&str, &str)]) {
        for (name, value) in fields {
            self.browser.fill(name, value);
        }
        self.browser.click("#submit");
    }

    /// Creates a PIN, starts an agent with it, and approves the pairing with the check digits.
    fn pair(&self, kind: &str, name: &str, more: &[&str]) -> Agent {
        self.go("approvals", "Pairing");
        self.act("mint-pin", &[("device_name", name)]);
        let (pin, enrol) = (
            self.browser.sees("#secret", ""),
            self.cluster.enrol_addr(self.cluster.running()[0]),
        );
        let folder = pin.replace(' ', "");
        let machine = self.hands.agent(
            kind,
            &folder,
            &[&["--enrol", &enrol, "--pin", &pin], more].concat(),
        );
        let waiting = |list: &serde_json::Value| {
            item(list, "status", "pending_approval")["sas"]
                .as_str()
                .map(str::to_owned)
        };
        let digits = waiting(
            &self
                .hands
                .until(&["pairing", "ls"], |list| waiting(list).is_some()),
        )
        .unwrap();
        self.go("approvals", "Pairing");
        self.act("approve", &[("sas", &digits)]);
        self.browser.sees("#s-done", "Approve");
        self.hands.online(name);
        machine
    }

    /// Pairs the example worker, approves a grant for its tool, and starts the run.
    fn work(&self) -> Agent {
        let (config, policy) = (example("worker.toml"), text(&self.hands.dir.join("policy.toml")));
        std::fs::write(
            &policy,
            self.hands
                .say(&["worker", "run", "--config", &config, "--digests", "-o", "toml"])
                .ok()
                .out,
        )
        .unwrap();
        self.hands
            .ask(&["worker", "policy", "set", "-f", &policy, "--yes"]);
        let worker = self.pair("worker", "forge-1", &["--config", &config]);
        let grant = self
            .hands
            .ask(&["grant", "create", "--run", "new", "--tool", "csv-sum"]);
        self.go("", "Overview");
        self.act("allow", &[]);
        self.browser.sees("#s-done", "Allow");
        self.hands.ask(&[
            "run",
            "start",
            "--grant",
            grant["id"].as_str().unwrap(),
            "--tool",
            "csv-sum",
            "--input",
            &example("sales.csv"),
        ]);
        worker
    }
}

/// Follows the steps of `cluster/up --demo`. The killed replica is both the leader and the one that serves the page.
#[test]
fn demo_workflow_works_in_browser() {
    let Some(mut desk) = Console::new(3, true) else {
        return;
    };
    let leader = desk.hands.ask(&["cluster", "status"])["leader_id"]
        .as_u64()
        .unwrap();
    desk.browser.open(&desk.link(leader, "admin"));
    desk.browser.sees("#fresh", &format!("live from r{leader}"));
    let mut node = desk.pair("node", "mill", &["--capabilities", &example("capabilities.toml")]);
    // The list was opened before the node registered.
    desk.browser.sees("#s-list tbody", "online");
    desk.browser.click("tbody a.name");
    desk.browser.click("[data-key='logs.summary'] a");
    desk.send(&[("payload", r#"{"level":"ERROR"}"#)]);
    desk.browser.sees("#s-result", "\"matches\": 3");

    desk.browser.click("a[href*='do/invoke']");
    desk.browser.fill("payload", r#"{"level":"ERROR","again":1}"#);
    desk.browser.sees("#fresh", "live from");
    desk.cluster.kill(leader);
    desk.browser.until(
        "location.hostname == '127.0.0.1' && document.querySelector('textarea')?.value.includes('again')",
    );
    desk.send(&[]);
    desk.browser.sees("#s-result", "\"matches\": 3");
    desk.go("", "Overview");
    desk.browser
        .sees("#s-needs-attention", &format!("r{leader} is not responding"));
    desk.cluster.start_replica(leader);
    desk.browser.sees("#s-figures", "1 of 3 replicas");

    let _worker = desk.work();
    desk.go("runs", "Runs");
    desk.browser.click("tbody a.name");
    desk.browser.sees("#s-files", "sum.json");
    let file = desk
        .browser
        .run("return (await fetch(document.querySelector('[download=\"sum.json\"]').href)).text()");
    assert!(file.to_string().contains("49.75"), "{file}");

    desk.go("nodes", "Nodes");
    desk.browser.fill("text", "mill\n");
    desk.browser.sees("#filters", "1 of 1");
    desk.browser.click("tbody a.name");
    desk.act("revoke", &[("reason", "sold"), ("confirm", "forge-1")]);
    desk.browser.sees("#s-refused", "does not match");
    desk.send(&[("confirm", "mill")]);
    assert!(
        desk.browser
            .sees("#s-revocation", "enforced everywhere")
            .contains("sold")
    );
    assert_eq!(node.end().0, 3);
    desk.browser.click("#s-journal li a:has(time)");
    assert!(!desk.browser.sees("#s-proof", "verified").contains("mismatch"));
    desk.browser.click("[href$='journal/verify']");
    desk.browser.sees("#head", "intact");
    assert_eq!(desk.browser.complaints(), [""; 0]);
}
