//! Programs the VXLAN devices to send each multicast group only to its next hops.
//!
//! The groups go into the MDB, which costs unicast traffic nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use nix::errno::Errno;
use weave_common::forwarding::{Groups, MLD_ROUTERS, Via};
use weave_linux::ip_version::IpVersion;
use weave_linux::mdb::MdbEntry;
use weave_linux::netlink;

use super::{Devices, Errors, tagged};
use crate::DatapathError;
use crate::host::forwarding::RemotePort;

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
        let Err(error) = self.write_mdb(tag) else {
            return Ok(());
        };

        if error.is(Errno::EOPNOTSUPP) || error.is(Errno::EINVAL) {
            let was_known = self.mdb_unsupported.is_some();
            self.mdb_unsupported = Some(error.to_string());
            if was_known {
                return Ok(());
            }

            tracing::info!(%error, "the kernel has no VXLAN MDB, so multicast is flooded");
            // Now that no groups are wanted, this removes any entries that the kernel did accept.
            return self.apply_groups(tag);
        }

        // A device may have been deleted, so the retry must look up the ports again.
        let segment = tagged(&mut self.segments, tag);
        segment.applied = None;
        Err(DatapathError::Step {
            step: format!("update the multicast groups of {}", segment.spec.id),
            reason: error.to_string(),
        })
    }

    /// Removes the MDB entries of all segments permanently.
    pub(in crate::host) fn stop_pruning(&mut self) -> Result<(), DatapathError> {
        self.is_stopping = true;

        let tags: Vec<_> = self.segments.keys().copied().collect();
        let mut errors = Errors::default();
        for tag in tags {
            errors.record(self.apply_groups(tag));
        }
        errors.into_result()
    }

    fn write_mdb(&mut self, tag: u32) -> netlink::Result<()> {
        let segment = tagged(&mut self.segments, tag);
        let wanted = if self.is_stopping || self.mdb_unsupported.is_some() {
            None
        } else if let Some(forwarding) = &segment.forwarding {
            forwarding.groups.clone()
        } else {
            // Keep the previous daemon's entries until the forwarding is known.
            return Ok(());
        };

        // Comparing two handles to the same `Arc` does not visit its contents.
        let SegmentMdb { ports, applied } = &mut segment.mdb;
        if applied.as_ref() == Some(&wanted) {
            return Ok(());
        }

        // `applied` stays empty if the write fails, so that the retry reads the entries back.
        let current = match applied.take() {
            Some(groups) => entries(groups.as_deref(), ports),
            None => {
                let mut dump = self.fdb.mdb()?;
                dump.retain(|entry| ports.values().any(|port| *port == entry.device));
                dump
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

    // An unspecified group stands for all that are not listed, except link-local ones such as the
    // destination of MLD reports.
    let default_groups: [IpAddr; 3] = [
        Ipv4Addr::UNSPECIFIED.into(),
        Ipv6Addr::UNSPECIFIED.into(),
        MLD_ROUTERS.into(),
    ];

    let mut entries = BTreeSet::new();
    for version in IpVersion::BOTH {
        let Some(&device) = ports.get(&RemotePort::Vxlan(version)) else {
            continue;
        };

        let defaults = default_groups.iter().map(|group| (group, default));
        for (&group, next_hops) in listed.iter().chain(defaults) {
            for host in destinations(next_hops, version) {
                entries.insert(MdbEntry {
                    group,
                    device,
                    host,
                });
            }
        }
    }
    entries
}

/// Returns the hosts to which the VXLAN device for `version` sends a group with these next hops.
fn destinations(next_hops: &BTreeSet<Via>, version: IpVersion) -> Vec<IpAddr> {
    let mut hosts = Vec::new();
    for via in next_hops {
        if let (port, Some(host)) = RemotePort::towards(*via)
            && port == RemotePort::Vxlan(version)
        {
            hosts.push(host);
        }
    }

    // A group without an entry would be flooded. The unspecified address discards it instead.
    if hosts.is_empty() {
        hosts.push(version.unspecified());
    }
    hosts
}
