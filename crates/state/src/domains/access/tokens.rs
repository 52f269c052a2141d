//! Tokens: secrets that a program or browser presents instead of a certificate. See [`Token`].
//!
//! A token acts as the operator who created it, with at most that operator's role. Browser sessions and their sign-in
//! secrets are tokens of another [`TokenKind`], so they share the revocation rules. Invariants: the state holds only
//! the hash of a secret; the entry that removes a token's operator or revokes its parent also revokes the token; a
//! token expires no later than its parent token.

use palyra_types::rights::permissions::{CONFIGURE, ISSUE};
use palyra_types::rights::{AllowList, Object, Right, areas};

use super::delegates::{check_delegated, delegate};
use super::{CompanySignIn, CreateToken, OpenSession, RevokeToken, Role, Usage, terms};
use crate::actor::Actor;
use crate::ids::{Digest, Fingerprint, Id};
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::reply::Reply;
use crate::rights::{self, Loss, Rights};
use crate::tables::{TOKENS, TOKENS_OF, Text};
use crate::txn::Txn;
use crate::{check, limits, teams};

/// The prefix of every token key, which distinguishes it from a certificate fingerprint.
const MARK: [u8; 8] = *b"\0token\0\0";

/// The revocation reason recorded when a browser session signs out. Signing out does not stop any work.
pub const SIGNED_OUT: &str = "signed out";
/// The revocation reason for logging out after `palyra login`. Released clients send this text, so it cannot change.
pub const LOGGED_OUT: &str = "logged out";

/// How a token's secret is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub enum TokenKind {
    /// An API token, which a program sends as a bearer token.
    Api = 0,
    /// A one-time secret that a browser exchanges for a session. It authorises no call.
    SignIn = 1,
    /// A browser session, sent as a cookie.
    Session = 2,
}

/// An API token, browser session or sign-in secret.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Token {
    /// The token's name, unique per operator. A session and its sign-in secret are named by a ULID.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The operator that the token acts as.
    #[prost(string, tag = "2")]
    pub operator: String,
    /// The highest role that the token may use.
    #[prost(enumeration = "Role", tag = "3")]
    pub role: i32,
    /// When the token was created.
    #[prost(uint64, tag = "4")]
    pub created_at: u64,
    /// When the token expires (exclusive).
    #[prost(uint64, tag = "5")]
    pub expires_at: u64,
    /// Whether this is an API token, a sign-in secret or a session.
    #[prost(enumeration = "TokenKind", tag = "6")]
    pub kind: i32,
    /// The certificate or token that created this token; `None` for a company sign-in session.
    #[prost(message, optional, tag = "7")]
    pub parent: Option<Fingerprint>,
    /// Whether the token may add operators, replicas and root CAs. These stay valid after the token expires.
    #[prost(bool, tag = "8")]
    pub issue_credentials: bool,
    /// The address that a session signed in from.
    #[prost(string, tag = "9")]
    pub source: String,
    /// If set, neither this token nor its descendants can decide approvals or change the approval policy.
    #[prost(bool, tag = "15")]
    pub no_approve: bool,
    /// Whether a project has dropped this token from its members. It then never gains its operator's memory.
    #[prost(bool, tag = "16")]
    pub left_project: bool,
    /// Whether this API token may connect to the ports of nodes.
    #[prost(bool, tag = "17")]
    pub connect: bool,
    /// Whether the token owns everything that its operator owns, and not only what it made.
    #[prost(bool, tag = "18")]
    pub shared_ownership: bool,
    /// The limits of the token and its descendants, in addition to those of their operator.
    #[prost(message, optional, tag = "20")]
    pub restriction: Option<crate::teams::Restriction>,
    /// The only rights of the token and its descendants. Their operator's list applies too.
    #[prost(message, optional, tag = "21")]
    pub allow: Option<AllowList>,
    /// Whether a pipeline's job got this API token by signing in.
    #[prost(bool, tag = "22")]
    pub is_of_pipeline: bool,
    /// The rights that the token has used, if it has used any since feature level 7.
    #[prost(message, optional, tag = "23")]
    pub usage: Option<Usage>,
}

impl Token {
    /// When the secret stops being accepted. For a sign-in secret, this may be earlier than `expires_at`.
    #[must_use]
    pub fn ends_at(&self) -> u64 {
        match self.kind() {
            TokenKind::SignIn => self
                .expires_at
                .min(self.created_at.saturating_add(limits::SIGN_IN_TTL)),
            TokenKind::Api | TokenKind::Session => self.expires_at,
        }
    }

