//! Tests that pass real traffic through the gateways of two hosts.
//!
//! ```text
//!  client -- host 1 -- gateway --transit-- gateway -- container
//!     `------------------------- host 2 ------'
//! ```

use std::cell::Cell;
use std::collections::BTreeSet;
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use socket2::{Domain, Type};
use tempfile::TempDir;
use weave_common::types::{Mac, PeerId, SegmentId};
use weave_datapath::{bridge_name, host_name};
use weave_firewall::port_filter::MeshPorts;
use weave_firewall::tables::{PUBLISHED, Rules};
use weave_linux::conntrack;
use weave_linux::ip_version::IpVersion;
use weave_linux::link::VethSpec;
use weave_linux::netlink::Netlink;
use weave_linux::netns::NetNs;
use weave_linux::nftables::table::Table;
use weave_linux::nftables::{Family, NftError};
use weave_linux::testing::{eventually, sh};
use weave_policy::{Identity, Protocol};

use super::{Extent, Kernel, transit};
use crate::addresses::{Link, Slot, Station, gateway_range, loopback_client};
use crate::egress::Egress;
use crate::findings::Findings;
use crate::kernel::{self};
use crate::label::PublishedPort;
use crate::layout::{Arrival, Choices, Container, Frontend, Layout, Socket, Transit};
use crate::restriction::{RestrictedEndpoint, Restriction};

const MTU: u16 = 1400;
const GATEWAY: Slot = Slot(2);
const OUTSIDE: Slot = Slot(256);
const FRONTENDS: [(Protocol, Slot); 2] = [(Protocol::Tcp, Slot(300)), (Protocol::Udp, Slot(301))];
const CONTAINER_MAC: Mac = Mac::new([2, 0, 0, 0, 0, 1]);
const MESH: MeshPorts = MeshPorts {
    control: 6783,
    vxlan: 6784,
};

const ANY: IpAddr = IpAddr::V6(Ipv6Addr::UNSPECIFIED);
const PUBLISHED_PORT: u16 = 443;
const TRANSIT_PORT: u16 = 1443;
const TARGET_PORT: u16 = 8443;

/// Only detects a hang.
const TIMEOUT: Duration = Duration::from_secs(120);

/// How long to wait for a datagram before it is sent again.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

struct Lab {
    client: NetNs,
    hosts: [Host; 2],
    container: NetNs,
}

struct Host {
    number: u8,
    namespace: NetNs,
    /// The namespace of the segments' bridges.
    weave: NetNs,
    run_dir: TempDir,
    table_size: Cell<u32>,
}

impl Lab {
    fn new() -> Self {
        let client = NetNs::anonymous().unwrap();
        let hosts = [1, 2].map(|number| Host::new(number, &client));
        let container = add_container(&hosts[1]);

        // Each interface waits on its host, as after `transit::join`.
        let name = host_name(&transit::endpoint(&segment()));
        connect(&hosts[0].namespace, &name, &hosts[1].namespace, &name);
        for host in &hosts {
            let mac = station(host.number).mac();
            let script = format!("ip link set {name} address {mac} mtu {MTU} gso_max_segs 44");
            run(&host.namespace, &script);
            host.apply(&[host.layout()]);
        }

        Self {
            client,
            hosts,
            container,
        }
    }

    fn tcp_server(&self) -> TcpListener {
        let bind = || TcpListener::bind((ANY, TARGET_PORT)).unwrap();
        self.container.run(bind).unwrap()
    }

    fn tcp_client(&self, to: SocketAddr) -> TcpStream {
        let connect = || TcpStream::connect_timeout(&to, TIMEOUT).unwrap();
        self.client.run(connect).unwrap()
    }
}

impl Host {
    fn new(number: u8, client: &NetNs) -> Self {
        let namespace = NetNs::anonymous().unwrap();
        let link = format!("eth{number}");
        connect(&namespace, &link, client, &link);

        for (side, end) in [(&namespace, 1), (client, 7)] {
            let script = format!(
                "ip link set lo up
                ip link set {link} up
                ip address add 10.0.{number}.{end}/24 dev {link}
                ip address add 2001:db8:{number}::{end}/64 dev {link} nodad"
            );
            run(side, &script);
        }

        // Docker would do this.
        let script =
            "echo 1 | tee /proc/sys/net/ipv4/ip_forward /proc/sys/net/ipv6/conf/all/forwarding";
        run(&namespace, script);

        Self {
            number,
            namespace,
            weave: NetNs::anonymous().unwrap(),
            run_dir: tempfile::tempdir().unwrap(),
            table_size: Cell::new(65_536),
        }
    }

    fn frontend(&self, version: IpVersion) -> SocketAddr {
        let address = match version {
            IpVersion::V4 => format!("10.0.{}.1", self.number),
            IpVersion::V6 => format!("2001:db8:{}::1", self.number),
        };
        SocketAddr::new(address.parse().unwrap(), PUBLISHED_PORT)
    }

