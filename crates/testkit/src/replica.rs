//! One replica's addresses and data directory ([`Replica`]), and how replicas are laid out on a [`Network`].

use std::net::TcpListener;
use std::ops::Range;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context, Result};
use palyra_client::{Client, ConnectOptions, Contexts, Endpoints};
use palyra_pki::Credential;
use palyra_proto::cluster::v1::MintJoinTokenRequest;
use tokio::process::Command;

use crate::process::Output;
use crate::session::Transport;

/// Overrides for `palyrad.toml`.
pub type Settings = toml::Table;

/// Copies the keys of `from` into `into`. Nested tables are merged, not replaced.
pub fn merge(into: &mut Settings, from: &Settings) {
    for (key, value) in from {
        match (into.get_mut(key), value) {
            (Some(toml::Value::Table(inner)), toml::Value::Table(more)) => merge(inner, more),
            _ => drop(into.insert(key.clone(), value.clone())),
        }
    }
}

/// Consecutive loopback ports that no other test on this machine takes until this value is dropped, even while nothing
/// listens on them.
pub struct Ports {
    /// The first port.
    pub base: u16,
    /// A socket with an abstract name. Like the ports, it belongs to the network namespace and closes with the process.
    _lock: UnixListener,
}

impl Ports {
    /// Reserves ports for up to nine replicas, below the kernel's ephemeral range.
    pub fn for_cluster() -> Result<Ports> {
        Ports::reserve(12_000..28_000, 90)
    }

    /// Reserves `count` ports in `range` that are free now. Each search starts at another offset, so that a port is not
    /// used again while a process of an earlier test may still dial it.
    fn reserve(range: Range<u16>, count: u16) -> Result<Ports> {
        static SEARCHES: AtomicU32 = AtomicU32::new(0);
        let blocks = (range.end - range.start) / count;
        let offset = std::process::id() + SEARCHES.fetch_add(1, Ordering::Relaxed);
        let first = u16::try_from(offset % u32::from(blocks))?;
        let is_free = |port| TcpListener::bind(("127.0.0.1", port)).is_ok();
        let take = |base: u16| {
            let name = SocketAddr::from_abstract_name(format!("palyra-test-ports-{base}")).ok()?;
            let _lock = UnixListener::bind_addr(&name).ok()?;
            (base..base + count).all(is_free).then_some(Ports { base, _lock })
        };
        (0..blocks)
            .find_map(|step| take(range.start + (first + step * 7) % blocks * count))
            .with_context(|| format!("no {count} consecutive ports are free in {range:?}"))
    }
}

/// Finds `count` consecutive loopback ports in `range` that are free now, and returns the first.
pub fn free_ports(range: Range<u16>, count: u16) -> Result<u16> {
    Ok(Ports::reserve(range, count)?.base)
}

/// Where the replicas of a cluster listen.
#[derive(Clone, Copy, Debug)]
pub enum Network {
    /// On 127.0.0.1. Each replica has ten ports; replica 1 starts at the given port.
    Loopback(u16),
    /// Each in its own network namespace, on the default ports. The function maps a replica id to its IP address and
    /// to the command prefix that enters its namespace.
    Namespaces(fn(u64) -> (String, Vec<String>)),
}

impl Network {
    /// Chooses free loopback ports for up to nine replicas, below the kernel's ephemeral range.
    pub fn loopback() -> Result<Network> {
        Ok(Network::Loopback(Ports::for_cluster()?.base))
    }

    /// Describes replica `id` with the data directory `dir`. Ids start at 1.
    #[must_use]
    pub fn replica(self, id: u64, dir: PathBuf) -> Replica {
        let index = u16::try_from(id.saturating_sub(1)).unwrap_or(0);
        let ((host, prefix), base_port) = match self {
            Network::Loopback(base) => (("127.0.0.1".to_owned(), Vec::new()), base + 10 * index),
            Network::Namespaces(locate) => (locate(id), 7440),
        };
        Replica {
            name: format!("r{id}"),
            dir,
            host,
            base_port,
            prefix,
        }
    }
}

