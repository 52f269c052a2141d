//! The attestation that an egress proxy signs, and the limits that the proxy shares with the state machine.

use crate::limits;

/// The signature context: these bytes precede a proxy's [`statement`] when it is signed.
pub const ATTESTATION_LABEL: &[u8] = b"palyra egress attestation v1\0";
/// The lifetime of an attestation and of its certificate, in milliseconds.
pub const ATTESTATION_LIFE: u64 = 6 * limits::HOUR;
/// The limit on denied requests that are journaled per lease. A denial that ends the lease is journaled in addition.
pub const REFUSALS: u32 = 32;

/// Returns the bytes that a proxy signs.
#[must_use]
pub fn statement(nonce: &[u8], build: &[u8], address: &str) -> Vec<u8> {
    [nonce, build, address.as_bytes()].concat()
}
