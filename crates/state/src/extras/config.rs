//! Declarative configuration: [`Apply`] runs many commands of other domains in one log entry, and records in
//! [`crate::ownership`] which objects its configuration set created.
//!
//! A replica plans the steps on a [`Draft`], which runs the same code on a view. Invariants: all steps take effect or
//! none; each step needs the role of its own command; a step is rejected if its object changed since it was planned,
//! or belongs to another set; a step removes only an object that the same set created.

pub(super) mod hooks;
mod rules;

use prost::Message as _;
pub(crate) use rules::apply;
pub use rules::{Draft, check_set_name};

pub use crate::commands::config::{Action, Command};
use crate::ids::{Digest, Id};
use crate::ownership::Kind;
use crate::read::Read;
use crate::{
    approvals, deployments, egress, identity, models, nodes, notify, pairing, policy, schedules, tables,
    workers,
};

/// The maximum number of steps in one entry, which bounds how long the entry delays others.
pub const STEPS: usize = 2_000;

/// Runs steps in order, all or none. Actor: an operator who may issue each step's command. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Apply {
    /// The name of the configuration set.
    #[prost(string, tag = "1")]
    pub set: String,
    /// At most [`STEPS`] steps.
    #[prost(message, repeated, tag = "2")]
    pub steps: Vec<Step>,
}

impl Apply {
    /// Whether this binary knows every command and enum value in the steps.
    pub(crate) fn is_known(&self) -> bool {
        self.steps.iter().all(|step| {
            let is_known = |change: &Change| change.command().is_known();
            // A change of a newer release decodes as none.
            Kind::is_valid(step.kind) && step.change.as_ref().map_or(!step.release.is_empty(), is_known)
        })
    }
}

/// The change of one object. It has a `change`, something to `release`, or both.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Step {
    /// The object's kind.
    #[prost(enumeration = "Kind", tag = "1")]
    pub kind: i32,
    /// The object's name: empty for a policy, and the device id for labels.
    #[prost(string, tag = "2")]
    pub name: String,
    /// The object's [`version`] when the step was planned.
    #[prost(message, required, tag = "3")]
    pub expected: Digest,
    /// Whether the step prunes the object, which the set must then have created.
    #[prost(bool, tag = "4")]
    pub prunes: bool,
    /// The names of the ownership records to delete first, whichever set has them.
    #[prost(string, repeated, tag = "5")]
    pub release: Vec<String>,
    /// The command to run.
    #[prost(
        oneof = "Change",
        tags = "10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 20, 21, 22, 23, 24, 25, 26, 27, 28, 29"
    )]
    pub change: Option<Change>,
}

macro_rules! changes {
    ($($tag:tt $variant:ident $domain:ident::$command:ident;)*) => {
        /// A command that a step may run. The `ttl_ms` of `ExtendKey` counts from the key's creation here, and
        /// `SetReceiver` also resumes a suspended receiver.
        #[derive(Clone, PartialEq, prost::Oneof)]
        #[allow(clippy::large_enum_variant, reason = "the number of steps is limited")]
        pub enum Change {
            $(
                #[doc = concat!("See [`", stringify!($domain), "::", stringify!($command), "`].")]
                #[prost(message, tag = $tag)]
                $variant($domain::$command),
            )*
        }

        impl Change {
            fn command(&self) -> crate::Command {
                match self {
                    $(Change::$variant(command) => Clone::clone(command).into(),)*
                }
            }
        }
    };
}

changes! {
    10 SetAccessPolicy policy::Set;
    11 RemoveAccessPolicy policy::Remove;
    12 SetWorkerPolicy workers::SetPolicy;
    13 SetApprovalPolicy approvals::SetPolicy;
    14 SetDevicePolicy identity::SetPolicy;
    15 SetEgress egress::SetPolicy;
    16 SetProvider models::SetProvider;
    17 SetProject models::SetProject;
    18 SetBudget models::SetBudget;
    19 RemoveSetting models::Remove;
    20 CreateKey pairing::CreateKey;
    21 ExtendKey pairing::ExtendKey;
    22 RevokeKey pairing::RevokeKey;
    23 Label nodes::Label;
    24 SetSchedule schedules::Set;
    25 RemoveSchedule schedules::Remove;
    26 SetReceiver notify::Set;
    27 RemoveReceiver notify::Remove;
    28 SetDeployment deployments::Set;
    29 RemoveDeployment deployments::Remove;
}

