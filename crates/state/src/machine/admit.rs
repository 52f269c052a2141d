//! Authorisation of commands. It is decided at the entry's position in the log, so an earlier revocation always wins.

use crate::access::{self, Role};
use crate::actor::Actor;
use crate::command::Envelope;
use crate::identity;
use crate::ids::{Fingerprint, Id};
use crate::read::Read;
use crate::reject::{Code, Reject};

/// Which actors may issue a command.
pub(crate) enum Need {
    /// Only the system.
    System,
    /// The system or a replica.
    Replica,
    /// The system, a replica, or an operator with this role.
    ReplicaOr(Role),
    /// An operator with this role.
    Role(Role),
    /// An admin with a certificate, or with a token that may issue credentials. Used for effects that outlive a token.
    Issuer,
    /// An operator with this role, unless its token or session may not decide approvals.
    Approver(Role),
    /// Only the node with this device id.
    Node(Id),
    /// This node, the system, or a replica.
    NodeOrReplica(Id),
    /// Any node. The domain checks that the record belongs to that node.
    AnyNode,
    /// A replica, or an anonymous client of its enrol listener.
    Enrol,
    /// The named operator or an admin, using a certificate and not a token.
    Certificate(String),
}

/// Checks that the actor is valid and authorised for the command. Returns whether this is its certificate's first use.
pub(crate) fn admit(r: &dyn Read, now: u64, envelope: &Envelope) -> Result<bool, Reject> {
    let first_use = identity::is_valid(r, &envelope.actor, now)?;
    may(r, envelope)?;
    Ok(first_use)
}

/// Checks that an authenticated actor is authorised for the command.
pub(crate) fn may(r: &dyn Read, envelope: &Envelope) -> Result<(), Reject> {
    is_kind_for(r, envelope)?;
    crate::teams::admit(r, &envelope.actor, &envelope.command)
}

/// Checks the actor's kind and role against the command's row in the table.
fn is_kind_for(r: &dyn Read, envelope: &Envelope) -> Result<(), Reject> {
    let actor = &envelope.actor;
    let refused = || Err(Reject::new(Code::NotAllowed, [actor, &envelope.command.name()]));
    match (envelope.command.need(), actor) {
        (Need::System, Actor::System)
        | (
            Need::Replica | Need::ReplicaOr(_) | Need::NodeOrReplica(_),
            Actor::System | Actor::Replica { .. },
        )
        | (Need::Enrol, Actor::Replica { .. } | Actor::Anonymous { .. })
        | (Need::AnyNode, Actor::Node { .. }) => Ok(()),
        (Need::Role(role) | Need::ReplicaOr(role), Actor::Operator { name, fingerprint }) => {
            has_role(r, name, *fingerprint, role)
        }
        (Need::Issuer, Actor::Operator { name, fingerprint }) => {
            has_role(r, name, *fingerprint, Role::Admin)?;
            access::check_issuer(r, *fingerprint)
        }
        (Need::Approver(role), Actor::Operator { name, fingerprint }) => {
            has_role(r, name, *fingerprint, role)?;
            match access::token(r, *fingerprint).filter(|token| token.no_approve) {
                Some(token) => Err(Reject::new(Code::TokenCannotApprove, [&token.name])),
                None => Ok(()),
            }
        }
        // Refuse tokens, because a token that could obtain a certificate would bypass its own expiry and role.
        (Need::Certificate(_), Actor::Operator { fingerprint, .. }) if access::is_token_key(*fingerprint) => {
            refused()
        }
        (Need::Certificate(own), Actor::Operator { name, fingerprint }) => {
            if own == *name {
                Ok(())
            } else {
                has_role(r, name, *fingerprint, Role::Admin)
            }
        }
        (Need::Node(own) | Need::NodeOrReplica(own), Actor::Node { device_id, .. }) => {
            if own == *device_id {
                Ok(())
            } else {
                Err(Reject::new(Code::NotYours, [actor, &own]))
            }
        }
        _ => refused(),
    }
}

pub(crate) fn has_role(r: &dyn Read, name: &str, shown: Fingerprint, needed: Role) -> Result<(), Reject> {
    let role = access::operator(r, name).map_or(Role::Viewer, |operator| operator.role());
    let role = access::role_with(r, role, shown);
    if role >= needed {
        return Ok(());
    }
    Err(Reject::new(
        Code::RoleTooLow,
        [&name, &role.as_str(), &needed.as_str()],
    ))
}
