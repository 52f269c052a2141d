//! The vault: [`Secret`]s that the egress proxy injects into requests or that services get, and rotation of the key
//! encryption key (KEK).
//!
//! The state holds no plaintext value or key; replicas encrypt them before proposing. Invariants: a version's scope
//! never changes, so its value is never sent to other hosts; a run gets only the secrets and hosts that its approval
//! showed; a tool has at most one secret per host and header.

mod keys;
mod rekey;
mod rules;
mod services;

pub use crate::commands::vault::{Action, Command};
pub use keys::{
    AbortRekey, Acknowledge, AdvanceRekey, BeginRekey, ExportKek, Keks, Reseal, Resealed, SealedRecord, keks,
    sealed,
};
pub(crate) use rules::apply;
pub(crate) use rules::store_first_seed;
pub use services::{Recipient, ServiceScope, guarded, has_all, may_hold, secrets_of_bundle};
pub(crate) use services::{check_labelling, check_renaming, field_level, secrets_lost};

use bytes::Bytes;

use crate::read::Read;
use crate::tables::{SECRET_VALUES, SECRETS, SECRETS_OF_TOOLS, Text};
use crate::txn::Txn;
use crate::{limits, runs};

/// Marks where the secret's value goes in [`SecretScope::template`].
pub const PLACEHOLDER: &str = "{}";

/// The requests that a secret's value is injected into.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct SecretScope {
    /// Exact names in lower case, or canonical IP addresses.
    #[prost(string, repeated, tag = "1")]
    pub hosts: Vec<String>,
    /// The name of the header that carries the secret.
    #[prost(string, tag = "2")]
    pub header: String,
    /// The template for the header's value. It contains [`PLACEHOLDER`] exactly once.
    #[prost(string, tag = "3")]
    pub template: String,
    /// The tools whose runs may use the secret.
    #[prost(string, repeated, tag = "4")]
    pub tools: Vec<String>,
    /// Whether the secret may be sent over `http://`.
    #[prost(bool, tag = "5")]
    pub plain: bool,
    /// Set for a secret of a service, whose other fields are empty. Needs feature level 6.
    #[prost(message, optional, tag = "6")]
    pub service: Option<ServiceScope>,
}

/// One version of a secret. The ciphertext is stored in [`SECRET_VALUES`].
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Version {
    /// The version number, from 1.
    #[prost(uint64, tag = "1")]
    pub number: u64,
    /// The requests that this value is for.
    #[prost(message, required, tag = "2")]
    pub binding: SecretScope,
    /// The version's data key, sealed under the KEK; empty once the version is destroyed.
    #[prost(bytes = "bytes", tag = "3")]
    pub key_sealed: Bytes,
    /// When the version was set.
    #[prost(uint64, tag = "4")]
    pub set_at: u64,
    /// The actor that set the version.
    #[prost(string, tag = "5")]
    pub set_by: String,
    /// When the version was destroyed; 0 while it is live.
    #[prost(uint64, tag = "6")]
    pub destroyed_at: u64,
}

/// A named secret.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Secret {
    /// The secret's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The log index that created the secret, which distinguishes it from an earlier secret of the same name.
    #[prost(uint64, tag = "2")]
    pub serial: u64,
    /// The version in use.
    #[prost(uint64, tag = "3")]
    pub current: u64,
    /// The newest `limits::SECRET_VERSIONS` versions, oldest first.
    #[prost(message, repeated, tag = "4")]
    pub versions: Vec<Version>,
    /// When a run last used the secret, or a deployment last delivered it; 0 if never.
    #[prost(uint64, tag = "5")]
    pub last_used_at: u64,
}

impl Secret {
    /// The version with this number, if it is still stored.
    #[must_use]
    pub fn version(&self, number: u64) -> Option<&Version> {
        self.versions.iter().find(|version| version.number == number)
    }

    /// The version in use, unless it is destroyed.
    #[must_use]
    pub fn live(&self) -> Option<&Version> {
        self.version(self.current)
            .filter(|version| version.destroyed_at == 0)
    }

    /// The status of one of the secret's versions: `active`, `superseded` or `destroyed`.
    #[must_use]
    pub fn status_of(&self, version: &Version) -> &'static str {
        match version.destroyed_at {
            0 if version.number == self.current => "active",
            0 => "superseded",
            _ => "destroyed",
        }
    }

    fn tools(&self) -> &[String] {
        self.live().map_or(&[], |version| &version.binding.tools)
    }

    /// The scope of a secret of a service. It also holds while the current version is destroyed.
    #[must_use]
    pub fn service(&self) -> Option<&ServiceScope> {
        self.version(self.current)?.binding.service.as_ref()
    }

    /// The keys under which [`SECRETS_OF_TOOLS`] indexes the secret: its tools, or its bundle and labels.
    pub(crate) fn keys(&self) -> Vec<String> {
        self.service()
            .map_or_else(|| self.tools().to_vec(), ServiceScope::keys)
    }
}