    fn layout(&self) -> Layout {
        let mut layout = Layout::new(GATEWAY, segment());
        layout.has_ipv6 = true;
        for version in IpVersion::BOTH {
            for (protocol, slot) in FRONTENDS {
                let port = PublishedPort {
                    first: PUBLISHED_PORT,
                    last: PUBLISHED_PORT,
                    protocol,
                    subnet: None,
                };
                let mut backend = Socket {
                    address: container_address(version),
                    protocol,
                    port: TRANSIT_PORT,
                };
                if self.number == 2 {
                    let transit = backend;
                    backend.port = TARGET_PORT;
                    layout.arrivals.insert(transit, Arrival { port, backend });
                }

                layout.frontends.push(Frontend {
                    slot,
                    version,
                    port,
                    target: TARGET_PORT,
                    addresses: [version.unspecified()].into(),
                    is_loopback: false,
                    choices: Choices {
                        nearest: vec![backend],
                        ..Choices::default()
                    },
                });
                layout.targets.insert(backend);
                layout.replaceable.insert(backend);
            }
        }

        let addresses = IpVersion::BOTH.map(container_address);
        let mut transit = Transit::default();
        if self.number == 1 {
            transit.backends = addresses.map(|a| (a, (station(2), MTU))).into();
        } else {
            transit.entries.insert(station(1), MTU);
            layout.subnets = ["10.40.0.0/24", "fd00::/64"]
                .map(|subnet| subnet.parse().unwrap())
                .into();
            layout.containers.push(Container {
                port: "vpe1".to_owned(),
                mac: CONTAINER_MAC,
                addresses: addresses.into(),
                mtu: MTU,
                outside: OUTSIDE,
                egress: None,
            });
        }
        layout.transit = Some(transit);
        layout
    }

    /// Applies layouts as a daemon that has just started.
    fn apply(&self, layouts: &[Layout]) {
        self.apply_in_turn(&[layouts]);
    }

    /// Like [`apply`](Self::apply), with a daemon that keeps running between the updates.
    fn apply_in_turn(&self, updates: &[&[Layout]]) {
        self.with_kernel(|kernel, table_size| {
            for layouts in updates {
                apply(kernel, layouts, table_size);
            }
        });
    }

    /// Calls `f` in the host's namespace, with the kernel of a daemon that has just started.
    fn with_kernel(&self, f: impl FnOnce(&mut Kernel, u32) + Send) {
        let (run_dir, weave) = (self.run_dir.path().to_owned(), &self.weave);
        let table_size = self.table_size.get();
        let open = || Kernel::open(run_dir, weave, MESH, install).unwrap();
        self.namespace.run(|| f(&mut open(), table_size)).unwrap();
    }

    /// Waits until a daemon with the usual layout finds what `is_expected` accepts.
    fn wait_for_findings(&self, is_expected: impl Fn(&Findings) -> bool + Sync) {
        let layouts = [self.layout()];
        self.with_kernel(|kernel, table_size| {
            apply(kernel, &layouts, table_size);
            eventually(|| is_expected(&kernel.inspect(&layouts, true).unwrap()));
        });
    }

    /// Gives the container outbound policy, as a daemon that has just started.
    fn restrict(&self, label: &str) -> (Egress, RestrictedEndpoint) {
        let mut layout = self.layout();
        let endpoint = RestrictedEndpoint {
            id: "e1".parse().unwrap(),
            segment: segment(),
            sandbox: "sandbox".into(),
            restriction: Arc::new(Restriction {
                identity: Identity::stand_in("app"),
                allowlist: label.parse().unwrap(),
                name_servers: Vec::new(),
                extra_hosts: Vec::new(),
                subnets: layout.subnets.iter().copied().collect(),
                is_privileged: false,
            }),
            gateway: GATEWAY,
            addresses: layout.containers[0].addresses.clone(),
        };
        layout.containers[0].egress = Some(endpoint.restriction.clone());
        self.apply(&[layout]);

        let egress = Egress::for_test(self.run_dir.path());
        egress.add(std::slice::from_ref(&endpoint));
        (egress, endpoint)
    }

    fn gateway(&self) -> NetNs {
        let namespace = NetNs::open_persistent(self.run_dir.path(), "weave-gw2");
        namespace.unwrap().unwrap()
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        // The namespace is mounted in the temporary directory.
        let run_dir = self.run_dir.path();
        let _ = self.namespace.run(|| kernel::remove_all(run_dir));
    }
}

/// Returns the usual layout of `host`, with a random choice of further containers.
fn random_layout(host: &Host, random: &mut ChaCha8Rng) -> Layout {
    let mut layout = host.layout();
    for number in 2..8_u8 {
        if random.random_ratio(1, 3) {
            continue;
        }

        let last = random.random_range(0..2) * 100 + number;
        let addresses = [format!("10.40.0.{last}"), format!("fd00::{last}")];
        let addresses: [IpAddr; 2] = addresses.map(|address| address.parse().unwrap());
        let labels = [
            "example.com:443",
            "192.0.2.0/24, example.com",
            "internet:53/udp",
        ];
        let egress = labels
            .get(random.random_range(0..6))
            .map(|label| Restriction {
                identity: Identity::stand_in("app"),
                allowlist: label.parse().unwrap(),
                name_servers: Vec::new(),
                extra_hosts: Vec::new(),
                subnets: Vec::new(),
                is_privileged: false,
            });
        layout.containers.push(Container {
            port: format!("vpe{number}"),
            mac: Mac::new([2, 0, 0, 0, random.random_range(0..2), number]),
            addresses: addresses.into(),
            mtu: MTU - random.random_range(0..2),
            outside: Slot(OUTSIDE.0 + u16::from(number)),
            egress: egress.map(Arc::new),
        });

        if random.random() {
            let port = ["80", "81/udp", "90-92"][random.random_range(0..3)];
            let slot = Slot(400 + u16::from(number));
            for address in addresses {
                add_backend(&mut layout, port.parse().unwrap(), slot, address);
            }
        }
    }
    layout
}

/// Publishes a port of a container. If it is the first with that port, its frontend gets `slot`.
fn add_backend(layout: &mut Layout, port: PublishedPort, slot: Slot, address: IpAddr) {
    let version = IpVersion::of(address);
    let backend = Socket {
        address,
        protocol: port.protocol,
        port: port.first,
    };
    for backend in backend.range(port) {
        let mut transit = backend;
        transit.port += if port.is_range() { 0 } else { 1000 };
        layout.arrivals.insert(transit, Arrival { port, backend });
        layout.targets.insert(backend);
    }

    let mut frontends = layout.frontends.iter_mut();
    match frontends.find(|known| (known.port, known.version) == (port, version)) {
        Some(frontend) => frontend.choices.others.push(backend),
        None => layout.frontends.push(Frontend {
            slot,
            version,
            port,
            target: port.first,
            addresses: [version.unspecified()].into(),
            is_loopback: false,
            choices: Choices {
                nearest: vec![backend],
                ..Choices::default()
            },
        }),
    }
}

