//! Detects endpoints that use the same IP or MAC address on a segment.
//!
//! The endpoints of unreachable peers do not count, because such a peer may never come back to
//! release its addresses. If it does come back, the conflict is reported as a warning.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use weave_common::swarm::{is_same_slot, slot_number};
use weave_common::types::SegmentId;
use weave_common::warnings::{Code, Warning};

use super::claims;
use super::endpoint::Endpoint;
use super::local::LocalHost;
use super::peers::Peers;
use super::remote::Address;
use crate::{EXPOSED, EndpointSpec, NetworkError, NetworkSpec, RELOAD_SWARM_ALLOCATOR};

/// Refuses a new endpoint on a local-scope network if another endpoint has one of its addresses.
pub(super) fn check_addresses(
    local: &LocalHost,
    peers: &Peers,
    segment: &SegmentId,
    spec: &EndpointSpec,
) -> Result<(), NetworkError> {
    for address in spec.addresses() {
        check_local_address(local, segment, address)?;

        if let Some(holder) = peers.current_holders(segment, Address::Ip(address)).first() {
            return Err(NetworkError::AddressInUse {
                address,
                holder: holder.description(),
                host: holder.host().to_owned(),
            });
        }
    }
    Ok(())
}

/// Refuses an address that swarm has allocated although a container on a reachable host has it,
/// or a host itself. Swarm then tries the next one.
pub(super) fn check_swarm_addresses(
    local: &LocalHost,
    peers: &Peers,
    segment: &SegmentId,
    spec: &EndpointSpec,
) -> Result<(), NetworkError> {
    for address in spec.addresses() {
        check_local_address(local, segment, address)?;

        for holder in peers.current_holders(segment, Address::Ip(address)) {
            // Swarm does not know the addresses of `weave expose`, so its allocator is not at fault.
            if holder.description() == EXPOSED {
                return Err(NetworkError::AddressInUse {
                    address,
                    holder: holder.description(),
                    host: holder.host().to_owned(),
                });
            }

            // An endpoint without a container may be left over from a failed start.
            if holder.record.container.is_some() {
                return Err(NetworkError::SwarmAddressInUse {
                    address,
                    holder: holder.description(),
                    host: holder.host().to_owned(),
                });
            }
        }
    }
    Ok(())
}

fn check_local_address(
    local: &LocalHost,
    segment: &SegmentId,
    address: IpAddr,
) -> Result<(), NetworkError> {
    let mut endpoints = local.endpoints_on(segment);
    match endpoints.find(|endpoint| endpoint.has_address(address)) {
        Some(holder) => Err(NetworkError::AddressInUse {
            address,
            holder: holder.description(),
            host: local.config.nickname.clone(),
        }),
        None => Ok(()),
    }
}

/// Returns whether a new local endpoint with `address` would conflict with an existing one on any
/// host. Absent hosts count here, because the allocator can choose another address.
pub(super) fn is_used(local: &LocalHost, peers: &Peers, address: IpNet) -> bool {
    let subnet = address.trunc();
    let mut segments: BTreeSet<_> = local
        .networks()
        .filter(|network| !network.is_swarm() && network.has_subnet(subnet))
        .map(NetworkSpec::segment)
        .collect();
    // `weave attach` creates its network only after allocating the address.
    segments.insert(SegmentId::of_subnets([subnet]));

    segments
        .iter()
        .any(|segment| is_used_on(local, peers, segment, address.addr()))
}

/// Like [`is_used`], for an endpoint on `segment`.
pub(super) fn is_used_on(
    local: &LocalHost,
    peers: &Peers,
    segment: &SegmentId,
    ip: IpAddr,
) -> bool {
    let mut endpoints = local.endpoints_on(segment);
    endpoints.any(|endpoint| endpoint.has_address(ip))
        || !peers.holders(segment, Address::Ip(ip)).is_empty()
        || peers.departed.had(segment, ip)
}

/// Returns a warning for each IP or MAC address conflict that involves a local endpoint.
pub(super) fn warnings(local: &LocalHost, peers: &Peers) -> Vec<Warning> {
    let mut warnings = Vec::new();
    let mut local_macs = BTreeMap::new();

    for endpoint in local.endpoints() {
        let segment = local.segment_of(endpoint);
        let mac = endpoint.assigned_mac;

        // Local endpoints can only share a MAC address. A duplicate IP address is refused.
        if let Some(other) = local_macs.insert((segment.clone(), mac), endpoint) {
            let host = &local.config.nickname;
            warnings.push(duplicate_mac(endpoint, &other.description(), host));
        }

        for address in endpoint.spec.addresses() {
            for other in peers.current_holders(&segment, Address::Ip(address)) {
                let mut conflict = format!(
                    "address {address} of {} is also used by {} on host {}",
                    endpoint.description(),
                    other.description(),
                    other.host(),
                );
                if claims::is_displaced(endpoint, peers, &segment) {
                    conflict += ", which keeps it, so the packets of the former are dropped";
                }
                let names = endpoint.container.as_deref().zip(other.record.container);
                let is_replaced = names.is_some_and(|(own, theirs)| {
                    slot_number(own).is_some() && is_same_slot(own, theirs)
                });
                warnings.push(duplicate_ip(conflict, &segment, is_replaced).about(address));
            }
        }

        for other in peers.current_holders(&segment, Address::Mac(mac)) {
            // An endpoint that also has the same IP address has been reported above.
            if !other.record.addresses().any(|ip| endpoint.has_address(ip)) {
                warnings.push(duplicate_mac(endpoint, &other.description(), other.host()));
            }
        }
    }
    warnings
}

fn duplicate_mac(endpoint: &Endpoint, other: &str, host: &str) -> Warning {
    let message = format!(
        "MAC address {} of {} is also used by {other} on host {host}, so frames reach only one of \
         them",
        endpoint.assigned_mac,
        endpoint.description(),
    );
    let remedy = "give each container its own, or let the plugin assign them";
    Warning::new(Code::MAC_CONFLICT, message, remedy)
        .about(endpoint.assigned_mac)
        .outage()
}

/// Adds the likely cause and the remedy to the description of an IP address conflict.
///
/// `is_replaced` means that one container is the task that has taken the other's place.
fn duplicate_ip(conflict: String, segment: &SegmentId, is_replaced: bool) -> Warning {
    if segment.is_swarm() && is_replaced {
        let message = format!(
            "{conflict}: one of these tasks has replaced the other while it was unreachable"
        );
        let remedy = "swarm stops the older one when its node reaches a manager; if it does not, \
                      as during a paused update, use `docker stop`";
        Warning::new(Code::SWARM_ADDRESS_CONFLICT, message, remedy).outage()
    } else if segment.is_swarm() {
        let message = format!("{conflict}: swarm has allocated it twice");
        let remedy = format!(
            "restart one of them (for a task, use `docker service update --force`), and then \
             {RELOAD_SWARM_ALLOCATOR}; if it comes from the label works.weave.fixed-ip, change \
             that instead"
        );
        Warning::new(Code::SWARM_ADDRESS_CONFLICT, message, remedy).outage()
    } else {
        let remedy = "if their networks are unrelated, recreate one with another --subnet or \
                      works.weave.network; otherwise, restart the newer one, and give each host its \
                      own part of the subnet (`--ip-range`)";
        Warning::new(Code::ADDRESS_CONFLICT, conflict, remedy).outage()
    }
}
