//! [`Rights`], everything that limits one credential, and [`decide`], the function that compares them with a
//! [`Permission`].
//!
//! A credential may do the named things, in its teams, until its end. The access policy may narrow that by machine, and
//! the approval policy may ask for a second person; both come after [`decide`] and can only refuse more.
//!
//! Invariant: no other module compares roles or reads a token's options to allow or refuse something.
//! `tests/tidy/rights.rs` checks that.

use palyra_types::rights::permissions::CONFIGURE;
use palyra_types::rights::{AllowList, Object, Permission, Right, RightSet, areas};

use crate::access::{self, Operator, Role, Token};
use crate::actor::Actor;
use crate::ids::Fingerprint;
use crate::limits;
use crate::policy::{self, Principal};
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::teams::{Restriction, Teams};

/// The permission to set the labels and names on which the access policy or a secret relies.
pub const TRUSTED_LABELS: Permission<'static> = CONFIGURE.on(areas::LABELS);

/// The limits of one credential: those of its operator, and those of its token.
#[derive(Clone, Debug)]
pub struct Rights {
    operator: Operator,
    /// A token has the list, the restriction and `no_approve` of all its ancestors.
    token: Option<Token>,
    shown: Fingerprint,
    role: Role,
}

impl Rights {
    /// The rights of an operator who presents the credential `shown`. [`Fingerprint::ZERO`] stands for a certificate.
    /// An unknown operator or token has the role viewer; authentication has refused it before.
    #[must_use]
    pub fn of(r: &dyn Read, name: &str, shown: Fingerprint) -> Rights {
        let unknown = || Operator {
            name: name.to_owned(),
            ..Operator::default()
        };
        Rights::of_record(r, access::operator(r, name).unwrap_or_else(unknown), shown)
    }

    /// Like [`Rights::of`], for an operator whose record has been read.
    #[must_use]
    pub fn of_record(r: &dyn Read, operator: Operator, shown: Fingerprint) -> Rights {
        let is_token = access::is_token_key(shown);
        let token = if is_token { access::token(r, shown) } else { None };
        let role = match &token {
            Some(token) => operator.role().min(token.role()),
            None => access::role_with(r, operator.role(), shown),
        };
        Rights {
            operator,
            token,
            shown,
            role,
        }
    }

    /// The rights of an actor; `None` if it is not an operator.
    #[must_use]
    pub fn of_actor(r: &dyn Read, actor: &Actor) -> Option<Rights> {
        match actor {
            Actor::Operator { name, fingerprint } => Some(Rights::of(r, name, *fingerprint)),
            _ => None,
        }
    }

    /// The operator's record.
    #[must_use]
    pub fn operator(&self) -> &Operator {
        &self.operator
    }

    /// The fingerprint of the certificate, or the token's key.
    #[must_use]
    pub fn credential(&self) -> Fingerprint {
        self.shown
    }

    /// The token or session, unless the credential is a certificate.
    #[must_use]
    pub fn token(&self) -> Option<&Token> {
        self.token.as_ref()
    }

    /// The role of the operator, or the lower one of the token.
    #[must_use]
    pub fn role(&self) -> Role {
        self.role
    }

    /// The teams to which the credential is limited.
    #[must_use]
    pub fn teams(&self) -> Option<Teams> {
        let [of_operator, of_token] = self.restrictions();
        let own = of_operator.and_then(|restriction| restriction.teams.clone());
        Teams::both(own, of_token.and_then(|restriction| restriction.teams.as_ref()))
    }

    /// When the token or its operator expires, whichever is earlier.
    #[must_use]
    pub fn ends_at(&self) -> Option<u64> {
        let of_operator = Some(self.operator.expires_at).filter(|at| *at != 0);
        let of_token = self.token.as_ref().map(|token| token.expires_at);
        of_operator.into_iter().chain(of_token).min()
    }

