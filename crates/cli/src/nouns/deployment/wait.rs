//! Waits for a revision. Invariant: the exit code is 0 only if the revision has passed its waves, and every connected
//! node that is not cordoned reports that it has it.

use std::time::Duration;

use palyra_client::{Class, Client};
use palyra_proto::deployment::v1 as wire;
use tokio::time::{Instant, sleep};

use super::view;
use crate::shared::failure::{Failure, PARTIAL, Result, UNKNOWN};
use crate::shared::global::Global;
use crate::shared::output::note;
use crate::shared::wait::{INTERRUPTED, interrupt};

/// The least time between two looks, and the ratio of rest to the cluster's work in a large fleet.
const PAUSE: (Duration, u32) = (Duration::from_millis(250), 10);

/// The exit code and its reason; `None` while the revision can still get further.
fn verdict(it: &wire::DeploymentInfo, revision: u32, rollout: &str) -> Option<(u8, String)> {
    let (name, nodes) = (&it.name, it.nodes.unwrap_or_default());
    let (troubled, is_complete) = (nodes.stuck + nodes.conflict, it.state == "complete");
    match it.state.as_str() {
        _ if it.revision != revision => Some((
            Class::Conflict.exit_code(),
            format!("the latest revision of {name} is {}, not {revision}", it.revision),
        )),
        _ if it.rollout != rollout => Some((
            Class::Conflict.exit_code(),
            format!("{name} was removed and made anew"),
        )),
        "paused" | "stopped" => {
            let next = match it.state == "paused" && nodes.stuck > 0 && !it.reason.starts_with("paused by") {
                true => format!(
                    "set a correction, or run `palyra deployment retry {name}`; a resume accepts the failures"
                ),
                false => format!("palyra deployment resume {name}"),
            };
            let undo = (nodes.stuck > 0 && it.completed_revision > 0)
                .then(|| format!("to go back: palyra deployment rollback {name}"));
            let text = format!(
                "{name} is {}: {}\nnext: {next}\n{}",
                it.state,
                it.reason,
                undo.unwrap_or_default()
            );
            Some((Class::Precondition.exit_code(), text))
        }
        "awaiting_approval" => None,
        _ if nodes.total == 0 => Some((
            PARTIAL,
            format!("no node matches {name} yet; nodes that match later will get it"),
        )),
        _ if nodes.behind > 0 => None,
        _ if troubled > 0 => Some((
            PARTIAL,
            format!(
                "{troubled} of the nodes of {name} cannot get it\nnext: palyra deployment describe {name}"
            ),
        )),
        _ => is_complete.then(|| (0, String::new())),
    }
}

/// Follows a revision until it has a verdict or `deadline` passes. Returns the last state and the exit code.
pub(crate) async fn follow(
    client: &Client,
    (name, mut revision): (&str, Option<u32>),
    deadline: Option<Instant>,
) -> Result<(wire::GetDeploymentResponse, u8)> {
    let (mut shown, mut interrupted) = (String::new(), std::pin::pin!(interrupt()));
    let mut first_rollout = None;
    loop {
        let began = Instant::now();
        let answer = super::get(client, name).await?;
        let it = answer.deployment.clone().unwrap_or_default();
        let rollout = first_rollout.get_or_insert_with(|| it.rollout.clone());
        let late = (
            UNKNOWN,
            format!("the time is up, and {name} goes on\nnext: palyra deployment wait {name}"),
        );
        let late = deadline.filter(|it| Instant::now() >= *it).map(|_| late);
        if let Some((code, reason)) = verdict(&it, *revision.get_or_insert(it.revision), rollout).or(late) {
            (code != 0).then(|| reason.lines().for_each(note));
            return Ok((answer, code));
        }
        let line = format!(
            "{name} revision {}: {}; {}",
            it.revision,
            it.state,
            view::counts(&it)
        );
        if std::mem::replace(&mut shown, line.clone()) != line {
            let behind = answer
                .nodes
                .iter()
                .find(|node| node.state == "behind" && it.reason.is_empty());
            let reason = behind.map_or(it.reason, |node| format!("{}: {}", node.name, node.cause));
            note([line, reason].join("; ").trim_end_matches("; "));
        }
        tokio::select! {
            () = sleep(PAUSE.0.max(began.elapsed() * PAUSE.1).min(Duration::from_secs(10))) => {}
            _ = &mut interrupted => {
                note(&format!("{name} goes on; to stop it: palyra deployment pause {name}"));
                return Err(Failure::Silent(INTERRUPTED));
            }
        }
    }
}

/// Waits for a revision, or for the latest, and prints the outcome.
pub(super) async fn run(global: &Global, client: &Client, name: &str, revision: Option<u32>) -> Result {
    let deadline = global.timeout.map(|it| Instant::now() + it);
    let (answer, code) = follow(client, (name, revision), deadline).await?;
    let printed = view::outcome(global.out(), &answer);
    if code == 0 {
        printed
    } else {
        Err(Failure::Silent(code))
    }
}
