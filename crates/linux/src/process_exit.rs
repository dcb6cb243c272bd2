//! Waits for the end of a process that is not a child (pidfd_open(2), since Linux 5.3).

#![allow(unsafe_code)]

use std::io;
use std::os::fd::{FromRawFd, OwnedFd, RawFd};

use nix::errno::Errno;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Waits until all threads of a process have exited, whether or not its parent has noticed.
///
/// # Errors
/// Fails if there is no such process, or no file descriptor is left.
pub async fn wait_for_exit(pid: u32) -> io::Result<()> {
    // SAFETY: the call takes only integers.
    let result = unsafe { libc::syscall(libc::SYS_pidfd_open, pid, 0) };
    let descriptor = Errno::result(result)? as RawFd;
    // SAFETY: the descriptor is new, so nothing else owns it.
    let descriptor = unsafe { OwnedFd::from_raw_fd(descriptor) };

    // SAFETY: the descriptor is owned, so it stays open for as long as it is registered.
    let process = unsafe { AsyncFd::register_with_interest(descriptor, Interest::READABLE) }?;
    process.readable().await.map(drop)
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::process::Command;

    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn an_exit_is_noticed_before_the_parent_waits() {
        let mut child = Command::new("sleep").arg("600").spawn().unwrap();
        let mut exit = pin!(wait_for_exit(child.id()));
        assert!(exit.as_mut().now_or_never().is_none());

        child.kill().unwrap();
        exit.await.unwrap();
        child.wait().unwrap();
    }
}
