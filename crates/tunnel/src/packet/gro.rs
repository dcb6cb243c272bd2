//! Generic receive offload (GRO) in user space: coalesces chunks back into super-frames.
//!
//! The body header identifies the frame that each chunk came from, and a frame's chunks are sent
//! consecutively. No state is therefore kept beyond one batch, and only headers are copied.
//!
//! For a container that accepts [large frames](large_frames), consecutive super-frames of a TCP
//! connection are merged as well. It then sends far fewer acknowledgements.

use std::io::IoSlice;
use std::mem;
use std::ops::Range;

use weave_common::types::Mac;
use weave_linux::large_frames;
use weave_linux::tap::{Gso, VNET_HEADER, VnetHeader};

use super::fields::{PORTS, ipv4, ipv6, tcp, udp};
use super::frame::{ETHERNET, Layout, TCP, UDP, Version, fold, put};
use super::gso::{MAX_HEADERS, MAX_PER_FRAME};
use super::wire::{BodyHeader, BodyKind, Record};

/// Maximum size of a coalesced frame in bytes, so that its lengths fit into 16-bit fields.
const MAX_FRAME: usize = 65_535;

/// Maximum number of chunks in a large frame. One write takes at most 1,024 pieces.
const MAX_PER_LARGE_FRAME: usize = 512;

/// Destination for the frames produced by a [`Coalescer`].
pub(crate) trait FrameSink {
    /// Returns `true` if the tap accepts UDP super-frames.
    fn supports_udp_gso(&self) -> bool;
    /// Returns `true` if a container on the segment `vni` accepts frames of more than 64 KiB.
    fn accepts_large_frames(&self, vni: u32, destination: Mac) -> bool;
    /// Delivers one frame to the segment `vni`, and returns whether that has worked. `pieces`
    /// starts with the virtio-net header.
    fn deliver(&mut self, vni: u32, pieces: &[IoSlice<'_>]) -> bool;
    /// Reports a frame that is dropped because it could not be delivered.
    fn undelivered(&mut self, vni: u32);
    /// Reports a malformed packet.
    fn malformed(&mut self);
}

/// Merges consecutive chunks into super-frames.
pub(crate) struct Coalescer<'a> {
    run: Option<Run<'a>>,
    /// The run's chunks.
    chunks: Vec<Chunk<'a>>,
    /// Set once a large frame could not be delivered.
    avoids_large_frames: bool,
}

/// A TCP or UDP frame that may be merged with its neighbours.
#[derive(Clone, Copy)]
struct Chunk<'a> {
    origin: Origin,
    vni: u32,
    ecn: bool,
    layout: Layout,
    headers: &'a [u8],
    payload: &'a [u8],
}

/// Consecutive chunks that will be delivered as one frame.
struct Run<'a> {
    /// No other chunk has a longer payload.
    first: Chunk<'a>,
    /// The origin that the next chunk must have.
    next: Origin,
    count: usize,
    /// Total length of the payloads, in bytes.
    bytes: usize,
    /// The FIN and PSH flags of later chunks, which the merged frame inherits.
    tcp_flags: u8,
    /// Set after a shorter chunk, which ends the run unless it `may_be_large`.
    closed: bool,
    may_be_large: bool,
}

/// Determines which chunks may be merged.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// Chunk `index` of the super-frame that the key and the first counter identify.
    SuperFrame {
        receiver: u32,
        first_counter: u64,
        index: u8,
    },
    /// A packed UDP datagram, which may be merged with adjacent ones that have the same headers.
    Packed,
}

impl<'a> Coalescer<'a> {
    pub(crate) fn new() -> Self {
        Self {
            run: None,
            chunks: Vec::new(),
            avoids_large_frames: false,
        }
    }

