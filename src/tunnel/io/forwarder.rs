//! Reads frames from the TAP devices, looks up their destination and queues them for sending.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

use nix::libc;

use super::batch::{MAX_PACKED_FRAME, Outbox};
use super::poller::TapPoller;
use crate::common::forwarding::Via;
use crate::common::types::{Mac, PeerId};
use crate::linux::tap::{Gso, VNET_HEADER, VnetHeader};
use crate::linux::udp::UdpSocket;
use crate::tunnel::control::Events;
use crate::tunnel::packet::frame::complete_checksum;
use crate::tunnel::path::table::Table;

/// Maximum size of a frame and its virtio-net header, in bytes (tun's `gso_max_size` is 64 KiB).
const MAX_FRAME_LEN: usize = 64 * 1024 + 256;
/// Maximum number of frames read from one TAP before moving on to the next.
const MAX_READ_BATCH: usize = 64;
/// Maximum number of replies that the receiver thread sends from one TAP before receiving again.
const MAX_INLINE_REPLIES: usize = 32;

/// Forwards frames from the TAP devices to peers.
///
/// A thread holds the forwarder exclusively from reading a frame until sending it. This keeps each
/// flow in order, whichever thread reads its frames.
pub(crate) struct Forwarder {
    out: Outbox,
    frame: Vec<u8>,
    scratch: Vec<u8>,
}

impl Forwarder {
    pub(crate) fn new(socket: Arc<UdpSocket>, events: Events) -> Self {
        Self {
            out: Outbox::new(socket, events),
            frame: vec![0; MAX_FRAME_LEN],
            scratch: vec![0; MAX_FRAME_LEN],
        }
    }

    /// Forwards a batch of frames from one TAP. Returns `false` if the device no longer exists.
    pub(crate) fn drain(&mut self, table: &Table, index: usize) -> bool {
        let mut alive = true;
        for _ in 0..MAX_READ_BATCH {
            if let Err(error) = self.forward_next(table, index) {
                alive = is_transient(&error);
                if !alive {
                    let name = table.segments[index].tap.name();
                    tracing::warn!(tap = name, %error, "cannot read from TAP device; it is gone");
                }
                break;
            }
        }
        self.out.flush(table);
        alive
    }

    /// Forwards a container's immediate replies to frames that were just written to its TAP.
    /// Returns `true` if the TAP was fully drained.
    ///
    /// The caller must get back to receiving quickly. This therefore sends only a few small frames,
    /// leaves the rest to the sender thread, and drops packets if the socket buffer is full.
    pub(crate) fn forward_replies(&mut self, table: &Table, index: usize) -> bool {
        self.out.set_blocking(false);
        let mut drained = false;
        for _ in 0..MAX_INLINE_REPLIES {
            match self.forward_next(table, index) {
                Ok(len) if len <= MAX_PACKED_FRAME => {}
                Ok(_) => break,
                Err(_) => {
                    drained = true;
                    break;
                }
            }
        }
        self.out.flush(table);
        self.out.set_blocking(true);
        drained
    }

    /// Reads and forwards one frame, and returns its length.
    fn forward_next(&mut self, table: &Table, index: usize) -> io::Result<usize> {
        let len = table.segments[index].tap.read(&mut self.frame)?;
        self.forward(table, index, len);
        Ok(len.saturating_sub(VNET_HEADER))
    }

    fn forward(&mut self, table: &Table, index: usize, len: usize) {
        let segment = &table.segments[index];
        let Some((header, frame)) = self.frame[..len].split_first_chunk_mut::<VNET_HEADER>() else {
            return;
        };
        let Some(mut vnet) = VnetHeader::decode(header) else {
            return;
        };
        let Some(mac) = frame.first_chunk().map(|mac| Mac::new(*mac)) else {
            return;
        };
        // The wire format cannot express a checksum offset above 255, so complete such checksums
        // here.
        if vnet.gso == Gso::None && vnet.csum_start > u16::from(u8::MAX) {
            complete_checksum(frame, vnet.csum_start.into(), vnet.csum_offset.into());
            vnet.csum_start = 0;
        }
        let frame = &frame[..];
        let mut emit = |peer: &PeerId| {
            if let Some(slot) = table.slots.get(peer) {
                self.out
                    .emit(table, index, *slot, frame, &vnet, &mut self.scratch);
            }
        };
        let forwarding = &segment.forwarding;
        let known = forwarding.unicast.get(mac);
        match known.or_else(|| forwarding.learned.get(mac)) {
            Some(Via::Tunnel(peer)) => {
                if let Some(slot) = table.slots.get(&peer) {
                    table.peers[*slot].counters.mark_used();
                }
                emit(&peer);
            }
            // The kernel's VXLAN device handles this destination.
            Some(Via::Vxlan(_)) => {}
            None => {
                for via in forwarding.flood_list(frame) {
                    if let Via::Tunnel(peer) = via {
                        emit(peer);
                    }
                }
            }
        }
    }
}

/// A [`Forwarder`] shared by the sender and receiver threads.
#[derive(Clone)]
pub(crate) struct SharedForwarder {
    forwarder: Arc<Mutex<Forwarder>>,
    /// The sender thread's epoll set.
    pub(crate) poller: Arc<TapPoller>,
}

impl SharedForwarder {
    pub(crate) fn new(forwarder: Forwarder, poller: TapPoller) -> Self {
        Self {
            forwarder: Arc::new(Mutex::new(forwarder)),
            poller: Arc::new(poller),
        }
    }

    /// Locks the forwarder, blocking until it is available.
    pub(crate) fn lock(&self) -> MutexGuard<'_, Forwarder> {
        // A panic aborts the process, except in tests. Do not ignore poisoning there: the panicking
        // thread may have left unencrypted data in the outbox.
        self.forwarder
            .lock()
            .expect("forwarder lock is not poisoned")
    }

    /// Locks the forwarder if it is available.
    pub(crate) fn try_lock(&self) -> Option<MutexGuard<'_, Forwarder>> {
        self.forwarder.try_lock().ok()
    }
}

/// Returns `true` if a read error is transient.
fn is_transient(error: &io::Error) -> bool {
    match error.raw_os_error() {
        Some(libc::EAGAIN | libc::EINTR) => true,
        code => {
            tracing::debug!(?code, "read from a TAP device failed");
            false
        }
    }
}
