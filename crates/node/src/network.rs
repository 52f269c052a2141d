//! The node's network settings: its proxy, the addresses that lead to its cluster, and the way that worked last.
//!
//! This module keeps them in the data directory and passes them to [`palyra_client::way`], which every connection uses.
//!
//! Invariant: a proxy's URL may contain a password, so it is stored only in a file with mode 0600. It is not one of the
//! [`crate::config::options::Options`], which appear in process lists and in systemd units.

pub(crate) mod seeds;

use std::collections::BTreeMap;
use std::path::Path;

use palyra_client::way::{self, Alternatives, NamedProxy, Taken, Way};
use palyra_host::error::{Error, Kind, Result};
use palyra_host::proxy::{Proxies, Proxy};
use palyra_pki::Address;
use palyra_pki::layout::{BASE_PORT, ENROL_PORT, NODE_PORT};
use serde::{Deserialize, Serialize};

use crate::config::transport::Choice;
use crate::data_dir::{DataDir, KnownReplica, NodeConfig};
use seeds::is_https_port;

const PROXY: &str = "run/proxy.json";
const WAYS: &str = "identity/ways.json";
/// The variables that are kept for an agent that starts without them, such as at boot.
const VARIABLES: [&str; 6] = [
    "https_proxy",
    "HTTPS_PROXY",
    "all_proxy",
    "ALL_PROXY",
    "no_proxy",
    "NO_PROXY",
];
/// The most entry addresses that are kept. A ticket holds as many.
const ENTRIES_MAX: usize = 9;

/// The proxy settings of the last command that paired, started or installed the agent.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct SavedProxy {
    option: Option<String>,
    variables: BTreeMap<String, String>,
}

impl SavedProxy {
    fn read(data: Option<&DataDir>) -> Result<SavedProxy> {
        let saved = data.map(|data| data.read_json(PROXY)).transpose()?;
        Ok(saved.flatten().unwrap_or_default())
    }

    /// Overrides the saved settings with those of this process. A shell without a proxy variable removes nothing, so
    /// that a restart from such a shell does not cut the node off.
    fn updated(mut self) -> SavedProxy {
        let given = way::settings(|it| it.option.as_ref().map(|named| named.secret_text().to_owned()));
        self.option = given.or(self.option);
        let set = VARIABLES.iter().filter_map(|name| {
            let value = std::env::var(name)
                .ok()
                .filter(|value| !value.trim().is_empty())?;
            Some(((*name).to_owned(), value))
        });
        let set: BTreeMap<String, String> = set.collect();
        let is_exception = |name: &String| name.eq_ignore_ascii_case("no_proxy");
        if !set.keys().all(is_exception) {
            self.variables = set;
        } else if !set.is_empty() && self != SavedProxy::default() {
            self.variables.retain(|name, _| !is_exception(name));
            self.variables.extend(set);
        }
        self
    }

    /// Returns the saved `--proxy`, or else the proxy of `node.toml`.
    fn named(&self, owners: &NodeConfig) -> Result<Option<NamedProxy>> {
        let parse =
            |source, text: &Option<String>| text.as_ref().map(|it| NamedProxy::parse(source, it)).transpose();
        let in_file = parse("`proxy` in node.toml", &owners.proxy)?;
        Ok(parse("--proxy", &self.option)?.or(in_file))
    }
}

/// Saves this process's `--proxy` and proxy variables for later starts of the agent.
///
/// Errors: the data directory cannot be read or written.
pub fn keep_proxy(data_dir: &Path) -> Result<()> {
    let data = DataDir::open(data_dir)?;
    let saved = SavedProxy::read(Some(&data))?;
    let now = saved.clone().updated();
    if now == saved {
        Ok(())
    } else {
        data.write_essential_json(PROXY, &now, 0o600)
    }
}

/// Describes the proxy that the directory's agent uses, without its password. Returns an empty string if there is none.
///
/// A saved setting can override a newer one, or exempt the replicas, so the text names each setting and its effect.
#[must_use]
pub fn describe_proxy(data_dir: &Path) -> String {
    let read = || -> Result<_> {
        let data = DataDir::open(data_dir)?;
        let saved = SavedProxy::read(Some(&data))?;
        let named = saved.named(&data.config()?)?;
        Ok((saved.variables, named))
    };
    let (variables, named) = match read() {
        Ok(settings) => settings,
        Err(error) => return format!("unknown: {}", error.message),
    };
    let show = |proxy: &Proxy| format!("{} from {}", proxy.address(), proxy.source);
    let from_variable = Proxies::read(&|name| variables.get(name).cloned()).https;
    let mut text = match (&named, &from_variable) {
        (Some(named), _) => match named.proxy() {
            Some(proxy) => show(proxy),
            None => return "none".to_owned(),
        },
        (None, Some(Ok(proxy))) => show(proxy),
        (None, Some(Err(why))) => return format!("invalid: {why}"),
        (None, None) => return String::new(),
    };
    if let (Some(_), Some(Ok(unused))) = (&named, &from_variable) {
        text = format!("{text}, which overrides {}", unused.source);
    }
    match variables.get("no_proxy").or(variables.get("NO_PROXY")) {
        Some(hosts) => format!("{text}; not used for NO_PROXY={}", hosts.trim()),
        None => text,
    }
}

