//! Reads the facts of this machine from `/proc`, `/sys` and `/etc/os-release`, or asks the system if it is not Linux.
//!
//! Invariants: a fact that cannot be read is left out; the result always fits the cluster's limits; no value changes
//! with load or uptime.

use std::io::Read as _;
use std::path::Path;

use palyra_types::facts::{ADDRESS, MAC};

use super::{Facts, addresses, hardware};
use crate::base::sys;

/// The maximum length of a value other than the addresses, in bytes.
pub(super) const VALUE_MAX: usize = 96;
/// How much of a file is read, in bytes. The first processor in `/proc/cpuinfo` and all addresses fit.
const FILE_MAX: u64 = 64 * 1024;
const MIB: u64 = 1024;
const GIB: u64 = 1024 * MIB;

/// Words in a machine's vendor or product name, and the hypervisor that each one indicates.
const HYPERVISORS: [(&str, &str); 8] = [
    ("QEMU", "kvm"),
    ("KVM", "kvm"),
    ("VMware", "vmware"),
    ("VirtualBox", "virtualbox"),
    ("Xen", "xen"),
    ("Virtual Machine", "hyperv"),
    ("Google Compute Engine", "google"),
    ("Parallels", "parallels"),
];

/// Reads the facts of the running system.
pub(crate) fn read() -> Facts {
    let Some(mut found) = sys::facts() else {
        let root = Path::new("/");
        let mut facts = read_from(root, sys::ipv4());
        facts.extend(hardware::macs(root, &sys::link_addresses()).map(|macs| (MAC.to_owned(), macs)));
        return facts;
    };
    let hardware = found
        .iter()
        .filter(|(name, _)| ["vendor", "product"].contains(name));
    let hardware = Vec::from_iter(hardware.filter_map(|(_, value)| value.as_deref())).join(" ");
    let cpus = std::thread::available_parallelism().ok();
    found.extend([
        ("hostname", Some(sys::host_name())),
        ("cpus", cpus.map(|count| count.to_string())),
        ("memory", sys::memory().0.map(|bytes| rounded(bytes / 1024))),
        ("virtualization", hypervisor("", &hardware)),
    ]);
    finish(found, addresses::stable(sys::ipv4(), ""))
}

/// Reads the facts from the files under `root`. `ipv4` lists the interfaces' IPv4 addresses, which no file shows.
pub(super) fn read_from(root: &Path, ipv4: Vec<addresses::Assigned>) -> Facts {
    let file = |path: &str| text_of(&root.join(path));
    let first_of = |paths: [&str; 2]| paths.into_iter().find_map(file).unwrap_or_default();
    let text = |path: &str| file(path).unwrap_or_default();
    let release = first_of(["etc/os-release", "usr/lib/os-release"]);
    let (cpuinfo, vendor) = (text("proc/cpuinfo"), text("sys/class/dmi/id/sys_vendor"));
    let product = first_of([
        "sys/class/dmi/id/product_name",
        "sys/firmware/devicetree/base/model",
    ]);
    let container = file("run/systemd/container")
        .or_else(|| root.join(".dockerenv").exists().then(|| "docker".to_owned()))
        .or_else(|| {
            root.join("run/.containerenv")
                .exists()
                .then(|| "podman".to_owned())
        });
    let virtualization = container.or_else(|| hypervisor(&cpuinfo, &format!("{vendor} {product}")));
    let mut cpu_names = ["model name", "cpu model", "uarch", "Hardware", "cpu"].into_iter();
    let cpu_model = cpu_names.find_map(|name| field(&cpuinfo, name, ':'));
    let found = [
        ("os", release_field(&release, "ID")),
        ("os_release", release_field(&release, "VERSION_ID")),
        ("os_name", release_field(&release, "PRETTY_NAME")),
        ("kernel", file("proc/sys/kernel/osrelease")),
        ("hostname", file("proc/sys/kernel/hostname")),
        ("cpu_model", cpu_model.map(str::to_owned)),
        ("cpus", cpu_count(&text("sys/devices/system/cpu/present"))),
        ("memory", memory(&text("proc/meminfo"))),
        ("vendor", Some(vendor)),
        ("product", Some(product)),
        ("virtualization", virtualization),
        ("serial", hardware::serial(root)),
        ("disk_size", hardware::disk_kib(root).map(rounded)),
    ];
    finish(found.into(), addresses::stable(ipv4, &text("proc/net/if_inet6")))
}

