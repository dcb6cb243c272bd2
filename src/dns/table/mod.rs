//! The replicated name table.
//!
//! This sans-IO state machine takes local registrations and mesh events, queues records to publish,
//! and serves forward and reverse lookups.
//!
//! An unreachable peer may only be restarting its daemon, while its containers keep running. Its
//! entries therefore remain a fallback for a grace period: they resolve unless a reachable peer has
//! the same name, since a name without other replicas has nothing to lose. After that they are
//! kept, but do not resolve.

mod records;

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tracing::{debug, trace};

use self::records::Records;
pub(super) use self::records::{Entry, Record};
use super::acl::Client;
use super::record::Registration;
use crate::common::types::{DnsName, PeerId, SegmentId};
use crate::mesh::{Key, Kind, MeshEvent};

/// How long the entries of an unreachable peer remain a fallback. A restart takes about a second on
/// an idle host, and the rest is a margin for busy hosts and for the backoff of redialling.
const GRACE_PERIOD: Duration = Duration::from_secs(30);

/// Whether the entries of a peer resolve.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Presence {
    /// They do.
    Reachable,
    /// They are a fallback until this time.
    Missing(Instant),
    /// They do not.
    Gone,
}

/// The names registered by all peers.
#[derive(Debug)]
pub(super) struct Table {
    own: PeerId,
    /// Whether the completion marker has been published.
    complete: bool,
    /// Whether the mesh has delivered the records that it has cached.
    is_current: bool,
    peers: BTreeMap<PeerId, Presence>,
    /// No grace period ends before this time.
    next_expiry: Option<Instant>,
    records: Records,
    outbox: VecDeque<(Key, Option<Bytes>)>,
}

impl Table {
    /// Creates an empty table.
    pub(super) fn new(own: PeerId, domain: &DnsName) -> Self {
        Self {
            own,
            complete: false,
            is_current: false,
            peers: BTreeMap::from([(own, Presence::Reachable)]),
            next_expiry: None,
            records: Records::new(domain.labels().count()),
            outbox: VecDeque::new(),
        }
    }

    /// Applies changes to the local registrations, keyed by origin.
    pub(super) fn handle_registrations(&mut self, changes: BTreeMap<String, Option<Registration>>) {
        for (origin, registration) in changes {
            let key = Registration::key(&origin);
            if self.store(self.own, &key.id, registration.as_ref()) {
                let value = registration.map(|registration| registration.encode());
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
                self.handle_record(owner, &key.id, value.as_deref());
            }
            MeshEvent::Reachable { peer, .. } => {
                self.peers.insert(peer, Presence::Reachable);
            }
            MeshEvent::Unreachable { peer } => self.start_grace_period(peer, now),
            MeshEvent::Forgotten { peer } | MeshEvent::Excluded { peer } => {
                self.peers.remove(&peer);
                let records = self.records.remove_owner(peer);
                debug!(%peer, records, "dropping a peer's DNS names");
            }
            MeshEvent::Current => self.is_current = true,
            MeshEvent::Record { .. } | MeshEvent::Message { .. } => {}
        }
    }

    /// Ends the grace periods that have expired.
    pub(super) fn handle_timeout(&mut self, now: Instant) {
        self.next_expiry = None;
        for (id, presence) in &mut self.peers {
            let Presence::Missing(until) = *presence else {
                continue;
            };

            if until <= now {
                debug!(peer = %id, "the DNS names of an unreachable peer no longer resolve");
                *presence = Presence::Gone;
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
        for entry in self.resolving(self.records.named(key), |entry| is_visible(entry, client)) {
            addresses.push((entry.address, self.is_local(&entry)));
        }

        // Several registrations can give a name the same address.
        addresses.sort_unstable_by_key(|&(address, is_local)| (address, !is_local));
        addresses.dedup_by_key(|(address, _)| *address);

        !addresses.is_empty() || self.has_below(key, client)
    }

    /// Returns the names of `address` that are visible to the client, or `None` if the address
    /// resolves for no client.
    pub(super) fn names_of(&self, address: IpAddr, client: Client<'_>) -> Option<Vec<DnsName>> {
        let entries = self.records.with_address(address);
        if entries.iter().all(|entry| self.is_gone(&entry.owner)) {
            return None;
        }

        let visible = self.resolving(entries, |entry| is_visible(entry, client));
        let names = visible.iter().filter_map(|entry| entry.name.parse().ok());
        let mut names: Vec<_> = names.collect();
        names.sort_unstable();
        names.dedup();
        Some(names)
    }

    /// Returns the entries that resolve for a [`tree_key`] on exactly this segment.
    pub(super) fn named(&self, key: &str, segment: Option<&SegmentId>) -> Vec<Entry<'_>> {
        let segment = segment.map(SegmentId::as_str);
        self.resolving(self.records.named(key), |entry| entry.segment == segment)
    }

    /// Returns an entry that resolves for an address on `segment`.
    pub(super) fn with_address(&self, address: IpAddr, segment: &SegmentId) -> Option<Entry<'_>> {
        let entries = self.records.with_address(address);
        let entries = self.resolving(entries, |entry| entry.segment == Some(segment.as_str()));
        entries.first().copied()
    }

