//! The sans-IO state machine for networks, segments and endpoints.
//!
//! It combines Docker's calls with the records that other peers gossip, and derives the desired
//! state of the kernel devices and the records to publish. A segment is one layer 2 broadcast
//! domain across hosts; several Docker networks can share it.
//!
//! [`NetworkState`] passes each event to the parts that it concerns. Two of them hold the inputs:
//! [`LocalHost`] has what Docker has told us, and [`Peers`] what the mesh has. The others remember
//! what has been derived from those, so that only changes cause work:
//!
//! - [`Segments`] configures each segment's devices.
//! - [`Forwarder`] computes the forwarding tables.
//! - [`LearnedMacs`] and [`LocalListeners`] hold what the local bridges have observed.
//!
//! The `handle_*` methods return their results immediately and queue side effects. After each call,
//! drain [`NetworkState::poll_action`] until it returns `None`.

mod action;
mod claims;
mod conflicts;
mod container_mtu;
mod departed;
mod endpoint;
mod forwarding;
mod learned;
mod local;
mod multicast;
mod neighbours;

mod peers;
mod remote;
mod routes;
mod segments;
mod users;
mod view;
mod vni;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use tracing::debug;
use weave_common::cached_json::CachedJson;
use weave_common::types::{EndpointId, Mac, NetworkId, PeerId, SegmentId};
use weave_datapath::{DesiredState, Inventory, Learned, PortSpec, SegmentSpec, port_name};
use weave_mesh::{Kind, MeshEvent, Presence, Records};

pub(super) use self::action::Action;
use self::action::Actions;
use self::endpoint::{Endpoint, mac_of_endpoint};
use self::forwarding::{Forwarder, Inputs};
use self::learned::LearnedMacs;
use self::local::LocalHost;
use self::multicast::LocalListeners;
use self::peers::Peers;
pub(super) use self::peers::SavedPaths;
use self::remote::Address;
use self::segments::Segments;
pub use self::users::AddressUser;
use self::view::View;
use self::vni::VniAllocator;
use super::record::Listeners;
use super::{
    AccessOptions, Config, EndpointSpec, ListenersUnknown, NetworkError, NetworkSpec,
    SelectedTransport, Sharing, VNI_OPTION,
};

/// State that survives a reboot: the networks, and the VNIs allocated as a swarm manager.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Definitions {
    networks: Vec<NetworkSpec>,
    allocated: VniAllocator,
}

/// State that lasts as long as the kernel devices do: the local endpoints.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Attachments {
    endpoints: Vec<CachedJson<Endpoint>>,
    /// The endpoints' networks. The [`Definitions`] lack them if they were lost, or restored from
    /// an older backup. This copy then keeps the running containers connected.
    networks: Vec<NetworkSpec>,
}

/// The result of a join: the port to create and the settings to return to Docker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct JoinInfo {
    pub(super) port: PortSpec,
    /// Destinations that are directly connected.
    pub(super) connected_routes: Vec<IpNet>,
    /// Prefix of the interface name inside the container.
    pub(super) prefix: Option<String>,
}

/// The networks, segments and endpoints known to this host.
#[derive(Debug)]
pub(super) struct NetworkState {
    local: LocalHost,
    peers: Peers,
    vnis: VniAllocator,
    segments: Segments,
    forwarder: Forwarder,
    learned: LearnedMacs,
    listeners: LocalListeners,
    actions: Actions,
    /// Whether this host's records may have changed since they were last published.
    records_dirty: bool,
    /// Whether the bridges have reported their learned addresses since startup. Until then, other
    /// hosts keep those of the previous daemon.
    has_learned: bool,
    /// Whether the set of peers that share a segment may have changed since it was last reported.
    shared_peers_dirty: bool,
    /// Whether the mesh has replayed all its records since startup. Until then, the forwarding
    /// entries in the kernel are left untouched.
    is_synced: bool,
    /// Whether a write of the peer paths is already scheduled.
    is_path_save_pending: bool,
    /// See [`Self::path_generation`].
    path_generation: u64,
}

