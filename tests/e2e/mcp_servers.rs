//! Tests `[[mcp]]` on a real agent, with the scripted server in `mcp_servers.py`.

use std::path::{Path, PathBuf};

use palyra_proto::dispatch::v1::{CancelRequest, DispatchInfo, InvokeRequest};
use palyra_proto::node::v1::Capability;
use palyra_tests::cluster::{Cluster, eventually};
use palyra_tests::node::{Agent, identity};
use serde_json::Value;

use crate::dispatch::{invoke, lines, request, retire};

pub(crate) const PYTHON: &str = "/usr/bin/python3";
const SERVER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/e2e/mcp_servers.py");
const TOOLS: &str = r#"["sayHello", "fail", "crash", "hang", "wait", "g*", "huge", "detach"]"#;

pub(crate) fn has_python() -> bool {
    let found = Path::new(PYTHON).exists();
    if !found {
        palyra_tests::skip(&format!("there is no {PYTHON}"));
    }
    found
}

/// An `[[mcp]]` entry for the scripted server. The name `stateless` selects revision 2026-07-28.
pub(crate) fn entry(name: &str, tools: &str, more: &str) -> String {
    format!(
        "[[mcp]]\nname = {name:?}\ncommand = {PYTHON:?}\nargs = [{SERVER:?}, {name:?}]\ntools = {tools}\n{more}\n"
    )
}

struct Node<'a> {
    cluster: &'a Cluster,
    dir: PathBuf,
    id: String,
}

