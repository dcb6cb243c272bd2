//! Parses the container labels that configure gateways and published ports.

use std::fmt;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::str::FromStr;

use ipnet::IpNet;
use thiserror::Error;
use weave_common::labels::ContainerLabels;
pub use weave_common::labels::keys::{GATEWAY, PUBLISH};
use weave_common::port_range::{
    MAX_PUBLISHED_ENTRIES, MAX_PUBLISHED_PORTS, PortRange, parse_numbers, split_protocol,
};
use weave_common::subnet;
use weave_common::subnet::overlap;
use weave_common::text;
use weave_common::types::{ParseError, as_text, parse_bool};
use weave_policy::{Allowlist, EGRESS, Identity, Protocol};

use super::restriction::Restriction;

/// The labels that make up a [`Request`].
pub const GATEWAY_LABELS: [&str; 3] = [PUBLISH, GATEWAY, EGRESS];

/// The label that is `True` on the containers of `docker compose run`.
const COMPOSE_ONE_OFF: &str = "com.docker.compose.oneoff";

const ENTRY_FORMAT: &str = "[ADDRESS|SUBNET:]PUBLISHED[:TARGET][/tcp|udp], with ports from 1 to \
                            65535 or ranges of equal length up to 1,024, and IPv6 addresses in \
                            brackets";

/// A published port, or a range of them. The text form is `[ADDRESS|SUBNET:]FIRST[-LAST]/PROTOCOL`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PublishedPort {
    pub first: u16,
    pub last: u16,
    pub protocol: Protocol,
    /// Selects the hosts' addresses at which the port is open. `None` selects all.
    pub subnet: Option<IpNet>,
}

/// The gateway features that a container's labels request. The default requests none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Request {
    /// The container's name.
    pub(super) container: String,
    /// The name that all replicas of the container have in common.
    pub(super) service: String,
    /// Whether to route the container through a gateway. `None` leaves that to its network.
    pub is_routed: Option<bool>,
    /// The published ports, each with the container's own port, or the first of its range.
    pub ports: Vec<(PublishedPort, u16)>,
    /// The container's outbound policy. Only the identity and the allowlist come from labels.
    pub egress: Option<Restriction>,
}

/// A malformed label.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("invalid label {key} on container {container}: {source}")]
pub struct LabelError {
    key: &'static str,
    container: String,
    source: ParseError,
}

/// Returns whether `labels` has one of [`GATEWAY_LABELS`].
pub fn has_gateway_label(labels: &ContainerLabels) -> bool {
    GATEWAY_LABELS.iter().any(|key| labels.has(key))
}

/// Returns whether `docker compose run` has created a container. Compose sets the label on all of
/// its containers, whatever their image has.
pub fn is_one_off(identity: &Identity, labels: &ContainerLabels) -> bool {
    let is_compose = identity.service.is_some() && !labels.is_task(&identity.name);
    is_compose && labels.any(COMPOSE_ONE_OFF) == Some("True")
}

impl Request {
    /// Interprets the labels of the container `name`. Inherited ones grant nothing.
    ///
    /// # Errors
    /// Fails if a label is malformed, or if they contradict each other.
    pub fn new(name: &str, labels: &ContainerLabels) -> Result<Self, LabelError> {
        let invalid = |key, source| LabelError {
            key,
            container: name.to_owned(),
            source,
        };

        let ports = labels.own(PUBLISH).map(parse_list).transpose();
        let ports = ports.map_err(|error| invalid(PUBLISH, error))?;
        let mut ports = ports.unwrap_or_default();

        let allowlist = labels.own(EGRESS).map(str::parse).transpose();
        let mut allowlist = allowlist.map_err(|error| invalid(EGRESS, error))?;

        // The user may have repeated the image's value, so an inherited label still restricts.
        if allowlist.is_none() && labels.has(EGRESS) {
            allowlist = Some(Allowlist::default());
        }

        let is_routed = labels.own(GATEWAY).map(parse_bool).transpose();
        let mut is_routed = is_routed.map_err(|error| invalid(GATEWAY, error))?;
        if (!ports.is_empty() || allowlist.is_some()) && is_routed.replace(true) == Some(false) {
            let expected = "true, since works.weave.publish and works.weave.egress need a gateway";
            let error = ParseError::new(expected, "false");
            return Err(invalid(GATEWAY, error));
        }

        // A container of `docker compose run` has its service's labels, but runs another command.
        // Compose withholds the service's `ports` from it too.
        let identity = Identity::new(name, labels);
        if is_one_off(&identity, labels) {
            ports.clear();
        }

        Ok(Self {
            container: name.to_owned(),
            service: identity.to_string(),
            is_routed,
            ports,
            egress: allowlist.map(|allowlist| Restriction {
                identity,
                allowlist,
                name_servers: Vec::new(),
                extra_hosts: Vec::new(),
                subnets: Vec::new(),
                is_privileged: false,
            }),
        })
    }
}

