//! Facts: what an agent reports about its machine, such as the operating system, hardware and addresses.
//!
//! [`Facts`] has a table of its own, so that the node record, which every job decodes, stays small. Invariants: only a
//! registered node has facts; they change at most `limits::FACTS_BURST` times in a row, and then once in each
//! `limits::FACTS_INTERVAL`; the access policy never reads them. The versions of installed bundles and the states of
//! health checks each have a higher rate limit of their own, so that a change shows at once.

use std::collections::BTreeMap;

use palyra_types::facts::{
    BUNDLE, CAUSE, CHECK, CHOICE_MAX, CHOICES, Health, INVENTORY, OS_IMAGE, OS_SLOT, PORTS, STATE, check_of,
};

use crate::ids::Id;
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::reply::Reply;
use crate::txn::Txn;
use crate::{Feature, check, cluster, failures, inventory, limits, runs, tables};

/// The facts that a node last reported.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Facts {
    /// The value of each fact, by its name without the prefix.
    #[prost(btree_map = "string, string", tag = "1")]
    pub values: BTreeMap<String, String>,
    /// When the facts last changed.
    #[prost(uint64, tag = "2")]
    pub changed_at: u64,
    /// When the node may again change its facts `limits::FACTS_BURST` times in a row: the state of a token bucket.
    #[prost(uint64, tag = "3")]
    pub refilled_at: u64,
    /// Likewise for reports that change the node's bundles, ports, packages or system image, and
    /// `limits::BUNDLE_FACTS_BURST`.
    #[prost(uint64, tag = "4")]
    pub bundles_refilled_at: u64,
    /// Likewise for reports that change its checks, and `limits::CHECK_FACTS_BURST`. 0: it has never reported one.
    #[prost(uint64, tag = "5")]
    pub checks_refilled_at: u64,
}

/// The name and version of each bundle among these facts.
fn bundles_in(facts: &BTreeMap<String, String>) -> impl Iterator<Item = (&str, &str)> {
    facts
        .iter()
        .filter_map(|(name, version)| Some((name.strip_prefix(BUNDLE)?, version.as_str())))
}

fn checks_in(facts: &BTreeMap<String, String>) -> impl Iterator<Item = (&String, &String)> {
    facts.iter().filter(|(name, _)| check_of(name).is_some())
}

fn states_in(facts: &BTreeMap<String, String>) -> impl Iterator<Item = (&String, &String)> {
    facts.iter().filter(|(name, _)| name.starts_with(STATE))
}

impl Facts {
    /// The name and the text of the state of each bundle.
    pub fn states(&self) -> impl Iterator<Item = (&str, &str)> {
        states_in(&self.values).map(|(name, text)| (&name[STATE.len()..], text.as_str()))
    }

    /// The name and version of each bundle that the node has installed.
    pub fn bundles(&self) -> impl Iterator<Item = (&str, &str)> {
        bundles_in(&self.values)
    }

    /// The name, state and cause of each health check.
    pub fn checks(&self) -> impl Iterator<Item = (&str, Health, &str)> {
        // A fact with such a name from below feature level 6 is no check.
        self.values
            .iter()
            .filter(|_| self.checks_refilled_at > 0)
            .filter_map(|(name, state)| {
                let name = name.strip_prefix(CHECK)?;
                let cause = self
                    .values
                    .get(&format!("{CAUSE}{name}"))
                    .map_or("", String::as_str);
                Some((name, Health::parse(state).unwrap_or(Health::Unknown), cause))
            })
    }

    /// The names of the ports that the node lists.
    pub fn ports(&self) -> impl Iterator<Item = &str> {
        let listed = self.values.get(PORTS).into_iter().flat_map(|it| it.split(' '));
        listed.filter(|it| crate::names::is_port(it))
    }

    pub(crate) fn is_unhealthy(&self) -> bool {
        self.checks().any(|(_, state, _)| state != Health::Ok)
    }

    /// The token bucket that pays for a change to `new`: its state, its size, and the time for one token.
    fn bucket(&mut self, r: &dyn Read, new: &BTreeMap<String, String>) -> (&mut u64, u64, u64) {
        let changes_checks =
            checks_in(&self.values).ne(checks_in(new)) && cluster::has(r, Feature::HealthChecks);
        self.checks_refilled_at = self.checks_refilled_at.max(changes_checks.into());
        let changes_ports = self.values.get(PORTS) != new.get(PORTS) && cluster::has(r, Feature::Ports);
        let changes_states =
            states_in(&self.values).ne(states_in(new)) && cluster::has(r, Feature::Deployments);
        let changes_software = [INVENTORY, OS_IMAGE, OS_SLOT]
            .iter()
            .any(|name| self.values.get(*name) != new.get(*name))
            && cluster::has(r, Feature::Inventory);
        let changes_choices = CHOICES
            .iter()
            .any(|name| self.values.get(*name) != new.get(*name))
            && cluster::has(r, Feature::OwnerChoices);
        let is_deliberate = changes_ports || changes_states || changes_software || changes_choices;
        if is_deliberate || self.bundles().ne(bundles_in(new)) {
            (
                &mut self.bundles_refilled_at,
                limits::BUNDLE_FACTS_BURST,
                limits::BUNDLE_FACTS_INTERVAL,
            )
        } else if changes_checks {
            (
                &mut self.checks_refilled_at,
                limits::CHECK_FACTS_BURST,
                limits::CHECK_FACTS_INTERVAL,
            )
        } else {
            (&mut self.refilled_at, limits::FACTS_BURST, limits::FACTS_INTERVAL)
        }
    }

