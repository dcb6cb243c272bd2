//! Liveness detection and path MTU discovery for a single path.
//!
//! Implements datagram packetization layer path MTU discovery (DPLPMTUD, RFC 8899), which does not
//! depend on ICMP. The owner decides when to [verify](Prober::verify) the path. Verification uses a
//! probe of the current path MTU, so it also quickly detects a black hole that drops only large
//! packets.
//!
//! Two activities share the probes:
//!
//! - A *round* checks that the path still works. It is one probe of the current MTU, plus a small
//!   one if replies have been missing. If both are lost, the path or the peer is down. If only the
//!   large one is lost, the MTU has shrunk.
//! - The *search* looks for a larger MTU, one size at a time.
//!
//! The prober is sans-IO and independent of the transport. Both the tunnel and VXLAN use it. For
//! the tunnel, all sizes are in bytes of UDP payload.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::loss::{Loss, LossMeter};

/// Size in bytes that every path is assumed to support (RFC 8899, section 5.1.2).
pub const BASE_PLPMTU: u16 = 1200;
/// Largest size probed, in bytes: the UDP payload of a 9,000-byte jumbo frame over IPv4.
pub const MAX_PLPMTU: u16 = 8972;
/// Sizes tried before the binary search: standard Ethernet and jumbo frames, over IPv4 and IPv6.
const COMMON_SIZES: [u16; 4] = [1472, 1452, 8972, 8952];
/// Lower bound for the probe timeout, which is otherwise twice the RTT.
const MIN_TIMEOUT: Duration = Duration::from_millis(400);
/// Upper bound for the probe timeout.
const MAX_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of times the search probes a size before treating it as too large.
const SEARCH_TRIES: u32 = 3;
/// Number of MTU-sized probes that must be lost, while small ones succeed, to detect a black hole.
const BLACK_HOLE_THRESHOLD: u32 = 3;
/// Number of rounds without any reply after which the path is declared dead (at least 4 x 0.4 s).
const MAX_SILENT_ROUNDS: u32 = 4;
/// Number of in-flight probes at which [`Prober::verify`] stops adding more. Incoming packets can
/// trigger verification, so it needs a bound.
const MAX_IN_FLIGHT: usize = 8;
/// How long after its timeout a probe's reply is still accepted. The RTT can exceed the timeout on
/// satellite links, behind full queues and on CPU-starved hosts.
const LATE_REPLY_WINDOW: Duration = Duration::from_secs(3);
/// Interval between searches for a larger MTU on a path that is verified continuously.
const RAISE_INTERVAL: Duration = Duration::from_secs(60);
/// A path counts as continuously verified if a probe sent within this period was acknowledged.
const RECENT_ACK_WINDOW: Duration = Duration::from_secs(5);

/// A probe to be sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProbeRequest {
    /// Sequence number, echoed in the reply.
    pub seq: u64,
    /// Size to pad the probe to, in bytes.
    pub size: u16,
}

/// State machine that tracks the liveness and MTU of one path.
#[derive(Debug)]
pub struct Prober {
    next_seq: u64,
    in_flight: BTreeMap<u64, InFlight>,
    /// Probes that have timed out but whose replies are still accepted.
    late: BTreeMap<u64, InFlight>,
    last_acked: Option<Instant>,
    /// Whether a new round of probes is due.
    round_due: bool,
    /// When to search again for a larger MTU.
    raise_at: Instant,
    /// The largest size to probe.
    max: u16,
    alive_since: Option<Instant>,
    rtt: Option<Duration>,
    /// The largest size known to get through.
    mtu: u16,
    /// The smallest size known not to get through, or `max + 1`.
    too_large: u16,
    full_size: Option<bool>,
    search: Option<Search>,
    /// Number of consecutive rounds without any reply.
    silent_rounds: u32,
    /// Number of consecutive rounds in which only the small probe got through.
    large_lost: u32,
    loss: LossMeter,
}

#[derive(Debug, Clone, Copy)]
struct InFlight {
    size: u16,
    sent: Instant,
    /// Whether the small probe sent in the same round has been acknowledged.
    small_acked: bool,
}

/// The size that the search is currently testing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Search {
    size: u16,
    tries: u32,
    /// Sequence number of the outstanding probe, or `None` if the next one is due.
    waiting: Option<u64>,
}

