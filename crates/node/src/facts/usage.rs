//! How much of the machine's memory and disk is in use. Heartbeats carry that, because a fact that changed with the
//! load would keep writing to the cluster's log.

use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::base::sys;

/// How long a measurement is reused.
const REUSED_FOR: Duration = Duration::from_secs(10);

/// The percentages of the memory and of the file system of `/var` that are not available. 0 if one is not known.
pub(crate) fn percentages() -> [u32; 2] {
    static LAST: Mutex<Option<(Instant, [u32; 2])>> = Mutex::new(None);
    let mut last = LAST.lock().unwrap_or_else(PoisonError::into_inner);
    last.take_if(|(measured_at, _)| measured_at.elapsed() >= REUSED_FOR);
    last.get_or_insert_with(|| (Instant::now(), measure())).1
}

fn measure() -> [u32; 2] {
    let (total, available) = sys::memory();
    [total.zip(available), sys::disk(Path::new("/var"))].map(|sizes| match sizes {
        Some((total, available)) if total > 0 => {
            let percent = (total.saturating_sub(available) * 100).div_ceil(total);
            u32::try_from(percent).unwrap_or(100).max(1)
        }
        _ => 0,
    })
}
