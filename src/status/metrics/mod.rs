//! Renders the report in the Prometheus text format (prometheus.io, "Exposition formats").
//!
//! Metrics that existed in Weave Net 2.8 (`prog/weaver/metrics.go`) keep their labels, label values
//! and meanings, so that existing dashboards and alerts stay correct.

mod health;
mod snapshot;

use std::collections::BTreeMap;
use std::fmt;

use weave_dns::DnsCounters;
use weave_ipam::IpamStatus;
use weave_mesh::{ConnectionState, MeshCounters, MeshStatus, PeerStatus};
use weave_network::{EndpointStatus, Transport};
use weave_tunnel::{TunnelPeerStatus, TunnelStatus};

use self::snapshot::{Labels, Snapshot, labels, peer_labels};
use super::Report;
use crate::status::all_warnings;

/// Renders all metrics for `report`.
pub(super) fn page(report: &Report) -> Result<String, fmt::Error> {
    let mut metrics = Snapshot::default();

    daemon(&mut metrics, report);
    health::add(&mut metrics, report);
    if let Some(mesh) = &report.mesh {
        connections(&mut metrics, report, mesh);
        peers(&mut metrics, report, mesh);
        replica(&mut metrics, mesh);
        sessions(&mut metrics, &mesh.counters);
    }
    if let Some(status) = &report.tunnel {
        tunnel(&mut metrics, status);
    }
    segments(&mut metrics, report);
    vxlan(&mut metrics, report);
    attachments(&mut metrics, report);
    services(&mut metrics, report);
    policy(&mut metrics, report);
    published_ports(&mut metrics, report);
    if let Some(ipam) = &report.ipam {
        main_range(&mut metrics, report, ipam);
        allocator(&mut metrics, ipam);
    }
    dns(&mut metrics, report);

    metrics.encode()
}

fn daemon(metrics: &mut Snapshot, report: &Report) {
    let version = labels(&[("version", &report.version)]);
    metrics.gauges("weave_build_info", "Version of the daemon", [(version, 1)]);
    metrics.gauge(
        "weave_uptime_seconds",
        "Time since the daemon started",
        report.uptime_seconds,
    );

    metrics.gauge(
        "weave_problems",
        "Number of warnings shown by `weave status`",
        report.warnings.len(),
    );
    metrics.gauge(
        "weave_outages",
        "Number of warnings that make `weave status --check` fail",
        report.warnings.iter().filter(|w| w.is_outage).count(),
    );

    let mut own = BTreeMap::new();
    for warning in all_warnings::found_here(report) {
        let labels = labels(&[
            ("code", &warning.code),
            ("subject", &warning.subject),
            ("outage", &warning.is_outage),
        ]);
        own.insert(labels, 1);
    }
    metrics.gauges(
        "weave_warning",
        "The warnings of `weave status` that this host has found by itself",
        own,
    );

    metrics.gauge(
        "weave_rejected_settings",
        "Number of settings that were ignored because they are invalid",
        report.rejected.len(),
    );
}

fn peers(metrics: &mut Snapshot, report: &Report, mesh: &MeshStatus) {
    let reachable = mesh.peers.iter().filter(|peer| peer.reachable).count();
    let known = [
        (
            labels(&[("reachable", &false)]),
            report.current_peers().count() - reachable,
        ),
        (labels(&[("reachable", &true)]), reachable),
    ];
    metrics.gauges("weave_peers", "Known peers, including this one", known);

    let rtts = mesh.connections.iter().filter_map(|connection| {
        let labels = peer_labels(connection.nickname.as_deref()?, connection.peer?);
        Some((labels, connection.rtt?.as_secs_f64()))
    });
    metrics.gauges(
        "weave_peer_rtt_seconds",
        "Round-trip time to each directly connected peer",
        rtts,
    );

    let transports = report.transports.iter().map(|transport| {
        let peer = peer_labels(&transport.nickname, transport.peer);
        let kind = labels(&[("transport", &transport.selected.transport)]);
        ([peer, kind].concat(), 1)
    });
    metrics.gauges(
        "weave_peer_transport",
        "Transport that carries frames to each peer",
        transports,
    );
}

