//! Self-fencing: a peer stops allocating when it has been without a majority for so long that its
//! ranges may have been taken over.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::ledger::Ledger;
use super::peers::Peers;
use crate::common::types::PeerId;
use crate::config::TAKEOVER_AFTER;
use crate::ipam::clock::Reading;
use crate::ipam::state::{Entry, State};
use crate::ipam::wire::Message;

/// Minimum interval between two counts of the reachable members. Counting visits every member.
const COUNT_INTERVAL: Duration = Duration::from_secs(1);

/// Tracks this peer's contact with a majority.
#[derive(Debug)]
pub(super) struct Fence {
    takeover_after: Option<Duration>,
    /// When this host last reached a majority of the peers.
    majority_seen: Option<Reading>,
    /// Peers that have confirmed that this incarnation has not been evicted.
    alive_confirmations: BTreeSet<PeerId>,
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
        Self {
            takeover_after,
            majority_seen: state.contact.or(state.ring_info.is_none().then_some(clock)),
            alive_confirmations: BTreeSet::new(),
            clock: (clock, now),
        }
    }

    pub(super) fn set_clock(&mut self, clock: Reading, now: Instant) {
        self.clock = (clock, now);
    }

    /// Returns whether this peer must not allocate.
    pub(super) fn is_fenced(&self, state: &State, now: Instant) -> bool {
        let Some(after) = self.takeover_after else {
            return false;
        };
        // A peer that has never met another cannot have been evicted.
        if !state.has_met_others() || !can_be_outvoted(state) {
            return false;
        }
        self.since_majority(now)
            .is_none_or(|passed| passed >= fence_after(after))
    }

    /// Explains to the operator why this peer is fenced.
    pub(super) fn reason(&self, now: Instant) -> String {
        let cause = match self.since_majority(now) {
            Some(_) => "this host has been cut off from the majority of its peers for too long",
            None => {
                "this host is cut off from the majority of its peers and cannot determine how \
                 long it was down, because its clock may be wrong"
            }
        };
        format!(
            "{cause}, so its IP ranges may have been taken over. Reconnect it, or run \
             `weave rmpeer` for peers that were removed permanently"
        )
    }

    /// Records contact if a majority is reachable. A fenced peer first asks the members whether it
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
            .is_some_and(|passed| passed < COUNT_INTERVAL);
        if is_recent || !peers.is_majority(state, |peer| peers.is_reachable(peer)) {
            return;
        }
        if !self.is_fenced(state, now) {
            return self.record_contact(ledger, now);
        }
        // Reachability is not enough to lift the fence: the update that announces this peer's
        // eviction may still be in flight.
        if peers.is_majority(state, |peer| self.alive_confirmations.contains(&peer)) {
            self.alive_confirmations.clear();
            return self.record_contact(ledger, now);
        }
        if retransmit || self.alive_confirmations.is_empty() {
            let members: Vec<PeerId> = peers.members(state).map(|(peer, _)| peer).collect();
            for peer in members {
                ledger.send(peer, &Message::AmIAlive);
            }
        }
    }

    /// Handles a peer's confirmation that this incarnation has not been evicted.
    pub(super) fn handle_alive(&mut self, from: PeerId) {
        self.alive_confirmations.insert(from);
    }

    pub(super) fn handle_unreachable(&mut self, peer: PeerId) {
        self.alive_confirmations.remove(&peer);
    }

    /// Records that a majority is reachable. The time is persisted periodically, because the
    /// daemon's downtime also counts towards fencing.
    pub(super) fn record_contact(&mut self, ledger: &mut Ledger, now: Instant) {
        let clock = self.clock(now);
        self.majority_seen = Some(clock);
        let (noted, contact_interval) = (ledger.state().contact, self.contact_interval());
        let is_recent = noted.is_some_and(|noted| {
            let passed = clock.since(&noted);
            // Replace an untrusted reading as soon as the clock is trusted, since it would be
            // useless after a power failure.
            passed.is_some_and(|passed| passed < contact_interval)
                && noted.is_trusted >= clock.is_trusted
        });
        if !is_recent {
            ledger.persist(Entry::Contact(clock));
        }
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
