//! The epoll set with which the workers wait for frames, datagrams and room to send.

use std::io;
use std::os::fd::{AsFd, AsRawFd, RawFd};

use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};
use nix::sys::eventfd::{EfdFlags, EventFd};
use weave_linux::tap::Tap;
use weave_linux::udp::UdpSocket;

/// Maximum number of events returned by one wait.
const MAX_EVENTS: usize = 64;

/// The readiness to wait for.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Interest {
    Read,
    Write,
}

/// A level-triggered epoll set of the UDP socket, the taps and the outlets that are full.
#[derive(Debug)]
pub(crate) struct Poller {
    epoll: Epoll,
    stop: EventFd,
}

impl Poller {
    /// Creates a set without taps.
    pub(crate) fn new(socket: &UdpSocket) -> io::Result<Self> {
        let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
        let stop = EventFd::from_flags(EfdFlags::EFD_CLOEXEC)?;
        epoll.add(&stop, event(&stop, Interest::Read))?;
        epoll.add(socket, event(socket, Interest::Read))?;
        Ok(Self { epoll, stop })
    }

    /// Stores the ready descriptors in `ready`. If `block` is set, waits until there is one.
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

    /// Adds a tap to the set.
    pub(crate) fn add(&self, tap: &Tap) {
        if let Err(error) = self.watch(tap, Interest::Read) {
            tracing::warn!(tap = tap.name(), %error, "cannot watch a tap");
        }
    }

    /// Removes a tap from the set.
    pub(crate) fn remove(&self, tap: &Tap) {
        // Adding it may have failed.
        let _ = self.unwatch(tap);
    }

    /// Adds a descriptor to the set.
    pub(crate) fn watch(&self, file: impl AsFd, interest: Interest) -> io::Result<()> {
        Ok(self.epoll.add(&file, event(&file, interest))?)
    }

    /// Removes a descriptor from the set.
    pub(crate) fn unwatch(&self, file: impl AsFd) -> io::Result<()> {
        Ok(self.epoll.delete(file)?)
    }

    /// Makes all current and future calls to [`poll`](Self::poll) return at once.
    pub(crate) fn stop(&self) {
        // Fails only if the counter overflows.
        let _ = self.stop.write(1);
    }
}

/// Returns an interest in `file`, with its descriptor as the event data.
fn event(file: impl AsFd, interest: Interest) -> EpollEvent {
    let flags = match interest {
        Interest::Read => EpollFlags::EPOLLIN,
        Interest::Write => EpollFlags::EPOLLOUT,
    };
    let descriptor = file.as_fd().as_raw_fd();
    EpollEvent::new(flags, descriptor.unsigned_abs().into())
}
