//! The receiver thread, which decrypts and reassembles packets and writes the frames to the TAPs.
//!
//! It also replies to probes, relays packets for other peers, and sends containers' immediate
//! replies (see [`replies`](super::replies)).

use std::io::{ErrorKind, IoSlice};
use std::net::SocketAddr;
use std::ops::Range;
use std::os::fd::AsFd;
use std::sync::Arc;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::replies::InlineReplies;
use crate::common::types::PeerId;
use crate::linux::tap::Gso;
use crate::linux::udp::{ReceiveBuffers, Transmit, UdpSocket};
use crate::tunnel::PathState;
use crate::tunnel::control::{Event, Events};
use crate::tunnel::crypto::seal::{OpenError, SendKey};
use crate::tunnel::packet::fragment::Reassembler;
use crate::tunnel::packet::gro::{Coalescer, FrameSink};
use crate::tunnel::packet::wire::{
    BODY_HEADER, BodyHeader, BodyKind, HEADER, MAX_HOPS, OVERHEAD, Outer, Probe, RELAY_HEADER,
    RelayHeader, TAG,
};
use crate::tunnel::path::table::{Reader, ReceiveEntry, Table};
use crate::tunnel::stats::{DropReason, Drops};

/// Number of datagrams per receive call for which capacity is preallocated.
const BATCH_CAPACITY: usize = 2048;

/// State of the receiver thread.
pub(crate) struct Receiver {
    me: PeerId,
    reader: Reader,
    socket: Arc<UdpSocket>,
    events: Events,
    drops: Arc<Drops>,
    buffers: ReceiveBuffers,
    opened: Vec<Opened>,
    relays: Vec<Transmit>,
    probe_replies: Vec<ProbeReply>,
    reassembler: Reassembler,
    inline_replies: InlineReplies,
}

/// A decrypted packet awaiting delivery.
struct Opened {
    key: u32,
    counter: u64,
    header: BodyHeader,
    body: Body,
}

enum Body {
    /// Byte range in the receive buffers, decrypted in place.
    Received(Range<usize>),
    /// A frame reassembled from fragments.
    Reassembled(Vec<u8>),
}

/// A probe reply waiting to be sent.
struct ProbeReply {
    slot: usize,
    to: SocketAddr,
    /// Whether the probe arrived through a relay.
    relayed: bool,
    probe: Probe,
}

impl Receiver {
    pub(crate) fn new(
        me: PeerId,
        reader: Reader,
        socket: Arc<UdpSocket>,
        inline_replies: InlineReplies,
        events: Events,
        drops: Arc<Drops>,
    ) -> Self {
        Self {
            me,
            reader,
            socket,
            events,
            drops,
            buffers: ReceiveBuffers::new(),
            opened: Vec::with_capacity(BATCH_CAPACITY),
            relays: Vec::with_capacity(BATCH_CAPACITY),
            probe_replies: Vec::with_capacity(BATCH_CAPACITY),
            reassembler: Reassembler::default(),
            inline_replies,
        }
    }

    /// Runs until the tunnel is stopped.
    pub(crate) fn run(mut self) {
        let mut table = self.reader.table();
        while !self.reader.is_stopped() {
            let received = self.socket.receive(&mut self.buffers);
            // Refresh after receiving, because the packets may use keys that were only just
            // published. Refresh even if nothing arrived, so that retired keys are released.
            if self.reader.refresh() {
                self.inline_replies.release(&table);
                table = self.reader.table();
            }
            match received {
                Ok(count) => self.handle_batch(&table, count),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    self.inline_replies.release(&table);
                    self.wait();
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                // An asynchronous error from an earlier send. The receive call has cleared it.
                Err(error) => tracing::debug!(%error, "tunnel socket error"),
            }
        }
    }

    fn wait(&self) {
        let wake = self.reader.wake();
        let mut fds = [
            PollFd::new(self.socket.as_fd(), PollFlags::POLLIN),
            PollFd::new(wake.as_fd(), PollFlags::POLLIN),
        ];
        // Errors can be ignored, because the caller retries the socket either way.
        let ready = poll(&mut fds, PollTimeout::NONE);
        if ready.is_ok() && fds[1].any() == Some(true) {
            let _ = wake.read();
        }
    }

    fn handle_batch(&mut self, table: &Table, count: usize) {
        for at in 0..count {
            self.open_entry(table, at);
        }
        self.send_relays(table);
        self.send_probe_replies(table);
        self.deliver(table);
        self.inline_replies.send(table, &self.reader);
    }

