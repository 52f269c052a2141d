//! [`Description`]: what a worker or proxy reports about its software, so that an admin can decide to trust it.
//!
//! A description proves nothing. The cluster later checks the machine's attestation against whatever the admin trusted.

use std::collections::BTreeMap;

use palyra_proto::worker::v1::FleetPolicy;
use prost::Message as _;
use serde_json::{Value, json};

use crate::shared::failure::Result;
use crate::shared::global::Global;

/// A machine's software. It is Protobuf, because it must fit into a signing request and cross releases.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Description {
    /// The SHA-256 of the `palyra` program, in hex.
    #[prost(string, tag = "1")]
    pub(crate) build: String,
    /// A policy that admits this worker alone. `None` for a proxy.
    #[prost(message, optional, tag = "2")]
    pub(crate) policy: Option<FleetPolicy>,
    /// The port of each tool that has one.
    #[prost(btree_map = "string, uint32", tag = "3")]
    pub(crate) ports: BTreeMap<String, u32>,
    /// The tools that run without the seccomp filter.
    #[prost(string, repeated, tag = "4")]
    pub(crate) unfiltered: Vec<String>,
    /// Whether tools reach the network through egress proxies.
    #[prost(bool, tag = "5")]
    pub(crate) egress: bool,
    /// Whether a run may ask for the machine's own network.
    #[prost(bool, tag = "6")]
    pub(crate) direct_network: bool,
    /// Whether the tools' input schemas were left out, because a signing request has no room for them.
    #[prost(bool, tag = "7")]
    pub(crate) omits_schemas: bool,
}

impl Description {
    /// Decodes a description. `None` unless it has exactly one digest of each kind, so that a machine cannot get more
    /// trusted than the one set of software that the admin is shown.
    pub(super) fn read(bytes: &[u8]) -> Option<Description> {
        let description = Description::decode(bytes).ok()?;
        let is_digest = |text: &String| {
            text.len() == 64 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
        };
        let is_one = |list: &[String]| matches!(list, [digest] if is_digest(digest));
        let is_worker = |policy: &FleetPolicy| {
            policy.builds == [description.build.as_str()]
                && is_one(&policy.images)
                && is_one(&policy.artifacts)
                && (policy.supervisors.is_empty() || policy.supervisors == policy.builds)
                && policy.wit_abis.len() == 1
                && policy.sdk_protocol_min == policy.sdk_protocol_max
                && policy.capabilities.iter().all(|tool| tool.authorities.len() == 1)
        };
        let is_valid = is_digest(&description.build) && description.policy.as_ref().is_none_or(is_worker);
        is_valid.then_some(description)
    }

    /// Reads the output of [`Description::print`], as plain text or JSON.
    pub(super) fn parse(text: &str) -> Option<Description> {
        let object = serde_json::from_str::<Value>(text).unwrap_or_default();
        let text = object["description"].as_str().unwrap_or(text);
        Description::read(&hex::decode(text.split_whitespace().collect::<String>()).ok()?)
    }

    /// Prints the description as one line of hex, for `upgrade --from`.
    pub(crate) fn print(&self, global: &Global) -> Result {
        let text = hex::encode(self.encode_to_vec());
        global
            .out()
            .plain(&json!({"description": text}), &format!("{text}\n"))
    }
}

#[cfg(test)]
mod tests {
    use palyra_proto::worker::v1::TrustedCapability;

    use super::*;

    fn worker() -> Description {
        let policy = FleetPolicy {
            builds: vec!["b".repeat(64)],
            images: vec!["1".repeat(64)],
            artifacts: vec!["a".repeat(64)],
            wit_abis: vec!["0.2.0".to_owned()],
            ..FleetPolicy::default()
        };
        Description {
            build: "b".repeat(64),
            policy: Some(policy),
            ..Description::default()
        }
    }

    #[test]
    fn description_is_read_as_json_and_as_wrapped_upper_case_text() {
        let text = hex::encode(worker().encode_to_vec());
        let wrapped = format!("{}\r\n{}\r\n", &text[..71], &text[71..]).to_uppercase();
        for saved in [json!({"description": text}).to_string(), wrapped] {
            assert_eq!(Description::parse(&saved), Some(worker()));
        }
        for saved in ["", "{}", "[1]", "zz", &text[..text.len() - 2]] {
            assert_eq!(Description::parse(saved), None, "{saved}");
        }
    }

