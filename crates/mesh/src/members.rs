//! Peer authorisation. A single table decides on sessions, records and messages.
//!
//! In a swarm without a password, only the swarm's nodes may participate. A peer proves its node
//! with a certificate, both in the handshake and in its [`PeerInfo`] record. One node can have
//! several peers, for example after its key was replaced. They are admitted and excluded together,
//! because a node could generate additional keys before its removal.
//!
//! A removed node keeps a valid certificate, and only the managers know about its removal. They
//! publish it as a record, and every host remembers it until all certificates of that node must
//! have expired.
//!
//! With a password or a generated key, the [`Roster`] decides.

use std::collections::{BTreeMap, BTreeSet};
use std::str;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use rustls_pki_types::UnixTime;
use weave_common::types::PeerId;

use crate::gossip::message::Delta;
use crate::gossip::records::PeerInfo;
use crate::gossip::replica::Replica;
use crate::password::roster::Roster;
use crate::session::Session;
use crate::session::membership::{Member, Membership, Proof};
use crate::session::refusal::Refusal;
use crate::{Key, Kind, codec};

/// How long to keep the records of a peer that was known before this host joined a swarm. The peer
/// may be about to join too, and its containers stay connected in the meantime.
const JOIN_GRACE_PERIOD: Duration = Duration::from_secs(600);

/// How long a node must be missing from the node list to count as removed. A new node's peer may
/// connect before the node is listed.
const REMOVAL_DELAY: Duration = Duration::from_secs(2);

/// Default lifetime of a node certificate (swarmkit, `ca.DefaultNodeCertExpiration`).
const DEFAULT_CERT_LIFETIME: Duration = Duration::from_secs(90 * 24 * 3600);

/// Format version of [`Kind::REMOVED`] records, whose value is the expiry time of the removal.
const FORMAT: u8 = 1;

/// The decision on a delta.
#[derive(Debug)]
pub(super) enum Authorisation {
    /// Pass the delta on to the replica.
    Accept,
    /// Drop the delta.
    Ignore,
    /// Drop the delta and reject its owner.
    Reject {
        refusal: Refusal,
        /// Whether the owner still publishes a proof.
        has_proof: bool,
    },
}

/// The authorisation table, and the state with which managers detect removed nodes.
#[derive(Debug, Default)]
pub(super) struct Members {
    pub(super) roster: Roster,
    membership: Membership,
    /// Whether only swarm nodes are admitted. Otherwise, the roster decides.
    is_restricted: bool,
    /// The verified node of each peer.
    nodes: BTreeMap<PeerId, Member>,
    /// Nodes that have presented a certificate since the last node list arrived.
    seen: BTreeSet<String>,
    /// The last node list, plus the nodes in `missing`.
    listed: BTreeSet<String>,
    /// Known nodes that are absent from the list, and since when.
    missing: BTreeMap<String, Instant>,
    /// The longest certificate lifetime seen so far.
    longest_lifetime: Duration,
    /// A simultaneous reading of the wall clock and the monotonic clock.
    clock: Option<(UnixTime, Instant)>,
    /// Whether the table has changes that have not been applied yet.
    has_changed: bool,
    /// Peers known from before this host joined its swarm, each with its deadline for joining too.
    pending_join: BTreeMap<PeerId, Instant>,
}

impl Members {
    /// Returns whether only swarm nodes are admitted.
    pub(super) fn is_restricted(&self) -> bool {
        self.is_restricted
    }

    /// Returns whether `peer` is within its grace period for proving membership.
    pub(super) fn is_pending_join(&self, peer: PeerId) -> bool {
        self.pending_join.contains_key(&peer)
    }

    /// Returns whether `peer` is authorised.
    pub(super) fn admits(&self, peer: PeerId) -> bool {
        if !self.is_restricted {
            return self.roster.admits(peer);
        }
        let node = self.nodes.get(&peer);
        node.is_some_and(|node| self.membership.admit(node).is_ok())
    }

