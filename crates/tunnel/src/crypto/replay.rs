//! Sliding-window replay protection, using the ring-buffer bitmap of RFC 6479.

/// Number of words in the bitmap (128 KiB). One is spare, so that the window can advance a word at
/// a time.
///
/// Queues overtake each other, and a worker may be preempted while the others carry on. The window
/// of a million packets covers half a second at 23 Gb/s.
const WORDS: u64 = 16 * 1024;
const BITS: u64 = 64;

/// Tracks which packet counters have been received.
#[derive(Debug, Clone)]
pub(crate) struct ReplayWindow {
    /// The highest received counter plus one.
    next: u64,
    /// Grows with the counters up to `words`, so that only busy keys pay for the large window.
    bitmap: Vec<u64>,
    words: u64,
}

impl ReplayWindow {
    pub(crate) const fn new() -> Self {
        Self::with_words(WORDS)
    }

    const fn with_words(words: u64) -> Self {
        Self {
            next: 0,
            bitmap: Vec::new(),
            words,
        }
    }

    /// Returns the highest received counter plus one, or zero if nothing has been received.
    pub(crate) const fn next(&self) -> u64 {
        self.next
    }

    /// Returns `true` if `counter` would be accepted. Cheap enough to call before decrypting.
    pub(crate) fn is_new(&self, counter: u64) -> bool {
        if counter >= self.next {
            // Accepting the largest counter would overflow `next`.
            return counter != u64::MAX;
        }

        let window = (self.words - 1) * BITS;
        if self.next - counter > window {
            return false;
        }

        let (word, bit) = self.bit_position(counter);
        self.bitmap[word] & bit == 0
    }

    /// Marks `counter` as received. Call this only after the packet has been authenticated.
    pub(crate) fn accept(&mut self, counter: u64) -> Accepted {
        if !self.is_new(counter) {
            return Accepted::Replayed;
        }

        let accepted = if counter >= self.next {
            self.advance(counter);
            Accepted::Latest
        } else {
            Accepted::Late
        };

        let (word, bit) = self.bit_position(counter);
        self.bitmap[word] |= bit;
        accepted
    }

    /// Slides the window forward, so that `counter` is the highest in it.
    fn advance(&mut self, counter: u64) {
        debug_assert!(counter >= self.next);
        let old_word = self.next.saturating_sub(1) / BITS;
        let new_word = counter / BITS;

        let len = (new_word + 1).min(self.words);
        self.bitmap.resize(len as usize, 0);

        // The words that enter the window still hold the bits of the previous lap of the ring.
        let entering = (new_word - old_word).min(self.words);
        for ahead in 1..=entering {
            let (word, _) = self.bit_position((old_word + ahead) * BITS);
            self.bitmap[word] = 0;
        }

        self.next = counter + 1;
    }

    /// Returns the index of the word that holds a counter's bit, and the bit's mask.
    fn bit_position(&self, counter: u64) -> (usize, u64) {
        let word = (counter / BITS) % self.words;
        (word as usize, 1 << (counter % BITS))
    }
}

/// Result of [`ReplayWindow::accept`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Accepted {
    /// The counter is new and the highest so far.
    Latest,
    /// The counter is new but arrived out of order.
    Late,
    /// The counter is a duplicate or is older than the window.
    Replayed,
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    /// A smaller window than the real one, which is quicker to wrap around.
    const WINDOW: u64 = 256 * BITS;

    const fn small_window() -> ReplayWindow {
        ReplayWindow::with_words(WINDOW / BITS + 1)
    }

    #[test]
    fn memory_grows_with_use_up_to_a_limit() {
        let mut window = ReplayWindow::new();
        window.accept(100);
        assert_eq!(window.bitmap.len(), 2);
        window.accept(1 << 33);
        assert_eq!(window.bitmap.len() as u64, WORDS);
    }

    #[test]
    fn jump_beyond_the_window_rejects_older_counters() {
        let mut window = small_window();
        assert_eq!(window.accept(5), Accepted::Latest);
        assert_eq!(window.accept(5 + 10 * WINDOW), Accepted::Latest);
        assert_eq!(window.accept(6), Accepted::Replayed);
        assert_eq!(window.accept(5 + 9 * WINDOW + 1), Accepted::Late);
    }

    #[test]
    fn maximum_counter_is_rejected() {
        assert_eq!(ReplayWindow::new().accept(u64::MAX), Accepted::Replayed);
    }

    fn counters() -> impl Strategy<Value = Vec<u64>> {
        let near = 0u64..(3 * WINDOW);
        let jump = prop_oneof![0u64..200, near, (WINDOW - 70)..(WINDOW + 70)];
        prop::collection::vec((jump, any::<bool>()), 1..300).prop_map(|steps| {
            let mut at = 0u64;
            let walk = steps.into_iter().map(|(jump, ahead)| {
                let counter = if ahead {
                    at + jump
                } else {
                    at.saturating_sub(jump)
                };
                at = at.max(counter);
                counter
            });
            walk.collect()
        })
    }

    proptest! {
        #[test]
        fn window_matches_a_set_based_model(counters in counters()) {
            let mut window = small_window();
            let mut seen = BTreeSet::new();
            for counter in counters {
                let highest = seen.last().copied();
                let too_old = highest.is_some_and(|h: u64| h + 1 - counter.min(h) > WINDOW && counter <= h);
                let expected = !too_old && !seen.contains(&counter);
                prop_assert_eq!(window.is_new(counter), expected);
                prop_assert_eq!(window.accept(counter) != Accepted::Replayed, expected);
                if expected {
                    seen.insert(counter);
                }
            }
        }
    }
}
