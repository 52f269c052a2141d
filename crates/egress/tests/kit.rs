//! Test fixtures: a lease with a fake cluster, DNS resolver and upstream server.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, UNIX_EPOCH};

use async_trait::async_trait;
use palyra_egress::{Cluster, Dialer, Lease, Options, Proxy, Refusal, Resolver, Secret, Terms};
use palyra_pki::interception::LeaseAuthority;
use palyra_types::allowlist::Allowlist;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio_rustls::{TlsAcceptor, TlsConnector};

pub(crate) const TOKEN: &str = "Canary/7f3a+91";
pub(crate) const OK: &str = "HTTP/1.1 200 OK\nContent-Length: 0\n\n";
/// An address that is on the allowlist but refuses connections.
pub(crate) const DOWN: &str = "10.1.0.99";

#[derive(Default)]
pub(crate) struct State {
    pub(crate) terms: Arc<Terms>,
    /// The results of the next DNS lookups. After them, every name resolves to 10.1.0.1.
    pub(crate) answers: Vec<&'static str>,
    pub(crate) lookups: usize,
    /// The upstream proxies of the next [`Rig::at_new_proxy`].
    pub(crate) upstream: palyra_host::proxy::Proxies,
    pub(crate) dialled: Vec<String>,
    /// The secrets to return. `None` simulates an unavailable cluster.
    pub(crate) vault: Option<Vec<Secret>>,
    pub(crate) fetches: usize,
    pub(crate) refusals: Vec<Refusal>,
}

pub(crate) struct World {
    state: Mutex<State>,
    pub(crate) listener: TcpListener,
    pub(crate) reporting: Notify,
    /// A test holds this lock to keep a refusal from being recorded.
    pub(crate) journal: tokio::sync::Mutex<()>,
}

#[async_trait]
impl Cluster for World {
    fn terms(&self) -> Arc<Terms> {
        Arc::clone(&self.state.lock().unwrap().terms)
    }

    async fn secrets_for(&self, _host: &str) -> Result<Vec<Secret>, String> {
        let mut state = self.state.lock().unwrap();
        state.fetches += 1;
        state.vault.clone().ok_or_else(|| "no quorum".to_owned())
    }

    async fn refused(&self, refusal: Refusal) {
        self.reporting.notify_one();
        let _journal = self.journal.lock().await;
        self.state.lock().unwrap().refusals.push(refusal);
    }
}

#[async_trait]
impl Resolver for World {
    async fn resolve(&self, name: &str) -> io::Result<Vec<IpAddr>> {
        self.state.lock().unwrap().lookups += 1;
        if name == "silent.example" {
            return std::future::pending().await;
        }
        let mut state = self.state.lock().unwrap();
        let answer = if state.answers.is_empty() {
            "10.1.0.1"
        } else {
            state.answers.remove(0)
        };
        answer
            .split_whitespace()
            .map(|word| word.parse().map_err(io::Error::other))
            .collect()
    }
}

#[async_trait]
impl Dialer for World {
    async fn dial(&self, address: SocketAddr) -> io::Result<TcpStream> {
        self.state.lock().unwrap().dialled.push(address.to_string());
        if address.ip().to_string() == DOWN {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        TcpStream::connect(self.listener.local_addr()?).await
    }
}

pub(crate) fn secret(value: &str) -> Secret {
    Secret {
        name: "token".into(),
        hosts: vec!["api.example".into()],
        header: "Authorization".into(),
        prefix: "Bearer ".into(),
        value: value.as_bytes().to_vec().into(),
        ..Secret::default()
    }
}

fn now_ms() -> u64 {
    UNIX_EPOCH.elapsed().unwrap().as_millis() as u64
}

fn servers_authority() -> LeaseAuthority {
    LeaseAuthority::derive(&[1; 32], "servers").unwrap()
}

pub(crate) fn servers_pem() -> String {
    servers_authority()
        .certificate_pem(&["example"], now_ms())
        .unwrap()
}

/// Awaits `future` with a 60 s timeout, so that a test fails instead of hanging.
pub(crate) async fn soon<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(60), future)
        .await
        .expect("nothing happened")
}

/// A test lease that allows names under `example`, and has a secret for `api.example`.
pub(crate) struct Rig {
    pub(crate) world: Arc<World>,
    pub(crate) lease: Lease,
}

impl Rig {
    pub(crate) async fn new() -> Rig {
        let terms = Terms {
            allowlist: Allowlist {
                schemes: vec!["http".into(), "https".into()],
                dns_suffixes: vec!["example".into()],
                ports: vec![80, 443],
                allow_private: vec!["10.1.0.0/16".into()],
                tolerated: vec!["telemetry.test".into()],
                ..Allowlist::default()
            },
            secrets: vec![secret("")],
            authority_seed: Some([2; 32].into()),
            forbidden: vec!["10.1.0.7:443".parse().unwrap()],
        };
        let world = Arc::new(World {
            state: Mutex::new(State {
                terms: Arc::new(terms),
                vault: Some(vec![secret(TOKEN)]),
                ..State::default()
            }),
            listener: TcpListener::bind("127.0.0.1:0").await.unwrap(),
            reporting: Notify::new(),
            journal: tokio::sync::Mutex::default(),
        });
        Rig::at_new_proxy(world, "lease-1")
    }

