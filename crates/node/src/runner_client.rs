//! The agent's side of the root runner: it runs a job there, finds it again after a restart, and passes on bundles.
//!
//! Invariant: the agent never reports a job as ended while the runner still runs it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::time::Duration;

use palyra_bundle::{Delivery, Installed, code, platform};
use palyra_capability::{Capability, MAX_GRACE, Outcome, Stop, StoredResult, reboot, stopped};
use palyra_host::unit_log;
use palyra_runner::os;
use palyra_runner::services::Properties;
use palyra_runner::{
    Activate, Activity, Request, RestoreData, Run, SOCKET, SaveData, Settings, copies, has_units, job_file,
};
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
/// How long the agent waits for a service's state or output.
const READ_WAIT: Duration = Duration::from_secs(10);
/// How long the agent waits for RAUC, whose service may have to start first.
const RAUC_WAIT: Duration = Duration::from_secs(30);
pub(crate) const NO_ANSWER: &str =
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
    let next = "on the machine, as root: palyra-agent manage";
    sent.await.map_err(|error: io::Error| match error.kind() {
        // The socket exists, but was closed before the request was read, as during a shutdown.
        io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset => NO_ANSWER.to_owned(),
        _ => format!("cannot reach the root runner: {error}; {next}"),
    })
}

