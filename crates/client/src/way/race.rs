//! Tries the paths to a listener in turn, with staggered starts, and explains the outcome.
//!
//! A path that fails starts the next one at once. A path that is silent delays the next one by an eighth of the connect
//! timeout, or by half of it once it has a connection, so that a busy replica does not get a second handshake.
//!
//! Invariants: only TLS handshakes race, so no request is sent twice; in TLS 1.3 a replica refuses a client's
//! certificate after the handshake, so such a refusal is never retried on another path.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use palyra_pki::layout::{ENROL_PORT, HTTP_PORT, NODE_PORT};
use palyra_pki::tls::{ALPN_ENROL, ALPN_STREAM};
use palyra_pki::{Address, ChainError};
use rustls::ClientConfig;
use tokio::time::{Instant, timeout};

use super::carrier::{self, Carrier};
use super::{Path, Settings, Taken, Way, settings};
use crate::connect::{self, ConnectErrorKind, ConnectOptions, Missed, Tls};
use crate::link;

/// The parameters of a connection attempt.
#[derive(Clone, Copy)]
pub(crate) struct Dial<'a> {
    pub(crate) tls: &'a ClientConfig,
    /// Whether the HTTP listener is expected.
    pub(crate) api: bool,
    /// The size of the buffer through which the socket is read. May be 0.
    pub(crate) read_ahead: usize,
    /// The timeout of a direct connection on a fast link, and of each step of the other ways.
    pub(crate) limit: Duration,
}

/// A TLS connection, and whether the server requested a certificate.
type Made = (Tls, bool);

impl Dial<'_> {
    fn offers(&self, protocol: &[u8]) -> bool {
        self.tls.alpn_protocols.iter().any(|offered| offered == protocol)
    }

    /// Returns the offset of the expected listener from the base port.
    fn offset(&self) -> u16 {
        match (self.api, self.offers(ALPN_ENROL)) {
            (true, _) => HTTP_PORT,
            (false, true) => ENROL_PORT,
            (false, false) => NODE_PORT,
        }
    }

    /// Connects over one path. Counts in `open` while it has a connection and waits for the server.
    async fn attempt(self, path: &Path, open: &AtomicUsize) -> Result<Made, Missed> {
        let address = &path.address;
        let fail = |cause| Missed::from(connect::unreachable(&address.to_string(), cause));
        let late = |what, waited: Duration| fail(format!("no {what} within {} ms", waited.as_millis()));
        if path.way == Way::Tcp {
            let whole = link::connecting(self.limit, async {
                let socket = carrier::open(path).await.map_err(fail)?;
                let _open = Counted::new(open);
                connect::secure(address, Box::new(socket), self).await
            });
            return whole.await.map_err(|waited| late("TLS connection", waited))?;
        }
        let opened = link::connecting(self.limit, carrier::open(path)).await;
        let what = if path.proxy.is_some() {
            "tunnel"
        } else {
            "connection"
        };
        let socket = opened.map_err(|waited| late(what, waited))?.map_err(fail)?;
        let _open = Counted::new(open);
        let carrier: Box<dyn Carrier> = if path.way == Way::WebSocket {
            let opened = link::connecting(self.limit, Box::pin(carrier::websocket(address, socket))).await;
            Box::new(
                opened
                    .map_err(|waited| late("WebSocket", waited))?
                    .map_err(fail)?,
            )
        } else {
            Box::new(socket)
        };
        let secured = link::connecting(self.limit, connect::secure(address, carrier, self)).await;
        let mut made = secured.map_err(|waited| late("TLS connection", waited))?;
        // An inspecting proxy with an RSA key cannot sign for this client, and gives up before it shows a certificate.
        if let (Way::Proxy, Err(missed)) = (path.way, &mut made)
            && missed.error.cause.starts_with("no TLS:")
        {
            missed.error.cause.push_str("; the proxy may inspect TLS");
        }
        made
    }
}

struct Counted<'a>(&'a AtomicUsize);

impl Counted<'_> {
    fn new(count: &AtomicUsize) -> Counted<'_> {
        count.fetch_add(1, Relaxed);
        Counted(count)
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

/// The paths to one listener, and what has become of each.
pub(super) struct Race {
    /// The address that the caller asked for.
    address: Address,
    /// Whether that is known to be a public port, where a load balancer may answer instead of a replica.
    is_public: bool,
    /// Whether direct paths wait until those through the proxy have failed.
    prefers_proxy: bool,
    /// The paths, best first.
    pub(super) paths: Vec<Path>,
    /// For each path that was started, its failure, or that it has not answered yet.
    pub(super) failures: Vec<Option<Missed>>,
    last: Option<Taken>,
}

