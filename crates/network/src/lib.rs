//! Networks, segments and endpoints.
//!
//! A Docker network belongs to a segment, which is a layer 2 broadcast domain that spans hosts.
//! Peers gossip their segments and endpoints, and each host derives its forwarding tables from
//! those records. [`Networks`] is the entry point.

mod address_spec;
mod device_worker;
mod directory;
#[cfg(any(test, feature = "test-utils"))]
pub mod fuzz;
#[cfg(test)]
mod golden;
mod networks;
pub mod record;
mod state;
mod status;
#[cfg(any(test, feature = "test-utils"))]
mod testing;
mod transport;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use thiserror::Error;
pub use weave_common::labels::keys::VNI_OPTION;
use weave_common::types::{EndpointId, Mac, NetworkId, ParseError, PeerId, SegmentId, Vni};

pub use self::address_spec::AddressSpec;
pub use self::directory::{NetworkDirectory, NetworkRecord};
pub use self::networks::{Networks, Stores};
pub use self::record::Listeners;
pub use self::state::AddressUser;
pub use self::status::{
    EndpointStatus, FloodedHost, GroupStatus, MulticastStatus, NetworkStatus, SegmentStatus,
    TransportStatus,
};
pub use self::transport::{EncryptionSettings, PathFault, SelectedTransport, Transport};

/// How [`HOST`](weave_common::types::HOST) appears in messages.
const EXPOSED: &str = "`weave expose`";

/// How to stop swarm from allocating addresses that are in use.
///
/// A leader that is elected while its plugin is disabled fails to restore the allocations of our
/// networks, and never restores those of running tasks later
/// (`tests/findings/swarm_forgets_addresses_without_the_driver.sh`). Only another election does.
pub const RELOAD_SWARM_ALLOCATOR: &str =
    "restart Docker on the swarm leader while the plugin is enabled on all managers";

/// This peer's identity and network settings.
#[derive(Debug, Clone)]
pub struct Config {
    /// This peer's ID.
    pub id: PeerId,
    /// This host's nickname.
    pub nickname: String,
    /// The settings that decide where frames may be sent in plaintext.
    pub encryption: EncryptionSettings,
    /// Upper limit on the container MTU in bytes (`WEAVE_MTU`).
    pub mtu: Option<u16>,
    /// Default for networks without a multicast option (`WEAVE_MULTICAST`).
    pub multicast: bool,
}

/// The definition of a Docker network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkSpec {
    /// The network ID.
    pub id: NetworkId,
    /// The subnets with their gateways, IPv4 first.
    pub pools: Vec<Pool>,
    /// Options set by the user or the swarm manager.
    pub options: NetworkOptions,
}

impl NetworkSpec {
    /// Returns the segment that the network belongs to.
    pub fn segment(&self) -> SegmentId {
        if self.is_swarm() && !self.has_given_segment() {
            return SegmentId::of_swarm_network(&self.id);
        }
        if let Some(name) = &self.options.segment
            && !self.is_swarm()
        {
            return SegmentId::of_name(name);
        }

        match &self.options.sharing {
            Sharing::Segment(segment) => segment.clone(),
            Sharing::ByName(name) => SegmentId::of_name(name),
            Sharing::HostOnly(network) | Sharing::Undecided { network, .. } => {
                SegmentId::of_host_network(network)
            }
            Sharing::BySubnets if self.pools.is_empty() => SegmentId::of_name(self.id.as_str()),
            Sharing::BySubnets => SegmentId::of_subnets(self.subnets()),
        }
    }

    /// Returns whether the network's subnets select its segment.
    pub fn is_shared_by_subnets(&self) -> bool {
        self.segment() == SegmentId::of_subnets(self.subnets())
    }

    fn is_swarm(&self) -> bool {
        self.options.vni.is_some()
    }

    /// Returns whether the segment is given, as it is if `weave expose` has copied a network.
    fn has_given_segment(&self) -> bool {
        matches!(self.options.sharing, Sharing::Segment(_))
    }

    /// Returns the subnets, IPv4 first.
    pub fn subnets(&self) -> impl Iterator<Item = IpNet> {
        self.pools.iter().map(|pool| pool.subnet)
    }

    fn has_subnet(&self, subnet: IpNet) -> bool {
        self.subnets().any(|own| own == subnet)
    }
}

