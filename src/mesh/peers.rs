//! The directory of other peers: their metadata, and their reachability as reported to subscribers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use super::MeshEvent;
use super::action::Actions;
use super::dial::dialer::Dialer;
use super::dial::view::is_same_network;
use super::gossip::records::PeerInfo;
use super::session::membership::Proof;
use super::session::table::Sessions;
use crate::common::types::PeerId;

/// How long the tombstone of a forgotten peer is kept.
const FORGOTTEN_RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);

/// What is known about each other peer.
#[derive(Debug, Default)]
pub(super) struct Peers {
    infos: BTreeMap<PeerId, PeerInfo>,
    /// The peers that were reported as reachable, with the reported address.
    reachable: BTreeMap<PeerId, Option<IpAddr>>,
    /// The peers whose reachability or address must be evaluated again.
    dirty: BTreeSet<PeerId>,
    unreachable_since: BTreeMap<PeerId, Instant>,
    forgotten_at: BTreeMap<PeerId, Instant>,
    /// The peers that were reported as excluded, and have not been reachable since.
    excluded: BTreeSet<PeerId>,
}

impl Peers {
    pub(super) fn info(&self, peer: PeerId) -> Option<&PeerInfo> {
        self.infos.get(&peer)
    }

    /// Returns the peers that have published their metadata.
    pub(super) fn ids(&self) -> impl Iterator<Item = PeerId> {
        self.infos.keys().copied()
    }

    /// Returns the membership proof that `peer` has published.
    pub(super) fn proof(&self, peer: PeerId) -> Option<&Proof> {
        self.info(peer)?.proof.as_ref()
    }

    /// Returns the reachable peers with their underlay addresses.
    pub(super) fn reachable(&self) -> &BTreeMap<PeerId, Option<IpAddr>> {
        &self.reachable
    }

    /// Sets or removes a peer's metadata.
    pub(super) fn set_info(&mut self, peer: PeerId, info: Option<PeerInfo>) {
        match info {
            Some(info) => self.infos.insert(peer, info),
            None => self.infos.remove(&peer),
        };
        self.mark_dirty(peer);
    }

    /// Drops the proof of a peer that no longer publishes one.
    pub(super) fn withdraw_proof(&mut self, peer: PeerId) {
        if let Some(info) = self.infos.get_mut(&peer) {
            info.proof = None;
        }
    }

    /// Notes that the reachability or the address of `peer` may have changed.
    pub(super) fn mark_dirty(&mut self, peer: PeerId) {
        self.dirty.insert(peer);
    }

    /// Returns the peers that were marked as dirty since the last call.
    pub(super) fn take_dirty(&mut self) -> BTreeSet<PeerId> {
        std::mem::take(&mut self.dirty)
    }

    /// Reports `peer` as reachable at `address`. Returns false if that was already reported.
    pub(super) fn set_reachable(
        &mut self,
        peer: PeerId,
        address: Option<IpAddr>,
        actions: &mut Actions,
    ) -> bool {
        self.unreachable_since.remove(&peer);
        self.excluded.remove(&peer);
        let has_changed = self.reachable.insert(peer, address) != Some(address);
        if has_changed {
            tracing::debug!(%peer, ?address, "peer is reachable");
            actions.event(MeshEvent::Reachable { peer, address });
        }
        has_changed
    }

    /// Reports `peer` as unreachable. Returns false if it was not reported as reachable.
    pub(super) fn set_unreachable(&mut self, peer: PeerId, actions: &mut Actions) -> bool {
        let has_changed = self.reachable.remove(&peer).is_some();
        if has_changed {
            tracing::debug!(%peer, "peer is unreachable");
            actions.event(MeshEvent::Unreachable { peer });
        }
        has_changed
    }

    /// Starts the time after which an unreachable peer has [`expired`](Self::expired), unless it
    /// is already running.
    pub(super) fn start_expiry(&mut self, peer: PeerId, now: Instant) {
        self.unreachable_since.entry(peer).or_insert(now);
    }

    pub(super) fn cancel_expiry(&mut self, peer: PeerId) {
        self.unreachable_since.remove(&peer);
    }

    /// Returns the peers that have been unreachable for at least `retention`.
    pub(super) fn expired(&self, retention: Duration, now: Instant) -> Vec<PeerId> {
        self.unreachable_since
            .iter()
            .filter(|(_, since)| now.duration_since(**since) >= retention)
            .map(|(peer, _)| *peer)
            .collect()
    }

    /// Removes a peer and reports it as forgotten.
    pub(super) fn forget(&mut self, peer: PeerId, actions: &mut Actions, now: Instant) {
        self.set_info(peer, None);
        self.cancel_expiry(peer);
        self.excluded.remove(&peer);
        self.forgotten_at.insert(peer, now);
        self.set_unreachable(peer, actions);
        tracing::debug!(%peer, "peer was forgotten");
        actions.event(MeshEvent::Forgotten { peer });
    }

    /// Reports a peer as excluded.
    pub(super) fn exclude(&mut self, peer: PeerId, actions: &mut Actions) {
        self.mark_dirty(peer);
        self.set_unreachable(peer, actions);
        self.excluded.insert(peer);
        tracing::debug!(%peer, "peer was excluded");
        actions.event(MeshEvent::Excluded { peer });
    }

    /// Returns the peers that were reported as excluded, and have not been reachable since.
    pub(super) fn excluded(&self) -> impl Iterator<Item = PeerId> {
        self.excluded.iter().copied()
    }

    /// Returns the forgotten peers whose tombstones are no longer needed, once.
    pub(super) fn take_old_tombstones(&mut self, now: Instant) -> Vec<PeerId> {
        self.forgotten_at
            .extract_if(.., |_, at| now.duration_since(*at) >= FORGOTTEN_RETENTION)
            .map(|(peer, _)| peer)
            .collect()
    }

    /// Returns the underlay address of a peer. In order of preference, this is:
    ///
    /// 1. its advertised data path address;
    /// 2. the remote address of the active session;
    /// 3. the previously reported address, if the peer still advertises it;
    /// 4. an advertised address in one of this host's subnets, given its addresses `own`;
    /// 5. the previously reported address, if the dialer still knows it (typically a NAT address);
    /// 6. the first advertised address.
    pub(super) fn address_of(
        &self,
        peer: PeerId,
        own: &[SocketAddr],
        sessions: &Sessions,
        dialer: &Dialer,
    ) -> Option<IpAddr> {
        let info = self.infos.get(&peer);
        if let Some(data_path) = info.and_then(|info| info.data_path) {
            return Some(data_path);
        }
        if let Some(link) = sessions.link_to(peer) {
            return Some(link.session().remote.ip());
        }

        // Without a session the address is a guess, so avoid changing it needlessly.
        let advertised = &info?.addresses;
        let previous = self.reachable.get(&peer).copied().flatten();
        let is_previous = |address: &SocketAddr| Some(address.ip()) == previous;
        if advertised.iter().any(is_previous) {
            return previous;
        }

        for address in advertised {
            if own
                .iter()
                .any(|own| is_same_network(own.ip(), address.ip()))
            {
                return Some(address.ip());
            }
        }

        if dialer.addresses(peer).iter().any(is_previous) {
            return previous;
        }
        advertised.first().map(SocketAddr::ip)
    }
}