    /// Whether the operator or the token has a list of rights. Only then do the objects of a command matter.
    #[must_use]
    pub fn has_list(&self) -> bool {
        self.operator.allow.is_some() || self.token_list().is_some()
    }

    /// The objects that the lists name for a right, whether or not both lists allow them.
    pub fn named_objects(&self, right: Right) -> impl Iterator<Item = &str> {
        let lists = self.operator.allow.iter().chain(self.token_list());
        lists
            .flat_map(AllowList::rights)
            .filter_map(move |entry| match entry {
                (listed, Object::Named(name)) if listed == right => Some(name),
                _ => None,
            })
    }

    /// Whether the credential sees the fields that are hidden from viewers.
    #[must_use]
    pub fn sees_results(&self) -> bool {
        self.role >= Right::Results.role()
            && (!self.has_list() || self.check_lists(Right::Results, Object::Any).is_ok())
    }

    /// Whether [`decide`] allows the permission.
    #[must_use]
    pub fn may(&self, r: &dyn Read, permission: Permission<'_>) -> bool {
        decide(r, self, permission).is_ok()
    }

    /// The rights that the credential has on at least one object.
    #[must_use]
    pub fn held(&self, r: &dyn Read) -> RightSet {
        let held = Right::ALL
            .into_iter()
            .filter(|right| self.may(r, Permission::of(*right)));
        held.map(RightSet::of).fold(RightSet::EMPTY, RightSet::union)
    }

    fn restrictions(&self) -> [Option<&Restriction>; 2] {
        let of_token = self.token.as_ref().and_then(|token| token.restriction.as_ref());
        [self.operator.restriction.as_ref(), of_token]
    }

    fn token_list(&self) -> Option<&AllowList> {
        self.token.as_ref()?.allow.as_ref()
    }

    /// Refuses a role below `needed`.
    pub(crate) fn check_role(&self, needed: Role) -> Result<(), Reject> {
        if self.role >= needed {
            return Ok(());
        }
        Err(Reject::new(
            Code::RoleTooLow,
            [&self.operator.name, &self.role.as_str(), &needed.as_str()],
        ))
    }

    /// Checks the options that add a right to a role or take one from it.
    fn check_options(&self, r: &dyn Read, right: Right) -> Result<(), Reject> {
        match (right, &self.token) {
            // Deliberate bug for the fault harness: the limit to work is forgotten, by calls and `can-i` alike.
            (Right::Devices, _) if palyra_fault::planted("rights-work-only-ignored") => Ok(()),
            (Right::Issue, Some(token)) if !token.issue_credentials => {
                Err(Reject::new(Code::TokenCannotIssue, []))
            }
            (Right::Approve, Some(token)) if token.no_approve => {
                Err(Reject::new(Code::TokenCannotApprove, [&token.name]))
            }
            (Right::Devices, _) if self.restrictions().iter().flatten().any(|limit| limit.work_only) => {
                Err(Reject::new(Code::WorkOnly, [&self.operator.name]))
            }
            (Right::Connect, _) if !policy::head(r).in_force && !self.connects_as_admin(r) => {
                Err(Reject::new(Code::ConnectNeedsAdmin, [&self.principal(r)]))
            }
            (Right::Connect, _) => check_connect_option(r, self.shown),
            _ => Ok(()),
        }
    }

    /// Whether the credential may connect without an access policy. An admin's token that lists `connect` may, so that
    /// it does not need the role admin, under which a later policy would judge all its other rights.
    fn connects_as_admin(&self, r: &dyn Read) -> bool {
        let is_of_admin = self.operator.role() == Role::Admin && self.token_list().is_some();
        self.role == Role::Admin
            || (is_of_admin
                && chain(r, self.shown).all(|token| token.role() == Role::Admin || token.allow.is_some()))
    }

