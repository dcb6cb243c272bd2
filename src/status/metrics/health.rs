//! The metrics of services, of the paths between hosts, and of outages.
//!
//! A host exports its own share of each, so that the series of a mesh can be summed. Only what a
//! dead host cannot export, or what takes two hosts to see, is exported by all.

use weave_health::{AddressUsage, HealthStatus};

use super::snapshot::{Snapshot, labels, peer_labels};
use crate::status::Report;

pub(super) fn add(metrics: &mut Snapshot, report: &Report) {
    containers(metrics, report);
    outages(metrics, report);
    paths(metrics, report);
    addresses(metrics, &report.health);
}

fn containers(metrics: &mut Snapshot, report: &Report) {
    let own_id = report.mesh.as_ref().map(|mesh| mesh.id);

    let mut samples = Vec::new();
    let mut crashing = Vec::new();
    for service in &report.health.services {
        for host in service
            .hosts
            .iter()
            .filter(|host| Some(host.peer) == own_id)
        {
            for (ready, count) in [(true, host.ready), (false, host.containers - host.ready)] {
                samples.push((
                    labels(&[("service", &service.name), ("ready", &ready)]),
                    count,
                ));
            }
            if host.crashing > 0 {
                crashing.push((labels(&[("service", &service.name)]), host.crashing));
            }
        }
    }
    metrics.gauges(
        "weave_service_containers",
        "Containers of each service that run on this host, or should",
        samples,
    );
    metrics.gauges(
        "weave_service_crashing_containers",
        "Containers of each service on this host that keep crashing",
        crashing,
    );
}

fn outages(metrics: &mut Snapshot, report: &Report) {
    let (health, names) = (&report.health, report.nicknames());

    let hosts = health.lost_hosts.iter();
    metrics.gauges(
        "weave_peer_lost",
        "Peers that have been unreachable for longer than a restart takes",
        hosts.map(|host| (peer_labels(&names.get(host.peer), host.peer), 1)),
    );
    let failing = health.services.iter().filter(|one| one.has_outage());
    metrics.gauges(
        "weave_service_outage",
        "Services that keep failing, lack tasks, or have no container that works",
        failing.map(|service| (labels(&[("service", &service.name)]), 1)),
    );
    metrics.gauges(
        "weave_service_lost",
        "Services that ran on a lost peer, and have no ready container elsewhere",
        health
            .lost_services()
            .map(|service| (labels(&[("service", &service.name)]), 1)),
    );
}

fn paths(metrics: &mut Snapshot, report: &Report) {
    let (own_id, names) = (report.mesh.as_ref().map(|mesh| mesh.id), report.nicknames());

    let mut faults = Vec::new();
    for path in &report.health.faulty_paths {
        if Some(path.from) == own_id {
            let peer = peer_labels(&names.get(path.to), path.to);
            faults.push(([peer, labels(&[("fault", &path.fault)])].concat(), 1));
        }
    }
    metrics.gauges(
        "weave_peer_path_fault",
        "Lasting faults of the path to each peer: down, lossy, tcp or relayed",
        faults,
    );

    let peers = report.tunnel.iter().flat_map(|tunnel| &tunnel.peers);
    let losses = peers.filter_map(|peer| {
        let ratio = f64::from(peer.loss_percent?) / 100.0;
        Some((peer_labels(&peer.nickname, peer.peer), ratio))
    });
    metrics.gauges(
        "weave_peer_loss_ratio",
        "Share of the last 100 probes to each peer that got no reply",
        losses,
    );
}

fn addresses(metrics: &mut Snapshot, health: &HealthStatus) {
    let samples = |value: fn(&AddressUsage) -> u64| {
        let all = health.addresses.iter();
        all.map(move |usage| (labels(&[("network", &usage.network)]), value(usage)))
    };

    metrics.gauges(
        "weave_network_usable_addresses",
        "IPv4 addresses that this host can assign on each network",
        samples(|usage| usage.usable_addresses),
    );
    metrics.gauges(
        "weave_network_used_addresses",
        "Those of the usable addresses that containers on any host have",
        samples(|usage| usage.used_addresses),
    );
}
