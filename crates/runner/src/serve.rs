//! The root runner's process, which serves the one connection on its standard input.
//!
//! Invariants: a job runs to its end whether or not the agent still listens; its result is in its file before the
//! agent gets it.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use palyra_bundle::{AGENT, CAPABILITIES_FILE, Delivery, Version};
use palyra_capability::log::Lines;
use palyra_capability::sys::Signals;
use palyra_capability::sys::protected::{account, check_owner};
use palyra_capability::{
    self as capability, Action, Capability, MAX_OUTPUT, Outcome, Stop, StoredResult, deadline_in, exec,
    give_settings, standard,
};
use palyra_host::error::{Error, Result};
use tokio::sync::watch;
use tokio::time::sleep;

use super::inputs::Inputs;
use super::logs::{self, LogRead};
use super::steps::{self, Refusal};
use super::{
    DEFINITIONS, JOBS, Request, Run, SERIAL_FILE, SOCKET, Settings, activity, copies, copy_of, guard, import,
    job_file, log_stream, os, saved, secrets, services, system_files,
};

/// The version of the runner. It is set for jobs, and for an upgraded runner, which must not choose a version again.
const VERSION: &str = "PALYRA_RUNNER_VERSION";
pub(super) const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// How long the agent may leave the runner waiting for the rest of a request.
pub(super) const PATIENCE: Duration = Duration::from_secs(120);
/// An agent collects its jobs as it starts, so when it starts another job, results of this age have been collected.
const KEPT: Duration = Duration::from_secs(10 * 60);
const POLL: Duration = Duration::from_millis(200);

/// Serves the connection, or does the work of a bundle's guard.
///
/// Errors: standard input is not a connection; the guard has failed.
pub async fn run() -> Result<()> {
    if let Ok(name) = std::env::var(guard::VARIABLE) {
        let undone = tokio::task::spawn_blocking(move || steps::undo(&Settings::read()?, &name)).await;
        return undone
            .map_err(Error::internal)?
            .map_err(|refusal| Error::internal(refusal.explain().1));
    }
    let unusable =
        |error: io::Error| Error::internal(format!("only palyra-runner.socket starts the runner: {error}"));
    let stream = UnixStream::from(io::stdin().as_fd().try_clone_to_owned().map_err(unusable)?);
    stream.set_read_timeout(Some(PATIENCE)).map_err(unusable)?;
    stream.set_write_timeout(Some(PATIENCE)).map_err(unusable)?;
    if std::env::var_os(VERSION).is_none() {
        // A larger buffer would take a part of the request from the next program.
        let mut line = String::new();
        let _ = BufReader::with_capacity(1, &stream)
            .take(256)
            .read_line(&mut line);
        launch(line.trim().parse().ok());
    }
    let outcome = respond(&stream).await.unwrap_or_else(|refusal| {
        let (code, why) = refusal.explain();
        tracing::warn!("refused a request: {}", why.escape_debug());
        Outcome::rejected(code, why)
    });
    let result = serde_json::to_string(&outcome.into_result("")).unwrap_or_default();
    // If the agent has stopped, the next one reads the job's file.
    let _ = (&stream).write_all(format!("\0{result}\n").as_bytes());
    Ok(())
}

/// Replaces this process with the upgraded runner. Like the agent, the runner can go back by one version, and does so
/// when the agent has.
fn launch(agent: Option<Version>) {
    let installed: Option<Version> = env!("CARGO_PKG_VERSION").parse().ok();
    let mut newer = copies(AGENT);
    newer.retain(|copy| Some(&copy.version) > installed.as_ref());
    let same = newer.iter().find(|copy| Some(&copy.version) == agent.as_ref());
    if let Some(copy) = same
        .or(newer.first())
        .filter(|_| agent != installed || newer.len() > 1)
    {
        let error = command(&copy.dir.join(AGENT), copy.version.as_str()).exec();
        tracing::error!(%error, "version {} cannot start, so the installed one runs", copy.version);
    }
}

/// The command for an upgraded runner, which reads a request without the line of the version.
pub(super) fn command(program: &Path, version: &str) -> std::process::Command {
    let mut command = std::process::Command::new(program);
    command.args(["node", "runner"]).env(VERSION, version);
    command
}

