//! [`Choices`]: the table `[machine]` in the owner's list, which says what the machine offers to the cluster.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize};

use crate::Version;
use crate::names::is_word;

/// The owner's choices besides the trusted keys. `palyra-capability` turns them into capabilities.
///
/// ```toml
/// [machine]
/// audience = "shops"
/// units = ["till", "cups"]
/// directories = ["/srv/exchange"]
/// ports = { ssh = 22, printer = "printer.lan:631" }
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Choices {
    /// The group of machines that the file is for. A signed file cannot change it.
    #[serde(deserialize_with = "audience")]
    pub audience: String,
    /// The oldest version of the file that the machine accepts. A new machine has seen no version to compare with.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub oldest_version: Option<Version>,
    /// The systemd units for the standard capabilities.
    #[serde(default)]
    pub units: Vec<String>,
    /// The directories for `file.get` and `file.put`.
    #[serde(default)]
    pub directories: Vec<String>,
    /// The standard capabilities that the machine does not offer.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub without: Vec<String>,
    /// The address of each port, by name.
    #[serde(default, deserialize_with = "addresses")]
    pub ports: BTreeMap<String, String>,
}

impl Choices {
    /// Returns the stored spelling of an audience.
    ///
    /// # Errors
    /// The text is not a name.
    pub fn parse_audience(text: &str) -> Result<String, String> {
        let name = text.trim().to_ascii_lowercase();
        if is_word(&name) {
            return Ok(name);
        }
        Err(format!(
            "{text:?} is not an audience: use letters, digits, '-' and '_', and begin with a letter"
        ))
    }

    /// Checks that a signed file with the choices `new` and this version is meant for a machine that has `present`.
    ///
    /// # Errors
    /// The cause.
    pub fn check_successor(
        present: Option<&Choices>,
        new: Option<&Choices>,
        version: &Version,
    ) -> Result<(), String> {
        let (present, new) = match (present, new) {
            (None, None) => return Ok(()),
            (Some(present), Some(new)) => (present, new),
            (None, Some(new)) => {
                return Err(format!(
                    "the file is for the audience {}, and this machine has none; its owner sets one with \
                     `palyra-agent manage --owner KEY --audience NAME`",
                    new.audience
                ));
            }
            (Some(present), None) => {
                return Err(format!(
                    "the file lacks [machine] with audience = {:?}",
                    present.audience
                ));
            }
        };
        if new.audience != present.audience {
            return Err(format!(
                "the file is for the audience {}, and this machine belongs to {}",
                new.audience, present.audience
            ));
        }
        match &present.oldest_version {
            Some(oldest) if version < oldest => Err(format!(
                "this machine was installed with version {oldest}, and an older file could bring back a withdrawn key"
            )),
            _ => Ok(()),
        }
    }
}

fn audience<'de, D: Deserializer<'de>>(from: D) -> Result<String, D::Error> {
    Choices::parse_audience(&String::deserialize(from)?).map_err(serde::de::Error::custom)
}

/// Accepts a port's number with or without quotes.
fn addresses<'de, D: Deserializer<'de>>(from: D) -> Result<BTreeMap<String, String>, D::Error> {
    let mut all = BTreeMap::new();
    for (name, value) in BTreeMap::<String, toml::Value>::deserialize(from)? {
        let address = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        if all.insert(name.to_lowercase(), address).is_some() {
            return Err(serde::de::Error::custom(format!(
                "the port {name} is listed twice"
            )));
        }
    }
    Ok(all)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::Trust;

    fn choices(lines: &str) -> Option<Choices> {
        Trust::parse(lines).unwrap().choices().cloned()
    }

    #[test]
    fn choices_keep_their_format() {
        let text = include_str!("../../tests/golden/choices.toml");
        let written = toml::Value::try_from(choices(text).unwrap()).unwrap();
        assert_eq!(written, text.parse::<toml::Table>().unwrap()["machine"]);
    }

    #[test]
    fn other_spellings_give_the_same_choices() {
        let plain = choices("[machine]\naudience = \"shops\"\nports = { ssh = \"22\" }\n");
        let saved = choices("\u{feff}[machine]\r\naudience = \"Shops\"\r\n[machine.ports]\r\nSSH = 22\r\n");
        assert_eq!(plain, saved);
        for wrong in ["units = []", "audience = \"a b\"", "audience = \"a\"\nunit = []"] {
            Trust::parse(&format!("[machine]\n{wrong}\n")).unwrap_err();
        }
    }

    #[test]
    fn file_must_name_the_machines_audience_and_must_not_predate_the_machine() {
        let brno = choices("[machine]\naudience = \"brno\"\noldest_version = \"5\"\n");
        let oslo = choices("[machine]\naudience = \"oslo\"\n");
        let accepts = |present: &Option<Choices>, new: &Option<Choices>, version: &str| {
            Choices::check_successor(present.as_ref(), new.as_ref(), &version.parse().unwrap()).is_ok()
        };
        assert!(accepts(&brno, &brno, "5") && accepts(&oslo, &oslo, "1") && accepts(&None, &None, "1"));
        assert!(!accepts(&brno, &brno, "4.9"));
        assert!(!accepts(&brno, &oslo, "6"));
        assert!(!accepts(&brno, &None, "6"));
        assert!(!accepts(&None, &oslo, "6"));
    }
}
