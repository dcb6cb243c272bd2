//! The allocator's request handlers for pools, addresses and operator commands.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use rand::RngExt;

use super::allocator::Allocator;
use super::holder::Holder;
use super::pools::{DEFAULT_NETWORK, NAME_OPTION, SubnetPool, subnet_v6};
use super::range::{Range, address, number};
use super::state::{AddressKey, Entry};
use super::{
    AddressRequest, AddressSpace, Granted, InUse, Init, IpamError, Pool, PoolRequest, Response,
};
use crate::common::types::PeerId;
use crate::ipam::allocator::pending::{Claim, RequestKind, Source, allocated};

/// Window for detecting a pool that overlaps a network on the host.
///
/// Docker then requests the pool again at once, without releasing it or creating the network, and
/// would keep doing so indefinitely.
const COLLISION_WINDOW: Duration = Duration::from_secs(2);

/// How long a network counts as being created after the request for its pool or one of its reserved
/// addresses. Needed when another network driver creates it. Allows for the disk write between two
/// requests, which may take a second.
const CREATION_WINDOW: Duration = Duration::from_secs(5);

impl Allocator {
    /// Allocates a pool.
    pub fn request_pool(&mut self, request: &PoolRequest) -> Result<Pool, IpamError> {
        let subnet = match request.subnet {
            Some(subnet) => self.given_subnet(subnet)?,
            None if request.range.is_some() => {
                return Err(IpamError::Invalid(
                    "--ip-range requires --subnet".to_owned(),
                ));
            }
            None => self.chosen_subnet(request)?,
        };
        let pool = Pool::new(request.space, subnet, request.range)?;
        self.gc.pool_requested(subnet);
        match request.space {
            AddressSpace::Local => {
                self.creating.insert(subnet, (pool, self.now));
            }
            AddressSpace::Global => {
                self.record_swarm_pool(subnet);
                self.group_swarm_pool(pool, request.continues);
            }
        }
        Ok(pool)
    }

    /// Adds `pool` to the network of the previously requested pool if `continues` is set, and to a
    /// new network otherwise.
    fn group_swarm_pool(&mut self, pool: Pool, continues: bool) {
        if continues {
            self.forget_network(self.requested_pools.clone());
        } else {
            self.requested_pools.clear();
        }
        self.requested_pools.insert(pool);
        self.record_network(self.requested_pools.clone());
    }

    /// Records that `pools` belong to one network.
    pub(super) fn record_network(&mut self, pools: BTreeSet<Pool>) {
        if pools.len() > 1 && !self.state.networks.contains(&pools) {
            self.persist(Entry::Network(pools, true));
        }
    }

    /// Forgets the network that has exactly these pools.
    pub(super) fn forget_network(&mut self, pools: BTreeSet<Pool>) {
        if self.state.networks.contains(&pools) {
            self.persist(Entry::Network(pools, false));
        }
    }

    fn record_swarm_pool(&mut self, subnet: IpNet) {
        if !self.state.swarm_pools.contains(&subnet) {
            self.persist(Entry::SwarmPool(subnet, true));
        }
    }

    fn given_subnet(&self, subnet: IpNet) -> Result<IpNet, IpamError> {
        let (subnet, range) = (subnet.trunc(), self.state.range);
        if subnet != range && subnet.contains(&range) {
            return Err(IpamError::Invalid(format!(
                "subnet {subnet} contains {range}, the range reserved for networks without \
                 --subnet: choose a smaller subnet, or change IPALLOC_RANGE"
            )));
        }
        Ok(subnet)
    }

