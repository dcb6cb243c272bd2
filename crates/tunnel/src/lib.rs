//! The tunnel: an encrypted, authenticated user-space transport for container traffic over UDP.
//!
//! Each segment's bridge has a [`Tap`]. Frames on it may be GSO super-frames, which hold the
//! payloads of many packets behind one set of headers. Most of the cost is per packet rather than
//! per byte, so frames stay coalesced for as long as possible, using GSO and GRO on both the tap
//! and the UDP socket. There are two kinds of thread:
//!
//! - Workers move frames from the taps and packets from the UDP socket into queues, and serve those
//!   queues fairly. They split, encrypt and send the frames, and they decrypt, coalesce and deliver
//!   the packets.
//! - The control thread handles keys, probes and everything else that is not per-packet work.
//!
//! Keys are negotiated end to end over the mesh, so a relay cannot decrypt the packets that it
//! forwards. `packet::wire` describes the wire format and what an eavesdropper can learn.
//!
//! `crypto`, `packet`, `path` and `fair_queue` are sans-IO. The threads are in `io` and `control`.
//!
//! Start reading at [`Tunnel`], which starts those threads.

mod control;
mod crypto;
mod events;
mod fair_queue;
#[cfg(any(test, feature = "test-utils"))]
pub mod fuzz;
#[cfg(test)]
mod golden;
pub mod io;
pub mod packet;
pub mod path;
mod stats;
mod status;

use std::collections::BTreeSet;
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
use weave_common::forwarding::Forwarding;
use weave_common::types::{Mac, PeerId, SegmentId, Vni};
use weave_linux::tap::{self, Tap};
use weave_linux::udp::UdpSocket;

use self::control::{Control, Input};
use self::crypto::cipher::{Cipher, RawKey};
use self::crypto::handshake::Identity;
use self::crypto::key_rotation::PeerKeys;
use self::events::Events;
use self::io::shared::Shared;
pub use self::io::stream::StreamAddresses;
use self::io::worker::{Readers, Worker};
pub use self::packet::wire::OVERHEAD;
use self::path::table::Segment;
pub use self::status::{TunnelPeerStatus, TunnelStatus};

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
    #[error("cannot listen on UDP port {port}: {}", weave_linux::tcp::bind_failure(.source))]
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
            Self::Listen { source, .. }
                if source.kind() == std::io::ErrorKind::AddrNotAvailable =>
            {
                weave_linux::tcp::MISSING_ADDRESS_REMEDY
            }
            Self::Listen { .. } => {
                "stop the program that uses the port, or set WEAVE_PORT to a different port on all hosts"
            }
            Self::Thread(_) => {
                "raise this host's thread and open file limits; the daemon retries automatically"
            }
            Self::Unresponsive => "restart the daemon; containers keep their addresses",
        }
    }
}

/// The UDP paths over which the tunnel may try to reach a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PeerPaths {
    /// The peer's underlay address. The source address of the peer's packets overrides it.
    pub address: Option<SocketAddr>,
    /// An address that overrides all others for as long as it replies to probes.
    pub preferred: Option<SocketAddr>,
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
    /// A `TUNNEL` message to send to a peer over the mesh, on a
    /// best-effort basis.
    Message(PeerId, Bytes),
    /// The path to a peer changed.
    Path(PeerId, PathState),
    /// A packet could not be relayed because this peer has no paths. May be reported
    /// repeatedly.
    RelayRequested(PeerId),
    /// A peer reported the source address from which it receives this host's packets.
    ObservedAddress(PeerId, SocketAddr),
    /// A peer has replied to the [heartbeat](Tunnel::send_heartbeat) with this sequence number.
    HeartbeatReply(PeerId, u32),
    /// A probe on a peer's working path has timed out, which may be the start of a failure.
    ProbeMissed(PeerId),
}

/// The peers to which the tunnel has sent traffic.
#[derive(Debug, Clone, Default)]
pub struct Usage {
    /// The destinations of this host's unicast frames.
    pub own: BTreeSet<PeerId>,
    /// The destinations of the packets that this host has relayed, which include probes.
    pub relayed: BTreeSet<PeerId>,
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
        let port = config.port;
        let socket = UdpSocket::bind(config.address, port)
            .and_then(|socket| socket.allow_senders().map(|()| socket))
            .map_err(|source| TunnelError::Listen { port, source })?;

        // The control thread has a single queue for the daemon's commands and the workers' events.
        let (inputs, queue) = channel();
        let event_inputs = inputs.clone();
        let events = Events::new(move |event| {
            // Sending fails only during shutdown, when events no longer matter.
            let _ = event_inputs.send(Input::Event(event));
        });
        let shared = Arc::new(Shared::new(socket, events).map_err(TunnelError::Thread)?);

