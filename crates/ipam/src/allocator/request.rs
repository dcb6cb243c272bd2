//! The kinds of request, and how each is satisfied from this peer's own ranges.

use std::net::IpAddr;

use ipnet::IpNet;
use weave_common::types::PeerId;

use super::context::Context;
use super::departure;
use super::search::Searches;
use crate::holder::Holder;
use crate::range::{Range, RangeSet, address, number};
use crate::state::{AddressKey, Entry};
use crate::wire::{RangeQuery, Refusal};
use crate::{AddressSpace, Granted, IpamError, Pool, Response, ScopedSubnet};

/// The resource or event that a request is waiting for.
#[derive(Debug, Clone)]
pub(super) enum RequestKind {
    /// Any address, from the first source that has a free one on this host.
    Any {
        sources: Vec<Source>,
        holder: Holder,
    },
    /// A specific address.
    Exact(Claim),
    /// The ring bootstrap.
    Ready,
    /// The takeover of a peer's ranges.
    Removal(PeerId),
    /// The handover of this host's ranges to other peers.
    Departure,
}

/// A request for a specific address.
#[derive(Debug, Clone)]
pub(super) struct Claim {
    pub(super) key: AddressKey,
    pub(super) holder: Holder,
    pub(super) prefix: u8,
    /// Whether the container already uses the address.
    pub(super) running: bool,
}

/// The allocatable addresses of one subnet.
#[derive(Debug, Clone, Copy)]
pub(super) struct Source {
    ring_subnet: ScopedSubnet,
    hosts: Range,
    /// The length of the subnet's prefix.
    prefix: u8,
}

impl Source {
    pub(super) fn new(cx: &Context, subnet: ScopedSubnet, hosts: Range) -> Self {
        Self {
            ring_subnet: cx.state().ring_subnet(subnet),
            hosts,
            prefix: subnet.prefix_len(),
        }
    }

    /// Describes the addresses for an error message.
    pub(super) fn describe(&self) -> String {
        let end = |number| address(&self.ring_subnet, number);
        format!("{} to {}", end(self.hosts.first), end(self.hosts.last))
    }

    fn need(&self, space: AddressSpace) -> RangeQuery {
        (self.ring_subnet, self.hosts, space)
    }

    fn contains(&self, address: IpAddr) -> bool {
        // The first check rules out the other address family.
        self.ring_subnet.contains(&address) && self.hosts.contains(number(address))
    }
}

impl RequestKind {
    /// Builds Docker's request for an endpoint's address, from any pool in the network of `pool`.
    pub(super) fn for_endpoint(
        cx: &Context,
        pool: Pool,
        address: Option<IpAddr>,
    ) -> Result<Self, IpamError> {
        let networks = &cx.state().networks;
        let holder = Holder::Docker(pool.space);
        let scoped = |subnet| cx.state().scoped(&pool, subnet);

        let Some(address) = address else {
            let sources = networks
                .pools_for_any(&pool)
                .iter()
                .map(|pool| Source::new(cx, scoped(pool.subnet), pool.hosts()))
                .collect();
            return Ok(Self::Any { sources, holder });
        };

        let Some(Pool { subnet, .. }) = networks.pool_of(&pool, address) else {
            return Err(not_in_subnet(address, pool.subnet));
        };
        Ok(Self::Exact(Claim {
            key: cx.state().address_key(scoped(subnet), address),
            holder,
            prefix: subnet.prefix_len(),
            // A swarm manager names addresses that the swarm has already assigned.
            running: pool.space == AddressSpace::Global,
        }))
    }

    /// Returns the name under which the status counts requests of this kind.
    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::Any { .. } => "allocate",
            Self::Exact(_) => "claim",
            Self::Ready => "prime",
            Self::Removal(_) => "remove",
            Self::Departure => "reset",
        }
    }

    /// Returns the subnets in which the request is for an address, each after its ring subnet.
    pub(super) fn subnets(&self) -> Vec<(ScopedSubnet, IpNet)> {
        let subnet = |(ring_subnet, number): AddressKey, prefix| {
            let net = IpNet::new(address(&ring_subnet, number), prefix).ok()?;
            Some((ring_subnet, net.trunc()))
        };

        match self {
            Self::Any { sources, .. } => sources
                .iter()
                .filter_map(|one| subnet((one.ring_subnet, one.hosts.first), one.prefix))
                .collect(),
            Self::Exact(claim) => Vec::from_iter(subnet(claim.key, claim.prefix)),
            Self::Ready | Self::Removal(_) | Self::Departure => Vec::new(),
        }
    }

    /// Returns the ranges from which a transfer would satisfy the request.
    pub(super) fn needs(&self) -> Vec<RangeQuery> {
        match self {
            Self::Any { sources, holder } => {
                let space = holder.space();
                sources.iter().map(|source| source.need(space)).collect()
            }
            Self::Exact(claim) => vec![claim.need()],
            Self::Ready | Self::Removal(_) | Self::Departure => Vec::new(),
        }
    }
}

impl Claim {
    pub(super) fn address(&self) -> IpAddr {
        let (ring_subnet, number) = self.key;
        address(&ring_subnet, number)
    }

