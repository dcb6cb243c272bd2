//! Keeps the kernel's queue to each underlay address short, so that a backlog stays in ours.
//!
//! The kernel charges a datagram to its socket until the network card has sent it. With a socket
//! for each address, that shows which address is slow, whether the cause is the card, a traffic
//! class or an unanswered ARP request. It also wakes a worker when there is room again.
//!
//! With a single socket, one slow peer would block all others. The sockets share the tunnel's port
//! (`SO_REUSEPORT`) and only send, so `ss` lists that port once more for each address.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use parking_lot::Mutex;
use weave_linux::udp::{SendFailure, Transmit, UdpSocket};

use super::poller::{Interest, Poller};
use super::stream::StreamBacklog;
use crate::fair_queue::{self, Window};

/// The part of a stand-in's receive buffer that is used, in bytes. The kernel frees that buffer in
/// large steps, which would make the window grow to whatever it is allowed.
const STREAM_CAPACITY: usize = 384 * 1024;

/// The way out to one underlay address. All peers behind the same relay share it.
#[derive(Debug)]
pub(crate) struct Outlet {
    kind: Kind,
    /// Size of the kernel's buffer in bytes, while the outlet is not full.
    capacity: usize,
    poller: Arc<Poller>,
    state: Mutex<State>,
    /// Bytes sent since the last grant.
    sent: AtomicUsize,
    /// A copy of [`Window::max_burst`], which the readers need for every frame.
    max_burst: AtomicUsize,
}

#[derive(Debug)]
enum Kind {
    /// Datagrams wait in the send buffer of this socket.
    Udp(UdpSocket),
    /// Datagrams wait in the receive buffer of the stand-in for a TCP connection.
    Stream(Arc<StreamBacklog>),
}

#[derive(Debug)]
struct State {
    window: Window,
    /// Whether the poller is watching for room.
    is_watched: bool,
}

impl Outlet {
    /// Opens an outlet that sends from the same address and port as `socket`.
    pub(crate) fn udp(socket: &UdpSocket, poller: Arc<Poller>) -> io::Result<Self> {
        let sender = socket.open_sender()?;
        let capacity = sender.send_buffer_size()?;
        Ok(Self::new(Kind::Udp(sender), capacity, poller))
    }

    /// Creates an outlet to a TCP connection.
    pub(crate) fn stream(backlog: Arc<StreamBacklog>, poller: Arc<Poller>) -> Self {
        Self::new(Kind::Stream(backlog), STREAM_CAPACITY, poller)
    }

    fn new(kind: Kind, capacity: usize, poller: Arc<Poller>) -> Self {
        let window = Window::new(capacity, Instant::now());
        Self {
            kind,
            capacity,
            poller,
            sent: AtomicUsize::new(0),
            max_burst: AtomicUsize::new(window.max_burst()),
            state: Mutex::new(State {
                window,
                is_watched: false,
            }),
        }
    }

    /// Sends like [`UdpSocket::send`]. `main` is the tunnel's main socket.
    pub(crate) fn send(
        &self,
        main: &UdpSocket,
        buffer: &[u8],
        transmits: &[Transmit],
        failed: impl FnMut(SendFailure),
    ) {
        let socket = match &self.kind {
            Kind::Udp(socket) => socket,
            Kind::Stream(_) => main,
        };
        socket.send(buffer, transmits, failed);

        let bytes = transmits.iter().map(|transmit| transmit.range.len()).sum();
        self.sent.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Returns the length of the longest frame that should be queued in one piece, in bytes.
    pub(crate) fn max_burst(&self) -> usize {
        self.max_burst.load(Ordering::Relaxed)
    }

    fn try_grant(&self, now: Instant) -> io::Result<usize> {
        let mut state = self.state.lock();
        if state.is_watched {
            state.is_watched = false;
            self.unwatch()?;
        }

        let queued = match &self.kind {
            Kind::Udp(socket) => socket.unsent()?,
            Kind::Stream(backlog) => backlog.queued()?,
        };
        let sent = self.sent.swap(0, Ordering::Relaxed);
        let room = state.window.grant(sent, queued, now);
        self.max_burst
            .store(state.window.max_burst(), Ordering::Relaxed);

        if room == 0 {
            self.watch(state.window.low_water())?;
            state.is_watched = true;
        }
        Ok(room)
    }

    /// Makes the poller report this outlet when less than `low_water` bytes are queued.
    fn watch(&self, low_water: usize) -> io::Result<()> {
        match &self.kind {
            Kind::Udp(socket) => {
                // A socket is writable while its buffer is less than half full. The buffer is this
                // small only while nothing is sent, because a send that exceeds it would fail.
                self.poller.watch(socket, Interest::Write)?;
                socket.set_send_buffer_size(2 * low_water);
                Ok(())
            }
            // The stream reports any progress, which is a whole batch.
            Kind::Stream(backlog) => self.poller.watch(backlog, Interest::Read),
        }
    }

    fn unwatch(&self) -> io::Result<()> {
        if let Kind::Udp(socket) = &self.kind {
            socket.set_send_buffer_size(self.capacity);
        }
        self.poller.unwatch(self.descriptor())
    }

    fn descriptor(&self) -> BorrowedFd<'_> {
        match &self.kind {
            Kind::Udp(socket) => socket.as_fd(),
            Kind::Stream(backlog) => backlog.as_fd(),
        }
    }
}

impl fair_queue::Outlet for Arc<Outlet> {
    /// Returns the descriptor that the poller reports.
    fn id(&self) -> i32 {
        self.descriptor().as_raw_fd()
    }

    fn grant(&self, now: Instant) -> usize {
        self.try_grant(now).unwrap_or_else(|error| {
            // Nothing would resume the lane, so let the backlog form in the kernel.
            tracing::debug!(%error, "cannot wait for room in the kernel's queue");
            self.max_burst()
        })
    }
}
