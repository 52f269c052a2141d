//! The handlers with which nodes upload their lists of packages, and operators ask about them.
//!
//! Invariants: a list reaches the log only if it matches its digest and the cluster lacks it; a machine whose list is
//! missing for any reason is reported as unknown, and never as one that lacks a package.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::ops::Range;

use bytes::Bytes;
use palyra_platform as platform;
use palyra_proto::common::v1::PageInfo;
use palyra_proto::inventory::v1 as wire;
use palyra_state::facts::INVENTORY;
use palyra_state::inventory::list::{COMPRESSED_MAX, Inventory, Package, TEXT_MAX, UNREADABLE, split_epoch};
use palyra_state::inventory::{self, Change, ReportInventory};
use palyra_state::labels::Selector;
use palyra_state::nodes::{self, Facts, NodeStatus};
use palyra_state::{Code, Digest, Feature, Id, Read, Reject, backup, identity, names};

use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::pages::page_start;
use crate::base::{selector, viewer};
use crate::components::lists::selector_with;
use crate::control::Control;
use crate::domains::nodes::registration::node_id;
use crate::domains::work::rollouts::selection::{self, Matcher};

/// The most nodes that one page examines. Each page reads the lists again, so pages are larger than in other lists.
const PAGE_NODES: usize = 5_000;
/// A page ends once it has this many packages.
const PAGE_PACKAGES: usize = 10_000;
/// A page ends once it has read this many lists, so that it takes about a second at most.
const PAGE_SYSTEMS: usize = 1_000;

/// Whether the cluster wants the list that these facts name.
pub(super) fn is_lacking(state: &dyn Read, facts: &Facts) -> bool {
    inventory::digest_in(facts).is_some_and(|digest| inventory::is_wanted(state, digest))
}

/// Returns the text of a list. A longer one than [`TEXT_MAX`] is cut where [`Inventory::parse`] refuses it.
fn decompress(list: &[u8]) -> Result<String, String> {
    let mut text = String::new();
    let mut decoder = flate2::bufread::DeflateDecoder::new(list).take(TEXT_MAX as u64 + 1);
    decoder
        .read_to_string(&mut text)
        .map_err(|error| error.to_string())?;
    Ok(text)
}

/// Checks an uploaded list, and returns its digest.
fn digest_of(list: &[u8]) -> Result<Digest, String> {
    if list.len() > COMPRESSED_MAX {
        return Err(format!("it has more than {COMPRESSED_MAX} bytes"));
    }
    let text = decompress(list)?;
    Inventory::parse(&text)?;
    Ok(Digest::of(text.as_bytes()))
}

/// The packages that a request asks for.
enum Wanted {
    None,
    All,
    Named { name: String, below: String },
}

impl Wanted {
    fn of(package: &str, below: &str) -> Result<Wanted, Error> {
        let name = package.trim().to_owned();
        let below = below.trim().to_owned();
        let is_part_of_name =
            |character: char| character.is_ascii_alphanumeric() || "+-._".contains(character);
        let is_part_of_version = |character: char| is_part_of_name(character) || ":~^".contains(character);
        if !name.chars().all(is_part_of_name) {
            let next = "give one whole name, without a pattern, a version or an architecture";
            return Err(Error::bad_value(
                "package",
                package,
                "the name of a package",
                next,
            ));
        }
        let is_version =
            below.starts_with(|first: char| first.is_ascii_digit()) && below.chars().all(is_part_of_version);
        match (name.is_empty(), below.is_empty()) {
            (true, true) => Ok(Wanted::None),
            (true, false) => Err(Error::invalid(
                "below",
                "it needs a package",
                "add --package NAME",
            )),
            (false, false) if !is_version => {
                let next = "write it as the machine does, such as 3.0.11-1~deb12u2 or 1:3.0.7-27.el9";
                Err(Error::bad_value(
                    "below",
                    &below,
                    "the version of a package",
                    next,
                ))
            }
            (false, _) => Ok(Wanted::Named { name, below }),
        }
    }
}

/// The time that the cluster's last restore has lost.
struct Gap {
    times: Range<u64>,
    /// The log index of the restore.
    index: u64,
}

impl Gap {
    fn of(view: &dyn Read, now: u64) -> Option<Gap> {
        let restoration = backup::restoration(view).filter(|restoration| restoration.last_index != 0)?;
        Some(Gap {
            times: restoration.known_until(view) + 1..restoration.serves_nodes_since(now),
            index: restoration.index,
        })
    }
}

/// Answers one request about many machines, and reads each distinct list once.
struct Survey<'a> {
    view: &'a dyn Read,
    wanted: Wanted,
    /// The time to answer for, or `u64::MAX` for the present.
    at: u64,
    horizon: u64,
    gap: Option<Gap>,
    /// The part of the answer that is the same for all machines with a system. `None` if its list is missing.
    systems: BTreeMap<Digest, Option<wire::MachineInventory>>,
    version_with_epoch: String,
}

