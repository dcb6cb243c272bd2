//! Advertises the local multicast listeners, and derives each group's next hops from the peers'.
//!
//! A peer is left out of a group only if it is reachable and has advertised a list without it. An
//! older daemon, a restart or a partition therefore causes flooding, not loss.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::neighbours::MIN_HOSTS;
use super::remote::Address;
use super::{NetworkState, Peer, parse_segment_id};
use crate::common::forwarding::{Groups, Via};
use crate::common::nicknames::Nicknames;
use crate::common::types::{Mac, PeerId, SegmentId};
use crate::datapath::port_name;
use crate::mesh::Key;
use crate::network::PrunedPorts;
use crate::network::record::{Listeners, Record};
use crate::network::status::{FloodedHost, GroupStatus, MulticastStatus};

/// Maximum number of pairs of a group and a next hop per segment. Above it, multicast is flooded.
/// Each pair takes about 250 bytes in the kernel, and a change of listeners visits them all.
const MAX_NEXT_HOPS: usize = 65_536;

/// The status of a segment whose network has disabled pruning.
const DISABLED: &str = "pruning is disabled for the network";

/// Why a segment's multicast is flooded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Flooding {
    Disabled,
    /// No peer can be left out of any group.
    NoPeerKnown,
    TooManyGroups,
}

impl NetworkState {
    /// Sets the listeners among the local containers, or the reason why they are not known.
    pub(in crate::network) fn handle_listeners(
        &mut self,
        name: &SegmentId,
        listeners: Result<Listeners, String>,
    ) {
        let Some(segment) = self.segments.get_mut(name) else {
            return;
        };
        let before = segment.listeners.take().and_then(Result::ok);
        let now = segment.listeners.insert(listeners).as_ref().ok();
        if now != before.as_ref() {
            let value = now.map(Record::encode);
            self.publish(Listeners::key(name), value);
        }
    }

    /// Applies a peer's record of listeners. A record that cannot be decoded counts as absent.
    pub(super) fn handle_listeners_record(
        &mut self,
        owner: PeerId,
        key: &Key,
        value: Option<&[u8]>,
    ) {
        let Some(name) = parse_segment_id(&key.id) else {
            return;
        };
        let listeners = &mut self.peers.entry(owner).or_default().listeners;
        match value.and_then(|value| Listeners::decode(value).ok()) {
            Some(record) => drop(listeners.insert(name.clone(), record.validated())),
            None => drop(listeners.remove(&name)),
        }
        self.groups_changed(&name);
    }

    /// Returns the segments that use pruning, with the ports of their local containers.
    pub(in crate::network) fn pruned_ports(&self) -> PrunedPorts {
        let pruned = self.segments.keys().filter(|name| self.is_pruned(name));
        let mut ports: PrunedPorts = pruned.map(|name| (name.clone(), BTreeSet::new())).collect();
        for (id, endpoint) in &self.endpoints {
            if endpoint.sandbox.is_some()
                && let Some(network) = self.networks.get(&endpoint.spec.network)
                && let Some(ports) = ports.get_mut(&network.segment())
            {
                ports.insert(port_name(id));
            }
        }
        ports
    }

    /// Returns whether `mac` belongs to an endpoint on another host, and to none on this one.
    pub(in crate::network) fn is_remote(&self, name: &SegmentId, mac: Mac) -> bool {
        let remote = self.remote.get(name);
        remote.is_some_and(|remote| remote.holders(Address::Mac(mac)).next().is_some())
            && !self.endpoints_on(name).any(|e| e.assigned_mac == mac)
    }

    /// Returns whether all local networks on the segment allow pruning.
    pub(super) fn is_pruned(&self, name: &SegmentId) -> bool {
        !self.networks_on(name).any(|spec| spec.options.flood)
    }

    /// Computes the next hops for a segment's groups, given the next hop for each of its peers.
    pub(super) fn groups(
        &self,
        name: &SegmentId,
        peers: impl Iterator<Item = (PeerId, Via)>,
    ) -> Result<Groups, Flooding> {
        if !self.is_pruned(name) {
            return Err(Flooding::Disabled);
        }
        let mut groups = Groups::default();
        let (mut is_any_known, mut pairs) = (false, 0);
        for (id, via) in peers {
            let Some(Ok(joined)) = self.peers.get(&id).map(|peer| peer.groups(name)) else {
                groups.default.insert(via);
                continue;
            };
            is_any_known = true;
            pairs += joined.len();
            if pairs > MAX_NEXT_HOPS {
                return Err(Flooding::TooManyGroups);
            }
            for group in joined {
                groups.listed.entry(*group).or_default().insert(via);
            }
        }
        if !is_any_known {
            return Err(Flooding::NoPeerKnown);
        }
        if pairs + groups.listed.len() * groups.default.len() > MAX_NEXT_HOPS {
            return Err(Flooding::TooManyGroups);
        }
        for hops in groups.listed.values_mut() {
            hops.extend(&groups.default);
        }
        Ok(groups)
    }