    fn chosen_subnet(&mut self, request: &PoolRequest) -> Result<IpNet, IpamError> {
        let name = request.options.get(NAME_OPTION).filter(|n| !n.is_empty());
        let Some(name) = name else {
            return self.fresh_subnet(request.v6, request.size);
        };
        if let Some(size) = request.size {
            return Err(IpamError::Invalid(format!(
                "cannot choose a /{size} subnet for network {name}: a named network has the same \
                 subnet on all hosts; omit --subnet"
            )));
        }
        let subnet = self.named_subnet(name, request.v6);
        let named = (name.clone(), subnet);
        let is_recorded = !request.v6 && name != DEFAULT_NETWORK;
        let is_new = is_recorded && !self.state.subnets.contains(&named);
        let previous = self.creating.get(&subnet).filter(|_| !is_new);
        let is_repeated = previous.is_some_and(|(_, at)| self.now < *at + COLLISION_WINDOW);
        let is_taken_by_unnamed = self.state.subnets.contains(&(String::new(), subnet));
        if request.space == AddressSpace::Local && (is_repeated || is_taken_by_unnamed) {
            return Err(IpamError::Invalid(format!(
                "subnet {subnet} of network {name} overlaps another network on this host: \
                 specify a different one with --subnet"
            )));
        }
        if is_new {
            self.persist(Entry::Subnet(named, true));
        }
        Ok(subnet)
    }

    fn named_subnet(&self, name: &String, v6: bool) -> IpNet {
        if v6 {
            return subnet_v6(name);
        }
        if name == DEFAULT_NETWORK {
            return self.config.default_subnet.trunc();
        }
        let range = self.state.range;
        let mut subnets = self.subnets();
        let known = subnets.find(|(other, subnet)| other == name && range.contains(subnet));
        if let Some((_, known)) = known {
            return *known;
        }
        let taken = self.subnets_taken();
        let subnet_pool = SubnetPool::of(range);
        let start = subnet_pool.start(name);
        (0..subnet_pool.count())
            .map(|step| subnet_pool.get(start.wrapping_add(step)))
            .find(|subnet| !taken.contains(subnet))
            .unwrap_or_else(|| subnet_pool.get(start))
    }

    /// Iterates over the subnets of networks on all hosts, starting with this host's.
    fn subnets(&self) -> impl Iterator<Item = &(String, IpNet)> {
        let others = self
            .members()
            .flat_map(|(_, peer_state)| &peer_state.subnets);
        self.state.subnets.iter().chain(others)
    }

    /// Returns the subnets that are already assigned to a network.
    fn subnets_taken(&self) -> BTreeSet<IpNet> {
        let taken = self.subnets().map(|(_, subnet)| *subnet);
        taken.chain([self.config.default_subnet]).collect()
    }

    fn fresh_subnet(&mut self, v6: bool, size: Option<u8>) -> Result<IpNet, IpamError> {
        let range = self.state.range;
        let wrong_size = |size, expected| {
            let text = format!("expected a subnet of {expected}, got /{size} in --subnet");
            IpamError::Invalid(text)
        };
        if v6 {
            let name: u128 = self.rng.random();
            let subnet = subnet_v6(&format!("fresh {name:x}"));
            let Some(size) = size else {
                return Ok(subnet);
            };
            let sized = IpNet::new(subnet.network(), size).ok();
            // A site prefix has 48 bits (RFC 4193, section 3.1).
            let sized = sized.filter(|_| (48..=126).contains(&size));
            let expected = || wrong_size(size, "/48 to /126".to_owned());
            return sized.map(|subnet| subnet.trunc()).ok_or_else(expected);
        }
        let taken = self.subnets_taken();
        let is_free = |subnet: &IpNet| {
            let overlaps = taken
                .iter()
                .filter(|taken| **taken != range)
                .any(|taken| taken.contains(subnet) || subnet.contains(taken));
            !overlaps && !taken.contains(subnet)
        };
        let usual = SubnetPool::of(range);
        let subnet_pool = match size {
            Some(size) => usual
                .sized(size)
                .ok_or_else(|| wrong_size(size, format!("a size within {range}")))?,
            None => usual,
        };
        // A random start makes it unlikely that two hosts choose the same subnet.
        let start = self.rng.random_range(0..subnet_pool.count());
        let mut subnets = (0..subnet_pool.count()).map(|step| subnet_pool.get(start + step));
        let Some(subnet) = subnets.find(is_free) else {
            return Err(IpamError::Exhausted {
                pool: self.state.range.to_string(),
                reason: format!(
                    "all {} subnets are assigned to networks",
                    subnet_pool.count()
                ),
            });
        };
        self.persist(Entry::Subnet((String::new(), subnet), true));
        Ok(subnet)
    }

