//! The allocator's durable state and its transitions.
//!
//! Every change is a single [`Entry`], which is applied in memory and appended to the journal.
//! Recovery replays the entries that reached the disk, so each change is atomic.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use weave_common::types::{NetworkId, PeerId, SegmentId};

use super::clock::Reading;
use super::divisions::Divisions;
use super::electorate::{Electorate, Electorates};
use super::holder::Holder;
use super::network_pools::NetworkPools;
use super::paxos::Ballot;
use super::pools::Pool;
use super::range::{Range, RangeSet, address, number};
use super::ring::{
    Epoch, Extension, Held, Incarnation, PeerRingState, PoolRange, RingId, Run, TakeoverProposal,
    Transfer,
};
use super::scoped_subnet::ScopedSubnet;
use super::stake::{STAKES, share_of_slots, share_of_stake};
use super::statics::StaticAddresses;
use super::table::Table;
use super::{AddressSpace, Config, wire};

/// A ring subnet and an address within it.
pub type AddressKey = (ScopedSubnet, u128);

/// The ring that this peer belongs to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RingInfo {
    /// The identifier of the ring.
    pub ring_id: RingId,
    /// The latest ring epoch known to this peer.
    pub epoch: Epoch,
    /// Number of slots into which every ring subnet is initially divided.
    pub total: u16,
    /// The slots of the ring that this peer owns.
    pub slots: BTreeSet<u16>,
    /// Whether this peer knows if it is an initial peer. It may learn of the ring before it learns
    /// the list of initial peers.
    pub settled: bool,
}

/// The persisted copy of another peer's ring state, without the volatile fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredPeerState {
    /// The revision of the ring state.
    pub revision: u64,
    /// The ring state, kept encoded to save memory in large rings.
    peer_state: Box<[u8]>,
}

impl StoredPeerState {
    /// Encodes the durable fields of a ring state.
    pub(super) fn of(peer_state: &PeerRingState) -> Self {
        Self {
            revision: peer_state.revision,
            peer_state: Vec::from(wire::encode_ring_state(&peer_state.without_volatile())).into(),
        }
    }

    /// Decodes the ring state. Returns `None` if it is malformed.
    pub(super) fn peer_state(&self) -> Option<PeerRingState> {
        wire::decode_stored_ring_state(&self.peer_state)
    }
}

/// The named segment for which one of Docker's pools allocates.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Binding {
    /// The pool's network.
    pub network: NetworkId,
    /// The pool's subnet.
    pub subnet: IpNet,
    /// The network's segment.
    pub segment: SegmentId,
}

/// All durable state of the allocator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    /// The peer that owns the state.
    pub owner: PeerId,
    /// The main range.
    pub range: IpNet,
    /// The generation number of this peer's incarnation.
    pub generation: u64,
    /// Incremented by every change that must be published.
    pub revision: u64,
    /// When this peer's lease began.
    pub contact: Option<Reading>,
    /// The hosts that vote, and those that are absent.
    pub electorates: Electorates,
    /// The number of the last electorate that this incarnation adopted before it had obligations, and
    /// that does not list it as absent.
    pub joined: u64,
    /// The number of the current electorate when this peer first accepted a transfer in its lease.
    pub accepted_in: Option<u64>,
    /// The other peers' ring states, so that a dead peer's ranges are still known after all
    /// remaining peers restart.
    pub seen: Table<Incarnation, StoredPeerState>,
    /// The ring, once it has been bootstrapped.
    pub ring_info: Option<RingInfo>,
    /// The highest Paxos ballot promised.
    pub promised: Ballot,
    /// The last Paxos ballot and value accepted.
    pub accepted: Option<(Ballot, Vec<Incarnation>)>,
    /// This peer's ranges in the ring subnets that it has opened (started to use).
    pub owned_ranges: BTreeMap<ScopedSubnet, RangeSet>,
    /// The addresses in use on this host and their holders, by ring subnet. This peer claims those
    /// that it does not own, except for gateways.
    pub used: BTreeMap<ScopedSubnet, BTreeMap<u128, Vec<Holder>>>,
    /// The position at which the search for a free address resumes, per pool. It moves back to a
    /// released address, except in a swarm's pools.
    pub cursors: BTreeMap<(ScopedSubnet, Range), u128>,
    /// Outgoing transfers that have not been acknowledged.
    pub transfers: Vec<Transfer>,
    /// The sequence number of the next transfer.
    pub next_transfer: u64,
    /// The sequence number of the last transfer accepted from each donor.
    pub taken: BTreeMap<Incarnation, u64>,
    /// Incarnations whose ranges any peer has taken over in this epoch, or that an electorate still
    /// names. The ring states of all others are obsolete because of their epoch.
    pub removed: BTreeSet<Incarnation>,
    /// The subset of `removed` that this peer is responsible for advertising.
    pub announced: BTreeSet<Incarnation>,
    /// Whether this peer is leaving permanently. Cleared when it allocates or claims an address.
    pub leaves: bool,
    /// The unfinished takeover to which this peer has consented.
    pub agreed: Option<TakeoverProposal>,
    /// Addresses of swarm services that local containers use. The managers are responsible for
    /// them.
    pub borrowed: BTreeSet<AddressKey>,
    /// The subnets of swarm networks, if this host is a swarm manager.
    pub swarm_pools: BTreeSet<IpNet>,
    /// The subnets of this host's networks, each with its cluster-wide name or an empty string.
    pub subnets: BTreeSet<(String, IpNet)>,
    /// The networks that have several pools.
    pub networks: NetworkPools,
    /// The static addresses that were requested on this host, or on one that it has taken over.
    pub statics: StaticAddresses,
    /// The pools of named segments, by serial number.
    pub bindings: BTreeMap<u32, Binding>,
    /// The ranges that are divided among the slots.
    pub divisions: Divisions,
    /// For each transfer of a stake in `transfers`, the ring subnets that it does not extend to.
    /// The journal has these in [`Entry::Excepted`], after the snapshot.
    #[serde(skip)]
    pub excepted: BTreeMap<u64, BTreeSet<ScopedSubnet>>,
    /// The static addresses that this peer owned in an outdated journal, until they have an owner
    /// again. The journal has these in [`Entry::Forfeited`], after the snapshot.
    #[serde(skip)]
    pub forfeited: BTreeSet<AddressKey>,
}

