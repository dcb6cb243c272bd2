//! The allocator's sans-IO state machine.
//!
//! Feed events in through the `handle_*` methods and drain the resulting actions with
//! [`Allocator::poll_action`]. Actions must be performed in order: one that follows an
//! [`Action::Persist`] must wait until that entry is on disk.
//!
//! [`Allocator`] only routes events and requests. Its components own the state:
//!
//! | Component | Owns |
//! |---|---|
//! | `Ledger` | The durable state and the queue of actions |
//! | `Peers` | The other peers' ring states, reachability and evictions |
//! | `Fence` | The renewal of the lease |
//! | `Voting` | When to propose the next electorate |
//! | `Bootstrap` | The Paxos round |
//! | `Searches` | The requests for transfers that are in flight |
//! | `Reserves` | The pools in which this peer asks for addresses in advance |
//! | `Rejoin` | The contradictions between this peer and the others |
//! | `Takeovers` | This peer's attempt to take over a dead peer's ranges |
//! | `PendingRequests` | The requests that wait for other peers, and their deadlines |
//! | `Subnets` | The pools of Docker's networks |
//! | `Bindings` | The addresses of pools whose segment is not known yet |
//! | `Collector` | The releases that a snapshot of Docker's state may predate |
//! | `Idle` | The subnets and ranges that no network uses |
//! | `Publisher` | The records that were last published |
//!
//! The first three form the `Context`, which is passed to the others.

mod absentees;
mod bindings;
mod bootstrap;
mod collector;
mod context;
mod cut_off;
mod departure;
mod division;
mod expiry;
mod fence;
mod idle;
mod ledger;
mod peers;
mod pending;
mod publisher;
mod rejoin;
mod report;
mod request;
mod reserves;
mod search;
mod starved;
mod subnets;
mod suspects;
mod takeover;
mod tally;
mod transfer;
mod unwritable;
mod voting;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use rand::RngExt as _;
use rand_chacha::ChaCha8Rng;
use tracing::{debug, info};
use weave_common::types::{NetworkId, PeerId, SegmentId};

use self::bindings::Bindings;
use self::bootstrap::Bootstrap;
use self::collector::Collector;
use self::context::Context;
use self::idle::Idle;
pub use self::ledger::{Action, MeshCommand};
use self::pending::PendingRequests;
use self::publisher::Publisher;
use self::rejoin::Rejoin;
use self::request::{Claim, RequestKind, Source};
use self::reserves::Reserves;
use self::search::Searches;
use self::subnets::Subnets;
use self::takeover::Takeovers;
use self::voting::Voting;
use super::clock::Reading;
use super::holder::Holder;
use super::range::Range;
use super::ring::{Incarnation, PeerRingState, PoolRange};
use super::state::{Entry, State};
use super::wire::{self, Envelope, Message, RangeRequest};
use super::{
    AddressRequest, AddressSpace, Config, CreatedPools, Granted, InUse, Init, IpamError,
    IpamStatus, Pool, PoolRequest, Reconciled, Response, ScopedSubnet,
};

/// Interval of periodic maintenance.
const TICK_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum interval of periodic maintenance while the allocator is idle.
const IDLE_TICK_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum number of rounds in which the protocols react to each other before actions are returned.
const MAX_ROUNDS: usize = 4;

/// The allocator's state machine. It performs no I/O.
#[derive(Debug)]
pub struct Allocator {
    cx: Context,
    bootstrap: Bootstrap,
    searches: Searches,
    /// The latest request of each newcomer whose first ring state is still on its way.
    early_requests: BTreeMap<PeerId, (Incarnation, RangeRequest)>,
    reserves: Reserves,
    rejoin: Rejoin,
    takeovers: Takeovers,
    voting: Voting,
    idle: Idle,
    pending: PendingRequests,
    subnets: Subnets,
    bindings: Bindings,
    collector: Collector,
    publisher: Publisher,
    tick_at: Instant,
    /// Whether periodic maintenance is due.
    is_tick_due: bool,
}

