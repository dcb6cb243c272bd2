//! Gets this peer its addresses before it needs them, while their owners are still there.
//!
//! The rule is the same for the pool of each network, and for the [stakes](crate::stake), which
//! stand for all future networks. A peer that is running low asks a richer one, which gives away at
//! most half of the difference between them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use ipnet::IpNet;
use tracing::{debug, info};

use super::context::Context;
use super::transfer::{check_can_donate, check_request, is_in_flight, start_transfer};
use crate::range::{Range, RangeSet};
use crate::ring::{Incarnation, PoolRange, Transfer};
use crate::stake::{STAKES, share_of_stake};
use crate::state::Entry;
use crate::wire::{Message, RangeRequest, ReserveRequest};
use crate::{AddressSpace, InUse, ScopedSubnet};

/// The number of reachable peers, oldest first, that ask for a stake and for swarm addresses.
const MAX_STAKEHOLDERS: usize = 64;

/// The number of free addresses that is enough for a pool of any size.
const AMPLE: u128 = 64;

/// Delay before the first request, in which a share that is already on its way can arrive. It
/// doubles with each further request, up to [`MAX_RETRY_DELAY`].
const FIRST_DELAY: Duration = Duration::from_millis(500);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(32);

/// The number of requests for which the allocator does not count as idle.
const PROMPT_REQUESTS: u32 = 3;

/// Maximum number of ranges that accompany a stake, per ring subnet.
const MAX_RANGES_WITH_STAKE: usize = 8;

/// The pools in which this peer keeps free addresses.
#[derive(Debug, Default)]
pub(super) struct Reserves {
    /// The subnets of this host's networks, other than those on named segments.
    subnets: BTreeSet<IpNet>,
    shortages: BTreeMap<PoolRange, Shortage>,
}

/// A pool in which this peer is running low, and another one may be able to help.
#[derive(Debug)]
struct Shortage {
    requests: u32,
    ask_at: Instant,
}

impl Reserves {
    /// Records the subnet of a new network that is not on a named segment.
    pub(super) fn add_subnet(&mut self, subnet: IpNet) {
        self.subnets.insert(subnet);
    }

    pub(super) fn remove_subnet(&mut self, subnet: IpNet) {
        self.subnets.remove(&subnet);
    }

    /// Takes the subnets from a snapshot of Docker's networks.
    pub(super) fn set_subnets(&mut self, cx: &Context, in_use: &InUse) {
        self.subnets.clone_from(&in_use.pools);
        for binding in cx.state().bindings.values() {
            self.subnets.remove(&binding.subnet);
        }
    }

    /// Returns whether a request is due soon.
    pub(super) fn is_busy(&self) -> bool {
        let mut shortages = self.shortages.values();
        shortages.any(|shortage| shortage.requests < PROMPT_REQUESTS)
    }

    /// Asks other peers for addresses in each pool that is running low.
    pub(super) fn replenish(&mut self, cx: &mut Context) {
        let mut previous = std::mem::take(&mut self.shortages);
        let Some(ring) = cx.state().ring() else {
            return;
        };
        if cx.state().leaves || cx.is_fenced() || cx.recipients().next().is_none() {
            return;
        }

        let parts = count_parts(cx);
        for pool @ (ring_subnet, range) in self.pools(cx) {
            let due = range.len() / parts;
            let enough = match ring_subnet {
                STAKES => due.div_ceil(2),
                _ => due.div_ceil(2).min(AMPLE),
            };
            let free = count_free(cx, pool, enough);
            if free >= enough {
                continue;
            }
            let donors = donors(cx, pool, free);
            if donors.is_empty() {
                continue;
            }

            let mut shortage = previous.remove(&pool).unwrap_or(Shortage {
                requests: 0,
                ask_at: cx.now() + FIRST_DELAY,
            });
            if cx.now() >= shortage.ask_at {
                // The donors take turns, because the richest may have no address to spare.
                let donor = donors[shortage.requests as usize % donors.len()];
                let request = RangeRequest {
                    id: 0,
                    ring,
                    need: (ring_subnet, range, AddressSpace::Local),
                    taken: cx.state().taken.get(&donor).copied(),
                };
                let request = ReserveRequest { request, free, due };
                cx.ledger
                    .send(donor.peer, &Message::ReserveRequest(request));

                shortage.requests = shortage.requests.saturating_add(1);
                let delay = FIRST_DELAY.saturating_mul(2_u32.saturating_pow(shortage.requests));
                shortage.ask_at = cx.now() + delay.min(MAX_RETRY_DELAY);
            }
            self.shortages.insert(pool, shortage);
        }
    }

    /// Gives a peer that is running low some addresses, if this one has more. No response is sent
    /// otherwise, since nothing is waiting for it.
    pub(super) fn handle_request(cx: &mut Context, to: Incarnation, asked: &ReserveRequest) {
        let request = &asked.request;
        let (ring_subnet, range, _) = request.need;
        let may_donate = check_request(cx, to, request).is_ok()
            && check_can_donate(cx, to).is_ok()
            && !is_in_flight(cx, to, request);
        if !may_donate {
            return;
        }

        let statics = cx.statics_in(&ring_subnet);
        let mut free: RangeSet = cx.state().free(&ring_subnet, range).collect();
        free.subtract(&statics);
        let len = asked.due.min(free.len().saturating_sub(asked.free) / 2);
        if len == 0 {
            debug!(peer = cx.peers.label(to.peer), "no reserve to spare");
            return;
        }

        match cx.state().spare(&ring_subnet, range, len, &statics) {
            Some(part) if ring_subnet == STAKES => give_stake(cx, to, part),
            Some(part) => start_transfer(cx, to, ring_subnet, part, false),
            None => {}
        }
    }

