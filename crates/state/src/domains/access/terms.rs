//! The [`Terms`] of an operator beyond the role and the teams: a list of rights, an expiry, and a pipeline's identity.
//!
//! Invariants: an admin with a certificate and without a list or an expiry always remains; an operator is refused from
//! the moment of their expiry, and the leader then removes them; only an operator without a certificate has a pipeline.

use palyra_types::rights::{AllowList, Right};

use super::{
    Operator, OperatorStatus, PipelineIdentity, Role, is_last_admin, operator, operators, revoke_tokens,
};
use crate::invariants::Findings;
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::tables::{OPERATORS, OPERATORS_EXPIRING};
use crate::txn::Txn;
use crate::{backup, check, clock, limits, rights};

/// A change of an operator's terms. What is left out stays as it is. Needs feature level 7.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Terms {
    /// The only rights that the operator has.
    #[prost(message, optional, tag = "1")]
    pub allow: Option<AllowList>,
    /// Removes the list, so that the operator has all rights of the role.
    #[prost(bool, tag = "2")]
    pub all_rights: bool,
    /// When the operator expires; 0 means never.
    #[prost(uint64, optional, tag = "3")]
    pub expires_at: Option<u64>,
    /// The jobs that may sign in as the operator. A change revokes the tokens of earlier sign-ins.
    #[prost(message, optional, tag = "4")]
    pub pipeline: Option<PipelineIdentity>,
}

impl Terms {
    /// The form that a command has: `None` if the terms change nothing.
    #[must_use]
    pub fn if_any(self) -> Option<Terms> {
        (self != Terms::default()).then_some(self)
    }
}

/// Takes the [`ExpiryStep`] that is due for an operator, if any. Actor: the leader. Reply: `Done` or `Stopped`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ExpireOperator {
    /// The operator's name.
    #[prost(string, tag = "1")]
    pub name: String,
}

/// A consequence of an operator's expiry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExpiryStep {
    /// Only the operator's work stops. A jump of log time delays the removal, because correcting the clock could not
    /// undo that.
    StopWork,
    /// The operator is removed, which also stops their work.
    Remove,
}

impl Operator {
    /// Checks that the operator has access at `now`.
    ///
    /// # Errors
    /// [`Code::OperatorRemoved`], [`Code::OperatorExpired`].
    pub fn check_access(&self, now: u64) -> Result<(), Reject> {
        if self.status() == OperatorStatus::Removed {
            return Err(Reject::new(Code::OperatorRemoved, [&self.name]));
        }
        if self.expires_at != 0 && now >= self.expires_at {
            return Err(Reject::new(Code::OperatorExpired, [&self.name, &self.expires_at]));
        }
        Ok(())
    }

    /// What the leader must do now about the operator's expiry. A held cluster does nothing, because its backup may
    /// lack an extension, and it starts no work anyway.
    #[must_use]
    pub fn due_expiry_step(&self, r: &dyn Read, now: u64) -> Option<ExpiryStep> {
        let has_expired = self.status() == OperatorStatus::Active && self.check_access(now).is_err();
        if !has_expired || backup::hold(r).is_some() {
            return None;
        }
        if clock::deletion_time(r, now) >= self.expires_at {
            return Some(ExpiryStep::Remove);
        }
        rights::has_open_work(r, &self.name).then_some(ExpiryStep::StopWork)
    }

    /// Whether the operator can always manage the others: an admin with a certificate, all rights and no expiry.
    #[must_use]
    pub fn is_lasting_admin(&self) -> bool {
        self.uses_certificates() && self.role() == Role::Admin && self.allow.is_none() && self.expires_at == 0
    }
}

/// The active operators who have an expiry, by name.
#[must_use]
pub fn expiring(r: &dyn Read) -> Vec<Operator> {
    let names = OPERATORS_EXPIRING.suffixes(r, (), usize::MAX);
    let found = names
        .iter()
        .filter_map(|name| operator(r, &String::from_utf8_lossy(name)));
    found.collect()
}

