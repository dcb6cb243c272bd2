//! Reads datagrams from the UDP socket and sorts them into queues.
//!
//! The headers that determine a packet's queue are encrypted. But the chunks of a super-frame have
//! consecutive counters, so opening the first one reveals the queue of all of them. The others are
//! queued while still sealed, and any worker can open them. Queues are therefore invisible on the
//! wire, and it does not matter how GRO or a relay has merged the datagrams.
//!
//! Probes are answered at once, through the main socket, and handshakes use the mesh. Neither waits
//! behind a backlog, which would make a working path look dead.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::ops::Range;

use weave_common::types::PeerId;
use weave_linux::tap::Gso;
use weave_linux::udp::{ReceiveBuffers, Transmit};

use super::budget::Budget;
use super::buffers::BUFFER_SIZE;
use super::job::{Job, Packet, Packets, Queued};
use super::shared::Shared;
use crate::PathState;
use crate::events::Event;
use crate::packet::classifier::{Classifier, QueueId};
use crate::packet::fragment::Reassembler;
use crate::packet::wire::{
    BodyHeader, BodyKind, Header, Outer, Probe, RELAY_HEADER, Record, RelayHeader, body_range,
};
use crate::path::table::{PeerEntry, Table};
use crate::stats::DropReason;

/// The reading side of the UDP socket. One worker at a time uses it, which fixes the order of each
/// queue's packets.
pub(crate) struct SocketReader {
    buffers: ReceiveBuffers,
    /// The scheduler's backlog after the last batch.
    backlog: usize,
    state: State,
}

/// The state that the reader keeps between messages.
struct State {
    me: PeerId,
    classifier: Classifier,
    reassembler: Reassembler,
    super_frame: Option<SuperFrame>,
    /// Packets of the current message that are not yet part of a job.
    pending: Vec<Pending>,
    /// Packets of the current message that are to be relayed.
    relays: Vec<Transmit>,
    jobs: Vec<Queued>,
}

/// The remaining chunks of the latest super-frame, according to an authenticated chunk.
struct SuperFrame {
    receiver: u32,
    counters: Range<u64>,
    queue: QueueId,
}

/// A packet that has been classified, but is still in the receive buffer.
struct Pending {
    queue: QueueId,
    receiver: u32,
    packet: Packet,
}

/// A packet that has been decrypted in the receive buffer.
struct Decrypted {
    outer: Header,
    header: BodyHeader,
    /// Position of the body in the buffer.
    body: Range<usize>,
}

/// How a packet for this host has arrived.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Arrival {
    Direct,
    Relayed,
}

impl SocketReader {
    pub(crate) fn new(me: PeerId) -> Self {
        Self {
            buffers: ReceiveBuffers::of(BUFFER_SIZE),
            backlog: 0,
            state: State {
                me,
                classifier: Classifier::new(),
                reassembler: Reassembler::default(),
                super_frame: None,
                pending: Vec::new(),
                relays: Vec::new(),
                jobs: Vec::new(),
            },
        }
    }

    /// Receives one batch of messages without blocking, and queues their packets.
    pub(crate) fn read(&mut self, shared: &Shared) {
        let mut budget = Budget::new(self.backlog);
        while self.receive(shared, &mut budget) && !budget.is_spent() {}

        self.backlog = shared.scheduler.push(&mut self.state.jobs);
    }

