//! Test fixture that builds hosts and containers from network namespaces.
//!
//! The hosts share one underlay bridge, and each runs a real datapath. Dropping the lab removes
//! everything.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::os::fd::{AsFd, AsRawFd};
use std::process::Command;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use nix::libc;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use weave_common::forwarding::{Forwarding, Via};
use weave_common::types::{EndpointId, Mac, SegmentId};
use weave_datapath::{
    Datapath, DatapathConfig, DesiredState, HostDatapath, NAMESPACE, PortSpec, SegmentSpec,
    host_name, port_name,
};
use weave_linux::link::VethSpec;
use weave_linux::netlink::Netlink;
use weave_linux::netns::NetNs;
use weave_linux::packet::PacketSocket;

pub(crate) const VXLAN_PORT: u16 = 6784;
/// Timeout for events that are expected to happen.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);
/// How long to watch for events that must not happen.
pub(crate) const QUIET_PERIOD: Duration = Duration::from_millis(150);
/// IEEE 802 local experimental EtherType 1.
const ETHERTYPE_EXPERIMENTAL: [u8; 2] = [0x88, 0xb5];

pub(crate) struct Lab {
    pub hosts: Vec<Host>,
    _switch: NetNs,
}

pub(crate) struct Host {
    pub namespace: NetNs,
    pub address: IpAddr,
    pub datapath: HostDatapath,
    run_dir: tempfile::TempDir,
}

pub(crate) struct Container {
    pub host: usize,
    pub namespace: NetNs,
    pub ip: Ipv4Addr,
    pub mac: Mac,
    pub endpoint: EndpointId,
    pub segment: SegmentId,
}

impl Lab {
    pub(crate) fn new(hosts: u8) -> Self {
        Self::with_underlay(hosts, 1500, false)
    }

    pub(crate) fn with_underlay(hosts: u8, mtu: u16, ipv6: bool) -> Self {
        assert!(nix::unistd::geteuid().is_root(), "these tests need root");
        let switch = NetNs::anonymous().unwrap();
        let mut netlink = Netlink::open(&switch).unwrap();
        netlink.add_bridge("br0").unwrap();
        let bridge = netlink.link("br0").unwrap().unwrap().index;
        netlink.set_mtu(&[bridge], mtu).unwrap();
        netlink.set_link_up("br0", "").unwrap();
        let hosts = (1..=hosts).map(|number| {
            let namespace = NetNs::anonymous().unwrap();
            let port = VethSpec {
                port: &format!("host{number}"),
                port_mtu: mtu,
                alias: "",
                bridge,
                peer_namespace: &namespace,
                peer: "eth0",
                peer_mac: Mac::new([2, 0, 0, 0, 0, number]),
                peer_mtu: mtu,
            };
            netlink.add_veth(&port).unwrap();
            let address: IpAddr = if ipv6 {
                format!("2001:db8::{number}").parse().unwrap()
            } else {
                [198, 51, 100, number].into()
            };
            ip(&namespace, "link set lo up\nlink set eth0 up");
            add_address(&namespace, address);
            wait_for_port(&switch, &format!("host{number}"));
            Host::new(namespace, address)
        });
        Self {
            hosts: hosts.collect(),
            _switch: switch,
        }
    }

    /// Sets up the segment on all hosts.
    pub(crate) async fn ensure(&self, spec: &SegmentSpec) {
        for host in &self.hosts {
            host.datapath
                .apply(DesiredState::Segment(spec.clone()))
                .await
                .unwrap();
        }
    }

    /// Installs forwarding entries for `containers` on all hosts.
    pub(crate) async fn connect(&self, segment: &SegmentId, containers: &[&Container]) {
        for (number, host) in self.hosts.iter().enumerate() {
            let forwarding = self.forwarding(segment, number, containers);
            let set = host
                .datapath
                .apply(DesiredState::Forwarding(segment.clone(), forwarding));
            set.await.unwrap();
        }
    }

    /// Returns the forwarding state that `host` needs to reach the segment's remote containers.
    pub(crate) fn forwarding(
        &self,
        segment: &SegmentId,
        host: usize,
        containers: &[&Container],
    ) -> Forwarding {
        let remote = || {
            containers
                .iter()
                .filter(|c| c.segment == *segment && c.host != host)
        };
        let via = |c: &&&Container| Via::Vxlan(self.hosts[c.host].address);
        Forwarding {
            unicast: remote().map(|c| (c.mac, via(&c))).collect(),
            flood: Arc::new(remote().map(|c| via(&c)).collect()),
            ..Forwarding::default()
        }
    }

