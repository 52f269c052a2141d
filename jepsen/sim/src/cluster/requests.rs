//! The clients' access to the simulated [`Cluster`]: proposals and reads, which run in the serving replica's tasks.

use std::time::Duration;

use palyra_platform as platform;
use palyra_replica::{Committed, ProposeError, ReadError, View};
use palyra_state::{Code, Envelope, Id, Reject, Reply};

use super::Cluster;
use crate::breaks::Break;
use crate::history::{Asked, Op, Outcome, changes_nothing};
use crate::{chance, commands};

/// Number of replicas at which a client tries one request.
const TRIES: usize = 3;

/// The result of one request.
pub(crate) struct Answer {
    /// The outcome as recorded in the history.
    pub(crate) outcome: Outcome,
    /// The state machine's reply, if one was received.
    pub(crate) reply: Option<Result<Reply, Reject>>,
    /// The request id of the last attempt.
    pub(crate) request: Id,
    /// Whether the request was deduplicated, so it took effect before the reported index.
    pub(crate) again: bool,
}

impl Cluster {
    /// Proposes a command in a task of replica `at`. If the replica is killed, the outcome is unknown.
    pub(crate) async fn propose(&self, at: u64, envelope: Envelope) -> Result<Committed, ProposeError> {
        let Some((life, replica)) = self.replica(at) else {
            return Err(ProposeError::Unavailable { leader_hint: None });
        };
        let task = platform::scope_sync(life.tag(), || {
            platform::spawn(async move { replica.propose(envelope).await })
        });
        let result = task.await.unwrap_or(Err(ProposeError::Unknown));
        if result.is_ok() && self.bus.loses_answer() {
            return Err(ProposeError::Unknown);
        }
        if let Ok(committed) = &result {
            self.oracle
                .borrow_mut()
                .acknowledged(self.world.elapsed_ms(), committed.index);
        }
        result
    }

    /// Reads a replica's local, possibly stale state. Returns `None` if the replica is down.
    pub(crate) async fn look<T: Send + 'static>(
        &self,
        at: u64,
        look: impl FnOnce(&View) -> T + Send + 'static,
    ) -> Option<T> {
        let (life, replica) = self.replica(at)?;
        let task = platform::scope_sync(life.tag(), || {
            platform::spawn(async move { look(&replica.view()) })
        });
        task.await.ok()
    }

    /// Reads a replica's state after a linearizable read barrier. Also returns the state's log index.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        at: u64,
        look: impl FnOnce(&View) -> T + Send + 'static,
    ) -> Option<(u64, T)> {
        let (life, replica) = self.replica(at)?;
        let asks = self.world.broken() != Some(Break::LocalReads);
        let task = platform::scope_sync(life.tag(), || {
            platform::spawn(async move {
                if asks {
                    replica.read_barrier().await?;
                }
                let view = replica.view();
                Ok::<_, ReadError>((view.index(), look(&view)))
            })
        });
        let result = task.await.ok()?.ok();
        if result.is_none() {
            self.world.reach("read-failed");
        }
        result
    }

    /// Sends a command as a client does: an unknown outcome is retried at another replica with the same request id.
    pub(crate) async fn ask(&self, at: u64, mut envelope: Envelope) -> Answer {
        let members = self.members();
        let first = members.iter().position(|id| *id == at).unwrap_or(0);
        let mut sent = false;
        for attempt in 0..TRIES {
            let at = members[(first + attempt) % members.len()];
            match self.propose(at, envelope.clone()).await {
                Ok(Committed {
                    reply,
                    index,
                    duplicate,
                }) => {
                    if sent {
                        self.world.reach("answered-on-retry");
                    }
                    let outcome = match &reply {
                        Ok(reply) if changes_nothing(reply) => Outcome::Quiet(index),
                        Ok(_) => Outcome::Ok(index),
                        // An earlier attempt may have been applied before its reply was evicted.
                        Err(reject) if reject.kind() == Code::RequestTooOld => Outcome::Unknown,
                        Err(_) => {
                            self.world.reach("command-refused");
                            Outcome::Refused
                        }
                    };
                    return Answer {
                        outcome,
                        reply: Some(reply),
                        request: envelope.request_id,
                        again: duplicate,
                    };
                }
                Err(ProposeError::Unknown) => {
                    self.world.reach("outcome-unknown");
                    sent |= self.world.broken() != Some(Break::GuessOutcome);
                }
                Err(ProposeError::Unavailable { .. }) => {}
                Err(error) => self.problem(format!("{error}")),
            }
            if self.world.broken() == Some(Break::RetryAnew) {
                envelope.request_id = commands::fresh();
            }
        }
        Answer {
            outcome: if sent { Outcome::Unknown } else { Outcome::Refused },
            reply: None,
            request: envelope.request_id,
            again: sent,
        }
    }

    /// Like [`Cluster::ask`], and records the operation in the history.
    pub(crate) async fn ask_noted(
        &self,
        at: u64,
        envelope: Envelope,
        asked: impl FnOnce(&Answer) -> Asked,
    ) -> Answer {
        let invoked = self.history.borrow_mut().tick();
        let answer = self.ask(at, envelope).await;
        self.record(at, asked(&answer), answer.outcome.clone(), invoked);
        answer
    }

    /// Records a completed operation in the history.
    pub(crate) fn record(&self, at: u64, asked: Asked, outcome: Outcome, invoked: u64) {
        self.world.note(format_args!("r{at}: {asked:?} {outcome:?}"));
        let mut history = self.history.borrow_mut();
        let returned = history.tick();
        history.push(Op {
            asked,
            outcome,
            invoked,
            returned,
        });
    }

    /// Retries a command until it commits. A rejection is a violation. Returns `None` if the command never commits.
    pub(crate) async fn insist(&self, envelope: Envelope) -> Option<Reply> {
        for _ in 0..400 {
            // Use a replica that knows a leader. A replica that has not joined yet would only time out.
            let knows = |id: &u64| {
                self.replica(*id)
                    .is_some_and(|(_, replica)| replica.leader().is_some())
            };
            let ids: Vec<u64> = self.members().into_iter().filter(knows).collect();
            let Some(at) = ids
                .get(usize::try_from(chance::below(ids.len() as u64)).unwrap_or(0))
                .copied()
            else {
                platform::sleep(Duration::from_millis(50)).await;
                continue;
            };
            match self.propose(at, envelope.clone()).await {
                Ok(Committed {
                    reply: Ok(reply),
                    index,
                    ..
                }) => {
                    self.world
                        .note(format_args!("r{at}: {} at {index}", envelope.command.name()));
                    return Some(reply);
                }
                Ok(Committed {
                    reply: Err(reject), ..
                }) => {
                    let name = envelope.command.name();
                    self.problem(format!("{name} was refused: {reject}"));
                    return None;
                }
                Err(_) => platform::sleep(Duration::from_millis(50)).await,
            }
        }
        self.problem(format!("{} never committed", envelope.command.name()));
        None
    }
}
