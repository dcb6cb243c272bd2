//! The allocator's durable state and its transitions.
//!
//! Every change is a single [`Entry`], which is applied in memory and appended to the journal.
//! Recovery replays the entries that reached the disk, so each change is atomic.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::clock::Reading;
use super::holder::Holder;
use super::network_pools::NetworkPools;
use super::paxos::Ballot;
use super::pools::Pool;
use super::range::{Range, RangeSet, address, number};
use super::ring::{
    Epoch, Held, Incarnation, PeerRingState, RingId, TakeoverProposal, Transfer, slots_of,
};
use super::table::Table;
use super::wire;
use crate::common::types::PeerId;

/// A ring subnet and an address within it.
pub type AddressKey = (IpNet, u128);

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
    /// Whether this peer knows if it is a founder. It may learn of the ring before it learns the
    /// list of founders.
    pub settled: bool,
}

/// The persisted copy of another member's ring state, without the volatile fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredPeerState {
    /// The revision of the ring state.
    pub revision: u64,
    /// The ring state, kept encoded to save memory in large rings.
    peer_state: Box<[u8]>,
}

impl StoredPeerState {
    /// Encodes the durable fields of a ring state.
    pub fn of(peer_state: &PeerRingState) -> Self {
        Self {
            revision: peer_state.revision,
            peer_state: Vec::from(wire::encode(&peer_state.without_volatile())).into(),
        }
    }

