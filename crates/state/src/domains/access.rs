//! Operators and their roles. See [`Operator`] and [`Role`]; nodes and replicas have no role.
//!
//! Invariants: names are unique; there is always an active admin, and no entry revokes the last admin's last
//! certificate; the entry that removes an operator also revokes its certificates. [`crate::rights`] stops the work of
//! an operator who is removed or demoted.

mod capacity;
mod company;
mod delegates;
pub(crate) mod owner;
mod pipeline;
mod rules;
mod terms;
mod token_commands;
mod tokens;
mod usage;

pub use capacity::{ForgetOperator, Lockout, Places, places};
pub use company::{CompanyIdentity, CompanySignIn, RestoreOperator, company_operator};
pub use delegates::is_delegated;
pub use owner::Owner;
pub use pipeline::{PipelineIdentity, PipelineSignIn, check_id_token_unused};
pub(crate) use rules::change_role;
pub use rules::last_admin_certificate;
pub(crate) use rules::{active, admit, apply, is_last_admin};
pub use terms::{ExpireOperator, ExpiryStep, Terms, expiring};
pub(crate) use terms::{check_expiry_index, set_terms};
pub use token_commands::{CreateToken, OpenSession, RevokeToken};
pub use tokens::{
    LOGGED_OUT, SIGNED_OUT, Token, TokenKey, TokenKind, check_token, is_token_key, login_digits, role_with,
    token, token_key, tokens,
};
pub(crate) use tokens::{revoke_children, revoke_tokens};
pub use usage::{RecordUse, Usage};

pub use palyra_types::Role;
use palyra_types::rights::AllowList;

pub use crate::commands::access::{Action, Command};
use crate::identity::NewCertificate;
use crate::read::Read;
use crate::rights::Transfer;
pub use crate::shares::SetLimit;
use crate::{Feature, tables};

/// Whether an operator has access to the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum OperatorStatus {
    /// The operator has access.
    Active = 0,
    /// The operator's access was revoked.
    Removed = 1,
}

named!(OperatorStatus);

/// A person or program that uses the cluster through the CLI or the API.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Operator {
    /// The operator's name, matching `[a-z0-9][a-z0-9._-]{0,62}`.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The operator's role.
    #[prost(enumeration = "Role", tag = "2")]
    pub role: i32,
    /// Whether the operator is active or removed.
    #[prost(enumeration = "OperatorStatus", tag = "3")]
    pub status: i32,
    /// When the operator was added.
    #[prost(uint64, tag = "4")]
    pub created_at: u64,
    /// The actor that added the operator.
    #[prost(string, tag = "5")]
    pub created_by: String,
    /// When the operator was removed; 0 while active.
    #[prost(uint64, tag = "6")]
    pub removed_at: u64,
    /// The single sign-on identity, if the operator signs in with a company account.
    #[prost(message, optional, tag = "7")]
    pub company: Option<CompanyIdentity>,
    /// The operator's limits beyond those of the role.
    #[prost(message, optional, tag = "20")]
    pub restriction: Option<crate::teams::Restriction>,
    /// The only rights that the operator has. If `None`, they are all those of the role.
    #[prost(message, optional, tag = "21")]
    pub allow: Option<AllowList>,
    /// When the operator's access ends (exclusive); 0 means never.
    #[prost(uint64, tag = "22")]
    pub expires_at: u64,
    /// Whether the operator is not a person, and has no certificate.
    #[prost(bool, tag = "23")]
    pub is_service: bool,
    /// The jobs that may sign in as this service.
    #[prost(message, optional, tag = "24")]
    pub pipeline: Option<PipelineIdentity>,
}

impl Operator {
    /// Whether the operator is active and has certificates, which a service or a company account has not.
    #[must_use]
    pub fn uses_certificates(&self) -> bool {
        self.status() == OperatorStatus::Active && self.company.is_none() && !self.is_service
    }
}

/// Adds an operator with a first certificate. May reuse a removed operator's name. Actor: admin. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct AddOperator {
    /// The new operator's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The new operator's role.
    #[prost(enumeration = "Role", tag = "2")]
    pub role: i32,
    /// The new operator's first certificate.
    #[prost(message, required, tag = "3")]
    pub certificate: NewCertificate,
    /// The new operator's restriction. Needs feature level 6.
    #[prost(message, optional, tag = "4")]
    pub restriction: Option<crate::teams::Restriction>,
    /// The new operator's list of rights and expiry. Needs feature level 7.
    #[prost(message, optional, tag = "5")]
    pub terms: Option<Terms>,
}

/// Adds an operator that is not a person. It has no certificate, and only a pipeline can sign in as it. Actor: an admin
/// who may issue credentials. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct AddService {
    /// The new operator's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The new operator's role.
    #[prost(enumeration = "Role", tag = "2")]
    pub role: i32,
    /// The new operator's restriction.
    #[prost(message, optional, tag = "3")]
    pub restriction: Option<crate::teams::Restriction>,
    /// The new operator's list of rights, expiry and pipeline.
    #[prost(message, optional, tag = "4")]
    pub terms: Option<Terms>,
}

/// Hands an operator's automation to another. The operator keeps access. Actor: admin. Reply: `Done` or `Stopped`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct TransferAutomation {
    /// The present owner.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The new owner.
    #[prost(message, required, tag = "2")]
    pub transfer: Transfer,
}

/// Adds an admin at the request of a local user on a replica's machine, for when all admins are locked out. May reuse a
/// removed operator's name. Actor: replica. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RecoverAdmin {
    /// The new admin's name, which no active operator may have.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The new admin's first certificate.
    #[prost(message, required, tag = "2")]
    pub certificate: NewCertificate,
    /// The user and host that made the request. Must not be empty.
    #[prost(string, tag = "3")]
    pub asked_by: String,
}

/// Removes an operator and revokes its certificates. Actor: admin. Reply: `Done` or `Stopped`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RemoveOperator {
    /// The name of the operator to remove.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The reason for the removal; may be empty.
    #[prost(string, tag = "2")]
    pub reason: String,
    /// The new owner of the operator's automation, which otherwise stops. Needs feature level 7.
    #[prost(message, optional, tag = "3")]
    pub transfer: Option<Transfer>,
}

/// Changes an operator's role. Actor: admin. Reply: `Done` or `Stopped`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SetRole {
    /// The operator's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The new role.
    #[prost(enumeration = "Role", tag = "2")]
    pub role: i32,
}

/// The operator with this name, removed or not.
#[must_use]
pub fn operator(r: &dyn Read, name: &str) -> Option<Operator> {
    tables::OPERATORS.get(r, name)
}

/// All operators, including removed ones, ordered by name.
#[must_use]
pub fn operators(r: &dyn Read) -> Vec<Operator> {
    tables::OPERATORS.list(r, (), usize::MAX)
}

/// The feature level that a command needs for a list of rights, an expiry or a transfer.
pub(crate) fn field_level(command: &crate::Command) -> u32 {
    Feature::NamedRights.level_if(match command {
        crate::Command::Access(command) => match &command.action {
            Some(Action::AddOperator(add)) => add.terms.is_some(),
            Some(Action::RemoveOperator(remove)) => remove.transfer.is_some(),
            Some(Action::CreateToken(create)) => create.allow.is_some(),
            _ => false,
        },
        crate::Command::Teams(command) => {
            matches!(&command.action, Some(crate::teams::Action::Restrict(restrict)) if restrict.terms.is_some())
        }
        _ => false,
    })
}
