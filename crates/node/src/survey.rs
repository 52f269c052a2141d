//! [`survey`]: tries every way to every address of a cluster, for `palyra node check-network`. The agent
//! uses the same handshakes to see whether a change has cut the machine off.
//!
//! Invariants: only handshakes are made, so no PIN, ticket or enrolment key is used; nothing is written.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, join_all, select_ok};
use palyra_client::way::{self, Way};
use palyra_client::{ConnectErrorKind, QuicOptions, connect, quic, wall_ms};
use palyra_host::error::{Error, Kind, Result};
use palyra_pki::layout::{BASE_PORT, ENROL_PORT, NODE_PORT, QUIC_PORT};
use palyra_pki::tls::{ALPN_ENROL, ALPN_GRPC, ALPN_H2, ALPN_NODE, SeenServer};
use palyra_pki::{Address, Credential, Ticket};
use rustls::ClientConfig;
use serde::Serialize;
use tokio::time::Instant;

use crate::config::options::Options;
use crate::config::transport::Choice;
use crate::data_dir::{DataDir, KnownReplica};
use crate::identity::pair::PairMethod;
use crate::network::{self, Ways};

/// How long [`dial`] waits for a handshake on a fast link.
const DIAL_WAIT: Duration = Duration::from_secs(5);

/// The result of one way to one address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Row {
    /// The address, `HOST:PORT`.
    pub address: String,
    /// `quic`, `tcp`, `proxy` or `websocket`.
    pub way: String,
    /// The proxy's `HOST:PORT`, or empty.
    pub proxy: String,
    /// `ok`, `failed`, or `skipped` if the way does not apply.
    pub result: &'static str,
    /// One round trip in milliseconds, if the way works.
    pub round_trip_ms: Option<u64>,
    /// Why the way failed or was skipped.
    pub cause: String,
}

impl Row {
    fn new(
        address: &Address,
        way: String,
        proxy: String,
        outcome: std::result::Result<Duration, String>,
    ) -> Row {
        let round_trip = outcome.as_ref().ok();
        Row {
            address: address.to_string(),
            way,
            proxy,
            result: if outcome.is_ok() { "ok" } else { "failed" },
            round_trip_ms: round_trip.and_then(|time| u64::try_from(time.as_millis()).ok()),
            cause: outcome.err().unwrap_or_default(),
        }
    }
}

/// How the servers are verified.
enum Trust {
    /// The node's own credential.
    Credential(Box<Credential>),
    /// The root CA that a ticket names.
    Ticket(Ticket),
    /// Any replica of any cluster.
    Any,
}

impl Trust {
    /// Returns the TLS settings for one handshake with the listener at `offset`.
    fn tls(&self, offset: u16) -> Result<Arc<ClientConfig>> {
        let built = match self {
            Trust::Credential(credential) => {
                let (identity, trust) = credential.for_tls().map_err(Error::internal)?;
                let is_valid = credential
                    .identity()
                    .is_ok_and(|peer| wall_ms() < peer.not_after_ms);
                if is_valid && offset != ENROL_PORT {
                    connect::mutual(trust, identity, None)
                } else {
                    connect::enrol_trusted(trust)
                }
            }
            Trust::Ticket(ticket) => {
                connect::enrol_pinned(ticket.root_pin, &ticket.cluster_id, SeenServer::new())
            }
            Trust::Any => connect::enrol_recording(SeenServer::new()),
        };
        // A ticket's pin needs the root in the server's chain, which only the enrolment listener sends.
        let built = match self {
            Trust::Ticket(_) if offset != ENROL_PORT => connect::enrol_recording(SeenServer::new()),
            _ => built,
        };
        let mut tls = ClientConfig::clone(&*built.map_err(Error::internal)?);
        tls.alpn_protocols = match offset {
            QUIC_PORT => vec![ALPN_NODE.to_vec()],
            ENROL_PORT => vec![ALPN_ENROL.to_vec(), ALPN_H2.to_vec()],
            _ => vec![ALPN_GRPC.to_vec(), ALPN_H2.to_vec()],
        };
        Ok(Arc::new(tls))
    }
}

