//! Applies the commands that manage operators.

use super::capacity::{self, Admission};
use super::{
    Action, AddOperator, AddService, Operator, OperatorStatus, RecoverAdmin, RemoveOperator, Role, SetRole,
    Terms, TransferAutomation, company, operator, operators, pipeline, terms, tokens, usage,
};
use crate::identity::{self, Certificate, CertificateKind};
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::reply::Reply;
use crate::rights::{self, Loss};
use crate::txn::Txn;
use crate::{Feature, approvals, ca, check, limits, tables, teams};

pub(crate) fn apply(txn: &mut Txn<'_>, action: &Action) -> Result<Reply, Reject> {
    match action {
        Action::AddOperator(command) => add(txn, command),
        Action::RemoveOperator(command) => remove(txn, command),
        Action::SetRole(command) => set_role(txn, command),
        Action::RecoverAdmin(command) => recover(txn, command),
        Action::CreateToken(command) => tokens::create(txn, command),
        Action::RevokeToken(command) => tokens::revoke(txn, command),
        Action::OpenSession(command) => tokens::open_session(txn, command),
        Action::CompanySignIn(command) => company::sign_in(txn, command),
        Action::RestoreOperator(command) => company::restore(txn, command),
        Action::ForgetOperator(command) => capacity::forget(txn, command),
        Action::AddService(command) => add_service(txn, command),
        Action::TransferAutomation(command) => transfer(txn, command),
        Action::ExpireOperator(command) => expire(txn, &command.name),
        Action::RecordUse(command) => usage::record(txn, *command),
        Action::PipelineSignIn(command) => pipeline::sign_in(txn, command),
        Action::SetLimit(command) => crate::shares::set_limit(txn, command),
    }
}

/// The active operator with this name.
pub(crate) fn active(r: &dyn Read, name: &str) -> Result<Operator, Reject> {
    operator(r, name)
        .filter(|operator| operator.status() == OperatorStatus::Active)
        .ok_or_else(|| Reject::new(Code::NoSuchOperator, [&name]))
}

/// Whether this operator is a lasting admin and no other one has a valid certificate at `now`. Removing or limiting
/// such an admin would leave nobody to manage operators.
pub(crate) fn is_last_admin(r: &dyn Read, name: &str, now: u64) -> bool {
    let (own, others): (Vec<Operator>, Vec<Operator>) =
        admins(r).into_iter().partition(|operator| operator.name == name);
    let can_act = |other: &Operator| identity::longest_in_use(r, &other.name, now).is_some();
    !own.is_empty() && !others.iter().any(can_act)
}

/// The admin certificate that expires last; `None` if no admin has a valid certificate at `now`.
#[must_use]
pub fn last_admin_certificate(r: &dyn Read, now: u64) -> Option<Certificate> {
    let longest = |admin: Operator| identity::longest_in_use(r, &admin.name, now);
    admins(r)
        .into_iter()
        .filter_map(longest)
        .max_by_key(|certificate| certificate.not_after)
}

/// The lasting admins, whether or not they hold a valid certificate.
fn admins(r: &dyn Read) -> Vec<Operator> {
    let mut all = operators(r);
    all.retain(Operator::is_lasting_admin);
    all
}

fn add(txn: &mut Txn<'_>, command: &AddOperator) -> Result<Reply, Reject> {
    let name = command.name.as_str();
    check_new(txn, name, Admission::Certificate)?;
    teams::check_restriction(txn, command.role(), command.restriction.as_ref())?;
    admit(txn, name, command.role(), &command.certificate)?;
    limit_new(txn, name, command.restriction.clone(), command.terms.as_ref())
}

fn add_service(txn: &mut Txn<'_>, command: &AddService) -> Result<Reply, Reject> {
    let name = command.name.as_str();
    check_new(txn, name, Admission::Certificate)?;
    teams::check_restriction(txn, command.role(), command.restriction.as_ref())?;
    let service = Operator {
        is_service: true,
        ..new_operator(txn, name, command.role())
    };
    txn.put(&tables::OPERATORS, name, &service);
    let detail = [
        ("role", command.role().as_str().to_owned()),
        ("service", "true".to_owned()),
    ];
    txn.emit("access.operator_added", name, detail);
    limit_new(txn, name, command.restriction.clone(), command.terms.as_ref())
}

fn limit_new(
    txn: &mut Txn<'_>,
    name: &str,
    restriction: Option<teams::Restriction>,
    terms: Option<&Terms>,
) -> Result<Reply, Reject> {
    if restriction.is_some() {
        teams::restrict(txn, &mut active(txn, name)?, restriction, "")?;
    }
    if let Some(terms) = terms {
        terms::set_terms(txn, &mut active(txn, name)?, terms, "")?;
    }
    Ok(Reply::done())
}

fn new_operator(txn: &Txn<'_>, name: &str, role: Role) -> Operator {
    Operator {
        name: name.to_owned(),
        role: role as i32,
        status: OperatorStatus::Active as i32,
        created_at: txn.now,
        created_by: txn.actor.to_string(),
        ..Operator::default()
    }
}

fn recover(txn: &mut Txn<'_>, command: &RecoverAdmin) -> Result<Reply, Reject> {
    let name = command.name.as_str();
    check::filled("who asks", &command.asked_by, limits::REASON_MAX)?;
    check_new(txn, name, Admission::Recovery)?;
    admit(txn, name, Role::Admin, &command.certificate)?;
    crate::backup::pass_hold(txn, name);
    txn.emit(
        "access.admin_recovered",
        name,
        [("asked_by", command.asked_by.clone())],
    );
    Ok(Reply::done())
}

