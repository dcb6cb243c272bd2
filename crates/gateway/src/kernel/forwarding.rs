//! Turns on IPv6 forwarding for dual-stack gateways, without side effects on the rest of the host.
//!
//! Docker enables forwarding too, except with its nftables backend, but it either leaves the host
//! an open router or drops the forwarded packets of all other programs. The daemon therefore
//! enables forwarding before Docker does. It preserves the routes from router advertisements, and
//! installs a table that limits forwarding to containers and guests.
//!
//! Writing the global sysctl overwrites each interface's sysctl, even if the global value is
//! unchanged. As a marker, the daemon disables forwarding on the loopback interface, where it has
//! no effect. If the marker is overwritten, another program or the administrator has enabled
//! forwarding, and the daemon stops managing it.
//!
//! All functions block.

use std::collections::BTreeSet;
use std::time::Duration;
use std::{fs, io};

use tracing::{debug, warn};
use weave_common::store::{Document, Report, Store, StoreError};
use weave_firewall::ingress;
use weave_firewall::tables::{self, FORWARDING, Rules};
use weave_linux::interfaces::{self, UPLINK_BRIDGE};
use weave_linux::link_cache::{CachedLink, Links};
use weave_linux::nftables::{
    ChainKind, Connection, Family, Field, Hook, KeyType, PRIORITY_FILTER, Rule,
};
use weave_linux::sysctl;

use crate::GatewayError;

/// Whether forwarding was off when the gateways needed it. This outlasts a reboot, after which
/// Docker restores the uplink network by itself.
const WAS_OFF: Document<bool, Report> = Document::new("ipv6-forwarding");

const GLOBAL: &str = "net/ipv6/conf/all/forwarding";
const LOOPBACK: &str = "net/ipv6/conf/lo/forwarding";

/// The set of the interfaces whose packets have been dropped, and how long each stays in it.
const DROPPED: &str = "dropped";
const DROPPED_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns whether the host forwards IPv6.
pub(crate) fn is_on() -> io::Result<bool> {
    Ok(sysctl::try_number(GLOBAL)? == Some(1))
}

/// Returns whether the daemon has turned forwarding on, and must therefore [`maintain`] it.
pub(crate) fn was_off(store: &Store) -> io::Result<bool> {
    match WAS_OFF.load(store) {
        // The file is only ever written with `true`, or left empty on a full disk.
        Err(StoreError::Malformed { .. }) => Ok(true),
        loaded => loaded.map_err(io::Error::other),
    }
}

/// Turns IPv6 forwarding on if it is off.
pub(crate) fn enable(store: &Store) -> Result<(), GatewayError> {
    if sysctl::try_number(GLOBAL)? != Some(0) {
        return Ok(());
    }

    debug!("turning IPv6 forwarding on");
    if let Err(error) = WAS_OFF.save(store, &true) {
        // A full disk must not fail a `Join`. An empty file needs no block, and means the same.
        fs::File::create(store.path(WAS_OFF.name())).map_err(|_| io::Error::other(error))?;
    }
    keep_advertisements()?;
    tables::set(rules(&Bridges::list()?))?;
    sysctl::write(GLOBAL, "1")?;
    Ok(sysctl::write(LOOPBACK, "0")?)
}

/// Turns forwarding on again after a reboot. This must precede Docker's restoring of its networks.
pub fn resume_forwarding(store: &Store) {
    let result = match was_off(store) {
        Ok(true) => enable(store),
        Ok(false) => Ok(()),
        Err(error) => Err(error.into()),
    };
    if let Err(error) = result {
        warn!(%error, "failed to turn on IPv6 forwarding");
    }
}

