//! Decides which addresses to dial, and when.
//!
//! A *candidate* is an address that is configured as a target or at which a peer is believed to
//! listen. The dialer tracks which peers may be at each candidate and how the last attempt went. On
//! every scan it derives the schedule from that state and from the current neighbourhood:
//!
//! - Candidates of neighbours are not dialled.
//! - Candidates of peers that the [`ActiveView`] wants are retried indefinitely.
//! - Targets are retried until the peer behind them is reachable. That includes the address of
//!   a removed host, which its replacement may have.
//!
//! The first retries are fast, because peers are often started together. Later retries use
//! exponential backoff with jitter.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tracing::debug;
use weave_common::backoff::Backoff;
use weave_common::types::PeerId;

use super::view::ActiveView;
use super::{AddressSource, Addresses, Neighbourhood};
use crate::gossip::records::MAX_ADDRESSES;
use crate::session::ConnId;
use crate::{ConnectionState, ConnectionStatus, DialOutcome, Refusal, TargetStatus};

/// Retry delay before the exponential backoff starts.
const INITIAL_BACKOFF: Duration = Duration::from_millis(250);

/// Number of failures that are retried after [`INITIAL_BACKOFF`]. Each further one doubles the
/// delay.
const FAST_RETRIES: u32 = 6;

/// Maximum retry delay.
const MAX_BACKOFF: Duration = Duration::from_secs(30);

/// Maximum retry delay while no other peer is reachable. A single session is enough to learn the
/// whole mesh.
const MAX_BACKOFF_ISOLATED: Duration = Duration::from_secs(5);

/// Maximum retry delay at a mesh that has yet to admit this host, and may be unable to dial it.
const MAX_BACKOFF_WAITING: Duration = Duration::from_secs(2);

/// Extra delay before the peer with the higher ID dials a newly discovered peer. Discovery is
/// usually mutual, so this avoids simultaneous dials.
const TIE_BREAK_DELAY: Duration = Duration::from_millis(300);

/// Delay between attempts on different addresses of one peer (RFC 8305, section 5).
const CONNECTION_ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Number of new targets that are dialled immediately, and the delay between the remaining ones.
/// One of the first targets usually reveals the whole mesh.
const TARGET_BURST: usize = 4;
const TARGET_INTERVAL: Duration = Duration::from_millis(100);

/// Maximum random deferral of a target whose address is claimed by a reachable peer. This prevents
/// a connection storm when every host lists all other hosts as targets.
const MAX_TARGET_DEFERRAL: Duration = Duration::from_secs(300);

/// Retry delay for a peer that has reached its session limit.
const FULL_PEER_BACKOFF: Duration = Duration::from_secs(300);

/// Minimum failure count of a peer that has reached its session limit. For a target, this makes
/// the backoff start at several seconds.
const FULL_PEER_FAILURES: u32 = FAST_RETRIES + 5;

/// Maximum random delay before a newly learned address is dialled, in milliseconds.
const MAX_SPREAD_MS: u64 = 50;

/// Maximum number of concurrent connection attempts.
const MAX_DIALS: usize = 64;

/// Number of failures after which an [`AddressSource::Seen`] address is discarded.
const MAX_SEEN_FAILURES: u32 = 12;

/// Minimum interval between scans. A large mesh has many candidates.
const MIN_SCAN_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug)]
struct Candidate {
    /// Whether the address is a configured target.
    is_target: bool,
    /// How long to defer this target if a reachable peer claims its address.
    deferred_until: Instant,
    /// The peers that may be listening at this address.
    peers: BTreeSet<PeerId>,
    /// The peer that last completed a handshake at this address.
    found: Option<PeerId>,
    /// The attempt in progress.
    attempt: Option<ConnId>,
    /// The number of failures that the backoff is based on.
    failures: u32,
    /// The earliest time of the next attempt.
    due: Instant,
    /// Whether the address leads back to this daemon.
    is_own: bool,
    /// Whether one host turned the other away, as opposed to a network failure.
    is_refused: bool,
    /// Why the latest attempt or session ended, for the status.
    failure: Option<String>,
    /// Why the latest attempt failed, if it failed before a session was established.
    refusal: Option<Refusal>,
}

impl Candidate {
    fn new(due: Instant) -> Self {
        Self {
            is_target: false,
            deferred_until: due,
            peers: BTreeSet::new(),
            found: None,
            attempt: None,
            failures: 0,
            due,
            is_own: false,
            is_refused: false,
            failure: None,
            refusal: None,
        }
    }

    /// Returns whether there is a reason to keep this candidate.
    fn is_in_use(&self) -> bool {
        self.is_target || !self.peers.is_empty() || self.attempt.is_some() || self.is_own
    }

    /// Returns whether this address leads to a neighbour, or can only lead to one.
    fn leads_to_neighbour(&self, neighbourhood: Neighbourhood<'_>) -> bool {
        let is_neighbour = |peer: &PeerId| neighbourhood.neighbours.contains_key(peer);
        self.found.as_ref().is_some_and(is_neighbour)
            || (!self.peers.is_empty() && self.peers.iter().all(is_neighbour))
    }

