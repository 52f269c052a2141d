//! Blobs: files that the cluster stores under their SHA-256. The state has only each [`Blob`]'s digest and size, and a
//! [`Reference`] for each [`Holder`] that keeps it. The bytes are in a directory of each replica.
//!
//! An operator's upload is a reference that expires. Other domains keep a blob for longer with `hold`, and give it up
//! with `release`. Knowing a digest gives no access: `hold` needs a reference that the actor may already use.
//!
//! Invariants: a blob is stored exactly while it has a reference. Each reference counts against one operator's share,
//! and a blob's bytes count once for each operator who has a reference to it. So no quota or refusal reveals that
//! another operator has the same file. Nothing is written below feature level 5.

mod holder;
pub(crate) mod hooks;
mod invariants;
mod rules;
mod store;

use std::ops::ControlFlow;

pub use holder::Holder;
pub(crate) use rules::{apply, hold};
pub use rules::{check_upload, may_hold, may_see};
pub(crate) use store::{release, release_one, set_expiry};

pub use crate::commands::blobs::{Action, Command};
use crate::ids::Digest;
use crate::limits;
use crate::policy::Principal;
use crate::read::Read;
use crate::shares::{Pool, Pooled};
use crate::tables::{BLOB_REFERENCES, BLOB_TOTALS, BLOBS, BLOBS_DUE, BLOBS_HELD};

/// The size of the largest blob, in bytes. A replica needs about a minute to hash that much.
pub const SIZE_MAX: u64 = 16 << 30;
/// How long an operator's upload lasts by default, in milliseconds. Uploading the file again restarts this time.
pub const UPLOAD_TTL: u64 = limits::DAY;
/// The longest time that an admin can set for uploads. A file that must stay belongs in a bundle.
pub const UPLOAD_TTL_MAX: u64 = 30 * limits::DAY;
/// The default quota in bytes. It lets an operator with the default share store the largest blob.
pub const QUOTA_BYTES: u64 = 64 << 30;
/// The default quota of references. It has room for an output file from each node of the largest rollout.
pub const QUOTA_REFERENCES: u64 = 250_000;
/// The largest quota in bytes. Percentages of it cannot overflow.
pub const QUOTA_BYTES_MAX: u64 = 1 << 50;
/// The largest quota of references. Each takes up to 600 bytes of the state.
pub const QUOTA_REFERENCES_MAX: u64 = 2_000_000;
/// The most references that one step of a log entry removes.
pub const BATCH: usize = 128;
/// The most references that [`may_hold`] reads. Every node of a rollout may have produced the same file.
pub const SEARCHED: usize = 256;

/// The record of a stored file.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Blob {
    /// The SHA-256 of the bytes.
    #[prost(message, required, tag = "1")]
    pub digest: Digest,
    /// The size in bytes.
    #[prost(uint64, tag = "2")]
    pub size: u64,
    /// The number of references; at least 1.
    #[prost(uint64, tag = "3")]
    pub references: u64,
    /// When an upload of the bytes was last committed.
    #[prost(uint64, tag = "4")]
    pub stored_at: u64,
}

/// One holder's claim on a blob.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Reference {
    /// The blob's digest.
    #[prost(message, required, tag = "1")]
    pub digest: Digest,
    /// The record that keeps the blob.
    #[prost(message, required, tag = "2")]
    pub holder: Holder,
    /// The operator whose share the reference counts against.
    #[prost(string, tag = "3")]
    pub owner: String,
    /// When the reference was created.
    #[prost(uint64, tag = "4")]
    pub created_at: u64,
    /// When the leader removes the reference; 0 if it lasts until its holder releases it.
    #[prost(uint64, tag = "5")]
    pub expires_at: u64,
    /// The log index of the entry that created the reference.
    #[prost(uint64, tag = "6")]
    pub index: u64,
    /// The API tokens that made the reference, from feature level 6. Several may upload the same file.
    #[prost(string, repeated, tag = "7")]
    pub tokens: Vec<String>,
}

