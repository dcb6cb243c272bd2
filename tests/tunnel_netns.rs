//! Tests the tunnel between hosts simulated by network namespaces. Needs root.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

#[path = "support/stopwatch.rs"]
mod stopwatch;

use std::collections::BTreeMap;
use std::io::IoSlice;
use std::net::{SocketAddr, UdpSocket};
use std::num::NonZeroUsize;
use std::process::{Child, Command, Output as ProcessOutput, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Barrier, Mutex, Weak};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use stopwatch::Stopwatch;
use weave_common::forwarding::{Forwarding, Via};
use weave_common::types::{Mac, PeerId, SegmentId, Vni};
use weave_linux::netns::NetNs;
use weave_linux::tap::{Tap, VNET_HEADER, VnetHeader};
use weave_tunnel::{
    OVERHEAD, Output, PeerPaths, StreamAddresses, Tunnel, TunnelConfig, TunnelError, TunnelStatus,
};
use zeroize::Zeroizing;

static LABS: AtomicU32 = AtomicU32::new(0);

/// Runs a shell command and returns its output. Panics if the command fails.
fn sh(line: &str) -> String {
    let outcome = try_sh(line);
    let text = String::from_utf8_lossy(&outcome.stdout).into_owned();
    let errors = String::from_utf8_lossy(&outcome.stderr);
    assert!(outcome.status.success(), "{line}: {text}{errors}");
    text
}

fn try_sh(line: &str) -> ProcessOutput {
    Command::new("sh").args(["-c", line]).output().unwrap()
}

/// A fake mesh that delivers handshake messages between the tunnels.
#[derive(Default)]
struct Mesh {
    tunnels: Mutex<BTreeMap<PeerId, Arc<Tunnel>>>,
    stalled: AtomicBool,
    /// Delays messages, to simulate a multi-hop TCP mesh that is slower than the underlay.
    slow: AtomicBool,
    /// Holding this lock blocks each control thread at its next output.
    gate: Mutex<()>,
}

impl Mesh {
    fn send(self: Arc<Self>, from: PeerId, to: PeerId, message: Bytes) {
        if self.stalled.load(Ordering::Relaxed) {
            return;
        }
        if self.slow.load(Ordering::Relaxed) {
            thread::spawn(move || {
                thread::sleep(Duration::from_millis(50));
                self.deliver(from, to, message);
            });
        } else {
            self.deliver(from, to, message);
        }
    }

    /// Verifies all paths once per second, as the daemon does.
    fn verify_periodically(mesh: &Weak<Self>) {
        while let Some(mesh) = mesh.upgrade() {
            let tunnels = mesh.tunnels.lock().unwrap();
            for tunnel in tunnels.values() {
                tunnel.verify(tunnels.keys().copied().collect());
            }
            drop(tunnels);
            drop(mesh);
            thread::sleep(Duration::from_secs(1));
        }
    }

    fn deliver(&self, from: PeerId, to: PeerId, message: Bytes) {
        if let Some(tunnel) = self.tunnels.lock().unwrap().get(&to) {
            tunnel.handle_mesh_message(from, message);
        }
    }
}

/// Hosts on a shared underlay, each with one container on the same segment.
struct Lab {
    name: String,
    hosts: Vec<Host>,
    mesh: Arc<Mesh>,
}

struct Host {
    peer: PeerId,
    key: [u8; 32],
    address: SocketAddr,
}

impl Lab {
    fn new(hosts: u8, underlay_mtu: u16, inner_mtu: u16) -> Self {
        let name = format!(
            "wt{}x{}",
            std::process::id(),
            LABS.fetch_add(1, Ordering::Relaxed)
        );
        let mut lab = Self {
            name,
            hosts: Vec::new(),
            mesh: Arc::default(),
        };
        let mesh = Arc::downgrade(&lab.mesh);
        thread::spawn(move || Mesh::verify_periodically(&mesh));
        lab.make_underlay(hosts, underlay_mtu);
        for at in 0..hosts {
            lab.make_host(at, inner_mtu);
        }
        lab
    }

    /// Creates a lab with a direct path between every pair of hosts.
    fn full(hosts: u8, underlay_mtu: u16, inner_mtu: u16) -> Self {
        let lab = Self::new(hosts, underlay_mtu, inner_mtu);
        for at in 0..hosts {
            lab.start(at);
        }
        for at in 0..hosts {
            for other in (0..hosts).filter(|other| *other != at) {
                lab.direct(at, other);
            }
        }
        lab.wait_for_paths();
        lab
    }

    fn ns(&self, kind: &str, at: u8) -> String {
        format!("{}{kind}{at}", self.name)
    }

