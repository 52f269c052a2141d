//! How a replica's process is started.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};
use palyra_testkit::process::{self, Process, Ready};
use tokio::process::Command;

use super::{Cluster, State};

/// For a replica to say that it serves: it replays its log before, on a machine that does many things.
const READY: Duration = Duration::from_secs(60);

/// How a replica is started, besides what its configuration says.
#[derive(Clone, Debug, Default)]
pub struct Launch {
    /// Environment, for preloaded libraries and the like.
    pub environment: BTreeMap<String, OsString>,
    /// Another binary than the run's.
    pub palyrad: Option<PathBuf>,
    /// What it is run by, after its namespace was entered: `setarch -R`, `unshare --time`.
    pub wrap: Vec<String>,
}

impl Cluster {
    /// Starts a replica that does not run, and waits until it says that it serves.
    ///
    /// # Errors
    /// When it runs, or does not serve in time: with its last words.
    pub async fn start(&self, id: u64) -> Result<()> {
        let turn = self.turn(id);
        let _mine = turn.lock().await;
        ensure!(self.state(id).is_member(), "r{id} is no member any more");
        ensure!(self.pid(id).is_none(), "r{id} runs already");
        let (process, ready) = self.spawn(id)?;
        self.with(id, |member| {
            member.child = Some(process);
            member.state = State::Up;
            member.starts += 1;
        })?;
        ready.wait(READY).await
    }

    pub(super) fn spawn(&self, id: u64) -> Result<(Process, Ready)> {
        let (launch, replica) = (self.with(id, |member| member.launch.clone())?, self.replica(id));
        let program = launch.palyrad.as_ref().unwrap_or(&self.programs.palyrad);
        let mut command = prefixed(program, &[replica.prefix, launch.wrap].concat());
        command.envs(&launch.environment);
        Process::spawn_replica(&mut command, &replica.dir, &self.log_file(id), None)
    }

    /// The end of its log, for messages.
    #[must_use]
    pub fn last_words(&self, id: u64) -> String {
        process::log_tail(&self.log_file(id))
    }
}

/// A command that is run by something, such as `nsenter`.
#[must_use]
pub fn prefixed(program: &Path, prefix: &[String]) -> Command {
    // If this process ends in a way that no destructor sees, the kernel ends its children: outside of a process
    // namespace there is nothing else that would.
    let mut command = Command::new("setpriv");
    command
        .args(["--pdeathsig", "KILL", "--"])
        .args(prefix)
        .arg(program);
    command
}