/// Events and actions.
impl Allocator {
    /// Creates an allocator from its persisted state.
    pub fn new(
        config: Config,
        state: State,
        clock: Reading,
        mut rng: ChaCha8Rng,
        now: Instant,
    ) -> Self {
        let replacement = replacement_state(&config, &state);
        let is_replaced = replacement.is_some();
        let state = replacement.unwrap_or(state);

        let searches = Searches::new(rng.random::<u32>().into());
        let mut cx = Context::new(config, state, clock, rng, now);
        let bootstrap = Bootstrap::new(&cx);

        if is_replaced {
            let snapshot = Box::new(cx.state().clone());
            cx.ledger.persist(Entry::Snapshot(snapshot));
        }
        cx.ledger.persist(Entry::Started);

        // A completed `weave reset` would have deleted the journal.
        cx.ledger.stay();

        // The daemon may have stopped between recording its eviction and starting a new
        // incarnation.
        let mut takeovers = Takeovers::default();
        if cx.state().removed.contains(&cx.state().incarnation()) {
            takeovers.start_incarnation(&mut cx, 0);
        }

        Self {
            cx,
            bootstrap,
            searches,
            early_requests: BTreeMap::new(),
            reserves: Reserves::default(),
            rejoin: Rejoin::default(),
            takeovers,
            voting: Voting::default(),
            idle: Idle::default(),
            pending: PendingRequests::default(),
            subnets: Subnets::default(),
            bindings: Bindings::default(),
            collector: Collector::default(),
            publisher: Publisher::default(),
            tick_at: now + TICK_INTERVAL,
            is_tick_due: false,
        }
    }

    /// Returns the durable state.
    pub fn state(&self) -> &State {
        self.cx.state()
    }

    pub(super) fn config(&self) -> &Config {
        self.cx.config()
    }

    /// Returns this peer's current incarnation.
    pub fn incarnation(&self) -> Incarnation {
        self.state().incarnation()
    }

    /// Returns the allocator's status.
    pub fn status(&self) -> IpamStatus {
        report::status(&self.cx, &self.bootstrap, &self.pending)
    }

    /// Updates the clock reading. Between calls, time is extrapolated from `now`, which does not
    /// advance while the host is suspended.
    pub fn handle_clock(&mut self, clock: Reading, now: Instant) {
        self.cx.fence.set_clock(clock, now);
    }

    /// Sets the current time and returns the allocator, ready for a request.
    ///
    /// Requests that may have to wait are completed by an [`Action::Reply`] with the request's ID.
    pub fn at(&mut self, now: Instant) -> &mut Self {
        self.cx.set_now(now);
        // Publish the effects of the request promptly.
        self.tick_at = self.tick_at.min(now + TICK_INTERVAL);
        self
    }

    /// Handles a new, changed or withdrawn record.
    ///
    /// A peer keeps its ranges until they are taken over, even if the mesh has dropped its records.
    pub fn handle_record(&mut self, owner: PeerId, key: &[u8], value: Option<&[u8]>, now: Instant) {
        let cx = &mut self.cx;
        cx.set_now(now);

        match key {
            wire::PAXOS_KEY if owner != cx.config().me => {
                let record = value.and_then(wire::decode);
                self.bootstrap.handle_record(owner, record);
                cx.ledger.mark_dirty();
            }
            wire::RING_STATE_KEY if value.is_none() => {
                cx.peers.handle_withdrawn(cx.ledger.state(), owner);
            }
            wire::RING_STATE_KEY => {
                if let Some(peer_state) = value.and_then(wire::decode_ring_state)
                    && peer_state.is_valid()
                {
                    self.handle_ring_state(owner, peer_state);
                }
            }
            _ => {}
        }
    }

    fn handle_ring_state(&mut self, owner: PeerId, peer_state: PeerRingState) {
        let cx = &mut self.cx;
        let is_own = owner == cx.config().me;
        let recollection = peer_state.recollection();

        // The other peer may be about to wait for this one: for its consent to a takeover, or for its
        // share of a new range.
        let stalled_at = cx.ledger.stalled_at();
        if let Some(published) = stalled_at
            && !is_own
        {
            cx.ledger
                .send_unwritten(owner, &Message::Unwritable(published));
        }

        // Records under this peer's own ID are merged too: they reveal its other incarnations.
        if cx.peers.merge(cx.ledger.state(), owner, peer_state) {
            cx.ledger.mark_dirty();
        }
        if stalled_at.is_none() && is_own {
            rejoin::handle_reminder(cx, &mut self.takeovers, recollection);
        } else if stalled_at.is_none() && cx.peers.is_forgetful(owner) {
            rejoin::remind(cx, owner);
        }
    }

