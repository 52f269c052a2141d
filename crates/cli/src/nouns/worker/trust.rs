//! Merges a worker's [`Description`] into the worker policy, removes unused digests, and words both for the admin.
//!
//! Invariants: a merge only adds, and replaces input schemas; it never changes what the policy requires of a tool that
//! it already lists; it takes no limit, key or proxy from the machine.

use palyra_proto::worker::v1::{AttestationInfo, FleetPolicy, PolicyChange, TrustedCapability};

use crate::nouns::setup::Description;

/// Why a policy cannot admit a worker without getting weaker.
type Conflict = String;

/// The four lists of digests in a policy, each with its name.
pub(super) fn digests(policy: &mut FleetPolicy) -> [(&'static str, &mut Vec<String>); 4] {
    [
        ("image", &mut policy.images),
        ("build", &mut policy.builds),
        ("artifact", &mut policy.artifacts),
        ("supervisor", &mut policy.supervisors),
    ]
}

/// An attestation's digests, in the order of [`digests`].
pub(super) fn attested(it: &AttestationInfo) -> [&String; 4] {
    [&it.image, &it.build, &it.artifact, &it.supervisor]
}

/// Whether the attestation is of the described software.
pub(super) fn is_attested(description: &Description, attestation: &AttestationInfo) -> bool {
    let mut own = description.policy.clone().unwrap_or_default();
    let mut pairs = digests(&mut own).into_iter().zip(attested(attestation));
    pairs.all(|((_, list), digest)| list.concat() == *digest)
}

fn include(list: &mut Vec<String>, items: &[String]) {
    for item in items {
        if !list.contains(item) {
            list.push(item.clone());
        }
    }
}

/// Returns `before` with whatever else the described worker needs.
pub(super) fn merge(before: &FleetPolicy, description: &Description) -> Result<FleetPolicy, Conflict> {
    let (mut after, mut own) = (before.clone(), description.policy.clone().unwrap_or_default());
    if !before.required_egress.is_empty() && !description.egress {
        return Err(
            "the policy requires an egress proxy, and the worker does not set egress = true".to_owned(),
        );
    }
    for ((_, list), (_, new)) in digests(&mut after).into_iter().zip(digests(&mut own)) {
        include(list, new);
    }
    // An admin who set a range wants it enforced, and an entry in the list would bypass it.
    if before.wit_abi_min.is_empty() {
        include(&mut after.wit_abis, &own.wit_abis);
    } else if let Some(abi) = own.wit_abis.iter().find(|abi| !allows_abi(before, abi)) {
        let (min, max) = (&before.wit_abi_min, &before.wit_abi_max);
        return Err(format!(
            "its WIT ABI {abi:?} is outside the policy's range, {min} to {max}"
        ));
    }
    after.sdk_protocol_min = after.sdk_protocol_min.min(own.sdk_protocol_min);
    after.sdk_protocol_max = after.sdk_protocol_max.max(own.sdk_protocol_max);
    if before.version == 0 {
        after.leases_per_worker = after.leases_per_worker.max(own.leases_per_worker);
    }
    for tool in own.capabilities {
        if tool.min_evidence == "hardware" && before.hardware_providers.is_empty() {
            return Err("it uses hardware evidence, and the policy lists no provider".to_owned());
        }
        match after
            .capabilities
            .iter_mut()
            .find(|known| known.name == tool.name)
        {
            Some(known) => {
                check_tool(known, &tool, isolation(description, &tool))?;
                include(&mut known.authorities, &tool.authorities);
                if !tool.input_schema.is_empty() {
                    known.input_schema = tool.input_schema;
                }
            }
            None => after.capabilities.push(tool),
        }
    }
    Ok(after)
}

fn allows_abi(policy: &FleetPolicy, abi: &String) -> bool {
    let numbers = |text: &str| {
        text.split('.')
            .map(|part| part.parse().ok())
            .collect::<Option<Vec<u32>>>()
    };
    let range = numbers(&policy.wit_abi_min)..=numbers(&policy.wit_abi_max);
    policy.wit_abis.contains(abi) || range.contains(&numbers(abi))
}

/// The isolation that the worker gives a tool, as the policy names it.
fn isolation(description: &Description, tool: &TrustedCapability) -> &'static str {
    if description.unfiltered.contains(&tool.name) {
        ""
    } else if tool.min_isolation == "wasm" {
        "wasm"
    } else {
        "process"
    }
}

/// Fails if the worker offers a tool with less than the policy requires for that name.
fn check_tool(known: &TrustedCapability, tool: &TrustedCapability, isolation: &str) -> Result<(), Conflict> {
    let scales = [
        (
            "evidence",
            ["self-reported", "supervisor", "hardware"],
            &known.min_evidence,
            tool.min_evidence.as_str(),
        ),
        (
            "isolation",
            ["", "process", "wasm"],
            &known.min_isolation,
            isolation,
        ),
    ];
    for (what, scale, required, offered) in scales {
        let rank = |word: &str| scale.iter().position(|it| *it == word);
        if rank(offered) < rank(required) {
            let name = &known.name;
            return Err(format!(
                "the policy requires {required} {what} for the tool {name}, and the worker has less"
            ));
        }
    }
    Ok(())
}

