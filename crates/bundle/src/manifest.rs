//! [`Manifest`]: the signed description of one version of a bundle.
//!
//! Invariants: a parsed manifest has a valid name, safe paths and links, and sizes within the limits; unknown and
//! repeated keys are refused, so a machine never ignores something that the author signed.

use serde::{Deserialize, Serialize};

use crate::names::{ANY, check_name, check_paths, is_word};
use crate::{
    AGENT, Error, KEYS, Result, Rules, Service, SystemFile, Trial, Version, code, links, service, system_file,
};

/// The format number of a bundle that every release reads.
pub const FORMAT: u32 = 1;
/// The format number of a bundle with links, build metadata, a trial, services or settings. Earlier releases
/// refuse it.
const FORMAT_2: u32 = 2;
/// The format number of a bundle with containers, system files, templates, limits, an order of services, shared logs,
/// a copy of its data or a trial that dials the cluster.
const FORMAT_3: u32 = 3;
/// The largest manifest, in bytes.
pub const MANIFEST_MAX: usize = 4 << 20;
/// The most files and links in one archive.
pub const FILES_MAX: usize = 10_000;
/// The most bytes in the files of one archive.
pub const UNPACKED_MAX: u64 = 4 << 30;
/// The most archives in a bundle.
pub(crate) const ARCHIVES_MAX: usize = 16;
/// The longest description, in bytes.
const DESCRIPTION_MAX: usize = 256;
/// The longest text of capabilities or tools, in bytes. It equals the agent's limit for a capability file.
const DECLARATIONS_MAX: usize = 256 << 10;

/// The contents of `manifest.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Manifest {
    /// The lowest format that can describe this bundle: from [`FORMAT`] to 3.
    pub format: u32,
    /// The bundle's name; see [`check_name`].
    pub name: String,
    /// The bundle's version.
    pub version: Version,
    /// One line for people. May be empty.
    pub description: String,
    /// The text of a capability file, with `[[capability]]`, `[[mcp]]` and `[[check]]` entries. May be empty.
    pub capabilities: String,
    /// The `[[tools]]` entries for a worker, as TOML. May be empty.
    pub tools: String,
    /// The test that the version must pass before a machine keeps it. A bundle with services or system files has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trial: Option<Trial>,
    /// The programs that systemd keeps running.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub services: Vec<Service>,
    /// The files that the bundle owns outside of its directory.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub system_files: Vec<SystemFile>,
    /// The settings that a deployment may give.
    #[serde(default, skip_serializing_if = "Rules::is_empty")]
    pub settings: Rules,
    /// One archive for each platform, sorted by platform.
    pub archives: Vec<Archive>,
}

/// The files for one platform.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Archive {
    /// `any`, a system such as `linux`, or a system and an architecture such as `linux-x86_64`.
    pub platform: String,
    /// Whether the tar archive is compressed with gzip.
    pub gzip: bool,
    /// The SHA-256 digest of the archive as stored, in lower-case hex.
    pub digest: String,
    /// The size of the archive as stored, in bytes.
    pub size: u64,
    /// The files in the archive.
    pub files: Vec<FileEntry>,
    /// The symbolic links. They are only in the manifest, and the tar archive has no entries for them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub links: Vec<Link>,
}

/// A symbolic link to a file or directory of the same archive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Link {
    /// The path inside the bundle, with `/` as the separator.
    pub path: String,
    /// The target, relative to the link's directory.
    pub target: String,
}

/// One regular file of an archive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FileEntry {
    /// The path inside the bundle, with `/` as the separator.
    pub path: String,
    /// The size in bytes.
    pub size: u64,
    /// The SHA-256 digest in lower-case hex.
    pub digest: String,
    /// The permissions.
    pub mode: Mode,
}

/// The permissions of a file. No others can be expressed, so there are no set-id bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mode {
    /// `rw-r--r--`
    #[serde(rename = "644")]
    Plain,
    /// `rwxr-xr-x`
    #[serde(rename = "755")]
    Executable,
}