    /// Returns whether `refusal` shows that `peer` has left this host's swarm, as opposed to not
    /// having joined it yet.
    pub(super) fn has_left(&self, peer: PeerId, refusal: &Refusal) -> bool {
        *refusal == Refusal::OutsideSwarmThere && self.nodes.contains_key(&peer)
    }

    /// Returns the membership proof that this peer publishes.
    pub(super) fn proof(&self) -> Option<&Proof> {
        self.membership.proof()
    }

    /// Removes the association between `peer` and its node.
    pub(super) fn forget(&mut self, peer: PeerId) {
        self.nodes.remove(&peer);
    }

    /// Replaces this host's membership.
    pub(super) fn set_membership(&mut self, membership: Membership, is_restricted: bool) {
        // The recorded nodes are valid only within one swarm.
        if membership.removed.swarm != self.membership.removed.swarm {
            self.nodes.clear();
            self.seen.clear();
            self.listed.clear();
            self.missing.clear();
        }

        self.membership = membership;
        self.is_restricted = is_restricted;
        self.has_changed = true;
    }

    /// Sets the wall-clock time for certificate validation.
    pub(super) fn set_time(&mut self, time: UnixTime, now: Instant) {
        self.clock = Some((time, now));
    }

    /// Removes the known nodes that have been missing from a manager's node list for a while.
    pub(super) fn handle_swarm_nodes(&mut self, nodes: BTreeSet<String>, now: Instant) {
        let until = self.removal_expiry(now);
        for node in self.compare(nodes, now) {
            self.remove(node, until, now);
        }
    }

    /// Applies a node removal record, provided that its owner is an authorised manager.
    pub(super) fn apply_removal(&mut self, owner: PeerId, id: &[u8], value: &[u8], now: Instant) {
        let is_manager = self.nodes.get(&owner).is_some_and(|node| node.is_manager);
        if !is_manager || !self.admits(owner) {
            return;
        }

        if let Ok(node) = str::from_utf8(id)
            && let Ok(until) = codec::decode::<u64>(FORMAT, value)
        {
            self.remove(node.to_owned(), until, now);
        }
    }

    /// Returns the membership if the table has changed since the last call. The caller must then
    /// publish the [`removal_records`](Self::removal_records) and reauthorise all peers.
    pub(super) fn take_change(&mut self) -> Option<Membership> {
        if !std::mem::take(&mut self.has_changed) {
            return None;
        }
        if !self.is_restricted {
            self.pending_join.clear();
        }
        Some(self.membership.clone())
    }

    /// Returns this peer's record for each removed node. Only a manager publishes values.
    pub(super) fn removal_records(&self) -> Vec<(Key, Option<Bytes>)> {
        let mut records = Vec::new();
        for (node, until) in &self.membership.removed.until {
            // A deletion withdraws the record that a demoted manager has published.
            let value = if self.is_manager() {
                Some(codec::encode(FORMAT, until))
            } else {
                None
            };
            records.push((removal_key(node), value));
        }
        records
    }

    /// Drops expired removals, and returns the keys of the records to delete.
    pub(super) fn expire_removal_records(&mut self, now: Instant) -> Vec<Key> {
        let nodes = self.expire_removals(now);
        nodes.iter().map(|node| removal_key(node)).collect()
    }

    /// Returns the peers whose node has been verified.
    pub(super) fn verified(&self) -> impl Iterator<Item = PeerId> {
        self.nodes.keys().copied()
    }

    /// Authorises a peer by its known node, falling back to the proof that it published.
    pub(super) fn reauthorise(
        &mut self,
        peer: PeerId,
        published: Option<&Proof>,
        now: Instant,
    ) -> Result<(), Refusal> {
        match self.nodes.get(&peer) {
            Some(member) => self.membership.admit(member)?,
            None => self.authorise(peer, published, now)?,
        }
        self.pending_join.remove(&peer);
        Ok(())
    }

