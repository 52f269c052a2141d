//! The node's end of byte streams: opens the target that a replica names, connects to that replica, and copies bytes.
//!
//! Invariants: each stream has its own task and its own connection, so it never delays the session, and it survives
//! the session's end; a replica names a port, and only the owner's list says where that name leads.

use std::sync::Arc;
use std::time::Duration;

use palyra_capability::{self as capability, Capability};
use palyra_client::{ByteStream, stream};
use palyra_host::error::{Error, Kind, Result};
use palyra_host::unit_log::{Message, Query};
use palyra_proto::stream::v1::target::Kind as Wanted;
use palyra_proto::stream::v1::{Dial, UnitLog};
use palyra_worker::port::Port;
use rustls::ClientConfig;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, SemaphorePermit, watch};
use tokio::time::{sleep, timeout};

use crate::agent::Agent;
use crate::jobs::executor::Executor;
use crate::runner_client;

/// How long a listed port may take to accept a connection. The replica waits at least 5 s for the node.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum number of streams to listed ports. Each takes two file descriptors and up to 0.3 MiB. One
/// operator can open 64 through each replica.
const STREAMS_MAX: usize = 256;

/// Limits the streams to logs. Each keeps a root runner, and those must stay available for jobs.
static LOG_STREAMS: Semaphore = Semaphore::const_new(LOG_STREAMS_MAX);
const LOG_STREAMS_MAX: usize = 16;

type Listed = watch::Receiver<Vec<capability::Port>>;

