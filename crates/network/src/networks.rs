//! The I/O layer around the network state machine.
//!
//! [`Networks`] keeps the state behind a lock, feeds it Docker's calls and mesh events, and
//! performs the resulting actions. Creating a network or an endpoint is only acknowledged once it
//! is persisted.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::future::poll_fn;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;

use ipnet::IpNet;
use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tracing::{debug, warn};
use weave_common::store::{Discard, Document, Store, StoreError};
use weave_common::task::run_blocking;
use weave_common::types::{EndpointId, Mac, NetworkId, PeerId, SegmentId};
use weave_datapath::{Datapath, host_name};
use weave_mesh::{Kind, MeshEvents, Records};

use super::device_worker::DeviceWorker;
use super::state::{Action, AddressUser, Attachments, Definitions, NetworkState, SavedPaths};
use super::{
    AccessOptions, Attachment, Config, EndpointPorts, EndpointSpec, EndpointStatus,
    EndpointsByNetwork, JoinedEndpoints, Listeners, ListenersUnknown, MulticastStatus,
    NetworkDirectory, NetworkError, NetworkSpec, NetworkStatus, PrunedPorts, SelectedTransport,
    SharedPeers, Sharing, TransportStatus,
};

/// The networks, in the durable store. Lost ones are restored from Docker's definitions.
const DEFINITIONS: Document<Definitions, Discard> = Document::new("networks").holding(
    "its list of networks",
    "run `docker start` for the containers that have failed to start",
);

/// The endpoints and their networks, in the runtime store.
const ENDPOINTS: Document<Attachments, Discard> = Document::new("endpoints");

/// The transport to each peer, in the runtime store. Lost ones are probed again.
const PATHS: Document<SavedPaths, Discard> = Document::new("peer-transports");

/// How long a new endpoint on a swarm network waits for another host to release its address.
///
/// Swarm may reuse an address before the removal of the old endpoint has been gossiped. This is
/// well below the 30 s that Docker allows for a call to a plugin.
const ADDRESS_REUSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval between attempts during [`ADDRESS_REUSE_TIMEOUT`].
const ADDRESS_REUSE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long Docker may take to record a new network. It does so only after the driver has created
/// the network, and has to write to the disk.
const RECORDING_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum number of mesh events processed per lock acquisition, so that a backlog does not stall
/// Docker's calls. Each event can replace all endpoints of a host.
const MESH_BATCH_SIZE: usize = 256;

/// Delay between batches of mesh events. The lock is not fair, so reacquiring it immediately could
/// starve other callers.
const MESH_BATCH_DELAY: Duration = Duration::from_millis(1);

/// Minimum interval between updates of learned MAC addresses. Containers can generate new addresses
/// at any rate.
const LEARN_INTERVAL: Duration = Duration::from_millis(500);

/// Delay before retrying after learned addresses could not be read from the kernel.
const LEARN_RETRY_DELAY: Duration = Duration::from_secs(60);

/// Debounce delay for persisting peer paths, which tend to change in bursts.
const PATH_SAVE_DEBOUNCE: Duration = Duration::from_secs(1);

/// Delays between the repeated announcements of a new endpoint's addresses.
const ANNOUNCE_DELAYS: [Duration; 6] = [
    Duration::from_millis(500),
    Duration::from_millis(1500),
    Duration::from_secs(2),
    Duration::from_secs(4),
    Duration::from_secs(8),
    Duration::from_secs(16),
];

/// Number of repeats that are always sent, to cover packet loss (RFC 5227, section 2.3).
///
/// Later ones are only sent if a path to a peer has changed, as happens when containers start
/// during boot before the mesh has connected. By then the container may have handed its IP address
/// to another interface, and an announcement would be wrong.
const UNCONDITIONAL_ANNOUNCEMENTS: usize = 2;

/// The stores that hold network state.
#[derive(Debug, Clone)]
pub struct Stores {
    /// The store for state that survives a reboot of the host.
    pub durable: Store,
    /// The store for state that lasts as long as the kernel devices. It is cleared on reboot.
    pub runtime: Store,
}

impl Stores {
    /// Returns the peers' addresses from the previous run of the daemon. Empty after a reboot.
    pub fn last_addresses(&self) -> BTreeSet<IpAddr> {
        PATHS
            .load(&self.runtime)
            .into_values()
            .filter_map(|path| path.address)
            .collect()
    }
}

/// A cloneable handle to this host's networks.
///
/// No method waits for another host, or for kernel operations on behalf of unrelated calls.
#[derive(Debug, Clone)]
pub struct Networks {
    inner: Arc<Inner>,
}

struct Inner {
    locked: Mutex<Locked>,
    devices: DeviceWorker,
    directory: NetworkDirectory,
    /// When each network was last created, unless it has had an endpoint since.
    created: Mutex<BTreeMap<NetworkId, Instant>>,
    /// State that survives a reboot.
    definitions: Writer<Definitions>,
    /// This host's endpoints.
    attachments: Writer<Attachments>,
    /// The last known path to each peer.
    saved_paths: Writer<SavedPaths>,
    joined: watch::Sender<JoinedEndpoints>,
    ports: watch::Sender<EndpointPorts>,
    pruned_ports: watch::Sender<PrunedPorts>,
    shared_peers: watch::Sender<SharedPeers>,
    publish: Box<dyn Fn(Kind, Records) + Send + Sync>,
}

