//! The batch of items that a worker takes from the queues.

use crate::packet::classifier::QueueId;

/// Target cost of a turn: two full super-frames, with the tunnel's overhead. Trades the efficiency
/// of batching against the time for which a sparse queue may wait behind a bulk queue.
pub(crate) const QUANTUM: usize = 144 * 1024;
/// The same for a lane's only queue of super-frames: one large frame, which the receiver can merge.
pub(crate) const LONE_QUANTUM: usize = 2 * QUANTUM;
/// The same while there is [interactive](super::interactive) traffic: one super-frame.
pub(crate) const SHORT_QUANTUM: usize = QUANTUM / 2;
/// Largest backlog with which a queue counts as sparse: a burst of ten full-size packets, which is
/// TCP's initial window (RFC 6928).
pub(crate) const SPARSE_BACKLOG: usize = 16 * 1024;

/// Identifies a lane by the ID of its outlet. `None` is the lane that has no outlet.
pub(super) type LaneId = Option<i32>;

/// Items for one worker to process. Their queues are blocked until the turn is finished.
#[derive(Debug)]
pub(crate) struct Turn<T> {
    /// The items, in the order in which they must be processed.
    pub(crate) items: Vec<T>,
    pub(super) queues: Vec<(LaneId, QueueId)>,
    pub(super) cost: usize,
}

impl<T> Turn<T> {
    pub(crate) const fn new() -> Self {
        Self {
            items: Vec::new(),
            queues: Vec::new(),
            cost: 0,
        }
    }

    /// Returns `true` if the turn takes longer than waking another thread.
    pub(crate) const fn is_long(&self) -> bool {
        self.cost > SPARSE_BACKLOG
    }
}