    /// Handles a peer becoming reachable.
    pub fn handle_reachable(&mut self, peer: PeerId, now: Instant) {
        self.cx.set_now(now);
        self.cx.peers.set_reachable(peer);
        self.cx.ledger.mark_dirty();
    }

    /// Handles a peer becoming unreachable.
    pub fn handle_unreachable(&mut self, peer: PeerId, now: Instant) {
        self.cx.set_now(now);
        self.cx.peers.set_unreachable(peer, now);
        self.early_requests.remove(&peer);
        self.cx.ledger.mark_dirty();
    }

    /// Handles a message from another peer.
    pub fn handle_message(&mut self, from: PeerId, payload: &[u8], now: Instant) {
        let cx = &mut self.cx;
        cx.set_now(now);

        let Some((generation, message)) = wire::decode::<Envelope>(payload) else {
            debug!(
                peer = cx.peers.label(from),
                "ignoring an undecodable IPAM message"
            );
            return;
        };
        let sender = Incarnation {
            peer: from,
            generation,
        };
        if let Some(published) = cx.ledger.stalled_at() {
            return unwritable::respond(cx, sender, &message, published);
        }

        cx.ledger.mark_dirty();
        match message {
            Message::RangeRequest(request) if cx.peers.view().get(&sender).is_none() => {
                self.early_requests.insert(from, (sender, request));
            }
            Message::RangeRequest(request) => transfer::handle_range_request(cx, sender, &request),
            Message::Refusal { id, reason } => self.searches.handle_refusal(from, id, reason),
            Message::EvictionCheck(id) => takeover::handle_eviction_check(cx, sender, id),
            Message::NotEvicted(confirmation) => {
                // A confirmation for an earlier incarnation says nothing about this one.
                if confirmation.incarnation == cx.state().incarnation() {
                    cx.fence.handle_confirmation(sender, &confirmation);
                    cx.peers.record_response(from);
                }
            }
            Message::Agreed(consent) => self.takeovers.handle_consent(cx, sender, &consent),
            Message::ConsentRequest(proposal) => {
                self.takeovers.handle_consent_request(from, proposal)
            }
            Message::ReserveRequest(request) => Reserves::handle_request(cx, sender, &request),
            Message::Reminder(known) => rejoin::handle_reminder(cx, &mut self.takeovers, known),
            Message::Unwritable(revision) => cx.peers.set_unwritable(from, revision),
        }
    }

    /// Handles expired timers. Call this at the time returned by [`Allocator::poll_timeout`].
    pub fn handle_timeout(&mut self, now: Instant) {
        // The components check their own deadlines in the next round.
        self.cx.set_now(now);
        self.cx.ledger.mark_dirty();

        if now >= self.tick_at {
            self.tick_at = now + TICK_INTERVAL;
            self.is_tick_due = true;
            self.cx.peers.reprocess_unfinished(self.cx.ledger.state());
        }
    }

    /// Returns when [`Allocator::handle_timeout`] is next due, and the name of that timer.
    pub fn poll_timeout(&self) -> (Instant, &'static str) {
        let timers = [
            (self.searches.poll_timeout(), "range request retry"),
            (self.pending.poll_timeout(), "request deadline"),
            (self.bootstrap.poll_timeout(), "Paxos proposal"),
        ];

        let mut earliest = (self.tick_at, "maintenance");
        for (deadline, name) in timers {
            if let Some(deadline) = deadline {
                earliest = earliest.min((deadline, name));
            }
        }
        earliest
    }

    /// Returns the next action to perform.
    pub fn poll_action(&mut self) -> Option<Action> {
        if self.cx.ledger.is_dirty() && self.store_error().is_none() {
            self.settle();
        }
        self.cx.ledger.pop_action()
    }

    /// Returns the last write error while the journal is unwritable.
    pub(super) fn store_error(&self) -> Option<&str> {
        self.cx.ledger.store_error()
    }

    /// Takes the responses that are to be sent while the journal is unwritable.
    pub fn take_unwritten_responses(&mut self) -> Vec<MeshCommand> {
        self.cx.ledger.take_unwritten_responses()
    }