    /// Releases a pool.
    pub fn release_pool(&mut self, pool: Pool) {
        let subnet = pool.subnet;
        self.gc.pool_released(subnet);
        // Docker releases all pools of a network together.
        let networks = self.state.networks.iter().filter(|n| n.contains(&pool));
        for pools in networks.cloned().collect::<Vec<_>>() {
            self.forget_network(pools);
        }
        self.creating.remove(&subnet);
        if pool.space == AddressSpace::Global && self.state.swarm_pools.contains(&subnet) {
            self.persist(Entry::SwarmPool(subnet, false));
        }
        if pool.space == AddressSpace::Local && self.state.swarm_pools.contains(&subnet) {
            // The last task on this host has ended, but the swarm network still exists.
            return;
        }
        let subnets = self.state.subnets.iter();
        let gone = subnets.filter(|(_, other)| *other == subnet);
        for gone in gone.cloned().collect::<Vec<_>>() {
            self.persist(Entry::Subnet(gone, false));
        }
    }

    /// Records that Docker has created a network with these subnets. Later address requests are for
    /// containers.
    pub fn network_created(&mut self, subnets: &[IpNet]) {
        let pools = subnets
            .iter()
            .filter_map(|subnet| self.creating.remove(&subnet.trunc()))
            .map(|(pool, _)| pool)
            .collect();
        self.record_network(pools);
    }

    /// Allocates an address.
    pub fn request_address(&mut self, id: u64, request: &AddressRequest) {
        let (pool, subnet) = (request.pool, request.pool.subnet);
        let holder = Holder::Docker(pool.space);
        if pool.space == AddressSpace::Global {
            // A manager only repeats its pool requests when it starts, so this pool may be unknown
            // here.
            self.record_swarm_pool(subnet);
        }
        // Swarm managers reserve the auxiliary addresses of their networks themselves.
        let is_swarm_address = self.is_swarm_address(subnet.network());
        let creating = self
            .creating
            .get_mut(&subnet)
            .filter(|(_, at)| self.now < *at + CREATION_WINDOW && !is_swarm_address);
        let auxiliary =
            pool.space == AddressSpace::Local && request.address.is_some() && creating.is_some();
        if let Some((_, at)) = creating.filter(|_| request.gateway || auxiliary) {
            *at = self.now;
        }
        if let Some(address) = request.address {
            let key = self.address_key(pool, address);
            self.gc.address_requested(key, &holder);
            self.gc.address_requested(key, &Holder::Gateway(pool.space));
        }
        match request.address {
            _ if request.gateway || auxiliary => {
                let response = self.request_gateway(pool, request.address);
                self.reply(id, response);
            }
            Some(address) => match self.state.networks.pool_of(&pool, address) {
                Some(other) => self.submit(
                    id,
                    RequestKind::Exact(Claim {
                        key: self.state.address_key(&other.subnet, address),
                        holder,
                        prefix: other.subnet.prefix_len(),
                        running: pool.space == AddressSpace::Global,
                    }),
                ),
                None => {
                    let error = format!("address {address} is not in subnet {subnet}");
                    self.reply(id, Err(IpamError::Invalid(error)));
                }
            },
            None => {
                let sources = self
                    .state
                    .networks
                    .pools_for_any(&pool)
                    .into_iter()
                    .map(|pool| self.source(&pool.subnet, pool.hosts()))
                    .collect();
                self.submit(id, RequestKind::Any { sources, holder });
            }
        }
    }

    fn source(&self, subnet: &IpNet, hosts: Range) -> Source {
        Source {
            ring_subnet: self.state.ring_subnet(subnet),
            hosts,
            prefix: subnet.prefix_len(),
        }
    }

