//! Waits for a revision. Invariant: the exit code is 0 only if the revision has passed its waves, every connected
//! node that is not cordoned reports that it has it, and no node that it has changed is known to be failing.

use std::time::Duration;

use palyra_client::{Class, Client};
use palyra_proto::deployment::v1 as wire;
use palyra_types::Condition;
use tokio::time::{Instant, sleep};

use super::{required, view};
use crate::shared::failure::{Failure, PARTIAL, Result, UNKNOWN};
use crate::shared::global::Global;
use crate::shared::output::note;
use crate::shared::wait::{INTERRUPTED, interrupt};

/// The least time between two polls.
const POLL_MIN: Duration = Duration::from_millis(250);
/// The ratio of rest to the cluster's work in a large fleet.
const REST: u32 = 10;
/// The most nodes of one health that are named at the end of a wait.
const NAMED: usize = 5;

/// The exit code and its reason; `None` while the revision can still get further.
fn verdict(info: &wire::DeploymentInfo, revision: u32, rollout: &str) -> Option<(u8, String)> {
    let name = &info.name;
    let nodes = info.nodes.unwrap_or_default();
    let blocked = nodes.stuck + nodes.conflict;
    let next = format!("next: palyra deployment describe {name}");
    match info.state.as_str() {
        _ if info.revision != revision => Some((
            Class::Conflict.exit_code(),
            format!(
                "the latest revision of {name} is {}, not {revision}",
                info.revision
            ),
        )),
        _ if info.rollout != rollout => Some((
            Class::Conflict.exit_code(),
            format!("{name} was removed and made anew"),
        )),
        "paused" | "stopped" => Some((Class::Precondition.exit_code(), halted(info))),
        "awaiting_approval" => None,
        _ if nodes.total == 0 => Some((
            PARTIAL,
            format!("no node matches {name} yet; nodes that match later will get it"),
        )),
        _ if nodes.behind > 0 => None,
        _ if blocked > 0 => Some((
            PARTIAL,
            format!("{blocked} of the nodes of {name} cannot get it\n{next}"),
        )),
        "complete" => match nodes.failing_changed {
            0 => Some((0, String::new())),
            failing => Some((
                PARTIAL,
                format!("{name} is failing on {failing} of the nodes that it changed\n{next}"),
            )),
        },
        _ => None,
    }
}

/// Says why a deployment is paused or stopped, and how to continue.
fn halted(info: &wire::DeploymentInfo) -> String {
    let wire::DeploymentInfo {
        name, state, reason, ..
    } = info;
    let has_stuck = info.nodes.is_some_and(|nodes| nodes.stuck > 0);
    let next = if state == "paused" && has_stuck && !info.is_held() {
        format!("set a correction, or run `palyra deployment retry {name}`; a resume accepts the failures")
    } else {
        format!("palyra deployment resume {name}")
    };
    let mut text = format!("{name} is {state}: {reason}\nnext: {next}");
    if has_stuck && info.completed_revision > 0 {
        text += &format!("\nto go back: palyra deployment rollback {name}");
    }
    text
}

/// The lines about the nodes that are not working. Only a failing node that the revision changed is no mere warning.
fn health_notes(info: &wire::DeploymentInfo, listed: &[wire::NodeState]) -> Vec<String> {
    let name = &info.name;
    let counts = info.nodes.unwrap_or_default();
    let mut lines = Vec::new();
    for (condition, verb, total) in [
        (Condition::Failing, "is failing", counts.failing),
        (Condition::Stopped, "has a stopped service", counts.stopped),
    ] {
        for node in listed
            .iter()
            .filter(|node| view::health(node) == condition)
            .take(NAMED)
        {
            let prefix = if node.failing_changed { "" } else { "warning: " };
            lines.push(format!(
                "{prefix}{name} {verb} on {}: {}",
                node.name, node.health_cause
            ));
        }
        if total as usize > NAMED {
            lines.push(format!("warning: {name} {verb} on {total} nodes in all"));
        }
    }
    if let unknown @ 1.. = counts.not_known() {
        lines.push(format!(
            "warning: the health of {name} is not known on {unknown} of its nodes"
        ));
    }
    lines
}

