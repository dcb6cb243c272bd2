//! Looks up the destination of local frames and sends them.

use std::sync::Arc;

use super::batch::Outbox;
use super::shared::Shared;
use crate::common::forwarding::Via;
use crate::common::types::{Mac, PeerId};
use crate::linux::tap::{Gso, VNET_HEADER, VnetHeader};
use crate::tunnel::packet::frame::complete_checksum;
use crate::tunnel::path::table::Table;

/// Forwards frames from the TAP devices to peers. Each worker has its own.
pub(crate) struct Forwarder {
    out: Outbox,
    scratch: Vec<u8>,
}

impl Forwarder {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Self {
            out: Outbox::new(shared),
            scratch: Vec::new(),
        }
    }

    /// Sends the frames passed to [`forward`](Self::forward), which must have used the same table.
    pub(crate) fn flush(&mut self, table: &Table) {
        self.out.flush(table);
    }

    /// Queues a frame from the segment at `index` for its destinations. `read` starts with the
    /// virtio-net header.
    pub(crate) fn forward(&mut self, table: &Table, index: usize, read: &mut [u8]) {
        let segment = &table.segments[index];
        let Some((header, frame)) = read.split_first_chunk_mut::<VNET_HEADER>() else {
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
