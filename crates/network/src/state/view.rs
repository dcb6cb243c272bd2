//! Builds the status reports.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;
use weave_common::nicknames::Nicknames;
use weave_common::types::{PeerId, SegmentId};
use weave_mesh::Kind;

use super::forwarding::Forwarder;
use super::local::LocalHost;
use super::multicast::{self, DISABLED, Flooding, LocalListeners, MAX_NEXT_HOPS, NeededGroups};
use super::neighbours::MIN_HOSTS;
use super::peers::{Peer, Peers};
use super::{conflicts, container_mtu, segments};
use crate::record::EndpointRecord;
use crate::status::{
    EndpointStatus, FloodedHost, GroupStatus, MulticastStatus, NetworkStatus, SegmentStatus,
    TransportStatus,
};
use crate::{NetworkSpec, PathFault, SelectedTransport, Transport};

/// Approximate number of remote endpoints listed per batch, which takes about a millisecond.
const BATCH_SIZE: usize = 1000;

/// Read access to the parts of the state that status reports show.
pub(crate) struct View<'a> {
    pub(super) local: &'a LocalHost,
    pub(super) peers: &'a Peers,
    pub(super) listeners: &'a LocalListeners,
    pub(super) forwarder: &'a Forwarder,
}

impl View<'_> {
    /// Returns the network status. Remote endpoints are only counted, since this blocks Docker's
    /// calls.
    pub(crate) fn status(&self) -> NetworkStatus {
        let mut segments = Vec::new();
        let mut remote_endpoint_counts = BTreeMap::new();
        for segment in self.local.segments() {
            segments.extend(self.segment_status(segment));
            let count = self.peers.index(segment).endpoint_count();
            remote_endpoint_counts.insert(segment.clone(), count);
        }

        let records = self
            .peers
            .iter()
            .flat_map(|(_, peer)| peer.records(Kind::SEGMENT).iter());
        let names: BTreeSet<_> = records.map(|(name, _)| name).collect();
        let remote_segments = names
            .into_iter()
            .filter_map(|name| SegmentId::parse(str::from_utf8(name).ok()?).ok());

        NetworkStatus {
            segments,
            endpoints: self.local_endpoints(),
            remote_endpoint_counts,
            remote_segments: remote_segments
                .filter(|segment| !segment.is_host_only())
                .collect(),
            transports: self.transports(),
            warnings: conflicts::warnings(self.local, self.peers),
        }
    }

    /// Returns a batch of the remote endpoints on this host's segments, starting at peer `from`,
    /// and the peer at which the next batch starts.
    pub(crate) fn remote_endpoints(&self, from: PeerId) -> (Vec<EndpointStatus>, Option<PeerId>) {
        let mut batch = Vec::new();
        for (peer_id, peer) in self.peers.iter_from(from) {
            if batch.len() >= BATCH_SIZE {
                return (batch, Some(peer_id));
            }

            for (segment, _) in self
                .peers
                .indexes()
                .filter(|(_, index)| index.has_peer(peer_id))
            {
                for endpoint in peer.endpoints_on(segment) {
                    batch.extend(remote_endpoint(peer_id, peer, segment, endpoint));
                }
            }
        }
        (batch, None)
    }

    /// Returns how many of the IPv4 addresses that endpoints have on a segment satisfy `filter`.
    pub(crate) fn count_addresses(
        &self,
        segment: &SegmentId,
        filter: impl Fn(Ipv4Addr) -> bool,
    ) -> usize {
        let local = self
            .local
            .endpoints_on(segment)
            .filter_map(|e| e.record(segment).ipv4);
        let all = local.chain(self.peers.index(segment).ipv4.iter().copied());
        all.filter(|address| filter(*address)).count()
    }

    /// Returns the groups and listeners of each segment.
    pub(crate) fn multicast_status(&self) -> Vec<MulticastStatus> {
        let segments = self.local.segments();
        segments.map(|id| self.segment_multicast(id)).collect()
    }

    fn segment_status(&self, segment: &SegmentId) -> Option<SegmentStatus> {
        let spec = segments::device_spec(self.local, self.peers, segment)?;
        let networks = self.local.networks_on(segment);

        Some(SegmentStatus {
            segment: segment.clone(),
            vni: spec.vni,
            mtu: spec.mtu,
            encrypted: !spec.vxlan,
            networks: networks.map(|network| network.id.clone()).collect(),
            subnets: self.subnets(segment).into_iter().collect(),
            peers: self.peers.index(segment).peers().collect(),
        })
    }

    fn subnets(&self, segment: &SegmentId) -> BTreeSet<IpNet> {
        let networks = self.local.networks_on(segment);
        networks.flat_map(NetworkSpec::subnets).collect()
    }

    fn local_endpoints(&self) -> Vec<EndpointStatus> {
        self.local
            .endpoints()
            .map(|endpoint| EndpointStatus {
                endpoint: endpoint.id().clone(),
                segment: self.local.segment_of(endpoint),
                network: Some(endpoint.spec.network.to_string()),
                container: endpoint.container.clone(),
                container_id: None,
                addresses: endpoint.addresses(),
                mac: endpoint.assigned_mac,
                host: self.local.config.nickname.clone(),
                peer: None,
                local: true,
            })
            .collect()
    }

    pub(crate) fn transports(&self) -> Vec<TransportStatus> {
        let largest_packets = container_mtu::largest_packets(self.local, self.peers);

        // Frames are still forwarded to the endpoints of an unreachable peer.
        self.peers
            .iter()
            .filter(|(_, peer)| peer.reachable || peer.has_endpoints())
            .map(|(id, peer)| TransportStatus {
                peer: id,
                nickname: String::new(),
                address: peer.address,
                mtu: None,
                selected: self.transport_to(id, peer, &largest_packets),
            })
            .collect()
    }

    /// Returns the transport that is in use for a peer, which may differ from the selected one.
    fn transport_to(
        &self,
        id: PeerId,
        peer: &Peer,
        largest_packets: &BTreeMap<&SegmentId, u16>,
    ) -> SelectedTransport {
        let encryption = &self.local.config.encryption;
        if peer.via(id, encryption).is_none() {
            return SelectedTransport {
                transport: Transport::None,
                reason: "the other host's address is not known".to_owned(),
                fault: Some(PathFault::Down),
            };
        }

        let mut selected = match peer.allowed_transport(encryption) {
            Some(selected) => selected.clone(),
            None => SelectedTransport::initial(),
        };

        // Segments with large packets bypass VXLAN, which would puzzle a user who is not told.
        let mut bypassing = Vec::new();
        for (segment, size) in largest_packets {
            if container_mtu::exceeds_vxlan(self.local, id, peer, segment, *size) {
                bypassing.extend(self.subnets(segment).iter().map(ToString::to_string));
            }
        }
        if selected.transport == Transport::Vxlan && !bypassing.is_empty() {
            selected.reason = format!(
                "{}; the tunnel carries {}, where the container MTU exceeds what VXLAN or the \
                 other host supports",
                selected.reason,
                bypassing.join(", "),
            );
        }
        selected
    }

    fn segment_multicast(&self, segment: &SegmentId) -> MulticastStatus {
        // Turn the groups of each host into the hosts of each group.
        let mut listeners = BTreeMap::<IpAddr, BTreeSet<String>>::new();
        let mut flooded_hosts = Vec::new();
        for (host, needed) in self.needed_groups_by_host(segment) {
            match needed {
                Ok(groups) => {
                    for group in groups {
                        listeners.entry(*group).or_default().insert(host.clone());
                    }
                }
                Err(reason) => {
                    let reason = reason.to_string();
                    flooded_hosts.push(FloodedHost { host, reason });
                }
            }
        }
        flooded_hosts.sort();

        let networks = self.local.networks_on(segment);
        let groups = listeners.into_iter().map(|(group, hosts)| GroupStatus {
            group,
            hosts: hosts.into_iter().collect(),
        });
        MulticastStatus {
            segment: segment.clone(),
            networks: networks.map(|network| network.id.to_string()).collect(),
            multicast_flooded: self.why_multicast_is_flooded(segment),
            arp_flooded: self.why_arp_is_flooded(segment),
            groups: groups.collect(),
            flooded_hosts,
        }
    }

    /// Returns a unique name and the needed groups for each host on a segment, including this one.
    fn needed_groups_by_host(&self, segment: &SegmentId) -> Vec<(String, NeededGroups<'_>)> {
        let mut hosts = Vec::new();
        for (id, peer) in self.peers.on_segment(segment) {
            if let Some(nickname) = peer.nickname(segment) {
                hosts.push((id, nickname, multicast::needed_by(peer, segment)));
            }
        }

        let config = &self.local.config;
        let needed_here = self.listeners.needed_groups(self.local, segment);
        hosts.push((config.id, config.nickname.as_str(), needed_here));

        let names = Nicknames::new(hosts.iter().map(|(id, nickname, _)| (*id, *nickname)));
        hosts
            .into_iter()
            .map(|(id, _, needed)| (names.unique(id), needed))
            .collect()
    }

    fn why_multicast_is_flooded(&self, segment: &SegmentId) -> Option<String> {
        match self.forwarder.multicast_flooding(segment)? {
            Flooding::Disabled => Some(DISABLED.to_owned()),
            Flooding::TooManyGroups => Some(format!(
                "there are more than {MAX_NEXT_HOPS} pairs of a group and a host"
            )),
            // Each peer is listed with its own reason.
            Flooding::NoPeerKnown => None,
        }
    }

    fn why_arp_is_flooded(&self, segment: &SegmentId) -> Option<String> {
        if !self.local.is_pruned(segment) {
            Some(DISABLED.to_owned())
        } else if self.forwarder.prunes_resolution(segment) {
            None
        } else {
            Some(format!("the network has fewer than {MIN_HOSTS} hosts"))
        }
    }
}

