//! Status types for networks.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use weave_common::types::{EndpointId, Mac, NetworkId, PeerId, SegmentId, Vni};
use weave_common::warnings::Warning;

use super::SelectedTransport;

/// The status of segments, endpoints and transports to peers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NetworkStatus {
    /// The segments that this host has joined.
    pub segments: Vec<SegmentStatus>,
    /// The endpoints of this host.
    pub endpoints: Vec<EndpointStatus>,
    /// Number of remote endpoints on each of those segments.
    pub remote_endpoint_counts: BTreeMap<SegmentId, usize>,
    /// The segments that other hosts have joined.
    pub remote_segments: BTreeSet<SegmentId>,
    /// The transport to each known peer.
    pub transports: Vec<TransportStatus>,
    /// Problems that need an operator's attention.
    pub warnings: Vec<Warning>,
}

/// The state of one segment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SegmentStatus {
    /// The segment's identifier.
    pub segment: SegmentId,
    /// The segment's VXLAN network identifier.
    pub vni: Vni,
    /// The container MTU in bytes.
    pub mtu: u16,
    /// Whether all traffic of the segment between hosts is encrypted.
    pub encrypted: bool,
    /// The local Docker networks on the segment.
    pub networks: Vec<NetworkId>,
    /// The subnets of the segment's networks.
    pub subnets: Vec<IpNet>,
    /// The other peers that have endpoints on it.
    pub peers: Vec<PeerId>,
}

/// The state of one endpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct EndpointStatus {
    /// Docker's endpoint ID, truncated to 12 characters for remote endpoints.
    pub endpoint: EndpointId,
    /// The endpoint's segment.
    pub segment: SegmentId,
    /// The Docker network ID, for local endpoints only. Status reports have the network's name
    /// instead, and for a remote endpoint that of the local network on the same segment.
    pub network: Option<String>,
    /// The container's name, once Docker has reported it.
    pub container: Option<String>,
    /// The container's ID, for local endpoints only.
    ///
    /// Status reports fill it in.
    pub container_id: Option<String>,
    /// The endpoint's IP addresses.
    pub addresses: Vec<IpAddr>,
    /// The endpoint's MAC address.
    pub mac: Mac,
    /// The name of the host that has the endpoint.
    pub host: String,
    /// The peer that has the endpoint, for remote endpoints only.
    pub peer: Option<PeerId>,
    /// Whether the endpoint is on this host.
    pub local: bool,
}

/// The recipients of one segment's multicast and address resolution requests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct MulticastStatus {
    /// The segment's identifier.
    pub segment: SegmentId,
    /// The IDs of the local Docker networks on the segment. Status reports replace them with names.
    pub networks: Vec<String>,
    /// Why this host floods multicast regardless of listeners, if it does.
    pub multicast_flooded: Option<String>,
    /// Why this host floods ARP requests and neighbour solicitations, if it does.
    pub arp_flooded: Option<String>,
    /// The groups that have listeners, except those that are always flooded.
    pub groups: Vec<GroupStatus>,
    /// The hosts that receive all groups, including this one.
    pub flooded_hosts: Vec<FloodedHost>,
}

/// A multicast group and its listeners.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct GroupStatus {
    /// The group's address.
    pub group: IpAddr,
    /// The nicknames of the hosts whose containers listen to the group.
    pub hosts: Vec<String>,
}

/// A host that receives all multicast groups.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct FloodedHost {
    /// The host's nickname.
    pub host: String,
    /// Why the host receives all groups.
    pub reason: String,
}

/// The transport to one peer.
///
/// The caller fills in the nickname and the MTU.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TransportStatus {
    /// The peer.
    pub peer: PeerId,
    /// The peer's nickname.
    pub nickname: String,
    /// The peer's underlay address.
    pub address: Option<IpAddr>,
    /// The largest container IP packet that the path carries, in bytes.
    #[serde(rename = "mtu_bytes")]
    pub mtu: Option<u16>,
    /// The transport and the reason for it.
    #[serde(flatten)]
    pub selected: SelectedTransport,
}
