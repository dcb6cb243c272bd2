//! Applies the layouts of all gateways to the kernel.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use tracing::debug;

use super::addresses::Slot;
use super::layout::Layout;
use super::namespace::{NAME_PREFIX, Namespace, Surroundings};
use super::state::Outcome;
use super::uplink::Uplink;
use super::{GatewayError, guard, host_rules, transit};
use crate::firewall::port_filter::Ports;
use crate::firewall::tables::Rules;
use crate::linux::fdb::FdbWriter;
use crate::linux::interfaces::UPLINK_BRIDGE;
use crate::linux::netlink::Netlink;
use crate::linux::netns::NetNs;
use crate::linux::nftables::table::Table;
use crate::linux::nftables::{Batch, NftError};

/// Installs the host's table.
pub(super) type InstallRules = fn(Rules) -> Result<(), NftError>;

/// The gateways in the kernel. All methods block, and must be called in the host's namespace.
#[derive(Debug)]
pub(super) struct Kernel {
    host: NetNs,
    around: Surroundings,
    install_rules: InstallRules,
    uplink: Uplink,
    guard: Table,
    guard_rules: Option<Batch>,
    /// The gateways that exist, with `None` for those of a previous daemon.
    gateways: BTreeMap<Slot, Option<Namespace>>,
    /// The gateways that have a port on their segment's bridge.
    on_segment: BTreeSet<Slot>,
}

/// The results of [`Kernel::apply`], in the order of the layouts.
pub(super) type Results = Vec<(Outcome, Result<(), GatewayError>)>;

/// Returns whether a device in the namespace of the segments belongs to a gateway.
pub(crate) fn is_gateway_port(name: &str) -> bool {
    name.starts_with(guard::PORT_PREFIX) || transit::is_transit_port(name)
}

/// Removes all gateways and the uplink bridge. The daemon must be stopped.
///
/// # Errors
/// Fails if a namespace or the bridge cannot be removed.
pub(crate) fn remove_all(run_dir: &Path) -> Result<(), GatewayError> {
    for slot in existing(run_dir) {
        NetNs::forget(run_dir, &format!("{NAME_PREFIX}{}", slot.0))?;
    }
    remove_uplink()
}

/// Removes the uplink bridge, if it exists.
pub(super) fn remove_uplink() -> Result<(), GatewayError> {
    Ok(Netlink::open(&NetNs::current()?)?.delete_link(UPLINK_BRIDGE)?)
}

/// Returns the gateways that have a namespace.
pub(super) fn existing(run_dir: &Path) -> Vec<Slot> {
    let files = fs::read_dir(run_dir.join("netns")).into_iter().flatten();
    let names = files
        .flatten()
        .filter_map(|f| f.file_name().into_string().ok());
    names
        .filter_map(|name| name.strip_prefix(NAME_PREFIX)?.parse().ok().map(Slot))
        .collect()
}

impl Kernel {
    /// Connects to the host's namespace and to `weave`, that of the segments' bridges.
    pub(super) fn open(
        run_dir: PathBuf,
        weave: &NetNs,
        mesh_ports: Ports,
        install_rules: InstallRules,
    ) -> Result<Self, GatewayError> {
        let host = NetNs::current()?;
        let gateways = existing(&run_dir).into_iter();
        Ok(Self {
            gateways: gateways.map(|slot| (slot, None)).collect(),
            around: Surroundings {
                run_dir,
                mesh_ports,
                in_host: Netlink::open(&host)?,
                in_weave: Netlink::open(weave)?,
                fdb: FdbWriter::open(weave)?,
            },
            host,
            install_rules,
            uplink: Uplink::default(),
            guard: Table::new(guard::TABLE, guard::FAMILIES).in_namespace(weave.clone()),
            guard_rules: None,
            on_segment: BTreeSet::new(),
        })
    }

    /// Makes the kernel match the layouts. A gateway that fails does not affect the others.
    ///
    /// # Errors
    /// Fails if a part that all gateways share cannot be set up.
    pub(super) fn apply(&mut self, layouts: &[Layout]) -> Result<Results, GatewayError> {
        // The guard comes first, so that no gateway is ever open to its whole segment.
        let with_containers = layouts.iter().filter(|l| !l.containers.is_empty());
        self.on_segment.extend(with_containers.map(|l| l.slot));
        self.apply_guard(layouts)?;

        let mut results = Results::new();
        if !layouts.is_empty() {
            let in_host = &mut self.around.in_host;
            let uplink = self.uplink.apply(&self.host, in_host, layouts)?;
            for layout in layouts {
                let result = self.apply_gateway(uplink, layout);
                let namespace = self.gateways.get(&layout.slot).and_then(Option::as_ref);
                let outcome = Outcome {
                    transit_mtu: namespace.and_then(|namespace| namespace.transit_mtu),
                    is_working: result.is_ok(),
                };
                results.push((outcome, result));
            }
        }
        (self.install_rules)(host_rules::rules(layouts))?;

        let mut unused: Vec<_> = self.gateways.keys().copied().collect();
        unused.retain(|slot| layouts.iter().all(|layout| layout.slot != *slot));
        for slot in unused {
            debug!(?slot, "removing a gateway");
            self.gateways.insert(slot, None);
            Namespace::remove(&mut self.around, slot)?;
            self.gateways.remove(&slot);
            self.on_segment.remove(&slot);
            self.apply_guard(layouts)?;
        }
        Ok(results)
    }