/// Startup, actions and queries.
impl NetworkState {
    /// Restores the state that a previous run of the daemon persisted.
    pub(super) fn new(
        config: Config,
        underlay_mtu: u16,
        definitions: Definitions,
        attachments: Attachments,
        saved_paths: SavedPaths,
    ) -> Self {
        let mut state = Self {
            local: LocalHost::new(config, underlay_mtu),
            peers: Peers::restore(saved_paths),
            vnis: definitions.allocated,
            segments: Segments::default(),
            forwarder: Forwarder::default(),
            learned: LearnedMacs::default(),
            listeners: LocalListeners::default(),
            actions: Actions::default(),
            records_dirty: true,
            has_learned: false,
            shared_peers_dirty: false,
            is_synced: false,
            is_path_save_pending: false,
            path_generation: 0,
        };

        // A backup can only have made the definitions older, so the other copy wins.
        let mut networks = BTreeMap::new();
        for spec in definitions.networks.into_iter().chain(attachments.networks) {
            networks.insert(spec.id.clone(), spec);
        }
        for spec in networks.into_values() {
            state.add_network(spec);
        }

        for endpoint in attachments.endpoints {
            if state.local.network(&endpoint.spec.network).is_some() {
                let mut endpoint = Endpoint::clone(&endpoint);
                endpoint.claim = claims::migrate(endpoint.claim);
                state.add_endpoint(endpoint);
            }
        }
        state
    }

    /// Reconciles the stored state with the devices that exist in the kernel.
    ///
    /// Removes unused ports and devices that belong to no network, and drops endpoints whose ports
    /// have disappeared.
    pub(super) fn handle_inventory(&mut self, inventory: &Inventory) {
        let mut expected_ports: BTreeMap<_, _> = self
            .local
            .endpoints()
            .filter(|endpoint| endpoint.has_port())
            .map(|endpoint| (port_name(endpoint.id()), endpoint.id().clone()))
            .collect();

        // The daemon may have exited between a container's leave and the removal of its port.
        for port in &inventory.ports {
            if expected_ports.remove(port).is_none() {
                debug!(port, "removing a port that belongs to no endpoint");
                self.actions
                    .request_devices(DesiredState::NoPort(port.clone()));
            }
        }

        // The kernel deletes a port together with its container's namespace.
        for endpoint in expected_ports.into_values() {
            debug!(%endpoint, "removing an endpoint whose port has disappeared");
            self.handle_delete_endpoint(&endpoint);
        }
        self.remove_unused_swarm_networks(|_| true);

        let expected_tags: BTreeSet<_> = self.local.segments().map(SegmentId::tag).collect();
        for tag in inventory.segments.difference(&expected_tags) {
            self.actions.request_devices(DesiredState::NoSegment(*tag));
        }
    }

    /// Returns the next pending action. Call this until it returns `None` after every other call.
    #[must_use]
    pub(super) fn poll_action(&mut self) -> Option<Action> {
        if std::mem::take(&mut self.shared_peers_dirty) {
            let shared = container_mtu::shared_peers(&self.local, &self.peers);
            self.actions.push(Action::Share(shared));
        }
        self.publish();
        if let Some(action) = self.actions.pop() {
            return Some(action);
        }

        // Forwarding comes last, so that it is computed once for everything that has happened.
        if self.is_synced
            && let Some(forwarding) = self.next_forwarding()
        {
            return Some(Action::Devices(forwarding));
        }

        // Recomputing the forwarding may have withdrawn learned addresses.
        self.publish();
        self.actions.pop()
    }

    /// Queues all records of this host, if any may have changed.
    fn publish(&mut self) {
        if !std::mem::take(&mut self.records_dirty) {
            return;
        }

        let mut endpoints = Vec::new();
        for endpoint in self.local.endpoints() {
            let segment = self.local.segment_of(endpoint);
            endpoints.push((endpoint.id().short(), endpoint.record(&segment).encode()));
        }

        for (kind, records) in [
            (Kind::SEGMENT, self.segments.records(&self.local)),
            (Kind::ENDPOINT, Records::from_iter(endpoints)),
            (Kind::LISTENERS, self.listeners.records()),
        ] {
            self.actions.push(Action::Publish(kind, records));
        }
        if self.has_learned {
            self.actions
                .push(Action::Publish(Kind::LEARNED, self.learned.records()));
        }
    }