async fn respond(stream: &UnixStream) -> std::result::Result<Outcome, Refusal> {
    let settings = Settings::read()?;
    let mut from = BufReader::new(stream);
    let mut line = Vec::new();
    let _ = from
        .by_ref()
        .take(4 * MAX_OUTPUT as u64)
        .read_until(b'\n', &mut line);
    let unwritable = |error: io::Error| format!("cannot write in {JOBS}: {error}");
    fs::create_dir_all(JOBS).map_err(unwritable)?;
    match serde_json::from_slice(&line).map_err(|error| format!("the request is invalid: {error}"))? {
        Request::Run(request) => {
            let file = job_file(&request.job)
                .map(|path| claim(&path))
                .transpose()
                .map_err(unwritable)?;
            let outcome = execute(&settings, &request, stream, &mut from).await;
            let outcome = outcome.unwrap_or_else(|why| Outcome::rejected("runner_refused", why));
            if let Some((mut file, result)) = file.zip(outcome.clone().into_result(&request.job)) {
                let name = request.capability.escape_debug();
                let job = &request.job;
                tracing::info!("job {job} of {name}: {} {}", result.outcome, result.error_code);
                let _ = file.write_all(&serde_json::to_vec(&result).unwrap_or_default());
            }
            return Ok(outcome);
        }
        Request::Cancel(id) => {
            fs::write(
                job_file(&id)
                    .ok_or("the id is invalid".to_owned())?
                    .with_extension("cancel"),
                "",
            )
            .map_err(unwritable)?;
        }
        Request::Install(size) => import::install(&settings, size, &Delivery::default(), &mut from)?,
        Request::Deploy(size, delivery) => import::install(&settings, size, &delivery, &mut from)?,
        Request::Forget(name, sources) => steps::forget(&settings, &name, sources)?,
        Request::Output(name, services) => {
            return Ok(reply(&logs::last_output(&settings, &name, &services)?));
        }
        Request::Excerpt(check) => return Ok(reply(&logs::excerpt(&settings, &check)?)),
        Request::Log(query) => log_stream::serve(&settings, &query, stream).await?,
        Request::Show(label) => return Ok(reply(&services::Properties::of(&services::unit(&label))?)),
        Request::Unit(name) => return Ok(reply(&services::Properties::of(&name)?)),
        Request::Activity => return Ok(reply(&activity::find())),
        Request::Serial => return Ok(reply(&fs::read_to_string(SERIAL_FILE).unwrap_or_default())),
        Request::Os(step) => return Ok(Outcome::Succeeded(os::perform(&step)?)),
        Request::Save(request) => saved::save(&settings, &request)?,
        Request::Discard(name) => saved::discard(&name)?,
        Request::Restore(request) => saved::restore::restore(&settings, &request, &mut from)?,
        Request::Restored(name, id) => return Ok(reply(&saved::restore::is_done(&name, &id)?)),
        Request::Rehearse(name, sources) => steps::rehearse(&name, sources.as_ref())?,
        Request::Confirm(name) => steps::confirm(&name)?,
        Request::Compare(name, digest) => {
            return Ok(reply(&system_files::difference(&copy_of(&(name, digest))?)?));
        }
        Request::Reclaim(name, bytes) => steps::reclaim(&settings, &name, bytes)?,
        Request::Remove(name) => steps::remove(&settings, &name)?,
        Request::Activate(request) => {
            // It may wait for a lock, which needs the runtime's timers.
            let done = tokio::task::spawn_blocking(move || steps::activate(&settings, &request)).await;
            done.map_err(|error| error.to_string())??;
        }
    }
    Ok(Outcome::Succeeded(Vec::new()))
}

fn reply(value: &impl serde::Serialize) -> Outcome {
    Outcome::Succeeded(serde_json::to_vec(value).unwrap_or_default())
}

