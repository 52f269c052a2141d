//! The retention [`Class`] of each action.
//!
//! Invariant: the class of an action that a release has written never changes. Apply trims by it and `verify` follows
//! each class's hash chain, so replicas that disagreed about a class would diverge.

use crate::extras::EXTRAS;

/// A group of rows that is counted, chained and trimmed separately, so a busy class cannot evict another's rows.
///
/// Rows of every class except [`Class::Routine`] are audit rows. The numbers are keys in the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Class {
    /// Changes of access, policy, secrets, certificates and membership. Only age removes them.
    Audit = 0,
    /// Jobs, runs, model calls and the presence of nodes.
    Routine = 1,
    /// Automatic renewals of certificates.
    Renewal = 2,
    /// Uses of secrets by runs.
    SecretUse = 3,
    /// The grant of each run.
    Grant = 4,
    /// Requests that were refused.
    Denial = 5,
}

named!(Class);

impl Class {
    /// The class of an action. An action without a rule is an audit row, so that it is not lost early.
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
            ("secret", "used") => Class::SecretUse,
            ("grant", "created" | "activated" | "used" | "expired") => Class::Grant,
            ("lease", "revoked") | ("node", "cordoned" | "uncordoned") => Class::Audit,
            ("dispatch" | "lease" | "node" | "run", _)
            | ("egress", "proxy_attested")
            | ("journal", "trimmed")
            | ("policy", "permitted")
            | ("worker", "attested" | "challenged" | "cleaned" | "drained" | "failed" | "lifecycle")
            | ("worker", "lost" | "rechecked" | "registered" | "statement_expired") => Class::Routine,
            ("access" | "approval" | "backup" | "ca" | "cluster" | "egress" | "fleet", _)
            | ("grant" | "identity" | "journal" | "pairing" | "policy", _)
            | ("secret" | "vault" | "worker", _) => Class::Audit,
            (noun, verb) => return EXTRAS.iter().find_map(|extra| (extra.class)(noun, verb)),
        })
    }
}
