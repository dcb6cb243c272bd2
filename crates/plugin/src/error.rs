//! Errors returned to Docker by the plugin.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use ipnet::IpNet;
use thiserror::Error;
use weave_common::types::{NetworkId, ParseError};
use weave_docker::engine::EngineError;
use weave_gateway::{LabelError, NoGateway};
use weave_ipam::IpamError;
use weave_labels::fixed_ip::{FIXED_IP, InvalidFixedIp};
use weave_labels::keys::UnknownKey;
use weave_linux::interfaces::InterfaceAddress;
use weave_network::{AddressUser, NetworkError};
use weave_policy::AdmitError;

use super::bridge_options::BridgeOption;
use super::handover::Rival;
use super::name_owners::OwnerError;
use super::verdict::Refusal;

/// An error from handling a plugin call.
#[derive(Debug, Error)]
pub enum CallError {
    /// The method is not implemented.
    #[error("method not implemented")]
    UnknownMethod,
    /// The request has no body.
    #[error(
        "Docker retried this call with an empty body, which happens when the plugin is restarted \
         during a call; try again"
    )]
    EmptyBody,
    /// The request body is not the expected JSON.
    #[error("invalid request body: {0}")]
    Request(#[from] serde_json::Error),
    /// The drivers were not ready in time.
    #[error("the daemon is still starting; try again")]
    Starting,
    /// The plugin runs without a daemon. Holds the cause and the remedy.
    #[error("the plugin failed to start: {0}")]
    FailedStart(String),
    /// The daemon is shutting down.
    #[error("the daemon is shutting down")]
    Stopped,
    /// The network would get the scope from before the Engine joined or left a swarm.
    #[error(
        "this engine has just joined or left a swarm, and the plugin is restarting to change the \
         scope of new networks; try again in a few seconds, or see `weave status` if this persists"
    )]
    ScopeChanging,
    /// The handler timed out.
    #[error("timed out after {0:?}")]
    Timeout(Duration),
    /// A field of the request is invalid.
    #[error("{field}: {source}")]
    Field {
        /// The name of the field in the request.
        field: &'static str,
        /// The expected and actual values.
        source: ParseError,
    },
    /// A label or an option is mistyped or misplaced.
    #[error(transparent)]
    UnknownKey(#[from] UnknownKey),
    /// One of the container's names leads to data on another host.
    #[error(transparent)]
    NameOwner(#[from] OwnerError),
    /// An option works only on Docker's bridge.
    #[error(transparent)]
    BridgeOption(#[from] BridgeOption),
    /// The network subsystem returned an error.
    #[error(transparent)]
    Network(#[from] NetworkError),
    /// Docker has allocated an address that a running container on this host still has.
    #[error(
        "Docker has allocated the address {address}, which {holder} on this host still uses; \
         restart that container, or choose another address"
    )]
    AddressReused {
        /// The new endpoint's address.
        address: IpAddr,
        /// The container, as it appears in messages.
        holder: String,
    },
    /// Network policy refused the container.
    #[error(transparent)]
    Policy(#[from] AdmitError),
    /// A label for the gateways is malformed.
    #[error(transparent)]
    GatewayLabel(#[from] LabelError),
    /// The container must not start.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The container's gateway does not work.
    #[error(transparent)]
    Gateway(#[from] NoGateway),
    /// A task cannot have its fixed address.
    #[error("label {FIXED_IP}: {0}")]
    FixedIp(#[from] FixedIpError),
    /// IPAM returned an error.
    #[error(transparent)]
    Ipam(#[from] IpamError),
    /// Querying Docker's version failed.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// The network is unknown, and fetching its definition from Docker failed.
    #[error(
        "network {network} is unknown on this host, and its definition could not be fetched from \
         Docker: {source}; if this persists, remove and recreate the network"
    )]
    Definition {
        /// The network's identifier.
        network: NetworkId,
        /// The error from Docker's API.
        source: EngineError,
    },
    /// Docker's definition is needed to select a network's segment, and fetching it failed.
    #[error(
        "cannot tell whether network {network} spans hosts, because querying Docker failed: \
         {source}; try again, or create the network with `-o works.weave.network=NAME`"
    )]
    Undecided {
        /// The network's identifier.
        network: NetworkId,
        /// The error from Docker's API.
        source: EngineError,
    },
    /// Docker's definition is needed to check a new network, and fetching it failed.
    #[error("cannot check network {network}, because querying Docker failed: {source}; try again")]
    Unchecked {
        /// The network's identifier.
        network: NetworkId,
        /// The error from Docker's API.
        source: EngineError,
    },
    /// A network is confined to this host, although its name suggests that it spans hosts.
    #[error(
        "network {network} is separate from the network of the same name on host {host}, because \
         its subnet is one that is assigned automatically; {remedy}"
    )]
    SplitNetwork {
        /// The network's name.
        network: String,
        /// The nickname of the other host.
        host: String,
        /// How to join or separate the networks.
        remedy: String,
    },
    /// A segment spans hosts, but each of them would choose a subnet of its own for it.
    #[error(
        "each host would choose another subnet for network {0}, because the IPAM driver was not \
         given its name; add `--ipam-opt works.weave.network={0}`, or specify the IPv4 subnet and \
         any IPv6 one; in Compose, use `ipam.options`, or `ipam.config` in versions 2.0 to 5.1"
    )]
    UnnamedPool(String),
    /// The subnet could not be compared with those of Docker's bridges.
    #[error(
        "failed to list this host's addresses, which the subnet must not overlap: {0}; try again"
    )]
    Interfaces(#[source] std::io::Error),
    /// Containers would have two interfaces on the same subnet.
    #[error(
        "subnet {subnet} overlaps {} on this host's Docker bridge {}; choose another subnet with \
         --subnet",
        .bridge.net.trunc(), .bridge.interface
    )]
    BridgeOverlap {
        /// The requested subnet.
        subnet: IpNet,
        /// The bridge with the overlapping subnet.
        bridge: InterfaceAddress,
    },
}