/// Deletes old results, and returns the locked, empty file of a job. Waits for an earlier attempt of the job.
fn claim(path: &Path) -> io::Result<File> {
    for entry in fs::read_dir(JOBS)?.flatten() {
        let age = || entry.metadata().ok()?.modified().ok()?.elapsed().ok();
        if age() > Some(KEPT) && File::open(entry.path()).is_ok_and(|file| file.try_lock().is_ok()) {
            let _ = fs::remove_file(entry.path());
        }
    }
    let file = File::options().append(true).create(true).mode(0o640).open(path)?;
    file.lock()?;
    std::os::unix::fs::fchown(&file, None, Some(fs::metadata(SOCKET)?.gid()))?;
    file.set_len(0).map(|()| file)
}

/// The definition of a job's capability.
struct Definition {
    capability: Capability,
    /// The units that the entry of `logs.read` names, without those that bundles have opened.
    listed_units: Vec<String>,
    /// Keeps the bundle's files and settings from being deleted.
    _pin: Vec<File>,
}

fn find(settings: &Settings, request: &Run) -> std::result::Result<Definition, String> {
    let mut files = settings.files();
    let mut pin = Vec::new();
    let mut ignored = String::new();
    let mut source = None;
    if let Some(bundle) = &request.bundle {
        let copy = copy_of(bundle)?;
        let opened = [File::open(&copy.dir), File::open(copy.settings_file())];
        pin.extend(
            opened
                .into_iter()
                .flatten()
                .filter(|file| file.lock_shared().is_ok()),
        );
        files = vec![copy.dir.join(CAPABILITIES_FILE)];
        source = Some((import::verify(settings, copy.head())?, copy));
    }
    files.retain(|file| {
        check_owner(file, "root")
            .map_err(|why| ignored = format!("; {why}"))
            .is_ok()
    });
    let name = &request.capability;
    let (mut all, mut faults) = capability::load_usable(&files);
    if request.bundle.is_none() {
        settings.add_chosen(&mut all, &mut faults);
    }
    let entry = all.iter().find(|capability| capability.name == *name);
    let listed_units = entry.map_or(&[][..], standard::log_units).to_vec();
    if name == standard::LOGS_READ {
        settings.open_shared_logs(&mut all);
    }
    match (
        all.into_iter().find(|capability| capability.name == *name),
        faults.into_iter().find(|fault| fault.name == *name),
    ) {
        (Some(mut found), _) => {
            source.inspect(|(manifest, copy)| give_settings(&mut found, manifest, copy));
            Ok(Definition {
                capability: found,
                listed_units,
                _pin: pin,
            })
        }
        (None, Some(fault)) => Err(fault.error.message),
        (None, None) => Err(format!(
            "the root runner has no definition of {name} in {DEFINITIONS}{ignored}"
        )),
    }
}

