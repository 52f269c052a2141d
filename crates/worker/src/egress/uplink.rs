//! [`Uplink`]: the client for the cluster's egress calls, used by both workers and proxies.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use palyra_client::{Class, Client, ConnectOptions, Endpoints, Limits, Repeat};
use palyra_pki::Credential;
use palyra_proto::egress::v1::proxy_service_client::ProxyServiceClient;
use tokio::sync::Mutex;
use tonic::transport::Channel;
use tonic::{Response, Status};

/// Timeouts for cluster requests. `total` is longer than a leader election, and `attempt` than the 1 s long poll.
const LIMITS: Limits = Limits {
    total: Duration::from_secs(10),
    attempt: Duration::from_millis(2_500),
};
/// The retry interval while the cluster rejects the old certificate and the agent has not yet saved the new one.
const PROMOTION: Duration = Duration::from_millis(200);
const PROMOTION_RETRIES: usize = 25;
const CERTIFICATE_SUPERSEDED: &str = "E0312";

/// A cached client for the cluster's proxy service, rebuilt when the node's credential changes.
pub struct Uplink {
    load: Arc<dyn Fn() -> io::Result<Credential> + Send + Sync>,
    current: Mutex<Option<(Credential, Client)>>,
}

impl Uplink {
    /// Creates the client. `load` must return the node's current credential and replica addresses, and may block.
    pub fn new(load: impl Fn() -> io::Result<Credential> + Send + Sync + 'static) -> Uplink {
        Uplink {
            load: Arc::new(load),
            current: Mutex::default(),
        }
    }

    /// The replicas' addresses in the node's current credential. May block.
    pub(crate) fn endpoints(&self) -> io::Result<Vec<String>> {
        Ok((self.load)()?.endpoints.clone())
    }

    /// Reloads the credential, to pick up a renewed certificate, new root CAs or new replicas.
    pub async fn reload(&self) -> io::Result<(Credential, Client)> {
        let load = Arc::clone(&self.load);
        let credential = tokio::task::spawn_blocking(move || load()).await??;
        let mut current = self.current.lock().await;
        if let Some(same) = current.as_ref().filter(|(held, _)| *held == credential) {
            return Ok(same.clone());
        }
        let client = Endpoints::kept(&credential.endpoints)
            .and_then(|endpoints| Client::new(&credential, Some(endpoints), ConnectOptions::default()));
        Ok(current
            .insert((credential, client.map_err(io::Error::other)?))
            .clone())
    }

    /// Makes an idempotent call, with retries. A rejection by the cluster has the kind `PermissionDenied`.
    pub async fn call<Q: Clone, A, Fut>(
        &self,
        request: Q,
        send: impl Fn(ProxyServiceClient<Channel>, Q) -> Fut,
    ) -> io::Result<A>
    where
        Fut: Future<Output = Result<Response<A>, Status>>,
    {
        let held = self
            .current
            .lock()
            .await
            .as_ref()
            .map(|(_, client)| client.clone());
        let client = match held {
            Some(client) => client,
            None => self.reload().await?.1,
        };
        let send = |channel| send(ProxyServiceClient::new(channel), request.clone());
        let mut answer = Box::pin(client.pool().call(Repeat::Read, LIMITS, &send)).await;
        let is_superseded = |error: &palyra_client::Error| error.code == CERTIFICATE_SUPERSEDED;
        for _ in 0..PROMOTION_RETRIES {
            if !answer.as_ref().is_err_and(is_superseded) {
                break;
            }
            tokio::time::sleep(PROMOTION).await;
            answer = Box::pin(self.reload().await?.1.pool().call(Repeat::Read, LIMITS, &send)).await;
        }
        answer.map_err(|error| {
            let kind = match error.class {
                Class::Denied | Class::Precondition if !is_superseded(&error) => {
                    io::ErrorKind::PermissionDenied
                }
                _ => io::ErrorKind::Other,
            };
            io::Error::new(kind, format!("{}: {}; {}", error.code, error.message, error.next))
        })
    }
}
