//! The durable progress of dividing each `--ip-range` among the slots of the ring.
//!
//! `allocator/division.rs` describes the protocol.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::range::{Range, RangeSet};
use super::ring::{Incarnation, PoolRange, share_of};
use super::scoped_subnet::ScopedSubnet;

/// Maximum number of divided ranges, which add about 20 kB to a ring state. The addresses of
/// further ones are transferred on demand.
pub(crate) const CAPACITY: usize = 1024;

/// The divided ranges. None is ever forgotten: a peer that divided one again would expect addresses
/// that it has passed on.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Divisions(BTreeMap<PoolRange, Division>);

/// The addresses of one range that have yet to move from or to this peer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Division {
    /// Free addresses that this peer owns, but that are in the shares of others.
    pub owed: RangeSet,
    /// Addresses of this peer's share, or promised to it, that it has not received yet.
    pub expected: RangeSet,
    /// Addresses that this peer must pass on when it receives them, by recipient.
    pub promised: BTreeMap<Incarnation, RangeSet>,
}

impl Divisions {
    /// Returns whether a range is undivided, and there is room for it.
    pub(crate) fn admits(&self, range: &PoolRange) -> bool {
        self.0.len() < CAPACITY && !self.0.contains_key(range)
    }

    /// Returns the progress of a range for changing, and adds the range if it is new.
    pub(crate) fn entry(&mut self, range: PoolRange) -> &mut Division {
        self.0.entry(range).or_default()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Iterates over all ranges in ascending order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&PoolRange, &Division)> {
        self.0.iter()
    }

    /// Iterates over the ranges of a ring subnet.
    pub(crate) fn within(&self, subnet: &ScopedSubnet) -> impl Iterator<Item = (Range, &Division)> {
        let divisions = self.0.range(keys_of(subnet));
        divisions.map(|((_, range), division)| (*range, division))
    }

    /// Returns the addresses of a ring subnet that this peer must keep free for others.
    pub(crate) fn owed(&self, subnet: &ScopedSubnet) -> RangeSet {
        let mut owed = RangeSet::default();
        for (_, division) in self.within(subnet) {
            owed.extend(division.owed.iter());
            owed.extend(division.promised.values().flat_map(RangeSet::iter));
        }
        owed
    }

    /// Records a promise to pass on expected addresses.
    pub(crate) fn promise(&mut self, subnet: &ScopedSubnet, addresses: Range, to: Incarnation) {
        for (_, division) in self.0.range_mut(keys_of(subnet)) {
            let promised = division.promised.entry(to).or_default();
            promised.extend(division.expected.within(addresses));
            division.expected.remove(addresses);
        }
    }

    /// Records another peer's promise.
    pub(crate) fn add_expected(&mut self, subnet: &ScopedSubnet, addresses: Range) {
        for ((_, range), division) in self.0.range_mut(keys_of(subnet)) {
            division.expected.extend(range.intersection(addresses));
        }
    }

    /// Records that addresses have been transferred to this peer.
    pub(crate) fn receive(&mut self, subnet: &ScopedSubnet, addresses: Range) {
        for (_, division) in self.0.range_mut(keys_of(subnet)) {
            division.expected.remove(addresses);
        }
    }

    /// Drops the promises to an evicted peer, and any that it may have made to the owner of
    /// `slots`.
    pub(crate) fn void_promises(
        &mut self,
        evicted: Incarnation,
        slots: &BTreeSet<u16>,
        total: u16,
    ) {
        for ((_, range), division) in &mut self.0 {
            division.promised.remove(&evicted);

            let share = share_of(*range, slots, total);
            let own = share.iter().flat_map(|part| division.expected.within(part));
            division.expected = own.collect();
        }
    }

    /// Records that some addresses are no longer owed, expected or promised.
    pub(crate) fn settle(&mut self, subnet: &ScopedSubnet, addresses: Range) {
        for (_, division) in self.0.range_mut(keys_of(subnet)) {
            division.owed.remove(addresses);
            division.expected.remove(addresses);
            division.promised.retain(|_, promised| {
                promised.remove(addresses);
                !promised.is_empty()
            });
        }
    }

    /// Records that nothing is owed or expected any more.
    pub(crate) fn settle_all(&mut self) {
        for division in self.0.values_mut() {
            *division = Division::default();
        }
    }
}

fn keys_of(subnet: &ScopedSubnet) -> std::ops::RangeInclusive<PoolRange> {
    (*subnet, Range::single(0))..=(*subnet, Range::single(u128::MAX))
}
