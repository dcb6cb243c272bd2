//! Operator commands. The `weave` CLI parses them from its arguments and sends them to the control
//! socket as JSON.
//!
//! Most doc comments in this file are also the text of `weave --help`.

use std::net::IpAddr;

use clap::{ArgAction, Args, Subcommand};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::config::PeerAddress;
use crate::network::AddressSpec;
use crate::types::DnsName;

/// A command for the daemon. Changes are persisted before the daemon responds.
///
/// The response is a list of strings. Unless noted otherwise, they are the affected IP addresses.
#[derive(Debug, Clone, PartialEq, Eq, Subcommand, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum Command {
    /// Connect to other hosts, and reconnect after restarts
    Connect {
        /// Replace all previously configured peers with these
        #[arg(long)]
        replace: bool,
        /// Hosts to connect to: `host`, `host:port`, `address:port` or `[IPv6 address]:port`
        #[arg(value_name = "PEER", required_unless_present = "replace")]
        peers: Vec<PeerAddress>,
    },
    // The response lists the peers that were not targets in the first place.
    /// Stop connecting to the given hosts
    Forget {
        /// Hosts to forget, as listed by `weave status targets`
        #[arg(value_name = "PEER", required = true)]
        peers: Vec<PeerAddress>,
    },
    /// Allocate, claim, look up or release a container's IP addresses
    #[command(subcommand)]
    Ipam(AddressCommand),
    /// Reclaim the IP ranges of a peer that has permanently left
    Rmpeer {
        /// Peer nickname or ID, as shown by `weave status ipam`
        peer: String,
    },
    /// Wait until IP address allocation is ready
    Prime,
    /// Transfers all of this host's IP ranges to another peer.
    #[command(skip)]
    Reset,
    /// Attaches or detaches a container or this host.
    #[command(flatten)]
    Attachments(AttachCommand),
    /// Add a weaveDNS entry for a container or for IP addresses
    DnsAdd(DnsEntryArgs),
    /// Remove a weaveDNS entry that was added with `dns-add`
    DnsRemove(DnsEntryArgs),
    /// Look up a name in weaveDNS
    DnsLookup {
        /// Name to look up, with or without the domain
        name: DnsName,
    },
    /// Enables or disables a component. The response is its new state, `true` or `false`.
    #[command(skip)]
    Switch {
        /// The component to enable or disable.
        part: Component,
        /// The desired state. `None` keeps the stored state, and enables a component that has none.
        on: Option<bool>,
    },
}

/// Subcommands of `weave ipam`.
#[derive(Debug, Clone, PartialEq, Eq, Subcommand, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
pub enum AddressCommand {
    /// Allocate an IP address for a container, or print the one it already has in the subnet
    Allocate {
        /// Container ID
        container: String,
        /// Subnet to allocate from, instead of the default subnet
        subnet: Option<IpNet>,
    },
    /// Reserve a specific IP address for a container
    Claim {
        /// Container ID
        container: String,
        /// IP address in CIDR notation, such as 10.32.0.5/12
        address: IpNet,
    },
    /// Print a container's IP addresses
    Lookup {
        /// Container ID
        container: String,
    },
    /// Release one or all of a container's IP addresses
    Release {
        /// Container ID
        container: String,
        /// IP address to release (default: all)
        address: Option<IpAddr>,
    },
}

/// Commands that attach containers or this host to a network without going through Docker.
#[derive(Debug, Clone, PartialEq, Eq, Subcommand, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
pub enum AttachCommand {
    /// Attach a running container, adding one interface per IP address
    #[command(allow_missing_positional = true)]
    Attach {
        /// Do not route the container's multicast traffic through the first interface
        #[arg(long = "no-multicast-route", action = ArgAction::SetFalse)]
        multicast_route: bool,
        /// Do not register these addresses in weaveDNS
        #[arg(long)]
        without_dns: bool,
        /// Addresses to add: `10.2.1.5/24`, `net:10.2.1.0/24` or `net:default` (the default)
        #[arg(value_name = "ADDRESS")]
        addresses: Vec<AddressSpec>,
        /// Container name or ID
        container: String,
    },
    /// Remove IP addresses from a container
    #[command(allow_missing_positional = true)]
    Detach {
        /// Addresses to remove, as passed to `weave attach` (default: all)
        #[arg(value_name = "ADDRESS")]
        addresses: Vec<AddressSpec>,
        /// Container name or ID
        container: String,
    },
    /// Give this host an IP address on a container network
    Expose {
        /// Register the addresses in weaveDNS under this name, with or without the domain
        #[arg(short = 'h', long, value_name = "NAME")]
        name: Option<DnsName>,
        /// Do not masquerade (NAT) traffic between the subnet and other networks
        #[arg(long = "without-masquerade", action = ArgAction::SetFalse)]
        masquerade: bool,
        /// Addresses to add: `10.2.1.5/24`, `net:10.2.1.0/24` or `net:default` (the default)
        #[arg(value_name = "ADDRESS")]
        addresses: Vec<AddressSpec>,
    },
    /// Remove this host's IP addresses from container networks
    Hide {
        /// Addresses to remove, as passed to `weave expose` (default: all)
        #[arg(value_name = "ADDRESS")]
        addresses: Vec<AddressSpec>,
    },
}

/// Arguments of `weave dns-add` and `weave dns-remove`.
#[derive(Debug, Clone, PartialEq, Eq, Args, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DnsEntryArgs {
    /// IP addresses and a container name or ID (default: all of the container's addresses)
    #[arg(required = true, value_name = "ADDRESS|CONTAINER")]
    pub what: Vec<String>,
    /// DNS name, with or without the domain (default: the container's name)
    #[arg(short = 'h', long, value_name = "NAME")]
    pub name: Option<DnsName>,
}

/// A component of the daemon that can be enabled and disabled at runtime.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Component {
    /// The legacy drivers `weave` and `weavemesh`, and the `weave` network.
    Plugin,
    /// The Docker API proxy.
    Proxy,
}

/// An error from executing a [`Command`].
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum ControlError {
    /// The change could not be persisted and was not applied.
    #[error("failed to save the change: {0}")]
    Store(String),
    /// The command was rejected for the given reason.
    #[error("{0}")]
    Refused(String),
    /// The daemon is shutting down.
    #[error("the daemon is shutting down")]
    Stopped,
}
