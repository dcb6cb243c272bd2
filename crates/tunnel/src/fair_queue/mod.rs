//! Fair queueing among worker threads, modelled on FQ-CoDel (RFC 8290).
//!
//! Traffic is [classified](super::packet::classifier) into queues. *Sparse* queues, which have
//! little backlog, are served first, and *bulk* queues take turns. A queue belongs to at most one
//! [`Turn`] at a time, so its items stay in order however many workers run.
//!
//! Queues that lead to the same [`Outlet`] form a *lane*. A lane pauses while its outlet is full,
//! so its backlog stays here, where it is served fairly, and the other lanes carry on.
//!
//! Sizes are *costs*: an item's length in bytes plus an allowance for per-packet work.

mod interactive;
mod lane;
mod queue;
#[cfg(test)]
mod simulation;
mod turn;
mod window;

use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

use self::interactive::Interactive;
pub(super) use self::lane::Outlet;
use self::lane::{Class, Lane};
use self::turn::LaneId;
pub(super) use self::turn::{LONE_QUANTUM, QUANTUM, SPARSE_BACKLOG, Turn};
pub(super) use self::window::Window;
use super::packet::classifier::QueueId;

/// Limit for the backlog of all queues. A single queue can use a third of it, which holds the
/// largest TCP send buffer that Linux allows by default (4 MiB).
const MAX_BACKLOG: usize = 16 << 20;

/// A set of queues that are served fairly.
#[derive(Debug)]
pub(super) struct FairQueue<T, O> {
    lanes: BTreeMap<LaneId, Lane<T, O>>,
    /// For each [`Class`], the lanes that are ready to serve such a queue, in order.
    lines: [VecDeque<LaneId>; 2],
    /// Cost served to sparse queues while a bulk queue was waiting.
    overtaken: usize,
    /// For the lane without an outlet, and for all others.
    interactive: [Interactive; 2],
    backlog: usize,
    dropped: u64,
}

impl<T, O: Outlet> FairQueue<T, O> {
    pub(super) const fn new() -> Self {
        Self {
            lanes: BTreeMap::new(),
            lines: [VecDeque::new(), VecDeque::new()],
            overtaken: 0,
            interactive: [Interactive::NONE; 2],
            backlog: 0,
            dropped: 0,
        }
    }

    /// Appends an item to a queue, or drops it if the queue has used up its share of the memory.
    /// Without an outlet, only the workers limit how fast the queue is served.
    pub(super) fn push(
        &mut self,
        outlet: Option<O>,
        id: QueueId,
        cost: usize,
        item: T,
        now: Instant,
    ) {
        let lane_id = outlet.as_ref().map(Outlet::id);
        self.interactive[usize::from(lane_id.is_some())].observe(id, cost, now);

        let lane = self
            .lanes
            .entry(lane_id)
            .or_insert_with(|| Lane::new(outlet, now));

        if lane.push(id, cost, item, MAX_BACKLOG - self.backlog, now) {
            self.backlog += cost;
            update_lines(&mut self.lines, lane_id, lane);
        } else {
            self.dropped += 1;
        }
    }

    /// Fills an empty `turn` from the sparse queues, or else from one bulk queue. Returns `false`
    /// if no queue is waiting.
    pub(super) fn start(&mut self, turn: &mut Turn<T>, now: Instant) -> bool {
        debug_assert!(turn.queues.is_empty(), "the previous turn was not finished");

        // A steady supply of sparse queues must not starve the bulk queues.
        let bulk_is_due = self.overtaken >= QUANTUM && self.is_ready(Class::Bulk);

        // Sparse queues share a turn, so that their frames can share datagrams and system calls.
        while !bulk_is_due && turn.cost < QUANTUM && self.is_ready(Class::Sparse) {
            self.serve(Class::Sparse, turn, now);
        }

        if self.is_ready(Class::Bulk) {
            self.overtaken += turn.cost;
            if turn.queues.is_empty() {
                self.overtaken = 0;
                self.serve(Class::Bulk, turn, now);
            }
        }

        !turn.queues.is_empty()
    }

    /// Ends a turn whose items have been processed, and empties it.
    pub(super) fn finish(&mut self, turn: &mut Turn<T>, now: Instant) {
        for (lane_id, id) in turn.queues.drain(..) {
            let lane = self
                .lanes
                .get_mut(&lane_id)
                .expect("only idle lanes are removed");
            lane.finish(id, now);
            update_lines(&mut self.lines, lane_id, lane);
        }
        turn.items.clear();
        turn.cost = 0;
    }

