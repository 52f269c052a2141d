//! Turns the items in a session's outbox into the messages that its node gets.

use palyra_state::names::QUERIES;
use palyra_state::{Feature, Id, cluster, dispatch};

use super::Outgoing;
use crate::components::link::JobEvent;
use crate::components::outbox::{Assignment, Outbound, Taken, Waiting};
use crate::components::registry::Entry;
use crate::control::Control;

impl Outgoing {
    /// Returns the next message for the node, or `None` after the goodbye. Cancel safe.
    pub async fn next(&self) -> Option<Outbound> {
        loop {
            let taken = self.entry.outbox.take().await;
            match self.control.unpack(&self.entry, taken) {
                Unpacked::Message(message @ Outbound::Goodbye { .. }) => return Some(message),
                Unpacked::Message(message) => {
                    if self.control.still_fresh(&self.entry).is_ok() {
                        return Some(message);
                    }
                    // The message is dropped, but its job stays assigned in the state. The next message is `Goodbye`.
                }
                Unpacked::Nothing => {}
                Unpacked::Over => return None,
            }
        }
    }
}

pub(crate) enum Unpacked {
    Message(Outbound),
    /// The queued message is obsolete.
    Nothing,
    Over,
}

impl Control {
    /// Turns a queued item into a message. An assignment is read from the state at this point.
    pub(crate) fn unpack(&self, entry: &Entry, taken: Taken) -> Unpacked {
        match taken {
            Taken::Over => Unpacked::Over,
            Taken::Goodbye(end) => Unpacked::Message(self.goodbye(entry, end)),
            Taken::Message(Waiting::Move(to)) => Unpacked::Message(Outbound::Move(to)),
            Taken::Message(Waiting::Heartbeat(sequence)) => {
                Unpacked::Message(Outbound::Heartbeat { sequence })
            }
            Taken::Message(Waiting::Result(mut answer)) => {
                // Decided here, so that it is in the same order as the assignments.
                let now = palyra_platform::now();
                answer.may_rest = entry.link.lock().as_ref().is_some_and(|link| link.may_rest(now));
                Unpacked::Message(Outbound::Result(answer))
            }
            Taken::Message(Waiting::Registered(answer)) => Unpacked::Message(Outbound::Registered(answer)),
            Taken::Message(Waiting::Trust) => Unpacked::Message(Outbound::Trust(self.trust_update())),
            Taken::Message(Waiting::Cancel {
                dispatch_id,
                reason,
                confirm,
            }) => Unpacked::Message(Outbound::Cancel {
                dispatch_id,
                reason,
                confirm,
            }),
            Taken::Message(Waiting::Rotate {
                index,
                reason,
                deadline_at_ms,
            }) => Unpacked::Message(Outbound::Rotate {
                index,
                reason,
                deadline_at_ms,
            }),
            Taken::Message(Waiting::Worker(message)) => Unpacked::Message(Outbound::Worker(message)),
            Taken::Message(Waiting::Dial(dial)) => Unpacked::Message(Outbound::Dial(dial)),
            Taken::Message(Waiting::Forget(sources)) => Unpacked::Message(Outbound::Forget(sources)),
            Taken::Message(Waiting::Chunk(ask)) => {
                Unpacked::Message(Outbound::Worker(Box::new(self.chunk(entry, *ask))))
            }
            Taken::Message(Waiting::Offer(id)) => match self.lease_offer(entry, id) {
                Some(offer) => Unpacked::Message(Outbound::Worker(Box::new(offer))),
                None => Unpacked::Nothing,
            },
            Taken::Message(Waiting::Assign(id)) => match self.assignment(entry, id) {
                Some(assignment) => Unpacked::Message(Outbound::Assignment(assignment)),
                None => Unpacked::Nothing,
            },
        }
    }

    fn assignment(&self, entry: &Entry, id: Id) -> Option<Assignment> {
        let view = self.replica().view();
        let open = dispatch::dispatch(&view, id).filter(|job| job.epoch == entry.epoch())?;
        // A dispatch that is being cancelled gets a cancel message instead.
        if open.state().is_terminal() || open.state() == dispatch::State::Cancelling {
            return None;
        }
        // A rollout goes on watching its target after the check, whatever that does.
        let is_check = open.rollout.is_some_and(|of| of.is_check);
        let event = if QUERIES.contains(&open.capability.as_str()) && !is_check {
            JobEvent::QuerySent(id)
        } else {
            JobEvent::ChangeSent
        };
        self.watch_job(entry, event);
        Some(Assignment {
            files: crate::base::files::of_open(&view, &open),
            configuration: self.configuration(&view, &open),
            takes_service_output: cluster::has(&view, Feature::BundleHealth),
            dispatch_id: id,
            epoch: open.epoch,
            effect: open.effect().as_str(),
            capability: open.capability,
            payload: dispatch::payload(&view, id)?,
            deadline_at_ms: open.deadline_at,
            remaining_ms: open.deadline_at.saturating_sub(self.now_ms(&view)),
            attempt: open.attempt,
        })
    }
}
