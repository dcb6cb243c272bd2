//! Programs the VXLAN devices to send each multicast group only to its next hops.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use nix::errno::Errno;

use super::Devices;
use crate::common::forwarding::{Groups, MLD_ROUTERS, Via};
use crate::datapath::DatapathError;
use crate::datapath::host::forwarding::RemotePort;
use crate::datapath::host::step;
use crate::linux::link::Family;
use crate::linux::mdb::MdbEntry;
use crate::linux::netlink;

/// The state from which a segment's MDB entries are derived.
#[derive(Debug, Default)]
pub(super) struct SegmentMdb {
    /// Interface indexes of the segment's remote ports.
    ports: BTreeMap<RemotePort, u32>,
    /// The groups that the kernel has, or `None` if its entries must be read back.
    applied: Option<Option<Arc<Groups>>>,
}

impl SegmentMdb {
    pub(super) fn set_ports(&mut self, ports: &BTreeMap<RemotePort, u32>) {
        if self.ports != *ports {
            self.ports.clone_from(ports);
            self.applied = None;
        }
    }
}

impl Devices {
    /// Writes a segment's multicast groups to the kernel.
    ///
    /// If the kernel does not support that, multicast is flooded and `mdb_unsupported` is set.
    pub(super) fn apply_groups(&mut self, tag: u32) -> Result<(), DatapathError> {
        let result = match self.write_mdb(tag) {
            Err(error) if error.is(Errno::EOPNOTSUPP) || error.is(Errno::EINVAL) => {
                if self.mdb_unsupported.replace(error.to_string()).is_none() {
                    tracing::info!(%error, "the kernel has no VXLAN MDB, so multicast is flooded");
                    // Remove any entries that the kernel did accept.
                    return self.apply_groups(tag);
                }
                Ok(())
            }
            result => result,
        };
        let Some(segment) = self.segments.get_mut(&tag) else {
            return Ok(());
        };
        if result.is_err() {
            // A device may have been deleted, so the retry must look up the ports again.
            segment.applied = None;
        }
        result.map_err(step(|| {
            format!("update the multicast groups of {}", segment.spec.id)
        }))
    }

    /// Removes the MDB entries of all segments permanently.
    pub(in crate::datapath::host) fn stop_pruning(&mut self) -> Result<(), DatapathError> {
        self.is_stopping = true;
        let tags: Vec<_> = self.segments.keys().copied().collect();
        let errors = tags
            .into_iter()
            .filter_map(|tag| self.apply_groups(tag).err());
        super::combine_errors(errors.collect())
    }

    fn write_mdb(&mut self, tag: u32) -> netlink::Result<()> {
        let Some(segment) = self.segments.get_mut(&tag) else {
            return Ok(());
        };
        let wanted = match &segment.forwarding {
            _ if self.is_stopping || self.mdb_unsupported.is_some() => None,
            Some(forwarding) => forwarding.groups.clone(),
            None => return Ok(()),
        };
        let SegmentMdb { ports, applied } = &mut segment.mdb;
        // Comparing two handles to the same `Arc` does not visit its contents.
        if applied.as_ref() == Some(&wanted) {
            return Ok(());
        }
        let current = match applied.take() {
            Some(groups) => entries(groups.as_deref(), ports),
            None => {
                let mut all = self.fdb.mdb()?;
                all.retain(|entry| ports.values().any(|port| *port == entry.device));
                all
            }
        };
        self.fdb
            .change_mdb(&current, &entries(wanted.as_deref(), ports))?;
        *applied = Some(wanted);
        Ok(())
    }
}

/// Returns the MDB entries that implement `groups`.
fn entries(groups: Option<&Groups>, ports: &BTreeMap<RemotePort, u32>) -> BTreeSet<MdbEntry> {
    let Some(Groups { listed, default }) = groups else {
        return BTreeSet::new();
    };
    let (any_ipv4, any_ipv6) = (Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into());
    let defaults: [IpAddr; 3] = [any_ipv4, any_ipv6, MLD_ROUTERS.into()];
    let mut entries = BTreeSet::new();
    for (family, discard) in [(Family::Ipv4, any_ipv4), (Family::Ipv6, any_ipv6)] {
        let port = RemotePort::Vxlan(family);
        let Some(&device) = ports.get(&port) else {
            continue;
        };
        for (&group, hops) in listed.iter().chain(defaults.iter().map(|g| (g, default))) {
            let on_port = |via: &Via| match RemotePort::towards(*via) {
                (egress, host) if egress == port => host,
                _ => None,
            };
            let mut hosts: Vec<_> = hops.iter().filter_map(on_port).collect();
            if hosts.is_empty() {
                hosts.push(discard);
            }
            entries.extend(hosts.into_iter().map(|host| MdbEntry {
                group,
                device,
                host,
            }));
        }
    }
    entries
}
