//! Who calls, and from where. `admit` decides whether they are let in.

use std::net::{IpAddr, Ipv6Addr};

use futures::stream::BoxStream;
use palyra_pki::PeerIdentity;
use palyra_state::access::Role;

use palyra_state::{Actor, Fingerprint, Id};

use crate::base::error::Error;

/// Who calls.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Caller {
    /// A person or tool with an operator's certificate, or with a token.
    Operator {
        /// Its name.
        name: String,
        /// Its role, as the registry has it; a token may lower it.
        role: Role,
        /// Of the certificate that was shown, or the token's key.
        fingerprint: Fingerprint,
    },
    /// A paired node.
    Node {
        /// Its device id, as in the certificate.
        device_id: Id,
        /// The certificate that was shown.
        fingerprint: Fingerprint,
    },
    /// Somebody on the enrol listener, who has shown nothing yet.
    Enrol(EnrolSource),
    /// Another replica.
    Peer(u64),
}

/// Where an operator's call comes from. A stream keeps it, because the operator is admitted anew for each answer.
#[derive(Debug, Clone)]
pub struct Origin {
    /// The certificate or token that was shown.
    pub peer: PeerIdentity,
    /// The connection that carries the call; 0 when it is not known.
    pub connection: u64,
}

/// The answers of a call that has many. The next one is made when the transport has room for it.
pub type Answers<M> = BoxStream<'static, Result<M, Error>>;

/// Where an enrolling machine is, as the enrol listener sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EnrolSource {
    /// Names the TLS connection, uniquely on this replica; half-done exchanges are bound to it.
    pub connection: u64,
    /// The machine's address, without the port.
    pub address: String,
    /// `tls-server-end-point` of the certificate that the listener showed on this connection.
    pub end_point: [u8; 32],
}

/// What counts as one source: an IPv4 address, or the first 64 bits of an IPv6 address, of which one customer has all
/// others (RFC 6177).
#[must_use]
pub fn network_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        v4 @ IpAddr::V4(_) => v4,
    }
}

impl Caller {
    /// The actor that goes into the log.
    #[must_use]
    pub fn actor(&self) -> Actor {
        match self {
            Caller::Operator {
                name, fingerprint, ..
            } => Actor::Operator {
                name: name.clone(),
                fingerprint: *fingerprint,
            },
            Caller::Node {
                device_id,
                fingerprint,
            } => Actor::Node {
                device_id: *device_id,
                fingerprint: *fingerprint,
            },
            Caller::Enrol(source) => Actor::Anonymous {
                source: source.address.clone(),
            },
            Caller::Peer(id) => Actor::Replica { id: *id },
        }
    }
}