impl PublishedPort {
    /// Returns whether the port is meant to be open at this address of a host.
    pub fn includes(&self, address: IpAddr) -> bool {
        self.subnet.is_none_or(|subnet| subnet.contains(&address))
    }

    /// Returns the port numbers.
    pub fn numbers(&self) -> RangeInclusive<u16> {
        self.first..=self.last
    }

    /// Returns a range of the same length that starts at `first`.
    pub(crate) fn numbers_from(&self, first: u16) -> RangeInclusive<u16> {
        first..=first.saturating_add(self.last - self.first)
    }

    /// Returns the ports without their addresses.
    pub fn range(&self) -> PortRange {
        PortRange {
            first: self.first,
            last: self.last,
            is_udp: self.protocol == Protocol::Udp,
        }
    }

    pub(super) fn is_range(&self) -> bool {
        self.first != self.last
    }

    /// Returns whether the port is only meant for its own host.
    pub(crate) fn is_loopback(&self) -> bool {
        self.subnet
            .is_some_and(|subnet| subnet.addr().is_loopback())
    }

    /// Returns whether both ranges have a protocol and a port number in common, ignoring addresses.
    pub(super) fn shares_number(&self, other: &Self) -> bool {
        self.protocol == other.protocol && self.first <= other.last && other.first <= self.last
    }

    /// Returns whether a packet could be meant for both ports.
    pub(super) fn overlaps(&self, other: &Self) -> bool {
        let shares_address = match (self.subnet, other.subnet) {
            (Some(own), Some(other)) => overlap(&own, &other),
            _ => true,
        };
        self.shares_number(other) && shares_address
    }
}

impl fmt::Display for PublishedPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(subnet) = self.subnet {
            let text = if subnet.prefix_len() == subnet.max_prefix_len() {
                subnet.addr().to_string()
            } else {
                subnet.to_string()
            };
            match subnet {
                IpNet::V4(_) => write!(f, "{text}:")?,
                IpNet::V6(_) => write!(f, "[{text}]:")?,
            }
        }

        match self.protocol {
            Protocol::Tcp => write!(f, "{}/tcp", self.range()),
            Protocol::Udp => write!(f, "{}", self.range()),
        }
    }
}

impl FromStr for PublishedPort {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let (port, _) = parse_entry(text)?;
        Ok(port)
    }
}

as_text!(PublishedPort);

/// Parses the value of [`PUBLISH`]. Entries are separated by commas or spaces.
fn parse_list(text: &str) -> Result<Vec<(PublishedPort, u16)>, ParseError> {
    let mut ports: Vec<(PublishedPort, u16)> = Vec::new();
    for entry in text::words(&text.replace(": ", ":")) {
        let (port, target) = parse_entry(entry)?;
        if ports.iter().any(|(other, _)| other.overlaps(&port)) {
            return Err(ParseError::new("each port only once", entry));
        }
        if ports.len() == MAX_PUBLISHED_ENTRIES {
            return Err(ParseError::new("at most 100 entries", entry));
        }
        ports.push((port, target));
        if ports.iter().flat_map(|(port, _)| port.numbers()).count() > MAX_PUBLISHED_PORTS {
            return Err(ParseError::new("at most 1,024 ports in total", entry));
        }
    }
    Ok(ports)
}

fn parse_entry(entry: &str) -> Result<(PublishedPort, u16), ParseError> {
    let malformed = || ParseError::new(ENTRY_FORMAT, entry);
    let (rest, is_udp) = split_protocol(entry);
    let parts = match rest.strip_prefix('[') {
        Some(bracketed) => bracketed.split_once("]:"),
        None => rest.split_once(':').filter(|_| rest.contains('.')),
    };

    let mut subnet = None;
    let mut numbers = rest;
    if let Some((address, ports)) = parts {
        subnet = Some(subnet::parse_local(address)?.ok_or_else(malformed)?);
        numbers = ports;
    }
    parse_ports(numbers, is_udp, subnet).ok_or_else(malformed)
}

