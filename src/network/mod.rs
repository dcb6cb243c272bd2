//! The domain: networks, the segments they are made of, the endpoints on them.

mod address_spec;
mod core;
mod device_worker;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod networks;
mod record;
pub mod services;
mod status;
pub mod transport;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use thiserror::Error;

pub use self::address_spec::AddressSpec;
pub use self::core::CoreConfig as Config;
pub use self::networks::{Networks, Stores};
pub use self::status::{EndpointStatus, NetworkStatus, RouteStatus, SegmentStatus};
use crate::types::{EndpointId, Mac, NetworkId, ParseError, PeerId, SegmentId, Vni};

/// The option that carries a network's VNI from the swarm manager to all nodes.
pub const VNI_OPTION: &str = "works.weave.vni";

/// What a host is called where containers are named that have addresses: no container has a colon in its name.
pub const HOST: &str = "weave:expose";

/// A host with an address of a network, as people are told.
const EXPOSED: &str = "`weave expose`";

/// A Docker network, as the Engine describes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkSpec {
    /// The network's identifier.
    pub id: NetworkId,
    /// The subnets with their gateways, IPv4 first.
    pub pools: Vec<Pool>,
    /// What the user, or the swarm manager, asked for.
    pub options: NetworkOptions,
}

/// A subnet of a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pool {
    /// The subnet.
    pub subnet: IpNet,
    /// The gateway's address, where Docker's IPAM has set one aside.
    pub gateway: Option<IpNet>,
}

/// A network's options, parsed and checked.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkOptions {
    /// `works.weave.vni`: chosen by the swarm manager; its presence makes the network global.
    pub vni: Option<Vni>,
    /// `works.weave.network`: the segment of a local-scope network.
    pub segment: Option<String>,
    /// The value of `com.docker.network.driver.mtu`, in bytes.
    pub mtu: Option<u16>,
    /// The value of `works.weave.multicast`.
    pub multicast: Option<bool>,
    /// `--internal`: no way out.
    pub internal: bool,
    /// `encrypted`, as on Docker's overlay: its frames travel through the tunnel alone.
    #[serde(default)]
    pub encrypted: bool,
    /// `com.docker.network.container_iface_prefix`: what the interfaces' names in containers begin
    /// with.
    #[serde(default)]
    pub interface_prefix: Option<String>,
    /// Whether `weave attach` or `weave expose` defined the network, rather than Docker.
    #[serde(default)]
    pub for_attachments: bool,
}

/// An endpoint, as the Engine asks for it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointSpec {
    /// The network it is on.
    pub network: NetworkId,
    /// The endpoint's identifier.
    pub endpoint: EndpointId,
    /// The container's address with the subnet's prefix length.
    pub ipv4: Option<IpNet>,
    /// The container's address with the subnet's prefix length.
    pub ipv6: Option<IpNet>,
    /// The MAC address that the user chose.
    pub mac: Option<Mac>,
    /// Whether multicast is to go this way, where the container's user says so and not the network.
    #[serde(default)]
    pub wants_multicast: Option<bool>,
}

/// What Docker needs to attach a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attachment {
    /// The interface, in the host's namespace, that Docker is to move into the container.
    pub interface: String,
    /// What its name in the container is to begin with, where the network's user says so.
    pub prefix: Option<String>,
    /// Destinations that are directly connected there.
    pub connected_routes: Vec<IpNet>,
}

/// An endpoint that a container uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Joined {
    /// The network it is on.
    pub network: NetworkId,
    /// The segment that network is part of.
    pub segment: SegmentId,
    /// The subnets of that network.
    pub subnets: Vec<IpNet>,
    /// The file of the container's network namespace, as Docker names it. Docker mounts the
    /// namespace there only when the container starts.
    pub sandbox: PathBuf,
}

/// The endpoints that this host's containers use.
pub type JoinedEndpoints = BTreeMap<EndpointId, Joined>;

/// This host's endpoints, by network. Networks without endpoints are included.
pub type EndpointsByNetwork = BTreeMap<NetworkId, BTreeSet<EndpointId>>;

/// The peers that take part in segments of this host, and the largest packets, in bytes, that VXLAN carries between
/// containers of both.
pub type SharedPeers = BTreeMap<PeerId, u16>;

/// Why a network or endpoint is not as Docker asked.
#[derive(Debug, Error, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum NetworkError {
    /// The network was never created here, or its definition was lost.
    #[error("network {0} is not known on this host")]
    UnknownNetwork(NetworkId),
    /// The endpoint was never created here.
    #[error("endpoint {0} is not known on this host")]
    UnknownEndpoint(EndpointId),
    /// An option cannot be obeyed.
    #[error("network option {option}: {source}")]
    Option {
        /// The name of the option.
        option: String,
        /// The expected value, and the one that came.
        source: ParseError,
    },
    /// Nothing says who may be a peer, so that encryption would keep nobody out.
    #[error(
        "option encrypted: a network of this host alone can be encrypted only where a password protects \
         the mesh; set the same WEAVE_PASSWORD on all hosts, or make the network in a swarm"
    )]
    Unprotected,
    /// Another endpoint of the segment has the address.
    #[error(
        "address {address} is already used by {holder} on host {host}; {}",
        match holder.as_str() {
            EXPOSED => "take it back there with `weave hide`, and expose one that docker gives to no container",
            _ => "give each host its own part of the subnet with `docker network create --ip-range`, or let the plugin hand \
                  out addresses with `--ipam-driver`",
        }
    )]
    AddressInUse {
        /// The address.
        address: std::net::IpAddr,
        /// The container, or the endpoint, that has it.
        holder: String,
        /// The nickname of the peer where it runs.
        host: String,
    },
    /// Another network of this host has the same VNI, which follows from the names of both segments.
    #[error(
        "network {network} would get the VNI that network {other} has on this host: create it with another subnet, or \
         with `-o works.weave.network=NAME`, the same on all hosts"
    )]
    VniInUse {
        /// The network that cannot be made.
        network: NetworkId,
        /// The one that has the VNI.
        other: NetworkId,
    },
    /// No unused VNI was found.
    #[error("no unused VNI is left for network {0}")]
    NoVni(NetworkId),
    /// The kernel's devices could not be set up.
    #[error("{0}")]
    Datapath(String),
    /// The state could not be made durable; nothing was changed.
    #[error("the state cannot be stored: {0}")]
    Store(String),
}
