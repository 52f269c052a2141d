//! The standard capabilities: services, logs, packages, reboots and the operating system. `standard.toml` defines them
//! as ordinary entries, and the script in `standard/` calls the system's own programs. Both are part of the agent, so
//! an upgrade updates them.

use toml::{Table, Value};

use super::{Action, Capability, Entry, MAX_CAPABILITIES, Program};

pub use palyra_types::names::{LOGS_READ, OS_UPGRADE, RESTRICTED_LOG};

/// The script is one argument of `sh`, which Linux limits to 128 KiB.
pub const SCRIPT: &str = concat!(
    include_str!("standard/common.sh"),
    include_str!("standard/services.sh"),
    include_str!("standard/packages.sh"),
    include_str!("standard/apt.sh"),
    include_str!("standard/dnf.sh"),
    include_str!("standard/reboot.sh"),
    include_str!("standard/os.sh"),
    include_str!("standard/checks.sh"),
    include_str!("standard/disk.sh"),
    "\"$@\"\n",
);

fn definitions() -> Table {
    include_str!("standard.toml")
        .parse()
        .expect("standard.toml is valid")
}

/// The names of all standard capabilities.
#[must_use]
pub fn names() -> Vec<String> {
    definitions().keys().cloned().collect()
}

/// Whether this machine is set up for RAUC. Blocks.
#[must_use]
pub fn has_rauc() -> bool {
    let places = ["/etc/rauc", "/run/rauc", "/usr/lib/rauc"].map(std::path::Path::new);
    places.iter().any(|place| place.join("system.conf").exists())
}

/// Whether the standard capability of this name is of use on this machine.
#[must_use]
pub fn suits_machine(name: &str) -> bool {
    name != OS_UPGRADE || has_rauc()
}

/// Whether this is the standard [`OS_UPGRADE`].
#[must_use]
pub fn upgrades_os(capability: &Capability) -> bool {
    capability.name == OS_UPGRADE
        && matches!(&capability.action, Action::Program(program) if standard_call(&program.args).is_some())
}

/// Whether the standard capability of this name needs a list of units.
#[must_use]
pub fn takes_unit(name: &str) -> bool {
    name.starts_with("service.") || name == LOGS_READ
}

/// Whether the capability would stop the agent without the check that it can start again.
fn stops_agent(name: &str, unit: &str) -> bool {
    let own = ["palyra-node", "palyra-agent", "palyra-runner"];
    ["service.stop", "service.restart"].contains(&name)
        && own
            .iter()
            .any(|own_unit| unit.split(['.', '@']).next() == Some(own_unit))
}

/// Makes `entry` call a function of the script, with its own arguments.
pub(super) fn call(entry: &mut Entry, function: &str) {
    entry.program = Some("/bin/sh".into());
    entry
        .args
        .splice(0..0, ["-c", SCRIPT, "palyra", function].map(str::to_owned));
    // The script executes only the system's programs, which are always protected.
    entry.data_paths = vec!["/".into()];
}

/// The function and its arguments, if these are the arguments of a standard capability or check.
#[must_use]
pub fn standard_call(args: &[String]) -> Option<&[String]> {
    args.get(3..).filter(|_| args[1] == SCRIPT)
}

/// Whether this is the standard `packages.list`, and needs nobody's consent. The agent then reports its inventory.
#[must_use]
pub fn shares_packages(capability: &Capability) -> bool {
    let is_standard =
        matches!(&capability.action, Action::Program(program) if standard_call(&program.args).is_some());
    is_standard && capability.name == palyra_types::names::PACKAGES_LIST && !capability.local_mediation
}

/// The argument that names the unit, if this is the program of the standard [`LOGS_READ`].
pub fn log_unit(program: &Program) -> Option<&str> {
    match standard_call(&program.args)? {
        [function, unit, ..] if function == "logs_read" => Some(unit),
        _ => None,
    }
}

/// The units that a standard capability accepts, in each spelling. None for any other capability.
#[must_use]
pub fn units(capability: &Capability) -> &[String] {
    match (&capability.action, &capability.params) {
        (Action::Program(program), Some(params)) if standard_call(&program.args).is_some() => {
            params.choices("unit")
        }
        _ => &[],
    }
}

/// The units whose logs this capability reads; none unless it is the standard [`LOGS_READ`].
pub fn log_units(capability: &Capability) -> &[String] {
    match (&capability.action, &capability.params) {
        (Action::Program(program), Some(params)) if log_unit(program).is_some() => params.choices("unit"),
        _ => &[],
    }
}

