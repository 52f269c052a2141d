//! A minimal size-class allocator for the simulator's processes. It is never linked into the product.
//!
//! A run makes millions of small allocations on one thread in a fraction of a second, and the C library's allocator
//! would take 12 % of its instructions. This one has about 100 size classes with a free list each, and never returns
//! memory to the kernel.
//!
//! Invariant: a run's behaviour never depends on addresses, which differ between processes anyway.
#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::UnsafeCell;
use std::ptr::null_mut;

/// The alignment of all blocks, and the step between size classes up to [`FINE_MOST`].
const STEP: usize = 16;
/// The alignment that tasks need (two cache lines). Such blocks have their own free lists.
const LINE: usize = 128;
/// Larger blocks with [`LINE`] alignment go to the system allocator.
const LINE_MOST: usize = 32 << 10;
/// Up to this size, classes are [`STEP`] apart. Above it, there are four classes per doubling.
const FINE_MOST: usize = 1024;
/// Larger blocks go to the system allocator.
const MOST: usize = 1 << 20;
const FINE: usize = FINE_MOST / STEP;
const SIZES: usize = FINE + 4 * (MOST / FINE_MOST).ilog2() as usize;
/// Bytes requested from the kernel at a time, in huge pages if available.
const CHUNK: usize = 8 << 20;
const HUGE_PAGE: usize = 2 << 20;

/// Returns the index and block size of the size class for `bytes`.
const fn size_of(bytes: usize) -> (usize, usize) {
    if bytes <= FINE_MOST {
        let at = bytes.saturating_sub(1) / STEP;
        return (at, (at + 1) * STEP);
    }
    let last = bytes - 1;
    let log = last.ilog2() as usize;
    let quarter = last >> (log - 2);
    let doublings = log - FINE_MOST.ilog2() as usize;
    (FINE + 4 * doublings + quarter - 4, (quarter + 1) << (log - 2))
}

/// A free block, which stores the link to the next block of its free list.
struct Free {
    next: *mut Free,
}

struct Heap {
    free: [*mut Free; SIZES],
    /// The free lists for blocks aligned to [`LINE`].
    aligned: [*mut Free; LINE_MOST / LINE],
    /// The unused remainder of the newest chunk.
    rest: *mut u8,
    left: usize,
}

thread_local! {
    // A block freed by another thread joins that thread's heap.
    static HEAP: UnsafeCell<Heap> = const {
        UnsafeCell::new(Heap {
            free: [null_mut(); SIZES],
            aligned: [null_mut(); LINE_MOST / LINE],
            rest: null_mut(),
            left: 0,
        })
    };
}

/// The global allocator.
pub(crate) struct Memory;

/// Where a block is allocated, which depends only on its layout.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Home {
    /// A free list: its index and block size.
    Free(usize, usize),
    /// A free list of aligned blocks: its index and block size.
    Aligned(usize, usize),
    /// The system allocator.
    System,
}

fn home(layout: Layout) -> Home {
    let (size, align) = (layout.size(), layout.align());
    if align <= STEP && size <= MOST {
        let (at, size) = size_of(size);
        Home::Free(at, size)
    } else if align <= LINE && size <= LINE_MOST {
        let at = size.saturating_sub(1) / LINE;
        Home::Aligned(at, (at + 1) * LINE)
    } else {
        Home::System
    }
}

/// Runs `body` on this thread's heap. `body` must not allocate, because that would alias the heap.
fn with_heap<T>(body: impl FnOnce(&mut Heap) -> T) -> T {
    // SAFETY: the heap is thread-local, and this is the only reference to it while `body` runs.
    HEAP.with(|heap| body(unsafe { &mut *heap.get() }))
}

/// Abandons the inherited free memory after a fork, because reusing it would trigger copy-on-write for each page.
pub(crate) fn begin_anew() {
    with_heap(|heap| {
        heap.free = [null_mut(); SIZES];
        heap.aligned = [null_mut(); LINE_MOST / LINE];
        heap.left = 0;
    });
}

/// Takes the first block of a free list, if any.
fn pop(list: &mut *mut Free) -> Option<*mut u8> {
    let free = *list;
    if free.is_null() {
        return None;
    }
    // SAFETY: a block in the list is free, has the list's size, and its link was written by `push`.
    *list = unsafe { (*free).next };
    Some(free.cast())
}

fn push(list: &mut *mut Free, piece: *mut u8) {
    let free: *mut Free = piece.cast();
    // SAFETY: the block is no longer in use, is at least 16 bytes long, and is 16-byte aligned.
    unsafe { (*free).next = *list };
    *list = free;
}

impl Heap {
    fn take(&mut self, at: usize, size: usize) -> *mut u8 {
        match pop(&mut self.free[at]) {
            Some(piece) => piece,
            None => self.carve(size, 0),
        }
    }

    fn take_aligned(&mut self, at: usize, size: usize) -> *mut u8 {
        match pop(&mut self.aligned[at]) {
            Some(piece) => piece,
            None => {
                let lost = self.rest.align_offset(LINE);
                self.carve(size, lost)
            }
        }
    }

    /// Allocates a block from the current chunk, after skipping `lost` bytes for alignment. A new chunk needs no
    /// padding.
    fn carve(&mut self, size: usize, mut lost: usize) -> *mut u8 {
        if self.left < size + lost {
            if !self.grow() {
                return null_mut();
            }
            lost = 0;
        }
        // SAFETY: `left` bytes are mapped from `rest` on, and `left >= size + lost`.
        let piece = unsafe { self.rest.add(lost) };
        self.left -= size + lost;
        // SAFETY: the block's `size` bytes lie within the mapped chunk.
        self.rest = unsafe { piece.add(size) };
        piece
    }

