//! weaveDNS: service discovery for containers across hosts.
//!
//! Each peer registers the names of its own containers, and the mesh replicates them to all peers.
//! The server answers queries from containers and the host out of its local replica, and forwards
//! all other names to the host's DNS servers.

mod acl;
mod answer;
mod counters;
mod fallback;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
#[cfg(test)]
mod golden;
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
use parking_lot::Mutex;
use rand::seq::SliceRandom;
use thiserror::Error;
use tokio::sync::{Notify, Semaphore, watch};

use self::acl::Client;
use self::answer::Zone;
use self::counters::Counters;
pub use self::host::no_bridge_reason;
use self::local::{AddedName, Local};
pub use self::local::{LocalChanges, LocalContainer};
pub use self::record::Binding;
use self::server::Server;
pub use self::status::{AnswerTimes, DnsCounters, DnsEntry, DnsStatus};
use self::table::{Table, tree_key};
use self::upstream::Upstreams;
use crate::common::lookup::Ambiguous;
use crate::common::store::{Store, StoreError};
use crate::common::task::run_blocking;
use crate::common::types::{DnsName, PeerId};
use crate::mesh::{Key, MeshEvents};
use crate::resolver::{DNS_PORT, Resolver};

/// Interval at which the host's addresses and DNS servers are polled for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Delay before retrying after the server fails to bind or stops.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Name of the stored document that holds the added names.
const DOCUMENT: &str = "names";

/// Maximum number of UDP queries held until their client is identified. Excess ones are dropped.
const MAX_WAITING: usize = 1024;

/// Maximum number of UDP queries being forwarded upstream. Excess ones get SERVFAIL.
const MAX_FORWARDED: usize = 1024;

/// Maximum number of updates applied per write lock, since queries are blocked in the meantime.
const BATCH_SIZE: usize = 512;

/// The resolver option that makes short names use the search domains first (resolv.conf(5)).
///
/// With Docker's default of `ndots:0`, a short name is first queried as is, and Docker's embedded
/// DNS answers with only the containers on the same host.
pub const SEARCH_FIRST: &str = "ndots:1";

/// Returns the search domains for a container.
///
/// If `hostname` is in a subdomain of `domain`, that subdomain comes first, so that short names
/// resolve to the container's siblings.
pub fn search_domains(hostname: Option<&str>, domain: &DnsName) -> Vec<String> {
    let parent = hostname
        .and_then(|name| name.parse::<DnsName>().ok())
        .and_then(|name| name.as_str().split_once('.')?.1.parse::<DnsName>().ok())
        .filter(|parent| parent.is_within(domain) && parent != domain)
        .map(|parent| parent.to_string());
    parent.into_iter().chain([domain.to_string()]).collect()
}

/// Settings for weaveDNS.
#[derive(Debug, Clone)]
pub struct DnsConfig {
    /// This peer's ID.
    pub id: PeerId,
    /// The domain that weaveDNS is authoritative for.
    pub domain: DnsName,
    /// The TTL of answers in seconds.
    pub ttl: u32,
    /// The listen address. Defaults to port 53 on Docker's bridge.
    pub listen: Option<SocketAddr>,
    /// Reads the host's resolver configuration.
    pub resolver: Resolver,
}

#[cfg(test)]
impl DnsConfig {
    /// Creates a test configuration with all host paths under `dir`.
    pub(crate) fn for_test(dir: &std::path::Path) -> Self {
        Self {
            id: PeerId::from_bytes([1; 16]),
            domain: "weave.local".parse().unwrap(),
            ttl: 1,
            listen: None,
            resolver: Resolver::new(crate::config::Paths::below(dir)),
        }
    }
}

