//! [`Lease`]: one lease's connections and limits at the proxy.
//!
//! Invariant: every task that holds an upstream connection is cancelled when the lease ends.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::future::BoxFuture;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use palyra_types::allowlist::{Denial, Host, Target};
use rustls::ServerConfig;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{Semaphore, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use crate::body::Body;
use crate::network::Network;
use crate::request::{self, Via};
use crate::stream::{Side, Stream, Watched};
use crate::upstream::Pool;
use crate::{Cluster, Refusal, Terms, authority, denial};

/// The time allowed for a final response to reach the tool.
pub(crate) const GRACE: Duration = Duration::from_secs(2);
/// The maximum size of a message's headers. It is large enough for Kerberos tickets and cookies.
pub(crate) const HEAD_MAX: u32 = 128 * 1024;
/// How many connections beyond the lease's limit still get an error response. Further ones are closed at once.
const EXCESS_MAX: u32 = 64;
/// The limit on a lease's concurrent DNS lookups. Each blocks a thread in a pool shared by all leases.
const LOOKUPS_MAX: usize = 16;

/// A handle to a lease. Dropping the last clone ends the lease.
#[derive(Clone)]
pub struct Lease {
    shared: Arc<Shared>,
    _end: Arc<DropGuard>,
}

impl Lease {
    pub(crate) fn new(id: &str, network: Arc<Network>, cluster: Arc<dyn Cluster>) -> Lease {
        let shared = Shared {
            id: id.to_owned(),
            network,
            cluster,
            ended: CancellationToken::new(),
            reports: TaskTracker::new(),
            connections: Gauge::default(),
            requests: Gauge::default(),
            excess: Gauge::default(),
            lookups: Arc::new(Semaphore::new(LOOKUPS_MAX)),
            sent: Budget::new(denial::SENT, "max_sent_bytes"),
            received: Budget::new(denial::RECEIVED, "max_received_bytes"),
            pool: Pool::default(),
            leaves: Mutex::default(),
        };
        // Close the tracker now, so that `wait` returns whenever it is empty. A closed tracker still accepts tasks.
        shared.reports.close();
        Lease {
            _end: Arc::new(shared.ended.clone().drop_guard()),
            shared: Arc::new(shared),
        }
    }

    /// Serves one connection of the tool, and returns when it and its tunnel are closed.
    pub async fn serve(&self, stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) {
        self.serve_erased(Stream::new(stream)).await;
    }

    /// Implements `serve`. The future is boxed so that the proxy's code is not compiled again in the caller's crate.
    fn serve_erased(&self, stream: Stream) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let lease = &self.shared;
            let limits = lease.terms().allowlist.limits();
            match lease.connections.take(limits.connections) {
                Ok(_permit) => {
                    let (_open, closed) = oneshot::channel();
                    // The upstream side times out first, so that the tool gets an error response.
                    let idle = Duration::from_millis(limits.idle_ms) + GRACE;
                    let stream = Stream::new(Watched::new(stream, idle, Side::Tool { _open }));
                    serve_http(lease, stream, Via::Proxy).await;
                    let _ = closed.await;
                }
                Err(denial) => {
                    if let Ok(_permit) = lease.excess.take(EXCESS_MAX) {
                        let _ = timeout(GRACE, serve_http(lease, stream, Via::Excess(denial))).await;
                    }
                }
            }
        })
    }

    /// Closes all connections and tunnels. A denial that is being sent still reaches the tool.
    pub fn end(&self) {
        self.shared.ended.cancel();
    }

    /// The CA certificate that the tool must trust, constrained to the hosts of the lease's current secrets.
    ///
    /// # Errors
    /// When the terms have secrets but no seed.
    pub fn authority_pem(&self) -> Result<Option<String>, String> {
        authority::pem(&self.shared)
    }
}

/// Speaks HTTP/1.1 or HTTP/2 with the tool until the stream closes or becomes a tunnel.
pub(crate) fn serve_http(lease: &Arc<Shared>, stream: Stream, via: Via) -> BoxFuture<'_, ()> {
    Box::pin(async move {
        let mut builder = auto::Builder::new(TokioExecutor::new());
        let keep_alive = !matches!(via, Via::Excess(_));
        builder
            .http1()
            .title_case_headers(true)
            .max_buf_size(HEAD_MAX as usize)
            .keep_alive(keep_alive);
        builder.http2().max_header_list_size(HEAD_MAX);
        let handler = Handler {
            lease: Arc::clone(lease),
            via,
        };
        let mut connection =
            std::pin::pin!(builder.serve_connection_with_upgrades(TokioIo::new(stream.escaped()), handler));
        if lease
            .ended
            .run_until_cancelled(async { drop(connection.as_mut().await) })
            .await
            .is_some()
        {
            return;
        }
        connection.as_mut().graceful_shutdown();
        let last_answers = async {
            lease.reports.wait().await;
            sleep(GRACE).await;
        };
        tokio::select! {
            () = async { drop(connection.await) } => {}
            () = last_answers => {}
        }
    })
}

