//! Decides which peers are reachable, and delivers each set of records with its presence.

use std::time::Instant;

use bytes::Bytes;
use tracing::debug;
use weave_common::types::PeerId;

use super::MeshState;
use crate::gossip::records::LinkInfo;
use crate::gossip::replica::Visible;
use crate::peers::PathCondition;
use crate::standing::Standing;
use crate::{Key, Kind, MeshEvent, Presence};

impl MeshState {
    /// Returns the events that bring a new subscriber up to date.
    pub(crate) fn initial_events(&self) -> Vec<MeshEvent> {
        let mut events = Vec::new();
        for (owner, _) in self.replica.positions() {
            events.extend(self.record_events(owner));
        }
        for peer in self.peers.excluded() {
            if self.standing(peer) != Standing::Member {
                events.push(MeshEvent::Excluded { peer });
            }
        }
        for (&peer, &address) in self.peers.reachable() {
            events.push(MeshEvent::Reachable { peer, address });
        }
        events
    }

    /// Sets the condition of the path to a peer, which changes the presence of its replicas.
    pub fn handle_path(&mut self, peer: PeerId, path: PathCondition) {
        let was_blocked = self.peers.is_blocked(peer);
        if self.peers.set_path(peer, path) {
            self.deliver_replicas(peer);
        }
        if self.peers.is_blocked(peer) != was_blocked {
            self.persist();
        }
    }

    /// Announces that this daemon is about to stop. The other peers then suspect its replicas, and it
    /// suspects theirs. The announcement ends with the daemon.
    pub fn announce_stop(&mut self, now: Instant) {
        self.publish_own(stopping_key(), Some(Bytes::new()), now);
        for peer in Vec::from_iter(self.peers.reachable().keys().copied()) {
            self.deliver_replicas(peer);
        }
    }

    /// Returns whether the traffic between this peer and another is about to stop.
    fn is_draining(&self, peer: PeerId) -> bool {
        let key = stopping_key();
        let mut ends = [peer, self.config.id].into_iter();
        ends.any(|end| self.replica.get(end, &key).is_some())
    }

    pub(super) fn deliver_replicas(&mut self, peer: PeerId) {
        for event in self.record_events(peer) {
            if matches!(&event, MeshEvent::Records { kind, .. } if kind.describes_replicas()) {
                self.actions.event(event);
            }
        }
    }

    /// Emits events for peers whose reachability or address changed.
    pub(super) fn report_reachability(&mut self, now: Instant) {
        let mut dirty = self.peers.take_dirty();
        dirty.extend(self.router.take_changed());
        dirty.remove(&self.config.id);

        // Nearer peers come first, because they vouch for the instances of their neighbours.
        let mut dirty = Vec::from_iter(dirty);
        let topology = self.router.topology();
        dirty.sort_by_cached_key(|peer| topology.route(*peer).map(|route| route.hops));

        for peer in dirty {
            // Which peers the dialer wants depends on which are reachable.
            if self.update_reachability(peer, now) {
                self.dialer.schedule_scan(now);
            }
        }
    }

    /// Reports the peers that have been unreachable for too long as failed.
    pub(super) fn report_failures(&mut self, now: Instant) {
        let failed = self.peers.take_failed(now);
        for peer in &failed {
            self.deliver_records(*peer);
        }
        if !failed.is_empty() {
            self.persist();
        }
    }

    /// Reports `peer` as unreachable. Returns false if it was not reported as reachable.
    pub(super) fn report_unreachable(&mut self, peer: PeerId, now: Instant) -> bool {
        let has_changed = self.peers.set_unreachable(peer, &mut self.actions, now);
        if has_changed {
            self.deliver_records(peer);
        }
        has_changed
    }

