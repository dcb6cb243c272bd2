//! Resolves names for `weave dns-lookup`.
//!
//! Networks can have the same names and even the same addresses, and the host reaches only those
//! that it has exposed.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weave_common::types::{DnsName, SegmentId};
use weave_dns::{Dns, Lookup};

use super::command::ControlError;
use super::names::target;
use crate::subsystems::Subsystems;

/// Returns the addresses of a name in weaveDNS, or of the containers of `PROJECT/SERVICE` or
/// `CONTAINER@HOST`.
pub(super) fn resolve(
    daemon: &Subsystems,
    dns: &Dns,
    text: &str,
) -> Result<Vec<IpAddr>, ControlError> {
    if text.contains(['/', '@']) {
        let target = target(daemon, text)?;
        return Ok(reachable(daemon, dns, Lookup::Target(&target)));
    }

    let name = text.parse::<DnsName>();
    let name = name.map_err(|error| ControlError::Refused(error.to_string()))?;
    Ok(resolve_name(daemon, dns, &name))
}

/// As in a container, `NAME.NETWORK` comes first.
fn resolve_name(daemon: &Subsystems, dns: &Dns, name: &DnsName) -> Vec<IpAddr> {
    let text = name.as_str();
    for (dot, _) in text.match_indices('.') {
        if let Ok(name) = text[..dot].parse()
            && let Some(segment) = segment_of(daemon, &text[dot + 1..])
        {
            let addresses = dns.lookup(Lookup::Name(&name), |on, _| on == Some(segment.as_str()));
            if !addresses.is_empty() {
                return addresses;
            }
        }
    }
    reachable(daemon, dns, Lookup::Name(name))
}

/// Returns the addresses on the exposed networks if there are any, and otherwise the others.
fn reachable(daemon: &Subsystems, dns: &Dns, subject: Lookup<'_>) -> Vec<IpAddr> {
    let mut exposed = BTreeSet::new();
    for attached in daemon.attachments.endpoints().borrow().values() {
        if attached.container.is_none() {
            exposed.insert(attached.segment.clone());
        }
    }
    let addresses = dns.lookup(subject, |on, _| on.is_none_or(|on| exposed.contains(on)));
    if !addresses.is_empty() {
        return addresses;
    }

    // From the host, an address in an exposed subnet would lead to another network's container.
    let mut subnets = Vec::new();
    for segment in daemon.networks.status().segments {
        if exposed.contains(&segment.segment) {
            subnets.extend(segment.subnets);
        }
    }
    dns.lookup(subject, |_, address| {
        !subnets.iter().any(|subnet| subnet.contains(&address))
    })
}

/// Returns the segment of the network with this name, on this host or else on another.
fn segment_of(daemon: &Subsystems, name: &str) -> Option<SegmentId> {
    for network in daemon.docker.networks.borrow().iter().flatten() {
        if network.name.eq_ignore_ascii_case(name)
            && let Ok(id) = network.id.parse()
            && let Some(spec) = daemon.networks.spec(&id)
        {
            return Some(spec.segment());
        }
    }

    // A host stays on an exposed network after `docker compose down` has removed its definition.
    let directory = daemon.networks.directory();
    let remote = directory.find(name, |network| !network.segment.is_host_only())?;
    Some(remote.segment)
}