    /// Turns the messages of one system call into jobs. Returns whether more may be waiting.
    fn receive(&mut self, shared: &Shared, budget: &mut Budget) -> bool {
        let wanted = self.buffers.batch_size();
        let count = match shared.socket.receive(&mut self.buffers) {
            Ok(count) => count,
            Err(error) if error.kind() == ErrorKind::WouldBlock => return false,
            Err(error) => {
                // An asynchronous error from an earlier send. The receive call has cleared it.
                tracing::debug!(%error, "tunnel socket error");
                return false;
            }
        };

        // Get the table after receiving, because the packets may use keys that are brand new.
        let table = shared.table();
        for index in 0..count {
            let (received, payload) = self.buffers.entry(index);
            budget.spend(payload.len());

            let message = Message {
                shared,
                table: &table,
                state: &mut self.state,
                from: received.from,
            };
            message.handle(self.buffers.buffer(index), received.datagram_size);
        }
        count == wanted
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
    /// Handles the datagrams in `buffer`. All but the last are `datagram_len` bytes long.
    fn handle(mut self, buffer: &mut Vec<u8>, datagram_len: usize) {
        if buffer.is_empty() {
            self.shared.drops.count(DropReason::Garbage);
        }
        for start in (0..buffer.len()).step_by(datagram_len) {
            let end = buffer.len().min(start + datagram_len);
            self.handle_datagram(buffer, start..end);
        }

        self.queue_relays(buffer);

        // In a bulk transfer the whole message belongs to one job, which then needs no copy.
        if self.state.pending.chunk_by(Pending::shares_job).count() == 1 {
            self.state.move_to_job(self.shared.buffers.take(buffer));
        } else {
            self.state.copy_to_jobs(buffer);
        }
    }

    fn handle_datagram(&mut self, buffer: &mut [u8], range: Range<usize>) {
        match Outer::decode(&buffer[range.clone()]) {
            Some(Outer::Sealed(outer)) => self.handle_sealed(outer, buffer, range, Arrival::Direct),
            Some(Outer::Relayed(relay)) if relay.to == self.state.me => {
                let inner = range.start + RELAY_HEADER..range.end;
                match Outer::decode(&buffer[inner.clone()]) {
                    Some(Outer::Sealed(outer)) => {
                        self.handle_sealed(outer, buffer, inner, Arrival::Relayed);
                    }
                    _ => self.shared.drops.count(DropReason::Garbage),
                }
            }
            Some(Outer::Relayed(relay)) => self.relay(relay, buffer, range),
            None => self.shared.drops.count(DropReason::Garbage),
        }
    }

    /// Handles a packet for this host.
    fn handle_sealed(
        &mut self,
        outer: Header,
        buffer: &mut [u8],
        range: Range<usize>,
        arrival: Arrival,
    ) {
        if self.state.try_push_sealed(outer, range.clone()) {
            return;
        }

        let Some(entry) = self.table.receive.get(&outer.receiver) else {
            self.shared.drops.count(DropReason::UnknownKey);
            return;
        };
        let peer = &self.table.peers[entry.slot];
        let opened = match entry.key.open(&mut buffer[range.clone()]) {
            Ok(opened) => opened,
            Err(error) => {
                peer.counters.drops.count(error.into());
                return;
            }
        };

        // From here on, the packet is known to come from the peer.
        peer.counters.received.count(1, range.len() as u64);
        if entry.key.mark_used() {
            self.shared.events.push(Event::FirstUse(outer.receiver));
        }
        let Some(header) = BodyHeader::decode(opened.plaintext) else {
            peer.counters.drops.count(DropReason::Malformed);
            return;
        };

        if !matches!(header.kind, BodyKind::Probe | BodyKind::ProbeReply) {
            entry.key.mark_carried_frames();
        }

        // Follow the peer to a new address, but not on the strength of a possible replay. A later
        // chunk may be one, because its original can still be queued and not yet in the window.
        let is_fresh = opened.is_latest && header.index == 0;
        let is_known = [peer.address, peer.alias, peer.stream].contains(&Some(self.from));
        if is_fresh && !is_known && arrival == Arrival::Direct {
            self.shared.events.push(Event::Roamed(peer.id, self.from));
        }

        let body = body_range(&range);
        self.handle_body(
            peer,
            Decrypted {
                outer,
                header,
                body,
            },
            buffer,
            arrival,
        );
    }

    fn handle_body(
        &mut self,
        peer: &PeerEntry,
        packet: Decrypted,
        buffer: &[u8],
        arrival: Arrival,
    ) {
        match packet.header.kind {
            BodyKind::Frame(_) => self.handle_frame(packet, buffer),
            BodyKind::Packed => self.handle_packed(packet, buffer),
            BodyKind::Fragment => self.handle_fragment(packet, buffer),
            BodyKind::Probe => self.handle_probe(peer, &buffer[packet.body], arrival),
            BodyKind::ProbeReply => {
                if let Some(probe) = Probe::decode(&buffer[packet.body]) {
                    self.shared.events.push(Event::ProbeAcked(peer.id, probe));
                }
            }
        }
    }

    /// Queues a frame. If it is a chunk, notes the counters of the chunks that follow it.
    fn handle_frame(&mut self, packet: Decrypted, buffer: &[u8]) {
        let Decrypted {
            outer,
            header,
            body,
        } = packet;
        let queue = self
            .state
            .classifier
            .classify(header.vni, &buffer[body.clone()]);
        self.state.push_opened(queue, outer, header, body);

        let remaining = header.count.saturating_sub(header.index);
        if remaining > 1 {
            self.state.super_frame = Some(SuperFrame {
                receiver: outer.receiver,
                counters: outer.counter + 1..outer.counter.saturating_add(remaining.into()),
                queue,
            });
        }
    }

    /// Splits a packed body, whose frames may belong to different queues, into one body per frame.
    fn handle_packed(&mut self, packet: Decrypted, buffer: &[u8]) {
        let Decrypted {
            outer,
            header,
            mut body,
        } = packet;
        while !body.is_empty() {
            let Some((_, frame, rest)) = Record::split(&buffer[body.clone()]) else {
                self.shared.drops.count(DropReason::Malformed);
                return;
            };
            let record = body.start..body.end - rest.len();
            body.start = record.end;

            let queue = self.state.classifier.classify(header.vni, frame);
            self.state.push_opened(queue, outer, header, record);
        }
    }

    /// Stores a fragment, and queues its frame if that is now complete.
    fn handle_fragment(&mut self, packet: Decrypted, buffer: &[u8]) {
        let Decrypted {
            outer,
            header,
            body,
        } = packet;
        let first_counter = outer.counter.wrapping_sub(header.index.into());
        let id = (outer.receiver, first_counter);
        let reassembler = &mut self.state.reassembler;
        let frame = reassembler.push(id, header.index, header.count, &buffer[body]);
        self.shared
            .drops
            .add(DropReason::Incomplete, reassembler.take_discarded());
        let Some(frame) = frame else {
            return;
        };

        // The frame has its own buffer and so its own job, which must not overtake earlier packets.
        self.state.copy_to_jobs(buffer);

        let queue = self.state.classifier.classify(header.vni, &frame);
        let whole = BodyHeader {
            kind: BodyKind::Frame(Gso::None),
            index: 0,
            count: 1,
            ..header
        };
        self.state.push_opened(queue, outer, whole, 0..frame.len());
        self.state.move_to_job(frame);
    }

    /// Replies to a probe along the path on which it arrived.
    fn handle_probe(&self, peer: &PeerEntry, body: &[u8], arrival: Arrival) {
        let Some(Probe { seq, .. }) = Probe::decode(body) else {
            return;
        };

        // Our own probes may have arrived before the peer had the keys, so retry.
        if peer.state == PathState::Down {
            self.shared.events.push(Event::ProbeNeeded(peer.id));
        }

        // The source address tells the peer its NAT mapping, unless it is the address of a relay.
        let (seen, relay) = match arrival {
            Arrival::Direct => (Some(self.from), None),
            Arrival::Relayed => (None, Some(RelayHeader::new(self.state.me, peer.id))),
        };
        let reply = Probe { seq, seen };

        // The reply is not padded, because each side measures only its own direction.
        if let Some(key) = &peer.send
            && let Some(packet) = key.seal_probe(relay, BodyKind::ProbeReply, &reply, 0)
        {
            // The peer treats a missing reply like any other loss.
            let _ = self.shared.socket.send_one(self.from, &packet);
        }
    }

    /// Prepares a packet for another peer to be sent on.
    fn relay(&mut self, header: RelayHeader, buffer: &mut [u8], range: Range<usize>) {
        // A relay cannot authenticate the packet, so it goes by the source address.
        if !self.table.sources.contains(&self.from) {
            self.shared.drops.count(DropReason::RelayRefused);
            return;
        }

        let slot = self.table.slots.get(&header.to).copied();
        let path = slot.and_then(|slot| self.table.peers[slot].path);
        let (Some(slot), Some(path)) = (slot, path) else {
            self.shared.events.push(Event::RelayRequested(header.to));
            self.shared.drops.count(DropReason::RelayFailed);
            return;
        };

        // Prevent loops: enforce the hop limit and never return a packet to the previous hop.
        if header.hops_left == 0 || path.to == self.from {
            self.shared.drops.count(DropReason::RelayFailed);
            return;
        }
        RelayHeader::set_hops_left(&mut buffer[range.clone()], header.hops_left - 1);

        // Datagrams that GRO has merged can usually leave in one GSO send as well.
        let transmit = Transmit {
            to: path.to,
            datagram_size: range.len(),
            range,
            tag: slot,
        };
        let relays = &mut self.state.relays;
        let max_burst = self.table.peers[slot].max_burst();
        let joined = relays
            .last_mut()
            .is_some_and(|last| last.range.len() < max_burst && last.join(&transmit));
        if !joined {
            relays.push(transmit);
        }
    }

    /// Turns the packets for other peers into jobs. Takes the buffer if one job needs all of it.
    fn queue_relays(&mut self, buffer: &mut Vec<u8>) {
        for relay in self.state.relays.drain(..) {
            let datagrams = if relay.range.len() == buffer.len() {
                self.shared.buffers.take(buffer)
            } else {
                buffer[relay.range].to_vec()
            };

            let peer = &self.table.peers[relay.tag];
            self.state.jobs.push(Queued {
                outlet: peer.outlet.clone(),
                queue: self.state.classifier.classify_relayed(self.from, peer.id),
                job: Job::Relay {
                    to: peer.id,
                    buffer: datagrams,
                    datagram_size: relay.datagram_size,
                },
            });
        }
    }
}

impl State {
    /// Accepts a packet without opening it if its counter is one of those expected for the current
    /// super-frame. Returns whether it did.
    fn try_push_sealed(&mut self, outer: Header, range: Range<usize>) -> bool {
        let Header { receiver, counter } = outer;
        let Some(frame) = &mut self.super_frame else {
            return false;
        };
        if frame.receiver != receiver || !frame.counters.contains(&counter) {
            return false;
        }

        // Admit each counter only once, so that forged packets cannot fill the queue.
        frame.counters.start = counter + 1;
        self.pending.push(Pending {
            queue: frame.queue,
            receiver,
            packet: Packet {
                range,
                counter,
                header: None,
            },
        });
        true
    }

