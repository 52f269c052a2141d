//! [`Directory`]: an in-memory cache of the searchable fields of all devices and nodes, because scanning the tables of
//! a large fleet is too slow.
//!
//! The first search builds it, and each later one updates it to exactly its own view. Entries are sorted by id. A fleet
//! that needs more than [`DIRECTORY_BYTES`] has no directory, and is searched in the tables.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use palyra_replica::{Replica, Version, View};
use palyra_state::identity::{self, Ban, Device, DeviceStatus};
use palyra_state::labels::Selector;
use palyra_state::nodes::{self, Node, NodeStatus};
use palyra_state::{Id, Read, facts, tables};

use super::kinds::{CORDONED, REMOVED, scan};
use super::{Collector, Item};
use crate::base::limits::DIRECTORY_BYTES;

/// How many devices are read and joined with their nodes in one batch.
const CHUNK: usize = 256;

/// A device, and its node if it has one.
#[derive(Debug, PartialEq)]
pub(super) struct Entry {
    pub(super) id: Id,
    /// The searchable text, one item per line: the name, each label as `key=value`, and other details.
    text: Box<str>,
    name_length: u16,
    /// The key length and value length of each effective label, and whether an operator set it. The lengths are stored
    /// because keys and values may contain `=`.
    labels: Box<[(u8, u8, bool)]>,
    /// `None` for a device that was removed.
    trust: Option<DeviceStatus>,
    /// `None` for a device that has not registered as a node.
    status: Option<NodeStatus>,
    cordoned: bool,
    paired_at: u64,
    trust_since: u64,
    registered_at: u64,
    status_since: u64,
}

const _: () = assert!(palyra_state::limits::NAME_MAX <= u8::MAX as usize);

impl Entry {
    pub(super) fn read(view: &dyn Read, id: Id) -> Option<Entry> {
        match identity::device(view, id) {
            Some(device) => Some(Entry::of(&device, nodes::node(view, id).as_ref())),
            None => identity::ban(view, id).map(Entry::removed),
        }
    }

    fn of(device: &Device, node: Option<&Node>) -> Entry {
        let mut parts = Vec::with_capacity(32);
        let mut labels = Vec::with_capacity(node.map_or(0, |node| node.labels.len()) + device.labels.len());
        parts.push(device.name.as_str());
        // The same rule as in `nodes::merge_labels`, without copying the labels.
        let has_effect = |key: &str| facts::named(key).is_none() && !device.labels.contains_key(key);
        let claimed = node.into_iter().flat_map(|node| &node.labels);
        let claimed = claimed
            .filter(|(key, _)| has_effect(key))
            .map(|label| (label, false));
        for ((key, value), by_operator) in claimed.chain(device.labels.iter().map(|label| (label, true))) {
            parts.extend(["\n", key, "=", value]);
            labels.push((key.len() as u8, value.len() as u8, by_operator));
        }
        if let Some(node) = node {
            parts.extend(["\n", &node.platform, "\n", &node.agent_version]);
            parts.extend(node.capabilities.iter().flat_map(|one| ["\n", &one.name]));
            parts.extend(node.cordon.iter().flat_map(|cordon| ["\n", &cordon.reason]));
        }
        parts.extend(["\n", &device.reason]);
        Entry {
            id: device.id,
            text: parts.concat().into(),
            name_length: device.name.len() as u16,
            labels: labels.into(),
            trust: Some(device.status()),
            status: node.map(Node::status),
            cordoned: node.is_some_and(|node| node.cordon.is_some()),
            paired_at: device.paired_at,
            trust_since: device.paired_at.max(device.revoked_at),
            registered_at: node.map_or(0, |node| node.registered_at),
            status_since: node.map_or(0, |node| node.status_since),
        }
    }

    fn removed(ban: Ban) -> Entry {
        let device = Device {
            id: ban.id,
            name: ban.name,
            reason: ban.reason,
            ..Device::default()
        };
        Entry {
            trust: None,
            trust_since: ban.removed_at,
            ..Entry::of(&device, None)
        }
    }

    pub(super) fn name(&self) -> &str {
        &self.text[..self.name_length.into()]
    }

    /// The searched texts other than the name.
    pub(super) fn details(&self) -> &str {
        &self.text[self.name_length.into()..]
    }