/// A journal entry: one atomic change to the durable state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Entry {
    /// A Paxos ballot was promised, and possibly a value accepted.
    Vote(Ballot, Option<(Ballot, Vec<Incarnation>)>),
    /// The ring was bootstrapped or joined.
    JoinRing(RingInfo),
    /// A holder uses the address, whether or not this peer owns it.
    Hold(AddressKey, Holder),
    /// A free address in the pool was allocated to a holder.
    Allocate(AddressKey, Range, Holder),
    /// The holder released the address.
    Release(AddressKey, Holder),
    /// A local container started (`true`) or stopped using a swarm service's address.
    Borrow(AddressKey, bool),
    /// This peer is leaving permanently.
    Leave,
    /// A range was transferred to another peer.
    Donate(Transfer),
    /// The recipient acknowledged all transfers up to this sequence number.
    Acknowledged(Incarnation, u64),
    /// Transfers from a peer were accepted.
    Accept(Incarnation, Vec<Transfer>),
    /// This peer proposed or consented to a takeover.
    Agree(TakeoverProposal),
    /// The agreed takeover was aborted.
    AbortTakeover,
    /// This peer took over the ranges of an incarnation.
    TakeOver {
        /// The evicted incarnation.
        incarnation: Incarnation,
        /// The evictions that it had been advertising.
        announced: BTreeSet<Incarnation>,
        /// The evicted incarnation's slots.
        slots: BTreeSet<u16>,
        /// The evicted incarnation's ranges in all ring subnets that any peer has opened.
        owned_ranges: BTreeMap<ScopedSubnet, RangeSet>,
    },
    /// Another peer took over the ranges of an incarnation.
    Removed(Incarnation),
    /// The ring entered a new epoch. This peer owns nothing in it unless it consented to the
    /// takeover that started it, or is spared.
    EnterEpoch(Epoch),
    /// This peer was evicted or lost its state, and starts an incarnation with this generation
    /// number.
    NewIncarnation(u64),
    /// The subnet of a swarm network was added (`true`) or removed.
    SwarmPool(IpNet, bool),
    /// The subnet of a named or unnamed network was added (`true`) or removed.
    Subnet((String, IpNet), bool),
    /// Replaces the entire state. Written at the start of a journal and when the main range
    /// changes.
    Snapshot(Box<State>),
    /// The ring states of other peers changed.
    StoredPeerState(Vec<(Incarnation, StoredPeerState)>),
    /// The lease was renewed at this time.
    Contact(Reading),
    /// The daemon started. Increments the revision, so that new publications supersede old ones.
    Started,
    /// A network with several pools was added (`true`) or removed.
    Network(BTreeSet<Pool>, bool),
    /// Like `Release`, but the search for a free address does not return to this address.
    Skip(AddressKey, Holder),
    /// The address was requested as a static one.
    Static(AddressKey),
    /// The pool with this serial number belongs to a named segment.
    Bind(u32, Binding),
    /// The pool with this serial number was released.
    Unbind(u32),
    /// This peer is no longer leaving.
    Stay,
    /// The range was divided among the slots, and this peer has a network there (`true`) or not.
    Divide(PoolRange, bool),
    /// No peer has a network with the divided range.
    Undivide(PoolRange),
    /// This peer does not use the ring subnet, in which it owns exactly its stake.
    Close(ScopedSubnet),
    /// This peer proposed or accepted an electorate.
    AcceptElectorate(Electorate),
    /// At this time, this peer learned that the electorate was chosen.
    AdoptElectorate(Electorate, Reading),
    /// A part of this peer's stake was transferred to another peer.
    DonateStake(Transfer),
    /// The transfer of a stake was accepted, which does not extend to these ring subnets.
    AcceptStake(Incarnation, Transfer, BTreeSet<ScopedSubnet>),
    /// Completes a snapshot with [`State::excepted`].
    Excepted(BTreeMap<u64, BTreeSet<ScopedSubnet>>),
    /// Replaces [`State::forfeited`].
    Forfeited(BTreeSet<AddressKey>),
}

impl State {
    /// Creates an empty state.
    ///
    /// `generation` must exceed that of the peer's earlier incarnations. Unix time in milliseconds
    /// is suitable.
    pub fn new(owner: PeerId, range: IpNet, generation: u64) -> Self {
        Self {
            owner,
            range: range.trunc(),
            generation,
            revision: 0,
            contact: None,
            electorates: Electorates::default(),
            joined: 0,
            accepted_in: None,
            seen: Table::default(),
            ring_info: None,
            promised: Ballot::default(),
            accepted: None,
            owned_ranges: BTreeMap::new(),
            used: BTreeMap::new(),
            cursors: BTreeMap::new(),
            transfers: Vec::new(),
            next_transfer: 1,
            taken: BTreeMap::new(),
            removed: BTreeSet::new(),
            announced: BTreeSet::new(),
            leaves: false,
            agreed: None,
            borrowed: BTreeSet::new(),
            swarm_pools: BTreeSet::new(),
            subnets: BTreeSet::new(),
            networks: NetworkPools::default(),
            statics: StaticAddresses::default(),
            bindings: BTreeMap::new(),
            divisions: Divisions::default(),
            excepted: BTreeMap::new(),
            forfeited: BTreeSet::new(),
        }
    }

    /// Keeps this state's ring ownership, but copies the addresses and subnets in use from `other`.
    #[must_use]
    pub(super) fn with_uses_of(self, other: &Self) -> Self {
        let other = other.clone();
        Self {
            used: other.used,
            borrowed: other.borrowed,
            swarm_pools: other.swarm_pools,
            subnets: other.subnets,
            networks: other.networks,
            statics: other.statics,
            bindings: other.bindings,
            ..self
        }
    }

