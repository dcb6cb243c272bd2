//! The sans-IO state machine for networks, segments and endpoints.
//!
//! It combines Docker's calls with the records that other peers gossip, and derives the desired
//! state of the kernel devices and the records to publish. A segment is one layer 2 broadcast
//! domain across hosts; several Docker networks can share it.
//!
//! The `handle_*` methods return their results immediately and queue side effects. After each call,
//! drain [`NetworkState::poll_action`] until it returns `None`.

mod container_mtu;
mod forwarding;
mod learned;
mod multicast;
mod neighbours;
mod remote;
mod routes;
mod segment;
mod sharing;
mod view;
mod vni;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::path::PathBuf;

use bytes::Bytes;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use self::forwarding::{Changes, Installed};
use self::remote::{Address, RemoteIndex};
use self::vni::vni_of;
use super::record::{EndpointRecord, Listeners, Record, SegmentRecord};
use super::{
    AccessOptions, EXPOSED, EndpointSpec, EndpointsByNetwork, HOST, Joined, JoinedEndpoints,
    NetworkError, NetworkSpec, Policy, Port, Ports, Route, SharedPeers, Transport, VNI_OPTION,
};
use crate::common::forwarding::Via;
use crate::common::types::{EndpointId, Mac, NetworkId, PeerId, SegmentId, Vni};
use crate::datapath::{DesiredState, Inventory, PortSpec, SegmentSpec, port_name};
use crate::mesh::{Key, Kind, MeshEvent};

/// This peer's identity and network settings.
#[derive(Debug, Clone)]
pub struct CoreConfig {
    /// This peer's ID.
    pub id: PeerId,
    /// This host's nickname.
    pub nickname: String,
    /// The transports that may carry frames.
    pub policy: Policy,
    /// Upper limit on the container MTU in bytes (`WEAVE_MTU`).
    pub mtu: Option<u16>,
    /// Default for networks without a multicast option (`WEAVE_MULTICAST`).
    pub multicast: bool,
}

/// State that survives a reboot: the networks, and the VNIs allocated as a swarm manager.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Definitions {
    networks: Vec<NetworkSpec>,
    allocated: BTreeMap<NetworkId, Vni>,
}

/// State that lasts as long as the kernel devices do: the local endpoints.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Attachments {
    endpoints: Vec<Endpoint>,
    /// The endpoints' networks. The [`Definitions`] lack them if they were lost, or restored from
    /// an older backup.
    networks: Vec<NetworkSpec>,
}

/// The last known path to each peer, used after a restart until the peer reconnects.
pub(super) type SavedPaths = BTreeMap<PeerId, SavedPath>;

/// Name of the stored [`SavedPaths`] document. Existing state files depend on it.
pub(super) const PATHS_DOCUMENT: &str = "ways";

/// The last known path to a peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SavedPath {
    pub(super) address: Option<IpAddr>,
    /// The transport that was selected for the peer.
    transport: Option<Transport>,
}

/// A side effect for the I/O layer to perform.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Action {
    /// Publish a record in the mesh, or withdraw it if the value is `None`.
    Publish(Key, Option<Bytes>),
    /// Reconcile the kernel devices with a desired state.
    Devices(DesiredState),
    /// Persist the result of [`NetworkState::take_paths`] after a short delay.
    SavePaths,
    /// Report the peers that share a segment with this host.
    Share(SharedPeers),
}

/// The result of a join: the port to create and the settings to return to Docker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct JoinInfo {
    /// The container's port.
    pub port: PortSpec,
    /// Destinations that are directly connected.
    pub connected_routes: Vec<IpNet>,
    /// Prefix of the interface name inside the container.
    pub prefix: Option<String>,
}

