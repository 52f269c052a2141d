//! Configuration overrides from the environment: `PALYRAD_LIMITS_SESSIONS` overrides `limits.sessions`.
//!
//! [`Environment`] gets sections, keys and types from the deserializer of [`Config`], so a new key needs no change
//! here.

use std::collections::BTreeMap;
use std::ffi::OsString;

use toml::{Table, Value};

use super::{Config, ConfigError, explain};

const PREFIX: &str = "PALYRAD_";

/// The configuration values set by environment variables.
#[derive(Debug, Default)]
pub(crate) struct Environment {
    /// Values by section and key.
    values: BTreeMap<(String, String), Value>,
    /// `PALYRAD_` variables that match no section. They may belong to a wrapper script.
    pub(crate) ignored: Vec<String>,
}

impl Environment {
    /// Reads the variables of this process.
    pub(crate) fn of_process() -> Result<Environment, ConfigError> {
        Environment::read(std::env::vars_os())
    }

    fn read(variables: impl Iterator<Item = (OsString, OsString)>) -> Result<Environment, ConfigError> {
        let mut environment = Environment::default();
        for (name, raw) in variables {
            let (name, text) = (name.to_string_lossy(), raw.to_string_lossy());
            let Some(rest) = name.strip_prefix(PREFIX).map(str::to_ascii_lowercase) else {
                continue;
            };
            let text = text.trim();
            if text.is_empty() || rest == "config" || is_service_link(&rest, text) {
                continue;
            }
            let mut splits = rest
                .rmatch_indices('_')
                .map(|(at, _)| (&rest[..at], &rest[at + 1..]));
            let Some((section, key)) = splits.find(|(section, _)| accepts(section, Table::new()).is_ok())
            else {
                environment.ignored.push(name.into_owned());
                continue;
            };
            let refuse =
                |cause: &str| ConfigError(format!("{name}: {section}.{key}: {}", explain::problem(cause)));
            raw.to_str().ok_or_else(|| refuse("the value is not UTF-8"))?;
            let value = typed(section, key, text).map_err(|cause| refuse(&cause))?;
            environment
                .values
                .insert((section.to_owned(), key.to_owned()), value);
        }
        Ok(environment)
    }

    /// Returns each overridden key in dotted form, with the name of its variable.
    pub(crate) fn keys(&self) -> impl Iterator<Item = (String, String)> {
        self.values.keys().map(|(section, key)| {
            (
                format!("{section}.{key}"),
                format!("{PREFIX}{section}_{key}").to_ascii_uppercase(),
            )
        })
    }

    /// Deserializes a configuration file's text with these overrides applied.
    pub(super) fn over(&self, text: &str) -> Result<Config, toml::de::Error> {
        let mut file: Table = text.parse()?;
        for ((section, key), value) in &self.values {
            if let Value::Table(section) = file.entry(section).or_insert_with(|| Table::new().into()) {
                section.insert(key.clone(), value.clone());
            }
        }
        // The variables are already validated, so the error is in the file. Parse it alone to get a line number.
        file.try_into()
            .map_err(|error| toml::from_str::<Config>(text).err().unwrap_or(error))
    }
}

/// Returns whether Kubernetes injected the variable for a Service named, for example, `palyrad` or `palyrad-http`.
fn is_service_link(name: &str, value: &str) -> bool {
    let words: Vec<&str> = name.split('_').collect();
    let marks = |pair: &[&str]| match pair {
        ["service", "host" | "port"] => true,
        ["port", number] => number.parse::<u16>().is_ok(),
        _ => false,
    };
    words.windows(2).any(marks) || (words.last() == Some(&"port") && value.contains("://"))
}

/// Parses the text as the key's type. A string is tried first, so that a numeric client id stays a string.
fn typed(section: &str, key: &str, text: &str) -> Result<Value, String> {
    let offer =
        |value: Value| accepts(section, Table::from_iter([(key.to_owned(), value.clone())])).map(|()| value);
    let cause = match offer(text.into()) {
        Err(cause) if cause.starts_with("invalid type") => cause,
        settled => return settled,
    };
    if cause.ends_with("a sequence") && !text.starts_with('[') {
        let items: Vec<&str> = text
            .split(',')
            .map(str::trim)
            .filter(|item| !item.is_empty())
            .collect();
        return offer(items.into());
    }
    let literal = text
        .parse::<Value>()
        .or_else(|_| text.to_ascii_lowercase().parse());
    offer(literal.map_err(|_| cause)?)
}

