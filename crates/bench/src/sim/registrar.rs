//! Sends concurrent registrations on one session stream, as a busy client would, instead of one call for each.
//!
//! Replies are matched to callers by request id. When the session closes, every waiting caller gets an error.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use anyhow::{Result, anyhow, bail};
use palyra_client::new_ulid;
use palyra_proto::node::v1 as wire;
use palyra_proto::node::v1::node_message::Body;
use tokio::sync::{mpsc, oneshot};

/// The waiting callers, by request id. `None` after the session has closed.
type Waiting = Option<HashMap<String, oneshot::Sender<wire::RegisterAnswer>>>;

/// Delivers the session's registration replies to the waiting callers. Dropping it fails all pending calls.
#[derive(Debug)]
pub(super) struct Answers(Arc<Mutex<Waiting>>);

/// A handle that sends a node's registrations on its session stream. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Registrar {
    device_id: String,
    say: mpsc::Sender<wire::NodeMessage>,
    waiting: Arc<Mutex<Waiting>>,
}

fn lock(waiting: &Mutex<Waiting>) -> MutexGuard<'_, Waiting> {
    waiting.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Answers {
    pub(super) fn new() -> Answers {
        Answers(Arc::new(Mutex::new(Some(HashMap::new()))))
    }

    /// Creates a [`Registrar`] that sends requests on the `say` channel and receives its replies through `self`.
    pub(super) fn registrar(&self, device_id: &str, say: &mpsc::Sender<wire::NodeMessage>) -> Registrar {
        Registrar {
            device_id: device_id.to_owned(),
            say: say.clone(),
            waiting: Arc::clone(&self.0),
        }
    }

    pub(super) fn settle(&self, answer: wire::RegisterAnswer) {
        let waiter = lock(&self.0)
            .as_mut()
            .and_then(|waiting| waiting.remove(&answer.request_id));
        if let Some(waiter) = waiter {
            // The caller may have given up.
            let _ = waiter.send(answer);
        }
    }
}

impl Drop for Answers {
    fn drop(&mut self) {
        lock(&self.0).take();
    }
}

impl Registrar {
    /// Sends a registration and waits until the cluster has committed it.
    pub(crate) async fn register(&self, mut request: wire::RegisterRequest) -> Result<()> {
        request.device_id.clone_from(&self.device_id);
        request.request_id = new_ulid();
        let (answer, answered) = oneshot::channel();
        match lock(&self.waiting).as_mut() {
            Some(waiting) => drop(waiting.insert(request.request_id.clone(), answer)),
            None => bail!("the session is over"),
        }
        let message = palyra_testkit::session::message(&self.device_id, Body::Register(request));
        self.say
            .send(message)
            .await
            .map_err(|_| anyhow!("the session's stream is over"))?;
        let answer = answered
            .await
            .map_err(|_| anyhow!("the session ended before the answer"))?;
        if answer.error_code.is_empty() {
            Ok(())
        } else {
            bail!("{} {}", answer.error_code, answer.error_message)
        }
    }
}
