//! Tests the kernel datapath between hosts simulated by network namespaces.
//!
//! Requires root and iproute2, but not Docker.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod lab;
mod pruning;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use lab::{
    Container, Lab, QUIET_PERIOD, TIMEOUT, VXLAN_PORT, add_address, count, forbid_fragments, ip,
    links, wait_for,
};
use weave_common::forwarding::{Forwarding, MacTable, Via};
use weave_common::types::{Mac, PeerId, SegmentId, Vni};
use weave_datapath::probe_io::{Message, ProbeIo};
use weave_datapath::{
    Arrival, Datapath, DatapathError, DesiredState, Learned, PortSpec, SegmentSpec, host_name, mtu,
    port_name, tap_name,
};
use weave_linux::fdb::{FdbEntry, OnMove};
use weave_linux::netlink::Netlink;
use weave_linux::netns::NetNs;
use weave_transport::vxlan_probe::{ProbeResult, Report, Target, VxlanProbes};

const BROADCAST: Mac = Mac::new([0xff; 6]);

fn segment(name: &str, vni: u32) -> SegmentSpec {
    SegmentSpec {
        id: SegmentId::of_name(name),
        vni: Vni::try_from(vni).unwrap(),
        mtu: 1450,
        vxlan: true,
    }
}

fn devices(spec: &SegmentSpec) -> DesiredState {
    DesiredState::Segment(spec.clone())
}

fn forwarding_state(spec: &SegmentSpec, forwarding: &Forwarding) -> DesiredState {
    DesiredState::Forwarding(spec.id.clone(), forwarding.clone())
}

#[tokio::test]
#[ignore = "needs root"]
async fn containers_communicate_locally_and_across_hosts() {
    let (lab, web) = (Lab::new(2), segment("web", 100));
    lab.ensure(&web).await;
    let one = lab.run(0, &web, [10, 9, 0, 1]).await;
    let two = lab.run(0, &web, [10, 9, 0, 2]).await;
    let three = lab.run(1, &web, [10, 9, 0, 3]).await;
    lab.connect(&web.id, &[&one, &two, &three]).await;
    // Address resolution uses ARP, so this also tests broadcasts between hosts.
    assert!(one.reaches(&two));
    assert!(one.reaches(&three));
    assert!(three.reaches(&two));
    let carried = lab.hosts[0].datapath.vxlan_traffic().await.unwrap();
    let carried = carried[&web.id.tag()];
    // Expect an ARP packet and at least one data packet in each direction.
    assert!(carried.sent.packets >= 2 && carried.received.packets >= 2);
    assert!(carried.sent.bytes >= 98 && carried.received.bytes >= 98);
    assert_eq!(carried.dropped, 0);

    let (here, there) = (one.udp(), three.udp());
    here.set_broadcast(true).unwrap();
    here.send_to(b"all", (Ipv4Addr::new(10, 9, 0, 255), 7))
        .unwrap();
    let mut buffer = [0; 16];
    assert_eq!(there.recv_from(&mut buffer).unwrap().0, 3);

    let group = Ipv4Addr::new(239, 1, 2, 3);
    there.join_multicast_v4(&group, &three.ip).unwrap();
    let sender = socket2::SockRef::from(&here);
    sender.set_multicast_if_v4(&one.ip).unwrap();
    here.send_to(b"group", (group, 7)).unwrap();
    assert_eq!(there.recv_from(&mut buffer).unwrap().0, 5);

    let tap = three.tap();
    one.send_frame(one.mac, three.mac, "not IP at all");
    assert_eq!(count(&tap, "not IP at all", 1, TIMEOUT), 1);
}

#[tokio::test]
#[ignore = "needs root"]
async fn works_over_an_ipv6_underlay() {
    let (lab, web) = (Lab::with_underlay(2, 1500, true), segment("web", 101));
    lab.ensure(&web).await;
    let one = lab.run(0, &web, [10, 9, 0, 1]).await;
    let two = lab.run(1, &web, [10, 9, 0, 2]).await;
    lab.connect(&web.id, &[&one, &two]).await;
    assert!(one.reaches(&two));
}