    /// Whether the node reports an MCP server that keeps failing.
    #[must_use]
    pub fn has_failing_mcp(&self) -> bool {
        self.values.contains_key(palyra_types::facts::MCP_FAILING)
    }

    /// The capabilities and bundles that the node cannot offer, with the causes.
    #[must_use]
    pub fn unavailable(&self) -> Option<&str> {
        self.values
            .get(palyra_types::facts::UNAVAILABLE)
            .map(String::as_str)
    }
}

/// The bytes of the facts about the owner's choices that have their own limit.
fn choices_size(r: &dyn Read, values: &BTreeMap<String, String>) -> usize {
    let present = CHOICES.iter().filter_map(|name| values.get(*name));
    let size = present.map(|value| value.len().min(CHOICE_MAX)).sum();
    if size > 0 && cluster::has(r, Feature::OwnerChoices) {
        size
    } else {
        0
    }
}

/// Replaces a node's facts. Changes nothing if they are the same. Actor: that node. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ReportFacts {
    /// The node's device id.
    #[prost(message, required, tag = "1")]
    pub device_id: Id,
    /// All facts, by name. A name that this version does not know is stored too.
    #[prost(btree_map = "string, string", tag = "2")]
    pub values: BTreeMap<String, String>,
    /// The last lines of log of what has begun to fail, by the fact `check.NAME` or `state.NAME`. Needs feature
    /// level 7.
    #[prost(btree_map = "string, string", tag = "3")]
    pub excerpts: BTreeMap<String, String>,
}

impl ReportFacts {
    /// Returns the record that the report would replace at `now`, or `None` if it would change nothing. A replica calls
    /// this before it proposes the report, so that only a real change reaches the log.
    ///
    /// # Errors
    /// The facts are invalid or change too often, or the node is not registered.
    pub fn replaces(&self, r: &dyn Read, now: u64) -> Result<Option<Facts>, Reject> {
        let id = self.device_id;
        let (mut bundles, mut size) = (0, palyra_types::facts::size(&self.values));
        for (name, version) in bundles_in(&self.values) {
            check::filled("the version of a bundle", version, limits::NAME_MAX)?;
            bundles += 1;
            size -= BUNDLE.len() + name.len() + version.len();
        }
        let ports = self.values.get(PORTS).filter(|_| cluster::has(r, Feature::Ports));
        size -= ports
            .map_or(0, String::len)
            .min(limits::PORTS * (limits::PORT_NAME + 1));
        size -= choices_size(r, &self.values);
        let has_checks = cluster::has(r, Feature::HealthChecks);
        let checks = Vec::from_iter(checks_in(&self.values).filter(|_| has_checks));
        for (name, value) in &checks {
            check::text("the result of a check", value, limits::CHECK_CAUSE)?;
            size -= name.len() + value.len();
        }
        check::count("the results of checks", checks.len(), 2 * limits::CAPABILITIES)?;
        let has_states = cluster::has(r, Feature::Deployments);
        let states = Vec::from_iter(states_in(&self.values).filter(|_| has_states));
        let states_size = states.iter().map(|(name, text)| name.len() + text.len()).sum();
        check::count(
            "the text of the bundles' states",
            states_size,
            limits::STATE_FACTS_BYTES,
        )?;
        size -= states_size;
        check::count("the list of bundles", bundles, limits::BUNDLE_FACTS)?;
        check::count(
            "the map of facts",
            self.values.len() - bundles - checks.len() - states.len(),
            limits::FACTS,
        )?;
        if size > limits::FACTS_BYTES {
            let cause = format_args!("it has {size} bytes; the limit is {}", limits::FACTS_BYTES);
            return Err(check::invalid("the map of facts", &cause));
        }
        for (name, value) in &self.values {
            if !check::is_short_name(
                name.strip_prefix(BUNDLE)
                    .or(check_of(name).filter(|_| has_checks))
                    .or(name.strip_prefix(STATE).filter(|_| has_states))
                    .unwrap_or(name),
            ) {
                let cause = format_args!("{} is not a valid name", check::quoted(name));
                return Err(check::invalid("a fact", &cause));
            }
            check::text("the value of a fact", value, limits::FACTS_BYTES)?;
        }
        if !tables::NODES.has(r, id) {
            return Err(Reject::new(Code::NodeNotRegistered, [&id]));
        }
        let before = reported_facts(r, id);
        if before.values == self.values {
            return Ok(None);
        }
        let mut paying = before.clone();
        let (refilled_at, burst, interval) = paying.bucket(r, &self.values);
        match refilled_at
            .saturating_sub(now)
            .saturating_sub((burst - 1) * interval)
        {
            0 => Ok(Some(before)),
            wait => Err(Reject::new(Code::FactsTooFrequent, [&id, &wait])),
        }
    }
}

