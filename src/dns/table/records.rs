//! Storage for the name records of all peers.
//!
//! Every host holds a record for every container in the mesh. Each is stored once, in encoded form,
//! and the indexes only refer to it. A lookup decodes the few records that it needs.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::sync::Arc;

use slab::Slab;

use super::tree_key;
use crate::common::types::PeerId;
use crate::dns::record::{Registration, RegistrationRef};

/// A name with one of its addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::dns) struct Entry<'a> {
    pub(in crate::dns) owner: PeerId,
    pub(in crate::dns) name: &'a str,
    pub(in crate::dns) address: IpAddr,
    pub(in crate::dns) segment: Option<&'a str>,
    pub(in crate::dns) container: Option<&'a str>,
}

/// A peer's registration. Cheap to clone.
#[derive(Debug, Clone)]
pub(in crate::dns) struct Record {
    pub(in crate::dns) owner: PeerId,
    /// The output of [`Registration::encode`].
    value: Arc<[u8]>,
}

impl Record {
    /// Returns a copy of the registration.
    pub(in crate::dns) fn registration(&self) -> Registration {
        Registration::decode(&self.value).unwrap_or_default()
    }

    fn decode(&self) -> RegistrationRef<'_> {
        RegistrationRef::decode(&self.value).unwrap_or_default()
    }

    /// Appends the entries that a query selects.
    fn select<'a>(&'a self, query: Query<'_>, entries: &mut Vec<Entry<'a>>) {
        let registration = self.decode();
        for mut binding in registration.bindings {
            match query {
                Query::All => {}
                Query::Name(key) => binding
                    .names
                    .retain(|name| name.rsplit('.').eq(key.split('.'))),
                Query::Address(wanted) => binding.addresses.retain(|address| *address == wanted),
            }

            for name in binding.names {
                entries.extend(binding.addresses.iter().map(|&address| Entry {
                    owner: self.owner,
                    name,
                    address,
                    segment: binding.segment,
                    container: registration.container,
                }));
            }
        }
    }
}

/// The records of all peers, indexed by name and by address.
#[derive(Debug)]
pub(super) struct Records {
    /// Number of labels in the domain.
    depth: usize,
    slots: Slab<Record>,
    owners: BTreeMap<PeerId, Owner>,
    /// The hash of each name and address, with the slot of its record. A collision only costs
    /// decoding a record in vain.
    index: BTreeSet<(u32, Slot)>,
    /// Keyed, so that nobody can choose names that collide. No result depends on the key.
    hasher: RandomState,
    /// The [`tree_key`]s of names more than one label below the domain, sorted so that a range
    /// query finds the descendants of a name.
    deep: BTreeSet<(Box<str>, Slot)>,
}

/// An index into [`Records::slots`].
type Slot = u32;

#[derive(Debug, Default)]
struct Owner {
    /// The peer's records, by their ID in the mesh.
    slots: BTreeMap<Box<[u8]>, Slot>,
    /// Number of entries in them.
    entries: usize,
}

#[derive(Debug, Clone, Copy, Hash)]
enum Query<'a> {
    All,
    /// The entries with this [`tree_key`].
    Name(&'a str),
    Address(IpAddr),
}

/// What a record adds to the indexes.
#[derive(Debug, Default)]
struct Keys {
    hashes: Vec<u32>,
    deep: Vec<Box<str>>,
    entries: usize,
}

impl Records {
    /// Creates an empty store for a domain with `depth` labels.
    pub(super) fn new(depth: usize) -> Self {
        Self {
            depth,
            slots: Slab::new(),
            owners: BTreeMap::new(),
            index: BTreeSet::new(),
            hasher: RandomState::new(),
            deep: BTreeSet::new(),
        }
    }

    /// Adds or replaces a record. Returns whether anything changed.
    pub(super) fn insert(&mut self, owner: PeerId, id: &[u8], registration: &Registration) -> bool {
        let value = Arc::from(&*registration.encode());
        if self.get(owner, id).is_some_and(|old| old.value == value) {
            return false;
        }
        self.remove(owner, id);

        let record = Record { owner, value };
        let keys = self.keys(&record);
        let slot = self.slots.insert(record);
        let slot = Slot::try_from(slot).expect("2^32 records take more memory than a host has");

        for hash in keys.hashes {
            self.index.insert((hash, slot));
        }
        for key in keys.deep {
            self.deep.insert((key, slot));
        }

        let owner = self.owners.entry(owner).or_default();
        owner.slots.insert(id.into(), slot);
        owner.entries += keys.entries;
        true
    }

    /// Removes a record. Returns whether it existed.
    pub(super) fn remove(&mut self, owner: PeerId, id: &[u8]) -> bool {
        let known = self.owners.get_mut(&owner);
        let Some(slot) = known.and_then(|known| known.slots.remove(id)) else {
            return false;
        };

        let entries = self.free(slot);
        self.owners.entry(owner).or_default().entries -= entries;
        true
    }

    /// Removes all records of a peer. Returns their number.
    pub(super) fn remove_owner(&mut self, owner: PeerId) -> usize {
        let slots = self.owners.remove(&owner).unwrap_or_default().slots;
        for slot in slots.values() {
            self.free(*slot);
        }
        slots.len()
    }

