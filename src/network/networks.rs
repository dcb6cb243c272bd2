//! The networks as the layers above hold them: their state behind a lock, and what follows from its changes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::future::poll_fn;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, MutexGuard};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use ipnet::IpNet;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::warn;

use super::core::{Action, Attachments, Core, CoreConfig, Definitions, LAST_WAYS, LastWays};
use super::device_worker::DeviceWorker;
use super::transport::Route;
use super::{
    Attachment, EndpointSpec, EndpointStatus, EndpointsByNetwork, JoinedEndpoints, NetworkError,
    NetworkSpec, NetworkStatus, SharedPeers,
};
use crate::datapath::{Datapath, host_name};
use crate::gather::Gather;
use crate::lock::Mutex;
use crate::mesh::{Key, MeshEvents};
use crate::store::{Store, StoreError};
use crate::task;
use crate::types::{EndpointId, Mac, NetworkId, PeerId};

/// How many events of the mesh are taken in at a time: there may be 100,000, for which no call of Docker's waits.
const MESH_EVENTS: usize = 1000;

/// The pause before more are taken in, in which others get at the networks: a lock that is taken again at once is theirs only by
/// luck.
const MESH_PAUSE: Duration = Duration::from_millis(1);

/// How long the updates of addresses that containers use are collected, after the first: containers can make
/// up new ones as fast as they like.
const LEARN_PAUSE: Duration = Duration::from_millis(500);

/// The pause after learned addresses could not be read from the kernel.
const LEARN_RETRY: Duration = Duration::from_secs(60);

/// How long changes of the ways to the other peers are collected before they are written: they come together.
const REMEMBER_WAIT: Duration = Duration::from_secs(1);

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

/// The stores for the state of networks.
#[derive(Debug, Clone)]
pub struct Stores {
    /// The store for state that survives a reboot of the host.
    pub durable: Store,
    /// The store for what lives as long as the kernel's devices: in a directory that is emptied when the host starts.
    pub runtime: Store,
}

impl Stores {
    /// Where the other hosts were when the daemon ended; none after the host's start.
    pub fn last_addresses(&self) -> BTreeSet<IpAddr> {
        let ways: Option<LastWays> = self.runtime.load(LAST_WAYS).ok().flatten();
        let ways = ways.unwrap_or_default().into_values();
        ways.filter_map(|way| way.address).gather()
    }
}

/// The networks of this host; cloning gives another handle.
///
/// No call waits for another host, nor for what other calls need of the kernel.
#[derive(Debug, Clone)]
pub struct Networks {
    inner: Arc<Inner>,
}

struct Inner {
    state: Mutex<State>,
    devices: DeviceWorker,
    /// What survives the host.
    definitions: Document<Definitions>,
    /// This host's endpoints.
    attachments: Document<Attachments>,
    /// How frames reached the other hosts last.
    last_ways: Document<LastWays>,
    joined: watch::Sender<JoinedEndpoints>,
    shared: watch::Sender<SharedPeers>,
    publish: Box<dyn Fn(Key, Option<Bytes>) + Send + Sync>,
}

struct State {
    core: Core,
    mesh_events: MeshEvents,
}

/// A stored document, as it was written last.
struct Document<T> {
    store: Store,
    name: &'static str,
    /// Locked while it is written, so that what is newer is written later.
    written: Mutex<T>,
}

impl Networks {
    /// Takes up what earlier starts of the daemon left. What cannot be read or adopted is logged and left out.
    pub async fn start<D: Datapath>(
        config: CoreConfig,
        underlay_mtu: u16,
        datapath: Arc<D>,
        stores: Stores,
        mesh_events: MeshEvents,
        publish: impl Fn(Key, Option<Bytes>) + Send + Sync + 'static,
    ) -> Self {
        let definitions = Document::<Definitions>::load(&stores.durable, "networks");
        let attachments = Document::<Attachments>::load(&stores.runtime, "endpoints");
        let last_ways = Document::<LastWays>::load(&stores.runtime, LAST_WAYS);
        let mut core = Core::new(
            config,
            underlay_mtu,
            definitions.written.lock().clone(),
            attachments.written.lock().clone(),
            last_ways.written.lock().clone(),
        );
        match datapath.inventory().await {
            Ok(inventory) => core.handle_inventory(&inventory),
            Err(error) => warn!(%error, "cannot list the network devices that exist"),
        }
        core.handle_started();
        let inner = Inner {
            joined: watch::Sender::new(core.joined()),
            shared: watch::Sender::new(SharedPeers::new()),
            state: Mutex::new(State { core, mesh_events }),
            devices: DeviceWorker::start(Arc::clone(&datapath)),
            definitions,
            attachments,
            last_ways,
            publish: Box::new(publish),
        };
        let networks = Self {
            inner: Arc::new(inner),
        };
        networks.with_core(|_| ());
        task::spawn(networks.clone().follow_mesh());
        task::spawn(networks.clone().follow_learned(datapath));
        networks
    }

