//! Generic segmentation offload (GSO) in user space: splits frames to fit into tunnel datagrams.
//!
//! A TCP or UDP super-frame is split into *chunks* that are each a self-contained frame, so a lost
//! datagram costs only one chunk. Because TCP is a byte stream, its chunks can be made smaller than
//! the sender requested. Any other oversized frame needs tunnel fragmentation (see
//! [`fragment`](super::fragment)).

use std::ops::Range;

use weave_linux::tap::{Gso, VNET_HEADER, VnetHeader};

use super::fields::{ipv4, tcp, udp};
use super::frame::{Layout, TCP, UDP, Version, fold, put, verify_checksum};
use super::wire::{BodyHeader, BodyKind};

/// Maximum number of chunks per super-frame, which is the most that one send call accepts.
pub(crate) const MAX_PER_FRAME: usize = 64;
/// Maximum length of the headers that are copied into each chunk, in bytes.
pub(crate) const MAX_HEADERS: usize = 320;

/// Maximum number of packets that a super-frame may stand for. A packet socket can ask for one byte
/// each, whereas 64 KiB of TCP with Linux's smallest MSS (`net.ipv4.tcp_min_snd_mss`) are 1,366.
const MAX_PACKETS_PER_SUPER_FRAME: usize = 2048;

/// Length in bytes above which a frame is sent in several [`Part`]s: any ordinary super-frame.
const MAX_PART_LEN: usize = 66 * 1024;

/// One of the equal parts in which a large frame is sent, so that other flows can pass between them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Part {
    pub(crate) index: usize,
    pub(crate) count: usize,
}

impl Part {
    /// The only part of an ordinary frame.
    pub(crate) const WHOLE: Self = Self { index: 0, count: 1 };

    /// Returns the parts of a frame with `len` bytes.
    pub(crate) fn all(len: usize) -> impl Iterator<Item = Self> {
        let count = len.div_ceil(MAX_PART_LEN);
        (0..count).map(move |index| Self { index, count })
    }
}

/// How to fit a frame into tunnel packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Plan {
    /// Send the frame in one packet.
    Whole {
        /// Offset at which the partial checksum starts, or 0 if the checksum is complete.
        csum_start: u8,
        /// Offset of the checksum field, relative to `csum_start`.
        csum_offset: u8,
    },
    /// Split the frame into chunks.
    Chunks(Chunks),
    /// The frame does not fit and cannot be split into chunks.
    TooLarge,
    /// The frame is a UDP super-frame whose individual datagrams do not fit.
    DatagramsTooLarge(Chunks),
    /// Drop the frame, because its virtio-net header contradicts its headers or is excessive.
    Malformed,
}

impl Plan {
    /// Plans how to send `frame` in packet bodies of at most `capacity` bytes.
    pub(crate) fn new(frame: &[u8], vnet: &VnetHeader, capacity: usize) -> Self {
        match vnet.gso {
            Gso::None if frame.len() <= capacity => Self::whole(vnet),
            Gso::None => Self::for_oversized_frame(frame, vnet, capacity),
            Gso::Tcp4 | Gso::Tcp6 | Gso::Udp => Self::for_super_frame(frame, vnet, capacity),
        }
    }

    fn whole(vnet: &VnetHeader) -> Self {
        match checksum_offsets(vnet) {
            Some((csum_start, csum_offset)) => Self::Whole {
                csum_start,
                csum_offset,
            },
            None => Self::Malformed,
        }
    }

    fn for_super_frame(frame: &[u8], vnet: &VnetHeader, capacity: usize) -> Self {
        let Some(chunks) = Chunks::new(frame, vnet.gso, vnet.ecn, vnet.gso_size.into()) else {
            return Self::Malformed;
        };
        let protocol = if vnet.gso == Gso::Udp { UDP } else { TCP };
        if chunks.layout.protocol != protocol || vnet.gso_size == 0 {
            return Self::Malformed;
        }

        if chunks.count() > MAX_PACKETS_PER_SUPER_FRAME {
            return Self::Malformed;
        }

        if protocol == TCP {
            return Self::for_tcp(chunks, capacity);
        }

        // The boundaries between UDP datagrams are significant, so their size is fixed.
        if chunks.headers_len + chunks.payload_len > capacity {
            Self::DatagramsTooLarge(chunks)
        } else {
            Self::Chunks(chunks)
        }
    }

