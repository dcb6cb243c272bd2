//! Status types for the services and faults of all hosts.

use serde::{Deserialize, Serialize};
use weave_common::types::PeerId;
use weave_network::PathFault;

/// The services and faults of all hosts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct HealthStatus {
    /// The services that run on Weave Net networks, by name.
    pub services: Vec<ServiceHealth>,
    /// The hosts that have been unreachable for longer than a restart takes.
    pub lost_hosts: Vec<LostHost>,
    /// The unreachable hosts that have left with `weave reset`.
    pub departed_hosts: Vec<PeerId>,
    /// The faulty paths between reachable hosts. Both ends may report the same fault.
    pub faulty_paths: Vec<FaultyPath>,
    /// The networks that have no free address on some host.
    pub full_networks: Vec<FullNetwork>,
    /// The use of the IPv4 addresses of this host's networks.
    pub addresses: Vec<AddressUsage>,
}

/// A Compose service, a swarm service, or a container that belongs to neither.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct ServiceHealth {
    /// `PROJECT/SERVICE`, or the name of the swarm service or container.
    pub name: String,
    /// The hosts that run it.
    pub hosts: Vec<ServiceHost>,
}

/// The containers of a service on one host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct ServiceHost {
    /// The host.
    pub peer: PeerId,
    /// Whether the host is reachable. If not, the numbers are the last that it reported.
    pub reachable: bool,
    /// The number of containers that are running or waiting for a restart.
    pub containers: u32,
    /// How many of them are running, and not starting, unhealthy, paused or crashing.
    pub ready: u32,
    /// How many of them keep crashing.
    pub crashing: u32,
}

/// A host that is unreachable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct LostHost {
    /// The host.
    pub peer: PeerId,
    /// How long it has been unreachable, at most since this daemon started.
    pub unreachable_seconds: u64,
}

/// A fault of the path between two hosts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct FaultyPath {
    /// The host that reports the fault.
    pub from: PeerId,
    /// The other end.
    pub to: PeerId,
    /// The kind of fault.
    pub fault: PathFault,
    /// The approximate share of lost round trips, if the path is lossy.
    pub loss_percent: Option<u8>,
}

/// A network on which a host cannot start another container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct FullNetwork {
    /// The network's name on that host.
    pub network: String,
    /// The host.
    pub peer: PeerId,
    /// The number of addresses, all of which are in use.
    pub usable_addresses: u64,
}

/// The utilisation of the IPv4 range from which this host allocates for a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct AddressUsage {
    /// The network's name.
    pub network: String,
    /// The size of its subnets or `--ip-range`, without reserved addresses.
    pub usable_addresses: u64,
    /// How many of them the containers of all hosts have. Swarm managers also count virtual IPs.
    pub used_addresses: u64,
}

impl ServiceHealth {
    /// Returns the number of ready containers on reachable hosts.
    pub(crate) fn ready(&self) -> u64 {
        let reachable = self.hosts.iter().filter(|host| host.reachable);
        reachable.map(|host| u64::from(host.ready)).sum()
    }

    /// Returns the number of containers on all hosts.
    pub(crate) fn containers(&self) -> u64 {
        self.hosts
            .iter()
            .map(|host| u64::from(host.containers))
            .sum()
    }

    /// Returns the reachable hosts on which a container keeps crashing.
    pub(crate) fn crashing_hosts(&self) -> Vec<PeerId> {
        let crashing = self.hosts.iter().filter(|h| h.reachable && h.crashing > 0);
        crashing.map(|host| host.peer).collect()
    }
}

impl HealthStatus {
    /// Returns the services that ran on a lost host, and have no ready container elsewhere.
    pub(crate) fn lost_services(&self) -> impl Iterator<Item = &ServiceHealth> {
        self.services
            .iter()
            .filter(|service| service.ready() == 0 && self.is_affected(service))
    }

    /// Returns whether a service ran on a lost host.
    pub(crate) fn is_affected(&self, service: &ServiceHealth) -> bool {
        let mut unreachable = service.hosts.iter().filter(|host| !host.reachable);
        unreachable.any(|host| self.lost_hosts.iter().any(|lost| lost.peer == host.peer))
    }
}

impl AddressUsage {
    pub(crate) fn is_full(&self) -> bool {
        self.used_addresses >= self.usable_addresses
    }
}
