//! How the daemon's threads share memory.

#![allow(unsafe_code)]

use nix::libc;

/// Has all threads take memory from one heap. Call it before there are other threads.
///
/// The C library gives threads heaps of their own, up to eight for each processor (`mallopt(3)`,
/// `M_ARENA_MAX`), and each keeps what was freed in it. The daemon has a dozen threads, more where there are
/// more processors, and most of them hardly need memory.
pub fn share_heap() {
    // SAFETY: the call takes two numbers and sets a parameter of the allocator.
    // It fails only for parameters that the C library does not know; then all is as before.
    unsafe { libc::mallopt(libc::M_ARENA_MAX, 1) };
}

/// Gives the memory that was freed back to the system. By itself the C library does that only at the end of the heap.
pub fn release() {
    // SAFETY: the call takes a number, and touches only memory that is not allocated (`malloc_trim(3)`).
    unsafe { libc::malloc_trim(0) };
}
