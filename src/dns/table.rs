//! Which names stand for which addresses, here and on all other peers.
//!
//! Pure: what this host registers and what the mesh says goes in; records to publish and answers
//! come out.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::net::IpAddr;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;

use super::askers::Asker;
use super::record::Registration;
use crate::gather::Gather;
use crate::mesh::{Key, Kind, MeshEvent};
use crate::types::{DnsName, PeerId, SegmentId};

/// A name with one of its addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) owner: PeerId,
    pub(super) name: DnsName,
    pub(super) address: IpAddr,
    pub(super) segment: Option<SegmentId>,
    pub(super) container: Option<Arc<str>>,
}

#[derive(Debug, Default)]
struct Peer {
    reachable: bool,
    /// The registrations as they came, which takes a third of the memory.
    records: BTreeMap<Bytes, Bytes>,
}

/// The table of names. It is a state machine without input and output of its own.
#[derive(Debug)]
pub(super) struct Table {
    own: PeerId,
    /// Whether the others are told that they know all.
    complete: bool,
    peers: BTreeMap<PeerId, Peer>,
    /// How many labels the domain of all names has.
    depth: usize,
    /// The entries by [`tree_key`]. Nothing depends on the order of this map, which is the fastest to look
    /// into.
    names: HashMap<Box<str>, Vec<Arc<Entry>>>,
    /// The keys of names that lie deeper than right below the domain, in the order of the tree: a
    /// name and those below it are neighbours.
    deep: BTreeSet<Box<str>>,
    addresses: BTreeMap<IpAddr, Vec<Arc<Entry>>>,
    /// How many entries are of each peer.
    counts: BTreeMap<PeerId, usize>,
    outbox: VecDeque<(Key, Option<Bytes>)>,
}

impl Table {
    /// Makes an empty table.
    pub(super) fn new(own: PeerId, domain: &DnsName) -> Self {
        let here = Peer {
            reachable: true,
            records: BTreeMap::new(),
        };
        Self {
            own,
            complete: false,
            peers: [(own, here)].into_iter().gather(),
            depth: domain.labels().count(),
            names: HashMap::new(),
            deep: BTreeSet::new(),
            addresses: BTreeMap::new(),
            counts: BTreeMap::new(),
            outbox: VecDeque::new(),
        }
    }

    /// Takes the changed registrations of this host, by origin.
    pub(super) fn handle_registrations(&mut self, changes: BTreeMap<String, Option<Registration>>) {
        for (origin, registration) in changes {
            let key = Registration::key(&origin);
            let value = registration.map(|registration| registration.encode());
            if self.store(self.own, key.id.clone(), value.clone()) {
                self.outbox.push_back((key, value));
            }
        }
    }

    /// Notes that all registrations of this host are told. The other peers hear of it after all records; then what
    /// the daemon told before its start ends.
    pub(super) fn handle_complete(&mut self) {
        if !std::mem::replace(&mut self.complete, true) {
            let told = (Key::complete(Kind::NAME), Some(Bytes::new()));
            self.outbox.push_back(told);
        }
    }

    /// Handles an event of the mesh.
    pub(super) fn handle_mesh_event(&mut self, event: MeshEvent) {
        match event {
            MeshEvent::Record { owner, key, value }
                if owner != self.own && key.kind == Kind::NAME =>
            {
                // What is not understood is as good as not there.
                let value = value.filter(|value| Registration::decode(value).is_ok());
                self.store(owner, key.id, value);
            }
            MeshEvent::Reachable { peer, .. } => {
                self.peers.entry(peer).or_default().reachable = true;
            }
            MeshEvent::Unreachable { peer } => {
                self.peers.entry(peer).or_default().reachable = false;
            }
            MeshEvent::Forgotten { peer } | MeshEvent::Excluded { peer } => {
                let forgotten = self.peers.remove(&peer).unwrap_or_default();
                for value in forgotten.records.values() {
                    self.remove(peer, value);
                }
            }
            MeshEvent::Record { .. } | MeshEvent::Current | MeshEvent::Message { .. } => {}
        }
    }

    /// The next record to publish.
    #[must_use]
    pub(super) fn poll_publish(&mut self) -> Option<(Key, Option<Bytes>)> {
        self.outbox.pop_front()
    }

    /// Adds what the name with this [`tree_key`] stands for to `addresses`, with whether it is of
    /// this host; returns whether the asker may know of the name, or of one below it.
    pub(super) fn find(
        &self,
        key: &str,
        asker: Asker<'_>,
        addresses: &mut Vec<(IpAddr, bool)>,
    ) -> bool {
        let before = addresses.len();
        let entries = self.names.get(key).into_iter().flatten();
        for entry in entries.filter(|entry| self.shows(entry, asker)) {
            let mut known = addresses[before..].iter();
            if known.all(|(known, _)| *known != entry.address) {
                addresses.push((entry.address, entry.owner == self.own));
            }
        }
        addresses.len() > before || self.has_below(key, asker)
    }

    /// The names of an address; `None` when it has none, whoever asks.
    pub(super) fn names_of(&self, address: IpAddr, asker: Asker<'_>) -> Option<Vec<&DnsName>> {
        let entries = self.addresses.get(&address)?;
        let mut live = entries
            .iter()
            .filter(|entry| self.is_live(entry))
            .peekable();
        live.peek()?;
        let mut names: Vec<_> = live
            .filter(|entry| self.shows(entry, asker))
            .map(|entry| &entry.name)
            .collect();
        names.sort_unstable();
        names.dedup();
        Some(names)
    }

