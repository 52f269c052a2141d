//! The wall clock, random bytes and request ids.
//!
//! The client runs in the CLI and the node agent, which are never simulated, so it uses the operating system directly.

use std::time::{SystemTime, UNIX_EPOCH};

/// Returns this machine's time in milliseconds since the Unix epoch, or 0 if the clock is set earlier.
#[must_use]
pub fn wall_ms() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}

/// Fills `out` from the operating system's random number generator.
///
/// # Panics
/// Panics if the generator fails, because no secret can be created safely then.
pub fn fill_random(out: &mut [u8]) {
    getrandom::fill(out).expect("the operating system's random number generator failed");
}

/// Returns a new ULID as text, for use as a request id.
#[must_use]
pub fn new_ulid() -> String {
    let mut random = [0u8; 16];
    fill_random(&mut random);
    ulid::Ulid::from_parts(wall_ms(), u128::from_be_bytes(random)).to_string()
}

/// Returns whether `text` is a ULID in canonical form (26 characters, upper case).
#[must_use]
pub fn is_ulid(text: &str) -> bool {
    palyra_pki::identity::is_ulid(text)
}

/// Returns a random number below `bound` for jitter, or 0 if `bound` is 0.
pub(crate) fn below(bound: u64) -> u64 {
    let mut bytes = [0u8; 8];
    fill_random(&mut bytes);
    // Modulo bias does not matter for jitter.
    u64::from_be_bytes(bytes).checked_rem(bound).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_ids_are_unique_ulids() {
        let (first, second) = (new_ulid(), new_ulid());
        assert!(is_ulid(&first) && is_ulid(&second));
        assert_ne!(first, second);
    }
}
