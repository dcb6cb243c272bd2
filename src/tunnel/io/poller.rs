//! The epoll set with which the sender thread waits for frames.

use std::io;
use std::os::fd::{AsFd, AsRawFd, RawFd};

use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};

use crate::linux::tap::Tap;

/// Maximum number of events returned by one wait.
const MAX_EVENTS: usize = 64;

/// An epoll set of TAP devices, in which another thread can temporarily pause individual devices.
#[derive(Debug)]
pub(crate) struct TapPoller {
    epoll: Epoll,
}

impl TapPoller {
    /// Creates a set that contains only the wakeup descriptor.
    pub(crate) fn new(wake: impl AsFd) -> io::Result<Self> {
        let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
        let event = event(EpollFlags::EPOLLIN, wake.as_fd().as_raw_fd());
        epoll.add(wake, event)?;
        Ok(Self { epoll })
    }

    /// Blocks until at least one descriptor is readable, and stores those descriptors in `ready`.
    pub(crate) fn wait(&self, ready: &mut Vec<RawFd>) {
        ready.clear();
        let mut events = [EpollEvent::empty(); MAX_EVENTS];
        // With a valid descriptor and buffer, the only possible error is `EINTR`.
        let count = self.epoll.wait(&mut events, EpollTimeout::NONE);
        let descriptors = events[..count.unwrap_or(0)].iter().map(EpollEvent::data);
        ready.extend(descriptors.filter_map(|data| RawFd::try_from(data).ok()));
    }

    /// Adds a TAP to the set.
    pub(crate) fn add(&self, tap: &Tap) {
        if let Err(errno) = self.epoll.add(tap, readable(tap)) {
            tracing::warn!(tap = tap.name(), %errno, "cannot watch a TAP device");
        }
    }

    /// Removes a TAP from the set.
    pub(crate) fn remove(&self, tap: &Tap) {
        // The TAP may have been removed already when its device disappeared.
        let _ = self.epoll.delete(tap);
    }

    /// Suppresses events for a TAP until [`resume`](Self::resume), while the caller reads it
    /// itself. A needless wakeup costs about 30 µs on a virtual machine.
    pub(crate) fn pause(&self, tap: &Tap) {
        let mut nothing = event(EpollFlags::empty(), tap.descriptor());
        // Fails if the TAP is not in the set, in which case there is nothing to pause.
        let _ = self.epoll.modify(tap, &mut nothing);
    }

    /// Re-enables events for a TAP. Any frames still queued are reported immediately.
    pub(crate) fn resume(&self, tap: &Tap) {
        let _ = self.epoll.modify(tap, &mut readable(tap));
    }
}

fn readable(tap: &Tap) -> EpollEvent {
    event(EpollFlags::EPOLLIN, tap.descriptor())
}

fn event(flags: EpollFlags, descriptor: RawFd) -> EpollEvent {
    EpollEvent::new(flags, u64::from(descriptor.unsigned_abs()))
}
