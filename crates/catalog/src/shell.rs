//! The I/O layer around the [`Table`]: the mesh, the state files, the sockets and the clock.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use futures_util::future::join_all;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, sleep_until, timeout};
use weave_common::nicknames::Nicknames;
use weave_common::store::{Discard, Document, Saved, Store};
use weave_common::tick;
use weave_common::warnings::{Code, Warning, WarningSource, Warnings};
use weave_mesh::{Kind, Mesh, MeshEvent, Presence, Records};
use weave_network::record::EndpointRecord;
use weave_network::{EndpointPorts, Stores};

use crate::listing::Listing;
use crate::metrics::{Metrics, MetricsSource};
use crate::publication::{Network, Publication};
use crate::seniority::Seniority;
use crate::socket::Socket;
use crate::status::{self, CatalogStatus};
use crate::table::{KnownHosts, Table};

/// What a daemon needs after a reboot, before Docker responds. In the durable store.
static MEMORY: Document<Memory, Discard> = Document::new("catalog").holding(
    "its list of catalogs",
    "restart the catalogs' clients that have failed to start",
);

/// The latest publication, in the runtime store. The next daemon repeats it until Docker responds,
/// which can take longer than other hosts keep the records of a previous daemon.
static PUBLICATION: Document<Publication, Discard> = Document::new("catalog-publication");

/// Minimum interval between two updates of the listings, each of which decodes all entries.
const UPDATE_INTERVAL: Duration = Duration::from_millis(200);

/// Delay before opening a socket again, and between checks that it is still in place.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Time allowed for [`Catalog::drain`]. The whole shutdown may take eight seconds, and Docker kills
/// a plugin after ten.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// What a [`Catalog`] needs from the daemon.
#[derive(Debug)]
pub struct Dependencies {
    /// The mesh.
    pub mesh: Mesh,
    /// This host's endpoints.
    pub ports: watch::Receiver<EndpointPorts>,
    /// When dockerd started, if that is known.
    pub docker_started: Option<SystemTime>,
    /// The stores for the state files.
    pub stores: Stores,
    /// The directory that has a subdirectory for each network.
    pub directory: PathBuf,
    /// Receives the failures to open a socket.
    pub warnings: Warnings,
}

/// A cloneable handle to this host's catalogs. It is idle while no network has the option.
#[derive(Debug, Clone)]
pub struct Catalog {
    /// `None` after a reboot or a restart of Docker, until Docker has responded.
    publication: watch::Sender<Option<Arc<Publication>>>,
    /// The sockets by the name of their network.
    sockets: Arc<Mutex<BTreeMap<String, Socket>>>,
    metrics: Metrics,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct Memory {
    networks: BTreeSet<String>,
    hosts: KnownHosts,
    /// By the name of the network.
    #[serde(default)]
    seniority: BTreeMap<String, Seniority>,
}

/// The task behind a [`Catalog`].
struct Worker {
    catalog: Catalog,
    deps: Dependencies,
    memory: Saved<Memory>,
    saved: Saved<Publication>,
    failed_sockets: WarningSource,
    namesakes: WarningSource,
}

impl Catalog {
    /// Opens the previous daemon's sockets, whose directories must exist before Docker restarts
    /// the containers that mount them, and spawns the task that serves them.
    pub fn start(deps: Dependencies, tasks: &mut JoinSet<()>) -> Self {
        discard_if_emptied(&deps.stores.runtime, deps.docker_started);
        let saved = Saved::load(&PUBLICATION, &deps.stores.runtime);

        // If Docker has stopped the containers, it may be about to start them again.
        let previous = Some(saved.content()).filter(|previous| {
            !previous.networks.is_empty() && !previous.has_lost_all(&deps.ports.borrow())
        });
        let catalog = Self {
            publication: watch::Sender::new(previous.cloned().map(Arc::new)),
            sockets: Arc::default(),
            metrics: Metrics::default(),
        };

        let worker = Worker {
            catalog: catalog.clone(),
            memory: Saved::load(&MEMORY, &deps.stores.durable),
            saved,
            failed_sockets: deps.warnings.source("catalog sockets"),
            namesakes: deps.warnings.source("catalog names"),
            deps,
        };
        worker.set_sockets(&worker.memory.content().networks);
        tasks.spawn(worker.run());
        catalog
    }

    /// Returns this host's latest publication, which may be the previous daemon's.
    pub fn publication(&self) -> Option<Arc<Publication>> {
        self.publication.borrow().clone()
    }

    /// Replaces this host's networks and containers.
    pub fn publish(&self, publication: Publication) {
        self.publication.send_if_modified(|current| {
            let is_new = current.as_deref() != Some(&publication);
            *current = Some(Arc::new(publication));
            is_new
        });
    }

    /// Lists the daemons of all hosts for the clients that ask for their metrics.
    pub fn offer_metrics(&self, source: MetricsSource) {
        self.metrics.0.get_or_init(|| source);
    }

