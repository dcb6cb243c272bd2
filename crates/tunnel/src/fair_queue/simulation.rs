//! Runs the queues and a [`Window`] for each outlet against simulated links, in virtual time.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::{Duration, Instant};

use super::queue::MAX_DELAY;
use super::{FairQueue, Outlet, Turn, Window};
use crate::packet::classifier::QueueId;

const STEP: Duration = Duration::from_micros(100);
const PING_INTERVAL: Duration = Duration::from_millis(7);
const PING: QueueId = QueueId(0);
const BULK: QueueId = QueueId(1);
const SUPER_FRAME: usize = 64 * 1024;
/// The cost of a frame in addition to its length.
const FRAME_COST: usize = 512;

struct Frame {
    link: Link,
    queue: QueueId,
    len: usize,
    created: Instant,
}

/// A link with a FIFO, as the kernel has behind an outlet.
#[derive(Clone)]
struct Link(i32, Rc<RefCell<LinkState>>);

struct LinkState {
    megabits: usize,
    window: Window,
    fifo: VecDeque<Frame>,
    queued: usize,
    sent: usize,
    /// Bytes of the first frame that have left.
    progress: usize,
    is_watched: bool,
}

/// The amount and delay of the traffic that the links have delivered.
#[derive(Debug, Default)]
struct Delivered {
    bulk_bytes: usize,
    bulk_delay: Duration,
    pings: usize,
    ping_delay: Duration,
}

struct Host {
    queues: FairQueue<Frame, Link>,
    links: Vec<Link>,
    now: Instant,
    /// The worker gets a CPU once in this many steps.
    worker_period: u128,
    /// Pings that were created but have not left a link.
    pings_missing: usize,
}

impl Outlet for Link {
    fn id(&self) -> i32 {
        self.0
    }

    fn grant(&self, now: Instant) -> usize {
        let link = &mut *self.1.borrow_mut();
        let room = link.window.grant(link.sent, link.queued, now);
        link.sent = 0;
        link.is_watched = room == 0;
        room
    }
}

impl Host {
    /// Creates a host with links of these rates. Pings use the first.
    fn new(megabits: &[usize]) -> Self {
        let now = Instant::now();
        let link = |(id, &megabits)| {
            let state = LinkState {
                megabits,
                window: Window::new(32 << 20, now),
                fifo: VecDeque::new(),
                queued: 0,
                sent: 0,
                progress: 0,
                is_watched: false,
            };
            Link(id, Rc::new(RefCell::new(state)))
        };
        Self {
            queues: FairQueue::new(),
            links: (0..).zip(megabits).map(link).collect(),
            now,
            worker_period: 1,
            pings_missing: 0,
        }
    }

    fn push(&mut self, link: usize, queue: QueueId, len: usize) {
        let link = self.links[link].clone();
        let frame = Frame {
            link: link.clone(),
            queue,
            len,
            created: self.now,
        };
        self.queues
            .push(Some(link), queue, len + FRAME_COST, frame, self.now);
    }

    /// Keeps 400 kB queued for the first link, in super-frames that are split to suit it.
    fn stream(&mut self) {
        while self.queues.backlog() < 400_000 {
            let max_burst = self.links[0].1.borrow().window.max_burst();
            self.push(0, BULK, SUPER_FRAME.min(max_burst));
        }
    }

    /// Runs for a second, and calls `load` at every step.
    fn run(&mut self, mut load: impl FnMut(&mut Self)) -> Delivered {
        let mut outcome = Delivered::default();
        for micros in (0..1_000_000).step_by(STEP.as_micros() as usize) {
            self.now += STEP;
            load(self);
            if micros % PING_INTERVAL.as_micros() == 0 {
                self.push(0, PING, 100);
                self.pings_missing += 1;
            }
            if micros % (self.worker_period * STEP.as_micros()) == 0 {
                self.work();
            }
            self.transmit(&mut outcome);
        }
        outcome
    }

    fn work(&mut self) {
        for link in &self.links {
            let state = link.1.borrow();
            let has_room = state.is_watched && state.queued < state.window.low_water();
            drop(state);
            if has_room {
                self.queues.resume(link.id(), self.now);
            }
        }

        let mut turn = Turn::new();
        while self.queues.start(&mut turn, self.now) {
            for frame in turn.items.drain(..) {
                let link = frame.link.clone();
                let mut link = link.1.borrow_mut();
                link.queued += frame.len;
                link.sent += frame.len;
                link.fifo.push_back(frame);
            }
            self.queues.finish(&mut turn, self.now);
        }
    }

