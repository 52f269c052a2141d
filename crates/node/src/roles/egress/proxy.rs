//! `palyra egress run`: a node that attests as a proxy, and listens for workers.
//!
//! Invariants: the proxy serves nobody until it is attested; core dumps are disabled, because the process holds
//! secrets.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use nix::sys::resource::{Resource, setrlimit};
use palyra_client::connect::wall_clock;
use palyra_host::error::{Error, Kind, Result};
use palyra_host::proxy::Proxies;
use palyra_pki::attestation::{self, EgressBinding};
use palyra_pki::tls::{self, SharedIdentity, SharedTrust};
use palyra_pki::{Credential, KeyPair, PeerIdentity, Role};
use palyra_proto::egress::v1 as wire;
use palyra_types::egress::{ATTESTATION_LIFE, statement};
use palyra_worker::egress::uplink::Uplink;
use palyra_worker::egress::{ALPN, receive, send};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use tokio::net::{TcpListener, TcpStream, lookup_host};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

use super::ProxyConfig;
use super::served::Leases;
use crate::data_dir::DataDir;

/// How often the proxy asks the cluster whether it is still trusted.
const POLL: Duration = Duration::from_secs(2);
/// How long the proxy's signed promise to serve a worker is valid. The worker must attest again when it expires.
const BINDING_LIFE_MS: u64 = 2 * 24 * 3_600_000;
/// The limit on connections that have not authenticated yet, and the timeout for each handshake step.
const STRANGERS: usize = 1_024;
const HANDSHAKE: Duration = Duration::from_secs(5);

/// The addresses of replicas and proxies, by their `host:port`.
type Listeners = BTreeMap<String, Vec<SocketAddr>>;

/// The proxy's accepted attestation, with the latest state from the cluster.
#[derive(Clone)]
struct Attested {
    tls: TlsAcceptor,
    /// The generation of the trusted roots, and the step of their rotation.
    roots: (u64, u64),
    name: String,
    log_ms: u64,
    forbidden: Listeners,
}

struct Proxy {
    uplink: Arc<Uplink>,
    key: KeyPair,
    build: [u8; 32],
    address: String,
    attested: watch::Sender<Option<Attested>>,
    leases: Arc<Leases>,
}

/// Starts the proxy. It stops when the returned tasks are dropped.
pub(crate) async fn start(data: &DataDir, config: &ProxyConfig) -> Result<JoinSet<()>> {
    harden().map_err(internal)?;
    let listener = TcpListener::bind(&config.listen).await.map_err(|error| {
        let message = format!("the proxy cannot listen on {}: {error}", config.listen);
        Error::new(
            Kind::Temporary,
            "N1007",
            message,
            "free the port, or name another with --listen",
        )
    })?;
    let uplink = Arc::new(super::uplink(data));
    let options = palyra_egress::Options {
        extra_roots: CertificateDer::pem_slice_iter(config.roots.as_bytes())
            .flatten()
            .collect(),
        upstream: upstream(data)?,
        ..Default::default()
    };
    let proxy = Arc::new(Proxy {
        leases: Leases::new(Arc::clone(&uplink), palyra_egress::Proxy::new(options)),
        uplink,
        key: own_key(data)?,
        build: palyra_worker::tools::own_digest()?,
        address: config.advertise.clone(),
        attested: watch::Sender::new(None),
    });
    let mut tasks = JoinSet::new();
    tasks.spawn(Arc::clone(&proxy).stay_attested());
    tasks.spawn(proxy.listen(listener));
    Ok(tasks)
}