impl<'a> Survey<'a> {
    fn new(view: &'a dyn Read, wanted: Wanted, at_ms: u64, now: u64) -> Survey<'a> {
        Survey {
            view,
            wanted,
            at: if at_ms == 0 { u64::MAX } else { at_ms },
            horizon: inventory::horizon(view, now),
            gap: Gap::of(view.whole(), now),
            systems: BTreeMap::new(),
            version_with_epoch: String::new(),
        }
    }

    fn machine(&mut self, id: Id) -> wire::MachineInventory {
        let history = inventory::history_of(self.view, id);
        let change = history.at(self.at);
        let unknown = |cause: String| wire::MachineInventory {
            unknown: cause,
            ..wire::MachineInventory::default()
        };
        let mut machine = if self.gap.as_ref().is_some_and(|gap| gap.times.contains(&self.at)) {
            unknown("the cluster was restored from a state before that time".to_owned())
        } else {
            let found = change.and_then(|change| self.system(change.digest?));
            found.unwrap_or_else(|| unknown(self.why_unknown(id, change, history.changes.last().copied())))
        };
        let device = identity::device(self.view, id).unwrap_or_default();
        let node = nodes::node(self.view, id).unwrap_or_default();
        if node.status() != NodeStatus::Online {
            let mut left = left_at(&node);
            if let Some(gap) = self.gap.as_ref().filter(|gap| node.last_epoch < gap.index) {
                // The restored cluster has closed a session that it never had.
                left = left.min(gap.times.start);
            }
            machine.offline_since_ms = if left < self.at { left } else { 0 };
        }
        machine.status = match device.status() {
            identity::DeviceStatus::Revoked => "revoked".to_owned(),
            _ => node.status().as_str().to_owned(),
        };
        machine.node = device.name;
        machine.device_id = id.to_string();
        machine.since_ms = change.map_or(0, |change| change.at);
        machine
    }

    fn system(&mut self, digest: Digest) -> Option<wire::MachineInventory> {
        if !self.systems.contains_key(&digest) {
            let system = self.read_system(digest);
            self.systems.insert(digest, system);
        }
        self.systems[&digest].clone()
    }

    fn read_system(&mut self, digest: Digest) -> Option<wire::MachineInventory> {
        let text = decompress(&inventory::list(self.view, digest)?).ok()?;
        let list = Inventory::parse(&text).ok()?;
        let selected = list
            .packages
            .iter()
            .filter(|package| self.selects(&list, package));
        Some(wire::MachineInventory {
            packages: selected.map(package_info).collect(),
            package_count: u32::try_from(list.packages.len()).unwrap_or(u32::MAX),
            digest: digest.to_string(),
            manager: list.manager.as_str().to_owned(),
            os: list.os.to_owned(),
            os_release: list.os_release.to_owned(),
            ..wire::MachineInventory::default()
        })
    }

    fn selects(&mut self, list: &Inventory<'_>, package: &Package<'_>) -> bool {
        let Wanted::Named { name, below } = &self.wanted else {
            return matches!(self.wanted, Wanted::All);
        };
        let Some(version) = package.version_as(name) else {
            return false;
        };
        // The files of a package that is not completely installed may still be those of its last version.
        if below.is_empty() || !package.state.is_empty() || list.manager.compare(version, below).is_lt() {
            return true;
        }
        if split_epoch(below).0.is_empty() && list.manager.compare(split_epoch(version).1, below).is_lt() {
            version.clone_into(&mut self.version_with_epoch);
        }
        false
    }

    fn why_unknown(&self, id: Id, change: Option<Change>, last: Option<Change>) -> String {
        let cause = match change {
            _ if change != last && self.at < self.horizon => "the history does not reach back that far",
            None if last.is_some() => "the machine's history begins later",
            Some(Change { digest: None, .. }) if change != last => "the machine reported no packages then",
            Some(_) if change != last => "its list of that time is not stored",
            Some(Change { digest: Some(_), .. }) if inventory::is_full(self.view) => {
                "the cluster has no room for its list"
            }
            Some(Change { digest: Some(_), .. }) => "its list has not been uploaded yet",
            _ => return why_not_reported(self.view, id),
        };
        cause.to_owned()
    }
}

/// When a node that is not online lost its connection.
fn left_at(node: &nodes::Node) -> u64 {
    let mut conditions = node.conditions.iter();
    let connected = conditions.find(|condition| condition.kind() == nodes::ConditionKind::Connected);
    connected.map_or(node.status_since, |condition| condition.since)
}

fn why_not_reported(view: &dyn Read, id: Id) -> String {
    let facts = nodes::reported_facts(view, id);
    if let Some(cause) = facts
        .values
        .get(INVENTORY)
        .and_then(|fact| fact.strip_prefix(UNREADABLE))
    {
        return cause.to_owned();
    }
    match nodes::node(view, id).and_then(|node| Some(node.capability(names::PACKAGES_LIST)?.local_mediation))
    {
        None => "it does not offer packages.list; on the machine, as root: palyra-agent manage",
        Some(true) => "its packages.list needs consent at the machine",
        Some(false) => "its agent has reported no packages; that needs release 0.5",
    }
    .to_owned()
}

fn package_info(package: &Package<'_>) -> wire::Package {
    wire::Package {
        name: package.name.to_owned(),
        version: package.version.to_owned(),
        arch: package.arch.to_owned(),
        source: package.source.to_owned(),
        source_version: package.source_version.to_owned(),
        state: package.state.to_owned(),
    }
}

fn list_page(
    mut survey: Survey<'_>,
    matcher: &Matcher,
    after: Option<Id>,
    limit: usize,
) -> wire::ListInventoryResponse {
    let view = survey.view;
    let mut response = wire::ListInventoryResponse::default();
    let mut page = PageInfo::default();
    let mut packages = 0;
    for (examined, id) in (1..).zip(selection::fleet(view, after)) {
        if matcher.matches(view, id) {
            let machine = survey.machine(id);
            let is_filtered = matches!(survey.wanted, Wanted::Named { .. });
            if is_filtered && machine.packages.is_empty() && machine.unknown.is_empty() {
                response.others += 1;
                if machine.offline_since_ms != 0 {
                    response.others_away += 1;
                }
            } else {
                packages += machine.packages.len();
                response.machines.push(machine);
            }
        }
        if examined >= limit || packages >= PAGE_PACKAGES || survey.systems.len() >= PAGE_SYSTEMS {
            page.next = id.to_string();
            break;
        }
    }
    response.page = Some(page);
    response.horizon_ms = survey.horizon;
    response.version_with_epoch = survey.version_with_epoch;
    response
}

impl Control {
    /// Whether nodes may report their inventory, and the other facts of feature level 7.
    #[must_use]
    pub fn stores_inventory(&self) -> bool {
        self.replica().has(Feature::Inventory)
    }

