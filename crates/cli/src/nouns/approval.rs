//! `palyra approval`: lists and decides the requests that need a person's approval.

pub(crate) mod policy;
pub(crate) mod view;

use std::time::Duration;

use clap::{ArgGroup, Args, Subcommand, ValueEnum};
use palyra_client::Client;
use palyra_proto::approval::v1::{
    ApprovalInfo, DecideRequest, GetApprovalRequest, ListApprovalsRequest, WithdrawRequest,
};
use palyra_types::Feature;
use tokio::time::Instant;

use crate::nouns::pairing;
use crate::shared::failure::{Failure, Result, UNKNOWN};
use crate::shared::features;
use crate::shared::global::Global;
use crate::shared::output::time::{millis, parse_limit};
use crate::shared::output::{Out, Source, confirm, interactive, note, table};
use crate::shared::search::{ListFields, Listing, Search};
use crate::shared::values::{one_of, required_reason};
use crate::shared::wait::{ANSWER_GRACE, next_poll_ms};
use view::ApprovalView;

/// The default time to wait for a decision.
pub(crate) const WAIT: Duration = Duration::from_secs(600);

/// The subcommands of `palyra approval`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// List approval requests for grants, schedules, rollouts and pairings
    #[command(
        visible_alias = "list",
        after_help = "Example:\n  palyra approval ls -w\n  palyra approval ls --state all --subject grant"
    )]
    Ls(List),
    /// Show an approval request: the requester, the request, its risk and the possible decisions
    #[command(visible_aliases = ["get", "show"], after_help = "Example:\n  palyra approval describe 01J9ZM")]
    Describe {
        /// The approval's id, or a prefix of it
        id: String,
    },
    /// Allow or deny a request. For a pairing, this is the same as `palyra pairing approve` or `reject`
    #[command(
        group = ArgGroup::new("decision").required(true),
        after_help = "Example:\n  palyra approval decide 01J9ZM --allow --reason \"as agreed\"\n  \
                      palyra approval decide 01J9ZM --allow --scope timeboxed --ttl 8h\n  \
                      palyra approval decide 01J9ZM --deny --reason \"not on a Friday\"\n  \
                      palyra approval decide 01J9ZK --allow --sas 123456"
    )]
    Decide(Decide),
    /// Wait until a request has been allowed or denied
    #[command(after_help = "Example:\n  palyra approval wait 01J9ZM --timeout 10m\n\n\
         Exit codes: 0 allowed, 6 denied, 7 expired or withdrawn, 13 still pending")]
    Wait {
        /// The approval's id, or a prefix of it
        id: String,
    },
    /// Withdraw a pending request or a valid approval. Its unused grants are withdrawn too
    #[command(
        after_help = "Example:\n  palyra approval withdraw 01J9ZM --reason \"the change is over\" --yes"
    )]
    Withdraw {
        /// The approval's id, or a prefix of it
        id: String,
        /// The reason, recorded in the journal
        #[arg(long)]
        reason: String,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
    },
    /// Show or change the rules for approvals: time limits, and whether a second person must approve
    #[command(subcommand)]
    Policy(policy::Verb),
}

/// The options of `palyra approval ls`.
#[derive(Debug, Args)]
#[command(mut_arg("labels", |labels| labels.hide(true)))]
pub(crate) struct List {
    /// Show only approvals in these states. '!STATE' excludes a state. Default: pending
    #[arg(long, alias = "status", value_name = "STATE", value_delimiter = ',')]
    #[arg(value_parser = one_of(&["pending", "allowed", "denied", "expired", "withdrawn", "all"]))]
    state: Vec<String>,
    /// Show only approvals for this kind of request
    #[arg(
        long,
        value_name = "SUBJECT",
        default_value = "",
        hide_default_value = true,
        value_parser = one_of(&["pairing", "grant", "schedule", "rollout", "connection"])
    )]
    subject: String,
    #[command(flatten)]
    search: Search,
}

/// The scope of an approval: which runs it covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, strum::Display)]
#[strum(serialize_all = "lowercase")]
enum Scope {
    /// Allow only this request
    Once,
    /// For a limited time, also allow this tool with other parameters and input files, in the same session only
    Session,
    /// For a limited time, also allow this operator to run this tool with other parameters and input files
    Timeboxed,
}

