//! Clearer texts for refusals that were released with other words. `{0~}` shows milliseconds as a duration.
//!
//! Apply copies some messages into the state, such as the reason why a schedule skipped an occurrence. Replicas of two
//! releases must write the same bytes, so a released message never changes. It is replaced here, for display only.

use super::Code;

/// Code, message and next step.
#[rustfmt::skip]
pub(in crate::reject) const TEXTS: &[(Code, &str, &str)] = &[
    (Code::CodeTtl,
     "a lifetime of {0~} is out of range",
     "choose a `--ttl` from 30s to 24h"),
    (Code::BadDeadline,
     "a deadline of {0~} is over the limit of {1~}",
     "choose a shorter `--timeout` or `--deadline`"),
    (Code::BadRunTime,
     "a {0} of {1~} is out of range",
     "choose from {2~} to {3~}"),
    (Code::DecisionTtl,
     "a decision for {0~} is over the limit of {1~}",
     "choose a shorter `--ttl`; `palyra approval policy show` has the limit"),
    (Code::GrantTtl,
     "a grant for {0~} is over the limit of {1~}",
     "choose a shorter `--ttl`"),
];
