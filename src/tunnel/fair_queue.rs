//! Fair queueing among worker threads, modelled on FQ-CoDel (RFC 8290).
//!
//! Traffic is [classified](super::packet::classifier) into queues. *Sparse* queues, which have
//! little backlog, are served first, and *bulk* queues take turns. A queue belongs to at most one
//! [`Turn`] at a time, so its items stay in order however many workers run.
//!
//! Sizes are *costs*: an item's length in bytes plus an allowance for per-packet work.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use super::packet::classifier::QueueId;

/// Target cost of a turn: two full super-frames, with the tunnel's overhead. Trades the efficiency
/// of batching against the time for which a sparse queue may wait behind a bulk queue.
const QUANTUM: usize = 144 * 1024;
/// Largest backlog with which a queue counts as sparse: a burst of ten full-size packets, which is
/// TCP's initial window (RFC 6928).
const SPARSE_BACKLOG: usize = 16 * 1024;
/// Backlog that a queue may keep indefinitely: about half a millisecond of one worker's time.
const TARGET_BACKLOG: usize = 512 * 1024;
/// How long a queue may exceed [`TARGET_BACKLOG`] before the first drop (RFC 8289, section 4.2).
const INTERVAL: Duration = Duration::from_millis(100);
/// Limit for the backlog of all queues. A single queue can use half of it, which holds the largest
/// TCP send buffer that Linux allows by default (4 MiB).
const MAX_BACKLOG: usize = 16 << 20;
/// Number of queues for which the table keeps its capacity when it is empty.
const IDLE_CAPACITY: usize = 256;

/// A set of queues that are served fairly.
///
/// Each queue is in exactly one place: in `sparse`, in `bulk`, or in a turn.
#[derive(Debug)]
pub(super) struct FairQueue<T> {
    /// Queues that have a backlog or are part of a turn.
    queues: HashMap<QueueId, Queue<T>>,
    /// Sparse queues that are waiting for a turn.
    sparse: VecDeque<QueueId>,
    /// Bulk queues that are waiting for a turn.
    bulk: VecDeque<QueueId>,
    /// Cost served to sparse queues while a bulk queue was waiting.
    overtaken: usize,
    backlog: usize,
    dropped: u64,
}

/// Items for one worker to process. Their queues are blocked until [`FairQueue::finish`].
#[derive(Debug)]
pub(super) struct Turn<T> {
    /// The items, in the order in which they must be processed.
    pub(super) items: Vec<T>,
    queues: Vec<QueueId>,
    cost: usize,
}

#[derive(Debug)]
struct Queue<T> {
    /// The items and their costs.
    items: VecDeque<(usize, T)>,
    backlog: usize,
    /// Set while the backlog is above the target.
    dropping: Option<Dropping>,
}

#[derive(Debug)]
struct Dropping {
    next_at: Instant,
    count: u32,
}

impl<T> FairQueue<T> {
    pub(super) fn new() -> Self {
        Self {
            queues: HashMap::new(),
            sparse: VecDeque::new(),
            bulk: VecDeque::new(),
            overtaken: 0,
            backlog: 0,
            dropped: 0,
        }
    }

