//! [`SystemFile`]: a file outside of its own directory that a bundle owns, such as one in `/etc`.
//!
//! Nobody signs settings and secrets. Invariants: a setting reaches a system file only if its rule bounds it; in a file
//! that grants logins, it can only choose among signed values, and a secret has no place.

use std::collections::BTreeSet;
use std::path::Path;

use serde::{Deserialize, Deserializer, Serialize};

use crate::names::is_system_path;
use crate::template::{self, variables_in};
use crate::{Archive, Config, Manifest, Rules, Syntax, Template, Variable};

/// The word of `validate` that stands for the path of the new file.
pub const CANDIDATE: &str = "{file}";
/// The most system files of one bundle.
const FILES_MAX: usize = 64;
/// The largest system file, in bytes.
const SIZE_MAX: u64 = 1 << 20;
/// The starts of the paths that belong to Palyra, or that a reboot empties.
const RESERVED: [&str; 11] = [
    "/etc/palyra/",
    "/etc/palyra-",
    "/var/lib/palyra",
    "/var/lib/private/",
    "/usr/bin/palyra",
    "/usr/local/bin/palyra",
    "/dev/",
    "/proc/",
    "/run/",
    "/sys/",
    "/var/run/",
];
/// The starts of the paths of the system's accounts.
const ACCOUNT_FILES: [&str; 5] = [
    "/etc/passwd",
    "/etc/shadow",
    "/etc/group",
    "/etc/gshadow",
    "/etc/sudoers",
];
/// Parts of the paths of files that list who may log in.
const LOGIN_NAMES: [&str; 4] = ["authorized_keys", "principals", ".k5login", ".pub"];
/// The starts of the types of public SSH keys.
const KEY_TYPES: [&str; 4] = ["ssh-ed25519", "ssh-rsa", "ecdsa-sha2-", "sk-ssh-"];

/// A `[[file]]` entry, in `bundle.toml` and in the manifest.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SystemFile {
    /// The absolute path on the machine.
    pub path: String,
    /// The file of the bundle that has the contents. A `{{ settings.NAME }}` with `one_of` may choose among several.
    pub source: String,
    /// The owner's name or number. Default: root.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// The group's name or number. Default: the owner's own group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    /// The permissions, in octal. Default: 644, or 600 with secrets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mode: Option<String>,
    /// Makes the source a template with this syntax.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub template: Option<Syntax>,
    /// The credentials that the template may use.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<String>,
    /// A command that must accept the new contents, which it finds at [`CANDIDATE`].
    #[serde(default, skip_serializing_if = "Vec::is_empty", deserialize_with = "words")]
    pub validate: Vec<String>,
    /// The services of the machine that are reloaded or restarted after the file has changed.
    #[serde(default, skip_serializing_if = "Vec::is_empty", deserialize_with = "words")]
    pub reload: Vec<String>,
}

/// Reads a list of words, or one text that has them. Ansible's `%s` means [`CANDIDATE`].
fn words<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "a list of words, or a text without quotes")]
    enum Words {
        List(Vec<String>),
        Text(String),
    }
    let words = match Words::deserialize(from)? {
        Words::List(words) => words,
        Words::Text(text) if text.contains(['"', '\'']) => {
            return Err(serde::de::Error::custom(
                "write a command with quotes as a list of words",
            ));
        }
        Words::Text(text) => text.split_whitespace().map(str::to_owned).collect(),
    };
    let spelt = |word: String| if word == "%s" { CANDIDATE.to_owned() } else { word };
    Ok(words.into_iter().map(spelt).collect())
}

impl SystemFile {
    /// The permission bits. `None` if `mode` is invalid.
    #[must_use]
    pub fn bits(&self) -> Option<u32> {
        let default = if self.secrets.is_empty() { "644" } else { "600" };
        let text = self.mode.as_deref().unwrap_or(default);
        let bits = u32::from_str_radix(text.trim_start_matches("0o"), 8).ok()?;
        (bits <= 0o777).then_some(bits)
    }

    /// The full names of the units in `reload`.
    pub fn units(&self) -> impl Iterator<Item = String> {
        let names = self.reload.iter();
        names.map(|name| format!("{}.service", name.trim_end_matches(".service")))
    }

