//! Handlers that remove an operator, preview that, and transfer an operator's automation.

use palyra_proto::access::v1 as wire;
use palyra_state::access::{self, OperatorStatus, RemoveOperator, TransferAutomation};
use palyra_state::policy::Principal;
use palyra_state::rights::{Kind, Rights, Stopped, StoppedRecord, Transfer};
use palyra_state::rollouts::{self, Rollout, TargetState};
use palyra_state::{Code, Command, Feature, Fingerprint, Id, Read, Reject, Reply, bundles};

use super::access::stopped_info;
use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::limits::ENFORCE_WAIT;
use crate::base::selector::name_of;
use crate::components::evaluator::Evaluator;
use crate::control::Control;
use crate::domains::work::rollouts::rights::{decide, denial_of_continuation};
use crate::domains::work::rollouts::selection::selected;
use crate::extras;

/// The maximum number of warnings about the access policy.
const WARNINGS: usize = 10;

fn removal(name: &str, reason: String, to: &str, changed_since: u64) -> RemoveOperator {
    let to = name_of(to);
    RemoveOperator {
        name: name.to_owned(),
        reason,
        transfer: (!to.is_empty() || changed_since != 0).then_some(Transfer { to, changed_since }),
    }
}

fn outcome_of(reply: Reply) -> Stopped {
    match reply {
        Reply::Stopped(outcome) => outcome,
        _ => Stopped::default(),
    }
}

fn transferred_info(outcome: &Stopped) -> Vec<wire::StoppedRecord> {
    let info = |record| wire::StoppedRecord {
        outcome: "transferred".to_owned(),
        ..stopped_info(record)
    };
    outcome.transferred.iter().map(info).collect()
}