/// Returns the status of a peer's endpoint, or `None` if `id` is not a valid endpoint ID.
fn remote_endpoint(
    peer_id: PeerId,
    peer: &Peer,
    segment: &SegmentId,
    (id, record): (&[u8], EndpointRecord<'_>),
) -> Option<EndpointStatus> {
    let endpoint = std::str::from_utf8(id).ok()?.parse().ok()?;
    let host = match peer.nickname(segment) {
        Some(nickname) => nickname.to_owned(),
        None => peer_id.short(),
    };

    Some(EndpointStatus {
        endpoint,
        segment: segment.clone(),
        network: None,
        container: record.container.map(str::to_owned),
        container_id: None,
        addresses: record.addresses().collect(),
        mac: record.mac,
        host,
        peer: Some(peer_id),
        local: false,
    })
}

#[cfg(test)]
mod tests {
    use weave_common::types::Mac;
    use weave_mesh::Records;

    use super::super::tests::Host;
    use super::*;

    #[test]
    fn remote_endpoints_are_counted_and_listed_in_batches() {
        let mut host = Host::new(9);
        host.network("n1", "10.5.0.0/16");
        let segment = SegmentId::of_subnets(["10.5.0.0/16".parse().unwrap()]);
        let here = segment.clone();
        let mut records = BTreeMap::<_, Vec<_>>::new();
        for (peer, number) in (1..=3).flat_map(|peer| (0..600_u16).map(move |n| (peer, n))) {
            let [high, low] = number.to_be_bytes();
            let address = [10, 5, high * 4 + peer, low].into();
            // Every sixth endpoint is on a segment that this host has not joined.
            let record = EndpointRecord {
                segment: match number % 6 {
                    0 => "name:other",
                    _ => segment.as_str(),
                },
                mac: Mac::of_ip(IpAddr::V4(address)),
                ipv4: Some(address),
                ipv6: None,
                container: None,
                claim: 1,
            };
            records
                .entry(peer)
                .or_default()
                .push((format!("{peer}x{number}"), record.encode()));
        }
        for (peer, records) in records {
            host.receive(
                PeerId::from_bytes([peer; 16]),
                Kind::ENDPOINT,
                &Records::from_iter(records),
            );
        }

        let state = &host.state;
        let status = state.view().status();
        assert_eq!(
            status.remote_endpoint_counts,
            BTreeMap::from([(here, 1500)])
        );
        assert_eq!(
            (status.endpoints.len(), status.segments[0].peers.len()),
            (0, 3)
        );
        let (first, next) = state.view().remote_endpoints(PeerId::from_bytes([0; 16]));
        assert_eq!(
            (first.len(), next),
            (1000, Some(PeerId::from_bytes([3; 16])))
        );
        let (second, next) = state.view().remote_endpoints(next.unwrap());
        assert_eq!((second.len(), next), (500, None));
    }
}