    /// Returns the event for a peer's records of one kind, unless the subscribers must not see them.
    pub(super) fn record_event(
        &self,
        owner: PeerId,
        kind: Kind,
        visible: Visible,
    ) -> Option<MeshEvent> {
        // A lapsed peer keeps its IP ranges until they are taken over, because it may return.
        let is_withheld = kind != Kind::RING && self.lapsed.contains(owner);
        let is_private = kind != Kind::PEER && kind.is_internal();
        if is_withheld || is_private || owner == self.config.id {
            return None;
        }

        // The status must not report a fault of replicas that still serve.
        let mut presence = self.peers.presence(owner, kind, visible.is_stale);
        let steers_clients = kind.describes_replicas() && kind != Kind::PLACEMENT;
        if presence == Presence::Reachable && steers_clients && self.is_draining(owner) {
            presence = Presence::Suspected;
        }

        Some(MeshEvent::Records {
            owner,
            kind,
            records: visible.records,
            presence,
        })
    }

    fn record_events(&self, owner: PeerId) -> Vec<MeshEvent> {
        let records = self.replica.records_of(owner).into_iter();
        records
            .filter_map(|(kind, visible)| self.record_event(owner, kind, visible))
            .collect()
    }

    /// Delivers all records of a peer again, because their presence has changed.
    fn deliver_records(&mut self, owner: PeerId) {
        for event in self.record_events(owner) {
            self.actions.event(event);
        }
    }

    /// Reports `peer` as reachable or unreachable. Returns whether that differs from the last
    /// report.
    fn update_reachability(&mut self, peer: PeerId, now: Instant) -> bool {
        if self.router.topology().reaches(peer) && self.members.admits(peer) {
            if self.knows_running_instance(peer) {
                return self.report_reachable(peer, now);
            }
            // The peer's new records, or the link that confirms them, are on their way.
            self.peers.mark_dirty(peer);
        }

        if self.replica.contains(peer) {
            self.peers.start_expiry(peer, now);
        }
        let has_changed = self.report_unreachable(peer, now);
        if has_changed && self.peers.has_failed(peer) {
            self.schedule_persist(now);
        }

        // A peer without records is on no list, so its tunnel keys could not be revoked later.
        if has_changed && !self.replica.contains(peer) {
            self.actions.event(MeshEvent::Excluded { peer });
        }

        // A peer on probation may only have looked reachable.
        if let Some(cause) = self.lapsed.cause(peer) {
            self.lapse(peer, cause, now);
        }
        has_changed
    }

    /// Reports `peer` as reachable. Returns false if that was already reported with its address.
    fn report_reachable(&mut self, peer: PeerId, now: Instant) -> bool {
        self.end_lapse(peer, now);

        if self.peers.has_failed(peer) {
            debug!(%peer, "a failed peer has returned");
            let mut stale = self.replica.records_of(peer);
            stale.retain(|_, visible| visible.is_stale);
            self.peers.end_failure(peer, stale.into_keys());
            self.schedule_persist(now);
        }

        let was_reachable = self.peers.is_reachable(peer);
        let address = self.address_of(peer);
        let has_changed = self.peers.set_reachable(peer, address, &mut self.actions);
        if !was_reachable {
            self.deliver_records(peer);
        }
        has_changed
    }

    /// Returns whether the replica's epoch of `peer` belongs to the daemon that is connected.
    ///
    /// A session or a link can make a restarted peer reachable before its first delta arrives. The
    /// records of its previous daemon are not stale yet then, and would count as current.
    fn knows_running_instance(&self, peer: PeerId) -> bool {
        let Some(info) = self.peers.info(peer) else {
            return true;
        };
        if let Some(link) = self.sessions.link_to(peer) {
            return link.session().instance == info.instance;
        }
        if self.peers.is_reachable(peer) {
            return true;
        }

        // A link in an unknown format counts, as it does in the topology.
        let key = LinkInfo::key(peer);
        let confirms =
            |value| LinkInfo::decode(value).is_none_or(|link| link.instance == info.instance);
        let mut witnesses = self.router.topology().links(peer).into_iter();
        witnesses.any(|witness| {
            self.peers.is_reachable(witness)
                && self.replica.get(witness, &key).is_some_and(confirms)
        })
    }
}

fn stopping_key() -> Key {
    Key::new(Kind::STOPPING, Bytes::new())
}
