//! Permission to connect to the ports of nodes ([`permission`]), and the records of open streams ([`Connection`]).
//!
//! The relaying replica evaluates the access policy, and its pool of streams bounds the number of records. Invariants:
//! apply and the relay both ask [`permission`]; the entry that deletes a record writes its only `stream.closed` row.

use palyra_types::rights::permissions::CONNECT;

use crate::access::{self, owner::Owner};
use crate::actor::Actor;
pub use crate::commands::ports::{Action, Command};
use crate::extras::Extra;
use crate::ids::Id;
use crate::invariants::Findings;
use crate::journal::audience::operators;
use crate::journal::{self, OpenStream, Stream};
use crate::policy::Principal;
use crate::read::Read;
use crate::reject::{Code, Reject, refusals};
use crate::reply::{Counted, Reply};
use crate::rights::{self, Kind};
use crate::tables::{CONNECTIONS, CONNECTIONS_AT};
use crate::txn::Txn;
use crate::{Feature, approvals, check, identity, limits, names, teams};

pub(crate) const EXTRA: Extra = Extra {
    refusals: REFUSALS,
    audiences: &[operators("stream.cut", &[]), operators("stream.requested", &[])],
    class: |_, _| None,
    unjournaled: &[],
    invariants,
    on_restore: |txn, reason| {
        abandon(txn, &CONNECTIONS.ids(txn, (), None, usize::MAX), "restored");
        approvals::withdraw_all_access(txn, reason);
    },
    on_time_reset: |txn, fix| {
        txn.change_all(&crate::tables::CONNECTIONS, |connection| {
            fix.fields([&mut connection.at])
        });
    },
    on_rollout_end: |_, _| {},
    on_operator_removed: |_, _| {},
};

refusals! {
    3000 ConnectNeedsAdmin Denied:
        "{0} may not connect to the ports of nodes: without an access policy, only admins may",
        "ask an admin for an access policy that permits Action::\"connect\"";
    3001 TokenCannotConnect Denied:
        "the token {0} was not made for connections to the ports of nodes",
        "use `palyra login` again, or have a person run `palyra token create NAME --role operator --connect`";
    3002 ConnectNeedsApproval Denied:
        "a second person must approve connections of {0} to the port {1}",
        "run `palyra connection request {2} --port {1} --for 1h`";
    3003 OwnAccess Denied:
        "{0} asked for these connections, so another operator must allow them",
        "ask another operator to run `palyra approval decide {1} --allow`";
    3004 NoSuchConnection NotFound:
        "the connection {0} is not open",
        "list the open connections with `palyra connection ls`";
    3005 ForeignConnection Denied:
        "only {0} or an admin may close this connection",
        "ask one of them to run `palyra connection close {1}`";
}

/// An open byte stream, to a port of a node or of a run, or to the log of a unit.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Connection {
    /// The stream, its replica, and the operator's address.
    #[prost(message, required, tag = "1")]
    pub opened: OpenStream,
    /// The operator or token that opened it.
    #[prost(message, required, tag = "2")]
    pub owner: Principal,
    /// When it was opened.
    #[prost(uint64, tag = "3")]
    pub at: u64,
    /// Whether an operator has asked its replica to close it.
    #[prost(bool, tag = "4")]
    pub is_cut: bool,
    /// Whether its owner has lost the role or the credential with which it was opened.
    #[prost(bool, tag = "5")]
    pub is_revoked: bool,
    /// The team that the node had when a connection to its port or log was opened.
    #[prost(string, tag = "6")]
    pub team: String,
}

impl Connection {
    /// The reason for which the state requires its replica to close it, if there is one.
    #[must_use]
    pub fn reason_to_close(&self, r: &dyn Read, now: u64) -> Option<&'static str> {
        let Stream { device_id, port, .. } = &self.opened.stream;
        let is_unapproved = !port.is_empty() && approval_for(r, &self.owner, *device_id, port, now).is_err();
        if self.is_revoked {
            Some("revoked")
        } else if self.is_cut {
            Some("cut")
        } else if is_unapproved {
            Some("approval")
        } else {
            None
        }
    }
}

/// Asks a second person to let the actor connect to these ports of these nodes. Actor: an operator. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RequestAccess {
    /// The id of the new approval.
    #[prost(message, required, tag = "1")]
    pub approval_id: Id,
    /// The nodes, at most `limits::ACCESS_NODES`.
    #[prost(message, repeated, tag = "2")]
    pub devices: Vec<Id>,
    /// The names of the ports.
    #[prost(string, repeated, tag = "3")]
    pub ports: Vec<String>,
    /// How long the approval lasts after the decision.
    #[prost(uint64, tag = "4")]
    pub duration_ms: u64,
    /// The requester's note to the approver.
    #[prost(string, tag = "5")]
    pub reason: String,
}