    /// Applies a change.
    pub fn apply(&mut self, entry: &Entry) {
        // This depends on the state before the change.
        let is_public = self.is_public(entry);

        match entry {
            // The ring and this peer's place in it.
            Entry::Vote(promised, accepted) => {
                self.promised = *promised;
                self.accepted = accepted.clone();
            }
            Entry::JoinRing(ring_info) => self.join_ring(ring_info),
            Entry::NewIncarnation(generation) => self.start_incarnation(*generation),
            Entry::Forfeited(keys) => self.forfeited.clone_from(keys),
            Entry::Leave => self.leaves = true,
            Entry::Stay => self.leaves = false,
            Entry::StoredPeerState(updates) => self.seen.extend(updates.clone()),
            Entry::Contact(at) => {
                self.contact = Some(*at);
                self.accepted_in = None;
                self.electorates.record_age(*at);
            }
            Entry::AcceptElectorate(proposal) => self.electorates.accepted.push(proposal.clone()),
            Entry::AdoptElectorate(chosen, at) => self.adopt_electorate(chosen, *at),

            // Addresses and networks.
            Entry::Hold(key, holder) => self.hold(*key, holder),
            Entry::Allocate(key, pool, holder) => self.allocate(*key, *pool, holder),
            Entry::Release(key, holder) => {
                self.release(*key, holder);
                self.rewind(*key, holder);
            }
            Entry::Skip(key, holder) => self.release(*key, holder),
            Entry::Static(key) => self.statics.insert(*key),
            Entry::Borrow(key, present) => {
                put(&mut self.borrowed, *key, *present);
                // A task's address looks static until its subnet is known to be the swarm's.
                self.statics.remove(key);
            }
            Entry::SwarmPool(pool, present) => put(&mut self.swarm_pools, *pool, *present),
            Entry::Subnet(named, present) => put(&mut self.subnets, named.clone(), *present),
            Entry::Network(pools, true) => self.networks.add_network(pools.clone()),
            Entry::Network(pools, false) => self.networks.remove_network(pools),
            Entry::Bind(serial, binding) => _ = self.bindings.insert(*serial, binding.clone()),
            Entry::Unbind(serial) => _ = self.bindings.remove(serial),
            Entry::Close(ring_subnet) => self.close(ring_subnet),

            // Transfers.
            Entry::Divide(range, is_wanted) => self.divide(*range, *is_wanted),
            Entry::Undivide(range) => self.divisions.remove(range),
            Entry::Donate(transfer) => self.donate(transfer),
            Entry::Accept(donor, transfers) => self.accept(*donor, transfers),
            Entry::Acknowledged(recipient, number) => self.acknowledge(*recipient, *number),
            Entry::DonateStake(transfer) => self.donate_stake(transfer),
            Entry::AcceptStake(donor, transfer, excepted) => {
                self.accept_stake(*donor, transfer, excepted);
            }
            Entry::Excepted(excepted) => self.excepted.clone_from(excepted),

            // Takeovers.
            Entry::Agree(proposal) => self.agreed = Some(*proposal),
            Entry::AbortTakeover => self.agreed = None,
            Entry::TakeOver {
                incarnation,
                announced,
                slots,
                owned_ranges,
            } => {
                self.announce_evictions(announced);
                self.take_over(slots, owned_ranges);
                self.announce_evictions([incarnation]);
            }
            Entry::Removed(incarnation) => self.forget(*incarnation),
            Entry::EnterEpoch(epoch) => self.enter_epoch(*epoch),

            Entry::Snapshot(state) => *self = State::clone(state),
            Entry::Started => {}
        }

        let transfers = &self.transfers;
        self.excepted
            .retain(|number, _| transfers.iter().any(|one| one.number == *number));

        if is_public {
            self.revision += 1;
        }
    }

    /// Returns whether a change must be published immediately.
    fn is_public(&self, entry: &Entry) -> bool {
        match entry {
            // Other peers need not know when owned addresses are allocated or released.
            Entry::Hold(key, holder) => {
                self.leaves || self.opens(key) || holder.is_gateway() || !self.owns(key)
            }
            Entry::Release(key, holder) | Entry::Skip(key, holder) => {
                holder.is_gateway() || !self.owns(key)
            }
            Entry::Allocate(key, ..) => self.leaves || self.opens(key),
            Entry::Static(key) => !self.statics.contains(key),
            Entry::Vote(..)
            | Entry::Bind(..)
            | Entry::Unbind(_)
            | Entry::Borrow(..)
            | Entry::Network(..)
            | Entry::Excepted(_)
            | Entry::Forfeited(_)
            | Entry::StoredPeerState(..) => false,
            Entry::Contact(_) => self.accepted_in.is_some(),
            // This peer's own proposals are published in its ring state.
            Entry::Agree(proposal) => proposal.taker.peer == self.owner,
            Entry::AbortTakeover => self.own_proposal().is_some(),
            _ => true,
        }
    }

    /// Returns whether using this address would open its ring subnet.
    fn opens(&self, key: &AddressKey) -> bool {
        !self.owned_ranges.contains_key(&key.0)
    }

    /// Returns the ring subnet for `subnet`: the main range if that contains it and no named
    /// segment has it, otherwise the subnet itself.
    pub(crate) fn ring_subnet(&self, subnet: ScopedSubnet) -> ScopedSubnet {
        if subnet.segment.is_none() && self.range.contains(&subnet.net) {
            return self.range.into();
        }
        ScopedSubnet {
            net: subnet.trunc(),
            ..subnet
        }
    }

    /// Returns the named segment to which a pool is bound.
    pub(super) fn segment_of(&self, pool: &Pool) -> Option<&SegmentId> {
        let binding = self.bindings.get(&pool.serial?)?;
        Some(&binding.segment)
    }

