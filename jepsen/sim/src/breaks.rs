//! Deliberate defects ([`Break`]) in the simulated disk and clients, which prove that the checks can fail.
//!
//! None of them is in the product's code: `--break NAME` changes only the simulator's behaviour.

/// A deliberate defect, selected with `--break`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Break {
    /// Syncs succeed without making anything durable, so votes and entries are acknowledged too early
    AckBeforeSync,
    /// Votes are never written
    LoseVote,
    /// The state and its applied index are written separately instead of atomically
    SplitApply,
    /// A received snapshot is installed in two writes instead of one: first the log, then the state
    SplitInstall,
    /// Replica 2 drops one in fifty of its state writes
    DropPut,
    /// Reads use the local state without asking the leader
    LocalReads,
    /// Clients treat a lost response as a rejection
    GuessOutcome,
    /// A retry is sent under a new request id
    RetryAnew,
    /// Journal watchers skip one row after moving to another replica
    SkipRow,
    /// The resource protected by leases accepts every write, whatever its fencing token
    IgnoreFence,
    /// No fault is injected; the run must be rejected because it tests nothing
    NoFaults,
}
