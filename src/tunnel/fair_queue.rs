//! Fair queueing of flows among worker threads, modelled on FQ-CoDel (RFC 8290).
//!
//! Each flow has its own queue. Sparse flows are served first, and bulk flows take turns. A flow
//! belongs to at most one [`Turn`] at a time, so its items stay in order however many workers run.
//!
//! Sizes are *costs*: an item's length in bytes plus an allowance for per-packet work.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use super::packet::flow::FlowId;

/// Target cost of a turn: two full super-frames, with the tunnel's overhead. Trades the efficiency
/// of batching against the time for which a sparse flow may wait behind a bulk flow.
const QUANTUM: usize = 144 * 1024;
/// Largest backlog with which a flow counts as sparse: a burst of ten full-size packets, which is
/// TCP's initial window (RFC 6928).
const SPARSE_BACKLOG: usize = 16 * 1024;
/// Backlog that a flow may keep indefinitely: about half a millisecond of one worker's time.
const TARGET_BACKLOG: usize = 512 * 1024;
/// How long a flow may exceed [`TARGET_BACKLOG`] before the first drop (RFC 8289, section 4.2).
const INTERVAL: Duration = Duration::from_millis(100);
/// Limit for the backlog of all flows. A single flow can use half of it, which holds the largest
/// TCP send buffer that Linux allows by default (4 MiB).
const MAX_BACKLOG: usize = 16 << 20;
/// Number of flows for which the table keeps its capacity when it is empty.
const IDLE_CAPACITY: usize = 256;

/// A set of per-flow queues.
#[derive(Debug)]
pub(crate) struct FairQueue<T> {
    /// Flows that have a backlog or are part of a turn.
    flows: HashMap<FlowId, Flow<T>>,
    /// Sparse flows that are waiting for a turn.
    sparse: VecDeque<FlowId>,
    /// Bulk flows that are waiting for a turn.
    bulk: VecDeque<FlowId>,
    /// Cost served to sparse flows while a bulk flow was waiting.
    overtaken: usize,
    backlog: usize,
    dropped: u64,
}

/// Items for one worker to process. Their flows are blocked until [`FairQueue::finish`].
#[derive(Debug)]
pub(crate) struct Turn<T> {
    /// The items, in the order in which they must be processed.
    pub(crate) items: Vec<T>,
    flows: Vec<FlowId>,
    cost: usize,
}

#[derive(Debug)]
struct Flow<T> {
    items: VecDeque<(usize, T)>,
    backlog: usize,
    /// While the backlog is above the target: the time of the next drop, and the drops so far.
    dropping: Option<(Instant, u32)>,
}

impl<T> FairQueue<T> {
    pub(crate) fn new() -> Self {
        Self {
            flows: HashMap::new(),
            sparse: VecDeque::new(),
            bulk: VecDeque::new(),
            overtaken: 0,
            backlog: 0,
            dropped: 0,
        }
    }

    /// Appends an item to its flow, or drops it if the flow has used up its share of the memory.
    pub(crate) fn push(&mut self, id: FlowId, cost: usize, item: T) {
        // A flow may hold as much as is still free, so heavy flows always leave room for others
        // (the dynamic threshold of Choudhury and Hahne, 1998).
        let held = self.flows.get(&id).map_or(0, |flow| flow.backlog);
        if held + cost > MAX_BACKLOG - self.backlog {
            self.dropped += 1;
            return;
        }
        let flow = self.flows.entry(id).or_insert_with(|| {
            if cost <= SPARSE_BACKLOG {
                self.sparse.push_back(id);
            } else {
                self.bulk.push_back(id);
            }
            Flow {
                items: VecDeque::new(),
                backlog: 0,
                dropping: None,
            }
        });
        flow.items.push_back((cost, item));
        flow.backlog += cost;
        self.backlog += cost;
    }

    /// Fills an empty `turn` from the sparse flows, or else from one bulk flow. Returns `false` if
    /// no flow is waiting.
    pub(crate) fn start(&mut self, turn: &mut Turn<T>, now: Instant) -> bool {
        // A steady supply of sparse flows must not starve the bulk flows.
        if (self.sparse.is_empty() || self.overtaken >= QUANTUM)
            && let Some(id) = self.bulk.pop_front()
        {
            self.overtaken = 0;
            self.serve(id, turn, now);
            return true;
        }
        while turn.cost < QUANTUM
            && let Some(id) = self.sparse.pop_front()
        {
            self.serve(id, turn, now);
        }
        if !self.bulk.is_empty() {
            self.overtaken += turn.cost;
        }
        !turn.flows.is_empty()
    }

    /// Ends a turn whose items have been processed, and empties it.
    pub(crate) fn finish(&mut self, turn: &mut Turn<T>) {
        for id in turn.flows.drain(..) {
            match self.flows.get(&id) {
                Some(flow) if flow.backlog > SPARSE_BACKLOG => self.bulk.push_back(id),
                Some(flow) if !flow.items.is_empty() => self.sparse.push_back(id),
                _ => drop(self.flows.remove(&id)),
            }
        }
        turn.items.clear();
        turn.cost = 0;
        if self.flows.is_empty() {
            self.flows.shrink_to(IDLE_CAPACITY);
        }
    }

    /// Returns `true` if [`start`](Self::start) would find a flow.
    pub(crate) fn has_waiting(&self) -> bool {
        !self.sparse.is_empty() || !self.bulk.is_empty()
    }

    /// Returns the number of items dropped so far.
    pub(crate) fn dropped(&self) -> u64 {
        self.dropped
    }