#[derive(Debug, Default)]
struct Segment {
    networks: BTreeSet<NetworkId>,
    /// The spec last sent to the datapath.
    requested: Option<SegmentSpec>,
    published: Option<SegmentRecord>,
    installed: Option<Installed>,
    /// MAC addresses learned from local containers, with their claim numbers.
    learned: BTreeMap<Mac, u64>,
    /// The listeners among the local containers, or the reason why they are not known.
    listeners: Option<Result<Listeners, String>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Endpoint {
    #[serde(flatten)]
    spec: EndpointSpec,
    assigned_mac: Mac,
    sandbox: Option<PathBuf>,
    container: Option<String>,
    claim: u64,
    /// The container's MTU in bytes, set when it joins.
    #[serde(default)]
    mtu: Option<u16>,
    /// The on-link routes that the container was given for this endpoint.
    #[serde(default)]
    routes: BTreeSet<IpNet>,
}

#[derive(Debug, Default)]
struct Peer {
    reachable: bool,
    address: Option<IpAddr>,
    /// Boxed to save memory: B-tree nodes may be half empty, and a mesh can have 100,000 endpoints.
    endpoints: BTreeMap<Box<[u8]>, Box<EndpointRecord>>,
    segments: BTreeMap<SegmentId, SegmentRecord>,
    listeners: BTreeMap<SegmentId, Listeners>,
    /// The route to the peer, once probing has selected one.
    route: Option<Route>,
}

/// The networks, segments and endpoints known to this host.
#[derive(Debug)]
pub(super) struct NetworkState {
    config: CoreConfig,
    underlay_mtu: u16,
    networks: BTreeMap<NetworkId, NetworkSpec>,
    allocated: BTreeMap<NetworkId, Vni>,
    segments: BTreeMap<SegmentId, Segment>,
    endpoints: BTreeMap<EndpointId, Endpoint>,
    peers: BTreeMap<PeerId, Peer>,
    /// Index of remote addresses by segment, including segments that this host has not joined.
    remote: BTreeMap<SegmentId, RemoteIndex>,
    /// Segments whose forwarding must be recomputed.
    changes: BTreeMap<SegmentId, Changes>,
    /// Whether the set of peers that share a segment may have changed since it was last reported.
    shared_peers_dirty: bool,
    /// Whether the mesh has replayed all its records since startup. Until then, the forwarding
    /// entries in the kernel are left untouched.
    is_synced: bool,
    /// Whether a write of the peer paths is already scheduled.
    is_path_save_pending: bool,
    /// See [`Self::path_generation`].
    path_generation: u64,
    actions: VecDeque<Action>,
}

impl NetworkState {
    /// Restores the state that a previous run of the daemon persisted.
    pub(super) fn new(
        config: CoreConfig,
        underlay_mtu: u16,
        definitions: Definitions,
        attachments: Attachments,
        saved_paths: SavedPaths,
    ) -> Self {
        let mut core = Self {
            config,
            underlay_mtu,
            networks: BTreeMap::new(),
            allocated: definitions.allocated,
            segments: BTreeMap::new(),
            endpoints: BTreeMap::new(),
            peers: BTreeMap::new(),
            remote: BTreeMap::new(),
            changes: BTreeMap::new(),
            shared_peers_dirty: false,
            is_synced: false,
            is_path_save_pending: false,
            path_generation: 0,
            actions: VecDeque::new(),
        };
        for (id, path) in saved_paths {
            let known = Peer {
                address: path.address,
                route: path.transport.map(|transport| Route {
                    transport,
                    reason: "restored after a restart; no probe has been answered yet".to_owned(),
                }),
                ..Peer::default()
            };
            core.peers.insert(id, known);
        }

        // A backup can only have made the definitions older, so the other copy wins.
        let mut networks = BTreeMap::new();
        for spec in definitions.networks.into_iter().chain(attachments.networks) {
            networks.insert(spec.id.clone(), spec);
        }
        for spec in networks.into_values() {
            core.add_network(spec);
        }

        for endpoint in attachments.endpoints {
            if core.networks.contains_key(&endpoint.spec.network) {
                core.add_endpoint(endpoint);
            }
        }
        core
    }

    /// Publishes the markers that declare this host's segment and endpoint records complete.
    ///
    /// Peers then discard any records from the previous run that were not republished. After a
    /// reboot, that includes every endpoint. It also includes all multicast listeners, so peers
    /// send this host every group until it has queried its containers again.
    pub(super) fn handle_started(&mut self) {
        self.publish_complete(Kind::SEGMENT);
        self.publish_complete(Kind::ENDPOINT);
        self.publish_complete(Kind::LISTENERS);
    }

    fn publish(&mut self, key: Key, value: Option<Bytes>) {
        self.actions.push_back(Action::Publish(key, value));
    }

    fn request_devices(&mut self, desired: DesiredState) {
        self.actions.push_back(Action::Devices(desired));
    }

    fn publish_complete(&mut self, kind: Kind) {
        self.publish(Key::complete(kind), Some(Bytes::new()));
    }

    /// Reconciles the stored state with the devices that exist in the kernel.
    ///
    /// Removes unused ports and devices that belong to no network, and drops endpoints whose ports
    /// have disappeared.
    pub(super) fn handle_inventory(&mut self, inventory: &Inventory) {
        // The daemon may have exited between a container's leave and the removal of its port.
        let mut used: BTreeMap<_, _> = self
            .endpoints
            .iter()
            .filter(|(_, endpoint)| endpoint.sandbox.is_some())
            .map(|(id, _)| (port_name(id), id.clone()))
            .collect();
        for port in &inventory.ports {
            if used.remove(port).is_none() {
                self.request_devices(DesiredState::NoPort(port.clone()));
            }
        }
        for gone in used.into_values() {
            self.remove_endpoint(&gone);
        }
        self.drop_unused_global_networks(|_| true);
        let tags: BTreeSet<_> = self.segments.keys().map(SegmentId::tag).collect();
        for tag in inventory.segments.difference(&tags) {
            self.request_devices(DesiredState::NoSegment(*tag));
        }
    }

