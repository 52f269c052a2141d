//! The sender: on the leader, one task for each receiver with unsent messages delivers them in order.
//!
//! Invariants: a message is sent only after the receiver accepted the one before it; it leaves the outbox only after
//! the receiver accepted it, or a notice in its place; its id and body depend only on the state, so a new leader
//! repeats it unchanged. Only the backoff is in memory.

pub(crate) mod address;
mod request;
mod retry;
pub(crate) mod transport;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use palyra_platform::{self as platform, Task};
use palyra_proto::notify::v1::TestReceiverResponse;
use palyra_state::notify::{self, Acknowledge, Body, Event, Message, Receiver, ReportFailure, Severity};

use self::request::Failure;
use self::retry::Retries;
use self::transport::ReceiverTransport;
use crate::base::convert::millis;
use crate::base::error::Error;
use crate::control::background::log_failure;
use crate::control::handle::Handle;

/// The polling interval. It bounds how long a new message waits for its receiver's task.
const LOOK: Duration = Duration::from_millis(250);
/// The timeout of a request. Standard Webhooks recommends 15 to 30 seconds.
const TIMEOUT: Duration = Duration::from_secs(20);
/// The timeout of a request that a caller waits for.
const TIMEOUT_ONCE: Duration = Duration::from_secs(8);
/// One entry acknowledges at most this many messages, and those of at most [`BATCH_TIME`]. A failover repeats them.
const BATCH: usize = 32;
const BATCH_TIME: Duration = Duration::from_secs(1);

/// This replica's transport and counters.
#[derive(Default)]
struct Sender {
    transport: OnceLock<Arc<dyn ReceiverTransport>>,
    delivered: AtomicU64,
    failed: AtomicU64,
    replaced: AtomicU64,
}

pub(crate) fn install(handle: &Handle, transport: Arc<dyn ReceiverTransport>) {
    let _ = handle.local::<Sender>().transport.set(transport);
}

