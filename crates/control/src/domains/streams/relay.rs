//! Copies the bytes of an [`Open`] stream while its [`Watch`] allows it, and journals the stream's end.
//!
//! Each direction holds one buffer and reads again only after writing it, so a slow reader delays only its own stream.
//! A cut drops both connections without `shutdown`, so that neither end mistakes it for the end of the data.

use std::future::{pending, poll_fn};
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;

use palyra_platform as platform;
use palyra_state::access::Role;
use palyra_state::journal::{CloseStream, Stream};
use palyra_state::policy::{self, Principal, Resource};
use palyra_state::{Code, Reject};
use tokio::io::{AsyncRead as _, AsyncWriteExt as _, ReadBuf, ReadHalf, WriteHalf};
use tokio::sync::OwnedSemaphorePermit;

use super::target::Route;
use crate::base::convert::millis;
use crate::base::error::Error;
use crate::base::limits::STREAM_BUFFER;
use crate::base::refusals::with_names;
use crate::components::evaluator::Usage;
use crate::components::pools::Permit;
use crate::components::streams::{Party, Pipe};
use crate::control::Control;
use crate::domains::identity::admit::end_of;

/// The longest time between two checks of a stream. No journal row announces expiry, staleness or shutdown.
const CHECK_MAX: Duration = Duration::from_millis(250);
/// The shortest time between two checks of a stream, so that a busy journal does not multiply the work.
const CHECK_MIN: Duration = Duration::from_millis(50);
/// How often, a second apart, a replica tries to commit the end of a stream. This outlasts a short loss of quorum.
const RECORD_ATTEMPTS: usize = 60;

/// Everything on which the permission for a stream depends.
pub(super) struct Watch {
    control: Control,
    pub(super) operator: Party,
    /// `None` until the node has connected.
    pub(super) node: Option<Party>,
    pub(super) route: Route,
    /// The inputs with which the access policy last allowed the stream: its version, the principal and the node.
    allowed: Option<(u64, Principal, Resource)>,
}

impl Watch {
    pub(super) fn new(control: Control, operator: Party, route: Route) -> Watch {
        Watch {
            control,
            operator,
            node: None,
            route,
            allowed: None,
        }
    }

    /// Checks this replica's staleness, both credentials, the operator's role and the access policy.
    pub(super) async fn check(&mut self) -> Result<(), Error> {
        let (control, device_id) = (&self.control, self.route.device_id);
        let actor = control
            .admit_operator(&self.operator.peer, Role::Operator)?
            .actor();
        if let Some(node) = &self.node {
            control.admit_node(&node.peer)?;
        }
        let head = control.replica().look(policy::head);
        if !head.in_force {
            return Ok(());
        }
        let inputs = control.replica().look(|state| {
            Some((
                head.version,
                Principal::of(state, &actor)?,
                Resource::of(state, device_id)?,
            ))
        });
        let inputs = inputs.ok_or_else(|| Reject::new(Code::NoSuchDevice, [&device_id]))?;
        if self.allowed.as_ref() != Some(&inputs) {
            let ((_, principal, node), (action, name)) = (inputs.clone(), self.route.needs.clone());
            let usage = Usage {
                principal,
                action,
                name,
            };
            let denied = control.evaluate(move |view, evaluator| {
                let (decision, name) = (evaluator.decide(&usage, &node), &usage.name);
                let (verb, flag) = match usage.action {
                    palyra_policy::Action::Run => ("run", "tool"),
                    _ => ("invoke", "capability"),
                };
                (!decision.allowed).then(|| {
                    let what = format!("{verb} {name} on node {device_id}");
                    let flags = format!("--{flag} {name} --node {device_id}");
                    let (version, who, why) = (evaluator.version, &usage.principal, decision.reason());
                    with_names(
                        view,
                        Reject::new(Code::AccessDenied, [&version, who, &what, &why, &flags]),
                    )
                })
            });
            if let Some(reject) = denied.await {
                return Err(reject.into());
            }
            self.allowed = Some(inputs);
        }
        Ok(())
    }

    /// Returns the reason for cutting the stream now, if there is one.
    async fn reason_to_cut(&mut self) -> Option<&'static str> {
        match self.check().await {
            Err(Error::Stale { .. }) => Some("stale"),
            Err(Error::Rejected(reject)) if reject.kind() == Code::RoleTooLow => Some("role"),
            Err(Error::Rejected(reject)) if reject.kind() == Code::AccessDenied => Some("policy"),
            Err(error) => Some(end_of(&error).as_str()),
            Ok(()) if self.control.is_draining() || self.control.is_stopping() => Some("draining"),
            Ok(()) => {
                let control = &self.control;
                let is_live = control
                    .replica()
                    .look(|state| self.route.is_live(state, control.now_ms(state)));
                (!is_live).then_some("target_ended")
            }
        }
    }

    /// Resolves with a reason when the stream must be cut.
    async fn cut(&mut self) -> &'static str {
        let mut journal = self.control.enforced().subscribe();
        loop {
            let due = async {
                platform::sleep(CHECK_MIN).await;
                let _ = platform::timeout(CHECK_MAX - CHECK_MIN, journal.changed()).await;
            };
            let node = self.node.as_ref();
            let node_closed = async {
                match node {
                    Some(node) => node.guard.closed().await,
                    None => pending().await,
                }
            };
            tokio::select! {
                biased;
                end = self.operator.guard.closed() => return end.as_str(),
                end = node_closed => return end.as_str(),
                () = due => {}
            }
            if let Some(reason) = self.reason_to_cut().await {
                return reason;
            }
        }
    }
}

