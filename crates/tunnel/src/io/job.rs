//! The units of work that wait in the scheduler's queues.
//!
//! A received packet must be decrypted before its queue is known, but only one worker at a time
//! reads the socket. So that decryption is not limited to that worker, a job can hold packets in
//! two states:
//!
//! - *Opened* packets have been authenticated and decrypted by the reader. They are whole frames,
//!   or the first chunk to arrive of a super-frame.
//! - *Sealed* packets are the remaining chunks of that super-frame. The reader recognises them by
//!   their cleartext counters, and queues them as they are. Nothing vouches for them until the
//!   worker that serves the job has [opened](super::delivery::open_sealed) them.

use std::ops::Range;
use std::sync::Arc;

use weave_common::types::PeerId;
use weave_linux::tap::{VNET_HEADER, VnetHeader};

use super::outlet::Outlet;
use crate::packet::classifier::QueueId;
use crate::packet::gso::Part;
use crate::packet::wire::BodyHeader;

/// Cost of handling a frame regardless of its length, in bytes. It also covers a job's memory
/// overhead.
const FRAME_COST: usize = 512;

/// A job, and the queue that it belongs in.
#[derive(Debug)]
pub(crate) struct Queued {
    /// The outlet through which the job leaves this host, if any.
    pub(crate) outlet: Option<Arc<Outlet>>,
    pub(crate) queue: QueueId,
    pub(crate) job: Job,
}

impl Queued {
    pub(crate) const fn delivery(queue: QueueId, packets: Packets) -> Self {
        Self {
            outlet: None,
            queue,
            job: Job::Deliver(packets),
        }
    }
}

/// An item in a queue.
#[derive(Debug)]
pub(crate) enum Job {
    /// A local frame to send. It has one job for each part, and for each peer if it is flooded.
    Send { to: PeerId, frame: Frame },
    /// Datagrams to pass on. All but the last are `datagram_size` bytes long.
    Relay {
        to: PeerId,
        buffer: Vec<u8>,
        datagram_size: usize,
    },
    /// Received packets to deliver.
    Deliver(Packets),
}

/// A frame from a tap. Clones share the buffer.
#[derive(Debug, Clone)]
pub(crate) struct Frame {
    pub(crate) vni: u32,
    pub(crate) vnet: VnetHeader,
    /// The frame, after [`VNET_HEADER`] bytes that are no longer needed.
    pub(crate) buffer: Arc<Vec<u8>>,
    /// The part of the frame that is to be sent.
    pub(crate) part: Part,
}

impl Frame {
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.buffer[VNET_HEADER..]
    }
}

/// Consecutive packets that belong to the same queue and have the same key.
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
            Self::Send { frame, .. } => frame.buffer.len() / frame.part.count + FRAME_COST,
            Self::Relay { buffer, .. } => buffer.len() + FRAME_COST,
            Self::Deliver(job) => {
                // Each opened packet starts a frame. The sealed ones are merged into the frame
                // before them, so they add only their bytes. A job with no opened packet is the
                // rest of a frame that began in an earlier job, and may need a write of its own.
                let opened = job.packets.iter().filter(|packet| packet.header.is_some());
                let frames = opened.count().max(1);
                job.buffer.len() + FRAME_COST * frames
            }
        }
    }

    /// Returns the job's buffer, unless other jobs still need it.
    pub(crate) fn into_buffer(self) -> Option<Vec<u8>> {
        match self {
            Self::Send { frame, .. } => Arc::into_inner(frame.buffer),
            Self::Relay { buffer, .. } | Self::Deliver(Packets { buffer, .. }) => Some(buffer),
        }
    }
}
