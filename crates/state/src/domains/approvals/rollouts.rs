//! Approvals of rollouts. The policy can require a second person before a large rollout starts its first target.
//!
//! Invariants: the requester never allows such an approval, whatever the four-eyes setting is. An open rollout with an
//! approval is cancelled in the entry that closes the approval. An allowed approval stays in effect while its rollout
//! is open, and afterwards until the time limit that the approver saw, which is how long a retry is possible.

use prost::Message as _;

use super::approved_run::compact;
use super::store::{forget, put_approval};
use super::summary::{escaped, fit, quoted};
use super::{Approval, ApprovalState, Decide, Risk, Scope, Subject, approval, decide, policy};
use crate::actor::Actor;
use crate::duration;
use crate::ids::{Digest, Id};
use crate::policy::Principal;
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::rollouts::{self, Pace, Rollout, Selection, State};
use crate::txn::Txn;
use crate::{check, limits};

/// Everything about a rollout that its approver sees and that is enforced later.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct RolloutScope {
    /// The rollout's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The capability that each target runs.
    #[prost(string, tag = "2")]
    pub capability: String,
    /// SHA-256 of the input.
    #[prost(message, required, tag = "3")]
    pub input: Digest,
    /// The pace, with the check and the time limit.
    #[prost(message, required, tag = "4")]
    pub pace: Pace,
    /// How the targets were selected.
    #[prost(message, required, tag = "5")]
    pub selection: Selection,
    /// Whether nodes that match the selector later are added too.
    #[prost(bool, tag = "6")]
    pub follows: bool,
    /// The number of targets.
    #[prost(uint32, tag = "7")]
    pub targets: u32,
    /// [`Rollout::targets_digest`] of those targets.
    #[prost(message, required, tag = "8")]
    pub targets_digest: Digest,
    /// The operator or token whose rights the rollout uses.
    #[prost(message, required, tag = "9")]
    pub owner: Principal,
    /// The schedule that started the rollout; empty if there is none.
    #[prost(string, tag = "10")]
    pub schedule: String,
    /// The input files.
    #[prost(message, repeated, tag = "11")]
    pub files: Vec<crate::files::File>,
}

impl RolloutScope {
    fn of(r: &dyn Read, it: &Rollout) -> RolloutScope {
        RolloutScope {
            name: it.name.clone(),
            capability: it.capability.clone(),
            input: Digest::of(&rollouts::input(r, it.id).unwrap_or_default()),
            pace: it.pace.clone(),
            selection: rollouts::selection(r, it.id),
            follows: it.follows,
            targets: it.counts.total(),
            targets_digest: it.targets_digest,
            owner: it.owner.clone(),
            schedule: it.schedule.clone(),
            files: it.files.clone(),
        }
    }

    /// A single digest of all parts, for the journal and for display.
    #[must_use]
    pub fn digest(&self) -> Digest {
        Digest::of(&self.encode_to_vec())
    }

    /// Lists the parts for the approver. The input comes last, so that truncation hides as little as possible.
    #[must_use]
    pub fn terms(&self, r: &dyn Read, rollout_id: Id) -> Vec<(&'static str, String)> {
        let (count, digest, name) = (self.targets, self.targets_digest, &self.name);
        let mut selector = match self.selection.selector.as_str() {
            _ if self.selection.is_named => "nodes named one by one".to_owned(),
            "" => "all nodes".to_owned(),
            selector => quoted(selector),
        };
        if let Some(teams) = &self.selection.teams {
            selector += &format!(" in the teams {teams}");
        }
        if self.follows {
            selector += ", and every node that matches later";
        }
        let input = match rollouts::input(r, rollout_id) {
            Some(input) => escaped(&String::from_utf8_lossy(&compact(&input))),
            None => format!("deleted with the rollout (sha256 {})", self.input),
        };
        let check = Some(self.pace.check.as_str()).filter(|check| !check.is_empty());
        let mut terms = vec![
            ("capability", self.capability.clone()),
            ("check", check.unwrap_or("none").to_owned()),
            (
                "targets",
                format!("{count}, listed by `palyra rollout results {name}`"),
            ),
            ("targets_sha256", digest.to_string()),
            ("pace", pace_text(&self.pace)),
            ("owner", self.owner.to_string()),
            ("selector", selector),
        ];
        if !self.files.is_empty() {
            terms.push(("files", crate::files::describe(&self.files)));
        }
        terms.push(("input", input));
        // A revision never changes, and its rollout's name is among the terms.
        if let Some(it) =
            rollouts::rollout(r, rollout_id).and_then(|it| crate::deployments::revision_of(r, &it))
        {
            let secrets = it.secrets.iter().map(|it| format!("{}@{}", it.name, it.version));
            terms.push((
                "deployment",
                "the nodes keep this version, with no time limit".to_owned(),
            ));
            terms.push(("secrets", palyra_types::quote_list(secrets)));
            terms.push(("settings", escaped(&it.spec.settings_text(r))));
        }
        terms
    }
}

