//! Changes of the policy, and the checks that other domains make against it.

use std::ops::ControlFlow;

use prost::Message as _;

use super::{Action, Head, Permit, PolicyDecision, Principal, Resource, Revision, Target, head, revision};
use crate::access;
use crate::actor::Actor;
use crate::dispatch::Submit;
use crate::ids::{Digest, Id};
use crate::read::Read;
use crate::reject::{Code, Reject};
use crate::reply::{PolicySet, Reply};
use crate::runs::{self, Run, StartRun};
use crate::tables::{POLICY_HEAD, POLICY_PERMITS, POLICY_VERSIONS};
use crate::txn::Txn;
use crate::{check, limits, ownership};

pub(crate) fn apply(txn: &mut Txn<'_>, action: &Action) -> Result<Reply, Reject> {
    match action {
        Action::Set(set) => {
            check::bytes("the policy", set.text.as_bytes(), limits::POLICY_TEXT)?;
            replace(txn, &set.text, set.expected_version, &set.reason)
        }
        Action::Remove(_) if !head(txn).in_force => Err(Reject::new(Code::NoAccessPolicy, [&"in force"])),
        Action::Remove(remove) => replace(txn, "", remove.expected_version, &remove.reason),
        Action::Permit(permit) => {
            check::count("the list of workers", permit.workers.len(), limits::PERMIT_BATCH)?;
            if permit.version != head(txn).version {
                return Err(stale());
            }
            add_permits(txn, &permit.principal, &permit.tool, &permit.workers);
            Ok(Reply::done())
        }
    }
}

fn replace(txn: &mut Txn<'_>, text: &str, expected: Option<u64>, reason: &str) -> Result<Reply, Reject> {
    check::text("the reason", reason, limits::REASON_MAX)?;
    let before = head(txn);
    if let Some(expected) = expected.filter(|expected| *expected != before.version) {
        return Err(Reject::new(
            Code::AccessPolicyChanged,
            [&before.version, &expected],
        ));
    }
    if revision(txn, before.version).is_some_and(|newest| newest.text == text) {
        return Ok(Reply::PolicySet(PolicySet {
            version: before.version,
        }));
    }
    let (version, in_force) = (before.version + 1, !text.is_empty());
    let new = Revision {
        version,
        text: text.to_owned(),
        set_at: txn.now,
        set_by: txn.actor.to_string(),
        reason: reason.to_owned(),
    };
    txn.put(
        &POLICY_HEAD,
        (),
        &Head {
            version,
            in_force,
            ..before
        },
    );
    txn.put(&POLICY_VERSIONS, version, &new);
    if version > limits::POLICY_VERSIONS {
        txn.delete(&POLICY_VERSIONS, version - limits::POLICY_VERSIONS);
    }
    if in_force {
        let digest = Digest::of(text.as_bytes()).to_string();
        txn.emit(
            "policy.set",
            version,
            [("sha256", digest), ("reason", new.reason)],
        );
    } else {
        ownership::release(txn, ownership::Kind::AccessPolicy, "");
        txn.emit("policy.removed", version, [("reason", new.reason)]);
    }
    Ok(Reply::PolicySet(PolicySet { version }))
}

fn stale() -> Reject {
    Reject::new(Code::VerdictStale, [])
}

fn target_of(r: &dyn Read, id: Id) -> Option<Target> {
    Resource::of(r, id).map(|resource| resource.target())
}

/// Returns the policy decision after checking that its inputs match the state; `None` if no policy is in force.
fn current<'a>(
    txn: &Txn<'_>,
    policy_decision: Option<&'a PolicyDecision>,
) -> Result<Option<&'a PolicyDecision>, Reject> {
    let head = head(txn);
    let is_current = policy_decision.map_or(!head.in_force, |policy_decision| {
        head.in_force
            && policy_decision.version == head.version
            && Principal::of(txn, txn.actor).as_ref() == Some(&policy_decision.principal)
            && policy_decision
                .target
                .is_none_or(|target| target_of(txn, target.id) == Some(target))
    });
    if is_current {
        Ok(policy_decision)
    } else {
        Err(stale())
    }
}

fn denied(policy_decision: &PolicyDecision, request: &str, flags: &str) -> Reject {
    Reject::new(
        Code::AccessDenied,
        [
            &policy_decision.version,
            &policy_decision.principal,
            &request,
            &policy_decision.reason,
            &flags,
        ],
    )
}

/// If a policy is in force, rejects a dispatch unless an up-to-date decision allows it.
pub(crate) fn check_invoke(txn: &Txn<'_>, submit: &Submit) -> Result<(), Reject> {
    let (name, id) = (&submit.capability, submit.device_id);
    match current(txn, submit.policy_decision.as_deref())? {
        Some(policy_decision) if policy_decision.target.is_none_or(|target| target.id != id) => Err(stale()),
        Some(policy_decision) if !policy_decision.allowed => {
            let flags = format!("--capability {name} --node {id}");
            Err(denied(
                policy_decision,
                &format!("invoke {name} on node {id}"),
                &flags,
            ))
        }
        _ => Ok(()),
    }
}

/// If a policy is in force, rejects a run unless an up-to-date decision allows it.
pub(crate) fn check_run(txn: &Txn<'_>, start: &StartRun) -> Result<(), Reject> {
    match current(txn, start.policy_decision.as_deref())? {
        Some(policy_decision) if !policy_decision.allowed => {
            let mut flags = format!("--tool {}", start.tool);
            flags.extend(
                policy_decision
                    .target
                    .map(|target| format!(" --node {}", target.id)),
            );
            Err(denied(
                policy_decision,
                &format!("run {} on any worker that fits", start.tool),
                &flags,
            ))
        }
        _ => Ok(()),
    }
}

