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

/// The divided ranges.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Divisions(BTreeMap<PoolRange, Division>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Division {
    /// The addresses that this peer has not used, received or given away. It hands out only these,
    /// so that no address moves back and forth.
    unsettled: RangeSet,
    /// Whether this peer has a network with the range.
    is_wanted: bool,
}

impl Divisions {
    /// Returns whether this peer has a network with a range, or `None` if that is undivided.
    pub(crate) fn is_wanted(&self, range: &PoolRange) -> Option<bool> {
        Some(self.0.get(range)?.is_wanted)
    }

    /// Records whether a range is wanted. `unsettled` applies only if it was undivided.
    pub(crate) fn insert(&mut self, range: PoolRange, is_wanted: bool, unsettled: RangeSet) {
        let new = Division {
            unsettled,
            is_wanted,
        };
        self.0.entry(range).or_insert(new).is_wanted = is_wanted;
    }

    pub(crate) fn remove(&mut self, range: &PoolRange) {
        self.0.remove(range);
    }

    pub(crate) fn is_full(&self) -> bool {
        self.0.len() >= CAPACITY
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Iterates over all ranges in ascending order, each with whether this peer has a network there.
    pub(crate) fn flags(&self) -> impl Iterator<Item = (PoolRange, bool)> {
        self.0.iter().map(|(range, one)| (*range, one.is_wanted))
    }

    /// Iterates over the ranges in which this peer has a network.
    pub(crate) fn wanted(&self) -> impl Iterator<Item = PoolRange> {
        self.flags()
            .filter_map(|(range, is_wanted)| is_wanted.then_some(range))
    }

    /// Iterates over the other ranges.
    pub(crate) fn unwanted(&self) -> impl Iterator<Item = PoolRange> {
        self.flags()
            .filter_map(|(range, is_wanted)| (!is_wanted).then_some(range))
    }

    /// Iterates over all ranges in ascending order, each with its unsettled addresses.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&PoolRange, &RangeSet)> {
        self.0.iter().map(|(range, one)| (range, &one.unsettled))
    }

    /// Iterates over the ranges of a ring subnet.
    pub(crate) fn within(&self, subnet: &ScopedSubnet) -> impl Iterator<Item = Range> {
        self.0.range(keys_of(subnet)).map(|((_, range), _)| *range)
    }

    /// Records that some addresses move only on request from now on.
    pub(crate) fn settle(&mut self, subnet: &ScopedSubnet, addresses: Range) {
        for (_, division) in self.0.range_mut(keys_of(subnet)) {
            division.unsettled.remove(addresses);
        }
    }
}

fn keys_of(subnet: &ScopedSubnet) -> std::ops::RangeInclusive<PoolRange> {
    (*subnet, Range::single(0))..=(*subnet, Range::single(u128::MAX))
}
