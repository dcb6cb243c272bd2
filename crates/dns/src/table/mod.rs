//! The replicated name table.
//!
//! This sans-IO state machine takes the local records and mesh events, and serves forward and reverse
//! lookups.
//!
//! A name resolves to those of its containers with the best [`Availability`]. The entries of a failed
//! peer are kept, but do not resolve, and nor do those that the [owner of the name](crate::owners)
//! does not admit.

mod departures;
mod lookups;
mod records;
mod swarm;

use std::net::IpAddr;
use std::time::Instant;

use weave_common::lookup::is_short_id;
use weave_common::types::{DnsName, PeerId, SegmentId};
use weave_mesh::{Availability, Kind, MeshEvent, Presence, Records};

use self::departures::Departures;
use self::lookups::Lookups;
use self::records::Names;
pub(super) use self::records::{Entry, Snapshot};
use super::acl::Client;
use super::owners::Target;
use super::owners::claim::{Claim, project_of, project_of_name};
use super::owners::register::Register;
use super::record::Role;

/// The names registered by all peers.
#[derive(Debug)]
pub(super) struct Table {
    own: PeerId,
    /// Whether the local containers have been registered since the daemon started.
    complete: bool,
    /// Whether the mesh has delivered the records that it has cached.
    is_current: bool,
    records: Names,
    departures: Departures,
    pub(super) register: Register,
    /// The lookups that have led to several containers, by tree key.
    pub(super) shared_lookups: Lookups,
    /// The lookups of the names that have an owner, or for which a local container stands by.
    pub(super) claimed_lookups: Lookups,
}

impl Table {
    /// Creates an empty table.
    pub(super) fn new(own: PeerId, domain: &DnsName) -> Self {
        Self {
            own,
            complete: false,
            is_current: false,
            records: Names::new(domain.labels().count()),
            departures: Departures::default(),
            register: Register::default(),
            shared_lookups: Lookups::default(),
            claimed_lookups: Lookups::default(),
        }
    }

    /// Replaces the records of this host.
    pub(super) fn set_local(&mut self, records: Records) {
        self.set_records(self.own, records, Presence::Reachable);
    }

    fn set_records(&mut self, owner: PeerId, records: Records, presence: Presence) {
        let now = Instant::now();
        let departed = |entry: &Entry<'_>| self.departures.note(entry, now);
        self.records.set(owner, records, presence, departed);
    }

    /// Returns the ID of this host.
    pub(super) fn own(&self) -> PeerId {
        self.own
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
            } => self.set_records(owner, records, presence),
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
        (client, project): (Client<'_>, Option<&str>),
        addresses: &mut Vec<(IpAddr, bool)>,
    ) -> bool {
        let mut entries = self.entitled(key);
        entries.retain(|entry| is_visible(entry, client));
        self.prefer_project(&mut entries, key, client.segments(), project);

        addresses.clear();
        for entry in resolving(entries, |_| true) {
            if let Some(segment) = entry.segment
                && self.register.at(entry.name, entry.segment).next().is_some()
            {
                self.claimed_lookups
                    .note(entry.name, segment, Instant::now());
            }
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

    /// Returns the entries for a [`tree_key`] on exactly this segment that a client of `project` may
    /// get, and whether the name belongs to that project there.
    pub(super) fn on_segment(
        &self,
        key: &str,
        segment: Option<&SegmentId>,
        project: Option<&str>,
    ) -> (Vec<Entry<'_>>, bool) {
        let mut entries = self.entitled(key);
        entries.retain(|entry| entry.segment == segment.map(SegmentId::as_str));
        let is_own = self.prefer_project(&mut entries, key, segment, project);
        (entries, is_own)
    }

    /// Drops the entries of other projects if `project` has the name, even if only for data that is
    /// not being served, or for a service that is restarting. Returns whether it does.
    fn prefer_project<'a>(
        &self,
        entries: &mut Vec<Entry<'_>>,
        key: &str,
        segments: impl IntoIterator<Item = &'a SegmentId>,
        project: Option<&str>,
    ) -> bool {
        let Some(own) = project else {
            return false;
        };

        let is_kept = |segment: &SegmentId| {
            let name = tree_key(key);
            let mut claims = self.register.at(&name, Some(segment.as_str()));
            claims.any(|claim| !claim.is_free() && project_of(Some(&claim.holder)) == project)
                || self.departures.has(&name, segment, own, Instant::now())
        };
        let is_own = entries.iter().any(|entry| entry.project() == project)
            || segments.into_iter().any(is_kept);
        if is_own {
            entries.retain(|entry| entry.project().is_none() || entry.project() == project);
        }
        is_own
    }

    /// Keeps those of the entries [on a segment](Self::on_segment) that resolve.
    ///
    /// If a local entry `is_own_name` of its container, it hides the remote ones that are. Container
    /// names are unique only on each host, so those are not its replicas.
    pub(super) fn named<'a>(
        &self,
        key: &str,
        entries: Vec<Entry<'a>>,
        is_own_name: impl Fn(&Entry<'_>) -> bool,
    ) -> Vec<Entry<'a>> {
        let is_taken = entries
            .iter()
            .any(|entry| self.is_local(entry) && is_own_name(entry));
        let entries = resolving(entries, |entry| {
            !is_taken || self.is_local(entry) || !is_own_name(entry)
        });

        if let Some(segment) = entries.first().and_then(|first| first.segment)
            && entries.iter().any(|entry| entry.id != entries[0].id)
        {
            self.shared_lookups.note(key, segment, Instant::now());
        }
        entries
    }

