//! [`Service`]: a program or container of a bundle that systemd keeps running.
//!
//! Invariant: no text of a valid service has a control character. Root writes this text into a unit file, although its
//! signer may not act as root.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::names::is_word;
use crate::saved::Save;
use crate::{Archive, Config, Manifest, Mode, Template, Variable, template};

/// The most services in one bundle.
const SERVICES_MAX: usize = 8;
/// The most templates of one service.
const TEMPLATES_MAX: usize = 4;
/// The most bytes of text in one service.
const TEXT_MAX: usize = 16 << 10;

/// A `[[service]]` entry, in `bundle.toml` and in the manifest.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Service {
    /// The name, which is unique in the bundle.
    pub name: String,
    /// A file of the bundle such as `./serve`, an absolute path, or a name to look up in the usual `PATH`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub program: String,
    /// In place of `program`: the path of a saved container image. The bundle has it as an [`crate::image::Image`].
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub image: String,
    /// The arguments.
    #[serde(default)]
    pub args: Vec<String>,
    /// The environment variables.
    #[serde(default)]
    pub env: BTreeMap<String, String>,
    /// The groups of the machine that the service's user gets. They need signers who may act as root.
    #[serde(default)]
    pub groups: Vec<String>,
    /// The paths that the program never executes, so that `file.put` may write them.
    #[serde(default)]
    pub data_paths: Vec<String>,
    /// The names of the files that the service finds in `$CREDENTIALS_DIRECTORY`. The vault has their values.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<String>,
    /// The services of the bundle that start before this one, and stop after it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub after: Vec<String>,
    /// The services that come `after` this one wait until something listens on this TCP port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready_port: Option<Port>,
    /// The configuration files that the machine fills. `{NAME}` in `args` and `env` becomes the path of one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub templates: Vec<Template>,
    /// Whether the service's output may leave the machine, with a failure and through `logs.read`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub share_logs: bool,
    /// The data that a deployment may save, and how to get a consistent copy of them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub save: Option<Save>,
    /// The limit on memory, such as `256M`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<serde_json::Value>,
    /// The limit on processor time, in cores.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpus: Option<serde_json::Value>,
    /// Replaces the entrypoint of a container's image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub entrypoint: Option<Vec<String>>,
    /// Replaces the user of a container's image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// A further path at which a container sees its state directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<String>,
    /// For paths in a container, the bundle's file or directory, or the `{CREDENTIAL}`, that is mounted there.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub mounts: BTreeMap<String, String>,
    /// The machine's devices that a container gets. The owner must list them for the signers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<String>,
}

/// A TCP port of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(
    untagged,
    expecting = "a port is a number up to 65535, or a setting such as \"{{ settings.port }}\""
)]
pub enum Port {
    /// The port's number.
    Number(u16),
    /// `{{ settings.NAME }}`, or the number as text.
    Text(String),
}

impl Port {
    /// The port's number in this configuration. `None` if its setting has no such value.
    #[must_use]
    pub fn number(&self, manifest: &Manifest, config: &Config) -> Option<u16> {
        let number = match (self, self.setting()) {
            (_, Some(name)) => config.setting(&manifest.settings, name)?.parse().ok()?,
            (Port::Text(text), None) => text.parse().ok()?,
            (Port::Number(number), None) => *number,
        };
        (number != 0).then_some(number)
    }

    fn setting(&self) -> Option<&str> {
        let Port::Text(text) = self else { return None };
        text.strip_prefix("{{")?
            .strip_suffix("}}")?
            .trim()
            .strip_prefix("settings.")
    }

    fn is_valid(&self, manifest: &Manifest) -> bool {
        match self.setting() {
            Some(name) => manifest.settings.0.contains_key(name),
            None => self.number(manifest, &Config::default()).is_some(),
        }
    }
}

impl Service {
    /// The program's path in the bundle; `None` if it is a program of the machine.
    #[must_use]
    pub fn own_program(&self) -> Option<&str> {
        let is_own = self.program.contains('/') && !self.program.starts_with('/');
        is_own.then(|| self.program.trim_start_matches("./"))
    }

