//! Reconciles each segment's bridge, container ports and FDB with the desired state.
//!
//! The state last written to the kernel is cached as [`Applied`], so that a forwarding update
//! normally only writes a diff. Any failure invalidates the cache, and the next update then reads
//! the FDB back from the kernel.

mod errors;
mod groups;
mod large_frames;
mod remote_ports;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use nix::errno::Errno;
use tracing::debug;
use weave_common::forwarding::Forwarding;
use weave_common::types::{Mac, SegmentId};
use weave_linux::fdb::{self, FdbChange, FdbEntry, FdbWriter, OnMove};
use weave_linux::ip_version::IpVersion;
use weave_linux::link::{Link, VethSpec};
use weave_linux::netlink::{self, Netlink};
use weave_linux::netns::NetNs;
use weave_linux::tap::Tap;
use weave_tunnel::Tunnel;

pub(super) use self::errors::Errors;
use self::errors::PortOwner;
use self::groups::SegmentMdb;
use super::forwarding::{self, PortIndexes, RemotePort};
use super::{open_netlink, step, unsupported};
use crate::{
    Arrival, DatapathError, Inventory, Learned, PortSpec, SegmentSpec, bridge_name, host_name,
    port_name,
};

/// Prefix of every name returned by [`port_name`].
const PORT_PREFIX: &str = "vp";

/// The desired device state, and the netlink sockets used to apply it.
#[derive(Debug)]
pub(super) struct Devices {
    host: NetNs,
    weave: NetNs,
    pub(super) in_host: Netlink,
    pub(super) in_weave: Netlink,
    pub(super) fdb: FdbWriter,
    pub(super) vxlan_port: u16,
    port_owner: Option<PortOwner>,
    /// The error with which the kernel has rejected MDB entries.
    pub(super) mdb_unsupported: Option<String>,
    /// Whether the daemon is shutting down, and therefore floods all multicast.
    is_stopping: bool,
    /// Desired state of each segment, keyed by tag.
    segments: BTreeMap<u32, Segment>,
    /// Set once the tunnel has started.
    tunnel: Arc<OnceLock<Arc<Tunnel>>>,
    /// The frames that all taps have dropped, including those that no longer exist.
    tap_drops: u64,
}

#[derive(Debug)]
pub(super) struct Segment {
    spec: SegmentSpec,
    pub(super) bridge: u32,
    /// Desired forwarding state. Until it is first set, existing kernel entries are left untouched.
    forwarding: Option<Forwarding>,
    /// MAC addresses that the bridge has learned from local containers.
    learned: BTreeSet<Mac>,
    /// State last written to the kernel, or `None` if it must be read back.
    applied: Option<Applied>,
    mdb: SegmentMdb,
    /// Set while the bridge's FDB is being dumped. [`Devices::apply_forwarding`] applies the
    /// forwarding state once the dump is complete.
    is_dumping: bool,
    /// Connects the bridge to the tunnel.
    tap: Option<Arc<Tap>>,
    /// The MAC addresses of the local containers that accept large frames.
    large_receivers: Arc<BTreeSet<Mac>>,
}

/// The forwarding state and ports from which the kernel's current FDB entries were derived.
#[derive(Debug)]
struct Applied {
    forwarding: Forwarding,
    ports: PortIndexes,
}

/// Returns the names of all devices that a segment can have, ingress devices first.
pub(super) fn names(tag: u32) -> impl Iterator<Item = String> {
    let remote = RemotePort::ALL.into_iter().map(move |port| port.name(tag));
    remote.chain([former_tap_name(tag), bridge_name(tag)])
}

/// Returns the name of the disconnected TAP device that a segment keeps after an upgrade. The tap
/// has another name, so that the upgrade can be undone.
fn former_tap_name(tag: u32) -> String {
    format!("vt-{tag:08x}")
}

/// Returns `true` if `name` is the name of a container's bridge port.
pub(super) fn is_port(name: &str) -> bool {
    name.starts_with(PORT_PREFIX)
}

