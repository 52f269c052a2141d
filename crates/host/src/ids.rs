//! The wall clock, random bytes and request ids, for programs that are never simulated.
//!
//! A replica uses `palyra-platform` instead.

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
