//! What is known of networks, segments and endpoints, here and on other hosts, and what follows
//! from it for the devices and for what the others are told.
//!
//! Pure: calls and mesh events go in; answers come back at once, and what else is to be done is drawn with
//! [`Core::poll_action`].

mod container_mtu;
mod elsewhere;
mod forwarding;
mod learned;
mod routes;
mod segment;
mod view;
mod vni;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::path::PathBuf;

use bytes::Bytes;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use self::elsewhere::{Address, Elsewhere};
use self::forwarding::{Changes, Told};
use self::vni::vni_of;
use super::record::{EndpointRecord, Record, SegmentRecord};
use super::transport::{Policy, Route, Transport};
use super::{
    EXPOSED, EndpointSpec, EndpointsByNetwork, HOST, Joined, JoinedEndpoints, NetworkError,
    NetworkSpec, SharedPeers, VNI_OPTION,
};
use crate::datapath::{DesiredState, Inventory, PortSpec, SegmentSpec, Via, port_name};
use crate::gather::Gather;
use crate::mesh::{Key, Kind, MeshEvent};
use crate::types::{EndpointId, Mac, NetworkId, PeerId, SegmentId, Vni};

/// What the settings say, and who this peer is.
#[derive(Debug, Clone)]
pub struct CoreConfig {
    /// The identifier of this peer.
    pub id: PeerId,
    /// The name of this host.
    pub nickname: String,
    /// Which transports may carry frames.
    pub policy: Policy,
    /// `WEAVE_MTU`, in bytes: the largest packet of containers, where the path allows more.
    pub mtu: Option<u16>,
    /// `WEAVE_MULTICAST`: for networks that do not say themselves.
    pub multicast: bool,
}

/// What survives the host: networks, and the VNIs that this host chose as the swarm's manager.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Definitions {
    networks: Vec<NetworkSpec>,
    allocated: BTreeMap<NetworkId, Vni>,
}

/// What lives as long as the kernel's devices: endpoints here, and where those of others are.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Attachments {
    endpoints: Vec<Endpoint>,
}

/// How frames reached the other peers last: after a restart they go that way until the peers are heard.
pub(super) type LastWays = BTreeMap<PeerId, LastWay>;

/// The document with these ways.
pub(super) const LAST_WAYS: &str = "ways";

/// How frames reached a peer last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LastWay {
    pub(super) address: Option<IpAddr>,
    /// The transport that was chosen for them.
    transport: Option<Transport>,
}

/// What the shell has to do for the networks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Action {
    /// Publishes a record in the mesh.
    Publish(Key, Option<Bytes>),
    /// Bring devices into a state.
    Devices(DesiredState),
    /// Write down in a moment what [`Core::take_ways`] returns then.
    Remember,
    /// Tell who takes part in segments of this host.
    Share(SharedPeers),
}

/// What a join needs from the devices and gives to Docker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Plug {
    /// The container's port.
    pub port: PortSpec,
    /// Destinations that are directly connected.
    pub connected_routes: Vec<IpNet>,
    /// What the interface's name in the container begins with.
    pub prefix: Option<String>,
}

