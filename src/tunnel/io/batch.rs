//! The transmit path: segments, packs and seals frames, then sends them in batches.

use std::io::IoSlice;
use std::mem;
use std::sync::Arc;

use nix::libc;

use super::shared::Shared;
use crate::common::types::Vni;
use crate::linux::tap::{Gso, VnetHeader};
use crate::linux::udp::Transmit;
use crate::tunnel::crypto::seal::SendKey;
use crate::tunnel::events::Event;
use crate::tunnel::fragment_count;
use crate::tunnel::packet::frame::ETHERNET;
use crate::tunnel::packet::gso::{MAX_PER_FRAME, Plan, Segments};
use crate::tunnel::packet::wire::{
    BODY_HEADER, BodyHeader, BodyKind, HEADER, OVERHEAD, RECORD_HEADER, Record,
};
use crate::tunnel::packet::{icmp, ip_fragment};
use crate::tunnel::path::table::{Path, Slot, Table};
use crate::tunnel::stats::{DropReason, PeerCounters};

/// Size of the transmit buffer in bytes. Holds several super-frames.
const ARENA_SIZE: usize = 512 * 1024;
/// Maximum size in bytes of a frame that is packed with others. Two such frames fit into one
/// datagram on a 1,500-byte underlay.
const MAX_PACKED_FRAME: usize = 700;

/// A batch of sealed packets waiting to be sent.
pub(crate) struct Outbox {
    shared: Arc<Shared>,
    arena: Vec<u8>,
    used: usize,
    transmits: Vec<Transmit>,
    packers: Vec<Packer>,
}

/// Collects small frames for one peer and segment until the datagram is full or the turn ends.
struct Packer {
    slot: Slot,
    segment: usize,
    body: Vec<u8>,
    frames: u64,
}

