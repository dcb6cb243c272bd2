//! Operator commands. The `weave` CLI parses them from its arguments and sends them to the control
//! socket as JSON.
//!
//! Most doc comments in this file are also the text of `weave --help`.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use weave_attach::AttachCommand;
use weave_common::peer_address::PeerAddress;
use weave_common::types::{DnsName, PeerId, Secret, SegmentId};
use weave_policy::Traffic;

use crate::status::ReportSource;

/// Timeout for a request on the control socket.
///
/// Ring bootstrap and takeovers wait for other peers, and the allocator itself gives up after eight
/// seconds. The longer timeout also lets an operator get a response from an overloaded host.
pub(crate) const COMMAND_TIMEOUT: Duration = Duration::from_secs(12);

/// The daemon, as seen by the control socket.
pub(crate) trait Control: ReportSource {
    /// Executes a command and returns its output, as described in [`Command`].
    ///
    /// Callers drop the future after [`COMMAND_TIMEOUT`], so it may be cancelled at any await point.
    fn command(
        &self,
        command: Command,
    ) -> impl Future<Output = Result<Vec<String>, ControlError>> + Send;
}

/// A command for the daemon. Changes are persisted before the daemon responds.
///
/// The response is a list of strings. Unless noted otherwise, they are the affected IP addresses.
#[derive(Debug, Clone, PartialEq, Eq, Subcommand, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub(crate) enum Command {
    /// Connect to other hosts or admit them, and reconnect after restarts
    Connect {
        /// Replace all previously configured hosts with these
        #[arg(long)]
        replace: bool,
        /// Hosts to connect to: `host`, `host:port`, `address:port`, `[IPv6 address]:port`, or the ID of a waiting host
        #[arg(value_name = "HOST", required_unless_present = "replace")]
        peers: Vec<PeerAddress>,
    },
    // The response lists the peers that were not targets in the first place.
    /// Stop connecting to the given hosts; to shut one out, use `weave remove`
    Forget {
        /// Hosts to forget, as listed by `weave status hosts`
        #[arg(value_name = "HOST", required = true)]
        peers: Vec<PeerAddress>,
    },
    /// Allocate, claim, look up or release a container's IP addresses
    #[command(subcommand)]
    Ipam(AddressCommand),
    /// Takes over the IP ranges of a dead peer and forgets it. Unlike [`PasswordCommand::Evict`],
    /// this records no removal, because the peer may still have the password.
    #[command(skip)]
    Rmpeer {
        /// The dead peer.
        peer: PeerId,
    },
    /// Wait until IP address allocation is ready
    Prime,
    /// Transfers all of this host's IP ranges to another peer. The caller must hold a
    /// [`ResetLock`](super::ResetLock) until it has removed the plugin.
    #[command(skip)]
    Reset,
    /// Attaches or detaches a container or this host.
    #[command(flatten)]
    Attachments(AttachCommand),
    /// Give a name to a service, a container or IP addresses, or move a service with data
    ///
    /// For a copy that stands by, this moves all of its names and published ports to it. Write a
    /// service as PROJECT/SERVICE, and append @HOST to choose among several hosts.
    DnsAdd(DnsEntryArgs),
    /// Remove a name that was added with `dns-add`, or free the names of a stopped service with data
    DnsRemove(DnsEntryArgs),
    /// Look up a name in weaveDNS
    ///
    /// Prints its IPv4 addresses or, if it has none, its IPv6 addresses. With --json, prints both.
    DnsLookup {
        /// Name with or without the domain, or PROJECT/SERVICE, which may be followed by @HOST
        name: String,
    },
    /// Starts the weaveDNS server, if it runs on demand. The response is empty.
    #[command(skip)]
    DnsServe,
    /// Queries network policy. The response is one JSON document.
    #[command(skip)]
    Policy(PolicyCommand),
    /// Shows or replaces the password.
    #[command(skip)]
    Password(PasswordCommand),
    /// Loads and applies the settings that can change without a restart. The response is empty.
    #[command(skip)]
    Reload,
    /// Exits, so that the plugin's supervisor starts the installed executable. There is no response:
    /// the connection closes once this daemon has stopped.
    #[command(skip)]
    Restart,
    /// Enables or disables a component. The response is its new state, `true` or `false`.
    #[command(skip)]
    Toggle {
        /// The component to enable or disable.
        component: Component,
        /// The desired state. `None` keeps the stored state, and enables a component that has none.
        on: Option<bool>,
    },
}

