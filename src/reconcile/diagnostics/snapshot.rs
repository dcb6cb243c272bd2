//! The facts about this host that the checks examine.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::{IpNet, Ipv4Net};
use weave_common::labels::ContainerLabels;
use weave_common::types::{EndpointId, PeerId, SegmentId};
use weave_docker::engine::dockerd::{BridgeDefaults, Defaults};
use weave_docker::engine::{Network, Service, SwarmInfo, Version};
use weave_docker::mirror::{Container, Containers};
use weave_gateway::PortStatus;
use weave_health::AddressUsage;
use weave_linux::link::Link;
use weave_linux::route::IpRoute;
use weave_network::PathFault;
use weave_plugin::verdict::Known;
use weave_policy::{Allowlist, Guard};

use super::probes::sandboxes::MissingSandboxes;
use crate::reconcile::networks::connectivity::is_own;

/// The observed state of this host. Facts that are not known yet are empty.
#[derive(Debug, Default)]
pub(super) struct Snapshot {
    /// This host.
    pub peer: Option<PeerId>,
    /// The name of the managed plugin, if the daemon runs as one.
    pub plugin: Option<String>,
    /// The daemon's listen address, if it is restricted to one that other hosts have not been
    /// configured with.
    pub listens_at: Option<IpAddr>,
    /// `IPALLOC_RANGE`.
    pub range: Ipv4Net,
    /// Whether the daemon intercepts DNS queries.
    pub has_dns: bool,

    pub engine: Option<Version>,
    /// The configuration that dockerd has loaded.
    pub defaults: Option<Known<Defaults>>,
    /// Why Docker's files about containers or tasks cannot be read, if so.
    pub unreadable_files: Option<String>,
    pub swarm: SwarmInfo,
    pub containers: Containers,
    pub networks: Vec<Network>,
    /// The swarm's services. Only managers know them.
    pub services: Vec<Service>,

    /// The host's routes within `range`, with their devices.
    pub routes: Vec<(IpRoute, Option<Link>)>,
    /// The host's interfaces that `weave expose` has created.
    pub exposed: BTreeSet<String>,
    /// The exposed subnets that the host routes to another device, with its name.
    pub diverted_subnets: Vec<(IpNet, String)>,
    /// The names of the running containers whose interface is missing or down.
    pub without_interface: BTreeSet<String>,
    pub without_sandbox: Option<MissingSandboxes>,
    /// The IDs of the containers that do not listen where Docker sends the clients of their ports.
    pub listening_elsewhere: BTreeSet<String>,

    /// The labels of the running containers by name, once their origin has been looked up.
    pub labels: BTreeMap<String, ContainerLabels>,
    /// The running containers that have a label for the gateways.
    pub labelled: Vec<Labelled>,
    /// The published ports. Empty unless a container is `labelled`.
    pub ports: Vec<PortStatus>,

    /// The faulty paths to other peers, each with its loss in percent if that is the fault.
    pub faulty_paths: Vec<(PeerId, PathFault, Option<u8>)>,
    pub addresses: Vec<AddressUsage>,
}

/// A container with the label `works.weave.publish`, `works.weave.egress` or `works.weave.gateway`.
#[derive(Debug)]
pub(super) struct Labelled {
    pub container: Arc<Container>,
    /// Its labels, with their origin if that is known.
    pub labels: ContainerLabels,
    /// The container's endpoints that have a gateway, each with whether it has the default route.
    pub routed: BTreeMap<EndpointId, bool>,
    /// Whether it is on one of our networks that is not internal.
    pub has_external_network: bool,
    /// Whether it is on any of our networks.
    pub has_own_network: bool,
    /// The outbound policy that its gateways enforce, if any.
    pub allowlist: Option<Allowlist>,
    /// Its inbound policy on each segment where it has one.
    pub guards: BTreeMap<SegmentId, Guard>,
}

impl Snapshot {
    /// Returns dockerd's settings for bridges, which are Docker's defaults while they are unknown.
    pub(super) fn bridge_defaults(&self) -> BridgeDefaults {
        let known = self.defaults.clone().and_then(Result::ok);
        known.unwrap_or_default().bridge
    }

    /// Returns the networks that use one of our drivers.
    pub(super) fn own_networks(&self) -> impl Iterator<Item = &Network> {
        let networks = self.networks.iter();
        networks.filter(|network| is_own(network, self.plugin.as_deref()))
    }

    /// Returns the containers on our networks whose ports Docker publishes on `docker_gwbridge`.
    pub(super) fn with_ports_on_gwbridge(&self) -> impl Iterator<Item = &Arc<Container>> {
        self.containers.running().filter(|container| {
            if container.host_ports.is_empty() {
                return false;
            }

            let is_joined = |network: &&Network| {
                let mut attachments = container.attachments.iter();
                !network.internal && attachments.any(|one| one.network_id == network.id)
            };
            let mut external = self.networks.iter().filter(is_joined).peekable();
            external.peek().is_some() && external.all(|one| is_own(one, self.plugin.as_deref()))
        })
    }
}