/// Reads the upstream proxies, and warns if the operator probably expects another route.
fn upstream(data: &DataDir) -> Result<Proxies> {
    let (config, variables) = (data.config()?, |name: &str| std::env::var(name).ok());
    let are_set = |proxies: &Proxies| proxies.https.is_some() || proxies.http.is_some();
    let proxies = super::upstream(&config, &variables)?;
    match config.egress_upstream_proxy.as_deref().map(str::trim) {
        None if are_set(&Proxies::read(&variables)) => tracing::warn!(
            "the egress proxy ignores HTTPS_PROXY, HTTP_PROXY and ALL_PROXY, and connects to servers directly; set \
             egress_upstream_proxy in node.toml to \"environment\" to use them, or to \"none\""
        ),
        Some(setting) if setting.eq_ignore_ascii_case("environment") && !are_set(&proxies) => tracing::warn!(
            "egress_upstream_proxy is \"environment\", but no proxy variable is set; the egress proxy connects directly"
        ),
        _ => {}
    }
    Ok(proxies)
}

fn internal(error: impl std::fmt::Display) -> Error {
    Error::internal(format!("the proxy cannot start: {error}"))
}

fn harden() -> nix::Result<()> {
    palyra_worker::egress::raise_file_limit()?;
    setrlimit(Resource::RLIMIT_CORE, 0, 0)?;
    nix::sys::prctl::set_dumpable(false)
}

/// Loads or creates the proxy's signing key. It is stored on disk so that its signatures stay valid after a restart.
fn own_key(data: &DataDir) -> Result<KeyPair> {
    let path = data.dir().join("egress.key");
    match palyra_client::context::read_text(&path) {
        Ok(text) => {
            KeyPair::from_pem(&text).map_err(|error| Error::io("read", &path, &io::Error::other(error)))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let key = KeyPair::generate(&mut palyra_client::fill_random).map_err(internal)?;
            palyra_worker::files::write_atomic(&path, key.to_pem().as_bytes(), 0o600)?;
            Ok(key)
        }
        Err(error) => Err(Error::io("read", &path, &error)),
    }
}

/// Resolves the cluster's addresses, which tools may not access. If a lookup fails, the previous result is kept.
async fn resolve(names: &[String], known: Option<&Listeners>) -> Listeners {
    let lookups = names.iter().cloned().map(|name| async move {
        let addresses = match timeout(POLL, lookup_host(name.clone())).await {
            Ok(Ok(found)) => found.collect(),
            _ => known
                .and_then(|known| known.get(&name))
                .cloned()
                .unwrap_or_default(),
        };
        (name, addresses)
    });
    futures::future::join_all(lookups).await.into_iter().collect()
}

impl Proxy {
    async fn stay_attested(self: Arc<Self>) {
        let mut told = String::new();
        loop {
            match self.refresh().await {
                Ok(attested) => {
                    self.attested.send_replace(Some(attested));
                    told.clear();
                }
                Err(error) => {
                    if error.kind() == io::ErrorKind::PermissionDenied {
                        self.attested.send_replace(None);
                    }
                    if told != error.to_string() {
                        told = error.to_string();
                        tracing::warn!("the proxy waits: {told}");
                    }
                }
            }
            sleep(POLL).await;
        }
    }

    async fn refresh(&self) -> io::Result<Attested> {
        let (credential, _) = self.uplink.reload().await?;
        let request = wire::GetChallengeRequest {
            build: self.build.to_vec().into(),
        };
        let challenge = self
            .uplink
            .call(request, |mut service, request| async move {
                service.get_challenge(request).await
            })
            .await?;
        let held = self.attested.borrow().clone();
        let forbidden = resolve(&challenge.listeners, held.as_ref().map(|held| &held.forbidden)).await;
        let roots = (credential.trust_generation, challenge.roots_step);
        let is_young = challenge.attested_for_ms > ATTESTATION_LIFE / 2;
        let tls = match held.filter(|held| is_young && held.roots == roots) {
            Some(held) => held.tls,
            None => self.attest(&credential, &challenge).await?,
        };
        Ok(Attested {
            tls,
            roots,
            name: challenge.name,
            log_ms: challenge.now_ms,
            forbidden,
        })
    }

