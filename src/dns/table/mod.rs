//! The replicated name table.
//!
//! This sans-IO state machine takes local registrations and mesh events, queues records to publish,
//! and serves forward and reverse lookups. Names from unreachable peers are kept, but do not
//! resolve.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::net::IpAddr;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use tracing::{debug, trace};

use super::acl::Client;
use super::record::Registration;
use crate::common::types::{DnsName, PeerId, SegmentId};
use crate::mesh::{Key, Kind, MeshEvent};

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
    /// The registrations in encoded form, which takes a third of the memory.
    records: BTreeMap<Bytes, Bytes>,
}

/// The names registered by all peers.
#[derive(Debug)]
pub(super) struct Table {
    own: PeerId,
    /// Whether the completion marker has been published.
    complete: bool,
    peers: BTreeMap<PeerId, Peer>,
    /// Number of labels in the domain.
    depth: usize,
    /// The entries by [`tree_key`]. A hash map has the fastest lookups, and nothing depends on its
    /// order.
    names: HashMap<Box<str>, Vec<Arc<Entry>>>,
    /// The keys of names more than one label below the domain, sorted so that a range query finds
    /// the descendants of a name.
    deep: BTreeSet<Box<str>>,
    addresses: BTreeMap<IpAddr, Vec<Arc<Entry>>>,
    /// Number of entries per peer.
    counts: BTreeMap<PeerId, usize>,
    outbox: VecDeque<(Key, Option<Bytes>)>,
}

impl Table {
    /// Creates an empty table.
    pub(super) fn new(own: PeerId, domain: &DnsName) -> Self {
        let own_peer = Peer {
            reachable: true,
            records: BTreeMap::new(),
        };
        Self {
            own,
            complete: false,
            peers: BTreeMap::from([(own, own_peer)]),
            depth: domain.labels().count(),
            names: HashMap::new(),
            deep: BTreeSet::new(),
            addresses: BTreeMap::new(),
            counts: BTreeMap::new(),
            outbox: VecDeque::new(),
        }
    }

    /// Applies changes to the local registrations, keyed by origin.
    pub(super) fn handle_registrations(&mut self, changes: BTreeMap<String, Option<Registration>>) {
        for (origin, registration) in changes {
            let key = Registration::key(&origin);
            let value = registration.map(|registration| registration.encode());
            if self.store(self.own, key.id.clone(), value.clone()) {
                self.outbox.push_back((key, value));
            }
        }
    }

    /// Publishes the marker that declares the local registrations complete.
    ///
    /// It follows all other records, and makes peers discard any from a previous run that were not
    /// republished.
    pub(super) fn handle_complete(&mut self) {
        if self.complete {
            return;
        }
        self.complete = true;

        debug!(entries = self.local_count(), "local DNS names are complete");
        let marker = (Key::complete(Kind::NAME), Some(Bytes::new()));
        self.outbox.push_back(marker);
    }

    /// Applies a mesh event.
    pub(super) fn handle_mesh_event(&mut self, event: MeshEvent) {
        match event {
            MeshEvent::Record { owner, key, value }
                if owner != self.own && key.kind == Kind::NAME =>
            {
                self.handle_record(owner, key.id, value);
            }
            MeshEvent::Reachable { peer, .. } => {
                self.peers.entry(peer).or_default().reachable = true;
            }
            MeshEvent::Unreachable { peer } => {
                self.peers.entry(peer).or_default().reachable = false;
            }
            MeshEvent::Forgotten { peer } | MeshEvent::Excluded { peer } => {
                let forgotten = self.peers.remove(&peer).unwrap_or_default();
                debug!(%peer, records = forgotten.records.len(), "dropping a peer's DNS names");
                for value in forgotten.records.values() {
                    self.remove(peer, value);
                }
            }
            MeshEvent::Record { .. } | MeshEvent::Current | MeshEvent::Message { .. } => {}
        }
    }

    /// Returns the next record to publish.
    #[must_use]
    pub(super) fn poll_publish(&mut self) -> Option<(Key, Option<Bytes>)> {
        self.outbox.pop_front()
    }

