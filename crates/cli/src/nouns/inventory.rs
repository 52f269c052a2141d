//! `palyra inventory`: finds packages on machines, now or at an earlier time.
//!
//! Invariant: every verb names the machines whose packages are not known, and never takes them for unaffected.

mod cyclonedx;
mod describe;
mod diff;
mod export;

use std::collections::BTreeSet;

use clap::{Args, Subcommand};
use palyra_client::{Class, Client};
use palyra_proto::common::v1::Page;
use palyra_proto::inventory::v1::{
    GetInventoryRequest, GetInventoryResponse, ListInventoryRequest, ListInventoryResponse, MachineInventory,
    Package,
};
use palyra_proto::node::v1::GetNodeRequest;
use palyra_proto::rollout::v1::RolloutSpec;
use palyra_types::Feature;
use palyra_types::inventory::split_epoch;
use palyra_types::names::PACKAGES_UPGRADE;

use super::rollout::start::RolloutArgs;
use crate::shared::failure::{Failure, Result};
use crate::shared::features;
use crate::shared::global::Global;
use crate::shared::labels::Labels;
use crate::shared::output::clock::{self, parse_moment};
use crate::shared::output::table::{Column, column, draw, text, wide};
use crate::shared::output::time::Moment;
use crate::shared::output::{Format, Out, csv, note};

/// The subcommands of `palyra inventory`.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// List the machines that have a package, and those for which that is not known
    #[command(
        visible_alias = "list",
        after_help = "Example:\n  palyra inventory ls --package openssl --below 3.0.15-1~deb12u1\n  \
            palyra inventory ls --package openssl --at yesterday -l site=brno -o csv\n  palyra inventory ls"
    )]
    Ls(List),
    /// List all packages of one machine
    #[command(after_help = "Example:\n  palyra inventory describe till-1 --at yesterday")]
    Describe(describe::Describe),
    /// Show how a machine's packages have changed
    #[command(after_help = "Example:\n  palyra inventory diff till-1 --since 30d")]
    Diff(diff::Diff),
    /// Write a CycloneDX file for each distinct system, and a list of the machines that have each
    #[command(after_help = "Example:\n  palyra inventory export --out sbom\n\n\
        Exit code 14: the packages of some machine are not known.")]
    Export(export::Export),
    /// Update one installed package on the machines that have it
    #[command(
        after_help = "Example:\n  palyra inventory update --package libssl3 --below 3.0.15-1~deb12u1 --all\n\n\
            This starts a rollout of packages.upgrade, and has the exit codes of `rollout start`."
    )]
    Update(Box<Update>),
}

/// The machines and the time that a question is about.
#[derive(Debug, Args)]
struct Scope {
    #[command(flatten)]
    labels: Labels,
    /// Answer for this time, and not for now. Examples: 30d (30 days ago), yesterday, 2026-11-01
    #[arg(long, value_name = "TIME")]
    at: Option<String>,
}

impl Scope {
    fn request(&self) -> Result<ListInventoryRequest> {
        Ok(ListInventoryRequest {
            selector: self.labels.selector().to_string(),
            at_ms: past_time("--at", self.at.as_deref())?,
            ..ListInventoryRequest::default()
        })
    }
}

/// The options of `palyra inventory ls`.
#[derive(Debug, Args)]
pub(crate) struct List {
    /// The name of a package, or of the source that packages are built from. Default: list every machine
    #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    package: Option<String>,
    /// Only versions that are lower than this one, by the rules of each machine's package manager
    #[arg(long, value_name = "VERSION", requires = "package")]
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    below: Option<String>,
    #[command(flatten)]
    scope: Scope,
}

/// The options of `palyra inventory update`.
#[derive(Debug, Args)]
pub(crate) struct Update {
    /// The name of the package
    #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    package: String,
    /// Only where its version is lower than this one
    #[arg(long, value_name = "VERSION", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    below: Option<String>,
    #[command(flatten)]
    options: RolloutArgs,
}

/// Runs a subcommand of `palyra inventory`.
pub(crate) async fn run(global: &Global, verb: Verb) -> Result {
    let session = global.open()?;
    let client = &session.client;
    features::require(client, Feature::Inventory, "the inventory").await?;
    let done = match verb {
        Verb::Ls(list) => ls(client, global.out(), list).await,
        Verb::Describe(options) => describe::run(client, global.out(), options).await,
        Verb::Diff(options) => diff::run(client, global.out(), options).await,
        Verb::Export(options) => export::run(client, global.out(), options).await,
        Verb::Update(options) => update(global, client, *options).await,
    };
    session.close().await;
    done
}