    /// Returns the groups and listeners of each segment.
    pub(in crate::network) fn multicast_status(&self) -> Vec<MulticastStatus> {
        let names = self.segments.keys();
        names
            .filter_map(|name| self.segment_multicast(name))
            .collect()
    }

    fn segment_multicast(&self, name: &SegmentId) -> Option<MulticastStatus> {
        let segment = self.segments.get(name)?;
        let own = match &segment.listeners {
            _ if !self.is_pruned(name) => Err(DISABLED),
            Some(Ok(listeners)) => listeners.groups(),
            Some(Err(reason)) => Err(reason.as_str()),
            None => Err("its listeners are not tracked yet"),
        };
        let remote = self.remote.get(name).into_iter().flat_map(|r| r.peers());
        let remote = remote.filter_map(|id| {
            let peer = self.peers.get(&id)?;
            Some((
                id,
                peer.segments.get(name)?.host.as_str(),
                peer.groups(name),
            ))
        });
        let mut hosts: Vec<_> = remote.collect();
        hosts.push((self.config.id, self.config.nickname.as_str(), own));
        let names = Nicknames::new(hosts.iter().map(|(id, nickname, _)| (*id, *nickname)));

        let mut listeners = BTreeMap::<IpAddr, BTreeSet<String>>::new();
        let mut flooded_hosts = Vec::new();
        for (id, _, groups) in hosts {
            let host = names.unique(id);
            match groups {
                Ok(groups) => {
                    for group in groups {
                        listeners.entry(*group).or_default().insert(host.clone());
                    }
                }
                Err(reason) => flooded_hosts.push(FloodedHost {
                    host,
                    reason: reason.to_owned(),
                }),
            }
        }
        flooded_hosts.sort();
        let installed = segment.installed.as_ref();
        let flooding = match installed.and_then(|installed| installed.flooding) {
            Some(Flooding::Disabled) => Some(DISABLED.to_owned()),
            Some(Flooding::TooManyGroups) => Some(format!(
                "there are more than {MAX_NEXT_HOPS} pairs of a group and a host"
            )),
            // Each peer is listed with its own reason.
            Some(Flooding::NoPeerKnown) | None => None,
        };
        let groups = listeners.into_iter().map(|(group, hosts)| GroupStatus {
            group,
            hosts: hosts.into_iter().collect(),
        });
        Some(MulticastStatus {
            segment: name.clone(),
            networks: segment.networks.iter().map(ToString::to_string).collect(),
            multicast_flooded: flooding,
            arp_flooded: self.why_arp_is_flooded(name),
            groups: groups.collect(),
            flooded_hosts,
        })
    }

    fn why_arp_is_flooded(&self, name: &SegmentId) -> Option<String> {
        let installed = self.segments.get(name)?.installed.as_ref();
        if !self.is_pruned(name) {
            Some(DISABLED.to_owned())
        } else if installed.is_some_and(|installed| installed.forwarding.neighbours.is_some()) {
            None
        } else {
            Some(format!("the network has fewer than {MIN_HOSTS} hosts"))
        }
    }
}

