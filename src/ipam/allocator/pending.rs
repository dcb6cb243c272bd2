//! Requests that wait for a transfer, the ring bootstrap or a takeover.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use ipnet::IpNet;

use crate::common::types::PeerId;
use crate::ipam::allocator::Allocator;
use crate::ipam::holder::Holder;
use crate::ipam::range::{Range, address, number};
use crate::ipam::ring::PeerRingState;
use crate::ipam::state::{AddressKey, Entry};
use crate::ipam::wire::{RangeQuery, Refusal};
use crate::ipam::{AddressSpace, Granted, IpamError, Response};

/// How long a request waits for a transfer. Keeps Docker's call under two seconds, including the
/// round trip.
const TRANSFER_TIMEOUT: Duration = Duration::from_millis(1900);

/// Extended timeout, measured from the arrival of a request.
///
/// It applies while a reachable peer has not responded, for example because its CPU or disk is
/// busy, and while this peer is fenced. It is longer than the mesh takes to detect a dead link, and
/// shorter than the deadline for plugin calls (see `docker/plugin/calls.rs`).
const SLOW_PEER_TIMEOUT: Duration = Duration::from_secs(6);

/// Interval for checking whether a slow peer is still reachable.
const SLOW_PEER_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How long an address request blocks Docker while waiting for the ring bootstrap. The wait for a
/// transfer starts afterwards.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(5);

/// How long an operator's command waits for the bootstrap, a takeover, or the acknowledgement of
/// transfers.
const OPERATOR_TIMEOUT: Duration = Duration::from_secs(8);

/// Maximum number of pending requests.
const MAX_PENDING: usize = 4096;

/// A request that cannot be completed yet.
#[derive(Debug)]
pub(crate) struct PendingRequest {
    pub(crate) kind: RequestKind,
    pub(crate) deadline: Instant,
    arrived: Instant,
}

/// What a request is waiting for.
#[derive(Debug, Clone)]
pub(crate) enum RequestKind {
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
pub(crate) struct Claim {
    pub(crate) key: AddressKey,
    pub(crate) holder: Holder,
    pub(crate) prefix: u8,
    /// Whether the container already uses the address.
    pub(crate) running: bool,
}

/// The allocatable addresses of one subnet.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Source {
    pub(crate) ring_subnet: IpNet,
    pub(crate) hosts: Range,
    /// The length of the subnet's prefix.
    pub(crate) prefix: u8,
}

impl Source {
    fn has(&self, address: IpAddr) -> bool {
        let number = number(address);
        self.ring_subnet.contains(&address)
            && (self.hosts.first..=self.hosts.last).contains(&number)
    }
}