    /// Authorises the peer of a new session.
    pub(super) fn authorise_session(&mut self, session: &Session) -> Result<(), Refusal> {
        if !self.is_restricted {
            // `member` is present if this host left its swarm during the handshake.
            if session.member.is_some() {
                return Err(Refusal::OutsideSwarmHere);
            }
            return self.roster.authorise_session(session);
        }

        // `member` is missing if this host joined its swarm during the handshake.
        let member = session.member.clone().ok_or(Refusal::OutsideSwarmThere)?;
        self.register(session.peer, member)?;
        self.pending_join.remove(&session.peer);
        Ok(())
    }

    /// Decides whether the owner of a delta is authorised.
    ///
    /// `known` is the proof that the owner published before. `may_be_outdated` is true if the delta
    /// was relayed although the owner is a neighbour.
    ///
    /// A delta with an invalid signature never changes the table. It is passed on to the replica,
    /// which rejects it.
    pub(super) fn authorise_delta(
        &mut self,
        delta: &Delta,
        known: Option<&Proof>,
        may_be_outdated: bool,
        replica: &Replica,
        now: Instant,
    ) -> Authorisation {
        // The marker of a forgotten peer is created by other peers, and has no records.
        let owner = delta.owner;
        if delta.position().is_forgotten() {
            return Authorisation::Accept;
        }
        if !self.is_restricted {
            return if self.roster.admits_delta(delta) {
                Authorisation::Accept
            } else {
                Authorisation::Ignore
            };
        }

        // Only the owner's metadata can change its standing, because that holds the proof.
        let Some(entry) = delta
            .entries
            .iter()
            .rfind(|entry| entry.key == PeerInfo::key())
        else {
            return if self.admits(owner) {
                Authorisation::Accept
            } else {
                Authorisation::Ignore
            };
        };
        let info = entry.value.as_deref().and_then(PeerInfo::decode);
        let proof = info.and_then(|info| info.proof);

        // Verifying a proof is slow, so skip one that is unchanged. An old or forged delta must not
        // count against its owner, and the replica will drop it.
        let is_verified = proof.is_some() && proof.as_ref() == known && self.admits(owner);
        if is_verified || !replica.is_update(delta) {
            return Authorisation::Accept;
        }

        // A relayed record without a proof may predate the peer's join. Trust its live session.
        if proof.is_none() && may_be_outdated {
            return Authorisation::Ignore;
        }

        match self.authorise(owner, proof.as_ref(), now) {
            Ok(()) => {
                self.pending_join.remove(&owner);
                Authorisation::Accept
            }
            Err(refusal) => Authorisation::Reject {
                refusal,
                has_proof: proof.is_some(),
            },
        }
    }

    /// Revokes a peer's authorisation. One that may be about to join the swarm is granted
    /// [`JOIN_GRACE_PERIOD`].
    pub(super) fn reject(&mut self, peer: PeerId, refusal: &Refusal, now: Instant) {
        self.forget(peer);

        if refusal.is_resolved_by_joining() {
            self.pending_join
                .entry(peer)
                .or_insert(now + JOIN_GRACE_PERIOD);
        } else {
            self.pending_join.remove(&peer);
        }
    }

    /// Returns the peers that did not join the swarm in time and must be excluded, once.
    pub(super) fn take_overdue(&mut self, now: Instant) -> Vec<PeerId> {
        let overdue = self.pending_join.extract_if(.., |_, until| *until <= now);
        overdue.map(|(peer, _)| peer).collect()
    }

    fn is_manager(&self) -> bool {
        self.membership.own().is_some_and(|own| own.is_manager)
    }

    /// Returns the wall-clock time at `now`, extrapolated from the last reading.
    fn time(&self, now: Instant) -> UnixTime {
        let time = self.clock.map_or(Duration::ZERO, |(time, at)| {
            Duration::from_secs(time.as_secs()) + now.saturating_duration_since(at)
        });
        UnixTime::since_unix_epoch(time)
    }

