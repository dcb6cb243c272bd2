//! weaveDNS: service discovery for containers across hosts.
//!
//! Each peer registers the names of its own containers, and the mesh replicates them to all peers.
//! Queries are answered from the local replica, and arrive in two ways:
//!
//! - Those that containers send to Docker's embedded DNS server are intercepted (`intercept/`).
//! - The host, and containers that were started with `weave dns-args`, query the server
//!   (`server/`). It forwards external names to the host's DNS servers.
//!
//! Start reading at [`Dns`], which holds the names, and then at `answer/`, which answers a query.

mod acl;
mod answer;
mod counters;
mod demand;
mod fallback;
#[cfg(any(test, feature = "test-utils"))]
pub mod fuzz;
#[cfg(test)]
mod golden;
mod hold;
mod host;
mod intercept;
mod local;
mod name;
mod outbound;
mod owners;
mod record;
mod sandbox;
mod server;
#[cfg(any(test, feature = "test-utils"))]
pub mod simulation;
mod status;
mod swarm;
mod table;
mod upstream;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use rand::seq::SliceRandom;
use thiserror::Error;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;
use tracing::{debug, info, warn};
use weave_common::lookup::{Ambiguous, short_id};
use weave_common::quota::Quota;
use weave_common::store::{Discard, Document, Saved, Store, StoreError};
use weave_common::task::run_blocking;
use weave_common::types::{DnsName, PeerId, SegmentId};
use weave_mesh::{Kind, MeshEvents, Records};
use weave_resolver::{DNS_PORT, Resolver};
use weave_sandbox::Outcomes;

pub use self::acl::Bridges;
pub use self::answer::Subnets;
use self::answer::Zone;
use self::counters::Counters;
use self::demand::{Demand, Holder};
pub use self::hold::Endpoints;
use self::hold::Holds;
use self::host::no_bridge_reason;
pub use self::intercept::Interceptor;
use self::local::{AddedName, Local};
pub use self::local::{LocalChanges, LocalContainer, Verdicts};
pub use self::name::registered_name;
pub use self::outbound::{ContainerPolicy, OutboundPolicy};
use self::owners::Storage;
pub use self::owners::record::claimed_names;
pub use self::owners::{
    Duty, Move, MoveError, NameTaken, NewContainer, Owner, Profile, Standby, Target,
};
pub use self::record::{Binding, can_read_records};
pub use self::sandbox::{OtherNames, Sandbox, SandboxNetwork, Sandboxes};
use self::server::Server;
pub use self::status::{AnswerTimeBucket, AnswerTimes, DnsCounters, DnsEntry, DnsStatus};
pub use self::swarm::{LocalTask, TaskEndpoint};
use self::table::{Entry, Table, tree_key};
use self::upstream::Upstreams;

/// Interval at which the host's addresses and DNS servers are polled for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Delay before retrying after the server fails to bind or stops.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The names that were added with `weave dns-add`.
const DOCUMENT: Document<Vec<AddedName>, Discard> =
    Document::new(NAMES_DOCUMENT).holding("the names of `weave dns-add`", "repeat `weave dns-add`");

/// The name of the document that `weave dns-add` and `weave dns-remove` change.
pub const NAMES_DOCUMENT: &str = "dns-names";

/// The last owner of the server's default address.
const HOLDER: Document<Holder, Discard> = Document::new("dns-server").holding(
    "its record of whether the weaveDNS server is wanted",
    "repeat `weave dns-args` if containers use it",
);

/// Maximum number of UDP queries held until their client is identified. Excess ones are dropped.
const MAX_WAITING: usize = 1024;

/// Maximum number of UDP queries being forwarded upstream. Excess ones get SERVFAIL.
const MAX_FORWARDED: usize = 1024;

/// How many of the held queries, and how many of the forwarded ones, can be from one client.
const MAX_QUERIES_PER_CLIENT: usize = 128;

/// Maximum number of hosts whose names are updated per write lock, since queries are blocked in the
/// meantime.
const BATCH_SIZE: usize = 4;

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
    let mut domains = Vec::new();
    if let Some(parent) = hostname.and_then(parent_domain)
        && parent.is_within(domain)
        && parent != *domain
    {
        domains.push(parent.to_string());
    }
    domains.push(domain.to_string());
    domains
}

