//! How a replica's process is started.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use palyra_testkit::process::{self, Process, Ready};
use palyra_testkit::retry;
use tokio::process::Command;

use super::{Cluster, State};

/// Timeout for a replica to start serving. It first replays its log, possibly on a busy machine.
const READY: Duration = Duration::from_secs(60);
/// Timeout for a process to exit after it has closed its output.
const EXIT: Duration = Duration::from_secs(2);

/// How a replica is started, besides what its configuration says.
#[derive(Clone, Debug, Default)]
pub struct Launch {
    /// Extra environment variables, such as `LD_PRELOAD`.
    pub environment: BTreeMap<String, OsString>,
    /// A binary to use instead of the run's default.
    pub palyrad: Option<PathBuf>,
    /// A wrapper command, run inside the replica's namespace: `setarch -R`, `unshare --time`.
    pub wrap: Vec<String>,
}

impl Cluster {
    /// Starts a stopped replica, and waits until it reports that it is serving.
    ///
    /// # Errors
    /// When it is already running, or does not serve in time. The error includes the end of its log.
    pub async fn start(&self, id: u64) -> Result<()> {
        let turn = self.turn(id);
        let _mine = turn.lock().await;
        self.start_in_turn(id).await
    }

    /// Restarts a replica that exited, unless a nemesis has stopped or started it since.
    pub(super) async fn start_if_ended(&self, id: u64) -> Result<()> {
        let turn = self.turn(id);
        let _mine = turn.lock().await;
        if self.state(id) != State::Ended {
            return Ok(());
        }
        self.start_in_turn(id).await
    }

    async fn start_in_turn(&self, id: u64) -> Result<()> {
        ensure!(self.state(id).is_member(), "r{id} is no member any more");
        ensure!(self.pid(id).is_none(), "r{id} runs already");
        let (process, ready) = self.spawn(id)?;
        self.with(id, |member| {
            member.child = Some(process);
            member.state = State::Up;
            member.starts += 1;
            member.exit = None;
        })?;
        let started = ready.wait(READY).await;
        // An abort is no refusal, because the replica may have voted or stored entries before it.
        if started.is_err() && self.exit(id).await.is_ok_and(|status| status.code().is_some()) {
            self.with(id, |member| member.refusals += 1)?;
        }
        started
    }

    /// Waits for the exit status of a replica that has closed its output, whether or not the supervisor has seen it.
    async fn exit(&self, id: u64) -> Result<ExitStatus> {
        let look = || async {
            let status = self.with(id, |member| match &mut member.child {
                Some(process) => process.exited(),
                None => Ok(member.exit),
            })??;
            status.with_context(|| format!("r{id} still runs"))
        };
        retry(EXIT, Duration::from_millis(10), look).await
    }

    pub(super) fn spawn(&self, id: u64) -> Result<(Process, Ready)> {
        let (launch, replica) = (self.with(id, |member| member.launch.clone())?, self.replica(id));
        let program = launch.palyrad.as_ref().unwrap_or(&self.programs.palyrad);
        let mut command = prefixed(program, &[replica.prefix, launch.wrap].concat());
        command.envs(&launch.environment);
        Process::spawn_replica(&mut command, &replica.dir, &self.log_file(id), None)
    }

    /// Returns the end of a replica's log, for error messages.
    #[must_use]
    pub fn last_words(&self, id: u64) -> String {
        process::log_tail(&self.log_file(id))
    }
}

/// Builds a command that runs `program` through a wrapper such as `nsenter`.
#[must_use]
pub fn prefixed(program: &Path, prefix: &[String]) -> Command {
    // Have the kernel kill the child if this process dies without running destructors. Outside a PID namespace, nothing
    // else would.
    let mut command = Command::new("setpriv");
    command
        .args(["--pdeathsig", "KILL", "--"])
        .args(prefix)
        .arg(program);
    command
}
