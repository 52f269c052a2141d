//! A preload library that skews a process's wall clock: `LD_PRELOAD=libjepsen_skew.so JEPSEN_SKEW=PAGE palyrad ...`.
//!
//! It replaces only the C library functions that read `CLOCK_REALTIME` or wait for a deadline on it. `CLOCK_MONOTONIC`
//! and `CLOCK_BOOTTIME` are unchanged, because shifting them would break the absolute deadlines that the process has
//! already given the kernel. Offset and drift come from a memory page shared with the harness ([`page`]), so a jump
//! takes effect on the next call. If the page is missing or invalid, the process sees the real time.
//!
//! A wall-clock deadline is converted to real time before it reaches the kernel. Unlike a real clock step, a jump
//! during the wait does not move the deadline. Relative waits (all of Rust's and Tokio's) are unaffected. The library
//! is never linked into the product or the harness.
#![allow(unsafe_code, unreachable_pub)]
// The crate's unit tests do not export the symbols, which would replace the test runner's own clock.
#![cfg_attr(test, allow(dead_code))]

pub mod page;
mod real;
mod waits;

use std::ffi::c_void;
use std::ptr::null_mut;
use std::sync::atomic::{AtomicI64, AtomicPtr, AtomicU64, Ordering};

use libc::{c_int, clockid_t, time_t, timespec, timeval};

use page::{MAGIC, PAGE_LEN, Setting};

/// The memory layout described in [`page`].
#[repr(C)]
struct Page {
    magic: AtomicU64,
    offset: AtomicI64,
    drift: AtomicI64,
    since: AtomicI64,
    sum: AtomicU64,
    reads: AtomicU64,
    shown: AtomicI64,
    mapped: AtomicU64,
}

static PAGE: AtomicPtr<Page> = AtomicPtr::new(null_mut());

const SECOND: i64 = 1_000_000_000;
/// Maximum number of rereads of a setting whose checksum is wrong. A concurrent write takes only nanoseconds.
const TRIES: u32 = 10_000;

/// Runs when the library is loaded, before the program's own code.
#[cfg_attr(not(test), used, unsafe(link_section = ".init_array"))]
static LOADED: extern "C" fn() = map_page;

extern "C" fn map_page() {
    let name = c"JEPSEN_SKEW";
    // SAFETY: the name is NUL-terminated, and no other thread exists yet to change the environment.
    let path = unsafe { libc::getenv(name.as_ptr()) };
    if path.is_null() {
        return;
    }
    // SAFETY: `path` is a NUL-terminated string from the environment.
    let file = unsafe { libc::open(path, libc::O_RDWR | libc::O_CLOEXEC) };
    if file < 0 {
        return;
    }
    let page = map(file);
    // SAFETY: this function owns the descriptor, and the mapping stays valid after it is closed.
    unsafe { libc::close(file) };
    let Some(page) = page else {
        return;
    };
    page.mapped.fetch_add(1, Ordering::Relaxed);
    PAGE.store(std::ptr::from_ref(page).cast_mut(), Ordering::Release);
}

fn map(file: c_int) -> Option<&'static Page> {
    // SAFETY: `stat` is plain data, for which all zeros is a valid value.
    let mut stat: libc::stat = unsafe { std::mem::zeroed() };
    // SAFETY: `stat` is a writable local variable.
    if unsafe { libc::fstat(file, &raw mut stat) } != 0 || stat.st_size < PAGE_LEN as libc::off_t {
        return None;
    }
    let access = libc::PROT_READ | libc::PROT_WRITE;
    // SAFETY: a new mapping at an address of the kernel's choice, of a file that is long enough.
    let memory: *mut c_void = unsafe { libc::mmap(null_mut(), PAGE_LEN, access, libc::MAP_SHARED, file, 0) };
    if memory == libc::MAP_FAILED {
        return None;
    }
    // SAFETY: the mapping is page-aligned, large enough for `Page` and never unmapped, and all fields are atomics.
    let page = unsafe { &*memory.cast::<Page>() };
    (page.magic.load(Ordering::Relaxed) == MAGIC).then_some(page)
}

/// Returns the page and its setting, or `None` if the clock is not skewed.
fn fault() -> Option<(&'static Page, Setting)> {
    // SAFETY: the pointer is null or points to a mapping that is never unmapped.
    let page = unsafe { PAGE.load(Ordering::Acquire).as_ref() }?;
    for _ in 0..TRIES {
        let setting = Setting {
            offset: page.offset.load(Ordering::Acquire),
            drift: page.drift.load(Ordering::Acquire),
            since: page.since.load(Ordering::Acquire),
        };
        if setting.sum() == page.sum.load(Ordering::Acquire) {
            return (setting.offset != 0 || setting.drift != 0).then_some((page, setting));
        }
        std::hint::spin_loop();
    }
    None
}