    /// Appends an item to a queue, or drops it if the queue has used up its share of the memory.
    pub(super) fn push(&mut self, id: QueueId, cost: usize, item: T) {
        // A queue may hold as much as is still free, so long queues always leave room for others
        // (the dynamic threshold of Choudhury and Hahne, 1998).
        let held = self.queues.get(&id).map_or(0, |queue| queue.backlog);
        if held + cost > MAX_BACKLOG - self.backlog {
            self.dropped += 1;
            return;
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

        queue.items.push_back((cost, item));
        queue.backlog += cost;
        self.backlog += cost;
    }

    /// Fills an empty `turn` from the sparse queues, or else from one bulk queue. Returns `false`
    /// if no queue is waiting.
    pub(super) fn start(&mut self, turn: &mut Turn<T>, now: Instant) -> bool {
        debug_assert!(turn.queues.is_empty(), "the previous turn was not finished");

        // A steady supply of sparse queues must not starve the bulk queues.
        let bulk_is_due = self.sparse.is_empty() || self.overtaken >= QUANTUM;
        if bulk_is_due && let Some(id) = self.bulk.pop_front() {
            self.overtaken = 0;
            self.serve(id, turn, now);
            return true;
        }

        // Sparse queues share a turn, so that their frames can share datagrams and system calls.
        while turn.cost < QUANTUM
            && let Some(id) = self.sparse.pop_front()
        {
            self.serve(id, turn, now);
        }
        if !self.bulk.is_empty() {
            self.overtaken += turn.cost;
        }

        !turn.queues.is_empty()
    }

    /// Ends a turn whose items have been processed, and empties it.
    pub(super) fn finish(&mut self, turn: &mut Turn<T>) {
        for id in turn.queues.drain(..) {
            let queue = &self.queues[&id];
            if queue.items.is_empty() {
                self.queues.remove(&id);
            } else if queue.backlog > SPARSE_BACKLOG {
                self.bulk.push_back(id);
            } else {
                self.sparse.push_back(id);
            }
        }
        turn.items.clear();
        turn.cost = 0;

        // Release the memory that a burst of short-lived queues, such as a port scan, has claimed.
        if self.is_idle() {
            self.queues.shrink_to(IDLE_CAPACITY);
        }
    }

    /// Returns `true` if [`start`](Self::start) would find a queue.
    pub(super) fn has_waiting(&self) -> bool {
        !self.sparse.is_empty() || !self.bulk.is_empty()
    }

    /// Returns `true` if nothing is waiting and no turn is in progress.
    pub(super) fn is_idle(&self) -> bool {
        self.queues.is_empty()
    }

    /// Returns the number of items dropped so far.
    pub(super) fn dropped(&self) -> u64 {
        self.dropped
    }

    /// Moves items from a queue to `turn` until the turn is full.
    fn serve(&mut self, id: QueueId, turn: &mut Turn<T>, now: Instant) {
        let queue = self
            .queues
            .get_mut(&id)
            .expect("only `finish` removes queues");
        let backlog_before = queue.backlog;

        // Drop from the head, where the sender notices the loss soonest.
        if queue.should_drop(now) && queue.pop().is_some() {
            self.dropped += 1;
        }

        // Take at least one item, even if it exceeds the quantum.
        while let Some((cost, item)) = queue.pop() {
            turn.cost += cost;
            turn.items.push(item);

            if let Some((next_cost, _)) = queue.items.front()
                && turn.cost + next_cost > QUANTUM
            {
                break;
            }
        }

        turn.queues.push(id);
        self.backlog -= backlog_before - queue.backlog;
    }
}

impl<T> Turn<T> {
    pub(super) const fn new() -> Self {
        Self {
            items: Vec::new(),
            queues: Vec::new(),
            cost: 0,
        }
    }

    /// Returns `true` if the turn takes longer than waking another thread.
    pub(super) const fn is_long(&self) -> bool {
        self.cost > SPARSE_BACKLOG
    }
}

impl<T> Queue<T> {
    const fn new() -> Self {
        Self {
            items: VecDeque::new(),
            backlog: 0,
            dropping: None,
        }
    }

    fn pop(&mut self) -> Option<(usize, T)> {
        let (cost, item) = self.items.pop_front()?;
        self.backlog -= cost;
        Some((cost, item))
    }

