//! The ports of a segment's bridge that lead to other hosts: VXLAN devices, and the TAP of the tunnel.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::devices::{Devices, Segment};
use super::forwarding::{self, RemotePort};
use super::{step, unsupported};
use crate::datapath::tunnel::Tunnel;
use crate::datapath::{DatapathError, Forwarding, SegmentSpec, tap_name};
use crate::linux::link::{Family, Link, VxlanSpec};
use crate::linux::netlink::NetlinkError;
use crate::linux::tap::Tap;

impl Devices {
    /// Opens the segment's TAP if there is to be one, and tells the tunnel. There is one once somebody on another host takes
    /// part in the segment: making a device takes time, which a container's start should not have to wait for.
    pub(super) fn hold_tap(&mut self, tag: u32) -> Result<(), DatapathError> {
        let Some(segment) = self.segments.get_mut(&tag) else {
            return Ok(());
        };
        if segment.lacks_tap() {
            let tap = Tap::open(&tap_name(tag), &self.weave);
            segment.tap = Some(Arc::new(tap.map_err(unsupported("the tunnel"))?));
            // It is no port of the bridge yet, or another one than before.
            if let Some(known) = &mut segment.in_force {
                known.ports.remote.remove(&RemotePort::Tap);
            }
        }
        segment.tell(self.tunnel.get());
        Ok(())
    }

    /// The remote ports that there are, and why others are not: a host without IPv6 still reaches
    /// the peers that have IPv4.
    pub(super) fn ensure_remote_ports(
        &mut self,
        spec: &SegmentSpec,
        bridge: u32,
        forwarding: Option<&Forwarding>,
    ) -> Result<(BTreeMap<RemotePort, u32>, Vec<DatapathError>), DatapathError> {
        let tag = spec.id.tag();
        let names = RemotePort::ALL.map(|port| port.name(tag));
        let found = self
            .in_weave
            .links_named(names.each_ref().map(String::as_str));
        let found = found.map_err(step(|| format!("look for the devices of {}", spec.id)))?;
        let used = forwarding.map(forwarding::ports_used);
        let (mut ports, mut errors) = (BTreeMap::new(), Vec::new());
        for ((port, name), link) in RemotePort::ALL.into_iter().zip(&names).zip(found) {
            let ensured = match (port, &used) {
                (RemotePort::Tap, _) => self.ensure_tap(name, link, spec, bridge),
                // There are none, see `ensure_segment`.
                (RemotePort::Vxlan(_), _) if !spec.vxlan => Ok(None),
                (RemotePort::Vxlan(family), used) => {
                    let needed = match (family, used) {
                        (Family::Ipv4, _) => true,
                        (Family::Ipv6, Some(used)) => used.contains(&port),
                        (Family::Ipv6, None) => link.is_some(),
                    };
                    self.ensure_vxlan(family, name, link, needed, spec, bridge)
                }
            };
            match ensured {
                Ok(link) => ports.extend(link.map(|index| (port, index))),
                Err(error) => errors.push(error),
            }
        }
        Ok((ports, errors))
    }

    fn ensure_vxlan(
        &mut self,
        family: Family,
        name: &str,
        found: Option<Link>,
        needed: bool,
        spec: &SegmentSpec,
        bridge: u32,
    ) -> Result<Option<u32>, DatapathError> {
        let wanted = VxlanSpec {
            vni: spec.vni,
            port: self.vxlan_port,
        };
        let right = found.filter(|link| needed && link.vxlan == Some(wanted));
        let link = match right {
            Some(link) => link,
            None if needed => self.make_vxlan(name, &wanted, family)?,
            None => return self.remove_vxlan_device(name).map(|()| None),
        };
        // Switched on, it takes its UDP port.
        self.plug_in(name, &link, spec, bridge)
            .map_err(|error| self.vxlan_failed(name, &error))?;
        Ok(Some(link.index))
    }

    /// Removes the ways in the clear that a segment may have.
    pub(super) fn remove_vxlan(&mut self, tag: u32) -> Result<(), DatapathError> {
        let names = [Family::Ipv4, Family::Ipv6].map(|family| RemotePort::Vxlan(family).name(tag));
        // One that cannot be removed keeps no other.
        let removed = names.map(|name| self.remove_vxlan_device(&name));
        removed.into_iter().collect()
    }

    fn remove_vxlan_device(&mut self, name: &str) -> Result<(), DatapathError> {
        let removed = self.in_weave.delete_link(name);
        removed.map_err(step(|| format!("remove VXLAN device {name}")))
    }

    /// Makes a VXLAN device, in place of whatever has its name.
    pub(super) fn make_vxlan(
        &mut self,
        name: &str,
        spec: &VxlanSpec,
        family: Family,
    ) -> Result<Link, DatapathError> {
        let failed = || format!("set up VXLAN device {name}");
        self.in_weave.delete_link(name).map_err(step(failed))?;
        let added = self.in_host.add_vxlan(name, spec, family, &self.weave);
        added.map_err(|error| self.vxlan_failed(name, &error))?;
        let made = self.in_weave.link(name).map_err(step(failed))?;
        made.ok_or_else(|| DatapathError::Step {
            step: failed(),
            reason: "it vanished while it was being made".to_owned(),
        })
    }

    /// Plugs the segment's TAP into the bridge, if there is one.
    fn ensure_tap(
        &mut self,
        name: &str,
        found: Option<Link>,
        spec: &SegmentSpec,
        bridge: u32,
    ) -> Result<Option<u32>, DatapathError> {
        let failed = || format!("set up TAP {name}");
        let Some(link) = found else {
            return Ok(None);
        };
        if link.mtu < u32::from(spec.mtu) {
            let set = self.in_weave.set_mtu(&[link.index], spec.mtu);
            set.map_err(step(failed))?;
        }
        self.plug_in(name, &link, spec, bridge)
            .map_err(step(failed))?;
        Ok(Some(link.index))
    }

    /// Makes a device a port that leads to other hosts.
    fn plug_in(
        &mut self,
        name: &str,
        link: &Link,
        spec: &SegmentSpec,
        bridge: u32,
    ) -> Result<(), NetlinkError> {
        if link.master != Some(bridge) || !link.isolated {
            self.in_weave.attach_isolated(name, bridge)?;
        }
        let alias = format!("weave {} vni {}", spec.id, spec.vni);
        if !link.up || link.alias != alias {
            self.in_weave.set_link_up(name, &alias)?;
        }
        Ok(())
    }
}

impl Segment {
    /// Whether there is no TAP although somebody on another host takes part in the segment. Who has the right to may
    /// have deleted the device.
    pub(super) fn lacks_tap(&self) -> bool {
        let is_local = { self.forwarding.as_ref() }.is_none_or(|way| way.flood.is_empty());
        let is_there = self.tap.as_ref().is_some_and(|tap| tap.is_attached());
        !is_local && !is_there
    }

    pub(super) fn tell(&self, tunnel: Option<&Arc<Tunnel>>) {
        if let (Some(tap), Some(tunnel)) = (&self.tap, tunnel) {
            let forwarding = self.forwarding.clone().unwrap_or_default();
            let (id, vni, tap) = (self.spec.id.clone(), self.spec.vni, Arc::clone(tap));
            tunnel.set_segment(id, vni, tap, forwarding);
        }
    }
}
