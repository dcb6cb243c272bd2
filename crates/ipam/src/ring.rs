//! The ring, assembled from the ownership state that each peer publishes.
//!
//! Each `PeerRingState` has a single writer, so updates never conflict. The newest state of each
//! incarnation wins, regardless of the order of arrival.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use weave_common::types::PeerId;

use super::electorate::Electorate;
pub use super::incarnation::Incarnation;
use super::range::{Range, RangeSet};
use super::scoped_subnet::ScopedSubnet;
use super::stake::{STAKES, share_of_slots, share_of_stake};
use super::table::Table;

/// The allocatable addresses of an `--ip-range`, with their ring subnet.
pub(crate) type PoolRange = (ScopedSubnet, Range);

/// Identifies a ring. Derived from the range and the initial peers, so that independently
/// bootstrapped rings have different IDs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RingId(pub u64);

impl RingId {
    /// Computes the ID from the main range and the ordered list of initial peers.
    pub(super) fn of(range: &IpNet, initial_peers: &[String]) -> Self {
        let text = format!("{} {}", range.trunc(), initial_peers.join(" "));
        let digest = Sha256::digest(text.as_bytes());
        let mut bytes = [0; 8];
        bytes.copy_from_slice(&digest[..8]);
        Self(u64::from_be_bytes(bytes))
    }
}

impl std::fmt::Display for RingId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// A generation of the ring. A takeover starts a new epoch unless every peer that might be alive
/// has consented.
///
/// Peers of the same epoch own disjoint ranges. Ranges from different epochs may overlap, for
/// example after both sides of a partition have evicted each other.
///
/// The greatest epoch wins. A peer that did not consent to the takeover starts a new incarnation if it
/// owned anything before, unless the epoch spares it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Epoch {
    /// Each takeover adds the square of the number of consenting peers. If two sides of a partition
    /// evict each other completely, the larger side therefore wins.
    pub weight: u64,
    /// The incarnation that performed the takeover, and its attempt number. `None` in the ring's
    /// first epoch.
    pub taker: Option<(Incarnation, u64)>,
    /// A random number, shared by successive epochs that evict only peers which have timed out.
    pub series: u64,
    /// The number of an electorate by which all peers that this series has evicted were absent, or 0
    /// in its first epoch.
    pub absent_by: u64,
}

impl Epoch {
    /// Returns whether a peer from an `earlier` epoch keeps its ranges without having consented.
    ///
    /// A peer that has `joined` while all the evicted ones were absent is not one of them, and has
    /// never accepted their transfers.
    pub(crate) fn spares(&self, earlier: Self, joined: u64) -> bool {
        self.series == earlier.series && self.absent_by > 0 && joined >= self.absent_by
    }
}

/// A proposed takeover, to which the peers must consent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TakeoverProposal {
    /// The incarnation being evicted.
    pub incarnation: Incarnation,
    /// The incarnation that takes over the ranges.
    pub taker: Incarnation,
    /// The revision of the taker's ring state that first carries this proposal.
    pub number: u64,
    /// Whether the peer is known to be gone: an operator or the swarm removed it, or it has a newer
    /// incarnation. Otherwise the takeover timeout must have expired on every peer.
    pub known_gone: bool,
    /// The epoch in which the takeover is proposed.
    pub epoch: Epoch,
    /// The epoch after the takeover. Equal to `epoch` if every peer that might be alive must
    /// consent.
    pub next: Epoch,
}

/// An irrevocable transfer of a range from one peer to another.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Transfer {
    /// The recipient. No other incarnation may accept the range.
    pub to: Incarnation,
    /// The donor's sequence number for the transfer. Strictly increasing.
    pub number: u64,
    /// The ring subnet that contains the range.
    pub ring_subnet: ScopedSubnet,
    /// The range that was transferred.
    pub range: Range,
    /// Whether a swarm service uses the address. The recipient's swarm manager becomes responsible
    /// for it.
    pub in_use: bool,
}

/// An address that a peer's containers use but the peer does not own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Held {
    /// The ring subnet that contains the address.
    pub ring_subnet: ScopedSubnet,
    /// The address.
    pub address: u128,
    /// Whether a swarm manager allocated the address.
    pub global: bool,
}

/// One run of a peer's daemon. In an unbroken history, no two runs publish the same revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Run {
    /// A random number.
    pub id: u32,
    /// The revision in the journal when the run began.
    pub loaded: u64,
}