    pub(super) fn label(&self, key: &str) -> Option<&str> {
        let mut end = usize::from(self.name_length);
        for (key_length, value_length, _) in &self.labels {
            let start = end + 1;
            let sign = start + usize::from(*key_length);
            end = sign + 1 + usize::from(*value_length);
            if self.text.as_bytes()[start..sign] == *key.as_bytes() {
                return Some(&self.text[sign + 1..end]);
            }
        }
        None
    }

    /// The name and value of each effective label, and whether an operator set it.
    pub(super) fn labels(&self) -> impl Iterator<Item = (&str, &str, bool)> {
        let mut rest = self.details();
        self.labels
            .iter()
            .map(move |(key_length, value_length, by_operator)| {
                let (key, after) = rest[1..].split_at((*key_length).into());
                let (value, after) = after[1..].split_at((*value_length).into());
                rest = after;
                (key, value, *by_operator)
            })
    }

    /// Whether the device matches a selector. Facts are not cached, so they are read if the result depends on them.
    pub(super) fn matches(&self, view: &dyn Read, selector: &Selector) -> bool {
        selector.matches_node(|key| self.label(key), || nodes::facts(view, self.id))
    }

    pub(super) fn is_trusted(&self) -> bool {
        self.trust == Some(DeviceStatus::Trusted)
    }

    /// Returns `None` for a device that has not registered as a node.
    pub(super) fn is_online(&self) -> Option<bool> {
        self.status.map(|status| status == NodeStatus::Online)
    }

    fn bytes(&self) -> usize {
        size_of::<Entry>() + self.text.len() + size_of_val(&*self.labels)
    }

    pub(super) fn offer_node(&self, to: &mut Collector<'_>) -> ControlFlow<()> {
        let Some(status) = self.status else {
            return ControlFlow::Continue(());
        };
        to.offer(&Item {
            state: status.as_str(),
            flag: self.cordoned.then_some(CORDONED),
            created: self.registered_at,
            changed: self.status_since,
            texts: &[self.details()],
            ..self.item()
        })
    }

    pub(super) fn offer_device(&self, to: &mut Collector<'_>) -> ControlFlow<()> {
        to.offer(&Item {
            state: self.trust.map_or(REMOVED, DeviceStatus::as_str),
            created: self.paired_at,
            changed: self.trust_since,
            texts: &[self.details()],
            ..self.item()
        })
    }

    fn item(&self) -> Item<'_> {
        Item {
            id: self.id,
            name: self.name(),
            node_id: Some(self.id),
            node: Some(self),
            ..Item::default()
        }
    }
}

/// Reads the entries from the tables and visits them in id order, starting after `after`.
pub(super) fn read_all(
    view: &dyn Read,
    mut after: Option<Id>,
    descending: bool,
    visit: &mut dyn FnMut(Entry) -> ControlFlow<()>,
) -> ControlFlow<()> {
    loop {
        let mut devices = Vec::with_capacity(CHUNK);
        scan(
            view,
            &tables::DEVICES.key(()),
            after,
            descending,
            &mut |_, value| {
                devices.push(tables::DEVICES.decode(value));
                go_on(devices.len() < CHUNK)
            },
        );
        // Read the tables of bans and nodes over the same id range as this batch of devices.
        let mut last = devices.get(CHUNK - 1).map(|device| device.id);
        let within = |id: Id, last: Option<Id>| {
            last.is_none_or(|last| if descending { id >= last } else { id <= last })
        };
        let mut entries = Vec::new();
        scan(
            view,
            &tables::BANS.key(()),
            after,
            descending,
            &mut |id, value| {
                go_on(within(id, last))?;
                entries.push(Entry::removed(tables::BANS.decode(value)));
                go_on(entries.len() < CHUNK)
            },
        );
        last = entries.get(CHUNK - 1).map(|ban| ban.id).or(last);
        let mut nodes = BTreeMap::new();
        scan(
            view,
            &tables::NODES.key(()),
            after,
            descending,
            &mut |id, value| {
                go_on(within(id, last))?;
                nodes.insert(id, tables::NODES.decode(value));
                ControlFlow::Continue(())
            },
        );
        devices.retain(|device| within(device.id, last));
        entries.extend(
            devices
                .iter()
                .map(|device| Entry::of(device, nodes.get(&device.id))),
        );
        entries.sort_by_key(|entry| entry.id);
        if descending {
            entries.reverse();
        }
        entries.into_iter().try_for_each(&mut *visit)?;
        if last.is_none() {
            return ControlFlow::Continue(());
        }
        after = last;
    }
}

