//! Finds the endpoints that use an address.

use std::net::IpAddr;

use ipnet::IpNet;
use weave_common::types::{EndpointId, PeerId, SegmentId};

use super::remote::Address;
use super::view::View;

/// An endpoint that has a given address, on any host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AddressUser {
    /// The endpoint, if it is on this host.
    pub endpoint: Option<EndpointId>,
    /// The container's name, once Docker has reported it.
    pub container: Option<String>,
    /// The container or endpoint, as it appears in messages.
    pub description: String,
    /// The ID of its host.
    pub peer: PeerId,
    /// The nickname of its host.
    pub host: String,
    /// Whether the mesh reaches that host.
    pub is_reachable: bool,
}

impl View<'_> {
    /// Returns the endpoints on a segment that have `address`, even on unreachable hosts.
    pub(crate) fn users(&self, segment: &SegmentId, address: IpAddr) -> Vec<AddressUser> {
        let mut users = Vec::new();
        for endpoint in self.local.endpoints_on(segment) {
            if endpoint.has_address(address) {
                users.push(AddressUser {
                    endpoint: Some(endpoint.id().clone()),
                    container: endpoint.container.clone(),
                    description: endpoint.description(),
                    peer: self.local.config.id,
                    host: self.local.config.nickname.clone(),
                    is_reachable: true,
                });
            }
        }

        for holder in self.peers.holders(segment, Address::Ip(address)) {
            let peer = self.peers.get(holder.owner);
            users.push(AddressUser {
                endpoint: None,
                container: holder.record.container.map(str::to_owned),
                description: holder.description(),
                peer: holder.owner,
                host: holder.host().to_owned(),
                is_reachable: peer.is_some_and(|peer| peer.reachable),
            });
        }
        users
    }

    /// Returns the IPv4 address of a local endpoint on a swarm network.
    pub(crate) fn swarm_address(&self, id: &EndpointId) -> Option<IpNet> {
        let endpoint = self.local.endpoint(id)?;
        if !self.local.network_of(endpoint).is_swarm() {
            return None;
        }
        endpoint.spec.ipv4
    }
}
