//! Checks the kernel's verdicts on single frames, and what it counts.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::TestRunner;
use weave_common::types::{Mac, SegmentId};
use weave_datapath::GATEWAY_MAC;
use weave_datapath::frames::multicast_mac;

use super::bench::{Bench, LOCAL, NAMES, STRANGER, any_entries, config, ip, model, text};
use super::packet::{ACK, Addresses, FIN, Packet, SYN, Shape, advertisement, arp};
use crate::counters::{CounterSet, Subject};
use crate::flows::FlowLog;
use crate::ruleset::MAX_REQUESTS;
use crate::table::CounterReader;
use crate::{ADDRESSES, ALLOW, AUDIT, Reason, Suggestion, Survey, Traffic, Verdict};

const VERSIONS: [bool; 2] = [false, true];

/// The MAC address of a VRRP router (RFC 9568, section 7.3).
const VIRTUAL_MAC: Mac = Mac::new([0, 0, 0x5e, 0, 1, 1]);

/// Reads all counters.
fn flow_log(bench: &Bench) -> FlowLog {
    let mut log = FlowLog::default();
    let reader = CounterReader::open(&bench.namespace).unwrap();
    for set in CounterSet::all() {
        let attribute = |subject: &Subject| bench.local.state.attribute(subject);
        log.handle_counters(set, reader.read(set).unwrap(), attribute, bench.local.now);
    }
    log
}

/// Returns the flows as `FROM TO PORT VERDICT`, with their packets.
fn flows(bench: &Bench) -> BTreeMap<String, u64> {
    let mut flows = BTreeMap::new();
    for flow in flow_log(bench).flows(bench.local.now) {
        let key = flow.key;
        let line = format!("{} {} {} {}", key.client, key.server, key.port, key.verdict);
        flows.insert(line, flow.packets);
    }
    flows
}

fn warnings(bench: &Bench) -> String {
    let recent = flow_log(bench).recent_violations(bench.local.now);
    let warnings = bench.local.state.violation_warnings(&recent);
    let lines = warnings.iter().map(|warning| format!("{warning:?}\n"));
    lines.collect()
}

fn has_counted(bench: &Bench, reason: Reason) -> bool {
    let reader = CounterReader::open(&bench.namespace).unwrap();
    let totals = reader.read(CounterSet::Totals).unwrap();
    totals.iter().any(|(key, _)| {
        matches!(CounterSet::Totals.decode(key), Some(Subject::Total { reason: its, .. }) if its == reason)
    })
}

/// Splits a packet into three fragments, of which each has other bytes where ports would be.
fn fragments(packet: &Packet) -> Vec<Vec<u8>> {
    let shape = Shape {
        fragments: vec![8, 8],
        ..Shape::default()
    };
    let payload = Vec::from_iter(0..160);
    packet.clone().with_payload(&payload).frames(&shape, 1)
}

fn any_traffic() -> impl Strategy<Value = Traffic> {
    let all = [
        "79", "80", "81", "82", "79/udp", "80/udp", "81/udp", "82/udp", "ping", "ip/112",
    ];
    select(Vec::from(all.map(|text| text.parse().unwrap())))
}

