//! Tracks a revocation: which replicas have enforced it, and why the others have not.
//!
//! A replica has enforced a revocation if it reports that it closed the subject's connections, or if it lost quorum
//! contact so long ago that it cannot serve any node. Every other replica is reported as pending, with a reason.
//! Progress is not stored, so any replica can report it at any time by asking the others.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use palyra_platform::{self as platform, Instant};
use palyra_proto::node::v1 as wire;
use palyra_replica::{PeerError, Refusal as PeerRefusal};
use palyra_state::{Id, backup, cluster, identity};

use crate::base::caller::{Answers, Origin};
use crate::base::convert::millis;
use crate::base::error::Error;
use crate::base::limits::{ENFORCE_WAIT, ENFORCE_WAIT_MAX, LAPSE_MARGIN, REMOVED_LINGERS};
use crate::base::selector;
use crate::base::sync::Mutex;
use crate::components::peer_messages::{Answer, Call, Enforce};
use crate::control::{Control, bounded_wait};

/// The minimum time that a replica gets to respond before it counts as silent.
const LAST_CALL: Duration = Duration::from_secs(1);
/// The maximum delay between two progress messages, so that the countdown of a pending replica stays current.
const TELL: Duration = Duration::from_secs(1);
/// The subject of a revocation of many devices: a replica waits for every connection that it is closing as revoked. A
/// replica of release 0.3 only starts to close them before it answers.
pub(super) const ALL_REVOKED: &str = "*";

/// How far one replica has enforced a revocation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ReplicaProgress {
    /// The replica reported that it holds no session and no connection of the subject.
    Closed,
    /// The replica is silent or reports that it is partitioned, and is now too stale to serve any node.
    Lapsed,
    /// The replica may still serve the subject.
    Pending {
        /// Why the replica is pending.
        reason: String,
    },
}

/// One replica's progress with a revocation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Enforcement {
    /// The replica.
    replica_id: u64,
    /// The replica's name.
    name: String,
    /// The replica's progress.
    stand: ReplicaProgress,
    /// For a pending replica: the time until it is too stale to serve, unless it responds first.
    lapses_in: Duration,
}

type SharedProgress = Arc<Mutex<ReplicaProgress>>;

/// Polls every replica until it has enforced a revocation.
pub(crate) struct Round {
    words: Vec<(u64, String, SharedProgress)>,
    under_way: FuturesUnordered<BoxFuture<'static, ()>>,
    lapsed: Instant,
}

impl Round {
    pub(crate) fn all(&self) -> Vec<Enforcement> {
        let lapses_in = self.lapsed.saturating_duration_since(platform::now());
        let told = |(replica_id, name, word): &(u64, String, SharedProgress)| Enforcement {
            replica_id: *replica_id,
            name: name.clone(),
            stand: word.lock().clone(),
            lapses_in,
        };
        self.words.iter().map(told).collect()
    }

    /// Waits until one more replica has enforced the revocation. Returns false if all have. Cancel safe.
    pub(crate) async fn next(&mut self) -> bool {
        self.under_way.next().await.is_some()
    }
}

/// The stream of progress messages for one revocation.
struct Revocations {
    control: Control,
    device_id: Id,
    index: u64,
    round: Round,
    until: Instant,
    told: Option<Vec<Enforcement>>,
    over: bool,
}

impl Revocations {
    /// Returns the progress: first at once, then on each change and at least once a second, until the revocation is
    /// complete or the wait times out. Cancel safe.
    async fn next(&mut self) -> Option<wire::WatchRevocationResponse> {
        if self.over || self.control.is_stopping() {
            return None;
        }
        let mut complete = self.round.under_way.is_empty();
        if self.told.is_some() && !complete {
            let left = self.until.saturating_duration_since(platform::now());
            match platform::timeout(left.min(TELL), self.round.next()).await {
                Ok(_) => complete = self.round.under_way.is_empty(),
                Err(_) => self.over = platform::now() >= self.until,
            }
        }
        self.over |= complete;
        let replicas = self.round.all();
        self.told = Some(replicas.clone());
        Some(wire::WatchRevocationResponse {
            device_id: self.device_id.to_string(),
            index: self.index,
            replicas: replicas.into_iter().map(enforcement_info).collect(),
            complete,
            served_by: self.control.replica_id(),
        })
    }
}

