//! The old agent's part of an upgrade: it decides whether the version is allowed, installs it, and records a trial.
//!
//! Each version has a [`Store`] of its own in `upgrades/VERSION`, so that installing a version that then fails
//! displaces neither the current nor the kept one. The [`Record`] orders the versions instead.
//!
//! Invariants: the owner's keys accept a version's signatures before its trial, also when going back to it; nothing
//! that the launcher would start changes until no other job runs.

use std::path::Path;
use std::time::Duration;

use palyra_bundle::store::Installed;
use palyra_bundle::{AGENT, Mode, Store, Verified, Version, code, platform};
use palyra_capability::Outcome;
use serde::Deserialize;
use serde_json::Value;
use tokio::time::{Instant, timeout_at};

use super::launcher::THIS;
use super::record::{DIR, Record, Release, Stage, Trial};
use super::{Job, change, failed, idle, obstacles, older, output, trial_time};
use crate::bundles::Keys;
use crate::bundles::fetch::{DOWNLOADED, blocking, fetch, outcome};
use crate::data_dir::DataDir;
use crate::runner_client;

/// The time that a job needs beyond its trial: to stop the new version, start the old one and report.
const MARGIN: Duration = Duration::from_secs(30);

#[derive(Deserialize)]
struct Request {
    name: String,
    version: Version,
    /// Without it, the version must be on the machine already.
    head: Option<Value>,
}

/// Returns the job's output if the version runs already, and [`Outcome::Detached`] once the trial is recorded.
pub(super) async fn run(job: Job, data: DataDir) -> Result<Value, Outcome> {
    let Request { name, version, head } = job.input()?;
    if name != AGENT {
        return Err(Outcome::rejected(
            "bad_input",
            format!("the agent's bundle is {AGENT}, not {name:?}"),
        ));
    }
    if let Some(why) = job.context.refusal.get() {
        let message = format!("this node cannot be upgraded from the cluster, because {why}");
        return Err(refused(
            "N1310",
            &message,
            "install the new package on the machine",
        ));
    }
    let record = Record::read(&data).map_err(failed)?;
    if record.trial.is_some() {
        return Err(Outcome::rejected(
            "busy",
            "another upgrade is in progress on this node",
        ));
    }
    let kept = kept(&record);
    if version == THIS.version {
        return Ok(output(&THIS.version, kept, false));
    }
    admit(&record, &version, head.is_some())?;
    let (limit, latest) = times(&job, &data)?;
    job.context.machine.reloads.check_next_start().await?;
    prune(&record, &data);
    let stored = record.release(&version, &THIS.installed);
    let dir = stored.map_or(&version, |it| &it.version).as_str();
    let store = Store::at(&data.dir().join(DIR).join(dir));
    let release = match version == THIS.installed {
        true => None,
        false => Some(install(&job, &data, store, head.is_some()).await?),
    };
    job.progress(DOWNLOADED, "waiting for other jobs to finish");
    if Instant::now() > latest || timeout_at(latest, idle(&job)).await.is_err() {
        let message =
            "the download or other jobs left no time for the trial; nothing changed; raise --timeout";
        return Err(Outcome::failed("busy", message));
    }
    // The files may have changed during the download and the wait.
    job.context.machine.reloads.check_next_start().await?;
    if version < THIS.version {
        check_older(&job, &data, release.as_ref(), &version).await?;
    }
    let trial = Trial {
        job: job.task.id.clone(),
        version: release.as_ref().map_or(&THIS.installed, |it| &it.version).clone(),
        release,
        from: THIS.version.clone(),
        timeout_ms: u64::try_from(limit.as_millis()).unwrap_or(u64::MAX),
        starts: 0,
        stage: Stage::Started,
        obstacles: obstacles(&job.context.status.borrow())
            .into_iter()
            .map(|it| it.0)
            .collect(),
    };
    change(&data, |record| record.trial = Some(trial)).map_err(failed)?;
    job.progress(DOWNLOADED + 1, &format!("starting version {version}"));
    Err(Outcome::Detached)
}

/// Refuses to go back to a version that cannot read the machine's files. Without a `release`, that is the launcher.
pub(super) async fn check_older(
    job: &Job,
    data: &DataDir,
    release: Option<&Release>,
    version: &Version,
) -> Result<(), Outcome> {
    let checked = match release.map_or(Ok(THIS.launcher.clone()), |it| it.intact(data)) {
        Ok(program) => older::check(&program, version, data, &job.context.machine.reloads.options()).await,
        Err(why) => Err(why),
    };
    checked.map_err(|why| {
        let message = format!("version {version} cannot run with this machine's files: {why}");
        refused(
            "N1313",
            &message,
            "remove what needs the newer agent, or stay with it",
        )
    })
}

/// Returns the time for the trial, and the last moment at which it can begin within the job's deadline.
fn times(job: &Job, data: &DataDir) -> Result<(Duration, Instant), Outcome> {
    let limit = trial_time(&data.config().map_err(failed)?).map_err(failed)?;
    let needed = limit + MARGIN;
    if job.task.deadline <= Instant::now() + needed {
        let message = format!("the job needs more than {needed:?} for this node's trial; raise --timeout");
        return Err(Outcome::rejected("deadline_too_short", message));
    }
    Ok((limit, job.task.deadline - needed))
}

