//! The cluster's identity ([`Cluster`]), its replicas ([`Replica`]) and join tokens ([`JoinToken`]).
//!
//! Raft membership is stored by openraft, not here, and the root key arrives sealed. Invariants: a cluster is
//! bootstrapped once; a replica id is never reused; a join token admits one replica; a removed replica stays removed;
//! the feature level never decreases.

mod drill;
mod levels;
mod placement;
mod rules;

pub use drill::{BeginDrill, DRILL_DELAY, Drill, RecordDrill, drill};
pub(crate) use placement::field_level;
pub use placement::{Placement, ReplaceVoter, ReplicaKind, ReplicaSettings, SetReplica, check_not_replacing};
pub(crate) use rules::{apply, refound, revoke_token};

use bytes::Bytes;

pub use crate::clock::ResetTime;
pub use crate::commands::cluster::{Action, Command};
use crate::identity::NewCertificate;
use crate::ids::{Fingerprint, Id};
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::{Feature, limits, tables};

/// The cluster's identity. There is one such record.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Cluster {
    /// The id assigned at bootstrap.
    #[prost(message, required, tag = "1")]
    pub cluster_id: Id,
    /// The trust domain in every SPIFFE id of the cluster.
    #[prost(string, tag = "2")]
    pub trust_domain: String,
    /// Root certificate, DER.
    #[prost(bytes = "bytes", tag = "3")]
    pub root_cert_der: Bytes,
    /// Root key, sealed under the cluster's KEK.
    #[prost(bytes = "bytes", tag = "4")]
    pub root_key_sealed: Bytes,
    /// When the cluster was bootstrapped.
    #[prost(uint64, tag = "5")]
    pub created_at: u64,
    /// The feature level, which every replica supports.
    #[prost(uint32, tag = "6")]
    pub feature_level: u32,
    /// The id that the next replica gets.
    #[prost(uint64, tag = "7")]
    pub next_replica_id: u64,
    /// When the cluster reached feature level 6; 0 before that.
    #[prost(uint64, tag = "8")]
    pub records_tokens_since: u64,
}

/// Whether a bundle or upload from the time `at` records the token that made it.
pub(crate) fn records_tokens(r: &dyn Read, at: u64) -> bool {
    let since = tables::CLUSTER.get(r, ()).map_or(0, |it| it.records_tokens_since);
    has(r, crate::Feature::CallerRights) && at >= since
}

/// A replica's listener addresses. Each is `host:port`, or empty if that listener is off.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Addresses {
    /// The address for traffic between replicas.
    #[prost(string, tag = "1")]
    pub peer: String,
    /// The gRPC address for nodes and operators.
    #[prost(string, tag = "2")]
    pub node: String,
    /// The address where nodes and replicas enrol.
    #[prost(string, tag = "3")]
    pub enrol: String,
    /// The address of the HTTPS API.
    #[prost(string, tag = "4")]
    pub http: String,
    /// The address for metrics and health checks.
    #[prost(string, tag = "5")]
    pub metrics: String,
    /// The QUIC (UDP) address for nodes.
    #[prost(string, tag = "6")]
    pub quic: String,
    /// The public port, or a load balancer in front of it. Only [`UpdateReplicaAddresses`] sets it, from level 5.
    #[prost(string, tag = "7")]
    pub public: String,
}

/// The membership status of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, prost::Enumeration)]
#[repr(i32)]
#[derive(strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum ReplicaStatus {
    /// Has an id, but no certificate yet.
    Allocated = 0,
    /// Has its certificates; not in the Raft group yet.
    Joining = 1,
    /// A non-voting member of the Raft group.
    Learner = 2,
    /// A voting member of the Raft group.
    Voter = 3,
    /// Permanently removed.
    Removed = 4,
}

named!(ReplicaStatus);