impl Race {
    pub(super) fn new(settings: &Settings, address: &Address, offset: u16) -> Race {
        let paths = settings.paths(address, offset, false);
        Race {
            address: address.clone(),
            is_public: settings.is_public(address),
            prefers_proxy: settings.prefers_proxy(address),
            failures: vec![None; paths.len()],
            paths,
            last: settings.last.clone().filter(|last| !last.is_best),
        }
    }

    /// Returns the indexes of the paths in the order to try: the way that worked last comes first. A stream must reach
    /// one particular replica, so it does not start with another address that worked.
    pub(super) fn order(&self, is_stream: bool) -> Vec<usize> {
        let mut order: Vec<usize> = (0..self.paths.len()).collect();
        if let Some(last) = &self.last {
            order.sort_by_key(|index| {
                let path = &self.paths[*index];
                let is_same = last.has_way_of(path);
                (
                    !is_same,
                    is_stream || !is_same || path.address.to_string() != last.address,
                )
            });
        }
        order
    }

    /// Returns the first connection that is made, with the index of its path.
    async fn run(&mut self, order: &[usize], dial: Dial<'_>) -> Option<(usize, Made)> {
        let (open, paths) = (&AtomicUsize::new(0), &self.paths);
        let (mut running, mut waiting) = (FuturesUnordered::new(), order.iter().copied().peekable());
        let (mut started_at, mut is_due) = (Instant::now(), true);
        let mut newest = 0;
        loop {
            let step = link::stretch(dial.limit) / 8;
            let pause = if open.load(Relaxed) > 0 { step * 4 } else { step };
            is_due |= started_at.elapsed() >= pause;
            let may_start = |next: &usize| {
                let leaves_proxy = paths[*next].proxy.is_none() && paths[newest].proxy.is_some();
                running.is_empty() || (is_due && !(self.prefers_proxy && leaves_proxy))
            };
            if let Some(index) = waiting.next_if(may_start) {
                let address = paths[index].address.to_string();
                self.failures[index] = Some(connect::unreachable(&address, "no answer".to_owned()).into());
                running.push(async move { (index, Box::pin(dial.attempt(&paths[index], open)).await) });
                (started_at, is_due, newest) = (Instant::now(), false, index);
            }
            match timeout(step.max(Duration::from_millis(1)), running.next()).await {
                Ok(None) => return None,
                Ok(Some((index, Ok(made)))) => return Some((index, made)),
                Ok(Some((index, Err(missed)))) => {
                    // A replica's other listener answered, so the address is wrong and the network is not.
                    let is_mistake = missed.wrong_port.as_ref().is_some_and(|it| it.instead.is_some());
                    // A replica that defers this client would do so on every path.
                    let is_deferred = missed.error.deferral().is_some();
                    self.failures[index] = Some(missed);
                    if is_deferred || (is_mistake && self.is_asked_for(index)) {
                        return None;
                    }
                    is_due = true;
                }
                Err(_) => {}
            }
        }
    }

    /// Whether a path goes straight to a listener that the caller named.
    fn is_asked_for(&self, index: usize) -> bool {
        let path = &self.paths[index];
        path.way != Way::WebSocket && path.address == self.address && !self.is_public
    }

    fn failed(&self) -> impl Iterator<Item = (usize, &Missed)> {
        let failures = self.failures.iter().enumerate();
        failures.filter_map(|(index, missed)| Some((index, missed.as_ref()?)))
    }

    /// Describes the path that worked. For a way that was not tried this time, it keeps the earlier causes.
    pub(super) fn taken(&self, winner: usize) -> Taken {
        let better = self.failed().filter(|(index, _)| *index < winner);
        let mut failures: Vec<(Way, String)> = better
            .map(|(index, missed)| (&self.paths[index], &missed.error.cause))
            .map(|(path, cause)| (path.way, format!("{path}: {cause}")))
            .collect();
        let is_untried = |way: Way| {
            let mut better = self.paths[..winner].iter();
            better.any(|path| path.way == way) && failures.iter().all(|(failed, _)| *failed != way)
        };
        let earlier = self.last.iter().flat_map(|last| &last.failures);
        let earlier: Vec<_> = earlier.filter(|(way, _)| is_untried(*way)).cloned().collect();
        failures.extend(earlier);
        failures.sort_by_key(|(way, _)| *way);
        let path = &self.paths[winner];
        Taken {
            way: path.way,
            address: path.address.to_string(),
            proxy: path.proxy(),
            is_best: winner == 0,
            failures,
        }
    }

