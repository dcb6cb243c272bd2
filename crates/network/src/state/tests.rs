//! Tests in which simulated hosts exchange their records directly.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use weave_common::forwarding::{Forwarding, MacTable, Via};
use weave_common::types::HOST;

use super::super::{EncryptionSettings, NetworkOptions, Pool, SharedPeers, Transport};
use super::vni::vni_of;
use super::*;
use crate::record::EndpointRecord;

fn endpoint_spec(network: &str, id: &str, ip: &str) -> EndpointSpec {
    EndpointSpec {
        network: network.parse().unwrap(),
        endpoint: id.parse().unwrap(),
        ipv4: Some(ip.parse().unwrap()),
        ipv6: None,
        mac: None,
        wants_multicast: None,
    }
}

#[test]
fn a_vni_is_allocated_once_and_options_come_back() {
    let mut host = Host::new(1);
    let options = BTreeMap::from([("foo".to_owned(), "bar".to_owned())]);
    let id = "ob5a0kd8tmw1ml0rdmzvnxt7l".parse().unwrap();
    let first = host.state.handle_allocate(&id, options.clone()).unwrap();
    assert_eq!(first["foo"], "bar");
    assert_eq!(host.state.handle_allocate(&id, options).unwrap(), first);
    // Another manager is called with the first manager's response.
    let mut other = Host::new(2);
    assert_eq!(
        other.state.handle_allocate(&id, first.clone()).unwrap(),
        first
    );

    // Only the new leader hears of the network's deletion.
    assert!(!host.state.handle_listed(&[id].into()));
    assert!(host.state.handle_listed(&[].into()));
}

#[test]
fn a_malformed_vni_names_the_option() {
    let mut host = Host::new(1);
    let options = BTreeMap::from([(VNI_OPTION.to_owned(), "0".to_owned())]);
    let error = host.state.handle_allocate(&"n".parse().unwrap(), options);
    assert!(error.unwrap_err().to_string().contains(VNI_OPTION));
}

#[test]
fn endpoints_of_other_hosts_are_forwarded_to_and_flooded_to() {
    let (mut one, mut two) = (Host::new(1), Host::new(2));
    one.network("n1", "10.5.0.0/16");
    two.network("n2", "10.5.0.0/16");
    one.endpoint("n1", "e1", "10.5.0.2/16").unwrap();
    let mac = two.endpoint("n2", "e2", "10.5.0.3/16").unwrap();
    exchange(&mut one, &mut two);
    let forwarding = one.forwarding();
    assert_eq!(forwarding.unicast, MacTable::from_iter([(mac, two.via())]));
    assert_eq!(*forwarding.flood, BTreeSet::from([two.via()]));
    assert_eq!(two.forwarding().unicast.iter().count(), 1);
}

#[test]
fn hosts_without_endpoints_are_not_flooded_to() {
    let (mut one, mut two) = (Host::new(1), Host::new(2));
    one.network("n1", "10.5.0.0/16");
    two.network("n2", "10.5.0.0/16");
    two.endpoint("n2", "e2", "10.5.0.3/16").unwrap();
    exchange(&mut one, &mut two);
    two.state.handle_delete_endpoint(&"e2".parse().unwrap());
    exchange(&mut one, &mut two);
    assert_eq!(one.forwarding(), Forwarding::default());
}

#[test]
fn an_unreachable_host_keeps_its_forwarding() {
    let (mut one, mut two) = (Host::new(1), Host::new(2));
    one.network("n1", "10.5.0.0/16");
    two.network("n2", "10.5.0.0/16");
    two.endpoint("n2", "e2", "10.5.0.3/16").unwrap();
    exchange(&mut one, &mut two);
    let before = one.forwarding();
    let lost = MeshEvent::Unreachable { peer: two.id };
    one.state.handle_mesh_event(lost);
    assert_eq!(one.forwarding(), before);
    assert_eq!(before.unicast.iter().count(), 1);
}

#[test]
fn a_mac_that_two_hosts_claim_goes_to_the_later_claim() {
    let (mut one, mut two, mut three) = (Host::new(1), Host::new(2), Host::new(3));
    for host in [&mut one, &mut two, &mut three] {
        host.swarm_network(77);
    }
    let with_mac = |id| EndpointSpec {
        mac: Some(Mac::new([2, 0, 0, 0, 0, 7])),
        ..endpoint_spec("swarm0", id, "10.5.0.3/16")
    };
    two.state
        .handle_create_endpoint(with_mac("e2"), std::time::Duration::ZERO)
        .unwrap();
    exchange(&mut two, &mut three);
    three
        .state
        .handle_create_endpoint(with_mac("e3"), std::time::Duration::ZERO)
        .unwrap();
    exchange(&mut one, &mut three);
    exchange(&mut one, &mut two);
    let forwarding = one.forwarding();
    assert_eq!(
        forwarding
            .unicast
            .iter()
            .map(|(_, via)| via)
            .collect::<Vec<_>>(),
        [three.via()]
    );
}

#[test]
fn an_encrypted_network_uses_the_tunnel_alone_on_all_its_hosts() {
    let encrypted = |vni: Option<u32>| NetworkOptions {
        vni: vni.map(|vni| vni.try_into().unwrap()),
        encrypted: true,
        ..NetworkOptions::default()
    };
    let (mut one, mut two) = (Host::new(1), Host::new(2));
    one.add("swarm0", "10.9.0.0/16", encrypted(Some(77)));
    // One host with the option is enough.
    two.swarm_network(77);
    one.endpoint("swarm0", "e1", "10.9.0.2/16").unwrap();
    two.endpoint("swarm0", "e2", "10.9.0.3/16").unwrap();
    exchange(&mut one, &mut two);
    for (host, other) in [(&mut one, two.id), (&mut two, Host::new(1).id)] {
        let forwarding = host.forwarding();
        assert_eq!(*forwarding.flood, BTreeSet::from([Via::Tunnel(other)]));
    }
    let segments = one.state.view().status().segments;
    assert!(segments[0].encrypted);
}

#[test]
fn an_address_in_use_is_refused_with_its_holder() {
    let (mut one, mut two) = (Host::new(1), Host::new(2));
    one.network("n1", "10.5.0.0/16");
    two.network("n2", "10.5.0.0/16");
    two.endpoint("n2", "e2", "10.5.0.3/16").unwrap();
    let containers = BTreeMap::from([("e2".parse().unwrap(), "db".to_owned())]);
    two.state.handle_containers(&containers);
    exchange(&mut one, &mut two);
    let error = one.endpoint("n1", "e1", "10.5.0.3/16").unwrap_err();
    let text = error.to_string();
    assert!(text.contains("container db on host host2"), "{text}");
    assert!(text.contains("--ip-range"), "{text}");
    one.endpoint("n1", "e1", "10.5.0.4/16").unwrap();

    // An allocator can detect the conflict in advance.
    let uses = |text: &str| one.state.is_used(text.parse().unwrap());
    assert!(uses("10.5.0.3/16"));
    assert!(!uses("10.5.0.5/16") && !uses("10.5.0.3/24"));
    // Local addresses count too, because an allocator that lost its state does not know them.
    assert!(uses("10.5.0.4/16"));
}

