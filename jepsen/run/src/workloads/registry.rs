//! The `registry` workload: treats the product's records as registers, and reads and writes them at each replica.
//!
//! Register `nK` is a label of a simulated node. `Register` writes it, `GetNode` reads it, and its version is the
//! registration's generation. Register `policy` is the worker policy, which supports compare-and-set (`cas`). `list`
//! reads all nodes at one revision, and a stale read is local to one replica. Nothing is deleted; `revocation` covers
//! that. Checks: `palyra_jepsen_check::registry`.
//!
//! In an existing cluster, the workload leaves the policy alone and lists only its own nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use async_trait::async_trait;
use palyra_client::new_ulid;
use palyra_jepsen_check::Facts;
use palyra_jepsen_check::context::RegisterRows;
use palyra_proto::common::v1::{Query, ReadInfo, WriteInfo};
use palyra_proto::node::v1 as node;
use palyra_proto::node::v1::fleet_service_client::FleetServiceClient;
use palyra_proto::node::v1::node_service_client::NodeServiceClient;
use palyra_proto::worker::v1 as worker;
use palyra_proto::worker::v1::worker_service_client::WorkerServiceClient;
use palyra_testkit::Identity;
use serde_json::{Value, json};
use tokio::sync::OnceCell;

use super::fleet::{self, Machine};
use super::operator::{Asked, merge, options};
use super::{Kind, Workload};
use crate::chance::Chance;
use crate::door::{Door, Miss};
use crate::record::{End, Process};
use crate::run::Run;

pub(super) const KIND: Kind = Kind {
    name: "registry",
    does: "registers in nodes' labels and in the workers' policy: reads, writes, compare-and-set, lists, stale reads",
    usual: &[
        "kill",
        "pause",
        "partition",
        "power",
        "transfer",
        "restart",
        "loss",
        "dup",
        "delay",
        "reset",
    ],
    make: || Box::new(Registry::named("n")),
};

/// The number of registers. It is small, so that clients contend for the same keys.
const KEYS: u64 = 5;
/// The share of the operations that write a node's register.
pub(crate) const WRITE_PERCENT: u64 = 35;
/// The label that holds a register's value. No selector of an existing cluster should use its name.
const LABEL: &str = "jepsen-value";
/// The key of the policy.
const POLICY: &str = "policy";
/// How much older than its reported age a stale read may be, in milliseconds. This allows for the time that passes
/// between reading two different clocks.
const STALE_SLACK_MS: f64 = 50.0;
/// Call timeout. A healthy replica responds within it, even during an election.
const CALL: Duration = Duration::from_millis(2_500);

/// The register workload. Other workloads embed it.
pub(super) struct Registry {
    /// The prefix of the machines' names.
    prefix: String,
    /// Whether the cluster has other users.
    is_shared: bool,
    /// Whether keys are device ids, as in the journal, instead of machine names.
    by_id: bool,
    ready: OnceCell<Ready>,
    /// The last value written. Every write uses a new value.
    last: AtomicU64,
}

/// Creates the workload for an existing cluster. It creates only the nodes that [`node_names`] returns.
pub(crate) fn for_existing_cluster(run_prefix: &str) -> Box<dyn Workload> {
    Box::new(Registry {
        is_shared: true,
        ..Registry::named(&format!("{run_prefix}-"))
    })
}

/// Returns the names of a run's nodes in an existing cluster.
pub(crate) fn node_names(run_prefix: &str) -> Vec<String> {
    (1..=KEYS)
        .map(|number| format!("{run_prefix}-{number}"))
        .collect()
}

struct Ready {
    machines: Vec<Machine>,
    operator: Identity,
}

/// One client of the register workload, with its connections.
pub(super) struct Hand<'a> {
    ready: &'a Ready,
    /// In a cluster with other users, the prefix of the workload's nodes.
    own_prefix: Option<&'a str>,
    by_id: bool,
    last: &'a AtomicU64,
    run: &'a Arc<Run>,
    process: Process,
    chance: Chance,
    operators: BTreeMap<u64, Door>,
    machines: BTreeMap<(u64, usize), Door>,
    at: u64,
    /// The policy version and value that this client last saw, used for its next `cas`.
    policy: Option<(u64, Value)>,
}

