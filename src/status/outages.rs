//! Warns about the faults that make applications fail, on whichever host they are observed.
//!
//! Hosts gossip their observations, so an operator can see an outage from any of them. Outages are
//! derived only when the status is requested, so that an idle daemon does not scan the whole mesh.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use weave_common::nicknames::Nicknames;
use weave_common::warnings::Warning;
use weave_network::PathFault;
use weave_tunnel::path::probe::BASE_PLPMTU;

use super::mesh_ports;
use super::render::{abridged, duration};
use super::report::Report;
use crate::health::{FaultyPath, HealthStatus};

/// The most hosts, services or paths that one warning names.
const MAX_NAMES: usize = 5;

/// Returns the outages, most severe first.
pub(crate) fn find(report: &Report) -> Vec<Warning> {
    let (health, names) = (&report.health, &report.nicknames());
    let paths = |fault| faulty_paths(report, names, fault);

    let warnings = [
        lost_hosts(health, names),
        shut_out_hosts(report, names),
        different_ports(report, names),
        paths(PathFault::Down),
        crashing_services(health, names),
        closed_ports(report, names),
        full_networks(health, names),
        paths(PathFault::Lossy),
    ];
    warnings.into_iter().flatten().collect()
}

/// Returns the outages, followed by the paths that work, but only over TCP or a relay.
pub(super) fn warnings(report: &Report) -> Vec<Warning> {
    let names = report.nicknames();

    let mut warnings = find(report);
    for fault in [PathFault::Tcp, PathFault::Relayed] {
        warnings.extend(faulty_paths(report, &names, fault));
    }
    warnings
}

/// Warns about hosts that are shut out. They do not count as lost, because their records are
/// withheld.
fn shut_out_hosts(report: &Report, names: &Nicknames) -> Option<Warning> {
    // Without a password, these are nodes that have left their swarm on purpose.
    let mesh = report.mesh.as_ref().filter(|mesh| mesh.password)?;
    if mesh.shut_out.is_empty() {
        return None;
    }

    let hosts = list(mesh.shut_out.iter().map(|peer| names.unique(*peer)));
    Some(Warning::new(
        format!(
            "these hosts are shut out, because their password differs from this one's: {hosts}"
        ),
        "launch the hosts that have the wrong password with the one that `weave password` prints \
         on the others, or run `weave remove HOST` if a host is gone for good",
    ).see("a-host-is-shut-out"))
}

fn different_ports(report: &Report, names: &Nicknames) -> Option<Warning> {
    let mut hosts = BTreeMap::<_, Vec<_>>::new();
    for (peer, port) in mesh_ports::all(report) {
        hosts.entry(port).or_default().push(peer);
    }
    if hosts.len() < 2 {
        return None;
    }

    let ports = list(hosts.into_iter().map(|(port, peers)| {
        let hosts = list(peers.into_iter().map(|peer| names.unique(peer)));
        format!("{port} (on {hosts})")
    }));
    let message =
        format!("hosts use different ports, which stops their containers' traffic: {ports}");
    let remedy = "give all hosts the same WEAVE_PORT, with `weave launch --port PORT`";
    Some(Warning::new(message, remedy).see("hosts-use-different-ports"))
}

fn lost_hosts(health: &HealthStatus, names: &Nicknames) -> Option<Warning> {
    let seconds = health
        .lost_hosts
        .iter()
        .map(|h| h.unreachable_seconds)
        .min()?;
    let time = duration(Duration::from_secs(seconds));
    let hosts = list(health.lost_hosts.iter().map(|h| names.unique(h.peer)));
    let mut message = match health.lost_hosts.len() {
        1 => format!("host {hosts} has been unreachable for {time}"),
        _ => format!("hosts {hosts} have been unreachable for at least {time}"),
    };

    let affected = health.services.iter().filter(|s| health.is_affected(s));
    let (lost, reduced): (Vec<_>, Vec<_>) = affected.partition(|s| s.ready() == 0);
    for (services, effect) in [
        (lost, "services that are down:"),
        (reduced, "services that still run elsewhere:"),
    ] {
        if !services.is_empty() {
            let services = list(services.iter().map(|service| service.name.clone()));
            message += &format!("; {effect} {services}");
        }
    }

    let remedy = "check that the host is up, and run `weave status` there; if it is gone for good, \
                  start its services on another host and run `weave remove HOST`";
    Some(Warning::new(message, remedy).see("a-host-is-unreachable"))
}