#[test]
fn an_endpoint_from_before_a_restart_keeps_its_forwarding_but_not_its_address() {
    let (mut one, mut two) = (Host::new(1), Host::new(2));
    one.network("n1", "10.5.0.0/16");
    two.network("n2", "10.5.0.0/16");
    let mac = two.endpoint("n2", "e2", "10.5.0.3/16").unwrap();
    exchange(&mut one, &mut two);

    let stale = &two.published[&Kind::ENDPOINT];
    one.state.handle_mesh_event(MeshEvent::records(
        two.id,
        Kind::ENDPOINT,
        stale,
        Presence::Unconfirmed,
    ));

    assert_eq!(one.forwarding().unicast.get(mac), Some(two.via()));
    one.endpoint("n1", "e1", "10.5.0.3/16").unwrap();
}

#[test]
fn a_segment_is_decoded_only_while_this_host_has_joined_it() {
    let (mut one, mut two) = (Host::new(1), Host::new(2));
    let segment = SegmentId::of_subnets(["10.5.0.0/16".parse().unwrap()]);
    let counted = |host: &Host| host.state.view().count_addresses(&segment, |_| true);
    two.network("n2", "10.5.0.0/16");
    let mac = two.endpoint("n2", "e2", "10.5.0.3/16").unwrap();
    exchange(&mut one, &mut two);

    // `weave attach` asks before it joins.
    assert_eq!(counted(&one), 0);
    assert!(one.state.is_used("10.5.0.3/16".parse().unwrap()));

    one.network("n1", "10.5.0.0/16");
    assert_eq!(
        (counted(&one), one.forwarding().unicast.get(mac)),
        (1, Some(two.via()))
    );

    two.endpoint("n2", "e3", "10.5.0.3/16").unwrap();
    exchange(&mut one, &mut two);
    assert_eq!(
        (counted(&one), one.forwarding().unicast.get(mac)),
        (1, None)
    );

    one.state.handle_delete_network(&"n1".parse().unwrap());
    assert_eq!(counted(&one), 0);
}

#[test]
fn an_exposed_address_is_refused_with_its_own_remedy() {
    let mut host = Host::new(1);
    host.network("attach", "10.5.0.0/16");
    host.network("web", "10.5.0.0/16");
    host.endpoint("attach", "e1", "10.5.0.2/16").unwrap();
    let exposed = BTreeMap::from([("e1".parse().unwrap(), HOST.to_owned())]);
    host.state.handle_containers(&exposed);
    let error = host.endpoint("web", "e2", "10.5.0.2/16").unwrap_err();
    assert!(error.to_string().contains("`weave hide`"), "{error}");
}

#[test]
fn a_mac_address_that_two_containers_have_is_warned_of() {
    let (mut one, mut two) = (Host::new(1), Host::new(2));
    let mac = "02:00:00:00:00:07".parse().unwrap();
    for (host, address) in [(&mut one, "10.5.0.2/16"), (&mut two, "10.5.0.3/16")] {
        host.network("n1", "10.5.0.0/16");
        let spec = EndpointSpec {
            mac: Some(mac),
            ..endpoint_spec("n1", "e1", address)
        };
        host.state
            .handle_create_endpoint(spec, std::time::Duration::ZERO)
            .unwrap();
    }
    assert_eq!(one.state.view().status().warnings, []);
    exchange(&mut one, &mut two);
    for (host, other) in [(&one, "host2"), (&two, "host1")] {
        let warnings = host.state.view().status().warnings;
        assert_eq!(warnings.len(), 1);
        assert!(
            warnings[0]
                .message
                .starts_with("MAC address 02:00:00:00:00:07")
        );
        assert!(warnings[0].message.contains(other));
    }
    let spec = EndpointSpec {
        mac: Some(mac),
        ..endpoint_spec("n1", "e2", "10.5.0.4/16")
    };
    one.state
        .handle_create_endpoint(spec, std::time::Duration::ZERO)
        .unwrap();
    assert_eq!(one.state.view().status().warnings.len(), 3);
}

#[test]
fn a_duplicate_address_on_a_swarm_network_has_the_remedy_for_swarm() {
    let (mut one, mut two) = (Host::new(1), Host::new(2));
    for (host, endpoint) in [(&mut one, "e1"), (&mut two, "e2")] {
        host.swarm_network(5000);
        host.endpoint("swarm0", endpoint, "10.9.0.3/16").unwrap();
    }
    two.endpoint("swarm0", "e3", "10.9.0.4/16").unwrap();
    let containers = BTreeMap::from([("e3".parse().unwrap(), "db".to_owned())]);
    two.state.handle_containers(&containers);
    exchange(&mut one, &mut two);
    let refusal = one.endpoint("swarm0", "e4", "10.9.0.4/16").unwrap_err();
    let [warning] = one.state.view().status().warnings.try_into().unwrap();
    for text in [refusal.to_string(), warning.to_string()] {
        assert!(text.contains("on host host2"), "{text}");
        assert!(
            text.contains("restart Docker on the swarm leader"),
            "{text}"
        );
        assert!(!text.contains("--ip-range"), "{text}");
    }
}

#[test]
fn a_reused_address_replaces_the_stale_endpoint() {
    let mut host = Host::new(1);
    host.network("n1", "10.5.0.0/16");
    host.endpoint("n1", "e1", "10.5.0.3/16").unwrap();
    host.join("n1", "e1", "/ns/a");
    host.actions();
    host.endpoint("n1", "e2", "10.5.0.3/16").unwrap();
    let actions = host.actions();
    assert!(actions.contains(&Action::Devices(DesiredState::NoPort("vpe1".to_owned()))));
    assert_eq!(host.state.view().status().endpoints.len(), 1);
}

#[test]
fn hosts_have_the_same_vni_and_refuse_a_network_that_would_share_one() {
    let (mut one, mut two) = (Host::new(1), Host::new(2));
    one.network("n1", "10.5.0.0/16");
    two.network("n2", "10.5.0.0/16");
    assert_eq!(
        one.segment_spec("10.5.0.0/16").vni,
        two.segment_spec("10.5.0.0/16").vni
    );

    let named = |number: u32| NetworkSpec {
        id: format!("n{number}").parse().unwrap(),
        pools: Vec::new(),
        options: NetworkOptions {
            segment: Some(number.to_string()),
            ..NetworkOptions::default()
        },
    };
    let mut seen = BTreeMap::new();
    let same = (100..).find_map(|number| {
        let first = seen.insert(vni_of(&named(number)), number)?;
        Some((first, number))
    });
    let (first, second) = same.unwrap();
    one.state.handle_create_network(named(first)).unwrap();
    let refused = one.state.handle_create_network(named(second)).unwrap_err();
    let text = refused.to_string();
    assert!(text.contains("works.weave.network"), "{text}");
    // A second network on the same segment may share the VNI.
    let again = NetworkSpec {
        id: "again".parse().unwrap(),
        ..named(first)
    };
    one.state.handle_create_network(again).unwrap();
}

