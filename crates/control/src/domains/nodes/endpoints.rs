//! Replica addresses: the list sent to nodes and enrolling machines, and gossip between replicas.
//!
//! A replica that restarts at a new address cannot record it in the log, because the leader still dials the old one. So
//! it announces the address to every replica that it reaches, and they pass it on. A gossiped address is only a hint:
//! the certificate proves who is there (`palyra_replica::transport`).
//!
//! The list for nodes is cached for at most a second. A client with an outdated list tries the next address.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use palyra_pki::ticket::MAX_ENDPOINTS;
use palyra_platform as platform;
use palyra_replica::transport::AddressBook;
use palyra_state::cluster;

use crate::components::endpoints::Endpoint;
use crate::components::peer_messages::{Address, Addresses, Answer, Call};
use crate::control::Control;

/// The TTL of the cached list of endpoints.
const CACHE_TTL: Duration = Duration::from_secs(1);
/// How often a replica repeats its address while the cluster does not know it.
const GOSSIP_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout for reaching one peer, over all its known addresses.
const GOSSIP_TIMEOUT: Duration = Duration::from_secs(3);
/// After this many rounds without a response, a replica started with `--peers` logs a warning.
const IN_VAIN: u32 = 5;

impl Control {
    /// Returns the replicas' addresses for nodes and enrolling machines, this replica's first. Cached for a second.
    #[must_use]
    pub fn endpoints(&self) -> Vec<Endpoint> {
        self.shared_endpoints().to_vec()
    }

    /// Like [`Control::endpoints`], but without a copy, so that every session can keep and compare the list.
    #[must_use]
    pub fn shared_endpoints(&self) -> Arc<[Endpoint]> {
        let mut told = self.endpoint_cache().0.lock();
        match &*told {
            Some((at, endpoints)) if at.elapsed() < CACHE_TTL => Arc::clone(endpoints),
            _ => {
                let endpoints: Arc<[Endpoint]> = self.endpoints_now().into();
                *told = Some((platform::now(), Arc::clone(&endpoints)));
                endpoints
            }
        }
    }

    /// Returns the addresses for tickets and enrolment keys: the enrolment listeners, then the public addresses. Agents
    /// of earlier releases cannot use the latter, and try them last.
    pub(crate) fn pairing_endpoints(&self) -> Vec<String> {
        let mut public = Vec::new();
        for endpoint in self.endpoints() {
            if !endpoint.public_addr.is_empty() && !public.contains(&endpoint.public_addr) {
                public.push(endpoint.public_addr);
            }
        }
        public.truncate(MAX_ENDPOINTS / 2);
        let direct = self.enrol_endpoints().into_iter();
        direct.take(MAX_ENDPOINTS - public.len()).chain(public).collect()
    }

    /// Clears the cached replica addresses. Otherwise a node that connects just after a membership change would miss
    /// it.
    pub(crate) fn forget_endpoints(&self) {
        *self.endpoint_cache().0.lock() = None;
    }

    fn endpoints_now(&self) -> Vec<Endpoint> {
        let mut members = cluster::replicas(&self.replica().view());
        members.retain(cluster::Replica::is_member);
        // Nodes need the address of a standby or a spare only after it has taken over.
        members.sort_by_key(|member| (member.id != self.replica_id(), member.is_passive(), member.id));
        members
            .into_iter()
            .map(|replica| Endpoint {
                replica_id: replica.id,
                is_passive: replica.is_passive(),
                node_addr: replica.addresses.node,
                enrol_addr: replica.addresses.enrol,
                quic_addr: replica.addresses.quic,
                public_addr: replica.addresses.public,
            })
            .collect()
    }

    /// Gossips this replica's address, and those it has learned, until it stops: at startup, when it learns a new
    /// address, and repeatedly while the others may not know its own.
    pub(crate) async fn gossip_addresses(self, book: Arc<AddressBook>) {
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
                    let next = "give the replicas' peer ports: base port + 4";
                    tracing::warn!(
                        ?peers,
                        "no other replica answers, neither at the addresses of --peers; {next}"
                    );
                }
                has_news = matches!(
                    platform::timeout(GOSSIP_INTERVAL, news.changed()).await,
                    Ok(Ok(()))
                );
            }
        };
        tokio::select! {
            biased;
            _ = stopping.wait_for(|stop| *stop) => {}
            () = telling => {}
        }
    }

    /// Whether peers may have a wrong address for this replica: it has no quorum, or the state records another address.
    fn has_moved(&self, book: &AddressBook) -> bool {
        let own = book.own();
        let is_known = |record: cluster::Replica| !record.is_member() || record.addresses.peer == own;
        let record = self
            .replica()
            .look(|state| cluster::replica(state, self.replica_id()));
        self.check_quorum_contact().is_err() || !record.is_none_or(is_known)
    }

    /// Sends the known addresses to all peers. Returns whether any peer responded.
    async fn tell_all(&self, book: &AddressBook) -> bool {
        let mut known = book.heard();
        known.insert(self.replica_id(), vec![book.own()]);
        let said = listed(known);
        let mut others: BTreeSet<u64> = book.everywhere().into_keys().collect();
        others.remove(&self.replica_id());
        let told = join_all(others.into_iter().map(|to| {
            let call = Call::Addresses(said.clone());
            async move {
                let answer = self.call_peer(to, call, GOSSIP_TIMEOUT).await;
                let Ok(Answer::Addresses(theirs)) = answer else {
                    tracing::debug!(
                        replica = to,
                        ?answer,
                        "this replica's address did not reach a peer"
                    );
                    return false;
                };
                book.answered(to);
                self.hear_from(book, theirs);
                true
            }
        }));
        told.await.contains(&true)
    }

    /// Takes in the addresses that a peer sent, and returns those that this replica knows.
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
            // Ignore what peers say about this replica's own address.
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
