//! Resolves unknown outcomes after a run, by looking up request ids in the [`Canonical`] journal.
//!
//! A journal is canonical only if it passed its own checks on every replica (see [`crate::journal`]). A missing request
//! counts as *never* only if the journal is complete and was read after all replicas converged. Checks in which the
//! journal could mask a bug run on the unresolved history.

use std::collections::HashMap;

use crate::history::Op;

/// A request's outcome according to the journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// The request took effect at this log index.
    At(u64),
    /// The request had no effect and never will.
    Never,
    /// The journal does not determine the outcome.
    Open,
}

/// The cluster's final journal, indexed by request id.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Canonical {
    /// By request id, the log index of the entry.
    pub revs: HashMap<String, u64>,
    /// Whether the journal is complete and no request can still be committed.
    pub whole: bool,
}

impl Canonical {
    /// Looks up the outcome of an operation.
    #[must_use]
    pub fn fate(&self, op: &Op<'_>) -> Fate {
        let Some(request) = &op.invoke.request else {
            return Fate::Open;
        };
        match self.revs.get(request) {
            Some(rev) => Fate::At(*rev),
            None if self.whole => Fate::Never,
            None => Fate::Open,
        }
    }
}