#[tokio::test]
#[ignore = "needs root"]
async fn frames_from_one_host_are_never_forwarded_to_another() {
    let (lab, web) = (Lab::new(3), segment("web", 115));
    for (number, host) in (1..).zip(&lab.hosts) {
        let address = format!("2001:db8::{number}").parse().unwrap();
        add_address(&host.namespace, address);
    }
    lab.ensure(&web).await;
    let one = lab.run(0, &web, [10, 9, 0, 1]).await;
    let two = lab.run(1, &web, [10, 9, 0, 2]).await;
    let three = lab.run(2, &web, [10, 9, 0, 3]).await;
    // The first host reaches the second over IPv4 and the third over IPv6. Those two have no
    // entries for each other.
    let v4 = |number: usize| Via::Vxlan(lab.hosts[number].address);
    let v6 = |number: u16| Via::Vxlan(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, number).into());
    let known = [
        (0, vec![(two.mac, v4(1)), (three.mac, v6(3))]),
        (1, vec![(one.mac, v4(0))]),
        (2, vec![(one.mac, v6(1))]),
    ];
    for (host, known) in known {
        let forwarding = Forwarding {
            flood: Arc::new(known.iter().map(|(_, via)| *via).collect()),
            unicast: known.into_iter().collect(),
            ..Forwarding::default()
        };
        let datapath = &lab.hosts[host].datapath;
        datapath
            .apply(forwarding_state(&web, &forwarding))
            .await
            .unwrap();
    }
    assert!(one.reaches(&two));
    assert!(one.reaches(&three));
    let (near, far) = (one.tap(), three.tap());
    two.send_frame(two.mac, BROADCAST, "to all");
    two.send_frame(two.mac, three.mac, "to all");
    assert_eq!(count(&near, "to all", 1, TIMEOUT), 1);
    assert_eq!(count(&far, "to all", 1, QUIET_PERIOD), 0);
}

