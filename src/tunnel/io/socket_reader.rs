//! Reads datagrams from the UDP socket and sorts them into flows.
//!
//! The flow of a packet is encrypted. But the segments of a super-frame have consecutive counters,
//! so opening the first one reveals the flow of all of them. The others are queued while still
//! sealed, and any worker can open them. Flows are therefore invisible on the wire, and it does not
//! matter how GRO or a relay has merged the datagrams.
//!
//! Probes and packets for other peers take little work, and are handled at once.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::ops::Range;

use super::buffers::BUFFER_SIZE;
use super::job::{Job, Packet, Packets};
use super::shared::Shared;
use crate::common::types::PeerId;
use crate::linux::tap::Gso;
use crate::linux::udp::{ReceiveBuffers, Transmit};
use crate::tunnel::PathState;
use crate::tunnel::events::Event;
use crate::tunnel::packet::flow::{Classifier, FlowId};
use crate::tunnel::packet::fragment::Reassembler;
use crate::tunnel::packet::wire::{
    BodyHeader, BodyKind, Header, MAX_HOPS, Outer, Probe, RELAY_HEADER, Record, RelayHeader,
    body_range,
};
use crate::tunnel::path::table::{PeerEntry, Table};
use crate::tunnel::stats::DropReason;

/// The reading side of the UDP socket. One worker at a time uses it, which fixes the order of each
/// flow's packets.
pub(crate) struct SocketReader {
    buffers: ReceiveBuffers,
    state: State,
}

/// What the reader keeps between messages.
struct State {
    me: PeerId,
    classifier: Classifier,
    reassembler: Reassembler,
    super_frame: Option<SuperFrame>,
    /// Packets of the current message that are not yet part of a job, with flow and receiver index.
    packets: Vec<((FlowId, u32), Packet)>,
    relays: Vec<Transmit>,
    jobs: Vec<(FlowId, Job)>,
}

/// The remaining segments of the latest super-frame, according to an authenticated segment.
struct SuperFrame {
    receiver: u32,
    counters: Range<u64>,
    flow: FlowId,
}

impl SocketReader {
    pub(crate) fn new(me: PeerId) -> Self {
        Self {
            buffers: ReceiveBuffers::of(BUFFER_SIZE),
            state: State {
                me,
                classifier: Classifier::new(),
                reassembler: Reassembler::default(),
                super_frame: None,
                packets: Vec::new(),
                relays: Vec::new(),
                jobs: Vec::new(),
            },
        }
    }

    /// Receives one batch of messages without blocking, and queues their packets.
    pub(crate) fn read(&mut self, shared: &Shared) {
        let count = match shared.socket.receive(&mut self.buffers) {
            Ok(count) => count,
            Err(error) if error.kind() == ErrorKind::WouldBlock => return,
            // An asynchronous error from an earlier send. The receive call has cleared it.
            Err(error) => return tracing::debug!(%error, "tunnel socket error"),
        };
        // Get the table after receiving, because the packets may use keys that are brand new.
        let table = shared.table();
        for at in 0..count {
            let (received, _) = self.buffers.entry(at);
            let message = Message {
                shared,
                table: &table,
                state: &mut self.state,
                from: received.from,
            };
            message.handle(self.buffers.buffer(at), received.segment);
        }
        shared.scheduler.push(&mut self.state.jobs);
    }
}

/// Context for handling one message, which holds one or more datagrams from the same address.
struct Message<'a> {
    shared: &'a Shared,
    table: &'a Table,
    state: &'a mut State,
    from: SocketAddr,
}

