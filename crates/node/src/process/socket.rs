//! The agent's control socket in the data directory: one JSON request and one JSON response per connection.
//!
//! Invariants: only the directory's owner can connect (directory 0700, socket 0600); requests are limited in size and
//! time; no client can stop or block the agent by misbehaving.

use std::sync::Arc;
use std::time::Duration;

use palyra_host::error::{Error, Kind, Result};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::base::status::AgentStatus;
use crate::data_dir::DataDir;
use crate::jobs::mediation::{Pending, Prompts};
use crate::process::control::{self, Listener, Stream};
use crate::process::reload::{Reloaded, Reloads, SETTLE};
use crate::process::restart;

pub(crate) use crate::process::control::bind;

const MAX_QUESTION: u64 = 64 * 1024;
const MAX_ANSWER: u64 = 32 << 20;
const PATIENCE: Duration = Duration::from_secs(5);
const MAX_CLIENTS: usize = 32;

/// A request to the agent.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Question {
    /// Get the agent's status.
    Status,
    /// List the jobs that are waiting for the local user.
    Mediation,
    /// Allow or deny a waiting job.
    Decide {
        /// The job's id, or a unique prefix of it.
        id: String,
        /// Whether the job may run.
        allow: bool,
    },
    /// Restart once the requesting job has finished. The response is the status.
    Restart(restart::Request),
    /// Reload the capability files.
    Reload,
}

/// The agent's response.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Answer {
    Status(Box<AgentStatus>),
    Mediation(Vec<Pending>),
    Decided(Pending),
    Reloaded(Reloaded),
    Refused {
        code: String,
        message: String,
        next: String,
        kind: u8,
    },
}

/// Serves requests until the future is dropped.
pub(crate) async fn serve(
    mut listener: Listener,
    status: watch::Receiver<AgentStatus>,
    prompts: Arc<Prompts>,
    restarts: mpsc::Sender<restart::Request>,
    reloads: Reloads,
) {
    let begun = Instant::now();
    let mut clients = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if clients.len() < MAX_CLIENTS => match accepted {
                Ok(stream) => {
                    let (status, prompts, restarts) = (status.clone(), Arc::clone(&prompts), restarts.clone());
                    let reloads = reloads.clone();
                    clients.spawn(async move {
                        let _ = converse(stream, &status, &prompts, &restarts, &reloads, begun).await;
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, "the agent's socket cannot accept a connection");
                    tokio::time::sleep(Duration::from_millis(200)).await;
                }
            },
            Some(_) = clients.join_next() => {}
        }
    }
}

async fn converse(
    mut stream: Stream,
    status: &watch::Receiver<AgentStatus>,
    prompts: &Prompts,
    restarts: &mpsc::Sender<restart::Request>,
    reloads: &Reloads,
    begun: Instant,
) -> std::io::Result<()> {
    let mut question = Vec::new();
    // A line end also ends the request, because a named pipe cannot be closed in one direction.
    timeout(
        PATIENCE,
        BufReader::new((&mut stream).take(MAX_QUESTION)).read_until(b'\n', &mut question),
    )
    .await??;
    let current = || {
        let mut now = status.borrow().clone();
        now.uptime_ms = u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX);
        now.link.refresh();
        Answer::Status(Box::new(now))
    };
    let answer = match serde_json::from_slice(&question) {
        Ok(Question::Status) => current(),
        Ok(Question::Restart(request)) => match restarts.try_send(request) {
            // If the queue is full, this request can be dropped: the queued ones will cause the restart.
            Ok(()) | Err(mpsc::error::TrySendError::Full(_)) => current(),
            Err(mpsc::error::TrySendError::Closed(_)) => refused(&restart::unsupported()),
        },
        Ok(Question::Reload) => reloads
            .run()
            .await
            .map_or_else(|error| refused(&error), Answer::Reloaded),
        Ok(Question::Mediation) => Answer::Mediation(prompts.list()),
        Ok(Question::Decide { id, allow }) => match prompts.decide(&id, allow) {
            Ok(pending) => Answer::Decided(pending),
            Err(error) => refused(&error),
        },
        Err(error) => refused(&Error::new(
            Kind::Usage,
            "N0603",
            format!("malformed request: {error}"),
            "",
        )),
    };
    let text = serde_json::to_vec(&answer).map_err(std::io::Error::other)?;
    timeout(PATIENCE, stream.write_all(&text)).await??;
    stream.shutdown().await
}

fn refused(error: &Error) -> Answer {
    let Error {
        code, message, next, ..
    } = error.clone();
    Answer::Refused {
        code,
        message,
        next,
        kind: error.exit_code(),
    }
}

