//! Copies the bytes of an [`Open`] stream while its [`Watch`] allows it, and journals the stream's end.
//!
//! A cut drops both connections without `shutdown`, so that neither end mistakes it for the end of the data.

use std::future::pending;
use std::time::Duration;

use palyra_pki::PeerIdentity;
use palyra_platform as platform;
use palyra_state::journal::{CloseStream, Stream};
use palyra_state::policy::{self, Principal, Resource};
use palyra_state::{Actor, Code, Id, Reject, ports};
use palyra_state::{Read, rights, teams};
use tokio::sync::OwnedSemaphorePermit;

use super::copy::{Copier, HALF_CLOSED};
use super::target::Route;
use crate::base::caller::Caller;
use crate::base::convert::millis;
use crate::base::error::Error;
use crate::base::refusals::with_names;
use crate::components::evaluator::{Evaluator, Usage};
use crate::components::pools::Permit;
use crate::components::streams::{Party, Pipe, Ticket};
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
    /// The id of the stream's record in the state, once it has one.
    pub(super) record: Option<Id>,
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
            record: None,
        }
    }

    /// Checks this replica's staleness, both credentials, the operator's rights, and the access and approval policies.
    pub(super) async fn check(&mut self) -> Result<(), Error> {
        let control = self.control.clone();
        let access = super::target::access(&self.route.target);
        let as_operator = |peer: &PeerIdentity| Ok(control.admit_call(peer, access)?.1);
        let actor = admit_renewed(&control, &mut self.operator.peer, as_operator)?.actor();
        if let Some(node) = &mut self.node {
            admit_renewed(&control, &mut node.peer, |peer| control.admit_node(peer))?;
        }
        self.check_policy(&actor).await?;
        let check = |state: &dyn Read| match self.route.port() {
            Some(port) => {
                ports::permission(state, &actor, self.route.device_id, port, control.now_ms(state)).map(drop)
            }
            None if self.route.unit().is_some() => {
                teams::check_device(
                    state,
                    teams::limit_of(state, &actor).as_ref(),
                    self.route.device_id,
                )?;
                rights::require(state, &actor, self.route.permission())
            }
            None => rights::require(state, &actor, self.route.permission()),
        };
        Ok(control.replica().look(check)?)
    }

    async fn check_policy(&mut self, actor: &Actor) -> Result<(), Error> {
        let (control, device_id) = (&self.control, self.route.device_id);
        let head = control.replica().look(policy::head);
        if !head.in_force {
            return Ok(());
        }
        let inputs = control.replica().look(|state| {
            Some((
                head.version,
                Principal::of(state, actor)?,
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
            control
                .evaluate(move |view, evaluator| judge(view, evaluator, &usage, &node))
                .await?;
            self.allowed = Some(inputs);
        }
        Ok(())
    }

    /// Returns the reason for cutting the stream now, if there is one.
    async fn reason_to_cut(&mut self) -> Option<&'static str> {
        match self.check().await {
            Err(Error::Stale { .. } | Error::NotServing { .. }) => Some("stale"),
            Err(Error::Rejected(it))
                if matches!(
                    it.kind(),
                    Code::RoleTooLow | Code::ConnectNeedsAdmin | Code::RightMissing
                ) =>
            {
                Some("role")
            }
            Err(Error::Rejected(reject)) if reject.kind() == Code::ConnectNeedsApproval => Some("approval"),
            Err(Error::Rejected(reject)) if reject.kind() == Code::AccessDenied => Some("policy"),
            Err(error) => Some(end_of(&error).as_str()),
            Ok(()) if self.control.is_draining() || self.control.is_stopping() => Some("draining"),
            Ok(()) => self.control.replica().look(|state| {
                let now = self.control.now_ms(state);
                if !self.route.is_live(state, now) {
                    return Some("target_ended");
                }
                ports::connection(state, self.record?)
                    .map_or(Some("replica_lost"), |it| it.reason_to_close(state, now))
            }),
        }
    }

    /// Resolves with a reason when the stream must be cut.
    async fn cut(&mut self) -> &'static str {
        let mut journal = self.control.enforced().subscribe();
        loop {
            // The deadline is fixed first, so that a process that was frozen checks before it copies again.
            let until = platform::now() + CHECK_MAX;
            let due = async {
                platform::sleep(CHECK_MIN).await;
                let _ = platform::timeout_at(until, journal.changed()).await;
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

/// Admits one end of a stream, with its current certificate if it has renewed the one that opened the stream.
fn admit_renewed(
    control: &Control,
    peer: &mut PeerIdentity,
    admit: impl Fn(&PeerIdentity) -> Result<Caller, Error>,
) -> Result<Caller, Error> {
    admit(peer).or_else(|error| {
        *peer = control.renewal_of(peer).ok_or(error)?;
        admit(peer)
    })
}

/// Asks the access policy whether a stream to this node is allowed. May block.
pub(super) fn judge(
    view: &dyn Read,
    evaluator: &Evaluator,
    usage: &Usage,
    node: &Resource,
) -> Result<(), Reject> {
    let (decision, name, id) = (evaluator.decide(usage, node), &usage.name, node.id);
    if decision.allowed {
        return Ok(());
    }
    let (verb, flag) = match usage.action {
        palyra_policy::Action::Connect => ("connect to", "port"),
        palyra_policy::Action::Invoke => ("invoke", "capability"),
        _ => ("run", "tool"),
    };
    let (what, flags) = (
        format!("{verb} {name} on node {id}"),
        format!("--{flag} {name} --node {id}"),
    );
    let (version, who, why) = (evaluator.version, &usage.principal, decision.reason());
    Err(with_names(
        view,
        Reject::new(Code::AccessDenied, [&version, who, &what, &why, &flags]),
    ))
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
    /// Keeps the stream from being taken for one of an earlier process.
    pub(super) ticket: Ticket,
}

impl Open {
    /// Copies bytes until both ends have closed or the stream is cut, and then journals the end.
    pub(super) async fn relay(self, operator: Box<dyn Pipe>) {
        let (mut watch, began) = (self.watch, platform::now());
        let control = watch.control.clone();
        let totals = control.streams();
        let mut bytes = [0, 0];
        let reason = {
            let copier = Copier {
                totals: &totals,
                is_fresh: &|| control.check_fresh().is_ok(),
                half_closed: watch.route.port().map(|_| HALF_CLOSED),
            };
            let copied = copier.run(operator, self.pipe, &mut bytes);
            // Check once more before the first byte, because the wait for the node may have taken seconds.
            match watch.reason_to_cut().await {
                Some(reason) => reason,
                None => tokio::select! {
                    biased;
                    reason = watch.cut() => reason,
                    reason = copied => reason,
                },
            }
        };
        let closed = CloseStream {
            stream: self.stream,
            operator: watch.operator.peer.id.id().to_owned(),
            bytes_to_node: bytes[0],
            bytes_from_node: bytes[1],
            duration_ms: millis(began.elapsed()),
            reason: reason.to_owned(),
        };
        // Both connections are closed by now, so a revocation that waits for the registrations may complete.
        drop((watch, self.shares));
        record(&control, closed).await;
        drop((self.commit, self.ticket));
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