    /// The path of the bundle's file that has the contents in this configuration.
    #[must_use]
    pub fn source_in(&self, rules: &Rules, config: &Config) -> String {
        let chosen = template::with_settings(&self.source, &|name| config.setting(rules, name));
        chosen.trim_start_matches("./").to_owned()
    }

    /// The paths of all files of the bundle that a configuration can choose.
    pub(crate) fn sources(&self, rules: &Rules) -> Result<Vec<String>, String> {
        let names = BTreeSet::from_iter(template::settings_in(&self.source));
        let Some(name) = names.first() else {
            return Ok(vec![self.source_in(rules, &Config::default())]);
        };
        let choices = rules.0.get(*name).and_then(|rule| rule.one_of.as_ref());
        let choices = choices.filter(|_| names.len() == 1);
        let choices = choices.ok_or("`source` can have one setting, whose rule must be `one_of`")?;
        let chosen = choices.iter().map(|choice| {
            let config = Config {
                settings: [((*name).to_owned(), choice.clone())].into(),
                ..Config::default()
            };
            self.source_in(rules, &config)
        });
        Ok(chosen.collect())
    }

    /// The contents of the file, given those of its source. `secret` returns the value of a credential.
    ///
    /// # Errors
    /// A placeholder cannot be filled. The message never has a value.
    pub fn render(
        &self,
        rules: &Rules,
        config: &Config,
        source: &[u8],
        secret: &dyn Fn(&str) -> Option<String>,
    ) -> Result<Vec<u8>, String> {
        self.fill(rules, source, &|variable| match variable {
            Variable::Setting(name) => config.setting(rules, name),
            Variable::Secret(name) => secret(name),
            _ => None,
        })
    }

    /// Fills the source with the defaults of the settings, and a word for every other value, to find its mistakes.
    pub(crate) fn try_source(&self, manifest: &Manifest, source: &[u8]) -> Result<(), String> {
        let rules = &manifest.settings;
        let text = String::from_utf8_lossy(source);
        let has_placeholder = variables_in(&text).any(|variable| match variable {
            Variable::Setting(name) => rules.0.contains_key(name),
            other => matches!(other, Variable::Secret(_)),
        });
        if self.template.is_none() && has_placeholder {
            return Err(
                "its source has placeholders; add `template`, such as template = \"plain\"".to_owned(),
            );
        }
        let filled = self.fill(rules, source, &|variable| match variable {
            Variable::Setting(name) => Config::default().setting(rules, name).or(Some("1".to_owned())),
            _ => Some("word".to_owned()),
        });
        filled.map(drop)
    }

