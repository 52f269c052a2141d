//! [`Dialer`]: connects a worker to one of the egress proxies that the cluster lists.
//!
//! Invariant: a proxy is trusted only if its certificate has the proxy's name and its attested key.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use palyra_client::connect::wall_clock;
use palyra_pki::{Credential, PeerIdentity, Role, SpiffeId, tls};
use palyra_proto::egress::v1 as wire;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::uplink::Uplink;
use super::{ALPN, receive, send};

/// The timeout for connecting and the TLS handshake, after which the next proxy is tried.
const HANDSHAKE: Duration = Duration::from_secs(3);
/// The timeout for the proxy's Welcome, which may have to wait for a leader election.
const GREETING: Duration = Duration::from_secs(12);

/// The minimum interval between a lease's searches for a proxy, because each search costs the cluster a read.
const PAUSE: Duration = Duration::from_millis(100);

type Greeted = (TlsStream<TcpStream>, wire::Welcome);

/// Connects to a proxy, either for one lease or to fetch a binding.
pub(crate) struct Dialer {
    uplink: Arc<Uplink>,
    hello: wire::Hello,
    /// The proxy in use. A lease stays with one proxy while it works, so that one proxy counts all of its traffic.
    chosen: Mutex<Option<Arc<Target>>>,
}

struct Target {
    proxy: wire::ProxyInfo,
    tls: TlsConnector,
}

impl Dialer {
    pub(crate) fn new(uplink: Arc<Uplink>, lease: Option<wire::LeaseClaim>) -> Dialer {
        Dialer {
            uplink,
            hello: wire::Hello { lease },
            chosen: Mutex::default(),
        }
    }

    /// Connects to the chosen proxy, or else to any proxy that accepts this worker.
    pub(crate) async fn connect(&self) -> io::Result<Greeted> {
        let chosen = self.chosen.lock().await.clone();
        if let Some(target) = &chosen {
            match target.greet(&self.hello).await {
                Ok(greeted) => return Ok(greeted),
                Err(error) => tracing::warn!(proxy = target.proxy.name, %error, "the egress proxy failed"),
            }
        }
        // Hold the lock while choosing, so that concurrent connections of one lease all get the same proxy.
        let mut choice = self.chosen.lock().await;
        let is_new = |now: &Arc<Target>| chosen.as_ref().is_none_or(|failed| !Arc::ptr_eq(failed, now));
        if let Some(target) = choice.clone().filter(is_new) {
            drop(choice);
            return target.greet(&self.hello).await;
        }
        let (credential, _) = self.uplink.reload().await?;
        let found = self
            .uplink
            .call(wire::FindProxiesRequest {}, |mut service, request| async move {
                service.find_proxies(request).await
            });
        let mut proxies = found.await?.proxies;
        proxies.sort_by_cached_key(|proxy| {
            let mut lot = [0; 4];
            palyra_client::fill_random(&mut lot);
            (
                chosen
                    .as_ref()
                    .is_some_and(|failed| failed.proxy.name == proxy.name),
                lot,
            )
        });
        let mut causes = Vec::new();
        for proxy in proxies {
            let target = Arc::new(Target::new(&credential, proxy)?);
            match target.greet(&self.hello).await {
                Ok(greeted) => {
                    *choice = Some(target);
                    return Ok(greeted);
                }
                Err(error) => causes.push(format!(
                    "{} at {}: {error}",
                    target.proxy.name, target.proxy.address
                )),
            }
        }
        tokio::time::sleep(PAUSE).await;
        let cause = if causes.is_empty() {
            "none is attested and in required_egress".to_owned()
        } else {
            causes.join("; ")
        };
        Err(io::Error::other(format!(
            "no egress proxy serves this worker ({cause}); see `palyra egress ls`"
        )))
    }
}

impl Target {
    fn new(credential: &Credential, proxy: wire::ProxyInfo) -> io::Result<Target> {
        let (identity, trust) = credential.for_tls().map_err(io::Error::other)?;
        let expected = SpiffeId::new(trust.current().trust_domain().clone(), Role::Egress, &proxy.name)
            .map_err(io::Error::other)?;
        let config = tls::client_verified(trust, Some(expected), Some(identity), &wall_clock(), &[ALPN]);
        Ok(Target {
            proxy,
            tls: config.map_err(io::Error::other)?.into(),
        })
    }

    async fn greet(&self, hello: &wire::Hello) -> io::Result<Greeted> {
        let mut stream = timeout(HANDSHAKE, Box::pin(self.handshake())).await??;
        send(&mut stream, hello).await?;
        let welcome: wire::Welcome = timeout(GREETING, receive(&mut stream)).await??;
        match welcome.refusal.as_str() {
            "" => Ok((stream, welcome)),
            refusal => Err(io::Error::other(refusal)),
        }
    }

    async fn handshake(&self) -> io::Result<TlsStream<TcpStream>> {
        let socket = TcpStream::connect(&self.proxy.address).await?;
        socket.set_nodelay(true)?;
        let stream = self
            .tls
            .connect(ServerName::from(socket.peer_addr()?.ip()), socket)
            .await?;
        let leaf = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let shown = leaf.and_then(|leaf| PeerIdentity::from_der(leaf).ok());
        if shown.is_none_or(|shown| hex::encode(shown.spki_sha256) != self.proxy.key_sha256) {
            return Err(io::Error::other("its key is not the attested one"));
        }
        Ok(stream)
    }
}