/// A `palyrad` process in the Raft group.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Replica {
    /// The replica's id. Never reused.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// The replica's name, unique among replicas that are not removed.
    #[prost(string, tag = "2")]
    pub name: String,
    /// The replica's membership status.
    #[prost(enumeration = "ReplicaStatus", tag = "3")]
    pub status: i32,
    /// The replica's listener addresses.
    #[prost(message, required, tag = "4")]
    pub addresses: Addresses,
    /// The certificate of the replica's intermediate CA (DER); empty until admitted.
    #[prost(bytes = "bytes", tag = "5")]
    pub authority_cert_der: Bytes,
    /// The fingerprint of the certificate that the replica presents; zero until admitted.
    #[prost(message, required, tag = "6")]
    pub certificate: Fingerprint,
    /// When the replica's id was allocated.
    #[prost(uint64, tag = "7")]
    pub joined_at: u64,
    /// When the replica was removed; 0 if it was not.
    #[prost(uint64, tag = "8")]
    pub removed_at: u64,
    /// The feature level that the replica last reported; 0 if it reported none. See [`Replica::understands`].
    #[prost(uint32, tag = "9")]
    pub feature_level: u32,
    /// The replica's last reported `max_staleness` for serving nodes, in milliseconds; 0 if it reported none.
    #[prost(uint64, tag = "20")]
    pub max_staleness_ms: u64,
    /// The expiry of the certificate that the replica last announced; 0 if it announced none since admission.
    #[prost(uint64, tag = "40")]
    pub certificate_not_after: u64,
    /// `None` for a voter that has never had any settings. From feature level 7.
    #[prost(message, optional, tag = "41")]
    pub placement: Option<Placement>,
}

impl Replica {
    /// The highest feature level that the replica supports.
    #[must_use]
    pub fn understands(&self) -> u32 {
        self.feature_level.max(limits::FIRST_FEATURE_LEVEL)
    }

    /// Whether the replica is admitted and not removed, and so may issue commands.
    #[must_use]
    pub fn is_member(&self) -> bool {
        matches!(
            self.status(),
            ReplicaStatus::Joining | ReplicaStatus::Learner | ReplicaStatus::Voter
        )
    }
}

/// A single-use token that lets one replica join.
#[derive(Clone, PartialEq, prost::Message)]
pub struct JoinToken {
    /// The token's id, which is not secret.
    #[prost(message, required, tag = "1")]
    pub id: Id,
    /// The key derived from the token's secret, encrypted with the cluster's KEK.
    #[prost(bytes = "bytes", tag = "2")]
    pub secret_key_sealed: Bytes,
    /// The only replica name that may join with this token.
    #[prost(string, tag = "3")]
    pub name: String,
    /// When the token expires (exclusive).
    #[prost(uint64, tag = "4")]
    pub expires_at: u64,
    /// The id of the replica that used the token; 0 while unused.
    #[prost(uint64, tag = "5")]
    pub used_by: u64,
    /// The actor that minted the token.
    #[prost(string, tag = "6")]
    pub issued_by: String,
    /// When the token was minted.
    #[prost(uint64, tag = "7")]
    pub created_at: u64,
    /// When the token was revoked; 0 if it was not.
    #[prost(uint64, tag = "8")]
    pub revoked_at: u64,
    /// The settings that the new replica gets. From feature level 7.
    #[prost(message, optional, tag = "9")]
    pub settings: Option<ReplicaSettings>,
}

impl JoinToken {
    /// `open`, `joining` (its replica has an id and is not admitted yet), `used`, `expired` or `revoked`.
    #[must_use]
    pub fn state(&self, r: &dyn Read, now: u64) -> &'static str {
        match replica(r, self.used_by) {
            Some(admitted) if !admitted.certificate.is_zero() => "used",
            _ if self.revoked_at != 0 => "revoked",
            Some(replica) if replica.status() == ReplicaStatus::Allocated => "joining",
            Some(_) => "used",
            None if now >= self.expires_at => "expired",
            None => "open",
        }
    }

    /// Whether the token can still admit a replica.
    #[must_use]
    pub fn can_admit(&self, r: &dyn Read, now: u64) -> bool {
        matches!(self.state(r, now), "open" | "joining")
    }

    /// Refuses a revoked token.
    ///
    /// # Errors
    /// [`Code::JoinTokenRevoked`].
    pub fn check_not_revoked(&self) -> Result<(), Reject> {
        match self.revoked_at {
            0 => Ok(()),
            at => Err(Reject::new(Code::JoinTokenRevoked, [&self.id, &at])),
        }
    }
}

