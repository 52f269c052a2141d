//! `palyra inventory export`: writes a CycloneDX file for each distinct system, and the list of machines.
//!
//! Invariant: afterwards the directory has no file of an earlier export, which a scanner would take for a present one.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use clap::Args;
use palyra_client::{Class, Client};
use palyra_proto::inventory::v1::{GetInventoryRequest, MachineInventory};
use serde::Serialize;

use super::{Scope, cyclonedx, fetch, system_name};
use crate::shared::failure::{Failure, Result};
use crate::shared::output::time::Moment;
use crate::shared::output::{Out, note, pretty};

/// The file that says which machine has which system.
const MACHINES: &str = "machines.json";
const SUFFIX: &str = ".cdx.json";
/// The exit code of a check that has found problems.
const PROBLEMS_FOUND: u8 = 14;

/// The options of `palyra inventory export`.
#[derive(Debug, Args)]
pub(crate) struct Export {
    /// The directory for the files. It is created if it is missing, and an earlier export in it is replaced
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    #[command(flatten)]
    scope: Scope,
}

/// An entry of [`MACHINES`]. It has either a file, or the reason why it has none.
#[derive(Serialize)]
struct Machine<'a> {
    node: &'a str,
    device_id: &'a str,
    status: &'a str,
    file: Option<String>,
    unknown: Option<&'a str>,
    since: Moment,
    offline_since: Moment,
}

#[derive(Serialize)]
struct Summary<'a> {
    directory: &'a Path,
    systems: usize,
    machines: usize,
    unknown: usize,
}

fn file_of(machine: &MachineInventory) -> Option<String> {
    machine
        .unknown
        .is_empty()
        .then(|| format!("{}{SUFFIX}", system_name(machine)))
}

fn write(path: &Path, content: &impl Serialize) -> Result {
    fs::write(path, pretty(content)?).map_err(|error| Failure::file("write", path, &error))
}

/// Deletes the files of systems that this export does not have.
fn delete_earlier(dir: &Path, written: &BTreeSet<String>) -> Result {
    let entries = fs::read_dir(dir).map_err(|error| Failure::file("read", dir, &error))?;
    for name in entries
        .flatten()
        .filter_map(|entry| entry.file_name().into_string().ok())
    {
        let stem = name.strip_suffix(SUFFIX).unwrap_or_default();
        if stem.len() == 16 && stem.bytes().all(|byte| byte.is_ascii_hexdigit()) && !written.contains(&name) {
            let path = dir.join(name);
            fs::remove_file(&path).map_err(|error| Failure::file("delete", &path, &error))?;
        }
    }
    Ok(())
}

/// Returns all packages of the system that a list of machines has shown for this machine.
async fn packages_of(client: &Client, machine: &MachineInventory) -> Result<MachineInventory> {
    let request = GetInventoryRequest {
        node: machine.device_id.clone(),
        at_ms: machine.since_ms,
        read: None,
    };
    let whole = client.get_inventory(request).await?.machine.unwrap_or_default();
    if whole.digest != machine.digest {
        let message = format!("the history of {} changed during the export", machine.node);
        return Err(Failure::local(Class::Conflict, message, "repeat the command"));
    }
    Ok(whole)
}

pub(super) async fn run(client: &Client, out: Out, export: Export) -> Result {
    let found = fetch(client, export.scope.request()?).await?;
    if found.machines.is_empty() {
        return Err(Failure::local(
            Class::NotFound,
            "no machine is selected",
            "palyra node ls",
        ));
    }
    let dir = &export.out;
    fs::create_dir_all(dir).map_err(|error| Failure::file("create", dir, &error))?;
    let mut written = BTreeSet::new();
    let mut machines = Vec::new();
    for machine in &found.machines {
        let file = file_of(machine);
        if let Some(name) = file.as_ref().filter(|name| written.insert((*name).clone())) {
            write(
                &dir.join(name),
                &cyclonedx::document(&packages_of(client, machine).await?),
            )?;
        }
        machines.push(Machine {
            node: &machine.node,
            device_id: &machine.device_id,
            status: &machine.status,
            unknown: file.is_none().then_some(&machine.unknown),
            file,
            since: Moment(machine.since_ms),
            offline_since: Moment(machine.offline_since_ms),
        });
    }
    write(&dir.join(MACHINES), &machines)?;
    delete_earlier(dir, &written)?;
    let summary = Summary {
        directory: dir,
        systems: written.len(),
        machines: machines.len(),
        unknown: machines
            .iter()
            .filter(|machine| machine.unknown.is_some())
            .count(),
    };
    let facts = [
        ("directory", dir.display().to_string()),
        ("systems", summary.systems.to_string()),
        ("machines", format!("{}, listed in {MACHINES}", summary.machines)),
    ];
    out.one(&summary, found.read.into(), &facts)?;
    let away = found
        .machines
        .iter()
        .filter(|machine| machine.offline_since_ms != 0)
        .count();
    if away > 0 {
        note(&format!(
            "machines that may have changed since they were last seen: {away}; {MACHINES} has the times"
        ));
    }
    if summary.unknown > 0 {
        note(&format!(
            "machines whose packages are not known: {}; {MACHINES} has the causes",
            summary.unknown
        ));
        return Err(Failure::Silent(PROBLEMS_FOUND));
    }
    Ok(())
}
