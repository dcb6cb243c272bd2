//! Renders the report in the Prometheus text format (prometheus.io, "Exposition formats").
//!
//! Metrics that existed in Weave Net 2.8 (`prog/weaver/metrics.go`) keep their labels, label values
//! and meanings, so that existing dashboards and alerts stay correct.

mod page;

use std::collections::BTreeMap;

use self::page::{Page, labels, peer_labels};
use super::Report;
use crate::mesh::{ConnectionState, MeshStatus, PeerStatus};
use crate::network::{EndpointStatus, Transport};

/// The name, type and help text of every metric, one per line.
const METRICS: &str = "
weave_build_info gauge Version of the daemon.
weave_uptime_seconds gauge Time since the daemon started.
weave_problems gauge Number of warnings shown by `weave status`.
weave_rejected_settings gauge Number of settings that were ignored because they are invalid.
weave_connections gauge Peer connections by state, type (fastdp is VXLAN, sleeve is the tunnel) and encryption.
weave_peers gauge Known peers, including this one.
weave_peer_rtt_seconds gauge Round-trip time to each directly connected peer.
weave_peer_transport gauge Transport that carries frames to each peer.
weave_mesh_records gauge Records of each peer in the local replica; equal on all peers once gossip has converged.
weave_mesh_changes gauge Version of each peer's records in the local replica; equal on all peers once gossip has converged.
weave_mesh_tombstones gauge Tombstones of deleted records in the local replica.
weave_mesh_sessions_total counter Peer sessions established.
weave_connection_terminations_total counter Peer sessions terminated.
weave_mesh_sent_bytes_total counter Bytes sent on mesh control connections.
weave_mesh_received_bytes_total counter Bytes received on mesh control connections.
weave_tunnel_sent_bytes_total counter Bytes sent to each peer through the tunnel.
weave_tunnel_sent_packets_total counter Datagrams sent to each peer through the tunnel.
weave_tunnel_received_bytes_total counter Bytes received from each peer through the tunnel.
weave_tunnel_received_packets_total counter Datagrams received from each peer through the tunnel.
weave_tunnel_relayed_bytes_total counter Bytes relayed to each peer on behalf of other peers.
weave_tunnel_relayed_packets_total counter Datagrams relayed to each peer on behalf of other peers.
weave_tunnel_handshakes_total counter Handshakes completed with each peer, including rekeys.
weave_tunnel_handshakes_retransmitted_total counter Handshake messages retransmitted to each peer.
weave_tunnel_handshakes_refused_total counter Handshake messages from each peer that were rejected.
weave_tunnel_drops_total counter Packets dropped by the tunnel, by cause and, if known, by peer.
weave_segment_endpoints gauge Local and remote container endpoints on each segment.
weave_segment_mtu_bytes gauge MTU of each segment's containers.
weave_vxlan_sent_bytes_total counter Bytes sent over VXLAN, by segment.
weave_vxlan_sent_packets_total counter Frames sent over VXLAN, by segment.
weave_vxlan_received_bytes_total counter Bytes received over VXLAN, by segment.
weave_vxlan_received_packets_total counter Frames received over VXLAN, by segment.
weave_vxlan_drops_total counter VXLAN drops and errors in both directions, by segment.
weave_attachments gauge Addresses added by `weave attach` and `weave expose`.
weave_service_tasks gauge Running tasks behind each virtual IP of a swarm service.
weave_service_connections gauge Connections from local containers to each virtual IP.
weave_ips gauge Addresses of IPALLOC_RANGE allocated by this peer.
weave_ipam_used_addresses gauge Addresses of IPALLOC_RANGE allocated by all peers.
weave_max_ips gauge Size of IPALLOC_RANGE.
weave_ipam_unreachable_count gauge Unreachable peers that own addresses of IPALLOC_RANGE.
weave_ipam_unreachable_addresses gauge Addresses of IPALLOC_RANGE owned by unreachable peers.
weave_ipam_unreachable_percentage gauge Percentage of IPALLOC_RANGE owned by unreachable peers.
weave_ipam_pending_allocates gauge Pending address allocations.
weave_ipam_pending_claims gauge Pending address claims.
weave_ipam_state gauge State of the IP address allocator.
weave_ipam_addresses gauge Addresses owned by each peer, by subnet.
weave_dns_entries gauge DNS entries registered on this peer.
weave_dns_reachable_entries gauge DNS entries of all reachable peers, including this one.
weave_dns_unreachable_entries gauge DNS entries withheld from answers because their peer is unreachable.
weave_dns_tombstones gauge Tombstones of deleted DNS entries.
weave_dns_serving gauge Whether weaveDNS is listening.
weave_dns_queries_total counter DNS queries by type and outcome.
weave_dns_answer_seconds histogram Latency of DNS queries that were answered without forwarding.
weave_dns_upstream_failures_total counter Forwarded queries that failed, by upstream server.
";

