//! Reads the facts by which people find a machine among its hardware: the serial number, MAC addresses and disk size.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use super::addresses;
use super::machine::text_of;

/// The most MAC addresses that are reported.
const MACS_MAX: usize = 4;
/// What makers leave in place of a serial number, in lower case.
const PLACEHOLDERS: [&str; 8] = [
    "0123456789",
    "default string",
    "n/a",
    "none",
    "not applicable",
    "not specified",
    "system serial number",
    "to be filled by o.e.m.",
];

/// The serial number, if this user can read it. On a PC only root can.
pub(super) fn serial(root: &Path) -> Option<String> {
    let files = [
        "sys/class/dmi/id/product_serial",
        "sys/firmware/devicetree/base/serial-number",
    ];
    files
        .into_iter()
        .find_map(|file| real_serial(&text_of(&root.join(file))?))
}

/// Cleans a serial number. `None` if it is only a placeholder.
pub(super) fn real_serial(text: &str) -> Option<String> {
    let serial = super::machine::clean(text);
    let is_placeholder =
        PLACEHOLDERS.contains(&&*serial.to_lowercase()) || serial.bytes().all(|byte| byte == b'0');
    (!is_placeholder).then_some(serial)
}

fn attribute(device: &Path, name: &str) -> String {
    text_of(&device.join(name)).unwrap_or_default().trim().to_owned()
}

/// The addresses that these interfaces were made with, separated by spaces. An address that software has set may change
/// with every scan for networks, so it counts only if there is no other, and a random one never does.
pub(super) fn macs(root: &Path, interfaces: &[(String, [u8; 6])]) -> Option<String> {
    const PERMANENT: &str = "0";
    const SET: &str = "3";
    let mut by_origin = BTreeMap::<String, BTreeSet<String>>::new();
    for (name, bytes) in interfaces
        .iter()
        .filter(|(name, bytes)| !addresses::is_virtual(name) && *bytes != [0; 6])
    {
        let address = bytes.map(|byte| format!("{byte:02x}")).join(":");
        let interface = root.join("sys/class/net").join(name);
        // In a container, /sys can describe the interfaces of the host.
        let is_described = attribute(&interface, "address") == address;
        let origin = if is_described {
            attribute(&interface, "addr_assign_type")
        } else {
            SET.to_owned()
        };
        by_origin.entry(origin).or_default().insert(address);
    }
    let sorted = by_origin.remove(PERMANENT).or_else(|| by_origin.remove(SET))?;
    Some(Vec::from_iter(sorted.into_iter().take(MACS_MAX)).join(" "))
}

/// The size of all built-in disks, in KiB.
pub(super) fn disk_kib(root: &Path) -> Option<u64> {
    let is_built_in = |disk: &PathBuf| {
        disk.join("device").exists()
            && attribute(disk, "removable") != "1"
            && attribute(disk, "hidden") != "1"
    };
    let entries = fs::read_dir(root.join("sys/block")).ok()?.flatten();
    let disks = entries.map(|entry| entry.path()).filter(is_built_in);
    // The kernel counts in units of 512 bytes, whatever the disk's sectors are.
    let sizes = disks.filter_map(|disk| attribute(&disk, "size").parse::<u64>().ok());
    Some(sizes.fold(0, u64::saturating_add) / 2).filter(|kib| *kib > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machine(files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let path = root.path().join("sys").join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("{text}\n")).unwrap();
        }
        root
    }

    #[test]
    fn placeholder_is_no_serial_number() {
        let of = |text| serial(machine(&[("class/dmi/id/product_serial", text)]).path());
        assert_eq!(of(" PF3K7Y2M").unwrap(), "PF3K7Y2M");
        assert_eq!(
            ["To Be Filled By O.E.M.", "00000000", ""].map(of),
            [None, None, None]
        );
    }

    #[test]
    fn address_that_software_has_set_counts_only_without_a_permanent_one() {
        let root = machine(&[
            ("class/net/eth0/address", "01:01:01:01:01:01"),
            ("class/net/eth0/addr_assign_type", "0"),
            ("class/net/wlan0/address", "02:02:02:02:02:02"),
            ("class/net/wlan0/addr_assign_type", "3"),
            ("class/net/br0/address", "03:03:03:03:03:03"),
            ("class/net/br0/addr_assign_type", "1"),
        ]);
        let all = [("eth0", 1), ("wlan0", 2), ("br0", 3), ("lo", 0), ("veth1", 4)];
        let all = all.map(|(name, byte)| (name.to_owned(), [byte; 6]));
        assert_eq!(macs(root.path(), &all).unwrap(), "01:01:01:01:01:01");
        assert_eq!(macs(root.path(), &all[1..]).unwrap(), "02:02:02:02:02:02");
        assert_eq!(macs(root.path(), &all[2..]), None);
    }

    #[test]
    fn disk_size_leaves_out_removable_and_virtual_devices() {
        let root = machine(&[
            ("block/sda/device", ""),
            ("block/sda/size", "2048"),
            ("block/sdb/device", ""),
            ("block/sdb/removable", "1"),
            ("block/sdb/size", "100"),
            ("block/loop0/size", "100"),
        ]);
        assert_eq!(disk_kib(root.path()), Some(1024));
    }
}