    /// Reserves a gateway or auxiliary address. These are shared by all hosts and never allocated
    /// to a container.
    fn request_gateway(&mut self, pool: Pool, address: Option<IpAddr>) -> Response {
        let subnet = pool.subnet;
        let is_placeholder = address.is_none_or(|a| a.is_unspecified() || a == subnet.network());
        let address = address.unwrap_or(subnet.network());
        if !is_placeholder {
            if !subnet.contains(&address) {
                return Err(IpamError::Invalid(format!(
                    "address {address} is not in subnet {subnet}"
                )));
            }
            let key = self.state.address_key(&subnet, address);
            let mut holders = self.state.holders(&key).iter();
            if let Some(holder) = holders.find(|holder| !holder.is_gateway()) {
                let holder = format!("{holder} on this host");
                return Err(IpamError::InUse { address, holder });
            }
            self.hold(key, &Holder::Gateway(pool.space));
        }
        // Several callers share the address, so one cancelled request must not roll it back.
        allocated(address, subnet.prefix_len(), None)
    }

    /// Releases an address.
    pub fn release_address(&mut self, pool: Pool, address: IpAddr) {
        let key = self.address_key(pool, address);
        self.gc.address_released(key);
        self.free_address(pool.space, key);
    }

    /// Rolls back an allocation whose response was not delivered.
    pub fn roll_back(&mut self, granted: Granted) {
        if let Some(undo) = granted.undo {
            self.persist(undo);
            self.dirty |= !self.pending.is_empty();
        }
    }

    /// Returns the key of an address that was allocated through `pool`.
    pub(super) fn address_key(&self, pool: Pool, address: IpAddr) -> AddressKey {
        let known = self.state.networks.pool_of(&pool, address);
        let mut others = self.state.swarm_pools.iter();
        // Until Docker reveals which pools belong together, search all swarm pools.
        let other = || others.find(|pool| pool.contains(&address)).copied();
        let subnet = known.map(|known| known.subnet).or_else(other);
        self.state
            .address_key(&subnet.unwrap_or(pool.subnet), address)
    }

    fn free_address(&mut self, space: AddressSpace, key: AddressKey) {
        let gateway = Holder::Gateway(space);
        if self.state.holders(&key).contains(&gateway) {
            self.persist(Entry::Release(key, gateway));
            return;
        }
        if space == AddressSpace::Local && self.state.borrowed.contains(&key) {
            self.persist(Entry::Borrow(key, false));
        }
        self.release_holder(key, &Holder::Docker(space));
    }

    pub(super) fn release_holder(&mut self, key: AddressKey, holder: &Holder) {
        if self.state.holders(&key).contains(holder) {
            self.persist(Entry::Release(key, holder.clone()));
            self.dirty |= !self.pending.is_empty();
        }
    }

    /// Allocates an address for a container, or returns its existing address in the subnet.
    ///
    /// `container` is a container ID, or a name that starts with `weave:`.
    pub fn allocate(&mut self, id: u64, container: String, subnet: Option<IpNet>) {
        let subnet = subnet.unwrap_or(self.config.default_subnet).trunc();
        let has = self.lookup(&container);
        if let Some(address) = has.iter().find(|address| subnet.contains(&address.addr())) {
            let holder = Holder::Container(container, address.prefix_len());
            self.gc
                .address_requested(self.container_key(address), &holder);
            let (net, undo) = (*address, None);
            return self.reply(id, Ok(Some(Granted { net, undo })));
        }
        if let Err(error) = self.given_subnet(subnet) {
            return self.reply(id, Err(error));
        }
        let prefix = subnet.prefix_len();
        self.submit(
            id,
            RequestKind::Any {
                sources: vec![self.source(&subnet, Range::of_hosts(&subnet))],
                holder: Holder::Container(container, prefix),
            },
        );
    }

    /// Claims a specific address for a container. If the container is already `running` with it,
    /// the claim succeeds even if the owner does not respond.
    pub fn claim(&mut self, id: u64, container: String, address: IpNet, running: bool) {
        let prefix = address.prefix_len();
        let holder = Holder::Container(container, prefix);
        let key = self.container_key(&address);
        self.gc.address_requested(key, &holder);
        if key.0 != self.state.range && !self.state.owned_ranges.contains_key(&key.0) {
            // This host does not allocate from the subnet, so there is no need to wait. Peers that
            // do will see the claim in its ring state.
            let undo = self.hold(key, &holder);
            let net = address;
            return self.reply(id, Ok(Some(Granted { net, undo })));
        }
        self.submit(
            id,
            RequestKind::Exact(Claim {
                key,
                holder,
                prefix,
                running,
            }),
        );
    }

