//! The worker [`Policy`]: its record, its validation, and the [`diff`] between two versions.
//!
//! Statements are checked against the policy in `verify`.

use bytes::Bytes;

use super::{Evidence, Isolation, verify};
use crate::ids::Digest;
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::{Feature, check, cluster, egress, limits, schemas};

/// The cluster-wide requirements for workers. Without a policy, no worker is admitted.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Policy {
    /// Increases with each change, from 1.
    #[prost(uint64, tag = "1")]
    pub version: u64,
    /// When the policy was set.
    #[prost(uint64, tag = "2")]
    pub set_at: u64,
    /// The actor that set the policy.
    #[prost(string, tag = "3")]
    pub set_by: String,
    /// The SHA-256 digests of the allowed images; an empty list allows none. All lists in the policy are sorted.
    #[prost(message, repeated, tag = "4")]
    pub images: Vec<Digest>,
    /// The SHA-256 digests of the allowed worker binaries.
    #[prost(message, repeated, tag = "5")]
    pub builds: Vec<Digest>,
    /// The SHA-256 digests of the allowed tool sets.
    #[prost(message, repeated, tag = "6")]
    pub artifacts: Vec<Digest>,
    /// The SHA-256 digests of the supervisors whose measurements are trusted.
    #[prost(message, repeated, tag = "7")]
    pub supervisors: Vec<Digest>,
    /// Comma-separated names of egress proxies, one of which every worker must use. If empty, a proxy is optional, but
    /// a worker's egress binding is still verified.
    #[prost(string, tag = "8")]
    pub required_egress: String,
    /// The proxies whose egress bindings are trusted.
    #[prost(message, repeated, tag = "9")]
    pub egress_proxies: Vec<TrustedKey>,
    /// Lowest version of the SDK's protocol.
    #[prost(uint32, tag = "10")]
    pub sdk_protocol_min: u32,
    /// Highest version of the SDK's protocol.
    #[prost(uint32, tag = "11")]
    pub sdk_protocol_max: u32,
    /// The allowed versions of the WIT (WebAssembly interface) ABI.
    #[prost(string, repeated, tag = "12")]
    pub wit_abis: Vec<String>,
    /// Tools that may be offered.
    #[prost(message, repeated, tag = "13")]
    pub capabilities: Vec<TrustedCapability>,
    /// The maximum TTL of a lease, in milliseconds.
    #[prost(uint64, tag = "14")]
    pub max_lease_ttl: u64,
    /// How long a worker may be without a session before it is orphaned, in milliseconds.
    #[prost(uint64, tag = "15")]
    pub heartbeat_timeout: u64,
    /// The maximum number of admitted workers.
    #[prost(uint32, tag = "16")]
    pub max_workers: u32,
    /// The maximum number of slots per worker.
    #[prost(uint32, tag = "17")]
    pub leases_per_worker: u32,
    /// The hardware (or test) providers whose attestation quotes are trusted.
    #[prost(message, repeated, tag = "18")]
    pub hardware_providers: Vec<TrustedKey>,
    /// The maximum lifetime of a statement, in milliseconds.
    #[prost(uint64, tag = "19")]
    pub max_attestation_life: u64,
    /// The lowest version of a range of WIT ABIs that are allowed in addition to `wit_abis`. From feature level 5.
    #[prost(string, tag = "20")]
    pub wit_abi_min: String,
    /// The highest version of that range, inclusive. Both ends are set, or neither.
    #[prost(string, tag = "21")]
    pub wit_abi_max: String,
}

/// A named public key whose signatures are trusted.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct TrustedKey {
    /// Short name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// SubjectPublicKeyInfo DER of a P-256 key.
    #[prost(bytes = "bytes", tag = "2")]
    pub public_key: Bytes,
}

