//! The kinds of request, and how each is satisfied from this peer's own ranges.

use std::net::IpAddr;

use ipnet::IpNet;

use super::context::Context;
use super::search::Searches;
use super::transfer::transfer_all;
use crate::common::types::PeerId;
use crate::ipam::holder::Holder;
use crate::ipam::range::{Range, address, number};
use crate::ipam::ring::PeerRingState;
use crate::ipam::state::{AddressKey, Entry};
use crate::ipam::wire::{RangeQuery, Refusal};
use crate::ipam::{AddressSpace, Granted, IpamError, Pool, Response};

/// What a request is waiting for.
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
    ring_subnet: IpNet,
    hosts: Range,
    /// The length of the subnet's prefix.
    prefix: u8,
}

impl Source {
    pub(super) fn new(cx: &Context, subnet: &IpNet, hosts: Range) -> Self {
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

    fn has(&self, address: IpAddr) -> bool {
        let number = number(address);
        self.ring_subnet.contains(&address)
            && (self.hosts.first..=self.hosts.last).contains(&number)
    }
}

impl RequestKind {
    /// Returns the ranges from which a transfer would satisfy the request.
    pub(super) fn needs(&self) -> Vec<RangeQuery> {
        match self {
            Self::Any { sources, holder } => {
                let space = holder.space();
                sources
                    .iter()
                    .map(|source| (source.ring_subnet, source.hosts, space))
                    .collect()
            }
            Self::Exact(claim) => vec![claim.need()],
            Self::Ready | Self::Removal(_) | Self::Departure => Vec::new(),
        }
    }
}

impl Claim {
    fn need(&self) -> RangeQuery {
        let (ring_subnet, number) = self.key;
        (ring_subnet, Range::new(number, number), self.holder.space())
    }
}

/// Returns the response to a request, or `None` if the request must wait.
pub(super) fn grant(
    cx: &mut Context,
    searches: &mut Searches,
    kind: &RequestKind,
) -> Option<Response> {
    match kind {
        RequestKind::Any { sources, holder } => {
            // An earlier request for the same container may have been abandoned by its caller.
            if let Holder::Container(container, _) = holder
                && let Some(net) = cx
                    .state()
                    .lookup(container)
                    .into_iter()
                    .find(|net| sources.iter().any(|source| source.has(net.addr())))
            {
                return Some(Ok(Some(Granted { net, undo: None })));
            }
            sources
                .iter()
                .find_map(|source| grant_any(cx, *source, holder))
        }
        RequestKind::Exact(claim) => grant_exact(cx, searches, claim),
        RequestKind::Ready => cx.state().ring_info.is_some().then_some(Ok(None)),
        RequestKind::Removal(peer) => {
            let done = cx.peers.view().of(*peer).is_none();
            done.then_some(Ok(None))
        }
        RequestKind::Departure => {
            // Retry: a takeover may have been in progress, or not yet known to the other peers.
            if has_ranges_to_transfer(cx) {
                transfer_all(cx);
            }
            let done = cx.state().transfers.is_empty() && !has_ranges_to_transfer(cx);
            done.then_some(Ok(None))
        }
    }
}

/// Reserves a gateway or auxiliary address. These are shared by all hosts and never allocated
/// to a container.
pub(super) fn request_gateway(cx: &mut Context, pool: Pool, address: Option<IpAddr>) -> Response {
    let subnet = pool.subnet;
    let is_placeholder = address.is_none_or(|a| a.is_unspecified() || a == subnet.network());
    let address = address.unwrap_or(subnet.network());
    if !is_placeholder {
        if !subnet.contains(&address) {
            return Err(IpamError::Invalid(format!(
                "address {address} is not in subnet {subnet}"
            )));
        }
        let key = cx.state().address_key(&subnet, address);
        let mut holders = cx.state().holders(&key).iter();
        if let Some(holder) = holders.find(|holder| !holder.is_gateway()) {
            let holder = format!("{holder} on this host");
            return Err(IpamError::InUse { address, holder });
        }
        cx.ledger.hold(key, &Holder::Gateway(pool.space));
    }
    // Several callers share the address, so one cancelled request must not roll it back.
    allocated(address, subnet.prefix_len(), None)
}

/// Records that a local container uses the address of a swarm service.
pub(super) fn borrow(cx: &mut Context, key: AddressKey, prefix: u8) -> Response {
    cx.ledger.persist(Entry::Borrow(key, true));
    let undo = Entry::Borrow(key, false);
    allocated(address(&key.0, key.1), prefix, Some(undo))
}

pub(super) fn allocated(address: IpAddr, prefix: u8, undo: Option<Entry>) -> Response {
    IpNet::new(address, prefix)
        .map(|net| Some(Granted { net, undo }))
        .map_err(|_| IpamError::Invalid(format!("invalid prefix length {prefix} for {address}")))
}

/// Returns whether this departing peer still owns ranges that another peer could accept.
fn has_ranges_to_transfer(cx: &Context) -> bool {
    let owns = !cx.state().owned(&cx.state().range).is_empty();
    let is_recipient = |peer: &PeerId| {
        let peer_state = cx.peers.view().of(*peer);
        peer_state.is_none_or(|peer_state| Some(peer_state.ring_id) == cx.state().ring_id())
    };
    owns && !cx.is_fenced() && cx.peers.reachable().any(is_recipient)
}

fn grant_any(cx: &mut Context, source: Source, holder: &Holder) -> Option<Response> {
    let Source {
        ring_subnet,
        hosts,
        prefix,
    } = source;
    cx.state().ring_info.as_ref()?;
    if cx.is_fenced() {
        return None;
    }
    let cursor = cx.state().cursors.get(&(ring_subnet, hosts)).copied();
    let cursor = cursor.unwrap_or(hosts.first);
    let free = next_free(cx, ring_subnet, hosts, cursor, holder.space())?;
    let key = (ring_subnet, free);
    cx.ledger
        .persist(Entry::Allocate(key, hosts, holder.clone()));
    let undo = Entry::Release(key, holder.clone());
    Some(allocated(address(&ring_subnet, free), prefix, Some(undo)))
}

/// Returns the next free address that is neither reserved by a network on another host nor used
/// by a swarm task. The latter matters if the swarm manager has lost its state.
fn next_free(
    cx: &Context,
    ring_subnet: IpNet,
    hosts: Range,
    cursor: u128,
    space: AddressSpace,
) -> Option<u128> {
    let first = cx.state().next_free(&ring_subnet, hosts, cursor)?;
    let mut next = first;
    loop {
        let key = (ring_subnet, next);
        let is_taken = |peer_state: &PeerRingState| {
            // Only swarm managers allocate from the pools that tasks use.
            let of_task = || peer_state.borrowed.binary_search(&key).is_ok();
            peer_state.gateways.contains(&key) || space != AddressSpace::Local && of_task()
        };
        let mut peer_states = cx.members().map(|(_, peer_state)| peer_state);
        if !cx.state().borrowed.contains(&key) && !peer_states.any(is_taken) {
            return Some(next);
        }
        next = cx
            .state()
            .next_free(&ring_subnet, hosts, next.saturating_add(1))?;
        if next == first {
            return None;
        }
    }
}

fn grant_exact(cx: &mut Context, searches: &mut Searches, claim: &Claim) -> Option<Response> {
    let Claim {
        key,
        ref holder,
        prefix,
        running,
    } = *claim;
    let wanted = address(&key.0, key.1);
    let holders = cx.state().holders(&key);
    let (is_repeat, global) = (holders.contains(holder), holder.is_global());
    let idle = holders.is_empty();
    let by_swarm = !idle && holders.iter().any(Holder::is_global);
    let named = matches!(holder, Holder::Container(..));
    if is_repeat && (global || named || by_swarm) || cx.state().borrowed.contains(&key) {
        return Some(allocated(wanted, prefix, None));
    }
    if !(idle || by_swarm || global && holders.iter().all(Holder::is_gateway)) {
        let holder = holders.first().map(ToString::to_string);
        return Some(Err(IpamError::InUse {
            address: wanted,
            holder: format!(
                "{} on this host",
                holder.unwrap_or_else(|| "an unknown holder".to_owned())
            ),
        }));
    }
    if cx.state().owns(&key) || !idle {
        // A fenced peer must not allocate, but running containers keep their addresses.
        if cx.is_fenced() && idle && !running {
            return None;
        }
        let undo = cx.ledger.hold(key, holder).filter(|_| !running);
        return Some(allocated(wanted, prefix, undo));
    }
    if global {
        // The swarm managers have already agreed on this address. Its owner transfers it on
        // seeing the claim.
        cx.ledger.hold(key, holder);
        return Some(allocated(wanted, prefix, None));
    }
    Some(match searches.take_final_refusal(&claim.need())? {
        Refusal::InUse(holder) => Err(IpamError::InUse {
            address: wanted,
            holder,
        }),
        Refusal::SwarmOwned | Refusal::Unavailable(_) => borrow(cx, key, prefix),
    })
}
