//! Incremental computation of each segment's forwarding table and flood list.
//!
//! If several peers claim a MAC address, a reachable peer wins over an unreachable one, then the
//! highest claim number, then the highest peer ID. Endpoints take precedence over learned
//! addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use super::multicast::Flooding;
use super::neighbours::LocalAddresses;
use super::remote::Address;
use super::{NetworkState, Peer};
use crate::common::forwarding::{Forwarding, Via};
use crate::common::types::{Mac, PeerId, SegmentId};
use crate::network::record::EndpointRecord;

/// The forwarding last sent to the datapath, and the next hops it was computed from.
#[derive(Debug, Default)]
pub(super) struct Installed {
    pub(super) forwarding: Forwarding,
    next_hops: BTreeMap<PeerId, NextHop>,
    /// Why `forwarding` has no groups.
    pub(super) flooding: Option<Flooding>,
    local_addresses: LocalAddresses,
}

/// How a segment's frames reach a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct NextHop {
    via: Via,
    reachable: bool,
    /// The MTU of the peer's containers, if the tunnel has to enforce it.
    limit: Option<u16>,
}

/// The parts of a segment's forwarding that must be recomputed.
#[derive(Debug, Default)]
pub(super) struct Changes {
    /// Whether a next hop or the set of peers with endpoints may have changed.
    next_hops: bool,
    /// MAC addresses that may have moved.
    macs: BTreeSet<Mac>,
    /// Whether multicast listeners may have changed.
    groups: bool,
    /// Remote IP addresses whose owner may have changed.
    ips: BTreeSet<IpAddr>,
}

impl NetworkState {
    /// Marks `macs` for recomputation on a segment, and all next hops too if `next_hops` is set.
    pub(super) fn forwarding_changed(
        &mut self,
        name: &SegmentId,
        next_hops: bool,
        macs: impl IntoIterator<Item = Mac>,
    ) {
        if self.segments.contains_key(name) {
            let changes = self.changes.entry(name.clone()).or_default();
            changes.next_hops |= next_hops;
            changes.macs.extend(macs);
        }
    }

    /// Marks a segment's multicast groups for recomputation.
    pub(super) fn groups_changed(&mut self, name: &SegmentId) {
        if self.segments.contains_key(name) {
            self.changes.entry(name.clone()).or_default().groups = true;
        }
    }

    /// Marks the IP addresses of a remote endpoint for recomputation, if their owners are tracked.
    pub(super) fn owners_changed(&mut self, record: &EndpointRecord) {
        let segment = self.segments.get(&record.segment);
        let installed = segment.and_then(|segment| segment.installed.as_ref());
        if installed.is_some_and(|installed| installed.forwarding.neighbours.is_some()) {
            let changes = self.changes.entry(record.segment.clone()).or_default();
            changes.ips.extend(record.addresses());
        }
    }

    /// Returns the next segment whose forwarding differs from what the datapath has.
    pub(super) fn next_forwarding(&mut self) -> Option<(SegmentId, Forwarding)> {
        while let Some(name) = self.changes.keys().next().cloned() {
            self.withdraw_superseded(&name);
            let changes = self.changes.remove(&name).unwrap_or_default();
            if let Some(forwarding) = self.update_forwarding(&name, changes) {
                return Some((name, forwarding));
            }
        }
        None
    }