    /// Whether the node should upload its list of packages.
    #[must_use]
    pub fn lacks_inventory(&self, caller: &Caller) -> bool {
        let lacks = |id| {
            self.replica()
                .look(|state| is_lacking(state, &nodes::reported_facts(state, id)))
        };
        node_id(caller).is_ok_and(lacks)
    }

    /// Stores the list that a node's facts name, unless the cluster has it. The caller must be admitted as that node.
    pub async fn report_inventory(&self, caller: &Caller, list: Bytes) -> Result<(), Error> {
        let device_id = node_id(caller)?;
        self.one_report_at_a_time(device_id, self.store_inventory(caller, device_id, list))
            .await
    }

    async fn store_inventory(&self, caller: &Caller, device_id: Id, list: Bytes) -> Result<(), Error> {
        let (view, _) = self.read(None).await?;
        let facts = nodes::reported_facts(&view, device_id);
        if !is_lacking(&view, &facts) {
            return Ok(());
        }
        drop(view);
        let invalid =
            |cause: String| Error::invalid("list", cause, "report the facts, and then upload their list");
        let uploaded = list.clone();
        let digest = platform::blocking(move || digest_of(&uploaded))
            .await
            .map_err(invalid)?;
        if Some(digest) != inventory::digest_in(&facts) {
            return Err(invalid("it does not match the fact `inventory`".to_owned()));
        }
        let command = ReportInventory {
            device_id,
            digest,
            list,
        };
        self.write(self.fresh_id(), caller.actor(), command)
            .await
            .map(drop)
    }

    /// Lists one page of the machines that have a package, or may have it.
    pub async fn list_inventory(
        &self,
        caller: &Caller,
        request: wire::ListInventoryRequest,
    ) -> Result<wire::ListInventoryResponse, Error> {
        let parsed = selector_with(&request.selector, Selector::parse_any_name)?;
        viewer::check_selector(caller, &parsed)?;
        let wanted = Wanted::of(&request.package, &request.below)?;
        let after = page_start(request.page.as_ref())?;
        let limit = match request.page.map_or(0, |page| page.limit as usize) {
            0 => PAGE_NODES,
            asked => asked.min(PAGE_NODES),
        };
        let (view, read) = self.read(request.read).await?;
        let now = self.now_ms(&view);
        let list = move || {
            let selector = parsed.to_string();
            if !selector.is_empty() {
                selection::check(&view, &selector, "try it: palyra node ls -l SELECTOR")?;
            }
            let survey = Survey::new(&view, wanted, request.at_ms, now);
            let mut response = list_page(survey, &Matcher::new(&selector, None), after, limit);
            response.read = Some(read);
            Ok(response)
        };
        self.lists().in_turn(list).await
    }

    /// Returns all packages of one machine.
    pub async fn get_inventory(
        &self,
        _: &Caller,
        request: wire::GetInventoryRequest,
    ) -> Result<wire::GetInventoryResponse, Error> {
        let (view, read) = self.read(request.read).await?;
        let now = self.now_ms(&view);
        let get = move || {
            let id = selector::node(&view, &request.node)?;
            nodes::node(&view, id).ok_or_else(|| Reject::new(Code::NodeUnknown, [&id]))?;
            let changes = inventory::history_of(&view, id).changes;
            Ok(wire::GetInventoryResponse {
                machine: Some(Survey::new(&view, Wanted::All, request.at_ms, now).machine(id)),
                changes_ms: changes.iter().map(|change| change.at).collect(),
                read: Some(read),
            })
        };
        self.lists().in_turn(get).await
    }
}
