//! The vault: secrets that the egress proxy puts into requests, and the rotation of the key encryption key (KEK).
//!
//! What never lives here: a plain value or key; replicas seal before they propose. Invariants: a version keeps the
//! binding that it was set with, so no value is ever bound to other hosts; a run gets no secret and no host that its
//! approval did not show; a tool has at most one secret for a header of a host.

mod keys;
mod rekey;
mod rules;

pub use crate::commands::vault::{Action, Command};
pub use keys::{
    AbortRekey, Acknowledge, AdvanceRekey, BeginRekey, ExportKek, Keks, Reseal, Resealed, SealedRecord, keks,
    sealed,
};
pub(crate) use rules::apply;

use bytes::Bytes;

use crate::read::Read;
use crate::tables::{SECRET_VALUES, SECRETS, SECRETS_OF_TOOLS, Text};
use crate::txn::Txn;
use crate::{limits, runs};

/// The place of the value in [`SecretScope::template`].
pub const PLACEHOLDER: &str = "{}";

/// The requests that a value is put into.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct SecretScope {
    /// Exact names in lower case, or canonical IP addresses.
    #[prost(string, repeated, tag = "1")]
    pub hosts: Vec<String>,
    /// The header's name.
    #[prost(string, tag = "2")]
    pub header: String,
    /// The header's value, with [`PLACEHOLDER`] once.
    #[prost(string, tag = "3")]
    pub template: String,
    /// The tools whose runs use it.
    #[prost(string, repeated, tag = "4")]
    pub tools: Vec<String>,
    /// Whether it may go over `http://`.
    #[prost(bool, tag = "5")]
    pub plain: bool,
}

/// One value of a secret. The ciphertext lies in [`SECRET_VALUES`].
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Version {
    /// From 1.
    #[prost(uint64, tag = "1")]
    pub number: u64,
    /// The requests that this value is for.
    #[prost(message, required, tag = "2")]
    pub binding: SecretScope,
    /// Its data key, sealed under the KEK; empty once it is destroyed.
    #[prost(bytes = "bytes", tag = "3")]
    pub key_sealed: Bytes,
    /// When it was set.
    #[prost(uint64, tag = "4")]
    pub set_at: u64,
    /// Actor who set it.
    #[prost(string, tag = "5")]
    pub set_by: String,
    /// When it was destroyed; 0: it is live.
    #[prost(uint64, tag = "6")]
    pub destroyed_at: u64,
}

/// A named secret.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Secret {
    /// Its name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The log index that made it, which tells it from an earlier secret of that name.
    #[prost(uint64, tag = "2")]
    pub serial: u64,
    /// The version in use.
    #[prost(uint64, tag = "3")]
    pub current: u64,
    /// The newest `limits::SECRET_VERSIONS`, oldest first.
    #[prost(message, repeated, tag = "4")]
    pub versions: Vec<Version>,
    /// When a run last used it; 0: never.
    #[prost(uint64, tag = "5")]
    pub last_used_at: u64,
}

impl Secret {
    /// A version that is kept.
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

    /// The tools that [`SECRETS_OF_TOOLS`] lists it under.
    pub(crate) fn tools(&self) -> &[String] {
        self.live().map_or(&[], |version| &version.binding.tools)
    }
}

/// A secret as an approval shows it. The grant and the run keep a copy.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Usage {
    /// The secret's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// [`Secret::serial`].
    #[prost(uint64, tag = "2")]
    pub serial: u64,
    /// The hosts that get it.
    #[prost(string, repeated, tag = "3")]
    pub hosts: Vec<String>,
    /// Whether it may go over `http://`.
    #[prost(bool, tag = "4")]
    pub plain: bool,
}

impl Usage {
    /// Whether an approval of this allows `other` too.
    pub(crate) fn covers(&self, other: &Usage) -> bool {
        self.serial == other.serial
            && (self.plain || !other.plain)
            && other.hosts.iter().all(|host| self.hosts.contains(host))
    }
}

/// Makes a secret, or a new version that is used from now on. Actor: admin. Reply: `SecretSet`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct SetSecret {
    /// The secret's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The version in use; 0: the secret is new.
    #[prost(uint64, tag = "2")]
    pub replaces: u64,
    /// Checked by the proposing replica. Empty parts are those of the replaced version; `plain` goes with the hosts.
    #[prost(message, required, tag = "3")]
    pub binding: SecretScope,
    /// A fresh data key, sealed under the KEK.
    #[prost(bytes = "bytes", tag = "4")]
    pub key_sealed: Bytes,
    /// The value, sealed under the data key.
    #[prost(bytes = "bytes", tag = "5")]
    pub value_sealed: Bytes,
    /// Becomes [`Keks::seed_sealed`] if there is none yet.
    #[prost(bytes = "bytes", tag = "6")]
    pub seed_sealed: Bytes,
    /// Why; may be empty.
    #[prost(string, tag = "7")]
    pub reason: String,
}

/// Puts a live version in use, with its binding. Actor: admin. Reply: `Done`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct UseVersion {
    /// The secret's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The version.
    #[prost(uint64, tag = "2")]
    pub version: u64,
    /// Why; may be empty.
    #[prost(string, tag = "3")]
    pub reason: String,
}

/// Deletes a version's value and data key. Actor: admin. Reply: `Done`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct DestroyVersion {
    /// The secret's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The version.
    #[prost(uint64, tag = "2")]
    pub version: u64,
    /// Why; may be empty.
    #[prost(string, tag = "3")]
    pub reason: String,
}

/// Deletes a secret with all versions. Actor: admin. Reply: `Done`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct RemoveSecret {
    /// The secret's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Why; may be empty.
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

/// The secrets that a run may use now. In each, the binding of the version in use is narrowed to what the run's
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

/// Stamps a secret's last use.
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
