//! Applies the layouts of all gateways to the kernel.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use tracing::debug;

use super::addresses::Slot;
use super::bridges::DockerBridge;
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
    pub(super) fn apply(
        &mut self,
        layouts: &[Layout],
        bridges: &[DockerBridge],
    ) -> Result<Results, GatewayError> {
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
        (self.install_rules)(host_rules::rules(layouts, bridges))?;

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
