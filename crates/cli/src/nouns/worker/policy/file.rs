//! Reads and writes the worker policy as a TOML file.
//!
//! A written file reads back as the same policy. The values are validated by the cluster, not here.

use std::path::Path;

use palyra_client::Class;
use palyra_host::schema::InputSchema;
use palyra_host::text;
use palyra_proto::worker::v1::{FleetPolicy, TrustedCapability, TrustedKey};
use palyra_worker::config::Tool;
use serde::{Deserialize, Serialize};

use crate::nouns::run::placement::parse_isolation;
use crate::shared::failure::{Failure, Result};
use crate::shared::output::escape;
use crate::shared::output::time::{millis, parse_limit};

/// The policy template that `show --template` prints.
pub(crate) const TEMPLATE: &str = "\
# The worker policy. A worker is admitted only if this file lists everything that it attests.
# On a worker's machine, `palyra worker run --config worker.toml --digests` prints the digests.
images = []       # SHA-256 of images, hex
builds = []       # SHA-256 of worker executables
artifacts = []    # SHA-256 of tool sets
supervisors = []  # SHA-256 of supervisors whose measurements are trusted

sdk_protocol_min = 1
sdk_protocol_max = 1
wit_abis = [\"0.2.0\"]
# An inclusive range of WIT ABI versions, allowed in addition to that list.
# wit_abi_min = \"0.2.0\"
# wit_abi_max = \"0.2.99\"

max_lease_ttl = \"1m\"          # longest time between two renewals
heartbeat_timeout = \"30s\"     # how long a worker may be offline before it is orphaned
max_attestation_life = \"1d\"
max_workers = 100
leases_per_worker = 4

# The proxy that every worker must be bound to, or a list of them; empty: none is required.
required_egress = \"\"

# A tool, the authorities that may vouch for it, and the minimum evidence of a worker that runs it:
# self-reported, supervisor or hardware.
# [[capabilities]]
# name = \"csv.sum\"
# authorities = [\"ops\"]
# min_evidence = \"supervisor\"
# min_isolation = \"process\"  # or wasm; a worker that claims less gets no runs of the tool
# tolerate_refusals = true   # a refused egress request neither fails the run nor quarantines the worker
# input_schema = { type = \"object\", properties.column.type = \"integer\" }  # or JSON text, or a file's path

# A proxy: `palyra worker egress keygen NAME --out FILE` prints this.
# [[egress_proxies]]
# name = \"proxy-1\"
# public_key = \"...\"

# A provider of hardware quotes: its key, as SubjectPublicKeyInfo in hex.
# [[hardware_providers]]
# name = \"tpm-lab\"
# public_key = \"...\"
";

/// The worker policy in its TOML file format.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct File {
    images: Vec<String>,
    builds: Vec<String>,
    artifacts: Vec<String>,
    supervisors: Vec<String>,
    #[serde(default, deserialize_with = "names")]
    required_egress: String,
    sdk_protocol_min: u32,
    sdk_protocol_max: u32,
    #[serde(default)]
    wit_abis: Vec<String>,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    wit_abi_min: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    wit_abi_max: String,
    max_lease_ttl: Time,
    heartbeat_timeout: Time,
    max_attestation_life: Time,
    max_workers: u32,
    leases_per_worker: u32,
    #[serde(default)]
    capabilities: Vec<Capability>,
    #[serde(default)]
    egress_proxies: Vec<Key>,
    #[serde(default)]
    hardware_providers: Vec<Key>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Capability {
    name: String,
    authorities: Vec<String>,
    min_evidence: String,
    #[serde(
        default,
        deserialize_with = "isolation",
        skip_serializing_if = "String::is_empty"
    )]
    min_isolation: String,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    tolerate_refusals: bool,
    #[serde(default, skip_serializing_if = "InputSchema::is_none")]
    input_schema: InputSchema,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Key {
    name: String,
    /// The key's `SubjectPublicKeyInfo`, as hex-encoded DER.
    public_key: String,
}

/// A duration in milliseconds, written in the largest unit that represents it exactly.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
struct Time(u64);

impl TryFrom<String> for Time {
    type Error = String;

