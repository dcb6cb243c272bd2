//! Incremental computation of each segment's forwarding table and flood list.
//!
//! If several peers claim a MAC address, a reachable peer wins over an unreachable one, then the
//! highest claim number, then the highest peer ID. Endpoints take precedence over learned
//! addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use tracing::debug;
use weave_common::forwarding::{Forwarding, Via};
use weave_common::types::{Mac, PeerId, SegmentId};
use weave_mesh::Kind;

use super::learned::LearnedMacs;
use super::local::LocalHost;
use super::multicast::{self, Flooding};
use super::neighbours::{self, OwnerTracker};
use super::peers::{EndpointChange, Peers};
use super::remote::Address;
use super::{claims, container_mtu};

/// The forwarding of each local segment, and the parts of it that are out of date.
///
/// Events only mark what they may have changed, so a burst of them causes one recomputation. Marks
/// for segments that this host has not joined are ignored.
#[derive(Debug, Default)]
pub(super) struct Forwarder {
    tables: BTreeMap<SegmentId, Table>,
    outdated: BTreeMap<SegmentId, Changes>,
}

/// The state from which a segment's forwarding is derived.
#[derive(Clone, Copy)]
pub(super) struct Inputs<'a> {
    pub(super) segment: &'a SegmentId,
    pub(super) local: &'a LocalHost,
    pub(super) peers: &'a Peers,
    pub(super) learned: &'a LearnedMacs,
}

/// A segment's forwarding, and the intermediate results that it was computed from.
#[derive(Debug, Default)]
struct Table {
    forwarding: Forwarding,
    /// Whether the datapath has been given `forwarding`.
    is_installed: bool,
    next_hops: BTreeMap<PeerId, NextHop>,
    /// Why `forwarding` has no groups.
    flooding: Option<Flooding>,
    owners: OwnerTracker,
}

/// How a segment's frames reach a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct NextHop {
    via: Via,
    reachable: bool,
    /// Whether the peer may send VXLAN over IPv6, whatever `via` is.
    sends_ipv6_vxlan: bool,
    /// The MTU of the peer's containers, if the tunnel has to enforce it.
    limit: Option<u16>,
}

/// The parts of a segment's forwarding that must be recomputed.
#[derive(Debug, Default)]
struct Changes {
    /// Whether a next hop or the set of peers with endpoints may have changed.
    next_hops: bool,
    /// MAC addresses that may have moved.
    macs: BTreeSet<Mac>,
    /// Whether multicast listeners may have changed.
    groups: bool,
    /// Remote IP addresses whose owner may have changed.
    ips: BTreeSet<IpAddr>,
}

impl Forwarder {
    /// Starts a segment from an empty table, as its devices do when they are created.
    pub(super) fn reset(&mut self, segment: &SegmentId) {
        self.tables.insert(segment.clone(), Table::default());
        self.outdated.entry(segment.clone()).or_default();
    }

    pub(super) fn remove(&mut self, segment: &SegmentId) {
        self.tables.remove(segment);
        self.outdated.remove(segment);
    }

    pub(super) fn invalidate_next_hops(&mut self, segment: &SegmentId) {
        if let Some(changes) = self.changes(segment) {
            changes.next_hops = true;
        }
    }

    pub(super) fn invalidate_groups(&mut self, segment: &SegmentId) {
        if let Some(changes) = self.changes(segment) {
            changes.groups = true;
        }
    }

    pub(super) fn invalidate_macs(
        &mut self,
        segment: &SegmentId,
        macs: impl IntoIterator<Item = Mac>,
    ) {
        if let Some(changes) = self.changes(segment) {
            changes.macs.extend(macs);
        }
    }

    /// Marks what depends on a local endpoint. That includes the next hops, because the MTUs of the
    /// local containers decide whether VXLAN can carry their packets.
    pub(super) fn invalidate_local_endpoint(&mut self, segment: &SegmentId, mac: Mac) {
        self.invalidate_next_hops(segment);
        self.invalidate_macs(segment, [mac]);
    }

    /// Marks the forwarding entries that depend on a remote endpoint as outdated.
    pub(super) fn invalidate_remote_endpoint(
        &mut self,
        segment: &SegmentId,
        change: EndpointChange<'_>,
    ) {
        let record = change.record;
        let tracks_owners = self.prunes_resolution(segment);
        let Some(changes) = self.changes(segment) else {
            return;
        };

        changes.next_hops |= change.is_first_or_last;
        changes.macs.insert(record.mac);
        if tracks_owners {
            changes.ips.extend(record.addresses());
        }
    }

