//! Reads frames from the taps and sorts them into queues.

use std::io::{self, ErrorKind};

use weave_linux::tap::{Tap, VNET_HEADER};

use super::budget::Budget;
use super::buffers::{BufferPool, LARGE_BUFFER_SIZE};
use super::forwarder::Forwarder;
use super::job::Queued;
use super::shared::Shared;
use crate::packet::classifier::Classifier;
use crate::path::table::{Segment, Table};
use crate::stats::DropReason;

/// Number of jobs after which a batch ends. Flooding or splitting makes many jobs of one frame.
const MAX_JOBS: usize = 2048;

/// The reading side of all taps. One worker at a time uses it, which fixes the order of each
/// queue's frames.
pub(crate) struct TapReader {
    classifier: Classifier,
    buffer: Vec<u8>,
    jobs: Vec<Queued>,
    /// The scheduler's backlog after the last batch.
    backlog: usize,
    /// Number of frames that the kernel failed to deliver.
    lost: u64,
}

impl TapReader {
    pub(crate) fn new() -> Self {
        Self {
            classifier: Classifier::new(),
            buffer: Vec::with_capacity(LARGE_BUFFER_SIZE),
            jobs: Vec::new(),
            backlog: 0,
            lost: 0,
        }
    }

    /// Reads one batch of a segment's frames without blocking, and queues them.
    pub(crate) fn read(&mut self, shared: &Shared, table: &Table, segment: &Segment) {
        let forwarder = Forwarder {
            table,
            drops: &shared.drops,
            vni: segment.vni.get(),
            forwarding: &segment.forwarding,
        };
        let tap = &segment.tap;
        let result = self.read_batch(&shared.buffers, &forwarder, |buffer| tap.read(buffer));
        if let Err(error) = result {
            self.handle_error(shared, tap, &error);
        }

        self.backlog = shared.scheduler.push(&mut self.jobs);
    }

    /// Turns frames into jobs until the batch is full or `read_frame` fails.
    fn read_batch(
        &mut self,
        buffers: &BufferPool,
        forwarder: &Forwarder<'_>,
        mut read_frame: impl FnMut(&mut Vec<u8>) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut budget = Budget::new(self.backlog);
        while !budget.is_spent() && self.jobs.len() < MAX_JOBS {
            read_frame(&mut self.buffer)?;
            let frame = self.buffer.get(VNET_HEADER..).unwrap_or_default();
            budget.spend(frame.len());

            let queue = self.classifier.classify(forwarder.vni, frame);
            forwarder.forward(queue, buffers.take(&mut self.buffer), &mut self.jobs);
        }
        Ok(())
    }