impl Control {
    /// Removes an operator, and waits up to ten seconds for all replicas to close its connections.
    ///
    /// The state machine rejects an unknown operator and the last admin.
    pub async fn remove_operator(
        &self,
        caller: &Caller,
        request: wire::RemoveOperatorRequest,
    ) -> Result<wire::RemoveOperatorResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let name = request.name.as_str();
        let command = removal(
            name,
            request.reason,
            &request.transfer_to,
            request.changed_since_ms,
        );
        self.check_authors(caller, command.clone().into(), &request.transfer_to)
            .await?;
        let written = self.propose(request_id, caller.actor(), command).await?;
        // Do not wait when operators remove themselves: this call uses one of the connections to be closed.
        if !matches!(caller, Caller::Operator { name: own, .. } if own == name) {
            let (_, pending) = self.enforce_everywhere(written.index, name, ENFORCE_WAIT).await;
            if !pending.is_empty() {
                tracing::warn!(
                    operator = name,
                    ?pending,
                    "not every replica has closed the operator's connections"
                );
            }
        }
        Ok(wire::RemoveOperatorResponse {
            write: Some(written.info),
            ..self.removal_response(&outcome_of(written.reply))
        })
    }

    /// Returns what [`Control::remove_operator`] would do now. Fails as that would.
    pub async fn preview_removal(
        &self,
        caller: &Caller,
        request: wire::PreviewRemovalRequest,
    ) -> Result<wire::RemoveOperatorResponse, Error> {
        let since = request.changed_since_ms;
        let command = removal(&request.name, String::new(), &request.transfer_to, since);
        let to = command.transfer.clone().unwrap_or_default().to;
        self.check_authors(caller, command.clone().into(), &to).await?;
        let outcome = self.preview_outcome(caller, command.into()).await?;
        let mut warnings = added_since(&self.replica().view(), &request.name, since);
        warnings.extend(pushed_since(&self.replica().view(), &request.name, since));
        warnings.extend(ending_tokens(
            &self.replica().view(),
            &request.name,
            self.replica().log_ms(),
        ));
        warnings.extend(self.owner_warnings(to, outcome.transferred.clone()).await);
        Ok(wire::RemoveOperatorResponse {
            warnings,
            ..self.removal_response(&outcome)
        })
    }

    /// Hands an operator's automation to another operator.
    pub async fn transfer_automation(
        &self,
        caller: &Caller,
        request: wire::TransferAutomationRequest,
    ) -> Result<wire::TransferAutomationResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let to = name_of(&request.to);
        let command = TransferAutomation {
            name: name_of(&request.name),
            transfer: Transfer {
                to: to.clone(),
                changed_since: 0,
            },
        };
        self.check_authors(caller, command.clone().into(), &to).await?;
        let mut response = wire::TransferAutomationResponse::default();
        let outcome = if request.dry_run {
            let outcome = self.preview_outcome(caller, command.into()).await?;
            response.warnings = self.owner_warnings(to, outcome.transferred.clone()).await;
            outcome
        } else {
            let written = self.propose(request_id, caller.actor(), command).await?;
            response.write = Some(written.info);
            outcome_of(written.reply)
        };
        response.transferred = transferred_info(&outcome);
        response.transferred_count = outcome.transferred_count;
        Ok(response)
    }

    /// Refuses a transfer to `owner` that would bring work to a machine on which the policy denies its author.
    async fn check_authors(&self, caller: &Caller, command: Command, owner: &str) -> Result<(), Error> {
        let owner = name_of(owner);
        if owner.is_empty() {
            return Ok(());
        }
        // The command reports its own refusal, or is the retry of one that has succeeded.
        let records = match self.preview_outcome(caller, command).await {
            Ok(outcome) => outcome.transferred,
            Err(Error::Rejected(_)) => return Ok(()),
            Err(error) => return Err(error),
        };
        let checked = self.evaluate(move |view, evaluator| {
            let owner = Rights::of(view, &owner, Fingerprint::ZERO).principal(view);
            let mut judged = records.iter().filter(|_| evaluator.in_force());
            judged.try_for_each(|record| check_author(view, evaluator, &owner, record))
        });
        Ok(checked.await?)
    }

    async fn preview_outcome(&self, caller: &Caller, command: Command) -> Result<Stopped, Error> {
        self.handle().require_level(&command).await?;
        let (view, _) = self.read(None).await?;
        let handle = self.handle();
        let caller = caller.clone();
        // It stops every job of the operator in memory, which may take a while.
        let previewed = self
            .lists()
            .in_turn(move || handle.preview(&view, &caller, command));
        Ok(outcome_of(previewed.await?))
    }

    fn removal_response(&self, outcome: &Stopped) -> wire::RemoveOperatorResponse {
        wire::RemoveOperatorResponse {
            stopped: outcome.records.iter().map(stopped_info).collect(),
            stopped_count: self
                .replica()
                .has(Feature::RecordOrigins)
                .then_some(outcome.count),
            transferred: transferred_info(outcome),
            transferred_count: outcome.transferred_count,
            ..wire::RemoveOperatorResponse::default()
        }
    }

    /// Warns if the new owner expires, and of the records that are paused or that the policy denies to them.
    async fn owner_warnings(&self, owner: String, records: Vec<StoppedRecord>) -> Vec<String> {
        if records.is_empty() {
            return Vec::new();
        }
        let warnings = self.evaluate(move |view, evaluator| {
            let rights = Rights::of(view, &owner, Fingerprint::ZERO);
            let expiry = rights.ends_at().map(|_| {
                format!("{owner} expires, and these records then stop; see: palyra operator describe {owner}")
            });
            let owner = rights.principal(view);
            let judged = records.iter().filter(|_| evaluator.in_force());
            let denials = judged.filter_map(|record| policy_warning(view, evaluator, &owner, record));
            let pauses = records.iter().filter_map(|record| pause_warning(view, record));
            let of_records = denials.take(WARNINGS).chain(pauses.take(WARNINGS));
            expiry.into_iter().chain(of_records).collect()
        });
        warnings.await
    }
}

fn policy_warning(
    view: &dyn Read,
    evaluator: &Evaluator,
    owner: &Principal,
    record: &StoppedRecord,
) -> Option<String> {
    let (what, reason) = match record.kind() {
        Kind::Rollout => {
            let rollout = rollouts::rollout(view, Id::parse(&record.id)?)?;
            let (_, decision) = denial_of_continuation(view, evaluator, (&rollout, owner), true)?;
            (format!("rollout {}", rollout.name), decision.reason())
        }
        Kind::Schedule => {
            let (_, reason) = extras::schedule_denial(view, evaluator, &record.id, Some(owner))?;
            (format!("schedule {}", record.id), reason)
        }
        _ => return None,
    };
    Some(format!(
        "the access policy will block the {what}, because it denies {owner} ({reason}); add a rule for {owner}"
    ))
}