#[test]
fn without_trust_nothing_goes_in_the_clear() {
    let (mut one, mut two) = (Host::new(1), Host::new(2));
    one.state.local.config.encryption.trusted.clear();
    one.network("n1", "10.5.0.0/16");
    two.network("n2", "10.5.0.0/16");
    two.endpoint("n2", "e2", "10.5.0.3/16").unwrap();
    exchange(&mut one, &mut two);
    let tunnel = Via::Tunnel(two.id);
    let forwarding = one.forwarding();
    assert_eq!(*forwarding.flood, BTreeSet::from([tunnel]));
    assert_eq!(
        forwarding
            .unicast
            .iter()
            .map(|(_, via)| via)
            .collect::<Vec<_>>(),
        [tunnel]
    );
    let segment = one.segment_spec("10.5.0.0/16");
    assert!(!segment.vxlan);
    assert_eq!(segment.mtu, 1418);
    assert_eq!(
        one.state.view().status().transports[0].selected.transport,
        Transport::Tunnel
    );
}

#[test]
fn frames_wait_until_it_is_known_whether_a_peer_wants_encryption() {
    let (mut one, mut two) = (Host::new(1), Host::new(2));
    one.swarm_network(77);
    let encrypted = NetworkOptions {
        vni: Some(77.try_into().unwrap()),
        encrypted: true,
        ..NetworkOptions::default()
    };
    two.add("swarm0", "10.9.0.0/16", encrypted);
    two.endpoint("swarm0", "e2", "10.9.0.3/16").unwrap();
    two.actions();
    // Records may come in any order.

    let (last, first) = two
        .published
        .clone()
        .into_iter()
        .partition(|(kind, _)| *kind == Kind::SEGMENT);
    let flood = [(first, None), (last, Some(Via::Tunnel(two.id)))];
    for (records, expected) in flood {
        two.published = records;
        one.receive_from(&mut two);
        assert_eq!(one.forwarding().flood.first().copied(), expected);
    }
}

#[test]
fn a_peer_that_leaves_a_trusted_subnet_gets_no_plaintext() {
    let (mut one, mut two) = (Host::new(1), Host::new(2));
    one.state.local.config.encryption = EncryptionSettings {
        trusted: vec!["192.168.77.0/24".parse().unwrap()],
    };
    one.network("n1", "10.5.0.0/16");
    two.network("n2", "10.5.0.0/16");
    two.endpoint("n2", "e2", "10.5.0.3/16").unwrap();
    exchange(&mut one, &mut two);
    one.state
        .handle_transport(two.id, selected(Transport::Vxlan));
    assert_eq!(*one.forwarding().flood, BTreeSet::from([two.via()]));
    let moved = MeshEvent::Reachable {
        peer: two.id,
        address: Some([198, 51, 100, 2].into()),
    };
    one.state.handle_mesh_event(moved);
    let tunnel = Via::Tunnel(two.id);
    assert_eq!(*one.forwarding().flood, BTreeSet::from([tunnel]));
}

#[test]
fn the_selected_transport_is_used_and_survives_a_restart() {
    let (mut one, mut two) = (Host::new(1), Host::new(2));
    one.network("n1", "10.5.0.0/16");
    two.network("n2", "10.5.0.0/16");
    two.endpoint("n2", "e2", "10.5.0.3/16").unwrap();
    exchange(&mut one, &mut two);
    assert_eq!(*one.forwarding().flood, BTreeSet::from([two.via()]));
    let tunnel = BTreeSet::from([Via::Tunnel(two.id)]);
    one.state
        .handle_transport(two.id, selected(Transport::Tunnel));
    assert_eq!(*one.forwarding().flood, tunnel);
    assert_eq!(*one.restarted().forwarding().flood, tunnel);
    one.state
        .handle_transport(two.id, selected(Transport::Vxlan));
    assert_eq!(*one.forwarding().flood, BTreeSet::from([two.via()]));
    assert_eq!(
        *one.restarted().forwarding().flood,
        BTreeSet::from([two.via()])
    );
}

#[test]
fn vxlan_resumes_after_a_restart_only_if_still_trusted() {
    let (mut one, mut two) = (Host::new(1), Host::new(2));
    let trusted = |subnet: &str| EncryptionSettings {
        trusted: vec![subnet.parse().unwrap()],
    };
    one.state.local.config.encryption = trusted("192.168.77.0/24");
    one.network("n1", "10.5.0.0/16");
    two.network("n2", "10.5.0.0/16");
    two.endpoint("n2", "e2", "10.5.0.3/16").unwrap();
    exchange(&mut one, &mut two);
    one.state
        .handle_transport(two.id, selected(Transport::Vxlan));
    let tunnel = BTreeSet::from([Via::Tunnel(two.id)]);
    one.state.local.config.encryption = trusted("192.168.78.0/24");
    assert_eq!(*one.restarted().forwarding().flood, tunnel);
    one.state.local.config.encryption = trusted("192.168.77.0/24");
    let mut again = one.restarted();
    assert_eq!(*again.forwarding().flood, BTreeSet::from([two.via()]));
    again.receive_from(&mut two);
    assert_eq!(*again.forwarding().flood, BTreeSet::from([two.via()]));
    // The peer moves to an untrusted network.
    let moved = MeshEvent::Reachable {
        peer: two.id,
        address: Some([198, 51, 100, 2].into()),
    };
    again.state.handle_mesh_event(moved);
    assert_eq!(*again.forwarding().flood, tunnel);
}

#[test]
fn only_peers_on_a_common_segment_are_reported() {
    let (mut one, mut two, mut three) = (Host::new(1), Host::new(2), Host::new(3));
    one.network("n1", "10.5.0.0/16");
    two.network("n2", "10.5.0.0/16");
    three.network("n3", "10.6.0.0/16");
    exchange(&mut one, &mut two);
    exchange(&mut one, &mut three);
    let shared = |host: &Host| host.shared_peers();
    assert_eq!(shared(&one), SharedPeers::from([(two.id, 1418)]));
    one.state.handle_delete_network(&"n1".parse().unwrap());
    let actions = one.actions();
    assert!(actions.contains(&Action::Share(SharedPeers::new())));
}

fn selected(transport: Transport) -> SelectedTransport {
    SelectedTransport {
        transport,
        fault: None,
        reason: String::new(),
    }
}