    /// Chooses what a global network needs on every node (its VNI): called on the swarm manager,
    /// and again with what it answered before.
    pub async fn allocate(
        &self,
        id: NetworkId,
        options: BTreeMap<String, String>,
    ) -> Result<BTreeMap<String, String>, NetworkError> {
        let chosen = self.with_core(|core| core.handle_allocate(&id, options))?;
        if let Err(error) = self.save_definitions().await {
            self.with_core(|core| core.handle_free(&id));
            return Err(error);
        }
        Ok(chosen)
    }

    /// Forgets a global network that is gone: called on the swarm manager.
    pub async fn free(&self, id: NetworkId) {
        self.with_core(|core| core.handle_free(&id));
        warn_unsaved(self.save_definitions().await);
    }

    /// Takes note of a network and has its devices made.
    pub async fn create(&self, spec: NetworkSpec) -> Result<(), NetworkError> {
        let id = spec.id.clone();
        let is_new = self.with_core(|core| core.handle_create_network(spec))?;
        let saved = self.save_definitions().await;
        if saved.is_err() && is_new {
            self.with_core(|core| core.handle_delete_network(&id));
        }
        saved
    }

    /// Forgets a network; one that is not known is as good as forgotten.
    pub async fn delete(&self, id: NetworkId) {
        self.with_core(|core| core.handle_delete_network(&id));
        warn_unsaved(self.save_definitions().await);
        warn_unsaved(self.save_attachments().await);
    }

    /// Makes an endpoint, replacing a stale one of the same identifier; returns its MAC address.
    pub async fn create_endpoint(&self, spec: EndpointSpec) -> Result<Mac, NetworkError> {
        let id = spec.endpoint.clone();
        let mac = self.with_core(|core| core.handle_create_endpoint(spec))?;
        if let Err(error) = self.save_attachments().await {
            self.with_core(|core| core.handle_delete_endpoint(&id));
            return Err(error);
        }
        Ok(mac)
    }

    /// Plugs an endpoint into its segment, for the container whose namespace is at `sandbox`.
    pub async fn join(
        &self,
        network: NetworkId,
        endpoint: EndpointId,
        sandbox: Option<PathBuf>,
    ) -> Result<Attachment, NetworkError> {
        // The kernel may make the port after the caller has given up: somebody has to see to it then.
        let joined = task::spawn(self.clone().join_to_the_end(network, endpoint, sandbox));
        let joined = joined.await;
        joined.unwrap_or_else(|error| Err(NetworkError::Datapath(error.to_string())))
    }

    async fn join_to_the_end(
        self,
        network: NetworkId,
        endpoint: EndpointId,
        sandbox: Option<PathBuf>,
    ) -> Result<Attachment, NetworkError> {
        let plug = self.with_core(|core| core.handle_join(&network, &endpoint, sandbox))?;
        let plugged = self.inner.devices.plug(plug.port.clone()).await;
        self.with_core(|core| core.handle_plugged(&endpoint, &plug.port.segment))?;
        let plugged = plugged.map_err(|error| NetworkError::Datapath(error.to_string()));
        let saved = match plugged {
            Ok(()) => self.save_attachments().await,
            failed => failed,
        };
        if saved.is_err() {
            self.with_core(|core| core.handle_leave(&endpoint));
        }
        saved?;
        self.with_core(|core| core.announce(&endpoint));
        task::spawn(self.clone().repeat_announcement(endpoint.clone()));
        Ok(Attachment {
            interface: host_name(&endpoint),
            connected_routes: plug.connected_routes,
            prefix: plug.prefix,
        })
    }

    /// Repeats the announcement of a new endpoint, so that neighbours replace the MAC address they
    /// have cached for the previous holder of its IP address.
    async fn repeat_announcement(self, endpoint: EndpointId) {
        let mut generation = 0;
        for (repeat, delay) in ANNOUNCE_DELAYS.into_iter().enumerate() {
            sleep(delay).await;
            self.with_core(|core| {
                let previous = std::mem::replace(&mut generation, core.path_generation());
                if repeat < UNCONDITIONAL_ANNOUNCEMENTS || previous != generation {
                    core.announce(&endpoint);
                }
            });
        }
    }

