//! The ways to many MAC addresses, of which each part of the daemon may have a copy.

use std::fmt;
use std::sync::Arc;

use super::Via;
use crate::types::Mac;

/// A part has the addresses that end in one byte.
const PARTS: usize = 256;

/// In the order of the addresses, and in one piece of memory, which is quick to copy and to compare.
type Part = Arc<Vec<(Mac, Via)>>;

/// Ways by MAC address. Copies share what they have in common: there may be 100,000 addresses, and a change copies
/// one of 256 parts.
#[derive(Clone, PartialEq, Eq)]
pub struct Ways(Arc<[Part; PARTS]>);

impl Ways {
    /// The way to an address.
    pub fn get(&self, mac: Mac) -> Option<Via> {
        let part = &self.0[place(mac)];
        Some(part[find(part, mac).ok()?].1)
    }

    /// Sets the way to an address, or removes it. Returns whether that changes anything.
    pub fn set(&mut self, mac: Mac, via: Option<Via>) -> bool {
        if self.get(mac) == via {
            return false;
        }
        let part = Arc::make_mut(&mut Arc::make_mut(&mut self.0)[place(mac)]);
        match (find(part, mac), via) {
            (Ok(at), Some(via)) => part[at].1 = via,
            (Err(at), Some(via)) => {
                // A copy has no spare room, and would double in size.
                part.reserve_exact(1);
                part.insert(at, (mac, via));
            }
            (_, None) => part.retain(|(other, _)| *other != mac),
        }
        true
    }

    /// The addresses whose ways differ from those of `other`.
    pub fn differences<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = Mac> {
        let parts = self.0.iter().zip(other.0.iter());
        let parts = parts.filter(|(ours, theirs)| !Arc::ptr_eq(ours, theirs));
        parts.flat_map(|(ours, theirs)| differences(ours, theirs))
    }

    /// All addresses with their ways, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = (Mac, Via)> {
        let all = self.0.iter().flat_map(|part| part.iter());
        all.map(|(mac, via)| (*mac, *via))
    }
}

/// The addresses for which two parts differ.
fn differences(ours: &[(Mac, Via)], theirs: &[(Mac, Via)]) -> Vec<Mac> {
    let mut theirs = theirs.iter().peekable();
    let mut differences = Vec::new();
    for way @ (mac, _) in ours {
        while let Some((gone, _)) = theirs.next_if(|(other, _)| other < mac) {
            differences.push(*gone);
        }
        if theirs.next_if(|(other, _)| other == mac) != Some(way) {
            differences.push(*mac);
        }
    }
    differences.extend(theirs.map(|(gone, _)| *gone));
    differences
}

/// Where an address is in a part, or else where it belongs.
fn find(part: &[(Mac, Via)], mac: Mac) -> Result<usize, usize> {
    part.binary_search_by_key(&mac, |(mac, _)| *mac)
}

/// The part in which an address is.
fn place(mac: Mac) -> usize {
    let [.., last] = mac.octets();
    last.into()
}

impl Default for Ways {
    fn default() -> Self {
        let empty = Part::default();
        Self(Arc::new([(); PARTS].map(|()| Arc::clone(&empty))))
    }
}

impl FromIterator<(Mac, Via)> for Ways {
    fn from_iter<T: IntoIterator<Item = (Mac, Via)>>(all: T) -> Self {
        let mut ways = Self::default();
        for (mac, via) in all {
            ways.set(mac, Some(via));
        }
        ways
    }
}

impl fmt::Debug for Ways {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::collection::btree_map;
    use proptest::prelude::*;

    use super::*;

    fn some_ways() -> impl Strategy<Value = BTreeMap<Mac, Via>> {
        let mac = (0_u8..4, 0_u8..4).prop_map(|(a, b)| Mac::new([2, 0, 0, 0, a, b]));
        btree_map(
            mac,
            (0_u8..3).prop_map(|host| Via::Vxlan([192, 0, 2, host].into())),
            0..8,
        )
    }

    proptest! {
        #[test]
        fn differences_lead_from_one_to_the_other(before in some_ways(), after in some_ways()) {
            let old: Ways = before.clone().into_iter().collect();
            let new: Ways = after.clone().into_iter().collect();
            let mut changed = old.clone();
            for mac in new.differences(&old) {
                prop_assert!(changed.set(mac, new.get(mac)));
            }
            prop_assert_eq!(&changed, &new);
            prop_assert_eq!(new.iter().collect::<BTreeMap<_, _>>(), after);
            prop_assert_eq!(old.iter().collect::<BTreeMap<_, _>>(), before);
        }
    }
}
