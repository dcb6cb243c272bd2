//! A cache for the per-task connection counts in the status report.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Instant;

use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use weave_common::types::NetworkId;

/// Number of open connections by network, VIP and task address.
pub(super) type Connections = BTreeMap<(NetworkId, Ipv4Addr, Ipv4Addr), usize>;

/// How long a result is cached, as a multiple of the time that counting took. This limits counting
/// to a tenth of a CPU at any request rate.
const CACHE_FACTOR: u32 = 9;

/// Coalesces concurrent requests into a single count.
///
/// Dumping a large conntrack table can take longer than clients wait, so separate counts would pile
/// up.
#[derive(Debug, Default)]
pub(super) struct Counter {
    /// The last result and its expiry time. Locked while a count is in progress.
    last: Arc<Mutex<Option<(Connections, Instant)>>>,
}

impl Counter {
    /// Returns the cached result, or runs `count` if it has expired.
    pub(super) async fn get(
        &self,
        count: impl FnOnce() -> Connections + Send + 'static,
    ) -> Connections {
        let mut last = Arc::clone(&self.last).lock_owned().await;
        if let Some((connections, fresh_until)) = &*last
            && Instant::now() < *fresh_until
        {
            return connections.clone();
        }

        // The task keeps running, and holds the lock, even if the caller is cancelled.
        let counting = spawn_blocking(move || {
            let started = Instant::now();
            let connections = count();
            let fresh_until = Instant::now() + started.elapsed() * CACHE_FACTOR;
            *last = Some((connections.clone(), fresh_until));
            connections
        });
        counting.await.unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use std::thread::sleep;
    use std::time::Duration;

    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn concurrent_requests_share_one_cached_count() {
        let counter = Counter::default();
        let counted = |count| {
            move || {
                sleep(Duration::from_millis(300));
                let address = |last| Ipv4Addr::new(10, 0, 0, last);
                let task = ("n1".parse().unwrap(), address(1), address(2));
                Connections::from([(task, count)])
            }
        };
        // A cancelled request still fills the cache.
        assert!(counter.get(counted(1)).now_or_never().is_none());
        let (one, two) = tokio::join!(counter.get(counted(2)), counter.get(counted(3)));
        assert!(one.values().eq(&[1]) && one == two);
        *counter.last.lock().await = Some((one, Instant::now()));
        assert!(counter.get(counted(4)).await.values().eq(&[4]));
    }
}