    async fn attest(
        &self,
        credential: &Credential,
        challenge: &wire::GetChallengeResponse,
    ) -> io::Result<TlsAcceptor> {
        let signature = attestation::sign_proxy_statement(
            &self.key,
            &statement(&challenge.nonce, &self.build, &self.address),
        );
        let request = wire::AttestProxyRequest {
            request_id: palyra_client::new_ulid(),
            build: self.build.to_vec().into(),
            address: self.address.clone(),
            public_key: attestation::public_key(&self.key).into(),
            signature: signature.map_err(io::Error::other)?.into(),
            csr: self.key.make_csr().map_err(io::Error::other)?.into(),
        };
        let answer = self
            .uplink
            .call(request, |mut service, request| async move {
                service.attest_proxy(request).await
            })
            .await?;
        let trust = SharedTrust::new(credential.trust().map_err(io::Error::other)?);
        let config = SharedIdentity::new(answer.chain.into_iter().map(Vec::from).collect(), &self.key)
            .and_then(|identity| tls::server_mutual(identity, trust, &[Role::Node], &wall_clock(), &[ALPN]));
        tracing::info!(
            name = challenge.name,
            address = self.address,
            "the proxy is attested"
        );
        config.map(TlsAcceptor::from).map_err(io::Error::other)
    }

    async fn listen(self: Arc<Self>, listener: TcpListener) {
        let strangers = Arc::new(Semaphore::new(STRANGERS));
        while let Ok(permit) = Arc::clone(&strangers).acquire_owned().await {
            match listener.accept().await {
                Ok((socket, source)) => {
                    let proxy = Arc::clone(&self);
                    tokio::spawn(async move {
                        if let Err(error) = Box::pin(proxy.serve(socket, permit)).await {
                            tracing::debug!(%source, %error, "a connection to the proxy failed");
                        }
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, "the proxy cannot accept a connection");
                    sleep(Duration::from_millis(100)).await;
                }
            }
        }
    }

    async fn serve(&self, socket: TcpStream, stranger: OwnedSemaphorePermit) -> io::Result<()> {
        // Wait briefly for the proxy's certificate, because a worker may connect just before it arrives.
        let _ = timeout(POLL, self.attested.subscribe().wait_for(Option::is_some)).await;
        let attested = self
            .attested
            .borrow()
            .clone()
            .ok_or_else(|| io::Error::other("the proxy is not attested"))?;
        socket.set_nodelay(true)?;
        let mut stream = timeout(HANDSHAKE, attested.tls.accept(socket)).await??;
        let hello: wire::Hello = timeout(HANDSHAKE, receive(&mut stream)).await??;
        let leaf = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let certificate = leaf.ok_or_else(|| io::Error::other("no certificate"))?.to_vec();
        let mut welcome = wire::Welcome::default();
        let Some(claim) = hello.lease else {
            welcome.binding = self.bind(&attested, &certificate)?.encode().into();
            return send(&mut stream, &welcome).await;
        };
        let opened = self
            .leases
            .open(
                claim,
                certificate,
                attested.forbidden.into_values().flatten().collect(),
            )
            .await;
        drop(stranger);
        match opened.and_then(|lease| Ok((lease.authority_pem().map_err(io::Error::other)?, lease))) {
            Ok((authority, lease)) => {
                welcome.authority_pem = authority.unwrap_or_default();
                send(&mut stream, &welcome).await?;
                Box::pin(lease.serve(stream)).await;
                Ok(())
            }
            Err(error) => {
                welcome.refusal = error.to_string();
                send(&mut stream, &welcome).await
            }
        }
    }

    fn bind(&self, attested: &Attested, certificate: &[u8]) -> io::Result<EgressBinding> {
        let worker = PeerIdentity::from_der(certificate).map_err(io::Error::other)?;
        let worker =
            palyra_types::Id::parse(worker.id.id()).ok_or_else(|| io::Error::other("no device id"))?;
        let now = attested.log_ms;
        EgressBinding::sign(
            &self.key,
            &attested.name,
            worker.to_bytes(),
            now,
            now + BINDING_LIFE_MS,
        )
        .map_err(io::Error::other)
    }
}