    /// Removes the port of an endpoint that the container no longer uses.
    pub async fn leave(&self, endpoint: EndpointId) {
        self.with_core(|core| core.handle_leave(&endpoint));
        warn_unsaved(self.save_attachments().await);
    }

    /// Removes an endpoint; one that is not known is as good as removed.
    pub async fn delete_endpoint(&self, endpoint: EndpointId) {
        self.with_core(|core| core.handle_delete_endpoint(&endpoint));
        warn_unsaved(self.save_attachments().await);
    }

    /// What is worth knowing about an endpoint; empty for one that is not known.
    pub fn describe(&self, endpoint: &EndpointId) -> BTreeMap<String, String> {
        self.with_core(|core| core.describe(endpoint))
    }

    /// Returns this host's networks with their endpoints.
    pub fn endpoints_by_network(&self) -> EndpointsByNetwork {
        self.with_core(|core| core.endpoints_by_network())
    }

    /// Whether a container, here or on another host, has this address, on a segment that another container of this host
    /// would be on if it had the address as well. The prefix length is that of the subnet.
    pub fn is_used(&self, address: IpNet) -> bool {
        self.with_core(|core| core.is_used(address))
    }

    /// Tells which containers run, by the identifiers of their endpoints: their names are shown.
    pub async fn containers(&self, containers: BTreeMap<EndpointId, String>) {
        self.with_core(|core| core.handle_containers(&containers));
        warn_unsaved(self.save_attachments().await);
    }

    /// Removes endpoints that the Engine has said it does not know.
    pub async fn forgotten(&self, endpoints: BTreeSet<EndpointId>) {
        self.with_core(|core| core.handle_forgotten(&endpoints));
        warn_unsaved(self.save_definitions().await);
        warn_unsaved(self.save_attachments().await);
    }

    /// Tells the largest packet, in bytes, that the ways to the other hosts carry.
    pub fn underlay_mtu(&self, mtu: u16) {
        self.with_core(|core| core.handle_underlay_mtu(mtu));
    }

    /// Tells how frames reach a peer from now on.
    pub fn route(&self, peer: PeerId, route: Route) {
        self.with_core(|core| core.handle_route(peer, route));
    }

    /// The peers that take part in segments of this host, now and whenever that changes.
    pub fn shared(&self) -> watch::Receiver<SharedPeers> {
        self.inner.shared.subscribe()
    }

    /// The endpoints that this host's containers use, now and whenever that changes.
    pub fn joined(&self) -> watch::Receiver<JoinedEndpoints> {
        self.inner.joined.subscribe()
    }

    /// What is known of segments, endpoints and the ways to other hosts.
    pub fn status(&self) -> NetworkStatus {
        let mut status = self.with_core(|core| core.status());
        status.warnings.extend(self.inner.devices.problems());
        status
    }

    /// The endpoints that other hosts have on segments of this host. They are collected in parts, so that no other call
    /// has to wait until there are all.
    pub fn endpoints_elsewhere(&self) -> Vec<EndpointStatus> {
        let mut all = Vec::new();
        let mut next = Some(PeerId::from_bytes([0; 16]));
        while let Some(from) = next {
            let (part, more) = self.with_core(|core| core.endpoints_elsewhere(from));
            all.extend(part);
            next = more;
        }
        all
    }

    /// Takes in what the mesh tells, until it ends.
    async fn follow_mesh(self) {
        loop {
            let told = poll_fn(|context| {
                let mut state = self.state();
                let event = std::task::ready!(state.mesh_events.poll_recv(context));
                Poll::Ready(event.map(|event| state.core.handle_mesh_event(event)))
            });
            if told.await.is_none() {
                return;
            }
            self.with_core(|_| ());
            if !self.state().mesh_events.is_empty() {
                sleep(MESH_PAUSE).await;
            }
        }
    }

    /// Takes in, for ever, what containers use beside the addresses of their endpoints.
    async fn follow_learned<D: Datapath>(self, datapath: Arc<D>) {
        // The datapath tells of the segments that it knows.
        self.inner.devices.segments_tried().await;
        loop {
            let pause = match datapath.learned().await {
                Ok(learned) => {
                    self.with_core(|core| core.handle_learned(&learned));
                    LEARN_PAUSE
                }
                Err(error) => {
                    warn!(
                        %error,
                        "cannot read what bridges have learned; frames for these addresses go to all hosts"
                    );
                    LEARN_RETRY
                }
            };
            sleep(pause).await;
        }
    }