    /// Takes the state before `weave reset`, if the actions just polled include a reset.
    pub(super) fn take_before_reset(&mut self) -> Option<Box<State>> {
        self.cx.ledger.take_before_reset()
    }

    /// Rolls back a `weave reset` that could not be persisted, since the containers keep running.
    ///
    /// This is safe because nothing has been published since the reset. Updates received in the
    /// meantime are processed again.
    pub(super) fn undo_reset(&mut self, before: State) {
        self.cx.ledger.undo_reset(before);
        self.cx.peers.invalidate();
    }

    /// Handles a failed journal write. `published` is the last revision that was written before.
    ///
    /// No other peer has seen the unwritten changes. Nothing is published or allocated until
    /// [`Allocator::store_recovered`] is called.
    pub fn store_failed(&mut self, error: String, published: u64) {
        self.cx.ledger.store_failed(error, published);
        self.pending.clear();
        self.searches.clear();
        self.takeovers.cancel_attempt();
        self.bootstrap.cancel_proposal();

        // The latest publications were dropped with the other actions, so they must be repeated.
        self.publisher = Publisher::default();
    }

    /// Resumes after the complete state has been written to disk, and republishes it with a higher
    /// revision.
    pub fn store_recovered(&mut self) {
        self.cx.ledger.store_recovered();
    }

    /// Processes all input, repeating for a bounded number of rounds until the state is stable.
    fn settle(&mut self) {
        for _ in 0..MAX_ROUNDS {
            self.cx.ledger.mark_clean();
            self.run_round();
            if !self.cx.ledger.is_dirty() {
                break;
            }
        }
        let is_tick = std::mem::take(&mut self.is_tick_due);

        if is_tick {
            self.reserves.replenish(&mut self.cx);
        }
        if is_tick && self.pending.has_departure() {
            departure::probe_successor(&mut self.cx);
        }

        // Publishing only now spares the other peers the intermediate states.
        let votes = self.bootstrap.votes_to_publish(&self.cx);
        self.publisher.publish(&mut self.cx, votes, is_tick);

        self.tick_at = if is_tick && self.is_idle() {
            // Only the lease and the absences of other peers need a timer.
            let interval = self.cx.fence.renewal_interval();
            self.cx.now() + interval.clamp(TICK_INTERVAL, IDLE_TICK_INTERVAL)
        } else {
            // Recent activity may need a prompt follow-up.
            self.tick_at.min(self.cx.now() + TICK_INTERVAL)
        };
    }

    /// Advances each protocol once.
    fn run_round(&mut self) {
        let cx = &mut self.cx;
        let now = cx.now();

        let had_ring = cx.state().ring_info.is_some();
        self.bootstrap.advance(cx, !self.pending.is_empty());
        if !had_ring && cx.state().ring_info.is_some() {
            self.pending.restart_transfer_timeouts(now);
        }

        // Fencing applies once another peer is on record, so the first one cannot wait for a tick.
        if !cx.state().has_met_others() {
            cx.peers.persist(&mut cx.ledger);
        }
        for peer in cx.peers.take_changed() {
            self.process_ring_state(peer);
        }

        let cx = &mut self.cx;
        cx.peers.admit_doubtful(cx.ledger.state());
        if self.is_tick_due {
            cx.peers.persist(&mut cx.ledger);
            cx.peers.update_timers(cx.ledger.state(), now);
            cx.update_ages();
            self.idle.collect(cx);
            self.rejoin.advance(cx, &mut self.takeovers);
        }
        self.voting.advance(cx, self.is_tick_due);
        cx.fence
            .renew(&mut cx.ledger, &cx.peers, self.is_tick_due, now);

        // Requests come last, so that they can use the ranges that this round has gained.
        self.takeovers.advance(cx, self.is_tick_due);
        division::transfer_shares(cx);
        self.pending
            .advance(cx, &mut self.searches, &self.bootstrap);
    }

