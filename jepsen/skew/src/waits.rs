//! Replaces the functions that wait for a wall-clock deadline, converting the deadline from skewed to real time.
//!
//! C++ code waits this way, such as RocksDB with `pthread_cond_timedwait`. Without the conversion, a clock that is an
//! hour ahead would add an hour to each wait.

use std::ffi::c_void;

use libc::{c_int, clockid_t, timespec};

use crate::real::Next;
use crate::{fault, moment, nanoseconds};

/// Deadlines below this many seconds (the year 2001) are treated as time since boot. This guess is needed because a
/// `pthread_cond_t` does not reveal its clock, and is safe because no machine is up for 31 years.
const EPOCH_FLOOR: i64 = 1_000_000_000;

/// Converts a skewed deadline to real time. Returns `None` if it should be passed on unchanged.
fn true_deadline(deadline: *const timespec) -> Option<timespec> {
    // SAFETY: the C caller guarantees that `deadline` is null or readable.
    let deadline = unsafe { deadline.as_ref() }?;
    if deadline.tv_sec < EPOCH_FLOOR || !(0..1_000_000_000).contains(&deadline.tv_nsec) {
        return None;
    }
    let (_, setting) = fault()?;
    // Clamp to 1970: an earlier deadline has passed anyway, and the kernel rejects negative times.
    Some(moment(setting.real(nanoseconds(deadline)).max(0)))
}

/// Defines a replacement for a C function that takes a deadline as its last argument and returns an error number.
macro_rules! wait_until {
    ($(#[$doc:meta])* $name:ident, $symbol:literal, ($($argument:ident: $type:ty),*)) => {
        $(#[$doc])*
        ///
        /// # Safety
        /// As the original.
        #[cfg_attr(not(test), unsafe(no_mangle))]
        pub unsafe extern "C" fn $name($($argument: $type,)* deadline: *const timespec) -> c_int {
            static NEXT: Next = Next::new($symbol);
            let address = NEXT.address();
            if address.is_null() {
                return libc::ENOSYS;
            }
            // SAFETY: `address` points to the original C function, which has this signature.
            let next: extern "C" fn($($type,)* *const timespec) -> c_int = unsafe { std::mem::transmute(address) };
            match true_deadline(deadline) {
                Some(until) => next($($argument,)* &raw const until),
                None => next($($argument,)* deadline),
            }
        }
    };
}

wait_until!(
    /// Replaces `pthread_cond_timedwait(3)`.
    pthread_cond_timedwait, c"pthread_cond_timedwait", (condition: *mut c_void, mutex: *mut c_void)
);
wait_until!(
    /// Replaces `pthread_cond_clockwait(3)`.
    pthread_cond_clockwait, c"pthread_cond_clockwait",
    (condition: *mut c_void, mutex: *mut c_void, clock: clockid_t)
);
wait_until!(
    /// Replaces `pthread_mutex_timedlock(3)`.
    pthread_mutex_timedlock, c"pthread_mutex_timedlock", (mutex: *mut c_void)
);
wait_until!(
    /// Replaces `pthread_rwlock_timedrdlock(3)`.
    pthread_rwlock_timedrdlock, c"pthread_rwlock_timedrdlock", (lock: *mut c_void)
);
wait_until!(
    /// Replaces `pthread_rwlock_timedwrlock(3)`.
    pthread_rwlock_timedwrlock, c"pthread_rwlock_timedwrlock", (lock: *mut c_void)
);
wait_until!(
    /// Replaces `sem_timedwait(3)`. Its return value of -1 and its `errno` are passed through.
    sem_timedwait, c"sem_timedwait", (semaphore: *mut c_void)
);

/// Replaces `clock_nanosleep(2)`. `request` is converted only for `TIMER_ABSTIME` on the wall clock.
///
/// # Safety
/// As for the original.
#[cfg_attr(not(test), unsafe(no_mangle))]
pub unsafe extern "C" fn clock_nanosleep(
    clock: clockid_t,
    flags: c_int,
    request: *const timespec,
    remaining: *mut timespec,
) -> c_int {
    static NEXT: Next = Next::new(c"clock_nanosleep");
    let address = NEXT.address();
    if address.is_null() {
        return libc::ENOSYS;
    }
    type Sleep = extern "C" fn(clockid_t, c_int, *const timespec, *mut timespec) -> c_int;
    // SAFETY: `address` points to the original `clock_nanosleep`, which has this signature.
    let next: Sleep = unsafe { std::mem::transmute(address) };
    let moment = clock == libc::CLOCK_REALTIME && flags & libc::TIMER_ABSTIME != 0;
    match true_deadline(request).filter(|_| moment) {
        Some(until) => next(clock, flags, &raw const until, remaining),
        None => next(clock, flags, request, remaining),
    }
}