/// Something on this node that a stream can lead to.
enum Target {
    /// The port of a tool in its sandbox.
    Port(Port),
    /// A port that the owner has listed, with the list.
    Listed(capability::Port, Listed),
    /// The log of a unit, if the root runner finds that it is shared.
    Log(Query, SemaphorePermit<'static>),
}

/// A replica at which an operator is waiting.
struct Waiting {
    dial: Dial,
    tls: Arc<ClientConfig>,
    /// Other addresses to try if this node cannot reach the advertised one.
    endpoints: Vec<String>,
}

/// Starts a task that serves the stream. Returns at once.
pub(crate) fn serve(agent: &Agent, dial: Dial) {
    let Some(tls) = agent.credentials.tls() else {
        return;
    };
    let target = find(agent, &dial);
    let replicas = agent.route.replicas().iter();
    let endpoints = replicas.map(|replica| replica.node_addr.clone()).collect();
    let waiting = Waiting { dial, tls, endpoints };
    tokio::spawn(async move {
        let served = match target {
            Ok(Target::Port(port)) => to_port(&port, &waiting).await,
            Ok(Target::Listed(port, listed)) => to_listed(&port, listed, &waiting).await,
            Ok(Target::Log(query, _permit)) => to_log(query, &waiting).await,
            Err(error) => waiting.refuse(&error).await,
        };
        if let Err(error) = served {
            let replica = &waiting.dial.address;
            tracing::warn!(replica, %error, "cannot connect to the replica for a stream");
        }
    });
}

fn find(agent: &Agent, dial: &Dial) -> Result<Target> {
    let wanted = dial.target.as_ref().and_then(|target| target.kind.as_ref());
    match (wanted, &agent.manager) {
        (Some(Wanted::Run(run)), Some(manager)) => manager.port(&run.lease_id, run.fence).map(Target::Port),
        (Some(Wanted::Node(port)), _) => find_listed(&agent.jobs.executor, &port.name),
        (Some(Wanted::Log(log)), _) => find_log(log),
        _ => {
            let message = "the node's agent does not serve this kind of stream";
            Err(Error::new(Kind::Unsupported, "N1105", message, ""))
        }
    }
}

/// Moves the ports among `entries` to the executor's list, and returns the fact that names them.
pub(crate) fn list_ports(executor: &Executor, entries: &mut Vec<Capability>) -> Option<(String, String)> {
    let ports = Vec::from_iter(entries.iter().filter_map(Capability::port).cloned());
    entries.retain(|entry| entry.port().is_none());
    let fact = names(&ports).map(|names| (palyra_types::facts::PORTS.to_owned(), names));
    executor.ports.send_replace(ports);
    fact
}

fn names(ports: &[capability::Port]) -> Option<String> {
    (!ports.is_empty()).then(|| Vec::from_iter(ports.iter().map(|port| port.name.as_str())).join(" "))
}

fn find_listed(executor: &Executor, name: &str) -> Result<Target> {
    let is_full = executor.ports.receiver_count() >= STREAMS_MAX;
    let listed = executor.ports.subscribe();
    let ports = listed.borrow().clone();
    let (code, message) = match ports.iter().find(|port| port.name == name) {
        Some(_) if is_full => (
            "N1332",
            format!("the machine has {STREAMS_MAX} open connections, which is the limit"),
        ),
        Some(port) => return Ok(Target::Listed(port.clone(), listed)),
        None => (
            "N1330",
            format!(
                "the machine's owner has not listed the port {name}; its ports: {}",
                names(&ports).as_deref().unwrap_or("none")
            ),
        ),
    };
    Err(Error::new(Kind::Precondition, code, message, ""))
}

async fn to_listed(port: &capability::Port, mut listed: Listed, waiting: &Waiting) -> Result<()> {
    let name = &port.name;
    let address = &port.address;
    let connected = timeout(
        CONNECT_TIMEOUT,
        TcpStream::connect((address.plain_host(), address.port())),
    )
    .await;
    let mut local = match connected.unwrap_or_else(|late| Err(late.into())) {
        Ok(local) => local,
        Err(error) => {
            let message = format!("the port {name}, at {address}, accepts no connection: {error}");
            return waiting
                .refuse(&Error::new(Kind::Precondition, "N1331", message, ""))
                .await;
        }
    };
    let _ = local.set_nodelay(true);
    let mut operator = waiting.accept().await?;
    let stream = operator.id().to_owned();
    tracing::info!(stream, "opened a connection to the port {name}");
    // Until the copy is complete, closing the socket resets it, so that the service does not take an abort for the end.
    let _ = socket2::SockRef::from(&local).set_linger(Some(Duration::ZERO));
    let cut = tokio::select! {
        biased;
        _ = listed.wait_for(|all| !all.contains(port)) => Some("its entry has changed".to_owned()),
        () = sleep(port.max_duration.unwrap_or(Duration::MAX)) => Some("it has reached `max_duration`".to_owned()),
        copied = operator.copy_with(&mut local) => copied.err().map(|error| error.to_string()),
    };
    match cut {
        Some(why) => tracing::info!(stream, "a connection to the port {name} has ended: {why}"),
        None => drop(socket2::SockRef::from(&local).set_linger(None)),
    }
    Ok(())
}

fn find_log(log: &UnitLog) -> Result<Target> {
    let permit = LOG_STREAMS.try_acquire().map_err(|_| {
        let message = format!("the machine has {LOG_STREAMS_MAX} readers of its logs, which is the limit");
        Error::new(Kind::Precondition, "N1332", message, "")
    })?;
    let query = Query {
        unit: log.unit.clone(),
        since_ms: log.since_ms,
        until_ms: log.until_ms,
        grep: log.grep.clone(),
        lines: log.lines,
        follow: log.follow,
        after: log.after.clone(),
    };
    Ok(Target::Log(query, permit))
}

async fn to_log(query: Query, waiting: &Waiting) -> Result<()> {
    let unit = query.unit.clone();
    let mut log = match runner_client::UnitLog::open(query).await {
        Ok(log) => log,
        // The runner stops at a shutdown, and may be slow at a boot. The reader replaces a stream that ends early.
        Err(cause) if cause == runner_client::NO_ANSWER => return waiting.accept().await.map(drop),
        Err(cause) => {
            return waiting
                .refuse(&Error::new(Kind::Precondition, "N1333", cause, ""))
                .await;
        }
    };
    let operator = waiting.accept().await?;
    tracing::info!(
        stream = operator.id(),
        "opened the log of {}",
        unit.escape_debug()
    );
    let (mut from_operator, mut to_operator) = tokio::io::split(operator);
    let copy = async {
        loop {
            match log.next().await {
                Ok(Some(message)) => to_operator.write_all(&message).await?,
                Ok(None) => return Ok(()),
                Err(cause) if cause == runner_client::NO_ANSWER => return Ok(()),
                Err(cause) => {
                    return to_operator
                        .write_all(Message::Failed { cause }.to_line().as_bytes())
                        .await;
                }
            }
            to_operator.flush().await?;
        }
    };
    // The operator sends nothing, so the read ends when the operator has left. An error is an ordinary reset.
    tokio::select! {
        _ = copy => {}
        _ = from_operator.read_u8() => {}
    }
    drop(to_operator.shutdown().await);
    Ok(())
}

async fn to_port(port: &Port, waiting: &Waiting) -> Result<()> {
    let mut tool = match port.connect().await {
        Ok(tool) => tool,
        Err(error) => return waiting.refuse(&error).await,
    };
    let mut operator = waiting.accept().await?;
    let copy = operator.copy_with(&mut tool.socket);
    tokio::select! {
        biased;
        () = port.closed() => {}
        // An error here is an ordinary reset by either end.
        copied = copy => if copied.is_ok() { tool.complete() },
    }
    Ok(())
}

impl Waiting {
    async fn accept(&self) -> Result<ByteStream> {
        Ok(stream::accept(&self.tls, &self.dial, &self.endpoints).await?)
    }

    async fn refuse(&self, error: &Error) -> Result<()> {
        Ok(stream::refuse(
            &self.tls,
            &self.dial,
            &self.endpoints,
            &error.code,
            &error.message,
        )
        .await?)
    }
}
