//! Warns about the hosts that this one cannot reach, with one warning for each host.

use std::cmp::Reverse;
use std::time::Duration;

use weave_common::nicknames::{Nicknames, short_list};
use weave_common::warnings::{Code, Warning, summarise};
use weave_health::{HealthStatus, LostHost, ServiceHealth};
use weave_mesh::{ConnectionState, ConnectionStatus, DialOutcome, MeshStatus, TargetStatus};

use super::render::duration;
use super::report::Report;

pub(super) fn warnings(report: &Report, mesh: &MeshStatus, names: &Nicknames) -> Vec<Warning> {
    let health = &report.health;
    if let Some(warning) = replaced_password(mesh) {
        return vec![warning];
    }

    // The oldest come first, so that another failure does not displace them from the list.
    let mut lost = Vec::from_iter(&health.lost_hosts);
    lost.sort_by_key(|host| Reverse(host.unreachable_seconds));
    let (drained, failed): (Vec<_>, Vec<_>) = lost.into_iter().partition(|host| host.drained);

    let mut warnings = Vec::new();
    warnings.extend(failed.iter().map(|host| failed_host(host, health, names)));
    warnings.extend(shut_out_hosts(mesh, names));
    warnings.extend(drained.iter().map(|host| drained_host(host, names)));
    let mut warnings = summarise(warnings);

    // A host is not cut off if all others have left or were stopped on purpose.
    let stopped = health.lost_hosts.iter().filter(|host| host.stopped);
    let excused = health.departed_hosts.len() + stopped.count();
    if (excused == 0 || excused + 1 < mesh.peers.len())
        && let Some(isolation) = isolation_warning(mesh)
    {
        let Some(first) = warnings.first_mut() else {
            return vec![isolation];
        };
        first.message += &format!("; {}", isolation.message);

        // One host is more likely to be at fault than all others.
        if mesh.peers.len() > excused + 2 {
            first.remedy = isolation.remedy;
        }
    }
    warnings
}

/// This also covers a host that a former member has admitted, and that is therefore not isolated.
fn replaced_password(mesh: &MeshStatus) -> Option<Warning> {
    let mut outcomes = mesh.dial_outcomes.iter();
    let (address, _) = outcomes.find(|(_, one)| matches!(one, DialOutcome::PasswordReplaced(_)))?;

    let message = format!(
        "the mesh at {address} has replaced this host's password, so any host that admits this one \
         may have been removed"
    );
    let remedy = "run `weave reset --force`, and launch with the password that `weave password` \
                  prints on a host of the mesh";
    Some(Warning::new(Code::HOST_REMOVED, message, remedy).outage())
}

fn failed_host(host: &LostHost, health: &HealthStatus, names: &Nicknames) -> Warning {
    let name = names.unique(host.peer);
    let (mut message, remedy) = describe(host, &name);

    let ran_there = |service: &&ServiceHealth| service.hosts.iter().any(|h| h.peer == host.peer);
    let affected = health.services.iter().filter(ran_there);
    let (lost, reduced): (Vec<_>, Vec<_>) = affected.partition(|s| s.ready() == 0);
    for (services, effect) in [
        (lost, "services that are down:"),
        (reduced, "services that still run elsewhere:"),
    ] {
        if !services.is_empty() {
            let services = short_list(services.iter().map(|service| service.name.clone()));
            message += &format!("; {effect} {services}");
        }
    }

    let remedy = format!(
        "{remedy}; if it is gone for good, start its services on another host and run `weave \
         remove {}` (in a swarm, after `docker node rm`)",
        names.argument(host.peer)
    );
    Warning::new(Code::HOST_UNREACHABLE, message, remedy)
        .about(name)
        .outage()
}

fn drained_host(host: &LostHost, names: &Nicknames) -> Warning {
    let name = names.unique(host.peer);
    let (message, remedy) = describe(host, &name);
    let message = format!("{message}; no service is affected");
    let argument = names.argument(host.peer);
    let remedy = format!("{remedy}; if it is gone for good, run `weave remove {argument}`");
    Warning::new(Code::HOST_STOPPED, message, remedy).about(name)
}

