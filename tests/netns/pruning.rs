//! Multicast and address resolution requests reach only the hosts that need them.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use weave_common::forwarding::{Groups, Neighbours, Via};
use weave_datapath::{Datapath, SegmentSpec, port_name};
use weave_linux::netlink::Netlink;
use weave_linux::packet::PacketSocket;

use crate::lab::{Container, Lab, QUIET_PERIOD, TIMEOUT, add_address, ip, next_frame};
use crate::{devices, forwarding_state, segment};

/// Three hosts with one container each. The first one sends.
struct Network {
    lab: Lab,
    spec: SegmentSpec,
    containers: Vec<Container>,
}

impl Network {
    async fn new(ipv6_underlay: bool) -> Self {
        let (lab, spec) = (
            Lab::with_underlay(3, 1600, ipv6_underlay),
            segment("web", 7),
        );
        lab.ensure(&spec).await;
        let mut containers = Vec::new();
        for host in 0..3 {
            let container = lab.run(host, &spec, [10, 1, 0, host as u8 + 1]).await;
            add_address(&container.namespace, ipv6(host).into());
            ip(&container.namespace, "route add default dev eth0");
            containers.push(container);
        }
        lab.connect(&spec.id, &containers.iter().collect::<Vec<_>>())
            .await;
        Self {
            lab,
            spec,
            containers,
        }
    }

    async fn prune(&self, groups: Option<Groups>, neighbours: Option<Neighbours>) {
        let containers: Vec<_> = self.containers.iter().collect();
        let mut forwarding = self.lab.forwarding(&self.spec.id, 0, &containers);
        (forwarding.groups, forwarding.neighbours) = (groups.map(Arc::new), neighbours);
        let desired = forwarding_state(&self.spec, &forwarding);
        self.lab.hosts[0].datapath.apply(desired).await.unwrap();
    }

    fn hops(&self, hosts: &[usize]) -> BTreeSet<Via> {
        let addresses = hosts.iter().map(|host| self.lab.hosts[*host].address);
        addresses.map(Via::Vxlan).collect()
    }

    /// Asserts that `send` causes a frame with `needle` on exactly these other hosts.
    #[track_caller]
    fn assert_reaches(&self, hosts: &[usize], needle: &[u8], send: impl FnOnce()) {
        let taps = [1, 2].map(|host| (host, self.lab.hosts[host].tap()));
        send();
        for (host, tap) in taps {
            let expected = hosts.contains(&host);
            let limit = if expected { TIMEOUT } else { QUIET_PERIOD };
            assert_eq!(sees(&tap, needle, limit), expected, "host {host}");
        }
    }

    #[track_caller]
    fn assert_group_reaches(&self, group: &str, hosts: &[usize]) {
        let text = format!("{group} {}", rand::random::<u64>());
        self.assert_reaches(hosts, text.as_bytes(), || {
            self.send(group.parse().unwrap(), &text)
        });
    }

    fn send(&self, to: IpAddr, text: &str) {
        let any = if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
        let socket = self.containers[0].namespace.run(|| UdpSocket::bind(any));
        socket
            .unwrap()
            .unwrap()
            .send_to(text.as_bytes(), (to, 9))
            .unwrap();
    }

    /// Asserts where an ARP request goes. The arguments are the last bytes of its IP addresses.
    #[track_caller]
    fn assert_arp_reaches(&self, sender: u8, target: u8, hosts: &[usize]) {
        let Container { mac, namespace, .. } = &self.containers[0];
        let address = |last| if last == 0 { [0; 4] } else { [10, 1, 0, last] };
        let padding = rand::random::<[u8; 8]>();
        let header = [
            &[0xff; 6][..],
            &mac.octets(),
            &[8, 6, 0, 1, 8, 0, 6, 4, 0, 1],
        ]
        .concat();
        let frame = [
            &header[..],
            &mac.octets(),
            &address(sender),
            &[0; 6],
            &address(target),
            &padding,
        ];
        let eth0 = Netlink::open(namespace)
            .unwrap()
            .link("eth0")
            .unwrap()
            .unwrap();
        let socket = PacketSocket::open(namespace).unwrap();
        self.assert_reaches(hosts, &padding, || {
            socket.send(eth0.index, &frame.concat()).unwrap()
        });
    }

    fn neighbours(&self) -> Neighbours {
        let sender = &self.containers[0];
        let containers = self.containers.iter();
        let owners = containers.flat_map(|c| [(c.ip.into(), c.mac), (ipv6(c.host).into(), c.mac)]);
        Neighbours {
            owners: owners.collect(),
            ports: Arc::new([(port_name(&sender.endpoint), Some(sender.ip))].into()),
        }
    }
}

fn ipv6(host: usize) -> Ipv6Addr {
    Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, host as u16 + 1)
}

