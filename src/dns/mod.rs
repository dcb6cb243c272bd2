//! weaveDNS: names of containers, on every host the moment they start anywhere.
//!
//! Each peer registers the names of its own containers; the mesh replicates them. The server
//! answers containers and the host from what is known, and hands everything else on to the host's
//! own servers.

mod answer;
mod askers;
mod counters;
mod fallback;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod host;
mod local;
mod record;
mod server;
mod status;
mod table;
mod upstream;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use bytes::Bytes;
use rand::seq::SliceRandom;
use thiserror::Error;
use tokio::sync::{Notify, Semaphore, watch};

use self::answer::Zone;
use self::askers::Asker;
use self::counters::Counters;
pub use self::host::bridge_address;
use self::local::{AddedName, Local};
pub use self::local::{LocalChanges, LocalContainer};
pub use self::record::Binding;
use self::server::Server;
pub use self::status::{AnswerTimes, DnsCounters, DnsEntry, DnsStatus};
use self::table::{Table, tree_key};
use self::upstream::Upstreams;
use crate::lock::Mutex;
use crate::mesh::{Key, MeshEvents};
use crate::resolver::{DNS_PORT, Resolver};
use crate::store::{Store, StoreError};
use crate::task::run_blocking;
use crate::types::{DnsName, PeerId};

/// How often the host's addresses and its DNS servers are looked at again: nobody tells of
/// changes.
const LOOK: Duration = Duration::from_secs(2);

/// The pause before an address that could not be served is tried again.
const RETRY: Duration = Duration::from_millis(500);

/// The document with the names that operators have added.
const DOCUMENT: &str = "names";

/// How many queries in datagrams may wait for their asker to be known, and how many for the host's DNS servers. More are
/// as good as lost on the way.
const MAX_WAITING: usize = 1024;
const MAX_FORWARDED: usize = 1024;

/// How many updates, of the mesh or of this host, are taken in before queries are answered again.
const BATCH: usize = 512;

/// The resolver's option that belongs to the search domains (resolv.conf(5)). Docker sets `ndots:0`: short names are then
/// asked as they are first, and Docker's own DNS answers those of containers on the same host, with these alone.
pub const SEARCH_FIRST: &str = "ndots:1";

/// Where a container with this host name is to look for short names: below the domain, neighbours
/// are found first.
pub fn search_domains(hostname: Option<&str>, domain: &DnsName) -> Vec<String> {
    let hostname = hostname.and_then(|name| name.parse::<DnsName>().ok());
    let parent = hostname
        .as_ref()
        .and_then(|name| name.as_str().split_once('.'));
    let parent = parent.and_then(|(_, parent)| parent.parse::<DnsName>().ok());
    let parent = parent.filter(|p| p.is_within(domain) && p != domain);
    let parent = parent.map(|parent| parent.to_string());
    parent.into_iter().chain([domain.to_string()]).collect()
}

/// What the server is told at its start.
#[derive(Debug, Clone)]
pub struct DnsConfig {
    /// The identifier of this peer.
    pub id: PeerId,
    /// The domain of all names here.
    pub domain: DnsName,
    /// How long answers may be remembered, in seconds.
    pub ttl: u32,
    /// Where to listen; by default at the address of Docker's bridge.
    pub listen: Option<SocketAddr>,
    /// Reads the host's resolver configuration.
    pub resolver: Resolver,
}

#[cfg(test)]
impl DnsConfig {
    /// One for tests that have this directory to themselves.
    pub(crate) fn of_test(dir: &std::path::Path) -> Self {
        Self {
            id: PeerId::from_bytes([1; 16]),
            domain: "weave.local".parse().unwrap(),
            ttl: 1,
            listen: None,
            resolver: Resolver::new(crate::config::Paths::below(dir)),
        }
    }
}

