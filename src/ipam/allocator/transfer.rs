//! Range transfers between peers: requesting, donating and accepting.
//!
//! A transfer is one durable step, after which the donor no longer owns the range. The donor
//! advertises the transfer in its ring state until the recipient's ring state acknowledges it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use ipnet::IpNet;

use crate::common::types::PeerId;
use crate::ipam::AddressSpace;
use crate::ipam::allocator::Allocator;
use crate::ipam::holder::Holder;
use crate::ipam::range::Range;
use crate::ipam::ring::{Incarnation, PeerRingState, Transfer};
use crate::ipam::state::Entry;
use crate::ipam::wire::{Message, RangeQuery, RangeRequest, Refusal};

/// How long to wait for one peer's response before trying the next peer.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(400);

/// Delay before starting another round after all peers have been tried.
const RETRY_DELAY: Duration = Duration::from_millis(700);

/// Minimum ring size assumed when sizing a transfer, which is limited to half of an equal share.
/// With halving alone, the tenth requester would receive almost nothing.
const MIN_ASSUMED_MEMBERS: u128 = 4;

/// Maximum number of unacknowledged transfers to one peer. Only an unresponsive peer reaches it.
const MAX_UNACKNOWLEDGED: usize = 256;

/// The state of a search for free addresses among the other peers.
#[derive(Debug, Default)]
pub(crate) struct RangeSearch {
    /// The request ID. Reused for retries, so that late responses are still accepted.
    id: u64,
    /// The peer whose response is awaited, and when the request was sent.
    pub(crate) outstanding: Option<(PeerId, Instant)>,
    /// The last response from each queried peer. Any peer listed here may still respond.
    pub(crate) responses: BTreeMap<PeerId, Option<Refusal>>,
    /// The peers already tried in this round.
    tried: BTreeSet<PeerId>,
    retry_at: Option<Instant>,
}

impl Allocator {
    pub(crate) fn next_search_timeout(&self) -> Option<Instant> {
        let searches = self.searches.values();
        searches
            .filter_map(|search| match search.outstanding {
                Some((_, at)) => Some(at + RESPONSE_TIMEOUT),
                None => search.retry_at,
            })
            .min()
    }

    /// Starts or advances the search for the given addresses.
    pub(crate) fn advance_search(&mut self, need: RangeQuery) {
        let Some(ring) = self.ring() else {
            return;
        };
        let mut search = self.searches.remove(&need).unwrap_or_else(|| {
            self.next_search_id += 1;
            RangeSearch {
                id: self.next_search_id,
                ..RangeSearch::default()
            }
        });
        if let Some((peer, at)) = search.outstanding {
            if self.now < at + RESPONSE_TIMEOUT && self.reachable.contains(&peer) {
                self.searches.insert(need, search);
                return;
            }
            search.outstanding = None;
        }
        if search.retry_at.is_some_and(|at| at <= self.now) {
            search.retry_at = None;
            search.tried.clear();
        }
        let (ring_subnet, range, _) = need;
        let owners = self.view.owners(ring.0, &ring_subnet, range);
        let next = owners.into_iter().map(|(peer, _)| peer).find(|peer| {
            *peer != self.config.me && self.reachable.contains(peer) && !search.tried.contains(peer)
        });
        if let Some(peer) = next {
            search.outstanding = Some((peer, self.now));
            search.tried.insert(peer);
            search.responses.entry(peer).or_default();
            let request = RangeRequest {
                id: search.id,
                ring,
                need,
                taken: self.state.taken.get(&peer).copied(),
            };
            self.send(peer, &Message::RangeRequest(request));
        } else if search.retry_at.is_none() {
            search.retry_at = Some(self.now + RETRY_DELAY);
        }
        self.searches.insert(need, search);
    }