    /// Lets the clients finish their current reload. Call this before the daemon shuts down.
    pub async fn drain(&self) {
        let apis = Vec::from_iter(self.sockets.lock().values().map(|s| s.api.clone()));
        let drained = join_all(apis.iter().map(|api| api.drain()));
        if timeout(DRAIN_TIMEOUT, drained).await.is_err() {
            tracing::debug!("a client of a catalog is still inspecting containers");
        }
    }

    /// Tells the other hosts that this host's containers keep running without its daemon. Call this
    /// just before the mesh stops.
    pub fn announce_stop(&self, mesh: &Mesh) {
        if let Some(publication) = self.publication()
            && !publication.networks.is_empty()
        {
            mesh.set_records(Kind::CATALOG, &publication.final_records());
        }
    }

    /// Returns the status of each catalog, optionally with its containers.
    pub fn status(&self, with_containers: bool) -> Vec<CatalogStatus> {
        let mut all = Vec::new();
        for (network, socket) in self.sockets.lock().iter() {
            let listing = socket.listing.borrow().clone();
            let detailed = listing.as_deref().filter(|_| with_containers);
            all.push(CatalogStatus {
                network: network.clone(),
                socket: socket.path.display().to_string(),
                container_count: listing.as_ref().map(|listing| listing.containers.len()),
                containers: detailed.map(status::containers).unwrap_or_default(),
            });
        }
        all
    }

    /// Returns the problems that the current listings show.
    pub fn warnings(&self, nicknames: &Nicknames) -> Vec<Warning> {
        let listings = self.listings().into_iter();
        let warnings = listings.flat_map(|listing| status::warnings(&listing, nicknames));
        warnings.collect()
    }

    /// Waits until a client has removed or replaced a socket.
    async fn socket_replaced(&self) {
        while self.sockets.lock().values().all(Socket::is_in_place) {
            tick::sleep(RETRY_DELAY).await;
        }
    }

    fn listings(&self) -> Vec<Arc<Listing>> {
        let sockets = self.sockets.lock();
        let listings = sockets.values().map(|s| s.listing.borrow().clone());
        listings.flatten().collect()
    }
}

impl Worker {
    async fn run(mut self) {
        // A swarm's network returns only with its first task, so the known hosts outlive an idle
        // period. Their deadlines count from now.
        let (known, started) = (self.memory.content().hosts.clone(), Instant::now());
        let mut publications = self.catalog.publication.subscribe();
        let mut was_serving = !self.memory.content().networks.is_empty();

        loop {
            let publication = publications.borrow_and_update().clone();
            if let Some(publication) = publication
                && (std::mem::take(&mut was_serving) || !publication.networks.is_empty())
            {
                self.serve(Table::new(&known, started)).await;
                self.stop_serving();
            }
            if publications.changed().await.is_err() {
                return;
            }
        }
    }

    /// Keeps the records and the listings up to date, until no network has the option.
    async fn serve(&mut self, mut table: Table) {
        let me = self.deps.mesh.id();
        let mut events = self.deps.mesh.subscribe_to(Table::KINDS);
        let mut publications = self.catalog.publication.subscribe();
        let mut published = Arc::<Publication>::default();
        let mut gossiped = None;

        loop {
            let publication = publications.borrow_and_update().clone();
            let Some(publication) = publication.filter(|one| !one.networks.is_empty()) else {
                return;
            };
            if publication != published {
                let records = publication.records();
                table.set_records(me, Kind::CATALOG, records, Presence::Reachable);
                self.saved.update(Publication::clone(&publication));
                published = publication;
            }

            let endpoints = endpoint_records(&self.deps.ports.borrow_and_update());
            table.set_records(me, Kind::ENDPOINT, endpoints, Presence::Reachable);
            while let Ok(event) = events.try_recv() {
                self.handle_mesh_event(&mut table, event);
            }
            table.handle_timeout(Instant::now());

            let are_open = self.update(&table, &published.networks);
            let listings = self.catalog.listings();
            let juniors = BTreeSet::from_iter(listings.iter().flat_map(|one| one.junior_keys(me)));
            let current = (Arc::clone(&published), juniors);
            if gossiped.as_ref() != Some(&current) {
                let records = published.records_with(current.1.iter().map(String::as_str));
                self.deps.mesh.set_records(Kind::CATALOG, &records);
                gossiped = Some(current);
            }

            // No event announces that an absent project has lost its place.
            let has_clashes = listings.iter().any(|one| !one.clashes.is_empty());
            let retry = (!are_open || has_clashes).then(|| Instant::now() + RETRY_DELAY);
            let deadline = table.poll_timeout().into_iter().chain(retry).min();

            sleep(UPDATE_INTERVAL).await;
            tokio::select! {
                Some(event) = events.recv() => self.handle_mesh_event(&mut table, event),
                Ok(()) = publications.changed() => {}
                Ok(()) = self.deps.ports.changed() => {}
                () = self.catalog.socket_replaced() => {}
                () = sleep_until(deadline.unwrap_or_else(Instant::now).into()),
                    if deadline.is_some() => {}
            }
        }
    }

