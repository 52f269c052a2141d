//! Records and commands for the key encryption key (KEK), and the list of everything that is sealed under it.
//!
//! The state identifies a KEK by its id. It stores key bytes only for replaced KEKs, each sealed under its successor.

use bytes::Bytes;

use crate::ids::{Digest, Id};
use crate::read::Read;
use crate::{backup, ca, cluster, pairing, tables};

/// The cluster's KEKs.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Keks {
    /// The id of the KEK used for sealing; empty until the first rekey begins.
    #[prost(string, tag = "1")]
    pub current: String,
    /// Id of the KEK that is being distributed; empty when there is none.
    #[prost(string, tag = "2")]
    pub next: String,
    /// Each KEK but the newest, sealed under its successor, oldest first.
    #[prost(message, repeated, tag = "3")]
    pub predecessors: Vec<Bytes>,
    /// The replicas that have stored the newest KEK durably.
    #[prost(uint64, repeated, tag = "4")]
    pub stored: Vec<u64>,
    /// The replicas that have re-encrypted their own files with the newest KEK, and so can start without older ones.
    #[prost(uint64, repeated, tag = "5")]
    pub switched: Vec<u64>,
    /// When the current KEK replaced another; 0: never.
    #[prost(uint64, tag = "6")]
    pub rekeyed_at: u64,
    /// Id of the KEK that was exported last.
    #[prost(string, tag = "7")]
    pub exported: String,
    /// The key from which each lease's seed and the keys of saved data are derived, encrypted with the KEK. It is empty
    /// until a secret is set or data are saved.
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
    /// The id of the new KEK.
    #[prost(string, tag = "2")]
    pub to: String,
    /// The current KEK, sealed under the new one.
    #[prost(bytes = "bytes", tag = "3")]
    pub predecessor: Bytes,
    /// The reason for the rekey; may be empty.
    #[prost(string, tag = "4")]
    pub reason: String,
}

/// Records that a replica has stored the newest KEK durably. Actor: that replica. Reply: `Done`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Acknowledge {
    /// The replica's id.
    #[prost(uint64, tag = "1")]
    pub replica_id: u64,
    /// The KEK's id.
    #[prost(string, tag = "2")]
    pub kek: String,
    /// Whether the replica's own files are sealed under this KEK too.
    #[prost(bool, tag = "3")]
    pub switched: bool,
}

/// Makes the next KEK the current one. Actor: admin. Reply: `Done`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct AdvanceRekey {
    /// Proceed if a majority of the voters, rather than every replica, has stored the new KEK.
    #[prost(bool, tag = "1")]
    pub force: bool,
    /// The reason for advancing; may be empty.
    #[prost(string, tag = "2")]
    pub reason: String,
}

/// Aborts a key rotation by discarding the next KEK, which has encrypted nothing yet. Actor: admin. Reply: `Done`.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct AbortRekey {
    /// The reason for aborting; may be empty.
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
    /// The replacement blobs, at most `limits::RESEAL_BATCH`.
    #[prost(message, repeated, tag = "2")]
    pub blobs: Vec<Resealed>,
}

/// A replacement for one sealed blob. It is ignored if the old blob has been deleted or changed.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Resealed {
    /// SHA-256 of the old blob.
    #[prost(message, required, tag = "1")]
    pub before: Digest,
    /// The new blob.
    #[prost(bytes = "bytes", tag = "2")]
    pub after: Bytes,
    /// The record that holds the blob.
    #[prost(oneof = "SealedRecord", tags = "3, 4, 5, 6, 7, 8, 9, 10")]
    pub place: Option<SealedRecord>,
}

/// Identifies a record that holds data sealed under the KEK.
#[derive(Clone, PartialEq, Eq, prost::Oneof)]
pub enum SealedRecord {
    /// A root CA, by its number.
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
    /// The key from which lease seeds are derived ([`Keks::seed_sealed`]).
    #[prost(message, tag = "7")]
    Seed(()),
    /// The S3 secret key or session token for backups.
    #[prost(message, tag = "8")]
    StoreKey(()),
    /// An enrolment key.
    #[prost(message, tag = "9")]
    EnrolmentKey(Id),
    /// The URL or a secret of a receiver, by its name.
    #[prost(string, tag = "10")]
    Receiver(String),
}

/// The cluster's KEKs.
#[must_use]
pub fn keks(r: &dyn Read) -> Keks {
    tables::KEKS.get(r, ()).unwrap_or_default()
}

/// Every blob that must be re-encrypted when the KEK is rotated. All data encrypted with the KEK must be listed here.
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
    for key in pairing::keys(r) {
        all.push((SealedRecord::EnrolmentKey(key.id), key.sealed));
    }
    for mut receiver in tables::RECEIVERS.list(r, (), usize::MAX) {
        let place = SealedRecord::Receiver(receiver.name.clone());
        let blobs = receiver.sealed_mut().into_iter();
        all.extend(blobs.map(|blob| (place.clone(), blob.clone())));
    }
    for secret in super::secrets(r) {
        for version in secret.versions {
            all.push((SealedRecord::Secret(secret.name.clone()), version.key_sealed));
        }
    }
    all.retain(|(_, blob)| !blob.is_empty());
    all
}
