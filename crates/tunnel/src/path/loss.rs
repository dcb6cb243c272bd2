//! Estimates the packet loss of a path from the replies to its probes.
//!
//! A probe counts as lost only once a later one has been answered, and a late reply still counts.
//! Delay, as on a host that is short of CPU time, is therefore never mistaken for loss.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The estimate covers this many probes, but none that are older than [`MAX_AGE`].
const WINDOW: usize = 100;
pub(super) const MAX_AGE: Duration = Duration::from_secs(120);

/// A longer run of lost probes is an interruption, such as a restart of the peer. A single one is
/// ignored.
const MAX_RUN: usize = 4;

/// Loss is heavy if it is at least this many percent, which cuts TCP's throughput to a fraction,
/// and occurred in at least [`HEAVY_RUNS`] separate runs.
const HEAVY_PERCENT: u8 = 5;
const HEAVY_RUNS: usize = 5;

/// This many replies in a row end heavy loss. At 15 % loss, the chance of that is below 1 %.
const RECOVERY: usize = 30;

/// The recent loss of a path, in both directions together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Loss {
    /// The share of lost probes, from 0 to 100.
    pub(crate) percent: u8,
    /// Whether the loss is large and persistent enough to harm applications.
    pub(crate) is_heavy: bool,
}

/// The recent probes of one path, oldest first.
#[derive(Debug, Default)]
pub(super) struct LossMeter(VecDeque<Sample>);

#[derive(Debug)]
struct Sample {
    seq: u64,
    sent: Instant,
    is_answered: bool,
}

impl LossMeter {
    /// Records a probe that is small enough for the path.
    pub(super) fn handle_sent(&mut self, seq: u64, now: Instant) {
        while let Some(oldest) = self.0.front()
            && (self.0.len() >= WINDOW || !oldest.is_recent(now))
        {
            self.0.pop_front();
        }

        self.0.push_back(Sample {
            seq,
            sent: now,
            is_answered: false,
        });
    }

    pub(super) fn handle_reply(&mut self, seq: u64) {
        if let Some(sample) = self.0.iter_mut().rev().find(|sample| sample.seq == seq) {
            sample.is_answered = true;
        }
    }

    /// Returns the estimate, or `None` if no recent probe has been answered.
    pub(super) fn loss(&self, now: Instant) -> Option<Loss> {
        let (mut answered, mut lost, mut runs) = (0, 0, 0);
        let (mut run, mut answered_in_a_row) = (0, 0);
        let (mut interruptions, mut lost_in_interruptions) = (0, 0);
        for sample in self.0.iter().filter(|sample| sample.is_recent(now)) {
            if !sample.is_answered {
                run += 1;
                continue;
            }

            // The first probes of a path may precede the peer's keys or its NAT mapping.
            if answered > 0 && (1..=MAX_RUN).contains(&run) {
                lost += run;
                runs += 1;
                answered_in_a_row = 0;
            } else if answered > 0 && run > MAX_RUN {
                interruptions += 1;
                lost_in_interruptions += run;
            }
            run = 0;
            answered += 1;
            answered_in_a_row += 1;
        }

        if interruptions > 1 {
            lost += lost_in_interruptions;
        }

        // Cannot truncate: the result is at most 100.
        let percent = (lost * 100).checked_div(lost + answered)? as u8;
        let is_heavy =
            percent >= HEAVY_PERCENT && runs >= HEAVY_RUNS && answered_in_a_row < RECOVERY;
        Some(Loss { percent, is_heavy })
    }
}

impl Sample {
    fn is_recent(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.sent) < MAX_AGE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends a probe each second for every character, and answers those that are dots.
    fn measure(pattern: &str) -> Option<(u8, bool)> {
        let mut meter = LossMeter::default();
        let mut now = Instant::now();
        for (seq, outcome) in (0..).zip(pattern.chars()) {
            now += Duration::from_secs(1);
            meter.handle_sent(seq, now);
            if outcome == '.' {
                meter.handle_reply(seq);
            }
        }

        assert_eq!(meter.loss(now + MAX_AGE), None);
        meter.loss(now).map(|loss| (loss.percent, loss.is_heavy))
    }

    #[test]
    fn scattered_loss_is_heavy_until_the_path_recovers() {
        let lossy = "...x......xx....x...".repeat(3);
        assert_eq!(measure(&lossy), Some((20, true)));
        assert_eq!(measure(&(lossy + &".".repeat(RECOVERY))), Some((13, false)));
    }

    #[test]
    fn one_interruption_and_outstanding_replies_are_not_loss() {
        assert_eq!(measure(&".....xxxxxxxx".repeat(2)), Some((0, false)));
        assert_eq!(measure(&".....xxxxxxxx".repeat(7)), Some((57, false)));
        assert_eq!(measure(".....xxx"), Some((0, false)));
        assert_eq!(measure("xx..."), Some((0, false)));
        assert_eq!(measure("xxx"), None);
    }

    #[test]
    fn a_few_losses_are_not_heavy() {
        assert_eq!(measure(".xx.x.x..."), Some((40, false)));
    }
}
