//! Egress: the policy in force, the devices that are trusted as proxies, and what proxies report.
//!
//! What never lives here: the verdict on a request (`allowlist`). Invariants: without a policy nothing is allowed; a
//! proxy acts only while its attestation counts, and only on a lease that asked for the network.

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

/// The cause of a quarantine under which the worker's other leases finish.
pub(crate) const QUARANTINE_CAUSE: &str = "egress_violation";
/// The feature level that brought proxies.
pub(crate) const LEVEL: u32 = 4;

/// The egress policy of all proxies.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Policy {
    /// Counts changes; 0 before the first.
    #[prost(uint64, tag = "1")]
    pub version: u64,
    /// In canonical form.
    #[prost(message, required, tag = "2")]
    pub allowlist: Allowlist,
    /// When it was set.
    #[prost(uint64, tag = "3")]
    pub set_at: u64,
    /// Actor who set it.
    #[prost(string, tag = "4")]
    pub set_by: String,
}

/// A device that is trusted as a proxy.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Proxy {
    /// The device.
    #[prost(message, required, tag = "1")]
    pub device_id: Id,
    /// Its name in certificates, bindings and `required_egress`.
    #[prost(string, tag = "2")]
    pub name: String,
    /// SHA-256 of the programs that it may run.
    #[prost(message, repeated, tag = "3")]
    pub builds: Vec<Digest>,
    /// The next attestation signs this.
    #[prost(message, required, tag = "4")]
    pub nonce: Digest,
    /// The program that it attested last.
    #[prost(message, required, tag = "5")]
    pub build: Digest,
    /// The key of its certificate and bindings; empty before the first attestation.
    #[prost(bytes = "bytes", tag = "6")]
    pub public_key: Bytes,
    /// Where workers connect.
    #[prost(string, tag = "7")]
    pub address: String,
    /// The end of its attestation.
    #[prost(uint64, tag = "8")]
    pub attested_until: u64,
}

/// A proxy's claim to act on a lease.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Claim {
    /// The proxy's device.
    #[prost(message, required, tag = "1")]
    pub proxy_id: Id,
    /// The lease.
    #[prost(message, required, tag = "2")]
    pub lease_id: Id,
    /// The fence that the worker named.
    #[prost(uint64, tag = "3")]
    pub fence: u64,
}

/// Replaces the policy. Actor: admin. Reply: `PolicySet`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct SetPolicy {
    /// The new rules.
    #[prost(message, required, tag = "1")]
    pub allowlist: Allowlist,
    /// The version that it replaces; without it, any.
    #[prost(uint64, optional, tag = "2")]
    pub expected_version: Option<u64>,
    /// Why; may be empty.
    #[prost(string, tag = "3")]
    pub reason: String,
}

/// Trusts a device as a proxy, or replaces its builds. Actor: an admin who may issue credentials. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct TrustProxy {
    /// The device.
    #[prost(message, required, tag = "1")]
    pub device_id: Id,
    /// A short name, which never changes.
    #[prost(string, tag = "2")]
    pub name: String,
    /// SHA-256 of the programs that it may run.
    #[prost(message, repeated, tag = "3")]
    pub builds: Vec<Digest>,
    /// Random, for its first attestation.
    #[prost(message, required, tag = "4")]
    pub nonce: Digest,
}

/// Ends the trust in a proxy. Actor: admin. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RemoveProxy {
    /// The proxy.
    #[prost(string, tag = "1")]
    pub name: String,
}

/// Attests a proxy's build. Actor: its node. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct AttestProxy {
    /// The proxy's device.
    #[prost(message, required, tag = "1")]
    pub proxy_id: Id,
    /// SHA-256 of its program.
    #[prost(message, required, tag = "2")]
    pub build: Digest,
    /// Where workers connect.
    #[prost(string, tag = "3")]
    pub address: String,
    /// SubjectPublicKeyInfo of a P-256 key.
    #[prost(bytes = "bytes", tag = "4")]
    pub public_key: Bytes,
    /// Over [`ATTESTATION_LABEL`] and [`statement`].
    #[prost(bytes = "bytes", tag = "5")]
    pub signature: Bytes,
    /// Random, from the replica.
    #[prost(message, required, tag = "6")]
    pub next_nonce: Digest,
}