    /// Whether this is a browser session or a session's sign-in secret.
    #[must_use]
    pub fn is_browser(&self) -> bool {
        self.kind() != TokenKind::Api
    }

    /// Whether the token acts under its operator's name and not its own, so that its work may outlive it.
    #[must_use]
    pub fn stands_for_operator(&self) -> bool {
        self.is_browser() || self.is_of_pipeline
    }
}

/// Index entry that maps (operator, token name) to the token's key.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct TokenKey {
    /// The token's storage key, derived from the hash of its secret by [`token_key`].
    #[prost(message, required, tag = "1")]
    pub key: Fingerprint,
}

/// The key under which a token is stored: the hash of its secret, with a prefix that marks it as a token.
#[must_use]
pub fn token_key(secret: &[u8]) -> Fingerprint {
    let mut bytes = Digest::of(secret).to_bytes();
    bytes[..MARK.len()].copy_from_slice(&MARK);
    Digest::from_bytes(bytes)
}

/// The six check digits that `palyra login` displays, derived from the token key in its login link.
#[must_use]
pub fn login_digits(key: Fingerprint) -> String {
    let [a, b, c, d, ..] = Digest::of(format!("palyra login v1 {key}").as_bytes()).to_bytes();
    format!("{:06}", u32::from_be_bytes([a, b, c, d]) % 1_000_000)
}

/// Whether `shown` is a token key rather than a certificate fingerprint.
#[must_use]
pub fn is_token_key(shown: Fingerprint) -> bool {
    shown.to_bytes().starts_with(&MARK)
}

/// The token with this key, even if it has expired.
#[must_use]
pub fn token(r: &dyn Read, key: Fingerprint) -> Option<Token> {
    TOKENS.get(r, key)
}

/// The tokens of one operator (or of all operators) with their keys, ordered by name.
#[must_use]
pub fn tokens(r: &dyn Read, of: Option<&str>) -> Vec<(Fingerprint, Token)> {
    let keys = match of {
        Some(operator) => TOKENS_OF.list(r, Text(operator), usize::MAX),
        None => TOKENS_OF.list(r, (), usize::MAX),
    };
    keys.into_iter()
        .filter_map(|found| Some((found.key, token(r, found.key)?)))
        .collect()
}

/// Checks that the token authenticates its holder as this operator at `now`.
///
/// # Errors
/// [`Code::TokenUnknown`], [`Code::TokenExpired`].
pub fn check_token(r: &dyn Read, key: Fingerprint, operator: &str, now: u64) -> Result<(), Reject> {
    match token(r, key).filter(|token| token.operator == operator && token.kind() != TokenKind::SignIn) {
        None => Err(Reject::new(Code::TokenUnknown, [])),
        Some(token) if now >= token.expires_at => {
            Err(Reject::new(Code::TokenExpired, [&token.name, &token.expires_at]))
        }
        Some(_) => Ok(()),
    }
}

/// The effective role of an operator who presented the credential `shown`. A token may lower the role.
#[must_use]
pub fn role_with(r: &dyn Read, operator_role: Role, shown: Fingerprint) -> Role {
    if is_token_key(shown) {
        token(r, shown).map_or(Role::Viewer, |token| operator_role.min(token.role()))
    } else if shown == super::owner::operator_role_only() {
        operator_role.min(Role::Operator)
    } else {
        operator_role
    }
}