/// Returns what has happened to a host, and how to get it back.
fn describe(host: &LostHost, name: &str) -> (String, &'static str) {
    let time = duration(Duration::from_secs(host.unreachable_seconds));
    let message = format!("host {name} has been unreachable for {time}");
    if host.stopped {
        return (
            format!("{message}, since Weave Net or Docker was stopped there"),
            "start the host and Docker, and run `weave launch` there",
        );
    }
    (
        message,
        "check that the host is up, and run `weave status` there",
    )
}

/// Warns about hosts that are shut out. They do not count as lost, because their records are
/// withheld.
fn shut_out_hosts(mesh: &MeshStatus, names: &Nicknames) -> Vec<Warning> {
    // Without a password, these are nodes that have left their swarm on purpose.
    if !mesh.password {
        return Vec::new();
    }

    let mut warnings = Vec::new();
    for peer in &mesh.shut_out {
        let host = names.unique(*peer);
        let message =
            format!("host {host} is shut out, because its password differs from this one's");
        let remedy = "launch the hosts that have the wrong password with the one that `weave \
                      password` prints on the others, or run `weave remove HOST` if a host is gone \
                      for good";
        let warning = Warning::new(Code::HOST_SHUT_OUT, message, remedy);
        warnings.push(warning.about(host).outage());
    }
    warnings
}

/// Returns a warning if no connection is established and at least one attempt has failed.
///
/// A host whose first attempts are still in progress gets no warning.
fn isolation_warning(mesh: &MeshStatus) -> Option<Warning> {
    let connections = &mesh.connections;
    let is_up = |c: &ConnectionStatus| c.state == ConnectionState::Established;
    if connections.iter().any(is_up) {
        return None;
    }

    // A connection keeps its failure reason while it is being retried. A peer that has rejected
    // this host says more about the cause than one that is merely down.
    let failures = connections.iter().filter(|c| !c.reason.is_empty());
    let failed = failures.min_by_key(|c| match mesh.dial_outcomes.get(&c.address) {
        Some(DialOutcome::PasswordReplaced(_) | DialOutcome::PasswordRejected(_)) => 0,
        _ if c.state == ConnectionState::Refused => 1,
        Some(DialOutcome::Rejected(_)) => 2,
        Some(_) => 3,
        // Only targets have an outcome. A discovered address may never have worked.
        None => 4,
    })?;
    let message = format!(
        "no other host is reachable, so local containers cannot reach containers on other hosts; \
         {}: {}",
        failed.address, failed.reason
    );

    let outcome = mesh.dial_outcomes.get(&failed.address);
    if let Some(DialOutcome::PasswordRejected(_)) = outcome {
        let remedy = "launch all hosts with the same WEAVE_PASSWORD";
        return Some(Warning::new(Code::HOST_REFUSED, message, remedy).outage());
    }

    // These reasons include their remedy.
    if let Some(DialOutcome::Waiting | DialOutcome::Stranger(_)) = outcome {
        return Some(Warning::new(
            Code::HOST_ISOLATED,
            message,
            "the daemon keeps retrying",
        ));
    }

    // Swarm places tasks here as soon as the plugin runs. A node without the plugin closes the port.
    let mut nodes = mesh
        .targets
        .iter()
        .filter(|one| one.source == TargetStatus::SWARM);
    if nodes.any(|node| node.addresses.contains(&failed.address)) && !is_port_closed(&failed.reason)
    {
        let remedy = "check that the other nodes are up, and that no firewall between them blocks \
                      Weave Net's ports";
        return Some(Warning::new(Code::HOST_ISOLATED, message, remedy).outage());
    }

    let remedy = "check this host's network and `weave status hosts`, or run `weave connect \
                  --replace` if all others have left; the daemon keeps retrying";
    Some(Warning::new(Code::HOST_ISOLATED, message, remedy))
}