/// A stream whose node has connected and whose journal row is committed.
pub(super) struct Open {
    /// The node's connection.
    pub(super) pipe: Box<dyn Pipe>,
    pub(super) watch: Watch,
    pub(super) stream: Stream,
    /// The stream's places under the operator's limit and under the target's.
    pub(super) shares: [Permit; 2],
    /// Makes a graceful shutdown wait for the stream's last journal row.
    pub(super) commit: OwnedSemaphorePermit,
}

impl Open {
    /// Copies bytes until both ends have closed or the stream is cut, and then journals the end.
    pub(super) async fn relay(self, operator: Box<dyn Pipe>) {
        let (mut watch, began) = (self.watch, platform::now());
        let control = watch.control.clone();
        let totals = control.streams();
        let (mut bytes_to_node, mut bytes_from_node) = (0, 0);
        let reason = {
            let (from_operator, to_operator) = tokio::io::split(operator);
            let (from_node, to_node) = tokio::io::split(self.pipe);
            let (up, down) = (
                (&mut bytes_to_node, &totals.bytes_to_nodes),
                (&mut bytes_from_node, &totals.bytes_from_nodes),
            );
            let up = copy((from_operator, "operator_lost"), (to_node, "node_lost"), up);
            let down = copy((from_node, "node_lost"), (to_operator, "operator_lost"), down);
            // Check once more before the first byte, because the wait for the node may have taken seconds.
            match watch.reason_to_cut().await {
                Some(reason) => reason,
                None => tokio::select! {
                    biased;
                    reason = watch.cut() => reason,
                    copied = async { tokio::try_join!(up, down) } => copied.err().unwrap_or("closed"),
                },
            }
        };
        let closed = CloseStream {
            stream: self.stream,
            operator: watch.operator.peer.id.id().to_owned(),
            bytes_to_node,
            bytes_from_node,
            duration_ms: millis(began.elapsed()),
            reason: reason.to_owned(),
        };
        // Both connections are closed by now, so a revocation that waits for the registrations may complete.
        drop((watch, self.shares));
        record(&control, closed).await;
        drop(self.commit);
    }
}

async fn record(control: &Control, closed: CloseStream) {
    for _ in 0..RECORD_ATTEMPTS {
        match control
            .propose(control.fresh_id(), control.as_replica(), closed.clone())
            .await
        {
            Ok(_) => return,
            Err(error) if error.is_retryable() && control.pause(Duration::from_secs(1)).await => {}
            Err(_) => break,
        }
    }
    tracing::warn!(?closed, "the end of a stream could not be written to the journal");
}

/// Copies one direction, and passes its end on. Each connection comes with the reason to return if it fails.
async fn copy(
    (mut from, read_failed): (ReadHalf<Box<dyn Pipe>>, &'static str),
    (mut to, write_failed): (WriteHalf<Box<dyn Pipe>>, &'static str),
    (count, total): (&mut u64, &AtomicU64),
) -> Result<(), &'static str> {
    let mut buffer = vec![0; STREAM_BUFFER];
    loop {
        let mut read = ReadBuf::new(&mut buffer);
        let is_open = fill(&mut from, &mut read).await;
        // Count before writing, so that a cut in the middle of a write cannot hide bytes from the journal.
        *count += read.filled().len() as u64;
        total.fetch_add(read.filled().len() as u64, Ordering::Relaxed);
        to.write_all(read.filled()).await.map_err(|_| write_failed)?;
        to.flush().await.map_err(|_| write_failed)?;
        if !is_open.map_err(|_| read_failed)? {
            // The receiver may have closed its connection already, after sending all its own bytes.
            let _ = to.shutdown().await;
            return Ok(());
        }
    }
}

/// Waits for bytes, and reads all that are ready, because TLS returns one record at a time and each write costs a
/// system call. Returns false at the end of the data.
async fn fill(from: &mut ReadHalf<Box<dyn Pipe>>, read: &mut ReadBuf<'_>) -> io::Result<bool> {
    poll_fn(|cx| {
        while read.remaining() > 0 {
            let before = read.filled().len();
            match Pin::new(&mut *from).poll_read(cx, read)? {
                Poll::Pending if before == 0 => return Poll::Pending,
                Poll::Pending => break,
                Poll::Ready(()) if read.filled().len() == before => return Poll::Ready(Ok(false)),
                Poll::Ready(()) => {}
            }
        }
        Poll::Ready(Ok(true))
    })
    .await
}
