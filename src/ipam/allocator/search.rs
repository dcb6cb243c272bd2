//! Searches the other peers for a donor of free addresses, asking one peer at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::context::Context;
use crate::common::types::PeerId;
use crate::ipam::ring::Transfer;
use crate::ipam::wire::{Message, RangeQuery, RangeRequest, Refusal};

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
        for need in needs {
            self.advance_search(cx, need);
        }
    }

    /// Returns when the next peer is due to be asked.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let searches = self.searches.values();
        searches
            .filter_map(|search| match search.outstanding {
                Some((_, at)) => Some(at + RESPONSE_TIMEOUT),
                None => search.retry_at,
            })
            .min()
    }

    pub(super) fn handle_refusal(&mut self, from: PeerId, id: u64, reason: Refusal) {
        let search = self.searches.values_mut().find(|search| search.id == id);
        let Some(search) = search.filter(|search| search.responses.contains_key(&from)) else {
            return;
        };
        search.responses.insert(from, Some(reason));
        search.tried.insert(from);
        search.outstanding.take_if(|(peer, _)| *peer == from);
    }

    /// Handles an accepted transfer, which is the donor's positive response.
    pub(super) fn handle_transfer(&mut self, donor: PeerId, transfer: &Transfer) {
        for search in self.searches.values_mut() {
            search.outstanding.take_if(|(peer, _)| *peer == donor);
        }
        let received = (transfer.ring_subnet, transfer.range);
        self.searches.retain(|need, _| (need.0, need.1) != received);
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
        let mut reasons = Vec::new();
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
                format!("{} {response}", cx.peers.name(*peer))
            }));
            reasons.extend(
                outstanding.map(|peer| format!("{} has not responded yet", cx.peers.name(peer))),
            );
        }
        reasons
    }

    pub(super) fn is_empty(&self) -> bool {
        self.searches.is_empty()
    }

    pub(super) fn clear(&mut self) {
        self.searches.clear();
    }

    /// Starts or advances the search for the given addresses.
    fn advance_search(&mut self, cx: &mut Context, need: RangeQuery) {
        let Some(ring) = cx.state().ring() else {
            return;
        };
        let mut search = self.searches.remove(&need).unwrap_or_else(|| {
            self.last_id += 1;
            RangeSearch {
                id: self.last_id,
                ..RangeSearch::default()
            }
        });
        if let Some((peer, at)) = search.outstanding {
            if cx.now() < at + RESPONSE_TIMEOUT && cx.peers.is_reachable(peer) {
                self.searches.insert(need, search);
                return;
            }
            search.outstanding = None;
        }
        if search.retry_at.is_some_and(|at| at <= cx.now()) {
            search.retry_at = None;
            search.tried.clear();
        }
        let (ring_subnet, range, _) = need;
        let owners = cx.peers.view().owners(ring.0, &ring_subnet, range);
        let next = owners.into_iter().map(|(peer, _)| peer).find(|peer| {
            *peer != cx.config().me && cx.peers.is_reachable(*peer) && !search.tried.contains(peer)
        });
        if let Some(peer) = next {
            search.outstanding = Some((peer, cx.now()));
            search.tried.insert(peer);
            search.responses.entry(peer).or_default();
            let request = RangeRequest {
                id: search.id,
                ring,
                need,
                taken: cx.state().taken.get(&peer).copied(),
            };
            cx.ledger.send(peer, &Message::RangeRequest(request));
        } else if search.retry_at.is_none() {
            search.retry_at = Some(cx.now() + RETRY_DELAY);
        }
        self.searches.insert(need, search);
    }
}