    fn handle_mesh_event(&self, table: &mut Table, event: MeshEvent) {
        match event {
            // The event is the same as for a host that may be back in a moment.
            MeshEvent::Excluded { peer } if self.deps.mesh.removed().contains(&peer) => {
                table.forget(peer);
            }
            event => table.handle_mesh_event(event, Instant::now()),
        }
    }

    /// Passes the current listings to the sockets. Returns whether every network has its socket.
    fn update(&mut self, table: &Table, networks: &[Network]) -> bool {
        let mut memory = self.memory.content().clone();
        memory.networks = networks.iter().map(|one| one.name.clone()).collect();
        let are_open = self.set_sockets(&memory.networks);
        memory
            .seniority
            .retain(|name, _| memory.networks.contains(name));
        let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();

        for network in networks {
            // Old Engines allow several networks of one name, and serving either could misroute.
            let is_unique = networks.iter().filter(|n| n.name == network.name).count() == 1;
            let mut listing = if is_unique {
                table.listing(network)
            } else {
                None
            };
            if let Some(listing) = &mut listing {
                let seniority = memory.seniority.entry(network.name.clone()).or_default();
                seniority.apply(listing, now);
            }
            if let Some(socket) = self.catalog.sockets.lock().get(&network.name) {
                socket.set_listing(listing);
            }
        }
        let has_namesakes = memory.networks.len() < networks.len();
        self.note_namesakes(has_namesakes);

        let listings = self.catalog.listings();
        if !listings.is_empty() {
            let listings = listings.iter().map(Arc::as_ref);
            memory.hosts = table.known_hosts(self.deps.mesh.id(), listings);
        }
        self.memory.update(memory);
        are_open
    }

    fn stop_serving(&mut self) {
        let records = Publication::default().records();
        self.deps.mesh.set_records(Kind::CATALOG, &records);
        self.set_sockets(&BTreeSet::new());
        self.note_namesakes(false);
        self.saved.update(Publication::default());
        self.memory.update(Memory::default());
    }

    /// Opens and closes sockets, so that these networks have one. Returns whether all have.
    fn set_sockets(&self, networks: &BTreeSet<String>) -> bool {
        let mut sockets = self.catalog.sockets.lock();
        for (_, socket) in sockets.extract_if(.., |name, _| !networks.contains(name)) {
            socket.remove();
        }
        sockets.retain(|_, socket| socket.is_in_place());

        let mut warning = None;
        for name in networks {
            if sockets.contains_key(name) {
                continue;
            }
            match Socket::open(&self.deps.directory, name, self.catalog.metrics.clone()) {
                Ok(socket) => drop(sockets.insert(name.clone(), socket)),
                Err(error) => {
                    let message = format!("cannot serve the catalog of network {name:?}: {error}");
                    let directory = self.deps.directory.display();
                    let remedy =
                        format!("rename the network, or empty its directory in {directory}");
                    warning = Some(Warning::new(Code::CATALOG_FAILED, message, remedy));
                }
            }
        }

        let are_open = warning.is_none();
        self.failed_sockets.replace(warning);
        are_open
    }

    fn note_namesakes(&self, has_namesakes: bool) {
        let message = "cannot serve a catalog, because two networks have its name";
        let warning = has_namesakes
            .then(|| Warning::new(Code::CATALOG_FAILED, message, "remove one of the networks"));
        self.namesakes.replace(warning);
    }
}

/// Discards a publication without containers, unless it is known to be newer than dockerd. A shutdown
/// may have stopped containers that dockerd is about to start again.
fn discard_if_emptied(store: &Store, docker_started: Option<SystemTime>) {
    let file = store.path(PUBLICATION.name());
    let saved_at = file.metadata().and_then(|file| file.modified());
    if let Ok(saved_at) = saved_at
        && docker_started.is_none_or(|started| saved_at < started)
        && PUBLICATION.load(store).is_empty()
        && let Err(error) = PUBLICATION.remove(store)
    {
        tracing::warn!(%error, "failed to discard the previous publication of the catalog");
    }
}

/// Returns this host's endpoints in the form in which those of other hosts arrive.
fn endpoint_records(ports: &EndpointPorts) -> Records {
    let records = ports.iter().map(|(id, port)| {
        let ipv4 = port.addresses.iter().find_map(|address| match address {
            IpAddr::V4(address) => Some(*address),
            IpAddr::V6(_) => None,
        });
        let record = EndpointRecord::anonymous(port.segment.as_str(), port.mac, ipv4);
        (id.short(), record.encode())
    });
    records.collect()
}
