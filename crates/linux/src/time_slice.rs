//! The time slice of a thread (`sched_setattr(2)`).

#![allow(unsafe_code)]

use std::ptr;

use nix::errno::Errno;
use tracing::warn;

/// The shortest slice that the kernel allows, in nanoseconds. The default is a few milliseconds.
const SHORTEST_SLICE: u64 = 100_000;

/// Lets the calling thread run sooner after it wakes up, in exchange for shorter turns.
///
/// This does not change its share of the CPU time, and needs no capability. It has no effect before
/// Linux 6.12. A failure is only logged.
pub fn shorten() {
    // Keep the policy and the nice value, which the operator may have chosen.
    let shortened = attributes().and_then(|mut attributes| {
        attributes.sched_runtime = SHORTEST_SLICE;
        set_attributes(&attributes)
    });
    if let Err(error) = shortened {
        warn!(%error, "failed to shorten a thread's time slice; latency is higher on a busy host");
    }
}

fn attributes() -> Result<libc::sched_attr, Errno> {
    // SAFETY: The structure consists of integers.
    let mut attributes: libc::sched_attr = unsafe { std::mem::zeroed() };
    let pointer = ptr::from_mut(&mut attributes);
    let size = size_of::<libc::sched_attr>();

    // SAFETY: The kernel writes at most `size` bytes.
    Errno::result(unsafe { libc::syscall(libc::SYS_sched_getattr, 0, pointer, size, 0) })?;
    Ok(attributes)
}

fn set_attributes(attributes: &libc::sched_attr) -> Result<(), Errno> {
    assert!(attributes.size as usize <= size_of::<libc::sched_attr>());
    let pointer = ptr::from_ref(attributes);

    // SAFETY: The kernel reads as many bytes as the `size` field says, which was checked above.
    Errno::result(unsafe { libc::syscall(libc::SYS_sched_setattr, 0, pointer, 0) })?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[test]
    fn changes_the_slice_but_not_the_nice_value() {
        let test = || {
            let mut before = attributes().unwrap();
            before.sched_nice = 19;
            set_attributes(&before).unwrap();

            shorten();
            let after = attributes().unwrap();
            assert_eq!(after.sched_nice, 19);
            assert_eq!(after.sched_policy, before.sched_policy);

            // Older kernels report no slice.
            if before.sched_runtime != 0 {
                assert_eq!(after.sched_runtime, SHORTEST_SLICE);
            }
        };
        thread::spawn(test).join().unwrap();
    }
}