/// The requests behind `weave remove` and `weave password`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
pub(crate) enum PasswordCommand {
    /// Returns a password with which a new host can join.
    Show,
    /// Returns whether this password is the current one, or one that the mesh has replaced.
    Knows(Secret),
    /// Returns the [known peers](weave_mesh::Candidate) as one JSON document.
    Candidates,
    /// Returns the [removed hosts](weave_mesh::Removal) as one JSON document.
    Removals,
    /// [Replaces](weave_mesh::Mesh::rotate) the password. The response is empty.
    Rotate {
        /// The members that get the new password.
        keep: BTreeSet<PeerId>,
        /// The peers to refuse permanently.
        remove: BTreeSet<PeerId>,
        /// The new password, or `None` for a random one.
        password: Option<Secret>,
    },
    /// Takes over the IP ranges of removed peers. The response is empty.
    Reclaim(BTreeSet<PeerId>),
    /// Takes over the IP ranges of dead peers, and drops their records. The response is empty.
    Evict(BTreeSet<PeerId>),
}

/// The requests behind `weave flows`, `weave policy` and `weave trace`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
pub(crate) enum PolicyCommand {
    /// Counts the flows of all containers for a few seconds. The response is whether that was not
    /// the case already.
    Monitor,
    /// Returns the [observations of all hosts](weave_policy::Survey).
    Survey,
    /// Returns the [warnings about dropped packets](weave_policy::Enforcer::violation_warnings).
    Violations,
    /// Returns the [containers of a service](weave_policy::Enforcer::locate) on all hosts.
    Locate(String),
    /// Returns the IDs and [identities](weave_policy::Identity) of a service's local containers.
    Identify(String),
    /// Returns the [decision](weave_policy::Decision) on a connection.
    Decide {
        /// The segment of both addresses.
        segment: SegmentId,
        /// The client's address.
        from: IpAddr,
        /// The server's address.
        to: IpAddr,
        /// The protocol and port.
        traffic: Traffic,
    },
    /// Announces a trace, and returns whether its source has outbound policy.
    AnnounceTrace {
        /// The path of the container's network namespace.
        sandbox: PathBuf,
        /// The name that the trace is going to look up.
        name: Option<DnsName>,
    },
    /// Announces the probe of a trace. Returns the [explanation](weave_gateway::Explanation) of
    /// outbound policy, or `null` if the container has no such policy.
    AnnounceProbe {
        /// The path of the container's network namespace.
        sandbox: PathBuf,
        /// The name that the trace has looked up in DNS.
        name: Option<DnsName>,
        /// The probe.
        probe: weave_gateway::Probe,
    },
    /// Returns the [decision](weave_policy::Decision) of outbound policy on a lookup, or `null` if
    /// the container has no such policy.
    DecideLookup {
        /// The path of the container's network namespace.
        sandbox: PathBuf,
        /// The fully qualified name.
        name: DnsName,
    },
}

/// Subcommands of `weave ipam`.
#[derive(Debug, Clone, PartialEq, Eq, Subcommand, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
pub(crate) enum AddressCommand {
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

/// Arguments of `weave dns-add` and `weave dns-remove`.
#[derive(Debug, Clone, PartialEq, Eq, Args, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct DnsEntryArgs {
    /// A service or a container on any host, or IP addresses with an optional local container
    #[arg(required = true, value_name = "SERVICE|CONTAINER|ADDRESS")]
    pub(crate) what: Vec<String>,
    /// DNS name, with or without the domain (default: the container's name)
    #[arg(short = 'h', long, value_name = "NAME")]
    pub(crate) name: Option<DnsName>,
}

/// A component of the daemon that can be enabled and disabled at runtime.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Component {
    /// The legacy drivers `weave` and `weavemesh`, and the `weave` network.
    Plugin,
    /// The Docker API proxy.
    Proxy,
}

/// An error from executing a [`Command`].
#[derive(Debug, Error)]
pub(crate) enum ControlError {
    /// The change could not be persisted and was not applied.
    #[error(
        "failed to save the change: {0}; make sure that the daemon can write to that directory"
    )]
    Store(String),
    /// The command was rejected for the given reason.
    #[error("{0}")]
    Refused(String),
    /// The daemon is shutting down.
    #[error("the daemon is shutting down")]
    Stopped,
}