    fn need(&self) -> RangeQuery {
        let (ring_subnet, number) = self.key;
        (ring_subnet, Range::single(number), self.holder.space())
    }
}

/// Returns the response to a request, or `None` if the request must wait.
pub(super) fn grant(
    cx: &mut Context,
    searches: &mut Searches,
    kind: &RequestKind,
) -> Option<Response> {
    // A new address would withdraw the departure, which `weave reset` may already rely on.
    let is_new_address = matches!(
        kind,
        RequestKind::Any { .. } | RequestKind::Exact(Claim { running: false, .. })
    );
    if is_new_address && cx.state().leaves {
        let error = "cannot allocate an address: `weave reset` is removing this host from the \
                     mesh; to keep the host, interrupt that command or restart the daemon";
        return Some(Err(IpamError::Waiting(error.to_owned())));
    }

    let is_done = match kind {
        RequestKind::Any { sources, holder } => return grant_any(cx, searches, sources, holder),
        RequestKind::Exact(claim) => return grant_exact(cx, searches, claim),
        RequestKind::Ready => cx.state().ring_info.is_some(),
        RequestKind::Removal(peer) => cx.peers.view().of(*peer).is_none(),
        RequestKind::Departure => departure::advance(cx),
    };

    if is_done { Some(Ok(None)) } else { None }
}

/// Returns whether this peer could grant a request for any address by itself.
pub(super) fn has_free_address(cx: &Context, kind: &RequestKind) -> bool {
    let RequestKind::Any { sources, holder } = kind else {
        return false;
    };
    let has_free = |source| next_free(cx, source, holder.space(), &RangeSet::default()).is_some();
    !cx.is_fenced() && sources.iter().any(has_free)
}

/// Reserves a gateway or auxiliary address. These are shared by all hosts and never allocated
/// to a container.
pub(super) fn request_gateway(cx: &mut Context, pool: Pool, address: Option<IpAddr>) -> Response {
    let subnet = pool.subnet;
    let address = address.unwrap_or(subnet.network());

    // Docker needs a gateway address even if the network has no gateway. A placeholder takes up no
    // host address, so there is nothing to reserve.
    if address.is_unspecified() || address == subnet.network() {
        return allocated(address, subnet.prefix_len(), None);
    }
    if !subnet.contains(&address) {
        return Err(not_in_subnet(address, subnet));
    }

    let scoped = cx.state().scoped(&pool, subnet);
    let key = cx.state().address_key(scoped, address);
    let holders = cx.state().holders(&key);
    if let Some(holder) = holders.iter().find(|holder| !holder.is_gateway()) {
        return Err(in_use_here(address, holder));
    }

    // Several callers share the address, so one cancelled request must not roll it back.
    cx.ledger.hold(key, &Holder::Gateway(pool.space));
    allocated(address, subnet.prefix_len(), None)
}

/// Records that a local container uses the address of a swarm service.
pub(super) fn borrow(cx: &mut Context, claim: &Claim) -> Response {
    cx.ledger.persist(Entry::Borrow(claim.key, true));
    let undo = Entry::Borrow(claim.key, false);
    allocated(claim.address(), claim.prefix, Some(undo))
}

pub(super) fn allocated(address: IpAddr, prefix: u8, undo: Option<Entry>) -> Response {
    IpNet::new(address, prefix)
        .map(|net| Some(Granted { net, undo }))
        .map_err(|_| IpamError::Invalid(format!("invalid prefix length {prefix} for {address}")))
}

fn grant_any(
    cx: &mut Context,
    searches: &Searches,
    sources: &[Source],
    holder: &Holder,
) -> Option<Response> {
    // An earlier request for the same container may have been abandoned by its caller.
    if let Holder::Container(container, _) = holder {
        for net in cx.state().lookup(container) {
            if sources.iter().any(|source| source.contains(net.addr())) {
                return Some(Ok(Some(Granted { net, undo: None })));
            }
        }
    }

    if cx.state().ring_info.is_none() || cx.is_fenced() {
        return None;
    }

    let (source, number) = choose_address(cx, searches, sources, holder.space())?;
    let key = (source.ring_subnet, number);
    cx.ledger
        .persist(Entry::Allocate(key, source.hosts, holder.clone()));

    let address = address(&source.ring_subnet, number);
    let undo = Entry::Release(key, holder.clone());
    Some(allocated(address, source.prefix, Some(undo)))
}

/// Chooses a free address of this peer. It is a static one only if no peer has any other.
fn choose_address(
    cx: &Context,
    searches: &Searches,
    sources: &[Source],
    space: AddressSpace,
) -> Option<(Source, u128)> {
    for source in sources {
        // Static addresses are remembered only for local networks.
        let statics = match space {
            AddressSpace::Local => cx.statics_in(&source.ring_subnet),
            AddressSpace::Global => RangeSet::default(),
        };
        if let Some(number) = next_free(cx, source, space, &statics) {
            return Some((*source, number));
        }
    }

    let static_address = sources.iter().find_map(|source| {
        let number = next_free(cx, source, space, &RangeSet::default())?;
        Some((*source, number))
    })?;

    // This visits every peer's ranges, which is too slow to do for each request that is waiting.
    let is_exhausted = |source: &Source| searches.is_exhausted(cx, &source.need(space));
    if !sources.iter().all(is_exhausted) {
        return None;
    }
    Some(static_address)
}