/// Updates the table, and turns forwarding off once neither the gateways (`is_needed`) nor anything
/// else uses it. Returns the interfaces whose packets the table has recently dropped.
pub(crate) fn maintain(store: &Store, is_needed: bool) -> Result<BTreeSet<String>, GatewayError> {
    if is_ours(store)? {
        let bridges = Bridges::list()?;
        if is_needed || bridges.use_ipv6()? {
            tables::set(rules(&bridges))?;
            let dropped = match Connection::open()?.counters(Family::Ipv6, FORWARDING, DROPPED) {
                // The ruleset has been flushed. The firewall's reconciler restores the table.
                Err(error) if error.is_missing() => Vec::new(),
                dropped => dropped?,
            };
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
pub fn restore_forwarding(store: &Store) -> Result<bool, GatewayError> {
    let is_ours = is_ours(store)?;
    let stays_on = is_ours && Bridges::list()?.use_ipv6()?;
    if is_ours && !stays_on {
        debug!("turning IPv6 forwarding off again");
        sysctl::write(GLOBAL, "0")?;
    }
    if was_off(store)? {
        WAS_OFF.remove(store).map_err(io::Error::other)?;
    }
    Ok(stays_on)
}

/// Returns whether the host forwards only because this daemon has asked for it.
fn is_ours(store: &Store) -> io::Result<bool> {
    Ok(was_off(store)? && is_on()? && sysctl::try_number(LOOPBACK)? == Some(0))
}

/// Makes the interfaces that accept router advertisements do so even while they forward.
fn keep_advertisements() -> io::Result<()> {
    let ingress = tables::ingress();
    for entry in fs::read_dir("/proc/sys/net/ipv6/conf")? {
        let interface = entry?.file_name().to_string_lossy().into_owned();
        let name = format!("net/ipv6/conf/{interface}/accept_ra");
        if sysctl::try_number(&name)? == Some(1) && !ingress.leads_to_containers(&interface) {
            debug!(interface, "keeping router advertisements");
            sysctl::write(&name, "2")?;
        }
    }
    Ok(())
}

/// The names of the host's bridges, except those of the gateways.
#[derive(Debug, Default)]
struct Bridges {
    /// Bridges whose ports lead only to containers and virtual machines, of any manager.
    of_guests: BTreeSet<String>,
    /// Bridges with a port that may lead to other machines.
    external: BTreeSet<String>,
}

impl Bridges {
    fn list() -> Result<Self, GatewayError> {
        Ok(interfaces::with_links(Self::of)?)
    }

    fn of(links: &Links) -> Self {
        let is_external = |link: &&CachedLink| !["veth", "tun"].contains(&link.kind.as_str());
        let external: BTreeSet<_> = links
            .values()
            .filter(is_external)
            .filter_map(|port| port.master)
            .collect();

        let mut bridges = Self::default();
        for (index, link) in links {
            if link.kind != "bridge" || link.name.starts_with(UPLINK_BRIDGE) {
                continue;
            }
            if external.contains(index) {
                bridges.external.insert(link.name.clone());
            } else {
                bridges.of_guests.insert(link.name.clone());
            }
        }
        bridges
    }

    /// Returns whether a guest bridge has a routable IPv6 address. Its manager relies on
    /// forwarding, but may not have written the sysctl because it was already on.
    fn use_ipv6(&self) -> io::Result<bool> {
        Ok(interfaces::addresses()?
            .iter()
            .any(|own| own.net.addr().is_ipv6() && self.of_guests.contains(&own.interface)))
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

        // Match all bridges except the external ones, so that a new bridge works immediately.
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

    // The chain runs after the host's firewall, so it records only packets that the firewall
    // accepts.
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

#[cfg(test)]
mod tests {
    use std::path::Path;

    use weave_firewall::tables::testing::serialise_tests;
    use weave_linux::testing::{in_namespace, sh};

    use super::*;

    /// Runs `test` in a namespace in which the daemon has turned forwarding on. It gets the store
    /// and the path of [`WAS_OFF`].
    fn with_forwarding(test: impl FnOnce(&Store, &Path) + Send) {
        let _running = serialise_tests();
        in_namespace(|| {
            let dir = tempfile::tempdir().unwrap();
            let store = Store::open(dir.path()).unwrap();
            sysctl::write(GLOBAL, "0").unwrap();
            enable(&store).unwrap();
            test(&store, &dir.path().join("ipv6-forwarding.json"));
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn forwarding_is_turned_on_even_if_the_state_file_cannot_be_filled() {
        with_forwarding(|store, file| {
            maintain(store, false).unwrap();
            assert!(!is_on().unwrap() && !file.exists());

            // The store writes to this temporary file first.
            fs::create_dir(file.with_extension("new")).unwrap();
            enable(store).unwrap();
            assert!(is_ours(store).unwrap());
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn a_flush_does_not_fail_maintenance() {
        with_forwarding(|store, _| {
            sh("nft flush ruleset");
            assert!(maintain(store, true).unwrap().is_empty());
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn an_unreadable_state_file_does_not_make_the_host_an_open_router() {
        with_forwarding(|store, file| {
            fs::write(file, "malformed").unwrap();
            maintain(store, true).unwrap();
            assert!(sh("nft list tables").contains(FORWARDING));

            fs::remove_file(file).unwrap();
            fs::create_dir(file).unwrap();
            assert!(maintain(store, true).is_err());
            assert!(sh("nft list tables").contains(FORWARDING));
        });
    }
}
