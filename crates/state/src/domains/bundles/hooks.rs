//! The error codes, journal actions and hooks that the catalog of bundles registers with the core.

use crate::extras::Extra;
use crate::journal::Class;
use crate::journal::audience::operators;
use crate::reject::refusals;

pub(crate) const EXTRA: Extra = Extra {
    refusals: REFUSALS,
    audiences: &[
        operators("bundle.owner_changed", &[]),
        operators("bundle.pushed", &[]),
        operators("bundle.removed", &[]),
        operators("bundle.signed", &[]),
    ],
    class: |noun, _| (noun == "bundle").then_some(Class::Audit),
    unjournaled: &[],
    invariants: super::invariants::check,
    on_restore: super::rules::on_restore,
    on_time_reset: |txn, fix| txn.change_all(&crate::tables::BUNDLES, |it| fix.fields([&mut it.pushed_at])),
    on_rollout_end: |_, _| {},
    on_operator_removed: super::rules::on_operator_removed,
};

refusals! {
    2560 NoSuchBundle NotFound:
        "the cluster has no bundle {0}",
        "list the versions with `palyra bundle ls`, or add one with `palyra bundle push FILE`";
    2561 BundleDiffers Conflict:
        "{0} was pushed by {1} with other content, and a version never changes",
        "raise the version in bundle.toml, and pack it again: `palyra bundle pack DIR --key KEY`";
    2562 BundleNotYours Denied:
        "only {1} may push or remove versions of the bundle {0}",
        "choose another name, or have it handed over with `palyra bundle push FILE --owner {2}`";
    2563 BundleInUse Precondition:
        "the open rollout {1} installs {0}",
        "wait until it has finished, or run `palyra rollout cancel {1}`";
    2564 TooManyVersions Exhausted:
        "the bundle {0} has {1} versions, which is the limit",
        "list them with `palyra bundle ls {0}`, and remove an old one with `palyra bundle rm {0}@VERSION`";
    2565 BundleLosesSigner Conflict:
        "{0} has a signature by {1} in the cluster, which the new head lacks",
        "run `palyra bundle push FILE`, which combines the signatures";
    2566 AgentBundleForAdmins Denied:
        "only admins may push or remove versions of the bundle palyra-agent, and it has no owner",
        "ask an admin to run the command without --owner";
}
