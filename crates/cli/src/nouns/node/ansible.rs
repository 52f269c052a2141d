//! `palyra node ls -o ansible`: an inventory in JSON, with a group for each operator label. Ansible also reads JSON
//! from a file named `*.yml`.
//!
//! Invariants: a machine cannot choose its groups, or pose as a group or another host; every value is marked as unsafe,
//! because Ansible evaluates templates in other values.

use std::collections::BTreeMap;

use palyra_client::ids::is_ulid;
use palyra_proto::node::v1::NodeInfo;
use serde_json::{Map, Value, json};

use crate::nouns::ssh::{SUFFIX, is_plain};

/// The group of all nodes, which has the options of ssh.
const FLEET: &str = "palyra";
/// The names that mean something else in Ansible's patterns and in `delegate_to`.
const RESERVED: [&str; 5] = ["all", "ungrouped", "localhost", "127.0.0.1", FLEET];
/// Ansible takes an object with a key that starts like this for an encoded value, such as an encrypted one.
const MARKER: &str = "__ansible_";

/// A label as a name that Ansible accepts for a group, and Prometheus for a label.
pub(super) fn identifier(text: &str) -> String {
    let name = text.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
    if name.starts_with(|c: char| c.is_ascii_digit()) {
        format!("_{name}")
    } else {
        name
    }
}

/// Marks a value as plain text. YAML's tag `!unsafe` is not enough: ansible-core 2.19 guesses the type of a tagged
/// value despite its quotes, so `no` becomes false, and `2026-13-01` makes the whole file invalid.
fn literal(text: &str) -> Value {
    json!({ "__ansible_unsafe": text })
}

/// Formats JSON with only printable ASCII, so that a machine's name cannot control a terminal.
fn to_ascii(value: &Value) -> String {
    let mut text = String::new();
    for unit in format!("{value:#}\n").encode_utf16() {
        match u8::try_from(unit) {
            Ok(byte @ (b'\n' | b' '..=b'~')) => text.push(char::from(byte)),
            _ => text += &format!("\\u{unit:04x}"),
        }
    }
    text
}

/// Whether Ansible reads a key as plain text. JSON cannot mark a key, and a loop over the labels evaluates one.
fn is_literal_key(key: &str) -> bool {
    !key.starts_with(MARKER) && !key.contains('{')
}

fn host_variables(node: &NodeInfo, host: &str) -> Value {
    let labels = node
        .operator_labels
        .iter()
        .filter(|(key, _)| is_literal_key(key))
        .map(|(key, value)| (key.clone(), literal(value)));
    json!({
        "ansible_host": literal(&format!("{host}.{SUFFIX}")),
        "palyra_id": literal(&node.device_id),
        "palyra_name": literal(&node.name),
        "palyra_labels": Map::from_iter(labels),
    })
}

fn fleet_variables(settings: &[String]) -> Value {
    // The module `synchronize` passes this to rsync, which knows quotes but no backslash.
    let option = |setting: &String| format!("-o '{}'", setting.replace('\'', r#"'"'"'"#));
    let options = Vec::from_iter(settings.iter().map(option)).join(" ");
    json!({ "ansible_ssh_common_args": literal(&options), "ansible_ssh_timeout": 60 })
}

fn omitted_labels(nodes: &[&NodeInfo]) -> Option<String> {
    let mut keys = nodes.iter().flat_map(|node| node.operator_labels.keys());
    let key = keys.find(|key| !is_literal_key(key))?;
    Some(format!(
        "palyra_labels leaves out keys that Ansible would interpret, such as {key:?}"
    ))
}

fn claimed_labels(nodes: &[&NodeInfo]) -> Option<String> {
    let key = nodes.iter().find_map(|node| {
        node.labels
            .keys()
            .find(|key| !node.operator_labels.contains_key(*key))
    })?;
    Some(format!(
        "labels that machines claim, such as {key:?}, make no groups: palyra node label NODE KEY=VALUE"
    ))
}

/// Returns the inventory, and warnings about it. `settings` are the options of ssh.
pub(super) fn render(nodes: &[NodeInfo], settings: &[String]) -> (String, Vec<String>) {
    let nodes = Vec::from_iter(nodes.iter().filter(|node| !node.revoked));
    let mut groups = BTreeMap::<_, BTreeMap<_, Vec<_>>>::new();
    let mut names = BTreeMap::<_, u32>::new();
    let mut warnings = Vec::new();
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
        let name = &node.name;
        let folded = node.name.to_lowercase();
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
    let mut hosts = Map::new();
    for node in &nodes {
        let host = host(node);
        warnings.extend((host != node.name).then(|| {
            format!(
                "{:?} cannot be a host's name here, so that node is listed as {host}",
                node.name
            )
        }));
        let variables = host_variables(node, &host);
        hosts.insert(host, variables);
    }
    let mut inventory = json!({ FLEET: { "vars": fleet_variables(settings), "hosts": hosts } });
    for (name, labels) in &groups {
        if labels.len() > 1 {
            warnings.push(format!(
                "the group {name} is left out, because it would mix {:?}; select with -l instead",
                labels.keys()
            ));
        } else if name.starts_with(MARKER) {
            warnings.push(format!(
                "the group {name} is left out, because Ansible reserves its name"
            ));
        } else {
            let members = labels.values().flatten().map(|node| (host(node), Value::Null));
            inventory[name] = json!({ "hosts": Map::from_iter(members) });
        }
    }
    warnings.extend(omitted_labels(&nodes));
    warnings.extend(claimed_labels(&nodes));
    (to_ascii(&inventory), warnings)
}

#[cfg(test)]
mod tests {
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
        let read: Value = serde_json::from_str(&text).unwrap();
        assert!(text.is_ascii(), "{text}");
        let keys =
            |object: &Value| Vec::from_iter(object.as_object().unwrap().keys().map(String::as_str)).join(" ");
        assert_eq!(
            [keys(&read), keys(&read["site_brno"]["hosts"])],
            ["palyra site_brno", "till-1"]
        );
        for (at, name) in names.iter().enumerate().skip(1) {
            let value = &read[FLEET]["hosts"][format!("ID{at}")]["palyra_name"];
            assert_eq!(*value, json!({ "__ansible_unsafe": name }), "{text}");
        }
        assert_eq!(warnings.len(), names.len() + 1, "{warnings:?}");
    }

    #[test]
    fn label_key_cannot_pose_as_a_template_or_an_encoded_value() {
        let node = NodeInfo {
            name: "till-1".to_owned(),
            operator_labels: ["__ansible_vault", "{{6*7}}"]
                .map(|key| (key.to_owned(), "x".to_owned()))
                .into(),
            ..NodeInfo::default()
        };
        let (text, warnings) = render(&[node], &[]);
        assert!(
            !text.contains("__ansible_vault") && !text.contains("6*7"),
            "{text}"
        );
        assert_eq!(warnings.len(), 2, "{warnings:?}");
    }
}
