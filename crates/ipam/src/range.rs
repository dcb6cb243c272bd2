//! Address ranges and sets of ranges. Addresses of both families are represented as `u128`.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// An inclusive range of addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Range {
    /// The first address of the range.
    pub first: u128,
    /// The last address of the range. At least `first` in a valid range.
    pub last: u128,
}

impl Range {
    /// Creates the range `first..=last`.
    pub(crate) const fn new(first: u128, last: u128) -> Self {
        Self { first, last }
    }

    /// Creates a range of one address.
    pub(super) const fn single(address: u128) -> Self {
        Self::new(address, address)
    }

    /// Returns all addresses of a subnet.
    pub fn of_net(net: &IpNet) -> Self {
        Self::new(number(net.network()), number(net.broadcast()))
    }

    /// Returns the addresses of a subnet that can be assigned to an interface.
    ///
    /// This excludes the IPv4 network and broadcast addresses, except in a /31 or /32 (RFC 3021),
    /// and the first IPv6 address, except in a /127 or /128 (RFC 4291, section 2.6.1).
    pub(super) fn of_hosts(net: &IpNet) -> Self {
        let all = Self::of_net(net);
        match net {
            IpNet::V4(net) if net.prefix_len() < 31 => Self::new(all.first + 1, all.last - 1),
            IpNet::V6(net) if net.prefix_len() < 127 => Self::new(all.first + 1, all.last),
            _ => all,
        }
    }

    /// Splits the range into `total` equal slots and returns one, or `None` if that slot is empty.
    pub(super) fn slot(self, slot: u16, total: u16) -> Option<Self> {
        let slot = u128::from(slot);
        let total = u128::from(total.max(1));

        // The first `remainder` slots have one more address than the others.
        let base_len = self.len() / total;
        let remainder = self.len() % total;
        let len = base_len + u128::from(slot < remainder);
        if slot >= total || len == 0 {
            return None;
        }

        let first = self.first + slot * base_len + slot.min(remainder);
        Some(Self::new(first, first + (len - 1)))
    }

    /// Returns the number of addresses, which is at least 1. Saturates for `::/0`.
    #[allow(clippy::len_without_is_empty)]
    pub const fn len(self) -> u128 {
        (self.last - self.first).saturating_add(1)
    }

    /// Returns whether the range contains `address`.
    pub(crate) const fn contains(self, address: u128) -> bool {
        self.first <= address && address <= self.last
    }

    /// Returns whether the range contains all of `other`.
    pub(super) const fn covers(self, other: Self) -> bool {
        self.first <= other.first && other.last <= self.last
    }

    /// Returns the overlap of two ranges, if any.
    pub(super) fn intersection(self, other: Self) -> Option<Self> {
        let both = Self::new(self.first.max(other.first), self.last.min(other.last));
        both.is_valid().then_some(both)
    }

    /// Returns whether the range is valid and lies within `net`.
    pub(super) fn is_within(self, net: &IpNet) -> bool {
        self.is_valid() && Self::of_net(net).covers(self)
    }

    /// Returns whether `first <= last`. Ranges received from peers must be checked.
    pub(super) const fn is_valid(self) -> bool {
        self.first <= self.last
    }
}

/// Converts an address to an integer.
pub(super) fn number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => u128::from(u32::from(address)),
        IpAddr::V6(address) => u128::from(address),
    }
}

/// Converts an integer to an address of the same family as `net`.
pub(crate) fn address(net: &IpNet, number: u128) -> IpAddr {
    match net {
        // A number within an IPv4 subnet has 32 bits.
        IpNet::V4(_) => IpAddr::V4(Ipv4Addr::from(number as u32)),
        IpNet::V6(_) => IpAddr::V6(Ipv6Addr::from(number)),
    }
}

/// Formats ranges for the log, as in `10.32.0.0-10.39.255.255,10.40.0.7`. Each range is paired with
/// its subnet. Lists at most eight ranges, and counts the rest.
pub(super) fn describe(ranges: impl IntoIterator<Item = (IpNet, Range)>) -> String {
    const MAX_LISTED: usize = 8;

    let mut ranges = ranges.into_iter().fuse();
    let mut listed = Vec::new();
    for (net, range) in ranges.by_ref().take(MAX_LISTED) {
        let first = address(&net, range.first);
        let last = address(&net, range.last);
        if first == last {
            listed.push(first.to_string());
        } else {
            listed.push(format!("{first}-{last}"));
        }
    }

    match ranges.count() {
        0 if listed.is_empty() => "none".to_owned(),
        0 => listed.join(","),
        more => format!("{} and {more} more", listed.join(",")),
    }
}

/// A set of addresses, stored as disjoint, non-adjacent ranges.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeSet(BTreeMap<u128, u128>);