#[test]
fn the_mtu_is_that_of_the_narrower_end_less_the_overhead() {
    let (mut one, mut two) = (Host::new(1), Host::new(2));
    one.network("n1", "10.5.0.0/16");
    one.endpoint("n1", "e1", "10.5.0.2/16").unwrap();
    one.join("n1", "e1", "/ns/a");
    assert_eq!(one.segment_spec("10.5.0.0/16").mtu, 1418);
    two.state.handle_path_mtus(1400, BTreeMap::new());
    two.network("n2", "10.5.0.0/16");
    exchange(&mut one, &mut two);
    assert_eq!(one.segment_spec("10.5.0.0/16").mtu, 1318);
    // An existing container keeps its larger MTU until it is removed.
    two.endpoint("n2", "e2", "10.5.0.3/16").unwrap();
    exchange(&mut one, &mut two);
    let tunnel = BTreeSet::from([Via::Tunnel(two.id)]);
    assert_eq!(*one.forwarding().flood, tunnel);
    one.state.handle_delete_endpoint(&"e1".parse().unwrap());
    assert_eq!(*one.forwarding().flood, BTreeSet::from([two.via()]));
}

#[test]
fn a_network_keeps_the_mtu_of_vxlan_while_a_container_has_it() {
    let (mut one, mut two) = (Host::new(1), Host::new(2));
    for host in [&mut one, &mut two] {
        host.network("n1", "10.5.0.0/16");
        let address = format!("10.5.0.{}/16", host.number);
        host.endpoint("n1", "e1", &address).unwrap();
    }
    one.state.handle_path_mtus(1532, BTreeMap::new());
    assert_eq!(one.join("n1", "e1", "/ns/a").port.mtu, 1450);
    one.state.handle_path_mtus(1500, BTreeMap::new());
    exchange(&mut one, &mut two);

    one.endpoint("n1", "e2", "10.5.0.9/16").unwrap();
    assert_eq!(one.join("n1", "e2", "/ns/b").port.mtu, 1450);
    assert_eq!(two.join("n1", "e1", "/ns/c").port.mtu, 1450);
    two.network("n2", "10.6.0.0/16");
    assert_eq!(two.segment_spec("10.6.0.0/16").mtu, 1418);
}

#[test]
fn a_host_on_a_narrow_link_does_not_affect_the_others() {
    let [mut one, mut two, mut three] = [1, 2, 3].map(Host::new);
    for host in [&mut one, &mut two, &mut three] {
        host.network("n1", "10.5.0.0/16");
        let address = format!("10.5.0.{}/16", host.number);
        host.endpoint("n1", "e1", &address).unwrap();
    }
    one.network("n2", "10.6.0.0/16");
    three.network("n2", "10.6.0.0/16");
    one.network("n3", "10.7.0.0/16");

    let paths = BTreeMap::from([(two.id, 1500), (three.id, 1280)]);
    one.state.handle_path_mtus(1500, paths);
    exchange(&mut one, &mut two);
    exchange(&mut one, &mut three);

    assert_eq!(one.join("n1", "e1", "/ns/a").port.mtu, 1418);
    assert_eq!(
        one.flood("10.5.0.0/16"),
        BTreeSet::from([two.via(), Via::Tunnel(three.id)])
    );
    assert_eq!(one.shared_peers()[&two.id], 1418);
    assert_eq!(one.shared_peers()[&three.id], 1230);
    assert_eq!(one.segment_spec("10.6.0.0/16").mtu, 1198);
    assert_eq!(one.segment_spec("10.7.0.0/16").mtu, 1418);

    one.state
        .handle_mesh_event(MeshEvent::Unreachable { peer: two.id });
    assert_eq!(one.segment_spec("10.5.0.0/16").mtu, 1418);
}

#[test]
fn only_a_container_with_a_larger_mtu_ends_vxlan_when_the_path_widens() {
    let (mut one, mut two) = (Host::new(1), Host::new(2));
    for host in [&mut one, &mut two] {
        host.state.handle_path_mtus(1280, BTreeMap::new());
        host.network("n1", "10.5.0.0/16");
        let address = format!("10.5.0.{}/16", host.number);
        host.endpoint("n1", "e1", &address).unwrap();
        host.join("n1", "e1", "/ns/a");
        host.state.handle_path_mtus(1500, BTreeMap::new());
    }
    one.endpoint("n1", "e2", "10.5.0.9/16").unwrap();
    exchange(&mut one, &mut two);
    assert_eq!(one.flood("10.5.0.0/16"), BTreeSet::from([two.via()]));

    one.join("n1", "e2", "/ns/b");
    assert_eq!(
        one.flood("10.5.0.0/16"),
        BTreeSet::from([Via::Tunnel(two.id)])
    );

    one.state.handle_delete_endpoint(&"e2".parse().unwrap());
    assert_eq!(one.flood("10.5.0.0/16"), BTreeSet::from([two.via()]));
}

#[test]
fn values_that_no_host_can_have_are_ignored() {
    let (mut one, mut two) = (Host::new(1), Host::new(2));
    two.state.handle_path_mtus(0, BTreeMap::new());
    for host in [&mut one, &mut two] {
        host.swarm_network(77);
    }
    two.endpoint("swarm0", "e2", "10.9.0.3/16").unwrap();
    two.actions();
    let record = EndpointRecord {
        claim: u64::MAX,
        ..two.endpoint_record("e2")
    };
    let records = Records::from_iter([("e2", record.encode())]);
    two.published.insert(Kind::ENDPOINT, records);
    one.receive_from(&mut two);
    let segments = one.state.view().status().segments;
    assert_eq!(segments[0].mtu, 1418);
    // The address is reused, and the new claim number saturates.
    one.endpoint("swarm0", "e1", "10.9.0.3/16").unwrap();
    one.actions();
    assert_eq!(one.endpoint_record("e1").claim, u64::MAX);
}

#[test]
fn jumbo_hosts_keep_their_mtu_and_respect_smaller_peers() {
    let (mut one, mut two) = (Host::new(1), Host::new(2));
    one.state.handle_path_mtus(9000, BTreeMap::new());
    one.network("n1", "10.5.0.0/16");
    two.network("n2", "10.5.0.0/16");
    two.endpoint("n2", "e2", "10.5.0.3/16").unwrap();
    exchange(&mut one, &mut two);
    assert_eq!(one.segment_spec("10.5.0.0/16").mtu, 8918);
    assert_eq!(two.segment_spec("10.5.0.0/16").mtu, 1418);
    // Only the tunnel enforces the limit.
    let forwarding = one.forwarding();
    assert_eq!(*forwarding.flood, BTreeSet::from([Via::Tunnel(two.id)]));
    assert_eq!(*forwarding.limits, BTreeMap::from([(two.id, 1418)]));
    assert_eq!(*two.forwarding().limits, BTreeMap::new());
    // VXLAN is still probed, at the size that it would have to carry.
    assert_eq!(one.shared_peers()[&two.id], 1418);
    assert_eq!(two.shared_peers()[&one.id], 1418);
}

