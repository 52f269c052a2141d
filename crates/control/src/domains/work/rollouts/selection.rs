//! Finds the nodes that a rollout selects. The preview and the leader share this code, so they agree.

use palyra_state::identity::{self, DeviceStatus};
use palyra_state::labels::Selector;
use palyra_state::rollouts::{Selection, limits};
use palyra_state::teams::{self, Teams};
use palyra_state::{Feature, Id, Read, cluster, facts, nodes, tables};

use crate::base::error::Error;

const UPGRADE: &str = "upgrade every replica: palyra cluster upgrade status";

/// Decides whether nodes match a selector, and are in the teams of its record.
pub(crate) struct Matcher(Option<Selector>, Option<Teams>);

impl Matcher {
    /// A matcher for this selector. An empty one matches every node, and one that cannot be parsed matches none.
    pub(crate) fn new(selector: &str, teams: Option<&Teams>) -> Matcher {
        Matcher(Selector::stored(selector), teams.cloned())
    }

    pub(crate) fn of(selection: &Selection) -> Matcher {
        Matcher::new(&selection.selector, selection.teams.as_ref())
    }

    /// Whether the node matches. A revoked device may match too.
    pub(crate) fn matches(&self, view: &dyn Read, device_id: Id) -> bool {
        teams::reaches(view, self.1.as_ref(), device_id)
            && self.0.as_ref().is_some_and(|selector| {
                selector.is_all() || {
                    let labels = nodes::labels(view, device_id);
                    let label = |key: &str| labels.get(key).map(String::as_str);
                    selector.matches_node(label, || nodes::facts(view, device_id))
                }
            })
    }
}

/// Checks a selector that will be stored, and so evaluated by whichever replica leads.
pub(crate) fn check(view: &dyn Read, typed: &str, next: &'static str) -> Result<(), Error> {
    let selector =
        Selector::parse_any_name(typed).map_err(|cause| Error::invalid("selector", cause, next))?;
    for (labelled, refusal) in selector.unknown_facts() {
        if !fleet(view, None).any(|id| labelled.matches(&nodes::labels(view, id))) {
            return Err(Error::invalid("selector", refusal, next));
        }
    }
    let added = selector.facts().find(|name| facts::ADDED_NAMES.contains(name));
    if let Some(name) = added.filter(|_| !cluster::has(view, Feature::Inventory)) {
        let key = format!("{}{name}", facts::PREFIX);
        if !fleet(view, None).any(|id| nodes::labels(view, id).contains_key(&key)) {
            let cause = format!("the fact {name} needs feature level 7");
            return Err(Error::invalid("selector", cause, UPGRADE));
        }
    }
    if selector.has_comparison() && !cluster::has(view, Feature::Comparisons) {
        let cause = "a stored comparison needs feature level 6";
        return Err(Error::invalid("selector", cause, UPGRADE));
    }
    Ok(())
}

/// Warns of each value that the selector excludes but that no node has, because a typo there widens the selection.
/// Also warns of the first value that a comparison may misread.
pub(crate) fn selector_warnings(view: &dyn Read, selector: &str) -> Vec<String> {
    let selector = Selector::stored(selector).unwrap_or_default();
    let mut compared = selector
        .has_comparison()
        .then(|| fleet(view, None))
        .into_iter()
        .flatten();
    let doubt = compared.find_map(|id| selector.doubt(&nodes::selectable(view, id)));
    let mut idle = Vec::from_iter(
        selector
            .exclusions()
            .into_iter()
            .map(|it| Matcher(Some(it), None)),
    );
    for id in fleet(view, None) {
        if idle.is_empty() {
            break;
        }
        idle.retain(|it| !it.matches(view, id) || trusted_name(view, id).is_none());
    }
    let warn =
        |it: Selector| format!("no node has {it}, so excluding it changes nothing; see `palyra node labels`");
    idle.into_iter()
        .filter_map(|it| it.0)
        .map(warn)
        .chain(doubt)
        .collect()
}

/// The ids of the registered nodes after `after`, in order.
pub(crate) fn fleet(view: &dyn Read, mut after: Option<Id>) -> impl Iterator<Item = Id> {
    let pages = std::iter::from_fn(move || {
        let page = tables::NODES.ids(view, (), after, limits::TARGET_BATCH);
        after = Some(*page.last()?);
        Some(page)
    });
    pages.flatten()
}

/// The device's name, unless it was revoked or removed.
pub(crate) fn trusted_name(view: &dyn Read, device_id: Id) -> Option<String> {
    let device = identity::device(view, device_id)?;
    (device.status() != DeviceStatus::Revoked).then_some(device.name)
}

/// The id and the name of each node that a new rollout would take as a target.
pub(crate) fn selected<'a>(
    view: &'a dyn Read,
    selection: &'a Selection,
) -> impl Iterator<Item = (Id, String)> {
    let matcher = Matcher::of(selection);
    let scanned = selection.nodes.is_empty().then(|| fleet(view, None));
    let matching = scanned
        .into_iter()
        .flatten()
        .filter(move |id| matcher.matches(view, *id));
    let ids = selection.nodes.iter().copied().chain(matching);
    ids.filter_map(move |id| Some((id, trusted_name(view, id)?)))
}
