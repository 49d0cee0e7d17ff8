//! The allocator of the program.
//!
//! Servers build JSON trees on one thread and drop them on another. With glibc's allocator a server needs 1.26 times as
//! long for each pod as with mimalloc, with jemalloc 1.34 times.

use std::{
    alloc::{GlobalAlloc, Layout},
    cell::Cell,
    ffi::c_void,
    time::{Duration, Instant},
};

use mimalloc::MiMalloc;

/// mimalloc, without its slower functions for aligned blocks where they are not needed.
pub struct ProgramHeap;

/// Every block of mimalloc has at least this alignment.
const USUAL_ALIGNMENT: usize = size_of::<usize>();

unsafe extern "C" {
    safe fn mi_malloc(size: usize) -> *mut c_void;
    safe fn mi_collect(force: bool);
}

/// How often a thread returns its free memory. A busy server then has to map it again.
pub const TRIM_INTERVAL: Duration = Duration::from_secs(10);

/// How long a daemon keeps an idle thread for blocking work. Such a thread returns its free memory only when it ends.
/// Periodic work goes to each thread in turn, so with Tokio's ten seconds, the threads of a burst would stay forever.
pub const IDLE_THREAD_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns this thread's free memory to the kernel. mimalloc does that only while it allocates and frees pages, so an
/// idle process would keep all the memory that a large request has needed.
pub fn trim() {
    mi_collect(true);
}

/// Calls `trim`, unless this thread has done so recently.
pub fn trim_if_due() {
    thread_local! {
        static TRIMMED_AT: Cell<Instant> = Cell::new(Instant::now());
    }

    if TRIMMED_AT.get().elapsed() >= TRIM_INTERVAL {
        trim();
        TRIMMED_AT.set(Instant::now());
    }
}

// SAFETY: all blocks are mimalloc's, which frees and resizes them whichever of its functions made them.
unsafe impl GlobalAlloc for ProgramHeap {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if layout.align() <= USUAL_ALIGNMENT {
            mi_malloc(layout.size()).cast()
        } else {
            unsafe { MiMalloc.alloc(layout) }
        }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        unsafe { MiMalloc.alloc_zeroed(layout) }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        unsafe { MiMalloc.dealloc(block, layout) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        unsafe { MiMalloc.realloc(block, layout, size) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_have_the_alignment_that_was_asked_for() {
        for alignment in [1, 8, 16, 64, 4096] {
            for size in [1, 7, 24, 1000, 70_000] {
                let layout = Layout::from_size_align(size, alignment).unwrap();
                // SAFETY: no size is zero, and each block is freed once, with its layout.
                let blocks = [(); 4].map(|()| unsafe { ProgramHeap.alloc(layout) });
                assert!(blocks.iter().all(|block| !block.is_null() && block.addr() % alignment == 0), "{layout:?}");
                blocks.into_iter().for_each(|block| unsafe { ProgramHeap.dealloc(block, layout) });
            }
        }
    }
}