impl Devices {
    pub(super) fn open(
        host: NetNs,
        weave: NetNs,
        vxlan_port: u16,
        tunnel: Arc<OnceLock<Arc<Tunnel>>>,
    ) -> Result<Self, DatapathError> {
        Ok(Self {
            in_host: open_netlink(&host)?,
            in_weave: open_netlink(&weave)?,
            fdb: FdbWriter::open(&weave).map_err(unsupported("netlink"))?,
            host,
            weave,
            vxlan_port,
            port_owner: None,
            mdb_unsupported: None,
            is_stopping: false,
            segments: BTreeMap::new(),
            tunnel,
            tap_drops: 0,
        })
    }

    pub(super) fn inventory(&mut self) -> Result<Inventory, DatapathError> {
        let failed = || "list devices".to_owned();
        let links = self.in_weave.links(None).map_err(step(failed))?;

        let mut inventory = Inventory::default();
        for link in links {
            if is_port(&link.name) {
                inventory.ports.insert(link.name);
            } else if let Some(tag) = segment_tag(&link.name) {
                inventory.segments.insert(tag);
            }
        }
        Ok(inventory)
    }

    /// Returns the interface indexes of a bridge's ports, without that of the container with `mac`.
    pub(super) fn ports_except(
        &mut self,
        bridge: u32,
        mac: Mac,
    ) -> Result<Vec<u32>, DatapathError> {
        let links = self
            .in_weave
            .links(Some(bridge))
            .map_err(step(|| "list the ports of a bridge".to_owned()))?;

        let others = links
            .iter()
            .filter(|link| link.master == Some(bridge) && mac_of(link) != Some(mac));
        Ok(others.map(|link| link.index).collect())
    }

    pub(super) fn segment(&mut self, id: &SegmentId) -> Result<&mut Segment, DatapathError> {
        self.segments
            .get_mut(&id.tag())
            .filter(|segment| segment.spec.id == *id)
            .ok_or_else(|| DatapathError::UnknownSegment(id.clone()))
    }

    pub(super) fn ensure_segment(&mut self, spec: SegmentSpec) -> Result<(), DatapathError> {
        // Device names contain only the tag, which is a hash of the ID.
        let tag = spec.id.tag();
        if let Some(other) = self.segments.get(&tag)
            && other.spec.id != spec.id
        {
            return Err(DatapathError::Step {
                step: format!("set up network {}", spec.id),
                reason: format!("network {} has the same tag {tag:08x}", other.spec.id),
            });
        }

        // This must succeed before anything else changes. Until it does, the stored spec keeps
        // recording that the segment can carry plaintext.
        if !spec.vxlan {
            self.remove_vxlan(tag)?;
        }

        let bridge = self.ensure_bridge(&spec)?;
        match self.segments.get_mut(&tag) {
            Some(segment) => segment.reconfigure(spec, bridge),
            None => {
                self.segments.insert(tag, Segment::new(spec, bridge));
            }
        }

        self.reconcile(tag, None)
    }

    /// Drops a segment's desired state before its devices are removed.
    pub(super) fn forget_segment(&mut self, tag: u32) {
        if let Some(segment) = self.segments.remove(&tag)
            && let Some(tunnel) = self.tunnel.get()
        {
            tunnel.remove_segment(&segment.spec.id);
        }
    }

    /// Passes all segments to a newly started tunnel.
    pub(super) fn sync_all_to_tunnel(&self) {
        for segment in self.segments.values() {
            segment.sync_to_tunnel(self.tunnel.get());
        }
    }

