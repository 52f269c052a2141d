//! The connection pool ([`Pool`]) and the retry loop that fails over between replicas.
//!
//! The replica that responded last is tried first and the others in random order, which spreads the load of a failed
//! replica. A mutation is retried only with its original request id. A rejection stops the retries. Every call returns
//! by its deadline, and its error says what is known about the outcome.

use std::future::Future;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use palyra_pki::Address;
use palyra_pki::layout::{BASE_PORT, NODE_PORT};
use palyra_proto::stream::v1::hello;
use rustls::ClientConfig;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::transport::Channel;
use tonic::{Response, Status};

use crate::bearer::Token;
use crate::connect::{ConnectError, ConnectErrorKind, ConnectOptions, Missed, reach, reach_api};
use crate::error::{Class, Error, Failure, classify, never_sent};
use crate::ids::below;
use crate::link::{before, round_trip, stretch};
use crate::retry_outcome::{RetryOutcome, record_connect_failure, unreachable};
use crate::stream::Caller;

/// The maximum backoff between two rounds over all replicas.
const BACKOFF_MAX_MS: u64 = 1_000;
/// The shorter connect timeout for the first try at each replica, so that one unresponsive replica cannot use up a
/// command's timeout. Later tries use the full connect timeout, for slow networks.
const FIRST_CONNECT: Duration = Duration::from_millis(800);
/// The upper bound of the first backoff.
const BACKOFF_MIN_MS: u64 = 50;
/// No round of retries starts later than this before the deadline, or than a tenth of a short timeout.
const LAST_RETRY_MARGIN: Duration = Duration::from_millis(500);

/// A non-empty list of replica addresses (`host:port`), normalised and deduplicated, in the order given.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoints(Vec<String>);

impl Endpoints {
    /// Parses addresses as users type them. The default port is that of the listener for nodes and operators.
    ///
    /// # Errors
    /// [`Class::Invalid`] if the list is empty or an entry is not an address.
    pub fn new<S: AsRef<str>>(entries: impl IntoIterator<Item = S>) -> Result<Endpoints, Error> {
        Endpoints::usual(entries, BASE_PORT + NODE_PORT)
    }

    /// Like [`Endpoints::new`], but with `port` as the default port.
    ///
    /// # Errors
    /// See [`Endpoints::new`].
    pub fn usual<S: AsRef<str>>(entries: impl IntoIterator<Item = S>, port: u16) -> Result<Endpoints, Error> {
        let mut list: Vec<String> = Vec::new();
        for entry in entries {
            let read = Address::read(entry.as_ref(), port).map_err(|error| {
                Error::local(
                    Class::Invalid,
                    error.to_string(),
                    format!("write {}", error.right),
                )
            })?;
            let entry = read.to_string();
            if !list.contains(&entry) {
                list.push(entry);
            }
        }
        if list.is_empty() {
            return Err(Error::local(
                Class::Invalid,
                "no endpoint is given",
                "specify one: --endpoint HOST:PORT",
            ));
        }
        Ok(Endpoints(list))
    }

    /// Like [`Endpoints::new`], but for stored addresses: skips invalid entries as long as a valid one remains.
    ///
    /// # Errors
    /// [`Class::Invalid`] if no entry is valid.
    pub fn kept(entries: &[String]) -> Result<Endpoints, Error> {
        let valid: Vec<&String> = entries
            .iter()
            .filter(|entry| Endpoints::new([entry]).is_ok())
            .collect();
        if valid.is_empty() {
            return Endpoints::new(entries);
        }
        Endpoints::new(valid)
    }

    /// Parses a comma-separated list of addresses.
    ///
    /// # Errors
    /// See [`Endpoints::new`].
    pub fn parse(text: &str) -> Result<Endpoints, Error> {
        Endpoints::new(text.split(',').filter(|entry| !entry.trim().is_empty()))
    }

    /// Returns the addresses as `host:port`.
    #[must_use]
    pub fn as_slice(&self) -> &[String] {
        &self.0
    }
}

/// The retry policy of a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Repeat {
    /// The call is idempotent, and is retried after any failure except a rejection.
    Read,
    /// The call sends the same request id in each attempt. It is retried like a read, but its outcome may stay unknown.
    WithRequestId,
    /// The call must not be applied twice. It is retried only if it was not sent or the server allows a retry.
    Once,
}