    pub(crate) fn handle_refusal(&mut self, from: PeerId, id: u64, reason: Refusal) {
        let search = self.searches.values_mut().find(|search| search.id == id);
        let Some(search) = search.filter(|search| search.responses.contains_key(&from)) else {
            return;
        };
        search.responses.insert(from, Some(reason));
        search.tried.insert(from);
        search.outstanding.take_if(|(peer, _)| *peer == from);
    }

    pub(crate) fn handle_range_request(&mut self, requester: Incarnation, request: &RangeRequest) {
        if let Err(reason) = self.donate(requester, request) {
            let id = request.id;
            self.send(requester.peer, &Message::Refusal { id, reason });
        }
    }

    fn donate(&mut self, requester: Incarnation, request: &RangeRequest) -> Result<(), Refusal> {
        let (ring_id, epoch) = request.ring;
        let (ring_subnet, range, space) = request.need;
        let refuse = |why: &str| Err(Refusal::Unavailable(why.to_owned()));
        if self.ring_id() != Some(ring_id) {
            return refuse("belongs to a different ring");
        }
        if self.state.epoch() != epoch {
            return refuse(
                "cannot transfer addresses until both hosts have seen the last takeover",
            );
        }
        if !range.is_valid() || !Range::of_net(&ring_subnet).covers(range) {
            return refuse("has no free addresses");
        }
        let unacknowledged = self
            .state
            .transfers
            .iter()
            .filter(|transfer| transfer.to == requester);
        if unacknowledged.clone().count() >= MAX_UNACKNOWLEDGED {
            return refuse("has too many unacknowledged transfers");
        }
        // A retransmitted request is satisfied by the transfer already in flight. Transfers that
        // the requester has accepted were evidently not enough, even if its ring state does not
        // acknowledge them yet.
        let is_in_flight =
            |transfer: &Transfer| request.taken.is_none_or(|taken| transfer.number > taken);
        if unacknowledged.clone().any(|transfer| {
            let helps =
                transfer.ring_subnet == ring_subnet && transfer.range.intersection(range).is_some();
            helps && is_in_flight(transfer)
        }) {
            return Ok(());
        }
        self.check_can_donate(requester)?;
        let members = (self.members().count() as u128 + 1).max(MIN_ASSUMED_MEMBERS);
        let mut in_use = false;
        let given = if range.len() > 1 {
            let most = range.len() / (2 * members);
            self.state.spare(&ring_subnet, range, most)
        } else {
            let key = (ring_subnet, range.first);
            let holders = self.state.holders(&key);
            in_use = !holders.is_empty();
            let is_owned = self.state.owns(&key);
            let for_swarm = space == AddressSpace::Global && holders.iter().all(Holder::is_global);
            if is_owned && in_use && !for_swarm {
                return Err(self.refuse_used(holders, space));
            }
            is_owned.then_some(range)
        };
        let Some(given) = given else {
            return refuse("has no free addresses");
        };
        self.start_transfer(requester, ring_subnet, given, in_use);
        Ok(())
    }

    fn refuse_used(&self, holders: &[Holder], space: AddressSpace) -> Refusal {
        if space == AddressSpace::Local && holders.iter().any(Holder::is_global) {
            return Refusal::SwarmOwned;
        }
        let holder = holders.first().map(ToString::to_string).unwrap_or_default();
        Refusal::InUse(format!("{holder} on host {}", self.config.nickname))
    }

    fn check_can_donate(&self, to: Incarnation) -> Result<(), Refusal> {
        let why = if self.is_fenced() {
            "has been cut off from the majority of its peers for too long"
        } else if self.is_frozen() {
            "is waiting for the takeover of a dead peer's ranges"
        } else if self.state.removed.contains(&to) {
            "has evicted this host"
        } else {
            return Ok(());
        };
        Err(Refusal::Unavailable(why.to_owned()))
    }

    fn start_transfer(&mut self, to: Incarnation, ring_subnet: IpNet, range: Range, in_use: bool) {
        self.persist(Entry::Donate(Transfer {
            to,
            number: self.state.next_transfer,
            ring_subnet,
            range,
            in_use,
        }));
    }