    /// Calls the core, which knows by then what the mesh has told until now: an address that another host has just given
    /// up may be the one that is wanted here. Then carries out what follows. Nothing of that waits.
    fn with_core<T>(&self, call: impl FnOnce(&mut Core) -> T) -> T {
        let mut state = self.state();
        state.take_in();
        let result = call(&mut state.core);
        self.carry_out(state);
        result
    }

    /// Locks the state. Who has to wait for it keeps no other task from running.
    fn state(&self) -> MutexGuard<'_, State> {
        let free = self.inner.state.try_lock();
        free.unwrap_or_else(|| task::run_blocking(|| self.inner.state.lock()))
    }

    fn carry_out(&self, mut state: MutexGuard<'_, State>) {
        let inner = &self.inner;
        while let Some(action) = state.core.poll_action() {
            match action {
                Action::Publish(key, value) => (inner.publish)(key, value),
                Action::Devices(goal) => inner.devices.add(goal),
                Action::Share(peers) => tell(&inner.shared, peers),
                Action::Remember => drop(task::spawn(self.clone().remember())),
            }
        }
    }

    /// Writes down how frames reach the other peers.
    async fn remember(self) {
        sleep(REMEMBER_WAIT).await;
        let saved = self.save(|inner| &inner.last_ways, Core::take_ways).await;
        if let Err(error) = saved {
            warn!(%error, "the ways to other hosts will have to be found again after a restart");
        }
    }

    async fn save_definitions(&self) -> Result<(), NetworkError> {
        self.save(|inner| &inner.definitions, |core| core.definitions())
            .await
    }

    async fn save_attachments(&self) -> Result<(), NetworkError> {
        self.with_core(|core| tell(&self.inner.joined, core.joined()));
        self.save(|inner| &inner.attachments, |core| core.attachments())
            .await
    }

    /// Returns when a document is on the disk as it is now.
    async fn save<T: Serialize + PartialEq + 'static>(
        &self,
        document: fn(&Inner) -> &Document<T>,
        now: fn(&mut Core) -> T,
    ) -> Result<(), NetworkError> {
        let inner = Arc::clone(&self.inner);
        let saved = task::spawn_blocking(move || {
            document(&inner).write(|| now(&mut inner.state.lock().core))
        });
        let saved = saved.await;
        saved
            .map_err(|error| NetworkError::Store(error.to_string()))?
            .map_err(|error| NetworkError::Store(error.to_string()))
    }
}

impl fmt::Debug for Inner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Networks").finish_non_exhaustive()
    }
}

impl State {
    /// Takes in what the mesh has told. Forwarding is worked out once for all of it.
    fn take_in(&mut self) {
        for _ in 0..MESH_EVENTS {
            let Ok(event) = self.mesh_events.try_recv() else {
                break;
            };
            self.core.handle_mesh_event(event);
        }
    }
}

impl<T: Serialize + DeserializeOwned + Default + PartialEq> Document<T> {
    fn load(store: &Store, name: &'static str) -> Self {
        let stored = store.load(name).unwrap_or_else(|error| {
            warn!(%error, "stored state of the networks cannot be read; starting without it");
            None
        });
        Self {
            store: store.clone(),
            name,
            written: Mutex::new(stored.unwrap_or_default()),
        }
    }
}

impl<T: Serialize + PartialEq> Document<T> {
    fn write(&self, now: impl FnOnce() -> T) -> Result<(), StoreError> {
        let mut written = self.written.lock();
        let now = now();
        if *written != now {
            self.store.save(self.name, &now)?;
            *written = now;
        }
        Ok(())
    }
}

/// Tells those who watch what holds now, if that is something else than before.
fn tell<T: PartialEq>(watchers: &watch::Sender<T>, now: T) {
    watchers.send_if_modified(|told| {
        let is_new = *told != now;
        *told = now;
        is_new
    });
}