/// The timeouts of one call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// The timeout of the whole call, including all retries.
    pub total: Duration,
    /// The timeout of one attempt at one replica.
    pub attempt: Duration,
}

struct Replica {
    address: String,
    channel: tokio::sync::Mutex<Option<Channel>>,
}

/// Connections to the replicas that a client knows. Cheap to clone; clones share the connections.
#[derive(Clone)]
pub struct Pool {
    inner: Arc<Inner>,
    patience: Duration,
    /// Whether the total timeout of a call, and `patience`, are lengthened for a slow link.
    pub(crate) stretches: bool,
}

struct Inner {
    replicas: RwLock<Vec<Arc<Replica>>>,
    preferred: AtomicUsize,
    tls: Arc<ClientConfig>,
    token: Option<Token>,
    options: ConnectOptions,
}

impl std::fmt::Debug for Pool {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Pool")
            .field("endpoints", &self.addresses())
            .finish_non_exhaustive()
    }
}

/// A connection to a replica, with the replica's address.
#[derive(Debug, Clone)]
pub struct Reached {
    /// The replica's `host:port`.
    pub address: String,
    /// The gRPC channel to the replica.
    pub channel: Channel,
}

impl Pool {
    /// Creates a pool for `endpoints`. It connects on first use.
    #[must_use]
    pub fn new(endpoints: &Endpoints, tls: Arc<ClientConfig>, options: ConnectOptions) -> Pool {
        Pool::with_token(endpoints, tls, None, options)
    }

    /// Creates a pool. If `token` is set, the endpoints are HTTP listeners.
    pub(crate) fn with_token(
        endpoints: &Endpoints,
        tls: Arc<ClientConfig>,
        token: Option<Token>,
        options: ConnectOptions,
    ) -> Pool {
        let inner = Inner {
            token,
            replicas: RwLock::default(),
            preferred: AtomicUsize::new(0),
            tls,
            options,
        };
        let pool = Pool {
            inner: Arc::new(inner),
            patience: Duration::MAX,
            stretches: false,
        };
        pool.learn(endpoints.as_slice());
        pool
    }

    /// Makes calls give up after `patience` if they have not reached any replica by then.
    #[must_use]
    pub fn with_patience(mut self, patience: Duration) -> Pool {
        self.patience = patience;
        self
    }

    /// Adds the addresses that the pool does not know yet.
    pub fn learn(&self, addresses: &[String]) {
        let mut replicas = self
            .inner
            .replicas
            .write()
            .unwrap_or_else(PoisonError::into_inner);
        for address in addresses {
            if !replicas.iter().any(|replica| replica.address == *address) {
                replicas.push(Arc::new(Replica {
                    address: address.clone(),
                    channel: tokio::sync::Mutex::default(),
                }));
            }
        }
    }

    /// Returns all replica addresses, in the order in which they were added.
    #[must_use]
    pub fn addresses(&self) -> Vec<String> {
        self.replicas()
            .iter()
            .map(|replica| replica.address.clone())
            .collect()
    }

    /// Connects to one replica. Starts with the replica that responded most recently, and tries `avoid` last.
    ///
    /// # Errors
    /// [`Class::Unreachable`] or [`Class::Denied`] if no replica accepts a connection. The error lists the attempts.
    pub async fn reach(&self, avoid: Option<&str>) -> Result<Reached, Error> {
        let mut attempts = Vec::new();
        let mut refusal = None;
        let mut transient = false;
        let mut order = self.order();
        order.sort_by_key(|(_, replica)| avoid == Some(replica.address.as_str()));
        for connect in [self.first_connect(), self.inner.options] {
            for (index, replica) in &order {
                match self.channel(replica, &connect).await {
                    Ok(channel) => {
                        self.inner.preferred.store(*index, Ordering::Relaxed);
                        let address = replica.address.clone();
                        return Ok(Reached { address, channel });
                    }
                    Err(missed) => {
                        transient |= missed.may_pass();
                        record_connect_failure(&mut attempts, &mut refusal, missed);
                    }
                }
            }
        }
        Err(unreachable(refusal, transient, attempts))
    }

