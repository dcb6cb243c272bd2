//! This host's settings, networks and endpoints: everything that does not come from other peers.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::path::PathBuf;

use ipnet::IpNet;
use weave_common::cached_json::CachedJson;
use weave_common::types::{EndpointId, Mac, NetworkId, PeerId, SegmentId};
use weave_datapath::port_name;

use super::endpoint::Endpoint;
use super::routes::connected_routes;
use super::vni::vni_of;
use crate::{
    AccessOptions, Config, EndpointPort, EndpointSpec, EndpointsByNetwork, Joined, NetworkError,
    NetworkSpec, PrunedPorts, Sharing, VNI_OPTION,
};

/// This host's settings, networks and endpoints.
///
/// Every endpoint belongs to a known network, and every segment has at least one network.
#[derive(Debug)]
pub(crate) struct LocalHost {
    pub(super) config: Config,
    /// The largest of the path MTUs, or else the MTU of the default route, in bytes.
    pub(super) underlay_mtu: u16,
    /// The path MTU to each peer for which it is known, in bytes.
    pub(super) path_mtus: BTreeMap<PeerId, u16>,
    networks: BTreeMap<NetworkId, NetworkSpec>,
    /// The networks on each segment that this host has joined.
    segments: BTreeMap<SegmentId, BTreeSet<NetworkId>>,
    /// The inverse of `segments`.
    segment_ids: BTreeMap<NetworkId, SegmentId>,
    endpoints: BTreeMap<EndpointId, CachedJson<Endpoint>>,
    /// The endpoints for which [`joined`](Self::joined) or [`port`](Self::port) may have changed.
    changed: BTreeSet<EndpointId>,
}

/// The queries that the I/O layer passes on to other modules.
impl LocalHost {
    pub(crate) fn network(&self, id: &NetworkId) -> Option<&NetworkSpec> {
        self.networks.get(id)
    }

    /// Returns the endpoint details for Docker's `EndpointOperInfo` call.
    pub(crate) fn describe(&self, id: &EndpointId) -> BTreeMap<String, String> {
        let Some(endpoint) = self.endpoints.get(id) else {
            return BTreeMap::new();
        };
        let network = self.network_of(endpoint);

        let details = [
            ("works.weave.mac", endpoint.assigned_mac.to_string()),
            (VNI_OPTION, vni_of(network).to_string()),
            ("works.weave.segment", network.segment().to_string()),
        ];
        details.map(|(key, value)| (key.to_owned(), value)).into()
    }

    /// Describes an endpoint, if it is joined to a container.
    pub(crate) fn joined(&self, id: &EndpointId) -> Option<Joined> {
        let endpoint = self.endpoint(id)?;
        let network = self.network_of(endpoint);
        Some(Joined {
            network: network.id.clone(),
            segment: self.segment_of(endpoint),
            subnets: network.subnets().collect(),
            sandbox: endpoint.container_sandbox()?.to_owned(),
            resolves_names: !network.options.without_dns,
        })
    }

    /// Returns whether a network is internal, or is that of `weave attach` on the segment of one.
    pub(crate) fn is_internal(&self, id: &NetworkId) -> Option<bool> {
        let network = self.network(id)?;
        if !network.options.for_attachments {
            return Some(network.options.internal);
        }

        let segment = network.segment();
        Some(self.networks_on(&segment).any(|one| one.options.internal))
    }

    /// Describes an endpoint, if it has a bridge port.
    pub(crate) fn port(&self, id: &EndpointId) -> Option<EndpointPort> {
        let endpoint = self.endpoint(id)?;
        let access = match endpoint.container_sandbox() {
            Some(_) => self.access_options(self.network_of(endpoint)).clone(),
            // A network's options do not apply to the host's own endpoint.
            None => AccessOptions::default(),
        };

        Some(EndpointPort {
            segment: self.segment_of(endpoint),
            mac: endpoint.assigned_mac,
            addresses: endpoint.addresses(),
            subnets: endpoint.subnets(),
            sandbox: endpoint.sandbox.clone()?,
            access,
        })
    }