#[derive(Debug, Default)]
struct Segment {
    networks: BTreeSet<NetworkId>,
    /// What the devices and the other peers were told last.
    ensured: Option<SegmentSpec>,
    published: Option<SegmentRecord>,
    told: Option<Told>,
    /// The addresses that containers here use beside those of their endpoints, with the claims to them.
    learned: BTreeMap<Mac, u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Endpoint {
    #[serde(flatten)]
    spec: EndpointSpec,
    assigned_mac: Mac,
    sandbox: Option<PathBuf>,
    container: Option<String>,
    claim: u64,
    /// The largest packet that its container may send, in bytes, once it has an interface.
    #[serde(default)]
    mtu: Option<u16>,
    /// The destinations that its container was told are directly connected here.
    #[serde(default)]
    routes: BTreeSet<IpNet>,
}

#[derive(Debug, Default)]
struct Peer {
    reachable: bool,
    address: Option<IpAddr>,
    /// Boxed, because a map's nodes may be half empty, and all peers together may have 100,000.
    endpoints: BTreeMap<Box<[u8]>, Box<EndpointRecord>>,
    segments: BTreeMap<SegmentId, SegmentRecord>,
    /// How frames reach it, once its probes have found that out.
    route: Option<Route>,
}

/// The networks of this host and their segments. It is a state machine without input and output of its own.
#[derive(Debug)]
pub(super) struct Core {
    config: CoreConfig,
    underlay_mtu: u16,
    networks: BTreeMap<NetworkId, NetworkSpec>,
    allocated: BTreeMap<NetworkId, Vni>,
    segments: BTreeMap<SegmentId, Segment>,
    endpoints: BTreeMap<EndpointId, Endpoint>,
    peers: BTreeMap<PeerId, Peer>,
    /// What other hosts have on the segments, on those too that are not here.
    elsewhere: BTreeMap<SegmentId, Elsewhere>,
    /// The segments whose forwarding may be another.
    changes: BTreeMap<SegmentId, Changes>,
    /// Whether others may take part in our segments who did not when that was told last.
    unshared: bool,
    /// Whether all is known that the mesh knew when the daemon started. Until then the devices are left as they are.
    is_current: bool,
    /// Whether the ways to the other peers are about to be written.
    is_remembering: bool,
    /// See [`Self::path_generation`].
    path_generation: u64,
    actions: VecDeque<Action>,
}

impl Core {
    /// Makes the state from what earlier starts of the daemon stored.
    pub(super) fn new(
        config: CoreConfig,
        underlay_mtu: u16,
        definitions: Definitions,
        attachments: Attachments,
        last_ways: LastWays,
    ) -> Self {
        let mut core = Self {
            config,
            underlay_mtu,
            networks: BTreeMap::new(),
            allocated: definitions.allocated,
            segments: BTreeMap::new(),
            endpoints: BTreeMap::new(),
            peers: BTreeMap::new(),
            elsewhere: BTreeMap::new(),
            changes: BTreeMap::new(),
            unshared: false,
            is_current: false,
            is_remembering: false,
            path_generation: 0,
            actions: VecDeque::new(),
        };
        for (id, way) in last_ways {
            let known = Peer {
                address: way.address,
                route: way.transport.map(|transport| Route {
                    transport,
                    reason: "as before the restart; no probe was answered since".to_owned(),
                }),
                ..Peer::default()
            };
            core.peers.insert(id, known);
        }
        for spec in definitions.networks {
            core.add_network(spec);
        }
        for endpoint in attachments.endpoints {
            if core.networks.contains_key(&endpoint.spec.network) {
                core.add_endpoint(endpoint);
            }
        }
        core
    }

    /// Tells the other peers that they now know all segments and endpoints of this host, so that nothing of what the
    /// daemon told before its start counts any more. After a reboot that ends all of it.
    pub(super) fn handle_started(&mut self) {
        self.tell_complete(Kind::SEGMENT);
        self.tell_complete(Kind::ENDPOINT);
    }

    fn publish(&mut self, key: Key, value: Option<Bytes>) {
        self.actions.push_back(Action::Publish(key, value));
    }

    fn want(&mut self, goal: DesiredState) {
        self.actions.push_back(Action::Devices(goal));
    }

    fn tell_complete(&mut self, kind: Kind) {
        self.publish(Key::complete(kind), Some(Bytes::new()));
    }

    /// Compares what is known with what is in the kernel: ports that no container uses and devices
    /// without networks are removed, endpoints whose ports are gone are forgotten.
    pub(super) fn handle_inventory(&mut self, inventory: &Inventory) {
        let endpoints = self.endpoints.iter();
        // The daemon may have ended after a container had left and before its port was removed.
        let used = endpoints.filter(|(_, endpoint)| endpoint.sandbox.is_some());
        let mut used: BTreeMap<_, _> = used.map(|(id, _)| (port_name(id), id.clone())).gather();
        for port in &inventory.ports {
            if used.remove(port).is_none() {
                self.want(DesiredState::NoPort(port.clone()));
            }
        }
        for gone in used.into_values() {
            self.remove_endpoint(&gone);
        }
        self.drop_unused_global_networks(|_| true);
        let tags: BTreeSet<_> = self.segments.keys().map(SegmentId::tag).gather();
        for tag in inventory.segments.difference(&tags) {
            self.want(DesiredState::NoSegment(*tag));
        }
    }

