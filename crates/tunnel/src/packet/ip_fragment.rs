//! IPv4 fragmentation as performed by a router (RFC 791, section 3.2).
//!
//! Used when the destination container has a smaller MTU than the sender. The fragments are
//! ordinary IP packets, which the destination container reassembles.

use weave_linux::tap::VnetHeader;

use super::fields::ipv4::{self, DONT_FRAGMENT, MORE_FRAGMENTS, OFFSET_MASK};
use super::frame::{Layout, Version, complete_checksum, put, word};

/// Fragments start at multiples of this many bytes.
const OFFSET_UNIT: usize = 8;

/// Splits the packet in `frame` into frames that each carry at most `mtu` bytes of IP packet.
///
/// Returns `None` for IPv6, if DF is set, if the header has options, or if `mtu` leaves no room for
/// data.
pub(crate) fn split(frame: &[u8], vnet: &VnetHeader, mtu: u16) -> Option<Vec<Vec<u8>>> {
    let layout = Layout::parse(frame)?;
    let end = layout.end(frame)?;
    let flags = word(frame, layout.l3 + ipv4::FRAGMENT)?;
    let has_options = layout.l4 - layout.l3 != ipv4::HEADER;
    if layout.version != Version::V4 || flags & DONT_FRAGMENT != 0 || has_options {
        return None;
    }

    let units_per_fragment = usize::from(mtu).checked_sub(ipv4::HEADER)? / OFFSET_UNIT;
    if units_per_fragment == 0 {
        return None;
    }

    // The transport checksum covers the whole payload, so complete it before splitting.
    let mut whole = frame[..end].to_vec();
    let is_partial = vnet.csum_start != 0;
    if is_partial && !complete_checksum(&mut whole, vnet.csum_start.into(), vnet.csum_offset.into())
    {
        return None;
    }

    let (headers, data) = whole.split_at(layout.l4);
    let pieces = data.chunks(units_per_fragment * OFFSET_UNIT);
    let count = pieces.len();
    let mut fragments = Vec::with_capacity(count);
    for (index, piece) in pieces.enumerate() {
        // The packet may be a fragment itself. Its pieces then continue from its offset, and the
        // last one inherits its More Fragments flag.
        let offset = usize::from(flags & OFFSET_MASK) + index * units_per_fragment;
        let offset = u16::try_from(offset).ok()?;
        let more = if index + 1 == count {
            flags & MORE_FRAGMENTS
        } else {
            MORE_FRAGMENTS
        };

        let mut fragment = [headers, piece].concat();
        put(&mut fragment, layout.l3 + ipv4::FRAGMENT, offset | more);
        layout.set_len(&mut fragment, ipv4::HEADER + piece.len());
        fragments.push(fragment);
    }
    Some(fragments)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::frame::tests::packet;
    use super::super::frame::{UDP, fold, sum, verify_checksum};
    use super::*;

    fn fragmentable(payload: &[u8]) -> Vec<u8> {
        let mut frame = packet(Version::V4, UDP, 1, payload);
        put(&mut frame, 18 + 6, 0);
        let layout = Layout::parse(&frame).unwrap();
        layout.update_ip_checksum(&mut frame);
        frame
    }

    fn reassemble(fragments: &[Vec<u8>]) -> Vec<u8> {
        let mut frame = fragments[0].clone();
        for fragment in &fragments[1..] {
            let layout = Layout::parse(fragment).unwrap();
            let offset = usize::from(word(fragment, layout.l3 + 6).unwrap() & OFFSET_MASK) * 8;
            assert_eq!(offset, frame.len() - layout.l4);
            frame.extend(&fragment[layout.l4..]);
        }
        put(&mut frame, 18 + 6, 0);
        let layout = Layout::parse(&frame).unwrap();
        let len = frame.len() - layout.l3;
        layout.set_len(&mut frame, len);
        frame
    }

    proptest! {
        #[test]
        fn fragments_fit_the_mtu_and_reassemble(
            payload in prop::collection::vec(any::<u8>(), 1..9000), mtu in 68u16..1500, twice: bool,
        ) {
            let frame = fragmentable(&payload);
            let mut fragments = split(&frame, &VnetHeader::default(), mtu).unwrap();
            if twice {
                let again = |f: &Vec<u8>| split(f, &VnetHeader::default(), 68).unwrap();
                fragments = fragments.iter().flat_map(again).collect();
            }
            for fragment in &fragments {
                let layout = Layout::parse(fragment).unwrap();
                prop_assert!(fragment.len() - layout.l3 <= usize::from(mtu));
                prop_assert_eq!(fold(sum(&fragment[layout.l3..layout.l4])), 0xffff);
            }
            let more = |f: &Vec<u8>| word(f, 18 + 6).unwrap() & MORE_FRAGMENTS != 0;
            let following = fragments.iter().filter(|f| more(f)).count();
            prop_assert_eq!(following, fragments.len() - 1);
            prop_assert_eq!(reassemble(&fragments), frame);
        }

        #[test]
        fn no_frame_makes_it_panic(mut frame: Vec<u8>, mtu: u16, csum_start: u16, csum_offset: u16) {
            put(&mut frame, 12, 0x800);
            let vnet = VnetHeader { csum_start, csum_offset, ..VnetHeader::default() };
            let _ = split(&frame, &vnet, mtu);
        }
    }

    #[test]
    fn a_partial_checksum_is_completed_first() {
        let frame = fragmentable(&[7; 3000]);
        let layout = Layout::parse(&frame).unwrap();
        let mut partial = frame.clone();
        let pseudo = fold(layout.pseudo_sum(&frame, frame.len() - layout.l4));
        put(&mut partial, layout.l4 + 6, pseudo);
        let vnet = VnetHeader {
            csum_start: layout.l4 as u16,
            csum_offset: 6,
            ..VnetHeader::default()
        };
        let whole = reassemble(&split(&partial, &vnet, 1280).unwrap());
        assert!(verify_checksum(&whole, &layout));
    }

    #[test]
    fn df_and_ipv6_packets_are_not_fragmented() {
        let forbidden = packet(Version::V4, UDP, 0, &[7; 3000]);
        let ipv6 = packet(Version::V6, UDP, 0, &[7; 3000]);
        for frame in [forbidden, ipv6] {
            assert_eq!(split(&frame, &VnetHeader::default(), 1280), None);
        }
    }
}