impl Mode {
    /// The Unix permission bits.
    #[must_use]
    pub fn bits(self) -> u32 {
        match self {
            Mode::Plain => 0o644,
            Mode::Executable => 0o755,
        }
    }
}

impl Archive {
    /// The archive's name in a bundle file, such as `linux-x86_64.tar.gz`.
    #[must_use]
    pub fn file_name(&self) -> String {
        format!("{}.tar{}", self.platform, if self.gzip { ".gz" } else { "" })
    }

    /// The paths of the files and links.
    pub fn paths(&self) -> impl Iterator<Item = &str> {
        let files = self.files.iter().map(|file| file.path.as_str());
        files.chain(self.links.iter().map(|link| link.path.as_str()))
    }

    /// The paths of the directories, each after its parent. The first is the root, `""`.
    pub fn directories(&self) -> impl Iterator<Item = &str> {
        links::directories(self).into_iter()
    }

    /// The total size of the files, in bytes.
    #[must_use]
    pub fn unpacked_size(&self) -> u64 {
        self.files
            .iter()
            .fold(0, |sum, file| sum.saturating_add(file.size))
    }
}

impl Manifest {
    /// Parses and validates a manifest.
    ///
    /// # Errors
    /// [`code::UNSAFE`] for an unsafe path or link, otherwise [`code::MALFORMED`].
    pub fn parse(bytes: &[u8]) -> Result<Manifest> {
        /// Read first, because another format may have other keys.
        #[derive(Deserialize)]
        struct Numbered {
            format: u32,
        }
        if bytes.len() > MANIFEST_MAX {
            return Err(malformed(&format!("it is larger than {MANIFEST_MAX} bytes")));
        }
        // The parser's message may quote a key.
        let json = |error: serde_json::Error| malformed(&error.to_string().replace(char::is_control, "?"));
        let Numbered { format } = serde_json::from_slice(bytes).map_err(json)?;
        if !(FORMAT..=FORMAT_3).contains(&format) {
            return Err(Error {
                next: "upgrade Palyra on this machine, or pack the bundle with its release".to_owned(),
                ..malformed(&format!(
                    "it has format {format}, and this release reads {FORMAT} to {FORMAT_3}"
                ))
            });
        }
        let manifest: Manifest = serde_json::from_slice(bytes).map_err(json)?;
        manifest.check().map_err(|why| malformed(&why))?;
        for archive in &manifest.archives {
            let refuse = |why: String| Error::new(code::UNSAFE, why).at(manifest.id());
            check_paths(&mut archive.paths()).map_err(refuse)?;
            if let Some(link) = links::refused(archive).first() {
                return Err(refuse(format!("the link {}", palyra_host::text::shorten(link))));
            }
        }
        Ok(manifest)
    }