/// Identifies a ring state that a peer has published.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Recollection {
    pub generation: u64,
    pub revision: u64,
    /// The ID of the run, unless the ring state comes from a journal that lacks it.
    pub run: Option<u32>,
}

impl Recollection {
    /// Returns whether the ring state is not in the past of the same peer at another point.
    pub(crate) fn is_lost_by(&self, generation: u64, revision: u64, run: Option<Run>) -> bool {
        if self.generation != generation {
            return self.generation > generation;
        }
        let has_forked = |(id, run): (u32, Run)| id != run.id && self.revision > run.loaded;
        self.revision > revision || self.run.zip(run).is_some_and(has_forked)
    }
}

/// The fields that follow a ring state. The journals of 0c15458a and earlier lack them.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Extension {
    /// The run that has published the ring state.
    pub run: Run,
    /// For each unacknowledged transfer of a stake, by its number, the ring subnets that it does not
    /// extend to.
    pub excepted: Table<u64, BTreeSet<ScopedSubnet>>,
}

/// The ring state that one peer publishes: its ranges, transfers and networks.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct PeerRingState {
    /// The generation number of the peer's incarnation.
    pub generation: u64,
    /// Incremented when the state changes, except for the fields that may lag behind.
    pub revision: u64,
    /// Orders publications with the same revision, which differ in frequently changing fields such
    /// as `used`.
    pub sequence: u64,
    /// The peer's nickname.
    pub nickname: Box<str>,
    /// The peer's takeover timeout, from which it derives its lease. `None` if it never stops
    /// allocating.
    pub takeover_after: Option<Duration>,
    /// The identifier of the ring.
    pub ring_id: RingId,
    /// The latest ring epoch known to the peer.
    pub epoch: Epoch,
    /// The ring's main range.
    pub range: IpNet,
    /// Number of slots into which every ring subnet is initially divided.
    pub slots_total: u16,
    /// The slots that the peer owns in every ring subnet that it has not opened yet.
    pub slots: BTreeSet<u16>,
    /// The peer's ranges in the ring subnets that it has opened (started to use).
    pub owned_ranges: Table<ScopedSubnet, Box<[Range]>>,
    /// Outgoing transfers that have not been acknowledged.
    pub transfers: Box<[Transfer]>,
    /// Lower bound for the sequence number of the peer's next transfer.
    pub next_transfer: u64,
    /// Acknowledgements: the sequence number of the last transfer accepted from each donor.
    pub taken: Table<Incarnation, u64>,
    /// The incarnations whose ranges the peer has taken over, until they no longer matter.
    pub removed: Box<[Incarnation]>,
    /// The takeover that the peer is proposing. Boxed to save memory in large rings, as it is
    /// rarely set.
    pub takeover: Option<Box<TakeoverProposal>>,
    /// Whether the peer is leaving permanently. Its remaining ranges are taken over as soon as it
    /// is unreachable.
    pub leaves: bool,
    /// Addresses that the peer uses but does not own.
    pub held: Box<[Held]>,
    /// The gateway addresses of the peer's networks.
    pub gateways: Box<[(ScopedSubnet, u128)]>,
    /// Addresses borrowed by swarm tasks on the peer's host, in ascending order. May lag behind.
    pub borrowed: Box<[(ScopedSubnet, u128)]>,
    /// The subnets of swarm networks.
    pub swarm_pools: Box<[IpNet]>,
    /// The subnets of the peer's networks, each with its cluster-wide name or an empty string.
    pub subnets: Box<[(String, IpNet)]>,
    /// Number of owned addresses in use, per ring subnet. May lag behind.
    pub used: Table<ScopedSubnet, u64>,
    /// The static addresses that the peer remembers, in ascending order.
    pub statics: Box<[(ScopedSubnet, u128)]>,
    /// The ranges that the peer has divided, each with whether it has a network there.
    pub divided: Box<[(PoolRange, bool)]>,
    /// The number of the last electorate that the peer adopted before it owned anything.
    pub joined: u64,
    /// The number of the peer's electorate when it first accepted a transfer in its current lease.
    pub accepted_in: Option<u64>,
    /// The number of the peer's current electorate.
    pub electorate: u64,
    /// That electorate, and the later ones that the peer has accepted. Usually empty without a vote.
    pub electorates: Box<[Electorate]>,
    /// Appended by [`wire::encode_ring_state`](crate::wire::encode_ring_state).
    #[serde(skip)]
    pub extension: Option<Extension>,
}

