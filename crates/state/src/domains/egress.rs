//! Egress control: the cluster's egress [`Policy`], the devices trusted as a [`Proxy`], and the proxies' reports.
//!
//! Individual requests are checked in `allowlist`. Invariants: without a policy, nothing is allowed; a proxy acts only
//! while its attestation is valid, and only for a lease whose run requested network access.

mod rules;

use bytes::Bytes;

pub use crate::commands::egress::{Action, Command};
pub use palyra_types::egress::{ATTESTATION_LABEL, ATTESTATION_LIFE, REFUSALS, statement};
pub(crate) use rules::apply;

use crate::allowlist::Allowlist;
use crate::identity::{self, DeviceStatus};
use crate::ids::{Digest, Id};
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::runs::{self, Lease, Run};
use crate::{tables, workers};

/// The cause recorded when an egress violation quarantines a worker. The worker's other leases may still finish.
pub(crate) const QUARANTINE_CAUSE: &str = "egress_violation";

/// The egress policy of all proxies.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Policy {
    /// Increases with each change; 0 before the first.
    #[prost(uint64, tag = "1")]
    pub version: u64,
    /// The rules, in canonical form.
    #[prost(message, required, tag = "2")]
    pub allowlist: Allowlist,
    /// When the policy was set.
    #[prost(uint64, tag = "3")]
    pub set_at: u64,
    /// The actor that set the policy.
    #[prost(string, tag = "4")]
    pub set_by: String,
}

impl Policy {
    /// Whether the policy has no rule and no limit, as before it was first set.
    #[must_use]
    pub fn is_blank(&self) -> bool {
        self.allowlist == Allowlist::default()
    }
}

/// A device that is trusted as a proxy.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Proxy {
    /// The proxy's device id.
    #[prost(message, required, tag = "1")]
    pub device_id: Id,
    /// The proxy's name, as used in certificates, egress bindings and `required_egress`.
    #[prost(string, tag = "2")]
    pub name: String,
    /// The SHA-256 of each binary that the proxy may run.
    #[prost(message, repeated, tag = "3")]
    pub builds: Vec<Digest>,
    /// The nonce that the next attestation must sign.
    #[prost(message, required, tag = "4")]
    pub nonce: Digest,
    /// The SHA-256 of the binary that the proxy last attested.
    #[prost(message, required, tag = "5")]
    pub build: Digest,
    /// The public key of the proxy's certificate and egress bindings; empty before the first attestation.
    #[prost(bytes = "bytes", tag = "6")]
    pub public_key: Bytes,
    /// The address that workers connect to.
    #[prost(string, tag = "7")]
    pub address: String,
    /// When the proxy's attestation expires.
    #[prost(uint64, tag = "8")]
    pub attested_until: u64,
}

/// Identifies the lease that a proxy claims to be serving.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Claim {
    /// The proxy's device id.
    #[prost(message, required, tag = "1")]
    pub proxy_id: Id,
    /// The lease's id.
    #[prost(message, required, tag = "2")]
    pub lease_id: Id,
    /// The fencing token that the worker presented.
    #[prost(uint64, tag = "3")]
    pub fence: u64,
}

/// Replaces the egress policy. Actor: admin. Reply: `PolicySet`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SetPolicy {
    /// The new rules.
    #[prost(message, required, tag = "1")]
    pub allowlist: Allowlist,
    /// If set, the command is rejected unless this is the current version.
    #[prost(uint64, optional, tag = "2")]
    pub expected_version: Option<u64>,
    /// The reason for the change; may be empty.
    #[prost(string, tag = "3")]
    pub reason: String,
}

/// Trusts a device as a proxy, or replaces its builds. Actor: an admin who may issue credentials. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct TrustProxy {
    /// The device to trust.
    #[prost(message, required, tag = "1")]
    pub device_id: Id,
    /// The proxy's short name, which never changes.
    #[prost(string, tag = "2")]
    pub name: String,
    /// The SHA-256 of each binary that the proxy may run.
    #[prost(message, repeated, tag = "3")]
    pub builds: Vec<Digest>,
    /// A random nonce for the proxy's first attestation.
    #[prost(message, required, tag = "4")]
    pub nonce: Digest,
}

/// Stops trusting a proxy. Actor: admin. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RemoveProxy {
    /// The proxy's name.
    #[prost(string, tag = "1")]
    pub name: String,
}

/// Records a proxy's attestation of the binary that it runs. Actor: the proxy's node. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct AttestProxy {
    /// The proxy's device id.
    #[prost(message, required, tag = "1")]
    pub proxy_id: Id,
    /// The SHA-256 of the proxy's binary.
    #[prost(message, required, tag = "2")]
    pub build: Digest,
    /// The address that workers connect to.
    #[prost(string, tag = "3")]
    pub address: String,
    /// SubjectPublicKeyInfo of a P-256 key.
    #[prost(bytes = "bytes", tag = "4")]
    pub public_key: Bytes,
    /// The signature over [`ATTESTATION_LABEL`] and [`statement`].
    #[prost(bytes = "bytes", tag = "5")]
    pub signature: Bytes,
    /// A random nonce for the next attestation, generated by the replica.
    #[prost(message, required, tag = "6")]
    pub next_nonce: Digest,
}