    /// Returns the next forwarding table that differs from what the datapath has.
    fn next_forwarding(&mut self) -> Option<DesiredState> {
        while let Some(segment) = self.forwarder.next_outdated() {
            // An address that has moved to another host only gets an entry once we give it up.
            let me = self.local.config.id;
            let affected = self.learned.withdraw_superseded(me, &self.peers, &segment);
            self.records_dirty |= !affected.is_empty();
            self.forwarder.invalidate_macs(&segment, affected);

            let inputs = Inputs {
                segment: &segment,
                local: &self.local,
                peers: &self.peers,
                learned: &self.learned,
            };
            if let Some(forwarding) = self.forwarder.update(inputs) {
                return Some(DesiredState::Forwarding(segment, forwarding));
            }
        }
        None
    }

    pub(super) fn local(&self) -> &LocalHost {
        &self.local
    }

    /// Returns the local endpoints that may have been added, changed or removed since the last call.
    pub(super) fn take_changed_endpoints(&mut self) -> BTreeSet<EndpointId> {
        self.local.take_changed()
    }

    pub(super) fn view(&self) -> View<'_> {
        View {
            local: &self.local,
            peers: &self.peers,
            listeners: &self.listeners,
            forwarder: &self.forwarder,
        }
    }

    /// Returns whether a new local endpoint with `address` would conflict with an existing one on
    /// any host, including one that is absent.
    pub(super) fn is_used(&self, address: IpNet) -> bool {
        conflicts::is_used(&self.local, &self.peers, address)
    }

    /// Stops avoiding the addresses of hosts that departed long ago.
    pub(super) fn expire_departed(&mut self, now: std::time::Instant) {
        self.peers.departed.expire(now);
    }

    /// Like [`Self::is_used`], for an endpoint on `segment`.
    pub(super) fn is_used_on(&self, segment: &SegmentId, address: IpAddr) -> bool {
        conflicts::is_used_on(&self.local, &self.peers, segment, address)
    }

    /// Returns whether an endpoint on the segment has `address`, even on an unreachable host.
    pub(super) fn has_address(&self, segment: &SegmentId, address: IpAddr) -> bool {
        let mut local = self.local.endpoints_on(segment);
        local.any(|endpoint| endpoint.has_address(address))
            || !self.peers.holders(segment, Address::Ip(address)).is_empty()
    }

    /// Returns whether `mac` belongs to an endpoint on another host, and to none on this one.
    pub(super) fn is_remote(&self, segment: &SegmentId, mac: Mac) -> bool {
        self.peers.has_mac(segment, mac) && !self.local.has_mac(segment, mac)
    }

    /// Returns a counter that increases whenever the path to a peer may have changed.
    pub(super) fn path_generation(&self) -> u64 {
        self.path_generation
    }

    /// Returns the state to persist before acknowledging a change to a network.
    pub(super) fn definitions(&self) -> Definitions {
        Definitions {
            networks: self.local.networks().cloned().collect(),
            allocated: self.vnis.clone(),
        }
    }

    /// Returns the state to persist before acknowledging a change to an endpoint.
    pub(super) fn attachments(&self) -> Attachments {
        let used = self.local.used_networks();
        let networks = self.local.networks().filter(|spec| used.contains(&spec.id));

        Attachments {
            endpoints: self.local.stored_endpoints(),
            networks: networks.cloned().collect(),
        }
    }

    /// Returns the paths to persist. The next change causes another [`Action::SavePaths`].
    pub(super) fn take_paths(&mut self) -> SavedPaths {
        self.is_path_save_pending = false;
        self.peers.saved_paths()
    }
}

/// Networks and their segments.
impl NetworkState {
    /// Allocates a VNI for a swarm network and returns `options` with the VNI added. Idempotent.
    pub(super) fn handle_allocate(
        &mut self,
        id: &NetworkId,
        mut options: BTreeMap<String, String>,
    ) -> Result<BTreeMap<String, String>, NetworkError> {
        // A new swarm leader passes in the options that the previous one returned.
        let requested = options
            .get(VNI_OPTION)
            .map(|text| text.parse())
            .transpose()
            .map_err(|source| NetworkError::Option {
                option: VNI_OPTION.to_owned(),
                source,
            })?;

        let vni = self.vnis.allocate(id, requested)?;
        options.insert(VNI_OPTION.to_owned(), vni.to_string());
        Ok(options)
    }

