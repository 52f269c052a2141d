//! The catalog of bundles: which versions were pushed, their blobs, and who may push each name. See [`Bundle`].
//!
//! The catalog gives no machine a reason to trust a bundle: each agent checks the signatures against its owner's keys.
//!
//! Invariants: the manifest of a version never changes, and the version never loses a signer. A version holds its
//! blobs until it is removed, which no open rollout of it allows. Only a name's owner and admins change its versions.

pub(crate) mod hooks;
mod invariants;
mod rules;
pub mod service_output;

pub(crate) use rules::{apply, hand_over};
pub use rules::{check_name_for_teams, check_owner, check_push};

pub use crate::commands::bundles::{Action, Command};
use crate::ids::Digest;
use crate::read::Read;
use crate::tables::{BUNDLE_OWNERS, BUNDLES, Text};

pub use palyra_types::names::{AGENT, INSTALL, UPGRADE};

/// The maximum number of versions of one name, so that all of them fit into one response.
pub const VERSIONS: usize = 200;
/// The maximum number of archives, and of signers, of one version.
pub const PARTS: usize = 32;
/// The maximum number of capabilities of one version, which is also the most that a node offers.
pub const CAPABILITIES: usize = crate::limits::CAPABILITIES;

/// One blob of a bundle.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Part {
    /// The platform of an archive; empty for a head.
    #[prost(string, tag = "1")]
    pub platform: String,
    /// The blob's SHA-256.
    #[prost(message, required, tag = "2")]
    pub digest: Digest,
    /// The blob's size in bytes.
    #[prost(uint64, tag = "3")]
    pub size: u64,
}

/// The description of a version, which the replica that accepted the push has read from the head.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Content {
    /// The bundle's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The version, as the manifest spells it.
    #[prost(string, tag = "2")]
    pub version: String,
    /// The SHA-256 of the signed manifest.
    #[prost(message, required, tag = "3")]
    pub manifest: Digest,
    /// The blob with the manifest and its signatures.
    #[prost(message, required, tag = "4")]
    pub head: Part,
    /// One archive for each platform.
    #[prost(message, repeated, tag = "5")]
    pub archives: Vec<Part>,
    /// The names of the capabilities that the bundle declares.
    #[prost(string, repeated, tag = "6")]
    pub capabilities: Vec<String>,
    /// The fingerprints of the keys whose signatures the replica found valid.
    #[prost(string, repeated, tag = "7")]
    pub signers: Vec<String>,
    /// The oldest version of the agent that can install the bundle; empty if all can. Needs feature level 6.
    #[prost(string, tag = "8")]
    pub oldest_agent: String,
    /// The rules of its settings, as JSON; empty if it has none. Needs feature level 6.
    #[prost(string, tag = "9")]
    pub settings: String,
    /// The names of the credentials that its services use. Needs feature level 6.
    #[prost(string, repeated, tag = "10")]
    pub secrets: Vec<String>,
}

impl Content {
    /// The input of the job that installs this version. An approver reads it, so the name and the version come first.
    #[must_use]
    pub fn install_input(&self) -> String {
        let name = palyra_types::quote(&self.name);
        let version = palyra_types::quote(&self.version);
        let Part { digest, size, .. } = &self.head;
        format!(r#"{{"name":{name},"version":{version},"head":{{"digest":"{digest}","size":{size}}}}}"#)
    }

    /// Whether the bundle declares this capability, or an MCP server that may offer it.
    #[must_use]
    pub fn declares(&self, capability: &str) -> bool {
        self.capabilities
            .iter()
            .any(|declared| match declared.strip_suffix('*') {
                Some(server) => capability.starts_with(server),
                None => declared == capability,
            })
    }

    /// `NAME@VERSION`, which is also the id of the holder of the blobs.
    #[must_use]
    pub fn label(&self) -> String {
        format!("{}@{}", self.name, self.version)
    }
}

/// A pushed version of a bundle.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Bundle {
    /// The version's manifest, blobs and signers.
    #[prost(message, required, tag = "1")]
    pub content: Content,
    /// The operator who first pushed the version, and whose share it counts against.
    #[prost(string, tag = "2")]
    pub pushed_by: String,
    /// When the version was first pushed.
    #[prost(uint64, tag = "3")]
    pub pushed_at: u64,
    /// Heads with fewer signatures that open rollouts or schedules named when the head was last replaced.
    #[prost(message, repeated, tag = "4")]
    pub earlier_heads: Vec<Digest>,
    /// The API token with which the version was first pushed; empty if there was none, and below feature level 6.
    #[prost(string, tag = "5")]
    pub token: String,
}

