//! Assigns subnets to networks, and tracks the pools that Docker has requested.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use rand::RngExt;
use tracing::debug;
use weave_common::subnet::overlap;
use weave_common::types::HOST;

use super::context::Context;
use crate::holder::Holder;
use crate::pools::{DEFAULT_NETWORK, NAME_OPTION, SubnetOrigin, SubnetPool, subnet_v6};
use crate::range::{Range, RangeSet, address};
use crate::state::{AddressKey, Entry};
use crate::{AddressRequest, AddressSpace, CreatedPools, InUse, IpamError, Pool, PoolRequest};

/// Window for detecting a pool that overlaps a network on the host.
///
/// Docker then requests the pool again at once, without releasing it or creating the network, and
/// would keep doing so indefinitely.
const COLLISION_WINDOW: Duration = Duration::from_secs(2);

/// How long a network counts as being created after the request for its pool or one of its reserved
/// addresses. Needed when another network driver creates it. Allows for the disk write between two
/// requests, which may take a second.
const CREATION_WINDOW: Duration = Duration::from_secs(5);

/// Age at which a pool can no longer belong to a network which is yet to be created. Docker retries
/// a call to a driver for 30 s.
const CREATION_TIMEOUT: Duration = Duration::from_secs(60);

/// The networks that Docker is creating, as inferred from its pool requests. The assigned subnets
/// themselves are durable state.
#[derive(Debug, Default)]
pub(super) struct Subnets {
    /// Pools of the local networks that Docker is creating.
    creating: BTreeMap<Pool, NewPool>,
    /// The pools requested so far for the most recent swarm network.
    requested_pools: BTreeSet<Pool>,
}

/// A pool of a local network that Docker is creating.
#[derive(Debug)]
struct NewPool {
    origin: SubnetOrigin,
    /// Whether its network may exist already: one with its subnet was created while several pools
    /// had that subnet.
    may_exist: bool,
    /// When the pool or one of its reserved addresses was last requested.
    requested_at: Instant,
}

impl NewPool {
    fn is_being_created(&self, now: Instant) -> bool {
        !self.may_exist && now < self.requested_at + CREATION_WINDOW
    }
}

impl Subnets {
    pub(super) fn request_pool(
        &mut self,
        cx: &mut Context,
        request: &PoolRequest,
    ) -> Result<Pool, IpamError> {
        if request.range.is_some() && request.subnet.is_none() {
            return Err(IpamError::Invalid(
                "--ip-range requires --subnet".to_owned(),
            ));
        }

        let subnet = match request.subnet {
            Some(subnet) => given_subnet(cx, subnet)?,
            None => self.choose_subnet(cx, request)?,
        };
        let mut pool = Pool::new(request.space, subnet, request.range)?;
        if request.space == AddressSpace::Local {
            pool.serial = Some(cx.rng.random());
        }
        debug!(%pool, is_chosen = request.subnet.is_none(), "allocated a pool");

        // The subnet may be on record already, and about to be collected.
        cx.ledger.suspects_mut().pool_requested(subnet);

        match request.space {
            AddressSpace::Local => {
                self.creating
                    .retain(|_, other| cx.now() < other.requested_at + CREATION_TIMEOUT);

                let new_pool = NewPool {
                    origin: origin(request),
                    may_exist: false,
                    requested_at: cx.now(),
                };
                self.creating.insert(pool, new_pool);
            }
            AddressSpace::Global => self.add_swarm_pool(cx, pool, request.continues),
        }

        Ok(pool)
    }

    pub(super) fn release_pool(&mut self, cx: &mut Context, pool: Pool) {
        let subnet = pool.subnet;
        self.creating.remove(&pool);

        // Docker releases all pools of a network together.
        let networks = cx.state().networks.iter();
        let released: Vec<_> = networks
            .filter(|pools| pools.contains(&pool.without_serial()))
            .cloned()
            .collect();
        for pools in released {
            forget_network(cx, pools);
        }

        if cx.state().swarm_pools.contains(&subnet) {
            match pool.space {
                AddressSpace::Global => cx.ledger.persist(Entry::SwarmPool(subnet, false)),
                // The last task on this host has ended, but the swarm network still exists.
                AddressSpace::Local => return,
            }
        }

        // The subnet may be on record both with and without a name.
        let records = cx.state().subnets.iter();
        let obsolete: Vec<_> = records
            .filter(|(_, other)| *other == subnet)
            .cloned()
            .collect();
        for record in obsolete {
            cx.ledger.persist(Entry::Subnet(record, false));
        }
    }