fn parse_ports(numbers: &str, is_udp: bool, subnet: Option<IpNet>) -> Option<(PublishedPort, u16)> {
    let (published, target) = numbers.split_once(':').unwrap_or((numbers, numbers));
    let (first, last) = parse_numbers(published)?;
    let (target, last_target) = parse_numbers(target)?;
    let port = PublishedPort {
        first,
        last,
        protocol: if is_udp { Protocol::Udp } else { Protocol::Tcp },
        subnet,
    };

    let is_valid =
        last - first == last_target - target && port.numbers().len() <= MAX_PUBLISHED_PORTS;
    is_valid.then_some((port, target))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(own: &[(&str, &str)], image: &[(&str, &str)]) -> Result<Request, LabelError> {
        Request::new("web", &ContainerLabels::merged(own, image))
    }

    #[test]
    fn entries_are_parsed() {
        for (entry, port, target) in [
            ("80", "80/tcp", 80),
            ("443:8443/tcp", "443/tcp", 8443),
            ("53/udp", "53/udp", 53),
            ("80-82", "80-82/tcp", 80),
            ("10.0.0.1:80-82:90-92/udp", "10.0.0.1:80-82/udp", 90),
            ("127.0.0.1:80", "127.0.0.1:80/tcp", 80),
            ("0.0.0.0:80:81", "0.0.0.0/0:80/tcp", 81),
            ("10.0.0.0/8:53:54/udp", "10.0.0.0/8:53/udp", 54),
            ("[2001:db8::1]:80", "[2001:db8::1]:80/tcp", 80),
            ("[2001:db8::/32]:80:81", "[2001:db8::/32]:80/tcp", 81),
        ] {
            let (parsed, parsed_target) = parse_entry(entry).unwrap();
            assert_eq!((parsed.to_string().as_str(), parsed_target), (port, target));
            assert_eq!(port.parse(), Ok(parsed));
        }
    }

    #[test]
    fn malformed_lists_are_refused() {
        let too_many = Vec::from_iter((1..=101).map(|port| port.to_string())).join(",");
        for text in [
            "http",
            "0",
            "65536",
            "80:",
            "80:81:82",
            "90-80",
            "80-90:80",
            "80-90, 90",
            "1-1025",
            "1-1000, 2001-3000",
            "80/sctp",
            "10.0.0.1",
            "::1:80",
            "[::1]",
            "host.example:80",
            "80, 10.0.0.0/8:80:81",
            &too_many,
        ] {
            assert!(parse_list(text).is_err(), "{text}");
        }

        let disjoint = "80/udp 10.0.0.1:80, 10.0.0.2:80:81,[::]:80,";
        assert_eq!(parse_list(disjoint).unwrap().len(), 4);
    }

    #[test]
    fn publishing_needs_the_gateway() {
        assert_eq!(request(&[], &[]).unwrap().is_routed, None);
        assert_eq!(request(&[(PUBLISH, "")], &[]).unwrap().is_routed, None);
        assert_eq!(
            request(&[(PUBLISH, "1")], &[]).unwrap().is_routed,
            Some(true)
        );

        let error = request(&[(PUBLISH, "80"), (GATEWAY, "no")], &[]).unwrap_err();
        assert!(
            error
                .to_string()
                .contains("works.weave.gateway on container web")
        );
    }

    #[test]
    fn a_one_off_container_of_compose_is_no_backend() {
        for (value, count) in [("True", 0), ("False", 1)] {
            let own = [
                (PUBLISH, "80"),
                (COMPOSE_ONE_OFF, value),
                ("com.docker.compose.project", "shop"),
                ("com.docker.compose.service", "web"),
            ];
            let request = request(&own, &[(COMPOSE_ONE_OFF, "True")]).unwrap();
            assert_eq!(
                (request.is_routed, request.ports.len()),
                (Some(true), count)
            );
        }
    }

    #[test]
    fn outbound_policy_of_doubtful_origin_allows_nothing() {
        let none = request(&[(EGRESS, "none")], &[]);
        for value in ["none", "*", "malformed"] {
            let label = [(EGRESS, value)];
            assert_eq!(request(&label, &label), none);

            let without_image = ContainerLabels::merged(&label, &[]).with_image(None);
            assert_eq!(Request::new("web", &without_image), none);
        }
    }

    #[test]
    fn the_labels_of_an_image_ask_for_nothing() {
        let inherited = request(&[], &[(PUBLISH, "80"), (GATEWAY, "maybe")]).unwrap();
        assert_eq!((inherited.is_routed, inherited.ports), (None, Vec::new()));

        let confirmed = request(&[(PUBLISH, "80,")], &[(PUBLISH, "80")]).unwrap();
        assert_eq!(confirmed.ports.len(), 1);
    }
}