impl Prober {
    /// Creates a prober whose first probe is due immediately.
    ///
    /// Sequence numbers start at `first_seq`. Sizes above `max` are never probed.
    pub fn new(first_seq: u64, max: u16, now: Instant) -> Self {
        let max = max.max(BASE_PLPMTU);
        // The base size is assumed to work, so there is nothing to find out about it.
        let full_size = if max == BASE_PLPMTU { Some(true) } else { None };

        Self {
            next_seq: first_seq,
            in_flight: BTreeMap::new(),
            late: BTreeMap::new(),
            last_acked: None,
            round_due: true,
            raise_at: now + RAISE_INTERVAL,
            max,
            alive_since: None,
            rtt: None,
            mtu: BASE_PLPMTU,
            too_large: max + 1,
            full_size,
            search: None,
            silent_rounds: 0,
            large_lost: 0,
            loss: LossMeter::default(),
        }
    }

    /// Returns `true` if the path is replying to probes.
    pub fn is_alive(&self) -> bool {
        self.alive_since.is_some()
    }

    /// Returns `true` if the path is alive, and no round has timed out since its last reply.
    pub(crate) fn is_answered(&self) -> bool {
        self.is_alive() && self.silent_rounds == 0
    }

    /// Returns the time since which the path has been continuously alive.
    pub fn alive_since(&self) -> Option<Instant> {
        self.alive_since
    }

    /// Returns the send time of the latest acknowledged probe. Unacknowledged probes sent before
    /// that time are considered lost.
    pub fn last_acked(&self) -> Option<Instant> {
        self.last_acked
    }

    /// Returns the most recent round-trip time sample.
    pub fn rtt(&self) -> Option<Duration> {
        self.rtt
    }

    /// Returns the recent packet loss, or `None` if no recent probe has been answered.
    pub(crate) fn loss(&self, now: Instant) -> Option<Loss> {
        self.loss.loss(now)
    }

    /// Returns the largest size confirmed to get through, in bytes.
    pub fn mtu(&self) -> u16 {
        self.mtu
    }

    /// Returns whether the path supports the `max` size, or `None` if that is not yet known.
    pub fn full_size(&self) -> Option<bool> {
        self.full_size
    }

    /// Returns `true` if the path is alive and the MTU search has finished.
    pub(crate) fn is_settled(&self) -> bool {
        self.is_alive() && self.search.is_none()
    }

    /// Handles a probe reply. Replies to the probes of other probers are ignored.
    pub fn handle_reply(&mut self, seq: u64, now: Instant) {
        self.loss.handle_reply(seq);

        let in_time = self.in_flight.remove(&seq);
        let Some(probe) = in_time.or_else(|| self.late.remove(&seq)) else {
            return;
        };

        if probe.size >= self.mtu {
            self.large_lost = 0;
        } else {
            self.record_small_ack(probe.sent);
        }
        if probe.size > self.mtu {
            self.raise_mtu(probe.size);
        }
        self.record_ack(probe.sent, now);

        // This reply may prove that an earlier search probe was lost.
        self.check_search(now);
    }

    /// Handles a probe that could not be sent because it exceeds the local device's MTU.
    pub fn handle_too_large(&mut self, seq: u64, now: Instant) {
        let Some(&InFlight { size, .. }) = self.in_flight.get(&seq) else {
            return;
        };
        // There is no smaller size to fall back to. Let the probe time out, so the path goes down.
        if size <= BASE_PLPMTU {
            return;
        }

        self.in_flight.remove(&seq);
        self.record_too_large(size);

        // Large probes sent before the device MTU shrank may still be acknowledged. Treat them as
        // small ones, so that they do not raise the MTU again.
        for earlier in self.in_flight.values_mut().chain(self.late.values_mut()) {
            if earlier.size >= size {
                earlier.size = BASE_PLPMTU;
            }
        }

        if size <= self.mtu {
            self.fall_back_to_base(now);
        }
        if let Some(search) = self.search
            && search.size >= self.too_large
        {
            self.search_next_size();
        }
    }

