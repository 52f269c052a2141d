//! Tests of the MCP client without processes. The end-to-end tests supervise a real one.

use std::collections::BTreeSet;
use std::sync::Arc;

use palyra_capability::{
    self as capability, Capability, Effect, MAX_CAPABILITIES, MAX_DESCRIPTION, MAX_NAME, Outcome,
};
use palyra_types::limits::SCHEMA_MAX;
use palyra_worker::output::Output;
use serde_json::{Value, json};
use tokio::sync::mpsc::Receiver;

use super::call::outcome;
use super::lines;
use super::peer::{Fault, MESSAGE_MAX, Peer};
use super::tools::{Tool, matches, offer, snake_case, unmatched};

/// A seeded xorshift generator.
struct Random(u64);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 % bound as u64) as usize
    }

    fn text(&mut self, pieces: &[&str], most: usize) -> String {
        let count = self.below(most + 1);
        (0..count).map(|_| pieces[self.below(pieces.len())]).collect()
    }
}

fn load(keys: &str) -> palyra_host::error::Result<Capability> {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("c.toml");
    std::fs::write(
        &file,
        format!("\u{feff}[[mcp]]\r\ncommand = \"/nowhere\"\r\n{keys}"),
    )
    .unwrap();
    Ok(capability::load(&[file])?.pop().unwrap())
}

fn tool(name: &str) -> Tool {
    Tool::read(&json!({ "name": name })).unwrap()
}

async fn hear(peer: &Peer, text: &str) {
    lines::read(text.as_bytes(), MESSAGE_MAX, |line| peer.hear(line)).await;
}

async fn sent(queue: &mut Receiver<String>) -> Value {
    serde_json::from_str(&queue.recv().await.unwrap()).unwrap()
}

#[test]
fn entry_defaults_to_once_and_no_tools_and_may_name_a_missing_command() {
    let template = load("name = \"s\"").unwrap();
    let server = template.mcp_server().unwrap();
    assert!(template.effect == Effect::Once && server.tools.is_empty());
    assert!(server.program().unwrap_err().contains("/nowhere"));
    for (keys, cause) in [
        ("name = \"a.b\"", "no dot"),
        ("name = \"Files\"", "a-z"),
        ("name = \"s\"\nenv = { KEY = \"value\" }", "lists names"),
        (
            "name = \"s\"\n[[mcp]]\ncommand = [\"npx\", \"x\"]",
            "belong in `args`",
        ),
        ("name = \"s\"\ntools = [\"\"]", "empty"),
        ("name = \"s\"\nreboots = true", "reboots"),
        ("name = \"s\"\nattempts = 2", "never retried"),
        ("name = \"s\"\nstart_timeout = \"2h\"", "start_timeout"),
        (
            "name = \"s\"\n[[mcp]]\nname = \"s\"\ncommand = \"x\"",
            "exists already",
        ),
    ] {
        let error = load(keys).unwrap_err();
        assert!(error.code == "N0302" && error.message.contains(cause), "{error}");
    }
}

#[test]
fn tool_names_map_to_snake_case() {
    for (name, mapped) in [
        ("read_file", "read_file"),
        ("getHTTPStatus", "get_http_status"),
        ("ReadFile2Go", "read_file2_go"),
        ("Git_Log", "git_log"),
        ("repo/list-all.v2 é", "repo_list-all.v2__"),
    ] {
        assert_eq!(snake_case(name), mapped);
    }
}

#[test]
fn capability_names_are_valid_unique_and_independent_of_the_list_order() {
    let (template, mut random) = (load("name = \"s\"").unwrap(), Random(1));
    let long = "x".repeat(30);
    let pieces = ["a", "A", "_", "/", "é", ".", &long];
    for _ in 0..200 {
        let names = (0..12).map(|_| format!("a{}", random.text(&pieces, 4)));
        let mut tools: Vec<Tool> = names.map(|name| tool(&name)).collect();
        let offered =
            |tools: &[Tool]| offer(&template, &["*".to_owned()], tools, &mut BTreeSet::new()).capabilities;
        let all = offered(&tools);
        let distinct: BTreeSet<&String> = tools.iter().map(|tool| &tool.name).collect();
        let names: BTreeSet<&String> = all.iter().map(|one| &one.name).collect();
        assert_eq!(names.len(), distinct.len(), "{distinct:?}");
        let is_allowed = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'_' | b'-');
        assert!(
            names
                .iter()
                .all(|name| name.len() <= MAX_NAME && name.bytes().all(is_allowed))
        );
        tools.reverse();
        assert_eq!(offered(&tools), all);
    }
}