    /// Chooses a global network's VNI. What it answered before is answered again.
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

    /// Forgets a global network that is gone, so that its VNI may be used again.
    pub(super) fn handle_free(&mut self, id: &NetworkId) {
        self.allocated.remove(id);
    }

    /// Takes note of a network. Returns whether anything changed.
    ///
    /// # Errors
    /// When it is to be encrypted and nothing says who may be a peer: a swarm does, or a password. When it would have
    /// the VNI of another one.
    pub(super) fn handle_create_network(
        &mut self,
        spec: NetworkSpec,
    ) -> Result<bool, NetworkError> {
        if self.networks.get(&spec.id) == Some(&spec) {
            return Ok(false);
        }
        let protected = self.config.policy.encrypt || spec.options.vni.is_some();
        if spec.options.encrypted && !protected {
            return Err(NetworkError::Unprotected);
        }
        self.check_vni(&spec)?;
        if let Some(old) = self.networks.get(&spec.id)
            && segment_of(old) != segment_of(&spec)
        {
            self.handle_delete_network(&spec.id);
        }
        self.add_network(spec);
        Ok(true)
    }

    /// Forgets a network and whatever is left on it. Returns whether it was known.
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
        let name = segment_of(&spec);
        if let Some(segment) = self.segments.get_mut(&name) {
            segment.networks.remove(id);
            if segment.networks.is_empty() {
                self.set_learned(&name, BTreeMap::new());
                self.segments.remove(&name);
                self.unshared = true;
                self.changes.remove(&name);
                self.want(DesiredState::NoSegment(name.tag()));
                self.publish(SegmentRecord::key(&name), None);
            } else {
                self.refresh_segment(&name);
            }
        }
        true
    }