    /// Releases the VNI of a deleted swarm network.
    pub(super) fn handle_free(&mut self, id: &NetworkId) {
        self.vnis.free(id);
    }

    /// Releases the VNIs of the swarm networks that are not `listed`. Returns whether there were any.
    pub(super) fn handle_listed(&mut self, listed: &BTreeSet<NetworkId>) -> bool {
        self.vnis.retain(|id| listed.contains(id))
    }

    /// Adds or updates a network, and returns whether anything changed.
    ///
    /// # Errors
    /// Fails if another segment already uses its VNI.
    pub(super) fn handle_create_network(
        &mut self,
        mut spec: NetworkSpec,
    ) -> Result<bool, NetworkError> {
        // Attachments that name only a subnet join the Docker network that has it.
        if spec.options.for_attachments
            && !spec.has_given_segment()
            && let [pool] = &spec.pools[..]
        {
            spec.options.sharing = self.local.sharing_for_attachments(pool.subnet);
        }

        let old = self.local.network(&spec.id);
        if old == Some(&spec) {
            return Ok(false);
        }

        vni::check_unique(&spec, self.local.networks())?;

        // The old segment's devices and records must go before the network joins another.
        if old.is_some_and(|old| old.segment() != spec.segment()) {
            debug!(network = %spec.id, segment = %spec.segment(), "a network changed its segment");
            self.handle_delete_network(&spec.id);
        }
        self.add_network(spec);
        Ok(true)
    }

    /// Sets the sharing of a network that is still [`Sharing::Undecided`], and ignores any other.
    pub(super) fn handle_decided(
        &mut self,
        id: &NetworkId,
        sharing: Sharing,
    ) -> Result<(), NetworkError> {
        if let Some(spec) = self.local.network(id)
            && matches!(spec.options.sharing, Sharing::Undecided { .. })
        {
            let mut decided = spec.clone();
            decided.options.sharing = sharing;
            self.handle_create_network(decided)?;
        }
        Ok(())
    }

    /// Records that a network's definition has been checked.
    pub(super) fn handle_checked(&mut self, id: &NetworkId) -> Result<(), NetworkError> {
        if let Some(mut spec) = self.local.network(id).cloned() {
            spec.options.is_unchecked = false;
            self.handle_create_network(spec)?;
        }
        Ok(())
    }

    /// Replaces a network's options for network policy. Returns whether they have changed.
    pub(super) fn handle_access(
        &mut self,
        id: &NetworkId,
        access: AccessOptions,
    ) -> Result<bool, NetworkError> {
        let Some(mut spec) = self.local.network(id).cloned() else {
            return Ok(false);
        };
        spec.options.access = access;
        self.handle_create_network(spec)
    }

    /// Removes a network and its remaining endpoints. Returns whether the network existed.
    pub(super) fn handle_delete_network(&mut self, id: &NetworkId) -> bool {
        let Some((segment, endpoints)) = self.local.remove_network(id) else {
            return false;
        };
        for endpoint in &endpoints {
            self.withdraw_endpoint(endpoint);
        }

        if self.local.has_segment(&segment) {
            // The network's options no longer apply to the others on the segment.
            self.refresh_segment(&segment);
            self.forwarder.invalidate_groups(&segment);
        } else {
            self.leave_segment(&segment);
        }
        true
    }

    /// Sets the path MTU to each peer, in bytes. `widest` applies to the peers that are not listed.
    pub(super) fn handle_path_mtus(&mut self, widest: u16, paths: BTreeMap<PeerId, u16>) {
        if self.local.underlay_mtu == widest && self.local.path_mtus == paths {
            return;
        }
        debug!(
            widest,
            narrowest = paths.values().min(),
            "the path MTUs changed"
        );
        self.local.underlay_mtu = widest;
        self.local.path_mtus = paths;

        // Some segments keep their container MTU, which may now exceed what VXLAN can carry.
        self.shared_peers_dirty = true;
        self.refresh_all_segments();
    }