/// The state, and the events that are yet to be applied to it. They share a lock so that events are
/// applied in order, whichever caller takes them.
struct Locked {
    state: NetworkState,
    mesh_events: MeshEvents,
}

/// A stored document and its last written value.
struct Writer<T> {
    store: Store,
    document: Document<T, Discard>,
    /// Held during a write, so that an older value never overwrites a newer one.
    written: Mutex<T>,
}

impl Networks {
    /// Restores the persisted state, adopts existing devices and starts the background tasks.
    ///
    /// State that cannot be read or adopted is logged and skipped.
    pub async fn start<D: Datapath>(
        config: Config,
        underlay_mtu: u16,
        datapath: Arc<D>,
        stores: Stores,
        mesh_events: MeshEvents,
        publish: impl Fn(Kind, Records) + Send + Sync + 'static,
    ) -> Self {
        let definitions = Writer::load(&stores.durable, DEFINITIONS);
        let attachments = Writer::load(&stores.runtime, ENDPOINTS);
        let saved_paths = Writer::load(&stores.runtime, PATHS);
        let mut state = NetworkState::new(
            config,
            underlay_mtu,
            definitions.written.lock().clone(),
            attachments.written.lock().clone(),
            saved_paths.written.lock().clone(),
        );

        // The devices outlive the daemon, and containers may have come or gone in the meantime.
        match datapath.inventory().await {
            Ok(inventory) => state.handle_inventory(&inventory),
            Err(error) => warn!(%error, "failed to list existing network devices"),
        }

        let inner = Inner {
            joined: watch::Sender::default(),
            ports: watch::Sender::default(),
            pruned_ports: watch::Sender::new(state.local().pruned_ports()),
            shared_peers: watch::Sender::new(SharedPeers::new()),
            locked: Mutex::new(Locked { state, mesh_events }),
            devices: DeviceWorker::start(Arc::clone(&datapath)),
            directory: NetworkDirectory::default(),
            created: Mutex::default(),
            definitions,
            attachments,
            saved_paths,
            publish: Box::new(publish),
        };
        let networks = Self {
            inner: Arc::new(inner),
        };

        // Restoring the state has queued its devices and records.
        networks.notify_subscribers();
        tokio::spawn(networks.clone().watch_mesh());
        tokio::spawn(networks.clone().watch_learned(datapath));
        networks
    }

    /// Allocates a VNI for a swarm network and returns `options` with the VNI added.
    ///
    /// Docker calls this on the swarm manager, and may repeat the call with the options from an
    /// earlier response.
    pub async fn allocate(
        &self,
        id: NetworkId,
        options: BTreeMap<String, String>,
    ) -> Result<BTreeMap<String, String>, NetworkError> {
        let chosen = self.with_state(|state| state.handle_allocate(&id, options))?;

        // A VNI that is not on disk could be allocated again after a restart.
        if let Err(error) = self.save_definitions().await {
            self.with_state(|state| state.handle_free(&id));
            return Err(error);
        }
        Ok(chosen)
    }

    /// Releases the VNI of a deleted swarm network. Docker calls this on the swarm manager.
    pub async fn free(&self, id: NetworkId) {
        self.with_state(|state| state.handle_free(&id));
        warn_unsaved(self.save_definitions().await);
    }

    /// Releases the VNIs of all networks but the `listed` ones. Docker tells only the leader when a
    /// network is deleted, so a former one would keep its VNIs for ever.
    ///
    /// A network that is too new to be listed loses nothing, because swarm stores its VNI.
    pub async fn free_unlisted(&self, listed: &BTreeSet<NetworkId>) {
        if self.with_state(|state| state.handle_listed(listed)) {
            warn_unsaved(self.save_definitions().await);
        }
    }

    /// Creates a network. Its devices are set up in the background.
    pub async fn create(&self, spec: NetworkSpec) -> Result<(), NetworkError> {
        let id = spec.id.clone();
        let is_new = self.with_state(|state| {
            let result = state.handle_create_network(spec);
            let mut created = self.inner.created.lock();
            created.retain(|_, time| time.elapsed() < RECORDING_TIMEOUT);
            created.insert(id.clone(), Instant::now());
            result
        })?;

        // Docker treats the network as not created if the call fails, so roll it back.
        let saved = self.save_definitions().await;
        if saved.is_err() && is_new {
            self.with_state(|state| state.handle_delete_network(&id));
        }
        saved
    }

    /// Sets the sharing of a network that is still [`Sharing::Undecided`], and ignores any other.
    pub async fn decide(&self, id: &NetworkId, sharing: Sharing) -> Result<(), NetworkError> {
        self.with_state(|state| state.handle_decided(id, sharing))?;
        self.save_definitions().await
    }

    /// Records that a network is no longer [unchecked](crate::NetworkOptions::is_unchecked).
    pub async fn set_checked(&self, id: &NetworkId) -> Result<(), NetworkError> {
        self.with_state(|state| state.handle_checked(id))?;
        // A full disk must not keep the container from starting.
        warn_unsaved(self.save_definitions().await);
        Ok(())
    }