/// A tool that may be offered.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct TrustedCapability {
    /// Name of the tool.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The names of the authorities that the policy trusts to endorse the tool.
    #[prost(string, repeated, tag = "2")]
    pub authorities: Vec<String>,
    /// The minimum evidence level that a worker needs to run the tool.
    #[prost(enumeration = "Evidence", tag = "3")]
    pub min_evidence: i32,
    /// The minimum isolation that a worker must claim to get runs of the tool. From feature level 5.
    #[prost(enumeration = "Isolation", tag = "4")]
    pub min_isolation: i32,
    /// Whether a refused egress request neither fails the run nor quarantines the worker. From feature level 5.
    #[prost(bool, tag = "5")]
    pub tolerate_refusals: bool,
    /// The JSON Schema of the tool's parameters. The stored policy has it in [`schemas`] instead; see
    /// [`policy_with_schemas`]. From feature level 5.
    #[prost(string, tag = "6")]
    pub input_schema: String,
}

impl TrustedCapability {
    /// Whether this version knows every enum value in the entry.
    pub(crate) fn is_known(&self) -> bool {
        Evidence::is_valid(self.min_evidence) && Isolation::is_valid(self.min_isolation)
    }
}

/// Parses a version of exactly three numbers. A pre-release, such as `0.3.0-rc`, is in no range.
fn version(text: &str) -> Option<[u32; 3]> {
    let is_plain = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit());
    let mut parts = text
        .split('.')
        .map(|part| part.parse().ok().filter(|_| is_plain(part)));
    let numbers = [parts.next()??, parts.next()??, parts.next()??];
    (parts.next().is_none() && text.len() <= limits::SHORT_NAME_MAX).then_some(numbers)
}

impl Policy {
    /// Whether this version of the WIT ABI is listed, or lies in the policy's range.
    #[must_use]
    pub fn allows_wit_abi(&self, abi: &str) -> bool {
        let in_range =
            || Some((version(&self.wit_abi_min)?..=version(&self.wit_abi_max)?).contains(&version(abi)?));
        self.wit_abis.iter().any(|listed| listed == abi) || in_range() == Some(true)
    }

    /// The policy's entry for this tool, if the tool is trusted.
    #[must_use]
    pub fn capability(&self, name: &str) -> Option<&TrustedCapability> {
        self.capabilities.iter().find(|known| known.name == name)
    }

    /// The proxy with this name.
    #[must_use]
    pub fn proxy(&self, name: &str) -> Option<&TrustedKey> {
        self.egress_proxies.iter().find(|known| known.name == name)
    }

    /// Whether `required_egress` lets a worker be bound to this proxy.
    #[must_use]
    pub fn admits_proxy(&self, name: &str) -> bool {
        self.required_egress.is_empty() || self.required_egress.split(',').any(|required| required == name)
    }

    /// The provider with this name.
    #[must_use]
    pub fn provider(&self, name: &str) -> Option<&TrustedKey> {
        self.hardware_providers.iter().find(|known| known.name == name)
    }
}

/// The worker policy as it was set, including the input schemas of its tools.
#[must_use]
pub fn policy_with_schemas(r: &dyn Read) -> Option<Policy> {
    let mut policy = super::policy(r)?;
    let set = schemas::set(r, schemas::WORKER_POLICY);
    for tool in &mut policy.capabilities {
        tool.input_schema = schemas::text(r, &set, &tool.name);
    }
    Some(policy)
}

/// One thing that differs between two policies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The field, or one entry of it: `images`, `capabilities.echo`.
    pub field: String,
    /// The old value; empty if the entry was added.
    pub before: String,
    /// The new value; empty if the entry was removed.
    pub after: String,
}