    /// Returns the outcome of the latest attempt, if there is one.
    fn outcome(&self, is_reachable: impl Fn(PeerId) -> bool) -> Option<DialOutcome> {
        if self.refusal == Some(Refusal::SelfConnection) {
            return Some(DialOutcome::Local);
        }

        // A peer that connected to this host first is not dialled; it advertises the address.
        let mut peers = self.found.iter().chain(&self.peers).copied();
        if let Some(peer) = peers.find(|peer| is_reachable(*peer)) {
            return Some(DialOutcome::Reachable(peer));
        }

        match &self.refusal {
            Some(Refusal::Unreachable(cause)) => Some(DialOutcome::Unreachable(cause.clone())),
            Some(Refusal::RemovedFromMeshThere) => Some(DialOutcome::Removed),
            Some(Refusal::WaitingHere) => Some(DialOutcome::Waiting),
            Some(refusal) if refusal.is_about_pairing() || *refusal == Refusal::OpenThere => {
                Some(DialOutcome::Stranger(refusal.to_string()))
            }
            Some(refusal @ Refusal::PasswordReplacedHere) => {
                Some(DialOutcome::PasswordReplaced(refusal.to_string()))
            }
            Some(refusal)
                if refusal.is_about_password() || *refusal == Refusal::RemovedFromMeshHere =>
            {
                Some(DialOutcome::PasswordRejected(refusal.to_string()))
            }
            Some(refusal) => Some(DialOutcome::Rejected(refusal.to_string())),
            // The handshake succeeded, but the peer then closed the session.
            None if self.is_refused => self.failure.clone().map(DialOutcome::Rejected),
            None => None,
        }
    }
}

/// Schedules outbound connection attempts.
#[derive(Debug)]
pub(crate) struct Dialer {
    own: PeerId,
    discovery: bool,
    targets: Vec<TargetStatus>,
    candidates: BTreeMap<SocketAddr, Candidate>,
    view: ActiveView,
    /// The times of the previous and the next scan.
    last_scan: Option<Instant>,
    scan_at: Option<Instant>,
    /// Whether no other peer was reachable at the previous scan.
    is_alone: bool,
    rng: ChaCha8Rng,
}

impl Dialer {
    /// Creates a dialer without candidates.
    pub(crate) fn new(own: PeerId, discovery: bool, limit: usize, mut rng: ChaCha8Rng) -> Self {
        Self {
            own,
            discovery,
            targets: Vec::new(),
            candidates: BTreeMap::new(),
            view: ActiveView::new(limit, discovery, ChaCha8Rng::from_rng(&mut rng)),
            last_scan: None,
            scan_at: None,
            is_alone: true,
            rng,
        }
    }

    /// Schedules a scan because the dial schedule may have changed.
    pub(crate) fn schedule_scan(&mut self, now: Instant) {
        let soon = self
            .last_scan
            .map_or(now, |last_scan| now.max(last_scan + MIN_SCAN_INTERVAL));
        self.scan_at = Some(self.scan_at.map_or(soon, |at| at.min(soon)));
    }

    /// Sets this peer's own addresses. Candidates that used to lead back to this daemon are
    /// retried, because they may now belong to another peer.
    pub(crate) fn set_own_addresses(&mut self, addresses: &[SocketAddr], now: Instant) {
        let ips = addresses.iter().map(SocketAddr::ip).collect();
        self.view.set_own(ips);

        for candidate in self.candidates.values_mut() {
            if candidate.is_own {
                candidate.is_own = false;
                candidate.failures = 0;
                candidate.failure = None;
                candidate.due = now;
            }
        }
        self.schedule_scan(now);
    }

    /// Returns whether a peer with this many neighbours can accept another session.
    pub(crate) fn has_room(&self, neighbours: usize) -> bool {
        self.view.has_room(neighbours)
    }

    /// Returns whether this many neighbours exceed the session limit.
    pub(crate) fn has_too_many(&self, neighbours: usize) -> bool {
        self.view.is_too_many(neighbours)
    }

    /// Replaces the targets of all sources.
    pub(crate) fn set_targets(&mut self, targets: Vec<TargetStatus>, now: Instant) {
        let configured: BTreeSet<SocketAddr> = targets
            .iter()
            .flat_map(|target| &target.addresses)
            .copied()
            .collect();
        self.targets = targets;

        // A former target stays a candidate if a peer may listen there. The next scan drops the
        // others.
        for (address, candidate) in &mut self.candidates {
            if !configured.contains(address) {
                candidate.is_target = false;
            }
        }

        let mut added = Vec::new();
        for address in configured {
            let candidate = self
                .candidates
                .entry(address)
                .or_insert_with(|| Candidate::new(now));
            if !candidate.is_target {
                candidate.is_target = true;
                added.push(address);
            }
        }

        self.schedule_targets(added, now);
        self.schedule_scan(now);
    }

    /// Schedules the first attempts at new targets. The order is random, so that hosts with the
    /// same list do not all dial the same target first.
    fn schedule_targets(&mut self, mut addresses: Vec<SocketAddr>, now: Instant) {
        let mut due = now;
        for scheduled in 1..=addresses.len() {
            let address = addresses.swap_remove(self.rng.random_range(0..addresses.len()));
            if let Some(candidate) = self.candidates.get_mut(&address) {
                candidate.failures = 0;
                candidate.due = due;
                candidate.deferred_until = now + MAX_TARGET_DEFERRAL.mul_f64(self.rng.random());
            }

            if scheduled >= TARGET_BURST {
                due += TARGET_INTERVAL;
            }
        }
    }

