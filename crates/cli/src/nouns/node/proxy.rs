//! `palyra node proxy`: a SOCKS5 proxy to one port of many nodes, with service discovery for Prometheus at the same
//! address. A SOCKS client keeps a connection for each target, so steady scraping opens no streams.
//!
//! Invariant: the proxy reaches only the port and the nodes on its command line.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use clap::Args;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use palyra_client::{ByteStream, Client};
use palyra_proto::node::v1::{GetNodeRequest, NodeInfo};
use palyra_types::Feature;
use palyra_types::labels::Selector;
use serde_json::{Value, json};
use tokio::io::{
    AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader,
};
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, watch};
use tokio::time::{sleep, timeout};

use super::ansible::identifier;
use super::connect::is_allowed;
use crate::nouns::ssh::{SUFFIX, parse_port};
use crate::shared::failure::{Failure, Result};
use crate::shared::features;
use crate::shared::forward::{self, Dialer, Listen};
use crate::shared::global::Global;
use crate::shared::labels::{self, Labels};
use crate::shared::output::note;
use crate::shared::pages::ALL;
use crate::shared::session::Session;

/// The most machines that one caller can scrape while one of three replicas is down.
const TARGETS_MAX: usize = 500;
/// How many streams are opened at a time, so that a start stays below a replica's limit on handshakes from one address.
const OPENING_MAX: usize = 32;
/// How often the list of targets is read.
const REFRESH: Duration = Duration::from_secs(15);
/// How long a local client may take for its request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const SOCKS: u8 = 5;

/// The options of `palyra node proxy`.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The name under which the machines list the port, such as metrics
    #[arg(value_parser = parse_port)]
    port: String,
    #[command(flatten)]
    labels: Labels,
    #[command(flatten)]
    listen: Listen,
}

struct Proxy {
    dialer: Dialer,
    port: String,
    selector: Selector,
    /// The response for service discovery. It stays while the cluster cannot be reached.
    targets: watch::Sender<String>,
    opening: Semaphore,
    /// The hosts whose failure has been reported, so that each scrape does not repeat it.
    failing: Mutex<BTreeSet<String>>,
}

pub(super) async fn run(global: &Global, session: Session, options: Options) -> Result {
    features::require(&session.client, Feature::Ports, "a connection to a node").await?;
    // Each machine takes two file descriptors, and the usual soft limit is 1024.
    let _ = getrlimit(Resource::RLIMIT_NOFILE)
        .and_then(|(_, hard)| setrlimit(Resource::RLIMIT_NOFILE, hard, hard));
    let proxy = Arc::new(Proxy {
        dialer: Dialer::new(global, &session),
        port: options.port,
        selector: options.labels.selector(),
        targets: watch::Sender::default(),
        opening: Semaphore::new(OPENING_MAX),
        failing: Mutex::default(),
    });
    let nodes = proxy.refresh().await?;
    proxy.check_access(&session.client, &nodes).await?;
    let count = nodes.len();
    let listener = options.listen.bind().await?;
    let local = listener.local_addr()?;
    let port = &proxy.port;
    let socks = format!("socks5://{local}");
    let discovery = format!("http://{local}/targets");
    let text = format!(
        "Nodes with the port {port}: {count}\nProxy: {socks}\nService discovery: {discovery}\nPress Ctrl-C to stop.\n"
    );
    global.out().plain(
        &json!({ "address": local, "proxy": socks, "discovery": discovery, "targets": count }),
        &text,
    )?;
    session.close().await;
    let serving = Arc::clone(&proxy);
    tokio::spawn(async move {
        loop {
            tokio::spawn(Arc::clone(&serving).serve(forward::accept(&listener).await));
        }
    });
    loop {
        sleep(REFRESH).await;
        proxy.report("the list of nodes", proxy.refresh().await);
    }
}

/// The targets in the format of `http_sd_configs`. A machine that is offline stays a target, so that its `up` is 0.
fn targets(nodes: &[NodeInfo]) -> Value {
    let mut uses = BTreeMap::<_, u32>::new();
    for node in nodes {
        *uses.entry(&node.name).or_default() += 1;
    }
    nodes
        .iter()
        .map(|node| target_group(node, uses[&node.name] > 1))
        .collect()
}

