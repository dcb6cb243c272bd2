//! Applies the layouts of all gateways to the kernel.

pub(super) mod egress;
pub(super) mod forwarding;
mod guard;
pub(super) mod host_rules;
pub mod iptables;
pub(super) mod limit;
mod namespace;
pub(super) mod probe;
mod resets;
mod rules;
#[cfg(test)]
mod tests;
pub(super) mod transit;
pub(super) mod translations;
pub(super) mod uplink;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

use tracing::{debug, warn};
use weave_firewall::port_filter::MeshPorts;
use weave_firewall::tables::{PUBLISHED, Rules};
use weave_linux::fdb::FdbWriter;
use weave_linux::ip_version::IpVersion;
use weave_linux::netlink::Netlink;
use weave_linux::netns::NetNs;
use weave_linux::nftables::table::Table;
use weave_linux::nftables::{self, Connection, Family, NftError};
use weave_linux::{conntrack, interfaces, route};

use self::host_rules::{DIVERTED, PROBES, REDIRECTED};
pub(super) use self::namespace::name as namespace_name;
use self::namespace::{NAME_PREFIX, Namespace, Surroundings, segment_port};
use self::probe::Probes;
use self::translations::Translations;
use self::uplink::Bridge;
use super::GatewayError;
use super::addresses::{Link, Slot};
use super::findings::Findings;
use super::layout::{Layout, Socket};
use super::state::GatewayCondition;

/// Installs the host's table.
pub(super) type InstallRules = fn(Rules) -> Result<(), NftError>;

/// The gateways in the kernel. All methods block, and must be called in the host's namespace.
#[derive(Debug)]
pub(super) struct Kernel {
    host: NetNs,
    around: Surroundings,
    install_rules: InstallRules,
    bridges: [Bridge; 2],
    /// The translations against which the host's conntrack entries were last checked.
    tracked: Option<Translations>,
    probes: Probes,
    guard: Table,
    /// The existing gateways. The value is `None` until this daemon has opened the namespace.
    gateways: BTreeMap<Slot, Option<Namespace>>,
    /// The gateways that have a port on their segment's bridge.
    on_segment: BTreeSet<Slot>,
}

/// Which gateways [`Kernel::apply`] looks at.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Extent {
    /// Those whose layout has changed, or whose last update has failed.
    Changed,
    /// All, to repair what other programs have changed.
    All,
}

/// The results of [`Kernel::apply`].
#[derive(Debug, Default)]
pub(super) struct Results {
    /// The result for each layout, in their order.
    pub gateways: Vec<(GatewayCondition, Result<(), GatewayError>)>,
    /// Why unused gateways could not be removed. The next call tries again.
    pub leftovers: Vec<GatewayError>,
    /// Why the host's own rules could not be installed. Other hosts do not depend on them.
    pub host_rules: Option<GatewayError>,
}

/// Returns whether a device in the namespace of the segments belongs to a gateway.
pub fn is_gateway_port(name: &str) -> bool {
    name.starts_with(guard::PORT_PREFIX) || transit::is_transit_port(name)
}

/// Removes all gateways and their bridges. The daemon must be stopped.
///
/// # Errors
/// Fails if a namespace or a bridge cannot be removed.
pub fn remove_all(run_dir: &Path) -> Result<(), GatewayError> {
    for slot in existing(run_dir)? {
        NetNs::forget(run_dir, &namespace_name(slot))?;
    }
    remove_bridges()
}

/// Removes the bridges of the links, if they exist.
pub(super) fn remove_bridges() -> Result<(), GatewayError> {
    let names = interfaces::names()?;
    for bridge in Link::ALL.map(Link::bridge) {
        if names.contains(bridge) {
            Netlink::open(&NetNs::current()?)?.delete_link(bridge)?;
        }
    }
    Ok(())
}

/// Returns the gateways that have a namespace.
pub(super) fn existing(run_dir: &Path) -> io::Result<Vec<Slot>> {
    let files = match fs::read_dir(run_dir.join("netns")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        files => files?,
    };

    let mut slots = Vec::new();
    for file in files {
        if let Some(number) = file?
            .file_name()
            .to_string_lossy()
            .strip_prefix(NAME_PREFIX)
            && let Ok(number) = number.parse()
        {
            slots.push(Slot(number));
        }
    }
    Ok(slots)
}

