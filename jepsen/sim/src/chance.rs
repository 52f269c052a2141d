//! The seeded random number generator, and replacements for the C library's sources of randomness.
//!
//! Hash map keys, Tokio's wake order, `rand`'s thread generator and crypto libraries all call `getrandom` or
//! `getentropy`. This binary defines both symbols, so one seed determines them all. The simulator's unsafe code is
//! here, in `fork.rs` and in `memory.rs`, and is never linked into the product.
#![allow(unsafe_code, unreachable_pub)]

use std::cell::Cell;

thread_local! {
    static STATE: Cell<u64> = const { Cell::new(0x9e37_79b9_7f4a_7c15) };
}

/// One step of splitmix64 (Steele, Lea, Flood 2014). Returns the next state and a random number.
const fn step(state: u64) -> (u64, u64) {
    let state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut z = state;
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    (state, z ^ (z >> 31))
}

/// An independent random stream, unaffected by the run's other draws. Faults use such streams, so that removing one
/// fault does not change the others.
#[derive(Clone, Debug)]
pub(crate) struct Stream(u64);

impl Stream {
    /// Derives the stream for `purpose` from the seed.
    pub(crate) fn new(seed: u64, purpose: &str) -> Stream {
        let salt = purpose.bytes().fold(0xcbf2_9ce4_8422_2325, |hash: u64, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3)
        });
        Stream(step(seed ^ salt).1)
    }

    /// Returns the next random number.
    pub(crate) fn next(&mut self) -> u64 {
        let (state, number) = step(self.0);
        self.0 = state;
        number
    }

    /// A number below `bound`; 0 when `bound` is 0.
    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        if bound == 0 { 0 } else { self.next() % bound }
    }

    /// Returns a number in `low..=high`.
    pub(crate) fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high - low + 1)
    }

    /// Returns true with a probability of `percent` percent.
    pub(crate) fn percent(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }

    /// Picks a random element.
    pub(crate) fn pick<'a, T>(&mut self, from: &'a [T]) -> Option<&'a T> {
        from.get(usize::try_from(self.below(from.len() as u64)).unwrap_or(0))
    }

    /// Shuffles `items` in place.
    pub(crate) fn shuffle<T>(&mut self, items: &mut [T]) {
        for last in (1..items.len()).rev() {
            items.swap(last, usize::try_from(self.below(last as u64 + 1)).unwrap_or(0));
        }
    }
}

/// Seeds the process's generator. Each process runs one seed on one thread.
pub(crate) fn seed(seed: u64) {
    STATE.with(|state| state.set(seed.wrapping_mul(0x5851_f42d_4c95_7f2d) ^ 0x1405_7b7e_f767_814f));
}

/// Returns the next random number.
pub(crate) fn next() -> u64 {
    STATE.with(|state| {
        let (after, number) = step(state.get());
        state.set(after);
        number
    })
}

/// A number below `bound`; 0 when `bound` is 0.
pub(crate) fn below(bound: u64) -> u64 {
    if bound == 0 { 0 } else { next() % bound }
}

/// Returns a number in `low..=high`.
pub(crate) fn between(low: u64, high: u64) -> u64 {
    low + below(high - low + 1)
}

/// Returns true with a probability of `percent` percent.
pub(crate) fn percent(percent: u64) -> bool {
    below(100) < percent
}

/// Fills a buffer with random bytes.
pub(crate) fn fill(buf: &mut [u8]) {
    for chunk in buf.chunks_mut(8) {
        let bytes = next().to_le_bytes();
        chunk.copy_from_slice(&bytes[..chunk.len()]);
    }
}

/// Replaces the C library's `getrandom(2)` with the seeded generator.
///
/// # Safety
/// `buf` must be valid for `len` bytes, as in the C library.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getrandom(buf: *mut u8, len: usize, _flags: u32) -> isize {
    if buf.is_null() {
        return 0;
    }
    // SAFETY: the caller promises `len` writable bytes at `buf`.
    fill(unsafe { std::slice::from_raw_parts_mut(buf, len) });
    isize::try_from(len).unwrap_or(isize::MAX)
}

/// Replaces the C library's `getentropy(3)` with the seeded generator.
///
/// # Safety
/// `buf` must be valid for `len` bytes, as in the C library.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getentropy(buf: *mut u8, len: usize) -> i32 {
    // SAFETY: as for `getrandom`.
    unsafe { getrandom(buf, len, 0) };
    0
}