#[derive(Clone)]
struct Handler {
    lease: Arc<Shared>,
    via: Via,
}

impl hyper::service::Service<Request<Incoming>> for Handler {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn call(&self, request: Request<Incoming>) -> Self::Future {
        let Handler { lease, via } = self.clone();
        Box::pin(async move { Ok(request::handle(&lease, &via, request).await) })
    }
}

/// The state that the tasks of a lease share.
pub(crate) struct Shared {
    pub(crate) id: String,
    pub(crate) network: Arc<Network>,
    pub(crate) cluster: Arc<dyn Cluster>,
    pub(crate) ended: CancellationToken,
    reports: TaskTracker,
    /// Counts the tool's connections. Each tunnel inside an HTTP/2 connection also counts as one.
    pub(crate) connections: Gauge,
    pub(crate) requests: Gauge,
    excess: Gauge,
    pub(crate) lookups: Arc<Semaphore>,
    pub(crate) sent: Budget,
    pub(crate) received: Budget,
    pub(crate) pool: Pool,
    pub(crate) leaves: Mutex<BTreeMap<Host, Arc<ServerConfig>>>,
}

impl Shared {
    /// Returns the lease's current permissions, and applies their byte limits to connections that are already open.
    pub(crate) fn terms(&self) -> Arc<Terms> {
        let terms = self.cluster.terms();
        let limits = terms.allowlist.limits();
        self.sent.limit.store(limits.sent_bytes, Relaxed);
        self.received.limit.store(limits.received_bytes, Relaxed);
        terms
    }

    /// Runs a task until the lease ends.
    pub(crate) fn spawn(&self, task: impl Future<Output: Send> + Send + 'static) {
        tokio::spawn(self.ended.clone().run_until_cancelled_owned(Box::pin(task)));
    }

    /// Reports a denial to the cluster from a task that the tool cannot cancel. `permit` limits the number of tasks.
    pub(crate) fn report(
        &self,
        target: Option<&Target>,
        denial: &Denial,
        permit: Option<Arc<Permit>>,
    ) -> JoinHandle<()> {
        let refusal = Refusal {
            scheme: target.map(|target| target.scheme.clone()).unwrap_or_default(),
            host: target.map_or("", |target| target.host.as_str()).to_owned(),
            port: target.map_or(0, |target| target.port),
            denial: denial.clone(),
        };
        let cluster = Arc::clone(&self.cluster);
        self.reports.spawn(async move {
            cluster.refused(refusal).await;
            drop(permit);
        })
    }

    /// Checks that no byte limit is exceeded, even after sending `upload` more bytes.
    pub(crate) fn affords(&self, upload: u64) -> Result<(), Denial> {
        self.sent.affords(upload)?;
        self.received.affords(0)
    }
}

/// Counts open connections or requests.
#[derive(Default)]
pub(crate) struct Gauge(Arc<AtomicU32>);

/// One unit of a [`Gauge`], given back on drop.
pub(crate) struct Permit(Arc<AtomicU32>);

impl Gauge {
    pub(crate) fn take(&self, limit: u32) -> Result<Permit, Denial> {
        let permit = Permit(Arc::clone(&self.0));
        if self.0.fetch_add(1, Relaxed) >= limit {
            let message = format!("the lease is at its limit of {limit} open connections or requests");
            return Err(Denial::new(denial::CONNECTIONS, "max_connections", message));
        }
        Ok(permit)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

/// The byte count and limit for one direction.
pub(crate) struct Budget {
    used: AtomicU64,
    limit: AtomicU64,
    code: &'static str,
    rule: &'static str,
}

impl Budget {
    fn new(code: &'static str, rule: &'static str) -> Budget {
        Budget {
            used: AtomicU64::new(0),
            limit: AtomicU64::new(0),
            code,
            rule,
        }
    }

    pub(crate) fn affords(&self, bytes: u64) -> Result<(), Denial> {
        let limit = self.limit.load(Relaxed);
        if self.used.load(Relaxed).saturating_add(bytes) > limit {
            let message = format!("the lease would pass `{}`, which is {limit}", self.rule);
            return Err(Denial::new(self.code, self.rule, message));
        }
        Ok(())
    }

    /// Adds bytes to the count even if they exceed the limit, so that the budget stays exhausted.
    pub(crate) fn charge(&self, bytes: usize) -> Result<(), Denial> {
        self.used.fetch_add(bytes as u64, Relaxed);
        self.affords(0)
    }

    pub(crate) fn refund(&self, bytes: usize) {
        self.used.fetch_sub(bytes as u64, Relaxed);
    }
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