    /// Connects two hosts with a veth pair, or more than two with a bridge.
    fn make_underlay(&self, hosts: u8, mtu: u16) {
        for at in 0..hosts {
            for kind in ["h", "w", "c"] {
                sh(&format!(
                    "ip netns add {0} && ip -n {0} link set lo up",
                    self.ns(kind, at)
                ));
            }
            // Stop bridges and taps from sending IPv6 traffic of their own to the containers.
            sh(&format!(
                "ip netns exec {} sysctl -qw net.ipv6.conf.default.disable_ipv6=1",
                self.ns("w", at)
            ));
        }
        if hosts == 2 {
            let (one, two) = (self.ns("h", 0), self.ns("h", 1));
            sh(&format!(
                "ip -n {one} link add eth0 mtu {mtu} type veth peer name eth0 mtu {mtu} netns {two}"
            ));
        } else {
            let underlay = self.ns("u", 0);
            sh(&format!(
                "ip netns add {underlay} && ip -n {underlay} link add br0 type bridge && ip -n {underlay} link set br0 mtu {mtu} up"
            ));
            for at in 0..hosts {
                let host = self.ns("h", at);
                sh(&format!(
                    "ip -n {host} link add eth0 mtu {mtu} type veth peer name p{at} mtu {mtu} netns {underlay} && ip -n {underlay} link set p{at} master br0 up"
                ));
            }
        }
        for at in 0..hosts {
            let host = self.ns("h", at);
            sh(&format!(
                "ip -n {host} address add 192.168.77.{}/24 dev eth0 && ip -n {host} link set eth0 up",
                at + 1
            ));
        }
    }

    fn make_host(&mut self, at: u8, mtu: u16) {
        let (wire, container) = (self.ns("w", at), self.ns("c", at));
        sh(&format!(
            "ip -n {wire} link add br0 mtu {mtu} type bridge && ip -n {wire} link set br0 up"
        ));
        sh(&format!(
            "ip -n {container} link add eth0 mtu {mtu} type veth peer name port mtu {mtu} netns {wire}"
        ));
        sh(&format!(
            "ip -n {wire} link set port master br0 up && ip -n {container} link set eth0 address 02:77:0a:00:00:0{} up",
            at + 1
        ));
        sh(&format!(
            "ip -n {container} address add 10.0.0.{0}/24 dev eth0 && ip -n {container} address add fd00::{0}/64 dev eth0 nodad",
            at + 1
        ));
        wait_until("the IPv6 address is routed", || {
            sh(&format!("ip -n {container} -6 route show table all")).contains("local fd00::")
        });

        let key = [at + 1; 32];
        let secret = x25519_dalek::StaticSecret::from(key);
        let public = x25519_dalek::PublicKey::from(&secret);
        self.hosts.push(Host {
            peer: PeerId::of_public_key(public.as_bytes()),
            key,
            address: format!("192.168.77.{}:6783", at + 1).parse().unwrap(),
        });
        let tap = self.open_tap(at);
        sh(&format!(
            "ip -n {wire} link set {0} mtu {mtu} && ip -n {wire} link set {0} master br0 up",
            tap.name()
        ));
    }

    fn open_tap(&self, at: u8) -> Tap {
        let namespace = self.namespace("w", at);
        Tap::open("tap0", &namespace).unwrap()
    }

    /// Starts or restarts a host's tunnel.
    fn start(&self, at: u8) {
        let host = &self.hosts[usize::from(at)];
        self.stop(at);
        let start = || {
            let config = TunnelConfig {
                peer: host.peer,
                static_key: Zeroizing::new(host.key),
                address: None,
                port: 6783,
                streams: StreamAddresses::default(),
                workers: NonZeroUsize::new(4),
            };
            let (mesh, me) = (self.mesh.clone(), host.peer);
            Tunnel::start(config, move |output| {
                drop(mesh.gate.lock());
                match output {
                    Output::Message(to, message) => mesh.clone().send(me, to, message),
                    Output::Path(peer, state) => eprintln!("{me:?}: {peer:?} {state:?}"),
                    Output::RelayRequested(peer) => eprintln!("{me:?}: no route to {peer:?}"),
                    Output::ObservedAddress(..)
                    | Output::HeartbeatReply(..)
                    | Output::ProbeMissed(_) => {}
                }
            })
        };
        let tunnel = self.inside("h", at, || open_when_free(start));
        let vni = Vni::try_from(5).unwrap();
        let tap = Arc::new(self.open_tap(at));
        let id = SegmentId::of_name("lab");
        tunnel.set_segment(
            id,
            vni,
            tap,
            self.flood_all(at),
            Arc::new([Mac::new([2, 0x77, 0x0a, 0, 0, at + 1])].into()),
        );
        self.mesh
            .tunnels
            .lock()
            .unwrap()
            .insert(host.peer, Arc::new(tunnel));
    }

    fn stop(&self, at: u8) {
        let peer = self.hosts[usize::from(at)].peer;
        let tunnel = self.mesh.tunnels.lock().unwrap().remove(&peer);
        if let Some(mut tunnel) = tunnel {
            // A thread that is delivering a message may briefly hold another reference.
            let tunnel = loop {
                match Arc::try_unwrap(tunnel) {
                    Ok(tunnel) => break tunnel,
                    Err(shared) => tunnel = shared,
                }
                thread::yield_now();
            };
            drop(tunnel);
        }
    }

    fn namespace(&self, kind: &str, at: u8) -> NetNs {
        NetNs::open(format!("/run/netns/{}", self.ns(kind, at))).unwrap()
    }

    fn inside<T: Send>(&self, kind: &str, at: u8, work: impl FnOnce() -> T + Send) -> T {
        self.namespace(kind, at).run(work).unwrap()
    }

