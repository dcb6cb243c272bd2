//! An endpoint as policy sees it, and the definition of which connections it accepts.

use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use weave_common::types::{Mac, SegmentId};
use weave_network::{AccessOptions, EndpointPort};

use super::address_ranges::AddressRanges;
use super::rule::{Entry, Name, Rules, Source, Traffic};
use super::workload::{Identity, Labels, Workload};

/// An endpoint with its identity and rules.
///
/// Names and addresses are gossiped in one record, so that an address never has the name of its
/// previous holder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Party {
    pub segment: SegmentId,
    pub mac: Mac,
    /// The addresses that Docker assigned. See also [`Party::all_addresses`].
    pub addresses: Vec<IpAddr>,
    /// `None` for the host's own endpoints, and until Docker has reported the container.
    pub identity: Option<Identity>,
    /// `None` if the endpoint accepts all connections.
    pub guard: Option<Guard>,
    /// Whether the endpoint may send from [further addresses](address_ranges).
    pub has_ranges: bool,
    /// The addresses of the container's other endpoints on the segment. Linux sends from any of
    /// them on any interface.
    pub sibling_addresses: Vec<IpAddr>,
}

/// The rules that protect an endpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Guard {
    /// Whether the rules are enforced.
    pub mode: Mode,
    /// The rules from the container's label.
    pub label: Option<Rules>,
    /// The rules from the network's option.
    pub option: Option<Rules>,
}

/// The treatment of connections that no rule allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// The connections are dropped.
    Enforce,
    /// The connections are recorded and let through.
    Audit,
    /// The connections are dropped, because the container's labels are unknown or malformed.
    Closed,
}

/// The policy's decision on a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// The connection is dropped.
    Denied,
    /// The connection would be dropped, but the destination is in audit mode.
    Audited,
    /// A rule allows the connection, or the destination has no policy.
    Allowed,
}

/// A verdict with its explanation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decision {
    /// The verdict.
    pub verdict: Verdict,
    /// The deciding rule, or why none applies.
    pub reason: String,
}

impl Party {
    pub(super) fn new(port: &EndpointPort, workload: &Workload) -> Self {
        Self {
            segment: port.segment.clone(),
            mac: port.mac,
            addresses: port.addresses.clone(),
            identity: workload.identity.clone(),
            guard: Guard::new(&port.access, &workload.labels),
            has_ranges: !address_ranges(port, workload).is_empty(),
            sibling_addresses: Vec::new(),
        }
    }

    /// Returns whether the endpoint's MAC and IP addresses only ever appear together.
    pub(super) fn is_pinned(&self) -> bool {
        !self.has_ranges && self.sibling_addresses.is_empty()
    }

