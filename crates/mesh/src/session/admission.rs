//! Sans-IO admission control for inbound handshakes, which bounds the cost of unauthenticated
//! clients.
//!
//! Each source has a leaky bucket, measured in time and draining in real time. Failed handshakes
//! add to the bucket, and a source whose bucket is full is rejected. A client may be able to choose
//! among many addresses, so the sources of no known peer also share one bucket. A global limit
//! additionally caps the number of handshakes in progress.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use weave_common::source_key::source_key;

use super::ConnId;
use super::refusal::Penalty;

/// Maximum number of inbound handshakes in progress.
const MAX_HALF_OPEN: usize = 128;

/// Capacity of each source's bucket.
const BUCKET_CAPACITY: Duration = Duration::from_secs(50);

/// Cost of a handshake that may have been a password guess. This allows a burst of 10, then about
/// 17,000 per day. Pending handshakes count at the same cost, so parallel guesses are no cheaper.
const AUTH_FAILURE_COST: Duration = Duration::from_secs(5);

/// Cost of the same handshake in the shared bucket. This allows a burst of 100, then two a second.
const SHARED_FAILURE_COST: Duration = Duration::from_millis(500);

/// Cost of a handshake by a non-member. This allows 10 per second, which uses less than 1% of a
/// CPU. The cost is low because many hosts that are about to join may share one address.
const NON_MEMBER_COST: Duration = Duration::from_millis(100);

/// Maximum number of sources tracked. Beyond it, the source with the emptiest bucket is evicted.
const MAX_SOURCES: usize = 1024;

/// Rate limits inbound handshakes by source address.
#[derive(Debug, Default)]
pub(crate) struct HandshakeLimiter {
    /// The source of each handshake in progress.
    half_open: BTreeMap<ConnId, IpAddr>,
    /// The time at which each source's bucket will be empty.
    empty_at: BTreeMap<IpAddr, Instant>,
    /// The time at which the shared bucket will be empty. Handshakes in progress can overfill it.
    shared_empty_at: Option<Instant>,
    /// The sources that have had a session. Peers behind NAT do not advertise theirs.
    authenticated: BTreeSet<IpAddr>,
}

impl HandshakeLimiter {
    /// Returns whether a connection from `source` may start a handshake. `is_peer` tells whether a
    /// known peer advertises that address.
    ///
    /// If so, the caller must check [`excess`](Self::excess) now and call [`end`](Self::end) when
    /// the handshake finishes.
    pub(crate) fn begin(
        &mut self,
        conn: ConnId,
        source: IpAddr,
        is_peer: impl FnOnce() -> bool,
        now: Instant,
    ) -> bool {
        let source = source_key(source);
        let is_exhausted = self
            .shared_empty_at
            .is_some_and(|at| at >= now + BUCKET_CAPACITY);
        if is_exhausted && !self.authenticated.contains(&source) && !is_peer() {
            return false;
        }

        // Assume that this handshake and all pending ones from the same source will fail.
        let pending = self
            .half_open
            .values()
            .filter(|other| **other == source)
            .count();
        let level = self.level(source, now) + AUTH_FAILURE_COST * (pending as u32 + 1);
        if level > BUCKET_CAPACITY {
            return false;
        }

        self.half_open.insert(conn, source);
        true
    }

    /// Returns the oldest handshake if too many are in progress; the caller must abort it. Real
    /// peers finish within milliseconds, so idle connections cannot lock them out.
    pub(crate) fn excess(&self) -> Option<ConnId> {
        if self.half_open.len() <= MAX_HALF_OPEN {
            return None;
        }
        self.half_open.keys().next().copied()
    }

    /// Ends a handshake and charges its penalty. Returns whether it was an admitted inbound one.
    pub(crate) fn end(&mut self, conn: ConnId, penalty: Penalty, now: Instant) -> bool {
        let Some(source) = self.half_open.remove(&conn) else {
            return false;
        };
        match penalty {
            Penalty::None => {}
            Penalty::NonMember => self.charge(source, NON_MEMBER_COST, now),
            Penalty::AuthFailure => {
                self.charge(source, AUTH_FAILURE_COST, now);

                // Sources that are exempt from the shared bucket must not fill it without bound.
                let empty_at = self.shared_empty_at.map_or(now, |at| at.max(now));
                let most = BUCKET_CAPACITY + SHARED_FAILURE_COST * MAX_HALF_OPEN as u32;
                self.shared_empty_at = Some((empty_at + SHARED_FAILURE_COST).min(now + most));
            }
        }
        true
    }

    /// Ends a handshake that has led to a session, and exempts its source from the shared bucket.
    pub(crate) fn succeed(&mut self, conn: ConnId) {
        if let Some(source) = self.half_open.remove(&conn) {
            if self.authenticated.len() >= MAX_SOURCES {
                self.authenticated.pop_first();
            }
            self.authenticated.insert(source);
        }
    }

    fn level(&self, source: IpAddr, now: Instant) -> Duration {
        let until = self.empty_at.get(&source);
        until.map_or(Duration::ZERO, |until| until.saturating_duration_since(now))
    }

