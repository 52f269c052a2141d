//! Simulated nodes: real identities, real pairing, real mutual TLS and real sessions, without a machine each.
//!
//! What never lives here: what a workload does with them. What is simulated is the machine: the agent's folder,
//! its programs and its ledger; what the cluster sees of a node is what it sees of an agent.

pub(crate) mod board;
pub(crate) mod cache;
pub(crate) mod node;
pub(crate) mod pair;
pub(crate) mod registrar;
pub(crate) mod session;
pub(crate) mod watched;

/// Returns a random number below `bound`, or 0 if `bound` is 0.
pub(crate) fn below(bound: u64) -> u64 {
    let mut bytes = [0u8; 8];
    palyra_client::fill_random(&mut bytes);
    u64::from_le_bytes(bytes).checked_rem(bound).unwrap_or(0)
}