    /// Returns one of the subnets of the network that has `pool`, with that network's scope.
    pub(super) fn scoped(&self, pool: &Pool, subnet: IpNet) -> ScopedSubnet {
        ScopedSubnet::new(subnet, self.segment_of(pool))
    }

    /// Returns the key for an address in `subnet`.
    pub(super) fn address_key(
        &self,
        subnet: impl Into<ScopedSubnet>,
        address: IpAddr,
    ) -> AddressKey {
        (self.ring_subnet(subnet.into()), number(address))
    }

    /// Returns the key of a container's address, given with its prefix length.
    pub(super) fn container_key(&self, net: ScopedSubnet) -> AddressKey {
        if net.segment.is_none() && self.range.contains(&net.addr()) {
            return (self.range.into(), number(net.addr()));
        }
        self.address_key(net, net.addr())
    }

    /// Returns the addresses of a container.
    pub(crate) fn lookup(&self, container: &str) -> Vec<IpNet> {
        let found = self.lookup_with_keys(container);
        found.into_iter().map(|(_, net)| net).collect()
    }

    /// Returns the addresses of a container, each with its key.
    pub(super) fn lookup_with_keys(&self, container: &str) -> Vec<(AddressKey, IpNet)> {
        let mut found = Vec::new();
        for (key, holders) in self.in_use() {
            for holder in holders {
                if let Holder::Container(name, prefix) = holder
                    && name == container
                    && let Ok(net) = IpNet::new(address(&key.0, key.1), *prefix)
                {
                    found.push((key, net));
                }
            }
        }
        found
    }

