//! Replays a journal of format 3 into the current state. The migration is one-way.
//!
//! The types here are frozen copies of those that format 4 has changed. Ownership carries over
//! exactly, so hosts that migrate at different times still own disjoint ranges. What format 3 lacks
//! starts as in a new ring: the slots vote on the first electorate, and all epochs are of one series.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use weave_common::types::{PeerId, TAKEOVER_AFTER};

use crate::clock::Reading;
use crate::holder::Holder;
use crate::network_pools::NetworkPools;
use crate::paxos::Ballot;
use crate::pools::Pool;
use crate::range::{Range, RangeSet};
use crate::ring::{self, Held, Incarnation, PoolRange, RingId, Transfer};
use crate::scoped_subnet::ScopedSubnet;
use crate::state::{self, AddressKey, Binding};
use crate::statics::StaticAddresses;
use crate::table::Table;

/// The first byte of each entry.
pub(crate) const VERSION: u8 = 3;

#[derive(Deserialize)]
struct Epoch {
    weight: u64,
    taker: Option<(Incarnation, u64)>,
}

#[derive(Deserialize)]
struct RingInfo {
    ring_id: RingId,
    epoch: Epoch,
    total: u16,
    slots: BTreeSet<u16>,
    settled: bool,
}

#[derive(Deserialize)]
struct TakeoverProposal {
    incarnation: Incarnation,
    taker: Incarnation,
    number: u64,
    known_gone: bool,
    epoch: Epoch,
    next: Epoch,
}

#[derive(Deserialize)]
struct StoredPeerState {
    _revision: u64,
    peer_state: Vec<u8>,
}

#[derive(Deserialize)]
struct PeerRingState {
    generation: u64,
    revision: u64,
    sequence: u64,
    nickname: Box<str>,
    ring_id: RingId,
    epoch: Epoch,
    range: IpNet,
    slots_total: u16,
    slots: BTreeSet<u16>,
    owned_ranges: Table<ScopedSubnet, Box<[Range]>>,
    transfers: Box<[Transfer]>,
    next_transfer: u64,
    taken: Vec<(PeerId, u64)>,
    removed: Box<[Incarnation]>,
    takeover: Option<TakeoverProposal>,
    leaves: bool,
    held: Box<[Held]>,
    gateways: Box<[AddressKey]>,
    borrowed: Box<[AddressKey]>,
    swarm_pools: Box<[IpNet]>,
    subnets: Box<[(String, IpNet)]>,
    used: Table<ScopedSubnet, u64>,
    statics: Box<[AddressKey]>,
    #[serde(deserialize_with = "if_present")]
    divided: Option<Vec<PoolRange>>,
}

#[derive(Deserialize)]
struct State {
    owner: PeerId,
    range: IpNet,
    generation: u64,
    revision: u64,
    contact: Option<Reading>,
    seen: Vec<(Incarnation, StoredPeerState)>,
    ring_info: Option<RingInfo>,
    promised: Ballot,
    accepted: Option<(Ballot, Vec<Incarnation>)>,
    owned_ranges: BTreeMap<ScopedSubnet, RangeSet>,
    used: BTreeMap<ScopedSubnet, BTreeMap<u128, Vec<Holder>>>,
    cursors: BTreeMap<(ScopedSubnet, Range), u128>,
    transfers: Vec<Transfer>,
    next_transfer: u64,
    taken: Vec<(PeerId, u64)>,
    removed: BTreeSet<Incarnation>,
    _unconfirmed_removals: BTreeSet<Incarnation>,
    announced: BTreeSet<Incarnation>,
    leaves: bool,
    agreed: Option<TakeoverProposal>,
    borrowed: BTreeSet<AddressKey>,
    swarm_pools: BTreeSet<IpNet>,
    subnets: BTreeSet<(String, IpNet)>,
    networks: NetworkPools,
    statics: StaticAddresses,
    bindings: BTreeMap<u32, Binding>,
    #[serde(deserialize_with = "if_present")]
    divisions: BTreeMap<PoolRange, RangeSet>,
}

