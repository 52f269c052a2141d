//! Computes a journal row's hash from its published definition: SHA-256 over `"palyra journal row\0"` and then each
//! field, prefixed by its length as eight big-endian bytes. The fields are index (8 bytes), ordinal (4), time (8),
//! actor, action, subject, request id (16), number of details (8), each detail's name and value sorted by name, and the
//! previous row's hash (32).
//!
//! This is deliberately a second implementation: using the product's function would hide that function's bugs.

use sha2::{Digest, Sha256};

use super::Row;

/// The `prev` hash of the first row.
pub(super) const ZERO: &str = "0000000000000000000000000000000000000000000000000000000000000000";

/// Returns the row's expected hash in hexadecimal; `None` if its request id or `prev` is malformed.
pub(super) fn of(row: &Row) -> Option<String> {
    let mut hasher = Sha256::new();
    hasher.update(b"palyra journal row\0");
    let mut field = |bytes: &[u8]| {
        hasher.update((bytes.len() as u64).to_be_bytes());
        hasher.update(bytes);
    };
    field(&row.index.to_be_bytes());
    field(&row.ordinal.to_be_bytes());
    field(&row.at_ms.to_be_bytes());
    field(row.actor.as_bytes());
    field(row.action.as_bytes());
    field(row.subject.as_bytes());
    field(&ulid(&row.request)?.to_be_bytes());
    field(&(row.detail.len() as u64).to_be_bytes());
    for (name, value) in &row.detail {
        field(name.as_bytes());
        field(value.as_bytes());
    }
    field(&bytes(&row.prev)?);
    let hash = hasher.finalize();
    Some(hash.iter().map(|byte| format!("{byte:02x}")).collect())
}

/// Parses a ULID: 26 characters of Crockford's base 32.
fn ulid(text: &str) -> Option<u128> {
    const ALPHABET: &[u8; 32] = b"0123456789ABCDEFGHJKMNPQRSTVWXYZ";
    let small = text.len() == 26 && text.as_bytes()[0] <= b'7';
    small.then_some(())?;
    text.bytes().try_fold(0u128, |sum, byte| {
        let digit = ALPHABET
            .iter()
            .position(|known| *known == byte.to_ascii_uppercase())?;
        Some(sum << 5 | digit as u128)
    })
}

fn bytes(hex: &str) -> Option<Vec<u8>> {
    let whole = hex.len() == 64 && hex.is_ascii();
    whole.then_some(())?;
    (0..32)
        .map(|at| u8::from_str_radix(&hex[2 * at..2 * at + 2], 16).ok())
        .collect()
}
