//! Random bytes, from the operating system in production and from the seed in a simulation.
//!
//! All keys, tokens and nonces come from [`fill_random`]. Palyra has no generator of its own.

use crate::clock::wall_ms;
use crate::hooks::{abort, hooks, tag};

/// Fills `buf` with cryptographically secure random bytes. Aborts the process if the operating system fails.
pub fn fill_random(buf: &mut [u8]) {
    match hooks() {
        Some(hooks) => hooks.fill_random(tag(), buf),
        None => {
            if let Err(error) = getrandom::fill(buf) {
                abort(&format!("the operating system gives no random bytes: {error}"));
            }
        }
    }
}

/// 64 random bits.
pub fn random_u64() -> u64 {
    let mut bytes = [0; 8];
    fill_random(&mut bytes);
    u64::from_le_bytes(bytes)
}

/// Returns a random number in `0..bound`, or 0 if `bound` is 0. Meant for jitter and random choices; the bias is below
/// `bound / 2^64`.
pub fn random_below(bound: u64) -> u64 {
    let wide = u128::from(random_u64()) * u128::from(bound);
    (wide >> 64) as u64
}

/// A new ULID as its 16 bytes: 48 bits of [`wall_ms`] followed by 80 random bits, big endian. Sorts by
/// creation time to the millisecond, on one replica's clock.
pub fn new_ulid_bytes() -> [u8; 16] {
    ulid_bytes_at(wall_ms())
}

/// Like [`new_ulid_bytes`] for the Unix time `ms`, of which only the low 48 bits are used.
pub fn ulid_bytes_at(ms: u64) -> [u8; 16] {
    let mut bytes = [0; 16];
    fill_random(&mut bytes[6..]);
    bytes[..6].copy_from_slice(&ms.to_be_bytes()[2..]);
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ulids_contain_current_time_and_are_unique() {
        let before = wall_ms();
        let one = new_ulid_bytes();
        let other = new_ulid_bytes();
        let after = wall_ms();
        let mut stamp = [0; 8];
        stamp[2..].copy_from_slice(&one[..6]);
        assert!((before..=after).contains(&u64::from_be_bytes(stamp)));
        assert_ne!(one[6..], other[6..]);
    }

    #[test]
    fn bounded_random_numbers_stay_below_the_bound() {
        let mut seen = [false; 3];
        for _ in 0..200 {
            seen[random_below(3) as usize] = true;
        }
        assert_eq!(seen, [true; 3]);
        assert_eq!(random_below(1), 0);
        assert_eq!(random_below(0), 0);
    }
}