    fn tunnel(&self, at: u8) -> Arc<Tunnel> {
        let peer = self.hosts[usize::from(at)].peer;
        self.mesh.tunnels.lock().unwrap()[&peer].clone()
    }

    /// Returns a tunnel's status, retrying because the request can time out on a busy machine.
    fn status(&self, at: u8) -> TunnelStatus {
        let mut status = None;
        wait_until("the tunnel responds", || {
            status = self.tunnel(at).status().ok();
            status.is_some()
        });
        status.unwrap()
    }

    /// Waits until the MTU from one host to another satisfies `is_expected`, and returns it.
    fn mtu(&self, from: u8, to: u8, is_expected: impl Fn(u16) -> bool) -> u16 {
        let peer = self.hosts[usize::from(to)].peer;
        let mut mtu = None;
        wait_until("the path has the right MTU", || {
            let peers = self.status(from).peers;
            let status = peers.iter().find(|status| status.peer == peer);
            mtu = status.and_then(|status| status.mtu);
            mtu.is_some_and(&is_expected)
        });
        mtu.unwrap()
    }

    fn direct(&self, at: u8, other: u8) {
        let other = &self.hosts[usize::from(other)];
        let address = Some(other.address);
        self.tunnel(at).set_peer(
            other.peer,
            PeerPaths {
                preferred: None,
                address,
                relay: None,
            },
        );
    }

    fn relay_through(&self, at: u8, other: u8, via: u8) {
        let relay = Some(self.hosts[usize::from(via)].peer);
        let other = self.hosts[usize::from(other)].peer;
        self.tunnel(at).set_peer(
            other,
            PeerPaths {
                preferred: None,
                address: None,
                relay,
            },
        );
    }

    /// Returns forwarding state that floods every frame to all other hosts.
    fn flood_all(&self, at: u8) -> Forwarding {
        let own = self.hosts[usize::from(at)].peer;
        let others = self
            .hosts
            .iter()
            .map(|host| host.peer)
            .filter(|peer| *peer != own);
        Forwarding {
            flood: Arc::new(others.map(Via::Tunnel).collect()),
            ..Forwarding::default()
        }
    }

    fn wait_for_paths(&self) {
        for at in 0..self.hosts.len() as u8 {
            let up = || {
                let status = self.status(at);
                status.peers.iter().all(|peer| peer.settled)
            };
            wait_until("all paths are probed", up);
        }
    }

    fn in_container(&self, at: u8, line: &str) -> String {
        sh(&format!("ip netns exec {} {line}", self.ns("c", at)))
    }

    /// Returns `true` if a single ping gets a reply within a second. Intended for polling.
    fn can_ping(&self, from: u8, to: u8) -> bool {
        let container = self.ns("c", from);
        let ping = format!("ping -q -c 1 -W 1 10.0.0.{}", to + 1);
        try_sh(&format!("ip netns exec {container} {ping}"))
            .status
            .success()
    }

    /// Returns `true` if every ping gets a reply, allowing for long delays.
    fn ping(&self, from: u8, to: u8, options: &str) -> bool {
        let line = format!(
            "ip netns exec {} ping -q -i 0.01 -W 60 {options} 10.0.0.{}",
            self.ns("c", from),
            to + 1
        );
        let replies = || self.echo_replies(from);
        let before = replies();
        let outcome = try_sh(&line);
        let text = String::from_utf8_lossy(&outcome.stdout);
        let sent = text.split_once(" packets transmitted");
        let sent = sent.and_then(|(before, _)| before.lines().last()?.parse().ok());
        // `ping` waits only twice the longest RTT for the last reply, so on a busy machine it may
        // exit too early. Use the kernel's counter instead.
        let end = Instant::now() + Duration::from_secs(60);
        while sent > Some(replies() - before) && Instant::now() < end {
            thread::sleep(Duration::from_millis(5));
        }
        let good = sent == Some(replies() - before);
        if !good {
            eprintln!("{line}: {text}");
        }
        good
    }

    /// Returns the number of echo replies that a container has received.
    fn echo_replies(&self, at: u8) -> u64 {
        self.snmp(at, "Icmp", "InEchoReps")
    }

    /// Reads a counter from a container's `/proc/net/snmp`.
    fn snmp(&self, at: u8, protocol: &str, counter: &str) -> u64 {
        let counters = self.in_container(at, "cat /proc/net/snmp");
        let mut lines = counters
            .lines()
            .filter_map(|line| line.strip_prefix(protocol)?.strip_prefix(':'));
        let (names, values) = (lines.next().unwrap(), lines.next().unwrap());
        let mut all = names.split_whitespace().zip(values.split_whitespace());
        all.find_map(|(name, value)| (name == counter).then(|| value.parse().unwrap()))
            .unwrap()
    }

    /// Sends 24 MB over TCP between two containers. Fails if the stream stalls, but does not check
    /// throughput, which is meaningless on a busy machine.
    fn assert_stream(&self, from: u8, to: u8, options: &str) {
        self.assert_stream_to(&format!("10.0.0.{}", to + 1), from, to, options);
    }

    fn assert_stream_to(&self, address: &str, from: u8, to: u8, options: &str) {
        let sum = self.iperf_sum(address, from, to, &format!("-n 24M {options}"));
        // The server stops reading when the client finishes, with several megabytes still in
        // flight.
        assert!(sum["bytes"].as_u64() > Some(6_000_000), "{sum}");
    }