    /// Allocates a VNI for a swarm network and returns `options` with the VNI added. Idempotent.
    pub(super) fn handle_allocate(
        &mut self,
        id: &NetworkId,
        mut options: BTreeMap<String, String>,
    ) -> Result<BTreeMap<String, String>, NetworkError> {
        let vni = match options.get(VNI_OPTION) {
            Some(given) => given.parse().map_err(|source| NetworkError::Option {
                option: VNI_OPTION.to_owned(),
                source,
            })?,
            None => match self.allocated.get(id) {
                Some(vni) => *vni,
                None => self
                    .unused_vni(id)
                    .ok_or_else(|| NetworkError::NoVni(id.clone()))?,
            },
        };
        self.allocated.insert(id.clone(), vni);
        options.insert(VNI_OPTION.to_owned(), vni.to_string());
        Ok(options)
    }

    /// Releases the VNI of a deleted swarm network.
    pub(super) fn handle_free(&mut self, id: &NetworkId) {
        self.allocated.remove(id);
    }

    /// Adds or updates a network, and returns whether anything changed.
    ///
    /// # Errors
    /// Fails if the network requests encryption but neither a swarm nor a password authenticates
    /// peers, or if another segment already uses its VNI.
    pub(super) fn handle_create_network(
        &mut self,
        mut spec: NetworkSpec,
    ) -> Result<bool, NetworkError> {
        if spec.options.for_attachments
            && let [pool] = &spec.pools[..]
        {
            spec.options.sharing = self.sharing_for_attachments(pool.subnet);
        }
        if self.networks.get(&spec.id) == Some(&spec) {
            return Ok(false);
        }
        let protected = self.config.policy.encrypt || spec.options.vni.is_some();
        if spec.options.encrypted && !protected {
            return Err(NetworkError::Unprotected);
        }
        self.check_vni(&spec)?;
        if let Some(old) = self.networks.get(&spec.id)
            && old.segment() != spec.segment()
        {
            self.handle_delete_network(&spec.id);
        }
        self.add_network(spec);
        Ok(true)
    }

    /// Removes a network and its remaining endpoints. Returns whether the network existed.
    pub(super) fn handle_delete_network(&mut self, id: &NetworkId) -> bool {
        let Some(spec) = self.networks.remove(id) else {
            return false;
        };
        let left: Vec<_> = self
            .endpoints
            .iter()
            .filter(|(_, endpoint)| endpoint.spec.network == *id)
            .map(|(id, _)| id.clone())
            .collect();
        for endpoint in left {
            self.remove_endpoint(&endpoint);
        }
        let name = spec.segment();
        if let Some(segment) = self.segments.get_mut(&name) {
            segment.networks.remove(id);
            if segment.networks.is_empty() {
                self.set_learned(&name, BTreeMap::new());
                let removed = self.segments.remove(&name);
                if let Some(Ok(_)) = removed.and_then(|segment| segment.listeners) {
                    self.publish(Listeners::key(&name), None);
                }
                self.shared_peers_dirty = true;
                self.changes.remove(&name);
                self.request_devices(DesiredState::NoSegment(name.tag()));
                self.publish(SegmentRecord::key(&name), None);
            } else {
                self.refresh_segment(&name);
                self.groups_changed(&name);
            }
        }
        true
    }

    /// Creates an endpoint, replacing any with the same ID, and returns its MAC address.
    pub(super) fn handle_create_endpoint(
        &mut self,
        spec: EndpointSpec,
    ) -> Result<Mac, NetworkError> {
        let network = self
            .networks
            .get(&spec.network)
            .ok_or_else(|| NetworkError::UnknownNetwork(spec.network.clone()))?;
        let name = network.segment();
        let global = network.options.vni.is_some();
        for stale in self.superseded(&spec) {
            self.remove_endpoint(&stale);
        }
        if global {
            self.check_swarm_addresses(&name, &spec)?;
        } else {
            self.check_addresses(&name, &spec)?;
        }
        let mac = spec.mac.unwrap_or_else(|| mac_of_endpoint(&spec.endpoint));
        let highest = [spec.ipv4, spec.ipv6]
            .into_iter()
            .flatten()
            .map(|address| Address::Ip(address.addr()))
            .chain([Address::Mac(mac)])
            .filter_map(|address| Some(self.remote.get(&name)?.holders(address)))
            .flatten()
            .map(|(_, claim)| claim)
            .max();
        // A faulty peer may have claimed `u64::MAX`.
        let claim = highest.unwrap_or(0).saturating_add(1);
        self.add_endpoint(Endpoint {
            spec,
            assigned_mac: mac,
            sandbox: None,
            container: None,
            claim,
            mtu: None,
            routes: BTreeSet::new(),
        });
        Ok(mac)
    }