/// Converts a real time to the skewed time, in place.
fn skew(time: &mut timespec) {
    if let Some((page, setting)) = fault() {
        let shown = setting.shown(nanoseconds(time));
        page.reads.fetch_add(1, Ordering::Relaxed);
        page.shown.store(shown, Ordering::Relaxed);
        *time = moment(shown);
    }
}

fn nanoseconds(time: &timespec) -> i64 {
    time.tv_sec.saturating_mul(SECOND).saturating_add(time.tv_nsec)
}

fn moment(nanoseconds: i64) -> timespec {
    timespec {
        tv_sec: nanoseconds.div_euclid(SECOND),
        tv_nsec: nanoseconds.rem_euclid(SECOND),
    }
}

/// Reads the skewed wall clock.
fn wall(clock: clockid_t) -> timespec {
    let mut time = moment(0);
    // SAFETY: `time` is a writable local variable. Reading the wall clock cannot fail.
    unsafe { real::clock_gettime(clock, &raw mut time) };
    skew(&mut time);
    time
}

/// Replaces the C library's `clock_gettime(2)`, and skews the wall clock.
///
/// # Safety
/// `time` must be valid for a write, as in the C library.
#[cfg_attr(not(test), unsafe(no_mangle))]
pub unsafe extern "C" fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    // SAFETY: the caller guarantees that `time` is valid for a write.
    let result = unsafe { real::clock_gettime(clock, time) };
    if result == 0 && (clock == libc::CLOCK_REALTIME || clock == libc::CLOCK_REALTIME_COARSE) {
        // SAFETY: the original call succeeded, so it has just written to `time`.
        skew(unsafe { &mut *time });
    }
    result
}

/// Replaces the C library's `gettimeofday(2)`. The obsolete time zone is set to zero.
///
/// # Safety
/// As for the original: `time` and `zone` must each be null or valid for a write.
#[cfg_attr(not(test), unsafe(no_mangle))]
pub unsafe extern "C" fn gettimeofday(time: *mut timeval, zone: *mut c_void) -> c_int {
    if !zone.is_null() {
        // SAFETY: the caller promises room for `struct timezone`, two integers.
        unsafe { zone.cast::<[c_int; 2]>().write([0, 0]) };
    }
    if !time.is_null() {
        let shown = wall(libc::CLOCK_REALTIME);
        // SAFETY: the caller guarantees that a non-null `time` is valid for a write.
        unsafe {
            time.write(timeval {
                tv_sec: shown.tv_sec,
                tv_usec: shown.tv_nsec / 1000,
            });
        };
    }
    0
}

/// Replaces the C library's `time(2)`. Like the original, it reads the coarse wall clock.
///
/// # Safety
/// `time` must be null or valid for a write, as in the C library.
#[cfg_attr(not(test), unsafe(no_mangle))]
pub unsafe extern "C" fn time(time: *mut time_t) -> time_t {
    let shown = wall(libc::CLOCK_REALTIME_COARSE).tv_sec;
    if !time.is_null() {
        // SAFETY: the caller guarantees that a non-null `time` is valid for a write.
        unsafe { time.write(shown) };
    }
    shown
}

/// Replaces C11's `timespec_get`. Supports only base 1 (`TIME_UTC`), the one base that every system has.
///
/// # Safety
/// As for the original: `time` must be valid for a write.
#[cfg_attr(not(test), unsafe(no_mangle))]
pub unsafe extern "C" fn timespec_get(time: *mut timespec, base: c_int) -> c_int {
    if base != 1 {
        return 0;
    }
    // SAFETY: the caller guarantees that `time` is valid for a write.
    unsafe { time.write(wall(libc::CLOCK_REALTIME)) };
    base
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timespec_before_1970_has_a_positive_nanosecond_part() {
        let time = moment(-1);
        assert_eq!((time.tv_sec, time.tv_nsec), (-1, SECOND - 1));
        assert_eq!(nanoseconds(&time), -1);
    }

    #[test]
    fn clock_is_not_skewed_without_a_shared_memory_page() {
        assert!(fault().is_none());
        let mut now = moment(5);
        skew(&mut now);
        assert_eq!(nanoseconds(&now), 5);
        LOADED();
        assert!(fault().is_none(), "the test process names no page");
    }
}