    /// All entries, those of peers that cannot be reached among them, with whether they can. In no
    /// order: whoever shows them does not keep others from the table while they are sorted.
    pub(super) fn entries(&self) -> Vec<(Arc<Entry>, bool)> {
        let entries = self.names.values().flatten();
        entries
            .map(|entry| (Arc::clone(entry), self.is_live(entry)))
            .collect()
    }

    /// Returns the number of entries registered on this host.
    pub(super) fn local_count(&self) -> usize {
        self.counts.get(&self.own).copied().unwrap_or(0)
    }

    /// The number of all entries, and of those whose peers cannot be reached.
    pub(super) fn count(&self) -> (usize, usize) {
        let is_reachable = |peer| self.peers.get(peer).is_some_and(|peer| peer.reachable);
        let unreachable = self.counts.iter().filter(|(peer, _)| !is_reachable(*peer));
        let unreachable = unreachable.map(|(_, count)| count).sum();
        (self.counts.values().sum(), unreachable)
    }

    /// Takes a record to be, or not to be any more; returns whether that is new.
    fn store(&mut self, owner: PeerId, id: Bytes, new: Option<Bytes>) -> bool {
        let peer = self.peers.entry(owner).or_default();
        let old = match new.clone() {
            Some(new) => peer.records.insert(id, new),
            None => peer.records.remove(&id),
        };
        if old == new {
            return false;
        }
        if let Some(old) = old {
            self.remove(owner, &old);
        }
        if let Some(new) = new {
            self.insert(owner, &new);
        }
        true
    }

    fn is_live(&self, entry: &Entry) -> bool {
        let owner = self.peers.get(&entry.owner);
        owner.is_some_and(|owner| owner.reachable)
    }

    fn shows(&self, entry: &Entry, asker: Asker<'_>) -> bool {
        let allowed = match (&entry.segment, asker) {
            (None, _) | (_, Asker::Host) => true,
            (Some(segment), Asker::Container(containers)) => {
                containers.iter().any(|c| c.segments.contains(segment))
            }
        };
        allowed && self.is_live(entry)
    }

    /// Whether the asker may know of a name below this one (RFC 8020), which is not the domain.
    fn has_below(&self, key: &str, asker: Asker<'_>) -> bool {
        if self.deep.is_empty() {
            return false;
        }
        let first = format!("{key}.");
        let below = self
            .deep
            .range::<str, _>((Bound::Included(first.as_str()), Bound::Unbounded));
        let mut below = below.take_while(|name| name.starts_with(&first));
        below.any(|name| {
            let mut entries = self.names.get(name).into_iter().flatten();
            entries.any(|entry| self.shows(entry, asker))
        })
    }

    fn is_deep(&self, name: &DnsName) -> bool {
        name.labels().count() > self.depth + 1
    }

    fn insert(&mut self, owner: PeerId, value: &[u8]) {
        let entries = entries(owner, value);
        *self.counts.entry(owner).or_default() += entries.len();
        for entry in entries {
            let entry = Arc::new(entry);
            let key: Box<str> = tree_key(&entry.name).into();
            if self.is_deep(&entry.name) {
                self.deep.insert(key.clone());
            }
            let by_name = self.names.entry(key);
            by_name.or_default().push(Arc::clone(&entry));
            let by_address = self.addresses.entry(entry.address);
            by_address.or_default().push(entry);
        }
    }

    fn remove(&mut self, owner: PeerId, value: &[u8]) {
        let entries = entries(owner, value);
        // What is removed was inserted before.
        *self.counts.entry(owner).or_default() -= entries.len();
        for entry in entries {
            let key = tree_key(&entry.name);
            if let Some(entries) = self.names.get_mut(key.as_str()) {
                remove_one(entries, &entry);
                if entries.is_empty() {
                    self.names.remove(key.as_str());
                    self.deep.remove(key.as_str());
                }
            }
            if let Some(entries) = self.addresses.get_mut(&entry.address) {
                remove_one(entries, &entry);
                if entries.is_empty() {
                    self.addresses.remove(&entry.address);
                }
            }
        }
    }
}

/// What a record of names says.
fn entries(owner: PeerId, value: &[u8]) -> Vec<Entry> {
    // Only what was understood is stored.
    let registration = Registration::decode(value).unwrap_or_default();
    let container: Option<Arc<str>> = registration.container.map(Into::into);
    let mut entries = Vec::new();
    for binding in registration.bindings {
        for name in binding.names {
            entries.extend(binding.addresses.iter().map(|address| Entry {
                owner,
                name: name.clone(),
                address: *address,
                segment: binding.segment.clone(),
                container: container.clone(),
            }));
        }
    }
    entries
}

/// Removes one entry that is equal to this one: another registration may have added the same.
fn remove_one(entries: &mut Vec<Arc<Entry>>, entry: &Entry) {
    if let Some(position) = entries.iter().position(|known| **known == *entry) {
        entries.swap_remove(position);
    }
}

/// A name with its labels in the order of the tree: `local.weave.foo`.
pub(super) fn tree_key(name: &DnsName) -> String {
    let mut key = String::with_capacity(name.as_str().len());
    for label in name.labels().rev() {
        if !key.is_empty() {
            key.push('.');
        }
        key.push_str(label);
    }
    key
}

#[cfg(test)]
mod tests;