impl PeerRingState {
    /// Returns the incarnation of `peer` that published this state.
    pub(crate) fn incarnation(&self, peer: PeerId) -> Incarnation {
        Incarnation {
            peer,
            generation: self.generation,
        }
    }

    /// Returns the peer's ranges in a ring subnet, whether or not it has opened the subnet.
    pub(crate) fn owned(&self, ring_subnet: &ScopedSubnet) -> RangeSet {
        match self.owned_ranges.get(ring_subnet) {
            Some(ranges) => ranges.iter().copied().collect(),
            None => self.share_of(Range::of_net(ring_subnet)),
        }
    }

    /// Returns the part of `area` that the peer's stake stands for.
    pub(crate) fn share_of(&self, area: Range) -> RangeSet {
        match self.owned_ranges.get(&STAKES) {
            Some(stake) => share_of_stake(area, stake.iter().copied(), self.slots_total),
            None => share_of_slots(area, &self.slots, self.slots_total),
        }
    }

    /// Returns the ring subnets that the peer's transfer of a stake does not extend to.
    pub(super) fn excepted(&self, transfer: &Transfer) -> Option<&BTreeSet<ScopedSubnet>> {
        self.extension.as_ref()?.excepted.get(&transfer.number)
    }

    /// Returns the peer's unacknowledged transfers in a ring subnet, including those that the
    /// transfer of a stake implies.
    pub(super) fn transfers_in(&self, ring_subnet: &ScopedSubnet) -> Vec<Transfer> {
        let mut transfers = Vec::new();
        for transfer in &self.transfers {
            let excepted = self.excepted(transfer);
            if transfer.ring_subnet == *ring_subnet {
                transfers.push(transfer.clone());
            } else if excepted.is_some_and(|excepted| !excepted.contains(ring_subnet)) {
                let area = Range::of_net(ring_subnet);
                for range in share_of_stake(area, [transfer.range], self.slots_total).iter() {
                    transfers.push(Transfer {
                        ring_subnet: *ring_subnet,
                        range,
                        ..*transfer
                    });
                }
            }
        }
        transfers
    }

    pub(super) fn run(&self) -> Option<Run> {
        self.extension.as_ref().map(|extension| extension.run)
    }

    pub(super) fn recollection(&self) -> Recollection {
        Recollection {
            generation: self.generation,
            revision: self.revision,
            run: self.run().map(|run| run.id),
        }
    }

    /// Returns whether the peer has accepted a transfer before an absence in `electorate` began, and
    /// has not been in contact with the voters since.
    pub(super) fn is_unconfirmed_in(&self, electorate: &Electorate) -> bool {
        let accepted_in = self.accepted_in;
        accepted_in.is_some_and(|number| electorate.has_absence_after(number))
    }

    /// Iterates over the divided ranges in which the peer has a network.
    pub(super) fn wanted_divisions(&self) -> impl Iterator<Item = PoolRange> {
        let wanted = self.divided.iter().filter(|(_, is_wanted)| *is_wanted);
        wanted.map(|(range, _)| *range)
    }

    /// Returns a copy without the volatile fields, which are meaningless once the peer is gone.
    ///
    /// Any later publication from the peer supersedes the copy.
    #[must_use]
    pub(super) fn without_volatile(&self) -> Self {
        Self {
            sequence: 0,
            borrowed: [].into(),
            used: Table::default(),
            ..self.clone()
        }
    }

    /// Returns whether all ranges and addresses are valid and lie within their subnets.
    pub(crate) fn is_valid(&self) -> bool {
        let are_ranges_valid = self
            .owned_ranges
            .iter()
            .all(|(ring_subnet, ranges)| ranges.iter().all(|range| range.is_within(ring_subnet)));
        let are_transfers_valid = self
            .transfers
            .iter()
            .all(|transfer| transfer.range.is_within(&transfer.ring_subnet));
        let are_claims_valid = self
            .held
            .iter()
            .all(|held| Range::of_net(&held.ring_subnet).contains(held.address));
        let are_slots_valid = self.slots.len() <= usize::from(self.slots_total);
        let mut divided = self.divided.iter().map(|(range, _)| range);
        let are_divisions_valid = divided.all(|(ring_subnet, range)| range.is_within(ring_subnet));

        are_ranges_valid
            && are_transfers_valid
            && are_claims_valid
            && are_slots_valid
            && are_divisions_valid
    }
}

