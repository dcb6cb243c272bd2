//! The datapath of one host. It runs as a separate process, so that its memory and CPU time can be
//! measured.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{io, thread};

use bytes::Bytes;
use weave_net::common::forwarding::{Forwarding, Via};
use weave_net::common::types::{Mac, PeerId, SegmentId, Vni};
use weave_net::datapath::{
    Datapath, DatapathConfig, DesiredState, HostDatapath, NAMESPACE, PortSpec, SegmentSpec,
    host_name,
};
use weave_net::linux::netns::NetNs;
use weave_net::tunnel::io::stream::StreamAddresses;
use weave_net::tunnel::{self, Output, PeerRoute, Tunnel, TunnelConfig};
use zeroize::Zeroizing;

use crate::lab::{Lab, wait_until};

/// Container MTUs for the tunnel and for VXLAN.
const TUNNEL_MTU: u16 = 1400;
const VXLAN_MTU: u16 = 1450;
/// Maximum size of a handshake message in bytes.
const MAX_MESSAGE_LEN: usize = 2048;

/// The transport under test.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    Clear,
    Encrypted,
    /// The first two hosts communicate through the third.
    Relayed,
}

struct Worker {
    mode: Mode,
    at: u8,
    hosts: u8,
    messages: PathBuf,
}

/// Returns the IP address of a host's container.
pub(crate) fn container_address(at: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 0, 0, at + 1)
}

/// Returns the MAC address of a host's container.
pub(crate) fn container_mac(at: u8) -> Mac {
    Mac::of_ip(container_address(at).into())
}

/// Runs a worker until its stdin is closed. The arguments are `MODE HOST HOSTS DIRECTORY`.
pub(crate) fn run(args: &[String]) {
    let [mode, at, hosts, messages] = args else {
        panic!("expected mode, host, hosts and a directory, got {args:?}");
    };
    let worker = Worker {
        mode: match mode.as_str() {
            "clear" => Mode::Clear,
            "encrypted" => Mode::Encrypted,
            _ => Mode::Relayed,
        },
        at: at.parse().expect("a number"),
        hosts: hosts.parse().expect("a number"),
        messages: messages.into(),
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime");
    runtime.block_on(worker.serve());
}

impl Worker {
    async fn serve(&self) {
        let run_dir = tempfile::tempdir().expect("room for a namespace");
        let config = DatapathConfig {
            run_dir: run_dir.path().to_owned(),
            vxlan_port: 6784,
        };
        let datapath = HostDatapath::open(&config).expect("a datapath");
        let segment = SegmentSpec {
            id: SegmentId::of_name("bench"),
            vni: Vni::try_from(5).expect("a VNI"),
            mtu: if self.mode == Mode::Clear {
                VXLAN_MTU
            } else {
                TUNNEL_MTU
            },
            vxlan: self.mode == Mode::Clear,
        };
        if self.mode != Mode::Clear {
            self.start_tunnel(&datapath);
        }
        datapath
            .apply(DesiredState::Segment(segment.clone()))
            .await
            .expect("a segment");
        let port = PortSpec {
            endpoint: format!("{:016x}", self.at).parse().expect("an endpoint"),
            segment: segment.clone(),
            mac: container_mac(self.at),
            mtu: segment.mtu,
        };
        let interface = host_name(&port.endpoint);
        datapath
            .apply(DesiredState::Port(port))
            .await
            .expect("a port");
        println!("{interface}");
        wait_for_command();
        let forwarding = self.forwarding();
        let set = datapath.apply(DesiredState::Forwarding(
            segment.id.clone(),
            forwarding.clone(),
        ));
        set.await.expect("forwarding");
        let tunnel = datapath.tunnel();
        if let Some(tunnel) = &tunnel {
            self.connect(tunnel);
        }
        println!("ready");
        wait_for_command();
        if let Some(tunnel) = &tunnel
            && std::env::var_os("BENCH_STATUS").is_some()
        {
            eprintln!("{:#?}", tunnel.status());
        }
        drop(tunnel);
        NetNs::forget(run_dir.path(), NAMESPACE).expect("the namespace can go");
    }

    fn start_tunnel(&self, datapath: &HostDatapath) {
        let socket = UnixDatagram::bind(self.messages.join(self.at.to_string()));
        let socket = Arc::new(socket.expect("a socket for messages"));
        let config = TunnelConfig {
            peer: peer(self.at),
            static_key: Zeroizing::new(key(self.at)),
            address: None,
            port: tunnel::PORT,
            streams: StreamAddresses::default(),
        };
        let output = {
            let (socket, messages) = (Arc::clone(&socket), self.messages.clone());
            let (at, hosts) = (self.at, self.hosts);
            move |output| {
                if let Output::Message(to, message) = output {
                    send(&socket, &messages, at, hosts, to, &message);
                }
            }
        };
        datapath.start_tunnel(config, output).expect("a tunnel");
        let reader = datapath.tunnel().map(|tunnel| Arc::downgrade(&tunnel));
        let reader = reader.unwrap_or_default();
        thread::spawn(move || {
            let mut buffer = [0; MAX_MESSAGE_LEN];
            while let Ok(len) = socket.recv(&mut buffer) {
                let (Some(tunnel), [from, message @ ..]) = (reader.upgrade(), &buffer[..len])
                else {
                    return;
                };
                tunnel.handle_mesh_message(peer(*from), Bytes::copy_from_slice(message));
            }
        });
    }

    fn others(&self) -> impl Iterator<Item = u8> {
        (0..self.hosts).filter(|other| *other != self.at)
    }

    fn forwarding(&self) -> Forwarding {
        let via = |other: u8| match self.mode {
            Mode::Clear => Via::Vxlan(underlay(other)),
            _ => Via::Tunnel(peer(other)),
        };
        Forwarding {
            unicast: self.others().map(|o| (container_mac(o), via(o))).collect(),
            flood: Arc::new(self.others().map(via).collect()),
            ..Forwarding::default()
        }
    }

    fn connect(&self, tunnel: &Tunnel) {
        for other in self.others() {
            let relayed = self.mode == Mode::Relayed && self.at < 2 && other < 2;
            let route = PeerRoute {
                address: (!relayed).then(|| SocketAddr::new(underlay(other), tunnel::PORT)),
                relay: relayed.then(|| peer(2)),
            };
            tunnel.set_peer(peer(other), route);
        }
        wait_until("all paths are probed", || {
            tunnel.verify(self.others().map(peer).collect());
            let peers = tunnel.status().expect("a tunnel that answers").peers;
            peers.iter().all(|peer| peer.settled)
        });
    }
}

/// Waits for the next line or the end of stdin.
fn wait_for_command() {
    let _ = io::stdin().read_line(&mut String::new());
}

/// Delivers a handshake message in place of the mesh. The tunnel retransmits lost messages.
fn send(socket: &UnixDatagram, to_dir: &Path, at: u8, hosts: u8, to: PeerId, message: &[u8]) {
    let Some(other) = (0..hosts).find(|other| peer(*other) == to) else {
        return;
    };
    let datagram = [&[at], message].concat();
    let _ = socket.send_to(&datagram, to_dir.join(other.to_string()));
}

fn key(at: u8) -> [u8; 32] {
    [at + 1; 32]
}

fn peer(at: u8) -> PeerId {
    let secret = x25519_dalek::StaticSecret::from(key(at));
    PeerId::of_public_key(x25519_dalek::PublicKey::from(&secret).as_bytes())
}

fn underlay(at: u8) -> IpAddr {
    Lab::address(at).parse().expect("an address")
}