/// An error from adding or removing a name.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum DnsError {
    /// The name is not a valid name within the domain.
    #[error("expected a name in the domain {domain}, got {got}")]
    OutsideDomain {
        /// The domain of weaveDNS.
        domain: DnsName,
        /// The name that was given.
        got: String,
    },
    /// The name does not fit in a record key.
    #[error("name {0} is too long: the maximum is {max} bytes", max = local::MAX_ADDED_NAME_LEN)]
    NameTooLong(DnsName),
    /// No running local container matches.
    #[error("no container {0} is running on this host")]
    UnknownContainer(String),
    /// Several running containers match.
    #[error(transparent)]
    Ambiguous(#[from] Ambiguous),
    /// The container has no address on our networks.
    #[error("container {0} is not attached to a Weave network: specify its addresses")]
    NoAddress(String),
    /// The request has neither a container nor both a name and addresses.
    #[error("specify either a container, or both a name and its addresses")]
    Incomplete,
    /// No added name matches the removal request.
    #[error("no such name was added with `weave dns-add`: see `weave status dns`")]
    NothingToRemove,
    /// The names could not be persisted, and nothing was changed.
    #[error("failed to persist DNS names: {0}")]
    Store(#[from] StoreError),
}

/// A request to add or remove a name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NameRequest {
    /// The name, with or without the domain. Defaults to the container's name.
    pub name: Option<DnsName>,
    /// The container, by name or identifier.
    pub container: Option<String>,
    /// The addresses. Defaults to the container's addresses.
    pub addresses: BTreeSet<IpAddr>,
}

/// A cloneable handle to weaveDNS.
#[derive(Debug, Clone)]
pub struct Dns {
    shared: Arc<Shared>,
}

/// Publishes a record in the mesh.
type Publish = Box<dyn Fn(Key, Option<Bytes>) + Send>;