/// Returns the rules, routes and neighbours of a host's gateway, in a canonical order.
fn kernel_state(host: &Host) -> BTreeSet<String> {
    let routes = "ip route show table all proto static; ip -6 route show table all proto static";
    let neighbours = "ip neighbour show nud permanent";
    let mut objects = BTreeSet::new();
    for namespace in [&host.namespace, &host.weave, &host.gateway()] {
        let listing = run(namespace, &format!("{routes}; {neighbours}"));
        objects.extend(listing.lines().map(str::to_owned));

        // Chains and sets are listed in the order of their creation, and elements in any.
        let ruleset = run(namespace, "nft --stateless list ruleset");
        for table in ruleset.split("table ").skip(1) {
            let (name, body) = table.split_once('\n').unwrap();
            for object in body.split("\n\t}").map(str::trim) {
                let mut words: Vec<_> = object.split([' ', ',', '\t', '\n']).collect();
                words.retain(|word| !word.is_empty());
                if !object.starts_with("chain") {
                    words.sort_unstable();
                }
                objects.insert(format!("{name} {}", words.join(" ")));
            }
        }
    }
    objects
}

fn apply(kernel: &mut Kernel, layouts: &[Layout], table_size: u32) {
    for (outcome, result) in kernel
        .apply(layouts, table_size, Extent::All)
        .unwrap()
        .gateways
    {
        result.unwrap();
        assert_eq!(outcome.transit_mtu, Some(MTU));
    }
}

/// Creates what the datapath and Docker would: the segment's bridge, and a container on it.
fn add_container(host: &Host) -> NetNs {
    let bridge = bridge_name(segment().tag());
    let mut netlink = Netlink::open(&host.weave).unwrap();
    netlink.add_bridge(&bridge).unwrap();
    netlink.set_link_up(&bridge, "").unwrap();

    let container = NetNs::anonymous().unwrap();
    let spec = VethSpec {
        port: "vpe1",
        port_mtu: MTU,
        alias: "container",
        bridge: netlink.link(&bridge).unwrap().unwrap().index,
        peer_namespace: &container,
        peer: "eth0",
        peer_mac: CONTAINER_MAC,
        peer_mtu: MTU,
    };
    netlink.add_veth(&spec).unwrap();

    let [ipv4, ipv6] = IpVersion::BOTH.map(|version| GATEWAY.address(version));
    let script = format!(
        "ip link set eth0 up
        ip address add 10.40.0.1/24 dev eth0
        ip address add fd00::1/64 dev eth0 nodad
        ip route add {ipv4} dev eth0
        ip route add {ipv6} dev eth0
        ip route add 0.0.0.0/0 via {ipv4}
        ip route add ::/0 via {ipv6}"
    );
    run(&container, &script);
    container
}

/// Connects a container without addresses and without a gateway to the segment's bridge.
fn add_neighbour(host: &Host) -> NetNs {
    let neighbour = NetNs::anonymous().unwrap();
    connect(&host.weave, "vpe2", &neighbour, "eth0");
    let bridge = bridge_name(segment().tag());
    run(&host.weave, &format!("ip link set vpe2 master {bridge} up"));
    run(&neighbour, "ip link set eth0 up");
    neighbour
}

/// Creates a veth pair between two namespaces.
fn connect(first: &NetNs, first_name: &str, second: &NetNs, second_name: &str) {
    let script = format!("ip link add {first_name} type veth peer name moving");
    run(first, &script);
    let mut netlink = Netlink::open(first).unwrap();
    netlink.move_link("moving", second, second_name).unwrap();
}

/// Bypasses the host's tables, which all tests in the process would share.
fn install(rules: Rules) -> Result<(), NftError> {
    Table::new(PUBLISHED, &Family::ALL).replace(&rules.contents())
}

fn run(namespace: &NetNs, script: &str) -> String {
    namespace.run(|| sh(script)).unwrap()
}

fn segment() -> SegmentId {
    SegmentId::of_name("web")
}

fn station(host: u8) -> Station {
    Station::of(PeerId::from_bytes([host; 16]))
}

fn container_address(version: IpVersion) -> IpAddr {
    match version {
        IpVersion::V4 => [10, 40, 0, 1].into(),
        IpVersion::V6 => "fd00::1".parse().unwrap(),
    }
}

fn udp_socket(namespace: &NetNs, address: IpAddr, port: u16) -> UdpSocket {
    let bind = || UdpSocket::bind((address, port)).unwrap();
    let socket = namespace.run(bind).unwrap();
    socket.set_read_timeout(Some(RETRY_INTERVAL)).unwrap();
    socket
}

/// Returns whether a listing of `nft` has a counter above zero.
fn has_counted(listing: &str) -> bool {
    let mut counters = listing.split("packets ").skip(1);
    counters.any(|rest| !rest.starts_with('0'))
}

/// Sends a datagram until it arrives, and returns the source that the receiver sees. Leftovers of
/// earlier calls must have another payload.
fn deliver(sender: &UdpSocket, payload: &[u8], to: SocketAddr, receiver: &UdpSocket) -> SocketAddr {
    let mut buffer = [0; 8192];
    for _ in 0..TIMEOUT.as_millis() / RETRY_INTERVAL.as_millis() {
        sender.send_to(payload, to).unwrap();
        while let Ok((length, source)) = receiver.recv_from(&mut buffer) {
            if buffer[..length] == *payload {
                return canonical(source);
            }
        }
    }
    panic!("no datagram for {to} has arrived");
}

