//! Approvals of connections. An allowed one is a standing decision for one principal, named nodes and named ports.
//!
//! Invariants: the requester never allows such an approval, whatever the four-eyes setting is; it names nodes by their
//! ids, so a later rename or label adds none; it ends when the requester or the approver loses the right to it.

use palyra_types::rights::permissions::CONNECT;
use prost::Message as _;

use super::store::{forget, standing};
use super::summary::{escaped, fit, quoted};
use super::{
    Approval, ApprovalState, Decide, Policy, Risk, Scope, Subject, approval, decide, due_approvals, policy,
};
use crate::access::owner::Owner;
use crate::ids::{Digest, Id};
use crate::names::{ALL_PORTS, NO_PORTS};
use crate::policy::Principal;
use crate::ports::{self, RequestAccess};
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::txn::Txn;
use crate::{check, duration, identity, limits};

const RISK: Risk = Risk::High;

/// Everything about some connections that their approver sees and that is enforced later.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct PortAccess {
    /// The operator or token that may connect.
    #[prost(message, required, tag = "1")]
    pub owner: Principal,
    /// The nodes.
    #[prost(message, repeated, tag = "2")]
    pub devices: Vec<Id>,
    /// The names of the ports.
    #[prost(string, repeated, tag = "3")]
    pub ports: Vec<String>,
    /// How long the approval lasts after the decision.
    #[prost(uint64, tag = "4")]
    pub duration_ms: u64,
}

impl PortAccess {
    pub(super) fn digest(&self) -> Digest {
        Digest::of(&self.encode_to_vec())
    }

    pub(super) fn description(&self) -> String {
        let count = self.devices.len();
        let ports = self.ports.join(", ");
        format!("{ports} on {count} {}", if count == 1 { "node" } else { "nodes" })
    }

    /// Lists the parts for the approver. A node has its id too, because operators can rename it.
    #[must_use]
    pub fn terms(&self, r: &dyn Read) -> Vec<(&'static str, String)> {
        let mut terms = vec![
            ("owner", self.owner.to_string()),
            ("ports", self.ports.join(", ")),
            ("duration", duration(self.duration_ms)),
        ];
        for id in &self.devices {
            let name = identity::device(r, *id).unwrap_or_default().name;
            terms.push(("node", format!("{} ({id})", quoted(&name))));
        }
        terms
    }
}

impl Policy {
    /// Whether a connection to this port needs a second person's approval.
    #[must_use]
    pub fn guards(&self, port: &str) -> bool {
        self.connections
            .iter()
            .flat_map(|list| list.split(','))
            .any(|guarded| guarded == port || guarded == ALL_PORTS)
    }
}

impl Approval {
    /// Whether this is an approval of connections that is pending or in effect.
    pub(super) fn is_open_access(&self) -> bool {
        self.access.is_some() && (self.standing || self.state() == ApprovalState::Pending)
    }
}

/// Checks the setting [`Policy::connections`], and returns the value to store.
pub(super) fn setting(asked: &Policy, before: &Policy) -> Result<Option<String>, Reject> {
    let list = asked
        .connections
        .clone()
        .or(before.connections.clone())
        .filter(|list| list != NO_PORTS);
    if let Some(list) = list.as_ref().filter(|list| *list != ALL_PORTS) {
        check::count("the list of ports", list.split(',').count(), limits::PORTS)?;
        list.split(',').try_for_each(ports::check_name)?;
    }
    Ok(list)
}

/// The approval in effect that lets `principal` connect to this port of this node.
pub(crate) fn covering_access(
    r: &dyn Read,
    principal: &Principal,
    device_id: Id,
    port: &str,
    now: u64,
) -> Option<Id> {
    let covers = |approval: &Approval| {
        approval.access.as_ref().is_some_and(|access| {
            access.devices.contains(&device_id)
                && access.ports.iter().any(|name| name == port)
                && Owner::of(&access.owner, approval.requested_at).is_without_sharing(r, principal)
                // A person owns their token's request, but the approver has seen only the token.
                && Owner::of(principal, now).is_without_sharing(r, &access.owner)
        })
    };
    let all = standing(
        r,
        &format!("operator/{}", principal.operator),
        "",
        "",
        RISK as u32,
        now,
    );
    all.into_iter().find(covers).map(|approval| approval.id)
}

fn check_request(txn: &Txn<'_>, request: &RequestAccess) -> Result<(), Reject> {
    check::id("the approval's id", request.approval_id)?;
    check::text("the reason", &request.reason, limits::REASON_MAX)?;
    check::count("the list of nodes", request.devices.len(), limits::ACCESS_NODES)?;
    check::count("the list of ports", request.ports.len(), limits::PORTS)?;
    request
        .ports
        .iter()
        .try_for_each(|port| ports::check_name(port))?;
    let cause = if approval(txn, request.approval_id).is_some() {
        "its id is in use"
    } else if request.devices.is_empty() {
        "it selects no node"
    } else if !(limits::SECOND..=limits::GRANT_TTL_MAX).contains(&request.duration_ms) {
        "its duration must be from 1s to 7d"
    } else if !request.ports.iter().any(|port| policy(txn).guards(port)) {
        "the approval policy requires no second person for these ports, so connect without a request"
    } else {
        return check_duration(txn, request.duration_ms);
    };
    Err(check::invalid("the request", &cause))
}

