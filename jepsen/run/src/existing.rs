//! `jepsen run --context`: runs a workload against a cluster that the harness did not start.
//!
//! `options` validates the command line, `replicas` inspects the cluster before and after the load, `faults` runs the
//! user's commands, `cleanup` removes the run's records, and `checks` judges the [`Report`].
//!
//! Invariants: the run changes only records with its own name prefix; the heal command and the clean-up run also after
//! an error or a signal; a check that could not observe the cluster is unknown.

pub(crate) mod checks;
pub(crate) mod cleanup;
mod faults;
pub(crate) mod options;
mod replicas;

use std::io::{IsTerminal as _, Write as _};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use palyra_jepsen_check::Check;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::abilities::Abilities;
use crate::cli::RunArgs;
use crate::cluster::Cluster;
use crate::commands::run::{keep, palyra_began, progress, settings, settle, tell};
use crate::conduct::{self, Course};
use crate::inside::Ground;
use crate::judge::Results;
use crate::net::Net;
use crate::record::{Clock, Record, one_line};
use crate::run::{Ingredients, Phase, Run};
use crate::workloads::{self, Workload};
use crate::{program, store};

pub use options::{ContextArgs, NamedCommand};

/// The options and observations that only a run against an existing cluster has. Stored in `run.json`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// The start of the name of every record that the run created.
    pub prefix: String,
    /// The command that repeats the run.
    pub replay: String,
    /// The limit of `--max-pause`.
    pub max_pause: Option<Duration>,
    /// The limit of `--max-elections`.
    pub max_elections: Option<u64>,
    /// By how much the Raft term rose, or `None` if no voter knew the current term at the end.
    pub elections: Option<u64>,
    /// The check `cluster.converges`, or `None` if the run was interrupted before it.
    pub converges: Option<Check>,
    /// The faults and records that may remain, each with the command that removes it.
    pub leftovers: Vec<String>,
}

/// Runs the workload against `context`, and returns the exit code.
pub(crate) fn main(context: &str, args: &RunArgs) -> Result<u8> {
    options::validate(context, args)?;
    let runtime = tokio::runtime::Runtime::new()?;
    let results = runtime.block_on(test(context, args.clone()))?;
    tell(&results, args.output)?;
    runtime.shutdown_background();
    Ok(results.exit_code())
}

/// Prints a message. Unlike `eprintln!`, it does not panic after the terminal has closed, which would skip the heal.
fn say(message: &str) {
    let mut stderr = std::io::stderr();
    let erase_progress = if stderr.is_terminal() { "\r\x1b[K" } else { "" };
    drop(writeln!(stderr, "{erase_progress}{}: {message}", program::name()));
}

/// Returns a token that SIGINT, SIGTERM and SIGHUP cancel. These signals no longer end the process.
fn stop_on_signals() -> Result<CancellationToken> {
    let stop = CancellationToken::new();
    for kind in [
        SignalKind::interrupt(),
        SignalKind::terminate(),
        SignalKind::hangup(),
    ] {
        let mut signals = signal(kind).context("cannot handle signals")?;
        let stop = stop.clone();
        tokio::spawn(async move {
            while signals.recv().await.is_some() {
                stop.cancel();
                say("interrupted; healing and cleaning up before the exit");
            }
        });
    }
    Ok(stop)
}

async fn test(context: &str, mut args: RunArgs) -> Result<Results> {
    let (credential, client) = replicas::connect(context)?;
    let status = replicas::first_status(context, &client).await?;
    let cluster = Cluster::existing(credential, &status.replicas);
    let first_term = replicas::require_ready(context, &cluster).await?;
    // The context may list only the replica that a fault takes away.
    let client = cluster.client_of_all(client.timeout())?;
    let prefix = cleanup::new_prefix();
    let workload: Arc<dyn Workload> = workloads::for_existing_cluster(&prefix).into();
    args.replicas = cluster.replicas().len() as u64;
    let settings = settings(&args, workload.as_ref())?;
    options::validate_load(&settings, status.journal.as_ref())?;
    let name = args.name.as_deref().unwrap_or(&settings.workload);
    let folder = store::make(&args.store, name, settings.seed)?;
    let run = Arc::new(Run::new(Ingredients {
        settings,
        cluster: Arc::new(cluster),
        net: Net::new(None),
        record: Record::new(Clock::begin()),
        abilities: Abilities::default(),
        host_count: 0,
        stop: stop_on_signals()?,
    }));
    say(&format!(
        "testing {} voters with nodes named {prefix}-N; if this process is killed, run: {}",
        args.replicas,
        cleanup::command(context, &prefix)
    ));
    let began = palyra_began();
    let load = drive(
        Arc::clone(&run),
        Arc::clone(&workload),
        args.existing.clone(),
        folder.join("logs"),
        first_term,
    );
    // A task of its own, so that a panic does not skip the clean-up.
    let driven = tokio::spawn(load).await;
    let leftover = cleanup::remove(&client, context, &prefix)
        .await
        .err()
        .map(|error| one_line(&error));
    if let Some(leftover) = &leftover {
        say(leftover);
    }
    let (course, mut report) = driven.context("the run panicked")??;
    report.leftovers.extend(leftover);
    report.prefix = prefix;
    report.replay = options::replay(args.seed.is_none().then_some(run.settings.seed));
    let faults = args
        .existing
        .fault
        .iter()
        .map(|fault| fault.name.clone())
        .collect();
    let mut kept = keep(&run, workload.as_ref(), Ground::Loopback, faults, course, began);
    kept.existing = Some(report);
    settle(&run.record.close(), &kept, &folder)
}

/// Takes the run through its phases. Unlike [`conduct::conduct`], it restarts no replica and restores no backup.
async fn drive(
    run: Arc<Run>,
    workload: Arc<dyn Workload>,
    args: ContextArgs,
    logs: PathBuf,
    first_term: u64,
) -> Result<(Course, Report)> {
    let over = CancellationToken::new();
    let _stops_watchers = over.clone().drop_guard();
    let lateness = tokio::spawn(conduct::lateness(over.clone()));
    if std::io::stderr().is_terminal() {
        tokio::spawn(progress(Arc::clone(&run), over.clone()));
    }
    workload.prepare(&run).await.context(
        "cannot pair the run's nodes, which needs the role operator and access to the enrolment port",
    )?;
    let mut course = Course::default();
    let mut report = Report {
        max_pause: args.max_pause,
        max_elections: args.max_elections,
        ..Report::default()
    };

    run.enter(Phase::Before);
    let clients = conduct::start_clients(&run, &workload);
    conduct::pause(&run, run.settings.quiet()).await;
    run.enter(Phase::Faults);
    course.faults = faults::inject(&run, &args, &logs, &mut report.leftovers).await;
    run.enter(Phase::After);
    conduct::pause(&run, run.settings.quiet()).await;
    run.enter(Phase::Final);
    conduct::finish_clients(clients).await?;

    let recovery = replicas::await_recovery(&run, args.max_recovery);
    if let Some(recovery) = run.stop.run_until_cancelled(recovery).await.transpose()? {
        report.converges = Some(recovery.check);
        report.elections = recovery.term.map(|term| term.saturating_sub(first_term));
        run.record.fault("healed", json!({}));
        conduct::last_reads(&run, workload.as_ref(), &mut course).await?;
    }
    course.broken_off = run.stop.is_cancelled();
    run.enter(Phase::Over);
    over.cancel();
    course.late_ms = lateness.await?;
    Ok((course, report))
}