    /// Sets where plaintext is allowed, which decides on the VXLAN devices and on the next hops.
    pub(super) fn handle_encryption(&mut self, encryption: crate::EncryptionSettings) {
        self.local.config.encryption = encryption;
        self.refresh_all_segments();
    }

    fn refresh_all_segments(&mut self) {
        let segments: Vec<_> = self.local.segments().cloned().collect();
        for segment in segments {
            self.forwarder.invalidate_next_hops(&segment);
            self.refresh_segment(&segment);
        }
    }

    /// Updates the addresses that the local bridges have learned from containers.
    pub(super) fn handle_learned(&mut self, learned: &Learned) {
        let none = BTreeMap::new();
        for segment in self.local.segments() {
            let seen = learned.get(&segment.tag()).unwrap_or(&none);
            let affected = self
                .learned
                .observe(&self.local, &self.peers, segment, seen);
            if !affected.is_empty() {
                self.records_dirty = true;
                self.forwarder.invalidate_macs(segment, affected);
            }
        }

        self.records_dirty |= !std::mem::replace(&mut self.has_learned, true);
    }

    /// Sets the listeners among the local containers, or the reason why they are not known.
    pub(super) fn handle_listeners(
        &mut self,
        segment: &SegmentId,
        listeners: Result<Listeners, ListenersUnknown>,
    ) {
        // The segment's querier may not have noticed its removal yet.
        if self.local.has_segment(segment) {
            self.records_dirty |= self.listeners.set(segment, listeners);
        }
    }

    fn add_network(&mut self, spec: NetworkSpec) {
        let segment = spec.segment();
        self.local.insert_network(spec);
        self.peers.join(&segment);

        self.refresh_segment(&segment);
        self.forwarder.invalidate_next_hops(&segment);
        self.forwarder.invalidate_groups(&segment);
    }

    /// Removes the swarm networks selected by `among` that have no local endpoints.
    ///
    /// Swarm removes a network from a node together with its last endpoint there, and the daemon
    /// misses that call while it is down. If the network is needed again, its definition is fetched
    /// from Docker.
    fn remove_unused_swarm_networks(&mut self, among: impl Fn(&NetworkId) -> bool) {
        let used = self.local.used_networks();
        let unused: Vec<_> = self
            .local
            .networks()
            .filter(|spec| spec.is_swarm() && among(&spec.id) && !used.contains(&spec.id))
            .map(|spec| spec.id.clone())
            .collect();

        for network in unused {
            debug!(%network, "removing a swarm network without local endpoints");
            self.handle_delete_network(&network);
        }
    }

    /// Updates a segment's devices and record if they are out of date.
    fn refresh_segment(&mut self, segment: &SegmentId) {
        self.records_dirty = true;

        let devices_changed =
            self.segments
                .refresh(&self.local, &self.peers, segment, &mut self.actions);
        if devices_changed {
            self.shared_peers_dirty = true;
            // Recreated devices start with an empty forwarding table.
            self.forwarder.reset(segment);
        }
    }

    /// Removes the devices and records of a segment whose last local network is gone.
    fn leave_segment(&mut self, segment: &SegmentId) {
        debug!(%segment, "leaving a segment");
        self.peers.leave(segment);
        self.learned.remove(segment);
        self.listeners.remove(segment);
        self.segments.remove(segment, &mut self.actions);
        self.forwarder.remove(segment);
        self.records_dirty = true;
        self.shared_peers_dirty = true;
    }
}

