//! The resource limits of a lease: the worker's [`Defaults`], and a tool's [`Overrides`] of them.

use serde::Deserialize;

/// Resource limits for a lease. Each is both the default and the maximum that a run may request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Defaults {
    /// Memory for all processes together, in MiB.
    pub memory_mib: u64,
    /// The number of concurrent processes.
    pub processes: u32,
    /// Disk space, in MiB.
    pub disk_mib: u64,
    /// CPU quota in percent; 100 is one core.
    pub cpu_percent: u32,
    /// Open files per process.
    pub open_files: u32,
}

impl Default for Defaults {
    fn default() -> Self {
        Self {
            memory_mib: 512,
            processes: 128,
            disk_mib: 1024,
            cpu_percent: 100,
            open_files: 1024,
        }
    }
}

impl Defaults {
    /// Raises these limits to what Chromium needs for a few tabs. Its threads count as processes.
    pub(super) fn for_browser(self) -> Self {
        Self {
            memory_mib: self.memory_mib.max(2048),
            processes: self.processes.max(1024),
            cpu_percent: self.cpu_percent.max(200),
            open_files: self.open_files.max(4096),
            ..self
        }
    }

    /// Errors: a limit is out of range. The message names it.
    pub(super) fn check(&self) -> Result<(), String> {
        let ranges = [
            ("memory_mib", self.memory_mib, 16, 1 << 22),
            ("processes", u64::from(self.processes), 1, 32_768),
            ("disk_mib", self.disk_mib, 1, 1 << 22),
            ("cpu_percent", u64::from(self.cpu_percent), 1, 102_400),
            ("open_files", u64::from(self.open_files), 16, 65_536),
        ];
        match ranges
            .iter()
            .find(|(_, value, least, most)| !(*least..=*most).contains(value))
        {
            Some((name, value, least, most)) => Err(format!(
                "limits: {name} = {value} must be between {least} and {most}"
            )),
            None => Ok(()),
        }
    }
}

/// The `limits` of one tool. Each limit that is set replaces the worker's, whether it is higher or lower.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Overrides {
    memory_mib: Option<u64>,
    processes: Option<u32>,
    disk_mib: Option<u64>,
    cpu_percent: Option<u32>,
    open_files: Option<u32>,
}

impl Overrides {
    pub(super) fn over(&self, base: Defaults) -> Defaults {
        Defaults {
            memory_mib: self.memory_mib.unwrap_or(base.memory_mib),
            processes: self.processes.unwrap_or(base.processes),
            disk_mib: self.disk_mib.unwrap_or(base.disk_mib),
            cpu_percent: self.cpu_percent.unwrap_or(base.cpu_percent),
            open_files: self.open_files.unwrap_or(base.open_files),
        }
    }
}