    /// Replaces a network's options for network policy, also for its running containers.
    pub async fn set_access(
        &self,
        id: &NetworkId,
        access: AccessOptions,
    ) -> Result<(), NetworkError> {
        if self.with_state(|state| state.handle_access(id, access))? {
            // A full disk must not leave the containers open.
            warn_unsaved(self.save_definitions().await);
        }
        Ok(())
    }

    /// Returns a network's definition, or `None` if the network is unknown.
    pub fn spec(&self, id: &NetworkId) -> Option<NetworkSpec> {
        self.with_state(|state| state.local().network(id).cloned())
    }

    /// Returns the definitions of all networks.
    pub fn specs(&self) -> Vec<NetworkSpec> {
        self.with_state(|state| state.local().networks().cloned().collect())
    }

    /// Returns the segment that `weave attach` and `weave expose` join for `address`, which has
    /// the prefix length of its subnet.
    pub fn segment_for_attachments(&self, address: IpNet) -> SegmentId {
        self.with_state(|state| state.local().segment_for_attachments(address.trunc()))
    }

    /// Returns the local-scope networks of other hosts.
    pub fn directory(&self) -> &NetworkDirectory {
        &self.inner.directory
    }

    /// Writes the networks to disk, including any that only the running containers' state had.
    pub async fn flush(&self) {
        warn_unsaved(self.save_definitions().await);
    }

    /// Deletes a network. Does nothing if it is unknown.
    pub async fn delete(&self, id: NetworkId) {
        self.with_state(|state| state.handle_delete_network(&id));
        warn_unsaved(self.save_definitions().await);
        warn_unsaved(self.save_attachments().await);
    }

    /// Deletes a network that Docker has just reported as unknown. Returns whether it did.
    ///
    /// Keeps one that has an endpoint, or is so new that Docker may still be creating it. A swarm
    /// creates a network on a node again, with the same ID, whenever a task needs it.
    pub async fn delete_if_abandoned(&self, id: &NetworkId) -> bool {
        let is_deleted = self.with_state(|state| {
            let created = self.inner.created.lock().get(id).copied();
            let is_new = created.is_some_and(|time| time.elapsed() < RECORDING_TIMEOUT);
            let endpoints = state.local().endpoints_by_network().remove(id);
            if is_new || endpoints.is_none_or(|endpoints| !endpoints.is_empty()) {
                return false;
            }

            state.handle_delete_network(id);
            true
        });

        if is_deleted {
            warn_unsaved(self.save_definitions().await);
        }
        is_deleted
    }

    /// Creates an endpoint, replacing a stale one with the same ID, and returns its MAC address.
    pub async fn create_endpoint(&self, spec: EndpointSpec) -> Result<Mac, NetworkError> {
        let deadline = Instant::now() + ADDRESS_REUSE_TIMEOUT;
        let mac = loop {
            let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
            match self.with_state(|state| state.handle_create_endpoint(spec.clone(), now)) {
                Err(NetworkError::SwarmAddressInUse { .. }) if Instant::now() < deadline => {
                    debug!(endpoint = %spec.endpoint, "waiting for a peer to release the address");
                    sleep(ADDRESS_REUSE_POLL_INTERVAL).await;
                }
                result => break result?,
            }
        };
        self.inner.created.lock().remove(&spec.network);

        if let Err(error) = self.save_attachments().await {
            self.with_state(|state| state.handle_delete_endpoint(&spec.endpoint));
            return Err(error);
        }
        Ok(mac)
    }

    /// Connects an endpoint to its segment for the container whose namespace is at `sandbox`.
    pub async fn join(
        &self,
        network: NetworkId,
        endpoint: EndpointId,
        sandbox: Option<PathBuf>,
    ) -> Result<Attachment, NetworkError> {
        // Run in a separate task: the kernel may create the port after the caller has been
        // cancelled, and the join must still be completed or rolled back.
        tokio::spawn(self.clone().complete_join(network, endpoint, sandbox))
            .await
            .unwrap_or_else(|error| Err(NetworkError::Datapath(error.to_string())))
    }

    async fn complete_join(
        self,
        network: NetworkId,
        endpoint: EndpointId,
        sandbox: Option<PathBuf>,
    ) -> Result<Attachment, NetworkError> {
        let info = self.with_state(|state| state.handle_join(&network, &endpoint, sandbox))?;

        // Even a failed attempt may have changed devices, so the state must always hear of it.
        let created = self.inner.devices.create_port(info.port.clone()).await;
        self.with_state(|state| state.finish_join(&endpoint, &info.port.segment))?;

        let result = match created {
            Ok(()) => self.save_attachments().await,
            Err(error) => Err(NetworkError::Datapath(error.to_string())),
        };
        if let Err(error) = result {
            debug!(%endpoint, %error, "rolling back a join");
            self.with_state(|state| state.handle_leave(&endpoint));
            return Err(error);
        }

        self.with_state(|state| state.announce(&endpoint));
        tokio::spawn(self.clone().repeat_announcement(endpoint.clone()));

        Ok(Attachment {
            interface: host_name(&endpoint),
            connected_routes: info.connected_routes,
            prefix: info.prefix,
            mtu: info.port.mtu,
        })
    }