    /// Records a segment's desired forwarding state and passes it to the tunnel.
    ///
    /// Returns the bridge's interface index if the caller must dump its FDB before calling
    /// [`apply_forwarding`](Self::apply_forwarding).
    pub(super) fn set_desired_forwarding(
        &mut self,
        id: &SegmentId,
        forwarding: Forwarding,
    ) -> Result<Option<u32>, DatapathError> {
        let segment = self.segment(id)?;
        let uses_tunnel = forwarding.uses_tunnel();
        let previous = segment.forwarding.replace(forwarding);
        let used_tunnel = previous.is_some_and(|previous| previous.uses_tunnel());

        // Without a record of what the kernel has, the changes can only be computed from a dump.
        segment.is_dumping = segment.applied.is_none();
        let bridge_to_dump = segment.is_dumping.then_some(segment.bridge);

        // The tunnel needs no update while it carries none of this segment's traffic.
        if uses_tunnel || used_tunnel || segment.lacks_tap() {
            // `apply_forwarding` retries this and reports any error.
            let _ = self.open_tap(id.tag());
        }
        Ok(bridge_to_dump)
    }

    /// Writes a segment's desired forwarding state to the kernel. `dump` holds the bridge's FDB,
    /// if that was required.
    pub(super) fn apply_forwarding(
        &mut self,
        id: &SegmentId,
        dump: Option<BTreeSet<FdbEntry>>,
    ) -> Result<(), DatapathError> {
        let tag = id.tag();
        let segment = self.segment(id)?;
        segment.is_dumping = false;
        let forwarding = segment.forwarding.clone().unwrap_or_default();

        let Some(mut applied) = segment.take_applied_if_sufficient(&forwarding) else {
            debug!(segment = %id, "the FDB is unknown or a port is missing; reconciling in full");
            return self.reconcile(tag, dump);
        };

        // The common case: the ports are in place, and only the difference has to be written. If
        // that fails, the segment is left without `applied`, so the retry reads the FDB back.
        let changes = forwarding::changes_between(&applied.forwarding, &forwarding, &applied.ports);
        self.change_fdb(tag, &changes)?;
        applied.forwarding = forwarding;
        tagged(&mut self.segments, tag).applied = Some(applied);

        self.apply_groups(tag)
    }

    /// Replaces the learned addresses with those in a dump, and returns them.
    pub(super) fn replace_learned(&mut self, entries: Vec<fdb::Learned>) -> Learned {
        for segment in self.segments.values_mut() {
            segment.learned.clear();
        }

        self.update_learned(entries.into_iter().map(|entry| (entry, true)))
    }

    /// Applies bridge learning events and returns all learned addresses.
    pub(super) fn update_learned(
        &mut self,
        changes: impl IntoIterator<Item = (fdb::Learned, bool)>,
    ) -> Learned {
        for (entry, is_present) in changes {
            let Some(segment) = self.segment_with_bridge(entry.bridge) else {
                continue;
            };
            if is_present {
                segment.learned.insert(entry.mac);
            } else {
                segment.learned.remove(&entry.mac);
            }
        }

        self.segments
            .iter()
            .filter(|(_, segment)| !segment.learned.is_empty())
            .map(|(tag, segment)| (*tag, segment.arrivals()))
            .collect()
    }

    /// Creates a container's veth pair and attaches it to its segment's bridge.
    pub(super) fn add_port(&mut self, port: &PortSpec) -> Result<(), DatapathError> {
        let failed = || format!("attach endpoint {} to {}", port.endpoint, port.segment.id);

        // A join can overtake the queued removal of the segment's VXLAN devices.
        let segment = self.segment(&port.segment.id)?;
        if segment.spec.vxlan && !port.segment.vxlan {
            return Err(DatapathError::Step {
                step: failed(),
                reason: "the network can still send unencrypted traffic".to_owned(),
            });
        }

        let bridge = segment.bridge;
        let port_mtu = port.mtu.max(segment.spec.mtu);
        let index = self
            .create_veth(port, bridge, port_mtu)
            .map_err(step(failed))?;

        // Install the entry up front, so that frames for this address are never flooded.
        let entry = FdbEntry::Bridge {
            mac: port.mac,
            port: index,
            on_move: OnMove::Sticky,
        };
        self.fdb
            .change(&[FdbChange::Set(entry)])
            .map_err(step(failed))?;

        if let Some(applied) = &mut self.segment(&port.segment.id)?.applied {
            applied.ports.local.insert(port.mac, index);
        }
        Ok(())
    }

