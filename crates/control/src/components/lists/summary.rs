//! [`Summary`] counts how many devices have each label or fact.
//!
//! Invariant: its memory is bounded however many different labels the nodes claim, and every count that it reports is
//! exact. Values that do not fit are counted together.

use std::collections::BTreeMap;

use palyra_proto::label::v1::{LabelCount, ListLabelsResponse};
use palyra_state::labels::Selector;
use palyra_state::{Read, facts, nodes};

use super::directory::Entry;

/// The maximum number of different names that are counted.
const NAMES: usize = 200;
/// The maximum number of different values that are counted for one name.
const VALUES: usize = 1_000;
/// The number of values that are reported for each name, unless only one name was requested.
const SHOWN: usize = 20;

/// The request and the counts so far.
#[derive(Default)]
pub(crate) struct Summary {
    selector: Selector,
    /// The only name to count; empty for all.
    name: String,
    of_facts: bool,
    /// Whether the caller may not see addresses.
    is_viewer: bool,
    names: BTreeMap<String, Values>,
    nodes: u64,
    truncated: bool,
}

#[derive(Default)]
struct Values {
    /// The counts of each value, without its name and value.
    counts: BTreeMap<String, LabelCount>,
    /// The number of devices with a value that did not fit.
    others: u64,
}

impl Summary {
    /// Starts a count of labels or facts over the devices that match `selector`.
    pub(crate) fn new(selector: Selector, name: &str, of_facts: bool, is_viewer: bool) -> Summary {
        let needs_prefix = of_facts && !name.is_empty() && !name.starts_with(facts::PREFIX);
        Summary {
            selector,
            name: [if needs_prefix { facts::PREFIX } else { "" }, name].concat(),
            of_facts: of_facts || name.starts_with(facts::PREFIX),
            is_viewer,
            ..Summary::default()
        }
    }

    pub(super) fn add(&mut self, view: &dyn Read, entry: &Entry) {
        if !entry.is_trusted() || !entry.matches(view, &self.selector) {
            return;
        }
        self.nodes += 1;
        if !self.of_facts {
            for (name, value, by_operator) in entry.labels() {
                self.count(entry, name, value, by_operator);
            }
            return;
        }
        for (name, value) in nodes::facts(view, entry.id) {
            let prefixed = format!("{}{name}", facts::PREFIX);
            if name != facts::ADDRESS {
                self.count(entry, &prefixed, &value, false);
            } else if !self.is_viewer {
                for address in value.split(' ') {
                    self.count(entry, &prefixed, address, false);
                }
            }
        }
    }

    fn count(&mut self, entry: &Entry, name: &str, value: &str, by_operator: bool) {
        if !self.name.is_empty() && self.name != name {
            return;
        }
        let Some(values) = slot(&mut self.names, name, NAMES) else {
            self.truncated = true;
            return;
        };
        match slot(&mut values.counts, value, VALUES) {
            Some(count) => {
                count.nodes += 1;
                count.set_by_operators += u64::from(by_operator);
                count.online += u64::from(entry.is_online() == Some(true));
                count.offline += u64::from(entry.is_online() == Some(false));
            }
            None => values.others += 1,
        }
    }

    pub(super) fn finish(self) -> ListLabelsResponse {
        let mut response = ListLabelsResponse {
            nodes: self.nodes,
            truncated: self.truncated,
            ..ListLabelsResponse::default()
        };
        let shown = if self.name.is_empty() { SHOWN } else { VALUES };
        for (name, values) in self.names {
            let mut counts = Vec::from_iter(values.counts);
            counts.sort_by_key(|(_, count)| std::cmp::Reverse(count.nodes));
            let hidden = counts.iter().skip(shown).map(|(_, count)| count.nodes);
            let others = values.others + hidden.sum::<u64>();
            for (value, count) in counts.into_iter().take(shown) {
                response.labels.push(LabelCount {
                    name: name.clone(),
                    value,
                    ..count
                });
            }
            if others > 0 {
                response.other_nodes.insert(name, others);
            }
        }
        response
    }
}

/// Returns the value under `key`, and creates it if the map has fewer than `limit` entries.
fn slot<'a, V: Default>(map: &'a mut BTreeMap<String, V>, key: &str, limit: usize) -> Option<&'a mut V> {
    if map.len() < limit && !map.contains_key(key) {
        map.insert(key.to_owned(), V::default());
    }
    map.get_mut(key)
}