    pub(crate) fn at_new_proxy(world: Arc<World>, lease: &str) -> Rig {
        let extra_roots = vec![CertificateDer::from_pem_slice(servers_pem().as_bytes()).unwrap()];
        let proxy = Proxy::new(Options {
            resolver: world.clone(),
            dialer: world.clone(),
            extra_roots,
            upstream: world.state.lock().unwrap().upstream.clone(),
        });
        Rig {
            lease: proxy.lease(lease, world.clone()),
            world,
        }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.world.state.lock().unwrap()
    }

    pub(crate) fn change(&self, edit: impl FnOnce(&mut Terms)) {
        edit(Arc::make_mut(&mut self.state().terms));
    }

    /// Returns the refusals since the last call: each one's error code, and whether it counts against the worker.
    pub(crate) fn refusals(&self) -> Vec<(&'static str, bool)> {
        self.state()
            .refusals
            .drain(..)
            .map(|refusal| (refusal.denial.code, refusal.denial.counts))
            .collect()
    }

    pub(crate) fn pem(&self) -> String {
        self.lease.authority_pem().unwrap().unwrap()
    }

    /// Connects as the tool, through a pipe so small that writes are partial and a ClientHello is fragmented.
    pub(crate) fn tool(&self) -> Peer {
        let ((near, far), lease) = (tokio::io::duplex(100), self.lease.clone());
        tokio::spawn(async move { lease.serve(far).await });
        // Add a large buffer in between, so that a test that writes before it reads does not block the proxy's writes.
        let (outer, mut inner) = tokio::io::duplex(1 << 16);
        tokio::spawn(async move { tokio::io::copy_bidirectional(&mut inner, &mut { near }).await });
        Peer(Box::new(outer))
    }

    pub(crate) async fn tunnel(&self, authority: &str) -> Peer {
        let mut tool = self.tool();
        tool.send(&format!("CONNECT {authority} HTTP/1.1\nHost: 127.0.0.1:3128\n\n"))
            .await;
        tool.response(200).await;
        tool
    }

    pub(crate) async fn server(&self) -> Peer {
        Peer(Box::new(soon(self.world.listener.accept()).await.unwrap().0))
    }

    pub(crate) async fn tls_server(&self, name: &str, alpn: &str) -> io::Result<Peer> {
        let mut config = servers_authority().server_config(name, now_ms()).unwrap();
        config.alpn_protocols = vec![alpn.into()];
        let handshake = TlsAcceptor::from(Arc::new(config)).accept(self.server().await.0);
        Ok(Peer(Box::new(soon(Box::pin(handshake)).await?)))
    }

    /// Opens a TLS tunnel that the proxy does not decrypt. Returns the tool's end and the server's end.
    pub(crate) async fn relayed(&self) -> (Peer, Peer) {
        let (tool, pem) = (self.tunnel("www.example:443").await, servers_pem());
        tokio::try_join!(
            tool.tls("www.example", &pem, "http/1.1"),
            self.tls_server("www.example", "http/1.1")
        )
        .unwrap()
    }

    pub(crate) async fn decrypted(&self, alpn: &str) -> Peer {
        self.tunnel("api.example:443")
            .await
            .tls("api.example", &self.pem(), alpn)
            .await
            .unwrap()
    }
}

pub(crate) trait Io: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Io for T {}

/// One end of a test connection. Tests write `\n` for each CRLF on the wire.
pub(crate) struct Peer(pub(crate) Box<dyn Io>);

impl Peer {
    pub(crate) async fn tls(self, name: &'static str, root: &str, alpn: &str) -> io::Result<Peer> {
        let mut roots = rustls::RootCertStore::empty();
        roots
            .add(CertificateDer::from_pem_slice(root.as_bytes()).unwrap())
            .unwrap();
        let mut config = rustls::ClientConfig::builder_with_provider(palyra_pki::tls::provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        config.alpn_protocols = vec![alpn.into()];
        let handshake = TlsConnector::from(Arc::new(config)).connect(name.try_into().unwrap(), self.0);
        Ok(Peer(Box::new(soon(Box::pin(handshake)).await?)))
    }

    pub(crate) async fn send(&mut self, text: &str) {
        soon(self.0.write_all(text.replace('\n', "\r\n").as_bytes()))
            .await
            .unwrap();
        soon(self.0.flush()).await.unwrap();
    }

    pub(crate) async fn until(&mut self, end: &str) -> String {
        let mut text = String::new();
        while !text.ends_with(end) {
            match soon(self.0.read_u8()).await {
                Ok(b'\r') => {}
                Ok(byte) => text.push(byte.into()),
                Err(error) => panic!("{error} after {text:?}"),
            }
        }
        text
    }

    pub(crate) async fn head(&mut self) -> String {
        self.until("\n\n").await
    }

    /// Reads a response and asserts its status. Includes the body if it has a `Content-Length`.
    pub(crate) async fn response(&mut self, status: u16) -> String {
        let head = self.head().await;
        assert!(
            head.starts_with(&format!("HTTP/1.1 {status} ")),
            "not {status}: {head}"
        );
        let length = head
            .lines()
            .find_map(|line| line.strip_prefix("Content-Length: "));
        let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
        soon(self.0.read_exact(&mut body)).await.unwrap();
        head + str::from_utf8(&body).unwrap()
    }

    /// Reads until the connection closes or fails.
    pub(crate) async fn rest(&mut self) -> String {
        let mut bytes = Vec::new();
        let _ = soon(self.0.read_to_end(&mut bytes)).await;
        String::from_utf8_lossy(&bytes).into_owned()
    }
}