/// Returns `hostname` without its first label, or `None` if no valid name remains.
fn parent_domain(hostname: &str) -> Option<DnsName> {
    let name: DnsName = hostname.parse().ok()?;
    let (_, parent) = name.as_str().split_once('.')?;
    parent.parse().ok()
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
    /// Whether to run the server, besides intercepting queries.
    pub has_server: bool,
    /// Whether the server runs only for the containers of `weave dns-args`.
    pub is_on_demand: bool,
    /// The server's address. Defaults to port 53 on Docker's bridge.
    pub listen: Option<SocketAddr>,
    /// Reads the host's resolver configuration.
    pub resolver: Resolver,
}

impl DnsConfig {
    /// Returns the address to listen on, which by default follows the address of Docker's bridge.
    fn listen_address(&self) -> Result<SocketAddr, ListenError> {
        if let Some(address) = self.listen {
            return Ok(address);
        }
        let bridge =
            host::bridge_address().map_err(|error| ListenError::Interfaces(error.to_string()))?;
        let bridge = bridge.ok_or(ListenError::NoBridge)?;
        Ok(SocketAddr::new(bridge, DNS_PORT))
    }

    /// Creates a test configuration with all host paths under `dir`.
    #[cfg(any(test, feature = "test-utils"))]
    #[allow(clippy::unwrap_used, reason = "a panic fails the test")]
    pub fn for_test(dir: &std::path::Path) -> Self {
        Self {
            id: PeerId::from_bytes([1; 16]),
            domain: "weave.local".parse().unwrap(),
            ttl: 1,
            has_server: true,
            is_on_demand: false,
            listen: None,
            resolver: Resolver::new(weave_common::paths::Paths::below(dir)),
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
    /// The names could not be persisted, and nothing was changed.
    #[error("failed to persist DNS names: {0}")]
    Store(#[from] StoreError),
    /// A name has changed its owner, but this host has not stored that.
    #[error("the change is in effect, but this host has not stored it yet: {0}")]
    Unsaved(StoreError),
    /// A name cannot be moved or freed.
    #[error(transparent)]
    Move(#[from] MoveError),
}

/// The reason why the server is not listening.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum ListenError {
    /// The settings do not ask for the server.
    #[error("WEAVE_DNS is not set to auto or true")]
    Disabled,
    /// The server runs on demand, and there is none.
    #[error("not requested; `weave dns-args` or `weave launch --dns` starts it")]
    Unused(SocketAddr),
    /// The server runs on demand, and has left its address to another program.
    #[error("{0}: Address already in use at the last attempt; `weave dns-args` tries again")]
    Yielded(SocketAddr),
    /// The server has not tried to bind its address yet.
    #[error("{}", DnsStatus::STARTING)]
    Starting,
    /// No address is configured, and Docker's bridge has none.
    #[error("{}", no_bridge_reason())]
    NoBridge,
    /// No address is configured, and the address of Docker's bridge could not be read.
    #[error("failed to list this host's addresses: {0}")]
    Interfaces(String),
    /// The sockets could not be set up.
    #[error("{address}: {cause}")]
    Bind {
        /// The address that the server tried to bind.
        address: SocketAddr,
        /// The message of the I/O error, which itself can be neither cloned nor compared.
        cause: String,
    },
    /// A socket has failed or the address has changed. The server is about to bind again.
    #[error("stopped listening on {0}")]
    Stopped(SocketAddr),
}

impl ListenError {
    /// Returns whether the server does not even try to listen, because it is not needed.
    fn is_idle(&self) -> bool {
        matches!(self, Self::Unused(_) | Self::Yielded(_))
    }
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

/// What to [look up](Dns::lookup).
#[derive(Debug, Clone, Copy)]
pub enum Lookup<'a> {
    /// A name, with or without the domain.
    Name(&'a DnsName),
    /// The containers of a service.
    Target(&'a Target),
}

/// A cloneable handle to weaveDNS.
#[derive(Debug, Clone)]
pub struct Dns {
    shared: Arc<Shared>,
}

/// Replaces the records of this host in the mesh.
type Publish = Box<dyn Fn(Kind, Records) + Send>;

/// The state that handles and sockets share.
struct Shared {
    zone: RwLock<Zone>,
    /// Held from a change until its publication, so that peers receive changes in order.
    publish: Mutex<Publish>,
    /// Serialises changes to the added names, including the disk write.
    store: Mutex<Store>,
    storage: Storage,
    upstreams: Upstreams,
    /// Limits the UDP queries that are held until their client is identified, by their interface.
    /// Their source addresses can be forged at will.
    waiting: Quota<u32>,
    /// Limits the UDP queries that wait for an upstream server.
    forwarded: Quota<IpAddr>,
    /// Docker's bridges. Held while the interfaces are read, so that no older state is applied.
    bridges: Mutex<Bridges>,
    counters: Counters,
    holds: Holds,
    /// See [`Dns::claimed_address`].
    claimed: watch::Sender<Option<IpAddr>>,
    listening: watch::Sender<Result<SocketAddr, ListenError>>,
    /// Whether the settings name the server's address.
    has_explicit_address: bool,
    /// `None` unless the server runs on demand.
    demand: Option<Mutex<(Demand, Saved<Holder>)>>,
    demand_changed: Notify,
    /// The sandboxes in which the [`Interceptor`] has tried to divert queries.
    outcomes: watch::Sender<Outcomes>,
    fallbacks: Mutex<Vec<IpAddr>>,
    /// Wakes the held queries whenever names, containers or interfaces change.
    changes: watch::Sender<()>,
}

impl std::fmt::Debug for Shared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shared").finish_non_exhaustive()
    }
}

impl Dns {
    /// Loads the added names from `store`. Call [`serve`](Self::serve) to start the server.
    pub fn start(
        config: &DnsConfig,
        store: Store,
        publish: impl Fn(Kind, Records) + Send + 'static,
    ) -> Self {
        let added = DOCUMENT.load(&store);

        let not_listening = if config.has_server {
            ListenError::Starting
        } else {
            ListenError::Disabled
        };
        let demand = config.is_on_demand.then(|| {
            let saved = Saved::load(&HOLDER, &store);
            Mutex::new((Demand::new(*saved.content()), saved))
        });
        let table = Table::new(config.id, &config.domain);
        let mut zone = Zone::new(config.domain.clone(), config.ttl, table, Instant::now());
        let (storage, memory) = Storage::open(&store, config.id);
        zone.restore(memory, Instant::now());

        let shared = Shared {
            zone: RwLock::new(zone),
            publish: Mutex::new(Box::new(publish)),
            storage,
            store: Mutex::new(store),
            upstreams: Upstreams::default(),
            waiting: Quota::new(MAX_WAITING, MAX_QUERIES_PER_CLIENT),
            forwarded: Quota::new(MAX_FORWARDED, MAX_QUERIES_PER_CLIENT),
            bridges: Mutex::default(),
            counters: Counters::default(),
            holds: Holds::default(),
            claimed: watch::Sender::default(),
            listening: watch::Sender::new(Err(not_listening)),
            demand,
            demand_changed: Notify::new(),
            has_explicit_address: config.has_server && config.listen.is_some(),
            outcomes: watch::Sender::default(),
            fallbacks: Mutex::default(),
            changes: watch::channel(()).0,
        };
        let dns = Self {
            shared: Arc::new(shared),
        };

        dns.change(|zone| zone.handle_added(added));
        dns
    }

    /// Lets reverse lookups wait for the containers that are starting. Only the first call has an
    /// effect.
    #[must_use]
    pub fn with_endpoints(self, endpoints: impl Endpoints + 'static) -> Self {
        let _ = self.shared.holds.endpoints.set(Arc::new(endpoints));
        self
    }

    /// Applies the mesh's events about names, claims and peers until it shuts down.
    pub async fn follow(self, mut mesh_events: MeshEvents) {
        let mut batch = Vec::new();
        while mesh_events.recv_many(&mut batch, BATCH_SIZE).await > 0 {
            self.change(|zone| {
                for event in batch.drain(..) {
                    zone.handle_mesh_event(event, Instant::now());
                }
            });
        }
    }

    /// Runs the server while it is needed, and rebinds it if it fails or its address changes. Never
    /// returns.
    pub async fn serve(self, config: DnsConfig) {
        loop {
            let address = config.listen_address();
            self.poll_host(&config.resolver, address.as_ref().ok().copied());

            let error = match address {
                Ok(address) => match self.check_demand(address) {
                    Ok(()) => self.serve_on(address, &config).await,
                    Err(reason) => reason,
                },
                Err(error) => error,
            };
            let delay = if error.is_idle() {
                POLL_INTERVAL
            } else {
                RETRY_DELAY
            };
            self.set_listening(Err(error));
            let _ = timeout(delay, self.shared.demand_changed.notified()).await;
        }
    }

    /// Subscribes to the address at which the server has port 53, or keeps trying to bind it.
    pub fn claimed_address(&self) -> watch::Receiver<Option<IpAddr>> {
        self.shared.claimed.subscribe()
    }

    /// Starts the server for a container that is about to be created, unless it is running.
    ///
    /// # Errors
    /// Returns why the server is not listening.
    pub async fn request_server(&self) -> Result<(), ListenError> {
        let mut listening = self.shared.listening.subscribe();
        if self
            .change_demand(|demand| demand.handle_request(Instant::now()))
            .is_none()
        {
            return self.listening().map(drop);
        }

        if self.listening().is_ok() {
            return Ok(());
        }

        // The outcome of an earlier attempt does not count.
        self.shared.listening.send_modify(|state| {
            if state.is_err() {
                *state = Err(ListenError::Starting);
            }
        });
        self.shared.demand_changed.notify_one();
        let is_pending = |state: &Result<_, _>| {
            matches!(state, Err(ListenError::Starting | ListenError::Unused(_)))
        };
        let outcome = listening.wait_for(|state| !is_pending(state)).await;
        outcome.expect("`self` has the sender").clone().map(drop)
    }

    /// Serves on `address` for as long as that works, is needed and is the right address. Returns the
    /// reason for stopping.
    async fn serve_on(&self, address: SocketAddr, config: &DnsConfig) -> ListenError {
        let server = match Server::start(address, &self.shared) {
            Ok(server) => server,
            Err(error) => {
                if error.kind() == io::ErrorKind::AddrInUse {
                    self.change_demand(Demand::handle_conflict);
                }
                let cause = error.to_string();
                return ListenError::Bind { address, cause };
            }
        };
        self.change_demand(Demand::handle_bound);
        // This differs from `address` if the kernel has chosen the port.
        let bound = server.address();
        self.set_listening(Ok(bound));

        let is_right = || match config.listen_address() {
            Err(ListenError::Interfaces(_)) => true,
            wanted => wanted == Ok(address),
        };
        while server.is_healthy() && is_right() {
            let _ = timeout(POLL_INTERVAL, self.shared.demand_changed.notified()).await;
            self.poll_host(&config.resolver, Some(address));
            if let Err(reason) = self.check_demand(address) {
                return reason;
            }
        }

        debug!(%bound, is_healthy = server.is_healthy(), "rebinding the DNS server");
        ListenError::Stopped(bound)
    }

    /// Updates the claim to `address`. Returns why the server is not to run there, if so.
    fn check_demand(&self, address: SocketAddr) -> Result<(), ListenError> {
        let has_clients = self.shared.read(|zone| {
            let is_known = zone.table.is_complete();
            let mut clients = zone.acl.clients(address.ip());
            is_known.then(|| clients.any(|client| client.has_dns_args))
        });
        let update =
            |demand: &mut Demand| (demand.update(has_clients, Instant::now()), demand.holder());

        let demand = self.change_demand(update);

        let insists = matches!(demand, None | Some((_, Holder::Server)));
        let claimed = (insists && address.port() == DNS_PORT).then_some(address.ip());
        if *self.shared.claimed.borrow() != claimed {
            self.shared.claimed.send_replace(claimed);
        }

        match demand {
            None | Some((true, _)) => Ok(()),
            Some((false, Holder::Other)) => Err(ListenError::Yielded(address)),
            Some((false, _)) => Err(ListenError::Unused(address)),
        }
    }

    /// Changes and stores the demand. Returns `None` if the server does not depend on it.
    fn change_demand<T>(&self, change: impl FnOnce(&mut Demand) -> T) -> Option<T> {
        let (demand, saved) = &mut *self.shared.demand.as_ref()?.lock();
        let result = change(demand);
        saved.update(demand.holder());
        Some(result)
    }

    /// Applies changes to the local containers. The first call must list all running containers.
    pub fn update_containers(&self, changes: LocalChanges) {
        if changes.is_empty() && self.shared.read(|zone| zone.table.is_complete()) {
            return;
        }

        let mut containers = changes.values().flatten();
        if containers.any(|container| !container.source_addresses.is_empty()) {
            // These containers' queries may come from a new bridge.
            self.refresh_interfaces();
        }
        let has_clients = changes
            .values()
            .flatten()
            .any(|container| container.has_dns_args);

        self.change(|zone| zone.handle_containers(changes));
        if has_clients {
            self.shared.demand_changed.notify_one();
        }
    }

    /// Replaces the local tasks of swarm services. `None` means that they are unknown.
    pub fn set_tasks(&self, tasks: Option<Vec<LocalTask>>) {
        let is_same = |zone: &Zone| zone.swarm.tasks() == tasks.as_deref();
        if !self.shared.read(is_same) {
            self.change(|zone| zone.handle_tasks(tasks));
        }
    }

    /// Replaces the interfaces that lead to containers. The server ignores queries from internal
    /// networks.
    pub fn set_bridges(&self, bridges: Bridges) {
        *self.shared.bridges.lock() = bridges;
        self.refresh_interfaces();
    }

    /// Replaces the subnets in which a reverse lookup waits for a missing name.
    pub fn set_subnets(&self, subnets: Subnets) {
        self.shared.write(|zone| zone.subnets = subnets);
    }

    /// Returns `name` with the domain appended, unless it is already in the domain.
    ///
    /// # Errors
    /// Fails if `name` is the domain itself, or if the result would be too long.
    pub fn qualify(&self, name: &DnsName) -> Result<DnsName, DnsError> {
        self.shared.read(|zone| qualify(&zone.domain, name))
    }

    /// Adds a name and persists it. If the name has an owner, it moves here.
    pub fn add(&self, request: NameRequest) -> Result<Vec<Move>, DnsError> {
        let target = |zone: &Zone| zone.local.target(&zone.domain, &request);
        let (id, name) = self.shared.read(target)?;
        self.change_added(|local, domain| local.with_name(domain, request))?;

        let (clock, now) = (SystemTime::now(), Instant::now());
        self.saved(self.change(|zone| zone.move_here(&id, &name, clock, now)))
    }

    /// Removes names added with [`add`](Self::add), and returns those that this has freed. An omitted
    /// name or address list matches all.
    pub fn remove(&self, request: NameRequest) -> Result<Vec<Move>, DnsError> {
        let id = self.shared.read(|zone| zone.local.id_in(&request))?;
        let name = request.name.as_ref().map(|name| self.qualify(name));
        let name = name.transpose()?;
        self.change_added(|local, domain| local.without_name(domain, request))?;

        self.saved(self.change(|zone| {
            let container = zone.local.container(&id).map(|one| one.name.clone());
            zone.free_removed(
                &container.unwrap_or_default(),
                name.as_ref(),
                Instant::now(),
            )
        }))
    }

    /// Returns the full or short IDs of the containers that keep added or claimed names, each with
    /// whether it is running.
    pub fn kept_containers(&self) -> BTreeMap<String, bool> {
        self.shared.read(|zone| {
            let running = BTreeSet::from_iter(zone.local.ids().map(|id| short_id(&id).to_owned()));
            let holders = zone.owners.holders().into_iter();
            let mut kept =
                BTreeMap::from_iter(holders.map(|id| (id.clone(), running.contains(&id))));
            let absent = zone.local.absent_containers().into_iter();
            kept.extend(absent.map(|id| (id, false)));
            kept
        })
    }

    /// Removes the added names of a deleted container. Those that it has claimed expire a day later.
    pub fn forget_container(&self, id: &str) -> Result<(), DnsError> {
        self.change(|zone| zone.handle_removed(id, Instant::now()));
        if !self
            .shared
            .read(|zone| zone.local.absent_containers().contains(id))
        {
            return Ok(());
        }
        self.change_added(|local, _| Ok(local.without_container(id)))
    }

    /// Sets the TTL of future answers, in seconds.
    pub fn set_ttl(&self, ttl: u32) {
        self.shared.write(|zone| zone.ttl = ttl);
    }

    /// Returns the addresses of a name or a service that `is_wanted` accepts, given their segment. They
    /// are shuffled, with local ones first.
    pub fn lookup(
        &self,
        subject: Lookup<'_>,
        is_wanted: impl Fn(Option<&str>, IpAddr) -> bool,
    ) -> Vec<IpAddr> {
        let mut addresses = BTreeMap::new();
        self.shared.read(|zone| {
            let is_relevant = |entry: &Entry<'_>| is_wanted(entry.segment, entry.address);
            let entries = match subject {
                Lookup::Name(name) => match qualify(&zone.domain, name) {
                    Ok(name) => zone.table.select(&tree_key(name.as_str()), is_relevant),
                    Err(_) => Vec::new(),
                },
                Lookup::Target(target) => match zone.identify(target) {
                    Ok(target) => zone.table.serving(&target, is_relevant),
                    Err(_) => Vec::new(),
                },
            };
            for entry in entries {
                *addresses.entry(entry.address).or_insert(false) |= zone.table.is_local(&entry);
            }
        });

        let mut addresses = Vec::from_iter(addresses);
        addresses.shuffle(&mut rand::rng());
        addresses.sort_by_key(|(_, is_local)| !is_local);
        addresses.into_iter().map(|(address, _)| address).collect()
    }

    /// Returns the names, without the domain, for which a local container has recently got several
    /// containers on a segment.
    pub fn shared_lookups(&self) -> Vec<(String, SegmentId)> {
        self.shared.read(|zone| {
            let prefix = format!("{}.", tree_key(zone.domain.as_str()));
            let recent = zone.table.shared_lookups.recent(Instant::now()).into_iter();
            let short =
                |(key, segment): (String, _)| Some((tree_key(key.strip_prefix(&prefix)?), segment));
            recent.filter_map(short).collect()
        })
    }

    /// Returns the listen address, or the reason why the server is not listening.
    pub fn listening(&self) -> Result<SocketAddr, ListenError> {
        self.shared.listening.borrow().clone()
    }

    /// Returns all entries that the owners of their names admit, sorted by their labels from right to
    /// left.
    pub fn entries(&self) -> Vec<DnsEntry> {
        let snapshot = self.shared.read(|zone| zone.table.snapshot());

        let mut entries = Vec::new();
        for entry in snapshot.entries() {
            if self.shared.read(|zone| zone.table.admits(&entry)) {
                entries.extend(DnsEntry::new(&entry));
            }
        }
        entries
            .sort_by_cached_key(|entry| (tree_key(entry.name.as_str()), entry.address, entry.peer));
        entries
    }

    /// Returns the status of weaveDNS. `entries` is left empty, and `tombstones` is left at zero
    /// because only the mesh knows it.
    pub fn status(&self) -> DnsStatus {
        let shared = &self.shared;
        let listening = self.listening();
        let has_clients = match &listening {
            Ok(address)
            | Err(ListenError::Bind { address, .. } | ListenError::Stopped(address)) => {
                self.has_clients_at(address.ip())
            }
            Err(_) => false,
        };
        let outcomes = shared.outcomes.borrow().clone();
        let (domain, ttl, (known, unreachable)) =
            shared.read(|zone| (zone.domain.clone(), zone.ttl, zone.table.count()));

        DnsStatus {
            domain,
            ttl,
            listening: listening.map_err(|error| error.to_string()),
            server_required: shared.has_explicit_address || has_clients,
            intercepted: outcomes.values().filter(|outcome| outcome.is_ok()).count(),
            upstreams: shared.upstreams.get(),
            fallbacks: shared.fallbacks.lock().clone(),
            counters: DnsCounters {
                upstream_failures: shared.upstreams.failures(),
                ..shared.counters.read()
            },
            tombstones: 0,
            known,
            local: shared.read(|zone| zone.table.local_count()),
            unreachable,
            standbys: shared.read(Zone::standbys),
            entries: Vec::new(),
        }
    }

    /// Returns whether a container on our networks has `address` among its DNS servers.
    pub fn has_clients_at(&self, address: IpAddr) -> bool {
        self.shared
            .read(|zone| zone.acl.clients(address).next().is_some())
    }

    /// Changes the added names, persisting them before they are published.
    fn change_added(
        &self,
        plan: impl FnOnce(&Local, &DnsName) -> Result<Vec<AddedName>, DnsError>,
    ) -> Result<(), DnsError> {
        run_blocking(|| {
            let store = self.shared.store.lock();
            let added = self.shared.read(|zone| plan(&zone.local, &zone.domain))?;
            DOCUMENT.save(&store, &added)?;
            self.change(|zone| zone.handle_added(added));
            Ok(())
        })
    }

    /// Applies a change, passes its consequences on, and wakes the held queries.
    fn change<T>(&self, change: impl FnOnce(&mut Zone) -> T) -> T {
        let Shared { storage, .. } = &*self.shared;
        let publish = self.shared.publish.lock();
        let (result, outputs) = self.shared.write(|zone| {
            let result = change(zone);
            (result, zone.settle(Instant::now()))
        });

        // A host that has the names without the claims could take a standby for a replica.
        if let Some(claims) = outputs.claims {
            publish(Kind::CLAIM, claims);
        }
        if let Some(names) = outputs.names {
            publish(Kind::NAME, names);
            let verdicts = self.shared.read(|zone| zone.local.verdicts());
            if *storage.verdicts.borrow() != verdicts {
                storage.verdicts.send_replace(verdicts);
            }
        }
        if outputs.must_save {
            storage.unsaved.notify_one();
        }

        storage.rescheduled.notify_one();
        self.shared.changes.send_replace(());
        result
    }

    /// Rereads the host's interfaces and DNS servers. `own` is this server's listen address.
    fn poll_host(&self, resolver: &Resolver, own: Option<SocketAddr>) {
        self.refresh_interfaces();

        let resolv_conf = resolver.resolv_conf();
        let upstreams = upstream::servers(&resolv_conf, own);
        self.shared.upstreams.set(upstreams);

        // Containers cannot reach a stub resolver on loopback, so they fall back to the servers
        // behind it. Those files are read only if `resolv.conf` has no usable server.
        let stub_files = fallback::STUB_UPSTREAMS
            .iter()
            .map(|path| resolver.read(path));
        let files = std::iter::once(resolv_conf).chain(stub_files);
        let fallbacks = fallback::servers(files, own.map(|own| own.ip()));
        *self.shared.fallbacks.lock() = fallbacks;
    }

    fn refresh_interfaces(&self) {
        let bridges = self.shared.bridges.lock();
        let interfaces = match host::interfaces() {
            Ok(interfaces) => interfaces,
            Err(error) => {
                debug!(%error, "failed to list the interfaces; keeping the last ones");
                return;
            }
        };

        let set = |zone: &mut Zone| zone.acl.set_interfaces(interfaces, &bridges);
        if self.shared.write(set) {
            self.shared.changes.send_replace(());
        }
    }

    fn set_listening(&self, state: Result<SocketAddr, ListenError>) {
        if *self.shared.listening.borrow() == state {
            return;
        }

        match &state {
            Ok(address) => info!(%address, "DNS server listening"),
            Err(reason) if reason.is_idle() => info!(%reason, "DNS server not listening"),
            Err(error) => warn!(error = error.to_string(), "DNS server not listening"),
        }
        self.shared
            .listening
            .send_modify(|current| *current = state);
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
fn qualify(domain: &DnsName, name: &DnsName) -> Result<DnsName, DnsError> {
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