    /// Makes an endpoint, replacing one of the same identifier; returns its MAC address.
    pub(super) fn handle_create_endpoint(
        &mut self,
        spec: EndpointSpec,
    ) -> Result<Mac, NetworkError> {
        let network = self
            .networks
            .get(&spec.network)
            .ok_or_else(|| NetworkError::UnknownNetwork(spec.network.clone()))?;
        let name = segment_of(network);
        let global = network.options.vni.is_some();
        for stale in self.superseded(&spec) {
            self.remove_endpoint(&stale);
        }
        // A swarm manager hands out the addresses of its networks, and may do so again before
        // all hosts know that an endpoint has ended.
        if !global {
            self.check_addresses(&name, &spec)?;
        }
        let mac = spec.mac.unwrap_or_else(|| mac_of_endpoint(&spec.endpoint));
        let addresses = [spec.ipv4, spec.ipv6].into_iter().flatten();
        let addresses = addresses.map(|address| Address::Ip(address.addr()));
        let elsewhere = self.elsewhere.get(&name).into_iter();
        let claims = elsewhere.flat_map(|elsewhere| {
            let addresses = addresses.clone().chain([Address::Mac(mac)]);
            addresses.flat_map(|address| elsewhere.holders(address))
        });
        let highest = claims.map(|(_, claim)| claim).max();
        // A broken peer may have claimed with the highest number there is.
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

    /// Prepares an endpoint for the container whose namespace is at `sandbox`; returns what to plug in.
    pub(super) fn handle_join(
        &mut self,
        network: &NetworkId,
        id: &EndpointId,
        sandbox: Option<PathBuf>,
    ) -> Result<Plug, NetworkError> {
        let spec = self
            .networks
            .get(network)
            .ok_or_else(|| NetworkError::UnknownNetwork(network.clone()))?;
        let name = segment_of(spec);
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
        Ok(Plug {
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

    /// To be called when the port of a join is made, or has failed. If the container has left meanwhile, the port is
    /// removed: when it left, there may have been none yet. `made` are the segment's devices as they were to be when the join
    /// began: they may have been made like that.
    pub(super) fn handle_plugged(
        &mut self,
        id: &EndpointId,
        made: &SegmentSpec,
    ) -> Result<(), NetworkError> {
        let tag = made.id.tag();
        match self.segment_spec(&made.id) {
            Some(now) if now != *made => self.want(DesiredState::Segment(now)),
            None if self.segments.keys().all(|name| name.tag() != tag) => {
                self.want(DesiredState::NoSegment(tag));
            }
            _ => {}
        }
        let endpoint = self.endpoints.get(id);
        if endpoint.is_some_and(|endpoint| endpoint.sandbox.is_some()) {
            return Ok(());
        }
        self.want(DesiredState::NoPort(port_name(id)));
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
            self.want(DesiredState::Announced(segment_of(network), mac, addresses));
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
            self.want(DesiredState::NoPort(port_name(id)));
        }
    }

    /// Removes an endpoint; one that is not known is as good as removed.
    pub(super) fn handle_delete_endpoint(&mut self, id: &EndpointId) {
        self.remove_endpoint(id);
    }

    /// Information about an endpoint, for `EndpointOperInfo`.
    pub(super) fn describe(&self, id: &EndpointId) -> BTreeMap<String, String> {
        let Some(endpoint) = self.endpoints.get(id) else {
            return BTreeMap::new();
        };
        let mac = endpoint.assigned_mac.to_string();
        let mut info = BTreeMap::new();
        info.insert("works.weave.mac".to_owned(), mac);
        if let Some(spec) = self.networks.get(&endpoint.spec.network) {
            info.insert(VNI_OPTION.to_owned(), vni_of(spec).to_string());
            info.insert(
                "works.weave.segment".to_owned(),
                segment_of(spec).to_string(),
            );
        }
        info
    }

    /// Handles an event of the mesh.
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
                self.forget_elsewhere(peer);
                self.peers.remove(&peer);
                self.peer_changed(peer);
                self.unshared = true;
            }
            MeshEvent::Current => self.is_current = true,
            MeshEvent::Message { .. } => {}
        }
    }

    /// Takes the endpoints and names of the running containers, as the engine tells them.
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

    /// Removes endpoints that the engine has said it does not know: their end was never told here.
    pub(super) fn handle_forgotten(&mut self, endpoints: &BTreeSet<EndpointId>) {
        let networks: BTreeSet<_> = endpoints
            .iter()
            .filter_map(|id| Some(self.endpoints.get(id)?.spec.network.clone()))
            .gather();
        for id in endpoints {
            self.remove_endpoint(id);
        }
        self.drop_unused_global_networks(|id| networks.contains(id));
    }

    /// Sets how frames reach a peer from now on.
    pub(super) fn handle_route(&mut self, id: PeerId, route: Route) {
        if let Some(peer) = self.peers.get_mut(&id) {
            let before = peer.via(id, &self.config.policy);
            peer.route = Some(route);
            match peer.via(id, &self.config.policy) == before {
                true => self.remember_ways(),
                false => self.peer_changed(id),
            }
        }
    }

    /// Sets the largest packet that the ways to the other peers carry.
    pub(super) fn handle_underlay_mtu(&mut self, mtu: u16) {
        if self.underlay_mtu == mtu {
            return;
        }
        self.underlay_mtu = mtu;
        // What containers may send stays the same in some segments, and may not fit any more.
        self.unshared = true;
        let names: Vec<_> = self.segments.keys().cloned().collect();
        for name in names {
            self.forwarding_changed(&name, true, []);
            self.refresh_segment(&name);
        }
    }