    /// Repeats the announcement of a new endpoint, so that neighbours replace the MAC address they
    /// have cached for the previous holder of its IP address.
    async fn repeat_announcement(self, endpoint: EndpointId) {
        let mut last_generation = 0;
        for (repeat, delay) in ANNOUNCE_DELAYS.into_iter().enumerate() {
            sleep(delay).await;

            self.with_state(|state| {
                let have_paths_changed = state.path_generation() != last_generation;
                last_generation = state.path_generation();

                if repeat < UNCONDITIONAL_ANNOUNCEMENTS || have_paths_changed {
                    state.announce(&endpoint);
                }
            });
        }
    }

    /// Removes the port of an endpoint that the container no longer uses.
    pub async fn leave(&self, endpoint: EndpointId) {
        self.with_state(|state| state.handle_leave(&endpoint));
        warn_unsaved(self.save_attachments().await);
    }

    /// Deletes an endpoint. Does nothing if it is unknown.
    pub async fn delete_endpoint(&self, endpoint: EndpointId) {
        self.with_state(|state| state.handle_delete_endpoint(&endpoint));
        warn_unsaved(self.save_attachments().await);
    }

    /// Returns the details of an endpoint, or an empty map if it is unknown.
    pub fn describe(&self, endpoint: &EndpointId) -> BTreeMap<String, String> {
        self.with_state(|state| state.local().describe(endpoint))
    }

    /// Returns this host's networks with their endpoints.
    pub fn endpoints_by_network(&self) -> EndpointsByNetwork {
        self.with_state(|state| state.local().endpoints_by_network())
    }

    /// Returns whether a container on any host uses `address` on a segment that a new local
    /// container with that address would join. The prefix length must be that of the subnet.
    pub fn is_used(&self, address: IpNet) -> bool {
        self.with_state(|state| {
            state.expire_departed(Instant::now().into_std());
            state.is_used(address)
        })
    }

    /// Like [`Self::is_used`], for a container that is known to join `segment`.
    pub fn is_used_on(&self, segment: &SegmentId, address: IpAddr) -> bool {
        self.with_state(|state| {
            state.expire_departed(Instant::now().into_std());
            state.is_used_on(segment, address)
        })
    }

    /// Returns how many of the IPv4 addresses that the endpoints of all hosts have on a segment
    /// satisfy `filter`.
    pub fn count_addresses(&self, segment: &SegmentId, filter: impl Fn(Ipv4Addr) -> bool) -> usize {
        self.with_state(|state| state.view().count_addresses(segment, filter))
    }

    /// Returns whether an endpoint on the segment has `address`, even on an unreachable host.
    pub fn has_address(&self, segment: &SegmentId, address: IpAddr) -> bool {
        self.with_state(|state| state.has_address(segment, address))
    }

    /// Returns the endpoints on the segment that have `address`, even on unreachable hosts.
    pub fn users(&self, segment: &SegmentId, address: IpAddr) -> Vec<AddressUser> {
        self.with_state(|state| state.view().users(segment, address))
    }

    /// Returns the IPv4 address of a local endpoint, if it is on a swarm network.
    pub fn swarm_address(&self, endpoint: &EndpointId) -> Option<IpNet> {
        self.with_state(|state| state.view().swarm_address(endpoint))
    }

    /// Records the container names of these endpoints, for status output and error messages.
    pub async fn set_container_names(&self, names: BTreeMap<EndpointId, String>) {
        if names.is_empty() {
            return;
        }
        self.with_state(|state| state.handle_containers(&names));
        warn_unsaved(self.save_attachments().await);
    }

    /// Removes endpoints that Docker no longer has.
    pub async fn remove_stale_endpoints(&self, endpoints: BTreeSet<EndpointId>) {
        self.with_state(|state| state.handle_stale_endpoints(&endpoints));
        warn_unsaved(self.save_definitions().await);
        warn_unsaved(self.save_attachments().await);
    }

    /// Sets the path MTU to each peer, in bytes. `widest` applies to the peers that are not listed.
    pub fn set_path_mtus(&self, widest: u16, paths: BTreeMap<PeerId, u16>) {
        self.with_state(|state| state.handle_path_mtus(widest, paths));
    }

    /// Sets where this host allows plaintext.
    pub fn set_encryption(&self, encryption: crate::EncryptionSettings) {
        self.with_state(|state| state.handle_encryption(encryption));
    }

    /// Sets the transport that probing has selected for a peer.
    pub fn set_transport(&self, peer: PeerId, selected: SelectedTransport) {
        self.with_state(|state| state.handle_transport(peer, selected));
    }

    /// Subscribes to the set of peers that share a segment with this host.
    pub fn shared(&self) -> watch::Receiver<SharedPeers> {
        self.inner.shared_peers.subscribe()
    }

    /// Subscribes to the local endpoints that are joined to a container.
    pub fn joined(&self) -> watch::Receiver<JoinedEndpoints> {
        self.inner.joined.subscribe()
    }

    /// Subscribes to the local endpoints that have a bridge port. The port of a removed endpoint
    /// is deleted asynchronously.
    pub fn ports(&self) -> watch::Receiver<EndpointPorts> {
        self.inner.ports.subscribe()
    }

    /// Returns a network's segment and its options for network policy, or `None` if the network is
    /// unknown.
    pub fn access(&self, network: &NetworkId) -> Option<(SegmentId, AccessOptions)> {
        self.with_state(|state| state.local().access(network))
    }