/// Formats a pace as the options of `palyra rollout start`.
fn pace_text(pace: &Pace) -> String {
    let time = |ms: u64| (ms != 0).then(|| duration(ms));
    let minute = |minute: u32| format!("{:02}:{:02}", minute / 60, minute % 60);
    let waves: Vec<String> = pace.waves.iter().map(ToString::to_string).collect();
    let (per_label, hours) = (pace.per_label.as_ref(), pace.hours.as_ref());
    let options = [
        ("waves", (!waves.is_empty()).then(|| waves.join(","))),
        ("soak", time(pace.soak_ms)),
        ("max-in-flight", Some(pace.max_in_flight.to_string())),
        (
            "per-label",
            per_label.map(|it| format!("{}={}", quoted(&it.key), it.limit)),
        ),
        (
            "window",
            hours.map(|it| format!("{}-{}", minute(it.from), minute(it.to))),
        ),
        ("zone", hours.map(|it| quoted(&it.zone))),
        ("max-failures", pace.max_failures.map(|it| it.to_string())),
        ("until", time(pace.until_ms)),
        ("timeout", time(pace.timeout_ms)),
        ("silence-timeout", time(pace.silence_ms)),
    ];
    let set = options
        .into_iter()
        .filter_map(|(name, value)| Some(format!("--{name} {}", value?)));
    set.collect::<Vec<_>>().join(" ")
}

/// Whether the approval policy requires a second person for a rollout with this many targets. A rollout that follows
/// its selector can grow past any number.
#[must_use]
pub fn rollout_needs_approval(r: &dyn Read, targets: u32, follows: bool) -> bool {
    let limit = policy(r).rollouts_above;
    limit.is_some_and(|limit| follows || i64::from(targets) > i64::from(limit))
}

/// Opens the approval of a rollout whose selection is complete, and returns its id.
pub(crate) fn open_for_rollout(txn: &mut Txn<'_>, it: &Rollout) -> Result<Id, Reject> {
    // The leader completes the selection, but the approval counts against the owner's share.
    let owner = Actor::Operator {
        name: it.owner.operator.clone(),
        fingerprint: Digest::of(b"rollout"),
    };
    forget(txn);
    txn.nested(&owner, |txn| decide::check_room(txn))?;
    let (id, scope) = (
        txn.new_id(&format!("approval {}", it.id)),
        RolloutScope::of(txn, it),
    );
    let noun = if scope.targets == 1 { "node" } else { "nodes" };
    let more = if it.follows { " and later ones" } else { "" };
    let title = format!(
        "{} asks to run {} on {} {noun}{more} (rollout {})",
        it.owner, it.capability, scope.targets, it.name
    );
    let mut summary = format!("rollout {}", it.name);
    let terms = scope.terms(txn, it.id).into_iter();
    summary.extend(terms.map(|(name, value)| format!("; {name}: {value}")));
    let summary = fit(summary, &format!("palyra approval describe {id}"));
    let mut prompt = decide::grant_prompt(title, Risk::High, &summary, false, 0);
    "Allow this rollout".clone_into(&mut prompt.options[0].label);
    // Nobody is waiting at a terminal when a schedule asks, so its request stays open for longer.
    let patience = match it.schedule.is_empty() {
        true => policy(txn).timeout,
        false => limits::GRANT_TTL_MAX,
    };
    let new = Approval {
        id,
        prompt,
        requested_by: owner.to_string(),
        expires_at: it.until_at.min(txn.now + patience),
        rollout: Some(Box::new(scope)),
        teams: it.teams.clone(),
        ..Approval::default()
    };
    decide::open(txn, Subject::Rollout, it.id, new);
    Ok(id)
}