    /// Associates a peer with its node, unless the node is not admitted.
    fn register(&mut self, peer: PeerId, member: Member) -> Result<(), Refusal> {
        self.longest_lifetime = self.longest_lifetime.max(member.lifetime);
        if self.is_manager() {
            self.seen.insert(member.node.clone());
        }

        self.membership.admit(&member)?;
        self.nodes.insert(peer, member);
        Ok(())
    }

    /// Authorises a peer by verifying its proof.
    fn authorise(
        &mut self,
        peer: PeerId,
        proof: Option<&Proof>,
        now: Instant,
    ) -> Result<(), Refusal> {
        let member = self.membership.identify(peer, proof, self.time(now))?;
        self.register(peer, member)
    }

    /// Compares all known nodes with the swarm's node list, and returns those that were removed.
    fn compare(&mut self, nodes: BTreeSet<String>, now: Instant) -> Vec<String> {
        // A list without this host's own node is not a list of its swarm.
        let Some(own) = self.membership.own() else {
            return Vec::new();
        };
        if !own.is_manager || !nodes.contains(&own.node) {
            return Vec::new();
        }

        // A host gets a new node ID whenever it joins a swarm. If the previous list lacks the
        // current ID, it belongs to an earlier membership.
        if !self.listed.contains(&own.node) {
            self.listed.clear();
        }

        let mut missing = self.find_missing(&nodes, now);
        let gone = missing
            .extract_if(.., |_, since| now.duration_since(*since) >= REMOVAL_DELAY)
            .map(|(node, _)| node)
            .collect();

        // Nodes that have not been missing for long enough count as listed, so that the next
        // comparison checks them again.
        self.seen.clear();
        self.listed = nodes;
        self.listed.extend(missing.keys().cloned());
        self.missing = missing;
        gone
    }

    /// Returns the known nodes that are neither in `nodes` nor removed yet, and since when.
    fn find_missing(&self, nodes: &BTreeSet<String>, now: Instant) -> BTreeMap<String, Instant> {
        let verified = self.nodes.values().map(|member| &member.node);
        let known = self.listed.iter().chain(&self.seen).chain(verified);

        let mut missing = BTreeMap::new();
        for node in known {
            if !nodes.contains(node) && !self.membership.removed.until.contains_key(node) {
                let since = self.missing.get(node).copied().unwrap_or(now);
                missing.insert(node.clone(), since);
            }
        }
        missing
    }

    /// Excludes a node until the given Unix time, in seconds.
    fn remove(&mut self, node: String, until: u64, now: Instant) {
        let is_expired = until <= self.time(now).as_secs();
        if !is_expired && !self.membership.removed.until.contains_key(&node) {
            let removed = Arc::make_mut(&mut self.membership.removed);
            removed.until.insert(node, until);
            self.has_changed = true;
        }
    }

    /// Returns the Unix time by which all certificates of a node removed now will have expired.
    fn removal_expiry(&self, now: Instant) -> u64 {
        let own = self
            .membership
            .own()
            .map_or(Duration::ZERO, |own| own.lifetime);
        let lifetime = self.longest_lifetime.max(own).max(DEFAULT_CERT_LIFETIME);
        self.time(now).as_secs().saturating_add(lifetime.as_secs())
    }

    /// Drops and returns the removed nodes whose certificates have expired.
    fn expire_removals(&mut self, now: Instant) -> Vec<String> {
        let time = self.time(now).as_secs();

        // The list is shared with the credentials, so avoid copying it when nothing has expired.
        if self
            .membership
            .removed
            .until
            .values()
            .all(|until| *until > time)
        {
            return Vec::new();
        }

        self.has_changed = true;
        let removed = Arc::make_mut(&mut self.membership.removed);
        let expired = removed.until.extract_if(.., |_, until| *until <= time);
        expired.map(|(node, _)| node).collect()
    }
}