/// The differences between two policies, per field and list entry, in field order. If `before` is `None`, every entry
/// counts as added.
#[must_use]
pub fn diff(before: Option<&Policy>, after: &Policy) -> Vec<Change> {
    let (old, new) = (before.map(entries).unwrap_or_default(), entries(after));
    let was = |field: &String, old: &[(String, String, String)]| {
        old.iter()
            .find(|(known, _, _)| known == field)
            .map(|entry| entry.2.clone())
    };
    let mut changes = Vec::new();
    for (key, field, value) in &new {
        let before = was(key, &old).unwrap_or_default();
        if before != *value {
            changes.push(Change {
                field: field.clone(),
                before,
                after: value.clone(),
            });
        }
    }
    for (key, field, value) in &old {
        if was(key, &new).is_none() {
            changes.push(Change {
                field: field.clone(),
                before: value.clone(),
                after: String::new(),
            });
        }
    }
    changes
}

/// The policy's non-empty entries, each as (unique key, display field name, value).
fn entries(policy: &Policy) -> Vec<(String, String, String)> {
    let mut all: Vec<(String, String, String)> = Vec::new();
    for (field, digests) in [
        ("images", &policy.images),
        ("builds", &policy.builds),
        ("artifacts", &policy.artifacts),
        ("supervisors", &policy.supervisors),
    ] {
        all.extend(digests.iter().map(|digest| listed(field, digest.to_string())));
    }
    all.extend(policy.wit_abis.iter().map(|abi| listed("wit_abis", abi.clone())));
    let keys = |field: &str, keys: &[TrustedKey]| -> Vec<(String, String, String)> {
        let one = |key: &TrustedKey| named(field, &key.name, Digest::of(&key.public_key).to_string());
        keys.iter().map(one).collect()
    };
    all.extend(keys("egress_proxies", &policy.egress_proxies));
    all.extend(keys("hardware_providers", &policy.hardware_providers));
    for trusted in &policy.capabilities {
        let evidence = trusted.min_evidence().as_str();
        let mut value = format!("{} by {}", evidence, trusted.authorities.join(" "));
        if trusted.min_isolation() != Isolation::None {
            value.extend([", isolation ", trusted.min_isolation().as_str()]);
        }
        if trusted.tolerate_refusals {
            value.push_str(", tolerates refusals");
        }
        all.push(named("capabilities", &trusted.name, value));
        if !trusted.input_schema.is_empty() {
            let (size, address) = (
                trusted.input_schema.len(),
                schemas::address(&trusted.input_schema),
            );
            let value = format!("{size} bytes, {address}");
            all.push(named("input_schemas", &trusted.name, value));
        }
    }
    for (field, value) in [
        ("required_egress", policy.required_egress.clone()),
        ("sdk_protocol_min", policy.sdk_protocol_min.to_string()),
        ("sdk_protocol_max", policy.sdk_protocol_max.to_string()),
        ("max_lease_ttl_ms", policy.max_lease_ttl.to_string()),
        ("heartbeat_timeout_ms", policy.heartbeat_timeout.to_string()),
        ("max_workers", policy.max_workers.to_string()),
        ("leases_per_worker", policy.leases_per_worker.to_string()),
        ("max_attestation_life_ms", policy.max_attestation_life.to_string()),
        ("wit_abi_min", policy.wit_abi_min.clone()),
        ("wit_abi_max", policy.wit_abi_max.clone()),
    ] {
        if !value.is_empty() {
            all.push((field.to_owned(), field.to_owned(), value));
        }
    }
    all
}

/// Builds a diff entry for a list item, which can only be added or removed.
fn listed(field: &str, value: String) -> (String, String, String) {
    (format!("{field} {value}"), field.to_owned(), value)
}

/// Builds a diff entry for a named item, whose value can change.
fn named(field: &str, name: &str, value: String) -> (String, String, String) {
    let field = format!("{field}.{name}");
    (field.clone(), field, value)
}

