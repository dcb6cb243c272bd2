//! Resolves names for `weave dns-lookup`.
//!
//! Networks can have the same names and even the same addresses, and the host reaches only those
//! that it has exposed.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weave_common::types::{DnsName, SegmentId};
use weave_dns::Dns;

use crate::subsystems::Subsystems;

/// Returns the addresses of a name in weaveDNS. As in a container, `NAME.NETWORK` comes first.
pub(super) fn resolve(daemon: &Subsystems, dns: &Dns, name: &DnsName) -> Vec<IpAddr> {
    let text = name.as_str();
    for (dot, _) in text.match_indices('.') {
        if let Ok(name) = text[..dot].parse()
            && let Some(segment) = segment_of(daemon, &text[dot + 1..])
        {
            let addresses = dns.lookup(&name, |on, _| on == Some(segment.as_str()));
            if !addresses.is_empty() {
                return addresses;
            }
        }
    }

    let mut exposed = BTreeSet::new();
    for attached in daemon.attachments.endpoints().borrow().values() {
        if attached.container.is_none() {
            exposed.insert(attached.segment.clone());
        }
    }
    let addresses = dns.lookup(name, |on, _| on.is_none_or(|on| exposed.contains(on)));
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
    dns.lookup(name, |_, address| {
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
