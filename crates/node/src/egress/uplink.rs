//! Calls about egress to any replica, with the credential that the agent keeps in its folder.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use palyra_client::{Class, Client, ConnectOptions, Endpoints, Limits, Repeat};
use palyra_pki::Credential;
use palyra_proto::egress::v1::proxy_service_client::ProxyServiceClient;
use palyra_state::Code;
use tokio::sync::Mutex;
use tonic::transport::Channel;
use tonic::{Response, Status};

use crate::Home;

/// A call outlasts an election, and a try outlasts the second for which a replica holds unchanged terms.
const LIMITS: Limits = Limits {
    total: Duration::from_secs(10),
    attempt: Duration::from_millis(2_500),
};
/// The cluster sees a renewed certificate a moment before the agent has promoted it in the folder.
const PROMOTION: Duration = Duration::from_millis(200);
const PROMOTION_LOOKS: usize = 25;

/// The way to the cluster.
pub(crate) struct Uplink {
    dir: PathBuf,
    current: Mutex<Option<(Credential, Client)>>,
}

impl Uplink {
    pub(crate) fn new(dir: &Path) -> Uplink {
        Uplink {
            dir: dir.to_owned(),
            current: Mutex::default(),
        }
    }

    /// Reads the folder again, where the agent renews the certificate and notes new roots and replicas.
    pub(super) async fn reload(&self) -> io::Result<(Credential, Client)> {
        let dir = self.dir.clone();
        let read = move || Home::open(&dir).and_then(|home| Ok(home.credential()?.zip(home.record()?)));
        let found = tokio::task::spawn_blocking(read)
            .await?
            .map_err(io::Error::other)?;
        let (mut credential, record) = found.ok_or_else(|| io::Error::other("this machine is not paired"))?;
        credential.endpoints = record
            .replicas
            .into_iter()
            .map(|replica| replica.node_addr)
            .collect();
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

    /// Makes a call that may be repeated. A refusal by the cluster has the kind `PermissionDenied`.
    pub(super) async fn call<Q: Clone, A, Fut>(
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
        let is_superseded =
            |error: &palyra_client::Error| error.code == Code::CertificateSuperseded.to_string();
        for _ in 0..PROMOTION_LOOKS {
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