    /// Returns whether a network is internal, or `None` if it is unknown.
    pub fn is_internal(&self, network: &NetworkId) -> Option<bool> {
        self.with_state(|state| state.local().is_internal(network))
    }

    /// Subscribes to the segments whose multicast listeners must be tracked.
    pub fn pruned_ports(&self) -> watch::Receiver<PrunedPorts> {
        self.inner.pruned_ports.subscribe()
    }

    /// Advertises the listeners among a segment's local containers. If they are not known, pass
    /// the reason for status output; other hosts then send this host all groups.
    pub fn set_listeners(
        &self,
        segment: &SegmentId,
        listeners: Result<Listeners, ListenersUnknown>,
    ) {
        self.with_state(|state| state.handle_listeners(segment, listeners));
    }

    /// Returns whether `mac` belongs to an endpoint on another host, and to none on this one.
    pub fn is_remote(&self, segment: &SegmentId, mac: Mac) -> bool {
        self.with_state(|state| state.is_remote(segment, mac))
    }

    /// Returns the multicast groups and listeners of each segment.
    pub fn multicast_status(&self) -> Vec<MulticastStatus> {
        self.with_state(|state| state.view().multicast_status())
    }

    /// Returns the transports to peers, which is much cheaper than the whole [`status`](Self::status).
    pub fn transports(&self) -> Vec<TransportStatus> {
        self.with_state(|state| state.view().transports())
    }

    /// Returns the status of segments, endpoints and transports to peers.
    pub fn status(&self) -> NetworkStatus {
        let mut status = self.with_state(|state| state.view().status());
        status.warnings.extend(self.inner.devices.warnings());
        status
    }

    /// Returns the remote endpoints on this host's segments.
    ///
    /// They are collected in batches, and the lock is released in between so that other calls can
    /// proceed.
    pub fn remote_endpoints(&self) -> Vec<EndpointStatus> {
        let mut all = Vec::new();
        let mut next = Some(PeerId::from_bytes([0; 16]));
        while let Some(from) = next {
            let (batch, rest) = self.with_state(|state| state.view().remote_endpoints(from));
            all.extend(batch);
            next = rest;
        }
        all
    }

    /// Processes mesh events until the mesh shuts down.
    async fn watch_mesh(self) {
        while self.apply_next_mesh_event().await {
            self.catch_up();

            let has_backlog = !self.lock().mesh_events.is_empty();
            if has_backlog {
                sleep(MESH_BATCH_DELAY).await;
            }
        }
    }

    /// Waits for a mesh event and applies it. Returns `false` once the mesh has shut down.
    async fn apply_next_mesh_event(&self) -> bool {
        // The receiver is behind the lock, which must not be held while waiting.
        poll_fn(|context| {
            let mut locked = self.lock();
            let Some(event) = ready!(locked.mesh_events.poll_recv(context)) else {
                return Poll::Ready(false);
            };

            locked.state.handle_mesh_event(event);
            Poll::Ready(true)
        })
        .await
    }

    /// Tracks the MAC addresses that the bridges learn from local containers. Never returns.
    async fn watch_learned<D: Datapath>(self, datapath: Arc<D>) {
        // The datapath only reports on segments that it has set up.
        self.inner.devices.wait_for_initial_setup().await;

        loop {
            let pause = match datapath.learned().await {
                Ok(learned) => {
                    self.with_state(|state| state.handle_learned(&learned));
                    LEARN_INTERVAL
                }
                Err(error) => {
                    warn!(
                        %error,
                        "failed to read learned MAC addresses; their frames are flooded to all \
                         hosts"
                    );
                    LEARN_RETRY_DELAY
                }
            };
            sleep(pause).await;
        }
    }

    /// Runs `call` on the state machine, then performs the resulting actions without blocking.
    ///
    /// Pending mesh events are applied first, because another host may just have released the
    /// address that `call` needs.
    fn with_state<T>(&self, call: impl FnOnce(&mut NetworkState) -> T) -> T {
        let mut locked = self.lock();
        locked.apply_mesh_events();

        let result = call(&mut locked.state);

        // Keep the lock, so that the actions of concurrent callers are not reordered.
        while let Some(action) = locked.state.poll_action() {
            self.perform(action);
        }
        result
    }

    /// Applies a batch of pending mesh events and performs all pending actions.
    fn catch_up(&self) {
        self.with_state(|_| ());
    }

