//! Maps each journal action to its retention [`Class`].
//!
//! Invariant: once a release has written an action, its class never changes. Trimming and hash verification both depend
//! on the class, so replicas that disagreed about it would diverge.

use crate::extras::EXTRAS;

/// A group of rows that is counted, chained and trimmed separately, so a busy class cannot evict another's rows.
///
/// Rows of every class except [`Class::Routine`] are audit rows. The numbers are keys in the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Class {
    /// Changes to access, policy, secrets, certificates and membership. These rows have an age limit but no count
    /// limit.
    Audit = 0,
    /// Jobs, runs, model calls and node status changes.
    Routine = 1,
    /// Automatic renewals of certificates.
    Renewal = 2,
    /// Uses of secrets by runs.
    SecretUse = 3,
    /// The creation, activation, use and expiry of grants.
    Grant = 4,
    /// Requests that were refused.
    Denial = 5,
    /// The batches and jobs of rollouts.
    Rollout = 6,
    /// The starts and ends of byte streams.
    Stream = 7,
}

named!(Class);

impl Class {
    /// The retention class of a journal action. It defaults to `Audit`, so that unlisted rows are not deleted early.
    #[must_use]
    pub fn of(action: &str) -> Class {
        Class::by_rule(action).unwrap_or(Class::Audit)
    }

    /// The class that a rule gives an action; `None` when its domain has no rule.
    #[must_use]
    pub fn by_rule(action: &str) -> Option<Class> {
        Some(match action.split_once('.')? {
            ("access", "denied")
            | ("egress", "refused")
            | ("pairing", "attempt" | "proof_failed")
            | ("worker", "attestation_refused") => Class::Denial,
            ("identity", "certificate_renewed" | "certificate_in_use") | ("ca", "acknowledged") => {
                Class::Renewal
            }
            (
                "rollout",
                "advanced" | "job" | "pruned" | "released" | "reported" | "result_late" | "selected"
                | "targets",
            ) => Class::Rollout,
            ("stream", _) => Class::Stream,
            ("secret", "used") => Class::SecretUse,
            ("grant", "created" | "activated" | "used" | "expired") => Class::Grant,
            ("lease", "revoked")
            | ("node", "cordoned" | "uncordoned" | "labelled" | "joined_team" | "left_team") => Class::Audit,
            ("dispatch" | "lease" | "node" | "run", _)
            | ("egress", "proxy_attested")
            | ("journal", "trimmed")
            | ("policy", "permitted")
            | ("worker", "attested" | "challenged" | "cleaned" | "drained" | "failed" | "lifecycle")
            | ("worker", "lost" | "rechecked" | "registered" | "statement_expired") => Class::Routine,
            ("access" | "approval" | "backup" | "ca" | "cluster" | "egress" | "fleet", _)
            | ("grant" | "identity" | "journal" | "pairing" | "policy", _)
            | ("rollout" | "secret" | "vault" | "worker", _) => Class::Audit,
            (noun, verb) => return EXTRAS.iter().find_map(|extra| (extra.class)(noun, verb)),
        })
    }
}