/// Counts the distinct slots below `total` in `sets`.
pub(super) fn count_slots<'a>(total: u16, sets: impl Iterator<Item = &'a BTreeSet<u16>>) -> usize {
    let mut present = vec![false; usize::from(total)];
    for slot in sets.flatten() {
        if let Some(present) = present.get_mut(usize::from(*slot)) {
            *present = true;
        }
    }

    present.into_iter().filter(|present| *present).count()
}

/// Returns the key range that covers all incarnations of a peer.
fn incarnations(peer: PeerId) -> RangeInclusive<Incarnation> {
    let incarnation = |generation| Incarnation { peer, generation };
    incarnation(0)..=incarnation(u64::MAX)
}

/// The ring states that this peer has received, by incarnation. Excludes its own current state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct View {
    peer_states: BTreeMap<Incarnation, Arc<PeerRingState>>,
}

impl View {
    /// Stores a ring state unless a newer one is known for that incarnation. Returns whether the
    /// view changed.
    pub(super) fn merge(&mut self, peer: PeerId, peer_state: PeerRingState) -> bool {
        let incarnation = peer_state.incarnation(peer);

        // States are ordered by revision and then by sequence number. The remaining fields break
        // ties, so that the result never depends on the order of arrival.
        if let Some(known) = self.peer_states.get(&incarnation)
            && **known >= peer_state
        {
            return false;
        }

        self.peer_states.insert(incarnation, Arc::new(peer_state));
        true
    }

    /// Removes and returns the ring states that `selects` matches, oldest incarnation first.
    pub(super) fn extract(
        &mut self,
        selects: impl Fn(&Incarnation, &PeerRingState) -> bool,
    ) -> Vec<(PeerId, PeerRingState)> {
        let selected = self
            .peer_states
            .extract_if(.., |key, value| selects(key, value));
        let unwrap = |(key, value): (Incarnation, _)| (key.peer, Arc::unwrap_or_clone(value));
        selected.map(unwrap).collect()
    }

    pub(super) fn remove(&mut self, incarnation: &Incarnation) {
        self.peer_states.remove(incarnation);
    }

    /// Returns the revision of an incarnation's ring state, or 0 if none has been received.
    pub(super) fn revision(&self, incarnation: &Incarnation) -> u64 {
        self.get(incarnation)
            .map_or(0, |peer_state| peer_state.revision)
    }

    pub(super) fn get(&self, incarnation: &Incarnation) -> Option<&PeerRingState> {
        self.peer_states.get(incarnation).map(Arc::as_ref)
    }

    /// Returns the ring state of a peer's latest incarnation.
    pub(super) fn of(&self, peer: PeerId) -> Option<&Arc<PeerRingState>> {
        self.peer_states
            .range(incarnations(peer))
            .next_back()
            .map(|(_, peer_state)| peer_state)
    }

    /// Iterates over a peer's incarnations, oldest first.
    pub(super) fn incarnations(
        &self,
        peer: PeerId,
    ) -> impl DoubleEndedIterator<Item = (&Incarnation, &PeerRingState)> {
        self.peer_states
            .range(incarnations(peer))
            .map(|(incarnation, peer_state)| (incarnation, peer_state.as_ref()))
    }