    /// Schedules a round of probes to confirm the path's liveness and MTU. Call
    /// [`poll_transmit`](Self::poll_transmit) afterwards.
    pub fn verify(&mut self, now: Instant) {
        // While replies are missing, run one round at a time. Overlapping rounds would inflate the
        // loss count.
        let round_in_progress = self.silent_rounds > 0 && !self.in_flight.is_empty();
        if !round_in_progress && self.in_flight.len() < MAX_IN_FLIGHT {
            self.round_due = true;
        }

        // Nothing announces that a path's MTU has grown, so forget the upper bound from time to
        // time. Paths that are rarely verified are idle, and not worth the extra probes.
        let is_busy = self
            .last_acked
            .is_some_and(|sent| now.saturating_duration_since(sent) < RECENT_ACK_WINDOW);
        if is_busy && now >= self.raise_at {
            self.raise_at = now + RAISE_INTERVAL;
            self.too_large = self.max + 1;
            if self.is_settled() {
                self.search_next_size();
            }
        }
    }

    /// Reports that some other packet on this path got no reply. Counts that as the first silent
    /// round and starts verifying the path.
    pub fn handle_silence(&mut self, now: Instant) {
        self.silent_rounds = self.silent_rounds.max(1);
        self.verify(now);
    }

    /// Runs loss detection and schedules any follow-up probes.
    pub fn handle_timeout(&mut self, now: Instant) {
        let round_timed_out = self.expire_probes(now);
        self.check_search(now);

        if round_timed_out {
            self.silent_rounds = self.silent_rounds.saturating_add(1);
            // This also schedules one more round as the path is declared dead, in case the peer was
            // only busy.
            if self.is_alive() {
                self.round_due = true;
            }
        }

        if self.is_alive() && self.silent_rounds >= MAX_SILENT_ROUNDS {
            self.alive_since = None;
            self.search = None;
        } else if self.large_lost >= BLACK_HOLE_THRESHOLD {
            self.record_too_large(self.mtu);
            self.fall_back_to_base(now);
        }
    }

    /// Returns the next probe to send. After any other mutating call, call this until it returns
    /// `None`.
    #[must_use]
    pub fn poll_transmit(&mut self, now: Instant) -> Option<ProbeRequest> {
        if let Some(search) = &mut self.search
            && search.waiting.is_none()
        {
            search.waiting = Some(self.next_seq);
            search.tries += 1;
            let size = search.size;
            return Some(self.send(size, now));
        }

        if !self.round_due {
            return None;
        }

        // A round starts with an MTU-sized probe. If replies have been missing, it stays due, so
        // that the next call adds a small one.
        let large_sent = self
            .in_flight
            .values()
            .any(|probe| probe.sent == now && probe.size == self.mtu);
        if !large_sent {
            self.round_due = self.silent_rounds > 0 || self.large_lost > 0;
            return Some(self.send(self.mtu, now));
        }

        // At the base size, the small probe would only repeat the large one.
        self.round_due = false;
        if self.mtu <= BASE_PLPMTU {
            return None;
        }
        Some(self.send(BASE_PLPMTU, now))
    }

