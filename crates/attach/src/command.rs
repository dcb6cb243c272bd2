//! The `attach`, `detach`, `expose` and `hide` commands. The doc comments are also their help text.

use clap::{ArgAction, Subcommand};
use serde::{Deserialize, Serialize};
use thiserror::Error;
use weave_common::types::DnsName;
use weave_network::AddressSpec;

use super::target::Target;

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
    /// Let this host reach the containers on a network
    Expose {
        /// Register the addresses in weaveDNS under this name, with or without the domain
        #[arg(short = 'h', long, value_name = "NAME")]
        name: Option<DnsName>,
        /// Do not masquerade (NAT) traffic between an address's subnet and other networks
        #[arg(long = "without-masquerade", action = ArgAction::SetFalse)]
        masquerade: bool,
        /// Docker networks (default: the default subnet), or addresses, to which this host also routes
        /// other clients: `10.2.1.5/24`, `net:10.2.1.0/24` or `net:default`
        #[arg(value_name = "NETWORK")]
        addresses: Vec<Target>,
    },
    /// Remove this host from a network that it has exposed
    Hide {
        /// Networks or addresses, as passed to `weave expose` (default: all)
        #[arg(value_name = "NETWORK")]
        addresses: Vec<Target>,
    },
}

/// An error from executing an [`AttachCommand`].
#[derive(Debug, Error)]
pub enum AttachError {
    /// The attachments could not be persisted, so nothing was changed.
    #[error("{0}")]
    Store(String),
    /// The command was rejected for the given reason.
    #[error("{0}")]
    Refused(String),
    /// The daemon is shutting down.
    #[error("the daemon is shutting down")]
    Stopped,
}