/// Selects which networks on other hosts share the segment of a local-scope network that has no
/// `works.weave.network` driver option.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Sharing {
    /// Networks and attachments with the same subnets, whatever their names.
    #[default]
    BySubnets,
    /// Networks with this name, which the user has passed to our IPAM driver.
    ByName(String),
    /// Networks of any scope on this segment. It is that [of a name and subnets](SegmentId::of_network),
    /// or that of the network named in `weave expose`.
    Segment(SegmentId),
    /// None, because an allocator chose a subnet of the Docker network with this ID.
    HostOnly(NetworkId),
    /// None so far. Docker's definition of this network decides before it gets its first endpoint.
    Undecided {
        /// The Docker network.
        network: NetworkId,
        /// The subnets that an allocator could have chosen when the network was created, or `None`
        /// if Docker did not respond then. Its address pools can change later.
        choosable: Option<Vec<IpNet>>,
    },
}

/// A subnet of a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pool {
    /// The subnet.
    pub subnet: IpNet,
    /// The gateway address, if IPAM reserved one.
    pub gateway: Option<IpNet>,
}

/// A network's validated options.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkOptions {
    /// `works.weave.vni`: the VNI allocated by the swarm manager. Only swarm networks have it.
    pub vni: Option<Vni>,
    /// `works.weave.network`: the segment of a local-scope network.
    pub segment: Option<String>,
    /// Selects the segment if neither `vni` nor `segment` is set.
    pub sharing: Sharing,
    /// The value of `com.docker.network.driver.mtu`, in bytes.
    pub mtu: Option<u16>,
    /// The value of `works.weave.multicast`.
    pub multicast: Option<bool>,
    /// `--internal`: the network has no external connectivity.
    pub internal: bool,
    /// `encrypted`, as for Docker's overlay driver: frames only use the encrypted tunnel.
    pub encrypted: bool,
    /// `com.docker.network.container_iface_prefix`: prefix of interface names in containers.
    pub interface_prefix: Option<String>,
    /// Whether `weave attach` or `weave expose` defined the network, rather than Docker.
    pub for_attachments: bool,
    /// `works.weave.prune=false`: multicast and ARP requests are sent to all hosts.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub flood: bool,
    /// `works.weave.dns=false`: the containers' queries are left to Docker.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub without_dns: bool,
    /// `works.weave.gateway`: containers have their default route through our gateway.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub gateway: bool,
    /// Whether the network's name and labels, which Docker does not pass to a driver, must still be
    /// checked before it gets its first endpoint.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unchecked: bool,
    /// The options for network policy.
    #[serde(flatten)]
    pub access: AccessOptions,
}

/// A network's options for network policy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessOptions {
    /// `works.weave.allow`: the sources that may connect to every container on the network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allow: Option<Arc<str>>,
    /// `works.weave.audit`: denials are recorded instead of enforced.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub audit: bool,
}

/// An endpoint as requested by Docker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointSpec {
    /// The network that the endpoint belongs to.
    pub network: NetworkId,
    /// The endpoint ID.
    pub endpoint: EndpointId,
    /// The container's IPv4 address with the subnet's prefix length.
    pub ipv4: Option<IpNet>,
    /// The container's IPv6 address with the subnet's prefix length.
    pub ipv6: Option<IpNet>,
    /// The requested MAC address, if any.
    pub mac: Option<Mac>,
    /// Whether to route multicast through this endpoint. Overrides the network's option.
    pub wants_multicast: Option<bool>,
}

impl EndpointSpec {
    fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        let with_prefix = self.ipv4.into_iter().chain(self.ipv6);
        with_prefix.map(|net| net.addr())
    }
}

/// The interface and routes that Docker needs to attach a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attachment {
    /// The interface in the host namespace that Docker moves into the container.
    pub interface: String,
    /// Prefix of the interface name inside the container, if the network sets one.
    pub prefix: Option<String>,
    /// Destinations that are directly connected through the interface.
    pub connected_routes: Vec<IpNet>,
    /// The MTU of the interface, in bytes.
    pub mtu: u16,
}

/// An endpoint that is joined to a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Joined {
    /// The network that the endpoint belongs to.
    pub network: NetworkId,
    /// The network's segment.
    pub segment: SegmentId,
    /// The network's subnets.
    pub subnets: Vec<IpNet>,
    /// Path of the container's network namespace, as reported by Docker. The namespace is only
    /// mounted there once the container starts.
    pub sandbox: PathBuf,
    /// Whether weaveDNS resolves the network's names in the container.
    pub resolves_names: bool,
}