/// Adds the metrics of the local replica of the mesh's records.
fn replica(metrics: &mut Snapshot, mesh: &MeshStatus) {
    let peer_samples = |value: fn(&PeerStatus) -> u64| {
        let sample = move |peer: &PeerStatus| (peer_labels(&peer.nickname, peer.id), value(peer));
        mesh.peers.iter().map(sample)
    };

    metrics.gauges(
        "weave_mesh_records",
        "Records of each peer in the local replica; equal on all peers once gossip has converged",
        peer_samples(|peer| peer.records as u64),
    );
    metrics.gauges(
        "weave_mesh_changes",
        "Version of each peer's records in the local replica; converges on all peers",
        peer_samples(|peer| peer.changes),
    );
    metrics.gauge(
        "weave_mesh_tombstones",
        "Tombstones of deleted records in the local replica",
        mesh.tombstones,
    );
}

fn sessions(metrics: &mut Snapshot, counters: &MeshCounters) {
    metrics.counter(
        "weave_mesh_sessions_total",
        "Peer sessions established",
        counters.sessions,
    );
    metrics.counter(
        "weave_connection_terminations_total",
        "Peer sessions terminated",
        counters.terminations,
    );
    metrics.counter(
        "weave_mesh_sent_bytes_total",
        "Bytes sent on mesh control connections",
        counters.sent_bytes,
    );
    metrics.counter(
        "weave_mesh_received_bytes_total",
        "Bytes received on mesh control connections",
        counters.received_bytes,
    );
}

/// Writes `weave_connections` with the label values of Weave Net 2.8.
fn connections(metrics: &mut Snapshot, report: &Report, mesh: &MeshStatus) {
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
            .map(|transport| transport.selected.transport);
        let (kind, encryption) = match transport {
            Some(Transport::Vxlan) => ("fastdp", ""),
            Some(Transport::Tunnel) => ("sleeve", "yes"),
            Some(Transport::None) | None => ("unknown", ""),
        };

        // Both series exist, so that an alert on unencrypted connections sees 0 and not "no data".
        for series in ["", "yes"] {
            let labels = labels(&[("state", &state), ("type", &kind), ("encryption", &series)]);
            let count = counts.entry(labels).or_insert(0_usize);
            if series == encryption {
                *count += 1;
            }
        }
    }

    metrics.gauges(
        "weave_connections",
        "Peer connections by state, type (fastdp is VXLAN, sleeve is the tunnel) and encryption",
        counts,
    );
}

fn published_ports(metrics: &mut Snapshot, report: &Report) {
    // Services that compete for a port share its count.
    let mut samples = BTreeMap::new();
    for status in &report.ports {
        samples.insert(labels(&[("port", &status.port)]), status.over_limit);
    }
    metrics.counters(
        "weave_published_port_over_limit_total",
        "Packets of new connections that were dropped because a published port had too many",
        samples,
    );

    let mut ready = BTreeMap::new();
    for status in &report.ports {
        let labels = labels(&[("port", &status.port), ("service", &status.service)]);
        let backends = status.backends.iter().filter(|b| b.ready && b.reachable);
        *ready.entry(labels).or_insert(0) += backends.count();
    }
    metrics.gauges(
        "weave_published_port_ready_containers",
        "Ready containers on reachable hosts behind each published port",
        ready,
    );
}

