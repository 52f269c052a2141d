//! Screens a command before it is proposed, by applying it to a view and discarding the writes.
//!
//! This keeps oversized, invalid and over-limit requests out of the log, using only the rules of `apply`. A refusal is
//! confirmed with a read barrier, so a lagging replica refuses nothing that the leader would accept. A duplicate
//! request gets its original response. Revocations and removals are never rate limited.

use palyra_proto::common::v1::WriteInfo;
use palyra_state::access::Role;
use palyra_state::rights::Rights;
use palyra_state::{Actor, Applied, Class, Code, Envelope, Position, Read, Reject, Row, shares};

use super::{Control, Receipt, Written};
use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::error::limit::LimitRefusal;
use crate::components::pools::{Holder, Pools, Write};

/// The size up to which frequent commands (jobs, and commands from nodes and replicas) are proposed without a dry run.
const UNCHECKED_BYTES: usize = 16 * 1024;
/// The maximum size of a command that is written to the Raft log even though it will be rejected.
const REFUSED_BYTES: usize = 1024;
/// The commands that skip the dry run because they are large and frequent, and a replica has checked their parts.
const BATCHES: [&str; 5] = [
    "leases.renew",
    "memory.store_vectors",
    "rollouts.enlist",
    "rollouts.release",
    "rollouts.report",
];
/// The commands that a replica proposes for a caller who has no credential yet.
const SIGN_INS: [&str; 2] = ["access.company_sign_in", "access.pipeline_sign_in"];
/// Domains whose commands are exempt from the write rate limit, because quotas and the job rate limit cover them.
const WORK: [&str; 6] = ["dispatch", "leases", "approvals", "models", "tasks", "blobs"];

impl Control {
    pub(crate) fn pools(&self) -> &Pools {
        &self.inner.pools
    }

    /// Returns the principal that a caller's permits and writes count against.
    pub(crate) fn holder_of(&self, caller: &Caller) -> Holder {
        self.replica().look(|state| Holder::of(state, caller))
    }

    /// Returns the principal whose limits a command from this actor counts against.
    pub(crate) fn holder_of_actor(&self, actor: &Actor) -> Holder {
        let Actor::Operator { name, fingerprint } = actor else {
            return Holder::other(actor);
        };
        let holder =
            |state: &dyn Read| Holder::of(state, &Caller::of(&Rights::of(state, name, *fingerprint)));
        self.replica().look(holder)
    }

    /// Whether the command needs a dry run ([`Control::screen`]) before it is proposed.
    pub(super) fn needs_screening(&self, envelope: &Envelope) -> bool {
        let (name, is_large) = (
            envelope.command.name(),
            envelope.command.encoded_len() > UNCHECKED_BYTES,
        );
        match &envelope.actor {
            Actor::Operator { .. } if name == "dispatch.submit" && !is_large => {
                let holder = self.holder_of_actor(&envelope.actor);
                self.pools().was_refused_lately(&holder, self.replica().log_ms())
            }
            Actor::Operator { .. } => true,
            _ => SIGN_INS.contains(&name) || (is_large && !BATCHES.contains(&name)),
        }
    }

    /// Refuses a command that must not enter the log, or returns the original response to a duplicate request.
    pub(super) async fn screen(&self, envelope: &Envelope) -> Result<Option<Written>, Error> {
        let (mut index, mut tried) = self.dry_run(envelope);
        if tried.reply.is_err() || tried.duplicate {
            self.barrier().await?;
            (index, tried) = self.dry_run(envelope);
        }
        match tried.reply {
            // `apply` does not validate duplicates, so limit them, or a reused request id could put any bytes in the
            // log.
            Ok(_) if tried.duplicate && self.may_log_in_vain(envelope) => Ok(None),
            Ok(reply) if tried.duplicate => Ok(Some(Written {
                index,
                reply,
                info: WriteInfo {
                    index,
                    served_by: self.replica_id(),
                    duplicate: true,
                    unchanged: false,
                    ..WriteInfo::default()
                },
                receipt: Receipt {
                    index,
                    request_id: envelope.request_id,
                },
            })),
            Ok(_) => self.pace_write(envelope, &tried.rows).map(|()| None),
            Err(reject) if !tried.duplicate && self.may_log_refusal(envelope, &reject) => Ok(None),
            Err(reject) => {
                if limit_of(&reject).is_none() {
                    self.pools().count_refusal("other");
                }
                Err(self.refused(&envelope.actor, reject))
            }
        }
    }

    /// Records a rejection, from screening or from the log, and converts it to an error.
    pub(crate) fn refused(&self, actor: &Actor, reject: Reject) -> Error {
        if let Some(limit) = limit_of(&reject) {
            self.pools().count_refusal(limit);
        }
        if matches!(actor, Actor::Operator { .. }) {
            self.pools()
                .note_refused(&self.holder_of_actor(actor), self.replica().log_ms());
        }
        let named =
            |state: &dyn palyra_state::Read| reject.clone().naming_credential(state, actor.credential());
        self.replica().look(named).into()
    }

