//! Traces the way from a client outside the mesh to a published port.
//!
//! No probe can be sent in the name of that client, so this only explains the configuration.

use std::net::IpAddr;

use super::destination::Destination;
use super::{Outcome, list, print_step};
use crate::cli::client::Client;
use crate::cli::error::CommandError;
use crate::control::PolicyCommand;
use crate::gateway::PortStatus;
use crate::policy::{Decision, Traffic, Verdict};
use crate::status::render::Section;

pub(super) async fn trace(
    client: &Client,
    from: IpAddr,
    to: &Destination,
) -> Result<(), CommandError> {
    let Destination { host, traffic } = to;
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

    let mut verdicts = Vec::new();
    for backend in status.backends.iter().filter(|backend| backend.ready) {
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
            from,
            to: address,
            traffic: target,
        };
        let Decision { verdict, reason } = client.policy(decide).await?;
        let (outcome, summary) = super::summarise(verdict);
        print_step(outcome, "policy", &format!("{summary}: {reason}"))?;
        verdicts.push(verdict);
    }

    if verdicts.is_empty() {
        let text = format!("no container with an address in the family of {from} is ready");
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

/// Returns whether `to` is the port of `status`, at one of its addresses or with its service's name.
fn is_meant(status: &PortStatus, to: &Destination) -> bool {
    let port = status.port;
    let is_there = match to.host.parse() {
        Ok(address) => port.includes(address),
        Err(_) => status.service == to.host || status.service.ends_with(&format!("/{}", to.host)),
    };
    is_there && status.taken_by.is_none() && to.traffic == Traffic::Port(port.protocol, port.number)
}