impl Message<'_> {
    fn handle(mut self, buffer: &mut Vec<u8>, segment: usize) {
        if buffer.is_empty() {
            self.shared.drops.count(DropReason::Garbage);
        }
        for start in (0..buffer.len()).step_by(segment) {
            let end = buffer.len().min(start + segment);
            self.handle_datagram(buffer, start..end);
        }
        self.send_relays(buffer);
        if self.state.packets.chunk_by(same_job).count() == 1 {
            self.state.move_to_job(self.shared.buffers.take(buffer));
        } else {
            self.state.copy_to_jobs(buffer);
        }
    }

    fn handle_datagram(&mut self, buffer: &mut [u8], range: Range<usize>) {
        match Outer::decode(&buffer[range.clone()]) {
            Some(Outer::Sealed(header)) => self.handle_sealed(header, buffer, range, false),
            Some(Outer::Relayed(relay)) if relay.to == self.state.me => {
                let range = range.start + RELAY_HEADER..range.end;
                match Outer::decode(&buffer[range.clone()]) {
                    Some(Outer::Sealed(header)) => self.handle_sealed(header, buffer, range, true),
                    _ => self.shared.drops.count(DropReason::Garbage),
                }
            }
            Some(Outer::Relayed(relay)) => {
                self.handle_relay(relay, &mut buffer[range.clone()], range.start);
            }
            None => self.shared.drops.count(DropReason::Garbage),
        }
    }

    fn handle_sealed(
        &mut self,
        outer: Header,
        buffer: &mut [u8],
        range: Range<usize>,
        relayed: bool,
    ) {
        let Header { receiver, counter } = outer;
        if let Some(frame) = &mut self.state.super_frame
            && frame.receiver == receiver
            && frame.counters.contains(&counter)
        {
            // Admit each counter only once, so that forged packets cannot fill the flow's queue.
            frame.counters.start = counter + 1;
            let packet = Packet {
                range,
                counter,
                header: None,
            };
            return self.state.packets.push(((frame.flow, receiver), packet));
        }
        let (table, events) = (self.table, &self.shared.events);
        let Some(entry) = table.receive.get(&receiver) else {
            return self.shared.drops.count(DropReason::UnknownKey);
        };
        let peer = &table.peers[entry.slot];
        let (plaintext, latest) = match entry.key.open(&mut buffer[range.clone()]) {
            Ok(opened) => opened,
            Err(error) => return peer.counters.drops.count(error.into()),
        };
        peer.counters.received.count(1, range.len() as u64);
        if entry.key.first_use() {
            events.push(Event::FirstUse(receiver));
        }
        let Some(header) = BodyHeader::decode(plaintext) else {
            return peer.counters.drops.count(DropReason::Malformed);
        };
        // The original of a later segment may still be queued, and thus not in the replay window.
        let known = [peer.address, peer.stream].contains(&Some(self.from));
        if latest && header.index == 0 && !relayed && !known {
            events.push(Event::Roamed(peer.id, self.from));
        }
        let body = body_range(&range);
        match header.kind {
            BodyKind::Segment(_) => {
                let flow = self
                    .state
                    .classifier
                    .classify(header.vni, &buffer[body.clone()]);
                self.state.push_opened(flow, outer, header, body);
                let remaining = header.count.saturating_sub(header.index);
                if remaining > 1 {
                    self.state.super_frame = Some(SuperFrame {
                        receiver,
                        counters: counter + 1..counter.saturating_add(remaining.into()),
                        flow,
                    });
                }
            }
            BodyKind::Packed => self.handle_packed(outer, header, buffer, body),
            BodyKind::Fragment => self.handle_fragment(outer, header, buffer, body),
            BodyKind::Probe => self.handle_probe(peer, &buffer[body], relayed),
            BodyKind::ProbeReply => {
                if let Some(probe) = Probe::decode(&buffer[body]) {
                    events.push(Event::ProbeAcked(peer.id, probe));
                }
            }
        }
    }

    /// Splits a packed body, whose frames may belong to different flows, into one body per frame.
    fn handle_packed(
        &mut self,
        outer: Header,
        header: BodyHeader,
        buffer: &[u8],
        mut body: Range<usize>,
    ) {
        while !body.is_empty() {
            let Some((_, frame, rest)) = Record::split(&buffer[body.clone()]) else {
                return self.shared.drops.count(DropReason::Malformed);
            };
            let flow = self.state.classifier.classify(header.vni, frame);
            let end = body.end - rest.len();
            self.state.push_opened(flow, outer, header, body.start..end);
            body.start = end;
        }
    }

    fn handle_fragment(
        &mut self,
        outer: Header,
        header: BodyHeader,
        buffer: &[u8],
        body: Range<usize>,
    ) {
        let id = (
            outer.receiver,
            outer.counter.wrapping_sub(header.index.into()),
        );
        let reassembler = &mut self.state.reassembler;
        let Some(frame) = reassembler.push(id, header.index, header.count, &buffer[body]) else {
            return;
        };
        // Earlier packets of the same flow must be queued first.
        self.state.copy_to_jobs(buffer);
        let flow = self.state.classifier.classify(header.vni, &frame);
        let header = BodyHeader {
            kind: BodyKind::Segment(Gso::None),
            index: 0,
            count: 1,
            ..header
        };
        self.state.push_opened(flow, outer, header, 0..frame.len());
        self.state.move_to_job(frame);
    }

    fn handle_probe(&self, peer: &PeerEntry, body: &[u8], relayed: bool) {
        let Some(probe) = Probe::decode(body) else {
            return;
        };
        // Our own probes may have arrived before the peer had the keys, so retry.
        if peer.state == PathState::Down {
            self.shared.events.push(Event::ProbeNeeded(peer.id));
        }
        let reply = Probe {
            seen: (!relayed).then_some(self.from),
            ..probe
        };
        let relay = relayed.then_some(RelayHeader {
            hops_left: MAX_HOPS,
            to: peer.id,
            from: self.state.me,
        });
        if let Some(key) = &peer.send
            && let Some(packet) = key.seal_probe(relay, BodyKind::ProbeReply, &reply, 0)
        {
            // The peer treats a missing reply like any other loss.
            let _ = self.shared.socket.send_one(self.from, &packet);
        }
    }

    fn handle_relay(&mut self, relay: RelayHeader, datagram: &mut [u8], start: usize) {
        if !self.table.sources.contains(&self.from) {
            return self.shared.drops.count(DropReason::RelayRefused);
        }
        let slot = self.table.slots.get(&relay.to).copied();
        let path = slot.and_then(|slot| self.table.peers[slot].path);
        let (Some(slot), Some(path)) = (slot, path) else {
            self.shared.events.push(Event::Unrouted(relay.to));
            return self.shared.drops.count(DropReason::RelayFailed);
        };
        // Prevent loops: enforce the hop limit and never return a packet to the previous hop.
        if relay.hops_left == 0 || path.to == self.from {
            return self.shared.drops.count(DropReason::RelayFailed);
        }
        datagram[1] = relay.hops_left - 1;
        let transmit = Transmit {
            to: path.to,
            range: start..start + datagram.len(),
            segment: datagram.len(),
            tag: slot,
        };
        let last = self.state.relays.last_mut();
        if !last.is_some_and(|last| last.join(&transmit)) {
            self.state.relays.push(transmit);
        }
    }

    fn send_relays(&mut self, buffer: &[u8]) {
        let (peers, relays) = (&self.table.peers, &mut self.state.relays);
        self.shared.socket.send(buffer, relays, |failure| {
            let drops = &peers[failure.tag].counters.drops;
            drops.add(DropReason::RelayFailed, failure.datagrams as u64);
        });
        for relay in relays.drain(..) {
            let counters = &peers[relay.tag].counters;
            let (packets, bytes) = (relay.datagrams() as u64, relay.range.len() as u64);
            counters.relayed.count(packets, bytes);
            counters.mark_used();
        }
    }
}