impl<'a> Node<'a> {
    async fn pair(cluster: &'a Cluster, name: &str, capabilities: &str) -> Node<'a> {
        let dir = cluster.pair_node(name).await;
        std::fs::write(dir.join("mcp.toml"), capabilities).unwrap();
        let id = identity(&dir).0;
        Node { cluster, dir, id }
    }

    fn start(&self) -> Agent {
        let env = [("GIVEN", "given"), ("SECRET", "leaked")];
        self.cluster
            .start_node_with(&self.dir, &self.dir.join("mcp.toml"), &env)
    }

    /// Waits until the cluster has the capability and its schema.
    async fn offered(&self, name: &str) -> Capability {
        eventually(name, async || {
            let all = self.cluster.online(&self.id).await.capabilities;
            all.into_iter()
                .find(|one| one.name == name && !one.input_schema.is_empty())
        })
        .await
    }

    async fn call(&self, name: &str) -> DispatchInfo {
        invoke(self.cluster, 1, request(&self.id, name, r#"{"who":"Ada"}"#)).await
    }

    async fn output(&self, name: &str) -> Value {
        let job = self.call(name).await;
        assert_eq!(job.state, "succeeded", "{job:?}");
        serde_json::from_slice(&job.result).unwrap()
    }

    async fn fails(&self, name: &str, code: &str, words: &str) {
        let job = self.call(name).await;
        assert!(
            job.error_code == code && job.error_message.contains(words),
            "{job:?}"
        );
    }

    /// Starts a call that the server `s` does not answer, and waits until the server has it.
    async fn begin_wait(&self) -> String {
        let calls = self.dir.join("mcp/s/calls");
        let before = lines(&calls);
        let request = InvokeRequest {
            wait_ms: 0,
            timeout_ms: 120_000,
            ..request(&self.id, "s.wait", "{}")
        };
        let id = invoke(self.cluster, 1, request).await.id;
        eventually("the call", async || (lines(&calls) > before).then_some(())).await;
        id
    }

    async fn ended(&self, id: &str) -> DispatchInfo {
        let answer = self.cluster.client().wait_dispatch(id, 20_000).await;
        answer.unwrap().dispatch.unwrap()
    }

    /// Makes the server `s` ignore SIGTERM and start a child in another session. Returns their `/proc` directories.
    async fn detach(&self) -> Vec<PathBuf> {
        let output = self.output("s.detach").await;
        let ids = output["text"].as_str().unwrap().split(' ');
        let processes: Vec<PathBuf> = ids.map(|id| Path::new("/proc").join(id)).collect();
        assert!(processes.len() == 2 && processes.iter().all(|process| process.exists()));
        processes
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tools_are_offered_and_faulty_servers_are_survived() {
    let cluster = &mut Cluster::bootstrap(3);
    if !has_python() {
        return;
    }
    let file = [
        entry("s", TOOLS, "env = [\"GIVEN\"]"),
        entry("stateless", r#"["g*"]"#, ""),
        entry(
            "stuck",
            r#"["hang", "sayHello"]"#,
            "timeout = \"2s\"\ngrace = \"500ms\"",
        ),
        "[[mcp]]\nname = \"missing\"\ncommand = \"/nowhere\"\ntools = [\"*\"]\n".to_owned(),
        "[[mcp]]\nname = \"slow\"\ncommand = \"/bin/sleep\"\nargs = [\"600\"]\ntools = [\"*\"]\n".to_owned(),
    ];
    let node = Node::pair(cluster, "mcp-faults", &file.concat()).await;
    let agent = node.start();
    let hello = node.offered("s.say_hello").await;
    assert_eq!(
        (hello.effect.as_str(), hello.description.as_str()),
        ("once", "Does it.")
    );
    assert!(hello.input_schema.contains("\"who\"") && hello.input_schema.contains("At length."));
    assert!(
        cluster
            .client()
            .invoke(request(&node.id, "s.hidden", "{}"))
            .await
            .is_err()
    );
    assert_eq!(node.output("s.say_hello").await["text"], "hello Ada given None");
    node.fails("s.fail", "tool_failed", "hello Ada").await;
    node.output("s.garbage").await;
    node.fails("s.huge", "output_too_large", "ran the tool").await;
    node.fails("s.crash", "server_lost", "code 1").await;
    for server in ["s", "stateless"] {
        node.offered(&format!("{server}.grow")).await;
        node.output(&format!("{server}.grow")).await;
        node.offered(&format!("{server}.grown")).await;
        node.output(&format!("{server}.grown")).await;
    }

    let id = node.begin_wait().await;
    let cancel = CancelRequest {
        id: id.clone(),
        ..Default::default()
    };
    cluster.client().cancel_dispatch(cancel).await.unwrap();
    let job = node.ended(&id).await;
    assert!(
        job.state == "cancelled" && job.error_message.contains("asked to cancel"),
        "{job:?}"
    );
    assert_eq!(lines(&node.dir.join("mcp/s/cancelled")), 1);
    node.offered("stuck.hang").await;
    node.fails("stuck.hang", "timeout", "is restarted").await;
    node.output("stuck.say_hello").await;

    check_health(&node.output("system.health").await["mcp"]);
    agent.stop();
    retire(cluster, &node.id).await;
}

/// Checks the servers' states at the end of the test above.
fn check_health(health: &Value) {
    assert!(
        health[0]["state"] == "running" && health[0]["failures"] == 1,
        "{health}"
    );
    assert!(
        health[0]["last_failure"]
            .as_str()
            .unwrap()
            .contains("out of cheese"),
        "{health}"
    );
    assert!(
        health[3]["last_failure"].as_str().unwrap().contains("/nowhere"),
        "{health}"
    );
    assert_eq!(health[4]["state"], "starting");
}

#[tokio::test(flavor = "multi_thread")]
async fn server_ends_with_the_agent_and_a_call_is_not_repeated() {
    let cluster = &mut Cluster::bootstrap(3);
    if !has_python() {
        return;
    }
    let node = Node::pair(cluster, "mcp-killed", &entry("s", TOOLS, "grace = \"100ms\"")).await;
    let mut agent = node.start();
    node.offered("s.detach").await;
    let processes = node.detach().await;
    let id = node.begin_wait().await;
    agent.kill();
    let are_gone = |processes: &[PathBuf]| processes.iter().all(|process| !process.exists());
    eventually("the end of the server's processes", async || {
        are_gone(&processes).then_some(())
    })
    .await;
    let agent = node.start();
    assert_eq!(node.ended(&id).await.error_code, "agent_restarted");
    let processes = node.detach().await;
    let calls = std::fs::read_to_string(node.dir.join("mcp/s/calls")).unwrap();
    assert_eq!(calls, "detach\nwait\ndetach\n");
    agent.stop();
    assert!(are_gone(&processes));

    // The tools stay registered while their server cannot start, and a job says why.
    let broken = entry("s", TOOLS, "").replace(PYTHON, "/nowhere");
    std::fs::write(node.dir.join("mcp.toml"), broken).unwrap();
    let _agent = node.start();
    node.offered("s.say_hello").await;
    node.fails("s.say_hello", "server_down", "/nowhere").await;
    retire(cluster, &node.id).await;
}

#[test]
fn check_lists_tools_and_names_a_misspelt_one() {
    let cluster = &mut Cluster::bootstrap(3);
    if !has_python() {
        return;
    }
    let file = cluster.path().join("mcp-check.toml");
    std::fs::write(&file, entry("s", r#"["sayHello", "crahs"]"#, "")).unwrap();
    let answer = cluster.palyra(&["node", "check", file.to_str().unwrap(), "-o", "jsonl"]);
    assert_eq!(answer.code, 14, "{}", answer.err);
    let rows: Vec<Value> = answer
        .out
        .lines()
        .map(|row| serde_json::from_str(row).unwrap())
        .collect();
    let problem = rows[0]["problem"].as_str().unwrap();
    assert!(
        problem.ends_with("toml:1: the server has no tool \"crahs\"; did you mean \"crash\"?"),
        "{problem}"
    );
    assert_eq!(rows[0]["not_offered"].as_array().unwrap().len(), 9);
    assert!(rows.len() == 2 && rows[1]["name"] == "s.say_hello" && rows[1]["tool"] == "sayHello");

    std::fs::write(&file, entry("s", "[]", "")).unwrap();
    let answer = cluster.palyra(&["node", "check", file.to_str().unwrap()]);
    assert!(answer.err.contains("s: no tool is offered"), "{}", answer.err);
}
