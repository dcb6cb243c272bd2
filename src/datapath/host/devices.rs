//! The devices of the segments: made, compared with what they should be, corrected.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use nix::errno::Errno;

use super::errors::PortUser;
use super::forwarding::{self, Ports, RemotePort};
use super::step;
use crate::datapath::tunnel::Tunnel;
use crate::datapath::{
    Arrival, DatapathError, Forwarding, Inventory, Learned, PortSpec, SegmentSpec, host_name,
    port_name,
};
use crate::gather::Gather;
use crate::linux::fdb::{self, FdbChange, FdbEntry, FdbWriter, MovePolicy};
use crate::linux::link::{Family, Link, VethSpec};
use crate::linux::netlink::Netlink;
use crate::linux::netns::NetNs;
use crate::linux::tap::Tap;
use crate::types::{Mac, SegmentId};

/// The prefix of all names that [`port_name`] makes.
const PORT_PREFIX: &str = "vp";
const BRIDGE_PREFIX: &str = "br-";

/// The devices and the ways to them.
#[derive(Debug)]
pub(super) struct Devices {
    pub(super) host: NetNs,
    pub(super) weave: NetNs,
    pub(super) in_host: Netlink,
    pub(super) in_weave: Netlink,
    pub(super) fdb: FdbWriter,
    pub(super) vxlan_port: u16,
    pub(super) port_user: PortUser,
    /// The segments by tag, as their devices should be. The devices themselves are in the kernel.
    pub(super) segments: BTreeMap<u32, Segment>,
    /// The tunnel, once it runs.
    pub(super) tunnel: Arc<OnceLock<Arc<Tunnel>>>,
}

#[derive(Debug)]
pub(super) struct Segment {
    pub(super) spec: SegmentSpec,
    pub(super) bridge: u32,
    /// Where the segment's frames go; `None` until it is set: entries found in the kernel are then left as they are.
    pub(super) forwarding: Option<Forwarding>,
    /// The addresses that the bridge has learned from containers.
    learned: BTreeSet<Mac>,
    /// What the kernel has, as the last change left it; `None` if it has to be asked.
    pub(super) in_force: Option<InForce>,
    /// Whether the bridge's entries are being read for [`Devices::forward`], which then brings the forwarding into force.
    reading: bool,
    /// The segment's TAP, by which the tunnel takes frames. As long as it is open, the kernel lets nobody else open it.
    pub(super) tap: Option<Arc<Tap>>,
}

/// The entries that the kernel has: those of this forwarding, with these ports.
#[derive(Debug)]
pub(super) struct InForce {
    forwarding: Forwarding,
    pub(super) ports: Ports,
}

/// The names of all devices that a segment may have, those first that let frames in.
pub(super) fn names(tag: u32) -> impl Iterator<Item = String> {
    let remote = RemotePort::ALL.into_iter().map(move |port| port.name(tag));
    remote.chain([bridge_name(tag)])
}

/// Whether a device of this name is a container's port.
pub(super) fn is_port(name: &str) -> bool {
    name.starts_with(PORT_PREFIX)
}

impl Devices {
    pub(super) fn inventory(&mut self) -> Result<Inventory, DatapathError> {
        let links = self.in_weave.links(None);
        let links = links.map_err(step(|| "list devices".to_owned()))?;
        let names = links.into_iter().map(|link| link.name);
        let (ports, others): (Vec<_>, Vec<_>) = names.partition(|name| is_port(name));
        Ok(Inventory {
            segments: others.iter().filter_map(|name| segment_tag(name)).gather(),
            ports: ports.into_iter().gather(),
        })
    }

