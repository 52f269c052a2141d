//! A typical workflow for any `palyra` build and any cluster: pair a node and a worker, run work, and revoke the node.

use palyra_tests::hands::{Agent, Hands, item, text};

/// Runs the workflow. `enrol` is the enrolment address. Device names end with `tag`, since they must be unique.
pub(crate) fn run_workflow(hands: &Hands, enrol: &str, tag: &str) {
    let example = hands.dir.join("example");
    let (mill, forge) = (format!("mill-{tag}"), format!("forge-{tag}"));
    let capabilities = text(&example.join("capabilities.toml"));
    let mut node = pair(hands, enrol, "node", &mill, &["--capabilities", &capabilities]);
    let job = hands.ask(&[
        "node",
        "invoke",
        &mill,
        "logs.summary",
        "--input",
        r#"{"level":"ERROR"}"#,
    ]);
    assert_eq!(job["result"]["matches"], 3, "{job}");

    let config = text(&example.join("worker.toml"));
    admit(hands, &config);
    let worker = pair(hands, enrol, "worker", &forge, &["--config", &config]);
    sum(hands, &forge);
    worker.stop();

    hands.ask(&["device", "revoke", &mill, "--reason", "a test"]);
    let (code, said) = node.end();
    assert!(code == 3 && said.contains("revoked"), "exit code {code}:\n{said}");
    assert_eq!(hands.ask(&["journal", "verify"])["intact"], true);
}

/// Pairs an agent with a PIN, and waits until it is online.
fn pair(hands: &Hands, enrol: &str, kind: &str, name: &str, more: &[&str]) -> Agent {
    let code = hands.ask(&["pairing", "code", "--name", name]);
    let pin = code["pin"].as_str().unwrap();
    let words = ["--name", name, "--enrol", enrol, "--pin", pin];
    let machine = hands.agent(kind, name, &[&words, more].concat());
    hands.until(&["pairing", "ls"], |list| {
        item(list, "device_name", name)["status"] == "pending_approval"
    });
    hands.ask(&["pairing", "approve", name, "--yes", "--reason", "a test"]);
    hands.online(name);
    machine
}

/// Sets a worker policy that admits the digests which `palyra` computes for this configuration.
pub(crate) fn admit(hands: &Hands, config: &str) {
    let measured = hands
        .say(&["worker", "run", "--config", config, "--digests", "-o", "toml"])
        .ok();
    let policy = text(&hands.dir.join("policy.toml"));
    std::fs::write(&policy, measured.out).unwrap();
    hands.ask(&[
        "worker", "policy", "set", "-f", &policy, "--reason", "a test", "--yes",
    ]);
}

/// Waits for a worker, and runs `csv-sum` on the example's sales data.
pub(crate) fn sum(hands: &Hands, worker: &str) {
    hands.until(&["worker", "ls"], |list| {
        item(list, "name", worker)["lifecycle"] == "available"
    });
    let grant = hands.ask(&[
        "grant",
        "create",
        "--run",
        "new",
        "--tool",
        "csv-sum",
        "--summary",
        "a test",
    ]);
    let (grant, approval) = (
        grant["id"].as_str().unwrap(),
        grant["approval_id"].as_str().unwrap(),
    );
    hands.ask(&[
        "approval", "decide", approval, "--allow", "--reason", "a test", "--yes",
    ]);
    let (sales, out) = (
        hands.dir.join("example/sales.csv"),
        hands.dir.join(format!("out-{worker}")),
    );
    let start = ["run", "start", "--grant", grant, "--tool", "csv-sum"];
    let files = ["--input", &text(&sales), "--output-dir", &text(&out)];
    let run = hands.ask(&[&start[..], &files].concat());
    assert_eq!(run["state"], "succeeded", "{run}");
    assert!(
        std::fs::read_to_string(out.join("sum.json"))
            .unwrap()
            .contains("49.75")
    );
}
