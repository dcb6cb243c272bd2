//! The report as Prometheus reads it (prometheus.io, "Exposition formats", text).
//!
//! Metrics that existed in Weave Net 2.8 (`prog/weaver/metrics.go`) keep their labels, label values
//! and meanings, so that existing dashboards and alerts stay correct.

mod page;

use std::collections::BTreeMap;

use self::page::{Page, labels, of_peer};
use super::Report;
use crate::gather::Gather;
use crate::mesh::{ConnectionState, MeshStatus, PeerStatus};
use crate::network::EndpointStatus;
use crate::network::transport::Transport;

/// All metrics: name, type and description.
const METRICS: &str = "
weave_build_info gauge The daemon's version.
weave_uptime_seconds gauge How long the daemon has been running.
weave_problems gauge Things that are not as they should be, as `weave status` shows them.
weave_rejected_settings gauge Settings that are not obeyed.
weave_connections gauge Peer connections by state, type (fastdp is VXLAN, sleeve is the tunnel) and encryption.
weave_peers gauge Known peers, this one among them.
weave_peer_rtt_seconds gauge The time that a peer takes to answer.
weave_peer_transport gauge How frames reach each peer.
weave_mesh_records gauge Records that are known of each peer; alike on all peers once updates have spread.
weave_mesh_changes gauge Changes that are known of each peer's records; alike on all peers once updates have spread.
weave_mesh_tombstones gauge Tombstones: removed records of which others may still have to be told.
weave_mesh_sessions_total counter Sessions with peers that came about.
weave_connection_terminations_total counter Sessions with peers that ended.
weave_mesh_sent_bytes_total counter Bytes that the mesh's own connections sent.
weave_mesh_received_bytes_total counter Bytes that the mesh's own connections received.
weave_tunnel_sent_bytes_total counter Bytes that the tunnel sent to each peer.
weave_tunnel_sent_packets_total counter Datagrams that the tunnel sent to each peer.
weave_tunnel_received_bytes_total counter Bytes that the tunnel received from each peer.
weave_tunnel_received_packets_total counter Datagrams that the tunnel received from each peer.
weave_tunnel_relayed_bytes_total counter Bytes that the tunnel passed on to each peer for others.
weave_tunnel_relayed_packets_total counter Datagrams that the tunnel passed on to each peer for others.
weave_tunnel_handshakes_total counter How often keys were agreed on with each peer: the first time, and to replace them.
weave_tunnel_handshakes_retransmitted_total counter Messages of handshakes that were sent again to each peer.
weave_tunnel_handshakes_refused_total counter Messages of handshakes from each peer that were refused.
weave_tunnel_drops_total counter Packets that the tunnel dropped, by peer where they belong to one, and by cause.
weave_segment_endpoints gauge Containers' endpoints on each segment, on this host and elsewhere.
weave_segment_mtu_bytes gauge The largest IP packet that containers of a segment may send.
weave_vxlan_sent_bytes_total counter Bytes of a segment's frames that VXLAN sent to other hosts.
weave_vxlan_sent_packets_total counter A segment's frames that VXLAN sent to other hosts.
weave_vxlan_received_bytes_total counter Bytes of a segment's frames that came from other hosts through VXLAN.
weave_vxlan_received_packets_total counter A segment's frames that came from other hosts through VXLAN.
weave_vxlan_drops_total counter A segment's frames that VXLAN could not send, or not use.
weave_attachments gauge Addresses that operators attached beside Docker.
weave_service_tasks gauge Running tasks behind each virtual address of a swarm service.
weave_service_connections gauge Connections of this host's containers through each virtual address.
weave_ips gauge Addresses of IPALLOC_RANGE that this peer has allocated.
weave_ipam_used_addresses gauge Addresses of IPALLOC_RANGE that all peers together have allocated.
weave_max_ips gauge Addresses in IPALLOC_RANGE.
weave_ipam_unreachable_count gauge Unreachable peers that own addresses of IPALLOC_RANGE.
weave_ipam_unreachable_addresses gauge Addresses of IPALLOC_RANGE owned by unreachable peers.
weave_ipam_unreachable_percentage gauge Addresses that belong to peers which cannot be reached, in percent of the range.
weave_ipam_pending_allocates gauge Requests for an address that wait.
weave_ipam_pending_claims gauge Claims of an address that wait.
weave_ipam_state gauge The state of address allocation.
weave_ipam_addresses gauge Addresses that each peer owns.
weave_dns_entries gauge DNS entries registered on this peer.
weave_dns_reachable_entries gauge DNS entries of all reachable peers, including this one.
weave_dns_unreachable_entries gauge Addresses of names that are not answered, as their hosts cannot be reached.
weave_dns_tombstones gauge Records of names that are gone, of which others may still have to be told.
weave_dns_serving gauge Whether names are served.
weave_dns_queries_total counter Queries by what they asked for and what came of them.
weave_dns_answer_seconds histogram How long answers took that are this server's own.
weave_dns_upstream_failures_total counter How often each of the host's own servers was asked and did not answer.
";