    fn open_entry(&mut self, table: &Table, at: usize) {
        let base = self.buffers.offset(at);
        let (received, data) = self.buffers.entry(at);
        let mut batch = Batch {
            me: self.me,
            table,
            events: &self.events,
            drops: &self.drops,
            opened: &mut self.opened,
            relays: &mut self.relays,
            probe_replies: &mut self.probe_replies,
            reassembler: &mut self.reassembler,
            from: received.from,
            last: None,
        };
        if data.is_empty() {
            batch.drops.count(DropReason::Garbage);
        }
        let mut start = base;
        for datagram in data.chunks_mut(received.segment) {
            let len = datagram.len();
            batch.handle_datagram(datagram, start);
            start += len;
        }
    }

    fn send_relays(&mut self, table: &Table) {
        if self.relays.is_empty() {
            return;
        }
        self.socket
            .send(self.buffers.bytes(), &self.relays, false, |failure| {
                let drops = &table.peers[failure.tag].counters.drops;
                drops.add(DropReason::RelayFailed, failure.datagrams as u64);
            });
        for relay in self.relays.drain(..) {
            let counters = &table.peers[relay.tag].counters;
            let (packets, bytes) = (relay.datagrams() as u64, relay.range.len() as u64);
            counters.relayed.count(packets, bytes);
            counters.mark_used();
        }
    }

    fn send_probe_replies(&mut self, table: &Table) {
        for reply in self.probe_replies.drain(..) {
            let peer = &table.peers[reply.slot];
            let relay = reply.relayed.then_some(RelayHeader {
                hops_left: MAX_HOPS,
                to: peer.id,
                from: self.me,
            });
            let Some(key) = &peer.send else {
                continue;
            };
            let kind = BodyKind::ProbeReply;
            if let Some(packet) = seal_probe(key, relay, kind, &reply.probe, 0) {
                let _ = self.socket.send_one(reply.to, &packet);
            }
        }
    }

    fn deliver(&mut self, table: &Table) {
        let mut sink = TapSink {
            table,
            drops: &self.drops,
            inline_replies: &mut self.inline_replies,
        };
        let bytes = self.buffers.bytes();
        let mut coalescer = Coalescer::new();
        for opened in &self.opened {
            let body = match &opened.body {
                Body::Received(range) => &bytes[range.clone()],
                Body::Reassembled(frame) => frame,
            };
            coalescer.push(opened.key, opened.counter, &opened.header, body, &mut sink);
        }
        coalescer.flush(&mut sink);
        self.opened.clear();
    }
}

/// Sorts the datagrams of one receive call into frames to deliver, packets to relay and probes to
/// reply to.
struct Batch<'a> {
    me: PeerId,
    table: &'a Table,
    events: &'a Events,
    drops: &'a Drops,
    opened: &'a mut Vec<Opened>,
    relays: &'a mut Vec<Transmit>,
    probe_replies: &'a mut Vec<ProbeReply>,
    reassembler: &'a mut Reassembler,
    from: SocketAddr,
    last: Option<(u32, &'a ReceiveEntry)>,
}

impl<'a> Batch<'a> {
    /// Handles one datagram, located at offset `start` in the receive buffers.
    fn handle_datagram(&mut self, datagram: &mut [u8], start: usize) {
        match Outer::decode(datagram) {
            Some(Outer::Sealed(header)) => {
                self.handle_sealed(header.receiver, header.counter, datagram, start, false);
            }
            Some(Outer::Relayed(relay)) if relay.to == self.me => {
                let packet = &mut datagram[RELAY_HEADER..];
                match Outer::decode(packet) {
                    Some(Outer::Sealed(header)) => self.handle_sealed(
                        header.receiver,
                        header.counter,
                        packet,
                        start + RELAY_HEADER,
                        true,
                    ),
                    _ => self.drops.count(DropReason::Garbage),
                }
            }
            Some(Outer::Relayed(relay)) => self.handle_relay(relay, datagram, start),
            None => self.drops.count(DropReason::Garbage),
        }
    }

