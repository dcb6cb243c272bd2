//! Notices within a second that container traffic no longer reaches a peer, much as BFD's echo function
//! does (RFC 5880, section 6.4).
//!
//! The result only steers new connections to other replicas, so it may be wrong now and then. The
//! probes that select a transport have to be certain, and are therefore slower.
//!
//! Heartbeats take the selected transport, and only go to a peer that is in use, has missed another
//! probe, or is already suspected. An idle mesh sends none.
//!
//! This state machine is sans-IO. After each event and at the deadline of [`Heartbeats::poll_timeout`],
//! call [`Heartbeats::poll_transmit`] and then [`Heartbeats::poll_paths`], which combines the suspicions
//! with the verdict of the probes into one report for the mesh.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use tracing::info;
use weave_common::types::PeerId;
use weave_mesh::PathCondition;
use weave_network::Transport;

/// Interval between two rounds of heartbeats.
const INTERVAL: Duration = Duration::from_millis(125);

/// Up to this many monitored peers get a heartbeat in every round. More of them skip rounds while they
/// respond, which delays only the first miss.
const FEW_PEERS: usize = 25;

/// How many responsive peers get a heartbeat in one round, at most. That makes 800 a second.
const MAX_PER_ROUND: usize = 100;

/// How many heartbeats in a row must be missed. At 2 % loss in each direction, that happens by chance
/// twice a day.
const MAX_MISSES: usize = 4;

/// How many replies end a suspicion. The peer may take longer than this host to resume forwarding.
const RECOVERY_REPLIES: u32 = 3;

/// Lower bound for the timeout of a heartbeat, which covers the scheduling delays of a busy host.
const MIN_TIMEOUT: Duration = Duration::from_millis(150);

/// How many unanswered heartbeats are remembered, so that their replies count even seconds later.
const MAX_UNANSWERED: usize = 64;

/// For how long a peer is monitored after its last traffic, or after it has missed a probe.
const ACTIVE_PERIOD: Duration = Duration::from_secs(10);

/// How long a peer may take to restart its daemon, and then to set up its transports.
const RESTART_GRACE: Duration = Duration::from_secs(5);

/// A suspicion that ends within this time was wrong. Each one doubles the peer's timeout, up to this.
const WRONG_WITHIN: Duration = Duration::from_secs(4);

/// How long the timeout stays raised after the last silence that the usual one would not have covered.
const PATIENCE_PERIOD: Duration = Duration::from_secs(15);

/// A heartbeat to send. Its reply carries the same sequence number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Heartbeat {
    pub peer: PeerId,
    pub transport: Transport,
    pub seq: u32,
}

/// Decides which peers to send heartbeats to, and which ones to suspect.
#[derive(Debug, Default)]
pub(super) struct Heartbeats {
    peers: BTreeMap<PeerId, Peer>,
    next_seq: u32,
    /// When the next heartbeats are due, if any peer is monitored.
    send_at: Option<Instant>,
}

#[derive(Debug, Default)]
struct Peer {
    is_reachable: bool,
    /// Whether it has a segment in common with this host. Otherwise no transport leads there.
    is_shared: bool,
    transport: Option<Transport>,
    /// Since when the probes of every transport have failed.
    blocked_since: Option<Instant>,
    reported: Option<PathCondition>,
    /// Until this time, silence is put down to a restart of the peer's daemon.
    grace_until: Option<Instant>,
    active_until: Option<Instant>,
    /// The rounds since its last heartbeat.
    skipped: usize,
    /// The sequence numbers and times of the heartbeats since the latest answered one.
    unanswered: VecDeque<(u32, Instant)>,
    /// The smoothed round-trip time and its variation (RFC 9002, section 5.3).
    rtt: Option<(Duration, Duration)>,
    /// The least timeout that wrong suspicions have led to, and when that expires.
    patience: Option<(Duration, Instant)>,
    suspicion: Option<Suspicion>,
}

#[derive(Debug)]
struct Suspicion {
    since: Instant,
    replies: u32,
}