    /// Locks the state. If the lock is contended, waits without blocking other tasks.
    fn lock(&self) -> MutexGuard<'_, Locked> {
        match self.inner.locked.try_lock() {
            Some(guard) => guard,
            None => run_blocking(|| self.inner.locked.lock()),
        }
    }

    fn perform(&self, action: Action) {
        match action {
            Action::Publish(kind, records) => (self.inner.publish)(kind, records),
            Action::Devices(desired) => self.inner.devices.add(desired),
            Action::Share(peers) => send_if_changed(&self.inner.shared_peers, peers),
            Action::SavePaths => {
                tokio::spawn(self.clone().save_paths());
            }
        }
    }

    /// Persists the peer paths after the debounce delay.
    async fn save_paths(self) {
        sleep(PATH_SAVE_DEBOUNCE).await;

        let saved = self
            .save(|inner| &inner.saved_paths, NetworkState::take_paths)
            .await;
        if let Err(error) = saved {
            warn!(
                %error,
                "failed to persist peer transports; a restart will have to probe them again"
            );
        }
    }

    /// Notifies the subscribers that depend on the networks, and persists the networks.
    async fn save_definitions(&self) -> Result<(), NetworkError> {
        self.with_state(|state| {
            send_if_changed(&self.inner.pruned_ports, state.local().pruned_ports());
        });
        self.notify_subscribers();

        self.save(|inner| &inner.definitions, |state| state.definitions())
            .await
    }

    /// Notifies the subscribers that depend on the endpoints, and persists the endpoints.
    async fn save_attachments(&self) -> Result<(), NetworkError> {
        self.notify_subscribers();
        self.save(|inner| &inner.attachments, |state| state.attachments())
            .await
    }

    /// Passes the changes to the local endpoints on to their subscribers.
    fn notify_subscribers(&self) {
        self.with_state(|state| {
            let changed = state.take_changed_endpoints();
            let local = state.local();

            update_entries(&self.inner.joined, &changed, |id| local.joined(id));
            if update_entries(&self.inner.ports, &changed, |id| local.port(id)) {
                send_if_changed(&self.inner.pruned_ports, local.pruned_ports());
            }
        });
    }

    /// Persists the current value of a document and waits for the write to finish.
    async fn save<T: Serialize + PartialEq + 'static>(
        &self,
        writer: fn(&Inner) -> &Writer<T>,
        snapshot: fn(&mut NetworkState) -> T,
    ) -> Result<(), NetworkError> {
        let inner = Arc::clone(&self.inner);
        let write = tokio::task::spawn_blocking(move || {
            // The state is only locked for the snapshot, not while waiting for the disk.
            writer(&inner).write(|| snapshot(&mut inner.locked.lock().state))
        });

        match write.await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => Err(NetworkError::Store(error.to_string())),
            Err(cancelled) => Err(NetworkError::Store(cancelled.to_string())),
        }
    }
}

impl fmt::Debug for Inner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Networks").finish_non_exhaustive()
    }
}

impl Locked {
    /// Applies a batch of pending mesh events, so that forwarding is recomputed once for all of
    /// them.
    fn apply_mesh_events(&mut self) {
        for _ in 0..MESH_BATCH_SIZE {
            let Ok(event) = self.mesh_events.try_recv() else {
                break;
            };
            self.state.handle_mesh_event(event);
        }
    }
}

impl<T: Serialize + DeserializeOwned + Default + PartialEq> Writer<T> {
    fn load(store: &Store, document: Document<T, Discard>) -> Self {
        Self {
            store: store.clone(),
            written: Mutex::new(document.load(store)),
            document,
        }
    }
}

impl<T: Serialize + PartialEq> Writer<T> {
    /// Writes the value that `snapshot` returns once earlier writes have finished, if it is new.
    fn write(&self, snapshot: impl FnOnce() -> T) -> Result<(), StoreError> {
        let mut written = self.written.lock();
        let value = snapshot();

        if *written != value {
            self.document.save(&self.store, &value)?;
            *written = value;
        }
        Ok(())
    }
}

/// Updates a watch channel, notifying receivers only if the value changed.
fn send_if_changed<T: PartialEq>(watchers: &watch::Sender<T>, value: T) {
    watchers.send_if_modified(|current| {
        let is_new = *current != value;
        *current = value;
        is_new
    });
}

/// Gives some entries of a watched map their `current` values. Returns whether any has changed, and
/// notifies the receivers only then.
fn update_entries<T: PartialEq>(
    watchers: &watch::Sender<BTreeMap<EndpointId, T>>,
    ids: &BTreeSet<EndpointId>,
    current: impl Fn(&EndpointId) -> Option<T>,
) -> bool {
    watchers.send_if_modified(|entries| {
        let mut has_changed = false;
        for id in ids {
            let (old, new) = (entries.remove(id), current(id));
            has_changed |= old != new;
            entries.extend(new.map(|value| (id.clone(), value)));
        }
        has_changed
    })
}