    /// Adds a decrypted body that holds a frame, a chunk or packed frames. `receiver` and `counter`
    /// are the receiver index and counter of its packet.
    pub(crate) fn push(
        &mut self,
        receiver: u32,
        counter: u64,
        header: &BodyHeader,
        body: &'a [u8],
        sink: &mut impl FrameSink,
    ) {
        match header.kind {
            BodyKind::Frame(Gso::None) => {
                // The frame must not overtake the pending run.
                self.flush(sink);
                deliver_whole(
                    header.vni,
                    header.csum_start,
                    header.csum_offset,
                    body,
                    sink,
                );
            }
            BodyKind::Frame(gso) => {
                let origin = Origin::SuperFrame {
                    receiver,
                    first_counter: counter.wrapping_sub(header.index.into()),
                    index: header.index,
                };
                self.push_chunk(origin, header, gso, body, sink);
            }
            BodyKind::Packed => self.push_packed(header.vni, body, sink),
            // The socket reader handles these kinds, so they have no business in a queue.
            BodyKind::Fragment | BodyKind::Probe | BodyKind::ProbeReply => sink.malformed(),
        }
    }

    /// Delivers the pending chunks as one frame.
    pub(crate) fn flush(&mut self, sink: &mut impl FrameSink) {
        let Some(run) = self.run.take() else {
            return;
        };

        // The merged frame has a rewritten copy of the first chunk's headers.
        let mut buffer = [0; VNET_HEADER + MAX_HEADERS];
        let prefix = &mut buffer[..VNET_HEADER + run.first.headers.len()];
        let (vnet, headers) = prefix.split_at_mut(VNET_HEADER);
        headers.copy_from_slice(run.first.headers);
        run.rewrite_headers(headers);
        vnet.copy_from_slice(&run.vnet_header().encode());

        // The payloads stay where they are, and the kernel gathers them.
        let mut pieces = vec![IoSlice::new(prefix)];
        pieces.extend(self.chunks.iter().map(|chunk| IoSlice::new(chunk.payload)));
        if sink.deliver(run.first.vni, &pieces) {
            return;
        }
        if run.frame_len() <= MAX_FRAME {
            sink.undelivered(run.first.vni);
            return;
        }

        // A large frame needs contiguous pages, which a host with fragmented memory may lack.
        self.avoids_large_frames = true;
        for chunk in mem::take(&mut self.chunks) {
            self.add(chunk, sink);
        }
        self.flush(sink);
    }

    /// Adds a chunk of a super-frame of the type `gso`.
    fn push_chunk(
        &mut self,
        origin: Origin,
        header: &BodyHeader,
        gso: Gso,
        body: &'a [u8],
        sink: &mut impl FrameSink,
    ) {
        let protocol = if gso == Gso::Udp { UDP } else { TCP };
        let chunk = Chunk::parse(origin, header.vni, header.ecn, body)
            .filter(|chunk| chunk.layout.protocol == protocol);
        let Some(chunk) = chunk else {
            self.flush(sink);
            sink.malformed();
            return;
        };

        // Without UDP GSO, every datagram is a run of its own.
        if protocol == UDP && !sink.supports_udp_gso() {
            self.flush(sink);
        }
        self.add(chunk, sink);
    }

    /// Adds the frames of a packed body. UDP datagrams may be merged; the rest are delivered as
    /// they are.
    fn push_packed(&mut self, vni: u32, mut body: &'a [u8], sink: &mut impl FrameSink) {
        while !body.is_empty() {
            let Some((record, frame, rest)) = Record::split(body) else {
                sink.malformed();
                return;
            };
            body = rest;

            if let Some(datagram) = Chunk::parse_packed(vni, record, frame)
                && sink.supports_udp_gso()
            {
                self.add(datagram, sink);
            } else {
                self.flush(sink);
                deliver_whole(vni, record.csum_start, record.csum_offset, frame, sink);
            }
        }
    }