#[test]
fn tool_never_replaces_a_capability_or_overfills_the_node() {
    let tools: Vec<Tool> = (0..70).map(|n| tool(&format!("t{n}"))).collect();
    let mut taken = BTreeSet::from(["s.t0".to_owned()]);
    let offer = offer(
        &load("name = \"s\"").unwrap(),
        &["t*".to_owned()],
        &tools,
        &mut taken,
    );
    assert_eq!(offer.capabilities.len(), MAX_CAPABILITIES - 1);
    assert!(offer.problems[0].contains("s.t0 exists") && offer.problems[1].starts_with("6 of"));
}

#[test]
fn patterns_match_like_a_backtracking_matcher() {
    fn slowly(pattern: &[u8], name: &[u8]) -> bool {
        match pattern {
            [] => name.is_empty(),
            [b'*', rest @ ..] => (0..=name.len()).any(|at| slowly(rest, &name[at..])),
            [first, rest @ ..] => name.first() == Some(first) && slowly(rest, &name[1..]),
        }
    }
    let mut random = Random(2);
    for _ in 0..5000 {
        let (pattern, name) = (random.text(&["a", "b", "*"], 6), random.text(&["a", "b"], 6));
        assert_eq!(
            matches(&pattern, &name),
            slowly(pattern.as_bytes(), name.as_bytes()),
            "{pattern} {name}"
        );
    }
}

#[test]
fn misspelt_tool_gets_a_suggestion_only_if_one_is_close() {
    let patterns = ["read_file", "raedFile", "zip_*", "read*"].map(str::to_owned);
    let found = unmatched(&patterns, &[tool("readFile"), tool("move")]);
    assert!(
        found[..2]
            .iter()
            .all(|one| one.ends_with("did you mean \"readFile\"?")),
        "{found:?}"
    );
    assert_eq!(found[2..], ["the server has no tool \"zip_*\""]);
}

#[test]
fn long_descriptions_and_large_schemas_are_reduced_with_a_warning() {
    let read = |description: String, property: usize| {
        let schema = json!({ "type": "object", "properties": { "p": { "title": "x".repeat(property) } } });
        let tool =
            Tool::read(&json!({ "name": "t", "description": description, "inputSchema": schema })).unwrap();
        assert!(tool.description.len() <= MAX_DESCRIPTION && !tool.description.contains(char::is_control));
        assert!(tool.schema.len() <= SCHEMA_MAX);
        (serde_json::from_str::<Value>(&tool.schema).unwrap(), tool)
    };
    let text = format!("Reads\na file. {}", "é".repeat(400));
    let (schema, tool) = read(text.clone(), 10);
    assert!(tool.description == "Reads a file." && schema["description"] == text && tool.warning.is_empty());
    let (schema, tool) = read("é".repeat(9000), 3000);
    assert!(schema["properties"]["p"].is_object() && tool.warning.contains("shortened"));
    let (schema, tool) = read("\u{1}".repeat(9000), 9000);
    assert!(schema["properties"].is_null() && tool.warning.contains("left out"));
    assert_eq!(Tool::read(&json!({ "name": "a\u{1b}[31m" })), None);
}

#[tokio::test]
async fn cut_line_keeps_bounded_memory_and_still_names_its_request() {
    let mut random = Random(3);
    let pieces = ["\"", "\\", "{", "}", "[", "]", "\"id\":9,", "\n", "é"];
    for id in 0..500 {
        let result = json!({ "id": 7, "content": [random.text(&pieces, 20), { "id": 8 }] });
        let message = match id % 2 {
            0 => json!({ "id": id, "result": result }),
            _ => json!({ "error": result, "id": id }),
        };
        let text = format!("{}\n{message}\r\n", random.text(&pieces[..7], 30));
        let (limit, mut found) = (1 + random.below(150), Vec::new());
        let (pipe, mut writer) = tokio::io::duplex(1 + random.below(64));
        let write = async {
            tokio::io::AsyncWriteExt::write_all(&mut writer, text.as_bytes())
                .await
                .unwrap();
            tokio::io::AsyncWriteExt::shutdown(&mut writer).await.unwrap();
        };
        tokio::join!(write, lines::read(pipe, limit, |line| found.push(line)));
        assert!(found.len() == 2 && found.iter().all(|line| line.bytes.len() <= limit));
        let line = found.pop().unwrap();
        assert_eq!(line.json(), (line.length <= limit).then_some(message));
        assert_eq!(line.answers(), Some(id), "{text}");
    }
}

