//! `manage --owner`: gathers the owner's choices in the list of trusted keys, which a signed file can then replace.
//!
//! Invariants: the machine offers nothing afterwards that the owner had taken out of the files of an earlier `manage`;
//! choices that the list has already are never changed, because a signed file may have set them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use palyra_bundle::{AGENT, Choices, KEYS, PublicKey, Trust, Version};
use palyra_capability::{FILE_GET, FILE_PUT, choices, standard};
use palyra_host::error::{Error, Kind, Result};
use palyra_runner::{DEFINITIONS, Settings};
use palyra_types::names::SSH_PORT;
use toml::{Table, Value};

use super::{Change, Offered, refusal};

/// The audience of an owner who names none.
const DEFAULT_AUDIENCE: &str = "fleet";
const STANDARD_FILE: &str = "standard.toml";

/// The key that may replace all of a machine's choices.
pub struct Owner {
    key: PublicKey,
    audience: Option<String>,
    oldest_version: Option<Version>,
}

impl Owner {
    /// Parses the text of a `.pub` file, and an audience as `NAME` or `NAME@VERSION`.
    ///
    /// Errors: N1320.
    pub fn parse(key: &str, audience: Option<&str>) -> Result<Owner> {
        let invalid = |why: String| {
            usage(
                why,
                "for example: --owner \"$(cat owner-key.pub)\" --audience shops",
            )
        };
        let key = key.trim_start_matches('\u{feff}').trim().parse();
        let mut owner = Owner {
            key: key.map_err(|why| invalid(format!("--owner: {why}")))?,
            audience: None,
            oldest_version: None,
        };
        if let Some(text) = audience {
            let name = text.split('@').next().unwrap_or_default();
            owner.audience = Some(Choices::parse_audience(name).map_err(invalid)?);
            let version = text.split_once('@').map(|(_, version)| version.trim().parse());
            owner.oldest_version = version.transpose().map_err(invalid)?;
        }
        Ok(owner)
    }

    fn entry(&self) -> String {
        format!(
            "[[key]]\npublic_key = \"{}\"\nbundles = [\"{KEYS}\", \"{AGENT}\", \"*\"]\n\
             root = true\nservices = true\ncontainers = true\n",
            self.key
        )
    }
}

fn usage(why: String, next: &str) -> Error {
    Error {
        kind: Kind::Usage,
        ..refusal(why, next)
    }
}

/// Whether an earlier `manage` has made this file.
fn is_generated(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let is_named = name == STANDARD_FILE || name == "managed-files.toml" || name.starts_with("managed-port-");
    is_named && path.parent() == Some(Path::new(DEFINITIONS))
}

/// The changes for a machine whose list has choices already. Only files that a crash has left behind are deleted.
pub(super) fn keep_choices(settings: &Settings, present: &Choices, offered: &Offered) -> Result<Vec<Change>> {
    let list = settings.trusted_keys.display();
    let next = format!("sign a new version of that file, or edit {list} and run: palyra node reload");
    let Some(owner) = &offered.owner else {
        if offered.units.is_some() || !offered.ports.is_empty() || offered.files.is_some() {
            return Err(refusal(format!("this machine's choices are in {list}"), next));
        }
        return Ok(Vec::new());
    };
    if owner
        .audience
        .as_ref()
        .is_some_and(|name| *name != present.audience)
    {
        let why = format!("this machine belongs to the audience {}", present.audience);
        return Err(refusal(
            why,
            format!("to move it, edit {list} and run: palyra node reload"),
        ));
    }
    if !Trust::read(&settings.trusted_keys).is_ok_and(|trust| trust.allows(&owner.key, KEYS)) {
        return Err(refusal(
            format!("{list} has the choices of another owner's key"),
            next,
        ));
    }
    Ok(generated(settings).map(|path| (path, None)).collect())
}

/// Writes the choices of the earlier files, of the agent's `ssh` option and of `offered` into the list, and deletes
/// those files. `taken` has the names that other files and bundles define.
pub(super) fn adopt(
    settings: &Settings,
    (offered, owner): (&Offered, &Owner),
    ssh: Option<&str>,
    taken: &[String],
) -> Result<Vec<Change>> {
    let mut chosen = Choices {
        audience: owner.audience.clone().unwrap_or(DEFAULT_AUDIENCE.to_owned()),
        oldest_version: owner.oldest_version.clone(),
        without: Vec::from_iter(standard::names().into_iter().filter(|name| taken.contains(name))),
        ..Choices::default()
    };
    for path in generated(settings) {
        read_generated(&path, &mut chosen)?;
    }
    if let Some(address) = ssh {
        chosen
            .ports
            .entry(SSH_PORT.to_owned())
            .or_insert(address.to_owned());
    }
    add_offered(&mut chosen, offered)?;

    let path = &settings.trusted_keys;
    let mut text = String::new();
    if path.exists() {
        text = palyra_host::text::read(path).map_err(|error| Error::io("read", path, &error))?;
        text = format!("{}\n\n", text.replace("\r\n", "\n").trim_end());
    }
    let table = Table::from_iter([(
        "machine".to_owned(),
        Value::try_from(&chosen).map_err(Error::internal)?,
    )]);
    text += &format!("{}\n{table}", owner.entry());
    Trust::parse(&text).map_err(|error| refusal(error.at(path.display()).message, "correct that file"))?;
    let deleted = generated(settings).map(|path| (path, None));
    Ok([(path.clone(), Some(text))].into_iter().chain(deleted).collect())
}