    /// Joins an endpoint to the network namespace at `sandbox`, and returns the port to create.
    pub(super) fn handle_join(
        &mut self,
        network: &NetworkId,
        id: &EndpointId,
        sandbox: Option<PathBuf>,
    ) -> Result<JoinInfo, NetworkError> {
        let spec = self
            .networks
            .get(network)
            .ok_or_else(|| NetworkError::UnknownNetwork(network.clone()))?;
        let name = spec.segment();
        let mtu = self.mtu_of(spec, &name);
        let prefix = spec.options.interface_prefix.clone();
        let endpoint = self
            .endpoints
            .get_mut(id)
            .filter(|endpoint| endpoint.spec.network == *network)
            .ok_or_else(|| NetworkError::UnknownEndpoint(id.clone()))?;
        endpoint.sandbox = Some(sandbox.unwrap_or_default());
        let mac = endpoint.assigned_mac;
        let routes = self.connected_routes(id);
        if let Some(endpoint) = self.endpoints.get_mut(id) {
            endpoint.mtu = Some(mtu);
            endpoint.routes.clone_from(&routes);
        }
        let segment = self
            .segment_spec(&name)
            .ok_or_else(|| NetworkError::UnknownNetwork(network.clone()))?;
        let published = self.segments.get(&name).and_then(|s| s.published.as_ref());
        if published.is_some_and(|record| record.mtu > mtu) {
            self.refresh_segment(&name);
        }
        Ok(JoinInfo {
            port: PortSpec {
                endpoint: id.clone(),
                segment,
                mac,
                mtu,
            },
            connected_routes: routes.into_iter().collect(),
            prefix,
        })
    }

    /// Completes a join after the attempt to create its port, whether or not that succeeded.
    ///
    /// If the container left in the meantime, the port is removed now, because it may not have
    /// existed at the time. `made` is the segment spec from the start of the join. The join may
    /// have created the devices from it, so they are corrected if it is out of date.
    pub(super) fn handle_plugged(
        &mut self,
        id: &EndpointId,
        made: &SegmentSpec,
    ) -> Result<(), NetworkError> {
        let tag = made.id.tag();
        match self.segment_spec(&made.id) {
            Some(now) if now != *made => self.request_devices(DesiredState::Segment(now)),
            None if self.segments.keys().all(|name| name.tag() != tag) => {
                self.request_devices(DesiredState::NoSegment(tag));
            }
            _ => {}
        }
        let endpoint = self.endpoints.get(id);
        if endpoint.is_some_and(|endpoint| endpoint.sandbox.is_some()) {
            return Ok(());
        }
        self.request_devices(DesiredState::NoPort(port_name(id)));
        Err(NetworkError::UnknownEndpoint(id.clone()))
    }

    /// Sends a gratuitous ARP or unsolicited neighbour advertisement for each address of an
    /// endpoint, unless its container has left.
    pub(super) fn announce(&mut self, id: &EndpointId) {
        if let Some(endpoint) = self.endpoints.get(id)
            && endpoint.sandbox.is_some()
            && let Some(network) = self.networks.get(&endpoint.spec.network)
        {
            let (mac, addresses) = (endpoint.assigned_mac, endpoint.addresses());
            self.request_devices(DesiredState::Announced(network.segment(), mac, addresses));
        }
    }

    /// Returns a counter that increases whenever the path to a peer may have changed.
    pub(super) fn path_generation(&self) -> u64 {
        self.path_generation
    }

    /// Removes the port of an endpoint that the container no longer uses.
    pub(super) fn handle_leave(&mut self, id: &EndpointId) {
        if let Some(endpoint) = self.endpoints.get_mut(id)
            && endpoint.sandbox.take().is_some()
        {
            endpoint.routes.clear();
            self.request_devices(DesiredState::NoPort(port_name(id)));
        }
    }

    /// Removes an endpoint. Does nothing if it is unknown.
    pub(super) fn handle_delete_endpoint(&mut self, id: &EndpointId) {
        self.remove_endpoint(id);
    }

    /// Returns the endpoint details for Docker's `EndpointOperInfo` call.
    pub(super) fn describe(&self, id: &EndpointId) -> BTreeMap<String, String> {
        let Some(endpoint) = self.endpoints.get(id) else {
            return BTreeMap::new();
        };
        let mac = endpoint.assigned_mac.to_string();
        let mut info = BTreeMap::new();
        info.insert("works.weave.mac".to_owned(), mac);
        if let Some(spec) = self.networks.get(&endpoint.spec.network) {
            info.insert(VNI_OPTION.to_owned(), vni_of(spec).to_string());
            info.insert("works.weave.segment".to_owned(), spec.segment().to_string());
        }
        info
    }

