//! The worker threads, which do all per-packet work in both directions.

use std::os::fd::{AsRawFd, RawFd};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use super::delivery::deliver;
use super::forwarder::Forwarder;
use super::job::Job;
use super::scheduler::Next;
use super::shared::Shared;
use super::socket_reader::SocketReader;
use super::tap_reader::TapReader;
use crate::common::types::PeerId;
use crate::tunnel::fair_queue::Turn;
use crate::tunnel::stats::DropReason;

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
    forwarder: Forwarder,
}

impl Worker {
    pub(crate) fn new(shared: Arc<Shared>, readers: Arc<Readers>) -> Self {
        Self {
            forwarder: Forwarder::new(shared.clone()),
            shared,
            readers,
        }
    }

    /// Alternates between reading input and serving a turn, until the tunnel is stopped.
    pub(crate) fn run(mut self) {
        let shared = self.shared.clone();
        let (mut turn, mut ready) = (Turn::new(), Vec::new());
        loop {
            let next = shared
                .scheduler
                .run_turn(&mut turn, |jobs| self.serve(jobs));
            if next == Next::Stop {
                return;
            }
            let idle = next == Next::Wait;
            shared.poller.poll(idle, &mut ready);
            if idle {
                shared.scheduler.resign();
            }
            for descriptor in &ready {
                self.read(*descriptor, idle);
            }
        }
    }

    fn read(&self, descriptor: RawFd, idle: bool) {
        let shared = &*self.shared;
        if descriptor == shared.socket.as_raw_fd() {
            if let Some(mut reader) = acquire(&self.readers.socket, idle) {
                reader.read(shared);
            }
            return;
        }
        let table = shared.table();
        if let Some(&index) = table.taps.get(&descriptor)
            && let Some(mut reader) = acquire(&self.readers.taps, idle)
        {
            reader.read(shared, &table.segments[index]);
        }
    }

    fn serve(&mut self, jobs: &mut Vec<Job>) {
        // Getting the table during the turn ensures that a flow never returns to an older path.
        let table = self.shared.table();
        for job in jobs.iter_mut() {
            if let Job::Send { vni, buffer } = job {
                match table.vnis.get(vni) {
                    Some(&index) => self.forwarder.forward(&table, index, buffer),
                    None => self.shared.drops.count(DropReason::NoSegment),
                }
            }
        }
        self.forwarder.flush(&table);
        deliver(&table, &self.shared.drops, jobs);
        for job in jobs.drain(..) {
            self.shared.buffers.put(job.into_buffer());
        }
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