/// Returns the next free address of a source that is neither reserved nor `avoided`.
fn next_free(
    cx: &Context,
    source: &Source,
    space: AddressSpace,
    avoided: &RangeSet,
) -> Option<u128> {
    let state = cx.state();
    let Source {
        ring_subnet, hosts, ..
    } = *source;

    let cursor = state.cursors.get(&(ring_subnet, hosts)).copied();
    let start = cursor.unwrap_or_else(|| first_address(cx, hosts));
    let first = state.next_free(&ring_subnet, hosts, start)?;

    let mut candidate = first;
    while avoided.contains(candidate) || is_reserved(cx, (ring_subnet, candidate), space) {
        candidate = state.next_free(&ring_subnet, hosts, candidate.saturating_add(1))?;
        // The search has wrapped around.
        if candidate == first {
            return None;
        }
    }
    Some(candidate)
}

/// Returns where this peer starts to allocate in a pool.
///
/// Hosts that it has yet to meet may be using the lowest addresses. Those and the highest are also
/// the usual choices for static ones.
fn first_address(cx: &Context, hosts: Range) -> u128 {
    let state = cx.state();
    let is_alone = state.total_slots() == 1 && !state.has_met_others();
    if !cx.config().may_be_stray || !is_alone {
        return hosts.first;
    }

    let random = u128::from_be_bytes(*state.owner.as_bytes()) ^ u128::from(state.generation);
    let half = hosts.len() / 2;
    let choices = (half - half / 4).max(1);
    hosts.first + half + random % choices
}

/// Returns whether a free address is reserved by a network on another host, claimed by a container
/// there, or used by a swarm task. The latter happens if the swarm manager has lost its state.
fn is_reserved(cx: &Context, key: AddressKey, space: AddressSpace) -> bool {
    if cx.state().borrowed.contains(&key) {
        return true;
    }

    // Only swarm managers allocate from the pools that tasks use.
    let is_for_swarm = space == AddressSpace::Global;
    cx.ring_peers().any(|(_, peer_state)| {
        let mut claims = peer_state.held.iter();
        peer_state.gateways.contains(&key)
            || claims.any(|claim| (claim.ring_subnet, claim.address) == key)
            || (is_for_swarm && peer_state.borrowed.binary_search(&key).is_ok())
    })
}

fn grant_exact(cx: &mut Context, searches: &mut Searches, claim: &Claim) -> Option<Response> {
    let Claim { key, holder, .. } = claim;
    let address = claim.address();
    let holders = cx.state().holders(key);
    let is_swarm_held = holders.iter().any(Holder::is_global);

    // Docker's local endpoints are anonymous, so a second request for one of their addresses is a
    // conflict. For the other holders, and for swarm addresses, it is a repetition.
    let may_repeat = is_swarm_held || matches!(holder, Holder::Container(..));
    if (may_repeat && holders.contains(holder)) || cx.state().borrowed.contains(key) {
        return Some(allocated(address, claim.prefix, None));
    }

    // A task's address is requested by both the manager and the Engine that runs the task.
    let may_share = is_swarm_held || (holder.is_global() && holders.iter().all(Holder::is_gateway));
    if let Some(other) = holders.first()
        && !may_share
    {
        return Some(Err(in_use_here(address, other)));
    }

    let is_unused = holders.is_empty();
    if is_unused && !cx.state().owns(key) {
        return grant_unowned(cx, searches, claim);
    }

    // A fenced peer must not allocate, but running containers keep their addresses.
    if is_unused && !claim.running && cx.is_fenced() {
        return None;
    }

    // For the same reason, their claims are never rolled back.
    let release = cx.ledger.hold(*key, holder);
    let undo = if claim.running { None } else { release };
    Some(allocated(address, claim.prefix, undo))
}

/// Responds to a claim for another peer's address, unless it must wait for that peer.
fn grant_unowned(cx: &mut Context, searches: &mut Searches, claim: &Claim) -> Option<Response> {
    let address = claim.address();

    // The swarm managers have already agreed on this address. Its owner transfers it on seeing the
    // claim.
    if claim.holder.is_global() {
        cx.ledger.hold(claim.key, &claim.holder);
        return Some(allocated(address, claim.prefix, None));
    }

    match searches.take_final_refusal(&claim.need())? {
        Refusal::InUse(holder) => Some(Err(IpamError::InUse { address, holder })),
        Refusal::SwarmOwned | Refusal::Unavailable(_) => Some(borrow(cx, claim)),
    }
}

fn in_use_here(address: IpAddr, holder: &Holder) -> IpamError {
    let holder = format!("{holder} on this host");
    IpamError::InUse { address, holder }
}

fn not_in_subnet(address: IpAddr, subnet: IpNet) -> IpamError {
    IpamError::Invalid(format!("address {address} is not in subnet {subnet}"))
}
