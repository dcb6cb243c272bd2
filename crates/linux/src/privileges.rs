//! Gives up the privileges that the daemon does not use (capabilities(7)).

#![allow(unsafe_code)]

use std::io;

use nix::errno::Errno;
use nix::sys::prctl::set_no_new_privs;

/// The capabilities that the daemon keeps, with their numbers in linux/capability.h.
/// `docs/reference/settings.md` says what each is for.
const CAPABILITIES: [(&str, u32); 9] = [
    ("CAP_CHOWN", 0),
    ("CAP_DAC_OVERRIDE", 1),
    ("CAP_FOWNER", 3),
    ("CAP_NET_BIND_SERVICE", 10),
    ("CAP_NET_ADMIN", 12),
    ("CAP_NET_RAW", 13),
    ("CAP_SYS_CHROOT", 18),
    ("CAP_SYS_PTRACE", 19),
    ("CAP_SYS_ADMIN", 21),
];

/// `_LINUX_CAPABILITY_VERSION_3`, in which a set consists of two words.
const VERSION: u32 = 0x2008_0522;

/// `struct __user_cap_header_struct`.
#[repr(C)]
struct Header {
    version: u32,
    /// Zero stands for the calling thread.
    pid: libc::c_int,
}

/// `struct __user_cap_data_struct`: one word of the effective, permitted and inheritable sets.
type Words = [u32; 3];

/// Sets `no_new_privs`, and drops all other capabilities than `CAPABILITIES` from every set.
///
/// This affects the calling thread, and the threads and processes that it starts afterwards. It
/// must therefore be called while the process has only one thread.
///
/// # Errors
/// Fails if a seccomp filter or a security module refuses a system call.
pub fn restrict() -> io::Result<()> {
    let kept = CAPABILITIES.iter().map(|(_, number)| 1 << number).sum();

    set_no_new_privs()?;
    // This needs `CAP_SETPCAP`, which the next step drops.
    restrict_bounding_set(kept)?;
    restrict_own_sets(kept)
}

fn restrict_bounding_set(kept: u64) -> io::Result<()> {
    for number in (0..u64::BITS).filter(|number| kept & (1 << number) == 0) {
        // SAFETY: this operation takes a number, and accesses no memory.
        let result = unsafe { libc::prctl(libc::PR_CAPBSET_DROP, libc::c_ulong::from(number)) };

        match Errno::result(result) {
            Ok(_) => {}
            // The kernel has no further capabilities.
            Err(Errno::EINVAL) => break,
            // Whoever took `CAP_SETPCAP` away, such as systemd or our supervisor, has chosen the
            // bounding set. With `no_new_privs`, nothing can be regained from it.
            Err(Errno::EPERM) => break,
            Err(errno) => return Err(errno.into()),
        }
    }
    Ok(())
}

/// Restricts the effective, permitted and inheritable sets, and with them the ambient set.
fn restrict_own_sets(kept: u64) -> io::Result<()> {
    let mut header = Header {
        version: VERSION,
        pid: 0,
    };
    let mut sets = [Words::default(); 2];

    // SAFETY: both arguments have the layout of `VERSION`, and outlive the call.
    Errno::result(unsafe { libc::syscall(libc::SYS_capget, &raw mut header, &raw mut sets) })?;

    for (words, mask) in sets.iter_mut().zip([kept as u32, (kept >> 32) as u32]) {
        *words = words.map(|word| word & mask);
    }

    // SAFETY: as above.
    Errno::result(unsafe { libc::syscall(libc::SYS_capset, &raw mut header, &raw const sets) })?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_systemd_unit_and_the_documentation_have_the_same_capabilities() {
        let names = CAPABILITIES.map(|(name, _)| name);

        let unit = include_str!("../../../examples/systemd/weave.service");
        let line = format!("\nCapabilityBoundingSet={}\n", names.join(" "));
        assert!(unit.contains(&line), "{line}");

        let settings = include_str!("../../../docs/reference/settings.md");
        for name in names {
            assert!(settings.contains(&format!("`{name}`")), "{name}");
        }
    }
}
