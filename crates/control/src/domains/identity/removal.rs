//! Handlers that remove an operator, preview that, and transfer an operator's automation.

use palyra_proto::access::v1 as wire;
use palyra_state::access::{self, OperatorStatus, RemoveOperator, TransferAutomation};
use palyra_state::policy::Principal;
use palyra_state::rights::{Kind, Rights, Stopped, StoppedRecord, Transfer};
use palyra_state::{Command, Feature, Fingerprint, Id, Read, Reply, rollouts, schedules};

use super::access::stopped_info;
use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::limits::ENFORCE_WAIT;
use crate::base::selector::name_of;
use crate::components::evaluator::Evaluator;
use crate::control::Control;
use crate::domains::work::policy::enforce::judge_schedule;
use crate::domains::work::rollouts::rights::denial_of_continuation;

/// The maximum number of warnings about the access policy.
const WARNINGS: usize = 10;

fn removal(name: &str, reason: String, to: &str, changed_since: u64) -> Result<RemoveOperator, Error> {
    let to = name_of(to);
    if to.is_empty() && changed_since != 0 {
        let next = "add --transfer-to NAME; without it, everything stops";
        return Err(Error::invalid(
            "changed_since_ms",
            "it has no effect without a transfer",
            next,
        ));
    }
    Ok(RemoveOperator {
        name: name.to_owned(),
        reason,
        transfer: (!to.is_empty()).then_some(Transfer { to, changed_since }),
    })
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
        )?;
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
        let command = removal(&request.name, String::new(), &request.transfer_to, since)?;
        let to = command.transfer.clone().unwrap_or_default().to;
        let outcome = self.preview_outcome(caller, command.into()).await?;
        let mut warnings = added_since(&self.replica().view(), &request.name, since);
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

    /// Warns if the new owner expires, and of the records that the access policy would deny to them.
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
            expiry.into_iter().chain(denials.take(WARNINGS)).collect()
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
            let schedule = schedules::schedule(view, &record.id)?;
            let denial = judge_schedule(schedule, view, evaluator, owner.clone())
                .filter(|decision| !decision.allowed)?;
            (format!("schedule {}", record.id), denial.reason)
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
            "{name} has added the operator {added} since then, who stays; to remove them: \
             palyra operator remove {added}"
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