/// Checks that a new operator can be added under this name.
pub(super) fn check_new(txn: &Txn<'_>, name: &str, admission: Admission) -> Result<(), Reject> {
    if !check::is_short_name(name) {
        return Err(Reject::new(Code::BadOperatorName, [&check::quoted(name)]));
    }
    match capacity::name_holder(txn, name) {
        // Overwriting this record would lose the fact that the person is locked out.
        Some(known) if known.company.is_some() => {
            return Err(check::invalid(
                "the name",
                &"a person of the company sign-in has it",
            ));
        }
        Some(known) if known.status() == OperatorStatus::Active => {
            return Err(Reject::new(Code::OperatorExists, [&name]));
        }
        Some(_) => {}
        None => capacity::check_room(txn, admission)?,
    }
    Ok(())
}

/// Stores an operator and its first certificate. Also used at bootstrap.
pub(crate) fn admit(
    txn: &mut Txn<'_>,
    name: &str,
    role: Role,
    certificate: &identity::NewCertificate,
) -> Result<(), Reject> {
    txn.put(&tables::OPERATORS, name, &new_operator(txn, name, role));
    ca::operator_added(txn, name);
    let fingerprint = identity::record(txn, CertificateKind::Operator, name, certificate, None)?;
    txn.emit(
        "access.operator_added",
        name,
        [
            ("role", role.as_str().to_owned()),
            ("fingerprint", fingerprint.to_string()),
        ],
    );
    Ok(())
}

fn transfer(txn: &mut Txn<'_>, command: &TransferAutomation) -> Result<Reply, Reject> {
    let name = active(txn, &command.name)?.name;
    let outcome = rights::transfer(txn, &name, &command.transfer, false)?;
    Ok(rights::report(txn, &name, "", outcome))
}

fn expire(txn: &mut Txn<'_>, name: &str) -> Result<Reply, Reject> {
    match operator(txn, name).and_then(|record| record.due_expiry_step(txn, txn.now)) {
        None => Ok(Reply::done()),
        Some(terms::ExpiryStep::StopWork) => {
            let reason = format!("the access of operator {name} has expired");
            Ok(rights::end(txn, name, Loss::Removal, &reason))
        }
        Some(terms::ExpiryStep::Remove) => {
            let removal = RemoveOperator {
                name: name.to_owned(),
                reason: "their access has expired".to_owned(),
                transfer: None,
            };
            remove(txn, &removal)
        }
    }
}

fn remove(txn: &mut Txn<'_>, command: &RemoveOperator) -> Result<Reply, Reject> {
    check::text("the reason", &command.reason, limits::REASON_MAX)?;
    let name = command.name.as_str();
    let mut operator = active(txn, name)?;
    crate::backup::check_removal(txn, name)?;
    if is_last_admin(txn, name, txn.now) {
        return Err(Reject::new(Code::LastAdmin, [&name]));
    }
    let handled = match &command.transfer {
        Some(transfer) => rights::transfer(txn, name, transfer, true)?,
        None => rights::Outcome::default(),
    };
    terms::forget_expiry(txn, &mut operator);
    operator.set_status(OperatorStatus::Removed);
    operator.removed_at = txn.now;
    txn.put(&tables::OPERATORS, name, &operator);
    ca::operator_gone(txn, name);
    tokens::operator_gone(txn, name);
    let certificates = identity::revoke_all(txn, CertificateKind::Operator, name);
    txn.emit(
        "access.operator_removed",
        name,
        [
            ("reason", command.reason.clone()),
            ("certificates", certificates.to_string()),
            ("transferred_to", command.transfer.clone().unwrap_or_default().to),
        ],
    );
    if crate::cluster::has(txn, Feature::Shares) {
        crate::shares::drop_limits(txn, name);
        for extra in crate::extras::EXTRAS {
            (extra.on_operator_removed)(txn, name);
        }
        let reason = format!("operator {name} was removed");
        return Ok(rights::end_after(txn, name, Loss::Removal, &reason, handled));
    }
    approvals::operator_gone(txn, name, "its operator was removed");
    Ok(Reply::done())
}

fn set_role(txn: &mut Txn<'_>, command: &SetRole) -> Result<Reply, Reject> {
    let operator = active(txn, &command.name)?;
    change_role(txn, operator, command.role())
}

pub(crate) fn change_role(txn: &mut Txn<'_>, mut operator: Operator, after: Role) -> Result<Reply, Reject> {
    let before = operator.role();
    operator.set_role(after);
    operator.restriction.take_if(|_| after == Role::Admin);
    let name = operator.name.as_str();
    if before == after {
        return Ok(Reply::done());
    }
    if is_last_admin(txn, name, txn.now) {
        return Err(Reject::new(Code::LastAdmin, [&name]));
    }
    txn.put(&tables::OPERATORS, name, &operator);
    txn.emit(
        "access.role_changed",
        name,
        [
            ("from", before.as_str().to_owned()),
            ("to", after.as_str().to_owned()),
        ],
    );
    if after < before && crate::cluster::has(txn, Feature::RecordOrigins) {
        let reason = format!("operator {name} was demoted to {}", after.as_str());
        return Ok(rights::end(txn, name, Loss::Demotion(after), &reason));
    }
    if after < Role::Operator {
        approvals::operator_gone(txn, name, "its operator lost the role");
    }
    Ok(Reply::done())
}