/// Returns whether a connection has failed with this `cause` because nothing listens on the port.
pub(crate) fn is_port_closed(cause: &str) -> bool {
    cause.contains(&format!("(os error {})", libc::ECONNREFUSED))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::report::examples;

    fn problems(report: &Report) -> Vec<Warning> {
        warnings(report, report.mesh.as_ref().unwrap(), &report.nicknames())
    }

    #[test]
    fn a_second_failure_leaves_the_warning_about_the_first_unchanged() {
        let mut report = examples::report_with_outages();
        let before = problems(&report);

        report.health.lost_hosts.push(LostHost {
            peer: report.mesh.as_ref().unwrap().peers[1].id,
            unreachable_seconds: 30,
            stopped: false,
            drained: false,
        });
        let after = problems(&report);
        assert_eq!(after[0], before[0]);
        assert_eq!(after[1].key(), ("host-unreachable", "node2"));
    }

    #[test]
    fn a_lost_host_has_one_warning_that_names_its_services() {
        let mut report = examples::report_with_outages();
        assert_eq!(
            problems(&report)[0].message,
            "host node3 has been unreachable for 1m 15s; services that are down: shop/api; \
             services that still run elsewhere: shop"
        );

        report.mesh.as_mut().unwrap().connections.remove(0);
        assert_eq!(problems(&report).len(), 1);
    }

    #[test]
    fn the_last_host_is_not_isolated_once_the_others_have_left() {
        let mut report = examples::report();
        let mesh = report.mesh.as_mut().unwrap();
        mesh.connections.remove(0);
        let other = mesh.peers[1].id;

        let while_missing = problems(&report).len();
        report.health.departed_hosts.push(other);
        assert_eq!(problems(&report).len(), while_missing - 1);
    }

    #[test]
    fn isolation_is_explained_by_a_rejection_rather_than_by_the_first_failure() {
        let mut mesh = examples::report().mesh.unwrap();
        let failure = |host, reason: &str| ConnectionStatus {
            address: ([192, 0, 2, host], 6783).into(),
            state: ConnectionState::Connecting,
            reason: reason.to_owned(),
            ..mesh.connections[0].clone()
        };
        mesh.connections = vec![failure(1, "timed out"), failure(2, "wrong password")];
        let outcome = DialOutcome::PasswordRejected("wrong password".to_owned());
        mesh.dial_outcomes = [(mesh.connections[1].address, outcome)].into();

        let warning = isolation_warning(&mesh).unwrap();
        assert!(warning.message.ends_with("wrong password"), "{warning}");
        assert!(warning.remedy.contains("WEAVE_PASSWORD"), "{warning}");
    }

    #[test]
    fn a_node_that_a_firewall_isolates_from_its_swarm_is_an_outage() {
        let refused = std::io::Error::from_raw_os_error(libc::ECONNREFUSED).to_string();
        for (source, reason, is_outage) in [
            (TargetStatus::SWARM, "timed out after 5 s", true),
            (TargetStatus::SWARM, &refused, false),
            (TargetStatus::COMMAND, "timed out after 5 s", false),
        ] {
            let mut mesh = examples::report().mesh.unwrap();
            mesh.connections.truncate(1);
            mesh.connections[0].state = ConnectionState::Retrying;
            mesh.connections[0].reason = reason.to_owned();
            mesh.targets = vec![TargetStatus {
                target: "node".to_owned(),
                source: source.to_owned(),
                addresses: vec![mesh.connections[0].address],
                error: None,
            }];

            let warning = isolation_warning(&mesh).unwrap();
            assert_eq!(
                warning == warning.clone().outage(),
                is_outage,
                "{source} {reason}"
            );
        }
    }

    #[test]
    fn isolated_host_gets_a_warning() {
        use ConnectionState::{Connecting, Established, Refused, Retrying};
        let warns = |states: &[(ConnectionState, &str)]| {
            let mut report = examples::report();
            let mesh = report.mesh.as_mut().unwrap();
            let template = mesh.connections[0].clone();
            let connection = |(state, reason): &(ConnectionState, &str)| ConnectionStatus {
                state: *state,
                reason: (*reason).to_owned(),
                ..template.clone()
            };
            mesh.connections = states.iter().map(connection).collect();
            let problems = problems(&report);
            problems
                .iter()
                .any(|p| p.message.contains("no other host is reachable"))
        };
        assert!(warns(&[(Connecting, ""), (Retrying, "timed out")]));
        assert!(warns(&[(Refused, "wrong password")]));
        assert!(warns(&[(Connecting, "timed out")]));
        assert!(!warns(&[]) && !warns(&[(Connecting, "")]));
        assert!(!warns(&[(Retrying, "timed out"), (Established, "")]));
    }
}
