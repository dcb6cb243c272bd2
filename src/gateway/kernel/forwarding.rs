//! Turns on IPv6 forwarding for dual-stack gateways, without side effects on the rest of the host.
//!
//! Docker would do that too, but not with its nftables backend, and either leaves the host an open
//! router or drops the packets of all other programs. So the daemon goes first. It keeps the routes
//! from router advertisements, and a table limits forwarding to containers and guests.
//!
//! Writing the global sysctl sets that of each interface, even if its value stays the same. The
//! daemon therefore turns forwarding off for the loopback interface, where it has no effect. Once it
//! is on there, somebody else has asked for forwarding, and the daemon leaves it to them.
//!
//! All functions block.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;
use std::{fs, io};

use tracing::{debug, warn};

use crate::common::store::{Discard, Document, Store};
use crate::firewall::ingress;
use crate::firewall::tables::{self, FORWARDING, Rules};
use crate::gateway::GatewayError;
use crate::linux::interfaces::{self, UPLINK_BRIDGE};
use crate::linux::link::Link;
use crate::linux::netlink::Netlink;
use crate::linux::netns::NetNs;
use crate::linux::nftables::{
    ChainKind, Connection, Family, Field, Hook, KeyType, PRIORITY_FILTER, Rule,
};
use crate::linux::sysctl;

/// Whether forwarding was off when the gateways needed it. This outlasts a reboot, after which
/// Docker restores the uplink network by itself.
const WAS_OFF: Document<bool, Discard> = Document::new("ipv6-forwarding");

const GLOBAL: &str = "net/ipv6/conf/all/forwarding";
const LOOPBACK: &str = "net/ipv6/conf/lo/forwarding";

/// The set of the interfaces whose packets have been dropped, and how long each stays in it.
const DROPPED: &str = "dropped";
const DROPPED_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns whether the host forwards IPv6.
pub(in crate::gateway) fn is_on() -> bool {
    sysctl::number(GLOBAL) == Some(1)
}

/// Returns whether [`maintain`] has anything to do.
pub(in crate::gateway) fn needs_maintenance(store: &Store) -> bool {
    WAS_OFF.load(store)
}

/// Turns forwarding on, unless it is.
pub(in crate::gateway) fn enable(store: &Store) -> Result<(), GatewayError> {
    if sysctl::number(GLOBAL) != Some(0) {
        return Ok(());
    }

    debug!("turning IPv6 forwarding on");
    WAS_OFF.save(store, &true).map_err(io::Error::other)?;
    keep_advertisements()?;
    tables::set(rules(&Bridges::list()?))?;
    sysctl::write(GLOBAL, "1")?;
    Ok(sysctl::write(LOOPBACK, "0")?)
}

/// Turns forwarding on again after a reboot. This must precede Docker's restoring of its networks.
pub(crate) fn resume_forwarding(store: &Store) {
    if WAS_OFF.load(store)
        && let Err(error) = enable(store)
    {
        warn!(%error, "failed to turn on IPv6 forwarding");
    }
}

/// Updates the table, and turns forwarding off once neither the gateways (`is_needed`) nor anything
/// else uses it. Returns the interfaces whose packets the table has recently dropped.
pub(in crate::gateway) fn maintain(
    store: &Store,
    is_needed: bool,
) -> Result<BTreeSet<String>, GatewayError> {
    if is_ours(store) {
        let bridges = Bridges::list()?;
        if is_needed || bridges.use_ipv6()? {
            tables::set(rules(&bridges))?;
            let dropped = Connection::open()?.counters(Family::Ipv6, FORWARDING, DROPPED)?;
            let name = |key: &[u8]| {
                String::from_utf8_lossy(key)
                    .trim_end_matches('\0')
                    .to_owned()
            };
            return Ok(dropped.iter().map(|(key, _)| name(key)).collect());
        }
    }

    if !is_needed {
        restore_forwarding(store)?;
    }
    tables::set(Rules::new(FORWARDING))?;
    Ok(BTreeSet::new())
}

