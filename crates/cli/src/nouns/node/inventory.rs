//! `palyra node ls -o ansible`: an inventory in YAML, with a group for each operator label.
//!
//! Invariants: a machine cannot choose its groups, or pose as a group or another host; every value is marked `!unsafe`,
//! because Ansible evaluates templates in other values.

use std::collections::BTreeMap;

use palyra_client::ids::is_ulid;
use palyra_proto::node::v1::NodeInfo;

use crate::nouns::ssh::{SUFFIX, is_plain};

/// The group of all nodes, which has the options of ssh.
const FLEET: &str = "palyra";
/// The names that mean something else in Ansible's patterns and in `delegate_to`.
const RESERVED: [&str; 5] = ["all", "ungrouped", "localhost", "127.0.0.1", FLEET];

/// A label as a name that Ansible accepts for a group, and Prometheus for a label.
pub(super) fn identifier(text: &str) -> String {
    let name = text.replace(|it: char| !it.is_ascii_alphanumeric(), "_");
    if name.starts_with(|it: char| it.is_ascii_digit()) {
        format!("_{name}")
    } else {
        name
    }
}

/// A string of YAML with only printable ASCII.
fn string(text: &str) -> String {
    let escaped = text.chars().map(|it| match it {
        '"' | '\\' => format!("\\{it}"),
        ' '..='~' => it.to_string(),
        _ => format!("\\U{:08x}", u32::from(it)),
    });
    format!("\"{}\"", String::from_iter(escaped))
}

/// A host with its variables.
fn entry(node: &NodeInfo, host: &str) -> String {
    let mut text = format!("    {}:\n", string(host));
    for (name, value) in [
        ("ansible_host", &format!("{host}.{SUFFIX}")),
        ("palyra_id", &node.device_id),
        ("palyra_name", &node.name),
    ] {
        text += &format!("      {name}: !unsafe {}\n", string(value));
    }
    let labels = node
        .operator_labels
        .iter()
        .map(|(key, value)| format!("!unsafe {}: !unsafe {}", string(key), string(value)));
    text += &format!("      palyra_labels: {{{}}}\n", Vec::from_iter(labels).join(", "));
    text
}

fn claimed_labels(nodes: &[&NodeInfo]) -> Option<String> {
    let key = nodes.iter().find_map(|it| {
        it.labels
            .keys()
            .find(|key| !it.operator_labels.contains_key(*key))
    })?;
    Some(format!(
        "labels that machines claim, such as {key:?}, make no groups: palyra node label NODE KEY=VALUE"
    ))
}

/// Returns the inventory, and warnings about it. `settings` are the options of ssh.
pub(super) fn render(nodes: &[NodeInfo], settings: &[String]) -> (String, Vec<String>) {
    let nodes = Vec::from_iter(nodes.iter().filter(|it| !it.revoked));
    let (mut groups, mut names, mut warnings) = (
        BTreeMap::<_, BTreeMap<_, Vec<_>>>::new(),
        BTreeMap::<_, u32>::new(),
        Vec::new(),
    );
    for node in &nodes {
        *names.entry(node.name.to_lowercase()).or_default() += 1;
        for label in node
            .operator_labels
            .iter()
            .map(|(key, value)| format!("{key}={value}"))
        {
            groups
                .entry(identifier(&label))
                .or_default()
                .entry(label)
                .or_default()
                .push(*node);
        }
    }
    let host = |node: &NodeInfo| {
        let (name, folded) = (&node.name, node.name.to_lowercase());
        let is_taken = names[&folded] > 1
            || RESERVED.contains(&&*folded)
            || groups.contains_key(name)
            || is_ulid(&name.to_uppercase());
        if is_plain(name) && !is_taken {
            name.clone()
        } else {
            node.device_id.clone()
        }
    };
    // The module `synchronize` passes this to rsync, which knows quotes but no backslash.
    let option = |it: &String| format!("-o '{}'", it.replace('\'', r#"'"'"'"#));
    let options = Vec::from_iter(settings.iter().map(option)).join(" ");
    let mut text = format!(
        "{FLEET}:\n  vars:\n    ansible_ssh_common_args: !unsafe {}\n    ansible_ssh_timeout: 60\n  hosts:\n",
        string(&options)
    );
    for node in &nodes {
        let host = host(node);
        warnings.extend((host != node.name).then(|| {
            format!(
                "{:?} cannot be a host's name here, so that node is listed as {host}",
                node.name
            )
        }));
        text += &entry(node, &host);
    }
    for (name, labels) in &groups {
        if labels.len() > 1 {
            warnings.push(format!(
                "the group {name} is left out, because it would mix {:?}; select with -l instead",
                labels.keys()
            ));
            continue;
        }
        text += &format!("{}:\n  hosts:\n", string(name));
        text.extend(
            labels
                .values()
                .flatten()
                .map(|node| format!("    {}:\n", string(&host(node)))),
        );
    }
    warnings.extend(claimed_labels(&nodes));
    (text, warnings)
}

#[cfg(test)]
mod tests {
    use serde_yaml_ng::Value;

    use super::*;

    #[test]
    fn machine_cannot_pose_as_code_a_group_or_another_host() {
        let names = [
            "till-1",
            "{{ 6*7 }}",
            "$(id)",
            "-oX=y",
            "localhost",
            "site_brno",
            "twin",
            "Twin",
            "a\"\\\u{2028}ž",
            "t[1:9]",
        ];
        let node = |(at, name): (usize, &&str)| NodeInfo {
            device_id: format!("ID{at}"),
            name: (*name).to_owned(),
            labels: [("role".to_owned(), "db".to_owned())].into(),
            operator_labels: [("site".to_owned(), ["brno", "a-b", "a.b"][at.min(2)].to_owned())].into(),
            ..NodeInfo::default()
        };
        let (text, warnings) = render(&Vec::from_iter(names.iter().enumerate().map(node)), &[]);
        let read: Value = serde_yaml_ng::from_str(&text).unwrap();
        let keys = |it: &Value| {
            Vec::from_iter(it.as_mapping().unwrap().keys().map(|it| it.as_str().unwrap())).join(" ")
        };
        assert_eq!(
            [keys(&read), keys(&read["site_brno"]["hosts"])],
            ["palyra site_brno", "till-1"]
        );
        for (at, name) in names.iter().enumerate().skip(1) {
            let value = &read[FLEET]["hosts"][format!("ID{at}")]["palyra_name"];
            assert!(
                matches!(value, Value::Tagged(it) if it.tag == "unsafe" && it.value == *name),
                "{text}"
            );
        }
        assert_eq!(warnings.len(), names.len() + 1, "{warnings:?}");
    }
}