impl RequestKind {
    /// Returns the ranges from which a transfer would satisfy the request.
    pub(crate) fn needs(&self) -> Vec<RangeQuery> {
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

impl Allocator {
    /// Completes a request immediately if possible, and queues it otherwise.
    pub(crate) fn submit(&mut self, id: u64, kind: RequestKind) {
        if let Some(response) = self.grant(&kind) {
            return self.reply(id, response);
        }
        if self.pending.len() >= MAX_PENDING {
            let error = format!("too many pending IPAM requests (limit {MAX_PENDING}): try again");
            return self.reply(id, Err(IpamError::Waiting(error)));
        }
        let time_limit = match kind {
            RequestKind::Ready | RequestKind::Removal(_) | RequestKind::Departure => {
                OPERATOR_TIMEOUT
            }
            _ if self.state.ring_info.is_none() => BOOTSTRAP_TIMEOUT,
            _ => TRANSFER_TIMEOUT,
        };
        let pending = PendingRequest {
            kind,
            deadline: self.now + time_limit,
            arrived: self.now,
        };
        self.pending.insert(id, pending);
        self.dirty = true;
    }

    /// Gives requests that were waiting for the bootstrap the full timeout for a transfer.
    pub(crate) fn restart_transfer_timeouts(&mut self) {
        let deadline = self.now + TRANSFER_TIMEOUT;
        let waiting = self.pending.values_mut();
        for pending in waiting.filter(|pending| !pending.kind.needs().is_empty()) {
            pending.deadline = deadline;
        }
    }

    fn grant(&mut self, kind: &RequestKind) -> Option<Response> {
        match kind {
            RequestKind::Any { sources, holder } => {
                // An earlier request for the same container may have been abandoned by its caller.
                if let Holder::Container(container, _) = holder
                    && let Some(net) = self
                        .lookup(container)
                        .into_iter()
                        .find(|net| sources.iter().any(|source| source.has(net.addr())))
                {
                    return Some(Ok(Some(Granted { net, undo: None })));
                }
                sources
                    .iter()
                    .find_map(|source| self.grant_any(*source, holder))
            }
            RequestKind::Exact(claim) => self.grant_exact(claim),
            RequestKind::Ready => self.state.ring_info.is_some().then_some(Ok(None)),
            RequestKind::Removal(peer) => {
                let done = self.view.of(*peer).is_none();
                done.then_some(Ok(None))
            }
            RequestKind::Departure => {
                // Retry: a takeover may have been in progress, or not yet known to the other peers.
                if self.has_ranges_to_transfer() {
                    self.transfer_all();
                }
                let done = self.state.transfers.is_empty() && !self.has_ranges_to_transfer();
                done.then_some(Ok(None))
            }
        }
    }

    /// Returns whether this departing peer still owns ranges that another peer could accept.
    fn has_ranges_to_transfer(&self) -> bool {
        let owns = !self.state.owned(&self.state.range).is_empty();
        let is_recipient = |peer: &PeerId| {
            let peer_state = self.view.of(*peer);
            peer_state.is_none_or(|peer_state| Some(peer_state.ring_id) == self.ring_id())
        };
        owns && !self.is_fenced() && self.reachable.iter().any(is_recipient)
    }

    fn grant_any(&mut self, source: Source, holder: &Holder) -> Option<Response> {
        let Source {
            ring_subnet,
            hosts,
            prefix,
        } = source;
        self.state.ring_info.as_ref()?;
        if self.is_fenced() {
            return None;
        }
        let cursor = self.state.cursors.get(&(ring_subnet, hosts)).copied();
        let cursor = cursor.unwrap_or(hosts.first);
        let free = self.next_free(ring_subnet, hosts, cursor, holder.space())?;
        let key = (ring_subnet, free);
        self.persist(Entry::Allocate(key, hosts, holder.clone()));
        let undo = Entry::Release(key, holder.clone());
        Some(allocated(address(&ring_subnet, free), prefix, Some(undo)))
    }

    /// Returns the next free address that is neither reserved by a network on another host nor used
    /// by a swarm task. The latter matters if the swarm manager has lost its state.
    fn next_free(
        &self,
        ring_subnet: IpNet,
        hosts: Range,
        cursor: u128,
        space: AddressSpace,
    ) -> Option<u128> {
        let first = self.state.next_free(&ring_subnet, hosts, cursor)?;
        let mut next = first;
        loop {
            let key = (ring_subnet, next);
            let is_taken = |peer_state: &PeerRingState| {
                // Only swarm managers allocate from the pools that tasks use.
                let of_task = || peer_state.borrowed.binary_search(&key).is_ok();
                peer_state.gateways.contains(&key) || space != AddressSpace::Local && of_task()
            };
            let mut peer_states = self.members().map(|(_, peer_state)| peer_state);
            if !self.state.borrowed.contains(&key) && !peer_states.any(is_taken) {
                return Some(next);
            }
            next = self
                .state
                .next_free(&ring_subnet, hosts, next.saturating_add(1))?;
            if next == first {
                return None;
            }
        }
    }

    fn grant_exact(&mut self, claim: &Claim) -> Option<Response> {
        let Claim {
            key,
            ref holder,
            prefix,
            running,
        } = *claim;
        let wanted = address(&key.0, key.1);
        let holders = self.state.holders(&key);
        let (is_repeat, global) = (holders.contains(holder), holder.is_global());
        let idle = holders.is_empty();
        let by_swarm = !idle && holders.iter().any(Holder::is_global);
        let named = matches!(holder, Holder::Container(..));
        if is_repeat && (global || named || by_swarm) || self.state.borrowed.contains(&key) {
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
        if self.state.owns(&key) || !idle {
            // A fenced peer must not allocate, but running containers keep their addresses.
            if self.is_fenced() && idle && !running {
                return None;
            }
            let undo = self.hold(key, holder).filter(|_| !running);
            return Some(allocated(wanted, prefix, undo));
        }
        if global {
            // The swarm managers have already agreed on this address. Its owner transfers it on
            // seeing the claim.
            self.hold(key, holder);
            return Some(allocated(wanted, prefix, None));
        }
        let need = claim.need();
        let response = self
            .searches
            .get(&need)?
            .responses
            .values()
            .flatten()
            .find(|response| !matches!(response, Refusal::Unavailable(_)))?
            .clone();
        self.searches.remove(&need);
        Some(match response {
            Refusal::InUse(holder) => Err(IpamError::InUse {
                address: wanted,
                holder,
            }),
            Refusal::SwarmOwned | Refusal::Unavailable(_) => self.borrow(key, prefix),
        })
    }

    /// Records a holder of an address. Returns the entry that undoes this, or `None` if the holder
    /// was already recorded.
    pub(crate) fn hold(&mut self, key: AddressKey, holder: &Holder) -> Option<Entry> {
        if self.state.holders(&key).contains(holder) {
            return None;
        }
        self.persist(Entry::Hold(key, holder.clone()));
        Some(Entry::Release(key, holder.clone()))
    }

    /// Records that a local container uses the address of a swarm service.
    fn borrow(&mut self, key: AddressKey, prefix: u8) -> Response {
        self.persist(Entry::Borrow(key, true));
        let undo = Entry::Borrow(key, false);
        allocated(address(&key.0, key.1), prefix, Some(undo))
    }

    /// Completes the pending requests that can be satisfied, requests transfers for the rest, and
    /// expires those past their deadline.
    pub(crate) fn process_pending(&mut self) {
        let is_fenced = self.is_fenced();
        let mut needs: BTreeSet<RangeQuery> = BTreeSet::new();
        let waiting: Vec<(u64, RequestKind)> = self
            .pending
            .iter()
            .map(|(id, pending)| (*id, pending.kind.clone()))
            .collect();
        for (id, kind) in waiting {
            if let Some(response) = self.grant(&kind) {
                self.pending.remove(&id);
                self.reply(id, response);
                continue;
            }
            // A transfer would not help a fenced peer.
            if !(is_fenced && matches!(kind, RequestKind::Any { .. })) {
                needs.extend(kind.needs());
            }
        }
        self.searches.retain(|need, _| needs.contains(need));
        for need in needs {
            self.advance_search(need);
        }
        let now = self.now;
        let late: Vec<u64> = self
            .pending
            .iter()
            .filter(|(_, pending)| pending.deadline <= now)
            .map(|(id, _)| *id)
            .collect();
        for id in late {
            let Some(mut pending) = self.pending.remove(&id) else {
                continue;
            };
            let response = self.expire(&pending.kind);
            let is_patient = now < pending.arrived + SLOW_PEER_TIMEOUT;
            // After a power failure, the other peers may be about to start as well.
            let may_help = is_fenced || self.waits_for_slow_peer(&pending.kind);
            if response.is_err() && is_patient && may_help {
                pending.deadline = now + SLOW_PEER_POLL_INTERVAL;
                self.pending.insert(id, pending);
            } else {
                self.reply(id, response);
            }
        }
    }

    fn waits_for_slow_peer(&self, kind: &RequestKind) -> bool {
        let needs = kind.needs();
        let searches = needs.iter().filter_map(|need| self.searches.get(need));
        let mut responses = searches.flat_map(|search| &search.responses);
        responses.any(|(peer, response)| response.is_none() && self.reachable.contains(peer))
    }

    fn expire(&mut self, kind: &RequestKind) -> Response {
        match kind {
            RequestKind::Exact(claim) => {
                let wanted = address(&claim.key.0, claim.key.1);
                if claim.running {
                    self.hold(claim.key, &claim.holder);
                    return allocated(wanted, claim.prefix, None);
                }
                if self.is_swarm_address(wanted) && claim.holder.space() == AddressSpace::Local {
                    return self.borrow(claim.key, claim.prefix);
                }
                Err(self.allocation_error(kind, &wanted.to_string()))
            }
            RequestKind::Any { sources, .. } => {
                let ends: Vec<_> = sources
                    .iter()
                    .map(|source| {
                        let end = |number| address(&source.ring_subnet, number);
                        format!("{} to {}", end(source.hosts.first), end(source.hosts.last))
                    })
                    .collect();
                Err(self.allocation_error(kind, &ends.join(" or ")))
            }
            RequestKind::Ready => Err(IpamError::NoQuorum(self.bootstrap_reason())),
            RequestKind::Removal(peer) => {
                Err(IpamError::Waiting(self.takeover_delay_reason(*peer)))
            }
            // No member of the ring is reachable.
            RequestKind::Departure if self.state.transfers.is_empty() && !self.is_frozen() => {
                Ok(None)
            }
            RequestKind::Departure if self.state.transfers.is_empty() => Err(IpamError::Waiting(
                "cannot transfer this host's IP ranges while another peer's ranges are being \
                 taken over: try again"
                    .to_owned(),
            )),
            RequestKind::Departure => Err(IpamError::Waiting(
                "this host's IP ranges were transferred, but the recipient has not acknowledged \
                 them yet"
                    .to_owned(),
            )),
        }
    }

    /// Returns whether the address is in the subnet of a swarm network.
    pub(crate) fn is_swarm_address(&self, address: IpAddr) -> bool {
        let theirs = self
            .members()
            .flat_map(|(_, peer_state)| &peer_state.swarm_pools);
        let mut pools = self.state.swarm_pools.iter().chain(theirs);
        pools.any(|pool| pool.contains(&address))
    }

    fn allocation_error(&self, kind: &RequestKind, pool: &str) -> IpamError {
        if self.state.ring_info.is_none() {
            return IpamError::NoQuorum(self.bootstrap_reason());
        }
        if self.is_fenced() {
            return IpamError::NoQuorum(self.fencing_reason());
        }
        let mut reasons = Vec::new();
        let needs = kind.needs();
        for search in needs.iter().filter_map(|need| self.searches.get(need)) {
            let outstanding = search.outstanding.map(|(peer, _)| peer);
            let responses = search
                .responses
                .iter()
                .filter(|(peer, _)| Some(**peer) != outstanding);
            reasons.extend(responses.map(|(peer, response)| {
                let response = response
                    .as_ref()
                    .map_or_else(|| "did not respond".to_owned(), ToString::to_string);
                format!("{} {response}", self.name(*peer))
            }));
            reasons.extend(
                outstanding.map(|peer| format!("{} has not responded yet", self.name(peer))),
            );
        }
        if let Some(ring_id) = self.ring_id() {
            let owners = |(ring_subnet, range, _): &RangeQuery| {
                self.view.owners(ring_id, ring_subnet, *range)
            };
            for (peer, _) in needs.iter().flat_map(owners) {
                if !self.reachable.contains(&peer) && peer != self.config.me {
                    let name = self.name(peer);
                    reasons.push(format!(
                        "{name} cannot be reached (if it was removed permanently, run \
                         `weave rmpeer {peer}`)"
                    ));
                }
            }
        }
        // A peer may give the same reason for several subnets.
        let mut seen = BTreeSet::new();
        reasons.retain(|reason| seen.insert(reason.clone()));
        if reasons.is_empty() {
            let known =
                |(ring_subnet, range, _): &RangeQuery| self.owners_known(ring_subnet, *range);
            reasons.push(if needs.iter().all(known) {
                "this host has no free addresses, and no other peer is known to have any".to_owned()
            } else {
                self.owners_missing()
            });
        }
        IpamError::Exhausted {
            pool: pool.to_owned(),
            reason: reasons.join(", "),
        }
    }

    /// Explains why the owner of the requested addresses is unknown. Lists all unreachable members,
    /// since any of them may know the owner if this host has lost its state.
    fn owners_missing(&self) -> String {
        let missing = "this host has no free addresses, and the owners of the remaining ranges \
                       are not known yet";
        let unreachable: Vec<_> = self
            .members()
            .filter(|(peer, _)| !self.reachable.contains(peer))
            .map(|(_, peer_state)| peer_state.nickname.as_ref())
            .collect();
        if unreachable.is_empty() {
            missing.to_owned()
        } else {
            format!("{missing}: {} cannot be reached", unreachable.join(", "))
        }
    }

    fn owners_known(&self, ring_subnet: &IpNet, range: Range) -> bool {
        let mut owned = self.state.owned(ring_subnet).into_owned();
        for (_, peer_state) in self.members() {
            owned.extend(peer_state.owned(ring_subnet).iter());
        }
        owned.covers(range)
    }

    pub(crate) fn name(&self, peer: PeerId) -> String {
        match self.view.of(peer) {
            Some(peer_state) => peer_state.nickname.to_string(),
            None => peer.short(),
        }
    }

    fn takeover_delay_reason(&self, peer: PeerId) -> String {
        let unreachable: Vec<String> = self
            .view
            .incarnations(peer)
            .flat_map(|(incarnation, _)| self.required(*incarnation))
            .filter(|peer| !self.reachable.contains(peer))
            .map(|peer| format!("{} ({peer})", self.name(peer)))
            .collect();
        let name = self.name(peer);
        if unreachable.is_empty() {
            return format!("the takeover of the IP ranges of {name} continues in the background");
        }
        format!(
            "cannot take over the IP ranges of {name} while other peers that may have received \
             some of them are unreachable: {}; reconnect those peers, or remove them too",
            unreachable.join(", ")
        )
    }

    pub(crate) fn pending_counts(&self) -> BTreeMap<String, usize> {
        let mut counts = BTreeMap::new();
        for pending in self.pending.values() {
            let kind = match pending.kind {
                RequestKind::Any { .. } => "allocate",
                RequestKind::Exact(_) => "claim",
                RequestKind::Ready => "prime",
                RequestKind::Removal(_) => "rmpeer",
                RequestKind::Departure => "reset",
            };
            *counts.entry(kind.to_owned()).or_default() += 1;
        }
        counts
    }
}

pub(crate) fn allocated(address: IpAddr, prefix: u8, undo: Option<Entry>) -> Response {
    IpNet::new(address, prefix)
        .map(|net| Some(Granted { net, undo }))
        .map_err(|_| IpamError::Invalid(format!("invalid prefix length {prefix} for {address}")))
}