    fn update_forwarding(&mut self, name: &SegmentId, changes: Changes) -> Option<Forwarding> {
        let before = self.segments.get_mut(name)?.installed.take();
        let mut is_changed = before.is_none();
        let mut installed = before.unwrap_or_default();
        let mut macs = changes.macs;
        if changes.next_hops || is_changed {
            let next_hops = self.next_hops(name);
            let other = |peer: &PeerId| next_hops.get(peer) != installed.next_hops.get(peer);
            macs.extend(self.remote_macs(name, other));
            if next_hops != installed.next_hops {
                is_changed = true;
                installed.forwarding.flood =
                    Arc::new(next_hops.values().map(|hop| hop.via).collect());
                let limits = next_hops
                    .iter()
                    .filter_map(|(peer, hop)| Some((*peer, hop.limit?)));
                installed.forwarding.limits = Arc::new(limits.collect());
                installed.next_hops = next_hops;
            }
        }
        if changes.groups || is_changed {
            let peers = installed.next_hops.iter().map(|(id, hop)| (*id, hop.via));
            let groups = self.groups(name, peers);
            installed.flooding = groups.as_ref().err().copied();
            if groups.as_ref().ok() != installed.forwarding.groups.as_deref() {
                is_changed = true;
                installed.forwarding.groups = groups.ok().map(Arc::new);
            }
        }
        is_changed |= self.update_neighbours(
            name,
            installed.next_hops.len() + 1,
            changes.ips,
            &mut installed.local_addresses,
            &mut installed.forwarding.neighbours,
        );
        let here: BTreeSet<_> = self.endpoints_on(name).map(|e| e.assigned_mac).collect();
        for mac in macs {
            let (unicast, learned) = if here.contains(&mac) {
                (None, None)
            } else {
                self.lookup_mac(name, mac, &installed.next_hops)
            };
            is_changed |= installed.forwarding.unicast.set(mac, unicast);
            is_changed |= installed.forwarding.learned.set(mac, learned);
        }
        let forwarding = installed.forwarding.clone();
        self.segments.get_mut(name)?.installed = Some(installed);
        is_changed.then_some(forwarding)
    }

    /// Computes the next hop for each peer with endpoints on a segment.
    fn next_hops(&self, name: &SegmentId) -> BTreeMap<PeerId, NextHop> {
        let sent = self.max_local_mtu(name);
        let encrypted = self.is_encrypted(name);
        let hop = |id: PeerId| {
            let peer = self.peers.get(&id)?;
            // Send nothing until the peer's segment record shows whether it requires encryption.
            let record = peer.segments.get(name)?;
            let via = if encrypted || record.encrypted || self.is_too_large(sent, name, peer) {
                Via::Tunnel(id)
            } else {
                peer.via(id, &self.config.policy)?
            };
            let is_limited = record.mtu < sent && matches!(via, Via::Tunnel(_));
            let reachable = peer.reachable;
            Some((
                id,
                NextHop {
                    via,
                    reachable,
                    limit: is_limited.then_some(record.mtu),
                },
            ))
        };
        let remote = self.remote.get(name);
        let peers = remote.into_iter().flat_map(|remote| remote.peers());
        peers.filter_map(hop).collect()
    }

    /// Returns the endpoint and learned MAC addresses on a segment for the peers that `of` selects.
    fn remote_macs(&self, name: &SegmentId, of: impl Fn(&PeerId) -> bool) -> BTreeSet<Mac> {
        let Some(remote) = self.remote.get(name) else {
            return BTreeSet::new();
        };
        let macs = remote
            .peers()
            .filter(|peer| of(peer))
            .filter_map(|peer| self.peers.get(&peer))
            .flat_map(|peer: &Peer| peer.endpoints.values())
            .filter(|record| record.segment == *name);
        let learned = remote.learned().filter(|(_, peer)| of(peer));
        macs.map(|record| record.mac)
            .chain(learned.map(|(mac, _)| mac))
            .collect()
    }

    /// Returns the unicast and learned table entries for `mac`, of which at most one is set.
    ///
    /// An address that this host has learned itself gets no learned entry.
    fn lookup_mac(
        &self,
        name: &SegmentId,
        mac: Mac,
        next_hops: &BTreeMap<PeerId, NextHop>,
    ) -> (Option<Via>, Option<Via>) {
        let Some(remote) = self.remote.get(name) else {
            return (None, None);
        };
        let rank = |(peer, claim)| {
            let hop = next_hops.get(&peer)?;
            Some(((hop.reachable, claim, peer), hop.via))
        };
        let holders = remote.holders(Address::Mac(mac)).filter_map(rank);
        if let Some((_, via)) = holders.max() {
            return (Some(via), None);
        }
        let segment = self.segments.get(name);
        if segment.is_some_and(|segment| segment.learned.contains_key(&mac)) {
            return (None, None);
        }
        let learners = remote.learners(mac).filter_map(rank);
        (None, learners.max().map(|(_, via)| via))
    }
}