#[async_trait]
impl Workload for Registry {
    fn name(&self) -> &'static str {
        "registry"
    }

    fn floors(&self) -> &'static [&'static str] {
        if self.is_shared {
            return &["read", "write"];
        }
        &["read", "write", "cas"]
    }

    fn bounds(&self) -> BTreeMap<String, f64> {
        [("stale_slack_ms".to_owned(), STALE_SLACK_MS)].into()
    }

    async fn prepare(&self, run: &Arc<Run>) -> Result<()> {
        let mut machines = Vec::new();
        for number in 1..=KEYS {
            machines.push(fleet::pair(&run.cluster, &format!("{}{number}", self.prefix)).await?);
        }
        let operator = run.cluster.operator_identity()?;
        ensure!(
            self.ready.set(Ready { machines, operator }).is_ok(),
            "prepared twice"
        );
        Ok(())
    }

    async fn client(&self, run: &Arc<Run>, number: u64) -> Result<()> {
        let mut hand = self.hand(run, &format!("client {number}"))?;
        let replicas = run.cluster.replicas();
        while run.is_loading() {
            if self.is_shared {
                // Clients that roam can all wait for one silent replica, which `--max-pause` would count as an outage.
                hand.at = replicas[usize::try_from(number)? % replicas.len()];
            }
            let broke = hand.step().await;
            let stay = (!broke).then_some(hand.at);
            hand.at = run.pick(&mut hand.chance, stay);
            run.pace(&mut hand.chance).await;
        }
        Ok(())
    }

    async fn finish(&self, run: &Arc<Run>) -> Result<()> {
        let mut hand = self.hand(run, "last reads")?;
        for id in run.cluster.voters() {
            hand.at = id;
            for key in 0..self.ready()?.machines.len() {
                hand.read(key, false).await;
            }
            if run.settings.workload != "mix" && !self.is_shared {
                hand.read_policy().await;
            }
            hand.list().await;
        }
        Ok(())
    }

    fn tell(&self, facts: &mut Facts) {
        // Only the clients act as these nodes, so all of their journal rows must appear in the history.
        let machines = self.ready.get().into_iter().flat_map(|ready| &ready.machines);
        facts
            .actors
            .extend(machines.map(|machine| format!("node/{}", machine.device_id)));
    }
}

impl Registry {
    /// Creates registers that are keyed by machine name.
    pub(super) fn named(prefix: &str) -> Registry {
        Registry {
            prefix: prefix.to_owned(),
            is_shared: false,
            by_id: false,
            ready: OnceCell::new(),
            last: AtomicU64::new(0),
        }
    }

    /// Creates registers keyed by device id, to match journal rows. `policy` is left out, since rows do not describe
    /// it.
    pub(super) fn by_id(prefix: &'static str) -> Registry {
        Registry {
            by_id: true,
            ..Registry::named(prefix)
        }
    }

    /// Describes how journal rows map to registers keyed by device id.
    pub(super) fn rows() -> RegisterRows {
        RegisterRows {
            action: "node.registered".to_owned(),
            version: "generation".to_owned(),
        }
    }

    /// Returns the device ids of the workload's machines.
    pub(super) fn devices(&self) -> Result<Vec<String>> {
        let ready = self.ready()?;
        Ok(ready
            .machines
            .iter()
            .map(|machine| machine.device_id.clone())
            .collect())
    }

    fn ready(&self) -> Result<&Ready> {
        self.ready.get().context("the workload was not prepared")
    }

    /// Creates a client for these registers.
    pub(super) fn hand<'a>(&'a self, run: &'a Arc<Run>, name: &str) -> Result<Hand<'a>> {
        let mut chance = run.chance(name);
        let at = run.pick(&mut chance, None);
        Ok(Hand {
            ready: self.ready()?,
            own_prefix: self.is_shared.then_some(self.prefix.as_str()),
            // `mix` checks the journal, whose rows use device ids.
            by_id: self.by_id || run.settings.workload == "mix",
            last: &self.last,
            run,
            process: run.record.process(),
            chance,
            operators: BTreeMap::new(),
            machines: BTreeMap::new(),
            at,
            policy: None,
        })
    }
}