/// Parses the time of an option, as the wire has it: 0 means now.
fn past_time(option: &str, typed: Option<&str>) -> Result<u64> {
    let next = format!("write {option} 30d, or a date");
    let moment = typed.map(parse_moment).transpose();
    match moment.map_err(|problem| Failure::usage(format!("{option}: {problem}"), &next))? {
        Some(Moment(time)) if time > palyra_client::wall_ms() => Err(Failure::usage(
            format!("{option}: {} is in the future", clock::to_text(Moment(time))),
            next,
        )),
        moment => Ok(moment.map_or(0, |moment| moment.0.max(1))),
    }
}

/// Reads one machine's list at a time.
async fn get(client: &Client, node: &str, at_ms: u64) -> Result<GetInventoryResponse> {
    let request = GetInventoryRequest {
        node: node.to_owned(),
        at_ms,
        read: None,
    };
    Ok(client.get_inventory(request).await?)
}

/// Fails, with the cause, if the packages of a machine are not known.
fn known(machine: Option<MachineInventory>) -> Result<MachineInventory> {
    let machine = machine.unwrap_or_default();
    if machine.unknown.is_empty() {
        return Ok(machine);
    }
    let message = format!(
        "the packages of {} are not known: {}",
        machine.node, machine.unknown
    );
    Err(Failure::local(
        Class::Precondition,
        message,
        "palyra inventory ls",
    ))
}

fn note_if_away(machine: &MachineInventory) {
    if machine.offline_since_ms != 0 {
        let left = clock::to_text(Moment(machine.offline_since_ms));
        note(&format!(
            "{} has not been connected since {left}, so later changes are not known",
            machine.node
        ));
    }
}

/// Reads all pages into one response, with the machines in the order of their names.
async fn fetch(client: &Client, mut request: ListInventoryRequest) -> Result<ListInventoryResponse> {
    let mut all = ListInventoryResponse::default();
    loop {
        let page = client.list_inventory(request.clone()).await?;
        all.machines.extend(page.machines);
        all.others += page.others;
        all.others_away += page.others_away;
        all.horizon_ms = page.horizon_ms;
        all.read = page.read;
        all.version_with_epoch = all.version_with_epoch.max(page.version_with_epoch);
        let after = page.page.unwrap_or_default().next;
        if after.is_empty() {
            break;
        }
        request.page = Some(Page { after, limit: 0 });
    }
    all.machines.sort_by(|left, right| left.node.cmp(&right.node));
    if request.at_ms != 0 {
        note("machines that have been removed since then are not counted, because their history is deleted");
    }
    if all.others_away > 0 {
        note(&format!(
            "warning: machines that did not match when they were last seen, but may have changed since: {}",
            all.others_away
        ));
    }
    if !all.version_with_epoch.is_empty() {
        let installed = &all.version_with_epoch;
        let below = request.below.trim();
        let epoch = split_epoch(installed).0;
        note(&format!(
            "warning: {installed} is not below {below}, because of its epoch; you may mean --below {epoch}:{below}"
        ));
    }
    Ok(all)
}

const PACKAGE_COLUMNS: [Column; 9] = [
    column("NODE"),
    column("PACKAGE"),
    column("VERSION"),
    wide("ARCH"),
    wide("SOURCE"),
    column("REPORTED"),
    column("STATUS"),
    wide("DEVICE"),
    text("NOTE"),
];
const MACHINE_COLUMNS: [Column; 8] = [
    column("NODE"),
    column("OS"),
    column("PACKAGES"),
    column("SYSTEM"),
    column("REPORTED"),
    column("STATUS"),
    wide("DEVICE"),
    text("NOTE"),
];

/// The name of a system in lists and of its exported file.
fn system_name(machine: &MachineInventory) -> &str {
    machine.digest.get(..16).unwrap_or_default()
}

/// What limits the answer for a machine.
fn remark(machine: &MachineInventory, package: Option<&Package>, time: fn(u64) -> String) -> String {
    let mut remarks = Vec::new();
    remarks.extend((!machine.unknown.is_empty()).then(|| machine.unknown.clone()));
    remarks.extend(
        package
            .map(|package| package.state.clone())
            .filter(|state| !state.is_empty()),
    );
    if machine.unknown.is_empty() && machine.offline_since_ms != 0 {
        remarks.push(format!("as last seen at {}", time(machine.offline_since_ms)));
    }
    remarks.join("; ")
}

/// The rows of one machine: one for each matching package, or else one for the machine.
fn rows(machine: &MachineInventory, asked: Option<&str>, time: fn(u64) -> String) -> Vec<Vec<String>> {
    let row = |cells: &[&str], package| {
        let since = if machine.unknown.is_empty() {
            time(machine.since_ms)
        } else {
            String::new()
        };
        let mut row = vec![machine.node.clone()];
        row.extend(cells.iter().map(|cell| (*cell).to_owned()));
        row.extend([
            since,
            machine.status.clone(),
            machine.device_id.clone(),
            remark(machine, package, time),
        ]);
        row
    };
    match (asked, machine.unknown.is_empty()) {
        (Some(name), false) => vec![row(&[name, "unknown", "", ""], None)],
        (None, false) => vec![row(&["", "unknown", ""], None)],
        (None, true) => {
            let os = format!("{} {}", machine.os, machine.os_release);
            vec![row(
                &[
                    os.trim(),
                    &machine.package_count.to_string(),
                    system_name(machine),
                ],
                None,
            )]
        }
        (Some(_), true) => Vec::from_iter(machine.packages.iter().map(|package| {
            row(
                &[&package.name, &package.version, &package.arch, &package.source],
                Some(package),
            )
        })),
    }
}