    /// Returns the next action for the shell. To be called after every other call until there is none.
    #[must_use]
    pub(super) fn poll_action(&mut self) -> Option<Action> {
        if std::mem::take(&mut self.unshared) {
            let shared = self.shared_peers();
            self.actions.push_back(Action::Share(shared));
        }
        if let Some(action) = self.actions.pop_front() {
            return Some(action);
        }
        if self.is_current
            && let Some((name, forwarding)) = self.next_forwarding()
        {
            return Some(Action::Devices(DesiredState::Forwarding(name, forwarding)));
        }
        // What was learned may have been given up.
        self.actions.pop_front()
    }

    /// What must be on the disk before a change of networks is acknowledged.
    pub(super) fn definitions(&self) -> Definitions {
        Definitions {
            networks: self.networks.values().cloned().collect(),
            allocated: self.allocated.clone(),
        }
    }

    /// What must be written before a change of endpoints is acknowledged.
    pub(super) fn attachments(&self) -> Attachments {
        Attachments {
            endpoints: self.endpoints.values().cloned().collect(),
        }
    }

    /// The endpoints that containers use.
    pub(super) fn joined(&self) -> JoinedEndpoints {
        let joined = |(id, endpoint): (&EndpointId, &Endpoint)| {
            let sandbox = endpoint.sandbox.clone();
            let sandbox = sandbox.filter(|path| !path.as_os_str().is_empty())?;
            let network = endpoint.spec.network.clone();
            let spec = self.networks.get(&network)?;
            let joined = Joined {
                segment: segment_of(spec),
                subnets: spec.pools.iter().map(|pool| pool.subnet).collect(),
                network,
                sandbox,
            };
            Some((id.clone(), joined))
        };
        self.endpoints.iter().filter_map(joined).gather()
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
        let name = segment_of(&spec);
        let segment = self.segments.entry(name.clone()).or_default();
        segment.networks.insert(spec.id.clone());
        self.networks.insert(spec.id.clone(), spec);
        self.refresh_segment(&name);
        self.forwarding_changed(&name, true, []);
    }