    /// Sends 2,000 datagrams of `size` bytes, all of which must arrive. They go in batches that no
    /// queue can overflow with, however busy the machine is.
    fn assert_datagrams(&self, from: u8, to: u8, size: usize) {
        let bind = |at| self.inside("c", at, || UdpSocket::bind("0.0.0.0:0").unwrap());
        let (sender, receiver) = (bind(from), bind(to));
        let address = SocketAddr::from(([10, 0, 0, to + 1], receiver.local_addr().unwrap().port()));
        let timeout = Duration::from_secs(60);
        receiver.set_read_timeout(Some(timeout)).unwrap();

        let mut received = vec![0; size + 1];
        for batch in 0..250 {
            let sent = vec![batch; size];
            for _ in 0..8 {
                sender.send_to(&sent, address).unwrap();
            }
            for _ in 0..8 {
                let len = receiver.recv(&mut received).expect("a datagram is lost");
                assert_eq!(received[..len], sent);
            }
        }
    }

    /// Runs iperf3 and returns its receiver-side summary.
    fn iperf_sum(&self, address: &str, from: u8, to: u8, options: &str) -> serde_json::Value {
        let server = Server::start(&self.ns("c", to));
        let client = format!("timeout 60 iperf3 -J -c {address} {options}");
        let mut json: serde_json::Value =
            serde_json::from_str(&self.in_container(from, &client)).unwrap();
        drop(server);
        let end = &mut json["end"];
        let name = ["sum_received", "sum"]
            .into_iter()
            .find(|name| end[name].is_object());
        end[name.expect("iperf3 measured something")].take()
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        for at in 0..self.hosts.len() as u8 {
            self.stop(at);
        }
        let _ = try_sh(&format!(
            "ip netns list | cut -d' ' -f1 | grep '^{}[a-z]' | xargs -r -n1 ip netns del",
            self.name
        ));
    }
}

/// An iperf3 server that handles one client.
struct Server(Child);

