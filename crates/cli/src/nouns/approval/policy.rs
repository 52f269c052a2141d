//! `palyra approval policy`: shows and changes the rules for approvals.

use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use palyra_client::{Client, wall_ms};
use palyra_proto::approval::v1::{ApprovalPolicy, SetApprovalPolicyRequest};
use palyra_types::Feature;
use palyra_types::names::{NO_PORTS, is_port};
use serde::Serialize;

use crate::shared::dry_run::{self, Change, DryRun};
use crate::shared::failure::{Failure, Result};
use crate::shared::global::Global;
use crate::shared::output::time::{Moment, millis, parse_duration, parse_limit, span};
use crate::shared::output::{note, view};
use crate::shared::pages::ALL;
use crate::shared::{features, labels};

/// The subcommands of `palyra approval policy`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Show the rules for approvals
    #[command(visible_aliases = ["get", "describe"], after_help = "Example:\n  palyra approval policy show")]
    Show,
    /// Change the rules for approvals. An omitted option keeps its value
    #[command(
        after_help = "Example:\n  palyra approval policy set --four-eyes on --unbound-grants forbid\n  \
             palyra approval policy set --wait-for 30m --max-timebox 8h\n  \
             palyra approval policy set --rollouts-above 50\n\n\
             With --four-eyes on, operators cannot approve their own requests, or pairings with their own codes.\n\
             Pending requests keep their current deadlines."
    )]
    Set {
        #[command(flatten)]
        set: Set,
        #[command(flatten)]
        dry_run: DryRun,
    },
}

/// On or off.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Switch {
    /// Enforce the rule
    On,
    /// Do not enforce the rule
    Off,
}

/// Whether to accept unbound grants, which restrict neither a run's parameters nor its network access.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Unbound {
    /// Accept grants that restrict neither parameters nor network access
    Allow,
    /// Reject grants that restrict neither parameters nor network access, even if they are already active
    Forbid,
}

/// The options of `palyra approval policy set`.
#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
pub(crate) struct Set {
    /// Require a second person: operators cannot approve their own requests
    #[arg(long, value_enum, value_name = "SWITCH")]
    four_eyes: Option<Switch>,
    /// How long a request for a grant or rollout waits for a decision before it expires, from 1s to 7d
    #[arg(long, value_parser = parse_limit, value_name = "DURATION")]
    wait_for: Option<Duration>,
    /// How long an approval of connections, or with --scope session or timeboxed, may last, up to 7d. 0 forbids them
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    max_timebox: Option<Duration>,
    /// Whether to accept grants that restrict neither parameters nor network access. Older clients need such grants
    #[arg(long, value_enum, value_name = "RULE")]
    unbound_grants: Option<Unbound>,
    /// Require a second person for a rollout on more than N nodes, or one that follows its selector. Default: off
    #[arg(long, value_name = "N|off", value_parser = parse_targets)]
    rollouts_above: Option<i32>,
    /// Require a second person for connections to these ports of nodes, such as ssh,web. Default: off
    #[arg(long, value_name = "PORTS|all|off")]
    connections: Option<String>,
}

/// Parses the value of `--rollouts-above`. The API uses -1 for `off`.
pub(crate) fn parse_targets(text: &str) -> std::result::Result<i32, String> {
    match text.trim().to_lowercase().as_str() {
        "off" | "never" | "none" => Ok(-1),
        number => (number.parse().ok().filter(|number| *number >= 0))
            .ok_or_else(|| "give a number of nodes, such as 50, or `off`".to_owned()),
    }
}

view! {
    #[derive(Debug, Serialize)]
    struct PolicyView from policy: ApprovalPolicy {
        four_eyes: bool,
        timeout_ms: u64,
        max_timebox_ms: u64,
        forbid_unbound: bool = policy.forbid_unbound(),
        rollouts_above: Option<i32> = policy.rollouts_above.filter(|limit| *limit >= 0),
        connections: String = policy.connections.unwrap_or(NO_PORTS.to_owned()),
        set_at: Moment = Moment(policy.set_at_ms),
        set_by: String,
    }
}

impl PolicyView {
    fn four_eyes(&self) -> String {
        if self.four_eyes {
            "required: operators cannot approve their own requests"
        } else {
            "not required"
        }
        .to_owned()
    }

    fn timebox(&self) -> String {
        match self.max_timebox_ms {
            0 => "none: each grant needs its own approval".to_owned(),
            longest => format!("at most {}", span(longest)),
        }
    }

    fn rollouts(&self) -> String {
        match self.rollouts_above {
            None => "need no approval".to_owned(),
            Some(0) => "all need a second person".to_owned(),
            Some(1) => "need a second person above 1 node".to_owned(),
            Some(limit) => format!("need a second person above {limit} nodes"),
        }
    }