/// Turns forwarding off if it was only on for the gateways, which must be gone. Returns
/// whether it has to stay on for guests.
///
/// # Errors
/// Fails if the sysctl, the interfaces or the state directory are inaccessible.
pub(crate) fn restore_forwarding(store: &Store) -> Result<bool, GatewayError> {
    let is_ours = is_ours(store);
    let stays_on = is_ours && Bridges::list()?.use_ipv6()?;
    if is_ours && !stays_on {
        debug!("turning IPv6 forwarding off again");
        sysctl::write(GLOBAL, "0")?;
    }
    if WAS_OFF.load(store) {
        WAS_OFF.remove(store).map_err(io::Error::other)?;
    }
    Ok(stays_on)
}

/// Returns whether the host forwards only because this daemon has asked for it.
fn is_ours(store: &Store) -> bool {
    WAS_OFF.load(store) && is_on() && sysctl::number(LOOPBACK) == Some(0)
}

/// Makes the interfaces that accept router advertisements do so even while they forward.
fn keep_advertisements() -> io::Result<()> {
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

/// The names of the host's bridges, except those of the gateways.
#[derive(Debug, Default)]
struct Bridges {
    /// Those that only have containers and virtual machines behind them, whoever manages these.
    of_guests: BTreeSet<String>,
    /// Those with a port that may lead to other machines.
    external: BTreeSet<String>,
}

impl Bridges {
    fn list() -> Result<Self, GatewayError> {
        let links = Netlink::open(&NetNs::current()?)?.links(None)?;
        let is_external = |link: &&Link| !["veth", "tun"].contains(&link.kind.as_str());
        let external: BTreeSet<_> = links
            .iter()
            .filter(is_external)
            .filter_map(|port| port.master)
            .collect();

        let mut bridges = Self::default();
        for link in links {
            if link.kind != "bridge" || link.name.starts_with(UPLINK_BRIDGE) {
                continue;
            }
            if external.contains(&link.index) {
                bridges.external.insert(link.name);
            } else {
                bridges.of_guests.insert(link.name);
            }
        }
        Ok(bridges)
    }

    /// Returns whether guests have IPv6. Their manager would have turned forwarding on, had it not
    /// found it so.
    fn use_ipv6(&self) -> io::Result<bool> {
        Ok(interfaces::addresses()?.iter().any(|own| {
            matches!(own.net.addr(), IpAddr::V6(address) if !address.is_unicast_link_local())
                && self.of_guests.contains(&own.interface)
        }))
    }
}

/// Returns the table that keeps the host from routing for other machines.
fn rules(bridges: &Bridges) -> Rules {
    let mut accepted = Vec::new();
    for (interface, kind) in [
        (&Field::INPUT_INTERFACE, &Field::INPUT_KIND),
        (&Field::OUTPUT_INTERFACE, &Field::OUTPUT_KIND),
    ] {
        accepted.extend(ingress::containers(interface));

        // Listing the exceptions covers a new bridge at once.
        let mut guests = Rule::new().named(kind, "bridge");
        for name in &bridges.external {
            guests = guests.not_named(interface, name);
        }
        accepted.push(guests);
    }
    // With `br_netfilter`, the chain also sees the frames that stay on a bridge.
    for name in &bridges.external {
        let from_bridge = Rule::new().named(&Field::INPUT_INTERFACE, name);
        accepted.push(from_bridge.named(&Field::OUTPUT_INTERFACE, name));
    }

    let mut rules = Rules::new(FORWARDING);
    rules.begin(Family::Ipv6);
    rules.add_ingress_sets();

    // The chain follows the host's firewall, so it records only what that would have forwarded.
    let batch = &mut rules.batch;
    let record = Rule::new().update(&[Field::INPUT_INTERFACE], DROPPED, DROPPED_TIMEOUT);
    batch.add_dynamic_set(DROPPED, KeyType::Interface, DROPPED_TIMEOUT, None);
    batch.add_base_chain(
        "forward",
        ChainKind::Filter,
        Hook::Forward,
        PRIORITY_FILTER + 100,
    );
    batch.add_rules("forward", accepted.into_iter().map(Rule::accept));
    batch.add_rules("forward", [record, Rule::new().count_and_drop()]);
    rules
}