    /// Resumes the lane of the outlet with this ID. Does nothing unless there is such a lane, and
    /// it is paused.
    pub(super) fn resume(&mut self, outlet: i32, now: Instant) {
        if let Some(lane) = self.lanes.get_mut(&Some(outlet))
            && lane.is_paused()
        {
            lane.renew_grant(now);
            update_lines(&mut self.lines, Some(outlet), lane);
        }
    }

    /// Removes the idle lanes, which releases their outlets.
    pub(super) fn trim(&mut self) {
        // The outlet of a paused lane is going to ask for it to be resumed.
        self.lanes
            .retain(|_, lane| !lane.is_idle() || lane.is_paused());
    }

    /// Returns `true` if [`start`](Self::start) would find a queue.
    pub(super) fn has_waiting(&self) -> bool {
        self.is_ready(Class::Sparse) || self.is_ready(Class::Bulk)
    }

    /// Returns `true` if nothing is queued and no turn is in progress.
    #[cfg(test)]
    pub(super) fn is_idle(&self) -> bool {
        self.lanes.values().all(Lane::is_idle)
    }

    /// Returns the cost of all queued items.
    pub(super) const fn backlog(&self) -> usize {
        self.backlog
    }

    /// Returns the number of items dropped so far.
    pub(super) const fn dropped(&self) -> u64 {
        self.dropped
    }

    fn is_ready(&self, class: Class) -> bool {
        !self.lines[class as usize].is_empty()
    }

    /// Lets the first lane in a line serve one queue, and sends it to the back.
    fn serve(&mut self, class: Class, turn: &mut Turn<T>, now: Instant) {
        let lane_id = self.lines[class as usize]
            .pop_front()
            .expect("a lane is ready");
        let lane = self
            .lanes
            .get_mut(&lane_id)
            .expect("only idle lanes are removed");
        lane.in_line[class as usize] = false;

        let is_short = self.interactive[usize::from(lane_id.is_some())].is_active(now);
        let backlog_before = lane.backlog();
        self.dropped += lane.serve(class, is_short, turn, now);
        self.backlog -= backlog_before - lane.backlog();
        update_lines(&mut self.lines, lane_id, lane);
    }
}