#[derive(Deserialize)]
enum Entry {
    Vote(Ballot, Option<(Ballot, Vec<Incarnation>)>),
    JoinRing(RingInfo),
    Hold(AddressKey, Holder),
    Allocate(AddressKey, Range, Holder),
    Release(AddressKey, Holder),
    Borrow(AddressKey, bool),
    Leave,
    Donate(Transfer),
    Acknowledged(Incarnation, u64),
    Accept(PeerId, Vec<Transfer>),
    Agree(TakeoverProposal),
    AbortTakeover,
    TakeOver {
        incarnation: Incarnation,
        announced: BTreeSet<Incarnation>,
        slots: BTreeSet<u16>,
        owned_ranges: BTreeMap<ScopedSubnet, RangeSet>,
    },
    Removed(Incarnation),
    EnterEpoch(Epoch),
    NewIncarnation(u64),
    SwarmPool(IpNet, bool),
    Subnet((String, IpNet), bool),
    Snapshot(Box<State>),
    StoredPeerState(Vec<(Incarnation, StoredPeerState)>),
    Contact(Reading),
    Started,
    Network(BTreeSet<Pool>, bool),
    Skip(AddressKey, Holder),
    Static(AddressKey),
    Bind(u32, Binding),
    Unbind(u32),
    Stay,
    Divide(PoolRange),
}

/// Returns the state that the bodies of a journal's entries add up to, or `None` if one is invalid.
pub(crate) fn replay(entries: &[&[u8]]) -> Option<state::State> {
    let (first, rest) = entries.split_first()?;
    let Entry::Snapshot(snapshot) = decode(first)? else {
        return None;
    };

    let mut state = snapshot.upgrade()?;
    for entry in rest {
        let entry = decode::<Entry>(entry)?;
        if let Entry::Unbind(serial) = entry {
            let closing = closing_entry(&state, serial);
            state.apply(&closing);
        }
        state.apply(&entry.upgrade()?);

        // No electorate existed yet, so no transfer needs the voters' confirmation.
        state.accepted_in = None;
    }

    state.next_transfer = state.next_transfer.max(state.generation);
    resolve_donors(&mut state)?;
    Some(state)
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    match postcard::take_from_bytes(bytes.strip_prefix(&[VERSION])?) {
        Ok((value, [])) => Some(value),
        _ => None,
    }
}

/// Deserialises a last field that was omitted if it was empty.
fn if_present<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de> + Default,
{
    Ok(T::deserialize(deserializer).unwrap_or_default())
}

/// Returns what format 3 did along with removing a binding: it closed the ring subnet if that was
/// unused and as at first, and it always counted a revision.
fn closing_entry(state: &state::State, serial: u32) -> state::Entry {
    if let Some(binding) = state.bindings.get(&serial) {
        let subnet = ScopedSubnet::new(binding.subnet, Some(&binding.segment));
        let is_idle = !state.used.contains_key(&subnet) && state.transfers.is_empty();
        if is_idle && state.can_close(&subnet) && !state.owned(&subnet).is_empty() {
            return state::Entry::Close(subnet);
        }
    }
    state::Entry::Started
}

/// Stands for every incarnation of a donor, until [`resolve_donors`] knows them.
fn any_incarnation(peer: PeerId) -> Incarnation {
    Incarnation {
        peer,
        generation: 0,
    }
}

/// Repeats each acknowledgement for all known incarnations of its donor. Format 3 had one for each
/// peer, whose transfers were numbered across its incarnations.
fn resolve_donors(state: &mut state::State) -> Option<()> {
    let mut known = Vec::from_iter(state.seen.keys().copied());
    known.push(state.incarnation());
    let resolve = |taken: Vec<(&Incarnation, &u64)>| {
        let mut resolved = BTreeMap::new();
        for (donor, number) in taken {
            for incarnation in known.iter().filter(|one| one.peer == donor.peer) {
                resolved.insert(*incarnation, *number);
            }
        }
        resolved
    };

    let mut seen = Vec::new();
    for (incarnation, stored) in state.seen.iter() {
        let mut peer_state = stored.peer_state()?;
        peer_state.taken = Table::from_iter(resolve(peer_state.taken.iter().collect()));
        seen.push((*incarnation, state::StoredPeerState::of(&peer_state)));
    }

    state.seen = seen.into();
    state.taken = resolve(state.taken.iter().collect());
    Some(())
}

