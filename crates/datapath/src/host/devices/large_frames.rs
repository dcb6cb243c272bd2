//! Enables [large frames](weave_linux::large_frames) on containers' ports, and tells the tunnel
//! which containers accept them.

use std::collections::BTreeSet;
use std::sync::Arc;

use weave_common::types::EndpointId;
use weave_linux::link::Link;
use weave_linux::netlink;

use super::{Devices, is_port, mac_of, tagged};
use crate::{host_name, port_name};

impl Devices {
    /// See [`HostDatapath::allow_large_frames`](crate::HostDatapath::allow_large_frames).
    pub(in crate::host) fn allow_large_frames(
        &mut self,
        endpoint: &EndpointId,
        may_send: bool,
    ) -> netlink::Result<()> {
        let name = port_name(endpoint);
        self.in_weave.pass_large_frames(&name)?;

        // The endpoint may have left in the meantime.
        let port = self.in_weave.link(&name)?.unwrap_or_default();
        let tunnel = Arc::clone(&self.tunnel);
        let Some(segment) = port.master.and_then(|one| self.segment_with_bridge(one)) else {
            return Ok(());
        };
        Arc::make_mut(&mut segment.large_receivers).extend(mac_of(&port));
        segment.sync_to_tunnel(tunnel.get());

        // A VXLAN device would need the frames split.
        if may_send && !segment.spec.vxlan {
            self.in_host.send_large_frames(&host_name(endpoint))?;
        }
        Ok(())
    }

    /// Finds the containers that accept large frames among the ports of a segment's bridge.
    pub(super) fn adopt_large_receivers(&mut self, tag: u32, ports: &[Link]) {
        let is_large = |port: &&Link| is_port(&port.name) && port.passes_large_frames;
        let receivers = BTreeSet::from_iter(ports.iter().filter(is_large).filter_map(mac_of));

        let segment = tagged(&mut self.segments, tag);
        if *segment.large_receivers != receivers {
            segment.large_receivers = Arc::new(receivers);
            segment.sync_to_tunnel(self.tunnel.get());
        }
    }
}