    /// Applies a mesh event.
    pub(super) fn handle_mesh_event(&mut self, event: MeshEvent) {
        match event {
            MeshEvent::Record { owner, key, value } => self.handle_record(owner, &key, value),
            MeshEvent::Reachable { peer, address } => {
                let known = self.peers.entry(peer).or_default();
                known.reachable = true;
                known.address = address.or(known.address);
                self.peer_changed(peer);
            }
            MeshEvent::Unreachable { peer } => {
                if let Some(known) = self.peers.get_mut(&peer) {
                    known.reachable = false;
                }
                self.peer_changed(peer);
            }
            MeshEvent::Forgotten { peer } | MeshEvent::Excluded { peer } => {
                self.remove_remote_peer(peer);
                self.peers.remove(&peer);
                self.peer_changed(peer);
                self.shared_peers_dirty = true;
            }
            MeshEvent::Current => self.is_synced = true,
            MeshEvent::Message { .. } => {}
        }
    }

    /// Records the container name of each endpoint, as reported by Docker.
    pub(super) fn handle_containers(&mut self, containers: &BTreeMap<EndpointId, String>) {
        let mut renamed = Vec::new();
        for (id, name) in containers {
            if let Some(endpoint) = self.endpoints.get_mut(id)
                && endpoint.container.as_ref() != Some(name)
            {
                endpoint.container = Some(name.clone());
                renamed.push(id.clone());
            }
        }
        for id in renamed {
            self.publish_endpoint(&id);
        }
    }

    /// Removes endpoints that Docker no longer has, and whose deletion the daemon missed.
    pub(super) fn handle_stale_endpoints(&mut self, endpoints: &BTreeSet<EndpointId>) {
        let networks: BTreeSet<_> = endpoints
            .iter()
            .filter_map(|id| Some(self.endpoints.get(id)?.spec.network.clone()))
            .collect();
        for id in endpoints {
            self.remove_endpoint(id);
        }
        self.drop_unused_global_networks(|id| networks.contains(id));
    }

    /// Sets the route to a peer.
    pub(super) fn handle_route(&mut self, id: PeerId, route: Route) {
        if let Some(peer) = self.peers.get_mut(&id) {
            let before = peer.via(id, &self.config.policy);
            peer.route = Some(route);
            if peer.via(id, &self.config.policy) == before {
                self.schedule_path_save();
            } else {
                self.peer_changed(id);
            }
        }
    }

    /// Sets the underlay MTU in bytes.
    pub(super) fn handle_underlay_mtu(&mut self, mtu: u16) {
        if self.underlay_mtu == mtu {
            return;
        }
        self.underlay_mtu = mtu;
        // Some segments keep their container MTU, which may now exceed what VXLAN can carry.
        self.shared_peers_dirty = true;
        let names: Vec<_> = self.segments.keys().cloned().collect();
        for name in names {
            self.forwarding_changed(&name, true, []);
            self.refresh_segment(&name);
        }
    }

    /// Returns the next pending action. Call this until it returns `None` after every other call.
    #[must_use]
    pub(super) fn poll_action(&mut self) -> Option<Action> {
        if std::mem::take(&mut self.shared_peers_dirty) {
            let shared = self.shared_peers();
            self.actions.push_back(Action::Share(shared));
        }
        if let Some(action) = self.actions.pop_front() {
            return Some(action);
        }
        if self.is_synced
            && let Some((name, forwarding)) = self.next_forwarding()
        {
            return Some(Action::Devices(DesiredState::Forwarding(name, forwarding)));
        }
        // Recomputing the forwarding may have withdrawn learned addresses.
        self.actions.pop_front()
    }

    /// Returns the state to persist before acknowledging a change to a network.
    pub(super) fn definitions(&self) -> Definitions {
        Definitions {
            networks: self.networks.values().cloned().collect(),
            allocated: self.allocated.clone(),
        }
    }

    /// Returns the state to persist before acknowledging a change to an endpoint.
    pub(super) fn attachments(&self) -> Attachments {
        let used: BTreeSet<_> = self.endpoints.values().map(|e| &e.spec.network).collect();
        let networks = self
            .networks
            .values()
            .filter(|spec| used.contains(&spec.id));

        Attachments {
            endpoints: self.endpoints.values().cloned().collect(),
            networks: networks.cloned().collect(),
        }
    }