impl Kernel {
    /// Connects to the host's namespace and to `weave`, the namespace of the segments' bridges.
    pub(super) fn open(
        run_dir: PathBuf,
        weave: &NetNs,
        mesh_ports: MeshPorts,
        install_rules: InstallRules,
    ) -> Result<Self, GatewayError> {
        let host = NetNs::current()?;
        let gateways = existing(&run_dir)?;

        // A gateway that is missing from the state file must stay guarded until it is removed.
        let mut in_weave = Netlink::open(weave)?;
        let mut on_segment = BTreeSet::new();
        for &slot in &gateways {
            if in_weave.link(&segment_port(slot))?.is_some() {
                on_segment.insert(slot);
            }
        }

        Ok(Self {
            gateways: gateways.into_iter().map(|slot| (slot, None)).collect(),
            around: Surroundings {
                run_dir,
                mesh_ports,
                in_host: Netlink::open(&host)?,
                in_weave,
                fdb: FdbWriter::open(weave)?,
            },
            bridges: [
                Bridge::open(&host, Link::Uplink)?,
                Bridge::open(&host, Link::Hairpin)?,
            ],
            host,
            install_rules,
            tracked: None,
            probes: Probes::default(),
            guard: Table::new(guard::TABLE, guard::FAMILIES).in_namespace(weave.clone()),
            on_segment,
        })
    }

    /// Makes the kernel match the layouts. A gateway that cannot be set up or removed does not affect
    /// the others. `table_size` is that of the conntrack tables.
    ///
    /// # Errors
    /// Fails if a part that all gateways share cannot be set up.
    pub(super) fn apply(
        &mut self,
        layouts: &[Layout],
        table_size: u32,
        extent: Extent,
    ) -> Result<Results, GatewayError> {
        // The guard comes first, so that no gateway is ever open to its whole segment.
        let with_containers = layouts.iter().filter(|l| !l.containers.is_empty());
        self.on_segment.extend(with_containers.map(|l| l.slot));
        self.apply_guard(layouts)?;

        let mut results = Results::default();
        if !layouts.is_empty() {
            let in_host = &mut self.around.in_host;
            let [uplink, hairpin] = &mut self.bridges;
            let bridges = [
                uplink.apply(&self.host, in_host, layouts)?,
                hairpin.apply(&self.host, in_host, layouts)?,
            ];
            for layout in layouts {
                let result = self.apply_gateway(bridges, layout, table_size, extent);
                let namespace = self.gateways.get(&layout.slot).and_then(Option::as_ref);
                let condition = GatewayCondition {
                    transit_mtu: namespace.and_then(|namespace| namespace.transit_mtu),
                    is_working: result.is_ok(),
                };
                results.gateways.push((condition, result));
            }
        }

        let open = Translations::of(layouts);
        if let Err(error) = (self.install_rules)(host_rules::rules(layouts, &open, table_size)) {
            results.host_rules = Some(error.into());
            return Ok(results);
        }
        self.forget_stale_connections(open);

        let mut unused: Vec<_> = self.gateways.keys().copied().collect();
        unused.retain(|slot| layouts.iter().all(|layout| layout.slot != *slot));
        for slot in unused {
            results
                .leftovers
                .extend(self.remove_gateway(slot, layouts).err());
        }
        Ok(results)
    }

