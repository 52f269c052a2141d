//! The [`Config`] that a deployment gives a bundle on one machine.
//!
//! Nobody signs a configuration. Invariant: it has only the settings and credentials that the signed manifest declares,
//! and every setting passes its [`Rule`].

use std::collections::{BTreeMap, BTreeSet};

use palyra_types::limits::deployments::{CREDENTIALS, RULES_BYTES};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::names::is_word;
use crate::{Manifest, Rule, is_value_name};

/// The rules of a bundle's settings, by name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rules(pub BTreeMap<String, Rule>);

impl Rules {
    /// Whether the bundle has no settings.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The rules as JSON; empty if there are none.
    #[must_use]
    pub fn encode(&self) -> String {
        serde_json::to_string(self)
            .ok()
            .filter(|_| !self.is_empty())
            .unwrap_or_default()
    }

    /// Reads the result of [`Rules::encode`].
    #[must_use]
    pub fn decode(text: &str) -> Rules {
        serde_json::from_str(text).unwrap_or_default()
    }

    pub(crate) fn validate(&self) -> Result<(), String> {
        if self.encode().len() > RULES_BYTES {
            return Err(format!("[settings] has more than {RULES_BYTES} bytes"));
        }
        self.0.iter().try_for_each(|(name, rule)| match rule.schema() {
            _ if !is_value_name(name) => Err(format!(
                "{name:?} is not a setting's name: use letters, digits, _ and -"
            )),
            Err(why) if why.starts_with("needs") => Err(format!("settings.{name} {why}; or only a `type`")),
            checked => checked.map(drop).map_err(|why| format!("settings.{name} {why}")),
        })
    }

    /// Checks one setting, and returns it in its type.
    ///
    /// # Errors
    /// The setting is not declared, or breaks its rule.
    pub fn accept(&self, name: &str, value: &Value) -> Result<Value, String> {
        let Some(rule) = self.0.get(name) else {
            let known = Vec::from_iter(self.0.keys().map(String::as_str)).join(", ");
            let known = if known.is_empty() { "none" } else { &known };
            return Err(format!("there is no setting {name:?}; the settings are: {known}"));
        };
        rule.accept(value)
            .map_err(|why| format!("the setting {name} {why}"))
    }

    /// The first setting that has neither a default nor a value in `given`.
    #[must_use]
    pub fn missing(&self, given: &BTreeMap<String, String>) -> Option<&str> {
        let is_missing =
            |(name, rule): &(&String, &Rule)| rule.default.is_none() && !given.contains_key(*name);
        self.0.iter().find(is_missing).map(|(name, _)| name.as_str())
    }
}

/// The settings and secrets of one bundle on one machine. It has no secret's value.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Config {
    /// The settings that were given, as text.
    pub settings: BTreeMap<String, String>,
    /// The [`source`] of each credential.
    pub secrets: BTreeMap<String, String>,
}

/// A configuration on its way to a machine. It has no `Debug`, so that no log can show it.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Delivery {
    /// The configuration.
    pub config: Config,
    /// The values of its secrets, by source.
    pub values: BTreeMap<String, String>,
    /// Why the cluster has no configuration for the machine; empty if it has one.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub problem: String,
}

/// The name of one version of a secret on a machine. `set_at` is the time at which the version was set.
#[must_use]
pub fn source(name: &str, serial: u64, set_at: u64) -> String {
    format!("{name}@{serial}.{set_at}")
}

/// The time in a [`source`].
#[must_use]
pub fn set_at(source: &str) -> Option<u64> {
    source.rsplit_once('.')?.1.parse().ok()
}

/// The name and the serial in a [`source`]. `None` if the text is not one, and so cannot name a file either.
#[must_use]
pub fn secret_of(source: &str) -> Option<(&str, u64)> {
    let (name, numbers) = source.split_once('@')?;
    let (serial, version) = numbers.split_once('.')?;
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    let is_valid = source.len() < 128 && name.bytes().all(is_plain) && version.parse::<u64>().is_ok();
    is_valid.then_some(name).zip(serial.parse().ok())
}

impl Config {
    /// Whether it has neither settings nor secrets.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Config::default()
    }

    /// A short digest, by which the cluster and a machine compare configurations. Empty for an empty one.
    #[must_use]
    pub fn digest(&self) -> String {
        let bytes = serde_json::to_vec(self).ok().filter(|_| !self.is_empty());
        bytes
            .map(|bytes| crate::digest(&bytes)[..20].to_owned())
            .unwrap_or_default()
    }

    /// The part that another version declares too. An installation without a deployment carries that over.
    pub(crate) fn declared_by(mut self, manifest: &Manifest) -> Config {
        self.settings
            .retain(|name, _| manifest.settings.0.contains_key(name));
        self.secrets
            .retain(|name, _| manifest.credentials().contains(name));
        self
    }

    /// The value of a setting as text: the given one, or else its default.
    #[must_use]
    pub fn setting(&self, rules: &Rules, name: &str) -> Option<String> {
        let rule = rules.0.get(name)?;
        let given = self.settings.get(name).map(|text| Value::from(text.as_str()));
        match rule.accept(given.as_ref().or(rule.default.as_ref())?).ok()? {
            Value::String(text) => Some(text),
            other => Some(other.to_string()),
        }
    }

    /// Checks the configuration, and returns the text of the settings file: every setting, in its type.
    pub(crate) fn render(&self, manifest: &Manifest) -> Result<String, String> {
        let rules = &manifest.settings;
        let declared = manifest.credentials();
        let is_foreign =
            |(name, source): &(&String, &String)| !declared.contains(*name) || secret_of(source).is_none();
        if let Some((name, _)) = self.secrets.iter().find(is_foreign) {
            return Err(format!("no service uses the secret {name:?}"));
        } else if let Some(name) = rules.missing(&self.settings) {
            return Err(format!("the setting {name} has no value"));
        }
        let defaults = rules
            .0
            .iter()
            .filter_map(|(name, rule)| Some((name, rule.default.clone()?)));
        let given = self
            .settings
            .iter()
            .map(|(name, text)| (name, text.as_str().into()));
        let mut values = BTreeMap::new();
        for (name, value) in defaults.chain(given) {
            values.insert(name, rules.accept(name, &value)?);
        }
        Ok(serde_json::to_string_pretty(&values).unwrap_or_default() + "\n")
    }
}

impl Manifest {
    /// The names of the credentials that the services and system files use.
    #[must_use]
    pub fn credentials(&self) -> BTreeSet<String> {
        let of_services = self.services.iter().flat_map(|service| &service.secrets);
        let of_files = self.system_files.iter().flat_map(|file| &file.secrets);
        of_services.chain(of_files).cloned().collect()
    }

    pub(crate) fn check_credentials(&self) -> Result<(), String> {
        let all = self.credentials();
        if all.len() <= CREDENTIALS && all.iter().all(|name| is_word(name)) {
            return Ok(());
        }
        Err(format!(
            "a bundle can have {CREDENTIALS} `secrets`, with names of a-z 0-9 _ -"
        ))
    }
}