    /// Returns the pools in which this peer should have free addresses.
    fn pools(&self, cx: &Context) -> BTreeSet<PoolRange> {
        let state = cx.state();
        let mut pools = BTreeSet::new();

        let mut subnets = BTreeSet::<ScopedSubnet>::new();
        let own = self.subnets.iter().chain(&state.swarm_pools);
        subnets.extend(own.map(|subnet| ScopedSubnet::from(*subnet)));
        for binding in state.bindings.values() {
            subnets.insert(ScopedSubnet::new(binding.subnet, Some(&binding.segment)));
        }

        // Any node can be promoted and become the leader.
        if is_stakeholder(cx) {
            for (_, peer_state) in cx.ring_peers() {
                let swarm_pools = peer_state.swarm_pools.iter();
                subnets.extend(swarm_pools.map(|subnet| ScopedSubnet::from(*subnet)));
            }
            subnets.insert(cx.config().default_subnet.trunc().into());
            pools.insert((STAKES, Range::of_net(&STAKES)));
        }

        for subnet in subnets {
            let ring_subnet = state.ring_subnet(subnet);
            let hosts = Range::of_hosts(&subnet);
            let divided = state.divisions.within(&ring_subnet);
            let mut ranges = Vec::from_iter(divided.filter(|range| hosts.covers(*range)));

            // The ranges within the default subnet are those of other networks.
            if ranges.is_empty() || subnet == cx.config().default_subnet.trunc().into() {
                ranges.push(hosts);
            }
            pools.extend(ranges.into_iter().map(|range| (ring_subnet, range)));
        }
        pools
    }
}

/// Returns the number of parts into which a pool is divided, of which each peer is due one.
///
/// Peers beyond the third count double. They may be short-lived, and keep their part for a day
/// after they have gone.
fn count_parts(cx: &Context) -> u128 {
    let peers = cx.ring_peers().count() as u128 + 1;
    peers + peers.saturating_sub(3)
}

fn is_stakeholder(cx: &Context) -> bool {
    let me = cx.state().incarnation();
    let mut older = cx.recipients().filter(|(one, _)| one.is_older_than(&me));
    older.nth(MAX_STAKEHOLDERS - 1).is_none()
}

/// Counts this peer's free addresses in a pool, and may stop once there are `enough`.
fn count_free(cx: &Context, (ring_subnet, range): PoolRange, enough: u128) -> u128 {
    let mut count: u128 = 0;
    for run in cx.state().free(&ring_subnet, range) {
        count = count.saturating_add(run.len());
        if count >= enough {
            break;
        }
    }
    count
}

/// Returns the peers that may have more than `free` addresses of a pool to spare, richest first.
fn donors(cx: &Context, (ring_subnet, range): PoolRange, free: u128) -> Vec<Incarnation> {
    let mut donors = Vec::new();
    for (donor, peer_state) in cx.recipients() {
        let owned = peer_state.owned(&ring_subnet);
        let count: u128 = owned.within(range).map(Range::len).sum();
        if count > free + 1 {
            donors.push((count, donor));
        }
    }

    donors.sort_by_key(|(count, _)| std::cmp::Reverse(*count));
    donors.into_iter().map(|(_, donor)| donor).collect()
}

/// Transfers a part of this peer's stake, and its free addresses in the same part of each subnet
/// that it has opened. The recipient may create a network there after this peer has gone.
fn give_stake(cx: &mut Context, to: Incarnation, part: Range) {
    info!(
        peer = cx.peers.label(to.peer),
        "transferred a share of future subnets to a peer"
    );
    cx.peers.persist(&mut cx.ledger);
    cx.ledger.persist(Entry::DonateStake(Transfer {
        to,
        number: cx.state().next_transfer,
        ring_subnet: STAKES,
        range: part,
        in_use: false,
    }));

    // A part of the main range would take whole networks with it.
    let state = cx.state();
    let mut subnets = Vec::from_iter(state.opened());
    subnets.retain(|subnet| *subnet != state.range.into());
    for subnet in subnets {
        for range in free_share(cx, subnet, part) {
            start_transfer(cx, to, subnet, range, false);
        }
    }
}

/// Returns the free addresses of a ring subnet that a `stake` stands for. Each `--ip-range` is
/// divided by itself.
fn free_share(cx: &Context, subnet: ScopedSubnet, stake: Range) -> Vec<Range> {
    let state = cx.state();
    let total = state.total_slots();

    let mut share = share_of_stake(Range::of_net(&subnet), [stake], total);
    share.subtract(&state.divisions.within(&subnet).collect());
    for range in state.divisions.within(&subnet) {
        share.extend(share_of_stake(range, [stake], total).iter());
    }
    share.subtract(&cx.statics_in(&subnet));

    let free = share.iter().flat_map(|range| state.free(&subnet, range));
    let mut free = Vec::from_iter(free);
    free.sort_by_key(|run| std::cmp::Reverse(run.len()));
    free.truncate(MAX_RANGES_WITH_STAKE);
    free
}