/// The location of one replica, whether it is running or not.
#[derive(Clone, Debug)]
pub struct Replica {
    /// The replica's name in the cluster, such as `r1`.
    pub name: String,
    /// The data directory.
    pub dir: PathBuf,
    /// The IP address that the replica listens on.
    pub host: String,
    /// The first of the replica's consecutive ports.
    pub base_port: u16,
    /// The command prefix that runs a program in the replica's network namespace. Empty on loopback.
    pub prefix: Vec<String>,
}

impl Replica {
    /// Returns `host:port` of a listener: offset 1 is gRPC, 2 enrolment, 3 QUIC and 5 metrics.
    #[must_use]
    pub fn address(&self, offset: u16) -> String {
        format!("{}:{}", self.host, self.base_port + offset)
    }

    /// Returns the address at which nodes reach the replica over `transport`.
    #[must_use]
    pub fn node_address(&self, transport: Transport) -> String {
        self.address(if transport == Transport::Quic { 3 } else { 1 })
    }

    /// Appends the flags that give a new replica its name, directory and addresses.
    pub fn add_flags<'a>(&self, command: &'a mut Command) -> &'a mut Command {
        command.arg("--data-dir").arg(&self.dir);
        command.args(["--name", &self.name, "--listen-host", &self.host]);
        command.args(["--base-port", &self.base_port.to_string()])
    }

    /// Runs `palyra cluster init`, which creates a cluster with this replica and the operator context `local`.
    pub async fn init(&self, mut palyra: Command) -> Result<()> {
        palyra.args(["cluster", "init", "--context", "local"]);
        crate::process::run(self.add_flags(&mut palyra)).await.map(drop)
    }

    /// Mints a join token for this replica.
    pub async fn join_token(&self, operator: &Client) -> Result<String> {
        let request = MintJoinTokenRequest {
            name: self.name.clone(),
            ..Default::default()
        };
        Ok(operator.mint_join_token(request).await?.token)
    }

    /// Runs `palyrad join` with `token`. The caller checks the exit code.
    pub async fn join(&self, mut palyrad: Command, token: &str) -> Result<Output> {
        let file = tempfile::NamedTempFile::new()?;
        std::fs::write(&file, token)?;
        palyrad.args(["join", "--token-file"]).arg(file.path());
        Output::of(self.add_flags(&mut palyrad)).await
    }

    /// Returns the path of the replica's `palyrad.toml`.
    #[must_use]
    pub fn config_file(&self) -> PathBuf {
        self.dir.join("palyrad.toml")
    }

    /// Reads `palyrad.toml` and returns it with `overrides` applied. The file is not changed.
    pub fn config_with(&self, overrides: &Settings) -> Result<Settings> {
        let path = self.config_file();
        let unreadable = || format!("cannot read {}", path.display());
        let text = std::fs::read_to_string(&path).with_context(unreadable)?;
        let mut config = text.parse().with_context(unreadable)?;
        merge(&mut config, overrides);
        Ok(config)
    }

    /// Reads the integer `table.key` from `palyrad.toml`.
    pub fn config_number(&self, table: &str, key: &str) -> Result<i64> {
        let config = self.config_with(&Settings::new())?;
        let number = config.get(table).and_then(|table| table.get(key)?.as_integer());
        number.with_context(|| format!("the configuration of {} has no {table}.{key}", self.name))
    }
}

/// Loads the credential of the current operator context in `home`, which is a `PALYRA_HOME` directory.
pub fn operator(home: &Path) -> Result<Credential> {
    Ok(Contexts::load(home)?.select(None)?.1.credential(home)?)
}

/// Creates a client that connects to `addresses` with `credential`.
pub fn client(credential: &Credential, addresses: impl Iterator<Item = String>) -> Result<Client> {
    let endpoints = Some(Endpoints::new(addresses.collect::<Vec<_>>())?);
    Ok(Client::new(credential, endpoints, ConnectOptions::default())?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merging_settings_overrides_only_the_given_keys() {
        let parse = |text: &str| text.parse::<Settings>().unwrap();
        let mut config = parse("replica.id = 1\nlimits = { connections = 5, streams = 7 }");
        merge(
            &mut config,
            &parse("limits.connections = 9\ntimers.heartbeat = '2s'"),
        );
        let merged = "replica.id = 1\nlimits = { connections = 9, streams = 7 }\ntimers.heartbeat = '2s'";
        assert_eq!(config, parse(merged));
    }
}
