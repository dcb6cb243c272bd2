//! Decides which addresses to dial, and when.
//!
//! A *candidate* is an address that is configured as a target or at which a peer is believed to
//! listen. The dialer tracks which peers may be at each candidate and how the last attempt went. On
//! every scan it derives the schedule from that state and from the current neighbourhood:
//!
//! - Candidates of neighbours are not dialled.
//! - Candidates of peers that the [`ActiveView`] wants are retried indefinitely.
//! - Targets are retried until the peer behind them is reachable.
//!
//! The first retries are fast, because peers are often started together. Later retries use
//! exponential backoff with jitter.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::view::ActiveView;
use super::{AddressSource, KnownPeer, Neighbourhood};
use crate::common::backoff::Backoff;
use crate::common::types::PeerId;
use crate::mesh::session::ConnId;
use crate::mesh::{ConnectionState, ConnectionStatus, DialOutcome, Refusal, TargetStatus};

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

/// Maximum number of concurrent connection attempts.
const MAX_DIALS: usize = 64;

/// Maximum number of addresses stored per peer.
const MAX_ADDRESSES: usize = 8;

/// Number of failures after which an [`AddressSource::Seen`] address is discarded.
const MAX_SEEN_FAILURES: u32 = 12;

/// Minimum interval between scans. A large mesh has many candidates.
const MIN_SCAN_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug)]
struct Candidate {
    /// Whether the address is a configured target.
    targeted: bool,
    /// How long to defer this target if a reachable peer claims its address.
    deferred_until: Instant,
    /// The peers that may be listening at this address.
    peers: BTreeSet<PeerId>,
    /// The peer that last completed a handshake at this address.
    found: Option<PeerId>,
    attempt: Option<ConnId>,
    failures: u32,
    /// The earliest time of the next attempt.
    due: Instant,
    own: bool,
    refused: bool,
    failure: Option<String>,
    /// Why the latest attempt failed, if it failed before a session was established.
    refusal: Option<Refusal>,
}