/// Follows a revision until it has a verdict or `deadline` passes. Returns the last state and the exit code.
pub(crate) async fn follow(
    client: &Client,
    (name, mut revision): (&str, Option<u32>),
    deadline: Option<Instant>,
) -> Result<(wire::GetDeploymentResponse, u8)> {
    let mut shown = String::new();
    let mut interrupted = std::pin::pin!(interrupt());
    let mut first_rollout = None;
    loop {
        let began = Instant::now();
        let answer = super::get(client, name).await?;
        let info = required(&answer.deployment)?.clone();
        let rollout = first_rollout.get_or_insert_with(|| info.rollout.clone());
        let mut outcome = verdict(&info, *revision.get_or_insert(info.revision), rollout);
        if outcome.is_none() && deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            let reason = format!("the time is up, and {name} goes on\nnext: palyra deployment wait {name}");
            outcome = Some((UNKNOWN, reason));
        }
        if let Some((code, reason)) = outcome {
            health_notes(&info, &answer.nodes)
                .iter()
                .for_each(|line| note(line));
            reason.lines().for_each(note);
            return Ok((answer, code));
        }
        let line = format!(
            "{name} revision {}: {}; {}",
            info.revision,
            info.state,
            view::counts(&info)
        );
        if std::mem::replace(&mut shown, line.clone()) != line {
            let behind = answer
                .nodes
                .iter()
                .find(|node| node.state == "behind" && info.reason.is_empty());
            let reason = behind.map_or(info.reason, |node| format!("{}: {}", node.name, node.cause));
            note([line, reason].join("; ").trim_end_matches("; "));
        }
        tokio::select! {
            () = sleep(POLL_MIN.max(began.elapsed() * REST).min(Duration::from_secs(10))) => {}
            _ = &mut interrupted => {
                note(&format!("{name} goes on; to stop it: palyra deployment pause {name}"));
                return Err(Failure::Silent(INTERRUPTED));
            }
        }
    }
}

/// Waits for a revision, or for the latest, and prints the outcome.
pub(super) async fn run(global: &Global, client: &Client, name: &str, revision: Option<u32>) -> Result {
    let deadline = global.timeout.map(|limit| Instant::now() + limit);
    let (answer, code) = follow(client, (name, revision), deadline).await?;
    let printed = view::outcome(global.out(), &answer, code);
    if code == 0 {
        printed
    } else {
        Err(Failure::Silent(code))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn complete(nodes: wire::NodeCounts) -> wire::DeploymentInfo {
        wire::DeploymentInfo {
            name: "pos".to_owned(),
            state: "complete".to_owned(),
            nodes: Some(wire::NodeCounts {
                total: 4,
                current: 4,
                ..nodes
            }),
            ..Default::default()
        }
    }

    #[test]
    fn only_a_failing_node_that_was_changed_fails_the_wait() {
        for (failing_changed, code, prefix) in [(0, 0, "warning: "), (1, 12, "")] {
            let mut info = complete(wire::NodeCounts {
                working: 1,
                failing: 1,
                stopped: 1,
                failing_changed,
                ..Default::default()
            });
            let nodes = ["failing", "stopped"].map(|health| wire::NodeState {
                name: "till".to_owned(),
                health: health.to_owned(),
                health_cause: "web".to_owned(),
                failing_changed: health == "failing" && failing_changed > 0,
                ..Default::default()
            });
            assert_eq!(verdict(&info, 0, "").unwrap().0, code);
            assert_eq!(
                view::health_counts(&info),
                "1 working, 1 failing, 1 stopped, 1 not known"
            );
            assert_eq!(
                health_notes(&info, &nodes),
                [
                    &format!("{prefix}pos is failing on till: web"),
                    "warning: pos has a stopped service on till: web",
                    "warning: the health of pos is not known on 1 of its nodes"
                ]
            );
            info.state = "paused".to_owned();
            assert_eq!(verdict(&info, 0, "").unwrap().0, 7);
        }
    }

    #[test]
    fn health_from_an_older_replica_is_not_known() {
        let info = complete(wire::NodeCounts::default());
        assert_eq!(view::health_counts(&info), "0 working, 4 not known");
        assert_eq!(verdict(&info, 0, "").unwrap().0, 0);
    }

    #[test]
    fn wording_of_a_pause_matters_only_for_an_older_replica() {
        for (held, reason, offers_retry) in [
            (Some(true), "restored", false),
            (Some(false), "paused by ann", true),
            (None, "paused by ann", false),
            (None, "1 failure", true),
        ] {
            let info = wire::DeploymentInfo {
                state: "paused".to_owned(),
                reason: reason.to_owned(),
                held,
                ..complete(wire::NodeCounts {
                    stuck: 1,
                    ..Default::default()
                })
            };
            assert_eq!(halted(&info).contains("retry"), offers_retry, "{held:?} {reason}");
        }
    }

    #[test]
    fn service_output_cannot_control_the_terminal() {
        let node = wire::NodeState {
            service_output: "\x1b[2J\u{9b}one\rtwo\nnext: three".to_owned(),
            ..Default::default()
        };
        let answer = wire::GetDeploymentResponse {
            nodes: vec![node],
            ..Default::default()
        };
        let text = view::service_output(&answer).unwrap();
        assert!(
            !text.contains(['\x1b', '\u{9b}', '\r']) && text.ends_with("two\n  | next: three\n"),
            "{text:?}"
        );
    }
}
