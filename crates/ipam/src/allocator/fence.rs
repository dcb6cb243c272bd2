//! Self-fencing: a peer stops allocating when it has been without a majority for so long that its
//! ranges may have been taken over.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use tracing::debug;
use weave_common::types::PeerId;
use weave_config::TAKEOVER_AFTER;

use super::ledger::Ledger;
use super::peers::Peers;
use crate::clock::Reading;
use crate::state::{Entry, State};
use crate::wire::Message;

/// Minimum interval between two counts of the reachable peers. Counting visits every peer.
const COUNT_INTERVAL: Duration = Duration::from_secs(1);

/// Tracks this peer's contact with a majority.
#[derive(Debug)]
pub(super) struct Fence {
    takeover_after: Option<Duration>,
    /// When this host last reached a majority of the peers.
    majority_seen: Option<Reading>,
    /// Peers that have confirmed that this incarnation has not been evicted.
    confirmations: BTreeSet<PeerId>,
    /// The latest clock reading, and when it was taken.
    clock: (Reading, Instant),
}

impl Fence {
    pub(super) fn new(
        takeover_after: Option<Duration>,
        state: &State,
        clock: Reading,
        now: Instant,
    ) -> Self {
        let majority_seen = match state.contact {
            // A peer that has never been in a ring has no ranges to lose.
            None if state.ring_info.is_none() => Some(clock),
            contact => contact,
        };

        Self {
            takeover_after,
            majority_seen,
            confirmations: BTreeSet::new(),
            clock: (clock, now),
        }
    }

    pub(super) fn set_clock(&mut self, clock: Reading, now: Instant) {
        self.clock = (clock, now);
    }

    /// Returns whether this peer must not allocate.
    pub(super) fn is_fenced(&self, state: &State, now: Instant) -> bool {
        let Some(takeover_after) = self.takeover_after else {
            return false;
        };
        // A peer that has never met another cannot have been evicted.
        if !state.has_met_others() || !can_be_outvoted(state) {
            return false;
        }

        // If the time cannot be determined, it may have been too long.
        self.since_majority(now)
            .is_none_or(|elapsed| elapsed >= fence_after(takeover_after))
    }

    /// Explains to the operator why this peer is fenced.
    pub(super) fn reason(&self, now: Instant) -> String {
        let cause = match self.since_majority(now) {
            Some(_) => "this host has been cut off from the majority of the hosts for too long",
            None => {
                "this host is cut off from the majority of the hosts and cannot determine how \
                 long it was down, because its clock may be wrong"
            }
        };

        format!(
            "{cause}, so its IP ranges may have been taken over. Reconnect it, or run \
             `weave remove` for hosts that are gone for good"
        )
    }

    /// Records contact if a majority is reachable. A fenced peer first asks the peers whether it
    /// has been evicted, and repeats the question if `retransmit` is set.
    pub(super) fn check_majority(
        &mut self,
        ledger: &mut Ledger,
        peers: &Peers,
        retransmit: bool,
        now: Instant,
    ) {
        let state = ledger.state();
        let is_recent = self
            .since_majority(now)
            .is_some_and(|elapsed| elapsed < COUNT_INTERVAL);
        if is_recent || !peers.is_majority(state, |peer| peers.is_reachable(peer)) {
            return;
        }

        if !self.is_fenced(state, now) {
            self.record_contact(ledger, now);
            return;
        }

        // Reachability is not enough to lift the fence: the update that announces this peer's
        // eviction may still be in flight.
        if peers.is_majority(state, |peer| self.confirmations.contains(&peer)) {
            debug!("a majority has confirmed that this host was not evicted, resuming allocation");
            self.confirmations.clear();
            self.record_contact(ledger, now);
            return;
        }

        if retransmit || self.confirmations.is_empty() {
            let recipients: Vec<PeerId> = peers.ring_peers(state).map(|(peer, _)| peer).collect();
            debug!(
                peers = recipients.len(),
                "asking whether this host was evicted"
            );
            for peer in recipients {
                ledger.send(peer, &Message::EvictionCheck);
            }
        }
    }

    /// Handles a peer's confirmation that this incarnation has not been evicted.
    pub(super) fn handle_not_evicted(&mut self, from: PeerId) {
        self.confirmations.insert(from);
    }

    pub(super) fn handle_unreachable(&mut self, peer: PeerId) {
        self.confirmations.remove(&peer);
    }

    /// Records that a majority is reachable. The time is persisted periodically, because the
    /// daemon's downtime also counts towards fencing.
    pub(super) fn record_contact(&mut self, ledger: &mut Ledger, now: Instant) {
        let clock = self.clock(now);
        self.majority_seen = Some(clock);

        if self.should_persist(ledger.state(), clock) {
            ledger.persist(Entry::Contact(clock));
        }
    }

    /// Returns whether `clock` should replace the persisted contact time.
    fn should_persist(&self, state: &State, clock: Reading) -> bool {
        let Some(persisted) = state.contact else {
            return true;
        };

        // Replace an untrusted reading as soon as the clock is trusted, since it would be useless
        // after a power failure.
        if clock.is_trusted && !persisted.is_trusted {
            return true;
        }

        clock
            .since(&persisted)
            .is_none_or(|age| age >= self.contact_interval())
    }

    /// Returns the maximum age of the persisted contact time, a small fraction of the takeover
    /// timeout.
    pub(super) fn contact_interval(&self) -> Duration {
        self.takeover_after.unwrap_or(TAKEOVER_AFTER) / 16
    }

    /// Returns the time since a majority was last reachable, or `None` if it cannot be determined.
    fn since_majority(&self, now: Instant) -> Option<Duration> {
        self.clock(now).since(&self.majority_seen?)
    }

    fn clock(&self, now: Instant) -> Reading {
        let (read, at) = self.clock;
        read.later(now.saturating_duration_since(at))
    }
}

/// Returns whether the other peers can form a majority. A peer with at least half of the slots
/// is never evicted automatically.
fn can_be_outvoted(state: &State) -> bool {
    let ring_info = state.ring_info.as_ref();
    ring_info.is_none_or(|ring_info| ring_info.slots.len() * 2 < usize::from(ring_info.total))
}

/// Returns how long a peer may allocate without a majority: three quarters of the takeover timeout.
/// The remainder allows for clock drift and for the takeover itself.
fn fence_after(after: Duration) -> Duration {
    after / 4 * 3
}
