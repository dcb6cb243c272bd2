//! Event subscriptions, with backpressure for slow subscribers.

use tokio::sync::{Semaphore, mpsc};

use super::{Kind, MeshEvent};

/// Maximum backlog of a subscriber. Above it, the mesh stops reading from its sessions, so that a
/// peer cannot exhaust this host's memory.
const MAX_BACKLOG: usize = 100_000;

/// A subscriber's stream of events. The stream ends when the mesh stops.
pub type MeshEvents = mpsc::Receiver<MeshEvent>;

/// The sending half of a subscription.
#[derive(Debug)]
pub(super) struct Subscriber {
    /// Effectively unbounded. The mesh enforces [`MAX_BACKLOG`] through backpressure.
    events: mpsc::Sender<MeshEvent>,
    /// The kinds of records and messages to deliver, or `None` for all.
    kinds: Option<&'static [Kind]>,
}

impl Subscriber {
    /// Creates both halves of a subscription.
    pub(super) fn new(kinds: Option<&'static [Kind]>) -> (Self, MeshEvents) {
        let (events, reader) = mpsc::channel(Semaphore::MAX_PERMITS);
        (Self { events, kinds }, reader)
    }

    /// Delivers an event if it matches the filter. Returns false if the receiver was dropped.
    pub(super) fn deliver(&self, event: &MeshEvent) -> bool {
        if !self.wants(event) {
            return !self.events.is_closed();
        }
        self.events.try_send(event.clone()).is_ok()
    }

    /// Returns whether the backlog exceeds [`MAX_BACKLOG`].
    pub(super) fn is_behind(&self) -> bool {
        self.events.max_capacity() - self.events.capacity() > MAX_BACKLOG
    }

    fn wants(&self, event: &MeshEvent) -> bool {
        let Some(kinds) = self.kinds else {
            return true;
        };
        match event {
            MeshEvent::Record { key, .. } => kinds.contains(&key.kind),
            MeshEvent::Message { kind, .. } => kinds.contains(kind),
            _ => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::common::types::PeerId;
    use crate::mesh::Key;

    #[tokio::test]
    async fn a_subscriber_lags_until_its_backlog_shrinks() {
        let (subscriber, mut events) = Subscriber::new(None);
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
    fn a_subscriber_receives_only_the_requested_kinds() {
        let (subscriber, mut events) = Subscriber::new(Some(&[Kind::NAME]));
        let owner = PeerId::from_bytes([1; 16]);
        let record = |kind| MeshEvent::Record {
            owner,
            key: Key::new(kind, Bytes::new()),
            value: None,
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
