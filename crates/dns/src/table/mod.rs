//! The replicated name table.
//!
//! This sans-IO state machine takes the local records and mesh events, and serves forward and reverse
//! lookups.
//!
//! A name resolves to those of its containers with the best [`Availability`]. The entries of a failed
//! peer are kept, but do not resolve, and nor do those that have [lost their name](crate::claims).

mod lookups;
mod losers;
mod records;
mod swarm;

use std::net::IpAddr;
use std::time::Instant;

use weave_common::types::{DnsName, PeerId, SegmentId};
use weave_mesh::{Availability, Kind, MeshEvent, Presence, Records};

use self::lookups::Lookups;
use self::losers::Losers;
pub(super) use self::records::Entry;
use self::records::Names;
use super::acl::Client;
use super::claims::record::Defeat;

/// The names registered by all peers.
#[derive(Debug)]
pub(super) struct Table {
    own: PeerId,
    /// Whether the local containers have been registered since the daemon started.
    complete: bool,
    /// Whether the mesh has delivered the records that it has cached.
    is_current: bool,
    records: Names,
    losers: Losers,
    pub(super) lookups: Lookups,
}

impl Table {
    /// Creates an empty table.
    pub(super) fn new(own: PeerId, domain: &DnsName) -> Self {
        Self {
            own,
            complete: false,
            is_current: false,
            records: Names::new(domain.labels().count()),
            losers: Losers::default(),
            lookups: Lookups::default(),
        }
    }

    /// Replaces the records of this host.
    pub(super) fn set_local(&mut self, records: Records) {
        self.records.set(self.own, records, Presence::Reachable);
    }

