//! The operators' actions on workers: quarantine, reverify, drain, release, cleanup and reap.
//!
//! An action that terminates leases needs a reason, lists the leases and asks for confirmation. If a `--wait` times
//! out, the command prints what remains.

use std::time::Duration;

use clap::Args;
use palyra_client::{Client, wall_ms};
use palyra_proto::worker::v1::{DrainRequest, ReapRequest, WorkerInfo, WorkerRequest, WorkerResponse};
use tokio::time::{Instant, timeout_at};

use super::find;
use super::view::WorkerView;
use crate::shared::bulk::{self, SELECTED, Selection};
use crate::shared::failure::{Failure, PARTIAL, PROBLEMS, Result};
use crate::shared::global::Global;
use crate::shared::output::table::name_or_id;
use crate::shared::output::time::{Moment, millis, parse_duration, parse_limit, span};
use crate::shared::output::{Source, confirm, note};
use crate::shared::values::required_reason;
use crate::shared::watch::{after, changed};

/// Extra time that `drain --wait` allows beyond the drain's deadline.
const GRACE: Duration = Duration::from_secs(120);
/// The default timeout of `reverify --wait` and `cleanup --wait`.
const WAIT: Duration = Duration::from_secs(60);
/// The delay before retrying a request that no replica could serve.
const AGAIN: Duration = Duration::from_secs(1);
/// The maximum number of runs listed in a confirmation prompt.
const NAMED: usize = 5;

/// A worker, and the reason for the action.
#[derive(Debug, Args)]
pub(crate) struct Target {
    /// The worker's name, id, or id prefix
    worker: String,
    /// The reason, recorded in the journal
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
}

/// One worker or a selection of workers, and the reason for the action.
#[derive(Debug, Args)]
pub(crate) struct Targets {
    /// The worker's name, id, or id prefix
    #[arg(required_unless_present = SELECTED, conflicts_with = SELECTED)]
    worker: Option<String>,
    #[command(flatten)]
    selection: Selection,
    /// The reason, recorded in the journal
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
}

