//! The simulated receivers of the workload `notify`, and the record of the requests that reached them.
//!
//! A process runs one seed, so the record is global.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::future::{BoxFuture, pending};
use palyra_control::{ReceiverRequest, ReceiverResponse, ReceiverTransport};
use palyra_platform as platform;

use crate::{chance, commands};

/// Accepts every request.
pub(crate) const STEADY: &str = "steady";
/// Is slow, fails, loses responses, and is down for a time.
pub(crate) const FLAKY: &str = "flaky";
/// Rejects every message about the capability [`commands::ONCE`].
pub(crate) const PICKY: &str = "picky";
pub(crate) const ALL: [&str; 3] = [STEADY, FLAKY, PICKY];

static REQUESTS: Mutex<Vec<Request>> = Mutex::new(Vec::new());
static IS_DOWN: AtomicBool = AtomicBool::new(false);

/// A request that reached a receiver.
pub(crate) struct Request {
    pub(crate) receiver: String,
    /// The sender's wall clock.
    pub(crate) at_ms: u64,
    pub(crate) headers: BTreeMap<String, String>,
    pub(crate) body: String,
    /// Whether the receiver stored the message. Its response may have been lost.
    pub(crate) is_accepted: bool,
}

impl Request {
    pub(crate) fn id(&self) -> &str {
        self.headers.get("webhook-id").map_or("", String::as_str)
    }
}

/// Returns the requests so far, in the order of their arrival.
pub(crate) fn requests() -> MutexGuard<'static, Vec<Request>> {
    REQUESTS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Starts or ends the outage of [`FLAKY`].
pub(crate) fn set_down(is_down: bool) {
    IS_DOWN.store(is_down, Ordering::Relaxed);
}

pub(crate) struct Transport;

impl ReceiverTransport for Transport {
    fn post(&self, request: ReceiverRequest) -> BoxFuture<'static, Result<ReceiverResponse, String>> {
        Box::pin(serve(request))
    }
}

async fn serve(request: ReceiverRequest) -> Result<ReceiverResponse, String> {
    let receiver = request.url.rsplit('/').next().unwrap_or_default().to_owned();
    let body = String::from_utf8_lossy(&request.body).into_owned();
    let is_flaky = receiver == FLAKY;
    let travel = || {
        platform::sleep(Duration::from_millis(chance::between(
            1,
            if is_flaky { 600 } else { 40 },
        )))
    };
    travel().await;
    let fate = if is_flaky { chance::below(100) } else { 100 };
    let is_poison = receiver == PICKY && body.contains(&format!(r#""capability":"{}""#, commands::ONCE));
    let status = match fate {
        _ if is_flaky && IS_DOWN.load(Ordering::Relaxed) => 503,
        _ if is_poison => 400,
        0..8 => 500,
        8..12 => 429,
        _ => 204,
    };
    let headers = request.headers.iter();
    requests().push(Request {
        receiver,
        at_ms: platform::wall_ms(),
        headers: headers
            .map(|(name, value)| (name.clone(), value.to_string()))
            .collect(),
        body,
        is_accepted: status == 204,
    });
    travel().await;
    match (status, fate) {
        (503, 0..50) => pending().await,
        (204, 12..22) => Err("the connection was reset".to_owned()),
        _ => Ok(ReceiverResponse {
            status,
            retry_after: (status == 429).then_some(3),
            body: Vec::new(),
        }),
    }
}