impl Heartbeats {
    /// Handles a peer's becoming reachable or unreachable in the mesh.
    ///
    /// A daemon that exits closes its sessions at once, whereas a dead host misses its heartbeats first.
    pub(super) fn handle_reachability(&mut self, id: PeerId, is_reachable: bool, now: Instant) {
        let peer = self.peers.entry(id).or_default();
        if peer.is_reachable != is_reachable {
            peer.is_reachable = is_reachable;
            peer.grace_until = Some(now + RESTART_GRACE);
            peer.unanswered.clear();
        }
    }

    /// Forgets a peer that has left the mesh.
    pub(super) fn handle_removal(&mut self, id: PeerId) {
        self.peers.remove(&id);
    }

    /// Sets the peers that have a segment in common with this host.
    pub(super) fn handle_shared(&mut self, shared: &BTreeSet<PeerId>, now: Instant) {
        for id in shared {
            self.peers.entry(*id).or_default();
        }
        for (id, peer) in &mut self.peers {
            if peer.is_shared != shared.contains(id) {
                peer.is_shared = !peer.is_shared;
                peer.blocked_since = peer.blocked_since.and(Some(now));
                peer.grace_until = Some(now + RESTART_GRACE);
                peer.unanswered.clear();
            }
        }
    }

    /// Sets the transport that carries container traffic to a peer, and whether all have failed.
    pub(super) fn handle_transport(
        &mut self,
        id: PeerId,
        transport: Transport,
        is_blocked: bool,
        now: Instant,
    ) {
        let peer = self.peers.entry(id).or_default();
        peer.transport = Some(transport);
        peer.blocked_since = is_blocked.then(|| peer.blocked_since.unwrap_or(now));
    }

    /// Monitors a peer for a while, because it gets traffic or its transport is in doubt.
    pub(super) fn monitor(&mut self, id: PeerId, now: Instant) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.active_until = Some(now + ACTIVE_PERIOD);
        }
    }

    /// Handles the reply to a heartbeat.
    pub(super) fn handle_reply(&mut self, id: PeerId, seq: u32, now: Instant) {
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        let Some(position) = peer.unanswered.iter().position(|(own, _)| *own == seq) else {
            return;
        };

        // A peer that keeps stalling keeps its raised timeout.
        if peer
            .deadline_after(peer.usual_timeout())
            .is_some_and(|at| at <= now)
            && let Some((_, until)) = &mut peer.patience
            && now < *until
        {
            *until = now + PATIENCE_PERIOD;
        }

        let (_, sent) = peer.unanswered[position];
        peer.unanswered.drain(..=position);
        peer.grace_until = None;

        let Some(suspicion) = &mut peer.suspicion else {
            peer.update_rtt(now.saturating_duration_since(sent));
            return;
        };
        suspicion.replies += 1;
        if suspicion.replies >= RECOVERY_REPLIES {
            let duration = now.saturating_duration_since(suspicion.since);
            info!(peer = %id.short(), ?duration, "a peer responds again");
            peer.suspicion = None;
            if duration < WRONG_WITHIN {
                let timeout = (peer.timeout(now) * 2).min(WRONG_WITHIN);
                peer.patience = Some((timeout, now + PATIENCE_PERIOD));
            }
        }
    }

    /// Returns the heartbeats that are due.
    #[must_use]
    pub(super) fn poll_transmit(&mut self, now: Instant) -> Vec<Heartbeat> {
        let mut heartbeats = Vec::new();
        if self.send_at.is_some_and(|at| now < at) {
            return heartbeats;
        }

        let monitored = self.peers.values().filter(|peer| peer.is_monitored(now));
        let monitored = monitored.count();
        let rounds = match monitored {
            ..=FEW_PEERS => 1,
            _ => monitored.div_ceil(MAX_PER_ROUND).max(2),
        };

        let mut remaining = MAX_PER_ROUND;
        let seq = self.next_seq;
        self.next_seq = seq.wrapping_add(1);
        for (&id, peer) in &mut self.peers {
            let Some(transport) = peer.transport.filter(|_| peer.is_monitored(now)) else {
                peer.unanswered.clear();
                continue;
            };

            peer.skipped += 1;
            if peer.skipped >= rounds && remaining > 0 {
                remaining -= 1;
            } else if !peer.is_in_doubt(now) {
                continue;
            }
            peer.skipped = 0;

            if peer.unanswered.len() == MAX_UNANSWERED {
                peer.unanswered.pop_front();
            }
            peer.unanswered.push_back((seq, now));
            heartbeats.push(Heartbeat {
                peer: id,
                transport,
                seq,
            });
        }

        self.send_at = (monitored > 0).then_some(now + INTERVAL);
        heartbeats
    }

    /// Returns the paths whose condition has changed.
    #[must_use]
    pub(super) fn poll_paths(&mut self, now: Instant) -> Vec<(PeerId, PathCondition)> {
        let mut changes = Vec::new();
        for (&id, peer) in &mut self.peers {
            if peer.is_shared && peer.deadline(now).is_some_and(|at| at <= now) {
                let suspicion = peer.suspicion.get_or_insert_with(|| {
                    info!(peer = %id.short(), "a peer does not respond; avoiding its replicas");
                    Suspicion {
                        since: now,
                        replies: 0,
                    }
                });
                suspicion.replies = 0;
            }

            if let Some(path) = peer.path()
                && peer.reported.replace(path) != Some(path)
            {
                changes.push((id, path));
            }
        }
        changes
    }

    /// Returns when to poll again if no event arrives.
    pub(super) fn poll_timeout(&self, now: Instant) -> Option<Instant> {
        let peers = self.peers.values();
        let trusted = peers.filter(|peer| peer.is_shared && peer.suspicion.is_none());
        let deadlines = trusted.filter_map(|peer| peer.deadline(now));
        deadlines.chain(self.send_at).min()
    }
}