/// Sends a request to the agent of this data directory.
///
/// Errors: no agent is running, it does not respond, or it rejects the request.
pub(crate) async fn ask(data: &DataDir, question: &Question) -> Result<Answer> {
    let patience = match question {
        Question::Reload => PATIENCE + SETTLE,
        _ => PATIENCE,
    };
    let asked = timeout(patience, exchange(data, question)).await;
    let silent = |why: String| {
        let message = format!("the agent of {} does not answer: {why}", data.dir().display());
        Error::new(
            Kind::Unreachable,
            "N0108",
            message,
            "see its log, or start it: palyra node start",
        )
    };
    let text = match asked {
        Ok(Ok(text)) => text,
        Ok(Err(error)) => return Err(silent(error)),
        Err(_) => return Err(silent(format!("nothing within {} s", patience.as_secs()))),
    };
    match serde_json::from_slice(&text).map_err(|error| silent(error.to_string()))? {
        Answer::Refused {
            code,
            message,
            next,
            kind,
        } => {
            let kind = match kind {
                2 => Kind::Usage,
                8 => Kind::NotFound,
                _ => Kind::Internal,
            };
            Err(Error {
                kind,
                code,
                message,
                next,
            })
        }
        answer => Ok(answer),
    }
}

async fn exchange(data: &DataDir, question: &Question) -> std::result::Result<Vec<u8>, String> {
    let mut text = serde_json::to_vec(question).map_err(|error| error.to_string())?;
    text.push(b'\n');
    let talk = async {
        let mut stream = control::connect(data).await?;
        stream.write_all(&text).await?;
        stream.shutdown().await?;
        let mut answer = Vec::new();
        stream.take(MAX_ANSWER).read_to_end(&mut answer).await?;
        Ok::<_, std::io::Error>(answer)
    };
    talk.await.map_err(|error| match error.kind() {
        std::io::ErrorKind::NotFound | std::io::ErrorKind::ConnectionRefused => {
            "it is not running".to_owned()
        }
        _ => error.to_string(),
    })
}

/// The error for a response that does not match the request.
pub(crate) fn odd(answer: &Answer) -> Error {
    Error::new(
        Kind::Internal,
        "N0001",
        format!("the agent sent an unexpected response: {answer:?}"),
        "palyra node restart",
    )
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use tokio::net::UnixStream;

    use super::*;

    fn agent(
        data: &DataDir,
    ) -> (
        tokio::task::JoinHandle<()>,
        Arc<Prompts>,
        watch::Sender<AgentStatus>,
    ) {
        let (sender, status) = watch::channel(AgentStatus {
            pid: 5,
            ..AgentStatus::default()
        });
        let prompts = Arc::new(Prompts::default());
        (
            tokio::spawn(serve(
                bind(data).unwrap(),
                status,
                Arc::clone(&prompts),
                mpsc::channel(1).0,
                Reloads::default(),
            )),
            prompts,
            sender,
        )
    }

    #[tokio::test]
    async fn control_socket_works_in_a_directory_with_a_long_path() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::create(&dir.path().join("x".repeat(120))).unwrap();
        assert_eq!(ask(&data, &Question::Status).await.unwrap_err().code, "N0108");
        let (_task, prompts, _status) = agent(&data);
        let Answer::Status(status) = ask(&data, &Question::Status).await.unwrap() else {
            panic!("no status")
        };
        assert_eq!(status.pid, 5);
        let asked = prompts.ask(Pending {
            id: "01AA".to_owned(),
            capability: "c".to_owned(),
            description: String::new(),
            payload: "{}".to_owned(),
            since_ms: 1,
            deadline_at_ms: 2,
        });
        assert_eq!(
            crate::process::mediation::list(data.dir()).await.unwrap().len(),
            1
        );
        assert_eq!(
            crate::process::mediation::decide(data.dir(), "02", true)
                .await
                .unwrap_err()
                .exit_code(),
            8
        );
        crate::process::mediation::decide(data.dir(), "01", false)
            .await
            .unwrap();
        assert!(!asked.await.unwrap());
        let mode = std::fs::metadata(data.run_dir().join("agent.sock"))
            .unwrap()
            .permissions()
            .mode();
        assert_eq!(mode & 0o777, 0o600);
    }

    #[tokio::test]
    async fn control_socket_keeps_working_after_a_malformed_request() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::create(dir.path()).unwrap();
        let (_task, _prompts, _status) = agent(&data);
        let mut stream = UnixStream::connect(data.run_dir().join("agent.sock"))
            .await
            .unwrap();
        stream.write_all(b"{\"nonsense\":1}").await.unwrap();
        stream.shutdown().await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        assert!(answer.contains("N0603"), "{answer}");
        assert!(ask(&data, &Question::Status).await.is_ok());
    }
}