fn crashing_services(health: &HealthStatus, names: &Nicknames) -> Option<Warning> {
    let mut crashing = Vec::new();
    for service in &health.services {
        let peers = service.crashing_hosts();
        if !peers.is_empty() {
            let hosts = list(peers.into_iter().map(|peer| names.unique(peer)));
            crashing.push(format!("{} (on {hosts})", service.name));
        }
    }
    if crashing.is_empty() {
        return None;
    }

    Some(Warning::new(
        format!("a service keeps crashing: {}", list(crashing)),
        "on its host, find the container with `docker ps` and the cause with `docker logs \
         CONTAINER`; if it is not needed, run `docker stop CONTAINER`",
    ))
}

/// Warns about the published ports of other hosts that no host accepts. A container's own host has
/// a warning with the cause.
fn closed_ports(report: &Report, names: &Nicknames) -> Option<Warning> {
    let own = report.mesh.as_ref()?.id;

    let mut closed = Vec::new();
    for status in &report.ports {
        let serving = status.backends.iter().filter(|b| b.ready && b.reachable);
        let peers: BTreeSet<_> = serving.map(|backend| backend.peer).collect();
        let is_closed = status.open_on.is_empty() && status.taken_by.is_none();
        if is_closed && !peers.is_empty() && !peers.contains(&own) {
            let hosts = list(peers.into_iter().map(|peer| names.unique(peer)));
            closed.push(format!(
                "{} of {} (on {hosts})",
                status.port, status.service
            ));
        }
    }
    if closed.is_empty() {
        return None;
    }

    Some(
        Warning::new(
            format!("no host accepts a published port: {}", list(closed)),
            "run `weave status` on the host of the container for the cause",
        )
        .see("a-port-is-open-on-no-host"),
    )
}

fn full_networks(health: &HealthStatus, names: &Nicknames) -> Option<Warning> {
    let mut hosts = BTreeMap::<_, BTreeSet<_>>::new();
    for full in &health.full_networks {
        let key = (&full.network, full.usable_addresses);
        hosts
            .entry(key)
            .or_default()
            .insert(names.unique(full.peer));
    }
    if hosts.is_empty() {
        return None;
    }

    let networks = list(hosts.into_iter().map(|((network, size), hosts)| {
        format!("{network} (all {size} in use; on {})", list(hosts))
    }));
    Some(Warning::new(
        format!("containers cannot start, because a network has no free address: {networks}"),
        "stop containers that are not needed, or recreate the network with a larger --subnet or \
         --ip-range",
    ))
}

