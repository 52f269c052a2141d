//! The agent's side of the root runner: it runs a job there, finds it again after a restart, and passes on bundles.
//!
//! Invariant: the agent never reports a job as ended while the runner still runs it.

use std::io;
use std::path::Path;
use std::time::Duration;

use palyra_bundle::{Delivery, Installed, Verified, platform};
use palyra_capability::{Capability, MAX_GRACE, Outcome, Stop, StoredResult, reboot, stopped};
use palyra_runner::{Activate, Request, Run, SOCKET, Settings, copies, job_file};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::base::task::{Event, Task, interrupted};

#[cfg(unix)]
type Stream = tokio::net::UnixStream;
// Never connected, because `Settings::read` fails without systemd.
#[cfg(not(unix))]
type Stream = tokio::net::TcpStream;

/// How often an agent looks for the end of a job that an earlier agent started.
const POLL: Duration = Duration::from_millis(200);
const NO_ANSWER: &str =
    "the root runner did not respond; on the machine, see: journalctl -u 'palyra-runner*'";

async fn send(request: &Request) -> Result<Stream, String> {
    Settings::read()?;
    let sent = async {
        let mut stream = Stream::connect(SOCKET).await?;
        let lines = format!(
            "{}\n{}\n",
            crate::base::version::version(),
            serde_json::to_string(request)?
        );
        stream.write_all(lines.as_bytes()).await.map(|()| stream)
    };
    let next = "on the machine: sudo palyra-agent manage";
    sent.await
        .map_err(|error: io::Error| format!("cannot reach the root runner: {error}; {next}"))
}

/// Reads a response: the program's log, a zero byte, and the result.
async fn receive(stream: Stream, log: impl Fn(&[u8])) -> Option<StoredResult> {
    let (mut stream, mut result) = (BufReader::new(stream), Vec::new());
    while *stream.fill_buf().await.ok()?.first()? != 0 {
        let length = stream.buffer().iter().take_while(|byte| **byte != 0).count();
        log(&stream.buffer()[..length]);
        stream.consume(length);
    }
    stream
        .read_u8()
        .await
        .and(stream.read_until(b'\n', &mut result).await)
        .ok()?;
    serde_json::from_slice(&result).ok()
}

fn run_of(capability: &Capability) -> Run {
    Run {
        capability: capability.name.clone(),
        bundle: capability.user.as_ref().and_then(|it| it.bundle.clone()),
        ..Run::default()
    }
}

/// Runs a health check.
pub(crate) async fn check(check: &Capability) -> Outcome {
    let result = async {
        receive(send(&Request::Run(run_of(check))).await?, |_| ())
            .await
            .ok_or(NO_ANSWER.to_owned())
    };
    match timeout(check.timeout + MAX_GRACE, result).await {
        Ok(Ok(result)) => Outcome::Stored(Box::new(result)),
        Ok(Err(why)) => Outcome::failed("runner_unavailable", why),
        Err(_) => Outcome::failed("runner_unavailable", NO_ANSWER),
    }
}

/// Runs a job.
pub(crate) async fn run(
    events: &mpsc::UnboundedSender<Event>,
    device_id: String,
    task: &Task,
    capability: &Capability,
    stop: &mut watch::Receiver<Option<Stop>>,
) -> Outcome {
    let request = Request::Run(Run {
        input: String::from_utf8_lossy(&task.payload).into_owned(),
        job: task.id.clone(),
        device: device_id,
        remaining_ms: u32::try_from((task.deadline - Instant::now()).as_millis()).ok(),
        ..run_of(capability)
    });
    let stream = match send(&request).await {
        Ok(stream) => stream,
        Err(why) => return Outcome::rejected("runner_unavailable", why),
    };
    let result = async {
        match receive(stream, |piece| task.output.write(piece)).await {
            None if !palyra_runner::has_job(&task.id) => {
                Outcome::rejected("runner_unavailable", NO_ANSWER).into_result("")
            }
            None => collect(task).await,
            result => result,
        }
    };
    follow(events, task, capability.reboots, result, stop).await
}

/// Continues a job that an earlier agent started.
pub(crate) async fn resume(
    events: &mpsc::UnboundedSender<Event>,
    task: &Task,
    reboots: bool,
    stop: &mut watch::Receiver<Option<Stop>>,
) -> Outcome {
    follow(events, task, reboots, collect(task), stop).await
}

/// Asks the runner to stop a job. The result of the job says whether this worked.
pub(crate) async fn cancel(id: &str) {
    if let Ok(stream) = send(&Request::Cancel(id.to_owned())).await {
        drop(timeout(MAX_GRACE, receive(stream, |_| ())).await);
    }
}