#[test]
fn a_configured_mtu_is_capped_by_the_underlay() {
    let with_mtu = |mtu| NetworkOptions {
        mtu: Some(mtu),
        ..NetworkOptions::default()
    };
    let (mut one, mut two) = (Host::new(1), Host::new(2));
    for host in [&mut one, &mut two] {
        host.add("n1", "10.5.0.0/16", with_mtu(1500));
        host.add("n2", "10.6.0.0/16", with_mtu(1400));
        host.endpoint("n1", "e1", "10.5.0.2/16").unwrap();
    }
    exchange(&mut one, &mut two);
    assert_eq!(one.segment_spec("10.5.0.0/16").mtu, 1418);
    assert_eq!(one.segment_spec("10.6.0.0/16").mtu, 1400);
    assert_eq!(one.flood("10.5.0.0/16"), BTreeSet::from([two.via()]));

    let mut set = Host::new(3);
    set.state.local.config.mtu = Some(1500);
    set.network("n1", "10.5.0.0/16");
    assert_eq!(set.segment_spec("10.5.0.0/16").mtu, 1418);
}

#[test]
fn tunnel_fallback_for_a_large_mtu_is_per_segment() {
    let (mut one, mut two) = (Host::new(1), Host::new(2));
    for (host, last) in [(&mut one, 2), (&mut two, 3)] {
        host.network("n1", "10.5.0.0/16");
        host.network("n2", "10.6.0.0/16");
        for (network, endpoint) in [("n1", "e1"), ("n2", "e2")] {
            let subnet = if network == "n1" { 5 } else { 6 };
            let address = format!("10.{subnet}.0.{last}/16");
            host.endpoint(network, endpoint, &address).unwrap();
        }
        // This container keeps its MTU when the underlay MTU shrinks.
        host.join("n1", "e1", "/ns/a");
        host.state.handle_path_mtus(1400, BTreeMap::new());
    }
    exchange(&mut one, &mut two);
    let tunnel = BTreeSet::from([Via::Tunnel(two.id)]);
    assert_eq!(one.flood("10.5.0.0/16"), tunnel);
    assert_eq!(one.flood("10.6.0.0/16"), BTreeSet::from([two.via()]));
    assert_eq!(one.shared_peers()[&two.id], 1350);
    let transports = one.state.view().status().transports;
    let reason = &transports[0].selected.reason;
    assert!(
        reason.contains("the tunnel carries 10.5.0.0/16,"),
        "{reason}"
    );
}

#[test]
fn vxlan_over_ipv6_is_received_from_a_peer_that_is_reached_through_the_tunnel() {
    let (mut one, mut two) = (Host::new(1), Host::new(2));
    for (host, address) in [(&mut one, "10.5.0.2/16"), (&mut two, "10.5.0.3/16")] {
        host.network("n1", "10.5.0.0/16");
        host.endpoint("n1", "e1", address).unwrap();
    }
    one.join("n1", "e1", "/ns/a");
    one.state.handle_path_mtus(1470, BTreeMap::new());
    exchange(&mut one, &mut two);
    assert!(!one.forwarding().receives_ipv6_vxlan);

    // The longer header leaves no room for the packets of the running container.
    let moved = MeshEvent::Reachable {
        peer: two.id,
        address: Some("fd00::2".parse().unwrap()),
    };
    one.state.handle_mesh_event(moved);
    one.state.local.config.encryption.trusted = vec!["fd00::/64".parse().unwrap()];
    one.state
        .handle_transport(two.id, selected(Transport::Vxlan));
    let forwarding = one.forwarding();
    assert_eq!(*forwarding.flood, BTreeSet::from([Via::Tunnel(two.id)]));
    assert!(forwarding.receives_ipv6_vxlan);
}

#[test]
fn existing_containers_keep_their_mtu_when_the_underlay_shrinks() {
    let (mut one, mut two) = (Host::new(1), Host::new(2));
    for (host, network, endpoint, address) in [
        (&mut one, "n1", "e1", "10.5.0.2/16"),
        (&mut two, "n2", "e2", "10.5.0.3/16"),
    ] {
        host.network(network, "10.5.0.0/16");
        host.endpoint(network, endpoint, address).unwrap();
        host.join(network, endpoint, "/ns/a");
        host.state.handle_path_mtus(1280, BTreeMap::new());
    }
    exchange(&mut one, &mut two);
    assert_eq!(two.segment_spec("10.5.0.0/16").mtu, 1198);
    // The tunnel carries their packets without imposing a limit.
    assert_eq!(
        *one.forwarding().flood,
        BTreeSet::from([Via::Tunnel(two.id)])
    );
    assert_eq!(*one.forwarding().limits, BTreeMap::new());
    two.state.handle_delete_endpoint(&"e2".parse().unwrap());
    two.endpoint("n2", "e3", "10.5.0.4/16").unwrap();
    exchange(&mut one, &mut two);
    assert_eq!(*one.forwarding().limits, BTreeMap::from([(two.id, 1198)]));
}

#[test]
fn a_network_with_ipv6_has_the_mtu_that_ipv6_needs() {
    let mut host = Host::new(1);
    host.state.handle_path_mtus(1280, BTreeMap::new());
    host.network("n1", "10.5.0.0/16");
    host.network("n2", "fd00:5::/64");
    assert_eq!(host.segment_spec("10.5.0.0/16").mtu, 1198);
    assert_eq!(host.segment_spec("fd00:5::/64").mtu, 1280);
    // The kernel's VXLAN does not fragment IPv6 packets.
    let mut other = Host::new(2);
    other.network("n2", "fd00:5::/64");
    exchange(&mut host, &mut other);
    let name = SegmentId::of_subnets(["fd00:5::/64".parse().unwrap()]);
    let peer = host.state.peers.get(other.id).unwrap();
    assert!(container_mtu::exceeds_vxlan(
        &host.state.local,
        other.id,
        peer,
        &name,
        1280
    ));
}

#[test]
fn a_reused_ip_address_gets_a_new_mac_address() {
    let mut host = Host::new(1);
    host.network("n1", "10.5.0.0/16");
    let old = host.endpoint("n1", "e1", "10.5.0.2/16").unwrap();
    assert_eq!(host.endpoint("n1", "e1", "10.5.0.2/16").unwrap(), old);
    let new = host.endpoint("n1", "e2", "10.5.0.2/16").unwrap();
    assert!(new != old && new.is_unicast());
}