/// Returns whether a datagram is dropped on its way.
fn is_dropped(sender: &UdpSocket, payload: &[u8], to: SocketAddr, receiver: &UdpSocket) -> bool {
    sender.send_to(payload, to).unwrap();
    let mut buffer = [0; 8192];
    while let Ok(length) = receiver.recv(&mut buffer) {
        if buffer[..length] == *payload {
            return false;
        }
    }
    true
}

/// Sends a megabyte, which is many full-sized packets and super-frames.
fn transfer(mut sender: &TcpStream, mut receiver: &TcpStream) {
    let sent = vec![7; 1 << 20];
    let mut received = vec![0; sent.len()];
    sender.set_write_timeout(Some(TIMEOUT)).unwrap();
    receiver.set_read_timeout(Some(TIMEOUT)).unwrap();

    thread::scope(|scope| {
        scope.spawn(|| sender.write_all(&sent).unwrap());
        receiver.read_exact(&mut received).unwrap();
    });
    assert!(received == sent);
}

/// Undoes the mapping of IPv4 addresses by dual-stack sockets.
fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// Returns each host's frontend for each version of IP.
fn frontends(lab: &Lab) -> Vec<SocketAddr> {
    let of_host = |host: &Host| IpVersion::BOTH.map(|version| host.frontend(version));
    lab.hosts.iter().flat_map(of_host).collect()
}

#[test]
#[ignore = "needs root"]
fn connections_keep_their_source_and_outlive_the_daemon() {
    let lab = Lab::new();
    let server = lab.tcp_server();

    let mut connections = Vec::new();
    for frontend in frontends(&lab) {
        let client = lab.tcp_client(frontend);
        let (accepted, source) = server.accept().unwrap();
        assert_eq!(canonical(source), client.local_addr().unwrap());
        connections.push((client, accepted));
    }

    for host in &lab.hosts {
        host.apply(&[host.layout()]);
    }
    for (client, accepted) in &connections {
        transfer(client, accepted);
        transfer(accepted, client);
    }
}

#[test]
#[ignore = "needs root"]
fn large_datagrams_keep_their_addresses() {
    let lab = Lab::new();
    let server = udp_socket(&lab.container, ANY, TARGET_PORT);

    for (index, frontend) in frontends(&lab).into_iter().enumerate() {
        let client = udp_socket(&lab.client, ANY, 0);
        let payload = [index as u8; 5000];

        let source = deliver(&client, &payload, frontend, &server);
        assert_eq!(source.port(), client.local_addr().unwrap().port());
        assert_eq!(deliver(&server, &payload, source, &client), frontend);
    }
}

#[test]
#[ignore = "needs root"]
fn outbound_traffic_has_the_outside_address() {
    let lab = Lab::new();
    let host = &lab.hosts[1];
    let mesh = udp_socket(&host.namespace, ANY, MESH.vxlan);
    let client = udp_socket(&lab.container, ANY, 0);

    for version in IpVersion::BOTH {
        let address = host.frontend(version).ip();
        let server = udp_socket(&host.namespace, address, 7000);
        let payload = address.to_string().into_bytes();

        let source = deliver(&client, &payload, (address, 7000).into(), &server);
        assert_eq!(source.ip(), OUTSIDE.address(version));
        deliver(&server, &payload, source, &client);
        assert!(is_dropped(
            &client,
            &payload,
            (address, MESH.vxlan).into(),
            &mesh
        ));
    }
}

#[test]
#[ignore = "needs root"]
fn a_restricted_container_reaches_only_what_is_listed_or_opened() {
    let lab = Lab::new();
    let host = &lab.hosts[1];
    let (egress, endpoint) = host.restrict("private a.example:7000, 0.0.0.0/0:7001, ::/0:7001");
    let container = egress.container(&endpoint.sandbox).unwrap();

    let bind = |port| {
        host.namespace
            .run(|| TcpListener::bind((ANY, port)).unwrap())
            .unwrap()
    };
    let _servers = [7000, 7001].map(bind);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    for version in IpVersion::BOTH {
        let address = host.frontend(version).ip();
        let connect = |port| {
            let connect = || TcpStream::connect_timeout(&(address, port).into(), TIMEOUT);
            lab.container
                .run(connect)
                .unwrap()
                .map(drop)
                .map_err(|error| error.kind())
        };
        assert_eq!(connect(7001), Ok(()));
        assert_eq!(connect(7000), Err(ErrorKind::ConnectionRefused));

        // The probe of a trace passes alone.
        let name = || "a.example".parse().unwrap();
        let probe = crate::Probe {
            address,
            traffic: "7000".parse().unwrap(),
            source_port: 61000,
        };
        container.announce_lookup(name());
        container.record_traced(&name(), &[address]);
        runtime
            .block_on(container.announce_probe(Some(name()), probe))
            .unwrap();
        let send_probe = || {
            let [from, to] =
                [(version.unspecified(), 61000), (address, 7000)].map(SocketAddr::from);
            let socket = socket2::Socket::new(
                socket2::Domain::for_address(to),
                socket2::Type::STREAM,
                None,
            )?;
            socket.set_reuse_address(true)?;
            socket.bind(&from.into())?;
            socket.connect_timeout(&to.into(), TIMEOUT)
        };
        lab.container.run(send_probe).unwrap().unwrap();
        assert_eq!(connect(7000), Err(ErrorKind::ConnectionRefused));

        let open = container.open("a.example".parse().unwrap(), vec![address]);
        runtime.block_on(open).unwrap();
        assert_eq!(connect(7000), Ok(()));

        let client = udp_socket(&lab.container, version.unspecified(), 0);
        client.connect((address, 7000)).unwrap();
        client.send(b"denied").unwrap();
        eventually(|| client.take_error().unwrap().is_some());
    }

    let flows = egress.flows().into_iter().map(|flow| flow.key);
    let flows = flows.map(|key| format!("{} {} {}", key.server, key.port, key.verdict));
    let expected = [
        "7000/tcp denied",
        "7000/udp denied",
        "7000/tcp allowed",
        "7001/tcp allowed",
    ];
    // Only the IPv4 address is private.
    let expected = ["a.example", "private a.example"]
        .into_iter()
        .flat_map(|name| expected.map(|rest| format!("{name} {rest}")));
    assert_eq!(BTreeSet::from_iter(flows), expected.collect());

    // A restarted daemon keeps the addresses, and new ones displace only each other.
    let (egress, _) = host.restrict("private a.example:7000, 0.0.0.0/0:7001, ::/0:7001");
    let listing = || {
        run(
            &host.gateway(),
            "nft list set ip weave-egress vpe1-6-7000-7000",
        )
    };
    assert!(listing().contains("10.0.2.1"));

    let many = (0..4096).map(|number| Ipv4Addr::from_bits(0xc612_0000 + number).into());
    let container = egress.container(&endpoint.sandbox).unwrap();
    runtime
        .block_on(container.open("a.example".parse().unwrap(), many.collect()))
        .unwrap();
    assert!(listing().contains("198.18.0.9,"));

    let more = (0..100).map(|number| [198, 19, 0, number].into());
    runtime
        .block_on(container.open("a.example".parse().unwrap(), more.collect()))
        .unwrap();
    assert!(listing().contains("10.0.2.1") && !listing().contains("198.18.0.9,"));
}

