//! Reconciles each segment's bridge, container ports and FDB with the desired state.
//!
//! The state last written to the kernel is cached as [`Applied`], so that a forwarding update
//! normally only writes a diff. Any failure invalidates the cache, and the next update then reads
//! the FDB back from the kernel.

mod errors;
mod groups;
mod remote_ports;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use nix::errno::Errno;

use self::errors::PortOwner;
use self::groups::SegmentMdb;
use super::forwarding::{self, Ports, RemotePort};
use super::step;
use crate::common::forwarding::Forwarding;
use crate::common::types::{Mac, SegmentId};
use crate::datapath::{
    Arrival, DatapathError, Inventory, Learned, PortSpec, SegmentSpec, bridge_name, host_name,
    port_name,
};
use crate::linux::fdb::{self, FdbChange, FdbEntry, FdbWriter, MovePolicy};
use crate::linux::link::{Family, Link, VethSpec};
use crate::linux::netlink::Netlink;
use crate::linux::netns::NetNs;
use crate::linux::tap::Tap;
use crate::tunnel::Tunnel;

/// Prefix of every name returned by [`port_name`].
const PORT_PREFIX: &str = "vp";

/// The desired device state, and the netlink sockets used to apply it.
#[derive(Debug)]
pub(super) struct Devices {
    pub(super) host: NetNs,
    pub(super) weave: NetNs,
    pub(super) in_host: Netlink,
    pub(super) in_weave: Netlink,
    pub(super) fdb: FdbWriter,
    pub(super) vxlan_port: u16,
    pub(super) port_owner: PortOwner,
    /// The error with which the kernel has rejected MDB entries.
    pub(super) mdb_unsupported: Option<String>,
    /// Whether the daemon is shutting down, and therefore floods all multicast.
    pub(super) is_stopping: bool,
    /// Desired state of each segment, keyed by tag.
    pub(super) segments: BTreeMap<u32, Segment>,
    /// Set once the tunnel has started.
    pub(super) tunnel: Arc<OnceLock<Arc<Tunnel>>>,
}

#[derive(Debug)]
pub(super) struct Segment {
    pub(super) spec: SegmentSpec,
    pub(super) bridge: u32,
    /// Desired forwarding state. Until it is first set, existing kernel entries are left untouched.
    pub(super) forwarding: Option<Forwarding>,
    /// MAC addresses that the bridge has learned from local containers.
    learned: BTreeSet<Mac>,
    /// State last written to the kernel, or `None` if it must be read back.
    pub(super) applied: Option<Applied>,
    mdb: SegmentMdb,
    /// Set while the bridge's FDB is being dumped. [`Devices::apply_forwarding`] applies the
    /// forwarding state once the dump is complete.
    reading: bool,
    /// TAP device that connects the bridge to the tunnel. The kernel lets no other process open it
    /// while we hold it.
    pub(super) tap: Option<Arc<Tap>>,
}

/// The forwarding state and ports from which the kernel's current FDB entries were derived.
#[derive(Debug)]
pub(super) struct Applied {
    forwarding: Forwarding,
    pub(super) ports: Ports,
}

/// Returns the names of all devices that a segment can have, ingress devices first.
pub(super) fn names(tag: u32) -> impl Iterator<Item = String> {
    let remote = RemotePort::ALL.into_iter().map(move |port| port.name(tag));
    remote.chain([bridge_name(tag)])
}

/// Returns `true` if `name` is the name of a container's bridge port.
pub(super) fn is_port(name: &str) -> bool {
    name.starts_with(PORT_PREFIX)
}

