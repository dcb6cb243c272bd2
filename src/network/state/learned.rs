//! MAC learning across hosts.
//!
//! Virtual machines, virtual routers and nested networks inside a container use MAC addresses that
//! belong to no endpoint. As on a switch, such an address is located where it was last seen. A host
//! that sees an address move to it advertises a higher claim number, and the previous owner
//! withdraws its claim.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::remote::Address;
use super::{NetworkState, parse_segment_id};
use crate::common::types::{Mac, PeerId, SegmentId};
use crate::datapath::{Arrival, Learned};
use crate::mesh::{Key, Kind};
use crate::network::record::{LearnedRecord, Record};

/// Reachability, claim number and peer ID. The highest tuple owns the address.
type ClaimRank = (bool, u64, PeerId);

impl NetworkState {
    /// Updates the addresses that the local bridges have learned from containers.
    pub(in crate::network) fn handle_learned(&mut self, learned: &Learned) {
        let names: Vec<_> = self.segments.keys().cloned().collect();
        for name in names {
            let seen = learned.get(&name.tag());
            let before = self.segments.get(&name).map(|segment| &segment.learned);
            if seen.is_none() && before.is_none_or(BTreeMap::is_empty) {
                continue;
            }
            let ours = self.claim_learned(&name, seen.unwrap_or(&BTreeMap::new()));
            self.set_learned(&name, ours);
        }
        self.publish_complete(Kind::LEARNED);
    }

    /// Applies a peer's record of learned addresses.
    pub(super) fn handle_learned_record(
        &mut self,
        owner: PeerId,
        key: &Key,
        value: Option<&Bytes>,
    ) {
        let Some(name) = parse_segment_id(&key.id) else {
            return;
        };
        let record = match value.map(|value| LearnedRecord::decode(value)) {
            Some(Ok(record)) => record,
            Some(Err(_)) => return,
            None => LearnedRecord::default(),
        };
        let taken = record
            .addresses
            .into_iter()
            .take(LearnedRecord::MAX_ADDRESSES);
        self.set_remote_learned(owner, &name, &taken.collect());
    }

    /// Withdraws the local claims that another peer has superseded.
    pub(super) fn withdraw_superseded(&mut self, name: &SegmentId) {
        let Some(segment) = self.segments.get(name) else {
            return;
        };
        if segment.learned.is_empty() {
            return;
        }
        let mut ours = segment.learned.clone();
        ours.retain(|mac, claim| {
            let best = self.best_learned(name, *mac);
            best.is_none_or(|best| best < (true, *claim, self.config.id))
        });
        self.set_learned(name, ours);
    }

    /// Returns the locally seen addresses that this host claims, with their claim numbers.
    fn claim_learned(&self, name: &SegmentId, seen: &BTreeMap<Mac, Arrival>) -> BTreeMap<Mac, u64> {
        let mut ours = BTreeMap::new();
        if let Some(segment) = self.segments.get(name) {
            let kept = segment
                .learned
                .iter()
                .filter(|(mac, _)| seen.contains_key(mac));
            ours.extend(kept.map(|(mac, claim)| (*mac, *claim)));
        }
        for (mac, arrival) in seen {
            if ours.len() >= LearnedRecord::MAX_ADDRESSES {
                break;
            }
            if ours.contains_key(mac) {
                continue;
            }
            let remote = self.best_learned(name, *mac).map(|(_, claim, _)| claim);
            let claim = match (remote, arrival) {
                (None, _) => 1,
                (Some(claim), Arrival::Moved) => claim.saturating_add(1),
                // A stale bridge entry from before the address moved to the other host.
                (Some(_), Arrival::New) => continue,
            };
            if !self.has_endpoint(name, *mac) {
                ours.insert(*mac, claim);
            }
        }
        ours
    }

    pub(super) fn set_learned(&mut self, name: &SegmentId, learned: BTreeMap<Mac, u64>) {
        let Some(segment) = self.segments.get_mut(name) else {
            return;
        };
        if segment.learned == learned {
            return;
        }
        let before = std::mem::replace(&mut segment.learned, learned.clone());
        let macs = before.into_keys().chain(learned.keys().copied());
        self.forwarding_changed(name, false, macs);
        let record = LearnedRecord { addresses: learned };
        let value = (!record.addresses.is_empty()).then(|| record.encode());
        self.publish(LearnedRecord::key(name), value);
    }

    fn best_learned(&self, name: &SegmentId, mac: Mac) -> Option<ClaimRank> {
        let claims = self.remote.get(name)?.learners(mac);
        let rank = |(id, claim)| Some((self.peers.get(&id)?.reachable, claim, id));
        claims.filter_map(rank).max()
    }