#[test]
#[ignore = "needs root"]
fn a_refused_connection_goes_to_a_farther_backend() {
    let lab = Lab::new();
    let _server = lab.tcp_server();

    // Nothing listens on the nearest.
    let mut layout = lab.hosts[1].layout();
    for Frontend { choices, .. } in &mut layout.frontends {
        choices.others = vec![choices.nearest[0]; 50];
        choices.nearest[0].port += 1;
        layout.targets.insert(choices.nearest[0]);
        layout.replaceable.insert(choices.nearest[0]);
    }
    lab.hosts[1].apply(&[layout]);

    for version in IpVersion::BOTH {
        lab.tcp_client(lab.hosts[1].frontend(version));
    }
}

#[test]
#[ignore = "needs root"]
fn other_gateways_reach_only_transit_ports() {
    let lab = Lab::new();
    let server = udp_socket(&lab.container, ANY, TARGET_PORT);
    let frontend = lab.hosts[0].frontend(IpVersion::V4);
    let client = udp_socket(&lab.client, ANY, 5000);
    deliver(&client, b"current", frontend, &server);

    let mut layout = lab.hosts[0].layout();
    for Frontend { choices, .. } in &mut layout.frontends {
        choices.nearest[0].port = TARGET_PORT;
        layout.targets.insert(choices.nearest[0]);
    }
    lab.hosts[0].apply(&[layout]);

    let client = udp_socket(&lab.client, ANY, 5001);
    assert!(is_dropped(&client, b"outdated", frontend, &server));
}

#[test]
#[ignore = "needs root"]
fn a_request_from_a_broadcast_address_or_the_host_s_own_is_dropped() {
    let lab = Lab::new();
    let server = udp_socket(&lab.container, ANY, TARGET_PORT);
    let [ipv4, ipv6] = IpVersion::BOTH.map(|version| lab.hosts[1].frontend(version));
    let client = udp_socket(&lab.client, ANY, 0);
    let script = format!(
        "nft add table inet test
        nft 'add chain inet test sources {{ type filter hook postrouting priority 0; }}'
        nft add rule inet test sources udp dport {PUBLISHED_PORT} ip saddr set 10.0.2.255
        nft add rule inet test sources udp dport {PUBLISHED_PORT} ip6 saddr set {}",
        ipv6.ip()
    );

    for frontend in [ipv4, ipv6] {
        deliver(&client, frontend.to_string().as_bytes(), frontend, &server);
    }
    run(&lab.client, &script);
    for frontend in [ipv4, ipv6] {
        assert!(is_dropped(&client, b"forged", frontend, &server));
    }
}

#[test]
#[ignore = "needs root"]
fn a_neighbour_cannot_route_to_a_frontend() {
    let lab = Lab::new();
    let host = &lab.hosts[1];
    let server = udp_socket(&lab.container, ANY, TARGET_PORT);
    let client = udp_socket(&lab.client, ANY, 0);

    for version in IpVersion::BOTH {
        let (frontend, range) = (host.frontend(version), gateway_range(version));
        run(
            &lab.client,
            &format!("ip route add {range} via {}", frontend.ip()),
        );
        deliver(&client, frontend.to_string().as_bytes(), frontend, &server);

        for link in Link::ALL {
            let inner = (FRONTENDS[1].1.address_on(link, version), TARGET_PORT);
            assert!(is_dropped(&client, b"direct", inner.into(), &server));
        }
    }
}

#[test]
#[ignore = "needs root"]
fn a_forged_request_from_a_frontend_opens_no_way_to_it() {
    let lab = Lab::new();
    let host = &lab.hosts[1];
    let server = udp_socket(&lab.container, ANY, TARGET_PORT);
    let client = udp_socket(&lab.client, ANY, 5000);

    for version in IpVersion::BOTH {
        let (frontend, range) = (host.frontend(version), gateway_range(version));
        run(
            &lab.client,
            &format!("ip route add {range} via {}", frontend.ip()),
        );
        let source = deliver(&client, frontend.to_string().as_bytes(), frontend, &server);

        // Unlike a container's packet, that of a local process reaches conntrack.
        for link in Link::ALL {
            let inner = FRONTENDS[1].1.address_on(link, version);
            let forge = || {
                let from = SocketAddr::new(inner, TARGET_PORT);
                let socket = socket2::Socket::new(Domain::for_address(from), Type::DGRAM, None)?;
                socket.set_ip_transparent_v4(true)?;
                socket.bind(&from.into())?;
                socket.send_to(b"", &SocketAddr::new(source.ip(), 5001).into())
            };
            host.namespace.run(forge).unwrap().unwrap();
            let accomplice = udp_socket(&lab.client, source.ip(), 5001);
            assert!(is_dropped(
                &accomplice,
                b"reply",
                (inner, TARGET_PORT).into(),
                &server
            ));
        }
    }
}