impl Outbox {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        Self {
            shared,
            arena: vec![0; ARENA_SIZE],
            used: 0,
            transmits: Vec::with_capacity(256),
            packers: Vec::new(),
        }
    }

    /// Queues a frame for one peer. It may not be sent until [`flush`](Self::flush) is called.
    pub(crate) fn emit(
        &mut self,
        table: &Table,
        segment: usize,
        slot: Slot,
        frame: &[u8],
        vnet: &VnetHeader,
        scratch: &mut Vec<u8>,
    ) {
        let Some(route) = Route::new(table, segment, slot) else {
            return;
        };
        let max_frame = route
            .limit
            .map_or(usize::MAX, |limit| ETHERNET + usize::from(limit));
        let plan = Plan::new(frame, vnet, route.path.capacity().min(max_frame));
        if let Plan::Whole {
            csum_start,
            csum_offset,
        } = plan
            && frame.len() <= MAX_PACKED_FRAME
        {
            self.pack(&route, frame, csum_start, csum_offset);
            return;
        }
        self.flush_packer(table, slot);
        match plan {
            Plan::Whole {
                csum_start,
                csum_offset,
            } => {
                let header = BodyHeader {
                    csum_start,
                    csum_offset,
                    ..route.header(BodyKind::Segment(Gso::None))
                };
                self.send_body(&route, &header, frame);
            }
            Plan::Segments(segments) => self.send_segments(&route, frame, &segments),
            Plan::TooLarge => {
                self.send_large(&route, frame, vnet);
            }
            Plan::DatagramsTooLarge(segments) => {
                for index in 0..segments.count() {
                    scratch.resize(segments.len(index), 0);
                    let single = segments.write_frame(frame, index, scratch);
                    if !self.send_large(&route, scratch, &single) {
                        break;
                    }
                }
            }
            Plan::Malformed => route.counters.drops.count(DropReason::Malformed),
        }
    }

    /// Handles an oversized frame by returning an ICMP error to its sender or by fragmenting it.
    /// Returns `true` if the frame was sent.
    fn send_large(&mut self, route: &Route<'_>, frame: &[u8], vnet: &VnetHeader) -> bool {
        let capacity = route.path.capacity();
        let limit = route
            .limit
            .filter(|limit| frame.len() > ETHERNET + usize::from(*limit));
        let fits = icmp::inner_mtu(capacity, frame).min(limit.unwrap_or(u16::MAX));
        let mut rejected = route.path.settled && route.send_too_big(fits, frame);
        if let Some(limit) = limit.filter(|_| !rejected) {
            // The path MTU may be below the minimum that ICMP can report. In that case, report the
            // remote container's MTU and let the tunnel fragment for the path.
            rejected = route.send_too_big(limit, frame);
        }
        if rejected {
            route.counters.drops.count(DropReason::PacketTooBig);
            return false;
        }
        let Some(limit) = limit else {
            self.send_fragments(route, frame, vnet);
            return true;
        };
        let Some(fragments) = ip_fragment::split(frame, vnet, limit) else {
            route.counters.drops.count(DropReason::TooLarge);
            return false;
        };
        for fragment in &fragments {
            self.send_fragments(route, fragment, &VnetHeader::default());
        }
        true
    }

    /// Sends everything that is queued.
    pub(crate) fn flush(&mut self, table: &Table) {
        self.flush_packers(table);
        self.transmit(table);
    }

    fn pack(&mut self, route: &Route<'_>, frame: &[u8], csum_start: u8, csum_offset: u8) {
        let Ok(len) = u16::try_from(frame.len()) else {
            return;
        };
        let at = self
            .packers
            .iter()
            .position(|packer| packer.slot == route.slot);
        let at = at.unwrap_or_else(|| {
            self.packers.push(Packer {
                slot: route.slot,
                segment: route.segment,
                body: Vec::with_capacity(usize::from(crate::tunnel::path::probe::MAX_PLPMTU)),
                frames: 0,
            });
            self.packers.len() - 1
        });
        let packer = &self.packers[at];
        let full = packer.body.len() + RECORD_HEADER + frame.len() > route.path.capacity();
        if packer.frames > 0 && (full || packer.segment != route.segment) {
            self.flush_packer(route.table, route.slot);
        }
        let record = Record {
            len,
            csum_start,
            csum_offset,
        };
        let packer = &mut self.packers[at];
        packer.segment = route.segment;
        packer.body.extend(record.encode());
        packer.body.extend(frame);
        packer.frames += 1;
    }

    fn flush_packers(&mut self, table: &Table) {
        for at in 0..self.packers.len() {
            if self.packers[at].frames > 0 {
                self.flush_packer(table, self.packers[at].slot);
            }
        }
    }

    fn flush_packer(&mut self, table: &Table, slot: Slot) {
        let Some(at) = self
            .packers
            .iter()
            .position(|p| p.slot == slot && p.frames > 0)
        else {
            return;
        };
        let packer = &mut self.packers[at];
        let (segment, frames) = (packer.segment, mem::take(&mut packer.frames));
        let mut body = mem::take(&mut packer.body);
        if let Some(route) = Route::new(table, segment, slot) {
            self.send_packed(&route, &body, frames);
        }
        // Reuse the allocation.
        body.clear();
        self.packers[at].body = body;
    }

    fn send_packed(&mut self, route: &Route<'_>, body: &[u8], frames: u64) {
        if frames > 1 {
            self.send_body(route, &route.header(BodyKind::Packed), body);
            return;
        }
        let Some((record, frame, _)) = Record::split(body) else {
            return;
        };
        let header = BodyHeader {
            csum_start: record.csum_start,
            csum_offset: record.csum_offset,
            ..route.header(BodyKind::Segment(Gso::None))
        };
        self.send_body(route, &header, frame);
    }

    fn send_segments(&mut self, route: &Route<'_>, frame: &[u8], segments: &Segments) {
        let total = segments.count();
        let mut index = 0;
        let mut bytes = 0;
        while index < total {
            let count = (total - index).min(MAX_PER_FRAME);
            let Some(first) = route.key.reserve(count as u64) else {
                route.counters.drops.count(DropReason::NoSession);
                return;
            };
            for (counter, index) in (first..).zip(index..index + count) {
                let len = segments.len(index);
                let packet = self.allocate(route, len);
                let body = &mut packet[HEADER..];
                body[..BODY_HEADER]
                    .copy_from_slice(&segments.header(index, route.vni().get()).encode());
                segments.write(frame, index, &mut body[BODY_HEADER..BODY_HEADER + len]);
                route.key.seal(counter, packet);
                bytes += packet.len() + route.path.prefix();
            }
            index += count;
        }
        route.counters.sent.count(total as u64, bytes as u64);
    }

    fn send_fragments(&mut self, route: &Route<'_>, frame: &[u8], vnet: &VnetHeader) {
        let capacity = route.path.capacity();
        let Some(count) = fragment_count(frame.len(), capacity) else {
            route.counters.drops.count(DropReason::TooLarge);
            return;
        };
        let (Ok(csum_start), Ok(csum_offset)) = (
            u8::try_from(vnet.csum_start),
            u8::try_from(vnet.csum_offset),
        ) else {
            route.counters.drops.count(DropReason::Malformed);
            return;
        };
        let Some(first) = route.key.reserve(count.into()) else {
            route.counters.drops.count(DropReason::NoSession);
            return;
        };
        let mut header = BodyHeader {
            count,
            csum_start,
            csum_offset,
            ..route.header(BodyKind::Fragment)
        };
        let mut bytes = 0;
        for (index, piece) in (0..count).zip(frame.chunks(capacity)) {
            header.index = index;
            bytes += self.seal_body(route, first + u64::from(index), &header, piece);
        }
        route.counters.sent.count(count.into(), bytes as u64);
    }

    fn send_body(&mut self, route: &Route<'_>, header: &BodyHeader, body: &[u8]) {
        let Some(counter) = route.key.reserve(1) else {
            route.counters.drops.count(DropReason::NoSession);
            return;
        };
        let len = self.seal_body(route, counter, header, body);
        route.counters.sent.count(1, len as u64);
    }

    fn seal_body(
        &mut self,
        route: &Route<'_>,
        counter: u64,
        header: &BodyHeader,
        body: &[u8],
    ) -> usize {
        let packet = self.allocate(route, body.len());
        let inside = &mut packet[HEADER..];
        inside[..BODY_HEADER].copy_from_slice(&header.encode());
        inside[BODY_HEADER..BODY_HEADER + body.len()].copy_from_slice(body);
        route.key.seal(counter, packet);
        packet.len() + route.path.prefix()
    }

    /// Allocates buffer space for a packet with a body of `len` bytes. Consecutive packets to the
    /// same destination are merged into one transmit where possible.
    fn allocate(&mut self, route: &Route<'_>, len: usize) -> &mut [u8] {
        let prefix = route.path.prefix();
        let total = prefix + OVERHEAD + len;
        if self.used + total > self.arena.len() {
            self.transmit(route.table);
        }
        let start = self.used;
        self.used += total;
        self.join(route, start, total);
        let packet = &mut self.arena[start..start + total];
        if let Some(relay) = &route.path.relay {
            packet[..prefix].copy_from_slice(&relay.encode());
        }
        &mut packet[prefix..]
    }

    fn join(&mut self, route: &Route<'_>, start: usize, total: usize) {
        let transmit = Transmit {
            to: route.path.to,
            range: start..start + total,
            segment: total,
            tag: route.slot,
        };
        let last = self.transmits.last_mut();
        if !last.is_some_and(|last| last.join(&transmit)) {
            self.transmits.push(transmit);
        }
    }

    fn transmit(&mut self, table: &Table) {
        if self.transmits.is_empty() {
            return;
        }
        let events = &self.shared.events;
        self.shared
            .socket
            .send(&self.arena[..self.used], &self.transmits, |failure| {
                let peer = &table.peers[failure.tag];
                let lost = failure.datagrams as u64;
                peer.counters.drops.add(DropReason::SendFailed, lost);
                if failure.error.raw_os_error() == Some(libc::EMSGSIZE) {
                    events.push(Event::ProbeNeeded(peer.id));
                }
            });
        self.transmits.clear();
        self.used = 0;
    }
}