    /// Records that Docker has created a network with these subnets. Later address requests are for
    /// containers.
    pub(super) fn network_created(&mut self, cx: &mut Context, subnets: &[IpNet]) -> CreatedPools {
        let mut created = CreatedPools::default();
        let mut pools = BTreeSet::new();

        for subnet in subnets {
            let mut candidates = Vec::new();
            for (pool, new_pool) in &mut self.creating {
                if pool.subnet == subnet.trunc() {
                    new_pool.may_exist = true;
                    candidates.push((*pool, &*new_pool));
                }
            }
            let Some(&(pool, latest)) = candidates.iter().max_by_key(|(_, new)| new.requested_at)
            else {
                continue;
            };

            created.origins.push(latest.origin.clone());
            pools.insert(pool.without_serial());

            // Several candidates all stay, so that none of their networks is given a later pool.
            if candidates.len() == 1 {
                self.creating.remove(&pool);
                created.identified.push(pool);
            }
        }

        record_network(cx, pools);
        created
    }

    /// Returns whether Docker is creating a local network with this subnet.
    pub(super) fn is_creating(&self, cx: &Context, subnet: IpNet) -> bool {
        let mut pools = self.creating.iter();
        pools.any(|(pool, new)| pool.subnet == subnet.trunc() && new.is_being_created(cx.now()))
    }

    /// Returns whether a request is for a gateway or an auxiliary address. Such a request extends
    /// the time for which its network counts as being created.
    pub(super) fn is_reservation(&mut self, cx: &Context, request: &AddressRequest) -> bool {
        let subnet = request.pool.subnet;
        let Some(new_pool) = self.creating.get_mut(&request.pool) else {
            return request.gateway;
        };

        // Swarm managers reserve the auxiliary addresses of their networks themselves.
        if !new_pool.is_being_created(cx.now()) || cx.is_swarm_address(subnet.network()) {
            return request.gateway;
        }

        // No container can attach yet, so a specific address must be an auxiliary one.
        let is_auxiliary = request.pool.space == AddressSpace::Local && request.address.is_some();
        let is_reservation = request.gateway || is_auxiliary;
        if is_reservation {
            new_pool.requested_at = cx.now();
        }
        is_reservation
    }

    /// Returns the key of an address that was allocated through `pool`.
    pub(super) fn address_key(&self, cx: &Context, pool: Pool, address: IpAddr) -> AddressKey {
        let state = cx.state();
        if let Some(containing) = state.networks.pool_of(&pool, address) {
            return state.address_key(state.scoped(&pool, containing.subnet), address);
        }

        // Until Docker reveals which pools belong together, search all swarm pools.
        let swarm_pool = state
            .swarm_pools
            .iter()
            .find(|subnet| subnet.contains(&address));
        state.address_key(*swarm_pool.unwrap_or(&pool.subnet), address)
    }

    /// Records a swarm network's pool. If it `continues` a network, it joins the preceding pools.
    fn add_swarm_pool(&mut self, cx: &mut Context, pool: Pool, continues: bool) {
        record_swarm_pool(cx, pool.subnet);

        // Any pool may be the network's last, so each one replaces the record of the network.
        if continues {
            forget_network(cx, self.requested_pools.clone());
        } else {
            self.requested_pools.clear();
        }
        self.requested_pools.insert(pool);
        record_network(cx, self.requested_pools.clone());
    }

    /// Chooses the subnet for a network that is created without one.
    fn choose_subnet(&self, cx: &mut Context, request: &PoolRequest) -> Result<IpNet, IpamError> {
        let name = match request.options.get(NAME_OPTION) {
            Some(name) if !name.is_empty() => name,
            _ => return self.fresh_subnet(cx, request.v6, request.size),
        };
        if let Some(size) = request.size {
            return Err(IpamError::Invalid(format!(
                "cannot choose a /{size} subnet for network {name}: a named network has the same \
                 subnet on all hosts; omit --subnet"
            )));
        }

        let subnet = named_subnet(cx, name, request.v6)?;

        // All hosts compute the same IPv6 and default subnets, so these need no record.
        let record = (name.clone(), subnet);
        let needs_record = !request.v6 && name != DEFAULT_NETWORK;
        let is_new = needs_record && !cx.state().subnets.contains(&record);

        if request.space == AddressSpace::Local {
            check_not_taken(cx, name, subnet)?;
            if !is_new {
                self.check_not_rejected(cx, name, subnet)?;
            }
        }

        if is_new {
            cx.ledger.persist(Entry::Subnet(record, true));
        }
        Ok(subnet)
    }

