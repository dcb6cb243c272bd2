//! The tunnel: an encrypted, authenticated user-space transport for container traffic over UDP.
//!
//! Each segment's bridge has a TAP port. Frames on it may be GSO super-frames, which hold many
//! segments behind one set of headers. There are two kinds of thread:
//!
//! - Workers move frames from the TAPs and packets from the UDP socket into per-flow queues, and
//!   serve those queues fairly. They segment, encrypt and send the frames, and they decrypt,
//!   coalesce and deliver the packets.
//! - The control thread handles keys, probes and everything else that is not per-packet work.
//!
//! Keys are negotiated end to end over the mesh, so a relay cannot decrypt the packets that it
//! forwards. [`packet::wire`] describes the wire format and what an eavesdropper can learn.
//!
//! [`crypto`], [`packet`], [`path`] and `fair_queue` are sans-IO. The threads are in [`io`] and
//! `control`.

mod control;
pub mod crypto;
mod events;
mod fair_queue;
#[cfg(test)]
mod golden;
pub mod io;
pub mod packet;
pub mod path;
pub mod stats;
mod status;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::sync::mpsc::{self, channel, sync_channel};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use bytes::Bytes;
use rand::SeedableRng;
use rand_chacha::ChaCha20Rng;
use thiserror::Error;

use self::control::{Control, Input};
use self::crypto::cipher::{Cipher, RawKey};
use self::crypto::handshake::Identity;
use self::crypto::key_rotation::PeerKeys;
use self::events::Events;
use self::io::shared::Shared;
use self::io::stream::StreamAddresses;
use self::io::worker::{Readers, Worker};
use self::packet::frame::ETHERNET;
use self::path::table::{Path, Segment};
pub use self::status::{TunnelPeerStatus, TunnelStatus};
use crate::common::forwarding::Forwarding;
use crate::common::types::{PeerId, SegmentId, Vni};
use crate::linux::tap::{Tap, TapOffloads};
use crate::linux::udp::UdpSocket;

/// Default UDP port of the tunnel. Weave Net used the same port for encrypted traffic.
pub const PORT: u16 = 6783;
/// Maximum default number of workers. Only one worker at a time can read from the kernel in each
/// direction, so more workers would mostly wait.
const MAX_DEFAULT_WORKERS: usize = 8;
/// Timeout for a response from the control thread.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// Tunnel configuration.
pub struct TunnelConfig {
    /// ID of the local peer.
    pub peer: PeerId,
    /// Static X25519 private key. The peer ID is derived from its public key.
    pub static_key: RawKey,
    /// Local address to listen on, or `None` for all addresses.
    pub address: Option<IpAddr>,
    /// The UDP port to listen on.
    pub port: u16,
    /// Local addresses that stand in for peers reached over TCP.
    pub streams: StreamAddresses,
    /// Number of worker threads, or `None` for one per CPU, up to eight.
    pub workers: Option<NonZeroUsize>,
}

/// Error returned by tunnel operations.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum TunnelError {
    /// The UDP socket could not be bound.
    #[error("cannot listen on UDP port {port}: {source}; is another program using it?")]
    Listen {
        /// The UDP port.
        port: u16,
        /// The kernel's error.
        source: std::io::Error,
    },
    /// A thread, or a file descriptor that it needs, could not be created.
    #[error("cannot start the tunnel's threads: {0}")]
    Thread(#[source] std::io::Error),
    /// The control thread did not respond in time.
    #[error("the tunnel's control thread did not respond within {STATUS_TIMEOUT:?}")]
    Unresponsive,
}

impl TunnelError {
    /// Returns advice for the operator on how to fix the error.
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Listen { .. } => {
                "stop the other program, or set WEAVE_PORT to a different port on all hosts"
            }
            Self::Thread(_) => {
                "raise this host's thread and open file limits; the daemon retries automatically"
            }
            Self::Unresponsive => "restart the daemon; containers keep their addresses",
        }
    }
}

/// Routing information for a peer, as provided by the mesh.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PeerRoute {
    /// The peer's underlay address. The source address of the peer's packets overrides it.
    pub address: Option<SocketAddr>,
    /// Next hop to use while the direct path is down. The relay must itself be registered with
    /// [`Tunnel::set_peer`] and have an address.
    pub relay: Option<PeerId>,
}

