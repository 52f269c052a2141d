//! Applies the commands that set, switch, destroy and remove secrets.

use super::{
    Action, DestroyVersion, RemoveSecret, Secret, SecretScope, SetSecret, UseVersion, Version, keks, rekey,
    secret, secrets_of_tool,
};
use crate::reject::{Code, Reject};
use crate::reply::{Reply, SecretSet};
use crate::tables::{Blob, KEKS, SECRET_VALUES, SECRETS, SECRETS_OF_TOOLS, Text};
use crate::txn::Txn;
use crate::{check, limits};

pub(crate) fn apply(txn: &mut Txn<'_>, action: &Action) -> Result<Reply, Reject> {
    match action {
        Action::SetSecret(command) => return set(txn, command),
        Action::UseVersion(command) => use_version(txn, command),
        Action::DestroyVersion(command) => destroy(txn, command),
        Action::RemoveSecret(command) => remove(txn, command),
        Action::BeginRekey(command) => rekey::begin(txn, command),
        Action::Acknowledge(command) => rekey::acknowledge(txn, command),
        Action::AdvanceRekey(command) => rekey::advance(txn, command),
        Action::AbortRekey(command) => rekey::abort(txn, command),
        Action::Reseal(command) => rekey::reseal(txn, command),
        Action::ExportKek(command) => rekey::export(txn, command),
    }?;
    Ok(Reply::done())
}

fn set(txn: &mut Txn<'_>, command: &SetSecret) -> Result<Reply, Reject> {
    check_name("the secret's name", &command.name)?;
    check::text("the reason", &command.reason, limits::REASON_MAX)?;
    for blob in [&command.key_sealed, &command.value_sealed, &command.seed_sealed] {
        check::bytes("the sealed secret", blob, limits::SEALED_MAX)?;
    }
    let mut record = replaced(txn, command)?;
    let binding = command.binding.completed(record.version(record.current));
    check_binding(&binding)?;
    let number = record.versions.last().map_or(0, |newest| newest.number) + 1;
    say(txn, "secret.set", &record.name, number, &binding, &command.reason);
    record.current = number;
    record.versions.push(Version {
        number,
        binding,
        key_sealed: command.key_sealed.clone(),
        set_at: txn.now,
        set_by: txn.actor.to_string(),
        destroyed_at: 0,
    });
    if record.versions.len() > limits::SECRET_VERSIONS {
        let oldest = record.versions.remove(0);
        txn.delete(&SECRET_VALUES, (record.serial, oldest.number));
    }
    let bytes = command.value_sealed.clone();
    txn.put(&SECRET_VALUES, (record.serial, number), &Blob { bytes });
    store(txn, &record)?;
    store_first_seed(txn, &command.seed_sealed);
    Ok(Reply::SecretSet(SecretSet { version: number }))
}

/// Stores the seed from which keys are derived, unless the cluster has one.
pub(crate) fn store_first_seed(txn: &mut Txn<'_>, sealed: &bytes::Bytes) {
    let mut keys = keks(txn);
    if keys.seed_sealed.is_empty() {
        keys.seed_sealed = sealed.clone();
        txn.put(&KEKS, (), &keys);
    }
}

/// The secret that the command updates, after checking its version. For a new secret, a record without versions.
fn replaced(txn: &Txn<'_>, command: &SetSecret) -> Result<Secret, Reject> {
    let name = &command.name;
    match secret(txn, name) {
        Some(found) if found.current == command.replaces => Ok(found),
        Some(found) => Err(Reject::new(Code::SecretChanged, [name, &found.current])),
        None if command.replaces != 0 => Err(Reject::new(Code::NoSuchSecret, [name])),
        None if SECRETS.suffixes(txn, (), limits::SECRETS).len() >= limits::SECRETS => Err(Reject::new(
            Code::TooManySecrets,
            [&"the vault", &limits::SECRETS],
        )),
        None => Ok(Secret {
            name: name.clone(),
            serial: txn.index,
            ..Secret::default()
        }),
    }
}

impl SecretScope {
    /// This scope, with its omitted parts taken from the version that it replaces.
    #[must_use]
    pub fn completed(&self, replaced: Option<&Version>) -> SecretScope {
        let mut binding = replaced.map(|it| it.binding.clone()).unwrap_or_default();
        if let Some(service) = &self.service {
            let service = Some(service.completed(binding.service));
            return SecretScope {
                service,
                ..self.clone()
            };
        } else if *self != SecretScope::default() {
            binding.service = None;
        }
        binding.plain = self.plain || (binding.plain && self.hosts.is_empty());
        if !self.hosts.is_empty() {
            binding.hosts.clone_from(&self.hosts);
        }
        if !self.header.is_empty() {
            binding.header.clone_from(&self.header);
            binding.template.clone_from(&self.template);
        }
        if !self.tools.is_empty() {
            binding.tools.clone_from(&self.tools);
        }
        binding
    }
}

