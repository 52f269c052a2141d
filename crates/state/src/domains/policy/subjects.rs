//! The principals and nodes that the access policy evaluates. Policy evaluation and apply share these functions.

use std::collections::BTreeMap;
use std::fmt;

use prost::Message as _;

use crate::access::{self, Role};
use crate::actor::Actor;
use crate::ids::{Digest, Id};
use crate::read::Read;
use crate::{identity, limits, nodes};

/// An operator, or one of its tokens.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, prost::Message)]
pub struct Principal {
    /// The operator's name.
    #[prost(string, tag = "1")]
    pub operator: String,
    /// The token's name; empty for a certificate.
    #[prost(string, tag = "2")]
    pub token: String,
    /// The role that the principal acts with.
    #[prost(enumeration = "Role", tag = "3")]
    pub role: i32,
}

impl Principal {
    /// The principal of an actor; `None` if the actor is not an operator.
    #[must_use]
    pub fn of(r: &dyn Read, actor: &Actor) -> Option<Principal> {
        let Actor::Operator { name, fingerprint } = actor else {
            return None;
        };
        let role = access::operator(r, name)?.role();
        let parent = |token: &access::Token| access::token(r, token.parent?);
        let chain = std::iter::successors(access::token(r, *fingerprint), parent).take(limits::TOKEN_CHAIN);
        let names = chain
            .filter(|token| !token.stands_for_operator())
            .map(|token| token.name);
        Some(Principal {
            operator: name.clone(),
            token: access::owner::acting_name(r, names),
            role: access::role_with(r, role, *fingerprint) as i32,
        })
    }
}

impl fmt::Display for Principal {
    /// `ann`, or `ann/ci` for a token.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.token.as_str() {
            "" => f.write_str(&self.operator),
            token => write!(f, "{}/{token}", self.operator),
        }
    }
}

/// The node attributes that policy rules can read. Apply compares their hash, so a new field needs a feature level.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Resource {
    /// The device id.
    #[prost(message, required, tag = "1")]
    pub id: Id,
    /// The device's name.
    #[prost(string, tag = "2")]
    pub name: String,
    /// The platform that the node reports.
    #[prost(string, tag = "3")]
    pub platform: String,
    /// The labels that the node claims, overridden by `operator_labels`.
    #[prost(btree_map = "string, string", tag = "4")]
    pub labels: BTreeMap<String, String>,
    /// The labels that operators set. There are none below feature level 5, and an empty map is not encoded.
    #[prost(btree_map = "string, string", tag = "5")]
    pub operator_labels: BTreeMap<String, String>,
}

impl Resource {
    /// The attributes of a registered node.
    #[must_use]
    pub fn of(r: &dyn Read, id: Id) -> Option<Resource> {
        let (mut node, device) = (nodes::node(r, id)?, identity::device(r, id)?);
        node.labels.extend(device.labels.clone());
        Some(Resource {
            id,
            name: device.name,
            platform: node.platform,
            labels: node.labels,
            operator_labels: device.labels,
        })
    }

    /// A [`Target`] that identifies this node with exactly these attributes.
    #[must_use]
    pub fn target(&self) -> Target {
        Target {
            id: self.id,
            attributes: Digest::of(&self.encode_to_vec()),
        }
    }
}

/// Identifies a node and the attributes that it had when the policy was evaluated.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Target {
    /// The device id.
    #[prost(message, required, tag = "1")]
    pub id: Id,
    /// The SHA-256 of the node's [`Resource`].
    #[prost(message, required, tag = "2")]
    pub attributes: Digest,
}
