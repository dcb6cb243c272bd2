//! Incremental computation of the owner of each IP address, to which ARP requests and neighbour
//! solicitations are sent.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use super::NetworkState;
use crate::common::forwarding::Neighbours;
use crate::common::types::{Mac, SegmentId};
use crate::datapath::port_name;

/// The number of hosts on a segment from which requests are pruned. The rules that do so slow down
/// all traffic by a few percent, which is more than flooding costs a small network.
pub(super) const MIN_HOSTS: usize = 16;

/// Pruning continues until this many hosts fewer remain, so that it does not flap.
const HYSTERESIS: usize = 4;

/// The MAC address for each local IP address, or `None` if several endpoints have it.
pub(super) type LocalAddresses = BTreeMap<IpAddr, Option<Mac>>;

impl NetworkState {
    /// Updates `neighbours` for a segment that spans `hosts`, and returns whether it changed.
    ///
    /// `changed` holds the remote addresses that may have changed. `local` holds the local
    /// addresses from the previous call.
    pub(super) fn update_neighbours(
        &self,
        name: &SegmentId,
        hosts: usize,
        mut changed: BTreeSet<IpAddr>,
        local: &mut LocalAddresses,
        neighbours: &mut Option<Neighbours>,
    ) -> bool {
        let margin = if neighbours.is_some() { HYSTERESIS } else { 0 };
        if hosts + margin < MIN_HOSTS || !self.is_pruned(name) {
            return neighbours.take().is_some();
        }
        let remote = self.remote.get(name);
        let mut is_changed = neighbours.is_none();
        let all_remote = remote.filter(|_| is_changed).into_iter();
        let all_remote = all_remote.flat_map(|remote| remote.ip_addresses());
        let neighbours = neighbours.get_or_insert_default();

        changed.extend(std::mem::take(local).into_keys());
        let mut ports = BTreeMap::new();
        for endpoint in self.endpoints_on(name) {
            let record = endpoint.record(name.clone());
            ports.insert(port_name(&endpoint.spec.endpoint), record.ipv4);
            for address in record.addresses() {
                let owner = local.entry(address).and_modify(|owner| *owner = None);
                owner.or_insert(Some(record.mac));
                changed.insert(address);
            }
        }
        if *neighbours.ports != ports {
            neighbours.ports = Arc::new(ports);
            is_changed = true;
        }

        for address in changed.into_iter().chain(all_remote) {
            let mut owners = remote
                .into_iter()
                .flat_map(|remote| remote.owners(address))
                .chain(local.get(&address).copied());
            // Requests for a contested address are flooded, as they would be on a switch.
            let owner = owners.next().filter(|_| owners.next().is_none()).flatten();
            is_changed |= neighbours.owners.set(address, owner);
        }
        is_changed
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{Host, exchange};
    use super::*;
    use crate::mesh::MeshEvent;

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
            one.core.handle_mesh_event(MeshEvent::Forgotten { peer });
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
        one.core.handle_delete_endpoint(&"e1".parse().unwrap());
        assert_eq!(owner(&mut one, 1), Some(mac));
        other.core.handle_delete_endpoint(&"twin".parse().unwrap());
        exchange(&mut one, &mut other);
        assert_eq!(owner(&mut one, 1), None);
    }
}
