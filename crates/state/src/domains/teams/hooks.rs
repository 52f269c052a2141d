//! The error codes, journal actions and invariants of teams.

use super::{Teams, all, devices, of_device, reaches, unknown};
use crate::access::{self, Role};
use crate::extras::Extra;
use crate::invariants::Findings;
use crate::journal::Class;
use crate::journal::audience::operators;
use crate::read::Read;
use crate::reject::refusals;
use crate::rollouts::{self, TargetState};
use crate::tables::{BANS, DEVICE_TEAMS, DEVICES};

pub(crate) const EXTRA: Extra = Extra {
    refusals: REFUSALS,
    audiences: &[
        operators("access.restricted", &[]),
        operators("bundle.teams_changed", &[]),
        operators("node.joined_team", &[]),
        operators("node.left_team", &[]),
        operators("team.created", &[]),
    ],
    class: |noun, _| (noun == "team").then_some(Class::Audit),
    unjournaled: &[],
    invariants,
    on_restore: |_, _| {},
    on_time_reset: |txn, fix| {
        txn.change_all(&crate::tables::TEAMS, |team| fix.fields([&mut team.created_at]))
    },
    on_rollout_end: |_, _| {},
    on_operator_removed: |_, _| {},
};

refusals! {
    3100 NotForTeams Denied:
        "{0} is limited to teams ({1}), and this concerns the whole cluster",
        "ask an admin, or an operator without a limit, to do it";
    3101 WorkOnly Denied:
        "{0} may run work, but may not enrol, revoke or remove machines",
        "ask another operator to do it";
    3102 NoSuchTeam NotFound:
        "there is no team {0}",
        "list the teams with `palyra team ls`";
    3103 BadTeamName Invalid:
        "{0} is not a valid name for a team",
        "use up to 63 letters, digits, '.', '_' and '-'";
    3104 AdminRestricted Invalid:
        "an admin cannot be limited to teams or to work",
        "choose the role operator or viewer";
    3105 NameOutsideTeams Conflict:
        "the name {0} is in use",
        "choose another, such as one that starts with the name of your team";
    3106 TeamNeeded Invalid:
        "{0} needs a team, and you have several",
        "add --team with one of {1}";
    3107 TeamsFixed Conflict:
        "the deployment {0} is for {1}, which cannot change",
        "choose another name, or run `palyra deployment rm {0}` first";
    3108 TooManyTeams Exhausted:
        "the cluster has {0} teams, which is the limit",
        "use one of those in `palyra team ls`";
}

fn invariants(r: &dyn Read, findings: &mut Findings) {
    let members = DEVICE_TEAMS.ids(r, (), None, usize::MAX);
    let of_team = |team: super::Team| {
        let all = devices(r, &team.name).into_iter();
        all.filter(move |id| of_device(r, *id) == team.name)
    };
    let mut indexed = Vec::from_iter(all(r).into_iter().flat_map(of_team));
    indexed.retain(|id| DEVICES.has(r, *id) || BANS.has(r, *id));
    indexed.sort();
    findings.equal("a device is indexed by its team", "the index", indexed, members);
    for operator in access::operators(r) {
        let restriction = operator.restriction.as_ref();
        let teams: Option<&Teams> = restriction.and_then(|restriction| restriction.teams.as_ref());
        let is_valid =
            operator.restriction.is_none() || (operator.role() < Role::Admin && unknown(r, teams).is_empty());
        findings.expect("an admin is never limited", is_valid, || {
            crate::invariants::describe(&operator)
        });
    }
    for rollout in rollouts::open(r).iter().filter(|rollout| rollout.teams.is_some()) {
        let is_outside = |target: &rollouts::Target| {
            let job = target.dispatch_id.and_then(|id| crate::dispatch::dispatch(r, id));
            target.state() == TargetState::Running
                && job.is_some_and(|job| job.cancel.is_none())
                && !reaches(r, rollout.teams.as_ref(), target.device_id)
        };
        let is_within = !rollouts::targets(r, rollout.id, None, usize::MAX)
            .iter()
            .any(is_outside);
        findings.expect("a rollout runs only within its teams", is_within, || {
            rollout.name.clone()
        });
    }
}