    fn try_from(text: String) -> std::result::Result<Time, String> {
        parse_limit(&text).map(|time| Time(millis(time)))
    }
}

impl From<Time> for String {
    fn from(Time(ms): Time) -> String {
        let units = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1_000, "s")];
        let unit = units.iter().find(|(size, _)| ms > 0 && ms % size == 0);
        unit.map_or_else(
            || format!("{ms}ms"),
            |(size, unit)| format!("{}{unit}", ms / size),
        )
    }
}

impl From<&FleetPolicy> for File {
    fn from(policy: &FleetPolicy) -> File {
        let keys = |keys: &[TrustedKey]| {
            let key = |key: &TrustedKey| Key {
                name: key.name.clone(),
                public_key: hex::encode(&key.public_key),
            };
            keys.iter().map(key).collect()
        };
        File {
            images: policy.images.clone(),
            builds: policy.builds.clone(),
            artifacts: policy.artifacts.clone(),
            supervisors: policy.supervisors.clone(),
            required_egress: policy.required_egress.clone(),
            sdk_protocol_min: policy.sdk_protocol_min,
            sdk_protocol_max: policy.sdk_protocol_max,
            wit_abis: policy.wit_abis.clone(),
            wit_abi_min: policy.wit_abi_min.clone(),
            wit_abi_max: policy.wit_abi_max.clone(),
            max_lease_ttl: Time(policy.max_lease_ttl_ms),
            heartbeat_timeout: Time(policy.heartbeat_timeout_ms),
            max_attestation_life: Time(policy.max_attestation_life_ms),
            max_workers: policy.max_workers,
            leases_per_worker: policy.leases_per_worker,
            capabilities: policy
                .capabilities
                .iter()
                .map(|tool| Capability {
                    name: tool.name.clone(),
                    authorities: tool.authorities.clone(),
                    min_evidence: tool.min_evidence.clone(),
                    min_isolation: tool.min_isolation.clone(),
                    input_schema: InputSchema::from_text(&tool.input_schema),
                    tolerate_refusals: tool.tolerate_refusals,
                })
                .collect(),
            egress_proxies: keys(&policy.egress_proxies),
            hardware_providers: keys(&policy.hardware_providers),
        }
    }
}

impl File {
    /// Turns each schema from text into an object, for JSON and YAML. TOML needs the text, because it has no null.
    pub(super) fn with_parsed_schemas(mut self) -> File {
        for tool in &mut self.capabilities {
            tool.input_schema = InputSchema::parsed(tool.input_schema.text());
        }
        self
    }

    /// Converts the file to the wire message. The path of a schema starts at `dir`.
    ///
    /// Fails if a key is not hex or a schema cannot be loaded. The cluster validates everything else.
    fn policy(self, dir: &Path) -> std::result::Result<FleetPolicy, String> {
        let mut capabilities = Vec::new();
        for tool in self.capabilities {
            let schema = tool.input_schema.load(dir);
            capabilities.push(TrustedCapability {
                input_schema: schema.map_err(|why| format!("the tool {}: {why}", tool.name))?,
                name: tool.name,
                authorities: tool.authorities,
                min_evidence: tool.min_evidence,
                min_isolation: tool.min_isolation,
                tolerate_refusals: tool.tolerate_refusals,
            });
        }
        let key = |key: Key| {
            let public_key = hex::decode(key.public_key.trim()).map_err(|error| {
                format!(
                    "public_key of {:?} is not the hex of a SubjectPublicKeyInfo: {error}",
                    key.name
                )
            })?;
            Ok::<TrustedKey, String>(TrustedKey {
                name: key.name,
                public_key: public_key.into(),
            })
        };
        let keys = |keys: Vec<Key>| {
            keys.into_iter()
                .map(key)
                .collect::<std::result::Result<Vec<_>, _>>()
        };
        Ok(FleetPolicy {
            images: self.images,
            builds: self.builds,
            artifacts: self.artifacts,
            supervisors: self.supervisors,
            required_egress: self.required_egress,
            egress_proxies: keys(self.egress_proxies)?,
            sdk_protocol_min: self.sdk_protocol_min,
            sdk_protocol_max: self.sdk_protocol_max,
            wit_abis: self.wit_abis,
            wit_abi_min: self.wit_abi_min.trim().to_owned(),
            wit_abi_max: self.wit_abi_max.trim().to_owned(),
            capabilities,
            max_lease_ttl_ms: self.max_lease_ttl.0,
            heartbeat_timeout_ms: self.heartbeat_timeout.0,
            max_workers: self.max_workers,
            leases_per_worker: self.leases_per_worker,
            hardware_providers: keys(self.hardware_providers)?,
            max_attestation_life_ms: self.max_attestation_life.0,
            ..FleetPolicy::default()
        })
    }
}