    /// Appends a chunk to the current run, or flushes the run and starts a new one.
    fn add(&mut self, chunk: Chunk<'a>, sink: &mut impl FrameSink) {
        if let Some(run) = &mut self.run
            && run.can_append(&chunk)
        {
            run.append(&chunk);
            self.chunks.push(chunk);
            return;
        }

        self.flush(sink);
        let may_be_large = !self.avoids_large_frames && chunk.may_start_large_frame(sink);
        self.chunks.clear();
        self.chunks.push(chunk);
        self.run = Some(Run::new(chunk, may_be_large));
    }
}

impl<'a> Chunk<'a> {
    /// Splits a TCP or UDP frame into its headers and payload.
    fn parse(origin: Origin, vni: u32, ecn: bool, frame: &'a [u8]) -> Option<Self> {
        let layout = Layout::parse(frame)?;
        let (headers, payload) = frame.split_at_checked(layout.payload(frame)?)?;
        if headers.len() > MAX_HEADERS {
            return None;
        }

        Some(Self {
            origin,
            vni,
            ecn,
            layout,
            headers,
            payload,
        })
    }

    /// Parses a packed frame, or returns `None` unless it is a UDP datagram that may be merged.
    fn parse_packed(vni: u32, record: Record, frame: &'a [u8]) -> Option<Self> {
        let chunk = Self::parse(Origin::Packed, vni, false, frame)?;
        let layout = &chunk.layout;
        if layout.protocol != UDP || layout.fragment {
            return None;
        }

        // Merge only frames with a partial checksum. Recomputing a complete one could hide
        // corruption.
        if usize::from(record.csum_start) != layout.l4 {
            return None;
        }

        // Padding after the IP packet would become part of the payload.
        if layout.end(frame) != Some(frame.len()) {
            return None;
        }
        Some(chunk)
    }

    fn may_start_large_frame(&self, sink: &impl FrameSink) -> bool {
        let Some(&destination) = self.headers.first_chunk() else {
            return false;
        };
        self.layout.protocol == TCP
            && self.layout.version == Version::V4
            && sink.accepts_large_frames(self.vni, Mac::new(destination))
    }

    /// Returns `true` if the headers of two frames with the same layout differ only in their
    /// per-packet fields, up to their ports.
    fn has_same_headers(&self, other: &Self) -> bool {
        let Layout { l3, l4, .. } = self.layout;
        let same = |range: Range<usize>| self.headers[range.clone()] == other.headers[range];

        match self.layout.version {
            // Skip the total length, identification and checksum.
            Version::V4 => {
                same(0..l3 + ipv4::TOTAL_LENGTH)
                    && same(l3 + ipv4::FRAGMENT..l3 + ipv4::CHECKSUM)
                    && same(l3 + ipv4::SOURCE..l4 + PORTS)
            }
            // Skip the payload length.
            Version::V6 => {
                same(0..l3 + ipv6::PAYLOAD_LENGTH) && same(l3 + ipv6::NEXT_HEADER..l4 + PORTS)
            }
        }
    }
}

impl Origin {
    /// Returns the origin of the chunk that may follow this one.
    fn next(mut self) -> Self {
        if let Self::SuperFrame { index, .. } = &mut self {
            *index = index.wrapping_add(1);
        }
        self
    }
}

impl<'a> Run<'a> {
    fn new(first: Chunk<'a>, may_be_large: bool) -> Self {
        Self {
            next: first.origin.next(),
            count: 1,
            bytes: first.payload.len(),
            tcp_flags: 0,
            closed: false,
            may_be_large,
            first,
        }
    }

