//! [`ModelCalls`]: this replica's running and recently finished model calls, which a retry can join. Also defines
//! [`ProviderClient`], through which the server sends requests to providers.

use std::sync::OnceLock;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use palyra_platform::{self as platform, Instant};
use palyra_proto::model::v1::CallModelResponse;
use palyra_state::Digest;
use palyra_state::allowlist::{Allowlist, Target};
use tokio::sync::watch;
use zeroize::Zeroizing;

use crate::base::error::Error;
use crate::base::sync::Mutex;

/// At shutdown: (how long to wait for cancelled calls to record their token usage, the polling interval).
const SETTLING: (Duration, Duration) = (Duration::from_secs(1), Duration::from_millis(20));
/// How long a finished response is cached for a retry: longer than the backoff of common clients.
const KEPT_FOR: Duration = Duration::from_secs(60);
/// The maximum number of cached responses, and the maximum size of each in bytes.
const KEPT_MAX: (usize, usize) = (256, 1 << 20);

/// A JSON POST request to a model provider. The egress policy has already allowed the provider's host name.
pub struct ProviderRequest {
    /// Scheme, host and port.
    pub target: Target,
    /// The whole URL, which may have a query.
    pub url: String,
    /// The allowlist that the host's resolved addresses must pass. If `None`, they must be loopback addresses.
    pub allowlist: Option<Allowlist>,
    /// The cluster's own listen addresses, which the request must never be sent to.
    pub listeners: Vec<String>,
    /// Names and values of the headers from the provider's secrets and settings. Any of them may hold a key.
    pub headers: Vec<(String, Zeroizing<Vec<u8>>)>,
    /// The JSON request body.
    pub body: String,
}

/// A provider's response. Dropping it closes the connection.
pub struct Upstream {
    /// The HTTP status.
    pub status: u16,
    /// The content type.
    pub content_type: String,
    /// The retry delay that the response headers ask for, in seconds.
    pub retry_after: Option<u64>,
    /// The body.
    pub body: BoxStream<'static, Result<Bytes, String>>,
}

/// Sends a request to a provider. The error is a message that says why it failed.
pub type ProviderClient =
    Box<dyn Fn(ProviderRequest) -> BoxFuture<'static, Result<Upstream, String>> + Send + Sync>;

/// The part of a model call's response that has been received so far.
#[derive(Default)]
pub(crate) struct Progress {
    pub(crate) pieces: Vec<CallModelResponse>,
    pub(crate) end: Option<Result<(), Error>>,
}

#[derive(Default)]
pub(crate) struct ModelCalls {
    pub(crate) client: OnceLock<ProviderClient>,
    known: Mutex<Calls>,
    /// Set at shutdown, when the calls that are still running must be cancelled.
    pub(crate) cut_off: watch::Sender<bool>,
}

#[derive(Default)]
struct Calls {
    /// The running calls. Identical requests have the same key.
    running: Vec<(Digest, watch::Sender<Progress>)>,
    /// The cached responses, oldest first.
    finished: Vec<(Digest, Instant, watch::Receiver<Progress>)>,
}

/// The receiver for a call's response, plus the sender if the call is new.
type Joined = (watch::Receiver<Progress>, Option<watch::Sender<Progress>>);

impl ModelCalls {
    /// Lets calls finish until `deadline`, then cancels the rest and waits briefly for them to commit their usage.
    pub(crate) async fn drain(&self, deadline: Instant) {
        for until in [deadline, deadline + SETTLING.0] {
            while self.running() > 0 && platform::now() < until {
                platform::sleep(SETTLING.1).await;
            }
            self.cut_off.send_replace(true);
        }
    }

    /// Joins the matching call if this is a retry. Otherwise starts a new call, even for an identical prompt.
    pub(crate) fn join(&self, key: Digest, is_retry: bool) -> Joined {
        let mut known = self.known.lock();
        // If several identical calls are running, join the one with the fewest readers: its client is the one retrying.
        let equal = known
            .running
            .iter()
            .filter(|(running, _)| is_retry && *running == key);
        if let Some((_, running)) = equal.min_by_key(|(_, writer)| writer.receiver_count()) {
            return (running.subscribe(), None);
        }
        if let Some((_, _, answer)) = known.finished.iter().rfind(|(kept, ..)| is_retry && *kept == key) {
            return (answer.clone(), None);
        }
        let (writer, reader) = watch::channel(Progress::default());
        known.running.push((key, writer.clone()));
        (reader, Some(writer))
    }

    /// Marks a call as finished. `answered` is the size of its response, if that should be cached.
    pub(crate) fn finish(&self, key: Digest, writer: &watch::Sender<Progress>, answered: Option<usize>) {
        let mut known = self.known.lock();
        known.running.retain(|(_, running)| !running.same_channel(writer));
        if answered.is_some_and(|bytes| bytes <= KEPT_MAX.1) {
            known.finished.push((key, platform::now(), writer.subscribe()));
        }
        if known.finished.len() > KEPT_MAX.0 {
            known.finished.remove(0);
        }
    }

    /// Drops the cached response of a call.
    pub(super) fn forget(&self, key: Digest) {
        self.known.lock().finished.retain(|(kept, ..)| *kept != key);
    }

    pub(crate) fn forget_old(&self) {
        self.known
            .lock()
            .finished
            .retain(|(_, at, _)| at.elapsed() < KEPT_FOR);
    }

    pub(crate) fn running(&self) -> usize {
        self.known.lock().running.len()
    }
}
