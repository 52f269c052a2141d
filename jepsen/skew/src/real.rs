//! Looks up the original functions that this library replaces, with `dlsym(RTLD_NEXT)`. They are usually the C
//! library's, which read the clock without entering the kernel.

use std::ffi::{CStr, c_void};
use std::ptr::null_mut;
use std::sync::atomic::{AtomicPtr, Ordering};

use libc::{c_int, clockid_t, timespec};

/// An original function, looked up on first use.
pub(crate) struct Next {
    name: &'static CStr,
    found: AtomicPtr<c_void>,
}

impl Next {
    pub(crate) const fn new(name: &'static CStr) -> Self {
        Next {
            name,
            found: AtomicPtr::new(null_mut()),
        }
    }

    /// Returns the function's address, or null if no library defines it.
    pub(crate) fn address(&self) -> *mut c_void {
        let known = self.found.load(Ordering::Relaxed);
        if !known.is_null() {
            return known;
        }
        // SAFETY: the name is NUL-terminated. Concurrent lookups return the same address.
        let found = unsafe { libc::dlsym(libc::RTLD_NEXT, self.name.as_ptr()) };
        self.found.store(found, Ordering::Relaxed);
        found
    }
}

static CLOCK_GETTIME: Next = Next::new(c"clock_gettime");

/// # Safety
/// As `clock_gettime(2)`.
pub(crate) unsafe fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
    let address = CLOCK_GETTIME.address();
    if address.is_null() {
        // SAFETY: the system call has the same contract. Its result, 0 or -1, fits a `c_int`.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) } as c_int;
    }
    // SAFETY: `address` points to the original `clock_gettime`, which has this signature.
    let next: extern "C" fn(clockid_t, *mut timespec) -> c_int = unsafe { std::mem::transmute(address) };
    next(clock, time)
}