impl Devices {
    pub(super) fn inventory(&mut self) -> Result<Inventory, DatapathError> {
        let links = self
            .in_weave
            .links(None)
            .map_err(step(|| "list devices".to_owned()))?;
        let names = links.into_iter().map(|link| link.name);
        let (ports, others): (Vec<_>, Vec<_>) = names.partition(|name| is_port(name));
        Ok(Inventory {
            segments: others.iter().filter_map(|name| segment_tag(name)).collect(),
            ports: ports.into_iter().collect(),
        })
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
        let tag = spec.id.tag();
        if let Some(other) = self.segments.get(&tag)
            && other.spec.id != spec.id
        {
            return Err(DatapathError::Step {
                step: format!("set up segment {}", spec.id),
                reason: format!("segment {} has the same tag {tag:08x}", other.spec.id),
            });
        }
        if !spec.vxlan {
            // This must succeed before anything else changes. Until it does, the stored spec keeps
            // recording that the segment can carry plaintext.
            self.remove_vxlan(tag)?;
        }
        let bridge = self.ensure_bridge(&spec)?;
        let segment = self.segments.entry(tag).or_insert_with(|| Segment {
            spec: spec.clone(),
            bridge,
            forwarding: None,
            learned: BTreeSet::new(),
            applied: None,
            mdb: SegmentMdb::default(),
            reading: false,
            tap: None,
        });
        segment.spec = spec;
        if segment.bridge != bridge {
            // The previous bridge was deleted externally, along with its FDB.
            segment.bridge = bridge;
            segment.learned.clear();
            segment.applied = None;
            segment.reading = false;
        }
        self.apply(tag, None)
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
        let before = segment.forwarding.replace(forwarding);
        let used_tunnel = before.is_some_and(|before| before.uses_tunnel());
        let bridge_to_dump = segment.applied.is_none().then_some(segment.bridge);
        segment.reading = bridge_to_dump.is_some();
        // The tunnel needs no update while it carries none of this segment's traffic.
        if uses_tunnel || used_tunnel || segment.lacks_tap() {
            // `apply_forwarding` retries this and reports any error.
            let _ = self.open_tap(id.tag());
        }
        Ok(bridge_to_dump)
    }

    /// Writes a segment's desired forwarding state to the kernel. `found` is the dump of the
    /// bridge's FDB, if one was required.
    pub(super) fn apply_forwarding(
        &mut self,
        id: &SegmentId,
        found: Option<BTreeSet<FdbEntry>>,
    ) -> Result<(), DatapathError> {
        let segment = self.segment(id)?;
        segment.reading = false;
        let forwarding = segment.forwarding.clone().unwrap_or_default();
        let (lacks_tap, has_tap) = (segment.lacks_tap(), segment.tap.is_some());
        let has_all_ports = |known: &mut Applied| {
            let has_port = !has_tap || known.ports.remote.contains_key(&RemotePort::Tap);
            !lacks_tap && has_port && known.ports.suffice_for(&forwarding)
        };
        let tag = id.tag();
        let Some(mut known) = segment.applied.take_if(has_all_ports) else {
            return self.apply(tag, found);
        };
        let changes = forwarding::changes_between(&known.forwarding, &forwarding, &known.ports);
        self.change_fdb(tag, &changes)?;
        known.forwarding = forwarding;
        if let Some(segment) = self.segments.get_mut(&tag) {
            segment.applied = Some(known);
        }
        self.apply_groups(tag)
    }

    fn change_fdb(&mut self, tag: u32, changes: &[FdbChange]) -> Result<(), DatapathError> {
        let Some(segment) = self.segments.get_mut(&tag) else {
            return Ok(());
        };
        // Setting an entry replaces a learned one, and the kernel sends no notification for that.
        for change in changes {
            if let FdbChange::Set(FdbEntry::Bridge { mac, .. }) = change {
                segment.learned.remove(mac);
            }
        }
        let changed = self.fdb.change(changes);
        if changed.is_err() {
            // The changes may have been partially applied, so the next update must re-read the FDB.
            segment.applied = None;
        }
        changed.map_err(step(|| {
            format!("update the forwarding table of {}", segment.spec.id)
        }))
    }

    /// Clears the learned addresses before a full reload through [`learned`](Self::learned).
    pub(super) fn forget_learned(&mut self) {
        let segments = self.segments.values_mut();
        segments.for_each(|segment| segment.learned.clear());
    }