    fn facts(&self) -> Vec<(&'static str, String)> {
        let set = match self.set_by.as_str() {
            "" => "never; these are the defaults".to_owned(),
            by => format!("{} by {by}", self.set_at.to_text(wall_ms())),
        };
        vec![
            ("four eyes", self.four_eyes()),
            ("grants wait", span(self.timeout_ms)),
            ("reusable approvals", self.timebox()),
            (
                "unbound grants",
                if self.forbid_unbound {
                    "forbidden"
                } else {
                    "allowed"
                }
                .to_owned(),
            ),
            ("rollouts", self.rollouts()),
            (
                "connections",
                match &*self.connections {
                    NO_PORTS => "need no approval".to_owned(),
                    ports => format!("need a second person: {ports}"),
                },
            ),
            ("set", set),
        ]
    }

    /// The settings that differ from `before`, each as `old -> new`.
    fn changed_from(&self, before: &PolicyView) -> Vec<(&'static str, String)> {
        let mut changed = before
            .facts()
            .into_iter()
            .zip(self.facts())
            .filter(|((name, old), (_, new))| *name != "set" && old != new)
            .map(|((name, old), (_, new))| (name, format!("{old} -> {new}")))
            .collect::<Vec<_>>();
        if changed.is_empty() {
            changed.push(("policy", "unchanged".to_owned()));
        }
        changed
    }
}

/// Warns of a mistyped port, which would leave the intended one open.
async fn warn_of_unlisted(client: &Client, list: &str) -> Result {
    let mut ports = Vec::from_iter(
        list.split([',', ' '])
            .map(str::to_lowercase)
            .filter(|it| is_port(it)),
    );
    if !ports.is_empty() {
        let (nodes, _) = labels::nodes(client, "", &Default::default(), ALL).await?;
        ports.retain(|port| !nodes.iter().any(|it| it.ports.contains(port)));
    }
    ports
        .iter()
        .for_each(|it| note(&format!("warning: no node lists the port {it} now")));
    Ok(())
}

pub(crate) async fn run(global: &Global, client: &Client, verb: Verb) -> Result {
    let answer = client.approval_policy().await?;
    let before = answer.policy.unwrap_or_default();
    let Verb::Set { set, dry_run } = verb else {
        let view = PolicyView::from(before);
        return global.out().one(&view, answer.read.into(), &view.facts());
    };
    let forbid_unbound = set.unbound_grants.map(|rule| rule == Unbound::Forbid);
    if forbid_unbound == Some(true) && before.forbid_unbound.is_none() {
        return Err(features::too_old(
            Feature::BoundApprovals,
            "--unbound-grants forbid",
        ));
    }
    if set.rollouts_above.is_some_and(|limit| limit >= 0) && before.rollouts_above.is_none() {
        return Err(features::too_old(Feature::BoundApprovals, "--rollouts-above"));
    }
    let policy = ApprovalPolicy {
        forbid_unbound,
        connections: set.connections,
        rollouts_above: set.rollouts_above,
        four_eyes: set
            .four_eyes
            .map_or(before.four_eyes, |switch| switch == Switch::On),
        timeout_ms: set.wait_for.map_or(before.timeout_ms, millis),
        max_timebox_ms: set.max_timebox.map_or(before.max_timebox_ms, millis),
        ..ApprovalPolicy::default()
    };
    features::require_for_approvals(client, &policy).await?;
    warn_of_unlisted(client, policy.connections()).await?;
    let request = SetApprovalPolicyRequest {
        request_id: global.request_id(),
        policy: Some(policy),
    };
    if dry_run.is_on {
        return dry_run::show(global, client, Change::ApprovalPolicy(request)).await;
    }
    let answer = client.set_approval_policy(request).await;
    let look = |_: &str| "palyra approval policy show".to_owned();
    let answer = answer.map_err(|error| Failure::from(error).with_recheck(look))?;
    let view = PolicyView::from(answer.policy.unwrap_or_default());
    let changed = view.changed_from(&before.into());
    global.out().one(&view, answer.write.into(), &changed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn approval_policy_change_shows_the_old_and_new_value() {
        let before = PolicyView::from(ApprovalPolicy {
            timeout_ms: 3_600_000,
            max_timebox_ms: 86_400_000,
            ..ApprovalPolicy::default()
        });
        let after = PolicyView::from(ApprovalPolicy {
            timeout_ms: 3_600_000,
            max_timebox_ms: 0,
            set_by: "operator/root".to_owned(),
            ..ApprovalPolicy::default()
        });
        let rendered = [(
            "reusable approvals",
            "at most 1d -> none: each grant needs its own approval".to_owned(),
        )];
        assert_eq!(after.changed_from(&before), rendered);
        assert_eq!(before.changed_from(&before)[0].0, "policy");
    }
}
