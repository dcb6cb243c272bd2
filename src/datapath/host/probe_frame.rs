//! Encodes VXLAN probes as TCP/IPv4 frames, so that they are handled like container traffic.

use crate::common::types::{Mac, PeerId};
use crate::datapath::probe_io::Message;
use crate::linux::tap::{Gso, VNET_HEADER, VnetHeader};
use crate::tunnel::packet::frame::{
    ETHERNET, Layout, TCP, complete_checksum, fold, put, verify_checksum,
};

/// Lengths of the IPv4 and TCP headers without options, in bytes (RFC 791, RFC 9293).
const IP_HEADER: usize = 20;
const TCP_HEADER: usize = 20;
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
/// With `offloads`, the payload is doubled, and the NIC must compute the checksum and segment the
/// frame into two frames of `size` bytes.
pub fn encode(to: PeerId, me: PeerId, probe: &Message, size: u16, offloads: bool) -> Vec<u8> {
    let headers = ETHERNET + IP_HEADER + TCP_HEADER;
    let segment = usize::from(size).saturating_sub(headers).max(TRAILER);
    let l4 = ETHERNET + IP_HEADER;
    let payload = segment * if offloads { 2 } else { 1 };
    let mut frame = Vec::with_capacity(headers + payload);
    frame.extend(mac_of(to).octets());
    frame.extend(mac_of(me).octets());
    frame.extend([8, 0, 0x45, 0, 0, 0, 0, 0, 0x40, 0, 64, TCP, 0, 0]);
    frame.extend(SOURCE);
    frame.extend(DESTINATION);
    frame.extend(DISCARD_PORT.to_be_bytes());
    frame.extend(DISCARD_PORT.to_be_bytes());
    // Sequence number, acknowledgement number, data offset 5, ACK flag, window.
    frame.extend([0, 0, 0, 1, 0, 0, 0, 1, 0x50, 0x10, 1, 0, 0, 0, 0, 0]);
    frame.resize(headers + payload - TRAILER, 0);
    frame.extend(probe.encode());
    frame.extend(me.as_bytes());
    if let Some(layout) = Layout::parse(&frame) {
        let len = frame.len() - layout.l3;
        layout.set_len(&mut frame, len);
        let pseudo = fold(layout.pseudo_sum(&frame, frame.len() - l4));
        put(&mut frame, l4 + CHECKSUM_OFFSET, pseudo);
    }
    let mut vnet = VnetHeader::default();
    if offloads {
        #[expect(
            clippy::cast_possible_truncation,
            reason = "header lengths are constant and the segment size comes from a u16"
        )]
        {
            vnet = VnetHeader {
                csum_start: l4 as u16,
                csum_offset: CHECKSUM_OFFSET as u16,
                gso: Gso::Tcp4,
                ecn: false,
                gso_size: segment as u16,
                header_len: headers as u16,
            };
        }
    } else {
        complete_checksum(&mut frame, l4, CHECKSUM_OFFSET);
    }
    [&vnet.encode()[..], &frame].concat()
}

/// Decodes a received frame. Returns `None` unless it is the intact last segment of a probe.
pub(super) fn decode(bytes: &[u8]) -> Option<(Message, PeerId)> {
    let (header, frame) = bytes.split_first_chunk::<VNET_HEADER>()?;
    let vnet = VnetHeader::decode(header)?;
    let layout = Layout::parse(frame)?;
    let end = layout.end(frame)?;
    if layout.protocol != TCP || frame[layout.l3 + 12..layout.l4] != [SOURCE, DESTINATION].concat()
    {
        return None;
    }
    // Between hosts on the same machine the checksum is never completed. The kernel marks such
    // frames as partial and treats them as valid.
    if vnet.csum_start == 0 && !verify_checksum(frame, &layout) {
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
