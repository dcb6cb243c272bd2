//! Unreachable peers that are believed to have lost their membership.
//!
//! An unreachable peer normally keeps its records, and with them its traffic, because its daemon
//! may only be restarting. A peer *lapses* if there is evidence that it could not return, such as a
//! password that is no longer accepted. It is then [shut out](super::standing) until it is reachable
//! again, which proves that some member has admitted it.
//!
//! Only a few hosts of a large mesh see the evidence, so they report it in a [`Kind::LAPSED`]
//! record.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use weave_common::types::PeerId;

use super::{Key, Kind, codec};

/// Format version of [`Kind::LAPSED`] records, whose value is a list of peers.
const FORMAT: u8 = 1;

/// Delay before a change is reported. If a host's password changes, all its peers lapse, and most
/// of them are reachable again within this time.
const REPORT_DELAY: Duration = Duration::from_secs(2);

/// How long a lapsed peer must stay reachable to be cleared. Outdated link records can make it look
/// reachable until its former neighbours have noticed that their sessions are dead.
const PROBATION: Duration = Duration::from_secs(25);

/// The evidence against a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Lapse {
    /// One of the two hosts refused the other's credentials.
    Refused,
    /// The peer has refused this host because it was removed, so this host's password is replaced.
    RemovedHere,
    /// This host no longer accepts a password with which the peer may have joined.
    PasswordRetired,
    /// This host no longer admits the swarm with whose certificate the peer joined.
    SwarmLeft,
    /// Another host has reported evidence of its own.
    Reported,
}

/// The lapsed peers, and the reports of other hosts.
#[derive(Debug, Default)]
pub(super) struct Lapsed {
    peers: BTreeMap<PeerId, Entry>,
    /// The peers that each other host reports.
    reports: BTreeMap<PeerId, BTreeSet<PeerId>>,
    /// The evidence against all peers of the previous instance, whose cache is loaded later.
    against_cached: Option<Lapse>,
    report_at: Option<Instant>,
}

#[derive(Debug)]
struct Entry {
    cause: Lapse,
    /// When the peer became reachable again. Its records are withheld while this is `None`.
    back_since: Option<Instant>,
}

impl Lapsed {
    /// Returns whether the records of `peer` are withheld.
    pub(super) fn contains(&self, peer: PeerId) -> bool {
        let entry = self.peers.get(&peer);
        entry.is_some_and(|entry| entry.back_since.is_none())
    }

    /// Returns the evidence against each peer that is lapsed or on probation.
    pub(super) fn causes(&self) -> BTreeMap<PeerId, Lapse> {
        let entries = self.peers.iter();
        entries.map(|(peer, entry)| (*peer, entry.cause)).collect()
    }

    /// Returns the evidence against a peer that is lapsed or on probation.
    pub(super) fn cause(&self, peer: PeerId) -> Option<Lapse> {
        Some(self.peers.get(&peer)?.cause)
    }

    /// Lets `peer` lapse.
    pub(super) fn insert(&mut self, peer: PeerId, cause: Lapse, now: Instant) {
        let back_since = None;
        self.peers.insert(peer, Entry { cause, back_since });
        self.schedule_report(now);
    }

    /// Starts the probation of a peer that is reachable. Returns whether it had lapsed.
    pub(super) fn handle_reachable(&mut self, peer: PeerId, now: Instant) -> bool {
        let Some(entry) = self.peers.get_mut(&peer) else {
            return false;
        };
        if entry.back_since.is_some() {
            return false;
        }

        entry.back_since = Some(now);
        self.schedule_report(now);
        true
    }

    /// Clears the peers whose probation has ended. Returns whether there were any.
    pub(super) fn end_probations(&mut self, now: Instant) -> bool {
        let before = self.peers.len();
        self.peers
            .retain(|_, entry| entry.back_since.is_none_or(|since| now < since + PROBATION));
        self.peers.len() < before
    }

    pub(super) fn forget(&mut self, peer: PeerId, now: Instant) {
        if self.peers.remove(&peer).is_some() {
            self.schedule_report(now);
        }
    }

    pub(super) fn set_against_cached(&mut self, cause: Lapse) {
        self.against_cached = Some(cause);
    }

    /// Forgets that this host was removed, which says nothing about the mesh of its new password.
    pub(super) fn handle_new_password(&mut self) {
        for entry in self.peers.values_mut() {
            if entry.cause == Lapse::RemovedHere {
                entry.cause = Lapse::Refused;
            }
        }
    }

    /// Returns the lapsed peers that have refused this host because it was removed.
    pub(super) fn removers(&self) -> impl Iterator<Item = PeerId> {
        let peers = self.peers.keys().copied();
        peers.filter(|peer| self.contains(*peer) && self.cause(*peer) == Some(Lapse::RemovedHere))
    }

    pub(super) fn against_cached(&self) -> Option<Lapse> {
        self.against_cached
    }

    /// Applies another host's [`Kind::LAPSED`] record, or its deletion.
    pub(super) fn handle_record(&mut self, owner: PeerId, value: Option<&[u8]>) {
        match value.and_then(decode) {
            Some(peers) => self.reports.insert(owner, peers),
            None => self.reports.remove(&owner),
        };
    }

    /// Returns the peers that a reachable host reports and that have not lapsed here yet, except
    /// for those that are reachable themselves.
    pub(super) fn reported(&self, is_reachable: impl Fn(PeerId) -> bool) -> Vec<PeerId> {
        let mut reported = Vec::new();
        for (reporter, peers) in &self.reports {
            if is_reachable(*reporter) {
                reported.extend(peers);
            }
        }
        reported.retain(|peer| !is_reachable(*peer) && !self.contains(*peer));
        reported
    }

    /// Returns this host's record, if it is due to be published.
    pub(super) fn poll_report(&mut self, now: Instant) -> Option<(Key, Option<Bytes>)> {
        self.report_at.take_if(|at| *at <= now)?;

        // Report only lapses that concern other hosts. This host's departure from a swarm does not
        // affect the remaining nodes. Another removed host must get its own refusal, which it would
        // ignore from a peer that has already lapsed.
        let mut peers = BTreeSet::new();
        for (peer, entry) in &self.peers {
            let concerns_others = !matches!(
                entry.cause,
                Lapse::SwarmLeft | Lapse::RemovedHere | Lapse::Reported
            );
            if concerns_others && entry.back_since.is_none() {
                peers.insert(*peer);
            }
        }

        let key = Key::new(Kind::LAPSED, Bytes::new());
        if peers.is_empty() {
            return Some((key, None));
        }
        Some((key, Some(encode(&peers))))
    }

    /// Returns the deadline for [`poll_report`](Self::poll_report).
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.report_at
    }

    fn schedule_report(&mut self, now: Instant) {
        self.report_at.get_or_insert(now + REPORT_DELAY);
    }
}

pub(super) fn encode(peers: &BTreeSet<PeerId>) -> Bytes {
    codec::encode(FORMAT, peers)
}

pub(super) fn decode(value: &[u8]) -> Option<BTreeSet<PeerId>> {
    codec::decode(FORMAT, value).ok()
}
