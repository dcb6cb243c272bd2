//! The claims of services to fixed addresses. The service that listed an address first owns it.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};
use weave_common::warnings::{Code, Warning};
use weave_docker::mirror::ServiceTemplate;
use weave_labels::fixed_ip::{FIXED_IP, FixedIps};
use weave_mesh::{Records, codec};

const FORMAT_VERSION: u8 = 1;

/// Maximum number of claims in a record, which keeps it below 500 kB. The oldest ones are kept.
const MAX_CLAIMS: usize = 4096;

/// Maximum length of a service's name, in bytes (swarmkit, `validateAnnotations`).
const MAX_NAME_LEN: usize = 63;

/// A range of addresses that a service lists in its label. Older claims sort first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Claim {
    /// The service's version when it was first seen with these addresses.
    pub since: u64,
    pub service_id: String,
    pub service: String,
    pub first: Ipv4Addr,
    pub last: Ipv4Addr,
    /// See [`ServiceTemplate::starts_first`].
    pub starts_first: bool,
}

impl Claim {
    pub(super) fn contains(&self, address: Ipv4Addr) -> bool {
        (self.first..=self.last).contains(&address)
    }

    fn overlaps(&self, other: &Self) -> bool {
        self.first <= other.last && other.first <= self.last
    }

    fn conflicts_with(&self, other: &Self) -> bool {
        self.overlaps(other) && self.service_id != other.service_id
    }

    fn covers(&self, other: &Self) -> bool {
        self.contains(other.first) && self.contains(other.last)
    }
}

/// Returns the claims of `services`, oldest first. An address keeps the age that it has in `known`.
pub(super) fn derive(services: &[ServiceTemplate], known: &[Claim]) -> Vec<Claim> {
    let listed = Vec::from_iter(services.iter().flat_map(listed_by));

    let mut claims = Vec::new();
    for claim in &listed {
        let is_contested = listed.iter().any(|other| other.conflicts_with(claim));
        claims.extend(backdate(claim, known, is_contested));
    }

    claims.sort();
    claims.truncate(MAX_CLAIMS);
    claims
}

/// Returns a warning that names each pair of services with a common address.
pub(super) fn conflicts(claims: &[Claim]) -> Option<Warning> {
    let mut pairs = BTreeMap::new();
    for claim in claims {
        for other in claims.iter().filter(|other| other.conflicts_with(claim)) {
            let address = claim.first.max(other.first);
            if owner(claims, address) == Some(claim) {
                pairs
                    .entry((&claim.service, &other.service))
                    .or_insert(address);
            }
        }
    }
    if pairs.is_empty() {
        return None;
    }

    let mut messages = Vec::new();
    for ((owner, other), address) in pairs {
        messages.push(format!(
            "service {other} cannot have the fixed address {address}, which belongs to service \
             {owner}"
        ));
    }
    let remedy = format!("change the label {FIXED_IP} of one of them, or remove that service");
    let message = messages.join("; ");
    Some(Warning::new(Code::FIXED_ADDRESS, message, remedy))
}

/// Returns a warning if claims may have been left out.
pub(super) fn overflow(claims: &[Claim]) -> Option<Warning> {
    let message = format!(
        "the services have reached the limit of {MAX_CLAIMS} ranges of fixed addresses, so the \
         addresses of the newest ones are not protected from other services"
    );
    let remedy = format!("list ranges instead of single addresses in the label {FIXED_IP}");
    (claims.len() >= MAX_CLAIMS)
        .then(|| Warning::new(Code::FIXED_ADDRESS, message, remedy).outage())
}

/// Returns the oldest claim to `address`.
pub(super) fn owner(claims: &[Claim], address: Ipv4Addr) -> Option<&Claim> {
    claims.iter().filter(|claim| claim.contains(address)).min()
}

pub(super) fn encode(claims: &[Claim]) -> Records {
    Records::from_iter([("", codec::encode(FORMAT_VERSION, claims))])
}

/// Returns `None` if the host is no manager, or its record is unreadable.
pub(super) fn decode(records: &Records) -> Option<Vec<Claim>> {
    let mut claims: Vec<Claim> = codec::decode(FORMAT_VERSION, records.get("")?).ok()?;
    claims.truncate(MAX_CLAIMS);

    // The names appear in error messages.
    claims.retain(|claim| {
        let is_printable = claim.service.bytes().all(|byte| byte.is_ascii_graphic());
        is_printable && claim.service.len() <= MAX_NAME_LEN && claim.first <= claim.last
    });
    Some(claims)
}

