//! Tuning of glibc's allocator, and a count of the memory in use.

#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicUsize, Ordering};

use nix::libc;

static ALLOCATED: AtomicUsize = AtomicUsize::new(0);

/// The system's allocator, with a count of the bytes in use.
///
/// The process's size hides a leak of several megabytes, because it also includes glibc's caches
/// for each thread and the free memory that glibc has kept. mallinfo(3) counts those caches too.
#[derive(Debug)]
pub struct CountingAllocator;

// SAFETY: every call is passed on to `System` unchanged, and returns its result.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the contract of this method.
        let block = unsafe { System.alloc(layout) };
        count(block, 0, layout.size())
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the contract of this method.
        let block = unsafe { System.alloc_zeroed(layout) };
        count(block, 0, layout.size())
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        // SAFETY: the caller upholds the contract of this method, and `System` allocated `block`.
        let block = unsafe { System.realloc(block, layout, new_size) };
        count(block, layout.size(), new_size)
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the caller upholds the contract of this method, and `System` allocated `block`.
        unsafe { System.dealloc(block, layout) };
        ALLOCATED.fetch_sub(layout.size(), Ordering::Relaxed);
    }
}

/// Returns the bytes in use, or 0 unless [`CountingAllocator`] is the global allocator.
pub fn allocated() -> usize {
    ALLOCATED.load(Ordering::Relaxed)
}

/// Makes all threads share one malloc arena. Call this before starting any threads.
///
/// By default, glibc creates up to eight arenas per CPU (`M_ARENA_MAX` in mallopt(3)), and each
/// retains its freed memory. The daemon has a dozen or more threads, most of which allocate very
/// little.
pub fn share_heap() {
    // SAFETY: `mallopt` takes no pointers. It fails only for unknown parameters, and then has no
    // effect.
    unsafe { libc::mallopt(libc::M_ARENA_MAX, 1) };
}

/// Returns freed memory to the system. On its own, glibc trims only the top of the heap.
pub fn release() {
    // SAFETY: malloc_trim(3) takes no pointers and touches only unallocated memory.
    unsafe { libc::malloc_trim(0) };
}

/// Records a block's change of size, unless the allocation has failed, and returns the block.
fn count(block: *mut u8, old_size: usize, new_size: usize) -> *mut u8 {
    if !block.is_null() {
        // Atomic addition wraps around, so this also subtracts.
        ALLOCATED.fetch_add(new_size.wrapping_sub(old_size), Ordering::Relaxed);
    }
    block
}
