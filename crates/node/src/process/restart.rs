//! Restarting the agent from one of its own jobs.
//!
//! A stopping agent kills the process group of every job. A `palyra node restart` inside a job would die between its
//! stop and its start, and leave the machine unreachable. It therefore sends a [`Request`] to the agent instead. The
//! agent waits for the job to finish, shuts down, and executes the new program in its own process. The process id
//! stays the same, so systemd or a container runtime goes on supervising it.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use palyra_host::error::{Error, Kind, Result};
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, watch};

use crate::agent::setup;
use crate::base::status::AgentStatus;
use crate::base::sys;
use crate::config::options::{self, Options};
use crate::data_dir::{DataDir, KnownReplica, lock};
use crate::network::seeds;
use crate::process::service::StartConfig;
use crate::process::socket::{self, Answer, Question};

/// How long the restart waits for the cluster to accept the job's result. After a timeout the next agent reports the
/// result, which is on disk.
const REPORT_WAIT: Duration = Duration::from_secs(5);
/// A shell command, suggested to the user, that restarts the agent from outside the job's process group.
const DETACHED: &str = "setsid sh -c 'sleep 2; palyra node restart' >/dev/null 2>&1 </dev/null &";

/// Asks the agent to restart itself.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Request {
    /// The `palyra` executable that sent the request. It may be newer than the running agent.
    program: PathBuf,
    /// The new agent's command-line arguments; see [`Options::arguments`].
    arguments: Vec<String>,
    replicas: Vec<KnownReplica>,
    /// The requesting job. `None` if its environment was cleared, as `sudo` does; the restart then waits for all jobs.
    job: Option<String>,
}

/// Whether this process belongs to a job of the agent in `data`.
pub(crate) fn is_inside_job(data: &DataDir) -> Result<bool> {
    Ok(lock::owner(data)?.is_some_and(lock::runs_under))
}

/// Sends the request, and returns the agent's status with the state `restarting`.
pub(crate) async fn request(data: &DataDir, config: StartConfig) -> Result<AgentStatus> {
    let arguments = config.options.arguments();
    let request = Request {
        program: config.program,
        arguments: arguments.iter().map(|it| it.to_string_lossy().into()).collect(),
        replicas: config.replicas,
        job: std::env::var("PALYRA_DISPATCH_ID").ok(),
    };
    match socket::ask(data, &Question::Restart(request)).await {
        Ok(Answer::Status(status)) => Ok(AgentStatus {
            state: "restarting".to_owned(),
            ..*status
        }),
        Err(error) if error.kind == Kind::Unreachable => Err(error),
        _ => Err(unsupported()),
    }
}

/// The error for an agent that cannot restart itself: an older release, or an egress proxy (it would lose its options).
pub(crate) fn unsupported() -> Error {
    Error::new(
        Kind::Precondition,
        "N0113",
        "this agent cannot restart itself, and stopping it would kill the job that is to start it again; \
         it keeps running",
        format!("under systemd: systemctl --no-block restart palyra-node; otherwise: {DETACHED}"),
    )
}

/// The error for `palyra node stop` run from inside a job.
pub(crate) fn stop_refused() -> Error {
    Error::new(
        Kind::Precondition,
        "N0113",
        "stopping the agent would kill this job too, and nothing would start the agent again; it keeps running",
        "to load new files or a new program: palyra node restart; to stop it for good: palyra node stop --force",
    )
}

/// Waits for a restart request, and then for the requesting jobs to finish. Returns the newest request whose
/// configuration is still valid, since a job may have changed the files in the meantime.
pub(crate) async fn due(
    data_dir: PathBuf,
    mut requests: mpsc::Receiver<Request>,
    mut status: watch::Receiver<AgentStatus>,
) -> Option<Request> {
    let mut request = requests.recv().await?;
    loop {
        let jobs = match &request.job {
            Some(job) => vec![job.clone()],
            None => status.borrow().running.clone(),
        };
        tracing::info!(?jobs, "the agent restarts when these jobs have finished");
        let lacks_jobs = |list: &[String]| !jobs.iter().any(|job| list.contains(job));
        status.wait_for(|now| lacks_jobs(&now.running)).await.ok()?;
        let reported = status.wait_for(|now| lacks_jobs(&now.unreported));
        let _ = tokio::time::timeout(REPORT_WAIT, reported).await;
        if let Ok(newer) = requests.try_recv() {
            request = newer;
        } else if let Err(error) = setup::check(&data_dir, &Options::parse(&request.arguments)) {
            tracing::error!(%error, "the restart is cancelled, and the agent keeps running");
            request = requests.recv().await?;
        } else {
            return Some(request);
        }
    }
}

impl Request {
    /// Replaces this process with the new agent program. If that fails, executes the current program again. Returns
    /// only if both fail.
    pub(crate) fn execute(self, data: &DataDir, detached: bool) -> Error {
        let options = Options::parse(&self.arguments);
        if let Err(error) = self.remember(data, &options) {
            tracing::warn!(%error, "the options of the restart could not be stored");
        }
        let run = |program: PathBuf| {
            let error = sys::execute(
                Command::new(&program)
                    .args([options.noun(), "run", "--data-dir"])
                    .arg(data.dir())
                    .args(detached.then_some("--detached"))
                    .args(options.arguments())
                    // The program is the launcher again, so an upgraded agent stays upgraded.
                    .env_remove(crate::upgrade::launcher::VARIABLE),
            );
            Error::io("start", &program, &error)
        };
        tracing::info!(program = %self.program.display(), "restarting");
        let error = run(self.program);
        tracing::error!(%error, "restarting with the running program instead");
        run(sys::running_program())
    }

    fn remember(&self, data: &DataDir, options: &Options) -> Result<()> {
        options::remember(data, options)?;
        match data.record()? {
            Some(mut record) => seeds::add(data, &mut record, &self.replicas),
            None => Ok(()),
        }
    }
}