/// The state that handles and sockets share.
struct Shared {
    zone: RwLock<Zone>,
    /// Held from a change until its publication, so that peers receive changes in order.
    publish: Mutex<Publish>,
    /// Serialises changes to the added names, including the disk write.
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
    /// Loads the added names from `store`. Call [`serve`](Self::serve) to start answering queries.
    pub fn start(
        config: &DnsConfig,
        store: Store,
        publish: impl Fn(Key, Option<Bytes>) + Send + 'static,
    ) -> Self {
        let added = store.load(DOCUMENT).unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to read added DNS names; starting without them");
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

    /// Applies mesh events until the mesh shuts down.
    pub async fn follow(self, mut mesh_events: MeshEvents) {
        let mut batch = Vec::new();
        while mesh_events.recv_many(&mut batch, BATCH_SIZE).await > 0 {
            self.shared.write(|zone| {
                for event in batch.drain(..) {
                    zone.table.handle_mesh_event(event);
                }
            });
            self.shared.changes.send_replace(());
        }
    }

    /// Runs the server, and rebinds it if it fails or its address changes. Never returns.
    pub async fn serve(self, config: DnsConfig) {
        let find = || match config.listen {
            Some(address) => Ok(address),
            None => host::bridge_address().map(|address| SocketAddr::new(address, DNS_PORT)),
        };
        loop {
            let address = find();
            let own = address.clone().ok();
            self.poll_host(&config.resolver, own);
            let server = address.and_then(|address| {
                let server = Server::start(address, &self.shared);
                server.map_err(|error| format!("{address}: {error}"))
            });
            match server {
                Ok(server) => {
                    let address = server.address();
                    self.set_listening(Ok(address));
                    while server.is_healthy() && find().ok() == own {
                        tokio::time::sleep(POLL_INTERVAL).await;
                        self.poll_host(&config.resolver, own);
                    }
                    self.set_listening(Err(format!("stopped listening on {address}")));
                }
                Err(error) => self.set_listening(Err(error)),
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Applies changes to the local containers. The first call must list all running containers.
    pub fn containers(&self, changes: LocalChanges) {
        let mut containers = changes.values().flatten();
        if containers.any(|container| !container.source_addresses.is_empty()) {
            // Their queries may come from a new bridge.
            self.refresh_interfaces();
        }
        let mut changes = changes.into_iter();
        while changes.len() > 0 {
            self.change(|zone| {
                for (id, container) in changes.by_ref().take(BATCH_SIZE) {
                    zone.handle_container(id, container);
                }
            });
        }
        self.change(|zone| zone.table.handle_complete());
    }

    /// Returns `name` with the domain appended, unless it is already in the domain.
    ///
    /// # Errors
    /// Fails if `name` is the domain itself, or if the result would be too long.
    pub fn within(&self, name: &DnsName) -> Result<DnsName, DnsError> {
        self.shared.read(|zone| within(&zone.domain, name))
    }

    /// Adds a name and persists it.
    pub fn add(&self, request: NameRequest) -> Result<(), DnsError> {
        self.change_added(|local, domain| local.with(domain, request))
    }

    /// Removes names added with [`add`](Self::add). An omitted name or address list matches all.
    pub fn remove(&self, request: NameRequest) -> Result<(), DnsError> {
        self.change_added(|local, domain| local.without(domain, request))
    }

    /// Returns the IDs of containers that have added names but are not running.
    pub fn absent(&self) -> BTreeSet<String> {
        self.shared.read(|zone| zone.local.absent())
    }

    /// Removes the added names of a deleted container.
    pub fn forget_container(&self, id: &str) -> Result<(), DnsError> {
        self.change_added(|local, _| Ok(local.without_container(id)))
    }

    /// Resolves a name as the host would. Addresses are shuffled, with local ones first.
    pub fn lookup(&self, name: &DnsName) -> Vec<IpAddr> {
        let mut addresses = Vec::new();
        self.shared.read(|zone| {
            if let Ok(name) = within(&zone.domain, name) {
                zone.table
                    .find(&tree_key(&name), Client::Host, &mut addresses);
            }
        });
        addresses.shuffle(&mut rand::rng());
        addresses.sort_by_key(|(_, local)| !local);
        addresses.into_iter().map(|(address, _)| address).collect()
    }

    /// Returns the listen address, or the reason why the server is not listening.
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
            zone.acl
                .containers
                .iter()
                .filter(|(_, containers)| containers.iter().any(|c| !c.segments.is_empty()))
                .map(|(address, _)| *address)
                .collect()
        })
    }

    /// Returns all entries, sorted by their labels from right to left.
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

    /// Returns the status of weaveDNS. `entries` is left empty, and `tombstones` is left at zero
    /// because only the mesh knows it.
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

    /// Changes the added names, persisting them before they are published.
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

    /// Applies a local change, publishes the resulting records and wakes held queries.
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

    /// Rereads the host's interfaces and DNS servers. `own` is this server's listen address.
    fn poll_host(&self, resolver: &Resolver, own: Option<SocketAddr>) {
        self.refresh_interfaces();
        let resolv_conf = resolver.resolv_conf();
        let servers = upstream::servers(&resolv_conf, own);
        self.shared.upstreams.set(servers);
        let stub_upstreams = fallback::STUB_UPSTREAMS
            .iter()
            .map(|file| resolver.read(file));
        let files = std::iter::once(resolv_conf).chain(stub_upstreams);
        *self.shared.fallbacks.lock() = fallback::servers(files, own.map(|own| own.ip()));
    }

    fn refresh_interfaces(&self) {
        let interfaces = host::interfaces();
        self.shared.write(|zone| {
            zone.acl.own = interfaces.own;
            zone.acl.bridges = interfaces.bridges;
        });
    }

    fn set_listening(&self, state: Result<SocketAddr, String>) {
        let mut known = self.shared.listening.lock();
        if *known != state {
            match &state {
                Ok(address) => tracing::info!(%address, "DNS server listening"),
                Err(error) => tracing::warn!(error, "DNS server not listening"),
            }
            *known = state;
            self.shared.listening_changed.notify_one();
        }
    }
}

impl Shared {
    fn read<T>(&self, query: impl FnOnce(&Zone) -> T) -> T {
        query(&self.zone.read().unwrap_or_else(PoisonError::into_inner))
    }

    fn write<T>(&self, change: impl FnOnce(&mut Zone) -> T) -> T {
        change(&mut self.zone.write().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Returns `name` with `domain` appended, unless it is already in the domain.
fn within(domain: &DnsName, name: &DnsName) -> Result<DnsName, DnsError> {
    let outside = || DnsError::OutsideDomain {
        domain: domain.clone(),
        got: name.to_string(),
    };
    if !name.is_within(domain) {
        name.below(domain).ok_or_else(outside)
    } else if name == domain {
        Err(outside())
    } else {
        Ok(name.clone())
    }
}

#[cfg(test)]
mod tests;
