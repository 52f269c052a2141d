//! Liveness data shared between replicas: a digest sent to the leader every second, and last-seen times on request.
//!
//! This module changes no node's status. A replica commits the ends of its own sessions (`loops::ends`). The leader
//! uses the digests to end the sessions of lost replicas and to mark late nodes as gone (`loops::reconcile`). A digest
//! has a bounded size and makes no log entry. A last-seen time always names its source.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use palyra_platform as platform;
use palyra_proto::node::v1::LinkInfo;
use palyra_state::cluster::{self, Replica as Record};
use palyra_state::nodes::Node;
use palyra_state::{Id, Read};

use crate::base::convert::millis;
use crate::base::error::Error;
use crate::base::limits::{DIGEST_ATTACHING, DIGEST_EVERY, SEEN_TIMEOUT, Timings};
use crate::base::pace::SessionRefusal;
use crate::components::peer_messages::{Answer, Call, Digest, DigestTaken, Seen, SeenAges, Silent};
use crate::control::Control;

/// When a node was last seen, and the source of that information.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum LastSeen {
    /// The node never had a session.
    Never,
    /// The node has a live session.
    Live {
        /// The time since the node's last message.
        age: Duration,
        /// The replica that holds the session.
        replica: u64,
        /// The node's link, if its agent reports it.
        link: Option<LinkInfo>,
    },
    /// The node has no session. Its record shows when it was last seen.
    Recorded {
        /// The recorded time, in Unix milliseconds.
        at_ms: u64,
    },
    /// The node has a session, but the replica that holds it did not report a time.
    Unknown {
        /// The replica that holds the session.
        replica: u64,
        /// How long that replica has been silent, if known.
        silent_for: Option<Duration>,
    },
}

impl Control {
    /// Sends a digest to the leader every second and on each leader change, until this replica stops.
    pub(crate) async fn send_digests(self) {
        let mut stopping = self.stopping();
        loop {
            if let Some(leader) = self.replica().leader()
                && leader != self.replica_id()
            {
                let asked = self.call_peer(leader, Call::Digest(self.digest()), DIGEST_EVERY);
                if let Ok(Answer::Digest(taken)) = asked.await {
                    self.note_silent(&taken);
                }
                if self.replica().leader() != Some(leader) && !self.is_stopping() {
                    continue;
                }
            }
            tokio::select! {
                biased;
                _ = stopping.wait_for(|stop| *stop) => return,
                () = self.replica().changed(DIGEST_EVERY) => {}
            }
        }
    }

    fn digest(&self) -> Digest {
        let (attaching, more_attaching) = self.admission().attaching(DIGEST_ATTACHING);
        Digest {
            sessions: self.registry().count() as u64,
            attaching,
            more_attaching,
            has_backlog: self.arrivals().keeps_waiting(),
        }
    }

    fn note_silent(&self, taken: &DigestTaken) {
        let now = platform::now();
        let told = taken.silent.iter().map(|silent| {
            let age = Duration::from_millis(silent.silent_for_ms);
            (silent.replica_id, (now, age))
        });
        let mut known = self.liveness().lock();
        (known.told, known.unheard) = (told.collect(), taken.unheard.clone());
    }

    /// On the leader: stores a follower's digest, and returns the replicas that are silent.
    pub(crate) fn take_digest(&self, from: u64, digest: Digest) -> DigestTaken {
        self.liveness().took(from, digest);
        let peers = self.replica().status().peers;
        let silent = peers.iter().filter_map(|peer| {
            let age = peer.silent_for?;
            (age > DIGEST_EVERY).then_some(Silent {
                replica_id: peer.id,
                silent_for_ms: millis(age),
            })
        });
        let unheard = peers.iter().filter(|peer| peer.silent_for.is_none());
        DigestTaken {
            silent: silent.collect(),
            unheard: unheard
                .map(|peer| peer.id)
                .filter(|id| *id != self.replica_id())
                .collect(),
        }
    }

    /// Returns how long the leader has not heard from a replica. A follower learns only of silences over a second.
    pub(crate) fn unheard_by_leader(&self, id: u64) -> Duration {
        let peers = self.replica().status().peers;
        match peers.iter().find(|peer| peer.id == id && id != self.replica_id()) {
            Some(peer) => peer.silent_for.unwrap_or(Duration::MAX),
            None if self.replica().leads() => Duration::ZERO,
            None if self.liveness().lock().unheard.contains(&id) => Duration::MAX,
            None => self
                .liveness()
                .lock()
                .told
                .get(&id)
                .map_or(Duration::ZERO, |told| told.1),
        }
    }

    /// Returns how long a replica has been silent, if known.
    fn silent_for(&self, id: u64) -> Option<Duration> {
        let peers = self.replica().status().peers;
        let led = peers
            .iter()
            .find(|peer| peer.id == id)
            .and_then(|peer| peer.silent_for);
        led.or_else(|| self.liveness().silent_for(id))
    }