    /// Applies the command to a new view as the next entry. Returns the view's index and the outcome.
    pub(crate) fn dry_run(&self, envelope: &Envelope) -> (u64, Applied) {
        let view = self.replica().view();
        let next = Position {
            term: 0,
            index: view.index() + 1,
        };
        (
            view.index(),
            palyra_state::dry_run(&view, next, self.now_ms(&view), envelope),
        )
    }

    /// Whether to propose a command that failed its dry run. A state-dependent rejection is final only once it is in
    /// the Raft log, because an earlier attempt of the same request may still reach the leader.
    fn may_log_refusal(&self, envelope: &Envelope, reject: &Reject) -> bool {
        reject.class() != Class::Invalid
            && limit_of(reject).is_none()
            && envelope.command.name() != "models.reserve"
            && self.may_log_in_vain(envelope)
    }

    /// Whether the caller may add a no-op entry to the Raft log. Such entries are rate limited, and denied to viewers.
    fn may_log_in_vain(&self, envelope: &Envelope) -> bool {
        let (holder, now) = (self.holder_of_actor(&envelope.actor), self.replica().log_ms());
        let has_budget = |rate| self.pools().pace(&holder, Write::Refused, rate, now).is_ok();
        holder.role > Role::Viewer
            && envelope.command.encoded_len() <= REFUSED_BYTES
            && Write::Refused.default_rate(holder.role).is_none_or(has_budget)
    }

    /// Counts a write against the caller's rate limit. `rows` are the journal rows that it would produce.
    fn pace_write(&self, envelope: &Envelope, rows: &[Row]) -> Result<(), Error> {
        let name = envelope.command.name();
        let Some(write) = kind_of_write(name, rows) else {
            return Ok(());
        };
        let holder = match (&envelope.actor, rows.last()) {
            (Actor::Operator { .. }, _) => self.holder_of_actor(&envelope.actor),
            (_, Some(row)) if row.action == "access.session_opened" => Holder::other(&row.subject),
            _ => return Ok(()),
        };
        let Some(rate) = self.replica().look(|state| rate_of(state, &holder, write)) else {
            return Ok(());
        };
        // A configuration counts as the changes in it, which each have a row before its own.
        let count = if name == "config.apply" {
            rows.len().max(2) - 1
        } else {
            1
        };
        // The bucket never holds more than `rate.count`, so waiting would not help.
        if count > 1 && count > rate.count as usize {
            self.pools().count_refusal("write_rate");
            let what = format!("changes, {holder} has a rate limit of {rate}");
            return Err(Reject::new(Code::PlanTooLarge, [&count, &what, &rate.count]).into());
        }
        self.pools()
            .pace_many(&holder, write, rate, self.replica().log_ms(), count)
            .map_err(|wait_ms| {
                self.pools().count_refusal("write_rate");
                let setting = if write == Write::Credential {
                    "credentials"
                } else {
                    "changes"
                };
                LimitRefusal::WriteRate {
                    holder: holder.to_string(),
                    setting,
                    rate,
                    wait_ms,
                }
                .into()
            })
    }
}

/// Returns the metric label for a rejection caused by a quota or by the job rate limit.
fn limit_of(reject: &Reject) -> Option<&'static str> {
    match reject.kind() {
        Code::JobRateExceeded => Some("job_rate"),
        Code::ShareFull | Code::MemoryFull | Code::TooManyChildTokens => Some("share"),
        Code::BlobShareFull | Code::BlobQuotaFull => Some("share"),
        _ => None,
    }
}

/// Returns the rate limit that applies to a command. Deletions have none, because creations already bound them.
fn kind_of_write(command: &str, rows: &[Row]) -> Option<Write> {
    let (domain, verb) = command.split_once('.')?;
    match verb {
        "create_token" | "company_sign_in" | "pipeline_sign_in" | "renew_operator_certificate" => {
            Some(Write::Credential)
        }
        // An admin who has reached a limit must still be able to raise it.
        "set_limit" => None,
        // A limit would count as a pause of the cluster. These writes do not grow the state.
        "record_drill" if rows.is_empty() => None,
        _ if verb.starts_with("revoke") || verb.starts_with("remove") => None,
        // A grant counts as an audited change only if it opens a new approval request. Otherwise it is ordinary work.
        "create_grant" if rows.iter().any(|row| row.action == "approval.opened") => Some(Write::Change),
        // Single memory items are ordinary work, and have a quota. Deleting a scope is an audited change.
        "remember" | "forget" if rows.iter().all(|row| row.action != "memory.cleared") => None,
        _ if WORK.contains(&domain) => None,
        _ => Some(Write::Change),
    }
}

fn rate_of(state: &dyn Read, holder: &Holder, write: Write) -> Option<shares::Rate> {
    let pick = |limit: &shares::Limit| {
        if write == Write::Credential {
            limit.credentials
        } else {
            limit.changes
        }
    };
    let set = shares::limits_in_force(state)
        .setting(&holder.name, pick)
        .map(|(_, rate)| rate);
    set.or_else(|| write.default_rate(holder.role))
}
