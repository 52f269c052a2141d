//! The machine's facts and health on Windows, from the registry and from system calls.

use std::io;
use std::net::IpAddr;

use palyra_host::sys::machine;
use windows_registry::LOCAL_MACHINE;

use crate::base::sys::Found;

pub(crate) use palyra_host::sys::machine::disk;

/// The registry key with the value `BootId`, which counts the boots.
pub(crate) const BOOT_ID: &str =
    r"HKLM\SYSTEM\CurrentControlSet\Control\Session Manager\Memory Management\PrefetchParameters";
const VERSION: &str = r"SOFTWARE\Microsoft\Windows NT\CurrentVersion";
const BIOS: &str = r"HARDWARE\DESCRIPTION\System\BIOS";
const PROCESSOR: &str = r"HARDWARE\DESCRIPTION\System\CentralProcessor\0";
/// The first build of Windows 11, whose registry still calls it Windows 10.
const WINDOWS_11: u32 = 22_000;

fn text(key: &str, name: &str) -> Option<String> {
    LOCAL_MACHINE.open(key).ok()?.get_string(name).ok()
}

fn number(key: &str, name: &str) -> Option<u32> {
    LOCAL_MACHINE.open(key).ok()?.get_u32(name).ok()
}

pub(crate) fn boot_id() -> io::Result<String> {
    let count = number(BOOT_ID.trim_start_matches(r"HKLM\"), "BootId");
    let count = count.ok_or_else(|| io::Error::other("it has no value BootId"))?;
    Ok(count.to_string())
}

/// The facts about the system and the hardware.
pub(crate) fn facts() -> Option<Found> {
    let build = text(VERSION, "CurrentBuildNumber");
    let is_11 = build.as_ref().and_then(|build| build.parse().ok()) >= Some(WINDOWS_11);
    let name = text(VERSION, "ProductName").map(|name| match is_11 {
        true => name.replace("Windows 10", "Windows 11"),
        false => name,
    });
    let revision = number(VERSION, "UBR").unwrap_or_default();
    let kernel = build.as_ref().map(|build| format!("{build}.{revision}"));
    Some(vec![
        ("os", Some("windows".to_owned())),
        ("os_release", build),
        ("os_name", name),
        ("kernel", kernel),
        ("cpu_model", text(PROCESSOR, "ProcessorNameString")),
        ("vendor", text(BIOS, "SystemManufacturer")),
        ("product", text(BIOS, "SystemProductName")),
    ])
}

/// The host name, or an empty string if it cannot be read.
pub(crate) fn host_name() -> String {
    machine::host_name().unwrap_or_default()
}

/// The IPv4 addresses of all interfaces.
pub(crate) fn ipv4() -> Vec<(String, IpAddr)> {
    let interfaces = if_addrs::get_if_addrs().into_iter().flatten();
    let assigned = interfaces.map(|interface| (interface.name, interface.addr.ip()));
    assigned.filter(|(_, address)| address.is_ipv4()).collect()
}

/// `None`, because Windows has no load average.
pub(crate) fn load() -> Option<Vec<f64>> {
    None
}

/// The total and the available memory, in bytes.
pub(crate) fn memory() -> (Option<u64>, Option<u64>) {
    machine::memory().unzip()
}

/// The seconds since boot.
pub(crate) fn uptime() -> Option<f64> {
    Some(machine::uptime().as_secs_f64())
}

/// The agent does not read hardware addresses on Windows.
pub(crate) fn link_addresses() -> Vec<(String, [u8; 6])> {
    Vec::new()
}
