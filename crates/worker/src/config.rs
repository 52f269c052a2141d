//! [`Config`]: the worker's configuration, from `[worker]` in `node.toml` or from a separate file.
//!
//! Invariants: every setting is validated on reading, and errors name it; relative paths start at the file's directory;
//! defaults are the safer choice.

mod tool;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use palyra_client::context::read_text;
use palyra_types::limits::SLOTS_PER_WORKER;
use serde::Deserialize;

use crate::egress::binding::Setting;
use crate::sandbox::machine::may_become;
use crate::warden::spec::{Arg, Bounds, Spec, Term};
use crate::{Error, Kind, Result};

pub use tool::{Builtin, GRACE_MAX_S, Tool};

const MIB: u64 = 1 << 20;
/// The maximum number of tools on one worker.
const TOOLS_MAX: usize = 64;
/// The sandbox features that the `require` setting may list.
pub const PARTS: [&str; 14] = [
    "landlock",
    "pidns",
    "mountns",
    "netns",
    "ipcns",
    "utsns",
    "root",
    "proc",
    "uid",
    "caps",
    "rlimits",
    "cgroup:memory",
    "cgroup:pids",
    "cgroup:cpu",
];
/// The first uid used for tools when the worker runs as root. Linux distributions reserve this range for dynamic users.
const UID_BASE: u32 = 61_184;

/// The strength of the worker's attestation evidence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Level {
    /// The digests are copied from the configuration.
    SelfReported,
    /// The worker computes the digests.
    #[default]
    Supervisor,
    /// A quote provider (in the role of a TPM) signs the digests.
    Hardware,
}

impl Level {
    /// The level's number in an attestation statement.
    #[must_use]
    pub fn number(self) -> u32 {
        match self {
            Level::SelfReported => 1,
            Level::Supervisor => 2,
            Level::Hardware => 3,
        }
    }
}

/// The root file system that tools see.
#[derive(Debug, Clone, PartialEq, Eq, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Image {
    /// A directory that becomes every tool's root. Default: this machine's system directories.
    pub root: Option<PathBuf>,
}

/// Unverified digests from the configuration, for `evidence = "self-reported"`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeclaredDigests {
    /// The image digest, in hex.
    pub image: String,
    /// The build digest, in hex.
    pub build: String,
    /// The artifact digest, in hex.
    pub artifact: String,
}

/// A software replacement for a TPM, for tests and experiments. It signs attestation quotes with a key from a file.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Provider {
    /// The provider's name in the attestation policy.
    pub name: String,
    /// The path of the provider's private key, PKCS #8 PEM.
    pub key: PathBuf,
}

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

fn one() -> u32 {
    1
}

fn wit_abi() -> String {
    "0.2.0".to_owned()
}

fn required() -> Vec<String> {
    ["landlock", "pidns", "mountns", "netns"]
        .map(str::to_owned)
        .into()
}

/// A worker's configuration.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// The maximum number of concurrent leases.
    #[serde(default = "one")]
    pub slots: u32,
    /// The strength of the worker's attestation evidence.
    #[serde(default)]
    pub evidence: Level,
    /// The root file system that tools see.
    #[serde(default)]
    pub image: Image,
    /// The digests to report with `evidence = "self-reported"`.
    pub digests: Option<DeclaredDigests>,
    /// The quote provider for `evidence = "hardware"`.
    pub provider: Option<Provider>,
    /// Whether tools reach the network through egress proxies, and where the proxy's signed statement comes from.
    #[serde(default)]
    pub egress: Setting,
    /// Version of the SDK's protocol.
    #[serde(default = "one")]
    pub sdk_protocol: u32,
    /// Version of the WIT ABI.
    #[serde(default = "wit_abi")]
    pub wit_abi: String,
    /// The sandbox features that must be available for a tool to start; see [`PARTS`].
    #[serde(default = "required")]
    pub require: Vec<String>,
    /// Whether a run may use this machine's network directly. Ignored if `egress` is on.
    #[serde(default)]
    pub allow_network: bool,
    /// The first uid for leases, one per slot, if the worker is root. With 0, tools run as the worker's own user.
    pub uid_base: Option<u32>,
    /// Additional directories and files of this machine that tools may read and execute.
    #[serde(default)]
    pub read: Vec<PathBuf>,
    /// Directories that runs may request by name.
    #[serde(default)]
    pub workspaces: BTreeMap<String, PathBuf>,
    /// The resource limits of a lease.
    #[serde(default)]
    pub limits: Defaults,
    /// The tools that the worker offers.
    #[serde(default)]
    pub tools: Vec<Tool>,
}

impl Config {
    /// Reads and validates a worker configuration file.
    ///
    /// Errors: the file is missing, malformed or invalid. The error names the line or the setting.
    pub fn read(path: &Path) -> Result<Self> {
        let text = read_text(path).map_err(|error| Error::io("read", path, &error))?;
        let config: Self = toml::from_str(&text).map_err(|error| {
            let line = error
                .span()
                .map_or(1, |span| text[..span.start].matches('\n').count() + 1);
            let cause = palyra_host::text::explain(error.message(), &text, error.span());
            bad(format!("{}:{line}: {cause}", path.display()))
        })?;
        let path = std::path::absolute(path).map_err(|error| Error::io("find", path, &error))?;
        config.checked(path.parent().unwrap_or(Path::new("/")))
    }