    /// Replaces the claims that have lost.
    pub(super) fn set_defeats<'a>(&mut self, defeats: impl Iterator<Item = &'a Defeat>) {
        self.losers = Losers::new(defeats.map(|one| (tree_key(one.subject.name.as_str()), one)));
    }

    /// Returns the containers that have lost a name.
    pub(super) fn losers(&self) -> &Losers {
        &self.losers
    }

    /// Notes that the local containers have been registered.
    pub(super) fn handle_complete(&mut self) {
        self.complete = true;
    }

    /// Applies a mesh event.
    pub(super) fn handle_mesh_event(&mut self, event: MeshEvent) {
        match event {
            MeshEvent::Records {
                owner,
                kind: Kind::NAME,
                records,
                presence,
            } => self.records.set(owner, records, presence),
            MeshEvent::Current => self.is_current = true,
            _ => {}
        }
    }

    /// Fills `addresses` with the addresses of a [`tree_key`], each flagged if it is local.
    ///
    /// Returns whether the name, or a name below it, is visible to the client.
    pub(super) fn find(
        &self,
        key: &str,
        client: Client<'_>,
        addresses: &mut Vec<(IpAddr, bool)>,
    ) -> bool {
        addresses.clear();
        for entry in resolving(self.entitled(key), |entry| is_visible(entry, client)) {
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
        if entries.iter().all(has_failed) {
            return None;
        }

        let visible = owning(entries, |entry| is_visible(entry, client));
        let names = visible.iter().filter_map(|entry| entry.name.parse().ok());
        let mut names: Vec<_> = names.collect();
        names.sort_unstable();
        names.dedup();
        Some(names)
    }

    /// Returns the entries that resolve for a [`tree_key`] on exactly this segment.
    ///
    /// If a local entry `is_own_name` of its container, it hides the remote ones that are. Container
    /// names are unique only on each host, so those are not its replicas.
    pub(super) fn named(
        &self,
        key: &str,
        segment: Option<&SegmentId>,
        is_own_name: impl Fn(&Entry<'_>) -> bool,
    ) -> Vec<Entry<'_>> {
        let mut entries = self.entitled(key);
        entries.retain(|entry| entry.segment == segment.map(SegmentId::as_str));

        let is_taken = entries
            .iter()
            .any(|entry| self.is_local(entry) && is_own_name(entry));
        let entries = resolving(entries, |entry| {
            !is_taken || self.is_local(entry) || !is_own_name(entry)
        });

        if let Some(segment) = segment
            && entries.iter().any(|entry| entry.id != entries[0].id)
        {
            self.lookups.note(key, segment, Instant::now());
        }
        entries
    }

    /// Returns the entries that resolve for a [`tree_key`], among those that are relevant.
    pub(super) fn select(
        &self,
        key: &str,
        is_relevant: impl Fn(&Entry<'_>) -> bool,
    ) -> Vec<Entry<'_>> {
        resolving(self.entitled(key), is_relevant)
    }

    /// Returns an entry that resolves for an address on `segment`.
    pub(super) fn with_address(&self, address: IpAddr, segment: &SegmentId) -> Option<Entry<'_>> {
        let entries = self.records.with_address(address);
        let entries = owning(entries, |entry| entry.segment == Some(segment.as_str()));
        entries.first().copied()
    }

    /// Returns the addresses on `segment` of the container with this short ID.
    ///
    /// The ID is the key of the container's record. Such queries are rare, so they visit every peer
    /// instead of having an index.
    pub(super) fn addresses_of_container(&self, id: &str, segment: &SegmentId) -> Vec<IpAddr> {
        let mut addresses = Vec::new();
        for entry in self.records.with_id(id.as_bytes()) {
            if entry.segment == Some(segment.as_str()) && !has_failed(&entry) {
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

    /// Returns the records of each peer, with whether they are current.
    ///
    /// The caller can decode and sort them after releasing the lock.
    pub(super) fn records(&self) -> Vec<(PeerId, Records, bool)> {
        let mut all = Vec::new();
        for (id, owner) in self.records.owners() {
            all.push((id, owner.records.clone(), owner.presence.is_current()));
        }
        all
    }

    /// Returns the number of entries registered on this host.
    pub(super) fn local_count(&self) -> usize {
        let own = self.records.owners().find(|(id, _)| *id == self.own);
        own.map_or(0, |(_, owner)| owner.entries)
    }

    /// Returns the total number of entries, and how many of them are not current.
    pub(super) fn count(&self) -> (usize, usize) {
        let mut total = 0;
        let mut unreachable = 0;
        for (_, owner) in self.records.owners() {
            total += owner.entries;
            if !owner.presence.is_current() {
                unreachable += owner.entries;
            }
        }
        (total, unreachable)
    }

    /// Returns the entries for a [`tree_key`], without those that have lost it.
    fn entitled(&self, key: &str) -> Vec<Entry<'_>> {
        let mut entries = self.records.named(key);
        entries.retain(|one| !self.losers.contains(key, one.segment, one.owner, one.id));
        entries
    }

    /// Returns whether the client can see a name below `key` (RFC 8020). Not valid for the zone
    /// apex.
    fn has_below(&self, key: &str, client: Client<'_>) -> bool {
        let mut below = self.records.below(key);
        below.any(|entry| is_visible(&entry, client) && !has_failed(&entry))
    }
}

/// Keeps those of a name's relevant entries that clients should connect to.
fn resolving<'a>(
    mut entries: Vec<Entry<'a>>,
    is_relevant: impl Fn(&Entry<'a>) -> bool,
) -> Vec<Entry<'a>> {
    entries.retain(|entry| is_relevant(entry) && !has_failed(entry));
    Availability::retain_best(&mut entries, |entry| {
        Availability::new(entry.presence, entry.is_ready)
    });
    entries
}

/// Keeps those of an address's relevant entries that are current or, if there are none, the others.
fn owning<'a>(
    mut entries: Vec<Entry<'a>>,
    is_relevant: impl Fn(&Entry<'a>) -> bool,
) -> Vec<Entry<'a>> {
    entries.retain(|entry| is_relevant(entry) && !has_failed(entry));
    if entries.iter().any(|entry| entry.presence.is_current()) {
        entries.retain(|entry| entry.presence.is_current());
    }
    entries
}

fn has_failed(entry: &Entry<'_>) -> bool {
    entry.presence == Presence::Failed
}

fn is_visible(entry: &Entry<'_>, client: Client<'_>) -> bool {
    entry.segment.is_none_or(|segment| client.is_on(segment))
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