    /// Replaces `addresses` with those for a [`tree_key`], each with a flag that is true if it is
    /// local.
    ///
    /// Returns whether the name, or a name below it, is visible to the client.
    pub(super) fn find(
        &self,
        key: &str,
        client: Client<'_>,
        addresses: &mut Vec<(IpAddr, bool)>,
    ) -> bool {
        addresses.clear();
        for entry in self.entries_named(key) {
            if self.is_visible(entry, client) {
                addresses.push((entry.address, self.is_local(entry)));
            }
        }

        // Several registrations can give a name the same address.
        addresses.sort_unstable_by_key(|&(address, is_local)| (address, !is_local));
        addresses.dedup_by_key(|(address, _)| *address);

        !addresses.is_empty() || self.has_below(key, client)
    }

    /// Returns the names of `address` that are visible to the client, or `None` if no reachable
    /// peer has registered the address.
    pub(super) fn names_of(&self, address: IpAddr, client: Client<'_>) -> Option<Vec<&DnsName>> {
        let entries = self.addresses.get(&address)?;
        if !entries.iter().any(|entry| self.is_live(entry)) {
            return None;
        }

        let mut names: Vec<_> = entries
            .iter()
            .filter(|entry| self.is_visible(entry, client))
            .map(|entry| &entry.name)
            .collect();
        names.sort_unstable();
        names.dedup();
        Some(names)
    }