    /// Returns the segments that use pruning, with the ports of their local containers.
    pub(crate) fn pruned_ports(&self) -> PrunedPorts {
        let mut pruned: PrunedPorts = self
            .segments()
            .filter(|segment| self.is_pruned(segment))
            .map(|segment| (segment.clone(), BTreeSet::new()))
            .collect();

        for endpoint in self.endpoints().filter(|endpoint| endpoint.has_port()) {
            if let Some(ports) = pruned.get_mut(&self.segment_of(endpoint)) {
                ports.insert(port_name(endpoint.id()));
            }
        }
        pruned
    }

    /// Returns a network's segment and its options for network policy.
    pub(crate) fn access(&self, id: &NetworkId) -> Option<(SegmentId, AccessOptions)> {
        let network = self.networks.get(id)?;
        Some((
            self.segment_ids[id].clone(),
            self.access_options(network).clone(),
        ))
    }

    pub(crate) fn networks(&self) -> impl Iterator<Item = &NetworkSpec> {
        self.networks.values()
    }

    pub(crate) fn endpoints_by_network(&self) -> EndpointsByNetwork {
        let mut by_network: EndpointsByNetwork = self
            .networks
            .keys()
            .map(|id| (id.clone(), BTreeSet::new()))
            .collect();

        for (id, endpoint) in &self.endpoints {
            let network = endpoint.spec.network.clone();
            by_network.entry(network).or_default().insert(id.clone());
        }
        by_network
    }

    /// Returns the segment that `weave attach` and `weave expose` join for an address in `subnet`.
    pub(crate) fn segment_for_attachments(&self, subnet: IpNet) -> SegmentId {
        match self.network_selected_by(subnet) {
            Some(network) => network.segment(),
            None => SegmentId::of_subnets([subnet]),
        }
    }
}

impl LocalHost {
    pub(super) fn new(config: Config, underlay_mtu: u16) -> Self {
        Self {
            config,
            underlay_mtu,
            path_mtus: BTreeMap::new(),
            networks: BTreeMap::new(),
            segments: BTreeMap::new(),
            segment_ids: BTreeMap::new(),
            endpoints: BTreeMap::new(),
            changed: BTreeSet::new(),
        }
    }

    /// Returns the endpoints whose description may have changed since the last call.
    pub(super) fn take_changed(&mut self) -> BTreeSet<EndpointId> {
        std::mem::take(&mut self.changed)
    }

    /// Adds a network, or updates one that stays on its segment.
    pub(super) fn insert_network(&mut self, network: NetworkSpec) {
        let segment = network.segment();
        debug_assert!(
            self.network(&network.id)
                .is_none_or(|old| old.segment() == segment),
            "a network must be removed before it changes its segment"
        );

        let on_segment = self.segments.entry(segment.clone()).or_default();
        on_segment.insert(network.id.clone());
        self.mark_changed(&segment);
        self.segment_ids.insert(network.id.clone(), segment);
        self.networks.insert(network.id.clone(), network);
    }

    /// Removes a network, and returns its segment and the endpoints that it still had.
    pub(super) fn remove_network(&mut self, id: &NetworkId) -> Option<(SegmentId, Vec<Endpoint>)> {
        let segment = self.segment_ids.remove(id)?;
        self.networks.remove(id);
        self.mark_changed(&segment);

        let on_segment = self.segments.entry(segment.clone()).or_default();
        on_segment.remove(id);
        if on_segment.is_empty() {
            self.segments.remove(&segment);
        }

        let endpoints = self
            .endpoints
            .extract_if(.., |_, endpoint| endpoint.spec.network == *id)
            .map(|(_, endpoint)| Endpoint::clone(&endpoint))
            .collect();
        Some((segment, endpoints))
    }

