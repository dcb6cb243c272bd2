//! The durable progress of dividing each `--ip-range` among the slots of the ring.
//!
//! `allocator/division.rs` describes the protocol.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::range::{Range, RangeSet};
use super::ring::PoolRange;
use super::scoped_subnet::ScopedSubnet;

/// Maximum number of divided ranges, which add about 20 kB to a ring state. The addresses of
/// further ones are transferred on demand.
pub(crate) const CAPACITY: usize = 1024;

/// The divided ranges, each with its *unsettled* addresses: those that this peer has not used,
/// received or given away. It hands out only these, so that no address moves back and forth.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Divisions(BTreeMap<PoolRange, RangeSet>);

impl Divisions {
    /// Returns whether a range is undivided, and there is room for it.
    pub(crate) fn admits(&self, range: &PoolRange) -> bool {
        self.0.len() < CAPACITY && !self.0.contains_key(range)
    }

    pub(crate) fn insert(&mut self, range: PoolRange, unsettled: RangeSet) {
        self.0.insert(range, unsettled);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Iterates over all ranges in ascending order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&PoolRange, &RangeSet)> {
        self.0.iter()
    }

    /// Iterates over the ranges of a ring subnet.
    pub(crate) fn within(&self, subnet: &ScopedSubnet) -> impl Iterator<Item = Range> {
        self.0.range(keys_of(subnet)).map(|((_, range), _)| *range)
    }

    /// Records that some addresses move only on request from now on.
    pub(crate) fn settle(&mut self, subnet: &ScopedSubnet, addresses: Range) {
        for (_, unsettled) in self.0.range_mut(keys_of(subnet)) {
            unsettled.remove(addresses);
        }
    }
}

fn keys_of(subnet: &ScopedSubnet) -> std::ops::RangeInclusive<PoolRange> {
    (*subnet, Range::single(0))..=(*subnet, Range::single(u128::MAX))
}
