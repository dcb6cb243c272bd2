//! The directory of other peers: their metadata, and whether each is reachable, missing or failed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use weave_common::types::PeerId;

use super::action::Actions;
use super::dial::KnownPeer;
use super::gossip::records::PeerInfo;
use super::session::membership::Proof;
use super::{Kind, MeshEvent, Presence};

/// How long a host may be unreachable before it counts as failed. A restart of its daemon takes
/// about a second, and the rest is a margin for busy hosts and for the backoff of redialling.
pub const FAILURE_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a peer must have been blocked to fail as soon as it is unreachable. No restart of its
/// daemon explains that, but it takes a while to find a path to a new or restarted peer.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(15);

/// How long the tombstone of a forgotten peer is kept.
const FORGOTTEN_RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);

/// Whether container traffic reaches a peer from this host, as the transports report it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PathCondition {
    /// Nothing suggests otherwise.
    Works,
    /// The peer misses its heartbeats. Its replicas are [suspected](Presence::Suspected).
    Suspected,
    /// Every transport has failed. The peer's replicas are [blocked](Presence::Blocked), also after
    /// a restart of this daemon. After 15 seconds, it [fails](Presence::Failed) as soon as it
    /// becomes unreachable.
    Blocked {
        /// When the last transport failed.
        since: Instant,
    },
}

/// The advertised details and the reachability of the other peers.
#[derive(Debug, Default)]
pub(super) struct Peers {
    infos: BTreeMap<PeerId, PeerInfo>,
    /// The peers that were reported as reachable, with the reported address.
    reachable: BTreeMap<PeerId, Option<IpAddr>>,
    /// The peers whose reachability or address must be evaluated again.
    dirty: BTreeSet<PeerId>,
    unreachable_since: BTreeMap<PeerId, Instant>,
    /// No unreachable peer fails before this time.
    next_failure: Option<Instant>,
    failed: BTreeSet<PeerId>,
    /// The stale records of peers that had failed when they returned.
    failed_records: BTreeSet<(PeerId, Kind)>,
    /// The paths that do not work.
    paths: BTreeMap<PeerId, PathCondition>,
    forgotten_at: BTreeMap<PeerId, Instant>,
    /// The peers that were reported as excluded, and have not been reachable since.
    excluded: BTreeSet<PeerId>,
}

impl Peers {
    /// Starts with the peers that had failed or were blocked when the previous instance stopped.
    pub(super) fn new(known: &[KnownPeer], now: Instant) -> Self {
        let failed = known.iter().filter(|peer| peer.has_failed);
        let blocked = known.iter().filter(|peer| peer.is_blocked);
        Self {
            failed: failed.map(|peer| peer.id).collect(),
            paths: blocked
                .map(|peer| (peer.id, PathCondition::Blocked { since: now }))
                .collect(),
            ..Self::default()
        }
    }

    /// Returns the presence of a peer's records of one kind.
    pub(super) fn presence(&self, peer: PeerId, kind: Kind, is_stale: bool) -> Presence {
        let is_doubted = self.paths.contains_key(&peer);
        if self.has_failed(peer) || (is_stale && self.failed_records.contains(&(peer, kind))) {
            Presence::Failed
        } else if kind.describes_replicas() && is_doubted {
            if !self.is_reachable(peer) || is_stale {
                Presence::Overdue
            } else if self.is_blocked(peer) {
                Presence::Blocked
            } else {
                Presence::Suspected
            }
        } else if !self.is_reachable(peer) {
            Presence::Missing
        } else if is_stale {
            Presence::Unconfirmed
        } else {
            Presence::Reachable
        }
    }

    pub(super) fn is_reachable(&self, peer: PeerId) -> bool {
        self.reachable.contains_key(&peer)
    }

    pub(super) fn has_failed(&self, peer: PeerId) -> bool {
        self.failed.contains(&peer)
    }

    pub(super) fn is_blocked(&self, peer: PeerId) -> bool {
        matches!(self.paths.get(&peer), Some(PathCondition::Blocked { .. }))
    }

    /// Sets the condition of the path to a peer, and returns whether that is a change.
    pub(super) fn set_path(&mut self, peer: PeerId, path: PathCondition) -> bool {
        match path {
            PathCondition::Works => self.paths.remove(&peer).is_some(),
            _ => self.paths.insert(peer, path) != Some(path),
        }
    }