/// Revokes a join token, and removes its replica if that is not admitted yet. Actor: admin. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RevokeJoinToken {
    /// The token's id.
    #[prost(message, required, tag = "1")]
    pub token_id: Id,
    /// The reason for the revocation; may be empty.
    #[prost(string, tag = "2")]
    pub reason: String,
}

/// Records which certificate a replica now presents. Actor: that replica. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct AnnounceCertificate {
    /// The replica's id.
    #[prost(uint64, tag = "1")]
    pub replica_id: u64,
    /// SHA-256 of the certificate's DER.
    #[prost(message, required, tag = "2")]
    pub certificate: Fingerprint,
    /// When the certificate expires (exclusive).
    #[prost(uint64, tag = "3")]
    pub not_after: u64,
}

/// Bootstraps a cluster with replica 1 and the first operator, an admin. Actor: system. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Genesis {
    /// The new cluster's id.
    #[prost(message, required, tag = "1")]
    pub cluster_id: Id,
    /// The cluster's SPIFFE trust domain.
    #[prost(string, tag = "2")]
    pub trust_domain: String,
    /// Root certificate, DER.
    #[prost(bytes = "bytes", tag = "3")]
    pub root_cert_der: Bytes,
    /// Root key, sealed.
    #[prost(bytes = "bytes", tag = "4")]
    pub root_key_sealed: Bytes,
    /// Name of replica 1.
    #[prost(string, tag = "5")]
    pub replica_name: String,
    /// Where replica 1 can be reached.
    #[prost(message, required, tag = "6")]
    pub addresses: Addresses,
    /// Replica 1's intermediate CA certificate, DER.
    #[prost(bytes = "bytes", tag = "7")]
    pub authority_cert_der: Bytes,
    /// Replica 1's certificate.
    #[prost(message, required, tag = "8")]
    pub replica_certificate: NewCertificate,
    /// Name of the first operator.
    #[prost(string, tag = "9")]
    pub operator_name: String,
    /// The first operator's certificate.
    #[prost(message, required, tag = "10")]
    pub operator_certificate: NewCertificate,
}

/// Creates a join token. Actor: admin. Reply: `TokenMinted`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct MintJoinToken {
    /// The token's id.
    #[prost(message, required, tag = "1")]
    pub token_id: Id,
    /// The key derived from the token's secret, in encrypted form.
    #[prost(bytes = "bytes", tag = "2")]
    pub secret_key_sealed: Bytes,
    /// The name of the replica that may join.
    #[prost(string, tag = "3")]
    pub name: String,
    /// The token's lifetime in milliseconds; 0 means one hour.
    #[prost(uint64, tag = "4")]
    pub ttl_ms: u64,
    /// The settings that the new replica gets. Requires feature level 7.
    #[prost(message, optional, tag = "5")]
    pub settings: Option<ReplicaSettings>,
}

/// Consumes a join token and allocates a replica id. Actor: the serving replica. Reply: `ReplicaAllocated`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct AllocateReplica {
    /// The id of the join token. The joining replica has already proved that it knows the secret.
    #[prost(message, required, tag = "1")]
    pub token_id: Id,
    /// The new replica's name.
    #[prost(string, tag = "2")]
    pub name: String,
    /// The new replica's addresses.
    #[prost(message, required, tag = "3")]
    pub addresses: Addresses,
}

/// Records a new replica's certificates and marks it `joining`. Actor: the serving replica. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct AdmitReplica {
    /// The id returned by `AllocateReplica`.
    #[prost(uint64, tag = "1")]
    pub replica_id: u64,
    /// The replica's intermediate CA certificate, DER.
    #[prost(bytes = "bytes", tag = "2")]
    pub authority_cert_der: Bytes,
    /// The replica's own certificate.
    #[prost(message, required, tag = "3")]
    pub certificate: NewCertificate,
    /// The number of the root that signed both certificates; 0 means the first root.
    #[prost(uint32, tag = "10")]
    pub root: u32,
}

/// Records a change of a replica's role in the Raft group. Actor: system or a replica. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SetReplicaStatus {
    /// The replica's id.
    #[prost(uint64, tag = "1")]
    pub replica_id: u64,
    /// `joining`, `learner` or `voter`.
    #[prost(enumeration = "ReplicaStatus", tag = "2")]
    pub status: i32,
}