    fn can_append(&self, chunk: &Chunk<'a>) -> bool {
        let first = &self.first;
        if chunk.vni != first.vni {
            return false;
        }
        if chunk.layout != first.layout || chunk.headers.len() != first.headers.len() {
            return false;
        }

        // If the kernel splits the frame again, it cuts at multiples of the first payload's length.
        let len = chunk.payload.len();
        if len == 0 || len > first.payload.len() {
            return false;
        }

        if self.may_be_large {
            let fits =
                self.count < MAX_PER_LARGE_FRAME && self.frame_len() + len <= large_frames::MAX_LEN;
            return fits && (chunk.origin == self.next || self.is_continued_by(chunk));
        }

        if self.closed || chunk.origin != self.next {
            return false;
        }
        if self.count >= MAX_PER_FRAME || self.frame_len() + len > MAX_FRAME {
            return false;
        }

        match chunk.origin {
            // The sender has copied the headers from one frame.
            Origin::SuperFrame { .. } => true,
            Origin::Packed => first.has_same_headers(chunk),
        }
    }

    /// Returns `true` if a chunk of another super-frame has the next bytes of this TCP connection,
    /// and says nothing else that is new. The kernel's GRO has the same rules.
    fn is_continued_by(&self, chunk: &Chunk<'a>) -> bool {
        let l4 = self.first.layout.l4;
        let (ours, theirs) = (&self.first.headers[l4..], &chunk.headers[l4..]);
        let same = |range: Range<usize>| ours[range.clone()] == theirs[range];
        let sequence = |header: &[u8]| {
            let field = header[tcp::SEQUENCE..].first_chunk();
            u32::from_be_bytes(*field.expect("`Layout::payload` has checked the header's length"))
        };
        let is_plain = |flags: u8| flags & !tcp::PSH == tcp::ACK;

        self.first.has_same_headers(chunk)
            && sequence(ours).wrapping_add(self.bytes as u32) == sequence(theirs)
            && is_plain(ours[tcp::FLAGS] | self.tcp_flags)
            && is_plain(theirs[tcp::FLAGS])
            && same(tcp::ACKNOWLEDGEMENT..tcp::FLAGS)
            && same(tcp::WINDOW..tcp::CHECKSUM)
            && same(tcp::URGENT_POINTER..ours.len())
    }

    fn append(&mut self, chunk: &Chunk<'_>) {
        self.next = chunk.origin.next();
        self.count += 1;
        self.bytes += chunk.payload.len();
        self.closed = chunk.payload.len() < self.first.payload.len();

        if chunk.layout.protocol == TCP {
            let flags = chunk.headers[chunk.layout.l4 + tcp::FLAGS];
            self.tcp_flags |= flags & (tcp::FIN | tcp::PSH);
        }
    }

    /// Rewrites the first chunk's headers to describe the merged frame, with a partial checksum.
    fn rewrite_headers(&self, headers: &mut [u8]) {
        let layout = &self.first.layout;
        let transport_len = self.frame_len() - layout.l4;

        if self.count > 1 {
            layout.set_len(headers, self.frame_len() - layout.l3);
            match layout.protocol {
                TCP => headers[layout.l4 + tcp::FLAGS] |= self.tcp_flags,
                _ => put(headers, layout.l4 + udp::LENGTH, transport_len as u16),
            }
        }

        // A single chunk needs this too, because it still has the checksum of its super-frame.
        let pseudo = fold(layout.pseudo_sum(headers, transport_len));
        put(headers, layout.l4 + self.csum_offset(), pseudo);
    }

    /// Returns the virtio-net header of the merged frame.
    fn vnet_header(&self) -> VnetHeader {
        let first = &self.first;
        let plain = VnetHeader {
            csum_start: first.layout.l4 as u16,
            csum_offset: self.csum_offset() as u16,
            ..VnetHeader::default()
        };
        if self.count == 1 {
            return plain;
        }

        let gso = match (first.layout.protocol, first.layout.version) {
            (TCP, Version::V4) => Gso::Tcp4,
            (TCP, Version::V6) => Gso::Tcp6,
            _ => Gso::Udp,
        };
        VnetHeader {
            gso,
            ecn: first.ecn,
            gso_size: first.payload.len() as u16,
            header_len: first.headers.len() as u16,
            ..plain
        }
    }

    fn frame_len(&self) -> usize {
        self.first.headers.len() + self.bytes
    }