/// Adds units to the standard [`LOGS_READ`] among `all`, or adds that capability for them alone. The owner's own
/// program of that name stays as it is.
pub fn open_logs(all: &mut Vec<Capability>, units: &[String]) {
    if units.is_empty() {
        return;
    }
    let has_room = all.len() < MAX_CAPABILITIES;
    let present = all.iter_mut().find(|capability| capability.name == LOGS_READ);
    let listed = present.as_deref().map_or(&[][..], log_units);
    let is_standard = !listed.is_empty();
    let entry = Entry {
        builtin: Some(LOGS_READ.to_owned()),
        units: [listed, units].concat(),
        ..Entry::default()
    };
    match (present, super::check(entry, std::path::Path::new("/"))) {
        (Some(present), Ok(opened)) if is_standard => {
            present.params = opened.params;
            present.input_schema = opened.input_schema;
        }
        (None, Ok(opened)) if has_room => all.push(opened),
        _ => {}
    }
}

/// Returns the spellings that a job may use for the listed units: with and without `.service`.
fn spellings(name: &str, units: &[String]) -> Result<Vec<String>, String> {
    let mut all = Vec::new();
    for unit in units {
        let is_plain = unit
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || ":-_.\\@".contains(c));
        if !is_plain || !unit.starts_with(char::is_alphanumeric) {
            return Err(format!(
                "{unit:?} is not the name of one unit, such as till or backup.timer"
            ));
        } else if stops_agent(name, unit) {
            return Err(format!(
                "{name} cannot list {unit}, because the machine might not come back"
            ));
        }
        let short = unit.strip_suffix(".service").unwrap_or(unit);
        let types = "automount device mount path scope slice socket swap target timer";
        match types
            .split(' ')
            .any(|suffix| short.ends_with(&format!(".{suffix}")))
        {
            true => all.push(unit.clone()),
            false => all.extend([short.to_owned(), format!("{short}.service")]),
        }
    }
    all.sort();
    all.dedup();
    Ok(all)
}

/// Returns the full entry for the owner's entry with `builtin = name`.
pub(super) fn expand(mut given: Entry, name: &str) -> Result<Entry, String> {
    let mut all = definitions();
    let Some(Value::Table(mut definition)) = all.remove(name) else {
        let others = [super::OPEN_URL, super::FILE_GET, super::FILE_PUT].into_iter();
        let known = Vec::from_iter(
            others
                .chain(all.keys().map(String::as_str))
                .map(|builtin| format!("{builtin:?}")),
        );
        return Err(format!("`builtin` must be {}, not {name:?}", known.join(", ")));
    };
    let params = definition.entry("params").or_insert(Table::new().into());
    if let (true, Value::Table(params)) = (takes_unit(name), params) {
        let units = spellings(name, &std::mem::take(&mut given.units))?;
        if units.is_empty() {
            return Err(format!("{name} needs a list of units, as in units = [\"till\"]"));
        }
        params.insert(
            "unit".to_owned(),
            Table::from_iter([("one_of".to_owned(), units.into())]).into(),
        );
    }
    let mut entry: Entry = definition
        .try_into()
        .map_err(|error: toml::de::Error| error.to_string())?;
    entry.timeout = given.timeout.take().or(entry.timeout);
    entry.local_mediation = given.local_mediation.take();
    if given != Entry::default() {
        return Err(format!(
            "{name} takes only `timeout`, `local_mediation` and, for a service or log, `units`"
        ));
    }
    entry.name = Some(name.to_owned());
    call(&mut entry, &name.replace('.', "_"));
    Ok(entry)
}

/// The text of a capability file that enables each standard capability that suits the machine, and is not `taken`.
pub fn file(units: &[String], taken: &[String]) -> Result<String, String> {
    spellings("", units)?;
    let mut text = "# `palyra-agent manage --units` replaces this file.\n".to_owned();
    let is_wanted = |name: &&String| !taken.contains(name) && suits_machine(name);
    for name in definitions().keys().filter(is_wanted) {
        let units = Vec::from_iter(units.iter().filter(|unit| !stops_agent(name, unit)));
        if !takes_unit(name) {
            text += &format!("\n[[capability]]\nbuiltin = {name:?}\n");
        } else if !units.is_empty() {
            text += &format!("\n[[capability]]\nbuiltin = {name:?}\nunits = {units:?}\n");
        }
    }
    Ok(text)
}