fn finish(found: sys::Found, addresses: String) -> Facts {
    let cleaned = |(name, value): (&str, Option<String>)| Some((name.to_owned(), clean(&value?)));
    let mut facts: Facts = found.into_iter().filter_map(cleaned).collect();
    facts.insert(ADDRESS.to_owned(), addresses);
    facts.retain(|_, value| !value.is_empty());
    facts
}

pub(super) fn text_of(path: &Path) -> Option<String> {
    let mut bytes = Vec::new();
    let file = std::fs::File::open(path).ok()?;
    file.take(FILE_MAX).read_to_end(&mut bytes).ok()?;
    let text = String::from_utf8_lossy(&bytes);
    Some(text.trim_start_matches('\u{feff}').to_owned())
}

/// Replaces each run of white space and control characters with one space, and shortens the text to [`VALUE_MAX`].
pub(super) fn clean(text: &str) -> String {
    let words = text.split(|c: char| c.is_whitespace() || c.is_control());
    let mut line = Vec::from_iter(words.filter(|word| !word.is_empty())).join(" ");
    while line.len() > VALUE_MAX || line.ends_with(' ') {
        line.pop();
    }
    line
}

/// Returns the value in the first line that reads `name`, `separator`, value.
fn field<'a>(text: &'a str, name: &str, separator: char) -> Option<&'a str> {
    let mut pairs = text.lines().filter_map(|line| line.split_once(separator));
    let (_, value) = pairs.find(|(key, _)| key.trim() == name)?;
    Some(value.trim())
}

/// Returns a variable of an os-release file, without its shell quoting.
fn release_field(release: &str, name: &str) -> Option<String> {
    let value = field(release, name, '=')?;
    let inside = |quote: char| value.strip_prefix(quote)?.strip_suffix(quote);
    if let Some(literal) = inside('\'') {
        return Some(literal.to_owned());
    }
    let mut characters = inside('"').unwrap_or(value).chars();
    let unescaped = std::iter::from_fn(|| match characters.next()? {
        '\\' => characters.next(),
        other => Some(other),
    });
    Some(unescaped.collect())
}

/// Counts the processors in a list such as `0-3,8`.
fn cpu_count(list: &str) -> Option<String> {
    let count = |range: &str| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let others = last.parse::<u16>().ok()?.checked_sub(first.parse().ok()?)?;
        Some(u64::from(others) + 1)
    };
    let total: Option<u64> = list.trim().split(',').map(count).sum();
    Some(total?.to_string())
}

/// Returns the memory size, rounded up. The kernel reports slightly less than is installed, by an amount that differs
/// between boots.
fn memory(meminfo: &str) -> Option<String> {
    let total = field(meminfo, "MemTotal", ':')?.strip_suffix("kB")?;
    total.trim().parse().ok().map(rounded)
}

fn rounded(kib: u64) -> String {
    if kib > 768 * MIB {
        format!("{}GiB", kib.div_ceil(GIB))
    } else {
        format!("{}MiB", kib.div_ceil(128 * MIB) * 128)
    }
}

/// Names the hypervisor. Only x86 processors report whether there is one, so elsewhere the result may be `None`.
fn hypervisor(cpuinfo: &str, hardware: &str) -> Option<String> {
    let known = HYPERVISORS.iter().find(|(word, _)| hardware.contains(word));
    let by_flag = field(cpuinfo, "flags", ':').map(|flags| {
        let is_guest = flags.split(' ').any(|flag| flag == "hypervisor");
        if is_guest { "vm" } else { "none" }
    });
    known.map(|(_, name)| *name).or(by_flag).map(str::to_owned)
}