fn sees(tap: &PacketSocket, needle: &[u8], limit: Duration) -> bool {
    let end = Instant::now() + limit;
    let mut frames =
        std::iter::from_fn(|| next_frame(tap, end.saturating_duration_since(Instant::now())));
    frames.any(|frame| frame.windows(needle.len()).any(|bytes| bytes == needle))
}

#[tokio::test]
#[ignore = "needs root"]
async fn groups_go_to_their_next_hops_until_the_daemon_stops() {
    for ipv6_underlay in [false, true] {
        let mut network = Network::new(ipv6_underlay).await;
        let groups = |network: &Network, listed: &[usize], default: &[usize]| {
            let all =
                ["239.0.0.251", "ff05::fb"].map(|g| (g.parse().unwrap(), network.hops(listed)));
            Some(Groups {
                listed: all.into(),
                default: network.hops(default),
            })
        };
        network.prune(groups(&network, &[1], &[]), None).await;
        if let Some(reason) = network.lab.hosts[0].datapath.pruning_limits().multicast {
            let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
            let version: Vec<u32> = release.split('.').map_while(|n| n.parse().ok()).collect();
            assert!(version < vec![6, 4], "{reason}");
            return network.assert_group_reaches("239.0.0.251", &[1, 2]);
        }
        // The groups in each row share a MAC address.
        for [listed, unlisted, link_local] in [
            ["239.0.0.251", "238.0.0.251", "224.0.0.251"],
            ["ff05::fb", "ff0e::fb", "ff02::fb"],
        ] {
            network.assert_group_reaches(listed, &[1]);
            network.assert_group_reaches(unlisted, &[]);
            network.assert_group_reaches(link_local, &[1, 2]);
        }

        // A new daemon finds the previous one's entries.
        network.lab.hosts[0].restart();
        let datapath = &network.lab.hosts[0].datapath;
        datapath.apply(devices(&network.spec)).await.unwrap();
        network.assert_group_reaches("239.0.0.251", &[1]);
        network.prune(groups(&network, &[2], &[2]), None).await;
        for group in ["239.0.0.251", "ff05::fb", "238.0.0.251", "ff02::16"] {
            network.assert_group_reaches(group, &[2]);
        }

        datapath.stop_pruning().await.unwrap();
        network.prune(groups(&network, &[], &[]), None).await;
        network.assert_group_reaches("239.0.0.251", &[1, 2]);
        network.assert_group_reaches("ff0e::fb", &[1, 2]);
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn requests_for_a_known_address_go_to_its_owner() {
    let network = Network::new(false).await;
    network.prune(None, Some(network.neighbours())).await;
    assert_eq!(
        network.lab.hosts[0].datapath.pruning_limits().resolution,
        None
    );
    // An answered request can be repeated at once.
    for _ in 0..2 {
        let tap = network.containers[0].tap();
        network.assert_arp_reaches(1, 2, &[1]);
        let response = [&[0, 2][..], &network.containers[1].mac.octets()].concat();
        assert!(sees(&tap, &response, TIMEOUT));
    }
    // An unknown address, an announcement, a takeover and a probe.
    for (sender, target) in [(1, 99), (1, 1), (2, 2), (0, 2)] {
        network.assert_arp_reaches(sender, target, &[1, 2]);
    }

    // The solicitation for duplicate address detection is flooded, but the first ordinary one is not.
    let (sender, target) = (&network.containers[0].namespace, ipv6(1));
    let (owner, bystander) = (network.containers[1].tap(), network.lab.hosts[2].tap());
    network.send(target.into(), "resolved");
    assert!(sees(&owner, b"resolved", TIMEOUT));
    assert!(!sees(&bystander, &target.octets(), QUIET_PERIOD));
    network.assert_reaches(&[1, 2], &target.octets(), || {
        ip(sender, &format!("addr add {target}/64 dev eth0"));
    });

    network.prune(None, None).await;
    network.assert_arp_reaches(1, 2, &[1, 2]);
}

#[tokio::test]
#[ignore = "needs root"]
async fn an_address_that_has_moved_is_found_by_a_repeated_request() {
    let network = Network::new(false).await;
    let [sender, previous, owner] = &network.containers[..] else {
        unreachable!()
    };
    let mut neighbours = network.neighbours();
    network.prune(None, Some(neighbours.clone())).await;
    for address in [owner.ip.into(), ipv6(2).into()] {
        neighbours.owners.set(address, Some(previous.mac));
    }
    network.prune(None, Some(neighbours)).await;
    assert!(sender.reaches(owner));
    let tap = owner.tap();
    network.send(ipv6(2).into(), "resolved");
    assert!(sees(&tap, b"resolved", TIMEOUT));
}