/// Makes a connection's replica close it. Actor: its owner, or an admin. Reply: `Done`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Cut {
    /// The stream's id.
    #[prost(message, required, tag = "1")]
    pub id: Id,
    /// The operator's reason.
    #[prost(string, tag = "2")]
    pub reason: String,
}

/// Records the end of connections whose replica could not, and skips those that have ended. Actor: a replica. Reply:
/// `Counted`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Abandon {
    /// The streams' ids, at most `limits::EXPIRE_BATCH`.
    #[prost(message, repeated, tag = "1")]
    pub ids: Vec<Id>,
}

/// The open connection with this id.
#[must_use]
pub fn connection(r: &dyn Read, id: Id) -> Option<Connection> {
    CONNECTIONS.get(r, id)
}

/// Up to `limit` open connections in the order of their ids, starting after `after`.
#[must_use]
pub fn connections(r: &dyn Read, after: Option<Id>, limit: usize) -> Vec<Connection> {
    CONNECTIONS.page(r, (), after, limit)
}

/// The ids of the connections that a replica relays.
#[must_use]
pub fn relayed_by(r: &dyn Read, replica_id: u64) -> Vec<Id> {
    CONNECTIONS_AT.ids(r, replica_id, None, usize::MAX)
}

pub(crate) fn check_name(port: &str) -> Result<(), Reject> {
    if names::is_port(port) {
        return Ok(());
    }
    let subject = format!("the port {}", check::quoted(port));
    Err(check::invalid(&subject, &names::PORT_RULE))
}

pub(crate) fn principal(r: &dyn Read, actor: &Actor) -> Result<Principal, Reject> {
    Principal::of(r, actor).ok_or_else(|| Reject::new(Code::NotAllowed, [actor, &"connections"]))
}

/// Checks everything about a connection to a node's port except the rules of the access policy. Returns the approval
/// that covers it, if it needs one.
///
/// # Errors
/// The port's name is invalid, the actor may not connect, or no approval covers the connection.
pub fn permission(
    r: &dyn Read,
    actor: &Actor,
    device_id: Id,
    port: &str,
    now: u64,
) -> Result<Option<Id>, Reject> {
    check_name(port)?;
    teams::check_device(r, teams::limit_of(r, actor).as_ref(), device_id)?;
    let who = principal(r, actor)?;
    rights::require(r, actor, CONNECT.on(port))?;
    approval_for(r, &who, device_id, port, now)
}

/// The approval that covers a connection, if it needs one.
///
/// # Errors
/// [`Code::ConnectNeedsApproval`].
pub fn approval_for(
    r: &dyn Read,
    who: &Principal,
    device_id: Id,
    port: &str,
    now: u64,
) -> Result<Option<Id>, Reject> {
    if !approvals::policy(r).guards(port) {
        return Ok(None);
    }
    if let Some(approval_id) = approvals::covering_access(r, who, device_id, port, now) {
        return Ok(Some(approval_id));
    }
    // A machine may have chosen its name, and the next step is meant to be pasted into a shell.
    let node = identity::device(r, device_id)
        .map(|device| device.name)
        .filter(|name| check::is_short_name(name))
        .unwrap_or(device_id.to_string());
    Err(Reject::new(Code::ConnectNeedsApproval, [who, &port, &node]))
}

/// Checks and stores a new connection. Returns the approval that covers it, if it needs one.
pub(crate) fn open(txn: &mut Txn<'_>, opened: &OpenStream) -> Result<Option<Id>, Reject> {
    let Stream {
        id, device_id, port, ..
    } = &opened.stream;
    let approval = if port.is_empty() {
        None
    } else {
        permission(txn, txn.actor, *device_id, port, txn.now)?
    };
    // A replica may propose the command again after a change of leader.
    if opened.stream.has_record && !CONNECTIONS.has(txn, *id) {
        let new = Connection {
            opened: opened.clone(),
            owner: principal(txn, txn.actor)?,
            at: txn.now,
            team: if port.is_empty() && opened.stream.unit.is_empty() {
                String::new()
            } else {
                teams::of_device(txn, *device_id)
            },
            ..Connection::default()
        };
        txn.put(&CONNECTIONS, *id, &new);
        txn.mark(&CONNECTIONS_AT, (opened.replica_id, *id));
        rights::record(txn, Kind::Connection, id);
    }
    Ok(approval)
}