pub(super) fn go_on(more: bool) -> ControlFlow<()> {
    if more {
        ControlFlow::Continue(())
    } else {
        ControlFlow::Break(())
    }
}

/// The cached entries of all devices, as of one version of the state.
#[derive(Default)]
pub(super) struct Directory {
    version: Option<Version>,
    pub(super) entries: Vec<Entry>,
    /// The device count at which the cache exceeded its memory budget. It is rebuilt only once there are fewer devices.
    too_many: Option<u64>,
}

/// The entries that a view shows.
#[derive(Clone, Copy)]
pub(super) struct Shown<'a> {
    pub(super) entries: &'a [Entry],
    /// See [`View::members`].
    pub(super) members: Option<&'a BTreeSet<Id>>,
}

impl<'a> Shown<'a> {
    /// The entries in id order. With `from`, only those from this id on or, if `descending`, before it.
    pub(super) fn iter(
        self,
        from: Option<Id>,
        descending: bool,
    ) -> impl DoubleEndedIterator<Item = &'a Entry> {
        let rest = match from.map(|from| self.entries.partition_point(|entry| entry.id < from)) {
            Some(at) if descending => &self.entries[..at],
            Some(at) => &self.entries[at..],
            None => self.entries,
        };
        rest.iter()
            .filter(move |entry| self.members.is_none_or(|it| it.contains(&entry.id)))
    }
}

impl Directory {
    /// Returns the entries that `view` shows, or `None` if the tables must be read. That is faster for small teams.
    pub(super) fn shown<'a>(&'a mut self, replica: &Replica, view: &'a View) -> Option<Shown<'a>> {
        let members = view.members();
        let is_small = members.is_some_and(|it| it.len() <= CHUNK);
        let entries = (!is_small).then(|| self.at(replica, &view.whole()))??;
        Some(Shown { entries, members })
    }

    /// Updates the directory to `view` and returns its entries, or `None` if they exceed the memory budget.
    fn at(&mut self, replica: &Replica, view: &View) -> Option<&[Entry]> {
        let changed = self
            .version
            .take()
            .and_then(|known| replica.changed_devices(known, view.version()));
        self.refresh(view, changed, DIRECTORY_BYTES).then(|| {
            self.version = Some(view.version());
            self.entries.as_slice()
        })
    }

    /// Reloads the changed devices, or all if `changed` is `None`. Returns whether the entries fit the budget.
    pub(super) fn refresh(&mut self, view: &dyn Read, changed: Option<BTreeSet<Id>>, budget: usize) -> bool {
        let totals = nodes::totals(view);
        let devices = totals.devices + totals.bans;
        if self.too_many.is_some_and(|too_many| devices >= too_many) {
            return false;
        }
        let fits = match changed {
            Some(changed) if changed.is_empty() => true,
            Some(changed) => {
                self.update(view, changed);
                self.entries.iter().map(Entry::bytes).sum::<usize>() <= budget
            }
            None => {
                self.entries.clear();
                self.entries
                    .reserve_exact((devices as usize).min(budget / size_of::<Entry>()));
                let mut bytes = 0;
                let read = read_all(view, None, false, &mut |entry| {
                    bytes += entry.bytes();
                    self.entries.push(entry);
                    go_on(bytes <= budget)
                });
                read.is_continue()
            }
        };
        self.too_many = (!fits).then_some(devices);
        if !fits {
            self.entries = Vec::new();
        }
        fits
    }

    fn update(&mut self, view: &dyn Read, changed: BTreeSet<Id>) {
        let (mut added, mut purged) = (Vec::new(), BTreeSet::new());
        for id in changed {
            match (
                self.entries.binary_search_by_key(&id, |entry| entry.id),
                Entry::read(view, id),
            ) {
                (Ok(at), Some(entry)) => self.entries[at] = entry,
                (Ok(_), None) => purged.extend([id]),
                (Err(_), entry) => added.extend(entry),
            }
        }
        if !purged.is_empty() {
            self.entries.retain(|entry| !purged.contains(&entry.id));
        }
        if !added.is_empty() {
            self.entries.append(&mut added);
            // The stable sort merges two sorted runs in one pass.
            self.entries.sort_by_key(|entry| entry.id);
        }
    }
}