    /// Acts on the latest ring state of a peer.
    fn process_ring_state(&mut self, peer: PeerId) {
        let cx = &mut self.cx;
        let Some(peer_state) = cx.peers.view().of(peer).cloned() else {
            return;
        };
        if peer == cx.config().me {
            return rejoin::handle_reminder(cx, &mut self.takeovers, peer_state.recollection());
        }
        if Some(peer_state.ring_id) != cx.state().ring_id() {
            return;
        }

        for range in peer_state.wanted_divisions() {
            division::divide(cx, range, false);
        }

        // Evictions precede transfers, because they decide which ones are still valid.
        let is_current = self.takeovers.handle_peer_state(cx, peer, &peer_state);
        if is_current {
            self.voting.handle_peer_state(cx, &peer_state);
            transfer::process_transfers(cx, &mut self.searches, peer, &peer_state);
        }
        if let Some((sender, request)) = self.early_requests.remove(&peer) {
            transfer::handle_range_request(cx, sender, &request);
        }
    }

    /// Returns whether no timer-driven work is in progress.
    fn is_idle(&self) -> bool {
        let state = self.state();
        let is_bootstrapping = match &state.ring_info {
            Some(ring_info) => !ring_info.settled,
            None => self.config().init != Init::Observer,
        };
        let has_requests = !self.pending.is_empty() || !self.searches.is_empty();
        let is_in_takeover = self.takeovers.is_attempting() || state.is_frozen();

        !is_bootstrapping
            && !has_requests
            && !is_in_takeover
            && state.transfers.is_empty()
            && !self.voting.is_busy()
            && !self.reserves.is_busy()
            && !self.rejoin.is_busy()
            && !self.cx.fence.is_renewing()
            && self.cx.peers.is_idle()
    }
}

/// Requests. Call [`Allocator::at`] first.
impl Allocator {
    /// Allocates a pool.
    pub(crate) fn request_pool(&mut self, request: &PoolRequest) -> Result<Pool, IpamError> {
        let pool = self.subnets.request_pool(&mut self.cx, request)?;
        self.idle.add_pool(pool.subnet);
        Ok(pool)
    }

    /// Returns whether a pool for `request` could be mistaken for that of another network, which
    /// Docker is still creating.
    pub(super) fn is_ambiguous(&self, request: &PoolRequest) -> bool {
        request.space == AddressSpace::Local
            && request
                .subnet
                .is_some_and(|subnet| self.subnets.is_creating(&self.cx, subnet))
    }

    /// Releases a pool.
    pub fn release_pool(&mut self, pool: Pool) {
        self.collector.pool_released(pool.subnet);
        self.reserves.remove_subnet(pool.subnet);
        self.subnets.release_pool(&mut self.cx, pool);
        self.bindings.pool_released(&mut self.cx, pool);
    }

    /// Records that Docker has created a network with these subnets. Later address requests are for
    /// containers.
    pub(crate) fn network_created(&mut self, subnets: &[IpNet]) -> CreatedPools {
        self.subnets.network_created(&mut self.cx, subnets)
    }

    /// Makes a pool of a new network allocate for the network's segment.
    pub fn bind_pool(&mut self, pool: Pool, network: &NetworkId, segment: &SegmentId) {
        self.bindings.bind(&mut self.cx, pool, network, segment);
        if !segment.is_named() {
            self.reserves.add_subnet(pool.subnet);
        }

        // A peer that is due no share asks for addresses while their owners are up.
        for range in self.divide_ranges(pool) {
            self.pending.prefetch(&mut self.cx, range);
        }
    }

    /// Records that Docker is about to receive an address from `pool`.
    pub(super) fn address_granted(&mut self, pool: Pool, granted: &Granted) {
        self.bindings.address_granted(&mut self.cx, pool, granted);
    }

    /// Records that Docker has created an endpoint with `address`.
    pub(super) fn endpoint_created(
        &mut self,
        address: IpNet,
        network: &NetworkId,
        segment: &SegmentId,
    ) {
        self.bindings
            .endpoint_created(&mut self.cx, address, network, segment);
    }

