//! The owner of a schedule or task, whose rights it acts with after the request that made it.

use super::{Role, active, check_token, role_with, token};
use crate::actor::Actor;
use crate::ids::Fingerprint;
use crate::policy::Principal;
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::txn::Txn;

/// The cause that [`loss_of_rights`] gives for a token that has expired, signed out or been revoked.
pub(crate) const TOKEN_ENDED: &str = "the token that made it has ended";

/// Stands in for the token of a schedule or task that an admin made in a session with the role operator. It keeps the
/// lower role and never expires. It is neither the key of a token nor the hash of a known certificate.
pub(crate) fn operator_role_only() -> Fingerprint {
    Fingerprint::from_bytes([1; 32])
}

/// The credential whose rights and lifetime bind the caller's work. Work made in a browser outlives the session.
fn binding(r: &dyn Read, who: &Principal, shown: Fingerprint) -> Fingerprint {
    if who.token.is_empty() {
        return operator_role_only();
    }
    let parent = |key: &Fingerprint| token(r, *key).filter(super::Token::is_browser)?.parent;
    let sessions = std::iter::successors(Some(shown), parent).take(crate::limits::TOKEN_CHAIN);
    let has_same_role = |key: &Fingerprint| role_with(r, Role::Admin, *key) == who.role();
    sessions.last().filter(has_same_role).unwrap_or(shown)
}

/// The caller, and its token where that may do less than its operator.
pub(crate) fn caller(txn: &Txn<'_>) -> Result<(Principal, Option<Fingerprint>), Reject> {
    let (Some(who), Actor::Operator { name, fingerprint }) = (Principal::of(txn, txn.actor), txn.actor)
    else {
        return Err(Reject::new(Code::NotAllowed, [txn.actor, &"work in its name"]));
    };
    let is_whole = who.token.is_empty() && active(txn, name)?.role() == who.role();
    let bound = (!is_whole).then(|| match crate::cluster::has_level_5(txn) {
        true => binding(txn, &who, *fingerprint),
        false => *fingerprint,
    });
    Ok((who, bound))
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
    let token = token.filter(|key| *key != operator_role_only())?;
    check_token(r, token, owner, now).is_err().then_some(TOKEN_ENDED)
}
