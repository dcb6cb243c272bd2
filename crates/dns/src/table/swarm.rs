//! Lookups on swarm networks, where Docker knows only IPv4 addresses, and has no names for a task
//! before it is healthy or after swarm has withdrawn it.

use std::net::IpAddr;

use weave_common::labels::is_swarm_id;
use weave_common::lookup::is_short_id;
use weave_common::types::SegmentId;

use super::{Entry, Table, has_failed, resolving};
use crate::swarm::{TASK_PREFIX, WITHDRAWN_PREFIX};

impl Table {
    /// Returns the addresses that `name` has on a swarm's `segment`, given its entries
    /// [there](Self::on_segment).
    pub(crate) fn swarm_addresses(
        &self,
        name: &str,
        entries: Vec<Entry<'_>>,
        segment: &SegmentId,
    ) -> Vec<IpAddr> {
        let is_relevant = |entry: &Entry<'_>| {
            entry.segment == Some(segment.as_str())
                && entry.address.is_ipv4()
                && self.is_in_service(entry)
        };
        let mut entries = resolving(entries, is_relevant);

        // Swarm withdraws a task as soon as its successor has started, which may not listen yet.
        if entries.iter().all(is_withdrawn) {
            entries.clear();
        } else if entries.iter().any(is_withdrawn) {
            entries.retain(is_withdrawn);
        }

        let mut addresses = Vec::from_iter(entries.iter().map(|entry| entry.address));
        if is_short_id(name) {
            let id = name.to_ascii_lowercase();
            for entry in self.records.with_id(id.as_bytes()) {
                if is_relevant(&entry) && !has_failed(&entry) {
                    addresses.push(entry.address);
                }
            }
        }
        addresses
    }

    /// Returns `false` for the container of a task that is not among the tasks of its service.
    fn is_in_service(&self, entry: &Entry<'_>) -> bool {
        let is_listing = |entry: &Entry<'_>| entry.id.starts_with(TASK_PREFIX.as_bytes());
        let suffix = entry.container.and_then(|name| name.rsplit_once('.'));
        if is_listing(entry)
            || is_withdrawn(entry)
            || !suffix.is_some_and(|(_, id)| is_swarm_id(id))
        {
            return true;
        }

        let others = self.records.with_address(entry.address);
        let mut listings = others.iter().filter(|other| is_listing(other));
        listings.any(|listing| listing.container == entry.container)
    }
}

fn is_withdrawn(entry: &Entry<'_>) -> bool {
    entry.id.starts_with(WITHDRAWN_PREFIX.as_bytes())
}
