//! Sharded, copy-on-write tables that are keyed by address.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use super::via::Via;
use crate::types::Mac;

/// Number of shards. The last byte of an address selects its shard.
const SHARDS: usize = 256;

/// Maps MAC addresses to next hops.
pub type MacTable = Table<Mac, Via>;

/// Maps IP addresses to MAC addresses.
pub type NeighbourTable = Table<IpAddr, Mac>;

/// A map that is keyed by address.
///
/// The table may hold 100,000 addresses, and several components keep a snapshot of it. Clones
/// therefore share their shards, and an update copies only the one shard that it modifies.
#[derive(Clone, PartialEq, Eq)]
pub struct Table<K, V>(Arc<[Shard<K, V>; SHARDS]>);

/// Entries sorted by address. Contiguous storage makes a shard fast to copy and compare.
type Shard<K, V> = Arc<Vec<(K, V)>>;

/// The key of a [`Table`].
pub trait Address: Copy + Ord {
    /// Returns the last byte, which differs the most between the addresses of one network.
    fn last_byte(self) -> u8;
}

impl<K: Address, V: Copy + PartialEq> Table<K, V> {
    /// Returns the value for `key`.
    pub fn get(&self, key: K) -> Option<V> {
        let shard = &self.0[usize::from(key.last_byte())];
        let (_, value) = shard[find(shard, key).ok()?];
        Some(value)
    }

    /// Sets the value for `key`, or removes the entry if `value` is `None`. Returns `true` if the
    /// table changed.
    pub fn set(&mut self, key: K, value: Option<V>) -> bool {
        if self.get(key) == value {
            return false;
        }

        // If a snapshot shares them, this copies the array of pointers and then the one shard.
        let shards = Arc::make_mut(&mut self.0);
        let shard = Arc::make_mut(&mut shards[usize::from(key.last_byte())]);

        match (find(shard, key), value) {
            (Ok(at), Some(value)) => shard[at].1 = value,
            (Err(at), Some(value)) => {
                // A freshly copied shard has no spare capacity, so `insert` would double its size.
                shard.reserve_exact(1);
                shard.insert(at, (key, value));
            }
            (_, None) => shard.retain(|(other, _)| *other != key),
        }
        true
    }

    /// Returns the addresses whose entries differ between `self` and `other`.
    pub fn differences<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = K> {
        self.0
            .iter()
            .zip(other.0.iter())
            .filter(|(ours, theirs)| !Arc::ptr_eq(ours, theirs))
            .flat_map(|(ours, theirs)| differences(ours, theirs))
    }

    /// Iterates over all entries in arbitrary order.
    pub fn iter(&self) -> impl Iterator<Item = (K, V)> {
        self.0.iter().flat_map(|shard| shard.iter().copied())
    }
}

/// Returns the addresses whose entries differ between two shards.
fn differences<K: Address, V: PartialEq>(ours: &[(K, V)], theirs: &[(K, V)]) -> Vec<K> {
    let mut theirs = theirs.iter().peekable();
    let mut differences = Vec::new();

    // Both shards are sorted, so walk them in step.
    for entry @ (key, _) in ours {
        while let Some((only_theirs, _)) = theirs.next_if(|(other, _)| other < key) {
            differences.push(*only_theirs);
        }

        // Our entry differs if they lack the key or have another value for it.
        if theirs.next_if(|(other, _)| other == key) != Some(entry) {
            differences.push(*key);
        }
    }

    differences.extend(theirs.map(|(only_theirs, _)| *only_theirs));
    differences
}

/// Returns the position of `key` in a shard, or its insertion point as the error.
fn find<K: Address, V>(shard: &[(K, V)], key: K) -> Result<usize, usize> {
    shard.binary_search_by_key(&key, |(key, _)| *key)
}

impl Address for Mac {
    fn last_byte(self) -> u8 {
        self.octets()[5]
    }
}

impl Address for IpAddr {
    fn last_byte(self) -> u8 {
        match self {
            Self::V4(ip) => ip.octets()[3],
            Self::V6(ip) => ip.octets()[15],
        }
    }
}

impl<K, V> Default for Table<K, V> {
    fn default() -> Self {
        let empty = Shard::default();
        Self(Arc::new([(); SHARDS].map(|()| Arc::clone(&empty))))
    }
}

impl<K: Address, V: Copy + PartialEq> FromIterator<(K, V)> for Table<K, V> {
    fn from_iter<T: IntoIterator<Item = (K, V)>>(all: T) -> Self {
        let mut table = Self::default();
        for (key, value) in all {
            table.set(key, Some(value));
        }
        table
    }
}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for Table<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let entries = self.0.iter().flat_map(|shard| shard.iter());
        let entries = entries.map(|(key, value)| (key, value));
        f.debug_map().entries(entries).finish()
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