/// The enrolment key with this name, unless it is revoked.
#[must_use]
pub fn live_key(r: &dyn Read, name: &str) -> Option<pairing::EnrolmentKey> {
    pairing::key_by_name(r, name).filter(|key| key.revoked_at == 0)
}

/// A digest that changes whenever an operator changes the object or a receiver is suspended, but not when the object is
/// merely used. It is zero if the object does not exist, or is a policy that was never set.
#[must_use]
pub fn version(r: &dyn Read, kind: Kind, name: &str) -> Digest {
    let number = |number: u64| number.to_be_bytes().to_vec();
    let stored = |key: Vec<u8>| r.get(&key).map(Vec::from);
    let bytes = match kind {
        Kind::AccessPolicy => {
            let head = policy::head(r);
            head.in_force.then(|| number(head.version))
        }
        Kind::WorkerPolicy => workers::policy(r).map(|it| number(it.version)),
        Kind::ApprovalPolicy => stored(tables::APPROVAL_POLICY.key(())),
        Kind::DevicePolicy => stored(tables::CERTIFICATE_POLICY.key(())),
        Kind::Egress => Some(egress::policy(r))
            .filter(|it| !it.is_blank())
            .map(|it| number(it.version)),
        Kind::Provider => stored(tables::PROVIDERS.key(name)),
        Kind::Project => stored(tables::PROJECTS.key(name)),
        Kind::Budget => stored(tables::BUDGETS.key(name)),
        Kind::EnrolmentKey => {
            live_key(r, name).map(|it| format!("{} {} {}", it.id, it.uses, it.expires_at).into_bytes())
        }
        Kind::Labels => Id::parse(name).map(|id| {
            let labels = nodes::operator_labels(r, id).into_iter();
            let lines = labels.map(|(name, value)| format!("{name}={value}\n"));
            lines.collect::<String>().into_bytes()
        }),
        Kind::Schedule => schedules::schedule(r, name).map(|it| number(it.revision)),
        Kind::Deployment => deployments::deployment(r, name).map(|it| it.latest_rollout.to_bytes().to_vec()),
        Kind::Receiver => notify::receiver(r, name).map(|it| {
            let numbers = [it.serial, it.secret_index, it.is_suspended.into()]
                .map(number)
                .concat();
            [numbers, it.spec.encode_to_vec()].concat()
        }),
    };
    bytes.map_or(Digest::ZERO, |bytes| Digest::of(&bytes))
}

/// An object as messages name it, such as `the budget nightly`.
#[must_use]
pub fn describe(kind: Kind, name: &str) -> String {
    let noun = match kind {
        Kind::Egress => "egress policy".to_owned(),
        Kind::Labels if name.contains('/') => "label".to_owned(),
        Kind::Labels => "labels of".to_owned(),
        _ => kind.as_str().replace('_', " "),
    };
    format!("the {noun} {name}").trim_end().to_owned()
}

/// The feature level that the steps of a configuration need.
pub(super) fn field_level(command: &crate::Command) -> u32 {
    let crate::Command::Config(Command {
        action: Some(Action::Apply(apply)),
    }) = command
    else {
        return 0;
    };
    let changes = apply.steps.iter().filter_map(|it| it.change.as_ref());
    let has_deployment = apply.steps.iter().any(|it| it.kind() == Kind::Deployment);
    let levels = changes.map(|it| it.command().feature_level());
    levels.fold(crate::Feature::Deployments.level_if(has_deployment), u32::max)
}
