//! The worker threads, which do all per-packet work in both directions.

use std::ops::ControlFlow;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::Arc;
use std::thread;
use std::time::Instant;

use parking_lot::{Mutex, MutexGuard};
use weave_common::types::PeerId;
use weave_linux::time_slice;

use super::busy_poll::{BusyPoll, POLL_TIME};
use super::delivery::deliver;
use super::job::Job;
use super::outbox::Outbox;
use super::scheduler::Next;
use super::shared::Shared;
use super::socket_reader::SocketReader;
use super::tap_reader::TapReader;
use crate::fair_queue::{SPARSE_BACKLOG, Turn};
use crate::stats::DropReason;

/// The readers, which the workers take turns to use.
pub(crate) struct Readers {
    taps: Mutex<TapReader>,
    socket: Mutex<SocketReader>,
}

impl Readers {
    /// Creates the readers for the local peer `me`.
    pub(crate) fn new(me: PeerId) -> Self {
        Self {
            taps: Mutex::new(TapReader::new()),
            socket: Mutex::new(SocketReader::new(me)),
        }
    }
}

/// State of a worker thread.
pub(crate) struct Worker {
    shared: Arc<Shared>,
    readers: Arc<Readers>,
    outbox: Outbox,
    turn: Turn<Job>,
    /// The descriptors that the last poll found ready.
    ready: Vec<RawFd>,
    busy_poll: BusyPoll,
}

impl Worker {
    pub(crate) fn new(shared: Arc<Shared>, readers: Arc<Readers>) -> Self {
        Self {
            outbox: Outbox::new(shared.clone()),
            shared,
            readers,
            turn: Turn::new(),
            ready: Vec::new(),
            busy_poll: BusyPoll::default(),
        }
    }

    /// Alternates between serving a turn and reading input, until the tunnel is stopped.
    pub(crate) fn run(mut self) {
        time_slice::shorten();
        while self.step().is_continue() {}
    }

    /// Serves one turn, and then reads one batch from each readable source.
    fn step(&mut self) -> ControlFlow<()> {
        let shared = &*self.shared;
        let next = shared.scheduler.run_turn(&mut self.turn, |jobs| {
            if jobs.iter().map(Job::cost).sum::<usize>() > SPARSE_BACKLOG {
                self.busy_poll.reset();
            }
            serve(shared, &mut self.outbox, jobs);
        });
        let is_leader = match next {
            Next::Poll => false,
            Next::Wait => true,
            Next::Stop => return ControlFlow::Break(()),
        };

        // Read even if there is a backlog. The kernel's queues are FIFOs, so a small frame can only
        // overtake a bulk transfer once it is in the scheduler.
        if is_leader {
            self.wait();
            self.shared.scheduler.resign();
        } else {
            shared.poller.poll(false, &mut self.ready);
        }
        for descriptor in &self.ready {
            self.handle(*descriptor, is_leader);
        }

        ControlFlow::Continue(())
    }

    /// Waits until a descriptor is ready.
    fn wait(&mut self) {
        let start = Instant::now();
        self.ready.clear();

        while self.busy_poll.is_worthwhile() && self.ready.is_empty() && start.elapsed() < POLL_TIME
        {
            // The thread that is to respond may be waiting for this processor.
            thread::yield_now();
            self.shared.poller.poll(false, &mut self.ready);
        }
        if self.ready.is_empty() {
            self.shared.poller.poll(true, &mut self.ready);
        }

        self.busy_poll.handle_wait(start.elapsed());
    }

    fn handle(&self, descriptor: RawFd, idle: bool) {
        let shared = &*self.shared;
        if descriptor == shared.socket.as_raw_fd() {
            if let Some(mut reader) = acquire(&self.readers.socket, idle) {
                reader.read(shared);
            }
            return;
        }

        let table = shared.table();
        let Some(&index) = table.taps.get(&descriptor) else {
            // This ignores the stop signal, and a tap that has just been removed.
            shared.scheduler.resume(descriptor);
            return;
        };
        if let Some(mut reader) = acquire(&self.readers.taps, idle) {
            reader.read(shared, &table, &table.segments[index]);
        }
    }
}

