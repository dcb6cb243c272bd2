//! Enters the host's mount namespace.

use std::fs::File;
use std::io;

use nix::sched::{CloneFlags, setns};

/// The mount namespace of the host's init process. Requires the host's PID namespace.
const OF_HOST: &str = "/proc/1/ns/mnt";

/// Moves the process into the host's mount namespace.
///
/// The process then sees the host's files, and its mounts outlive it. It must be single-threaded
/// (setns(2)).
///
/// # Errors
/// Fails without the privileges requested in the plugin's manifest.
pub fn enter_host() -> io::Result<()> {
    Ok(setns(File::open(OF_HOST)?, CloneFlags::CLONE_NEWNS)?)
}