/// Returns the ranges in a service's label. A malformed one is reported by the service's tasks.
fn listed_by(service: &ServiceTemplate) -> Vec<Claim> {
    let label = service.container_labels.get(FIXED_IP);
    let Some(addresses) = label.and_then(|label| label.parse::<FixedIps>().ok()) else {
        return Vec::new();
    };

    let mut claims = Vec::new();
    for (first, last) in addresses.ranges() {
        claims.push(Claim {
            since: service.version,
            service_id: service.id.clone(),
            service: service.name.clone(),
            first,
            last,
            starts_first: service.starts_first,
        });
    }
    claims
}

/// Gives a claim the age of the service's earlier ones. If it `is_contested`, only the addresses in
/// those get it, so that extending a range takes none from another service.
fn backdate(claim: &Claim, known: &[Claim], is_contested: bool) -> Vec<Claim> {
    let mut candidates = vec![claim.clone()];
    for earlier in known {
        if earlier.service_id != claim.service_id || !earlier.overlaps(claim) {
            continue;
        }

        let mut part = claim.clone();
        part.since = earlier.since;
        if is_contested {
            part.first = claim.first.max(earlier.first);
            part.last = claim.last.min(earlier.last);
        }
        candidates.push(part);
    }
    candidates.sort();

    let mut parts: Vec<Claim> = Vec::new();
    for candidate in candidates {
        if !parts.iter().any(|older| older.covers(&candidate)) {
            parts.push(candidate);
        }
    }
    parts
}

#[cfg(test)]
pub(super) mod tests {
    use weave_common::golden::{assert_bytes, assert_format};
    use weave_mesh::Kind;

    use super::*;

    /// Derives the claims of services, each given as its name, its version and its label.
    pub(in crate::fixed_owners) fn claims(
        services: &[(&str, u64, &str)],
        known: &[Claim],
    ) -> Vec<Claim> {
        let mut templates = Vec::new();
        for &(name, version, label) in services {
            templates.push(ServiceTemplate {
                id: format!("id-{name}"),
                name: name.to_owned(),
                version,
                container_labels: [(FIXED_IP.to_owned(), label.to_owned())].into(),
                starts_first: false,
            });
        }
        derive(&templates, known)
    }

    fn owner_of(claims: &[Claim], host: u8) -> &str {
        &owner(claims, [10, 0, 0, host].into()).unwrap().service
    }

    #[test]
    fn the_owner_keeps_its_address_until_it_stops_listing_it() {
        let first = claims(&[("a", 1, "10.0.0.5"), ("b", 2, "10.0.0.5")], &[]);
        let updated = claims(&[("a", 3, "10.0.0.5"), ("b", 2, "10.0.0.5")], &first);
        assert_eq!(updated, first);
        assert_eq!(
            conflicts(&updated).unwrap().message,
            "service b cannot have the fixed address 10.0.0.5, which belongs to service a"
        );

        let moved = claims(&[("a", 4, "10.0.0.6"), ("b", 2, "10.0.0.5")], &updated);
        assert_eq!(conflicts(&moved), None);
        let returned = claims(&[("a", 5, "10.0.0.5"), ("b", 6, "10.0.0.5")], &moved);
        assert_eq!(owner_of(&returned, 5), "b");
    }

    #[test]
    fn extending_a_range_takes_no_address_from_a_younger_service() {
        let others = [("b", 2, "10.0.0.5"), ("c", 3, "10.0.0.2")];
        let before = claims(&[("a", 1, "10.0.0.1-10.0.0.3"), others[0], others[1]], &[]);
        let services = [("a", 4, "10.0.0.1-10.0.0.9"), others[0], others[1]];
        let after = claims(&services, &before);

        assert_eq!(
            [2, 5, 9].map(|host| owner_of(&after, host)),
            ["a", "b", "a"]
        );
        assert_eq!(claims(&services, &after), after);
    }

    #[test]
    fn unprintable_names_are_dropped() {
        let sent = claims(&[("a\nb", 1, "10.0.0.5")], &[]);
        assert_eq!(decode(&encode(&sent)), Some(Vec::new()));
    }

    #[test]
    fn the_record_matches_the_golden_file() {
        assert_bytes("record/kind-of-fixed", [Kind::FIXED.0]);
        assert_format(
            "record/fixed",
            &claims(&[("dns", 7, "10.0.0.1-10.0.0.3")], &[]),
            |claims| encode(claims).get("").unwrap().to_vec(),
            |value| decode(&Records::from_iter([("", value)])),
        );
    }
}