/// The local endpoints that are joined to a container.
pub type JoinedEndpoints = BTreeMap<EndpointId, Joined>;

/// An endpoint that has a bridge port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndpointPort {
    /// The segment of the endpoint's network.
    pub segment: SegmentId,
    /// The endpoint's MAC address.
    pub mac: Mac,
    /// The endpoint's IP addresses.
    pub addresses: Vec<IpAddr>,
    /// The subnets of those addresses.
    pub subnets: Vec<IpNet>,
    /// The path of the container's network namespace. It is empty for the host.
    pub sandbox: PathBuf,
    /// The options of the endpoint's network. They do not apply to the host.
    pub access: AccessOptions,
}

impl EndpointPort {
    /// Returns whether the endpoint is the host's own, from `weave expose`.
    pub fn is_host(&self) -> bool {
        self.sandbox.as_os_str().is_empty()
    }
}

/// The local endpoints that have a bridge port, including those of the host.
pub type EndpointPorts = BTreeMap<EndpointId, EndpointPort>;

/// The segments that use pruning, with the bridge port names of their local containers.
pub type PrunedPorts = BTreeMap<SegmentId, BTreeSet<String>>;

/// This host's endpoints, by network. Networks without endpoints are included.
pub type EndpointsByNetwork = BTreeMap<NetworkId, BTreeSet<EndpointId>>;

/// The peers that share a segment with this host, each with the size in bytes of the largest
/// container packet that VXLAN has to carry to it.
pub type SharedPeers = BTreeMap<PeerId, u16>;

/// Why the multicast listeners among a segment's local containers are not known.
#[derive(Debug, Error)]
pub enum ListenersUnknown {
    /// The containers have not had time to answer the initial queries.
    #[error("its listeners are not known yet")]
    Learning,
    /// The socket on the segment's bridge could not be opened or read.
    #[error("cannot read membership reports from its bridge: {0}")]
    Socket(io::Error),
}

/// An error from a network or endpoint operation.
#[derive(Debug, Error, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum NetworkError {
    /// The network was never created here, or its definition was lost.
    #[error("network {0} is not known on this host")]
    UnknownNetwork(NetworkId),
    /// The endpoint was never created here.
    #[error("endpoint {0} is not known on this host")]
    UnknownEndpoint(EndpointId),
    /// A network option has an invalid value.
    #[error("network option {option}: {source}")]
    Option {
        /// The name of the option.
        option: String,
        /// The expected and the actual value.
        source: ParseError,
    },
    /// Another endpoint on the segment already uses the address.
    #[error(
        "address {address} is already used by {holder} on host {host}; {}",
        match holder.as_str() {
            EXPOSED => "release it there with `weave hide`, and expose an address that Docker \
                        does not assign to containers",
            _ => "the networks on both hosts are one, because they have the same --subnet or \
                  works.weave.network; if they are unrelated, change that on one host; otherwise, \
                  give each host its own part of the subnet with \
                  `docker network create --ip-range`, or let the plugin allocate addresses with \
                  `--ipam-driver`",
        }
    )]
    AddressInUse {
        /// The address.
        address: IpAddr,
        /// The container or endpoint that uses it.
        holder: String,
        /// The nickname of the holder's host.
        host: String,
    },
    /// Swarm has allocated an address that a container on another host already uses.
    #[error(
        "address {address} is already used by {holder} on host {host}, but swarm has allocated it \
         again; try again, and if this recurs, {RELOAD_SWARM_ALLOCATOR}"
    )]
    SwarmAddressInUse {
        /// The address.
        address: IpAddr,
        /// The container that uses it.
        holder: String,
        /// The nickname of the holder's host.
        host: String,
    },
    /// The network's segment name hashes to the same VNI as that of another local network.
    #[error(
        "cannot create network {network}: its VNI collides with that of network {other} on this \
         host; use another subnet, or pass the same `-o works.weave.network=NAME` on all hosts"
    )]
    VniInUse {
        /// The network that could not be created.
        network: NetworkId,
        /// The network that already uses the VNI.
        other: NetworkId,
    },
    /// All VNIs are in use.
    #[error("cannot allocate a VNI for network {0}: all are in use")]
    NoVni(NetworkId),
    /// The kernel's devices could not be set up.
    #[error("{0}")]
    Datapath(String),
    /// The state could not be persisted, and the change was rolled back.
    #[error("failed to persist network state: {0}")]
    Store(String),
}
