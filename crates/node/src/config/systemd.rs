//! [`Unit`]: the systemd unit that supervises an agent. Such an agent is started through systemd, and its options are
//! stored in the unit, because the unit's command line is the one that counts after a reboot.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use palyra_host::error::Result;
use palyra_host::systemd::call;

use crate::config::options::Options;
use crate::data_dir::DataDir;
use crate::data_dir::installed::Scope;
use crate::data_dir::lock::owner;

/// A unit, whose name has no `.service`.
#[derive(Debug, PartialEq)]
pub(crate) struct Unit {
    pub(crate) name: String,
    pub(crate) scope: Scope,
}

impl Unit {
    /// The units of `install` and of the packages.
    pub(crate) const NAMES: [&str; 2] = ["palyra-node", "palyra-agent"];

    pub(crate) fn system(name: &str) -> Unit {
        Unit {
            name: name.to_owned(),
            scope: Scope::System,
        }
    }

    /// The system units that start the agent in this directory.
    pub(crate) fn all_for(dir: &Path) -> Vec<Unit> {
        let all = Unit::NAMES
            .into_iter()
            .map(Unit::system)
            .filter(|_| palyra_runner::has_systemd());
        all.filter(|unit| unit.command_line().iter().any(|word| Path::new(word) == dir))
            .collect()
    }

    /// The unit that the agent's root runner names.
    pub(crate) fn managed(data: &DataDir) -> Option<Unit> {
        palyra_runner::Settings::of(data.dir()).map(|settings| Unit::system(&settings.unit))
    }

    /// The agent's unit, if this process is root's and that unit has another user. Root must then take neither options
    /// nor programs from the data directory, which the agent's user can change.
    pub(crate) fn unprivileged(data: &DataDir) -> Option<Unit> {
        let has_user = |unit: &Unit| !["", "0", "root"].contains(&unit.show("User").as_str());
        let packaged = || {
            std::fs::metadata(data.dir())
                .ok()
                .filter(|metadata| metadata.uid() != 0)?;
            Unit::all_for(data.dir()).into_iter().find(has_user)
        };
        let is_root = nix::unistd::geteuid().is_root();
        if !is_root {
            return None;
        }
        Unit::managed(data).or_else(packaged)
    }

    /// The unit in which the agent runs. A managed or unprivileged agent belongs to its unit even while it is stopped.
    pub(crate) fn of(data: &DataDir) -> Result<Option<Unit>> {
        if let Some(unit) = Unit::managed(data).or_else(|| Unit::unprivileged(data)) {
            return Ok(Some(unit));
        }
        let Some(pid) = owner(data)? else { return Ok(None) };
        let groups = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
        // A second agent that a job has started is in the same cgroup.
        Ok(Unit::in_cgroup(&groups).filter(|unit| unit.show("MainPID") == pid.to_string()))
    }

    fn in_cgroup(groups: &str) -> Option<Unit> {
        let mut services = groups
            .split(['/', '\n'])
            .filter_map(|part| part.strip_suffix(".service"));
        let name = services.find(|service| Unit::NAMES.contains(service))?.to_owned();
        Some(Unit {
            name,
            scope: if groups.contains("/user@") {
                Scope::User
            } else {
                Scope::System
            },
        })
    }

    pub(crate) fn instance(&self) -> &'static str {
        if self.scope == Scope::User {
            "--user"
        } else {
            "--system"
        }
    }

    pub(crate) fn systemctl(&self, verb: &str) -> Result<()> {
        call(
            "systemctl",
            &[self.instance(), "--no-ask-password", verb, &self.name],
        )
        .map(drop)
    }

    pub(crate) fn reload(&self) -> Result<()> {
        call(
            "systemctl",
            &[self.instance(), "--no-ask-password", "daemon-reload"],
        )
        .map(drop)
    }

    pub(crate) fn show(&self, property: &str) -> String {
        call(
            "systemctl",
            &[
                self.instance(),
                "show",
                "--value",
                "--property",
                property,
                &self.name,
            ],
        )
        .unwrap_or_default()
    }

    /// The program and its arguments. Empty if there is no such unit. systemd shows them without quotes, so the value
    /// of an option extends to the next option.
    pub(crate) fn command_line(&self) -> Vec<String> {
        let shown = self.show("ExecStart");
        let field = |name| shown.split_once(name)?.1.split(" ; ").next();
        let Some((program, line)) = field("path=").zip(field("argv[]=")) else {
            return Vec::new();
        };
        let mut parts = line.trim_start_matches(program).split(" --");
        let verbs = parts.next().unwrap_or_default().split_whitespace();
        let options = parts.map(|option| option.split_once([' ', '=']).unwrap_or((option, "true")));
        let options = options.flat_map(|(name, value)| [format!("--{name}"), value.to_owned()]);
        std::iter::once(program)
            .chain(verbs)
            .map(str::to_owned)
            .chain(options)
            .collect()
    }

    /// The command that shows the agent's log.
    pub(crate) fn log_command(&self) -> String {
        format!(
            "journalctl {}-u {}",
            if self.scope == Scope::User { "--user " } else { "" },
            self.name
        )
    }

    /// The agent's options on the unit's command line.
    pub(crate) fn options(&self) -> Options {
        Options::parse(&Vec::from_iter(
            self.command_line()
                .into_iter()
                .skip_while(|word| !word.starts_with("--")),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agent_started_by_systemd_is_recognised_by_its_cgroup() {
        let unit = |group: &str| Unit::in_cgroup(&format!("1:cpu:/\n0::{group}\n"));
        let own = "/user.slice/user-1000.slice/user@1000.service/app.slice/palyra-node.service";
        assert_eq!(
            unit(own).unwrap().log_command(),
            "journalctl --user -u palyra-node"
        );
        assert_eq!(
            unit("/system.slice/palyra-node.service/agent"),
            Some(Unit::system("palyra-node"))
        );
        assert_eq!(
            unit("/system.slice/palyra-agent.service"),
            Some(Unit::system("palyra-agent"))
        );
        for other in [
            "/",
            "/system.slice/cron.service",
            "/user.slice/user-0.slice/session-1.scope",
        ] {
            assert_eq!(unit(other), None, "{other}");
        }
    }
}
