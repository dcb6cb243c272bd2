//! An index of the local and remote endpoints of one segment.
//!
//! The parties stay in their encoded form, which the mesh's replica shares, and each query decodes
//! those that it needs.

use std::collections::BTreeMap;
use std::net::IpAddr;

use weave_common::types::{Mac, PeerId, SegmentId};
use weave_mesh::{Index, Records};

use super::party::Party;
use super::record::decode;
use super::rule::{Name, Source};

/// The parties of one segment.
#[derive(Debug, Clone)]
pub(super) struct Parties {
    segment: SegmentId,
    /// The records of each host, including those on other segments.
    hosts: BTreeMap<PeerId, Records>,
    index: Index,
}

/// A party, and where it is.
#[derive(Debug)]
pub(super) struct Located<'a> {
    pub host: PeerId,
    /// The short ID of the endpoint.
    pub id: &'a [u8],
    pub party: Party,
}

/// A key by which parties are indexed.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum Query {
    Mac(Mac),
    /// One of [`Party::all_addresses`].
    Address(IpAddr),
    /// One of [`Party::names`].
    Name(Name),
    /// A source in the party's rules, with its name resolved.
    Allows(Source),
}

/// The difference between two versions of a host's records, on one segment.
#[derive(Debug)]
pub(super) struct Update<'a> {
    host: PeerId,
    records: &'a Records,
    /// The parties that are added (`true`) and removed, with the IDs of their records.
    pub changes: Vec<(Box<[u8]>, Party, bool)>,
}

impl Parties {
    pub(super) fn new(segment: SegmentId) -> Self {
        Self {
            segment,
            hosts: BTreeMap::new(),
            index: Index::default(),
        }
    }

    /// Returns the changes that would result from replacing the records of `host`.
    pub(super) fn compare<'a>(&self, host: PeerId, records: &'a Records) -> Update<'a> {
        let old = self.hosts.get(&host).cloned().unwrap_or_default();

        let mut changes = Vec::new();
        for change in records.changes_since(&old) {
            for (value, is_added) in change.values() {
                if let Some(party) = decode_on(&self.segment, value) {
                    changes.push((change.id.into(), party, is_added));
                }
            }
        }
        Update {
            host,
            records,
            changes,
        }
    }

    /// Applies the latest result of [`compare`](Self::compare).
    pub(super) fn apply(&mut self, update: &Update<'_>) {
        for (id, party, is_added) in &update.changes {
            for key in keys(party) {
                self.index.update(key, update.host, id, *is_added);
            }
        }

        if update.records.is_empty() {
            self.hosts.remove(&update.host);
        } else {
            self.hosts.insert(update.host, update.records.clone());
        }
    }

    /// Returns the parties that match `query`. Each is decoded only when the iterator reaches it.
    pub(super) fn find(&self, query: Query) -> impl Iterator<Item = Located<'_>> {
        let found = self.index.find(&query, &self.hosts).into_iter();
        let located = found.filter_map(|found| self.locate(found.owner, found.id, found.value));
        located.filter(move |located| query.matches(&located.party))
    }

    /// Returns all parties.
    pub(super) fn all(&self) -> impl Iterator<Item = Located<'_>> {
        self.hosts.iter().flat_map(move |(host, records)| {
            records
                .iter()
                .filter_map(move |(id, value)| self.locate(*host, id, value))
        })
    }

    fn locate<'a>(&self, host: PeerId, id: &'a [u8], value: &[u8]) -> Option<Located<'a>> {
        let party = decode_on(&self.segment, value)?;
        Some(Located { host, id, party })
    }
}

impl Query {
    fn matches(&self, party: &Party) -> bool {
        match self {
            Self::Mac(mac) => party.mac == *mac,
            Self::Address(address) => party.all_addresses().any(|own| own == *address),
            Self::Name(name) => party.names().any(|own| own == *name),
            Self::Allows(source) => party.sources().any(|own| own == *source),
        }
    }
}

/// Decodes a party, unless it is on another segment.
pub(super) fn decode_on(segment: &SegmentId, value: &[u8]) -> Option<Party> {
    // The segment is the first field.
    if decode::<&str>(value)? != segment.as_str() {
        return None;
    }
    decode(value)
}

fn keys(party: &Party) -> Vec<Query> {
    let mut keys = vec![Query::Mac(party.mac)];
    keys.extend(party.all_addresses().map(Query::Address));
    keys.extend(party.names().map(Query::Name));
    keys.extend(party.sources().map(Query::Allows));
    keys
}
