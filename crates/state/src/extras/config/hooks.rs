//! The error codes, journal actions and invariants that configuration sets register with the core.

use crate::extras::Extra;
use crate::ids::Digest;
use crate::invariants::Findings;
use crate::journal::Class;
use crate::journal::audience::operators;
use crate::read::Read;
use crate::reject::refusals;
use crate::{Feature, cluster, nodes, ownership};

pub(crate) const EXTRA: Extra = Extra {
    refusals: REFUSALS,
    audiences: &[operators("config.applied", &[])],
    class: |noun, _| (noun == "config").then_some(Class::Audit),
    unjournaled: &[],
    invariants,
    // The objects survive a restore, and so do their records.
    on_restore: |_, _| {},
    on_time_reset: |_, _| {},
    on_rollout_end: |_, _| {},
    // A set belongs to the cluster. Each object follows the rules of its own domain when its creator leaves.
    on_operator_removed: |_, _| {},
};

fn invariants(r: &dyn Read, findings: &mut Findings) {
    let all = ownership::all_owned(r);
    let count = all.len() as u64;
    findings.equal(
        "the objects of sets are counted",
        "rows",
        ownership::total(r),
        count,
    );
    findings.expect(
        "the objects of sets are bounded, and exist only from feature level 5",
        count == 0 || (count <= ownership::OWNED_MAX && cluster::has(r, Feature::ConfigurationSets)),
        || format!("{count} objects"),
    );
    for owned in all {
        let exists = match owned.label() {
            Some((device_id, label)) => nodes::operator_labels(r, device_id).contains_key(label),
            None => super::version(r, owned.kind(), &owned.name) != Digest::ZERO,
        };
        findings.expect("a set owns only objects that exist", exists, || {
            crate::invariants::describe(&owned)
        });
    }
}

refusals! {
    2800 BadSetName Invalid:
        "{0} cannot be the name of a configuration set",
        "use lower-case letters, digits, `.`, `_` and `-`, 63 at most";
    2801 ObjectOwned Conflict:
        "{0} was created by the configuration set {1}",
        "apply it with --set {1}, or add --adopt to take it out of that set";
    2802 ConfigNodeMissing NotFound:
        "{0}",
        "check the node with `palyra node ls`, or add --skip-missing-nodes to apply the other objects";
    2803 PlanOutdated Conflict:
        "{0} changed after the plan was made, so nothing was written",
        "run the command again, and review the new plan";
    2804 PlanTooLarge Exhausted:
        "the configuration has {0} {1}, and one request takes at most {2}",
        "apply a part of the files first, without --prune, or split them into several sets";
    2805 ObjectTwice Invalid:
        "{0} is given twice",
        "merge the two, or rename one";
    2806 PruneNotReviewed Precondition:
        "the plan removes objects ({0}), and the request does not confirm it",
        "send the request with `dry_run` first, and then again with its `digest` as `expected_digest`";
    2807 KeyCannotChange Precondition:
        "enrolment key {0} cannot take this value of `{1}`: {2}",
        "keep the value that `palyra export` shows, or rename the key, which creates one with a new secret";
    2808 NoSuchSet NotFound:
        "there is no configuration set {0}; the cluster has {1}",
        "check the name; a set exists while an object that it created exists";
}