impl Control {
    /// Streams the progress of a revoked or removed device's revocation for `wait_ms` (default 10 s, at most 2 min).
    ///
    /// Fails with [`Error::Rejected`] for an unknown device, and with [`Error::Invalid`] if it is not revoked.
    pub async fn watch_revocation(
        &self,
        _origin: Origin,
        request: wire::WatchRevocationRequest,
    ) -> Result<Answers<wire::WatchRevocationResponse>, Error> {
        let (view, _) = self.read(None).await?;
        let device_id = selector::device(&view, &request.device_id)?;
        let index = match (
            identity::device(&view, device_id),
            identity::ban(&view, device_id),
        ) {
            (Some(known), _) => known.revoked_index,
            (None, Some(ban)) => ban.revoked_index,
            (None, None) => {
                let refused = palyra_state::Reject::new(palyra_state::Code::NoSuchDevice, [&device_id]);
                return Err(refused.into());
            }
        };
        drop(view);
        if index == 0 {
            let next = format!("revoke it: palyra device revoke {device_id} --reason WHY");
            return Err(Error::invalid(
                "device_id",
                format!("{device_id} is not revoked"),
                next,
            ));
        }
        let revocation = Revocations {
            control: self.clone(),
            device_id,
            index,
            round: self.enforcement(index, &device_id.to_string()),
            until: platform::now() + bounded_wait(request.wait_ms.into(), ENFORCE_WAIT, ENFORCE_WAIT_MAX),
            told: None,
            over: false,
        };
        let progress = futures::stream::unfold(revocation, |mut revocation| async move {
            Some((Ok(revocation.next().await?), revocation))
        });
        Ok(progress.boxed())
    }

    /// Waits up to `wait` for all replicas to enforce entry `index` for `subject`. Returns the enforced and pending
    /// ids.
    pub(crate) async fn enforce_everywhere(
        &self,
        index: u64,
        subject: &str,
        wait: Duration,
    ) -> (Vec<u64>, Vec<u64>) {
        let until = platform::now() + wait;
        // Wait until the entry is applied here, so that the replica list includes any replica that joined just before.
        self.replica().wait_applied(index, wait).await;
        let mut round = self.enforcement(index, subject);
        while let Ok(true) =
            platform::timeout(until.saturating_duration_since(platform::now()), round.next()).await
        {}
        let (mut enforced, mut pending) = (Vec::new(), Vec::new());
        for replica in round.all() {
            match replica.stand {
                ReplicaProgress::Closed | ReplicaProgress::Lapsed => enforced.push(replica.replica_id),
                ReplicaProgress::Pending { .. } => pending.push(replica.replica_id),
            }
        }
        (enforced, pending)
    }

