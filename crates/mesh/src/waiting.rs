//! The hosts that have recently asked this one to admit them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use weave_common::source_key::source_key;
use weave_common::types::PeerId;

use crate::WaitingHost;

/// Maximum number of hosts that are listed. Anyone can generate identities.
pub(super) const MAX_WAITING: usize = 32;

/// How long a host is listed after its last attempt. One that keeps trying takes a few seconds.
const RETENTION: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct Waiting(BTreeMap<PeerId, (Instant, WaitingHost)>);

impl Waiting {
    pub(super) fn insert(&mut self, host: WaitingHost, now: Instant) {
        self.0.retain(|_, (at, _)| *at + RETENTION > now);
        self.0.insert(host.id, (now, host));
        if self.0.len() <= MAX_WAITING {
            return;
        }

        // Evict from the busiest source, so that one machine cannot hide all others.
        let source = |host: &WaitingHost| source_key(host.address);
        let evicted = self.0.values().max_by_key(|(at, host)| {
            let neighbours = self.list(now).filter(|other| source(other) == source(host));
            (neighbours.count(), now - *at)
        });
        if let Some(id) = evicted.map(|(_, host)| host.id) {
            self.0.remove(&id);
        }
    }

    pub(super) fn list(&self, now: Instant) -> impl Iterator<Item = &WaitingHost> {
        let recent = self.0.values().filter(move |(at, _)| *at + RETENTION > now);
        recent.map(|(_, host)| host)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_from_one_address_hides_no_other_host() {
        let host = |number: u8, address: u8| WaitingHost {
            id: PeerId::from_bytes([number; 16]),
            nickname: String::new(),
            address: [192, 0, 2, address].into(),
        };
        let start = Instant::now();
        let now = start + RETENTION / 2;
        let mut waiting = Waiting::default();

        waiting.insert(host(0, 1), start);
        for number in 1..=255 {
            waiting.insert(host(number, 2), now);
        }
        assert_eq!(waiting.list(now).count(), MAX_WAITING);
        assert_eq!(waiting.list(now).next(), Some(&host(0, 1)));
        assert_eq!(waiting.list(now + RETENTION).count(), 0);
    }
}