impl Bundle {
    /// The digests of all blobs that the version holds.
    pub fn blobs(&self) -> impl Iterator<Item = Digest> {
        let archives = self.content.archives.iter().map(|archive| archive.digest);
        self.heads().chain(archives)
    }

    /// The digests of the current head and the earlier ones.
    pub fn heads(&self) -> impl Iterator<Item = Digest> {
        std::iter::once(self.content.head.digest).chain(self.earlier_heads.iter().copied())
    }
}

/// Adds a version, or replaces its head by one with the same or further signers. Actor: the name's owner or an admin,
/// who has uploaded the blobs. Reply: `Counted`, with 0 if nothing changed.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Push {
    /// The version.
    #[prost(message, required, tag = "1")]
    pub content: Content,
    /// The name's owner from now on. If empty, the owner stays, and a new name belongs to the actor.
    #[prost(string, tag = "2")]
    pub owner: String,
    /// The teams that may see the name from now on. If `None`, they stay, and a new name gets those of the actor. Needs
    /// feature level 6.
    #[prost(message, optional, tag = "3")]
    pub teams: Option<crate::teams::Teams>,
}

/// Removes a version and releases its blobs. Actor: the name's owner or an admin. Reply: `Counted`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Remove {
    /// The bundle's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The version.
    #[prost(string, tag = "2")]
    pub version: String,
}

/// The feature level that the command's fields need, because an older replica would ignore them. 0 if there is none.
pub(crate) fn field_level(command: &crate::Command) -> u32 {
    let crate::Command::Bundles(Command {
        action: Some(Action::Push(push)),
    }) = command
    else {
        return 0;
    };
    let it = &push.content;
    crate::Feature::BundleUsers
        .level_if(!(it.oldest_agent.is_empty() && it.settings.is_empty() && it.secrets.is_empty()))
}

/// One version of a bundle.
#[must_use]
pub fn bundle(r: &dyn Read, name: &str, version: &str) -> Option<Bundle> {
    BUNDLES.get(r, (Text(name), version))
}

/// All versions of a name, in the byte order of their text.
#[must_use]
pub fn versions(r: &dyn Read, name: &str) -> Vec<Bundle> {
    BUNDLES.list(r, Text(name), VERSIONS)
}

/// All names that have a version, in order.
#[must_use]
pub fn names(r: &dyn Read) -> Vec<String> {
    let keys = BUNDLE_OWNERS.suffixes(r, (), usize::MAX).into_iter();
    keys.map(|key| String::from_utf8_lossy(&key).into_owned())
        .collect()
}

/// The operator who may push and remove versions of a name. Empty if only admins may, and `None` if the name is free.
#[must_use]
pub fn owner(r: &dyn Read, name: &str) -> Option<String> {
    BUNDLE_OWNERS.get(r, name)
}

/// The teams that may see a name. Every team may see and deploy one that has none.
#[must_use]
pub fn teams(r: &dyn Read, name: &str) -> Option<crate::teams::Teams> {
    crate::tables::BUNDLE_TEAMS.get(r, name)
}

/// Whether a caller or a deployment that is limited to the teams `own` may see a name.
#[must_use]
pub fn is_visible(r: &dyn Read, own: Option<&crate::teams::Teams>, name: &str) -> bool {
    own.is_none_or(|own| teams(r.whole(), name).is_none_or(|of| own.covers(Some(&of))))
}
