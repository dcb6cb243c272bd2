//! Requests that wait for a transfer, the ring bootstrap or a takeover.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use tracing::debug;

use super::bootstrap::Bootstrap;
use super::context::Context;
use super::expiry::expire;
use super::request::{RequestKind, grant};
use super::search::Searches;
use super::starved::Starved;
use crate::ring::PoolRange;
use crate::wire::RangeQuery;
use crate::{AddressSpace, IpamError};

/// How long a request waits for a transfer. Keeps Docker's call under two seconds, including the
/// round trip.
const TRANSFER_TIMEOUT: Duration = Duration::from_millis(1900);

/// Extended timeout, measured from the arrival of a request.
///
/// It applies while a reachable peer has not responded, for example because its CPU or disk is
/// busy, and while this peer is fenced. It is longer than the mesh takes to detect a dead link, and
/// shorter than the deadline for plugin calls (see `plugin/calls.rs`).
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

/// The requests that cannot be completed yet, by ID.
#[derive(Debug, Default)]
pub(super) struct PendingRequests {
    requests: BTreeMap<u64, PendingRequest>,
    /// The ranges in which this peer wants addresses ahead of any request, and when it gives up.
    prefetches: BTreeMap<PoolRange, Instant>,
    pub(super) starved: Starved,
}

#[derive(Debug)]
struct PendingRequest {
    kind: RequestKind,
    deadline: Instant,
    arrived: Instant,
}

impl PendingRequest {
    fn is_departure(&self) -> bool {
        matches!(self.kind, RequestKind::Departure)
    }
}

impl PendingRequests {
    /// Completes a request immediately if possible, and queues it otherwise.
    pub(super) fn submit(
        &mut self,
        cx: &mut Context,
        searches: &mut Searches,
        id: u64,
        kind: RequestKind,
    ) {
        if let Some(response) = grant(cx, searches, &kind) {
            self.starved.record_success(&kind);
            cx.ledger.reply(id, response);
            return;
        }
        if self.requests.len() >= MAX_PENDING {
            let error = format!("too many pending IPAM requests (limit {MAX_PENDING}): try again");
            cx.ledger.reply(id, Err(IpamError::Waiting(error)));
            return;
        }

        let timeout = match kind {
            RequestKind::Ready | RequestKind::Removal(_) | RequestKind::Departure => {
                OPERATOR_TIMEOUT
            }
            _ if cx.state().ring_info.is_none() => BOOTSTRAP_TIMEOUT,
            _ => TRANSFER_TIMEOUT,
        };
        debug!(
            id,
            kind = kind.name(),
            ?timeout,
            "an IPAM request has to wait"
        );

        let pending = PendingRequest {
            kind,
            deadline: cx.now() + timeout,
            arrived: cx.now(),
        };
        self.requests.insert(id, pending);

        // The next round starts whatever the request is waiting for.
        cx.ledger.mark_dirty();
    }

    /// Requests a part of a range in the background, unless this peer is due a share.
    pub(super) fn prefetch(&mut self, cx: &mut Context, range: PoolRange) {
        if cx.state().share_of(range.1).is_empty() {
            self.prefetches.insert(range, cx.now() + SLOW_PEER_TIMEOUT);
            cx.ledger.mark_dirty();
        }
    }

    /// Completes the pending requests that can be satisfied, requests transfers for the rest, and
    /// expires those past their deadline.
    pub(super) fn advance(
        &mut self,
        cx: &mut Context,
        searches: &mut Searches,
        bootstrap: &Bootstrap,
    ) {
        let is_fenced = cx.is_fenced();

        let mut needs: BTreeSet<RangeQuery> = BTreeSet::new();
        self.requests.retain(|&id, pending| {
            if let Some(response) = grant(cx, searches, &pending.kind) {
                self.starved.record_success(&pending.kind);
                cx.ledger.reply(id, response);
                return false;
            }

            // A transfer would not help a fenced peer to allocate.
            let is_allocation = matches!(pending.kind, RequestKind::Any { .. });
            if !(is_fenced && is_allocation) {
                needs.extend(pending.kind.needs());
            }
            true
        });

        self.prefetches.retain(|(ring_subnet, range), deadline| {
            let has_free = cx.state().free(ring_subnet, *range).next().is_some();
            !has_free && cx.now() < *deadline && !cx.state().leaves
        });
        for &(ring_subnet, range) in self.prefetches.keys() {
            needs.insert((ring_subnet, range, AddressSpace::Local));
        }
        searches.advance(cx, needs);

        self.expire_overdue(cx, searches, bootstrap, is_fenced);
        self.starved.update(cx);
    }

    /// Responds to the requests that are past their deadline, or extends it if that may help.
    fn expire_overdue(
        &mut self,
        cx: &mut Context,
        searches: &Searches,
        bootstrap: &Bootstrap,
        is_fenced: bool,
    ) {
        let now = cx.now();
        self.requests.retain(|&id, pending| {
            if now < pending.deadline {
                return true;
            }
            let response = expire(cx, searches, bootstrap, &pending.kind);

            // A fenced peer waits too: after a power failure, the others may be about to start.
            let may_succeed = is_fenced || searches.waits_for_slow_peer(cx, &pending.kind.needs());
            if response.is_err() && may_succeed && now < pending.arrived + SLOW_PEER_TIMEOUT {
                pending.deadline = now + SLOW_PEER_POLL_INTERVAL;
                return true;
            }

            debug!(
                id,
                kind = pending.kind.name(),
                ?response,
                "an IPAM request timed out"
            );
            if let Err(error) = &response {
                self.starved.record(&pending.kind, error, now);
            }
            cx.ledger.reply(id, response);
            false
        });
    }

    /// Gives requests that were waiting for the bootstrap the full timeout for a transfer.
    pub(super) fn restart_transfer_timeouts(&mut self, now: Instant) {
        for pending in self.requests.values_mut() {
            if !pending.kind.needs().is_empty() {
                pending.deadline = now + TRANSFER_TIMEOUT;
            }
        }
    }

    /// Returns whether a request is waiting for this peer's departure.
    pub(super) fn has_departure(&self) -> bool {
        self.requests.values().any(PendingRequest::is_departure)
    }

    /// Fails the requests that are waiting for this peer's departure.
    pub(super) fn cancel_departures(&mut self, cx: &mut Context) {
        for (id, _) in self
            .requests
            .extract_if(.., |_, pending| pending.is_departure())
        {
            let error = IpamError::Waiting("the reset was cancelled".to_owned());
            cx.ledger.reply(id, Err(error));
        }
    }

    /// Counts the requests by kind.
    pub(super) fn counts(&self) -> BTreeMap<String, usize> {
        let mut counts = BTreeMap::new();
        for pending in self.requests.values() {
            *counts.entry(pending.kind.name().to_owned()).or_default() += 1;
        }
        counts
    }

    /// Returns the earliest deadline.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.requests.values().map(|pending| pending.deadline).min()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    /// Drops all requests without a response.
    pub(super) fn clear(&mut self) {
        self.requests.clear();
    }
}
