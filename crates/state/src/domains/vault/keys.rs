//! Records and commands about the key encryption key (KEK), and the list of all that is sealed under it.
//!
//! The state knows a KEK by its id. It holds the bytes of replaced ones only, each sealed under its successor.

use bytes::Bytes;

use crate::ids::{Digest, Id};
use crate::read::Read;
use crate::{backup, ca, cluster, pairing, tables};

/// The cluster's KEKs.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Keks {
    /// Id of the KEK that seals; empty until the first rekey begins.
    #[prost(string, tag = "1")]
    pub current: String,
    /// Id of the KEK that is being distributed; empty when there is none.
    #[prost(string, tag = "2")]
    pub next: String,
    /// Each KEK but the newest, sealed under its successor, oldest first.
    #[prost(message, repeated, tag = "3")]
    pub predecessors: Vec<Bytes>,
    /// Replicas that have the newest KEK durably.
    #[prost(uint64, repeated, tag = "4")]
    pub stored: Vec<u64>,
    /// Replicas that need no other KEK than the newest to start.
    #[prost(uint64, repeated, tag = "5")]
    pub switched: Vec<u64>,
    /// When the current KEK replaced another; 0: never.
    #[prost(uint64, tag = "6")]
    pub rekeyed_at: u64,
    /// Id of the KEK that was exported last.
    #[prost(string, tag = "7")]
    pub exported: String,
    /// The key that the seeds of leases are derived from, sealed under the KEK; empty before the first secret.
    #[prost(bytes = "bytes", tag = "8")]
    pub seed_sealed: Bytes,
}

impl Keks {
    /// Id of the next KEK, or else of the current one.
    #[must_use]
    pub fn newest(&self) -> &str {
        if self.next.is_empty() {
            &self.current
        } else {
            &self.next
        }
    }
}

/// Announces a new KEK, which replicas then fetch from each other. Actor: admin. Reply: `Done`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct BeginRekey {
    /// Id of the current KEK.
    #[prost(string, tag = "1")]
    pub from: String,
    /// Id of the new one.
    #[prost(string, tag = "2")]
    pub to: String,
    /// The current KEK, sealed under the new one.
    #[prost(bytes = "bytes", tag = "3")]
    pub predecessor: Bytes,
    /// Why; may be empty.
    #[prost(string, tag = "4")]
    pub reason: String,
}

/// Says that a replica has the newest KEK durably. Actor: that replica. Reply: `Done`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Acknowledge {
    /// The replica.
    #[prost(uint64, tag = "1")]
    pub replica_id: u64,
    /// The KEK's id.
    #[prost(string, tag = "2")]
    pub kek: String,
    /// Whether its own files are sealed under it too.
    #[prost(bool, tag = "3")]
    pub switched: bool,
}

/// Makes the next KEK the current one. Actor: admin. Reply: `Done`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct AdvanceRekey {
    /// Whether it is enough that a majority of the voters has it.
    #[prost(bool, tag = "1")]
    pub force: bool,
    /// Why; may be empty.
    #[prost(string, tag = "2")]
    pub reason: String,
}

/// Gives up the next KEK, under which nothing is sealed yet. Actor: admin. Reply: `Done`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct AbortRekey {
    /// Why; may be empty.
    #[prost(string, tag = "1")]
    pub reason: String,
}

/// Records that a KEK is handed to an admin. Actor: admin who may issue credentials. Reply: `Done`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct ExportKek {
    /// The KEK's id.
    #[prost(string, tag = "1")]
    pub kek: String,
}

/// Replaces blobs that are sealed under an earlier KEK. Actor: replica. Reply: `Done`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Reseal {
    /// Id of the KEK that the new blobs are sealed under.
    #[prost(string, tag = "1")]
    pub kek: String,
    /// At most `limits::RESEAL_BATCH`.
    #[prost(message, repeated, tag = "2")]
    pub blobs: Vec<Resealed>,
}

/// A new blob, which is dropped when the old one is gone.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Resealed {
    /// SHA-256 of the old blob.
    #[prost(message, required, tag = "1")]
    pub before: Digest,
    /// The new blob.
    #[prost(bytes = "bytes", tag = "2")]
    pub after: Bytes,
    /// The record that holds it.
    #[prost(oneof = "SealedRecord", tags = "3, 4, 5, 6, 7, 8")]
    pub place: Option<SealedRecord>,
}

/// A record with something that is sealed under the KEK.
#[derive(Clone, PartialEq, Eq, prost::Oneof)]
pub enum SealedRecord {
    /// A root, by its number.
    #[prost(uint32, tag = "3")]
    Root(u32),
    /// A join token.
    #[prost(message, tag = "4")]
    JoinToken(Id),
    /// A pairing code.
    #[prost(message, tag = "5")]
    Code(Id),
    /// A secret, by its name.
    #[prost(string, tag = "6")]
    Secret(String),
    /// [`Keks::seed_sealed`].
    #[prost(message, tag = "7")]
    Seed(()),
    /// The secret key or the session token of the store that backups go to.
    #[prost(message, tag = "8")]
    StoreKey(()),
}

/// The cluster's KEKs.
#[must_use]
pub fn keks(r: &dyn Read) -> Keks {
    tables::KEKS.get(r, ()).unwrap_or_default()
}

/// Every blob that a rekey has to seal anew. A domain that seals something under the KEK lists it here.
#[must_use]
pub fn sealed(r: &dyn Read) -> Vec<(SealedRecord, Bytes)> {
    let mut all = vec![(SealedRecord::Seed(()), keks(r).seed_sealed)];
    if let Some(schedule) = backup::backups(r).schedule {
        all.extend(
            [schedule.s3_secret_sealed, schedule.s3_token_sealed]
                .map(|blob| (SealedRecord::StoreKey(()), blob)),
        );
    }
    for root in ca::roots(r) {
        all.push((SealedRecord::Root(root.number), root.key_sealed));
    }
    for token in cluster::join_tokens(r) {
        all.push((SealedRecord::JoinToken(token.id), token.secret_key_sealed));
    }
    for code in pairing::codes(r) {
        all.push((SealedRecord::Code(code.id), code.sealed));
    }
    for secret in super::secrets(r) {
        for version in secret.versions {
            all.push((SealedRecord::Secret(secret.name.clone()), version.key_sealed));
        }
    }
    all.retain(|(_, blob)| !blob.is_empty());
    all
}