    fn push_opened(
        &mut self,
        queue: QueueId,
        outer: Header,
        header: BodyHeader,
        body: Range<usize>,
    ) {
        self.pending.push(Pending {
            queue,
            receiver: outer.receiver,
            packet: Packet {
                range: body,
                counter: outer.counter,
                header: Some(header),
            },
        });
    }

    /// Turns the pending packets, which must all have the same queue and key, into one job.
    fn move_to_job(&mut self, buffer: Vec<u8>) {
        debug_assert_eq!(self.pending.chunk_by(Pending::shares_job).count(), 1);
        let Pending {
            queue, receiver, ..
        } = self.pending[0];

        let packets = self.pending.drain(..).map(|pending| pending.packet);
        let job = Packets {
            receiver,
            buffer,
            packets: packets.collect(),
        };
        self.jobs.push(Queued::delivery(queue, job));
    }

    /// Turns the pending packets into jobs that each have a copy of their part of `buffer`.
    fn copy_to_jobs(&mut self, buffer: &[u8]) {
        for run in self.pending.chunk_by(Pending::shares_job) {
            let first = &run[0];
            let start = first.packet.range.start;
            let end = run[run.len() - 1].packet.range.end;

            // The positions become relative to the copy.
            let packets = run.iter().map(|Pending { packet, .. }| Packet {
                range: packet.range.start - start..packet.range.end - start,
                ..*packet
            });
            let job = Packets {
                receiver: first.receiver,
                buffer: buffer[start..end].to_vec(),
                packets: packets.collect(),
            };
            self.jobs.push(Queued::delivery(first.queue, job));
        }
        self.pending.clear();
    }
}

impl Pending {
    fn shares_job(&self, other: &Self) -> bool {
        self.queue == other.queue && self.receiver == other.receiver
    }
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr, UdpSocket};
    use std::sync::{Arc, mpsc};