impl State {
    fn push_opened(&mut self, flow: FlowId, outer: Header, header: BodyHeader, body: Range<usize>) {
        let packet = Packet {
            range: body,
            counter: outer.counter,
            header: Some(header),
        };
        self.packets.push(((flow, outer.receiver), packet));
    }

    /// Turns the pending packets, which must all have the same flow and key, into one job.
    fn move_to_job(&mut self, buffer: Vec<u8>) {
        if let Some(&((flow, receiver), _)) = self.packets.first() {
            let packets = self.packets.drain(..).map(|(_, packet)| packet).collect();
            let job = Packets {
                receiver,
                buffer,
                packets,
            };
            self.jobs.push((flow, Job::Deliver(job)));
        }
    }

    /// Turns the pending packets into jobs that each have a copy of their part of `buffer`.
    fn copy_to_jobs(&mut self, buffer: &[u8]) {
        for run in self.packets.chunk_by(same_job) {
            let ((flow, receiver), first) = &run[0];
            let (start, end) = (first.range.start, run[run.len() - 1].1.range.end);
            let rebase = |(_, packet): &(_, Packet)| Packet {
                range: packet.range.start - start..packet.range.end - start,
                ..*packet
            };
            let job = Packets {
                receiver: *receiver,
                buffer: buffer[start..end].to_vec(),
                packets: run.iter().map(rebase).collect(),
            };
            self.jobs.push((*flow, Job::Deliver(job)));
        }
        self.packets.clear();
    }
}

