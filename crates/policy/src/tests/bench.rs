//! A bridge with the rules of one host, and a reference model of what they should allow.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr};
use std::process::{Command, Stdio};
use std::time::Duration;

use nix::net::if_::if_nametoindex;
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::select;
use socket2::SockRef;
use weave_common::types::Mac;
use weave_linux::netns::NetNs;
use weave_linux::packet::PacketSocket;
use weave_linux::testing::nft;
use weave_network::EndpointPort;

use super::packet::{Addresses, Packet, arp};
use crate::party::tests::port;
use crate::state::tests::{TestHost, exchange};
use crate::table::Table;
use crate::workload::tests::workload;
use crate::{ALLOW, Protocol, Traffic};

/// The containers. The first [`LOCAL`] are on the host under test. The others are behind a port
/// that stands for VXLAN, and no rules check what they send. The last is an address of no endpoint.
pub(super) const NAMES: [&str; 7] = [
    "shop/api", "shop/db", "backup", "shop/web", "blog/api", "api", "",
];
pub(super) const LOCAL: u8 = 3;
pub(super) const STRANGER: u8 = 6;

/// The entries of a label or option, as sources with a range of ports and a protocol.
pub(super) type Entries = Vec<(&'static str, Option<(u16, u16, Protocol)>)>;

/// A bridge with one port per local container and one for all others.
pub(super) struct Bench {
    pub namespace: NetNs,
    pub local: TestHost,
    /// The far end of each port.
    ends: Vec<End>,
    table: Table,
    remote: TestHost,
    /// How often each container has been replaced by one with another MAC address.
    generations: [u8; NAMES.len()],
    markers: u32,
}

/// The interface `eth0`, in a namespace of its own. It has no addresses.
struct End {
    namespace: NetNs,
    socket: PacketSocket,
    index: u32,
}

impl Bench {
    /// Creates the bridge, and pins the calling thread to one CPU. The kernel then processes the
    /// frames that the thread sends in order, even if it defers them.
    pub(super) fn new() -> Self {
        let mut cpus = nix::sched::CpuSet::new();
        cpus.set(nix::sched::sched_getcpu().unwrap()).unwrap();
        nix::sched::sched_setaffinity(nix::unistd::Pid::from_raw(0), &cpus).unwrap();

        let namespace = quiet_namespace();
        ip(
            &namespace,
            "link add name bridge0 up type bridge mcast_snooping 0",
        );
        let ends = (0..=LOCAL).map(|number| End::new(&namespace, number));

        let mut bench = Self {
            ends: ends.collect(),
            table: Table::new(namespace.clone()),
            namespace,
            local: TestHost::new(1),
            remote: TestHost::new(2),
            generations: [0; NAMES.len()],
            markers: 0,
        };

        // The kernel enables bridge ports asynchronously, and markers are repeated until then.
        for number in 1..=LOCAL {
            bench.flush(0, number);
        }
        bench
    }

    /// Starts all containers, some of them with the label [`ALLOW`].
    pub(super) fn with_labels(labels: &[(u8, &str)]) -> Self {
        let mut bench = Self::new();
        for number in 0..STRANGER {
            let own = labels.iter().filter(|(of, _)| *of == number);
            let own = Vec::from_iter(own.map(|(_, allow)| (ALLOW, *allow)));
            bench.start(number, None, &own);
        }
        bench
    }

    /// Starts a container, or changes its labels.
    pub(super) fn start(&mut self, number: u8, option: Option<&str>, labels: &[(&str, &str)]) {
        self.start_as(number, NAMES[usize::from(number)], option, labels);
    }

    /// Starts remote containers that never send, with five set elements each.
    pub(super) fn start_bystanders(&mut self, numbers: std::ops::Range<u8>) {
        for number in numbers {
            self.remote.admit(number, None, workload("bystander", &[]));
        }
        self.install();
    }

    /// Gives a container's IP addresses to a new one without labels.
    pub(super) fn replace(&mut self, number: u8, name: &str) {
        self.stop(number);
        self.generations[usize::from(number)] =
            self.generations[usize::from(number)].wrapping_add(1);
        self.start_as(number, name, None, &[]);
    }

    pub(super) fn stop(&mut self, number: u8) {
        self.host(number).remove(number);
        self.install();
    }

    /// Rebuilds the table as a restarted daemon does.
    pub(super) fn rebuild(&mut self) {
        // After a change to an unrelated table, the kernel must list what the owner has written.
        self.nft("list ruleset");
        self.nft("add table ip other; delete table ip other");
        assert!(self.table.verify());

        self.table.invalidate();
        self.install();
    }

    /// Restores the table after another program has deleted it with all its sets.
    pub(super) fn lose_table(&mut self) {
        self.nft("flush ruleset");
        assert!(!self.table.verify());
        self.install();
    }

    pub(super) fn nft(&self, command: &str) -> String {
        self.namespace.run(|| nft(&[command])).unwrap()
    }

    /// Returns the namespace of a local container.
    pub(super) fn sandbox(&self, number: u8) -> &NetNs {
        &self.ends[usize::from(number)].namespace
    }

    pub(super) fn addresses(&self, number: u8, is_ipv6: bool) -> Addresses {
        let port = self.port(number, None);
        (port.mac, port.addresses[usize::from(is_ipv6)])
    }

    /// Returns the first packet of a flow from port 40000.
    pub(super) fn packet(&self, from: u8, to: u8, is_ipv6: bool, traffic: &str) -> Packet {
        let [from, to] = [from, to].map(|number| self.addresses(number, is_ipv6));
        Packet::new(from, to, traffic.parse().unwrap(), 40000)
    }

    pub(super) fn passes(&mut self, from: u8, to: u8, packet: &Packet) -> bool {
        self.delivers(from, to, &packet.frame())
    }

    /// Sends a frame from one container's port, and returns whether it arrives at another's.
    pub(super) fn delivers(&mut self, from: u8, to: u8, frame: &[u8]) -> bool {
        self.flush(from, to);
        self.send(from, frame);
        self.flush(from, to).contains(frame)
    }

    pub(super) fn send(&self, from: u8, frame: &[u8]) {
        let end = self.end(from);
        end.socket.send(end.index, frame).unwrap();
    }

    /// Waits until the kernel has processed all frames, by sending a marker behind them. Returns
    /// those that have arrived at `to`.
    pub(super) fn flush(&mut self, from: u8, to: u8) -> BTreeSet<Vec<u8>> {
        self.markers += 1;
        let (mac, _) = self.addresses(from, false);
        let mut marker = arp(mac, (mac, Ipv4Addr::UNSPECIFIED.into()));
        marker.extend(self.markers.to_be_bytes());

        let mut frames = BTreeSet::new();
        let mut buffer = [0; 2048];
        for _ in 0..600 {
            self.send(from, &marker);
            while let Ok(length) = (&*SockRef::from(&self.end(to).socket)).read(&mut buffer) {
                if buffer[..length] == marker {
                    return frames;
                }
                frames.insert(buffer[..length].to_vec());
            }
        }
        panic!("the marker from {from} did not reach {to}");
    }

    fn start_as(&mut self, number: u8, name: &str, option: Option<&str>, labels: &[(&str, &str)]) {
        let port = self.port(number, option);
        self.host(number)
            .admit_port(number, port, workload(name, labels));
        self.install();
    }

    fn install(&mut self) {
        exchange(&mut self.local, &mut self.remote);
        let (ports, elements) = self.local.state.take_update();
        self.table
            .apply(&ports, elements, || self.local.state.take_snapshot())
            .unwrap();
    }

    fn port(&self, number: u8, option: Option<&str>) -> EndpointPort {
        let generation = self.generations[usize::from(number)];
        EndpointPort {
            mac: Mac::new([2, 0, 0, 0, generation, number]),
            ..port(number, option)
        }
    }

    fn host(&mut self, number: u8) -> &mut TestHost {
        if number < LOCAL {
            &mut self.local
        } else {
            &mut self.remote
        }
    }

    fn end(&self, number: u8) -> &End {
        &self.ends[usize::from(number.min(LOCAL))]
    }
}

impl End {
    fn new(bridge: &NetNs, number: u8) -> Self {
        use std::os::fd::AsRawFd;

        let namespace = quiet_namespace();
        let path = format!("/proc/{}/fd/{}", std::process::id(), namespace.as_raw_fd());
        let port = if number < LOCAL {
            format!("vpe{number}")
        } else {
            "vx".to_owned()
        };
        // Without learning, the bridge floods every frame, so only the rules can stop one.
        let script = format!(
            "link add {port} up master bridge0 type veth peer name eth0 netns {path}
             link set {port} type bridge_slave learning off"
        );
        ip(bridge, &script);
        ip(&namespace, "link set eth0 up");

        let index = namespace.run(|| if_nametoindex("eth0")).unwrap().unwrap();
        let socket = PacketSocket::open(&namespace).unwrap();
        socket.listen(index).unwrap();
        let timeout = Some(Duration::from_millis(100));
        SockRef::from(&socket).set_read_timeout(timeout).unwrap();
        Self {
            namespace,
            socket,
            index,
        }
    }
}

/// Runs one `ip` command per line.
pub(super) fn ip(namespace: &NetNs, script: &str) {
    let run = || {
        let mut command = Command::new("ip");
        command.args(["-batch", "-"]).stdin(Stdio::piped());
        let mut child = command.spawn().unwrap();
        writeln!(child.stdin.take().unwrap(), "{script}").unwrap();
        assert!(child.wait().unwrap().success(), "{script}");
    };
    namespace.run(run).unwrap();
}

/// Returns a namespace whose interfaces send nothing by themselves.
fn quiet_namespace() -> NetNs {
    let namespace = NetNs::anonymous().unwrap();
    let configure = || {
        std::fs::write("/proc/sys/net/ipv6/conf/default/disable_ipv6", "1").unwrap();
        for family in ["iptables", "ip6tables", "arptables"] {
            // As in the daemon's namespace. The module may not be loaded.
            let _ = std::fs::write(format!("/proc/sys/net/bridge/bridge-nf-call-{family}"), "0");
        }
    };
    namespace.run(configure).unwrap();
    namespace
}

/// Returns the configuration of a property test. `PROPTEST_CASES` overrides the number of `cases`.
pub(super) fn config(cases: u32) -> ProptestConfig {
    let mut config = ProptestConfig {
        failure_persistence: None,
        max_shrink_iters: 200,
        ..ProptestConfig::default()
    };
    if std::env::var_os("PROPTEST_CASES").is_none() {
        config.cases = cases;
    }
    config
}

/// The reference model: whether `entries`, which protect `server`, allow a flow from `client`.
pub(super) fn model(
    entries: &Entries,
    server: &str,
    client: &str,
    from: IpAddr,
    traffic: Traffic,
) -> bool {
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

/// Generates up to three entries for the ports 79 to 82.
pub(super) fn any_entries() -> impl Strategy<Value = Entries> {
    let sources = vec![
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
        "fd00::6/127",
    ];
    let protocols = select(vec![Protocol::Tcp, Protocol::Udp]);
    let ports = (79_u16..82, 0_u16..2, protocols)
        .prop_map(|(first, more, protocol)| (first, first + more, protocol));
    vec((select(sources), option::weighted(0.8, ports)), 0..4)
}

/// Returns the value of a label with these entries.
pub(super) fn text(entries: &Entries) -> String {
    let entries = entries.iter().map(|(source, ports)| match ports {
        None => (*source).to_owned(),
        Some((first, last, protocol)) => format!("{source}:{first}-{last}/{protocol:?}"),
    });
    entries
        .reduce(|all, entry| format!("{all}, {entry}"))
        .unwrap_or("none".to_owned())
}
