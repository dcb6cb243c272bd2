//! What is asked of the allocator: pools and addresses.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use rand::RngExt;

use super::allocator::Core;
use super::holder::Holder;
use super::pools::{Carving, DEFAULT_NETWORK, NAME_OPTION, subnet_v6};
use super::range::{Range, address, number};
use super::state::{Entry, Place};
use super::{
    AddressRequest, AddressSpace, Answer, Granted, InUse, Init, IpamError, Pool, PoolRequest,
};
use crate::gather::Gather;
use crate::ipam::allocator::waiting::{Claim, Source, Wish, answer};
use crate::types::PeerId;

/// When Docker asks for a pool again this soon, without having given it back or made a network, the
/// pool collides with a network of the host, and it would ask for ever.
const COLLIDES: Duration = Duration::from_secs(2);

/// For how long after its pool, and after each address of its own, a network may be in the making, should another driver
/// make it. In between the disk is written to, which may take a second.
const MAKING: Duration = Duration::from_secs(5);

impl Core {
    /// Allocates a pool.
    pub fn request_pool(&mut self, request: &PoolRequest) -> Result<Pool, IpamError> {
        let subnet = match request.subnet {
            Some(subnet) => self.given_subnet(subnet)?,
            None if request.range.is_some() => {
                return Err(IpamError::Invalid("--ip-range needs --subnet".to_owned()));
            }
            None => self.chosen_subnet(request)?,
        };
        let pool = Pool::new(request.space, subnet, request.range)?;
        self.gc.pool_requested(subnet);
        match request.space {
            AddressSpace::Local => {
                self.being_made.insert(subnet, (pool, self.now));
            }
            AddressSpace::Global => {
                self.note_swarm_pool(subnet);
                self.networks.add_pool(pool, request.continues);
            }
        }
        Ok(pool)
    }

    fn note_swarm_pool(&mut self, subnet: IpNet) {
        if !self.state.swarm_pools.contains(&subnet) {
            self.persist(Entry::SwarmPool(subnet, true));
        }
    }