/// The path currently used to reach a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PathState {
    /// The peer does not reply to probes on any path.
    Down,
    /// Packets are sent directly to this address.
    Direct(SocketAddr),
    /// Packets are relayed through this peer.
    Relayed(PeerId),
    /// Packets are carried over a TCP connection.
    OverTcp,
}

/// Notification from the tunnel to the daemon.
///
/// Notifications are delivered on the control thread, so the handler must not block.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// A [`TUNNEL`](crate::mesh::Kind::TUNNEL) message to send to a peer over the mesh, on a
    /// best-effort basis.
    Message(PeerId, Bytes),
    /// The path to a peer changed.
    Path(PeerId, PathState),
    /// A packet could not be relayed because there is no route to this peer. May be reported
    /// repeatedly.
    Unrouted(PeerId),
    /// A peer reported the source address from which it receives this host's packets.
    ObservedAddress(PeerId, SocketAddr),
}

/// Handle to the running tunnel. Dropping it stops the tunnel.
pub struct Tunnel {
    inputs: mpsc::Sender<Input>,
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

impl Tunnel {
    /// Binds the UDP socket and spawns the threads. Must be called in the host network namespace.
    ///
    /// # Errors
    /// Fails if the port is in use or the threads cannot be spawned.
    pub fn start(
        config: TunnelConfig,
        output: impl Fn(Output) + Send + 'static,
    ) -> Result<Self, TunnelError> {
        let socket = UdpSocket::bind(config.address, config.port).map_err(|source| {
            let port = config.port;
            TunnelError::Listen { port, source }
        })?;
        let (inputs, queue) = channel();
        let event_inputs = inputs.clone();
        // Sending fails only during shutdown, when events no longer matter.
        let events = Events::new(move |event| drop(event_inputs.send(Input::Event(event))));
        let shared = Arc::new(Shared::new(socket, events).map_err(TunnelError::Thread)?);
        let mut tunnel = Self {
            inputs,
            shared: shared.clone(),
            threads: Vec::new(),
        };
        let me = config.peer;
        let identity = Identity {
            static_key: config.static_key,
            peer: me,
            cipher: Cipher::preferred(),
        };
        let control = Control {
            me,
            keys: PeerKeys::new(identity, ChaCha20Rng::from_seed(rand::random())),
            shared: shared.clone(),
            output: Box::new(output),
            peers: BTreeMap::new(),
            segments: BTreeMap::new(),
            receive: BTreeMap::new(),
            streams: config.streams,
            probers: 0,
            active: BTreeSet::new(),
            keys_deadline: None,
            dirty: false,
        };
        tunnel.spawn("weave-control", move || control.run(&queue))?;
        let cpus = thread::available_parallelism().map_or(1, NonZeroUsize::get);
        let workers = config
            .workers
            .map_or(cpus.min(MAX_DEFAULT_WORKERS), NonZeroUsize::get);
        let readers = Arc::new(Readers::new(me));
        for number in 0..workers {
            let worker = Worker::new(shared.clone(), readers.clone());
            tunnel.spawn(&format!("weave-worker{number}"), move || worker.run())?;
        }
        Ok(tunnel)
    }

    /// Adds or updates a segment. `tap` must be a port of the segment's bridge.
    ///
    /// Frames are forwarded according to `forwarding`. VXLAN next hops are left to the kernel.
    pub fn set_segment(&self, id: SegmentId, vni: Vni, tap: Arc<Tap>, forwarding: Forwarding) {
        let segment = Segment {
            vni,
            tap,
            forwarding,
        };
        self.command(|control, _| control.set_segment(id, segment));
    }

    /// Removes a segment from the tunnel without deleting its TAP device.
    pub fn remove_segment(&self, segment: &SegmentId) {
        let segment = segment.clone();
        self.command(move |control, _| control.remove_segment(&segment));
    }

    /// Adds or updates a peer, negotiating keys and probing paths as needed.
    ///
    /// Call this again whenever the mesh reports the peer as reachable.
    pub fn set_peer(&self, peer: PeerId, route: PeerRoute) {
        self.command(move |control, now| control.set_peer(peer, route, now));
    }