    /// Adds an address at which `peer` may be listening.
    pub(crate) fn learn(
        &mut self,
        peer: PeerId,
        address: SocketAddr,
        source: AddressSource,
        now: Instant,
    ) {
        if peer == self.own || !is_dialable(address) {
            return;
        }

        // A known address keeps its most reliable source, which is the lowest.
        let addresses = self.view.known.entry(peer).or_default();
        if let Some(known) = addresses.get_mut(&address) {
            *known = source.min(*known);
            return;
        }
        if addresses.len() >= MAX_ADDRESSES && !self.evict_address(peer, source) {
            return;
        }

        let addresses = self.view.known.entry(peer).or_default();
        let earlier_addresses = addresses.len() as u32;
        addresses.insert(address, source);

        // Stagger the peer's addresses, and avoid dialling at the same moment as the peer itself or
        // as the other hosts that have just learned of it.
        let mut due = now + CONNECTION_ATTEMPT_DELAY * earlier_addresses;
        if self.own > peer {
            due += TIE_BREAK_DELAY;
        }
        due += Duration::from_millis(self.rng.random_range(0..MAX_SPREAD_MS));

        let candidate = self
            .candidates
            .entry(address)
            .or_insert_with(|| Candidate::new(due));
        candidate.peers.insert(peer);
        self.schedule_scan(now);
    }

    /// Drops the least reliable address of `peer` if it is less reliable than `source`. Returns
    /// whether it did.
    fn evict_address(&mut self, peer: PeerId, source: AddressSource) -> bool {
        let addresses = self.view.known.get(&peer).into_iter().flatten();
        match addresses.max_by_key(|(_, source)| **source) {
            Some((&worst, &worst_source)) if worst_source > source => {
                self.remove_address(peer, worst);
                true
            }
            _ => false,
        }
    }

    /// Returns how this peer learned that `peer` listens at `address`, if it did.
    fn source_of(&self, peer: PeerId, address: SocketAddr) -> Option<AddressSource> {
        self.view.known.get(&peer)?.get(&address).copied()
    }

    /// Replaces the addresses that `peer` advertises.
    pub(crate) fn set_advertised(&mut self, peer: PeerId, addresses: &[SocketAddr], now: Instant) {
        // Addresses from other sources stay, because a peer does not know its address behind a NAT.
        for address in self.addresses(peer) {
            let was_advertised = self.source_of(peer, address) == Some(AddressSource::Advertised);
            if was_advertised && !addresses.contains(&address) {
                self.remove_address(peer, address);
            }
        }

        for address in addresses.iter().take(MAX_ADDRESSES) {
            self.learn(peer, *address, AddressSource::Advertised, now);
        }
    }

    fn remove_address(&mut self, peer: PeerId, address: SocketAddr) {
        if let Some(addresses) = self.view.known.get_mut(&peer) {
            addresses.remove(&address);
        }
        if let Some(candidate) = self.candidates.get_mut(&address) {
            candidate.peers.remove(&peer);
        }
    }

    /// Drops the addresses of a forgotten peer.
    pub(crate) fn forget(&mut self, peer: PeerId) {
        let Some(addresses) = self.view.known.remove(&peer) else {
            return;
        };

        for address in addresses.keys() {
            if let Some(candidate) = self.candidates.get_mut(address) {
                candidate.peers.remove(&peer);
                candidate.found.take_if(|found| *found == peer);
            }
        }
    }

    /// Returns the next address that is due to be dialled.
    pub(crate) fn poll_dial(
        &mut self,
        neighbourhood: Neighbourhood<'_>,
        now: Instant,
    ) -> Option<SocketAddr> {
        if self.scan_at.is_none_or(|at| at > now) {
            return None;
        }

        self.last_scan = Some(now);
        self.is_alone = neighbourhood.reachable.is_empty();
        self.candidates.retain(|_, candidate| candidate.is_in_use());
        self.choose(neighbourhood, now);

        // `scan_at` stays in the past when an address is returned, so the next call scans again.
        let mut next_due = None;
        if let Some((due, address)) = self.earliest(neighbourhood) {
            if due > now {
                next_due = Some(due);
            } else if self.attempts() < MAX_DIALS {
                return Some(address);
            }
            // An overdue candidate needs no timer: it is waiting for another attempt to finish.
        }

        let next_choice = if self.discovery {
            self.view.poll_timeout(neighbourhood)
        } else {
            None
        };
        self.scan_at = [next_due, next_choice].into_iter().flatten().min();
        None
    }

    /// Returns the candidate that is due first, and when.
    fn earliest(&self, neighbourhood: Neighbourhood<'_>) -> Option<(Instant, SocketAddr)> {
        self.candidates
            .iter()
            .filter_map(|(address, candidate)| {
                let due = self.due(*address, candidate, neighbourhood)?;
                Some((due, *address))
            })
            .min()
    }

    /// Returns the number of attempts in progress.
    fn attempts(&self) -> usize {
        self.candidates
            .values()
            .filter(|candidate| candidate.attempt.is_some())
            .count()
    }

