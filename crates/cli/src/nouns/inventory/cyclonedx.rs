//! Describes one system in CycloneDX 1.5, in the form that vulnerability scanners need.
//!
//! Advisories name source packages, so those are the components: with the names of binary packages, a scanner finds
//! nothing and reports a clean system. Some scanners also skip a document without an `operating-system` component.

use std::collections::BTreeMap;

use palyra_proto::inventory::v1::{MachineInventory, Package};
use palyra_types::inventory::{Manager, split_epoch};
use serde_json::{Value, json};

use super::system_name;

/// The document for a system. It has no time and nothing of one machine, so equal systems give equal files.
pub(super) fn document(system: &MachineInventory) -> Value {
    let mut sources = BTreeMap::<_, Vec<&Package>>::new();
    for package in &system.packages {
        sources
            .entry((&package.source, &package.source_version))
            .or_default()
            .push(package);
    }
    let mut components = vec![json!({
        "type": "operating-system",
        "bom-ref": "operating-system",
        "name": system.os,
        "version": system.os_release,
    })];
    for ((name, version), binaries) in sources {
        let url = package_url(system, name, version);
        let binary = |package: &&Package| {
            let words = [&*package.name, &package.version, &package.arch, &package.state].join(" ");
            json!({ "name": "palyra:binary-package", "value": words.trim_end() })
        };
        components.push(json!({
            "type": "library",
            "bom-ref": url,
            "name": name,
            "version": version,
            "purl": url,
            "properties": Vec::from_iter(binaries.iter().map(binary)),
        }));
    }
    json!({
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": { "component": { "type": "device", "name": system_name(system) } },
        "components": components,
    })
}

fn package_url(system: &MachineInventory, name: &str, version: &str) -> String {
    let name = encoded(name);
    let distro = encoded(format!("{}-{}", system.os, system.os_release).trim_end_matches('-'));
    let vendor = encoded(match system.os.as_str() {
        "rhel" => "redhat",
        "amzn" => "amazon",
        "raspbian" => "debian",
        "" => "unknown",
        other => other,
    });
    if system.manager == Manager::Dpkg.as_str() {
        return format!(
            "pkg:deb/{vendor}/{name}@{}?arch=source&distro={distro}",
            encoded(version)
        );
    }
    // The URL of an rpm has the epoch apart from the version.
    let (epoch, version) = split_epoch(version);
    let epoch = if epoch.is_empty() {
        String::new()
    } else {
        format!("&epoch={epoch}")
    };
    format!(
        "pkg:rpm/{vendor}/{name}@{}?arch=src&distro={distro}{epoch}",
        encoded(version)
    )
}

fn encoded(text: &str) -> String {
    let encode = |byte: u8| match byte {
        b'-' | b'.' | b'_' | b'~' | b':' => char::from(byte).to_string(),
        _ if byte.is_ascii_alphanumeric() => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    };
    text.bytes().map(encode).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn urls(manager: &str, os: &str, source_version: &str) -> Vec<Value> {
        let package = |name: &str| Package {
            name: name.to_owned(),
            source: "c++".to_owned(),
            source_version: source_version.to_owned(),
            ..Package::default()
        };
        let system = MachineInventory {
            manager: manager.to_owned(),
            os: os.to_owned(),
            os_release: "9".to_owned(),
            packages: vec![package("lib"), package("tool")],
            ..MachineInventory::default()
        };
        let components = document(&system)["components"].as_array().unwrap().clone();
        assert_eq!(components[0]["type"], "operating-system");
        components[1..]
            .iter()
            .map(|component| component["purl"].clone())
            .collect()
    }

    #[test]
    fn each_source_package_is_one_component_with_its_epoch() {
        assert_eq!(
            urls("dpkg", "debian", "1:2+b-3"),
            ["pkg:deb/debian/c%2B%2B@1:2%2Bb-3?arch=source&distro=debian-9"]
        );
        assert_eq!(
            urls("rpm", "rhel", "1:2-3"),
            ["pkg:rpm/redhat/c%2B%2B@2-3?arch=src&distro=rhel-9&epoch=1"]
        );
    }
}