    fn csum_offset(&self) -> usize {
        self.first
            .layout
            .csum_offset()
            .expect("chunks are TCP or UDP")
    }
}

/// Delivers a frame unchanged.
fn deliver_whole(
    vni: u32,
    csum_start: u8,
    csum_offset: u8,
    frame: &[u8],
    sink: &mut impl FrameSink,
) {
    if frame.len() < ETHERNET {
        sink.malformed();
        return;
    }

    let vnet = VnetHeader {
        csum_start: csum_start.into(),
        csum_offset: csum_offset.into(),
        ..VnetHeader::default()
    };
    if !sink.deliver(vni, &[IoSlice::new(&vnet.encode()), IoSlice::new(frame)]) {
        sink.undelivered(vni);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::frame::tests::packet;
    use super::super::frame::{complete_checksum, verify_checksum};
    use super::*;
    use crate::packet::gso::Plan;

    #[derive(Default)]
    struct Frames {
        delivered: Vec<(VnetHeader, Vec<u8>)>,
        malformed: usize,
        without_udp: bool,
        accepts_large: bool,
        /// Makes the delivery of large frames fail.
        is_fragmented: bool,
    }

    impl FrameSink for Frames {
        fn supports_udp_gso(&self) -> bool {
            !self.without_udp
        }

        fn accepts_large_frames(&self, _vni: u32, _destination: Mac) -> bool {
            self.accepts_large
        }

        fn deliver(&mut self, _vni: u32, pieces: &[IoSlice<'_>]) -> bool {
            let bytes: Vec<u8> = pieces.iter().flat_map(|piece| piece.to_vec()).collect();
            let (vnet, frame) = bytes.split_first_chunk().unwrap();
            if self.is_fragmented && frame.len() > MAX_FRAME {
                return false;
            }
            self.delivered
                .push((VnetHeader::decode(vnet).unwrap(), frame.to_vec()));
            true
        }

        fn undelivered(&mut self, _vni: u32) {
            panic!("a frame was dropped");
        }

        fn malformed(&mut self) {
            self.malformed += 1;
        }
    }

    fn chunks(frame: &[u8], gso: Gso, size: u16) -> Vec<(BodyHeader, Vec<u8>)> {
        let vnet = VnetHeader {
            gso,
            gso_size: size,
            csum_start: 34,
            ..VnetHeader::default()
        };
        let Plan::Chunks(plan) = Plan::new(frame, &vnet, 2000) else {
            panic!("expected chunks");
        };
        let chunk = |index| {
            let mut out = vec![0; plan.len(index)];
            plan.write(frame, index, &mut out);
            (plan.header(index, 5), out)
        };
        (0..plan.count()).map(chunk).collect()
    }

    fn run(bodies: &[(u64, BodyHeader, Vec<u8>)], sink: &mut Frames) {
        let mut coalescer = Coalescer::new();
        for (counter, header, body) in bodies {
            coalescer.push(1, *counter, header, body, sink);
        }
        coalescer.flush(sink);
    }

    /// Completes the checksum, yielding the frame as it would appear on the wire.
    fn completed((vnet, mut frame): (VnetHeader, Vec<u8>)) -> Vec<u8> {
        let (start, offset) = (usize::from(vnet.csum_start), usize::from(vnet.csum_offset));
        assert!(complete_checksum(&mut frame, start, offset));
        frame
    }

    proptest! {
        #[test]
        fn coalescing_reverses_splitting(
            v4: bool, tcp: bool, vlans in 0usize..3, len in 1201usize..30_000, size in 1000u16..1800,
        ) {
            let payload: Vec<u8> = (0..len).map(|i| i as u8).collect();
            let version = if v4 { Version::V4 } else { Version::V6 };
            let frame = packet(version, if tcp { TCP } else { UDP }, vlans, &payload);
            let gso = match (tcp, v4) { (false, _) => Gso::Udp, (_, true) => Gso::Tcp4, _ => Gso::Tcp6 };
            let bodies: Vec<_> = chunks(&frame, gso, size).into_iter().enumerate()
                .map(|(at, (header, body))| (100 + at as u64, header, body)).collect();
            let mut sink = Frames::default();
            run(&bodies, &mut sink);
            prop_assert_eq!(sink.delivered.len(), 1);
            if bodies.len() > 1 {
                prop_assert_eq!((sink.delivered[0].0.gso, sink.delivered[0].0.gso_size), (gso, size));
            }
            prop_assert_eq!(completed(sink.delivered.remove(0)), frame);
        }

        #[test]
        fn lost_and_reordered_chunks_leave_correct_frames(
            tcp: bool, lost in prop::collection::vec(any::<bool>(), 20), swap in 0usize..19,
        ) {
            let payload: Vec<u8> = (0..20_000u32).map(|i| i as u8).collect();
            let frame = packet(Version::V4, if tcp { TCP } else { UDP }, 0, &payload);
            let gso = if tcp { Gso::Tcp4 } else { Gso::Udp };
            let mut bodies: Vec<_> = chunks(&frame, gso, 1000).into_iter().enumerate()
                .map(|(at, (header, body))| (at as u64, header, body)).collect();
            bodies.swap(swap, swap + 1);
            bodies.retain(|(at, ..)| !lost[*at as usize]);
            let mut sink = Frames::default();
            run(&bodies, &mut sink);
            let mut bytes = 0;
            for delivered in sink.delivered {
                let frame = completed(delivered);
                let layout = Layout::parse(&frame).unwrap();
                prop_assert!(verify_checksum(&frame, &layout));
                let start = layout.payload(&frame).unwrap();
                bytes += frame.len() - start;
                if tcp {
                    let sequence = u32::from_be_bytes(*frame[layout.l4 + 4..].first_chunk().unwrap());
                    let at = (sequence - 256) as usize;
                    prop_assert_eq!(&frame[start..], &payload[at..at + frame.len() - start]);
                }
            }
            prop_assert_eq!(bytes, bodies.len() * 1000);
        }

        #[test]
        fn no_body_makes_it_panic(
            kind in 0..5usize, index: u8, count: u8, csum_start: u8, csum_offset: u8, body: Vec<u8>,
            base in 0..4usize, noise in prop::collection::vec((0usize..90, any::<u8>()), 0..6),
        ) {
            let kind = [BodyKind::Frame(Gso::None), BodyKind::Frame(Gso::Tcp4),
                BodyKind::Frame(Gso::Tcp6), BodyKind::Frame(Gso::Udp), BodyKind::Packed][kind];
            let header = BodyHeader { kind, ecn: false, vni: 1, index, count, csum_start, csum_offset };
            let version = if base & 1 == 0 { Version::V4 } else { Version::V6 };
            let mut frame = packet(version, if base & 2 == 0 { TCP } else { UDP }, 0, &[1; 60]);
            for (at, byte) in noise {
                if let Some(place) = frame.get_mut(at) {
                    *place = byte;
                }
            }
            let next = BodyHeader { index: index.wrapping_add(1), ..header };
            run(&[(9, header, body), (10, header, frame.clone()), (11, next, frame)], &mut Frames::default());
        }
    }

    #[test]
    fn only_packed_udp_datagrams_with_the_same_headers_are_merged() {
        let mut body = Vec::new();
        for (protocol, payload) in [
            (UDP, &[1; 64]),
            (UDP, &[2; 64]),
            (TCP, &[3; 64]),
            (UDP, &[4; 64]),
        ] {
            let frame = packet(Version::V4, protocol, 0, payload);
            let record = Record {
                len: frame.len() as u16,
                csum_start: 34,
                csum_offset: if protocol == UDP { 6 } else { 16 },
            };
            body.extend(record.encode());
            body.extend(frame);
        }
        let mut sink = Frames::default();
        run(
            &[(1, BodyHeader::new(BodyKind::Packed, 5), body.clone())],
            &mut sink,
        );
        assert_eq!(
            sink.delivered
                .iter()
                .map(|d| d.0.gso_size)
                .collect::<Vec<_>>(),
            [64, 0, 0]
        );
        let mut sink = Frames {
            without_udp: true,
            ..Frames::default()
        };
        run(
            &[(1, BodyHeader::new(BodyKind::Packed, 5), body)],
            &mut sink,
        );
        assert_eq!(sink.delivered.len(), 4);
    }

    /// Returns the chunks of three consecutive super-frames, after `change` has edited the last.
    fn stream(version: Version, change: impl Fn(&mut [u8])) -> Vec<(u64, BodyHeader, Vec<u8>)> {
        let mut bodies = Vec::new();
        for number in 0..3_u8 {
            let mut frame = packet(version, TCP, 0, &vec![number; 50_500]);
            let l4 = Layout::parse(&frame).unwrap().l4;
            frame[l4 + tcp::SEQUENCE..][..4]
                .copy_from_slice(&(u32::from(number) * 50_500).to_be_bytes());
            frame[l4 + tcp::FLAGS] = tcp::ACK | tcp::PSH;
            if number == 2 {
                change(&mut frame);
            }
            bodies.extend(chunks(&frame, Gso::Tcp4, 1000));
        }
        (0..)
            .zip(bodies)
            .map(|(counter, (header, body))| (counter, header, body))
            .collect()
    }

    /// Returns the payload of each delivered frame.
    fn payloads(
        bodies: &[(u64, BodyHeader, Vec<u8>)],
        accepts_large: bool,
        is_fragmented: bool,
    ) -> Vec<Vec<u8>> {
        let mut sink = Frames {
            accepts_large,
            is_fragmented,
            ..Frames::default()
        };
        run(bodies, &mut sink);
        let frames = sink.delivered.into_iter();
        frames
            .map(|(vnet, frame)| frame[vnet.header_len.into()..].to_vec())
            .collect()
    }

    #[test]
    fn super_frames_are_merged_only_if_the_result_can_be_delivered() {
        let sent = [0, 1, 2].map(|number| vec![number; 50_500]);
        let bodies = stream(Version::V4, |_| {});
        assert!(payloads(&bodies, true, false) == [sent.concat()]);
        assert!(payloads(&bodies, false, false) == sent);
        assert!(payloads(&bodies, true, true) == sent);
        assert!(payloads(&stream(Version::V6, |_| {}), true, false) == sent);
    }

    #[test]
    fn a_super_frame_with_any_news_is_not_merged() {
        let l4 = ETHERNET + ipv4::HEADER;
        let in_tcp = [
            1,
            3,
            7,
            tcp::ACKNOWLEDGEMENT,
            tcp::FLAGS,
            tcp::WINDOW,
            tcp::URGENT_POINTER,
        ];
        let in_ip = [1, 8, ipv4::SOURCE, ipv4::SOURCE + 4];
        let places = in_tcp
            .map(|at| l4 + at)
            .into_iter()
            .chain(in_ip.map(|at| ETHERNET + at));

        for at in places.chain([0, 6]) {
            let bodies = stream(Version::V4, |frame| frame[at] ^= 0x40);
            assert_eq!(payloads(&bodies, true, false).len(), 2, "byte {at}");
        }
    }

    #[test]
    fn lost_chunk_splits_the_super_frame() {
        let frame = packet(Version::V4, TCP, 0, &[7; 5000]);
        let mut bodies: Vec<_> = chunks(&frame, Gso::Tcp4, 1000)
            .into_iter()
            .enumerate()
            .map(|(at, (header, body))| (at as u64, header, body))
            .collect();
        bodies.remove(2);
        let mut sink = Frames::default();
        run(&bodies, &mut sink);
        assert_eq!(sink.delivered.len(), 2);
    }
}
