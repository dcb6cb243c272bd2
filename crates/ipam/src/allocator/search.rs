//! Searches the other peers for a donor of free addresses, asking one peer at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use tracing::debug;
use weave_common::types::PeerId;

use super::context::Context;
use super::unwritable;
use crate::ScopedSubnet;
use crate::divisions::CAPACITY;
use crate::ring::{Epoch, PeerRingState, RingId, Transfer};
use crate::wire::{Message, RangeQuery, RangeRequest, Refusal};

/// How long to wait for one peer's response before trying the next peer.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(400);

/// Delay before starting another round after all peers have been tried.
const RETRY_DELAY: Duration = Duration::from_millis(700);

/// The searches in progress.
#[derive(Debug)]
pub(super) struct Searches {
    searches: BTreeMap<RangeQuery, RangeSearch>,
    last_id: u64,
}

/// The state of a search for free addresses among the other peers.
#[derive(Debug, Default)]
struct RangeSearch {
    /// The request ID. Reused for retries, so that late responses are still accepted.
    id: u64,
    /// The peer whose response is awaited, and when the request was sent.
    outstanding: Option<(PeerId, Instant)>,
    /// The last response from each queried peer. Any peer listed here may still respond.
    responses: BTreeMap<PeerId, Option<Refusal>>,
    /// The peers already tried in this round.
    tried: BTreeSet<PeerId>,
    retry_at: Option<Instant>,
}

impl Searches {
    /// Numbers requests from `last_id` on. It should be random, so that responses meant for the
    /// previous process are ignored.
    pub(super) fn new(last_id: u64) -> Self {
        Self {
            searches: BTreeMap::new(),
            last_id,
        }
    }

    /// Starts or advances a search for each of `needs`, and ends all others.
    pub(super) fn advance(&mut self, cx: &mut Context, needs: BTreeSet<RangeQuery>) {
        self.searches.retain(|need, _| needs.contains(need));
        let Some(ring) = cx.state().ring() else {
            return;
        };

        for need in needs {
            let search = self.searches.entry(need).or_insert_with(|| {
                self.last_id += 1;
                RangeSearch {
                    id: self.last_id,
                    ..RangeSearch::default()
                }
            });
            search.advance(cx, ring, need);
        }
    }

    /// Returns when the next peer is due to be asked.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.searches
            .values()
            .filter_map(RangeSearch::deadline)
            .min()
    }

    pub(super) fn handle_refusal(&mut self, from: PeerId, id: u64, reason: Refusal) {
        let Some(search) = self.searches.values_mut().find(|search| search.id == id) else {
            return;
        };
        // Ignore peers that were never asked.
        let Some(response) = search.responses.get_mut(&from) else {
            return;
        };

        debug!(peer = from.short(), %reason, "a peer refused to transfer addresses");
        *response = Some(reason);
        search.tried.insert(from);
        search.outstanding.take_if(|(peer, _)| *peer == from);
    }

    /// Handles an accepted transfer, which is the donor's positive response.
    pub(super) fn handle_transfer(&mut self, donor: PeerId, transfer: &Transfer) {
        // A transfer carries no request ID, so it counts as the response in every search.
        for search in self.searches.values_mut() {
            search.outstanding.take_if(|(peer, _)| *peer == donor);
        }

        self.searches.retain(|(ring_subnet, range, _), _| {
            *ring_subnet != transfer.ring_subnet || *range != transfer.range
        });
    }

    /// Handles a transfer of static addresses, before [`Self::handle_transfer`]. Unless they were
    /// claimed, the donor has no others left.
    pub(super) fn handle_static_transfer(&mut self, donor: PeerId, transfer: &Transfer) {
        let is_claimed = self.searches.keys().any(|(ring_subnet, range, _)| {
            *ring_subnet == transfer.ring_subnet && *range == transfer.range
        });
        if is_claimed {
            return;
        }

        for ((ring_subnet, range, _), search) in &mut self.searches {
            if *ring_subnet == transfer.ring_subnet
                && range.covers(transfer.range)
                && let Some(response) = search.responses.get_mut(&donor)
            {
                *response = Some(no_free_addresses());
            }
        }
    }

    /// Returns whether every other owner of the wanted addresses has reported that none is free.
    pub(super) fn is_exhausted(&self, cx: &Context, need: &RangeQuery) -> bool {
        if cx.state().ring_info.is_none() {
            return false;
        }
        let has_none = |peer: PeerId| {
            let search = self.searches.get(need);
            let response = search.and_then(|search| search.responses.get(&peer));
            response == Some(&Some(no_free_addresses()))
        };

        cx.owners(need)
            .into_iter()
            .all(|peer| peer == cx.config().me || has_none(peer))
    }

    /// Ends a search if the owner has refused it for a reason that a retry will not change, and
    /// returns that reason.
    pub(super) fn take_final_refusal(&mut self, need: &RangeQuery) -> Option<Refusal> {
        let mut refusals = self.searches.get(need)?.responses.values().flatten();
        let refusal = refusals
            .find(|refusal| !matches!(refusal, Refusal::Unavailable(_)))?
            .clone();
        self.searches.remove(need);
        Some(refusal)
    }

    /// Returns whether a reachable peer has been asked for one of `needs` and has not responded.
    pub(super) fn waits_for_slow_peer(&self, cx: &Context, needs: &[RangeQuery]) -> bool {
        let searches = needs.iter().filter_map(|need| self.searches.get(need));
        let mut responses = searches.flat_map(|search| &search.responses);
        responses.any(|(peer, response)| response.is_none() && cx.peers.is_reachable(*peer))
    }

    /// Describes the response of each peer that has been asked for one of `needs`.
    pub(super) fn responses(&self, cx: &Context, needs: &[RangeQuery]) -> Vec<String> {
        let mut descriptions = Vec::new();
        for search in needs.iter().filter_map(|need| self.searches.get(need)) {
            let awaited = search.outstanding.map(|(peer, _)| peer);

            for (&peer, response) in &search.responses {
                let name = cx.peers.name(peer);
                descriptions.push(match response {
                    Some(refusal) => format!("{name} {refusal}"),
                    None if cx.peers.is_unwritable(peer) => {
                        format!("{name} {}", unwritable::REASON)
                    }
                    None if Some(peer) == awaited => format!("{name} has not responded yet"),
                    None => format!("{name} did not respond"),
                });
            }
        }
        descriptions
    }

    pub(super) fn is_empty(&self) -> bool {
        self.searches.is_empty()
    }

    pub(super) fn clear(&mut self) {
        self.searches.clear();
    }
}