pub(crate) fn attempts(handle: &Handle) -> [(&'static str, u64); 3] {
    let sender = handle.local::<Sender>();
    [
        ("delivered", &sender.delivered),
        ("failed", &sender.failed),
        ("replaced", &sender.replaced),
    ]
    .map(|(outcome, count)| (outcome, count.load(Ordering::Relaxed)))
}

/// A receiver's task, which is cancelled when this is dropped.
struct Running(Task<()>);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Keeps a task running for each active receiver with unsent messages, while this replica is the leader.
pub(crate) async fn run(handle: Handle) {
    let mut tasks = BTreeMap::new();
    let at_once = if palyra_fault::planted("one-receiver-at-a-time") {
        1
    } else {
        usize::MAX
    };
    while handle.pause(LOOK).await {
        if !handle.acts_as_leader() {
            tasks.clear();
            continue;
        }
        // The key has the time of the last change by an admin, so that a change starts a task without a backoff.
        let now = handle.now_ms(&handle.view());
        let waiting: Vec<_> = notify::receivers(&handle.view())
            .iter()
            .filter(|it| it.is_sending(now) && it.unsent() > 0)
            .map(|it| (it.serial, it.set_at))
            .take(at_once)
            .collect();
        tasks.retain(|key, task: &mut Running| waiting.contains(key) && !task.0.is_finished());
        for key in waiting {
            let start = || Running(platform::spawn(Box::pin(drain(handle.clone(), key.0))));
            tasks.entry(key).or_insert_with(start);
        }
    }
}

/// Returns an active receiver, and its first unsent message after the sequence number `after`.
fn next_message(handle: &Handle, serial: u64, after: u64) -> Option<(Receiver, Message)> {
    let view = handle.view();
    let it = notify::by_serial(&view, serial).filter(|it| it.is_sending(handle.now_ms(&view)))?;
    let message = notify::outbox(&view, &it, after, 1).pop()?;
    Some((it, message))
}

/// Delivers one receiver's messages until its outbox is empty.
async fn drain(handle: Handle, serial: u64) {
    let mut retries = Retries::default();
    loop {
        let (began, mut up_to, mut failed) = (platform::now(), 0, None);
        for _ in 0..BATCH {
            let Some((it, message)) = next_message(&handle, serial, up_to) else {
                break;
            };
            if palyra_fault::planted("acknowledged-before-sent") {
                acknowledge(&handle, serial, message.sequence).await;
            }
            match attempt(&handle, &it, &message, &retries).await {
                Ok(()) => (up_to, retries) = (message.sequence, Retries::default()),
                Err(failure) => failed = Some((it, message.sequence, failure)),
            }
            if failed.is_some() || began.elapsed() >= BATCH_TIME {
                break;
            }
        }
        if up_to > 0 {
            acknowledge(&handle, serial, up_to).await;
        }
        let Some((it, sequence, failure)) = failed else {
            if up_to == 0 {
                return;
            }
            continue;
        };
        let wait = retries.after(&failure, platform::random_u64());
        if retries.is_failing(wait) && it.health.failure != failure.cause {
            report(&handle, &it, sequence, failure.cause).await;
        }
        platform::sleep(wait).await;
    }
}

/// Sends a message once. If the receiver keeps rejecting its content, offers a short notice in its place.
///
/// A receiver that also rejects the notice rejects everything, so the message stays. Journal rows always stay.
async fn attempt(
    handle: &Handle,
    it: &Receiver,
    message: &Message,
    retries: &Retries,
) -> Result<(), Failure> {
    let sender = handle.local::<Sender>();
    let mut id = notify::message_id(&handle.view(), it.serial, message.sequence);
    if palyra_fault::planted("message-id-of-leader") {
        id = format!(
            "{id}_{}",
            handle.local::<OnceLock<u64>>().get_or_init(platform::random_u64)
        );
    }
    let Err(failure) = request::send(handle, it, &id, message, TIMEOUT).await else {
        sender.delivered.fetch_add(1, Ordering::Relaxed);
        return Ok(());
    };
    if let Some(Body::Event(event)) = &message.body
        && retries.is_rejected_for_good(&failure)
    {
        let notice = Message {
            body: Some(Body::Event(rejection_notice(&id, event))),
            ..*message
        };
        let id = format!("{id}_rejected");
        let sent = request::send(handle, it, &id, &notice, TIMEOUT);
        if sent.await.is_ok() {
            sender.replaced.fetch_add(1, Ordering::Relaxed);
            tracing::warn!(
                receiver = it.name,
                id,
                status = failure.status,
                "a receiver rejected a message, and accepted a notice in its place"
            );
            return Ok(());
        }
    }
    sender.failed.fetch_add(1, Ordering::Relaxed);
    Err(failure)
}

/// Builds the event that replaces a rejected one. It repeats neither its text nor its link, which may be the cause.
fn rejection_notice(id: &str, event: &Event) -> Event {
    Event {
        kind: "message.rejected".to_owned(),
        severity: event.severity.max(Severity::Warning.into()),
        title: format!("This receiver rejected a message about {}", event.kind),
        text: format!("The message {id} is not sent again. The console shows what happened."),
        count: 1,
        ..Event::default()
    }
}

/// Retries until the acknowledgement is applied here. Sending more meanwhile would add to what a new leader repeats.
async fn acknowledge(handle: &Handle, serial: u64, up_to: u64) {
    loop {
        let outcome = handle.as_system(Acknowledge { serial, up_to }).await;
        if outcome.is_ok() {
            return;
        }
        log_failure("notifications", outcome);
        platform::sleep(BATCH_TIME).await;
    }
}

async fn report(handle: &Handle, it: &Receiver, sequence: u64, failure: String) {
    tracing::warn!(
        receiver = it.name,
        cause = failure,
        "a message cannot be delivered"
    );
    let report = ReportFailure {
        serial: it.serial,
        sequence,
        failure,
    };
    log_failure("notifications", handle.as_system(report).await);
}

/// Sends one event from this replica, past the outbox and without a retry. It changes nothing in the state.
pub(crate) async fn send_once(handle: &Handle, it: &Receiver, mut event: Event) -> TestReceiverResponse {
    super::format::add_default_link(&handle.view(), it, handle.replica_id(), &mut event);
    let (began, message_id) = (platform::now(), format!("msg_{}", handle.fresh_id()));
    let message = Message {
        sequence: 0,
        at_ms: handle.now_ms(&handle.view()),
        body: Some(Body::Event(event)),
    };
    let sent = request::send(handle, it, &message_id, &message, TIMEOUT_ONCE).await;
    let delivered = sent.is_ok();
    let (status, answer) = sent.unwrap_or_else(|failure| match failure.body.as_str() {
        "" => (failure.status, failure.cause),
        body => (failure.status, format!("{}: {body}", failure.cause)),
    });
    TestReceiverResponse {
        delivered,
        status: status.into(),
        answer,
        took_ms: millis(began.elapsed()),
        message_id,
    }
}

/// Sends the message of `palyra notify test NAME`, and returns the receiver's answer.
pub(crate) async fn send_test(handle: &Handle, it: &Receiver) -> Result<TestReceiverResponse, Error> {
    let event = Event {
        kind: "receiver.test".to_owned(),
        title: format!("Test message for {}", it.name),
        text: "An admin sent this message to check that it arrives.".to_owned(),
        path: "/notifications".to_owned(),
        count: 1,
        ..Event::default()
    };
    Ok(send_once(handle, it, event).await)
}
