//! Warnings about packets that were dropped for a reason that no rule of the user shows.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use humantime::format_duration;
use ipnet::IpNet;
use weave_common::types::EndpointId;
use weave_common::warnings::{Code, Warning};

use super::{Local, PolicyState};
use crate::counters::{Reason, Subject};
use crate::flows::RecentViolation;
use crate::ruleset::{DATAGRAM_TIMEOUT, MAX_REQUESTS, TCP_TIMEOUT};
use crate::workload::ADDRESSES;

/// Maximum number of addresses that a warning lists.
const MAX_LISTED: usize = 4;

/// How long before or after an endpoint's removal its last packets may be noticed. Counters are
/// read every ten seconds, and a busy Docker can take twice as long to remove the endpoint.
const LEAVING_WINDOW: Duration = Duration::from_secs(30);

impl PolicyState {
    /// Replaces the addresses that each local endpoint's container has been given on any network.
    pub(crate) fn handle_assigned_addresses(
        &mut self,
        addresses: BTreeMap<EndpointId, Vec<IpNet>>,
    ) {
        self.assigned_addresses = addresses;
    }

    /// Returns whether a counter is of packets that this host has forwarded from the address of a
    /// local endpoint, which was removed at about the time when they were `seen`.
    ///
    /// Docker sets an interface down before it removes the address. In between, open sockets use
    /// the container's default route, and a host that exposes the network routes them back to it.
    pub(crate) fn is_from_leaving_container(&self, subject: &Subject, seen: Instant) -> bool {
        let Subject::Spoofed { port, address } = subject else {
            return false;
        };
        let Some(host) = self.local.get(port).filter(|local| local.port.is_host()) else {
            return false;
        };

        self.departed.iter().any(|old| {
            old.port.is_some()
                && old.party.segment == host.party.segment
                && old.party.addresses.contains(address)
                && seen < old.at + LEAVING_WINDOW
                && old.at < seen + LEAVING_WINDOW
        })
    }

    /// Returns the warnings for the counters that have grown recently.
    pub(crate) fn violation_warnings(&self, recent: &[RecentViolation]) -> Vec<Warning> {
        let mut warnings = Vec::new();
        for violation in recent {
            let Subject::Total { port, reason } = &violation.subject else {
                continue;
            };
            let Some(local) = self.local.get(port) else {
                continue;
            };

            match reason {
                Reason::Spoofed => warnings.extend(self.spoofing_warning(local, port, recent)),
                Reason::Unrecorded => warnings.push(unrecorded(local)),
                Reason::Late => warnings.push(late(local)),
                Reason::Denied | Reason::Audited | Reason::Unverified | Reason::Malformed => {}
            }
        }
        warnings
    }

    /// Returns the warning about a port's spoofed packets, unless they all came from sockets that
    /// have kept an address after their container has joined or left a network. The host is only
    /// reported for the addresses of others in its subnets.
    fn spoofing_warning(
        &self,
        local: &Local,
        port: &str,
        recent: &[RecentViolation],
    ) -> Option<Warning> {
        let assigned = self.assigned_addresses.get(&local.endpoint);
        let assigned = assigned.map_or(&[][..], Vec::as_slice);

        let mut foreign = BTreeSet::new();
        let mut has_own = false;
        let mut has_harmless = false;
        for violation in recent {
            let Subject::Spoofed { port: its, address } = &violation.subject else {
                continue;
            };
            if its != port {
                continue;
            }

            // The source address is the port's own if another part of the frame was spoofed.
            let is_own = address.is_unspecified()
                || local.port.addresses.contains(address)
                || *address == local.port.mac.link_local();
            let is_in_network = local.port.subnets.iter().any(|net| net.contains(address));

            if local.port.is_host() && (is_own || !is_in_network) {
                // The host sends an ICMP error, from any of its addresses, if it cannot deliver a
                // packet. Policy drops that because it quotes another address of the network.
                has_harmless = true;
            } else if is_own {
                has_own = true;
            } else if violation.is_explained || assigned.iter().any(|net| net.contains(address)) {
                has_harmless = true;
            } else {
                foreign.insert(*address);
            }
        }

        if has_harmless && !has_own && foreign.is_empty() {
            return None;
        }
        Some(spoofed(local, &foreign))
    }
}

fn spoofed(local: &Local, addresses: &BTreeSet<IpAddr>) -> Warning {
    let listed = addresses.iter().take(MAX_LISTED);
    let listed: Vec<_> = listed.map(|address| address.to_string()).collect();
    let examples = match addresses.len() {
        0 => String::new(),
        1..=MAX_LISTED => format!(" ({})", listed.join(", ")),
        _ => format!(" ({} and others)", listed.join(", ")),
    };

    if local.port.is_host() {
        let message = format!(
            "network policy has dropped packets that this host forwarded from addresses of the \
             network itself{examples}"
        );
        let remedy = "find their sender, or add the address with `weave expose`";
        return Warning::new(Code::POLICY_DROPPED, message, remedy).about("host spoofed");
    }
    let message = format!(
        "network policy has dropped packets that {} sent from addresses that are not its \
         own{examples}",
        local.name()
    );
    let remedy = format!(
        "if it is a router or has a virtual IP, list the addresses in its label {ADDRESSES}"
    );
    Warning::new(Code::POLICY_DROPPED, message, remedy).about(format!("{} spoofed", local.name()))
}

fn unrecorded(local: &Local) -> Warning {
    let message = format!(
        "{} has more than {MAX_REQUESTS} recent requests, so network policy drops the replies to \
         further ones",
        local.name()
    );
    let remedy = "make it reuse its sockets, or allow the servers that it uses in its label";
    Warning::new(Code::POLICY_DROPPED, message, remedy).about(format!("{} requests", local.name()))
}

fn late(local: &Local) -> Warning {
    let message = format!(
        "network policy has dropped what look like late replies to {}",
        local.name()
    );
    let remedy = format!(
        "replies pass for {} after the last datagram and {} after the last TCP segment; enable \
         keepalives, or allow the sender, which `weave flows --denied` shows",
        format_duration(DATAGRAM_TIMEOUT),
        format_duration(TCP_TIMEOUT),
    );
    Warning::new(Code::POLICY_DROPPED, message, remedy).about(format!("{} late", local.name()))
}
