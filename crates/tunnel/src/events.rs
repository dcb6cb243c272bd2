//! Events that the workers report to the control thread.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};

use weave_common::types::PeerId;

use super::packet::wire::Probe;

/// Maximum number of queued events.
const MAX_EVENTS: usize = 1024;

/// An event reported by a worker.
pub(crate) enum Event {
    /// The first packet arrived for the receive key with this index.
    FirstUse(u32),
    /// A peer's newest packet arrived from a new address.
    Roamed(PeerId, SocketAddr),
    /// A probe reply arrived.
    ProbeAcked(PeerId, Probe),
    /// A packet could not be relayed because there is no path to this peer.
    RelayRequested(PeerId),
    /// The paths to this peer should be probed now: either a send failed with `EMSGSIZE`, or a
    /// probe arrived from a peer that is considered down.
    ProbeNeeded(PeerId),
}

/// Bounded, non-blocking queue of events for the control thread.
///
/// Events are dropped when the queue is full. This is safe because their causes recur.
pub(crate) struct Events {
    send: Box<dyn Fn(Event) + Send + Sync>,
    queued: AtomicUsize,
}

impl Events {
    /// Puts a bound on an unbounded channel, whose sending function is `send`.
    pub(crate) fn new(send: impl Fn(Event) + Send + Sync + 'static) -> Self {
        Self {
            send: Box::new(send),
            queued: AtomicUsize::new(0),
        }
    }

    pub(crate) fn push(&self, event: Event) {
        if self.queued.load(Ordering::Relaxed) < MAX_EVENTS {
            self.queued.fetch_add(1, Ordering::Relaxed);
            (self.send)(event);
        }
    }

    /// Records that an event has been taken from the channel.
    pub(crate) fn mark_received(&self) {
        self.queued.fetch_sub(1, Ordering::Relaxed);
    }
}
