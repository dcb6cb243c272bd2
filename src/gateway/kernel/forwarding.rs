//! Contains the side effects of IPv6 forwarding, which Docker enables for a dual-stack uplink.
//!
//! A host that forwards ignores router advertisements, and drops the default route that it had from
//! them. It also routes for any neighbour, which the [host's rules](super::host_rules) prevent.

use std::net::IpAddr;
use std::{fs, io};

use tracing::debug;

use crate::common::store::{Discard, Document, Store};
use crate::firewall::tables;
use crate::linux::interfaces::{self, UPLINK_BRIDGE};
use crate::linux::sysctl;

/// Whether forwarding was off until the gateways needed it. This outlasts a reboot, after which
/// Docker restores the uplink network by itself.
const IS_OURS: Document<bool, Discard> = Document::new("ipv6-forwarding");

const FORWARDING: &str = "net/ipv6/conf/all/forwarding";

/// Returns whether the host forwards IPv6 only because of the gateways.
pub(in crate::gateway) fn is_ours(store: &Store) -> bool {
    IS_OURS.load(store)
}

/// Prepares a host that does not forward IPv6 for doing so. Returns whether it was such a host.
pub(in crate::gateway) fn prepare(store: &Store) -> io::Result<bool> {
    if sysctl::number(FORWARDING) != Some(0) {
        return Ok(false);
    }

    keep_advertisements()?;
    IS_OURS.save(store, &true).map_err(io::Error::other)?;
    Ok(true)
}

/// Makes the interfaces that accept router advertisements do so even while they forward.
pub(in crate::gateway) fn keep_advertisements() -> io::Result<()> {
    let ingress = tables::ingress();
    for entry in fs::read_dir("/proc/sys/net/ipv6/conf")? {
        let interface = entry?.file_name().to_string_lossy().into_owned();
        let name = format!("net/ipv6/conf/{interface}/accept_ra");
        if sysctl::number(&name) == Some(1) && !ingress.leads_to_containers(&interface) {
            debug!(interface, "keeping router advertisements");
            sysctl::write(&name, "2")?;
        }
    }
    Ok(())
}

/// Turns IPv6 forwarding off if it was only on for the gateways, which must be gone.
///
/// # Errors
/// Fails if the sysctl or the state directory is inaccessible.
pub(crate) fn restore_forwarding(store: &Store) -> io::Result<()> {
    if !is_ours(store) {
        return Ok(());
    }

    // Docker would have enabled it for another network in the meantime.
    let ingress = tables::ingress();
    let is_needed = interfaces::addresses()?.iter().any(|own| {
        matches!(own.net.addr(), IpAddr::V6(address) if !address.is_unicast_link_local())
            && ingress.leads_to_containers(&own.interface)
            && !own.interface.starts_with(UPLINK_BRIDGE)
    });
    if !is_needed {
        debug!("turning IPv6 forwarding off again");
        sysctl::write(FORWARDING, "0")?;
    }
    IS_OURS.remove(store).map_err(io::Error::other)
}