fn policy(metrics: &mut Snapshot, report: &Report) {
    metrics.gauge(
        "weave_policy_endpoints",
        "Local endpoints that have a network policy",
        report.policy.protected.len(),
    );

    let mut samples = Vec::new();
    for violations in &report.policy.violations {
        let network = report.network_name(&violations.segment);
        for (reason, packets) in &violations.packets {
            let labels = labels(&[
                ("network", &network),
                ("service", &violations.service),
                ("reason", reason),
            ]);
            samples.push((labels, *packets));
        }
    }
    metrics.counters(
        "weave_policy_violations_total",
        "Packets that violated network policy or reached one of its limits",
        samples,
    );

    let denials = report.policy.outbound_denials.iter();
    metrics.counters(
        "weave_policy_outbound_denials_total",
        "Packets and DNS lookups that outbound policy denied",
        denials.map(|(service, count)| (labels(&[("service", service)]), *count)),
    );
}

fn tunnel(metrics: &mut Snapshot, tunnel: &TunnelStatus) {
    let peers: Vec<_> = tunnel
        .peers
        .iter()
        .map(|peer| (peer_labels(&peer.nickname, peer.peer), peer))
        .collect();

    tunnel_traffic(metrics, &peers);
    tunnel_handshakes(metrics, &peers);
    tunnel_drops(metrics, tunnel, &peers);
}

fn tunnel_traffic(metrics: &mut Snapshot, peers: &[(Labels, &TunnelPeerStatus)]) {
    metrics.counters(
        "weave_tunnel_sent_bytes_total",
        "Bytes sent to each peer through the tunnel",
        samples(peers, |p| p.sent.bytes),
    );
    metrics.counters(
        "weave_tunnel_sent_packets_total",
        "Datagrams sent to each peer through the tunnel",
        samples(peers, |p| p.sent.packets),
    );

    metrics.counters(
        "weave_tunnel_received_bytes_total",
        "Bytes received from each peer through the tunnel",
        samples(peers, |p| p.received.bytes),
    );
    metrics.counters(
        "weave_tunnel_received_packets_total",
        "Datagrams received from each peer through the tunnel",
        samples(peers, |p| p.received.packets),
    );

    metrics.counters(
        "weave_tunnel_relayed_bytes_total",
        "Bytes relayed to each peer on behalf of other peers",
        samples(peers, |p| p.relayed.bytes),
    );
    metrics.counters(
        "weave_tunnel_relayed_packets_total",
        "Datagrams relayed to each peer on behalf of other peers",
        samples(peers, |p| p.relayed.packets),
    );
}

fn tunnel_handshakes(metrics: &mut Snapshot, peers: &[(Labels, &TunnelPeerStatus)]) {
    metrics.counters(
        "weave_tunnel_handshakes_total",
        "Handshakes completed with each peer, including rekeys",
        samples(peers, |p| p.handshakes),
    );
    metrics.counters(
        "weave_tunnel_handshakes_retransmitted_total",
        "Handshake messages retransmitted to each peer",
        samples(peers, |p| p.handshakes_retransmitted),
    );
    metrics.counters(
        "weave_tunnel_handshakes_refused_total",
        "Handshake messages from each peer that were rejected",
        samples(peers, |p| p.handshakes_refused),
    );
}

fn tunnel_drops(
    metrics: &mut Snapshot,
    tunnel: &TunnelStatus,
    peers: &[(Labels, &TunnelPeerStatus)],
) {
    let mut drops = Vec::new();
    for (peer_labels, peer) in peers {
        for (cause, count) in &peer.drops {
            let cause = labels(&[("cause", cause)]);
            drops.push(([peer_labels.clone(), cause].concat(), *count));
        }
    }

    // All series of a metric have the same labels, so those of an unknown peer are empty.
    let without_peer = |cause: &str| labels(&[("peer", &""), ("id", &""), ("cause", &cause)]);
    for (cause, count) in &tunnel.drops {
        drops.push((without_peer(cause), *count));
    }
    if tunnel.congestion_drops > 0 {
        drops.push((without_peer("congestion"), tunnel.congestion_drops));
    }

    metrics.counters(
        "weave_tunnel_drops_total",
        "Packets dropped by the tunnel, by cause and, if known, by peer",
        drops,
    );
}