    /// Returns when each node was last seen, using local sessions, the records, and one request to each replica that
    /// holds any of the other sessions.
    pub(crate) async fn last_seen(&self, nodes: &[Node]) -> Vec<LastSeen> {
        let mut elsewhere: BTreeMap<u64, Vec<(Id, u64)>> = BTreeMap::new();
        for node in nodes {
            if let Some(session) = &node.session
                && session.replica_id != self.replica_id()
            {
                let asked = elsewhere.entry(session.replica_id).or_default();
                asked.push((node.device_id, session.epoch));
            }
        }
        let answers = join_all(
            elsewhere
                .into_iter()
                .map(|(owner, asked)| self.ask_owner(owner, asked)),
        )
        .await;
        let answers: BTreeMap<Id, LastSeen> = answers.into_iter().flatten().collect();
        nodes
            .iter()
            .map(|node| match (&node.session, answers.get(&node.device_id)) {
                (_, Some(answer)) => answer.clone(),
                (Some(session), None) => self.seen_here(node.device_id, session.epoch),
                (None, None) if node.last_seen_at == 0 => LastSeen::Never,
                (None, None) => LastSeen::Recorded {
                    at_ms: node.last_seen_at,
                },
            })
            .collect()
    }

    fn seen_here(&self, device_id: Id, epoch: u64) -> LastSeen {
        let replica = self.replica_id();
        match self.registry().last_seen(device_id, epoch) {
            Some((age, link)) => LastSeen::Live { age, replica, link },
            None => LastSeen::Unknown {
                replica,
                silent_for: None,
            },
        }
    }

    async fn ask_owner(&self, owner: u64, asked: Vec<(Id, u64)>) -> Vec<(Id, LastSeen)> {
        let call = Call::Seen(Seen {
            devices: asked.iter().map(|(device, _)| *device).collect(),
            epochs: asked.iter().map(|(_, epoch)| *epoch).collect(),
        });
        let call = self.call_peer(owner, call, SEEN_TIMEOUT);
        let SeenAges { ages, links } = match platform::timeout(SEEN_TIMEOUT, call).await {
            Ok(Ok(Answer::Seen(answer))) => answer,
            _ => SeenAges::default(),
        };
        let mut links = links.into_iter();
        let answered = !ages.is_empty();
        let silent_for = if answered { None } else { self.silent_for(owner) };
        let ages = ages.into_iter().map(Some).chain(std::iter::repeat(None));
        let devices = asked.into_iter().map(|(device, _)| device);
        devices
            .zip(ages)
            .map(|(device, age)| {
                let link = links.next().filter(|link| !link.kind.is_empty());
                // The wire value is the age in milliseconds plus one, because 0 means that the replica has no such
                // session.
                let seen = match age.and_then(|age| age.checked_sub(1)) {
                    Some(ms) => LastSeen::Live {
                        age: Duration::from_millis(ms),
                        replica: owner,
                        link,
                    },
                    None => LastSeen::Unknown {
                        replica: owner,
                        silent_for,
                    },
                };
                (device, seen)
            })
            .collect()
    }

    /// Answers another replica's request for the time since each listed node was last seen here.
    pub(crate) fn seen_ages(&self, ask: &Seen) -> SeenAges {
        let seen = |(device, epoch): (&Id, &u64)| match self.registry().last_seen(*device, *epoch) {
            Some((age, link)) => (millis(age).saturating_add(1), link.unwrap_or_default()),
            None => (0, LinkInfo::default()),
        };
        let (ages, links) = ask.devices.iter().zip(&ask.epochs).map(seen).unzip();
        SeenAges { ages, links }
    }

    /// Returns the effective `max_staleness`: the configured value, capped by the value recorded in the state, because
    /// revocations wait only that long.
    pub(crate) fn staleness(&self) -> Duration {
        match self.liveness().staleness.load(Ordering::Acquire) {
            0 => self.timings().max_staleness,
            ms => Duration::from_millis(ms),
        }
    }

    /// Updates the effective `max_staleness`. Called before serving, and whenever a replica's record changes.
    pub(crate) fn look_up_staleness(&self, view: &dyn Read) {
        let configured = self.timings().max_staleness;
        let recorded = cluster::replica(view, self.replica_id()).map_or(configured, |me| recorded(&me));
        let in_force = millis(configured.min(recorded)).max(1);
        self.liveness().staleness.store(in_force, Ordering::Release);
    }

    /// Returns the largest `max_staleness` of any replica.
    pub(crate) fn largest_staleness(&self) -> Duration {
        let records = cluster::replicas(&self.replica().view());
        let recorded = records.iter().map(recorded);
        recorded.fold(self.staleness(), Duration::max)
    }

    /// Returns a warning if the replicas have announced different values of `max_staleness`.
    pub(crate) fn staleness_warning(&self, view: &dyn Read) -> Option<Error> {
        let members: Vec<Record> = cluster::replicas(view)
            .into_iter()
            .filter(|member| member.is_member() && member.max_staleness_ms != 0)
            .collect();
        let first = members.first()?.max_staleness_ms;
        if members.iter().all(|member| member.max_staleness_ms == first) {
            return None;
        }
        let values: Vec<String> = members
            .iter()
            .map(|member| format!("{} has {} ms", member.name, member.max_staleness_ms))
            .collect();
        let values = values.join(", ");
        Some(SessionRefusal::StalenessDiffers { values }.into())
    }
}

/// Returns a replica's recorded `max_staleness`, or the default if it has announced none.
fn recorded(record: &Record) -> Duration {
    match record.max_staleness_ms {
        0 => Timings::default().max_staleness,
        ms => Duration::from_millis(ms),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::components::liveness::Liveness;

    #[test]
    fn outdated_liveness_report_about_connecting_nodes_is_ignored() {
        let liveness = Liveness::default();
        let since = platform::now();
        let digest = Digest {
            more_attaching: true,
            ..Digest::default()
        };
        liveness.took(2, digest);
        assert_eq!(liveness.attaching(since, Duration::MAX), None);
        assert_eq!(liveness.attaching(since, Duration::ZERO), Some(Vec::new()));
    }
}