impl RangeSet {
    /// Iterates over the ranges in ascending order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = Range> + '_ {
        self.0.iter().map(|(&first, &last)| Range::new(first, last))
    }

    /// Iterates over the intersection of the set with `range`, in ascending order.
    pub fn within(&self, range: Range) -> impl Iterator<Item = Range> + '_ {
        // The last range that starts before `range` may reach into it.
        let before = self.0.range(..range.first).next_back();
        before
            .into_iter()
            .chain(self.0.range(range.first..=range.last))
            .filter_map(move |(&first, &last)| Range::new(first, last).intersection(range))
    }

    /// Returns whether the set contains `address`.
    pub(crate) fn contains(&self, address: u128) -> bool {
        self.0
            .range(..=address)
            .next_back()
            .is_some_and(|(_, &last)| address <= last)
    }

    /// Returns whether the set contains all of `range`.
    pub(super) fn covers(&self, range: Range) -> bool {
        self.0
            .range(..=range.first)
            .next_back()
            .is_some_and(|(_, &last)| range.last <= last)
    }

    /// Returns the number of addresses in the set.
    pub fn len(&self) -> u128 {
        self.iter()
            .fold(0, |sum: u128, range| sum.saturating_add(range.len()))
    }

    /// Returns whether the set is empty.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds a range, merging it with overlapping and adjacent ones.
    pub(crate) fn insert(&mut self, range: Range) {
        let mut merged = range;

        // Extend a preceding range that touches the new one.
        if let Some((&first, &last)) = self.0.range(..=merged.first).next_back()
            && last.saturating_add(1) >= merged.first
        {
            merged.first = first;
            merged.last = merged.last.max(last);
        }

        // Absorb the ranges that start within it or directly after it.
        while let Some((&first, &last)) = self.0.range(merged.first..).next()
            && first <= merged.last.saturating_add(1)
        {
            self.0.remove(&first);
            merged.last = merged.last.max(last);
        }

        self.0.insert(merged.first, merged.last);
    }

    /// Removes all addresses in `range`.
    pub(crate) fn remove(&mut self, range: Range) {
        // Shorten a preceding range that reaches into `range`, or split it if it reaches beyond.
        if let Some((&first, &last)) = self.0.range(..range.first).next_back()
            && last >= range.first
        {
            self.0.insert(first, range.first - 1);
            if last > range.last {
                self.0.insert(range.last + 1, last);
            }
        }

        // Of the ranges that start within `range`, only the tail of the last one can remain.
        while let Some((&first, &last)) = self.0.range(range.first..=range.last).next() {
            self.0.remove(&first);
            if last > range.last {
                self.0.insert(range.last + 1, last);
            }
        }
    }

    /// Removes all addresses in `other`.
    pub(crate) fn subtract(&mut self, other: &Self) {
        for range in other.iter() {
            self.remove(range);
        }
    }

    /// Adds several ranges.
    pub(crate) fn extend(&mut self, ranges: impl IntoIterator<Item = Range>) {
        for range in ranges {
            self.insert(range);
        }
    }
}

impl FromIterator<Range> for RangeSet {
    fn from_iter<T: IntoIterator<Item = Range>>(ranges: T) -> Self {
        let mut set = Self::default();
        set.extend(ranges);
        set
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn host_range_excludes_reserved_addresses() {
        let hosts = |net: &str| Range::of_hosts(&net.parse().unwrap()).len();
        assert_eq!(hosts("10.0.0.0/24"), 254);
        assert_eq!(hosts("10.0.0.0/31"), 2);
        assert_eq!(hosts("10.0.0.1/32"), 1);
        assert_eq!(hosts("fd00::/126"), 3);
    }

    #[test]
    fn all_of_ipv6_does_not_overflow() {
        let all = Range::of_net(&"::/0".parse().unwrap());
        let mut set = RangeSet::from_iter([all]);
        assert!(set.covers(all) && set.contains(u128::MAX));
        set.remove(Range::new(u128::MAX, u128::MAX));
        assert!(!set.contains(u128::MAX));
        assert!(all.slot(2, 3).is_some());
    }

    proptest! {
        #[test]
        fn slots_partition_a_range(first in 0u128..1000, len in 1u128..1000, total in 1u16..40) {
            let range = Range::new(first, first + len - 1);
            let slots: Vec<_> = (0..total).filter_map(|slot| range.slot(slot, total)).collect();
            prop_assert_eq!(slots.iter().map(|slot| slot.len()).sum::<u128>(), len);
            prop_assert_eq!(RangeSet::from_iter(slots), RangeSet::from_iter([range]));
        }

        #[test]
        fn range_set_matches_a_set_of_addresses(
            steps in prop::collection::vec((any::<bool>(), 0u128..60, 0u128..12), 0..40),
            probe in (0u128..60, 0u128..12),
        ) {
            let mut set = RangeSet::default();
            let mut model = BTreeSet::new();
            for (add, first, more) in steps {
                let range = Range::new(first, first + more);
                let addresses = range.first..=range.last;
                if add {
                    set.insert(range);
                    model.extend(addresses);
                } else {
                    set.remove(range);
                    model.retain(|address| !addresses.contains(address));
                }
            }
            let probe = Range::new(probe.0, probe.0 + probe.1);
            let inside: BTreeSet<u128> = set.within(probe).flat_map(|r| r.first..=r.last).collect();
            let expected: BTreeSet<u128> = model.range(probe.first..=probe.last).copied().collect();
            prop_assert_eq!(set.covers(probe), expected.len() as u128 == probe.len());
            prop_assert_eq!(inside, expected);
            prop_assert_eq!(set.len(), model.len() as u128);
            prop_assert!(set.iter().zip(set.iter().skip(1)).all(|(a, b)| a.last + 1 < b.first));
        }
    }
}
