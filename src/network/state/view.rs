//! Builds the network status, including warnings about address conflicts.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;

use super::remote::{Address, RemoteIndex};
use super::{NetworkState, Peer};
use crate::common::types::{PeerId, SegmentId};
use crate::network::status::{EndpointStatus, NetworkStatus, RouteStatus, SegmentStatus};
use crate::network::{NetworkSpec, RELOAD_SWARM_ALLOCATOR, Route, Transport};

/// Approximate number of remote endpoints listed per batch, which takes about a millisecond.
const BATCH_SIZE: usize = 1000;

impl NetworkState {
    /// Returns the network status. Remote endpoints are only counted, since this blocks Docker's
    /// calls.
    pub(in crate::network) fn status(&self) -> NetworkStatus {
        let sent = self.sent();
        let count = |name| self.remote.get(name).map_or(0, RemoteIndex::count);
        let peers = self.peers.values();
        let elsewhere: BTreeSet<_> = peers.flat_map(|peer| peer.segments.keys()).collect();
        NetworkStatus {
            segments: self
                .segments
                .keys()
                .filter_map(|name| self.segment_status(name))
                .collect(),
            endpoints: self.local_endpoints(),
            endpoints_elsewhere: self
                .segments
                .keys()
                .map(|name| (name.clone(), count(name)))
                .collect(),
            elsewhere: elsewhere.into_iter().cloned().collect(),
            routes: self
                .peers
                .iter()
                .filter(|(_, peer)| peer.reachable || !peer.endpoints.is_empty())
                .map(|(id, peer)| RouteStatus {
                    peer: *id,
                    nickname: String::new(),
                    address: peer.address,
                    mtu: None,
                    route: self.route_status(*id, peer, &sent),
                })
                .collect(),
            warnings: self.conflicts(),
        }
    }

    fn route_status(&self, id: PeerId, peer: &Peer, sent: &BTreeMap<&SegmentId, u16>) -> Route {
        if peer.via(id, &self.config.policy).is_none() {
            return Route {
                transport: Transport::None,
                reason: "the peer's address is not known".to_owned(),
            };
        }
        let policy = &self.config.policy;
        let route = peer.allowed_route(policy).cloned();
        let mut route = route.unwrap_or_else(|| policy.first_route());
        let too_large: Vec<_> = sent
            .iter()
            .filter(|(name, sent)| self.is_too_large(**sent, name, peer))
            .flat_map(|(name, _)| self.subnets(name))
            .map(|subnet| subnet.to_string())
            .collect();
        if route.transport == Transport::Vxlan && !too_large.is_empty() {
            let subnets = too_large.join(", ");
            route.reason = format!(
                "{}; the tunnel carries {subnets}, where the container MTU exceeds what VXLAN or \
                 the other host supports",
                route.reason
            );
        }
        route
    }

    fn subnets(&self, name: &SegmentId) -> BTreeSet<IpNet> {
        self.networks_on(name)
            .flat_map(|spec| &spec.pools)
            .map(|pool| pool.subnet)
            .collect()
    }

    fn segment_status(&self, name: &SegmentId) -> Option<SegmentStatus> {
        let spec = self.segment_spec(name)?;
        let networks = &self.segments.get(name)?.networks;
        let remote = self.remote.get(name).into_iter();
        Some(SegmentStatus {
            segment: name.clone(),
            vni: spec.vni,
            mtu: spec.mtu,
            encrypted: !spec.vxlan,
            networks: networks.iter().cloned().collect(),
            subnets: self.subnets(name).into_iter().collect(),
            peers: remote.flat_map(|index| index.peers()).collect(),
        })
    }

    fn local_endpoints(&self) -> Vec<EndpointStatus> {
        let here = self.endpoints.iter().filter_map(|(id, endpoint)| {
            let network = &endpoint.spec.network;
            Some(EndpointStatus {
                endpoint: id.clone(),
                segment: self.networks.get(network)?.segment(),
                network: Some(network.to_string()),
                container: endpoint.container.clone(),
                container_id: None,
                addresses: endpoint.addresses(),
                mac: endpoint.assigned_mac,
                host: self.config.nickname.clone(),
                peer: None,
                local: true,
            })
        });
        here.collect()
    }