/// The attested values of a worker on this machine that a worker policy can check.
pub(crate) struct Measured<'a> {
    pub(crate) image: &'a str,
    pub(crate) build: &'a str,
    pub(crate) artifact: &'a str,
    /// The supervisor's digest, or empty if no supervisor measured the tools.
    pub(crate) supervisor: &'a str,
    pub(crate) evidence: &'a str,
    pub(crate) tools: &'a [Tool],
    pub(crate) sdk_protocol: u32,
    pub(crate) wit_abi: &'a str,
    pub(crate) slots: u32,
}

/// Generates a policy file that admits this worker and identical ones, for `palyra worker policy set -f`.
pub(crate) fn that_admits(measured: &Measured<'_>) -> Result<String> {
    let mut file: File = toml::from_str(TEMPLATE).map_err(|error| {
        let message = format!("the policy template is invalid: {error}");
        Failure::local(Class::Internal, message, "palyra version")
    })?;
    let one = |digest: &str| match digest {
        "" => Vec::new(),
        digest => vec![digest.to_owned()],
    };
    file.images = one(measured.image);
    file.builds = one(measured.build);
    file.artifacts = one(measured.artifact);
    file.supervisors = one(measured.supervisor);
    file.sdk_protocol_min = measured.sdk_protocol;
    file.sdk_protocol_max = measured.sdk_protocol;
    file.wit_abis = one(measured.wit_abi);
    file.leases_per_worker = file.leases_per_worker.max(measured.slots);
    let capability = |tool: &Tool| Capability {
        name: tool.name.clone(),
        authorities: one(&tool.authority),
        min_evidence: measured.evidence.to_owned(),
        min_isolation: if tool.wasm.is_some() { "wasm" } else { "" }.to_owned(),
        // The built-in tools follow links and redirects, so they reach unlisted hosts in normal use.
        tolerate_refusals: tool.builtin.is_some(),
        input_schema: tool.input_schema.clone(),
    };
    file.capabilities = measured.tools.iter().map(capability).collect();
    file.capabilities.sort_by(|one, other| one.name.cmp(&other.name));
    to_toml(&file)
}

/// Serialises the policy as TOML, escaping characters that are unsafe for a terminal.
pub(super) fn to_toml(file: &File) -> Result<String> {
    let text = toml::to_string_pretty(file).map_err(|error| {
        let message = format!("the policy cannot be written as TOML: {error}");
        Failure::local(Class::Internal, message, "try -o json")
    })?;
    if text.contains(escape::needs_escape) {
        return escape::toml(serde_json::json!(file));
    }
    Ok(text)
}

/// Parses a policy that this program wrote: [`TEMPLATE`], or the result of [`that_admits`].
pub(crate) fn parse(text: &str) -> Result<FleetPolicy> {
    let file = toml::from_str::<File>(text).map_err(|error| error.to_string());
    let policy = file.and_then(|file| file.policy(Path::new("")));
    policy.map_err(|error| Failure::local(Class::Internal, error, "palyra version"))
}

/// Reads a worker policy from a TOML file, or from standard input if `path` is `-`.
pub(super) fn read(path: &Path) -> Result<FleetPolicy> {
    let text = text::read_argument(path, text::MAX);
    let text = text.map_err(|error| Failure::file("read", path, &error))?;
    let wrong = |error: String| {
        let message = format!("{} is not a valid policy: {error}", path.display());
        Failure::usage(message, "palyra worker policy show --template")
    };
    let file: File = toml::from_str(&text)
        .map_err(|error| wrong(text::explain(&error.to_string(), &text, error.span())))?;
    file.policy(path.parent().unwrap_or(Path::new(""))).map_err(wrong)
}

