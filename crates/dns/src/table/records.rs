//! An index of the name records of all peers.
//!
//! Every host holds a record for every container in the mesh. They stay in their encoded form, which
//! the mesh's replica shares, and a lookup decodes the few that it needs.

use std::collections::BTreeMap;
use std::net::IpAddr;

use weave_common::types::PeerId;
use weave_mesh::{Index, Presence, Records};

use super::tree_key;
use crate::owners::claim::project_of;
use crate::record::{RegistrationRef, Role};

/// How many levels below the domain the parents of a name are indexed. A name can have 126 parents,
/// and hashing each of them would take quadratic time.
const INDEXED_LEVELS: usize = 4;

/// A name with one of its addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Entry<'a> {
    pub(crate) owner: PeerId,
    pub(crate) presence: Presence,
    pub(crate) is_ready: bool,
    /// The ID of its record. For a container's own names, that is the container's short ID.
    pub(crate) id: &'a [u8],
    pub(crate) name: &'a str,
    pub(crate) address: IpAddr,
    pub(crate) segment: Option<&'a str>,
    pub(crate) container: Option<&'a str>,
    /// `PROJECT/SERVICE`, or the name of a swarm service outside any stack.
    pub(crate) service: Option<&'a str>,
    /// `None` if the host has not examined the container.
    pub(crate) role: Option<Role>,
}

impl<'a> Entry<'a> {
    /// Returns the service or, for a container without one, its name.
    pub(crate) fn holder(&self) -> &'a str {
        self.service.or(self.container).unwrap_or_default()
    }

    pub(crate) fn project(&self) -> Option<&'a str> {
        project_of(self.service)
    }
}

/// The records of all peers, indexed by name and by address.
#[derive(Debug)]
pub(super) struct Names {
    /// Number of labels in the domain.
    depth: usize,
    owners: BTreeMap<PeerId, Owner>,
    /// The records by [`Query`].
    index: Index,
}

/// The records of all peers at one moment.
#[derive(Debug)]
pub(crate) struct Snapshot(BTreeMap<PeerId, Owner>);

/// The records of one peer.
#[derive(Debug, Clone, Default)]
pub(super) struct Owner {
    pub(super) records: Records,
    pub(super) presence: Presence,
    /// Number of entries in them.
    pub(super) entries: usize,
}