/// The target group of one node. Its `instance` label is the node's name, or its id if another node has the same name.
fn target_group(node: &NodeInfo, is_name_shared: bool) -> Value {
    let labels = node
        .operator_labels
        .iter()
        .map(|(key, value)| (format!("__meta_palyra_label_{}", identifier(key)), value));
    let instance = if is_name_shared {
        &node.device_id
    } else {
        &node.name
    };
    let own = [
        ("instance", instance),
        ("__meta_palyra_id", &node.device_id),
        ("__meta_palyra_status", &node.status),
    ];
    let labels = BTreeMap::from_iter(labels.chain(own.map(|(name, value)| (name.to_owned(), value))));
    json!({ "targets": [format!("{}.{SUFFIX}", node.device_id)], "labels": labels })
}

impl Proxy {
    /// Fails if the caller may connect to none of the nodes, so that a wrong token is noticed at once.
    async fn check_access(&self, client: &Client, nodes: &[NodeInfo]) -> Result {
        for node in nodes {
            if is_allowed(client, &node.device_id, &self.port).await? {
                return Ok(());
            }
        }
        // The refusal has the error code and the next step.
        match nodes.first() {
            Some(node) => self.dialer.connect(&node.device_id, &self.port).await.map(drop),
            None => Ok(()),
        }
    }

    /// Reads the targets, and returns their nodes.
    async fn refresh(&self) -> Result<Vec<NodeInfo>> {
        let client = self
            .dialer
            .call(|client| async { client.whoami().await.map(|_| client) })
            .await?;
        let (mut nodes, _) = labels::nodes(&client, "", &self.selector, ALL).await?;
        nodes.retain(|node| !node.revoked && node.ports.contains(&self.port));
        self.targets.send_replace(targets(&nodes).to_string());
        if nodes.len() > TARGETS_MAX {
            let message = format!(
                "{} nodes list the port {}, and the limit is {TARGETS_MAX}",
                nodes.len(),
                self.port
            );
            return Err(Failure::usage(
                message,
                "select fewer with -l, and let a larger fleet push its metrics by remote write",
            ));
        }
        Ok(nodes)
    }

    /// Prints the first failure of `what` since it last worked.
    fn report<T>(&self, what: &str, outcome: Result<T>) -> Option<T> {
        let mut failing = self.failing.lock().unwrap_or_else(PoisonError::into_inner);
        if failing.len() > 2 * TARGETS_MAX {
            failing.clear();
        }
        if outcome.is_ok() {
            failing.remove(what);
        }
        outcome
            .map_err(|failure| {
                if failing.insert(what.to_owned()) {
                    note(&format!(
                        "{}: {}",
                        what.escape_debug(),
                        failure.render(false).unwrap_or_default().trim_end()
                    ));
                }
            })
            .ok()
    }

    async fn open(&self, host: &str) -> Result<ByteStream> {
        let outside = || {
            Failure::usage(
                "this host is not one of the proxy's nodes",
                format!("use NODE.{SUFFIX}, and let the proxy resolve it, as socks5h:// does for curl"),
            )
        };
        let mut node = host
            .strip_suffix(&format!(".{SUFFIX}"))
            .ok_or_else(outside)?
            .to_owned();
        // A node that does not respond must not hold up the others, so the wait for a turn is short.
        let _turn = timeout(forward::CLOSING, self.opening.acquire()).await;
        if !self.selector.is_all() {
            let request = &GetNodeRequest {
                device_id: node,
                read: None,
            };
            let found = self
                .dialer
                .call(|client| async move { client.get_node(request.clone()).await })
                .await?
                .node;
            node = found
                .filter(|info| labels::is_selected(&self.selector, info))
                .ok_or_else(outside)?
                .device_id;
        }
        self.dialer.connect(&node, &self.port).await
    }