    /// Schedules dials to the peers that the active view selects.
    fn choose(&mut self, neighbourhood: Neighbourhood<'_>, now: Instant) {
        if !self.discovery {
            return;
        }

        while let Some(peer) = self.view.poll_choice(neighbourhood, now) {
            for (order, address) in (0..).zip(self.addresses(peer)) {
                if let Some(candidate) = self.candidates.get_mut(&address) {
                    candidate.due = now + CONNECTION_ATTEMPT_DELAY * order;
                }
            }
        }
    }

    /// Returns when a candidate may next be dialled, or `None` if it should not be.
    fn due(
        &self,
        address: SocketAddr,
        candidate: &Candidate,
        neighbourhood: Neighbourhood<'_>,
    ) -> Option<Instant> {
        if !self.wants(address, candidate, neighbourhood) {
            return None;
        }

        // The addresses of a discovered peer are tried one at a time.
        if !candidate.is_target {
            if self.is_dialling_other_address(address, candidate) {
                return None;
            }
            return Some(candidate.due);
        }

        // In a large mesh, a target can wait if it appears to belong to a peer that is already
        // reachable.
        let is_claimed = !candidate.peers.is_empty()
            && candidate.found.is_none()
            && candidate
                .peers
                .iter()
                .all(|peer| neighbourhood.reaches(*peer));
        if is_claimed && self.discovery && !self.view.is_small(neighbourhood) {
            Some(candidate.due.max(candidate.deferred_until))
        } else {
            Some(candidate.due)
        }
    }

    /// Returns whether a candidate should be dialled, now or later.
    fn wants(
        &self,
        address: SocketAddr,
        candidate: &Candidate,
        neighbourhood: Neighbourhood<'_>,
    ) -> bool {
        if candidate.is_own || candidate.attempt.is_some() {
            return false;
        }

        // At the session limit, a new session is closed at once unless the peer is unreachable.
        let has_room = self.has_room(neighbourhood.neighbours.len());
        let wants_peer = |peer: &PeerId| {
            self.view.wants(*peer, neighbourhood) && (has_room || !neighbourhood.reaches(*peer))
        };

        // With discovery, a target is only a way into the mesh. Without it, targets are the only
        // neighbours.
        let is_wanted = if self.discovery {
            candidate.peers.iter().any(wants_peer)
                || (candidate.is_target && !self.is_reached(address, candidate, neighbourhood))
        } else {
            candidate.is_target
        };

        // `is_wanted` comes first, because it rules out most candidates in a large mesh.
        is_wanted && !candidate.leads_to_neighbour(neighbourhood)
    }

    /// Returns whether the peer behind a candidate is reachable. That peer must have been verified
    /// by this peer's own handshake, or by a link that both of its ends advertise.
    fn is_reached(
        &self,
        address: SocketAddr,
        candidate: &Candidate,
        neighbourhood: Neighbourhood<'_>,
    ) -> bool {
        if let Some(found) = candidate.found {
            return neighbourhood.reaches(found);
        }

        candidate.peers.iter().any(|&peer| {
            self.source_of(peer, address) == Some(AddressSource::Reached)
                && neighbourhood.reaches(peer)
        })
    }

    /// Returns whether an attempt is in progress on another address of one of the candidate's
    /// peers.
    fn is_dialling_other_address(&self, address: SocketAddr, candidate: &Candidate) -> bool {
        let is_dialling = |other: &SocketAddr| {
            let candidate = self.candidates.get(other);
            candidate.is_some_and(|candidate| candidate.attempt.is_some())
        };

        candidate
            .peers
            .iter()
            .filter_map(|peer| self.view.known.get(peer))
            .flat_map(Addresses::keys)
            .any(|other| *other != address && is_dialling(other))
    }

    /// Returns whether an address may be dialled outside the regular schedule.
    pub(crate) fn may_try(&self, address: SocketAddr) -> bool {
        let candidate = self.candidates.get(&address);
        let is_free =
            candidate.is_none_or(|candidate| !candidate.is_own && candidate.attempt.is_none());
        is_free && is_dialable(address)
    }

    /// Returns the peer that last completed a handshake at `address`.
    pub(crate) fn found_at(&self, address: SocketAddr) -> Option<PeerId> {
        self.candidates.get(&address)?.found
    }

    /// Records the start of an attempt.
    pub(crate) fn begin_attempt(&mut self, conn: ConnId, address: SocketAddr, now: Instant) {
        let candidate = self
            .candidates
            .entry(address)
            .or_insert_with(|| Candidate::new(now));
        debug_assert!(candidate.attempt.is_none(), "{address} is being dialled");
        candidate.attempt = Some(conn);
    }

    /// Returns whether `conn` is an attempt in progress, as opposed to an inbound connection.
    pub(crate) fn is_attempt(&self, conn: ConnId) -> bool {
        let mut candidates = self.candidates.values();
        candidates.any(|candidate| candidate.attempt == Some(conn))
    }

    /// Ends an attempt. Returns the dialled address, or `None` for an inbound connection.
    fn end_attempt(&mut self, conn: ConnId) -> Option<SocketAddr> {
        let mut candidates = self.candidates.iter_mut();
        let (address, candidate) =
            candidates.find(|(_, candidate)| candidate.attempt == Some(conn))?;
        candidate.attempt = None;
        Some(*address)
    }

