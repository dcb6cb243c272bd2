//! Fuzz targets for the tunnel's parsers; see `tests/fuzz_corpus.rs`.

use std::io::IoSlice;
use std::time::Instant;

use rand::SeedableRng;
use rand_chacha::ChaCha20Rng;
use weave_common::types::{Mac, PeerId};
use weave_linux::tap::{VNET_HEADER, VnetHeader};
use zeroize::Zeroizing;

use crate::crypto::cipher::Cipher;
use crate::crypto::handshake::{Identity, Message as TunnelMessage};
use crate::crypto::key_rotation::PeerKeys;
use crate::crypto::seal::ReceiveKey;
use crate::packet::fragment::Reassembler;
use crate::packet::frame::{Layout, complete_checksum, verify_checksum};
use crate::packet::gro::{Coalescer, FrameSink};
use crate::packet::gso::{MAX_HEADERS, Plan};
use crate::packet::icmp;
use crate::packet::wire::{BODY_HEADER, BodyHeader, BodyKind, Outer, Probe, Record};

/// Processes an untrusted tunnel datagram, up to the point where authentication fails.
pub fn datagram(datagram: &[u8]) {
    match Outer::decode(datagram) {
        Some(Outer::Sealed(header)) => {
            assert!(datagram.starts_with(&header.encode()[..4]));
            let key = Zeroizing::new([7; 32]);
            let key = ReceiveKey::new(Cipher::Aes256Gcm, &key, PeerId::from_bytes([1; 16]), 1);
            assert!(key.open(&mut datagram.to_vec()).is_err());
        }
        Some(Outer::Relayed(header)) => assert!(datagram.starts_with(&header.encode())),
        None => {}
    }
}

/// Processes decrypted tunnel bodies. Each body in the input has a two-byte length prefix.
pub fn bodies(bytes: &[u8]) {
    let mut sink = Sink::default();
    let mut coalescer = Coalescer::new();
    let mut rest = bytes;
    let mut counter = 0;

    while let Some(body) = take_prefixed(&mut rest) {
        counter += 1;
        let Some(header) = BodyHeader::decode(body) else {
            continue;
        };
        assert_eq!(header.encode(), body[..BODY_HEADER]);

        let payload = &body[BODY_HEADER..];
        match header.kind {
            BodyKind::Probe | BodyKind::ProbeReply => {
                if let Some(probe) = Probe::decode(payload) {
                    assert_eq!(Probe::decode(&probe.encode()), Some(probe));
                }
            }
            // Fragments have a target of their own.
            BodyKind::Fragment => {}
            _ => coalescer.push(1, counter, &header, payload, &mut sink),
        }

        if let Some((record, frame, _)) = Record::split(payload) {
            assert_eq!(usize::from(record.len), frame.len());
        }
    }

    // The output is no larger than the input plus one set of headers per frame.
    coalescer.flush(&mut sink);
    assert!(sink.bytes <= bytes.len() + sink.frames * (MAX_HEADERS + VNET_HEADER));
}

/// Parses and splits a frame with a virtio-net header, as received from a container or a peer.
///
/// The input is the header, the capacity of a datagram in two bytes, and the frame.
pub fn frame(bytes: &[u8]) {
    let Some((vnet, rest)) = bytes.split_first_chunk() else {
        return;
    };
    let Some((&[high, low], frame)) = rest.split_first_chunk() else {
        return;
    };
    let Some(vnet) = VnetHeader::decode(vnet) else {
        return;
    };
    let capacity = usize::from(u16::from_be_bytes([high, low]));

    // Where a result is discarded, the call only has to return without a panic.
    if let Some(layout) = Layout::parse(frame) {
        assert!(layout.l3 <= layout.l4 && layout.l4 <= frame.len());
        let _ = (layout.payload(frame), layout.end(frame));
        let _ = verify_checksum(frame, &layout);
    }

    let start = usize::from(vnet.csum_start);
    complete_checksum(&mut frame.to_vec(), start, vnet.csum_offset.into());
    let _ = icmp::packet_too_big(frame, icmp::inner_mtu(capacity, frame));

    split_frame(frame, &vnet, capacity);
}

/// Splits a super-frame, and checks that its chunks fit in `capacity`.
fn split_frame(frame: &[u8], vnet: &VnetHeader, capacity: usize) {
    let plan = Plan::new(frame, vnet, capacity);
    let (Plan::Chunks(chunks) | Plan::DatagramsTooLarge(chunks)) = plan else {
        return;
    };

    // Limit the count: splitting 64 KiB into one-byte chunks would take a second per input.
    let count = chunks.count().min(200);
    let mut out = vec![0; frame.len()];
    let mut total_len = 0;
    for index in 0..count {
        let len = chunks.len(index);
        assert!(len <= capacity || matches!(plan, Plan::DatagramsTooLarge(_)));

        let _ = chunks.header(index, 1);
        chunks.write_frame(frame, index, &mut out[..len]);
        total_len += len;
    }
    assert!(total_len >= count);
}

/// Reassembles fragments. Each is encoded as index, count, two-byte length and payload.
pub fn fragments(bytes: &[u8]) {
    let mut reassembler = Reassembler::default();
    let mut rest = bytes;
    let mut counter = 0u64;

    while let Some((&[index, count], after)) = rest.split_first_chunk() {
        rest = after;
        let Some(piece) = take_prefixed(&mut rest) else {
            break;
        };

        // The input also decides whether the packet counter advances, so that counters can repeat.
        counter += u64::from(count & 1);
        let name = (1, counter.wrapping_sub(index.into()));
        if let Some(frame) = reassembler.push(name, index, count, piece) {
            assert!(frame.len() <= bytes.len());
        }
    }
}

/// Processes a tunnel handshake message.
pub fn handshake(bytes: &[u8]) {
    // The key exchange below is slow, and would begin by rejecting such an input too.
    let Ok(message) = TunnelMessage::decode(bytes) else {
        return;
    };
    let again = TunnelMessage::decode(&message.encode());
    assert_eq!(again.ok(), Some(message));

    let identity = Identity {
        static_key: Zeroizing::new([5; 32]),
        peer: PeerId::from_bytes([2; 16]),
        cipher: Cipher::Aes256Gcm,
    };
    let mut sessions = PeerKeys::new(identity, ChaCha20Rng::seed_from_u64(1));
    let now = Instant::now();
    let peer = PeerId::from_bytes([3; 16]);
    sessions.want(peer, now);

    // The handshake must fail, because no key in the input matches the peer ID.
    let _ = sessions.handle_message(peer, bytes, now);
    assert!(sessions.established_at(peer).is_none());
}

/// Takes a two-byte length and that many bytes from `input`, or as many as are left.
fn take_prefixed<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let whole: &'a [u8] = input;
    let (len, rest) = whole.split_first_chunk::<2>()?;
    let len = usize::from(u16::from_be_bytes(*len)).min(rest.len());

    let (taken, rest) = rest.split_at(len);
    *input = rest;
    Some(taken)
}

#[derive(Default)]
struct Sink {
    frames: usize,
    bytes: usize,
}

impl FrameSink for Sink {
    fn supports_udp_gso(&self) -> bool {
        true
    }

    fn accepts_large_frames(&self, _vni: u32, destination: Mac) -> bool {
        destination.octets()[5].is_multiple_of(2)
    }

    fn deliver(&mut self, _vni: u32, pieces: &[IoSlice<'_>]) -> bool {
        self.frames += 1;
        self.bytes += pieces.iter().map(|piece| piece.len()).sum::<usize>();
        true
    }

    fn undelivered(&mut self, _vni: u32) {}

    fn malformed(&mut self) {}
}
