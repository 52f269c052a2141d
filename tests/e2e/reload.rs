//! Reloading capability files on a real agent: by its socket, by an operator's job, and by SIGHUP.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use palyra_node::service::{self, AgentStatus};
use palyra_proto::dispatch::v1::{CancelRequest, DispatchInfo, InvokeRequest};
use palyra_tests::cluster::{Cluster, binary, eventually};
use palyra_tests::node::identity;

use crate::dispatch::{invoke, lines, request, retire};
use crate::mcp_servers::{PYTHON, entry, has_python};

/// A capability that notes its start, waits for the file `go`, and prints `word`.
fn says(name: &str, word: &str, more: &str) -> String {
    let script = format!("echo >>begun; until [ -e go ]; do sleep 0.05; done; echo {word}");
    format!(
        "[[capability]]\nname = {name:?}\nprogram = \"/bin/sh\"\nargs = [\"-c\", {script:?}]\neffect = \"once\"\n\
         timeout = \"5m\"\n{more}\n"
    )
}

struct Node<'a> {
    cluster: &'a Cluster,
    dir: PathBuf,
    file: PathBuf,
    id: String,
}

impl<'a> Node<'a> {
    async fn pair(cluster: &'a Cluster, name: &str, entries: &[String]) -> Node<'a> {
        let dir = cluster.pair_node(name).await;
        let (file, id) = (dir.join("own.toml"), identity(&dir).0);
        let node = Node {
            cluster,
            dir,
            file,
            id,
        };
        node.write(entries);
        node
    }

    fn write(&self, entries: &[String]) {
        std::fs::write(&self.file, entries.concat()).unwrap();
    }

    async fn status(&self, what: &str, is_reached: impl Fn(&AgentStatus) -> bool) -> AgentStatus {
        eventually(what, async || {
            service::status(&self.dir).await.ok()?.agent.filter(&is_reached)
        })
        .await
    }

    async fn connected(&self) -> AgentStatus {
        self.status("a session", |status| status.state == "connected")
            .await
    }

    async fn submit(&self, name: &str) -> String {
        let request = InvokeRequest {
            wait_ms: 0,
            timeout_ms: 120_000,
            ..request(&self.id, name, "{}")
        };
        invoke(self.cluster, 1, request).await.id
    }

    async fn ended(&self, id: &str) -> DispatchInfo {
        let answer = self.cluster.client().wait_dispatch(id, 20_000).await;
        answer.unwrap().dispatch.unwrap()
    }

    async fn output(&self, id: &str) -> String {
        let job = self.ended(id).await;
        assert_eq!(job.state, "succeeded", "{job:?}");
        String::from_utf8_lossy(&job.result).into_owned()
    }
}

fn hang_up(pid: u32) {
    kill(Pid::from_raw(pid.cast_signed()), Signal::SIGHUP).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn reload_keeps_the_session_and_running_jobs() {
    let cluster = &mut Cluster::bootstrap(3);
    let asks = "local_mediation = true";
    let first = [
        says("kept", "old", ""),
        says("gone", "old", ""),
        says("asks", "old", asks),
    ];
    let node = Node::pair(cluster, "reload", &first).await;
    let agent = cluster.start_node(&node.dir, Some(&node.file));
    let before = node.connected().await;
    let mut jobs = Vec::new();
    for name in ["kept", "kept", "gone", "gone", "asks"] {
        jobs.push(node.submit(name).await);
    }
    let is_busy = |status: &AgentStatus| status.mediation.len() == 1 && lines(&node.dir.join("begun")) == 2;
    node.status("two running jobs and a question", is_busy).await;

    let schema = "input_schema = { type = \"object\", title = \"fresh\" }";
    node.write(&[says("kept", "new", ""), says("fresh", "new", schema)]);
    let done = service::reload(&node.dir).await.unwrap();
    assert!(
        done.added == ["fresh"] && done.changed == ["kept"] && done.removed == ["gone", "asks"],
        "{done:?}"
    );
    assert!(
        done.registered
            && cluster
                .client()
                .invoke(request(&node.id, "gone", "{}"))
                .await
                .is_err()
    );
    palyra_node::mediation::decide(&node.dir, &jobs[4], true)
        .await
        .unwrap();
    std::fs::write(node.dir.join("go"), "").unwrap();
    for (job, word) in jobs.iter().zip(["old", "new", "old"]) {
        assert!(node.output(job).await.contains(word));
    }
    for job in &jobs[3..] {
        assert_eq!(node.ended(job).await.error_code, "unknown_capability");
    }
    eventually("the new schema", async || {
        let all = cluster.online(&node.id).await.capabilities;
        all.into_iter().find(|one| one.input_schema.contains("fresh"))
    })
    .await;

    a_broken_file_changes_nothing(&node).await;
    node.write(&[says("signalled", "new", "")]);
    hang_up(before.pid);
    let has_it = |status: &AgentStatus| {
        status.capabilities.iter().any(|name| name == "signalled") && status.reload_error.is_empty()
    };
    let after = node.status("the reload on SIGHUP", has_it).await;
    assert_eq!(after.epoch, before.epoch, "{after:?}");
    assert!(
        std::fs::read_to_string(&agent.log)
            .unwrap()
            .contains("were not reloaded")
    );
    agent.stop();
    retire(cluster, &node.id).await;
}

async fn a_broken_file_changes_nothing(node: &Node<'_>) {
    node.write(&[says("half", "new", ""), "[[capability]]\ncolour = 1\n".to_owned()]);
    let job = node.ended(&node.submit("system.reload").await).await;
    assert!(
        job.error_code == "reload_failed" && job.error_message.contains("own.toml:9"),
        "{job:?}"
    );
    node.write(&["[[capability]]\nprogram = \"C:\\Users\\task.exe\"\n".to_owned()]);
    let error = service::reload(&node.dir).await.unwrap_err();
    assert!(error.message.contains("single quotes"), "{error}");
    std::fs::remove_file(&node.file).unwrap();
    assert!(Command::new("mkfifo").arg(&node.file).status().unwrap().success());
    let error = service::reload(&node.dir).await.unwrap_err();
    assert!(error.message.contains("not a regular file"), "{error}");
    std::fs::remove_file(&node.file).unwrap();
    assert_eq!(service::reload(&node.dir).await.unwrap_err().code, "N1195");
    let status = node.connected().await;
    assert!(status.reload_error.contains("own.toml") && !status.capabilities.contains(&"half".to_owned()));
    node.output(&node.submit("fresh").await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reload_restarts_only_changed_mcp_servers_after_their_calls() {
    let cluster = &mut Cluster::bootstrap(3);
    if !has_python() {
        return;
    }
    let same = entry("same", r#"["grow*"]"#, "");
    let node = Node::pair(cluster, "reload-mcp", &[]).await;
    let agent = cluster.start_node(&node.dir, Some(&node.file));
    node.connected().await;
    node.write(&[same.clone(), entry("s", r#"["wait"]"#, "")]);
    assert!(
        node.output(&node.submit("system.reload").await)
            .await
            .contains("\"registered\":true")
    );
    // Only this process of the server has the tool `grown`.
    node.output(&node.submit("same.grow").await).await;
    let waiting = node.submit("s.wait").await;
    eventually("the call", async || {
        (lines(&node.dir.join("mcp/s/calls")) == 1).then_some(())
    })
    .await;

    node.write(&[entry("s", r#"["sayHello"]"#, ""), same]);
    hang_up(node.connected().await.pid);
    let is_waiting = |status: &AgentStatus| status.mcp[0].name == "s" && status.mcp[0].state == "starting";
    node.status("the successor to wait", is_waiting).await;
    let cancel = CancelRequest {
        id: waiting.clone(),
        ..Default::default()
    };
    cluster.client().cancel_dispatch(cancel).await.unwrap();
    let job = node.ended(&waiting).await;
    assert!(
        job.error_message.contains("was asked to cancel"),
        "the old server still responds: {job:?}"
    );
    assert!(service::reload(&node.dir).await.unwrap().registered);
    node.output(&node.submit("s.say_hello").await).await;
    node.output(&node.submit("same.grown").await).await;
    agent.stop();
    retire(cluster, &node.id).await;
}

/// Runs its arguments in a terminal, which it closes when its own input ends. Exits with their exit code.
const TERMINAL: &str = "import os, pty, sys
pid, terminal = pty.fork()
if pid == 0:
    os.execv(sys.argv[1], sys.argv[1:])
sys.stdin.read()
os.close(terminal)
sys.exit(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))";

#[tokio::test(flavor = "multi_thread")]
async fn agent_in_a_terminal_reloads_on_sighup_and_stops_when_it_closes() {
    let cluster = &mut Cluster::bootstrap(3);
    if !has_python() {
        return;
    }
    let node = Node::pair(cluster, "reload-terminal", &[]).await;
    let mut command = Command::new(Path::new(PYTHON));
    // `env` undoes a `nohup` around the tests.
    command
        .args(["-c", TERMINAL, "/usr/bin/env", "--default-signal=HUP"])
        .arg(binary("palyra"));
    command
        .args(["node", "run", "--data-dir"])
        .arg(&node.dir)
        .arg("--capabilities")
        .arg(&node.file);
    let mut terminal = command
        .env("PALYRA_LOG", "error")
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    let pid = node.connected().await.pid;
    node.write(&[says("signalled", "new", "")]);
    hang_up(pid);
    node.status("the reload", |status| {
        status.capabilities.iter().any(|name| name == "signalled")
    })
    .await;
    node.output(&node.submit("echo").await).await;
    drop(terminal.stdin.take());
    let ended = eventually("the agent to stop", async || terminal.try_wait().unwrap()).await;
    assert!(ended.success(), "{ended}");
    retire(cluster, &node.id).await;
}
