//! Manages the bridge ports that lead to other hosts: VXLAN devices and the tunnel's tap.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use tracing::debug;
use weave_common::forwarding::Forwarding;
use weave_linux::ip_version::IpVersion;
use weave_linux::link::{Link, VxlanSpec};
use weave_linux::netlink::NetlinkError;
use weave_linux::tap::Tap;
use weave_tunnel::Tunnel;

use super::{Devices, Errors, Segment, segment_alias, tagged};
use crate::host::forwarding::{self, RemotePort};
use crate::host::{step, unsupported};
use crate::{DatapathError, SegmentSpec, tap_name};

impl Devices {
    /// Opens the segment's tap if it needs one, and passes the segment to the tunnel.
    ///
    /// The tap is created only once another host joins the segment, because creating a device is
    /// slow and should not delay a container's start.
    pub(super) fn open_tap(&mut self, tag: u32) -> Result<(), DatapathError> {
        let segment = tagged(&mut self.segments, tag);

        if segment.lacks_tap() {
            debug!(segment = %segment.spec.id, "opening the tap");
            let tap = Tap::open(&tap_name(tag), &self.weave).map_err(unsupported("the tunnel"))?;
            segment.tap = Some(Arc::new(tap));

            // The new device is not attached to the bridge yet, so any recorded index is stale.
            if let Some(applied) = &mut segment.applied {
                applied.ports.remote.remove(&RemotePort::Tap);
            }
        }

        segment.sync_to_tunnel(self.tunnel.get());
        Ok(())
    }

    /// Returns the number of frames that the taps have dropped before the tunnel read them.
    pub(in crate::host) fn count_tap_drops(&mut self) -> io::Result<u64> {
        for tap in self.taps() {
            self.tap_drops += u64::from(tap.take_drops()?);
        }
        Ok(self.tap_drops)
    }

    /// Returns the taps of all segments.
    pub(in crate::host) fn taps(&self) -> Vec<Arc<Tap>> {
        let segments = self.segments.values();
        segments.filter_map(|segment| segment.tap.clone()).collect()
    }

    /// Reconciles a segment's remote ports.
    ///
    /// Returns the interface indexes of the working ports, and adds the others' errors to `errors`.
    /// Failures are independent, so a host without IPv6 can still reach its IPv4 peers.
    pub(super) fn ensure_remote_ports(
        &mut self,
        spec: &SegmentSpec,
        bridge: u32,
        forwarding: Option<&Forwarding>,
        errors: &mut Errors,
    ) -> Result<BTreeMap<RemotePort, u32>, DatapathError> {
        let names = RemotePort::ALL.map(|port| port.name(spec.id.tag()));
        let links = self
            .in_weave
            .links_named(names.each_ref().map(String::as_str))
            .map_err(step(|| format!("look up the devices of {}", spec.id)))?;

        let mut ports = BTreeMap::new();
        for ((port, name), link) in RemotePort::ALL.into_iter().zip(&names).zip(links) {
            let result = match port {
                RemotePort::Tap => self.ensure_tap(name, link, spec, bridge),
                // `ensure_segment` has already removed these devices.
                RemotePort::Vxlan(_) if !spec.vxlan => continue,
                RemotePort::Vxlan(version) if needs_vxlan(version, forwarding, link.is_some()) => {
                    self.ensure_vxlan(version, name, link, spec, bridge)
                        .map(Some)
                }
                RemotePort::Vxlan(_) => self.remove_vxlan_device(name).map(|()| None),
            };

            match result {
                Ok(Some(index)) => {
                    ports.insert(port, index);
                }
                Ok(None) => {}
                Err(error) => errors.push(error),
            }
        }
        Ok(ports)
    }

    /// Creates or adopts a VXLAN device, attaches it to the bridge and returns its interface index.
    fn ensure_vxlan(
        &mut self,
        version: IpVersion,
        name: &str,
        existing: Option<Link>,
        spec: &SegmentSpec,
        bridge: u32,
    ) -> Result<u32, DatapathError> {
        // The kernel cannot change the VNI or the port of an existing device.
        let wanted = VxlanSpec {
            vni: spec.vni,
            port: self.vxlan_port,
        };
        let link = match existing {
            Some(link) if link.vxlan == Some(wanted) => link,
            _ => self.create_vxlan(name, &wanted, version)?,
        };

        // Bringing the device up binds its UDP port, which may be in use.
        self.attach_remote_port(name, &link, spec, bridge)
            .map_err(|error| self.vxlan_failed(name, &error))?;
        Ok(link.index)
    }

    /// Removes the segment's VXLAN devices, if it has any.
    pub(super) fn remove_vxlan(&mut self, tag: u32) -> Result<(), DatapathError> {
        // Try both devices even if removing the first one fails.
        let ipv4 = self.remove_vxlan_device(&RemotePort::Vxlan(IpVersion::V4).name(tag));
        let ipv6 = self.remove_vxlan_device(&RemotePort::Vxlan(IpVersion::V6).name(tag));
        ipv4.and(ipv6)
    }

    fn remove_vxlan_device(&mut self, name: &str) -> Result<(), DatapathError> {
        let removed = self.in_weave.delete_link(name);
        removed.map_err(step(|| format!("remove VXLAN device {name}")))
    }

    /// Creates a VXLAN device, replacing any existing device with the same name.
    pub(in crate::host) fn create_vxlan(
        &mut self,
        name: &str,
        spec: &VxlanSpec,
        version: IpVersion,
    ) -> Result<Link, DatapathError> {
        debug!(name, vni = %spec.vni, "creating a VXLAN device");
        let failed = || format!("set up VXLAN device {name}");
        self.in_weave.delete_link(name).map_err(step(failed))?;

        // The device's socket stays in the namespace that the request comes from: the host's.
        self.in_host
            .add_vxlan(name, spec, version, &self.weave)
            .map_err(|error| self.vxlan_failed(name, &error))?;

        self.created_link(name, failed)
    }

    /// Attaches the segment's tap to the bridge, if the tap exists.
    fn ensure_tap(
        &mut self,
        name: &str,
        existing: Option<Link>,
        spec: &SegmentSpec,
        bridge: u32,
    ) -> Result<Option<u32>, DatapathError> {
        let failed = || format!("set up tap {name}");
        let Some(link) = existing else {
            return Ok(None);
        };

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

        let alias = segment_alias(spec);
        if !link.up || link.alias != alias {
            self.in_weave.set_link_up(name, &alias)?;
        }
        Ok(())
    }
}

impl Segment {
    /// Returns `true` if the segment spans other hosts but has no usable tap. A privileged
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
            tunnel.set_segment(
                self.spec.id.clone(),
                self.spec.vni,
                Arc::clone(tap),
                forwarding,
                Arc::clone(&self.large_receivers),
            );
        }
    }
}

/// Returns whether a segment that allows plaintext needs a VXLAN device for `version`.
fn needs_vxlan(version: IpVersion, forwarding: Option<&Forwarding>, exists: bool) -> bool {
    match (version, forwarding) {
        (IpVersion::V4, _) => true,
        (IpVersion::V6, Some(forwarding)) => {
            forwarding::ports_used(forwarding).contains(&RemotePort::Vxlan(version))
        }
        // Until the forwarding is known, keep a device that may be carrying traffic.
        (IpVersion::V6, None) => exists,
    }
}
