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
//! call [`Heartbeats::poll_transmit`] and then [`Heartbeats::poll_suspected`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use tracing::info;
use weave_common::types::PeerId;
use weave_network::Transport;

/// Interval between two heartbeats to a peer.
const INTERVAL: Duration = Duration::from_millis(125);

/// The interval grows by this for each monitored peer, which limits all heartbeats to 200 a second.
const INTERVAL_PER_PEER: Duration = Duration::from_millis(5);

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

/// How long a wrong suspicion affects the timeout.
const PATIENCE_PERIOD: Duration = Duration::from_secs(300);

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
    reported: BTreeSet<PeerId>,
}

#[derive(Debug, Default)]
struct Peer {
    is_reachable: bool,
    /// Whether it has a segment in common with this host. Otherwise no transport leads there.
    is_shared: bool,
    transport: Option<Transport>,
    /// Until this time, silence is put down to a restart of the peer's daemon.
    grace_until: Option<Instant>,
    active_until: Option<Instant>,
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
                peer.grace_until = Some(now + RESTART_GRACE);
                peer.unanswered.clear();
            }
        }
    }

    /// Sets the transport that carries container traffic to a peer.
    pub(super) fn handle_transport(&mut self, id: PeerId, transport: Transport) {
        self.peers.entry(id).or_default().transport = Some(transport);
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

        let seq = self.next_seq;
        self.next_seq = seq.wrapping_add(1);
        for (&id, peer) in &mut self.peers {
            let Some(transport) = peer.transport.filter(|_| peer.is_monitored(now)) else {
                peer.unanswered.clear();
                continue;
            };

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

        let interval = INTERVAL.max(INTERVAL_PER_PEER * heartbeats.len() as u32);
        self.send_at = (!heartbeats.is_empty()).then_some(now + interval);
        heartbeats
    }

    /// Returns the suspected peers, if they have changed.
    #[must_use]
    pub(super) fn poll_suspected(&mut self, now: Instant) -> Option<BTreeSet<PeerId>> {
        let mut suspected = BTreeSet::new();
        for (&id, peer) in self.peers.iter_mut().filter(|(_, peer)| peer.is_shared) {
            if peer.deadline(now).is_some_and(|at| at <= now) {
                let suspicion = peer.suspicion.get_or_insert_with(|| {
                    info!(peer = %id.short(), "a peer does not respond; avoiding its replicas");
                    Suspicion {
                        since: now,
                        replies: 0,
                    }
                });
                suspicion.replies = 0;
            }
            if peer.suspicion.is_some() {
                suspected.insert(id);
            }
        }

        if suspected == self.reported {
            return None;
        }
        self.reported.clone_from(&suspected);
        Some(suspected)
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
    fn is_monitored(&self, now: Instant) -> bool {
        let is_active = self.active_until.is_some_and(|until| now < until);
        self.is_reachable && self.is_shared && (is_active || self.suspicion.is_some())
    }

    /// Returns when the peer is to be suspected, unless it responds.
    ///
    /// This counts the heartbeats that were sent, so that a stall of this host is not taken for silence.
    fn deadline(&self, now: Instant) -> Option<Instant> {
        if !self.is_reachable {
            return self.grace_until;
        }
        let (_, sent) = self.unanswered.get(MAX_MISSES - 1)?;
        Some(*sent + self.timeout(now)).max(self.grace_until)
    }

    /// Returns the timeout of one heartbeat (RFC 9002, section 6.2.1).
    fn timeout(&self, now: Instant) -> Duration {
        let (smoothed, variation) = self.rtt.unwrap_or_default();
        let timeout = smoothed + MIN_TIMEOUT.max(variation * 4);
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
        suspicions: u32,
        is_suspecting: bool,
    }

    impl Host {
        fn new(has_traffic: bool) -> Self {
            let (mut heartbeats, now) = (Heartbeats::default(), Instant::now());
            heartbeats.handle_reachability(PEER, true, now);
            heartbeats.handle_shared(&[PEER].into(), now);
            heartbeats.handle_transport(PEER, Transport::Tunnel);
            let mut host = Self {
                heartbeats,
                now,
                has_traffic,
                replies: BTreeSet::new(),
                sent: 0,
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
                for Heartbeat { seq, .. } in self.heartbeats.poll_transmit(self.now) {
                    self.sent += 1;
                    self.replies
                        .extend(rtt(self.sent).map(|rtt| (self.now + rtt, seq)));
                }
                if let Some(suspected) = self.heartbeats.poll_suspected(self.now) {
                    self.is_suspecting = !suspected.is_empty();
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
    fn a_stall_of_this_host_is_not_taken_for_silence() {
        let mut host = Host::new(true);
        host.run(INTERVAL, |_| None);
        host.now += 3 * SECOND;
        host.run(SECOND, |_| LAN);
        assert_eq!(host.suspicions, 0);
    }
}
