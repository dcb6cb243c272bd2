//! Reads frames from the TAP devices and sorts them into flows.

use std::io::{self, ErrorKind};

use super::buffers::BUFFER_SIZE;
use super::job::Job;
use super::shared::Shared;
use crate::linux::tap::{Tap, VNET_HEADER};
use crate::tunnel::packet::flow::{Classifier, FlowId};
use crate::tunnel::path::table::Segment;

/// Maximum number of frames read from one TAP between turns.
const MAX_READ_BATCH: usize = 64;
/// Number of bytes after which a batch ends. Reading about twice as much as a turn sends still
/// drains the kernel's queue, while a burst is encrypted before it has left the CPU's cache.
const MAX_READ_BYTES: usize = 240 * 1024;

/// The reading side of all TAP devices. One worker at a time uses it, which fixes the order of each
/// flow's frames.
pub(crate) struct TapReader {
    classifier: Classifier,
    buffer: Vec<u8>,
    jobs: Vec<(FlowId, Job)>,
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
        let (tap, vni) = (&segment.tap, segment.vni.get());
        let mut bytes = 0;
        while self.jobs.len() < MAX_READ_BATCH && bytes < MAX_READ_BYTES {
            if let Err(error) = tap.read(&mut self.buffer) {
                self.handle_error(shared, tap, &error);
                break;
            }
            let frame = self.buffer.get(VNET_HEADER..).unwrap_or_default();
            bytes += frame.len();
            let flow = self.classifier.classify(vni, frame);
            let buffer = shared.buffers.take(&mut self.buffer);
            self.jobs.push((flow, Job::Send { vni, buffer }));
        }
        shared.scheduler.push(&mut self.jobs);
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
    use std::net::Ipv4Addr;

    use super::*;
    use crate::linux::netlink::Netlink;
    use crate::linux::netns::NetNs;
    use crate::linux::packet::PacketSocket;
    use crate::linux::udp::UdpSocket;
    use crate::tunnel::events::Events;

    #[test]
    #[cfg_attr(not(feature = "root-tests"), ignore = "needs root")]
    fn only_a_deleted_device_is_no_longer_polled() {
        let namespace = NetNs::anonymous().unwrap();
        let tap = Tap::open("tap0", &namespace).unwrap();
        let mut netlink = Netlink::open(&namespace).unwrap();
        netlink.set_link_up("tap0", "").unwrap();
        let index = netlink.link("tap0").unwrap().unwrap().index;

        let socket = UdpSocket::bind(Some(Ipv4Addr::LOCALHOST.into()), 0).unwrap();
        let shared = Shared::new(socket, Events::new(drop)).unwrap();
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