    async fn serve(self: Arc<Self>, mut local: TcpStream) -> io::Result<()> {
        let mut first = [0];
        timeout(REQUEST_TIMEOUT, local.peek(&mut first)).await??;
        if first != [SOCKS] {
            return timeout(REQUEST_TIMEOUT, self.discover(local)).await?;
        }
        let host = timeout(REQUEST_TIMEOUT, read_socks(&mut local)).await??;
        let stream = self.report(&host, self.open(&host.to_lowercase()).await);
        // The reply is "succeeded" or "host unreachable", with an empty IPv4 address.
        local
            .write_all(&[
                SOCKS,
                if stream.is_some() { 0 } else { 4 },
                0,
                1,
                0,
                0,
                0,
                0,
                0,
                0,
            ])
            .await?;
        match stream {
            Some(stream) => forward::copy(local, Ok(stream)).await,
            None => forward::complete(&local),
        }
    }

    /// Responds to one HTTP request.
    async fn discover(&self, mut local: TcpStream) -> io::Result<()> {
        let is_loopback = local.local_addr()?.ip().is_loopback();
        let mut lines = BufReader::new((&mut local).take(16 * 1024)).lines();
        let mut head = Vec::new();
        while let Some(line) = lines.next_line().await?.filter(|line| !line.is_empty()) {
            head.push(line.to_lowercase());
        }
        // A web page can point its own name at a loopback address, and must not read the list of machines.
        let host = head
            .iter()
            .find_map(|line| palyra_pki::Address::read(line.strip_prefix("host:")?.trim(), 80).ok());
        let is_local = host.is_some_and(|address| {
            address.host() == "localhost" || address.plain_host().parse::<IpAddr>().is_ok()
        });
        let asks_for_targets = head.first().is_some_and(|line| line.starts_with("get /targets"));
        let (status, body) = match asks_for_targets && (is_local || !is_loopback) {
            true => ("200 OK", self.targets.borrow().clone()),
            false => (
                "404 Use socks5:// for the proxy, and http://IP:PORT/targets for discovery",
                "{}".to_owned(),
            ),
        };
        let head = format!("HTTP/1.1 {status}\r\nContent-Type: application/json\r\nConnection: close\r\n");
        local
            .write_all(format!("{head}Content-Length: {}\r\n\r\n{body}", body.len()).as_bytes())
            .await?;
        forward::complete(&local)
    }
}

/// Reads the greeting and the request of RFC 1928, and returns the host. The result is empty unless the request is a
/// CONNECT to a name. The port's number is ignored, because only the machine knows it.
async fn read_socks(local: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> io::Result<String> {
    let [_, methods] = local.read_u16().await?.to_be_bytes();
    local.read_exact(&mut vec![0; methods.into()]).await?;
    local.write_all(&[SOCKS, 0]).await?;
    let request @ [.., kind] = local.read_u32().await?.to_be_bytes();
    let length = match kind {
        1 => 4,
        3 => local.read_u8().await?,
        _ => 16,
    };
    let mut host = vec![0; length.into()];
    local.read_exact(&mut host).await?;
    local.read_u16().await?;
    Ok(String::from_utf8(host)
        .ok()
        .filter(|_| request == [SOCKS, 1, 0, 3])
        .unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn socks_request_is_read_exactly_or_not_at_all() {
        for length in 0..=u8::MAX {
            let host = "n".repeat(length.into());
            let methods = length.wrapping_mul(31);
            let command = 1 + length % 2;
            let parts = [
                &[SOCKS, methods][..],
                &vec![0; methods.into()],
                &[SOCKS, command, 0, 3, length],
                host.as_bytes(),
                b"\0\x50GET",
            ];
            let bytes = parts.concat();
            let mut local = tokio::io::join(&bytes[..], Vec::new());
            assert_eq!(
                read_socks(&mut local).await.unwrap(),
                if command == 1 { &host } else { "" }
            );
            assert_eq!(local.into_inner(), (&b"GET"[..], vec![SOCKS, 0]));
            let short = &bytes[..usize::from(length) * 7 % (bytes.len() - 3)];
            assert!(read_socks(&mut tokio::io::join(short, Vec::new())).await.is_err());
        }
    }
}