    /// Returns a batch of the remote endpoints on this host's segments, starting at peer `from`,
    /// and the peer at which the next batch starts.
    pub(in crate::network) fn remote_endpoints(
        &self,
        from: PeerId,
    ) -> (Vec<EndpointStatus>, Option<PeerId>) {
        let mut part = Vec::new();
        for (peer_id, peer) in self.peers.range(from..) {
            if part.len() >= BATCH_SIZE {
                return (part, Some(*peer_id));
            }
            part.extend(peer.endpoints.iter().filter_map(|(id, record)| {
                self.segments.get(&record.segment)?;
                let host = peer.segments.get(&record.segment);
                Some(EndpointStatus {
                    endpoint: std::str::from_utf8(id).ok()?.parse().ok()?,
                    segment: record.segment.clone(),
                    network: None,
                    container: record.container.clone(),
                    container_id: None,
                    addresses: record.addresses(),
                    mac: record.mac,
                    host: host.map_or_else(|| peer_id.short(), |known| known.host.clone()),
                    peer: Some(*peer_id),
                    local: false,
                })
            }));
        }
        (part, None)
    }

    /// Returns a warning for each IP or MAC address conflict that involves a local endpoint.
    fn conflicts(&self) -> Vec<String> {
        let mut conflicts = Vec::new();
        let mut here = BTreeMap::new();
        for endpoint in self.endpoints.values() {
            let Some(name) = self
                .networks
                .get(&endpoint.spec.network)
                .map(NetworkSpec::segment)
            else {
                continue;
            };
            let same_mac = |other: String, host: &str| {
                format!(
                    "MAC address {} of {} is also used by {other} on host {host}, so frames reach \
                     only one of them: give each container its own, or let the plugin assign them",
                    endpoint.assigned_mac,
                    endpoint.holder(),
                )
            };
            if let Some(other) = here.insert((name.clone(), endpoint.assigned_mac), endpoint) {
                conflicts.push(same_mac(other.holder(), &self.config.nickname));
            }
            let addresses = endpoint.addresses();
            for address in &addresses {
                for (other, host, _) in self.holders(&name, Address::Ip(*address)) {
                    let remedy = duplicate_remedy(&name);
                    conflicts.push(format!(
                        "address {address} of {} is also used by {other} on host {host}: {remedy}",
                        endpoint.holder(),
                    ));
                }
            }
            for (other, host, record) in self.holders(&name, Address::Mac(endpoint.assigned_mac)) {
                // A duplicate IP address has been reported above.
                if record
                    .addresses()
                    .iter()
                    .all(|one| !addresses.contains(one))
                {
                    conflicts.push(same_mac(other, host));
                }
            }
        }
        conflicts
    }
}

/// Returns how to resolve a duplicate IP address on `segment`.
fn duplicate_remedy(segment: &SegmentId) -> String {
    if segment.is_swarm() {
        format!(
            "swarm has allocated it twice; restart one of them (for a task, use `docker service \
             update --force`), and then {RELOAD_SWARM_ALLOCATOR}"
        )
    } else {
        "if their networks are unrelated, recreate one with another --subnet or \
         works.weave.network; otherwise, restart one of them, and give each host its own part of \
         the subnet (`--ip-range`)"
            .into()
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::super::tests::Host;
    use super::*;
    use crate::common::types::Mac;
    use crate::mesh::MeshEvent;
    use crate::network::record::{EndpointRecord, Record};

    #[test]
    fn remote_endpoints_are_counted_and_listed_in_batches() {
        let mut host = Host::new(9);
        host.network("n1", "10.5.0.0/16");
        let core = &mut host.core;
        let segment = SegmentId::of_subnets(["10.5.0.0/16".parse().unwrap()]);
        let here = segment.clone();
        for (peer, number) in (1..=3).flat_map(|peer| (0..600_u16).map(move |n| (peer, n))) {
            let [high, low] = number.to_be_bytes();
            let address = [10, 5, high * 4 + peer, low].into();
            // Every sixth endpoint is on a segment that this host has not joined.
            let record = EndpointRecord {
                segment: match number % 6 {
                    0 => SegmentId::of_name("other"),
                    _ => segment.clone(),
                },
                mac: Mac::of_ip(IpAddr::V4(address)),
                ipv4: Some(address),
                ipv6: None,
                container: None,
                claim: 1,
            };
            let event = MeshEvent::Record {
                owner: PeerId::from_bytes([peer; 16]),
                key: EndpointRecord::key(&format!("{peer}x{number}").parse().unwrap()),
                value: Some(record.encode()),
            };
            core.handle_mesh_event(event);
        }
        let status = core.status();
        assert_eq!(status.endpoints_elsewhere, BTreeMap::from([(here, 1500)]));
        assert_eq!(
            (status.endpoints.len(), status.segments[0].peers.len()),
            (0, 3)
        );
        let (first, next) = core.remote_endpoints(PeerId::from_bytes([0; 16]));
        assert_eq!(
            (first.len(), next),
            (1000, Some(PeerId::from_bytes([3; 16])))
        );
        let (second, next) = core.remote_endpoints(next.unwrap());
        assert_eq!((second.len(), next), (500, None));
    }
}