/// Why the label [`FIXED_IP`] keeps a container from starting.
#[derive(Debug, Error)]
pub enum FixedIpError {
    #[error(transparent)]
    Invalid(#[from] InvalidFixedIp),
    #[error("failed to look up the task: {0}; check that Docker responds on this node")]
    Lookup(#[from] EngineError),
    #[error("failed to read Docker's containers: {0}; check the permissions of its data root")]
    Files(#[source] std::io::Error),
    #[error(
        "the task's image was removed or is unreadable, and may have set the label; update the service"
    )]
    UnknownImage,
    #[error(
        "address {address} is already used by {} on host {}; {}",
        .user.description, .user.host, .rival.remedy()
    )]
    InUse {
        address: Ipv4Addr,
        user: Box<AddressUser>,
        rival: Rival,
    },
    #[error(
        "address {address} belongs to service {owner}; choose another address, or remove it from \
         that service's label"
    )]
    Foreign {
        address: Ipv4Addr,
        owner: String,
        is_confirmed: bool,
    },
    #[error("{0}; an address that no container has is reclaimed within about a minute")]
    Allocated(#[source] IpamError),
    #[error(transparent)]
    Ipam(IpamError),
    #[error(
        "Docker has given the task {actual} instead of {wanted}; if that recurs, check that the \
         plugin is the network's --ipam-driver"
    )]
    NotApplied { wanted: Ipv4Addr, actual: IpAddr },
    #[error(
        "address {address} is reserved for task {task}; try again, and if swarm has shut that task \
         down, remove its container"
    )]
    Reserved { address: IpAddr, task: String },
}

/// Returns the error for a field with an invalid value.
pub(super) fn invalid(
    field: &'static str,
    expected: &'static str,
    got: impl Into<String>,
) -> CallError {
    in_field(field)(ParseError::new(expected, got))
}

pub(super) fn in_field(field: &'static str) -> impl FnOnce(ParseError) -> CallError {
    move |source| CallError::Field { field, source }
}