    /// Iterates over all incarnations and their ring states.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&Incarnation, &PeerRingState)> {
        self.peer_states
            .iter()
            .map(|(incarnation, peer_state)| (incarnation, peer_state.as_ref()))
    }

    /// Iterates over all peers and the ring states of their latest incarnations.
    pub(super) fn latest(&self) -> impl Iterator<Item = (PeerId, &PeerRingState)> {
        let mut entries = self.peer_states.iter().peekable();
        std::iter::from_fn(move || {
            let (incarnation, mut latest) = entries.next()?;

            // A peer's incarnations are adjacent, oldest first.
            while let Some((_, later)) = entries.next_if(|(next, _)| next.peer == incarnation.peer)
            {
                latest = later;
            }
            Some((incarnation.peer, latest.as_ref()))
        })
    }

    /// Returns the peers that own addresses in `range` and how many each owns, largest first.
    pub(super) fn owners(
        &self,
        ring_id: RingId,
        ring_subnet: &ScopedSubnet,
        range: Range,
    ) -> Vec<(PeerId, u128)> {
        let mut owners = Vec::new();
        for (peer, peer_state) in self.latest() {
            if peer_state.ring_id != ring_id {
                continue;
            }

            let owned = peer_state.owned(ring_subnet);
            let count: u128 = owned.within(range).map(Range::len).sum();
            if count > 0 {
                owners.push((peer, count));
            }
        }

        owners.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
        owners
    }
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::prelude::*;

    use super::*;

    pub(crate) fn any_peer_state() -> impl Strategy<Value = PeerRingState> {
        let ranges = prop::collection::vec((0u128..250, 0u128..5), 0..6);
        (
            0u64..3,
            0u64..4,
            ranges,
            prop::collection::vec(any::<u8>(), 0..4),
        )
            .prop_map(|(generation, revision, ranges, transfers)| {
                let subnet: IpNet = "10.0.0.0/24".parse().unwrap();
                let ring_subnet = ScopedSubnet::from(subnet);
                let base = Range::of_net(&ring_subnet).first;
                let range = |first: u128, more| Range::new(base + first, base + first + more);
                PeerRingState {
                    generation,
                    revision,
                    sequence: 0,
                    nickname: "host".into(),
                    takeover_after: None,
                    ring_id: RingId(1),
                    epoch: Epoch::default(),
                    range: subnet,
                    slots_total: 3,
                    slots: [1].into(),
                    owned_ranges: Table::from_iter([(
                        ring_subnet,
                        ranges.iter().map(|r| range(r.0, r.1)).collect(),
                    )]),
                    transfers: transfers
                        .iter()
                        .map(|&n| Transfer {
                            to: Incarnation {
                                peer: PeerId::from_bytes([n; 16]),
                                generation: 1,
                            },
                            number: u64::from(n),
                            ring_subnet,
                            range: range(u128::from(n), 0),
                            in_use: n % 2 == 0,
                        })
                        .collect(),
                    next_transfer: 9,
                    taken: Table::from_iter([]),
                    removed: [].into(),
                    takeover: None,
                    leaves: false,
                    held: [].into(),
                    gateways: [(ring_subnet, base)].into(),
                    borrowed: [(ring_subnet, base + 7)].into(),
                    swarm_pools: [subnet].into(),
                    subnets: [("web".to_owned(), subnet)].into(),
                    used: Table::from_iter([(ring_subnet, 7)]),
                    statics: [(ring_subnet, base + 9)].into(),
                    divided: [((ring_subnet, range(16, 15)), true)].into(),
                    joined: 0,
                    accepted_in: None,
                    extension: None,
                    electorate: 0,
                    electorates: [].into(),
                }
            })
    }

    fn any_view() -> impl Strategy<Value = View> {
        prop::collection::vec((0u8..3, any_peer_state()), 0..6).prop_map(|peer_states| {
            let mut view = View::default();
            for (peer, peer_state) in peer_states {
                view.merge(PeerId::from_bytes([peer; 16]), peer_state);
            }
            view
        })
    }

    fn merged(mut one: View, two: &View) -> View {
        for (incarnation, peer_state) in two.iter() {
            one.merge(incarnation.peer, peer_state.clone());
        }
        one
    }

    proptest! {
        #[test]
        fn merging_is_commutative_associative_and_idempotent(a in any_view(), b in any_view(), c in any_view()) {
            prop_assert_eq!(merged(a.clone(), &b), merged(b.clone(), &a));
            prop_assert_eq!(
                merged(merged(a.clone(), &b), &c),
                merged(a.clone(), &merged(b.clone(), &c))
            );
            prop_assert_eq!(merged(a.clone(), &a), a);
        }
    }

    #[test]
    fn slots_cover_an_unopened_subnet() {
        let ring_subnet: IpNet = "fd00::/64".parse().unwrap();
        let all: RangeSet = (0..3u16)
            .flat_map(|slot| {
                share_of_slots(Range::of_net(&ring_subnet), &[slot].into(), 3)
                    .iter()
                    .collect::<Vec<_>>()
            })
            .collect();
        assert_eq!(all, RangeSet::from_iter([Range::of_net(&ring_subnet)]));
    }
}