    /// A seeded generator of numbers.
    struct Random(u64);

    impl Random {
        fn below(&mut self, limit: usize) -> usize {
            self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            usize::try_from(self.0 >> 33).unwrap() % limit
        }

        fn digest(&mut self) -> String {
            (0..64)
                .map(|_| char::from(b"0123456789abcdef"[self.below(16)]))
                .collect()
        }

        fn description(&mut self) -> Description {
            let build = self.digest();
            let tools: Vec<String> = (0..self.below(4)).map(|n| format!("tool-{n}")).collect();
            let trusted = |name: &String| TrustedCapability {
                name: name.clone(),
                authorities: vec!["acme".to_owned()],
                ..TrustedCapability::default()
            };
            let policy = FleetPolicy {
                builds: vec![build.clone()],
                supervisors: vec![build.clone(); self.below(2)],
                images: vec![self.digest()],
                artifacts: vec![self.digest()],
                wit_abis: vec!["0.2.0".to_owned()],
                capabilities: tools.iter().map(trusted).collect(),
                ..FleetPolicy::default()
            };
            Description {
                build,
                policy: (self.below(4) > 0).then_some(policy),
                ports: tools
                    .iter()
                    .take(self.below(3))
                    .map(|name| (name.clone(), 8000))
                    .collect(),
                unfiltered: tools.into_iter().take(self.below(3)).collect(),
                egress: self.below(2) == 0,
                direct_network: self.below(2) == 0,
                omits_schemas: self.below(2) == 0,
            }
        }
    }

    #[test]
    fn any_description_survives_wrapping_letter_case_and_json() {
        let mut random = Random(1);
        for _ in 0..200 {
            let description = random.description();
            let mut saved = String::new();
            for digit in hex::encode(description.encode_to_vec()).chars() {
                saved.push([digit, digit.to_ascii_uppercase()][random.below(2)]);
                saved += ["\n", "\r\n", " ", "\t"].get(random.below(60)).unwrap_or(&"");
            }
            for saved in [format!("{:#}", json!({"description": saved})), saved] {
                assert_eq!(Description::parse(&saved).as_ref(), Some(&description), "{saved}");
            }
        }
    }

    #[test]
    fn damaged_description_is_refused_or_names_one_set_of_software() {
        let mut random = Random(2);
        let mut accepted = 0;
        for _ in 0..2000 {
            let mut bytes = random.description().encode_to_vec();
            let at = random.below(bytes.len());
            match random.below(4) {
                0 => bytes.truncate(at),
                1 => bytes[at] ^= 1 << random.below(8),
                2 => bytes.insert(at, bytes[random.below(at + 1)]),
                // Protobuf merges concatenated messages, as when `measure` is appended to an old file.
                _ => bytes.extend(random.description().encode_to_vec()),
            }
            assert_eq!(Description::parse(&String::from_utf8_lossy(&bytes)), None);
            let text = hex::encode(bytes);
            let Some(Description { build, policy, .. }) = Description::parse(&text) else {
                continue;
            };
            accepted += 1;
            let mut digests = vec![build.clone()];
            if let Some(policy) = policy {
                assert_eq!(policy.builds, [build.as_str()], "{text}");
                assert!(policy.supervisors.iter().all(|it| *it == build), "{text}");
                assert_eq!((policy.images.len(), policy.artifacts.len()), (1, 1), "{text}");
                digests.extend([policy.images, policy.artifacts].concat());
            }
            for digest in digests {
                let bytes: [u8; 32] = hex::FromHex::from_hex(&digest).unwrap();
                assert_eq!(hex::encode(bytes), digest, "{text}");
            }
        }
        assert!((100..1900).contains(&accepted), "{accepted} were accepted");
    }

    #[test]
    fn description_with_more_than_one_set_of_software_is_refused() {
        let changes: [fn(&mut FleetPolicy); 6] = [
            |policy| policy.builds = vec!["c".repeat(64)],
            |policy| policy.images.push("2".repeat(64)),
            |policy| policy.artifacts[0].replace_range(..1, "\n"),
            |policy| policy.supervisors.push("c".repeat(64)),
            |policy| policy.sdk_protocol_max = 9,
            |policy| policy.capabilities.push(TrustedCapability::default()),
        ];
        for change in changes {
            let mut description = worker();
            description.policy.iter_mut().for_each(change);
            assert_eq!(Description::read(&description.encode_to_vec()), None);
        }
    }
}