impl Server {
    fn start(netns: &str) -> Self {
        let child = Command::new("ip")
            .args(["netns", "exec", netns, "iperf3", "-s", "-1"])
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        let listens = || {
            let sockets = sh(&format!("ip netns exec {netns} ss -Hltn sport = :5201"));
            sockets.contains("5201")
        };
        wait_until("iperf3 listens", listens);
        Self(child)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn wait_until(what: &str, mut done: impl FnMut() -> bool) {
    let end = Instant::now() + Duration::from_secs(60);
    while !done() {
        assert!(Instant::now() < end, "timed out waiting until {what}");
        thread::sleep(Duration::from_millis(20));
    }
}

/// Returns the shortest of up to ten measurements, stopping at the first one below `enough`. A busy
/// machine can stall a process for seconds.
fn fastest_of(enough: Duration, mut measure: impl FnMut() -> Duration) -> Duration {
    let mut least = Duration::MAX;
    for _ in 0..10 {
        least = least.min(measure());
        if least < enough {
            break;
        }
    }
    least
}

/// Retries opening a resource that was just closed. A child process forked by another test holds
/// copies of our file descriptors until it calls `exec`.
fn open_when_free<T, E: std::error::Error>(mut open: impl FnMut() -> Result<T, E>) -> T {
    let end = Instant::now() + Duration::from_secs(10);
    loop {
        match open() {
            Ok(opened) => return opened,
            Err(error) => assert!(Instant::now() < end, "{error}"),
        }
        thread::sleep(Duration::from_millis(1));
    }
}

#[test]
#[ignore = "needs root"]
fn pings_and_streams_get_through() {
    let lab = Lab::full(2, 1500, 1400);
    assert!(lab.ping(0, 1, "-c 20"));
    assert!(lab.ping(1, 0, "-c 20 -s 1372 -M do"));
    lab.assert_stream(0, 1, "");
    lab.assert_stream(1, 0, "-P 4");
    lab.assert_datagrams(0, 1, 1300);
}

#[test]
#[ignore = "needs root"]
fn every_kind_of_frame_gets_through() {
    let lab = Lab::full(2, 1500, 1400);
    let drops = || {
        let status = lab.status(1);
        (status.drops.clone(), status.peers[0].drops.clone())
    };
    // Exclude drops of packets that the containers sent before keys were established.
    let before = drops();
    lab.in_container(0, "ping -q -c 3 -i 0.01 -W 60 fd00::2");
    lab.assert_stream_to("fd00::2", 0, 1, "");
    // A 60,000-byte ping is sent as IP fragments.
    assert!(lab.ping(0, 1, "-c 3 -s 60000"));
    assert_eq!(drops(), before);
}

/// An extra tap on each bridge stands in for a container that sends hand-crafted frames.
#[test]
#[ignore = "needs root"]
fn vlan_tagged_and_non_ip_frames_arrive_unchanged() {
    let lab = Lab::full(2, 1500, 1400);
    let port = |at| {
        let wire = lab.ns("w", at);
        let tap = Tap::open("hand0", &lab.namespace("w", at)).unwrap();
        sh(&format!(
            "ip -n {wire} link set hand0 mtu 1400 master br0 up"
        ));
        tap
    };
    let (from, to) = (port(0), port(1));
    let head = [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 2, 0, 0, 0, 0, 9];
    let kinds: [&[u8]; 3] = [
        &[0x88, 0xb5],
        &[0x81, 0, 0, 7, 0x88, 0xb5],
        &[0, 46, 0xaa, 0xaa],
    ];
    for kind in kinds {
        for len in [46, 600, 1300] {
            let frame = [&head[..], kind, &vec![len as u8; len]].concat();
            let header = VnetHeader::default().encode();
            wait_until("the frame arrives", || {
                from.write(&[IoSlice::new(&header), IoSlice::new(&frame)])
                    .unwrap();
                thread::sleep(Duration::from_millis(10));
                let mut buffer = Vec::with_capacity(70_000);
                std::iter::from_fn(|| to.read(&mut buffer).ok().map(|()| buffer.clone()))
                    .any(|read| read[VNET_HEADER..] == frame)
            });
        }
    }
}

#[test]
#[ignore = "needs root"]
fn works_without_container_offloads() {
    let lab = Lab::full(2, 1500, 1400);
    for at in 0..2 {
        sh(&format!(
            "ip netns exec {} ethtool -K eth0 tx off tso off gso off gro off rx off",
            lab.ns("c", at)
        ));
    }
    assert!(lab.ping(0, 1, "-c 10 -s 1000"));
    lab.assert_stream(0, 1, "");
    lab.assert_datagrams(1, 0, 200);
}

#[test]
#[ignore = "needs root"]
fn works_without_udp_gso_and_gro_on_the_underlay() {
    let lab = Lab::full(2, 1500, 1400);
    for at in 0..2 {
        let host = lab.ns("h", at);
        sh(&format!(
            "ip netns exec {host} ethtool -K eth0 tx-udp-segmentation off gro off"
        ));
    }
    lab.assert_stream(0, 1, "-P 2");
    assert!(lab.ping(0, 1, "-c 20 -s 20000"));
}

#[test]
#[ignore = "needs root"]
fn discovers_underlay_mtus_from_1280_to_9000() {
    for (underlay, expected) in [(1280, 1198), (1400, 1318), (9000, 8918)] {
        // The container MTU exceeds what the smaller underlays can carry.
        let lab = Lab::full(2, underlay, 1450);
        let mtu = lab.mtu(0, 1, |mtu| mtu == expected);
        lab.assert_stream(0, 1, "");
        let sent = || lab.status(0).peers[0].sent;
        let before = sent();
        assert!(lab.ping(0, 1, "-c 3 -s 1400 -M dont"));
        let (packets, bytes) = (sent().packets - before.packets, sent().bytes - before.bytes);
        // Count the Ethernet, IPv4 and ICMP headers, plus the overhead of each tunnel packet.
        assert!(
            bytes >= 3 * (14 + 28 + 1400) + packets * OVERHEAD as u64,
            "{bytes} in {packets}"
        );
        let fits = format!("-c 3 -M do -s {}", mtu.min(1450) - 28);
        assert!(lab.ping(0, 1, &fits));
        if mtu < 1450 {
            let container = lab.ns("c", 0);
            // With a deadline, ping stops at the first error.
            let outcome = try_sh(&format!(
                "ip netns exec {container} ping -w 10 -M do -s 1400 10.0.0.2 2>&1"
            ));
            let text = String::from_utf8_lossy(&outcome.stdout);
            assert!(
                text.contains(&format!("mtu = {mtu}")) || text.contains(&format!("mtu={mtu}")),
                "{text}"
            );
        }
    }
}

/// Small frames are packed, large ones are fragmented, and the rest are sent as they are. No frame
/// may be reordered, even with traffic in both directions.
#[test]
#[ignore = "needs root"]
fn frames_of_all_sizes_stay_in_order() {
    const DATAGRAMS: u32 = 5000;
    /// Maximum number of datagrams in flight, which limits losses from full queues.
    const AHEAD: u32 = 100;
    let lab = Lab::full(2, 1300, 1450);
    let newest = [AtomicU32::new(0), AtomicU32::new(0)];
    // Resolve the neighbours first. Packets queued during ARP resolution can be overtaken.
    assert!(lab.ping(0, 1, "-c 1") && lab.ping(1, 0, "-c 1"));
    let both_listen = Barrier::new(2);
    let exchange = |at: u8| {
        lab.in_container(at, "sysctl -qw net.ipv4.ip_no_pmtu_disc=1");
        lab.inside("c", at, || {
            let socket = UdpSocket::bind("0.0.0.0:7000").unwrap();
            socket
                .set_read_timeout(Some(Duration::from_secs(60)))
                .unwrap();
            both_listen.wait();
            thread::scope(|scope| {
                scope.spawn(|| {
                    let received = || newest[usize::from(1 - at)].load(Ordering::Relaxed);
                    let send = |number: u32| {
                        let size = [60, 1400, 300, 1100, 1300, 20][number as usize % 6];
                        let mut datagram = vec![0; size];
                        datagram[..4].copy_from_slice(&number.to_be_bytes());
                        let to = format!("10.0.0.{}:7000", 2 - at);
                        socket.send_to(&datagram, to).unwrap();
                    };
                    for number in 0..DATAGRAMS {
                        let begun = Instant::now();
                        while number > received() + AHEAD
                            && begun.elapsed() < Duration::from_millis(100)
                        {
                            thread::yield_now();
                        }
                        send(number);
                    }
                    wait_until("the last datagram has arrived", || {
                        let arrived = received() == DATAGRAMS - 1;
                        if !arrived {
                            send(DATAGRAMS - 1);
                        }
                        arrived
                    });
                });
                let mut numbers = Vec::new();
                let mut datagram = [0; 2000];
                while numbers.last() != Some(&(DATAGRAMS - 1))
                    && let Ok(len) = socket.recv(&mut datagram)
                {
                    assert!(len >= 20);
                    let number = u32::from_be_bytes(*datagram.first_chunk().unwrap());
                    newest[usize::from(at)].fetch_max(number, Ordering::Relaxed);
                    numbers.push(number);
                }
                numbers
            })
        })
    };
    thread::scope(|scope| {
        let other = scope.spawn(|| exchange(1));
        for numbers in [exchange(0), other.join().unwrap()] {
            assert!(numbers.len() > DATAGRAMS as usize / 2, "{}", numbers.len());
            let overtaken = numbers.windows(2).find(|pair| pair[0] >= pair[1]);
            assert_eq!(overtaken, None);
        }
    });
}

#[test]
#[ignore = "needs root"]
fn stream_survives_a_path_mtu_reduction() {
    let lab = Lab::full(3, 1500, 1400);
    thread::scope(|scope| {
        // At this rate the stream lasts at least six seconds.
        let stream = scope.spawn(|| lab.assert_stream(0, 1, "-b 30M"));
        thread::sleep(Duration::from_secs(1));
        // Create a black hole: the bridge drops large packets without sending an ICMP error.
        let underlay = lab.ns("u", 0);
        sh(&format!("ip -n {underlay} link set p1 mtu 1300"));
        stream.join().unwrap();
    });
    lab.mtu(0, 1, |mtu| mtu <= 1218);
    assert!(lab.ping(0, 1, "-c 5 -s 1000"));
}

/// Every frame is flooded to both other hosts, one of which is behind a slow traffic class.
#[test]
#[ignore = "needs root"]
fn slow_or_dead_peer_neither_fills_the_kernels_queue_nor_holds_up_another() {
    let lab = Lab::full(3, 1500, 1400);
    let host = lab.ns("h", 0);
    sh(&format!(
        "tc -n {host} qdisc add dev eth0 root handle 1: htb &&
         tc -n {host} class add dev eth0 parent 1: classid 1:1 htb rate 500kbit &&
         tc -n {host} qdisc add dev eth0 parent 1:1 handle 2: bfifo limit 2m &&
         ip netns exec {host} nft 'table ip slow {{
             chain out {{
                 type filter hook output priority 0
                 ip daddr 192.168.77.3 meta priority set 1:1
             }}
         }}'"
    ));