/// Local endpoints.
impl NetworkState {
    /// Creates an endpoint, replacing any with the same ID, and returns its MAC address. `now`
    /// is the time since 1970.
    pub(super) fn handle_create_endpoint(
        &mut self,
        spec: EndpointSpec,
        now: Duration,
    ) -> Result<Mac, NetworkError> {
        let Some(network) = self.local.network(&spec.network) else {
            return Err(NetworkError::UnknownNetwork(spec.network));
        };
        let segment = network.segment();
        let is_swarm = network.is_swarm();

        // Remove stale endpoints first, or their addresses would count as conflicts.
        for stale in self.local.superseded_by(&spec) {
            debug!(%stale, new = %spec.endpoint, "replacing a stale endpoint");
            self.handle_delete_endpoint(&stale);
        }
        if is_swarm {
            conflicts::check_swarm_addresses(&self.local, &self.peers, &segment, &spec)?;
        } else {
            conflicts::check_addresses(&self.local, &self.peers, &segment, &spec)?;
        }

        let mac = spec.mac.unwrap_or_else(|| mac_of_endpoint(&spec.endpoint));
        let claim =
            claims::of_new_endpoint(self.rival_claims(&segment, &spec, mac).into_iter(), now);
        self.add_endpoint(Endpoint::new(spec, mac, claim));
        Ok(mac)
    }

    /// Joins an endpoint to the network namespace at `sandbox`, and returns the port to create.
    ///
    /// Call [`finish_join`](Self::finish_join) after the attempt to create it.
    pub(super) fn handle_join(
        &mut self,
        network_id: &NetworkId,
        id: &EndpointId,
        sandbox: Option<PathBuf>,
    ) -> Result<JoinInfo, NetworkError> {
        let Some(network) = self.local.network(network_id) else {
            return Err(NetworkError::UnknownNetwork(network_id.clone()));
        };
        let segment = network.segment();
        let prefix = network.options.interface_prefix.clone();
        let mtu = container_mtu::of_network(&self.local, &self.peers, network, &segment);
        let devices = segments::device_spec(&self.local, &self.peers, &segment)
            .expect("this host has joined the segment of each of its networks");
        let largest_packet = container_mtu::largest_packet(&self.local, &self.peers, &segment);

        let endpoint = self
            .local
            .join(network_id, id, sandbox.unwrap_or_default(), mtu)?;
        let info = JoinInfo {
            port: PortSpec {
                endpoint: id.clone(),
                segment: devices,
                mac: endpoint.assigned_mac,
                mtu,
            },
            connected_routes: endpoint.routes.iter().copied().collect(),
            prefix,
        };

        if mtu != largest_packet {
            self.shared_peers_dirty = true;
            self.forwarder.invalidate_next_hops(&segment);
        }

        // Other hosts must not send larger packets than the smallest local MTU.
        self.refresh_segment(&segment);
        Ok(info)
    }

    /// Completes a join after the attempt to create its port, whether or not that succeeded.
    ///
    /// `initial` is the segment spec that [`handle_join`](Self::handle_join) returned. The state
    /// was not locked since then, so the attempt may have overtaken newer changes to the devices.
    pub(super) fn finish_join(
        &mut self,
        id: &EndpointId,
        initial: &SegmentSpec,
    ) -> Result<(), NetworkError> {
        // The attempt may have created the segment's devices from a spec that is now out of date.
        let tag = initial.id.tag();
        if let Some(current) = segments::device_spec(&self.local, &self.peers, &initial.id) {
            if current != *initial {
                debug!(segment = %initial.id, "a segment changed during a join");
                self.actions.request_devices(DesiredState::Segment(current));
            }
        } else if !self.local.segments().any(|segment| segment.tag() == tag) {
            debug!(segment = %initial.id, "a segment was removed during a join");
            self.actions.request_devices(DesiredState::NoSegment(tag));
        }

        // If the container has left, its port may not have existed yet when it was to be removed.
        if !self.local.endpoint(id).is_some_and(Endpoint::has_port) {
            debug!(endpoint = %id, "a container left during its join");
            self.actions
                .request_devices(DesiredState::NoPort(port_name(id)));
            return Err(NetworkError::UnknownEndpoint(id.clone()));
        }
        Ok(())
    }

    /// Sends a gratuitous ARP or unsolicited neighbour advertisement for each address of an
    /// endpoint, unless its container has left.
    pub(super) fn announce(&mut self, id: &EndpointId) {
        if let Some(endpoint) = self.local.endpoint(id)
            && endpoint.has_port()
        {
            self.actions.request_devices(DesiredState::Announced(
                self.local.segment_of(endpoint),
                endpoint.assigned_mac,
                endpoint.addresses(),
            ));
        }
    }