    /// Applies CoDel's control law (RFC 8289, section 3.3), which tolerates bursts but makes TCP
    /// give up a standing queue.
    ///
    /// It measures the backlog instead of the sojourn time. On a busy host, a worker that waits for
    /// a CPU delays every queue, and dropping from the short ones would not help.
    fn should_drop(&mut self, now: Instant) -> bool {
        if self.backlog <= TARGET_BACKLOG {
            self.dropping = None;
            return false;
        }

        let dropping = self.dropping.get_or_insert(Dropping {
            next_at: now + INTERVAL,
            count: 0,
        });
        if now < dropping.next_at {
            return false;
        }

        // The longer the backlog persists, the more often items are dropped.
        dropping.count = dropping.count.saturating_add(1);
        dropping.next_at = now + INTERVAL.div_f64(f64::from(dropping.count).sqrt());
        true
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    const FRAME: usize = QUANTUM / 2;

    /// Creates a queue from `(id, cost, number of items)`. Each item is the number of its queue.
    fn queue_of(queues: &[(u64, usize, usize)]) -> FairQueue<u64> {
        let mut queue = FairQueue::new();
        for &(id, cost, count) in queues {
            (0..count).for_each(|_| queue.push(QueueId(id), cost, id));
        }
        queue
    }

    fn run_turn(queue: &mut FairQueue<u64>, now: Instant) -> Vec<u64> {
        let mut turn = Turn::new();
        queue.start(&mut turn, now);
        let items = turn.items.clone();
        queue.finish(&mut turn);
        items
    }

    #[test]
    fn sparse_queues_overtake_bulk_queues_in_one_turn() {
        let mut queue = queue_of(&[(1, FRAME, 50), (2, FRAME, 50), (3, 100, 1), (4, 100, 2)]);
        assert_eq!(run_turn(&mut queue, Instant::now()), [3, 4, 4]);
    }

    #[test]
    fn bulk_queues_get_equal_shares_whatever_their_packet_size() {
        let mut queue = queue_of(&[(1, FRAME, 64), (2, 1024, 4096)]);
        let now = Instant::now();
        let served: Vec<_> = (0..10).flat_map(|_| run_turn(&mut queue, now)).collect();
        let count = |id| served.iter().filter(|item| **item == id).count();
        assert_eq!([count(1) * FRAME, count(2) * 1024], [5 * QUANTUM; 2]);
    }

    #[test]
    fn sparse_queues_do_not_starve_a_bulk_queue() {
        let mut queue = queue_of(&[(0, FRAME, 1)]);
        (1..5000).for_each(|id| queue.push(QueueId(id), 1024, id));
        let now = Instant::now();
        assert_eq!(run_turn(&mut queue, now).len(), QUANTUM / 1024);
        assert_eq!(run_turn(&mut queue, now), [0]);
    }

    #[test]
    fn stalled_worker_blocks_only_its_own_queue() {
        let mut queue = queue_of(&[(1, FRAME, 50), (2, FRAME, 1)]);
        let (mut stalled, now) = (Turn::new(), Instant::now());
        assert!(queue.start(&mut stalled, now));
        assert_eq!(run_turn(&mut queue, now), [2]);
        assert!(!queue.has_waiting());
        queue.finish(&mut stalled);
        assert!(queue.has_waiting());
    }

    #[test]
    fn floods_leave_room_for_other_queues() {
        let mut queue = queue_of(&[(1, FRAME, 1000), (2, FRAME, 1000), (3, FRAME, 1000)]);
        assert!(queue.backlog <= MAX_BACKLOG);
        let dropped = queue.dropped();
        assert_eq!(dropped as usize, 3000 - queue.backlog / FRAME);
        queue.push(QueueId(4), FRAME, 4);
        assert_eq!(queue.dropped(), dropped);
    }

    #[test]
    fn only_a_standing_backlog_causes_drops() {
        let start = Instant::now();
        let mut queue = queue_of(&[(1, FRAME, 100)]);
        let mut drops_after = |elapsed| {
            run_turn(&mut queue, start + elapsed);
            queue.dropped()
        };
        let times = [0, 99, 100, 199, 200, 270, 271].map(Duration::from_millis);
        assert_eq!(times.map(&mut drops_after), [0, 0, 1, 1, 2, 2, 3]);

        let mut light = queue_of(&[(1, FRAME, TARGET_BACKLOG / FRAME)]);
        for seconds in 0..10 {
            run_turn(&mut light, start + Duration::from_secs(seconds));
        }
        assert_eq!(light.dropped(), 0);
    }

    proptest! {
        /// A step either queues an item, or makes one of four workers start or finish a turn.
        #[test]
        fn queues_stay_in_order_however_workers_interleave(
            steps in prop::collection::vec((0usize..8, 0u64..5, 0u32..17), 0..200),
        ) {
            let (mut queue, now) = (FairQueue::new(), Instant::now());
            let mut turns = [const { Turn::new() }; 4];
            let (mut queued, mut processed) = (BTreeMap::new(), BTreeMap::new());
            let drain = (0..2 * steps.len() + 8).map(|at| (at % 4, 0, 0));
            let steps = steps.iter().copied().chain(drain);
            for (number, (worker, id, size)) in steps.enumerate() {
                let Some(turn) = turns.get_mut(worker) else {
                    queue.push(QueueId(id), 1 << size, (id, number));
                    queued.entry(id).or_insert(Vec::new()).push(number);
                    continue;
                };
                for (id, number) in &turn.items {
                    processed.entry(*id).or_insert(Vec::new()).push(*number);
                }
                queue.finish(turn);
                queue.start(turn, now);
            }
            prop_assert_eq!(processed, queued);
            prop_assert_eq!((queue.backlog, queue.queues.len()), (0, 0));
        }
    }
}