async fn execute(
    settings: &Settings,
    request: &Run,
    stream: &UnixStream,
    files: &mut (dyn Read + Send),
) -> std::result::Result<Outcome, String> {
    let definition = find(settings, request)?;
    let capability = &definition.capability;
    let (Action::Program(program), Some(user)) = (&capability.action, &capability.user) else {
        return Err(format!(
            "{} has no `user`, so the root runner does not run it",
            capability.name
        ));
    };
    let (program, input) = capability.bind(program, request.input.as_bytes())?;
    settings.check_program(&program, &user.name)?;
    let account = account(&user.name)?;
    let switch = switch_to(&account)?;
    let switch = Vec::from_iter(switch.iter().map(String::as_str));
    let inputs = Inputs::receive(request, &capability.files.inputs, &account, files)?;
    if standard::upgrades_os(capability) {
        os::prepare()?;
    }
    let version = std::env::var(VERSION).unwrap_or(env!("CARGO_PKG_VERSION").to_owned());
    let log_read = standard::log_unit(&program).and_then(|unit| LogRead::of(unit, &definition.listed_units));
    if let Some(read) = &log_read {
        read.admit(request.takes_service_output)?;
    }
    let mut environment = vec![
        ("PATH", PATH),
        ("HOME", account.dir.to_str().unwrap_or("/")),
        ("USER", &account.name),
        ("LOGNAME", &account.name),
        (
            "PALYRA_DISPATCH_ID",
            job_file(&request.job).map_or("", |_| &request.job),
        ),
        ("PALYRA_CAPABILITY", &capability.name),
        (
            "PALYRA_DEVICE_ID",
            job_file(&request.device).map_or("", |_| &request.device),
        ),
        (VERSION, &version),
        (
            "PALYRA_LOGS_SINCE",
            log_read.as_ref().map_or("", |read| &read.since),
        ),
    ];
    environment.extend(inputs.as_ref().map(|inputs| ("PALYRA_INPUT_DIR", inputs.path())));
    let run = exec::Run {
        prefix: &switch,
        input: &input,
        deadline: deadline_in(request.remaining_ms.map_or(u64::MAX, u64::from)),
        extra_env: &environment,
        on_reboot: capability.reboots.then_some(&|| ()),
        ..exec::Run::of(capability, &program, Path::new("/"))
    };
    let checked_bundle = request.bundle.as_ref().filter(|_| capability.every.is_some());
    // A secret may be deleted or added while the check runs.
    let mut masks = Vec::from_iter(checked_bundle.map(|(name, _)| secrets::mask(name)));
    let Some(mut result) = run_with_live_log(run, &request.job, stream).await? else {
        return Ok(Outcome::Detached);
    };
    if let Some(read) = &log_read {
        read.finish(&mut result.payload)?;
    } else if standard::log_unit(&program).is_some() {
        logs::mask_system_log(&mut result.payload)?;
    }
    masks.extend(checked_bundle.map(|(name, _)| secrets::mask(name)));
    for mask in masks {
        logs::mask_check(&mask?, &mut result);
    }
    Ok(Outcome::Stored(Box::new(result)))
}

/// The words that start a program as this user.
fn switch_to(user: &nix::unistd::User) -> std::result::Result<Vec<String>, String> {
    if user.uid.is_root() {
        return Ok(Vec::new());
    } else if !PATH.split(':').any(|dir| Path::new(dir).join("setpriv").exists()) {
        return Err(format!(
            "a job as {} needs setpriv of util-linux, which is missing",
            user.name
        ));
    }
    let words = format!(
        "setpriv --reuid={} --regid={} --init-groups --",
        user.uid, user.gid
    );
    Ok(words.split(' ').map(str::to_owned).collect())
}

/// Runs a program, and passes its log on to the agent. Returns `None` if the job goes on as a reboot.
async fn run_with_live_log(
    mut run: exec::Run<'_>,
    job: &str,
    stream: &UnixStream,
) -> std::result::Result<Option<StoredResult>, String> {
    let signals = Signals::new(false).map_err(|error| error.to_string())?;
    let (stop, mut stopped) = watch::channel(None);
    tokio::spawn(watch_for_stop(job.to_owned(), signals, stop));
    // The log is dropped while the agent does not read, so that the program never waits for it.
    let live = stream
        .set_nonblocking(true)
        .and_then(|()| stream.try_clone())
        .map_err(|error| error.to_string())?;
    let output = Arc::new(Mutex::new(Lines::default()));
    let kept = Arc::clone(&output);
    run.log = Arc::new(move |piece| {
        kept.lock().unwrap_or_else(PoisonError::into_inner).write(piece);
        let _ = (&live).write_all(&Vec::from_iter(piece.iter().copied().filter(|byte| *byte != 0)));
    });
    let mut result = exec::run(run, &mut stopped, drop).await.into_result(job);
    let _ = stream.set_nonblocking(false);
    if let Some(result) = &mut result {
        result.log_tail = output.lock().unwrap_or_else(PoisonError::into_inner).tail();
    }
    Ok(result)
}

/// Stops the job when it is cancelled, or when systemd stops its unit.
async fn watch_for_stop(job: String, mut signals: Signals, stop: watch::Sender<Option<Stop>>) {
    let cancelled = async {
        while !job_file(&job).is_some_and(|path| path.with_extension("cancel").exists()) {
            sleep(POLL).await;
        }
    };
    stop.send_replace(Some(tokio::select! {
        () = cancelled => Stop::Cancelled,
        _ = signals.next() => Stop::Agent,
    }));
}
