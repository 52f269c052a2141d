//! The check before a proposal: the command is applied to a view, and its writes are thrown away.
//!
//! This keeps oversized and invalid requests, and those over a share or a rate, out of the log, with the rules of apply
//! itself and none of its own. Invariants: a view refuses only after a read barrier, so a lagging replica refuses
//! nothing that the leader would accept; a request that was already decided gets its first answer; revoking and
//! removing are never paced.

use palyra_proto::common::v1::WriteInfo;
use palyra_state::access::{self, Role};
use palyra_state::{Actor, Applied, Class, Code, Envelope, Position, Read, Reject, Row, shares};

use super::{Control, Receipt, Written};
use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::error::limit::LimitRefusal;
use crate::components::pools::{Holder, Pools, Write};

/// Jobs, and commands of nodes and replicas, up to this size are proposed unchecked: they are the frequent ones.
const UNCHECKED_BYTES: usize = 16 * 1024;
/// A refused command above this size never enters the log.
const REFUSED_BYTES: usize = 1024;
/// Domains whose commands are work. Shares and the rate of jobs limit them, not the pace of writes.
const WORK: [&str; 5] = ["dispatch", "leases", "approvals", "models", "tasks"];

impl Control {
    pub(crate) fn pools(&self) -> &Pools {
        &self.inner.pools
    }

    /// Whom a caller's permits and writes count towards.
    pub(crate) fn holder_of(&self, caller: &Caller) -> Holder {
        self.replica().look(|state| Holder::of(state, caller))
    }

    /// [`Control::holder_of`] for the actor of a command.
    pub(crate) fn holder_of_actor(&self, actor: &Actor) -> Holder {
        let Actor::Operator { name, fingerprint } = actor else {
            return Holder::other(actor);
        };
        self.replica().look(|state| {
            let role = access::operator(state, name).map_or(Role::Viewer, |operator| operator.role());
            let caller = Caller::Operator {
                name: name.clone(),
                role: access::role_with(state, role, *fingerprint),
                fingerprint: *fingerprint,
            };
            Holder::of(state, &caller)
        })
    }

    /// Whether [`Control::screen`] has to see this command.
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
            // A batch of renewals is large, frequent, and never refused as a whole.
            _ => name == "access.company_sign_in" || (is_large && name != "leases.renew"),
        }
    }

    /// Refuses a command that must not enter the log, or returns the first answer to a request that is repeated.
    pub(super) async fn screen(&self, envelope: &Envelope) -> Result<Option<Written>, Error> {
        let (mut index, mut tried) = self.dry_run(envelope);
        if tried.reply.is_err() || tried.duplicate {
            self.barrier().await?;
            (index, tried) = self.dry_run(envelope);
        }
        match tried.reply {
            // Apply does not look at the fields of a repeated request, so any bytes could enter the log under its id.
            Ok(_) if tried.duplicate && self.may_log_in_vain(envelope) => Ok(None),
            Ok(reply) if tried.duplicate => Ok(Some(Written {
                index,
                reply,
                info: WriteInfo {
                    index,
                    served_by: self.replica_id(),
                    duplicate: true,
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

    /// Notes a refusal, from a view or from the log.
    pub(super) fn refused(&self, actor: &Actor, reject: Reject) -> Error {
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

    /// The index of a fresh view, and what the command would do as the next entry.
    fn dry_run(&self, envelope: &Envelope) -> (u64, Applied) {
        let view = self.replica().view();
        let next = Position {
            term: 0,
            index: view.index() + 1,
        };
        (
            view.index(),
            palyra_state::apply(&view, next, self.now_ms(&view), envelope, &[]),
        )
    }

    /// Whether a refused command is proposed all the same. A refusal that depends on the state is final only when the
    /// log remembers it: an earlier attempt of the same request may still be on its way to the leader.
    fn may_log_refusal(&self, envelope: &Envelope, reject: &Reject) -> bool {
        reject.class() != Class::Invalid
            && limit_of(reject).is_none()
            && envelope.command.name() != "models.reserve"
            && self.may_log_in_vain(envelope)
    }

    /// Counts an entry that will change nothing against the caller's budget for those. A viewer has none.
    fn may_log_in_vain(&self, envelope: &Envelope) -> bool {
        let (holder, now) = (self.holder_of_actor(&envelope.actor), self.replica().log_ms());
        let has_budget = |rate| self.pools().pace(&holder, Write::Refused, rate, now).is_ok();
        holder.role > Role::Viewer
            && envelope.command.encoded_len() <= REFUSED_BYTES
            && Write::Refused.default_rate(holder.role).is_none_or(has_budget)
    }

    /// Counts a write that would be accepted with these rows.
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
        self.pools()
            .pace(&holder, write, rate, self.replica().log_ms())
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

/// The metric's label for a refusal by a share or by the rate of jobs.
fn limit_of(reject: &Reject) -> Option<&'static str> {
    match reject.kind() {
        Code::JobRateExceeded => Some("job_rate"),
        Code::ShareFull | Code::TooManyChildTokens => Some("share"),
        _ => None,
    }
}

/// The rate that a command counts towards. A command that ends something is bounded by those that created it.
fn kind_of_write(command: &str, rows: &[Row]) -> Option<Write> {
    let (domain, verb) = command.split_once('.')?;
    match verb {
        "create_token" | "company_sign_in" | "renew_operator_certificate" => Some(Write::Credential),
        // An admin must be able to lift a limit that it has reached.
        "set_limit" => None,
        _ if verb.starts_with("revoke") || verb.starts_with("remove") => None,
        // A grant that an earlier decision covers is work; one that asks a person is audited.
        "create_grant" if rows.iter().any(|row| row.action == "approval.opened") => Some(Write::Change),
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