    /// Allocates an address.
    pub fn request_address(&mut self, id: u64, request: &AddressRequest) {
        let cx = &mut self.cx;
        let pool = request.pool;

        // A manager only repeats its pool requests when it starts, so this pool may be unknown
        // here.
        if pool.space == AddressSpace::Global {
            subnets::record_swarm_pool(cx, pool.subnet);
        }

        // The address may be on record already, and about to be collected.
        if let Some(address) = request.address {
            let key = self.subnets.address_key(cx, pool, address);
            let suspects = cx.ledger.suspects_mut();
            suspects.address_requested(key, &Holder::Docker(pool.space));
            suspects.address_requested(key, &Holder::Gateway(pool.space));
        }

        if self.subnets.is_reservation(cx, request) {
            let response = request::request_gateway(cx, pool, request.address);
            if let Ok(Some(granted)) = &response {
                self.bindings.address_reserved(cx, pool, granted.net);
            }
            self.reply(id, response);
            return;
        }

        // Swarm pools are never bound, and the network may predate this peer's state.
        self.divide_ranges(pool);

        let cx = &mut self.cx;
        let kind = match RequestKind::for_endpoint(cx, pool, request.address) {
            Ok(kind) => kind,
            Err(error) => return self.reply(id, Err(error)),
        };

        // The address is static even if the claim fails, so that its present user does not get it
        // again. A swarm's nodes name the addresses of all tasks, which does not make them static.
        if let RequestKind::Exact(claim) = &kind {
            let is_named = cx.state().segment_of(&pool).is_some();
            if is_named || !cx.is_swarm_address(claim.address()) {
                cx.ledger.persist(Entry::Static(claim.key));
            }
        }
        self.submit(id, kind);
    }

    /// Releases an address.
    pub fn release_address(&mut self, pool: Pool, address: IpAddr) {
        let key = self.subnets.address_key(&self.cx, pool, address);
        self.collector.address_released(key);
        self.bindings.address_released(pool, key);
        if pool.space == AddressSpace::Local && self.state().segment_of(&pool).is_none() {
            collector::unbound_address_released(&mut self.cx, address);
        }

        // Docker does not say what the address was used for.
        let ledger = &mut self.cx.ledger;
        let gateway = Holder::Gateway(pool.space);
        if ledger.state().holders(&key).contains(&gateway) {
            ledger.persist(Entry::Release(key, gateway));
            return;
        }

        if pool.space == AddressSpace::Local && ledger.state().borrowed.contains(&key) {
            ledger.persist(Entry::Borrow(key, false));
        }
        ledger.release_holder(key, &Holder::Docker(pool.space));
        self.retry_pending();
    }

    /// Releases the address of a swarm task that has ended without Docker releasing it.
    pub fn release_dead_task(&mut self, address: IpNet) {
        // Another IPAM driver may have allocated it, from the same subnet as a local network's.
        if !self.cx.is_swarm_address(address.addr()) {
            return;
        }

        let key = self.state().address_key(address.trunc(), address.addr());
        self.collector.address_released(key);
        collector::release_task(&mut self.cx, key);
        self.retry_pending();
    }

    /// Rolls back an allocation whose response was not delivered.
    pub(super) fn roll_back(&mut self, granted: Granted) {
        if let Some(undo) = granted.undo {
            self.cx.ledger.persist(undo);
            self.retry_pending();
        }
    }

    /// Rolls back the allocation of an address that is in use, so that the next request gets
    /// another.
    pub(super) fn skip(&mut self, granted: Granted) {
        if let Some(Entry::Release(key, holder)) = granted.undo {
            self.cx.ledger.persist(Entry::Skip(key, holder));
            self.retry_pending();
        }
    }

    /// Allocates an address for a container, or returns its existing address in the subnet.
    ///
    /// `container` is a container ID, or a name that starts with `weave:`.
    pub fn allocate(&mut self, id: u64, container: String, subnet: Option<IpNet>) {
        let subnet = subnet.unwrap_or(self.config().default_subnet);
        self.allocate_in(id, container, subnet.into());
    }

    /// Like [`Self::allocate`], for a subnet that may be on a named segment.
    pub(super) fn allocate_in(&mut self, id: u64, container: String, mut subnet: ScopedSubnet) {
        subnet.net = subnet.trunc();

        let addresses = self.state().lookup_with_keys(&container);
        if let Some(&(key, net)) = addresses
            .iter()
            .find(|(_, net)| subnet.contains(&net.addr()))
        {
            // The request shows that the address is still in use, so it must not be collected.
            let holder = Holder::Container(container, net.prefix_len());
            let suspects = self.cx.ledger.suspects_mut();
            suspects.address_requested(key, &holder);

            self.reply(id, Ok(Some(Granted { net, undo: None })));
            return;
        }

        if let Err(error) = subnets::given_subnet(&self.cx, subnet.net) {
            self.reply(id, Err(error));
            return;
        }

        let kind = RequestKind::Any {
            sources: vec![Source::new(&self.cx, subnet, Range::of_hosts(&subnet))],
            holder: Holder::Container(container, subnet.prefix_len()),
        };
        self.submit(id, kind);
    }