impl RangeSearch {
    /// Asks the next peer, unless a response is still awaited.
    fn advance(&mut self, cx: &mut Context, ring: (RingId, Epoch), need: RangeQuery) {
        let now = cx.now();
        if let Some((peer, sent_at)) = self.outstanding {
            if now < sent_at + RESPONSE_TIMEOUT && cx.peers.is_reachable(peer) {
                return;
            }
            debug!(
                peer = cx.peers.label(peer),
                "no response to a range request"
            );
            self.outstanding = None;
        }

        // In a new round, the peers that have refused are asked again.
        if self.retry_at.is_some_and(|at| at <= now) {
            self.retry_at = None;
            self.tried.clear();
        }

        let (ring_id, _) = ring;
        let Some(donor) = self.next_donor(cx, ring_id, need) else {
            self.retry_at.get_or_insert(now + RETRY_DELAY);
            return;
        };

        debug!(
            peer = cx.peers.label(donor),
            id = self.id,
            "requesting addresses from a peer"
        );
        self.outstanding = Some((donor, now));
        self.tried.insert(donor);
        self.responses.entry(donor).or_default();

        let incarnation = cx.peers.view().of(donor).map(|one| one.incarnation(donor));
        let request = RangeRequest {
            id: self.id,
            ring,
            need,
            taken: incarnation.and_then(|donor| cx.state().taken.get(&donor).copied()),
        };
        cx.ledger.send(donor, &Message::RangeRequest(request));
    }

    /// Returns the reachable, untried peer that owns most of the wanted addresses. Those that
    /// cannot be asked yet count as slow to respond.
    fn next_donor(&mut self, cx: &Context, ring_id: RingId, need: RangeQuery) -> Option<PeerId> {
        let (ring_subnet, range, _) = need;
        let owners = cx.peers.view().owners(ring_id, &ring_subnet, range);

        for (peer, _) in owners {
            if peer == cx.config().me || !cx.peers.is_reachable(peer) || self.tried.contains(&peer)
            {
                continue;
            }

            let peer_state = cx.peers.view().of(peer)?;
            if !is_behind(cx, peer_state, &ring_subnet) {
                return Some(peer);
            }
            self.responses.entry(peer).or_default();
        }
        None
    }

    fn deadline(&self) -> Option<Instant> {
        match self.outstanding {
            Some((_, sent_at)) => Some(sent_at + RESPONSE_TIMEOUT),
            None => self.retry_at,
        }
    }
}

/// Returns the refusal of a peer that has nothing to transfer.
pub(super) fn no_free_addresses() -> Refusal {
    Refusal::Unavailable("has no free addresses".to_owned())
}

/// Returns whether a peer has yet to divide a range of a ring subnet. If asked for addresses, it
/// might give away the share of another.
fn is_behind(cx: &Context, peer_state: &PeerRingState, subnet: &ScopedSubnet) -> bool {
    let divided = &peer_state.divided;
    let has = |range| divided.iter().any(|(other, _)| *other == (*subnet, range));
    divided.len() < CAPACITY && !cx.state().divisions.within(subnet).all(has)
}
