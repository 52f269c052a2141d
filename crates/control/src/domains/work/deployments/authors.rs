//! Judges the author of a revision by its effect: on the machines that it selects, and on those that it leaves.
//!
//! A revision keeps the values that its author leaves out, and installs them with that author's rights. So a change
//! must not be accepted from somebody whom the access policy denies ([`denial`]). If one was, before the policy or
//! before a machine joined, the next author must state it again ([`check_inherited`]).

use std::collections::BTreeSet;

use palyra_proto::deployment::v1::StatedParts;
use palyra_state::bundles::Content;
use palyra_state::deployments::{self, Revision, Spec};
use palyra_state::policy::Principal;
use palyra_state::rollouts::{self, Rollout, TargetState};
use palyra_state::{Code, Id, Read, Reject, nodes};

use crate::components::evaluator::Evaluator;
use crate::domains::work::rollouts::preview::rollout_of;
use crate::domains::work::rollouts::rights::{self, Ruling};
use crate::domains::work::rollouts::selection::{fleet, selected};

/// A spec with the principal whose rights it uses.
struct Authored<'a> {
    view: &'a dyn Read,
    evaluator: &'a Evaluator,
    /// The rollout that the spec has or would get.
    rollout: Rollout,
    machines: Vec<Id>,
}

impl<'a> Authored<'a> {
    fn new(view: &'a dyn Read, evaluator: &'a Evaluator, spec: &Spec, owner: Principal) -> Authored<'a> {
        let start = spec.start(&Content::default());
        let machines = Vec::from_iter(selected(view, &start.selection).map(|(id, _)| id));
        Authored {
            view,
            evaluator,
            rollout: rollout_of(&start, owner, machines.len()),
            machines,
        }
    }

    fn of_revision(view: &'a dyn Read, evaluator: &'a Evaluator, revision: &Revision) -> Authored<'a> {
        Authored::new(view, evaluator, &revision.spec, owner_of(view, revision))
    }

    fn ruling(&self, machine: Id) -> Option<Ruling> {
        rights::decide(
            self.view,
            self.evaluator,
            &self.rollout,
            &self.rollout.owner,
            machine,
        )
    }

    fn is_allowed_on(&self, machine: Id) -> bool {
        self.ruling(machine).is_some_and(|(_, decision)| decision.allowed)
    }

    fn denial_on(&self, machine: Id) -> Option<Ruling> {
        self.ruling(machine).filter(|(_, decision)| !decision.allowed)
    }
}

/// The author of a revision, or the operator to whom an admin has transferred it.
pub(super) fn owner_of(view: &dyn Read, revision: &Revision) -> Principal {
    let rollout = rollouts::rollout(view, revision.rollout_id);
    rollout.map_or_else(|| revision.author.clone(), |rollout| rollout.owner)
}

/// The spec of which a resume would make the caller the author, because the latest revision was stopped.
pub(crate) fn stopped_spec(view: &dyn Read, name: &str) -> Option<Spec> {
    let deployment =
        deployments::deployment(view, name).filter(|deployment| deployment.active(view).is_none())?;
    Some(deployments::revision(view, name, deployment.latest)?.spec)
}

/// Finds a reason to refuse a revision by this author: the policy denies them on every machine, or on one where it
/// allows the author of the revision that they replace. That revision's rollout need not be open.
pub(crate) fn denial(
    view: &dyn Read,
    evaluator: &Evaluator,
    name: &str,
    spec: &Spec,
    author: &Principal,
) -> Option<Ruling> {
    let new = Authored::new(view, evaluator, spec, author.clone());
    let deployment = deployments::deployment(view, name).unwrap_or_default();
    let replaced = BTreeSet::from([deployment.latest, deployment.completed]).into_iter();
    for revision in replaced.filter_map(|number| deployments::revision(view, name, number)) {
        if owner_of(view, &revision) == *author {
            continue;
        }
        let old = Authored::of_revision(view, evaluator, &revision);
        let mut affected = old.machines.iter().chain(&new.machines).copied();
        let denial =
            affected.find_map(|machine| new.denial_on(machine).filter(|_| old.is_allowed_on(machine)));
        if denial.is_some() {
            return denial;
        }
    }
    // If the revision selects no machine yet, any machine of the fleet may become one.
    let candidates = match new.machines.is_empty() {
        true => fleet(view, None).collect(),
        false => new.machines.clone(),
    };
    if candidates.iter().any(|machine| new.is_allowed_on(*machine)) {
        return None;
    }
    new.denial_on(*candidates.first()?)
}

/// Refuses a revision that would bring a machine a value which its author has not `stated`, and which comes from
/// somebody whom the policy denies on that machine.
pub(super) fn check_inherited(
    view: &dyn Read,
    evaluator: &Evaluator,
    (name, spec): (&str, &Spec),
    author: &Principal,
    stated: &StatedParts,
) -> Result<(), Reject> {
    if !evaluator.in_force() || stated.all {
        return Ok(());
    }
    let revisions = deployments::revisions(view, name);
    let Some(latest) = revisions.last() else {
        return Ok(());
    };
    if owner_of(view, latest) == *author {
        return Ok(());
    }
    let new = Authored::new(view, evaluator, spec, author.clone());
    let history = Vec::from_iter(
        revisions
            .iter()
            .map(|old| (old, Authored::of_revision(view, evaluator, old))),
    );
    for &machine in &new.machines {
        let is_trusted = |(old, authored): &(&Revision, Authored<'_>)| {
            let target = rollouts::target(view, old.rollout_id, machine);
            authored.is_allowed_on(machine)
                || target.is_some_and(|target| target.state() == TargetState::Succeeded)
        };
        let trusted = history
            .iter()
            .rfind(|entry| is_trusted(entry))
            .map(|(old, _)| &old.spec);
        let inherited = inherited_parts(
            view,
            machine,
            [trusted.unwrap_or(&Spec::default()), &latest.spec, spec],
            stated,
        );
        if !inherited.is_empty()
            && let Some((node, decision)) = new.ruling(machine)
            && decision.allowed
        {
            let parts = inherited.join(", ");
            let from = owner_of(view, latest);
            return Err(Reject::new(
                Code::DeniedChangeInherited,
                [&parts, &from, &node.name, &name],
            ));
        }
    }
    Ok(())
}

/// Describes what a machine would get with `new`, has not been stated, and has changed from `trusted` to `latest`.
fn inherited_parts(
    view: &dyn Read,
    machine: Id,
    [trusted, latest, new]: [&Spec; 3],
    stated: &StatedParts,
) -> Vec<String> {
    let mut parts = Vec::new();
    if trusted == latest {
        return parts;
    }
    if trusted.version != latest.version && new.version == latest.version && !stated.version {
        parts.push(format!("the version {}", new.version));
    }
    let labels = nodes::operator_labels(view, machine);
    let [trusted, latest, new] = [trusted, latest, new].map(|spec| spec.settings_of(machine, &labels));
    for key in BTreeSet::from_iter(trusted.keys().chain(latest.keys())) {
        let value = latest.get(key);
        if trusted.get(key) != value && new.get(key) == value && !stated.settings.contains(key) {
            parts.push(match value {
                Some(value) => format!("the setting {key}={value}"),
                None => format!("the removal of the setting {key}"),
            });
        }
    }
    parts
}