/// Everything needed to send frames from one segment to one peer.
struct Route<'a> {
    table: &'a Table,
    segment: usize,
    slot: Slot,
    key: &'a SendKey,
    path: Path,
    /// MTU of the peer's containers, if it is smaller than that of local containers.
    limit: Option<u16>,
    counters: &'a PeerCounters,
}

impl<'a> Route<'a> {
    /// Looks up the route. Counts a drop and returns `None` if the peer has no key or no path.
    fn new(table: &'a Table, segment: usize, slot: Slot) -> Option<Self> {
        let peer = &table.peers[slot];
        let Some(key) = &peer.send else {
            peer.counters.drops.count(DropReason::NoSession);
            return None;
        };
        let Some(path) = peer.path else {
            peer.counters.drops.count(DropReason::NoPath);
            return None;
        };
        Some(Self {
            table,
            segment,
            slot,
            key,
            path,
            limit: table.segments[segment]
                .forwarding
                .limits
                .get(&peer.id)
                .copied(),
            counters: &peer.counters,
        })
    }

    fn vni(&self) -> Vni {
        self.table.segments[self.segment].vni
    }

    fn header(&self, kind: BodyKind) -> BodyHeader {
        BodyHeader::new(kind, self.vni().get())
    }

    /// Returns an ICMP "packet too big" error to the sender of `frame`. Returns `false` if no error
    /// could be sent.
    fn send_too_big(&self, mtu: u16, frame: &[u8]) -> bool {
        let Some(error) = icmp::packet_too_big(frame, mtu) else {
            return false;
        };
        let header = VnetHeader::default().encode();
        let pieces = [IoSlice::new(&header), IoSlice::new(&error)];
        self.table.segments[self.segment].tap.write(&pieces).is_ok()
    }
}
