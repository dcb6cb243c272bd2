//! Keeps the connections to other hosts' backends through a restart of the daemon.
//!
//! A new daemon starts with the mesh's cache, which lacks the latest records, and those that a
//! restarting peer has yet to publish again. If it freed the slot of every frontend that no record
//! claims, the host would reset their connections.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::ports::Publication;
use super::{FrontendKey, Stored};
use crate::common::port_range::PortRange;
use crate::common::types::SegmentId;
use crate::gateway::addresses::Slot;
use crate::gateway::kernel::uplink::UplinkNetwork;
use crate::gateway::layout::Layout;

/// How long the frontends are kept. The mesh gives a restarted peer as long to publish its records.
pub(super) const RESTORE_TIMEOUT: Duration = Duration::from_secs(20);

/// The previous daemon's frontends whose backends were all on other hosts.
#[derive(Debug)]
pub(super) struct Restoring {
    frontends: BTreeMap<Slot, FrontendKey>,
    /// Whether any of its gateways had IPv6.
    had_ipv6: bool,
    /// Set by the first plan, because loading the cache can take seconds.
    until: Option<Instant>,
}

impl Restoring {
    /// Selects the frontends at the `accepted` ports, which this host opens for other hosts.
    pub(super) fn new(stored: &Stored, accepted: &[PortRange]) -> Self {
        let mut frontends = stored.frontends.clone();
        frontends.retain(|_, key| {
            !key.is_loopback
                && key.port.range().is_within(accepted)
                && stored.gateways.contains_key(&key.segment)
        });

        // A local backend keeps its frontend by itself. If it has left, its connections must end at
        // once, or they could reach the next container with its address.
        for routed in stored.routed.values() {
            frontends.retain(|_, key| {
                key.segment != routed.segment || key.service != routed.backend.service
            });
        }

        Self {
            frontends,
            had_ipv6: stored.uplink == UplinkNetwork::DualStack,
            until: None,
        }
    }

    /// Gives up all frontends [`RESTORE_TIMEOUT`] after the first call. A claim does not end the
    /// wait, because the service may have further hosts.
    pub(super) fn handle_time(&mut self, now: Instant) {
        if *self.until.get_or_insert(now + RESTORE_TIMEOUT) <= now {
            self.frontends.clear();
        }
    }

    pub(super) fn contains(&self, slot: Slot) -> bool {
        self.frontends.contains_key(&slot)
    }

    /// Returns the networks whose gateways must stay.
    pub(super) fn segments(&self) -> impl Iterator<Item = &SegmentId> {
        self.frontends.values().map(|key| &key.segment)
    }

    /// Adds the frontends that none of the network's `publications` claims to its layout.
    pub(super) fn add_to(&self, layout: &mut Layout, publications: &[&Publication<'_>]) {
        for (slot, key) in &self.frontends {
            let is_claimed = publications.iter().any(|known| key.is_for(known));
            if key.segment == layout.segment && !is_claimed {
                layout.restoring.insert(*slot);
                // Without a NAT chain for IPv6, the kernel stops translating tracked connections.
                layout.has_ipv6 |= self.had_ipv6;
            }
        }
    }
}