    /// Applies bridge learning events and returns all learned addresses.
    pub(super) fn learned(&mut self, changes: Vec<(fdb::Learned, bool)>) -> Learned {
        for (entry, is_known) in changes {
            let mut segments = self.segments.values_mut();
            match segments.find(|segment| segment.bridge == entry.bridge) {
                Some(segment) if is_known => drop(segment.learned.insert(entry.mac)),
                Some(segment) => drop(segment.learned.remove(&entry.mac)),
                None => {}
            }
        }
        self.segments
            .iter()
            .filter(|(_, segment)| !segment.learned.is_empty())
            .map(|(tag, segment)| {
                let arrivals = segment
                    .learned
                    .iter()
                    .map(|mac| (*mac, segment.arrival(*mac)));
                (*tag, arrivals.collect())
            })
            .collect()
    }

    pub(super) fn add_port(&mut self, port: &PortSpec) -> Result<(), DatapathError> {
        let failed = || format!("attach endpoint {} to {}", port.endpoint, port.segment.id);
        let id = &port.segment.id;
        let segment = self.segment(id)?;
        if segment.spec.vxlan && !port.segment.vxlan {
            return Err(DatapathError::Step {
                step: failed(),
                reason: "the segment can still send unencrypted traffic".to_owned(),
            });
        }
        let (bridge, segment_mtu) = (segment.bridge, segment.spec.mtu);
        let (name, peer) = (port_name(&port.endpoint), host_name(&port.endpoint));
        let spec = VethSpec {
            port: &name,
            port_mtu: port.mtu.max(segment_mtu),
            alias: &port_alias(port),
            bridge,
            peer_namespace: &self.host,
            peer: &peer,
            peer_mac: port.mac,
            peer_mtu: port.mtu,
        };
        let index = match self.in_weave.add_veth(&spec) {
            Err(error) if error.is(Errno::EEXIST) => {
                self.in_weave.delete_link(&name).map_err(step(failed))?;
                self.in_host.delete_link(&peer).map_err(step(failed))?;
                self.in_weave.add_veth(&spec)
            }
            result => result,
        };
        let index = index.map_err(step(failed))?;
        // Install the entry up front, so that frames for this address are never flooded.
        let entry = FdbEntry::Bridge {
            mac: port.mac,
            port: index,
            on_move: MovePolicy::Sticky,
        };
        self.fdb
            .change(&[FdbChange::Set(entry)])
            .map_err(step(failed))?;
        let segment = self.segments.get_mut(&id.tag());
        if let Some(known) = segment.and_then(|segment| segment.applied.as_mut()) {
            known.ports.local.insert(port.mac, index);
        }
        Ok(())
    }

