//! The transports of a played host: the real tunnel, and a UDP socket in place of a VXLAN device. They answer the probes of
//! the host that is measured, and probe it as often as a daemon would.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::net::UdpSocket;
use tokio::time::{Instant, interval_at};
use weave_net::datapath::probe_frame;
use weave_net::datapath::tunnel::{Output, Tunnel, TunnelConfig};
use weave_net::datapath::vxlan_probe::{LARGEST, Message, PROBE_VNI};
use weave_net::linux::tap::VNET_HEADER;
use weave_net::mesh::TunnelKeys;
use weave_net::types::PeerId;

use crate::PORT;

const VXLAN_PORT: u16 = PORT + 1;

/// A daemon probes five of the peers that it does not use each second (`src/network/transport/probe_schedule.rs`).
const TURN: Duration = Duration::from_millis(200);

/// The number of a probe on a path that is known to work (`src/datapath/vxlan_probe.rs`), and the size of its frame.
const ROUTINE: u64 = 1 << 31;
const FULL_SIZE: u16 = 1464;

pub struct Transports(Arc<Tunnel>);

impl Transports {
    /// Starts them for one `among` so many hosts. `send` has the mesh carry a message of the tunnel.
    pub fn start(
        keys: TunnelKeys,
        address: IpAddr,
        among: u32,
        send: impl Fn(PeerId, Bytes) + Send + 'static,
    ) -> Self {
        let config = TunnelConfig {
            peer: keys.peer,
            static_key: keys.static_key,
            address: Some(address),
            port: PORT,
            streams: Default::default(),
        };
        let tunnel = Tunnel::start(config, move |output| {
            if let Output::Message(to, payload) = output {
                send(to, payload);
            }
        });
        let tunnel = Arc::new(tunnel.expect("the tunnel's port"));
        let period = (TURN * among).max(Duration::from_secs(1));
        tokio::spawn(probe(keys.peer, address, period, Arc::clone(&tunnel)));
        Self(tunnel)
    }

    /// Takes a message of the tunnel that the mesh has brought.
    pub fn handle_message(&self, from: PeerId, payload: Bytes) {
        self.0.handle_mesh_message(from, payload);
    }
}

/// Answers VXLAN's probes. Once in a period it probes their sender by both transports, as long as that one answers.
async fn probe(me: PeerId, address: IpAddr, period: Duration, tunnel: Arc<Tunnel>) {
    let socket = UdpSocket::bind((address, VXLAN_PORT)).await;
    let socket = socket.expect("VXLAN's port");
    let send = async |(peer, at): (PeerId, IpAddr), seq, answer| {
        let size = if answer { 0 } else { FULL_SIZE };
        let frame = probe_frame::encode(peer, me, &Message { seq, answer }, size, false);
        // RFC 7348, section 5.
        let header = [[8, 0, 0, 0], (PROBE_VNI.get() << 8).to_be_bytes()];
        let datagram = [header.as_flattened(), &frame[VNET_HEADER..]].concat();
        // A probe may get lost.
        let _ = socket.send_to(&datagram, (at, VXLAN_PORT)).await;
    };
    let mut turns = interval_at(Instant::now() + period.mul_f64(rand::random()), period);
    let mut buffer = vec![0; LARGEST.into()];
    let mut heard = None;
    loop {
        tokio::select! {
            Ok((length, from)) = socket.recv_from(&mut buffer) => {
                let Some((message, peer)) = probe_frame::trailer(&buffer[..length]) else {
                    continue;
                };
                heard = Some((peer, from.ip()));
                match message.answer {
                    true => tunnel.ask([peer].into()),
                    false => send((peer, from.ip()), message.seq, true).await,
                }
            }
            _ = turns.tick() => if let Some(to) = heard.take() {
                send(to, ROUTINE, false).await;
            },
        }
    }
}