impl Peer {
    /// Returns the groups that the peer needs on a segment, or the reason why it gets all of them.
    fn groups(&self, name: &SegmentId) -> Result<&BTreeSet<IpAddr>, &'static str> {
        match self.listeners.get(name) {
            // Its containers may still be running and joining groups.
            _ if !self.reachable => Err("its daemon is not reachable"),
            Some(listeners) => listeners.groups(),
            None => Err("its daemon is starting, is an older version, or has pruning disabled"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::super::tests::{Host, exchange};
    use super::*;
    use crate::mesh::{Kind, MeshEvent};
    use crate::network::NetworkOptions;

    const GROUP: IpAddr = IpAddr::V4(Ipv4Addr::new(239, 1, 1, 1));

    fn segment() -> SegmentId {
        SegmentId::of_subnets(["10.5.0.0/16".parse().unwrap()])
    }

    fn host(number: u8) -> Host {
        let mut host = Host::new(number);
        host.network("n", "10.5.0.0/16");
        let address = format!("10.5.{number}.2/16");
        host.endpoint("n", &format!("e{number}"), &address).unwrap();
        host
    }

    fn listen(sender: &mut Host, host: &mut Host, groups: impl IntoIterator<Item = IpAddr>) {
        let listeners = Listeners::Groups(groups.into_iter().collect());
        host.core.handle_listeners(&segment(), Ok(listeners));
        exchange(sender, host);
    }

    /// Returns the next hops for [`GROUP`] and for any other group.
    fn next_hops(sender: &mut Host) -> Option<[Vec<Via>; 2]> {
        let groups = sender.forwarding().groups?;
        let hops = [
            groups.listed.get(&GROUP).unwrap_or(&groups.default),
            &groups.default,
        ];
        Some(hops.map(|hops| hops.iter().copied().collect()))
    }

    #[test]
    fn a_group_goes_to_its_listeners_only() {
        let [mut one, mut two, mut three] = [1, 2, 3].map(host);
        listen(&mut one, &mut three, []);
        listen(&mut one, &mut two, [GROUP]);
        assert_eq!(next_hops(&mut one), Some([vec![two.via()], vec![]]));
        let status = &one.core.multicast_status()[0];
        assert_eq!(status.groups[0].hosts, ["host2"]);
        listen(&mut one, &mut two, []);
        assert_eq!(next_hops(&mut one), Some([vec![], vec![]]));
    }

    #[test]
    fn a_peer_gets_every_group_when_in_doubt() {
        let doubts: [fn(&mut Host, &mut Host); 5] = [
            |one, three| {
                one.core
                    .handle_mesh_event(MeshEvent::Unreachable { peer: three.id })
            },
            |one, three| {
                let (owner, key) = (three.id, Listeners::key(&segment()));
                let value = Some(vec![99].into());
                one.core
                    .handle_mesh_event(MeshEvent::Record { owner, key, value });
            },
            |one, three| {
                three
                    .core
                    .handle_listeners(&segment(), Err("unknown".to_owned()));
                exchange(one, three);
            },
            |one, three| {
                three
                    .core
                    .handle_listeners(&segment(), Ok(Listeners::Router));
                exchange(one, three);
            },
            |one, three| {
                listen(
                    one,
                    three,
                    (0..2000).map(|n| Ipv4Addr::from(0xee00_0000_u32 + n).into()),
                )
            },
        ];
        for doubt in doubts {
            let [mut one, mut two, mut three] = [1, 2, 3].map(host);
            listen(&mut one, &mut two, [GROUP]);
            listen(&mut one, &mut three, []);
            doubt(&mut one, &mut three);
            let expected = [vec![two.via(), three.via()], vec![three.via()]];
            assert_eq!(next_hops(&mut one), Some(expected));
            let status = &one.core.multicast_status()[0];
            assert!(
                status
                    .flooded_hosts
                    .iter()
                    .any(|flooded| flooded.host == "host3")
            );
        }
    }

    #[test]
    fn a_restarted_daemon_withdraws_its_previous_listeners() {
        let mut one = host(1);
        one.core.handle_started();
        one.actions();
        assert!(one.published.contains_key(&Key::complete(Kind::LISTENERS)));
    }

    #[test]
    fn a_peer_cannot_capture_link_local_groups() {
        let [mut one, mut two] = [1, 2].map(host);
        let invalid = ["224.0.0.18", "ff02::1", "0.0.0.0", "10.0.0.1"];
        listen(
            &mut one,
            &mut two,
            invalid.map(|address| address.parse().unwrap()),
        );
        assert_eq!(one.forwarding().groups.unwrap().listed, BTreeMap::new());
    }

    #[test]
    fn too_many_groups_are_flooded() {
        let mut one = host(1);
        let groups = (0..1024).map(|n| Ipv4Addr::from(0xee00_0000_u32 + n).into());
        listen(&mut one, &mut host(2), groups);
        for number in 3..=66 {
            assert!(one.forwarding().groups.is_some());
            exchange(&mut one, &mut host(number));
        }
        assert_eq!(one.forwarding().groups, None);
        assert!(one.core.multicast_status()[0].multicast_flooded.is_some());
    }

    #[test]
    fn one_network_with_the_option_disables_pruning_for_its_segment() {
        let [mut one, mut two] = [1, 2].map(host);
        listen(&mut one, &mut two, []);
        let options = NetworkOptions {
            flood: true,
            ..NetworkOptions::default()
        };
        one.add("other", "10.5.0.0/16", options);
        assert_eq!(next_hops(&mut one), None);
        assert_eq!(one.core.pruned_ports(), PrunedPorts::new());
        one.core.handle_delete_network(&"other".parse().unwrap());
        assert_eq!(next_hops(&mut one), Some([vec![], vec![]]));
    }
}