    /// Returns the deadline for [`handle_timeout`](Self::handle_timeout), or `None` if no probe is
    /// in flight.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        let oldest = self.in_flight.values().map(|probe| probe.sent).min()?;
        Some(oldest + self.timeout())
    }

    /// Moves the probes that have timed out to `late`. Returns `true` if one of them was part of a
    /// round.
    fn expire_probes(&mut self, now: Instant) -> bool {
        let timeout = self.timeout();
        let age = |probe: &InFlight| now.saturating_duration_since(probe.sent);
        self.late
            .retain(|_, probe| age(probe) < timeout + LATE_REPLY_WINDOW);

        let search_seq = self.search.and_then(|search| search.waiting);
        let expired = self
            .in_flight
            .extract_if(.., |_, probe| age(probe) >= timeout);
        let mut round_timed_out = false;
        for (seq, probe) in expired {
            self.late.insert(seq, probe);

            if search_seq == Some(seq) {
                // The next round will show whether this probe was lost or all replies are delayed.
                self.round_due = true;
                continue;
            }

            round_timed_out = true;
            if probe.small_acked {
                self.large_lost += 1;
            }
        }
        round_timed_out
    }

    /// Records that a probe larger than the current MTU got through.
    fn raise_mtu(&mut self, size: u16) {
        self.mtu = size;

        // A late reply can disprove the upper bound.
        if self.too_large <= size {
            self.too_large = self.max + 1;
        }
        if size == self.max {
            self.full_size = Some(true);
        }

        if self.search.is_none_or(|search| search.size <= size) {
            self.search_next_size();
        }
    }

    /// Records that the path is alive, because the probe sent at `sent` got a reply.
    fn record_ack(&mut self, sent: Instant, now: Instant) {
        self.rtt = Some(now.saturating_duration_since(sent));
        self.last_acked = self.last_acked.max(Some(sent));
        self.silent_rounds = 0;

        if !self.is_alive() {
            self.alive_since = Some(now);
            self.search_next_size();
        }
    }

    fn timeout(&self) -> Duration {
        let rtt = self.rtt.unwrap_or_default();
        (rtt * 2).clamp(MIN_TIMEOUT, MAX_TIMEOUT)
    }

    fn send(&mut self, size: u16, now: Instant) -> ProbeRequest {
        let seq = self.next_seq;
        self.next_seq += 1;

        let probe = InFlight {
            size,
            sent: now,
            small_acked: false,
        };
        self.in_flight.insert(seq, probe);

        // The search for a larger MTU is expected to lose its probes.
        if size <= self.mtu {
            self.loss.handle_sent(seq, now);
        }
        ProbeRequest { seq, size }
    }

    /// Records a reply to a small probe. A lost large probe only indicates an MTU problem if the
    /// small probe of the same round got through.
    fn record_small_ack(&mut self, sent: Instant) {
        let mtu = self.mtu;
        let same_round = |probe: &InFlight| probe.sent == sent && probe.size == mtu;

        // If the large probe has not timed out yet, its loss is counted when it does.
        if let Some(large) = self.in_flight.values_mut().find(|probe| same_round(probe)) {
            large.small_acked = true;
        } else if self.late.values().any(same_round) {
            self.large_lost += 1;
        }
    }

    fn record_too_large(&mut self, size: u16) {
        self.too_large = self.too_large.min(size);
        self.full_size = Some(false);
    }

    /// Returns to the base size after the current MTU has stopped working, and searches from there.
    fn fall_back_to_base(&mut self, now: Instant) {
        self.mtu = BASE_PLPMTU;
        self.large_lost = 0;
        self.raise_at = now + RAISE_INTERVAL;
        self.search_next_size();
    }

    /// Retries or moves on to another size if the search probe was lost. It counts as lost once it
    /// has timed out and a later probe has been acknowledged.
    fn check_search(&mut self, now: Instant) {
        let Some(search) = &mut self.search else {
            return;
        };
        let Some(seq) = search.waiting else {
            return;
        };

        // A stalled peer delays all replies, which says nothing about the size of the probe.
        let may_be_delayed = self
            .late
            .get(&seq)
            .is_some_and(|probe| self.last_acked <= Some(probe.sent));
        if self.in_flight.contains_key(&seq) || may_be_delayed {
            return;
        }

        search.waiting = None;
        if search.tries >= SEARCH_TRIES {
            let size = search.size;
            self.record_too_large(size);
            self.raise_at = now + RAISE_INTERVAL;
            self.search_next_size();
        }
    }

    /// Moves the search on to the next size, or ends it.
    fn search_next_size(&mut self) {
        self.search = self.next_size().map(|size| Search {
            size,
            tries: 0,
            waiting: None,
        });
    }

    /// Returns a size between the two bounds, or `None` if there is none.
    ///
    /// The search must be exact, because containers derive their MTU from that of the link.
    fn next_size(&self) -> Option<u16> {
        for size in COMMON_SIZES.into_iter().chain([self.max]) {
            if self.mtu < size && size < self.too_large {
                return Some(size);
            }
        }

        let gap = self.too_large.saturating_sub(self.mtu);
        if gap <= 1 {
            return None;
        }
        Some(self.mtu + gap / 2)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    struct SimulatedPath {
        prober: Prober,
        now: Instant,
        /// Actual path MTU, or 0 if the link is down.
        limit: u16,
        /// MTU of the local device.
        device: u16,
        delay: Duration,
        /// Interval between verifications.
        interval: Duration,
        verify_at: Instant,
        /// The peer delays all replies until this time.
        stalled: Instant,
        replies: BTreeMap<(Instant, u64), ()>,
    }

    impl SimulatedPath {
        fn new(limit: u16, device: u16) -> Self {
            let now = Instant::now();
            Self {
                prober: Prober::new(0, MAX_PLPMTU, now),
                now,
                limit,
                device,
                delay: Duration::from_millis(20),
                interval: Duration::from_secs(1),
                verify_at: now + Duration::from_secs(1),
                stalled: now,
                replies: BTreeMap::new(),
            }
        }

        fn run(&mut self, duration: Duration) {
            let end = self.now + duration;
            while self.now < end {
                if self.verify_at <= self.now {
                    self.verify_at = self.now + self.interval;
                    self.prober.verify(self.now);
                }
                self.prober.handle_timeout(self.now);
                let mut sent = 0;
                while let Some(probe) = self.prober.poll_transmit(self.now) {
                    sent += 1;
                    assert!(sent < 30, "unbounded probe loop");
                    if probe.size > self.device {
                        self.prober.handle_too_large(probe.seq, self.now);
                    } else if probe.size <= self.limit {
                        let reply_at = self.now.max(self.stalled) + self.delay;
                        self.replies.insert((reply_at, probe.seq), ());
                    }
                }
                let timeout = self.prober.poll_timeout();
                let reply = self.replies.keys().next().map(|(at, _)| *at);
                let next = [timeout, reply]
                    .into_iter()
                    .flatten()
                    .fold(self.verify_at, Instant::min);
                self.now = next.min(end).max(self.now + Duration::from_micros(1));
                while let Some((&(at, seq), ())) = self.replies.first_key_value()
                    && at <= self.now
                {
                    self.replies.remove(&(at, seq));
                    self.prober.handle_reply(seq, self.now);
                }
            }
        }
    }

    proptest! {
        #[test]
        fn search_finds_the_path_mtu(limit in BASE_PLPMTU..=MAX_PLPMTU, device in BASE_PLPMTU..=MAX_PLPMTU) {
            let mut path = SimulatedPath::new(limit, device);
            path.run(Duration::from_secs(40));
            prop_assert!(path.prober.is_alive() && path.prober.is_settled());
            prop_assert_eq!(path.prober.mtu(), limit.min(device));
        }

        #[test]
        fn stalled_peer_does_not_reduce_the_mtu(
            stalls in prop::collection::vec((0_u64..1500, 0_u64..1500, any::<bool>()), 1..20),
        ) {
            let mut path = SimulatedPath::new(1472, 1472);
            path.run(Duration::from_millis(100));
            for (stall, pause, restarts) in stalls {
                path.stalled = path.now + Duration::from_millis(stall);
                // Probes that arrive while the peer's daemon is restarting are lost.
                path.limit = if restarts { 0 } else { 1472 };
                path.run(Duration::from_millis(stall));
                path.limit = 1472;
                path.run(Duration::from_millis(1100));
                prop_assert!(path.prober.is_alive());
                prop_assert_eq!(path.prober.mtu(), 1472);
                path.run(Duration::from_millis(pause));
                prop_assert_eq!(path.prober.mtu(), 1472);
            }
        }
    }

    #[test]
    fn ethernet_mtu_is_found_quickly() {
        let mut path = SimulatedPath::new(1472, 1472);
        path.run(Duration::from_millis(200));
        assert_eq!((path.prober.mtu(), path.prober.is_settled()), (1472, true));
    }

    #[test]
    fn detects_link_failure_within_four_seconds_and_recovery_within_two() {
        let mut path = SimulatedPath::new(1472, 1472);
        path.run(Duration::from_secs(10));
        path.limit = 0;
        path.run(Duration::from_secs(4));
        assert!(!path.prober.is_alive());
        path.run(Duration::from_secs(100));
        path.limit = 1472;
        path.run(Duration::from_secs(2));
        assert!(path.prober.is_alive());
        assert_eq!(path.prober.mtu(), 1472);
    }

    #[test]
    fn infrequent_verification_costs_one_probe_and_still_detects_failure() {
        let mut path = SimulatedPath::new(1472, 1472);
        path.run(Duration::from_secs(10));
        path.interval = Duration::from_secs(60);
        path.run(Duration::from_secs(1));
        let before = path.prober.next_seq;
        path.run(Duration::from_secs(600));
        assert_eq!(path.prober.next_seq - before, 10);
        path.limit = 0;
        path.verify_at = path.now;
        path.run(Duration::from_secs(2));
        assert!(!path.prober.is_alive());
    }

    #[test]
    fn single_small_reply_after_an_outage_does_not_reduce_the_mtu() {
        let mut path = SimulatedPath::new(1472, 1472);
        path.prober = Prober::new(0, 1472, path.now);
        path.run(Duration::from_secs(10));
        path.limit = 0;
        while path.prober.silent_rounds < 3 {
            path.run(Duration::from_millis(10));
        }
        // The link recovers between the large and the small probe of the next round.
        path.limit = BASE_PLPMTU;
        path.run(Duration::from_millis(100));
        path.limit = 1472;
        path.run(Duration::from_secs(2));
        assert!(path.prober.is_alive());
        assert_eq!(path.prober.full_size(), Some(true));
        assert_eq!(path.prober.mtu(), 1472);
    }

    #[test]
    fn maximum_size_is_probed_exactly() {
        let mut path = SimulatedPath::new(1402, 9000);
        path.prober = Prober::new(0, 1402, path.now);
        path.run(Duration::from_millis(200));
        assert_eq!(path.prober.full_size(), Some(true));
        path.limit = 1300;
        path.run(Duration::from_secs(4));
        assert!(path.prober.is_alive());
        assert_eq!(path.prober.full_size(), Some(false));
    }

    #[test]
    fn detects_mtu_reduction_within_three_seconds() {
        let mut path = SimulatedPath::new(1472, 1472);
        path.run(Duration::from_secs(10));
        path.limit = 1300;
        path.run(Duration::from_secs(3));
        assert!(path.prober.is_alive());
        assert!(path.prober.mtu() <= 1300);
        path.run(Duration::from_secs(30));
        assert!(path.prober.mtu() > 1280);
        path.limit = 1472;
        path.run(Duration::from_secs(70));
        assert_eq!(path.prober.mtu(), 1472);
    }

    #[test]
    fn repeated_verification_is_bounded() {
        let now = Instant::now();
        let mut prober = Prober::new(0, MAX_PLPMTU, now);
        for after in 0..100 {
            let now = now + Duration::from_millis(after);
            prober.verify(now);
            while prober.poll_transmit(now).is_some() {}
        }
        let sent = prober.in_flight.len();
        assert_eq!(sent, MAX_IN_FLIGHT);
    }

    #[test]
    fn path_with_rtt_above_the_timeout_stays_alive() {
        let mut path = SimulatedPath::new(1472, 1472);
        path.delay = Duration::from_millis(700);
        path.run(Duration::from_secs(10));
        assert!(path.prober.is_alive() && path.prober.is_settled());
        assert_eq!(path.prober.mtu(), 1472);
        // A fast path becomes slow as a queue fills up.
        let mut path = SimulatedPath::new(1472, 1472);
        path.run(Duration::from_secs(10));
        path.delay = Duration::from_millis(700);
        for _ in 0..20 {
            path.run(Duration::from_secs(1));
            assert!(path.prober.is_alive() && path.prober.mtu() == 1472);
        }
    }

    #[test]
    fn reply_from_before_a_device_mtu_reduction_is_ignored() {
        let mut path = SimulatedPath::new(1472, 1472);
        path.run(Duration::from_secs(10));
        // Keep one probe in flight until the reduction has been detected.
        path.prober.verify(path.now);
        let before = path.prober.poll_transmit(path.now).unwrap();
        path.now += Duration::from_micros(1);
        path.device = 1272;
        path.prober.verify(path.now);
        path.run(Duration::from_micros(10));
        path.prober.handle_reply(before.seq, path.now);
        path.run(Duration::from_secs(1));
        assert!(path.prober.is_alive());
        assert_eq!(path.prober.mtu(), 1272);
    }

    #[test]
    fn device_mtu_below_the_base_size_kills_the_path() {
        for lost_before in [false, true] {
            let mut path = SimulatedPath::new(1472, 1472);
            path.run(Duration::from_secs(10));
            if lost_before {
                path.limit = 0;
                path.run(Duration::from_millis(1500));
            }
            path.device = BASE_PLPMTU - 1;
            path.run(Duration::from_secs(5));
            assert!(!path.prober.is_alive());
        }
    }

    #[test]
    fn device_mtu_reduction_is_detected_immediately() {
        let mut path = SimulatedPath::new(1472, 1472);
        path.run(Duration::from_secs(10));
        path.device = 1372;
        path.prober.verify(path.now);
        path.run(Duration::from_millis(100));
        assert!(path.prober.mtu() <= 1372);
    }
}