    /// Returns the entries that a name may lead to on exactly this segment, ready or not.
    pub(super) fn live(&self, name: &DnsName, segment: Option<&SegmentId>) -> Vec<Entry<'_>> {
        let (mut entries, _) = self.on_segment(&tree_key(name.as_str()), segment, None);
        entries.retain(|entry| !has_failed(entry));
        entries
    }

    /// Returns the entries of all running containers but the one-off jobs. This decodes every record.
    pub(super) fn containers(&self) -> impl Iterator<Item = Entry<'_>> {
        self.records.all().filter(|entry| {
            entry.role.is_some_and(|role| role != Role::Bystander)
                && str::from_utf8(entry.id).is_ok_and(is_short_id)
                && !has_failed(entry)
        })
    }

    /// Returns those of a service that clients should connect to. Only a target that names a host can have
    /// a standby among them.
    pub(super) fn serving(
        &self,
        target: &Target,
        is_relevant: impl Fn(&Entry<'_>) -> bool,
    ) -> Vec<Entry<'_>> {
        let entries = self.containers().filter(|one| one.holder() == target.name);
        resolving(entries.collect(), |entry| {
            let is_standby = entry.role == Some(Role::Standby);
            is_relevant(entry) && target.host.map_or(!is_standby, |host| entry.owner == host)
        })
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

    /// Returns a copy of the records of all peers, to be read after releasing the lock.
    pub(super) fn snapshot(&self) -> Snapshot {
        self.records.snapshot()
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

    /// Returns the entries for a [`tree_key`] that its owner admits.
    fn entitled(&self, key: &str) -> Vec<Entry<'_>> {
        let mut entries = self.records.named(key);
        entries.retain(|entry| self.admits(entry));
        entries
    }

    /// Returns `false` if the name belongs to another, and the entry's host has not heard of that.
    pub(super) fn admits(&self, entry: &Entry<'_>) -> bool {
        let project = project_of_name(entry.name, entry.service);
        let concerns = |claim: &Claim| match (entry.role, &claim.key.project) {
            _ if claim.is_free() => false,
            (Some(Role::Task), _) if !claim.is_given() => false,
            // Compose begins the name of a container with that of its project.
            (None, Some(owner)) => entry.container.is_some_and(|container| {
                let rest = container.strip_prefix(owner.as_str());
                rest.is_some_and(|rest| rest.starts_with(['-', '_']))
                    || container == claim.container
            }),
            _ => claim.key.is_open_to(project),
        };

        let claims = self.register.at(entry.name, entry.segment);
        let mut claims = claims.filter(|claim| concerns(claim)).peekable();
        claims.peek().is_none()
            || claims.any(|claim| {
                claim.admits(entry.owner, entry.holder())
                    || claim.addresses.contains(&entry.address)
            })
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