    /// The first release whose agents can install this bundle. `None` if every agent with bundles can.
    #[must_use]
    pub fn oldest_agent(&self) -> Option<&'static str> {
        // Agents reject the keys of a capability or check that they do not know.
        let has_probe = self.has_entry(|entry| entry.get("http").or(entry.get("tcp")).is_some());
        if self.lowest_format() == FORMAT_3 || has_probe {
            return Some("0.5.0");
        }
        let is_newer = |entry: &toml::Value| {
            ["data_paths", "output", "params", "interruptible"]
                .iter()
                .any(|key| entry.get(key).is_some())
        };
        let has_newer_key = self.has_entry(is_newer) || self.needs_root() || !self.check_names().is_empty();
        (self.lowest_format() == FORMAT_2 || has_newer_key).then_some("0.4.0")
    }

    /// Whether a failed trial of this version puts the services' data back.
    #[must_use]
    pub fn restores_data(&self) -> bool {
        self.trial.as_ref().is_some_and(|trial| trial.restore_data)
    }

    /// Whether a trial of this version needs a new connection to the cluster.
    #[must_use]
    pub fn reaches_cluster(&self) -> bool {
        self.trial.as_ref().is_some_and(|trial| trial.reaches_cluster)
    }

    /// Whether the machine's root runner needs its own copy of the bundle.
    #[must_use]
    pub fn needs_runner(&self) -> bool {
        self.name == AGENT || !self.services.is_empty() || self.needs_root()
    }

    /// Whether the bundle needs signers who may act as root.
    #[must_use]
    pub fn needs_root(&self) -> bool {
        self.runs_as_root() || !self.system_files.is_empty()
    }

    /// Whether the bundle needs more of root than its system files.
    pub(crate) fn runs_as_root(&self) -> bool {
        let is_standard = |name: &str| {
            ["service.", "logs.", "packages.", "machine."]
                .iter()
                .any(|it| name.starts_with(it))
        };
        let asks = |it: &toml::Value| {
            it.get("user").is_some()
                || it
                    .get("builtin")
                    .and_then(toml::Value::as_str)
                    .is_some_and(is_standard)
        };
        self.name == KEYS || self.has_entry(asks) || self.services.iter().any(|it| !it.groups.is_empty())
    }

    fn has_entry(&self, is_wanted: impl Fn(&toml::Value) -> bool) -> bool {
        let tables: toml::Table = toml::from_str(&self.capabilities).unwrap_or_default();
        tables
            .values()
            .filter_map(toml::Value::as_array)
            .flatten()
            .any(is_wanted)
    }

    pub(crate) fn lowest_format(&self) -> u32 {
        let has_links = self.archives.iter().any(|archive| !archive.links.is_empty());
        let has_newer_trial = self.restores_data() || self.reaches_cluster();
        if has_newer_trial
            || !self.system_files.is_empty()
            || self.services.iter().any(Service::needs_format_3)
        {
            FORMAT_3
        } else if has_links || self.version.has_build() || self.trial.is_some() || !self.settings.is_empty() {
            FORMAT_2
        } else {
            FORMAT
        }
    }

    /// Returns the bytes to sign. Equal manifests give equal bytes.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = serde_json::to_vec_pretty(self).expect("a manifest has only string keys");
        bytes.push(b'\n');
        bytes
    }

    /// `NAME@VERSION`.
    #[must_use]
    pub fn id(&self) -> String {
        format!("{}@{}", self.name, self.version)
    }

    /// The platforms that have an archive.
    #[must_use]
    pub fn platforms(&self) -> Vec<&str> {
        self.archives
            .iter()
            .map(|archive| archive.platform.as_str())
            .collect()
    }

    /// Returns the archive for a machine: that of its `platform`, or else that of its system, or else `any`.
    ///
    /// # Errors
    /// [`code::PLATFORM`] if there is none, or if it has links and the machine runs Windows.
    pub fn archive_for(&self, platform: &str) -> Result<&Archive> {
        let system = platform.split('-').next().unwrap_or_default();
        let find = |wanted: &str| self.archives.iter().find(|archive| archive.platform == wanted);
        let found = [platform, system, ANY].into_iter().find_map(find);
        if system == "windows" && found.is_some_and(|archive| !archive.links.is_empty()) {
            let why = format!(
                "{} has symbolic links, and no files without them for Windows",
                self.id()
            );
            return Err(Error::new(code::PLATFORM, why));
        }
        found.ok_or_else(|| {
            let (id, offered) = (self.id(), self.platforms().join(", "));
            Error::new(
                code::PLATFORM,
                format!("{id} has no files for {platform}, only for {offered}"),
            )
        })
    }

    /// The names of the declared capabilities, for display. An MCP server appears as `NAME.*`.
    #[must_use]
    pub fn capability_names(&self) -> Vec<String> {
        let servers = names(&self.capabilities, "mcp")
            .into_iter()
            .map(|name| name + ".*");
        names(&self.capabilities, "capability")
            .into_iter()
            .chain(servers)
            .collect()
    }

    /// The names of the declared health checks.
    #[must_use]
    pub fn check_names(&self) -> Vec<String> {
        names(&self.capabilities, "check")
    }

    /// The names of the declared tools, for display.
    #[must_use]
    pub fn tool_names(&self) -> Vec<String> {
        names(&self.tools, "tools")
    }

    /// Checks everything except the paths and links.
    pub(crate) fn check(&self) -> std::result::Result<(), String> {
        check_name(&self.name)?;
        if self.format != self.lowest_format() {
            return Err(format!("its contents need format {}", self.lowest_format()));
        }
        // The launcher reads the agent's versions, and an upgrade does not replace it.
        if self.name == AGENT && self.version.has_build() {
            return Err(format!("a version of {AGENT} cannot have build metadata"));
        }
        service::validate(self)?;
        self.check_credentials()?;
        self.settings.validate()?;
        system_file::validate(self)?;
        if !self.settings.is_empty() && [AGENT, KEYS].contains(&self.name.as_str()) {
            return Err(format!("{} cannot have [settings]", self.name));
        }
        match &self.trial {
            Some(_) if [AGENT, KEYS].contains(&self.name.as_str()) => {
                return Err(format!(
                    "{} can have neither [trial] nor services nor [[file]] entries",
                    self.name
                ));
            }
            Some(trial) => trial.validate(self)?,
            None if self.services.is_empty() && self.system_files.is_empty() => {}
            None => return Err("a bundle with services or system files needs a trial".to_owned()),
        }
        if self.description.len() > DESCRIPTION_MAX || self.description.contains(char::is_control) {
            return Err(format!(
                "`description` must be one line of at most {DESCRIPTION_MAX} bytes"
            ));
        }
        if self.capabilities.len().max(self.tools.len()) > DECLARATIONS_MAX {
            return Err(format!(
                "the capabilities or tools take more than {DECLARATIONS_MAX} bytes"
            ));
        }
        let platforms = self.platforms();
        if !(1..=ARCHIVES_MAX).contains(&platforms.len()) || !platforms.is_sorted_by(|a, b| a < b) {
            return Err(format!(
                "there must be 1 to {ARCHIVES_MAX} distinct platforms, in order"
            ));
        }
        let is_digest = |text: &str| {
            text.len() == 64 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
        };
        for archive in &self.archives {
            let platform = &archive.platform;
            if !is_word(platform) {
                return Err(format!("{platform:?} is not a platform"));
            }
            // Headers, padding and gzip's framing stay far below this allowance.
            let stored_max = UNPACKED_MAX + (64 << 20);
            if archive.paths().count() > FILES_MAX
                || archive.unpacked_size() > UNPACKED_MAX
                || archive.size > stored_max
            {
                return Err(format!(
                    "the platform {platform} has more than {FILES_MAX} files or more than 4 GiB"
                ));
            }
            if !is_digest(&archive.digest) || !archive.files.iter().all(|file| is_digest(&file.digest)) {
                return Err(format!(
                    "a digest for {platform} is not 64 lower-case hex characters"
                ));
            }
        }
        Ok(())
    }
}

fn malformed(why: &str) -> Error {
    let why = palyra_host::text::shorten(why);
    Error::new(code::MALFORMED, format!("the manifest is invalid: {why}"))
}

/// Returns the names in the array of tables `key`, with control characters escaped.
fn names(text: &str, key: &str) -> Vec<String> {
    let table: toml::Table = toml::from_str(text).unwrap_or_default();
    let entries = table
        .get(key)
        .and_then(toml::Value::as_array)
        .into_iter()
        .flatten();
    let names = entries.filter_map(|entry| entry.get("name").or_else(|| entry.get("builtin"))?.as_str());
    names.map(|name| name.escape_debug().to_string()).collect()
}
