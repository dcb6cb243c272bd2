//! Looks up the destination of local frames and sends them.

use std::sync::Arc;

use super::outbox::Outbox;
use super::shared::Shared;
use crate::common::forwarding::Via;
use crate::common::types::Mac;
use crate::linux::tap::{Gso, VNET_HEADER, VnetHeader};
use crate::tunnel::packet::frame::complete_checksum;
use crate::tunnel::path::table::Table;

/// Forwards frames from the TAP devices to peers. Each worker has its own.
pub(crate) struct Forwarder {
    outbox: Outbox,
}

impl Forwarder {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Self {
            outbox: Outbox::new(shared),
        }
    }

    /// Sends the frames passed to [`forward`](Self::forward), which must have used the same table.
    pub(crate) fn flush(&mut self, table: &Table) {
        self.outbox.flush(table);
    }

    /// Queues a frame for its destinations. `segment` is an index into the table's segments, and
    /// `buffer` starts with the virtio-net header.
    pub(crate) fn forward(&mut self, table: &Table, segment: usize, buffer: &mut [u8]) {
        let Some((vnet, frame)) = parse(buffer) else {
            return;
        };
        let Some(destination) = frame.first_chunk().copied().map(Mac::new) else {
            return;
        };

        let forwarding = &table.segments[segment].forwarding;
        let next_hop = forwarding
            .unicast
            .get(destination)
            .or_else(|| forwarding.learned.get(destination));

        match next_hop {
            Some(Via::Tunnel(peer)) => {
                if let Some(&slot) = table.slots.get(&peer) {
                    table.peers[slot].counters.mark_used();
                    self.outbox.push(table, segment, slot, frame, &vnet);
                }
            }
            // The kernel's VXLAN device handles this destination.
            Some(Via::Vxlan(_)) => {}
            // Flooding does not mark paths as used, or one broadcast would have every peer probed.
            None => {
                for via in forwarding.flood_list(frame) {
                    if let Via::Tunnel(peer) = via
                        && let Some(&slot) = table.slots.get(peer)
                    {
                        self.outbox.push(table, segment, slot, frame, &vnet);
                    }
                }
            }
        }
    }
}

/// Splits what was read from a TAP device into the virtio-net header and the frame.
fn parse(buffer: &mut [u8]) -> Option<(VnetHeader, &[u8])> {
    let (header, frame) = buffer.split_first_chunk_mut::<VNET_HEADER>()?;
    let mut vnet = VnetHeader::decode(header)?;

    // The wire format cannot express a checksum offset above 255, so complete such checksums here.
    if vnet.gso == Gso::None && vnet.csum_start > u16::from(u8::MAX) {
        complete_checksum(frame, vnet.csum_start.into(), vnet.csum_offset.into());
        vnet.csum_start = 0;
    }
    Some((vnet, frame))
}