    /// Plans an ordinary frame that does not fit. If it is TCP, it is split like a super-frame.
    fn for_oversized_frame(frame: &[u8], vnet: &VnetHeader, capacity: usize) -> Self {
        let Some(chunks) = Chunks::new(frame, Gso::None, false, usize::MAX) else {
            return Self::TooLarge;
        };
        if chunks.layout.protocol != TCP {
            return Self::TooLarge;
        }

        // The receiver recomputes checksums, which must not turn a corrupt packet into a valid one.
        let is_partial = vnet.csum_start != 0;
        if !is_partial && !verify_checksum(frame, &chunks.layout) {
            return Self::TooLarge;
        }

        Self::for_tcp(chunks, capacity)
    }

    /// Makes TCP chunks small enough to fit.
    fn for_tcp(mut chunks: Chunks, capacity: usize) -> Self {
        let room = capacity.saturating_sub(chunks.headers_len);
        if room == 0 {
            return Self::TooLarge;
        }

        chunks.payload_len = chunks.payload_len.min(room);
        Self::Chunks(chunks)
    }
}

/// Splits a super-frame into smaller ones of about `max_len` bytes. Each comes with its virtio-net
/// header, in a buffer that starts with [`VNET_HEADER`] unused bytes.
///
/// Returns `None` unless the frame is a valid super-frame that is longer than `max_len`.
pub(crate) fn split(
    frame: &[u8],
    vnet: &VnetHeader,
    max_len: usize,
) -> Option<impl Iterator<Item = (VnetHeader, Vec<u8>)>> {
    if frame.len() <= max_len || vnet.gso == Gso::None {
        return None;
    }
    let Plan::Chunks(mut chunks) = Plan::for_super_frame(frame, vnet, usize::MAX) else {
        return None;
    };

    // Cut between the packets that the sender has asked for.
    let packets = (max_len / chunks.payload_len).max(1);
    chunks.payload_len *= packets;

    Some((0..chunks.count()).map(move |index| {
        let mut buffer = vec![0; VNET_HEADER + chunks.len(index)];
        let piece = &mut buffer[VNET_HEADER..];
        chunks.write(frame, index, piece);
        chunks.set_identification(frame, index * packets, piece);
        chunks.layout.update_ip_checksum(piece);

        // Only the first piece keeps the CWR flag.
        let ecn = vnet.ecn && index == 0;
        (VnetHeader { ecn, ..*vnet }, buffer)
    }))
}

/// Returns `csum_start` and `csum_offset` for a body header, or `None` if one does not fit.
pub(crate) fn checksum_offsets(vnet: &VnetHeader) -> Option<(u8, u8)> {
    let start = u8::try_from(vnet.csum_start).ok()?;
    let offset = u8::try_from(vnet.csum_offset).ok()?;
    Some((start, offset))
}

/// Describes how a super-frame is split into chunks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Chunks {
    layout: Layout,
    gso: Gso,
    ecn: bool,
    /// Length of the headers, which each chunk repeats.
    headers_len: usize,
    /// Length of the payload of each chunk. The last one may be shorter.
    payload_len: usize,
    /// Offset at which the super-frame's payload ends.
    end: usize,
    /// The part that is being sent.
    part: Part,
}

impl Chunks {
    /// Returns `None` unless `frame` is an unfragmented TCP or UDP packet with a payload.
    fn new(frame: &[u8], gso: Gso, ecn: bool, payload_len: usize) -> Option<Self> {
        let layout = Layout::parse(frame)?;
        let headers_len = layout.payload(frame)?;

        // The kernel sets the IP length field to zero in super-frames larger than 64 KiB.
        let end = match gso {
            Gso::None => layout.end(frame)?,
            _ => frame.len(),
        };
        if layout.fragment || end <= headers_len {
            return None;
        }

        // The receiver has a fixed buffer for the headers, and the body header has one byte for the
        // offset of the transport header.
        if headers_len > MAX_HEADERS || layout.l4 > usize::from(u8::MAX) {
            return None;
        }

        // An ordinary frame is split only if it is TCP, which the caller checks.
        let gso = match (gso, layout.version) {
            (Gso::None, Version::V4) => Gso::Tcp4,
            (Gso::None, Version::V6) => Gso::Tcp6,
            (gso, _) => gso,
        };
        Some(Self {
            layout,
            gso,
            ecn,
            headers_len,
            payload_len,
            end,
            part: Part::WHOLE,
        })
    }

    /// Selects the part of the frame that [`indexes`](Self::indexes) returns.
    pub(crate) const fn of_part(self, part: Part) -> Self {
        Self { part, ..self }
    }