/// Joins one container to the networks `10.N.0.0/16` in the given order, and returns the `N` that
/// wins the longest-prefix match for multicast and broadcast.
fn multicast_network(order: &[u8], opted_in: Option<u8>, attached: Option<u8>) -> u8 {
    let mut host = Host::new(1);
    host.state.local.config.multicast = true;
    let mut table = BTreeMap::new();
    for &n in order {
        let (network, endpoint) = (format!("n{n}"), format!("e{n}"));
        let options = NetworkOptions {
            for_attachments: attached == Some(n),
            ..NetworkOptions::default()
        };
        host.add(&network, &format!("10.{n}.0.0/16"), options);
        let mut spec = endpoint_spec(&network, &endpoint, &format!("10.{n}.0.2/16"));
        spec.wants_multicast = [opted_in, attached].contains(&Some(n)).then_some(true);
        host.state
            .handle_create_endpoint(spec, std::time::Duration::ZERO)
            .unwrap();
        let routes = host.join(&network, &endpoint, "/ns/a").connected_routes;
        let repeated = host.join(&network, &endpoint, "/ns/a").connected_routes;
        assert_eq!(repeated, routes);
        for route in routes {
            assert_eq!(table.insert(route, n), None, "Docker rejects {route} twice");
        }
    }
    let lookup = |address: &str| {
        let address: IpAddr = address.parse().unwrap();
        let matching = table.iter().filter(|(route, _)| route.contains(&address));
        *matching
            .max_by_key(|(route, _)| route.prefix_len())
            .unwrap()
            .1
    };
    let winner = lookup("224.0.0.1");
    assert_eq!(["239.1.1.1", "255.255.255.255"].map(lookup), [winner; 2]);
    winner
}

#[test]
fn the_multicast_network_does_not_depend_on_join_order() {
    for order in [
        [1, 2, 3],
        [1, 3, 2],
        [2, 1, 3],
        [2, 3, 1],
        [3, 1, 2],
        [3, 2, 1],
    ] {
        assert_eq!(multicast_network(&order, None, None), 1, "{order:?}");
        assert_eq!(multicast_network(&order, Some(3), None), 3, "{order:?}");
    }
}

#[test]
fn an_attachment_does_not_take_over_the_multicast_route() {
    assert_eq!(multicast_network(&[2, 1], None, Some(1)), 2);
    assert_eq!(multicast_network(&[1], None, Some(1)), 1);
}

#[test]
fn the_other_subnets_of_a_network_are_on_link() {
    let mut host = Host::new(1);
    let subnets = ["10.5.0.0/25", "10.6.0.0/25", "fd00::/64", "fd01::/64"];
    let pools = subnets.map(|subnet| Pool {
        subnet: subnet.parse().unwrap(),
        gateway: None,
    });
    let created = host.state.handle_create_network(NetworkSpec {
        id: "n1".parse().unwrap(),
        pools: pools.into(),
        options: NetworkOptions::default(),
    });
    created.unwrap();
    let route = |text: &str| text.parse::<IpNet>().unwrap();
    host.endpoint("n1", "e1", "10.5.0.2/25").unwrap();
    let joined = host.join("n1", "e1", "/ns/a");
    assert_eq!(joined.connected_routes, [route("10.6.0.0/25")]);

    let mut spec = endpoint_spec("n1", "e2", "10.6.0.2/25");
    spec.ipv6 = Some("fd01::2/64".parse().unwrap());
    host.state
        .handle_create_endpoint(spec, std::time::Duration::ZERO)
        .unwrap();
    let joined = host.join("n1", "e2", "/ns/b").connected_routes;
    assert_eq!(joined, [route("10.5.0.0/25"), route("fd00::/64")]);

    // The first container is directly attached to that subnet through another network.
    host.network("n2", "10.6.0.0/25");
    host.endpoint("n2", "e3", "10.6.0.9/25").unwrap();
    host.join("n2", "e3", "/ns/a");
    assert_eq!(host.join("n1", "e1", "/ns/a").connected_routes, []);
}

#[test]
fn an_endpoint_can_override_the_multicast_default() {
    let mut host = Host::new(1);
    host.state.local.config.multicast = true;
    host.network("n1", "10.5.0.0/16");
    let mut spec = endpoint_spec("n1", "e1", "10.5.0.2/16");
    spec.wants_multicast = Some(false);
    host.state
        .handle_create_endpoint(spec, std::time::Duration::ZERO)
        .unwrap();
    assert_eq!(host.join("n1", "e1", "/ns/a").connected_routes.len(), 0);
    let mut again = host.restarted();
    assert_eq!(again.join("n1", "e1", "/ns/a").connected_routes.len(), 0);
}

#[test]
fn a_restart_keeps_networks_endpoints_and_forwarding() {
    let (mut one, mut two) = (Host::new(1), Host::new(2));
    one.network("n1", "10.5.0.0/16");
    two.network("n2", "10.5.0.0/16");
    one.endpoint("n1", "e1", "10.5.0.2/16").unwrap();
    one.join("n1", "e1", "/ns/a");
    two.endpoint("n2", "e2", "10.5.0.3/16").unwrap();
    exchange(&mut one, &mut two);
    let before = one.forwarding();
    let mut again = one.restarted();
    assert_eq!(again.forwarding(), before);
    assert_eq!(again.state.attachments(), one.state.attachments());
}

/// The kernel still has the entries from before the restart.
#[test]
fn forwarding_is_untouched_until_the_mesh_has_synced() {
    let (mut one, mut two) = (Host::new(1), Host::new(2));
    one.network("n1", "10.5.0.0/16");
    two.network("n2", "10.5.0.0/16");
    two.endpoint("n2", "e2", "10.5.0.3/16").unwrap();
    exchange(&mut one, &mut two);
    let is_forwarding =
        |action: &Action| matches!(action, Action::Devices(DesiredState::Forwarding(..)));
    let mut again = one.restarted();
    again.state.is_synced = false;
    assert!(!again.actions().iter().any(is_forwarding));
    again.state.handle_mesh_event(MeshEvent::Current);
    assert!(again.actions().iter().any(is_forwarding));
}

#[test]
fn a_new_remote_endpoint_changes_one_entry() {
    let (mut one, mut two) = (Host::new(1), Host::new(2));
    one.network("n1", "10.5.0.0/16");
    two.network("n2", "10.5.0.0/16");
    for number in 2..200 {
        let (id, address) = (format!("e{number}"), format!("10.5.0.{number}/16"));
        two.endpoint("n2", &id, &address).unwrap();
    }
    exchange(&mut one, &mut two);
    let before = one.forwarding();
    let mac = two.endpoint("n2", "new", "10.5.1.2/16").unwrap();
    exchange(&mut one, &mut two);
    let after = one.forwarding();
    assert_eq!(
        after
            .unicast
            .differences(&before.unicast)
            .collect::<Vec<_>>(),
        [mac]
    );
    assert!(Arc::ptr_eq(&after.flood, &before.flood));
}