#[tokio::test]
async fn ping_is_answered_and_other_requests_are_refused() {
    let (peer, mut queue) = Peer::new("s");
    hear(
        &peer,
        "{\"id\":\"a\",\"method\":\"ping\"}\nnoise\n{\"id\":0,\"method\":\"roots/list\"}",
    )
    .await;
    assert_eq!(
        sent(&mut queue).await,
        json!({ "jsonrpc": "2.0", "id": "a", "result": {} })
    );
    let refusal = sent(&mut queue).await;
    assert!(refusal["id"] == 0 && refusal["error"]["code"] == -32601);
    // A server that asks and never reads must not fill the agent's memory.
    hear(&peer, &"{\"id\":1,\"method\":\"ping\"}\n".repeat(1000)).await;
    assert!(queue.len() < 200);
}

#[tokio::test]
async fn job_gets_its_progress_and_log_and_an_unreadable_answer_fails_it() {
    let (peer, mut queue) = Peer::new("s");
    let output = Arc::new(Output::new("job", drop));
    let server = async {
        let request = sent(&mut queue).await;
        let token = &request["params"]["_meta"]["progressToken"];
        let params = json!({ "progressToken": token, "progress": 1, "total": 4, "message": "one\nstep" });
        hear(
            &peer,
            &json!({ "method": "notifications/progress", "params": params }).to_string(),
        )
        .await;
        peer.log(b"working");
        hear(
            &peer,
            &format!(r#"{{"result":{{"number":NaN}},"id":{}}}"#, request["id"]),
        )
        .await;
    };
    let (answer, ()) = tokio::join!(
        peer.request("tools/call", json!({}), Some(Arc::clone(&output))),
        server
    );
    assert!(matches!(answer, Err(Fault::Unreadable(_))));
    let (lines, progress, _) = output.take();
    let progress = progress.unwrap();
    assert_eq!(
        (progress.percent, progress.message.as_str()),
        (Some(25), "one step")
    );
    assert_eq!(lines.unwrap().lines, ["working"]);
    assert!(queue.is_empty(), "an answered request is not cancelled");
}

#[tokio::test]
async fn endless_list_of_tools_is_given_up() {
    let (peer, mut queue) = Peer::new("s");
    let server = async {
        loop {
            let id = sent(&mut queue).await["id"].take();
            hear(
                &peer,
                &json!({ "id": id, "result": { "tools": [], "nextCursor": "again" } }).to_string(),
            )
            .await;
        }
    };
    tokio::select! {
        listed = peer.tools() => assert!(listed.unwrap_err().contains("pages")),
        () = server => {}
    }
}

#[test]
fn result_keeps_what_fits_and_names_the_rest() {
    let convert = |result: Value| match outcome(Ok(result), "s", 1000) {
        Outcome::Succeeded(output) => serde_json::from_slice(&output).unwrap(),
        Outcome::Failed { code, message, .. } => json!(format!("{code}: {message}")),
        other => panic!("{other:?}"),
    };
    let text = |text: &str| json!({ "type": "text", "text": text });
    let image = |bytes: usize| json!({ "type": "image", "mimeType": "image/png", "data": "A".repeat(bytes) });
    assert_eq!(
        convert(json!({ "content": [text("a"), image(4), text("b")], "structuredContent": { "n": 1 } })),
        json!({ "text": "a\nb", "structured": { "n": 1 }, "content": [image(4)] })
    );
    assert_eq!(
        convert(json!({ "content": [text("a"), image(2000), image(4)], "structuredContent": image(2000) })),
        json!({ "text": "a", "content": [image(4)], "omitted": ["1 of 2 items of content", "structured"] })
    );
    assert_eq!(convert(json!({ "content": [] })), json!({}));
    for (result, start) in [
        (
            json!({ "content": [text("no such file")], "isError": true }),
            "tool_failed: no such file",
        ),
        (json!({ "resultType": "input_required" }), "tool_failed"),
        (json!({ "content": [image(2000)] }), "output_too_large"),
        (
            json!({ "content": [text(&"x".repeat(2000))] }),
            "output_too_large",
        ),
        (json!([]), "output_not_json"),
    ] {
        assert!(convert(result).as_str().unwrap().starts_with(start), "{start}");
    }
}

#[tokio::test(start_paused = true)]
async fn server_is_failing_from_its_third_failure_until_it_has_run_for_a_minute() {
    let dir = tempfile::tempdir().unwrap();
    let data = crate::data_dir::DataDir::create(dir.path()).unwrap();
    let mut known = super::Known::new(load("name = \"s\"").unwrap(), &data).unwrap();
    for expected in [false, false, true] {
        known.failed(String::new());
        known.up_since = Some(tokio::time::Instant::now());
        assert_eq!(known.is_failing(), expected);
    }
    tokio::time::advance(super::STABLE).await;
    assert!(!known.is_failing());
    known.failed(String::new());
    assert!(!known.is_failing());
}
