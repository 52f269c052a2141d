//! Secrets of services. An admin binds one to a bundle and to operator labels, and deployments deliver it.
//!
//! Invariants: only an admin gives a machine a label of such a secret, directly, through an enrolment key, or by
//! pairing another machine as a labelled device, and from feature level 7 only an admin takes such a secret away; only
//! an admin renames devices; no machine can match two secrets for one credential.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::rules::check_name;
use super::{Action, Command, Secret, secret};
use crate::ids::Id;
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::rights::TRUSTED_LABELS;
use crate::tables::{SECRETS_OF_TOOLS, Text};
use crate::txn::Txn;
use crate::{Feature, check, identity, limits, nodes, teams};

type Labels = BTreeMap<String, String>;

/// The machines and the service that get a secret's value.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ServiceScope {
    /// The bundle's name.
    #[prost(string, tag = "1")]
    pub bundle: String,
    /// The name under which the bundle's services read the value.
    #[prost(string, tag = "2")]
    pub credential: String,
    /// The operator labels that a node must all have. There is at least one, because operators can enrol machines.
    #[prost(btree_map = "string, string", tag = "3")]
    pub labels: BTreeMap<String, String>,
    /// The team that a node must be in. If empty, no deployment of a team gets the secret.
    #[prost(string, tag = "4")]
    pub team: String,
}

// A tool's name has no slash, so these keys can share the index of tools.
fn bundle_key(bundle: &str) -> String {
    format!("bundle/{bundle}")
}

const ANY_KEY: &str = "service/";

fn label_key(name: &str, value: &str) -> String {
    format!("label/{name}={value}")
}

/// The attributes of a machine that decide which secrets it may get.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Recipient {
    /// Its operator labels.
    pub labels: Labels,
    /// Its team; empty for none.
    pub team: String,
}

impl Recipient {
    /// Reads the labels and the team of a device.
    #[must_use]
    pub fn of(r: &dyn Read, device_id: Id) -> Recipient {
        Recipient {
            labels: nodes::operator_labels(r, device_id),
            team: teams::of_device(r, device_id),
        }
    }
}

impl ServiceScope {
    /// Whether the secret is for this machine.
    #[must_use]
    pub fn reaches(&self, machine: &Recipient) -> bool {
        self.is_for_team(&machine.team) && has_all(&machine.labels, &self.labels)
    }

    fn is_for_team(&self, team: &str) -> bool {
        self.team.is_empty() || self.team == team
    }

    pub(super) fn keys(&self) -> Vec<String> {
        let labels = self.labels.iter().map(|(name, value)| label_key(name, value));
        labels
            .chain([bundle_key(&self.bundle), ANY_KEY.to_owned()])
            .collect()
    }

    /// This scope, with its omitted parts taken from the one that it replaces.
    pub(super) fn completed(&self, replaced: Option<ServiceScope>) -> ServiceScope {
        let mut scope = replaced.unwrap_or_default();
        if !self.bundle.is_empty() {
            scope.bundle.clone_from(&self.bundle);
        }
        if !self.credential.is_empty() {
            scope.credential.clone_from(&self.credential);
        }
        if !self.labels.is_empty() {
            scope.labels.clone_from(&self.labels);
        }
        if !self.team.is_empty() {
            scope.team.clone_from(&self.team);
        }
        scope
    }

    pub(super) fn check(&self) -> Result<(), Reject> {
        if self.bundle.is_empty() || self.credential.is_empty() || self.labels.is_empty() {
            let cause = "a secret of a service needs --bundle NAME, --credential NAME and --label NAME=VALUE";
            return Err(check::invalid("the scope", &cause));
        }
        check_name("the bundle", &self.bundle)?;
        check_name("the credential", &self.credential)?;
        identity::check_labels(&self.labels)
    }
}

impl fmt::Display for ServiceScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let labels = Vec::from_iter(self.labels.iter().map(|(name, value)| format!("{name}={value}")));
        write!(
            f,
            "{} of {} on {}",
            self.credential,
            self.bundle,
            labels.join(",")
        )?;
        match self.team.as_str() {
            "" => Ok(()),
            team => write!(f, " in the team {team}"),
        }
    }
}

/// Whether `labels` has all of `wanted`.
#[must_use]
pub fn has_all(labels: &Labels, wanted: &Labels) -> bool {
    wanted.iter().all(|(name, value)| labels.get(name) == Some(value))
}

fn names(r: &dyn Read, key: &str, limit: usize) -> impl Iterator<Item = String> + use<> {
    let names = SECRETS_OF_TOOLS.suffixes(r, Text(key), limit).into_iter();
    names.map(|name| String::from_utf8_lossy(&name).into_owned())
}

/// The secrets that are bound to a bundle, by name.
#[must_use]
pub fn secrets_of_bundle(r: &dyn Read, bundle: &str) -> Vec<Secret> {
    let names = names(r, &bundle_key(bundle), limits::SECRETS);
    names.filter_map(|name| secret(r, &name)).collect()
}

