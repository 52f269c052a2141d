//! [`Caller`], the authenticated sender of a request, and the types that describe its connection.

use std::net::{IpAddr, Ipv6Addr};

use futures::stream::BoxStream;
use palyra_pki::PeerIdentity;
use palyra_state::access::Role;
use palyra_state::rights::{self, Permission, Rights};
use palyra_state::{Actor, Code, Fingerprint, Id, Read, Reject};

use crate::base::error::Error;

/// The sender of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Caller {
    /// A person or tool with an operator's certificate, or with a token.
    Operator {
        /// The operator's name.
        name: String,
        /// The operator's recorded role, or a lower one if a token restricts it.
        role: Role,
        /// The fingerprint of the presented certificate, or the token's key.
        fingerprint: Fingerprint,
        /// Whether the credential has the right `results`, without which some fields are hidden.
        sees_results: bool,
    },
    /// A paired node.
    Node {
        /// The device id in the node's certificate.
        device_id: Id,
        /// The fingerprint of the presented certificate.
        fingerprint: Fingerprint,
    },
    /// An unauthenticated caller on the enrolment listener.
    Enrol(EnrolSource),
    /// Another replica.
    Peer(u64),
}

/// The requirements for making a call, from its row in the table of calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Access {
    /// The right that the call needs.
    pub permission: Permission<'static>,
    /// How the call is served to a caller who is limited to teams.
    pub teams: ForTeams,
}

/// How a call is served to a caller who is limited to teams.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ForTeams {
    /// It is refused.
    Closed,
    /// Its handler sees only the records of those teams.
    View,
    /// It concerns only the caller's own credentials or uploads.
    Own,
}

impl Access {
    /// The access of a call with this permission that sees the records of the caller's teams.
    #[must_use]
    pub const fn view(permission: Permission<'static>) -> Access {
        Access {
            permission,
            teams: ForTeams::View,
        }
    }

    /// Decides whether a credential may make the call.
    pub fn check(self, state: &dyn Read, rights: &Rights) -> Result<(), Reject> {
        Access::decide(state, rights, self.permission, self.teams)
    }

    /// Like [`Access::check`], for any permission. A role that is too low is reported first, and then a team.
    pub(crate) fn decide(
        state: &dyn Read,
        rights: &Rights,
        permission: Permission<'_>,
        teams: ForTeams,
    ) -> Result<(), Reject> {
        let decided = rights::decide(state, rights, permission);
        match &decided {
            Err(reject) if reject.kind() == Code::RoleTooLow => {}
            _ => teams.check(rights)?,
        }
        decided
    }
}

impl ForTeams {
    /// Refuses a credential that is limited to teams, if the call concerns the whole cluster.
    pub fn check(self, rights: &Rights) -> Result<(), Reject> {
        if self == ForTeams::Closed
            && let Some(teams) = rights.teams()
        {
            return Err(Reject::new(Code::NotForTeams, [&rights.operator().name, &teams]));
        }
        Ok(())
    }
}

/// The credential and connection of an operator's call. Streams keep them in order to authorise every response.
#[derive(Debug, Clone)]
pub struct Origin {
    /// The identity in the presented certificate or token.
    pub peer: PeerIdentity,
    /// The connection that carries the call; 0 when it is not known.
    pub connection: u64,
}

/// The responses of a streaming call. Each is produced only when the transport polls for it.
pub type Answers<M> = BoxStream<'static, Result<M, Error>>;

/// The connection of an enrolling machine, as the enrolment listener sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EnrolSource {
    /// The id of the TLS connection, unique on this replica. Pairing exchanges in progress are bound to it.
    pub connection: u64,
    /// The machine's address, without the port.
    pub address: String,
    /// The `tls-server-end-point` channel binding: a hash of the server certificate used on this connection.
    pub end_point: [u8; 32],
}

/// Returns the network that counts as one client: an IPv4 address, or the /64 prefix of an IPv6 address, because one
/// customer controls a whole prefix (RFC 6177).
#[must_use]
pub fn network_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        v4 @ IpAddr::V4(_) => v4,
    }
}

impl Caller {
    /// The caller who has these rights.
    #[must_use]
    pub fn of(rights: &Rights) -> Caller {
        Caller::Operator {
            name: rights.operator().name.clone(),
            role: rights.role(),
            fingerprint: rights.credential(),
            sees_results: rights.sees_results(),
        }
    }

    /// Returns the caller as the [`Actor`] that is recorded in the Raft log.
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
