//! Compares the kernel's verdicts with a reference model, by sending frames through a bridge.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::IpAddr;
use std::process::{Command, Stdio};
use std::time::Duration;

use nix::net::if_::if_nametoindex;
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::TestRunner;
use socket2::SockRef;

use super::counters::CounterSet;
use super::flows::FlowLog;
use super::member::tests::{member, port};
use super::state::tests::{TestHost, exchange};
use super::table::{CounterReader, Table};
use super::workload::tests::workload;
use super::{ALLOW, AUDIT, Protocol, Traffic, Verdict};
use crate::common::types::{Mac, SegmentId};
use crate::datapath::frames::{ethernet, multicast_mac};
use crate::linux::netns::NetNs;
use crate::linux::nftables::tests::nft;
use crate::linux::packet::PacketSocket;

/// The containers. The first [`LOCAL`] are on the host under test, and the others are behind a port
/// that stands for VXLAN. The last is an address of no endpoint.
const NAMES: [&str; 7] = [
    "shop/api", "shop/db", "backup", "shop/web", "blog/api", "api", "",
];
const LOCAL: u8 = 3;
const STRANGER: u8 = 6;

const SYN: u8 = 0x02;
const ACK: u8 = 0x10;

/// The entries of a label or option, as sources with a range of ports and a protocol.
type Entries = Vec<(&'static str, Option<(u16, u16, Protocol)>)>;

/// The reference model: whether `entries`, which protect `server`, allow a flow from `client`.
fn model(entries: &Entries, server: &str, client: &str, from: IpAddr, traffic: Traffic) -> bool {
    let project = |name: &str| name.split_once('/').map(|(project, _)| project.to_owned());
    entries.iter().any(|(source, ports)| {
        let is_sibling =
            project(server).is_some_and(|project| client == format!("{project}/{source}"));
        let is_in_project =
            project(client).is_some_and(|project| *source == format!("{project}/*"));
        let is_in_subnet = source
            .parse::<ipnet::IpNet>()
            .is_ok_and(|subnet| subnet.contains(&from));
        let is_open = |(first, last, protocol)| {
            (first..=last).any(|port| traffic == Traffic::Port(protocol, port))
        };
        (["*", client].contains(source) || is_sibling || is_in_project || is_in_subnet)
            && (traffic == Traffic::Ping || ports.is_none_or(is_open))
    })
}

/// A bridge with one port per local container and one for all others.
struct Bench {
    namespace: NetNs,
    /// The far end of each port.
    ends: Vec<(PacketSocket, u32)>,
    table: Table,
    local: TestHost,
    remote: TestHost,
    sent: u32,
}

/// An IP packet, which is described by its transport header.
#[derive(Debug, Clone)]
struct Packet {
    from: (Mac, IpAddr),
    to: (Mac, IpAddr),
    protocol: u8,
    header: Vec<u8>,
    is_later_fragment: bool,
}

impl Bench {
    fn new() -> Self {
        let namespace = NetNs::anonymous().unwrap();
        let mut script = "link add name bridge0 up type bridge mcast_snooping 0\n".to_owned();
        for end in 0..=LOCAL {
            let port = if end < LOCAL {
                format!("vpe{end}")
            } else {
                "vx".to_owned()
            };
            script += &format!(
                "link add {port} up master bridge0 type veth peer name end{end}\nlink set end{end} up\n"
            );
            script += &format!("link set {port} type bridge_slave learning off\n");
        }
        let indexes = namespace.run(|| {
            std::fs::write("/proc/sys/net/ipv6/conf/default/disable_ipv6", "1").unwrap();
            for family in ["iptables", "ip6tables", "arptables"] {
                // This would drop packets without checksums. The module may not be loaded.
                let _ =
                    std::fs::write(format!("/proc/sys/net/bridge/bridge-nf-call-{family}"), "0");
            }
            let mut ip = Command::new("ip")
                .args(["-batch", "-"])
                .stdin(Stdio::piped())
                .spawn()
                .unwrap();
            ip.stdin
                .take()
                .unwrap()
                .write_all(script.as_bytes())
                .unwrap();
            assert!(ip.wait().unwrap().success());
            Vec::from_iter(
                (0..=LOCAL).map(|end| if_nametoindex(format!("end{end}").as_str()).unwrap()),
            )
        });
        let ends = indexes.unwrap().into_iter().map(|index| {
            let socket = PacketSocket::open(&namespace).unwrap();
            socket.listen(index).unwrap();
            SockRef::from(&socket)
                .set_read_timeout(Some(Duration::from_millis(100)))
                .unwrap();
            (socket, index)
        });
        let mut bench = Self {
            ends: ends.collect(),
            table: Table::new(namespace.clone()),
            namespace,
            local: TestHost::new(1),
            remote: TestHost::new(2),
            sent: 0,
        };
        // The kernel enables bridge ports asynchronously.
        for number in 1..=LOCAL {
            while !bench.delivers(0, number, &[0xff; 14]) {}
        }
        bench
    }

    /// Starts or replaces a container.
    fn start(&mut self, number: u8, option: Option<&str>, labels: &[(&str, &str)]) {
        let host = if number < LOCAL {
            &mut self.local
        } else {
            &mut self.remote
        };
        host.admit(number, option, workload(NAMES[usize::from(number)], labels));
        exchange(&mut self.local, &mut self.remote);
        self.install();
    }

    fn with_labels(labels: &[(u8, &str)]) -> Self {
        let mut bench = Self::new();
        for number in 0..STRANGER {
            let own = labels.iter().filter(|(of, _)| *of == number);
            bench.start(
                number,
                None,
                &Vec::from_iter(own.map(|(_, allow)| (ALLOW, *allow))),
            );
        }
        bench
    }

    fn install(&mut self) {
        let (ports, elements) = self.local.state.take_update();
        self.table
            .apply(&ports, elements, || self.local.state.take_snapshot())
            .unwrap();
    }

    /// Rebuilds the table as a restarted daemon does.
    fn rebuild(&mut self) {
        // After a change to an unrelated table, the kernel must list what the owner has written.
        let unrelated = || {
            nft(&["list ruleset"]);
            nft(&["add table ip other; delete table ip other"]);
        };
        self.namespace.run(unrelated).unwrap();
        assert!(self.table.verify());

        self.table.invalidate();
        self.install();
    }

    fn passes(&mut self, from: u8, to: u8, packet: &Packet) -> bool {
        self.delivers(from, to, &packet.frame())
    }

    /// Sends a frame from one container's port, and returns whether it arrives at another's.
    ///
    /// An ARP frame follows as a marker. The thread is pinned to a CPU, so they stay in order.
    fn delivers(&mut self, from: u8, to: u8, frame: &[u8]) -> bool {
        let mut cpus = nix::sched::CpuSet::new();
        cpus.set(nix::sched::sched_getcpu().unwrap()).unwrap();
        nix::sched::sched_setaffinity(nix::unistd::Pid::from_raw(0), &cpus).unwrap();
        self.sent += 1;
        let mut frame = [frame, &self.sent.to_be_bytes()].concat();
        frame[6] &= !1;
        let marker = [
            arp(party(STRANGER, false), party(STRANGER, false)),
            self.sent.to_be_bytes().to_vec(),
        ]
        .concat();
        for (socket, _) in &self.ends {
            while SockRef::from(socket)
                .recv_with_flags(&mut [], libc::MSG_DONTWAIT)
                .is_ok()
            {}
        }
        let [(sender, index), (receiver, _)] =
            [from, to].map(|number| &self.ends[usize::from(number.min(LOCAL))]);
        sender.send(*index, &frame).unwrap();
        let (mut buffer, mut has_arrived) = ([0; 256], false);
        for _ in 0..600 {
            sender.send(*index, &marker).unwrap();
            while let Ok(length) = (&*SockRef::from(receiver)).read(&mut buffer) {
                has_arrived |= buffer[..length] == frame;
                if buffer[..length] == marker {
                    return has_arrived;
                }
            }
        }
        panic!("the marker from {from} did not reach {to}");
    }
}

impl Packet {
    fn new(from: u8, to: u8, is_ipv6: bool, traffic: Traffic, client_port: u16) -> Self {
        let [client, id] = [client_port.to_be_bytes(); 2];
        let (protocol, header) = match traffic {
            Traffic::Port(protocol, port) => {
                let rest = [0, 0, 0, 0, 0, 0, 0, 0, 0x50, SYN, 0, 0, 0, 0, 0, 0];
                (
                    protocol as u8,
                    [&client[..], &port.to_be_bytes(), &rest].concat(),
                )
            }
            Traffic::Ping if is_ipv6 => (58, vec![128, 0, 0, 0, id[0], id[1], 0, 1]),
            Traffic::Ping => (1, vec![8, 0, 0, 0, id[0], id[1], 0, 1]),
            Traffic::Other(protocol) => (protocol, vec![0; 8]),
        };
        Self {
            from: party(from, is_ipv6),
            to: party(to, is_ipv6),
            protocol,
            header,
            is_later_fragment: false,
        }
    }

    fn of(from: u8, to: u8, is_ipv6: bool, traffic: &str) -> Self {
        Self::new(from, to, is_ipv6, traffic.parse().unwrap(), 40000)
    }

    fn reply(&self) -> Self {
        let mut header = self.header.clone();
        match self.protocol {
            1 => header[0] = 0,
            58 => header[0] = 129,
            _ => {
                header[..4].rotate_left(2);
                header[13] = SYN | ACK;
            }
        }
        Self {
            from: self.to,
            to: self.from,
            header,
            ..*self
        }
    }

    fn frame(&self) -> Vec<u8> {
        let (length, offset) = (self.header.len() as u8, u8::from(self.is_later_fragment));
        let (ether_type, ip) = match (self.from.1, self.to.1) {
            (IpAddr::V4(from), IpAddr::V4(to)) => {
                let fixed = [
                    0x45,
                    0,
                    0,
                    20 + length,
                    0,
                    0,
                    0,
                    offset,
                    64,
                    self.protocol,
                    0,
                    0,
                ];
                (0x0800, [&fixed[..], &from.octets(), &to.octets()].concat())
            }
            (IpAddr::V6(from), IpAddr::V6(to)) => {
                let fragment = [self.protocol, 0, 0, 8, 0, 0, 0, 1];
                let next = if self.is_later_fragment {
                    44
                } else {
                    self.protocol
                };
                let fixed = [0x60, 0, 0, 0, 0, length + 8 * offset, next, 255];
                let extension = &fragment[..usize::from(8 * offset)];
                (
                    0x86dd,
                    [&fixed[..], &from.octets(), &to.octets(), extension].concat(),
                )
            }
            mixed => panic!("{mixed:?}"),
        };
        [
            ethernet(self.to.0, self.from.0, ether_type),
            ip,
            self.header.clone(),
        ]
        .concat()
    }
}

fn party(number: u8, is_ipv6: bool) -> (Mac, IpAddr) {
    let port = port(number, None);
    (port.mac, port.addresses[usize::from(is_ipv6)])
}

/// Returns an ARP announcement from the MAC address of `source` that names `sender`.
fn arp(source: (Mac, IpAddr), sender: (Mac, IpAddr)) -> Vec<u8> {
    let IpAddr::V4(address) = sender.1 else {
        panic!("{sender:?}")
    };
    let header = ethernet(Mac::new([0xff; 6]), source.0, 0x0806);
    [
        &header[..],
        &[0, 1, 8, 0, 6, 4, 0, 1],
        &sender.0.octets(),
        &address.octets(),
        &[0; 6],
        &address.octets(),
    ]
    .concat()
}

fn advertisement(from: u8, to: u8, (mac, target): (Mac, IpAddr)) -> Packet {
    let IpAddr::V6(target) = target else {
        panic!("{target}")
    };
    let header = [
        &[136, 0, 0, 0, 0x20, 0, 0, 0][..],
        &target.octets(),
        &[2, 1],
        &mac.octets(),
    ]
    .concat();
    Packet {
        header,
        ..Packet::of(from, to, true, "ping")
    }
}

fn any_entries() -> impl Strategy<Value = Option<Entries>> {
    let sources = [
        "api",
        "db",
        "web",
        "backup",
        "blog/api",
        "shop/*",
        "blog/*",
        "absent",
        "*",
        "10.40.0.4/30",
        "fd00::/126",
    ];
    let ports = (
        79_u16..82,
        0_u16..2,
        select(vec![Protocol::Tcp, Protocol::Udp]),
    );
    let ports = ports.prop_map(|(first, more, protocol)| (first, first + more, protocol));
    option::weighted(
        0.7,
        vec(
            (select(sources.to_vec()), option::weighted(0.8, ports)),
            0..4,
        ),
    )
}

fn any_traffic() -> impl Strategy<Value = Traffic> {
    let all = [
        "79", "80", "81", "82", "79/udp", "80/udp", "81/udp", "82/udp", "ping", "ip/112",
    ];
    select(Vec::from(all.map(|text| text.parse().unwrap())))
}

fn text(entries: &Entries) -> String {
    let entries = entries.iter().map(|(source, ports)| match ports {
        None => (*source).to_owned(),
        Some((first, last, protocol)) => format!("{source}:{first}-{last}/{protocol:?}"),
    });
    entries
        .reduce(|all, entry| format!("{all}, {entry}"))
        .unwrap_or("none".to_owned())
}

#[test]
#[cfg_attr(not(feature = "root-tests"), ignore = "needs root")]
fn the_kernel_agrees_with_the_reference_model() {
    let containers = vec(
        (any_entries(), prop::bool::weighted(0.1)),
        usize::from(STRANGER),
    );
    let option = any_entries().prop_map(|entries| entries.filter(|entries| entries.len() == 1));
    let flows = vec(
        (0..=STRANGER, 0..STRANGER, any::<bool>(), any_traffic()),
        60,
    );
    // All cases share the bridge, so each one changes the previous table incrementally.
    let bench = std::cell::RefCell::new(Bench::new());
    let mut runner = TestRunner::new(ProptestConfig {
        failure_persistence: None,
        ..ProptestConfig::with_cases(64)
    });
    let result = runner.run(
        &(containers, option, flows),
        |(containers, option, flows)| {
            let bench = &mut *bench.borrow_mut();
            for (number, (entries, is_audited)) in (0..).zip(&containers) {
                let (allow, audit) = (entries.as_ref().map(text), is_audited.to_string());
                let labels = allow
                    .iter()
                    .map(|allow| (ALLOW, allow.as_str()))
                    .chain([(AUDIT, audit.as_str())]);
                bench.start(
                    number,
                    option.as_ref().map(text).as_deref(),
                    &Vec::from_iter(labels),
                );
            }
            for (from, to, is_ipv6, traffic) in flows
                .into_iter()
                .filter(|(from, to, ..)| from.min(&LOCAL) != to.min(&LOCAL))
            {
                let packet = Packet::new(
                    from,
                    to,
                    is_ipv6,
                    traffic,
                    1024 + (bench.sent % 64_000) as u16,
                );
                let (label, is_audited) = &containers[usize::from(to)];
                let [server, client] = [to, from].map(|number| NAMES[usize::from(number)]);
                let lists = || label.iter().chain(&option);
                let expected = *is_audited
                    || lists().count() == 0
                    || lists()
                        .any(|entries| model(entries, server, client, packet.from.1, traffic));
                let decision = bench.local.state.decide(
                    &SegmentId::of_name("web"),
                    packet.from.1,
                    packet.to.1,
                    traffic,
                );
                prop_assert_eq!(
                    decision.verdict != Verdict::Denied,
                    expected,
                    "{:?}: {:?}",
                    packet,
                    decision
                );
                // The other host's table decides on frames for its containers.
                prop_assert_eq!(
                    bench.passes(from, to, &packet),
                    expected || to >= LOCAL,
                    "{:?}",
                    packet
                );
                if expected && !matches!(traffic, Traffic::Other(_)) {
                    prop_assert!(
                        bench.passes(to, from, &packet.reply()),
                        "reply to {:?}",
                        packet
                    );
                }
            }
            Ok(())
        },
    );
    result.unwrap();
}

#[test]
#[cfg_attr(not(feature = "root-tests"), ignore = "needs root")]
fn replies_pass_only_after_their_request_and_survive_a_rebuild() {
    let mut bench = Bench::with_labels(&[(1, "none")]);
    for (is_ipv6, traffic) in [false, true]
        .into_iter()
        .flat_map(|v6| ["80", "53/udp", "ping"].map(|text| (v6, text)))
    {
        let request = Packet::of(1, 3, is_ipv6, traffic);
        assert!(!bench.passes(3, 1, &request.reply()), "{request:?}");
        assert!(bench.passes(1, 3, &request));
        bench.rebuild();
        assert!(bench.passes(3, 1, &request.reply()), "{request:?}");
    }
    let mut syn = Packet::of(1, 3, false, "80").reply();
    syn.header[13] = SYN;
    assert!(!bench.passes(3, 1, &syn));

    // Only a virtual router may reply from another MAC address.
    for (server, expected) in [(3, false), (STRANGER, true)] {
        let request = Packet::of(1, server, false, "53/udp");
        assert!(bench.passes(1, server, &request));
        let mut reply = request.reply();
        reply.from.0 = party(99, false).0;
        assert_eq!(bench.passes(server, 1, &reply), expected);
    }
}

#[test]
#[cfg_attr(not(feature = "root-tests"), ignore = "needs root")]
fn a_udp_client_loses_its_access_with_its_name() {
    let mut bench = Bench::with_labels(&[(1, "web:53/udp")]);
    let request = Packet::of(3, 1, false, "53/udp");
    assert!(bench.passes(3, 1, &request) && bench.passes(1, 3, &request.reply()));
    bench.remote.remove(3);
    bench.start(4, None, &[]);
    assert!(!bench.passes(3, 1, &request));
}

#[test]
#[cfg_attr(not(feature = "root-tests"), ignore = "needs root")]
fn protected_containers_do_not_connect_by_sending_to_each_other() {
    let mut bench = Bench::with_labels(&[(0, "none"), (1, "none"), (3, "db:80, backup")]);
    for other in [0, 3] {
        let request = Packet::of(1, other, false, "7946/udp");
        bench.passes(1, other, &request);
        assert!(!bench.passes(other, 1, &request.reply()));
    }
}

#[test]
#[cfg_attr(not(feature = "root-tests"), ignore = "needs root")]
fn errors_fragments_and_discovery_pass_and_multicast_needs_a_rule() {
    let mut bench = Bench::with_labels(&[(1, "web:5353/udp")]);
    assert!(bench.delivers(4, 1, &arp(party(4, false), party(4, false))));
    assert!(bench.passes(4, 1, &advertisement(4, 1, party(4, true))));
    for (is_ipv6, too_big, group) in [(false, 3, "224.0.0.251"), (true, 2, "ff02::fb")] {
        let mut error = Packet::of(4, 1, is_ipv6, "ping");
        error.header[0] = too_big;
        assert!(bench.passes(4, 1, &error));
        let fragment = Packet {
            is_later_fragment: true,
            ..Packet::of(4, 1, is_ipv6, "9/udp")
        };
        assert!(bench.passes(4, 1, &fragment));
        for (sender, expected) in [(3, true), (4, false)] {
            let mut packet = Packet::of(sender, 1, is_ipv6, "5353/udp");
            packet.to = (
                multicast_mac(group.parse().unwrap()),
                group.parse().unwrap(),
            );
            if is_ipv6 {
                packet.from.1 = member(sender, "", None).all_addresses().last().unwrap();
            }
            assert_eq!(bench.passes(sender, 1, &packet), expected, "{packet:?}");
        }
    }
}

#[test]
#[cfg_attr(not(feature = "root-tests"), ignore = "needs root")]
fn a_container_can_use_any_address_but_those_of_other_endpoints() {
    // The only policy is on another host.
    let mut bench = Bench::with_labels(&[(5, "none")]);
    for (owner, expected) in [(0, true), (STRANGER, true), (1, false), (3, false)] {
        let (own, other) = (|v6| party(0, v6), |v6| party(owner, v6));
        let mut frames = vec![
            arp(own(false), (own(false).0, other(false).1)),
            arp(own(false), (other(false).0, own(false).1)),
            advertisement(0, 2, (own(true).0, other(true).1)).frame(),
            advertisement(0, 2, (other(true).0, own(true).1)).frame(),
        ];
        for v6 in [false, true] {
            for from in [
                (own(v6).0, other(v6).1),
                (other(v6).0, own(v6).1),
                other(v6),
            ] {
                frames.push(
                    Packet {
                        from,
                        ..Packet::of(0, 2, v6, "80")
                    }
                    .frame(),
                );
            }
        }
        for frame in frames {
            assert_eq!(
                bench.delivers(0, 2, &frame),
                expected,
                "{owner}: {frame:02x?}"
            );
        }
    }
}

#[test]
#[cfg_attr(not(feature = "root-tests"), ignore = "needs root")]
fn flows_are_counted_in_both_directions_and_named() {
    let mut bench = Bench::with_labels(&[(1, "web:50051"), (4, "none")]);
    bench.start(2, None, &[(AUDIT, "true")]);
    for (from, to, is_ipv6, traffic) in [
        (3, 1, false, "50051"),
        (3, 1, true, "50051"),
        (STRANGER, 1, false, "22"),
        (1, 2, false, "53/udp"),
        (1, 3, false, "ping"),
        (1, 4, false, "80"),
    ] {
        let packet = Packet::of(from, to, is_ipv6, traffic);
        if bench.passes(from, to, &packet) && to != 4 {
            assert!(bench.passes(to, from, &packet.reply()));
        }
    }
    bench.rebuild();
    let (mut log, now) = (FlowLog::default(), bench.local.now);
    let reader = CounterReader::open(&bench.namespace).unwrap();
    for set in CounterSet::all() {
        log.handle_counters(
            set,
            reader.read(set).unwrap(),
            |subject| bench.local.state.attribute(subject),
            now,
        );
    }
    let flows = log.flows(now).into_iter().map(|flow| {
        format!(
            "{} {} {} {}",
            flow.key.client, flow.key.server, flow.key.port, flow.key.verdict
        )
    });
    let expected = [
        "shop/web shop/db 50051/tcp allowed",
        "10.40.0.6 shop/db 22/tcp denied",
        "shop/db backup 53/udp audited",
        "shop/db shop/web ping allowed",
        "shop/db blog/api 80/tcp denied",
    ];
    assert_eq!(
        BTreeSet::from_iter(flows),
        expected.map(str::to_owned).into()
    );
    let web = log
        .flows(now)
        .into_iter()
        .find(|flow| flow.key.client.to_string() == "shop/web")
        .unwrap();
    // The bench's bridge floods, so the replies are counted at each of its three other ports.
    assert_eq!(web.packets, 2 * (1 + 3));
}