/// Applies the approval policy's limit on standing decisions, which may be lowered while a request waits.
fn check_duration(r: &dyn Read, duration_ms: u64) -> Result<(), Reject> {
    let max_timebox = policy(r).max_timebox;
    let cause = format!(
        "the approval policy allows at most {}; an admin can change that with --max-timebox",
        duration(max_timebox)
    );
    if duration_ms > max_timebox {
        return Err(check::invalid("the duration", &cause));
    }
    Ok(())
}

pub(crate) fn request_access(txn: &mut Txn<'_>, command: &RequestAccess) -> Result<(), Reject> {
    let owner = ports::principal(txn, txn.actor)?;
    crate::rights::require(txn, txn.actor, CONNECT)?;
    check_request(txn, command)?;
    forget(txn);
    decide::check_room(txn)?;
    let RequestAccess {
        approval_id: id,
        devices,
        ports,
        duration_ms,
        reason,
    } = command.clone();
    let access = PortAccess {
        owner,
        devices,
        ports,
        duration_ms,
    };
    let title = format!(
        "{} asks to connect to {} for {}",
        access.owner,
        access.description(),
        duration(duration_ms)
    );
    let terms = Vec::from_iter(
        access
            .terms(txn)
            .into_iter()
            .map(|(name, value)| format!("{name}: {value}")),
    );
    let summary = fit(terms.join("; "), &format!("palyra approval describe {id}"));
    let mut prompt = decide::grant_prompt(title, RISK, &summary, false, 0);
    "Allow these connections".clone_into(&mut prompt.options[0].label);
    let new = Approval {
        id,
        prompt,
        requested_by: txn.actor.to_string(),
        expires_at: txn.now + policy(txn).timeout,
        note: escaped(&reason),
        teams: crate::teams::records::devices(txn, &access.devices),
        access: Some(Box::new(access)),
        ..Approval::default()
    };
    decide::open(txn, Subject::Connection, id, new);
    // The journal outlives the approval, so it names the nodes too.
    for ids in command.devices.chunks(limits::DETAIL_VALUE / 27) {
        let ids = Vec::from_iter(ids.iter().map(Id::to_string)).join(" ");
        txn.emit(
            "stream.requested",
            id,
            [("devices", ids), ("ports", command.ports.join(" "))],
        );
    }
    Ok(())
}

pub(super) fn decide(txn: &mut Txn<'_>, found: Approval, command: &Decide) -> Result<(), Reject> {
    let access = found.access.clone().unwrap_or_default();
    if !command.allow {
        decide::end(txn, found, ApprovalState::Denied, &command.reason);
        return Ok(());
    } else if found.requested_by == txn.actor.to_string() {
        return Err(Reject::new(Code::OwnAccess, [&access.owner.operator, &found.id]));
    } else if command.scope() != Scope::Once || command.ttl_ms != 0 {
        return Err(check::invalid(
            "the scope",
            &"the decision lasts for the duration in the request",
        ));
    }
    check_duration(txn, access.duration_ms)?;
    decide::check_standing_room(txn, &found)?;
    let valid_until = txn.now + access.duration_ms;
    let allowed = Approval {
        scope: Scope::Timeboxed.into(),
        standing: true,
        valid_until,
        over_at: valid_until,
        ..found.clone()
    };
    decide::close(txn, &found, allowed, ApprovalState::Allowed, &command.reason);
    Ok(())
}

/// The approvals of connections that are pending or in effect.
pub(crate) fn open_access(r: &dyn Read) -> Vec<Approval> {
    let all = due_approvals(r, u64::MAX, usize::MAX).into_iter();
    all.filter_map(|id| approval(r, id))
        .filter(Approval::is_open_access)
        .collect()
}

/// Withdraws an approval of connections, and returns its description.
pub(crate) fn withdraw_access(txn: &mut Txn<'_>, id: Id, reason: &str) -> Option<String> {
    let found = approval(txn, id).filter(Approval::is_open_access)?;
    let withdrawn = decide::end(txn, found, ApprovalState::Withdrawn, reason);
    Some(withdrawn.access?.description())
}

/// Withdraws all approvals of connections after a restore, which must not bring back an access that was ended after
/// the backup.
pub(crate) fn withdraw_all_access(txn: &mut Txn<'_>, reason: &str) {
    for approval in open_access(txn) {
        withdraw_access(txn, approval.id, reason);
    }
}
