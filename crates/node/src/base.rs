//! The types and system calls that all other layers use.

pub(crate) mod long;
pub(crate) mod pins;
#[cfg(test)]
#[cfg(target_os = "linux")]
#[path = "../../host/src/reserve/small_disk.rs"]
pub(crate) mod small_disk;
pub(crate) mod status;
pub(crate) mod sys;
pub(crate) mod task;
#[cfg(test)]
#[path = "../../capability/src/testing.rs"]
pub(crate) mod testing;
pub(crate) mod version;

use std::time::Duration;

/// The timeout for Register and Attach on a fast link. It is long enough for a leader election.
pub(crate) const CALL: Duration = Duration::from_secs(10);

/// Returns a random number below `bound`, or 0 if `bound` is 0.
pub(crate) fn random_below(bound: u64) -> u64 {
    let mut bytes = [0u8; 8];
    palyra_host::ids::fill_random(&mut bytes);
    u64::from_le_bytes(bytes).checked_rem(bound).unwrap_or(0)
}