    /// Checks the lists of the operator and of the token.
    pub(crate) fn check_lists(&self, right: Right, object: Object<'_>) -> Result<(), Reject> {
        let refusal = |holder: String, list: &AllowList| {
            let needed = match object {
                Object::Named(name) => format!("{}={name}", right.as_str()),
                Object::Any | Object::All => right.as_str().to_owned(),
            };
            Err(Reject::new(Code::RightMissing, [&holder, &needed, list]))
        };
        let name = &self.operator.name;
        if let Some(list) = &self.operator.allow
            && !list.allows(right, object)
        {
            return refusal(format!("the operator {name}"), list);
        }
        if let Some(token) = &self.token
            && let Some(list) = &token.allow
            && !list.allows(right, object)
        {
            let noun = if token.is_browser() { "session" } else { "token" };
            return refusal(format!("the {noun} {} of {name}", token.name), list);
        }
        Ok(())
    }

    fn check(&self, r: &dyn Read, right: Right, object: Object<'_>) -> Result<(), Reject> {
        self.check_role(right.role())?;
        if self.has_list() {
            self.check_lists(right, object)?;
        }
        self.check_options(r, right)
    }

    /// The name and role under which the access policy judges the credential.
    #[must_use]
    pub fn principal(&self, r: &dyn Read) -> Principal {
        let actor = Actor::Operator {
            name: self.operator.name.clone(),
            fingerprint: self.shown,
        };
        Principal::of(r, &actor).unwrap_or_default()
    }
}

/// Decides whether a credential has a permission.
///
/// # Errors
/// The refusal of the role, of a list or of an option, in that order. Of several rights, it is the first one's.
pub fn decide(r: &dyn Read, rights: &Rights, permission: Permission<'_>) -> Result<(), Reject> {
    check_any_of(r, rights, permission)?;
    match permission.also {
        Some(further) => rights.check(r, further, Object::Any),
        None => Ok(()),
    }
}

fn check_any_of(r: &dyn Read, rights: &Rights, permission: Permission<'_>) -> Result<(), Reject> {
    let Some(first) = permission.any_of.first() else {
        return Ok(());
    };
    let Err(refusal) = rights.check(r, first, permission.object) else {
        return Ok(());
    };
    let mut others = permission.any_of.iter().skip(1);
    if others.any(|right| rights.check(r, right, permission.object).is_ok()) {
        return Ok(());
    }
    Err(refusal)
}

/// Like [`decide`], for an actor. Only an operator has rights.
///
/// # Errors
/// As [`decide`], or [`Code::NotAllowed`].
pub fn require(r: &dyn Read, actor: &Actor, permission: Permission<'_>) -> Result<(), Reject> {
    match Rights::of_actor(r, actor) {
        Some(rights) => decide(r, &rights, permission),
        None => Err(Reject::new(Code::NotAllowed, [actor, &"an operator's command"])),
    }
}

/// Whether [`require`] allows the permission.
#[must_use]
pub fn may(r: &dyn Read, actor: &Actor, permission: Permission<'_>) -> bool {
    Rights::of_actor(r, actor).is_some_and(|rights| rights.may(r, permission))
}

/// Checks that every API token in a credential's chain was made for connections. Certificates and sessions pass.
///
/// # Errors
/// [`Code::TokenCannotConnect`].
pub fn check_connect_option(r: &dyn Read, shown: Fingerprint) -> Result<(), Reject> {
    match chain(r, shown).find(|token| !token.is_browser() && !token.connect) {
        Some(token) => Err(Reject::new(Code::TokenCannotConnect, [&token.name])),
        None => Ok(()),
    }
}

/// The token with this key, its parent, and so on.
fn chain(r: &dyn Read, key: Fingerprint) -> impl Iterator<Item = Token> {
    let tokens = std::iter::successors(access::token(r, key), |token| access::token(r, token.parent?));
    tokens.take(limits::TOKEN_CHAIN + 1)
}

impl Principal {
    /// Whether the principal's rights also apply to the records that others own.
    #[must_use]
    pub fn overrides_owners(&self) -> bool {
        self.role() == Role::Admin
    }

    /// Whether the principal's role has no right to start or change work.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.role() < Right::Jobs.role()
    }
}
