//! Manages the bridge ports that lead to other hosts: VXLAN devices and the tunnel's TAP device.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Devices, Segment};
use crate::common::forwarding::Forwarding;
use crate::datapath::host::forwarding::{self, RemotePort};
use crate::datapath::host::{step, unsupported};
use crate::datapath::{DatapathError, SegmentSpec, tap_name};
use crate::linux::link::{Family, Link, VxlanSpec};
use crate::linux::netlink::NetlinkError;
use crate::linux::tap::Tap;
use crate::tunnel::Tunnel;

impl Devices {
    /// Opens the segment's TAP device if it needs one, and passes the segment to the tunnel.
    ///
    /// The TAP is created only once another host joins the segment, because creating a device is
    /// slow and should not delay a container's start.
    pub(super) fn open_tap(&mut self, tag: u32) -> Result<(), DatapathError> {
        let Some(segment) = self.segments.get_mut(&tag) else {
            return Ok(());
        };
        if segment.lacks_tap() {
            let tap = Tap::open(&tap_name(tag), &self.weave);
            segment.tap = Some(Arc::new(tap.map_err(unsupported("the tunnel"))?));
            // The new device is not attached to the bridge yet, so any recorded index is stale.
            if let Some(known) = &mut segment.applied {
                known.ports.remote.remove(&RemotePort::Tap);
            }
        }
        segment.sync_to_tunnel(self.tunnel.get());
        Ok(())
    }

    /// Reconciles a segment's remote ports.
    ///
    /// Returns the interface indexes of the working ports and the errors for the others. Failures
    /// are independent, so a host without IPv6 can still reach its IPv4 peers.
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
            .links_named(names.each_ref().map(String::as_str))
            .map_err(step(|| format!("look up the devices of {}", spec.id)))?;
        let used = forwarding.map(forwarding::ports_used);
        let (mut ports, mut errors) = (BTreeMap::new(), Vec::new());
        for ((port, name), link) in RemotePort::ALL.into_iter().zip(&names).zip(found) {
            let ensured = match (port, &used) {
                (RemotePort::Tap, _) => self.ensure_tap(name, link, spec, bridge),
                // `ensure_segment` has already removed these devices.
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
        let reusable = found.filter(|link| needed && link.vxlan == Some(wanted));
        let link = match reusable {
            Some(link) => link,
            None if needed => self.create_vxlan(name, &wanted, family)?,
            None => return self.remove_vxlan_device(name).map(|()| None),
        };
        // Bringing the device up binds its UDP port, which may be in use.
        self.attach_remote_port(name, &link, spec, bridge)
            .map_err(|error| self.vxlan_failed(name, &error))?;
        Ok(Some(link.index))
    }

    /// Removes the segment's VXLAN devices, if it has any.
    pub(super) fn remove_vxlan(&mut self, tag: u32) -> Result<(), DatapathError> {
        let names = [Family::Ipv4, Family::Ipv6].map(|family| RemotePort::Vxlan(family).name(tag));
        // Try both devices even if removing the first one fails.
        let removed = names.map(|name| self.remove_vxlan_device(&name));
        removed.into_iter().collect()
    }

    fn remove_vxlan_device(&mut self, name: &str) -> Result<(), DatapathError> {
        let removed = self.in_weave.delete_link(name);
        removed.map_err(step(|| format!("remove VXLAN device {name}")))
    }

    /// Creates a VXLAN device, replacing any existing device with the same name.
    pub(in crate::datapath::host) fn create_vxlan(
        &mut self,
        name: &str,
        spec: &VxlanSpec,
        family: Family,
    ) -> Result<Link, DatapathError> {
        let failed = || format!("set up VXLAN device {name}");
        self.in_weave.delete_link(name).map_err(step(failed))?;
        let added = self.in_host.add_vxlan(name, spec, family, &self.weave);
        added.map_err(|error| self.vxlan_failed(name, &error))?;
        let created = self.in_weave.link(name).map_err(step(failed))?;
        created.ok_or_else(|| DatapathError::Step {
            step: failed(),
            reason: "the device disappeared during creation".to_owned(),
        })
    }

    /// Attaches the segment's TAP device to the bridge, if the TAP exists.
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
        self.attach_remote_port(name, &link, spec, bridge)
            .map_err(step(failed))?;
        Ok(Some(link.index))
    }

    /// Attaches a device to the bridge as an isolated port and brings it up.
    fn attach_remote_port(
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
    /// Returns `true` if the segment spans other hosts but has no usable TAP device. A privileged
    /// process may have deleted the device.
    pub(super) fn lacks_tap(&self) -> bool {
        let is_local = self
            .forwarding
            .as_ref()
            .is_none_or(|forwarding| forwarding.flood.is_empty());
        let has_tap = self.tap.as_ref().is_some_and(|tap| tap.is_attached());
        !is_local && !has_tap
    }

    pub(super) fn sync_to_tunnel(&self, tunnel: Option<&Arc<Tunnel>>) {
        if let (Some(tap), Some(tunnel)) = (&self.tap, tunnel) {
            let forwarding = self.forwarding.clone().unwrap_or_default();
            let (id, vni, tap) = (self.spec.id.clone(), self.spec.vni, Arc::clone(tap));
            tunnel.set_segment(id, vni, tap, forwarding);
        }
    }
}