    /// Updates the FDB after a port is removed, in case its MAC address also exists on another
    /// host.
    pub(super) fn handle_port_removed(&mut self, port: &Link) -> Result<(), DatapathError> {
        let Some(mac) = mac_of(port) else {
            return Ok(());
        };
        let Some(segment) = port
            .master
            .and_then(|bridge| self.segment_with_bridge(bridge))
        else {
            return Ok(());
        };
        Arc::make_mut(&mut segment.large_receivers).remove(&mac);

        // Without this record, the next update rebuilds all entries anyway.
        let Some(Applied { forwarding, ports }) = &mut segment.applied else {
            return Ok(());
        };

        // Another container may have taken over the address in the meantime.
        if ports.local.get(&mac) == Some(&port.index) {
            ports.local.remove(&mac);
        }

        let entries = forwarding::entries_for(mac, forwarding, ports);
        let changes: Vec<_> = entries.into_iter().map(FdbChange::Set).collect();
        let tag = segment.spec.id.tag();
        self.change_fdb(tag, &changes)
    }

    fn segment_with_bridge(&mut self, bridge: u32) -> Option<&mut Segment> {
        let mut segments = self.segments.values_mut();
        segments.find(|segment| segment.bridge == bridge)
    }

    /// Creates a veth pair, and returns the interface index of its bridge port.
    fn create_veth(&mut self, port: &PortSpec, bridge: u32, port_mtu: u16) -> netlink::Result<u32> {
        let spec = VethSpec {
            port: &port_name(&port.endpoint),
            port_mtu,
            alias: &port_alias(port),
            bridge,
            peer_namespace: &self.host,
            peer: &host_name(&port.endpoint),
            peer_mac: port.mac,
            peer_mtu: port.mtu,
        };

        match self.in_weave.add_veth(&spec) {
            // The container end of a leftover pair may be in any namespace, so do not reuse it.
            Err(error) if error.is(Errno::EEXIST) => {
                debug!(port = spec.port, "replacing a leftover veth pair");
                self.in_weave.delete_link(spec.port)?;
                self.in_host.delete_link(spec.peer)?;
                self.in_weave.add_veth(&spec)
            }
            result => result,
        }
    }

    /// Creates or adopts a segment's bridge, and returns its interface index.
    fn ensure_bridge(&mut self, spec: &SegmentSpec) -> Result<u32, DatapathError> {
        let name = bridge_name(spec.id.tag());
        let failed = || format!("set up bridge {name}");

        let bridge = match self.in_weave.link(&name).map_err(step(failed))? {
            Some(bridge) => bridge,
            None => {
                debug!(name, "creating a bridge");
                self.in_weave.add_bridge(&name).map_err(step(failed))?;
                self.created_link(&name, failed)?
            }
        };

        if bridge.mtu != u32::from(spec.mtu) {
            debug!(
                name,
                old = bridge.mtu,
                new = spec.mtu,
                "changing the MTU of a bridge"
            );
            self.set_bridge_mtu(bridge.index, spec.mtu)
                .map_err(step(failed))?;
        }

        // Must follow the MTU change: below 1280 bytes a device has no IPv6 settings to configure.
        // See `tests/findings/interface_settings_that_reset.sh`.
        let alias = segment_alias(spec);
        if !bridge.up || bridge.alias != alias {
            self.in_weave
                .set_link_up(&name, &alias)
                .map_err(step(failed))?;
        }
        Ok(bridge.index)
    }

    fn set_bridge_mtu(&mut self, bridge: u32, mtu: u16) -> netlink::Result<()> {
        // Only raise port MTUs. A container with a larger MTU keeps it, and the kernel notifies it
        // of oversized packets.
        let ports = self.in_weave.links(Some(bridge))?;
        let smaller_ports = ports.iter().filter(|port| port.mtu < u32::from(mtu));

        let indexes: Vec<_> = smaller_ports
            .map(|port| port.index)
            .chain([bridge])
            .collect();
        self.in_weave.set_mtu(&indexes, mtu)
    }