    /// Returns the endpoints that are joined to a container.
    pub(super) fn joined(&self) -> JoinedEndpoints {
        let joined = |(id, endpoint): (&EndpointId, &Endpoint)| {
            let sandbox = endpoint
                .sandbox
                .clone()
                .filter(|path| !path.as_os_str().is_empty())?;
            let network = endpoint.spec.network.clone();
            let spec = self.networks.get(&network)?;
            let joined = Joined {
                segment: spec.segment(),
                subnets: spec.pools.iter().map(|pool| pool.subnet).collect(),
                network,
                sandbox,
            };
            Some((id.clone(), joined))
        };
        self.endpoints.iter().filter_map(joined).collect()
    }

    /// Returns the endpoints that have a bridge port.
    pub(super) fn ports(&self) -> Ports {
        let port = |(id, endpoint): (&EndpointId, &Endpoint)| {
            let sandbox = endpoint.sandbox.clone()?;
            let is_host = sandbox.as_os_str().is_empty();
            let (segment, access) = self.access(&endpoint.spec.network)?;
            let port = Port {
                segment,
                mac: endpoint.assigned_mac,
                addresses: endpoint.addresses(),
                subnets: endpoint.subnets(),
                sandbox,
                access: if is_host {
                    AccessOptions::default()
                } else {
                    access
                },
            };
            Some((id.clone(), port))
        };
        self.endpoints.iter().filter_map(port).collect()
    }

    /// Returns a network's segment and its options for network policy.
    pub(super) fn access(&self, id: &NetworkId) -> Option<(SegmentId, AccessOptions)> {
        let spec = self.networks.get(id)?;
        let segment = spec.segment();
        // A container that `weave attach` adds to the segment of a Docker network gets its options.
        let siblings = self
            .segments
            .get(&segment)
            .filter(|_| spec.options.for_attachments);
        let siblings = siblings.into_iter().flat_map(|segment| &segment.networks);
        let inherited = siblings
            .filter_map(|id| Some(&self.networks.get(id)?.options.access))
            .find(|access| **access != AccessOptions::default());
        let access = inherited.unwrap_or(&spec.options.access).clone();
        Some((segment, access))
    }

    /// Returns this host's networks with their endpoints.
    pub(super) fn endpoints_by_network(&self) -> EndpointsByNetwork {
        let mut networks: EndpointsByNetwork = self
            .networks
            .keys()
            .map(|id| (id.clone(), BTreeSet::new()))
            .collect();
        for (id, endpoint) in &self.endpoints {
            let network = endpoint.spec.network.clone();
            networks.entry(network).or_default().insert(id.clone());
        }
        networks
    }

    fn add_network(&mut self, spec: NetworkSpec) {
        let name = spec.segment();
        let segment = self.segments.entry(name.clone()).or_default();
        segment.networks.insert(spec.id.clone());
        self.networks.insert(spec.id.clone(), spec);
        self.refresh_segment(&name);
        self.forwarding_changed(&name, true, []);
        self.groups_changed(&name);
    }

    /// Removes the swarm networks selected by `among` that have no local endpoints.
    ///
    /// Swarm removes a network from a node together with its last endpoint there, and the daemon
    /// misses that call while it is down. If the network is needed again, its definition is fetched
    /// from Docker.
    fn drop_unused_global_networks(&mut self, among: impl Fn(&NetworkId) -> bool) {
        let used: BTreeSet<_> = self.endpoints.values().map(|e| &e.spec.network).collect();
        let unused: Vec<_> = self
            .networks
            .values()
            .filter(|spec| spec.options.vni.is_some() && among(&spec.id))
            .filter(|spec| !used.contains(&spec.id))
            .map(|spec| spec.id.clone())
            .collect();
        for id in unused {
            self.handle_delete_network(&id);
        }
    }

    fn add_endpoint(&mut self, endpoint: Endpoint) {
        let id = endpoint.spec.endpoint.clone();
        self.endpoints.insert(id.clone(), endpoint);
        self.publish_endpoint(&id);
    }

    fn remove_endpoint(&mut self, id: &EndpointId) {
        let Some(endpoint) = self.endpoints.remove(id) else {
            return;
        };
        if endpoint.sandbox.is_some() {
            self.request_devices(DesiredState::NoPort(port_name(id)));
        }
        self.publish(EndpointRecord::key(id), None);
        if let Some(name) = self
            .networks
            .get(&endpoint.spec.network)
            .map(NetworkSpec::segment)
        {
            // This may have been the last endpoint with an outdated MTU.
            let now = self.segment_spec(&name).map(|spec| spec.mtu);
            if endpoint.mtu.is_some() && endpoint.mtu != now {
                self.shared_peers_dirty = true;
                self.refresh_segment(&name);
            }
            self.forwarding_changed(&name, true, [endpoint.assigned_mac]);
        }
    }