    /// Updates the FDB after a port is removed, in case its MAC address also exists on another
    /// host.
    pub(super) fn handle_port_removed(&mut self, port: &Link) -> Result<(), DatapathError> {
        let Some(mac) = mac_of(port) else {
            return Ok(());
        };
        let Some(segment) = self
            .segments
            .values_mut()
            .find(|segment| Some(segment.bridge) == port.master)
        else {
            return Ok(());
        };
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

    fn ensure_bridge(&mut self, spec: &SegmentSpec) -> Result<u32, DatapathError> {
        let name = bridge_name(spec.id.tag());
        let failed = || format!("set up bridge {name}");
        let alias = format!("weave {} vni {}", spec.id, spec.vni);
        let found = self.in_weave.link(&name).map_err(step(failed))?;
        let bridge = match found {
            Some(bridge) => bridge,
            None => {
                self.in_weave.add_bridge(&name).map_err(step(failed))?;
                let found = self.in_weave.link(&name).map_err(step(failed))?;
                found.ok_or_else(|| DatapathError::Step {
                    step: failed(),
                    reason: "the device disappeared during creation".to_owned(),
                })?
            }
        };
        let mtu = u32::from(spec.mtu);
        if bridge.mtu != mtu {
            let ports = self.in_weave.links(Some(bridge.index));
            // Only raise port MTUs. A container with a larger MTU keeps it, and the kernel notifies
            // it of oversized packets.
            let mut smaller: Vec<_> = ports
                .map_err(step(failed))?
                .iter()
                .filter(|port| port.mtu < mtu)
                .map(|port| port.index)
                .collect();
            smaller.push(bridge.index);
            self.in_weave
                .set_mtu(&smaller, spec.mtu)
                .map_err(step(failed))?;
        }
        // Must follow the MTU change: below 1280 bytes a device has no IPv6 settings to configure.
        if !bridge.up || bridge.alias != alias {
            self.in_weave
                .set_link_up(&name, &alias)
                .map_err(step(failed))?;
        }
        Ok(bridge.index)
    }

    /// Reconciles a segment's remote ports and FDB.
    fn apply(&mut self, tag: u32, found: Option<BTreeSet<FdbEntry>>) -> Result<(), DatapathError> {
        let tap_result = self.open_tap(tag);
        let Some(segment) = self.segments.get_mut(&tag) else {
            return Ok(());
        };
        let known = segment.applied.take();
        let (spec, bridge) = (segment.spec.clone(), segment.bridge);
        // Skip the FDB while a dump is in progress. Dumping a large bridge takes seconds, and doing
        // it here would block Docker's calls.
        let forwarding = segment.forwarding.clone().filter(|_| !segment.reading);
        let (remote, mut errors) = self.ensure_remote_ports(&spec, bridge, forwarding.as_ref())?;
        let failed = || format!("list the ports of {}", spec.id);
        let local = self
            .in_weave
            .links(Some(bridge))
            .map_err(step(failed))?
            .iter()
            .filter(|port| is_port(&port.name))
            .filter_map(|port| Some((mac_of(port)?, port.index)))
            .collect();
        let ports = Ports { remote, local };
        // Even without forwarding state, a shutdown must find the previous daemon's MDB entries.
        if let Some(segment) = self.segments.get_mut(&tag) {
            segment.mdb.set_ports(&ports.remote);
        }
        let Some(forwarding) = forwarding else {
            errors.extend(tap_result.err());
            return combine_errors(errors);
        };
        let current = match (known, found) {
            (Some(known), _) => {
                forwarding::entries(&known.forwarding, &known.ports.retain_existing(&ports))
            }
            (None, Some(found)) => found,
            // A failed update has invalidated the cached state.
            (None, None) => {
                let current = self.in_weave.fdb(bridge);
                current.map_err(step(|| format!("read the forwarding table of {}", spec.id)))?
            }
        };
        let changes = forwarding::changes(&current, &forwarding::entries(&forwarding, &ports));
        errors.extend(self.change_fdb(tag, &changes).err());
        if let Some(segment) = self.segments.get_mut(&tag) {
            segment.applied = errors.is_empty().then_some(Applied { forwarding, ports });
        }
        errors.extend(self.apply_groups(tag).err());
        errors.extend(tap_result.err());
        combine_errors(errors)
    }
}

impl Segment {
    /// Determines whether a learned address is new or has moved here from another host.
    fn arrival(&self, mac: Mac) -> Arrival {
        let known = self.applied.as_ref();
        // Until our entries are applied, the bridge may hold a stale entry from before the address
        // moved away, so that case does not count as a move.
        if known.is_some_and(|known| known.forwarding.learned.get(mac).is_some()) {
            Arrival::Moved
        } else {
            Arrival::New
        }
    }
}

/// Combines `errors` into a single result, which is `Ok` if there are none.
pub(super) fn combine_errors(mut errors: Vec<DatapathError>) -> Result<(), DatapathError> {
    match errors.len() {
        0 => Ok(()),
        1 => Err(errors.remove(0)),
        _ => Err(DatapathError::Multiple(errors)),
    }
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
    let names = [Family::Ipv4, Family::Ipv6].map(|family| RemotePort::Vxlan(family).name(tag));
    names.iter().any(|known| known == name).then_some(tag)
}

/// Returns the interface alias for a port. It records the MAC address of the container end, which
/// is in another namespace and cannot be queried from here.
fn port_alias(port: &PortSpec) -> String {
    format!("weave {} {}", port.endpoint, port.mac)
}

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