    /// Returns the key of a container's address, given with its prefix length.
    fn container_key(&self, net: &IpNet) -> AddressKey {
        let is_inside = self.state.range.contains(&net.addr());
        let ring_subnet = if is_inside {
            self.state.range
        } else {
            net.trunc()
        };
        (ring_subnet, number(net.addr()))
    }

    /// Returns the addresses of a container.
    pub fn lookup(&self, container: &str) -> Vec<IpNet> {
        let mut found = Vec::new();
        for ((ring_subnet, n), holders) in self.state.in_use() {
            for holder in holders {
                if let Holder::Container(name, prefix) = holder
                    && name == container
                    && let Ok(net) = IpNet::new(address(&ring_subnet, n), *prefix)
                {
                    found.push(net);
                }
            }
        }
        found
    }

    /// Releases all addresses of a container, or `only` the given one.
    pub fn release(&mut self, container: &str, only: Option<IpAddr>) {
        for net in self.lookup(container) {
            if only.is_none_or(|only| only == net.addr()) {
                let holder = Holder::Container(container.to_owned(), net.prefix_len());
                self.release_holder(self.container_key(&net), &holder);
            }
        }
    }

    /// Records the subnets of Docker's existing networks, so that other hosts assign them only to
    /// networks with the same name.
    ///
    /// Unnamed networks on other hosts may still use the same subnets if users specified them
    /// explicitly.
    pub(super) fn adopt_subnets(&mut self, in_use: &InUse) {
        let subnet_pool = SubnetPool::of(self.state.range);
        for (name, subnet) in in_use.names.iter().filter(|(name, _)| !name.is_empty()) {
            let known = self.state.subnets.iter().map(|(known, _)| known.as_str());
            let is_known = known.chain([DEFAULT_NETWORK]).any(|known| known == name);
            if !is_known && subnet_pool.has(subnet) {
                self.persist(Entry::Subnet((name.clone(), *subnet), true));
            }
        }
        let named: BTreeSet<IpNet> = self
            .subnets()
            .filter(|(name, _)| !name.is_empty())
            .map(|(_, subnet)| *subnet)
            .chain([self.config.default_subnet])
            .collect();
        for subnet in in_use.pools.difference(&named) {
            let nameless = (String::new(), *subnet);
            if subnet_pool.has(subnet) && !self.state.subnets.contains(&nameless) {
                self.persist(Entry::Subnet(nameless, true));
            }
        }
    }

    /// Changes the bootstrap mode, once the swarm's managers are known.
    pub fn init(&mut self, init: Init) {
        if self.config.init != init {
            self.config.init = init;
            self.dirty = true;
        }
    }

    /// Completes request `id` once the ring has been bootstrapped.
    pub fn prime(&mut self, id: u64) {
        self.submit(id, RequestKind::Ready);
    }

    /// Evicts a permanently removed peer and takes over its ranges.
    pub fn remove_peer(&mut self, id: u64, peer: PeerId) {
        if peer == self.config.me {
            let error = "a host cannot remove itself: run `weave reset` to leave the network";
            return self.reply(id, Err(IpamError::Invalid(error.to_owned())));
        }
        if self.reachable.contains(&peer) {
            let error = format!(
                "cannot remove peer {}: it is still reachable; stop it first, or run \
                 `weave reset` on it",
                peer.short()
            );
            return self.reply(id, Err(IpamError::Invalid(error)));
        }
        if self.view.of(peer).is_none() {
            return self.reply(id, Ok(None));
        }
        self.evicted.insert(peer);
        self.submit(id, RequestKind::Removal(peer));
    }

    /// Leaves the ring and transfers all ranges, including addresses that are in use.
    pub fn reset(&mut self, id: u64) {
        if self.before_reset.is_none() {
            self.before_reset = Some(Box::new(self.state.clone()));
        }
        self.persist(Entry::Leave);
        self.transfer_all();
        self.submit(id, RequestKind::Departure);
    }
}
