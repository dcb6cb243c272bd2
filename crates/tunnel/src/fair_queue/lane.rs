//! The queues that share an outlet, and the order in which they use it.

use std::collections::{HashMap, VecDeque};
use std::time::Instant;

use super::queue::Queue;
use super::turn::{LONE_QUANTUM, LaneId, QUANTUM, SHORT_QUANTUM, SPARSE_BACKLOG, Turn};
use crate::packet::classifier::QueueId;

/// Number of queues for which a lane keeps its capacity when it is empty.
const IDLE_CAPACITY: usize = 256;

/// The destination of a lane's items, for destinations that can be slower than the workers.
pub(crate) trait Outlet: Clone {
    /// Returns a number that no other outlet has while this one exists.
    fn id(&self) -> i32;

    /// Returns the cost that may be sent now. No send is in progress during this call.
    ///
    /// After returning zero, the outlet must have its lane resumed when there is room again.
    fn grant(&self, now: Instant) -> usize;
}

/// The two kinds of waiting queue. They index arrays.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Class {
    Sparse,
    Bulk,
}

/// The queues of one outlet.
///
/// Each queue is in exactly one place: in `sparse`, in `bulk`, or in a turn.
#[derive(Debug)]
pub(super) struct Lane<T, O> {
    outlet: Option<O>,
    /// Queues that have a backlog or are part of a turn.
    queues: HashMap<QueueId, Queue<T>>,
    sparse: VecDeque<QueueId>,
    bulk: VecDeque<QueueId>,
    /// Cost served to sparse queues while a bulk queue was waiting.
    overtaken: usize,
    backlog: usize,
    /// The outlet's latest grant.
    granted: usize,
    /// Cost served since that grant, which the last turn may have exceeded.
    sent: usize,
    /// Whether the outlet has been full since the lane was last idle.
    is_saturated: bool,
    /// For each [`Class`], whether the lane has a place in line among the other lanes.
    pub(super) in_line: [bool; 2],
}

impl<T, O: Outlet> Lane<T, O> {
    pub(super) fn new(outlet: Option<O>, now: Instant) -> Self {
        let mut lane = Self {
            outlet,
            queues: HashMap::new(),
            sparse: VecDeque::new(),
            bulk: VecDeque::new(),
            overtaken: 0,
            backlog: 0,
            granted: 0,
            sent: 0,
            is_saturated: false,
            in_line: [false; 2],
        };
        lane.renew_grant(now);
        lane
    }

    pub(super) const fn backlog(&self) -> usize {
        self.backlog
    }

    /// Returns `true` if nothing is waiting and no turn is in progress.
    pub(super) fn is_idle(&self) -> bool {
        self.queues.is_empty()
    }

    /// Returns `true` if the lane is waiting to be resumed.
    pub(super) const fn is_paused(&self) -> bool {
        self.granted == 0
    }

    /// Returns `true` if a queue of this class is waiting, and the outlet has room.
    pub(super) fn is_ready(&self, class: Class) -> bool {
        let line = match class {
            Class::Sparse => &self.sparse,
            Class::Bulk => &self.bulk,
        };
        !line.is_empty() && self.sent < self.granted
    }

    /// Appends an item to a queue, unless the queue has used up its share of the `free` memory.
    /// Returns whether it did.
    pub(super) fn push(
        &mut self,
        id: QueueId,
        cost: usize,
        item: T,
        free: usize,
        now: Instant,
    ) -> bool {
        // A lane may hold as much as is still free, and a queue as much as its lane may still take.
        // Long ones thus always leave room for others (the dynamic threshold of Choudhury and
        // Hahne, 1998).
        let held = self.queues.get(&id).map_or(0, Queue::backlog);
        if held + cost > free.saturating_sub(self.backlog) {
            return false;
        }

        // Only a new queue needs a place in line. Any other is already waiting, or is put back at
        // the end of its turn.
        let queue = self.queues.entry(id).or_insert_with(|| {
            if cost <= SPARSE_BACKLOG {
                self.sparse.push_back(id);
            } else {
                self.bulk.push_back(id);
            }
            Queue::new()
        });

        queue.push(item, cost, now);
        self.backlog += cost;
        true
    }

    /// Adds the next queue of a class that [is ready](Self::is_ready) to `turn`, or finds that it
    /// is no longer sparse. Returns the number of items dropped.
    pub(super) fn serve(
        &mut self,
        class: Class,
        is_short: bool,
        turn: &mut Turn<T>,
        now: Instant,
    ) -> u64 {
        // Two turns fit into a grant, so that the last one does not exceed it by much.
        let quantum = QUANTUM.min(self.granted / 2);

        // Sparse queues must not use up every grant of a slow outlet.
        let bulk_is_due = self.is_saturated && self.overtaken >= quantum && !self.bulk.is_empty();
        let is_bulk = class == Class::Bulk || bulk_is_due;
        let line = if is_bulk {
            &mut self.bulk
        } else {
            &mut self.sparse
        };
        let id = line.pop_front().expect("the lane is ready");
        let lane_id = self.id();
        let is_lone = self.queues.len() == 1;
        let queue = self.queues.get_mut(&id).expect("a waiting queue exists");

        // A flood of small frames starts like a sparse queue.
        if !is_bulk && queue.backlog() > SPARSE_BACKLOG {
            self.bulk.push_back(id);
            return 0;
        }

        // On a very slow link, even a few packets take a long time.
        let is_overloaded = self.is_saturated && self.backlog > QUANTUM;

        let (backlog_before, cost_before) = (queue.backlog(), turn.cost);
        let dropped = queue.drop_late(quantum, is_overloaded, now);

        // The receiver can merge only the messages of one turn.
        let length = if is_short {
            SHORT_QUANTUM
        } else if is_lone && queue.next_cost() > SPARSE_BACKLOG {
            LONE_QUANTUM
        } else {
            QUANTUM
        };
        queue.serve(length.min(self.granted / 2), turn);
        turn.queues.push((lane_id, id));

        let cost = turn.cost - cost_before;
        self.backlog -= backlog_before - queue.backlog();
        self.sent += cost;
        if is_bulk || self.bulk.is_empty() {
            self.overtaken = 0;
        } else {
            self.overtaken += cost;
        }
        dropped
    }

    /// Takes back a queue whose turn has ended.
    pub(super) fn finish(&mut self, id: QueueId, now: Instant) {
        let queue = &self.queues[&id];
        if queue.is_empty() {
            self.queues.remove(&id);
        } else if queue.was_cut_short() || queue.backlog() > SPARSE_BACKLOG {
            self.bulk.push_back(id);
        } else {
            self.sparse.push_back(id);
        }

        // The outlet can only tell how full it is once all workers have sent their items.
        let is_in_turn = self.queues.len() > self.sparse.len() + self.bulk.len();
        if self.sent >= self.granted && !is_in_turn {
            self.renew_grant(now);
        }

        if self.is_idle() {
            self.is_saturated = self.is_paused();
            // Release the memory that a burst of queues, such as a port scan, has claimed.
            self.queues.shrink_to(IDLE_CAPACITY);
        }
    }

    /// Asks the outlet for room, and pauses the lane if there is none.
    pub(super) fn renew_grant(&mut self, now: Instant) {
        self.granted = match &self.outlet {
            Some(outlet) => outlet.grant(now),
            None => usize::MAX / 2,
        };
        self.sent = 0;
        self.is_saturated = self.is_paused() || (self.is_saturated && !self.is_idle());
    }

    fn id(&self) -> LaneId {
        self.outlet.as_ref().map(Outlet::id)
    }
}