/// Why a command about names was not carried out.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum DnsError {
    /// A name outside the domain.
    #[error("expected a name in the domain {domain}, got {got}")]
    OutsideDomain {
        /// The domain of weaveDNS.
        domain: DnsName,
        /// The name that was given.
        got: String,
    },
    /// No such container runs here.
    #[error("no container {0} runs on this host")]
    UnknownContainer(String),
    /// The container has no address on our networks.
    #[error("container {0} is on none of our networks: name its addresses")]
    NoAddress(String),
    /// A name without anything to stand for.
    #[error("expected a container, or addresses and a name")]
    Incomplete,
    /// Nothing of the kind was added.
    #[error("`weave dns-add` has added no such name: see `weave status dns`")]
    NothingToRemove,
    /// The state could not be made durable; nothing was changed.
    #[error("the state cannot be stored: {0}")]
    Store(#[from] StoreError),
}

/// A name that an operator adds or removes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NameRequest {
    /// The name, with or without the domain; by default the container's.
    pub name: Option<DnsName>,
    /// The container, by name or identifier.
    pub container: Option<String>,
    /// The addresses; by default the container's.
    pub addresses: BTreeSet<IpAddr>,
}

/// The way to weaveDNS from the layers above; cloning gives another handle.
#[derive(Debug, Clone)]
pub struct Dns {
    shared: Arc<Shared>,
}

/// Publishes a record in the mesh.
type Publish = Box<dyn Fn(Key, Option<Bytes>) + Send>;

/// The state that handles and sockets share.
struct Shared {
    zone: RwLock<Zone>,
    /// Held from a change until it is published: the others hear of changes in their order.
    publish: Mutex<Publish>,
    /// Held while added names are changed, which waits for the disk.
    store: Mutex<Store>,
    upstreams: Upstreams,
    waiting: Arc<Semaphore>,
    forwarded: Arc<Semaphore>,
    counters: Counters,
    listening: Mutex<Result<SocketAddr, String>>,
    listening_changed: Notify,
    fallbacks: Mutex<Vec<IpAddr>>,
    changes: watch::Sender<()>,
}

impl std::fmt::Debug for Shared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shared").finish_non_exhaustive()
    }
}

impl Dns {
    /// Starts with what operators have added before. Nothing is served until
    /// [`serve`](Self::serve) runs.
    pub fn start(
        config: &DnsConfig,
        store: Store,
        publish: impl Fn(Key, Option<Bytes>) + Send + 'static,
    ) -> Self {
        let added = store.load(DOCUMENT).unwrap_or_else(|error| {
            tracing::warn!(%error, "starting without the names that were added");
            None
        });
        let table = Table::new(config.id, &config.domain);
        let shared = Shared {
            zone: RwLock::new(Zone::new(config.domain.clone(), config.ttl, table)),
            publish: Mutex::new(Box::new(publish)),
            store: Mutex::new(store),
            upstreams: Upstreams::default(),
            waiting: Arc::new(Semaphore::new(MAX_WAITING)),
            forwarded: Arc::new(Semaphore::new(MAX_FORWARDED)),
            counters: Counters::default(),
            listening: Mutex::new(Err(DnsStatus::STARTING.to_owned())),
            listening_changed: Notify::new(),
            fallbacks: Mutex::default(),
            changes: watch::channel(()).0,
        };
        let dns = Self {
            shared: Arc::new(shared),
        };
        dns.change(|zone| zone.handle_added(added.unwrap_or_default()));
        dns
    }

    /// Takes in the mesh's updates for as long as there are any.
    pub async fn follow(self, mut mesh_events: MeshEvents) {
        let mut batch = Vec::new();
        while mesh_events.recv_many(&mut batch, BATCH).await > 0 {
            self.shared.write(|zone| {
                for event in batch.drain(..) {
                    zone.table.handle_mesh_event(event);
                }
            });
            self.shared.changes.send_replace(());
        }
    }

