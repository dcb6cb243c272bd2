//! Traces the way from a client outside the mesh to a published port.
//!
//! No probe can be sent in the name of that client. The configuration decides whether it is
//! admitted, and a probe from this host whether a server listens.

use std::net::IpAddr;

use weave_common::paths::Paths;
use weave_common::types::PeerId;
use weave_gateway::{BackendStatus, PortStatus, loopback_client};
use weave_linux::netns::NetNs;
use weave_policy::{Decision, Traffic, Verdict};

use super::destination::Destination;
use super::probe::{self, Response};
use super::services::{Services, is_named};
use super::{StepOutcome, print_step};
use crate::cli::client::Client;
use crate::cli::error::CommandError;
use crate::cli::lifecycle::docker_host::DockerHost;
use crate::control::PolicyCommand;
use crate::status::Report;
use crate::status::render::Section;

/// A container that may get the client's connection.
struct Server<'a> {
    backend: &'a BackendStatus,
    address: IpAddr,
    target: Traffic,
}

pub(super) async fn trace(
    paths: &Paths,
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

    let report = client.sections(&[Section::Ports, Section::Health]).await?;
    let services = Services {
        report: &report,
        segments: None,
    };
    let Some((status, offset)) = find_port(&report, to) else {
        if let Some(error) = services.outage(host) {
            return Err(error);
        }
        return Err(CommandError::Failed(format!(
            "cannot tell whether {from} reaches {host} ({traffic}): the port is not in `weave \
             status ports`, and the trace does not see those of Docker's `-p`, its routing mesh \
             or other programs; see `docker ps` and `docker service ls`"
        )));
    };
    let unreachable =
        || CommandError::Unreachable(format!("{from} cannot reach {host} ({traffic})"));
    let unserved = || services.outage(&status.service).unwrap_or_else(unreachable);

    let nicknames = report.nicknames();
    let subject = format!("{} publishes {}", status.service, status.port);
    if status.open_on.is_empty() {
        print_step(
            StepOutcome::Failed,
            "port",
            &format!("{subject} on no host"),
        )?;
        return Err(unserved());
    }
    let hosts = nicknames.list(status.open_on.iter().copied());
    print_step(
        StepOutcome::Passed,
        "port",
        &format!("{subject} on {hosts}"),
    )?;

    if breaks_loopback_limits(status, from, frontend) {
        let text = "loopback addresses have the port only over IPv4, and for the host itself";
        print_step(StepOutcome::Failed, "host", text)?;
        return Err(unreachable());
    }

    if let Some(address) = frontend {
        let (outcome, text) = check_host(&report, status, address);
        print_step(outcome, "host", &text)?;
        if outcome == StepOutcome::Failed {
            return Err(unreachable());
        }
    }

    let mut source = from;
    if from.is_loopback() {
        source = loopback_client();
        let text = format!("containers see {from} as {source}");
        print_step(StepOutcome::Warning, "source", &text)?;
    }

    let mut servers = Vec::new();
    let mut verdicts = Vec::new();
    for backend in status.backends.iter().filter(|b| b.ready && b.reachable) {
        if from.is_loopback() && report.mesh.as_ref().is_some_and(|m| m.id != backend.peer) {
            continue;
        }

        let mut addresses = backend.addresses.iter().copied();
        let Some(address) = addresses.find(|own| own.is_ipv4() == from.is_ipv4()) else {
            continue;
        };
        let target = Traffic::Port(status.port.protocol, backend.target.saturating_add(offset));
        let (name, place) = (&backend.container, nicknames.unique(backend.peer));
        let text = format!("{name} on {place} serves it at {address}, port {target}");
        print_step(StepOutcome::Passed, "backend", &text)?;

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
        servers.push(Server {
            backend,
            address,
            target,
        });
    }

    if verdicts.is_empty() {
        let text = format!(
            "no reachable host has a ready container with an address in the family of {from}"
        );
        print_step(StepOutcome::Failed, "backend", &text)?;
        return Err(unserved());
    }
    if verdicts.iter().all(|verdict| *verdict == Verdict::Denied) {
        return Err(CommandError::Denied(format!(
            "network policy denies {from} access to {host} ({traffic})"
        )));
    }

    if verdicts.contains(&Verdict::Denied) {
        return Err(unreachable());
    }

    if super::print_firewall(from)? {
        return Err(CommandError::Failed(format!(
            "cannot tell whether {from} reaches {host} ({traffic}): check whether the quoted rules \
             apply to it"
        )));
    }

    let mut outcomes = probe_local_servers(paths, client, &report, &servers).await?;
    if outcomes.is_empty()
        && let Some(address) = address_to_probe(&report, status, from, frontend)
    {
        outcomes.push(probe_port(address, *traffic).await?);
    }

    if outcomes.contains(&StepOutcome::Failed) {
        return Err(CommandError::Unreachable(format!(
            "{from} cannot reach {host} ({traffic}): check that {} listens on port {} at all of \
             its addresses, or correct the label works.weave.publish",
            status.service, servers[0].target
        )));
    }
    if outcomes.is_empty() || outcomes.contains(&StepOutcome::Warning) {
        return Err(CommandError::Failed(format!(
            "cannot tell whether {from} reaches {host} ({traffic}): the port admits it, but the \
             server has not answered this host; run `weave trace` on {}",
            nicknames.unique(servers[0].backend.peer)
        )));
    }

    let text = format!("none can be sent as {from}, so the firewalls on its way are not checked");
    Ok(print_step(StepOutcome::Warning, "probe", &text)?)
}

