//! Asks systemd for the state of a service. This needs D-Bus or root.

use palyra_bundle::life::{Exit, ServiceState};
use palyra_host::systemd::call;

const PROPERTIES: &str = "LoadState,ActiveState,SubState,Job,Result,Restart,NRestarts,ExecMainCode,ExecMainStatus,\
    ActiveEnterTimestampMonotonic,ExecMainStartTimestampMonotonic,MainPID,TriggeredBy,WantedBy,RequiredBy";

/// Whether SELinux is enforcing.
pub(crate) fn has_selinux() -> bool {
    std::fs::read("/sys/fs/selinux/enforce").is_ok_and(|mode| mode.starts_with(b"1"))
}

/// The clock of systemd's monotonic timestamps, in microseconds.
fn monotonic_us() -> u64 {
    #[cfg(target_os = "linux")]
    if let Ok(now) = nix::time::ClockId::CLOCK_MONOTONIC.now() {
        return u64::try_from(std::time::Duration::from(now).as_micros()).unwrap_or(u64::MAX);
    }
    0
}

/// The output of `systemctl show`.
#[derive(serde::Serialize, serde::Deserialize)]
pub struct Properties(String);

impl Properties {
    /// Asks about the unit with this name. Blocks.
    pub fn of(unit: &str) -> Result<Properties, String> {
        let shown = call("systemctl", &["show", "--property", PROPERTIES, "--", unit]);
        shown.map(Properties).map_err(|error| error.message)
    }

    /// The state that these properties describe.
    pub fn state(&self) -> ServiceState {
        self.state_at(monotonic_us())
    }

    /// Whether the main process still exists.
    pub fn is_alive(&self) -> bool {
        #[cfg(target_os = "linux")]
        if let Ok(pid @ 1..) = self.get("MainPID").parse() {
            return nix::unistd::getpgid(Some(nix::unistd::Pid::from_raw(pid))).is_ok();
        }
        false
    }

    /// Whether the unit neither runs, nor is about to, nor has a socket or a timer that starts it.
    pub fn is_idle(&self) -> bool {
        ["inactive", "failed"].contains(&self.get("ActiveState"))
            && self.number("Job") == 0
            && self.get("TriggeredBy").is_empty()
    }

    /// Whether another unit starts this one, as a target does at boot. `UnitFileState` cannot say that: it misses the
    /// links that an image has in `/usr`.
    pub fn is_wanted(&self) -> bool {
        !self.get("WantedBy").is_empty() || !self.get("RequiredBy").is_empty()
    }

    fn get(&self, name: &str) -> &str {
        let mut lines = self.0.lines();
        lines
            .find_map(|line| line.strip_prefix(name)?.strip_prefix('='))
            .unwrap_or("")
    }

    fn number(&self, name: &str) -> u64 {
        self.get(name).parse().unwrap_or(0)
    }

    fn state_at(&self, now_us: u64) -> ServiceState {
        let started_us = self.number("ActiveEnterTimestampMonotonic");
        match self.get("ActiveState") {
            "active" | "reloading" | "refreshing" => ServiceState::Running {
                run: started_us,
                for_ms: now_us.saturating_sub(started_us) / 1_000,
                is_restarted: self.number("NRestarts") > 0,
            },
            "activating" if self.get("SubState").starts_with("auto-restart") => {
                ServiceState::Exited(self.exit())
            }
            // Nobody has asked for a stop: the program has exited, and systemd waits for its children.
            "deactivating" if self.number("Job") == 0 && self.number("MainPID") == 0 => {
                ServiceState::Exited(self.exit())
            }
            "activating" | "deactivating" => ServiceState::Starting,
            "inactive" | "failed" if self.number("Job") != 0 => ServiceState::Starting,
            "inactive" | "failed" if !["loaded", "masked"].contains(&self.get("LoadState")) => {
                ServiceState::Missing
            }
            // With `Restart=always`, a unit fails only if its program exits with an error when somebody stops it.
            "failed" if self.get("Restart") != "always" => ServiceState::Exited(self.exit()),
            "inactive" | "failed" => ServiceState::Stopped,
            other => ServiceState::Unknown(format!("systemd calls it {other:?}")),
        }
    }

    fn exit(&self) -> Exit {
        const EXITED: u64 = 1;
        let status = i32::try_from(self.number("ExecMainStatus")).unwrap_or(i32::MAX);
        // systemd has its own exit statuses for the steps before a program is executed.
        let was_executed =
            self.number("ActiveEnterTimestampMonotonic") > self.number("ExecMainStartTimestampMonotonic");
        let predicate = match (self.number("ExecMainCode"), status) {
            (EXITED, _) if was_executed => return Exit::Status(status),
            (0, _) if self.get("Result") == "timeout" => {
                "has waited in vain for the `ready_port` of another service"
            }
            (0, _) | (EXITED, 216 | 217 | 226 | 238) => "could not be prepared by systemd; see its log",
            (EXITED, 200) => "cannot enter its bundle's directory (status 200)",
            (EXITED, 203) if has_selinux() => {
                "cannot be executed (status 203); SELinux may have denied that: ausearch -m avc -ts recent"
            }
            (EXITED, 203) => {
                "cannot be executed (status 203); check its interpreter, its line ends, a BOM and noexec mounts"
            }
            (EXITED, 243) if has_selinux() => "lacks a secret, or SELinux has denied reading it (status 243)",
            (EXITED, 243) => "lacks a secret (status 243)",
            (EXITED, _) => return Exit::Status(status),
            _ => return Exit::Signal(status),
        };
        Exit::NotStarted(predicate.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crash_is_told_from_a_stop_and_from_a_start() {
        let crashed = "ActiveState=activating SubState=auto-restart";
        let running = ServiceState::Running {
            run: 1_000,
            for_ms: 8,
            is_restarted: true,
        };
        for (properties, expected) in [
            (
                "ActiveState=active NRestarts=2 ActiveEnterTimestampMonotonic=1000",
                running,
            ),
            (
                &format!("{crashed} ExecMainCode=1 ExecMainStatus=4"),
                ServiceState::Exited(Exit::Status(4)),
            ),
            (
                &format!("{crashed} ExecMainCode=2 ExecMainStatus=9"),
                ServiceState::Exited(Exit::Signal(9)),
            ),
            (
                "ActiveState=activating SubState=start-pre",
                ServiceState::Starting,
            ),
            (
                "ActiveState=deactivating ExecMainCode=1 ExecMainStatus=243 ActiveEnterTimestampMonotonic=5",
                ServiceState::Exited(Exit::Status(243)),
            ),
            ("ActiveState=deactivating Job=17", ServiceState::Starting),
            ("ActiveState=inactive Job=17", ServiceState::Starting),
            ("ActiveState=inactive LoadState=not-found", ServiceState::Missing),
            (
                "ActiveState=failed ExecMainCode=1 ExecMainStatus=143",
                ServiceState::Stopped,
            ),
            (
                "ActiveState=failed Restart=no ExecMainCode=1 ExecMainStatus=1",
                ServiceState::Exited(Exit::Status(1)),
            ),
        ] {
            let text = format!("{properties} LoadState=loaded Restart=always Job=").replace(' ', "\n");
            assert_eq!(Properties(text).state_at(9_000), expected, "{properties}");
        }
    }
}