    /// Validates a configuration that was read from a file in `dir`, and makes its paths absolute.
    ///
    /// Errors: a setting is invalid. The error names it.
    pub fn checked(mut self, dir: &Path) -> Result<Self> {
        if !(1..=SLOTS_PER_WORKER).contains(&self.slots) {
            return Err(bad(format!(
                "slots = {} must be between 1 and {SLOTS_PER_WORKER}",
                self.slots
            )));
        }
        if self.tools.is_empty() || self.tools.len() > TOOLS_MAX {
            return Err(bad(format!(
                "{} tools: there must be 1 to {TOOLS_MAX}, as [[tools]]",
                self.tools.len()
            )));
        }
        if let Some(part) = self.require.iter().find(|part| !PARTS.contains(&part.as_str())) {
            return Err(bad(format!(
                "require names {part:?}, which is none of {}",
                PARTS.join(", ")
            )));
        }
        self.check_evidence()?;
        self.check_limits()?;
        let at = |path: &mut PathBuf| *path = dir.join(&*path);
        self.image.root.iter_mut().for_each(at);
        self.provider
            .iter_mut()
            .for_each(|provider| at(&mut provider.key));
        if let Setting::File(path) = &mut self.egress {
            at(path);
        }
        for (name, path) in self
            .workspaces
            .iter_mut()
            .map(|(name, path)| (name.clone(), path))
        {
            at(path);
            if !path.is_dir() {
                return Err(bad(format!(
                    "the workspace {name} is {}, which is not a directory",
                    path.display()
                )));
            }
        }
        if let Some(path) = self.read.iter().find(|path| !path.is_absolute()) {
            return Err(bad(format!(
                "read names {}, which is not absolute",
                path.display()
            )));
        }
        let mut names = std::collections::BTreeSet::new();
        for tool in &mut self.tools {
            tool.check(dir)?;
            if !names.insert(tool.name.clone()) {
                return Err(bad(format!("the tool {} is defined twice", tool.name)));
            }
        }
        self.tools.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(self)
    }

    fn check_evidence(&self) -> Result<()> {
        let why = match (self.evidence, &self.digests, &self.provider) {
            (Level::SelfReported, None, _) => "evidence = \"self-reported\" needs [digests]",
            (Level::Supervisor | Level::Hardware, Some(_), _) => {
                "[digests] are for evidence = \"self-reported\": otherwise they are computed"
            }
            (Level::Hardware, _, None) => "evidence = \"hardware\" needs [provider] with its name and key",
            (Level::SelfReported | Level::Supervisor, _, Some(_)) => {
                "[provider] is for evidence = \"hardware\""
            }
            _ => return Ok(()),
        };
        Err(bad(why.to_owned()))
    }

    fn check_limits(&self) -> Result<()> {
        let limits = &self.limits;
        let ranges = [
            ("memory_mib", limits.memory_mib, 16, 1 << 22),
            ("processes", u64::from(limits.processes), 1, 32_768),
            ("disk_mib", limits.disk_mib, 1, 1 << 22),
            ("cpu_percent", u64::from(limits.cpu_percent), 1, 102_400),
            ("open_files", u64::from(limits.open_files), 16, 65_536),
        ];
        match ranges
            .iter()
            .find(|(_, value, least, most)| !(*least..=*most).contains(value))
        {
            Some((name, value, least, most)) => Err(bad(format!(
                "limits: {name} = {value} must be between {least} and {most}"
            ))),
            None => Ok(()),
        }
    }

    /// Looks up a tool by name.
    #[must_use]
    pub fn tool(&self, name: &str) -> Option<&Tool> {
        self.tools.iter().find(|tool| tool.name == name)
    }

    /// The uid that a slot's tools run as, or `None` if they run as the worker's own user.
    #[must_use]
    pub fn uid(&self, slot: u32) -> Option<u32> {
        let base = self.uid_base.unwrap_or(UID_BASE);
        (base != 0)
            .then(|| base + slot % SLOTS_PER_WORKER)
            .filter(|uid| may_become(*uid))
    }

    /// Builds the base of a warden's [`Spec`]. The caller fills in the lease's paths and deadline.
    pub(crate) fn spec(&self, lease_id: &str, argv: Vec<Arg>, bounds: Bounds, slot: u32) -> Spec {
        Spec {
            lease_id: lease_id.to_owned(),
            term: Term::default(),
            argv,
            env: Vec::new(),
            params: PathBuf::new(),
            tool_dir: PathBuf::new(),
            work_dir: PathBuf::new(),
            root_dir: PathBuf::new(),
            workspace: None,
            allowed: ["in", "out"].map(PathBuf::from).into(),
            read_only: Vec::new(),
            image: self.image.root.clone(),
            read: self.read.clone(),
            bounds,
            cgroup_procs: Vec::new(),
            cgroups: Vec::new(),
            uid: self.uid(slot),
            require: self.require.clone(),
            egress: None,
            trial: false,
            without: Vec::new(),
        }
    }

