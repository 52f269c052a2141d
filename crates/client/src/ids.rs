//! The wall clock, random bytes and request ids.
//!
//! The client runs in the CLI and the node agent, which are never simulated, so it uses the operating system directly.

pub use palyra_host::ids::{fill_random, new_ulid, wall_ms};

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
