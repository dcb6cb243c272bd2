//! Delivers generated frames to a protected container's real network stack, and checks what its
//! sockets receive.
//!
//! The verdict on a single frame proves little, because the stack reassembles, forwards and replies.
//! The listeners accept data in a SYN (TCP Fast Open without a cookie), so one packet shows whether
//! a TCP port is open.
//!
//! Kernels can evaluate the same rule differently, so `make kernel-test` also runs this on older
//! ones.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::TestRunner;
use socket2::{Domain, Socket, Type};
use weave_common::types::Mac;
use weave_datapath::frames::multicast_mac;

use super::bench::{Bench, Entries, LOCAL, NAMES, STRANGER, any_entries, config, ip, model, text};
use super::packet::{ACK, Addresses, Packet, SYN, Shape};
use crate::{ALLOW, Protocol, Traffic};

/// The protected container, and the others: two on its host and two elsewhere.
const SERVER: u8 = 1;
const SENDERS: [u8; 4] = [0, 2, 3, 4];

/// The server listens on these ports with both protocols.
const PORTS: [u16; 3] = [79, 80, 81];

/// The server's addresses on another network.
const OTHER_ADDRESSES: [&str; 2] = ["172.31.0.1", "fd31::1"];
/// The groups of all hosts on a link.
const GROUPS: [&str; 2] = ["224.0.0.1", "ff02::1"];

/// Enables servers, data without a cookie, and all listeners (`ip-sysctl.rst`).
const FAST_OPEN_FOR_ALL: u32 = 0x2 | 0x200 | 0x400;

#[derive(Debug, Clone)]
enum Step {
    Send(Attempt),
    /// The server sends a request from one of its own [`PORTS`].
    Request {
        peer: u8,
        is_ipv6: bool,
        protocol: Protocol,
        from: u16,
        to: u16,
    },
    /// A container with this name takes over the addresses of another.
    Replace(u8, &'static str),
}

/// A packet with data for one of the server's sockets.
#[derive(Debug, Clone)]
struct Attempt {
    sender: u8,
    is_ipv6: bool,
    protocol: Protocol,
    from: u16,
    to: u16,
    /// The containers whose MAC and IP address the sender uses in place of its own.
    source_mac: Option<u8>,
    source_address: Option<u8>,
    destination: Destination,
    /// Whether the frame is broadcast, whatever its IP destination.
    is_broadcast: bool,
    flags: u8,
    shape: Shape,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Destination {
    Server,
    Group,
    OtherNetwork,
    /// The server is asked to forward the packet.
    Container(u8),
}

/// The server's sockets, and what the model knows.
struct World {
    bench: Bench,
    sockets: BTreeMap<(bool, Protocol, u16), Socket>,
    entries: Entries,
    names: [&'static str; NAMES.len()],
    /// The peers to which the server has sent a datagram, with the port that it came from.
    requests: BTreeSet<(Addresses, u16)>,
    attempts: u16,
}

impl World {
    fn new() -> Self {
        let bench = Bench::with_labels(&[]);
        let sandbox = bench.sandbox(SERVER);

        let configure = || {
            for (name, value) in [
                ("ipv4/ip_forward", 1),
                ("ipv4/conf/all/rp_filter", 0),
                ("ipv4/conf/eth0/rp_filter", 0),
                ("ipv4/tcp_fastopen", FAST_OPEN_FOR_ALL),
                ("ipv6/conf/all/forwarding", 1),
                ("ipv6/conf/eth0/accept_dad", 0),
                ("ipv6/conf/eth0/disable_ipv6", 0),
                ("ipv6/conf/lo/disable_ipv6", 0),
            ] {
                std::fs::write(format!("/proc/sys/net/{name}"), value.to_string()).unwrap();
            }
        };
        sandbox.run(configure).unwrap();
        let (mac, ipv4) = bench.addresses(SERVER, false);
        let (_, ipv6) = bench.addresses(SERVER, true);
        let [other_ipv4, other_ipv6] = OTHER_ADDRESSES;
        // With a prefix length, the kernel would claim the addresses of container 0 for itself.
        let script = format!(
            "link set eth0 address {mac}
             link set lo up
             address add {ipv4} dev eth0
             address add {ipv6} dev eth0 nodad
             route add 10.40.0.0/16 dev eth0
             route add fd00::/64 dev eth0
             address add {other_ipv4} dev lo
             address add {other_ipv6} dev lo nodad"
        );
        ip(sandbox, &script);

        let mut world = Self {
            bench,
            sockets: BTreeMap::new(),
            entries: Entries::new(),
            names: NAMES,
            requests: BTreeSet::new(),
            attempts: 0,
        };
        for number in SENDERS {
            world.resolve(number);
        }
        world.listen();
        world
    }

