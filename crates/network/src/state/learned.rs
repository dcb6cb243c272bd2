//! MAC learning across hosts.
//!
//! Virtual machines, virtual routers and nested networks inside a container use MAC addresses that
//! belong to no endpoint. As on a switch, such an address is located where it was last seen. A host
//! that sees an address move to it advertises a higher claim number, and the previous owner
//! withdraws its claim.

use std::collections::BTreeMap;

use tracing::debug;
use weave_common::types::{Mac, PeerId, SegmentId};
use weave_datapath::Arrival;
use weave_mesh::{Kind, Records};

use super::local::LocalHost;
use super::peers::Peers;
use crate::record::{LearnedRecord, Record};

/// Learned MAC addresses with their claim numbers.
type Claims = BTreeMap<Mac, u64>;

/// Reachability, claim number and peer ID. The highest tuple owns the address.
type ClaimRank = (bool, u64, PeerId);

/// This host's claims to the MAC addresses that its bridges have learned from containers.
///
/// The methods that change the claims return the addresses whose forwarding must be recomputed.
#[derive(Debug, Default)]
pub(super) struct LearnedMacs {
    /// Has no entry for a segment without claims.
    claims: BTreeMap<SegmentId, Claims>,
}

impl LearnedMacs {
    pub(super) fn is_claimed(&self, segment: &SegmentId, mac: Mac) -> bool {
        let claims = self.claims.get(segment);
        claims.is_some_and(|claims| claims.contains_key(&mac))
    }

    pub(super) fn records(&self) -> Records {
        let mut records = Vec::new();
        for (segment, claims) in &self.claims {
            let addresses = claims.clone();
            records.push((segment.as_str(), LearnedRecord { addresses }.encode()));
        }
        Records::from_iter(records)
    }

    /// Updates the claims on a segment, given all the addresses that its bridge has learned.
    pub(super) fn observe(
        &mut self,
        local: &LocalHost,
        peers: &Peers,
        segment: &SegmentId,
        seen: &BTreeMap<Mac, Arrival>,
    ) -> Vec<Mac> {
        // Existing claims keep their number, and their place within the limit.
        let mut claims = self.claims.get(segment).cloned().unwrap_or_default();
        claims.retain(|mac, _| seen.contains_key(mac));

        for (&mac, arrival) in seen {
            if claims.len() >= LearnedRecord::MAX_ADDRESSES {
                break;
            }
            if claims.contains_key(&mac) {
                continue;
            }

            let claim = match (best_remote_claim(peers, segment, mac), arrival) {
                (None, _) => 1,
                (Some((_, theirs, _)), Arrival::Moved) => theirs.saturating_add(1),
                // A stale bridge entry from before the address moved to the other host.
                (Some(_), Arrival::New) => continue,
            };

            // A container cannot take over an endpoint's address by sending from it.
            if !local.has_mac(segment, mac) && !peers.has_mac(segment, mac) {
                claims.insert(mac, claim);
            }
        }

        self.replace(segment, claims)
    }

    /// Withdraws the claims of this host, `me`, that another peer has superseded.
    pub(super) fn withdraw_superseded(
        &mut self,
        me: PeerId,
        peers: &Peers,
        segment: &SegmentId,
    ) -> Vec<Mac> {
        let mut claims = self.claims.get(segment).cloned().unwrap_or_default();
        claims.retain(|mac, claim| {
            let ours: ClaimRank = (true, *claim, me);
            best_remote_claim(peers, segment, *mac).is_none_or(|theirs| theirs < ours)
        });

        self.replace(segment, claims)
    }

    /// Withdraws all claims on a segment that this host has left.
    pub(super) fn remove(&mut self, segment: &SegmentId) {
        self.claims.remove(segment);
    }

    fn replace(&mut self, segment: &SegmentId, claims: Claims) -> Vec<Mac> {
        let old = self.claims.remove(segment).unwrap_or_default();

        let mut affected = Vec::new();
        if old != claims {
            debug!(%segment, count = claims.len(), "learned MAC addresses changed");
            affected.extend(old.keys().chain(claims.keys()));
        }
        if !claims.is_empty() {
            self.claims.insert(segment.clone(), claims);
        }
        affected
    }
}

fn best_remote_claim(peers: &Peers, segment: &SegmentId, mac: Mac) -> Option<ClaimRank> {
    peers
        .index(segment)
        .learners(mac)
        .filter_map(|(id, claim)| Some((peers.get(id)?.is_current(Kind::LEARNED), claim, id)))
        .max()
}

#[cfg(test)]
mod tests {
    use weave_common::forwarding::{MacTable, Via};
    use weave_datapath::Learned;
    use weave_mesh::{Kind, MeshEvent};

    use super::super::endpoint::mac_of_endpoint;
    use super::super::tests::{Host, exchange};
    use super::*;
    use crate::record::Record;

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
        host.state.handle_learned(&learned);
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
            host.state
                .handle_mesh_event(MeshEvent::Unreachable { peer });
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
        let lie = Records::from_iter([(name.as_str(), record.encode())]);
        hosts[2].receive(liar, Kind::LEARNED, &lie);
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
        hosts[0].state.handle_learned(&learned);
        exchange_all(&mut hosts);
        let known = hosts[2].forwarding().learned.iter().count();
        assert_eq!(known, LearnedRecord::MAX_ADDRESSES);
    }

    #[test]
    fn deleting_a_network_withdraws_learned_addresses() {
        let mut hosts = hosts();
        observe_mac(&mut hosts[0], Some(Arrival::New));
        exchange_all(&mut hosts);
        hosts[0].state.handle_delete_network(&"n".parse().unwrap());
        exchange_all(&mut hosts);
        assert_eq!(next_hops(&mut hosts)[2], None);
    }
}