    /// Returns the chunks of the selected part.
    pub(crate) fn indexes(&self) -> Range<usize> {
        let (total, Part { index, count }) = (self.count(), self.part);
        total * index / count..total * (index + 1) / count
    }

    pub(crate) fn count(&self) -> usize {
        (self.end - self.headers_len).div_ceil(self.payload_len)
    }

    /// Returns the length of chunk `index` in bytes, including headers.
    pub(crate) fn len(&self, index: usize) -> usize {
        self.headers_len + self.payload(index).len()
    }

    /// Returns the body header for chunk `index`. Each group of [`MAX_PER_FRAME`] chunks in a
    /// part is numbered as a separate frame.
    pub(crate) fn header(&self, index: usize, vni: u32) -> BodyHeader {
        let part = self.indexes();
        let index_in_group = (index - part.start) % MAX_PER_FRAME;
        let group_start = index - index_in_group;
        let group_len = (part.end - group_start).min(MAX_PER_FRAME);

        BodyHeader {
            kind: BodyKind::Frame(self.gso),
            ecn: self.ecn,
            vni,
            index: index_in_group as u8,
            count: group_len as u8,
            // `new` has checked that this fits.
            csum_start: self.layout.l4 as u8,
            csum_offset: self.csum_offset() as u8,
        }
    }

    /// Writes chunk `index` to `out`, which must be [`len`](Self::len) bytes long. The transport
    /// checksum is left for the receiver to fix up.
    pub(crate) fn write(&self, frame: &[u8], index: usize, out: &mut [u8]) {
        let layout = &self.layout;
        let payload = &frame[self.payload(index)];

        let (headers, rest) = out.split_at_mut(self.headers_len);
        headers.copy_from_slice(&frame[..self.headers_len]);

        self.set_identification(frame, index, headers);
        layout.set_len(headers, self.headers_len + payload.len() - layout.l3);

        if layout.protocol == TCP {
            self.patch_tcp(&mut headers[layout.l4..], index);
        } else {
            let udp_len = udp::HEADER + payload.len();
            put(headers, layout.l4 + udp::LENGTH, udp_len as u16);
        }

        // This comes last, or reading the headers back would wait for the whole copy.
        rest.copy_from_slice(payload);
    }

    /// Writes chunk `index` as a standalone frame with a valid partial checksum, and returns its
    /// virtio-net header.
    pub(crate) fn write_frame(&self, frame: &[u8], index: usize, out: &mut [u8]) -> VnetHeader {
        self.write(frame, index, out);

        let layout = &self.layout;
        let pseudo = fold(layout.pseudo_sum(out, out.len() - layout.l4));
        put(out, layout.l4 + self.csum_offset(), pseudo);

        VnetHeader {
            csum_start: layout.l4 as u16,
            csum_offset: self.csum_offset() as u16,
            ..VnetHeader::default()
        }
    }

    /// Gives a copy of the headers the IPv4 identification of packet number `packet`. Like the
    /// kernel's GSO, this numbers the packets consecutively.
    fn set_identification(&self, frame: &[u8], packet: usize, headers: &mut [u8]) {
        if self.layout.version == Version::V4 {
            let field = self.layout.l3 + ipv4::IDENTIFICATION;
            let first = u16::from_be_bytes([frame[field], frame[field + 1]]);
            put(headers, field, first.wrapping_add(packet as u16));
        }
    }

    /// Adapts a copy of the super-frame's TCP header to chunk `index`.
    fn patch_tcp(&self, header: &mut [u8], index: usize) {
        let sequence = header[tcp::SEQUENCE..]
            .first_chunk_mut()
            .expect("`Layout::payload` has checked the header's length");
        let preceding = (index * self.payload_len) as u32;
        *sequence = u32::from_be_bytes(*sequence)
            .wrapping_add(preceding)
            .to_be_bytes();

        // CWR belongs to the start of the data, and FIN and PSH to its end.
        if index > 0 {
            header[tcp::FLAGS] &= !tcp::CWR;
        }
        if index + 1 < self.count() {
            header[tcp::FLAGS] &= !(tcp::FIN | tcp::PSH);
        }
    }

    fn csum_offset(&self) -> usize {
        self.layout.csum_offset().expect("chunks are TCP or UDP")
    }