/// Waits until the runner has released the job's file, and reads the result from it.
async fn collect(task: &Task) -> Option<StoredResult> {
    let file = std::fs::File::open(job_file(&task.id)?).ok()?;
    while matches!(file.try_lock_shared(), Err(std::fs::TryLockError::WouldBlock)) {
        sleep(POLL).await;
    }
    let result: StoredResult = serde_json::from_reader(io::BufReader::new(file)).ok()?;
    task.output.write(result.log_tail.as_bytes());
    Some(result)
}

/// Waits for the `result`, and passes on a cancellation. If the agent stops, the job stays open for the next one.
async fn follow(
    events: &mpsc::UnboundedSender<Event>,
    task: &Task,
    reboots: bool,
    result: impl Future<Output = Option<StoredResult>>,
    stop: &mut watch::Receiver<Option<Stop>>,
) -> Outcome {
    let begun = Instant::now();
    let _ = events.send(Event::Detached(task.id.clone()));
    let agent_stopped = async {
        if stopped(stop).await == Stop::Cancelled {
            cancel(&task.id).await;
            drop(stop.wait_for(|it| *it == Some(Stop::Agent)).await);
        }
    };
    let result = tokio::select! {
        result = result => result,
        () = agent_stopped => return Outcome::Detached,
    };
    let lost = || StoredResult {
        error_code: "runner_lost".to_owned(),
        error_message: "the job's unit was stopped while it ran; whether it took effect is not known"
            .to_owned(),
        ..interrupted(&task.id)
    };
    match result {
        None if reboots => reboot::wait(begun, task.deadline, stop).await,
        result => Outcome::Stored(Box::new(StoredResult {
            id: task.id.clone(),
            ..result.unwrap_or_else(lost)
        })),
    }
}

/// Gives the runner its own copy of a bundle whose files are in `dir`, if it needs one. Blocks.
pub(crate) fn install(bundle: &Verified, dir: &Path, delivery: Delivery) -> palyra_bundle::Result<()> {
    if !bundle.needs_runner() {
        return Ok(());
    }
    let (head, archive) = (bundle.head().encode(), bundle.archive_for(&platform())?);
    let request = match delivery.config.is_empty() {
        true => Request::Install(head.len() as u64),
        false => Request::Deploy(head.len() as u64, delivery),
    };
    Handle::current().block_on(exchange(&request, async |stream| {
        stream.write_all(&head).await?;
        for file in &archive.files {
            tokio::io::copy(&mut tokio::fs::File::open(dir.join(&file.path)).await?, stream).await?;
        }
        Ok(())
    }))
}

/// Tells the runner which version of a bundle the agent in `data` runs, if the runner has one with a trial.
pub(crate) async fn activate(data: &Path, request: Activate) -> palyra_bundle::Result<()> {
    let has_trial = |it: &Installed| it.head().is_ok_and(|head| head.manifest().trial.is_some());
    if Settings::of(data).is_none() || !copies(&request.name).iter().any(has_trial) {
        return Ok(());
    }
    response(send(&Request::Activate(request)).await).await
}

/// Makes the runner delete the values of secrets.
pub(crate) async fn forget(name: &str, sources: &[String]) -> palyra_bundle::Result<()> {
    response(send(&Request::Forget(name.to_owned(), sources.to_vec())).await).await
}

/// Removes the runner's copies of a bundle, if it has any. Blocks.
pub(crate) fn remove(name: &str) -> palyra_bundle::Result<()> {
    if copies(name).is_empty() || Settings::read().is_err() {
        return Ok(());
    }
    Handle::current().block_on(exchange(&Request::Remove(name.to_owned()), async |_| Ok(())))
}

async fn exchange(
    request: &Request,
    body: impl AsyncFnOnce(&mut Stream) -> io::Result<()>,
) -> palyra_bundle::Result<()> {
    let mut sent = send(request).await;
    if let Ok(stream) = &mut sent {
        // The runner stops reading if it refuses the bundle or has its files, and it notices files that are missing.
        let _ = (body(stream).await, stream.shutdown().await);
    }
    response(sent).await
}

/// Reads the response to a request about a bundle.
async fn response(sent: Result<Stream, String>) -> palyra_bundle::Result<()> {
    let done = async {
        let result = receive(sent?, |_| ()).await.ok_or(NO_ANSWER)?;
        (result.outcome == "succeeded")
            .then_some(())
            .ok_or(result.error_message)
    };
    done.await.map_err(|message| palyra_bundle::Error {
        code: "N1321",
        message,
        next: "palyra explain N1321".to_owned(),
    })
}
