//! Refusals about rollouts.

use super::refusals;

refusals! {
    2000 NoSuchRollout NotFound:
        "there is no rollout {0}",
        "run `palyra rollout ls`";
    2001 BadRollout Invalid:
        "the rollout is invalid: {0}",
        "see `palyra rollout start --help`";
    2002 RolloutNameInUse Conflict:
        "an unfinished rollout is named {0}",
        "choose another name, or cancel that rollout: `palyra rollout cancel {0}`";
    2003 TooManyRollouts Exhausted:
        "the unfinished rollouts of {0} have reached the limit of {1} {2}",
        "wait until some finish, or cancel them: `palyra rollout ls --state open`";
    2004 RolloutState Precondition:
        "rollout {0} cannot be {2} in the state {1}",
        "run `palyra rollout get {0}`";
    2005 RolloutForeign Denied:
        "rollout {0} acts with the rights of {1}",
        "ask its owner or an admin";
    2006 NothingToRetry Precondition:
        "rollout {0} has no failed, unknown or skipped targets",
        "run `palyra rollout get {0}`";
    2007 RetryWouldRepeat Precondition:
        "rollout {0} cannot retry any of its {1} unsuccessful targets: {2} is a `once` capability that may have run \
         there, a newer change has reached the node, or the device was revoked or replaced",
        "check the nodes in `palyra rollout results {0}`, then run `palyra rollout start {2} --node NAME`";
    2070 OwnRollout Denied:
        "{0} started rollout {1}, so another operator must allow it",
        "ask another operator to run `palyra approval decide {2} --allow`";
    2071 RetryNeedsApproval Precondition:
        "rollout {0} cannot be retried: {1}",
        "see `palyra rollout results {0}`, and start a new rollout: `palyra rollout start {2} --node NAME`";
}