pub(super) fn report(txn: &mut Txn<'_>, command: &ReportFacts) -> Result<Reply, Reject> {
    let (id, now) = (command.device_id, txn.now);
    let Some(before) = command.replaces(txn, now)? else {
        return Ok(Reply::done());
    };
    let failed_before = failures::present(txn, id, &before);
    let mut after = before.clone();
    let (refilled_at, _, interval) = after.bucket(txn, &command.values);
    *refilled_at = (*refilled_at).max(now).saturating_add(interval);
    (after.values, after.changed_at) = (command.values.clone(), now);
    txn.put(&tables::FACTS, id, &after);
    // Deliberate bug for the fault harness: a node that has recovered is not taken out of the index.
    let was_listed = before.is_unhealthy() && !palyra_fault::planted("recovered-node-stays-listed");
    txn.reindex(
        &tables::NODES_UNHEALTHY,
        was_listed.then_some(id),
        after.is_unhealthy().then_some(id),
    );
    let is_degraded = after.unavailable().is_some() && cluster::has(txn, Feature::NodeProblems);
    let listed = (is_degraded || after.has_failing_mcp()).then_some(id);
    txn.reindex(
        &tables::NODES_DEGRADED,
        tables::NODES_DEGRADED.has(txn, id).then_some(id),
        listed,
    );
    let dropped = before
        .values
        .keys()
        .filter(|name| !after.values.contains_key(*name));
    let differs = |name: &&String| before.values.get(*name) != after.values.get(*name);
    let changed = after.values.keys().filter(differs).chain(dropped);
    let names: Vec<&str> = changed.map(String::as_str).collect();
    txn.emit("node.facts_changed", id, [("facts", names.join(" "))]);
    let changes_bundles = names
        .iter()
        .any(|name| name.starts_with(STATE) || name.starts_with(BUNDLE));
    if changes_bundles && cluster::has(txn, Feature::BundleHealth) {
        super::outages::update(txn, id, &after);
    }
    failures::update(txn, id, &failed_before, &after, &command.excerpts);
    if names.contains(&INVENTORY) {
        inventory::record(txn, id, &after);
    }
    // A queued run may require the new facts.
    runs::fill(txn, id);
    Ok(Reply::done())
}

/// Deletes a node's facts. Writes nothing if it has none, as replicas below feature level 5 do.
pub(crate) fn forget_facts(txn: &mut Txn<'_>, device_id: Id) {
    if tables::FACTS.has(txn, device_id) {
        failures::end_all(txn, device_id);
        inventory::record(txn, device_id, &Facts::default());
        txn.delete(&tables::FACTS, device_id);
    }
    if tables::BUNDLE_OUTAGES.has(txn, device_id) {
        txn.delete(&tables::BUNDLE_OUTAGES, device_id);
    }
    for index in [&tables::NODES_DEGRADED, &tables::NODES_UNHEALTHY] {
        if index.has(txn, device_id) {
            txn.delete(index, device_id);
        }
    }
}

/// The ids of up to `limit` nodes whose latest facts name a failing MCP server, or something that they cannot offer.
#[must_use]
pub fn degraded(r: &dyn Read, limit: usize) -> Vec<Id> {
    tables::NODES_DEGRADED.ids(r, (), None, limit)
}

/// The facts that a node reported; empty if it never did.
#[must_use]
pub fn reported_facts(r: &dyn Read, device_id: Id) -> Facts {
    tables::FACTS.get(r, device_id).unwrap_or_default()
}

/// The fields of [`super::Node`] that count as facts.
#[derive(Clone, PartialEq, prost::Message)]
struct Registration {
    #[prost(string, tag = "2")]
    platform: String,
    #[prost(string, tag = "3")]
    agent_version: String,
}

/// All facts about a node by name: those that it reported, and `arch` and `agent_version` from its registration, which
/// even an agent that reports no facts has.
#[must_use]
pub fn facts(r: &dyn Read, device_id: Id) -> BTreeMap<String, String> {
    let Some(node) = tables::NODES.part::<Registration>(r, device_id) else {
        return BTreeMap::new();
    };
    let mut all = reported_facts(r, device_id).values;
    let arch = node.platform.split_once('/').map_or("", |(_, arch)| arch);
    all.insert("arch".to_owned(), arch.to_owned());
    all.insert("agent_version".to_owned(), node.agent_version);
    all.retain(|_, value| !value.is_empty());
    all
}
