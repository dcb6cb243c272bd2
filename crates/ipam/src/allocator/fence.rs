//! Self-fencing: a peer allocates only while it has a lease, which ends before its ranges can be
//! taken over.
//!
//! To renew the lease, it asks the reachable voters for their revisions. If their ring states, at
//! those revisions, have half of the votes and list it as absent in no electorate, no takeover
//! timeout was running when it asked. Reachability would not do, because the ring state that says
//! otherwise may still be in flight.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use tracing::debug;
use weave_common::types::TAKEOVER_AFTER;

use super::ledger::Ledger;
use super::peers::Peers;
use super::tally::Tally;
use crate::clock::Reading;
use crate::ring::{Incarnation, PeerRingState};
use crate::state::{Entry, State};
use crate::wire::{Confirmation, Message};

/// The lease is renewed after this fraction of the takeover timeout, 22.5 minutes by default.
const RENEWAL_DIVISOR: u32 = 64;

/// Minimum interval between two renewals.
const MIN_RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

/// The number of missed renewals after which the end of the lease is announced.
const MISSES_TO_WARN: u32 = 4;

/// Keeps this peer's lease.
#[derive(Debug)]
pub(super) struct Fence {
    takeover_after: Option<Duration>,
    renewal: Option<Renewal>,
    last_id: u64,
    /// The latest clock reading, and when it was taken.
    clock: (Reading, Instant),
}

/// An attempt to renew the lease.
#[derive(Debug)]
struct Renewal {
    id: u64,
    /// When the new lease would begin.
    started: Reading,
    /// The revision with which each voter has responded.
    revisions: BTreeMap<Incarnation, u64>,
}

impl Fence {
    /// Numbers renewals from `last_id` on. It should be random, so that responses meant for the
    /// previous process are ignored.
    pub(super) fn new(
        takeover_after: Option<Duration>,
        last_id: u64,
        clock: Reading,
        now: Instant,
    ) -> Self {
        Self {
            takeover_after,
            renewal: None,
            last_id,
            clock: (clock, now),
        }
    }

    pub(super) fn set_clock(&mut self, clock: Reading, now: Instant) {
        self.clock = (clock, now);
    }

    pub(super) fn clock(&self, now: Instant) -> Reading {
        let (read, at) = self.clock;
        read.later(now.saturating_duration_since(at))
    }

    /// Returns whether this peer must not allocate.
    pub(super) fn is_fenced(&self, state: &State, now: Instant) -> bool {
        self.time_left(state, now) == Some(Duration::ZERO)
    }

    /// Returns for how long this peer may still allocate, if its renewals keep failing.
    pub(super) fn time_left(&self, state: &State, now: Instant) -> Option<Duration> {
        let lease = lease_duration(self.takeover_after?);

        // If the time cannot be determined, it may have been too long.
        let age = self.lease_age(state, now).unwrap_or(lease);
        if age < lease.min(self.renewal_interval() * MISSES_TO_WARN) {
            return None;
        }

        // A peer that has never met another, or that cannot be outvoted, is never taken over.
        let needs_lease = state.has_met_others() && !Tally::of_self(state).has_half();
        needs_lease.then(|| lease.saturating_sub(age))
    }

    /// Returns the time since the lease began, or `None` if it cannot be determined.
    pub(super) fn lease_age(&self, state: &State, now: Instant) -> Option<Duration> {
        self.clock(now).since(&state.contact?)
    }

    /// Renews the lease if that is due, and repeats the requests if `retransmit` is set.
    pub(super) fn renew(
        &mut self,
        ledger: &mut Ledger,
        peers: &Peers,
        retransmit: bool,
        now: Instant,
    ) {
        let state = ledger.state();
        let previous = self.renewal.take();
        if state.ring_info.is_none() || !self.is_due(state, now) {
            return;
        }

        let reachable = Tally::of_reachable(state, peers);
        if !reachable.has_half() || reachable.misses_self() {
            return;
        }
        let is_new = previous.is_none();
        let renewal = previous.unwrap_or_else(|| self.start_renewal(now));

        let has_responded = |voter: &Incarnation, peer_state: &PeerRingState| {
            let revision = renewal.revisions.get(voter);
            revision.is_some_and(|revision| peer_state.revision >= *revision)
        };
        let confirmed = Tally::of(state, peers, has_responded);
        if confirmed.has_half() && !confirmed.misses_self() {
            debug!("renewed the lease on this host's IP ranges");
            ledger.persist(Entry::Contact(renewal.started));
            return;
        }

        if is_new || retransmit {
            let mut voters = Vec::from_iter(reachable.other_voters());
            voters.retain(|voter| !renewal.revisions.contains_key(voter));
            for voter in voters {
                ledger.send(voter.peer, &Message::EvictionCheck(renewal.id));
            }
        }
        self.renewal = Some(renewal);
    }

    /// Handles a voter's response.
    pub(super) fn handle_confirmation(&mut self, from: Incarnation, confirmation: &Confirmation) {
        if let Some(renewal) = &mut self.renewal
            && renewal.id == confirmation.id
        {
            renewal.revisions.insert(from, confirmation.revision);
        }
    }

    /// Discards a renewal in progress, so that the next lease begins after the present moment.
    pub(super) fn restart_renewal(&mut self) {
        self.renewal = None;
    }

    pub(super) fn is_renewing(&self) -> bool {
        self.renewal.is_some()
    }

    pub(super) fn renewal_interval(&self) -> Duration {
        let takeover_after = self.takeover_after.unwrap_or(TAKEOVER_AFTER);
        (takeover_after / RENEWAL_DIVISOR).max(MIN_RENEWAL_INTERVAL)
    }

    fn is_due(&self, state: &State, now: Instant) -> bool {
        // An untrusted reading would be useless after a power failure.
        let was_trusted = state.contact.is_some_and(|contact| contact.is_trusted);
        if self.clock(now).is_trusted && !was_trusted {
            return true;
        }

        // Other peers refuse this one's transfers until then.
        let electorate = &state.electorates.current;
        let accepted_in = state.accepted_in;
        if accepted_in.is_some_and(|number| electorate.has_absence_after(number)) {
            return true;
        }

        let age = self.lease_age(state, now);
        age.is_none_or(|age| age >= self.renewal_interval())
    }

    fn start_renewal(&mut self, now: Instant) -> Renewal {
        self.last_id += 1;
        Renewal {
            id: self.last_id,
            started: self.clock(now),
            revisions: BTreeMap::new(),
        }
    }
}

/// Returns the duration of a lease: three quarters of the takeover timeout. The remainder allows for
/// clock drift and for the takeover itself.
fn lease_duration(takeover_after: Duration) -> Duration {
    takeover_after / 4 * 3
}