    fn handle_sealed(
        &mut self,
        receiver: u32,
        counter: u64,
        packet: &mut [u8],
        start: usize,
        relayed: bool,
    ) {
        let Some(entry) = self.lookup(receiver) else {
            self.drops.count(DropReason::UnknownKey);
            return;
        };
        let peer = &self.table.peers[entry.slot];
        let len = packet.len();
        let (body, latest) = match entry.key.open(packet) {
            Ok(opened) => opened,
            Err(OpenError::Replayed) => return peer.counters.drops.count(DropReason::Replayed),
            Err(OpenError::Forged) => return peer.counters.drops.count(DropReason::Forged),
        };
        peer.counters.received.count(1, len as u64);
        if entry.key.first_use() {
            self.events.push(Event::FirstUse(receiver));
        }
        let known = [peer.address, peer.stream].contains(&Some(self.from));
        if latest && !relayed && !known {
            self.events.push(Event::Roamed(peer.id, self.from));
        }
        let Some(header) = BodyHeader::decode(body) else {
            return peer.counters.drops.count(DropReason::Malformed);
        };
        let payload = &body[BODY_HEADER..];
        match header.kind {
            BodyKind::Segment(_) | BodyKind::Packed => self.opened.push(Opened {
                key: receiver,
                counter,
                header,
                body: Body::Received(start + HEADER + BODY_HEADER..start + len - TAG),
            }),
            BodyKind::Fragment => {
                let frame_id = (receiver, counter.wrapping_sub(header.index.into()));
                let frame = self
                    .reassembler
                    .push(frame_id, header.index, header.count, payload);
                if let Some(frame) = frame {
                    // Queue the frame behind earlier ones that are still undelivered, to preserve
                    // order.
                    let header = BodyHeader {
                        kind: BodyKind::Segment(Gso::None),
                        index: 0,
                        count: 1,
                        ..header
                    };
                    self.opened.push(Opened {
                        key: receiver,
                        counter,
                        header,
                        body: Body::Reassembled(frame),
                    });
                }
            }
            BodyKind::Probe => {
                if let Some(probe) = Probe::decode(payload) {
                    let probe = Probe {
                        seen: (!relayed).then_some(self.from),
                        ..probe
                    };
                    // Our own probes may have arrived before the peer had the keys, so retry.
                    if peer.state == PathState::Down {
                        self.events.push(Event::ProbeNeeded(peer.id));
                    }
                    self.probe_replies.push(ProbeReply {
                        slot: entry.slot,
                        to: self.from,
                        relayed,
                        probe,
                    });
                }
            }
            BodyKind::ProbeReply => {
                if let Some(probe) = Probe::decode(payload) {
                    self.events.push(Event::ProbeAcked(peer.id, probe));
                }
            }
        }
    }

    fn handle_relay(&mut self, relay: RelayHeader, datagram: &mut [u8], start: usize) {
        if !self.table.sources.contains(&self.from) {
            return self.drops.count(DropReason::RelayRefused);
        }
        let slot = self.table.slots.get(&relay.to).copied();
        let path = slot.and_then(|slot| self.table.peers[slot].path);
        let (Some(slot), Some(path)) = (slot, path) else {
            self.events.push(Event::Unrouted(relay.to));
            return self.drops.count(DropReason::RelayFailed);
        };
        // Prevent loops: enforce the hop limit and never return a packet to the previous hop.
        if relay.hops_left == 0 || path.to == self.from {
            return self.drops.count(DropReason::RelayFailed);
        }
        datagram[1] = relay.hops_left - 1;
        let transmit = Transmit {
            to: path.to,
            range: start..start + datagram.len(),
            segment: datagram.len(),
            tag: slot,
        };
        let last = self.relays.last_mut();
        if !last.is_some_and(|last| last.join(&transmit)) {
            self.relays.push(transmit);
        }
    }

    fn lookup(&mut self, receiver: u32) -> Option<&'a ReceiveEntry> {
        if let Some((index, entry)) = self.last
            && index == receiver
        {
            return Some(entry);
        }
        let entry = self.table.receive.get(&receiver)?;
        self.last = Some((receiver, entry));
        Some(entry)
    }
}

/// Builds a sealed probe or probe reply, padded to at least `size` bytes. Returns `None` if the key
/// is exhausted.
pub(crate) fn seal_probe(
    key: &SendKey,
    relay: Option<RelayHeader>,
    kind: BodyKind,
    probe: &Probe,
    size: usize,
) -> Option<Vec<u8>> {
    let prefix = relay.map_or(0, |_| RELAY_HEADER);
    let len = size.max(prefix + OVERHEAD + Probe::LEN);
    let mut packet = vec![0; len];
    if let Some(relay) = relay {
        packet[..prefix].copy_from_slice(&relay.encode());
    }
    let inside = &mut packet[prefix + HEADER..];
    inside[..BODY_HEADER].copy_from_slice(&BodyHeader::new(kind, 0).encode());
    inside[BODY_HEADER..BODY_HEADER + Probe::LEN].copy_from_slice(&probe.encode());
    key.seal(key.reserve_probe()?, &mut packet[prefix..]);
    Some(packet)
}

/// Delivers frames to the TAP device of their segment.
struct TapSink<'a> {
    table: &'a Table,
    drops: &'a Drops,
    inline_replies: &'a mut InlineReplies,
}

impl FrameSink for TapSink<'_> {
    fn supports_udp_gso(&self) -> bool {
        self.table
            .segments
            .first()
            .is_some_and(|segment| segment.tap.offloads().udp)
    }

    fn deliver(&mut self, vni: u32, pieces: &[IoSlice<'_>]) {
        let Some(&index) = self.table.vnis.get(&vni) else {
            return self.drops.count(DropReason::NoSegment);
        };
        let tap = &self.table.segments[index].tap;
        self.inline_replies.expect(self.table, index);
        if tap.write(pieces).is_err() {
            self.drops.count(DropReason::DeviceFailed);
        }
    }

    fn malformed(&mut self) {
        self.drops.count(DropReason::Malformed);
    }
}