    /// Returns the entries for a [`tree_key`].
    pub(super) fn named(&self, key: &str) -> Vec<Entry<'_>> {
        self.look_up(Query::Name(key))
    }

    /// Returns the entries for an address.
    pub(super) fn with_address(&self, address: IpAddr) -> Vec<Entry<'_>> {
        self.look_up(Query::Address(address))
    }

    /// Returns the entries of the records with this ID. It visits every peer.
    pub(super) fn with_id(&self, id: &[u8]) -> Vec<Entry<'_>> {
        let mut entries = Vec::new();
        for slot in self.owners.values().filter_map(|owner| owner.slots.get(id)) {
            self.record(*slot).select(Query::All, &mut entries);
        }
        entries
    }

    /// Returns whether a name below a [`tree_key`] has a relevant entry. Not valid for the zone
    /// apex.
    pub(super) fn has_below(&self, key: &str, is_relevant: impl Fn(&Entry<'_>) -> bool) -> bool {
        // Most zones are flat, and this spares their lookups an allocation.
        if self.deep.is_empty() {
            return false;
        }

        // Keys have their labels reversed, so the descendants of a name are adjacent.
        let prefix = format!("{key}.");
        let mut entries = Vec::new();
        for (descendant, slot) in self.deep.range((prefix.as_str().into(), 0)..) {
            if !descendant.starts_with(&prefix) {
                break;
            }

            entries.clear();
            let record = self.record(*slot);
            record.select(Query::Name(descendant), &mut entries);
            if entries.iter().any(&is_relevant) {
                return true;
            }
        }
        false
    }

    /// Returns all records, in no particular order.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Record> {
        self.slots.iter().map(|(_, record)| record)
    }

    /// Returns the number of entries of each peer.
    pub(super) fn counts(&self) -> impl Iterator<Item = (PeerId, usize)> {
        self.owners.iter().map(|(id, owner)| (*id, owner.entries))
    }

    fn get(&self, owner: PeerId, id: &[u8]) -> Option<&Record> {
        let slot = self.owners.get(&owner)?.slots.get(id)?;
        Some(self.record(*slot))
    }

    fn record(&self, slot: Slot) -> &Record {
        &self.slots[slot as usize]
    }

    fn look_up(&self, query: Query<'_>) -> Vec<Entry<'_>> {
        let hash = self.hash(query);
        let mut entries = Vec::new();
        for (_, slot) in self.index.range((hash, 0)..=(hash, Slot::MAX)) {
            self.record(*slot).select(query, &mut entries);
        }
        entries
    }

    /// Removes a record from its slot and from the indexes. Returns the number of its entries.
    fn free(&mut self, slot: Slot) -> usize {
        let record = self.slots.remove(slot as usize);
        let keys = self.keys(&record);

        for hash in keys.hashes {
            self.index.remove(&(hash, slot));
        }
        for key in keys.deep {
            self.deep.remove(&(key, slot));
        }
        keys.entries
    }

    fn keys(&self, record: &Record) -> Keys {
        let mut keys = Keys::default();
        for binding in record.decode().bindings {
            keys.entries += binding.names.len() * binding.addresses.len();

            for address in binding.addresses {
                keys.hashes.push(self.hash(Query::Address(address)));
            }
            for name in binding.names {
                let key = tree_key(name);
                keys.hashes.push(self.hash(Query::Name(&key)));
                if name.split('.').count() > self.depth + 1 {
                    keys.deep.push(key.into());
                }
            }
        }
        keys
    }

    fn hash(&self, query: Query<'_>) -> u32 {
        self.hasher.hash_one(query) as u32
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dns::record::Binding;

    const OWNER: PeerId = PeerId::from_bytes([1; 16]);

    fn registration(name: &str, last: u8) -> Registration {
        Registration {
            container: None,
            bindings: vec![Binding {
                segment: None,
                addresses: vec![[10, 0, 0, last].into()],
                names: vec![name.parse().unwrap()],
            }],
        }
    }

    #[test]
    fn a_hash_collision_adds_no_entries() {
        let mut records = Records::new(1);
        records.insert(OWNER, b"a", &registration("a.local", 1));

        let (name, address) = ("local.b", IpAddr::from([10, 0, 0, 2]));
        for query in [Query::Name(name), Query::Address(address)] {
            records.index.insert((records.hash(query), 0));
        }
        assert_eq!(records.named(name), []);
        assert_eq!(records.with_address(address), []);
    }

    #[test]
    fn removed_records_leave_nothing_in_the_indexes() {
        let mut records = Records::new(1);
        records.insert(OWNER, b"a", &registration("a.deep.local", 1));
        records.insert(OWNER, b"a", &registration("b.deep.local", 2));
        records.insert(OWNER, b"b", &registration("b.deep.local", 2));

        assert!(records.remove(OWNER, b"b"));
        assert_eq!(records.named("local.deep.b").len(), 1);

        assert_eq!(records.remove_owner(OWNER), 1);
        assert!(records.slots.is_empty() && records.index.is_empty() && records.deep.is_empty());
    }
}