fn upgrade_taken<T: FromIterator<(Incarnation, u64)>>(taken: Vec<(PeerId, u64)>) -> T {
    let upgrade = |(peer, number)| (any_incarnation(peer), number);
    taken.into_iter().map(upgrade).collect()
}

fn upgrade_seen(
    seen: Vec<(Incarnation, StoredPeerState)>,
) -> Option<Vec<(Incarnation, state::StoredPeerState)>> {
    let mut upgraded = Vec::new();
    for (incarnation, stored) in seen {
        let peer_state = decode::<PeerRingState>(&stored.peer_state)?.upgrade();
        upgraded.push((incarnation, state::StoredPeerState::of(&peer_state)));
    }
    Some(upgraded)
}

impl Epoch {
    fn upgrade(self) -> ring::Epoch {
        ring::Epoch {
            weight: self.weight,
            taker: self.taker,
            ..ring::Epoch::default()
        }
    }
}

impl RingInfo {
    fn upgrade(self) -> state::RingInfo {
        state::RingInfo {
            ring_id: self.ring_id,
            epoch: self.epoch.upgrade(),
            total: self.total,
            slots: self.slots,
            settled: self.settled,
        }
    }
}

impl TakeoverProposal {
    fn upgrade(self) -> ring::TakeoverProposal {
        ring::TakeoverProposal {
            incarnation: self.incarnation,
            taker: self.taker,
            number: self.number,
            known_gone: self.known_gone,
            epoch: self.epoch.upgrade(),
            next: self.next.upgrade(),
        }
    }
}

impl PeerRingState {
    fn upgrade(self) -> ring::PeerRingState {
        let divided = self.divided.into_iter().flatten();
        ring::PeerRingState {
            generation: self.generation,
            revision: self.revision,
            sequence: self.sequence,
            nickname: self.nickname,
            takeover_after: Some(TAKEOVER_AFTER),
            ring_id: self.ring_id,
            epoch: self.epoch.upgrade(),
            range: self.range,
            slots_total: self.slots_total,
            slots: self.slots,
            owned_ranges: self.owned_ranges,
            transfers: self.transfers,
            next_transfer: self.next_transfer,
            taken: upgrade_taken(self.taken),
            removed: self.removed,
            takeover: self.takeover.map(|proposal| Box::new(proposal.upgrade())),
            leaves: self.leaves,
            held: self.held,
            gateways: self.gateways,
            borrowed: self.borrowed,
            swarm_pools: self.swarm_pools,
            subnets: self.subnets,
            used: self.used,
            statics: self.statics,
            divided: divided.map(|range| (range, true)).collect(),
            joined: 0,
            accepted_in: None,
            electorate: 0,
            electorates: [].into(),
            extension: None,
        }
    }
}

impl State {
    fn upgrade(self) -> Option<state::State> {
        let mut state = state::State {
            revision: self.revision,
            contact: self.contact,
            seen: upgrade_seen(self.seen)?.into(),
            ring_info: self.ring_info.map(RingInfo::upgrade),
            promised: self.promised,
            accepted: self.accepted,
            owned_ranges: self.owned_ranges,
            used: self.used,
            cursors: self.cursors,
            transfers: self.transfers,
            next_transfer: self.next_transfer,
            taken: upgrade_taken(self.taken),
            removed: self.removed,
            announced: self.announced,
            leaves: self.leaves,
            agreed: self.agreed.map(TakeoverProposal::upgrade),
            borrowed: self.borrowed,
            swarm_pools: self.swarm_pools,
            subnets: self.subnets,
            networks: self.networks,
            statics: self.statics,
            bindings: self.bindings,
            ..state::State::new(self.owner, self.range, self.generation)
        };
        state.used.retain(|_, used| !used.is_empty());

        // The allocator finds out by itself which ranges no network uses any more.
        for (range, unsettled) in self.divisions {
            state.divisions.insert(range, true, unsettled);
        }
        Some(state)
    }
}

