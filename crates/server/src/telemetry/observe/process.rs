//! Reads this process's CPU, memory and file usage from the operating system.

use nix::sys::resource::{Resource, getrlimit};

use super::Page;

#[derive(Clone, Copy, Debug)]
pub(super) struct Usage {
    pub(super) resident_bytes: u64,
    pub(super) cpu_ms: u64,
    pub(super) open_files: u64,
    pub(super) open_files_limit: u64,
    virtual_bytes: u64,
    threads: u64,
}

pub(super) fn usage() -> Usage {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // Count fields after the command name's closing bracket, since the name may contain spaces. Fields 12 and 13 are
    // CPU ticks, 18 is threads, 21 is virtual bytes and 22 is resident pages.
    let fields: Vec<&str> = stat
        .rsplit_once(')')
        .map(|(_, rest)| rest.split_whitespace().collect())
        .unwrap_or_default();
    let field = |at: usize| {
        fields
            .get(at)
            .and_then(|text| text.parse::<u64>().ok())
            .unwrap_or(0)
    };
    let setting = |name| {
        nix::unistd::sysconf(name)
            .ok()
            .flatten()
            .and_then(|value| u64::try_from(value).ok())
    };
    let page = setting(nix::unistd::SysconfVar::PAGE_SIZE).unwrap_or(4096);
    let ticks = setting(nix::unistd::SysconfVar::CLK_TCK).unwrap_or(100).max(1);
    Usage {
        resident_bytes: field(21) * page,
        virtual_bytes: field(20),
        threads: field(17),
        open_files_limit: getrlimit(Resource::RLIMIT_NOFILE).map_or(0, |(soft, _)| soft),
        cpu_ms: (field(11) + field(12)) * 1000 / ticks,
        open_files: std::fs::read_dir("/proc/self/fd").map_or(0, |entries| entries.count() as u64),
    }
}

impl Usage {
    pub(super) fn write(&self, page: &mut Page) {
        let seconds = format!("{}.{:03}", self.cpu_ms / 1000, self.cpu_ms % 1000);
        page.counter("process_cpu_seconds_total", "CPU time, user and system.", seconds);
        page.gauge(
            "process_resident_memory_bytes",
            "Resident memory.",
            self.resident_bytes,
        );
        page.gauge(
            "process_virtual_memory_bytes",
            "Virtual memory.",
            self.virtual_bytes,
        );
        page.gauge("process_open_fds", "Open file descriptors.", self.open_files);
        page.gauge(
            "process_max_fds",
            "Limit of open file descriptors.",
            self.open_files_limit,
        );
        page.gauge("process_threads", "Threads.", self.threads);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_statistics_include_resident_memory_and_open_files() {
        let process = usage();
        assert!(
            process.resident_bytes > 1 << 20 && process.open_files > 2,
            "{process:?}"
        );
    }
}