    /// Simulates Docker starting a container.
    pub(crate) async fn run(&self, host: usize, spec: &SegmentSpec, ip: [u8; 4]) -> Container {
        let mac = Mac::of_ip(ip.into());
        self.run_with_mac(host, spec, ip, mac).await
    }

    pub(crate) async fn run_with_mac(
        &self,
        host: usize,
        spec: &SegmentSpec,
        address: [u8; 4],
        mac: Mac,
    ) -> Container {
        let endpoint: EndpointId = format!("{:016x}", rand::random::<u64>()).parse().unwrap();
        let port = PortSpec {
            endpoint: endpoint.clone(),
            segment: spec.clone(),
            mac,
            mtu: spec.mtu,
        };
        let datapath = &self.hosts[host].datapath;
        datapath.apply(DesiredState::Port(port)).await.unwrap();
        let interface = host_name(&endpoint);
        let namespace = NetNs::anonymous().unwrap();
        let there = format!(
            "/proc/{}/fd/{}",
            std::process::id(),
            namespace.as_fd().as_raw_fd()
        );
        ip(
            &self.hosts[host].namespace,
            &format!("link set {interface} netns {there} name eth0"),
        );
        let address = Ipv4Addr::from(address);
        ip(
            &namespace,
            &format!(
                "link set lo up\nlink set eth0 addrgenmode none\nlink set eth0 up\n\
                 addr add {address}/24 broadcast + dev eth0"
            ),
        );
        let bridges = self.hosts[host].datapath.namespace().unwrap();
        wait_for_port(bridges, &port_name(&endpoint));
        Container {
            host,
            namespace,
            ip: address,
            mac,
            endpoint,
            segment: spec.id.clone(),
        }
    }

    /// Simulates Docker stopping a container.
    pub(crate) async fn stop(&self, container: Container) {
        let datapath = &self.hosts[container.host].datapath;
        let port = port_name(&container.endpoint);
        datapath
            .apply(DesiredState::NoPort(port.clone()))
            .await
            .unwrap();
    }
}

impl Host {
    fn new(namespace: NetNs, address: IpAddr) -> Self {
        let run_dir = tempfile::tempdir().unwrap();
        let datapath = open(&namespace, &run_dir);
        Self {
            namespace,
            address,
            datapath,
            run_dir,
        }
    }

    /// Simulates a daemon restart.
    pub(crate) fn restart(&mut self) {
        self.datapath = open(&self.namespace, &self.run_dir);
    }

    /// Returns the names of the devices in the host namespace.
    pub(crate) fn links(&self) -> Vec<String> {
        links(&self.namespace)
    }

    /// Starts capturing frames on the underlay interface.
    pub(crate) fn tap(&self) -> PacketSocket {
        listen(&self.namespace, "eth0")
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        let _ = NetNs::forget(self.run_dir.path(), NAMESPACE);
    }
}

impl Container {
    pub(crate) fn udp(&self) -> UdpSocket {
        let address = (Ipv4Addr::UNSPECIFIED, 7);
        // A child process forked by another test may briefly hold the previous socket open.
        let bind = || self.namespace.run(|| UdpSocket::bind(address).ok());
        let socket = wait_for("the port is free", || bind().unwrap());
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        socket
    }

    pub(crate) fn tap(&self) -> PacketSocket {
        listen(&self.namespace, "eth0")
    }

    /// Sends a non-IP frame with arbitrary source and destination addresses.
    pub(crate) fn send_frame(&self, from: Mac, to: Mac, text: &str) {
        let frame = [
            &to.octets()[..],
            &from.octets(),
            &ETHERTYPE_EXPERIMENTAL,
            text.as_bytes(),
        ]
        .concat();
        let interface = index(&self.namespace, "eth0");
        let socket = PacketSocket::open(&self.namespace).unwrap();
        socket.send(interface, &frame).unwrap();
    }

    /// Returns `true` if a UDP round trip to `other` succeeds within the default timeout.
    pub(crate) fn reaches(&self, other: &Container) -> bool {
        self.reaches_within(other, TIMEOUT)
    }

    /// Returns `true` if a UDP round trip to `other` succeeds within `limit` in each direction.
    pub(crate) fn reaches_within(&self, other: &Container, limit: Duration) -> bool {
        let (here, there) = (self.udp(), other.udp());
        let target = SocketAddr::from((other.ip, 7));
        for socket in [&here, &there] {
            socket.set_read_timeout(Some(limit)).unwrap();
        }
        let mut buffer = [0; 16];
        here.send_to(b"ping", target).is_ok()
            && there
                .recv_from(&mut buffer)
                .and_then(|(_, from)| there.send_to(b"pong", from))
                .and_then(|_| here.recv_from(&mut buffer))
                .is_ok()
    }
}