    /// Transfers this peer's ranges in all opened ring subnets to the reachable member with the
    /// fewest ranges, if there is one.
    ///
    /// Its slots in unopened subnets are taken over after it has left.
    pub(crate) fn transfer_all(&mut self) {
        let epoch = self.state.epoch();
        let recipients = self.members().filter(|(peer, peer_state)| {
            self.reachable.contains(peer) && peer_state.epoch == epoch
        });
        let ranges = |peer_state: &PeerRingState| {
            peer_state
                .owned_ranges
                .values()
                .map(|ranges| ranges.len())
                .sum::<usize>()
        };
        let recipient = recipients.min_by_key(|(_, peer_state)| ranges(peer_state));
        let Some(to) = recipient.map(|(peer, peer_state)| peer_state.incarnation(peer)) else {
            return;
        };
        if self.check_can_donate(to).is_err() {
            return;
        }
        let mut ring_subnets = self.ring_subnets();
        ring_subnets.insert(self.state.range);
        for ring_subnet in ring_subnets {
            let owned = self.state.owned(&ring_subnet).into_owned();
            for range in owned.iter() {
                self.start_transfer(to, ring_subnet, range, false);
            }
        }
    }

    fn accept_transfers(&mut self, donor: Incarnation, transfers: &[Transfer]) {
        let is_gone = self.state.removed.contains(&donor);
        if is_gone
            || self
                .state
                .agreed
                .is_some_and(|agreed| agreed.incarnation == donor)
        {
            return;
        }
        let last = self.state.taken.get(&donor.peer).copied();
        let me = self.incarnation();
        let mut new: Vec<Transfer> = transfers
            .iter()
            .filter(|transfer| transfer.to == me && last.is_none_or(|last| transfer.number > last))
            .filter(|transfer| {
                transfer.range.is_valid()
                    && Range::of_net(&transfer.ring_subnet).covers(transfer.range)
            })
            .cloned()
            .collect();
        if new.is_empty() {
            return;
        }
        new.sort_by_key(|transfer| transfer.number);
        for transfer in &new {
            for search in self.searches.values_mut() {
                if search
                    .outstanding
                    .is_some_and(|(peer, _)| peer == donor.peer)
                {
                    search.outstanding = None;
                }
            }
            let need = (transfer.ring_subnet, transfer.range);
            self.searches
                .retain(|search, _| (search.0, search.1) != need);
        }
        self.persist(Entry::Accept(donor.peer, new));
    }

    /// Processes a peer's ring state: applies its acknowledgements, accepts its transfers, and
    /// serves its claims.
    pub(crate) fn process_transfers(&mut self, peer: PeerId, peer_state: &PeerRingState) {
        let donor = peer_state.incarnation(peer);
        if let Some(&number) = peer_state.taken.get(&self.config.me)
            && !self.is_frozen()
            && self
                .state
                .transfers
                .iter()
                .any(|transfer| transfer.to == donor && transfer.number <= number)
        {
            self.persist_members();
            self.persist(Entry::Acknowledged(donor, number));
        }
        self.accept_transfers(donor, &peer_state.transfers);
        self.serve_claims(donor, peer_state);
    }

    pub(crate) fn serve_claims(&mut self, incarnation: Incarnation, peer_state: &PeerRingState) {
        for held in &peer_state.held {
            let key = (held.ring_subnet, held.address);
            if !self.state.owns(&key) {
                continue;
            }
            let holders = self.state.holders(&key);
            let (in_use, for_swarm) = (!holders.is_empty(), holders.iter().all(Holder::is_global));
            // If a local container also uses the address, the status reports the conflict.
            if (!in_use || held.global && for_swarm) && self.check_can_donate(incarnation).is_ok() {
                let range = Range::new(held.address, held.address);
                self.start_transfer(incarnation, held.ring_subnet, range, in_use);
            }
        }
    }
}