/// Warns of the operators that somebody has added since a time. Removing that person does not remove them.
fn added_since(view: &dyn Read, name: &str, since: u64) -> Vec<String> {
    let author = format!("operator/{name}");
    let mut added = access::operators(view);
    added.retain(|operator| {
        let is_recent = since != 0 && operator.created_at >= since;
        is_recent && operator.created_by == author && operator.status() == OperatorStatus::Active
    });
    let warning = |operator: &access::Operator| {
        let added = &operator.name;
        format!(
            "{name} has added the operator {added} since then, who stays; remove them too, with --changed-since"
        )
    };
    added.iter().map(warning).collect()
}

/// Warns of an operator's lasting tokens. Programs may depend on them, and a token cannot be transferred.
fn ending_tokens(view: &dyn Read, name: &str, now: u64) -> Option<String> {
    let mut tokens = access::tokens(view, Some(name));
    tokens.retain(|(_, token)| token.is_lasting() && token.expires_at > now);
    let names = Vec::from_iter(tokens.into_iter().map(|(_, token)| token.name));
    (!names.is_empty()).then(|| {
        format!(
            "the programs that use these tokens of {name} need new ones: {}",
            names.join(", ")
        )
    })
}

/// Refuses a record that the policy denies to its present owner on a machine where it allows the new one.
fn check_author(
    view: &dyn Read,
    evaluator: &Evaluator,
    owner: &Principal,
    record: &StoppedRecord,
) -> Result<(), Reject> {
    let refusal = |what: String, author: &Principal, place: &str| {
        let cause = format!(
            "the access policy denies its author {author} {place}, so check it and set it again yourself first"
        );
        Err(Reject::new(Code::TransferRefused, [&what, owner, &cause]))
    };
    if let Some(rollout) = rollout_of(view, record) {
        let denial_for =
            |who, id| decide(view, evaluator, &rollout, who, id).filter(|(_, decision)| !decision.allowed);
        for (id, _) in selected(view, &rollouts::selection(view, rollout.id)) {
            let has_it = rollouts::target(view, rollout.id, id)
                .is_some_and(|target| target.state() == TargetState::Succeeded);
            if !has_it
                && let Some((node, _)) = denial_for(&rollout.owner, id)
                && denial_for(owner, id).is_none()
            {
                return refusal(
                    format!("rollout {}", rollout.name),
                    &rollout.owner,
                    &format!("on {}", node.name),
                );
            }
        }
    } else if record.kind() == Kind::Schedule
        && let Some((author, _)) = extras::schedule_denial(view, evaluator, &record.id, None)
        && extras::schedule_denial(view, evaluator, &record.id, Some(owner)).is_none()
    {
        return refusal(format!("schedule {}", record.id), &author, "its work");
    }
    Ok(())
}

fn rollout_of(view: &dyn Read, record: &StoppedRecord) -> Option<Rollout> {
    if record.kind() != Kind::Rollout {
        return None;
    }
    let id = Id::parse(&record.id)?;
    rollouts::rollout(view, id)
}

/// Warns of a transferred record that is paused. A thief may have paused it.
fn pause_warning(view: &dyn Read, record: &StoppedRecord) -> Option<String> {
    let (what, reason) = match record.kind() {
        Kind::Rollout => {
            let rollout =
                rollout_of(view, record).filter(|rollout| rollout.state() == rollouts::State::Paused)?;
            (format!("rollout {}", rollout.name), rollout.reason)
        }
        kind => (
            format!("{} {}", kind.as_str(), record.id),
            extras::pause_reason(view, kind, &record.id)?,
        ),
    };
    (!reason.is_empty()).then(|| format!("the {what} is paused ({reason}), and stays so until you resume it"))
}

/// Warns of the versions of bundles that somebody has pushed since a time. Removing that person does not remove them.
fn pushed_since(view: &dyn Read, name: &str, since: u64) -> Option<String> {
    if since == 0 {
        return None;
    }
    let names = bundles::names(view).into_iter();
    let versions = names.flat_map(|bundle| bundles::versions(view, &bundle));
    let recent = versions.filter(|version| version.pushed_by == name && version.pushed_at >= since);
    let labels = Vec::from_iter(recent.map(|version| version.content.label()));
    (!labels.is_empty()).then(|| {
        format!(
            "{name} has pushed {} since then; to remove a version: palyra bundle rm NAME@VERSION",
            labels.join(", ")
        )
    })
}
