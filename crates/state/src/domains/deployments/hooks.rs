//! The error codes, journal actions, hooks and invariants of deployments.

use super::{all, limits, revision, revisions};
use crate::extras::Extra;
use crate::invariants::Findings;
use crate::journal::Class;
use crate::journal::audience::operators;
use crate::read::Read;
use crate::reject::refusals;
use crate::rollouts::{self, State};

pub(crate) const EXTRA: Extra = Extra {
    refusals: REFUSALS,
    audiences: &[
        operators("deployment.node_queued", &[]),
        operators("deployment.node_recovered", &[]),
        operators("deployment.node_stuck", &[]),
        operators("deployment.paused", &[]),
        operators("deployment.removed", &[]),
        operators("deployment.resumed", &[]),
        operators("deployment.retried", &[]),
        operators("deployment.revised", &["selector"]),
        operators("node.bundle_failing", &[]),
        operators("node.bundle_recovered", &[]),
        operators("node.bundle_stopped", &[]),
        operators("rollout.completed", &[]),
        operators("rollout.stuck", &[]),
    ],
    class: |noun, verb| match noun {
        "deployment" if verb.starts_with("node_") => Some(Class::Routine),
        "deployment" => Some(Class::Audit),
        _ => None,
    },
    unjournaled: &[],
    invariants,
    on_restore: super::rules::on_restore,
    on_time_reset: |txn, fix| {
        txn.change_all(&crate::tables::REVISIONS, |revision| {
            fix.fields([&mut revision.created_at, &mut revision.completed_at])
        });
    },
    on_rollout_end: |_, _| {},
    on_operator_removed: |_, _| {},
};

refusals! {
    2920 NoSuchDeployment NotFound:
        "there is no deployment {0}",
        "list the deployments with `palyra deployment ls`";
    2921 DeploymentChanged Conflict:
        "the deployment {0} was changed meanwhile, and its latest revision is {1}",
        "run `palyra deployment history {0}`, and then repeat the command";
    2922 DeploymentOfOtherBundle Conflict:
        "the deployment {0} is for the bundle {1}, which cannot change",
        "choose another name, or run `palyra deployment rm {0}` first";
    2923 TooManyDeployments Exhausted:
        "{0} has {1} deployments, or as many superseded revisions with running jobs, which is the limit",
        "wait for those jobs, or remove a deployment with `palyra deployment rm NAME`";
    2924 DeploymentForeign Denied:
        "the latest revision of {0} runs with the rights of {1}, so only they or an admin can continue it; a later \
         token of the same name cannot",
        "ask one of them, or make a revision of your own with `palyra deployment set {0}` or `palyra deployment \
         rollback {0}`";
    2925 DeploymentHalted Precondition:
        "the deployment {0} is {1}",
        "run `palyra deployment resume {0}`";
    2926 RolloutOfDeployment Precondition:
        "the rollout {0} belongs to the deployment {1}",
        "run `palyra deployment resume {1}` or `palyra deployment retry {1}`";
    2927 LabelGuardsSecret Denied:
        "the label {0} gives a machine the secret {1}, so only an admin may give it to a machine",
        "ask an admin to run the command";
    2928 SecretsShareMachines Conflict:
        "a machine could match both this secret and {0}, which is also the credential {1} of the bundle {2}",
        "give both secrets the same label with different values, or replace the value with `palyra secret set {0}`";
    2929 BundleDeployed Precondition:
        "the deployment {1} needs {0}",
        "deploy another version first, or run `palyra deployment rm {1}`";
    2932 NameGuardsSecret Denied:
        "only an admin may rename a machine while a service has a secret, such as {0}",
        "ask an admin to run the command";
}

fn invariants(r: &dyn Read, findings: &mut Findings) {
    let mut expected = Vec::new();
    for deployment in all(r) {
        let name = || crate::invariants::describe(&deployment);
        let open = deployment.rollouts(r);
        let is_stored = |number| number == 0 || revision(r, &deployment.name, number).is_some();
        let is_bounded = revisions(r, &deployment.name).len() <= limits::REVISIONS as usize + 1;
        let has_revisions = is_stored(deployment.latest) && is_stored(deployment.completed) && is_bounded;
        findings.expect("a deployment keeps its revisions", has_revisions, name);
        let is_held = deployment.paused.is_empty() || open.iter().all(|rollout| !rollout.reason.is_empty());
        findings.expect("a paused deployment starts nothing", is_held, name);
        expected.extend(open.iter().map(|rollout| rollout.id));
    }
    let open = rollouts::open(r).into_iter();
    let open = open.filter(|rollout| rollout.standing.is_some() && rollout.state() < State::Stopping);
    let mut found = Vec::from_iter(open.map(|rollout| rollout.id));
    found.sort();
    expected.sort();
    findings.equal("only two revisions start targets", "rollouts", found, expected);
}