/// All metrics of a report.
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
        let alike = mesh.peers.iter().filter(|peer| peer.reachable == reachable);
        (labels(&[("reachable", &reachable)]), alike.count())
    };
    page.all("weave_peers", [false, true].map(known));
    let rtts = mesh.connections.iter().filter_map(|connection| {
        let labels = of_peer(connection.nickname.as_deref()?, connection.peer?);
        Some((labels, connection.rtt?.as_secs_f64()))
    });
    page.all("weave_peer_rtt_seconds", rtts.gather::<BTreeMap<_, _>>());
    let transports = report.transports.iter().map(|transport| {
        let peer = of_peer(&transport.nickname, transport.peer);
        let kind = labels(&[("transport", &transport.route.transport)]);
        (format!("{peer},{kind}"), 1)
    });
    page.all("weave_peer_transport", transports);
    let of_peers = |value: fn(&PeerStatus) -> u64| {
        let sample = move |peer: &PeerStatus| (of_peer(&peer.nickname, peer.id), value(peer));
        mesh.peers.iter().map(sample)
    };
    page.all("weave_mesh_records", of_peers(|peer| peer.records as u64));
    page.all("weave_mesh_changes", of_peers(|peer| peer.changes));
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
    let peers = tunnel.peers.iter();
    let peers = peers.map(|peer| (of_peer(&peer.nickname, peer.peer), peer));
    let peers: Vec<_> = peers.collect();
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
    let drops = peers.iter().flat_map(|(of_peer, peer)| {
        peer.drops.iter().map(move |(cause, count)| {
            let cause = labels(&[("cause", cause)]);
            (format!("{of_peer},{cause}"), *count)
        })
    });
    let of_nobody = tunnel.drops.iter().map(|(cause, count)| {
        let labels = labels(&[("peer", &""), ("id", &""), ("cause", cause)]);
        (labels, *count)
    });
    page.all("weave_tunnel_drops_total", drops.chain(of_nobody));
}

fn segments(page: &mut Page, report: &Report) {
    let endpoints = report.segments.iter().flat_map(|segment| {
        let is_here = |e: &&EndpointStatus| e.local && e.segment == segment.id;
        let here = report.endpoints.iter().filter(is_here).count();
        let counts = [("elsewhere", segment.endpoints_elsewhere), ("here", here)];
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
    let of_vxlan = report.segments.iter().filter_map(|segment| {
        let labels = labels(&[("segment", &segment.id)]);
        Some((labels, segment.vxlan.as_ref()?))
    });
    page.each(
        &of_vxlan.collect::<Vec<_>>(),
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
        let of_service = labels(&[("service", &service.service), ("network", &network)]);
        let ready = service
            .backends
            .iter()
            .filter(|task| task.is_ready())
            .count();
        for (is_ready, count) in [(true, ready), (false, service.backends.len() - ready)] {
            let ready = labels(&[("ready", &is_ready)]);
            tasks.insert(format!("{of_service},{ready}"), count);
        }
        let open = service.backends.iter().map(|task| task.connections).sum();
        connections.insert(of_service, open);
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
            let of_peer = of_peer(&peer.nickname, peer.peer);
            (format!("{subnet},{of_peer}"), peer.addresses)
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
    let queries = counters.by_type.iter().flat_map(|(asked, outcomes)| {
        outcomes.iter().map(move |(outcome, count)| {
            let labels = labels(&[("type", asked), ("outcome", outcome)]);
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
    fn addresses_of_other_subnets_do_not_fill_the_range() {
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
    fn a_report_has_weave_net_s_metrics_and_ours() {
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
    fn dashboard_and_alerts_ask_for_what_there_is() {
        let page = page(&examples::report());
        for document in [
            include_str!("../../docs/grafana.json"),
            include_str!("../../docs/alerts.yml"),
        ] {
            let words = document.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
            let metrics: Vec<_> = words.filter(|word| word.starts_with("weave_")).collect();
            assert!(metrics.len() > 5);
            for metric in metrics {
                let declared = format!("# TYPE {metric} ");
                let of_histogram = metric.starts_with(HISTOGRAM);
                assert!(of_histogram || page.contains(&declared), "{metric}");
            }
        }
    }

    #[test]
    fn labels_are_escaped() {
        let escaped = labels(&[("a", &"x\"y\\z\n")]);
        assert_eq!(escaped, r#"a="x\"y\\z\n""#);
    }
}