    /// Returns a segment that needs an [`update`](Self::update).
    pub(super) fn next_outdated(&self) -> Option<SegmentId> {
        self.outdated.keys().next().cloned()
    }

    /// Recomputes the marked parts of a segment's forwarding. Returns the result if it differs from
    /// what the datapath has.
    pub(super) fn update(&mut self, inputs: Inputs<'_>) -> Option<Forwarding> {
        let mut changes = self.outdated.remove(inputs.segment)?;
        let table = self.tables.get_mut(inputs.segment)?;

        // Even an empty table is sent once, so that the datapath removes stale entries.
        let mut is_changed = !table.is_installed;
        table.is_installed = true;

        // Everything else is derived from the next hops, so they come first.
        if changes.next_hops || is_changed {
            is_changed |= table.update_next_hops(inputs, &mut changes.macs);
        }
        if changes.groups || is_changed {
            is_changed |= table.update_groups(inputs);
        }
        is_changed |= table.update_neighbours(inputs, changes.ips);
        is_changed |= table.update_macs(inputs, changes.macs);
        is_changed |= table.update_displaced(inputs);

        is_changed.then(|| table.forwarding.clone())
    }

    /// Returns why a segment's multicast is flooded, if it is.
    pub(super) fn multicast_flooding(&self, segment: &SegmentId) -> Option<Flooding> {
        self.tables.get(segment)?.flooding
    }

    /// Returns whether ARP requests and neighbour solicitations go only to the address's owner.
    pub(super) fn prunes_resolution(&self, segment: &SegmentId) -> bool {
        let table = self.tables.get(segment);
        table.is_some_and(|table| table.forwarding.neighbours.is_some())
    }

    /// Marks a local segment as outdated and returns its pending changes.
    fn changes(&mut self, segment: &SegmentId) -> Option<&mut Changes> {
        if !self.tables.contains_key(segment) {
            return None;
        }
        Some(self.outdated.entry(segment.clone()).or_default())
    }
}

/// Each `update_*` method returns whether it changed anything.
impl Table {
    /// Recomputes the next hops, and adds the MAC addresses behind those that changed to `moved`.
    fn update_next_hops(&mut self, inputs: Inputs<'_>, moved: &mut BTreeSet<Mac>) -> bool {
        let next_hops = inputs.next_hops();
        if next_hops == self.next_hops {
            return false;
        }
        debug!(segment = %inputs.segment, peers = next_hops.len(), "next hops changed");

        let has_changed = |peer: PeerId| next_hops.get(&peer) != self.next_hops.get(&peer);
        moved.extend(inputs.remote_macs(has_changed));

        let flood = next_hops.values().map(|hop| hop.via).collect();
        let limits = next_hops
            .iter()
            .filter_map(|(peer, hop)| Some((*peer, hop.limit?)))
            .collect();
        self.forwarding.flood = Arc::new(flood);
        self.forwarding.limits = Arc::new(limits);
        self.forwarding.receives_ipv6_vxlan = next_hops.values().any(|hop| hop.sends_ipv6_vxlan);
        self.next_hops = next_hops;
        true
    }

    fn update_groups(&mut self, inputs: Inputs<'_>) -> bool {
        let next_hops = self.next_hops.iter().map(|(peer, hop)| (*peer, hop.via));
        let result = multicast::groups(inputs.local, inputs.peers, inputs.segment, next_hops);

        let flooding = result.as_ref().err().copied();
        if flooding != self.flooding {
            debug!(segment = %inputs.segment, ?flooding, "multicast pruning changed");
            self.flooding = flooding;
        }

        // Keep the `Arc` if the groups are equal, so that the datapath only compares pointers.
        let groups = result.ok();
        if groups.as_ref() == self.forwarding.groups.as_deref() {
            return false;
        }
        self.forwarding.groups = groups.map(Arc::new);
        true
    }

    fn update_neighbours(&mut self, inputs: Inputs<'_>, changed: BTreeSet<IpAddr>) -> bool {
        let Inputs {
            segment,
            local,
            peers,
            ..
        } = inputs;
        let current = &mut self.forwarding.neighbours;

        let hosts = self.next_hops.len() + 1;
        let was_pruning = current.is_some();
        let should_prune =
            neighbours::is_worth_pruning(hosts, was_pruning) && local.is_pruned(segment);
        if should_prune != was_pruning {
            debug!(%segment, hosts, enabled = should_prune, "pruning of ARP requests changed");
        }

        if should_prune {
            self.owners.update(local, peers, segment, changed, current)
        } else {
            *current = None;
            was_pruning
        }
    }