    /// Returns a caller that sends `body` on a connection of its own, with the pool's credential.
    pub(crate) fn stream_caller(&self, body: hello::Body) -> Caller {
        Caller::new(
            &self.inner.tls,
            self.inner.token.clone(),
            self.inner.options,
            body,
        )
    }

    /// Returns the addresses in the order to try, each with its index for [`Pool::prefer`].
    pub(crate) fn ordered_addresses(&self) -> Vec<(usize, String)> {
        let order = self.order().into_iter();
        order.map(|(index, it)| (index, it.address.clone())).collect()
    }

    pub(crate) fn prefer(&self, index: usize) {
        self.inner.preferred.store(index, Ordering::Relaxed);
    }

    pub(crate) fn patience(&self) -> Duration {
        self.on_link(self.patience)
    }

    /// Returns the time on this link for something that needs a connection and a call.
    pub(crate) fn on_link(&self, base: Duration) -> Duration {
        if self.stretches {
            stretch(stretch(base))
        } else {
            base
        }
    }

    /// Drops the cached connection to `address`, so that the next call reconnects.
    pub async fn forget(&self, address: &str) {
        let replica = self
            .replicas()
            .into_iter()
            .find(|replica| replica.address == address);
        if let Some(replica) = replica {
            *replica.channel.lock().await = None;
        }
    }