    /// Returns the addresses of the container that can appear with the endpoint's MAC address.
    pub(super) fn source_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.all_addresses()
            .chain(self.sibling_addresses.iter().copied())
    }

    /// Returns the assigned addresses and, if IPv6 is enabled, the link-local one.
    pub(super) fn all_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let has_ipv6 = self.addresses.iter().any(IpAddr::is_ipv6);
        let link_local = has_ipv6.then_some(IpAddr::V6(self.mac.link_local()));
        self.addresses.iter().copied().chain(link_local)
    }

    /// Returns every name that the endpoint's container has.
    pub(super) fn names(&self) -> impl Iterator<Item = Name> {
        self.identity.iter().flat_map(Identity::names)
    }

    /// Returns the entries of the label and of the network's option.
    pub(super) fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.guard.iter().flat_map(Guard::entries)
    }

    /// Returns the subnets from which the rules allow `traffic`.
    pub(super) fn allowed_subnets(&self, traffic: Traffic) -> Vec<IpNet> {
        let mut subnets = Vec::new();
        for entry in self.entries().filter(|entry| entry.covers(traffic)) {
            if let Source::Subnet(subnet) = entry.source {
                subnets.push(subnet);
            }
        }
        subnets
    }

    /// Returns the names that `source` stands for in this endpoint's rules.
    pub(super) fn resolve(&self, source: &Source) -> impl Iterator<Item = Name> + use<> {
        let Source::Named(name) = source else {
            return Vec::new().into_iter();
        };

        let project = self.identity.as_ref().and_then(|own| own.project.clone());
        let names = match (name, project) {
            (Name::Plain(service), Some(project)) => {
                vec![Name::Service(project, service.clone()), name.clone()]
            }
            (Name::OwnService(service), Some(project)) => {
                vec![Name::Service(project, service.clone())]
            }
            (Name::OwnProject, Some(project)) => vec![Name::Project(project)],
            (Name::OwnService(_) | Name::OwnProject, None) => Vec::new(),
            (Name::Plain(_) | Name::Service(..) | Name::Project(_), _) => vec![name.clone()],
        };
        names.into_iter()
    }

    /// Like [`resolve`](Self::resolve), but also returns the sources that are not names.
    pub(super) fn resolve_source(&self, source: &Source) -> Vec<Source> {
        match source {
            Source::Named(_) => self.resolve(source).map(Source::Named).collect(),
            Source::Subnet(_) | Source::Any => vec![source.clone()],
        }
    }

    /// Returns the sources in the rules, with their names resolved.
    pub(super) fn sources(&self) -> impl Iterator<Item = Source> {
        self.entries()
            .flat_map(|entry| self.resolve_source(&entry.source))
    }

    /// Returns whether `source` refers to `client` by name.
    pub(super) fn refers_to(&self, source: &Source, client: &Self) -> bool {
        self.resolve(source)
            .any(|name| client.names().any(|own| own == name))
    }

    /// Decides on a new connection to this endpoint from `address`, which belongs to `client`.
    pub(super) fn decide(
        &self,
        client: Option<&Self>,
        address: IpAddr,
        traffic: Traffic,
    ) -> Decision {
        let decision = |verdict, reason| Decision { verdict, reason };
        let Some(guard) = &self.guard else {
            return decision(Verdict::Allowed, "the destination has no policy".to_owned());
        };

        let matches = |entry: &&Entry| {
            entry.covers(traffic)
                && match &entry.source {
                    Source::Any => true,
                    Source::Subnet(subnet) => subnet.contains(&address),
                    named => client.is_some_and(|client| self.refers_to(named, client)),
                }
        };
        let mut lists = Vec::new();
        for (origin, rules) in [("label", &guard.label), ("network option", &guard.option)] {
            let Some(rules) = rules else { continue };
            if let Some(entry) = rules.0.iter().find(matches) {
                return decision(
                    Verdict::Allowed,
                    format!("`{entry}` in the {origin} matches"),
                );
            }
            lists.push(format!("the {origin} `{rules}`"));
        }

        let client = client.and_then(|client| client.identity.clone());
        let client = client.unwrap_or_else(|| Identity::of_address(address));
        let reason = match guard.mode {
            Mode::Closed => "the destination's labels are unknown or malformed".to_owned(),
            _ if lists.is_empty() => "the destination allows no sources".to_owned(),
            _ => format!(
                "nothing in {} matches {traffic} from {client}",
                lists.join(" or ")
            ),
        };

        match guard.mode {
            Mode::Audit => decision(Verdict::Audited, reason),
            Mode::Enforce | Mode::Closed => decision(Verdict::Denied, reason),
        }
    }
}

impl Guard {
    /// Returns whether the rules deny `traffic` from every client that they cannot name, such as those
    /// of a published port.
    pub fn denies_all_addresses(&self, traffic: Traffic) -> bool {
        let admits_an_address =
            |entry: &Entry| entry.covers(traffic) && !matches!(entry.source, Source::Named(_));
        self.mode == Mode::Enforce && !self.entries().any(admits_an_address)
    }

    fn entries(&self) -> impl Iterator<Item = &Entry> {
        let lists = self.label.iter().chain(&self.option);
        lists.flat_map(|rules| &rules.0)
    }

    /// Combines a network's options with a container's labels. Returns `None` if neither asks for
    /// a policy.
    fn new(access: &AccessOptions, labels: &Labels) -> Option<Self> {
        // The driver has validated the option. If the stored value is invalid, deny all sources.
        let option = access.allow.as_ref();
        let mut guard = Self {
            mode: Mode::Closed,
            label: None,
            option: option.map(|text| text.parse().unwrap_or_default()),
        };
        let Labels::Valid {
            allow,
            is_inherited,
            audit,
            ..
        } = labels
        else {
            return Some(guard);
        };

        // The user may have repeated the image's value, so an inherited label still restricts an
        // open container. It never extends the network's rules.
        if !is_inherited || guard.option.is_none() {
            guard.label = allow.clone();
        }

        if audit.unwrap_or(access.audit) {
            guard.mode = Mode::Audit;
        } else if guard.label.is_some() || guard.option.is_some() {
            guard.mode = Mode::Enforce;
        } else {
            return None;
        }
        Some(guard)
    }
}