/// Tries every way to the addresses of `method`, or to the cluster of the data directory if `method` names none.
///
/// Errors: there is nothing to check, or an address or a setting is invalid.
pub async fn survey(data_dir: &Path, method: &PairMethod) -> Result<Vec<Row>> {
    let data = match DataDir::open(data_dir) {
        Err(error) if error.code == "N0101" => None,
        opened => Some(opened?),
    };
    let owners = data.as_ref().map(DataDir::config).transpose()?;
    network::use_proxy(data.as_ref(), &owners.unwrap_or_default(), Choice::Auto)?;
    let (trust, listeners) = match (method, method.endpoints()) {
        (PairMethod::Ticket(text), endpoints) if endpoints.is_empty() => {
            let why = Ticket::parse(text).err().map(|error| error.to_string());
            let message = format!("the ticket cannot be read: {}", why.unwrap_or_default());
            return Err(Error::new(
                Kind::Usage,
                "N0205",
                message,
                "copy the whole ticket or enrolment key",
            ));
        }
        (_, endpoints) if endpoints.is_empty() => {
            if let Some(data) = &data
                && let Some(record) = data.record()?
            {
                Ways::read(data).use_addresses(&record.replicas);
            }
            paired(data.as_ref(), data_dir, |_| true)?
        }
        (PairMethod::Ticket(text), endpoints) => (
            Ticket::parse(text).map_or(Trust::Any, Trust::Ticket),
            unpaired(&endpoints)?,
        ),
        (_, endpoints) => (Trust::Any, unpaired(&endpoints)?),
    };
    let (mut checks, mut seen) = (Vec::new(), Vec::new());
    for (address, offset) in listeners {
        if offset == QUIC_PORT {
            checks.push(over_quic(address, trust.tls(offset)?));
            continue;
        }
        for path in way::settings(|settings| settings.paths(&address, offset, true)) {
            if seen.contains(&path) {
                continue;
            }
            seen.push(path.clone());
            let no_proxy = way::settings(|settings| settings.why_no_proxy(&path.address));
            let skipped = no_proxy.filter(|_| path.way == Way::Tcp).map(|why| Row {
                result: "skipped",
                ..Row::new(
                    &path.address,
                    Way::Proxy.to_string(),
                    String::new(),
                    Err(why.to_owned()),
                )
            });
            checks.push(over_tcp(path, trust.tls(offset)?, offset));
            checks.extend(skipped.map(|row| std::future::ready(row).boxed()));
        }
    }
    let mut rows = join_all(checks).await;
    let rank = |way: &str| {
        ["quic", "tcp", "proxy", "websocket"]
            .iter()
            .position(|it| *it == way)
    };
    rows.sort_by_key(|row| (row.address.clone(), rank(&row.way)));
    Ok(rows)
}

/// Resolves the replicas' names and makes a new connection to one, in a way that the running agent would use. Bundles
/// travel over TCP, so that must work even if QUIC does.
///
/// Errors: the cause, for one of the addresses.
pub(crate) async fn dial(data_dir: &Path, options: &Options) -> std::result::Result<(), String> {
    let prepare = || {
        let data = DataDir::open(data_dir)?;
        let choice = Choice::of(options.transport.as_ref(), data.config()?.transport.as_ref())?;
        // A machine that reaches only a standby or a spare is cut off.
        let (trust, listeners) = paired(Some(&data), data_dir, |replica| !replica.passive)?;
        let mut streams = Vec::new();
        let mut datagrams = Vec::new();
        for (address, offset) in listeners {
            if offset == NODE_PORT {
                for path in way::settings(|settings| settings.paths(&address, offset, false)) {
                    streams.push(over_tcp(path, trust.tls(offset)?, offset));
                }
            } else if offset == QUIC_PORT && choice == Choice::Quic {
                datagrams.push(over_quic(address, trust.tls(offset)?));
            }
        }
        Ok((streams, datagrams))
    };
    let (streams, datagrams) = prepare().map_err(|error: Error| error.message)?;
    if !datagrams.is_empty() {
        first_working(datagrams).await?;
    }
    first_working(streams).await
}

