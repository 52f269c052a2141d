//! Processes and the machine's state as `/proc` shows them.

pub mod reaper;

use std::io;
use std::path::{Path, PathBuf};

use super::Found;
use crate::base::sys::{Started, is_alive};

/// The file in which Linux shows a random id that changes at each boot.
pub(crate) const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";
/// The prefix of an environment variable that every program started by an agent has.
const MARK: &[u8] = b"PALYRA_DISPATCH_ID=";

pub(crate) fn boot_id() -> io::Result<String> {
    std::fs::read_to_string(BOOT_ID)
}

/// The running executable, even after an upgrade has replaced its file.
pub(crate) fn running_program() -> PathBuf {
    PathBuf::from("/proc/self/exe")
}

/// The facts that only system calls provide. `None` on Linux, where all facts are in files.
pub(crate) fn facts() -> Option<Found> {
    None
}

/// The load averages over 1, 5 and 15 minutes.
pub(crate) fn load() -> Option<Vec<f64>> {
    parse_load(&text("/proc/loadavg"))
}

/// The total and the available memory, in bytes.
pub(crate) fn memory() -> (Option<u64>, Option<u64>) {
    parse_memory(&text("/proc/meminfo"))
}

/// The seconds since boot.
pub(crate) fn uptime() -> Option<f64> {
    text("/proc/uptime").split_whitespace().next()?.parse().ok()
}

fn text(path: &str) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

fn parse_load(text: &str) -> Option<Vec<f64>> {
    let words = text.split_whitespace().take(3);
    let numbers: Vec<f64> = words.filter_map(|word| word.parse().ok()).collect();
    (numbers.len() == 3).then_some(numbers)
}

fn parse_memory(text: &str) -> (Option<u64>, Option<u64>) {
    let field = |name: &str| {
        let line = text.lines().find(|line| line.starts_with(name))?;
        Some(line.split_whitespace().nth(1)?.parse::<u64>().ok()? * 1024)
    };
    (field("MemTotal:"), field("MemAvailable:"))
}

/// Returns the id, start time and boot id of a live process.
pub(crate) fn identify(pid: u32) -> Option<Started> {
    let boot = boot_id().ok()?.trim().to_owned();
    let stat = std::fs::read_to_string(Path::new("/proc").join(pid.to_string()).join("stat")).ok()?;
    Some(Started {
        pid,
        ticks: parse_ticks(&stat)?,
        boot,
    })
}

/// Whether any process of a program's group is alive, even if the leader has exited. The group id may have been reused,
/// so members must also have the agent's environment variable.
pub(crate) fn is_group_left(leader: &Started) -> bool {
    if is_alive(leader) {
        return true;
    }
    let here = identify(std::process::id()).is_some_and(|here| here.boot == leader.boot);
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    here && processes.map(|entry| entry.path()).any(|process| {
        let stat = std::fs::read_to_string(process.join("stat")).unwrap_or_default();
        parse_group(&stat) == Some(leader.pid)
            && parse_ticks(&stat).is_some_and(|ticks| ticks >= leader.ticks)
            && std::fs::read(process.join("environ")).is_ok_and(|environment| {
                let mut variables = environment.split(|byte| *byte == 0);
                variables.any(|variable| variable.starts_with(MARK))
            })
    })
}

/// Whether this process is a descendant of `ancestor`, or shares a process group with one.
pub(crate) fn runs_under(ancestor: u32) -> bool {
    let stat = |pid: u32| std::fs::read_to_string(format!("/proc/{pid}/stat")).ok();
    let parent = |pid: &u32| field(&stat(*pid)?, 4)?.parse::<u32>().ok();
    let own = std::process::id();
    let leader = stat(own).and_then(|stat| parse_group(&stat));
    let mut starts = [Some(own), leader].into_iter().flatten();
    starts.any(|start| std::iter::successors(parent(&start), parent).any(|pid| pid == ancestor))
}

/// Returns the ids of a process's children.
fn children(parent: u32) -> Vec<u32> {
    let child = |entry: std::fs::DirEntry| {
        let pid = entry.file_name().to_str()?.parse().ok()?;
        let stat = std::fs::read(entry.path().join("stat")).ok()?;
        (field(&String::from_utf8_lossy(&stat), 4)?.parse() == Ok(parent)).then_some(pid)
    };
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    processes.filter_map(child).collect()
}

/// Parses the process group, field 5 of `/proc/<pid>/stat`. Field 2, the name, may contain spaces and parentheses.
fn parse_group(stat: &str) -> Option<u32> {
    field(stat, 5)?.parse().ok()
}

/// Parses the start time, field 22 of `/proc/<pid>/stat`.
fn parse_ticks(stat: &str) -> Option<u64> {
    field(stat, 22)?.parse().ok()
}

fn field(stat: &str, number: usize) -> Option<&str> {
    let (_, after_name) = stat.rsplit_once(')')?;
    after_name.split_whitespace().nth(number - 3)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_proc_files_give_no_health_values() {
        assert_eq!(parse_load("0.1 x"), None);
        assert_eq!(parse_memory("MemTotal: many kB"), (None, None));
    }

    #[test]
    fn parentheses_in_process_name_do_not_shift_stat_fields() {
        let stat = format!(
            "5 (a) b (c) S {} 777 0",
            (1..=18).map(|n| n.to_string()).collect::<Vec<_>>().join(" ")
        );
        assert_eq!((parse_ticks(&stat), parse_group(&stat)), (Some(777), Some(2)));
    }
}