/// One line for each of the worker's tools. `policy` decides what happens after a refused request.
pub(super) fn tools(description: &Description, policy: &FleetPolicy) -> String {
    let line = |tool: &TrustedCapability| {
        let sandbox = match isolation(description, tool) {
            "wasm" => "Wasm inside the sandbox",
            "process" => "process sandbox",
            _ => "process sandbox WITHOUT the seccomp filter",
        };
        let port = description.ports.get(&tool.name);
        let port = port.map_or("no port".to_owned(), |port| format!("port {port}"));
        let is_tolerant = |known: &TrustedCapability| known.name == tool.name && known.tolerate_refusals;
        let refusals = match (description.egress, policy.capabilities.iter().any(is_tolerant)) {
            (_, true) => "refused requests are tolerated",
            (true, false) => "a refused request quarantines the worker",
            (false, false) => "no proxy",
        };
        let (name, authority) = (&tool.name, tool.authorities.concat());
        let parameters = palyra_host::schema::describe(&tool.input_schema);
        format!("{name} (authority {authority}): {sandbox}, {port}, {refusals}{parameters}")
    };
    let tools = description.policy.iter().flat_map(|own| &own.capabilities);
    tools.map(line).collect::<Vec<_>>().join("\n")
}

/// How the worker's tools reach the network. `proxies` names the egress proxies.
pub(super) fn network(description: &Description, proxies: &str) -> String {
    match (description.egress, description.direct_network) {
        (true, _) => format!("only through {proxies}"),
        (_, true) => "a run may use the machine's own network, WITHOUT a proxy".to_owned(),
        _ => "none".to_owned(),
    }
}

/// One line for each change of the policy.
pub(super) fn changes(changes: &[PolicyChange]) -> String {
    let line = |PolicyChange { field, before, after }: &PolicyChange| match (before.as_str(), after.as_str())
    {
        ("", _) => format!("+ {field}: {after}"),
        (_, "") => format!("- {field}: {before}"),
        _ => format!("~ {field}: {before} → {after}"),
    };
    changes.iter().map(line).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tool(name: &str, authority: &str) -> TrustedCapability {
        TrustedCapability {
            name: name.to_owned(),
            authorities: vec![authority.to_owned()],
            min_evidence: "supervisor".to_owned(),
            ..TrustedCapability::default()
        }
    }

    fn policy(digest: &str, tools: Vec<TrustedCapability>) -> FleetPolicy {
        FleetPolicy {
            version: 1,
            images: vec!["image".to_owned()],
            builds: vec![digest.to_owned()],
            wit_abis: vec!["0.2.0".to_owned()],
            capabilities: tools,
            ..FleetPolicy::default()
        }
    }

    fn described(policy: FleetPolicy) -> Description {
        Description {
            policy: Some(policy),
            ..Description::default()
        }
    }

    #[test]
    fn merge_adds_digests_and_tools_but_takes_no_other_setting_from_the_machine() {
        let before = policy("old", vec![tool("sum", "ops")]);
        let tolerant = TrustedCapability {
            tolerate_refusals: true,
            min_evidence: "supervisor".to_owned(),
            min_isolation: "wasm".to_owned(),
            ..tool("sum", "acme")
        };
        let description = described(FleetPolicy {
            max_workers: 9_000,
            leases_per_worker: 64,
            required_egress: "mine".to_owned(),
            hardware_providers: vec![Default::default()],
            ..policy("new", vec![tolerant, tool("sort", "acme")])
        });
        let mut expected = policy("old", vec![tool("sum", "ops"), tool("sort", "acme")]);
        expected.builds.push("new".to_owned());
        expected.capabilities[0].authorities.push("acme".to_owned());
        assert_eq!(merge(&before, &description).unwrap(), expected);
        assert_eq!(merge(&expected, &description).unwrap(), expected);
        assert!(!tools(&description, &expected).contains("tolerated"));
    }

    #[test]
    fn merge_refuses_a_worker_that_offers_less_than_the_policy_requires() {
        let description = described(policy("new", vec![tool("sum", "ops")]));
        let conflict = |change: fn(&mut FleetPolicy)| {
            let mut before = policy("old", vec![tool("sum", "ops")]);
            change(&mut before);
            merge(&before, &description).unwrap_err()
        };
        assert!(
            conflict(|it| it.capabilities[0].min_evidence = "hardware".into()).contains("hardware evidence")
        );
        assert!(conflict(|it| it.capabilities[0].min_isolation = "wasm".into()).contains("wasm isolation"));
        assert!(conflict(|it| it.required_egress = "p".into()).contains("egress = true"));
        let range = |it: &mut FleetPolicy| {
            (it.wit_abis, it.wit_abi_min, it.wit_abi_max) = (Vec::new(), "0.2.1".into(), "0.2.10".into());
        };
        assert!(conflict(range).contains("outside the policy's range"));
    }
}
