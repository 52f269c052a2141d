//! Who owns a record ([`Owner`]), and whether work that outlives its request may still use its owner's rights.

use palyra_types::rights::Right;

use super::{Role, active, check_token, role_with, token};
use crate::Feature;
use crate::actor::Actor;
use crate::ids::Fingerprint;
use crate::policy::Principal;
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::txn::Txn;

/// The cause that [`loss_of_rights`] returns for a token that expired, signed out or was revoked.
pub(crate) const TOKEN_ENDED: &str = "the token that made it has ended";

/// Whether a token has the name that `palyra login` gives. A program's token cannot pose as a login by creating one
/// with such a name, because [`acting_name`] prefers its own.
pub(super) fn is_login(name: &str) -> bool {
    let suffix = name.strip_prefix("login-").unwrap_or_default();
    suffix.len() == 8 && suffix.bytes().all(|it| it.is_ascii_hexdigit())
}

/// The name under which a credential acts, given the API tokens of its chain from the credential up; empty if there are
/// none. It is the oldest token's, so that a token cannot evade its rules by creating another. A login stands for the
/// person, so from feature level 6 a token that it created acts under its own name.
pub(crate) fn acting_name(r: &dyn Read, chain: impl Iterator<Item = String>) -> String {
    let mut names = Vec::from_iter(chain);
    let is_delegated = |name: &String| !is_login(name) && crate::cluster::has(r, Feature::CallerRights);
    names.truncate(
        names
            .iter()
            .rposition(is_delegated)
            .map_or(usize::MAX, |at| at + 1),
    );
    names.pop().unwrap_or_default()
}

/// Whether `who` is a person: with a certificate, in a browser, or with the token of `palyra login`.
fn is_person(who: &Principal) -> bool {
    who.token.is_empty() || is_login(&who.token)
}

/// Whether `who` is a token that was created with shared ownership.
fn shares_ownership(r: &dyn Read, who: &Principal) -> bool {
    let mut tokens = super::tokens(r, Some(&who.operator)).into_iter();
    tokens.any(|(_, token)| token.name == who.token && token.shared_ownership)
}

/// Checks that the caller owns everything that its operator owns, and so may pass that on to a new token.
pub(super) fn check_owns_all(txn: &Txn<'_>) -> Result<(), Reject> {
    let (who, _) = caller(txn)?;
    if is_person(&who) || shares_ownership(txn, &who) {
        return Ok(());
    }
    Err(Reject::new(
        Code::NotAllowed,
        [&who, &"a token with shared ownership"],
    ))
}

/// The feature level that a command needs for shared ownership.
pub(crate) fn field_level(command: &crate::Command) -> u32 {
    let is_asked = match command {
        crate::Command::Access(super::Command {
            action: Some(super::Action::CreateToken(create)),
        }) => create.shared_ownership,
        _ => false,
    };
    Feature::SharedOwnership.level_if(is_asked)
}

/// The maker of a record. Every rule about "its owner" asks [`Owner::is`] or [`Owner::yields_to`].
#[derive(Clone, Copy, Debug)]
pub struct Owner<'a> {
    /// The operator's name.
    pub operator: &'a str,
    /// The name of the API token with which the record was made; empty if there was none.
    pub token: &'a str,
    /// When the record was made.
    pub since: u64,
}

impl<'a> Owner<'a> {
    /// The owner of a record that `maker` made at the time `since`.
    #[must_use]
    pub fn of(maker: &'a Principal, since: u64) -> Owner<'a> {
        Owner {
            operator: &maker.operator,
            token: &maker.token,
            since,
        }
    }

    /// Whether `who` is the owner. A token with shared ownership counts as its operator.
    #[must_use]
    pub fn is(self, r: &dyn Read, who: &Principal) -> bool {
        self.is_without_sharing(r, who) || (self.has_operator(r, who) && shares_ownership(r, who))
    }

    /// Like [`Owner::is`], but ignores shared ownership. A person owns what their tokens made, but a token owns only
    /// what it made itself, and a later token with the same name owns nothing.
    pub(crate) fn is_without_sharing(self, r: &dyn Read, who: &Principal) -> bool {
        let is_later_token = || {
            let mut tokens = super::tokens(r, Some(self.operator)).into_iter();
            crate::cluster::has(r, Feature::CallerRights)
                && tokens.any(|(_, it)| it.name == who.token && it.created_at > self.since)
        };
        self.has_operator(r, who) && (is_person(who) || (who.token == self.token && !is_later_token()))
    }

    /// Whether `who` acts for the record's operator, and not for a later one with the same name.
    fn has_operator(self, r: &dyn Read, who: &Principal) -> bool {
        who.operator == self.operator
            && super::operator(r, self.operator).is_some_and(|it| it.created_at <= self.since)
    }

    /// Whether `who` may change the record: as its owner, or as an admin. Below feature level 6, `may_own` alone
    /// decides who the owner is.
    pub(crate) fn yields_to(self, r: &dyn Read, who: &Principal, may_own: bool) -> bool {
        let is_owner = || !crate::cluster::has(r, Feature::CallerRights) || self.is(r, who);
        who.overrides_owners() || (may_own && is_owner())
    }
}

/// A placeholder token that has the operator role and never expires. It is stored for a schedule or task that an admin
/// created in a session limited to that role. It cannot collide with a real token key or certificate hash.
pub(crate) fn operator_role_only() -> Fingerprint {
    Fingerprint::from_bytes([1; 32])
}

/// The credential that limits the rights and lifetime of the caller's work. The work may outlive a browser session.
fn binding(r: &dyn Read, who: &Principal, shown: Fingerprint) -> Fingerprint {
    if who.token.is_empty() {
        return operator_role_only();
    }
    let parent = |key: &Fingerprint| token(r, *key).filter(super::Token::is_browser)?.parent;
    let sessions = std::iter::successors(Some(shown), parent).take(crate::limits::TOKEN_CHAIN);
    let has_same_role = |key: &Fingerprint| role_with(r, Role::Admin, *key) == who.role();
    sessions.last().filter(has_same_role).unwrap_or(shown)
}

/// Returns the caller's principal, and the caller's token if that token may have fewer rights than its operator.
pub(crate) fn caller(txn: &Txn<'_>) -> Result<(Principal, Option<Fingerprint>), Reject> {
    let (Some(who), Actor::Operator { name, fingerprint }) = (Principal::of(txn, txn.actor), txn.actor)
    else {
        return Err(Reject::new(Code::NotAllowed, [txn.actor, &"work in its name"]));
    };
    let is_whole = who.token.is_empty() && active(txn, name)?.role() == who.role();
    let bound = (!is_whole).then(|| match crate::cluster::has(txn, Feature::DelegatedTokens) {
        true => binding(txn, &who, *fingerprint),
        false => *fingerprint,
    });
    Ok((who, bound))
}

/// The reason why the owner of a record created at `made_at` may not start work now; `None` if work is allowed.
pub(crate) fn loss_of_rights(
    r: &dyn Read,
    owner: &str,
    token: Option<Fingerprint>,
    made_at: u64,
    now: u64,
) -> Option<&'static str> {
    if !active(r, owner).is_ok_and(|owner| owner.role() >= Right::Jobs.role() && owner.created_at <= made_at)
    {
        return Some("its owner was removed, or has lost the role");
    }
    let token = token.filter(|key| *key != operator_role_only())?;
    check_token(r, token, owner, now).is_err().then_some(TOKEN_ENDED)
}
