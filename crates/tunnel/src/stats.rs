//! Lock-free traffic and drop counters.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use weave_linux::link::Traffic;

use super::crypto::seal::OpenError;

/// Reason for dropping a packet or frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(usize)]
pub(crate) enum DropReason {
    /// No keys are established with the peer yet.
    NoSession,
    /// The peer's address is not known.
    NoPath,
    /// The frame exceeds the path MTU and cannot be fragmented.
    TooLarge,
    /// The packet exceeds the path MTU, and an ICMP "packet too big" error was returned.
    PacketTooBig,
    /// The kernel failed to send the datagram.
    SendFailed,
    /// The datagram is not a tunnel packet.
    Garbage,
    /// The packet's receiver index refers to an unknown or retired key.
    UnknownKey,
    /// The packet is a duplicate or is older than the replay window.
    Replayed,
    /// The packet failed authentication.
    Forged,
    /// A packet to be relayed came from an address that belongs to no peer.
    RelayRefused,
    /// A packet to be relayed has an unreachable destination or has exceeded its hop limit.
    RelayFailed,
    /// The frame has invalid headers.
    Malformed,
    /// The frame belongs to a segment that does not exist on this host.
    NoSegment,
    /// Reading the frame from the tap, or writing it there, failed.
    DeviceFailed,
    /// Some of the frame's tunnel fragments never arrived.
    Incomplete,
    /// The kernel dropped the datagram because the socket's receive buffer was full, or because its
    /// checksum was wrong.
    SocketOverflow,
}

impl DropReason {
    /// Every reason with its metric label.
    const ALL: [(Self, &str); 16] = [
        (Self::NoSession, "no_session"),
        (Self::NoPath, "no_path"),
        (Self::TooLarge, "too_large"),
        (Self::PacketTooBig, "answered_too_big"),
        (Self::SendFailed, "send_failed"),
        (Self::Garbage, "garbage"),
        (Self::UnknownKey, "unknown_key"),
        (Self::Replayed, "replayed"),
        (Self::Forged, "forged"),
        (Self::RelayRefused, "relay_refused"),
        (Self::RelayFailed, "relay_failed"),
        (Self::Malformed, "malformed"),
        (Self::NoSegment, "no_segment"),
        (Self::DeviceFailed, "device_failed"),
        (Self::Incomplete, "incomplete"),
        (Self::SocketOverflow, "socket_overflow"),
    ];
}

impl From<OpenError> for DropReason {
    fn from(error: OpenError) -> Self {
        match error {
            OpenError::Replayed => Self::Replayed,
            OpenError::Forged => Self::Forged,
        }
    }
}

/// Drop counters, one per [`DropReason`].
#[derive(Debug, Default)]
pub(crate) struct Drops([AtomicU64; DropReason::ALL.len()]);

impl Drops {
    /// Counts a dropped packet or frame.
    pub(crate) fn count(&self, reason: DropReason) {
        self.add(reason, 1);
    }

    /// Counts several dropped packets or frames at once.
    pub(crate) fn add(&self, reason: DropReason, count: u64) {
        self.0[reason as usize].fetch_add(count, Ordering::Relaxed);
    }

    fn get(&self, reason: DropReason) -> u64 {
        self.0[reason as usize].load(Ordering::Relaxed)
    }

    /// Returns the non-zero counters, keyed by metric label.
    pub(crate) fn snapshot(&self) -> BTreeMap<String, u64> {
        DropReason::ALL
            .into_iter()
            .map(|(reason, label)| (label.to_owned(), self.get(reason)))
            .filter(|(_, count)| *count > 0)
            .collect()
    }
}

/// Packet and byte counters for one direction.
///
/// Aligned to a cache line to avoid false sharing, since the directions are often updated by
/// different workers.
#[derive(Debug, Default)]
#[repr(align(64))]
pub(crate) struct TrafficCounter {
    packets: AtomicU64,
    bytes: AtomicU64,
}

impl TrafficCounter {
    pub(crate) fn count(&self, packets: u64, bytes: u64) {
        self.packets.fetch_add(packets, Ordering::Relaxed);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn snapshot(&self) -> Traffic {
        Traffic {
            packets: self.packets.load(Ordering::Relaxed),
            bytes: self.bytes.load(Ordering::Relaxed),
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct PeerCounters {
    /// Traffic to the peer. Includes failed sends, which are also counted in `drops`.
    pub(crate) sent: TrafficCounter,
    /// Authenticated traffic from the peer.
    pub(crate) received: TrafficCounter,
    /// Traffic relayed to the peer. Includes failed sends, which are also counted in `drops`.
    pub(crate) relayed: TrafficCounter,
    /// Packets and frames to or from the peer that were dropped.
    pub(crate) drops: Drops,
    /// Set when this host sends a unicast frame to the peer.
    pub(crate) used: Activity,
    /// Set when this host relays a packet to the peer.
    pub(crate) relayed_to: Activity,
}

/// Whether something has happened since the flag was last taken.
#[derive(Debug, Default)]
pub(crate) struct Activity(AtomicBool);

impl Activity {
    pub(crate) fn mark(&self) {
        // The flag is usually set already. Skipping the store keeps the cache line shared.
        if !self.0.load(Ordering::Relaxed) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    /// Returns and clears the flag.
    pub(crate) fn take(&self) -> bool {
        self.0.load(Ordering::Relaxed) && self.0.swap(false, Ordering::Relaxed)
    }
}
