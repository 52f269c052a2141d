//! Where the replicas are reached: what nodes and enrolling machines are told with many an answer, and what replicas
//! tell each other while the log cannot.
//!
//! A replica that comes back at another address is looked for at the old one, and the log, which has that, is told by a
//! leader that cannot find it. So it says where it is to every replica that it finds, and who hears that passes it on.
//! Invariants: a list is made anew at least once a second; whoever uses one that has become old finds a replica that it
//! names, or asks the next. What another replica says of an address is a place to look at and no more: its certificate
//! tells who is there (`palyra_replica::transport`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use futures::future::join_all;
use palyra_platform as platform;
use palyra_replica::transport::AddressBook;
use palyra_state::cluster;

use crate::components::endpoints::Endpoint;
use crate::components::peer_messages::{Address, Addresses, Answer, Call};
use crate::control::Control;

/// For how long an answer is given again.
const TOLD_FOR: Duration = Duration::from_secs(1);
/// How often a replica says where it is while the cluster does not know.
const TELL_AGAIN: Duration = Duration::from_secs(1);
/// How long it looks for another one, at all places that it knows.
const TELL_TIMEOUT: Duration = Duration::from_secs(3);
/// After so many rounds that nobody heard, an operator who named addresses is told.
const IN_VAIN: u32 = 5;

impl Control {
    /// Where nodes and enrolling machines reach the replicas, this one first, as it was within the last second.
    #[must_use]
    pub fn endpoints(&self) -> Vec<Endpoint> {
        let mut told = self
            .told_endpoints()
            .0
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        match &*told {
            Some((at, endpoints)) if at.elapsed() < TOLD_FOR => endpoints.clone(),
            _ => {
                let endpoints = self.endpoints_now();
                *told = Some((platform::now(), endpoints.clone()));
                endpoints
            }
        }
    }

    /// Drops the kept list. A node that attaches after a change of the replicas hears no row of that change.
    pub(crate) fn forget_endpoints(&self) {
        *self
            .told_endpoints()
            .0
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = None;
    }

    fn endpoints_now(&self) -> Vec<Endpoint> {
        let members = cluster::replicas(&self.replica().view())
            .into_iter()
            .filter(cluster::Replica::is_member);
        let mut endpoints: Vec<Endpoint> = members
            .map(|replica| Endpoint {
                replica_id: replica.id,
                node_addr: replica.addresses.node,
                enrol_addr: replica.addresses.enrol,
                quic_addr: replica.addresses.quic,
            })
            .collect();
        endpoints.sort_by_key(|endpoint| (endpoint.replica_id != self.replica_id(), endpoint.replica_id));
        endpoints
    }

    /// Tells the others where this replica is, and what it heard of where they are, until it stops: at its start, when
    /// it hears something new, and again and again while they cannot know it.
    pub(crate) async fn tell_addresses(self, book: Arc<AddressBook>) {
        let mut news = book.news();
        let mut stopping = self.stopping();
        let telling = async {
            let (mut has_news, mut in_vain) = (true, 0);
            loop {
                if !book.own().is_empty() && (has_news || self.has_moved(&book)) {
                    in_vain = if self.tell_all(&book).await {
                        0
                    } else {
                        in_vain + 1
                    };
                }
                if in_vain == IN_VAIN && !book.looks_also_at().is_empty() {
                    let peers = book.looks_also_at();
                    let next = "name ports for replicas: base port + 4";
                    tracing::warn!(
                        ?peers,
                        "no other replica answers, neither at the addresses of --peers; {next}"
                    );
                }
                has_news = matches!(platform::timeout(TELL_AGAIN, news.changed()).await, Ok(Ok(())));
            }
        };
        tokio::select! {
            biased;
            _ = stopping.wait_for(|stop| *stop) => {}
            () = telling => {}
        }
    }

    /// Whether the others may look for this replica where it is not: no quorum is heard, or the state has another
    /// address.
    fn has_moved(&self, book: &AddressBook) -> bool {
        let own = book.own();
        let is_known = |record: cluster::Replica| !record.is_member() || record.addresses.peer == own;
        let record = self
            .replica()
            .look(|state| cluster::replica(state, self.replica_id()));
        self.check_fresh().is_err() || !record.is_none_or(is_known)
    }

    /// Whether anybody heard it.
    async fn tell_all(&self, book: &AddressBook) -> bool {
        let mut known = book.heard();
        known.insert(self.replica_id(), vec![book.own()]);
        let said = listed(known);
        let mut others: BTreeSet<u64> = book.everywhere().into_keys().collect();
        others.remove(&self.replica_id());
        let told = join_all(others.into_iter().map(|to| {
            let call = Call::Addresses(said.clone());
            async move {
                let answer = self.call_peer(to, call, TELL_TIMEOUT).await;
                let Ok(Answer::Addresses(theirs)) = answer else {
                    tracing::debug!(replica = to, ?answer, "a replica is not told where this one is");
                    return false;
                };
                book.answered(to);
                self.hear_from(book, theirs);
                true
            }
        }));
        told.await.contains(&true)
    }

    /// Another replica says where replicas are; the answer is what this one knows.
    pub(crate) fn hear_addresses(&self, said: Addresses) -> Addresses {
        let Some(book) = self.replica().address_book() else {
            return Addresses::default();
        };
        self.hear_from(&book, said);
        let mut known = book.everywhere();
        known.remove(&self.replica_id());
        listed(known)
    }

    fn hear_from(&self, book: &AddressBook, said: Addresses) {
        for at in said.replicas {
            // Where it is itself, it knows best.
            if at.replica_id != self.replica_id() {
                book.hear(at.replica_id, &at.peer);
            }
        }
    }
}

fn listed(places: BTreeMap<u64, Vec<String>>) -> Addresses {
    let each = places.into_iter().flat_map(|(replica_id, places)| {
        let address = move |peer| Address { replica_id, peer };
        places.into_iter().map(address)
    });
    Addresses {
        replicas: each.collect(),
    }
}