/// Prints rows as a table or as CSV.
fn print_rows(out: Out, columns: &[Column], rows: Vec<Vec<String>>) -> Result {
    if out.format != Format::Csv {
        return out.write(&draw(columns, &rows, out.style, true));
    }
    let header = Vec::from_iter(columns.iter().map(|column| column.title.to_lowercase()));
    out.write(&csv::table(&header, rows))
}

async fn ls(client: &Client, out: Out, list: List) -> Result {
    let request = ListInventoryRequest {
        package: list.package.clone().unwrap_or_default(),
        below: list.below.unwrap_or_default(),
        ..list.scope.request()?
    };
    let found = fetch(client, request).await?;
    let time: fn(u64) -> String = match out.format {
        Format::Csv => |time| clock::rfc3339(Moment(time)).unwrap_or_default(),
        Format::Table | Format::Wide => |time| clock::to_text(Moment(time)),
        Format::Json | Format::Yaml | Format::Toml => return out.message(&found, found.read.into(), &[]),
        _ => {
            let name = column("NODE").cell(|machine: &MachineInventory, _| machine.node.clone());
            return out.messages(&found.machines, &[name], found.read.into());
        }
    };
    let asked = list.package.as_deref();
    let columns = if asked.is_some() {
        &PACKAGE_COLUMNS[..]
    } else {
        &MACHINE_COLUMNS
    };
    print_rows(
        out,
        columns,
        found
            .machines
            .iter()
            .flat_map(|machine| rows(machine, asked, time))
            .collect(),
    )?;
    let unknown = found
        .machines
        .iter()
        .filter(|machine| !machine.unknown.is_empty())
        .count();
    let known = found.machines.len() - unknown;
    let counts = match asked {
        Some(_) => format!(
            "{known} matching, {} not matching, {unknown} unknown",
            found.others
        ),
        None => format!("{known} known, {unknown} unknown"),
    };
    note(&format!(
        "machines: {counts}; the history reaches back to {}",
        time(found.horizon_ms)
    ));
    Ok(())
}

async fn update(global: &Global, client: &Client, update: Update) -> Result {
    let name = update.package.trim();
    let (selector, named) = update.options.targets();
    let request = ListInventoryRequest {
        selector,
        package: name.to_owned(),
        below: update.below.unwrap_or_default(),
        ..ListInventoryRequest::default()
    };
    let mut machines = fetch(client, request).await?.machines;
    let mut named_ids = BTreeSet::new();
    for device_id in named.iter().cloned() {
        let found = client
            .get_node(GetNodeRequest {
                device_id,
                read: None,
            })
            .await?;
        named_ids.extend(found.node.map(|node| node.device_id));
    }
    machines.retain(|machine| machine.status != "revoked");
    machines.retain(|machine| named.is_empty() || named_ids.contains(&machine.device_id));
    let unknown = machines
        .iter()
        .filter(|machine| !machine.unknown.is_empty())
        .count();
    if unknown > 0 {
        note(&format!(
            "warning: machines that are left out, because their packages are not known: {unknown}"
        ));
    }
    let all = machines.iter().flat_map(|machine| &machine.packages);
    let (same, others): (BTreeSet<&str>, _) = all
        .map(|package| package.name.as_str())
        .partition(|own| own.eq_ignore_ascii_case(name));
    if !others.is_empty() {
        let others = Vec::from_iter(others).join(", ");
        note(&format!(
            "warning: these packages are built from {name} too, and each needs its own update: {others}"
        ));
    }
    let Some(package) = same.first() else {
        let message =
            format!("no selected machine is known to have such a package with the exact name {name}");
        return Err(Failure::local(
            Class::NotFound,
            message,
            format!("palyra inventory ls --package {name}"),
        ));
    };
    let has_package = |machine: &&MachineInventory| machine.packages.iter().any(|own| own.name == *package);
    let targets = machines
        .iter()
        .filter(has_package)
        .map(|machine| machine.device_id.clone());
    let work = RolloutSpec {
        capability: PACKAGES_UPGRADE.to_owned(),
        input: serde_json::json!({ "package": package }).to_string().into(),
        ..RolloutSpec::default()
    };
    update
        .options
        .only_on(targets.collect())
        .start(global, client, work)
        .await
}