/// Renders all metrics for `report`.
pub(super) fn page(report: &Report) -> String {
    let mut page = Page::default();
    let version = labels(&[("version", &report.version)]);
    page.all("weave_build_info", [(version, 1)]);
    page.one("weave_uptime_seconds", report.uptime_seconds);
    page.one("weave_problems", report.problems().len());
    page.one("weave_rejected_settings", report.rejected.len());
    mesh(&mut page, report);
    tunnel(&mut page, report);
    segments(&mut page, report);
    services(&mut page, report);
    ipam(&mut page, report);
    dns(&mut page, report);
    page.0
}

fn mesh(page: &mut Page, report: &Report) {
    let Some(mesh) = &report.mesh else {
        return;
    };
    connections(page, report, mesh);
    let known = |reachable: bool| {
        let count = mesh
            .peers
            .iter()
            .filter(|peer| peer.reachable == reachable)
            .count();
        (labels(&[("reachable", &reachable)]), count)
    };
    page.all("weave_peers", [false, true].map(known));
    let rtts = mesh.connections.iter().filter_map(|connection| {
        let labels = peer_labels(connection.nickname.as_deref()?, connection.peer?);
        Some((labels, connection.rtt?.as_secs_f64()))
    });
    page.all("weave_peer_rtt_seconds", rtts.collect::<BTreeMap<_, _>>());
    let transports = report.transports.iter().map(|transport| {
        let peer = peer_labels(&transport.nickname, transport.peer);
        let kind = labels(&[("transport", &transport.route.transport)]);
        (format!("{peer},{kind}"), 1)
    });
    page.all("weave_peer_transport", transports);
    let peer_samples = |value: fn(&PeerStatus) -> u64| {
        let sample = move |peer: &PeerStatus| (peer_labels(&peer.nickname, peer.id), value(peer));
        mesh.peers.iter().map(sample)
    };
    page.all(
        "weave_mesh_records",
        peer_samples(|peer| peer.records as u64),
    );
    page.all("weave_mesh_changes", peer_samples(|peer| peer.changes));
    page.one(
        "weave_mesh_tombstones",
        mesh.tombstones.values().sum::<usize>(),
    );
    let counters = &mesh.counters;
    page.one("weave_mesh_sessions_total", counters.sessions);
    page.one("weave_connection_terminations_total", counters.terminations);
    page.one("weave_mesh_sent_bytes_total", counters.sent_bytes);
    page.one("weave_mesh_received_bytes_total", counters.received_bytes);
}

/// Writes `weave_connections` with the label values of Weave Net 2.8.
fn connections(page: &mut Page, report: &Report, mesh: &MeshStatus) {
    let mut counts = BTreeMap::new();
    for connection in &mesh.connections {
        let state = match connection.state {
            ConnectionState::Connecting => "connecting",
            ConnectionState::Established => "established",
            ConnectionState::Retrying => "retrying",
            ConnectionState::Refused => "failed",
        };
        let transport = report
            .transports
            .iter()
            .find(|transport| Some(transport.peer) == connection.peer)
            .map(|transport| transport.route.transport);
        let (kind, encryption) = match transport {
            Some(Transport::Vxlan) => ("fastdp", ""),
            Some(Transport::Tunnel) => ("sleeve", "yes"),
            Some(Transport::None) | None => ("unknown", ""),
        };
        // Both series exist, so that an alert on unencrypted connections sees 0 and not "no data".
        for series in ["", "yes"] {
            let labels = labels(&[("state", &state), ("type", &kind), ("encryption", &series)]);
            *counts.entry(labels).or_insert(0) += usize::from(series == encryption);
        }
    }
    page.all("weave_connections", counts);
}

