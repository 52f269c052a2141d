//! Finds the IP addresses that identify this machine, and leaves out those that change by themselves or that many
//! machines share: loopback, link-local and temporary addresses, and those of container and guest networks.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr};

/// The maximum number of addresses that are reported.
pub(super) const MAX: usize = 16;
/// The `IFA_F_*` flags of IPv6 addresses that are temporary, duplicate, deprecated or tentative.
const UNSTABLE: u32 = 0x01 | 0x08 | 0x20 | 0x40;
/// The beginnings of the names of interfaces that container runtimes and hypervisors create.
const VIRTUAL: [&str; 14] = [
    "br-", "cali", "cilium", "cni", "docker", "flannel", "kube", "lxc", "lxd", "podman", "tap", "veth",
    "virbr", "vnet",
];

/// An interface's name and one of its addresses.
pub(super) type Assigned = (String, IpAddr);

/// Whether a container runtime or a hypervisor has created the interface.
pub(super) fn is_virtual(interface: &str) -> bool {
    VIRTUAL.iter().any(|start| interface.starts_with(start))
}

/// Parses a line of `/proc/net/if_inet6`. Returns `None` unless the address is stable and has global scope.
fn ipv6(line: &str) -> Option<Assigned> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let [address, _index, _prefix, "00", flags, interface] = fields[..] else {
        return None;
    };
    let address = Ipv6Addr::from_bits(u128::from_str_radix(address, 16).ok()?);
    let is_stable = u32::from_str_radix(flags, 16).ok()? & UNSTABLE == 0;
    is_stable.then(|| (interface.to_owned(), IpAddr::V6(address)))
}

/// Returns the stable addresses in ascending order, separated by spaces.
pub(super) fn stable(ipv4: Vec<Assigned>, if_inet6: &str) -> String {
    let identifies = |(interface, address): &Assigned| {
        let is_link_local = matches!(address, IpAddr::V4(address) if address.is_link_local());
        !address.is_loopback() && !is_link_local && !is_virtual(interface)
    };
    let all = ipv4.into_iter().chain(if_inet6.lines().filter_map(ipv6));
    let sorted: BTreeSet<IpAddr> = all.filter(identifies).map(|(_, address)| address).collect();
    Vec::from_iter(sorted.iter().take(MAX).map(IpAddr::to_string)).join(" ")
}
