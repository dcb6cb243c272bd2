//! The transmit path: splits, packs and seals frames, then sends them in batches.
//!
//! Packets are sealed back to back into one buffer, so that consecutive packets to the same peer
//! leave in a single GSO send. Small frames first wait in a [`Packer`], to share a packet.

use std::io::IoSlice;
use std::mem;
use std::sync::Arc;

use nix::libc;
use weave_common::types::PeerId;
use weave_linux::tap::{Gso, VnetHeader};
use weave_linux::udp::{SendFailure, Transmit};

use super::job::Frame;
use super::shared::Shared;
use crate::crypto::seal::SendKey;
use crate::events::Event;
use crate::packet::frame::ETHERNET;
use crate::packet::gso::{Chunks, MAX_PER_FRAME, Plan, checksum_offsets};
use crate::packet::wire::{BodyHeader, BodyKind, OVERHEAD, RECORD_HEADER, Record};
use crate::packet::{icmp, ip_fragment};
use crate::path::probe::MAX_PLPMTU;
use crate::path::table::{Path, PeerEntry, Slot, Table};
use crate::stats::{DropReason, PeerCounters};

/// Size of the transmit buffer in bytes. Holds several super-frames.
const ARENA_SIZE: usize = 512 * 1024;
/// Maximum size in bytes of a frame that is packed with others. Two such frames fit into one
/// datagram on a 1,500-byte underlay.
const MAX_PACKED_FRAME: usize = 700;

/// A batch of sealed packets waiting to be sent.
pub(super) struct Outbox {
    shared: Arc<Shared>,
    /// The datagrams. Only [`seal`](Self::seal) writes to it, and leaves no plaintext behind.
    arena: Vec<u8>,
    /// Number of bytes of `arena` that are in use.
    used: usize,
    transmits: Vec<Transmit>,
    packers: Vec<Packer>,
    /// Holds one datagram of a UDP super-frame while it is fragmented.
    scratch: Vec<u8>,
}

/// Collects small frames for one peer and segment until the datagram is full or the turn ends.
struct Packer {
    slot: Slot,
    segment: usize,
    body: Vec<u8>,
    frames: usize,
}

