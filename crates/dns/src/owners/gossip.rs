//! Spreads the claims, as a sans-IO state machine.
//!
//! A host publishes its own claims. It publishes that of another host only while no live host does,
//! as when the owner is down. The mesh therefore carries each claim about once, and yet a host that
//! joins or returns learns it from whoever remembers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::Bytes;
use weave_common::types::PeerId;
use weave_mesh::{Index, Kind, MeshEvent, Presence, Records};

use super::claim::{Claim, Key};
use super::record::{Candidate, Record};
use super::register::Register;

/// How long a host leaves the repetition of a claim to each reachable host with a lower ID.
const TURN: Duration = Duration::from_millis(250);

/// The most claims of other hosts that one host repeats. The next in turn repeats the rest.
const MAX_REPEATED: usize = 2048;

/// The records of the other hosts, and which claims this one publishes.
#[derive(Debug)]
pub(super) struct Gossip {
    me: PeerId,
    hosts: BTreeMap<PeerId, Host>,
    /// The records by their name and segment.
    index: Index,
    /// The candidates of the other hosts, by the ID of their record.
    candidates: BTreeMap<(PeerId, Vec<u8>), Candidate>,
    reachable: BTreeSet<PeerId>,
    own: BTreeMap<Key, ([u8; 8], Bytes)>,
    repeated: BTreeMap<Key, ([u8; 8], Bytes)>,
    /// Since when no live host has published each of these claims.
    unpublished: BTreeMap<Key, Instant>,
    /// The keys around which records have changed.
    outdated: BTreeSet<Key>,
}

#[derive(Debug, Default)]
struct Host {
    records: Records,
    has_failed: bool,
}

impl AsRef<Records> for Host {
    fn as_ref(&self) -> &Records {
        &self.records
    }
}

impl Gossip {
    pub(super) fn new(me: PeerId) -> Self {
        Self {
            me,
            hosts: BTreeMap::new(),
            index: Index::default(),
            candidates: BTreeMap::new(),
            reachable: BTreeSet::new(),
            own: BTreeMap::new(),
            repeated: BTreeMap::new(),
            unpublished: BTreeMap::new(),
            outdated: BTreeSet::new(),
        }
    }

    pub(super) fn handle_mesh_event(
        &mut self,
        event: &MeshEvent,
        register: &mut Register,
        now: Instant,
    ) {
        match event {
            MeshEvent::Records {
                owner,
                kind: Kind::CLAIM,
                records,
                presence,
            } => {
                let host = Host {
                    records: records.clone(),
                    has_failed: *presence == Presence::Failed,
                };
                self.set_host(*owner, host, register, now);
            }
            MeshEvent::Reachable { peer, .. } => {
                // The owners' own records arrive with the first session.
                if self.reachable.is_empty() {
                    self.unpublished.values_mut().for_each(|since| *since = now);
                }
                self.reachable.insert(*peer);
            }
            MeshEvent::Unreachable { peer }
            | MeshEvent::Forgotten { peer }
            | MeshEvent::Excluded { peer } => {
                self.reachable.remove(peer);
            }
            _ => {}
        }
    }

    fn set_host(&mut self, peer: PeerId, host: Host, register: &mut Register, now: Instant) {
        let old = self.hosts.remove(&peer).unwrap_or_default();
        for change in host.records.changes_since(&old.records) {
            let id = (peer, change.id.to_vec());
            self.candidates.remove(&id);

            for (value, is_added) in change.values() {
                let Some(record) = Record::decode(value, peer) else {
                    continue;
                };
                self.index
                    .update(place(record.key()), peer, change.id, is_added);
                self.outdated.insert(record.key().clone());

                match record {
                    Record::Claim(claim) if is_added => {
                        let is_firsthand = claim.host == peer;
                        register.merge(claim, is_firsthand, now);
                    }
                    Record::Candidate(candidate) if is_added => {
                        self.candidates.insert(id.clone(), candidate);
                    }
                    _ => {}
                }
            }
        }

        if host.has_failed != old.has_failed {
            let values = host.records.iter().map(|(_, value)| value);
            let records = values.filter_map(|value| Record::decode(value, peer));
            self.outdated
                .extend(records.map(|record| record.key().clone()));
        }
        if !host.records.is_empty() {
            self.hosts.insert(peer, host);
        }
    }

    /// Publishes the claim with this key without waiting for a turn, because it was made here.
    pub(super) fn announce(&mut self, key: &Key) {
        self.repeated.insert(key.clone(), Default::default());
    }