/// Checks that [`Config`] accepts this section. Missing fields are allowed; serde reports any other error first.
fn accepts(name: &str, section: Table) -> Result<(), String> {
    match Table::from_iter([(name.to_owned(), section.into())]).try_into::<Config>() {
        Err(error) if !error.message().starts_with("missing field") => Err(error.message().to_owned()),
        _ => Ok(()),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::path::Path;

    use super::*;

    const FILE: &str = "[replica]\nid = 1\nname = 'r1'\ncluster_id = '01JD7Z8QK3M5N7P9R1S3T5V7X9'\n\
                        trust_domain = 'palyra.internal'\n";

    fn environment(variables: &[&str]) -> Result<Environment, ConfigError> {
        let pairs = variables.iter().map(|pair| pair.split_once('=').unwrap());
        Environment::read(pairs.map(|(name, value)| (format!("{PREFIX}{name}").into(), value.into())))
    }

    pub(in crate::base::config) fn config(more: &str, variables: &[&str]) -> Result<Config, ConfigError> {
        Config::parse_in(
            &environment(variables)?,
            &format!("{FILE}{more}"),
            Path::new("/d/p.toml"),
        )
    }

    #[test]
    fn every_configuration_key_can_be_set_by_an_environment_variable() {
        let (mut file, mut variables, mut section) = (String::new(), Vec::new(), "replica".to_owned());
        for line in crate::base::config::DEFAULTS.lines() {
            let line = line.trim_start_matches("# ");
            for (key, value) in line.parse::<Table>().unwrap_or_default() {
                if key == "replica" {
                    continue;
                }
                file += &format!("{line}\n");
                if line.starts_with('[') {
                    section = key;
                    continue;
                }
                let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
                variables.push(format!("{section}_{key}=").to_uppercase() + &text);
            }
        }
        assert!(variables.len() > 60);
        let variables: Vec<&str> = variables.iter().map(String::as_str).collect();
        assert_eq!(
            format!("{:?}", config("", &variables).unwrap()),
            format!("{:?}", config(&file, &[]).unwrap())
        );
    }

    #[test]
    fn environment_variable_overrides_the_configuration_file() {
        let variables = [
            "REPLICA_NAME=7",
            "REPLICA_ID= 7\r",
            "KEK_COMMAND=cat, key",
            "CERTIFICATES_SHORT_LIVES=True",
            "LOG_LEVEL=",
        ];
        let config = config("", &variables).unwrap();
        assert_eq!((config.replica.name.as_str(), config.replica.id), ("7", 7));
        assert_eq!(config.kek.command, ["cat", "key"]);
        assert!(config.certificates.short_lives);
    }

    #[test]
    fn configuration_ignores_kubernetes_and_unrelated_environment_variables() {
        let found = environment(&[
            "CONFIG=/d/p.toml",
            "PORT=tcp://10.0.0.1:7440",
            "QUIC_PORT=udp://10.0.0.1:7443",
            "HTTP_SERVICE_HOST=10.0.0.1",
            "HTTP_SERVICE_PORT_API=7440",
            "HTTP_PORT_7440_TCP_PORT=7440",
            "EXTRA_ARGS=-v",
        ])
        .unwrap();
        assert!(found.values.is_empty());
        assert_eq!(found.ignored, ["PALYRAD_EXTRA_ARGS"]);
    }

    #[test]
    fn configuration_error_identifies_the_invalid_variable_or_line() {
        for (variable, cause) in [
            ("LIMITS_SESIONS=20", "did you mean `sessions`"),
            ("LIMITS_SESSIONS=2", "out of bounds"),
            ("LIMITS_SESSIONS=many", "a whole number"),
            ("TIMERS_DRAIN=1m", "less than timers.shutdown"),
        ] {
            let told = config("", &[variable]).unwrap_err().0;
            let name = variable.split('=').next().unwrap();
            assert!(
                told.starts_with(&format!("{PREFIX}{name}: ")) && told.contains(cause),
                "{told}"
            );
        }
        let told = config("x = 1", &["LOG_LEVEL=warn"]).unwrap_err().0;
        assert!(told.starts_with("/d/p.toml:6: replica.x"), "{told}");
    }
}
