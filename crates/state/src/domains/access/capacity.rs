//! Limits on the number of operators, and [`ForgetOperator`], which stops counting a removed person towards them.
//!
//! From feature level 5, [`limits::OPERATORS`] applies separately to company sign-in users and certificate operators,
//! so neither group can lock the other out; `palyrad admin-recover` is exempt. Invariant: a forgotten person stays
//! locked out and keeps their name, because policies and projects may still mention it.

use super::{CompanyIdentity, Operator, OperatorStatus, operator, operators};
use crate::ids::Digest;
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::reply::Reply;
use crate::tables::{FORGOTTEN, FORGOTTEN_TOTAL, LOCKOUTS, OPERATORS};
use crate::txn::Txn;
use crate::{Feature, check, cluster, limits, shares};

/// Stops counting a removed company user towards the limit; the user stays locked out. Actor: admin. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ForgetOperator {
    /// The removed operator's name.
    #[prost(string, tag = "1")]
    pub name: String,
}

/// Index entry that maps a sign-in identity (issuer and subject) to a person who was removed with `ForgetOperator`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Lockout {
    /// The person's operator name.
    #[prost(string, tag = "1")]
    pub name: String,
}

/// The number of operators that count towards the limits, including removed ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Places {
    /// Operators who use the company sign-in.
    pub people: usize,
    /// Operators with certificates.
    pub with_certificates: usize,
}

/// Counts the operators of each kind, including removed ones.
#[must_use]
pub fn places(r: &dyn Read) -> Places {
    let all = operators(r);
    let people = all.iter().filter(|operator| operator.company.is_some()).count();
    Places {
        people,
        with_certificates: all.len() - people,
    }
}

/// How a new operator is admitted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Admission {
    Company,
    Certificate,
    Recovery,
}

/// Rejects a new operator if the limit on operators is reached.
pub(super) fn check_room(r: &dyn Read, admission: Admission) -> Result<(), Reject> {
    let Places {
        people,
        with_certificates,
    } = places(r);
    let taken = match admission {
        _ if !cluster::has(r, Feature::SeparateOperatorLimits) => people + with_certificates,
        Admission::Company => people,
        Admission::Certificate => with_certificates,
        Admission::Recovery => return Ok(()),
    };
    if taken >= limits::OPERATORS {
        return Err(Reject::new(Code::TooManyOperators, [&limits::OPERATORS]));
    }
    Ok(())
}

/// The operator record with this name, even if `ForgetOperator` has moved it out of the operator table.
pub(super) fn name_holder(r: &dyn Read, name: &str) -> Option<Operator> {
    operator(r, name).or_else(|| FORGOTTEN.get(r, name))
}

fn identity_key(person: &CompanyIdentity) -> Digest {
    Digest::of(format!("{}\n{}", person.issuer, person.subject).as_bytes())
}

/// Rejects a person who is locked out, although `ForgetOperator` has moved their record out of the operator table.
pub(super) fn check_lockout(r: &dyn Read, person: &CompanyIdentity) -> Result<(), Reject> {
    match LOCKOUTS.get(r, identity_key(person)) {
        Some(lockout) => Err(Reject::new(Code::LockedOut, [&lockout.name])),
        None => Ok(()),
    }
}

pub(super) fn forget(txn: &mut Txn<'_>, command: &ForgetOperator) -> Result<Reply, Reject> {
    let name = command.name.as_str();
    if FORGOTTEN.has(txn, name) {
        return Ok(Reply::done());
    }
    let (person, record) = operator(txn, name)
        .and_then(|record| Some((record.company.clone()?, record)))
        .ok_or_else(|| Reject::new(Code::NoCompanyOperator, [&check::quoted(name)]))?;
    if record.status() != OperatorStatus::Removed {
        return Err(Reject::new(Code::OperatorNotRemoved, [&name]));
    }
    let total = count(txn, 1);
    check::count("the list of forgotten people", total as usize, limits::FORGOTTEN)?;
    txn.delete(&OPERATORS, name);
    txn.put(&FORGOTTEN, name, &record);
    txn.put(&LOCKOUTS, identity_key(&person), &Lockout { name: record.name });
    shares::forget_usage(txn, name);
    txn.emit("access.operator_forgotten", name, []);
    Ok(Reply::done())
}

/// Undoes `ForgetOperator` for this name, if it was applied. The operator's status stays `Removed`.
pub(super) fn recall(txn: &mut Txn<'_>, name: &str) -> Result<(), Reject> {
    let Some(record) = FORGOTTEN.get(txn, name) else {
        return Ok(());
    };
    check_room(txn, Admission::Company)?;
    count(txn, -1);
    txn.delete(&FORGOTTEN, name);
    if let Some(person) = &record.company {
        txn.delete(&LOCKOUTS, identity_key(person));
    }
    txn.put(&OPERATORS, name, &record);
    Ok(())
}

/// Adds `change` to the number of people that `ForgetOperator` was applied to, and returns the new number.
fn count(txn: &mut Txn<'_>, change: i64) -> u64 {
    let total = FORGOTTEN_TOTAL
        .get(txn, ())
        .unwrap_or_default()
        .saturating_add_signed(change);
    txn.put(&FORGOTTEN_TOTAL, (), &total);
    total
}
