//! Addresses that containers use beside those of their endpoints: of virtual machines, virtual routers,
//! nested networks. Such an address is where it was heard last, as behind a switch.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::elsewhere::Address;
use super::{Core, segment_named};
use crate::datapath::{Arrival, Learned};
use crate::gather::Gather;
use crate::mesh::{Key, Kind};
use crate::network::record::{LearnedRecord, Record};
use crate::types::{Mac, PeerId, SegmentId};

/// Orders the claims of several peers to one address: the greatest has it.
type Standing = (bool, u64, PeerId);

impl Core {
    /// Takes the addresses that the bridges of this host have learned from its containers.
    pub(in crate::network) fn handle_learned(&mut self, learned: &Learned) {
        let names: Vec<_> = self.segments.keys().cloned().collect();
        for name in names {
            let heard = learned.get(&name.tag());
            let before = self.segments.get(&name).map(|segment| &segment.learned);
            if heard.is_none() && before.is_none_or(BTreeMap::is_empty) {
                continue;
            }
            let ours = self.claim_learned(&name, heard.unwrap_or(&BTreeMap::new()));
            self.set_learned(&name, ours);
        }
        self.tell_complete(Kind::LEARNED);
    }

    /// Takes note of what another peer has learned.
    pub(super) fn handle_learned_record(
        &mut self,
        owner: PeerId,
        key: &Key,
        value: Option<&Bytes>,
    ) {
        let Some(name) = segment_named(&key.id) else {
            return;
        };
        let record = match value.map(|value| LearnedRecord::decode(value)) {
            Some(Ok(record)) => record,
            Some(Err(_)) => return,
            None => LearnedRecord::default(),
        };
        let taken = record.addresses.into_iter().take(LearnedRecord::MOST);
        self.set_learned_elsewhere(owner, &name, &taken.gather());
    }

