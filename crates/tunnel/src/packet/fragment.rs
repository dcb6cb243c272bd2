//! Reassembles frames that the tunnel has fragmented.
//!
//! Tunnel fragmentation is the last resort for an oversized frame. It is used when the frame can be
//! neither split into chunks nor rejected with ICMP "packet too big", and while the path MTU is
//! still unknown.

use std::collections::VecDeque;

/// Maximum number of frames under reassembly. At 64 KiB each, this bounds memory use to 2 MiB.
const MAX_FRAMES: usize = 32;
/// Maximum length of a reassembled frame, in bytes.
const MAX_LEN: usize = 65_535;

/// Identifies a fragmented frame by its receiver index and the counter of its first fragment.
pub(crate) type FrameId = (u32, u64);

/// Buffers fragments until their frame is complete.
#[derive(Debug, Default)]
pub(crate) struct Reassembler {
    frames: VecDeque<Partial>,
    /// Number of frames given up since the last call to `take_discarded`.
    discarded: u64,
}

#[derive(Debug)]
struct Partial {
    id: FrameId,
    /// The fragments, of which the missing ones are empty.
    pieces: Vec<Vec<u8>>,
    missing: usize,
    len: usize,
}

impl Reassembler {
    /// Adds fragment `index` of `count`, and returns the frame if it is now complete.
    ///
    /// If too many frames are incomplete, the oldest is discarded.
    pub(crate) fn push(
        &mut self,
        id: FrameId,
        index: u8,
        count: u8,
        piece: &[u8],
    ) -> Option<Vec<u8>> {
        if index >= count || piece.is_empty() {
            return None;
        }

        let position = match self.frames.iter().position(|frame| frame.id == id) {
            Some(position) => position,
            None => self.begin(id, count),
        };
        let frame = &mut self.frames[position];

        // Ignore a duplicate, and a fragment beyond the count that the first one announced.
        let slot = frame.pieces.get_mut(usize::from(index))?;
        if !slot.is_empty() {
            return None;
        }
        slot.extend(piece);
        frame.len += piece.len();
        frame.missing -= 1;

        if frame.len > MAX_LEN {
            self.frames.remove(position);
            self.discarded += 1;
            return None;
        }
        if frame.missing > 0 {
            return None;
        }

        let complete = self.frames.remove(position)?;
        Some(complete.pieces.concat())
    }

    /// Returns the number of incomplete frames that were discarded since the last call.
    pub(crate) fn take_discarded(&mut self) -> u64 {
        std::mem::take(&mut self.discarded)
    }

    /// Starts to reassemble a frame, and returns its position in `frames`.
    fn begin(&mut self, id: FrameId, count: u8) -> usize {
        if self.frames.len() == MAX_FRAMES {
            self.frames.pop_front();
            self.discarded += 1;
        }

        self.frames.push_back(Partial {
            id,
            pieces: vec![Vec::new(); usize::from(count)],
            missing: usize::from(count),
            len: 0,
        });
        self.frames.len() - 1
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn reassembles_fragments_in_any_order(
            frame in prop::collection::vec(any::<u8>(), 1..5000), size in 30usize..1500, seed: u64,
        ) {
            let mut pieces: Vec<_> = frame.chunks(size).enumerate().collect();
            let count = pieces.len() as u8;
            pieces.sort_by_key(|(index, _)| (*index as u64 + 1).wrapping_mul(seed | 1));
            let mut reassembler = Reassembler::default();
            let mut reassembled: Vec<Vec<u8>> = Vec::new();
            for (index, piece) in &pieces {
                reassembled.extend(reassembler.push((1, 2), *index as u8, count, piece));
            }
            prop_assert_eq!(reassembled, vec![frame]);
        }

        #[test]
        fn memory_is_bounded_for_any_input(
            fragments in prop::collection::vec((0u64..100, any::<u8>(), any::<u8>(), 0usize..9000), 0..300),
        ) {
            let mut reassembler = Reassembler::default();
            for (id, index, count, len) in fragments {
                let _ = reassembler.push((0, id), index, count, &vec![0; len]);
                prop_assert!(reassembler.frames.len() <= MAX_FRAMES);
                prop_assert!(reassembler.frames.iter().all(|frame| frame.len <= MAX_LEN));
            }
        }
    }
}