    fn charge(&mut self, source: IpAddr, cost: Duration, now: Instant) {
        let needs_room = self.empty_at.len() >= MAX_SOURCES && !self.empty_at.contains_key(&source);
        if needs_room && let Some((&emptiest, _)) = self.empty_at.iter().min_by_key(|(_, at)| **at)
        {
            self.empty_at.remove(&emptiest);
        }

        let level = (self.level(source, now) + cost).min(BUCKET_CAPACITY);
        self.empty_at.insert(source, now + level);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(number: u32) -> IpAddr {
        IpAddr::V4((0x0a00_0000 + number).into())
    }

    fn conns() -> impl Iterator<Item = ConnId> {
        (0..).map(ConnId)
    }

    /// Returns how many handshakes are admitted if each one ends immediately with `penalty`.
    fn count(penalty: Penalty, times: impl Iterator<Item = Instant>) -> usize {
        let mut admission = HandshakeLimiter::default();
        let begun = conns().zip(times).filter(|(conn, now)| {
            let begun = admission.begin(*conn, source(1), || false, *now);
            admission.end(*conn, penalty, *now);
            begun
        });
        begun.count()
    }

    #[test]
    fn a_flood_from_one_source_leaves_room_for_others() {
        let (mut admission, now) = (HandshakeLimiter::default(), Instant::now());
        let flood = conns().take(1000);
        let admitted = flood.filter(|conn| admission.begin(*conn, source(1), || false, now));
        assert_eq!(admitted.count(), 10);
        assert!(admission.begin(ConnId(1000), source(2), || false, now));
    }

    #[test]
    fn parallel_guesses_are_no_cheaper() {
        let (mut admission, start) = (HandshakeLimiter::default(), Instant::now());
        let (mut conns, mut guesses) = (conns(), 0);
        for second in 0..500 {
            let now = start + Duration::from_secs(second);
            let pending: Vec<_> = conns
                .by_ref()
                .take(100)
                .filter(|conn| admission.begin(*conn, source(1), || false, now))
                .collect();
            for conn in &pending {
                admission.end(*conn, Penalty::AuthFailure, now);
            }
            guesses += pending.len();
        }
        assert!(guesses <= 110, "{guesses} guesses");
    }

    #[test]
    fn a_distributed_flood_evicts_the_oldest_handshakes() {
        let (mut admission, now) = (HandshakeLimiter::default(), Instant::now());
        for (conn, number) in conns().zip(0..1000) {
            assert!(admission.begin(conn, source(number), || true, now));
            if let Some(excess) = admission.excess() {
                assert_eq!(excess.0, conn.0 - MAX_HALF_OPEN as u64);
                admission.end(excess, Penalty::AuthFailure, now);
            }
            assert!(admission.half_open.len() <= MAX_HALF_OPEN);
        }
    }

    #[test]
    fn the_bucket_allows_a_burst_and_then_drains() {
        let now = Instant::now();
        let at_once = || std::iter::repeat_n(now, 100);
        assert_eq!(count(Penalty::AuthFailure, at_once()), 10);
        let later = at_once().chain([now + AUTH_FAILURE_COST]);
        assert_eq!(count(Penalty::AuthFailure, later), 11);
    }

    #[test]
    fn non_member_floods_are_throttled_but_joining_hosts_are_not() {
        let start = Instant::now();
        let in_a_minute = |per_second: u32| {
            let times =
                (0..60 * per_second).map(|n| start + Duration::from_secs(1) * n / per_second);
            count(Penalty::NonMember, times)
        };
        let flood = in_a_minute(500);
        assert!(flood < 1100, "{flood} handshakes");
        // Equivalent to 300 hosts behind one address, each retrying every 30 s.
        assert_eq!(in_a_minute(10), 600);
    }

    #[test]
    fn successful_handshakes_cost_nothing() {
        let now = Instant::now();
        assert_eq!(count(Penalty::None, std::iter::repeat_n(now, 1000)), 1000);
    }

    #[test]
    fn sources_are_forgotten_when_there_are_too_many() {
        let (mut admission, now) = (HandshakeLimiter::default(), Instant::now());
        for (conn, number) in conns().zip(0..2 * MAX_SOURCES as u32) {
            assert!(admission.begin(conn, source(number), || true, now));
            admission.end(conn, Penalty::AuthFailure, now);
        }
        assert_eq!(admission.empty_at.len(), MAX_SOURCES);
    }

    #[test]
    fn many_sources_get_few_guesses_and_do_not_lock_peers_out() {
        let (mut admission, now) = (HandshakeLimiter::default(), Instant::now());
        assert!(admission.begin(ConnId(0), source(0), || false, now));
        admission.succeed(ConnId(0));

        let mut guesses = 0;
        for (conn, number) in conns().zip(1..1000) {
            guesses += u32::from(admission.begin(conn, source(number), || false, now));
            admission.end(conn, Penalty::AuthFailure, now);
        }
        assert_eq!(guesses, 100);

        assert!(admission.begin(ConnId(1), source(0), || false, now));
        assert!(admission.begin(ConnId(2), source(2000), || true, now));
        assert!(admission.begin(ConnId(3), source(2001), || false, now + SHARED_FAILURE_COST));
    }

    #[test]
    fn the_addresses_of_one_ipv6_host_count_as_one() {
        let (mut admission, now) = (HandshakeLimiter::default(), Instant::now());
        let hosts = (0..100_u128).map(|n| IpAddr::V6((0x2001_0db8_u128 << 96 | n).into()));
        let admitted = conns()
            .zip(hosts)
            .filter(|(conn, host)| admission.begin(*conn, *host, || false, now));
        assert_eq!(admitted.count(), 10);
    }
}