/// A removal that is not stored now is stored with the next change.
fn warn_unsaved(saved: Result<(), NetworkError>) {
    if let Err(error) = saved {
        warn!(%error, "a network or an endpoint that was removed may come back with the next start");
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::sync::mpsc;

    use super::super::record::{EndpointRecord, Record};
    use super::super::transport::Policy;
    use super::super::{NetworkOptions, Pool};
    use super::*;
    use crate::datapath::Arrival;
    use crate::datapath::tests::MemoryDatapath;
    use crate::mesh::{Kind, MeshEvent};
    use crate::types::SegmentId;

    impl Networks {
        /// Networks whose devices are in memory.
        pub(crate) fn twin(dir: &std::path::Path) -> Self {
            start(dir, Arc::default(), |_, _| {})
        }

        /// Lets another host have a container with this address.
        pub(crate) fn use_elsewhere(&self, address: IpNet) {
            let peer = PeerId::from_bytes([9; 16]);
            let record = EndpointRecord {
                segment: SegmentId::of_subnets([address.trunc()]),
                mac: Mac::of_ip(address.addr()),
                ipv4: match address {
                    IpNet::V4(net) => Some(net.addr()),
                    IpNet::V6(_) => None,
                },
                ipv6: None,
                container: None,
                claim: 1,
            };
            let id = address
                .addr()
                .to_string()
                .replace('.', "x")
                .parse()
                .unwrap();
            self.with_core(|core| {
                core.handle_mesh_event(MeshEvent::Reachable {
                    peer,
                    address: None,
                });
                core.handle_mesh_event(MeshEvent::Record {
                    owner: peer,
                    key: EndpointRecord::key(&id),
                    value: Some(record.encode()),
                });
            });
        }
    }

    fn start(
        dir: &std::path::Path,
        datapath: Arc<MemoryDatapath>,
        publish: impl Fn(Key, Option<Bytes>) + Send + Sync + 'static,
    ) -> Networks {
        let config = CoreConfig {
            id: PeerId::from_bytes([1; 16]),
            nickname: "host1".to_owned(),
            policy: Policy {
                encrypt: false,
                trusted: Vec::new(),
            },
            mtu: None,
            multicast: false,
        };
        let stores = Stores {
            durable: Store::at(dir.join("lib")),
            runtime: Store::at(dir.join("run")),
        };
        let (_, events) = mpsc::channel(1);
        let started = Networks::start(config, 1500, datapath, stores, events, publish);
        // Devices in memory never make anybody wait.
        started.now_or_never().unwrap()
    }

    #[tokio::test]
    async fn an_attachment_plugs_a_port_and_its_end_removes_it() {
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
        assert_eq!(attachment.interface, "vwe1");
        assert_eq!(host.datapath.devices().ports.len(), 1);
        networks.leave("e1".parse().unwrap()).await;
        networks.delete_endpoint("e1".parse().unwrap()).await;
        host.until(|devices| devices.ports.is_empty()).await;
        networks.delete(id("n1")).await;
        host.until(|devices| devices.segments.is_empty()).await;
    }

    #[tokio::test]
    async fn devices_that_somebody_removed_are_made_again_by_a_join() {
        // Also where no transport can be set up.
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
    async fn others_are_told_what_containers_use_beside_their_addresses() {
        let host = Host::new();
        let (tell, mut told) = mpsc::unbounded_channel();
        let datapath = Arc::clone(&host.datapath);
        let networks = start(host.dir.path(), datapath, move |key, value| {
            let _ = tell.send((key, value));
        });
        networks.create(network("n1")).await.unwrap();
        host.until(|devices| !devices.segments.is_empty()).await;
        let tag = *host.datapath.devices().segments.keys().next().unwrap();
        let machine = Mac::new([0x52, 0x54, 0, 1, 2, 3]);
        let learned = [(machine, Arrival::New)].into();
        host.datapath.learn([(tag, learned)].into());
        let published = async {
            while let Some((key, value)) = told.recv().await {
                if key.kind == Kind::LEARNED {
                    return value;
                }
            }
            None
        };
        let limit = std::time::Duration::from_secs(60);
        let published = tokio::time::timeout(limit, published).await.unwrap();
        assert!(published.is_some());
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
    async fn a_network_that_cannot_be_stored_is_refused_and_forgotten() {
        let host = Host::new();
        let networks = host.start();
        std::fs::write(host.dir.path().join("lib"), "in the way").unwrap();
        let error = networks.create(network("n1")).await.unwrap_err();
        assert!(matches!(error, NetworkError::Store(_)), "{error}");
        assert!(networks.status().segments.is_empty());
        host.until(|devices| devices.segments.is_empty()).await;
    }

    #[tokio::test]
    async fn unknown_networks_and_endpoints_are_told_apart() {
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

        async fn until(&self, met: impl Fn(&crate::datapath::tests::Devices) -> bool) {
            let waited = async {
                while !met(&self.datapath.devices()) {
                    tokio::task::yield_now().await;
                }
            };
            let limit = std::time::Duration::from_secs(60);
            tokio::time::timeout(limit, waited).await.unwrap();
        }
    }

    fn id(text: &str) -> crate::types::NetworkId {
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