    /// Adds an endpoint to a known network.
    pub(super) fn insert_endpoint(&mut self, endpoint: Endpoint) {
        debug_assert!(self.networks.contains_key(&endpoint.spec.network));
        self.changed.insert(endpoint.id().clone());
        self.endpoints
            .insert(endpoint.id().clone(), endpoint.into());
    }

    pub(super) fn remove_endpoint(&mut self, id: &EndpointId) -> Option<CachedJson<Endpoint>> {
        self.changed.insert(id.clone());
        self.endpoints.remove(id)
    }

    /// Joins an endpoint of `network` to `sandbox`, and assigns it its MTU and on-link routes.
    pub(super) fn join(
        &mut self,
        network: &NetworkId,
        id: &EndpointId,
        sandbox: PathBuf,
        mtu: u16,
    ) -> Result<&Endpoint, NetworkError> {
        let mut endpoint = match self.endpoint(id) {
            Some(endpoint) if endpoint.spec.network == *network => endpoint.clone(),
            _ => return Err(NetworkError::UnknownEndpoint(id.clone())),
        };
        endpoint.sandbox = Some(sandbox);
        endpoint.mtu = Some(mtu);

        // A container has one routing table for all its endpoints.
        let siblings = self.siblings(&endpoint);
        let network = self.network_of(&endpoint);
        endpoint.routes = connected_routes(&endpoint, network, &siblings, self.config.multicast);

        self.insert_endpoint(endpoint);
        Ok(&self.endpoints[id])
    }

    /// Detaches an endpoint from its sandbox. Returns whether it was joined.
    pub(super) fn leave(&mut self, id: &EndpointId) -> bool {
        match self.endpoints.get_mut(id) {
            Some(endpoint) if endpoint.has_port() => {
                endpoint.sandbox = None;
                endpoint.routes.clear();
                self.changed.insert(id.clone());
                true
            }
            _ => false,
        }
    }

    /// Records the name of an endpoint's container. Returns whether it changed.
    pub(super) fn set_container_name(&mut self, id: &EndpointId, name: &str) -> bool {
        match self.endpoints.get_mut(id) {
            Some(endpoint) if endpoint.container.as_deref() != Some(name) => {
                endpoint.container = Some(name.to_owned());
                true
            }
            _ => false,
        }
    }

    pub(super) fn networks_on(&self, segment: &SegmentId) -> impl Iterator<Item = &NetworkSpec> {
        let ids = self.segments.get(segment).into_iter().flatten();
        ids.map(|id| &self.networks[id])
    }

    pub(super) fn network_of(&self, endpoint: &Endpoint) -> &NetworkSpec {
        &self.networks[&endpoint.spec.network]
    }

    /// Returns the networks that have an endpoint.
    pub(super) fn used_networks(&self) -> BTreeSet<&NetworkId> {
        let endpoints = self.endpoints();
        endpoints.map(|endpoint| &endpoint.spec.network).collect()
    }

    /// Returns the segments that this host has joined.
    pub(super) fn segments(&self) -> impl Iterator<Item = &SegmentId> {
        self.segments.keys()
    }

    pub(super) fn has_segment(&self, segment: &SegmentId) -> bool {
        self.segments.contains_key(segment)
    }

    pub(super) fn segment_of(&self, endpoint: &Endpoint) -> SegmentId {
        self.segment_ids[&endpoint.spec.network].clone()
    }

    /// Returns whether any local network on the segment has the `encrypted` option.
    pub(super) fn is_encrypted(&self, segment: &SegmentId) -> bool {
        self.networks_on(segment).any(|spec| spec.options.encrypted)
    }

    /// Returns whether all local networks on the segment allow pruning.
    pub(super) fn is_pruned(&self, segment: &SegmentId) -> bool {
        !self.networks_on(segment).any(|spec| spec.options.flood)
    }

    pub(super) fn endpoint(&self, id: &EndpointId) -> Option<&Endpoint> {
        self.endpoints.get(id).map(Deref::deref)
    }

    pub(super) fn endpoints(&self) -> impl Iterator<Item = &Endpoint> {
        self.endpoints.values().map(Deref::deref)
    }