/// Makes a lane wait in exactly those lines for which it is ready.
fn update_lines<T, O: Outlet>(
    lines: &mut [VecDeque<LaneId>; 2],
    id: LaneId,
    lane: &mut Lane<T, O>,
) {
    for class in [Class::Sparse, Class::Bulk] {
        let line = &mut lines[class as usize];
        let is_ready = lane.is_ready(class);
        let in_line = &mut lane.in_line[class as usize];

        if is_ready && !*in_line {
            line.push_back(id);
        } else if !is_ready && *in_line {
            line.retain(|other| *other != id);
        }
        *in_line = is_ready;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;

    const FRAME: usize = QUANTUM / 2;

    /// An outlet whose grants are always this small.
    #[derive(Clone)]
    struct Narrow;

    impl Outlet for Narrow {
        fn id(&self) -> i32 {
            0
        }

        fn grant(&self, _: Instant) -> usize {
            20_000
        }
    }

    /// Creates a queue from `(id, cost, number of items)`. Each item is the number of its queue.
    fn queue_of(queues: &[(u64, usize, usize)], now: Instant) -> FairQueue<u64, Narrow> {
        let mut queue = FairQueue::new();
        for &(id, cost, count) in queues {
            (0..count).for_each(|_| queue.push(None, QueueId(id), cost, id, now));
        }
        queue
    }

    fn run_turn(queue: &mut FairQueue<u64, Narrow>, now: Instant) -> Vec<u64> {
        let mut turn = Turn::new();
        queue.start(&mut turn, now);
        let items = turn.items.clone();
        queue.finish(&mut turn, now);
        items
    }

    #[test]
    fn sparse_queues_overtake_bulk_queues_in_one_turn() {
        let now = Instant::now();
        let queues = [(1, FRAME, 50), (2, 1000, 50), (3, 100, 1), (4, 100, 2)];
        assert_eq!(run_turn(&mut queue_of(&queues, now), now), [3, 4, 4]);
    }

    #[test]
    fn bulk_queues_get_equal_shares_whatever_their_packet_size() {
        let now = Instant::now();
        let mut queue = queue_of(&[(1, FRAME, 32), (2, 1024, 2048)], now);
        let served: Vec<_> = (0..20).flat_map(|_| run_turn(&mut queue, now)).collect();
        let count = |id| served.iter().filter(|item| **item == id).count();
        assert_eq!([count(1) * FRAME, count(2) * 1024], [5 * QUANTUM; 2]);
    }

    #[test]
    fn turns_are_short_only_while_another_flow_sends_small_frames() {
        let now = Instant::now();
        let mut queue = queue_of(&[(1, FRAME, 12), (1, 100, 1)], now);
        assert_eq!(run_turn(&mut queue, now), [1; 4]);

        queue.push(Some(Narrow), QueueId(2), 100, 2, now);
        assert_eq!(run_turn(&mut queue, now), [2]);
        assert_eq!(
            run_turn(&mut queue, now).len(),
            4,
            "after an acknowledgement"
        );

        queue.push(None, QueueId(3), 100, 3, now);
        assert_eq!(run_turn(&mut queue, now), [3]);
        assert_eq!(run_turn(&mut queue, now), [1]);
        assert_eq!(
            run_turn(&mut queue, now + Duration::from_millis(60)),
            [1; 4]
        );
    }

    #[test]
    fn sparse_queues_do_not_starve_a_bulk_queue() {
        let now = Instant::now();
        let mut queue = queue_of(&[(0, FRAME, 1)], now);
        (1..5000).for_each(|id| queue.push(None, QueueId(id), 1024, id, now));
        assert_eq!(run_turn(&mut queue, now).len(), QUANTUM / 1024);
        assert_eq!(run_turn(&mut queue, now), [0]);
    }

    #[test]
    fn stalled_worker_blocks_only_its_own_queue() {
        let (mut stalled, now) = (Turn::new(), Instant::now());
        let mut queue = queue_of(&[(1, FRAME, 50), (2, FRAME, 1)], now);
        assert!(queue.start(&mut stalled, now));
        assert_eq!(run_turn(&mut queue, now), [2]);
        assert!(!queue.has_waiting());
        queue.finish(&mut stalled, now);
        assert!(queue.has_waiting());
    }

    #[test]
    fn floods_leave_room_for_other_queues() {
        let now = Instant::now();
        let mut queue = queue_of(&[(1, FRAME, 1000), (2, FRAME, 1000), (3, FRAME, 1000)], now);
        assert!(queue.backlog <= MAX_BACKLOG);
        let dropped = queue.dropped();
        assert_eq!(dropped as usize, 3000 - queue.backlog / FRAME);
        queue.push(None, QueueId(4), FRAME, 4, now);
        assert_eq!(queue.dropped(), dropped);
    }

    #[test]
    fn only_a_standing_backlog_causes_drops() {
        let start = Instant::now();
        let drops_at = |mut queue: FairQueue<_, _>, millis: &[u64]| {
            let drops_after = |millis: &u64| {
                run_turn(&mut queue, start + Duration::from_millis(*millis));
                queue.dropped()
            };
            millis.iter().map(drops_after).collect::<Vec<_>>()
        };

        let long = queue_of(&[(1, FRAME, 64)], start);
        let drops = drops_at(long, &[0, 99, 100, 199, 200, 270, 271]);
        assert_eq!(drops, [0, 0, 1, 1, 2, 2, 3]);

        // A short queue stands once it has exceeded the target delay for an interval.
        let short = queue_of(&[(1, FRAME / 8, 56)], start);
        assert_eq!(drops_at(short, &[5, 6, 106]), [0, 0, 1]);

        // A worker that has waited for a CPU does not drop what it can send in two turns.
        let stalled = queue_of(&[(1, FRAME, 4)], start);
        assert_eq!(drops_at(stalled, &[10_000, 20_000]), [0, 0]);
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
            let drain = (0..4 * steps.len() + 8).map(|at| (at % 4, 0, 0));
            let steps = steps.iter().copied().chain(drain);
            for (number, (worker, id, size)) in steps.enumerate() {
                let Some(turn) = turns.get_mut(worker) else {
                    let outlet = (id < 3).then_some(Narrow);
                    queue.push(outlet, QueueId(id), 1 << size, (id, number), now);
                    queued.entry(id).or_insert(Vec::new()).push(number);
                    continue;
                };
                for (id, number) in &turn.items {
                    processed.entry(*id).or_insert(Vec::new()).push(*number);
                }
                queue.finish(turn, now);
                queue.start(turn, now);
            }
            prop_assert_eq!(processed, queued);
            prop_assert!(queue.backlog == 0 && queue.is_idle());
        }
    }
}
