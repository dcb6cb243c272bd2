//! Keeps Docker from answering with a container that [stands by](crate::owners).
//!
//! Docker knows nothing of that, and would be asked whenever the name's owner is not running.

use std::net::IpAddr;
use std::time::Instant;

use weave_common::types::SegmentId;

use super::Zone;
use crate::acl::Client;
use crate::name::registered_name;
use crate::sandbox::Sandbox;

/// The networks of a sandbox on which Docker may know a container that must not have a name.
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
    /// Returns the dispute about a name, a link, or either of them followed by a network. Notes that
    /// a client uses the name.
    pub(super) fn dispute(&self, query: &str, sandbox: &Sandbox, project: Option<&str>) -> Dispute {
        let mut dispute = Dispute::default();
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
                let Some(qualified) = registered_name(name, &self.domain) else {
                    continue;
                };
                let (qualified, segment) = (qualified.as_str(), &network.segment);

                let claims = || {
                    let all = self.table.register.at(qualified, Some(segment.as_str()));
                    all.filter(|claim| !claim.is_free())
                };
                let is_withheld = self.owners.withholds(qualified, segment);
                if is_withheld || claims().next().is_some() {
                    let lookups = &self.table.claimed_lookups;
                    lookups.note(qualified, segment.as_str(), Instant::now());
                }

                // On a swarm's network, Docker also knows the containers of other hosts.
                let me = self.table.own();
                if is_withheld
                    || claims().any(|one| one.host != me || one.is_given() || segment.is_swarm())
                {
                    let owners = self.addresses_on(name, Some(segment), project);
                    dispute.owners.extend(owners.addresses);
                    dispute.segments.push(segment.clone());
                }
            }
        }

        dispute.owners.sort_unstable();
        dispute.owners.dedup();
        dispute
    }
}