/// Warns about the paths that have `fault`.
fn faulty_paths(report: &Report, names: &Nicknames, fault: PathFault) -> Option<Warning> {
    let health = &report.health;
    let port = report.setting("WEAVE_PORT").unwrap_or("WEAVE_PORT");
    let ports = mesh_ports::all(report);

    // Both ends of a path usually report its fault.
    let mut losses = BTreeMap::new();
    for FaultyPath {
        from,
        to,
        loss_percent,
        ..
    } in health
        .faulty_paths
        .iter()
        .filter(|path| path.fault == fault)
    {
        // Different ports have their own warning, and no firewall is to blame.
        if ports
            .get(from)
            .zip(ports.get(to))
            .is_some_and(|(one, other)| one != other)
        {
            continue;
        }

        let mut ends = [names.unique(*from), names.unique(*to)];
        ends.sort();
        let loss = losses.entry(ends).or_default();
        *loss = (*loss_percent).max(*loss);
    }
    if losses.is_empty() {
        return None;
    }

    let paths = list(losses.into_iter().map(|([one, other], loss)| match loss {
        Some(percent) => format!("{one} and {other} (about {percent} %)"),
        None => format!("{one} and {other}"),
    }));
    let open_port =
        format!("allow UDP port {port} in both directions in the firewalls between them");
    let check_size = format!(
        "{open_port}; if it is open, look for a link that drops large packets, with `ping -M do -s \
         {BASE_PLPMTU} HOST`"
    );
    Some(match fault {
        PathFault::Down => Warning::new(
            format!("no container traffic gets through between {paths}"),
            format!("check that both hosts are up, and {check_size}"),
        )
        .see("a-peer-shows-no-route-to-host-or-timed-out"),
        PathFault::Lossy => Warning::new(
            format!("packets are being lost between {paths}"),
            "look for a saturated or faulty link, with `mtr HOST` and `ip -s link` on both hosts",
        ),
        PathFault::Tcp => Warning::new(
            format!("UDP is blocked, so traffic takes a slower path over TCP between {paths}"),
            check_size,
        )
        .see("udp-is-blocked"),
        PathFault::Relayed => Warning::new(
            format!("traffic is relayed, and so depends on a third host, between {paths}"),
            format!("{open_port}; if both are behind a NAT, forward that port to one of them"),
        ),
    })
}

fn list(names: impl IntoIterator<Item = String>) -> String {
    let mut names = Vec::from_iter(names);
    names.sort();
    abridged(&names, MAX_NAMES)
}

#[cfg(test)]
mod tests {
    use weave_common::types::PeerId;

    use super::*;
    use crate::status::report::examples;

    fn messages(report: &Report) -> Vec<String> {
        warnings(report)
            .into_iter()
            .map(|warning| warning.message)
            .collect()
    }

    #[test]
    fn a_healthy_mesh_has_no_outages() {
        assert_eq!(warnings(&examples::report()), []);
    }

    #[test]
    fn each_outage_names_its_hosts_and_services() {
        let report = examples::report_with_outages();
        assert_eq!(
            messages(&report),
            [
                "host node3 has been unreachable for 1m 15s; services that are down: shop/api; \
                 services that still run elsewhere: shop",
                "a service keeps crashing: shop/cache (on node1)",
                "containers cannot start, because a network has no free address: web (all 5 in \
                 use; on node2)",
                "packets are being lost between node1 and node2 (about 15 %)",
                "UDP is blocked, so traffic takes a slower path over TCP between node1 and node2",
            ]
        );
        assert!(
            warnings(&report)[4]
                .remedy
                .starts_with("allow UDP port 6783 ")
        );
    }

    #[test]
    fn different_ports_are_named_instead_of_a_firewall() {
        let mut report = examples::report();
        let mesh = report.mesh.as_mut().unwrap();
        mesh.peers[1].addresses[0].set_port(7000);
        let (from, to) = (mesh.id, mesh.peers[1].id);
        report.health.faulty_paths.push(FaultyPath {
            from,
            to,
            fault: PathFault::Down,
            loss_percent: None,
        });

        let [message] = &messages(&report)[..] else {
            panic!("expected one warning");
        };
        assert!(
            message.ends_with("6783 (on node1), 7000 (on node2)"),
            "{message}"
        );
        assert_eq!(mesh_ports::mismatch(&report, to), Some((6783, 7000)));
    }

    #[test]
    fn many_faulty_paths_make_one_short_warning() {
        let mut report = examples::report();
        for byte in 2..=100 {
            report.health.faulty_paths.push(FaultyPath {
                from: PeerId::from_bytes([byte; 16]),
                to: PeerId::from_bytes([1; 16]),
                fault: PathFault::Relayed,
                loss_percent: None,
            });
        }

        let [message] = &messages(&report)[..] else {
            panic!("expected one warning");
        };
        assert!(message.ends_with(" and 94 more"), "{message}");
        assert_eq!(find(&report), [], "a relayed path works");
    }
}