impl Entry {
    fn upgrade(self) -> Option<state::Entry> {
        use state::Entry as New;

        Some(match self {
            Self::Vote(promised, accepted) => New::Vote(promised, accepted),
            Self::JoinRing(ring_info) => New::JoinRing(ring_info.upgrade()),
            Self::Hold(key, holder) => New::Hold(key, holder),
            Self::Allocate(key, pool, holder) => New::Allocate(key, pool, holder),
            Self::Release(key, holder) => New::Release(key, holder),
            Self::Borrow(key, is_used) => New::Borrow(key, is_used),
            Self::Leave => New::Leave,
            Self::Donate(transfer) => New::Donate(transfer),
            Self::Acknowledged(recipient, number) => New::Acknowledged(recipient, number),
            Self::Accept(donor, transfers) => New::Accept(any_incarnation(donor), transfers),
            Self::Agree(proposal) => New::Agree(proposal.upgrade()),
            Self::AbortTakeover => New::AbortTakeover,
            Self::TakeOver {
                incarnation,
                announced,
                slots,
                owned_ranges,
            } => New::TakeOver {
                incarnation,
                announced,
                slots,
                owned_ranges,
            },
            Self::Removed(incarnation) => New::Removed(incarnation),
            Self::EnterEpoch(epoch) => New::EnterEpoch(epoch.upgrade()),
            Self::NewIncarnation(generation) => New::NewIncarnation(generation),
            Self::SwarmPool(pool, exists) => New::SwarmPool(pool, exists),
            Self::Subnet(named, exists) => New::Subnet(named, exists),
            Self::Snapshot(state) => New::Snapshot(Box::new(state.upgrade()?)),
            Self::StoredPeerState(seen) => New::StoredPeerState(upgrade_seen(seen)?),
            Self::Contact(at) => New::Contact(at),
            Self::Started => New::Started,
            Self::Network(pools, exists) => New::Network(pools, exists),
            Self::Skip(key, holder) => New::Skip(key, holder),
            Self::Static(key) => New::Static(key),
            Self::Bind(serial, binding) => New::Bind(serial, binding),
            Self::Unbind(serial) => New::Unbind(serial),
            Self::Stay => New::Stay,
            Self::Divide(range) => New::Divide(range, true),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use weave_common::store::migration;

    use crate::journal::{FILE_NAME, Journal};
    use crate::range::{Range, RangeSet};
    use crate::state::State;

    const CAPTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/golden/state");

    /// Migrates a copy of a captured journal, and checks that this is durable and can be undone.
    fn migrate(directory: &str) -> State {
        let original = fs::read(format!("{CAPTURES}/{directory}/{FILE_NAME}")).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FILE_NAME);
        fs::write(&path, &original).unwrap();

        let (_, state) = Journal::open(dir.path(), || unreachable!()).unwrap();
        assert_ne!(fs::read(&path).unwrap(), original);
        assert_eq!(Journal::read(dir.path()).unwrap().unwrap(), state);

        migration::restore_originals(dir.path()).unwrap();
        assert_eq!(fs::read(&path).unwrap(), original);
        state
    }

    #[test]
    fn the_hosts_of_a_ring_still_own_each_address_once() {
        for capture in ["766e36a1", "766e36a1-swarm"] {
            let one = migrate(&format!("{capture}/var/lib/weave/ipam"));
            let two = migrate(&format!("{capture}/other-host"));
            assert_eq!(one.ring(), two.ring());
            assert!(!one.lookup("reserved").is_empty() && !two.lookup("elsewhere").is_empty());
            assert!(one.statics.iter().count() > 0, "{capture}");
            // Only standalone hosts have named segments.
            assert_eq!(one.bindings.is_empty(), capture.ends_with("swarm"));

            for subnet in one.owned_ranges.keys().chain(two.owned_ranges.keys()) {
                let mut rest = RangeSet::from_iter([Range::of_net(subnet)]);
                rest.subtract(&one.owned(subnet));
                assert_eq!(rest, *two.owned(subnet), "{capture}: {subnet:?}");
            }

            // A donor would otherwise see its transfers accepted again.
            let donors = [(&one, two.incarnation()), (&two, one.incarnation())];
            assert!(
                donors
                    .iter()
                    .any(|(host, from)| host.taken.contains_key(from))
            );
            for (host, other) in donors {
                assert!(
                    host.seen
                        .get(&other)
                        .unwrap()
                        .peer_state()
                        .unwrap()
                        .is_valid()
                );
            }
        }
    }
}