impl Candidate {
    fn new(due: Instant) -> Self {
        Self {
            targeted: false,
            deferred_until: due,
            peers: BTreeSet::new(),
            found: None,
            attempt: None,
            failures: 0,
            due,
            own: false,
            refused: false,
            failure: None,
            refusal: None,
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
        let addresses: Vec<IpAddr> = addresses.iter().map(SocketAddr::ip).collect();
        self.view.set_own(addresses);
        for candidate in self
            .candidates
            .values_mut()
            .filter(|candidate| candidate.own)
        {
            candidate.own = false;
            candidate.failures = 0;
            candidate.failure = None;
            candidate.due = now;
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
        let mut new = Vec::new();
        for (address, candidate) in &mut self.candidates {
            candidate.targeted &= configured.contains(address);
        }
        for address in configured {
            let candidate = self
                .candidates
                .entry(address)
                .or_insert_with(|| Candidate::new(now));
            if !std::mem::replace(&mut candidate.targeted, true) {
                new.push(address);
            }
        }
        let mut at = now;
        for number in 1..=new.len() {
            let address = new.swap_remove(self.rng.random_range(0..new.len()));
            if let Some(candidate) = self.candidates.get_mut(&address) {
                candidate.failures = 0;
                candidate.due = at;
                candidate.deferred_until = now + MAX_TARGET_DEFERRAL.mul_f64(self.rng.random());
            }
            if number >= TARGET_BURST {
                at += TARGET_INTERVAL;
            }
        }
        self.schedule_scan(now);
    }

    /// Adds an address at which `peer` may be listening.
    pub(crate) fn learn(
        &mut self,
        peer: PeerId,
        address: SocketAddr,
        source: AddressSource,
        now: Instant,
    ) {
        if peer == self.own || address.port() == 0 || address.ip().is_unspecified() {
            return;
        }
        let addresses = self.view.known.entry(peer).or_default();
        if let Some(known) = addresses.get_mut(&address) {
            *known = source.min(*known);
            return;
        }
        if addresses.len() >= MAX_ADDRESSES {
            let worst = addresses.iter().max_by_key(|(_, source)| **source);
            match worst.map(|(address, source)| (*address, *source)) {
                Some((worst, known)) if known > source => self.remove_address(peer, worst),
                _ => return,
            }
        }
        let addresses = self.view.known.entry(peer).or_default();
        addresses.insert(address, source);
        let tie_break = if self.own > peer {
            TIE_BREAK_DELAY
        } else {
            Duration::ZERO
        };
        let spread = Duration::from_millis(self.rng.random_range(0..50));
        let due =
            now + tie_break + CONNECTION_ATTEMPT_DELAY * (addresses.len() as u32 - 1) + spread;
        let candidate = self
            .candidates
            .entry(address)
            .or_insert_with(|| Candidate::new(due));
        candidate.peers.insert(peer);
        self.schedule_scan(now);
    }

    /// Replaces the addresses that `peer` advertises.
    pub(crate) fn advertise(&mut self, peer: PeerId, addresses: &[SocketAddr], now: Instant) {
        let known = self.view.known.get(&peer).into_iter().flatten();
        let gone: Vec<_> = known
            .filter(|(address, source)| {
                **source == AddressSource::Advertised && !addresses.contains(address)
            })
            .map(|(address, _)| *address)
            .collect();
        for address in gone {
            self.remove_address(peer, address);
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
        for (address, _) in self.view.known.remove(&peer).into_iter().flatten() {
            if let Some(candidate) = self.candidates.get_mut(&address) {
                candidate.peers.remove(&peer);
                candidate.found = candidate.found.filter(|found| *found != peer);
            }
        }
    }

    /// Returns the next address that is due to be dialled.
    pub(crate) fn poll_dial(
        &mut self,
        neighbourhood: Neighbourhood<'_>,
        now: Instant,
    ) -> Option<SocketAddr> {
        self.scan_at.filter(|at| *at <= now)?;
        self.last_scan = Some(now);
        self.is_alone = neighbourhood.reachable.is_empty();
        self.candidates.retain(|_, candidate| {
            let is_known = candidate.targeted || !candidate.peers.is_empty();
            is_known || candidate.attempt.is_some() || candidate.own
        });
        self.choose(neighbourhood, now);
        let first = self
            .candidates
            .iter()
            .filter_map(|(address, candidate)| {
                Some((self.due(*address, candidate, neighbourhood)?, *address))
            })
            .min();
        let attempts = self
            .candidates
            .values()
            .filter(|candidate| candidate.attempt.is_some());
        if let Some((_, address)) = first.filter(|(due, _)| *due <= now)
            && attempts.count() < MAX_DIALS
        {
            return Some(address);
        }
        let choice = self
            .view
            .poll_timeout(neighbourhood)
            .filter(|_| self.discovery);
        // An overdue candidate needs no timer: it is waiting for another attempt to finish.
        let due = first.map(|(due, _)| due).filter(|due| *due > now);
        self.scan_at = due.into_iter().chain(choice).min();
        None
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
        if !candidate.targeted {
            return (!self.is_dialling_other_address(address, candidate)).then_some(candidate.due);
        }
        // The address appears to belong to a peer that is already reachable.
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

    fn wants(
        &self,
        address: SocketAddr,
        candidate: &Candidate,
        neighbourhood: Neighbourhood<'_>,
    ) -> bool {
        if candidate.own || candidate.attempt.is_some() {
            return false;
        }
        // At the session limit, a new session is closed at once unless the peer is unreachable.
        let has_room = self.has_room(neighbourhood.neighbours.len());
        let wants = |peer: &PeerId| {
            self.discovery
                && self.view.wants(*peer, neighbourhood)
                && (has_room || !neighbourhood.reaches(*peer))
        };
        // Check this first, because it rules out most candidates in a large mesh.
        let is_wanted = candidate.peers.iter().any(wants)
            || candidate.targeted
                && !(self.discovery && self.is_reached(address, candidate, neighbourhood));
        let is_neighbour = |peer: &PeerId| neighbourhood.neighbours.contains_key(peer);
        is_wanted
            && !candidate.found.as_ref().is_some_and(is_neighbour)
            && (candidate.peers.is_empty() || !candidate.peers.iter().all(is_neighbour))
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
        candidate.peers.iter().any(|peer| {
            let source = self
                .view
                .known
                .get(peer)
                .and_then(|known| known.get(&address));
            source == Some(&AddressSource::Reached) && neighbourhood.reaches(*peer)
        })
    }

    /// Returns whether an attempt is in progress on another address of one of the candidate's
    /// peers.
    fn is_dialling_other_address(&self, address: SocketAddr, candidate: &Candidate) -> bool {
        let peers = candidate
            .peers
            .iter()
            .filter_map(|peer| self.view.known.get(peer));
        peers.flatten().any(|(other, _)| {
            let candidate = self.candidates.get(other);
            *other != address && candidate.is_some_and(|candidate| candidate.attempt.is_some())
        })
    }

    /// Returns whether an address may be dialled outside the regular schedule.
    pub(crate) fn may_try(&self, address: SocketAddr) -> bool {
        let candidate = self.candidates.get(&address);
        let free = candidate.is_none_or(|candidate| !candidate.own && candidate.attempt.is_none());
        free && address.port() != 0 && !address.ip().is_unspecified()
    }

    /// Records the start of an attempt.
    pub(crate) fn dialled(&mut self, conn: ConnId, address: SocketAddr, now: Instant) {
        let candidate = self.candidates.entry(address);
        candidate.or_insert_with(|| Candidate::new(now)).attempt = Some(conn);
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
    pub(crate) fn handshake_succeeded(
        &mut self,
        conn: ConnId,
        peer: PeerId,
        now: Instant,
    ) -> Option<SocketAddr> {
        let address = self.end_attempt(conn)?;
        self.schedule_scan(now);
        let candidate = self.candidates.get_mut(&address)?;
        candidate.found = Some(peer);
        candidate.refused = false;
        candidate.refusal = None;
        candidate.failure = None;
        let others: Vec<_> = candidate
            .peers
            .iter()
            .copied()
            .filter(|p| *p != peer)
            .collect();
        for other in others {
            let sources = self.view.known.get(&other);
            if sources.and_then(|sources| sources.get(&address)) != Some(&AddressSource::Advertised)
            {
                self.remove_address(other, address);
            }
        }
        Some(address)
    }

    /// Records a failed attempt. Returns false for an inbound connection.
    pub(crate) fn failed(&mut self, conn: ConnId, refusal: &Refusal, now: Instant) -> bool {
        let Some(address) = self.end_attempt(conn) else {
            return false;
        };
        if let Some(candidate) = self.candidates.get_mut(&address) {
            candidate.refused = refusal.is_auth_failure();
            candidate.refusal = Some(refusal.clone());
            candidate.own = *refusal == Refusal::SelfConnection;
            candidate.found = candidate.found.filter(|_| !candidate.own);
            for peer in &candidate.peers {
                self.view.address_failed(*peer, now);
            }
        }
        self.retry(address, refusal.to_string(), now);
        true
    }

    /// Records that `peer` has reached its session limit, and backs off for [`FULL_PEER_BACKOFF`]
    /// unless it is a target. `is_alone` is true if this peer has no other neighbour.
    pub(crate) fn refused(&mut self, peer: PeerId, is_alone: bool, reason: &str, now: Instant) {
        self.is_alone = is_alone;
        self.view.refused(peer, now);
        for address in self.candidates_of(peer) {
            let wait = FULL_PEER_BACKOFF.mul_f64(self.jitter());
            let Some(candidate) = self.candidates.get_mut(&address) else {
                continue;
            };
            candidate.refused = true;
            if !self.is_alone {
                candidate.failures = candidate.failures.max(FAST_RETRIES + 5);
            }
            if candidate.targeted {
                self.retry(address, reason.to_owned(), now);
                continue;
            }
            candidate.failure = Some(reason.to_owned());
            candidate.due = now + wait;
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
        candidate.failure = Some(reason);
        let retries = candidate.failures.saturating_sub(FAST_RETRIES);
        let longest = if self.is_alone {
            MAX_BACKOFF_ISOLATED
        } else {
            MAX_BACKOFF
        };
        let delay = Backoff::exponential(INITIAL_BACKOFF, longest).delay(retries);
        candidate.due = now + delay.mul_f64(jitter);
        if candidate.failures > MAX_SEEN_FAILURES {
            for peer in candidate.peers.clone() {
                let source = self.view.known.get(&peer).and_then(|a| a.get(&address));
                if source == Some(&AddressSource::Seen) {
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

    /// Records that a session with `peer` was established.
    pub(crate) fn connected(&mut self, peer: PeerId) {
        self.view.connected(peer);
    }

    /// Records that the last session with `peer` ended. The peer is redialled immediately if the
    /// session was stable, and with backoff otherwise.
    pub(crate) fn disconnected(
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
    fn candidates_of(&self, peer: PeerId) -> Vec<SocketAddr> {
        let mut candidates = self.addresses(peer);
        let found = self
            .candidates
            .iter()
            .filter(|(_, candidate)| candidate.targeted && candidate.found == Some(peer));
        for (address, _) in found {
            if !candidates.contains(address) {
                candidates.push(*address);
            }
        }
        candidates
    }

    /// Returns the known addresses of `peer`, most reliable first.
    pub(crate) fn addresses(&self, peer: PeerId) -> Vec<SocketAddr> {
        let mut known: Vec<_> = self.view.known.get(&peer).into_iter().flatten().collect();
        known.sort_by_key(|(_, source)| **source);
        known.into_iter().map(|(address, _)| *address).collect()
    }

    /// Returns all peers that have at least one known address.
    pub(crate) fn known(&self) -> Vec<KnownPeer> {
        let ids = self.view.known.keys().copied();
        ids.map(|id| KnownPeer {
            id,
            addresses: self.addresses(id),
        })
        .filter(|known| !known.addresses.is_empty())
        .collect()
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
        let outcome = |candidate: &Candidate| {
            // A peer that connected to this host first is not dialled; it advertises the address.
            let mut peers = candidate.found.iter().chain(&candidate.peers).copied();
            let reachable = peers.find(|peer| is_reachable(*peer));
            Some(match (&candidate.refusal, reachable) {
                (Some(Refusal::SelfConnection), _) => DialOutcome::Local,
                (_, Some(peer)) => DialOutcome::Reachable(peer),
                (Some(Refusal::Unreachable(cause)), _) => DialOutcome::Unreachable(cause.clone()),
                (
                    Some(
                        refusal @ (Refusal::PasswordMismatch
                        | Refusal::PasswordMissingHere
                        | Refusal::PasswordMissingThere),
                    ),
                    _,
                ) => DialOutcome::PasswordRejected(refusal.to_string()),
                (Some(refusal), _) => DialOutcome::Rejected(refusal.to_string()),
                (None, None) if candidate.refused => {
                    DialOutcome::Rejected(candidate.failure.clone()?)
                }
                (None, None) => return None,
            })
        };
        self.candidates
            .iter()
            .filter(|(_, candidate)| candidate.targeted)
            .filter_map(|(address, candidate)| Some((*address, outcome(candidate)?)))
            .collect()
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
        let open = self.candidates.iter().filter(|(address, candidate)| {
            candidate.attempt.is_some() || self.wants(**address, candidate, neighbourhood)
        });
        let status = |(address, candidate): (&SocketAddr, &Candidate)| {
            let (state, retry_in) = match candidate.attempt {
                Some(_) => (ConnectionState::Connecting, None),
                None => {
                    let state = if candidate.refused {
                        ConnectionState::Refused
                    } else {
                        ConnectionState::Retrying
                    };
                    let due = self
                        .due(*address, candidate, neighbourhood)
                        .unwrap_or(candidate.due);
                    (state, Some(due.saturating_duration_since(now)))
                }
            };
            ConnectionStatus {
                address: *address,
                outbound: true,
                state,
                reason: candidate.failure.clone().unwrap_or_default(),
                peer: candidate.found.or(candidate.peers.first().copied()),
                nickname: None,
                rtt: None,
                retry_in,
            }
        };
        open.map(status).collect()
    }

    /// Returns a random factor for retry delays, so that hosts do not retry in lockstep.
    fn jitter(&mut self) -> f64 {
        self.rng.random_range(0.75..1.25)
    }
}

#[cfg(test)]
mod tests {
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
                self.dialer.connected(peer);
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
            self.dialer.dialled(conn, address, now);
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
            assert!(self.dialer.failed(conn, &refusal, now));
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
        host.dialer.failed(conn, &Refusal::SelfConnection, now);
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
        host.dialer.handshake_succeeded(conn, OTHER, now);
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
            host.dialer.handshake_succeeded(conn, OTHER, now);
            host.reach(OTHER, true, true, now);
            now += SECOND;
            assert_eq!(host.dial(now), None);
            host.reach(OTHER, false, false, now);
            host.dialer.disconnected(OTHER, false, "full", now);
            host.dialer.refused(OTHER, is_alone, "full", now);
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
        host.dialer.advertise(OTHER, &addresses, now);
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
            host.dialer.handshake_succeeded(conn, OTHER, now);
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
        host.dialer.handshake_succeeded(conn, OTHER, now);
        host.reach(OTHER, true, true, now);
        now += MAX_BACKOFF;
        assert_eq!(host.dial(now), None);
        host.reach(OTHER, false, false, now);
        host.dialer.disconnected(OTHER, true, "reset", now);
        assert_eq!(host.dial(now + SECOND).unwrap().1, address);
    }
}