#[derive(Debug, Clone, Copy, Hash)]
enum Query<'a> {
    All,
    /// The entries with this [`tree_key`].
    Name(&'a str),
    /// The entries with a name below this [`tree_key`], which is itself below the domain.
    Below(&'a str),
    Address(IpAddr),
}

impl Names {
    /// Creates an empty index for a domain with `depth` labels.
    pub(super) fn new(depth: usize) -> Self {
        Self {
            depth,
            owners: BTreeMap::new(),
            index: Index::default(),
        }
    }

    /// Replaces the records of a peer, and reports the entries of those that have been removed.
    pub(super) fn set(
        &mut self,
        id: PeerId,
        records: Records,
        presence: Presence,
        mut departed: impl FnMut(&Entry<'_>),
    ) {
        let old = self.owners.remove(&id).unwrap_or_default();

        let mut entries = old.entries;
        for change in records.changes_since(&old.records) {
            if let (Some(value), None) = (change.old, change.new) {
                let removed = select(id, presence, change.id, value, Query::All);
                removed.iter().for_each(&mut departed);
            }
            for (value, is_added) in change.values() {
                let count = self.update_index(id, change.id, value, is_added);
                if is_added {
                    entries += count;
                } else {
                    entries -= count;
                }
            }
        }

        if !records.is_empty() {
            self.owners.insert(
                id,
                Owner {
                    records,
                    presence,
                    entries,
                },
            );
        }
    }

    /// Returns the entries for a [`tree_key`].
    pub(super) fn named(&self, key: &str) -> Vec<Entry<'_>> {
        self.look_up(Query::Name(key)).collect()
    }

    /// Returns the entries below a [`tree_key`]. Not valid for the zone apex.
    pub(super) fn below<'a>(&'a self, key: &'a str) -> impl Iterator<Item = Entry<'a>> {
        self.look_up(Query::Below(key))
    }

    /// Returns the entries for an address.
    pub(super) fn with_address(&self, address: IpAddr) -> Vec<Entry<'_>> {
        self.look_up(Query::Address(address)).collect()
    }

    /// Returns the entries of the records with this ID. It visits every peer.
    pub(super) fn with_id<'a>(&'a self, id: &'a [u8]) -> Vec<Entry<'a>> {
        let mut entries = Vec::new();
        for (peer, owner) in self.owners() {
            if let Some(value) = owner.records.get(id) {
                entries.extend(select(peer, owner.presence, id, value, Query::All));
            }
        }
        entries
    }

    /// Returns all entries, which decodes every record.
    pub(super) fn all(&self) -> impl Iterator<Item = Entry<'_>> {
        entries_of(&self.owners)
    }

    pub(super) fn snapshot(&self) -> Snapshot {
        Snapshot(self.owners.clone())
    }

    /// Returns the peers that have records.
    pub(super) fn owners(&self) -> impl Iterator<Item = (PeerId, &Owner)> {
        self.owners.iter().map(|(id, owner)| (*id, owner))
    }

    fn look_up<'a>(&'a self, query: Query<'_>) -> impl Iterator<Item = Entry<'a>> {
        let mut indexed = query;
        if let Query::Below(key) = query
            && let Some((dot, _)) = key.match_indices('.').nth(self.depth + INDEXED_LEVELS - 1)
        {
            indexed = Query::Below(&key[..dot]);
        }

        let records = self.index.find(indexed, &self.owners).into_iter();
        records.flat_map(move |found| {
            select(
                found.owner,
                found.host.presence,
                found.id,
                found.value,
                query,
            )
        })
    }

    /// Adds or removes the keys of a record, and returns the number of its entries.
    fn update_index(&mut self, owner: PeerId, id: &[u8], value: &[u8], is_added: bool) -> usize {
        let mut entries = 0;
        for binding in RegistrationRef::decode(value).unwrap_or_default().bindings {
            entries += binding.names.len() * binding.addresses.len();
            for address in binding.addresses {
                self.index
                    .update(Query::Address(address), owner, id, is_added);
            }

            for name in binding.names {
                let key = tree_key(name);
                self.index.update(Query::Name(&key), owner, id, is_added);
                for (dot, _) in key.match_indices('.').skip(self.depth).take(INDEXED_LEVELS) {
                    self.index
                        .update(Query::Below(&key[..dot]), owner, id, is_added);
                }
            }
        }
        entries
    }
}

impl Snapshot {
    pub(crate) fn entries(&self) -> impl Iterator<Item = Entry<'_>> {
        entries_of(&self.0)
    }
}

fn entries_of(owners: &BTreeMap<PeerId, Owner>) -> impl Iterator<Item = Entry<'_>> {
    owners.iter().flat_map(|(peer, owner)| {
        let records = owner.records.iter();
        records.flat_map(|(id, value)| select(*peer, owner.presence, id, value, Query::All))
    })
}

impl AsRef<Records> for Owner {
    fn as_ref(&self) -> &Records {
        &self.records
    }
}

/// Returns the entries of a record that a query selects. An undecodable record has none.
fn select<'a>(
    owner: PeerId,
    presence: Presence,
    id: &'a [u8],
    value: &'a [u8],
    query: Query<'_>,
) -> Vec<Entry<'a>> {
    let registration = RegistrationRef::decode(value).unwrap_or_default();

    let mut entries = Vec::new();
    for mut binding in registration.bindings {
        match query {
            Query::All => {}
            Query::Name(key) => binding
                .names
                .retain(|name| name.rsplit('.').eq(key.split('.'))),
            Query::Below(key) => binding.names.retain(|name| {
                tree_key(name)
                    .strip_prefix(key)
                    .is_some_and(|rest| rest.starts_with('.'))
            }),
            Query::Address(wanted) => binding.addresses.retain(|address| *address == wanted),
        }

        for name in binding.names {
            entries.extend(binding.addresses.iter().map(|&address| Entry {
                owner,
                presence,
                is_ready: !registration.is_unready,
                id,
                name,
                address,
                segment: binding.segment,
                container: registration.container,
                service: registration.origin.and_then(|(service, _)| service),
                role: registration.origin.map(|(_, role)| role),
            }));
        }
    }
    entries
}