    use socket2::SockRef;

    use super::*;
    use crate::crypto::seal::SendKey;
    use crate::io::delivery::open_sealed;
    use crate::io::outbox::Outbox;
    use crate::io::testing::{self, ME, PEER, VNI, frame};
    use crate::packet::wire::HEADER;
    use crate::path::table::Path;

    /// The address from which all datagrams arrive.
    const SOURCE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 1);

    /// A reader, and the key of a peer that sends to it.
    struct Fixture {
        shared: Arc<Shared>,
        reader: SocketReader,
        key: SendKey,
        events: mpsc::Receiver<Event>,
    }

    impl Fixture {
        fn new() -> Self {
            let (shared, key, events) = testing::tunnel();
            Self {
                shared,
                reader: SocketReader::new(ME),
                key,
                events,
            }
        }

        fn seal(&self, kind: BodyKind, index: u8, count: u8, body: &[u8]) -> Vec<u8> {
            let header = BodyHeader {
                index,
                count,
                ..BodyHeader::new(kind, VNI)
            };
            self.key
                .seal_to_vec(self.key.reserve(1).unwrap(), &header, body)
        }

        fn super_frame(&self, port: u8, count: u8) -> Vec<Vec<u8>> {
            let seal = |index| self.seal(BodyKind::Frame(Gso::Tcp4), index, count, &frame(port));
            (0..count).map(seal).collect()
        }

        /// Handles datagrams that GRO has merged into one message. Relays those for other peers,
        /// and returns the remaining jobs.
        fn receive(&mut self, datagrams: &[Vec<u8>]) -> Vec<(QueueId, Packets)> {
            let message = Message {
                shared: &self.shared,
                table: &self.shared.table(),
                state: &mut self.reader.state,
                from: SOURCE,
            };
            message.handle(&mut datagrams.concat(), datagrams[0].len());

            let mut delivered = Vec::new();
            for Queued { queue, job, .. } in self.reader.state.jobs.drain(..) {
                match job {
                    Job::Deliver(packets) => delivered.push((queue, packets)),
                    Job::Relay {
                        to,
                        buffer,
                        datagram_size,
                    } => {
                        let outbox = Outbox::new(self.shared.clone());
                        outbox.relay(&self.shared.table(), to, &buffer, datagram_size);
                    }
                    Job::Send { .. } => panic!("expected received packets"),
                }
            }
            delivered
        }

        /// Returns the bodies that a worker would deliver.
        fn open(&self, job: &mut Packets) -> Vec<Vec<u8>> {
            open_sealed(&self.shared.table(), &self.shared.drops, job);
            let opened = job.packets.iter().filter(|packet| packet.header.is_some());
            opened
                .map(|packet| job.buffer[packet.range.clone()].to_vec())
                .collect()
        }

        fn queue(&mut self, port: u8) -> QueueId {
            self.reader.state.classifier.classify(VNI, &frame(port))
        }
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
    fn merged_super_frames_are_separated_by_opening_one_chunk_each() {
        let mut fixture = Fixture::new();
        let datagrams = [fixture.super_frame(1, 3), fixture.super_frame(2, 4)].concat();
        let mut jobs = fixture.receive(&datagrams[..5]);
        jobs.extend(fixture.receive(&datagrams[5..]));
        assert_eq!(jobs.len(), 3);
        let expected = [(1, 3, 1), (2, 2, 1), (2, 2, 0)];
        for ((queue, mut job), (port, count, opened)) in jobs.into_iter().zip(expected) {
            assert_eq!(queue, fixture.queue(port));
            let headers = job.packets.iter().filter_map(|packet| packet.header);
            assert_eq!(headers.count(), opened);
            assert_eq!(fixture.open(&mut job), vec![frame(port); count]);
        }
    }

    #[test]
    fn packed_and_fragmented_frames_join_their_queues_in_order() {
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
        for ((queue, mut job), (port, body)) in jobs.into_iter().zip(expected) {
            assert_eq!(queue, fixture.queue(port));
            assert_eq!(fixture.open(&mut job), [body]);
        }
    }

    #[test]
    fn a_copy_of_a_queued_chunk_does_not_change_the_peers_address() {
        let mut fixture = Fixture::new();
        let roams = |fixture: &Fixture| {
            let events = fixture.events.try_iter();
            events
                .filter(|event| matches!(event, Event::Roamed(..)))
                .count()
        };
        let chunks = fixture.super_frame(1, 3);
        fixture.receive(&chunks);
        assert_eq!(roams(&fixture), 1);
        fixture.receive(&chunks[2..]);
        assert_eq!(roams(&fixture), 0);
    }

    #[test]
    fn chunks_queued_while_sealed_cannot_be_forged_or_replayed() {
        let mut fixture = Fixture::new();
        let genuine = fixture.super_frame(1, 3);
        let mut forged = genuine[2].clone();
        forged[HEADER] ^= 1;
        let mut jobs = fixture.receive(&[genuine[1].clone(), forged, genuine[2].clone()]);
        // The first chunk is late, and replays of the others follow it.
        jobs.extend(fixture.receive(&genuine));
        let delivered = jobs.iter_mut().map(|(_, job)| fixture.open(job).len());
        assert_eq!(delivered.collect::<Vec<_>>(), [2, 1]);
        let drops = fixture.shared.table().peers[0].counters.drops.snapshot();
        assert_eq!((drops["forged"], drops["replayed"]), (1, 2));
    }

    #[test]
    fn datagrams_that_do_not_open_are_counted_and_not_queued() {
        let mut fixture = Fixture::new();
        let mut unknown_key = fixture.super_frame(1, 1).remove(0);
        unknown_key[4] ^= 1;
        assert!(
            fixture
                .receive(&[unknown_key, b"garbage".to_vec()])
                .is_empty()
        );

        let expected = [("garbage".to_owned(), 1), ("unknown_key".to_owned(), 1)];
        assert_eq!(fixture.shared.drops.snapshot(), expected.into());
    }

    #[test]
    fn datagrams_that_overflow_the_socket_are_counted_once() {
        let mut fixture = Fixture::new();
        let shared = &fixture.shared;
        SockRef::from(&shared.socket)
            .set_recv_buffer_size(0)
            .unwrap();
        let address = shared.socket.local_addr().unwrap();
        (0..100).for_each(|_| shared.socket.send_one(address, &[0; 1000]).unwrap());

        while shared.count_drops().values().sum::<u64>() < 100 {
            fixture.reader.read(shared);
        }
        let drops = shared.count_drops();
        assert!(drops["socket_overflow"] > 0);
        assert_eq!(drops["socket_overflow"] + drops["garbage"], 100);
    }

    #[test]
    fn only_packets_from_peers_with_hops_left_are_relayed() {
        let mut fixture = Fixture::new();
        let next_hop = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let mut target = PeerEntry::new(PeerId::from_bytes([3; 16]));
        target.path = Some(Path {
            to: next_hop.local_addr().unwrap(),
            relay: None,
            mtu: 1400,
            settled: true,
        });
        let header = RelayHeader::new(PEER, target.id);
        let sealed = fixture.super_frame(1, 1).remove(0);
        let relayed = |hops_left| {
            [
                &RelayHeader {
                    hops_left,
                    ..header
                }
                .encode()[..],
                &sealed,
            ]
            .concat()
        };

        for (address, hops_left) in [(None, 7), (Some(SOURCE), 0), (Some(SOURCE), 3)] {
            let sender = PeerEntry {
                address,
                ..PeerEntry::new(PEER)
            };
            let peers = [sender, target.clone()].into();
            fixture
                .shared
                .publish(Table::default().with_peers(peers, &[].into()));
            assert!(fixture.receive(&[relayed(hops_left)]).is_empty());
        }

        let expected = [
            ("relay_failed".to_owned(), 1),
            ("relay_refused".to_owned(), 1),
        ];
        assert_eq!(fixture.shared.drops.snapshot(), expected.into());
        let mut buffer = [0; 1400];
        let len = next_hop.recv(&mut buffer).unwrap();
        assert_eq!(buffer[..len], relayed(2));
    }
}
