//! Warns about the faults that make applications fail, on whichever host they are observed.
//!
//! Hosts gossip their observations, so an operator can see an outage from any of them. Outages are
//! derived only when the status is requested, so that an idle daemon does not scan the whole mesh.

use std::collections::{BTreeMap, BTreeSet};

use weave_common::nicknames::{Nicknames, short_list};
use weave_common::types::PeerId;
use weave_common::warnings::{Code, Warning, summarise};
use weave_health::{FaultyPath, HealthStatus};
use weave_network::PathFault;
use weave_tunnel::path::probe::BASE_PLPMTU;

use super::report::Report;
use super::{mesh_ports, service_faults};

/// Returns the outages, most severe first.
fn find(report: &Report) -> Vec<Warning> {
    let (health, names) = (&report.health, &report.nicknames());
    let paths = |fault| faulty_paths(report, names, fault);

    let mut warnings = Vec::from_iter(different_ports(report, names));
    warnings.extend(paths(PathFault::Down));
    warnings.extend(full_networks(health, names));
    warnings.extend(paths(PathFault::Lossy));
    summarise(warnings)
}

/// Returns the outages, followed by the paths that work, but only over TCP or a relay.
pub(super) fn warnings(report: &Report) -> Vec<Warning> {
    let names = report.nicknames();

    let mut warnings = Vec::from_iter(find(report).into_iter().map(Warning::outage));
    warnings.extend(service_faults::warnings(&report.health, &names));
    for fault in [PathFault::Tcp, PathFault::Relayed] {
        warnings.extend(
            faulty_paths(report, &names, fault)
                .into_iter()
                .map(Warning::symptom),
        );
    }
    warnings
}

fn different_ports(report: &Report, names: &Nicknames) -> Option<Warning> {
    let mut hosts = BTreeMap::<_, Vec<_>>::new();
    for (peer, port) in mesh_ports::all(report) {
        hosts.entry(port).or_default().push(peer);
    }
    if hosts.len() < 2 {
        return None;
    }

    let ports = short_list(hosts.into_iter().map(|(port, peers)| {
        let hosts = short_list(peers.into_iter().map(|peer| names.unique(peer)));
        format!("{port} (on {hosts})")
    }));
    let message =
        format!("hosts use different ports, which stops their containers' traffic: {ports}");
    let remedy =
        "give all hosts the same WEAVE_PORT, with `weave stop` and `weave launch --port PORT`";
    Some(Warning::new(Code::MESH_PORTS_DIFFER, message, remedy))
}

fn full_networks(health: &HealthStatus, names: &Nicknames) -> Vec<Warning> {
    let mut hosts = BTreeMap::<_, BTreeSet<_>>::new();
    for full in &health.full_networks {
        let key = (&full.network, full.usable_addresses);
        hosts
            .entry(key)
            .or_default()
            .insert(names.unique(full.peer));
    }

    let mut warnings = Vec::new();
    for ((network, size), hosts) in hosts {
        let message = format!(
            "containers cannot start, because a network has no free address: {network} (all {size} \
             in use; on {})",
            short_list(hosts)
        );
        let remedy = "stop containers that are not needed, or recreate the network with a larger \
                      --subnet or --ip-range";
        warnings.push(Warning::new(Code::NETWORK_FULL, message, remedy).about(network));
    }
    warnings
}

/// Warns about the paths that have `fault`.
fn faulty_paths(report: &Report, names: &Nicknames, fault: PathFault) -> Vec<Warning> {
    let health = &report.health;
    let ports = mesh_ports::all(report);
    let explained = hosts_with_cause(report, fault);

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
        if explained.contains(from) || explained.contains(to) {
            continue;
        }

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

    let mut paths = Vec::new();
    for ([one, other], loss) in losses {
        let ends = format!("{one} and {other}");
        paths.push(match loss {
            Some(percent) => (format!("{ends} (about {percent} %)"), ends),
            None => (ends.clone(), ends),
        });
    }

    // One blocked port slows many paths, so those share a warning.
    let port = report.setting("WEAVE_PORT").unwrap_or("WEAVE_PORT");
    if matches!(fault, PathFault::Tcp | PathFault::Relayed) && !paths.is_empty() {
        let paths = short_list(paths.into_iter().map(|(description, _)| description));
        return vec![path_warning(fault, &paths, port)];
    }

    let paths = paths.into_iter();
    Vec::from_iter(
        paths.map(|(description, ends)| path_warning(fault, &description, port).about(ends)),
    )
}

fn path_warning(fault: PathFault, paths: &str, port: &str) -> Warning {
    let open_port =
        format!("allow UDP port {port} in both directions in the firewalls between them");
    let check_size = format!(
        "{open_port}; if it is open, look for a link that drops large packets, with `ping -M do -s \
         {BASE_PLPMTU} HOST`"
    );
    match fault {
        PathFault::Down => Warning::new(
            Code::PATH_DOWN,
            format!("no container traffic gets through between {paths}"),
            format!(
                "check that both hosts are up and accept UDP port {port} on loopback, and \
                 {check_size}"
            ),
        ),
        PathFault::Lossy => Warning::new(
            Code::PATH_LOSSY,
            format!("packets are being lost between {paths}"),
            "look for a saturated or faulty link, with `mtr HOST` and `ip -s link` on both hosts",
        ),
        PathFault::Tcp => Warning::new(
            Code::PATH_SLOW,
            format!("UDP is blocked, so traffic takes a slower path over TCP between {paths}"),
            check_size,
        )
        .about("tcp"),
        PathFault::Relayed => Warning::new(
            Code::PATH_SLOW,
            format!("traffic is relayed, and so depends on a third host, between {paths}"),
            format!(
                "{open_port}; if both are behind a NAT, forward that port to one of them; if they \
                 are clients of a VPN, let its server route between them"
            ),
        )
        .about("relayed"),
    }
}

/// Returns the hosts for which another warning names the likely cause of their paths' `fault`.
fn hosts_with_cause(report: &Report, fault: PathFault) -> BTreeSet<PeerId> {
    let mut hosts = BTreeSet::new();
    if fault == PathFault::Down {
        for (peer, warning) in report.warnings_by_host() {
            if warning.is_outage && !warning.is_symptom {
                hosts.insert(peer);
            }
        }
    }

    // A host without UDP uses TCP to one other host, which relays for the rest.
    if fault == PathFault::Relayed {
        for path in &report.health.faulty_paths {
            if path.fault == PathFault::Tcp {
                hosts.extend([path.from, path.to]);
            }
        }
    }
    hosts
}

#[cfg(test)]
mod tests {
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
                "containers cannot start, because a network has no free address: web (all 5 in \
                 use; on node2)",
                "packets are being lost between node1 and node2 (about 15 %)",
                "a service keeps crashing: shop/cache (on node1)",
                "UDP is blocked, so traffic takes a slower path over TCP between node1 and node2",
            ]
        );
        assert!(
            warnings(&report)[3]
                .remedy
                .starts_with("allow UDP port 6783 ")
        );
    }

    #[test]
    fn different_ports_are_named_instead_of_a_firewall() {
        let mut report = examples::report();
        let mesh = report.mesh.as_mut().unwrap();
        mesh.peers[1].port = Some(7000);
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
