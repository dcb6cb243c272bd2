//! The replicated name table.
//!
//! This sans-IO state machine takes local registrations and mesh events, queues records to publish,
//! and serves forward and reverse lookups.
//!
//! An unreachable peer may only be restarting its daemon, while its containers keep running. Its
//! entries therefore remain a fallback for a grace period: they resolve unless a reachable peer has
//! the same name. After that they are kept, but do not resolve.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::net::IpAddr;
use std::ops::Bound;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tracing::{debug, trace};

use super::acl::Client;
use super::record::Registration;
use crate::common::types::{DnsName, PeerId, SegmentId};
use crate::mesh::{Key, Kind, MeshEvent};

/// How long the entries of an unreachable peer remain a fallback. A restart takes about a second on
/// an idle host, and the rest is a margin for busy hosts and for the backoff of redialling.
const GRACE_PERIOD: Duration = Duration::from_secs(30);

/// A name with one of its addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) owner: PeerId,
    pub(super) name: DnsName,
    pub(super) address: IpAddr,
    pub(super) segment: Option<SegmentId>,
    pub(super) container: Option<Arc<str>>,
}

/// Whether the entries of a peer resolve.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Presence {
    /// They do.
    Reachable,
    /// They are a fallback until this time.
    Missing(Instant),
    /// They do not.
    #[default]
    Gone,
}

#[derive(Debug, Default)]
struct Peer {
    presence: Presence,
    /// The registrations in encoded form, which takes a third of the memory.
    records: BTreeMap<Bytes, Bytes>,
}

