//! The VXLAN probe message, and the interface for exchanging it with peers.

use std::io;
use std::time::Duration;

use weave_common::types::{PeerId, Vni};

/// VNI reserved for probes. It is never assigned to a segment.
pub const PROBE_VNI: Vni = Vni::LAST;

/// Magic number at the start of every probe message.
const MAGIC: [u8; 4] = *b"wvxp";
/// Maximum probe size in bytes (an Ethernet jumbo frame).
pub const MAX_PROBE_SIZE: u16 = 9216;

/// Sends probes to peers and receives theirs.
pub trait ProbeIo: Send + 'static {
    /// Sends a probe to a peer, padded to a frame of `size` bytes.
    ///
    /// With `offloads`, the probe is sent like a container's TCP traffic: as one double-size packet
    /// that the NIC must checksum and split into two frames.
    ///
    /// # Errors
    /// Returns `EMSGSIZE` if the frame exceeds the local device's MTU, and `Unsupported` if the
    /// kernel does not accept offloaded packets.
    fn send(&mut self, to: PeerId, probe: &Message, size: u16, offloads: bool) -> io::Result<()>;

    /// Waits up to `timeout` for a message and returns it along with its sender.
    ///
    /// # Errors
    /// Returns `WouldBlock` if no message arrived.
    fn receive(&mut self, timeout: Duration) -> io::Result<(Message, PeerId)>;

    /// Returns a function that interrupts the current or next [`receive`](Self::receive) from
    /// another thread.
    fn waker(&self) -> Box<dyn Fn() + Send + Sync>;
}

/// A probe or a probe reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Message {
    /// Sequence number, echoed in the reply.
    pub seq: u64,
    /// `true` for a reply, `false` for a probe.
    pub is_reply: bool,
}

impl Message {
    /// Encoded length in bytes.
    pub(crate) const LEN: usize = 16;

    /// Encodes the message without padding.
    pub fn encode(&self) -> [u8; Self::LEN] {
        let mut bytes = [0; Self::LEN];
        bytes[..4].copy_from_slice(&MAGIC);
        bytes[4] = u8::from(self.is_reply);
        bytes[8..].copy_from_slice(&self.seq.to_be_bytes());
        bytes
    }

    /// Decodes a message, or returns `None` if `bytes` does not start with a valid one.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes: &[u8; Self::LEN] = bytes.first_chunk()?;
        if bytes[..4] != MAGIC || bytes[4] > 1 {
            return None;
        }

        Some(Self {
            seq: u64::from_be_bytes(*bytes.last_chunk()?),
            is_reply: bytes[4] == 1,
        })
    }
}
