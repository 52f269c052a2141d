//! History checkers, verdicts and exports for the fault harness.
//!
//! The simulator (`jepsen/sim`) and the real-process harness (`jepsen/run`) share one history format and these
//! checkers. Each workload has a module whose header lists its operations (`f` and the shape of `value`) and its
//! checks, and whose `check` function runs them. The crate uses no sockets, processes, clocks or Palyra code, so it
//! cannot share bugs with the product.
//!
//! A checker that runs out of time or memory reports *unknown*, never *valid*. An operation with an unknown outcome may
//! take effect at any time after its invocation, or never. A malformed history (see [`history`]) is a harness failure
//! and gets no verdict.

pub mod context;
pub mod dispatch;
pub mod evidence;
pub mod export;
pub mod failover;
pub mod history;
pub mod journal;
pub mod jsonl;
pub mod judge;
pub mod lease;
pub mod linear;
pub mod membership;
pub mod pairing;
pub mod probe;
pub mod recover;
pub mod registry;
pub mod resolve;
pub mod revocation;
pub mod rollout;
pub mod schedule;
#[cfg(test)]
mod sketch;
pub mod status;
pub mod takeover;
pub mod verdict;
pub mod watch;
pub mod wgl;
pub mod witness;
pub mod zones;

pub use context::{Context, Facts};
pub use history::{Event, History, Kind, Op, Process, Recorder};
pub use judge::{NoVerdict, judge};
pub use verdict::{Check, Outcome, Verdict, Violation};