    /// Looks up a device that has just been created. `failed` names the step for errors.
    fn created_link(
        &mut self,
        name: &str,
        failed: impl Fn() -> String,
    ) -> Result<Link, DatapathError> {
        let found = self.in_weave.link(name).map_err(step(&failed))?;
        found.ok_or_else(|| DatapathError::Step {
            step: failed(),
            reason: "the device disappeared during creation".to_owned(),
        })
    }

    /// Reconciles a segment's remote ports, FDB and MDB, looking up all ports in the kernel.
    ///
    /// A remote port that fails does not stop the rest, so that the other transports keep working.
    fn reconcile(
        &mut self,
        tag: u32,
        dump: Option<BTreeSet<FdbEntry>>,
    ) -> Result<(), DatapathError> {
        let tap_result = self.open_tap(tag);

        // `applied` is only put back if the ports and the FDB turn out as desired.
        let segment = tagged(&mut self.segments, tag);
        let applied = segment.applied.take();
        let spec = segment.spec.clone();
        let bridge = segment.bridge;

        // Skip the FDB while a dump is in progress. Dumping a large bridge takes seconds, and doing
        // it here would block Docker's calls.
        // See `tests/findings/bridge_entries_read_in_quadratic_time.sh`.
        let forwarding = if segment.is_dumping {
            None
        } else {
            segment.forwarding.clone()
        };

        let mut errors = Errors::default();
        let ports = PortIndexes {
            remote: self.ensure_remote_ports(&spec, bridge, forwarding.as_ref(), &mut errors)?,
            local: self.local_ports(&spec.id, bridge)?,
        };
        // Even without forwarding state, a shutdown must find the previous daemon's MDB entries.
        tagged(&mut self.segments, tag).mdb.set_ports(&ports.remote);

        if let Some(forwarding) = forwarding {
            let current = match (applied, dump) {
                (Some(applied), _) => applied.into_entries(&ports),
                (None, Some(dump)) => dump,
                // A failed update has invalidated the cached state.
                (None, None) => self.dump_fdb(&spec.id, bridge)?,
            };
            let changes = forwarding::changes(&current, &forwarding::entries(&forwarding, &ports));
            errors.record(self.change_fdb(tag, &changes));

            if errors.is_empty() {
                tagged(&mut self.segments, tag).applied = Some(Applied { forwarding, ports });
            }
            errors.record(self.apply_groups(tag));
        }

        errors.record(tap_result);
        errors.into_result()
    }

    /// Returns the interface indexes of a bridge's container ports, by the container's MAC address.
    /// Also notes which of them accept large frames.
    fn local_ports(
        &mut self,
        segment: &SegmentId,
        bridge: u32,
    ) -> Result<BTreeMap<Mac, u32>, DatapathError> {
        let failed = || format!("list the ports of {segment}");
        let links = self.in_weave.links(Some(bridge)).map_err(step(failed))?;

        self.adopt_large_receivers(segment.tag(), &links);

        let ports = links.iter().filter(|link| is_port(&link.name));
        Ok(ports
            .filter_map(|port| Some((mac_of(port)?, port.index)))
            .collect())
    }

    fn dump_fdb(
        &mut self,
        segment: &SegmentId,
        bridge: u32,
    ) -> Result<BTreeSet<FdbEntry>, DatapathError> {
        let failed = || format!("read the forwarding table of {segment}");
        self.in_weave.fdb(bridge).map_err(step(failed))
    }

    fn change_fdb(&mut self, tag: u32, changes: &[FdbChange]) -> Result<(), DatapathError> {
        let segment = tagged(&mut self.segments, tag);

        // Setting an entry replaces a learned one, and the kernel sends no notification for that.
        for change in changes {
            if let FdbChange::Set(FdbEntry::Bridge { mac, .. }) = change {
                segment.learned.remove(mac);
            }
        }

        let result = self.fdb.change(changes);
        if result.is_err() {
            // The changes may have been partially applied, so the next update must re-read the FDB.
            segment.applied = None;
        }
        result.map_err(step(|| {
            format!("update the forwarding table of {}", segment.spec.id)
        }))
    }
}

