//! Hands out turns to the workers, and decides how many of them are awake.
//!
//! This is the leader/followers pattern: one idle worker waits for input, and the others park.
//! Waking a thread takes longer than forwarding a small frame, so the leader serves light traffic
//! alone. It wakes a follower only when it starts a long turn while another queue is waiting. A
//! single stream stays with one worker, which is faster than moving its buffers between CPUs.

use std::os::fd::RawFd;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::{Condvar, Mutex, MutexGuard};

use super::job::{Job, Queued};
use super::outlet::Outlet;
use crate::fair_queue::{FairQueue, Turn};

/// The queues and the workers that serve them.
#[derive(Debug)]
pub(crate) struct Scheduler {
    state: Mutex<State>,
    unpark: Condvar,
}

#[derive(Debug)]
struct State {
    queues: FairQueue<Job, Arc<Outlet>>,
    /// Whether a worker is waiting for input.
    has_leader: bool,
    stopped: bool,
}

/// The step that a worker must take before it requests its next turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Next {
    /// Read pending input without blocking.
    Poll,
    /// Become the leader: wait for input, [resign](Scheduler::resign), and read the input.
    Wait,
    /// Exit.
    Stop,
}

impl Scheduler {
    pub(super) fn new() -> Self {
        Self {
            state: Mutex::new(State {
                queues: FairQueue::new(),
                has_leader: false,
                stopped: false,
            }),
            unpark: Condvar::new(),
        }
    }

    /// Returns the number of jobs dropped because of congestion.
    pub(crate) fn dropped(&self) -> u64 {
        self.state.lock().queues.dropped()
    }

    /// Releases the outlets for which nothing is queued.
    pub(crate) fn trim(&self) {
        self.state.lock().queues.trim();
    }

    /// Queues and removes all of `jobs`, and returns the cost of the whole backlog. The caller must
    /// request a turn afterwards.
    pub(super) fn push(&self, jobs: &mut Vec<Queued>) -> usize {
        let now = Instant::now();
        let mut state = self.state.lock();
        for Queued { outlet, queue, job } in jobs.drain(..) {
            state.queues.push(outlet, queue, job.cost(), job, now);
        }
        state.queues.backlog()
    }

    /// Resumes the queues of the outlet with this descriptor, if there is one. The caller must
    /// request a turn afterwards.
    pub(super) fn resume(&self, descriptor: RawFd) {
        self.state.lock().queues.resume(descriptor, Instant::now());
    }

    /// Calls `serve` with the jobs of the next turn, if there are any. Then parks the calling
    /// worker if it is not needed.
    pub(super) fn run_turn(&self, turn: &mut Turn<Job>, serve: impl FnOnce(&mut Vec<Job>)) -> Next {
        let now = Instant::now();
        let mut state = self.state.lock();

        if state.queues.start(turn, now) {
            if turn.is_long() && state.queues.has_waiting() {
                self.unpark.notify_one();
            }

            // The turn has exclusive use of its queues, so other workers may carry on meanwhile.
            MutexGuard::unlocked(&mut state, || serve(&mut turn.items));
            state.queues.finish(turn, Instant::now());
        }

        while !state.stopped {
            if state.queues.has_waiting() {
                return Next::Poll;
            }
            if !state.has_leader {
                state.has_leader = true;
                return Next::Wait;
            }

            // There is nothing to serve, and another worker is watching for input.
            self.unpark.wait(&mut state);
        }
        Next::Stop
    }

    /// Records that the leader has stopped waiting for input.
    pub(super) fn resign(&self) {
        self.state.lock().has_leader = false;
    }

    pub(super) fn stop(&self) {
        self.state.lock().stopped = true;
        self.unpark.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::thread;
    use std::time::Duration;

    use super::*;
    use crate::io::testing::{SUPER_FRAME, job};

    /// Only bounds how long a failing test takes.
    const PATIENCE: Duration = Duration::from_secs(120);

    fn push(scheduler: &Scheduler, queue: u64, len: usize, count: usize) {
        let mut jobs = (0..count).map(|_| job(queue, len)).collect();
        scheduler.push(&mut jobs);
    }

    /// Returns the number of jobs in the next turn, and what the worker must do afterwards.
    fn run_turn(scheduler: &Scheduler) -> (usize, Next) {
        let mut served = 0;
        let next = scheduler.run_turn(&mut Turn::new(), |jobs| served = jobs.len());
        (served, next)
    }

    /// Returns a scheduler with a leader and a parked follower, and a channel that receives the
    /// follower's next step.
    fn with_parked_follower() -> (Arc<Scheduler>, mpsc::Receiver<Next>) {
        let scheduler = Arc::new(Scheduler::new());
        assert_eq!(run_turn(&scheduler), (0, Next::Wait));

        push(&scheduler, 0, 100, 1);
        let (sender, next) = mpsc::channel();
        let follower = scheduler.clone();
        thread::spawn(move || sender.send(run_turn(&follower).1));

        // The follower finishes its turn and parks without releasing the lock in between.
        while !scheduler.state.lock().queues.is_idle() {
            thread::sleep(Duration::from_millis(1));
        }
        (scheduler, next)
    }

    #[test]
    fn worker_blocks_on_input_only_once_the_backlog_is_gone() {
        let scheduler = Scheduler::new();
        push(&scheduler, 1, SUPER_FRAME, 5);
        assert_eq!(run_turn(&scheduler), (4, Next::Poll));
        assert_eq!(run_turn(&scheduler), (1, Next::Wait));

        scheduler.resign();
        assert_eq!(run_turn(&scheduler), (0, Next::Wait));
    }

    #[test]
    fn job_that_arrives_during_its_queues_turn_is_not_stranded() {
        let scheduler = Scheduler::new();
        push(&scheduler, 1, 100, 1);
        let next = scheduler.run_turn(&mut Turn::new(), |_| push(&scheduler, 1, 100, 1));
        assert_eq!(next, Next::Poll);
        assert_eq!(run_turn(&scheduler), (1, Next::Wait));
    }

    #[test]
    fn long_turn_wakes_a_follower_for_a_waiting_queue() {
        let (scheduler, follower) = with_parked_follower();
        scheduler.resign();
        push(&scheduler, 1, SUPER_FRAME, 2);
        push(&scheduler, 2, SUPER_FRAME, 2);

        let mut woken = None;
        scheduler.run_turn(&mut Turn::new(), |_| {
            woken = follower.recv_timeout(PATIENCE).ok()
        });
        assert_eq!(woken, Some(Next::Poll));
    }

    #[test]
    fn short_turn_or_single_queue_leaves_the_follower_parked() {
        for has_sparse_queue in [false, true] {
            let (scheduler, follower) = with_parked_follower();
            scheduler.resign();
            push(&scheduler, 1, SUPER_FRAME, 10);
            if has_sparse_queue {
                push(&scheduler, 2, 100, 1);
            }
            assert_eq!(run_turn(&scheduler).1, Next::Poll);

            // A follower that had been woken would have found work, and not parked again.
            assert!(scheduler.unpark.notify_one());
            assert_eq!(follower.recv_timeout(PATIENCE), Ok(Next::Poll));
        }
    }

    #[test]
    fn stopping_wakes_the_followers() {
        let (scheduler, follower) = with_parked_follower();
        scheduler.stop();
        assert_eq!(follower.recv_timeout(PATIENCE), Ok(Next::Stop));
        assert_eq!(run_turn(&scheduler), (0, Next::Stop));
    }
}