#[tokio::test]
#[ignore = "needs root"]
async fn segments_with_the_same_subnet_are_isolated_even_for_spoofed_frames() {
    let lab = Lab::new(2);
    let (red, blue) = (segment("red", 102), segment("blue", 103));
    lab.ensure(&red).await;
    lab.ensure(&blue).await;
    let red_here = lab.run(0, &red, [10, 9, 0, 1]).await;
    let red_there = lab.run(1, &red, [10, 9, 0, 2]).await;
    let blue_here = lab.run(0, &blue, [10, 9, 0, 1]).await;
    let blue_there = lab.run(1, &blue, [10, 9, 0, 2]).await;
    let blue_else = lab.run(1, &blue, [10, 9, 0, 3]).await;
    let all = [&red_here, &red_there, &blue_here, &blue_there, &blue_else];
    lab.connect(&red.id, &all).await;
    lab.connect(&blue.id, &all).await;
    assert!(red_here.reaches(&red_there));
    assert!(blue_here.reaches(&blue_there));

    let taps = [blue_here.tap(), blue_there.tap(), blue_else.tap()];
    let proof = red_there.tap();
    for to in [BROADCAST, red_there.mac, blue_else.mac] {
        red_here.send_frame(red_here.mac, to, "forged");
        red_here.send_frame(blue_else.mac, to, "forged");
    }
    assert!(count(&proof, "forged", 2, TIMEOUT) >= 2);
    for tap in &taps {
        assert_eq!(count(tap, "forged", 1, QUIET_PERIOD), 0);
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn mtu_sized_packet_fits_any_underlay() {
    for underlay in [1400, 1500, 9000] {
        let lab = Lab::with_underlay(2, underlay, false);
        let peer = lab.hosts[1].address;
        let found = lab.hosts[0].datapath.underlay_mtus(vec![peer]).await;
        assert_eq!(found.unwrap(), [Some(underlay.into())]);
        let web = SegmentSpec {
            mtu: mtu::through_vxlan(underlay.into(), peer),
            ..segment("web", 104)
        };
        lab.ensure(&web).await;
        let one = lab.run(0, &web, [10, 9, 0, 1]).await;
        let two = lab.run(1, &web, [10, 9, 0, 2]).await;
        lab.connect(&web.id, &[&one, &two]).await;
        let (here, there) = (one.udp(), two.udp());
        forbid_fragments(&here);
        // The IP and UDP headers take 28 bytes.
        let payload = vec![1; usize::from(web.mtu) - 28];
        here.send_to(&payload, (two.ip, 7)).unwrap();
        let mut buffer = vec![0; 65_536];
        let (length, _) = there.recv_from(&mut buffer).unwrap();
        assert_eq!(length, payload.len());
        assert!(
            here.send_to(&[payload, vec![1]].concat(), (two.ip, 7))
                .is_err()
        );
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn senders_get_an_icmp_error_when_the_path_mtu_is_smaller() {
    let (lab, web) = (Lab::new(2), segment("web", 105));
    lab.ensure(&web).await;
    let one = lab.run(0, &web, [10, 9, 0, 1]).await;
    let two = lab.run(1, &web, [10, 9, 0, 2]).await;
    lab.connect(&web.id, &[&one, &two]).await;
    assert!(one.reaches(&two));
    ip(
        &lab.hosts[0].namespace,
        &format!("route add {} dev eth0 mtu 1300", lab.hosts[1].address),
    );
    let (here, there) = (one.udp(), two.udp());
    forbid_fragments(&here);
    let too_large = [1; 1450 - 28];
    here.connect((two.ip, 7)).unwrap();
    here.send(&too_large).unwrap();
    // The ICMP error is reported as a socket error.
    wait_for("the sender gets an error", || here.send(&too_large).err());
    // That error may have come from the cached route MTU, leaving the ICMP error still pending.
    here.take_error().unwrap();
    here.send(&[1; 1300 - 50 - 28]).unwrap();
    let mut buffer = [0; 2048];
    assert_eq!(there.recv_from(&mut buffer).unwrap().0, 1300 - 50 - 28);
}

#[tokio::test]
#[ignore = "needs root"]
async fn moved_container_is_reachable_immediately() {
    let (lab, web) = (Lab::new(3), segment("web", 106));
    lab.ensure(&web).await;
    let client = lab.run(0, &web, [10, 9, 0, 1]).await;
    let server = lab.run(1, &web, [10, 9, 0, 2]).await;
    lab.connect(&web.id, &[&client, &server]).await;
    assert!(client.reaches(&server));

    // Move the server, keeping its MAC address, to a third host, to the client's host and back.
    let mut server = server;
    for host in [2, 0, 1] {
        lab.stop(server).await;
        server = lab.run(host, &web, [10, 9, 0, 2]).await;
        lab.connect(&web.id, &[&client, &server]).await;
        assert!(client.reaches(&server), "on host {host}");
    }

    // Reuse the IP address with a new MAC address. The client's ARP cache is stale until the
    // address is announced.
    lab.stop(server).await;
    let mac = Mac::new([2, 9, 9, 9, 9, 9]);
    let server = lab.run_with_mac(2, &web, [10, 9, 0, 2], mac).await;
    lab.connect(&web.id, &[&client, &server]).await;
    let reached = client.reaches_within(&server, QUIET_PERIOD);
    assert!(!reached, "the cache was not warm");
    let datapath = &lab.hosts[2].datapath;
    let announced = DesiredState::Announced(web.id.clone(), mac, vec![server.ip.into()]);
    datapath.apply(announced).await.unwrap();
    wait_for_neighbour(&client, "10.9.0.2", mac);
    assert!(client.reaches(&server));

    // The same for IPv6.
    let neighbour = "neigh add fd00::2 lladdr 02:08:08:08:08:08 nud stale dev eth0";
    ip(&client.namespace, neighbour);
    let announced = DesiredState::Announced(web.id.clone(), mac, vec!["fd00::2".parse().unwrap()]);
    datapath.apply(announced).await.unwrap();
    wait_for_neighbour(&client, "fd00::2", mac);
}

/// Waits for a neighbour cache update, since the announcement is delivered asynchronously.
fn wait_for_neighbour(container: &Container, address: &str, mac: Mac) {
    wait_for(&format!("{address} is at {mac}"), || {
        let known = ip(&container.namespace, &format!("neigh show {address}"));
        known.contains(&mac.to_string()).then_some(())
    });
}

#[tokio::test]
#[ignore = "needs root"]
async fn known_unicast_is_never_flooded() {
    let (lab, web) = (Lab::new(3), segment("web", 107));
    lab.ensure(&web).await;
    let one = lab.run(0, &web, [10, 9, 0, 1]).await;
    let two = lab.run(1, &web, [10, 9, 0, 2]).await;
    let three = lab.run(2, &web, [10, 9, 0, 3]).await;
    lab.connect(&web.id, &[&one, &two, &three]).await;
    // This container is not in any forwarding table yet.
    let beside = lab.run(0, &web, [10, 9, 0, 4]).await;

    // No container has sent a frame yet, so the bridges have learned nothing.
    let (underlay, bystander, receiver) = (lab.hosts[2].tap(), beside.tap(), two.tap());
    for _ in 0..20 {
        one.send_frame(one.mac, two.mac, "for two");
    }
    assert_eq!(count(&receiver, "for two", 20, TIMEOUT), 20);
    assert_eq!(count(&underlay, "for two", 1, QUIET_PERIOD), 0);
    assert_eq!(count(&bystander, "for two", 1, QUIET_PERIOD), 0);

    let local = beside.tap();
    one.send_frame(one.mac, beside.mac, "for the one beside");
    assert_eq!(count(&local, "for the one beside", 1, TIMEOUT), 1);
    assert_eq!(count(&underlay, "for the one beside", 1, QUIET_PERIOD), 0);

    one.send_frame(one.mac, Mac::new([2, 1, 1, 1, 1, 1]), "unknown unicast");
    assert_eq!(count(&underlay, "unknown unicast", 1, TIMEOUT), 1);
    // The receiving hosts must not flood the frame again.
    assert_eq!(count(&underlay, "unknown unicast", 1, QUIET_PERIOD), 0);
}

#[tokio::test]
#[ignore = "needs root"]
async fn learned_address_follows_its_traffic() {
    let (lab, web) = (Lab::new(3), segment("web", 120));
    lab.ensure(&web).await;
    let one = lab.run(0, &web, [10, 9, 0, 1]).await;
    let two = lab.run(1, &web, [10, 9, 0, 2]).await;
    let three = lab.run(2, &web, [10, 9, 0, 3]).await;
    lab.connect(&web.id, &[&one, &two, &three]).await;
    let machine = Mac::new([0x52, 0x54, 0, 0x12, 0x34, 0x56]);
    let host = |number: usize| &lab.hosts[number].datapath;
    let at = |arrival| Learned::from([(web.id.tag(), [(machine, arrival)].into())]);
    assert_eq!(host(0).learned().await.unwrap(), Learned::new());
    assert_eq!(host(1).learned().await.unwrap(), Learned::new());

    // A virtual machine in the first container sends a frame.
    one.send_frame(machine, BROADCAST, "here I am");
    assert_eq!(host(0).learned().await.unwrap(), at(Arrival::New));
    let set_location = async |of: usize, to: usize| {
        let via = Via::Vxlan(lab.hosts[to].address);
        let mut forwarding = lab.forwarding(&web.id, of, &[&one, &two, &three]);
        forwarding.learned.set(machine, Some(via));
        host(of)
            .apply(forwarding_state(&web, &forwarding))
            .await
            .unwrap();
    };
    set_location(1, 0).await;
    set_location(2, 0).await;
    let (receiver, bystander) = (one.tap(), two.tap());
    three.send_frame(three.mac, machine, "for the machine");
    assert_eq!(count(&receiver, "for the machine", 1, TIMEOUT), 1);
    assert_eq!(count(&bystander, "for the machine", 1, QUIET_PERIOD), 0);

    // The virtual machine moves to the second host.
    two.send_frame(machine, BROADCAST, "now I am here");
    assert_eq!(host(1).learned().await.unwrap(), at(Arrival::Moved));
    // The first host still has its old entry for the address.
    assert_eq!(count(&receiver, "now I am here", 1, TIMEOUT), 1);
    set_location(0, 1).await;
    set_location(2, 1).await;
    for (from, text) in [(&one, "from the old host"), (&three, "from a third")] {
        let (receiver, bystander) = (
            two.tap(),
            lab.hosts[if from.host == 0 { 2 } else { 0 }].tap(),
        );
        from.send_frame(from.mac, machine, text);
        assert_eq!(count(&receiver, text, 1, TIMEOUT), 1);
        assert_eq!(count(&bystander, text, 1, QUIET_PERIOD), 0);
    }

    // Spoofing an endpoint's MAC address does not divert its frames.
    two.send_frame(one.mac, BROADCAST, "I am one");
    let (receiver, spoofer) = (one.tap(), two.tap());
    three.send_frame(three.mac, one.mac, "for one");
    two.send_frame(two.mac, one.mac, "for one");
    assert_eq!(count(&receiver, "for one", 2, TIMEOUT), 2);
    assert_eq!(
        count(&spoofer, "for one", 2, QUIET_PERIOD),
        1,
        "only what it sent itself"
    );
}

#[tokio::test]
#[ignore = "needs root"]
async fn restart_loses_no_packets_and_reconciles_changes() {
    let (mut lab, web) = (Lab::new(2), segment("web", 108));
    lab.ensure(&web).await;
    let one = lab.run(0, &web, [10, 9, 0, 1]).await;
    let two = lab.run(1, &web, [10, 9, 0, 2]).await;
    lab.connect(&web.id, &[&one, &two]).await;
    assert!(one.reaches(&two));

    let stop = AtomicBool::new(false);
    let (here, there) = (one.udp(), two.udp());
    here.connect(SocketAddr::from((two.ip, 7))).unwrap();
    let lost = thread::scope(|scope| {
        let echo = scope.spawn(|| {
            let mut buffer = [0; 16];
            while let Ok((length, from)) = there.recv_from(&mut buffer) {
                if length == 0 {
                    return;
                }
                there.send_to(&buffer[..length], from).unwrap();
            }
        });
        let pinger = scope.spawn(|| {
            let (mut sent, mut lost) = (0_u32, 0);
            let mut buffer = [0; 16];
            while !stop.load(Ordering::Relaxed) {
                here.send(&sent.to_be_bytes()).unwrap();
                lost += u32::from(here.recv(&mut buffer).is_err());
                sent += 1;
                thread::sleep(Duration::from_millis(1));
            }
            here.send(&[]).unwrap();
            (sent, lost)
        });
        // Use a separate runtime, because the test's own is blocked in this scope.
        let restarted = scope.spawn(|| {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap();
            runtime.block_on(async {
                for _ in 0..3 {
                    for host in &mut lab.hosts {
                        host.restart();
                        let found = host.datapath.inventory().await.unwrap();
                        assert_eq!(found.segments, [web.id.tag()].into());
                        assert_eq!(found.ports.len(), 1);
                        host.datapath.apply(devices(&web)).await.unwrap();
                    }
                    lab.connect(&web.id, &[&one, &two]).await;
                }
            });
        });
        let restarted = restarted.join();
        stop.store(true, Ordering::Relaxed);
        restarted.unwrap();
        let result = pinger.join().unwrap();
        echo.join().unwrap();
        result
    });
    assert!(lost.0 > 5, "only {} packets were sent", lost.0);
    assert_eq!(lost.1, 0);

    // The second container disappears while the daemon is down. Its entries must be removed.
    lab.hosts[0].restart();
    lab.hosts[0].datapath.apply(devices(&web)).await.unwrap();
    lab.connect(&web.id, &[&one]).await;
    let tap = two.tap();
    one.send_frame(one.mac, two.mac, "for the departed");
    assert_eq!(count(&tap, "for the departed", 1, QUIET_PERIOD), 0);
}

#[tokio::test]
#[ignore = "needs root"]
async fn vni_change_takes_effect_without_reattaching_containers() {
    let (lab, web) = (Lab::new(2), segment("web", 109));
    lab.ensure(&web).await;
    let one = lab.run(0, &web, [10, 9, 0, 1]).await;
    let two = lab.run(1, &web, [10, 9, 0, 2]).await;
    lab.connect(&web.id, &[&one, &two]).await;
    let renumbered = segment("web", 110);
    let first = &lab.hosts[0].datapath;
    first.apply(devices(&renumbered)).await.unwrap();
    assert!(!one.reaches_within(&two, QUIET_PERIOD));
    lab.ensure(&renumbered).await;
    // Retry, because the kernel drops a queued datagram if its ARP requests go unanswered.
    wait_for("the containers are connected again", || {
        let reached = one.reaches_within(&two, Duration::from_secs(1));
        reached.then_some(())
    });
}

#[tokio::test]
#[ignore = "needs root"]
async fn without_vxlan_nothing_is_sent_or_accepted() {
    let (lab, web) = (Lab::new(2), segment("web", 111));
    lab.ensure(&web).await;
    let one = lab.run(0, &web, [10, 9, 0, 1]).await;
    let two = lab.run(1, &web, [10, 9, 0, 2]).await;
    lab.connect(&web.id, &[&one, &two]).await;
    assert!(one.reaches(&two));
    let closed = SegmentSpec {
        vxlan: false,
        ..web.clone()
    };
    let second = &lab.hosts[1].datapath;
    second.apply(devices(&closed)).await.unwrap();
    let (inside, underlay) = (two.tap(), lab.hosts[0].tap());
    one.send_frame(one.mac, two.mac, "in the clear");
    two.send_frame(two.mac, one.mac, "out in the clear");
    assert_eq!(count(&inside, "\u{0}in the clear", 1, QUIET_PERIOD), 0);
    assert_eq!(count(&underlay, "out in the clear", 1, QUIET_PERIOD), 0);
    lab.ensure(&web).await;
    assert!(one.reaches(&two));
}

/// Simulates enabling encryption when the kernel fails to remove the existing VXLAN device.
#[tokio::test]
#[ignore = "needs root"]
async fn port_is_refused_while_the_segment_can_send_plaintext() {
    let (lab, web) = (Lab::new(1), segment("web", 121));
    let datapath = &lab.hosts[0].datapath;
    datapath.apply(devices(&web)).await.unwrap();
    let namespace = datapath.namespace().unwrap();
    // The loopback device cannot be deleted, whatever its name.
    let vxlan = format!("vx-{:08x}", web.id.tag());
    let in_place = format!("link delete {vxlan}\nlink set lo name {vxlan}");
    ip(namespace, &in_place);
    let encrypted = SegmentSpec {
        vxlan: false,
        ..web.clone()
    };
    assert!(datapath.apply(devices(&encrypted)).await.is_err());
    let port = |segment: &SegmentSpec| PortSpec {
        endpoint: "0123456789abcdef".parse().unwrap(),
        segment: segment.clone(),
        mac: Mac::new([2, 0, 0, 0, 0, 9]),
        mtu: 1450,
    };
    let refused = datapath
        .apply(DesiredState::Port(port(&encrypted)))
        .await
        .unwrap_err();
    assert!(
        refused
            .to_string()
            .contains("can still send unencrypted traffic"),
        "{refused}"
    );
    datapath
        .apply(DesiredState::Port(port(&web)))
        .await
        .unwrap();

    ip(namespace, &format!("link set {vxlan} name lo"));
    datapath.apply(devices(&encrypted)).await.unwrap();
    datapath
        .apply(DesiredState::Port(port(&encrypted)))
        .await
        .unwrap();
}

#[tokio::test]
#[ignore = "needs root"]
async fn local_containers_stay_connected_when_the_vxlan_port_is_in_use() {
    let (lab, web) = (Lab::new(2), segment("web", 116));
    let host = &lab.hosts[0];
    let occupant = || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, VXLAN_PORT)).unwrap();
    let occupant = host.namespace.run(occupant).unwrap();
    let refused = host.datapath.apply(devices(&web)).await.unwrap_err();
    let refused = refused.to_string();
    assert!(refused.contains("in use"), "{refused}");
    let holder = format!("(process {}) is using UDP port 6784", std::process::id());
    assert!(refused.contains(&holder), "{refused}");
    let one = lab.run(0, &web, [10, 9, 0, 1]).await;
    let two = lab.run(0, &web, [10, 9, 0, 2]).await;
    assert!(one.reaches(&two));

    drop(occupant);
    retry_until_ok(|| host.datapath.apply(devices(&web))).await;
    lab.ensure(&web).await;
    let three = lab.run(1, &web, [10, 9, 0, 3]).await;
    lab.connect(&web.id, &[&one, &two, &three]).await;
    assert!(one.reaches(&three));
}

/// Retries `attempt` until it succeeds. A child process forked by another test may briefly keep a
/// closed socket open.
async fn retry_until_ok<F: Future<Output = Result<(), DatapathError>>>(attempt: impl Fn() -> F) {
    let deadline = Instant::now() + TIMEOUT;
    while let Err(error) = attempt().await {
        assert!(Instant::now() < deadline, "{error}");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn tunnel_entries_are_installed_when_vxlan_fails() {
    let (lab, web) = (Lab::new(1), segment("web", 120));
    // Weave Net 2.x leaves this device behind.
    let leftover = "link add vxlan-6784 type vxlan external dstport 6784\nlink set vxlan-6784 up";
    ip(&lab.hosts[0].namespace, leftover);
    let datapath = &lab.hosts[0].datapath;
    let refused = datapath.apply(devices(&web)).await.unwrap_err().to_string();
    assert!(refused.contains("`ip link delete vxlan-6784`"), "{refused}");
    let mac = Mac::new([2, 0, 0, 0, 0, 9]);
    let tunnel = Via::Tunnel(PeerId::from_bytes([7; 16]));
    let forwarding = Forwarding {
        flood: Arc::new([tunnel].into()),
        unicast: MacTable::from_iter([(mac, tunnel)]),
        ..Forwarding::default()
    };
    let set = datapath.apply(forwarding_state(&web, &forwarding)).await;
    assert!(set.is_err());
    let mut netlink = Netlink::open(datapath.namespace().unwrap()).unwrap();
    let tap = netlink.link(&tap_name(web.id.tag())).unwrap().unwrap();
    let known = netlink.fdb(tap.master.unwrap()).unwrap();
    let port = tap.index;
    let on_move = OnMove::Sticky;
    assert!(
        known.contains(&FdbEntry::Bridge { mac, port, on_move }),
        "{known:?}"
    );

    ip(&lab.hosts[0].namespace, "link delete vxlan-6784");
    datapath.apply(devices(&web)).await.unwrap();
}

#[tokio::test]
#[ignore = "needs root"]
async fn probes_detect_vxlan_state() {
    let lab = Lab::new(2);
    let peers = [1, 2].map(|number| PeerId::from_bytes([number; 16]));
    let (found, results) = std::sync::mpsc::channel();
    let mut probes = Vec::new();
    for at in 0..2 {
        let (datapath, other) = (&lab.hosts[at].datapath, 1 - at);
        let addresses = [(peers[other], lab.hosts[other].address)].into();
        datapath.set_probed(addresses).await.unwrap();
        let (sockets, found) = (datapath.probe_sockets(peers[at]).unwrap(), found.clone());
        let report = move |_, result| {
            let _ = found.send((at, result));
        };
        probes.push(VxlanProbes::start(sockets, report).unwrap());
        let target = Target {
            address: lab.hosts[other].address,
            size: 1464,
            generation: 0,
        };
        probes[at].set([(peers[other], target)].into());
    }
    let is_good = |report| {
        matches!(
            report,
            Report::Result(ProbeResult {
                alive_since: Some(_),
                full_size: true,
                intact_since: Some(_)
            })
        )
    };
    let mut good = [false; 2];
    while good != [true; 2] {
        let (at, result) = results.recv_timeout(TIMEOUT).unwrap();
        good[at] = is_good(result);
    }
    ip(&lab.hosts[0].namespace, "link set eth0 down");
    let verify = |at: usize| probes[at].verify([peers[1 - at]].into());
    wait_for("the failure is detected", || {
        verify(1);
        let (at, result) = results.recv_timeout(QUIET_PERIOD).ok()?;
        (at == 1 && matches!(result, Report::Result(one) if one.alive_since.is_none()))
            .then_some(())
    });
}

#[tokio::test]
#[ignore = "needs root"]
async fn burst_of_a_thousand_probes_is_received() {
    let lab = Lab::new(2);
    let peers = [1, 2].map(|number| PeerId::from_bytes([number; 16]));
    let mut sockets = Vec::new();
    for at in 0..2 {
        let (datapath, other) = (&lab.hosts[at].datapath, 1 - at);
        let addresses = [(peers[other], lab.hosts[other].address)].into();
        datapath.set_probed(addresses).await.unwrap();
        sockets.push(datapath.probe_sockets(peers[at]).unwrap());
    }
    let probe = |seq| Message {
        seq,
        is_reply: false,
    };
    wait_for("the first probe arrives", || {
        sockets[0].send(peers[1], &probe(0), 1464, false).ok()?;
        sockets[1].receive(QUIET_PERIOD).ok()
    });
    // Retry, because the kernel's queues may drop packets on a busy machine.
    wait_for("none of a thousand is lost", || {
        for seq in 1..=1000 {
            sockets[0].send(peers[1], &probe(seq), 1464, false).ok()?;
        }
        let received = std::iter::from_fn(|| sockets[1].receive(QUIET_PERIOD).ok());
        (received.count() >= 1000).then_some(())
    });
}

#[tokio::test]
#[ignore = "needs root"]
async fn deleted_tap_is_recreated() {
    let (lab, web) = (Lab::new(1), segment("web", 119));
    let datapath = &lab.hosts[0].datapath;
    datapath.apply(devices(&web)).await.unwrap();
    let forwarding = Forwarding {
        flood: Arc::new([Via::Tunnel(PeerId::from_bytes([7; 16]))].into()),
        ..Forwarding::default()
    };
    datapath
        .apply(forwarding_state(&web, &forwarding))
        .await
        .unwrap();
    let tap = tap_name(web.id.tag());
    let there = || links(datapath.namespace().unwrap()).contains(&tap);
    assert!(there());

    let delete = || ip(datapath.namespace().unwrap(), &format!("link delete {tap}"));
    delete();
    datapath.apply(devices(&web)).await.unwrap();
    assert!(there());
    delete();
    datapath
        .apply(forwarding_state(&web, &forwarding))
        .await
        .unwrap();
    assert!(there());
}

#[tokio::test]
#[ignore = "needs root"]
async fn nothing_is_left_behind() {
    let (lab, web) = (Lab::new(1), segment("web", 112));
    let host = &lab.hosts[0];
    assert!(host.datapath.limitations().await.unwrap().is_empty());
    let before = host.links();
    lab.ensure(&web).await;
    let one = lab.run(0, &web, [10, 9, 0, 1]).await;
    let port = port_name(&one.endpoint);
    let found = host.datapath.inventory().await.unwrap();
    assert_eq!(found.ports, [port.clone()].into());
    // The devices must have no IP addresses, which they would announce to the containers.
    let addresses = ip(host.datapath.namespace().unwrap(), "address show");
    assert!(!addresses.contains("inet"), "{addresses}");
    lab.stop(one).await;
    host.datapath
        .apply(DesiredState::NoPort(port.clone()))
        .await
        .unwrap();
    for _ in 0..2 {
        let removed = host.datapath.apply(DesiredState::NoSegment(web.id.tag()));
        removed.await.unwrap();
    }
    assert_eq!(host.links(), before);
    assert_eq!(links(host.datapath.namespace().unwrap()), ["lo"]);
    let found = host.datapath.inventory().await.unwrap();
    assert!(found.segments.is_empty() && found.ports.is_empty());
}

#[test]
#[ignore = "needs root"]
fn pinned_namespace_outlives_its_handles() {
    let dir = tempfile::tempdir().unwrap();
    let namespace = || {
        let namespace = NetNs::persistent(dir.path(), "weave").unwrap();
        namespace.keep(dir.path(), "weave").unwrap();
        namespace
    };
    ip(&namespace(), "link add trace type bridge");
    assert_eq!(links(&namespace()), ["lo", "trace"]);
    // Simulate `ip -all netns delete`.
    let open = namespace();
    assert!(!open.keep(dir.path(), "weave").unwrap());
    NetNs::forget(dir.path(), "weave").unwrap();
    assert!(open.keep(dir.path(), "weave").unwrap());
    drop(open);
    assert_eq!(links(&namespace()), ["lo", "trace"]);
    NetNs::forget(dir.path(), "weave").unwrap();
    NetNs::forget(dir.path(), "weave").unwrap();
    assert_eq!(links(&namespace()), ["lo"]);
    NetNs::forget(dir.path(), "weave").unwrap();
}

#[tokio::test]
#[ignore = "needs root"]
async fn stale_veth_pair_is_replaced() {
    let (lab, web) = (Lab::new(1), segment("web", 113));
    let datapath = &lab.hosts[0].datapath;
    let port = PortSpec {
        endpoint: "0123456789abcdef".parse().unwrap(),
        segment: web.clone(),
        mac: Mac::new([2, 0, 0, 0, 0, 9]),
        mtu: 1450,
    };
    let plug = || datapath.apply(DesiredState::Port(port.clone()));
    let refused = plug().await.unwrap_err();
    assert!(matches!(refused, DatapathError::UnknownSegment(_)));
    lab.ensure(&web).await;
    plug().await.unwrap();
    plug().await.unwrap();
    assert!(lab.hosts[0].links().contains(&host_name(&port.endpoint)));
    assert!(
        datapath
            .apply(DesiredState::NoPort("br-00000000".to_owned()))
            .await
            .is_err()
    );
}

/// Dumping an FDB of 100,000 entries takes half a second of CPU time.
#[tokio::test]
#[ignore = "needs root"]
async fn attach_does_not_wait_for_the_fdb_dump_after_a_restart() {
    let (mut lab, web) = (Lab::new(1), segment("web", 115));
    lab.ensure(&web).await;
    let mac = |number: u32| Mac::of_ip(IpAddr::V4((0x0a00_0000 + number).into()));
    let via = Via::Vxlan([198, 51, 100, 2].into());
    let forwarding = Forwarding {
        unicast: (0..50_000).map(|number| (mac(number), via)).collect(),
        flood: Arc::new([via].into()),
        ..Forwarding::default()
    };
    let datapath = &lab.hosts[0].datapath;
    datapath
        .apply(forwarding_state(&web, &forwarding))
        .await
        .unwrap();
    let port = PortSpec {
        endpoint: "0123456789abcdef".parse().unwrap(),
        segment: web.clone(),
        mac: Mac::new([2, 0, 0, 0, 0, 9]),
        mtu: 1450,
    };
    let mut waited = true;
    // Retry, because a busy machine may delay the attach until the dump has finished.
    for _ in 0..10 {
        lab.hosts[0].restart();
        lab.ensure(&web).await;
        let (datapath, id) = (lab.hosts[0].datapath.clone(), web.id.clone());
        let forwarding = forwarding.clone();
        let reading = tokio::spawn(async move {
            datapath
                .apply(DesiredState::Forwarding(id, forwarding))
                .await
        });
        tokio::time::sleep(Duration::from_millis(20)).await;
        let plugged = lab.hosts[0]
            .datapath
            .apply(DesiredState::Port(port.clone()));
        plugged.await.unwrap();
        waited = reading.is_finished();
        reading.await.unwrap().unwrap();
        if !waited {
            break;
        }
    }
    assert!(!waited);
}

/// Prints the latency of attaching, detaching and updating the forwarding table.
#[tokio::test]
#[ignore = "benchmark; needs root"]
async fn manual_attach_latency() {
    let (lab, web) = (Lab::new(1), segment("web", 114));
    lab.ensure(&web).await;
    let datapath = &lab.hosts[0].datapath;
    let mut times = Vec::new();
    for number in 0..20_u8 {
        let port = PortSpec {
            endpoint: format!("{number:02x}23456789abcdef").parse().unwrap(),
            segment: web.clone(),
            mac: Mac::new([2, 0, 0, 0, 0, number]),
            mtu: 1450,
        };
        let start = Instant::now();
        datapath
            .apply(DesiredState::Port(port.clone()))
            .await
            .unwrap();
        let plugged = start.elapsed();
        let name = port_name(&port.endpoint);
        datapath
            .apply(DesiredState::NoPort(name.clone()))
            .await
            .unwrap();
        times.push((plugged, start.elapsed() - plugged));
    }
    times.sort();
    let mut busy = Vec::new();
    for number in 20..30_u8 {
        let endpoint = |kind: u8| {
            format!("{number:02x}{kind:02x}456789abcdef")
                .parse()
                .unwrap()
        };
        let port = |kind: u8| PortSpec {
            endpoint: endpoint(kind),
            segment: web.clone(),
            mac: Mac::new([2, 0, 0, 0, kind, number]),
            mtu: 1450,
        };
        datapath.apply(DesiredState::Port(port(1))).await.unwrap();
        let (old, background) = (port_name(&endpoint(1)), datapath.clone());
        let removal =
            tokio::spawn(async move { background.apply(DesiredState::NoPort(old.clone())).await });
        tokio::time::sleep(Duration::from_millis(1)).await;
        let start = Instant::now();
        datapath.apply(DesiredState::Port(port(2))).await.unwrap();
        busy.push(start.elapsed());
        removal.await.unwrap().unwrap();
    }
    busy.sort();
    println!("plug while another is removed (median): {:?}", busy[5]);
    println!("plug, unplug (median by plug): {:?}", times[10]);

    let mac = |number: u16| Mac::new([2, 0, 0, 1, (number >> 8) as u8, number as u8]);
    let via = |number: u16| Via::Vxlan([198, 51, 100, (number % 200) as u8 + 2].into());
    let forwarding = Forwarding {
        unicast: (0..1000).map(|number| (mac(number), via(number))).collect(),
        flood: Arc::new((0..200).map(via).collect()),
        ..Forwarding::default()
    };
    for what in ["new", "unchanged"] {
        let start = Instant::now();
        datapath
            .apply(forwarding_state(&web, &forwarding))
            .await
            .unwrap();
        println!(
            "forwarding to 1000 containers, {what}: {:?}",
            start.elapsed()
        );
    }
}