#[test]
fn changed_peer_paths_are_persisted() {
    let (mut one, mut two) = (Host::new(1), Host::new(2));
    one.network("n1", "10.5.0.0/16");
    two.network("n2", "10.5.0.0/16");
    // The path is persisted even though the peer has no endpoints yet.
    exchange(&mut one, &mut two);
    let remembers = |host: &mut Host| host.actions().contains(&Action::SavePaths);
    assert!(one.other_actions.contains(&Action::SavePaths));
    // No second write is scheduled while one is pending.
    one.state
        .handle_mesh_event(MeshEvent::Unreachable { peer: two.id });
    assert!(!remembers(&mut one));
    assert!(one.state.take_paths().contains_key(&two.id));
    one.state
        .handle_transport(two.id, selected(Transport::Tunnel));
    assert!(remembers(&mut one));
}

#[test]
fn orphaned_devices_are_removed() {
    let mut host = Host::new(1);
    host.network("n1", "10.5.0.0/16");
    host.endpoint("n1", "e1", "10.5.0.2/16").unwrap();
    host.join("n1", "e1", "/ns/a");
    host.actions();
    let inventory = Inventory {
        segments: BTreeSet::from([1]),
        ports: BTreeSet::from(["vpold".to_owned()]),
    };
    host.state.handle_inventory(&inventory);
    let actions = host.actions();
    assert!(
        actions.contains(&Action::Devices(DesiredState::NoSegment(1))),
        "{actions:?}"
    );
    assert!(actions.contains(&Action::Devices(DesiredState::NoPort("vpold".to_owned()))));
    assert!(host.state.view().status().endpoints.is_empty());
}

/// The daemon exited between a container's leave and the removal of its port.
#[test]
fn the_port_of_a_container_that_left_is_removed_at_the_start() {
    let mut host = Host::new(1);
    host.network("n1", "10.5.0.0/16");
    let inventory = |ids: &[&str]| {
        let ports = ids.iter().map(|id| port_name(&id.parse().unwrap()));
        Inventory {
            ports: ports.collect(),
            ..Inventory::default()
        }
    };
    for (id, ip) in [("e1", "10.5.0.2/16"), ("e2", "10.5.0.3/16")] {
        host.endpoint("n1", id, ip).unwrap();
        host.join("n1", id, "/ns/a");
    }
    host.state.handle_leave(&"e1".parse().unwrap());
    let mut again = host.restarted();
    again.state.handle_inventory(&inventory(&["e1", "e2"]));
    let unplugged = |action: Action| match action {
        Action::Devices(DesiredState::NoPort(port)) => Some(port),
        _ => None,
    };
    let unplugged: Vec<_> = again.actions().into_iter().filter_map(unplugged).collect();
    assert_eq!(unplugged, [port_name(&"e1".parse().unwrap())]);
    again.network("n2", "10.6.0.0/16");
    let networks = again.state.local().endpoints_by_network();
    let counts = networks
        .iter()
        .map(|(id, on_it)| (id.as_str(), on_it.len()));
    assert!(counts.eq([("n1", 2), ("n2", 0)]));
}

#[test]
fn an_unused_swarm_network_is_removed_at_startup() {
    let mut host = Host::new(1);
    host.swarm_network(77);
    host.network("n1", "10.5.0.0/16");
    let mut again = host.restarted();
    again.state.handle_inventory(&Inventory::default());
    let left = again.state.view().status().segments;
    assert_eq!(left.len(), 1);
    assert!(!left[0].segment.is_swarm());
}

#[test]
fn an_endpoint_is_only_collected_once_docker_no_longer_has_it() {
    let mut host = Host::new(1);
    host.network("n1", "10.5.0.0/16");
    host.endpoint("n1", "e1", "10.5.0.2/16").unwrap();
    host.join("n1", "e1", "/ns/a");
    host.actions();
    // A container that is not listed as running may be about to start.
    for _ in 0..3 {
        host.state.handle_containers(&BTreeMap::new());
    }
    assert!(host.actions().is_empty());
    host.state
        .handle_stale_endpoints(&BTreeSet::from(["e1".parse().unwrap()]));
    assert!(host.state.view().status().endpoints.is_empty());
    assert!(
        host.actions()
            .contains(&Action::Devices(DesiredState::NoPort("vpe1".to_owned())))
    );
}

#[test]
fn a_swarm_network_is_removed_with_its_last_endpoint() {
    let mut host = Host::new(1);
    host.swarm_network(77);
    host.endpoint("swarm0", "e1", "10.9.0.2/16").unwrap();
    let options = NetworkOptions {
        vni: Some(78.try_into().unwrap()),
        ..NetworkOptions::default()
    };
    // This network was just created, and its first endpoint has not arrived yet.
    host.add("swarm1", "10.8.0.0/16", options);
    host.state
        .handle_stale_endpoints(&BTreeSet::from(["e1".parse().unwrap()]));
    let left = host.state.view().status().segments;
    let left: Vec<_> = left.iter().flat_map(|segment| &segment.networks).collect();
    assert_eq!(left, [&"swarm1".parse().unwrap()]);
}

#[test]
fn a_port_that_is_made_after_its_endpoint_has_gone_is_removed() {
    let mut host = Host::new(1);
    host.network("n1", "10.5.0.0/16");
    host.endpoint("n1", "e1", "10.5.0.2/16").unwrap();
    let initial = host.join("n1", "e1", "/ns/a").port.segment;
    let id = "e1".parse().unwrap();
    assert_eq!(host.state.finish_join(&id, &initial), Ok(()));
    host.state.handle_delete_endpoint(&id);
    host.actions();
    assert!(host.state.finish_join(&id, &initial).is_err());
    let removal = Action::Devices(DesiredState::NoPort(port_name(&id)));
    assert_eq!(host.actions(), [removal]);
}

/// A join also creates the segment's devices if they are missing.
#[test]
fn devices_created_from_an_outdated_spec_are_corrected() {
    let mut host = Host::new(1);
    host.network("n1", "10.5.0.0/16");
    host.endpoint("n1", "e1", "10.5.0.2/16").unwrap();
    let wanted = host.join("n1", "e1", "/ns/a").port.segment;
    let id = "e1".parse().unwrap();
    host.actions();
    host.state.finish_join(&id, &wanted).unwrap();
    assert_eq!(host.actions(), []);
    let outdated = SegmentSpec {
        mtu: wanted.mtu - 1,
        ..wanted.clone()
    };
    host.state.finish_join(&id, &outdated).unwrap();
    let repaired = Action::Devices(DesiredState::Segment(wanted.clone()));
    assert_eq!(host.actions(), [repaired]);
    host.state.handle_delete_network(&"n1".parse().unwrap());
    host.actions();
    assert!(host.state.finish_join(&id, &wanted).is_err());
    let removal = Action::Devices(DesiredState::NoSegment(wanted.id.tag()));
    assert!(host.actions().contains(&removal));
}

