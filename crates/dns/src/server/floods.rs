//! Keeps the clients that flood the UDP server out of the queues of all others.
//!
//! A socket's queue is a FIFO, in which everybody would wait behind a flood, or be dropped with it.
//! The server therefore has one more socket, to which the kernel delivers the queries of the
//! clients that have caused a backlog. They are still answered, as fast as its one thread can. A
//! rate limit would need a number that suits every host.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// The share of a full batch, as a divisor, from which a client counts as causing the backlog.
const FLOOD_SHARE: usize = 4;

/// How long a client must cause no backlog before it can return to the ordinary queues.
const QUIET_TIME: Duration = Duration::from_secs(2);

/// Maximum number of clients to set apart. The kernel compares each datagram with them all.
const MAX_FLOODERS: usize = 64;

/// The sans-IO record of the clients that cause a backlog.
#[derive(Debug, Default)]
pub(super) struct Flooders {
    /// When each client last did so.
    last_seen: BTreeMap<IpAddr, Instant>,
}

impl Flooders {
    /// Takes the source addresses of a full batch of queries, which is the sign of a backlog.
    /// Returns all clients to set apart, if they have changed.
    ///
    /// Clients return only here, because it does not matter where they are without a backlog.
    pub(super) fn handle_backlog(
        &mut self,
        mut sources: Vec<IpAddr>,
        now: Instant,
    ) -> Option<Vec<IpAddr>> {
        let before = self.addresses();
        self.last_seen
            .retain(|_, seen| now.duration_since(*seen) < QUIET_TIME);

        sources.sort_unstable();
        for queries in sources.chunk_by(|one, other| one == other) {
            let source = queries[0];
            let has_room =
                self.last_seen.len() < MAX_FLOODERS || self.last_seen.contains_key(&source);
            if has_room && queries.len() >= sources.len() / FLOOD_SHARE {
                self.last_seen.insert(source, now);
            }
        }

        let after = self.addresses();
        (after != before).then_some(after)
    }

    fn addresses(&self) -> Vec<IpAddr> {
        self.last_seen.keys().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_is_set_apart_for_as_long_as_it_causes_a_backlog() {
        let [first, second, modest] = [1, 2, 3].map(|last| IpAddr::from([10, 0, 0, last]));
        let batch = |flooder| [vec![modest; 2], vec![flooder; 30]].concat();
        let (mut flooders, start) = (Flooders::default(), Instant::now());
        let mut backlog = |flooder, after| flooders.handle_backlog(batch(flooder), start + after);

        assert_eq!(backlog(first, Duration::ZERO), Some(vec![first]));
        assert_eq!(backlog(first, QUIET_TIME), None);
        assert_eq!(backlog(second, QUIET_TIME), Some(vec![first, second]));
        assert_eq!(backlog(second, 2 * QUIET_TIME), Some(vec![second]));
    }
}