    fn serve(&mut self, id: FlowId, turn: &mut Turn<T>, now: Instant) {
        let Some(flow) = self.flows.get_mut(&id) else {
            return;
        };
        let before = flow.backlog;
        if flow.should_drop(now) && flow.pop().is_some() {
            self.dropped += 1;
        }
        while let Some((cost, item)) = flow.pop() {
            turn.cost += cost;
            turn.items.push(item);
            let next = flow.items.front();
            if next.is_some_and(|(cost, _)| turn.cost + cost > QUANTUM) {
                break;
            }
        }
        turn.flows.push(id);
        self.backlog -= before - flow.backlog;
    }
}

impl<T> Turn<T> {
    pub(crate) const fn new() -> Self {
        Self {
            items: Vec::new(),
            flows: Vec::new(),
            cost: 0,
        }
    }

    /// Returns `true` if the turn takes longer than waking another thread.
    pub(crate) const fn is_long(&self) -> bool {
        self.cost > SPARSE_BACKLOG
    }
}

impl<T> Flow<T> {
    fn pop(&mut self) -> Option<(usize, T)> {
        let (cost, item) = self.items.pop_front()?;
        self.backlog -= cost;
        Some((cost, item))
    }

    /// Applies CoDel's control law (RFC 8289, section 3.3), which tolerates bursts but makes TCP
    /// give up a standing queue.
    ///
    /// It measures the backlog instead of the sojourn time. On a busy host, a worker that waits for
    /// a CPU delays every flow, and dropping from the light ones would not help.
    fn should_drop(&mut self, now: Instant) -> bool {
        if self.backlog <= TARGET_BACKLOG {
            self.dropping = None;
            return false;
        }
        let (next, count) = self.dropping.get_or_insert((now + INTERVAL, 0));
        if now < *next {
            return false;
        }
        *count = count.saturating_add(1);
        *next = now + INTERVAL.div_f64(f64::from(*count).sqrt());
        true
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    const FRAME: usize = QUANTUM / 2;

    /// Creates a queue from `(flow, cost, number of items)`. Each item is the number of its flow.
    fn queue_of(flows: &[(u64, usize, usize)]) -> FairQueue<u64> {
        let mut queue = FairQueue::new();
        for &(flow, cost, count) in flows {
            (0..count).for_each(|_| queue.push(FlowId(flow), cost, flow));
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
    fn sparse_flows_overtake_bulk_flows_in_one_turn() {
        let mut queue = queue_of(&[(1, FRAME, 50), (2, FRAME, 50), (3, 100, 1), (4, 100, 2)]);
        assert_eq!(run_turn(&mut queue, Instant::now()), [3, 4, 4]);
    }

    #[test]
    fn bulk_flows_get_equal_shares_whatever_their_packet_size() {
        let mut queue = queue_of(&[(1, FRAME, 64), (2, 1024, 4096)]);
        let now = Instant::now();
        let served: Vec<_> = (0..10).flat_map(|_| run_turn(&mut queue, now)).collect();
        let count = |flow| served.iter().filter(|item| **item == flow).count();
        assert_eq!([count(1) * FRAME, count(2) * 1024], [5 * QUANTUM; 2]);
    }

    #[test]
    fn sparse_flows_do_not_starve_a_bulk_flow() {
        let mut queue = queue_of(&[(0, FRAME, 1)]);
        (1..5000).for_each(|flow| queue.push(FlowId(flow), 1024, flow));
        let now = Instant::now();
        assert_eq!(run_turn(&mut queue, now).len(), QUANTUM / 1024);
        assert_eq!(run_turn(&mut queue, now), [0]);
    }

    #[test]
    fn stalled_worker_blocks_only_its_own_flow() {
        let mut queue = queue_of(&[(1, FRAME, 50), (2, FRAME, 1)]);
        let (mut stalled, now) = (Turn::new(), Instant::now());
        assert!(queue.start(&mut stalled, now));
        assert_eq!(run_turn(&mut queue, now), [2]);
        assert!(!queue.has_waiting());
        queue.finish(&mut stalled);
        assert!(queue.has_waiting());
    }

    #[test]
    fn floods_leave_room_for_other_flows() {
        let mut queue = queue_of(&[(1, FRAME, 1000), (2, FRAME, 1000), (3, FRAME, 1000)]);
        assert!(queue.backlog <= MAX_BACKLOG);
        let dropped = queue.dropped();
        assert_eq!(dropped as usize, 3000 - queue.backlog / FRAME);
        queue.push(FlowId(4), FRAME, 4);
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
        fn flows_stay_in_order_however_workers_interleave(
            steps in prop::collection::vec((0usize..8, 0u64..5, 0u32..17), 0..200),
        ) {
            let (mut queue, now) = (FairQueue::new(), Instant::now());
            let mut turns = [const { Turn::new() }; 4];
            let (mut queued, mut processed) = (BTreeMap::new(), BTreeMap::new());
            let drain = (0..2 * steps.len() + 8).map(|at| (at % 4, 0, 0));
            let steps = steps.iter().copied().chain(drain);
            for (number, (worker, flow, size)) in steps.enumerate() {
                let Some(turn) = turns.get_mut(worker) else {
                    queue.push(FlowId(flow), 1 << size, (flow, number));
                    queued.entry(flow).or_insert(Vec::new()).push(number);
                    continue;
                };
                for (flow, number) in &turn.items {
                    processed.entry(*flow).or_insert(Vec::new()).push(*number);
                }
                queue.finish(turn);
                queue.start(turn, now);
            }
            prop_assert_eq!(processed, queued);
            prop_assert_eq!((queue.backlog, queue.flows.len()), (0, 0));
        }
    }
}