    /// Follows the claims that have `changed`. Returns whether the [`records`](Self::records) have.
    pub(super) fn update(
        &mut self,
        changed: BTreeSet<Key>,
        register: &Register,
        now: Instant,
    ) -> bool {
        let mut keys = changed;
        for key in std::mem::take(&mut self.outdated) {
            keys.extend(register.around(&key).map(|claim| claim.key.clone()));
        }

        if self.poll_timeout().is_some_and(|at| at <= now) {
            let delay = self.delay();
            let due = self.unpublished.iter();
            let due = due.filter(|(_, since)| **since + delay <= now);
            for (key, _) in due.take(MAX_REPEATED - self.repeated.len()) {
                self.repeated.insert(key.clone(), Default::default());
                keys.insert(key.clone());
            }
        }

        let mut has_changed = false;
        for key in keys {
            has_changed |= self.review(&key, register.get(&key), now);
        }
        has_changed
    }

    /// Decides whether to publish the claim with this key. Returns whether its record has changed.
    fn review(&mut self, key: &Key, claim: Option<&Claim>, now: Instant) -> bool {
        let since = self.unpublished.remove(key).unwrap_or(now);
        let repeated = self.repeated.remove(key);
        let was_repeated = repeated.is_some();
        let before = self.own.remove(key).or(repeated);
        let Some(claim) = claim else {
            return before.is_some();
        };

        let publisher = self.publisher(claim);
        let has_priority = |peer: PeerId| peer == claim.host || peer < self.me;
        let records = if claim.host == self.me {
            &mut self.own
        } else if was_repeated && !publisher.is_some_and(has_priority) {
            &mut self.repeated
        } else {
            if publisher.is_none() {
                self.unpublished.insert(key.clone(), since);
            }
            return before.is_some();
        };

        let record = Record::Claim(claim.clone()).encode(self.me);
        let has_changed = before.as_ref() != Some(&record);
        records.insert(key.clone(), record);
        has_changed
    }

    /// Returns a live host that publishes `claim` such that it outranks all its published rivals. That
    /// is its owner if possible, and otherwise the one with the lowest ID.
    fn publisher(&self, claim: &Claim) -> Option<PeerId> {
        let mut same = Vec::new();
        let mut rivals = Vec::new();
        for found in self.index.find(place(&claim.key), &self.hosts) {
            let Some(Record::Claim(other)) = Record::decode(found.value, found.owner) else {
                continue;
            };
            if other.is_same_as(claim) && !found.host.has_failed {
                same.push((found.owner, other));
            } else if !other.is_same_as(claim) && other.competes_with(claim) {
                rivals.push(other);
            }
        }

        same.retain(|(_, copy)| rivals.iter().all(|rival| rival.rank() < copy.rank()));
        let publishers = same.into_iter().map(|(peer, _)| peer);
        publishers.min_by_key(|peer| (*peer != claim.host, *peer))
    }

    /// Returns when it is this host's turn to repeat a claim.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        if self.reachable.is_empty() || self.repeated.len() >= MAX_REPEATED {
            return None;
        }
        Some(*self.unpublished.values().min()? + self.delay())
    }

    fn delay(&self) -> Duration {
        let ahead = self.reachable.range(..self.me).count();
        TURN * u32::try_from(ahead + 1).unwrap_or(u32::MAX)
    }

    /// Returns this host's records. An empty one is added, so that other hosts can tell a host
    /// without claims from one whose daemon has not published them yet.
    pub(super) fn records(&self, candidates: &[Candidate]) -> Records {
        let candidates = candidates.iter().cloned().map(Record::Candidate);
        let candidates = Vec::from_iter(candidates.map(|record| record.encode(self.me)));

        let all = self.own.values().chain(self.repeated.values());
        let all = all.chain(&candidates);
        let all = all.map(|(id, value)| (&id[..], &value[..]));
        all.chain([(&[][..], &[][..])]).collect()
    }

    /// Returns the candidates of the other hosts that are reachable.
    pub(super) fn candidates(&self) -> impl Iterator<Item = (PeerId, &Candidate)> {
        let all = self.candidates.iter().map(|((peer, _), one)| (*peer, one));
        all.filter(|(peer, _)| self.reachable.contains(peer))
    }

    pub(super) fn is_reachable(&self, peer: PeerId) -> bool {
        peer == self.me || self.reachable.contains(&peer)
    }

    /// Returns whether the mesh has any records of a host.
    pub(super) fn knows(&self, peer: PeerId) -> bool {
        peer == self.me || self.hosts.contains_key(&peer)
    }
}

/// Returns the part of a key that all its rivals share.
fn place(key: &Key) -> impl std::hash::Hash + use<'_> {
    (&key.name, &key.segment)
}