    /// Returns the addresses on `segment` of the container with this short ID.
    ///
    /// The ID is the key of the container's record. Such queries are rare, so they visit every peer
    /// instead of having an index.
    pub(super) fn addresses_of_container(&self, id: &str, segment: &SegmentId) -> Vec<IpAddr> {
        let mut addresses = Vec::new();
        for entry in self.records.with_id(id.as_bytes()) {
            if entry.segment == Some(segment.as_str()) && !self.is_gone(&entry.owner) {
                addresses.push(entry.address);
            }
        }
        addresses
    }

    /// Returns whether an entry was registered on this host.
    pub(super) fn is_local(&self, entry: &Entry<'_>) -> bool {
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

    /// Returns all records, each with whether its owner is reachable.
    ///
    /// The caller can decode and sort them after releasing the lock.
    pub(super) fn records(&self) -> Vec<(Record, bool)> {
        self.records
            .iter()
            .map(|record| (record.clone(), self.is_reachable(&record.owner)))
            .collect()
    }

    /// Returns the number of entries registered on this host.
    pub(super) fn local_count(&self) -> usize {
        let own = self.records.counts().find(|(peer, _)| *peer == self.own);
        own.map_or(0, |(_, count)| count)
    }

    /// Returns the total number of entries, and the number owned by unreachable peers.
    pub(super) fn count(&self) -> (usize, usize) {
        let mut total = 0;
        let mut unreachable = 0;
        for (peer, count) in self.records.counts() {
            total += count;
            if !self.is_reachable(&peer) {
                unreachable += count;
            }
        }
        (total, unreachable)
    }

    fn start_grace_period(&mut self, peer: PeerId, now: Instant) {
        let until = now + GRACE_PERIOD;
        self.peers.insert(peer, Presence::Missing(until));
        self.next_expiry.get_or_insert(until);
    }

    fn handle_record(&mut self, owner: PeerId, id: &[u8], value: Option<&[u8]>) {
        let registration = match value.map(Registration::decode) {
            Some(Ok(registration)) => Some(registration),
            Some(Err(error)) => {
                trace!(%owner, %error, "treating an undecodable name record as absent");
                None
            }
            None => None,
        };
        self.store(owner, id, registration.as_ref());
    }

    /// Stores a record, or removes it if `new` is `None`. Returns whether anything changed.
    fn store(&mut self, owner: PeerId, id: &[u8], new: Option<&Registration>) -> bool {
        match new {
            Some(new) => self.records.insert(owner, id, new),
            None => self.records.remove(owner, id),
        }
    }

    /// Keeps the relevant entries of reachable peers or, if there are none, the fallbacks.
    fn resolving<'a>(
        &self,
        mut entries: Vec<Entry<'a>>,
        is_relevant: impl Fn(&Entry<'a>) -> bool,
    ) -> Vec<Entry<'a>> {
        entries.retain(is_relevant);

        if entries.iter().any(|entry| self.is_reachable(&entry.owner)) {
            entries.retain(|entry| self.is_reachable(&entry.owner));
        } else {
            entries.retain(|entry| !self.is_gone(&entry.owner));
        }
        entries
    }

    fn is_reachable(&self, peer: &PeerId) -> bool {
        self.peers.get(peer) == Some(&Presence::Reachable)
    }

    fn is_gone(&self, peer: &PeerId) -> bool {
        matches!(self.peers.get(peer), None | Some(Presence::Gone))
    }

    /// Returns whether the client can see a name below `key` (RFC 8020). Not valid for the zone
    /// apex.
    fn has_below(&self, key: &str, client: Client<'_>) -> bool {
        self.records.has_below(key, |entry| {
            is_visible(entry, client) && !self.is_gone(&entry.owner)
        })
    }
}

fn is_visible(entry: &Entry<'_>, client: Client<'_>) -> bool {
    match (entry.segment, client) {
        (None, _) | (_, Client::Host) => true,
        (Some(segment), Client::Container(containers)) => containers
            .iter()
            .any(|container| container.segments.contains(segment)),
        (Some(segment), Client::Sandbox(sandbox)) => sandbox.is_on(segment),
    }
}

/// Returns a name with its labels reversed, such as `local.weave.foo`.
pub(super) fn tree_key(name: &str) -> String {
    let mut key = String::with_capacity(name.len());
    for label in name.rsplit('.') {
        if !key.is_empty() {
            key.push('.');
        }
        key.push_str(label);
    }
    key
}

#[cfg(test)]
mod tests;