fn segments(metrics: &mut Snapshot, report: &Report) {
    let mut endpoints = Vec::new();
    for segment in &report.segments {
        let is_local = |e: &&EndpointStatus| e.local && e.segment == segment.id;
        let local = report.endpoints.iter().filter(is_local).count();

        for (place, count) in [("elsewhere", segment.remote_endpoints), ("here", local)] {
            if count > 0 {
                let labels = labels(&[("segment", &segment.id), ("place", &place)]);
                endpoints.push((labels, count));
            }
        }
    }
    metrics.gauges(
        "weave_segment_endpoints",
        "Local and remote container endpoints on each segment",
        endpoints,
    );

    let mtus = report.segments.iter().filter_map(|segment| {
        let labels = labels(&[("segment", &segment.id)]);
        Some((labels, u32::from(segment.mtu?)))
    });
    metrics.gauges(
        "weave_segment_mtu_bytes",
        "MTU of each segment's containers",
        mtus,
    );
}

fn vxlan(metrics: &mut Snapshot, report: &Report) {
    let mut vxlan = Vec::new();
    for segment in &report.segments {
        if let Some(traffic) = &segment.vxlan {
            vxlan.push((labels(&[("segment", &segment.id)]), traffic));
        }
    }

    metrics.counters(
        "weave_vxlan_sent_bytes_total",
        "Bytes sent over VXLAN, by segment",
        samples(&vxlan, |p| p.sent.bytes),
    );
    metrics.counters(
        "weave_vxlan_sent_packets_total",
        "Frames sent over VXLAN, by segment",
        samples(&vxlan, |p| p.sent.packets),
    );

    metrics.counters(
        "weave_vxlan_received_bytes_total",
        "Bytes received over VXLAN, by segment",
        samples(&vxlan, |p| p.received.bytes),
    );
    metrics.counters(
        "weave_vxlan_received_packets_total",
        "Frames received over VXLAN, by segment",
        samples(&vxlan, |p| p.received.packets),
    );

    metrics.counters(
        "weave_vxlan_drops_total",
        "VXLAN drops and errors in both directions, including unwanted multicast, by segment",
        samples(&vxlan, |p| p.dropped),
    );
}

fn attachments(metrics: &mut Snapshot, report: &Report) {
    metrics.gauge(
        "weave_attachments",
        "Addresses added by `weave attach` and `weave expose`",
        report.attachments.len(),
    );
}

fn services(metrics: &mut Snapshot, report: &Report) {
    let mut tasks: BTreeMap<Labels, usize> = BTreeMap::new();
    let mut connections: BTreeMap<Labels, usize> = BTreeMap::new();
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
            tasks.insert([service_labels.clone(), ready].concat(), count);
        }

        let open = service.backends.iter().map(|task| task.connections).sum();
        connections.insert(service_labels, open);
    }

    metrics.gauges(
        "weave_service_tasks",
        "Running tasks behind each virtual IP of a swarm service",
        tasks,
    );
    metrics.gauges(
        "weave_service_connections",
        "Connections from local containers to each virtual IP",
        connections,
    );
}

