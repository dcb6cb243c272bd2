//! Assigns frames to queues, the unit of ordering and of fair queueing.

use std::hash::{BuildHasher, RandomState};
use std::net::SocketAddr;

use weave_common::types::PeerId;

use super::fields::{PORTS, ipv4, ipv6};
use super::frame::{ETHERNET, Layout, TCP, UDP, Version, word};

/// Number of fragmented IP packets that can be in progress before their queues are mixed up.
const FRAGMENTED_PACKETS: usize = 256;

/// Identifies a queue. It is a keyed hash, so containers cannot provoke collisions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct QueueId(pub(crate) u64);

/// Maps frames to queues.
///
/// IP packets share a queue if they have the same segment, addresses, protocol and, for TCP and
/// UDP, ports. Other frames are classified by their segment and Ethernet header.
#[derive(Debug)]
pub(crate) struct Classifier {
    hasher: RandomState,
    /// The queues of recent first fragments, indexed by a hash of the packet's identification.
    fragmented: [QueueId; FRAGMENTED_PACKETS],
}

impl Classifier {
    /// Creates a classifier whose queues are distinct from those of any other.
    pub(crate) fn new() -> Self {
        Self {
            hasher: RandomState::new(),
            fragmented: [QueueId(0); FRAGMENTED_PACKETS],
        }
    }

    /// Returns the queue for a frame on the segment `vni`. Frames must be passed in arrival order.
    pub(crate) fn classify(&mut self, vni: u32, frame: &[u8]) -> QueueId {
        let Some(layout) = Layout::parse(frame) else {
            return QueueId(self.hasher.hash_one((vni, frame.get(..ETHERNET))));
        };

        let hosts = (vni, &frame[layout.addresses()], layout.protocol);
        let ports = match layout.protocol {
            TCP | UDP => frame.get(layout.l4..layout.l4 + PORTS),
            _ => None,
        };
        let queue = QueueId(self.hasher.hash_one((hosts, ports)));
        if !layout.fragment {
            return queue;
        }

        // Only the first fragment has ports. The others must join its queue, or the next packet
        // between the same ports could overtake them.
        let identification = fragment_identification(frame, &layout);
        let slot = self.hasher.hash_one((hosts, identification)) % FRAGMENTED_PACKETS as u64;
        let remembered = &mut self.fragmented[slot as usize];
        if is_first_fragment(frame, &layout) {
            *remembered = queue;
        }
        *remembered
    }

    /// Returns the queue for the packets that this host relays from an address to a peer. They are
    /// encrypted, so their connections cannot be told apart.
    pub(crate) fn classify_relayed(&self, from: SocketAddr, to: PeerId) -> QueueId {
        QueueId(self.hasher.hash_one((from, to)))
    }
}

/// Returns the low 16 bits of the number that the fragments of one packet have in common.
fn fragment_identification(frame: &[u8], layout: &Layout) -> Option<u16> {
    match layout.version {
        Version::V4 => word(frame, layout.l3 + ipv4::IDENTIFICATION),
        // The identification is the last field of the fragment header, which precedes the transport
        // header.
        Version::V6 => word(frame, layout.l4 - 2),
    }
}

fn is_first_fragment(frame: &[u8], layout: &Layout) -> bool {
    let (field, mask) = match layout.version {
        Version::V4 => (layout.l3 + ipv4::FRAGMENT, ipv4::OFFSET_MASK),
        Version::V6 => (layout.l4 - ipv6::FRAGMENT_HEADER + 2, ipv6::OFFSET_MASK),
    };
    word(frame, field).is_some_and(|offset| offset & mask == 0)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::packet::frame::put;
    use crate::packet::frame::tests::packet;

    #[test]
    fn queue_depends_on_segment_addresses_protocol_and_ports_only() {
        for version in [Version::V4, Version::V6] {
            let mut classifier = Classifier::new();
            let frame = packet(version, TCP, 0, b"one");
            let queue = classifier.classify(1, &frame);
            let longer = packet(version, TCP, 0, &[7; 1000]);
            assert_eq!(classifier.classify(1, &longer), queue);
            assert_ne!(classifier.classify(2, &frame), queue);
            assert_ne!(
                classifier.classify(1, &packet(version, UDP, 0, b"one")),
                queue
            );
            let layout = Layout::parse(&frame).unwrap();
            for at in layout.addresses().start..layout.l4 + 4 {
                let mut other = frame.clone();
                other[at] ^= 1;
                assert_ne!(classifier.classify(1, &other), queue, "byte {at}");
            }
        }
    }

    #[test]
    fn ip_fragments_belong_to_the_queue_of_their_packet() {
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
            let queue = classifier.classify(1, &whole);
            for offset in [0, 13, 26] {
                assert_eq!(classifier.classify(1, &fragment(offset)), queue);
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