/// The secret with this name and serial, if its present scope allows it to the bundle on this machine.
#[must_use]
pub fn may_hold(
    r: &dyn Read,
    (name, serial): (&str, u64),
    bundle: &str,
    machine: &Recipient,
) -> Option<Secret> {
    let allows = |scope: &ServiceScope| scope.bundle == bundle && scope.reaches(machine);
    secret(r, name).filter(|secret| secret.serial == serial && secret.service().is_some_and(allows))
}

/// The secrets that reach a machine as it is `before`, and not `after`.
pub(crate) fn secrets_lost(r: &dyn Read, before: &Recipient, after: &Recipient) -> Vec<Secret> {
    // A secret is indexed under each of its labels, so only those that the machine loses need a search.
    let is_lost = |(name, value): &(&String, &String)| {
        before.team != after.team || after.labels.get(*name) != Some(value)
    };
    let keys = before
        .labels
        .iter()
        .filter(is_lost)
        .map(|(name, value)| label_key(name, value));
    let candidates = BTreeSet::from_iter(keys.flat_map(|key| names(r, &key, limits::SECRETS)));
    let mut lost = Vec::from_iter(candidates.iter().filter_map(|name| secret(r, name)));
    lost.retain(|secret| {
        secret
            .service()
            .is_some_and(|scope| scope.reaches(before) && !scope.reaches(after))
    });
    lost
}

/// The name of a secret with this key in the index that could reach a machine of this team.
fn first_for(r: &dyn Read, key: &str, team: &str) -> Option<String> {
    names(r, key, limits::SECRETS).find(|name| {
        secret(r, name).is_some_and(|secret| secret.service().is_some_and(|scope| scope.is_for_team(team)))
    })
}

/// One of these labels that a secret for a machine of this team is bound to, as `NAME=VALUE`, and that secret's name.
#[must_use]
pub fn guarded(r: &dyn Read, labels: &Labels, team: &str) -> Option<(String, String)> {
    labels.iter().find_map(|(name, value)| {
        let secret = first_for(r.whole(), &label_key(name, value), team)?;
        Some((format!("{name}={value}"), secret))
    })
}

/// A secret's name for a refusal, unless the actor's teams do not have that secret.
fn shown(txn: &Txn<'_>, name: String) -> String {
    let team = secret(txn, &name).and_then(|secret| Some(secret.service()?.team.clone()));
    let limit = teams::limit_of(txn, txn.actor);
    let of = teams::Teams::of(team);
    teams::shown(limit.as_ref(), of.as_ref(), name)
}

/// Refuses an actor who is no admin, if a machine would get a label of a secret.
pub(crate) fn check_labelling(txn: &Txn<'_>, labels: &Labels, team: &str) -> Result<(), Reject> {
    match guarded(txn, labels, team) {
        Some((label, secret)) if !txn.may(TRUSTED_LABELS) => Err(Reject::new(
            Code::LabelGuardsSecret,
            [&label, &shown(txn, secret)],
        )),
        _ => Ok(()),
    }
}

/// Lets only admins rename devices while a service has a secret, because files give labels to machines by their names.
pub(crate) fn check_renaming(txn: &Txn<'_>) -> Result<(), Reject> {
    match names(txn, ANY_KEY, 1).next() {
        Some(secret) if !txn.may(TRUSTED_LABELS) => {
            Err(Reject::new(Code::NameGuardsSecret, [&shown(txn, secret)]))
        }
        _ => Ok(()),
    }
}

/// Refuses a secret unless its team or a label separates its machines from those of the credential's other secrets.
pub(super) fn check_distinct(r: &dyn Read, new: &Secret) -> Result<(), Reject> {
    let Some(own) = new.service() else { return Ok(()) };
    teams::check_known(r, teams::Teams::of([&own.team]).as_ref())?;
    let differs =
        |(name, value): (&String, &String)| own.labels.get(name).is_some_and(|own_value| own_value != value);
    let overlaps = |scope: &ServiceScope| {
        let shares_team = scope.is_for_team(&own.team) || own.team.is_empty();
        scope.credential == own.credential && shares_team && !scope.labels.iter().any(differs)
    };
    let mut others = secrets_of_bundle(r, &own.bundle).into_iter();
    match others.find(|other| other.service().is_some_and(overlaps)) {
        Some(other) => Err(Reject::new(
            Code::SecretsShareMachines,
            [&other.name, &own.credential, &own.bundle],
        )),
        None => Ok(()),
    }
}

/// The feature level that the command's fields need, because an older replica would ignore them. 0 if there is none.
pub(crate) fn field_level(command: &crate::Command) -> u32 {
    let crate::Command::Vault(Command {
        action: Some(Action::SetSecret(set)),
    }) = command
    else {
        return 0;
    };
    Feature::Deployments.level_if(set.binding.service.is_some())
}
