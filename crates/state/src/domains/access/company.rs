//! Company sign-in: people who authenticate with an identity provider. Each is an operator without a certificate.
//!
//! Invariants: a person is looked up by issuer and subject, never by name; a name never moves between such a person and
//! any other operator; a removed person stays locked out until an admin restores them.

use super::capacity::{self, Admission};
use super::{Operator, OperatorStatus, Role, operator, operators, rules, tokens};
use crate::ids::{Digest, Fingerprint, Id};
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::reply::Reply;
use crate::txn::Txn;
use crate::{check, limits, tables, teams};

/// The number of hex digits appended to a name that is already taken.
const SUFFIX: usize = 8;

/// A person's identity at the identity provider.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct CompanyIdentity {
    /// The provider's URL.
    #[prost(string, tag = "1")]
    pub issuer: String,
    /// The provider's id of the person, which is never reassigned.
    #[prost(string, tag = "2")]
    pub subject: String,
    /// The email address or user name, which may change.
    #[prost(string, tag = "3")]
    pub login: String,
}

/// Records a sign-in that the replica has verified, and opens its session. Actor: replica. Reply: `Done` or `Stopped`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct CompanySignIn {
    /// The identity of the person who signed in.
    #[prost(message, required, tag = "1")]
    pub identity: CompanyIdentity,
    /// The role mapped from the person's groups. If `None`, no session opens and existing sessions are revoked.
    #[prost(enumeration = "Role", optional, tag = "2")]
    pub role: Option<i32>,
    /// The session's id.
    #[prost(message, required, tag = "3")]
    pub session: Id,
    /// The hash of the session's secret.
    #[prost(message, required, tag = "4")]
    pub key: Fingerprint,
    /// The session's lifetime in milliseconds.
    #[prost(uint64, tag = "5")]
    pub ttl_ms: u64,
    /// The browser's address.
    #[prost(string, tag = "6")]
    pub source: String,
    /// The restriction that the person's groups give, in place of the present one. Needs feature level 6.
    #[prost(message, optional, tag = "7")]
    pub restriction: Option<crate::teams::Restriction>,
}

/// Allows a removed company user to sign in again. Actor: admin. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RestoreOperator {
    /// The removed operator's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The reason for restoring access; may be empty.
    #[prost(string, tag = "2")]
    pub reason: String,
}

/// The operator of a person who has signed in before.
///
/// # Errors
/// [`Code::LockedOut`] when that operator was removed.
pub fn company_operator(r: &dyn Read, person: &CompanyIdentity) -> Result<Option<Operator>, Reject> {
    capacity::check_lockout(r, person)?;
    let is_same = |known: &CompanyIdentity| known.issuer == person.issuer && known.subject == person.subject;
    match operators(r)
        .into_iter()
        .find(|one| one.company.as_ref().is_some_and(is_same))
    {
        Some(found) if found.status() == OperatorStatus::Removed => {
            Err(Reject::new(Code::LockedOut, [&found.name]))
        }
        found => Ok(found),
    }
}

pub(super) fn sign_in(txn: &mut Txn<'_>, command: &CompanySignIn) -> Result<Reply, Reject> {
    crate::backup::check_open(txn)?;
    let person = &command.identity;
    check::filled("the issuer", &person.issuer, limits::REASON_MAX)?;
    check::filled("the subject", &person.subject, limits::REASON_MAX)?;
    check::filled("the login", &person.login, limits::REASON_MAX)?;
    let mut record = match company_operator(txn, person)? {
        Some(known) => known,
        None if command.role.is_none() => return Ok(Reply::done()),
        None => first_sign_in(txn, command)?,
    };
    record.company = Some(person.clone());
    let name = record.name.clone();
    txn.put(&tables::OPERATORS, name.as_str(), &record);
    let mut reply = rules::change_role(txn, record, command.role())?;
    if command.role.is_some() {
        teams::check_restriction(txn, command.role(), command.restriction.as_ref())?;
        let mut record = rules::active(txn, &name)?;
        let stopped = teams::restrict(txn, &mut record, command.restriction.clone(), "company sign-in")?;
        if matches!(stopped, Reply::Stopped(_)) {
            reply = stopped;
        }
    }
    match command.role {
        Some(_) => tokens::open_company_session(txn, &name, command)?,
        None => tokens::revoke_tokens(txn, &name, "no group of its operator has a role any more", |_| {
            true
        }),
    }
    Ok(reply)
}

fn first_sign_in(txn: &mut Txn<'_>, command: &CompanySignIn) -> Result<Operator, Reject> {
    let person = &command.identity;
    let name = free_name(txn, person)?;
    rules::check_new(txn, &name, Admission::Company)?;
    let detail = [
        ("role", command.role().as_str().to_owned()),
        ("issuer", person.issuer.clone()),
        ("sub", person.subject.clone()),
        ("login", person.login.clone()),
    ];
    txn.emit("access.operator_added", &name, detail);
    Ok(Operator {
        name,
        role: command.role() as i32,
        created_at: txn.now,
        created_by: txn.actor.to_string(),
        ..Operator::default()
    })
}

/// Derives an unused operator name from the login. Removed operators' names stay taken, as policies may mention them.
fn free_name(r: &dyn Read, person: &CompanyIdentity) -> Result<String, Reject> {
    let login = person
        .login
        .trim_start_matches(|c: char| !c.is_ascii_alphanumeric());
    let letters = login.chars().map(|c| match c {
        'a'..='z' | 'A'..='Z' | '0'..='9' | '.' | '-' => c.to_ascii_lowercase(),
        _ => '_',
    });
    let plain: String = letters.take(limits::SHORT_NAME_MAX - SUFFIX - 1).collect();
    let plain = if plain.is_empty() { "person" } else { &plain };
    let hash = Digest::of(format!("{}\n{}", person.issuer, person.subject).as_bytes()).to_string();
    [plain.to_owned(), format!("{plain}-{}", &hash[..SUFFIX])]
        .into_iter()
        .find(|name| capacity::name_holder(r, name).is_none())
        .ok_or_else(|| Reject::new(Code::OperatorExists, [&plain]))
}

pub(super) fn restore(txn: &mut Txn<'_>, command: &RestoreOperator) -> Result<Reply, Reject> {
    check::text("the reason", &command.reason, limits::REASON_MAX)?;
    let name = command.name.as_str();
    capacity::recall(txn, name)?;
    let mut record = operator(txn, name)
        .filter(|record| record.company.is_some())
        .ok_or_else(|| Reject::new(Code::NoCompanyOperator, [&check::quoted(name)]))?;
    if record.status() == OperatorStatus::Removed {
        record.set_status(OperatorStatus::Active);
        record.removed_at = 0;
        txn.put(&tables::OPERATORS, name, &record);
        txn.emit(
            "access.operator_restored",
            name,
            [("reason", command.reason.clone())],
        );
    }
    Ok(Reply::done())
}