fn tunnel(page: &mut Page, report: &Report) {
    let Some(tunnel) = &report.tunnel else {
        return;
    };
    let peers: Vec<_> = tunnel
        .peers
        .iter()
        .map(|peer| (peer_labels(&peer.nickname, peer.peer), peer))
        .collect();
    page.each(
        &peers,
        [
            ("weave_tunnel_sent_bytes_total", |p| p.sent.bytes),
            ("weave_tunnel_sent_packets_total", |p| p.sent.packets),
            ("weave_tunnel_received_bytes_total", |p| p.received.bytes),
            ("weave_tunnel_received_packets_total", |p| {
                p.received.packets
            }),
            ("weave_tunnel_relayed_bytes_total", |p| p.relayed.bytes),
            ("weave_tunnel_relayed_packets_total", |p| p.relayed.packets),
            ("weave_tunnel_handshakes_total", |p| p.handshakes),
            ("weave_tunnel_handshakes_retransmitted_total", |p| {
                p.handshakes_retransmitted
            }),
            ("weave_tunnel_handshakes_refused_total", |p| {
                p.handshakes_refused
            }),
        ],
    );
    let drops = peers.iter().flat_map(|(peer_labels, peer)| {
        peer.drops.iter().map(move |(cause, count)| {
            let cause = labels(&[("cause", cause)]);
            (format!("{peer_labels},{cause}"), *count)
        })
    });
    let unattributed = tunnel.drops.iter().map(|(cause, count)| {
        let labels = labels(&[("peer", &""), ("id", &""), ("cause", cause)]);
        (labels, *count)
    });
    page.all("weave_tunnel_drops_total", drops.chain(unattributed));
}

fn segments(page: &mut Page, report: &Report) {
    let endpoints = report.segments.iter().flat_map(|segment| {
        let is_local = |e: &&EndpointStatus| e.local && e.segment == segment.id;
        let here = report.endpoints.iter().filter(is_local).count();
        let counts = [("elsewhere", segment.remote_endpoints), ("here", here)];
        let labels = |place: &str| labels(&[("segment", &segment.id), ("place", &place)]);
        counts.map(|(place, count)| (labels(place), count))
    });
    page.all(
        "weave_segment_endpoints",
        endpoints.filter(|(_, count)| *count > 0),
    );
    let mtus = report.segments.iter().filter_map(|segment| {
        let labels = labels(&[("segment", &segment.id)]);
        Some((labels, segment.mtu?))
    });
    page.all("weave_segment_mtu_bytes", mtus);
    let vxlan = report.segments.iter().filter_map(|segment| {
        let labels = labels(&[("segment", &segment.id)]);
        Some((labels, segment.vxlan.as_ref()?))
    });
    page.each(
        &vxlan.collect::<Vec<_>>(),
        [
            ("weave_vxlan_sent_bytes_total", |p| p.sent.bytes),
            ("weave_vxlan_sent_packets_total", |p| p.sent.packets),
            ("weave_vxlan_received_bytes_total", |p| p.received.bytes),
            ("weave_vxlan_received_packets_total", |p| p.received.packets),
            ("weave_vxlan_drops_total", |p| p.dropped),
        ],
    );
    page.one("weave_attachments", report.attachments.len());
}

fn services(page: &mut Page, report: &Report) {
    let mut tasks: BTreeMap<String, usize> = BTreeMap::new();
    let mut connections: BTreeMap<String, usize> = BTreeMap::new();
    for service in &report.services {
        let network = service.network.short();
        let service_labels = labels(&[("service", &service.service), ("network", &network)]);
        let ready = service
            .backends
            .iter()
            .filter(|task| task.is_ready())
            .count();
        for (is_ready, count) in [(true, ready), (false, service.backends.len() - ready)] {
            let ready = labels(&[("ready", &is_ready)]);
            tasks.insert(format!("{service_labels},{ready}"), count);
        }
        let open = service.backends.iter().map(|task| task.connections).sum();
        connections.insert(service_labels, open);
    }
    page.all("weave_service_tasks", tasks);
    page.all("weave_service_connections", connections);
}