/// Removes the saved `--proxy` and proxy variables.
///
/// Errors: the data directory cannot be read or written.
pub fn forget_proxy(data_dir: &Path) -> Result<()> {
    DataDir::open(data_dir)?.remove(PROXY)
}

/// Makes this process use the directory's proxy. Fails if the proxy is invalid, or cannot carry the transport.
pub(crate) fn use_proxy(data: Option<&DataDir>, owners: &NodeConfig, choice: Choice) -> Result<()> {
    let now = SavedProxy::read(data)?.updated();
    let named = now.named(owners)?;
    if let Some(proxy) = named.as_ref().and_then(NamedProxy::proxy)
        && choice == Choice::Quic
    {
        let message = format!("the transport is quic, which cannot go through {proxy}");
        return Err(Error::new(
            Kind::Usage,
            "N1170",
            message,
            "add --transport auto, or --proxy none",
        ));
    }
    way::settings(|settings| {
        settings.configured = named;
        settings.variables = Proxies::read(&|name| now.variables.get(name).cloned());
        if now.variables.is_empty() {
            settings.variables = Proxies::read(&|name| std::env::var(name).ok());
        }
    });
    Ok(())
}

/// Makes a pairing in this process use the given `--transport`, instead of the one in `node.toml`.
///
/// Errors: it is not a transport.
pub fn use_transport(transport: Option<&str>) -> Result<()> {
    let choice = transport.map(Choice::parse).transpose()?;
    way::settings(|settings| settings.websocket_only = choice.map(|choice| choice == Choice::WebSocket));
    Ok(())
}

/// The saved ways to the node's cluster. Losing them is harmless unless `entries` is the only way.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Ways {
    /// Addresses through which the node has reached its cluster, and which are not a replica's own.
    entries: Vec<String>,
    /// The path of the last connection. `None` if that was QUIC, or plain TCP to the replica's own address.
    pub(crate) last: Option<Taken>,
    /// Set for a simulated node, because the nodes of one process would share their detours.
    #[serde(skip)]
    pub(crate) has_no_alternatives: bool,
}

impl Ways {
    /// Reads what was saved. A damaged file does not stop the agent.
    pub(crate) fn read(data: &DataDir) -> Ways {
        let read = data.read_json(WAYS);
        let read = read.inspect_err(|error| tracing::warn!(%error, "ignoring the saved ways"));
        read.ok().flatten().unwrap_or_default()
    }

    /// Makes this process start with the saved way, and use the other addresses of `replicas`.
    pub(crate) fn resume(&self, replicas: &[KnownReplica]) {
        way::settings(|settings| settings.last.clone_from(&self.last));
        self.use_addresses(replicas);
    }

    /// Makes this process try each replica's public address, and the entries, if its own address fails.
    pub(crate) fn use_addresses(&self, replicas: &[KnownReplica]) {
        let mut listeners = BTreeMap::new();
        for replica in replicas.iter().filter(|_| !self.has_no_alternatives) {
            let parse = |text: &String| text.parse::<Address>().ok();
            let (node, enrol) = (parse(&replica.node_addr), parse(&replica.enrol_addr));
            // Replicas do not advertise their HTTP port, so derive it if the other ports have the usual offsets.
            let has_offsets = |node: &&Address| {
                enrol.as_ref().is_some_and(|enrol| {
                    enrol.port().checked_sub(node.port()) == Some(ENROL_PORT - NODE_PORT)
                })
            };
            let alternatives = Alternatives {
                public: parse(&replica.public_addr),
                http: node
                    .as_ref()
                    .filter(has_offsets)
                    .map(|node| node.at(node.port() - NODE_PORT)),
            };
            listeners.extend(
                [node, enrol]
                    .into_iter()
                    .flatten()
                    .map(|own| (own, alternatives.clone())),
            );
        }
        let entries = self.entries.iter();
        let entries = entries.filter(|entry| replicas.iter().all(|replica| replica.public_addr != **entry));
        let entries = entries.filter_map(|entry| entry.parse().ok()).collect();
        way::settings(|settings| (settings.listeners, settings.entries) = (listeners, entries));
    }

    /// Whether the last connection went to an address that does not belong to one replica, such as a load balancer's.
    pub(crate) fn is_shared(&self, replicas: &[KnownReplica]) -> bool {
        let Some(taken) = &self.last else { return false };
        let is_taken = |text: &String| {
            text.parse::<Address>()
                .is_ok_and(|it| it.to_string() == taken.address)
        };
        match replicas.iter().filter(|it| is_taken(&it.public_addr)).count() {
            0 => self.entries.iter().any(is_taken),
            owners => owners > 1,
        }
    }