    pub(super) fn segment(&mut self, id: &SegmentId) -> Result<&mut Segment, DatapathError> {
        let segment = self.segments.get_mut(&id.tag());
        segment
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
            // First, and without it nothing else: until then the segment counts as one with a way in the clear.
            self.remove_vxlan(tag)?;
        }
        let bridge = self.ensure_bridge(&spec)?;
        let segment = self.segments.entry(tag).or_insert_with(|| Segment {
            spec: spec.clone(),
            bridge,
            forwarding: None,
            learned: BTreeSet::new(),
            in_force: None,
            reading: false,
            tap: None,
        });
        segment.spec = spec;
        if segment.bridge != bridge {
            // Somebody had deleted the one before, with all that it knew.
            segment.bridge = bridge;
            segment.learned.clear();
            segment.in_force = None;
            segment.reading = false;
        }
        self.apply(tag, None)
    }

    /// Forgets what a segment should be: its devices are about to be removed.
    pub(super) fn forget_segment(&mut self, tag: u32) {
        if let Some(segment) = self.segments.remove(&tag)
            && let Some(tunnel) = self.tunnel.get()
        {
            tunnel.remove_segment(&segment.spec.id);
        }
    }

    /// Gives all segments to the tunnel, which has just been started.
    pub(super) fn tell_tunnel(&self) {
        let segments = self.segments.values();
        segments.for_each(|segment| segment.tell(self.tunnel.get()));
    }

    /// Notes where a segment's frames are to go, and tells the tunnel. Returns the segment's bridge if it is not known
    /// which entries the kernel has.
    pub(super) fn want_forwarding(
        &mut self,
        id: &SegmentId,
        forwarding: Forwarding,
    ) -> Result<Option<u32>, DatapathError> {
        let segment = self.segment(id)?;
        let uses_tunnel = forwarding.uses_tunnel();
        let before = segment.forwarding.replace(forwarding);
        let used_tunnel = before.is_some_and(|before| before.uses_tunnel());
        let unread = segment.in_force.is_none().then_some(segment.bridge);
        segment.reading = unread.is_some();
        // The tunnel takes no frames of a segment whose frames all go another way.
        if uses_tunnel || used_tunnel || segment.lacks_tap() {
            // If there can be no TAP, `forward` says why.
            let _ = self.hold_tap(id.tag());
        }
        Ok(unread)
    }

    /// Brings the forwarding of a segment into force. `found` are the entries that its bridge has, if that was not known.
    pub(super) fn forward(
        &mut self,
        id: &SegmentId,
        found: Option<BTreeSet<FdbEntry>>,
    ) -> Result<(), DatapathError> {
        let segment = self.segment(id)?;
        segment.reading = false;
        let forwarding = segment.forwarding.clone().unwrap_or_default();
        let (lacks_tap, has_tap) = (segment.lacks_tap(), segment.tap.is_some());
        let is_enough = |known: &mut InForce| {
            let has_port = !has_tap || known.ports.remote.contains_key(&RemotePort::Tap);
            !lacks_tap && has_port && known.ports.suffice_for(&forwarding)
        };
        let tag = id.tag();
        let Some(mut known) = segment.in_force.take_if(is_enough) else {
            return self.apply(tag, found);
        };
        let changes = forwarding::changes_between(&known.forwarding, &forwarding, &known.ports);
        self.change_fdb(tag, &changes)?;
        known.forwarding = forwarding;
        if let Some(segment) = self.segments.get_mut(&tag) {
            segment.in_force = Some(known);
        }
        Ok(())
    }

    fn change_fdb(&mut self, tag: u32, changes: &[FdbChange]) -> Result<(), DatapathError> {
        let Some(segment) = self.segments.get_mut(&tag) else {
            return Ok(());
        };
        // What is set is learned no more. The kernel does not tell of that.
        for change in changes {
            if let FdbChange::Set(FdbEntry::Bridge { mac, .. }) = change {
                segment.learned.remove(mac);
            }
        }
        let changed = self.fdb.change(changes);
        if changed.is_err() {
            // Some of them may be made: the next change asks the kernel.
            segment.in_force = None;
        }
        changed.map_err(step(|| {
            format!("set up the forwarding of {}", segment.spec.id)
        }))
    }

    /// Forgets what bridges have learned: [`learned`](Self::learned) is about to be told everything.
    pub(super) fn forget_learned(&mut self) {
        let segments = self.segments.values_mut();
        segments.for_each(|segment| segment.learned.clear());
    }

    /// What containers use beside the addresses of their endpoints, after these changes.
    pub(super) fn learned(&mut self, changes: Vec<(fdb::Learned, bool)>) -> Learned {
        for (entry, is_known) in changes {
            let mut segments = self.segments.values_mut();
            match segments.find(|segment| segment.bridge == entry.bridge) {
                Some(segment) if is_known => drop(segment.learned.insert(entry.mac)),
                Some(segment) => drop(segment.learned.remove(&entry.mac)),
                None => {}
            }
        }
        let with_some = { self.segments.iter() }.filter(|(_, s)| !s.learned.is_empty());
        let learned = with_some.map(|(tag, segment)| {
            let learned = segment.learned.iter();
            (
                *tag,
                learned.map(|mac| (*mac, segment.arrival(*mac))).gather(),
            )
        });
        learned.gather()
    }

    pub(super) fn plug(&mut self, port: &PortSpec) -> Result<(), DatapathError> {
        let failed = || format!("plug endpoint {} into {}", port.endpoint, port.segment.id);
        let id = &port.segment.id;
        let segment = self.segment(id)?;
        if segment.spec.vxlan && !port.segment.vxlan {
            return Err(DatapathError::Step {
                step: failed(),
                reason: "its frames could leave in the clear".to_owned(),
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
        // Known from the start, it is never looked for on other ports.
        let entry = FdbEntry::Bridge {
            mac: port.mac,
            port: index,
            on_move: MovePolicy::Sticky,
        };
        self.fdb
            .change(&[FdbChange::Set(entry)])
            .map_err(step(failed))?;
        let segment = self.segments.get_mut(&id.tag());
        if let Some(known) = segment.and_then(|segment| segment.in_force.as_mut()) {
            known.ports.local.insert(port.mac, index);
        }
        Ok(())
    }

    /// Corrects the forwarding after the removal of a port, if the port's address is also known on another host.
    pub(super) fn unplugged(&mut self, port: &Link) -> Result<(), DatapathError> {
        let Some(mac) = mac_of(port) else {
            return Ok(());
        };
        let mut segments = self.segments.values_mut();
        let segment = segments.find(|segment| Some(segment.bridge) == port.master);
        let Some(segment) = segment else {
            return Ok(());
        };
        let Some(InForce { forwarding, ports }) = &mut segment.in_force else {
            return Ok(());
        };
        // Another container may have the address by now.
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
                let added = self.in_weave.add_bridge(&name);
                added.map_err(step(failed))?;
                let found = self.in_weave.link(&name).map_err(step(failed))?;
                found.ok_or_else(|| DatapathError::Step {
                    step: failed(),
                    reason: "it vanished while it was being made".to_owned(),
                })?
            }
        };
        let mtu = u32::from(spec.mtu);
        if bridge.mtu != mtu {
            let ports = self.in_weave.links(Some(bridge.index));
            // Containers that have more keep it: they hear from the kernel what is too large.
            let mut smaller: Vec<_> = ports
                .map_err(step(failed))?
                .iter()
                .filter(|port| port.mtu < mtu)
                .map(|port| port.index)
                .collect();
            smaller.push(bridge.index);
            let set = self.in_weave.set_mtu(&smaller, spec.mtu);
            set.map_err(step(failed))?;
        }
        // After the MTU: below 1280 bytes the kernel knows nothing of IPv6 that could be set.
        if !bridge.up || bridge.alias != alias {
            let switched = self.in_weave.set_link_up(&name, &alias);
            switched.map_err(step(failed))?;
        }
        Ok(bridge.index)
    }

    /// Makes the remote ports and the forwarding of a segment what they should be.
    fn apply(&mut self, tag: u32, found: Option<BTreeSet<FdbEntry>>) -> Result<(), DatapathError> {
        let held = self.hold_tap(tag);
        let Some(segment) = self.segments.get_mut(&tag) else {
            return Ok(());
        };
        let known = segment.in_force.take();
        let (spec, bridge) = (segment.spec.clone(), segment.bridge);
        // Reading a large bridge takes seconds, and Docker's calls would wait for it here.
        let forwarding = { segment.forwarding.clone() }.filter(|_| !segment.reading);
        let (remote, mut errors) = self.ensure_remote_ports(&spec, bridge, forwarding.as_ref())?;
        let failed = || format!("list the ports of {}", spec.id);
        let local = self.in_weave.links(Some(bridge)).map_err(step(failed))?;
        let local = local.iter().filter(|port| is_port(&port.name));
        let local = local.filter_map(|port| Some((mac_of(port)?, port.index)));
        let local = local.gather();
        let ports = Ports { remote, local };
        let Some(forwarding) = forwarding else {
            errors.extend(held.err());
            return all_done(errors);
        };
        let current = match (known, found) {
            (Some(known), _) => {
                forwarding::entries(&known.forwarding, &known.ports.left_in(&ports))
            }
            (None, Some(found)) => found,
            // A change has failed since.
            (None, None) => {
                let current = self.in_weave.fdb(bridge);
                current.map_err(step(|| format!("read the forwarding of {}", spec.id)))?
            }
        };
        let changes = forwarding::changes(&current, &forwarding::entries(&forwarding, &ports));
        errors.extend(self.change_fdb(tag, &changes).err());
        if let Some(segment) = self.segments.get_mut(&tag) {
            segment.in_force = errors.is_empty().then_some(InForce { forwarding, ports });
        }
        errors.extend(held.err());
        all_done(errors)
    }
}