    fn publish_endpoint(&mut self, id: &EndpointId) {
        let Some(endpoint) = self.endpoints.get(id) else {
            return;
        };
        let Some(name) = self
            .networks
            .get(&endpoint.spec.network)
            .map(NetworkSpec::segment)
        else {
            return;
        };
        let record = endpoint.record(name.clone());
        let mac = endpoint.assigned_mac;
        self.publish(EndpointRecord::key(id), Some(record.encode()));
        self.forwarding_changed(&name, true, [mac]);
    }

    fn handle_record(&mut self, owner: PeerId, key: &Key, value: Option<Bytes>) {
        match key.kind {
            Kind::SEGMENT => self.handle_segment_record(owner, key, value.as_deref()),
            Kind::ENDPOINT => self.handle_endpoint_record(owner, key, value.as_deref()),
            Kind::LEARNED => self.handle_learned_record(owner, key, value.as_ref()),
            Kind::LISTENERS => self.handle_listeners_record(owner, key, value.as_deref()),
            _ => {}
        }
    }

    fn handle_segment_record(&mut self, owner: PeerId, key: &Key, value: Option<&[u8]>) {
        let Some(name) = parse_segment_id(&key.id) else {
            return;
        };
        // A clone of this host has the same network IDs, and must not share their segments.
        if name.is_host_only() {
            return;
        }

        let peer = self.peers.entry(owner).or_default();
        match value.map(SegmentRecord::decode) {
            Some(Ok(record)) => {
                peer.segments.insert(name.clone(), record);
            }
            Some(Err(_)) => return,
            None => {
                peer.segments.remove(&name);
            }
        }
        self.shared_peers_dirty = true;
        self.refresh_segment(&name);
        self.forwarding_changed(&name, true, []);
    }

    fn handle_endpoint_record(&mut self, owner: PeerId, key: &Key, value: Option<&[u8]>) {
        let record = value.and_then(|value| EndpointRecord::decode(value).ok());
        let record = record.filter(|record| !record.segment.is_host_only());
        self.set_remote_endpoint(owner, &key.id, record);
    }

    /// Invalidates the forwarding of a peer's segments after its path may have changed.
    fn peer_changed(&mut self, id: PeerId) {
        self.schedule_path_save();
        let names: Vec<_> = self
            .remote
            .iter()
            .filter(|(_, remote)| remote.has(id))
            .map(|(name, _)| name.clone())
            .collect();
        for name in names {
            self.forwarding_changed(&name, true, []);
        }
    }

    fn schedule_path_save(&mut self) {
        self.path_generation += 1;
        if !std::mem::replace(&mut self.is_path_save_pending, true) {
            self.actions.push_back(Action::SavePaths);
        }
    }

    /// Returns the paths to persist, one for each peer with a known address.
    pub(super) fn take_paths(&mut self) -> SavedPaths {
        self.is_path_save_pending = false;
        self.peers
            .iter()
            .filter(|(_, peer)| peer.address.is_some())
            .map(|(id, peer)| {
                let path = SavedPath {
                    address: peer.address,
                    transport: peer.route.as_ref().map(|route| route.transport),
                };
                (*id, path)
            })
            .collect()
    }

    /// Returns the stale endpoints that `spec` replaces: those with the same ID, or with an address
    /// that Docker is now reusing on the same network. The daemon must have missed their deletion.
    fn superseded(&self, spec: &EndpointSpec) -> Vec<EndpointId> {
        let shares = |old: &EndpointSpec| {
            old.network == spec.network
                && ((old.ipv4.is_some() && old.ipv4 == spec.ipv4)
                    || (old.ipv6.is_some() && old.ipv6 == spec.ipv6))
        };
        self.endpoints
            .iter()
            .filter(|(id, old)| **id == spec.endpoint || shares(&old.spec))
            .map(|(id, _)| id.clone())
            .collect()
    }

    fn check_addresses(&self, name: &SegmentId, spec: &EndpointSpec) -> Result<(), NetworkError> {
        for address in [spec.ipv4, spec.ipv6].into_iter().flatten() {
            let in_use = |holder: String, host: &str| NetworkError::AddressInUse {
                address: address.addr(),
                holder,
                host: host.to_owned(),
            };
            let mut here = self.endpoints_on(name);
            if let Some(endpoint) = here.find(|e| e.addresses().contains(&address.addr())) {
                return Err(in_use(endpoint.holder(), &self.config.nickname));
            }
            let mut remote = self.holders(name, Address::Ip(address.addr()));
            if let Some((holder, host, _)) = remote.next() {
                return Err(in_use(holder, host));
            }
        }
        Ok(())
    }