/// Adds the metrics of `IPALLOC_RANGE`, which exclude all other subnets.
fn main_range(metrics: &mut Snapshot, report: &Report, ipam: &IpamStatus) {
    let main = ipam
        .subnets
        .iter()
        .find(|status| status.subnet == ipam.range);
    let owners = main.map_or(&[][..], |status| &status.peers[..]);
    let all = size(ipam.range);

    let own_id = report.mesh.as_ref().map(|mesh| mesh.id);
    let own = owners.iter().find(|owner| Some(owner.peer) == own_id);
    let local_used = own.map_or(0, |own| own.active);
    metrics.gauges(
        "weave_ips",
        "Addresses of IPALLOC_RANGE allocated by this peer",
        [(labels(&[("state", &"local-used")]), local_used)],
    );
    let used: u64 = owners.iter().map(|owner| owner.active).sum();
    metrics.gauge(
        "weave_ipam_used_addresses",
        "Addresses of IPALLOC_RANGE allocated by all peers",
        used,
    );
    metrics.gauge("weave_max_ips", "Size of IPALLOC_RANGE", all);

    let unreachable = main.map_or(0, |status| {
        status.unreachable.try_into().unwrap_or(u64::MAX)
    });
    let unreachable_owners = owners
        .iter()
        .filter(|owner| !owner.reachable && owner.addresses > 0);
    metrics.gauge(
        "weave_ipam_unreachable_count",
        "Unreachable peers that own addresses of IPALLOC_RANGE",
        unreachable_owners.count(),
    );
    metrics.gauge(
        "weave_ipam_unreachable_addresses",
        "Addresses of IPALLOC_RANGE owned by unreachable peers",
        unreachable,
    );
    metrics.gauge(
        "weave_ipam_unreachable_percentage",
        "Percentage of IPALLOC_RANGE owned by unreachable peers",
        unreachable as f64 * 100.0 / all as f64,
    );
}

fn allocator(metrics: &mut Snapshot, ipam: &IpamStatus) {
    let waiting = |kind: &str| ipam.pending.get(kind).copied().unwrap_or(0);
    metrics.gauge(
        "weave_ipam_pending_allocates",
        "Pending address allocations",
        waiting("allocate"),
    );
    metrics.gauge(
        "weave_ipam_pending_claims",
        "Pending address claims",
        waiting("claim"),
    );

    metrics.gauges(
        "weave_ipam_state",
        "State of the IP address allocator",
        [(labels(&[("state", &ipam.state)]), 1)],
    );

    let mut owned = Vec::new();
    for status in &ipam.subnets {
        let mut subnet = labels(&[("subnet", &status.subnet)]);
        if let Some(segment) = &status.segment {
            subnet.extend(labels(&[("segment", segment)]));
        }
        for owner in &status.peers {
            let peer = peer_labels(&owner.nickname, owner.peer);
            // An IPv6 subnet can exceed the 64-bit integers that the encoder supports.
            owned.push(([subnet.clone(), peer].concat(), owner.addresses as f64));
        }
    }
    metrics.gauges(
        "weave_ipam_addresses",
        "Addresses owned by each peer, by subnet",
        owned,
    );
}

fn dns(metrics: &mut Snapshot, report: &Report) {
    let Some(dns) = &report.dns else {
        return;
    };

    metrics.gauge(
        "weave_dns_entries",
        "DNS entries registered on this peer",
        dns.local,
    );
    metrics.gauge(
        "weave_dns_reachable_entries",
        "DNS entries of all reachable peers, including this one",
        dns.known - dns.unreachable,
    );
    metrics.gauge(
        "weave_dns_unreachable_entries",
        "DNS entries of unreachable peers",
        dns.unreachable,
    );
    metrics.gauge(
        "weave_dns_tombstones",
        "Tombstones of deleted DNS entries",
        dns.tombstones,
    );

    metrics.gauge(
        "weave_dns_intercepted_containers",
        "Local containers in which weaveDNS resolves names",
        dns.intercepted,
    );
    if dns.listening.is_ok() || dns.server_required {
        metrics.gauge(
            "weave_dns_serving",
            "Whether the weaveDNS server is listening",
            u32::from(dns.listening.is_ok()),
        );
    }
    dns_queries(metrics, &dns.counters);
}

