//! Looks up the destinations of local frames, and turns the frames into jobs.

use std::sync::Arc;

use weave_common::forwarding::{Forwarding, Via};
use weave_common::types::{Mac, PeerId};
use weave_linux::tap::{Gso, VNET_HEADER, VnetHeader};

use super::job::{Frame, Job, Queued};
use crate::packet::classifier::QueueId;
use crate::packet::frame::complete_checksum;
use crate::packet::gso::{self, Part};
use crate::path::table::{PeerEntry, Table};
use crate::stats::{DropReason, Drops};

/// Forwards the frames of one segment.
pub(super) struct Forwarder<'a> {
    pub(super) table: &'a Table,
    pub(super) drops: &'a Drops,
    pub(super) vni: u32,
    pub(super) forwarding: &'a Forwarding,
}

impl Forwarder<'_> {
    /// Appends a job for each destination of a frame. `buffer` starts with the virtio-net header.
    pub(super) fn forward(&self, queue: QueueId, mut buffer: Vec<u8>, jobs: &mut Vec<Queued>) {
        let Some((vnet, destination)) = parse(&mut buffer) else {
            self.drops.count(DropReason::Malformed);
            return;
        };
        let frame = Frame {
            vni: self.vni,
            vnet,
            buffer: Arc::new(buffer),
            part: Part::WHOLE,
        };

        let forwarding = self.forwarding;
        let next_hop = forwarding
            .unicast
            .get(destination)
            .or_else(|| forwarding.learned.get(destination));

        match next_hop {
            Some(Via::Tunnel(id)) => {
                if let Some(peer) = self.peer(id) {
                    peer.counters.used.mark();
                    push(peer, queue, &frame, jobs);
                }
            }
            // The kernel's VXLAN device handles this destination.
            Some(Via::Vxlan(_)) => {}
            // Flooding does not mark paths as used, or one broadcast would have every peer probed.
            None => {
                for via in forwarding.flood_list(frame.bytes()) {
                    if let Via::Tunnel(id) = via
                        && let Some(peer) = self.peer(*id)
                    {
                        push(peer, queue, &frame, jobs);
                    }
                }
            }
        }
    }

    /// Looks up a peer, and counts a drop if the tunnel does not know it.
    fn peer(&self, id: PeerId) -> Option<&PeerEntry> {
        let peer = self.table.peer(id);
        if peer.is_none() {
            self.drops.count(DropReason::NoSession);
        }
        peer
    }
}

/// Appends the jobs that send a frame to one peer.
fn push(peer: &PeerEntry, queue: QueueId, frame: &Frame, jobs: &mut Vec<Queued>) {
    let mut push_frame = |frame| {
        jobs.push(Queued {
            outlet: peer.outlet.clone(),
            queue,
            job: Job::Send { to: peer.id, frame },
        });
    };

    // A whole super-frame would occupy a link of 20 Mb/s for 26 ms, and dropping it would cost
    // dozens of packets.
    let Some(pieces) = gso::split(frame.bytes(), &frame.vnet, peer.max_burst()) else {
        for part in Part::all(frame.bytes().len()) {
            push_frame(Frame {
                part,
                ..frame.clone()
            });
        }
        return;
    };
    for (vnet, buffer) in pieces {
        push_frame(Frame {
            vni: frame.vni,
            vnet,
            buffer: Arc::new(buffer),
            part: Part::WHOLE,
        });
    }
}

/// Returns the virtio-net header and the destination of what was read from a tap.
fn parse(buffer: &mut [u8]) -> Option<(VnetHeader, Mac)> {
    let (header, frame) = buffer.split_first_chunk_mut::<VNET_HEADER>()?;
    let mut vnet = VnetHeader::decode(header)?;

    // The wire format cannot express a checksum offset above 255, so complete such checksums here.
    if vnet.gso == Gso::None && vnet.csum_start > u16::from(u8::MAX) {
        complete_checksum(frame, vnet.csum_start.into(), vnet.csum_offset.into());
        vnet.csum_start = 0;
    }
    Some((vnet, Mac::new(*frame.first_chunk()?)))
}