/// Records a denied egress request in the journal. Actor: the proxy's node. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Refuse {
    /// The lease that made the request.
    #[prost(message, required, tag = "1")]
    pub claim: Claim,
    /// The request's URL scheme.
    #[prost(string, tag = "2")]
    pub scheme: String,
    /// The request's host.
    #[prost(string, tag = "3")]
    pub host: String,
    /// The request's port.
    #[prost(uint32, tag = "4")]
    pub port: u32,
    /// The error code of the denial.
    #[prost(string, tag = "5")]
    pub code: String,
    /// The rule that denied the request.
    #[prost(string, tag = "6")]
    pub rule: String,
    /// Whether the request is a violation, which fails the run and quarantines its worker.
    #[prost(bool, tag = "7")]
    pub counts: bool,
    /// The reason for the denial, including the denied address or host name.
    #[prost(string, tag = "8")]
    pub cause: String,
}

/// Records a lease's first use of a secret version in the journal. Actor: the proxy's node. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct UseSecret {
    /// The lease that used the secret.
    #[prost(message, required, tag = "1")]
    pub claim: Claim,
    /// The secret's name.
    #[prost(string, tag = "2")]
    pub name: String,
    /// The secret's version.
    #[prost(uint64, tag = "3")]
    pub version: u64,
    /// The host that the secret is sent to.
    #[prost(string, tag = "4")]
    pub host: String,
}

impl Proxy {
    /// Whether the proxy's device was revoked or removed.
    #[must_use]
    pub fn is_revoked(&self, r: &dyn Read) -> bool {
        identity::device(r, self.device_id).is_none_or(|device| device.status() != DeviceStatus::Trusted)
    }

    /// Whether `required_egress` lets workers use this proxy. If it allows a manual signing key, which cannot forward
    /// traffic itself, then every proxy is allowed.
    #[must_use]
    pub fn is_admitted(&self, r: &dyn Read) -> bool {
        let policy = workers::policy(r).unwrap_or_default();
        policy.admits_proxy(&self.name)
            || policy
                .egress_proxies
                .iter()
                .any(|key| policy.admits_proxy(&key.name))
    }

    /// Whether the proxy's attestation is valid at `now`.
    #[must_use]
    pub fn is_attested(&self, r: &dyn Read, now: u64) -> bool {
        now < self.attested_until && self.builds.contains(&self.build) && !self.is_revoked(r)
    }
}

impl Claim {
    /// The lease and its run, if the proxy may serve them.
    ///
    /// # Errors
    /// [`Code::ProxyUnattested`], [`Code::NoEgress`].
    pub fn check(&self, r: &dyn Read, now: u64) -> Result<(Lease, Run), Reject> {
        let (lease, run) = self.check_report(r, now)?;
        if lease.state() != runs::LeaseState::Active {
            return Err(Reject::new(Code::NoEgress, [&lease.id, &"it has ended"]));
        }
        Ok((lease, run))
    }

    /// The lease and its run, if the proxy may report on them. Reports are accepted until the lease's deadline, so that
    /// a violation is recorded even if the tool exits first.
    ///
    /// # Errors
    /// The same as [`Claim::check`].
    pub fn check_report(&self, r: &dyn Read, now: u64) -> Result<(Lease, Run), Reject> {
        let proxy = proxy(r, self.proxy_id).filter(|proxy| proxy.is_attested(r, now));
        let proxy = proxy.ok_or_else(|| Reject::new(Code::ProxyUnattested, [&self.proxy_id]))?;
        let refused = |cause: &str| Reject::new(Code::NoEgress, [&self.lease_id, &cause]);
        if !proxy.is_admitted(r) {
            return Err(refused("required_egress does not name this proxy"));
        }
        let lease = runs::lease(r, self.lease_id)
            .filter(|lease| lease.fence == self.fence && lease.accepted_at != 0 && now < lease.deadline_at)
            .ok_or_else(|| refused("it is not active under this fence"))?;
        let run = runs::run(r, lease.run_id)
            .filter(|run| run.limits.as_ref().is_some_and(|limits| limits.network))
            .ok_or_else(|| refused("its run did not ask for the network"))?;
        Ok((lease, run))
    }
}

impl UseSecret {
    /// The entry in `Lease::secrets_used` that records this use.
    #[must_use]
    pub fn entry(&self) -> String {
        format!("{}@{}", self.name, self.version)
    }
}

/// The current egress policy.
#[must_use]
pub fn policy(r: &dyn Read) -> Policy {
    tables::EGRESS_POLICY.get(r, ()).unwrap_or_default()
}

/// The device's proxy record, if it is trusted as a proxy.
#[must_use]
pub fn proxy(r: &dyn Read, device_id: Id) -> Option<Proxy> {
    tables::EGRESS_PROXIES.get(r, device_id)
}

/// All proxies, by device id.
#[must_use]
pub fn proxies(r: &dyn Read) -> Vec<Proxy> {
    tables::EGRESS_PROXIES.list(r, (), usize::MAX)
}

/// The device's proxy record, if the proxy may run this build.
///
/// # Errors
/// [`Code::ProxyUntrusted`].
pub fn trusted(r: &dyn Read, device_id: Id, build: Digest) -> Result<Proxy, Reject> {
    proxy(r, device_id)
        .filter(|proxy| proxy.builds.contains(&build))
        .ok_or_else(|| Reject::new(Code::ProxyUntrusted, [&device_id, &build]))
}

/// Adds the proxies' keys to the worker policy, so that their signatures are trusted like those of admin-listed keys.
pub(crate) fn with_proxy_keys(r: &dyn Read, mut policy: workers::Policy) -> workers::Policy {
    let trusted = proxies(r).into_iter().filter(|proxy| !proxy.is_revoked(r));
    policy
        .egress_proxies
        .extend(trusted.map(|proxy| workers::TrustedKey {
            name: proxy.name,
            public_key: proxy.public_key,
        }));
    policy
}
