//! The frames of probes, which look like what containers send: TCP over IPv4.

use crate::datapath::tunnel::packet::frame::{
    ETHERNET, Layout, TCP, complete_checksum, fold, put, verify_checksum,
};
use crate::datapath::vxlan_probe::Message;
use crate::linux::tap::{Gso, VNET_HEADER, VnetHeader};
use crate::types::{Mac, PeerId};

/// Bytes of the headers of IPv4 and TCP without options (RFC 791, RFC 9293).
const IP: usize = 20;
const TCP_HEADER: usize = 20;
/// Where the checksum is in the header of TCP.
const CHECKSUM: usize = 16;
/// Addresses that no network has (RFC 5737): only the other end's probes look at these packets.
const SOURCE: [u8; 4] = [192, 0, 2, 1];
const DESTINATION: [u8; 4] = [192, 0, 2, 2];
/// TCP's port for what is thrown away (RFC 863).
const PORT: u16 = 9;
/// Bytes at the end of a probe: the message and who sent it.
const TRAILER: usize = Message::LEN + 16;

/// A probe as a frame of `size` bytes from `me` to another peer, after its offload header. With `offloads` it
/// is twice as large, and its checksum and its cutting into two such frames are left to the network card.
pub fn encode(to: PeerId, me: PeerId, probe: &Message, size: u16, offloads: bool) -> Vec<u8> {
    let headers = ETHERNET + IP + TCP_HEADER;
    let segment = usize::from(size).saturating_sub(headers).max(TRAILER);
    let l4 = ETHERNET + IP;
    let payload = segment * if offloads { 2 } else { 1 };
    let mut frame = Vec::with_capacity(headers + payload);
    frame.extend(mac_of(to).octets());
    frame.extend(mac_of(me).octets());
    frame.extend([8, 0, 0x45, 0, 0, 0, 0, 0, 0x40, 0, 64, TCP, 0, 0]);
    frame.extend(SOURCE);
    frame.extend(DESTINATION);
    frame.extend(PORT.to_be_bytes());
    frame.extend(PORT.to_be_bytes());
    // Sequence and acknowledgement, a header of 5 words, ACK, a window.
    frame.extend([0, 0, 0, 1, 0, 0, 0, 1, 0x50, 0x10, 1, 0, 0, 0, 0, 0]);
    frame.resize(headers + payload - TRAILER, 0);
    frame.extend(probe.encode());
    frame.extend(me.as_bytes());
    if let Some(layout) = Layout::parse(&frame) {
        let len = frame.len() - layout.l3;
        layout.set_len(&mut frame, len);
        let pseudo = fold(layout.pseudo_sum(&frame, frame.len() - l4));
        put(&mut frame, l4 + CHECKSUM, pseudo);
    }
    let mut vnet = VnetHeader::default();
    if offloads {
        #[expect(
            clippy::cast_possible_truncation,
            reason = "two frames of at most 64 KiB are cut by the caller"
        )]
        {
            vnet = VnetHeader {
                csum_start: l4 as u16,
                csum_offset: CHECKSUM as u16,
                gso: Gso::Tcp4,
                ecn: false,
                gso_size: segment as u16,
                header_len: headers as u16,
            };
        }
    } else {
        complete_checksum(&mut frame, l4, CHECKSUM);
    }
    [&vnet.encode()[..], &frame].concat()
}

/// The message in a frame that came, if it is the end of a probe and arrived intact.
pub(super) fn decode(bytes: &[u8]) -> Option<(Message, PeerId)> {
    let (header, frame) = bytes.split_first_chunk::<VNET_HEADER>()?;
    let vnet = VnetHeader::decode(header)?;
    let layout = Layout::parse(frame)?;
    let end = layout.end(frame)?;
    if layout.protocol != TCP || frame[layout.l3 + 12..layout.l4] != [SOURCE, DESTINATION].concat()
    {
        return None;
    }
    // Between hosts on one machine nobody computes a checksum; the kernel vouches for these.
    if vnet.csum_start == 0 && !verify_checksum(frame, &layout) {
        return None;
    }
    trailer(&frame[..end])
}

/// The message at the end of a probe, and who sent it.
pub fn trailer(frame: &[u8]) -> Option<(Message, PeerId)> {
    let trailer = frame.last_chunk::<TRAILER>()?;
    let (message, from) = trailer.split_at(Message::LEN);
    Some((
        Message::decode(message)?,
        PeerId::from_bytes(from.try_into().ok()?),
    ))
}

/// A peer's address in probes: a unicast address that no manufacturer gave.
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
            answer: false,
        };
        (message, encode(ME, ME, &message, 1464, offloads))
    }

    #[test]
    fn a_probe_is_known_with_its_checksum_open_or_right_and_not_with_a_wrong_one() {
        let (message, mut open) = probe(true);
        assert_eq!(decode(&open), Some((message, ME)));
        open[..VNET_HEADER].fill(0);
        assert_eq!(decode(&open), None);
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