    /// Whether the node has reached its cluster at `address` before.
    pub(crate) fn has_entry(&self, address: &str) -> bool {
        self.entries.iter().any(|entry| entry == address)
    }

    /// Keeps those of `addresses` that are not the own address of one of `replicas`.
    pub(crate) fn add_entries(&mut self, data: &DataDir, addresses: &[String], replicas: &[KnownReplica]) {
        let mut next = self.clone();
        for address in addresses.iter().rev().filter_map(|text| enrol_address(text)) {
            let address = address.to_string();
            let is_own =
                |replica: &KnownReplica| replica.node_addr == address || replica.enrol_addr == address;
            if !replicas.iter().any(is_own) && !next.has_entry(&address) {
                next.entries.insert(0, address);
            }
        }
        next.entries.truncate(ENTRIES_MAX);
        self.replace(data, next);
    }

    /// Records the path of a connection. `None` stands for QUIC.
    pub(crate) fn set_last(&mut self, data: &DataDir, taken: Option<&Taken>) {
        let last = taken.filter(|taken| !is_plain(taken)).cloned();
        let path = |taken: &Option<Taken>| taken.as_ref().map(|it| (it.to_string(), it.is_best));
        // The causes differ a little each time, which is not worth a write.
        if path(&last) != path(&self.last) {
            self.replace(data, Ways { last, ..self.clone() });
        }
    }

    fn replace(&mut self, data: &DataDir, next: Ways) {
        if next != *self {
            *self = next;
            if let Err(error) = data.write_json(WAYS, self, 0o644) {
                tracing::warn!(%error, "the way to the cluster could not be stored");
            }
        }
    }
}

fn enrol_address(text: &str) -> Option<Address> {
    Address::read(text, BASE_PORT + ENROL_PORT).ok()
}

/// Whether a connection went over TCP straight to the address that was asked for.
pub(crate) fn is_plain(taken: &Taken) -> bool {
    taken.way == Way::Tcp && taken.is_best
}

/// Removes a pairing's addresses from the settings of this process when it is dropped.
pub(crate) struct Pairing;

impl Drop for Pairing {
    fn drop(&mut self) {
        Ways::default().resume(&[]);
    }
}

/// Prepares this process to pair at `endpoints`.
pub(crate) fn before_pairing(data: &DataDir, endpoints: &[String]) -> Result<Pairing> {
    let owners = data.config()?;
    use_proxy(Some(data), &owners, Choice::Auto)?;
    let choice = owners.transport.as_deref().map(Choice::parse).transpose()?;
    // If a ticket lists a public port after addresses that are blocked, do not wait for each of those to time out.
    let addresses = endpoints.iter().filter_map(|text| enrol_address(text));
    let (entries, own): (Vec<_>, Vec<_>) = addresses.partition(is_https_port);
    way::settings(|settings| {
        settings
            .websocket_only
            .get_or_insert(choice == Some(Choice::WebSocket));
        if !entries.is_empty() {
            settings.listeners = own
                .into_iter()
                .map(|own| (own, Alternatives::default()))
                .collect();
            settings.entries = entries;
        }
    });
    Ok(Pairing)
}

/// Saves how a pairing at `endpoints` reached the cluster of `replicas`. `is_new` drops what an earlier pairing saved.
pub(crate) fn after_proof(
    data: &DataDir,
    endpoints: &[String],
    replicas: &[KnownReplica],
    is_new: bool,
) -> Result<()> {
    keep_proxy(data.dir())?;
    if is_new {
        data.remove(WAYS)?;
    }
    let mut ways = Ways::read(data);
    ways.add_entries(data, endpoints, replicas);
    if is_new {
        ways.set_last(data, way::settings(|settings| settings.last.clone()).as_ref());
    }
    ways.resume(replicas);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_is_shared_unless_it_belongs_to_one_replica() {
        let replicas = ["lb.example:443", "LB.example:443", "r3.example:443"].map(|public| KnownReplica {
            public_addr: public.to_owned(),
            replica_id: 1,
            node_addr: "r1.example:7441".to_owned(),
            enrol_addr: String::new(),
            quic_addr: String::new(),
            passive: false,
        });
        let is_shared = |address: &str| {
            let last = Some(Taken {
                way: Way::WebSocket,
                address: address.to_owned(),
                proxy: String::new(),
                is_best: true,
                failures: Vec::new(),
            });
            let entries = vec!["door.example:443".to_owned()];
            Ways {
                entries,
                last,
                ..Ways::default()
            }
            .is_shared(&replicas)
        };
        assert!(is_shared("lb.example:443") && is_shared("door.example:443"));
        assert!(!is_shared("r3.example:443") && !is_shared("r1.example:7441"));
    }
}