    fn transmit(&mut self, outcome: &mut Delivered) {
        for link in &self.links {
            let link = &mut *link.1.borrow_mut();
            link.progress += link.megabits * STEP.as_micros() as usize / 8;

            while let Some(frame) = link.fifo.pop_front_if(|frame| frame.len <= link.progress) {
                link.progress -= frame.len;
                link.queued -= frame.len;

                let delay = self.now - frame.created;
                if frame.queue == PING {
                    self.pings_missing -= 1;
                    outcome.pings += 1;
                    outcome.ping_delay = outcome.ping_delay.max(delay);
                } else {
                    outcome.bulk_bytes += frame.len;
                    outcome.bulk_delay = outcome.bulk_delay.max(delay);
                }
            }
            link.progress = link.progress.min(link.queued);
        }
    }
}

impl Delivered {
    /// Asserts that bulk traffic got at least 90 % of a link, and that no ping was slower.
    #[track_caller]
    fn assert(&self, megabits: usize, ping_millis: u64) {
        assert!(self.bulk_bytes * 8 >= megabits * 900_000, "{self:?}");
        assert!(self.pings > 130, "{self:?}");
        assert!(
            self.ping_delay <= Duration::from_millis(ping_millis),
            "{self:?}"
        );
    }
}

#[test]
fn stream_fills_a_slow_link_but_not_its_queue() {
    for (megabits, ping_millis) in [(20, 35), (200, 4), (1000, 4), (10_000, 4)] {
        let mut host = Host::new(&[megabits]);
        host.run(Host::stream);
        host.run(Host::stream).assert(megabits, ping_millis);
    }
}

#[test]
fn window_follows_the_rate_of_the_link() {
    let mut host = Host::new(&[5000]);
    for (megabits, ping_millis) in [(5000, 4), (50, 15), (5000, 4)] {
        host.links[0].1.borrow_mut().megabits = megabits;
        host.run(Host::stream);
        host.run(Host::stream).assert(megabits, ping_millis);
    }
}

#[test]
fn link_stays_busy_although_the_worker_wakes_up_late() {
    let mut host = Host::new(&[500]);
    host.worker_period = 40;
    host.run(Host::stream);
    host.run(Host::stream).assert(500, 16);
}

#[test]
fn flood_neither_delays_nor_displaces_another_flow() {
    for (len, per_step) in [(1342, 2), (100, 10)] {
        let mut host = Host::new(&[20]);
        let flood = |host: &mut Host| (0..per_step).for_each(|_| host.push(0, BULK, len));
        host.run(flood);
        let outcome = host.run(flood);

        outcome.assert(20, 35);
        assert!(host.pings_missing <= 5, "only the latest are on their way");
        assert!(outcome.bulk_delay < MAX_DELAY + Duration::from_millis(35));
    }
}

#[test]
fn sparse_flows_do_not_starve_a_stream_on_a_slow_link() {
    let mut host = Host::new(&[20]);
    let mut flows = 2..;
    let mut load = |host: &mut Host| {
        host.push(0, QueueId(flows.next().unwrap()), 1000);
        host.push(0, BULK, 1001);
    };
    host.run(&mut load);
    host.run(&mut load);

    let link = host.links[0].1.borrow();
    let bulk = link.fifo.iter().filter(|frame| frame.queue == BULK);
    assert!(bulk.count() > link.fifo.len() / 4);
}

#[test]
fn dead_outlet_costs_the_others_neither_time_nor_memory() {
    let mut host = Host::new(&[1000, 0]);
    let mut flows = 2..;
    let mut load = |host: &mut Host| {
        host.push(1, QueueId(flows.next().unwrap()), 8000);
        host.push(0, BULK, 12_000);
    };
    host.run(&mut load);
    host.run(&mut load).assert(1000, 1);
    assert!(host.queues.dropped() > 0);

    // Its lane survives until the outlet has room again, and then drops what is too old.
    host.queues.trim();
    host.links[1].1.borrow_mut().megabits = 1000;
    assert!(host.run(|_| ()).bulk_bytes < 1 << 20);
    host.queues.trim();
    assert!(host.queues.lanes.is_empty());
}
