//! The epoll set with which the workers wait for frames and datagrams.

use std::io;
use std::os::fd::{AsFd, AsRawFd, RawFd};

use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};
use nix::sys::eventfd::{EfdFlags, EventFd};

use crate::linux::tap::Tap;
use crate::linux::udp::UdpSocket;

/// Maximum number of events returned by one wait.
const MAX_EVENTS: usize = 64;

/// A level-triggered epoll set of the UDP socket and the TAP devices.
#[derive(Debug)]
pub(crate) struct Poller {
    epoll: Epoll,
    stop: EventFd,
}

impl Poller {
    /// Creates a set without TAP devices.
    pub(crate) fn new(socket: &UdpSocket) -> io::Result<Self> {
        let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
        let stop = EventFd::from_flags(EfdFlags::EFD_CLOEXEC)?;
        epoll.add(&stop, readable(&stop))?;
        epoll.add(socket, readable(socket))?;
        Ok(Self { epoll, stop })
    }

    /// Stores the readable descriptors in `ready`. If `block` is set, waits until there is one.
    pub(crate) fn poll(&self, block: bool, ready: &mut Vec<RawFd>) {
        let timeout = if block {
            EpollTimeout::NONE
        } else {
            EpollTimeout::ZERO
        };

        // With a valid descriptor and buffer, the only possible error is `EINTR`.
        let mut events = [EpollEvent::empty(); MAX_EVENTS];
        let count = self.epoll.wait(&mut events, timeout).unwrap_or(0);

        ready.clear();
        ready.extend(events[..count].iter().map(|event| event.data() as RawFd));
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

    /// Makes all current and future calls to [`poll`](Self::poll) return at once.
    pub(crate) fn stop(&self) {
        // Fails only if the counter overflows.
        let _ = self.stop.write(1);
    }
}

/// Returns an interest in reading from `file`, with its descriptor as the event data.
fn readable(file: impl AsFd) -> EpollEvent {
    let descriptor = file.as_fd().as_raw_fd();
    EpollEvent::new(EpollFlags::EPOLLIN, descriptor.unsigned_abs().into())
}