    /// Records a successful handshake with `peer`. Returns the dialled address, or `None` for an
    /// inbound connection.
    pub(crate) fn handle_handshake(
        &mut self,
        conn: ConnId,
        peer: PeerId,
        now: Instant,
    ) -> Option<SocketAddr> {
        let address = self.end_attempt(conn)?;
        self.schedule_scan(now);

        let candidate = self.candidates.get_mut(&address)?;
        candidate.found = Some(peer);
        candidate.is_refused = false;
        candidate.refusal = None;
        candidate.failure = None;

        // Other peers are evidently not at this address. Keep it for those that advertise it, since
        // hosts in different private networks can have the same address.
        for other in candidate.peers.clone() {
            let is_advertised = self.source_of(other, address) == Some(AddressSource::Advertised);
            if other != peer && !is_advertised {
                self.remove_address(other, address);
            }
        }
        Some(address)
    }

    /// Records a failed attempt. Returns false for an inbound connection.
    pub(crate) fn handle_failure(&mut self, conn: ConnId, refusal: &Refusal, now: Instant) -> bool {
        let Some(address) = self.end_attempt(conn) else {
            return false;
        };

        if let Some(candidate) = self.candidates.get_mut(&address) {
            candidate.is_refused = refusal.is_auth_failure();
            // A peer that refuses this host soon rate limits it too. Keep the original refusal as
            // the cause.
            let was_refused = candidate
                .refusal
                .as_ref()
                .is_some_and(Refusal::is_auth_failure);
            if !was_refused || !matches!(refusal, Refusal::Abandoned(_)) {
                candidate.refusal = Some(refusal.clone());
            }
            candidate.is_own = *refusal == Refusal::SelfConnection;
            if candidate.is_own {
                candidate.found = None;
            }
            for peer in &candidate.peers {
                self.view.handle_address_failed(*peer, now);
            }
        }

        self.retry(address, refusal.to_string(), now);
        true
    }

    /// Records that `peer` has reached its session limit, and backs off for [`FULL_PEER_BACKOFF`]
    /// unless it is a target. `is_alone` is true if this peer has no other neighbour.
    pub(crate) fn handle_refused(
        &mut self,
        peer: PeerId,
        is_alone: bool,
        reason: &str,
        now: Instant,
    ) {
        debug!(%peer, is_alone, reason, "backing off from a peer that refused the session");
        self.is_alone = is_alone;
        self.view.handle_refused(peer, now);

        for address in self.candidates_of(peer) {
            let backoff = FULL_PEER_BACKOFF.mul_f64(self.jitter());
            let Some(candidate) = self.candidates.get_mut(&address) else {
                continue;
            };
            candidate.is_refused = true;

            // An isolated peer keeps its fast retries, because a full peer makes room for it on the
            // second attempt.
            if !is_alone {
                candidate.failures = candidate.failures.max(FULL_PEER_FAILURES);
            }

            if candidate.is_target {
                self.retry(address, reason.to_owned(), now);
            } else {
                candidate.failure = Some(reason.to_owned());
                candidate.due = now + backoff;
            }
        }
        self.schedule_scan(now);
    }

    /// Records a failure at an address and schedules a retry with exponential backoff.
    pub(crate) fn retry(&mut self, address: SocketAddr, reason: String, now: Instant) {
        let jitter = self.jitter();
        let Some(candidate) = self.candidates.get_mut(&address) else {
            return;
        };
        candidate.failures = candidate.failures.saturating_add(1);

        let max_backoff = if candidate.refusal == Some(Refusal::WaitingHere) {
            MAX_BACKOFF_WAITING
        } else if self.is_alone {
            MAX_BACKOFF_ISOLATED
        } else {
            MAX_BACKOFF
        };
        let backoff = Backoff::exponential(INITIAL_BACKOFF, max_backoff);
        let doublings = candidate.failures.saturating_sub(FAST_RETRIES);
        let delay = backoff.delay(doublings).mul_f64(jitter);
        debug!(%address, ?delay, reason, "scheduling another attempt");
        candidate.due = now + delay;
        candidate.failure = Some(reason);

        // The source of an inbound connection may be a NAT at which nothing will ever listen.
        if candidate.failures > MAX_SEEN_FAILURES {
            for peer in candidate.peers.clone() {
                if self.source_of(peer, address) == Some(AddressSource::Seen) {
                    self.remove_address(peer, address);
                }
            }
        }
        self.schedule_scan(now);
    }

    /// Resets the backoff of all candidates, because previously rejected peers may now be admitted.
    pub(crate) fn reset_backoff(&mut self, now: Instant) {
        for candidate in self.candidates.values_mut() {
            candidate.failures = 0;
            candidate.due = now;
        }
        self.schedule_scan(now);
    }

    /// Makes the next attempt at `address` due now.
    pub(crate) fn dial_now(&mut self, address: SocketAddr, now: Instant) {
        if let Some(candidate) = self.candidates.get_mut(&address) {
            candidate.due = now;
            self.schedule_scan(now);
        }
    }

    /// Like [`dial_now`](Self::dial_now), for an address whose earlier failures no longer apply.
    pub(crate) fn dial_afresh(&mut self, address: SocketAddr, now: Instant) {
        if let Some(candidate) = self.candidates.get_mut(&address) {
            candidate.failures = 0;
            candidate.is_refused = false;
            candidate.refusal = None;
            candidate.failure = None;
        }
        self.dial_now(address, now);
    }