    /// Resolves the limits that a run requests. A value of 0 selects the default.
    ///
    /// Errors: the run requests more than the worker allows.
    pub fn bounds(&self, asked: &palyra_proto::run::v1::Limits) -> std::result::Result<Bounds, String> {
        let own = &self.limits;
        let most = |name: &str, asked: u64, most: u64| match asked {
            0 => Ok(most),
            asked if asked <= most => Ok(asked),
            asked => Err(format!(
                "it asks for {name} {asked}, this worker gives at most {most}"
            )),
        };
        let small = |name: &str, asked: u32, own: u32| {
            most(name, asked.into(), own.into()).map(|given| u32::try_from(given).unwrap_or(own))
        };
        if asked.network && !self.allow_network && !self.egress.is_on() {
            return Err(
                "it asks for the network, which this worker does not give (egress, allow_network)".to_owned(),
            );
        }
        Ok(Bounds {
            memory_bytes: most("memory_bytes", asked.memory_bytes, own.memory_mib * MIB)?,
            processes: small("processes", asked.processes, own.processes)?,
            disk_bytes: most("disk_bytes", asked.disk_bytes, own.disk_mib * MIB)?,
            cpu_percent: small("cpu_percent", asked.cpu_percent, own.cpu_percent)?,
            open_files: small("open_files", asked.open_files, own.open_files)?,
            network: asked.network,
        })
    }
}

pub(crate) fn bad(message: String) -> Error {
    let next =
        "correct the worker's configuration (docs/guides/workers.md has an example), then: palyra worker run";
    Error::new(Kind::Usage, "N1002", message, next)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = "slots = 2\n[[tools]]\nname = \"sum\"\nauthority = \"acme\"\n\
                        command = [\"./sum.sh\", \"-v\", \"./lib/a.txt\"]\nfiles = [\"lib/b.txt\", \"./sum.sh\"]\n";

    fn parse(text: &str) -> Result<Config> {
        let config: Config = toml::from_str(text).map_err(|error| bad(error.message().to_owned()))?;
        config.checked(Path::new("/srv/w"))
    }

    #[test]
    fn worker_config_has_safe_defaults_and_paths_relative_to_its_file() {
        let config = parse(GOOD).unwrap();
        let tool = config.tool("sum").unwrap();
        assert_eq!(tool.own_files(), ["lib/a.txt", "lib/b.txt", "sum.sh"]);
        assert_eq!(tool.dir, PathBuf::from("/srv/w/"));
        assert_eq!(
            (config.evidence, config.allow_network),
            (Level::Supervisor, false)
        );
        assert_eq!(config.require, ["landlock", "pidns", "mountns", "netns"]);
    }

    #[test]
    fn worker_config_error_names_the_invalid_setting() {
        let more = |text: &str| format!("{text}\n{GOOD}").replace("slots = 2\n", "");
        for (text, named) in [
            (GOOD.replace("= 2", "= 0"), "slots = 0"),
            (
                GOOD.replace("./sum.sh\", \"-v", "sum.sh\", \"-v"),
                "must begin with",
            ),
            (GOOD.replace("lib/b.txt", "../b.txt"), "leaves its directory"),
            (GOOD.replace("acme", "a b"), "authority"),
            (
                format!("{GOOD}env = {{ PALYRA_FENCE = \"1\" }}\n"),
                "PALYRA_FENCE",
            ),
            (format!("{GOOD}{}", GOOD.replace("slots = 2\n", "")), "twice"),
            (more("require = [\"magic\"]"), "magic"),
            (more("evidence = \"hardware\""), "[provider]"),
            (more("evidence = \"self-reported\""), "[digests]"),
            (more("workspaces = { a = \"nowhere\" }"), "/srv/w/nowhere"),
            (more("limits = { memory_mib = 1 }"), "memory_mib"),
            ("slots = 1".to_owned(), "0 tools"),
            (more("colour = 1"), "colour"),
        ] {
            let error = parse(&text).unwrap_err();
            assert!(
                error.code == "N1002" && error.message.contains(named),
                "{text}\n{error}"
            );
        }
    }

    #[test]
    fn run_cannot_request_more_resources_than_the_worker_allows() {
        let config = parse(GOOD).unwrap();
        let mut asked = palyra_proto::run::v1::Limits::default();
        assert_eq!(config.bounds(&asked).unwrap().memory_bytes, 512 * MIB);
        asked.processes = 7;
        assert_eq!(config.bounds(&asked).unwrap().processes, 7);
        asked.disk_bytes = 2048 * MIB;
        assert!(config.bounds(&asked).unwrap_err().contains("disk_bytes"));
        asked = palyra_proto::run::v1::Limits {
            network: true,
            ..Default::default()
        };
        assert!(config.bounds(&asked).unwrap_err().contains("allow_network"));
    }
}
