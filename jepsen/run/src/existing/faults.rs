//! Runs the user's fault and heal commands, one fault at a time, and records them for the timeline.
//!
//! A fault counts as injected only if its commands exit with 0. A failed fault command may have done part of its work,
//! so its heal command still runs. No further fault starts after a failure.

use std::fs::File;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use serde_json::json;
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{ContextArgs, NamedCommand, say};
use crate::conduct::{Done, pause};
use crate::nemesis::Outcome;
use crate::plan::Step;
use crate::run::Run;
use crate::target::Aim;

/// The time between SIGTERM and SIGKILL, in which a command can undo its fault.
const GRACE: Duration = Duration::from_secs(30);

/// Spreads the faults over the fault phase, which grows if they need longer. Adds unhealed faults to `leftovers`.
pub(super) async fn inject(
    run: &Arc<Run>,
    args: &ContextArgs,
    logs: &Path,
    leftovers: &mut Vec<String>,
) -> Vec<Done> {
    let window = run.settings.window();
    let mut faults = Vec::new();
    if args.fault.is_empty() {
        if !run.stop.is_cancelled() {
            say(&format!(
                "inject your faults now, and end them within {}s",
                window.as_secs()
            ));
        }
        pause(run, window).await;
        return faults;
    }
    let share = window.div_f64(args.fault.len() as f64);
    let phase_began = run.record.clock().nanos();
    for (number, fault) in (1..).zip(&args.fault) {
        if run.stop.is_cancelled() {
            break;
        }
        let share_ends = Instant::now() + share;
        let began = run.record.clock().nanos();
        let outcome = record(
            run,
            number,
            &fault.name,
            inject_and_heal(run, args, fault, logs, leftovers),
        )
        .await;
        let ended = run.record.clock().nanos();
        let succeeded = matches!(outcome, Outcome::Installed(_));
        let step = Step {
            number,
            at_ms: (began - phase_began) / 1_000_000,
            for_ms: (ended - began) / 1_000_000,
            nemesis: fault.name.clone(),
            aim: Aim::Nobody,
            draw: String::new(),
        };
        faults.push(Done {
            step,
            targets: Vec::new(),
            led: false,
            began,
            ended,
            isolated: Vec::new(),
            outcome,
        });
        if !succeeded {
            break;
        }
        // The cluster gets time to recover even from a fault that took more than its share.
        let rest = share_ends.saturating_duration_since(Instant::now());
        pause(run, rest.max(run.settings.quiet())).await;
    }
    faults
}

/// Awaits `fault` between the two history events that the timeline draws as a band.
async fn record(run: &Run, number: u64, name: &str, fault: impl Future<Output = Result<()>>) -> Outcome {
    // The prefix keeps a fault named `leader` or `status` apart from the harness's own events.
    let event = format!("fault:{name}");
    say(&format!("fault {name}: starting"));
    run.record
        .fault(&event, json!({"id": number, "phase": "start", "targets": []}));
    let outcome = match fault.await {
        Ok(()) => {
            say(&format!("fault {name}: ended"));
            Outcome::Installed("its commands exited with 0".to_owned())
        }
        Err(error) => {
            say(&format!("fault {name}: {error:#}"));
            Outcome::Indeterminate(format!("{error:#}"))
        }
    };
    let mut stop = json!(outcome);
    stop["id"] = number.into();
    stop["phase"] = "stop".into();
    run.record.fault(&event, stop);
    outcome
}

async fn inject_and_heal(
    run: &Arc<Run>,
    args: &ContextArgs,
    fault: &NamedCommand,
    logs: &Path,
    leftovers: &mut Vec<String>,
) -> Result<()> {
    let name = &fault.name;
    // The log is opened once, before the fault, so that a disk that fills up cannot prevent the heal.
    let path = logs.join(format!("{name}.log"));
    let log = File::create(&path).with_context(|| format!("cannot write {}", path.display()))?;
    let injected = execute(&fault.command, args, &log, &run.stop)
        .await
        .with_context(|| format!("the fault command failed (see {})", path.display()));
    let Some(heal) = args.heal.iter().find(|heal| heal.name == *name) else {
        if injected.is_err() {
            let leftover = format!(
                "the fault {name} has no heal command and may still be active; check the effects of: {}",
                fault.command
            );
            say(&leftover);
            leftovers.push(leftover);
        }
        return injected;
    };
    if injected.is_ok() {
        pause(run, args.heal_after).await;
    }
    let never_cancelled = CancellationToken::new();
    let healed = execute(&heal.command, args, &log, &never_cancelled)
        .await
        .with_context(|| format!("the heal command failed (see {})", path.display()));
    if healed.is_err() {
        let leftover = format!(
            "the fault {name} may still be active; to end it, run: {}",
            heal.command
        );
        say(&leftover);
        leftovers.push(leftover);
    }
    injected.and(healed)
}

/// Runs a shell command until it exits, times out or `stop` is cancelled.
async fn execute(command: &str, args: &ContextArgs, log: &File, stop: &CancellationToken) -> Result<()> {
    let mut child = Command::new("/bin/sh")
        .args(["-c", command])
        // A `palyra` command must reach the cluster under test, and not that of the current context.
        .envs(args.context.iter().map(|context| ("PALYRA_CONTEXT", context)))
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log.try_clone()?)
        // In the terminal's process group, Ctrl-C would kill a heal command.
        .process_group(0)
        .spawn()
        .context("cannot start /bin/sh")?;
    let cause = tokio::select! {
        status = child.wait() => {
            let status = status?;
            ensure!(status.success(), "{status}");
            return Ok(());
        }
        () = sleep(args.command_timeout) => "it ran for longer than --command-timeout",
        () = stop.cancelled() => "the run was interrupted",
    };
    terminate(&mut child)
        .await
        .with_context(|| format!("{cause}, and the command cannot be stopped"))?;
    bail!(cause)
}

/// Ends the shell and the processes that it started.
async fn terminate(shell: &mut Child) -> Result<()> {
    let Some(id) = shell.id() else { return Ok(()) };
    let group = Pid::from_raw(i32::try_from(id)?);
    killpg(group, Signal::SIGTERM)?;
    let all_exited = async {
        drop(shell.wait().await);
        // The shell exits at once, while its children may still be undoing the fault.
        while killpg(group, None).is_ok() {
            sleep(Duration::from_millis(50)).await;
        }
    };
    if timeout(GRACE, all_exited).await.is_err() {
        killpg(group, Signal::SIGKILL)?;
    }
    Ok(())
}