impl Segment {
    fn new(spec: SegmentSpec, bridge: u32) -> Self {
        Self {
            spec,
            bridge,
            forwarding: None,
            learned: BTreeSet::new(),
            applied: None,
            mdb: SegmentMdb::default(),
            is_dumping: false,
            tap: None,
            large_receivers: Arc::default(),
        }
    }

    fn reconfigure(&mut self, spec: SegmentSpec, bridge: u32) {
        self.spec = spec;

        if self.bridge != bridge {
            debug!(segment = %self.spec.id, "the bridge was replaced, and its FDB lost");
            self.bridge = bridge;
            self.learned.clear();
            self.applied = None;
            self.is_dumping = false;
        }
    }

    /// Takes the applied state if it has all the remote ports that `forwarding` needs.
    fn take_applied_if_sufficient(&mut self, forwarding: &Forwarding) -> Option<Applied> {
        let ports = &self.applied.as_ref()?.ports;
        let is_tap_detached = self.tap.is_some() && !ports.remote.contains_key(&RemotePort::Tap);

        if self.lacks_tap() || is_tap_detached || !ports.suffice_for(forwarding) {
            return None;
        }
        self.applied.take()
    }

    /// Returns whether each learned address is new or has moved here from another host.
    fn arrivals(&self) -> BTreeMap<Mac, Arrival> {
        let arrival = |mac| match &self.applied {
            Some(applied) if applied.forwarding.learned.get(mac).is_some() => Arrival::Moved,
            // Until our entries are applied, the bridge may hold a stale entry from before the
            // address moved away, so that case does not count as a move.
            _ => Arrival::New,
        };
        self.learned
            .iter()
            .map(|&mac| (mac, arrival(mac)))
            .collect()
    }
}

impl Applied {
    /// Returns the entries that the kernel still has, given the ports that exist now.
    fn into_entries(self, existing: &PortIndexes) -> BTreeSet<FdbEntry> {
        forwarding::entries(&self.forwarding, &self.ports.retain_existing(existing))
    }
}

/// Returns a segment that the caller has already looked up under the same lock. It takes the map
/// instead of [`Devices`], so that the sockets can be used at the same time.
fn tagged(segments: &mut BTreeMap<u32, Segment>, tag: u32) -> &mut Segment {
    segments
        .get_mut(&tag)
        .expect("a segment is not removed during an operation on it")
}

/// Parses the segment tag from the name of a segment's device.
fn segment_tag(name: &str) -> Option<u32> {
    let (_, digits) = name.split_once('-')?;
    let tag = u32::from_str_radix(digits, 16).ok()?;
    names(tag).any(|known| known == name).then_some(tag)
}

/// Parses the segment tag from the name of a VXLAN device.
pub(super) fn vxlan_tag(name: &str) -> Option<u32> {
    let tag = segment_tag(name)?;
    let names = IpVersion::BOTH.map(|version| RemotePort::Vxlan(version).name(tag));
    names.iter().any(|known| known == name).then_some(tag)
}

/// Returns the interface alias for a segment's bridge and remote ports, which `ip link` shows.
fn segment_alias(spec: &SegmentSpec) -> String {
    format!("weave {} vni {}", spec.id, spec.vni)
}

/// Returns the interface alias for a port. It records the MAC address of the container end, which
/// is in another namespace and cannot be queried from here.
fn port_alias(port: &PortSpec) -> String {
    format!("weave {} {}", port.endpoint, port.mac)
}

/// Reads the MAC address back from a [`port_alias`].
fn mac_of(port: &Link) -> Option<Mac> {
    port.alias.rsplit(' ').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_names_encode_the_tag_and_fit_ifnamsiz() {
        for name in names(0xdead_beef) {
            assert_eq!(segment_tag(&name), Some(0xdead_beef));
            assert!(name.len() <= 15, "{name}");
        }
        assert_eq!(segment_tag("br-lan"), None);
        assert_eq!(segment_tag("eth0-00000001"), None);
    }
}
