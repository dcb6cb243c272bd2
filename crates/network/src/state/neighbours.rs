//! Incremental computation of the owner of each IP address, to which ARP requests and neighbour
//! solicitations are sent.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use weave_common::forwarding::Neighbours;
use weave_common::types::{Mac, SegmentId};
use weave_datapath::port_name;

use super::local::LocalHost;
use super::peers::Peers;
use super::remote::Address;

/// The number of hosts on a segment from which requests are pruned. The rules that do so slow down
/// all traffic by a few percent, which is more than flooding costs a small network.
pub(super) const MIN_HOSTS: usize = 16;

/// Pruning continues until this many hosts fewer remain, so that it does not flap.
const HYSTERESIS: usize = 4;

/// Returns whether a segment that spans `hosts` is large enough for its requests to be pruned.
pub(super) fn is_worth_pruning(hosts: usize, is_pruning: bool) -> bool {
    let margin = if is_pruning { HYSTERESIS } else { 0 };
    hosts + margin >= MIN_HOSTS
}

/// Keeps the [`Neighbours`] of one segment up to date.
#[derive(Debug, Default)]
pub(super) struct OwnerTracker {
    /// The MAC address for each local IP address, or `None` if several endpoints have it.
    local_owners: BTreeMap<IpAddr, Option<Mac>>,
}

impl OwnerTracker {
    /// Creates or updates `neighbours`, and returns whether it changed.
    ///
    /// `changed` holds the remote addresses that may have changed since the previous call.
    pub(super) fn update(
        &mut self,
        local: &LocalHost,
        peers: &Peers,
        segment: &SegmentId,
        mut changed: BTreeSet<IpAddr>,
        neighbours: &mut Option<Neighbours>,
    ) -> bool {
        let is_new = neighbours.is_none();
        let mut is_changed = is_new;
        let neighbours = neighbours.get_or_insert_default();

        // There are few local addresses, so revisit all of them, both the old and the new ones.
        changed.extend(std::mem::take(&mut self.local_owners).into_keys());
        let mut ports = BTreeMap::new();
        for endpoint in local.endpoints_on(segment) {
            let record = endpoint.record(segment);
            ports.insert(port_name(endpoint.id()), record.ipv4);
            for address in record.addresses() {
                self.add_local(address, record.mac);
                changed.insert(address);
            }
        }
        if *neighbours.ports != ports {
            neighbours.ports = Arc::new(ports);
            is_changed = true;
        }

        // Changes of remote addresses are only recorded while requests are pruned.
        if is_new {
            for (_, peer) in peers.on_segment(segment) {
                changed.extend(
                    peer.endpoints_on(segment)
                        .flat_map(|(_, record)| record.addresses()),
                );
            }
        }

        for address in changed {
            is_changed |= neighbours
                .owners
                .set(address, self.owner(peers, segment, address));
        }
        is_changed
    }

    fn add_local(&mut self, address: IpAddr, mac: Mac) {
        self.local_owners
            .entry(address)
            .and_modify(|owner| *owner = None)
            .or_insert(Some(mac));
    }

    /// Returns the MAC address of the only endpoint that has `address`.
    fn owner(&self, peers: &Peers, segment: &SegmentId, address: IpAddr) -> Option<Mac> {
        let local = self.local_owners.get(&address).copied();
        let remote = peers.holders(segment, Address::Ip(address));
        let mut owners = remote
            .iter()
            .map(|holder| Some(holder.record.mac))
            .chain(local);

        match (owners.next(), owners.next()) {
            (Some(owner), None) => owner,
            // Requests for a contested address are flooded, as they would be on a switch.
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use weave_mesh::{Kind, MeshEvent, Records};

    use super::super::tests::{Host, exchange};
    use super::*;

    fn host(number: u8) -> (Host, Mac) {
        let mut host = Host::new(number);
        host.network("n", "10.5.0.0/16");
        let mac = host.endpoint("n", &format!("e{number}"), &format!("10.5.0.{number}/16"));
        (host, mac.unwrap())
    }

    /// Returns host 1 on a segment with `hosts` hosts in total.
    fn host_among(hosts: usize) -> Host {
        let (mut one, _) = host(1);
        for number in 2..=hosts as u8 {
            exchange(&mut one, &mut host(number).0);
        }
        one
    }

    fn owner(host: &mut Host, last: u8) -> Option<Mac> {
        let owners = host.forwarding().neighbours.unwrap().owners;
        owners.get([10, 5, 0, last].into())
    }

    #[test]
    fn only_large_segments_are_pruned() {
        assert_eq!(host_among(MIN_HOSTS - 1).forwarding().neighbours, None);
        let mut one = host_among(MIN_HOSTS);
        assert_eq!(
            one.forwarding().neighbours.unwrap().owners.iter().count(),
            MIN_HOSTS
        );
        for number in 0..=HYSTERESIS as u8 {
            assert!(one.forwarding().neighbours.is_some());
            let peer = Host::new(2 + number).id;
            one.receive(peer, Kind::ENDPOINT, &Records::default());
            one.state.handle_mesh_event(MeshEvent::Forgotten { peer });
        }
        assert_eq!(one.forwarding().neighbours, None);
    }

    #[test]
    fn an_address_has_an_owner_while_exactly_one_endpoint_has_it() {
        let mut one = host_among(MIN_HOSTS);
        let (mut other, _) = host(100);
        let mac = other.endpoint("n", "twin", "10.5.0.1/16").unwrap();
        assert_eq!(owner(&mut one, 1), Some(host(1).1));
        exchange(&mut one, &mut other);
        assert_eq!(owner(&mut one, 1), None);
        one.state.handle_delete_endpoint(&"e1".parse().unwrap());
        assert_eq!(owner(&mut one, 1), Some(mac));
        other.state.handle_delete_endpoint(&"twin".parse().unwrap());
        exchange(&mut one, &mut other);
        assert_eq!(owner(&mut one, 1), None);
    }
}