pub(super) fn create(txn: &mut Txn<'_>, command: &CreateToken) -> Result<Reply, Reject> {
    let name = command.name.as_str();
    let (owner, shown) = asker(txn, "access.create_token")?;
    check_fields(command)?;
    check_rights(txn, owner, shown, command)?;
    let live = forget_expired(txn, owner, name);
    if TOKENS_OF.has(txn, (Text(owner), name)) || TOKENS.has(txn, command.key) {
        return Err(Reject::new(Code::TokenExists, [&name]));
    }
    let (kind, full, action, noun) = if command.browser {
        (
            TokenKind::SignIn,
            Code::TooManySessions,
            "access.sign_in_created",
            "session",
        )
    } else {
        (
            TokenKind::Api,
            Code::TooManyTokens,
            "access.token_created",
            "token",
        )
    };
    let makers = live.iter().filter(|token| token.is_browser() == command.browser);
    let makers: Vec<_> = makers.map(|token| delegate(txn, owner, token.parent)).collect();
    match delegate(txn, owner, Some(shown)) {
        Some(maker) => check_delegated(owner, &maker, &makers, noun)?,
        None if makers.iter().filter(|maker| maker.is_none()).count() >= limits::TOKENS => {
            return Err(Reject::new(full, [&owner, &limits::TOKENS]));
        }
        None => {}
    }
    let parent = token(txn, shown);
    let parent_ends = parent.as_ref().map_or(u64::MAX, |parent| parent.expires_at);
    let operator_ends = super::operator(txn, owner)
        .map(|record| record.expires_at)
        .filter(|at| *at != 0);
    let ends_by = parent_ends.min(operator_ends.unwrap_or(u64::MAX));
    let inherited = parent
        .as_ref()
        .and_then(|it| it.restriction.clone())
        .unwrap_or_default();
    let made = Token {
        restriction: inherited.and(command.restriction.as_ref()).if_any(),
        name: name.to_owned(),
        operator: owner.to_owned(),
        role: command.role,
        created_at: txn.now,
        expires_at: txn.now.saturating_add(command.ttl_ms).min(ends_by),
        kind: kind as i32,
        parent: Some(shown),
        issue_credentials: command.issue_credentials,
        source: String::new(),
        no_approve: command.no_approve || parent.as_ref().is_some_and(|parent| parent.no_approve),
        // A token acts under the name of the token that created it, and so owns the same.
        shared_ownership: command.shared_ownership
            || parent.as_ref().is_some_and(|parent| parent.shared_ownership),
        connect: command.connect,
        allow: command.allow.clone().or(parent.and_then(|parent| parent.allow)),
        ..Token::default()
    };
    store(txn, command.key, &made);
    emit_created(txn, action, noun, &made);
    Ok(Reply::done())
}

/// Writes the journal row of a new token or session.
fn emit_created(txn: &mut Txn<'_>, action: &'static str, noun: &'static str, made: &Token) {
    let [limit, work_only] = teams::Restriction::details(made.restriction.as_ref());
    txn.emit(
        action,
        &made.operator,
        [
            (noun, made.name.clone()),
            ("role", made.role().as_str().to_owned()),
            ("expires_at", made.expires_at.to_string()),
            ("issue_credentials", made.issue_credentials.to_string()),
            flag("no_approve", made.no_approve),
            flag("connect", made.connect),
            flag("shared_ownership", made.shared_ownership),
            limit,
            work_only,
            (
                "allow",
                made.allow.as_ref().map(AllowList::to_string).unwrap_or_default(),
            ),
        ],
    );
}

/// A detail of a journal row that is empty, and so left out, unless it is set.
fn flag(name: &'static str, is_set: bool) -> (&'static str, String) {
    (name, if is_set { "true" } else { "" }.to_owned())
}

/// Checks that the new token may do no more than the credential `shown`.
fn check_rights(txn: &Txn<'_>, owner: &str, shown: Fingerprint, command: &CreateToken) -> Result<(), Reject> {
    let own = Rights::of(txn, owner, shown);
    own.check_role(command.role())?;
    if command.issue_credentials {
        rights::decide(txn, &own, ISSUE)?;
    }
    if command.connect {
        rights::check_connect_option(txn, shown)?;
    }
    if let Some(list) = &command.allow {
        check_list(list, command)?;
        list.permissions()
            .try_for_each(|permission| rights::decide(txn, &own, permission))?;
    }
    if command.shared_ownership {
        super::owner::check_owns_all(txn)?;
    }
    let asked = command.restriction.as_ref();
    teams::check_restriction(txn, command.role(), asked)?;
    teams::check_known(txn, asked.and_then(|it| it.teams.as_ref()))
}

/// Refuses a list that contradicts the token's other options.
fn check_list(list: &AllowList, command: &CreateToken) -> Result<(), Reject> {
    let work_only = command.restriction.as_ref().is_some_and(|limit| limit.work_only);
    let lacking = [
        (Right::Devices, work_only, "--work-only"),
        (Right::Approve, command.no_approve, "--no-approve"),
    ];
    terms::check_list(list, command.role(), &lacking)?;
    if command.issue_credentials {
        let cause = "a token that issues credentials could add an admin without a list";
        return Err(check::invalid("--allow", &cause));
    }
    if command.connect != list.allows(Right::Connect, Object::Any) {
        return Err(check::invalid(
            "--connect",
            &"it has no effect unless --allow has connect",
        ));
    }
    Ok(())
}