    /// Removes the port of an endpoint that the container no longer uses.
    pub(super) fn handle_leave(&mut self, id: &EndpointId) {
        if self.local.leave(id) {
            self.actions
                .request_devices(DesiredState::NoPort(port_name(id)));
        }
    }

    /// Removes an endpoint. Does nothing if it is unknown.
    pub(super) fn handle_delete_endpoint(&mut self, id: &EndpointId) {
        let Some(endpoint) = self.local.remove_endpoint(id) else {
            return;
        };
        self.withdraw_endpoint(&endpoint);

        // This may have been the last endpoint with its MTU.
        let segment = self.local.segment_of(&endpoint);
        let current_mtu = container_mtu::of_segment(&self.local, &self.peers, &segment);
        let largest_packet = container_mtu::largest_packet(&self.local, &self.peers, &segment);
        if endpoint
            .mtu
            .is_some_and(|mtu| Some(mtu) != current_mtu || mtu != largest_packet)
        {
            self.shared_peers_dirty = true;
            self.refresh_segment(&segment);
        }

        self.forwarder
            .invalidate_local_endpoint(&segment, endpoint.assigned_mac);
    }

    /// Records the container name of each endpoint, as reported by Docker.
    pub(super) fn handle_containers(&mut self, names: &BTreeMap<EndpointId, String>) {
        for (id, name) in names {
            self.records_dirty |= self.local.set_container_name(id, name);
        }
    }

    /// Removes endpoints that Docker no longer has, and whose deletion the daemon missed.
    pub(super) fn handle_stale_endpoints(&mut self, stale: &BTreeSet<EndpointId>) {
        let networks: BTreeSet<_> = stale
            .iter()
            .filter_map(|id| self.local.endpoint(id))
            .map(|endpoint| endpoint.spec.network.clone())
            .collect();

        for id in stale {
            self.handle_delete_endpoint(id);
        }

        // Any other network without endpoints may just have been created for its first endpoint.
        self.remove_unused_swarm_networks(|id| networks.contains(id));
    }

    /// Returns the claims of other hosts to the addresses of a new endpoint.
    fn rival_claims(&self, segment: &SegmentId, spec: &EndpointSpec, mac: Mac) -> Vec<u64> {
        let addresses = spec.addresses().map(Address::Ip).chain([Address::Mac(mac)]);
        let holders = addresses.flat_map(|address| self.peers.holders(segment, address));
        holders.map(|holder| holder.record.claim).collect()
    }

    fn add_endpoint(&mut self, endpoint: Endpoint) {
        let segment = self.local.segment_of(&endpoint);
        self.forwarder
            .invalidate_local_endpoint(&segment, endpoint.assigned_mac);
        self.local.insert_endpoint(endpoint);
        self.records_dirty = true;
    }

    /// Removes the port and the record of a deleted endpoint.
    fn withdraw_endpoint(&mut self, endpoint: &Endpoint) {
        let id = endpoint.id();
        if endpoint.has_port() {
            self.actions
                .request_devices(DesiredState::NoPort(port_name(id)));
        }
        self.records_dirty = true;
    }
}

/// Other peers.
impl NetworkState {
    pub(super) fn handle_mesh_event(&mut self, event: MeshEvent) {
        match event {
            MeshEvent::Records {
                owner,
                kind,
                records,
                presence,
            } => self.handle_records(owner, kind, &records, presence),
            MeshEvent::Reachable { peer, address } => {
                let known = self.peers.get_or_insert(peer);
                known.reachable = true;
                let was_ipv6 = known.address.is_some_and(|address| address.is_ipv6());
                known.address = address.or(known.address);

                // The size of the IP header affects the container MTU.
                let is_ipv6 = known.address.is_some_and(|address| address.is_ipv6());
                if is_ipv6 != was_ipv6 && !known.segments.is_empty() {
                    self.shared_peers_dirty = true;
                    self.refresh_all_segments();
                }
                self.handle_path_change(peer);
            }
            MeshEvent::Unreachable { peer } => {
                // The peer's records stay, because its containers keep running while its daemon is
                // down.
                if let Some(known) = self.peers.get_mut(peer) {
                    known.reachable = false;
                }
                self.handle_path_change(peer);
            }
            MeshEvent::Forgotten { peer } | MeshEvent::Excluded { peer } => self.remove_peer(peer),
            MeshEvent::Current => self.is_synced = true,
            MeshEvent::Message { .. } => {}
        }
    }

