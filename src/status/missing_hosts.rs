//! Warns about the hosts that this one cannot reach, with one warning for each cause.

use std::time::Duration;

use weave_common::nicknames::{Nicknames, short_list};
use weave_common::warnings::{Code, Warning};
use weave_health::{HealthStatus, LostHost};
use weave_mesh::{ConnectionState, ConnectionStatus, DialOutcome, MeshStatus};

use super::render::duration;
use super::report::Report;

pub(super) fn warnings(report: &Report, mesh: &MeshStatus, names: &Nicknames) -> Vec<Warning> {
    let health = &report.health;
    if let Some(warning) = replaced_password(mesh) {
        return vec![warning];
    }

    let mut warnings = Vec::new();
    warnings.extend(lost_hosts(health, names));
    warnings.extend(shut_out_hosts(report, names).map(Warning::outage));
    warnings.extend(drained_hosts(health, names));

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

fn lost_hosts(health: &HealthStatus, names: &Nicknames) -> Option<Warning> {
    let hosts = Vec::from_iter(health.lost_hosts.iter().filter(|host| !host.drained));
    let (mut message, remedy) = describe(&hosts, names)?;

    let affected = health.services.iter().filter(|s| health.is_affected(s));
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
         remove HOST`"
    );
    let subject = names.list(hosts.iter().map(|host| host.peer));
    Some(
        Warning::new(Code::HOST_UNREACHABLE, message, remedy)
            .about(subject)
            .outage(),
    )
}

fn drained_hosts(health: &HealthStatus, names: &Nicknames) -> Option<Warning> {
    let hosts = Vec::from_iter(health.lost_hosts.iter().filter(|host| host.drained));
    let (message, remedy) = describe(&hosts, names)?;
    let message = format!("{message}; no service is affected");
    let remedy = format!("{remedy}; if it is gone for good, run `weave remove HOST`");
    let subject = names.list(hosts.iter().map(|host| host.peer));
    Some(Warning::new(Code::HOST_STOPPED, message, remedy).about(subject))
}

/// Returns what has happened to the hosts and how to get them back, unless there are none.
fn describe(lost: &[&LostHost], names: &Nicknames) -> Option<(String, &'static str)> {
    let seconds = lost.iter().map(|host| host.unreachable_seconds).min()?;
    let time = duration(Duration::from_secs(seconds));
    let hosts = names.list(lost.iter().map(|host| host.peer));
    let message = match lost.len() {
        1 => format!("host {hosts} has been unreachable for {time}"),
        _ => format!("hosts {hosts} have been unreachable for at least {time}"),
    };

    if lost.iter().all(|host| host.stopped) {
        return Some((
            format!("{message}, since Weave Net or Docker was stopped there"),
            "start the host and Docker, and run `weave launch` there",
        ));
    }
    Some((
        message,
        "check that the host is up, and run `weave status` there",
    ))
}

/// Warns about hosts that are shut out. They do not count as lost, because their records are
/// withheld.
fn shut_out_hosts(report: &Report, names: &Nicknames) -> Option<Warning> {
    // Without a password, these are nodes that have left their swarm on purpose.
    let mesh = report.mesh.as_ref().filter(|mesh| mesh.password)?;
    if mesh.shut_out.is_empty() {
        return None;
    }

    let hosts = names.list(mesh.shut_out.iter().copied());
    let message = format!(
        "these hosts are shut out, because their password differs from this one's: {hosts}"
    );
    let remedy = "launch the hosts that have the wrong password with the one that `weave password` \
                  prints on the others, or run `weave remove HOST` if a host is gone for good";
    Some(Warning::new(Code::HOST_SHUT_OUT, message, remedy).about(hosts))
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

    let remedy = "check this host's network and `weave status hosts`, or run `weave connect \
                  --replace` if all others have left; the daemon keeps retrying";
    Some(Warning::new(Code::HOST_ISOLATED, message, remedy))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::report::examples;

    fn problems(report: &Report) -> Vec<Warning> {
        warnings(report, report.mesh.as_ref().unwrap(), &report.nicknames())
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