async fn first_working(handshakes: Vec<BoxFuture<'static, Row>>) -> std::result::Result<(), String> {
    if handshakes.is_empty() {
        return Err("the node knows no replica".to_owned());
    }
    let outcomes = handshakes.into_iter().map(|handshake| {
        handshake.map(|row| match row.round_trip_ms {
            Some(_) => Ok(()),
            None => Err(format!("{}: {}", row.address, row.cause)),
        })
    });
    let limit = palyra_client::link::stretch(DIAL_WAIT);
    match tokio::time::timeout(limit, select_ok(outcomes)).await {
        Ok(outcome) => outcome.map(drop),
        Err(_) => Err(format!("no replica has responded within {}s", limit.as_secs())),
    }
}

/// Addresses, each with its listener's offset from the base port.
type Listeners = Vec<(Address, u16)>;

/// Returns the enrolment addresses, and the addresses that a node would use afterwards if they follow from those.
fn unpaired(endpoints: &[String]) -> Result<Listeners> {
    let mut listeners = Vec::new();
    for endpoint in palyra_client::Endpoints::usual(endpoints, BASE_PORT + ENROL_PORT)?.as_slice() {
        let address: Address = endpoint.parse().map_err(Error::internal)?;
        listeners.push((address.clone(), ENROL_PORT));
        if let Some(base) = way::base_port(&address, ENROL_PORT) {
            listeners.extend([NODE_PORT, QUIC_PORT].map(|offset| (address.at(base + offset), offset)));
        }
    }
    Ok(listeners)
}

fn paired(
    data: Option<&DataDir>,
    dir: &Path,
    is_wanted: fn(&KnownReplica) -> bool,
) -> Result<(Trust, Listeners)> {
    let found = match data {
        Some(data) => data.record()?.zip(data.credential()?),
        None => None,
    };
    let Some((record, credential)) = found else {
        let message = format!(
            "{} holds no paired node, so there is no address to check",
            dir.display()
        );
        let next = "name the cluster: palyra node check-network --enrol HOST:PORT, or --ticket-file FILE";
        return Err(Error::new(Kind::Usage, "N1171", message, next));
    };
    let mut listeners = Vec::new();
    for replica in record.replicas.iter().filter(|replica| is_wanted(replica)) {
        let own = [
            (&replica.quic_addr, QUIC_PORT),
            (&replica.node_addr, NODE_PORT),
            (&replica.enrol_addr, ENROL_PORT),
        ];
        listeners.extend(
            own.iter()
                .filter_map(|(text, offset)| Some((text.parse().ok()?, *offset))),
        );
    }
    Ok((Trust::Credential(Box::new(credential)), listeners))
}

fn over_tcp(path: way::Path, tls: Arc<ClientConfig>, offset: u16) -> BoxFuture<'static, Row> {
    Box::pin(async move {
        let outcome = match path.check(&tls).await {
            Ok((true, _)) if offset == ENROL_PORT => {
                Err("this port is for nodes, not for enrolment".to_owned())
            }
            Ok((false, _)) if offset == NODE_PORT => Err("this port does not serve nodes".to_owned()),
            outcome => outcome.map(|(_, round_trip)| round_trip),
        };
        Row::new(&path.address, path.way.to_string(), path.proxy(), outcome)
    })
}

fn over_quic(address: Address, tls: Arc<ClientConfig>) -> BoxFuture<'static, Row> {
    Box::pin(async move {
        let since = Instant::now();
        let outcome = match quic::connect(&address.to_string(), &tls, &QuicOptions::default()).await {
            // A replica refuses a machine without a certificate, and that shows that UDP gets through.
            Err(error) if error.kind != ConnectErrorKind::Refused => Err(error.cause),
            // The handshake and the first answer take one round trip each.
            _ => Ok(since.elapsed() / 2),
        };
        Row::new(&address, "quic".to_owned(), String::new(), outcome)
    })
}