/// Returns the addresses from which an endpoint may send in addition to its own.
pub(super) fn address_ranges(port: &EndpointPort, workload: &Workload) -> Vec<IpNet> {
    // The host routes between the segment and other networks.
    if port.is_host() {
        return AddressRanges::all().subnets().to_vec();
    }

    match &workload.labels {
        Labels::Valid {
            addresses: Some(ranges),
            ..
        } => ranges.subnets().to_vec(),
        _ => Vec::new(),
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::net::Ipv6Addr;

    use weave_common::labels::ContainerLabels;

    use super::*;
    use crate::workload::tests::workload;
    use crate::{ALLOW, AUDIT};

    /// Returns the port of the endpoint with 10.40.0.`number` and fd00::`number`.
    pub(crate) fn port(number: u8, option: Option<&str>) -> EndpointPort {
        let ipv6 = Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, number.into());
        EndpointPort {
            segment: SegmentId::of_name("web"),
            mac: Mac::new([2, 0, 0, 0, 0, number]),
            addresses: vec![[10, 40, 0, number].into(), ipv6.into()],
            subnets: vec![
                "10.40.0.0/16".parse().unwrap(),
                "fd00::/64".parse().unwrap(),
            ],
            sandbox: format!("/ns/{number}").into(),
            access: AccessOptions {
                allow: option.map(Into::into),
                audit: false,
            },
        }
    }

    pub(crate) fn party(number: u8, name: &str, allow: Option<&str>) -> Party {
        let labels: Vec<_> = allow.map(|allow| (ALLOW, allow)).into_iter().collect();
        Party::new(&port(number, None), &workload(name, &labels))
    }

    fn decide(server: &Party, client: &str, traffic: &str) -> Decision {
        let client = party(9, client, None);
        server.decide(Some(&client), client.addresses[0], traffic.parse().unwrap())
    }

    #[test]
    fn the_label_adds_to_the_network_option() {
        let db = workload("shop/db", &[(ALLOW, "api:5432")]);
        let db = Party::new(&port(1, Some("edge/*")), &db);
        assert_eq!(
            decide(&db, "shop/api", "5432").reason,
            "`api:5432` in the label matches"
        );
        assert_eq!(decide(&db, "api", "5432").verdict, Verdict::Allowed);
        assert_eq!(
            decide(&db, "edge/proxy", "ip/112").verdict,
            Verdict::Allowed
        );
        assert_eq!(
            decide(&db, "blog/api", "5432").reason,
            "nothing in the label `api:5432` or the network option `edge/*` matches 5432/tcp from blog/api"
        );
    }

    #[test]
    fn only_subnets_and_the_wildcard_admit_addresses() {
        for (option, labels, is_denied) in [
            (None, &[(ALLOW, "none")][..], true),
            (Some("edge/*"), &[(ALLOW, "api:80")], true),
            (None, &[(ALLOW, "*:81, *:80/udp")], true),
            (Some("none"), &[(ALLOW, "*:80")], false),
            (Some("203.0.113.0/24"), &[(ALLOW, "api")], false),
            (None, &[(ALLOW, "none"), (AUDIT, "true")], false),
        ] {
            let server = Party::new(&port(1, option), &workload("web", labels));
            let guard = server.guard.unwrap();
            let traffic = "80".parse().unwrap();
            assert_eq!(guard.denies_all_addresses(traffic), is_denied, "{guard:?}");
        }
    }

    #[test]
    fn a_dot_stands_for_the_project_of_the_destination() {
        for (server, option, client, expected) in [
            ("shop/db", "./*", "shop/api", Verdict::Allowed),
            ("shop/db", "./*", "blog/api", Verdict::Denied),
            ("shop/db", "./2048", "shop/2048", Verdict::Allowed),
            ("shop/db", "./api", "shop/web", Verdict::Denied),
            ("shop/db", "./api", "api", Verdict::Denied),
            ("shop/db", "blog_api", "blog/api", Verdict::Allowed),
            ("shop/db", "blog_api", "shop/api", Verdict::Denied),
            ("db", "./*, ./api", "api", Verdict::Denied),
        ] {
            let server = Party::new(&port(1, Some(option)), &workload(server, &[]));
            let verdict = decide(&server, client, "80").verdict;
            assert_eq!(verdict, expected, "{option} from {client}");
        }
    }

    #[test]
    fn an_inherited_label_restricts_but_never_grants() {
        let inherited = Workload::new("db", &ContainerLabels::merged(&[], &[(ALLOW, "api")]));
        let verdict = |option, client| {
            decide(&Party::new(&port(1, option), &inherited), client, "80").verdict
        };
        assert_eq!(verdict(Some("none"), "api"), Verdict::Denied);
        assert_eq!(verdict(None, "other"), Verdict::Denied);
    }

    #[test]
    fn audit_alone_records_everything_and_unknown_labels_close() {
        let verdict = |workload| decide(&Party::new(&port(1, None), &workload), "c", "80").verdict;
        assert_eq!(
            verdict(workload("db", &[(AUDIT, "true")])),
            Verdict::Audited
        );
        assert_eq!(
            verdict(workload("db", &[(AUDIT, "false")])),
            Verdict::Allowed
        );
        assert_eq!(verdict(Workload::UNKNOWN), Verdict::Denied);
    }
}
