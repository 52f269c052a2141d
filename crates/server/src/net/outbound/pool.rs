//! The idle connections of one [`Client`](super::Client).
//!
//! Invariant: a connection is in the pool only between two requests, for at most [`IDLE_TIME`].

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::body::Body;
use hyper::client::conn::http1::SendRequest;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::Route;

/// The idle timeout. Common load balancers drop idle connections after 60 s, some of them silently.
pub(super) const IDLE_TIME: Duration = Duration::from_secs(30);
/// The maximum number of idle connections. It limits the file descriptors that stay open after a burst of requests.
pub(super) const IDLE_MAX: usize = 32;

struct Idle {
    route: Route,
    sender: SendRequest<Body>,
    /// The channel to the idle timer task. It closes when the timeout elapses. Dropping it stops the timer.
    timer: oneshot::Sender<()>,
}

/// Idle connections, oldest first.
#[derive(Default)]
pub(super) struct Pool(Mutex<VecDeque<Idle>>);

impl Pool {
    fn lock(&self) -> MutexGuard<'_, VecDeque<Idle>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Removes and returns the newest open connection on one of `routes`.
    pub(super) fn take(&self, routes: &[Route]) -> Option<(Route, SendRequest<Body>)> {
        let mut idle = self.lock();
        idle.retain(|idle| !idle.sender.is_closed());
        let newest = idle.iter().rposition(|idle| routes.contains(&idle.route))?;
        idle.remove(newest).map(|idle| (idle.route, idle.sender))
    }

    /// Returns the connection to the pool once its response has been read, unless it closes first.
    pub(super) fn put_when_idle(self: &Arc<Pool>, route: Route, mut sender: SendRequest<Body>) {
        let pool = Arc::downgrade(self);
        tokio::spawn(async move {
            if sender.ready().await.is_err() {
                return;
            }
            let (timer, taken) = oneshot::channel();
            if let Some(pool) = pool.upgrade() {
                let mut idle = pool.lock();
                if idle.len() == IDLE_MAX {
                    idle.pop_front();
                }
                idle.push_back(Idle { route, sender, timer });
            }
            let has_expired = timeout(IDLE_TIME, taken).await.is_err();
            if has_expired && let Some(pool) = pool.upgrade() {
                pool.lock().retain(|idle| !idle.timer.is_closed());
            }
        });
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.lock().len()
    }
}
