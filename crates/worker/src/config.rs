//! [`Config`]: the worker's configuration, from `[worker]` in `node.toml` or from a separate file.
//!
//! Invariants: every setting is validated on reading, and errors name it; relative paths start at the file's directory;
//! defaults are the safer choice.

mod limits;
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

pub use limits::{Defaults, Overrides};
pub use tool::{Builtin, GRACE_MAX_S, Tool};

const MIB: u64 = 1 << 20;
/// The maximum number of tools on one worker.
const TOOLS_MAX: usize = 64;
/// The sandbox features that the `require` setting may list.
pub const PARTS: [&str; 15] = [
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
    "seccomp",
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

fn one() -> u32 {
    1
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
    /// The configured version of the WIT ABI. The attested one is [`crate::tools::Measured::wit_abi`].
    pub wit_abi: Option<String>,
    /// The program `palyra-wasm`. Default: the one beside this program, or else on `PATH`.
    pub wasm_runner: Option<PathBuf>,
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
        self.limits.check().map_err(bad)?;
        let at = |path: &mut PathBuf| *path = dir.join(&*path);
        self.image.root.iter_mut().for_each(at);
        self.wasm_runner.iter_mut().for_each(at);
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
        self.tools.iter().try_for_each(|tool| self.check_tool(tool))?;
        self.tools.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(self)
    }

    /// The file of the key that signs the worker's statements, if it has one.
    #[must_use]
    pub fn key_file(&self) -> Option<PathBuf> {
        self.provider.as_ref().map(|it| it.key.clone())
    }

    /// The programs and files that the tools run from, including the Wasm runner.
    #[must_use]
    pub fn code_files(&self) -> Vec<PathBuf> {
        let mut all = Vec::from_iter(self.wasm_runner.clone());
        for tool in &self.tools {
            let program = tool.command.first().filter(|word| Path::new(word).is_absolute());
            let own = tool.command.iter().filter(|word| word.starts_with("./"));
            let code = program
                .into_iter()
                .chain(own)
                .chain(&tool.files)
                .chain(&tool.wasm);
            all.extend(code.map(|path| tool.dir.join(path)));
        }
        all
    }

    /// The tools' commands and files, and the root of their image.
    #[must_use]
    pub fn mentions(&self) -> Vec<String> {
        let paths = self.code_files().into_iter().chain(self.image.root.clone());
        let commands = self.tools.iter().flat_map(|tool| tool.command.clone());
        commands.chain(paths.map(|it| it.display().to_string())).collect()
    }

    /// Returns this configuration with the `[[tools]]` of an installed bundle, whose files are in `dir`.
    ///
    /// Errors: a tool is invalid, cannot start on this worker, or has the name of another tool.
    pub fn with_tools(&self, toml: &str, dir: &Path) -> Result<Self> {
        #[derive(Deserialize)]
        struct Declared {
            tools: Vec<Tool>,
        }
        let declared: Declared = toml::from_str(toml).map_err(|error| bad(error.message().to_owned()))?;
        let mut all = Self {
            tools: declared.tools,
            ..self.clone()
        };
        all.tools.iter_mut().try_for_each(|tool| tool.check(dir))?;
        all.tools.iter().try_for_each(|tool| self.check_tool(tool))?;
        crate::tools::check_programs(&all)?;
        all.tools.extend_from_slice(&self.tools);
        all.tools.sort_by(|a, b| a.name.cmp(&b.name));
        if let Some(pair) = all.tools.windows(2).find(|pair| pair[0].name == pair[1].name) {
            return Err(bad(format!("this worker has a tool {} already", pair[0].name)));
        }
        if all.tools.len() > TOOLS_MAX {
            return Err(bad(format!("a worker can have at most {TOOLS_MAX} tools")));
        }
        Ok(all)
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

    /// Checks a tool against the worker's other settings.
    fn check_tool(&self, tool: &Tool) -> Result<()> {
        let name = &tool.name;
        let limits = self.limits_of(tool).check();
        limits.map_err(|why| bad(format!("the tool {name}: {why}")))?;
        if tool.builtin.is_some() && !self.egress.is_on() {
            return Err(bad(format!(
                "the tool {name} reaches the network only through an egress proxy, so the worker needs egress = true"
            )));
        }
        if !tool.seccomp && self.require.iter().any(|part| part == "seccomp") {
            return Err(bad(format!(
                "the tool {name} has seccomp = false, but require names \"seccomp\""
            )));
        }
        Ok(())
    }

    /// The resource limits of a lease that runs `tool`.
    #[must_use]
    pub fn limits_of(&self, tool: &Tool) -> Defaults {
        tool.limits.over(match tool.builtin {
            Some(Builtin::Browser) => self.limits.for_browser(),
            _ => self.limits,
        })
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
    pub(crate) fn spec(
        &self,
        tool: &Tool,
        lease_id: &str,
        argv: Vec<Arg>,
        bounds: Bounds,
        slot: u32,
    ) -> Spec {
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
            read: crate::builtin::browser::program::readable(self, tool),
            bounds,
            cgroup_procs: Vec::new(),
            cgroups: Vec::new(),
            uid: self.uid(slot),
            require: self.require.clone(),
            egress: None,
            port_dir: None,
            trial: false,
            without: (!tool.seccomp)
                .then(|| "seccomp".to_owned())
                .into_iter()
                .collect(),
        }
    }

    /// Resolves the limits that a run requests. A value of 0 selects the default.
    ///
    /// Errors: the run requests more than the worker allows.
    pub fn bounds(
        &self,
        tool: &Tool,
        asked: &palyra_proto::run::v1::Limits,
    ) -> std::result::Result<Bounds, String> {
        let own = self.limits_of(tool);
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
            (format!("{GOOD}port = 0\n"), "port = 0"),
            (format!("{GOOD}port = 80\n"), "port = 80"),
            (format!("{GOOD}port = 3128\n"), "port = 3128"),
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
    fn builtin_tool_has_defaults_that_its_entry_can_override() {
        let text = "egress = true\nlimits = { processes = 2000, disk_mib = 7 }\n[[tools]]\nbuiltin = \"browser\"\n\
                    [[tools]]\nbuiltin = \"http.fetch\"\nname = \"get\"\ntimeout_s = 9\nlimits = { memory_mib = 64 }\n";
        let config = parse(text).unwrap();
        let summary = |name: &str| {
            let tool = config.tool(name).unwrap();
            let bounds = config.bounds(tool, &Default::default()).unwrap();
            let limits = (
                bounds.memory_bytes / MIB,
                bounds.processes,
                bounds.disk_bytes / MIB,
            );
            (tool.authority.as_str(), tool.port, tool.timeout_s, limits)
        };
        assert_eq!(
            summary("browser"),
            ("palyra", Some(9222), 604_800, (2048, 2000, 7))
        );
        assert_eq!(summary("get"), ("palyra", None, 9, (64, 2000, 7)));
        for (text, named) in [
            (text.replace("egress = true", ""), "needs egress = true"),
            (format!("{text}command = [\"/bin/sh\"]"), "cannot set command"),
            (format!("{text}port = 80"), "cannot set port"),
            (text.replace("= 64", "= 1"), "the tool get: limits: memory_mib"),
            (
                format!("require = [\"seccomp\"]\n{text}seccomp = false"),
                "seccomp = false",
            ),
        ] {
            assert!(parse(&text).unwrap_err().message.contains(named), "{text}");
        }
    }

    #[test]
    fn run_cannot_request_more_resources_than_the_worker_allows() {
        let config = parse(GOOD).unwrap();
        let tool = &config.tools[0];
        let mut asked = palyra_proto::run::v1::Limits::default();
        assert_eq!(config.bounds(tool, &asked).unwrap().memory_bytes, 512 * MIB);
        asked.processes = 7;
        assert_eq!(config.bounds(tool, &asked).unwrap().processes, 7);
        asked.disk_bytes = 2048 * MIB;
        assert!(config.bounds(tool, &asked).unwrap_err().contains("disk_bytes"));
        asked = palyra_proto::run::v1::Limits {
            network: true,
            ..Default::default()
        };
        assert!(config.bounds(tool, &asked).unwrap_err().contains("allow_network"));
    }
}