/// Logs a failed write. The next successful write will include the change.
fn warn_unsaved(saved: Result<(), NetworkError>) {
    if let Err(error) = saved {
        warn!(
            %error,
            "failed to persist a change; removed networks or endpoints may reappear after a restart"
        );
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;
    use weave_datapath::Arrival;
    use weave_datapath::testing::MemoryDatapath;
    use weave_mesh::{Kind, MeshEvent, Presence};

    use super::super::record::EndpointRecord;
    use super::super::{NetworkOptions, Pool};
    use super::*;
    use crate::testing::start;

    impl Networks {
        /// Simulates a container with `address` on another host.
        fn add_remote_endpoint(&self, address: IpNet) {
            // Each container has its own host.
            let mut id = [9; 16];
            id[..6].copy_from_slice(&Mac::of_ip(address.addr()).octets());
            let peer = PeerId::from_bytes(id);
            let segment = SegmentId::of_subnets([address.trunc()]);
            let record = EndpointRecord {
                segment: segment.as_str(),
                mac: Mac::of_ip(address.addr()),
                ipv4: match address {
                    IpNet::V4(net) => Some(net.addr()),
                    IpNet::V6(_) => None,
                },
                ipv6: None,
                container: None,
                claim: 1,
            };
            self.with_state(|state| {
                state.handle_mesh_event(MeshEvent::Reachable {
                    peer,
                    address: None,
                });
                for (kind, id, value) in [
                    (Kind::SEGMENT, segment.as_str(), Default::default()),
                    (Kind::ENDPOINT, "e9", record.encode()),
                ] {
                    let records = Records::from_iter([(id, value)]);
                    state.handle_mesh_event(MeshEvent::records(
                        peer,
                        kind,
                        &records,
                        Presence::Reachable,
                    ));
                }
            });
        }
    }

    #[tokio::test]
    async fn address_of_a_remote_endpoint_is_used() {
        let dir = tempfile::tempdir().unwrap();
        let networks = Networks::in_memory(dir.path());
        networks.add_remote_endpoint("10.6.0.2/28".parse().unwrap());

        assert!(networks.is_used("10.6.0.2/28".parse().unwrap()));
        assert!(!networks.is_used("10.6.0.3/28".parse().unwrap()));
    }

    #[tokio::test]
    async fn an_attachment_creates_a_port_and_its_end_removes_it() {
        let host = Host::new();
        let networks = host.start();
        networks.create(network("n1")).await.unwrap();
        networks
            .create_endpoint(endpoint("n1", "e1"))
            .await
            .unwrap();
        let sandbox = Some("/ns/a".into());
        let attachment = networks
            .join(id("n1"), "e1".parse().unwrap(), sandbox)
            .await
            .unwrap();
        assert_eq!(attachment.interface, "vethwe1");
        assert_eq!(host.datapath.devices().ports.len(), 1);
        networks.leave("e1".parse().unwrap()).await;
        networks.delete_endpoint("e1".parse().unwrap()).await;
        host.until(|devices| devices.ports.is_empty()).await;
        networks.delete(id("n1")).await;
        host.until(|devices| devices.segments.is_empty()).await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_network_is_not_abandoned_while_it_is_new_or_used() {
        let host = Host::new();
        let networks = host.start();
        networks.create(network("n1")).await.unwrap();
        assert!(!networks.delete_if_abandoned(&id("n1")).await);

        let spec = endpoint("n1", "e1");
        networks.create_endpoint(spec.clone()).await.unwrap();
        assert!(!networks.delete_if_abandoned(&id("n1")).await);

        networks.delete_endpoint(spec.endpoint).await;
        networks.create(network("n1")).await.unwrap();
        assert!(!networks.delete_if_abandoned(&id("n1")).await);

        sleep(RECORDING_TIMEOUT).await;
        assert!(networks.delete_if_abandoned(&id("n1")).await);
        host.until(|devices| devices.segments.is_empty()).await;
    }

    #[tokio::test]
    async fn a_network_that_docker_has_recorded_can_be_abandoned_at_once() {
        let host = Host::new();
        host.start().create(network("n1")).await.unwrap();
        let restarted = host.start();
        assert!(restarted.delete_if_abandoned(&id("n1")).await);

        let spec = endpoint("n1", "e1");
        restarted.create(network("n1")).await.unwrap();
        restarted.create_endpoint(spec.clone()).await.unwrap();
        restarted.delete_endpoint(spec.endpoint).await;
        assert!(restarted.delete_if_abandoned(&id("n1")).await);
        assert_eq!(host.start().specs(), []);
    }

    #[tokio::test(start_paused = true)]
    async fn a_swarm_endpoint_waits_for_the_release_of_its_address() {
        let host = Host::new();
        let networks = host.start();
        let mut spec = network("n1");
        spec.options.vni = Some(77.try_into().unwrap());
        networks.create(spec).await.unwrap();
        let (new, peer) = (endpoint("n1", "e1"), PeerId::from_bytes([9; 16]));
        let Some(IpNet::V4(address)) = new.ipv4 else {
            panic!("{new:?}");
        };
        let segment = SegmentId::of_swarm_network(&id("n1"));
        let old = EndpointRecord {
            segment: segment.as_str(),
            mac: Mac::of_ip(address.addr().into()),
            ipv4: Some(address.addr()),
            ipv6: None,
            container: Some("db"),
            claim: 1,
        };
        let gossip = |event| networks.with_state(|state| state.handle_mesh_event(event));
        let record = |value: Option<_>| {
            let records = value.into_iter().map(|value| ("e9", value)).collect();
            MeshEvent::records(peer, Kind::ENDPOINT, &records, Presence::Reachable)
        };
        gossip(MeshEvent::Reachable {
            peer,
            address: None,
        });
        gossip(record(Some(old.encode())));
        let refusal = networks.create_endpoint(new.clone()).await.unwrap_err();
        assert!(refusal.to_string().contains("container db"), "{refusal}");

        let release = async {
            sleep(ADDRESS_REUSE_TIMEOUT / 2).await;
            gossip(record(None));
        };
        let (created, ()) = tokio::join!(networks.create_endpoint(new), release);
        created.unwrap();
    }

    #[tokio::test]
    async fn join_recreates_deleted_devices() {
        // This must also work if no transport can be set up.
        for lacks_transports in [false, true] {
            let host = Host::new();
            host.datapath.devices().lacks_transports = lacks_transports;
            let networks = host.start();
            networks.create(network("n1")).await.unwrap();
            host.until(|devices| !devices.segments.is_empty()).await;
            host.datapath.devices().segments.clear();
            networks
                .create_endpoint(endpoint("n1", "e1"))
                .await
                .unwrap();
            let joined = networks.join(id("n1"), "e1".parse().unwrap(), None).await;
            assert!(joined.is_ok(), "{joined:?}");
        }
    }

    #[tokio::test]
    async fn learned_addresses_are_published() {
        let host = Host::new();
        let (sender, mut records) = mpsc::unbounded_channel();
        let datapath = Arc::clone(&host.datapath);
        let networks = start(host.dir.path(), datapath, move |kind, all| {
            let _ = sender.send((kind, all));
        });
        networks.create(network("n1")).await.unwrap();
        host.until(|devices| !devices.segments.is_empty()).await;
        let tag = *host.datapath.devices().segments.keys().next().unwrap();
        let machine = Mac::new([0x52, 0x54, 0, 1, 2, 3]);
        let learned = [(machine, Arrival::New)].into();
        host.datapath.learn([(tag, learned)].into());
        let published = async {
            while let Some((kind, all)) = records.recv().await {
                if kind == Kind::LEARNED && !all.is_empty() {
                    return true;
                }
            }
            false
        };
        let limit = std::time::Duration::from_secs(60);
        let published = tokio::time::timeout(limit, published).await.unwrap();
        assert!(published);
    }

    #[tokio::test]
    async fn networks_and_endpoints_are_known_after_a_restart() {
        let host = Host::new();
        let networks = host.start();
        networks.create(network("n1")).await.unwrap();
        networks
            .create_endpoint(endpoint("n1", "e1"))
            .await
            .unwrap();
        drop(networks);
        let again = host.start();
        let sandbox = Some("/ns/a".into());
        again
            .join(id("n1"), "e1".parse().unwrap(), sandbox)
            .await
            .unwrap();
        assert_eq!(again.status().endpoints.len(), 1);
    }

    #[tokio::test]
    async fn a_running_container_survives_the_loss_of_its_networks_definition() {
        let host = Host::new();
        let networks = host.start();
        networks.create(network("n1")).await.unwrap();
        networks
            .create_endpoint(endpoint("n1", "e1"))
            .await
            .unwrap();
        let sandbox = Some("/ns/a".into());
        networks
            .join(id("n1"), "e1".parse().unwrap(), sandbox)
            .await
            .unwrap();

        std::fs::remove_dir_all(host.dir.path().join("lib")).unwrap();
        let again = host.start();

        assert_eq!(again.spec(&id("n1")), Some(network("n1")));
        assert_eq!(again.joined().borrow().len(), 1);
    }

    #[tokio::test]
    async fn create_is_rolled_back_if_it_cannot_be_persisted() {
        let host = Host::new();
        let networks = host.start();
        std::fs::write(host.dir.path().join("lib"), "in the way").unwrap();
        let error = networks.create(network("n1")).await.unwrap_err();
        assert!(matches!(error, NetworkError::Store(_)), "{error}");
        assert!(networks.status().segments.is_empty());
        host.until(|devices| devices.segments.is_empty()).await;
    }

    #[tokio::test]
    async fn unknown_networks_and_endpoints_have_distinct_errors() {
        let host = Host::new();
        let networks = host.start();
        let error = networks.create_endpoint(endpoint("n1", "e1")).await;
        assert_eq!(error, Err(NetworkError::UnknownNetwork(id("n1"))));
        networks.create(network("n1")).await.unwrap();
        let joined = networks.join(id("n1"), "e1".parse().unwrap(), None).await;
        let unknown = NetworkError::UnknownEndpoint("e1".parse().unwrap());
        assert_eq!(joined, Err(unknown));
        networks.leave("e1".parse().unwrap()).await;
        networks.delete_endpoint("e1".parse().unwrap()).await;
        networks.delete(id("n2")).await;
    }

    struct Host {
        dir: tempfile::TempDir,
        datapath: Arc<MemoryDatapath>,
    }

    impl Host {
        fn new() -> Self {
            Self {
                dir: tempfile::tempdir().unwrap(),
                datapath: Arc::default(),
            }
        }

        fn start(&self) -> Networks {
            start(self.dir.path(), Arc::clone(&self.datapath), |_, _| {})
        }

        async fn until(&self, met: impl Fn(&weave_datapath::testing::Devices) -> bool) {
            let waited = async {
                while !met(&self.datapath.devices()) {
                    tokio::task::yield_now().await;
                }
            };
            let limit = std::time::Duration::from_secs(60);
            tokio::time::timeout(limit, waited).await.unwrap();
        }
    }

    fn id(text: &str) -> weave_common::types::NetworkId {
        text.parse().unwrap()
    }

    fn network(name: &str) -> NetworkSpec {
        NetworkSpec {
            id: id(name),
            pools: vec![Pool {
                subnet: "10.5.0.0/16".parse().unwrap(),
                gateway: None,
            }],
            options: NetworkOptions::default(),
        }
    }

    fn endpoint(network: &str, name: &str) -> EndpointSpec {
        EndpointSpec {
            network: id(network),
            endpoint: name.parse().unwrap(),
            ipv4: Some("10.5.0.2/16".parse().unwrap()),
            ipv6: None,
            mac: None,
            wants_multicast: None,
        }
    }
}