impl Hand<'_> {
    /// Performs one random operation. Returns whether the client should try another replica.
    async fn step(&mut self) -> bool {
        let key = self.chance.place(self.ready.machines.len());
        // Do not change the worker policy in the `mix` workload, because the `lease` workers need it to be admitted.
        let bound = if self.run.settings.workload == "mix" {
            72
        } else {
            100
        };
        match self.chance.below(bound) {
            0..WRITE_PERCENT => self.write(key).await,
            WRITE_PERCENT..65 => self.read(key, false).await,
            65..72 => self.read(key, true).await,
            72..96 if self.by_id || self.own_prefix.is_some() => self.read(key, false).await,
            72..86 => self.read_policy().await,
            86..96 => self.set_policy().await,
            _ => self.list().await,
        }
    }

    /// Sends one write or read to a removed replica.
    pub(super) async fn knock(&mut self, at: u64, changes: bool) {
        self.at = at;
        let key = self.chance.place(self.ready.machines.len());
        if changes {
            self.write(key).await;
        } else {
            self.read(key, false).await;
        }
    }

    fn operator(&mut self) -> Door {
        let (cluster, identity, at) = (&self.run.cluster, &self.ready.operator, self.at);
        self.operators
            .entry(at)
            .or_insert_with(|| cluster.door(at, identity))
            .clone()
    }

    fn machine(&mut self, key: usize) -> Door {
        let (cluster, identity, at) = (&self.run.cluster, &self.ready.machines[key].identity, self.at);
        self.machines
            .entry((at, key))
            .or_insert_with(|| cluster.door(at, identity))
            .clone()
    }

    fn key(&self, at: usize) -> &str {
        let machine = &self.ready.machines[at];
        if self.by_id {
            &machine.device_id
        } else {
            &machine.name
        }
    }

    fn name(&self) -> String {
        format!("r{}", self.at)
    }

    fn fresh(&self) -> u64 {
        self.last.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Makes one recorded call at the current replica. Returns whether the client should try another replica.
    async fn call<T, Fut: Future<Output = Result<tonic::Response<T>, tonic::Status>>>(
        &mut self,
        door: Door,
        mut asked: Asked<'_>,
        send: impl FnOnce(tonic::transport::Channel) -> Fut,
        ok: impl FnOnce(Value, &T) -> End,
    ) -> bool {
        asked.within = CALL;
        is_broken(&asked.record(&mut self.process, (self.at, &door), send, ok).await)
    }

    async fn write(&mut self, key: usize) -> bool {
        let value = self.fresh();
        let mut register = self.ready.machines[key].identity.registration(Vec::new());
        register.labels.insert(LABEL.to_owned(), value.to_string());
        let (door, request) = (self.machine(key), register.request_id.clone());
        let asked = Asked::change("write", json!({"key": self.key(key), "value": value}), &request);
        let send = |channel| async move { NodeServiceClient::new(channel).register(register).await };
        self.call(door, asked, send, |asked, done| {
            changed(asked, done.generation, done.write.as_ref())
        })
        .await
    }

    async fn read(&mut self, key: usize, stale: bool) -> bool {
        let machine = &self.ready.machines[key];
        let mut asked = json!({"key": self.key(key)});
        if stale {
            asked["stale"] = true.into();
            // A session is a client's reads at one replica.
            asked["session"] = format!("{}@{}", self.process.id(), self.name()).into();
        }
        let request = node::GetNodeRequest {
            read: Some(options(stale)),
            device_id: machine.device_id.clone(),
        };
        let door = self.operator();
        let call = self
            .process
            .invoke("read", asked.clone(), Some(&self.name()), None);
        let answer = door
            .call(CALL, |channel| async move {
                FleetServiceClient::new(channel).get_node(request).await
            })
            .await;
        let end = match &answer {
            Ok(found) => seen(asked, found.node.as_ref(), found.read.as_ref()),
            // A machine that never registered is not a node yet. The error carries no log index.
            Err(Miss::Answered(error)) if error.code == NO_SUCH_NODE && !stale => {
                End::ok(merge(asked, &json!({"version": 0, "value": null})))
            }
            Err(miss) => End::missed(miss.kind(false), asked, miss.to_string()),
        };
        self.process.end(call, end);
        is_broken(&answer)
    }

    async fn list(&mut self) -> bool {
        let request = node::ListNodesRequest {
            query: self.own_prefix.map(|prefix| Query {
                text: prefix.to_owned(),
                ..Default::default()
            }),
            read: Some(options(false)),
            ..Default::default()
        };
        let door = self.operator();
        let call = self.process.invoke("list", json!({}), Some(&self.name()), None);
        let answer = door
            .call(CALL, |channel| async move {
                FleetServiceClient::new(channel).list_nodes(request).await
            })
            .await;
        let end = match &answer {
            // The checker would take the registers on later pages for absent.
            Ok(listed)
                if self.own_prefix.is_some()
                    && listed.page.as_ref().is_some_and(|page| !page.next.is_empty()) =>
            {
                End::fail(json!({}), "the list has more than one page")
            }
            Ok(page) => {
                let entries: Vec<Value> = page.nodes.iter().filter_map(|node| self.entry(node)).collect();
                End::ok(json!({"entries": entries})).at(index(page.read.as_ref()))
            }
            Err(miss) => End::missed(miss.kind(false), json!({}), miss.to_string()),
        };
        self.process.end(call, end);
        is_broken(&answer)
    }

    fn entry(&self, info: &node::NodeInfo) -> Option<Value> {
        let machine = self
            .ready
            .machines
            .iter()
            .find(|machine| machine.device_id == info.device_id)?;
        let key = if self.by_id {
            &machine.device_id
        } else {
            &machine.name
        };
        Some(json!({"key": key, "version": info.generation, "value": value_of(info)}))
    }

    async fn read_policy(&mut self) -> bool {
        let request = worker::GetPolicyRequest {
            read: Some(options(false)),
        };
        let (door, asked) = (self.operator(), Asked::read("read", json!({"key": POLICY})));
        let send = |channel| async move { WorkerServiceClient::new(channel).get_policy(request).await };
        let mut policy = self.policy.take();
        let broken = self.call(door, asked, send, |asked, found| {
            let (version, value) = policy.insert(policy_of(found.policy.as_ref()));
            let told = merge(asked, &json!({"version": version, "value": value}));
            End::ok(told).at(index(found.read.as_ref()))
        });
        let broken = broken.await;
        self.policy = policy;
        broken
    }

    /// Makes a compare-and-set of the policy, from the version that this client last saw.
    async fn set_policy(&mut self) -> bool {
        let Some((expected_version, from)) = self.policy.take() else {
            return self.read_policy().await;
        };
        let (value, id) = (self.fresh(), new_ulid());
        let asked = json!({"key": POLICY, "from": from, "value": value});
        let request = worker::SetPolicyRequest {
            request_id: id.clone(),
            policy: Some(policy_with(value)),
            expected_version,
            ..Default::default()
        };
        let (door, asked, mut policy) = (self.operator(), Asked::change("cas", asked, &id), None);
        let send = |channel| async move { WorkerServiceClient::new(channel).set_policy(request).await };
        let broken = self.call(door, asked, send, |asked, done| {
            let version = done.policy.as_ref().map_or(0, |policy| policy.version);
            policy = Some((version, value.into()));
            changed(asked, version, done.write.as_ref())
        });
        let broken = broken.await;
        self.policy = policy;
        broken
    }
}