#[test]
#[ignore = "needs root"]
fn the_host_reaches_a_range_at_its_loopback_address() {
    let lab = Lab::new();
    let host = &lab.hosts[1];
    let mut layout = host.layout();
    let mut frontend = layout.frontends[1].clone();
    frontend.slot = Slot(400);
    frontend.port = "127.0.0.1:500-501/udp".parse().unwrap();
    frontend.addresses = [[127, 0, 0, 1].into()].into();
    frontend.is_loopback = true;
    layout
        .targets
        .extend(frontend.choices.nearest[0].range(frontend.port));
    layout.frontends.push(frontend);
    host.apply(&[layout]);

    let server = udp_socket(&lab.container, ANY, TARGET_PORT + 1);
    let client = udp_socket(&host.namespace, ANY, 0);
    let to = ([127, 0, 0, 1], 501).into();
    let source = deliver(&client, b"request", to, &server);
    assert_eq!(source.ip(), loopback_client());
    assert_eq!(deliver(&server, b"reply", source, &client), to);
}

#[test]
#[ignore = "needs root"]
fn a_flow_follows_a_port_that_closes_and_opens() {
    let lab = Lab::new();
    let host = &lab.hosts[1];
    let frontend = host.frontend(IpVersion::V4);
    let server = udp_socket(&lab.container, ANY, TARGET_PORT);
    let client = udp_socket(&lab.client, ANY, 0);
    deliver(&client, b"open", frontend, &server);

    let mut closed = host.layout();
    closed
        .frontends
        .retain(|f| f.port.protocol == Protocol::Tcp);
    host.apply(&[closed]);
    let process = udp_socket(&host.namespace, ANY, PUBLISHED_PORT);
    deliver(&client, b"closed", frontend, &process);

    host.apply(&[host.layout()]);
    deliver(&client, b"open again", frontend, &server);
}

#[test]
#[ignore = "needs root"]
fn a_busy_port_gets_most_of_the_table_and_leaves_the_others_open() {
    const TABLE_SIZE: u32 = 400;

    // The first has the small table on the host, and the second in the backend's gateway.
    for limited in 0..2 {
        let lab = Lab::new();
        let host = &lab.hosts[limited];
        let timeout = "sysctl -qw net.netfilter.nf_conntrack_udp_timeout=3600";
        run(&host.namespace, timeout);
        host.table_size.set(TABLE_SIZE);
        host.apply(&[host.layout()]);

        let frontends = IpVersion::BOTH.map(|version| lab.hosts[0].frontend(version));
        let _tcp_server = lab.tcp_server();
        let server = udp_socket(&lab.container, ANY, TARGET_PORT);
        let flow = |number: u32| {
            let client = udp_socket(&lab.client, ANY, 10_000 + number as u16);
            (client, number.to_be_bytes(), frontends[number as usize % 2])
        };

        for (client, payload, frontend) in (0..TABLE_SIZE * 4 / 5).map(flow) {
            deliver(&client, &payload, frontend, &server);
        }
        for (client, payload, frontend) in (TABLE_SIZE..TABLE_SIZE * 2).map(flow) {
            client.send_to(&payload, frontend).unwrap();
        }

        host.wait_for_findings(|findings| {
            findings.over_limit.keys().eq([&"443/udp".parse().unwrap()])
        });
        for frontend in frontends {
            lab.tcp_client(frontend);
        }

        let count = "cat /proc/sys/net/netfilter/nf_conntrack_count";
        let tracked: u32 = run(&host.gateway(), count).trim().parse().unwrap();
        assert!(tracked < TABLE_SIZE, "{tracked}");
    }
}

/// Connects to `host` from outside and from the host itself, in both versions of IP. Returns both
/// ends of each connection.
fn connect_in_all_ways(lab: &Lab, host: &Host) -> Vec<(TcpStream, TcpStream)> {
    // Resets must take the link of their connection to pass this.
    run(&host.namespace, "sysctl -qw net.ipv4.conf.all.rp_filter=1");

    let server = lab.tcp_server();
    let mut connections = Vec::new();
    for namespace in [&lab.client, &host.namespace] {
        for version in IpVersion::BOTH {
            let frontend = host.frontend(version);
            let connect = || TcpStream::connect_timeout(&frontend, TIMEOUT);
            let client = namespace.run(connect).unwrap().unwrap();
            connections.push((client, server.accept().unwrap().0));
        }
    }
    connections
}

fn assert_all_reset(connections: &[(TcpStream, TcpStream)]) {
    for (client, _) in connections {
        (&*client).write_all(b"hello").unwrap();
    }
    for (client, _) in connections {
        client.set_read_timeout(Some(TIMEOUT)).unwrap();
        let error = (&*client).read(&mut [0]).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ConnectionReset, "{client:?}");
    }
}

