//! A peer's *stake*: the fraction that it owns of every ring subnet that it has not opened yet.
//!
//! At first, a stake consists of whole slots. To let parts of it move, it is stored as ranges of
//! the pseudo-subnet [`STAKES`], which the slots divide like any other. Transfers and takeovers
//! then apply to stakes unchanged. A position within slot *i* of [`STAKES`] stands for the same
//! relative position within slot *i* of a real subnet.
//!
//! The transfer of a stake does not extend to the ring subnets that the donor had opened by then,
//! so the donor publishes those along with it.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use ipnet::{IpNet, Ipv4Net};

use super::range::{Range, RangeSet};
use super::scoped_subnet::ScopedSubnet;

/// The pseudo-subnet of the stakes. No network can have it.
pub(crate) const STAKES: ScopedSubnet = ScopedSubnet {
    net: IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::UNSPECIFIED, 8)),
    segment: Some(0),
};

/// Returns the part of `area` that belongs to `slots`, out of `total`.
pub(crate) fn share_of_slots(area: Range, slots: &BTreeSet<u16>, total: u16) -> RangeSet {
    let slots = slots.iter();
    slots.filter_map(|&slot| area.slot(slot, total)).collect()
}

/// Returns the part of `area` that a stake stands for, in a ring with `total` slots.
pub(crate) fn share_of_stake(
    area: Range,
    stake: impl IntoIterator<Item = Range>,
    total: u16,
) -> RangeSet {
    let positions = Range::of_net(&STAKES);
    let mut share = RangeSet::default();

    for range in stake {
        for slot in 0..total {
            if let Some(from) = positions.slot(slot, total)
                && let Some(part) = from.intersection(range)
                && let Some(to) = area.slot(slot, total)
            {
                share.extend(scale(part, from, to));
            }
        }
    }
    share
}

/// Maps a `part` of `from` to the same part of `to`. Adjacent parts stay adjacent, or become empty.
fn scale(part: Range, from: Range, to: Range) -> Option<Range> {
    // This is `offset * to.len() / from.len()`, which would overflow in a large IPv6 subnet.
    let scaled =
        |offset: u128| to.len() / from.len() * offset + to.len() % from.len() * offset / from.len();

    let start = scaled(part.first - from.first);
    let end = scaled(part.last - from.first + 1);
    (start < end).then(|| Range::new(to.first + start, to.first + (end - 1)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn any_area() -> impl Strategy<Value = Range> {
        (0u128..1000, 0u32..127).prop_map(|(first, bits)| Range::new(first, first + (1 << bits)))
    }

    proptest! {
        #[test]
        fn whole_slots_keep_their_addresses(area in any_area(), slot in 0u16..40, total in 1u16..40) {
            let slots = BTreeSet::from([slot]);
            let stake = share_of_slots(Range::of_net(&STAKES), &slots, total);
            let share = share_of_stake(area, stake.iter(), total);
            prop_assert_eq!(share, share_of_slots(area, &slots, total));
        }

        #[test]
        fn two_stakes_partition_an_area(area in any_area(), cut in 1u128..1 << 24, total in 1u16..40) {
            let last = Range::of_net(&STAKES).last;
            let mut low = share_of_stake(area, [Range::new(0, cut - 1)], total);
            let high = share_of_stake(area, [Range::new(cut, last)], total);
            prop_assert_eq!(low.len() + high.len(), area.len());

            low.extend(high.iter());
            prop_assert_eq!(low, RangeSet::from_iter([area]));
        }
    }
}
