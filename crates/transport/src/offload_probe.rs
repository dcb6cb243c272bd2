//! Detects NICs that corrupt packets when checksum and segmentation offloads are used.
//!
//! Many NICs and drivers get these offloads wrong inside VXLAN. Small packets that the kernel has
//! checksummed in software then arrive, but TCP traffic does not.
//!
//! The prober is sans-IO. Call [`OffloadProber::handle_timeout`] followed by
//! [`OffloadProber::poll_transmit`] after each [`OffloadProber::verify`], and whenever the deadline
//! from [`OffloadProber::poll_timeout`] expires.

use std::time::{Duration, Instant};

/// Minimum time to wait for a reply before a probe can count as lost.
const MIN_TIMEOUT: Duration = Duration::from_millis(400);
/// Number of consecutive offloaded probes that must be lost, while plain probes succeed, before
/// offloads are considered broken. At 1% packet loss, this happens by chance once in three years.
const LOSS_THRESHOLD: u32 = 4;

/// Probes one path with packets that rely on NIC offloads.
#[derive(Debug)]
pub(super) struct OffloadProber {
    first_seq: u64,
    next_seq: u64,
    /// When the outstanding probe was sent. There is at most one.
    sent: Option<Instant>,
    /// Whether the outstanding probe has timed out and a plain probe must confirm the loss.
    unconfirmed: bool,
    timeout: Duration,
    /// Whether a probe is due.
    probe_due: bool,
    /// Number of consecutive probes that were lost.
    lost: u32,
    settled: bool,
    intact_since: Option<Instant>,
}

impl OffloadProber {
    /// Creates a prober whose first probe is due immediately. Sequence numbers start at
    /// `first_seq`.
    pub(super) fn new(first_seq: u64) -> Self {
        Self {
            first_seq,
            next_seq: first_seq,
            sent: None,
            unconfirmed: false,
            timeout: MIN_TIMEOUT,
            probe_due: true,
            lost: 0,
            settled: false,
            intact_since: None,
        }
    }

    /// Returns the time since which offloaded packets have arrived intact, or `None` if they do not
    /// or the result is still unknown.
    pub(super) fn intact_since(&self) -> Option<Instant> {
        self.intact_since
    }

    /// Returns `true` once it is known whether offloaded packets arrive intact.
    pub(super) fn is_settled(&self) -> bool {
        self.settled
    }

    /// Schedules a probe to check that the current result still holds.
    pub(super) fn verify(&mut self) {
        self.probe_due = true;
    }

    /// Handles a probe reply. Late replies are accepted.
    pub(super) fn handle_reply(&mut self, seq: u64, now: Instant) {
        if (self.first_seq..self.next_seq).contains(&seq) {
            self.handle_intact(now);
        }
    }

    /// Records that this host cannot send offloaded probes. This counts as success, because
    /// containers cannot use the offloads either and the kernel falls back to software.
    pub(super) fn handle_unsupported(&mut self, now: Instant) {
        self.handle_intact(now);
    }

    /// Runs loss detection. An offloaded probe is lost if it has timed out and a plain probe that
    /// was sent after it has been acknowledged.
    ///
    /// `last_acked` is the send time of the latest acknowledged plain probe, and `rtt` is its
    /// round-trip time. Returns `true` if the caller must send a plain probe now to settle the
    /// question.
    #[must_use]
    pub(super) fn handle_timeout(
        &mut self,
        last_acked: Option<Instant>,
        rtt: Option<Duration>,
        now: Instant,
    ) -> bool {
        self.timeout = MIN_TIMEOUT.max(rtt.unwrap_or_default() * 2);
        let Some(sent) = self.sent else {
            return false;
        };
        if now.saturating_duration_since(sent) < self.timeout {
            return false;
        }

        // So far, the whole path could be down or slow. Ask for a plain probe, but only once.
        if last_acked <= Some(sent) {
            let already_asked = self.unconfirmed;
            self.unconfirmed = true;
            return !already_asked;
        }

        // A later plain probe got through, so this one is lost. Retry until chance is ruled out.
        self.sent = None;
        self.lost += 1;
        self.probe_due = self.lost < LOSS_THRESHOLD;
        if self.lost >= LOSS_THRESHOLD {
            self.settled = true;
            self.intact_since = None;
        }
        false
    }