/// The options of `palyra worker quarantine`.
#[derive(Debug, Args)]
pub(crate) struct Quarantine {
    /// The worker's name, id, or id prefix
    #[arg(required_unless_present = SELECTED, conflicts_with = SELECTED)]
    worker: Option<String>,
    #[command(flatten)]
    selection: Selection,
    /// The reason, recorded in the journal
    #[arg(long)]
    reason: String,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

/// The options of `palyra worker reverify`.
#[derive(Debug, Args)]
pub(crate) struct Reverify {
    #[command(flatten)]
    target: Target,
    /// Wait until the new attestation is accepted or rejected, for at most --timeout (default: 60s)
    #[arg(long)]
    wait: bool,
}

/// The options of `palyra worker drain`.
#[derive(Debug, Args)]
pub(crate) struct Drain {
    #[command(flatten)]
    target: Targets,
    /// How long the worker's current runs may continue. Default: 1h
    #[arg(long, value_name = "DURATION", value_parser = parse_limit)]
    deadline: Option<Duration>,
    /// Terminate the worker's current runs immediately. Requires --reason
    #[arg(long, conflicts_with = "deadline")]
    force: bool,
    /// Wait until the worker has no leases left, and print the progress
    #[arg(long, conflicts_with_all = [SELECTED, "dry_run"])]
    wait: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

/// The options of `palyra worker cleanup`.
#[derive(Debug, Args)]
pub(crate) struct Cleanup {
    #[command(flatten)]
    target: Target,
    /// Declare the worker clean after you have checked it yourself. Requires --reason
    #[arg(long)]
    force: bool,
    /// Wait until the worker is clean, for at most --timeout (default: 60s)
    #[arg(long)]
    wait: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

/// The options of `palyra worker reap`.
#[derive(Debug, Args)]
pub(crate) struct Reap {
    /// Remove the records of workers that have been offline for longer than this. Default: 1d
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    older_than: Option<Duration>,
}

fn request(global: &Global, id: &str, reason: &str, force: bool) -> WorkerRequest {
    WorkerRequest {
        request_id: global.request_id(),
        id: id.to_owned(),
        reason: reason.to_owned(),
        force,
    }
}

fn print(global: &Global, answer: WorkerResponse) -> Result {
    let view = WorkerView::from(answer.worker.unwrap_or_default());
    global.out().one(&view, answer.write.into(), &view.facts())
}

/// Describes the worker's live leases, which the action would terminate.
fn ends(worker: &WorkerInfo) -> String {
    let live: Vec<String> = worker
        .leases
        .iter()
        .filter(|lease| lease.state != "ended")
        .map(|lease| format!("{} ({})", lease.run_id, lease.tool))
        .collect();
    let count = match live.len() {
        0 => return "no lease ends".to_owned(),
        1 => "1 lease ends".to_owned(),
        count => format!("{count} leases end"),
    };
    let more = match live.len().saturating_sub(NAMED) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    let named: Vec<&str> = live.iter().take(NAMED).map(String::as_str).collect();
    format!("{count}: run {}{more}", named.join(", "))
}

fn called(worker: &WorkerInfo) -> &str {
    name_or_id(&worker.name, &worker.id)
}

/// Lists the leases that will be terminated and asks for confirmation. Does nothing if there are none.
fn confirm_ends(worker: &WorkerInfo, done: &str, again: &str, yes: bool) -> Result {
    let ends = ends(worker);
    if worker.leases.iter().all(|lease| lease.state == "ended") {
        return Ok(());
    }
    let what = format!("{} is {done}: {ends}", called(worker));
    if yes {
        note(&what);
        return Ok(());
    }
    confirm(&what, again)
}

/// Runs `palyra worker quarantine`.
pub(crate) async fn quarantine(global: &Global, client: &Client, ask: Quarantine) -> Result {
    required_reason(&ask.reason)?;
    let Some(named) = ask.selection.single(ask.worker.as_ref()) else {
        let request = ask.selection.request(ask.worker, &ask.reason)?;
        return bulk::QUARANTINE.run(global, client, request, ask.yes).await;
    };
    let (worker, _) = find(client, named).await?;
    let again = format!("palyra worker quarantine {} --reason ... --yes", worker.id);
    confirm_ends(&worker, "quarantined", &again, ask.yes)?;
    let request = request(global, &worker.id, &ask.reason, false);
    print(global, client.quarantine_worker(request).await?)
}

/// Runs `palyra worker reverify`.
pub(crate) async fn reverify(global: &Global, client: &Client, ask: Reverify) -> Result {
    let (before, _) = find(client, ask.target.worker).await?;
    let request = request(global, &before.id, &ask.target.reason, false);
    let answer = client.reverify_worker(request).await?;
    if !ask.wait {
        return print(global, answer);
    }
    let accepted = |worker: &WorkerInfo| worker.attestation.as_ref().map_or(0, |known| known.index);
    let refused = |worker: &WorkerInfo| worker.refusal.as_ref().map_or(0, |known| known.at_ms);
    let first = (accepted(&before), refused(&before));
    let over = |worker: &WorkerInfo| !worker.reverify_asked || refused(worker) > first.1;
    let until = Instant::now() + global.timeout.unwrap_or(WAIT);
    let (worker, source) = wait_until(client, answer, until, over).await?;
    let passed = !worker.reverify_asked && accepted(&worker) > first.0;
    let failed = refused(&worker) > first.1;
    finish(
        global,
        worker,
        source,
        match (passed, failed) {
            (true, _) => None,
            (false, true) => Some(PROBLEMS),
            (false, false) => Some(PARTIAL),
        },
    )
}

/// Runs `palyra worker release`.
pub(crate) async fn release(global: &Global, client: &Client, ask: Targets) -> Result {
    let Some(named) = ask.selection.single(ask.worker.as_ref()) else {
        let request = ask.selection.request(ask.worker, &ask.reason)?;
        return bulk::RELEASE.run(global, client, request, true).await;
    };
    let request = request(global, &named, &ask.reason, false);
    print(global, client.release_worker(request).await?)
}

/// Runs `palyra worker drain`.
pub(crate) async fn drain(global: &Global, client: &Client, ask: Drain) -> Result {
    if ask.force {
        required_reason(&ask.target.reason)?;
    }
    let Some(named) = ask.target.selection.single(ask.target.worker.as_ref()) else {
        let mut request = ask
            .target
            .selection
            .request(ask.target.worker, &ask.target.reason)?;
        (request.deadline_ms, request.force) = (ask.deadline.map_or(0, millis), ask.force);
        return bulk::DRAIN.run(global, client, request, ask.yes).await;
    };
    let (worker, _) = find(client, named).await?;
    if ask.force {
        let again = format!("palyra worker drain {} --force --reason ... --yes", worker.id);
        confirm_ends(&worker, "drained now", &again, ask.yes)?;
    }
    let request = DrainRequest {
        request_id: global.request_id(),
        id: worker.id,
        reason: ask.target.reason,
        deadline_ms: ask.deadline.map_or(0, millis),
        force: ask.force,
    };
    let answer = client.drain_worker(request).await?;
    if !ask.wait {
        return print(global, answer);
    }
    let deadline = answer
        .worker
        .as_ref()
        .and_then(|worker| worker.drain.as_ref())
        .map_or(0, |drain| drain.until_ms.saturating_sub(wall_ms()));
    let wait = global.timeout.unwrap_or(Duration::from_millis(deadline) + GRACE);
    let over = |worker: &WorkerInfo| worker.slots_used == 0 || worker.drain.is_none();
    let (worker, source) = wait_until(client, answer, Instant::now() + wait, over).await?;
    let (empty, held) = (worker.slots_used == 0, worker.drain.is_some());
    if !held {
        note("the drain was undone during the wait");
    }
    finish(global, worker, source, (!empty || !held).then_some(PARTIAL))
}

/// Runs `palyra worker cleanup`.
pub(crate) async fn cleanup(global: &Global, client: &Client, ask: Cleanup) -> Result {
    let (worker, _) = find(client, ask.target.worker).await?;
    if ask.force {
        required_reason(&ask.target.reason)?;
        let what = format!(
            "you declare that nothing of {} is left on {}; it can then receive work again",
            left(&worker),
            called(&worker)
        );
        if !ask.yes {
            let again = format!("palyra worker cleanup {} --force --reason ... --yes", worker.id);
            confirm(&what, &again)?;
        }
    }
    let request = request(global, &worker.id, &ask.target.reason, ask.force);
    let answer = client.cleanup_worker(request).await?;
    if !ask.wait {
        return print(global, answer);
    }
    let clean = |worker: &WorkerInfo| worker.failure.is_none() && worker.unclean.is_empty();
    let until = Instant::now() + global.timeout.unwrap_or(WAIT);
    let (worker, source) = wait_until(client, answer, until, clean).await?;
    let done = clean(&worker);
    finish(global, worker, source, (!done).then_some(PARTIAL))
}

/// Lists the leases that the worker has not cleaned up.
fn left(worker: &WorkerInfo) -> String {
    let failed = worker.failure.iter().map(|failure| failure.subject.clone());
    let mut leases: Vec<String> = failed.chain(worker.unclean.iter().cloned()).collect();
    leases.retain(|lease| !lease.is_empty());
    leases.sort();
    leases.dedup();
    if leases.is_empty() {
        "any lease".to_owned()
    } else {
        format!("lease {}", leases.join(", "))
    }
}

/// Runs `palyra worker reap`.
pub(crate) async fn reap(global: &Global, client: &Client, ask: Reap) -> Result {
    let request = ReapRequest {
        request_id: global.request_id(),
        older_than_ms: ask.older_than.map_or(0, |older| millis(older).max(1)),
    };
    let answer = client.reap_workers(request).await?;
    let facts = [
        ("leases ended", answer.leases.to_string()),
        ("workers forgotten", answer.workers.to_string()),
    ];
    global.out().message(&answer, answer.write.into(), &facts)
}

/// Watches a worker until `over` returns true or `until` passes, and prints each change.
async fn wait_until(
    client: &Client,
    answer: WorkerResponse,
    until: Instant,
    over: impl Fn(&WorkerInfo) -> bool,
) -> Result<(WorkerInfo, Source)> {
    let mut source = Source::from(answer.write);
    let mut worker = answer.worker.unwrap_or_default();
    let mut index = source.index;
    let mut feed = client.events(after(index), None);
    let mut rendered = String::new();
    loop {
        // Fetch the worker again, because the response to a write does not include its leases.
        (worker, source) = loop {
            match find(&client.clone().at_least(index), worker.id.clone()).await {
                Ok(found) => break found,
                Err(failure) if failure.is_retryable() && Instant::now() < until => {
                    note(&format!("{}; still watching", failure.words()));
                }
                Err(failure) => return Err(failure),
            }
            tokio::time::sleep(AGAIN).await;
        };
        let line = progress(&worker);
        if line != rendered {
            note(&line);
            rendered = line;
        }
        if over(&worker) {
            return Ok((worker, source));
        }
        match timeout_at(until, changed(&mut feed, &mut index)).await {
            Ok(news) => news?,
            Err(_) => return Ok((worker, source)),
        }
    }
}

/// Formats a drain's progress: `draining: 1 lease left: RUN slot 0 active; 10m left`.
fn progress(worker: &WorkerInfo) -> String {
    let now = wall_ms();
    let live = worker.leases.iter().filter(|lease| lease.state != "ended");
    let left: Vec<String> = live
        .map(|lease| format!("{} slot {} {}", lease.run_id, lease.slot, lease.state))
        .collect();
    let count = match left.len() {
        0 => "no lease left".to_owned(),
        1 => format!("1 lease left: {}", left[0]),
        count => format!("{count} leases left: {}", left.join(", ")),
    };
    let mut line = format!("{}: {count}", worker.lifecycle);
    if let Some(drain) = &worker.drain
        && !left.is_empty()
    {
        let time = match drain.until_ms.saturating_sub(now) {
            0 => "the deadline has passed".to_owned(),
            ms => format!("{} left", span(ms.next_multiple_of(1_000))),
        };
        line = format!("{line}; {time}");
    }
    if let Some(refusal) = &worker.refusal {
        line = format!(
            "{line}; its statement was refused: {} {}",
            refusal.code, refusal.message
        );
    }
    if let Some(failure) = &worker.failure {
        let at = Moment(failure.at_ms).to_text(now);
        line = format!("{line}; its cleanup failed {at}: {}", failure.reason);
    }
    line
}

fn finish(global: &Global, worker: WorkerInfo, source: Source, exit: Option<u8>) -> Result {
    let view = WorkerView::from(worker);
    global.out().one(&view, source, &view.facts())?;
    exit.map_or(Ok(()), |code| Err(Failure::Silent(code)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use palyra_proto::run::v1::LeaseInfo;
    use palyra_proto::worker::v1::HoldInfo;

    fn worker(leases: usize) -> WorkerInfo {
        let lease = |number| LeaseInfo {
            run_id: format!("R{number}"),
            tool: "sum".to_owned(),
            state: "active".to_owned(),
            ..LeaseInfo::default()
        };
        let mut leases: Vec<LeaseInfo> = (0..leases).map(lease).collect();
        leases.push(LeaseInfo {
            state: "ended".to_owned(),
            ..LeaseInfo::default()
        });
        WorkerInfo {
            name: "w1".to_owned(),
            lifecycle: "draining".to_owned(),
            leases,
            ..WorkerInfo::default()
        }
    }

    #[test]
    fn worker_action_prompt_lists_the_leases_that_will_be_terminated() {
        assert_eq!(ends(&worker(0)), "no lease ends");
        assert_eq!(ends(&worker(1)), "1 lease ends: run R0 (sum)");
        assert_eq!(ends(&worker(3)), "3 leases end: run R0 (sum), R1 (sum), R2 (sum)");
        assert!(ends(&worker(7)).ends_with("and 2 more"), "{}", ends(&worker(7)));
        assert!(
            confirm_ends(&worker(0), "quarantined", "", false).is_ok(),
            "nothing to ask"
        );
        // Tests have no terminal, so the confirmation fails with a usage error.
        assert_eq!(
            confirm_ends(&worker(1), "quarantined", "", false)
                .unwrap_err()
                .exit_code(),
            2
        );
        assert!(confirm_ends(&worker(1), "quarantined", "", true).is_ok());
    }

    #[test]
    fn worker_drain_progress_lists_the_remaining_leases() {
        let mut drained = worker(1);
        drained.drain = Some(HoldInfo {
            until_ms: wall_ms() + 600_000,
            ..HoldInfo::default()
        });
        assert_eq!(
            progress(&drained),
            "draining: 1 lease left: R0 slot 0 active; 10m left"
        );
        drained.leases.clear();
        assert_eq!(progress(&drained), "draining: no lease left");
    }

    #[test]
    fn forced_worker_cleanup_lists_the_leases_that_were_not_cleaned_up() {
        let mut failed = worker(0);
        failed.failure = Some(HoldInfo {
            subject: "L2".to_owned(),
            ..HoldInfo::default()
        });
        failed.unclean = vec!["L2".to_owned(), "L1".to_owned()];
        assert_eq!(left(&failed), "lease L1, L2");
        assert_eq!(left(&worker(0)), "any lease");
    }
}