fn dns_queries(metrics: &mut Snapshot, counters: &DnsCounters) {
    let mut queries = Vec::new();
    for (query_type, outcomes) in &counters.by_type {
        for (outcome, count) in outcomes {
            let labels = labels(&[("type", query_type), ("outcome", outcome)]);
            queries.push((labels, *count));
        }
    }
    metrics.counters(
        "weave_dns_queries_total",
        "DNS queries by type and outcome",
        queries,
    );

    metrics.histogram(
        "weave_dns_answer_seconds",
        "Latency of DNS queries that were answered without forwarding",
        &counters.answer_times,
    );

    let failures = counters.upstream_failures.iter().map(|(server, count)| {
        let labels = labels(&[("server", server)]);
        (labels, *count)
    });
    metrics.counters(
        "weave_dns_upstream_failures_total",
        "Forwarded queries that failed, by upstream server",
        failures,
    );
}

/// Reads one counter from each of several labelled objects.
fn samples<T>(
    objects: &[(Labels, &T)],
    value: fn(&T) -> u64,
) -> impl Iterator<Item = (Labels, u64)> {
    objects
        .iter()
        .map(move |(labels, object)| (labels.clone(), value(object)))
}

/// Returns the number of addresses in a subnet, saturating at the largest value of a gauge.
fn size(subnet: ipnet::IpNet) -> u64 {
    let host_bits = u32::from(subnet.max_prefix_len() - subnet.prefix_len());
    1_u64.checked_shl(host_bits).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::super::report::examples;
    use super::*;

    const HISTOGRAM: &str = "weave_dns_answer_seconds";

    #[test]
    fn used_addresses_exclude_other_subnets() {
        let mut report = examples::report();
        let subnets = &mut report.ipam.as_mut().unwrap().subnets;
        let mut other = subnets[0].clone();
        other.subnet = "10.99.0.0/24".parse().unwrap();
        subnets.push(other);
        assert!(
            page(&report)
                .unwrap()
                .contains("\nweave_ipam_used_addresses 3\n")
        );
    }

    #[test]
    fn weave_net_metrics_count_this_peer_only() {
        let mut report = examples::report();
        report.ipam.as_mut().unwrap().subnets[0].peers[1].active = 40;
        report.dns.as_mut().unwrap().known = 50;
        let page = page(&report).unwrap();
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
        let page = page(&examples::report()).unwrap();
        for line in [
            "weave_build_info{version=\"3.0.0\"} 1",
            "weave_connections{state=\"established\",type=\"fastdp\",encryption=\"\"} 1",
            "weave_connections{state=\"established\",type=\"fastdp\",encryption=\"yes\"} 0",
            "weave_connections{state=\"retrying\",type=\"unknown\",encryption=\"\"} 1",
            "weave_max_ips 1048576",
            "weave_ipam_unreachable_percentage 50.0",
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
            "weave_dns_answer_seconds_bucket{le=\"5e-06\"} 1",
            "weave_dns_answer_seconds_bucket{le=\"+Inf\"} 4",
            "weave_dns_answer_seconds_count 4",
            "# TYPE weave_dns_queries_total counter",
            "# TYPE weave_build_info gauge",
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
    fn each_outage_has_a_metric() {
        let page = page(&examples::report_with_outages()).unwrap();
        for line in [
            r#"weave_peer_lost{peer="node3",id="0303030303"} 1"#,
            r#"weave_service_lost{service="shop/api"} 1"#,
            r#"weave_service_crashing_containers{service="shop/cache"} 1"#,
            r#"weave_peer_path_fault{peer="node2",id="0202020202",fault="lossy"} 1"#,
            r#"weave_network_used_addresses{network="web"} 3"#,
            r#"weave_service_containers{service="shop/db",ready="true"} 1"#,
        ] {
            assert!(page.lines().any(|l| l == line), "{line}: {page}");
        }
    }

    #[test]
    fn dashboard_and_alerts_use_existing_metrics() {
        let page = page(&examples::report_with_outages()).unwrap();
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
        let mut report = examples::report();
        report.version = "x\"y\\z\n".to_owned();
        let page = page(&report).unwrap();
        assert!(page.contains(r#"{version="x\"y\\z\n"} 1"#), "{page}");
    }
}
