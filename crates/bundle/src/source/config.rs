//! [`Config`]: the contents of `bundle.toml`.

use std::collections::BTreeMap;

use serde::Deserialize;
use toml::{Table, Value};

use crate::names::normalise_platform;
use crate::trial::TrialTable;
use crate::{ANY, FORMAT, Manifest, Service, SystemFile, Version};

/// The keys of `bundle.toml` that have tables.
const TABLES: [&str; 9] = [
    "capability",
    "mcp",
    "check",
    "tools",
    "platforms",
    "trial",
    "service",
    "file",
    "settings",
];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Config {
    name: String,
    version: Value,
    #[serde(default)]
    description: String,
    pub(super) compress: Option<bool>,
    #[serde(default)]
    exclude: Vec<String>,
    platforms: Option<Table>,
    capability: Option<Value>,
    mcp: Option<Value>,
    check: Option<Value>,
    tools: Option<Value>,
    trial: Option<TrialTable>,
    #[serde(default)]
    service: Vec<Service>,
    #[serde(default)]
    file: Vec<SystemFile>,
    #[serde(default)]
    settings: crate::Rules,
}

impl Config {
    /// As in `.gitignore`, a pattern with a slash before its end starts at the bundle's root, any other at any depth.
    pub(super) fn patterns(&self) -> Result<Vec<glob::Pattern>, String> {
        let parse = |typed: &String| {
            let text = typed.trim_end_matches('/');
            let depth = if text.contains('/') { "" } else { "**/" };
            let text = text.trim_start_matches("./").trim_start_matches('/');
            glob::Pattern::new(&format!("{depth}{text}"))
                .map_err(|error| format!("{typed:?} in `exclude` is not a pattern: {}", error.msg))
        };
        self.exclude.iter().map(parse).collect()
    }

    fn version(&self) -> Result<Version, String> {
        match &self.version {
            Value::String(text) => text.parse(),
            Value::Integer(number) => number.to_string().parse(),
            // As a number, 1.10 would equal 1.1.
            _ => Err("write the version in quotes, as in version = \"1.4\"".to_owned()),
        }
    }

    /// Returns the manifest without its archives. `text` is the text of `bundle.toml`, whose version is the default.
    pub(super) fn manifest(&self, text: &str, version: Option<Version>) -> Result<Manifest, String> {
        let version = version.map_or_else(|| self.version(), Ok)?;
        let has_files = !self.file.is_empty();
        let needs_trial = has_files || !self.service.is_empty();
        let trial = self.trial.clone().or(needs_trial.then(TrialTable::default));
        Ok(Manifest {
            trial: trial.map(|table| table.read(has_files)).transpose()?,
            services: self.service.clone(),
            system_files: self.file.clone(),
            settings: self.settings.clone(),
            format: FORMAT,
            name: self.name.clone(),
            version,
            description: self.description.clone(),
            capabilities: sections(
                text,
                &[
                    ("capability", &self.capability),
                    ("mcp", &self.mcp),
                    ("check", &self.check),
                ],
            )?,
            tools: sections(text, &[("tools", &self.tools)])?,
            archives: Vec::new(),
        })
    }

    /// Whether the author has listed the platforms.
    pub(super) fn has_platforms(&self) -> bool {
        self.platforms.is_some()
    }

    /// Returns the directories of each platform.
    pub(super) fn platforms(&self) -> Result<BTreeMap<String, Vec<&str>>, String> {
        let Some(table) = &self.platforms else {
            return Ok(BTreeMap::from([(ANY.to_owned(), vec![""])]));
        };
        let mut all = BTreeMap::new();
        for (written, value) in table {
            let values = value
                .as_array()
                .map_or(std::slice::from_ref(value), Vec::as_slice);
            let directories: Option<Vec<&str>> = values.iter().map(Value::as_str).collect();
            let directories = directories.ok_or_else(|| {
                format!("{written:?} in [platforms] must be a directory or a list of directories")
            })?;
            if all.insert(normalise_platform(written)?, directories).is_some() {
                return Err(format!(
                    "[platforms] has {written:?} twice, in different spellings"
                ));
            }
        }
        Ok(all)
    }
}

/// Returns the tables of `text` that are under one of the `wanted` keys. Other lines become empty, so that the agent's
/// errors give the line numbers of `bundle.toml`. Serialising the values again would also reorder input schemas.
fn sections(text: &str, wanted: &[(&str, &Option<Value>)]) -> Result<String, String> {
    let mut kept = String::new();
    let mut keeping = false;
    for line in text.lines() {
        let header = line
            .trim_start()
            .strip_prefix('[')
            .map(|rest| rest.trim_start_matches('['));
        let key = header
            .and_then(|header| header.split(['.', ']']).next())
            .map(str::trim);
        if let Some(key) = key.filter(|key| TABLES.contains(key)) {
            keeping = wanted.iter().any(|(name, _)| *name == key);
        }
        kept.push_str(if keeping { line } else { "" });
        kept.push('\n');
    }
    let parsed: Table = toml::from_str(&kept).unwrap_or_default();
    if let Some((key, _)) = wanted
        .iter()
        .find(|(key, value)| parsed.get(*key) != value.as_ref())
    {
        return Err(format!(
            "start each entry of `{key}` with [[{key}]] on a line of its own"
        ));
    }
    Ok(if parsed.is_empty() {
        String::new()
    } else {
        format!("{}\n", kept.trim_end())
    })
}