    /// Claims a specific address for a container. If the container is already `running` with it,
    /// the claim succeeds even if the owner does not respond.
    pub fn claim(
        &mut self,
        id: u64,
        container: String,
        address: impl Into<ScopedSubnet>,
        running: bool,
    ) {
        let address = address.into();
        let net = address.net;
        let prefix = net.prefix_len();
        let holder = Holder::Container(container, prefix);
        let key = self.state().container_key(address);
        let suspects = self.cx.ledger.suspects_mut();
        suspects.address_requested(key, &holder);

        // An address that the container already has may be one that it was allocated.
        if !running && !self.state().holders(&key).contains(&holder) {
            self.cx.ledger.persist(Entry::Static(key));
        }

        // If this host does not allocate from the subnet, there is no need to wait. Peers that do
        // will see the claim in its ring state.
        let (ring_subnet, _) = key;
        let state = self.state();
        if ring_subnet != state.range.into() && !state.owned_ranges.contains_key(&ring_subnet) {
            let undo = self.cx.ledger.hold(key, &holder);
            self.reply(id, Ok(Some(Granted { net, undo })));
            return;
        }

        let claim = Claim {
            key,
            holder,
            prefix,
            running,
        };
        self.submit(id, RequestKind::Exact(claim));
    }

    /// Returns the addresses of a container.
    pub(crate) fn lookup(&self, container: &str) -> Vec<IpNet> {
        self.state().lookup(container)
    }

    /// Releases all addresses of a container, or `only` the given one.
    pub fn release(&mut self, container: &str, only: Option<IpAddr>) {
        for (key, net) in self.state().lookup_with_keys(container) {
            if only.is_none_or(|only| only == net.addr()) {
                let holder = Holder::Container(container.to_owned(), net.prefix_len());
                self.cx.ledger.release_holder(key, &holder);
                self.retry_pending();
            }
        }
    }

    /// Returns whether applying a snapshot would neither free nor suspect anything.
    pub(super) fn is_covered_by(&self, in_use: &InUse) -> bool {
        collector::is_covered_by(&self.cx, in_use)
    }

    /// Applies a snapshot of Docker's state.
    ///
    /// The snapshot must have been started at least
    /// [`SNAPSHOT_INTERVAL`](super::gc::SNAPSHOT_INTERVAL) after the previous call.
    pub fn reconcile(&mut self, in_use: &InUse) -> Reconciled {
        self.idle.set_pools(&in_use.pools);
        self.reserves.set_subnets(&self.cx, in_use);
        let reconciled = self.collector.reconcile(&mut self.cx, in_use);
        self.retry_pending();
        reconciled
    }

    /// Frees an address early if its release may have been lost.
    ///
    /// This lets a container with a fixed address start again at once after it was stopped while
    /// the daemon was down. The caller must have checked that no endpoint has the address.
    pub(super) fn release_abandoned(&mut self, pool: Pool, address: IpAddr) {
        let key = self.subnets.address_key(&self.cx, pool, address);
        collector::release_abandoned(&mut self.cx, key);
        self.retry_pending();
    }

    /// Changes the bootstrap mode, once the swarm's managers are known.
    pub(super) fn set_init(&mut self, init: Init) {
        self.cx.set_init(init);
    }

    /// Returns how many times a swarm network has gained a free address after swarm was refused one.
    pub(super) fn swarm_recoveries(&self) -> u64 {
        self.pending.starved.recoveries()
    }

    /// Completes request `id` once the ring has been bootstrapped.
    pub(crate) fn prime(&mut self, id: u64) {
        self.submit(id, RequestKind::Ready);
    }