/// The names registered by all peers.
#[derive(Debug)]
pub(super) struct Table {
    own: PeerId,
    /// Whether the completion marker has been published.
    complete: bool,
    /// Whether the mesh has delivered the records that it has cached.
    is_current: bool,
    peers: BTreeMap<PeerId, Peer>,
    /// No grace period ends before this time.
    next_expiry: Option<Instant>,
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
            presence: Presence::Reachable,
            records: BTreeMap::new(),
        };
        Self {
            own,
            complete: false,
            is_current: false,
            peers: BTreeMap::from([(own, own_peer)]),
            next_expiry: None,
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
    pub(super) fn handle_mesh_event(&mut self, event: MeshEvent, now: Instant) {
        match event {
            MeshEvent::Record { owner, key, value }
                if owner != self.own && key.kind == Kind::NAME =>
            {
                // After a restart, the cached records arrive before any peer is reachable.
                if !self.peers.contains_key(&owner) {
                    self.start_grace_period(owner, now);
                }
                self.handle_record(owner, key.id, value);
            }
            MeshEvent::Reachable { peer, .. } => {
                self.peers.entry(peer).or_default().presence = Presence::Reachable;
            }
            MeshEvent::Unreachable { peer } => self.start_grace_period(peer, now),
            MeshEvent::Forgotten { peer } | MeshEvent::Excluded { peer } => {
                let forgotten = self.peers.remove(&peer).unwrap_or_default();
                debug!(%peer, records = forgotten.records.len(), "dropping a peer's DNS names");
                for value in forgotten.records.values() {
                    self.remove(peer, value);
                }
            }
            MeshEvent::Current => self.is_current = true,
            MeshEvent::Record { .. } | MeshEvent::Message { .. } => {}
        }
    }

    /// Ends the grace periods that have expired.
    pub(super) fn handle_timeout(&mut self, now: Instant) {
        self.next_expiry = None;
        for (id, peer) in &mut self.peers {
            let Presence::Missing(until) = peer.presence else {
                continue;
            };

            if until <= now {
                debug!(peer = %id, "the DNS names of an unreachable peer no longer resolve");
                peer.presence = Presence::Gone;
            } else if self.next_expiry.is_none_or(|next| until < next) {
                self.next_expiry = Some(until);
            }
        }
    }

    /// Returns the deadline for [`handle_timeout`](Self::handle_timeout).
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.next_expiry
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
        for entry in self.resolving(self.entries_named(key), |entry| is_visible(entry, client)) {
            addresses.push((entry.address, self.is_local(entry)));
        }

        // Several registrations can give a name the same address.
        addresses.sort_unstable_by_key(|&(address, is_local)| (address, !is_local));
        addresses.dedup_by_key(|(address, _)| *address);

        !addresses.is_empty() || self.has_below(key, client)
    }

    /// Returns the names of `address` that are visible to the client, or `None` if the address
    /// resolves for no client.
    pub(super) fn names_of(&self, address: IpAddr, client: Client<'_>) -> Option<Vec<&DnsName>> {
        let entries = self.addresses.get(&address)?;
        self.resolving(entries, |_| true).next()?;

        let visible = self.resolving(entries, |entry| is_visible(entry, client));
        let mut names: Vec<_> = visible.map(|entry| &entry.name).collect();
        names.sort_unstable();
        names.dedup();
        Some(names)
    }

    /// Returns the entries that resolve for a [`tree_key`] on exactly this segment.
    pub(super) fn named(&self, key: &str, segment: Option<&SegmentId>) -> Vec<&Entry> {
        let is_on_segment = |entry: &Entry| entry.segment.as_ref() == segment;
        self.resolving(self.entries_named(key), is_on_segment)
            .collect()
    }

    /// Returns an entry that resolves for an address on `segment`.
    pub(super) fn with_address(&self, address: IpAddr, segment: &SegmentId) -> Option<&Entry> {
        let is_on_segment = |entry: &Entry| entry.segment.as_ref() == Some(segment);
        self.resolving(self.addresses.get(&address)?, is_on_segment)
            .next()
    }

    /// Returns the addresses on `segment` of the container with this short ID.
    ///
    /// The ID is the key of the container's record. Such queries are rare, so they visit every peer
    /// instead of having an index.
    pub(super) fn addresses_of_container(&self, id: &str, segment: &SegmentId) -> Vec<IpAddr> {
        let mut addresses = Vec::new();
        for (owner, peer) in &self.peers {
            if peer.presence != Presence::Gone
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

    /// Returns whether the names that other peers had before the daemon started have been loaded.
    pub(super) fn is_current(&self) -> bool {
        self.is_current
    }

    /// Returns all entries, each with whether its owner is reachable.
    ///
    /// They are unsorted, so that the caller can sort them after releasing the lock.
    pub(super) fn entries(&self) -> Vec<(Arc<Entry>, bool)> {
        self.names
            .values()
            .flatten()
            .map(|entry| (Arc::clone(entry), self.is_reachable(&entry.owner)))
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

    fn start_grace_period(&mut self, peer: PeerId, now: Instant) {
        let until = now + GRACE_PERIOD;
        self.peers.entry(peer).or_default().presence = Presence::Missing(until);
        self.next_expiry.get_or_insert(until);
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

    /// Returns the relevant entries of reachable peers or, if there are none, the fallbacks.
    fn resolving<'a>(
        &self,
        entries: &'a [Arc<Entry>],
        is_relevant: impl Fn(&Entry) -> bool + Copy,
    ) -> impl Iterator<Item = &'a Entry> {
        let entries = entries.iter().map(Arc::as_ref);
        let relevant = entries.filter(move |entry| is_relevant(entry));
        let has_reachable = relevant
            .clone()
            .any(|entry| self.is_reachable(&entry.owner));

        relevant.filter(move |entry| match self.presence(&entry.owner) {
            Presence::Reachable => true,
            Presence::Missing(_) => !has_reachable,
            Presence::Gone => false,
        })
    }

    fn presence(&self, peer: &PeerId) -> Presence {
        self.peers
            .get(peer)
            .map_or(Presence::Gone, |peer| peer.presence)
    }

    fn is_reachable(&self, peer: &PeerId) -> bool {
        self.presence(peer) == Presence::Reachable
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
            .any(|entry| is_visible(entry, client) && self.presence(&entry.owner) != Presence::Gone)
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

fn is_visible(entry: &Entry, client: Client<'_>) -> bool {
    match (&entry.segment, client) {
        (None, _) | (_, Client::Host) => true,
        (Some(segment), Client::Container(containers)) => containers
            .iter()
            .any(|container| container.segments.contains(segment)),
        (Some(segment), Client::Sandbox(sandbox)) => sandbox.is_on(segment),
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
