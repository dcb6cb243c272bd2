//! Keeps Docker from answering with a container that has [lost its name](crate::claims).
//!
//! Docker knows nothing of that, and would be asked whenever the name's owner is not running.

use std::net::IpAddr;

use weave_common::types::SegmentId;

use super::Zone;
use crate::acl::Client;
use crate::qualify;
use crate::sandbox::Sandbox;
use crate::table::tree_key;

/// The networks of a sandbox on which some container has lost a name.
#[derive(Debug, Default)]
pub(super) struct Dispute {
    segments: Vec<SegmentId>,
    /// The addresses that the name has on them.
    pub(super) owners: Vec<IpAddr>,
}

impl Dispute {
    pub(super) fn exists(&self) -> bool {
        !self.segments.is_empty()
    }

    /// Returns whether Docker's `address` for the name must be ignored. That goes by the subnet,
    /// because a daemon that has just started does not know the local containers.
    pub(super) fn overrules(&self, zone: &Zone, address: IpAddr, sandbox: &Sandbox) -> bool {
        let segments = zone.segments_with(address, Client::Sandbox(sandbox));
        segments.iter().any(|one| self.segments.contains(one))
    }
}

impl Zone {
    /// Returns the dispute about a name, a link, or either of them followed by a network.
    pub(super) fn dispute(&self, query: &str, sandbox: &Sandbox) -> Dispute {
        let mut dispute = Dispute::default();
        if self.table.losers().is_empty() {
            return dispute;
        }

        for network in &sandbox.networks {
            // Docker reports no networks while it starts, which is when an old owner returns.
            let is_unnamed = network.name.is_none() && !sandbox.is_inspected;
            let mut names = vec![query];
            for (dot, _) in query.match_indices('.') {
                let suffix = &query[dot + 1..];
                if network.is_called(suffix) || (is_unnamed && !suffix.contains('.')) {
                    names.push(&query[..dot]);
                }
            }

            for name in names {
                let name = network.links.get(name).map_or(name, String::as_str);
                let name = name.parse().ok();
                let Some(name) = name.and_then(|name| qualify(&self.domain, &name).ok()) else {
                    continue;
                };

                let key = tree_key(name.as_str());
                if self.table.losers().has_any(&key, &network.segment) {
                    let owners = self.table.named(&key, Some(&network.segment), |_| false);
                    dispute.owners.extend(owners.iter().map(|one| one.address));
                    dispute.segments.push(network.segment.clone());
                }
            }
        }

        dispute.owners.sort_unstable();
        dispute.owners.dedup();
        dispute
    }
}