/// Checks that every right of a list can take effect for a credential with this role and these options.
pub(super) fn check_list(
    list: &AllowList,
    role: Role,
    lacking: &[(Right, bool, &str)],
) -> Result<(), Reject> {
    if !list.is_valid() {
        return Err(check::invalid(
            "the list of rights",
            &"it is not in its stored form",
        ));
    }
    for (right, _) in list.rights() {
        let name = right.as_str();
        if role < right.role() {
            let cause = format_args!("{name} needs the role {}", right.role().as_str());
            return Err(check::invalid("--allow", &cause));
        }
        if let Some((_, _, option)) = lacking
            .iter()
            .find(|(taken, is_set, _)| *is_set && *taken == right)
        {
            return Err(check::invalid(
                "--allow",
                &format_args!("it has {name}, which {option} forbids"),
            ));
        }
    }
    Ok(())
}

/// Changes and stores an operator's terms. Returns whether they differ. The caller stops the work beyond them.
pub(crate) fn set_terms(
    txn: &mut Txn<'_>,
    record: &mut Operator,
    terms: &Terms,
    reason: &str,
) -> Result<bool, Reject> {
    let before = record.clone();
    if terms.allow.is_some() || terms.all_rights {
        record.allow.clone_from(&terms.allow);
    }
    record.expires_at = terms.expires_at.unwrap_or(record.expires_at);
    if terms.pipeline.is_some() {
        record.pipeline.clone_from(&terms.pipeline);
    }
    if *record == before {
        return Ok(false);
    }
    check_terms(txn, record, terms)?;
    let name = record.name.as_str();
    txn.put(&OPERATORS, name, record);
    if record.expires_at != 0 {
        txn.mark(&OPERATORS_EXPIRING, name);
    } else if before.expires_at != 0 {
        txn.delete(&OPERATORS_EXPIRING, name);
    }
    let pipeline = record.pipeline.clone().unwrap_or_default();
    let expires_at = Some(record.expires_at).filter(|at| *at != 0);
    let detail = [
        (
            "allow",
            record
                .allow
                .as_ref()
                .map_or("all".to_owned(), AllowList::to_string),
        ),
        (
            "expires_at",
            expires_at.map(|at| at.to_string()).unwrap_or_default(),
        ),
        ("claims", pipeline.claims_text()),
        ("issuer", pipeline.issuer),
        ("reason", reason.to_owned()),
    ];
    txn.emit("access.terms_changed", name, detail);
    if record.pipeline != before.pipeline {
        revoke_tokens(txn, name, "its operator has another pipeline now", |_| true);
    }
    Ok(true)
}

fn check_terms(txn: &Txn<'_>, record: &Operator, terms: &Terms) -> Result<(), Reject> {
    let name = record.name.as_str();
    if let Some(list) = &terms.allow {
        let work_only = record.restriction.as_ref().is_some_and(|limit| limit.work_only);
        check_list(list, record.role(), &[(Right::Devices, work_only, "--work-only")])?;
    }
    let allowed = txn.now + 1..=txn.now + limits::OPERATOR_EXPIRY_MAX;
    if terms
        .expires_at
        .is_some_and(|at| at != 0 && !allowed.contains(&at))
    {
        return Err(check::invalid("--expires", &"it must be in the next ten years"));
    }
    if let Some(pipeline) = &terms.pipeline {
        if !record.is_service {
            let cause = "a person cannot be bound to a pipeline, so add an operator for it";
            return Err(check::invalid("--issuer", &cause));
        }
        pipeline.check()?;
    }
    if !record.is_lasting_admin() {
        crate::backup::check_removal(txn, name)?;
        if is_last_admin(txn, name, txn.now) {
            return Err(Reject::new(Code::LastAdmin, [&name]));
        }
    }
    Ok(())
}

/// Forgets the expiry of an operator who is being removed.
pub(super) fn forget_expiry(txn: &mut Txn<'_>, record: &mut Operator) {
    if std::mem::take(&mut record.expires_at) != 0 {
        txn.delete(&OPERATORS_EXPIRING, record.name.as_str());
    }
}

pub(crate) fn check_expiry_index(r: &dyn Read, findings: &mut Findings) {
    let mut expected = operators(r);
    expected.retain(|record| record.expires_at != 0);
    let counts = [
        expiring(r).len(),
        OPERATORS_EXPIRING.suffixes(r, (), usize::MAX).len(),
    ];
    findings.equal(
        "operators with an expiry are indexed",
        "the index",
        counts,
        [expected.len(); 2],
    );
}