impl Outbox {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self {
            shared,
            arena: vec![0; ARENA_SIZE],
            used: 0,
            transmits: Vec::with_capacity(256),
            packers: Vec::new(),
            scratch: Vec::new(),
        }
    }

    /// Queues a frame for one peer. It may not be sent until [`flush`](Self::flush) is called.
    pub(super) fn push(&mut self, table: &Table, segment: usize, slot: Slot, frame: &Frame) {
        let Some(to) = Destination::new(table, segment, slot) else {
            return;
        };
        let vnet = &frame.vnet;
        let part = frame.part;
        let frame = frame.bytes();
        let plan = Plan::new(frame, vnet, to.max_frame());

        if let Plan::Whole {
            csum_start,
            csum_offset,
        } = plan
            && frame.len() <= MAX_PACKED_FRAME
        {
            self.pack(&to, frame, csum_start, csum_offset);
            return;
        }

        // This frame must not overtake the small ones before it.
        self.flush_packer_of(table, slot);

        match plan {
            Plan::Chunks(chunks) => self.send_chunks(&to, frame, &chunks.of_part(part)),
            // The other plans deal with the whole frame at once.
            _ if part.index > 0 => {}
            Plan::Whole {
                csum_start,
                csum_offset,
            } => self.send_whole(&to, frame, csum_start, csum_offset),
            Plan::TooLarge => {
                self.send_oversized(&to, frame, vnet);
            }
            Plan::DatagramsTooLarge(chunks) => self.send_oversized_datagrams(&to, frame, &chunks),
            Plan::Malformed => to.counters.drops.count(DropReason::Malformed),
        }
    }

    /// Sends another host's datagrams on towards the peer `to`. They must fit into one message.
    pub(super) fn relay(&self, table: &Table, to: PeerId, buffer: &[u8], datagram_size: usize) {
        let datagrams = buffer.len().div_ceil(datagram_size) as u64;
        let Some((peer, path)) = table.peer(to).and_then(|peer| Some((peer, peer.path?))) else {
            self.shared.drops.add(DropReason::RelayFailed, datagrams);
            return;
        };

        let transmit = Transmit {
            to: path.to,
            range: 0..buffer.len(),
            datagram_size,
            tag: 0,
        };
        let counters = &peer.counters;
        self.send(peer, buffer, &[transmit], |failure| {
            counters
                .drops
                .add(DropReason::RelayFailed, failure.datagrams as u64);
        });
        counters.relayed.count(datagrams, buffer.len() as u64);
        counters.relayed_to.mark();
    }

    /// Sends everything that is queued.
    pub(super) fn flush(&mut self, table: &Table) {
        for index in 0..self.packers.len() {
            self.flush_packer(table, index);
        }
        self.transmit(table);
    }

    /// Adds a small frame to the peer's packer.
    fn pack(&mut self, to: &Destination<'_>, frame: &[u8], csum_start: u8, csum_offset: u8) {
        debug_assert!(frame.len() <= MAX_PACKED_FRAME);
        let index = self.packer_index(to);

        // A packet has a single VNI, so frames of different segments cannot share one.
        let packer = &self.packers[index];
        let fits = packer.body.len() + RECORD_HEADER + frame.len() <= to.path.capacity();
        if !fits || packer.segment != to.segment {
            self.flush_packer(to.table, index);
        }

        let record = Record {
            len: frame.len() as u16,
            csum_start,
            csum_offset,
        };
        let packer = &mut self.packers[index];
        packer.segment = to.segment;
        packer.body.extend(record.encode());
        packer.body.extend(frame);
        packer.frames += 1;
    }

    /// Returns the index of the peer's packer, which is created if necessary.
    fn packer_index(&mut self, to: &Destination<'_>) -> usize {
        if let Some(index) = self.find_packer(to.slot) {
            return index;
        }

        self.packers.push(Packer {
            slot: to.slot,
            segment: to.segment,
            body: Vec::with_capacity(MAX_PLPMTU.into()),
            frames: 0,
        });
        self.packers.len() - 1
    }

    fn find_packer(&self, slot: Slot) -> Option<usize> {
        self.packers.iter().position(|packer| packer.slot == slot)
    }

    fn flush_packer_of(&mut self, table: &Table, slot: Slot) {
        if let Some(index) = self.find_packer(slot) {
            self.flush_packer(table, index);
        }
    }

    /// Seals the frames of a packer, if it has any, into one packet.
    fn flush_packer(&mut self, table: &Table, index: usize) {
        let packer = &mut self.packers[index];
        if packer.frames == 0 {
            return;
        }
        let frames = mem::take(&mut packer.frames);
        let mut body = mem::take(&mut packer.body);

        if let Some(to) = Destination::new(table, packer.segment, packer.slot) {
            if frames > 1 {
                self.send_body(&to, &to.header(BodyKind::Packed), &body);
            } else {
                // A lone frame does not need its record header.
                let (record, frame, _) = Record::split(&body).expect("`pack` wrote one record");
                self.send_whole(&to, frame, record.csum_start, record.csum_offset);
            }
        }

        // Reuse the allocation.
        body.clear();
        self.packers[index].body = body;
    }

    fn send_whole(&mut self, to: &Destination<'_>, frame: &[u8], csum_start: u8, csum_offset: u8) {
        let header = BodyHeader {
            csum_start,
            csum_offset,
            ..to.header(BodyKind::Frame(Gso::None))
        };
        self.send_body(to, &header, frame);
    }

    /// Sends a super-frame, or a part of one, as one packet per chunk.
    fn send_chunks(&mut self, to: &Destination<'_>, frame: &[u8], chunks: &Chunks) {
        let indexes = chunks.indexes();
        let vni = to.vni();
        let mut bytes = 0;

        for start in indexes.clone().step_by(MAX_PER_FRAME) {
            // The receiver recognises the chunks of a frame by their consecutive counters. Other
            // workers use the same key, so the whole range is reserved at once.
            let group = start..indexes.end.min(start + MAX_PER_FRAME);
            let Some(first) = to.reserve_counters(group.len() as u64) else {
                return;
            };

            for (counter, index) in (first..).zip(group) {
                let header = chunks.header(index, vni);
                bytes += self.seal(to, counter, &header, chunks.len(index), |body| {
                    chunks.write(frame, index, body);
                });
            }
        }

        to.counters.sent.count(indexes.len() as u64, bytes as u64);
    }

    /// Handles each datagram of a UDP super-frame as an oversized frame.
    fn send_oversized_datagrams(&mut self, to: &Destination<'_>, frame: &[u8], chunks: &Chunks) {
        let mut datagram = mem::take(&mut self.scratch);
        for index in 0..chunks.count() {
            datagram.resize(chunks.len(index), 0);
            let vnet = chunks.write_frame(frame, index, &mut datagram);

            // One ICMP error is enough for the whole super-frame.
            if !self.send_oversized(to, &datagram, &vnet) {
                break;
            }
        }
        self.scratch = datagram;
    }

    /// Handles a frame that exceeds the MTU of the path or of the peer's containers. Returns
    /// `false` if the frame was refused.
    fn send_oversized(&mut self, to: &Destination<'_>, frame: &[u8], vnet: &VnetHeader) -> bool {
        let exceeded_container_mtu = to
            .container_mtu
            .filter(|mtu| frame.len() > ETHERNET + usize::from(*mtu));

        // An ICMP error is best, because the sender then stops sending such frames.
        if to.reject_too_big(frame, exceeded_container_mtu) {
            to.counters.drops.count(DropReason::PacketTooBig);
            return false;
        }

        // If only the path is too narrow, the peer's tunnel can put the frame together again.
        let Some(container_mtu) = exceeded_container_mtu else {
            self.send_fragments(to, frame, vnet);
            return true;
        };

        // The container would drop the whole frame, so it needs IP fragments. They may still be too
        // large for the path.
        let Some(fragments) = ip_fragment::split(frame, vnet, container_mtu) else {
            to.counters.drops.count(DropReason::TooLarge);
            return false;
        };
        for fragment in &fragments {
            self.send_fragments(to, fragment, &VnetHeader::default());
        }
        true
    }

    /// Cuts a frame into fragments that fit the path, for the peer's tunnel to reassemble.
    fn send_fragments(&mut self, to: &Destination<'_>, frame: &[u8], vnet: &VnetHeader) {
        let capacity = to.path.capacity();
        let Some(count) = fragment_count(frame.len(), capacity) else {
            to.counters.drops.count(DropReason::TooLarge);
            return;
        };
        let Some((csum_start, csum_offset)) = checksum_offsets(vnet) else {
            to.counters.drops.count(DropReason::Malformed);
            return;
        };

        // Consecutive counters tell the receiver which fragments belong together.
        let Some(first) = to.reserve_counters(count.into()) else {
            return;
        };

        let mut bytes = 0;
        for (index, piece) in (0..count).zip(frame.chunks(capacity)) {
            let header = BodyHeader {
                index,
                count,
                csum_start,
                csum_offset,
                ..to.header(BodyKind::Fragment)
            };
            let counter = first + u64::from(index);
            bytes += self.seal(to, counter, &header, piece.len(), |body| {
                body.copy_from_slice(piece);
            });
        }

        to.counters.sent.count(count.into(), bytes as u64);
    }

    /// Sends `body` in a packet of its own.
    fn send_body(&mut self, to: &Destination<'_>, header: &BodyHeader, body: &[u8]) {
        let Some(counter) = to.reserve_counters(1) else {
            return;
        };

        let bytes = self.seal(to, counter, header, body.len(), |out| {
            out.copy_from_slice(body);
        });
        to.counters.sent.count(1, bytes as u64);
    }

    /// Adds a datagram to the batch, with a body of `body_len` bytes that `write_body` provides.
    /// Returns the length of the datagram.
    fn seal(
        &mut self,
        to: &Destination<'_>,
        counter: u64,
        header: &BodyHeader,
        body_len: usize,
        write_body: impl FnOnce(&mut [u8]),
    ) -> usize {
        let len = to.path.prefix() + OVERHEAD + body_len;
        if self.used + len > self.arena.len() {
            self.transmit(to.table);
        }
        let range = self.used..self.used + len;
        self.used = range.end;

        let (prefix, packet) = self.arena[range.clone()].split_at_mut(to.path.prefix());
        if let Some(relay) = &to.path.relay {
            prefix.copy_from_slice(&relay.encode());
        }
        to.key.seal(counter, header, packet, write_body);

        // Extend the previous send if GSO can cut this datagram from it.
        let transmit = Transmit {
            to: to.path.to,
            range,
            datagram_size: len,
            tag: to.slot,
        };
        let joined = self
            .transmits
            .last_mut()
            .is_some_and(|last| last.join(&transmit));
        if !joined {
            self.transmits.push(transmit);
        }
        len
    }

    /// Passes the sealed datagrams to the kernel, and empties the arena.
    fn transmit(&mut self, table: &Table) {
        if self.transmits.is_empty() {
            return;
        }

        let shared = &self.shared;
        let on_failure = |failure: SendFailure| {
            let peer = &table.peers[failure.tag];
            peer.counters
                .drops
                .add(DropReason::SendFailed, failure.datagrams as u64);

            // The local device's MTU has shrunk below the path MTU that was measured.
            if failure.error.raw_os_error() == Some(libc::EMSGSIZE) {
                shared.events.push(Event::ProbeNeeded(peer.id));
            }
        };
        for batch in self.transmits.chunk_by(|one, next| one.tag == next.tag) {
            let peer = &table.peers[batch[0].tag];
            self.send(peer, &self.arena[..self.used], batch, on_failure);
        }

        self.transmits.clear();
        self.used = 0;
    }

    fn send(
        &self,
        peer: &PeerEntry,
        buffer: &[u8],
        transmits: &[Transmit],
        failed: impl FnMut(SendFailure),
    ) {
        let main = &self.shared.socket;
        match &peer.outlet {
            Some(outlet) => outlet.send(main, buffer, transmits, failed),
            None => main.send(buffer, transmits, failed),
        }
    }
}