    /// Whether a failure says something about the cluster. Behind an inspecting proxy or a load balancer that ends TLS,
    /// a wrong certificate is normal, and must not stop the caller from trying another replica.
    fn is_about_cluster(&self, index: usize, missed: &Missed) -> bool {
        let has_websocket = self.paths.iter().any(|path| path.way == Way::WebSocket);
        let mut causes = self.failed().map(|(_, missed)| &missed.error.cause);
        let has_gateway = causes.any(|cause| cause.starts_with(carrier::NO_BACKEND));
        match (missed.error.kind, self.paths[index].way) {
            _ if missed.error.chain.as_ref().is_some_and(ChainError::is_about_time) => true,
            (ConnectErrorKind::WrongServer, Way::WebSocket) => true,
            _ if !self.is_asked_for(index) => false,
            (ConnectErrorKind::Unreachable, _) => missed.wrong_port.is_some(),
            (_, Way::Tcp) => !has_gateway,
            _ => !has_websocket,
        }
    }

    /// Combines the failures of all paths. The one that says most comes first, and decides the kind of the error.
    pub(super) fn error(&self) -> Missed {
        let mut missed = Missed::from(connect::unreachable(&self.address.to_string(), String::new()));
        let telling = self
            .failed()
            .find(|(index, it)| self.is_about_cluster(*index, it));
        if let Some((_, telling)) = telling {
            (missed.error.kind, missed.error.chain) = (telling.error.kind, telling.error.chain.clone());
            missed.wrong_port.clone_from(&telling.wrong_port);
        }
        let (mut causes, mut parts) = (Vec::new(), Vec::new());
        for (index, it) in telling.into_iter().chain(self.failed()) {
            let (path, cause) = (&self.paths[index], &it.error.cause);
            // If the replica's address does not lead to a server at all, neither does a WebSocket.
            let is_obvious = path.way == Way::WebSocket
                && path.proxy.is_none()
                && !parts.is_empty()
                && it.error.deferral().is_none()
                && (missed.wrong_port.is_some() || !cause.contains("WebSocket"));
            if is_obvious || causes.contains(&cause) {
                continue;
            }
            causes.push(cause);
            let is_plain = parts.is_empty() && path.address == self.address;
            parts.push(if is_plain && (path.way == Way::Tcp || telling.is_some()) {
                cause.clone()
            } else {
                format!("{path}: {cause}")
            });
        }
        missed.error.cause = parts.join("; ");
        missed
    }
}

/// Makes a TLS connection to the listener at `address` over the first path that works, and remembers that path.
pub(crate) async fn connect(address: &Address, dial: Dial<'_>) -> Result<Made, Missed> {
    let mut race = settings(|settings| Race::new(settings, address, dial.offset()));
    let is_stream = dial.offers(ALPN_STREAM);
    let (winner, made) = race
        .run(&race.order(is_stream), dial)
        .await
        .ok_or_else(|| race.error())?;
    link::connected();
    if !is_stream {
        settings(|settings| settings.last = Some(race.taken(winner)));
    }
    Ok(made)
}

fn plain_dial(tls: &ClientConfig) -> Dial<'_> {
    Dial {
        tls,
        api: false,
        read_ahead: 0,
        limit: ConnectOptions::default().connect_timeout,
    }
}

/// Tries the paths to `address` that are better than the one that worked last. Returns whether one of them works; the
/// next connection then starts with it.
pub async fn improve(address: &Address, tls: &ClientConfig) -> bool {
    let dial = plain_dial(tls);
    let mut race = settings(|settings| Race::new(settings, address, dial.offset()));
    let current = race.order(false).first().copied().unwrap_or_default();
    let better: Vec<usize> = (0..current).collect();
    let winner = race.run(&better, dial).await.map(|(winner, _)| winner);
    // The session is up, so these timeouts say nothing about the link's speed.
    link::connected();
    if let Some(winner) = winner {
        settings(|settings| settings.last = Some(race.taken(winner)));
    }
    winner.is_some()
}

impl Path {
    /// Makes a TLS handshake over this path and sends nothing. Returns whether the server asked for a certificate,
    /// and the time of one round trip.
    ///
    /// # Errors
    /// The cause of the failure.
    pub async fn check(&self, tls: &ClientConfig) -> Result<(bool, Duration), String> {
        let made = plain_dial(tls).attempt(self, &AtomicUsize::new(0)).await;
        let (stream, asked) = made.map_err(|missed| missed.error.cause)?;
        Ok((asked, connect::round_trip(&stream)))
    }
}