/// Reads a response: the program's log, a zero byte, and the result.
async fn receive(stream: Stream, log: impl Fn(&[u8])) -> Option<StoredResult> {
    let mut stream = BufReader::new(stream);
    let mut result = Vec::new();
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
        bundle: capability.user.as_ref().and_then(|user| user.bundle.clone()),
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

/// Runs a job. Its input files are in the directory `inputs`, and are deleted there once the runner has them.
pub(crate) async fn run(
    events: &mpsc::UnboundedSender<Event>,
    device_id: String,
    task: &Task,
    capability: &Capability,
    inputs: Option<&Path>,
    stop: &mut watch::Receiver<Option<Stop>>,
) -> Outcome {
    let downloaded = task.files.as_ref().map_or(&[][..], |files| &files.inputs);
    let files = Vec::from_iter(downloaded.iter().map(|file| (file.name.clone(), file.size)));
    let request = Request::Run(Run {
        input: String::from_utf8_lossy(&task.payload).into_owned(),
        job: task.id.clone(),
        device: device_id,
        remaining_ms: u32::try_from((task.deadline - Instant::now()).as_millis()).ok(),
        takes_service_output: task.takes_service_output,
        files: files.clone(),
        ..run_of(capability)
    });
    let mut stream = match send(&request).await {
        Ok(stream) => stream,
        Err(why) => return Outcome::rejected("runner_unavailable", why),
    };
    for (name, _) in files {
        let path = inputs.unwrap_or(Path::new("")).join(name);
        send_file(&path, &mut stream).await;
        let _ = tokio::fs::remove_file(&path).await;
    }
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

/// Sends a file after a request. The runner stops reading if it refuses the request, and notices missing bytes.
async fn send_file(path: &Path, stream: &mut Stream) {
    let sent = async { tokio::io::copy(&mut tokio::fs::File::open(path).await?, stream).await };
    if sent.await.is_err() {
        let _ = stream.shutdown().await;
    }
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
            drop(stop.wait_for(|reason| *reason == Some(Stop::Agent)).await);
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

/// Gives the runner its own copy of a version, if it needs one, with the `values` of its secrets. Blocks.
pub(crate) fn install(copy: &Installed, values: BTreeMap<String, String>) -> palyra_bundle::Result<()> {
    let head = copy.head()?;
    if !head.manifest().needs_runner() {
        return Ok(());
    }
    let archive = head.manifest().archive_for(&platform())?;
    let head_bytes = head.encode();
    let request = if copy.config.is_empty() {
        Request::Install(head_bytes.len() as u64)
    } else {
        let delivery = Delivery {
            config: copy.config.clone(),
            values,
            ..Delivery::default()
        };
        Request::Deploy(head_bytes.len() as u64, delivery)
    };
    Handle::current().block_on(async {
        let mut stream = send(&request).await.map_err(failure)?;
        let sent = async {
            stream.write_all(&head_bytes).await?;
            for file in &archive.files {
                tokio::io::copy(
                    &mut tokio::fs::File::open(copy.dir.join(&file.path)).await?,
                    &mut stream,
                )
                .await?;
            }
            io::Result::Ok(())
        };
        // The runner stops reading if it refuses the bundle or has its files, and it notices files that are missing.
        let _ = sent.await;
        let _ = stream.shutdown().await;
        response(stream).await.map(drop)
    })
}

/// Tells the runner which version of a bundle the agent in `data` runs, if the runner has a trial or units for it.
pub(crate) async fn activate(data: &Path, request: Activate) -> palyra_bundle::Result<()> {
    // A copy whose manifest is damaged may have a trial too.
    let mut heads = copies(&request.name).into_iter().map(|copy| copy.head().ok());
    let has_trial = heads.any(|head| head.is_none_or(|head| head.manifest().trial.is_some()));
    let is_known = has_trial || has_units(&request.name) || palyra_runner::is_guarding(&request.name);
    if Settings::of(data).is_none() || !is_known {
        return Ok(());
    }
    let state = palyra_runner::state_of(data, &request.name);
    let is_current = state.current().is_some_and(|copy| {
        Some(&copy.release.digest) == request.digest.as_ref() && copy.config.digest() == request.config
    });
    let changes_nothing = is_current && state.tried().is_none() && !request.repairs;
    match send(&Request::Activate(request)).await {
        Ok(stream) => response(stream).await.map(drop),
        // The owner may have turned the runner off.
        Err(_) if changes_nothing => Ok(()),
        Err(cause) => Err(failure(cause)),
    }
}

/// Makes the runner delete the values of secrets.
pub(crate) async fn forget(name: &str, sources: BTreeSet<String>) -> palyra_bundle::Result<()> {
    ask(&Request::Forget(name.to_owned(), Vec::from_iter(sources)))
        .await
        .map(drop)
}

/// Has the runner restore the originals of a bundle's system files for a while.
pub(crate) async fn rehearse(name: &str, sources: Option<BTreeSet<String>>) -> palyra_bundle::Result<()> {
    ask(&Request::Rehearse(name.to_owned(), sources)).await.map(drop)
}

/// Asks the runner whether a bundle's open change still stands, if the agent in `data` has given it one.
pub(crate) async fn confirm(data: &Path, running: &Installed) -> palyra_bundle::Result<()> {
    if Settings::of(data).is_none() || !running.head()?.manifest().needs_runner() {
        return Ok(());
    }
    ask(&Request::Confirm(running.name.clone())).await.map(drop)
}

/// Names a system file that is not as this version has it. Only root can read some of them. Blocks.
pub(crate) fn compare(copy: &Installed) -> Result<Option<String>, String> {
    let request = Request::Compare(copy.name.clone(), copy.digest.clone());
    Handle::current().block_on(read(&request))
}

/// Removes what the runner has of a bundle. Its services may postpone their stop for `wait`.
pub(crate) async fn remove(data: &Path, name: &str, wait: Duration) -> palyra_bundle::Result<()> {
    if Settings::of(data).is_none() || !palyra_runner::knows(name) {
        return Ok(());
    }
    // The removal itself does not wait, and repeats whatever fails here.
    drop(activate(data, Activate::none(name, wait)).await);
    ask(&Request::Remove(name.to_owned())).await.map(drop)
}

/// The last output of these services of a bundle, as far as it may leave the machine.
pub(crate) async fn output(name: &str, services: Vec<String>) -> palyra_bundle::Result<String> {
    if services.is_empty() {
        return Ok(String::new());
    }
    read(&Request::Output(name.to_owned(), services))
        .await
        .map_err(failure)
}

/// Asks the runner for room, if the disk of `dir` has less than `bytes` free. The caller checks the outcome. Blocks.
pub(crate) fn reclaim(name: &str, dir: &Path, bytes: u64) {
    if crate::base::sys::disk(dir).is_some_and(|(_, free)| free < bytes) && palyra_runner::knows(name) {
        drop(Handle::current().block_on(ask(&Request::Reclaim(name.to_owned(), bytes))));
    }
}

/// Asks the runner for the systemd properties of the service with this label.
pub(crate) async fn show(label: &str) -> Option<Properties> {
    read(&Request::Show(label.to_owned())).await.ok()
}

/// Asks the runner for the systemd properties of the unit with this name.
pub(crate) async fn unit(name: &str) -> Result<Properties, String> {
    read(&Request::Unit(name.to_owned())).await
}

/// Asks the runner for a package manager or an inhibitor that a reboot would interrupt.
pub(crate) async fn activity() -> Option<Activity> {
    match timeout(READ_WAIT, ask(&Request::Activity)).await {
        Ok(Ok(payload)) => serde_json::from_str(&payload).ok()?,
        // The owner may have turned the runner off, and have a program that reboots without it.
        Ok(Err(_)) => None,
        // An update is the likeliest reason for a machine to be this slow.
        Err(_) => Some(Activity {
            description: "the root runner, which has not said whether a package manager runs".to_owned(),
            is_package_manager: true,
        }),
    }
}

/// The last lines of the listed units that a check is about.
pub(crate) async fn excerpt(check: &str) -> Result<String, String> {
    read(&Request::Excerpt(check.to_owned())).await
}

/// The machine's serial number, as its firmware has it.
pub(crate) async fn serial() -> Result<String, String> {
    read(&Request::Serial).await
}

/// Has the runner write an encrypted copy of a bundle's data to [`palyra_runner::saved_file`].
pub(crate) async fn save_data(request: SaveData) -> Result<(), String> {
    let done = ask(&Request::Save(request)).await;
    done.map(drop).map_err(|error| error.message)
}

/// Has the runner delete that file. If it does not, the next copy replaces it.
pub(crate) async fn discard_saved(bundle: &str) {
    drop(ask(&Request::Discard(bundle.to_owned())).await);
}

/// Has the runner replace a bundle's data with the encrypted copy in `file`.
pub(crate) async fn restore_data(request: RestoreData, file: &Path) -> Result<(), String> {
    let mut stream = send(&Request::Restore(request)).await?;
    send_file(file, &mut stream).await;
    response(stream).await.map(drop).map_err(|error| error.message)
}

/// Whether the runner has done the restore with this id.
pub(crate) async fn has_restored(bundle: &str, id: &str) -> Result<bool, String> {
    read(&Request::Restored(bundle.to_owned(), id.to_owned())).await
}

/// The booted slot, and the state of the last upgrade of the operating system.
pub(crate) async fn os_status() -> Result<os::Status, String> {
    let asked = timeout(RAUC_WAIT, ask(&Request::Os(os::Step::Status))).await;
    let payload = asked.map_err(|_| NO_ANSWER.to_owned())?;
    serde_json::from_str(&payload.map_err(|error| error.message)?).map_err(|error| error.to_string())
}

/// Has the runner perform a step of an upgrade of the operating system.
pub(crate) async fn os_step(step: os::Step) -> Result<(), String> {
    let done = ask(&Request::Os(step)).await;
    done.map(drop).map_err(|error| error.message)
}

/// Sends a request that changes nothing, and returns the value in the response.
async fn read<T: serde::de::DeserializeOwned>(request: &Request) -> Result<T, String> {
    let asked = timeout(READ_WAIT, ask(request))
        .await
        .map_err(|_| NO_ANSWER.to_owned())?;
    serde_json::from_str(&asked.map_err(|error| error.message)?).map_err(|error| error.to_string())
}

/// The messages of a unit's log, as the runner sends them.
pub(crate) struct UnitLog(BufReader<Stream>);

impl UnitLog {
    /// Errors: why the runner refuses the query.
    pub(crate) async fn open(query: unit_log::Query) -> Result<UnitLog, String> {
        let mut log = UnitLog(BufReader::new(send(&Request::Log(query)).await?));
        // The first message only says that the runner has accepted the query.
        timeout(READ_WAIT, log.next())
            .await
            .map_err(|_| NO_ANSWER.to_owned())??;
        Ok(log)
    }

    /// Returns the next message with its line break, or `None` at the end of the log.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<u8>>, String> {
        let mut line = Vec::new();
        let read = self.0.read_until(b'\n', &mut line).await;
        if read.is_err() || !line.ends_with(b"\n") {
            return Err(NO_ANSWER.to_owned());
        }
        let Some(result) = line.strip_prefix(b"\0") else {
            return Ok(Some(line));
        };
        match serde_json::from_slice::<StoredResult>(result) {
            Ok(result) if result.outcome == "succeeded" => Ok(None),
            Ok(result) => Err(result.error_message),
            Err(_) => Err(NO_ANSWER.to_owned()),
        }
    }
}

/// Sends a request about a bundle, and returns the payload of the response.
async fn ask(request: &Request) -> palyra_bundle::Result<String> {
    response(send(request).await.map_err(failure)?).await
}

async fn response(stream: Stream) -> palyra_bundle::Result<String> {
    let result = receive(stream, |_| ())
        .await
        .ok_or_else(|| failure(NO_ANSWER.to_owned()))?;
    if result.outcome == "succeeded" {
        return Ok(result.payload);
    }
    let mut error = failure(result.error_message);
    match result.error_code.as_str() {
        palyra_runner::NOT_STARTED => error.code = code::NOT_STARTED,
        palyra_runner::UNDONE => error.code = code::UNDONE,
        _ => {}
    }
    Err(error)
}

fn failure(message: String) -> palyra_bundle::Error {
    palyra_bundle::Error {
        code: "N1321",
        message,
        next: "palyra explain N1321".to_owned(),
    }
}