fn open(namespace: &NetNs, run_dir: &tempfile::TempDir) -> HostDatapath {
    let config = DatapathConfig {
        run_dir: run_dir.path().to_owned(),
        vxlan_port: VXLAN_PORT,
    };
    let opened = namespace.run(|| HostDatapath::open(&config));
    opened.unwrap().unwrap()
}

fn listen(namespace: &NetNs, interface: &str) -> PacketSocket {
    let socket = PacketSocket::open(namespace).unwrap();
    socket.listen(index(namespace, interface)).unwrap();
    socket
}

fn index(namespace: &NetNs, interface: &str) -> u32 {
    let mut netlink = Netlink::open(namespace).unwrap();
    netlink.link(interface).unwrap().unwrap().index
}

pub(crate) fn links(namespace: &NetNs) -> Vec<String> {
    let links = Netlink::open(namespace).unwrap().links(None).unwrap();
    links.into_iter().map(|link| link.name).collect()
}

/// Runs one `ip` command per line in `namespace`, and returns the output of the last one.
pub(crate) fn ip(namespace: &NetNs, commands: &str) -> String {
    let mut printed = String::new();
    for command in commands.lines() {
        let output = namespace.run(|| {
            let words = command.split_whitespace();
            Command::new("ip").args(words).output()
        });
        let output = output.unwrap().unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "ip {command}: {error}");
        printed = String::from_utf8_lossy(&output.stdout).into_owned();
    }
    printed
}

/// Adds an address to `eth0`, and waits until it receives packets.
pub(crate) fn add_address(namespace: &NetNs, address: IpAddr) {
    let prefix = if address.is_ipv6() { "64 nodad" } else { "24" };
    ip(namespace, &format!("addr add {address}/{prefix} dev eth0"));

    // Even without DAD, the kernel adds the route of an IPv6 address asynchronously.
    wait_for(&format!("{address} is routed"), || {
        let routes = ip(namespace, "route show table all");
        routes.contains(&format!("local {address} ")).then_some(())
    });
}

/// Polls `condition` until it returns `Some`. Panics on timeout.
pub(crate) fn wait_for<T>(what: &str, mut condition: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(value) = condition() {
            return value;
        }
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        thread::sleep(Duration::from_millis(1));
    }
}

/// Waits for a bridge port to start forwarding, which takes a few milliseconds after both ends of
/// the veth pair are up.
fn wait_for_port(namespace: &NetNs, port: &str) {
    wait_for(&format!("{port} forwards"), || {
        let state = ip(namespace, &format!("-d link show {port}"));
        state.contains("state forwarding").then_some(())
    });
}

/// Returns the next captured frame, or `None` on timeout.
pub(crate) fn next_frame(socket: &PacketSocket, timeout: Duration) -> Option<Vec<u8>> {
    let mut ready = [PollFd::new(socket.as_fd(), PollFlags::POLLIN)];
    let timeout = PollTimeout::try_from(timeout).unwrap();
    if poll(&mut ready, timeout).unwrap() == 0 {
        return None;
    }
    let mut frame = vec![0; 65_536];
    let length = nix::unistd::read(socket, &mut frame).unwrap();
    frame.truncate(length);
    Some(frame)
}

/// Counts captured frames that contain `text`, until `enough` have arrived or the timeout expires.
pub(crate) fn count(socket: &PacketSocket, text: &str, enough: usize, timeout: Duration) -> usize {
    let deadline = Instant::now() + timeout;
    let mut found = 0;
    while found < enough
        && let Some(frame) = next_frame(socket, deadline.saturating_duration_since(Instant::now()))
    {
        let hit = frame.windows(text.len()).any(|w| w == text.as_bytes());
        found += usize::from(hit);
    }
    found
}

/// Sets the Don't Fragment flag on a socket's packets, like `ping -M do`.
#[expect(unsafe_code, reason = "neither std nor socket2 has this option")]
pub(crate) fn forbid_fragments(socket: &UdpSocket) {
    let value = libc::IP_PMTUDISC_DO;
    // SAFETY: the pointer and the length describe `value`, which outlives the call.
    let result = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_IP,
            libc::IP_MTU_DISCOVER,
            (&raw const value).cast(),
            size_of_val(&value) as libc::socklen_t,
        )
    };
    assert_eq!(result, 0);
}