    // At the slow peer's rate, this would take more than six minutes.
    lab.assert_stream(0, 1, "");
    assert!(lab.ping(0, 1, "-c 5"));
    wait_until("drops are counted", || lab.status(0).congestion_drops > 0);

    let fifo = sh(&format!("tc -n {host} -s qdisc show dev eth0 parent 1:1"));
    assert!(fifo.contains("(dropped 0,"), "{fifo}");
    assert!(!fifo.contains("Sent 0 bytes"), "{fifo}");

    // The slow peer stops answering ARP requests for a while.
    let arp = |state| {
        sh(&format!(
            "ip -n {} link set eth0 arp {state}",
            lab.ns("h", 2)
        ))
    };
    arp("off");
    sh(&format!(
        "tc -n {host} qdisc del dev eth0 root && ip -n {host} neigh flush 192.168.77.3"
    ));
    lab.assert_stream(0, 1, "");
    arp("on");
    wait_until("the peer is reachable again", || lab.can_ping(0, 2));
}

#[test]
#[ignore = "needs root"]
fn restarted_host_reconnects() {
    let lab = Lab::full(2, 1500, 1400);
    assert!(lab.ping(0, 1, "-c 3"));
    for at in [1, 0] {
        lab.start(at);
        lab.direct(at, 1 - at);
        wait_until("the containers are connected", || lab.can_ping(0, 1));
    }
}

/// The side that gets its keys first sends a probe before the other can reply. It must not wait for
/// its next regular probe, which is due a second later.
#[test]
#[ignore = "benchmark; needs an idle machine"]
fn manual_both_sides_confirm_the_path_right_after_the_handshake() {
    let lab = Lab::new(2, 1500, 1400);
    lab.mesh.slow.store(true, Ordering::Relaxed);
    let took = fastest_of(Duration::from_millis(800), || {
        (0..2).for_each(|at| lab.start(at));
        let begun = Stopwatch::start();
        lab.direct(0, 1);
        lab.direct(1, 0);
        lab.wait_for_paths();
        begun.elapsed()
    });
    assert!(took < Duration::from_millis(800), "{took:?}");
}