    pub(crate) fn needs_format_3(&self) -> bool {
        let is_ordered = !self.after.is_empty() || self.ready_port.is_some();
        let is_limited = self.memory.is_some() || self.cpus.is_some();
        let shares = self.share_logs || self.save.is_some();
        is_ordered || is_limited || shares || self.is_container() || !self.templates.is_empty()
    }

    /// Fills a template with the defaults of the settings, and a word for every other value, to find its mistakes.
    pub(crate) fn try_template(
        &self,
        manifest: &Manifest,
        template: &Template,
        text: &str,
    ) -> Result<(), String> {
        let filled = template.render(text, &|variable| match variable {
            Variable::Setting(name) if !manifest.settings.0.contains_key(name) => None,
            Variable::Setting(name) => Config::default()
                .setting(&manifest.settings, name)
                .or(Some("1".to_owned())),
            Variable::Secret(name) if self.secrets.iter().all(|secret| secret != name) => None,
            _ => Some("word".to_owned()),
        });
        filled.map(drop)
    }

    fn texts(&self) -> impl Iterator<Item = &String> {
        let lists = self
            .args
            .iter()
            .chain(&self.groups)
            .chain(&self.data_paths)
            .chain(&self.after)
            .chain(self.entrypoint.iter().flatten())
            .chain(&self.user)
            .chain(&self.devices)
            .chain(
                self.save
                    .iter()
                    .flat_map(|save| save.paths.iter().chain(&save.command)),
            );
        lists
            .chain(self.env.keys())
            .chain(self.env.values())
            .chain(self.mounts.keys())
            .chain(self.mounts.values())
            .chain([&self.program, &self.image])
    }

    fn validate(&self, manifest: &Manifest) -> Result<(), String> {
        if !is_word(&self.name) || !self.groups.iter().all(|group| is_word(group)) {
            Err("its name and groups must have only a-z 0-9 _ -, and start with a letter".to_owned())
        } else if self.texts().any(|text| text.contains(char::is_control)) {
            Err("it has a line break or another control character; put a script into a file".to_owned())
        } else if self.texts().map(|text| text.len() + 1).sum::<usize>() > TEXT_MAX {
            Err(format!("it has more than {TEXT_MAX} bytes"))
        } else if let Some(name) = self
            .env
            .keys()
            .find(|name| !is_variable(name, self.is_container()))
        {
            Err(format!(
                "{name:?} in `env` is not the name of a variable, or starts with PALYRA_"
            ))
        } else if self
            .ready_port
            .as_ref()
            .is_some_and(|port| !port.is_valid(manifest))
        {
            Err(
                "`ready_port` must be a port, or one of the settings as in \"{{ settings.port }}\""
                    .to_owned(),
            )
        } else {
            if self.is_container() {
                self.validate_container(manifest)?;
            } else {
                self.validate_program(&manifest.archives)?;
            }
            self.validate_limits()?;
            self.validate_save(&manifest.archives)?;
            self.validate_templates(&manifest.archives)
        }
    }

    fn validate_program(&self, archives: &[Archive]) -> Result<(), String> {
        if self.program.is_empty() {
            Err("it needs a `program` or an `image`".to_owned())
        } else if self.program.contains(['$', '\'', '"', '\\']) {
            Err("`program` must be a path without quotes, $ or a backslash".to_owned())
        } else if let Some(path) = self.own_program()
            && let Some(archive) = archives.iter().find(|archive| !has_program(archive, path))
        {
            Err(format!(
                "the files for {} lack the executable file {}",
                archive.platform, self.program
            ))
        } else {
            self.refuse_container_keys()
        }
    }

    fn validate_save(&self, archives: &[Archive]) -> Result<(), String> {
        if let Some(save) = &self.save {
            save.validate(self.is_container())?;
        }
        let checked = self
            .as_save_command()
            .map_or(Ok(()), |command| command.validate_program(archives));
        checked.map_err(|why| format!("`save.command`: {why}"))
    }

