//! Assigns frames to flows, the unit of ordering and of fair queueing.

use std::hash::{BuildHasher, RandomState};

use super::frame::{ETHERNET, Layout, TCP, UDP, Version, word};

/// Number of fragmented IP packets that can be in progress before their flows are mixed up.
const FRAGMENTED_PACKETS: usize = 256;

/// Identifies a flow. It is a keyed hash, so containers cannot provoke collisions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct FlowId(pub(crate) u64);

/// Maps frames to flows.
///
/// An IP flow consists of a segment, two addresses, a protocol and, for TCP and UDP, two ports.
/// Other frames are classified by their segment and Ethernet header.
#[derive(Debug)]
pub(crate) struct Classifier {
    hasher: RandomState,
    /// The flows of recent first fragments, indexed by a hash of the packet's identification. Later
    /// fragments have no ports, but must not be overtaken by the next packet of their flow.
    fragmented: [FlowId; FRAGMENTED_PACKETS],
}

impl Classifier {
    /// Creates a classifier whose flows are distinct from those of any other.
    pub(crate) fn new() -> Self {
        Self {
            hasher: RandomState::new(),
            fragmented: [FlowId(0); FRAGMENTED_PACKETS],
        }
    }

    /// Returns the flow of a frame on the segment `vni`. Frames must be passed in arrival order.
    pub(crate) fn classify(&mut self, vni: u32, frame: &[u8]) -> FlowId {
        let Some(layout) = Layout::parse(frame) else {
            return FlowId(self.hasher.hash_one((vni, frame.get(..ETHERNET))));
        };
        let hosts = (vni, &frame[layout.addresses()], layout.protocol);
        let ports = frame.get(layout.l4..layout.l4 + 4);
        let ports = ports.filter(|_| matches!(layout.protocol, TCP | UDP));
        let flow = FlowId(self.hasher.hash_one((hosts, ports)));
        if !layout.fragment {
            return flow;
        }
        // See RFC 791, section 3.1, and RFC 8200, section 4.5.
        let (identification, offset, offset_mask) = match layout.version {
            Version::V4 => (layout.l3 + 4, layout.l3 + 6, 0x1fff),
            Version::V6 => (layout.l4 - 2, layout.l4 - 6, 0xfff8),
        };
        let packet = self.hasher.hash_one((hosts, word(frame, identification)));
        let remembered = &mut self.fragmented[(packet % FRAGMENTED_PACKETS as u64) as usize];
        if word(frame, offset).is_some_and(|word| word & offset_mask == 0) {
            *remembered = flow;
        }
        *remembered
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::tunnel::packet::frame::put;
    use crate::tunnel::packet::frame::tests::packet;

    #[test]
    fn flow_depends_on_segment_addresses_protocol_and_ports_only() {
        for version in [Version::V4, Version::V6] {
            let mut classifier = Classifier::new();
            let frame = packet(version, TCP, 0, b"one");
            let flow = classifier.classify(1, &frame);
            let longer = packet(version, TCP, 0, &[7; 1000]);
            assert_eq!(classifier.classify(1, &longer), flow);
            assert_ne!(classifier.classify(2, &frame), flow);
            assert_ne!(
                classifier.classify(1, &packet(version, UDP, 0, b"one")),
                flow
            );
            let layout = Layout::parse(&frame).unwrap();
            for at in layout.addresses().start..layout.l4 + 4 {
                let mut other = frame.clone();
                other[at] ^= 1;
                assert_ne!(classifier.classify(1, &other), flow, "byte {at}");
            }
        }
    }

    #[test]
    fn ip_fragments_belong_to_the_flow_of_their_packet() {
        for version in [Version::V4, Version::V6] {
            let whole = packet(version, UDP, 0, &[0; 100]);
            let fragment = |offset: u16| {
                let mut frame = whole.clone();
                let l4 = Layout::parse(&frame).unwrap().l4;
                if offset > 0 {
                    frame[l4..].fill(0xee);
                }
                if version == Version::V4 {
                    put(&mut frame, ETHERNET + 6, 0x2000 | offset);
                } else {
                    frame[ETHERNET + 6] = 44;
                    frame.splice(l4..l4, [UDP, 0, 0, 0, 1, 2, 3, 4]);
                    put(&mut frame, l4 + 2, offset << 3 | 1);
                }
                frame
            };
            let mut classifier = Classifier::new();
            let flow = classifier.classify(1, &whole);
            for offset in [0, 13, 26] {
                assert_eq!(classifier.classify(1, &fragment(offset)), flow);
            }
        }
    }

    proptest! {
        #[test]
        fn no_frame_makes_it_panic(v4: bool, len in 0usize..80, at in 12usize..42, byte: u8) {
            let mut frame = packet(if v4 { Version::V4 } else { Version::V6 }, UDP, 0, &[0; 20]);
            frame[at] = byte;
            frame.truncate(len);
            Classifier::new().classify(1, &frame);
        }
    }
}
