//! Caches a subsystem's status, so that a report can fall back to it when the subsystem is busy.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use weave_common::warnings::{Code, Warning};

use super::render;

/// Time that a subsystem gets to respond. Well below the timeout for the whole report.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The most recent status of one subsystem.
#[derive(Debug)]
pub(super) struct StatusCache<T> {
    subsystem: &'static str,
    cached: Mutex<Option<(Instant, T)>>,
}

impl<T: Clone> StatusCache<T> {
    /// Creates an empty cache. `subsystem` names the subsystem in warnings.
    pub(super) const fn new(subsystem: &'static str) -> Self {
        Self {
            subsystem,
            cached: Mutex::new(None),
        }
    }

    /// Awaits a fresh status. On timeout, returns the cached one, if any, together with a warning.
    ///
    /// Does not poll `status` unless `is_wanted` is true.
    pub(super) async fn get_or_stale(
        &self,
        is_wanted: bool,
        status: impl Future<Output = T>,
    ) -> (Option<T>, Option<Warning>) {
        if !is_wanted {
            return (None, None);
        }

        if let Ok(status) = timeout(TIMEOUT, status).await {
            *self.cached.lock() = Some((Instant::now(), status.clone()));
            return (Some(status), None);
        }

        let Some((cached_at, status)) = self.cached.lock().clone() else {
            let warning = timeout_warning(self.subsystem, "its status is omitted");
            return (None, Some(warning));
        };
        let age = render::duration(cached_at.elapsed());
        let fallback = format!("showing its status from {age} ago");
        (
            Some(status),
            Some(timeout_warning(self.subsystem, &fallback)),
        )
    }
}

fn timeout_warning(subsystem: &str, fallback: &str) -> Warning {
    let seconds = TIMEOUT.as_secs();
    let message = format!("{subsystem} did not respond within {seconds} s: {fallback}");
    let remedy = "check the load on this host, then the daemon's log";
    Warning::new(Code::DAEMON_SLOW, message, remedy)
        .about(subsystem)
        .local()
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn busy_subsystem_yields_its_cached_status_and_age() {
        let cache = StatusCache::new("the mesh");
        let (status, warning) = cache.get_or_stale(true, pending::<u32>()).await;
        assert_eq!(status, None);
        assert!(warning.unwrap().message.ends_with("its status is omitted"));
        assert_eq!(cache.get_or_stale(true, ready(7)).await, (Some(7), None));
        assert_eq!(cache.get_or_stale(false, ready(8)).await, (None, None));
        tokio::time::advance(Duration::from_secs(70)).await;
        let (status, warning) = cache.get_or_stale(true, pending()).await;
        assert_eq!(status, Some(7));
        assert_eq!(
            warning.unwrap().message,
            "the mesh did not respond within 2 s: showing its status from 1m 12s ago"
        );
    }
}