/// Sends, relays and delivers the jobs of one turn.
fn serve(shared: &Shared, outbox: &mut Outbox, jobs: &mut Vec<Job>) {
    // Getting the table during the turn ensures that a queue never returns to an older path.
    let table = shared.table();

    for job in jobs.iter() {
        match job {
            Job::Send { to, frame } => match (table.vnis.get(&frame.vni), table.slots.get(to)) {
                (Some(&segment), Some(&slot)) => {
                    outbox.push(&table, segment, slot, frame);
                }
                (None, _) => shared.drops.count(DropReason::NoSegment),
                (_, None) => shared.drops.count(DropReason::NoSession),
            },
            Job::Relay {
                to,
                buffer,
                datagram_size,
            } => outbox.relay(&table, *to, buffer, *datagram_size),
            Job::Deliver(_) => {}
        }
    }
    // Nothing may stay behind in this worker, because another may serve the same queues next.
    outbox.flush(&table);

    deliver(&table, &shared.drops, jobs);

    for buffer in jobs.drain(..).filter_map(Job::into_buffer) {
        shared.buffers.put(buffer);
    }
}

/// Locks a reader. A worker that has jobs to do skips a reader that is in use. An idle one waits
/// for it, because it would otherwise spin on the readable descriptor.
fn acquire<T>(reader: &Mutex<T>, idle: bool) -> Option<MutexGuard<'_, T>> {
    if idle {
        Some(reader.lock())
    } else {
        reader.try_lock()
    }
}

#[cfg(test)]
mod tests {
    use weave_linux::tap::Gso;

    use super::*;
    use crate::crypto::seal::SendKey;
    use crate::io::testing::{self, ME, SUPER_FRAME, VNI, frame, job};
    use crate::packet::wire::{BodyHeader, BodyKind};

    /// Returns a worker with a backlog of super-frames in one queue, and a peer's key.
    fn busy_worker() -> (Worker, SendKey) {
        let (shared, key, _) = testing::tunnel();
        let mut jobs = (0..16).map(|_| job(1, SUPER_FRAME)).collect();
        shared.scheduler.push(&mut jobs);
        (Worker::new(shared, Arc::new(Readers::new(ME))), key)
    }

    /// Sends a small frame to the tunnel, and waits until its socket is readable.
    fn send_small_frame(shared: &Shared, key: &SendKey) {
        let header = BodyHeader::new(BodyKind::Frame(Gso::None), VNI);
        let packet = key.seal_to_vec(key.reserve(1).unwrap(), &header, &frame(1));
        let address = shared.socket.local_addr().unwrap();
        shared.socket.send_one(address, &packet).unwrap();

        let mut ready = Vec::new();
        while ready.is_empty() {
            shared.poller.poll(true, &mut ready);
        }
    }

    /// Runs one step and returns the number of frames that it served. There are no segments, so
    /// each frame shows up as a drop.
    fn step(worker: &mut Worker) -> u64 {
        let served = |shared: &Shared| shared.drops.snapshot().get("no_segment").copied();
        let before = served(&worker.shared).unwrap_or(0);
        assert!(worker.step().is_continue());
        served(&worker.shared).unwrap_or(0) - before
    }

    #[test]
    fn small_frame_on_the_socket_overtakes_the_backlog_after_one_turn() {
        let (mut worker, key) = busy_worker();
        send_small_frame(&worker.shared, &key);

        // The turn after the small frame is a short one, unless the test has stalled meanwhile.
        let served = [(); 3].map(|()| step(&mut worker));
        assert!(matches!(served, [4, 1, 1 | 4]), "{served:?}");
    }

    #[test]
    fn busy_worker_skips_a_reader_that_is_in_use() {
        let (mut worker, key) = busy_worker();
        send_small_frame(&worker.shared, &key);

        let readers = worker.readers.clone();
        let in_use = readers.socket.lock();
        assert_eq!(step(&mut worker), 4);
        drop(in_use);

        // The frame is still on the socket, and is read after the next turn.
        assert_eq!(step(&mut worker), 4);
        assert_eq!(step(&mut worker), 1);
    }

    #[test]
    fn leader_and_followers_exit_when_the_tunnel_stops() {
        let (shared, key, events) = testing::tunnel();
        let readers = Arc::new(Readers::new(ME));
        let header = BodyHeader::new(BodyKind::Frame(Gso::None), VNI);
        let packet = key.seal_to_vec(0, &header, &frame(1));

        thread::scope(|scope| {
            for _ in 0..3 {
                let worker = Worker::new(shared.clone(), readers.clone());
                scope.spawn(|| worker.run());
            }

            // An event shows that one of the idle workers was watching the socket.
            let address = shared.socket.local_addr().unwrap();
            shared.socket.send_one(address, &packet).unwrap();
            events.recv().unwrap();
            shared.stop();
        });
    }
}