/// Accepts any spelling of an isolation level, and returns its name on the wire.
fn isolation<'de, D: serde::Deserializer<'de>>(from: D) -> std::result::Result<String, D::Error> {
    match String::deserialize(from)?.as_str() {
        "" => Ok(String::new()),
        text => Ok(parse_isolation(text)
            .map_err(serde::de::Error::custom)?
            .as_str()
            .to_owned()),
    }
}

/// Accepts a string or a list of names, and returns them separated by commas, as the wire format requires.
fn names<'de, D: serde::Deserializer<'de>>(from: D) -> std::result::Result<String, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "expected a name, or a list of names")]
    enum Names {
        One(String),
        Many(Vec<String>),
    }
    let text = match Names::deserialize(from)? {
        Names::One(text) => text,
        Names::Many(list) => list.join(","),
    };
    Ok(text.split(',').map(str::trim).collect::<Vec<_>>().join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worker_policy_template_is_a_valid_policy_file() {
        let file: File = toml::from_str(TEMPLATE).unwrap();
        let policy = file.policy(Path::new("")).unwrap();
        assert_eq!(policy.max_lease_ttl_ms, 60_000);
        assert!(policy.images.is_empty(), "it admits nobody");
        let text = TEMPLATE.replace("# [[", "[[");
        let uncommented: String = text
            .lines()
            .map(|line| {
                let line = line
                    .strip_prefix("# ")
                    .filter(|rest| rest.contains(" = "))
                    .unwrap_or(line);
                format!("{line}\n")
            })
            .collect();
        let file: File = toml::from_str(&uncommented).unwrap();
        assert_eq!(
            (file.capabilities.len(), file.egress_proxies.len()),
            (1, 1),
            "what it shows as examples is read, too"
        );
    }

    #[test]
    fn printed_worker_policy_parses_back_to_the_same_policy() {
        let policy = FleetPolicy {
            images: vec!["ab".repeat(32)],
            required_egress: "p".to_owned(),
            egress_proxies: vec![TrustedKey {
                name: "p".to_owned(),
                public_key: vec![1, 2, 3].into(),
            }],
            capabilities: vec![TrustedCapability {
                name: "sum".to_owned(),
                authorities: vec!["ops".to_owned()],
                min_evidence: "hardware".to_owned(),
                min_isolation: "wasm".to_owned(),
                tolerate_refusals: true,
                input_schema: r#"{"z":null,"a":"'\"\u001b"}"#.to_owned(),
            }],
            sdk_protocol_min: 1,
            sdk_protocol_max: 2,
            wit_abis: vec!["0.2.0".to_owned()],
            wit_abi_min: "0.2.1".to_owned(),
            wit_abi_max: "0.2.10".to_owned(),
            max_lease_ttl_ms: 61_001,
            heartbeat_timeout_ms: 90_000,
            max_attestation_life_ms: 86_400_000,
            max_workers: 7,
            leases_per_worker: 2,
            ..FleetPolicy::default()
        };
        let text = to_toml(&File::from(&policy)).unwrap();
        for time in ["\"61001ms\"", "\"90s\"", "\"1d\""] {
            assert!(text.contains(time), "{text}");
        }
        let again: File = toml::from_str(&text.replace("wasm", "WebAssembly")).unwrap();
        assert_eq!(again.policy(Path::new("")).unwrap(), policy);
    }

    #[test]
    fn worker_policy_file_with_an_unknown_table_or_invalid_key_is_rejected() {
        let unknown = format!("{TEMPLATE}\n[x]\n");
        assert!(toml::from_str::<File>(&unknown).is_err());
        let mut file: File = toml::from_str(TEMPLATE).unwrap();
        file.egress_proxies.push(Key {
            name: "p".to_owned(),
            public_key: "zz".to_owned(),
        });
        assert!(file.policy(Path::new("")).unwrap_err().contains("\"p\""));
    }
}