impl Peer {
    /// Returns `None` while nothing is known, so that the mesh keeps what the previous daemon found.
    fn path(&self) -> Option<PathCondition> {
        match (self.blocked_since, &self.suspicion) {
            (Some(since), _) if self.is_shared => Some(PathCondition::Blocked { since }),
            (_, Some(_)) if self.is_shared => Some(PathCondition::Suspected),
            _ if self.transport.is_none() && self.reported.is_none() => None,
            _ => Some(PathCondition::Works),
        }
    }

    fn is_monitored(&self, now: Instant) -> bool {
        let is_active = self.active_until.is_some_and(|until| now < until);
        let has_path = self.is_reachable && self.is_shared && self.transport.is_some();
        has_path && (is_active || self.suspicion.is_some())
    }

    /// Returns whether a reply is late, and further heartbeats are needed to tell if it is lost.
    fn is_in_doubt(&self, now: Instant) -> bool {
        let (smoothed, _) = self.rtt.unwrap_or_default();
        let is_late = |(_, sent): &(u32, Instant)| *sent + smoothed + INTERVAL / 2 <= now;
        self.suspicion.is_none()
            && self.unanswered.len() < MAX_MISSES
            && self.unanswered.front().is_some_and(is_late)
    }

    /// Returns when the peer is to be suspected, unless it responds.
    ///
    /// This counts the heartbeats that were sent, so that a stall of this host is not taken for silence.
    fn deadline(&self, now: Instant) -> Option<Instant> {
        if !self.is_reachable {
            return self.grace_until;
        }
        self.deadline_after(self.timeout(now))
    }

    fn deadline_after(&self, timeout: Duration) -> Option<Instant> {
        let (_, sent) = self.unanswered.get(MAX_MISSES - 1)?;
        Some(*sent + timeout).max(self.grace_until)
    }

    /// Returns the timeout of one heartbeat (RFC 9002, section 6.2.1).
    fn usual_timeout(&self) -> Duration {
        let (smoothed, variation) = self.rtt.unwrap_or_default();
        smoothed + MIN_TIMEOUT.max(variation * 4)
    }

    /// Returns the timeout of one heartbeat, as wrong suspicions have raised it.
    fn timeout(&self, now: Instant) -> Duration {
        let timeout = self.usual_timeout();
        match self.patience {
            Some((patience, until)) if now < until => timeout.max(patience),
            _ => timeout,
        }
    }