impl Segment {
    /// How an address came that the bridge has learned.
    fn arrival(&self, mac: Mac) -> Arrival {
        let known = self.in_force.as_ref();
        // Without entries in force the bridge may still know it from before it went there.
        match known.is_some_and(|known| known.forwarding.learned.get(mac).is_some()) {
            true => Arrival::Moved,
            false => Arrival::New,
        }
    }
}

/// Success if there are no errors, else all of them in one.
pub(super) fn all_done(mut errors: Vec<DatapathError>) -> Result<(), DatapathError> {
    match errors.len() {
        0 => Ok(()),
        1 => Err(errors.remove(0)),
        _ => Err(DatapathError::Several(errors)),
    }
}

fn bridge_name(tag: u32) -> String {
    format!("{BRIDGE_PREFIX}{tag:08x}")
}

/// The tag in the name of a segment's device.
fn segment_tag(name: &str) -> Option<u32> {
    let (_, digits) = name.split_once('-')?;
    let tag = u32::from_str_radix(digits, 16).ok()?;
    names(tag).any(|known| known == name).then_some(tag)
}

/// The tag of the segment whose VXLAN device has this name.
pub(super) fn vxlan_tag(name: &str) -> Option<u32> {
    let tag = segment_tag(name)?;
    let names = [Family::Ipv4, Family::Ipv6].map(|family| RemotePort::Vxlan(family).name(tag));
    names.iter().any(|known| known == name).then_some(tag)
}

/// The alias of a port. It holds the MAC address of the container's end, which is in another namespace.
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
    fn names_of_devices_tell_their_segment_and_fit() {
        for name in names(0xdead_beef) {
            assert_eq!(segment_tag(&name), Some(0xdead_beef));
            assert!(name.len() <= 15, "{name}");
        }
        assert_eq!(segment_tag("br-lan"), None);
        assert_eq!(segment_tag("eth0-00000001"), None);
    }
}