#[test]
#[ignore = "needs root"]
fn connections_to_a_lost_host_are_reset_only_once_it_stops_responding() {
    let lab = Lab::new();
    let host = &lab.hosts[0];
    let connections = connect_in_all_ways(&lab, host);

    let mut layout = host.layout();
    layout.lost.clone_from(&layout.targets);
    host.apply(&[layout]);
    for _ in 0..2 {
        for (client, accepted) in &connections {
            transfer(client, accepted);
            transfer(accepted, client);
        }

        // An idle connection is no sign of death.
        let trusted = "nft list set ip weave-router trusted; nft list set ip6 weave-router trusted";
        eventually(|| !run(&host.gateway(), trusted).contains("elements"));
    }

    let silence = "add table inet test; add chain inet test silence { type filter hook prerouting priority -400; policy drop; }";
    run(&lab.hosts[1].gateway(), &format!("nft '{silence}'"));
    assert_all_reset(&connections);
}

#[test]
#[ignore = "needs root"]
fn connections_to_a_backend_that_has_vanished_are_reset() {
    let lab = Lab::new();
    let [entry, host] = &lab.hosts;
    let connections = connect_in_all_ways(&lab, entry);
    let mut layout = entry.layout();
    layout.targets.clear();
    entry.apply(&[layout]);
    assert_all_reset(&connections);

    // On its own host, the next container has already taken over its address.
    drop(connections);
    let connections = connect_in_all_ways(&lab, host);
    let mut next = host.layout();
    next.containers[0].outside = Slot(OUTSIDE.0 + 1);
    host.apply_in_turn(&[&[host.layout()], &[next]]);
    assert_all_reset(&connections);
}

#[test]
#[ignore = "needs root"]
fn rules_of_others_that_cut_off_or_take_a_port_are_found() {
    let lab = Lab::new();
    let host = &lab.hosts[1];
    let rules = "table ip test {
        chain forward { type filter hook forward priority 0; ip daddr 169.254.0.0/16 drop; }
        chain prerouting { type nat hook prerouting priority -100; udp dport 443 redirect to 7000; }
    }";
    run(&host.namespace, &format!("nft '{rules}'"));

    let process = udp_socket(&host.namespace, ANY, 7000);
    let client = udp_socket(&lab.client, ANY, 0);
    let frontend = host.frontend(IpVersion::V4);
    deliver(&client, b"diverted", frontend, &process);

    host.wait_for_findings(|findings| {
        findings.blocked == Link::ALL.map(|link| (link, IpVersion::V4)).into()
            && findings.diverted == [("443/udp".parse().unwrap(), frontend.ip())].into()
    });
}

#[test]
#[ignore = "needs root"]
fn a_redirect_to_a_published_port_is_found() {
    let lab = Lab::new();
    let host = &lab.hosts[1];
    let rules = "table ip test {
        chain prerouting { type nat hook prerouting priority -100; udp dport 7000 redirect to 443; }
    }";
    run(&host.namespace, &format!("nft '{rules}'"));

    let reservation = udp_socket(&host.namespace, ANY, 443);
    let client = udp_socket(&lab.client, ANY, 0);
    let address = host.frontend(IpVersion::V4).ip();
    deliver(&client, b"redirected", (address, 7000).into(), &reservation);

    host.wait_for_findings(|findings| {
        findings.diverted.is_empty()
            && findings.redirected == [("443/udp".parse().unwrap(), address)].into()
    });
}

#[test]
#[ignore = "needs root"]
fn a_gateway_costs_a_reply_no_hop() {
    let lab = Lab::new();
    let client = udp_socket(&lab.container, ANY, 0);
    let server = udp_socket(&lab.client, ANY, 7000);
    server.set_ttl(2).unwrap();
    socket2::SockRef::from(&server)
        .set_unicast_hops_v6(2)
        .unwrap();

    for to in ["10.0.2.7:7000", "[2001:db8:2::7]:7000"] {
        let source = deliver(&client, to.as_bytes(), to.parse().unwrap(), &server);
        deliver(&server, to.as_bytes(), source, &client);
    }
}

#[test]
#[ignore = "needs root"]
fn lost_routes_and_forwarding_are_restored() {
    let lab = Lab::new();
    let host = &lab.hosts[1];
    let (layouts, gateway) = ([host.layout()], host.gateway());
    host.with_kernel(|kernel, table_size| {
        apply(kernel, &layouts, table_size);
        sh("ip link set weave-gw down; ip link set weave-gw up");
        run(
            &gateway,
            "ip route flush dev segment; ip neighbour flush dev segment nud all",
        );
        run(
            &gateway,
            "sysctl -qw net.ipv4.ip_forward=0 net.ipv6.conf.all.forwarding=0",
        );
        apply(kernel, &layouts, table_size);
    });

    let _server = lab.tcp_server();
    for version in IpVersion::BOTH {
        lab.tcp_client(host.frontend(version));
    }
}

#[test]
#[ignore = "needs root"]
fn replaced_routes_are_restored() {
    let lab = Lab::new();
    let host = &lab.hosts[1];
    let (layouts, gateway) = ([host.layout()], host.gateway());
    host.with_kernel(|kernel, table_size| {
        for version in ["-4", "-6"] {
            apply(kernel, &layouts, table_size);
            apply(kernel, &layouts, table_size);
            let list = format!("ip {version} route show default");
            let before = run(&gateway, &list);

            run(
                &gateway,
                &format!("ip {version} route replace blackhole default"),
            );
            apply(kernel, &layouts, table_size);
            assert_eq!(run(&gateway, &list), before);
        }
    });
}