    /// Returns the entries of reachable peers for a [`tree_key`].
    pub(super) fn named(&self, key: &str) -> impl Iterator<Item = &Entry> + use<'_> {
        self.live(self.entries_named(key))
    }

    /// Returns the entries of reachable peers for an address.
    pub(super) fn with_address(&self, address: IpAddr) -> impl Iterator<Item = &Entry> {
        self.live(self.addresses.get(&address).map_or(&[], Vec::as_slice))
    }

    /// Returns the addresses on `segment` of the container with this short ID.
    ///
    /// The ID is the key of the container's record. Such queries are rare, so they visit every peer
    /// instead of having an index.
    pub(super) fn addresses_of_container(&self, id: &str, segment: &SegmentId) -> Vec<IpAddr> {
        let mut addresses = Vec::new();
        for (owner, peer) in &self.peers {
            if peer.reachable
                && let Some(record) = peer.records.get(id.as_bytes())
            {
                let mut entries = entries(*owner, record);
                entries.retain(|entry| entry.segment.as_ref() == Some(segment));
                addresses.extend(entries.iter().map(|entry| entry.address));
            }
        }
        addresses
    }

    /// Returns whether an entry was registered on this host.
    pub(super) fn is_local(&self, entry: &Entry) -> bool {
        entry.owner == self.own
    }

    /// Returns whether the local containers have been registered since the daemon started.
    pub(super) fn is_complete(&self) -> bool {
        self.complete
    }

    /// Returns all entries, each with whether its owner is reachable.
    ///
    /// They are unsorted, so that the caller can sort them after releasing the lock.
    pub(super) fn entries(&self) -> Vec<(Arc<Entry>, bool)> {
        self.names
            .values()
            .flatten()
            .map(|entry| (Arc::clone(entry), self.is_live(entry)))
            .collect()
    }

    /// Returns the number of entries registered on this host.
    pub(super) fn local_count(&self) -> usize {
        self.counts.get(&self.own).copied().unwrap_or(0)
    }

    /// Returns the total number of entries, and the number owned by unreachable peers.
    pub(super) fn count(&self) -> (usize, usize) {
        let mut total = 0;
        let mut unreachable = 0;
        for (peer, count) in &self.counts {
            total += count;
            if !self.is_reachable(peer) {
                unreachable += count;
            }
        }
        (total, unreachable)
    }

    fn handle_record(&mut self, owner: PeerId, id: Bytes, mut value: Option<Bytes>) {
        if let Some(bytes) = &value
            && let Err(error) = Registration::decode(bytes)
        {
            trace!(%owner, %error, "treating an undecodable name record as absent");
            value = None;
        }
        self.store(owner, id, value);
    }

    /// Stores a record, or removes it if `new` is `None`. Returns whether anything changed.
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

    fn entries_named(&self, key: &str) -> &[Arc<Entry>] {
        self.names.get(key).map_or(&[], Vec::as_slice)
    }

    fn live<'a>(&'a self, entries: &'a [Arc<Entry>]) -> impl Iterator<Item = &'a Entry> {
        let entries = entries.iter().map(Arc::as_ref);
        entries.filter(|entry| self.is_live(entry))
    }

    fn is_reachable(&self, peer: &PeerId) -> bool {
        self.peers.get(peer).is_some_and(|peer| peer.reachable)
    }

    fn is_live(&self, entry: &Entry) -> bool {
        self.is_reachable(&entry.owner)
    }

    fn is_visible(&self, entry: &Entry, client: Client<'_>) -> bool {
        let allowed = match (&entry.segment, client) {
            (None, _) | (_, Client::Host) => true,
            (Some(segment), Client::Container(containers)) => containers
                .iter()
                .any(|container| container.segments.contains(segment)),
            (Some(segment), Client::Sandbox(sandbox)) => sandbox.is_on(segment),
        };
        allowed && self.is_live(entry)
    }

    /// Returns whether the client can see a name below `key` (RFC 8020). Not valid for the zone
    /// apex.
    fn has_below(&self, key: &str, client: Client<'_>) -> bool {
        // Most zones are flat, and this spares their lookups an allocation.
        if self.deep.is_empty() {
            return false;
        }

        // Keys have their labels reversed, so the descendants of a name are adjacent.
        let prefix = format!("{key}.");
        self.deep
            .range::<str, _>((Bound::Included(prefix.as_str()), Bound::Unbounded))
            .take_while(|descendant| descendant.starts_with(&prefix))
            .flat_map(|descendant| self.entries_named(descendant))
            .any(|entry| self.is_visible(entry, client))
    }

    fn is_deep(&self, name: &DnsName) -> bool {
        name.labels().count() > self.depth + 1
    }

    /// Adds the entries of an encoded registration to the indexes.
    fn insert(&mut self, owner: PeerId, value: &[u8]) {
        let entries = entries(owner, value);
        *self.counts.entry(owner).or_default() += entries.len();

        for entry in entries {
            let entry = Arc::new(entry);
            let key: Box<str> = tree_key(&entry.name).into();
            if self.is_deep(&entry.name) {
                self.deep.insert(key.clone());
            }

            self.names.entry(key).or_default().push(Arc::clone(&entry));
            self.addresses.entry(entry.address).or_default().push(entry);
        }
    }

    /// Reverses [`insert`](Self::insert).
    fn remove(&mut self, owner: PeerId, value: &[u8]) {
        let entries = entries(owner, value);
        let count = self.counts.entry(owner).or_default();
        debug_assert!(*count >= entries.len(), "entries are counted on insertion");
        *count -= entries.len();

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

/// Expands an encoded registration into one entry per name and address.
fn entries(owner: PeerId, value: &[u8]) -> Vec<Entry> {
    // Only records that decode successfully are stored.
    let registration = Registration::decode(value).unwrap_or_default();
    let container: Option<Arc<str>> = registration.container.map(Into::into);

    let mut entries = Vec::new();
    for binding in &registration.bindings {
        for name in &binding.names {
            for &address in &binding.addresses {
                entries.push(Entry {
                    owner,
                    name: name.clone(),
                    address,
                    segment: binding.segment.clone(),
                    container: container.clone(),
                });
            }
        }
    }
    entries
}

/// Removes only one matching entry, since another registration may have added an identical one.
fn remove_one(entries: &mut Vec<Arc<Entry>>, entry: &Entry) {
    if let Some(position) = entries.iter().position(|known| **known == *entry) {
        entries.swap_remove(position);
    }
}

/// Returns a name with its labels reversed, such as `local.weave.foo`.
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