fn ipam(page: &mut Page, report: &Report) {
    let Some(ipam) = &report.ipam else {
        return;
    };
    let mut spaces = ipam.spaces.iter();
    let main = spaces.find(|space| space.subnet == ipam.range);
    let unreachable = main.map_or(0, |space| space.unreachable);
    let all = size(ipam.range);
    let owners = || main.into_iter().flat_map(|space| &space.peers);
    let own_id = report.mesh.as_ref().map(|mesh| mesh.id);
    let own = owners().find(|owner| Some(owner.peer) == own_id);
    let local_used = own.map_or(0, |own| own.active);
    page.all(
        "weave_ips",
        [(labels(&[("state", &"local-used")]), local_used)],
    );
    let used: u64 = owners().map(|owner| owner.active).sum();
    page.one("weave_ipam_used_addresses", used);
    page.one("weave_max_ips", all);
    let unreachable_owners = owners().filter(|owner| !owner.reachable && owner.addresses > 0);
    page.one("weave_ipam_unreachable_count", unreachable_owners.count());
    page.one("weave_ipam_unreachable_addresses", unreachable);
    page.one(
        "weave_ipam_unreachable_percentage",
        unreachable as f64 * 100.0 / all as f64,
    );
    let waiting = |kind: &str| ipam.pending.get(kind).copied().unwrap_or(0);
    page.one("weave_ipam_pending_allocates", waiting("allocate"));
    page.one("weave_ipam_pending_claims", waiting("claim"));
    page.all("weave_ipam_state", [(labels(&[("state", &ipam.state)]), 1)]);
    let owned = ipam.spaces.iter().flat_map(|space| {
        let subnet = labels(&[("subnet", &space.subnet)]);
        space.peers.iter().map(move |peer| {
            let peer_labels = peer_labels(&peer.nickname, peer.peer);
            (format!("{subnet},{peer_labels}"), peer.addresses)
        })
    });
    page.all("weave_ipam_addresses", owned);
}

fn dns(page: &mut Page, report: &Report) {
    let Some(dns) = &report.dns else {
        return;
    };
    page.one("weave_dns_entries", dns.local);
    page.one("weave_dns_reachable_entries", dns.known - dns.unreachable);
    page.one("weave_dns_unreachable_entries", dns.unreachable);
    page.one("weave_dns_tombstones", dns.tombstones);
    page.one("weave_dns_serving", u8::from(dns.listening.is_ok()));
    let counters = &dns.counters;
    let queries = counters.by_type.iter().flat_map(|(query_type, outcomes)| {
        outcomes.iter().map(move |(outcome, count)| {
            let labels = labels(&[("type", query_type), ("outcome", outcome)]);
            (labels, count)
        })
    });
    page.all("weave_dns_queries_total", queries);
    page.histogram("weave_dns_answer_seconds", &counters.answer_times);
    let failures = counters.upstream_failures.iter().map(|(server, count)| {
        let labels = labels(&[("server", server)]);
        (labels, *count)
    });
    page.all("weave_dns_upstream_failures_total", failures);
}

fn size(subnet: ipnet::IpNet) -> u128 {
    1_u128
        .checked_shl(u32::from(subnet.max_prefix_len() - subnet.prefix_len()))
        .unwrap_or(u128::MAX)
}

#[cfg(test)]
mod tests {
    use super::super::report::examples;
    use super::*;

    const HISTOGRAM: &str = "weave_dns_answer_seconds";

    #[test]
    fn used_addresses_exclude_other_subnets() {
        let mut report = examples::report();
        let spaces = &mut report.ipam.as_mut().unwrap().spaces;
        let mut other = spaces[0].clone();
        other.subnet = "10.99.0.0/24".parse().unwrap();
        spaces.push(other);
        assert!(page(&report).contains("\nweave_ipam_used_addresses 3\n"));
    }

    #[test]
    fn weave_net_metrics_count_this_peer_only() {
        let mut report = examples::report();
        report.ipam.as_mut().unwrap().spaces[0].peers[1].active = 40;
        report.dns.as_mut().unwrap().known = 50;
        let page = page(&report);
        for line in [
            "weave_ips{state=\"local-used\"} 3",
            "weave_ipam_used_addresses 43",
            "weave_ipam_unreachable_count 1",
            "weave_ipam_unreachable_addresses 524288",
            "weave_dns_entries 1",
            "weave_dns_reachable_entries 49",
        ] {
            assert!(page.lines().any(|l| l == line), "{line}: {page}");
        }
    }