#[test]
#[ignore = "needs root"]
fn the_kernel_agrees_with_the_reference_model() {
    let label = option::weighted(0.7, any_entries());
    let containers = vec((label, prop::bool::weighted(0.1)), usize::from(STRANGER));
    let option = option::weighted(0.2, any_entries());
    let flows = vec(
        (0..=STRANGER, 0..STRANGER, any::<bool>(), any_traffic()),
        60,
    );

    // All cases share the bridge, so each one changes the previous table incrementally.
    let bench = RefCell::new(Bench::new());
    let client_ports = RefCell::new((1024..u16::MAX).cycle());
    let mut runner = TestRunner::new(config(32));

    let result = runner.run(
        &(containers, option, flows),
        |(containers, option, flows)| {
            let bench = &mut *bench.borrow_mut();
            for (number, (entries, is_audited)) in (0..).zip(&containers) {
                let allow = entries.as_ref().map(text);
                let mut labels = vec![(AUDIT, if *is_audited { "true" } else { "false" })];
                labels.extend(allow.as_deref().map(|allow| (ALLOW, allow)));
                bench.stop(number);
                bench.start(number, option.as_ref().map(text).as_deref(), &labels);
            }

            // A protocol without ports has only one flow between two parties, whatever the direction.
            let mut portless = BTreeSet::new();
            for (from, to, is_ipv6, traffic) in flows {
                let is_repeated = matches!(traffic, Traffic::Other(_))
                    && !portless.insert((from.min(to), from.max(to), is_ipv6));
                if from.min(LOCAL) == to.min(LOCAL) || is_repeated {
                    continue;
                }
                let [client, server] = [from, to].map(|number| bench.addresses(number, is_ipv6));
                let client_port = client_ports.borrow_mut().next().unwrap();
                let packet = Packet::new(client, server, traffic, client_port);

                let (label, is_audited) = &containers[usize::from(to)];
                let lists = Vec::from_iter(label.iter().chain(&option));
                let [client_name, server_name] =
                    [from, to].map(|number| NAMES[usize::from(number)]);
                let allows =
                    |entries: &&_| model(entries, server_name, client_name, client.1, traffic);
                let expected = *is_audited || lists.is_empty() || lists.iter().any(allows);

                let segment = SegmentId::of_name("web");
                let decision = bench
                    .local
                    .state
                    .decide(&segment, client.1, server.1, traffic);
                prop_assert_eq!(
                    decision.verdict != Verdict::Denied,
                    expected,
                    "{:?}",
                    packet
                );

                // The other host's table decides on frames for its containers.
                let passes = bench.passes(from, to, &packet);
                prop_assert_eq!(passes, expected || to >= LOCAL, "{:?}", packet);
                if expected {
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
#[ignore = "needs root"]
fn replies_pass_only_after_their_request_and_survive_a_rebuild() {
    let mut bench = Bench::with_labels(&[(1, "none")]);
    for is_ipv6 in VERSIONS {
        for traffic in ["80", "53/udp", "ping", "ip/47", "ip/132"] {
            let request = bench.packet(1, 3, is_ipv6, traffic);
            assert!(!bench.passes(3, 1, &request.reply()), "{request:?}");
            assert!(bench.passes(1, 3, &request));
            assert!(bench.passes(3, 1, &request.reply()), "{request:?}");
        }
    }

    bench.rebuild();
    for traffic in ["80", "53/udp"] {
        let reply = bench.packet(1, 3, true, traffic).reply();
        assert!(bench.passes(3, 1, &reply), "{reply:?}");
    }
}

#[test]
#[ignore = "needs root"]
fn a_request_opens_only_the_port_that_it_came_from() {
    let mut bench = Bench::with_labels(&[(1, "none")]);
    for (traffic, may_change_port) in [("80", false), ("69/udp", true), ("ip/132", true)] {
        let request = bench.packet(1, 3, false, traffic);
        assert!(bench.passes(1, 3, &request));

        let mut from_other_port = request.reply();
        from_other_port.transport[1] += 1;
        assert_eq!(
            bench.passes(3, 1, &from_other_port),
            may_change_port,
            "{traffic}"
        );

        let mut to_other_port = request.reply();
        to_other_port.transport[3] += 1;
        assert!(!bench.passes(3, 1, &to_other_port), "{traffic}");
    }

    let reverse = bench.packet(1, 3, false, "80").reply().with_flags(SYN);
    assert!(!bench.passes(3, 1, &reverse));
}

#[test]
#[ignore = "needs root"]
fn only_a_virtual_router_may_reply_from_another_mac_address() {
    let mut bench = Bench::with_labels(&[(1, "none")]);
    for traffic in ["80", "53/udp"] {
        for (server, mac, expected) in [
            (3, VIRTUAL_MAC, false),
            (STRANGER, bench.addresses(4, false).0, false),
            (STRANGER, VIRTUAL_MAC, true),
        ] {
            let request = bench.packet(1, server, false, traffic);
            assert!(bench.passes(1, server, &request));

            let mut reply = request.reply();
            reply.from.0 = mac;
            assert_eq!(bench.passes(server, 1, &reply), expected, "{reply:?}");
        }
    }
}

#[test]
#[ignore = "needs root"]
fn a_large_table_is_the_same_if_it_is_created_in_steps() {
    let mut bench = Bench::with_labels(&[(1, "web:80")]);
    bench.start_bystanders(10..250);
    let list = |bench: &Bench| {
        let ruleset = bench.nft("list ruleset");
        let words = ruleset.split([' ', '\t', '\n', ',']).map(str::to_owned);
        let mut words = Vec::from_iter(words.filter(|word| !word.is_empty()));
        words.sort();
        words
    };

    bench.lose_table();
    let in_steps = list(&bench);
    bench.rebuild();
    assert_eq!(in_steps, list(&bench));

    bench.lose_table();
    assert!(bench.passes(3, 1, &bench.packet(3, 1, false, "80")));
    assert!(!bench.passes(4, 1, &bench.packet(4, 1, false, "80")));
}

#[test]
#[ignore = "needs root"]
fn a_connection_resumes_after_the_table_was_lost() {
    let mut bench = Bench::with_labels(&[(1, "web:80")]);
    let request = bench.packet(1, 4, false, "5432");
    assert!(bench.passes(1, 4, &request));

    bench.lose_table();
    assert!(bench.passes(1, 4, &request.with_flags(ACK)));
    assert!(bench.passes(4, 1, &request.reply().with_flags(ACK)));

    // The same segment from a granted port is a server's.
    let intrusion = bench.packet(4, 1, false, "80").with_flags(ACK);
    assert!(bench.passes(1, 4, &intrusion.reply().with_flags(ACK)));
    assert!(!bench.passes(4, 1, &intrusion));
}

#[test]
#[ignore = "needs root"]
fn the_next_holder_of_an_address_cannot_continue_a_clients_flow() {
    for label in ["web", "web:80, web:80/udp"] {
        let mut bench = Bench::with_labels(&[(1, label)]);
        for traffic in ["80", "80/udp"] {
            let request = bench.packet(3, 1, false, traffic);
            assert!(bench.passes(3, 1, &request) && bench.passes(1, 3, &request.reply()));
        }

        // The server does not know that its client is gone, and keeps sending.
        bench.replace(3, "heir");
        let segment = bench.packet(3, 1, false, "80").with_flags(ACK);
        let datagram = bench.packet(3, 1, false, "80/udp");
        for (to_heir, from_heir) in [
            (segment.reply().with_flags(ACK), segment),
            (datagram.reply(), datagram),
        ] {
            assert!(bench.passes(1, 3, &to_heir));
            assert!(!bench.passes(3, 1, &from_heir), "{label}: {from_heir:?}");
        }
    }
}

#[test]
#[ignore = "needs root"]
fn a_closed_connection_expires_soon_and_its_ports_can_be_reused() {
    let mut bench = Bench::with_labels(&[(1, "web")]);
    let lasts_days = |bench: &Bench| {
        let listing = bench.nft("list set bridge weave-policy connections4-vpe1");
        let (_, expiry) = listing.split_once("expires ").expect(&listing);
        expiry.starts_with("4d") || expiry.starts_with("5d")
    };
    let syn = bench.packet(1, 3, false, "80");

    for _ in 0..2 {
        assert!(bench.passes(1, 3, &syn) && !lasts_days(&bench));
        assert!(bench.passes(1, 3, &syn.with_flags(ACK)) && lasts_days(&bench));
        assert!(bench.passes(1, 3, &syn.with_flags(FIN | ACK)) && !lasts_days(&bench));
        assert!(bench.passes(3, 1, &syn.reply().with_flags(FIN | ACK)));
        assert!(bench.passes(1, 3, &syn.with_flags(ACK)) && !lasts_days(&bench));
    }
}

#[test]
#[ignore = "needs root"]
fn a_reply_whose_request_has_expired_raises_a_warning() {
    let mut bench = Bench::with_labels(&[(1, "none")]);
    let request = bench.packet(1, 3, false, "53/udp");
    assert!(!bench.passes(3, 1, &request.reply()) && bench.passes(1, 3, &request));
    assert_eq!(warnings(&bench), "");

    bench.nft("flush set bridge weave-policy datagrams4-vpe1");
    assert!(!bench.passes(3, 1, &request.reply()));
    assert!(warnings(&bench).contains("late replies to shop-db"));
}

#[test]
#[ignore = "needs root"]
fn a_full_set_raises_a_warning_and_affects_no_other_protocol_or_container() {
    let mut bench = Bench::with_labels(&[(0, "none"), (1, "none")]);

    // The checksum does not matter to the rules, so one frame serves all flows.
    let mut frame = bench.packet(1, 3, false, "53/udp").frame();
    let mut flows = 0_u32..2 * MAX_REQUESTS;
    while !has_counted(&bench, Reason::Unrecorded) {
        assert!(!flows.is_empty(), "the set has no limit");
        for flow in flows.by_ref().take(8192) {
            let [_, host, high, low] = flow.to_be_bytes();
            frame[33..36].copy_from_slice(&[100 + host, high, low]);
            bench.send(1, &frame);
        }
    }
    assert!(warnings(&bench).contains("shop-db has more than"));

    for (client, traffic) in [(1, "80"), (0, "53/udp")] {
        let request = bench.packet(client, 3, false, traffic);
        assert!(bench.passes(client, 3, &request) && bench.passes(3, client, &request.reply()));
    }
}

#[test]
#[ignore = "needs root"]
fn protected_containers_do_not_connect_by_sending_to_each_other() {
    let mut bench = Bench::with_labels(&[(1, "none")]);
    for (label, expected) in [
        ("none", false),
        ("shop/db:7946, backup", false),
        ("10.40.0.250", false),
        ("*:53/udp, shop/db:7947-8000/udp", false),
        ("shop/db:7000-7946/udp", true),
        ("10.40.0.0/31:7946/udp", true),
        ("*", true),
    ] {
        for other in [0, 3] {
            bench.stop(1);
            bench.start(1, None, &[(ALLOW, "none")]);
            bench.start(other, None, &[(ALLOW, label)]);

            let request = bench.packet(1, other, false, "7946/udp");
            bench.passes(1, other, &request);
            assert_eq!(
                bench.passes(other, 1, &request.reply()),
                expected,
                "{label}"
            );
        }
    }
}

#[test]
#[ignore = "needs root"]
fn errors_pass_only_from_where_the_quoted_packet_went() {
    let mut bench = Bench::with_labels(&[(1, "web:80")]);
    for is_ipv6 in VERSIONS {
        let addresses = |bench: &Bench, number| bench.addresses(number, is_ipv6);
        let response = bench.packet(3, 1, is_ipv6, "80").reply();
        let mut packets = vec![(3, response)];
        for traffic in ["443", "53/udp", "ping"] {
            packets.push((5, bench.packet(1, 5, is_ipv6, traffic)));
        }

        for (peer, packet) in packets {
            assert!(bench.passes(1, peer, &packet));
            for reporter in [0, 3, 4, 5] {
                let error = packet.too_big(addresses(&bench, reporter));
                assert_eq!(
                    bench.passes(reporter, 1, &error),
                    reporter == peer,
                    "{error:?}"
                );
            }
        }

        // An allowed client cannot report about another port, wherever the quoted header puts it.
        let response = bench.packet(3, 1, is_ipv6, "80").reply();
        let denied = bench.packet(3, 1, is_ipv6, "81").reply();
        for (packet, expected) in [(response, true), (denied, false)] {
            let mut error = packet.too_big(addresses(&bench, 3));
            error
                .transport
                .splice(8.., fragments(&packet)[0][14..].to_vec());
            assert_eq!(bench.passes(3, 1, &error), expected, "{error:?}");

            if !is_ipv6 {
                error.transport[8] += 1;
                assert!(!bench.passes(3, 1, &error));
            }
        }

        // Nor can a container report about the other direction, to a client without policy.
        let request = bench.packet(2, 1, is_ipv6, "80");
        assert!(!bench.passes(0, 2, &request.too_big(addresses(&bench, 0))));
        assert!(bench.passes(1, 2, &request.too_big(addresses(&bench, 1))));
    }
}

#[test]
#[ignore = "needs root"]
fn later_fragments_pass_only_from_clients_and_peers_and_have_no_ports() {
    let mut bench = Bench::with_labels(&[(1, "web:80/udp")]);
    for is_ipv6 in VERSIONS {
        let request = bench.packet(1, 5, is_ipv6, "53/udp");
        for (from, to, packet, expected) in [
            (3, 1, bench.packet(3, 1, is_ipv6, "80/udp"), true),
            (4, 1, bench.packet(4, 1, is_ipv6, "80/udp"), false),
            (1, 5, request.clone(), true),
            (5, 1, request.reply(), true),
        ] {
            for fragment in fragments(&packet).iter().rev() {
                assert_eq!(bench.delivers(from, to, fragment), expected, "{packet:?}");
            }
        }
    }

    let expected = [
        "blog/api shop/db 80/udp denied",
        "shop/db api 53/udp allowed",
        "shop/web shop/db 80/udp allowed",
    ];
    assert_eq!(Vec::from_iter(flows(&bench).into_keys()), expected);
    for version in [4, 6] {
        let listing = bench.nft(&format!(
            "list set bridge weave-policy datagrams{version}-vpe1"
        ));
        assert_eq!(listing.matches("expires").count(), 1, "{listing}");
    }
}

#[test]
#[ignore = "needs root"]
fn discovery_passes_and_multicast_needs_a_rule() {
    let mut bench = Bench::with_labels(&[(1, "web:5353/udp")]);
    let [ipv4, ipv6] = VERSIONS.map(|is_ipv6| bench.addresses(4, is_ipv6));
    assert!(bench.delivers(4, 1, &arp(ipv4.0, ipv4)));
    assert!(bench.passes(4, 1, &advertisement(ipv6, bench.addresses(1, true), ipv6)));

    for group in ["224.0.0.251", "10.40.255.255", "ff02::fb"] {
        let group: IpAddr = group.parse().unwrap();
        for (sender, expected) in [(3, true), (4, false)] {
            let mut packet = bench.packet(sender, 1, group.is_ipv6(), "5353/udp");
            packet.to = (multicast_mac(group), group);
            if group.is_ipv6() {
                packet.from.1 = packet.from.0.link_local().into();
            }
            assert_eq!(bench.passes(sender, 1, &packet), expected, "{packet:?}");
        }
    }
}

/// Returns frames from container 0 to container 2 that claim an address of `owner`, in each place
/// where one can appear.
fn claims(bench: &Bench, owner: u8) -> Vec<Vec<u8>> {
    let mixed = |is_ipv6| -> [Addresses; 2] {
        let [own, other] = [0, owner].map(|number| bench.addresses(number, is_ipv6));
        [(own.0, other.1), (other.0, own.1)]
    };
    let [own, peer] = [0, 2].map(|number| bench.addresses(number, true));

    let mut frames = Vec::new();
    frames.extend(mixed(false).map(|sender| arp(own.0, sender)));
    frames.extend(mixed(true).map(|target| advertisement(own, peer, target).frame()));
    for is_ipv6 in VERSIONS {
        let packet = bench.packet(0, 2, is_ipv6, "80");
        for from in mixed(is_ipv6) {
            frames.push(
                Packet {
                    from,
                    ..packet.clone()
                }
                .frame(),
            );
        }
        let to_owner = bench.packet(2, owner, is_ipv6, "80");
        frames.push(to_owner.too_big(packet.from).frame());
    }
    frames
}

#[test]
#[ignore = "needs root"]
fn a_container_sends_only_from_its_own_addresses_and_those_in_its_label() {
    // The only policy is on another host.
    let mut bench = Bench::with_labels(&[(5, "none")]);
    bench.start(4, None, &[(ADDRESSES, "10.9.0.0/16")]);

    for (label, owners) in [
        (None, vec![0]),
        (Some("10.40.0.6, fd00::6"), vec![0, STRANGER]),
        (Some("*"), vec![0, STRANGER]),
    ] {
        bench.start(0, None, label.map(|label| (ADDRESSES, label)).as_slice());
        for owner in [0, 1, 3, 4, STRANGER] {
            for frame in claims(&bench, owner) {
                let expected = owners.contains(&owner);
                assert_eq!(
                    bench.delivers(0, 2, &frame),
                    expected,
                    "{label:?}: {frame:02x?}"
                );
            }
        }

        let [own, peer] = [0, 2].map(|number| bench.addresses(number, true));
        let router_advertisement = Packet::icmp(own, peer, [&[134][..], &[0; 15]].concat());
        assert_eq!(
            bench.passes(0, 2, &router_advertisement),
            label == Some("*")
        );
    }

    let warnings = warnings(&bench);
    assert!(
        warnings.contains("shop-api") && warnings.contains(ADDRESSES),
        "{warnings}"
    );
}

#[test]
#[ignore = "needs root"]
fn the_receivers_host_checks_the_claims_of_other_hosts_containers() {
    let mut bench = Bench::with_labels(&[(5, "none")]);
    for is_ipv6 in VERSIONS {
        let [own, other, peer] = [3, 4, 2].map(|number| bench.addresses(number, is_ipv6));
        let free = bench.addresses(STRANGER, is_ipv6);

        for (address, expected) in [(own.1, true), (other.1, false), (free.1, false)] {
            let claim = (own.0, address);
            let packet = Packet::new(claim, peer, Traffic::Ping, 1);
            let mut frames = vec![packet.frame(), packet.reply().too_big(own).frame()];
            if is_ipv6 {
                frames.push(advertisement(own, peer, claim).frame());
            } else {
                frames.push(arp(own.0, claim));
            }

            for frame in frames {
                assert_eq!(bench.delivers(3, 2, &frame), expected, "{frame:02x?}");
            }
        }
    }
    assert!(has_counted(&bench, Reason::Unverified));
}

#[test]
#[ignore = "needs root"]
fn frames_whose_headers_are_out_of_reach_are_dropped() {
    let mut bench = Bench::with_labels(&[(5, "none")]);
    let packet = bench.packet(0, 2, true, "80");
    for (tags, options, expected) in [(1, 8, true), (2, 0, false), (0, 9, false)] {
        let shape = Shape {
            tags,
            options,
            ..Shape::default()
        };
        bench.flush(0, 2);
        bench.send(0, &packet.frames(&shape, 0)[0]);

        // The kernel removes the first tag, but the end of the frame stays the same.
        let received = bench.flush(0, 2);
        let has_arrived = received
            .iter()
            .any(|frame| frame.ends_with(&packet.frame()[54..]));
        assert_eq!(has_arrived, expected, "{shape:?}");
    }

    // The same applies to an extension header in a quoted packet.
    let error = packet.reply().too_big(packet.from);
    let mut with_extension = error.clone();
    with_extension.transport[8 + 6] = libc::IPPROTO_DSTOPTS as u8;
    assert!(bench.passes(0, 2, &error) && !bench.passes(0, 2, &with_extension));
}

#[test]
#[ignore = "needs root"]
fn an_interface_without_an_address_can_join_groups() {
    let mut bench = Bench::with_labels(&[(5, "none")]);
    let mut report = bench.packet(0, 2, false, "ip/2");
    report.from.1 = [0; 4].into();
    assert!(bench.passes(0, 2, &report));
    assert_eq!(warnings(&bench), "");

    report.protocol = libc::IPPROTO_GRE as u8;
    assert!(!bench.passes(0, 2, &report));
}

#[test]
#[ignore = "needs root"]
fn tftp_works_between_two_protected_containers() {
    let mut bench = Bench::with_labels(&[(0, "none"), (1, "api:69/udp")]);
    assert!(bench.passes(0, 1, &bench.packet(0, 1, false, "69/udp")));

    let acknowledgement = bench.packet(0, 1, false, "50000/udp");
    assert!(!bench.passes(0, 1, &acknowledgement));
    assert!(bench.passes(1, 0, &acknowledgement.reply()));
    assert!(bench.passes(0, 1, &acknowledgement));
}

#[test]
#[ignore = "needs root"]
fn the_bridge_does_not_learn_a_spoofed_mac_address() {
    let mut bench = Bench::with_labels(&[(5, "none")]);
    ip(
        &bench.namespace,
        "link set vpe0 type bridge_slave learning on",
    );

    let mut packet = bench.packet(0, 2, false, "80");
    packet.from.0 = VIRTUAL_MAC;
    assert!(!bench.passes(0, 2, &packet));

    // Had it learned the address, it would send this frame to container 0 alone.
    let mut packet = bench.packet(3, 2, false, "80");
    packet.to.0 = VIRTUAL_MAC;
    assert!(bench.passes(3, 2, &packet));
}

#[test]
#[ignore = "needs root"]
fn a_flow_has_a_verdict_for_each_ip_version() {
    let mut bench = Bench::with_labels(&[(1, "10.40.0.3:80")]);
    for is_ipv6 in VERSIONS {
        bench.passes(3, 1, &bench.packet(3, 1, is_ipv6, "80"));
    }

    let expected =
        ["allowed", "denied"].map(|verdict| format!("shop/web shop/db 80/tcp {verdict}"));
    assert_eq!(Vec::from_iter(flows(&bench).into_keys()), expected);
}

#[test]
#[ignore = "needs root"]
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
        let packet = bench.packet(from, to, is_ipv6, traffic);
        if bench.passes(from, to, &packet) && to != 4 {
            assert!(bench.passes(to, from, &packet.reply()));
        }
    }
    bench.rebuild();

    let flows = flows(&bench);
    let expected = [
        "10.40.0.6 shop/db 22/tcp denied",
        "shop/db backup 53/udp audited",
        "shop/db blog/api 80/tcp denied",
        "shop/db shop/web ping allowed",
        "shop/web shop/db 50051/tcp allowed",
    ];
    assert_eq!(Vec::from_iter(flows.keys()), expected);
    assert_eq!(flows["shop/web shop/db 50051/tcp allowed"], 4);
}

#[test]
#[ignore = "needs root"]
fn the_clients_behind_a_gateway_are_one_source() {
    let mut bench = Bench::with_labels(&[(1, "*:80, 198.51.100.0/29:443")]);
    bench.start(2, None, &[(AUDIT, "true")]);
    for number in 1..=20 {
        let client = (GATEWAY_MAC, [198, 51, 100, number].into());
        for (to, traffic) in [(1, "80"), (1, "443"), (2, "53/udp")] {
            let server = bench.addresses(to, false);
            let packet = Packet::new(client, server, traffic.parse().unwrap(), 20_000);
            if bench.passes(STRANGER, to, &packet) {
                assert!(bench.passes(to, STRANGER, &packet.reply()));
            }
        }
    }

    let expected = [
        ("(outside) backup 53/udp audited", 40),
        ("(outside) shop/db 443/tcp allowed", 14),
        ("(outside) shop/db 443/tcp denied", 13),
        ("(outside) shop/db 80/tcp allowed", 40),
    ];
    let expected = expected.map(|(flow, packets)| (flow.to_owned(), packets));
    assert_eq!(flows(&bench), expected.into());

    let mut survey = Survey::default();
    survey.add("host", flow_log(&bench).findings());
    let text = Suggestion::new(&survey, None).text;
    assert!(text.contains("works.weave.allow=*:53/udp'"), "{text}");
    assert!(text.contains("\"198.51.100.0/29:443, *:80\""), "{text}");
}