    /// Evicts a permanently removed peer and takes over its ranges.
    pub fn remove_peer(&mut self, id: u64, peer: PeerId) {
        if let Err(error) = self.check_removable(peer) {
            self.reply(id, Err(error));
            return;
        }

        // The peer never joined this ring, or its ranges have already been taken over.
        let latest = self.cx.peers.view().of(peer);
        let own_ring = self.state().ring_id();
        if latest.is_none_or(|latest| own_ring.is_some_and(|ring_id| ring_id != latest.ring_id)) {
            // If its ring state has been lost, it must at least not hold up takeovers or keep a vote.
            let electorate = &self.state().electorates.current;
            let mut members = electorate.absent.keys().chain(&electorate.voters);
            if members.any(|one| one.peer == peer) {
                self.cx.peers.evict(peer);
            }
            self.reply(id, Ok(None));
            return;
        }

        if self.cx.peers.evict(peer) {
            info!(
                peer = self.cx.peers.label(peer),
                "evicting a peer from the IPAM ring"
            );
        }
        self.submit(id, RequestKind::Removal(peer));
    }

    /// Leaves the ring and transfers all ranges, including addresses that are in use.
    ///
    /// If the request fails after the transfer, the peer is leaving until `cancel_reset` or a
    /// restart, so that the others evict it after a forced reset.
    pub fn reset(&mut self, id: u64) {
        info!(range = %self.state().range, "leaving the IPAM ring");
        self.cx.peers.clear_responses();
        departure::probe_successor(&mut self.cx);
        self.submit(id, RequestKind::Departure);
    }

    /// Stays in the ring after [`Self::reset`]. If the ranges have been transferred already, this
    /// peer claims the addresses that it uses, and requests new ranges when it needs them.
    pub(super) fn cancel_reset(&mut self) {
        self.pending.cancel_departures(&mut self.cx);
        self.cx.ledger.stay();
    }

    /// Completes request `id` once all earlier changes are on disk.
    pub(super) fn reply(&mut self, id: u64, response: Response) {
        self.cx.ledger.reply(id, response);
    }

    /// Fails if the peer is evidently alive, and so still allocates from its ranges.
    fn check_removable(&self, peer: PeerId) -> Result<(), IpamError> {
        if peer == self.config().me {
            let error = "a host cannot remove itself: run `weave reset` to leave the network";
            return Err(IpamError::Invalid(error.to_owned()));
        }

        if self.cx.peers.is_reachable(peer) {
            return Err(IpamError::Invalid(format!(
                "cannot remove host {}: it is still reachable; stop it first, or run \
                 `weave reset` on it",
                peer.short()
            )));
        }
        Ok(())
    }

    /// Divides each `--ip-range` of the network that has `pool`, and returns them.
    fn divide_ranges(&mut self, pool: Pool) -> Vec<PoolRange> {
        let state = self.state();
        let mut ranges = Vec::new();
        for other in state.networks.pools_with(&pool) {
            if other.range.is_some() {
                let ring_subnet = state.ring_subnet(state.scoped(&pool, other.subnet));
                ranges.push((ring_subnet, other.hosts()));
            }
        }

        for range in &ranges {
            // The shares leave first, or this peer's next address could be all of another's.
            if division::divide(&mut self.cx, *range, true) {
                division::transfer_shares(&mut self.cx);
            }
        }
        ranges
    }

    fn submit(&mut self, id: u64, kind: RequestKind) {
        self.pending
            .submit(&mut self.cx, &mut self.searches, id, kind);
    }

    /// Lets the pending requests use the addresses that have just been released.
    fn retry_pending(&mut self) {
        if !self.pending.is_empty() {
            self.cx.ledger.mark_dirty();
        }
    }
}

/// Returns the state to start with if the stored one does not fit the configuration.
fn replacement_state(config: &Config, stored: &State) -> Option<State> {
    let mut replacement = None;

    // The machine was cloned. The original keeps its ranges, and the clone must claim its
    // containers' addresses.
    if stored.owner != config.me {
        debug!(owner = %stored.owner, "the IPAM journal belongs to another peer");
        let empty = State::new(config.me, stored.range, stored.generation + 1);
        replacement = Some(empty.with_uses_of(stored));
    }

    // A new main range only takes effect if no container depends on the old one.
    let state = replacement.as_ref().unwrap_or(stored);
    let is_unused = state.leaves || state.active() == 0;
    if state.range != config.range.trunc() && is_unused {
        debug!(old = %state.range, new = %config.range, "switching to a new IPAM range");
        return Some(State::new(config.me, config.range, state.generation + 1));
    }

    replacement
}
