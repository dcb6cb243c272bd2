//! Status types for the services and faults of all hosts.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use weave_common::types::PeerId;
use weave_common::warnings::Warning;
use weave_network::PathFault;

use super::placement::Origin;
use super::service::{Fault, FaultKind, ServiceNetwork, SwarmFault};

/// The services and faults of all hosts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct HealthStatus {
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
    /// The warnings of the other hosts. Reports merge them into their own.
    #[serde(skip)]
    pub warnings: Vec<(PeerId, Warning)>,
}

/// A Compose service, a swarm service, or a container that belongs to neither.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ServiceHealth {
    /// `PROJECT/SERVICE`, or the name of the swarm service or container.
    pub name: String,
    /// The hosts that run it.
    pub hosts: Vec<ServiceHost>,
    /// Its fault according to a swarm manager, if it has one.
    pub swarm: Option<SwarmFault>,
    /// Its networks.
    pub networks: Vec<ServiceNetwork>,
    /// The hostnames of its containers that have dots.
    pub hostnames: BTreeSet<String>,
}

/// The containers of a service on one host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ServiceHost {
    /// The host.
    pub peer: PeerId,
    /// Whether the host and its containers are reachable from here. If not, the numbers are the
    /// last that it reported.
    pub reachable: bool,
    /// The number of containers that run, or should.
    pub containers: u32,
    /// How many of them are running, and not starting, unhealthy, paused or crashing.
    pub ready: u32,
    /// How many of them keep crashing.
    pub crashing: u32,
    /// The first of their faults, if any has one.
    pub fault: Option<Fault>,
    /// Where Compose has taken the service from.
    #[serde(skip)]
    pub origin: Option<Origin>,
}

/// A host that is unreachable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct LostHost {
    /// The host.
    pub peer: PeerId,
    /// How long it has been unreachable, at most since this daemon started.
    pub unreachable_seconds: u64,
    /// Whether its daemon was stopped on request, with `weave stop` or along with Docker.
    pub stopped: bool,
    /// Whether it was stopped without services or open published ports, which is no outage.
    pub drained: bool,
}

/// A fault of the path between two hosts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct FaultyPath {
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
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct FullNetwork {
    /// The network's name on that host.
    pub network: String,
    /// The host.
    pub peer: PeerId,
    /// The number of addresses, all of which are in use.
    pub usable_addresses: u64,
}

/// The utilisation of the IPv4 range from which this host allocates for a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct AddressUsage {
    /// The network's name.
    pub network: String,
    /// The size of its subnets or `--ip-range`, without reserved addresses.
    pub usable_addresses: u64,
    /// How many of them the containers of all hosts have. Swarm managers also count virtual IPs.
    pub used_addresses: u64,
}

impl ServiceHealth {
    /// Returns the number of ready containers on reachable hosts.
    pub fn ready(&self) -> u64 {
        let reachable = self.hosts.iter().filter(|host| host.reachable);
        let ready: u64 = reachable.map(|host| u64::from(host.ready)).sum();

        // Only a manager knows that a running task keeps failing.
        self.swarm
            .as_ref()
            .map_or(ready, |swarm| swarm.running.min(ready))
    }

    /// Returns the number of containers that should run on all hosts.
    pub fn containers(&self) -> u64 {
        if let Some(swarm) = &self.swarm {
            return swarm.desired;
        }
        self.hosts
            .iter()
            .map(|host| u64::from(host.containers))
            .sum()
    }

    /// Returns the first of its containers' faults.
    pub fn fault(&self) -> Option<&Fault> {
        self.hosts
            .iter()
            .filter_map(|host| host.fault.as_ref())
            .min()
    }

    /// Returns whether it has a fault that other replicas do not make up for.
    pub fn has_outage(&self) -> bool {
        use FaultKind::{Crashing, GivenUp, NotListening};

        if self.swarm.as_ref().is_some_and(SwarmFault::is_outage) {
            return true;
        }
        let mut faults = self.hosts.iter().filter_map(|host| host.fault.as_ref());
        let is_down = self.ready() == 0;
        faults.any(|fault| is_down || matches!(fault.kind, Crashing | GivenUp | NotListening))
    }
}

impl HealthStatus {
    /// Returns the services that ran on a lost host, and have no ready container elsewhere.
    pub fn lost_services(&self) -> impl Iterator<Item = &ServiceHealth> {
        self.services
            .iter()
            .filter(|service| service.ready() == 0 && self.is_affected(service))
    }

    /// Returns whether a service ran on a lost host.
    fn is_affected(&self, service: &ServiceHealth) -> bool {
        let mut unreachable = service.hosts.iter().filter(|host| !host.reachable);
        unreachable.any(|host| self.lost_hosts.iter().any(|lost| lost.peer == host.peer))
    }
}

impl AddressUsage {
    /// Returns whether no address is free.
    pub fn is_full(&self) -> bool {
        self.used_addresses >= self.usable_addresses
    }
}