    fn given_subnet(&self, subnet: IpNet) -> Result<IpNet, IpamError> {
        let (subnet, range) = (subnet.trunc(), self.state.range);
        if subnet != range && subnet.contains(&range) {
            return Err(IpamError::Invalid(format!(
                "subnet {subnet} contains the range {range} that networks without --subnet get \
                 their addresses from: choose a smaller one, or change IPALLOC_RANGE"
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
                "network {name} has the subnet that all hosts know it by, not any of /{size}: leave --subnet out"
            )));
        }
        let subnet = self.named_subnet(name, request.v6);
        let named = (name.clone(), subnet);
        let is_kept = !request.v6 && name != DEFAULT_NETWORK;
        let is_new = is_kept && !self.state.subnets.contains(&named);
        let asked = self.being_made.get(&subnet).filter(|_| !is_new);
        let is_repeated = asked.is_some_and(|(_, at)| self.now < *at + COLLIDES);
        let is_of_other = self.state.subnets.contains(&(String::new(), subnet));
        if request.space == AddressSpace::Local && (is_repeated || is_of_other) {
            return Err(IpamError::Invalid(format!(
                "the pool {subnet} of network {name} collides with a network of this host: give \
                 one with --subnet"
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
        let carving = Carving::of(range);
        let start = carving.start(name);
        (0..carving.count())
            .map(|step| carving.get(start.wrapping_add(step)))
            .find(|subnet| !taken.contains(subnet))
            .unwrap_or_else(|| carving.get(start))
    }

    /// The subnets of networks on all hosts, those on this host first.
    fn subnets(&self) -> impl Iterator<Item = &(String, IpNet)> {
        let others = self.members().flat_map(|(_, part)| &part.subnets);
        self.state.subnets.iter().chain(others)
    }

    /// The subnets that no other network gets.
    fn subnets_taken(&self) -> BTreeSet<IpNet> {
        let taken = self.subnets().map(|(_, subnet)| *subnet);
        taken.chain([self.config.default_subnet]).gather()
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
            // A site's own prefix has 48 bits (RFC 4193, section 3.1).
            let sized = sized.filter(|_| (48..=126).contains(&size));
            let expected = || wrong_size(size, "/48 to /126".to_owned());
            return sized.map(|subnet| subnet.trunc()).ok_or_else(expected);
        }
        let taken = self.subnets_taken();
        let is_free = |subnet: &IpNet| {
            let mut parts = taken.iter().filter(|taken| **taken != range);
            let overlaps = parts.any(|taken| taken.contains(subnet) || subnet.contains(taken));
            !overlaps && !taken.contains(subnet)
        };
        let usual = Carving::of(range);
        let carving = match size {
            Some(size) => usual
                .sized(size)
                .ok_or_else(|| wrong_size(size, format!("a size within {range}")))?,
            None => usual,
        };
        // Hosts that begin at different places rarely choose the same.
        let start = self.rng.random_range(0..carving.count());
        let mut subnets = (0..carving.count()).map(|step| carving.get(start + step));
        let Some(subnet) = subnets.find(is_free) else {
            return Err(IpamError::Exhausted {
                pool: self.state.range.to_string(),
                reason: format!("all {} subnets are given to networks", carving.count()),
            });
        };
        self.persist(Entry::Subnet((String::new(), subnet), true));
        Ok(subnet)
    }

    /// A pool is given back.
    pub fn release_pool(&mut self, pool: Pool) {
        let subnet = pool.subnet;
        self.gc.pool_released(subnet);
        self.networks.remove_pool(&pool);
        self.being_made.remove(&subnet);
        if pool.space == AddressSpace::Global && self.state.swarm_pools.contains(&subnet) {
            self.persist(Entry::SwarmPool(subnet, false));
        }
        if pool.space == AddressSpace::Local && self.state.swarm_pools.contains(&subnet) {
            // No task is left on this host; the swarm's network is still there.
            return;
        }
        let subnets = self.state.subnets.iter();
        let gone = subnets.filter(|(_, other)| *other == subnet);
        for gone in gone.cloned().collect::<Vec<_>>() {
            self.persist(Entry::Subnet(gone, false));
        }
    }

    /// Docker has made a network of these subnets: what it asks for from now on is for containers.
    pub fn network_made(&mut self, subnets: &[IpNet]) {
        let made = subnets.iter().map(IpNet::trunc);
        let made = made.filter_map(|subnet| self.being_made.remove(&subnet));
        self.networks
            .add_network(made.map(|(pool, _)| pool).gather());
    }

    /// Allocates an address.
    pub fn request_address(&mut self, id: u64, request: &AddressRequest) {
        let (pool, subnet) = (request.pool, request.pool.subnet);
        let holder = Holder::Docker(pool.space);
        if pool.space == AddressSpace::Global {
            // Asked for the pool again only when it starts, the manager may have one not known here.
            self.note_swarm_pool(subnet);
        }
        // The swarm's managers reserve what is auxiliary in their networks themselves.
        let is_of_swarm = self.is_of_swarm(subnet.network());
        let made = self.being_made.get_mut(&subnet);
        let made = made.filter(|(_, at)| self.now < *at + MAKING && !is_of_swarm);
        let auxiliary =
            pool.space == AddressSpace::Local && request.address.is_some() && made.is_some();
        if let Some((_, at)) = made.filter(|_| request.gateway || auxiliary) {
            *at = self.now;
        }
        if let Some(address) = request.address {
            let place = self.place(pool, address);
            self.gc.address_requested(place, &holder);
            self.gc
                .address_requested(place, &Holder::Gateway(pool.space));
        }
        match request.address {
            _ if request.gateway || auxiliary => {
                let answer = self.request_gateway(pool, request.address);
                self.reply(id, answer);
            }
            Some(address) => match self.networks.pool_of(&pool, address) {
                Some(other) => self.wish(
                    id,
                    Wish::Exact(Claim {
                        place: self.state.place(&other.subnet, address),
                        holder,
                        prefix: other.subnet.prefix_len(),
                        running: pool.space == AddressSpace::Global,
                    }),
                ),
                None => {
                    let error = format!("address {address} does not lie in the subnet {subnet}");
                    self.reply(id, Err(IpamError::Invalid(error)));
                }
            },
            None => {
                let pools = self.networks.pools_for_any(&pool).into_iter();
                let sources = pools.map(|pool| self.source(&pool.subnet, pool.hosts()));
                let sources = sources.collect();
                self.wish(id, Wish::Any { sources, holder });
            }
        }
    }

    fn source(&self, subnet: &IpNet, hosts: Range) -> Source {
        Source {
            universe: self.state.universe(subnet),
            hosts,
            prefix: subnet.prefix_len(),
        }
    }

    /// Gateways and auxiliary addresses are the same on all hosts and belong to none; no container
    /// gets one.
    fn request_gateway(&mut self, pool: Pool, address: Option<IpAddr>) -> Answer {
        let subnet = pool.subnet;
        let pretended = address.is_none_or(|a| a.is_unspecified() || a == subnet.network());
        let address = address.unwrap_or(subnet.network());
        if !pretended {
            if !subnet.contains(&address) {
                return Err(IpamError::Invalid(format!(
                    "address {address} does not lie in the subnet {subnet}"
                )));
            }
            let place = self.state.place(&subnet, address);
            let mut holders = self.state.holders(&place).iter();
            if let Some(holder) = holders.find(|holder| !holder.is_gateway()) {
                let holder = format!("{holder} on this host");
                return Err(IpamError::InUse { address, holder });
            }
            self.hold(place, &Holder::Gateway(pool.space));
        }
        // Several ask for the same one, so it is not taken back from one.
        answer(address, subnet.prefix_len(), None)
    }

    /// An address is given back.
    pub fn release_address(&mut self, pool: Pool, address: IpAddr) {
        let place = self.place(pool, address);
        self.gc.address_released(place);
        self.free_address(pool.space, place);
    }

    /// Frees an address that nobody has heard of.
    pub fn take_back(&mut self, granted: Granted) {
        if let Some(undo) = granted.undo {
            self.persist(undo);
            self.dirty |= !self.pending.is_empty();
        }
    }

    /// The place of an address that was granted for a pool.
    pub(super) fn place(&self, pool: Pool, address: IpAddr) -> Place {
        let known = self.networks.pool_of(&pool, address);
        let mut others = self.state.swarm_pools.iter();
        // Until Docker has told which pools belong together, all of the swarm's are looked at.
        let other = || others.find(|pool| pool.contains(&address)).copied();
        let subnet = known.map(|known| known.subnet).or_else(other);
        self.state.place(&subnet.unwrap_or(pool.subnet), address)
    }

    fn free_address(&mut self, space: AddressSpace, place: Place) {
        let gateway = Holder::Gateway(space);
        if self.state.holders(&place).contains(&gateway) {
            self.persist(Entry::Release(place, gateway));
            return;
        }
        if space == AddressSpace::Local && self.state.borrowed.contains(&place) {
            self.persist(Entry::Borrow(place, false));
        }
        self.release_holder(place, &Holder::Docker(space));
    }

    pub(super) fn release_holder(&mut self, place: Place, holder: &Holder) {
        if self.state.holders(&place).contains(holder) {
            self.persist(Entry::Release(place, holder.clone()));
            self.dirty |= !self.pending.is_empty();
        }
    }

    /// An address for a container, the same if it has one of that subnet already. The container is named by its identifier,
    /// or by a name that begins with `weave:`.
    pub fn allocate(&mut self, id: u64, container: String, subnet: Option<IpNet>) {
        let subnet = subnet.unwrap_or(self.config.default_subnet).trunc();
        let has = self.lookup(&container);
        if let Some(address) = has.iter().find(|address| subnet.contains(&address.addr())) {
            let holder = Holder::Container(container, address.prefix_len());
            self.gc.address_requested(self.place_of(address), &holder);
            let (net, undo) = (*address, None);
            return self.reply(id, Ok(Some(Granted { net, undo })));
        }
        if let Err(error) = self.given_subnet(subnet) {
            return self.reply(id, Err(error));
        }
        let prefix = subnet.prefix_len();
        self.wish(
            id,
            Wish::Any {
                sources: vec![self.source(&subnet, Range::of_hosts(&subnet))],
                holder: Holder::Container(container, prefix),
            },
        );
    }

    /// An address for a container that has it, or wants this very one. For one that is `running` with it, a silent owner is
    /// no reason to refuse.
    pub fn claim(&mut self, id: u64, container: String, address: IpNet, running: bool) {
        let prefix = address.prefix_len();
        let holder = Holder::Container(container, prefix);
        let place = self.place_of(&address);
        self.gc.address_requested(place, &holder);
        if place.0 != self.state.range && !self.state.spaces.contains_key(&place.0) {
            // Nobody here allocates from that subnet, so the claim waits for no peer. Peers that do are told of it.
            let undo = self.hold(place, &holder);
            let net = address;
            return self.reply(id, Ok(Some(Granted { net, undo })));
        }
        self.wish(
            id,
            Wish::Exact(Claim {
                place,
                holder,
                prefix,
                running,
            }),
        );
    }

    /// The place of an address that a container has with this prefix length.
    fn place_of(&self, net: &IpNet) -> Place {
        let is_inside = self.state.range.contains(&net.addr());
        let universe = if is_inside {
            self.state.range
        } else {
            net.trunc()
        };
        (universe, number(net.addr()))
    }

    /// The addresses of a container.
    pub fn lookup(&self, container: &str) -> Vec<IpNet> {
        let mut found = Vec::new();
        for ((universe, n), holders) in self.state.in_use() {
            for holder in holders {
                if let Holder::Container(name, prefix) = holder
                    && name == container
                    && let Ok(net) = IpNet::new(address(&universe, n), *prefix)
                {
                    found.push(net);
                }
            }
        }
        found
    }

    /// A container is done with its addresses, or with one of them.
    pub fn release(&mut self, container: &str, only: Option<IpAddr>) {
        for net in self.lookup(container) {
            if only.is_none_or(|only| only == net.addr()) {
                let holder = Holder::Container(container.to_owned(), net.prefix_len());
                self.release_holder(self.place_of(&net), &holder);
            }
        }
    }

    /// Notes the subnets of networks that Docker has: other hosts' networks get the same ones if they go by the same names,
    /// and no others do. Other hosts may have networks without a name of the same subnets, where users gave them.
    pub(super) fn keep_subnets(&mut self, in_use: &InUse) {
        let carving = Carving::of(self.state.range);
        for (name, subnet) in in_use.names.iter().filter(|(name, _)| !name.is_empty()) {
            let known = self.state.subnets.iter().map(|(known, _)| known.as_str());
            let is_known = known.chain([DEFAULT_NETWORK]).any(|known| known == name);
            if !is_known && carving.has(subnet) {
                self.persist(Entry::Subnet((name.clone(), *subnet), true));
            }
        }
        let named = self.subnets().filter(|(name, _)| !name.is_empty());
        let named = named.map(|(_, subnet)| *subnet);
        let named: BTreeSet<IpNet> = named.chain([self.config.default_subnet]).gather();
        for subnet in in_use.pools.difference(&named) {
            let nameless = (String::new(), *subnet);
            if carving.has(subnet) && !self.state.subnets.contains(&nameless) {
                self.persist(Entry::Subnet(nameless, true));
            }
        }
    }

    /// Changes how the first ring is made, because the swarm's managers are known now.
    pub fn init(&mut self, init: Init) {
        if self.config.init != init {
            self.config.init = init;
            self.dirty = true;
        }
    }

    /// Waits until there is a ring.
    pub fn prime(&mut self, id: u64) {
        self.wish(id, Wish::Ready);
    }

    /// A peer is gone for good: take its space over.
    pub fn remove_peer(&mut self, id: u64, peer: PeerId) {
        if peer == self.config.me {
            let error = "this is this host's own name: to leave, run `weave reset`";
            return self.reply(id, Err(IpamError::Invalid(error.to_owned())));
        }
        if self.reachable.contains(&peer) {
            let error = format!(
                "peer {} can be reached: run `weave reset` there, or stop it first",
                peer.short()
            );
            return self.reply(id, Err(IpamError::Invalid(error)));
        }
        if self.view.of(peer).is_none() {
            return self.reply(id, Ok(None));
        }
        self.condemned.insert(peer);
        self.wish(id, Wish::Removal(peer));
    }

    /// This peer leaves: gives all space away, with what is in use.
    pub fn reset(&mut self, id: u64) {
        if self.before_reset.is_none() {
            self.before_reset = Some(Box::new(self.state.clone()));
        }
        self.persist(Entry::Leave);
        self.give_everything();
        self.wish(id, Wish::Departure);
    }
}