fn refused(code: &str, message: &str, next: &str) -> Outcome {
    Outcome::rejected("upgrade_refused", format!("{code}: {message}; next: {next}"))
}

/// The version that an operator may go back to.
fn kept(record: &Record) -> Option<&Version> {
    match record.newer_than(&THIS.installed) {
        [_, Some(previous)] => Some(&previous.version),
        [Some(_), None] => Some(&THIS.installed),
        [None, None] => None,
    }
}

/// Accepts the kept version, the current one for a repair, and a version above all others that comes with its bundle.
fn admit(record: &Record, version: &Version, has_bundle: bool) -> Result<(), Outcome> {
    let stored = record.newer_than(&THIS.installed).into_iter().flatten();
    let highest = stored.map(|it| &it.version).max().unwrap_or(&THIS.installed);
    let kept = kept(record);
    if kept == Some(version)
        || record.release(version, &THIS.installed).is_some()
        || has_bundle && version > highest
    {
        return Ok(());
    }
    let cause = match version > highest {
        true => format!("version {version} is not on this machine"),
        false if *highest == THIS.installed => {
            format!("version {version} is not newer than the installed {highest}")
        }
        false => format!("version {version} is not newer than {highest}"),
    };
    let (message, next) = match kept {
        Some(kept) => (
            format!("{cause}, and is not the kept version ({kept})"),
            format!(
                "choose a newer version, or go back with: palyra node upgrade -l SELECTOR {kept} --rollback"
            ),
        ),
        None => (
            format!("{cause}, and no version is kept"),
            format!("choose a newer version, without --rollback: palyra bundle ls {AGENT}"),
        ),
    };
    Err(refused("N1311", &message, &next))
}

/// Brings the job's version into its store, or checks the copy that is there.
async fn install(job: &Job, data: &DataDir, store: Store, has_bundle: bool) -> Result<Release, Outcome> {
    let fetched = match has_bundle {
        true => Some(fetch(job, &job.context.machine.bundles, &store, job.input()?).await?),
        false => None,
    };
    let (keys, has_runner) = (
        job.context.machine.bundles.keys(),
        palyra_runner::Settings::of(data.dir()).is_some(),
    );
    let (installed, verified) = blocking(move || {
        let installed = match &fetched {
            Some(new) => {
                Some(new.with_files(|files| store.install(&new.verified, &platform(), files, None))?)
            }
            None => store.current(AGENT)?,
        };
        let installed = installed.ok_or_else(|| unusable("the kept version's files are gone"))?;
        // The list is read again, because the owner may have withdrawn a key during a long download.
        let verified = installed.check(&keys.read()?, &platform())?;
        if has_runner {
            keys.read()?.verify_for_root(verified.head())?;
        }
        Ok((installed, verified))
    })
    .await?;
    release(data.dir(), &installed, &verified).map_err(|error| outcome(&error))
}

/// Gives the running version to the root runner, if there is one and the version is not the installed one. Blocks.
pub(super) fn upgrade_runner(data: &DataDir, keys: &Keys) -> palyra_bundle::Result<()> {
    if THIS.version == THIS.installed || palyra_runner::Settings::of(data.dir()).is_none() {
        return Ok(());
    }
    let store = Store::at(&data.dir().join(DIR).join(THIS.version.as_str()));
    let installed = store
        .current(AGENT)?
        .ok_or_else(|| unusable("its files are gone"))?;
    keys.read()?.verify(&installed.head()?)?;
    runner_client::install(&installed, Default::default())
}

fn release(data: &Path, installed: &Installed, verified: &Verified) -> palyra_bundle::Result<Release> {
    let mut files = verified.archive_for(&platform())?.files.iter();
    let program = files.find(|file| file.path == AGENT && file.mode == Mode::Executable);
    let program = program.ok_or_else(|| unusable("the bundle has no executable file palyra-agent"))?;
    Ok(Release {
        version: installed.version.clone(),
        program: installed
            .dir
            .strip_prefix(data)
            .unwrap_or(&installed.dir)
            .join(AGENT),
        digest: program.digest.clone(),
    })
}

fn unusable(why: &str) -> palyra_bundle::Error {
    palyra_bundle::Error {
        code: code::MALFORMED,
        message: why.to_owned(),
        next: "push a release's bundle, then: palyra node upgrade VERSION -l SELECTOR".to_owned(),
    }
}

/// Deletes the versions that the record on disk does not name. One that cannot be deleted stays for the next call.
pub(super) fn prune(record: &Record, data: &DataDir) {
    let named = [&record.current, &record.previous].into_iter().flatten();
    let programs: Vec<_> = named.map(|release| data.dir().join(&release.program)).collect();
    for entry in std::fs::read_dir(data.dir().join(DIR))
        .into_iter()
        .flatten()
        .flatten()
    {
        let path = entry.path();
        if path.is_dir() && !programs.iter().any(|program| program.starts_with(&path)) {
            let _ = std::fs::remove_dir_all(path);
        }
    }
}
