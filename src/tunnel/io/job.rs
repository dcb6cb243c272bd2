//! The units of work that wait in the per-flow queues.

use std::ops::Range;

use crate::tunnel::packet::wire::BodyHeader;

/// Cost of handling a frame regardless of its length, in bytes. It also covers a job's memory
/// overhead.
const FRAME_COST: usize = 512;

/// Work for one flow.
#[derive(Debug)]
pub(crate) enum Job {
    /// A local frame to send. The buffer starts with the virtio-net header.
    Send { vni: u32, buffer: Vec<u8> },
    /// Received packets to deliver.
    Deliver(Packets),
}

/// Consecutive packets of one flow.
#[derive(Debug)]
pub(crate) struct Packets {
    /// Receiver index of the packets' key.
    pub(crate) receiver: u32,
    pub(crate) buffer: Vec<u8>,
    pub(crate) packets: Vec<Packet>,
}

/// A packet in the buffer of [`Packets`].
#[derive(Debug)]
pub(crate) struct Packet {
    /// Position of the whole packet while it is sealed, and of its body afterwards.
    pub(crate) range: Range<usize>,
    pub(crate) counter: u64,
    /// The body header, or `None` until the packet has been authenticated and decrypted.
    pub(crate) header: Option<BodyHeader>,
}

impl Job {
    /// Returns the job's cost for the purposes of fair queueing.
    pub(crate) fn cost(&self) -> usize {
        match self {
            Self::Send { buffer, .. } => buffer.len() + FRAME_COST,
            Self::Deliver(job) => {
                // Sealed packets continue a frame.
                let opened = job.packets.iter().filter(|packet| packet.header.is_some());
                job.buffer.len() + FRAME_COST * opened.count().max(1)
            }
        }
    }

    pub(crate) fn into_buffer(self) -> Vec<u8> {
        match self {
            Self::Send { buffer, .. } | Self::Deliver(Packets { buffer, .. }) => buffer,
        }
    }
}
