//! Processes and the machine's state on macOS, which has no `/proc`. They come from `ps`, `sysctl` and `sw_vers`,
//! because the calls behind those need unsafe code.

use std::io;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use super::Found;
use crate::base::sys::Started;

/// The `sysctl` variable with a random id that changes at each boot.
pub(crate) const BOOT_ID: &str = "kern.bootsessionuuid";
/// The maximum number of ancestors of a process that are examined.
const ANCESTORS: usize = 64;

/// macOS has no subreaper, so the agent itself ends the process group of a long-lived program.
pub mod reaper {
    pub(crate) use crate::base::sys::unchanged as around;

    /// Returns `None`, because the agent starts no helper process on macOS.
    #[must_use]
    pub fn run_if_asked() -> Option<std::process::ExitCode> {
        None
    }
}

/// Runs a program of the system, and returns its output unless it fails or prints nothing.
fn ask(program: &str, args: &[&str]) -> Option<String> {
    let mut command = Command::new(program);
    command
        .args(args)
        .env_clear()
        .env("TZ", "UTC")
        .stdin(Stdio::null());
    let output = command.output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8_lossy(&output.stdout).trim().to_owned()).filter(|text| !text.is_empty())
}

fn sysctl(name: &str) -> Option<String> {
    ask("/usr/sbin/sysctl", &["-n", name])
}

fn ps(pid: u32, column: &str) -> Option<String> {
    ask("/bin/ps", &["-o", column, "-p", &pid.to_string()])
}

pub(crate) fn boot_id() -> io::Result<String> {
    sysctl(BOOT_ID).ok_or_else(|| io::Error::other("sysctl failed"))
}

/// Identifies a live process. Its start time is a date, which takes the place of the boot id.
pub(crate) fn identify(pid: u32) -> Option<Started> {
    let boot = ps(pid, "lstart=")?;
    Some(Started { pid, ticks: 0, boot })
}

/// Whether the leader of a program's group is alive. Without it, the group cannot be told from an unrelated one.
pub(crate) fn is_group_left(leader: &Started) -> bool {
    crate::base::sys::is_alive(leader)
}

/// Whether this process is a descendant of `ancestor`, or shares a process group with one.
pub(crate) fn runs_under(ancestor: u32) -> bool {
    let parent = |pid: &u32| ps(*pid, "ppid=")?.parse().ok().filter(|parent| *parent > 1);
    let starts = [
        std::process::id(),
        nix::unistd::getpgrp().as_raw().cast_unsigned(),
    ];
    let line = |start| std::iter::successors(parent(&start), parent).take(ANCESTORS);
    starts.into_iter().flat_map(line).any(|pid| pid == ancestor)
}

/// The running executable.
pub(crate) fn running_program() -> PathBuf {
    std::env::current_exe().unwrap_or_default()
}

/// The facts about the system and the hardware.
pub(crate) fn facts() -> Option<Found> {
    let release = ask("/usr/bin/sw_vers", &["-productVersion"]);
    Some(vec![
        ("os", Some("macos".to_owned())),
        (
            "os_name",
            release.as_ref().map(|release| format!("macOS {release}")),
        ),
        ("os_release", release),
        ("kernel", sysctl("kern.osrelease")),
        ("cpu_model", sysctl("machdep.cpu.brand_string")),
        ("product", sysctl("hw.model")),
    ])
}

/// The load averages over 1, 5 and 15 minutes, from a line such as `{ 1.50 1.20 1.00 }`.
pub(crate) fn load() -> Option<Vec<f64>> {
    let text = sysctl("vm.loadavg")?;
    let numbers: Vec<f64> = text.split(' ').filter_map(|word| word.parse().ok()).collect();
    (numbers.len() == 3).then_some(numbers)
}

/// The total and the available memory, in bytes.
pub(crate) fn memory() -> (Option<u64>, Option<u64>) {
    let number = |name| sysctl(name)?.parse::<u64>().ok();
    let (total, percent) = (number("hw.memsize"), number("kern.memorystatus_level"));
    (
        total,
        total.zip(percent).map(|(total, percent)| total / 100 * percent),
    )
}

/// The seconds since boot, from a line such as `{ sec = 1700000000, usec = 0 } Tue Nov 14 22:13:20 2023`.
pub(crate) fn uptime() -> Option<f64> {
    let text = sysctl("kern.boottime")?;
    let booted: f64 = text.split([' ', ',']).find_map(|word| word.parse().ok())?;
    Some(palyra_client::wall_ms() as f64 / 1000.0 - booted)
}
