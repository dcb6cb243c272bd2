//! Periodic anti-entropy between neighbours, at a cost that is independent of the mesh size.
//!
//! The peer ID space is split into fixed ranges. A summary holds one checksum per range, computed
//! over the positions of the owners in it. Neighbours exchange digests only for the ranges whose
//! checksums differ.

use weave_common::types::PeerId;

use super::message::{Digest, Message, Position};
use super::replica::Replica;

/// Number of ranges. The high bits of the first byte of a peer ID select the range.
const RANGES: usize = 32;
const RANGE_WIDTH: usize = 256 / RANGES;

/// Returns the message that starts an anti-entropy round.
pub(super) fn summarise(replica: &Replica) -> Message {
    Message::Summary(summary(replica.positions()))
}

/// Returns a digest for each range in which a neighbour's summary differs from the replica.
pub(super) fn differences(replica: &Replica, theirs: &[u32]) -> Vec<Digest> {
    if theirs.len() != RANGES {
        return Vec::new();
    }

    let mine = summary(replica.positions());
    (0..RANGES)
        .filter(|range| mine[*range] != theirs[*range])
        .map(|range| digest(range, replica.positions()))
        .collect()
}

fn range_of(owner: PeerId) -> usize {
    usize::from(owner.as_bytes()[0]) / RANGE_WIDTH
}

fn summary(positions: impl Iterator<Item = (PeerId, Position)>) -> Vec<u32> {
    let mut summary = vec![0_u32; RANGES];

    // A host that has never known a forgotten peer does not accept its marker.
    for (owner, position) in positions.filter(|(_, position)| !position.is_forgotten()) {
        let range = &mut summary[range_of(owner)];
        *range = range.wrapping_add(checksum(owner, position));
    }
    summary
}

/// Hashes an owner and its position with FNV-1a, folded to 32 bits.
fn checksum(owner: PeerId, position: Position) -> u32 {
    const FNV_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const FNV_PRIME: u64 = 0x0100_0000_01b3;

    let numbers = [position.epoch, position.version].map(u64::to_be_bytes);
    let mut hash = FNV_OFFSET_BASIS;
    for byte in owner.as_bytes().iter().chain(numbers.as_flattened()) {
        hash = (hash ^ u64::from(*byte)).wrapping_mul(FNV_PRIME);
    }
    (hash >> 32) as u32 ^ hash as u32
}

/// Returns an exhaustive digest of one range.
fn digest(range: usize, positions: impl Iterator<Item = (PeerId, Position)>) -> Digest {
    // The casts cannot truncate: the last range ends at 255.
    let mut first = [0; 16];
    let mut last = [0xff; 16];
    first[0] = (range * RANGE_WIDTH) as u8;
    last[0] = (range * RANGE_WIDTH + RANGE_WIDTH - 1) as u8;

    Digest {
        is_request: true,
        covers: Some((PeerId::from_bytes(first), PeerId::from_bytes(last))),
        positions: positions
            .filter(|(owner, _)| range_of(*owner) == range)
            .collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_range_of_a_changed_owner_differs() {
        let at = |version| Position { epoch: 7, version };
        let all: Vec<_> = (0..=255)
            .map(|n| (PeerId::from_bytes([n; 16]), at(n.into())))
            .collect();
        let mut other = all.clone();
        other[77].1 = at(78);
        let (one, two) = (summary(all.iter().copied()), summary(other.into_iter()));
        let differ: Vec<_> = (0..RANGES)
            .filter(|range| one[*range] != two[*range])
            .collect();
        assert_eq!(differ, [range_of(all[77].0)]);
        let digest = digest(differ[0], all.into_iter());
        assert_eq!(digest.positions.len(), RANGE_WIDTH);
        let (first, last) = digest.covers.unwrap();
        assert!(
            digest
                .positions
                .iter()
                .all(|(owner, _)| (first..=last).contains(owner))
        );
    }
}