#[test]
#[ignore = "needs root"]
fn responder_drops_the_session_after_the_initiator_does() {
    let lab = Lab::new(2, 1500, 1400);
    (0..2).for_each(|at| lab.start(at));
    lab.direct(0, 1);
    wait_until("the responder has a path", || {
        let peers = lab.status(1).peers;
        peers.iter().any(|peer| peer.mtu.is_some())
    });
    lab.tunnel(0).remove_peer(lab.hosts[1].peer);
    wait_until("the responder has dropped the peer", || {
        lab.status(1).peers.is_empty()
    });
}

#[test]
#[ignore = "needs root"]
fn peer_roams_while_the_mesh_is_stalled() {
    let lab = Lab::full(2, 1500, 1400);
    lab.mesh.stalled.store(true, Ordering::Relaxed);
    let host = lab.ns("h", 1);
    sh(&format!(
        "ip -n {host} address flush dev eth0 && ip -n {host} address add 192.168.77.22/24 dev eth0"
    ));
    wait_until("the containers are connected", || lab.can_ping(1, 0));
    assert!(lab.ping(0, 1, "-c 5"));
    let peers = lab.status(0).peers;
    assert_eq!(peers[0].address.unwrap().ip().to_string(), "192.168.77.22");
}

#[test]
#[ignore = "needs root"]
fn survives_nat_rebinding() {
    let lab = Lab::full(2, 1500, 1400);
    let host = lab.ns("h", 0);
    sh(&format!(
        "ip netns exec {host} nft 'table ip nat {{
         chain leave {{ type filter hook output priority 0; udp sport 6783 udp sport set 7000; }};
         chain come {{ type filter hook prerouting priority 0; udp dport 7000 udp dport set 6783; }}; }}'"
    ));
    let port = || {
        let status = lab.status(1);
        status.peers[0].address.map(|address| address.port())
    };
    wait_until("the new port is known", || port() == Some(7000));
    assert!(lab.ping(0, 1, "-c 20"));
    assert!(lab.ping(1, 0, "-c 20"));
}

#[test]
#[ignore = "needs root"]
fn traffic_continues_while_the_control_thread_is_blocked() {
    let lab = Lab::full(2, 1500, 1400);
    let gate = lab.mesh.gate.lock();
    let unknown_peer = PeerId::from_bytes([3; 16]);
    lab.tunnel(0).set_peer(unknown_peer, PeerPaths::default());
    wait_until("the status request times out", || {
        matches!(lab.tunnel(0).status(), Err(TunnelError::Unresponsive))
    });
    assert!(lab.ping(0, 1, "-c 50"));
    lab.assert_stream(0, 1, "");
    drop(gate);
    lab.status(0);
}

#[test]
#[ignore = "needs root"]
fn unreachable_peer_is_reached_through_a_relay() {
    let lab = Lab::new(3, 1500, 1350);
    (0..3).for_each(|at| lab.start(at));
    for (at, other) in [(0, 1), (1, 0), (1, 2), (2, 1)] {
        lab.direct(at, other);
    }
    lab.relay_through(0, 2, 1);
    lab.relay_through(2, 0, 1);
    lab.wait_for_paths();
    assert!(lab.ping(0, 2, "-c 20"));
    assert!(lab.ping(0, 1, "-c 20"));
    lab.assert_stream(0, 2, "");
    // A broadcast ping must get exactly one reply from each of the other containers.
    let container = lab.ns("c", 0);
    for at in 1..3 {
        sh(&format!(
            "ip netns exec {} sysctl -qw net.ipv4.icmp_echo_ignore_broadcasts=0",
            lab.ns("c", at)
        ));
    }
    let before = lab.echo_replies(0);
    let replies = || lab.echo_replies(0) - before;
    let ping = "ping -q -b -c 5 -i 0.2 10.0.0.255";
    sh(&format!("ip netns exec {container} {ping}"));
    wait_until("all replies have arrived", || replies() >= 10);
    assert_eq!(replies(), 10);
    let relay = lab.status(1);
    assert!(
        relay.peers.iter().all(|peer| peer.relayed.packets > 20),
        "{relay:?}"
    );
}

#[test]
#[ignore = "needs root"]
fn fails_over_to_a_relay_and_back() {
    let lab = Lab::new(3, 1500, 1350);
    (0..3).for_each(|at| lab.start(at));
    for at in 0..3u8 {
        for other in (0..3).filter(|other| *other != at) {
            let address = Some(lab.hosts[usize::from(other)].address);
            let relay = Some(lab.hosts[usize::from(3 - at - other)].peer);
            let other = lab.hosts[usize::from(other)].peer;
            lab.tunnel(at).set_peer(
                other,
                PeerPaths {
                    address,
                    preferred: None,
                    relay,
                },
            );
        }
    }
    lab.wait_for_paths();
    let path = |to: u8| {
        let peer = lab.hosts[usize::from(to)].peer;
        let peers = lab.status(0).peers;
        peers
            .into_iter()
            .find(|status| status.peer == peer)
            .unwrap()
            .path
    };
    assert_eq!(path(2), "direct");
    let host = lab.ns("h", 0);
    sh(&format!(
        "ip -n {host} route add unreachable 192.168.77.3/32"
    ));
    wait_until("the relayed path is used", || lab.can_ping(0, 2));
    assert_eq!(path(2), "relayed");
    sh(&format!(
        "ip -n {host} route del unreachable 192.168.77.3/32"
    ));
    wait_until("the direct path is used again", || path(2) == "direct");
}

