//! Authorisation of commands. It is decided at the entry's position in the log, so an earlier revocation always wins.

use palyra_types::rights::Permission;
use palyra_types::rights::permissions::{ISSUE, OWN};

use crate::access;
use crate::actor::Actor;
use crate::command::Envelope;
use crate::identity;
use crate::ids::Id;
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::rights::{self, Rights};

/// Which actors may issue a command.
pub(crate) enum Need {
    /// Only the system.
    System,
    /// The system or a replica.
    Replica,
    /// The system, a replica, or an operator with this permission.
    ReplicaOr(Permission<'static>),
    /// An operator with this permission.
    Right(Permission<'static>),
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
        (Need::Right(permission) | Need::ReplicaOr(permission), Actor::Operator { name, fingerprint }) => {
            may_operator(r, &Rights::of(r, name, *fingerprint), permission, envelope)
        }
        // Refuse tokens, because a token that could obtain a certificate would bypass its own expiry and role.
        (Need::Certificate(_), Actor::Operator { fingerprint, .. }) if access::is_token_key(*fingerprint) => {
            refused()
        }
        (Need::Certificate(own), Actor::Operator { name, fingerprint }) => {
            let permission = if own == *name { OWN } else { ISSUE };
            may_operator(r, &Rights::of(r, name, *fingerprint), permission, envelope)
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

/// Checks the right in the command's row, then that right on the command's objects, and then their teams.
fn may_operator(
    r: &dyn Read,
    rights: &Rights,
    permission: Permission<'_>,
    envelope: &Envelope,
) -> Result<(), Reject> {
    rights::decide(r, rights, permission)?;
    // Deliberate bug for the fault harness: a right that is limited to one object applies to all.
    if rights.has_list() && !palyra_fault::planted("rights-objects-ignored") {
        rights::check_command(r, rights, &envelope.command)?;
    }
    crate::teams::admit(r, rights, &envelope.command)
}