#[test]
fn deleting_a_network_leaves_nothing() {
    let mut host = Host::new(1);
    host.network("n1", "10.5.0.0/16");
    host.endpoint("n1", "e1", "10.5.0.2/16").unwrap();
    host.join("n1", "e1", "/ns/a");
    host.actions();
    assert!(host.state.handle_delete_network(&"n1".parse().unwrap()));
    let actions = host.actions();
    assert!(actions.contains(&Action::Devices(DesiredState::NoPort("vpe1".to_owned()))));
    assert!(
        actions
            .iter()
            .any(|a| matches!(a, Action::Devices(DesiredState::NoSegment(_))))
    );
    assert!(!host.state.handle_delete_network(&"n1".parse().unwrap()));
    assert_eq!(host.state.attachments(), Attachments::default());
}

pub(super) struct Host {
    pub(super) id: PeerId,
    number: u8,
    pub(super) state: NetworkState,
    pub(super) published: BTreeMap<Kind, Records>,
    /// The records that the simulated mesh has received from other peers.
    received: BTreeMap<(PeerId, Kind), Records>,
    other_actions: Vec<Action>,
}

impl Host {
    pub(super) fn new(number: u8) -> Self {
        let id = PeerId::from_bytes([number; 16]);
        let config = Config {
            id,
            nickname: format!("host{number}"),
            encryption: EncryptionSettings {
                trusted: vec![ipnet::IpNet::default()],
            },
            mtu: None,
            multicast: false,
        };
        let (definitions, attachments) = (Definitions::default(), Attachments::default());
        let mut state =
            NetworkState::new(config, 1500, definitions, attachments, SavedPaths::new());
        state.handle_mesh_event(MeshEvent::Current);
        Self {
            id,
            number,
            state,
            published: BTreeMap::new(),

            received: BTreeMap::new(),
            other_actions: Vec::new(),
        }
    }

    fn restarted(&mut self) -> Self {
        let mut state = NetworkState::new(
            self.state.local.config.clone(),
            1500,
            self.state.definitions(),
            self.state.attachments(),
            self.state.take_paths(),
        );
        for (&(owner, kind), records) in &self.received {
            state.handle_mesh_event(MeshEvent::records(owner, kind, records, Presence::Missing));
        }
        state.handle_mesh_event(MeshEvent::Current);
        Self {
            state,
            received: self.received.clone(),
            ..Self::new(self.number)
        }
    }

    pub(super) fn via(&self) -> Via {
        Via::Vxlan(self.address())
    }

    fn address(&self) -> IpAddr {
        [192, 168, 77, self.number].into()
    }

    pub(super) fn network(&mut self, id: &str, subnet: &str) {
        self.add(id, subnet, NetworkOptions::default());
    }

    fn swarm_network(&mut self, vni: u32) {
        let options = NetworkOptions {
            vni: Some(vni.try_into().unwrap()),
            ..NetworkOptions::default()
        };
        self.add("swarm0", "10.9.0.0/16", options);
    }

    pub(super) fn add(&mut self, id: &str, subnet: &str, options: NetworkOptions) {
        let pool = Pool {
            subnet: subnet.parse().unwrap(),
            gateway: None,
        };
        let created = self.state.handle_create_network(NetworkSpec {
            id: id.parse().unwrap(),
            pools: vec![pool],
            options,
        });
        created.unwrap();
    }

    pub(super) fn endpoint(
        &mut self,
        network: &str,
        id: &str,
        ip: &str,
    ) -> Result<Mac, NetworkError> {
        let spec = endpoint_spec(network, id, ip);
        self.state
            .handle_create_endpoint(spec, std::time::Duration::ZERO)
    }

    fn join(&mut self, network: &str, id: &str, sandbox: &str) -> JoinInfo {
        let (network, id) = (network.parse().unwrap(), id.parse().unwrap());
        self.state
            .handle_join(&network, &id, Some(sandbox.into()))
            .unwrap()
    }

    fn endpoint_record(&self, id: &str) -> EndpointRecord<'_> {
        EndpointRecord::decode(self.published[&Kind::ENDPOINT].get(id).unwrap()).unwrap()
    }

    /// Receives the records of one kind from a reachable peer.
    pub(super) fn receive(&mut self, owner: PeerId, kind: Kind, records: &Records) {
        self.received.insert((owner, kind), records.clone());
        self.state.handle_mesh_event(MeshEvent::records(
            owner,
            kind,
            records,
            Presence::Reachable,
        ));
    }

    /// Returns the flood list of a segment.
    fn flood(&mut self, subnet: &str) -> BTreeSet<Via> {
        let name = SegmentId::of_subnets([subnet.parse().unwrap()]);
        self.forwarding_of(|other| *other == name)
            .flood
            .as_ref()
            .clone()
    }

    fn segment_spec(&self, subnet: &str) -> SegmentSpec {
        let name = SegmentId::of_subnets([subnet.parse().unwrap()]);
        segments::device_spec(&self.state.local, &self.state.peers, &name).unwrap()
    }

    fn shared_peers(&self) -> SharedPeers {
        container_mtu::shared_peers(&self.state.local, &self.state.peers)
    }

    /// Drains the pending actions and applies published records to the simulated mesh.
    pub(super) fn actions(&mut self) -> Vec<Action> {
        let mut actions = Vec::new();
        while let Some(action) = self.state.poll_action() {
            match action {
                Action::Publish(kind, records) => _ = self.published.insert(kind, records),
                action => actions.push(action),
            }
        }
        self.other_actions.extend(actions.clone());
        actions
    }

    /// Returns the most recent forwarding of any segment.
    pub(super) fn forwarding(&mut self) -> Forwarding {
        self.forwarding_of(|_| true)
    }

    fn forwarding_of(&mut self, is_meant: impl Fn(&SegmentId) -> bool) -> Forwarding {
        self.actions();
        let last = self.other_actions.iter().rev().find_map(|a| match a {
            Action::Devices(DesiredState::Forwarding(name, forwarding)) if is_meant(name) => {
                Some(forwarding.clone())
            }
            _ => None,
        });
        last.unwrap_or_default()
    }

    fn receive_from(&mut self, other: &mut Self) {
        other.actions();
        let reachable = MeshEvent::Reachable {
            peer: other.id,
            address: Some(other.address()),
        };
        self.state.handle_mesh_event(reachable);
        if self.state.peers.get(other.id).unwrap().selected.is_none() {
            self.state
                .handle_transport(other.id, selected(Transport::Vxlan));
        }
        for (kind, records) in &other.published {
            self.receive(other.id, *kind, records);
        }
    }
}

pub(super) fn exchange(one: &mut Host, two: &mut Host) {
    one.receive_from(two);
    two.receive_from(one);
    one.actions();
    two.actions();
}