fn same_job(one: &((FlowId, u32), Packet), two: &((FlowId, u32), Packet)) -> bool {
    one.0 == two.0
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::sync::{Arc, mpsc};

    use zeroize::Zeroizing;

    use super::*;
    use crate::linux::udp::UdpSocket;
    use crate::tunnel::crypto::cipher::Cipher;
    use crate::tunnel::crypto::seal::{ReceiveKey, SendKey};
    use crate::tunnel::events::Events;
    use crate::tunnel::io::delivery::open_sealed;
    use crate::tunnel::packet::frame::tests::packet;
    use crate::tunnel::packet::frame::{Layout, TCP, Version};
    use crate::tunnel::packet::wire::{HEADER, TAG};

    const PEER: PeerId = PeerId::from_bytes([1; 16]);

    /// A reader, and the key of a peer that sends to it.
    struct Fixture {
        shared: Shared,
        reader: SocketReader,
        key: SendKey,
        events: mpsc::Receiver<Event>,
    }

    impl Fixture {
        fn new() -> Self {
            let raw = Zeroizing::new([7; 32]);
            let socket = UdpSocket::bind(Some(Ipv4Addr::LOCALHOST.into()), 0).unwrap();
            let (sender, events) = mpsc::channel();
            let send = move |event| sender.send(event).unwrap();
            let shared = Shared::new(socket, Events::new(send)).unwrap();
            let key = Arc::new(ReceiveKey::new(Cipher::Aes256Gcm, &raw, PEER, 9));
            let peers = [PeerEntry::new(PEER)].into();
            shared.publish(Table::default().with_peers(peers, &[(9, key)].into()));
            Self {
                shared,
                reader: SocketReader::new(PeerId::from_bytes([2; 16])),
                key: SendKey::new(Cipher::Aes256Gcm, &raw, 9),
                events,
            }
        }

        fn seal(&self, kind: BodyKind, index: u8, count: u8, body: &[u8]) -> Vec<u8> {
            let header = BodyHeader {
                index,
                count,
                ..BodyHeader::new(kind, 5)
            };
            let mut packet = [&[0; HEADER][..], &header.encode(), body, &[0; TAG]].concat();
            self.key.seal(self.key.reserve(1).unwrap(), &mut packet);
            packet
        }

        fn super_frame(&self, port: u8, count: u8) -> Vec<Vec<u8>> {
            let seal = |index| self.seal(BodyKind::Segment(Gso::Tcp4), index, count, &frame(port));
            (0..count).map(seal).collect()
        }

        /// Handles datagrams that GRO has merged into one message, and returns the jobs.
        fn receive(&mut self, datagrams: &[Vec<u8>]) -> Vec<(FlowId, Packets)> {
            let message = Message {
                shared: &self.shared,
                table: &self.shared.table(),
                state: &mut self.reader.state,
                from: (Ipv4Addr::LOCALHOST, 1).into(),
            };
            message.handle(&mut datagrams.concat(), datagrams[0].len());
            let packets = |(flow, job)| match job {
                Job::Deliver(packets) => (flow, packets),
                Job::Send { .. } => panic!("expected received packets"),
            };
            self.reader.state.jobs.drain(..).map(packets).collect()
        }

        /// Returns the bodies that a worker would deliver.
        fn open(&self, job: &mut Packets) -> Vec<Vec<u8>> {
            open_sealed(&self.shared.table(), &self.shared.drops, job);
            let opened = job.packets.iter().filter(|packet| packet.header.is_some());
            opened
                .map(|packet| job.buffer[packet.range.clone()].to_vec())
                .collect()
        }

        fn flow(&mut self, port: u8) -> FlowId {
            self.reader.state.classifier.classify(5, &frame(port))
        }
    }

    fn frame(port: u8) -> Vec<u8> {
        let mut frame = packet(Version::V4, TCP, 0, &[port; 100]);
        let l4 = Layout::parse(&frame).unwrap().l4;
        frame[l4] = port;
        frame
    }

    fn record(port: u8) -> Vec<u8> {
        let record = Record {
            len: frame(port).len() as u16,
            csum_start: 0,
            csum_offset: 0,
        };
        [&record.encode()[..], &frame(port)].concat()
    }

    #[test]
    fn merged_super_frames_are_separated_by_opening_one_segment_each() {
        let mut fixture = Fixture::new();
        let datagrams = [fixture.super_frame(1, 3), fixture.super_frame(2, 4)].concat();
        let mut jobs = fixture.receive(&datagrams[..5]);
        jobs.extend(fixture.receive(&datagrams[5..]));
        assert_eq!(jobs.len(), 3);
        let expected = [(1, 3, 1), (2, 2, 1), (2, 2, 0)];
        for ((flow, mut job), (port, count, opened)) in jobs.into_iter().zip(expected) {
            assert_eq!(flow, fixture.flow(port));
            let headers = job.packets.iter().filter_map(|packet| packet.header);
            assert_eq!(headers.count(), opened);
            assert_eq!(fixture.open(&mut job), vec![frame(port); count]);
        }
    }

    #[test]
    fn packed_and_fragmented_frames_join_their_flows_in_order() {
        let mut fixture = Fixture::new();
        let whole = frame(1);
        let (front, back) = whole.split_at(whole.len() - 1);
        let packed = [record(1), record(2)].concat();
        let packed = fixture.seal(BodyKind::Packed, 0, 1, &packed);
        let first = fixture.seal(BodyKind::Fragment, 0, 2, front);
        let second = fixture.seal(BodyKind::Fragment, 1, 2, back);
        assert!(fixture.receive(&[first]).is_empty());
        let jobs = fixture.receive(&[packed, second]);
        assert_eq!(jobs.len(), 3);
        let expected = [(1, record(1)), (2, record(2)), (1, whole)];
        for ((flow, mut job), (port, body)) in jobs.into_iter().zip(expected) {
            assert_eq!(flow, fixture.flow(port));
            assert_eq!(fixture.open(&mut job), [body]);
        }
    }

    #[test]
    fn a_copy_of_a_queued_segment_does_not_change_the_peers_address() {
        let mut fixture = Fixture::new();
        let roams = |fixture: &Fixture| {
            let events = fixture.events.try_iter();
            events
                .filter(|event| matches!(event, Event::Roamed(..)))
                .count()
        };
        let segments = fixture.super_frame(1, 3);
        fixture.receive(&segments);
        assert_eq!(roams(&fixture), 1);
        fixture.receive(&segments[2..]);
        assert_eq!(roams(&fixture), 0);
    }

    #[test]
    fn segments_queued_while_sealed_cannot_be_forged_or_replayed() {
        let mut fixture = Fixture::new();
        let genuine = fixture.super_frame(1, 3);
        let mut forged = genuine[2].clone();
        forged[HEADER] ^= 1;
        let mut jobs = fixture.receive(&[genuine[1].clone(), forged, genuine[2].clone()]);
        // The first segment is late, and replays of the others follow it.
        jobs.extend(fixture.receive(&genuine));
        let delivered = jobs.iter_mut().map(|(_, job)| fixture.open(job).len());
        assert_eq!(delivered.collect::<Vec<_>>(), [2, 1]);
        let drops = fixture.shared.table().peers[0].counters.drops.snapshot();
        assert_eq!((drops["forged"], drops["replayed"]), (1, 2));
    }
}