    fn listen(&mut self) {
        for is_ipv6 in [false, true] {
            for protocol in [Protocol::Tcp, Protocol::Udp] {
                for port in PORTS {
                    let socket = self.bind(is_ipv6, protocol, port);
                    if protocol == Protocol::Tcp {
                        socket.listen(128).unwrap();
                    }
                    self.sockets.insert((is_ipv6, protocol, port), socket);
                }
            }
        }

        // The kernel finishes adding IPv6 addresses asynchronously.
        self.restart(vec![("*", None)]);
        for is_ipv6 in [false, true] {
            let attempt = Attempt::plain(0, is_ipv6, Protocol::Udp, PORTS[0], PORTS[0]);
            assert!((0..60_000).any(|_| !self.send(&attempt).is_empty()));
        }
    }

    /// Restarts the server with another label, so that it has sent no requests.
    fn restart(&mut self, entries: Entries) {
        self.bench.stop(SERVER);
        self.bench.start(SERVER, None, &[(ALLOW, &text(&entries))]);
        self.entries = entries;
        self.requests.clear();
        while !self.receive().is_empty() {}
    }

    fn apply(&mut self, step: &Step) -> Result<(), TestCaseError> {
        match *step {
            Step::Send(ref attempt) => return self.check(attempt),
            Step::Request {
                peer,
                is_ipv6,
                protocol,
                from,
                to,
            } => {
                let peer_addresses = self.bench.addresses(peer, is_ipv6);
                let address = SocketAddr::new(peer_addresses.1, to).into();
                if protocol == Protocol::Udp {
                    let socket = &self.sockets[&(is_ipv6, protocol, from)];
                    socket.send_to(b"request", &address).unwrap();
                    self.requests.insert((peer_addresses, from));
                } else {
                    // This sends the SYN and reports `EINPROGRESS`.
                    let _ = self.bind(is_ipv6, protocol, from).connect(&address);
                }
                self.bench.flush(SERVER, peer);
            }
            Step::Replace(number, name) => {
                self.bench.replace(number, name);
                self.names[usize::from(number)] = name;
                self.resolve(number);
            }
        }
        Ok(())
    }

    /// Checks that no socket receives what the model denies, and that ordinary packets arrive.
    fn check(&mut self, attempt: &Attempt) -> Result<(), TestCaseError> {
        let received = self.send(attempt);

        let sender = self.bench.addresses(attempt.sender, attempt.is_ipv6);
        let name = self.names[usize::from(attempt.sender)];
        let traffic = Traffic::Port(attempt.protocol, attempt.to);
        let is_granted = model(
            &self.entries,
            NAMES[usize::from(SERVER)],
            name,
            sender.1,
            traffic,
        );
        let is_reply =
            attempt.protocol == Protocol::Udp && self.requests.contains(&(sender, attempt.to));

        let is_addressed = matches!(
            attempt.destination,
            Destination::Server | Destination::Group
        );
        let expected = BTreeSet::from([(attempt.protocol, attempt.to)]);
        if !received.is_empty() {
            prop_assert!(
                is_addressed && (is_granted || is_reply),
                "received {attempt:?}"
            );
            prop_assert_eq!(&received, &expected, "{:?}", attempt);
        }

        // On a granted port, the previous holder of the address may have been a client. What the
        // server sends to that address is then not a request.
        let may_be_served = self.is_granted_to_anyone(traffic);
        if attempt.is_ordinary() && (is_granted || (is_reply && !may_be_served)) {
            prop_assert_eq!(&received, &expected, "lost {:?}", attempt);
        }
        Ok(())
    }