    /// Fails if Docker has only just been given this subnet; see [`COLLISION_WINDOW`].
    fn check_not_rejected(&self, cx: &Context, name: &str, subnet: IpNet) -> Result<(), IpamError> {
        let is_rejected = self.creating.iter().any(|(pool, previous)| {
            pool.subnet == subnet && cx.now() < previous.requested_at + COLLISION_WINDOW
        });
        if !is_rejected {
            return Ok(());
        }

        let cause = match exposed_address(cx, subnet) {
            Some(exposed) => format!(
                "this host still has a route to it from `weave expose`: run \
                 `weave hide {exposed}` and expose the network again once it exists, or specify \
                 the subnet, which Docker then does not check"
            ),
            None => "it overlaps a route or name server of this host: specify a different one \
                     with --subnet on all hosts"
                .to_owned(),
        };
        Err(IpamError::Invalid(format!(
            "Docker rejected subnet {subnet} of network {name}, because {cause}"
        )))
    }

    /// Chooses a subnet that no host uses. `size` is its prefix length.
    fn fresh_subnet(
        &self,
        cx: &mut Context,
        v6: bool,
        size: Option<u8>,
    ) -> Result<IpNet, IpamError> {
        if v6 {
            return fresh_subnet_v6(cx, size);
        }

        let usual = cx.config().subnet_pool();
        let subnet_pool = match size {
            Some(size) => usual
                .sized(size)
                .ok_or_else(|| wrong_size(size, &format!("a size within {}", usual.range())))?,
            None => usual,
        };

        // A random start makes it unlikely that two hosts choose the same subnet.
        let start = cx.rng.random_range(0..subnet_pool.count());
        let candidates = || subnet_pool.subnets_from(start);
        let usable = first_free(cx, candidates().filter(|one| has_reachable_owner(cx, *one)));
        let Some(subnet) = usable.or_else(|| first_free(cx, candidates())) else {
            // Docker keeps the subnets that it rejects until it has found a usable one.
            let rejected = self.creating.keys().filter(|pool| usual.has(&pool.subnet));
            return Err(exhausted(subnet_pool, rejected.count()));
        };

        cx.ledger
            .persist(Entry::Subnet((String::new(), subnet), true));
        Ok(subnet)
    }
}

/// Returns whether this peer or a reachable one owns some of a subnet. Within the main range, a
/// single peer may own all of it.
fn has_reachable_owner(cx: &Context, subnet: IpNet) -> bool {
    let ring_subnet = cx.state().ring_subnet(subnet.into());
    let has_part = |owned: &RangeSet| owned.within(Range::of_hosts(&subnet)).next().is_some();

    has_part(&cx.state().owned(&ring_subnet))
        || cx
            .recipients()
            .any(|(_, other)| has_part(&other.owned(&ring_subnet)))
}

/// Returns the host's own address from `weave expose` whose subnet overlaps `subnet`.
fn exposed_address(cx: &Context, subnet: IpNet) -> Option<IpNet> {
    for ((ring_subnet, number), holders) in cx.state().in_use() {
        for holder in holders {
            if let Holder::Container(name, prefix) = holder
                && name.starts_with(HOST)
                && let Ok(exposed) = IpNet::new(address(&ring_subnet, number), *prefix)
                && overlap(&exposed.trunc(), &subnet)
            {
                return Some(exposed);
            }
        }
    }
    None
}

/// Fails if another network on this host has the subnet of a named network.
fn check_not_taken(cx: &Context, name: &str, subnet: IpNet) -> Result<(), IpamError> {
    let mut records = cx.state().subnets.iter();
    if records.any(|(other, taken)| other != name && *taken == subnet) {
        return Err(IpamError::Invalid(format!(
            "subnet {subnet} of network {name} belongs to another network on this host: specify \
             a different one with --subnet on all hosts"
        )));
    }
    Ok(())
}

fn origin(request: &PoolRequest) -> SubnetOrigin {
    match request.options.get(NAME_OPTION).map(String::as_str) {
        // `weave attach` finds the default network by its subnet, which comes from the settings.
        Some(DEFAULT_NETWORK) => SubnetOrigin::Given,
        Some(name) if !name.is_empty() => SubnetOrigin::Named(name.to_owned()),
        _ if request.subnet.is_some() => SubnetOrigin::Given,
        _ => SubnetOrigin::Chosen,
    }
}

/// Records that `pools` belong to one network.
pub(super) fn record_network(cx: &mut Context, pools: BTreeSet<Pool>) {
    if pools.len() > 1 && !cx.state().networks.contains(&pools) {
        cx.ledger.persist(Entry::Network(pools, true));
    }
}

/// Forgets the network that has exactly these pools.
pub(super) fn forget_network(cx: &mut Context, pools: BTreeSet<Pool>) {
    if cx.state().networks.contains(&pools) {
        cx.ledger.persist(Entry::Network(pools, false));
    }
}

/// Records the subnet of a swarm network, unless it is known.
pub(super) fn record_swarm_pool(cx: &mut Context, subnet: IpNet) {
    if !cx.state().swarm_pools.contains(&subnet) {
        cx.ledger.persist(Entry::SwarmPool(subnet, true));
    }
}