/// If a policy is in force, rejects a command that sets an existing rollout or schedule in motion, unless an up-to-date
/// decision allows that work to the caller. The work itself runs as its owner, whom the policy may allow more.
pub(crate) fn check_continuation(
    txn: &Txn<'_>,
    policy_decision: Option<&PolicyDecision>,
    request: std::fmt::Arguments<'_>,
) -> Result<(), Reject> {
    if !crate::cluster::has(txn, crate::Feature::CallerRights) {
        return Ok(());
    }
    match current(txn, policy_decision)?.filter(|it| !it.allowed) {
        None => Ok(()),
        Some(denial) => {
            let node = denial.target.unwrap_or_default().id;
            let flags = format!("--capability NAME --node {node}");
            Err(denied(denial, &format!("{request} on node {node}"), &flags))
        }
    }
}

/// Lets only admins rename devices while a policy is in force, because renaming could bypass name-based rules.
pub(crate) fn check_rename(txn: &Txn<'_>) -> Result<(), Reject> {
    if head(txn).in_force && !txn.may(crate::rights::TRUSTED_LABELS) {
        return Err(Reject::new(Code::RenameNeedsAdmin, []));
    }
    Ok(())
}

/// The journal details of an accepted dispatch or run. They name the token, which a policy dry run needs to know.
pub(crate) fn audit(txn: &Txn<'_>, policy_decision: Option<&PolicyDecision>) -> [(&'static str, String); 4] {
    let by_token =
        matches!(txn.actor, Actor::Operator { fingerprint, .. } if access::is_token_key(*fingerprint));
    let principal = by_token.then(|| Principal::of(txn, txn.actor)).flatten();
    let (role, token) = principal
        .map(|by| (by.role().as_str().to_owned(), by.token))
        .unwrap_or_default();
    let (version, rule) = policy_decision
        .map(|policy_decision| {
            (
                policy_decision.version.to_string(),
                policy_decision.reason.clone(),
            )
        })
        .unwrap_or_default();
    [
        ("token", token),
        ("role", role),
        ("policy", version),
        ("rule", rule),
    ]
}

/// The key of a permit. It hashes every input of the decision, so the permit stops matching when any input changes.
fn permit_key(version: u64, principal: &Principal, tool: &str, worker: Target) -> Digest {
    let permit = Permit {
        version,
        principal: principal.clone(),
        tool: tool.to_owned(),
        workers: vec![worker],
    };
    Digest::of(&permit.encode_to_vec())
}

/// Whether a run needs no permit for this worker, or has one.
pub(crate) fn may_place(r: &dyn Read, run: &Run, worker_id: Id) -> bool {
    run.principal.as_ref().is_none_or(|principal| {
        let key = |worker| permit_key(head(r).version, principal, &run.tool, worker);
        target_of(r, worker_id).is_some_and(|worker| POLICY_PERMITS.has(r, key(worker)))
    })
}

/// Stores permits for the current policy version, and assigns queued runs to the permitted workers.
pub(crate) fn add_permits(txn: &mut Txn<'_>, principal: &Principal, tool: &str, workers: &[Target]) {
    let mut head = head(txn);
    let mut added = Vec::new();
    for worker in workers {
        let key = permit_key(head.version, principal, tool, *worker);
        if POLICY_PERMITS.has(txn, key) {
            continue;
        }
        if head.permits < limits::PERMITS {
            head.permits += 1;
        } else if let Some(evicted) =
            permit_after(txn, Some(&key.to_bytes())).or_else(|| permit_after(txn, None))
        {
            // Evict the next key, which is a random choice since keys are hashes. The leader re-adds it if needed.
            txn.delete(&POLICY_PERMITS, evicted);
        }
        txn.mark(&POLICY_PERMITS, key);
        added.push(worker.id.to_string());
    }
    if !added.is_empty() {
        txn.put(&POLICY_HEAD, (), &head);
        let detail = [
            ("principal", principal.to_string()),
            ("tool", tool.to_owned()),
            ("workers", added.join(" ")),
        ];
        txn.emit("policy.permitted", head.version, detail);
    }
    for worker in workers {
        runs::fill(txn, worker.id);
    }
}

fn permit_after(r: &dyn Read, after: Option<&[u8]>) -> Option<Digest> {
    let mut found = None;
    POLICY_PERMITS.visit(r, (), after, &mut |key, _| {
        found = key.try_into().ok().map(Digest::from_bytes);
        ControlFlow::Break(())
    });
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::read::MemRead;

    #[test]
    fn stored_policy_versions_and_permits_stay_within_their_limits() {
        let state = MemRead::new();
        let mut txn = Txn::new(&state, 1, 1, &Actor::System, Id::ZERO);
        let nearly_full = Head {
            permits: limits::PERMITS - 3,
            ..Head::default()
        };
        txn.put(&POLICY_HEAD, (), &nearly_full);
        let (principal, worker) = (Principal::default(), Target::default());
        for version in 1..=limits::POLICY_VERSIONS + 2 {
            replace(&mut txn, &version.to_string(), None, "").unwrap();
            add_permits(&mut txn, &principal, "lint", &[worker]);
            assert!(POLICY_PERMITS.has(&txn, permit_key(version, &principal, "lint", worker)));
        }
        assert_eq!(POLICY_PERMITS.suffixes(&txn, (), usize::MAX).len(), 3);
        assert_eq!(crate::policy::history(&txn)[0].version, 3);
    }
}