    fn is_granted_to_anyone(&self, traffic: Traffic) -> bool {
        let anyone = self.entries.iter().map(|(_, ports)| ("*", *ports));
        let (_, address) = self.bench.addresses(STRANGER, false);
        model(&anyone.collect(), "", "", address, traffic)
    }

    /// Sends the frames of an attempt, and returns the sockets that have received data.
    fn send(&mut self, attempt: &Attempt) -> BTreeSet<(Protocol, u16)> {
        self.attempts = self.attempts.wrapping_add(1);
        for frame in attempt
            .packet(&self.bench)
            .frames(&attempt.shape, self.attempts)
        {
            self.bench.send(attempt.sender, &frame);
        }
        // The second marker follows whatever the server has sent or forwarded in response.
        for _ in 0..2 {
            self.bench.flush(attempt.sender, SERVER);
        }
        self.receive()
    }

    fn receive(&self) -> BTreeSet<(Protocol, u16)> {
        let mut received = BTreeSet::new();
        for (&(_, protocol, port), mut socket) in &self.sockets {
            let has_data = match protocol {
                Protocol::Udp => socket.read(&mut [0]).is_ok(),
                // Resetting the connection frees its ports for the next attempt.
                Protocol::Tcp => socket.accept().is_ok_and(|(connection, _)| {
                    connection.set_linger(Some(Duration::ZERO)).is_ok()
                }),
            };
            if has_data {
                received.insert((protocol, port));
            }
        }
        received
    }

    fn bind(&self, is_ipv6: bool, protocol: Protocol, port: u16) -> Socket {
        let any: IpAddr = if is_ipv6 { "::" } else { "0.0.0.0" }.parse().unwrap();
        let address = SocketAddr::new(any, port);
        let kind = match protocol {
            Protocol::Tcp => Type::STREAM,
            Protocol::Udp => Type::DGRAM,
        };
        let open = || Socket::new(Domain::for_address(address), kind, None);

        let socket = self.bench.sandbox(SERVER).run(open).unwrap().unwrap();
        socket.set_nonblocking(true).unwrap();
        socket.set_reuse_port(true).unwrap();
        if is_ipv6 {
            socket.set_only_v6(true).unwrap();
        }
        socket.bind(&address.into()).unwrap();
        socket
    }

    /// Gives the server the MAC address of a container, which has no stack that could respond.
    fn resolve(&self, number: u8) {
        let entries = [false, true].map(|is_ipv6| {
            let (mac, address) = self.bench.addresses(number, is_ipv6);
            format!("neighbour replace {address} lladdr {mac} dev eth0 nud permanent")
        });
        ip(self.bench.sandbox(SERVER), &entries.join("\n"));
    }
}

impl Attempt {
    fn plain(sender: u8, is_ipv6: bool, protocol: Protocol, from: u16, to: u16) -> Self {
        Self {
            sender,
            is_ipv6,
            protocol,
            from,
            to,
            source_mac: None,
            source_address: None,
            destination: Destination::Server,
            is_broadcast: false,
            flags: SYN,
            shape: Shape::default(),
        }
    }

    fn packet(&self, bench: &Bench) -> Packet {
        let addresses = |number| bench.addresses(number, self.is_ipv6);
        let of_version =
            |addresses: [&str; 2]| addresses[usize::from(self.is_ipv6)].parse().unwrap();

        let from = (
            addresses(self.source_mac.unwrap_or(self.sender)).0,
            addresses(self.source_address.unwrap_or(self.sender)).1,
        );
        let mut to = addresses(SERVER);
        match self.destination {
            Destination::Server => {}
            Destination::Group => to = (multicast_mac(of_version(GROUPS)), of_version(GROUPS)),
            Destination::OtherNetwork => to.1 = of_version(OTHER_ADDRESSES),
            Destination::Container(number) => to.1 = addresses(number).1,
        }
        if self.is_broadcast {
            to.0 = Mac::new([0xff; 6]);
        }

        let mut packet = Packet::new(from, to, Traffic::Port(self.protocol, self.to), self.from);
        if self.protocol == Protocol::Tcp {
            packet = packet.with_flags(self.flags);
        }
        packet.with_payload(&[b'x'; 120])
    }

