//! [`Actor`]: the authenticated sender of a command, stored in the log with the command.
//!
//! The serving replica authenticates the actor. `apply` then decides, at the entry's position in the log, whether the
//! actor is still valid and authorised. The text forms are stable, because the journal and deduplication keys use them.

use std::fmt;

use crate::ids::{Digest, Fingerprint, Id};

/// The authenticated sender of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Actor {
    /// The leader's background loops, and cluster bootstrap.
    System,
    /// A replica acting for itself, such as when it serves a pairing, detaches a node or admits another replica.
    Replica {
        /// Replica id.
        id: u64,
    },
    /// A person or program with an operator's certificate or token.
    Operator {
        /// Name of the operator.
        name: String,
        /// The fingerprint of the presented certificate, or the key of the presented token.
        fingerprint: Fingerprint,
    },
    /// A paired node, identified by its certificate.
    Node {
        /// Device id, as in the certificate.
        device_id: Id,
        /// The fingerprint of the presented certificate.
        fingerprint: Fingerprint,
    },
    /// An unauthenticated client of the enrol listener. It may only begin, prove and fail pairing attempts.
    Anonymous {
        /// The client's address.
        source: String,
    },
}

impl Actor {
    /// The certificate or token that an operator presented; zero for other actors.
    #[must_use]
    pub fn credential(&self) -> Fingerprint {
        match self {
            Actor::Operator { fingerprint, .. } => *fingerprint,
            _ => Fingerprint::ZERO,
        }
    }

    /// The key under which requests of this actor are deduplicated. A renewed certificate does not change it.
    pub(crate) fn dedup_key(&self) -> Id {
        let name = match self {
            // All anonymous callers share one key, or they could fill the table by varying their address.
            Actor::Anonymous { .. } => "anonymous".to_owned(),
            // Give tokens their own key. Otherwise a token could get its operator's request ids rejected as too old,
            // and so block its own revocation.
            Actor::Operator { fingerprint, .. } if crate::access::is_token_key(*fingerprint) => {
                format!("{self}/token")
            }
            Actor::System | Actor::Replica { .. } | Actor::Operator { .. } | Actor::Node { .. } => {
                self.to_string()
            }
        };
        dedup_key_of(&name)
    }

    /// The [`Actor::dedup_key`] of a node.
    pub(crate) fn dedup_key_of_node(device_id: Id) -> Id {
        dedup_key_of(&format!("node/{device_id}"))
    }
}

fn dedup_key_of(name: &str) -> Id {
    let digest = Digest::of(name.as_bytes()).to_bytes();
    Id::from_slice(&digest[..16]).unwrap_or(Id::ZERO)
}

impl fmt::Display for Actor {
    /// Formats the actor as `system`, `replica/2`, `operator/alice`, `node/<device id>` or `anonymous/<source>`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Actor::System => f.write_str("system"),
            Actor::Replica { id } => write!(f, "replica/{id}"),
            Actor::Operator { name, .. } => write!(f, "operator/{name}"),
            Actor::Node { device_id, .. } => write!(f, "node/{device_id}"),
            Actor::Anonymous { source } => write!(f, "anonymous/{source}"),
        }
    }
}

/// The protobuf encoding of [`Actor`].
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct WireActor {
    #[prost(oneof = "Who", tags = "1, 2, 3, 4, 5")]
    who: Option<Who>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
enum Who {
    #[prost(bool, tag = "1")]
    System(bool),
    #[prost(uint64, tag = "2")]
    Replica(u64),
    #[prost(message, tag = "3")]
    Operator(WireOperator),
    #[prost(message, tag = "4")]
    Node(WireNode),
    #[prost(string, tag = "5")]
    Anonymous(String),
}

#[derive(Clone, PartialEq, prost::Message)]
struct WireOperator {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, required, tag = "2")]
    fingerprint: Fingerprint,
}

#[derive(Clone, PartialEq, prost::Message)]
struct WireNode {
    #[prost(message, required, tag = "1")]
    device_id: Id,
    #[prost(message, required, tag = "2")]
    fingerprint: Fingerprint,
}

impl From<&Actor> for WireActor {
    fn from(actor: &Actor) -> WireActor {
        let who = match actor {
            Actor::System => Who::System(true),
            Actor::Replica { id } => Who::Replica(*id),
            Actor::Operator { name, fingerprint } => Who::Operator(WireOperator {
                name: name.clone(),
                fingerprint: *fingerprint,
            }),
            Actor::Node {
                device_id,
                fingerprint,
            } => Who::Node(WireNode {
                device_id: *device_id,
                fingerprint: *fingerprint,
            }),
            Actor::Anonymous { source } => Who::Anonymous(source.clone()),
        };
        WireActor { who: Some(who) }
    }
}

impl WireActor {
    /// The actor, or `None` when this binary does not know such an actor.
    pub(crate) fn into_actor(self) -> Option<Actor> {
        Some(match self.who? {
            Who::System(_) => Actor::System,
            Who::Replica(id) => Actor::Replica { id },
            Who::Operator(wire) => Actor::Operator {
                name: wire.name,
                fingerprint: wire.fingerprint,
            },
            Who::Node(wire) => Actor::Node {
                device_id: wire.device_id,
                fingerprint: wire.fingerprint,
            },
            Who::Anonymous(source) => Actor::Anonymous { source },
        })
    }
}
