//! [`Process`]: one run of a server, with its pipes connected to a [`Peer`].
//!
//! Invariants: the peer is closed when the server exits; closing the peer or dropping the process closes the server's
//! input, upon which the [reaper](crate::base::sys::reaper) ends its process tree.

use std::path::Path;
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::Duration;

use palyra_capability::{Capability, McpServer, exec};
use tokio::io::AsyncWriteExt;
use tokio::process::{Child, ChildStdin};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::lines;
use super::peer::{LOG_LINE_MAX, MESSAGE_MAX, Peer};
use super::tools::Tool;
use crate::base::sys::{SIGNALLED, Tree, reaper};

/// How long the reaper may take beyond the server's `grace`, before the agent kills its group.
const REAPER_WAIT: Duration = Duration::from_secs(5);
/// How long to keep reading after the reaper has exited. The pipes stay open only if the reaper was killed.
const DRAIN: Duration = Duration::from_secs(2);

/// A running server.
pub(super) struct Process {
    pub(super) peer: Arc<Peer>,
    task: JoinHandle<()>,
}

impl Process {
    /// Starts the server. `home` is its default working directory. The error says why it cannot be started.
    pub(super) fn start(template: &Capability, server: &McpServer, home: &Path) -> Result<Process, String> {
        let program = server.program()?;
        let extra_env = exec::bundle_env(&program);
        let program = reaper::around(program, template.grace)?;
        if program.working_dir.is_none() {
            palyra_worker::files::make_dir(home).map_err(|error| error.message)?;
        }
        // Killing the reaper on drop would leave the server's descendants behind.
        let child = Tree::spawn(exec::command(&program, home, extra_env).kill_on_drop(false));
        let child = child.map_err(|error| format!("cannot start a process: {error}"))?;
        let (peer, queue) = Peer::new(&template.name);
        let task = tokio::spawn(attend(child, Arc::clone(&peer), queue, template.grace));
        Ok(Process { peer, task })
    }

    /// Waits for the server to start and list its tools.
    pub(super) async fn ready(&self, limit: Duration) -> Result<Vec<Tool>, String> {
        let listed = timeout(limit, async {
            self.peer.open().await?;
            self.peer.tools().await
        });
        if let Ok(listed) = listed.await {
            return listed;
        }
        let why = format!("it did not list its tools within its start_timeout of {limit:?}");
        self.peer.close(&why);
        Err(self.peer.closed().await)
    }

    /// Stops the server, and waits until its process tree is gone.
    pub(super) async fn stop(mut self) {
        self.peer.close("it was stopped");
        let _ = (&mut self.task).await;
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.peer.close("it was stopped");
    }
}

/// Connects the pipes to the peer until the reaper exits.
async fn attend(
    (mut child, group): (Child, Tree),
    peer: Arc<Peer>,
    queue: mpsc::Receiver<String>,
    grace: Duration,
) {
    // The runtime may drop this future at exit. The reaper must then stay alive to do its work.
    let group = std::mem::ManuallyDrop::new(group);
    let (stdin, stdout, stderr) = (child.stdin.take(), child.stdout.take(), child.stderr.take());
    let heard = Arc::clone(&peer);
    let mut reading = tokio::spawn(async move {
        if let (Some(stdout), Some(stderr)) = (stdout, stderr) {
            // The log comes first, so that a job gets the lines that were written before its result.
            tokio::join!(
                biased;
                lines::read(stderr, LOG_LINE_MAX, |line| heard.log(&line.bytes)),
                lines::read(stdout, MESSAGE_MAX, |line| heard.hear(line)),
            );
        }
    });
    let writing = async {
        tokio::select! {
            biased;
            () = write(stdin, queue) => {}
            _ = peer.closed() => {}
        }
        sleep(grace + REAPER_WAIT).await;
    };
    let status = tokio::select! {
        status = child.wait() => status.ok(),
        () = writing => None,
    };
    // This matters only if the reaper was killed or is stuck.
    drop(std::mem::ManuallyDrop::into_inner(group));
    let _ = timeout(DRAIN, &mut reading).await;
    reading.abort();
    peer.close(&describe(status));
}

async fn write(stdin: Option<ChildStdin>, mut queue: mpsc::Receiver<String>) {
    let Some(mut stdin) = stdin else { return };
    while let Some(line) = queue.recv().await {
        if stdin.write_all(line.as_bytes()).await.is_err() {
            return;
        }
    }
}

fn describe(status: Option<ExitStatus>) -> String {
    match status.and_then(|status| status.code()) {
        Some(code) if crate::base::sys::HAS_SIGNALS && code > SIGNALLED => {
            format!("it exited with code {code} (signal {})", code - SIGNALLED)
        }
        Some(code) => format!("it exited with code {code}"),
        None => "it was killed".to_owned(),
    }
}