    fn update_rtt(&mut self, sample: Duration) {
        self.rtt = Some(match self.rtt {
            None => (sample, sample / 2),
            Some((smoothed, variation)) => (
                (smoothed * 7 + sample) / 8,
                (variation * 3 + smoothed.abs_diff(sample)) / 4,
            ),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: PeerId = PeerId::from_bytes([1; 16]);
    const SECOND: Duration = Duration::from_secs(1);
    const LAN: Option<Duration> = Some(Duration::from_millis(1));

    /// A host with one peer, in virtual time.
    struct Host {
        heartbeats: Heartbeats,
        now: Instant,
        has_traffic: bool,
        replies: BTreeSet<(Instant, u32)>,
        sent: u32,
        /// Further peers, which always get traffic and reply at once.
        others: Vec<PeerId>,
        sent_to_others: u32,
        suspicions: u32,
        is_suspecting: bool,
    }

    impl Host {
        fn new(has_traffic: bool) -> Self {
            Self::with_others(has_traffic, 0)
        }

        fn with_others(has_traffic: bool, others: u128) -> Self {
            let (mut heartbeats, now) = (Heartbeats::default(), Instant::now());
            let others = Vec::from_iter((0..others).map(|n| PeerId::from_bytes(n.to_be_bytes())));
            let all = BTreeSet::from_iter(others.iter().copied().chain([PEER]));
            heartbeats.handle_shared(&all, now);
            for peer in all {
                heartbeats.handle_reachability(peer, true, now);
                heartbeats.handle_transport(peer, Transport::Tunnel, false, now);
            }
            let mut host = Self {
                heartbeats,
                now,
                has_traffic,
                replies: BTreeSet::new(),
                sent: 0,
                others,
                sent_to_others: 0,
                suspicions: 0,
                is_suspecting: false,
            };
            host.run(10 * SECOND, |_| LAN);
            host
        }

        /// `rtt` gives the fate of each heartbeat by its number: `None` loses it.
        fn run(&mut self, span: Duration, rtt: impl Fn(u32) -> Option<Duration>) {
            let end = self.now + span;
            while self.now < end {
                if self.has_traffic {
                    self.heartbeats.monitor(PEER, self.now);
                }
                for (_, seq) in self.replies.extract_if(.., |(at, _)| *at <= self.now) {
                    self.heartbeats.handle_reply(PEER, seq, self.now);
                }
                for other in &self.others {
                    self.heartbeats.monitor(*other, self.now);
                }
                for Heartbeat { peer, seq, .. } in self.heartbeats.poll_transmit(self.now) {
                    if peer != PEER {
                        self.sent_to_others += 1;
                        self.heartbeats.handle_reply(peer, seq, self.now);
                        continue;
                    }
                    self.sent += 1;
                    self.replies
                        .extend(rtt(self.sent).map(|rtt| (self.now + rtt, seq)));
                }
                for (_, path) in self.heartbeats.poll_paths(self.now) {
                    self.is_suspecting = path == PathCondition::Suspected;
                    self.suspicions += u32::from(self.is_suspecting);
                }

                let reply_at = self.replies.first().map(|(at, _)| *at);
                let deadlines = [self.heartbeats.poll_timeout(self.now), reply_at];
                let next = deadlines.into_iter().flatten().fold(end, Instant::min);
                assert!(next > self.now, "the deadline has passed");
                self.now = next;
            }
        }

        fn set_reachable(&mut self, is_reachable: bool) {
            self.heartbeats
                .handle_reachability(PEER, is_reachable, self.now);
        }
    }

    #[test]
    fn an_idle_peer_gets_no_heartbeats() {
        assert_eq!(Host::new(false).sent, 0);
    }

    #[test]
    fn a_silent_peer_is_suspected_until_its_traffic_flows_again() {
        let mut host = Host::new(true);
        host.run(Duration::from_millis(700), |_| None);
        assert!(host.is_suspecting);

        host.has_traffic = false;
        host.set_reachable(false);
        host.run(60 * SECOND, |_| None);
        host.set_reachable(true);
        host.run(20 * SECOND, |_| None);
        assert!(host.is_suspecting);

        host.run(SECOND, |_| LAN);
        assert_eq!((host.is_suspecting, host.suspicions), (false, 1));
    }

    #[test]
    fn a_path_is_blocked_from_the_failure_of_its_last_transport_while_it_is_needed() {
        let (mut heartbeats, since) = (Heartbeats::default(), Instant::now());
        heartbeats.handle_reachability(PEER, true, since);
        heartbeats.handle_shared(&[PEER].into(), since);
        assert_eq!(heartbeats.poll_paths(since), []);

        heartbeats.handle_transport(PEER, Transport::Vxlan, true, since);
        let now = since + SECOND;
        heartbeats.handle_transport(PEER, Transport::Tunnel, true, now);
        assert_eq!(
            heartbeats.poll_paths(now),
            [(PEER, PathCondition::Blocked { since })]
        );
        assert_eq!(heartbeats.poll_paths(now), []);

        heartbeats.handle_shared(&BTreeSet::new(), now);
        assert_eq!(heartbeats.poll_paths(now), [(PEER, PathCondition::Works)]);
        heartbeats.handle_shared(&[PEER].into(), now);
        assert_eq!(
            heartbeats.poll_paths(now),
            [(PEER, PathCondition::Blocked { since: now })]
        );
        heartbeats.handle_transport(PEER, Transport::Tunnel, false, now);
        assert_eq!(heartbeats.poll_paths(now), [(PEER, PathCondition::Works)]);
    }

    #[test]
    fn a_restart_is_no_cause_for_suspicion_unless_it_takes_long() {
        let mut host = Host::new(true);
        host.run(Duration::from_millis(200), |_| None);
        for is_reachable in [false, true] {
            host.set_reachable(is_reachable);
            host.run(3 * SECOND, |_| None);
        }
        host.run(10 * SECOND, |_| LAN);
        assert_eq!(host.suspicions, 0);

        host.set_reachable(false);
        host.run(RESTART_GRACE + SECOND, |_| None);
        assert!(host.is_suspecting);
    }

    #[test]
    fn the_timeout_follows_a_growing_queue() {
        let mut host = Host::new(true);
        let first = host.sent;
        let rtt = |number: u32| Some((INTERVAL / 4 * (number - first)).min(2 * SECOND));
        host.run(60 * SECOND, rtt);
        assert_eq!(host.suspicions, 0);
    }

    #[test]
    fn a_peer_that_keeps_stalling_is_not_suspected_again_and_again() {
        let mut host = Host::new(true);
        host.run(280 * SECOND, |number| LAN.filter(|_| number % 40 >= 8));
        assert!((1..=3).contains(&host.suspicions), "{}", host.suspicions);
    }

    #[test]
    fn a_link_that_has_stopped_flapping_fails_over_as_quickly_as_before() {
        let mut host = Host::new(true);
        for _ in 0..6 {
            host.run(2 * SECOND, |_| None);
            host.run(2 * SECOND, |_| LAN);
        }
        host.run(18 * SECOND, |_| LAN);
        assert!(!host.is_suspecting);

        host.run(Duration::from_millis(700), |_| None);
        assert!(host.is_suspecting);
    }

    #[test]
    fn many_peers_slow_failover_only_a_little() {
        for (peers, limit) in [(25, 700), (26, 800), (200, 800), (1000, 1800)] {
            for phase in 0..10 {
                let mut host = Host::with_others(true, peers - 1);
                host.run(INTERVAL * phase + INTERVAL / 10, |_| LAN);
                host.run(Duration::from_millis(limit), |_| None);
                assert!(host.is_suspecting, "{peers} peers, phase {phase}");
                assert!(host.sent_to_others < 800 * 14, "{peers} peers");
            }
        }
    }

    #[test]
    fn a_stall_of_this_host_is_not_taken_for_silence() {
        let mut host = Host::new(true);
        host.run(INTERVAL, |_| None);
        host.now += 3 * SECOND;
        host.run(SECOND, |_| LAN);
        assert_eq!(host.suspicions, 0);
    }
}