    /// Decodes the ring state. Returns `None` if it is malformed.
    pub fn peer_state(&self) -> Option<PeerRingState> {
        wire::decode(&self.peer_state)
    }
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
    /// When a majority was last reachable. May be somewhat earlier than the true time.
    pub contact: Option<Reading>,
    /// The other members' ring states, so that a dead peer's ranges are still known after all
    /// remaining peers restart.
    pub seen: Table<Incarnation, StoredPeerState>,
    /// The ring, once it has been bootstrapped.
    pub ring_info: Option<RingInfo>,
    /// The highest Paxos ballot promised.
    pub promised: Ballot,
    /// The last Paxos ballot and value accepted.
    pub accepted: Option<(Ballot, Vec<Incarnation>)>,
    /// This peer's ranges in the ring subnets that it has opened (started to use).
    pub owned_ranges: BTreeMap<IpNet, RangeSet>,
    /// The addresses in use on this host and their holders, by ring subnet. This peer claims those
    /// that it does not own, except for gateways.
    pub used: BTreeMap<IpNet, BTreeMap<u128, Vec<Holder>>>,
    /// The position at which the search for a free address resumes, per pool.
    pub cursors: BTreeMap<(IpNet, Range), u128>,
    /// Outgoing transfers that have not been acknowledged.
    pub transfers: Vec<Transfer>,
    /// The sequence number of the next transfer.
    pub next_transfer: u64,
    /// The sequence number of the last transfer accepted from each donor.
    pub taken: BTreeMap<PeerId, u64>,
    /// Incarnations whose ranges have been taken over by any peer.
    pub removed: BTreeSet<Incarnation>,
    /// Incarnations that were in `removed` when this peer entered an epoch without having consented
    /// to it. They may be alive in that epoch, in which case they will publish their state there.
    pub unconfirmed_removals: BTreeSet<Incarnation>,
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
    /// The networks that have several pools. They are journalled as [`Entry::Network`] and are not
    /// part of a snapshot, whose encoding would otherwise differ from that of existing journals.
    #[serde(skip)]
    pub networks: NetworkPools,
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
    Accept(PeerId, Vec<Transfer>),
    /// This peer proposed or consented to a takeover.
    Agree(TakeoverProposal),
    /// That takeover was aborted.
    AbortTakeover,
    /// This peer took over the ranges of an incarnation.
    TakeOver {
        /// The evicted incarnation.
        incarnation: Incarnation,
        /// The evictions that it had been advertising.
        announced: BTreeSet<Incarnation>,
        /// Its slots.
        slots: BTreeSet<u16>,
        /// Its ranges in all ring subnets that any peer has opened.
        owned_ranges: BTreeMap<IpNet, RangeSet>,
    },
    /// Another peer took over the ranges of an incarnation.
    Removed(Incarnation),
    /// The ring entered a new epoch. This peer owns nothing in it unless it consented to the
    /// takeover that started it.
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
    /// The ring states of other members changed.
    StoredPeerState(Vec<(Incarnation, StoredPeerState)>),
    /// A majority was reachable at this time.
    Contact(Reading),
    /// The daemon started. Increments the revision, so that new publications supersede old ones.
    Started,
    /// A network with several pools was added (`true`) or removed.
    Network(BTreeSet<Pool>, bool),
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
            seen: Table::from_iter([]),
            ring_info: None,
            promised: Ballot::default(),
            accepted: None,
            owned_ranges: BTreeMap::new(),
            used: BTreeMap::new(),
            cursors: BTreeMap::new(),
            transfers: Vec::new(),
            next_transfer: generation.max(1),
            taken: BTreeMap::new(),
            removed: BTreeSet::new(),
            unconfirmed_removals: BTreeSet::new(),
            announced: BTreeSet::new(),
            leaves: false,
            agreed: None,
            borrowed: BTreeSet::new(),
            swarm_pools: BTreeSet::new(),
            subnets: BTreeSet::new(),
            networks: NetworkPools::default(),
        }
    }

    /// Keeps this state's ring ownership, but copies the addresses and subnets in use from `other`.
    #[must_use]
    pub fn with_uses_of(self, other: &Self) -> Self {
        let other = other.clone();
        Self {
            used: other.used,
            borrowed: other.borrowed,
            swarm_pools: other.swarm_pools,
            subnets: other.subnets,
            networks: other.networks,
            ..self
        }
    }

    /// Applies a change.
    pub fn apply(&mut self, entry: &Entry) {
        let is_public = self.is_public(entry);
        match entry {
            Entry::Vote(promised, accepted) => {
                self.promised = *promised;
                self.accepted = accepted.clone();
            }
            Entry::JoinRing(ring_info) => {
                let before = self.ring_info.replace(ring_info.clone());
                let had = before.map(|ring_info| ring_info.slots).unwrap_or_default();
                // Only add new slots: parts of the existing ones may have been transferred already.
                let new = ring_info.slots.difference(&had).copied().collect();
                for (ring_subnet, owned) in &mut self.owned_ranges {
                    owned.extend(slots_of(ring_subnet, &new, ring_info.total).iter());
                }
            }
            Entry::Hold(key, holder) => {
                self.leaves &= holder.is_gateway();
                self.hold(*key, holder.clone());
            }
            Entry::Allocate(key, pool, holder) => {
                self.leaves = false;
                self.hold(*key, holder.clone());
                self.cursors.insert((key.0, *pool), key.1.saturating_add(1));
            }
            Entry::Release(key, holder) => self.release(*key, holder),
            Entry::Borrow(key, present) => put(&mut self.borrowed, *key, *present),
            Entry::Leave => self.leaves = true,
            Entry::Donate(transfer) => {
                self.open(&transfer.ring_subnet).remove(transfer.range);
                if transfer.in_use {
                    self.used_in(&transfer.ring_subnet)
                        .remove(&transfer.range.first);
                }
                self.next_transfer = self.next_transfer.max(transfer.number + 1);
                self.transfers.push(transfer.clone());
            }
            Entry::Acknowledged(incarnation, number) => {
                self.transfers
                    .retain(|transfer| transfer.to != *incarnation || transfer.number > *number);
            }
            Entry::Accept(peer, transfers) => self.take(*peer, transfers),
            Entry::Agree(agreement) => self.agreed = Some(*agreement),
            Entry::AbortTakeover => self.agreed = None,
            Entry::TakeOver {
                incarnation,
                announced,
                slots,
                owned_ranges,
            } => {
                self.take_over(slots, owned_ranges);
                if let (Some(ring_info), Some(agreed)) = (&mut self.ring_info, &self.agreed) {
                    ring_info.epoch = agreed.next;
                }
                self.announced.extend(announced.iter().copied());
                self.announced.insert(*incarnation);
                announced
                    .iter()
                    .for_each(|incarnation| self.forget(*incarnation));
                self.forget(*incarnation);
            }
            Entry::Removed(incarnation) => self.forget(*incarnation),
            Entry::EnterEpoch(epoch) => {
                if let Some(ring_info) = &mut self.ring_info {
                    ring_info.epoch = *epoch;
                }
                if !self.has_agreed_to(*epoch) {
                    self.agreed = None;
                    // The members of the new epoch will advertise which evictions apply in it.
                    self.unconfirmed_removals
                        .extend(std::mem::take(&mut self.removed));
                    self.announced.clear();
                    self.seen = Table::from_iter([]);
                }
            }
            Entry::NewIncarnation(generation) => {
                self.generation = *generation;
                self.next_transfer = self.next_transfer.max(*generation);
                self.leaves = false;
                self.clear_ownership();
            }
            Entry::SwarmPool(pool, present) => put(&mut self.swarm_pools, *pool, *present),
            Entry::Subnet(named, present) => put(&mut self.subnets, named.clone(), *present),
            Entry::Network(pools, true) => self.networks.add_network(pools.clone()),
            Entry::Network(pools, false) => self.networks.remove_network(pools),
            Entry::Snapshot(state) => {
                *self = Self {
                    networks: std::mem::take(&mut self.networks),
                    ..(**state).clone()
                };
            }
            Entry::StoredPeerState(updates) => self.seen.extend(updates.clone()),
            Entry::Contact(at) => self.contact = Some(*at),
            Entry::Started => {}
        }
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
            Entry::Release(key, holder) => holder.is_gateway() || !self.owns(key),
            Entry::Allocate(key, ..) => self.leaves || self.opens(key),
            Entry::Vote(..)
            | Entry::Borrow(..)
            | Entry::Network(..)
            | Entry::StoredPeerState(..)
            | Entry::Contact(_) => false,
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

    /// Returns the ring subnet for `subnet`: the main range if that contains it, otherwise the
    /// subnet itself.
    pub fn ring_subnet(&self, subnet: &IpNet) -> IpNet {
        if self.range.contains(subnet) {
            self.range
        } else {
            subnet.trunc()
        }
    }

    /// Returns the key for an address in `subnet`.
    pub fn address_key(&self, subnet: &IpNet, address: IpAddr) -> AddressKey {
        (self.ring_subnet(subnet), number(address))
    }

    /// Returns the key of a container's address, given with its prefix length.
    pub fn container_key(&self, net: &IpNet) -> AddressKey {
        let is_inside = self.range.contains(&net.addr());
        let ring_subnet = if is_inside { self.range } else { net.trunc() };
        (ring_subnet, number(net.addr()))
    }

    /// Returns the addresses of a container.
    pub fn lookup(&self, container: &str) -> Vec<IpNet> {
        let mut found = Vec::new();
        for ((ring_subnet, n), holders) in self.in_use() {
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

    /// Returns this peer's ranges in a ring subnet, whether or not it has opened the subnet.
    pub fn owned(&self, ring_subnet: &IpNet) -> Cow<'_, RangeSet> {
        match (self.owned_ranges.get(ring_subnet), &self.ring_info) {
            (Some(owned), _) => Cow::Borrowed(owned),
            (None, Some(ring_info)) => {
                Cow::Owned(slots_of(ring_subnet, &ring_info.slots, ring_info.total))
            }
            (None, None) => Cow::default(),
        }
    }

    /// Returns whether this incarnation has ever owned or taken over any ranges. If so, other peers
    /// may depend on it.
    pub fn has_owned_ranges(&self) -> bool {
        let has_slots = self
            .ring_info
            .iter()
            .any(|ring_info| !ring_info.slots.is_empty());
        has_slots || !self.owned_ranges.is_empty() || !self.announced.is_empty()
    }

    /// Returns whether this peer has ever known another member of the ring.
    pub fn has_met_others(&self) -> bool {
        let are_gone = !self.removed.is_empty() || !self.unconfirmed_removals.is_empty();
        are_gone || self.seen.iter().next().is_some()
    }

    /// Returns the takeover that this peer is proposing.
    fn own_proposal(&self) -> Option<TakeoverProposal> {
        self.agreed.filter(|agreed| agreed.taker.peer == self.owner)
    }

    /// Returns whether this peer consented to the takeover that started `epoch`.
    pub fn has_agreed_to(&self, epoch: Epoch) -> bool {
        self.agreed.is_some_and(|agreed| agreed.next == epoch)
    }

    /// Returns whether this peer owns an address.
    pub fn owns(&self, key: &AddressKey) -> bool {
        self.owned(&key.0).contains(key.1)
    }

    /// Iterates over the runs of addresses in `range` that are owned and unused.
    pub fn free(&self, ring_subnet: &IpNet, range: Range) -> impl Iterator<Item = Range> {
        let used = self.used.get(ring_subnet);
        let owned: Vec<Range> = self.owned(ring_subnet).within(range).collect();
        owned.into_iter().flat_map(move |owned| {
            let ends = used
                .into_iter()
                .flat_map(move |used| used.range(owned.first..=owned.last))
                .map(|(&address, _)| Some(address))
                .chain([None]);
            let mut next = Some(owned.first);
            ends.filter_map(move |used| {
                let first = next?;
                next = used.and_then(|used| used.checked_add(1));
                let last = used.map_or(Some(owned.last), |used| used.checked_sub(1))?;
                Some(Range::new(first, last)).filter(|run| run.is_valid())
            })
        })
    }

    /// Returns the first free address in `range` at or after `cursor`, wrapping around at the end.
    pub fn next_free(&self, ring_subnet: &IpNet, range: Range, cursor: u128) -> Option<u128> {
        let after = Range::new(cursor.max(range.first), range.last);
        [after, range]
            .into_iter()
            .filter(|range| range.is_valid())
            .flat_map(|range| self.free(ring_subnet, range))
            .map(|run| run.first)
            .next()
    }

    /// Selects addresses in `range` to transfer: the upper half of the longest free run, limited to
    /// `most` addresses but at least one.
    pub fn spare(&self, ring_subnet: &IpNet, range: Range, most: u128) -> Option<Range> {
        let run = self.free(ring_subnet, range).max_by_key(|run| run.len())?;
        let more = ((run.len() - 1) / 2).min(most.saturating_sub(1));
        Some(Range::new(run.last - more, run.last))
    }

    /// Returns the local holders of an address, whether or not this peer owns it.
    pub fn holders(&self, key: &AddressKey) -> &[Holder] {
        self.used
            .get(&key.0)
            .and_then(|used| used.get(&key.1))
            .map_or(&[], Vec::as_slice)
    }

    /// Iterates over all addresses in use on this host and their holders.
    pub fn in_use(&self) -> impl Iterator<Item = (AddressKey, &[Holder])> {
        self.used.iter().flat_map(|(ring_subnet, used)| {
            used.iter()
                .map(|(&address, holders)| ((*ring_subnet, address), holders.as_slice()))
        })
    }

    /// Iterates over the addresses that this peer uses but does not own, and therefore claims.
    /// Empty if the peer is leaving.
    pub fn held(&self) -> impl Iterator<Item = Held> {
        let used = self.used.iter().filter(|_| !self.leaves);
        used.flat_map(|(&ring_subnet, used)| {
            let mut others = RangeSet::from_iter([Range::of_net(&ring_subnet)]);
            let owned = self.owned(&ring_subnet);
            owned.iter().for_each(|range| others.remove(range));
            let others: Vec<Range> = others.iter().collect();
            let held = others
                .into_iter()
                .flat_map(move |range| used.range(range.first..=range.last));
            held.filter_map(move |(&address, holders)| {
                let mut users = holders
                    .iter()
                    .filter(|holder| !holder.is_gateway())
                    .peekable();
                users.peek()?;
                Some(Held {
                    ring_subnet,
                    address,
                    global: users.all(Holder::is_global),
                })
            })
        })
    }

    /// Counts the owned addresses that are in use in a ring subnet.
    pub fn count_used(&self, ring_subnet: &IpNet) -> u64 {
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
    pub fn incarnation(&self) -> Incarnation {
        Incarnation {
            peer: self.owner,
            generation: self.generation,
        }
    }

    /// Returns whether transfers are suspended for a takeover.
    pub fn is_frozen(&self) -> bool {
        self.agreed.is_some()
    }

    /// Returns the ID of this peer's ring.
    pub fn ring_id(&self) -> Option<RingId> {
        self.ring_info.as_ref().map(|ring_info| ring_info.ring_id)
    }

    /// Returns the ID and epoch of this peer's ring.
    pub fn ring(&self) -> Option<(RingId, Epoch)> {
        Some((self.ring_id()?, self.epoch()))
    }

    /// Returns the latest ring epoch known to this peer.
    pub fn epoch(&self) -> Epoch {
        let ring_info = self.ring_info.as_ref();
        ring_info
            .map(|ring_info| ring_info.epoch)
            .unwrap_or_default()
    }

    /// Builds the ring state to publish. Returns `None` before the ring is bootstrapped.
    pub fn to_peer_state(&self, nickname: &str) -> Option<PeerRingState> {
        let ring_info = self.ring_info.as_ref()?;
        let ranges = |owned: &RangeSet| owned.iter().collect();
        let gateways = self
            .in_use()
            .filter(|(_, holders)| holders.iter().any(Holder::is_gateway));
        Some(PeerRingState {
            nickname: nickname.into(),
            generation: self.generation,
            revision: self.revision,
            sequence: 0,
            ring_id: ring_info.ring_id,
            epoch: ring_info.epoch,
            range: self.range,
            slots_total: ring_info.total,
            slots: ring_info.slots.clone(),
            owned_ranges: self
                .owned_ranges
                .iter()
                .map(|(u, s)| (*u, ranges(s)))
                .collect(),
            transfers: self.transfers.clone().into(),
            next_transfer: self.next_transfer,
            taken: self.taken.iter().map(|(peer, n)| (*peer, *n)).collect(),
            removed: self.announced.clone(),
            takeover: self.own_proposal().map(Box::new),
            leaves: self.leaves,
            held: self.held().collect(),
            gateways: gateways.map(|(key, _)| key).collect(),
            borrowed: self.borrowed.iter().copied().collect(),
            swarm_pools: self.swarm_pools.clone(),
            subnets: self.subnets.iter().cloned().collect(),
            used: self
                .owned_ranges
                .keys()
                .map(|ring_subnet| (*ring_subnet, self.count_used(ring_subnet)))
                .filter(|(_, used)| *used > 0)
                .collect(),
        })
    }

    fn open(&mut self, ring_subnet: &IpNet) -> &mut RangeSet {
        let ring_info = self.ring_info.as_ref();
        let slots =
            || ring_info.map(|ring_info| slots_of(ring_subnet, &ring_info.slots, ring_info.total));
        let owned = self.owned_ranges.entry(*ring_subnet);
        owned.or_insert_with(|| slots().unwrap_or_default())
    }

    fn used_in(&mut self, ring_subnet: &IpNet) -> &mut BTreeMap<u128, Vec<Holder>> {
        self.used.entry(*ring_subnet).or_default()
    }

    fn hold(&mut self, key: AddressKey, holder: Holder) {
        if self.owns(&key) {
            self.open(&key.0);
        }
        let holders = self.used_in(&key.0).entry(key.1).or_default();
        if !holders.contains(&holder) {
            holders.push(holder);
        }
    }

    fn release(&mut self, key: AddressKey, holder: &Holder) {
        let used = self.used_in(&key.0);
        if let Some(holders) = used.get_mut(&key.1) {
            holders.retain(|other| other != holder);
            if holders.is_empty() {
                used.remove(&key.1);
            }
        }
    }

    fn take(&mut self, peer: PeerId, transfers: &[Transfer]) {
        for transfer in transfers {
            self.open(&transfer.ring_subnet).insert(transfer.range);
            let last = self.taken.entry(peer).or_default();
            *last = (*last).max(transfer.number);
        }
    }

    fn take_over(&mut self, slots: &BTreeSet<u16>, owned_ranges: &BTreeMap<IpNet, RangeSet>) {
        // Open the subnets before adding the slots: `owned_ranges` already lists what the new slots
        // contribute to them.
        for (ring_subnet, ranges) in owned_ranges {
            self.open(ring_subnet).extend(ranges.iter());
        }
        if let Some(ring_info) = &mut self.ring_info {
            ring_info.slots.extend(slots);
        }
    }

    fn forget(&mut self, incarnation: Incarnation) {
        self.removed.insert(incarnation);
        self.unconfirmed_removals.remove(&incarnation);
        self.seen.remove(&incarnation);
        self.agreed
            .take_if(|agreed| agreed.incarnation == incarnation);
        self.transfers.retain(|transfer| transfer.to != incarnation);
    }

    fn clear_ownership(&mut self) {
        self.owned_ranges.clear();
        self.transfers.clear();
        self.agreed = None;
        self.cursors.clear();
        if let Some(ring_info) = &mut self.ring_info {
            ring_info.slots.clear();
            ring_info.settled = true;
        }
    }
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
    use crate::ipam::AddressSpace;

    const ALL: Range = Range::new(0, 99);
    const HOLDER: Holder = Holder::Docker(AddressSpace::Local);

    /// Builds a state with the given owned and used addresses.
    fn state(owned: &BTreeSet<u128>, used: &BTreeSet<u128>) -> (IpNet, State) {
        let ring_subnet = "::/120".parse().unwrap();
        let mut state = State::new(PeerId::from_bytes([1; 16]), ring_subnet, 1);
        let ranges = owned.iter().map(|&address| Range::new(address, address));
        state.owned_ranges.insert(ring_subnet, ranges.collect());
        for &address in used {
            state.apply(&Entry::Hold((ring_subnet, address), HOLDER));
        }
        (ring_subnet, state)
    }

    #[test]
    fn released_address_is_reused_last() {
        let (ring_subnet, mut state) = state(&(0..4).collect(), &BTreeSet::new());
        let mut handed_out = Vec::new();
        for _ in 0..5 {
            let cursor = handed_out.last().map_or(0, |last| last + 1);
            let address = state.next_free(&ring_subnet, ALL, cursor).unwrap();
            state.apply(&Entry::Hold((ring_subnet, address), HOLDER));
            state.apply(&Entry::Release((ring_subnet, address), HOLDER));
            handed_out.push(address);
        }
        assert_eq!(handed_out, [0, 1, 2, 3, 0]);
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
            match state.spare(&ring_subnet, range, 20) {
                Some(spare) => prop_assert!(spare.len() <= 20 && (spare.first..=spare.last).all(|a| free.contains(&a))),
                None => prop_assert!(free.is_empty()),
            }
        }
    }
}
