//! Retry delays that grow with each failure, up to a maximum.

use std::time::Duration;

/// A backoff schedule. It has no state and no clock: the caller counts its retries, adds any jitter
/// and schedules the timer.
#[derive(Debug, Clone, Copy)]
pub struct Backoff {
    initial: Duration,
    max: Duration,
    growth: Growth,
}

#[derive(Debug, Clone, Copy)]
enum Growth {
    Linear,
    Exponential { factor: u32 },
}

impl Backoff {
    /// Creates a backoff whose delay starts at `initial` and doubles up to `max`.
    pub const fn exponential(initial: Duration, max: Duration) -> Self {
        Self::with_factor(initial, 2, max)
    }

    /// Creates a backoff whose delay starts at `initial` and is multiplied by `factor` up to `max`.
    pub const fn with_factor(initial: Duration, factor: u32, max: Duration) -> Self {
        Self {
            initial,
            max,
            growth: Growth::Exponential { factor },
        }
    }

    /// Creates a backoff whose delay starts at `step` and grows by `step` up to `max`.
    pub const fn linear(step: Duration, max: Duration) -> Self {
        Self {
            initial: step,
            max,
            growth: Growth::Linear,
        }
    }

    /// Returns the delay after `retries` earlier retries. Zero gives the initial delay.
    pub fn delay(self, retries: u32) -> Duration {
        let multiplier = match self.growth {
            Growth::Linear => retries.saturating_add(1),
            Growth::Exponential { factor } => factor.saturating_pow(retries),
        };
        self.initial.saturating_mul(multiplier).min(self.max)
    }

    /// Returns whether the delay has reached its maximum after `retries` retries.
    pub fn is_at_max(self, retries: u32) -> bool {
        self.delay(retries) == self.max
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_grow_up_to_the_maximum() {
        let (initial, max) = (Duration::from_secs(1), Duration::from_secs(10));
        for (backoff, expected) in [
            (Backoff::exponential(initial, max), [1, 2, 4, 8, 10, 10]),
            (
                Backoff::with_factor(initial, 4, max),
                [1, 4, 10, 10, 10, 10],
            ),
            (Backoff::linear(initial, max), [1, 2, 3, 4, 5, 10]),
        ] {
            let delays = [0, 1, 2, 3, 4, u32::MAX].map(|retries| backoff.delay(retries).as_secs());
            assert_eq!(delays, expected, "{backoff:?}");
            assert!(!backoff.is_at_max(1) && backoff.is_at_max(u32::MAX));
        }
    }
}