    /// Refuses an address that swarm has allocated although a container on a reachable host has it.
    /// Docker itself refuses those of this host's containers.
    fn check_swarm_addresses(
        &self,
        name: &SegmentId,
        spec: &EndpointSpec,
    ) -> Result<(), NetworkError> {
        for address in [spec.ipv4, spec.ipv6].into_iter().flatten() {
            let mut remote = self.holders(name, Address::Ip(address.addr()));
            // An endpoint without a container may be left over from a failed start.
            if let Some((holder, host, _)) = remote.find(|(.., record)| record.container.is_some())
            {
                return Err(NetworkError::SwarmAddressInUse {
                    address: address.addr(),
                    holder,
                    host: host.to_owned(),
                });
            }
        }
        Ok(())
    }

    /// Returns whether a new local endpoint with `address` would conflict with an existing one on
    /// any host.
    pub(super) fn is_used(&self, address: IpNet) -> bool {
        let subnet = address.trunc();
        let with_subnet = self.networks.values().filter(|network| {
            let is_local = network.options.vni.is_none();
            is_local && network.pools.iter().any(|pool| pool.subnet == subnet)
        });
        let mut names: BTreeSet<_> = with_subnet.map(NetworkSpec::segment).collect();
        // `weave attach` creates its network only after allocating the address.
        names.insert(SegmentId::of_subnets([subnet]));
        names.iter().any(|name| {
            let mut here = self.endpoints_on(name);
            here.any(|endpoint| endpoint.addresses().contains(&address.addr()))
                || self
                    .holders(name, Address::Ip(address.addr()))
                    .next()
                    .is_some()
        })
    }
}

impl Endpoint {
    fn addresses(&self) -> Vec<IpAddr> {
        let both = [self.spec.ipv4, self.spec.ipv6];
        both.into_iter().flatten().map(|net| net.addr()).collect()
    }

    fn subnets(&self) -> Vec<IpNet> {
        let both = [self.spec.ipv4, self.spec.ipv6];
        both.into_iter().flatten().map(|net| net.trunc()).collect()
    }

    fn holder(&self) -> String {
        describe_holder(
            self.spec.endpoint.short().as_bytes(),
            self.container.as_ref(),
        )
    }

    fn record(&self, segment: SegmentId) -> EndpointRecord {
        EndpointRecord {
            segment,
            mac: self.assigned_mac,
            ipv4: self.spec.ipv4.and_then(|net| match net.addr() {
                IpAddr::V4(address) => Some(address),
                IpAddr::V6(_) => None,
            }),
            ipv6: self.spec.ipv6.and_then(|net| match net.addr() {
                IpAddr::V6(address) => Some(address),
                IpAddr::V4(_) => None,
            }),
            container: self.container.clone(),
            claim: self.claim,
        }
    }
}

impl Peer {
    /// Returns the selected route if the policy still allows it.
    ///
    /// The peer's address or the settings may have changed since the route was selected, and
    /// plaintext must only go where it is allowed now.
    fn allowed_route(&self, policy: &Policy) -> Option<&Route> {
        let is_trusted = |to| policy.allows_vxlan_to(to);
        let route = self.route.as_ref()?;
        let is_allowed = route.transport != Transport::Vxlan || self.address.is_none_or(is_trusted);
        is_allowed.then_some(route)
    }

    /// Returns the next hop for the peer, or `None` if it has no transport or no address for VXLAN.
    fn via(&self, id: PeerId, policy: &Policy) -> Option<Via> {
        let transport = self.allowed_route(policy).map(|route| route.transport);
        match transport.unwrap_or_else(|| policy.first_route().transport) {
            Transport::Vxlan => self.address.map(Via::Vxlan),
            Transport::Tunnel => Some(Via::Tunnel(id)),
            Transport::None => None,
        }
    }
}

fn parse_segment_id(id: &[u8]) -> Option<SegmentId> {
    let text = std::str::from_utf8(id).ok()?;
    SegmentId::parse(text).ok()
}

/// Generates a locally administered unicast MAC address that is unique to an endpoint.
///
/// It must not be derived from the IP address. Watchtower and Portainer recreate a container with
/// the MAC address that `docker inspect` reported, so a derived one would collide with the next
/// container that gets the old IP address.
fn mac_of_endpoint(id: &EndpointId) -> Mac {
    let hash = Sha256::digest(id.as_str());
    let first = (hash[0] & !0x01) | 0x02;
    Mac::new([first, hash[1], hash[2], hash[3], hash[4], hash[5]])
}

/// Describes an endpoint for messages: by container name if known, otherwise by ID.
fn describe_holder(id: &[u8], container: Option<&String>) -> String {
    match container {
        Some(name) if name == HOST => EXPOSED.to_owned(),
        Some(name) => format!("container {name}"),
        None => format!("endpoint {}", String::from_utf8_lossy(id)),
    }
}

#[cfg(test)]
mod tests;