    /// Makes a call, failing over to other replicas until one responds or `limits` expire.
    ///
    /// # Errors
    /// Returns a replica's rejection. On timeout, returns [`Class::Unknown`] if a mutation may have been applied,
    /// [`Class::Unreachable`] if no replica was reached, and [`Class::Unavailable`] otherwise.
    pub async fn call<T, F, Fut>(&self, repeat: Repeat, limits: Limits, send: F) -> Result<T, Error>
    where
        F: Fn(Channel) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let since = Instant::now();
        let deadline = || since + self.on_link(limits.total);
        let mut outcome = RetryOutcome::default();
        let mut backoff_ms = BACKOFF_MIN_MS;
        let mut connect = self.first_connect();
        // Prefer the replica that connects first. If this times out, the loop below reports the error.
        before(deadline, self.connect_any()).await;
        loop {
            for (index, replica) in self.order() {
                let begun = Instant::now();
                let until = || deadline().min(begun + stretch(limits.attempt));
                match self.attempt(&replica, connect, until, &send).await {
                    AttemptOutcome::Answer(value) => {
                        self.inner.preferred.store(index, Ordering::Relaxed);
                        return Ok(value);
                    }
                    AttemptOutcome::Final(error) => return Err(outcome.finish(error)),
                    AttemptOutcome::NotSent(error) => outcome.not_sent(error),
                    AttemptOutcome::Retryable(error) if repeat == Repeat::Once && error.unknown => {
                        return Err(outcome.finish(error));
                    }
                    AttemptOutcome::Retryable(error) => outcome.answered(&replica.address, error),
                    AttemptOutcome::Lost { cause, refused } => {
                        outcome.lost(&replica.address, cause, refused);
                        if repeat == Repeat::Once && !refused {
                            return Err(outcome.give_up(repeat));
                        }
                    }
                }
                if Instant::now() >= deadline() {
                    return Err(outcome.give_up(repeat));
                }
            }
            if outcome.is_permanent() || (!outcome.reached && since.elapsed() >= self.patience()) {
                return Err(outcome.give_up(repeat));
            }
            // Full jitter keeps clients that lost the same replica from retrying at the same time.
            let wait = Duration::from_millis(1 + below(backoff_ms));
            // The deadline would cut off a retry that starts just before it, and turn a refusal into an unknown
            // outcome.
            let time_to_answer = (deadline() - since) / 10;
            if Instant::now() + wait + time_to_answer.min(LAST_RETRY_MARGIN) >= deadline() {
                return Err(outcome.give_up(repeat));
            }
            tokio::time::sleep(wait).await;
            backoff_ms = (backoff_ms * 2).min(BACKOFF_MAX_MS);
            connect = self.inner.options;
        }
    }

    /// Races connections to the replicas with staggered starts, and prefers the first that connects. It sends no
    /// request and returns no error: if all connections fail, the following attempts report why.
    async fn connect_any(&self) {
        let options = self.inner.options;
        let mut waiting = self.order().into_iter();
        let connected = |replica: &Replica| replica.channel.try_lock().is_ok_and(|cached| cached.is_some());
        if waiting.len() < 2
            || waiting
                .as_slice()
                .first()
                .is_some_and(|(_, replica)| connected(replica))
        {
            return;
        }
        let mut connecting = JoinSet::new();
        loop {
            if let Some((index, replica)) = waiting.next() {
                let pool = self.clone();
                connecting
                    .spawn(async move { pool.channel(&replica, &options).await.is_ok().then_some(index) });
            }
            let joined = if waiting.len() == 0 {
                connecting.join_next().await
            } else {
                match timeout(options.beside + round_trip() * 4, connecting.join_next()).await {
                    Ok(joined) => joined,
                    Err(_) => continue,
                }
            };
            match joined {
                Some(Ok(Some(index))) => return self.inner.preferred.store(index, Ordering::Relaxed),
                Some(_) => {}
                None => return,
            }
        }
    }

    /// Returns the connect options for the first round over all replicas.
    fn first_connect(&self) -> ConnectOptions {
        let mut options = self.inner.options;
        if self.replicas().len() > 1 {
            options.connect_timeout = options.connect_timeout.min(FIRST_CONNECT);
        }
        options
    }

    async fn attempt<T, F, Fut>(
        &self,
        replica: &Replica,
        connect: ConnectOptions,
        until: impl Fn() -> Instant + Copy,
        send: &F,
    ) -> AttemptOutcome<T>
    where
        F: Fn(Channel) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let unreachable = |cause: &str| {
            let error = ConnectError {
                address: replica.address.clone(),
                kind: ConnectErrorKind::Unreachable,
                cause: cause.to_owned(),
                chain: None,
            };
            AttemptOutcome::NotSent(error.into())
        };
        let channel = match before(until, self.channel(replica, &connect)).await {
            Some(Ok(channel)) => channel,
            Some(Err(missed)) => return AttemptOutcome::NotSent(missed),
            None => return unreachable("timed out while connecting"),
        };
        let failure = match timeout_at(until(), send(channel)).await {
            Ok(Ok(response)) => return AttemptOutcome::Answer(response.into_inner()),
            Ok(Err(status)) if never_sent(&status) => {
                *replica.channel.lock().await = None;
                return unreachable("the connection was already closed");
            }
            Ok(Err(status)) => classify(&status),
            Err(_) => Failure::Lost {
                cause: "no answer in time".to_owned(),
                refused: false,
            },
        };
        match failure {
            Failure::Answered(error) if error.retryable || error.unknown => AttemptOutcome::Retryable(error),
            Failure::Answered(error) => AttemptOutcome::Final(error),
            Failure::Lost { cause, refused } => {
                *replica.channel.lock().await = None;
                AttemptOutcome::Lost { cause, refused }
            }
        }
    }

    async fn channel(&self, replica: &Replica, options: &ConnectOptions) -> Result<Channel, Missed> {
        // Hold the lock while connecting, so that concurrent calls share one connection.
        let mut cached = replica.channel.lock().await;
        if let Some(channel) = cached.as_ref() {
            return Ok(channel.clone());
        }
        let channel = match &self.inner.token {
            Some(token) => reach_api(&replica.address, &self.inner.tls, options, token).await?,
            None => reach(&replica.address, &self.inner.tls, options).await?,
        };
        *cached = Some(channel.clone());
        Ok(channel)
    }

    fn replicas(&self) -> Vec<Arc<Replica>> {
        self.inner
            .replicas
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Returns the replicas in the order to try: the one that responded most recently, then the others at random.
    fn order(&self) -> Vec<(usize, Arc<Replica>)> {
        let mut order: Vec<(usize, Arc<Replica>)> = self.replicas().into_iter().enumerate().collect();
        let preferred = self
            .inner
            .preferred
            .load(Ordering::Relaxed)
            .min(order.len().saturating_sub(1));
        if order.is_empty() {
            return order;
        }
        order.swap(0, preferred);
        for end in (2..order.len()).rev() {
            let pick = 1 + usize::try_from(below(end as u64)).unwrap_or(0);
            order.swap(pick, end);
        }
        order
    }
}

enum AttemptOutcome<T> {
    Answer(T),
    Final(Error),
    Retryable(Error),
    NotSent(Missed),
    Lost { cause: String, refused: bool },
}

#[cfg(test)]
mod tests;