/// Deletes a connection, and returns it if it was open. The caller writes its last row.
pub(crate) fn remove(txn: &mut Txn<'_>, id: Id) -> Option<Connection> {
    let connection = connection(txn, id)?;
    txn.delete(&CONNECTIONS, id);
    txn.delete(&CONNECTIONS_AT, (connection.opened.replica_id, id));
    rights::release(txn, Kind::Connection, id);
    Some(connection)
}

/// Makes a replica close a connection whose owner has lost the right to it, and returns its description.
pub(crate) fn revoke(txn: &mut Txn<'_>, id: Id) -> Option<String> {
    let connection = Connection {
        is_revoked: true,
        ..connection(txn, id)?
    };
    txn.put(&CONNECTIONS, id, &connection);
    let node = identity::device(txn, connection.opened.stream.device_id)
        .unwrap_or_default()
        .name;
    Some(
        format!("{node} {}", connection.opened.stream.port)
            .trim_end()
            .to_owned(),
    )
}

pub(crate) fn apply(txn: &mut Txn<'_>, action: &Action) -> Result<Reply, Reject> {
    match action {
        Action::RequestAccess(command) => approvals::request_access(txn, command)?,
        Action::Cut(command) => cut(txn, command)?,
        Action::Abandon(Abandon { ids }) => {
            check::count("the connections", ids.len(), limits::EXPIRE_BATCH)?;
            return Ok(Reply::Counted(Counted {
                count: abandon(txn, ids, "replica_lost"),
            }));
        }
    }
    Ok(Reply::done())
}

fn cut(txn: &mut Txn<'_>, Cut { id, reason }: &Cut) -> Result<(), Reject> {
    check::text("the reason", reason, limits::REASON_MAX)?;
    let mut connection = connection(txn, *id).ok_or_else(|| Reject::new(Code::NoSuchConnection, [id]))?;
    if !Owner::of(&connection.owner, connection.at).yields_to(txn, &principal(txn, txn.actor)?, true) {
        return Err(Reject::new(Code::ForeignConnection, [&connection.owner, id]));
    }
    if !connection.is_cut {
        connection.is_cut = true;
        txn.put(&CONNECTIONS, *id, &connection);
        emit(txn, "stream.cut", connection, reason);
    }
    Ok(())
}

/// The rows have no bytes and no duration, because only the replica knew them.
fn abandon(txn: &mut Txn<'_>, ids: &[Id], reason: &str) -> u32 {
    let mut count = 0;
    for id in ids {
        if let Some(connection) = remove(txn, *id) {
            emit(txn, "stream.closed", connection, reason);
            count += 1;
        }
    }
    count
}

fn emit(txn: &mut Txn<'_>, action: &'static str, connection: Connection, reason: &str) {
    let [device, run, port, unit] = connection.opened.stream.details();
    let detail = [
        device,
        run,
        port,
        unit,
        ("operator", connection.owner.operator),
        ("reason", reason.to_owned()),
    ];
    txn.emit(action, connection.opened.stream.id, detail);
}

/// The feature level that the fields for ports need in the commands of other domains.
pub(crate) fn field_level(command: &crate::Command) -> u32 {
    use crate::Command::{Access, Approvals, Journal};
    let stream = match command {
        Journal(journal::Command {
            action: Some(journal::Action::OpenStream(open)),
        }) => Some(&open.stream),
        Journal(journal::Command {
            action: Some(journal::Action::CloseStream(close)),
        }) => Some(&close.stream),
        _ => None,
    };
    if stream.is_some_and(|stream| !stream.unit.is_empty()) {
        return Feature::LogStreams.level();
    }
    let is_new = |stream: &Stream| stream.has_record || !stream.port.is_empty();
    Feature::Ports.level_if(match command {
        Access(access::Command {
            action: Some(access::Action::CreateToken(create)),
        }) => create.connect,
        Approvals(approvals::Command {
            action: Some(approvals::Action::SetPolicy(set)),
        }) => set.policy.connections.is_some(),
        _ => stream.is_some_and(is_new),
    })
}

fn invariants(r: &dyn Read, findings: &mut Findings) {
    let all = connections(r, None, usize::MAX);
    let indexed = all.iter().filter(|connection| {
        CONNECTIONS_AT.has(r, (connection.opened.replica_id, connection.opened.stream.id))
    });
    let found = [indexed.count(), CONNECTIONS_AT.list(r, (), usize::MAX).len()];
    findings.equal(
        "connections are indexed by their replica",
        "the index",
        found,
        [all.len(); 2],
    );
}