fn check_fields(command: &CreateToken) -> Result<(), Reject> {
    let name = command.name.as_str();
    if !is_name(name, command.browser) {
        let cause = format_args!("{} is none: use a-z, 0-9, '.', '-', '_'", check::quoted(name));
        return Err(check::invalid("the token's name", &cause));
    }
    if !is_token_key(command.key) {
        return Err(check::invalid("the token's key", &"it is no hash of a token"));
    }
    let (what, longest, words) = if command.browser {
        ("the session's life", limits::BROWSER_SESSION_TTL_MAX, "30 days")
    } else {
        ("the token's life", limits::TOKEN_TTL_MAX, "a year")
    };
    if !(limits::TOKEN_TTL_MIN..=longest).contains(&command.ttl_ms) {
        let cause = format_args!("{} ms; a second to {words} is allowed", command.ttl_ms);
        return Err(check::invalid(what, &cause));
    }
    if command.issue_credentials && command.role() != Role::Admin {
        return Err(check::invalid("issue_credentials", &"it needs the role admin"));
    }
    if command.connect && command.role() == Role::Viewer {
        return Err(check::invalid("connect", &"it needs the role operator or admin"));
    }
    if command.issue_credentials && command.no_approve {
        let cause = "a token that issues credentials could add an operator who approves";
        return Err(check::invalid("no_approve", &cause));
    }
    Ok(())
}

fn is_name(name: &str, browser: bool) -> bool {
    if browser {
        Id::parse(name).is_some()
    } else {
        check::is_short_name(name)
    }
}

pub(super) fn open_session(txn: &mut Txn<'_>, command: &OpenSession) -> Result<Reply, Reject> {
    check::text("the source", &command.source, limits::REASON_MAX)?;
    let sign_in = token(txn, command.sign_in)
        .filter(|found| found.kind() == TokenKind::SignIn && txn.now < found.ends_at())
        .ok_or_else(|| Reject::new(Code::SignInUnknown, []))?;
    crate::backup::check_open_to(txn, &sign_in.operator)?;
    if !is_token_key(command.key) || TOKENS.has(txn, command.key) {
        return Err(check::invalid(
            "the session's key",
            &"it is no hash of a new secret",
        ));
    }
    let session = Token {
        kind: TokenKind::Session as i32,
        source: command.source.clone(),
        ..sign_in
    };
    txn.delete(&TOKENS, command.sign_in);
    store(txn, command.key, &session);
    let detail = [("session", session.name), ("source", session.source)];
    txn.emit("access.session_opened", &session.operator, detail);
    Ok(Reply::done())
}

pub(super) fn open_company_session(
    txn: &mut Txn<'_>,
    owner: &str,
    command: &CompanySignIn,
) -> Result<(), Reject> {
    check::text("the source", &command.source, limits::REASON_MAX)?;
    let name = command.session.to_string();
    check_fields(&CreateToken {
        name: name.clone(),
        key: command.key,
        ttl_ms: command.ttl_ms,
        browser: true,
        ..CreateToken::default()
    })?;
    forget_expired(txn, owner, &name);
    if TOKENS_OF.has(txn, (Text(owner), name.as_str())) || TOKENS.has(txn, command.key) {
        return Err(Reject::new(Code::TokenExists, [&name]));
    }
    // Evict the oldest session, because a company sign-in user has no certificate to use for revoking old sessions.
    let mut sessions = tokens(txn, Some(owner));
    sessions.retain(|(_, token)| token.is_browser() && delegate(txn, owner, token.parent).is_none());
    if let Some((key, oldest)) = sessions.first().filter(|_| sessions.len() >= limits::TOKENS) {
        end(txn, *key, oldest, "its operator has too many sessions");
        revoke_children(txn, owner, *key);
    }
    let session = Token {
        name,
        operator: owner.to_owned(),
        role: command.role() as i32,
        created_at: txn.now,
        expires_at: txn.now.saturating_add(command.ttl_ms),
        kind: TokenKind::Session as i32,
        source: command.source.clone(),
        ..Token::default()
    };
    store(txn, command.key, &session);
    let detail = [
        ("session", session.name),
        ("source", session.source),
        ("login", command.identity.login.clone()),
        ("role", command.role().as_str().to_owned()),
    ];
    txn.emit("access.session_opened", owner, detail);
    Ok(())
}

/// Revokes some tokens and sessions of an operator, who stays. Their descendants must be among them.
pub(crate) fn revoke_tokens(txn: &mut Txn<'_>, owner: &str, reason: &str, is_ended: impl Fn(&Token) -> bool) {
    forget_expired(txn, owner, "");
    for (key, token) in tokens(txn, Some(owner)).into_iter().filter(|it| is_ended(&it.1)) {
        end(txn, key, &token, reason);
    }
}