fn check_binding(binding: &SecretScope) -> Result<(), Reject> {
    if let Some(service) = &binding.service {
        if !(binding.hosts.is_empty() && binding.header.is_empty() && binding.tools.is_empty())
            || binding.plain
        {
            return Err(check::invalid(
                "the scope",
                &"a secret is either for a service or for tools",
            ));
        }
        return service.check();
    }
    if binding.hosts.is_empty() || binding.header.is_empty() || binding.tools.is_empty() {
        return Err(Reject::new(Code::SecretUnbound, []));
    }
    check::count("the list of hosts", binding.hosts.len(), limits::SECRET_HOSTS)?;
    check::count("the list of tools", binding.tools.len(), limits::SECRET_TOOLS)?;
    check::filled("the header's name", &binding.header, limits::SHORT_NAME_MAX)?;
    check::filled("the header's value", &binding.template, limits::SECRET_TEMPLATE)?;
    for host in &binding.hosts {
        check::filled("the host", host, limits::SECRET_HOST)?;
    }
    binding
        .tools
        .iter()
        .try_for_each(|tool| check_name("the tool", tool))
}

pub(super) fn check_name(field: &str, name: &str) -> Result<(), Reject> {
    if check::is_short_name(name) {
        return Ok(());
    }
    let rule = "up to 63 of a-z, 0-9, '.', '-' and '_', with a letter or digit first";
    Err(check::invalid(
        field,
        &format_args!("{} is not {rule}", check::quoted(name)),
    ))
}

fn use_version(txn: &mut Txn<'_>, command: &UseVersion) -> Result<(), Reject> {
    let (name, number) = (&command.name, command.version);
    let mut record = existing(txn, name, &command.reason)?;
    let before = std::mem::replace(&mut record.current, number);
    let version = record
        .live()
        .ok_or_else(|| Reject::new(Code::NoSuchSecretVersion, [name, &number]))?;
    if before == number {
        return Ok(());
    }
    say(
        txn,
        "secret.switched",
        name,
        number,
        &version.binding,
        &command.reason,
    );
    store(txn, &record)
}

fn destroy(txn: &mut Txn<'_>, command: &DestroyVersion) -> Result<(), Reject> {
    let (name, number) = (&command.name, command.version);
    let mut record = existing(txn, name, &command.reason)?;
    let version = record.versions.iter_mut().find(|one| one.number == number);
    let version = version.ok_or_else(|| Reject::new(Code::NoSuchSecretVersion, [name, &number]))?;
    if version.destroyed_at != 0 {
        return Ok(());
    }
    version.destroyed_at = txn.now;
    version.key_sealed.clear();
    txn.delete(&SECRET_VALUES, (record.serial, number));
    txn.emit(
        "secret.destroyed",
        name,
        [
            ("version", number.to_string()),
            ("reason", command.reason.clone()),
        ],
    );
    store(txn, &record)
}

fn remove(txn: &mut Txn<'_>, command: &RemoveSecret) -> Result<(), Reject> {
    let record = existing(txn, &command.name, &command.reason)?;
    unlist(txn, &record);
    for version in &record.versions {
        txn.delete(&SECRET_VALUES, (record.serial, version.number));
    }
    txn.delete(&SECRETS, record.name.as_str());
    txn.emit(
        "secret.removed",
        record.name,
        [("reason", command.reason.clone())],
    );
    Ok(())
}

fn existing(txn: &Txn<'_>, name: &str, reason: &str) -> Result<Secret, Reject> {
    check::text("the reason", reason, limits::REASON_MAX)?;
    secret(txn, name).ok_or_else(|| Reject::new(Code::NoSuchSecret, [&name]))
}

/// Stores a secret, and indexes it under the tools of its current version.
fn store(txn: &mut Txn<'_>, record: &Secret) -> Result<(), Reject> {
    let name = record.name.as_str();
    if let Some(before) = secret(txn, name) {
        unlist(txn, &before);
    }
    for tool in record.tools() {
        let others = secrets_of_tool(txn, tool);
        if others.len() >= limits::SECRETS_PER_TOOL {
            let whose = format!("tool {tool}");
            return Err(Reject::new(
                Code::TooManySecrets,
                [&whose, &limits::SECRETS_PER_TOOL],
            ));
        }
        for other in &others {
            if let Some(host) = overlap(record, other) {
                return Err(Reject::new(Code::SecretOverlaps, [&other.name, tool, host]));
            }
        }
    }
    super::services::check_distinct(txn, record)?;
    for key in record.keys() {
        txn.mark(&SECRETS_OF_TOOLS, (Text(&key), name));
    }
    txn.put(&SECRETS, name, record);
    match record.service().filter(|_| record.live().is_some()) {
        Some(scope) => crate::deployments::on_secret_changed(txn, &scope.bundle, name),
        None => Ok(()),
    }
}

/// A host for which both secrets would set the same header.
fn overlap<'a>(one: &'a Secret, other: &Secret) -> Option<&'a String> {
    let (one, other) = (&one.live()?.binding, &other.live()?.binding);
    let shared = one.hosts.iter().find(|host| other.hosts.contains(host));
    shared.filter(|_| one.header.eq_ignore_ascii_case(&other.header))
}

fn unlist(txn: &mut Txn<'_>, record: &Secret) {
    for key in record.keys() {
        txn.delete(&SECRETS_OF_TOOLS, (Text(&key), record.name.as_str()));
    }
}

fn say(
    txn: &mut Txn<'_>,
    action: &'static str,
    name: &str,
    version: u64,
    binding: &SecretScope,
    reason: &str,
) {
    txn.emit(
        action,
        name,
        [
            ("version", version.to_string()),
            ("hosts", binding.hosts.join(",")),
            ("header", binding.header.clone()),
            ("tools", binding.tools.join(",")),
            ("plain", binding.plain.to_string()),
            (
                "service",
                binding.service.iter().map(ToString::to_string).collect(),
            ),
            ("reason", reason.to_owned()),
        ],
    );
}
