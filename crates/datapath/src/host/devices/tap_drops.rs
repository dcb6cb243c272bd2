//! Adds up the frames that the kernel has dropped because a TAP device's queue was full.

use std::collections::BTreeMap;

/// A total that keeps the drops of removed devices, because a counter metric must not decrease.
#[derive(Debug, Default)]
pub(super) struct TapDrops {
    /// The counter of each device, by interface index, when it was last read.
    previous: BTreeMap<u32, u64>,
    total: u64,
}

impl TapDrops {
    /// Records the counters of the devices that exist now, and returns the total.
    pub(super) fn update(&mut self, current: BTreeMap<u32, u64>) -> u64 {
        for (index, count) in &current {
            let previous = self.previous.get(index).copied().unwrap_or(0);
            self.total += count.saturating_sub(previous);
        }
        self.previous = current;
        self.total
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn total_keeps_the_drops_of_removed_devices() {
        let mut drops = TapDrops::default();
        assert_eq!(drops.update([(1, 5), (2, 10)].into()), 15);
        assert_eq!(drops.update([(2, 11), (3, 1)].into()), 17);
    }
}