pub(super) fn revoke(txn: &mut Txn<'_>, command: &RevokeToken) -> Result<Reply, Reject> {
    check::text("the reason", &command.reason, limits::REASON_MAX)?;
    let (asker, shown) = asker(txn, "access.revoke_token")?;
    let (owner, name) = (command.operator.as_str(), command.name.as_str());
    let own = Rights::of(txn, asker, shown);
    if asker != owner {
        rights::decide(txn, &own, CONFIGURE.on(areas::ACCESS))?;
    }
    let found = Some(name)
        .filter(|name| check::is_short_name(owner) && is_name(name, command.browser))
        .and_then(|name| TOKENS_OF.get(txn, (Text(owner), name)))
        .and_then(|found| Some((found.key, token(txn, found.key)?)))
        .filter(|(_, found)| found.is_browser() == command.browser);
    let (key, found) = found.ok_or_else(|| match command.browser {
        true => Reject::new(Code::NoSuchSession, [&check::quoted(name)]),
        false => Reject::new(Code::NoSuchToken, [&check::quoted(name), &check::quoted(owner)]),
    })?;
    if let Some(acting) = token(txn, shown).filter(|_| key != shown && found.parent != Some(shown)) {
        // Programs need the admin role to revoke other tokens. A session that no token created counts as a person.
        let in_person = acting.is_browser() && acting.parent.is_none_or(|parent| !is_token_key(parent));
        if in_person {
            own.check_role(found.role())?;
        } else {
            rights::decide(txn, &own, CONFIGURE.on(areas::ACCESS))?;
        }
    }
    end(txn, key, &found, &command.reason);
    revoke_children(txn, owner, key);
    let (noun, is_sign_out) = match found.is_browser() {
        true => ("session", command.reason == SIGNED_OUT),
        false => (
            "token",
            command.reason == LOGGED_OUT && (name.starts_with("login-") || found.is_of_pipeline),
        ),
    };
    if is_sign_out && key == shown {
        return Ok(Reply::done());
    }
    let reason = format!("{noun} {name} of {owner} was revoked");
    Ok(rights::end(txn, owner, Loss::Token(key), &reason))
}

/// Revokes all tokens that descend from a revoked certificate or token.
pub(crate) fn revoke_children(txn: &mut Txn<'_>, owner: &str, revoked: Fingerprint) {
    let mut rest = tokens(txn, Some(owner));
    let mut parents = vec![revoked];
    while let Some(parent) = parents.pop() {
        for (key, child) in rest.extract_if(.., |(_, token)| token.parent == Some(parent)) {
            end(txn, key, &child, "the credential that made it was revoked");
            parents.push(key);
        }
    }
}

fn end(txn: &mut Txn<'_>, key: Fingerprint, token: &Token, reason: &str) {
    delete(txn, key, token);
    let (action, noun) = match token.is_browser() {
        true => ("access.session_revoked", "session"),
        false => ("access.token_revoked", "token"),
    };
    txn.emit(
        action,
        &token.operator,
        [(noun, token.name.clone()), ("reason", reason.to_owned())],
    );
}

/// Deletes the tokens of a removed operator.
pub(super) fn operator_gone(txn: &mut Txn<'_>, owner: &str) {
    for (key, token) in tokens(txn, Some(owner)) {
        delete(txn, key, &token);
    }
}

/// Deletes the operator's expired tokens and returns the valid ones. A token that only a recent jump of log time has
/// expired is kept, unless a new one is to have its name.
pub(super) fn forget_expired(txn: &mut Txn<'_>, owner: &str, new_name: &str) -> Vec<Token> {
    let mut live = Vec::new();
    let now = crate::clock::deletion_time(txn, txn.now);
    for (key, token) in tokens(txn, Some(owner)) {
        if txn.now < token.ends_at() {
            live.push(token);
        } else if !(token.created_at..token.ends_at()).contains(&now) || token.name == new_name {
            delete(txn, key, &token);
        }
    }
    live
}

pub(super) fn store(txn: &mut Txn<'_>, key: Fingerprint, token: &Token) {
    txn.put(&TOKENS, key, token);
    txn.put(
        &TOKENS_OF,
        (Text(&token.operator), token.name.as_str()),
        &TokenKey { key },
    );
}

fn delete(txn: &mut Txn<'_>, key: Fingerprint, token: &Token) {
    txn.delete(&TOKENS, key);
    txn.delete(&TOKENS_OF, (Text(&token.operator), token.name.as_str()));
}

/// The calling operator's name and the credential that it presented.
fn asker<'a>(txn: &Txn<'a>, command: &'static str) -> Result<(&'a str, Fingerprint), Reject> {
    match txn.actor {
        Actor::Operator { name, fingerprint } => Ok((name, *fingerprint)),
        other => Err(Reject::new(Code::NotAllowed, [other, &command])),
    }
}