    /// Maps a new chunk, and abandons the remainder of the previous chunk.
    fn grow(&mut self) -> bool {
        let (rights, kind) = (
            libc::PROT_READ | libc::PROT_WRITE,
            libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE,
        );
        // SAFETY: an anonymous mapping at an address that the kernel chooses.
        let mapped = unsafe { libc::mmap(null_mut(), CHUNK + HUGE_PAGE, rights, kind, -1, 0) };
        if mapped == libc::MAP_FAILED {
            return false;
        }
        let start: *mut u8 = mapped.cast();
        // SAFETY: the offset is less than a huge page, and the mapping has one extra huge page.
        self.rest = unsafe { start.add(start.align_offset(HUGE_PAGE)) };
        self.left = CHUNK;
        #[cfg(target_os = "linux")]
        // SAFETY: the range was mapped above. If the kernel ignores the advice, it uses small pages.
        unsafe {
            libc::madvise(self.rest.cast(), CHUNK, libc::MADV_HUGEPAGE);
        }
        true
    }
}

// SAFETY: each block has at least its layout's size and alignment, and the layout alone determines its allocator. A
// block is either in a free list or in use, never both.
unsafe impl GlobalAlloc for Memory {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        match home(layout) {
            Home::Free(at, size) => with_heap(|heap| heap.take(at, size)),
            Home::Aligned(at, size) => with_heap(|heap| heap.take_aligned(at, size)),
            // SAFETY: `System.alloc` has the same contract as this function.
            Home::System => unsafe { System.alloc(layout) },
        }
    }

    unsafe fn dealloc(&self, piece: *mut u8, layout: Layout) {
        match home(layout) {
            Home::Free(at, _) => with_heap(|heap| push(&mut heap.free[at], piece)),
            Home::Aligned(at, _) => with_heap(|heap| push(&mut heap.aligned[at], piece)),
            // SAFETY: a block with this layout was allocated by `System`.
            Home::System => unsafe { System.dealloc(piece, layout) },
        }
    }

    unsafe fn realloc(&self, piece: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        // SAFETY: the caller promises that the size is not too large for the alignment.
        let new = unsafe { Layout::from_size_align_unchecked(new_size, layout.align()) };
        match (home(layout), home(new)) {
            // SAFETY: the block was allocated by `System`.
            (Home::System, Home::System) => return unsafe { System.realloc(piece, layout, new_size) },
            (old, new) if old == new => return piece,
            _ => {}
        }
        // SAFETY: the two blocks do not overlap, and each has its layout's size.
        unsafe {
            let moved = self.alloc(new);
            if !moved.is_null() {
                moved.copy_from_nonoverlapping(piece, layout.size().min(new_size));
                self.dealloc(piece, layout);
            }
            moved
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::chance::Stream;

    #[test]
    fn allocator_size_class_is_always_large_enough_for_the_request() {
        let mut before = (0, 0);
        for bytes in 1..=MOST {
            let (at, size) = size_of(bytes);
            assert!(size >= bytes && size.is_multiple_of(STEP), "{bytes} in {size}");
            assert!(at == before.0 && size == before.1 || size > before.1, "{bytes}");
            assert!(
                size <= bytes + STEP || size <= bytes + bytes / 4,
                "{bytes} in {size}"
            );
            before = (at, size);
        }
        assert_eq!(before, (SIZES - 1, MOST));
        assert_eq!(size_of(0), size_of(1));
    }

    #[test]
    fn allocated_blocks_keep_their_contents_until_freed() {
        let mut draw = Stream::new(1, "memory");
        let mut held: Vec<(*mut u8, Layout, u8)> = Vec::new();
        for turn in 0..20_000_u32 {
            let most = if draw.percent(2) { 2 * MOST as u64 } else { 3_000 };
            let bytes = usize::try_from(draw.between(1, most)).unwrap();
            let align = 1 << draw.below(9);
            let layout = Layout::from_size_align(bytes, align).unwrap();
            let mark = turn as u8;
            // SAFETY: each allocated block is freed or reallocated once with its layout, and accessed within bounds.
            unsafe {
                if held.len() > 200 || draw.percent(40) && !held.is_empty() {
                    let at = usize::try_from(draw.below(held.len() as u64)).unwrap();
                    let (piece, old, mark) = held.swap_remove(at);
                    assert!((0..old.size()).all(|byte| *piece.add(byte) == mark), "{old:?}");
                    if draw.percent(50) {
                        Memory.dealloc(piece, old);
                        continue;
                    }
                    let grown = Memory.realloc(piece, old, bytes);
                    let kept = old.size().min(bytes);
                    assert!(
                        (0..kept).all(|byte| *grown.add(byte) == mark),
                        "{old:?} to {bytes}"
                    );
                    let layout = Layout::from_size_align(bytes, old.align()).unwrap();
                    grown.write_bytes(mark, bytes);
                    held.push((grown, layout, mark));
                    continue;
                }
                let piece = Memory.alloc(layout);
                assert!(
                    !piece.is_null() && piece.addr().is_multiple_of(align),
                    "{layout:?}"
                );
                piece.write_bytes(mark, bytes);
                held.push((piece, layout, mark));
            }
        }
    }
}