/// Probes each server on this host from its own namespace, where no policy applies.
async fn probe_local_servers(
    paths: &Paths,
    client: &Client,
    report: &Report,
    servers: &[Server<'_>],
) -> Result<Vec<StepOutcome>, CommandError> {
    let own = report.mesh.as_ref().map(|mesh| mesh.id);
    let docker = DockerHost::connect(None, paths, client).await?;

    let mut outcomes = Vec::new();
    for server in servers.iter().filter(|s| Some(s.backend.peer) == own) {
        let name = &server.backend.container;
        let pid = docker.engine.container(name).await?.state.pid;
        let namespace = NetNs::open(format!("/proc/{pid}/ns/net"))?;

        let probe = probe::probe(server.address, server.target, None);
        let response = probe::in_namespace(&namespace, probe)?;
        let outcome = match response {
            Response::Reply(_) | Response::PingOnly => StepOutcome::Passed,
            Response::Refusal => StepOutcome::Failed,
            Response::Dropped | Response::Timeout | Response::Error(_) => StepOutcome::Warning,
        };
        let text = format!("{} inside {name}: {response}", server.target);
        print_step(outcome, "probe", &text)?;
        outcomes.push(outcome);
    }
    Ok(outcomes)
}

/// Probes the published port from this host. Silence proves nothing, because a policy that admits
/// the client may deny this host.
async fn probe_port(address: IpAddr, traffic: Traffic) -> Result<StepOutcome, CommandError> {
    let response = probe::probe(address, traffic, None).await;
    let outcome = match response {
        Response::Reply(_) => StepOutcome::Passed,
        Response::Refusal => StepOutcome::Failed,
        _ => StepOutcome::Warning,
    };

    let text = format!("{traffic} from this host to {address}: {response}");
    print_step(outcome, "probe", &text)?;
    Ok(outcome)
}

/// Returns an address at which the port is open: `frontend` if that is a host's, and otherwise
/// preferably one of this host.
fn address_to_probe(
    report: &Report,
    status: &PortStatus,
    from: IpAddr,
    frontend: Option<IpAddr>,
) -> Option<IpAddr> {
    if frontend.is_some_and(|address| owners(report, address).len() == 1) {
        return frontend;
    }

    let mesh = report.mesh.as_ref()?;
    let mut peers = Vec::from_iter(&mesh.peers);
    peers.retain(|peer| status.open_on.contains(&peer.id));
    peers.sort_by_key(|peer| peer.id != mesh.id);

    let mut addresses = peers.iter().flat_map(|p| &p.addresses).map(|a| a.ip());
    addresses.find(|own| own.is_ipv4() == from.is_ipv4() && status.port.includes(*own))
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
fn check_host(report: &Report, status: &PortStatus, address: IpAddr) -> (StepOutcome, String) {
    let owners = owners(report, address);

    // Hosts advertise only some of their addresses, and none of a NAT or a load balancer.
    let [owner] = owners[..] else {
        let text = format!("assuming that {address} leads to one of these hosts");
        return (StepOutcome::Warning, text);
    };
    let name = report.nicknames().unique(owner);
    if status.open_on.contains(&owner) {
        (StepOutcome::Passed, format!("{address} belongs to {name}"))
    } else if status.declined_by.iter().any(|d| d.peers.contains(&owner)) {
        let text = format!("{name} has declined the port; see `weave status ports`");
        (StepOutcome::Failed, text)
    } else {
        let text = format!("the port is not open on {name}; run `weave status` there");
        (StepOutcome::Failed, text)
    }
}

/// Returns the hosts that have an address.
fn owners(report: &Report, address: IpAddr) -> Vec<PeerId> {
    let mut owners = Vec::new();
    if let Some(mesh) = &report.mesh {
        for peer in &mesh.peers {
            let is_local = peer.id == mesh.id && address.is_loopback();
            if is_local || peer.addresses.iter().any(|own| own.ip() == address) {
                owners.push(peer.id);
            }
        }
    }
    owners
}

/// Finds the port that `to` means, by one of its addresses or by its service's name. Also returns
/// its offset in a range.
fn find_port<'a>(report: &'a Report, to: &Destination) -> Option<(&'a PortStatus, u16)> {
    let Traffic::Port(protocol, number) = to.traffic else {
        return None;
    };
    let address = to.host.parse().ok();
    let is_meant = |status: &&PortStatus| {
        let is_there = match address {
            Some(address) => status.port.includes(address),
            None => is_named(&status.service, &to.host),
        };
        is_there && status.port.protocol == protocol && status.port.numbers().contains(&number)
    };

    // Different services can have the port on different hosts.
    let owners = address.map_or_else(Vec::new, |address| owners(report, address));
    let status = report.ports.iter().filter(is_meant).min_by_key(|status| {
        let is_open_there = status.open_on.iter().any(|peer| owners.contains(peer));
        (!is_open_there, status.open_on.is_empty())
    })?;
    Some((status, number - status.port.first))
}