    #[test]
    fn page_has_legacy_and_new_metrics() {
        let page = page(&examples::report());
        for line in [
            "weave_build_info{version=\"3.0.0\"} 1",
            "weave_connections{state=\"established\",type=\"fastdp\",encryption=\"\"} 1",
            "weave_connections{state=\"established\",type=\"fastdp\",encryption=\"yes\"} 0",
            "weave_connections{state=\"retrying\",type=\"unknown\",encryption=\"\"} 1",
            "weave_max_ips 1048576",
            "weave_ipam_unreachable_percentage 50",
            "weave_peers{reachable=\"true\"} 2",
            "weave_service_connections{service=\"shop\",network=\"ob5a0kd8tmw1\"} 7",
            "weave_service_tasks{service=\"shop\",network=\"ob5a0kd8tmw1\",ready=\"true\"} 1",
            "weave_service_tasks{service=\"shop\",network=\"ob5a0kd8tmw1\",ready=\"false\"} 1",
            "weave_segment_endpoints{segment=\"name:web\",place=\"here\"} 1",
            "weave_vxlan_sent_bytes_total{segment=\"name:web\"} 3000",
            "weave_vxlan_drops_total{segment=\"name:web\"} 0",
            "weave_connection_terminations_total 3",
            "weave_mesh_changes{peer=\"node2\",id=\"0202020202\"} 12",
            "weave_mesh_received_bytes_total 2000",
            "weave_tunnel_sent_bytes_total{peer=\"node2\",id=\"0202020202\"} 1500000",
            "weave_tunnel_handshakes_retransmitted_total{peer=\"node2\",id=\"0202020202\"} 4",
            "weave_tunnel_drops_total{peer=\"node2\",id=\"0202020202\",cause=\"replayed\"} 2",
            "weave_tunnel_drops_total{peer=\"\",id=\"\",cause=\"unknown_session\"} 1",
            "weave_dns_entries 1",
            "weave_dns_tombstones 5",
            "weave_dns_queries_total{type=\"A\",outcome=\"found\"} 3",
            "weave_dns_queries_total{type=\"other\",outcome=\"forwarded\"} 2",
            "weave_dns_answer_seconds_bucket{le=\"0.000005\"} 1",
            "weave_dns_answer_seconds_bucket{le=\"+Inf\"} 4",
            "weave_dns_answer_seconds_count 4",
            "weave_dns_upstream_failures_total{server=\"192.0.2.53:53\"} 1",
        ] {
            assert!(page.lines().any(|l| l == line), "{line}: {page}");
        }
        assert!(
            page.contains("\nweave_peer_rtt_seconds{peer=\"node2\""),
            "{page}"
        );
        assert!(!page.contains("hunter2"));
        // Each metric has its type once, before its samples.
        for line in page.lines().filter(|line| !line.starts_with('#')) {
            let name = line.split(['{', ' ']).next().unwrap();
            let name = name.strip_prefix(HISTOGRAM).map_or(name, |_| HISTOGRAM);
            let declared = format!("# TYPE {name} ");
            assert_eq!(page.matches(&declared).count(), 1, "{line}");
        }
    }

    #[test]
    fn dashboard_and_alerts_use_existing_metrics() {
        let page = page(&examples::report());
        for document in [
            include_str!("../../../examples/monitoring/grafana.json"),
            include_str!("../../../examples/monitoring/alerts.yml"),
        ] {
            let words = document.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
            let metrics: Vec<_> = words.filter(|word| word.starts_with("weave_")).collect();
            assert!(metrics.len() > 5);
            for metric in metrics {
                let declared = format!("# TYPE {metric} ");
                let is_histogram = metric.starts_with(HISTOGRAM);
                assert!(is_histogram || page.contains(&declared), "{metric}");
            }
        }
    }

    #[test]
    fn labels_are_escaped() {
        let escaped = labels(&[("a", &"x\"y\\z\n")]);
        assert_eq!(escaped, r#"a="x\"y\\z\n""#);
    }
}