    fn fill(
        &self,
        rules: &Rules,
        source: &[u8],
        value_of: &dyn Fn(Variable<'_>) -> Option<String>,
    ) -> Result<Vec<u8>, String> {
        let Some(syntax) = self.template else {
            return Ok(source.to_vec());
        };
        let text = palyra_host::text::decode(source).map_err(|error| format!("{}: {error}", self.source))?;
        let text = text.replace("\r\n", "\n");
        for (number, line) in (1..).zip(text.lines()) {
            let grants_login = self.grants_login() || KEY_TYPES.iter().any(|kind| line.contains(kind));
            for variable in variables_in(line) {
                let admitted = self.admit(variable, rules, grants_login);
                admitted.map_err(|why| format!("{}, line {number}: {why}", self.source))?;
            }
        }
        let template = Template {
            file: self.source.clone(),
            syntax,
        };
        template.render(&text, value_of).map(String::into_bytes)
    }

    fn grants_login(&self) -> bool {
        ACCOUNT_FILES.iter().any(|start| self.path.starts_with(start))
            || LOGIN_NAMES.iter().any(|name| self.path.contains(name))
    }

    fn admit(&self, variable: Variable<'_>, rules: &Rules, grants_login: bool) -> Result<(), String> {
        const LOGIN: &str = "is not signed, and could grant a login here; put each choice into a file of the bundle, \
                             and select one as in source = \"keys/{{ settings.NAME }}\"";
        match variable {
            Variable::Setting(name) => match rules.0.get(name) {
                None => Err(format!("[settings] does not declare {name}")),
                Some(rule) if grants_login && rule.one_of.is_none() => {
                    Err(format!("settings.{name} {LOGIN}"))
                }
                Some(rule) if !rule.is_bounded() => Err(format!(
                    "settings.{name} accepts any text; give it `one_of`, a `pattern`, or `min` and `max`"
                )),
                Some(_) => Ok(()),
            },
            Variable::Secret(name) if grants_login => Err(format!("secrets.{name} {LOGIN}")),
            Variable::Secret(name) if self.secrets.iter().any(|own| own == name) => Ok(()),
            Variable::Secret(name) => Err(format!("the file's `secrets` do not list {name}")),
            _ => Err("a system file can have only settings and secrets".to_owned()),
        }
    }

    fn check(&self, manifest: &Manifest) -> Result<(), String> {
        let is_name = |name: &String| {
            is_system_path(&format!("/{name}")) && !name.contains('/') && !name.starts_with('-')
        };
        let mut names = self.owner.iter().chain(&self.group).chain(&self.reload);
        if !is_system_path(&self.path) {
            return Err("`path` must be an absolute path of letters, digits and ._-+@=~".to_owned());
        } else if is_reserved(&self.path) {
            return Err("that path belongs to Palyra, or does not outlast a reboot".to_owned());
        } else if let Some(name) = names.find(|name| !is_name(name)) {
            return Err(format!("{name:?} is not the name of a user, a group or a unit"));
        } else if self.reload.iter().any(|unit| unit.starts_with("palyra")) {
            return Err("`reload` cannot name a unit of Palyra".to_owned());
        }
        let bits = self
            .bits()
            .ok_or("`mode` must be three octal digits, such as \"644\"")?;
        if !self.secrets.is_empty() && self.template.is_none() {
            return Err("`secrets` has no effect without `template`".to_owned());
        } else if !self.secrets.is_empty() && bits & 0o007 != 0 {
            return Err("it has secrets, so the last digit of its `mode` must be 0".to_owned());
        }
        let names_candidate = self.validate.iter().skip(1).any(|word| word.contains(CANDIDATE));
        if !self.validate.is_empty() && !names_candidate {
            return Err(format!(
                "`validate` would check the old file; name the new one as {CANDIDATE}"
            ));
        } else if self
            .validate
            .iter()
            .chain([&self.source])
            .any(|word| word.contains(char::is_control))
        {
            return Err("it has a line break or another control character".to_owned());
        }
        for source in self.sources(&manifest.settings)? {
            manifest
                .archives
                .iter()
                .try_for_each(|archive| check_source(&source, archive))?;
        }
        Ok(())
    }
}

fn is_reserved(path: &str) -> bool {
    let is_own_unit = path.contains("/systemd/") && path.contains("/palyra-");
    is_own_unit
        || path.contains("/.palyra")
        || RESERVED.iter().any(|start| format!("{path}/").starts_with(start))
}

fn check_source(source: &str, archive: &Archive) -> Result<(), String> {
    match archive.files.iter().find(|file| file.path == source) {
        None => Err(format!(
            "the files for {} lack its source {source:?}",
            archive.platform
        )),
        Some(file) if file.size > SIZE_MAX => {
            Err(format!("its source {source:?} has more than {SIZE_MAX} bytes"))
        }
        Some(_) => Ok(()),
    }
}

/// Checks the system files of a bundle.
pub(crate) fn validate(manifest: &Manifest) -> Result<(), String> {
    let all = &manifest.system_files;
    if all.len() > FILES_MAX {
        return Err(format!("a bundle can have {FILES_MAX} [[file]] entries"));
    }
    for (position, file) in all.iter().enumerate() {
        let path = &file.path;
        file.check(manifest)
            .map_err(|why| format!("the file {path:?}: {why}"))?;
        if let Some(other) = all[..position].iter().find(|other| overlaps(path, &other.path)) {
            return Err(format!(
                "the file {path:?} cannot exist beside the file {:?}",
                other.path
            ));
        }
    }
    Ok(())
}

/// Whether two paths cannot both be files.
#[must_use]
pub fn overlaps(first: &str, second: &str) -> bool {
    Path::new(first).starts_with(second) || Path::new(second).starts_with(first)
}
