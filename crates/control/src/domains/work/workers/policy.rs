//! Operator handlers that read and change the worker policy, which attestation statements must satisfy.

use palyra_proto::worker::v1 as wire;
use palyra_state::workers::{self as records, Change, Evidence, Policy, TrustedCapability, TrustedKey};
use palyra_state::{Code, Digest, Reject, Reply};

use super::runs::isolation_of;
use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::control::Control;
use crate::domains::nodes::schemas;

impl Control {
    /// Returns the worker policy. Its version is 0 if none was set.
    pub async fn fleet_policy(
        &self,
        _caller: &Caller,
        request: wire::GetPolicyRequest,
    ) -> Result<wire::GetPolicyResponse, Error> {
        let (view, info) = self.read(request.read).await?;
        Ok(wire::GetPolicyResponse {
            policy: Some(policy_info(
                records::policy_with_schemas(&view).unwrap_or_default(),
            )),
            read: Some(info),
        })
    }

    /// Sets the worker policy, or in a dry run reports what would change. Requires the admin role.
    ///
    /// Rejected if the policy is invalid or the expected version is outdated.
    pub async fn set_fleet_policy(
        &self,
        caller: &Caller,
        request: wire::SetPolicyRequest,
    ) -> Result<wire::SetPolicyResponse, Error> {
        let request_id = self.request_id(&request.request_id)?;
        let wanted = policy_of(request.policy.unwrap_or_default())?;
        // Compute the difference first, because the change replaces the previous policy.
        self.barrier().await?;
        let wanted = records::normal(&self.replica().view(), &wanted)?;
        let (changes, affected, before) = {
            let view = self.replica().view();
            let before = records::policy_with_schemas(&view);
            let version = before.as_ref().map_or(0, |policy| policy.version);
            let changes = records::diff(before.as_ref(), &wanted);
            (
                changes.into_iter().map(change_info).collect(),
                records::unmet(&view, self.now_ms(&view), &wanted),
                version,
            )
        };
        let command = records::SetPolicy {
            policy: wanted.clone(),
            expected_version: request.expected_version,
            reason: request.reason,
        };
        if request.dry_run {
            self.await_level(&command.into()).await?;
            if before != request.expected_version {
                return Err(Reject::new(Code::PolicyConflict, [&request.expected_version, &before]).into());
            }
            let policy = Policy {
                version: before + 1,
                ..wanted
            };
            return Ok(wire::SetPolicyResponse {
                policy: Some(policy_info(policy)),
                changes,
                affected,
                write: None,
            });
        }
        let written = self.propose(request_id, caller.actor(), command).await?;
        let Reply::PolicySet(done) = written.reply else {
            return Err(self.unexpected_reply("fleet.set_policy"));
        };
        self.applied(written.receipt).await?;
        let stored = records::policy_with_schemas(&self.replica().view());
        let stored = stored.filter(|policy| policy.version == done.version);
        let policy = stored.unwrap_or(Policy {
            version: done.version,
            ..wanted
        });
        Ok(wire::SetPolicyResponse {
            policy: Some(policy_info(policy)),
            changes,
            affected,
            write: Some(written.info),
        })
    }
}

fn change_info(Change { field, before, after }: Change) -> wire::PolicyChange {
    wire::PolicyChange { field, before, after }
}

