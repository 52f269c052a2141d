//! Envelope and command: what travels in the log, encoded once at the edge.
//!
//! An entry that this binary does not understand is an error and halts the replica; it is never skipped, for
//! the others may understand it.

use std::fmt;

use prost::Message as _;

use crate::actor::{Actor, WireActor};
pub use crate::commands::Command;
use crate::commands::WireEnvelope;
use crate::ids::Id;
use crate::{
    access, approvals, backup, ca, cluster, dispatch, limits, models, nodes, pairing, policy, runs, tasks,
    vault, workers,
};

/// A request: who asks for what, under which request id.
#[derive(Clone, Debug, PartialEq)]
pub struct Envelope {
    /// A ULID by the asking side; the same for every retry.
    pub request_id: Id,
    /// Who asks, verified by the edge.
    pub actor: Actor,
    /// What is asked.
    pub command: Command,
}

impl Envelope {
    /// A request.
    #[must_use]
    pub fn new(request_id: Id, actor: Actor, command: impl Into<Command>) -> Envelope {
        Envelope {
            request_id,
            actor,
            command: command.into(),
        }
    }

    /// The bytes for the log. Encode once and carry these: `apply` hashes nothing else.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let head = WireEnvelope {
            request_id: self.request_id,
            actor: WireActor::from(&self.actor),
            command: None,
        };
        // The command's field is the message's last, and is written without a copy of what is in it.
        let mut bytes = Vec::with_capacity(head.encoded_len() + self.command.encoded_len());
        bytes.extend(head.encode_to_vec());
        self.command.encode(&mut bytes);
        bytes
    }
}

/// Why bytes are no envelope that this binary understands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Undecodable {
    /// No protobuf, or cut short.
    Malformed(String),
    /// Over `limits::ENVELOPE_MAX` bytes.
    TooLarge(usize),
    /// An actor of a later version.
    UnknownActor,
    /// A command of a later version, or one with an enum value of a later version.
    UnknownCommand,
}

impl fmt::Display for Undecodable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Undecodable::Malformed(cause) => write!(f, "the entry is damaged: {cause}"),
            Undecodable::TooLarge(size) => {
                write!(
                    f,
                    "the entry has {size} bytes; the limit is {}",
                    limits::ENVELOPE_MAX
                )
            }
            Undecodable::UnknownActor => {
                f.write_str("the entry names an actor that this version does not know")
            }
            Undecodable::UnknownCommand => {
                f.write_str("the entry holds a command that this version does not know")
            }
        }
    }
}

impl std::error::Error for Undecodable {}

/// Reads an entry.
///
/// # Errors
/// [`Undecodable`], on which a replica must halt: it needs a newer binary, or its log is damaged.
pub fn decode(bytes: &[u8]) -> Result<Envelope, Undecodable> {
    if bytes.len() > limits::ENVELOPE_MAX {
        return Err(Undecodable::TooLarge(bytes.len()));
    }
    let wire = WireEnvelope::decode(bytes).map_err(|error| Undecodable::Malformed(error.to_string()))?;
    let actor = wire.actor.into_actor().ok_or(Undecodable::UnknownActor)?;
    let command = wire.command.ok_or(Undecodable::UnknownCommand)?;
    if !command.is_known() {
        return Err(Undecodable::UnknownCommand);
    }
    Ok(Envelope {
        request_id: wire.request_id,
        actor,
        command,
    })
}

impl Command {
    /// Stable dotted name, such as `pairing.approve`; `unknown` for what [`decode`] refuses.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.row().map_or("unknown", |row| row.name)
    }

    /// The feature level that a cluster must have before this may be proposed: the one of the version that
    /// brought the command.
    #[must_use]
    pub fn feature_level(&self) -> u32 {
        if crate::schedules::has_caller_decision(self)
            || backup::needs_level_5(self)
            || models::has_settings(self)
            || self.binds_or_limits_approvals()
        {
            return 5;
        }
        if policy::has_policy_decision(self) {
            return policy::LEVEL;
        }
        self.row().map_or(limits::FIRST_FEATURE_LEVEL, |row| row.level)
    }

    /// Whether the command has a field about approvals that a replica of level 4 would ignore.
    fn binds_or_limits_approvals(&self) -> bool {
        match self {
            Command::Approvals(command) => match &command.action {
                Some(approvals::Action::CreateGrant(create)) => create.run.is_some(),
                Some(approvals::Action::SetPolicy(set)) => set.policy.forbid_unbound.is_some(),
                _ => false,
            },
            Command::Access(command) => {
                matches!(&command.action, Some(access::Action::CreateToken(create)) if create.no_approve)
            }
            _ => false,
        }
    }

    /// Whether this binary knows the command and every enum value in it.
    fn is_known(&self) -> bool {
        match self {
            Command::Cluster(command) => command.action.as_ref().is_some_and(cluster_is_known),
            Command::Access(command) => command.action.as_ref().is_some_and(access_is_known),
            Command::Identity(command) => command.action.is_some(),
            Command::Pairing(command) => command.action.as_ref().is_some_and(pairing_is_known),
            Command::Nodes(command) => command.action.as_ref().is_some_and(nodes_is_known),
            Command::Dispatch(command) => command.action.as_ref().is_some_and(dispatch_is_known),
            Command::Ca(command) => command.action.as_ref().is_some_and(ca_is_known),
            Command::Approvals(command) => command.action.as_ref().is_some_and(approvals_is_known),
            Command::Workers(command) => command.action.as_ref().is_some_and(workers_is_known),
            Command::Runs(command) => command.action.as_ref().is_some_and(runs_is_known),
            Command::Policy(command) => command.action.as_ref().is_some_and(policy_is_known),
            Command::Backup(command) => command.action.as_ref().is_some_and(backup_is_known),
            Command::Models(command) => command.action.as_ref().is_some_and(models_is_known),
            Command::Tasks(command) => command.action.as_ref().is_some_and(tasks_is_known),
            Command::Schedules(command) => command.action.as_ref().is_some_and(schedules_is_known),
            Command::Journal(command) => command.action.is_some(),
            Command::Egress(command) => command.action.is_some(),
            Command::Vault(command) => command.action.as_ref().is_some_and(vault_is_known),
        }
    }
}

