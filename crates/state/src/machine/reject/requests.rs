//! Refusals about request ids, callers, approvals and grants.

use super::refusals;

refusals! {
    901 RequestTooOld Expired:
        "the request id {0} is older than what is remembered",
        "check whether the request was applied before you send it again with a new id",
        displayed "the request id {0} is too old to be deduplicated";
    902 RequestAhead Invalid:
        "the request id {0} is more than a day ahead of the cluster's clock",
        "set the machine's clock and send it again under a new id";
    903 RequestReused Conflict:
        "the request id {0} was used for {1}",
        "send this request with a new id";
    904 NotAllowed Denied:
        "{0} may not ask for {1}",
        "use a credential that is allowed to; `palyra context show` shows the one in use";
    905 ReplicaUnknown Denied:
        "replica {0} is no member",
        "run `palyra cluster status`",
        displayed "replica {0} is not a member of the cluster";
    906 FieldInvalid Invalid:
        "{0} is refused: {1}",
        "correct the request";
    907 TooMany Invalid:
        "{0} has {1} entries; the limit is {2}",
        "send fewer in one request";
    910 NoSuchApproval NotFound:
        "there is no approval {0}",
        "run `palyra approval ls --state all`";
    911 ApprovalDecided Conflict:
        "approval {0} is {1}",
        "run `palyra approval show {0}`";
    912 ApprovalExpired Expired:
        "approval {0} expired at {1@}",
        "ask again: `palyra grant create --run new --tool <tool>`";
    913 FourEyes Denied:
        "{0} asked for approval {1}, and nobody allows what they asked for",
        "ask another operator to decide it: `palyra approval decide {1} --allow`",
        displayed "{0} requested approval {1}, so another operator must allow it";
    914 ApprovalOfPairing Invalid:
        "approval {0} is of a pairing request, which its own commands decide",
        "run `palyra pairing approve {0}` or `palyra pairing reject {0} --reason WHY`",
        displayed "approval {0} is for a pairing request, which needs the pairing commands";
    915 DecisionTtl Invalid:
        "a decision for {0} ms is over the limit of {1}",
        "choose a shorter `--ttl`; `palyra approval policy show` has the limit",
        displayed "a decision for {0~} is over the limit of {1~}";
    916 TooManyApprovals Exhausted:
        "{0} approvals {1} already",
        "decide some: `palyra approval ls`";
    917 TooManyGrants Exhausted:
        "{0} has {1} {2} already",
        "use or revoke some: `palyra grant ls`, `palyra grant revoke <id> --reason WHY`";
    918 NoSuchGrant NotFound:
        "there is no grant {0}",
        "run `palyra grant ls`";
    919 NoGrant Precondition:
        "there is no grant for run {0}",
        "ask for one: `palyra grant create --run {0} --tool <tool>`";
    920 GrantPending Precondition:
        "grant {0} waits for approval {1}",
        "ask an operator to decide it: `palyra approval decide {1} --allow`";
    921 GrantDenied Denied:
        "grant {0} was denied by {1}: {2}",
        "run `palyra grant show {0}`; you can request a new grant";
    922 GrantExpired Expired:
        "grant {0} expired at {1@}",
        "ask for another: `palyra grant create --run new --tool <tool>`";
    923 GrantUsed Conflict:
        "grant {0} was used already, for run {1}",
        "see it with `palyra run get {1}`; another run needs another grant";
    924 GrantRevoked Denied:
        "grant {0} was revoked by {1}: {2}",
        "run `palyra grant show {0}`; you can request a new grant";
    925 GrantTool Denied:
        "grant {0} is for tool {1}, not {2}",
        "start the run with that tool, or ask for a grant for {2}";
    926 GrantForeign Denied:
        "grant {0} was given to {1}, not to {2}",
        "let {1} start the run, or ask for a grant of your own";
    927 RunHasGrant Conflict:
        "run {0} has grant {1} already, which is {2}",
        "run `palyra grant show {1}`, or ask for a new run: `palyra grant create --run new --tool <tool>`";
    928 GrantTtl Invalid:
        "a grant for {0} ms is over the limit of {1}",
        "choose a shorter `--ttl`",
        displayed "a grant for {0~} is over the limit of {1~}";
    929 DecisionVoid Denied:
        "grant {0} rests on a decision of {1}, who may not decide any more",
        "ask for another: `palyra grant create --run new --tool <tool>`",
        displayed "grant {0} was allowed by {1}, who has since lost the right to approve";
    930 GrantMismatch Denied:
        "grant {0} was approved for a different run; these differ: {1}",
        "use the options that `palyra approval describe {2}` shows, or leave out `--grant` to ask again";
    931 GrantUnbound Denied:
        "the approval policy forbids grants for any parameters and any network",
        "use `palyra run start --tool {0}` without `--grant`, from a current version of `palyra`";
    932 GrantOfTask Denied:
        "grant {0} belongs to task {1}, and only that task can use it",
        "follow the task with `palyra task tape {1}`, or ask for a grant of your own";
    933 ApprovalsFull Exhausted:
        "the large runs of {0} that wait for approval would exceed {1} MiB",
        "decide or withdraw some of `palyra approval ls`, or pass large data with `--input`";
    934 TokenCannotApprove Denied:
        "the token or session {0} may not decide approvals or change the approval policy",
        "have a person decide, with a certificate or with a token made without `--no-approve`";
}