pub(crate) fn policy_info(policy: Policy) -> wire::FleetPolicy {
    let hex = |digests: &[Digest]| digests.iter().map(ToString::to_string).collect();
    let keys = |keys: Vec<TrustedKey>| {
        let key = |key: TrustedKey| wire::TrustedKey {
            name: key.name,
            public_key: key.public_key,
        };
        keys.into_iter().map(key).collect()
    };
    let capability = |trusted: TrustedCapability| wire::TrustedCapability {
        min_evidence: trusted.min_evidence().as_str().to_owned(),
        min_isolation: trusted.min_isolation().as_str().to_owned(),
        tolerate_refusals: trusted.tolerate_refusals,
        name: trusted.name,
        authorities: trusted.authorities,
        input_schema: trusted.input_schema,
    };
    wire::FleetPolicy {
        version: policy.version,
        set_at_ms: policy.set_at,
        set_by: policy.set_by,
        images: hex(&policy.images),
        builds: hex(&policy.builds),
        artifacts: hex(&policy.artifacts),
        supervisors: hex(&policy.supervisors),
        required_egress: policy.required_egress,
        egress_proxies: keys(policy.egress_proxies),
        sdk_protocol_min: policy.sdk_protocol_min,
        sdk_protocol_max: policy.sdk_protocol_max,
        wit_abis: policy.wit_abis,
        capabilities: policy.capabilities.into_iter().map(capability).collect(),
        max_lease_ttl_ms: policy.max_lease_ttl,
        heartbeat_timeout_ms: policy.heartbeat_timeout,
        max_workers: policy.max_workers,
        leases_per_worker: policy.leases_per_worker,
        hardware_providers: keys(policy.hardware_providers),
        max_attestation_life_ms: policy.max_attestation_life,
        wit_abi_min: policy.wit_abi_min,
        wit_abi_max: policy.wit_abi_max,
    }
}

fn schema_of(tool: &wire::TrustedCapability) -> Result<String, Error> {
    if tool.input_schema.trim().is_empty() {
        return Ok(String::new());
    }
    schemas::compact(&tool.input_schema).map_err(|cause| {
        let name: String = tool.name.chars().take(80).collect();
        let cause = format!("the schema of {name:?} {cause}");
        Error::invalid("capabilities.input_schema", cause, "send a JSON Schema as text")
    })
}

pub(crate) fn policy_of(policy: wire::FleetPolicy) -> Result<Policy, Error> {
    let digests = |field: &'static str, texts: Vec<String>| -> Result<Vec<Digest>, Error> {
        let digest = |text: String| {
            Digest::parse(&text).ok_or_else(|| {
                let shown: String = text.chars().take(80).collect();
                let cause = format!("{shown:?} is not a SHA-256");
                Error::invalid(field, cause, "send 64 hexadecimal digits")
            })
        };
        texts.into_iter().map(digest).collect()
    };
    let keys = |keys: Vec<wire::TrustedKey>| {
        let key = |key: wire::TrustedKey| TrustedKey {
            name: key.name,
            public_key: key.public_key,
        };
        keys.into_iter().map(key).collect()
    };
    let capability = |trusted: wire::TrustedCapability| {
        let evidence = Evidence::parse(&trusted.min_evidence).ok_or_else(|| {
            Error::bad_value(
                "capabilities.min_evidence",
                &trusted.min_evidence,
                "a level of evidence",
                "use self-reported, supervisor or hardware",
            )
        })?;
        Ok(TrustedCapability {
            input_schema: schema_of(&trusted)?,
            name: trusted.name,
            authorities: trusted.authorities,
            min_evidence: evidence as i32,
            min_isolation: isolation_of("capabilities.min_isolation", &trusted.min_isolation)? as i32,
            tolerate_refusals: trusted.tolerate_refusals,
        })
    };
    let capabilities: Result<Vec<TrustedCapability>, Error> =
        policy.capabilities.into_iter().map(capability).collect();
    Ok(Policy {
        images: digests("images", policy.images)?,
        builds: digests("builds", policy.builds)?,
        artifacts: digests("artifacts", policy.artifacts)?,
        supervisors: digests("supervisors", policy.supervisors)?,
        required_egress: policy.required_egress,
        egress_proxies: keys(policy.egress_proxies),
        sdk_protocol_min: policy.sdk_protocol_min,
        sdk_protocol_max: policy.sdk_protocol_max,
        wit_abis: policy.wit_abis,
        capabilities: capabilities?,
        max_lease_ttl: policy.max_lease_ttl_ms,
        heartbeat_timeout: policy.heartbeat_timeout_ms,
        max_workers: policy.max_workers,
        leases_per_worker: policy.leases_per_worker,
        hardware_providers: keys(policy.hardware_providers),
        max_attestation_life: policy.max_attestation_life_ms,
        wit_abi_min: policy.wit_abi_min,
        wit_abi_max: policy.wit_abi_max,
        ..Policy::default()
    })
}