/// A secret as an approval shows it. The grant and the run keep a copy.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Usage {
    /// The secret's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The log index that created the secret, which distinguishes it from an earlier secret of the same name.
    #[prost(uint64, tag = "2")]
    pub serial: u64,
    /// The hosts that the secret is sent to.
    #[prost(string, repeated, tag = "3")]
    pub hosts: Vec<String>,
    /// Whether the secret may be sent over `http://`.
    #[prost(bool, tag = "4")]
    pub plain: bool,
}

impl Usage {
    /// Whether approving this usage also allows `other`.
    pub(crate) fn covers(&self, other: &Usage) -> bool {
        self.serial == other.serial
            && (self.plain || !other.plain)
            && other.hosts.iter().all(|host| self.hosts.contains(host))
    }
}

/// Creates a secret, or adds a version and makes it current. Actor: admin. Reply: `SecretSet`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct SetSecret {
    /// The secret's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The expected current version; 0 for a new secret.
    #[prost(uint64, tag = "2")]
    pub replaces: u64,
    /// The secret's scope, validated by the proposing replica. Empty fields keep their previous values, and `plain`
    /// keeps its value if `hosts` is empty.
    #[prost(message, required, tag = "3")]
    pub binding: SecretScope,
    /// A fresh data key, sealed under the KEK.
    #[prost(bytes = "bytes", tag = "4")]
    pub key_sealed: Bytes,
    /// The value, sealed under the data key.
    #[prost(bytes = "bytes", tag = "5")]
    pub value_sealed: Bytes,
    /// The encrypted key for deriving lease seeds. It is stored in [`Keks::seed_sealed`] only if that is empty.
    #[prost(bytes = "bytes", tag = "6")]
    pub seed_sealed: Bytes,
    /// The reason for the change; may be empty.
    #[prost(string, tag = "7")]
    pub reason: String,
}

/// Makes a live version, with its scope, the current one. Actor: admin. Reply: `Done`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct UseVersion {
    /// The secret's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The version to make current.
    #[prost(uint64, tag = "2")]
    pub version: u64,
    /// The reason for the change; may be empty.
    #[prost(string, tag = "3")]
    pub reason: String,
}

/// Deletes a version's value and data key. Actor: admin. Reply: `Done`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct DestroyVersion {
    /// The secret's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The version to destroy.
    #[prost(uint64, tag = "2")]
    pub version: u64,
    /// The reason for destroying the version; may be empty.
    #[prost(string, tag = "3")]
    pub reason: String,
}

/// Deletes a secret with all versions. Actor: admin. Reply: `Done`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct RemoveSecret {
    /// The secret's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The reason for the removal; may be empty.
    #[prost(string, tag = "2")]
    pub reason: String,
}

/// The secret of that name.
#[must_use]
pub fn secret(r: &dyn Read, name: &str) -> Option<Secret> {
    SECRETS.get(r, name)
}

/// All secrets, by name.
#[must_use]
pub fn secrets(r: &dyn Read) -> Vec<Secret> {
    SECRETS.list(r, (), limits::SECRETS)
}

/// A live version's value, sealed under its data key.
#[must_use]
pub fn sealed_value(r: &dyn Read, secret: &Secret, version: u64) -> Option<Bytes> {
    SECRET_VALUES
        .get(r, (secret.serial, version))
        .map(|blob| blob.bytes)
}

/// The secrets that a run may use now. Each has only its current version, with the scope narrowed to what the run's
/// approval showed.
#[must_use]
pub fn secrets_of_run(r: &dyn Read, run: &runs::Run) -> Vec<Secret> {
    let narrowed = |approved: &Usage| {
        let mut found = secret(r, &approved.name).filter(|found| found.serial == approved.serial)?;
        let mut version = found.live()?.clone();
        let binding = &mut version.binding;
        binding.hosts.retain(|host| approved.hosts.contains(host));
        binding.plain &= approved.plain;
        if binding.hosts.is_empty() || !binding.tools.contains(&run.tool) {
            return None;
        }
        found.versions = vec![version];
        Some(found)
    };
    run.secrets.iter().filter_map(narrowed).collect()
}

/// Updates a secret's `last_used_at`.
pub(crate) fn note_use(txn: &mut Txn<'_>, name: &str) {
    if let Some(mut found) = secret(txn, name) {
        found.last_used_at = txn.now;
        txn.put(&SECRETS, name, &found);
    }
}

/// The secrets that an approval of this tool has to show.
pub(crate) fn usages_of_tool(r: &dyn Read, tool: &str) -> Vec<Usage> {
    let usage = |found: Secret| {
        let SecretScope { hosts, plain, .. } = found.live()?.binding.clone();
        Some(Usage {
            name: found.name,
            serial: found.serial,
            hosts,
            plain,
        })
    };
    secrets_of_tool(r, tool).into_iter().filter_map(usage).collect()
}

fn secrets_of_tool(r: &dyn Read, tool: &str) -> Vec<Secret> {
    let names = SECRETS_OF_TOOLS.suffixes(r, Text(tool), limits::SECRETS_PER_TOOL);
    names
        .iter()
        .filter_map(|name| secret(r, str::from_utf8(name).ok()?))
        .collect()
}