    /// Makes the next attempt to reach `peer` at `ip` due now, if the network failed the last one.
    pub(crate) fn skip_backoff(&mut self, peer: PeerId, ip: IpAddr, now: Instant) {
        for address in self.addresses(peer) {
            if address.ip() == ip
                && let Some(candidate) = self.candidates.get_mut(&address)
                && matches!(candidate.refusal, Some(Refusal::Unreachable(_)))
            {
                candidate.due = candidate.due.min(now);
                self.schedule_scan(now);
            }
        }
    }

    /// Records that a session with `peer` was established.
    pub(crate) fn handle_connected(&mut self, peer: PeerId) {
        self.view.handle_connected(peer);
    }

    /// Records that the last session with `peer` ended. The peer is redialled immediately if the
    /// session was stable, and with backoff otherwise.
    pub(crate) fn handle_disconnected(
        &mut self,
        peer: PeerId,
        was_stable: bool,
        reason: &str,
        now: Instant,
    ) {
        for (order, address) in (0..).zip(self.candidates_of(peer)) {
            if !was_stable {
                self.retry(address, reason.to_owned(), now);
            } else if let Some(candidate) = self.candidates.get_mut(&address) {
                candidate.failures = 0;
                candidate.failure = Some(reason.to_owned());
                candidate.due = now + CONNECTION_ATTEMPT_DELAY * order;
            }
        }
        self.schedule_scan(now);
    }

    /// Returns the known addresses of `peer`, followed by any other targets at which it was found.
    pub(crate) fn candidates_of(&self, peer: PeerId) -> Vec<SocketAddr> {
        let mut addresses = self.addresses(peer);
        for (address, candidate) in &self.candidates {
            if candidate.is_target && candidate.found == Some(peer) && !addresses.contains(address)
            {
                addresses.push(*address);
            }
        }
        addresses
    }

    /// Returns the known addresses of `peer`, most reliable first.
    pub(crate) fn addresses(&self, peer: PeerId) -> Vec<SocketAddr> {
        let mut known: Vec<_> = self.view.known.get(&peer).into_iter().flatten().collect();
        known.sort_by_key(|(_, source)| **source);
        known.into_iter().map(|(address, _)| *address).collect()
    }

    /// Returns whether the latest attempt at any address has ended with `refusal`.
    pub(crate) fn has_refusal(&self, refusal: &Refusal) -> bool {
        let mut candidates = self.candidates.values();
        candidates.any(|candidate| candidate.refusal.as_ref() == Some(refusal))
    }

    /// Returns the time of the next scan.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.scan_at
    }

    /// Returns the targets of all sources.
    pub(crate) fn targets(&self) -> &[TargetStatus] {
        &self.targets
    }

    /// Returns the outcome of the latest attempt at each target address that has one.
    pub(crate) fn outcomes(
        &self,
        is_reachable: impl Fn(PeerId) -> bool,
    ) -> BTreeMap<SocketAddr, DialOutcome> {
        let mut outcomes = BTreeMap::new();
        for (address, candidate) in &self.candidates {
            if candidate.is_target
                && let Some(outcome) = candidate.outcome(&is_reachable)
            {
                outcomes.insert(*address, outcome);
            }
        }
        outcomes
    }

    /// Returns the status of all pending and scheduled attempts.
    ///
    /// A target that leads back to this daemon is omitted. That is normal when all hosts share the
    /// same configuration.
    pub(crate) fn statuses(
        &self,
        neighbourhood: Neighbourhood<'_>,
        now: Instant,
    ) -> Vec<ConnectionStatus> {
        let mut statuses = Vec::new();
        for (&address, candidate) in &self.candidates {
            if candidate.attempt.is_some() || self.wants(address, candidate, neighbourhood) {
                statuses.push(self.status(address, candidate, neighbourhood, now));
            }
        }
        statuses
    }

    fn status(
        &self,
        address: SocketAddr,
        candidate: &Candidate,
        neighbourhood: Neighbourhood<'_>,
        now: Instant,
    ) -> ConnectionStatus {
        let state = if candidate.attempt.is_some() {
            ConnectionState::Connecting
        } else if candidate.is_refused {
            ConnectionState::Refused
        } else {
            ConnectionState::Retrying
        };

        let retry_in = if candidate.attempt.is_some() {
            None
        } else {
            // A candidate is not due at all while another address of its peer is being dialled.
            let due = self.due(address, candidate, neighbourhood);
            Some(due.unwrap_or(candidate.due).saturating_duration_since(now))
        };

        ConnectionStatus {
            address,
            outbound: true,
            state,
            reason: candidate.failure.clone().unwrap_or_default(),
            peer: candidate.found.or(candidate.peers.first().copied()),
            nickname: None,
            rtt: None,
            retry_in,
        }
    }

    /// Returns a random factor for retry delays, so that hosts do not retry in lockstep.
    fn jitter(&mut self) -> f64 {
        self.rng.random_range(0.75..1.25)
    }
}