    /// Returns the position of the payload of chunk `index` in the super-frame.
    fn payload(&self, index: usize) -> Range<usize> {
        let start = self.headers_len + index * self.payload_len;
        start..self.end.min(start.saturating_add(self.payload_len))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::frame::tests::packet;
    use super::super::frame::{ETHERNET, complete_checksum};
    use super::*;

    fn split_frame(frame: &[u8], vnet: &VnetHeader, capacity: usize) -> Vec<Vec<u8>> {
        let Plan::Chunks(chunks) = Plan::new(frame, vnet, capacity) else {
            panic!("expected chunks");
        };
        let chunk = |index| {
            let mut out = vec![0; chunks.len(index)];
            chunks.write(frame, index, &mut out);
            out
        };
        (0..chunks.count()).map(chunk).collect()
    }

    fn finish(chunk: &mut [u8]) -> Layout {
        let layout = Layout::parse(chunk).unwrap();
        let offset = layout.csum_offset().unwrap();
        let pseudo = fold(layout.pseudo_sum(chunk, chunk.len() - layout.l4));
        put(chunk, layout.l4 + offset, pseudo);
        assert!(complete_checksum(chunk, layout.l4, offset));
        layout
    }

    #[test]
    fn a_super_frame_stands_for_a_bounded_number_of_packets() {
        let plan = |packets| {
            let frame = packet(Version::V4, TCP, 0, &vec![0; 8 * packets]);
            let vnet = VnetHeader {
                gso: Gso::Tcp4,
                gso_size: 8,
                ..VnetHeader::default()
            };
            Plan::new(&frame, &vnet, 1400)
        };
        assert!(matches!(plan(MAX_PACKETS_PER_SUPER_FRAME), Plan::Chunks(_)));
        assert_eq!(plan(MAX_PACKETS_PER_SUPER_FRAME + 1), Plan::Malformed);
    }

    proptest! {
        #[test]
        fn the_parts_of_a_frame_have_each_chunk_once(len in 1usize..260_000, mss in 200usize..9000) {
            let mut frame = packet(Version::V4, TCP, 0, &[]);
            frame.resize(frame.len() + len, 0);
            let chunks = Chunks::new(&frame, Gso::Tcp4, false, mss).unwrap();

            let (mut next, mut left_in_group) = (0, 0);
            for part in Part::all(frame.len()).map(|part| chunks.of_part(part)) {
                for index in part.indexes() {
                    let header = part.header(index, 1);
                    if left_in_group == 0 {
                        left_in_group = header.count;
                    }
                    prop_assert_eq!((index, header.count - header.index), (next, left_in_group));
                    (next, left_in_group) = (next + 1, left_in_group - 1);
                }
                prop_assert_eq!(left_in_group, 0);
            }
            prop_assert_eq!(next, chunks.count());
        }

        #[test]
        fn tcp_chunks_preserve_the_byte_stream(
            v4: bool, vlans in 0usize..3, len in 1usize..9000, mss in 1u16..3000, capacity in 200usize..2000,
        ) {
            prop_assume!(len.div_ceil(mss.into()) <= MAX_PACKETS_PER_SUPER_FRAME);
            let payload: Vec<u8> = (0..len).map(|i| i as u8).collect();
            let version = if v4 { Version::V4 } else { Version::V6 };
            let frame = packet(version, TCP, vlans, &payload);
            let gso = if v4 { Gso::Tcp4 } else { Gso::Tcp6 };
            let vnet = VnetHeader { gso, gso_size: mss, csum_start: 34, ..VnetHeader::default() };
            let chunks = split_frame(&frame, &vnet, capacity);
            let mut stream: Vec<u8> = Vec::new();
            for (index, chunk) in chunks.iter().enumerate() {
                let mut chunk = chunk.clone();
                prop_assert!(chunk.len() <= capacity);
                let layout = finish(&mut chunk);
                prop_assert_eq!(layout.end(&chunk), Some(chunk.len()));
                prop_assert!(verify_checksum(&chunk, &layout));
                let tcp = &chunk[layout.l4..];
                let sequence = u32::from_be_bytes(*tcp[4..].first_chunk().unwrap());
                prop_assert_eq!(sequence as usize, 256 + stream.len());
                prop_assert_eq!(tcp[13] & tcp::PSH != 0, index + 1 == chunks.len());
                prop_assert_eq!(tcp[13] & tcp::CWR != 0, index == 0);
                stream.extend(&chunk[layout.payload(&chunk).unwrap()..]);
            }
            prop_assert_eq!(stream, payload);
        }

        #[test]
        fn splitting_a_super_frame_first_yields_the_same_chunks(
            v4: bool, tcp: bool, len in 1usize..9000, size in 100u16..1200, max_len in 1usize..9000,
        ) {
            let payload: Vec<u8> = (0..len).map(|i| i as u8).collect();
            let version = if v4 { Version::V4 } else { Version::V6 };
            let frame = packet(version, if tcp { TCP } else { UDP }, 0, &payload);
            let gso = if !tcp { Gso::Udp } else if v4 { Gso::Tcp4 } else { Gso::Tcp6 };
            let vnet = VnetHeader { gso, gso_size: size, csum_start: 34, ..VnetHeader::default() };

            let pieces = split(&frame, &vnet, max_len);
            prop_assert_eq!(pieces.is_some(), frame.len() > max_len);
            if let Some(pieces) = pieces {
                let chunks: Vec<_> = pieces
                    .flat_map(|(vnet, buffer)| split_frame(&buffer[VNET_HEADER..], &vnet, 1400))
                    .collect();
                prop_assert_eq!(chunks, split_frame(&frame, &vnet, 1400));
            }
        }

        #[test]
        fn udp_chunks_preserve_datagrams(v4: bool, len in 1usize..9000, size in 1u16..1200) {
            prop_assume!(len.div_ceil(size.into()) <= MAX_PACKETS_PER_SUPER_FRAME);
            let payload: Vec<u8> = (0..len).map(|i| i as u8).collect();
            let frame = packet(if v4 { Version::V4 } else { Version::V6 }, UDP, 0, &payload);
            let vnet = VnetHeader { gso: Gso::Udp, gso_size: size, csum_start: 34, ..VnetHeader::default() };
            let chunks = split_frame(&frame, &vnet, 1400);
            let datagrams: Vec<_> = payload.chunks(usize::from(size)).collect();
            prop_assert_eq!(chunks.len(), datagrams.len());
            for (mut chunk, datagram) in chunks.into_iter().zip(datagrams) {
                let layout = finish(&mut chunk);
                prop_assert!(verify_checksum(&chunk, &layout));
                prop_assert_eq!(&chunk[layout.l4 + 8..], datagram);
            }
        }

        #[test]
        fn no_frame_makes_the_planner_panic(
            base in 0..4usize, noise in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..8),
            kind in 0..4usize, gso_size: u16, csum_start: u16, csum_offset: u16, cut_at: prop::sample::Index,
            capacity in 0usize..3000,
        ) {
            let version = if base & 1 == 0 { Version::V4 } else { Version::V6 };
            let mut frame = packet(version, if base & 2 == 0 { TCP } else { UDP }, base, &[7; 1500]);
            for (at, byte) in noise {
                let at = at.index(frame.len().min(90));
                frame[at] = byte;
            }
            frame.truncate(cut_at.index(frame.len() + 1));
            let gso = [Gso::None, Gso::Tcp4, Gso::Tcp6, Gso::Udp][kind];
            let vnet = VnetHeader { gso, gso_size, csum_start, csum_offset, ..VnetHeader::default() };
            if let Plan::Chunks(chunks) | Plan::DatagramsTooLarge(chunks) =
                Plan::new(&frame, &vnet, capacity)
            {
                let mut out = vec![0; frame.len()];
                for index in 0..chunks.count() {
                    let _ = chunks.header(index, 1);
                    let len = chunks.len(index);
                    chunks.write(&frame, index, &mut out[..len]);
                }
            }
        }
    }

    #[test]
    fn oversized_tcp_frame_is_split_without_gso() {
        let frame = packet(Version::V4, TCP, 0, &[5; 1400]);
        let chunks = split_frame(&frame, &VnetHeader::default(), 1000);
        assert_eq!(chunks.len(), 2);
    }

    #[test]
    fn frame_with_a_bad_checksum_is_not_split() {
        let mut frame = packet(Version::V4, TCP, 0, &[5; 1400]);
        *frame.last_mut().unwrap() ^= 1;
        let plan = Plan::new(&frame, &VnetHeader::default(), 1000);
        assert_eq!(plan, Plan::TooLarge);
    }

    #[test]
    fn non_ip_frames_are_never_split() {
        let frame = [0xff; ETHERNET + 100];
        let whole = Plan::Whole {
            csum_start: 0,
            csum_offset: 0,
        };
        assert_eq!(Plan::new(&frame, &VnetHeader::default(), 200), whole);
        assert_eq!(
            Plan::new(&frame, &VnetHeader::default(), 100),
            Plan::TooLarge
        );
    }
}