/// Validates and normalises a policy: sorts its lists and fills in defaults. The server also uses this for dry runs.
///
/// # Errors
/// `BadPolicy` with the first problem found.
pub fn normal(r: &dyn Read, asked: &Policy) -> Result<Policy, Reject> {
    let mut policy = asked.clone();
    let or = |value: u64, default: u64| if value == 0 { default } else { value };
    policy.max_attestation_life = or(policy.max_attestation_life, limits::ATTESTATION_LIFE);
    policy.heartbeat_timeout = or(policy.heartbeat_timeout, limits::HEARTBEAT_TIMEOUT);
    policy.max_lease_ttl = or(policy.max_lease_ttl, limits::LEASE_TTL_MAX);
    for digests in [
        &mut policy.images,
        &mut policy.builds,
        &mut policy.artifacts,
        &mut policy.supervisors,
    ] {
        digests.sort();
    }
    policy.wit_abis.sort();
    for keys in [&mut policy.egress_proxies, &mut policy.hardware_providers] {
        keys.sort_by(|one, other| one.name.cmp(&other.name));
    }
    policy
        .capabilities
        .sort_by(|one, other| one.name.cmp(&other.name));
    for trusted in &mut policy.capabilities {
        trusted.authorities.sort();
    }
    check_lists(&policy)?;
    check_keys(&policy)?;
    check_required(r, &policy)?;
    check_capabilities(&policy)?;
    check_schemas(&policy)?;
    check_ranges(&policy)?;
    check_wit_range(&policy)?;
    Ok(policy)
}

fn bad(cause: &str) -> Reject {
    Reject::new(Code::BadPolicy, [&cause])
}

fn once<T: PartialEq>(field: &str, list: &[T]) -> Result<(), Reject> {
    if list.len() > limits::POLICY_ENTRIES {
        let cause = format!("{field} has over {} entries", limits::POLICY_ENTRIES);
        return Err(bad(&cause));
    }
    if list.windows(2).any(|pair| pair[0] == pair[1]) {
        return Err(bad(&format!("{field} names something twice")));
    }
    Ok(())
}

fn check_lists(policy: &Policy) -> Result<(), Reject> {
    for (field, digests) in [
        ("images", &policy.images),
        ("builds", &policy.builds),
        ("artifacts", &policy.artifacts),
        ("supervisors", &policy.supervisors),
    ] {
        once(field, digests)?;
        if digests.iter().any(|digest| digest.is_zero()) {
            return Err(bad(&format!("{field} names a digest that is none")));
        }
    }
    once("wit_abis", &policy.wit_abis)?;
    let is_version = |abi: &String| check::is_short_name(abi);
    if let Some(odd) = policy.wit_abis.iter().find(|abi| !is_version(abi)) {
        return Err(bad(&format!(
            "{} is no version of the WIT ABI",
            check::quoted(odd)
        )));
    }
    Ok(())
}

fn check_keys(policy: &Policy) -> Result<(), Reject> {
    for (field, keys) in [
        ("egress_proxies", &policy.egress_proxies),
        ("hardware_providers", &policy.hardware_providers),
    ] {
        let names: Vec<&str> = keys.iter().map(|key| key.name.as_str()).collect();
        once(field, &names)?;
        for key in keys {
            if !check::is_short_name(&key.name) {
                return Err(bad(&format!(
                    "{} is no name in {field}",
                    check::quoted(&key.name)
                )));
            }
            if !verify::is_key(&key.public_key) {
                return Err(bad(&format!(
                    "the key of {} in {field} is no P-256 key",
                    key.name
                )));
            }
        }
    }
    Ok(())
}

fn check_required(r: &dyn Read, policy: &Policy) -> Result<(), Reject> {
    let required = policy.required_egress.as_str();
    if required.is_empty() {
        return Ok(());
    }
    if cluster::has(r, Feature::EgressProxies) {
        let known = egress::with_proxy_keys(r, policy.clone());
        let names: Vec<&str> = required.split(',').collect();
        once("required_egress", &names)?;
        if let Some(name) = names.into_iter().find(|name| known.proxy(name).is_none()) {
            let name = check::quoted(name);
            return Err(bad(&format!(
                "required_egress has {name}, which neither egress_proxies nor `palyra egress ls` names"
            )));
        }
    } else if policy.proxy(required).is_none() {
        let name = check::quoted(required);
        return Err(bad(&format!(
            "required_egress is {name}, which egress_proxies does not name"
        )));
    }
    Ok(())
}

