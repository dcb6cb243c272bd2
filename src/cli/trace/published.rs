//! Traces the way from a client outside the mesh to a published port.
//!
//! No probe can be sent in the name of that client, so this only explains the configuration.

use std::net::IpAddr;

use super::destination::Destination;
use super::{Outcome, list, print_step};
use crate::cli::client::Client;
use crate::cli::error::CommandError;
use crate::control::PolicyCommand;
use crate::gateway::{PortStatus, loopback_client};
use crate::policy::{Decision, Traffic, Verdict};
use crate::status::Report;
use crate::status::render::Section;

pub(super) async fn trace(
    client: &Client,
    from: IpAddr,
    to: &Destination,
) -> Result<(), CommandError> {
    let Destination { host, traffic } = to;
    let frontend = host.parse::<IpAddr>().ok();
    if frontend.is_some_and(|address| address.is_ipv4() != from.is_ipv4()) {
        return Err(CommandError::Usage(format!(
            "{from} and {host} have different IP versions; use two addresses of the same"
        )));
    }

    let report = client.sections(&[Section::Ports]).await?;
    let Some(status) = report.ports.iter().find(|status| is_meant(status, to)) else {
        return Err(CommandError::Unreachable(format!(
            "{traffic} is not published at {host}; a trace from an address leads to a host's \
             address or a service with one of the ports in `weave status ports`"
        )));
    };
    let unreachable =
        || CommandError::Unreachable(format!("{from} cannot reach {host} ({traffic})"));

    let nicknames = report.nicknames();
    let subject = format!("{} publishes {}", status.service, status.port);
    if status.open_on.is_empty() {
        print_step(Outcome::Failed, "port", &format!("{subject} on no host"))?;
        return Err(unreachable());
    }
    let hosts = list(status.open_on.iter().map(|peer| nicknames.unique(*peer)));
    print_step(Outcome::Passed, "port", &format!("{subject} on {hosts}"))?;

    if breaks_loopback_limits(status, from, frontend) {
        let text = "of the loopback addresses, only 127.0.0.1 has the port, for the host itself";
        print_step(Outcome::Failed, "host", text)?;
        return Err(unreachable());
    }

    if let Some(address) = frontend {
        let (outcome, text) = check_host(&report, status, address);
        print_step(outcome, "host", &text)?;
        if outcome == Outcome::Failed {
            return Err(unreachable());
        }
    }

    let mut source = from;
    if from.is_loopback() {
        source = loopback_client();
        let text = format!("containers see {from} as {source}");
        print_step(Outcome::Warning, "source", &text)?;
    }

    let mut verdicts = Vec::new();
    for backend in status.backends.iter().filter(|b| b.ready && b.reachable) {
        let mut addresses = backend.addresses.iter().copied();
        let Some(address) = addresses.find(|own| own.is_ipv4() == from.is_ipv4()) else {
            continue;
        };
        let target = Traffic::Port(status.port.protocol, backend.target);
        let (name, place) = (&backend.container, nicknames.unique(backend.peer));
        let text = format!("{name} on {place} serves it at {address}, port {target}");
        print_step(Outcome::Passed, "backend", &text)?;

        let decide = PolicyCommand::Decide {
            segment: status.segment.clone(),
            from: source,
            to: address,
            traffic: target,
        };
        let Decision { verdict, reason } = client.policy(decide).await?;
        let (outcome, summary) = super::summarise(verdict);
        print_step(outcome, "policy", &format!("{summary}: {reason}"))?;
        verdicts.push(verdict);
    }

    if verdicts.is_empty() {
        let text = format!(
            "no reachable host has a ready container with an address in the family of {from}"
        );
        print_step(Outcome::Failed, "backend", &text)?;
        return Err(unreachable());
    }
    if verdicts.contains(&Verdict::Denied) {
        return Err(CommandError::Denied(format!(
            "network policy denies {from} access to {host} ({traffic})"
        )));
    }
    Ok(())
}

/// Returns whether the client is at `::1`, or tries to reach a loopback address from elsewhere.
fn breaks_loopback_limits(status: &PortStatus, from: IpAddr, frontend: Option<IpAddr>) -> bool {
    if from.is_loopback() {
        return from.is_ipv6();
    }

    let of_entry = status.port.subnet.map(|subnet| subnet.addr());
    frontend.or(of_entry).is_some_and(|to| to.is_loopback())
}

/// Checks that `address` belongs to a host on which the port is open.
fn check_host(report: &Report, status: &PortStatus, address: IpAddr) -> (Outcome, String) {
    let mut owners = Vec::new();
    if let Some(mesh) = &report.mesh {
        for peer in &mesh.peers {
            let is_local = peer.id == mesh.id && address.is_loopback();
            if is_local || peer.addresses.iter().any(|own| own.ip() == address) {
                owners.push(peer.id);
            }
        }
    }

    // Hosts advertise only some of their addresses, and none of a NAT or a load balancer.
    let [owner] = owners[..] else {
        let text = format!("assuming that {address} leads to one of these hosts");
        return (Outcome::Warning, text);
    };
    let name = report.nicknames().unique(owner);
    if status.open_on.contains(&owner) {
        (Outcome::Passed, format!("{address} belongs to {name}"))
    } else {
        let text = format!("the port is not open on {name}; run `weave status` there");
        (Outcome::Failed, text)
    }
}

/// Returns whether `to` is the port of `status`, at one of its addresses or with its service's name.
fn is_meant(status: &PortStatus, to: &Destination) -> bool {
    let port = status.port;
    let is_there = match to.host.parse() {
        Ok(address) => port.includes(address),
        Err(_) => status.service == to.host || status.service.ends_with(&format!("/{}", to.host)),
    };
    is_there && status.taken_by.is_none() && to.traffic == Traffic::Port(port.protocol, port.number)
}