/// Returns whether a peer could listen at `address`. One that does not listen reports port 0.
fn is_dialable(address: SocketAddr) -> bool {
    address.port() != 0 && !address.ip().is_unspecified()
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use rand::SeedableRng;

    use super::*;

    const OWN: PeerId = PeerId::from_bytes([5; 16]);
    const OTHER: PeerId = PeerId::from_bytes([6; 16]);

    const SECOND: Duration = Duration::from_secs(1);

    /// A dialer and its neighbourhood.
    struct Host {
        dialer: Dialer,
        neighbours: BTreeMap<PeerId, ConnId>,
        reachable: BTreeMap<PeerId, Option<IpAddr>>,
        dials: u64,
    }

    impl Host {
        fn new(discovery: bool) -> Self {
            Self {
                dialer: Dialer::new(OWN, discovery, 200, ChaCha8Rng::seed_from_u64(1)),
                neighbours: BTreeMap::new(),
                reachable: BTreeMap::new(),
                dials: 0,
            }
        }

        /// Creates a host with a single target.
        fn targeted(now: Instant) -> Self {
            let mut host = Self::new(true);
            host.dialer.set_targets(targets(&["settings"]), now);
            host
        }

        /// Sets whether `peer` is reachable, and whether it is a neighbour.
        fn reach(&mut self, peer: PeerId, reaches: bool, directly: bool, now: Instant) {
            self.neighbours.remove(&peer);
            self.reachable.remove(&peer);
            if reaches {
                self.reachable.insert(peer, None);
            }
            if directly {
                self.neighbours.insert(peer, ConnId(0));
                self.dialer.handle_connected(peer);
            }
            self.dialer.schedule_scan(now);
        }

        /// Starts the next attempt if one is due.
        fn dial(&mut self, now: Instant) -> Option<(ConnId, SocketAddr)> {
            let neighbourhood = Neighbourhood {
                neighbours: &self.neighbours,
                reachable: &self.reachable,
            };
            let address = self.dialer.poll_dial(neighbourhood, now)?;
            self.dials += 1;
            let conn = ConnId(self.dials);
            self.dialer.begin_attempt(conn, address, now);
            Some((conn, address))
        }

        /// Advances the time until an attempt is due, and starts it.
        fn next_dial(&mut self, now: &mut Instant) -> (ConnId, SocketAddr) {
            loop {
                *now = (*now).max(self.dialer.poll_timeout().unwrap());
                if let Some(dialled) = self.dial(*now) {
                    return dialled;
                }
            }
        }

        fn fail(&mut self, conn: ConnId, now: Instant) {
            let refusal = Refusal::Unreachable("connection refused".to_owned());
            assert!(self.dialer.handle_failure(conn, &refusal, now));
        }
    }

    /// Returns one target per source, all with the same address.
    fn targets(sources: &[&str]) -> Vec<TargetStatus> {
        let target = |source: &&str| TargetStatus {
            target: "192.0.2.1".to_owned(),
            source: (*source).to_owned(),
            addresses: vec!["192.0.2.1:6783".parse().unwrap()],
            error: None,
        };
        sources.iter().map(target).collect()
    }

    fn numbered(number: u8) -> (PeerId, SocketAddr) {
        let address = SocketAddr::from(([10, 0, 0, number], 6783));
        (PeerId::from_bytes([number; 16]), address)
    }

    #[test]
    fn backoff_grows_to_a_cap_that_is_lower_when_isolated() {
        for (is_alone, longest) in [(false, 30), (true, 5)] {
            let start = Instant::now();
            let (mut host, mut now) = (Host::targeted(start), start);
            host.reach(OTHER, !is_alone, false, now);
            let mut times = Vec::new();
            for _ in 0..30 {
                let (conn, _) = host.next_dial(&mut now);
                host.fail(conn, now);
                times.push(now - start);
            }
            assert!(times[5] < Duration::from_secs(2));
            let last = (times[29] - times[28]).as_secs_f64() / f64::from(longest);
            assert!((0.7..1.3).contains(&last), "{last}");
        }
    }

    #[test]
    fn the_daemon_itself_is_dialled_only_once() {
        let mut now = Instant::now();
        let mut host = Host::targeted(now);
        let (conn, address) = host.next_dial(&mut now);
        host.dialer
            .handle_failure(conn, &Refusal::SelfConnection, now);
        let dialer = &mut host.dialer;
        dialer.set_targets(targets(&["settings", "swarm"]), now);
        now += MAX_BACKOFF;
        assert_eq!(host.dial(now), None);
        // After this host's addresses change, the old one may belong to another host.
        let own = ["192.0.2.2:6783".parse().unwrap()];
        host.dialer.set_own_addresses(&own, now);
        assert_eq!(host.dial(now + SECOND).unwrap().1, address);
    }

    #[test]
    fn learned_peers_are_dialled_only_with_discovery() {
        for discovery in [false, true] {
            let (mut host, now) = (Host::new(discovery), Instant::now());
            let address = "192.0.2.1:6783".parse().unwrap();
            host.dialer
                .learn(OTHER, address, AddressSource::Advertised, now);
            assert_eq!(host.dial(now + SECOND).is_some(), discovery);
        }
    }

    #[test]
    fn a_large_mesh_does_not_dial_a_target_while_it_is_reachable() {
        let mut now = Instant::now();
        let mut host = Host::targeted(now);
        let (conn, address) = host.next_dial(&mut now);
        host.dialer.handle_handshake(conn, OTHER, now);
        for number in 20..60 {
            let (peer, address) = numbered(number);
            host.dialer
                .learn(peer, address, AddressSource::Advertised, now);
            host.reach(peer, true, number < 30, now);
        }
        host.reach(OTHER, true, false, now);
        let reason = "it has no room".to_owned();
        host.dialer.retry(address, reason, now);
        now += 2 * MAX_BACKOFF;
        assert_eq!(host.dial(now), None);
        host.reach(OTHER, false, false, now);
        assert_eq!(host.dial(now + SECOND).unwrap().1, address);
    }

    #[test]
    fn the_status_shows_the_retry_time_of_a_deferred_target() {
        let now = Instant::now();
        let mut host = Host::targeted(now);
        for (peer, address) in (20..60).map(numbered) {
            host.dialer
                .learn(peer, address, AddressSource::Advertised, now);
            host.reach(peer, true, false, now);
        }
        let target = "192.0.2.1:6783".parse().unwrap();
        let (claimant, _) = numbered(20);
        host.dialer
            .learn(claimant, target, AddressSource::Advertised, now);
        let neighbourhood = Neighbourhood {
            neighbours: &host.neighbours,
            reachable: &host.reachable,
        };
        let statuses = host.dialer.statuses(neighbourhood, now + SECOND);
        let status = statuses.iter().find(|status| status.address == target);
        assert!(status.unwrap().retry_in > Some(Duration::ZERO));
    }

    #[test]
    fn selected_peers_are_not_dialled_at_the_session_limit() {
        let (mut host, now) = (Host::new(true), Instant::now());
        for (peer, address) in (20..60).map(numbered) {
            host.dialer
                .learn(peer, address, AddressSource::Advertised, now);
            host.reach(peer, true, false, now);
        }
        let now = now + SECOND;
        assert!(host.dial(now).is_some());
        for (peer, _) in (20..36).map(numbered) {
            host.reach(peer, true, true, now);
        }
        assert_eq!(host.dial(now + SECOND), None);
    }

    #[test]
    fn an_isolated_peer_retries_a_full_target_quickly() {
        for is_alone in [true, false] {
            let mut now = Instant::now();
            let mut host = Host::targeted(now);
            let (conn, _) = host.next_dial(&mut now);
            host.dialer.handle_handshake(conn, OTHER, now);
            host.reach(OTHER, true, true, now);
            now += SECOND;
            assert_eq!(host.dial(now), None);
            host.reach(OTHER, false, false, now);
            host.dialer.handle_disconnected(OTHER, false, "full", now);
            host.dialer.handle_refused(OTHER, is_alone, "full", now);
            let refused = now;
            host.next_dial(&mut now);
            assert_eq!(now - refused < SECOND, is_alone);
        }
    }

    #[test]
    fn a_removed_target_is_not_dialled() {
        let now = Instant::now();
        let mut host = Host::targeted(now);
        host.dialer.set_targets(targets(&[]), now);
        assert_eq!(host.dial(now + MAX_BACKOFF), None);
        assert_eq!(host.dialer.poll_timeout(), None);
    }

    #[test]
    fn all_addresses_of_a_peer_are_tried() {
        let (mut host, mut now) = (Host::new(true), Instant::now());
        let addresses = ["192.0.2.1:6783", "[2001:db8::1]:6783"].map(|a| a.parse().unwrap());
        host.dialer.set_advertised(OTHER, &addresses, now);
        let mut dialled = BTreeSet::new();
        for _ in 0..4 {
            let (conn, address) = host.next_dial(&mut now);
            host.fail(conn, now);
            dialled.insert(address);
        }
        assert_eq!(dialled, BTreeSet::from(addresses));
    }

    #[test]
    fn a_neighbour_with_more_than_max_addresses_is_not_redialled() {
        let mut now = Instant::now();
        let mut host = Host::new(true);
        let candidates = (1..=2 * MAX_ADDRESSES as u8).map(|number| numbered(number).1);
        let target = TargetStatus {
            addresses: candidates.collect(),
            ..targets(&["settings"]).remove(0)
        };
        host.dialer.set_targets(vec![target], now);
        let dials: Vec<_> = (0..2 * MAX_ADDRESSES)
            .map(|_| host.next_dial(&mut now))
            .collect();
        for (conn, address) in dials {
            host.dialer.handle_handshake(conn, OTHER, now);
            host.dialer
                .learn(OTHER, address, AddressSource::Reached, now);
        }
        host.reach(OTHER, true, true, now);
        assert_eq!(host.dial(now + MAX_BACKOFF), None);
    }

    #[test]
    fn a_neighbour_is_not_redialled_until_its_session_ends() {
        let mut now = Instant::now();
        let mut host = Host::targeted(now);
        let (conn, address) = host.next_dial(&mut now);
        host.dialer.handle_handshake(conn, OTHER, now);
        host.reach(OTHER, true, true, now);
        now += MAX_BACKOFF;
        assert_eq!(host.dial(now), None);
        host.reach(OTHER, false, false, now);
        host.dialer.handle_disconnected(OTHER, true, "reset", now);
        assert_eq!(host.dial(now + SECOND).unwrap().1, address);
    }
}
