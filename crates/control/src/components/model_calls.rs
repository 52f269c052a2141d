//! The model calls that this replica relays, where a repetition finds them; and the seam to providers' sockets.

use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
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

/// How long calls that were cut off may take to settle, and the pause between two looks at them.
const SETTLING: (Duration, Duration) = (Duration::from_secs(1), Duration::from_millis(20));
/// How long a finished answer waits for a retry: longer than the pauses of the usual clients.
const KEPT_FOR: Duration = Duration::from_secs(60);
/// Finished answers that are kept, and the bytes of each.
const KEPT_MAX: (usize, usize) = (256, 1 << 20);

/// A POST of JSON to a provider whose name the egress policy allows.
pub struct ProviderRequest {
    /// Scheme, host and port.
    pub target: Target,
    /// The whole URL, which may have a query.
    pub url: String,
    /// The policy for the host's addresses; none when they must be loopback.
    pub allowlist: Option<Allowlist>,
    /// The cluster's own listeners, which are never called.
    pub listeners: Vec<String>,
    /// Names and values of the headers from the provider's secrets and settings. Any of them may hold a key.
    pub headers: Vec<(String, Zeroizing<Vec<u8>>)>,
    /// The JSON.
    pub body: String,
}

/// A provider's response. Dropping it closes the connection.
pub struct Upstream {
    /// The HTTP status.
    pub status: u16,
    /// The content type.
    pub content_type: String,
    /// The seconds for which the headers ask to wait.
    pub retry_after: Option<u64>,
    /// The body.
    pub body: BoxStream<'static, Result<Bytes, String>>,
}

/// Sends a request, or says why it could not.
pub type ProviderClient =
    Box<dyn Fn(ProviderRequest) -> BoxFuture<'static, Result<Upstream, String>> + Send + Sync>;

/// The response of a call so far.
#[derive(Default)]
pub(crate) struct Progress {
    pub(crate) pieces: Vec<CallModelResponse>,
    pub(crate) end: Option<Result<(), Error>>,
}

#[derive(Default)]
pub(crate) struct ModelCalls {
    pub(crate) client: OnceLock<ProviderClient>,
    known: Mutex<Known>,
    /// Becomes true when a stopping replica waits for its calls no longer.
    pub(crate) cut_off: watch::Sender<bool>,
}

#[derive(Default)]
struct Known {
    /// Equal requests have equal keys.
    running: Vec<(Digest, watch::Sender<Progress>)>,
    /// The oldest first.
    finished: Vec<(Digest, Instant, watch::Receiver<Progress>)>,
}

/// The reader of a call, and its writer if the call is new.
type Joined = (watch::Receiver<Progress>, Option<watch::Sender<Progress>>);

impl ModelCalls {
    /// Lets calls finish until `deadline`, and has the others settle while the log still takes entries.
    pub(crate) async fn drain(&self, deadline: Instant) {
        for until in [deadline, deadline + SETTLING.0] {
            while self.running() > 0 && platform::now() < until {
                platform::sleep(SETTLING.1).await;
            }
            self.cut_off.send_replace(true);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Only a retry joins a known call: anybody else who sends the same request wants another sample.
    pub(crate) fn join(&self, key: Digest, is_retry: bool) -> Joined {
        let mut known = self.lock();
        // Of equal calls, the one that has lost its reader is the one that is retried.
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

    /// Ends the joining of a call. `answered` has the bytes of an answer that is worth keeping.
    pub(crate) fn finish(&self, key: Digest, writer: &watch::Sender<Progress>, answered: Option<usize>) {
        let mut known = self.lock();
        known.running.retain(|(_, running)| !running.same_channel(writer));
        if answered.is_some_and(|bytes| bytes <= KEPT_MAX.1) {
            known.finished.push((key, platform::now(), writer.subscribe()));
        }
        if known.finished.len() > KEPT_MAX.0 {
            known.finished.remove(0);
        }
    }

    pub(crate) fn forget_old(&self) {
        self.lock().finished.retain(|(_, at, _)| at.elapsed() < KEPT_FOR);
    }

    pub(crate) fn running(&self) -> usize {
        self.lock().running.len()
    }
}
