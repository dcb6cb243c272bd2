//! Reads frames from the TAP devices and sorts them into queues.

use std::io::{self, ErrorKind};

use super::buffers::{BUFFER_SIZE, BufferPool};
use super::job::Job;
use super::shared::Shared;
use crate::linux::tap::{Tap, VNET_HEADER};
use crate::tunnel::packet::classifier::{Classifier, QueueId};
use crate::tunnel::path::table::Segment;

/// Maximum number of frames read from one TAP between turns.
const MAX_READ_BATCH: usize = 64;
/// Number of bytes after which a batch ends. Reading about twice as much as a turn sends still
/// drains the kernel's queue, while a burst is encrypted before it has left the CPU's cache.
const MAX_READ_BYTES: usize = 240 * 1024;

/// The reading side of all TAP devices. One worker at a time uses it, which fixes the order of each
/// queue's frames.
pub(crate) struct TapReader {
    classifier: Classifier,
    buffer: Vec<u8>,
    jobs: Vec<(QueueId, Job)>,
    /// Number of frames that the kernel failed to deliver.
    lost: u64,
}

impl TapReader {
    pub(crate) fn new() -> Self {
        Self {
            classifier: Classifier::new(),
            buffer: Vec::with_capacity(BUFFER_SIZE),
            jobs: Vec::new(),
            lost: 0,
        }
    }

    /// Reads one batch of a segment's frames without blocking, and queues them.
    pub(crate) fn read(&mut self, shared: &Shared, segment: &Segment) {
        let tap = &segment.tap;
        let result = self.read_batch(&shared.buffers, segment.vni.get(), |buffer| {
            tap.read(buffer)
        });
        if let Err(error) = result {
            self.handle_error(shared, tap, &error);
        }

        shared.scheduler.push(&mut self.jobs);
    }

    /// Turns frames into jobs until the batch is full or `read_frame` fails.
    fn read_batch(
        &mut self,
        buffers: &BufferPool,
        vni: u32,
        mut read_frame: impl FnMut(&mut Vec<u8>) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut bytes = 0;
        while self.jobs.len() < MAX_READ_BATCH && bytes < MAX_READ_BYTES {
            read_frame(&mut self.buffer)?;
            let frame = self.buffer.get(VNET_HEADER..).unwrap_or_default();
            bytes += frame.len();

            let queue = self.classifier.classify(vni, frame);
            let buffer = buffers.take(&mut self.buffer);
            self.jobs.push((queue, Job::Send { vni, buffer }));
        }
        Ok(())
    }

    fn handle_error(&mut self, shared: &Shared, tap: &Tap, error: &io::Error) {
        if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) {
            return;
        }

        // A deleted device stays readable, and the workers would spin on it.
        let name = tap.name();
        if !tap.is_attached() {
            tracing::warn!(tap = name, %error, "cannot read from TAP device; it is gone");
            shared.poller.remove(tap);
            return;
        }

        // The kernel has dropped one frame. A container may be able to repeat that at will.
        self.lost += 1;
        if self.lost.is_power_of_two() {
            let lost = self.lost;
            tracing::warn!(tap = name, %error, lost, "cannot read a frame from TAP device");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::linux::netlink::Netlink;
    use crate::linux::netns::NetNs;
    use crate::linux::packet::PacketSocket;
    use crate::tunnel::io::testing::{self, SUPER_FRAME, VNI, frame};

    /// Reads one batch from a device that has `frames` queued. Returns the queue and the frame of
    /// each job.
    fn read_batch(
        reader: &mut TapReader,
        frames: &mut impl Iterator<Item = Vec<u8>>,
    ) -> Vec<(QueueId, Vec<u8>)> {
        let _ = reader.read_batch(&BufferPool::default(), VNI, |buffer| {
            let frame = frames.next().ok_or(ErrorKind::WouldBlock)?;
            *buffer = [&[0; VNET_HEADER][..], &frame].concat();
            Ok(())
        });

        let jobs = reader.jobs.drain(..);
        jobs.map(|(queue, job)| (queue, job.into_buffer().split_off(VNET_HEADER)))
            .collect()
    }

    #[test]
    fn frames_are_sorted_into_queues_in_order() {
        let sent = [frame(1), frame(2), frame(1)];
        let jobs = read_batch(&mut TapReader::new(), &mut sent.iter().cloned());

        let (queues, frames): (Vec<_>, Vec<_>) = jobs.into_iter().unzip();
        assert_eq!(frames, sent);
        assert_eq!(queues[0], queues[2]);
        assert_ne!(queues[0], queues[1]);
    }

    #[test]
    fn flood_is_read_in_bounded_batches_without_loss() {
        let super_frames = MAX_READ_BYTES.div_ceil(SUPER_FRAME);
        for (len, batch) in [(100, MAX_READ_BATCH), (SUPER_FRAME, super_frames)] {
            let mut reader = TapReader::new();
            let mut frames = std::iter::repeat_n(vec![0; len], 2 * batch + 1);

            let batches = [(); 3].map(|()| read_batch(&mut reader, &mut frames).len());
            assert_eq!(batches, [batch, batch, 1]);
        }
    }

    #[test]
    #[cfg_attr(not(feature = "root-tests"), ignore = "needs root")]
    fn only_a_deleted_device_is_no_longer_polled() {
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
        reader.handle_error(&shared, &tap, &ErrorKind::InvalidInput.into());
        let sender = PacketSocket::open(&namespace).unwrap();
        let polled = (0..3000).any(|_| {
            sender.send(index, &[0xff; 60]).unwrap();
            std::thread::sleep(std::time::Duration::from_millis(10));
            is_ready()
        });
        assert!(polled);

        netlink.delete_link("tap0").unwrap();
        let error = tap.read(&mut reader.buffer).unwrap_err();
        reader.handle_error(&shared, &tap, &error);
        assert!(!is_ready());
    }
}
