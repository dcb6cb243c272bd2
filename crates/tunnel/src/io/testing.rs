//! Fixtures for the tests of the workers' stages.

use std::net::Ipv4Addr;
use std::sync::{Arc, mpsc};

use weave_common::types::PeerId;
use weave_linux::tap::VnetHeader;
use weave_linux::udp::UdpSocket;
use zeroize::Zeroizing;

use super::job::{Frame, Job, Queued};
use super::shared::Shared;
use crate::crypto::cipher::Cipher;
use crate::crypto::seal::{ReceiveKey, SendKey};
use crate::events::{Event, Events};
use crate::packet::classifier::QueueId;
use crate::packet::frame::tests::packet;
use crate::packet::frame::{Layout, TCP, Version};
use crate::path::table::{PeerEntry, Table};

pub(super) const ME: PeerId = PeerId::from_bytes([2; 16]);
pub(super) const PEER: PeerId = PeerId::from_bytes([1; 16]);
/// A VNI for which there is no segment.
pub(super) const VNI: u32 = 5;
pub(super) const SUPER_FRAME: usize = 64 * 1024;

/// Returns the state of a tunnel on a loopback port, the key with which [`PEER`] sends to it, and
/// its events.
pub(super) fn tunnel() -> (Arc<Shared>, SendKey, mpsc::Receiver<Event>) {
    let socket = UdpSocket::bind(Some(Ipv4Addr::LOCALHOST.into()), 0).unwrap();
    let (sender, events) = mpsc::channel();
    let send = move |event| {
        let _ = sender.send(event);
    };
    let shared = Shared::new(socket, Events::new(send)).unwrap();

    let raw = Zeroizing::new([7; 32]);
    let key = Arc::new(ReceiveKey::new(Cipher::Aes256Gcm, &raw, PEER, 9));
    let peers = [PeerEntry::new(PEER)].into();
    shared.publish(Table::default().with_peers(peers, &[(9, key)].into()));

    (
        Arc::new(shared),
        SendKey::new(Cipher::Aes256Gcm, &raw, 9),
        events,
    )
}

/// Returns a small TCP frame. Frames with different values of `port` belong to different queues.
pub(super) fn frame(port: u8) -> Vec<u8> {
    let mut frame = packet(Version::V4, TCP, 0, &[port; 100]);
    let l4 = Layout::parse(&frame).unwrap().l4;
    frame[l4] = port;
    frame
}

/// Returns a job that sends `len` bytes on [`VNI`].
pub(super) fn job(queue: u64, len: usize) -> Queued {
    let frame = Frame {
        vni: VNI,
        vnet: VnetHeader::default(),
        buffer: Arc::new(vec![0; len]),
        part: crate::packet::gso::Part::WHOLE,
    };
    Queued {
        outlet: None,
        queue: QueueId(queue),
        job: Job::Send { to: PEER, frame },
    }
}