fn check_capabilities(policy: &Policy) -> Result<(), Reject> {
    let names: Vec<&str> = policy.capabilities.iter().map(|one| one.name.as_str()).collect();
    once("capabilities", &names)?;
    for trusted in &policy.capabilities {
        let name = check::quoted(&trusted.name);
        if !check::is_short_name(&trusted.name) {
            return Err(bad(&format!("{name} is no name for a tool")));
        }
        once(&format!("authorities of {name}"), &trusted.authorities)?;
        let most = limits::AUTHORITIES_PER_TOOL;
        if trusted.authorities.is_empty() || trusted.authorities.len() > most {
            return Err(bad(&format!("tool {name} needs 1 to {most} authorities")));
        }
        let odd = |authority: &&String| !check::is_short_name(authority);
        if let Some(odd) = trusted.authorities.iter().find(odd) {
            return Err(bad(&format!(
                "{} is no name for an authority",
                check::quoted(odd)
            )));
        }
        if trusted.min_evidence() == Evidence::None {
            return Err(bad(&format!("tool {name} has no least evidence")));
        }
    }
    Ok(())
}

fn check_schemas(policy: &Policy) -> Result<(), Reject> {
    let mut total = 0;
    for tool in &policy.capabilities {
        let (name, size, most) = (&tool.name, tool.input_schema.len(), limits::SCHEMA_MAX);
        if size > most {
            let cause = format!("the input schema of {name} has {size} bytes; the limit is {most}");
            return Err(bad(&cause));
        }
        total += size;
    }
    let most = limits::SCHEMAS_SHARE;
    if total > most {
        let cause = format!("its input schemas have {total} bytes in total; the limit is {most}");
        return Err(bad(&cause));
    }
    Ok(())
}

fn check_wit_range(policy: &Policy) -> Result<(), Reject> {
    let (min, max) = (&policy.wit_abi_min, &policy.wit_abi_max);
    match (min.is_empty(), max.is_empty()) {
        (true, true) => return Ok(()),
        (false, false) => {}
        _ => return Err(bad("wit_abi_min and wit_abi_max must be set together")),
    }
    let end = |field: &str, text: &str| {
        version(text).ok_or_else(|| {
            let text = check::quoted(text);
            bad(&format!(
                "{field} is {text}; it must be three numbers, such as 0.2.0"
            ))
        })
    };
    if end("wit_abi_min", min)? > end("wit_abi_max", max)? {
        return Err(bad(&format!("wit_abi_min {min} is above wit_abi_max {max}")));
    }
    Ok(())
}

fn check_ranges(policy: &Policy) -> Result<(), Reject> {
    if policy.sdk_protocol_min == 0 || policy.sdk_protocol_min > policy.sdk_protocol_max {
        return Err(bad(
            "sdk_protocol_min must be at least 1, and at most sdk_protocol_max",
        ));
    }
    for (field, value, least, most) in [
        (
            "max_lease_ttl_ms",
            policy.max_lease_ttl,
            limits::LEASE_TTL_MIN,
            limits::LEASE_TTL_MAX,
        ),
        (
            "heartbeat_timeout_ms",
            policy.heartbeat_timeout,
            limits::HEARTBEAT_TIMEOUT_MIN,
            limits::HEARTBEAT_TIMEOUT_MAX,
        ),
        (
            "max_attestation_life_ms",
            policy.max_attestation_life,
            limits::MINUTE,
            limits::ATTESTATION_LIFE_MAX,
        ),
        ("max_workers", policy.max_workers.into(), 0, limits::WORKERS),
        (
            "leases_per_worker",
            policy.leases_per_worker.into(),
            1,
            limits::SLOTS_PER_WORKER.into(),
        ),
    ] {
        if !(least..=most).contains(&value) {
            return Err(bad(&format!("{field} is {value}; it may be {least} to {most}")));
        }
    }
    Ok(())
}