        // If a thread cannot be spawned, dropping this handle stops the earlier ones.
        let mut tunnel = Self {
            inputs,
            shared: shared.clone(),
            threads: Vec::new(),
        };

        let identity = Identity {
            static_key: config.static_key,
            peer: config.peer,
            cipher: Cipher::preferred(),
        };
        let keys = PeerKeys::new(identity, ChaCha20Rng::from_seed(rand::random()));
        let control = Control::new(config.peer, keys, shared, config.streams, Box::new(output));
        tunnel.spawn("weave-control", move || control.run(&queue))?;

        let workers = config
            .workers
            .map_or_else(default_workers, NonZeroUsize::get);
        let readers = Arc::new(Readers::new(config.peer));
        for number in 0..workers {
            let worker = Worker::new(tunnel.shared.clone(), readers.clone());
            tunnel.spawn(&format!("weave-worker{number}"), move || worker.run())?;
        }

        Ok(tunnel)
    }

    /// Adds or updates a segment. `tap` must be a port of the segment's bridge.
    ///
    /// Frames are forwarded according to `forwarding`. VXLAN next hops are left to the kernel.
    /// Only the `large_receivers` get frames of more than 64 KiB.
    pub fn set_segment(
        &self,
        id: SegmentId,
        vni: Vni,
        tap: Arc<Tap>,
        forwarding: Forwarding,
        large_receivers: Arc<BTreeSet<Mac>>,
    ) {
        let segment = Segment {
            vni,
            tap,
            forwarding,
            large_receivers,
        };
        self.command(|control, _| control.set_segment(id, segment));
    }

    /// Removes a segment from the tunnel without deleting its tap.
    pub fn remove_segment(&self, segment: &SegmentId) {
        let segment = segment.clone();
        self.command(move |control, _| control.remove_segment(&segment));
    }

    /// Adds or updates a peer, negotiating keys and probing paths as needed.
    ///
    /// Call this again whenever the mesh reports the peer as reachable.
    pub fn set_peer(&self, peer: PeerId, paths: PeerPaths) {
        self.command(move |control, now| control.set_peer(peer, paths, now));
    }

    /// Sets the local address through which `peer` is reached over TCP.
    pub fn set_stream(&self, peer: PeerId, stream: SocketAddr) {
        self.command(move |control, _| control.set_stream(peer, stream));
    }

    /// Sends a small probe on the path that frames take to `peer`. Its fate affects nothing here.
    pub fn send_heartbeat(&self, peer: PeerId, seq: u32) {
        self.command(move |control, _| control.send_heartbeat(peer, seq));
    }

    /// Stops counting a peer's past downtime as loss, because the whole host was away.
    pub fn reset_downtime(&self, peer: PeerId) {
        self.command(move |control, now| control.reset_downtime(peer, now));
    }

    /// Probes the paths to these peers. Paths that are not probed are assumed to still work.
    ///
    /// Must be called every second, because it also drives key rotation and frees spare buffers.
    pub fn verify(&self, peers: BTreeSet<PeerId>) {
        self.command(move |control, now| control.verify(&peers, now));
    }

    /// Returns the peers that were sent traffic since the last call.
    pub fn take_usage(&self) -> Usage {
        let mut usage = Usage::default();
        for peer in self.shared.table().peers.iter() {
            if peer.counters.used.take() {
                usage.own.insert(peer.id);
            }
            if peer.counters.relayed_to.take() {
                usage.relayed.insert(peer.id);
            }
        }
        usage
    }

    /// Removes a peer and discards its keys.
    pub fn remove_peer(&self, peer: PeerId) {
        self.command(move |control, now| control.remove_peer(peer, now));
    }

    /// Handles a `TUNNEL` message received from a peer.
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
        let peers = response
            .recv_timeout(STATUS_TIMEOUT)
            .map_err(|_| TunnelError::Unresponsive)?;

        Ok(TunnelStatus {
            listening: self.shared.socket.local_addr().ok(),
            offloads: self.offloads(),
            peers,
            drops: self.shared.count_drops(),
            congestion_drops: self.shared.scheduler.dropped(),
            problem: None,
        })
    }

    /// Returns the names of the offloads that the socket or all taps use.
    fn offloads(&self) -> Vec<String> {
        let has_taps = !self.shared.table().segments.is_empty();
        let offloads = [
            ("udp_segment", self.shared.socket.has_gso()),
            ("udp_gro", self.shared.socket.has_gro()),
            ("tap_checksum", has_taps),
            ("tap_tcp", has_taps),
            ("tap_udp", has_taps && tap::supports_udp_gso()),
        ];
        offloads
            .into_iter()
            .filter(|(_, in_use)| *in_use)
            .map(|(name, _)| name.to_owned())
            .collect()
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

fn default_workers() -> usize {
    let cpus = thread::available_parallelism().map_or(1, NonZeroUsize::get);
    cpus.min(MAX_DEFAULT_WORKERS)
}
