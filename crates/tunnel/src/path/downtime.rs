//! Measures for how much of the recent past a peer had no working path.
//!
//! The probes of the current path cannot show that, because the path may be new.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::loss::MAX_AGE;

/// The times at which a peer went up (`true`) or down, oldest first, since it was first up.
#[derive(Debug, Default)]
pub(crate) struct Downtime(VecDeque<(Instant, bool)>);

impl Downtime {
    pub(crate) fn record(&mut self, is_up: bool, now: Instant) {
        while self.0.get(1).is_some_and(|(at, _)| *at + MAX_AGE < now) {
            self.0.pop_front();
        }
        if is_up != self.0.back().is_some_and(|(_, was_up)| *was_up) {
            self.0.push_back((now, is_up));
        }
    }

    /// Returns the share of the last [`MAX_AGE`], or `None` if it is less than one percent.
    pub(crate) fn percent(&self, now: Instant) -> Option<u8> {
        let (mut total, mut down) = (Duration::ZERO, Duration::ZERO);
        for (at, is_up) in self.0.iter().rev() {
            let age = now.saturating_duration_since(*at).min(MAX_AGE);
            if !is_up {
                down += age.saturating_sub(total);
            }
            total = age;
        }

        // Cannot truncate: the result is at most 100.
        let percent = (down.as_millis() * 100).checked_div(total.as_millis())? as u8;
        (percent > 0).then_some(percent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_that_is_down_half_of_the_time_loses_half() {
        let mut downtime = Downtime::default();
        let mut now = Instant::now();
        for is_up in [false, true].repeat(20) {
            downtime.record(is_up, now);
            now += Duration::from_secs(5);
        }
        assert_eq!(downtime.percent(now), Some(50));
        assert_eq!(downtime.percent(now + MAX_AGE), None);
    }
}