/// Updates a replica's addresses and supported feature level. Actor: that replica, system, or an admin. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct UpdateReplicaAddresses {
    /// The replica's id.
    #[prost(uint64, tag = "1")]
    pub replica_id: u64,
    /// All of the replica's addresses.
    #[prost(message, required, tag = "2")]
    pub addresses: Addresses,
    /// The feature level that the replica's binary supports; 0 leaves it unchanged.
    #[prost(uint32, tag = "3")]
    pub feature_level: u32,
    /// The replica's `max_staleness` in milliseconds; 0 leaves it unchanged.
    #[prost(uint64, tag = "10")]
    pub max_staleness_ms: u64,
}

/// Removes a replica permanently. Actor: admin. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RemoveReplica {
    /// The replica's id.
    #[prost(uint64, tag = "1")]
    pub replica_id: u64,
}

/// Raises the feature level, up to the highest that all members support. Actor: system or admin. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RaiseFeatureLevel {
    /// The new level.
    #[prost(uint32, tag = "1")]
    pub level: u32,
}

/// The cluster's identity; `None` before bootstrap.
#[must_use]
pub fn cluster(r: &dyn Read) -> Option<Cluster> {
    tables::CLUSTER.get(r, ())
}

/// A partial decoding of [`Cluster`] with only the feature level, which every log entry needs.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct Level {
    #[prost(uint32, tag = "6")]
    feature_level: u32,
}

/// The cluster's feature level. A rule introduced at a level applies once the cluster reaches that level.
fn level(r: &dyn Read) -> u32 {
    let born = tables::CLUSTER.part::<Level>(r, ());
    born.map_or(limits::FIRST_FEATURE_LEVEL, |born| born.feature_level)
}

/// Whether the cluster's feature level includes `feature`. Until it does, this replica must write exactly the same
/// bytes as a replica without the feature, or their state hashes would differ during an upgrade.
#[must_use]
pub fn has(r: &dyn Read, feature: Feature) -> bool {
    feature.is_in(level(r))
}

/// Rejects a command that needs a higher feature level than the cluster has, because older replicas would halt on it.
/// The check runs both before a command is proposed and when it is applied.
///
/// # Errors
/// [`Code::FeatureMissing`].
pub fn check_level(r: &dyn Read, command: &crate::Command) -> Result<(), Reject> {
    let (needed, has) = (command.feature_level(), level(r));
    if needed <= has {
        return Ok(());
    }
    Err(Reject::new(
        Code::FeatureMissing,
        [&command.name(), &needed, &has],
    ))
}

/// The highest feature level that all members support, if above the cluster's. The leader raises the level to it.
#[must_use]
pub fn next_feature_level(r: &dyn Read) -> Option<u32> {
    let has = cluster(r)?.feature_level;
    let members = replicas(r).into_iter().filter(Replica::is_member);
    let common = members.map(|member| member.understands()).min()?;
    (common > has).then_some(common)
}

/// The feature level of a cluster that is restored from a state at `level`. A restore writes records of level 6, and
/// a hold needs level 7. The new replica announces any higher level when it starts, unless its level is pinned.
#[must_use]
pub fn restored_level(level: u32, is_held: bool) -> u32 {
    let needed = if is_held {
        Feature::Hold
    } else {
        Feature::Deployments
    };
    level.max(needed.level())
}

/// The replica with this id.
#[must_use]
pub fn replica(r: &dyn Read, id: u64) -> Option<Replica> {
    tables::REPLICAS.get(r, id)
}

/// All replicas, including removed ones, in id order.
#[must_use]
pub fn replicas(r: &dyn Read) -> Vec<Replica> {
    tables::REPLICAS.list(r, (), usize::MAX)
}

/// The join token with this id.
#[must_use]
pub fn join_token(r: &dyn Read, id: Id) -> Option<JoinToken> {
    tables::JOIN_TOKENS.get(r, id)
}

/// All join tokens, oldest first.
#[must_use]
pub fn join_tokens(r: &dyn Read) -> Vec<JoinToken> {
    tables::JOIN_TOKENS.list(r, (), usize::MAX)
}