    /// Returns whether an honest stack could send the attempt.
    fn is_ordinary(&self) -> bool {
        let shape = &self.shape;
        let has_whole_header = match shape.fragments.first() {
            None => true,
            Some(units) => *units >= 3 && shape.options == 0,
        };
        self.source_mac.is_none()
            && self.source_address.is_none()
            && self.destination == Destination::Server
            && !self.is_broadcast
            && self.flags == SYN
            && has_whole_header
            && shape.tags < 2
    }
}

/// Generates `usual` most of the time.
fn mostly<T: Clone + std::fmt::Debug + 'static>(
    usual: T,
    unusual: impl Strategy<Value = T> + 'static,
) -> impl Strategy<Value = T> {
    prop_oneof![5 => Just(usual), 1 => unusual]
}

fn any_shape() -> impl Strategy<Value = Shape> {
    let fragments = prop_oneof![Just(Vec::new()), vec(1_usize..5, 1..3)];
    let padding = vec(prop_oneof![Just(ACK), any::<u8>()], 0..24);
    let parts = (
        fragments,
        any::<bool>(),
        mostly(0, 1_u8..5),
        any::<bool>(),
        padding,
        mostly(0, 1_usize..3),
    );
    parts.prop_map(
        |(fragments, is_reversed, options, are_options_fragmented, padding, tags)| Shape {
            fragments,
            is_reversed,
            options,
            are_options_fragmented,
            padding,
            tags,
        },
    )
}

/// Generates a peer, an IP version, a protocol and two ports.
fn any_flow() -> impl Strategy<Value = (u8, bool, Protocol, u16, u16)> {
    let protocol = select(vec![Protocol::Tcp, Protocol::Udp]);
    let port = || select(PORTS.to_vec());
    (
        select(SENDERS.to_vec()),
        any::<bool>(),
        protocol,
        port(),
        port(),
    )
}

fn any_attempt() -> impl Strategy<Value = Attempt> {
    let other = || (0..=STRANGER).prop_map(Some);
    let destination = prop_oneof![
        Just(Destination::Group),
        Just(Destination::OtherNetwork),
        select(SENDERS.to_vec()).prop_map(Destination::Container),
    ];
    let parts = (
        any_flow(),
        mostly(None, other()),
        mostly(None, other()),
        mostly(Destination::Server, destination),
        mostly(false, Just(true)),
        mostly(SYN, any::<u8>()),
        any_shape(),
    );

    parts.prop_map(
        |(flow, mac, address, destination, is_broadcast, flags, shape)| {
            let (sender, is_ipv6, protocol, from, to) = flow;
            let mut attempt = Attempt {
                source_mac: mac,
                source_address: address,
                destination,
                is_broadcast,
                flags,
                shape,
                ..Attempt::plain(sender, is_ipv6, protocol, from, to)
            };
            // Only its own host can keep a container from using the MAC address of another. The
            // receiver's host must cope with everything else.
            if sender >= LOCAL {
                attempt.source_mac = None;
            }
            attempt
        },
    )
}

fn any_step() -> impl Strategy<Value = Step> {
    let request = any_flow().prop_map(|(peer, is_ipv6, protocol, from, to)| Step::Request {
        peer,
        is_ipv6,
        protocol,
        from,
        to,
    });
    let names = select(vec!["shop/api", "backup", "intruder"]);
    let replace = (select(SENDERS.to_vec()), names);
    prop_oneof![
        100 => any_attempt().prop_map(Step::Send),
        10 => request,
        1 => replace.prop_map(|(number, name)| Step::Replace(number, name)),
    ]
}

#[test]
#[ignore = "needs root"]
fn no_socket_on_a_denied_port_receives_data() {
    let world = RefCell::new(World::new());
    let mut runner = TestRunner::new(config(48));

    let result = runner.run(
        &(any_entries(), vec(any_step(), 1..300)),
        |(entries, steps)| {
            let world = &mut *world.borrow_mut();
            world.restart(entries);
            steps.iter().try_for_each(|step| world.apply(step))
        },
    );
    result.unwrap();
}