/// Validates a subnet that the user has specified, and clears its host bits.
pub(super) fn given_subnet(cx: &Context, subnet: IpNet) -> Result<IpNet, IpamError> {
    let subnet = subnet.trunc();
    let range = cx.state().range;

    if subnet != range && subnet.contains(&range) {
        return Err(IpamError::Invalid(format!(
            "subnet {subnet} contains {range}, the range reserved for the network \
             {DEFAULT_NETWORK}: choose a smaller subnet, or change IPALLOC_RANGE"
        )));
    }
    Ok(subnet)
}

/// Records the subnets of Docker's existing networks, so that other hosts assign them only to
/// networks with the same name.
///
/// Unnamed networks on other hosts may still use the same subnets if users specified them
/// explicitly.
pub(super) fn adopt_subnets(cx: &mut Context, in_use: &InUse) {
    let subnet_pool = cx.config().subnet_pool();

    for (name, subnet) in &in_use.names {
        if name.is_empty() || name == DEFAULT_NETWORK || !subnet_pool.has(subnet) {
            continue;
        }
        if !cx.state().subnets.iter().any(|(known, _)| known == name) {
            debug!(name, %subnet, "adopted the subnet of a named network");
            cx.ledger
                .persist(Entry::Subnet((name.clone(), *subnet), true));
        }
    }

    // The remaining subnets are recorded without a name, unless some host has one for them.
    let named: BTreeSet<IpNet> = subnets(cx)
        .filter(|(name, _)| !name.is_empty())
        .map(|(_, subnet)| *subnet)
        .collect();
    for subnet in in_use.pools.difference(&named) {
        let record = (String::new(), *subnet);
        if subnet_pool.has(subnet) && !cx.state().subnets.contains(&record) {
            debug!(%subnet, "adopted the subnet of an unnamed network");
            cx.ledger.persist(Entry::Subnet(record, true));
        }
    }
}

/// Returns the subnet that a named network has on any host, or else the first free one for its
/// name.
fn named_subnet(cx: &Context, name: &str, v6: bool) -> Result<IpNet, IpamError> {
    if v6 {
        return Ok(subnet_v6(name));
    }
    if name == DEFAULT_NETWORK {
        return Ok(cx.config().default_subnet.trunc());
    }

    let subnet_pool = cx.config().subnet_pool();
    let known = subnets(cx).find(|(other, subnet)| other == name && subnet_pool.has(subnet));
    if let Some((_, known)) = known {
        return Ok(*known);
    }

    first_free(cx, subnet_pool.subnets_for(name)).ok_or_else(|| exhausted(subnet_pool, 0))
}

/// Iterates over the subnets of networks on all hosts, starting with this host's.
fn subnets(cx: &Context) -> impl Iterator<Item = &(String, IpNet)> {
    let others = cx
        .ring_peers()
        .flat_map(|(_, peer_state)| &peer_state.subnets);
    cx.state().subnets.iter().chain(others)
}

/// Returns the first candidate that overlaps no network on any host.
fn first_free(cx: &Context, mut candidates: impl Iterator<Item = IpNet>) -> Option<IpNet> {
    let taken: BTreeSet<IpNet> = subnets(cx).map(|(_, subnet)| *subnet).collect();
    candidates.find(|candidate| !taken.iter().any(|taken| overlap(taken, candidate)))
}

/// Returns the error for a pool without a free subnet, of which Docker has `rejected` some.
fn exhausted(subnet_pool: SubnetPool, rejected: usize) -> IpamError {
    let cause = if rejected == 0 {
        "all of its subnets overlap existing networks".to_owned()
    } else {
        format!("Docker rejected {rejected} subnets, because they overlap routes of this host")
    };

    IpamError::Exhausted {
        pool: subnet_pool.range().to_string(),
        reason: format!(
            "{cause}; specify --subnet, or leave part of IPALLOC_RANGE to such networks with \
             `weave launch --ipalloc-default-subnet`"
        ),
    }
}

fn fresh_subnet_v6(cx: &mut Context, size: Option<u8>) -> Result<IpNet, IpamError> {
    let name: u128 = cx.rng.random();
    let subnet = subnet_v6(&format!("fresh {name:x}"));
    let Some(size) = size else {
        return Ok(subnet);
    };

    // A site prefix has 48 bits (RFC 4193, section 3.1).
    match IpNet::new(subnet.network(), size) {
        Ok(sized) if (48..=126).contains(&size) => Ok(sized.trunc()),
        _ => Err(wrong_size(size, "/48 to /126")),
    }
}

fn wrong_size(size: u8, expected: &str) -> IpamError {
    IpamError::Invalid(format!(
        "expected a subnet of {expected}, got /{size} in --subnet"
    ))
}
