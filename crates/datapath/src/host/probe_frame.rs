//! Encodes VXLAN probes as TCP/IPv4 frames, so that they are handled like container traffic.

use weave_common::types::{Mac, PeerId};
use weave_linux::tap::{Gso, VNET_HEADER, VnetHeader};
use weave_tunnel::packet::frame::{
    ETHERNET, Layout, TCP, complete_checksum, fold, put, verify_checksum,
};

use crate::frames::ETHERTYPE_IPV4;
use crate::probe_io::Message;

/// Lengths of the IPv4 and TCP headers without options, in bytes (RFC 791, RFC 9293).
const IP_HEADER: usize = 20;
const TCP_HEADER: usize = 20;
/// Offset of the TCP header in the frame, and the length of all headers.
const TCP_OFFSET: usize = ETHERNET + IP_HEADER;
const HEADERS: usize = TCP_OFFSET + TCP_HEADER;
/// Offset of the checksum field in the TCP header.
const CHECKSUM_OFFSET: usize = 16;
/// Documentation addresses (RFC 5737). Only the peer's prober ever sees these packets.
const SOURCE: [u8; 4] = [192, 0, 2, 1];
const DESTINATION: [u8; 4] = [192, 0, 2, 2];
/// The TCP discard port (RFC 863).
const DISCARD_PORT: u16 = 9;
/// Length of the trailer that ends every probe: the message and the sender's peer ID.
const TRAILER: usize = Message::LEN + 16;

/// Encodes a probe from `me` as a virtio-net header followed by a frame of `size` bytes.
///
/// With `offloads`, the payload is doubled, and the NIC must compute the checksum and split the
/// frame into two frames of `size` bytes.
pub fn encode(to: PeerId, me: PeerId, probe: &Message, size: u16, offloads: bool) -> Vec<u8> {
    let frame_payload = usize::from(size).saturating_sub(HEADERS).max(TRAILER);
    let payload = if offloads {
        2 * frame_payload
    } else {
        frame_payload
    };
    let mut frame = tcp_frame(to, me, probe, payload);

    let vnet = if offloads {
        // The casts are lossless: the offsets are small, and the payload size comes from a `u16`.
        VnetHeader {
            csum_start: TCP_OFFSET as u16,
            csum_offset: CHECKSUM_OFFSET as u16,
            gso: Gso::Tcp4,
            ecn: false,
            gso_size: frame_payload as u16,
            header_len: HEADERS as u16,
        }
    } else {
        complete_checksum(&mut frame, TCP_OFFSET, CHECKSUM_OFFSET);
        VnetHeader::default()
    };

    [&vnet.encode()[..], &frame].concat()
}

/// Builds a frame with `payload` bytes of TCP data that end in the trailer. The TCP checksum covers
/// only the pseudo-header, which is what a NIC expects to complete.
fn tcp_frame(to: PeerId, me: PeerId, probe: &Message, payload: usize) -> Vec<u8> {
    let mut frame = Vec::with_capacity(HEADERS + payload);
    frame.extend(mac_of(to).octets());
    frame.extend(mac_of(me).octets());
    frame.extend(ETHERTYPE_IPV4.to_be_bytes());

    // IPv4 without options, DF and a TTL of 64. The length and the checksum are set below.
    frame.extend([0x45, 0, 0, 0, 0, 0, 0x40, 0, 64, TCP, 0, 0]);
    frame.extend(SOURCE);
    frame.extend(DESTINATION);

    // The ports, then sequence number, acknowledgement number, data offset 5, ACK flag and window.
    frame.extend(DISCARD_PORT.to_be_bytes());
    frame.extend(DISCARD_PORT.to_be_bytes());
    frame.extend([0, 0, 0, 1, 0, 0, 0, 1, 0x50, 0x10, 1, 0, 0, 0, 0, 0]);

    // The message comes last, so that it only arrives if the end of the probe does.
    frame.resize(HEADERS + payload - TRAILER, 0);
    frame.extend(probe.encode());
    frame.extend(me.as_bytes());

    let layout = Layout::parse(&frame).expect("the frame has valid TCP/IPv4 headers");
    layout.set_len(&mut frame, IP_HEADER + TCP_HEADER + payload);
    let pseudo_sum = fold(layout.pseudo_sum(&frame, TCP_HEADER + payload));
    put(&mut frame, TCP_OFFSET + CHECKSUM_OFFSET, pseudo_sum);
    frame
}

/// Decodes a received frame. Returns `None` unless it is the intact last frame of a probe.
pub(super) fn decode(bytes: &[u8]) -> Option<(Message, PeerId)> {
    let (header, frame) = bytes.split_first_chunk::<VNET_HEADER>()?;
    let vnet = VnetHeader::decode(header)?;
    let layout = Layout::parse(frame)?;
    let end = layout.end(frame)?;

    // The addresses are the last fields of an IPv4 header without options.
    let addresses = frame.get(layout.l3 + 12..layout.l4)?;
    if layout.protocol != TCP || *addresses != [SOURCE, DESTINATION].concat() {
        return None;
    }

    // Between hosts on the same machine the checksum is never completed. The kernel marks such
    // frames as partial and treats them as valid.
    let is_checksum_partial = vnet.csum_start != 0;
    if !is_checksum_partial && !verify_checksum(frame, &layout) {
        return None;
    }

    trailer(&frame[..end])
}

/// Parses the message and the sender's peer ID from the end of a probe frame.
pub fn trailer(frame: &[u8]) -> Option<(Message, PeerId)> {
    let trailer = frame.last_chunk::<TRAILER>()?;
    let (message, from) = trailer.split_at(Message::LEN);
    Some((
        Message::decode(message)?,
        PeerId::from_bytes(from.try_into().ok()?),
    ))
}

/// Derives the locally administered unicast MAC address that represents `peer` in probes.
pub(super) fn mac_of(peer: PeerId) -> Mac {
    let [a, b, c, d, e, ..] = *peer.as_bytes();
    Mac::new([2, a, b, c, d, e])
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const ME: PeerId = PeerId::from_bytes([7; 16]);

    fn probe(offloads: bool) -> (Message, Vec<u8>) {
        let message = Message {
            seq: 9,
            is_reply: false,
        };
        (message, encode(ME, ME, &message, 1464, offloads))
    }

    #[test]
    fn decode_accepts_partial_or_valid_checksums_only() {
        let (message, mut partial) = probe(true);
        assert_eq!(decode(&partial), Some((message, ME)));
        partial[..VNET_HEADER].fill(0);
        assert_eq!(decode(&partial), None);
        let (message, complete) = probe(false);
        assert_eq!(complete.len(), VNET_HEADER + 1464);
        assert_eq!(decode(&complete), Some((message, ME)));
    }

    proptest! {
        #[test]
        fn no_frame_makes_the_parser_panic(at: prop::sample::Index, byte: u8, length: prop::sample::Index) {
            let (_, mut frame) = probe(true);
            let at = at.index(200);
            frame[at] = byte;
            frame.truncate(length.index(frame.len()));
            let _ = decode(&frame);
        }
    }
}
