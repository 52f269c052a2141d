//! Simulated nodes with real identities, pairing, mutual TLS and sessions.
//!
//! A [`fleet`] runs the agent's own code. A [`session`] is a bare protocol client, for benchmarks that decide
//! themselves what a node sends and when.

pub(crate) mod board;
pub(crate) mod cache;
pub(crate) mod fleet;
pub(crate) mod host;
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

/// Creates a directory for nodes' files. It is in memory if possible, so that their syncs do not delay the replicas'.
fn scratch() -> std::io::Result<tempfile::TempDir> {
    tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir())
}
