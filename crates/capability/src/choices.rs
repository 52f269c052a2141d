//! Turns the owner's [`Choices`] into ordinary entries: the standard capabilities, ports, `file.get` and `file.put`.
//!
//! Invariant: an entry in a capability file takes precedence, even a faulty one, because it may ask for consent or have
//! a tighter limit.

use std::path::Path;

pub use palyra_bundle::Choices;

use super::load::{Names, parse};
use super::{Capability, FILE_GET, FILE_PUT, Fault, invalid, port, standard};

/// The text of a capability file with one port.
///
/// Errors: the name or the address is invalid.
pub fn port_text(name: &str, address: &str) -> Result<String, String> {
    let name = name.trim().to_lowercase();
    let address = address.trim();
    port::listed(&name, address)?;
    Ok(format!("[[port]]\nname = {name:?}\naddress = {address:?}\n"))
}

/// The text of a capability file that opens these directories for copies in both directions.
///
/// Errors: a path is not absolute.
pub fn directories_text(directories: &[String]) -> Result<String, String> {
    if let Some(relative) = directories.iter().find(|path| !Path::new(path).is_absolute()) {
        return Err(format!("{relative} is not an absolute path"));
    }
    let list = toml::Value::from(directories.to_vec());
    let entry = |name| format!("[[capability]]\nbuiltin = {name:?}\ndirectories = {list}\n");
    Ok([FILE_GET, FILE_PUT].map(entry).join("\n"))
}

/// The text of the capability file that these choices stand for. It checks all that does not depend on the machine.
///
/// Errors: the cause.
pub fn text(choices: &Choices) -> Result<String, String> {
    let known = standard::names();
    if let Some(unknown) = choices.without.iter().find(|name| !known.contains(name)) {
        return Err(format!(
            "`without` has {unknown:?}, which is not one of {}",
            known.join(", ")
        ));
    }
    let mut text = standard::file(&choices.units, &choices.without)?;
    if !choices.directories.is_empty() {
        text += &directories_text(&choices.directories)?;
    }
    if choices.ports.len() > palyra_types::limits::PORTS {
        return Err(format!(
            "more than {} ports on one node",
            palyra_types::limits::PORTS
        ));
    }
    for (name, address) in &choices.ports {
        text += &port_text(name, address)?;
    }
    Ok(text)
}

/// Adds the capabilities of the choices in `file` to those of the capability files, and what is invalid to `faults`.
pub fn add(choices: &Choices, file: &Path, all: &mut Vec<Capability>, faults: &mut Vec<Fault>) {
    let fault = |name: &str, why: &str| {
        let mut error = invalid(file, 1, why);
        error.message = format!("[machine] in {}: {why}", file.display());
        Fault {
            name: name.to_owned(),
            error,
            is_absence: false,
        }
    };
    let entries = text(choices).and_then(|text| parse(file, &text).map_err(|error| error.message));
    let entries = match entries {
        Ok(entries) => entries,
        Err(why) => {
            faults.push(fault("[machine]", &why));
            return;
        }
    };
    let mut names = Names::of(all);
    for (_, entry) in entries {
        let name = entry.name.clone().or(entry.builtin.clone()).unwrap_or_default();
        // The fault of a port that cannot be parsed has the name without its prefix.
        let spellings = [name.as_str(), name.trim_start_matches(port::PREFIX)];
        let is_faulty = faults
            .iter()
            .any(|fault| spellings.contains(&&*fault.name.to_lowercase()));
        if is_faulty || all.iter().any(|capability| capability.name == name) {
            continue;
        }
        match names.take(entry, file) {
            Ok(capability) => all.push(capability),
            Err(why) => faults.push(fault(&name, &why)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn choices(lines: &str) -> Choices {
        toml::from_str(&format!("audience = \"shops\"\n{lines}")).unwrap()
    }

    #[test]
    fn choices_yield_to_a_capability_file_and_lose_only_their_faulty_part() {
        let dir = tempfile::tempdir().unwrap();
        let own = dir.path().join("own.toml");
        let entries = "[[port]]\nname = \"ssh\"\naddress = 2222\n\
                       [[capability]]\nbuiltin = \"machine.reboot\"\nlocal_mediaton = true\n";
        std::fs::write(&own, entries).unwrap();
        let (mut all, mut faults) = crate::load_usable(&[own]);
        let chosen = choices(
            "units = [\"till\"]\nwithout = [\"packages.upgrade\"]\ndirectories = [\"/no/such/directory\"]\n\
             ports = { ssh = 22, metrics = 9100 }",
        );
        add(&chosen, Path::new("/keys.toml"), &mut all, &mut faults);
        let ports = all.iter().filter_map(Capability::port);
        assert_eq!(
            Vec::from_iter(ports.map(|port| port.address.port())),
            [2222, 9100]
        );
        let has = |name: &str| all.iter().any(|capability| capability.name == name);
        assert!(has("service.restart") && !has("packages.upgrade") && !has("machine.reboot"));
        let names = Vec::from_iter(faults.iter().map(|fault| fault.name.as_str()));
        assert_eq!(names, ["machine.reboot", FILE_GET, FILE_PUT]);
    }

    #[test]
    fn invalid_choice_is_refused_without_a_machine() {
        for wrong in [
            "units = [\"till*\"]",
            "without = [\"reboot\"]",
            "directories = [\"exchange\"]",
            "ports = { ssh = \"twenty-two\" }",
        ] {
            text(&choices(wrong)).unwrap_err();
        }
    }
}