impl Reference {
    /// Whether `who` made the reference, or the work that holds it.
    #[must_use]
    pub fn is_owned_by(&self, r: &dyn Read, who: &Principal) -> bool {
        if matches!(self.holder, Holder::Upload(_)) && who.overrides_owners() {
            // A token with the admin role is not restricted, so it may use its operator's uploads.
            let person = Principal {
                token: String::new(),
                ..who.clone()
            };
            return person.operator == self.owner
                && crate::access::Owner::of(&person, self.created_at).is(r, &person);
        }
        let maker = self.holder.maker(r).map(|it| it.token);
        // A token's run has no recorded maker without an access policy, and nothing has one below feature level 6.
        let is_unrecorded =
            matches!(self.holder, Holder::Run(_)) || !crate::cluster::records_tokens(r, self.created_at);
        let is_unknown =
            (maker.is_none() && is_unrecorded) || !crate::cluster::has(r, crate::Feature::CallerRights);
        let is_token = is_unknown || self.tokens.iter().chain(&maker).any(|it| *it == who.token);
        let owner = crate::access::Owner {
            operator: &self.owner,
            token: if is_token { &who.token } else { "" },
            since: self.created_at,
        };
        owner.is(r, who)
    }
}

/// One operator's use of one blob, as it counts against the operator's share.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Charge {
    /// The operator's name.
    #[prost(string, tag = "1")]
    pub owner: String,
    /// The blob's size in bytes.
    #[prost(uint64, tag = "2")]
    pub size: u64,
    /// The number of the operator's references to the blob; at least 1.
    #[prost(uint64, tag = "3")]
    pub references: u64,
}

impl Pooled for Charge {
    fn takes(&self) -> impl Iterator<Item = (Pool, &str, u64)> {
        [
            (Pool::BlobBytes, self.size),
            (Pool::BlobReferences, self.references),
        ]
        .into_iter()
        .filter(|(_, amount)| *amount > 0)
        .map(|(pool, amount)| (pool, self.owner.as_str(), amount))
    }
}

/// A holder that had too many references to remove in one entry. They give no access, and [`Sweep`] removes them.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Released {
    /// The holder.
    #[prost(message, required, tag = "1")]
    pub holder: Holder,
    /// The log index of the release. Later references stay, because a new operator may get a removed one's name.
    #[prost(uint64, tag = "2")]
    pub index: u64,
}

/// The counters and the quota of blobs.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Totals {
    /// The number of blobs.
    #[prost(uint64, tag = "1")]
    pub blobs: u64,
    /// The size of all blobs, which is the disk space that each replica needs.
    #[prost(uint64, tag = "2")]
    pub stored_bytes: u64,
    /// The number of references.
    #[prost(uint64, tag = "3")]
    pub references: u64,
    /// The size of all [`Charge`]s, which the quota limits. At least `stored_bytes`.
    #[prost(uint64, tag = "4")]
    pub charged_bytes: u64,
    /// The quota in bytes that an admin has set.
    #[prost(uint64, optional, tag = "5")]
    pub quota_bytes: Option<u64>,
    /// The quota of references that an admin has set.
    #[prost(uint64, optional, tag = "6")]
    pub quota_references: Option<u64>,
    /// The released holders that still have references, oldest first.
    #[prost(message, repeated, tag = "7")]
    pub released: Vec<Released>,
    /// The lifetime of uploads that an admin has set, in milliseconds.
    #[prost(uint64, optional, tag = "8")]
    pub upload_ttl_ms: Option<u64>,
    /// How many blobs were added since feature level 7. It changes even if a new blob displaces one of the same size.
    #[prost(uint64, tag = "9")]
    pub added: u64,
}

impl Totals {
    /// How long an operator's upload lasts, in milliseconds.
    #[must_use]
    pub fn upload_ttl(&self) -> u64 {
        self.upload_ttl_ms.unwrap_or(UPLOAD_TTL)
    }

    fn is_released(&self, it: &Reference) -> bool {
        let covers = |released: &Released| released.holder == it.holder && it.index <= released.index;
        self.released.iter().any(covers)
    }
}

/// Records an upload whose bytes a majority of the voters has synced, and adds the holder's reference. Repeating it is
/// harmless. Actor: the uploader, which is an operator for its own [`Holder::Upload`], or a node for the job, rollout
/// or run that it is executing. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct CommitBlob {
    /// The SHA-256 of the bytes, which the replica has checked.
    #[prost(message, required, tag = "1")]
    pub digest: Digest,
    /// The size in bytes.
    #[prost(uint64, tag = "2")]
    pub size: u64,
    /// The record that keeps the blob.
    #[prost(message, required, tag = "3")]
    pub holder: Holder,
}

/// Removes the actor's upload of a blob. Actor: operator. Reply: `Counted`, the number of removed references.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RemoveBlob {
    /// The blob's digest.
    #[prost(message, required, tag = "1")]
    pub digest: Digest,
    /// For an admin: instead remove up to [`BATCH`] references of any holder. Refused if one of them belongs to a
    /// bundle or to unfinished work.
    #[prost(bool, tag = "2")]
    pub force: bool,
}