    /// Sets the transport that probing has selected for a peer.
    pub(super) fn handle_transport(&mut self, id: PeerId, selected: SelectedTransport) {
        let Some(peer) = self.peers.get_mut(id) else {
            return;
        };

        let encryption = &self.local.config.encryption;
        let old = peer.via(id, encryption);
        peer.selected = Some(selected);
        let new = peer.via(id, encryption);

        if new == old {
            // The forwarding is unaffected, but a restart must still know the selection.
            self.schedule_path_save();
        } else {
            debug!(peer = %id, ?old, ?new, "the next hop for a peer changed");
            self.handle_path_change(id);
        }
    }

    fn handle_records(&mut self, owner: PeerId, kind: Kind, records: &Records, presence: Presence) {
        let was_current = self.peers.get_or_insert(owner).is_current(kind);

        if kind == Kind::ENDPOINT {
            self.peers
                .set_endpoints(owner, records, presence, |segment, change| {
                    self.forwarder.invalidate_remote_endpoint(segment, change);
                });
        } else {
            for segment in self
                .peers
                .set_segment_records(owner, kind, records, presence)
            {
                self.handle_segment_change(owner, kind, &segment);
            }
        }

        let peer = self.peers.get_or_insert(owner);
        if peer.is_current(kind) != was_current {
            let segments: Vec<_> = peer.segments.keys().cloned().collect();
            for segment in segments {
                self.handle_presence_change(owner, kind, &segment);
            }
        }
    }

    /// Handles a peer's records of one kind becoming current, or ceasing to be.
    fn handle_presence_change(&mut self, owner: PeerId, kind: Kind, segment: &SegmentId) {
        match kind {
            Kind::ENDPOINT => self.forwarder.invalidate_next_hops(segment),
            Kind::LEARNED => {
                let learned = self.peers.get_or_insert(owner).learned(segment);
                self.forwarder.invalidate_macs(segment, learned.into_keys());
            }
            Kind::LISTENERS => self.forwarder.invalidate_groups(segment),
            _ => {}
        }
    }

    /// Handles a change of a peer's record of one kind on a joined segment.
    fn handle_segment_change(&mut self, owner: PeerId, kind: Kind, segment: &SegmentId) {
        match kind {
            // The peer's MTUs affect our own, and decide with its encryption which transport it needs.
            Kind::SEGMENT => {
                self.shared_peers_dirty = true;
                self.refresh_segment(segment);
                self.forwarder.invalidate_next_hops(segment);
            }
            Kind::LEARNED => {
                let changed = self.peers.index_learned(owner, segment);
                self.forwarder.invalidate_macs(segment, changed);
            }
            Kind::LISTENERS => self.forwarder.invalidate_groups(segment),
            _ => {}
        }
    }

    fn remove_peer(&mut self, id: PeerId) {
        for kind in [
            Kind::ENDPOINT,
            Kind::LEARNED,
            Kind::LISTENERS,
            Kind::SEGMENT,
        ] {
            self.handle_records(id, kind, &Records::default(), Presence::Failed);
        }
        self.peers.remove(id);
        self.schedule_path_save();
        self.shared_peers_dirty = true;
    }

    /// Invalidates the forwarding of a peer's segments after its path may have changed.
    fn handle_path_change(&mut self, id: PeerId) {
        self.schedule_path_save();

        for (segment, remote) in self.peers.indexes() {
            if remote.has_peer(id) {
                self.forwarder.invalidate_next_hops(segment);
            }
        }
    }

    fn schedule_path_save(&mut self) {
        self.path_generation += 1;

        if !self.is_path_save_pending {
            self.is_path_save_pending = true;
            self.actions.push(Action::SavePaths);
        }
    }
}

#[cfg(test)]
mod tests;