    /// Returns the endpoints in the form in which they are persisted.
    pub(super) fn stored_endpoints(&self) -> Vec<CachedJson<Endpoint>> {
        self.endpoints.values().cloned().collect()
    }

    pub(super) fn endpoints_on(&self, segment: &SegmentId) -> impl Iterator<Item = &Endpoint> {
        let networks = self.segments.get(segment);
        self.endpoints().filter(move |endpoint| {
            networks.is_some_and(|networks| networks.contains(&endpoint.spec.network))
        })
    }

    /// Returns whether a local endpoint on the segment has `mac`.
    pub(super) fn has_mac(&self, segment: &SegmentId, mac: Mac) -> bool {
        self.endpoints_on(segment)
            .any(|endpoint| endpoint.assigned_mac == mac)
    }

    /// Returns the stale endpoints that `new` replaces: those with the same ID, or with an address
    /// that Docker is now reusing on the same network. The daemon must have missed their deletion.
    pub(super) fn superseded_by(&self, new: &EndpointSpec) -> Vec<EndpointId> {
        let mut superseded = Vec::new();
        for Endpoint { spec: old, .. } in self.endpoints() {
            let same_ipv4 = old.ipv4.is_some() && old.ipv4 == new.ipv4;
            let same_ipv6 = old.ipv6.is_some() && old.ipv6 == new.ipv6;
            let is_address_reused = old.network == new.network && (same_ipv4 || same_ipv6);

            if old.endpoint == new.endpoint || is_address_reused {
                superseded.push(old.endpoint.clone());
            }
        }
        superseded
    }

    /// Returns the sharing that puts an attachment on [`Self::segment_for_attachments`].
    pub(super) fn sharing_for_attachments(&self, subnet: IpNet) -> Sharing {
        match self.network_selected_by(subnet) {
            Some(network) => network.options.sharing.clone(),
            None => Sharing::BySubnets,
        }
    }

    /// Returns the network whose segment an attachment in `subnet` joins: that of the existing
    /// attachments, or else a Docker network that has the subnet but is not identified by it.
    fn network_selected_by(&self, subnet: IpNet) -> Option<&NetworkSpec> {
        // A network with a name of its own must not divert the attachments of the network `weave`.
        let is_bare = self.has_segment(&SegmentId::of_subnets([subnet]));
        let is_candidate = move |spec: &&NetworkSpec| match &spec.options.sharing {
            Sharing::Segment(segment) => !is_bare && segment.is_of_network_with([subnet]),
            _ => spec.has_subnet(subnet),
        };
        let candidates = || self.networks().filter(is_candidate);

        candidates()
            .find(|spec| spec.options.for_attachments)
            .or_else(|| candidates().find(|spec| spec.options.sharing != Sharing::BySubnets))
    }

    /// Returns the options for network policy that apply to the containers on `network`.
    fn access_options<'a>(&'a self, network: &'a NetworkSpec) -> &'a AccessOptions {
        // A container that `weave attach` adds to the segment of a Docker network gets its options.
        if network.options.for_attachments {
            for sibling in self.networks_on(&network.segment()) {
                if sibling.options.access != AccessOptions::default() {
                    return &sibling.options.access;
                }
            }
        }
        &network.options.access
    }

    /// Marks all endpoints on a segment, because they can depend on any of its networks.
    fn mark_changed(&mut self, segment: &SegmentId) {
        let ids = Vec::from_iter(self.endpoints_on(segment).map(|one| one.id().clone()));
        self.changed.extend(ids);
    }

    /// Returns the other endpoints of the container that has joined `endpoint`.
    fn siblings(&self, endpoint: &Endpoint) -> Vec<&Endpoint> {
        let Some(sandbox) = endpoint.container_sandbox() else {
            return Vec::new();
        };
        self.endpoints()
            .filter(|other| other.id() != endpoint.id())
            .filter(|other| other.container_sandbox() == Some(sandbox))
            .collect()
    }
}