/// Sets the cluster's quota. A quota below the current usage removes nothing. Actor: admin. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SetQuota {
    /// The quota in bytes; 0 leaves it unchanged.
    #[prost(uint64, tag = "1")]
    pub bytes: u64,
    /// The quota of references; 0 leaves it unchanged.
    #[prost(uint64, tag = "2")]
    pub references: u64,
    /// How long later uploads last, in milliseconds; 0 leaves it unchanged.
    #[prost(uint64, tag = "3")]
    pub upload_ttl_ms: u64,
}

/// Removes up to [`BATCH`] references that have expired or were released. Actor: replica. Reply: `Counted`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Sweep {}

/// Journals a download, before the replica sends a byte. Actor: an operator. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RecordDownload {
    /// The job, rollout or run that holds the file.
    #[prost(message, required, tag = "1")]
    pub holder: Holder,
    /// The file's digest.
    #[prost(message, required, tag = "2")]
    pub digest: Digest,
}

/// The counters and the quota.
#[must_use]
pub fn totals(r: &dyn Read) -> Totals {
    BLOB_TOTALS.get(r, ()).unwrap_or_default()
}

/// The blob with this digest.
#[must_use]
pub fn blob(r: &dyn Read, digest: Digest) -> Option<Blob> {
    BLOBS.get(r, digest)
}

/// Up to `limit` blobs in the order of their digests, starting after `after`.
#[must_use]
pub fn list(r: &dyn Read, after: Option<Digest>, limit: usize) -> Vec<Blob> {
    BLOBS.page(r, (), after, limit)
}

/// Up to `limit` blobs with digests from `first` to `last`, both included.
#[must_use]
pub fn between(r: &dyn Read, first: Digest, last: Digest, limit: usize) -> Vec<Blob> {
    if first > last {
        return Vec::new();
    }
    BLOBS.between(r, first, last, limit)
}

/// The holder's reference to a blob.
#[must_use]
pub fn reference(r: &dyn Read, holder: &Holder, digest: Digest) -> Option<Reference> {
    let found = BLOB_REFERENCES.get(r, (digest, holder))?;
    (!totals(r).is_released(&found)).then_some(found)
}

/// Visits the references to a blob until the callback breaks: first bundles, then uploads, jobs, rollouts and runs.
pub fn visit_references(r: &dyn Read, digest: Digest, visit: &mut dyn FnMut(Reference) -> ControlFlow<()>) {
    let sums = totals(r);
    BLOB_REFERENCES.visit(r, digest, None, &mut |_, value| {
        let found = BLOB_REFERENCES.decode(value);
        if sums.is_released(&found) {
            return ControlFlow::Continue(());
        }
        visit(found)
    });
}

/// Up to `limit` references to a blob, in the order of [`visit_references`].
#[must_use]
pub fn references(r: &dyn Read, digest: Digest, limit: usize) -> Vec<Reference> {
    let mut found = Vec::new();
    visit_references(r, digest, &mut |it| {
        if found.len() >= limit {
            return ControlFlow::Break(());
        }
        found.push(it);
        ControlFlow::Continue(())
    });
    found
}

/// The digests of up to `limit` blobs that the holder keeps.
#[must_use]
pub fn held_by(r: &dyn Read, holder: &Holder, limit: usize) -> Vec<Digest> {
    let keys = BLOBS_HELD.suffixes(r, holder, limit);
    keys.iter().filter_map(|key| Digest::from_slice(key)).collect()
}

/// Whether [`Sweep`] has work at the time `now`.
#[must_use]
pub fn needs_sweep(r: &dyn Read, now: u64) -> bool {
    let sums = totals(r);
    let is_due = |at| at <= crate::clock::deletion_time(r, now);
    !sums.released.is_empty() || (sums.references > 0 && BLOBS_DUE.next_due(r).is_some_and(is_due))
}

/// Formats a size for people, rounded down: `512 B`, `1.5 MiB`, `64 GiB`.
#[must_use]
pub fn size_text(bytes: u64) -> String {
    let units = [(50, "PiB"), (40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")];
    let (shift, unit) = units
        .into_iter()
        .find(|(shift, _)| bytes >> shift > 0)
        .unwrap_or((0, "B"));
    match ((u128::from(bytes) * 10) >> shift) % 10 {
        0 => format!("{} {unit}", bytes >> shift),
        tenths => format!("{}.{tenths} {unit}", bytes >> shift),
    }
}