/// Returns the key of the record that publishes the removal of `node`.
fn removal_key(node: &str) -> Key {
    Key::new(Kind::REMOVED, node.as_bytes().to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::session::membership::tests::{at, member, node};

    const DAY: Duration = Duration::from_secs(24 * 3600);

    /// Returns a manager's table, with the clock set to a time when its certificate is valid.
    fn manager(now: Instant) -> Members {
        let mut members = Members {
            clock: Some((at(), now)),
            ..Members::default()
        };
        members.set_membership(member(node("one-manager"), 1, &[]), true);
        members
    }

    fn names(nodes: &[&str]) -> BTreeSet<String> {
        nodes.iter().map(|node| (*node).to_owned()).collect()
    }

    #[test]
    fn a_handshake_does_not_outlast_the_membership_that_it_verified() {
        let address = "192.0.2.1:6783".parse().unwrap();
        let session = Session {
            peer: PeerId::from_bytes([2; 16]),
            nickname: String::new(),
            member: member(node("one-worker"), 2, &[]).own().cloned(),
            password: None,
            rotation: None,
            instance: 1,
            remote: address,
            local: address,
            listen_port: 6783,
        };
        let mut members = manager(Instant::now());
        assert_eq!(members.authorise_session(&session), Ok(()));

        members.set_membership(Membership::default(), false);
        let after_leaving = members.authorise_session(&session);

        members.set_membership(member(node("two-worker"), 1, &[]), true);
        let after_moving = members.authorise_session(&session);

        assert_eq!(
            [after_leaving, after_moving],
            [Err(Refusal::OutsideSwarmHere), Err(Refusal::AnotherSwarm)]
        );
    }

    #[test]
    fn an_unlisted_node_is_removed_even_without_a_certificate() {
        let start = Instant::now();
        let mut members = manager(start);
        let all = || names(&["manager-node", "worker-node"]);
        assert!(members.compare(all(), start).is_empty());
        let left = || names(&["manager-node"]);
        assert!(members.compare(left(), start).is_empty());
        let later = start + REMOVAL_DELAY;
        assert_eq!(members.compare(left(), later), ["worker-node"]);
        // A list from another swarm is ignored.
        let mut members = manager(start);
        assert!(members.compare(names(&["x"]), start).is_empty());
        assert!(members.compare(left(), start).is_empty());
        assert!(members.compare(left(), later).is_empty());
    }

    #[test]
    fn a_certificate_is_remembered_until_the_next_list() {
        let start = Instant::now();
        let mut members = manager(start);
        let (worker, peer) = (
            member(node("one-worker"), 2, &[]),
            PeerId::from_bytes([2; 16]),
        );
        members.authorise(peer, worker.proof(), start).unwrap();
        assert!(members.admits(peer));
        // The peer no longer presents a certificate.
        members.nodes.remove(&peer);
        let left = || names(&["manager-node"]);
        assert!(members.compare(left(), start).is_empty());
        let later = start + REMOVAL_DELAY;
        assert_eq!(members.compare(left(), later), ["worker-node"]);
    }

    #[test]
    fn removals_are_kept_until_the_certificates_expire() {
        let start = Instant::now();
        let mut members = manager(start);
        members.membership = Membership::default();
        let until = members.removal_expiry(start);
        for number in 0..5000 {
            members.remove(format!("node-{number}"), until, start);
        }
        assert_eq!(members.membership.removed.until.len(), 5000);
        assert!(
            members
                .expire_removals(start + DEFAULT_CERT_LIFETIME - DAY)
                .is_empty()
        );
        assert_eq!(
            members.expire_removals(start + DEFAULT_CERT_LIFETIME).len(),
            5000
        );
        assert!(members.membership.removed.until.is_empty());
        members.remove("late".to_owned(), until, start + DEFAULT_CERT_LIFETIME);
        assert!(members.membership.removed.until.is_empty());
    }
}