    /// Starts polling every replica that may serve nodes.
    pub(crate) fn enforcement(&self, index: u64, subject: &str) -> Round {
        // Compute when unresponsive replicas must have stopped serving. A quorum contact counts only once all entries
        // committed before it are applied. So a replica that lacks `index` goes stale at most `max_staleness` after the
        // commit, and the commit happened before this replica applied the entry.
        let lapsed = self.enforced_times().since(index) + self.largest_staleness() + LAPSE_MARGIN;
        let under_way = FuturesUnordered::new();
        let mut words = Vec::new();
        for (id, name) in self.may_serve() {
            let pending = ReplicaProgress::Pending {
                reason: "it was not heard yet".to_owned(),
            };
            let word: SharedProgress = Arc::new(Mutex::new(pending));
            words.push((id, name, Arc::clone(&word)));
            let (control, subject) = (self.within(None), subject.to_owned());
            let asked = async move {
                let stand = control.enforced_by(id, index, &subject, lapsed, &word).await;
                *word.lock() = stand;
            };
            under_way.push(Box::pin(asked) as BoxFuture<'static, ()>);
        }
        Round {
            words,
            under_way,
            lapsed,
        }
    }

    /// Returns the replicas that may serve clients, including those that may not know yet that they no longer should.
    ///
    /// Replicas from before a restore are left out. They may have a quorum of their own, so their silence would not
    /// show that they have stopped serving.
    pub(super) fn may_serve(&self) -> Vec<(u64, String)> {
        let view = self.replica().view();
        let lingers = millis(REMOVED_LINGERS);
        let earliest = self.now_ms(&view).saturating_sub(lingers);
        let replicas = cluster::replicas(&view).into_iter();
        let first = backup::restoration(&view).map_or(0, |restored| restored.first_replica);
        replicas
            .filter(|replica| {
                replica.serves_clients() || (replica.id >= first && served_until(replica) > earliest)
            })
            .map(|replica| (replica.id, replica.name))
            .collect()
    }

    /// Waits until one replica has enforced `index` for `subject`, or can no longer serve anyone.
    ///
    /// A replica that has applied `index` closes the connections on its own. So after the time `lapsed`, a silent or
    /// stale replica cannot be serving the subject. Any other response, even a refusal, does not count as silence.
    async fn enforced_by(
        &self,
        id: u64,
        index: u64,
        subject: &str,
        lapsed: Instant,
        word: &SharedProgress,
    ) -> ReplicaProgress {
        if id == self.replica_id() {
            say(word, "it is closing connections".to_owned());
            self.enforced_here(index, subject).await;
            return ReplicaProgress::Closed;
        }
        let step = self.timings().call_timeout;
        loop {
            // A hanging call must not last much beyond `lapsed`, but the last call still needs time to succeed.
            let until_lapsed = lapsed.saturating_duration_since(platform::now());
            let patience = step.min(until_lapsed.max(LAST_CALL));
            let call = Call::Enforce(Enforce {
                index,
                subject: subject.to_owned(),
                wait_ms: millis(patience / 2),
            });
            match self.call_peer(id, call, patience).await {
                Ok(Answer::Enforced(answer)) if answer.done => return ReplicaProgress::Closed,
                // Trust "stale" only after `lapsed`. Until then, a quorum contact from before the entry could revive
                // the replica.
                Ok(Answer::Enforced(answer)) if answer.stale && platform::now() >= lapsed => {
                    return ReplicaProgress::Lapsed;
                }
                Ok(Answer::Enforced(answer)) if answer.stale => {
                    say(word, "it is cut off from the quorum".to_owned());
                }
                Ok(_) => say(word, "it is closing connections".to_owned()),
                Err(error) if is_silence(&error) && platform::now() >= lapsed => {
                    return ReplicaProgress::Lapsed;
                }
                Err(error) => {
                    tracing::debug!(replica = id, cause = %error, "a replica has not confirmed a revocation yet");
                    let reason = if is_silence(&error) {
                        "unreachable"
                    } else {
                        "it refuses the request"
                    };
                    say(word, reason.to_owned());
                    platform::sleep(Duration::from_millis(200)).await;
                }
            }
        }
    }

    /// Waits until this replica has enforced `index`, and holds no session and no connection of `subject`.
    pub(crate) async fn enforced_here(&self, index: u64, subject: &str) {
        let mut applied = self.replica().applied();
        if applied.wait_for(|at| *at >= index).await.is_err() {
            // This replica has stopped, so never respond. The caller then treats it as silent.
            return std::future::pending().await;
        }
        // Wait for the last journal row instead of `index`: a duplicate entry writes no rows, so the feed loop would
        // never reach its index.
        let rows = palyra_state::meta(&self.replica().view()).journal_last.index;
        let mut enforced = self.enforced().subscribe();
        // This cannot fail, because `self` owns the channel's sender.
        let _ = enforced.wait_for(|at| *at >= rows).await;
        let mut connections = self.connections().watch();
        let mut sessions = self.registry().watch();
        let device_id = Id::parse(subject);
        loop {
            let no_session = device_id.is_none_or(|id| self.registry().of_device(id).is_empty());
            let is_closing = subject == ALL_REVOKED && self.connections().is_closing_revoked();
            if no_session && !is_closing && self.connections().none_of(subject) {
                return;
            }
            tokio::select! {
                biased;
                _ = connections.changed() => {}
                _ = sessions.changed() => {}
            }
        }
    }
}

/// When a replica was removed or became passive, whichever was first. 0 if it has never served clients.
fn served_until(replica: &cluster::Replica) -> u64 {
    replica
        .placement
        .as_ref()
        .map_or(replica.removed_at, |placement| placement.served_until)
}

fn say(word: &SharedProgress, reason: String) {
    *word.lock() = ReplicaProgress::Pending { reason };
}

/// Whether an error means that the replica is silent. A refusal shows that it is alive, unless it is stopping.
fn is_silence(error: &PeerError) -> bool {
    match error {
        PeerError::Unreachable(_) | PeerError::Lost(_) | PeerError::Timeout(_) => true,
        PeerError::Refused { refusal, .. } => *refusal == PeerRefusal::Stopped,
    }
}

fn enforcement_info(replica: Enforcement) -> wire::ReplicaEnforcement {
    let (state, reason, lapses_in) = match replica.stand {
        ReplicaProgress::Closed => ("closed", String::new(), Duration::ZERO),
        ReplicaProgress::Lapsed => ("lapsed", String::new(), Duration::ZERO),
        ReplicaProgress::Pending { reason } => ("pending", reason, replica.lapses_in),
    };
    wire::ReplicaEnforcement {
        replica_id: replica.replica_id,
        name: replica.name,
        state: state.to_owned(),
        reason,
        lapses_in_ms: millis(lapses_in),
    }
}