pub(super) fn decide(txn: &mut Txn<'_>, found: Approval, command: &Decide) -> Result<(), Reject> {
    if !command.allow {
        decide::end(txn, found, ApprovalState::Denied, &command.reason);
        return Ok(());
    }
    let is_shown = |it: &Rollout| found.rollout.as_deref() == Some(&RolloutScope::of(txn, it));
    let it = rollouts::rollout(txn, found.subject_id).filter(is_shown);
    let it = it.ok_or_else(|| Reject::new(Code::NoSuchRollout, [&found.subject_id]))?;
    // An operator's tokens and sessions are the same actor as the operator.
    if found.requested_by == txn.actor.to_string() {
        return Err(Reject::new(
            Code::OwnRollout,
            [&it.owner.operator, &it.name, &found.id],
        ));
    }
    // A rotation keeps the deployment's author, although another person has made the change.
    if let (Some(link), Actor::Operator { name, .. }) = (&it.standing, txn.actor)
        && let Some(revision) = crate::deployments::revision(txn, &link.deployment, link.revision)
        && revision.rotated_by.contains(name)
    {
        return Err(Reject::new(Code::OwnRollout, [name, &it.name, &found.id]));
    }
    if command.scope() != Scope::Once {
        return Err(check::invalid(
            "the scope",
            &"the decision covers only this rollout",
        ));
    }
    let allowed = Approval {
        over_at: u64::MAX,
        ..found.clone()
    };
    decide::close(txn, &found, allowed, ApprovalState::Allowed, &command.reason);
    rollouts::on_allowed(txn, it);
    Ok(())
}

/// Stops the rollout of an approval that was just denied or withdrawn, or has expired.
pub(super) fn stop_rollout(txn: &mut Txn<'_>, ended: &Approval, reason: &str) {
    let is_over = |it: Rollout| txn.now >= it.until_at;
    if ended.state() == ApprovalState::Expired
        && rollouts::rollout(txn, ended.subject_id).is_some_and(is_over)
    {
        // Both deadlines have passed. The outcome must not depend on which of them the leader notices first.
        return rollouts::expire_for(txn, ended.subject_id, "its time limit has passed");
    }
    let actor = txn.actor.to_string();
    let by = actor.strip_prefix("operator/").unwrap_or(&actor);
    let colon = if reason.is_empty() { "" } else { ": " };
    let reason = match ended.state() {
        ApprovalState::Expired => "nobody approved it in time".to_owned(),
        _ if reason.starts_with(decide::VOID) => format!("its approver lost the right to decide ({reason})"),
        state => format!("its approval was {} by {by}{colon}{reason}", state.as_str()),
    };
    rollouts::stop_for(txn, ended.subject_id, &reason);
}

/// Withdraws the approval of a rollout that was cancelled, or that ran out of time before it was allowed.
pub(crate) fn on_rollout_stop(txn: &mut Txn<'_>, it: &Rollout) {
    let is_open = |found: &Approval| match found.state() {
        ApprovalState::Pending => true,
        state => state == ApprovalState::Allowed && it.is_cancelled,
    };
    if let Some(found) = it.approval_id.and_then(|id| approval(txn, id)).filter(is_open) {
        let ended = Approval {
            over_at: txn.now,
            ..found.clone()
        };
        let reason = check::cut(format!("rollout {}: {}", it.name, it.reason), limits::REASON_MAX);
        decide::close(txn, &found, ended, ApprovalState::Withdrawn, &reason);
    }
}

/// Keeps the approval of a finished rollout in effect for as long as a retry could use it.
pub(crate) fn on_rollout_end(txn: &mut Txn<'_>, it: &Rollout) {
    let until = if it.state() == State::Succeeded {
        0
    } else {
        it.until_at
    };
    keep_until(txn, it, until.max(txn.now));
}

/// Puts the approval of a finished rollout back in effect for a retry, or rejects a retry that no approval covers.
pub(crate) fn check_rollout_retry(
    txn: &mut Txn<'_>,
    it: &Rollout,
    new_owner: &Principal,
) -> Result<(), Reject> {
    let is_other_owner = *new_owner != it.owner && crate::cluster::has(txn, crate::Feature::CallerRights);
    let cause = match it.approval_id {
        None if rollout_needs_approval(txn, it.counts.total(), it.follows) => {
            "the approval policy now requires a second person for it"
        }
        None => return Ok(()),
        Some(_) if txn.now >= it.until_at => "the time limit that its approver saw has passed",
        Some(_) if is_other_owner => "it was approved for its owner, and a retry would make you the owner",
        Some(_) if keep_until(txn, it, u64::MAX) => return Ok(()),
        Some(_) => "its approval was withdrawn",
    };
    Err(Reject::new(
        Code::RetryNeedsApproval,
        [&it.name, &cause, &it.capability],
    ))
}

/// Sets when the rollout's approval stops being in effect. Returns false if it is not in effect now.
fn keep_until(txn: &mut Txn<'_>, it: &Rollout, over_at: u64) -> bool {
    let is_in_effect = |found: &Approval| found.state() == ApprovalState::Allowed && txn.now < found.over_at;
    let Some(found) = it
        .approval_id
        .and_then(|id| approval(txn, id))
        .filter(is_in_effect)
    else {
        return false;
    };
    put_approval(
        txn,
        Some(&found),
        &Approval {
            over_at,
            ..found.clone()
        },
    );
    true
}