#[test]
#[ignore = "needs root"]
fn eavesdropper_cannot_read_or_replay_frames() {
    let lab = Lab::full(2, 1500, 1400);
    let capture = format!("/tmp/{}.pcap", lab.name);
    let mut listener = Command::new("ip")
        .args([
            "netns",
            "exec",
            &lab.ns("h", 1),
            "tcpdump",
            "-i",
            "eth0",
            "-U",
            "-w",
            &capture,
        ])
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    wait_until("tcpdump listens", || {
        std::fs::metadata(&capture).is_ok_and(|file| file.len() >= 24)
    });
    assert!(lab.ping(0, 1, "-c 20 -s 1000 -p 7765617665"));
    assert!(lab.ping(0, 1, "-c 20 -p 7765617665"));
    lab.in_container(0, "ping -q -c 3 -i 0.01 -W 60 fd00::2");
    let seen = || std::fs::read(&capture).unwrap();
    // A burst may be captured as a single packet, and tcpdump writes with a delay.
    wait_until("more than 80 datagrams are captured", || {
        let enough = tunnelled(&seen()).len() > 80;
        assert!(enough || lab.ping(0, 1, "-c 1 -p 7765617665"));
        enough
    });
    listener.kill().unwrap();
    listener.wait().unwrap();
    let seen = seen();
    std::fs::remove_file(&capture).unwrap();
    let secrets: [&[u8]; 6] = [
        b"weave",
        &[2, 0x77, 10, 0, 0, 1],
        &[10, 0, 0, 1],
        &[10, 0, 0, 2],
        &[0xfd, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1],
        b"name:lab",
    ];
    for secret in secrets {
        let at = seen
            .windows(secret.len())
            .position(|window| window == secret);
        assert_eq!(at, None, "{secret:?}");
    }
    replay(&lab, &seen);
}

/// Extracts the tunnel datagrams from a pcap file, which may be incomplete.
fn tunnelled(capture: &[u8]) -> Vec<&[u8]> {
    let mut rest = &capture[24..];
    let mut datagrams = Vec::new();
    while let Some((record, after)) = rest.split_at_checked(16) {
        let len = u32::from_ne_bytes(record[8..12].try_into().unwrap()) as usize;
        let Some((packet, after)) = after.split_at_checked(len) else {
            break;
        };
        rest = after;
        // Select packets to the tunnel port, and strip the Ethernet, IPv4 and UDP headers.
        if packet.len() > 42 && packet[12..14] == [8, 0] && packet[36..38] == 6783u16.to_be_bytes()
        {
            datagrams.push(&packet[42..]);
        }
    }
    datagrams
}

/// Replays the captured datagrams unchanged, truncated and modified, and asserts that none of them
/// is delivered.
fn replay(lab: &Lab, capture: &[u8]) {
    // Containers send unsolicited packets at any time, so disconnect the sender's bridge.
    let bridge = |state| sh(&format!("ip -n {} link set br0 {state}", lab.ns("w", 0)));
    bridge("down");
    let frames = || lab.in_container(1, "cat /sys/class/net/eth0/statistics/rx_packets");
    let mut before = frames();
    wait_until("in-flight frames have arrived", || {
        let now = frames();
        now == std::mem::replace(&mut before, now.clone())
    });
    let to = lab.hosts[1].address;
    let captured = tunnelled(capture);
    lab.inside("h", 0, || {
        let socket = std::net::UdpSocket::bind("0.0.0.0:0").unwrap();
        for datagram in &captured {
            let mut datagram = datagram.to_vec();
            socket.send_to(&datagram, to).unwrap();
            socket.send_to(&datagram[..datagram.len() - 1], to).unwrap();
            datagram[9] ^= 1;
            socket.send_to(&datagram, to).unwrap();
        }
    });
    let dropped = || {
        let status = lab.status(1);
        let drops = status.drops.values().chain(status.peers[0].drops.values());
        drops.sum::<u64>()
    };
    wait_until("all are counted", || dropped() >= 3 * captured.len() as u64);
    assert_eq!(frames(), before);
    bridge("up");
    assert!(lab.ping(0, 1, "-c 3"));
}

#[test]
#[ignore = "needs root"]
fn garbage_is_counted_and_dropped() {
    let lab = Lab::full(2, 1500, 1400);
    let to = lab.hosts[0].address;
    lab.inside("h", 1, || {
        let socket = std::net::UdpSocket::bind("0.0.0.0:0").unwrap();
        for at in 0..2000u32 {
            let mut junk: Vec<u8> = (0..at % 200).map(|i| (i * at) as u8).collect();
            if let Some(first) = junk.first_mut() {
                *first = 0x11 + (at % 3) as u8;
            }
            junk.iter_mut().skip(1).take(3).for_each(|byte| *byte = 0);
            socket.send_to(&junk, to).unwrap();
        }
    });
    assert!(lab.ping(0, 1, "-c 5"));
    let drops = lab.status(0).drops;
    let total: u64 = drops.values().sum();
    assert!(total >= 2000 - 10, "{drops:?}");
}