/// The options of `palyra approval decide`.
#[derive(Debug, Args)]
pub(crate) struct Decide {
    /// The approval's id, or a prefix of it
    id: String,
    /// Allow the request
    #[arg(long, group = "decision")]
    allow: bool,
    /// Deny the request. Requires --reason
    #[arg(long, group = "decision", requires = "reason")]
    deny: bool,
    /// Whether the approval also covers later runs. Default: once
    #[arg(long, value_enum, value_name = "SCOPE", conflicts_with = "deny")]
    scope: Option<Scope>,
    /// How long an approval with --scope session or timeboxed lasts, up to the policy's maximum. Default: 1h
    #[arg(long, value_parser = parse_limit, value_name = "DURATION", requires = "scope")]
    ttl: Option<Duration>,
    /// The reason, recorded in the journal
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
    /// For a pairing: the six check digits shown on the new machine
    #[arg(long, default_value = "", hide_default_value = true, conflicts_with = "deny")]
    sas: String,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
}

/// Runs a subcommand of `palyra approval`.
pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    let session = global.open()?;
    let (client, out) = (&session.client, global.out());
    match verb {
        Verb::Ls(list) => ls(client, out, &list).await?,
        Verb::Describe { id } => {
            let (view, source) = find(client, id).await?;
            out.one(&view, source, &view.facts())?;
        }
        Verb::Decide(decision) => decide(global, client, decision).await?,
        Verb::Wait { id } => {
            let (found, source) = get(client, id).await?;
            let until = Instant::now() + global.timeout.unwrap_or(WAIT);
            let (found, source) = wait_for_decision(client, found, source, until).await?;
            let view = ApprovalView::from(found);
            out.one(&view, source, &view.facts())?;
            verdict(&view.state)?;
        }
        Verb::Withdraw { id, reason, yes } => withdraw(global, client, id, reason, yes).await?,
        Verb::Policy(verb) => policy::run(global, client, verb).await?,
    }
    session.close().await;
    Ok(())
}

async fn ls(client: &Client, out: Out, list: &List) -> Result {
    let fetch = async |client: &Client, asked: ListFields| {
        let request = ListApprovalsRequest {
            subject: list.subject.clone(),
            state: asked.state,
            query: asked.query,
            page: asked.page,
            read: None,
        };
        let answer = client.list_approvals(request).await?;
        let items = answer.approvals.into_iter().map(ApprovalView::from).collect();
        Ok((items, answer.page, answer.read.into()))
    };
    let listed = list
        .search
        .run(client, out, &list.state, Listing::Newest, fetch)
        .await?;
    let waiting = listed.iter().flatten().find(|item| item.waits());
    if let Some(first) = waiting.filter(|_| out.format.is_table()) {
        note(&format!(
            "review the request: palyra approval show {}; then: {}",
            first.id,
            first.command()
        ));
    }
    Ok(())
}

async fn get(client: &Client, id: String) -> Result<(ApprovalInfo, Source)> {
    let answer = client.get_approval(GetApprovalRequest { id, read: None }).await?;
    Ok((answer.approval.unwrap_or_default(), answer.read.into()))
}

async fn find(client: &Client, id: String) -> Result<(ApprovalView, Source)> {
    let (found, source) = get(client, id).await?;
    Ok((found.into(), source))
}

async fn decide(global: &Global, client: &Client, decision: Decide) -> Result {
    if decision.deny {
        required_reason(&decision.reason)?;
    }
    let (view, _) = find(client, decision.id).await?;
    let mut digits = pairing::digits(&decision.sas)?;
    if decision.allow && !decision.yes && view.waits() {
        if view.subject == "pairing" {
            if digits.is_empty() {
                digits = pairing::compare(client, view.subject_id.clone()).await?;
            }
        } else if interactive() {
            note(&table::facts(&view.facts()));
            let what = match decision.scope {
                None | Some(Scope::Once) => format!("{}: this will be allowed", view.title),
                Some(_) => format!(
                    "{}: this will be allowed, and so will {}",
                    view.title,
                    view.further_runs()
                ),
            };
            confirm(
                &what,
                &format!("palyra approval decide {} --allow --yes", view.id),
            )?;
        }
    }
    let word = if decision.allow { "allow" } else { "deny" };
    let id = view.id.clone();
    let how = match word {
        "allow" => format!("--allow {}", pairing::compared(&digits)),
        _ => "--deny --reason \"...\"".to_owned(),
    };
    let again = move |request_id: &str| {
        format!("palyra approval decide {id} {how} --request-id {request_id}: this retry cannot act twice")
    };
    let request = DecideRequest {
        request_id: global.request_id(),
        id: view.id,
        decision: word.to_owned(),
        scope: decision.scope.map(|scope| scope.to_string()).unwrap_or_default(),
        ttl_ms: decision.ttl.map_or(0, millis),
        reason: decision.reason,
        sas: digits,
    };
    let answer = client.decide_approval(request).await;
    let answer = answer.map_err(|error| Failure::from(error).with_recheck(again))?;
    let view = ApprovalView::from(answer.approval.unwrap_or_default());
    global.out().one(&view, answer.write.into(), &view.decided())
}

