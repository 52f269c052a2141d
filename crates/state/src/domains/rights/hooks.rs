//! The error codes, journal actions and hooks of named rights, transfers, expiry and pipelines.

use crate::extras::Extra;
use crate::journal::audience::operators;
use crate::reject::refusals;
use crate::tables::{ID_TOKENS_OF, ORIGINS};

pub(crate) const EXTRA: Extra = Extra {
    refusals: REFUSALS,
    audiences: &[
        operators("access.pipeline_signed_in", &["source"]),
        operators("access.terms_changed", &[]),
        operators("access.transferred", &[]),
    ],
    class: |_, _| None,
    unjournaled: &["access.record_use"],
    invariants: crate::access::check_expiry_index,
    on_restore: |_, _| {},
    on_time_reset: |txn, fix| {
        txn.change_all(&ORIGINS, |origin| {
            fix.fields([&mut origin.continued_at, &mut origin.handed_at]);
        });
        txn.change_all(&ID_TOKENS_OF, |expires_at| *expires_at = fix.expiry(*expires_at));
    },
    on_rollout_end: |_, _| {},
    on_operator_removed: |_, _| {},
};

refusals! {
    3200 RightMissing Denied:
        "{0} lacks the right {1}, and may only: {2}",
        "use a credential that has {1}; `palyra can-i --list` shows the rights of this one";
    3201 OperatorExpired Denied:
        "the access of operator {0} expired at {1@}",
        "ask an admin for a new credential";
    3202 TransferRefused Precondition:
        "the {0} cannot be transferred to {1}: {2}",
        "choose another owner, such as one from `palyra operator add automation --role admin --service`";
    3203 IdTokenUsed Denied:
        "this ID token was already exchanged",
        "sign in once in each job, and keep the token that it returns; to get a new ID token, run the job again";
    3204 PipelineRefused Denied:
        "the ID token does not sign in as {0}: {1}",
        "compare the job with the issuer and claims in `palyra operator describe {0}`";
    3205 TooManySignIns Exhausted:
        "the pipeline {0} has signed in with {1} ID tokens that are still valid, which is the limit",
        "wait until some of them expire, or use several operators";
    3206 SecretTakenByLabel Denied:
        "this would take the secret {0} from the machine {1}, which needs the same right as giving it",
        "ask an admin to run the command";
    3207 DeploymentLeftByLabel Denied:
        "this would take the machine {1} out of the deployment {0}, which you may not change",
        "ask an admin, or the owner of that deployment, to run the command";
    3208 DeniedChangeInherited Denied:
        "this revision would inherit {0} from {1}, whom the access policy denies on {2}",
        "read `palyra deployment history {3}`, and then give each of these values yourself, or roll back";
}