    /// Removes global networks that have no endpoint on this host. Swarm removes a network from a node with the last
    /// endpoint there; if that happened while the daemon did not listen, the network is still known here. If it is
    /// needed again, the engine is asked for its definition.
    fn drop_unused_global_networks(&mut self, among: impl Fn(&NetworkId) -> bool) {
        let used: BTreeSet<_> = self.endpoints.values().map(|e| &e.spec.network).gather();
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
            self.want(DesiredState::NoPort(port_name(id)));
        }
        self.publish(EndpointRecord::key(id), None);
        if let Some(name) = self.networks.get(&endpoint.spec.network).map(segment_of) {
            // It may have been the last that sent large packets.
            let now = self.segment_spec(&name).map(|spec| spec.mtu);
            if endpoint.mtu.is_some() && endpoint.mtu != now {
                self.unshared = true;
                self.refresh_segment(&name);
            }
            self.forwarding_changed(&name, true, [endpoint.assigned_mac]);
        }
    }

    fn publish_endpoint(&mut self, id: &EndpointId) {
        let Some(endpoint) = self.endpoints.get(id) else {
            return;
        };
        let Some(name) = self.networks.get(&endpoint.spec.network).map(segment_of) else {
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
            _ => {}
        }
    }

    fn handle_segment_record(&mut self, owner: PeerId, key: &Key, value: Option<&[u8]>) {
        let Some(name) = segment_named(&key.id) else {
            return;
        };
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
        self.unshared = true;
        self.refresh_segment(&name);
        self.forwarding_changed(&name, true, []);
    }

    fn handle_endpoint_record(&mut self, owner: PeerId, key: &Key, value: Option<&[u8]>) {
        let record = value.and_then(|value| EndpointRecord::decode(value).ok());
        self.set_endpoint_elsewhere(owner, &key.id, record);
    }

    /// The way to a peer may have changed: so may the forwarding of its segments.
    fn peer_changed(&mut self, id: PeerId) {
        self.remember_ways();
        let elsewhere = self.elsewhere.iter();
        let names = elsewhere.filter(|(_, elsewhere)| elsewhere.has(id));
        let names: Vec<_> = names.map(|(name, _)| name.clone()).collect();
        for name in names {
            self.forwarding_changed(&name, true, []);
        }
    }

    fn remember_ways(&mut self) {
        self.path_generation += 1;
        if !std::mem::replace(&mut self.is_remembering, true) {
            self.actions.push_back(Action::Remember);
        }
    }

    /// How frames reach the peers whose addresses are known, to be written down.
    pub(super) fn take_ways(&mut self) -> LastWays {
        self.is_remembering = false;
        let peers = { self.peers.iter() }.filter(|(_, peer)| peer.address.is_some());
        let ways = peers.map(|(id, peer)| {
            let way = LastWay {
                address: peer.address,
                transport: peer.route.as_ref().map(|route| route.transport),
            };
            (*id, way)
        });
        ways.gather()
    }

    /// Endpoints whose end was never told: the one of the same identifier, and those that have an
    /// address which the engine now gives away again on the same network.
    fn superseded(&self, spec: &EndpointSpec) -> Vec<EndpointId> {
        let shares = |old: &EndpointSpec| {
            old.network == spec.network
                && ((old.ipv4.is_some() && old.ipv4 == spec.ipv4)
                    || (old.ipv6.is_some() && old.ipv6 == spec.ipv6))
        };
        let endpoints = self.endpoints.iter();
        endpoints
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
            let mut elsewhere = self.holders(name, Address::Ip(address.addr()));
            if let Some((holder, host, _)) = elsewhere.next() {
                return Err(in_use(holder, host));
            }
        }
        Ok(())
    }

    /// Whether a new endpoint of this host would share this address with another one, here or on another host.
    pub(super) fn is_used(&self, address: IpNet) -> bool {
        let subnet = address.trunc();
        let with_subnet = self.networks.values().filter(|network| {
            let is_local = network.options.vni.is_none();
            is_local && network.pools.iter().any(|pool| pool.subnet == subnet)
        });
        let mut names: BTreeSet<_> = with_subnet.map(segment_of).gather();
        // Attachments make their network only once they have an address.
        names.insert(SegmentId::of_subnets([subnet]));
        let mut names = names.iter();
        names.any(|name| {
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

    fn holder(&self) -> String {
        holder_of(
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
    /// How frames reach it. The peer may have moved since that was chosen, and the settings may be others: in the clear
    /// frames go only where these allow it now.
    fn allowed_route(&self, policy: &Policy) -> Option<&Route> {
        let is_trusted = |to| policy.allows_vxlan_to(to);
        let route = self.route.as_ref()?;
        let is_allowed = route.transport != Transport::Vxlan || self.address.is_none_or(is_trusted);
        is_allowed.then_some(route)
    }

    /// Where frames for it go; `None` while it has no address that VXLAN could send to.
    fn via(&self, id: PeerId, policy: &Policy) -> Option<Via> {
        let transport = self.allowed_route(policy).map(|route| route.transport);
        match transport.unwrap_or_else(|| policy.first_route().transport) {
            Transport::Vxlan => self.address.map(Via::Vxlan),
            Transport::Tunnel => Some(Via::Tunnel(id)),
            Transport::None => None,
        }
    }
}

/// The segment of a network.
fn segment_of(spec: &NetworkSpec) -> SegmentId {
    if spec.options.vni.is_some() {
        return SegmentId::of_swarm_network(&spec.id);
    }
    match &spec.options.segment {
        Some(name) => SegmentId::of_name(name),
        None if spec.pools.is_empty() => SegmentId::of_name(spec.id.as_str()),
        None => SegmentId::of_subnets(spec.pools.iter().map(|pool| pool.subnet)),
    }
}

fn segment_named(id: &[u8]) -> Option<SegmentId> {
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

/// Who has an endpoint, for people: by its identifier, and by its container's name once that is known.
fn holder_of(id: &[u8], container: Option<&String>) -> String {
    match container {
        Some(name) if name == HOST => EXPOSED.to_owned(),
        Some(name) => format!("container {name}"),
        None => format!("endpoint {}", String::from_utf8_lossy(id)),
    }
}

#[cfg(test)]
mod tests;
