//! The node's end of byte streams: opens the target that a replica names, connects to that replica, and copies bytes.
//!
//! Invariant: each stream has its own task and its own connection, so it never delays the session, and it survives
//! the session's end.

use std::sync::Arc;

use palyra_client::ByteStream;
use palyra_client::stream::{self, COPY_BUFFER};
use palyra_proto::stream::v1::Dial;
use palyra_proto::stream::v1::target::Kind as Wanted;
use palyra_worker::port::Port;
use rustls::ClientConfig;

use crate::agent::Agent;
use crate::{Error, Kind, Result};

/// Something on this node that a stream can lead to.
enum Target {
    /// The port of a tool in its sandbox.
    Port(Port),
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
        _ => {
            let message = "the node's agent does not serve this kind of stream";
            Err(Error::new(Kind::Unsupported, "N1105", message, ""))
        }
    }
}

async fn to_port(port: &Port, waiting: &Waiting) -> Result<()> {
    let mut tool = match port.connect().await {
        Ok(tool) => tool,
        Err(error) => return waiting.refuse(&error).await,
    };
    let mut operator = waiting.accept().await?;
    let copy =
        tokio::io::copy_bidirectional_with_sizes(&mut operator, &mut tool.socket, COPY_BUFFER, COPY_BUFFER);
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