    /// Serves queries and follows the host's addresses and DNS servers, for ever.
    pub async fn serve(self, config: DnsConfig) {
        let find = || match config.listen {
            Some(address) => Ok(address),
            None => host::bridge_address().map(|address| SocketAddr::new(address, DNS_PORT)),
        };
        loop {
            let address = find();
            let own = address.clone().ok();
            self.look(&config.resolver, own);
            let server = address.and_then(|address| {
                let server = Server::start(address, &self.shared);
                server.map_err(|error| format!("{address}: {error}"))
            });
            match server {
                Ok(server) => {
                    let address = server.address();
                    self.note_listening(Ok(address));
                    while server.is_whole() && find().ok() == own {
                        tokio::time::sleep(LOOK).await;
                        self.look(&config.resolver, own);
                    }
                    self.note_listening(Err(format!("{address} is served no more")));
                }
                Err(error) => self.note_listening(Err(error)),
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    /// Tells what has become of containers of this host: at first, which run.
    pub fn containers(&self, changes: LocalChanges) {
        let mut containers = changes.values().flatten();
        if containers.any(|container| !container.asks_from.is_empty()) {
            // They may ask from a new bridge.
            self.look_at_interfaces();
        }
        let mut changes = changes.into_iter();
        while changes.len() > 0 {
            self.change(|zone| {
                for (id, container) in changes.by_ref().take(BATCH) {
                    zone.handle_container(id, container);
                }
            });
        }
        self.change(|zone| zone.table.handle_complete());
    }

    /// A name with the domain, whether it came with it or not.
    ///
    /// # Errors
    /// When it lies elsewhere, or is the domain itself.
    pub fn within(&self, name: &DnsName) -> Result<DnsName, DnsError> {
        self.shared.read(|zone| within(&zone.domain, name))
    }

    /// Gives addresses a name.
    pub fn add(&self, request: NameRequest) -> Result<(), DnsError> {
        self.change_added(|local, domain| local.with(domain, request))
    }

    /// Takes back what [`add`](Self::add) did: for all addresses when none is named, for all
    /// names when none is named.
    pub fn remove(&self, request: NameRequest) -> Result<(), DnsError> {
        self.change_added(|local, domain| local.without(domain, request))
    }

    /// The containers that have added names and do not run.
    pub fn absent(&self) -> BTreeSet<String> {
        self.shared.read(|zone| zone.local.absent())
    }

    /// Removes the names that were added for a container that is gone for good.
    pub fn forget_container(&self, id: &str) -> Result<(), DnsError> {
        self.change_added(|local, _| Ok(local.without_container(id)))
    }

    /// The addresses of a name as the host sees it, in random order, local ones first.
    pub fn lookup(&self, name: &DnsName) -> Vec<IpAddr> {
        let mut addresses = Vec::new();
        self.shared.read(|zone| {
            if let Ok(name) = within(&zone.domain, name) {
                zone.table
                    .find(&tree_key(&name), Asker::Host, &mut addresses);
            }
        });
        addresses.shuffle(&mut rand::rng());
        addresses.sort_by_key(|(_, local)| !local);
        addresses.into_iter().map(|(address, _)| address).collect()
    }

    /// Where queries are answered, or why they are not.
    pub fn listening(&self) -> Result<SocketAddr, String> {
        self.shared.listening.lock().clone()
    }

    /// Waits until [`listening`](Self::listening) has changed since the previous call. Supports a
    /// single waiter.
    pub async fn listening_changed(&self) {
        self.shared.listening_changed.notified().await;
    }

    /// The name servers, at most two, that containers should use when weaveDNS does not respond.
    pub fn fallbacks(&self) -> Vec<IpAddr> {
        self.shared.fallbacks.lock().clone()
    }

    /// The source addresses of the local containers that are on one of our networks.
    pub fn client_addresses(&self) -> BTreeSet<IpAddr> {
        self.shared.read(|zone| {
            zone.askers
                .containers
                .iter()
                .filter(|(_, containers)| containers.iter().any(|c| !c.segments.is_empty()))
                .map(|(address, _)| *address)
                .collect()
        })
    }

    /// Returns all names, in the order of the tree.
    pub fn entries(&self) -> Vec<DnsEntry> {
        let mut entries = self.shared.read(|zone| zone.table.entries());
        entries
            .sort_by_cached_key(|(entry, _)| (tree_key(&entry.name), entry.address, entry.owner));
        let shown = entries.into_iter().map(|(entry, reachable)| DnsEntry {
            name: entry.name.clone(),
            address: entry.address,
            container: entry.container.as_deref().map(str::to_owned),
            segment: entry.segment.clone(),
            peer: entry.owner,
            reachable,
        });
        shown.collect()
    }

    /// Returns the state of weaveDNS, where names are counted and not listed. The number of `tombstones` is left at zero,
    /// as only the mesh knows it.
    pub fn status(&self) -> DnsStatus {
        let shared = &self.shared;
        let listening = self.listening();
        let (domain, ttl, (known, unreachable)) =
            shared.read(|zone| (zone.domain.clone(), zone.ttl, zone.table.count()));
        DnsStatus {
            domain,
            ttl,
            listening,
            upstreams: shared.upstreams.get(),
            fallbacks: self.fallbacks(),
            counters: DnsCounters {
                upstream_failures: shared.upstreams.failures(),
                ..shared.counters.read()
            },
            tombstones: 0,
            known,
            local: shared.read(|zone| zone.table.local_count()),
            unreachable,
            entries: Vec::new(),
        }
    }

    /// Changes the names that operators have added. They are on the disk before anybody is told.
    fn change_added(
        &self,
        plan: impl FnOnce(&Local, &DnsName) -> Result<Vec<AddedName>, DnsError>,
    ) -> Result<(), DnsError> {
        run_blocking(|| {
            let store = self.shared.store.lock();
            let added = self.shared.read(|zone| plan(&zone.local, &zone.domain))?;
            store.save(DOCUMENT, &added)?;
            self.change(|zone| zone.handle_added(added));
            Ok(())
        })
    }

    /// Changes what this host has, and tells everybody.
    fn change(&self, change: impl FnOnce(&mut Zone)) {
        let publish = self.shared.publish.lock();
        let published: Vec<_> = self.shared.write(|zone| {
            change(zone);
            std::iter::from_fn(|| zone.table.poll_publish()).collect()
        });
        for (key, value) in published {
            publish(key, value);
        }
        self.shared.changes.send_replace(());
    }

    /// Checks the host's interfaces and DNS servers, whose changes nobody reports. This server is at the address `own`.
    fn look(&self, resolver: &Resolver, own: Option<SocketAddr>) {
        self.look_at_interfaces();
        let resolv_conf = resolver.resolv_conf();
        let servers = upstream::servers(&resolv_conf, own);
        self.shared.upstreams.set(servers);
        let stub_upstreams = fallback::STUB_UPSTREAMS
            .iter()
            .map(|file| resolver.read(file));
        let files = std::iter::once(resolv_conf).chain(stub_upstreams);
        *self.shared.fallbacks.lock() = fallback::servers(files, own.map(|own| own.ip()));
    }

    fn look_at_interfaces(&self) {
        let interfaces = host::interfaces();
        self.shared.write(|zone| {
            zone.askers.own = interfaces.own;
            zone.askers.bridges = interfaces.bridges;
        });
    }

    fn note_listening(&self, state: Result<SocketAddr, String>) {
        let mut known = self.shared.listening.lock();
        if *known != state {
            match &state {
                Ok(address) => tracing::info!(%address, "names are served"),
                Err(error) => tracing::warn!(error, "names are not served"),
            }
            *known = state;
            self.shared.listening_changed.notify_one();
        }
    }
}

impl Shared {
    fn read<T>(&self, look: impl FnOnce(&Zone) -> T) -> T {
        look(&self.zone.read().unwrap_or_else(PoisonError::into_inner))
    }

    fn write<T>(&self, change: impl FnOnce(&mut Zone) -> T) -> T {
        change(&mut self.zone.write().unwrap_or_else(PoisonError::into_inner))
    }
}

/// A name with the domain, whether it came with it or not.
fn within(domain: &DnsName, name: &DnsName) -> Result<DnsName, DnsError> {
    let outside = || DnsError::OutsideDomain {
        domain: domain.clone(),
        got: name.to_string(),
    };
    match name.is_within(domain) {
        true if name == domain => Err(outside()),
        true => Ok(name.clone()),
        false => name.below(domain).ok_or_else(outside),
    }
}

#[cfg(test)]
mod tests;
