//! Names the containers behind the addresses in the kernel's counters.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use weave_common::types::{Mac, SegmentId};
use weave_datapath::{GATEWAY_MAC, port_name};

use super::PolicyState;
use crate::counters::{FlowSet, Subject};
use crate::flows::{Attribution, Sighting};
use crate::parties::Query;
use crate::party::{Party, Verdict};
use crate::rule::Traffic;
use crate::status::FlowKey;
use crate::workload::Identity;

/// One side of a flow.
struct Side {
    /// `None` if the address belongs to no endpoint.
    party: Option<Arc<Party>>,
    address: IpAddr,
    /// Whether this host counts the flows of its port.
    is_counted: bool,
}

impl PolicyState {
    /// Returns the flow or violation that a counter contributes to, or `None` if its port is
    /// unknown.
    pub(crate) fn attribute(&self, subject: &Subject) -> Option<Attribution> {
        match *subject {
            Subject::Flow {
                set,
                ref port,
                mac,
                address,
                traffic,
            } => self.attribute_flow(set, port, (mac, address), traffic),
            Subject::Total { ref port, reason } => {
                let owner = violation_owner(self.party_at(port)?);
                Some(Attribution::Violation(owner, reason))
            }
            Subject::Spoofed { .. } => Some(Attribution::None),
        }
    }

    /// Returns the segments and services for which violations are counted.
    pub(crate) fn violation_owners(&self) -> BTreeSet<(SegmentId, String)> {
        let parties = self.local.values().map(|local| &*local.party);
        parties
            .filter(|party| self.has_policy(&party.segment))
            .map(violation_owner)
            .collect()
    }

    fn attribute_flow(
        &self,
        set: FlowSet,
        port: &str,
        (mac, address): (Mac, IpAddr),
        traffic: Traffic,
    ) -> Option<Attribution> {
        // The key has only the peer's address, so assume the container's of the same IP version.
        let party = self.party_at(port)?;
        let mut addresses = party.addresses.iter();
        let same_version = addresses.find(|own| own.is_ipv4() == address.is_ipv4());
        let own = Side {
            party: Some(Arc::clone(party)),
            address: *same_version.or(party.addresses.first())?,
            is_counted: true,
        };
        let peer = self.find_peer(&party.segment, mac, address);

        // Between two local containers, both ports count the flow. The server's knows the verdict.
        if set == FlowSet::Outbound && peer.is_counted {
            return Some(Attribution::None);
        }
        let mut sighting = match set {
            FlowSet::Outbound => sighting(&party.segment, &own, &peer, traffic),
            _ => Sighting {
                server_port: Some(port.to_owned()),
                ..sighting(&party.segment, &peer, &own, traffic)
            },
        };

        if mac == GATEWAY_MAC && set != FlowSet::Outbound {
            sighting.key.client = Identity::outside();
            sighting.allowed_subnets = party.allowed_subnets(traffic);
        }

        // At the server's port, the set gives the kernel's actual verdict.
        match set {
            FlowSet::Outbound => {}
            FlowSet::Inbound => sighting.key.verdict = Verdict::Allowed,
            FlowSet::Denied => sighting.key.verdict = Verdict::Denied,
            // The policy has allowed the flow since these packets were counted.
            FlowSet::Audited if sighting.decision == Some(Verdict::Allowed) => {}
            FlowSet::Audited => sighting.key.verdict = Verdict::Audited,
        }
        Some(Attribution::Flow(Box::new(sighting)))
    }

    /// Returns the local endpoint that has or recently had a port.
    fn party_at(&self, port: &str) -> Option<&Arc<Party>> {
        if let Some(local) = self.local.get(port) {
            return Some(&local.party);
        }

        let mut departed = self.departed.iter();
        let found = departed.find(|old| old.port.as_ref().is_some_and(|(name, _)| name == port))?;
        Some(&found.party)
    }

    /// Looks for the endpoint that has or recently had both addresses.
    fn find_peer(&self, segment: &SegmentId, mac: Mac, address: IpAddr) -> Side {
        let matches = |party: &Party| {
            party.mac == mac
                && party.segment == *segment
                && party.source_addresses().any(|own| own == address)
        };
        let mut side = Side {
            party: None,
            address,
            is_counted: false,
        };

        let compiler = self
            .segments
            .get(segment)
            .and_then(|segment| segment.compiler.as_ref());
        let mut current = compiler
            .into_iter()
            .flat_map(|compiler| compiler.parties().find(Query::Mac(mac)));
        if let Some(found) = current.find(|found| matches(&found.party)) {
            let id = String::from_utf8_lossy(found.id).parse();
            side.is_counted =
                found.host == self.me && id.is_ok_and(|id| self.counts_flows(&port_name(&id)));
            side.party = Some(Arc::new(found.party));
        } else if let Some(old) = self.departed.iter().find(|old| matches(&old.party)) {
            side.party = Some(Arc::clone(&old.party));
            side.is_counted = matches!(old.port, Some((_, true)));
        }
        side
    }
}

impl Side {
    fn identity(&self) -> Identity {
        let identity = self.party.as_ref().and_then(|party| party.identity.clone());
        identity.unwrap_or_else(|| Identity::of_address(self.address))
    }
}

/// Returns a flow with the verdict that the server's rules predict.
fn sighting(segment: &SegmentId, client: &Side, server: &Side, port: Traffic) -> Sighting {
    let mut sighting = Sighting {
        key: FlowKey {
            client: client.identity(),
            server: server.identity(),
            port,
            verdict: Verdict::Allowed,
            segment: segment.clone(),
        },
        client: client.party.clone(),
        client_address: client.address,
        server_address: server.address,
        server_port: None,
        decision: None,
        allowed_subnets: Vec::new(),
    };

    if let Some(server) = &server.party {
        sighting.update_verdict(server);
    }
    sighting
}

/// Returns the segment and the service of an endpoint. Other containers often have random names,
/// which would create a metric series each, so they share the empty name.
fn violation_owner(party: &Party) -> (SegmentId, String) {
    let service = match &party.identity {
        Some(identity) if identity.service.is_some() => identity.to_string(),
        _ => String::new(),
    };
    (party.segment.clone(), service)
}