    /// Returns the sequence number of the next probe to send, if one is due.
    #[must_use]
    pub(super) fn poll_transmit(&mut self, now: Instant) -> Option<u64> {
        if !self.probe_due || self.sent.is_some() {
            return None;
        }

        self.probe_due = false;
        self.sent = Some(now);
        self.unconfirmed = false;

        let seq = self.next_seq;
        self.next_seq += 1;
        Some(seq)
    }

    /// Returns the deadline for [`handle_timeout`](Self::handle_timeout), or `None` while the
    /// prober is idle or waiting for the reply to a plain probe.
    #[must_use]
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        if self.unconfirmed {
            return None;
        }
        Some(self.sent? + self.timeout)
    }

    fn handle_intact(&mut self, now: Instant) {
        self.sent = None;
        self.lost = 0;
        self.settled = true;
        self.intact_since.get_or_insert(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a path for `seconds`. Offloaded probes get an immediate reply if `intact` is set,
    /// and plain probes if `plain_ok` is set.
    fn run(
        prober: &mut OffloadProber,
        now: &mut Instant,
        seconds: u64,
        intact: bool,
        plain_ok: bool,
    ) {
        let end = *now + Duration::from_secs(seconds);
        let mut verify_at = *now;
        while *now < end {
            if verify_at <= *now {
                verify_at += Duration::from_secs(1);
                prober.verify();
            }
            let last_acked = plain_ok.then_some(*now);
            let _ = prober.handle_timeout(last_acked, None, *now);
            if let Some(seq) = prober.poll_transmit(*now)
                && intact
            {
                prober.handle_reply(seq, *now + Duration::from_millis(1));
            }
            let next = *now + Duration::from_millis(1);
            let timeout = prober.poll_timeout().unwrap_or(verify_at);
            *now = timeout.min(verify_at).max(next);
        }
    }

    #[test]
    fn detects_corruption_within_two_seconds_and_recovery_within_one() {
        let mut now = Instant::now();
        let mut prober = OffloadProber::new(7);
        run(&mut prober, &mut now, 2, false, true);
        assert!(prober.is_settled() && prober.intact_since().is_none());
        run(&mut prober, &mut now, 1, true, true);
        assert!(prober.intact_since().is_some());
        run(&mut prober, &mut now, 3, false, true);
        assert!(prober.intact_since().is_none());
    }

    #[test]
    fn dead_path_does_not_change_the_result() {
        let mut now = Instant::now();
        let mut prober = OffloadProber::new(7);
        run(&mut prober, &mut now, 9, false, false);
        assert!(!prober.is_settled());
        run(&mut prober, &mut now, 1, true, true);
        run(&mut prober, &mut now, 9, false, false);
        assert!(prober.intact_since().is_some());
    }

    #[test]
    fn uniformly_late_replies_are_not_counted_as_loss() {
        let start = Instant::now();
        let mut prober = OffloadProber::new(7);
        run(&mut prober, &mut start.clone(), 1, true, true);
        // Only plain probes that were sent earlier are acknowledged in the meantime.
        let before = start + Duration::from_secs(1);
        let sent = before + Duration::from_millis(1);
        prober.verify();
        let seq = prober.poll_transmit(sent).unwrap();
        for late in 400..2000 {
            let now = sent + Duration::from_millis(late);
            let verify = prober.handle_timeout(Some(before), None, now);
            assert_eq!(verify, late == 400);
            assert_eq!(prober.poll_transmit(now), None);
        }
        prober.handle_reply(seq, sent + Duration::from_secs(2));
        assert!(prober.intact_since().is_some() && prober.lost == 0);
    }
}
