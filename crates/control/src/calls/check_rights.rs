//! The call behind `palyra can-i`. It reads the table of calls, and `domains::identity::can_i` finds each answer.

use palyra_proto::access::v1 as wire;
use palyra_state::rights::permissions::{CONFIGURE, CONNECT, READ};
use palyra_state::rights::{self, Object, Permission, Right, RightSet, Rights, areas};
use palyra_state::{Actor, Id, Read};

use super::{ACCESS, Access, ForTeams};
use crate::base::caller::Caller;
use crate::base::error::Error;
use crate::base::{selector, teams};
use crate::components::evaluator::Evaluator;
use crate::control::Control;
use crate::domains::identity::can_i::{Answer, Inquiry, find_credential};

impl Control {
    /// Says whether a credential has a right or may make a call. Without either, it answers for every right.
    pub async fn check_rights(
        &self,
        caller: &Caller,
        request: wire::CheckRightsRequest,
    ) -> Result<wire::CheckRightsResponse, Error> {
        let (view, read) = self.read(request.read).await?;
        let now = self.now_ms(&view);
        let actor = caller.actor();
        let answered = self.evaluate(move |view, evaluator| answer(view, evaluator, &actor, &request, now));
        Ok(wire::CheckRightsResponse {
            read: Some(read),
            ..answered.await?
        })
    }
}

fn answer(
    view: &dyn Read,
    evaluator: &Evaluator,
    actor: &Actor,
    request: &wire::CheckRightsRequest,
    now: u64,
) -> Result<wire::CheckRightsResponse, Error> {
    let rights = asked_rights(view, actor, &request.principal)?;
    let inquiry = Inquiry {
        view,
        evaluator,
        rights: &rights,
        node: asked_node(view, actor, &request.node)?,
        now,
    };
    let decisions = match (request.right.trim(), request.object.trim(), request.call.trim()) {
        ("", "", "") => Right::ALL.map(|right| of_right(&inquiry, right, None)).to_vec(),
        ("", "", call) if inquiry.node.is_none() => vec![of_call(&inquiry, call)?],
        (typed, object, "") if !typed.is_empty() => {
            let (right, object) = parse_question(typed, object)?;
            vec![of_right(&inquiry, right, object.as_deref())]
        }
        _ => {
            let next = "ask about a right, or about a call without an object or a node";
            return Err(Error::invalid("right", "the question is ambiguous", next));
        }
    };
    Ok(wire::CheckRightsResponse {
        principal: rights.principal(view).to_string(),
        role: rights.role().as_str().to_owned(),
        teams: teams::names(rights.teams().as_ref()),
        ends_at_ms: rights.ends_at().unwrap_or(0),
        decisions,
        read: None,
    })
}

/// Parses `RIGHT` and `OBJECT`, or `RIGHT=OBJECT` as in a list.
fn parse_question(typed: &str, object: &str) -> Result<(Right, Option<String>), Error> {
    let (word, object) = match typed.split_once('=') {
        Some(parts) if object.is_empty() => parts,
        _ => (typed, object),
    };
    let next = "see them with: palyra can-i --list";
    let right = Right::parse_typed(word).map_err(|cause| Error::invalid("right", cause, next))?;
    if object.is_empty() {
        return Ok((right, None));
    }
    let object = right.parse_object(object);
    let object = object.map_err(|cause| Error::invalid("object", cause, "correct it, or leave it out"))?;
    Ok((right, Some(object)))
}

/// The rights of the credential that the request names. Only an admin may ask about another operator.
fn asked_rights(view: &dyn Read, actor: &Actor, typed: &str) -> Result<Rights, Error> {
    let typed = typed.trim().to_ascii_lowercase();
    let own = Rights::of_actor(view, actor)
        .ok_or_else(|| Error::Internal("the caller is no operator".to_owned()))?;
    if typed.is_empty() {
        return Ok(own);
    }
    // A token that has teams of its own must not learn the other teams of its operator.
    let has_own_teams = own.token().is_some_and(|token| token.restriction.is_some()) && own.teams().is_some();
    if typed.split('/').next() != Some(own.operator().name.as_str()) || has_own_teams {
        let decided = rights::decide(view, &own, CONFIGURE.on(areas::ACCESS));
        decided.map_err(|reject| reject.naming_credential(view, actor.credential()))?;
    }
    Ok(find_credential(view, &typed)?)
}

fn asked_node(view: &dyn Read, actor: &Actor, typed: &str) -> Result<Option<Id>, Error> {
    if typed.trim().is_empty() {
        return Ok(None);
    }
    rights::require(view, actor, READ.or(CONNECT))?;
    selector::node(view, typed.trim()).map(Some)
}

fn of_right(inquiry: &Inquiry<'_>, right: Right, object: Option<&str>) -> wire::RightDecision {
    // Teams see the hidden fields of their own records, although no call that needs only that right is open to them.
    let is_open =
        |access: &Access| access.permission.any_of == RightSet::of(right) && access.teams != ForTeams::Closed;
    let is_for_teams = right == Right::Results || ACCESS.iter().any(|(_, access)| is_open(access));
    let mut answer = inquiry.about_right(right, object, is_for_teams);
    let has_all = inquiry.rights.may(inquiry.view, Permission::of(right).on_all());
    let mut limited_to = Vec::from_iter(inquiry.rights.named_objects(right).filter(|_| !has_all));
    limited_to.retain(|name| inquiry.rights.may(inquiry.view, Permission::of(right).on(name)));
    limited_to.sort_unstable();
    limited_to.dedup();
    // A later step may refuse each of the listed objects.
    let about = |name: &str| inquiry.about_right(right, Some(name), is_for_teams);
    let first = limited_to.first().copied();
    limited_to.retain(|name| !matches!(about(name), Answer::Refused(_)));
    if let Some(name) = first
        && object.is_none()
        && limited_to.is_empty()
    {
        answer = about(name);
    }
    wire::RightDecision {
        right: right.as_str().to_owned(),
        object: object.unwrap_or_default().to_owned(),
        limited_to: limited_to.into_iter().map(str::to_owned).collect(),
        summary: right.summary().to_owned(),
        ..answer.into_wire()
    }
}

fn of_call(inquiry: &Inquiry<'_>, call: &str) -> Result<wire::RightDecision, Error> {
    let unknown = || Error::bad_value("call", call, "a call", "write it as in FleetService/ListNodes");
    let (path, access) = super::row(call).ok_or_else(unknown)?;
    let mut answer = inquiry.about_call(access);
    // A viewer may delete their own notes, but apply refuses every deletion to a list without `memory`.
    if path.ends_with("MemoryService/Forget")
        && inquiry.rights.has_list()
        && !matches!(answer, Answer::Refused(_))
    {
        answer = inquiry.about_right(Right::Memory, None, false);
    }
    let rights = Vec::from_iter(access.permission.any_of.iter().map(Right::as_str));
    let further = access.permission.also.map(|right| format!("+{}", right.as_str()));
    Ok(wire::RightDecision {
        right: rights.join("|") + &further.unwrap_or_default(),
        object: match access.permission.object {
            Object::Named(name) => name.to_owned(),
            Object::Any | Object::All => String::new(),
        },
        ..answer.into_wire()
    })
}
