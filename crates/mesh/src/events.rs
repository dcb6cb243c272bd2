//! Event subscriptions, with backpressure for slow subscribers.

use std::collections::VecDeque;

use tokio::sync::{Semaphore, mpsc};

use super::{Kind, MeshEvent};

/// Maximum backlog of a subscriber. Above it, the mesh stops reading from its sessions, so that a
/// peer cannot exhaust this host's memory.
const MAX_BACKLOG: usize = 100_000;

/// Like [`MAX_BACKLOG`], for the total size of the records and messages in it, in bytes. Each event
/// keeps a version of its owner's records alive.
const MAX_BACKLOG_BYTES: usize = 64 << 20;

/// A subscriber's stream of events. The stream ends when the mesh stops.
pub type MeshEvents = mpsc::Receiver<MeshEvent>;

/// The sending half of a subscription.
#[derive(Debug)]
pub(super) struct Subscriber {
    /// Effectively unbounded. The mesh enforces [`MAX_BACKLOG`] through backpressure.
    events: mpsc::Sender<MeshEvent>,
    /// The kinds of records and messages to deliver, or `None` for all.
    kinds: Option<&'static [Kind]>,
    /// The sizes of the events that were unread at the last check, oldest first, and their sum.
    sizes: VecDeque<usize>,
    bytes: usize,
}

impl Subscriber {
    /// Creates both halves of a subscription.
    pub(super) fn new(kinds: Option<&'static [Kind]>) -> (Self, MeshEvents) {
        let (events, reader) = mpsc::channel(Semaphore::MAX_PERMITS);
        let subscriber = Self {
            events,
            kinds,
            sizes: VecDeque::new(),
            bytes: 0,
        };
        (subscriber, reader)
    }

    /// Delivers an event if it matches the filter. Returns false if the receiver was dropped.
    pub(super) fn deliver(&mut self, event: &MeshEvent) -> bool {
        if !self.wants(event) {
            return !self.events.is_closed();
        }

        let size = match event {
            MeshEvent::Records { records, .. } => records.size(),
            MeshEvent::Message { payload, .. } => payload.len(),
            _ => 0,
        };
        self.forget_read_events();
        self.sizes.push_back(size);
        self.bytes += size;
        self.events.try_send(event.clone()).is_ok()
    }

    /// Returns whether the backlog exceeds [`MAX_BACKLOG`] or [`MAX_BACKLOG_BYTES`].
    pub(super) fn is_behind(&mut self) -> bool {
        self.forget_read_events();
        self.sizes.len() > MAX_BACKLOG || self.bytes > MAX_BACKLOG_BYTES
    }

    fn forget_read_events(&mut self) {
        let unread = self.events.max_capacity() - self.events.capacity();
        let read = self.sizes.len().saturating_sub(unread);
        self.bytes -= self.sizes.drain(..read).sum::<usize>();
    }

    fn wants(&self, event: &MeshEvent) -> bool {
        let Some(kinds) = self.kinds else {
            return true;
        };
        match event {
            MeshEvent::Records { kind, .. } | MeshEvent::Message { kind, .. } => {
                kinds.contains(kind)
            }
            _ => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use weave_common::types::PeerId;

    use super::*;
    use crate::{Presence, Records};

    #[tokio::test]
    async fn a_subscriber_lags_until_its_backlog_shrinks() {
        let (mut subscriber, mut events) = Subscriber::new(None);
        let peer = PeerId::from_bytes([1; 16]);
        for _ in 0..=MAX_BACKLOG {
            assert!(subscriber.deliver(&MeshEvent::Forgotten { peer }));
        }
        assert!(subscriber.is_behind());
        assert!(events.recv().await.is_some());
        assert!(!subscriber.is_behind());
        while events.try_recv().is_ok() {}
        drop(events);
        assert!(!subscriber.deliver(&MeshEvent::Forgotten { peer }));
    }

    #[test]
    fn a_few_large_events_are_a_backlog() {
        let (mut subscriber, mut events) = Subscriber::new(None);
        let event = MeshEvent::Records {
            owner: PeerId::from_bytes([1; 16]),
            kind: Kind::NAME,
            records: Records::from_iter([([1], vec![0; MAX_BACKLOG_BYTES / 64])]),
            presence: Presence::Reachable,
        };
        for _ in 0..64 {
            assert!(!subscriber.is_behind());
            assert!(subscriber.deliver(&event));
        }
        assert!(subscriber.is_behind());

        assert!(events.try_recv().is_ok());
        assert!(!subscriber.is_behind());
    }

    #[test]
    fn a_subscriber_receives_only_the_requested_kinds() {
        let (mut subscriber, mut events) = Subscriber::new(Some(&[Kind::NAME]));
        let owner = PeerId::from_bytes([1; 16]);
        let record = |kind| MeshEvent::Records {
            owner,
            kind,
            records: Records::default(),
            presence: Presence::Reachable,
        };
        for event in [
            record(Kind::ENDPOINT),
            record(Kind::NAME),
            MeshEvent::Current,
        ] {
            assert!(subscriber.deliver(&event));
        }
        assert_eq!(events.try_recv(), Ok(record(Kind::NAME)));
        assert_eq!(events.try_recv(), Ok(MeshEvent::Current));
        drop(events);
        assert!(!subscriber.deliver(&record(Kind::ENDPOINT)));
    }
}
