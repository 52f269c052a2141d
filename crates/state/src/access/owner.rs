//! The owner of a schedule or task, whose rights it acts with after the request that made it.

use super::{Role, active, check_token};
use crate::actor::Actor;
use crate::ids::Fingerprint;
use crate::policy::Principal;
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::txn::Txn;

/// The caller, and its token where that may do less than its operator.
pub(crate) fn caller(txn: &Txn<'_>) -> Result<(Principal, Option<Fingerprint>), Reject> {
    let (Some(who), Actor::Operator { name, fingerprint }) = (Principal::of(txn, txn.actor), txn.actor)
    else {
        return Err(Reject::new(Code::NotAllowed, [txn.actor, &"work in its name"]));
    };
    let is_whole = who.token.is_empty() && active(txn, name)?.role() == who.role();
    Ok((who, (!is_whole).then_some(*fingerprint)))
}

/// Why the owner of what was made at `made_at` could not start work by hand any more.
pub(crate) fn loss_of_rights(
    r: &dyn Read,
    owner: &str,
    token: Option<Fingerprint>,
    made_at: u64,
    now: u64,
) -> Option<&'static str> {
    if !active(r, owner).is_ok_and(|owner| owner.role() >= Role::Operator && owner.created_at <= made_at) {
        return Some("its owner was removed, or has lost the role");
    }
    check_token(r, token?, owner, now)
        .is_err()
        .then_some("the token that made it has ended")
}
