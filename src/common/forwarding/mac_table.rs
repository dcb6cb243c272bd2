//! A sharded, copy-on-write table that maps MAC addresses to next hops.

use std::fmt;
use std::sync::Arc;

use super::via::Via;
use crate::common::types::Mac;

/// Number of shards. The last byte of a MAC address selects its shard.
const SHARDS: usize = 256;

/// Entries sorted by address. Contiguous storage makes a shard fast to copy and compare.
type Shard = Arc<Vec<(Mac, Via)>>;

/// Maps MAC addresses to next hops.
///
/// The table may hold 100,000 addresses, and several components keep a snapshot of it. Clones
/// therefore share their shards, and an update copies only the one shard that it modifies.
#[derive(Clone, PartialEq, Eq)]
pub struct MacTable(Arc<[Shard; SHARDS]>);

impl MacTable {
    /// Returns the next hop for `mac`.
    pub fn get(&self, mac: Mac) -> Option<Via> {
        let shard = &self.0[shard_index(mac)];
        Some(shard[find(shard, mac).ok()?].1)
    }

    /// Sets the next hop for `mac`, or removes the entry if `via` is `None`. Returns `true` if the
    /// table changed.
    pub fn set(&mut self, mac: Mac, via: Option<Via>) -> bool {
        if self.get(mac) == via {
            return false;
        }
        let shard = Arc::make_mut(&mut Arc::make_mut(&mut self.0)[shard_index(mac)]);
        match (find(shard, mac), via) {
            (Ok(at), Some(via)) => shard[at].1 = via,
            (Err(at), Some(via)) => {
                // A freshly copied shard has no spare capacity, so `insert` would double its size.
                shard.reserve_exact(1);
                shard.insert(at, (mac, via));
            }
            (_, None) => shard.retain(|(other, _)| *other != mac),
        }
        true
    }

    /// Returns the addresses whose entries differ between `self` and `other`.
    pub fn differences<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = Mac> {
        self.0
            .iter()
            .zip(other.0.iter())
            .filter(|(ours, theirs)| !Arc::ptr_eq(ours, theirs))
            .flat_map(|(ours, theirs)| differences(ours, theirs))
    }

    /// Iterates over all entries in arbitrary order.
    pub fn iter(&self) -> impl Iterator<Item = (Mac, Via)> {
        self.0.iter().flat_map(|shard| shard.iter().copied())
    }
}

/// Returns the addresses whose entries differ between two shards.
fn differences(ours: &[(Mac, Via)], theirs: &[(Mac, Via)]) -> Vec<Mac> {
    let mut theirs = theirs.iter().peekable();
    let mut differences = Vec::new();
    for entry @ (mac, _) in ours {
        while let Some((gone, _)) = theirs.next_if(|(other, _)| other < mac) {
            differences.push(*gone);
        }
        if theirs.next_if(|(other, _)| other == mac) != Some(entry) {
            differences.push(*mac);
        }
    }
    differences.extend(theirs.map(|(gone, _)| *gone));
    differences
}

/// Returns the position of `mac` in a shard, or its insertion point as the error.
fn find(shard: &[(Mac, Via)], mac: Mac) -> Result<usize, usize> {
    shard.binary_search_by_key(&mac, |(mac, _)| *mac)
}

fn shard_index(mac: Mac) -> usize {
    let [.., last] = mac.octets();
    last.into()
}

impl Default for MacTable {
    fn default() -> Self {
        let empty = Shard::default();
        Self(Arc::new([(); SHARDS].map(|()| Arc::clone(&empty))))
    }
}

impl FromIterator<(Mac, Via)> for MacTable {
    fn from_iter<T: IntoIterator<Item = (Mac, Via)>>(all: T) -> Self {
        let mut table = Self::default();
        for (mac, via) in all {
            table.set(mac, Some(via));
        }
        table
    }
}

impl fmt::Debug for MacTable {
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

    fn any_table() -> impl Strategy<Value = BTreeMap<Mac, Via>> {
        let mac = (0_u8..4, 0_u8..4).prop_map(|(a, b)| Mac::new([2, 0, 0, 0, a, b]));
        btree_map(
            mac,
            (0_u8..3).prop_map(|host| Via::Vxlan([192, 0, 2, host].into())),
            0..8,
        )
    }

    proptest! {
        #[test]
        fn applying_differences_yields_the_new_table(before in any_table(), after in any_table()) {
            let old: MacTable = before.clone().into_iter().collect();
            let new: MacTable = after.clone().into_iter().collect();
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