/// Everything needed to send frames from one segment to one peer.
struct Destination<'a> {
    table: &'a Table,
    segment: usize,
    slot: Slot,
    key: &'a SendKey,
    path: Path,
    /// MTU of the peer's containers, if it is smaller than that of local containers.
    container_mtu: Option<u16>,
    counters: &'a PeerCounters,
}

impl<'a> Destination<'a> {
    /// Looks up a peer. Counts a drop and returns `None` if it has no key or no path.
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

        let limits = &table.segments[segment].forwarding.limits;
        Some(Self {
            table,
            segment,
            slot,
            key,
            path,
            container_mtu: limits.get(&peer.id).copied(),
            counters: &peer.counters,
        })
    }

    fn vni(&self) -> u32 {
        self.table.segments[self.segment].vni.get()
    }

    fn header(&self, kind: BodyKind) -> BodyHeader {
        BodyHeader::new(kind, self.vni())
    }

    /// Returns the length of the largest frame that fits both the path and the peer's containers.
    fn max_frame(&self) -> usize {
        match self.container_mtu {
            Some(mtu) => self.path.capacity().min(ETHERNET + usize::from(mtu)),
            None => self.path.capacity(),
        }
    }

    /// Reserves consecutive counters and returns the first. Counts a drop if the key is exhausted.
    fn reserve_counters(&self, count: u64) -> Option<u64> {
        let first = self.key.reserve(count);
        if first.is_none() {
            self.counters.drops.count(DropReason::NoSession);
        }
        first
    }

    /// Tries to tell the sender of an oversized frame which MTU to use. Returns `true` on success.
    fn reject_too_big(&self, frame: &[u8], exceeded_container_mtu: Option<u16>) -> bool {
        // The sender remembers the MTU for minutes, so a provisional one is not reported.
        if self.path.settled {
            let path_mtu = icmp::inner_mtu(self.path.capacity(), frame);
            let mtu = path_mtu.min(exceeded_container_mtu.unwrap_or(u16::MAX));
            if self.send_too_big(mtu, frame) {
                return true;
            }
        }

        // The path MTU is not known yet, or may be below the minimum that ICMP can report. Report
        // the remote container's MTU, and let the tunnel fragment for the path.
        exceeded_container_mtu.is_some_and(|mtu| self.send_too_big(mtu, frame))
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

/// Returns the number of fragments needed for `len` bytes, or `None` if it exceeds 255 or
/// `capacity` is zero.
fn fragment_count(len: usize, capacity: usize) -> Option<u8> {
    if capacity == 0 {
        return None;
    }
    u8::try_from(len.div_ceil(capacity)).ok()
}
