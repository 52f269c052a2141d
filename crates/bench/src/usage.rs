//! Reads a process's CPU and memory usage from `/proc`, and raises the open-file limit.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use serde_json::{Value, json};

/// File descriptors needed besides sessions: databases, logs, listeners and closing connections.
const SPARE_FILES: u64 = 2_048;

/// A process's CPU time so far and its current memory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Usage {
    /// Processor time, user and kernel.
    pub(crate) cpu: Duration,
    /// Resident memory, in KiB.
    pub(crate) resident_kib: u64,
    /// Anonymous resident memory (heap and stacks), in KiB.
    pub(crate) anonymous_kib: u64,
}

impl Usage {
    /// Reads the usage of a running process.
    pub(crate) fn of(pid: u32) -> Result<Usage> {
        let read = |what: &str| {
            let path = format!("/proc/{pid}/{what}");
            std::fs::read_to_string(&path).with_context(|| format!("process {pid} has ended: no {path}"))
        };
        let (stat, status) = (read("stat")?, read("status")?);
        Usage::parse(&stat, &status, ticks_per_second()?)
            .with_context(|| format!("/proc/{pid} is not as this program expects it"))
    }

    fn parse(stat: &str, status: &str, ticks: u64) -> Option<Usage> {
        // Skip field 2, the process name in parentheses, which may contain any character. `rest` starts at field 3.
        let (_, rest) = stat.rsplit_once(") ")?;
        let field = |number: usize| rest.split(' ').nth(number - 3)?.parse::<u64>().ok();
        let used = field(14)? + field(15)?;
        let kib = |name: &str| {
            let line = status.lines().find_map(|line| line.strip_prefix(name))?;
            line.trim().strip_suffix(" kB")?.trim().parse::<u64>().ok()
        };
        Some(Usage {
            cpu: Duration::from_millis(used * 1000 / ticks),
            resident_kib: kib("VmRSS:")?,
            anonymous_kib: kib("RssAnon:")?,
        })
    }

    /// Returns the sum over several processes.
    pub(crate) fn of_all(pids: impl IntoIterator<Item = u32>) -> Result<Usage> {
        let mut sum = Usage::default();
        for one in pids.into_iter().map(Usage::of) {
            let one = one?;
            sum.cpu += one.cpu;
            sum.resident_kib += one.resident_kib;
            sum.anonymous_kib += one.anonymous_kib;
        }
        Ok(sum)
    }

    /// The share of one core that was used since `before`, in percent.
    pub(crate) fn percent_since(&self, before: &Usage, wall: Duration) -> f64 {
        if wall.is_zero() {
            return 0.0;
        }
        self.cpu.saturating_sub(before.cpu).as_secs_f64() * 100.0 / wall.as_secs_f64()
    }
}

/// Returns a process's CPU time so far. Unlike [`Usage::cpu`], it is not rounded to clock ticks.
pub(crate) fn cpu_time(pid: u32) -> Result<Duration> {
    let clock = nix::time::clock_getcpuclockid(nix::unistd::Pid::from_raw(i32::try_from(pid)?));
    let time = clock.and_then(nix::time::clock_gettime);
    Ok(time.with_context(|| format!("process {pid} has exited"))?.into())
}

/// The columns that [`cells`] fills.
pub(crate) const COLUMNS: [&str; 4] = ["process", "cpu_percent", "resident_mib", "anonymous_mib"];

/// Returns a table row with one process's usage between two samples.
pub(crate) fn cells(name: &str, before: &Usage, after: &Usage, wall: Duration) -> Vec<Value> {
    vec![
        json!(name),
        json!(after.percent_since(before, wall)),
        json!(after.resident_kib / 1024),
        json!(after.anonymous_kib / 1024),
    ]
}

fn ticks_per_second() -> Result<u64> {
    let ticks = nix::unistd::sysconf(nix::unistd::SysconfVar::CLK_TCK).context("no clock ticks")?;
    u64::try_from(ticks.unwrap_or(100)).context("clock ticks below zero")
}

/// Raises the open-file limit so that this process and its children can hold `sessions` connections.
pub(crate) fn allow_files(sessions: u64) -> Result<u64> {
    let wanted = sessions.saturating_mul(2) + SPARE_FILES;
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE).context("the limit of open files")?;
    if soft >= wanted {
        return Ok(soft);
    }
    let raised = setrlimit(Resource::RLIMIT_NOFILE, wanted, hard.max(wanted));
    if raised.is_err() {
        // Only root may raise the hard limit.
        setrlimit(Resource::RLIMIT_NOFILE, hard, hard).context("the limit of open files")?;
        ensure!(
            hard >= sessions + SPARE_FILES,
            "{sessions} sessions need {wanted} open files and this user may have {hard}; run it as root, or raise \
             the hard limit (ulimit -Hn, /etc/security/limits.conf)"
        );
    }
    Ok(getrlimit(Resource::RLIMIT_NOFILE)
        .context("the limit of open files")?
        .0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const STATUS: &str = "Name:\tpalyrad\nVmRSS:\t   20480 kB\nRssAnon:\t  10240 kB\nThreads:\t9\n";

    #[test]
    fn proc_stat_parser_accepts_parentheses_in_the_process_name() {
        let stat = "12 (a) b) S 1 12 12 0 -1 4194560 900 0 0 0 150 50 0 0 20 0 9 0 77 1 1";
        let usage = Usage::parse(stat, STATUS, 100).unwrap();
        assert_eq!(usage.cpu, Duration::from_secs(2));
        assert_eq!((usage.resident_kib, usage.anonymous_kib), (20_480, 10_240));
        assert_eq!(Usage::parse("12 (a", STATUS, 100), None);
        assert_eq!(Usage::parse(stat, "VmRSS: some kB", 100), None);
    }

    #[test]
    fn cpu_percentage_is_cpu_time_divided_by_elapsed_time() {
        let at = |ms| Usage {
            cpu: Duration::from_millis(ms),
            ..Usage::default()
        };
        assert!((at(1_500).percent_since(&at(500), Duration::from_secs(2)) - 50.0).abs() < 1e-9);
        assert!(at(1).percent_since(&at(0), Duration::ZERO).abs() < 1e-9);
    }

    #[test]
    fn process_can_read_its_own_memory_usage() {
        assert!(Usage::of(std::process::id()).unwrap().resident_kib > 0);
    }
}