    fn handle_error(&mut self, shared: &Shared, tap: &Tap, error: &io::Error) {
        use ErrorKind::{Interrupted, NetworkDown, WouldBlock};
        if matches!(error.kind(), WouldBlock | Interrupted | NetworkDown) {
            return;
        }

        // The kernel has dropped one frame. A container may be able to repeat that at will.
        shared.drops.count(DropReason::DeviceFailed);
        self.lost += 1;
        if self.lost.is_power_of_two() {
            let lost = self.lost;
            tracing::warn!(tap = tap.name(), %error, lost, "cannot read a frame from tap");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Instant;

    use weave_common::forwarding::{Forwarding, Via};
    use weave_linux::netlink::Netlink;
    use weave_linux::netns::NetNs;
    use weave_linux::packet::PacketSocket;

    use super::*;
    use crate::fair_queue::{FairQueue, Turn};
    use crate::io::budget::{MAX_READS, MIN_BYTES};
    use crate::io::job::Job;
    use crate::io::outlet::Outlet;
    use crate::io::testing::{self, PEER, SUPER_FRAME, VNI, frame};
    use crate::packet::classifier::QueueId;

    /// Reads one batch from a device that has `frames` queued. Returns the queue and the job of
    /// each frame.
    fn read_batch(
        reader: &mut TapReader,
        frames: &mut impl Iterator<Item = Vec<u8>>,
    ) -> Vec<(QueueId, Job)> {
        let (shared, ..) = testing::tunnel();
        let forwarder = Forwarder {
            table: &shared.table(),
            drops: &shared.drops,
            vni: VNI,
            forwarding: &Forwarding {
                flood: Arc::new([Via::Tunnel(PEER)].into()),
                ..Forwarding::default()
            },
        };
        let _ = reader.read_batch(&shared.buffers, &forwarder, |buffer| {
            let frame = frames.next().ok_or(ErrorKind::WouldBlock)?;
            *buffer = [&[0; VNET_HEADER][..], &frame].concat();
            Ok(())
        });

        let jobs = reader.jobs.drain(..);
        jobs.map(|queued| (queued.queue, queued.job)).collect()
    }

    fn frame_of(job: Job) -> Vec<u8> {
        job.into_buffer().unwrap().split_off(VNET_HEADER)
    }

    #[test]
    fn frames_are_sorted_into_queues_in_order() {
        let sent = [frame(1), frame(2), frame(1)];
        let jobs = read_batch(&mut TapReader::new(), &mut sent.iter().cloned());

        let (queues, frames): (Vec<_>, Vec<_>) = jobs
            .into_iter()
            .map(|(queue, job)| (queue, frame_of(job)))
            .unzip();
        assert_eq!(frames, sent);
        assert_eq!(queues[0], queues[2]);
        assert_ne!(queues[0], queues[1]);
    }

    #[test]
    fn flood_is_read_in_bounded_batches_without_loss() {
        let super_frames = MIN_BYTES.div_ceil(SUPER_FRAME);
        for (len, batch) in [(100, MAX_READS), (SUPER_FRAME, super_frames)] {
            let mut reader = TapReader::new();
            let mut frames = std::iter::repeat_n(vec![0; len], 2 * batch + 1);

            let batches = [(); 3].map(|()| read_batch(&mut reader, &mut frames).len());
            assert_eq!(batches, [batch, batch, 1]);
        }
    }

    /// The device's FIFO holds a flood, and behind it one frame of another flow.
    #[test]
    fn sparse_frame_overtakes_a_flood_in_the_device() {
        for (len, count, most_ahead) in [(1342, 400, 0), (1342, 4000, 600), (SUPER_FRAME, 400, 150)]
        {
            let mut bulk = frame(1);
            bulk.resize(len, 0);
            let mut device = std::iter::repeat_n(bulk, count).chain([frame(2)]);

            let (mut reader, now) = (TapReader::new(), Instant::now());
            let mut queues = FairQueue::<Job, Arc<Outlet>>::new();
            let (mut turn, mut sent) = (Turn::new(), Vec::new());
            while !sent.contains(&frame(2).len()) {
                for (queue, job) in read_batch(&mut reader, &mut device) {
                    queues.push(None, queue, job.cost(), job, now);
                }
                reader.backlog = queues.backlog();

                assert!(queues.start(&mut turn, now));
                sent.extend(turn.items.drain(..).map(|job| frame_of(job).len()));
                queues.finish(&mut turn, now);
            }

            let ahead = sent.iter().take_while(|sent| **sent == len).count();
            assert!(
                ahead <= most_ahead,
                "{ahead} of {count} frames of {len} bytes"
            );
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn a_deleted_device_does_not_stay_readable() {
        let namespace = NetNs::anonymous().unwrap();
        let tap = Tap::open("tap0", &namespace).unwrap();
        let mut netlink = Netlink::open(&namespace).unwrap();
        netlink.set_link_up("tap0", "").unwrap();
        let index = netlink.link("tap0").unwrap().unwrap().index;

        let (shared, ..) = testing::tunnel();
        shared.poller.add(&tap);
        let is_ready = || {
            let mut ready = Vec::new();
            shared.poller.poll(false, &mut ready);
            ready.contains(&tap.descriptor())
        };

        let mut reader = TapReader::new();
        while is_ready() {
            let _ = tap.read(&mut reader.buffer);
        }
        let sender = PacketSocket::open(&namespace).unwrap();
        let polled = (0..3000).any(|_| {
            sender.send(index, &[0xff; 60]).unwrap();
            std::thread::sleep(std::time::Duration::from_millis(10));
            is_ready()
        });
        assert!(polled && tap.is_attached());

        netlink.delete_link("tap0").unwrap();
        assert!(!tap.is_attached());
        let error = tap.read(&mut reader.buffer).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::NetworkDown);
        while tap.read(&mut reader.buffer).is_ok() {}
        assert!(!is_ready());
    }
}