/// Journals a refused request. Actor: the proxy's node. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Refuse {
    /// The lease that asked.
    #[prost(message, required, tag = "1")]
    pub claim: Claim,
    /// Of the request.
    #[prost(string, tag = "2")]
    pub scheme: String,
    /// Of the request.
    #[prost(string, tag = "3")]
    pub host: String,
    /// Of the request.
    #[prost(uint32, tag = "4")]
    pub port: u32,
    /// The refusal's code.
    #[prost(string, tag = "5")]
    pub code: String,
    /// The rule that refused.
    #[prost(string, tag = "6")]
    pub rule: String,
    /// Whether the run fails and its worker is quarantined.
    #[prost(bool, tag = "7")]
    pub counts: bool,
    /// The cause, with the address or second name that was refused.
    #[prost(string, tag = "8")]
    pub cause: String,
}

/// Journals the first use of a secret's version by a lease. Actor: the proxy's node. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct UseSecret {
    /// The lease.
    #[prost(message, required, tag = "1")]
    pub claim: Claim,
    /// The secret.
    #[prost(string, tag = "2")]
    pub name: String,
    /// Its version.
    #[prost(uint64, tag = "3")]
    pub version: u64,
    /// The host that it is sent to.
    #[prost(string, tag = "4")]
    pub host: String,
}

impl Proxy {
    /// Whether its device was revoked or removed.
    #[must_use]
    pub fn is_revoked(&self, r: &dyn Read) -> bool {
        identity::device(r, self.device_id).is_none_or(|device| device.status() != DeviceStatus::Trusted)
    }

    /// Whether `required_egress` lets workers use it. A key that signs by hand carries no traffic, so its workers use
    /// any proxy.
    #[must_use]
    pub fn is_admitted(&self, r: &dyn Read) -> bool {
        let policy = workers::policy(r).unwrap_or_default();
        policy.admits_proxy(&self.name)
            || policy
                .egress_proxies
                .iter()
                .any(|key| policy.admits_proxy(&key.name))
    }

    /// Whether its attestation counts.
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

    /// The lease and its run, if the proxy may report on them. That lasts until the lease's deadline, so that a tool
    /// cannot outrun its refusal by exiting.
    ///
    /// # Errors
    /// As [`Claim::check`].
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
    /// The entry of `Lease::secrets_used` that stands for this use.
    #[must_use]
    pub fn entry(&self) -> String {
        format!("{}@{}", self.name, self.version)
    }
}

/// The policy in force.
#[must_use]
pub fn policy(r: &dyn Read) -> Policy {
    tables::EGRESS_POLICY.get(r, ()).unwrap_or_default()
}

/// The proxy that a device is.
#[must_use]
pub fn proxy(r: &dyn Read, device_id: Id) -> Option<Proxy> {
    tables::EGRESS_PROXIES.get(r, device_id)
}

/// All proxies, by device id.
#[must_use]
pub fn proxies(r: &dyn Read) -> Vec<Proxy> {
    tables::EGRESS_PROXIES.list(r, (), usize::MAX)
}

/// The proxy that a device is, if it may run this build.
///
/// # Errors
/// [`Code::ProxyUntrusted`].
pub fn trusted(r: &dyn Read, device_id: Id, build: Digest) -> Result<Proxy, Reject> {
    proxy(r, device_id)
        .filter(|proxy| proxy.builds.contains(&build))
        .ok_or_else(|| Reject::new(Code::ProxyUntrusted, [&device_id, &build]))
}

/// The workers' policy with the keys of the proxies, which check bindings like the keys that an admin listed.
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