/// Adds the options of the command, and checks the result.
pub(super) fn add_offered(chosen: &mut Choices, offered: &Offered) -> Result<()> {
    if let Some(units) = offered.units.as_ref().filter(|units| !units.is_empty()) {
        chosen.units.clone_from(units);
    }
    for port in &offered.ports {
        let (name, address) = port.split_once('=').unwrap_or((port, ""));
        chosen
            .ports
            .insert(name.trim().to_lowercase(), address.trim().to_owned());
    }
    if let Some(directory) = &offered.files {
        chosen.directories = vec![directory.to_string_lossy().into_owned()];
    }
    let example = "for example: --units till,cups --port metrics=9100 --files /srv/exchange";
    choices::text(chosen).map(drop).map_err(|why| usage(why, example))
}

fn generated(settings: &Settings) -> impl Iterator<Item = PathBuf> {
    settings.files().into_iter().filter(|path| is_generated(path))
}

/// Takes over the choices in a generated file. Refuses one with an entry that the choices would not give again.
fn read_generated(path: &Path, chosen: &mut Choices) -> Result<()> {
    let text = palyra_host::text::read(path).map_err(|error| Error::io("read", path, &error))?;
    let entries = entries_of(&text);
    let texts = |entry: &Value, key: &str| -> Vec<String> {
        let values = entry.get(key).and_then(Value::as_array).into_iter().flatten();
        values.filter_map(Value::as_str).map(str::to_owned).collect()
    };
    let text_at = |entry: &Value, key: &str| entry.get(key).and_then(Value::as_str).map(str::to_owned);
    for entry in &entries {
        if let Some((name, address)) = text_at(entry, "name").zip(text_at(entry, "address")) {
            chosen.ports.insert(name, address);
        }
        if entry.get("directories").is_some() {
            chosen.directories = texts(entry, "directories");
        }
        let units = texts(entry, "units");
        if units.len() > chosen.units.len() {
            chosen.units = units;
        }
    }
    let builtins = Vec::from_iter(entries.iter().filter_map(|entry| text_at(entry, "builtin")));
    if path.ends_with(STANDARD_FILE) {
        let is_wanted = |name: &String| {
            standard::suits_machine(name) && (!standard::takes_unit(name) || !chosen.units.is_empty())
        };
        let missing = standard::names()
            .into_iter()
            .filter(|name| is_wanted(name) && !builtins.contains(name));
        let all = BTreeSet::from_iter(chosen.without.iter().cloned().chain(missing));
        chosen.without = Vec::from_iter(all);
    }
    let is_one_way = builtins.contains(&FILE_GET.to_owned()) != builtins.contains(&FILE_PUT.to_owned());
    let again = entries_of(&choices::text(chosen).unwrap_or_default());
    if is_one_way || !entries.iter().all(|entry| again.contains(entry)) {
        let why = format!("{} was edited, and [machine] cannot say the same", path.display());
        return Err(refusal(
            why,
            "give that file another name, which keeps its entries, and repeat the command",
        ));
    }
    Ok(())
}

fn entries_of(text: &str) -> Vec<Value> {
    let table = text.parse::<Table>().unwrap_or_default();
    table
        .values()
        .filter_map(Value::as_array)
        .flatten()
        .cloned()
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(name: &str, text: &str) -> Result<Choices> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(name);
        std::fs::write(&path, text).unwrap();
        let mut chosen = Choices::default();
        read_generated(&path, &mut chosen).map(|()| chosen)
    }

    #[test]
    fn earlier_files_are_taken_over_without_widening_them() {
        let units = ["till".to_owned(), "palyra-node".to_owned()];
        let narrowed = standard::file(&units, &["machine.reboot".to_owned()]).unwrap();
        let chosen = read(STANDARD_FILE, &narrowed).unwrap();
        assert_eq!(
            (chosen.units, chosen.without),
            (units.to_vec(), vec!["machine.reboot".to_owned()])
        );
        let without_units = read(STANDARD_FILE, &standard::file(&[], &[]).unwrap()).unwrap();
        assert_eq!(without_units, Choices::default());

        let port = choices::port_text("metrics", "9100").unwrap();
        assert_eq!(
            read("managed-port-metrics.toml", &port).unwrap().ports["metrics"],
            "9100"
        );
        read("managed-port-metrics.toml", &(port + "max_duration = \"1m\"\n")).unwrap_err();
        read(STANDARD_FILE, &(narrowed + "local_mediation = true\n")).unwrap_err();
        let only_get = "[[capability]]\nbuiltin = \"file.get\"\ndirectories = [\"/srv\"]\n";
        read("managed-files.toml", only_get).unwrap_err();
    }
}