    /// Ends the failure of a peer that has returned, except for its records of the `stale` kinds.
    pub(super) fn end_failure(&mut self, peer: PeerId, stale: impl Iterator<Item = Kind>) {
        self.failed.remove(&peer);
        self.failed_records.extend(stale.map(|kind| (peer, kind)));
    }

    /// Notes that a peer's stale records of one kind were replaced or dropped.
    pub(super) fn handle_confirmed(&mut self, peer: PeerId, kind: Kind) {
        self.failed_records.remove(&(peer, kind));
    }

    /// Returns the peers that have been unreachable for [`FAILURE_TIMEOUT`], once.
    pub(super) fn take_failed(&mut self, now: Instant) -> Vec<PeerId> {
        let mut failed = Vec::new();
        if self.next_failure.take_if(|at| *at <= now).is_none() {
            return failed;
        }

        for (peer, since) in &self.unreachable_since {
            let deadline = *since + FAILURE_TIMEOUT;
            if deadline > now {
                self.next_failure = Some(deadline.min(self.next_failure.unwrap_or(deadline)));
            } else if self.failed.insert(*peer) {
                tracing::debug!(%peer, "peer has failed");
                failed.push(*peer);
            }
        }
        failed
    }

    /// Returns the deadline for [`take_failed`](Self::take_failed).
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.next_failure
    }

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

    pub(super) fn dirty(&self) -> &BTreeSet<PeerId> {
        &self.dirty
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
    pub(super) fn set_unreachable(
        &mut self,
        peer: PeerId,
        actions: &mut Actions,
        now: Instant,
    ) -> bool {
        let has_changed = self.reachable.remove(&peer).is_some();
        if has_changed {
            let is_silent = matches!(
                self.paths.get(&peer),
                Some(PathCondition::Blocked { since }) if *since + SILENCE_TIMEOUT <= now
            );
            tracing::debug!(%peer, is_silent, "peer is unreachable");
            if is_silent {
                self.failed.insert(peer);
            }
            actions.event(MeshEvent::Unreachable { peer });
        }
        has_changed
    }

    /// Starts the times after which an unreachable peer fails and [expires](Self::expired), unless
    /// they are already running.
    pub(super) fn start_expiry(&mut self, peer: PeerId, now: Instant) {
        self.unreachable_since.entry(peer).or_insert(now);
        self.next_failure.get_or_insert(now + FAILURE_TIMEOUT);
    }

    /// Backdates the times of a peer that has been unreachable for another host `since` then.
    pub(super) fn backdate_expiry(&mut self, peer: PeerId, since: Instant, now: Instant) {
        if !self.is_reachable(peer) {
            let own = self.unreachable_since.entry(peer).or_insert(since);
            *own = since.min(*own);
            self.next_failure = Some(now);
        }
    }

    pub(super) fn cancel_expiry(&mut self, peer: PeerId) {
        self.unreachable_since.remove(&peer);
        self.failed.remove(&peer);
    }

    /// Iterates over the unreachable peers, each with the time when it became so.
    pub(super) fn unreachable(&self) -> impl Iterator<Item = (PeerId, Instant)> {
        self.unreachable_since
            .iter()
            .map(|(peer, since)| (*peer, *since))
    }

    /// Returns the peers that have been unreachable for at least `retention`.
    pub(super) fn expired(&self, retention: Duration, now: Instant) -> Vec<PeerId> {
        self.unreachable()
            .filter(|(_, since)| now.duration_since(*since) >= retention)
            .map(|(peer, _)| peer)
            .collect()
    }

    /// Removes a peer and reports it as forgotten.
    pub(super) fn forget(&mut self, peer: PeerId, actions: &mut Actions, now: Instant) {
        self.set_info(peer, None);
        self.excluded.remove(&peer);
        self.forgotten_at.insert(peer, now);
        self.set_unreachable(peer, actions, now);
        self.cancel_expiry(peer);
        tracing::debug!(%peer, "peer was forgotten");
        actions.event(MeshEvent::Forgotten { peer });
    }

    /// Reports an unreachable peer as excluded.
    pub(super) fn exclude(&mut self, peer: PeerId, actions: &mut Actions) {
        self.mark_dirty(peer);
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
}