/// The error code for an unknown node.
const NO_SUCH_NODE: &str = "E0601";

fn is_broken<T>(answer: &Result<T, Miss>) -> bool {
    match answer {
        Ok(_) => false,
        Err(Miss::Answered(error)) => error.retryable || error.unknown,
        Err(_) => true,
    }
}

fn index(read: Option<&ReadInfo>) -> u64 {
    read.map_or(0, |read| read.index)
}

/// Builds the history record of a successful write.
fn changed(asked: Value, version: u64, write: Option<&WriteInfo>) -> End {
    let mut told = merge(asked, &json!({"version": version}));
    if write.is_some_and(|write| write.duplicate) {
        told["duplicate"] = true.into();
    }
    End::ok(told).at(write.map_or(0, |write| write.index))
}

/// Builds the history record of a successful node read.
fn seen(asked: Value, info: Option<&node::NodeInfo>, read: Option<&ReadInfo>) -> End {
    let version = info.map_or(0, |info| info.generation);
    let mut told = merge(
        asked,
        &json!({"version": version, "value": info.map_or(Value::Null, value_of)}),
    );
    if told.get("stale").is_some() {
        told["age_ms"] = read.map_or(0, |read| read.age_ms).into();
    }
    End::ok(told).at(index(read))
}

fn value_of(info: &node::NodeInfo) -> Value {
    let label = info.labels.get(LABEL).and_then(|text| text.parse::<u64>().ok());
    label.map_or(Value::Null, Value::from)
}

/// Builds a policy that encodes `value` as its only allowed image.
fn policy_with(value: u64) -> worker::FleetPolicy {
    worker::FleetPolicy {
        images: vec![format!("{value:064x}")],
        sdk_protocol_min: 1,
        sdk_protocol_max: 1,
        max_workers: 1,
        leases_per_worker: 1,
        ..Default::default()
    }
}

fn policy_of(policy: Option<&worker::FleetPolicy>) -> (u64, Value) {
    let Some(policy) = policy else {
        return (0, Value::Null);
    };
    let image = policy
        .images
        .first()
        .and_then(|image| u64::from_str_radix(image, 16).ok());
    (policy.version, image.map_or(Value::Null, Value::from))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn register_value_stored_in_a_worker_policy_can_be_read_back() {
        let mut policy = policy_with(77);
        policy.version = 4;
        assert_eq!(policy_of(Some(&policy)), (4, json!(77)));
        assert_eq!(policy_of(Some(&worker::FleetPolicy::default())), (0, Value::Null));
        assert_eq!(policy_of(None), (0, Value::Null));
    }

    #[test]
    fn recorded_stale_read_includes_version_value_age_and_revision() {
        let info = node::NodeInfo {
            generation: 3,
            labels: [(LABEL.to_owned(), "41".to_owned())].into(),
            ..Default::default()
        };
        let read = ReadInfo {
            index: 9,
            age_ms: 12,
            served_by: 1,
        };
        let told = format!(
            "{:?}",
            seen(json!({"key": "n1", "stale": true}), Some(&info), Some(&read))
        );
        for part in [
            "\"version\": Number(3)",
            "\"value\": Number(41)",
            "\"age_ms\": Number(12)",
            "rev: Some(9)",
        ] {
            assert!(told.contains(part), "{part} in {told}");
        }
    }
}