fn schedules_is_known(action: &crate::schedules::Action) -> bool {
    use crate::schedules::{Action, Overlap, Target};
    let Action::Set(command) = action else { return true };
    let is_target_known = match &command.spec.target {
        Some(Target::Job(job)) => dispatch::Priority::is_valid(job.priority),
        Some(Target::Run(run)) => run_is_known(run),
        None => true,
    };
    is_target_known && Overlap::is_valid(command.spec.overlap)
}

fn run_is_known(run: &runs::StartRun) -> bool {
    dispatch::Effect::is_valid(run.effect) && workers::Evidence::is_valid(run.min_evidence)
}

fn policy_is_known(action: &policy::Action) -> bool {
    match action {
        policy::Action::Permit(command) => access::Role::is_valid(command.principal.role),
        policy::Action::Set(_) | policy::Action::Remove(_) => true,
    }
}

fn backup_is_known(action: &backup::Action) -> bool {
    match action {
        backup::Action::Record(command) => backup::Step::is_valid(command.failed_step),
        backup::Action::Readmit(command) => crate::identity::CertificateKind::is_valid(command.kind),
        _ => true,
    }
}

fn models_is_known(action: &models::Action) -> bool {
    match action {
        models::Action::SetBudget(command) => models::Window::is_valid(command.budget.window),
        models::Action::Remove(command) => models::Kind::is_valid(command.kind),
        _ => true,
    }
}

fn tasks_is_known(action: &tasks::Action) -> bool {
    match action {
        tasks::Action::Append(command) => tasks::Kind::is_valid(command.kind),
        _ => true,
    }
}

fn vault_is_known(action: &vault::Action) -> bool {
    match action {
        vault::Action::Reseal(command) => command.blobs.iter().all(|blob| blob.place.is_some()),
        _ => true,
    }
}

fn cluster_is_known(action: &cluster::Action) -> bool {
    match action {
        cluster::Action::SetReplicaStatus(command) => cluster::ReplicaStatus::is_valid(command.status),
        _ => true,
    }
}

fn access_is_known(action: &access::Action) -> bool {
    match action {
        access::Action::AddOperator(command) => access::Role::is_valid(command.role),
        access::Action::SetRole(command) => access::Role::is_valid(command.role),
        access::Action::CreateToken(command) => access::Role::is_valid(command.role),
        access::Action::CompanySignIn(command) => command.role.is_none_or(access::Role::is_valid),
        access::Action::RemoveOperator(_)
        | access::Action::RestoreOperator(_)
        | access::Action::RecoverAdmin(_)
        | access::Action::ForgetOperator(_)
        | access::Action::SetLimit(_)
        | access::Action::RevokeToken(_)
        | access::Action::OpenSession(_) => true,
    }
}

fn pairing_is_known(action: &pairing::Action) -> bool {
    match action {
        pairing::Action::MintCode(command) => pairing::Method::is_valid(command.method),
        pairing::Action::BeginAttempt(command) => pairing::Method::is_valid(command.method),
        _ => true,
    }
}

fn nodes_is_known(action: &nodes::Action) -> bool {
    match action {
        nodes::Action::Register(command) => command
            .capabilities
            .iter()
            .all(|capability| nodes::Effect::is_valid(capability.effect)),
        nodes::Action::DetachMany(command) => command.ends.iter().all(|end| nodes::How::is_valid(end.how)),
        _ => true,
    }
}

fn dispatch_is_known(action: &dispatch::Action) -> bool {
    match action {
        dispatch::Action::Complete(command) => dispatch::Outcome::is_valid(command.outcome),
        dispatch::Action::Submit(command) => dispatch::Priority::is_valid(command.priority),
        _ => true,
    }
}

fn ca_is_known(action: &ca::Action) -> bool {
    match action {
        ca::Action::AdvanceRoot(command) => ca::Phase::is_valid(command.from),
        ca::Action::RevertRoot(command) => ca::Phase::is_valid(command.from),
        _ => true,
    }
}

fn approvals_is_known(action: &approvals::Action) -> bool {
    match action {
        approvals::Action::CreateGrant(command) => {
            approvals::Risk::is_valid(command.risk) && command.run.as_deref().is_none_or(run_is_known)
        }
        approvals::Action::Decide(command) => approvals::Scope::is_valid(command.scope),
        _ => true,
    }
}

fn workers_is_known(action: &workers::Action) -> bool {
    match action {
        workers::Action::SetPolicy(command) => command
            .policy
            .capabilities
            .iter()
            .all(|capability| workers::Evidence::is_valid(capability.min_evidence)),
        _ => true,
    }
}

fn runs_is_known(action: &runs::Action) -> bool {
    match action {
        runs::Action::StartRun(command) => run_is_known(command),
        runs::Action::Finish(command) => runs::Outcome::is_valid(command.outcome),
        runs::Action::Reconcile(command) => command
            .held
            .iter()
            .all(|held| runs::HeldState::is_valid(held.state)),
        _ => true,
    }
}
