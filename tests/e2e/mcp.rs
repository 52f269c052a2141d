//! `palyra mcp` on real processes, driven with plain JSON-RPC. `tests/suites/mcp` tries the official clients and
//! failover.

use palyra_tests::lab::Lab;
use serde_json::{Value, json};

fn call(id: u64, name: &str, arguments: &Value) -> Value {
    json!({"jsonrpc": "2.0", "id": id, "method": "tools/call", "params": {"name": name, "arguments": arguments}})
}

/// Sends messages to a command, with a byte order mark and CRLF, and returns the responses in their order of arrival.
fn exchange(lab: &Lab, command: &str, messages: &[Value]) -> Vec<Value> {
    let lines: Vec<String> = messages.iter().map(Value::to_string).collect();
    std::fs::write(
        lab.path().join("in"),
        format!("\u{feff}{}\r\n\r\n", lines.join("\r\n")),
    )
    .unwrap();
    let output = lab.sh(format!("{command} <in")).ok();
    output
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect()
}

pub(crate) fn tool(lab: &Lab, command: &str, name: &str, arguments: Value) -> Value {
    let result = exchange(lab, command, &[call(1, name, &arguments)])[0]["result"].take();
    assert!(result["content"][0]["text"].as_str().unwrap().len() < 24 * 1024);
    result["structuredContent"].clone()
}

/// Creates a configuration, and returns the command that a client would run for it.
pub(crate) fn configured(lab: &Lab, options: &str) -> String {
    let config: Value = serde_json::from_str(&lab.ok(format!("mcp config {options}"))).unwrap();
    let server = &config["mcpServers"]["palyra"];
    let env = server["env"].as_object().unwrap().iter();
    let env = env.map(|(name, value)| format!("{name}={value}"));
    let words = std::iter::once(&server["command"]).chain(server["args"].as_array().unwrap());
    let words: Vec<String> = env.chain(words.map(Value::to_string)).collect();
    format!("env -i {}", words.join(" "))
}

#[test]
fn assistant_uses_the_fleet_over_stdio() {
    let mut lab = Lab::new(1);
    lab.await_feature_level();
    lab.add_node("web-1");
    lab.run("mcp config --capability web-1:missing")
        .exits(8, "does not offer");
    let assistant = configured(&lab, "--capability web-1:echo");
    lab.run("mcp config").exits(11, "--name");
    lab.run("mcp config --name codex --client codex --transport http")
        .exits(0, "[mcp_servers.palyra.http_headers]");
    keys_start_work_once(&lab, &assistant);
    long_result_is_read_in_parts(&lab, &assistant);

    let echoed = tool(
        &lab,
        &assistant,
        "web-1__echo",
        json!({"key": "Enter", "idempotency_key": "b"}),
    );
    assert_eq!(echoed["untrusted_data"]["result"], json!({"key": "Enter"}));
    let node = tool(
        &lab,
        &assistant,
        "describe_node",
        json!({"node": "web-1", "capability": "echo"}),
    );
    assert_eq!(
        node["untrusted_data"]["capabilities"].as_array().unwrap().len(),
        1
    );
    assert_eq!(
        tool(&lab, &assistant, "list_nodes", json!({"label": "a"}))["code"],
        "E2280"
    );
    assert_eq!(
        tool(
            &lab,
            &assistant,
            "list_nodes",
            json!({"selector": "fact.os", "limit": "1"})
        )["total"],
        1
    );
    let found = tool(&lab, &assistant, "search", json!({"query": "Enter"}));
    assert_eq!(found["untrusted_data"][0]["subject"], echoed["id"]);

    let note = tool(
        &lab,
        &assistant,
        "remember",
        json!({"text": "web-1 has a loud fan"}),
    );
    let recalled = tool(&lab, &assistant, "recall", json!({"query": "which fan is loud?"}));
    assert_eq!(recalled["untrusted_data"][0]["id"], note["id"]);
    assert_eq!(
        tool(&lab, &assistant, "forget", json!({"id": note["id"]}))["forgotten"],
        1
    );

    let reader = configured(&lab, "--name reader --role viewer");
    let listed = exchange(
        &lab,
        &reader,
        &[json!({"jsonrpc": "2.0", "id": "a", "method": "tools/list"})],
    );
    let tools = listed[0]["result"]["tools"].as_array().unwrap();
    assert!(
        tools.len() > 3
            && tools
                .iter()
                .all(|tool| tool["annotations"]["readOnlyHint"] == true)
    );
    assert_eq!(tool(&lab, &reader, "run", json!({"tool": "a"}))["code"], "E0206");
    open_request_blocks_no_other_and_can_be_cancelled(&lab);
}

fn keys_start_work_once(lab: &Lab, assistant: &str) {
    let invoke = |command, input| {
        let arguments = json!({"node": "web-1", "capability": "echo", "input": input, "key": "a"});
        tool(lab, command, "invoke", arguments)
    };
    let first = invoke(assistant, json!({"a": 1, "b": 2}));
    assert_eq!(first["state"], "succeeded");
    assert_eq!(invoke(assistant, json!(r#"{"b": 2, "a": 1}"#)), first);
    assert_eq!(invoke(assistant, json!({"a": 2}))["code"], "E2281");
    let other = configured(lab, "--name other");
    let second = invoke(&other, json!({"a": 1, "b": 2}));
    assert!(second["state"] == "succeeded" && second["id"] != first["id"]);

    let arguments = json!({"capability": "echo", "nodes": ["web-1"], "input": {"a": 3}, "key": "r"});
    let rollout = tool(lab, assistant, "start_rollout", arguments.clone());
    assert_eq!(rollout["groups"][0]["untrusted_data"]["result"]["a"], 3);
    assert_eq!(tool(lab, assistant, "start_rollout", arguments), rollout);
    assert_eq!(
        tool(lab, assistant, "wait", json!({"id": rollout["id"]})),
        rollout
    );
}

fn long_result_is_read_in_parts(lab: &Lab, assistant: &str) {
    let input = json!({"text": "€".repeat(7_000)});
    let first = tool(
        lab,
        assistant,
        "invoke",
        json!({"node": "web-1", "capability": "echo", "input": input}),
    );
    let offset = first["next"].as_str().unwrap().rsplit(' ').next();
    let second = tool(
        lab,
        assistant,
        "wait",
        json!({"id": first["id"], "offset": offset}),
    );
    let parts =
        [first, second].map(|part| part["untrusted_data"]["result_part"].as_str().unwrap().to_owned());
    assert_eq!(serde_json::from_str::<Value>(&parts.concat()).unwrap(), input);
}

/// Uses the context's certificate. Nobody approves the run, so only the cancellation can end the first request.
fn open_request_blocks_no_other_and_can_be_cancelled(lab: &Lab) {
    let run = lab.field("grant create --run new --tool csv-sum", "run_id");
    let messages = [
        call(1, "wait", &json!({"id": run})),
        call(2, "list_nodes", &json!({})),
        json!({"jsonrpc": "2.0", "method": "notifications/cancelled", "params": {"requestId": 1}}),
    ];
    let responses = exchange(lab, "palyra mcp", &messages);
    assert!(responses.len() == 1 && responses[0]["id"] == 2, "{responses:?}");
}