    /// Gives up the addresses that another peer has heard later than this one.
    pub(super) fn settle_learned(&mut self, name: &SegmentId) {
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

    /// What of all that was heard here is this host's, with the claims to it.
    fn claim_learned(
        &self,
        name: &SegmentId,
        heard: &BTreeMap<Mac, Arrival>,
    ) -> BTreeMap<Mac, u64> {
        let mut ours = BTreeMap::new();
        if let Some(segment) = self.segments.get(name) {
            let kept = segment.learned.iter();
            let kept = kept.filter(|(mac, _)| heard.contains_key(mac));
            ours.extend(kept.map(|(mac, claim)| (*mac, *claim)));
        }
        for (mac, arrival) in heard {
            if ours.len() >= LearnedRecord::MOST {
                break;
            }
            if ours.contains_key(mac) {
                continue;
            }
            let elsewhere = self.best_learned(name, *mac).map(|(_, claim, _)| claim);
            let claim = match (elsewhere, arrival) {
                (None, _) => 1,
                (Some(claim), Arrival::Moved) => claim.saturating_add(1),
                // The bridge knows it from before it went there.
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

    fn best_learned(&self, name: &SegmentId, mac: Mac) -> Option<Standing> {
        let claims = self.elsewhere.get(name)?.learners(mac);
        let standing = |(id, claim)| Some((self.peers.get(&id)?.reachable, claim, id));
        claims.filter_map(standing).max()
    }

    fn has_endpoint(&self, name: &SegmentId, mac: Mac) -> bool {
        let mut here = self.endpoints_on(name);
        let elsewhere = self.elsewhere.get(name);
        here.any(|endpoint| endpoint.assigned_mac == mac)
            || elsewhere.is_some_and(|e| e.holders(Address::Mac(mac)).next().is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::super::mac_of_endpoint;
    use super::super::tests::{Host, exchange};
    use super::*;
    use crate::datapath::{MacTable, Via};
    use crate::mesh::MeshEvent;

    const MACHINE: Mac = Mac::new([0x52, 0x54, 0, 0x12, 0x34, 0x56]);

    /// Hosts with an endpoint each on one segment.
    fn hosts() -> [Host; 3] {
        let mut hosts = [1, 2, 3].map(Host::new);
        for (number, host) in (1..).zip(&mut hosts) {
            host.network("n", "10.5.0.0/16");
            let address = format!("10.5.{number}.2/16");
            host.endpoint("n", &format!("e{number}"), &address).unwrap();
        }
        all_hear(&mut hosts);
        hosts
    }

    fn all_hear(hosts: &mut [Host; 3]) {
        // Twice: what is heard may make them say something.
        for _ in 0..2 {
            let [one, two, three] = hosts;
            exchange(one, two);
            exchange(two, three);
            exchange(three, one);
        }
    }

    fn hear_speak(host: &mut Host, arrival: Option<Arrival>) {
        let name = SegmentId::of_subnets(["10.5.0.0/16".parse().unwrap()]);
        let heard = arrival.map(|arrival| (MACHINE, arrival));
        let learned = Learned::from([(name.tag(), heard.into_iter().collect())]);
        host.core.handle_learned(&learned);
    }

    fn ways(hosts: &mut [Host; 3]) -> [Option<Via>; 3] {
        hosts
            .each_mut()
            .map(|host| host.forwarding().learned.get(MACHINE))
    }

    #[test]
    fn an_address_is_where_it_was_heard_last() {
        let mut hosts = hosts();
        hear_speak(&mut hosts[0], Some(Arrival::New));
        all_hear(&mut hosts);
        let one = Some(hosts[0].via());
        assert_eq!(ways(&mut hosts), [None, one, one]);

        hear_speak(&mut hosts[1], Some(Arrival::Moved));
        all_hear(&mut hosts);
        let two = Some(hosts[1].via());
        assert_eq!(ways(&mut hosts), [two, None, two]);
        // The old host's bridge may tell of it once more before it has the new forwarding.
        hear_speak(&mut hosts[0], Some(Arrival::New));
        all_hear(&mut hosts);
        assert_eq!(ways(&mut hosts), [two, None, two]);

        hear_speak(&mut hosts[0], Some(Arrival::Moved));
        all_hear(&mut hosts);
        assert_eq!(ways(&mut hosts), [None, one, one]);
        // It has been silent for long.
        hear_speak(&mut hosts[0], None);
        all_hear(&mut hosts);
        assert_eq!(ways(&mut hosts), [None; 3]);
    }

    #[test]
    fn what_an_unreachable_host_had_is_taken_over() {
        let mut hosts = hosts();
        hear_speak(&mut hosts[0], Some(Arrival::New));
        all_hear(&mut hosts);
        let peer = hosts[0].id;
        for host in &mut hosts[1..] {
            host.core.handle_mesh_event(MeshEvent::Unreachable { peer });
        }
        hear_speak(&mut hosts[1], Some(Arrival::Moved));
        let [_, two, three] = &mut hosts;
        exchange(two, three);
        let via = two.via();
        assert_eq!(three.forwarding().learned.get(MACHINE), Some(via));
        assert_eq!(two.forwarding().learned.get(MACHINE), None);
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
    fn a_container_that_makes_up_addresses_fills_no_other_host() {
        let mut hosts = hosts();
        let name = SegmentId::of_subnets(["10.5.0.0/16".parse().unwrap()]);
        let made_up = (0..5000_u16).map(|number| {
            let [high, low] = number.to_be_bytes();
            (Mac::new([2, 0, 0, 0, high, low]), Arrival::New)
        });
        let learned = Learned::from([(name.tag(), made_up.collect())]);
        hosts[0].core.handle_learned(&learned);
        all_hear(&mut hosts);
        let known = hosts[2].forwarding().learned.iter().count();
        assert_eq!(known, LearnedRecord::MOST);
    }

    #[test]
    fn a_network_takes_what_was_learned_with_it() {
        let mut hosts = hosts();
        hear_speak(&mut hosts[0], Some(Arrival::New));
        all_hear(&mut hosts);
        hosts[0].core.handle_delete_network(&"n".parse().unwrap());
        all_hear(&mut hosts);
        assert_eq!(ways(&mut hosts)[2], None);
    }
}
