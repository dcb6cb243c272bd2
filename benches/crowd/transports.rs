//! The transports of a simulated host: a real tunnel, and a UDP socket in place of a VXLAN device.
//!
//! They respond to probes from the host under test, and probe it at the same rate as a daemon
//! would.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::net::UdpSocket;
use tokio::time::{Instant, interval_at};
use weave_common::types::PeerId;
use weave_datapath::probe_frame;
use weave_datapath::probe_io::{MAX_PROBE_SIZE, Message, PROBE_VNI};
use weave_linux::tap::VNET_HEADER;
use weave_mesh::TunnelKeys;
use weave_tunnel::{Output, Tunnel, TunnelConfig};

use crate::PORT;

const VXLAN_PORT: u16 = PORT + 1;

/// A daemon probes five idle peers per second (`crates/transport/src/probe_schedule.rs`).
const IDLE_PROBE_INTERVAL: Duration = Duration::from_millis(200);

/// The sequence number of a probe on a working path (`crates/transport/src/vxlan_probe.rs`).
const ROUTINE_PROBE_SEQ: u64 = 1 << 31;
/// The frame size of a full-size probe, in bytes.
const FULL_SIZE: u16 = 1464;

pub(crate) struct Transports(Arc<Tunnel>);

impl Transports {
    /// Starts the transports of one host in a mesh of `mesh_size`. `send` passes a tunnel handshake
    /// message to the mesh.
    pub(crate) fn start(
        keys: TunnelKeys,
        address: IpAddr,
        mesh_size: u32,
        send: impl Fn(PeerId, Bytes) + Send + 'static,
    ) -> Self {
        let config = TunnelConfig {
            peer: keys.peer,
            static_key: keys.static_key,
            address: Some(address),
            port: PORT,
            streams: Default::default(),
            workers: None,
        };
        let tunnel = Tunnel::start(config, move |output| {
            if let Output::Message(to, payload) = output {
                send(to, payload);
            }
        });
        let tunnel = Arc::new(tunnel.expect("the tunnel's port"));
        let period = (IDLE_PROBE_INTERVAL * mesh_size).max(Duration::from_secs(1));
        tokio::spawn(probe(keys.peer, address, period, Arc::clone(&tunnel)));
        Self(tunnel)
    }

    /// Handles a tunnel handshake message from the mesh.
    pub(crate) fn handle_message(&self, from: PeerId, payload: Bytes) {
        self.0.handle_mesh_message(from, payload);
    }
}

/// Responds to VXLAN probes. Also probes their sender on both transports once per `period`, for as
/// long as it responds.
async fn probe(me: PeerId, address: IpAddr, period: Duration, tunnel: Arc<Tunnel>) {
    let socket = UdpSocket::bind((address, VXLAN_PORT)).await;
    let socket = socket.expect("VXLAN's port");
    let send = async |(peer, at): (PeerId, IpAddr), seq, is_reply| {
        let size = if is_reply { 0 } else { FULL_SIZE };
        let frame = probe_frame::encode(peer, me, &Message { seq, is_reply }, size, false);
        // RFC 7348, section 5.
        let header = [[8, 0, 0, 0], (PROBE_VNI.get() << 8).to_be_bytes()];
        let datagram = [header.as_flattened(), &frame[VNET_HEADER..]].concat();
        // Lost probes are tolerated.
        let _ = socket.send_to(&datagram, (at, VXLAN_PORT)).await;
    };
    let mut ticks = interval_at(Instant::now() + period.mul_f64(rand::random()), period);
    let mut buffer = vec![0; MAX_PROBE_SIZE.into()];
    let mut last_sender = None;
    loop {
        tokio::select! {
            Ok((length, from)) = socket.recv_from(&mut buffer) => {
                let Some((message, peer)) = probe_frame::trailer(&buffer[..length]) else {
                    continue;
                };
                last_sender = Some((peer, from.ip()));
                if message.is_reply {
                    tunnel.verify([peer].into());
                } else {
                    send((peer, from.ip()), message.seq, true).await;
                }
            }
            _ = ticks.tick() => if let Some(to) = last_sender.take() {
                send(to, ROUTINE_PROBE_SEQ, false).await;
            },
        }
    }
}