    /// Returns this peer's ranges in a ring subnet, whether or not it has opened the subnet.
    pub fn owned(&self, ring_subnet: &ScopedSubnet) -> Cow<'_, RangeSet> {
        match self.owned_ranges.get(ring_subnet) {
            Some(owned) => Cow::Borrowed(owned),
            None => Cow::Owned(self.share_of(Range::of_net(ring_subnet))),
        }
    }

    /// Returns the part of `area` that this peer's stake stands for.
    pub(super) fn share_of(&self, area: Range) -> RangeSet {
        match (self.owned_ranges.get(&STAKES), &self.ring_info) {
            (_, None) => RangeSet::default(),
            (Some(stake), Some(ring_info)) => share_of_stake(area, stake.iter(), ring_info.total),
            (None, Some(ring_info)) => share_of_slots(area, &ring_info.slots, ring_info.total),
        }
    }

    /// Returns the number of slots in the ring, or 0 without one.
    pub(super) fn total_slots(&self) -> u16 {
        self.ring_info.as_ref().map_or(0, |ring| ring.total)
    }

    /// Iterates over the real ring subnets that this peer has opened.
    pub(super) fn opened(&self) -> impl Iterator<Item = ScopedSubnet> {
        let ring_subnets = self.owned_ranges.keys().copied();
        ring_subnets.filter(|ring_subnet| *ring_subnet != STAKES)
    }

    /// Returns whether this peer's stake may differ from its slots.
    pub(super) fn has_opened_stakes(&self) -> bool {
        self.owned_ranges.contains_key(&STAKES)
    }

    /// Returns whether other peers may depend on this incarnation, because it has owned ranges,
    /// taken some over, or voted.
    pub(super) fn has_obligations(&self) -> bool {
        let ring_info = self.ring_info.as_ref();
        let has_slots = ring_info.is_some_and(|ring_info| !ring_info.slots.is_empty());
        let has_owned = has_slots || !self.owned_ranges.is_empty() || !self.taken.is_empty();
        has_owned || !self.announced.is_empty() || self.votes_in(self.electorates.iter())
    }

    /// Returns whether this peer has ever known another peer of the ring. A stored ring state without
    /// an extension does not count, because the version that stored it cannot read newer entries.
    pub(super) fn has_met_others(&self) -> bool {
        if self.seen.is_empty() {
            return !self.removed.is_empty() || self.epoch() != Epoch::default();
        }
        let mut stored = self.seen.iter().filter_map(|(_, one)| one.peer_state());
        stored.any(|peer_state| peer_state.extension.is_some())
    }

    /// Iterates over the voters of an electorate that have not been evicted.
    pub(super) fn voters<'a>(
        &'a self,
        electorate: &'a Electorate,
    ) -> impl Iterator<Item = &'a Incarnation> {
        electorate.voters.difference(&self.removed)
    }

    /// Returns whether an incarnation with these `slots` has a vote in an electorate.
    pub(super) fn has_vote(
        &self,
        electorate: &Electorate,
        incarnation: &Incarnation,
        slots: &BTreeSet<u16>,
    ) -> bool {
        match self.voters(electorate).next() {
            Some(_) => electorate.voters.contains(incarnation),
            None => !slots.is_empty(),
        }
    }

    /// Returns whether this peer has a vote in any of the `electorates`.
    pub(super) fn votes_in<'a>(
        &self,
        mut electorates: impl Iterator<Item = &'a Electorate>,
    ) -> bool {
        self.ring_info.as_ref().is_some_and(|ring_info| {
            electorates.any(|one| self.has_vote(one, &self.incarnation(), &ring_info.slots))
        })
    }

    /// Returns whether closing a ring subnet would change nothing but the size of the ring state.
    pub(super) fn can_close(&self, ring_subnet: &ScopedSubnet) -> bool {
        let initial = self.share_of(Range::of_net(ring_subnet));
        let mut transfers = self.transfers.iter();
        self.ring_info.is_some()
            && self.owned_ranges.get(ring_subnet) == Some(&initial)
            && !transfers.any(|transfer| transfer.ring_subnet == *ring_subnet)
    }

    /// Returns whether an incarnation has been evicted, or this peer has consented to its eviction.
    pub(super) fn has_agreed_to_evict(&self, incarnation: Incarnation) -> bool {
        self.removed.contains(&incarnation)
            || self
                .agreed
                .is_some_and(|agreed| agreed.incarnation == incarnation)
    }

    /// Returns the takeover that this peer is proposing.
    fn own_proposal(&self) -> Option<TakeoverProposal> {
        self.agreed.filter(|agreed| agreed.taker.peer == self.owner)
    }

    /// Returns whether this peer consented to the takeover that started `epoch`.
    pub(super) fn has_agreed_to(&self, epoch: Epoch) -> bool {
        self.agreed.is_some_and(|agreed| agreed.next == epoch)
    }

    /// Returns whether this peer keeps its ranges in a later `epoch` without having consented.
    pub(super) fn is_spared_by(&self, epoch: Epoch) -> bool {
        // This peer may have dealt with a peer that is known to be gone, so it must not miss the end
        // of that takeover.
        let is_waiting = self.agreed.is_some_and(|agreed| agreed.known_gone);
        epoch.spares(self.epoch(), self.joined) && !is_waiting
    }

    /// Returns whether this peer owns an address.
    pub(super) fn owns(&self, key: &AddressKey) -> bool {
        self.owned(&key.0).contains(key.1)
    }

    /// Iterates over the runs of addresses in `range` that are owned and unused.
    pub(super) fn free(
        &self,
        ring_subnet: &ScopedSubnet,
        range: Range,
    ) -> impl Iterator<Item = Range> {
        let used = self.used.get(ring_subnet);
        let owned: Vec<Range> = self.owned(ring_subnet).within(range).collect();

        owned.into_iter().flat_map(move |owned| {
            let used_here = used
                .into_iter()
                .flat_map(move |used| used.range(owned.first..=owned.last));
            gaps(owned, used_here.map(|(&address, _)| address))
        })
    }

    /// Returns the first free address in `range` at or after `cursor`, wrapping around at the end.
    pub(super) fn next_free(
        &self,
        ring_subnet: &ScopedSubnet,
        range: Range,
        cursor: u128,
    ) -> Option<u128> {
        let first_free = |range: Range| {
            if !range.is_valid() {
                return None;
            }
            self.free(ring_subnet, range).next().map(|run| run.first)
        };

        let from_cursor = Range::new(cursor.max(range.first), range.last);
        first_free(from_cursor).or_else(|| first_free(range))
    }

    /// Selects addresses in `range` to transfer: the end of the longest free run, limited to half of
    /// the free addresses and to `max_len`, but at least one. Selects `avoided` ones only if no others
    /// are free.
    pub(super) fn spare(
        &self,
        ring_subnet: &ScopedSubnet,
        range: Range,
        max_len: u128,
        avoided: &RangeSet,
    ) -> Option<Range> {
        let mut preferred: RangeSet = self.free(ring_subnet, range).collect();
        preferred.subtract(avoided);

        let longest = preferred.iter().max_by_key(|run| run.len());
        let run = longest.or_else(|| self.free(ring_subnet, range).next())?;

        // Halving every run would fragment the ring further with each host that joins.
        let half = preferred.len().max(run.len()).div_ceil(2);
        let len = run.len().min(half).min(max_len).max(1);
        Some(Range::new(run.last - (len - 1), run.last))
    }

    /// Returns the addresses of a ring subnet that are in use on this host.
    pub(super) fn used_addresses(&self, ring_subnet: &ScopedSubnet) -> RangeSet {
        let used = self.used.get(ring_subnet).into_iter().flatten();
        used.map(|(address, _)| Range::single(*address)).collect()
    }

    /// Returns the local holders of an address, whether or not this peer owns it.
    pub(crate) fn holders(&self, key: &AddressKey) -> &[Holder] {
        self.used
            .get(&key.0)
            .and_then(|used| used.get(&key.1))
            .map_or(&[], Vec::as_slice)
    }

    /// Iterates over all addresses in use on this host and their holders.
    pub(super) fn in_use(&self) -> impl Iterator<Item = (AddressKey, &[Holder])> {
        self.used.iter().flat_map(|(ring_subnet, used)| {
            used.iter()
                .map(|(&address, holders)| ((*ring_subnet, address), holders.as_slice()))
        })
    }

    /// Iterates over the addresses that this peer uses but does not own, and therefore claims.
    /// Empty if the peer is leaving.
    pub fn held(&self) -> impl Iterator<Item = Held> {
        let mut held = Vec::new();
        if !self.leaves {
            for (ring_subnet, used) in &self.used {
                // Visit only the ranges of other peers: nearly all used addresses are owned.
                for range in self.unowned(ring_subnet).iter() {
                    for (&address, holders) in used.range(range.first..=range.last) {
                        held.extend(claim_for(*ring_subnet, address, holders));
                    }
                }
            }
        }
        held.into_iter()
    }

    /// Returns the addresses of a ring subnet that this peer does not own.
    fn unowned(&self, ring_subnet: &ScopedSubnet) -> RangeSet {
        let mut unowned = RangeSet::from_iter([Range::of_net(ring_subnet)]);
        unowned.subtract(&self.owned(ring_subnet));
        unowned
    }

    /// Counts the owned addresses that are in use in a ring subnet.
    pub(super) fn count_used(&self, ring_subnet: &ScopedSubnet) -> u64 {
        let Some(used) = self.used.get(ring_subnet) else {
            return 0;
        };
        self.owned(ring_subnet)
            .iter()
            .map(|range| used.range(range.first..=range.last).count())
            .sum::<usize>() as u64
    }

    /// Counts the addresses in use, excluding those held only as gateways.
    pub fn active(&self) -> usize {
        self.in_use()
            .filter(|(_, holders)| !holders.iter().all(Holder::is_gateway))
            .count()
    }

    /// Returns this peer's current incarnation.
    pub(crate) fn incarnation(&self) -> Incarnation {
        Incarnation {
            peer: self.owner,
            generation: self.generation,
        }
    }

    /// Returns whether transfers are suspended for a takeover.
    pub(super) fn is_frozen(&self) -> bool {
        self.agreed.is_some()
    }

    pub(super) fn ring_id(&self) -> Option<RingId> {
        self.ring_info.as_ref().map(|ring_info| ring_info.ring_id)
    }

    /// Returns the ID and epoch of this peer's ring.
    pub(crate) fn ring(&self) -> Option<(RingId, Epoch)> {
        Some((self.ring_id()?, self.epoch()))
    }

    /// Returns the latest ring epoch known to this peer.
    pub(super) fn epoch(&self) -> Epoch {
        match &self.ring_info {
            Some(ring_info) => ring_info.epoch,
            None => Epoch::default(),
        }
    }

    /// Builds the ring state to publish. Returns `None` before the ring is bootstrapped.
    pub(super) fn to_peer_state(&self, config: &Config, run: Run) -> Option<PeerRingState> {
        let ring_info = self.ring_info.as_ref()?;

        let owned_ranges = self
            .owned_ranges
            .iter()
            .map(|(ring_subnet, owned)| (*ring_subnet, owned.iter().collect()));
        let used_counts = self
            .owned_ranges
            .keys()
            .map(|ring_subnet| (*ring_subnet, self.count_used(ring_subnet)))
            .filter(|(_, count)| *count > 0);
        let gateways = self
            .in_use()
            .filter(|(_, holders)| holders.iter().any(Holder::is_gateway))
            .map(|(key, _)| key);

        let electorates = &self.electorates;
        let mut advertised = Vec::new();
        if !electorates.accepted.is_empty() || self.votes_in(electorates.iter()) {
            advertised.extend(electorates.iter().cloned());
        }

        Some(PeerRingState {
            nickname: config.nickname.as_str().into(),
            takeover_after: config.takeover_after,
            generation: self.generation,
            revision: self.revision,
            // The publisher numbers the publications.
            sequence: 0,
            ring_id: ring_info.ring_id,
            epoch: ring_info.epoch,
            range: self.range,
            slots_total: ring_info.total,
            slots: ring_info.slots.clone(),
            owned_ranges: owned_ranges.collect(),
            transfers: self.transfers.clone().into(),
            next_transfer: self.next_transfer,
            taken: self.taken.iter().map(|(donor, n)| (*donor, *n)).collect(),
            // Evictions that were learned from other peers are advertised by those peers.
            removed: self.announced.iter().copied().collect(),
            takeover: self.own_proposal().map(Box::new),
            leaves: self.leaves,
            held: self.held().collect(),
            gateways: gateways.collect(),
            borrowed: self.borrowed.iter().copied().collect(),
            swarm_pools: self.swarm_pools.iter().copied().collect(),
            subnets: self.subnets.iter().cloned().collect(),
            used: used_counts.collect(),
            statics: self.statics.iter().copied().collect(),
            divided: self.divisions.flags().collect(),
            joined: self.joined,
            accepted_in: self.accepted_in,
            electorate: electorates.current.number,
            electorates: advertised.into(),
            extension: Some(Extension {
                run,
                excepted: self.excepted.clone().into_iter().collect(),
            }),
        })
    }

    /// Returns this peer's ranges in a ring subnet for changing. On first use, they follow from its
    /// stake.
    fn open(&mut self, ring_subnet: &ScopedSubnet) -> &mut RangeSet {
        if !self.owned_ranges.contains_key(ring_subnet) {
            let initial = self.share_of(Range::of_net(ring_subnet));
            self.owned_ranges.insert(*ring_subnet, initial);
        }
        self.owned_ranges.entry(*ring_subnet).or_default()
    }

    fn join_ring(&mut self, ring_info: &RingInfo) {
        // Only add new slots: parts of the existing ones may have been transferred already.
        let new_slots = match &self.ring_info {
            Some(previous) => &ring_info.slots - &previous.slots,
            None => ring_info.slots.clone(),
        };
        for (ring_subnet, owned) in &mut self.owned_ranges {
            let area = Range::of_net(ring_subnet);
            owned.extend(share_of_slots(area, &new_slots, ring_info.total).iter());
        }

        self.ring_info = Some(ring_info.clone());
    }

    fn adopt_electorate(&mut self, chosen: &Electorate, at: Reading) {
        if !self.has_obligations() && !chosen.absent.contains_key(&self.incarnation()) {
            self.joined = chosen.number;
        }

        for incarnation in self.electorates.current.dropped_by(chosen) {
            let stored = self.seen.get(incarnation);
            let peer_state = stored.and_then(StoredPeerState::peer_state);
            if peer_state.is_some_and(|peer_state| peer_state.epoch < self.epoch()) {
                self.seen.remove(incarnation);
            }
        }
        self.electorates.adopt(chosen, at);
    }

    fn divide(&mut self, (ring_subnet, range): PoolRange, is_wanted: bool) {
        let mut unsettled = RangeSet::from_iter([range]);
        unsettled.subtract(&self.used_addresses(&ring_subnet));

        // A static address stays on the host that has used it.
        for (subnet, address) in self.statics.iter() {
            if *subnet == ring_subnet {
                unsettled.remove(Range::single(*address));
            }
        }
        self.divisions
            .insert((ring_subnet, range), is_wanted, unsettled);
    }

    fn hold(&mut self, key: AddressKey, holder: &Holder) {
        // A host that attaches containers again is no longer leaving.
        if !holder.is_gateway() {
            self.leaves = false;
        }

        let (ring_subnet, address) = key;
        if self.owns(&key) {
            self.open(&ring_subnet);
            self.divisions.settle(&ring_subnet, Range::single(address));
        }

        let used = self.used.entry(ring_subnet).or_default();
        let holders = used.entry(address).or_default();
        if !holders.contains(holder) {
            holders.push(holder.clone());
        }
    }

    fn allocate(&mut self, key: AddressKey, pool: Range, holder: &Holder) {
        self.leaves = false;
        self.hold(key, holder);

        let (ring_subnet, address) = key;
        self.cursors
            .insert((ring_subnet, pool), address.saturating_add(1));
    }

    fn release(&mut self, key: AddressKey, holder: &Holder) {
        let used = self.used.get_mut(&key.0);
        let Some(holders) = used.and_then(|used| used.get_mut(&key.1)) else {
            return;
        };
        holders.retain(|other| other != holder);
        if holders.is_empty() {
            self.release_all(key);
        }
    }

    fn release_all(&mut self, (ring_subnet, address): AddressKey) {
        let used = self.used.entry(ring_subnet).or_default();
        used.remove(&address);
        if used.is_empty() {
            self.used.remove(&ring_subnet);
        }
    }

    /// Makes the search for a free address resume no later than at a released one.
    ///
    /// Docker's request does not identify the container. A restarted one keeps its address because
    /// Docker's own allocator grants the lowest that is free, except in a swarm, where it reuses
    /// addresses as late as possible (libnetwork `ipamapi.AllocSerialPrefix`).
    /// See `tests/findings/address_request_names_no_container.sh`.
    fn rewind(&mut self, (ring_subnet, address): AddressKey, holder: &Holder) {
        if holder.space() == AddressSpace::Global {
            return;
        }

        for ((subnet, pool), cursor) in &mut self.cursors {
            if *subnet == ring_subnet && pool.contains(address) {
                *cursor = address.min(*cursor);
            }
        }
    }

    fn close(&mut self, ring_subnet: &ScopedSubnet) {
        self.owned_ranges.remove(ring_subnet);
        self.cursors.retain(|(subnet, _), _| subnet != ring_subnet);
    }

    fn donate(&mut self, transfer: &Transfer) {
        self.open(&transfer.ring_subnet).remove(transfer.range);
        self.divisions.settle(&transfer.ring_subnet, transfer.range);

        // The recipient becomes responsible for the swarm service that uses the address.
        if transfer.in_use {
            self.release_all((transfer.ring_subnet, transfer.range.first));
        }

        self.next_transfer = self.next_transfer.max(transfer.number + 1);
        self.transfers.push(transfer.clone());
    }

    fn accept(&mut self, donor: Incarnation, transfers: &[Transfer]) {
        self.accepted_in
            .get_or_insert(self.electorates.current.number);
        for transfer in transfers {
            self.open(&transfer.ring_subnet).insert(transfer.range);
            self.divisions.settle(&transfer.ring_subnet, transfer.range);

            let last_accepted = self.taken.entry(donor).or_default();
            *last_accepted = transfer.number.max(*last_accepted);
        }
    }

    fn donate_stake(&mut self, transfer: &Transfer) {
        // A claimed address becomes this peer's with a stake, which does not open its subnet.
        for ring_subnet in Vec::from_iter(self.used.keys().copied()) {
            self.open(&ring_subnet);
        }

        let opened = self.opened().collect();
        self.excepted.insert(transfer.number, opened);
        self.donate(transfer);
    }

    fn accept_stake(
        &mut self,
        donor: Incarnation,
        transfer: &Transfer,
        excepted: &BTreeSet<ScopedSubnet>,
    ) {
        // Once a subnet is open, the stake no longer decides what this peer owns there.
        for ring_subnet in excepted {
            self.open(ring_subnet);
        }

        let total = self.total_slots();
        for (ring_subnet, owned) in &mut self.owned_ranges {
            if *ring_subnet != STAKES && !excepted.contains(ring_subnet) {
                let area = Range::of_net(ring_subnet);
                owned.extend(share_of_stake(area, [transfer.range], total).iter());
            }
        }
        self.accept(donor, std::slice::from_ref(transfer));
    }

    fn acknowledge(&mut self, recipient: Incarnation, number: u64) {
        self.transfers
            .retain(|transfer| transfer.to != recipient || transfer.number > number);
    }

    fn take_over(
        &mut self,
        slots: &BTreeSet<u16>,
        owned_ranges: &BTreeMap<ScopedSubnet, RangeSet>,
    ) {
        // Open the subnets before adding to the stake: `owned_ranges` already lists what that
        // contributes to them.
        for ring_subnet in owned_ranges.keys() {
            self.open(ring_subnet);
        }
        for (ring_subnet, ranges) in owned_ranges {
            self.open(ring_subnet).extend(ranges.iter());
        }

        if let Some(ring_info) = &mut self.ring_info {
            ring_info.slots.extend(slots);
        }
        if let Some(proposal) = self.agreed
            && proposal.next != self.epoch()
        {
            self.enter_epoch(proposal.next);
        }
    }

    /// Starts to advertise evictions.
    fn announce_evictions<'a>(&mut self, evicted: impl IntoIterator<Item = &'a Incarnation>) {
        for &incarnation in evicted {
            self.announced.insert(incarnation);
            self.forget(incarnation);
        }
    }

    fn enter_epoch(&mut self, epoch: Epoch) {
        if !self.has_agreed_to(epoch) {
            // The stored ring states, votes and evictions may not hold in the new epoch. The peers
            // in that epoch will advertise which apply.
            if !self.is_spared_by(epoch) {
                self.seen = Table::default();
                self.electorates = Electorates::default();
                self.joined = 0;
            }
            self.agreed = None;
        }
        if let Some(ring_info) = &mut self.ring_info {
            ring_info.epoch = epoch;
        }

        // The takeover may have given these an owner, whose ring state is not stored yet.
        self.forfeited.clear();

        // The epoch itself keeps an evicted peer out, so only its votes need a record.
        let electorates = &self.electorates;
        self.removed
            .retain(|evicted| electorates.iter().any(|one| one.names(evicted)));

        // The taker may have dropped some of these, and a newcomer must still learn of them.
        self.announced.clone_from(&self.removed);
    }

    /// Records an eviction, and drops everything that refers to the evicted incarnation.
    fn forget(&mut self, incarnation: Incarnation) {
        self.removed.insert(incarnation);
        self.taken.remove(&incarnation);
        self.seen.remove(&incarnation);
        self.agreed
            .take_if(|agreed| agreed.incarnation == incarnation);

        // The taker has counted these ranges among those of the evicted incarnation.
        self.transfers.retain(|transfer| transfer.to != incarnation);
    }

    fn start_incarnation(&mut self, generation: u64) {
        self.generation = generation;
        self.joined = 0;
        self.accepted_in = None;
        self.leaves = false;

        // The new incarnation owns nothing. It keeps the addresses in use, and so claims them.
        self.owned_ranges.clear();
        self.transfers.clear();
        self.taken.clear();
        self.agreed = None;
        self.cursors.clear();
        if let Some(ring_info) = &mut self.ring_info {
            ring_info.slots.clear();
            ring_info.settled = true;
        }
    }
}

