//! Simulated nodes with real identities, pairing, mutual TLS and sessions, all in one process.
//!
//! Only the agent's data directory, programs and ledger are simulated. To the cluster, these nodes look like real
//! agents.

pub(crate) mod board;
mod bundles;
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
