//! The names of scopes, and the rule for who may use one. Commands and reads share these functions.
//!
//! An operator's scope is for that operator, and a project's scope for its members. A token that a project lists can
//! use only the projects that list it, even after it has left them all. Any other token or session has its operator's
//! access, unless it is limited to the viewer role. Admins may delete from any scope, but have no other access.

use super::scope;
use crate::access::{self};
use crate::actor::Actor;
use crate::ids::Fingerprint;
use crate::policy::Principal;
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::rights::Right;
use crate::tables::{PROJECTS, TOKENS, TOKENS_OF, Text};
use crate::txn::Txn;
use crate::{Feature, check, cluster, models};

/// The kind of access that a caller needs to a scope.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Read or recall its items.
    Read,
    /// Add an item.
    Write,
    /// Delete items.
    Delete,
}

/// The owner of a scope.
enum Owner {
    Operator(String),
    Project(String),
}

/// The names of the projects that list the caller's token.
fn projects_of_token(r: &dyn Read, who: &Principal) -> Vec<String> {
    if who.token.is_empty() {
        return Vec::new();
    }
    let (member, all) = (who.to_string(), models::projects(r).into_iter());
    let listing = all.filter(|it| it.members.contains(&member));
    listing.map(|it| it.name).collect()
}

/// The key and record of an operator's token.
fn token_named(r: &dyn Read, operator: &str, name: &str) -> Option<(Fingerprint, access::Token)> {
    let key = TOKENS_OF.get(r, (Text(operator), name))?.key;
    Some((key, TOKENS.get(r, key)?))
}

/// Marks the tokens that leave a project, so that losing a membership never widens a token's access. Must be called
/// before the project is replaced or deleted.
pub(crate) fn on_members_change(txn: &mut Txn<'_>, project: &str, staying: &[String]) {
    let Some(before) = PROJECTS
        .get(txn, project)
        .filter(|_| cluster::has(txn, Feature::Memory))
    else {
        return;
    };
    let leaving = before.members.iter().filter(|member| !staying.contains(member));
    for (operator, name) in leaving.filter_map(|member| member.split_once('/')) {
        if let Some((key, mut token)) = token_named(txn, operator, name) {
            token.left_project = true;
            txn.put(&TOKENS, key, &token);
        }
    }
}

fn parse(r: &dyn Read, who: &Principal, listed: &[String], typed: &str) -> Result<Owner, Reject> {
    let wrong = |cause: &str| Err(Reject::new(Code::BadMemoryScope, [&check::quoted(typed), &cause]));
    let text = typed.trim_ascii().to_ascii_lowercase();
    let Some((kind, name)) = text.split_once([':', '/', '=']) else {
        let is_own = text == who.operator;
        return match (text.as_str(), listed, PROJECTS.has(r, text.as_str())) {
            ("", [only], _) => Ok(Owner::Project(only.clone())),
            ("", [_, _, ..], _) => wrong("the token is in several projects, so it has no default scope"),
            (_, _, true) if is_own => wrong("both an operator and a project have this name"),
            (_, _, true) => Ok(Owner::Project(text.clone())),
            ("" | "me" | "own" | "self", _, _) => Ok(Owner::Operator(who.operator.clone())),
            _ if is_own => Ok(Owner::Operator(text.clone())),
            _ => wrong("it is neither your name nor a project's"),
        };
    };
    let name = name.trim_ascii().to_owned();
    match kind.trim_ascii() {
        _ if !check::is_short_name(&name) => wrong("the name is missing or invalid"),
        "operator" | "operators" | "op" | "user" => Ok(Owner::Operator(name)),
        "project" | "projects" | "proj" => Ok(Owner::Project(name)),
        _ => wrong("it starts with neither `operator:` nor `project:`"),
    }
}

/// The reason why the caller may not use the scope `name`; `None` if it may.
fn denial(
    r: &dyn Read,
    (who, listed): (&Principal, &[String]),
    (owner, name): (&Owner, &str),
    access: Access,
) -> Option<&'static str> {
    let is_viewer = who.is_read_only();
    let is_limited = || {
        !who.token.is_empty()
            || access::operator(r, &who.operator).is_none_or(|it| it.role() >= Right::Memory.role())
    };
    let has_left = || token_named(r, &who.operator, &who.token).is_some_and(|(_, it)| it.left_project);
    let is_barred = || scope(r, name).is_some_and(|it| it.barred.contains(&who.operator));
    let is_member = |project: &String| match listed {
        [] => (PROJECTS.get(r, project.as_str())).is_some_and(|it| it.members.contains(&who.operator)),
        _ => listed.contains(project),
    };
    match owner {
        _ if access == Access::Delete && who.overrides_owners() => None,
        Owner::Operator(operator) if *operator != who.operator => Some("it belongs to another operator"),
        _ if listed.is_empty() && has_left() => {
            Some("the token has left its projects, and no other lists it")
        }
        Owner::Operator(_) if !listed.is_empty() => {
            Some("a project's token can use only the project's scope")
        }
        Owner::Project(project) if !is_member(project) => Some("it is for the project's members"),
        _ if is_viewer && listed.is_empty() && is_limited() => {
            Some("a viewer token or session can read only the projects that list it")
        }
        Owner::Project(_) if is_barred() => {
            Some("an operator with this name was removed, so an admin must set the project's members again")
        }
        // A person who was demoted can still delete their own items.
        Owner::Operator(_) if access == Access::Delete => None,
        _ if is_viewer && access != Access::Read => Some("a viewer can only read"),
        _ => None,
    }
}

/// Parses a scope as the caller typed it, checks the caller's access, and returns `operator:NAME` or `project:NAME`.
///
/// An empty scope is the caller's own, or the project of a token that one project lists. Letter case is ignored, `/`
/// and `=` can replace the colon, and a bare name is the caller's or a project's.
///
/// # Errors
/// [`Code::BadMemoryScope`], [`Code::MemoryDenied`], or [`Code::NotConfigured`] for an unknown project.
pub fn resolve(r: &dyn Read, actor: &Actor, typed: &str, access: Access) -> Result<String, Reject> {
    let who = Principal::of(r, actor).ok_or_else(|| Reject::new(Code::NotAllowed, [actor, &"use memory"]))?;
    let listed = projects_of_token(r, &who);
    let owner = parse(r, &who, &listed, typed)?;
    let name = match &owner {
        Owner::Operator(name) if access::operator(r, name).is_none() => {
            return Err(Reject::new(Code::NoSuchOperator, [name]));
        }
        Owner::Project(name) if !PROJECTS.has(r, name.as_str()) => {
            return Err(Reject::new(
                Code::NotConfigured,
                [&"project", &check::quoted(name)],
            ));
        }
        Owner::Operator(name) => format!("operator:{name}"),
        Owner::Project(name) => format!("project:{name}"),
    };
    match denial(r, (&who, &listed), (&owner, &name), access) {
        Some(cause) => Err(Reject::new(Code::MemoryDenied, [&who, &name, &cause])),
        None => Ok(name),
    }
}

/// Whether the caller has this access to the scope `name`.
#[must_use]
pub fn allows(r: &dyn Read, actor: &Actor, name: &str, access: Access) -> bool {
    resolve(r, actor, name, access).is_ok()
}
