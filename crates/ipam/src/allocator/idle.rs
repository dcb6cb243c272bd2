//! Forgets the ring subnets and the divided ranges whose networks have been removed.
//!
//! A peer without a network in a ring subnet transfers its ranges there back to the owners of their
//! stakes. Once a peer owns exactly its stake, it closes the subnet, which changes no ownership. When
//! all have done so, the subnet is in no ring state, as if it had never been used.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use ipnet::IpNet;
use tracing::debug;

use super::context::Context;
use super::transfer::{check_can_donate, start_transfer};
use super::voting::takeover_after;
use crate::ScopedSubnet;
use crate::range::{Range, address};
use crate::ring::PoolRange;
use crate::state::Entry;

/// How long a peer keeps what no network uses. `docker compose down` is often followed by `up`.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The ring subnets and ranges that no network on this host uses.
#[derive(Debug, Default)]
pub(super) struct Idle {
    /// The subnets of Docker's networks on this host, once Docker has listed them.
    pools: Option<BTreeSet<IpNet>>,
    since: BTreeMap<PoolRange, Instant>,
}

impl Idle {
    /// Records the subnets of all of Docker's networks.
    pub(super) fn set_pools(&mut self, pools: &BTreeSet<IpNet>) {
        self.pools = Some(pools.clone());
    }

    /// Records the subnet of a network that Docker is creating.
    pub(super) fn add_pool(&mut self, subnet: IpNet) {
        if let Some(pools) = &mut self.pools {
            pools.insert(subnet);
        }
    }

    /// Gives up what has been idle for long enough.
    pub(super) fn collect(&mut self, cx: &mut Context) {
        let state = cx.state();
        let mut subnets = Vec::from_iter(state.opened());
        subnets.retain(|subnet| *subnet != state.range.into());
        let whole = |subnet: &ScopedSubnet| (*subnet, Range::of_net(subnet));

        let mut since = BTreeMap::new();
        for range in subnets.iter().map(whole).chain(state.divisions.wanted()) {
            if !self.is_in_use(cx, range) {
                since.insert(range, self.since.get(&range).copied().unwrap_or(cx.now()));
            }
        }
        self.since = since;

        self.collect_divisions(cx);
        for subnet in subnets {
            let is_divided = cx.state().divisions.within(&subnet).next().is_some();
            if is_divided || !self.since.contains_key(&whole(&subnet)) {
                continue;
            }

            // The bindings show at once that a named segment is unused. Docker's list lags behind.
            let is_unused =
                subnet.segment.is_some() || self.is_idle_for(cx, &whole(&subnet), IDLE_TIMEOUT);
            if self.is_idle_for(cx, &whole(&subnet), return_delay(cx, subnet)) {
                return_ranges(cx, subnet);
            }
            if is_unused && cx.state().can_close(&subnet) {
                debug!(subnet = %subnet.net, "closing an unused ring subnet");
                cx.ledger.persist(Entry::Close(subnet));
            }
        }
    }

    fn collect_divisions(&self, cx: &mut Context) {
        for range in Vec::from_iter(cx.state().divisions.wanted()) {
            if self.is_idle_for(cx, &range, IDLE_TIMEOUT) {
                cx.ledger.persist(Entry::Divide(range, false));
            }
        }
        if cx.state().divisions.is_empty() {
            return;
        }

        let mut unwanted: BTreeSet<_> = cx.state().divisions.unwanted().collect();
        for (_, peer_state) in cx.ring_peers() {
            for range in peer_state.wanted_divisions() {
                unwanted.remove(&range);
            }
        }
        for range in unwanted {
            cx.ledger.persist(Entry::Undivide(range));
        }
    }

    fn is_idle_for(&self, cx: &Context, range: &PoolRange, time: Duration) -> bool {
        let since = self.since.get(range);
        since.is_some_and(|since| cx.now() >= *since + time)
    }

    /// Returns whether a network or a container on this host may need addresses from a range.
    fn is_in_use(&self, cx: &Context, (subnet, range): PoolRange) -> bool {
        let state = cx.state();
        let used = state.used.get(&subnet);
        if used.is_some_and(|used| used.range(range.first..=range.last).next().is_some()) {
            return true;
        }

        if subnet.segment.is_some() {
            let mut bindings = state.bindings.values();
            return bindings.any(|one| ScopedSubnet::new(one.subnet, Some(&one.segment)) == subnet);
        }
        let first = address(&subnet, range.first);
        let has_range = |pools: &BTreeSet<IpNet>| pools.iter().any(|pool| pool.contains(&first));
        self.pools.as_ref().is_none_or(has_range) || cx.is_swarm_address(first)
    }
}

/// Returns how long this peer keeps its ranges in an idle ring subnet.
fn return_delay(cx: &Context, subnet: ScopedSubnet) -> Duration {
    // While a static address stays here, its container can start without any other host.
    let mut statics = cx.state().statics.iter();
    if statics.any(|(other, _)| *other == subnet) {
        return takeover_after(cx).max(IDLE_TIMEOUT);
    }
    IDLE_TIMEOUT
}

/// Transfers this peer's ranges in a ring subnet to the reachable owners of their stakes.
fn return_ranges(cx: &mut Context, subnet: ScopedSubnet) {
    let whole = Range::of_net(&subnet);
    let mut surplus = cx.state().owned(&subnet).into_owned();
    surplus.subtract(&cx.state().share_of(whole));
    if surplus.is_empty() {
        return;
    }

    let mut transfers = Vec::new();
    for (to, peer_state) in cx.recipients() {
        for share in peer_state.share_of(whole).iter() {
            transfers.extend(surplus.within(share).map(|range| (to, range)));
        }
    }

    for (to, range) in transfers {
        // Outdated ring states can show two owners of one stake.
        if check_can_donate(cx, to).is_ok() && cx.state().owned(&subnet).covers(range) {
            start_transfer(cx, to, subnet, range, false);
        }
    }
}