#[test]
#[ignore = "needs root"]
fn any_sequence_of_updates_equals_a_new_gateway() {
    for seed in 0..4 {
        let mut random = ChaCha8Rng::seed_from_u64(seed);
        let (updated, new) = (Lab::new(), Lab::new());
        let (updated, new) = (&updated.hosts[1], &new.hosts[1]);
        let updates = [(); 25].map(|()| [random_layout(updated, &mut random)]);

        // Replacing a table, which would hide a wrong difference, changes its chains' handles.
        let gateway = updated.gateway();
        let handle = || {
            run(
                &gateway,
                "nft --stateless --handle list chain ip weave-router forward",
            )
        };
        updated.with_kernel(|kernel, table_size| {
            apply(kernel, &updates[0], table_size);
            let first = handle();
            for layouts in &updates {
                let results = kernel.apply(layouts, table_size, Extent::Changed).unwrap();
                assert!(results.gateways[0].1.is_ok(), "seed {seed}: {results:?}");
            }
            assert_eq!(handle(), first, "seed {seed}");
        });
        new.apply(updates.last().unwrap());

        let (updated, new) = (kernel_state(updated), kernel_state(new));
        let differences = Vec::from_iter(updated.symmetric_difference(&new));
        assert!(differences.is_empty(), "seed {seed}: {differences:#?}");
    }
}

#[test]
#[ignore = "needs root"]
fn the_host_s_table_can_be_saved_and_loaded() {
    let lab = Lab::new();
    let saved = run(&lab.hosts[1].namespace, "nft list ruleset");
    run(
        &NetNs::anonymous().unwrap(),
        &format!("nft -f - <<'END'\n{saved}\nEND"),
    );
}

#[test]
#[ignore = "needs root"]
fn a_connection_does_not_pass_to_the_next_container_with_the_address() {
    let lab = Lab::new();
    let host = &lab.hosts[1];
    let _server = lab.tcp_server();
    let frontend = host.frontend(IpVersion::V4);
    let _client = lab.tcp_client(frontend);

    let is_tracked = || {
        let mut found = false;
        conntrack::for_each(|entry| found |= entry.reply_source.port() == TARGET_PORT).unwrap();
        found
    };
    host.apply(&[host.layout()]);
    assert!(host.gateway().run(is_tracked).unwrap());

    let mut next = host.layout();
    next.containers[0].outside = Slot(OUTSIDE.0 + 1);
    host.apply_in_turn(&[&[host.layout()], &[next]]);
    assert!(!host.gateway().run(is_tracked).unwrap());
}

#[test]
#[ignore = "needs root"]
fn a_routed_container_gets_no_router_advertisements() {
    let lab = Lab::new();
    let neighbour = add_neighbour(&lab.hosts[1]);
    run(&neighbour, "ip address add fd00::2/64 dev eth0 nodad");

    let mut rules =
        "add table inet test; add chain inet test input { type filter hook input priority 0; }"
            .to_owned();
    for kind in ["nd-router-advert", "echo-request"] {
        rules += &format!("; add counter inet test c-{kind}");
        rules += &format!("; add rule inet test input icmpv6 type {kind} counter name c-{kind}");
    }
    run(&lab.container, &format!("nft '{rules}'"));
    let has_seen = |kind| {
        has_counted(&run(
            &lab.container,
            &format!("nft list counter inet test c-{kind}"),
        ))
    };

    // The messages are empty but for their types (RFC 4861 and RFC 4443), and arrive in order.
    let create = || socket2::Socket::new(Domain::IPV6, Type::RAW, Some(socket2::Protocol::ICMPV6));
    let sender = neighbour.run(create).unwrap().unwrap();
    let to = SocketAddr::new(container_address(IpVersion::V6), 0).into();
    eventually(|| {
        for kind in [134, 128] {
            sender.send_to(&[kind, 0, 0, 0, 0, 0, 0, 0], &to).unwrap();
        }
        has_seen("echo-request")
    });
    assert!(!has_seen("nd-router-advert"));
}

#[test]
#[ignore = "needs root"]
fn a_backend_cannot_open_a_connection_to_its_client() {
    let lab = Lab::new();
    let counter = "add table inet test; add counter inet test syn";
    let chain = "add chain inet test input { type filter hook input priority 0; }";
    let count = "add rule inet test input tcp flags & (syn | ack) == syn counter name syn drop";
    let has_seen_syn = |namespace| has_counted(&run(namespace, "nft list counters"));
    for namespace in [&lab.client, &lab.container] {
        run(namespace, &format!("nft '{counter}; {chain}; {count}'"));
    }

    // Returns a socket that keeps sending SYN segments from this port.
    let start_connecting = |namespace: &NetNs, port: u16, to: SocketAddr| {
        let create = || socket2::Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        let socket = namespace.run(create).unwrap();
        socket.set_nonblocking(true).unwrap();
        let own = SocketAddr::from(([0; 4], port));
        socket.bind(&own.into()).unwrap();
        let error = socket.connect(&to.into()).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::EINPROGRESS));
        socket
    };

    let _request = start_connecting(&lab.client, 5000, lab.hosts[1].frontend(IpVersion::V4));
    eventually(|| has_seen_syn(&lab.container));

    let _response = start_connecting(&lab.container, TARGET_PORT, ([10, 0, 2, 7], 5000).into());
    thread::sleep(RETRY_INTERVAL);
    assert!(!has_seen_syn(&lab.client));
}

#[test]
#[ignore = "needs root"]
fn a_gateway_forwards_super_frames_of_any_size() {
    let lab = Lab::new();
    let links = run(&lab.hosts[1].gateway(), "ip -details link show type veth");
    assert_eq!(links.matches("gso_max_segs 65535").count(), 4, "{links}");
}

#[test]
#[ignore = "needs root"]
fn a_restarted_daemon_removes_an_unused_gateway() {
    let lab = Lab::new();
    let host = &lab.hosts[1];
    assert_eq!(kernel::existing(host.run_dir.path()).unwrap(), [GATEWAY]);

    host.apply(&[]);
    host.namespace.run(kernel::remove_bridges).unwrap().unwrap();

    assert!(kernel::existing(host.run_dir.path()).unwrap().is_empty());
    let left = run(&host.namespace, "ip -brief link; nft list tables");
    assert!(!left.contains("weave") && !left.contains("vethw"), "{left}");
}