    fn update_displaced(&mut self, inputs: Inputs<'_>) -> bool {
        let ports = claims::displaced_ports(inputs.local, inputs.peers, inputs.segment);
        let is_changed = ports != self.forwarding.displaced;
        self.forwarding.displaced = ports;
        is_changed
    }

    fn update_macs(&mut self, inputs: Inputs<'_>, macs: BTreeSet<Mac>) -> bool {
        let remote = inputs.peers.index(inputs.segment);
        let local_macs: BTreeSet<_> = inputs
            .local
            .endpoints_on(inputs.segment)
            .map(|endpoint| endpoint.assigned_mac)
            .collect();

        let mut is_changed = false;
        for mac in macs {
            // An address has at most one entry. In order of precedence, it belongs to a local
            // endpoint, to a remote one, to the local bridge that learned it, or to a remote one.
            let mut unicast = None;
            let mut learned = None;
            if !local_macs.contains(&mac) {
                let holders = inputs.peers.holders(inputs.segment, Address::Mac(mac));
                unicast = self.winner(
                    holders
                        .iter()
                        .map(|holder| (holder.owner, holder.record.claim)),
                );
                if unicast.is_none() && !inputs.learned.is_claimed(inputs.segment, mac) {
                    learned = self.winner(remote.learners(mac));
                }
            }

            is_changed |= self.forwarding.unicast.set(mac, unicast);
            is_changed |= self.forwarding.learned.set(mac, learned);
        }
        is_changed
    }

    /// Returns the next hop of the peer whose claim to an address wins.
    fn winner(&self, claims: impl IntoIterator<Item = (PeerId, u64)>) -> Option<Via> {
        let ranked = claims.into_iter().filter_map(|(peer, claim)| {
            let hop = self.next_hops.get(&peer)?;
            Some(((hop.reachable, claim, peer), hop.via))
        });
        ranked.max().map(|(_, via)| via)
    }
}

impl Inputs<'_> {
    /// Computes the next hop for each peer with endpoints on the segment.
    fn next_hops(self) -> BTreeMap<PeerId, NextHop> {
        let Self {
            segment,
            local,
            peers,
            ..
        } = self;
        let largest_packet = container_mtu::largest_packet(local, peers, segment);
        let is_encrypted = local.is_encrypted(segment);

        let mut next_hops = BTreeMap::new();
        for (id, peer) in peers.on_segment(segment) {
            // Send nothing until the peer's segment record shows whether it requires encryption.
            let Some(theirs) = peer.segments.get(segment) else {
                continue;
            };

            // The transport is selected per peer, but a single segment can rule VXLAN out.
            let selected = if is_encrypted || theirs.encrypted {
                Some(Via::Tunnel(id))
            } else {
                peer.via(id, &local.config.encryption)
            };
            let via = if container_mtu::exceeds_vxlan(local, id, peer, segment, largest_packet) {
                Via::Tunnel(id)
            } else if let Some(via) = selected {
                via
            } else {
                continue;
            };

            // Packets that exceed the MTU of the peer's containers have ruled VXLAN out above.
            let is_limited = theirs.mtu < largest_packet;
            debug_assert!(!is_limited || via == Via::Tunnel(id));
            let hop = NextHop {
                via,
                reachable: peer.is_current(Kind::ENDPOINT),
                sends_ipv6_vxlan: matches!(selected, Some(Via::Vxlan(IpAddr::V6(_)))),
                limit: is_limited.then_some(theirs.mtu),
            };
            next_hops.insert(id, hop);
        }
        next_hops
    }

    /// Returns the endpoint and learned MAC addresses that the selected peers have on the segment.
    fn remote_macs(self, is_selected: impl Fn(PeerId) -> bool) -> BTreeSet<Mac> {
        let Self { segment, peers, .. } = self;

        let of_endpoints = peers
            .on_segment(segment)
            .filter(|(id, _)| is_selected(*id))
            .flat_map(|(_, peer)| peer.endpoints_on(segment))
            .map(|(_, record)| record.mac);
        let learned = peers
            .index(segment)
            .learned()
            .filter(|(_, peer)| is_selected(*peer))
            .map(|(mac, _)| mac);

        of_endpoints.chain(learned).collect()
    }
}
