//! Hands out turns to the workers, and decides how many of them are awake.
//!
//! This is the leader/followers pattern: one idle worker waits for input, and the others park.
//! Waking a thread takes longer than forwarding a small frame, so the leader serves light traffic
//! alone. It wakes a follower only when it starts a long turn while another flow is waiting. A
//! single stream stays with one worker, which is faster than moving its buffers between CPUs.

use std::time::Instant;

use parking_lot::{Condvar, Mutex};

use super::job::Job;
use crate::tunnel::fair_queue::{FairQueue, Turn};
use crate::tunnel::packet::flow::FlowId;

/// The per-flow queues and the workers that serve them.
#[derive(Debug)]
pub(crate) struct Scheduler {
    state: Mutex<State>,
    unpark: Condvar,
}

#[derive(Debug)]
struct State {
    queue: FairQueue<Job>,
    /// Whether a worker is waiting for input.
    has_leader: bool,
    stopped: bool,
}

/// What a worker must do before it requests its next turn.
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
                queue: FairQueue::new(),
                has_leader: false,
                stopped: false,
            }),
            unpark: Condvar::new(),
        }
    }

    /// Returns the number of jobs dropped because of congestion.
    pub(crate) fn dropped(&self) -> u64 {
        self.state.lock().queue.dropped()
    }

    /// Queues and removes all of `jobs`. The caller must request a turn afterwards.
    pub(super) fn push(&self, jobs: &mut Vec<(FlowId, Job)>) {
        let mut state = self.state.lock();
        for (flow, job) in jobs.drain(..) {
            state.queue.push(flow, job.cost(), job);
        }
    }

    /// Calls `serve` with the jobs of the next turn, if there are any. Then parks the calling
    /// worker if it is not needed.
    pub(super) fn run_turn(&self, turn: &mut Turn<Job>, serve: impl FnOnce(&mut Vec<Job>)) -> Next {
        let now = Instant::now();
        let mut state = self.state.lock();
        if state.queue.start(turn, now) {
            if turn.is_long() && state.queue.has_waiting() {
                self.unpark.notify_one();
            }
            drop(state);
            serve(&mut turn.items);
            state = self.state.lock();
            state.queue.finish(turn);
        }
        while !state.stopped {
            if state.queue.has_waiting() {
                return Next::Poll;
            }
            if !state.has_leader {
                state.has_leader = true;
                return Next::Wait;
            }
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