    fn apply_guard(&mut self, layouts: &[Layout]) -> Result<(), NftError> {
        let rules = guard::table(layouts, !self.on_segment.is_empty());
        if self.guard_rules.as_ref() != Some(&rules) || !self.guard.verify() {
            self.guard_rules = None;
            self.guard.replace(&rules)?;
            self.guard_rules = Some(rules);
        }
        Ok(())
    }

    fn apply_gateway(&mut self, uplink: u32, layout: &Layout) -> Result<(), GatewayError> {
        let namespace = match self.gateways.entry(layout.slot).or_default() {
            Some(namespace) => namespace,
            none => none.insert(Namespace::open(&self.around.run_dir, layout.slot)?),
        };
        namespace.apply(&mut self.around, uplink, layout)
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;
    use crate::common::types::{Mac, PeerId, SegmentId};
    use crate::datapath::{bridge_name, host_name};
    use crate::firewall::tables::PUBLISHED;
    use crate::gateway::addresses::Station;
    use crate::gateway::layout::{Container, Socket, Transit};
    use crate::linux::link::VethSpec;
    use crate::linux::netns::tests::in_namespace;
    use crate::linux::nftables::Family;
    use crate::policy::Protocol;

    const MTU: u16 = 1400;

    /// Returns a layout with a local and a remote backend for each protocol and version of IP.
    fn full_layout() -> Layout {
        let station = Station::of(PeerId::from_bytes([2; 16]));
        let mut transit = Transit::default();
        transit.entries.insert(station, MTU);
        let mut layout = Layout::new(Slot(2), SegmentId::of_name("web"));
        let mut addresses = Vec::new();

        for (subnet, texts) in [
            ("10.40.0.0/24", ["192.0.2.1", "10.40.0.1", "10.40.0.2"]),
            ("fd00::/64", ["2001:db8::1", "fd00::1", "fd00::2"]),
        ] {
            let [host, local, remote] = texts.map(|text| text.parse::<IpAddr>().unwrap());
            layout.subnets.insert(subnet.parse().unwrap());
            addresses.push(local);
            transit.backends.insert(remote, (station, MTU));

            for protocol in [Protocol::Tcp, Protocol::Udp] {
                let socket = |address| Socket {
                    address,
                    protocol,
                    port: 80,
                };
                let backends = [socket(local), socket(remote)];
                layout.listeners.insert(socket(host), backends.to_vec());
                layout.targets.extend(backends);
                layout.usable.extend(backends);
                layout.replaceable.extend(backends);
            }
        }

        layout.has_ipv6 = true;
        layout.transit = Some(transit);
        layout.containers.push(Container {
            port: "vpe1".to_owned(),
            mac: Mac::new([2, 0, 0, 0, 0, 1]),
            addresses,
            mtu: MTU,
            outside: Slot(256),
        });
        layout
    }

    /// Creates what the datapath would: the bridges, and a transit interface that waits on the host.
    fn add_segments(weave: &NetNs, segment: &SegmentId) {
        let mut netlink = Netlink::open(weave).unwrap();
        for bridge in [bridge_name(segment.tag()), "br-transit".to_owned()] {
            netlink.add_bridge(&bridge).unwrap();
            netlink.set_link_up(&bridge, "").unwrap();
        }

        let spec = VethSpec {
            port: "vptransit",
            port_mtu: MTU,
            alias: "transit",
            bridge: netlink.link("br-transit").unwrap().unwrap().index,
            peer_namespace: &NetNs::current().unwrap(),
            peer: &host_name(&transit::endpoint(segment)),
            peer_mac: Station::of(PeerId::from_bytes([1; 16])).mac(),
            peer_mtu: MTU,
        };
        netlink.add_veth(&spec).unwrap();
    }

    /// Bypasses the host's tables, which all tests in the process would share.
    fn install(rules: Rules) -> Result<(), NftError> {
        Table::new(PUBLISHED, &[Family::Ipv4, Family::Ipv6]).replace(&rules.batch)
    }

    #[test]
    #[cfg_attr(not(feature = "root-tests"), ignore = "needs root")]
    fn a_gateway_is_created_adopted_and_removed() {
        in_namespace(|| {
            let dir = tempfile::tempdir().unwrap();
            let weave = NetNs::anonymous().unwrap();
            let layouts = [full_layout()];
            add_segments(&weave, &layouts[0].segment);

            let mesh = Ports {
                control: 6783,
                vxlan: 6784,
            };
            let open = || Kernel::open(dir.path().to_owned(), &weave, mesh, install).unwrap();

            // The second round is that of a restarted daemon.
            for _ in 0..2 {
                let (outcome, result) = open().apply(&layouts).unwrap().remove(0);
                result.unwrap();
                assert_eq!(outcome.transit_mtu, Some(MTU));
                assert_eq!(existing(dir.path()), [Slot(2)]);
            }

            assert!(open().apply(&[]).unwrap().is_empty());
            assert!(existing(dir.path()).is_empty());
            remove_uplink().unwrap();

            let mut in_host = Netlink::open(&NetNs::current().unwrap()).unwrap();
            for name in [UPLINK_BRIDGE, "vu2"] {
                assert!(in_host.link(name).unwrap().is_none(), "{name}");
            }
        });
    }
}