async fn withdraw(global: &Global, client: &Client, id: String, reason: String, yes: bool) -> Result {
    required_reason(&reason)?;
    let (view, _) = find(client, id).await?;
    if !yes {
        let effect = match view.subject.as_str() {
            "rollout" => "and the rollout will be cancelled",
            "connection" => "and its connections will be closed",
            _ => "together with its unused grants",
        };
        let what = format!("{}: the approval will be withdrawn, {effect}", view.title);
        let again = format!("palyra approval withdraw {} --reason ... --yes", view.id);
        confirm(&what, &again)?;
    }
    let request = WithdrawRequest {
        request_id: global.request_id(),
        id: view.id,
        reason,
    };
    let answer = client.withdraw_approval(request).await?;
    let view = ApprovalView::from(answer.approval.unwrap_or_default());
    global.out().one(&view, answer.write.into(), &view.decided())
}

/// Waits until an approval is no longer pending or `until` passes, and returns its latest state.
pub(crate) async fn wait_for_decision(
    client: &Client,
    mut found: ApprovalInfo,
    mut source: Source,
    until: Instant,
) -> Result<(ApprovalInfo, Source)> {
    while found.state == view::PENDING {
        let Some(wait_ms) = next_poll_ms(until) else { break };
        // An unresponsive cluster must not block the command beyond its timeout.
        let asked = client.wait_approval(&found.id, wait_ms);
        let Ok(answer) = tokio::time::timeout_at(until + ANSWER_GRACE, asked).await else {
            break;
        };
        let answer = answer?;
        source = answer.read.into();
        found = answer.approval.unwrap_or(found);
    }
    Ok((found, source))
}

/// Rejects an option that a replica below feature level 5 would silently ignore. Such a replica is recognised because
/// its policy has no `forbid_unbound`. Newer replicas check the feature level themselves.
pub(crate) async fn require_binding(client: &Client, option: &str) -> Result {
    match client
        .approval_policy()
        .await?
        .policy
        .unwrap_or_default()
        .forbid_unbound
    {
        Some(_) => Ok(()),
        None => Err(features::too_old(Feature::BoundApprovals, option)),
    }
}

/// Maps the state of an approval or grant to the exit code.
pub(crate) fn verdict(state: &str) -> Result {
    match state {
        "allowed" | "active" | "used" => Ok(()),
        "denied" => Err(Failure::Silent(6)),
        "pending" => Err(Failure::Silent(UNKNOWN)),
        _ => Err(Failure::Silent(7)),
    }
}

/// Fetches the approval that a grant is waiting for.
pub(crate) async fn of_grant(client: &Client, id: String) -> Result<(ApprovalInfo, Source)> {
    get(client, id).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::FromArgMatches;

    fn decision(words: &str) -> Option<Decide> {
        let words = format!("approval decide 01J9ZM {words}");
        let command = Verb::augment_subcommands(clap::Command::new("approval"));
        let matches = command.try_get_matches_from(words.split_whitespace()).ok()?;
        match Verb::from_arg_matches(&matches).ok()? {
            Verb::Decide(decision) => Some(decision),
            _ => None,
        }
    }

    #[test]
    fn approval_decide_rejects_missing_or_conflicting_options() {
        assert!(decision("").is_none(), "neither");
        assert!(decision("--allow --deny --reason x").is_none(), "both");
        assert!(decision("--deny").is_none(), "a denial takes a reason");
        assert!(decision("--deny --reason x --scope once").is_none());
        assert!(decision("--allow --ttl 1h").is_none(), "of what?");
        let timeboxed = decision("--allow --scope timeboxed --ttl 90m").unwrap();
        assert_eq!(timeboxed.ttl, Some(Duration::from_secs(5_400)));
        assert_eq!(timeboxed.scope, Some(Scope::Timeboxed));
    }

    #[test]
    fn exit_code_shows_whether_the_approval_was_allowed() {
        let code = |state| verdict(state).map_or_else(|failure| failure.exit_code(), |()| 0);
        let states = ["allowed", "active", "denied", "expired", "withdrawn", "pending"];
        assert_eq!(states.map(code), [0, 0, 6, 7, 7, 13]);
    }
}