/// Iterates over the runs of addresses in `range` that lie between the `used` ones, which must be
/// within `range` and in ascending order.
fn gaps(range: Range, mut used: impl Iterator<Item = u128>) -> impl Iterator<Item = Range> {
    let mut remaining = Some(range);
    std::iter::from_fn(move || {
        loop {
            let rest = remaining.take()?;
            let Some(address) = used.next() else {
                return Some(rest);
            };
            debug_assert!(rest.contains(address));

            if address < rest.last {
                remaining = Some(Range::new(address + 1, rest.last));
            }
            if address > rest.first {
                return Some(Range::new(rest.first, address - 1));
            }
        }
    })
}

/// Returns the claim for an address that another peer owns. Gateways are shared, so they need none.
fn claim_for(ring_subnet: ScopedSubnet, address: u128, holders: &[Holder]) -> Option<Held> {
    if holders.iter().all(Holder::is_gateway) {
        return None;
    }

    let mut users = holders.iter().filter(|holder| !holder.is_gateway());
    Some(Held {
        ring_subnet,
        address,
        global: users.all(Holder::is_global),
    })
}

/// Inserts `item` if `present` is set, and removes it otherwise.
fn put<T: Ord>(set: &mut BTreeSet<T>, item: T, present: bool) {
    if present {
        set.insert(item);
    } else {
        set.remove(&item);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const ALL: Range = Range::new(0, 99);
    const HOLDER: Holder = Holder::Docker(AddressSpace::Local);

    /// Builds a state with the given owned and used addresses.
    fn state(owned: &BTreeSet<u128>, used: &BTreeSet<u128>) -> (ScopedSubnet, State) {
        let mut state = State::new(PeerId::from_bytes([1; 16]), "::/120".parse().unwrap(), 1);
        let ring_subnet = state.range.into();
        let ranges = owned.iter().map(|&address| Range::new(address, address));
        state.owned_ranges.insert(ring_subnet, ranges.collect());
        for &address in used {
            state.apply(&Entry::Hold((ring_subnet, address), HOLDER));
        }
        (ring_subnet, state)
    }

    /// Allocates three of four addresses, releases the first two, and allocates three more.
    fn reallocate(holder: &Holder) -> [u128; 3] {
        let (ring_subnet, mut state) = state(&(0..4).collect(), &BTreeSet::new());
        let allocate = |state: &mut State| {
            let cursor = state.cursors.get(&(ring_subnet, ALL)).copied();
            let address = state.next_free(&ring_subnet, ALL, cursor.unwrap_or(0));
            let key = (ring_subnet, address.unwrap());
            state.apply(&Entry::Allocate(key, ALL, holder.clone()));
            key.1
        };

        assert_eq!([(); 3].map(|()| allocate(&mut state)), [0, 1, 2]);
        for address in [0, 1] {
            state.apply(&Entry::Release((ring_subnet, address), holder.clone()));
        }
        [(); 3].map(|()| allocate(&mut state))
    }

    #[test]
    fn containers_get_the_lowest_released_address() {
        assert_eq!(reallocate(&Holder::Docker(AddressSpace::Local)), [0, 1, 3]);
    }

    #[test]
    fn swarm_tasks_get_a_released_address_last() {
        assert_eq!(reallocate(&Holder::Docker(AddressSpace::Global)), [3, 0, 1]);
    }

    #[test]
    fn address_is_free_after_its_last_release() {
        let (ring_subnet, mut state) = state(&[7].into(), &[7].into());
        let key = (ring_subnet, 7);
        let swarm = Holder::Docker(AddressSpace::Global);
        state.apply(&Entry::Hold(key, swarm.clone()));
        state.apply(&Entry::Release(key, HOLDER));
        state.apply(&Entry::Release(key, HOLDER));
        assert_eq!(state.next_free(&ring_subnet, ALL, 0), None);
        state.apply(&Entry::Release(key, swarm));
        assert_eq!(state.next_free(&ring_subnet, ALL, 0), Some(7));
    }

    proptest! {
        #[test]
        fn free_addresses_are_owned_and_unused(
            owned in prop::collection::btree_set(0u128..100, 0..60),
            used in prop::collection::btree_set(0u128..100, 0..60),
            first in 0u128..90,
            more in 0u128..30,
        ) {
            let (ring_subnet, state) = state(&owned, &used);
            let range = Range::new(first, first + more);
            let free: Vec<_> = state.free(&ring_subnet, range).flat_map(|run| run.first..=run.last).collect();
            let expected = owned.difference(&used).filter(|address| range.contains(**address));
            prop_assert!(free.iter().eq(expected));
            let held: Vec<_> = state.held().map(|held| held.address).collect();
            prop_assert!(held.iter().eq(used.difference(&owned)));
            prop_assert_eq!(state.count_used(&ring_subnet), owned.intersection(&used).count() as u64);
            match state.spare(&ring_subnet, range, 20, &RangeSet::default()) {
                Some(spare) => prop_assert!(spare.len() <= 20 && (spare.first..=spare.last).all(|a| free.contains(&a))),
                None => prop_assert!(free.is_empty()),
            }
        }
    }
}