    fn validate_templates(&self, archives: &[Archive]) -> Result<(), String> {
        if self.templates.len() > TEMPLATES_MAX {
            return Err(format!("it can have {TEMPLATES_MAX} templates"));
        }
        let mut names: BTreeSet<&str> = self.secrets.iter().map(String::as_str).collect();
        for template in &self.templates {
            let name = template.name();
            let file = &template.file;
            let is_plain = name.starts_with(|first: char| first.is_ascii_alphanumeric())
                && name
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
            if !is_plain {
                return Err(format!(
                    "the name of the template {file:?} must have only letters, digits and ._-"
                ));
            } else if !names.insert(name) {
                return Err(format!(
                    "the template {file:?} has the name of another template, or of a secret"
                ));
            }
            if let Some(text) = self
                .args
                .iter()
                .chain(self.env.values())
                .find(|text| is_wrong_reference(text, template))
            {
                return Err(format!(
                    "{text:?} is not the path of the filled template; write {{{name}}}"
                ));
            }
            for archive in archives {
                let entry = archive.files.iter().find(|entry| entry.path == template.path());
                let entry = entry.ok_or(format!(
                    "the files for {} lack the template {file:?}",
                    archive.platform
                ))?;
                if entry.size > template::SIZE_MAX {
                    return Err(format!(
                        "the template {file:?} has more than {} bytes",
                        template::SIZE_MAX
                    ));
                }
            }
        }
        Ok(())
    }
}

/// Whether an argument names the unfilled template, in which a placeholder would be the password, or misspells it.
fn is_wrong_reference(text: &str, template: &Template) -> bool {
    let right = format!("{{{}}}", template.name());
    text.split(['=', ' ']).any(|word| {
        word.trim_start_matches("./") == template.path()
            || (word != right && word.eq_ignore_ascii_case(&right))
    })
}

/// systemd allows only a shell's names. Many images also read names with dots or dashes.
fn is_variable(name: &str, is_container: bool) -> bool {
    let others: &[u8] = if is_container { b"_.-" } else { b"_" };
    name.starts_with(|first: char| !first.is_ascii_digit())
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || others.contains(&byte))
        && !name.starts_with("PALYRA_")
}

/// Whether `path` is an executable file or a link.
fn has_program(archive: &Archive, path: &str) -> bool {
    archive
        .files
        .iter()
        .any(|file| file.path == path && file.mode == Mode::Executable)
        || archive.links.iter().any(|link| link.path == path)
}

/// Checks the services of a bundle.
pub(crate) fn validate(manifest: &Manifest) -> Result<(), String> {
    let all = &manifest.services;
    let names: BTreeSet<&String> = all.iter().map(|service| &service.name).collect();
    if all.len() > SERVICES_MAX || names.len() < all.len() {
        return Err(format!(
            "a bundle can have {SERVICES_MAX} services, with different names"
        ));
    }
    for service in all {
        let name = &service.name;
        service
            .validate(manifest)
            .map_err(|why| format!("the service {name:?}: {why}"))?;
        if let Some(other) = service.after.iter().find(|other| !names.contains(other)) {
            return Err(format!(
                "the service {name:?}: {other:?} in `after` is not a service of this bundle"
            ));
        }
    }
    for service in all {
        let name = &service.name;
        if service.ready_port.is_some() && all.iter().all(|other| !other.after.contains(name)) {
            return Err(format!(
                "the service {name:?}: `ready_port` has no effect, because no service comes `after` it"
            ));
        }
    }
    check_order(all)
}

/// Refuses a cycle in `after`, which systemd would break by leaving a service out.
fn check_order(all: &[Service]) -> Result<(), String> {
    let mut started = BTreeSet::new();
    for _ in all {
        for service in all {
            if service.after.iter().all(|earlier| started.contains(earlier)) {
                started.insert(&service.name);
            }
        }
    }
    match all.iter().find(|service| !started.contains(&service.name)) {
        Some(service) => Err(format!(
            "the service {:?} could never start, because `after` has a cycle",
            service.name
        )),
        None => Ok(()),
    }
}
