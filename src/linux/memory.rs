//! Tuning of glibc's allocator.

#![allow(unsafe_code)]

use nix::libc;

/// Makes all threads share one malloc arena. Call this before starting any threads.
///
/// By default, glibc creates up to eight arenas per CPU (`M_ARENA_MAX` in mallopt(3)), and each
/// retains its freed memory. The daemon has a dozen or more threads, most of which allocate very
/// little.
pub(crate) fn share_heap() {
    // SAFETY: `mallopt` takes no pointers. It fails only for unknown parameters, and then has no
    // effect.
    unsafe { libc::mallopt(libc::M_ARENA_MAX, 1) };
}

/// Returns freed memory to the system. On its own, glibc trims only the top of the heap.
pub(crate) fn release() {
    // SAFETY: malloc_trim(3) takes no pointers and touches only unallocated memory.
    unsafe { libc::malloc_trim(0) };
}