    /// Sets the local address through which `peer` is reached over TCP.
    pub fn set_stream(&self, peer: PeerId, stream: SocketAddr) {
        self.command(move |control, _| control.set_stream(peer, stream));
    }

    /// Probes the paths to these peers. Paths that are not probed are assumed to still work.
    ///
    /// Must be called every second, because it also drives key rotation and frees spare buffers.
    pub fn verify(&self, peers: BTreeSet<PeerId>) {
        self.command(move |control, now| control.verify(&peers, now));
    }

    /// Returns the peers that were sent unicast frames or relayed packets since the last call.
    pub fn take_used(&self) -> BTreeSet<PeerId> {
        let table = self.shared.table();
        table
            .peers
            .iter()
            .filter(|peer| peer.counters.take_used())
            .map(|peer| peer.id)
            .collect()
    }

    /// Removes a peer and discards its keys.
    pub fn remove_peer(&self, peer: PeerId) {
        self.command(move |control, now| control.forget(peer, now));
    }

    /// Handles a [`TUNNEL`](crate::mesh::Kind::TUNNEL) message received from a peer.
    pub fn handle_mesh_message(&self, from: PeerId, payload: Bytes) {
        self.command(move |control, now| control.handle_message(from, &payload, now));
    }

    /// Returns the current status.
    ///
    /// # Errors
    /// Fails if the control thread does not respond within two seconds.
    pub fn status(&self) -> Result<TunnelStatus, TunnelError> {
        let (reply, response) = sync_channel(1);
        self.command(move |control, now| {
            // The caller may have timed out.
            let _ = reply.try_send(control.peer_statuses(now));
        });
        let peers = response.recv_timeout(STATUS_TIMEOUT);
        let table = self.shared.table();
        let all_taps = |has: fn(TapOffloads) -> bool| {
            let mut taps = table.segments.iter().map(|segment| segment.tap.offloads());
            !table.segments.is_empty() && taps.all(has)
        };
        let offloads = [
            ("udp_segment", self.shared.socket.segmentation()),
            ("udp_gro", self.shared.socket.aggregation()),
            ("tap_checksum", all_taps(|tap| tap.checksum)),
            ("tap_tcp", all_taps(|tap| tap.tcp)),
            ("tap_udp", all_taps(|tap| tap.udp)),
        ];
        let in_use = offloads.into_iter().filter(|(_, in_use)| *in_use);
        Ok(TunnelStatus {
            listening: self.shared.socket.local_addr().ok(),
            offloads: in_use.map(|(name, _)| name.to_owned()).collect(),
            peers: peers.map_err(|_| TunnelError::Unresponsive)?,
            drops: self.shared.drops.snapshot(),
            congestion_drops: self.shared.scheduler.dropped(),
            problem: None,
        })
    }

    fn command(&self, command: impl FnOnce(&mut Control, Instant) + Send + 'static) {
        // Cannot fail: the control thread runs until `drop` stops it.
        let _ = self.inputs.send(Input::Command(Box::new(command)));
    }

    fn spawn(
        &mut self,
        name: &str,
        drive: impl FnOnce() + Send + 'static,
    ) -> Result<(), TunnelError> {
        let thread = thread::Builder::new().name(name.to_owned()).spawn(drive);
        self.threads.push(thread.map_err(TunnelError::Thread)?);
        Ok(())
    }
}

impl fmt::Debug for Tunnel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tunnel").finish_non_exhaustive()
    }
}

impl Drop for Tunnel {
    fn drop(&mut self) {
        self.shared.stop();
        let _ = self.inputs.send(Input::Stop);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

/// Returns the size of the largest untagged IP packet that fits into one datagram on `path`.
fn inner_mtu(path: &Path) -> u16 {
    let inner = path.capacity().saturating_sub(ETHERNET);
    u16::try_from(inner).unwrap_or(u16::MAX)
}

/// Returns the number of fragments needed for `len` bytes, or `None` if it exceeds 255 or
/// `capacity` is zero.
fn fragment_count(len: usize, capacity: usize) -> Option<u8> {
    if capacity == 0 {
        return None;
    }
    u8::try_from(len.div_ceil(capacity)).ok()
}