    /// Reads the counters and dynamic sets of the applied `layouts`. With `may_probe`, also sends
    /// probes, which the next call evaluates.
    ///
    /// # Errors
    /// Fails if the kernel cannot be queried.
    pub(super) fn inspect(
        &mut self,
        layouts: &[Layout],
        may_probe: bool,
    ) -> Result<Findings, NftError> {
        let connection = Connection::open()?;
        let on_host = |set: &str| {
            counts(&connection, PUBLISHED, |version| {
                (version.family(), set.to_owned())
            })
        };
        let sockets = |counts: Vec<(Vec<u8>, u64)>| {
            let counts = counts.into_iter();
            counts.filter_map(|(key, count)| Some((Socket::from_key(&key)?, count)))
        };

        let mut findings = Findings::default();
        let over_limit = |version| (Family::Inet, limit::over_limit(version));
        let mut dropped = counts(&connection, PUBLISHED, over_limit)?;
        for layout in layouts.iter().filter(|l| l.transit.is_some()) {
            if let Some(Some(gateway)) = self.gateways.get(&layout.slot) {
                let connection = Connection::open_in(&gateway.namespace)?;
                dropped.extend(counts(&connection, rules::TABLE, over_limit)?);
            }
        }
        for (socket, count) in sockets(dropped) {
            if let Some(port) = layouts.iter().find_map(|layout| layout.port_at(&socket)) {
                *findings.over_limit.entry(port).or_default() += count;
            }
        }

        for (set, ports) in [
            (DIVERTED, &mut findings.diverted),
            (REDIRECTED, &mut findings.redirected),
        ] {
            for (socket, _) in sockets(on_host(set)?) {
                if let Some(wanted) = self.tracked.as_ref().and_then(|open| open.get(socket))
                    && route::is_local(socket.address)
                {
                    ports.insert(wanted.port, socket.address);
                }
            }
        }

        let probed = if may_probe { layouts } else { &[] };
        findings.blocked = self.probe(probed, on_host(PROBES)?);
        Ok(findings)
    }

    /// Evaluates the previous probes, given the host's `counts` of them, and sends the next.
    fn probe(&mut self, layouts: &[Layout], counts: Vec<(Vec<u8>, u64)>) -> BTreeSet<probe::Path> {
        let needed = probe::needed(layouts);
        let counts = counts.into_iter();
        let counts = counts.filter_map(|(key, count)| Some((nftables::address(&key)?, count)));
        if self.probes.update(&needed, &counts.collect()) {
            // The flows that began while the table was missing have not been translated.
            self.tracked = None;
        }

        let blocked = self.probes.blocked();
        for (path, slot) in needed {
            if let Some(Some(gateway)) = self.gateways.get(&slot) {
                self.probes.send(&gateway.namespace, slot, path);
            }
        }
        blocked
    }

    /// Deletes the host's conntrack entries that disagree with the `open` sockets.
    fn forget_stale_connections(&mut self, open: Translations) {
        // The host's table can be large. Stale entries expire once their clients pause, so a
        // failure is no reason to fail a container's start.
        if self
            .tracked
            .as_ref()
            .is_none_or(|before| open.outdates(before))
            && let Err(error) = conntrack::delete_if(|t| open.is_stale(t, route::is_local))
        {
            warn!(%error, "failed to delete the host's outdated conntrack entries");
        }
        self.tracked = Some(open);
    }

    fn remove_gateway(&mut self, slot: Slot, layouts: &[Layout]) -> Result<(), GatewayError> {
        debug!(?slot, "removing a gateway");
        self.gateways.insert(slot, None);
        Namespace::remove(&mut self.around, slot)?;
        self.gateways.remove(&slot);
        self.on_segment.remove(&slot);
        Ok(self.apply_guard(layouts)?)
    }

    fn apply_guard(&mut self, layouts: &[Layout]) -> Result<(), NftError> {
        let rules = guard::table(layouts, !self.on_segment.is_empty());
        self.guard.ensure(rules)
    }

    fn apply_gateway(
        &mut self,
        bridges: [u32; 2],
        layout: &Layout,
        table_size: u32,
        extent: Extent,
    ) -> Result<(), GatewayError> {
        let namespace = match self.gateways.entry(layout.slot).or_default() {
            Some(namespace) => namespace,
            none => none.insert(Namespace::open(&self.around.run_dir, layout.slot)?),
        };
        if extent == Extent::Changed && namespace.is_up_to_date(layout, table_size) {
            return Ok(());
        }
        namespace.apply(&mut self.around, bridges, layout, table_size)
    }
}

/// Returns the keys of a set with their packet counts, for both IP versions. `set` gives its
/// family and name. A missing set counts as empty, because sets are created only where they are needed.
fn counts(
    connection: &Connection,
    table: &str,
    set: impl Fn(IpVersion) -> (Family, String),
) -> Result<Vec<(Vec<u8>, u64)>, NftError> {
    let mut counts = Vec::new();
    for version in IpVersion::BOTH {
        let (family, set) = set(version);
        let elements = match connection.counters(family, table, &set) {
            Err(error) if error.is_missing() => continue,
            elements => elements?.into_iter(),
        };
        counts.extend(elements.map(|(key, counter)| (key, counter.packets)));
    }
    Ok(counts)
}