    fn has_endpoint(&self, name: &SegmentId, mac: Mac) -> bool {
        let mut here = self.endpoints_on(name);
        let remote = self.remote.get(name);
        here.any(|endpoint| endpoint.assigned_mac == mac)
            || remote.is_some_and(|e| e.holders(Address::Mac(mac)).next().is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::super::mac_of_endpoint;
    use super::super::tests::{Host, exchange};
    use super::*;
    use crate::common::forwarding::{MacTable, Via};
    use crate::mesh::MeshEvent;

    const VM_MAC: Mac = Mac::new([0x52, 0x54, 0, 0x12, 0x34, 0x56]);

    /// Creates three hosts with one endpoint each on the same segment.
    fn hosts() -> [Host; 3] {
        let mut hosts = [1, 2, 3].map(Host::new);
        for (number, host) in (1..).zip(&mut hosts) {
            host.network("n", "10.5.0.0/16");
            let address = format!("10.5.{number}.2/16");
            host.endpoint("n", &format!("e{number}"), &address).unwrap();
        }
        exchange_all(&mut hosts);
        hosts
    }

    fn exchange_all(hosts: &mut [Host; 3]) {
        // Two rounds, because a received record can trigger a new one.
        for _ in 0..2 {
            let [one, two, three] = hosts;
            exchange(one, two);
            exchange(two, three);
            exchange(three, one);
        }
    }

    fn observe_mac(host: &mut Host, arrival: Option<Arrival>) {
        let name = SegmentId::of_subnets(["10.5.0.0/16".parse().unwrap()]);
        let seen = arrival.map(|arrival| (VM_MAC, arrival));
        let learned = Learned::from([(name.tag(), seen.into_iter().collect())]);
        host.core.handle_learned(&learned);
    }

    fn next_hops(hosts: &mut [Host; 3]) -> [Option<Via>; 3] {
        hosts
            .each_mut()
            .map(|host| host.forwarding().learned.get(VM_MAC))
    }

    #[test]
    fn a_learned_address_follows_its_latest_location() {
        let mut hosts = hosts();
        observe_mac(&mut hosts[0], Some(Arrival::New));
        exchange_all(&mut hosts);
        let one = Some(hosts[0].via());
        assert_eq!(next_hops(&mut hosts), [None, one, one]);

        observe_mac(&mut hosts[1], Some(Arrival::Moved));
        exchange_all(&mut hosts);
        let two = Some(hosts[1].via());
        assert_eq!(next_hops(&mut hosts), [two, None, two]);
        // The old host's bridge may report the address again before its forwarding is updated.
        observe_mac(&mut hosts[0], Some(Arrival::New));
        exchange_all(&mut hosts);
        assert_eq!(next_hops(&mut hosts), [two, None, two]);

        observe_mac(&mut hosts[0], Some(Arrival::Moved));
        exchange_all(&mut hosts);
        assert_eq!(next_hops(&mut hosts), [None, one, one]);
        // The bridge entry ages out.
        observe_mac(&mut hosts[0], None);
        exchange_all(&mut hosts);
        assert_eq!(next_hops(&mut hosts), [None; 3]);
    }

    #[test]
    fn addresses_of_an_unreachable_host_can_be_claimed() {
        let mut hosts = hosts();
        observe_mac(&mut hosts[0], Some(Arrival::New));
        exchange_all(&mut hosts);
        let peer = hosts[0].id;
        for host in &mut hosts[1..] {
            host.core.handle_mesh_event(MeshEvent::Unreachable { peer });
        }
        observe_mac(&mut hosts[1], Some(Arrival::Moved));
        let [_, two, three] = &mut hosts;
        exchange(two, three);
        let via = two.via();
        assert_eq!(three.forwarding().learned.get(VM_MAC), Some(via));
        assert_eq!(two.forwarding().learned.get(VM_MAC), None);
    }

    #[test]
    fn no_peer_takes_the_address_of_an_endpoint() {
        let mut hosts = hosts();
        let name = SegmentId::of_subnets(["10.5.0.0/16".parse().unwrap()]);
        let theirs = mac_of_endpoint(&"e2".parse().unwrap());
        let ours = mac_of_endpoint(&"e3".parse().unwrap());
        let record = LearnedRecord {
            addresses: [(theirs, u64::MAX), (ours, u64::MAX)].into(),
        };
        let liar = hosts[0].id;
        let lie = MeshEvent::Record {
            owner: liar,
            key: LearnedRecord::key(&name),
            value: Some(record.encode()),
        };
        hosts[2].core.handle_mesh_event(lie);
        let two = hosts[1].via();
        let forwarding = hosts[2].forwarding();
        assert_eq!(forwarding.learned, MacTable::default());
        assert_eq!(forwarding.unicast.get(theirs), Some(two));
        assert_eq!(forwarding.unicast.get(ours), None);
    }

    #[test]
    fn learned_addresses_are_capped() {
        let mut hosts = hosts();
        let name = SegmentId::of_subnets(["10.5.0.0/16".parse().unwrap()]);
        let made_up = (0..5000_u16).map(|number| {
            let [high, low] = number.to_be_bytes();
            (Mac::new([2, 0, 0, 0, high, low]), Arrival::New)
        });
        let learned = Learned::from([(name.tag(), made_up.collect())]);
        hosts[0].core.handle_learned(&learned);
        exchange_all(&mut hosts);
        let known = hosts[2].forwarding().learned.iter().count();
        assert_eq!(known, LearnedRecord::MAX_ADDRESSES);
    }

    #[test]
    fn deleting_a_network_withdraws_learned_addresses() {
        let mut hosts = hosts();
        observe_mac(&mut hosts[0], Some(Arrival::New));
        exchange_all(&mut hosts);
        hosts[0].core.handle_delete_network(&"n".parse().unwrap());
        exchange_all(&mut hosts);
        assert_eq!(next_hops(&mut hosts)[2], None);
    }
}
